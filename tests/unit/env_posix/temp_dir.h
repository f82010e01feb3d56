#pragma once

/* A temporary directory that is removed at the end of a test. */

#include "common/env_posix/env_posix.h"

struct temp_dir {
    char root[64];
    struct env_posix_fs *posix;
    struct nk_fs fs;
};

void temp_dir_open(struct temp_dir *dir);
void temp_dir_close(struct temp_dir *dir);

/* A buffer for the `reason` argument of a call. */
struct reason {
    char memory[2048];
    struct nk_text text;
};

struct nk_text *reason_init(struct reason *reason);
