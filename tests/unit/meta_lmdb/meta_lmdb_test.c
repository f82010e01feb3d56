
#include <criterion/criterion.h>
#include <fcntl.h>
#include <lmdb.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <unistd.h>

#include "common/base/codec.h"
#include "common/base/prng.h"
#include "common/base/units.h"
#include "common/meta_lmdb/meta_lmdb.h"

TestSuite(meta_lmdb, .timeout = 120);

#define VALUE_BYTES_MAX ((size_t)(64 * NK_KIB))

/* An LMDB environment in a temporary directory. */
struct fixture {
    char directory[64];
    struct nk_meta_lmdb *lmdb;
    struct nk_meta meta;
    char reason[512];
};

static enum nk_err try_open(struct fixture *fixture)
{
    struct nk_text reason;
    nk_text_init(&reason, fixture->reason, sizeof fixture->reason);
    enum nk_err err = nk_meta_lmdb_open(fixture->directory, &fixture->lmdb, &reason);
    if (err == NK_OK) {
        fixture->meta = nk_meta_lmdb_interface(fixture->lmdb);
    }
    return err;
}

static void make_directory(struct fixture *fixture)
{
    (void)snprintf(fixture->directory, sizeof fixture->directory, "meta_lmdb_test.XXXXXX");
    cr_assert_not_null(mkdtemp(fixture->directory));
}

static void open_meta(struct fixture *fixture)
{
    make_directory(fixture);
    cr_assert_eq(try_open(fixture), NK_OK, "%s", fixture->reason);
}

Test(meta_lmdb, missing_directory_error_includes_cause)
{
    struct fixture fixture = {.directory = "no_such_directory"};
    cr_expect_eq(try_open(&fixture), NK_IO);
    cr_expect_str_eq(fixture.reason,
                     "no_such_directory/data.mdb: cannot be opened: No such file or "
                     "directory");
}

static void reopen(struct fixture *fixture)
{
    nk_meta_lmdb_close(&fixture->lmdb);
    cr_assert_eq(try_open(fixture), NK_OK, "%s", fixture->reason);
}

static void unlink_files(const struct fixture *fixture)
{
    static const char *const files[] = {"data.mdb", "lock.mdb"};
    char path[96];
    for (size_t i = 0; i < NK_COUNT_OF(files); i++) {
        (void)snprintf(path, sizeof path, "%s/%s", fixture->directory, files[i]);
        (void)unlink(path);
    }
    cr_expect_eq(rmdir(fixture->directory), 0);
}

static void remove_directory(struct fixture *fixture)
{
    nk_meta_lmdb_close(&fixture->lmdb);
    unlink_files(fixture);
}

static enum nk_err put(struct fixture *fixture, const char *key, struct nk_bytes value)
{
    return fixture->meta.ops->put(fixture->meta.ctx, nk_bytes_of_string(key), value);
}

static enum nk_err get(struct fixture *fixture, const char *key, struct nk_buf *out)
{
    return fixture->meta.ops->get(fixture->meta.ctx, nk_bytes_of_string(key), out);
}

Test(meta_lmdb, persists_across_reopen)
{
    struct fixture fixture;
    open_meta(&fixture);
    cr_assert_eq(put(&fixture, "a", nk_bytes_of_string("1")), NK_OK);
    cr_assert_eq(put(&fixture, "a", nk_bytes_of_string("two")), NK_OK);
    cr_assert_eq(put(&fixture, "empty", nk_bytes_of(NULL, 0)), NK_OK);
    reopen(&fixture);
    struct nk_buf value = {0};
    nk_buf_append_string(&value, "what was there");
    cr_assert_eq(get(&fixture, "a", &value), NK_OK);
    cr_expect(nk_bytes_equal(nk_buf_bytes(&value), nk_bytes_of_string("two")));
    cr_assert_eq(get(&fixture, "empty", &value), NK_OK);
    cr_expect_eq(value.size, 0);
    cr_expect_eq(get(&fixture, "b", &value), NK_NOT_FOUND);
    nk_buf_deinit(&value);
    remove_directory(&fixture);
}

