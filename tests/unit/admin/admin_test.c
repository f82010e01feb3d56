/* Tests the registration, identity handling, health reporting and request queue of the admin
 * role. */

#include <criterion/criterion.h>

#include "proto/norikv/internal/v1/gossip.pb-c.h"
#include "services/admin/admin.h"
#include "services/admin/api.h"
#include "services/admin/state/messages.h"
#include "tests/unit/fake_env/fake_env.h"

TestSuite(admin_role, .timeout = 10);

static const struct nk_role_ops *const ops = &admin_role_ops;

struct fixture {
    struct fake_env fake;
    void *role;
};

static char *text(const char *constant)
{
    /* protobuf-c declares its strings as non-const. */
    return (char *)(uintptr_t)constant;
}

static enum nk_err start(struct fixture *fixture)
{
    char memory[128];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    return ops->init(&fixture->fake.context, &fixture->role, &reason);
}

static void open_admin(struct fixture *fixture)
{
    fake_env_open(&fixture->fake);
    cr_assert_eq(start(fixture), NK_OK);
    (void)ops->tick(fixture->role);
}

static void close_admin(struct fixture *fixture)
{
    ops->deinit(&fixture->role);
    fake_env_close(&fixture->fake);
}

/* Acknowledges the registration, and publishes a state with one shardhost of cluster `id`. The
 * gossip process belongs to cluster 7. */
static void publish_state(struct fixture *fixture, uint64_t sequence, uint8_t id,
                          uint32_t total_shards)
{
    nk_peer gossip = fake_env_link(&fixture->fake, "ipc://run/gossip.bus");
    cr_assert_neq(gossip, 0);
    Norikv__Internal__V1__Registered response = NORIKV__INTERNAL__V1__REGISTERED__INIT;
    response.incarnation = fixture->fake.context.incarnation;
    response.lease_ms = 3000;
    response.publisher = 50;
    response.sequence = sequence;
    response.publish_address = text("fake://state");
    fake_env_deliver(ops, fixture->role, gossip, NK_FRAME_REGISTERED, &response.base);
    uint8_t cluster_id[16] = {id};
    Norikv__Internal__V1__Member member = NORIKV__INTERNAL__V1__MEMBER__INIT;
    member.node_id = text("n1");
    member.role = text("shardhost");
    member.incarnation = 7;
    member.state = NORIKV__INTERNAL__V1__MEMBER_STATE__MEMBER_STATE_ALIVE;
    member.total_shards = total_shards;
    member.cluster_id = (ProtobufCBinaryData){sizeof cluster_id, cluster_id};
    uint8_t gossip_cluster_id[16] = {7};
    Norikv__Internal__V1__Member publisher = fake_env_gossip_member(50, gossip_cluster_id);
    Norikv__Internal__V1__Member *members[] = {&publisher, &member};
    Norikv__Internal__V1__StateUpdate update = NORIKV__INTERNAL__V1__STATE_UPDATE__INIT;
    update.publisher = 50;
    update.sequence = sequence;
    update.epoch = 100 + sequence;
    update.snapshot = true;
    update.members = members;
    update.n_members = NK_COUNT_OF(members);
    fake_env_deliver(ops, fixture->role, gossip, NK_FRAME_STATE_UPDATE, &update.base);
    (void)ops->tick(fixture->role);
}

static void expect_health(struct fixture *fixture, enum nk_health_status status,
                          const char *not_ready_reason)
{
    const char *reason;
    cr_expect_eq(nk_health_status(fixture->fake.context.health), status);
    cr_expect_eq(nk_health_ready(fixture->fake.context.health, &reason),
                 not_ready_reason[0] == '\0');
    cr_expect_str_eq(reason, not_ready_reason);
}

Test(admin_role, is_ready_only_while_registered_with_gossip)
{
    struct fixture fixture;
    open_admin(&fixture);
    const Norikv__Internal__V1__Register *message =
        (const Norikv__Internal__V1__Register *)fake_env_sent(&fixture.fake, NK_FRAME_REGISTER);
    cr_assert_not_null(message);
    cr_expect_str_eq(message->member->role, "admin");
    cr_expect_str_eq(message->member->http_address, "127.0.0.1:8080");
    expect_health(&fixture, NK_DEGRADED, "no-gossip");
    cr_expect_eq(fake_env_metric(&fixture.fake, "admin_registered"), 0);
    publish_state(&fixture, 1, 7, 16);
    expect_health(&fixture, NK_HEALTHY, "");
    cr_expect_eq(fake_env_metric(&fixture.fake, "admin_registered"), 1);
    fake_env_advance(&fixture.fake, 3000);
    (void)ops->tick(fixture.role);
    expect_health(&fixture, NK_DEGRADED, "no-gossip");
    cr_expect_eq(fake_env_metric(&fixture.fake, "admin_registered"), 0);
    close_admin(&fixture);
}

