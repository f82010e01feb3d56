/* Tests the interface of common/env/fs.h against a real directory. */

#include <criterion/criterion.h>

#include <signal.h>
#include <stdio.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <unistd.h>

#include "common/base/limits.h"

#include "temp_dir.h"

TestSuite(env_posix_fs, .timeout = 20);

static struct nk_file *file_open(struct temp_dir *dir, const char *name, enum nk_fs_open mode)
{
    struct nk_file *file = NULL;
    cr_assert_eq(nk_fs_open(&dir->fs, name, mode, &file), NK_OK, "%s", name);
    return file;
}

static void file_make(struct temp_dir *dir, const char *name, const char *contents)
{
    struct nk_file *file = file_open(dir, name, NK_FS_CREATE);
    cr_assert_eq(nk_fs_pwrite(&dir->fs, file, 0, nk_bytes_of_string(contents)), NK_OK);
    nk_fs_close(&dir->fs, &file);
    cr_assert_null(file);
}

static void expect_contents(struct temp_dir *dir, const char *name, struct nk_bytes expected)
{
    uint8_t data[256];
    size_t size = 0;
    struct nk_file *file = file_open(dir, name, NK_FS_READ);
    cr_assert_eq(nk_fs_pread(&dir->fs, file, 0, data, sizeof data, &size), NK_OK);
    cr_expect(nk_bytes_equal(nk_bytes_of(data, size), expected), "%s", name);
    nk_fs_close(&dir->fs, &file);
}

Test(env_posix_fs, reads_back_written_data)
{
    struct temp_dir dir;
    temp_dir_open(&dir);
    struct nk_file *file = file_open(&dir, "a", NK_FS_CREATE);
    cr_assert_eq(nk_fs_pwrite(&dir.fs, file, 0, nk_bytes_of_string("hello")), NK_OK);
    cr_assert_eq(nk_fs_pwrite(&dir.fs, file, 3, nk_bytes_of_string("XY")), NK_OK);
    cr_assert_eq(nk_fs_pwrite(&dir.fs, file, 8, nk_bytes_of_string("z")), NK_OK);
    cr_assert_eq(nk_fs_pwrite(&dir.fs, file, 0, nk_bytes_of(NULL, 0)), NK_OK);
    cr_assert_eq(nk_fs_sync(&dir.fs, file), NK_OK);
    uint64_t size = 0;
    cr_assert_eq(nk_fs_size(&dir.fs, file, &size), NK_OK);
    cr_expect_eq(size, 9);
    nk_fs_close(&dir.fs, &file);
    cr_assert_eq(nk_fs_sync_dir(&dir.fs, ""), NK_OK);
    expect_contents(&dir, "a", nk_bytes_of("helXY\0\0\0z", 9));
    temp_dir_close(&dir);
}

Test(env_posix_fs, short_read_occurs_only_at_eof)
{
    struct temp_dir dir;
    temp_dir_open(&dir);
    file_make(&dir, "a", "0123456789");
    struct nk_file *file = file_open(&dir, "a", NK_FS_READ);
    char data[8];
    size_t size = 99;
    cr_assert_eq(nk_fs_pread(&dir.fs, file, 0, data, 8, &size), NK_OK);
    cr_expect_eq(size, 8);
    cr_assert_eq(nk_fs_pread(&dir.fs, file, 8, data, 8, &size), NK_OK);
    cr_expect_eq(size, 2);
    cr_assert_eq(nk_fs_pread(&dir.fs, file, 10, data, 8, &size), NK_OK);
    cr_expect_eq(size, 0);
    cr_assert_eq(nk_fs_pread(&dir.fs, file, 1000, data, 8, &size), NK_OK);
    cr_expect_eq(size, 0);
    nk_fs_close(&dir.fs, &file);
    temp_dir_close(&dir);
}

