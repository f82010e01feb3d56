/* The durable facts of a process, on a real disk. */

#include <criterion/criterion.h>
#include <lmdb.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

#include "common/base/codec.h"
#include "common/base/prng.h"
#include "common/base/units.h"
#include "common/meta_lmdb/meta_lmdb.h"

TestSuite(meta_lmdb, .timeout = 120);

#define VALUE_BYTES_MAX ((size_t)(64 * NK_KIB))

/* An environment in a directory of its own. */
struct keeping {
    char directory[64];
    struct nk_meta_lmdb *lmdb;
    struct nk_meta meta;
    char reason[512];
};

static enum nk_err try_open(struct keeping *keeping)
{
    struct nk_text reason;
    nk_text_init(&reason, keeping->reason, sizeof keeping->reason);
    enum nk_err err = nk_meta_lmdb_open(keeping->directory, &keeping->lmdb, &reason);
    if (err == NK_OK) {
        keeping->meta = nk_meta_lmdb_contract(keeping->lmdb);
    }
    return err;
}

static void make_directory(struct keeping *keeping)
{
    (void)snprintf(keeping->directory, sizeof keeping->directory, "meta_lmdb_test.XXXXXX");
    cr_assert_not_null(mkdtemp(keeping->directory));
}

static void open_meta(struct keeping *keeping)
{
    make_directory(keeping);
    cr_assert_eq(try_open(keeping), NK_OK, "%s", keeping->reason);
}

Test(meta_lmdb, a_directory_that_is_not_there_is_named_with_the_reason)
{
    struct keeping keeping = {.directory = "no_such_directory"};
    cr_expect_eq(try_open(&keeping), NK_IO);
    cr_expect_str_eq(keeping.reason,
                     "no_such_directory/data.mdb: cannot be opened: No such file or "
                     "directory");
}

static void reopen(struct keeping *keeping)
{
    nk_meta_lmdb_close(&keeping->lmdb);
    cr_assert_eq(try_open(keeping), NK_OK, "%s", keeping->reason);
}

static void unlink_files(const struct keeping *keeping)
{
    static const char *const files[] = {"data.mdb", "lock.mdb"};
    char path[96];
    for (size_t i = 0; i < NK_COUNT_OF(files); i++) {
        (void)snprintf(path, sizeof path, "%s/%s", keeping->directory, files[i]);
        (void)unlink(path);
    }
    cr_expect_eq(rmdir(keeping->directory), 0);
}

static void remove_directory(struct keeping *keeping)
{
    nk_meta_lmdb_close(&keeping->lmdb);
    unlink_files(keeping);
}

static enum nk_err put(struct keeping *keeping, const char *key, struct nk_bytes value)
{
    return keeping->meta.ops->put(keeping->meta.ctx, nk_bytes_of_string(key), value);
}

static enum nk_err get(struct keeping *keeping, const char *key, struct nk_buf *out)
{
    return keeping->meta.ops->get(keeping->meta.ctx, nk_bytes_of_string(key), out);
}

Test(meta_lmdb, what_was_put_is_there_after_a_restart)
{
    struct keeping keeping;
    open_meta(&keeping);
    cr_assert_eq(put(&keeping, "a", nk_bytes_of_string("1")), NK_OK);
    cr_assert_eq(put(&keeping, "a", nk_bytes_of_string("two")), NK_OK);
    cr_assert_eq(put(&keeping, "empty", nk_bytes_of(NULL, 0)), NK_OK);
    reopen(&keeping);
    struct nk_buf value = {0};
    nk_buf_append_string(&value, "what was there");
    cr_assert_eq(get(&keeping, "a", &value), NK_OK);
    cr_expect(nk_bytes_equal(nk_buf_bytes(&value), nk_bytes_of_string("two")));
    cr_assert_eq(get(&keeping, "empty", &value), NK_OK);
    cr_expect_eq(value.size, 0);
    cr_expect_eq(get(&keeping, "b", &value), NK_NOT_FOUND);
    nk_buf_deinit(&value);
    remove_directory(&keeping);
}

Test(meta_lmdb, a_removed_key_is_gone_and_a_missing_one_no_error)
{
    struct keeping keeping;
    open_meta(&keeping);
    cr_assert_eq(put(&keeping, "a", nk_bytes_of_string("1")), NK_OK);
    const struct nk_meta *meta = &keeping.meta;
    cr_expect_eq(meta->ops->remove(meta->ctx, nk_bytes_of_string("a")), NK_OK);
    cr_expect_eq(meta->ops->remove(meta->ctx, nk_bytes_of_string("a")), NK_OK);
    struct nk_buf value = {0};
    cr_expect_eq(get(&keeping, "a", &value), NK_NOT_FOUND);
    nk_buf_deinit(&value);
    remove_directory(&keeping);
}

