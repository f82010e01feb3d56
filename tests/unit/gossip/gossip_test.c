/* Tests the gossip role through its frames and timers. The test acts as the other processes. */

#include <criterion/criterion.h>
#include <stdio.h>

#include "common/base/limits.h"
#include "proto/norikv/internal/v1/gossip.pb-c.h"
#include "services/gossip/gossip.h"
#include "services/gossip/process_table.h"
#include "tests/unit/fake_env/fake_env.h"

TestSuite(gossip_role, .timeout = 20);

static const struct nk_role_ops *const ops = &gossip_role_ops;

#define DROPPED "norikv_frames_dropped_total{reason=\"invalid\"}"

typedef Norikv__Internal__V1__StateUpdate update_message;
typedef Norikv__Internal__V1__Registered registered_message;

struct fixture {
    struct fake_env fake;
    void *role;

    /* The connection of the process that the test simulates. */
    nk_peer peer;
};

static void start_role(struct fixture *gossip)
{
    char memory[256];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    enum nk_err err = ops->init(&gossip->fake.context, &gossip->role, &reason);
    cr_assert_eq(err, NK_OK, "%s", memory);
    gossip->peer = fake_env_inbound_peer(&gossip->fake);
}

static void open_gossip(struct fixture *gossip)
{
    fake_env_open(&gossip->fake);
    start_role(gossip);
}

static void close_gossip(struct fixture *gossip)
{
    ops->deinit(&gossip->role);
    fake_env_close(&gossip->fake);
}

static void restart(struct fixture *gossip)
{
    ops->deinit(&gossip->role);
    fake_env_restart(&gossip->fake);
    start_role(gossip);
}

/* Runs the role and its worker jobs until they are idle. */
static void tick(struct fixture *gossip)
{
    fake_env_settle(&gossip->fake, ops, gossip->role);
}

/* Advances the clock in steps that are short enough not to be mistaken for a pause. */
static void tick_for(struct fixture *gossip, uint64_t span_ms)
{
    for (; span_ms > 500; span_ms -= 500) {
        fake_env_advance(&gossip->fake, 500);
        tick(gossip);
    }
    fake_env_advance(&gossip->fake, span_ms);
}

static char *text(const char *constant)
{
    /* protobuf-c declares its string fields without const. */
    return (char *)(uintptr_t)constant;
}

static enum nk_err last_response_error(struct fixture *gossip)
{
    const registered_message *response =
        (const registered_message *)fake_env_sent(&gossip->fake, NK_FRAME_REGISTERED);
    cr_assert_not_null(response);
    return (enum nk_err)response->err;
}

static enum nk_err send_register(struct fixture *gossip, const char *role, uint64_t incarnation,
                                 uint64_t epoch_seen)
{
    Norikv__Internal__V1__Member member = NORIKV__INTERNAL__V1__MEMBER__INIT;
    member.node_id = text("n1");
    member.role = text(role);
    member.incarnation = incarnation;
    Norikv__Internal__V1__Register message = NORIKV__INTERNAL__V1__REGISTER__INIT;
    message.member = &member;
    message.epoch_seen = epoch_seen;
    fake_env_deliver(ops, gossip->role, gossip->peer, NK_FRAME_REGISTER, &message.base);
    return last_response_error(gossip);
}

static enum nk_err send_heartbeat(struct fixture *gossip, uint64_t publisher, uint64_t epoch_seen)
{
    Norikv__Internal__V1__Heartbeat message = NORIKV__INTERNAL__V1__HEARTBEAT__INIT;
    message.node_id = text("n1");
    message.role = text("shardhost");
    message.incarnation = 9;
    message.publisher = publisher;
    message.epoch_seen = epoch_seen;
    fake_env_deliver(ops, gossip->role, gossip->peer, NK_FRAME_HEARTBEAT, &message.base);
    return last_response_error(gossip);
}

/* Reports n1 as the leader of a shard. */
static void send_report_of(struct fixture *gossip, uint64_t incarnation, uint32_t number)
{
    Norikv__Internal__V1__ShardState shard = NORIKV__INTERNAL__V1__SHARD_STATE__INIT;
    Norikv__Internal__V1__ShardState *list[] = {&shard};
    shard.shard = number;
    shard.term = 7;
    shard.leader_node = text("n1");
    Norikv__Internal__V1__ShardReport message = NORIKV__INTERNAL__V1__SHARD_REPORT__INIT;
    message.node_id = text("n1");
    message.incarnation = incarnation;
    message.shards = list;
    message.n_shards = 1;
    fake_env_deliver(ops, gossip->role, gossip->peer, NK_FRAME_SHARD_REPORT, &message.base);
}