Test(meta_lmdb, remove_is_idempotent)
{
    struct fixture fixture;
    open_meta(&fixture);
    cr_assert_eq(put(&fixture, "a", nk_bytes_of_string("1")), NK_OK);
    const struct nk_meta *meta = &fixture.meta;
    cr_expect_eq(meta->ops->remove(meta->ctx, nk_bytes_of_string("a")), NK_OK);
    cr_expect_eq(meta->ops->remove(meta->ctx, nk_bytes_of_string("a")), NK_OK);
    struct nk_buf value = {0};
    cr_expect_eq(get(&fixture, "a", &value), NK_NOT_FOUND);
    nk_buf_deinit(&value);
    remove_directory(&fixture);
}

static void collect_record(void *visitor, struct nk_bytes key, struct nk_bytes value)
{
    struct nk_buf *out = visitor;
    nk_buf_append(out, key);
    nk_buf_append_u8(out, '=');
    nk_buf_append(out, value);
    nk_buf_append_u8(out, ';');
}

Test(meta_lmdb, lists_prefix_in_key_order)
{
    static const struct {
        const char *prefix;
        const char *listed;
    } cases[] = {
        {"", "a=1;member/a=2;member/b=3;memo=4;z=5;"},
        {"member/", "member/a=2;member/b=3;"},
        {"mem", "member/a=2;member/b=3;memo=4;"},
        {"z", "z=5;"},
        {"zz", ""},
        {"b", ""},
    };
    struct fixture fixture;
    open_meta(&fixture);
    static const char *const keys[] = {"z", "member/b", "a", "memo", "member/a"};
    static const char *const values[] = {"5", "3", "1", "4", "2"};
    for (size_t i = 0; i < NK_COUNT_OF(keys); i++) {
        cr_assert_eq(put(&fixture, keys[i], nk_bytes_of_string(values[i])), NK_OK);
    }
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct nk_buf listed = {0};
        const struct nk_meta *meta = &fixture.meta;
        cr_expect_eq(meta->ops->list(meta->ctx, nk_bytes_of_string(cases[i].prefix), collect_record,
                                     &listed),
                     NK_OK);
        cr_expect(nk_bytes_equal(nk_buf_bytes(&listed), nk_bytes_of_string(cases[i].listed)),
                  "case %zu: %.*s", i, (int)listed.size, (const char *)listed.data);
        nk_buf_deinit(&listed);
    }
    remove_directory(&fixture);
}

Test(meta_lmdb, accepts_maximum_key_and_value_sizes)
{
    struct fixture fixture;
    open_meta(&fixture);
    uint8_t key[255];
    memset(key, 0xff, sizeof key);
    uint8_t *bytes = calloc(1, VALUE_BYTES_MAX + 1);
    const struct nk_meta *meta = &fixture.meta;
    struct nk_bytes name = nk_bytes_of(key, sizeof key);
    cr_expect_eq(meta->ops->put(meta->ctx, name, nk_bytes_of(bytes, VALUE_BYTES_MAX)), NK_OK);
    cr_expect_eq(meta->ops->put(meta->ctx, name, nk_bytes_of(bytes, VALUE_BYTES_MAX + 1)),
                 NK_TOO_LARGE);
    struct nk_buf value = {0};
    cr_expect_eq(meta->ops->get(meta->ctx, name, &value), NK_OK);
    cr_expect_eq(value.size, VALUE_BYTES_MAX);
    nk_buf_deinit(&value);
    free(bytes);
    remove_directory(&fixture);
}

