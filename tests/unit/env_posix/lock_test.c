
#include <criterion/criterion.h>

#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/wait.h>
#include <unistd.h>

#include "temp_dir.h"

TestSuite(env_posix_lock, .timeout = 20);

#define NAME "run/shardhost.lock"

Test(env_posix_lock, conflict_names_the_holder)
{
    struct temp_dir dir;
    temp_dir_open(&dir);
    struct env_posix_lock *first = NULL;
    struct env_posix_lock *second = NULL;
    struct reason reason;
    cr_assert_eq(env_posix_lock(dir.posix, NAME, &first, reason_init(&reason)), NK_OK);
    cr_expect_eq(env_posix_lock(dir.posix, NAME, &second, reason_init(&reason)), NK_CONFLICT);
    cr_expect_null(second);
    char expected[256];
    (void)snprintf(expected, sizeof expected,
                   "the data directory %s is in use: " NAME " is locked by process %ld", dir.root,
                   (long)getpid());
    cr_expect_str_eq(reason.memory, expected);

    env_posix_unlock(&first);
    cr_expect_null(first);
    cr_expect_eq(env_posix_lock(dir.posix, NAME, &second, reason_init(&reason)), NK_OK);
    env_posix_unlock(&second);
    env_posix_unlock(&second);
    temp_dir_close(&dir);
}

Test(env_posix_lock, different_names_do_not_conflict)
{
    struct temp_dir dir;
    temp_dir_open(&dir);
    struct env_posix_lock *first = NULL;
    struct env_posix_lock *second = NULL;
    struct reason reason;
    cr_expect_eq(env_posix_lock(dir.posix, NAME, &first, reason_init(&reason)), NK_OK);
    cr_expect_eq(env_posix_lock(dir.posix, "gossip.lock", &second, reason_init(&reason)), NK_OK);
    env_posix_unlock(&first);
    env_posix_unlock(&second);
    temp_dir_close(&dir);
}

/* The child is killed with SIGKILL while it holds the lock. */
Test(env_posix_lock, lock_is_released_when_holder_is_killed)
{
    struct temp_dir dir;
    temp_dir_open(&dir);
    int ready[2];
    cr_assert_eq(pipe(ready), 0);
    pid_t child = fork();
    cr_assert_geq(child, 0);
    struct env_posix_lock *lock = NULL;
    struct reason reason;
    if (child == 0) {
        enum nk_err err = env_posix_lock(dir.posix, NAME, &lock, reason_init(&reason));
        char byte = err == NK_OK ? 'y' : 'n';
        if (write(ready[1], &byte, 1) == 1) {
            (void)pause();
        }
        _exit(1);
    }
    char byte = 0;
    cr_assert_eq(read(ready[0], &byte, 1), 1);
    cr_assert_eq(byte, 'y');
    cr_expect_eq(env_posix_lock(dir.posix, NAME, &lock, reason_init(&reason)), NK_CONFLICT);
    cr_assert_eq(kill(child, SIGKILL), 0);
    cr_assert_eq(waitpid(child, NULL, 0), child);
    cr_expect_eq(env_posix_lock(dir.posix, NAME, &lock, reason_init(&reason)), NK_OK);
    env_posix_unlock(&lock);
    (void)close(ready[0]);
    (void)close(ready[1]);
    temp_dir_close(&dir);
}

Test(env_posix_lock, reports_failure_to_open_lock_file)
{
    struct temp_dir dir;
    temp_dir_open(&dir);
    struct env_posix_lock *lock = NULL;
    struct reason reason;
    cr_assert_eq(nk_fs_mkdir(&dir.fs, "dir"), NK_OK);
    cr_expect_eq(env_posix_lock(dir.posix, "dir", &lock, reason_init(&reason)), NK_IO);
    char expected[256];
    (void)snprintf(expected, sizeof expected, "%s: cannot open the lock file dir: Is a directory",
                   dir.root);
    cr_expect_str_eq(reason.memory, expected);
    temp_dir_close(&dir);
}

Test(env_posix_lock, reports_failure_to_create_directory)
{
    struct temp_dir dir;
    temp_dir_open(&dir);
    struct nk_file *file = NULL;
    struct env_posix_lock *lock = NULL;
    struct reason reason;
    cr_assert_eq(nk_fs_open(&dir.fs, "run", NK_FS_CREATE, &file), NK_OK);
    nk_fs_close(&dir.fs, &file);
    cr_expect_eq(env_posix_lock(dir.posix, "run/below/x.lock", &lock, reason_init(&reason)), NK_IO);
    char expected[256];
    (void)snprintf(expected, sizeof expected, "%s: mkdir run/below: Not a directory", dir.root);
    cr_expect_str_eq(reason.memory, expected);
    temp_dir_close(&dir);
}

Test(env_posix_lock, directory_lock_applies_through_symlinks)
{
    struct temp_dir dir;
    struct temp_dir other;
    temp_dir_open(&dir);
    temp_dir_open(&other);
    char target[128];
    char link[128];
    struct reason reason;
    struct env_posix_lock *first = NULL;
    struct env_posix_lock *second = NULL;
    cr_assert_eq(nk_fs_mkdir(&dir.fs, "raft"), NK_OK);
    (void)snprintf(target, sizeof target, "%s/raft", dir.root);
    (void)snprintf(link, sizeof link, "%s/raft", other.root);
    cr_assert_eq(symlink(target, link), 0);
    cr_assert_eq(env_posix_lock_directory(dir.posix, "raft", &first, reason_init(&reason)), NK_OK);
    cr_expect_eq(env_posix_lock_directory(other.posix, "raft", &second, reason_init(&reason)),
                 NK_CONFLICT);
    char expected[256];
    (void)snprintf(expected, sizeof expected,
                   "the data directory %s is in use: another process has locked raft", other.root);
    cr_expect_str_eq(reason.memory, expected);
    cr_expect_eq(env_posix_lock_directory(dir.posix, "", &second, reason_init(&reason)), NK_OK,
                 "the root must be lockable independently");
    env_posix_unlock(&second);
    env_posix_unlock(&first);
    cr_expect_eq(env_posix_lock_directory(other.posix, "raft", &second, reason_init(&reason)),
                 NK_OK);
    env_posix_unlock(&second);
    cr_expect_eq(env_posix_lock_directory(dir.posix, "none", &second, reason_init(&reason)), NK_IO);
    cr_assert_eq(unlink(link), 0);
    temp_dir_close(&other);
    temp_dir_close(&dir);
}