static void send_report(struct fixture *gossip, uint64_t incarnation)
{
    send_report_of(gossip, incarnation, 3);
}

static void request_snapshot(struct fixture *gossip, nk_peer from)
{
    Norikv__Internal__V1__StateRequest message = NORIKV__INTERNAL__V1__STATE_REQUEST__INIT;
    fake_env_deliver(ops, gossip->role, from, NK_FRAME_STATE_REQUEST, &message.base);
}

static const update_message *last_update(struct fixture *gossip)
{
    return (const update_message *)fake_env_sent(&gossip->fake, NK_FRAME_STATE_UPDATE);
}

static const Norikv__Internal__V1__Member *member_in(const update_message *update, const char *role)
{
    for (size_t i = 0; update != NULL && i < update->n_members; i++) {
        if (strcmp(update->members[i]->role, role) == 0) {
            return update->members[i];
        }
    }
    return NULL;
}

Test(gossip_role, acknowledges_a_registration_and_publishes_it_on_the_next_tick)
{
    struct fixture gossip;
    open_gossip(&gossip);
    tick(&gossip);
    uint64_t before = last_update(&gossip)->epoch;
    fake_env_clear_sent(&gossip.fake);
    cr_expect_eq(send_register(&gossip, "gateway", 9, 0), NK_OK);
    const registered_message *response =
        (const registered_message *)fake_env_sent(&gossip.fake, NK_FRAME_REGISTERED);
    cr_expect_eq(response->incarnation, 9);
    cr_expect_eq(response->publisher, 1000);
    cr_expect_eq(response->lease_ms, GOSSIP_LEASE_MS);
    cr_expect_str_eq(response->publish_address, "fake://state");
    cr_expect_null(last_update(&gossip));
    tick(&gossip);
    const update_message *update = last_update(&gossip);
    cr_assert_not_null(update);
    cr_expect(!update->snapshot);
    cr_expect_gt(update->epoch, before);
    cr_expect_eq(update->publisher, 1000);
    cr_assert_not_null(member_in(update, "gateway"));
    cr_expect_eq(member_in(update, "gateway")->incarnation, 9);

    /* A frame without a destination was published to all subscribers. */
    cr_expect_eq(gossip.fake.frames[gossip.fake.frame_count - 1].to, 0);
    close_gossip(&gossip);
}

Test(gossip_role, does_not_publish_a_duplicate_registration)
{
    struct fixture gossip;
    open_gossip(&gossip);
    (void)send_register(&gossip, "gateway", 9, 0);
    tick(&gossip);
    fake_env_clear_sent(&gossip.fake);
    cr_expect_eq(send_register(&gossip, "gateway", 9, 0), NK_OK);
    tick(&gossip);
    cr_expect_null(last_update(&gossip));
    close_gossip(&gossip);
}

Test(gossip_role, snapshot_includes_pending_changes)
{
    struct fixture gossip;
    open_gossip(&gossip);
    (void)send_register(&gossip, "shardhost", 9, 0);
    request_snapshot(&gossip, gossip.peer);

    /* A repeated request must not produce a second snapshot. */
    request_snapshot(&gossip, gossip.peer);
    send_report(&gossip, 9);
    tick(&gossip);
    cr_expect_eq(fake_env_sent_count(&gossip.fake, NK_FRAME_STATE_UPDATE), 2);
    const update_message *update = last_update(&gossip);
    cr_expect(update->snapshot);
    cr_expect_eq(update->n_members, 2);
    cr_assert_eq(update->n_shards, 1);
    cr_expect_str_eq(update->shards[0]->leader_node, "n1");
    cr_expect_eq(gossip.fake.frames[gossip.fake.frame_count - 1].to, gossip.peer);
    close_gossip(&gossip);
}