Test(meta_lmdb, grows_map_when_full)
{
    struct fixture fixture;
    open_meta(&fixture);
    uint8_t *bytes = malloc(VALUE_BYTES_MAX);
    memset(bytes, 'x', VALUE_BYTES_MAX);

    /* Write 4 MiB into a map that starts at 1 MiB. */
    for (size_t i = 0; i < 64; i++) {
        char key[8];
        (void)snprintf(key, sizeof key, "k%02u", (unsigned)i);
        cr_assert_eq(put(&fixture, key, nk_bytes_of(bytes, VALUE_BYTES_MAX)), NK_OK, "%s", key);
    }
    reopen(&fixture);
    struct nk_buf value = {0};
    cr_expect_eq(get(&fixture, "k00", &value), NK_OK);
    cr_expect_eq(get(&fixture, "k63", &value), NK_OK);
    cr_expect_eq(value.size, VALUE_BYTES_MAX);
    cr_expect_eq(put(&fixture, "more", nk_bytes_of(bytes, VALUE_BYTES_MAX)), NK_OK);
    nk_buf_deinit(&value);
    free(bytes);
    remove_directory(&fixture);
}

static struct stat stat_data_file(const struct fixture *fixture)
{
    char path[96];
    (void)snprintf(path, sizeof path, "%s/data.mdb", fixture->directory);
    struct stat status;
    cr_assert_eq(stat(path, &status), 0);
    return status;
}

static void expect_value(struct fixture *fixture, const char *key, const char *expected)
{
    struct nk_buf value = {0};
    cr_expect_eq(get(fixture, key, &value), NK_OK);
    cr_expect(nk_bytes_equal(nk_buf_bytes(&value), nk_bytes_of_string(expected)));
    nk_buf_deinit(&value);
}

/* Like a nearly full disk, a limit on the file size makes a write store only its first pages. */
Test(meta_lmdb, short_write_is_reported_as_no_space)
{
    static const uint8_t large[VALUE_BYTES_MAX];
    struct fixture fixture;
    open_meta(&fixture);
    cr_assert_eq(put(&fixture, "a", nk_bytes_of_string("1")), NK_OK);
    struct rlimit original;
    cr_assert_eq(getrlimit(RLIMIT_FSIZE, &original), 0);
    struct rlimit limit = original;
    limit.rlim_cur = (rlim_t)stat_data_file(&fixture).st_size + sizeof large / 2 + 1;
    (void)signal(SIGXFSZ, SIG_IGN);
    cr_assert_eq(setrlimit(RLIMIT_FSIZE, &limit), 0);
    enum nk_err err = put(&fixture, "a", nk_bytes_of(large, sizeof large));
    cr_assert_eq(setrlimit(RLIMIT_FSIZE, &original), 0);
    cr_expect_eq(err, NK_NO_SPACE);
    expect_value(&fixture, "a", "1");
    remove_directory(&fixture);
}

/* Redirects the descriptor through which LMDB writes its headers to /dev/full. */
static void fail_header_writes(const struct fixture *fixture)
{
    struct stat data = stat_data_file(fixture);
    int full_fd = open("/dev/full", O_WRONLY | O_CLOEXEC);
    size_t count = 0;
    for (int fd = 0; fd < sysconf(_SC_OPEN_MAX) && count == 0; fd++) {
        struct stat status;
        if (fstat(fd, &status) == 0 && status.st_dev == data.st_dev &&
            status.st_ino == data.st_ino && (fcntl(fd, F_GETFL) & O_DSYNC) != 0) {
            count += dup2(full_fd, fd) == fd;
        }
    }
    cr_assert_eq(count, 1);
    cr_assert_eq(close(full_fd), 0);
}

/* On a copy-on-write file system, even overwriting a header requires free space. */
Test(meta_lmdb, remains_usable_after_a_header_did_not_fit)
{
    struct fixture fixture;
    open_meta(&fixture);
    cr_assert_eq(put(&fixture, "a", nk_bytes_of_string("1")), NK_OK);
    fail_header_writes(&fixture);
    cr_expect_eq(put(&fixture, "a", nk_bytes_of_string("2")), NK_NO_SPACE);
    expect_value(&fixture, "a", "1");
    cr_expect_eq(put(&fixture, "b", nk_bytes_of_string("3")), NK_OK);
    reopen(&fixture);
    expect_value(&fixture, "a", "1");
    expect_value(&fixture, "b", "3");
    remove_directory(&fixture);
}

#define MODEL_KEYS ((size_t)40)

