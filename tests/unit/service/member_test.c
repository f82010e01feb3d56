/* Membership as every process but gossip has it.  Gossip's side is played by the test. */

#include <criterion/criterion.h>
#include <stdio.h>

#include "common/base/alloc.h"
#include "common/service/bus.h"
#include "common/service/member.h"
#include "common/service/version.h"
#include "proto/locate.h"
#include "tests/unit/fake_env/fake_env.h"

#include "telling.h"

TestSuite(service_member, .timeout = 10);

#define GOSSIP   "ipc:///data/run/gossip.bus"
#define LEASE_MS ((uint32_t)3000)

/* Member names of protobuf-c, shortened. */
typedef Norikv__Internal__V1__Register register_message;
typedef Norikv__Internal__V1__Registered registered_message;
typedef Norikv__Internal__V1__Heartbeat heartbeat_message;
typedef Norikv__Internal__V1__ShardReport report_message;

struct joining {
    struct fake_env fake;
    struct nk_member *member;
    registered_message answer; /* what gossip will say; a test may change it */
};

static void join(struct joining *joining, const char *role)
{
    fake_env_open(&joining->fake);
    struct nk_cluster_member self = {
        .node_id = "n1", .incarnation = 1000, .state = NK_MEMBER_ALIVE};
    (void)snprintf(self.role, sizeof self.role, "%s", role);
    (void)snprintf(self.bus_address, sizeof self.bus_address, "fake://bus");
    char memory[128];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    struct nk_service_context *context = &joining->fake.context;
    cr_assert_eq(nk_bus_open(context, role, &context->bus, &reason), NK_OK);
    nk_member_open(&joining->fake.context, &self, &joining->member);
    norikv__internal__v1__registered__init(&joining->answer);
    joining->answer.incarnation = 1000;
    joining->answer.lease_ms = LEASE_MS;
    joining->answer.publish_address = (char *)"ipc:///data/run/gossip.bus.out";
    joining->answer.publisher = 50;
}

static void leave(struct joining *joining)
{
    nk_member_close(&joining->member);
    nk_bus_close(&joining->fake.context.bus);
    fake_env_close(&joining->fake);
}

/* Ticks; returns in how many milliseconds it wants to be called again. */
static uint64_t tick(struct joining *joining)
{
    return (nk_member_tick(joining->member) - joining->fake.now_us) / NK_US_PER_MS;
}

static void advance(struct joining *joining, uint64_t span_ms)
{
    fake_env_advance(&joining->fake, span_ms);
    (void)nk_member_tick(joining->member);
}

static size_t sent(const struct joining *joining, enum nk_frame_type type)
{
    return fake_env_sent_count(&joining->fake, type);
}

static bool receive_from(struct joining *joining, nk_peer from, enum nk_frame_type type,
                         const ProtobufCMessage *message)
{
    struct nk_buf packed = {0};
    size_t size = protobuf_c_message_get_packed_size(message);
    (void)protobuf_c_message_pack(message, nk_buf_extend(&packed, size));
    bool taken = nk_member_receive(joining->member, from, type, nk_buf_bytes(&packed));
    nk_buf_deinit(&packed);
    return taken;
}

static nk_peer gossip_peer(const struct joining *joining, const char *address)
{
    nk_peer link = fake_env_link(&joining->fake, address);
    cr_assert_neq(link, 0, "no link to %s", address);
    return link;
}

/* Gossip answers as `answer` says. */
static void answer(struct joining *joining, enum nk_err err)
{
    joining->answer.err = (uint32_t)err;
    cr_expect(receive_from(joining, gossip_peer(joining, GOSSIP), NK_FRAME_REGISTERED,
                           &joining->answer.base));
}

static void update(struct joining *joining, struct telling *telling)
{
    cr_expect(receive_from(joining, gossip_peer(joining, GOSSIP), NK_FRAME_STATE_UPDATE,
                           &telling->message.base));
    nk_free(telling);
}

/* Registered, with the whole state (epoch 100, number `sequence`) and nothing left to say. */
static void settle(struct joining *joining, uint64_t sequence)
{
    (void)tick(joining);
    joining->answer.sequence = sequence;
    answer(joining, NK_OK);
    (void)tick(joining);
    update(joining, telling_new(joining->answer.publisher, sequence, 100, true));
    (void)tick(joining);
    fake_env_forget_sent(&joining->fake);
}

