#include "services/shardhost/engine/lsm/memtable.h"

#include <criterion/criterion.h>
#include <criterion/new/assert.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>

#include "common/base/prng.h"
#include "common/base/units.h"

TestSuite(lsm_memtable, .timeout = 60);

static struct nk_gauge in_use;
static struct lsm_chunk_pool pool;
static struct lsm_memtable *memtable;

static void setup(void)
{
    lsm_chunk_pool_init(&pool, NK_GIB, &in_use);
    lsm_memtable_new(&pool, 1, &memtable);
}

static void teardown(void)
{
    lsm_memtable_release(&memtable);
    cr_expect_eq(nk_gauge_get(&in_use), 0);
    lsm_chunk_pool_deinit(&pool);
}

static void add(struct nk_bytes key, uint64_t index, const char *value)
{
    struct lsm_record record = {
        .key = key, .value = nk_bytes_of_string(value), .sequence = {1, index}};
    lsm_memtable_add(memtable, &record);
}

static void add_text(const char *key, uint64_t index, const char *value)
{
    add(nk_bytes_of_string(key), index, value);
}

static bool finds(struct nk_bytes key, uint64_t index_max, uint64_t expected_index)
{
    struct lsm_entry entry;
    struct nk_bytes value;
    return lsm_memtable_get(memtable, key, index_max, &entry, &value) &&
           entry.sequence.index == expected_index;
}

static bool misses(struct nk_bytes key, uint64_t index_max)
{
    struct lsm_entry entry;
    struct nk_bytes value;
    return !lsm_memtable_get(memtable, key, index_max, &entry, &value);
}

Test(lsm_memtable, empty_memtable_allocates_no_chunk, .init = setup, .fini = teardown)
{
    struct lsm_memtable_cursor cursor;
    lsm_memtable_cursor_open(&cursor, memtable, nk_bytes_of("", 0), UINT64_MAX);
    cr_expect_null(cursor.node);
    cr_expect(misses(nk_bytes_of_string("a"), UINT64_MAX));
    cr_expect_eq(lsm_memtable_bytes(memtable), 0);
    cr_expect_eq(pool.held_bytes, 0);
}

Test(lsm_memtable, finds_newest_version_at_or_below_index, .init = setup, .fini = teardown)
{
    struct nk_bytes key = nk_bytes_of_string("key");
    add(key, 10, "ten");
    add(key, 20, "twenty");
    add(key, 30, "thirty");
    cr_expect(misses(key, 9));
    cr_expect(finds(key, 10, 10));
    cr_expect(finds(key, 19, 10));
    cr_expect(finds(key, 20, 20));
    cr_expect(finds(key, 29, 20));
    cr_expect(finds(key, UINT64_MAX, 30));
}

Test(lsm_memtable, later_write_wins_at_same_index, .init = setup, .fini = teardown)
{
    add_text("key", 5, "first");
    add_text("key", 5, "second");
    struct lsm_entry entry;
    struct nk_bytes value;
    cr_assert(lsm_memtable_get(memtable, nk_bytes_of_string("key"), 5, &entry, &value));
    cr_expect(nk_bytes_equal(value, nk_bytes_of_string("second")));
}

Test(lsm_memtable, cursor_seeks_past_many_versions, .init = setup, .fini = teardown)
{
    add_text("z", 1, "last");
    for (uint64_t index = 2; index <= 10000; index++) {
        add_text("hot", index, "value");
    }
    struct lsm_memtable_cursor cursor;
    lsm_memtable_cursor_open(&cursor, memtable, nk_bytes_of("", 0), 5000);
    cr_expect_eq(lsm_memtable_cursor_entry(&cursor).sequence.index, 5000);
    lsm_memtable_cursor_next(&cursor);
    cr_expect_eq(lsm_memtable_cursor_entry(&cursor).sequence.index, 1);
    cr_expect_lt(cursor.visited_count, 50);
}

Test(lsm_memtable, preserves_record_metadata, .init = setup, .fini = teardown)
{
    struct lsm_record record = {
        .key = nk_bytes_of_string("gone"),
        .sequence = {7, 9},
        .expire_at_ms = 1234567,
        .tombstone = true,
    };
    lsm_memtable_add(memtable, &record);
    struct lsm_entry entry;
    struct nk_bytes value;
    cr_assert(lsm_memtable_get(memtable, record.key, UINT64_MAX, &entry, &value));
    cr_expect_eq(entry.sequence.term, 7);
    cr_expect_eq(entry.sequence.index, 9);
    cr_expect_eq(entry.expire_at_ms, 1234567);
    cr_expect(entry.tombstone);
    cr_expect_eq(value.size, 0);
}

/* Deleting "c" or "ab" lowers the count, because a key whose first record is a tombstone is assumed
 * to exist in the tables. */
