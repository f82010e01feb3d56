/* Tests the decisions of a leader whose machine was paused together with its clocks. The leader has
 * been replaced in the meantime, but its lease appears to be valid. */

#include <criterion/criterion.h>

#include "proto/frame.h"
#include "proto/norikv/v1/admin.pb-c.h"
#include "services/shardhost/control/removal_check.h"
#include "services/shardhost/membership/membership.h"
#include "services/shardhost/repair/release_check.h"
#include "services/shardhost/shardhost.h"

#include "tests/unit/shardhost/test_cluster.h"

typedef Norikv__Internal__V1__ShardReply shard_reply;

static struct test_cluster cluster;

/* The host that leads the system shard at the start of a test. */
static size_t first;

static struct host *host_at(size_t at)
{
    return cluster.hosts[at].role;
}

static size_t find_system_leader(void)
{
    size_t at = 0;
    while (cluster.paused[at] || !host_at(at)->by_shard[host_at(at)->total_shards]->is_leader) {
        cr_assert_lt(++at, TEST_CLUSTER_HOSTS);
    }
    return at;
}

static void open_cluster(void)
{
    test_cluster_open_bootstrapped(&cluster);
    first = find_system_leader();
}

static void close_cluster(void)
{
    test_cluster_close(&cluster);
}

TestSuite(shardhost_paused_leader, .init = open_cluster, .fini = close_cluster, .timeout = 60);

static void pause_first_leader(void)
{
    test_cluster_isolate(&cluster, first, true);
    cluster.paused[first] = true;
    test_cluster_run(&cluster, 2000);
}

/* The host remains isolated. */
static void resume_first_leader(void)
{
    cluster.paused[first] = false;
}

/* An administrative call that sets the idempotency TTL. */
struct ttl_call {
    uint64_t token;
    uint64_t ttl_ms;
    uint64_t nonce;
    uint32_t attempt;
};

/* Sends the next attempt of a call as a gateway would. */
static const shard_reply *send_attempt(size_t at, struct ttl_call *call)
{
    struct test_host *node = &cluster.hosts[at];
    Norikv__V1__SetIdempotencyTtlRequest change = NORIKV__V1__SET_IDEMPOTENCY_TTL_REQUEST__INIT;
    change.idempotency_ttl_ms = call->ttl_ms;
    struct nk_buf packed = {0};
    nk_pack(&change.base, &packed);
    Norikv__Internal__V1__ShardRequest request = NORIKV__INTERNAL__V1__SHARD_REQUEST__INIT;
    request.id = node->id_next++;
    request.op = NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_SET_IDEMPOTENCY_TTL;
    request.request = (ProtobufCBinaryData){packed.size, packed.data};
    request.timeout_ms = 1000;
    request.token = call->token;
    request.nonce = call->nonce;
    request.attempt = call->attempt++;
    Norikv__Internal__V1__ShardRequest *requests = &request;
    Norikv__Internal__V1__ShardRequests batch = NORIKV__INTERNAL__V1__SHARD_REQUESTS__INIT;
    batch.incarnation = node->incarnation;
    batch.requests = &requests;
    batch.n_requests = 1;
    fake_env_deliver(&shardhost_role_ops, node->role, node->gateway, NK_FRAME_SHARD_REQUESTS,
                     &batch.base);
    nk_buf_deinit(&packed);
    test_cluster_run(&cluster, 10);
    const shard_reply *reply = test_host_reply(node, request.id);
    cr_assert_not_null(reply);
    call->nonce = reply->nonce != 0 ? reply->nonce : call->nonce;
    return reply;
}

static bool call_succeeds(size_t at, struct ttl_call call)
{
    for (size_t i = 0; i < 10; i++) {
        if (send_attempt(at, &call)->err == NK_OK) {
            return true;
        }
    }
    return false;
}

Test(shardhost_paused_leader, does_not_acknowledge_a_call_that_its_outdated_registry_satisfies)
{
    uint64_t ttl_ms = membership_registry(host_at(first))->settings.idempotency_ttl_ms;
    cr_assert(call_succeeds(first, (struct ttl_call){.token = 1, .ttl_ms = ttl_ms}));
    pause_first_leader();
    cr_assert(call_succeeds(find_system_leader(), (struct ttl_call){.token = 2, .ttl_ms = 5000}));
    resume_first_leader();
    cr_expect_not(call_succeeds(first, (struct ttl_call){.token = 3, .ttl_ms = ttl_ms}));
}