Test(service_member, it_registers_and_asks_again_until_it_is_answered)
{
    struct joining joining;
    join(&joining, "gateway");
    cr_expect_eq(tick(&joining), 100);
    cr_assert_eq(sent(&joining, NK_FRAME_REGISTER), 1);
    const register_message *message =
        (const register_message *)fake_env_sent(&joining.fake, NK_FRAME_REGISTER);
    cr_expect_str_eq(message->member->node_id, "n1");
    cr_expect_str_eq(message->member->role, "gateway");
    cr_expect_eq(message->member->incarnation, 1000);
    cr_expect_str_eq(message->member->bus_address, "fake://bus");
    cr_expect_eq(message->epoch_seen, 0);
    advance(&joining, 99);
    cr_expect_eq(sent(&joining, NK_FRAME_REGISTER), 1);
    advance(&joining, 1);
    cr_expect_eq(sent(&joining, NK_FRAME_REGISTER), 2);
    cr_expect(!nk_member_registered(joining.member));
    answer(&joining, NK_OK);
    cr_expect(nk_member_registered(joining.member));
    advance(&joining, 1);
    cr_expect_eq(sent(&joining, NK_FRAME_REGISTER), 2);
    leave(&joining);
}

Test(service_member, once_accepted_it_listens_and_asks_for_the_state_until_that_comes)
{
    struct joining joining;
    join(&joining, "gateway");
    (void)tick(&joining);
    answer(&joining, NK_OK);
    nk_peer listen = fake_env_link(&joining.fake, joining.answer.publish_address);
    cr_assert_neq(listen, 0);
    cr_expect_eq(sim_net_peer(&joining.fake.net, listen)->kind, NK_LINK_SUBSCRIBE);
    (void)tick(&joining);
    cr_expect_eq(sent(&joining, NK_FRAME_STATE_REQUEST), 1);
    cr_expect_eq(sent(&joining, NK_FRAME_SHARD_REPORT), 0); /* only shardhosts have something */
    advance(&joining, 99);
    cr_expect_eq(sent(&joining, NK_FRAME_STATE_REQUEST), 1);
    advance(&joining, 1);
    cr_expect_eq(sent(&joining, NK_FRAME_STATE_REQUEST), 2);
    uint64_t generation = nk_member_generation(joining.member);
    struct telling *telling = telling_new(50, 1, 100, true);
    (void)telling_member(telling, "n2", "shardhost");
    update(&joining, telling);
    cr_expect_gt(nk_member_generation(joining.member), generation);
    cr_expect_not_null(nk_cluster_member(nk_member_cluster(joining.member), "n2", "shardhost"));
    advance(&joining, 500);
    cr_expect_eq(sent(&joining, NK_FRAME_STATE_REQUEST), 2);
    leave(&joining);
}

Test(service_member, heartbeats_begin_close_together_and_end_at_a_third_of_the_lease)
{
    static const uint64_t distances_ms[] = {25, 25, 50, 100, 200, 400, 800, 1000, 1000};
    struct joining joining;
    join(&joining, "gateway");
    (void)tick(&joining);
    answer(&joining, NK_OK);
    update(&joining, telling_new(50, 1, 100, true));
    for (size_t i = 0; i < NK_COUNT_OF(distances_ms); i++) {
        (void)tick(&joining);
        advance(&joining, distances_ms[i] - 1);
        cr_expect_eq(sent(&joining, NK_FRAME_HEARTBEAT), i, "beat %zu", i);
        advance(&joining, 1);
        cr_expect_eq(sent(&joining, NK_FRAME_HEARTBEAT), i + 1, "beat %zu", i);
        answer(&joining, NK_OK);
    }
    const heartbeat_message *beat =
        (const heartbeat_message *)fake_env_sent(&joining.fake, NK_FRAME_HEARTBEAT);
    cr_expect_str_eq(beat->node_id, "n1");
    cr_expect_eq(beat->incarnation, 1000);
    cr_expect_eq(beat->publisher, 50);
    cr_expect_eq(beat->epoch_seen, 100);
    leave(&joining);
}

Test(service_member, without_an_answer_within_the_lease_it_registers_anew)
{
    struct joining joining;
    join(&joining, "gateway");
    settle(&joining, 1);
    advance(&joining, LEASE_MS - 1);
    cr_expect(nk_member_registered(joining.member));
    cr_expect_eq(sent(&joining, NK_FRAME_REGISTER), 0);
    advance(&joining, 1);
    cr_expect(!nk_member_registered(joining.member));
    cr_expect_eq(sent(&joining, NK_FRAME_REGISTER), 1);
    leave(&joining);
}

/* ---- Gossip elsewhere ---- */

#define ELSEWHERE "tcp://10.0.0.9:4711"

