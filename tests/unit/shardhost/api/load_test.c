/* Tests the counters and the key sample of load reports. */

#include <criterion/criterion.h>
#include <stdio.h>

#include "proto/binary.h"
#include "services/shardhost/api/load.h"
#include "tests/unit/shardhost/test_host.h"

TestSuite(shardhost_load, .timeout = 60);

#define OP(name) NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_##name

typedef Norikv__Internal__V1__LoadReport load_report;

/* Returns a report, which the caller must free. */
static load_report *fetch_report(struct test_host *node, uint32_t keys_max)
{
    Norikv__Internal__V1__LoadRequest request = NORIKV__INTERNAL__V1__LOAD_REQUEST__INIT;
    request.keys_max = keys_max;
    uint64_t id = test_host_send_message(node, OP(LOAD_REPORT), &request.base);
    test_host_settle(node);
    cr_assert_eq(test_host_err(node, id), NK_OK);
    ProtobufCBinaryData packed = test_host_reply(node, id)->response;
    return norikv__internal__v1__load_report__unpack(NULL, packed.len, packed.data);
}

static void free_report(load_report *report)
{
    norikv__internal__v1__load_report__free_unpacked(report, NULL);
}

static void expect_counts(struct test_host *node, uint64_t reads, uint64_t writes)
{
    load_report *report = fetch_report(node, 0);
    Norikv__Internal__V1__ShardCounts counts = NORIKV__INTERNAL__V1__SHARD_COUNTS__INIT;
    for (size_t i = 0; i < report->n_shards; i++) {
        counts = report->shards[i]->shard == node->shard ? *report->shards[i] : counts;
    }
    cr_expect_eq(counts.reads, reads);
    cr_expect_eq(counts.writes, writes);
    cr_expect_eq(report->n_keys, 0);
    cr_expect_lt(report->window_ms, 2 * LOAD_WINDOW_US / NK_US_PER_MS);
    free_report(report);
}

Test(shardhost_load, counts_expire_after_two_windows)
{
    struct test_host node;
    test_host_open(&node);
    (void)test_host_send_put(&node, "a", "1");
    (void)test_host_send_delete(&node, "a");
    (void)test_host_send_get(&node, "a", "");
    expect_counts(&node, 1, 2);
    node.fake.now_us += LOAD_WINDOW_US;
    (void)test_host_send_get(&node, "a", "");
    expect_counts(&node, 2, 2);
    node.fake.now_us += LOAD_WINDOW_US;
    expect_counts(&node, 1, 0);
    (void)test_host_send_get(&node, "a", "");
    node.fake.now_us += 7 * LOAD_WINDOW_US;
    expect_counts(&node, 0, 0);
    test_host_close(&node);
}

/* The hot key occurs at fixed positions, which a sample of every Nth operation could miss. */
Test(shardhost_load, sample_finds_only_the_key_with_a_tenth_of_the_operations)
{
    enum { TXN_COUNT = 100, TXN_OPS = 100 };
    struct test_host node;
    test_host_open(&node);
    for (size_t txn = 0; txn < TXN_COUNT; txn++) {
        char keys[TXN_OPS][32];
        Norikv__V1__GetRequest gets[TXN_OPS];
        Norikv__V1__Op ops[TXN_OPS];
        Norikv__V1__Op *list[TXN_OPS];
        for (size_t i = 0; i < TXN_OPS; i++) {
            (void)snprintf(keys[i], sizeof keys[i], "{t}%zu", i % 10 == 3 ? 3 : txn * TXN_OPS + i);
            norikv__v1__get_request__init(&gets[i]);
            gets[i].key = nk_binary_of(nk_bytes_of_string(keys[i]));
            norikv__v1__op__init(&ops[i]);
            ops[i].op_case = NORIKV__V1__OP__OP_GET;
            ops[i].get = &gets[i];
            list[i] = &ops[i];
        }
        Norikv__V1__TxnRequest request = NORIKV__V1__TXN_REQUEST__INIT;
        request.ops = list;
        request.n_ops = TXN_OPS;
        (void)test_host_send_message(&node, OP(TXN_READ), &request.base);
        test_host_settle(&node);
    }
    expect_counts(&node, (uint64_t)TXN_COUNT * TXN_OPS, 0);
    load_report *report = fetch_report(&node, 20);
    cr_assert_eq(report->n_keys, 1);
    cr_expect(nk_bytes_equal(nk_bytes_of_binary(report->keys[0]->key), nk_bytes_of_string("{t}3")));
    cr_expect(report->keys[0]->reads > 600 && report->keys[0]->reads < 1400);
    cr_expect_eq(report->keys[0]->writes, 0);
    free_report(report);
    test_host_close(&node);
}
