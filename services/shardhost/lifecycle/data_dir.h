#pragma once

/* The parts of data_dir that only make sense together.  The identity is written before the log is
 * created, and the log before any table.  So if one of the three is missing while a later one
 * exists, it was lost, and acknowledged writes may be lost with it. */

#include "services/shardhost/host/host.h"

#define DATA_LOG_DIRECTORY   "raft"
#define DATA_TREES_DIRECTORY "lsm"

/* `is_new`: there is no identity.  NK_NOT_FOUND: an earlier part is missing. */
NK_MUST_CHECK enum nk_err data_dir_check(const struct host *host, bool is_new,
                                         struct nk_text *reason);

struct data_trees {
    uint32_t shard_count;
    bool *seen; /* by id */
    bool any;
};

/* Which shards have a directory with tables.  The caller frees `seen`, also after an error. */
NK_MUST_CHECK enum nk_err data_dir_list_trees(const struct host *host,
                                              struct data_trees *out_trees);