/* The seeds as the test plays them: one process answers questions if `answers`. */
struct seeds {
    bool unresolvable;
    bool looked_up;
    bool answers;
    struct nk_endpoint from;
    uint8_t answer[NK_LOCATE_BYTES];
    bool answered;
};

static enum nk_err look_up(void *ctx, const char *const *addresses, size_t count)
{
    struct seeds *seeds = ctx;
    cr_expect_eq(count, 1);
    cr_expect_str_eq(addresses[0], "seed:7447");
    seeds->looked_up = true;
    return NK_OK;
}

static bool found(void *ctx, struct nk_endpoint *out_endpoints, size_t capacity, size_t *out_count)
{
    struct seeds *seeds = ctx;
    cr_assert_geq(capacity, 1);
    out_endpoints[0] = seeds->from;
    *out_count = !seeds->unresolvable;
    bool had = seeds->looked_up;
    seeds->looked_up = false;
    return had;
}

static void send_datagram(void *ctx, const struct nk_endpoint *to, struct nk_bytes datagram)
{
    static const struct nk_endpoint asker = {{[10] = 0xff, 0xff, 10, 0, 0, 5}, 999};
    struct seeds *seeds = ctx;
    if (!nk_endpoint_equal(to, &seeds->from)) {
        cr_expect(seeds->unresolvable, "only a remembered address may differ from the seed");
        return;
    }
    seeds->answered = seeds->answers && nk_locate_answer(datagram, &asker, 4711, seeds->answer);
}

static bool receive_datagram(void *ctx, struct nk_endpoint *out_from, uint8_t *out_data,
                             size_t capacity, size_t *out_size)
{
    struct seeds *seeds = ctx;
    cr_assert_geq(capacity, NK_LOCATE_BYTES);
    bool had = seeds->answered;
    *out_from = seeds->from;
    memcpy(out_data, seeds->answer, NK_LOCATE_BYTES);
    *out_size = NK_LOCATE_BYTES;
    seeds->answered = false;
    return had;
}

static void give_seeds(struct joining *joining, struct seeds *seeds)
{
    static const char *const names[] = {"seed:7447"};
    static const struct nk_udp_ops ops = {
        .send = send_datagram, .receive = receive_datagram, .look_up = look_up, .found = found};
    joining->fake.config.cluster.seed_nodes = (struct nk_config_list){names, 1};
    joining->fake.env.udp = (struct nk_udp){&ops, seeds};
    *seeds = (struct seeds){.answers = true, .from = {{[10] = 0xff, 0xff, 10, 0, 0, 9}, 7447}};
}

Test(service_member, without_gossip_on_its_data_dir_it_asks_at_the_seeds)
{
    struct joining joining;
    struct seeds seeds;
    join(&joining, "shardhost");
    give_seeds(&joining, &seeds);
    advance(&joining, 999);
    cr_expect_neq(fake_env_link(&joining.fake, GOSSIP), 0);
    cr_expect_not(seeds.looked_up);
    for (size_t i = 0; i < 4; i++) {
        advance(&joining, 1);
    }
    cr_expect_eq(fake_env_link(&joining.fake, GOSSIP), 0);
    cr_expect_neq(fake_env_link(&joining.fake, ELSEWHERE), 0);
    cr_expect_eq(fake_env_link_count(&joining.fake), 1);
    leave(&joining);
}

/* It tells the address by which gossip sees it, and takes the processes that gossip knows by their
 * sockets for those at gossip's address. */
Test(service_member, registered_elsewhere_it_uses_addresses_of_the_network)
{
    struct joining joining;
    struct seeds seeds;
    join(&joining, "shardhost");
    struct nk_cluster_member self = *nk_member_self(joining.member);
    self.bus_port = 5000;
    nk_member_change(joining.member, &self);
    give_seeds(&joining, &seeds);
    for (size_t i = 0; i < 5; i++) {
        advance(&joining, i == 0 ? 1000 : 1);
    }
    const register_message *message =
        (const register_message *)fake_env_sent(&joining.fake, NK_FRAME_REGISTER);
    cr_expect_str_eq(message->member->bus_address, "tcp://10.0.0.5:5000");
    nk_peer gossip = gossip_peer(&joining, ELSEWHERE);
    joining.answer.revision = 1;
    cr_expect(receive_from(&joining, gossip, NK_FRAME_REGISTERED, &joining.answer.base));
    struct telling *telling = telling_new(joining.answer.publisher, 1, 100, true);
    (void)telling_member(telling, "n2", "shardhost");
    telling->members[0].bus_address = (char *)"ipc:///data/run/shardhost.bus";
    telling->members[0].bus_port = 6000;
    cr_expect(receive_from(&joining, gossip, NK_FRAME_STATE_UPDATE, &telling->message.base));
    nk_free(telling);
    cr_expect_str_eq(
        nk_cluster_member(nk_member_cluster(joining.member), "n2", "shardhost")->bus_address,
        "tcp://10.0.0.9:6000");
    leave(&joining);
}

