#pragma once

/* Implements "norikvctl import --keyspace". */

#include "services/ctl/ctl.h"
#include "services/ctl/options.h"

struct ctl_import_options {
    /* NULL for an import of native keys. */
    const char *keyspace;

    /* The TTL of all leases, or 0 for the default. */
    uint64_t lease_ttl_ms;
    bool replace;
    bool yes;
    bool dry_run;
};

/* Imports the output of "etcdctl get -w json" from `fd`, and prints the result or the error. */
enum ctl_exit ctl_import_keyspace(const struct ctl_common *common,
                                  const struct ctl_import_options *options, int fd);