Test(env_posix_fs, open_modes_check_existence)
{
    struct temp_dir dir;
    temp_dir_open(&dir);
    struct nk_file *file = NULL;
    cr_expect_eq(nk_fs_open(&dir.fs, "a", NK_FS_READ, &file), NK_NOT_FOUND);
    cr_expect_eq(nk_fs_open(&dir.fs, "a", NK_FS_WRITE, &file), NK_NOT_FOUND);
    cr_expect_eq(nk_fs_open(&dir.fs, "no/a", NK_FS_CREATE, &file), NK_NOT_FOUND);
    file_make(&dir, "a", "x");
    cr_expect_eq(nk_fs_open(&dir.fs, "a", NK_FS_CREATE, &file), NK_CONFLICT);
    cr_expect_null(file);
    file = file_open(&dir, "a", NK_FS_WRITE);
    cr_assert_eq(nk_fs_pwrite(&dir.fs, file, 1, nk_bytes_of_string("y")), NK_OK);
    nk_fs_close(&dir.fs, &file);
    nk_fs_close(&dir.fs, &file);
    expect_contents(&dir, "a", nk_bytes_of_string("xy"));
    temp_dir_close(&dir);
}

Test(env_posix_fs, truncate_shrinks_and_extends)
{
    struct temp_dir dir;
    temp_dir_open(&dir);
    file_make(&dir, "a", "abcdef");
    struct nk_file *file = file_open(&dir, "a", NK_FS_WRITE);
    cr_assert_eq(nk_fs_truncate(&dir.fs, file, 2), NK_OK);
    cr_assert_eq(nk_fs_truncate(&dir.fs, file, 4), NK_OK);
    nk_fs_close(&dir.fs, &file);
    expect_contents(&dir, "a", nk_bytes_of("ab\0\0", 4));
    temp_dir_close(&dir);
}

Test(env_posix_fs, rename_replaces_and_link_does_not)
{
    struct temp_dir dir;
    temp_dir_open(&dir);
    file_make(&dir, "a", "A");
    file_make(&dir, "b", "B");
    cr_expect_eq(nk_fs_link(&dir.fs, "a", "b"), NK_CONFLICT);
    cr_expect_eq(nk_fs_link(&dir.fs, "no", "c"), NK_NOT_FOUND);
    cr_expect_eq(nk_fs_link(&dir.fs, "a", "c"), NK_OK);
    cr_expect_eq(nk_fs_rename(&dir.fs, "a", "b"), NK_OK);
    cr_expect_eq(nk_fs_rename(&dir.fs, "a", "b"), NK_NOT_FOUND);
    expect_contents(&dir, "b", nk_bytes_of_string("A"));
    expect_contents(&dir, "c", nk_bytes_of_string("A"));
    temp_dir_close(&dir);
}

static void collect_name(void *visitor, const char *name)
{
    char *names = visitor;
    cr_assert_eq(strlen(name), 1);
    strcat(names, name);
}

Test(env_posix_fs, creates_lists_and_removes_directories)
{
    struct temp_dir dir;
    temp_dir_open(&dir);
    cr_expect_eq(nk_fs_mkdir(&dir.fs, "d"), NK_OK);
    cr_expect_eq(nk_fs_mkdir(&dir.fs, "d"), NK_CONFLICT);
    cr_expect_eq(nk_fs_mkdir(&dir.fs, "no/d"), NK_NOT_FOUND);
    file_make(&dir, "d/x", "");
    file_make(&dir, "d/y", "");
    cr_expect_eq(nk_fs_sync_dir(&dir.fs, "d"), NK_OK);
    cr_expect_eq(nk_fs_sync_dir(&dir.fs, "no"), NK_NOT_FOUND);

    char names[8] = "";
    cr_expect_eq(nk_fs_list(&dir.fs, "d", collect_name, names), NK_OK);
    cr_expect(strcmp(names, "xy") == 0 || strcmp(names, "yx") == 0, "%s", names);
    char root_names[8] = "";
    cr_expect_eq(nk_fs_list(&dir.fs, "", collect_name, root_names), NK_OK);
    cr_expect_str_eq(root_names, "d");
    cr_expect_eq(nk_fs_list(&dir.fs, "no", collect_name, names), NK_NOT_FOUND);

    cr_expect_eq(nk_fs_remove(&dir.fs, "d"), NK_CONFLICT);
    cr_expect_eq(nk_fs_remove(&dir.fs, "d/x"), NK_OK);
    cr_expect_eq(nk_fs_remove(&dir.fs, "d/y"), NK_OK);
    cr_expect_eq(nk_fs_remove(&dir.fs, "d"), NK_OK);
    cr_expect_eq(nk_fs_remove(&dir.fs, "d"), NK_NOT_FOUND);
    temp_dir_close(&dir);
}