Test(service_member, a_standalone_process_finds_a_remembered_gossip_process_without_its_seeds)
{
    struct joining joining;
    struct seeds seeds;
    join(&joining, "gateway");
    give_seeds(&joining, &seeds);
    for (size_t i = 0; i < 5; i++) {
        advance(&joining, i == 0 ? 1000 : 1);
    }
    nk_peer gossip = gossip_peer(&joining, ELSEWHERE);
    cr_expect(receive_from(&joining, gossip, NK_FRAME_REGISTERED, &joining.answer.base));
    struct nk_endpoint other = {{[10] = 0xff, 0xff, 10, 0, 0, 10}, 7447};
    struct telling *telling = telling_new(joining.answer.publisher, 1, 100, true);
    (void)telling_member(telling, "n2", "gossip");
    telling->members[0].gossip_ip = (ProtobufCBinaryData){sizeof other.ip, other.ip};
    telling->members[0].gossip_port = other.port;
    cr_expect(receive_from(&joining, gossip, NK_FRAME_STATE_UPDATE, &telling->message.base));
    nk_free(telling);
    seeds.unresolvable = true;
    seeds.from = other;
    for (size_t i = 0; i < 5; i++) {
        advance(&joining, i == 0 ? LEASE_MS : 1);
    }
    cr_expect_neq(fake_env_link(&joining.fake, "tcp://10.0.0.10:4711"), 0);
    leave(&joining);
}

Test(service_member, a_gateway_joins_the_cluster_of_its_gossip_process_and_ignores_other_clusters)
{
    struct joining joining;
    join(&joining, "gateway");
    settle(&joining, 1);
    const struct nk_bus *bus = joining.fake.context.bus;
    uint8_t ours[NK_CLUSTER_ID_BYTES] = {1};
    uint8_t theirs[NK_CLUSTER_ID_BYTES] = {2};
    /* Gossip has not joined a cluster in the first update, which lists a foreign shardhost. */
    for (uint64_t i = 0; i < 3; i++) {
        struct telling *telling = telling_new(joining.answer.publisher, 2 + i, 101 + i, true);
        (void)telling_member(telling, "n1", "gossip");
        (void)telling_member(telling, "other", "shardhost");
        telling->members[0].incarnation = joining.answer.publisher;
        telling->members[0].version = nk_version_own();
        telling->members[0].cluster_id = (ProtobufCBinaryData){i > 0 ? sizeof ours : 0, ours};
        telling->members[1].cluster_id = (ProtobufCBinaryData){sizeof theirs, theirs};
        update(&joining, telling);
        cr_expect_eq(nk_bus_has_cluster(bus), i > 0);
    }
    cr_expect_arr_eq(nk_bus_cluster_id(bus), ours, sizeof ours);
    cr_expect_null(nk_cluster_member(nk_member_cluster(joining.member), "other", "shardhost"));
    leave(&joining);
}

Test(service_member, when_its_gossip_dies_it_goes_to_another_one)
{
    struct joining joining;
    struct seeds seeds;
    join(&joining, "gateway");
    settle(&joining, 1);
    give_seeds(&joining, &seeds);
    for (size_t i = 0; i < 5; i++) {
        advance(&joining, i == 0 ? LEASE_MS : 1);
    }
    cr_expect_neq(fake_env_link(&joining.fake, ELSEWHERE), 0);
    const register_message *message =
        (const register_message *)fake_env_sent(&joining.fake, NK_FRAME_REGISTER);
    cr_expect_eq(message->epoch_seen, 100); /* what the new one says must be above it */
    seeds.answers = false;
    fake_env_advance(&joining.fake, 1000);
    (void)tick(&joining); /* that one is silent, too */
    cr_expect_neq(fake_env_link(&joining.fake, GOSSIP), 0);
    leave(&joining);
}

Test(service_member, a_link_that_cannot_be_opened_is_tried_again)
{
    for (uint64_t failing = 1; failing <= 3; failing++) {
        struct joining joining;
        join(&joining, "gateway");
        fake_env_fail_from(&joining.fake, FAKE_ENV_NET_OPEN, 1, NK_BUSY);
        for (uint64_t i = 0; i < failing; i++) {
            cr_expect_eq(tick(&joining), 100);
            cr_expect_eq(joining.fake.frame_count, 0);
            fake_env_advance(&joining.fake, 100);
        }
        fake_env_mend(&joining.fake, FAKE_ENV_NET_OPEN);
        (void)tick(&joining);
        cr_expect_eq(sent(&joining, NK_FRAME_REGISTER), 1);
        leave(&joining);
    }
}

