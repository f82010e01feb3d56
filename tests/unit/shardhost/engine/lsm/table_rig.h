#pragma once

/* A test fixture for tables on an in-memory file system, without a database. */

#include "services/shardhost/engine/lsm/table_reader.h"
#include "tests/sim/env/fs.h"

struct table_rig {
    struct sim_fs *sim;
    struct nk_fs fs;
    struct lsm_stats stats;
    struct lsm_io io;

    /* The file cache is tiny so that tables are reopened frequently. */
    struct lsm_files files;
    struct lsm_fault_box faults;
};

void table_rig_init(struct table_rig *rig, const char *directory, size_t cache_bytes);
void table_rig_deinit(struct table_rig *rig);