Test(env_posix_fs, reports_free_space)
{
    struct temp_dir dir;
    temp_dir_open(&dir);
    uint64_t free_bytes = 0;
    uint64_t total_bytes = 0;
    cr_expect_eq(nk_fs_space(&dir.fs, &free_bytes, &total_bytes), NK_OK);
    cr_expect_gt(free_bytes, 0);
    cr_expect_geq(total_bytes, free_bytes);
    temp_dir_close(&dir);
}

Test(env_posix_fs, creates_missing_parents_of_root)
{
    struct temp_dir dir;
    temp_dir_open(&dir);
    char deep[128];
    (void)snprintf(deep, sizeof deep, "%s/x//y/z", dir.root);
    struct env_posix_fs *inner = NULL;
    struct reason reason;
    cr_assert_eq(env_posix_fs_open(deep, &inner, reason_init(&reason)), NK_OK);
    struct stat status;
    cr_expect_eq(stat(deep, &status), 0);
    cr_expect_eq(status.st_mode & 0077, 0, "only the owner may read the data");
    env_posix_fs_close(&inner);
    temp_dir_close(&dir);
}

struct root_case {
    const char *root;
    enum nk_err err;
    const char *reason;
};

Test(env_posix_fs, reports_invalid_root)
{
    static const struct root_case cases[] = {
        {"", NK_INVALID, "cannot create directory : No such file or directory"},
        {"/dev/null/data", NK_IO, "cannot create directory /dev/null/data: Not a directory"},
        {"/dev/null", NK_IO, "cannot open directory /dev/null: Not a directory"},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct env_posix_fs *fs = NULL;
        struct reason reason;
        cr_expect_eq(env_posix_fs_open(cases[i].root, &fs, reason_init(&reason)), cases[i].err,
                     "case %zu", i);
        cr_expect_str_eq(reason.memory, cases[i].reason, "case %zu", i);
        cr_expect_null(fs, "case %zu", i);
    }
}

/* Writes to /dev/full fail with ENOSPC, and it cannot be synced. */
Test(env_posix_fs, classifies_full_disk_and_failed_sync)
{
    struct env_posix_fs *posix = NULL;
    struct reason reason;
    cr_assert_eq(env_posix_fs_open("/dev", &posix, reason_init(&reason)), NK_OK);
    struct nk_fs fs = env_posix_fs(posix);
    struct nk_file *file = NULL;
    cr_assert_eq(nk_fs_open(&fs, "full", NK_FS_WRITE, &file), NK_OK);
    env_posix_fs_last_fault(posix, reason_init(&reason));
    cr_expect_str_eq(reason.memory, "");

    cr_expect_eq(nk_fs_pwrite(&fs, file, 0, nk_bytes_of_string("x")), NK_NO_SPACE);
    env_posix_fs_last_fault(posix, reason_init(&reason));
    cr_expect_str_eq(reason.memory, "write full: No space left on device");

    cr_expect_eq(nk_fs_sync(&fs, file), NK_IO);
    env_posix_fs_last_fault(posix, reason_init(&reason));
    cr_expect_str_eq(reason.memory, "sync full: Invalid argument");
    nk_fs_close(&fs, &file);
    env_posix_fs_close(&posix);
}

