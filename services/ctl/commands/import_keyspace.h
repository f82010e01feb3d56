#pragma once

/* Implements "norikvctl import --keyspace". */

#include "services/ctl/ctl.h"
#include "services/ctl/options.h"

struct ctl_import_options {
    /* NULL for an import of native keys. */
    const char *keyspace;

    /* Selects a part of the snapshot, or is NULL. */
    const char *prefix;

    /* The TTL of native keys that have a lease or a lock, or 0 to skip them. */
    uint64_t lease_ttl_ms;

    /* The revision that the snapshot must have reached, or 0 if none was given. */
    uint64_t min_revision;
    bool allow_db_file;
    bool replace;
    bool yes;
    bool dry_run;
};

/* Imports the snapshot or db file of etcd in `fd`, and prints the result or the error. */
enum ctl_exit ctl_import_keyspace(const struct ctl_common *common,
                                  const struct ctl_import_options *options, int fd);