/* Reports 200 shards in 200 ms. The first is published immediately, and the rest every 100 ms. */
Test(gossip_role, batches_shard_changes)
{
    struct fixture gossip;
    open_gossip(&gossip);
    (void)send_register(&gossip, "shardhost", 9, 0);
    tick(&gossip);
    fake_env_clear_sent(&gossip.fake);
    size_t published = 0;
    for (uint32_t shard = 0; shard < 200; shard++) {
        send_report_of(&gossip, 9, shard);
        tick(&gossip);
        size_t updates = fake_env_sent_count(&gossip.fake, NK_FRAME_STATE_UPDATE);
        cr_expect_eq(updates, 1 + shard / 100, "shard %u", shard);
        published += updates > 0 && shard % 100 == 0 ? last_update(&gossip)->n_shards : 0;
        fake_env_advance(&gossip.fake, 1);
    }
    cr_expect_eq(published, 101);

    /* A membership change is published immediately, along with the pending shards. */
    (void)send_register(&gossip, "gateway", 9, 0);
    tick(&gossip);
    cr_expect_eq(last_update(&gossip)->n_shards, 99);
    cr_expect_not_null(member_in(last_update(&gossip), "gateway"));
    close_gossip(&gossip);
}

static void register_gateway_of_node(struct fixture *gossip, size_t number)
{
    char node_id[24];
    (void)snprintf(node_id, sizeof node_id, "g%zu", number);
    Norikv__Internal__V1__Member member = NORIKV__INTERNAL__V1__MEMBER__INIT;
    member.node_id = node_id;
    member.role = text("gateway");
    member.incarnation = 9;
    Norikv__Internal__V1__Register message = NORIKV__INTERNAL__V1__REGISTER__INIT;
    message.member = &member;
    fake_env_deliver(ops, gossip->role, gossip->peer, NK_FRAME_REGISTER, &message.base);
    cr_assert_eq(last_response_error(gossip), NK_OK);
}

Test(gossip_role, batches_membership_changes_in_a_large_cluster)
{
    struct fixture gossip;
    open_gossip(&gossip);
    for (size_t i = 0; i < 200; i++) {
        register_gateway_of_node(&gossip, i);
    }
    tick(&gossip);
    cr_expect_eq(last_update(&gossip)->n_members, 201);
    fake_env_clear_sent(&gossip.fake);
    uint64_t due_us = 0;
    for (size_t i = 200; i < 210; i++) {
        fake_env_advance(&gossip.fake, 1);
        register_gateway_of_node(&gossip, i);
        due_us = ops->tick(gossip.role);
    }
    cr_expect_null(last_update(&gossip));

    /* The role requests a tick for the pending changes. */
    uint64_t delay_ms = (due_us - nk_mono_us(&gossip.fake.env.clock)) / NK_US_PER_MS;
    cr_expect_lt(delay_ms, 50);
    fake_env_advance(&gossip.fake, delay_ms);
    tick(&gossip);
    cr_assert_eq(fake_env_sent_count(&gossip.fake, NK_FRAME_STATE_UPDATE), 1);
    cr_expect_eq(last_update(&gossip)->n_members, 10);
    close_gossip(&gossip);
}

/* Reports a new shard every 50 ms for one second, and returns the number of published updates. */
static size_t change_shards_for_a_second(struct fixture *gossip, uint32_t *next_shard)
{
    (void)send_register(gossip, "shardhost", 9, 0);
    fake_env_clear_sent(&gossip->fake);
    for (size_t i = 0; i < 20; i++) {
        send_report_of(gossip, 9, (*next_shard)++);
        tick(gossip);
        fake_env_advance(&gossip->fake, 50);
    }
    return fake_env_sent_count(&gossip->fake, NK_FRAME_STATE_UPDATE);
}

Test(gossip_role, publishes_less_often_only_while_shards_keep_changing)
{
    struct fixture gossip;
    open_gossip(&gossip);
    uint32_t shard = 0;
    for (size_t second = 0; second < 5; second++) {
        cr_expect_eq(change_shards_for_a_second(&gossip, &shard), second < 3 ? 10 : 2, "second %zu",
                     second);
    }
    tick(&gossip);
    cr_expect_eq(last_update(&gossip)->n_shards, 9);
    fake_env_advance(&gossip.fake, 1000);
    cr_expect_eq(change_shards_for_a_second(&gossip, &shard), 10);
    close_gossip(&gossip);
}

