/* Tests the edge cases of increments and transactions. model_test.c covers their general
 * behavior. */

#include <criterion/criterion.h>
#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/codec.h"
#include "common/base/limits.h"
#include "services/shardhost/engine/kv/state.h"

#include "store.h"

TestSuite(kv_txn, .timeout = 60);

/* Fills `ops` with copies of `op` that have distinct keys, and returns their transaction. */
static struct request txn_of(struct request *ops, size_t count, struct request op)
{
    static char keys[NK_TXN_OPS_MAX + 1][8];
    for (size_t i = 0; i < count; i++) {
        (void)snprintf(keys[i], sizeof keys[i], "k%03u", (unsigned)(uint8_t)i);
        ops[i] = op;
        ops[i].key = keys[i];
    }
    return (struct request){.op = KV_OP_TXN, .ops = ops, .op_count = count};
}

Test(kv_txn, increment_accepts_only_decimal_integers_in_range)
{
    static const struct {
        const char *before;
        int64_t delta;
        enum kv_op_status status;
        const char *after;
    } cases[] = {
        {"-1", 1, KV_STATUS_OK, "0"},
        {"007", 1, KV_STATUS_OK, "8"},
        {"-0", 0, KV_STATUS_OK, "0"},
        {"9223372036854775806", 1, KV_STATUS_OK, "9223372036854775807"},
        {"-9223372036854775808", INT64_MAX, KV_STATUS_OK, "-1"},
        {"0", INT64_MIN, KV_STATUS_OK, "-9223372036854775808"},
        {"9223372036854775807", 1, KV_STATUS_OVERFLOW, NULL},
        {"-1", INT64_MIN, KV_STATUS_OVERFLOW, NULL},
        {"9223372036854775808", -1, KV_STATUS_NOT_INTEGER, NULL},
        {"-9223372036854775809", 1, KV_STATUS_NOT_INTEGER, NULL},
        {"000000000000000000001", 1, KV_STATUS_NOT_INTEGER, NULL},
        {"", 1, KV_STATUS_NOT_INTEGER, NULL},
        {"-", 1, KV_STATUS_NOT_INTEGER, NULL},
        {"+1", 1, KV_STATUS_NOT_INTEGER, NULL},
        {"1\n", 1, KV_STATUS_NOT_INTEGER, NULL},
        {"1.0", 1, KV_STATUS_NOT_INTEGER, NULL},
    };
    struct store store;
    store_start(&store);
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        (void)store_put(&store, "n", cases[i].before);
        struct kv_result result = store_apply(
            &store, &(struct request){.op = KV_OP_INCREMENT, .key = "n", .delta = cases[i].delta});
        cr_expect_eq(result.ops[0].status, cases[i].status, "case %zu", i);
        cr_expect_eq(result.err, cases[i].after != NULL ? NK_OK : NK_CONFLICT, "case %zu", i);
        cr_expect_str_eq(store_get(&store, "n"),
                         cases[i].after != NULL ? cases[i].after : cases[i].before, "case %zu", i);
    }
    store_stop(&store);
}

/* Every shard has its own buffer, which would otherwise grow to the size of the largest value. */
Test(kv_txn, increment_does_not_copy_a_large_value)
{
    struct store store;
    store_start(&store);
    char *value = nk_alloc_zero(NK_VALUE_BYTES_MAX + 1, 1);
    memset(value, '1', NK_VALUE_BYTES_MAX);
    (void)store_put(&store, "n", value);
    struct request increment = {.op = KV_OP_INCREMENT, .key = "n", .delta = 1};
    for (int flushed = 0; flushed <= 1; flushed++) {
        cr_expect_eq(store_apply(&store, &increment).ops[0].status, KV_STATUS_NOT_INTEGER);
        cr_expect_leq(store.kv->scratch.capacity, 2 * KV_READ_VALUE_BYTES_MAX, "flushed %d",
                      flushed);
        store_flush(&store);
    }
    nk_free(value);
    store_stop(&store);
}

static enum nk_err check_request(struct store *store, struct request request)
{
    struct nk_buf packed = {0};
    request_pack(&request, &packed);
    enum nk_err err = kv_request_check(store->kv, request.op, nk_buf_bytes(&packed));
    nk_buf_deinit(&packed);
    return err;
}