static void note_key(void *visitor, struct nk_bytes key, struct nk_bytes value)
{
    struct nk_buf *out = visitor;
    nk_buf_append(out, key);
    nk_buf_append_u8(out, '=');
    nk_buf_append(out, value);
    nk_buf_append_u8(out, ';');
}

Test(meta_lmdb, a_list_has_the_keys_of_its_prefix_in_their_order)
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
    struct keeping keeping;
    open_meta(&keeping);
    static const char *const keys[] = {"z", "member/b", "a", "memo", "member/a"};
    static const char *const values[] = {"5", "3", "1", "4", "2"};
    for (size_t i = 0; i < NK_COUNT_OF(keys); i++) {
        cr_assert_eq(put(&keeping, keys[i], nk_bytes_of_string(values[i])), NK_OK);
    }
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct nk_buf listed = {0};
        const struct nk_meta *meta = &keeping.meta;
        cr_expect_eq(
            meta->ops->list(meta->ctx, nk_bytes_of_string(cases[i].prefix), note_key, &listed),
            NK_OK);
        cr_expect(nk_bytes_equal(nk_buf_bytes(&listed), nk_bytes_of_string(cases[i].listed)),
                  "case %zu: %.*s", i, (int)listed.size, (const char *)listed.data);
        nk_buf_deinit(&listed);
    }
    remove_directory(&keeping);
}

Test(meta_lmdb, keys_and_values_may_be_as_long_as_their_limits)
{
    struct keeping keeping;
    open_meta(&keeping);
    uint8_t key[255];
    memset(key, 0xff, sizeof key);
    uint8_t *bytes = calloc(1, VALUE_BYTES_MAX + 1);
    const struct nk_meta *meta = &keeping.meta;
    struct nk_bytes name = nk_bytes_of(key, sizeof key);
    cr_expect_eq(meta->ops->put(meta->ctx, name, nk_bytes_of(bytes, VALUE_BYTES_MAX)), NK_OK);
    cr_expect_eq(meta->ops->put(meta->ctx, name, nk_bytes_of(bytes, VALUE_BYTES_MAX + 1)),
                 NK_TOO_LARGE);
    struct nk_buf value = {0};
    cr_expect_eq(meta->ops->get(meta->ctx, name, &value), NK_OK);
    cr_expect_eq(value.size, VALUE_BYTES_MAX);
    nk_buf_deinit(&value);
    free(bytes);
    remove_directory(&keeping);
}

Test(meta_lmdb, the_map_grows_with_what_is_put)
{
    struct keeping keeping;
    open_meta(&keeping);
    uint8_t *bytes = malloc(VALUE_BYTES_MAX);
    memset(bytes, 'x', VALUE_BYTES_MAX);
    for (size_t i = 0; i < 64; i++) { /* 4 MiB in a map of one */
        char key[8];
        (void)snprintf(key, sizeof key, "k%02u", (unsigned)i);
        cr_assert_eq(put(&keeping, key, nk_bytes_of(bytes, VALUE_BYTES_MAX)), NK_OK, "%s", key);
    }
    reopen(&keeping);
    struct nk_buf value = {0};
    cr_expect_eq(get(&keeping, "k00", &value), NK_OK);
    cr_expect_eq(get(&keeping, "k63", &value), NK_OK);
    cr_expect_eq(value.size, VALUE_BYTES_MAX);
    cr_expect_eq(put(&keeping, "more", nk_bytes_of(bytes, VALUE_BYTES_MAX)), NK_OK);
    nk_buf_deinit(&value);
    free(bytes);
    remove_directory(&keeping);
}

#define MODEL_KEYS ((size_t)40)