Test(gossip_role, lease_expiry_fails_the_process_and_clears_its_leaders)
{
    struct fixture gossip;
    open_gossip(&gossip);
    (void)send_register(&gossip, "shardhost", 9, 0);
    send_report(&gossip, 9);
    tick(&gossip);
    tick_for(&gossip, GOSSIP_LEASE_MS - 1);
    cr_expect_eq(send_heartbeat(&gossip, 1000, 0), NK_OK);
    tick_for(&gossip, GOSSIP_LEASE_MS - 1);
    fake_env_clear_sent(&gossip.fake);
    tick(&gossip);
    cr_expect_null(last_update(&gossip));
    cr_expect_eq(nk_health_status(gossip.fake.context.health), NK_HEALTHY);
    fake_env_advance(&gossip.fake, 1);
    tick(&gossip);
    const update_message *update = last_update(&gossip);
    cr_assert_not_null(member_in(update, "shardhost"));
    cr_expect_eq(member_in(update, "shardhost")->state,
                 NORIKV__INTERNAL__V1__MEMBER_STATE__MEMBER_STATE_FAILED);
    cr_assert_eq(update->n_shards, 1);
    cr_expect_str_eq(update->shards[0]->leader_node, "");
    cr_expect_eq(fake_env_metric(&gossip.fake, "swim_failed_members_total"), 1);
    cr_expect_eq(nk_health_status(gossip.fake.context.health), NK_DEGRADED);

    cr_expect_eq(send_heartbeat(&gossip, 1000, 0), NK_NOT_FOUND);
    cr_expect_eq(send_register(&gossip, "shardhost", 9, 0), NK_OK);
    cr_expect_eq(fake_env_metric(&gossip.fake, "membership_flaps_total"), 1);
    fake_env_advance(&gossip.fake, 200);
    tick(&gossip);
    cr_expect_eq(nk_health_status(gossip.fake.context.health), NK_HEALTHY);
    close_gossip(&gossip);
}

Test(gossip_role, extends_leases_after_a_pause)
{
    struct fixture gossip;
    open_gossip(&gossip);
    (void)send_register(&gossip, "shardhost", 9, 0);
    tick(&gossip);
    fake_env_clear_sent(&gossip.fake);
    fake_env_advance(&gossip.fake, 10 * GOSSIP_LEASE_MS);
    tick(&gossip);
    cr_expect_null(last_update(&gossip));
    tick_for(&gossip, GOSSIP_LEASE_MS);
    tick(&gossip);
    cr_assert_not_null(last_update(&gossip));
    cr_expect_eq(member_in(last_update(&gossip), "shardhost")->state,
                 NORIKV__INTERNAL__V1__MEMBER_STATE__MEMBER_STATE_FAILED);
    close_gossip(&gossip);
}

Test(gossip_role, removed_process_stays_removed_after_a_restart)
{
    struct fixture gossip;
    open_gossip(&gossip);
    (void)send_register(&gossip, "gateway", 9, 0);
    tick(&gossip);
    tick_for(&gossip, GOSSIP_LEASE_MS);
    tick(&gossip);
    fake_env_clear_sent(&gossip.fake);
    tick_for(&gossip, GOSSIP_FORGET_AFTER_MS);
    tick(&gossip);
    const update_message *update = last_update(&gossip);
    cr_assert_not_null(update);
    cr_assert_eq(update->n_removed, 1);
    cr_expect_str_eq(update->removed[0]->role, "gateway");
    restart(&gossip);
    request_snapshot(&gossip, gossip.peer);
    tick(&gossip);
    cr_expect_null(member_in(last_update(&gossip), "gateway"));
    close_gossip(&gossip);
}

Test(gossip_role, rejects_heartbeats_and_reports_from_unregistered_processes)
{
    struct fixture gossip;
    open_gossip(&gossip);
    cr_expect_eq(send_heartbeat(&gossip, 1000, 0), NK_NOT_FOUND);
    send_report(&gossip, 9);
    cr_expect_eq(fake_env_metric(&gossip.fake, DROPPED), 1);
    (void)send_register(&gossip, "shardhost", 9, 0);
    cr_expect_eq(send_heartbeat(&gossip, 1000, 0), NK_OK);
    /* This heartbeat is addressed to a previous incarnation of gossip. */
    cr_expect_eq(send_heartbeat(&gossip, 999, 0), NK_NOT_FOUND);
    send_report(&gossip, 8);
    cr_expect_eq(fake_env_metric(&gossip.fake, DROPPED), 2);
    tick(&gossip);
    cr_expect_eq(last_update(&gossip)->n_shards, 0);
    close_gossip(&gossip);
}

Test(gossip_role, rejects_an_older_incarnation)
{
    struct fixture gossip;
    open_gossip(&gossip);
    cr_expect_eq(send_register(&gossip, "shardhost", 9, 0), NK_OK);
    cr_expect_eq(send_register(&gossip, "shardhost", 8, 0), NK_CONFLICT);
    cr_expect_eq(send_register(&gossip, "shardhost", 10, 0), NK_OK);

    /* The heartbeat carries incarnation 9, which has been replaced. */
    cr_expect_eq(send_heartbeat(&gossip, 1000, 0), NK_CONFLICT);
    close_gossip(&gossip);
}

