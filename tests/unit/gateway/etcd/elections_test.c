/* Tests the Lock and Election services with writes whose responses are lost, or that arrive late.
 * The shardhost is a model of the queue "l/", which has the caller's entry and one other key. */

#include <criterion/criterion.h>

#include "common/service/version.h"
#include "proto/etcd/v3/election.pb-c.h"
#include "proto/etcd/v3/lock.pb-c.h"
#include "tests/unit/gateway/etcd/rig.h"

static struct etcd_rig rig;
static struct etcd_rig_call call;

/* A key exists if its version is not 0. A deleted entry keeps the revision of its deletion. */
static etcd_key_value entry;
static etcd_key_value holder;
static int64_t revision;

static void set_cluster_version(uint32_t version)
{
    const struct nk_cluster_member member = {
        .node_id = "n1", .role = "shardhost", .incarnation = 7, .cluster_version = version};
    union {
        const struct nk_cluster *borrowed;
        struct nk_cluster *writable;
    } cluster = {nk_gossip_client_cluster(rig.calls.gossip_client)};
    cr_assert_eq(nk_cluster_put_member(cluster.writable, &member), NK_OK);
}

static void open_rig(void)
{
    etcd_rig_open(&rig);
    char memory[128];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    cr_assert_eq(nk_bus_open(&rig.fake.context, "gateway", &rig.bus, &reason), NK_OK);
    const struct nk_cluster_member self = {.node_id = "n1", .role = "gateway", .incarnation = 1};
    nk_gossip_client_open(nk_bus_context(rig.bus), &self, &rig.calls.gossip_client);
    fake_env_clear_sent(&rig.fake);
    set_cluster_version(NK_VERSION_0_13);

    mvccpb__key_value__init(&entry);
    entry.key = binary_of_string("l/1");
    holder = entry;
    holder.key = binary_of_string("l/2");
    holder.create_revision = holder.mod_revision = revision = 5;
    holder.version = 1;
}

static void close_rig(void)
{
    cr_assert(call.is_done);
    etcd_rig_end(&call);
    etcd_rig_close(&rig);
}

TestSuite(etcd_elections, .init = open_rig, .fini = close_rig, .timeout = 20);

/* ---- The shardhost ---- */

static void put_entry(void)
{
    entry.mod_revision = ++revision;
    entry.create_revision = entry.version++ == 0 ? revision : entry.create_revision;
}

static void delete_entry(void)
{
    if (entry.version != 0) {
        entry.mod_revision = ++revision;
        entry.version = entry.create_revision = 0;
    }
}

static bool condition_holds(const keyspace_op *op)
{
    if (op->condition->n_compare == 0) {
        return true;
    }
    const Etcdserverpb__Compare *compare = op->condition->compare[0];
    return compare->target == ETCD_PB(COMPARE__COMPARE_TARGET__MOD)
               ? entry.version != 0 && entry.mod_revision == compare->mod_revision
               : entry.create_revision == compare->create_revision;
}

static void *copy_to_arena(const void *object, size_t size)
{
    return memcpy(nk_arena_alloc(&rig.arena, size), object, size);
}

static keyspace_page *read_page(const etcd_range_request *range)
{
    ProtobufCBinaryData keys[2] = {};
    keyspace_page page = KEYSPACE_PB(PAGE__INIT);
    if (entry.version != 0 && range->max_create_revision == 0) {
        keys[page.n_kvs++] = etcd_rig_pack_key(&rig, &entry);
    }
    if (holder.version != 0 && range->range_end.len > 0) {
        keys[page.n_kvs++] = etcd_rig_pack_key(&rig, &holder);
    }
    page.kvs = copy_to_arena(keys, sizeof keys);
    page.count = (int64_t)page.n_kvs;
    return copy_to_arena(&page, sizeof page);
}