/* Applies random puts and removes, reopening the store after each, and compares it with a model. */
Test(meta_lmdb, matches_model_across_reopens)
{
    for (uint64_t seed = 1; seed <= 6; seed++) {
        struct fixture fixture;
        open_meta(&fixture);
        struct nk_prng prng;
        nk_prng_init(&prng, seed);

        /* The size of each value plus one, or 0 if the key is absent. */
        uint32_t model[MODEL_KEYS] = {0};
        static uint8_t bytes[VALUE_BYTES_MAX];
        for (size_t step = 0; step < 150; step++) {
            size_t i = nk_prng_below(&prng, MODEL_KEYS);
            char key[16];
            (void)snprintf(key, sizeof key, "key%zu", i % MODEL_KEYS);
            if (nk_prng_below(&prng, 3) == 0) {
                cr_assert_eq(fixture.meta.ops->remove(fixture.meta.ctx, nk_bytes_of_string(key)),
                             NK_OK);
                model[i] = 0;
            } else {
                static const size_t sizes[] = {10, 300, 3000, 20000, VALUE_BYTES_MAX};
                size_t size = nk_prng_below(&prng, sizes[nk_prng_below(&prng, 5)]);
                memset(bytes, (int)(size % 251), size);
                cr_assert_eq(put(&fixture, key, nk_bytes_of(bytes, size)), NK_OK);
                model[i] = (uint32_t)size + 1;
            }
            nk_meta_lmdb_close(&fixture.lmdb);
            cr_assert_eq(try_open(&fixture), NK_OK, "seed %llu, step %zu: %s",
                         (unsigned long long)seed, step, fixture.reason);
        }
        for (size_t i = 0; i < MODEL_KEYS; i++) {
            char key[16];
            (void)snprintf(key, sizeof key, "key%zu", i);
            struct nk_buf value = {0};
            enum nk_err err = get(&fixture, key, &value);
            cr_expect_eq(err, model[i] == 0 ? NK_NOT_FOUND : NK_OK, "seed %llu, %s",
                         (unsigned long long)seed, key);
            cr_expect(model[i] == 0 || value.size + 1 == model[i], "seed %llu, %s",
                      (unsigned long long)seed, key);
            nk_buf_deinit(&value);
        }
        remove_directory(&fixture);
    }
}

/* Overwrites the format record, as another release would have written it. */
static void set_format(const struct fixture *fixture, const void *data, size_t size)
{
    MDB_env *env;
    MDB_txn *txn;
    MDB_dbi about;
    cr_assert_eq(mdb_env_create(&env), 0);
    cr_assert_eq(mdb_env_set_maxdbs(env, 1), 0);
    cr_assert_eq(mdb_env_open(env, fixture->directory, 0, 0640), 0);
    cr_assert_eq(mdb_txn_begin(env, NULL, 0, &txn), 0);
    cr_assert_eq(mdb_dbi_open(txn, NULL, 0, &about), 0);
    MDB_val key = {6, (void *)(uintptr_t)"format"};
    MDB_val value = {size, (void *)(uintptr_t)data};
    cr_assert_eq(mdb_put(txn, about, &key, &value, 0), 0);
    cr_assert_eq(mdb_txn_commit(txn), 0);
    mdb_env_close(env);
}

static struct nk_buf read_data(const struct fixture *fixture)
{
    char path[96];
    (void)snprintf(path, sizeof path, "%s/data.mdb", fixture->directory);
    FILE *file = fopen(path, "rb");
    cr_assert_not_null(file);
    struct nk_buf data = {0};
    uint8_t part[4096];
    for (size_t size; (size = fread(part, 1, sizeof part, file)) > 0;) {
        nk_buf_append(&data, nk_bytes_of(part, size));
    }
    cr_assert_eq(fclose(file), 0);
    return data;
}