/* Any order of puts and removes, with a restart after each: what was last put is there. */
Test(meta_lmdb, random_use_with_restarts_agrees_with_a_plain_table)
{
    for (uint64_t seed = 1; seed <= 6; seed++) {
        struct keeping keeping;
        open_meta(&keeping);
        struct nk_prng prng;
        nk_prng_init(&prng, seed);
        uint32_t model[MODEL_KEYS] = {0}; /* size + 1 of the value; 0: none */
        static uint8_t bytes[VALUE_BYTES_MAX];
        for (size_t step = 0; step < 150; step++) {
            size_t i = nk_prng_below(&prng, MODEL_KEYS);
            char key[16];
            (void)snprintf(key, sizeof key, "key%zu", i % MODEL_KEYS);
            if (nk_prng_below(&prng, 3) == 0) {
                cr_assert_eq(keeping.meta.ops->remove(keeping.meta.ctx, nk_bytes_of_string(key)),
                             NK_OK);
                model[i] = 0;
            } else {
                static const size_t sizes[] = {10, 300, 3000, 20000, VALUE_BYTES_MAX};
                size_t size = nk_prng_below(&prng, sizes[nk_prng_below(&prng, 5)]);
                memset(bytes, (int)(size % 251), size);
                cr_assert_eq(put(&keeping, key, nk_bytes_of(bytes, size)), NK_OK);
                model[i] = (uint32_t)size + 1;
            }
            nk_meta_lmdb_close(&keeping.lmdb);
            cr_assert_eq(try_open(&keeping), NK_OK, "seed %llu, step %zu: %s",
                         (unsigned long long)seed, step, keeping.reason);
        }
        for (size_t i = 0; i < MODEL_KEYS; i++) {
            char key[16];
            (void)snprintf(key, sizeof key, "key%zu", i);
            struct nk_buf value = {0};
            enum nk_err err = get(&keeping, key, &value);
            cr_expect_eq(err, model[i] == 0 ? NK_NOT_FOUND : NK_OK, "seed %llu, %s",
                         (unsigned long long)seed, key);
            cr_expect(model[i] == 0 || value.size + 1 == model[i], "seed %llu, %s",
                      (unsigned long long)seed, key);
            nk_buf_deinit(&value);
        }
        remove_directory(&keeping);
    }
}

/* Writes `format` as another version of this program would. */
static void set_format(const struct keeping *keeping, const void *data, size_t size)
{
    MDB_env *env;
    MDB_txn *txn;
    MDB_dbi about;
    cr_assert_eq(mdb_env_create(&env), 0);
    cr_assert_eq(mdb_env_set_maxdbs(env, 1), 0);
    cr_assert_eq(mdb_env_open(env, keeping->directory, 0, 0640), 0);
    cr_assert_eq(mdb_txn_begin(env, NULL, 0, &txn), 0);
    cr_assert_eq(mdb_dbi_open(txn, NULL, 0, &about), 0);
    MDB_val key = {6, (void *)(uintptr_t) "format"};
    MDB_val value = {size, (void *)(uintptr_t)data};
    cr_assert_eq(mdb_put(txn, about, &key, &value, 0), 0);
    if (size == 4 && nk_get_u32(data) == 1) {
        MDB_val checksum = {8, (void *)(uintptr_t) "checksum"};
        (void)mdb_del(txn, about, &checksum, NULL);
    }
    cr_assert_eq(mdb_txn_commit(txn), 0);
    mdb_env_close(env);
}

Test(meta_lmdb, another_format_is_refused_and_left_as_it_is)
{
    static const struct {
        const char *format;
        size_t size;
        enum nk_err err;
        const char *words;
    } cases[] = {
        {"\x03\x00\x00\x00", 4, NK_FORMAT_TOO_NEW, "newer version"},
        {"\x00\x00\x00\x00", 4, NK_CORRUPT, "damaged"},
        {"\x01\x00\x00", 3, NK_CORRUPT, "damaged"},
        {"\x01\x00\x00\x00", 4, NK_OK, ""},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct keeping keeping;
        open_meta(&keeping);
        cr_assert_eq(put(&keeping, "a", nk_bytes_of_string("1")), NK_OK);
        nk_meta_lmdb_close(&keeping.lmdb);
        set_format(&keeping, cases[i].format, cases[i].size);
        cr_expect_eq(try_open(&keeping), cases[i].err, "case %zu", i);
        cr_expect_not_null(strstr(keeping.reason, cases[i].words), "case %zu: %s", i,
                           keeping.reason);
        if (cases[i].err != NK_OK) {
            cr_expect_null(keeping.lmdb, "case %zu", i);
            set_format(&keeping, "\x01\x00\x00\x00", 4);
            cr_assert_eq(try_open(&keeping), NK_OK);
        }
        struct nk_buf value = {0};
        cr_expect_eq(get(&keeping, "a", &value), NK_OK, "case %zu", i);
        nk_buf_deinit(&value);
        remove_directory(&keeping);
    }
}

