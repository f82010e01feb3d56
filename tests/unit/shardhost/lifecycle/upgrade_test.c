/* Tests the first start on data from release 0.2.0, which had neither store IDs nor replica IDs. */

#include <criterion/criterion.h>

#include "common/base/codec.h"
#include "common/base/crc32c.h"
#include "services/shardhost/raftlog/raftlog.h"
#include "services/shardhost/store/replica_ids.h"

#include "tests/unit/shardhost/test_host.h"

TestSuite(shardhost_upgrade, .timeout = 120);

#define RECORDS_MAX 64

struct log_copy {
    struct raftlog_record records[RECORDS_MAX];
    size_t count;
    struct nk_arena payloads;
};

/* Converts a record to the old format, in which a STATE has only a term and a vote, and all
 * replicas of a node share one ID. */
static void copy_old(void *visitor, const struct raftlog_record *record)
{
    struct log_copy *copy = visitor;
    cr_assert_lt(copy->count, RECORDS_MAX);
    struct raftlog_record *old = &copy->records[copy->count++];
    *old = *record;
    old->state = (struct raftlog_state){0};
    if (record->kind == RAFTLOG_STATE && record->index != 0) {
        old->index = UINT64_C(0x123456789ABCDEF1);
    }
    uint8_t *payload = nk_arena_alloc(&copy->payloads, record->payload.size + 1);
    if (record->payload.size > 0) {
        memcpy(payload, record->payload.data, record->payload.size);
    }
    old->payload = nk_bytes_of(payload, record->payload.size);
}

static struct raftlog *open_log(struct test_host *node, struct log_copy *copy)
{
    const struct raftlog_options options = {.segment_bytes = 4 * NK_MIB};
    struct raftlog *log;
    cr_assert_eq(raftlog_open(&node->fake.env.fs, "raft", &options, copy_old, copy, &log, NULL),
                 NK_OK);
    return log;
}

static void make_log_old(struct test_host *node)
{
    static struct log_copy copy;
    copy.count = 0;
    nk_arena_init(&copy.payloads, 4 * NK_KIB, NK_MIB);
    struct raftlog *log = open_log(node, &copy);
    for (size_t i = 0, count = copy.count; i < count; i++) {
        raftlog_forget(log, copy.records[i].shard);
    }
    for (size_t i = 0; i < copy.count; i++) {
        raftlog_stage(log, &copy.records[i]);
    }
    cr_assert(raftlog_begin(log));
    cr_assert_eq(raftlog_write(log), NK_OK);
    raftlog_end(log);
    raftlog_close(&log);
    nk_arena_deinit(&copy.payloads);
}

static void make_identity_old(struct test_host *node)
{
    const struct nk_meta *meta = &node->fake.env.meta;
    struct nk_bytes key = nk_bytes_of_string("identity");
    struct nk_buf image = {0};
    cr_assert_eq(meta->ops->get(meta->ctx, key, &image), NK_OK);
    nk_put_u32(image.data, 3);
    memmove(image.data + 26, image.data + 54, image.size - 54);
    image.size -= 28;
    nk_put_u32(image.data + image.size - 4, nk_crc32c(nk_bytes_of(image.data, image.size - 4)));
    cr_assert_eq(meta->ops->put(meta->ctx, key, nk_buf_bytes(&image)), NK_OK);
    nk_buf_deinit(&image);
    cr_assert_eq(meta->ops->remove(meta->ctx, nk_bytes_of_string("replica-ids/0")), NK_OK);
}

static void put(struct test_host *node, uint32_t shard, const char *value)
{
    node->shard = shard;
    uint64_t id = test_host_send_put(node, "k", value);
    test_host_settle(node);
    cr_assert_eq(test_host_err(node, id), NK_OK);
}

static void open_with_old_data(struct test_host *node)
{
    test_host_open(node);
    put(node, 3, "three");
    put(node, 5, "five");
    test_host_kill(node);
    make_log_old(node);
    make_identity_old(node);
}

static void expect_complete(struct test_host *node)
{
    const char *reason;
    cr_assert_eq(test_host_try_start(node, &reason), NK_OK, "%s", reason);
    test_host_connect_gateway(node);
    for (node->shard = 3; node->shard <= 5; node->shard += 2) {
        uint64_t get = test_host_send_get(node, "k", "");
        test_host_settle(node);
        cr_expect_str_eq(test_host_value(node, get), node->shard == 3 ? "three" : "five");
    }
    char memory[256];
    struct nk_text text;
    nk_text_init(&text, memory, sizeof memory);
    struct replica_ids ids;
    cr_assert_eq(replica_ids_open(&node->fake.context, &ids, &text), NK_OK);
    cr_expect_eq(ids.highest[3], 1);
    cr_expect_eq(ids.highest[4], 1);
    cr_expect_eq(ids.highest[5], 1);
    replica_ids_close(&ids);
}

Test(shardhost_upgrade, a_power_loss_at_any_point_of_the_first_start_changes_nothing)
{
    bool finished = false;
    uint64_t operations = 0;
    for (; !finished; operations++) {
        struct test_host node;
        struct nk_prng prng;
        nk_prng_init(&prng, operations);
        open_with_old_data(&node);
        sim_fs_cut_power_after(node.fake.fs, operations);
        const char *reason;
        if (test_host_try_start(&node, &reason) == NK_OK) {
            test_host_connect_gateway(&node);
            node.shard = 3;
            uint64_t get = test_host_send_get(&node, "k", "");
            test_host_settle(&node);
            finished = test_host_reply(&node, get) != NULL && test_host_err(&node, get) == NK_OK;
            test_host_kill(&node);
        }
        sim_fs_crash(node.fake.fs, &prng);
        expect_complete(&node);
        test_host_close(&node);
    }
    cr_expect_gt(operations, 20, "%llu", (unsigned long long)operations);
}