Test(gossip_role, epoch_increases_across_restarts_when_the_clock_moves_backward)
{
    struct fixture gossip;
    open_gossip(&gossip);
    uint64_t last = 0;
    for (size_t run = 0; run < 5; run++) {
        tick(&gossip);
        cr_assert_not_null(last_update(&gossip));
        cr_expect_gt(last_update(&gossip)->epoch, last, "run %zu", run);
        last = last_update(&gossip)->epoch;
        gossip.fake.wall_ms -= 1000000;
        restart(&gossip);
    }
    close_gossip(&gossip);
}

Test(gossip_role, epoch_exceeds_observed_epochs)
{
    for (size_t by_heartbeat = 0; by_heartbeat < 2; by_heartbeat++) {
        struct fixture gossip;
        open_gossip(&gossip);
        (void)send_register(&gossip, "shardhost", 9, 0);
        tick(&gossip);
        uint64_t seen = last_update(&gossip)->epoch + 100000;
        fake_env_clear_sent(&gossip.fake);
        if (by_heartbeat == 1) {
            (void)send_heartbeat(&gossip, 1000, seen);
        } else {
            (void)send_register(&gossip, "shardhost", 9, seen);
        }
        tick(&gossip);
        cr_assert_not_null(last_update(&gossip), "case %zu", by_heartbeat);
        cr_expect_gt(last_update(&gossip)->epoch, seen, "case %zu", by_heartbeat);
        fake_env_clear_sent(&gossip.fake);

        /* An out-of-range epoch is dropped. */
        (void)send_heartbeat(&gossip, 1000, UINT64_MAX);
        tick(&gossip);
        cr_expect_null(last_update(&gossip), "case %zu", by_heartbeat);
        cr_expect_eq(fake_env_metric(&gossip.fake, DROPPED), 1);
        close_gossip(&gossip);
    }
}

/* Publishing a view before the shard reports arrive would remove the leaders from every routing
 * table. */
Test(gossip_role, waits_for_shard_reports_after_a_restart)
{
    for (size_t reconnects = 0; reconnects < 2; reconnects++) {
        struct fixture gossip;
        open_gossip(&gossip);
        (void)send_register(&gossip, "shardhost", 9, 0);
        send_report(&gossip, 9);
        tick(&gossip);
        restart(&gossip);
        request_snapshot(&gossip, gossip.peer);
        tick(&gossip);
        cr_expect_null(last_update(&gossip));
        if (reconnects == 1) {
            (void)send_register(&gossip, "shardhost", 9, 0);
            tick(&gossip);
            cr_expect_null(last_update(&gossip));
            send_report(&gossip, 9);
        } else {
            fake_env_advance(&gossip.fake, 1199);
            tick(&gossip);
            cr_expect_null(last_update(&gossip));
            fake_env_advance(&gossip.fake, 1);
        }
        tick(&gossip);
        const update_message *update = last_update(&gossip);
        cr_assert_not_null(update, "case %zu", reconnects);
        cr_expect(update->snapshot);
        cr_expect_eq(update->n_shards, reconnects, "case %zu", reconnects);
        cr_expect_not_null(member_in(update, "shardhost"));
        close_gossip(&gossip);
    }
}

Test(gossip_role, publishes_immediately_without_known_shardhosts)
{
    struct fixture gossip;
    open_gossip(&gossip);
    request_snapshot(&gossip, gossip.peer);
    tick(&gossip);
    cr_assert_not_null(last_update(&gossip));
    cr_expect(last_update(&gossip)->snapshot);
    close_gossip(&gossip);
}