Test(admin_role, a_shardhost_of_another_cluster_is_rejected)
{
    struct fixture fixture;
    open_admin(&fixture);
    publish_state(&fixture, 1, 7, 16);
    publish_state(&fixture, 2, 8, 16);
    cr_expect_eq(fake_env_metric(&fixture.fake,
                                 "norikv_bus_identity_rejections_total{reason=\"wrong_cluster\"}"),
                 1);
    cr_expect_str_eq(fixture.fake.log_message, "rejected peer: cluster ID mismatch");
    close_admin(&fixture);
}

Test(admin_role, a_shard_count_that_differs_from_the_saved_one_is_reported)
{
    struct fixture fixture;
    open_admin(&fixture);
    publish_state(&fixture, 1, 7, 16);
    publish_state(&fixture, 2, 7, 32);
    expect_health(&fixture, NK_DEGRADED, "");
    cr_expect_eq(fixture.fake.log_counts[NK_LOG_ERROR], 1);
    (void)ops->tick(fixture.role);

    /* The error is logged only once. */
    cr_expect_eq(fixture.fake.log_counts[NK_LOG_ERROR], 1);
    publish_state(&fixture, 3, 7, 16);
    expect_health(&fixture, NK_HEALTHY, "");
    close_admin(&fixture);
}

Test(admin_role, retries_saving_the_identity_with_backoff)
{
    struct fixture fixture;
    open_admin(&fixture);
    fake_env_fail_from(&fixture.fake, FAKE_ENV_META_PUT, 1, NK_NO_SPACE);
    publish_state(&fixture, 1, 7, 16);
    expect_health(&fixture, NK_DEGRADED, "");
    fake_env_advance(&fixture.fake, 500);
    (void)ops->tick(fixture.role);
    cr_expect_eq(fixture.fake.log_counts[NK_LOG_ERROR], 1);
    fake_env_clear_fault(&fixture.fake, FAKE_ENV_META_PUT);
    fake_env_advance(&fixture.fake, 500);
    (void)ops->tick(fixture.role);
    expect_health(&fixture, NK_DEGRADED, "");
    fake_env_advance(&fixture.fake, 500);
    (void)ops->tick(fixture.role);
    expect_health(&fixture, NK_HEALTHY, "");
    close_admin(&fixture);
}

Test(admin_role, fails_to_start_if_the_identity_is_unreadable)
{
    struct fixture fixture;
    fake_env_open(&fixture.fake);
    fake_env_fail(&fixture.fake, FAKE_ENV_META_GET, 1, NK_IO);
    fixture.role = &fixture;
    cr_expect_eq(start(&fixture), NK_IO);
    cr_expect_null(fixture.role);
    ops->deinit(&fixture.role);
    fake_env_close(&fixture.fake);
}

/* Sends a new request of a user, and returns whether it was queued. */
static bool queue_request(struct fake_env *fake, struct admin *admin, nk_peer gateway,
                          const char *method, uint64_t user)
{
    static uint64_t token;
    Norikv__Internal__V1__AdminCall call = NORIKV__INTERNAL__V1__ADMIN_CALL__INIT;
    call.method = text(method);
    call.user = user;
    call.token = ++token;
    struct nk_buf packed_call = {0};
    nk_pack(&call.base, &packed_call);
    Norikv__Internal__V1__ShardRequest request = NORIKV__INTERNAL__V1__SHARD_REQUEST__INIT;
    request.op = NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_ADMIN;
    request.request = (ProtobufCBinaryData){packed_call.size, packed_call.data};
    Norikv__Internal__V1__ShardRequest *requests = &request;
    Norikv__Internal__V1__ShardRequests batch = NORIKV__INTERNAL__V1__SHARD_REQUESTS__INIT;
    batch.incarnation = fake->context.incarnation;
    batch.requests = &requests;
    batch.n_requests = 1;
    struct nk_buf packed_batch = {0};
    nk_pack(&batch.base, &packed_batch);
    fake_env_clear_sent(fake);
    cr_assert(api_receive(admin, gateway, nk_buf_bytes(&packed_batch)));
    nk_buf_deinit(&packed_batch);
    nk_buf_deinit(&packed_call);
    const Norikv__Internal__V1__ShardReplies *replies =
        (const void *)fake_env_sent(fake, NK_FRAME_SHARD_REPLIES);
    cr_assert(replies->n_replies == 0 || replies->replies[0]->err == NK_BUSY);
    return replies->n_replies == 0;
}

Test(admin_role, operators_cannot_fill_the_request_queue)
{
    struct fake_env fake;
    fake_env_open(&fake);

    struct admin admin = {.context = &fake.context,
                          .env = &fake.env,
                          .api = api_new(),
                          .active = true,
                          .identity.known = true};
    nk_peer gateway = fake_env_inbound_peer(&fake);
    size_t count = 0;
    while (queue_request(&fake, &admin, gateway, "ListBackups", 1)) {
        count++;
    }
    cr_expect_eq(count, 228);
    uint64_t user = 2;
    while (queue_request(&fake, &admin, gateway, "ListBackups", user)) {
        user++;
    }
    cr_expect_gt(user, 2);
    cr_expect(queue_request(&fake, &admin, gateway, "RemoveUser", user));
    api_free(&admin.api);
    fake_env_close(&fake);
}