Test(meta_lmdb, rejects_other_formats_without_modifying_file)
{
    static const struct {
        const char *format;
        size_t size;
        enum nk_err err;
        const char *words;
    } cases[] = {
        {"\x04\x00\x00\x00", 4, NK_FORMAT_TOO_NEW, "newer version"},
        {"\x00\x00\x00\x00", 4, NK_CORRUPT, "corrupt"},
        {"\x01\x00\x00", 3, NK_CORRUPT, "corrupt"},
        {"\x02\x00\x00\x00", 4, NK_UNSUPPORTED, "before 0.10.0"},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct fixture fixture;
        open_meta(&fixture);
        cr_assert_eq(put(&fixture, "a", nk_bytes_of_string("1")), NK_OK);
        nk_meta_lmdb_close(&fixture.lmdb);
        set_format(&fixture, cases[i].format, cases[i].size);
        struct nk_buf before = read_data(&fixture);
        cr_expect_eq(try_open(&fixture), cases[i].err, "case %zu", i);
        cr_expect_not_null(strstr(fixture.reason, cases[i].words), "case %zu: %s", i,
                           fixture.reason);
        cr_expect_null(fixture.lmdb, "case %zu", i);
        struct nk_buf after = read_data(&fixture);
        cr_expect(nk_bytes_equal(nk_buf_bytes(&before), nk_buf_bytes(&after)), "case %zu", i);
        nk_buf_deinit(&before);
        nk_buf_deinit(&after);
        remove_directory(&fixture);
    }
}

static void write_data(const struct fixture *fixture, const void *data, size_t size)
{
    char path[96];
    (void)snprintf(path, sizeof path, "%s/data.mdb", fixture->directory);
    FILE *file = fopen(path, "wb");
    cr_assert_not_null(file);
    cr_assert_eq(fwrite(data, 1, size, file), size);
    cr_assert_eq(fclose(file), 0);
}

static struct nk_buf list_all(const struct fixture *fixture)
{
    struct nk_buf listed = {0};
    const struct nk_meta *meta = &fixture->meta;
    cr_assert_eq(meta->ops->list(meta->ctx, nk_bytes_of(NULL, 0), collect_record, &listed), NK_OK);
    return listed;
}

static bool has_records(const struct fixture *fixture, const struct nk_buf *records)
{
    struct nk_buf listed = list_all(fixture);
    bool equal = nk_bytes_equal(nk_buf_bytes(&listed), nk_buf_bytes(records));
    nk_buf_deinit(&listed);
    return equal;
}

/* Opens a store on tmpfs, to avoid disk syncs in tests with thousands of commits. */
static void open_in_memory(struct fixture *fixture)
{
    (void)snprintf(fixture->directory, sizeof fixture->directory, "/dev/shm/meta_lmdb.XXXXXX");
    if (mkdtemp(fixture->directory) == NULL) {
        make_directory(fixture);
    }
    cr_assert_eq(try_open(fixture), NK_OK, "%s", fixture->reason);
}

/* Writes enough data to create a branch page, two leaf pages and an overflow value. */
static void put_tree(struct fixture *fixture)
{
    static const uint8_t zeros[5000];
    for (char key[] = "a"; key[0] <= 'f'; key[0]++) {
        size_t size = key[0] == 'c' ? sizeof zeros : 901;
        cr_assert_eq(put(fixture, key, nk_bytes_of(zeros, size)), NK_OK);
    }
}

static bool is_in_long_run_of_zeros(const struct nk_buf *data, size_t at)
{
    static const uint8_t zeros[16];
    return at >= 8 && at + 8 <= data->size && memcmp(data->data + at - 8, zeros, sizeof zeros) == 0;
}

/* The last transaction has ID 7, so one of the bit flips makes LMDB prefer transaction 6. */
Test(meta_lmdb, bit_flip_is_detected_or_harmless)
{
    static const uint8_t masks[] = {1, 2, 4, 8, 16, 32, 64, 128, 255};
    struct fixture fixture;
    open_in_memory(&fixture);
    put_tree(&fixture);
    struct nk_buf records = list_all(&fixture);
    nk_meta_lmdb_close(&fixture.lmdb);
    struct nk_buf data = read_data(&fixture);
    for (size_t i = 0; i < data.size * sizeof masks; i++) {
        size_t at = i / sizeof masks;
        uint8_t mask = masks[i % sizeof masks];
        if (is_in_long_run_of_zeros(&data, at) && i % 1009 != 0) {
            continue;
        }
        data.data[at] ^= mask;
        write_data(&fixture, data.data, data.size);
        data.data[at] ^= mask;
        enum nk_err err = try_open(&fixture);
        if (err != NK_CORRUPT) {
            cr_assert(err == NK_OK && has_records(&fixture, &records), "byte %zu ^ %d", at, mask);
            put_tree(&fixture);
            nk_meta_lmdb_close(&fixture.lmdb);
            cr_assert(try_open(&fixture) == NK_OK && has_records(&fixture, &records),
                      "byte %zu ^ %d, after more commits", at, mask);
            nk_meta_lmdb_close(&fixture.lmdb);
        }
    }
    nk_buf_deinit(&data);
    nk_buf_deinit(&records);
    remove_directory(&fixture);
}

