/* Tests that a shard rejects the keys of other shards. */

#include <criterion/criterion.h>

#include "common/base/hash.h"
#include "tests/unit/shardhost/test_host.h"

TestSuite(shardhost_ownership, .timeout = 20);

static void open_host(struct test_host *node)
{
    test_host_open_without_groups(node);
    test_host_settle(node);
    node->sends_exact_keys = true;
}

/* Checks that `key` can be written, read and deleted only in the shard of `routing_key`. */
static void expect_owner(struct test_host *node, const char *key, const char *routing_key)
{
    uint32_t total_shards = node->fake.config.cluster.total_shards;
    uint32_t owner = nk_shard_of_key(nk_bytes_of_string(routing_key), total_shards);
    for (node->shard = 0; node->shard < total_shards; node->shard++) {
        uint64_t ids[] = {test_host_send_put(node, key, "value"), test_host_send_get(node, key, ""),
                          test_host_send_delete(node, key)};
        test_host_settle(node);
        for (size_t i = 0; i < NK_COUNT_OF(ids); i++) {
            cr_expect_eq(test_host_err(node, ids[i]), node->shard == owner ? NK_OK : NK_INVALID,
                         "request %zu for %s in shard %u", i, key, node->shard);
        }
    }
}

Test(shardhost_ownership, a_key_belongs_to_the_shard_of_its_routing_key)
{
    static const char tagged[] = "cart/{42}/items";
    struct test_host node;
    open_host(&node);
    uint32_t total_shards = node.fake.config.cluster.total_shards;
    cr_assert_neq(nk_shard_of_key(nk_bytes_of_string(tagged), total_shards),
                  nk_shard_of_key(nk_bytes_of_string("42"), total_shards));
    expect_owner(&node, "plain", "plain");
    expect_owner(&node, tagged, "42");
    test_host_close(&node);
}

Test(shardhost_ownership, system_shard_accepts_any_key)
{
    struct test_host node;
    open_host(&node);
    node.shard = node.fake.config.cluster.total_shards;
    uint64_t put = test_host_send_put(&node, "any/{key}", "value");
    test_host_settle(&node);
    cr_expect_eq(test_host_err(&node, put), NK_OK);
    test_host_close(&node);
}

/* Sends a transaction of two puts, or of two gets, to the shard that owns `first`. */
static enum nk_err run_txn(struct test_host *node, bool writes, const char *first,
                           const char *second)
{
    const char *keys[] = {first, second};
    Norikv__V1__GetRequest gets[2];
    Norikv__V1__PutRequest puts[2];
    Norikv__V1__Op ops[2];
    for (size_t i = 0; i < 2; i++) {
        norikv__v1__get_request__init(&gets[i]);
        norikv__v1__put_request__init(&puts[i]);
        norikv__v1__op__init(&ops[i]);
        gets[i].key = puts[i].key =
            (ProtobufCBinaryData){strlen(keys[i]), (uint8_t *)(uintptr_t)keys[i]};
        ops[i].op_case = writes ? NORIKV__V1__OP__OP_PUT : NORIKV__V1__OP__OP_GET;
        if (writes) {
            ops[i].put = &puts[i];
        } else {
            ops[i].get = &gets[i];
        }
    }
    Norikv__V1__TxnRequest txn = NORIKV__V1__TXN_REQUEST__INIT;
    txn.ops = (Norikv__V1__Op *[]){&ops[0], &ops[1]};
    txn.n_ops = 2;
    node->shard = test_host_owner_of(node, nk_bytes_of_string(first));
    uint64_t id = test_host_send_message(node,
                                         writes ? NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_TXN
                                                : NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_TXN_READ,
                                         &txn.base);
    test_host_settle(node);
    return test_host_err(node, id);
}

Test(shardhost_ownership, transaction_needs_one_routing_key)
{
    struct test_host node;
    open_host(&node);
    for (int writes = 0; writes <= 1; writes++) {
        cr_expect_eq(run_txn(&node, writes, "{a}1", "{a}2"), NK_OK);
        cr_expect_eq(run_txn(&node, writes, "{a}1", "{b}1"), NK_INVALID);
    }
    test_host_close(&node);
}