Test(lsm_memtable, estimates_key_count_delta, .init = setup, .fini = teardown)
{
    static const struct {
        const char *key;
        bool tombstone;
        int64_t added;
    } steps[] = {
        {"a", false, 1}, {"a", false, 1}, {"b", false, 2}, {"a", true, 1},  {"a", true, 1},
        {"a", false, 2}, {"c", true, 1},  {"c", false, 2}, {"ab", true, 1},
    };
    for (size_t i = 0; i < NK_COUNT_OF(steps); i++) {
        struct lsm_record record = {
            .key = nk_bytes_of_string(steps[i].key),
            .sequence = {1, i + 1},
            .tombstone = steps[i].tombstone,
        };
        lsm_memtable_add(memtable, &record);
        cr_expect_eq(lsm_memtable_totals(memtable)->keys_added, steps[i].added, "step %zu", i);
    }
}

Test(lsm_memtable, cursor_returns_newest_visible_versions, .init = setup, .fini = teardown)
{
    add_text("a", 1, "a1");
    add_text("b", 2, "b2");
    add_text("a", 3, "a3");
    add_text("c", 4, "c4");
    add_text("b", 5, "b5");
    struct lsm_memtable_cursor cursor;
    lsm_memtable_cursor_open(&cursor, memtable, nk_bytes_of("", 0), 3);
    static const char *const expected[] = {"a3", "b2"};
    for (size_t i = 0; i < NK_COUNT_OF(expected); i++) {
        cr_assert_not_null(cursor.node);
        cr_expect(
            nk_bytes_equal(lsm_memtable_cursor_value(&cursor), nk_bytes_of_string(expected[i])));
        lsm_memtable_cursor_next(&cursor);
    }
    cr_expect_null(cursor.node);
    lsm_memtable_cursor_open(&cursor, memtable, nk_bytes_of_string("aa"), UINT64_MAX);
    cr_assert_not_null(cursor.node);
    cr_expect(nk_bytes_equal(lsm_memtable_cursor_value(&cursor), nk_bytes_of_string("b5")));
}

Test(lsm_memtable, cursor_iterates_backward, .init = setup, .fini = teardown)
{
    add_text("a", 1, "a1");
    add_text("b", 2, "b2");
    add_text("a", 3, "a3");
    add_text("c", 4, "c4");
    add_text("b", 5, "b5");
    struct lsm_memtable_cursor cursor;
    lsm_memtable_cursor_open_back(&cursor, memtable, NULL, false, 3);
    static const char *const expected[] = {"b2", "a3"};
    for (size_t i = 0; i < NK_COUNT_OF(expected); i++) {
        cr_assert_not_null(cursor.node);
        cr_expect(
            nk_bytes_equal(lsm_memtable_cursor_value(&cursor), nk_bytes_of_string(expected[i])));
        lsm_memtable_cursor_prev(&cursor);
    }
    cr_expect_null(cursor.node);
    struct nk_bytes b = nk_bytes_of_string("b");
    lsm_memtable_cursor_open_back(&cursor, memtable, &b, true, UINT64_MAX);
    cr_expect(nk_bytes_equal(lsm_memtable_cursor_value(&cursor), nk_bytes_of_string("b5")));
    lsm_memtable_cursor_open_back(&cursor, memtable, &b, false, UINT64_MAX);
    cr_expect(nk_bytes_equal(lsm_memtable_cursor_value(&cursor), nk_bytes_of_string("a3")));
}

/* ---- Key order ---- */

struct sample {
    uint8_t bytes[1025];
    size_t size;
};

static int compare_samples(const void *a, const void *b)
{
    const struct sample *left = a;
    const struct sample *right = b;
    return nk_bytes_compare(nk_bytes_of(left->bytes, left->size),
                            nk_bytes_of(right->bytes, right->size));
}

enum kind {
    KIND_RANDOM,
    KIND_DECIMAL,
    KIND_ASCENDING,
    KIND_DESCENDING,
    /* Keys that often differ only in the number of trailing zero bytes. */
    KIND_ZEROS,
    /* Keys with a common prefix of about 255 bytes. */
    KIND_LONG,
    /* Keys with a long common prefix, followed by zero bytes. */
    KIND_LONG_ZEROS,
    KIND_COUNT,
};

static void generate_key(struct sample *sample, enum kind kind, size_t i, struct nk_prng *prng)
{
    memset(sample, 0, sizeof *sample);
    switch (kind) {
    case KIND_RANDOM:
        sample->size = nk_prng_between(prng, 1, 20);
        for (size_t at = 0; at < sample->size; at++) {
            sample->bytes[at] = (uint8_t)nk_prng_next(prng);
        }
        break;
    case KIND_DECIMAL:
    case KIND_ASCENDING:
    case KIND_DESCENDING: {
        unsigned long long number = kind == KIND_DECIMAL     ? nk_prng_below(prng, 100000)
                                    : kind == KIND_ASCENDING ? i
                                                             : 1000000 - i;
        sample->size = (size_t)snprintf((char *)sample->bytes, 32, "user:%016llu", number);
        break;
    }
    case KIND_ZEROS:
        sample->size = nk_prng_between(prng, 1, 12);
        sample->bytes[nk_prng_below(prng, 12)] = (uint8_t)nk_prng_below(prng, 3);
        break;
    default:
        memset(sample->bytes, 'p', 250);
        sample->size = nk_prng_between(prng, 250, 300);
        for (size_t at = 250; at < sample->size; at++) {
            bool zero = kind == KIND_LONG_ZEROS || nk_prng_chance(prng, 500000);
            sample->bytes[at] = zero ? 0 : (uint8_t)nk_prng_below(prng, 3);
        }
    }
}

