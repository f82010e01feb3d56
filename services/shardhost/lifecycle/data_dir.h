#pragma once

/* Checks that the data directory is complete. The identity is written before the log is created,
 * and the log is created before any table. If the log exists without the identity, or tables exist
 * without the log, the missing part has been lost, possibly along with acknowledged writes. */

#include "services/shardhost/host/host.h"

#define DATA_LOG_DIRECTORY   "raft"
#define DATA_TREES_DIRECTORY "lsm"

/* Returns NK_NOT_FOUND if a part of the data directory has been lost. `is_new` means that no
 * identity was found. */
NK_MUST_CHECK enum nk_err data_dir_check(const struct host *host, bool is_new,
                                         struct nk_text *reason);

struct data_trees {
    uint32_t shard_count;

    /* Indexed by shard ID. */
    bool *seen;
    bool any;
};

/* Lists the shards that have a table directory. The caller must free `seen`, even after an
 * error. */
NK_MUST_CHECK enum nk_err data_dir_list_trees(const struct host *host,
                                              struct data_trees *out_trees);