Test(gossip_role, drops_and_counts_invalid_frames)
{
    struct fixture gossip;
    open_gossip(&gossip);
    tick(&gossip);
    fake_env_clear_sent(&gossip.fake);
    ops->receive(gossip.role, gossip.peer, nk_bytes_of_string("garbage"));
    ops->receive(gossip.role, gossip.peer, nk_bytes_of(NULL, 0));
    uint64_t dropped = 2;
    static const enum nk_frame_type types[] = {
        NK_FRAME_REGISTER,     NK_FRAME_HEARTBEAT,  NK_FRAME_SHARD_REPORT,
        NK_FRAME_STATE_UPDATE, NK_FRAME_REGISTERED,
    };
    for (size_t i = 0; i < NK_COUNT_OF(types); i++) {
        Norikv__Internal__V1__StateRequest empty = NORIKV__INTERNAL__V1__STATE_REQUEST__INIT;
        fake_env_deliver(ops, gossip.role, gossip.peer, types[i], &empty.base);
        cr_expect_eq(fake_env_metric(&gossip.fake, DROPPED), ++dropped, "case %zu", i);
    }

    /* The bus rejects this frame, because the process has not joined a cluster. */
    Norikv__Internal__V1__StateRequest empty = NORIKV__INTERNAL__V1__STATE_REQUEST__INIT;
    fake_env_deliver(ops, gossip.role, gossip.peer, NK_FRAME_SHARD_REQUESTS, &empty.base);
    cr_expect_eq(fake_env_metric(&gossip.fake,
                                 "norikv_bus_identity_rejections_total{reason=\"not_joined\"}"),
                 1);
    tick(&gossip);
    cr_expect_eq(gossip.fake.frame_count, 0);
    close_gossip(&gossip);
}

Test(gossip_role, limits_pending_snapshot_requests)
{
    struct fixture gossip;
    open_gossip(&gossip);
    for (nk_peer peer = 1000; peer < 1000 + NK_PEERS_MAX; peer++) {
        request_snapshot(&gossip, peer);
    }
    cr_expect_eq(fake_env_metric(&gossip.fake, DROPPED), 0);
    request_snapshot(&gossip, 999);
    cr_expect_eq(fake_env_metric(&gossip.fake, DROPPED), 1);

    /* The tick empties the queue even though the peers are not connected. */
    tick(&gossip);
    request_snapshot(&gossip, 999);
    cr_expect_eq(fake_env_metric(&gossip.fake, DROPPED), 1);
    close_gossip(&gossip);
}

Test(gossip_role, json_pages_show_the_published_view)
{
    struct fixture gossip;
    open_gossip(&gossip);
    (void)send_register(&gossip, "shardhost", 9, 0);
    send_report(&gossip, 9);
    tick(&gossip);
    struct nk_buf page = {0};
    gossip_cluster_json(gossip.role, &(struct nk_http_client){0}, &page);
    nk_buf_append_u8(&page, '\0');
    cr_expect_not_null(strstr((const char *)page.data, "\"id\":\"n1\",\"addr\":\"\","
                                                       "\"role\":\"leader\""));
    nk_buf_clear(&page);
    gossip_targets_json(gossip.role, &(struct nk_http_client){0}, &page);
    nk_buf_append_u8(&page, '\0');
    cr_expect_not_null(strstr((const char *)page.data, "{\"targets\":[\"localhost:8080\"],"
                                                       "\"labels\":{\"role\":\"gossip\","));
    nk_buf_deinit(&page);
    close_gossip(&gossip);
}

Test(gossip_role, fails_to_start_if_metadata_is_unreadable)
{
    static const struct {
        enum fake_env_call call;
        enum nk_err err;
    } cases[] = {
        {FAKE_ENV_META_GET, NK_IO}, {FAKE_ENV_META_GET, NK_CORRUPT}, {FAKE_ENV_META_LIST, NK_IO}};
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct fake_env fake;
        fake_env_open(&fake);
        /* The first metadata read comes from the bus, so the fault is injected into the second
         * read. */
        uint64_t nth = cases[i].call == FAKE_ENV_META_GET ? 2 : 1;
        fake_env_fail(&fake, cases[i].call, nth, cases[i].err);
        char memory[256];
        struct nk_text reason;
        nk_text_init(&reason, memory, sizeof memory);
        void *role = &fake;
        cr_expect_eq(ops->init(&fake.context, &role, &reason), cases[i].err, "case %zu", i);
        cr_expect_null(role, "case %zu", i);
        cr_expect_not_null(strstr(memory, "failed to read the saved state"), "case %zu", i);
        fake_env_close(&fake);
    }
}

Test(gossip_role, skips_a_corrupt_saved_registration)
{
    struct fixture gossip;
    open_gossip(&gossip);
    (void)send_register(&gossip, "gateway", 9, 0);
    tick(&gossip);
    const struct nk_meta *meta = &gossip.fake.env.meta;
    cr_assert_eq(meta->ops->put(meta->ctx, nk_bytes_of_string("member/n2/admin"),
                                nk_bytes_of_string("\xff\xff")),
                 NK_OK);
    restart(&gossip);
    cr_expect_eq(gossip.fake.log_counts[NK_LOG_WARN], 1);
    request_snapshot(&gossip, gossip.peer);
    tick(&gossip);
    cr_expect_not_null(member_in(last_update(&gossip), "gateway"));
    cr_expect_null(member_in(last_update(&gossip), "admin"));
    close_gossip(&gossip);
}