static size_t without_duplicates(struct sample *samples, size_t count)
{
    size_t unique = 0;
    for (size_t i = 0; i < count; i++) {
        if (unique == 0 || compare_samples(&samples[unique - 1], &samples[i]) != 0) {
            samples[unique++] = samples[i];
        }
    }
    return unique;
}

static void check_key_order(enum kind kind, size_t count)
{
    struct nk_prng prng;
    nk_prng_init(&prng, 42 + kind);
    struct sample *samples = calloc(count, sizeof *samples);
    cr_assert_not_null(samples);
    for (size_t i = 0; i < count; i++) {
        generate_key(&samples[i], kind, i, &prng);
        add(nk_bytes_of(samples[i].bytes, samples[i].size), i + 1, "value");
    }
    cr_expect_eq(lsm_memtable_count(memtable), count);
    qsort(samples, count, sizeof *samples, compare_samples);
    size_t distinct = without_duplicates(samples, count);
    cr_expect_eq(lsm_memtable_totals(memtable)->keys_added, (int64_t)distinct);
    struct lsm_memtable_cursor cursor;
    lsm_memtable_cursor_open(&cursor, memtable, nk_bytes_of("", 0), UINT64_MAX);
    for (size_t i = 0; i < distinct; i++) {
        struct nk_bytes key = nk_bytes_of(samples[i].bytes, samples[i].size);
        cr_assert(cursor.node != NULL, "kind %d: ends at %zu of %zu", (int)kind, i, distinct);
        cr_assert(nk_bytes_equal(lsm_memtable_cursor_key(&cursor), key), "kind %d: key %zu",
                  (int)kind, i);
        cr_assert_not(misses(key, UINT64_MAX), "kind %d: key %zu is not found", (int)kind, i);
        /* The key with a zero byte appended must be found only if it is the next sample. */
        struct sample longer = samples[i];
        longer.bytes[longer.size++] = 0;
        bool is_next = i + 1 < distinct && compare_samples(&longer, &samples[i + 1]) == 0;
        cr_assert(misses(nk_bytes_of(longer.bytes, longer.size), UINT64_MAX) != is_next,
                  "kind %d: key %zu and a zero", (int)kind, i);
        lsm_memtable_cursor_next(&cursor);
    }
    cr_expect_null(cursor.node);
    free(samples);
}

Test(lsm_memtable, sorts_keys_of_every_distribution)
{
    for (enum kind kind = 0; kind < KIND_COUNT; kind++) {
        setup();
        check_key_order(kind, 6000);
        teardown();
    }
}

/* ---- Memory ---- */

Test(lsm_memtable, small_memtable_uses_little_memory, .init = setup, .fini = teardown)
{
    add_text("a", 1, "b");
    cr_expect_eq(lsm_memtable_bytes(memtable), LSM_CHUNK_BYTES_MIN);
    for (uint64_t i = 0; i < 1000; i++) {
        char key[16];
        (void)snprintf(key, sizeof key, "%04u", (unsigned)i);
        add_text(key, 2 + i, "0123456789012345678901234567890123456789");
    }
    /* Allow for 1000 nodes of about 104 bytes, 25% slack and the initial small chunks. */
    cr_expect_leq(lsm_memtable_bytes(memtable), 104 * 1000 * 5 / 4 + 4 * LSM_CHUNK_BYTES_MIN);
    cr_expect_eq(nk_gauge_get(&in_use), (int64_t)lsm_memtable_bytes(memtable));
}

Test(lsm_memtable, large_record_gets_dedicated_chunk, .init = setup, .fini = teardown)
{
    static uint8_t large[1 << 20];
    memset(large, 'L', sizeof large);
    add_text("small", 1, "value");
    size_t before = lsm_memtable_bytes(memtable);
    struct lsm_record record = {.key = nk_bytes_of_string("large"),
                                .value = nk_bytes_of(large, sizeof large),
                                .sequence = {1, 2}};
    lsm_memtable_add(memtable, &record);
    size_t grown = lsm_memtable_bytes(memtable) - before;
    cr_expect_geq(grown, sizeof large);
    cr_expect_leq(grown, sizeof large + 1024);
    add_text("after", 3, "value");
    cr_expect_eq(lsm_memtable_bytes(memtable) - before, grown);
    struct lsm_entry entry;
    struct nk_bytes value;
    cr_assert(lsm_memtable_get(memtable, record.key, UINT64_MAX, &entry, &value));
    cr_expect(nk_bytes_equal(value, record.value));
    cr_expect(finds(nk_bytes_of_string("after"), UINT64_MAX, 3));
}

Test(lsm_memtable, aborts_on_empty_key, .signal = SIGABRT)
{
    setup();
    add(nk_bytes_of("", 0), 1, "value");
}