Test(service_member, without_a_subscription_the_state_comes_by_asking)
{
    struct joining joining;
    join(&joining, "gateway");
    (void)tick(&joining);
    fake_env_fail(&joining.fake, FAKE_ENV_NET_OPEN, 1, NK_BUSY);
    answer(&joining, NK_OK);
    cr_expect(nk_member_registered(joining.member));
    cr_expect_eq(nk_member_dropped(joining.member), 1);
    update(&joining, telling_new(50, 1, 100, true));
    /* The next answer opens the subscription. */
    answer(&joining, NK_OK);
    cr_expect_neq(fake_env_link(&joining.fake, joining.answer.publish_address), 0);
    leave(&joining);
}

/* The whole conversation with the 1st, 2nd, 3rd ... frame not handed over: nothing of it is lost
 * for good. */
Test(service_member, whatever_frame_is_refused_everything_is_said_in_the_end)
{
    for (uint64_t nth = 1; nth <= 12; nth++) {
        struct joining joining;
        join(&joining, "shardhost");
        struct nk_cluster_shard shard = {.shard = 4, .term = 2, .leader_node = "n1"};
        nk_member_report_shard(joining.member, &shard);
        fake_env_fail(&joining.fake, FAKE_ENV_NET_SEND, nth,
                      nth % 2 == 0 ? NK_BUSY : NK_UNAVAILABLE);
        bool reported = false;
        size_t seen = 0;
        for (size_t round = 0; round < 200; round++) {
            (void)tick(&joining);
            for (; seen < joining.fake.frame_count; seen++) {
                const struct fake_env_frame *frame = &joining.fake.frames[seen];
                const ProtobufCMessage *message = fake_env_message(&joining.fake, frame);
                if (frame->type == NK_FRAME_REGISTER || frame->type == NK_FRAME_HEARTBEAT) {
                    answer(&joining, NK_OK);
                } else if (frame->type == NK_FRAME_STATE_REQUEST) {
                    update(&joining, telling_new(50, 1, 100, true));
                } else {
                    reported |= ((const report_message *)message)->n_shards == 1;
                }
            }
            fake_env_advance(&joining.fake, 50);
        }
        cr_expect(nk_member_registered(joining.member), "frame %llu", (unsigned long long)nth);
        cr_expect(reported, "frame %llu", (unsigned long long)nth);
        cr_expect_eq(nk_cluster_epoch(nk_member_cluster(joining.member)), 100, "frame %llu",
                     (unsigned long long)nth);
        cr_expect_eq(nk_member_fault(joining.member), NK_OK);
        leave(&joining);
    }
}

Test(service_member, gossip_that_does_not_know_it_hears_everything_again)
{
    static const struct {
        enum nk_err err;
        uint64_t publisher;
    } cases[] = {
        {NK_NOT_FOUND, 50}, /* it has forgotten us */
        {NK_OK, 51},        /* it was started anew */
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct joining joining;
        join(&joining, "shardhost");
        struct nk_cluster_shard shard = {.shard = 4, .term = 2, .leader_node = "n1"};
        nk_member_report_shard(joining.member, &shard);
        settle(&joining, 1);
        advance(&joining, 25);
        joining.answer.publisher = cases[i].publisher;
        answer(&joining, cases[i].err);
        (void)tick(&joining);
        if (cases[i].err == NK_NOT_FOUND) {
            cr_expect_eq(sent(&joining, NK_FRAME_REGISTER), 1, "case %zu", i);
            cr_expect_eq(sent(&joining, NK_FRAME_SHARD_REPORT), 0, "case %zu", i);
            answer(&joining, NK_OK);
            (void)tick(&joining);
        }
        cr_expect_eq(sent(&joining, NK_FRAME_STATE_REQUEST), 1, "case %zu", i);
        const report_message *report =
            (const report_message *)fake_env_sent(&joining.fake, NK_FRAME_SHARD_REPORT);
        cr_assert_not_null(report, "case %zu", i);
        cr_assert_eq(report->n_shards, 1, "case %zu", i);
        cr_expect_eq(report->shards[0]->shard, 4, "case %zu", i);
        leave(&joining);
    }
}

