#pragma once

/* Parses the /meta/targets document, which lists the HTTP addresses of the cluster's processes. */

#include "common/base/bytes.h"

struct ctl_target {
    const char *node_id;

    /* A node that runs under norikv-server is a single target with the role "gateway". */
    const char *role;
    const char *address;
};

/* Calls `visit` for each well-formed target in untrusted bytes. The strings are valid only during
 * that call. */
void ctl_targets_visit(struct nk_bytes page,
                       void (*visit)(void *ctx, const struct ctl_target *target), void *ctx);