/* Calls that need no new descriptor must continue to work. */
Test(env_posix_fs, descriptor_exhaustion_returns_busy)
{
    struct temp_dir dir;
    struct reason reason;
    struct nk_file *other = NULL;
    temp_dir_open(&dir);
    struct nk_file *file = file_open(&dir, "a", NK_FS_CREATE);
    struct rlimit limit;
    cr_assert_eq(getrlimit(RLIMIT_NOFILE, &limit), 0);
    struct rlimit none = {0, limit.rlim_max};
    cr_assert_eq(setrlimit(RLIMIT_NOFILE, &none), 0);
    enum nk_err errs[] = {
        nk_fs_open(&dir.fs, "a", NK_FS_READ, &other),
        nk_fs_open(&dir.fs, "b", NK_FS_CREATE, &other),
        nk_fs_sync_dir(&dir.fs, ""),
        nk_fs_list(&dir.fs, "", NULL, NULL),
    };
    enum nk_err written = nk_fs_pwrite(&dir.fs, file, 0, nk_bytes_of_string("x"));
    enum nk_err synced = nk_fs_sync(&dir.fs, file);
    cr_assert_eq(setrlimit(RLIMIT_NOFILE, &limit), 0);
    for (size_t i = 0; i < NK_COUNT_OF(errs); i++) {
        cr_expect_eq(errs[i], NK_BUSY, "case %zu", i);
    }
    cr_expect_eq(written, NK_OK);
    cr_expect_eq(synced, NK_OK);
    env_posix_fs_last_fault(dir.posix, reason_init(&reason));
    cr_expect_str_eq(reason.memory, "open : Too many open files");
    cr_expect_eq(nk_fs_open(&dir.fs, "b", NK_FS_READ, &other), NK_NOT_FOUND);
    nk_fs_close(&dir.fs, &file);
    temp_dir_close(&dir);
}

/* The FIFO has no writer, so a blocking open would never return. */
Test(env_posix_fs, rejects_non_regular_files)
{
    struct temp_dir dir;
    struct reason reason;
    struct nk_file *file = NULL;
    char path[128];
    temp_dir_open(&dir);
    (void)snprintf(path, sizeof path, "%s/fifo", dir.root);
    cr_assert_eq(mkfifo(path, 0600), 0);
    (void)snprintf(path, sizeof path, "%s/device", dir.root);
    cr_assert_eq(symlink("/dev/zero", path), 0);
    cr_assert_eq(nk_fs_mkdir(&dir.fs, "directory"), NK_OK);
    static const char *const cases[][2] = {
        {"fifo", "open fifo: not a regular file"},
        {"device", "open device: not a regular file"},
        {"directory", "open directory: Is a directory"},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        cr_expect_eq(nk_fs_open(&dir.fs, cases[i][0], NK_FS_READ, &file), NK_IO, "case %zu", i);
        cr_expect_null(file, "case %zu", i);
        env_posix_fs_last_fault(dir.posix, reason_init(&reason));
        cr_expect_str_eq(reason.memory, cases[i][1], "case %zu", i);
    }
    cr_expect_eq(nk_fs_remove(&dir.fs, "fifo"), NK_OK);
    temp_dir_close(&dir);
}

/* The first write is cut short by the file size limit, and the retry then fails. */
Test(env_posix_fs, retries_short_write_until_it_fails)
{
    struct temp_dir dir;
    temp_dir_open(&dir);
    struct nk_file *file = file_open(&dir, "a", NK_FS_CREATE);
    cr_assert_neq(signal(SIGXFSZ, SIG_IGN), SIG_ERR);
    struct rlimit limit;
    cr_assert_eq(getrlimit(RLIMIT_FSIZE, &limit), 0);
    struct rlimit low = {100, limit.rlim_max};
    cr_assert_eq(setrlimit(RLIMIT_FSIZE, &low), 0);
    char data[150];
    memset(data, 'x', sizeof data);
    enum nk_err err = nk_fs_pwrite(&dir.fs, file, 0, nk_bytes_of(data, sizeof data));
    cr_assert_eq(setrlimit(RLIMIT_FSIZE, &limit), 0);
    cr_expect_eq(err, NK_NO_SPACE);
    uint64_t size = 0;
    cr_assert_eq(nk_fs_size(&dir.fs, file, &size), NK_OK);
    cr_expect_eq(size, 100);
    nk_fs_close(&dir.fs, &file);
    temp_dir_close(&dir);
}

