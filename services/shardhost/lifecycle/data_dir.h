#pragma once

/* Checks that the data directory is complete. The identity is written before the log is created,
 * and the log is created before any table. If the log exists without the identity, or tables exist
 * without the log, the missing part has been lost, possibly along with acknowledged writes. */

#include "services/shardhost/host/host.h"

#define DATA_LOG_DIRECTORY     "raft"
#define DATA_TREES_DIRECTORY   "lsm"

/* The complete log of a new store, while a salvage replaces the old log. */
#define DATA_NEW_LOG_DIRECTORY "raft.new"

/* Returns NK_NOT_FOUND if a part of the data directory has been lost. `is_new` means that no
 * identity was found. */
enum nk_err data_dir_check(const struct host *host, bool is_new, struct nk_text *reason);

struct data_trees {
    uint32_t shard_count;

    /* Indexed by shard ID. */
    bool *seen;
    bool any;
};

/* Lists the shards that have a table directory. The caller must free `seen`, even after an
 * error. */
enum nk_err data_dir_list_trees(const struct host *host, struct data_trees *out_trees);

/* Appends the numbers of the earlier stores in lost/ or salvaged/ to `out_numbers`, as uint64_t.
 * Returns NK_NOT_FOUND if `parent` does not exist. */
enum nk_err data_dir_list_stores(const struct nk_fs *fs, const char *parent,
                                 struct nk_buf *out_numbers);