/* Long keys produce a three-level tree, which alternately grows and shrinks. */
Test(meta_lmdb, interrupted_commit_is_not_corruption)
{
    static const uint8_t zeros[9000];
    struct fixture fixture;
    open_in_memory(&fixture);
    struct nk_prng prng;
    nk_prng_init(&prng, 1);
    for (size_t step = 0; step < 2000; step++) {
        char key[256];
        int number = (int)nk_prng_below(&prng, 150);
        (void)snprintf(key, sizeof key, "%0*d", 250 - number % 9, number);
        struct nk_buf records = list_all(&fixture);
        struct nk_buf before = read_data(&fixture);
        size_t size = nk_prng_below(&prng, step % 8 == 0 ? sizeof zeros : 1000);
        enum nk_err err = step % 1000 < 400
                              ? put(&fixture, key, nk_bytes_of(zeros, size))
                              : fixture.meta.ops->remove(fixture.meta.ctx, nk_bytes_of_string(key));
        cr_assert_eq(err, NK_OK);
        if (nk_prng_below(&prng, 4) == 0) {
            struct nk_buf after = read_data(&fixture);
            size_t page_bytes = nk_get_u32(before.data + 40);
            memcpy(after.data, before.data, 2 * page_bytes);
            write_data(&fixture, after.data, after.size);
            reopen(&fixture);
            cr_assert(has_records(&fixture, &records), "step %zu", step);
            nk_buf_deinit(&after);
        }
        nk_buf_deinit(&before);
        nk_buf_deinit(&records);
    }
    remove_directory(&fixture);
}

/* Creates an empty LMDB file, which consists of two header pages, and resizes those pages. */
static void create_with_page_size(struct fixture *fixture, size_t page_bytes)
{
    make_directory(fixture);
    MDB_env *env;
    cr_assert_eq(mdb_env_create(&env), 0);
    cr_assert_eq(mdb_env_open(env, fixture->directory, 0, 0600), 0);
    mdb_env_close(env);
    struct nk_buf native = read_data(fixture);
    uint8_t resized[64 * NK_KIB] = {0};
    for (size_t i = 0; i < 2; i++) {
        memcpy(resized + i * page_bytes, native.data + i * native.size / 2, 4 * NK_KIB);
        nk_put_u32(resized + i * page_bytes + 40, (uint32_t)page_bytes);
    }
    write_data(fixture, resized, 2 * page_bytes);
    nk_buf_deinit(&native);
}

/* LMDB creates a file with the kernel's page size, up to 32 KiB, and keeps that size when the file
 * is opened on another machine. arm64 kernels use pages of 4, 16 or 64 KiB. */
Test(meta_lmdb, accepts_every_page_size)
{
    static const uint8_t zeros[40000];
    for (size_t page_bytes = 4 * NK_KIB; page_bytes <= 32 * NK_KIB; page_bytes *= 2) {
        struct fixture fixture;
        create_with_page_size(&fixture, page_bytes);
        cr_assert_eq(try_open(&fixture), NK_OK, "%s", fixture.reason);
        for (char key[] = "a"; key[0] <= 'z'; key[0]++) {
            size_t size = key[0] == 'c' ? sizeof zeros : page_bytes / 5;
            cr_assert_eq(put(&fixture, key, nk_bytes_of(zeros, size)), NK_OK);
        }
        struct nk_buf records = list_all(&fixture);
        reopen(&fixture);
        cr_expect(has_records(&fixture, &records), "pages of %zu bytes", page_bytes);
        struct nk_buf data = read_data(&fixture);
        cr_expect_eq(nk_get_u32(data.data + 40), page_bytes);
        nk_buf_deinit(&data);
        nk_buf_deinit(&records);
        remove_directory(&fixture);
    }
}

