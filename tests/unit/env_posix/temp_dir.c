#include "temp_dir.h"

#include <criterion/criterion.h>

#include <ftw.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

static int remove_entry(const char *path, const struct stat *, int, struct FTW *)
{
    return remove(path);
}

void temp_dir_open(struct temp_dir *dir)
{
    (void)snprintf(dir->root, sizeof dir->root, "/tmp/norikv-unit-XXXXXX");
    cr_assert_not_null(mkdtemp(dir->root));
    struct reason reason;
    cr_assert_eq(env_posix_fs_open(dir->root, &dir->posix, reason_init(&reason)), NK_OK);
    dir->fs = env_posix_fs(dir->posix);
}

void temp_dir_close(struct temp_dir *dir)
{
    env_posix_fs_close(&dir->posix);
    cr_assert_eq(nftw(dir->root, remove_entry, 8, FTW_DEPTH | FTW_PHYS), 0);
}

struct nk_text *reason_init(struct reason *reason)
{
    nk_text_init(&reason->text, reason->memory, sizeof reason->memory);
    return &reason->text;
}