Test(service_member, a_refusal_for_another_reason_is_tried_again_after_a_second)
{
    struct joining joining;
    join(&joining, "gateway");
    (void)tick(&joining);
    answer(&joining, NK_BUSY);
    advance(&joining, 999);
    cr_expect_eq(sent(&joining, NK_FRAME_REGISTER), 1);
    advance(&joining, 1);
    cr_expect_eq(sent(&joining, NK_FRAME_REGISTER), 2);
    cr_expect_eq(nk_member_fault(joining.member), NK_OK);
    leave(&joining);
}

Test(service_member, a_conflict_ends_the_process_only_when_the_other_outlives_its_lease)
{
    struct joining joining;
    join(&joining, "gateway");
    (void)tick(&joining);
    answer(&joining, NK_CONFLICT); /* it may be our own predecessor */
    cr_expect_eq(nk_member_fault(joining.member), NK_OK);
    advance(&joining, 3 * LEASE_MS); /* gossip stands still, and so does that lease */
    for (size_t ms = 0; ms < 2 * LEASE_MS; ms++) {
        answer(&joining, NK_CONFLICT);
        cr_assert_eq(nk_member_fault(joining.member), NK_OK);
        advance(&joining, 1);
    }
    answer(&joining, NK_CONFLICT);
    cr_expect_eq(nk_member_fault(joining.member), NK_CONFLICT);
    leave(&joining);
}

Test(service_member, a_conflict_that_goes_away_is_forgotten)
{
    struct joining joining;
    join(&joining, "gateway");
    (void)tick(&joining);
    answer(&joining, NK_CONFLICT);
    advance(&joining, LEASE_MS);
    answer(&joining, NK_OK);
    cr_expect(nk_member_registered(joining.member));
    cr_expect_eq(nk_member_fault(joining.member), NK_OK);
    leave(&joining);
}

Test(service_member, once_accepted_a_conflict_means_that_a_newer_one_lives)
{
    struct joining joining;
    join(&joining, "gateway");
    settle(&joining, 1);
    advance(&joining, 25);
    answer(&joining, NK_CONFLICT);
    cr_expect_eq(nk_member_fault(joining.member), NK_CONFLICT);
    leave(&joining);
}

Test(service_member, a_missed_update_is_noticed_and_the_whole_state_asked_for)
{
    struct joining joining;
    join(&joining, "gateway");
    settle(&joining, 5);
    update(&joining, telling_new(50, 6, 101, false));
    (void)tick(&joining);
    cr_expect_eq(sent(&joining, NK_FRAME_STATE_REQUEST), 0);
    update(&joining, telling_new(50, 8, 103, false)); /* 7 is missing */
    (void)tick(&joining);
    cr_expect_eq(sent(&joining, NK_FRAME_STATE_REQUEST), 1);
    cr_expect_eq(nk_cluster_sequence(nk_member_cluster(joining.member)), 6);
    update(&joining, telling_new(50, 8, 103, true));
    advance(&joining, 24);
    cr_expect_eq(sent(&joining, NK_FRAME_STATE_REQUEST), 1);
    joining.answer.sequence = 9; /* told by the answer to a heartbeat */
    answer(&joining, NK_OK);
    update(&joining, telling_new(50, 8, 103, true));
    (void)tick(&joining);
    cr_expect_eq(sent(&joining, NK_FRAME_STATE_REQUEST), 2);
    leave(&joining);
}

/* The last update for a long time got lost: nothing but the answers to heartbeats tells of it. */
Test(service_member, an_update_that_nothing_follows_is_missed_by_the_next_answer)
{
    struct joining joining;
    join(&joining, "gateway");
    settle(&joining, 5);
    joining.answer.sequence = 6;
    answer(&joining, NK_OK);
    (void)tick(&joining);
    cr_expect_eq(sent(&joining, NK_FRAME_STATE_REQUEST), 1);
    update(&joining, telling_new(50, 6, 101, true));
    answer(&joining, NK_OK);
    advance(&joining, 200);
    cr_expect_eq(sent(&joining, NK_FRAME_STATE_REQUEST), 1);
    leave(&joining);
}