Test(meta_lmdb, rejects_garbage_without_overwriting_it)
{
    struct fixture fixture;
    make_directory(&fixture);
    static char garbage[32768];
    memset(garbage, 'g', sizeof garbage);
    write_data(&fixture, garbage, sizeof garbage);
    cr_expect_eq(try_open(&fixture), NK_CORRUPT);
    cr_expect_not_null(strstr(fixture.reason, "data.mdb: corrupt"), "%s", fixture.reason);
    char path[96];
    (void)snprintf(path, sizeof path, "%s/data.mdb", fixture.directory);
    FILE *file = fopen(path, "rb");
    char first = (char)fgetc(file);
    (void)fclose(file);
    cr_expect_eq(first, 'g');
    fixture.lmdb = NULL;
    remove_directory(&fixture);
}

/* Accessing a missing page through the map would raise SIGBUS at some later time. */
Test(meta_lmdb, rejects_truncated_file)
{
    struct fixture fixture;
    open_meta(&fixture);
    static uint8_t bytes[VALUE_BYTES_MAX];
    cr_assert_eq(put(&fixture, "a", nk_bytes_of(bytes, sizeof bytes)), NK_OK);
    nk_meta_lmdb_close(&fixture.lmdb);
    char path[96];
    (void)snprintf(path, sizeof path, "%s/data.mdb", fixture.directory);
    cr_assert_eq(truncate(path, 16384), 0);
    cr_expect_eq(try_open(&fixture), NK_CORRUPT);
    fixture.lmdb = NULL;
    remove_directory(&fixture);
}

Test(meta_lmdb, missing_directory_fails_open)
{
    struct fixture fixture = {.directory = "meta_lmdb_test.missing"};
    cr_expect_eq(try_open(&fixture), NK_IO);
    cr_expect_not_null(strstr(fixture.reason, "meta_lmdb_test.missing/data.mdb: cannot be opened"),
                       "%s", fixture.reason);
    cr_expect_null(fixture.lmdb);
}

Test(meta_lmdb, aborts_on_empty_key, .signal = SIGABRT)
{
    struct fixture fixture;
    open_meta(&fixture);

    /* Clean up now, because the test aborts. */
    unlink_files(&fixture);
    (void)put(&fixture, "", nk_bytes_of(NULL, 0));
}

#define CONCURRENT_PUTS 50

static void put_repeatedly(const struct fixture *fixture, const char *key)
{
    for (uint8_t i = 1; i <= CONCURRENT_PUTS; i++) {
        cr_assert_eq(
            fixture->meta.ops->put(fixture->meta.ctx, nk_bytes_of_string(key), nk_bytes_of(&i, 1)),
            NK_OK);
    }
}

static void *run_worker(void *fixture)
{
    put_repeatedly(fixture, "worker");
    return NULL;
}

Test(meta_lmdb, supports_concurrent_calls)
{
    struct fixture fixture;
    open_meta(&fixture);
    pthread_t worker;
    cr_assert_eq(pthread_create(&worker, NULL, run_worker, &fixture), 0);
    put_repeatedly(&fixture, "loop");
    cr_assert_eq(pthread_join(worker, NULL), 0);
    reopen(&fixture);
    static const char *const keys[] = {"worker", "loop"};
    struct nk_buf value = {0};
    for (size_t i = 0; i < NK_COUNT_OF(keys); i++) {
        cr_assert_eq(fixture.meta.ops->get(fixture.meta.ctx, nk_bytes_of_string(keys[i]), &value),
                     NK_OK);
        cr_expect_eq(value.data[0], CONCURRENT_PUTS);
    }
    nk_buf_deinit(&value);
    remove_directory(&fixture);
}
