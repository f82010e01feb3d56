/* Tests the touches of large and uncached values, and their formats. model_test.c covers the
 * results, and sweep_test.c the expiration. */

#include <criterion/criterion.h>

#include "common/base/alloc.h"
#include "common/base/codec.h"
#include "common/base/units.h"

#include "store.h"

TestSuite(kv_touch, .timeout = 60);

static const struct request touches[] = {
    {.op = KV_OP_TOUCH, .key = "a", .ttl_ms = 100}, {.op = KV_OP_TOUCH, .key = "b", .ttl_ms = 100},
    {.op = KV_OP_TOUCH, .key = "missing"},          {.op = KV_OP_TOUCH, .key = "c", .ttl_ms = 100},
    {.op = KV_OP_TOUCH, .key = "d", .ttl_ms = 100},
};

/* Starts a store in which "a" to "d" have the largest value, and have the indexes 1 to 4. */
static void start_with_large_values(struct store *store, bool is_cold)
{
    store_start(store);
    char *value = nk_alloc_zero(NK_VALUE_BYTES_MAX + 1, 1);
    for (char key[] = "a"; key[0] <= 'd'; key[0]++) {
        memset(value, key[0], NK_VALUE_BYTES_MAX);
        (void)store_put(store, key, value);
    }
    nk_free(value);
    if (is_cold) {
        store_flush(store);
        store_close(store);
        store_recover(store);
    }
}

static void expect_large_value(struct store *store, const char *key, uint64_t expire_at_ms)
{
    struct kv_value value;
    struct nk_buf bytes = {0};
    cr_assert_eq(kv_get(store->kv, nk_bytes_of_string(key), LSM_DISK, &value, &bytes), NK_OK);
    cr_expect_eq(value.version.index, (uint64_t)(key[0] - 'a' + 1));
    cr_expect_eq(value.expire_at_ms, expire_at_ms);
    cr_assert_eq(bytes.size, NK_VALUE_BYTES_MAX);
    cr_expect_eq(bytes.data[bytes.size - 1], key[0]);
    nk_buf_deinit(&bytes);
}

Test(kv_touch, preserves_values_that_do_not_fit_in_the_cache)
{
    struct store store;
    start_with_large_values(&store, true);
    struct request txn = {.op = KV_OP_TXN, .ops = touches, .op_count = 3};
    struct kv_result result;
    cr_expect_eq(store_apply_without_blocking(&store, &txn, (struct lsm_sequence){3, 5}, &result),
                 2);
    cr_expect_eq(result.err, NK_OK);
    cr_expect_eq(result.rewritten_bytes, 2 * (1 + NK_VALUE_BYTES_MAX));
    for (size_t flushed = 0; flushed < 2; flushed++) {
        expect_large_value(&store, "a", 1100);
        expect_large_value(&store, "b", 1100);
        cr_assert_eq(store_flush_some(&store), NK_OK);
    }
    store_stop(&store);
}

Test(kv_touch, a_transaction_that_would_copy_too_much_fails_regardless_of_the_cache)
{
    uint64_t digests[2];
    for (size_t is_cold = 0; is_cold < 2; is_cold++) {
        struct store store;
        start_with_large_values(&store, is_cold);
        struct request txn = {
            .op = KV_OP_TXN, .ops = touches, .op_count = 5, .idempotency_key = "x"};
        for (uint64_t index = 5; index <= 6; index++) {
            struct kv_result result;
            (void)store_apply_without_blocking(&store, &txn, (struct lsm_sequence){3, index},
                                               &result);
            cr_expect_eq(result.err, NK_CONFLICT);
            cr_expect_eq(result.replayed, index == 6);
            for (size_t i = 0; i < txn.op_count; i++) {
                cr_expect_eq(result.ops[i].status, i == 2 ? KV_STATUS_OK : KV_STATUS_TOO_LARGE);
            }
        }
        expect_large_value(&store, "a", 0);
        digests[is_cold] = kv_digest(store.kv).hash;
        store_stop(&store);
    }
    cr_expect_eq(digests[0], digests[1]);
}

Test(kv_touch, the_entry_is_small_and_an_unchanged_time_writes_nothing)
{
    struct store store;
    start_with_large_values(&store, false);
    cr_expect_gt(store_apply(&store, &touches[0]).rewritten_bytes, 0);
    cr_expect_eq(store_apply(&store, &touches[0]).rewritten_bytes, 0);
    cr_expect_eq(kv_index_record_count(store.kv), 1);
    const struct nk_buf *payload = &store.entries[4].payload;
    cr_assert_eq(payload->size, 31);
    cr_expect_eq(memcmp(payload->data, "\x04\x0a", 2), 0);
    store_stop(&store);
}

Test(kv_touch, records_have_the_version_of_the_put_and_the_time_of_the_touch)
{
    struct store store;
    start_with_large_values(&store, false);
    (void)store_apply(&store, &touches[0]);
    struct kv_reader reader;
    struct kv_records records;
    struct kv_record record;
    kv_reader_acquire(store.kv, &reader);
    kv_records_open(&reader, nk_bytes_of_string("ka"), &records);
    cr_assert_eq(kv_records_next(&records, &record), NK_OK);
    cr_expect_eq(record.version.index, 1);
    cr_expect_eq(record.expire_at_ms, 1100);
    kv_records_close(&records);
    kv_reader_release(&reader);
    store_stop(&store);
}

Test(kv_touch, stored_outcome_matches_format)
{
    struct store store;
    start_with_large_values(&store, false);
    struct request txn = {
        .op = KV_OP_TXN, .ops = &touches[1], .op_count = 1, .idempotency_key = "x"};
    (void)store_apply(&store, &txn);
    struct lsm_entry entry;
    struct nk_buf record = {0};
    cr_assert_eq(lsm_get(store.db, nk_bytes_of_string("sx"), LSM_DISK, &entry, &record), NK_OK);
    cr_assert_eq(record.size, 76 + 18);
    cr_expect_eq(record.data[0], 4);
    cr_expect_eq(memcmp(record.data + 76, "\x05\x00", 2), 0);
    cr_expect_eq(nk_get_u64(record.data + 78), 3);
    cr_expect_eq(nk_get_u64(record.data + 86), 2);
    nk_buf_deinit(&record);
    store_stop(&store);
}

/* A replica of 0.10.0 creates the key, so all replicas must do that for a command of its format. */
Test(kv_touch, keep_ttl_creates_a_key_without_a_ttl_only_in_the_format_of_0_10)
{
    struct store store;
    store_start(&store);
    store.stamp.uses_0_10_format = true;
    struct request put = {.op = KV_OP_PUT, .key = "a", .value = "1", .keep_ttl = true};
    cr_expect_eq(store_apply(&store, &put).err, NK_OK);
    store.stamp.uses_0_10_format = false;
    put.key = "b";
    cr_expect_eq(store_apply(&store, &put).err, NK_CONFLICT);
    cr_expect_str_eq(store_get(&store, "b"), "");
    put.has_if_match = true;
    cr_expect_eq(store_apply(&store, &put).err, NK_OK);
    store_stop(&store);
}
