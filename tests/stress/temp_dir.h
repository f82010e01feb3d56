#pragma once

/* A temporary directory for a stress test. */

#include <ftw.h>
#include <stdio.h>
#include <stdlib.h>

#include "common/base/assert.h"

struct stress_temp_dir {
    char root[64];
};

static inline struct stress_temp_dir stress_temp_dir_create(void)
{
    struct stress_temp_dir dir = {"/tmp/norikv-stress-XXXXXX"};
    NK_ASSERT(mkdtemp(dir.root) != NULL);
    return dir;
}

static inline int stress_temp_dir_remove_entry(const char *path, const struct stat *status,
                                               int kind, struct FTW *where)
{
    (void)status;
    (void)kind;
    (void)where;
    return remove(path);
}

static inline void stress_temp_dir_remove(const struct stress_temp_dir *dir)
{
    int failed = nftw(dir->root, stress_temp_dir_remove_entry, 8, FTW_DEPTH | FTW_PHYS);
    NK_ASSERT(failed == 0);
}