Test(gossip_role, replaces_a_corrupt_saved_epoch)
{
    struct fixture gossip;
    open_gossip(&gossip);
    (void)send_register(&gossip, "gateway", 9, 0);
    tick(&gossip);
    request_snapshot(&gossip, gossip.peer);
    tick(&gossip);
    uint64_t before = last_update(&gossip)->epoch;
    const struct nk_meta *meta = &gossip.fake.env.meta;
    cr_assert_eq(
        meta->ops->put(meta->ctx, nk_bytes_of_string("epoch"), nk_bytes_of_string("garbage")),
        NK_OK);
    restart(&gossip);
    cr_expect_eq(gossip.fake.log_counts[NK_LOG_WARN], 1);
    cr_expect_not_null(strstr(gossip.fake.log_message, "epoch"), "%s", gossip.fake.log_message);
    (void)send_register(&gossip, "gateway", 9, 0);
    tick(&gossip);
    request_snapshot(&gossip, gossip.peer);
    tick(&gossip);
    cr_expect_gt(last_update(&gossip)->epoch, before);
    close_gossip(&gossip);
}

Test(gossip_role, writes_metadata_off_the_event_loop)
{
    struct fixture gossip;
    open_gossip(&gossip);
    uint64_t by_loop = gossip.fake.loop_calls[FAKE_ENV_META_PUT];
    uint64_t puts = gossip.fake.calls[FAKE_ENV_META_PUT];
    for (uint64_t incarnation = 9; incarnation < 12; incarnation++) {
        cr_expect_eq(send_register(&gossip, "gateway", incarnation, 0), NK_OK);
        tick(&gossip);

        /* Advance past the epoch ceiling and the retention time of the failed process. */
        tick_for(&gossip, 600000);
        tick(&gossip);
    }
    cr_expect_geq(gossip.fake.calls[FAKE_ENV_META_PUT], puts + 6);
    cr_expect_geq(gossip.fake.calls[FAKE_ENV_META_REMOVE], 3);
    cr_expect_eq(gossip.fake.loop_calls[FAKE_ENV_META_PUT], by_loop);
    cr_expect_eq(gossip.fake.loop_calls[FAKE_ENV_META_REMOVE], 0);
    close_gossip(&gossip);
}

/* Gossip keeps publishing if it cannot persist the epoch ceiling, because a stale view is worse
 * than the risk of reusing an epoch after a restart. */
Test(gossip_role, keeps_publishing_after_write_errors)
{
    for (uint64_t nth = 1; nth <= 4; nth++) {
        struct fixture gossip;
        open_gossip(&gossip);
        fake_env_fail_from(&gossip.fake, FAKE_ENV_META_PUT, nth, NK_NO_SPACE);
        fake_env_fail(&gossip.fake, FAKE_ENV_META_REMOVE, 1, NK_IO);
        for (uint64_t incarnation = 9; incarnation < 12; incarnation++) {
            fake_env_clear_sent(&gossip.fake);
            cr_expect_eq(send_register(&gossip, "gateway", incarnation, 0), NK_OK);
            tick(&gossip);
            cr_assert_not_null(member_in(last_update(&gossip), "gateway"));
            cr_expect_eq(member_in(last_update(&gossip), "gateway")->incarnation, incarnation);

            /* Advance past the epoch ceiling. */
            fake_env_advance(&gossip.fake, 70000);
            tick(&gossip);
        }
        cr_expect_gt(gossip.fake.log_counts[NK_LOG_WARN], 0, "write %llu", (unsigned long long)nth);
        cr_expect_eq(nk_health_status(gossip.fake.context.health), NK_DEGRADED);
        char memory[64];
        struct nk_text reason;
        nk_text_init(&reason, memory, sizeof memory);
        cr_expect_eq(ops->fault(gossip.role, &reason), NK_OK);
        close_gossip(&gossip);
    }
}

