#pragma once

/* Implements "norikvctl delete --prefix". */

#include "services/ctl/kv.h"

struct ctl_delete_prefix {
    /* The value of --prefix, or NULL. */
    const char *prefix;
    bool all;
    bool dry_run;
    bool yes;
};

enum ctl_exit ctl_delete_prefix(struct ctl_kv *command, const struct ctl_delete_prefix *options);