/* Executes a transaction of the gateway, which has no operations for a failed comparison. */
static keyspace_response execute(struct etcd_rig_request request)
{
    keyspace_response response = KEYSPACE_PB(RESPONSE__INIT);
    const keyspace_write *write = request.write;
    if (write != NULL && write->fence != NULL && entry.mod_revision > write->fence->revision) {
        response.error = KEYSPACE_PB(ERROR__KEYSPACE_ERROR_FENCED);
        return response;
    }
    const keyspace_txn *txn = write != NULL ? write->txn : request.read->txn;
    keyspace_result *results[4] = {};
    cr_assert_leq(txn->n_ops, NK_COUNT_OF(results));
    bool succeeded = condition_holds(txn->ops[0]);
    for (uint32_t i = 0; i < (succeeded ? txn->n_ops : 1); i++) {
        keyspace_result result = KEYSPACE_PB(RESULT__INIT);
        result.op = i;
        result.succeeded = succeeded;
        if (txn->ops[i]->op_case == KEYSPACE_PB(OP__OP_PUT)) {
            put_entry();
        } else if (txn->ops[i]->op_case == KEYSPACE_PB(OP__OP_DELETE_RANGE)) {
            delete_entry();
        } else if (txn->ops[i]->op_case == KEYSPACE_PB(OP__OP_RANGE)) {
            result.page = read_page(txn->ops[i]->range);
        }
        results[response.n_results++] = copy_to_arena(&result, sizeof result);
    }
    response.results = copy_to_arena((const void *)results, sizeof results);
    response.revision = revision;
    return response;
}

static void serve_request(void)
{
    cr_assert_eq(rig.request_count, 1);
    keyspace_response response = execute(rig.requests[0]);
    etcd_rig_reply(&rig, 0, NK_OK, &response);
}

static void serve_until_write(void)
{
    while (rig.request_count > 0 && rig.requests[0].write == NULL) {
        serve_request();
    }
    cr_assert_eq(rig.request_count, 1);
}

static void serve_until_done(void)
{
    while (!call.is_done) {
        serve_request();
    }
    cr_expect_eq(rig.request_count, 0);
}

/* Reports the outcome of the next write as unknown, and returns that write without executing it. */
static struct etcd_rig_request lose_write(void)
{
    serve_until_write();
    struct etcd_rig_request request = rig.requests[0];
    etcd_rig_reply(&rig, 0, NK_TIMEOUT, nullptr);
    etcd_rig_run(&rig, 100);
    return request;
}

/* ---- The client ---- */

static void start_call(enum gateway_op op, const ProtobufCMessage *message)
{
    call.request.charge = test_connection_charge(&rig.connection, 0);
    etcd_rig_start(&rig, &call, op, message);
}

static void start_campaign(void)
{
    V3electionpb__CampaignRequest request = V3ELECTIONPB__CAMPAIGN_REQUEST__INIT;
    request.name = binary_of_string("l");
    request.lease = 1;
    start_call(GATEWAY_OP_ETCD_CAMPAIGN, &request.base);
}

static void start_unlock(ProtobufCBinaryData key)
{
    V3lockpb__UnlockRequest request = V3LOCKPB__UNLOCK_REQUEST__INIT;
    request.key = key;
    start_call(GATEWAY_OP_ETCD_UNLOCK, &request.base);
}

static void cancel_call(void)
{
    call.is_done = etcd_elections_cancel(&call.request);
    etcd_rig_settle(&rig);
}

/* ---- Tests ---- */

Test(etcd_elections, the_put_has_a_fence_at_the_revision_of_the_preceding_read)
{
    holder.version = 0;
    start_campaign();
    serve_until_write();
    const Norikv__Internal__V1__KeyspaceFence *fence = rig.requests[0].write->fence;
    cr_assert_not_null(fence);
    cr_expect(nk_bytes_equal(nk_bytes_of_binary(fence->key), nk_bytes_of_string("l/1")));
    cr_expect_eq(fence->revision, revision);
    serve_until_done();
    cr_expect_eq(call.request.err, NK_OK);
}

Test(etcd_elections, a_late_put_does_not_recreate_a_released_entry)
{
    holder.version = 0;
    start_campaign();
    struct etcd_rig_request late = lose_write();
    serve_until_done();
    cr_expect_eq(call.request.err, NK_OK);
    delete_entry();
    (void)execute(late);
    cr_expect_eq(entry.version, 0);
}