/* A publisher that has not heard of our epoch yet: everything it says counts as old. */
Test(service_member, a_publisher_with_an_old_epoch_is_told_ours_and_asked_again)
{
    struct joining joining;
    join(&joining, "gateway");
    settle(&joining, 5);
    joining.answer.publisher = 51;
    joining.answer.sequence = 1;
    answer(&joining, NK_OK);
    (void)tick(&joining);
    fake_env_forget_sent(&joining.fake);
    update(&joining, telling_new(51, 1, 99, true));
    cr_expect_eq(nk_cluster_publisher(nk_member_cluster(joining.member)), 50);
    (void)tick(&joining);
    const heartbeat_message *beat =
        (const heartbeat_message *)fake_env_sent(&joining.fake, NK_FRAME_HEARTBEAT);
    cr_assert_not_null(beat);
    cr_expect_eq(beat->epoch_seen, 100);
    advance(&joining, 100);
    cr_expect_geq(sent(&joining, NK_FRAME_STATE_REQUEST), 1);
    update(&joining, telling_new(51, 2, 101, true));
    cr_expect_eq(nk_cluster_publisher(nk_member_cluster(joining.member)), 51);
    leave(&joining);
}

Test(service_member, an_update_of_a_publisher_that_did_not_accept_it_makes_it_register)
{
    struct joining joining;
    join(&joining, "gateway");
    settle(&joining, 5);
    update(&joining, telling_new(51, 1, 101, false));
    (void)tick(&joining);
    cr_expect_eq(sent(&joining, NK_FRAME_REGISTER), 1);
    leave(&joining);
}

Test(service_member, frames_that_make_no_sense_are_counted_and_change_nothing)
{
    struct joining joining;
    join(&joining, "gateway");
    settle(&joining, 5);
    nk_peer gossip = gossip_peer(&joining, GOSSIP);
    nk_peer listen = gossip_peer(&joining, joining.answer.publish_address);
    nk_peer stranger = fake_env_partner(&joining.fake);
    uint64_t dropped = nk_member_dropped(joining.member);
    uint64_t generation = nk_member_generation(joining.member);
    registered_message foreign = joining.answer;
    foreign.incarnation = 999;
    registered_message hasty = joining.answer;
    hasty.lease_ms = 99;
    registered_message lazy = joining.answer;
    lazy.lease_ms = 600001;
    registered_message no_publisher = joining.answer;
    no_publisher.publisher = 0;
    const struct {
        nk_peer from;
        const registered_message *message;
    } cases[] = {
        {stranger, &joining.answer},
        {listen, &joining.answer},
        {gossip, &foreign},
        {gossip, &hasty},
        {gossip, &lazy},
        {gossip, &no_publisher},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        cr_expect(
            receive_from(&joining, cases[i].from, NK_FRAME_REGISTERED, &cases[i].message->base),
            "case %zu", i);
        cr_expect_eq(nk_member_dropped(joining.member), ++dropped, "case %zu", i);
    }
    cr_expect(nk_member_receive(joining.member, gossip, NK_FRAME_STATE_UPDATE,
                                nk_bytes_of_string("\xff")));
    cr_expect_eq(nk_member_dropped(joining.member), ++dropped);
    struct telling *telling = telling_new(50, 6, 101, false);
    telling_member(telling, "n2", "shardhost")->incarnation = 0;
    update(&joining, telling);
    cr_expect_eq(nk_member_dropped(joining.member), ++dropped);
    cr_expect_eq(fake_env_metric(&joining.fake, "norikv_member_frames_dropped_total"), dropped);
    cr_expect_eq(nk_member_generation(joining.member), generation);
    cr_expect(nk_member_registered(joining.member));
    cr_expect(
        !nk_member_receive(joining.member, gossip, NK_FRAME_SHARD_REPLIES, nk_bytes_of(NULL, 0)));
    leave(&joining);
}

Test(service_member, deltas_come_by_the_subscription_too)
{
    struct joining joining;
    join(&joining, "gateway");
    settle(&joining, 5);
    struct telling *telling = telling_new(50, 6, 101, false);
    (void)telling_member(telling, "n2", "shardhost");
    cr_expect(receive_from(&joining, gossip_peer(&joining, joining.answer.publish_address),
                           NK_FRAME_STATE_UPDATE, &telling->message.base));
    nk_free(telling);
    cr_expect_not_null(nk_cluster_member(nk_member_cluster(joining.member), "n2", "shardhost"));
    leave(&joining);
}

Test(service_member, a_new_publish_address_replaces_the_former_subscription)
{
    struct joining joining;
    join(&joining, "gateway");
    settle(&joining, 5);
    joining.answer.publish_address = (char *)"tcp://g:9";
    answer(&joining, NK_OK);
    cr_expect_neq(fake_env_link(&joining.fake, "tcp://g:9"), 0);
    cr_expect_eq(fake_env_link(&joining.fake, "ipc:///data/run/gossip.bus.out"), 0);
    size_t links = fake_env_link_count(&joining.fake);
    answer(&joining, NK_OK);
    cr_expect_eq(fake_env_link_count(&joining.fake), links); /* the same again: nothing to do */
    leave(&joining);
}

