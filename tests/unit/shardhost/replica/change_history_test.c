#include "services/shardhost/replica/change_history.h"

#include <criterion/criterion.h>

#include "common/base/prng.h"

TestSuite(change_history, .timeout = 20);

#define SHARDS      4
#define CAPACITY    ((size_t)1000)
#define CHANGES_MAX 4000

static uint8_t text[2 * CAPACITY];

static void record_put(struct change_history *history, uint32_t shard, uint64_t index,
                       size_t value_size, uint64_t now_us)
{
    struct kv_change change = {
        .version = {1, index},
        .key = nk_bytes_of_string("key"),
        .value = nk_bytes_of(text, value_size),
    };
    change_history_record(history, shard, &change, now_us);
}

Test(change_history, a_quiet_shard_stays_complete_after_its_last_change_is_evicted)
{
    struct change_history *history = change_history_new(SHARDS, CAPACITY);
    record_put(history, 0, 7, 10, 0);
    for (uint64_t index = 1; index <= 100; index++) {
        record_put(history, 1, index, 10, 0);
    }
    cr_expect_eq(change_history_floor(history, 0), 7);
    cr_expect_gt(change_history_floor(history, 1), 80);
    cr_expect_eq(change_history_floor(history, 2), 0);
    change_history_free(&history);
}

Test(change_history, an_oversized_change_affects_only_its_shard)
{
    struct change_history *history = change_history_new(SHARDS, CAPACITY);
    record_put(history, 0, 1, 10, 0);
    record_put(history, 1, 5, CAPACITY, 0);
    cr_expect_eq(change_history_floor(history, 0), 0);
    cr_expect_eq(change_history_floor(history, 1), 5);
    change_history_free(&history);
}

Test(change_history, reports_the_age_of_the_oldest_change)
{
    struct change_history *history = change_history_new(SHARDS, CAPACITY);
    cr_expect_eq(change_history_usage(history, NK_US_PER_SEC).age_s, 0);
    record_put(history, 0, 1, CAPACITY / 3, 2 * NK_US_PER_SEC);
    record_put(history, 0, 2, CAPACITY / 3, 5 * NK_US_PER_SEC);
    cr_expect_eq(change_history_usage(history, 9 * NK_US_PER_SEC).age_s, 7);
    record_put(history, 0, 3, CAPACITY / 3, 9 * NK_US_PER_SEC);
    cr_expect_eq(change_history_usage(history, 9 * NK_US_PER_SEC).age_s, 4);
    change_history_free(&history);
}

Test(change_history, reads_a_long_history_from_any_position)
{
    enum { INDEX_MAX = 1500 };
    struct change_history *history = change_history_new(SHARDS, 200 * CAPACITY);
    for (uint64_t index = 1; index <= INDEX_MAX; index++) {
        record_put(history, 0, index, 0, 0);
        record_put(history, 0, index, 1, 0);
        record_put(history, 0, index, 2, 0);
        record_put(history, 1, index, 0, 0);
    }
    cr_assert_gt(change_history_floor(history, 0), 0);
    for (uint64_t after = change_history_floor(history, 0); after <= INDEX_MAX; after++) {
        change_history_seek(history, 0, after);
        size_t count = 0;
        struct kv_change change;
        while (change_history_next(history, &change) &&
               change.version.index == after + 1 + count / 3 && change.value.size == count % 3) {
            count++;
        }
        cr_assert_eq(count, 3 * (INDEX_MAX - after));
        cr_assert_not(change_history_next(history, &change));
    }
    change_history_free(&history);
}

/* The changes of a shard since its last reset. */
struct model {
    uint64_t reset_index;
    uint64_t index;
    struct kv_change changes[CHANGES_MAX];
    size_t count;
};

static void expect_changes_after(struct change_history *history, uint32_t shard,
                                 const struct model *model, uint64_t after)
{
    struct kv_change read;
    change_history_seek(history, shard, after);
    for (size_t i = 0; i < model->count; i++) {
        const struct kv_change *change = &model->changes[i];
        if (change->version.index > after) {
            cr_assert(change_history_next(history, &read));
            cr_assert(read.type == change->type && read.ttl_ms == change->ttl_ms &&
                      read.version.term == change->version.term &&
                      read.version.index == change->version.index &&
                      nk_bytes_equal(read.key, change->key) &&
                      nk_bytes_equal(read.value, change->value));
        }
    }
    cr_assert_not(change_history_next(history, &read));
}

/* The floor must be exact: either the last reset or the index of a change. */
static void expect_justified_floor(const struct model *model, uint64_t floor)
{
    bool justified = floor == model->reset_index;
    for (size_t i = 0; i < model->count; i++) {
        justified |= model->changes[i].version.index == floor;
    }
    cr_assert(justified);
}

Test(change_history, returns_every_change_after_the_floor)
{
    static struct model models[SHARDS];
    struct nk_prng prng;
    nk_prng_init(&prng, 1);
    for (size_t i = 0; i < sizeof text; i++) {
        text[i] = (uint8_t)nk_prng_next(&prng);
    }
    struct change_history *history = change_history_new(SHARDS, CAPACITY + 3);
    for (size_t step = 0; step < CHANGES_MAX; step++) {
        uint32_t shard = (uint32_t)nk_prng_below(&prng, SHARDS);
        struct model *model = &models[shard];
        struct kv_change change = {.type = KV_CHANGE_RESET};
        if (nk_prng_below(&prng, 30) == 0) {
            /* A snapshot that repairs a replica can be older than its last change. */
            model->index = model->reset_index = nk_prng_below(&prng, model->index + 10);
            model->count = 0;
            change.version.index = model->index;
        } else {
            model->index += nk_prng_between(&prng, model->count == 0, 2);
            size_t value_max = nk_prng_below(&prng, 20) == 0 ? CAPACITY : 40;
            change = (struct kv_change){
                .type = (enum kv_change_type)nk_prng_below(&prng, KV_CHANGE_RESET),
                .version = {step, model->index},
                .key = nk_bytes_of(text + step % 100, nk_prng_between(&prng, 1, 20)),
                .value = nk_bytes_of(text + step % 99, nk_prng_below(&prng, value_max)),
                .ttl_ms = nk_prng_next(&prng),
            };
            model->changes[model->count++] = change;
        }
        change_history_record(history, shard, &change, 0);
        cr_assert_leq(change_history_usage(history, 0).bytes, CAPACITY);
        for (uint32_t i = 0; i < SHARDS; i++) {
            uint64_t floor = change_history_floor(history, i);
            expect_justified_floor(&models[i], floor);
            expect_changes_after(history, i, &models[i], floor + nk_prng_below(&prng, 2));
        }
    }
    change_history_free(&history);
}