Test(kv_txn, rejects_invalid_transactions_before_they_are_proposed)
{
    struct store store;
    store_start(&store);
    struct request ops[NK_TXN_OPS_MAX + 1];
    struct request put = {.op = KV_OP_PUT};
    cr_expect_eq(check_request(&store, txn_of(ops, 0, put)), NK_INVALID);
    cr_expect_eq(check_request(&store, txn_of(ops, NK_TXN_OPS_MAX + 1, put)), NK_INVALID);
    struct request txn = txn_of(ops, NK_TXN_OPS_MAX, put);
    cr_expect_eq(check_request(&store, txn), NK_OK);
    ops[100].key = ops[3].key;
    cr_expect_eq(check_request(&store, txn), NK_INVALID);
    ops[3].is_check = true;
    cr_expect_eq(check_request(&store, txn), NK_OK);
    struct nk_bytes get = nk_bytes_of_string("\x0a\x05\x0a\x03\x0a\x01k");
    cr_expect_eq(kv_request_check(store.kv, KV_OP_TXN, get), NK_INVALID);
    store_stop(&store);
}

Test(kv_txn, description_covers_every_operation)
{
    static const struct {
        struct request last_op;
        bool adds_data;
    } cases[] = {
        {{.op = KV_OP_PUT, .key = "b"}, true},    {{.op = KV_OP_INCREMENT, .key = "b"}, true},
        {{.op = KV_OP_TOUCH, .key = "b"}, false}, {{.op = KV_OP_DELETE, .key = "b"}, false},
        {{.is_check = true, .key = "b"}, false},
    };
    struct store store;
    store_start(&store);
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct request ops[] = {{.op = KV_OP_DELETE, .key = "a"}, cases[i].last_op};
        struct nk_buf packed = {0};
        request_pack(&(struct request){.op = KV_OP_TXN, .ops = ops, .op_count = 2}, &packed);
        struct kv_request decoded;
        cr_assert_eq(kv_request_decode(store.kv, KV_OP_TXN, nk_buf_bytes(&packed), &decoded),
                     NK_OK);
        cr_expect_eq(decoded.adds_data, cases[i].adds_data, "case %zu", i);
        cr_expect_eq(decoded.has_touch, cases[i].last_op.op == KV_OP_TOUCH, "case %zu", i);
        cr_assert_eq(decoded.key_count, 2);
        cr_expect(nk_bytes_equal(decoded.keys[0], nk_bytes_of_string("a")));
        cr_expect(nk_bytes_equal(decoded.keys[1], nk_bytes_of_string("b")));
        nk_buf_deinit(&packed);
    }
    store_stop(&store);
}

Test(kv_txn, transaction_of_one_operation_differs_from_the_single_request)
{
    struct store store;
    store_start(&store);
    struct request op = {.op = KV_OP_INCREMENT, .key = "n", .delta = 1};
    struct request txn = {.op = KV_OP_TXN, .ops = &op, .op_count = 1, .idempotency_key = "x"};
    cr_expect_eq(store_apply(&store, &txn).err, NK_OK);
    op.idempotency_key = "x";
    cr_expect_eq(store_apply(&store, &op).err, NK_INVALID);
    store_stop(&store);
}

Test(kv_txn, keep_ttl_is_part_of_the_fingerprint)
{
    struct store store;
    store_start(&store);
    struct request put = {.op = KV_OP_PUT, .key = "a", .value = "v", .idempotency_key = "x"};
    cr_expect_eq(store_apply(&store, &put).err, NK_OK);
    put.keep_ttl = true;
    cr_expect_eq(store_apply(&store, &put).err, NK_INVALID);
    store_stop(&store);
}