static void write_data(const struct keeping *keeping, const void *data, size_t size)
{
    char path[96];
    (void)snprintf(path, sizeof path, "%s/data.mdb", keeping->directory);
    FILE *file = fopen(path, "wb");
    cr_assert_not_null(file);
    cr_assert_eq(fwrite(data, 1, size, file), size);
    cr_assert_eq(fclose(file), 0);
}

static struct nk_buf read_data(const struct keeping *keeping)
{
    char path[96];
    (void)snprintf(path, sizeof path, "%s/data.mdb", keeping->directory);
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

static struct nk_buf list_all(const struct keeping *keeping)
{
    struct nk_buf listed = {0};
    const struct nk_meta *meta = &keeping->meta;
    cr_assert_eq(meta->ops->list(meta->ctx, nk_bytes_of(NULL, 0), note_key, &listed), NK_OK);
    return listed;
}

static bool has_facts(const struct keeping *keeping, const struct nk_buf *facts)
{
    struct nk_buf listed = list_all(keeping);
    bool equal = nk_bytes_equal(nk_buf_bytes(&listed), nk_buf_bytes(facts));
    nk_buf_deinit(&listed);
    return equal;
}

/* For tests with thousands of commits, which a disk would have to sync. */
static void open_in_memory(struct keeping *keeping)
{
    (void)snprintf(keeping->directory, sizeof keeping->directory, "/dev/shm/meta_lmdb.XXXXXX");
    if (mkdtemp(keeping->directory) == NULL) {
        make_directory(keeping);
    }
    cr_assert_eq(try_open(keeping), NK_OK, "%s", keeping->reason);
}

/* A branch, two leaves and a value with pages of its own. */
static void put_tree(struct keeping *keeping)
{
    static const uint8_t zeros[5000];
    for (char key[] = "a"; key[0] <= 'f'; key[0]++) {
        size_t size = key[0] == 'c' ? sizeof zeros : 901;
        cr_assert_eq(put(keeping, key, nk_bytes_of(zeros, size)), NK_OK);
    }
}

static bool is_in_long_run_of_zeros(const struct nk_buf *data, size_t at)
{
    static const uint8_t zeros[16];
    return at >= 8 && at + 8 <= data->size && memcmp(data->data + at - 8, zeros, sizeof zeros) == 0;
}

/* The last transaction is number 7, so one of the flips makes LMDB prefer number 6. */
Test(meta_lmdb, a_flipped_byte_is_found_at_open_or_changes_nothing)
{
    static const uint8_t masks[] = {1, 2, 4, 8, 16, 32, 64, 128, 255};
    struct keeping keeping;
    open_in_memory(&keeping);
    put_tree(&keeping);
    struct nk_buf facts = list_all(&keeping);
    nk_meta_lmdb_close(&keeping.lmdb);
    struct nk_buf data = read_data(&keeping);
    for (size_t i = 0; i < data.size * sizeof masks; i++) {
        size_t at = i / sizeof masks;
        uint8_t mask = masks[i % sizeof masks];
        if (is_in_long_run_of_zeros(&data, at) && i % 1009 != 0) {
            continue;
        }
        data.data[at] ^= mask;
        write_data(&keeping, data.data, data.size);
        data.data[at] ^= mask;
        enum nk_err err = try_open(&keeping);
        if (err != NK_CORRUPT) {
            cr_assert(err == NK_OK && has_facts(&keeping, &facts), "byte %zu ^ %d", at, mask);
            put_tree(&keeping);
            nk_meta_lmdb_close(&keeping.lmdb);
            cr_assert(try_open(&keeping) == NK_OK && has_facts(&keeping, &facts),
                      "byte %zu ^ %d, after more commits", at, mask);
            nk_meta_lmdb_close(&keeping.lmdb);
        }
    }
    nk_buf_deinit(&data);
    nk_buf_deinit(&facts);
    remove_directory(&keeping);
}

/* Long keys make a tree of three levels.  It grows and shrinks in turn. */
Test(meta_lmdb, a_commit_that_ends_before_its_header_is_no_damage)
{
    static const uint8_t zeros[9000];
    struct keeping keeping;
    open_in_memory(&keeping);
    struct nk_prng prng;
    nk_prng_init(&prng, 1);
    for (size_t step = 0; step < 2000; step++) {
        char key[256];
        int number = (int)nk_prng_below(&prng, 150);
        (void)snprintf(key, sizeof key, "%0*d", 250 - number % 9, number);
        struct nk_buf facts = list_all(&keeping);
        struct nk_buf before = read_data(&keeping);
        size_t size = nk_prng_below(&prng, step % 8 == 0 ? sizeof zeros : 1000);
        enum nk_err err = step % 1000 < 400
                              ? put(&keeping, key, nk_bytes_of(zeros, size))
                              : keeping.meta.ops->remove(keeping.meta.ctx, nk_bytes_of_string(key));
        cr_assert_eq(err, NK_OK);
        if (nk_prng_below(&prng, 4) == 0) {
            struct nk_buf after = read_data(&keeping);
            size_t page_bytes = nk_get_u32(before.data + 40);
            memcpy(after.data, before.data, 2 * page_bytes);
            write_data(&keeping, after.data, after.size);
            reopen(&keeping);
            cr_assert(has_facts(&keeping, &facts), "step %zu", step);
            nk_buf_deinit(&after);
        }
        nk_buf_deinit(&before);
        nk_buf_deinit(&facts);
    }
    remove_directory(&keeping);
}

Test(meta_lmdb, what_is_no_environment_is_corrupt_and_not_overwritten)
{
    struct keeping keeping;
    make_directory(&keeping);
    static char garbage[32768];
    memset(garbage, 'g', sizeof garbage);
    write_data(&keeping, garbage, sizeof garbage);
    cr_expect_eq(try_open(&keeping), NK_CORRUPT);
    cr_expect_not_null(strstr(keeping.reason, "data.mdb: damaged"), "%s", keeping.reason);
    char path[96];
    (void)snprintf(path, sizeof path, "%s/data.mdb", keeping.directory);
    FILE *file = fopen(path, "rb");
    char first = (char)fgetc(file);
    (void)fclose(file);
    cr_expect_eq(first, 'g');
    keeping.lmdb = NULL;
    remove_directory(&keeping);
}

/* Reading a page that is not there would be SIGBUS, at any time later. */
Test(meta_lmdb, a_file_that_was_cut_is_corrupt_at_open)
{
    struct keeping keeping;
    open_meta(&keeping);
    static uint8_t bytes[VALUE_BYTES_MAX];
    cr_assert_eq(put(&keeping, "a", nk_bytes_of(bytes, sizeof bytes)), NK_OK);
    nk_meta_lmdb_close(&keeping.lmdb);
    char path[96];
    (void)snprintf(path, sizeof path, "%s/data.mdb", keeping.directory);
    cr_assert_eq(truncate(path, 16384), 0);
    cr_expect_eq(try_open(&keeping), NK_CORRUPT);
    keeping.lmdb = NULL;
    remove_directory(&keeping);
}

Test(meta_lmdb, a_directory_that_is_not_there_is_told)
{
    struct keeping keeping = {.directory = "meta_lmdb_test.missing"};
    cr_expect_eq(try_open(&keeping), NK_IO);
    cr_expect_not_null(strstr(keeping.reason, "meta_lmdb_test.missing/data.mdb: cannot be opened"),
                       "%s", keeping.reason);
    cr_expect_null(keeping.lmdb);
}

Test(meta_lmdb, an_empty_key_is_a_programmer_error, .signal = SIGABRT)
{
    struct keeping keeping;
    open_meta(&keeping);
    unlink_files(&keeping); /* the test ends in an abort */
    (void)put(&keeping, "", nk_bytes_of(NULL, 0));
}

#define PUTS_AT_ONCE 50

static void put_often(const struct keeping *keeping, const char *key)
{
    for (uint8_t i = 1; i <= PUTS_AT_ONCE; i++) {
        cr_assert_eq(
            keeping->meta.ops->put(keeping->meta.ctx, nk_bytes_of_string(key), nk_bytes_of(&i, 1)),
            NK_OK);
    }
}

static void *run_worker(void *keeping)
{
    put_often(keeping, "worker");
    return NULL;
}

Test(meta_lmdb, a_worker_and_the_loop_may_call_at_once)
{
    struct keeping keeping;
    open_meta(&keeping);
    pthread_t worker;
    cr_assert_eq(pthread_create(&worker, NULL, run_worker, &keeping), 0);
    put_often(&keeping, "loop");
    cr_assert_eq(pthread_join(worker, NULL), 0);
    reopen(&keeping);
    static const char *const keys[] = {"worker", "loop"};
    struct nk_buf value = {0};
    for (size_t i = 0; i < NK_COUNT_OF(keys); i++) {
        cr_assert_eq(keeping.meta.ops->get(keeping.meta.ctx, nk_bytes_of_string(keys[i]), &value),
                     NK_OK);
        cr_expect_eq(value.data[0], PUTS_AT_ONCE);
    }
    nk_buf_deinit(&value);
    remove_directory(&keeping);
}
