#include "services/shardhost/engine/lsm/files.h"

#include <criterion/criterion.h>
#include <criterion/new/assert.h>
#include <signal.h>

#include "tests/sim/env/fs.h"

TestSuite(lsm_files, .timeout = 10);

#define FILES 5

static struct sim_fs *sim;
static struct nk_fs fs;
static struct lsm_files files;
static struct lsm_open_file *open_files[FILES];

static void setup(void)
{
    sim = sim_fs_new(1);
    fs = sim_fs_handle(sim);
    lsm_files_init(&files, &fs, 2);
    for (size_t i = 0; i < FILES; i++) {
        char name[2] = {(char)('a' + i), '\0'};
        sim_fs_put(sim, name, nk_bytes_of(name, 1));
        open_files[i] = lsm_open_file_new();
    }
}

static void teardown(void)
{
    for (size_t i = 0; i < FILES; i++) {
        if (open_files[i] != NULL) {
            lsm_files_remove(&files, &open_files[i]);
        }
    }
    cr_expect_eq(files.count, 0);
    lsm_files_deinit(&files);

    /* This asserts that all files have been closed. */
    sim_fs_free(&sim);
}

static void open_file(size_t i)
{
    char name[2] = {(char)('a' + i), '\0'};
    struct nk_file *file = NULL;
    cr_assert_eq(nk_fs_open(&fs, name, NK_FS_READ, &file), NK_OK);
    struct nk_file *pinned = lsm_files_add(&files, open_files[i], &file);
    cr_assert_not_null(pinned);
    cr_expect_null(file);
}

static bool is_open(size_t i)
{
    bool open = lsm_open_file_pin(open_files[i]) != NULL;
    if (open) {
        lsm_open_file_unpin(open_files[i]);
    }
    return open;
}

Test(lsm_files, closes_files_over_limit, .init = setup, .fini = teardown)
{
    for (size_t i = 0; i < FILES; i++) {
        open_file(i);
        lsm_open_file_unpin(open_files[i]);
        cr_expect(is_open(i));
        cr_expect_leq(files.count, 2);
    }
    cr_expect_not(is_open(0));
}

Test(lsm_files, pinned_file_stays_open, .init = setup, .fini = teardown)
{
    /* Leave the first file pinned. */
    open_file(0);
    for (size_t i = 1; i < FILES; i++) {
        open_file(i);
        lsm_open_file_unpin(open_files[i]);
    }
    cr_expect(is_open(0));
    lsm_open_file_unpin(open_files[0]);
}

Test(lsm_files, exceeds_limit_while_all_files_are_pinned, .init = setup, .fini = teardown)
{
    for (size_t i = 0; i < FILES; i++) {
        open_file(i);
    }
    cr_expect_eq(files.count, FILES);
    for (size_t i = 0; i < FILES; i++) {
        lsm_open_file_unpin(open_files[i]);
    }
    lsm_files_remove(&files, &open_files[0]);
    cr_expect_null(open_files[0]);
    open_files[0] = lsm_open_file_new();
    open_file(0);
    lsm_open_file_unpin(open_files[0]);
    cr_expect_leq(files.count, 2, "excess files must be closed once they are unpinned");
}

Test(lsm_files, concurrent_opens_share_one_file, .init = setup, .fini = teardown)
{
    open_file(0);
    open_file(0);
    cr_expect_eq(files.count, 1);
    lsm_open_file_unpin(open_files[0]);
    lsm_open_file_unpin(open_files[0]);
}

/* ---- Latch contention ---- */

Test(lsm_files, caller_keeps_file_when_latch_is_held, .init = setup, .fini = teardown)
{
    struct nk_file *file = NULL;
    cr_assert_eq(nk_fs_open(&fs, "a", NK_FS_READ, &file), NK_OK);
    cr_assert_not(atomic_flag_test_and_set(&files.latch));
    cr_expect_null(lsm_files_add(&files, open_files[0], &file));
    atomic_flag_clear(&files.latch);
    cr_assert_not_null(file);
    nk_fs_close(&fs, &file);
    cr_expect_not(is_open(0));
    cr_expect_eq(files.count, 0);
}

Test(lsm_files, removal_is_deferred_when_latch_is_held, .init = setup, .fini = teardown)
{
    for (size_t i = 0; i < 2; i++) {
        open_file(i);
        lsm_open_file_unpin(open_files[i]);
    }
    /* Remove a file that CLOCK would not evict next, so that the removal can be distinguished from
     * an eviction. */
    cr_assert_not(atomic_flag_test_and_set(&files.latch));
    lsm_files_remove(&files, &open_files[1]);
    atomic_flag_clear(&files.latch);
    cr_expect_null(open_files[1]);
    cr_expect_eq(files.count, 2);
    open_file(2);
    lsm_open_file_unpin(open_files[2]);
    cr_expect_eq(files.count, 2);
    cr_expect(is_open(0), "the deferred removal must make eviction unnecessary");
}

Test(lsm_files, deinit_completes_deferred_removals, .init = setup, .fini = teardown)
{
    open_file(0);
    lsm_open_file_unpin(open_files[0]);
    cr_assert_not(atomic_flag_test_and_set(&files.latch));
    lsm_files_remove(&files, &open_files[0]);
    for (size_t i = 1; i < FILES; i++) {
        /* These files were never opened, so removing them does not need the latch. */
        lsm_files_remove(&files, &open_files[i]);
    }
    atomic_flag_clear(&files.latch);
    lsm_files_deinit(&files);
    lsm_files_init(&files, &fs, 2);
}