/* A process that receives no response or snapshot repeats its request. */
Test(gossip_role, tolerates_send_errors)
{
    struct fixture gossip;
    open_gossip(&gossip);
    fake_env_fail(&gossip.fake, FAKE_ENV_NET_SEND, 1, NK_BUSY);
    Norikv__Internal__V1__Member member = NORIKV__INTERNAL__V1__MEMBER__INIT;
    member.node_id = text("n1");
    member.role = text("gateway");
    member.incarnation = 9;
    Norikv__Internal__V1__Register message = NORIKV__INTERNAL__V1__REGISTER__INIT;
    message.member = &member;
    fake_env_deliver(ops, gossip.role, gossip.peer, NK_FRAME_REGISTER, &message.base);
    cr_expect_eq(fake_env_sent_count(&gossip.fake, NK_FRAME_REGISTERED), 0);
    cr_expect_eq(send_register(&gossip, "gateway", 9, 0), NK_OK);
    request_snapshot(&gossip, gossip.peer);
    fake_env_fail(&gossip.fake, FAKE_ENV_NET_SEND, 1, NK_UNAVAILABLE);
    tick(&gossip);
    cr_expect(!last_update(&gossip)->snapshot);
    request_snapshot(&gossip, gossip.peer);
    tick(&gossip);
    cr_expect(last_update(&gossip)->snapshot);
    close_gossip(&gossip);
}

Test(gossip_role, stops_immediately_and_reports_not_ready)
{
    struct fixture gossip;
    open_gossip(&gossip);
    tick(&gossip);
    const char *reason;
    cr_expect(nk_health_ready(gossip.fake.context.health, &reason));
    cr_expect(!ops->stopped(gossip.role));
    ops->stop(gossip.role);
    cr_expect(ops->stopped(gossip.role));
    cr_expect(!nk_health_ready(gossip.fake.context.health, &reason));
    cr_expect_str_eq(reason, "stopping");
    close_gossip(&gossip);
}

struct report_case {
    uint64_t sequence;
    bool starts_full_report;

    /* The report count that the next heartbeat carries. */
    uint64_t reports;

    /* The expected value of report_missing in the response. */
    bool missing;
};

Test(gossip_role, flags_a_lost_report_until_a_full_report_arrives)
{
    static const struct report_case cases[] = {
        /* Report 4 is lost. */
        {1, true, 1, false}, {2, false, 2, false}, {3, false, 4, true},  {5, false, 5, true},
        {6, false, 6, true}, {7, true, 7, false},  {8, false, 8, false},
    };
    struct fixture gossip;
    open_gossip(&gossip);
    cr_assert_eq(send_register(&gossip, "shardhost", 9, 0), NK_OK);
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        Norikv__Internal__V1__ShardReport report = NORIKV__INTERNAL__V1__SHARD_REPORT__INIT;
        report.node_id = text("n1");
        report.incarnation = 9;
        report.sequence = cases[i].sequence;
        report.starts_full_report = cases[i].starts_full_report;
        fake_env_deliver(ops, gossip.role, gossip.peer, NK_FRAME_SHARD_REPORT, &report.base);
        Norikv__Internal__V1__Heartbeat beat = NORIKV__INTERNAL__V1__HEARTBEAT__INIT;
        beat.node_id = text("n1");
        beat.role = text("shardhost");
        beat.incarnation = 9;
        beat.publisher = gossip.fake.context.incarnation;
        beat.reports = cases[i].reports;
        fake_env_deliver(ops, gossip.role, gossip.peer, NK_FRAME_HEARTBEAT, &beat.base);
        cr_assert_eq(last_response_error(&gossip), NK_OK, "case %zu", i);
        const registered_message *response =
            (const registered_message *)fake_env_sent(&gossip.fake, NK_FRAME_REGISTERED);
        cr_expect_eq(response->report_missing, cases[i].missing, "case %zu", i);
    }
    close_gossip(&gossip);
}

static bool is_healthy(struct fixture *gossip)
{
    return nk_health_status(gossip->fake.context.health) == NK_HEALTHY;
}

Test(gossip_role, retries_saving_the_epoch)
{
    struct fixture gossip;
    fake_env_open(&gossip.fake);
    fake_env_fail_from(&gossip.fake, FAKE_ENV_META_PUT, 1, NK_NO_SPACE);
    start_role(&gossip);
    tick(&gossip);
    cr_expect(!is_healthy(&gossip));
    fake_env_advance(&gossip.fake, 1100);
    tick(&gossip);
    cr_expect(!is_healthy(&gossip));
    fake_env_clear_fault(&gossip.fake, FAKE_ENV_META_PUT);

    /* The write must be retried even though the view does not change. */
    fake_env_advance(&gossip.fake, 1100);
    tick(&gossip);
    cr_expect(is_healthy(&gossip));
    close_gossip(&gossip);
}