Test(service_member, a_shardhost_reports_even_if_it_has_no_shards)
{
    struct joining joining;
    join(&joining, "shardhost");
    (void)tick(&joining);
    answer(&joining, NK_OK);
    (void)tick(&joining);
    cr_assert_eq(sent(&joining, NK_FRAME_SHARD_REPORT), 1);
    const report_message *report =
        (const report_message *)fake_env_sent(&joining.fake, NK_FRAME_SHARD_REPORT);
    cr_expect_eq(report->n_shards, 0);
    cr_expect_eq(report->incarnation, 1000);
    leave(&joining);
}

Test(service_member, reports_wait_for_the_registration_and_travel_in_batches)
{
    struct joining joining;
    join(&joining, "shardhost");
    for (uint32_t i = 0; i < 600; i++) {
        struct nk_cluster_shard shard = {.shard = i, .term = 1, .leader_node = "n1"};
        nk_member_report_shard(joining.member, &shard);
    }
    (void)tick(&joining);
    cr_expect_eq(sent(&joining, NK_FRAME_SHARD_REPORT), 0);
    answer(&joining, NK_OK);
    (void)tick(&joining);
    static const size_t sizes[] = {256, 256, 88};
    size_t batch = 0;
    for (size_t i = 0; i < joining.fake.frame_count; i++) {
        const struct fake_env_frame *frame = &joining.fake.frames[i];
        if (frame->type == NK_FRAME_SHARD_REPORT) {
            const report_message *report =
                (const report_message *)fake_env_message(&joining.fake, frame);
            cr_assert_lt(batch, NK_COUNT_OF(sizes));
            cr_expect_eq(report->n_shards, sizes[batch], "batch %zu", batch);
            batch++;
        }
    }
    cr_expect_eq(batch, NK_COUNT_OF(sizes));
    leave(&joining);
}

Test(service_member, of_a_shard_that_changed_twice_only_the_newest_is_told)
{
    struct joining joining;
    join(&joining, "shardhost");
    settle(&joining, 5);
    struct nk_cluster_shard shard = {.shard = 4, .term = 2};
    nk_member_report_shard(joining.member, &shard);
    shard.term = 3;
    nk_member_report_shard(joining.member, &shard);
    (void)tick(&joining);
    cr_assert_eq(sent(&joining, NK_FRAME_SHARD_REPORT), 1);
    const report_message *report =
        (const report_message *)fake_env_sent(&joining.fake, NK_FRAME_SHARD_REPORT);
    cr_assert_eq(report->n_shards, 1);
    cr_expect_eq(report->shards[0]->term, 3);
    (void)tick(&joining);
    cr_expect_eq(sent(&joining, NK_FRAME_SHARD_REPORT), 1);
    leave(&joining);
}

Test(service_member, closing_nothing_is_allowed)
{
    struct nk_member *nothing = NULL;
    nk_member_close(&nothing);
    nk_member_close(NULL);
}

/* Reports are not answered: gossip says in its answers to heartbeats that one of them is missing.
 */
Test(service_member, after_a_lost_report_everything_is_reported_again)
{
    struct joining joining;
    join(&joining, "shardhost");
    struct nk_cluster_shard shard = {.shard = 1, .term = 1};
    nk_member_report_shard(joining.member, &shard);
    settle(&joining, 1);
    shard.shard = 2;
    nk_member_report_shard(joining.member, &shard);
    (void)tick(&joining);
    const report_message *report =
        (const report_message *)fake_env_sent(&joining.fake, NK_FRAME_SHARD_REPORT);
    cr_assert_not_null(report);
    cr_expect_eq(report->sequence, 2);
    cr_expect(!report->first_of_all);
    advance(&joining, 25);
    const heartbeat_message *beat =
        (const heartbeat_message *)fake_env_sent(&joining.fake, NK_FRAME_HEARTBEAT);
    cr_assert_not_null(beat);
    cr_expect_eq(beat->reports, 2);
    fake_env_forget_sent(&joining.fake);
    answer(&joining, NK_OK);
    (void)tick(&joining);
    cr_expect_eq(sent(&joining, NK_FRAME_SHARD_REPORT), 0);
    joining.answer.report_missing = true;
    answer(&joining, NK_OK);
    (void)tick(&joining);
    report = (const report_message *)fake_env_sent(&joining.fake, NK_FRAME_SHARD_REPORT);
    cr_assert_not_null(report);
    cr_expect_eq(report->n_shards, 2);
    cr_expect_eq(report->sequence, 3);
    cr_expect(report->first_of_all);
    leave(&joining);
}