Test(etcd_elections, a_put_without_a_fence_is_not_repeated)
{
    set_cluster_version(NK_VERSION_0_13 - 1);
    start_campaign();
    cr_expect_null(lose_write().write->fence);
    cr_expect_eq(call.request.err, NK_TIMEOUT);
}

Test(etcd_elections, a_canceled_waiter_deletes_an_entry_that_it_has_put_again)
{
    start_campaign();
    (void)execute(lose_write());
    serve_until_write();
    cancel_call();
    serve_until_done();
    cr_expect_eq(entry.version, 0);
}

Test(etcd_elections, a_call_that_is_canceled_after_a_lost_put_keeps_the_entry_of_a_repeated_call)
{
    start_campaign();
    struct etcd_rig_request late = lose_write();
    cancel_call();
    put_entry();
    serve_until_done();
    (void)execute(late);
    cr_expect_eq(entry.version, 1);
}

Test(etcd_elections, a_put_that_is_lost_after_a_cancellation_cannot_arrive_late)
{
    start_campaign();
    serve_until_write();
    cancel_call();
    struct etcd_rig_request late = lose_write();
    serve_until_done();
    (void)execute(late);
    cr_expect_eq(entry.version, 0);
}

Test(etcd_elections, a_canceled_call_keeps_an_entry_that_another_call_may_hold)
{
    holder.version = 0;
    start_campaign();
    (void)lose_write();
    cancel_call();
    put_entry();
    serve_until_done();
    cr_expect_neq(entry.version, 0);
}

Test(etcd_elections, a_canceled_waiter_keeps_an_entry_that_another_call_has_put_again)
{
    start_campaign();
    (void)execute(lose_write());
    cancel_call();
    put_entry();
    serve_until_done();
    cr_expect_eq(entry.version, 2);
}

Test(etcd_elections, an_error_after_a_lost_put_does_not_imply_that_nothing_was_written)
{
    start_campaign();
    (void)execute(lose_write());
    serve_until_write();
    etcd_rig_reply(&rig, 0, NK_NO_SPACE, nullptr);
    cr_expect_eq(call.request.err, NK_TIMEOUT);
}

Test(etcd_elections, a_late_unlock_does_not_release_a_later_acquisition)
{
    put_entry();
    start_unlock(entry.key);
    struct etcd_rig_request late = lose_write();
    cr_expect_eq(call.request.err, NK_TIMEOUT);
    delete_entry();
    put_entry();
    (void)execute(late);
    cr_expect_eq(entry.version, 1);
}

Test(etcd_elections, a_late_resignation_does_not_end_a_later_campaign)
{
    put_entry();
    V3electionpb__LeaderKey leader = V3ELECTIONPB__LEADER_KEY__INIT;
    leader.key = entry.key;
    leader.rev = entry.create_revision;
    V3electionpb__ResignRequest request = V3ELECTIONPB__RESIGN_REQUEST__INIT;
    request.leader = &leader;
    start_call(GATEWAY_OP_ETCD_RESIGN, &request.base);
    struct etcd_rig_request late = lose_write();
    cr_expect_eq(call.request.err, NK_TIMEOUT);
    put_entry();
    (void)execute(late);
    cr_expect_eq(entry.version, 2);
}

Test(etcd_elections, an_unlock_deletes_a_key_that_is_put_while_it_runs)
{
    put_entry();
    start_unlock(entry.key);
    serve_until_write();
    put_entry();
    serve_until_done();
    cr_expect_eq(call.request.err, NK_OK);
    cr_expect_eq(entry.version, 0);
}

/* The shardhost would reject the fence, but etcd accepts the deletion of any key. */
Test(etcd_elections, an_unlock_has_no_fence_if_its_key_is_too_long_to_exist)
{
    static uint8_t key[NK_KEYSPACE_KEY_BYTES_MAX + 1];
    start_unlock((ProtobufCBinaryData){sizeof key, key});
    serve_until_write();
    cr_expect_null(rig.requests[0].write->fence);
    serve_until_done();
}