Test(shardhost_paused_leader, does_not_execute_a_late_attempt_whose_retry_went_to_another_leader)
{
    struct ttl_call late = {.token = 1, .ttl_ms = 5000};
    cr_assert_neq(send_attempt(first, &late)->nonce, 0);
    pause_first_leader();
    struct ttl_call retry = late;
    retry.attempt++;
    cr_assert(call_succeeds(find_system_leader(), retry));
    cr_assert(call_succeeds(find_system_leader(), (struct ttl_call){.token = 2, .ttl_ms = 6000}));
    resume_first_leader();
    test_cluster_isolate(&cluster, first, false);
    test_cluster_run(&cluster, 1000);
    cr_expect_neq(send_attempt(first, &late)->nonce, 0);
}

static size_t count_unconfirmed_shards(void)
{
    const uint64_t store = 99;
    struct removal_check check = {0};
    for (size_t request = 0; request < 2; request++) {
        cr_assert(removal_check_refresh(host_at(first), &check, REMOVAL_CHECK_STORES_REPLACED,
                                        &store, 1));
        test_cluster_run(&cluster, request == 0 ? 200 : 0);
    }
    uint32_t shard;
    size_t count = removal_check_count_unconfirmed(&check, &shard);
    removal_check_deinit(&check);
    return count;
}

Test(shardhost_paused_leader, does_not_confirm_that_a_store_has_been_replaced)
{
    cr_assert_lt(count_unconfirmed_shards(), host_at(first)->shard_count);
    pause_first_leader();
    resume_first_leader();
    cr_expect_eq(count_unconfirmed_shards(), host_at(first)->shard_count);
}

Test(shardhost_paused_leader, does_not_release_a_copy_of_a_shard_that_it_has_never_written)
{
    struct host *host = host_at(first);
    uint32_t shard = 0;
    while (!host->by_shard[shard]->is_leader) {
        cr_assert_lt(++shard, host->total_shards);
    }
    cr_assert_not(replica_is_written(host->by_shard[shard]));
    pause_first_leader();
    resume_first_leader();
    for (size_t i = 0; i < 20; i++) {
        cr_assert_neq(release_check_poll(host, shard, (struct lsm_sequence){0}), RELEASE_CONFIRMED);
        test_cluster_run(&cluster, 10);
    }
}

/* Returns the number of links that the first leader reports as younger than an ok-to-stop check. */
static size_t count_recent_links(uint64_t check_started_us)
{
    Norikv__Internal__V1__ReportRequest request = NORIKV__INTERNAL__V1__REPORT_REQUEST__INIT;
    request.probe_age_max_us = 3 * NK_US_PER_SEC;
    request.request_sent_us = check_started_us + request.probe_age_max_us;
    uint64_t id = 0;
    for (size_t poll = 0; poll < 2; poll++) {
        id = test_host_send_message(&cluster.hosts[first],
                                    NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_HEALTH_REPORT,
                                    &request.base);
        test_cluster_run(&cluster, 10);
    }
    ProtobufCBinaryData bytes = test_host_reply(&cluster.hosts[first], id)->response;
    Norikv__Internal__V1__ShardPositions *positions =
        norikv__internal__v1__shard_positions__unpack(NULL, bytes.len, bytes.data);
    size_t count = 0;
    for (size_t i = 0; i < positions->report->n_link_age_us; i++) {
        count += positions->report->link_age_us[i] < request.probe_age_max_us;
    }
    norikv__internal__v1__shard_positions__free_unpacked(positions, NULL);
    return count;
}

Test(shardhost_paused_leader, provides_no_evidence_that_nodes_may_stop)
{
    cr_assert_eq(count_recent_links(10 * NK_US_PER_SEC), TEST_CLUSTER_HOSTS - 1);
    pause_first_leader();
    resume_first_leader();
    cr_expect_eq(count_recent_links(20 * NK_US_PER_SEC), 0);
}