Test(kv_txn, stored_outcome_matches_format)
{
    static const struct request ops[] = {
        {.op = KV_OP_INCREMENT, .key = "n", .delta = -2, .ttl_ms = 7},
        {.op = KV_OP_DELETE, .key = "a"},
        {.is_check = true, .key = "a"}};
    static const uint8_t succeeded[] = {3, 0, 0xfe, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 7,
                                        0, 0, 0,    0,    0,    0,    0,    2,    1,    4,    0};
    static const uint8_t failed[3 * 18] = {3, 0, 3, [10] = 2, [18] = 2, [36] = 4, 3};
    const struct nk_bytes expected[] = {{succeeded, sizeof succeeded}, {failed, sizeof failed}};
    static const char *const session_keys[] = {"sx", "sy"};
    struct store store;
    store_start(&store);
    (void)store_put(&store, "a", "1");
    struct nk_buf record = {0};
    for (size_t i = 0; i < NK_COUNT_OF(expected); i++) {
        struct request txn = {
            .op = KV_OP_TXN, .ops = ops, .op_count = 3, .idempotency_key = session_keys[i] + 1};
        (void)store_apply(&store, &txn);
        struct lsm_entry entry;
        cr_assert_eq(
            lsm_get(store.db, nk_bytes_of_string(session_keys[i]), LSM_DISK, &entry, &record),
            NK_OK);
        cr_expect_eq(record.data[0], 3);
        cr_expect_eq(nk_get_u16(record.data + 2), i == 0 ? NK_OK : NK_CONFLICT);
        cr_expect(nk_bytes_equal(nk_bytes_of(record.data + 76, record.size - 76), expected[i]),
                  "case %zu", i);
    }
    nk_buf_deinit(&record);
    store_stop(&store);
}

/* The values take four times the size of the block cache. */
Test(kv_txn, applies_a_transaction_whose_blocks_do_not_fit_in_the_cache)
{
    struct store store;
    store_start(&store);
    char *value = nk_alloc_zero(32 * NK_KIB + 1, 1);
    memset(value, '1', 32 * NK_KIB);
    struct request ops[NK_TXN_OPS_MAX];
    struct request txn = txn_of(ops, NK_TXN_OPS_MAX, (struct request){.op = KV_OP_PUT});
    for (size_t i = 0; i < NK_TXN_OPS_MAX; i++) {
        (void)store_put(&store, ops[i].key, i == 0 ? "41" : value);
        ops[i].op = i < NK_TXN_OPS_MAX / 2 ? KV_OP_INCREMENT : KV_OP_PUT;
        ops[i].delta = 1;
    }
    store_flush(&store);
    store_close(&store);
    store_recover(&store);

    /* The first round reads the counters, and the second one the keys of the puts. */
    struct kv_result result;
    struct lsm_sequence version = {store.term, store.entry_count + 1};
    cr_expect_eq(store_apply_without_blocking(&store, &txn, version, &result), 2);
    for (size_t i = 0; i < NK_TXN_OPS_MAX; i++) {
        bool fails = i > 0 && ops[i].op == KV_OP_INCREMENT;
        cr_expect_eq(result.ops[i].status, fails ? KV_STATUS_NOT_INTEGER : KV_STATUS_OK);
        cr_expect_eq(result.ops[i].found.index, i + 1);
    }

    /* The copies must not outlive their entry, or the second increment would read 41 again. */
    for (size_t i = 1; i < NK_TXN_OPS_MAX; i++) {
        ops[i].is_check = true;
    }
    for (int64_t expected = 42; expected <= 43; expected++) {
        version.index++;
        (void)store_apply_without_blocking(&store, &txn, version, &result);
        cr_expect_eq(result.ops[0].counter, expected);
        cr_assert_eq(store_flush_some(&store), NK_OK);
    }
    nk_free(value);
    store_stop(&store);
}

Test(kv_txn, deletes_a_key_whose_block_is_not_in_the_cache)
{
    struct store store;
    store_start(&store);
    struct request op;
    struct request txn = txn_of(&op, 1, (struct request){.op = KV_OP_DELETE});
    (void)store_put(&store, op.key, "value");
    store_flush(&store);
    store_close(&store);
    store_recover(&store);
    struct kv_result result;
    struct lsm_sequence version = {store.term, store.entry_count + 1};
    cr_expect_eq(store_apply_without_blocking(&store, &txn, version, &result), 1);
    cr_expect(result.ops[0].tombstoned);
    cr_expect_str_eq(store_get(&store, op.key), "");
    store_stop(&store);
}