/* The tests below abort without cleaning up, so they use existing directories. */
static struct nk_fs fs_of(const char *root)
{
    struct env_posix_fs *posix = NULL;
    struct reason reason;
    cr_assert_eq(env_posix_fs_open(root, &posix, reason_init(&reason)), NK_OK);
    return env_posix_fs(posix);
}

static void touch_name(const char *name)
{
    struct nk_fs fs = fs_of("/tmp");
    (void)nk_fs_sync_dir(&fs, name);
}

Test(env_posix_fs, aborts_on_absolute_name, .signal = SIGABRT)
{
    touch_name("/etc/passwd");
}

Test(env_posix_fs, aborts_on_leading_dot_dot, .signal = SIGABRT)
{
    touch_name("../a");
}

Test(env_posix_fs, aborts_on_inner_dot_dot, .signal = SIGABRT)
{
    touch_name("a/../../b");
}

Test(env_posix_fs, aborts_on_trailing_dot_dot, .signal = SIGABRT)
{
    touch_name("a/..");
}

Test(env_posix_fs, aborts_on_empty_name, .signal = SIGABRT)
{
    struct nk_fs fs = fs_of("/tmp");
    (void)nk_fs_remove(&fs, "");
}

Test(env_posix_fs, aborts_on_write_to_read_only_file, .signal = SIGABRT)
{
    struct nk_fs fs = fs_of("/etc");
    struct nk_file *file = NULL;
    cr_assert_eq(nk_fs_open(&fs, "passwd", NK_FS_READ, &file), NK_OK);
    (void)nk_fs_pwrite(&fs, file, 0, nk_bytes_of_string("y"));
}

Test(env_posix_fs, read_only_root_must_exist)
{
    struct temp_dir dir;
    struct reason reason;
    struct env_posix_fs *reading = NULL;
    struct nk_file *file = NULL;
    char path[128];
    temp_dir_open(&dir);
    file_make(&dir, "a", "hello");
    cr_assert_eq(env_posix_fs_open_read_only(dir.root, &reading, reason_init(&reason)), NK_OK);
    struct nk_fs fs = env_posix_fs(reading);
    cr_assert_eq(nk_fs_open(&fs, "a", NK_FS_READ, &file), NK_OK);
    nk_fs_close(&fs, &file);
    env_posix_fs_close(&reading);

    (void)snprintf(path, sizeof path, "%s/missing", dir.root);
    cr_expect_eq(env_posix_fs_open_read_only(path, &reading, reason_init(&reason)), NK_NOT_FOUND);
    cr_expect_neq(access(path, F_OK), 0);
    cr_expect_gt(reason.text.size, 0);
    (void)snprintf(path, sizeof path, "%s/a", dir.root);
    cr_expect_eq(env_posix_fs_open_read_only(path, &reading, reason_init(&reason)), NK_IO);
    cr_expect_null(reading);
    temp_dir_close(&dir);
}

static struct nk_fs open_read_only_root(void)
{
    struct reason reason;
    struct env_posix_fs *reading = NULL;
    cr_assert_eq(env_posix_fs_open_read_only("/tmp", &reading, reason_init(&reason)), NK_OK);
    return env_posix_fs(reading);
}

Test(env_posix_fs, aborts_on_create_in_read_only_root, .signal = SIGABRT)
{
    struct nk_fs fs = open_read_only_root();
    struct nk_file *file = NULL;
    (void)nk_fs_open(&fs, "a", NK_FS_CREATE, &file);
}

Test(env_posix_fs, aborts_on_remove_in_read_only_root, .signal = SIGABRT)
{
    struct nk_fs fs = open_read_only_root();
    (void)nk_fs_remove(&fs, "a");
}