Test(admin_role, unknown_fields_are_dropped_from_nested_messages)
{
    /* Field 15 is unknown in both the request and its range, which is field 4. */
    const uint8_t packed[] = {0x78, 1, 0x22, 2, 0x78, 1};
    Norikv__V1__RestoreRequest *request =
        norikv__v1__restore_request__unpack(NULL, sizeof packed, packed);
    cr_assert_not_null(request);
    message_drop_unknown_fields(&request->base);
    cr_expect_not_null(request->range);
    cr_expect_eq(protobuf_c_message_get_packed_size(&request->base), 2);
    message_free(request);
}

/* Restarts the process after a delay, and returns the instability that it advertises. */
static uint32_t restart_after(struct fixture *fixture, uint64_t delay_ms)
{
    ops->deinit(&fixture->role);
    fake_env_restart(&fixture->fake);
    fake_env_advance(&fixture->fake, delay_ms);
    cr_assert_eq(start(fixture), NK_OK);
    (void)ops->tick(fixture->role);
    const Norikv__Internal__V1__Register *message =
        (const Norikv__Internal__V1__Register *)fake_env_sent(&fixture->fake, NK_FRAME_REGISTER);
    cr_assert_not_null(message);
    return message->member->instability;
}

Test(admin_role, advertises_repeated_restarts)
{
    struct fixture fixture;
    open_admin(&fixture);
    cr_expect_eq(restart_after(&fixture, 5000), 0);
    cr_expect_eq(restart_after(&fixture, 5000), 1);
    cr_expect_eq(restart_after(&fixture, 300000), 2);
    cr_expect_eq(restart_after(&fixture, 3600000), 0);
    close_admin(&fixture);
}

Test(admin_role, long_series_of_restarts_counts_as_one_after_it_has_ended)
{
    struct fixture fixture;
    open_admin(&fixture);
    for (uint32_t i = 0; i < 5; i++) {
        cr_expect_eq(restart_after(&fixture, 5000), i);
    }
    fake_env_advance(&fixture.fake, 3600000);
    fake_env_clear_sent(&fixture.fake);
    (void)ops->tick(fixture.role);
    const Norikv__Internal__V1__Register *message =
        (const Norikv__Internal__V1__Register *)fake_env_sent(&fixture.fake, NK_FRAME_REGISTER);
    cr_assert_not_null(message);
    cr_expect_eq(message->member->instability, 1);
    close_admin(&fixture);
}

Test(admin_role, counts_unexpected_frames)
{
    struct fixture fixture;
    open_admin(&fixture);
    nk_peer peer = fake_env_inbound_peer(&fixture.fake);
    ops->receive(fixture.role, peer, nk_bytes_of_string("garbage"));
    Norikv__Internal__V1__StateRequest request = NORIKV__INTERNAL__V1__STATE_REQUEST__INIT;
    fake_env_deliver(ops, fixture.role, peer, NK_FRAME_STATE_REQUEST, &request.base);
    cr_expect_eq(fake_env_metric(&fixture.fake, "norikv_frames_dropped_total{reason=\"invalid\"}"),
                 2);
    close_admin(&fixture);
}

Test(admin_role, stops_immediately_when_idle_and_reports_it)
{
    struct fixture fixture;
    open_admin(&fixture);
    publish_state(&fixture, 1, 7, 16);
    cr_expect(!ops->stopped(fixture.role));
    ops->stop(fixture.role);
    cr_expect(ops->stopped(fixture.role));
    (void)ops->tick(fixture.role);
    expect_health(&fixture, NK_HEALTHY, "stopping");
    close_admin(&fixture);
}

Test(admin_role, exits_if_a_duplicate_process_is_registered)
{
    struct fixture fixture;
    open_admin(&fixture);
    publish_state(&fixture, 1, 7, 16);
    char memory[128];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    cr_expect_eq(ops->fault(fixture.role, &reason), NK_OK);
    Norikv__Internal__V1__Registered response = NORIKV__INTERNAL__V1__REGISTERED__INIT;
    response.incarnation = fixture.fake.context.incarnation;
    response.lease_ms = 3000;
    response.err = NK_CONFLICT;
    fake_env_deliver(ops, fixture.role, fake_env_link(&fixture.fake, "ipc://run/gossip.bus"),
                     NK_FRAME_REGISTERED, &response.base);
    cr_expect_eq(ops->fault(fixture.role, &reason), NK_CONFLICT);
    cr_expect_not_null(strstr(memory, "another process"));
    close_admin(&fixture);
}
