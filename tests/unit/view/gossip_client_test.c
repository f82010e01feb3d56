/* Tests the gossip client. The test acts as the gossip process. */

#include <criterion/criterion.h>
#include <stdio.h>

#include "common/base/alloc.h"
#include "common/bus/bus.h"
#include "common/view/gossip_client.h"
#include "common/service/version.h"
#include "proto/locate.h"
#include "tests/unit/fake_env/fake_env.h"

#include "update_builder.h"

TestSuite(gossip_client, .timeout = 10);

#define GOSSIP   "ipc://run/gossip.bus"
#define LEASE_MS ((uint32_t)3000)

/* Short aliases for the protobuf-c message types. */
typedef Norikv__Internal__V1__Register register_message;
typedef Norikv__Internal__V1__Registered registered_message;
typedef Norikv__Internal__V1__Heartbeat heartbeat_message;
typedef Norikv__Internal__V1__ShardReport report_message;

struct fixture {
    struct fake_env fake;
    struct nk_gossip_client *gossip_client;

    /* The response that gossip will send. Tests may modify it. */
    registered_message response;
};

static void set_up(struct fixture *fixture, const char *role)
{
    fake_env_open(&fixture->fake);
    struct nk_cluster_member self = {
        .node_id = "n1", .incarnation = 1000, .state = NK_MEMBER_ALIVE};
    (void)snprintf(self.role, sizeof self.role, "%s", role);
    (void)snprintf(self.bus_address, sizeof self.bus_address, "fake://bus");
    char memory[128];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    struct nk_service_context *context = &fixture->fake.context;
    cr_assert_eq(nk_bus_open(context, role, &context->bus, &reason), NK_OK);
    nk_gossip_client_open(&fixture->fake.context, &self, &fixture->gossip_client);
    norikv__internal__v1__registered__init(&fixture->response);
    fixture->response.incarnation = 1000;
    fixture->response.lease_ms = LEASE_MS;
    fixture->response.publish_address = (char *)"ipc://run/gossip.bus.out";
    fixture->response.publisher = 50;
}

static void tear_down(struct fixture *fixture)
{
    nk_gossip_client_close(&fixture->gossip_client);
    nk_bus_close(&fixture->fake.context.bus);
    fake_env_close(&fixture->fake);
}

/* Ticks the client and returns the delay until its next tick, in milliseconds. */
static uint64_t tick(struct fixture *fixture)
{
    return (nk_gossip_client_tick(fixture->gossip_client) - fixture->fake.now_us) / NK_US_PER_MS;
}

static void advance(struct fixture *fixture, uint64_t span_ms)
{
    fake_env_advance(&fixture->fake, span_ms);
    (void)nk_gossip_client_tick(fixture->gossip_client);
}

static size_t sent(const struct fixture *fixture, enum nk_frame_type type)
{
    return fake_env_sent_count(&fixture->fake, type);
}

static bool receive_from(struct fixture *fixture, nk_peer from, enum nk_frame_type type,
                         const ProtobufCMessage *message)
{
    struct nk_buf packed = {0};
    size_t size = protobuf_c_message_get_packed_size(message);
    (void)protobuf_c_message_pack(message, nk_buf_extend(&packed, size));
    bool handled =
        nk_gossip_client_receive(fixture->gossip_client, from, type, nk_buf_bytes(&packed));
    nk_buf_deinit(&packed);
    return handled;
}

static nk_peer gossip_peer(const struct fixture *fixture, const char *address)
{
    nk_peer link = fake_env_link(&fixture->fake, address);
    cr_assert_neq(link, 0, "no link to %s", address);
    return link;
}

/* Delivers the prepared response from gossip with the given result. */
static void respond(struct fixture *fixture, enum nk_err err)
{
    fixture->response.err = (uint32_t)err;
    cr_expect(receive_from(fixture, gossip_peer(fixture, GOSSIP), NK_FRAME_REGISTERED,
                           &fixture->response.base));
}

static void update(struct fixture *fixture, struct update_builder *builder)
{
    cr_expect(receive_from(fixture, gossip_peer(fixture, GOSSIP), NK_FRAME_STATE_UPDATE,
                           &builder->message.base));
    nk_free(builder);
}

/* Completes registration and delivers a snapshot at epoch 100, leaving nothing to send. */
static void complete_registration(struct fixture *fixture, uint64_t sequence)
{
    (void)tick(fixture);
    fixture->response.sequence = sequence;
    respond(fixture, NK_OK);
    (void)tick(fixture);
    update(fixture, update_builder_new(fixture->response.publisher, sequence, 100, true));
    (void)tick(fixture);
    fake_env_clear_sent(&fixture->fake);
}

Test(gossip_client, retries_registration_until_accepted)
{
    struct fixture fixture;
    set_up(&fixture, "gateway");
    cr_expect_eq(tick(&fixture), 100);
    cr_assert_eq(sent(&fixture, NK_FRAME_REGISTER), 1);
    const register_message *message =
        (const register_message *)fake_env_sent(&fixture.fake, NK_FRAME_REGISTER);
    cr_expect_str_eq(message->member->node_id, "n1");
    cr_expect_str_eq(message->member->role, "gateway");
    cr_expect_eq(message->member->incarnation, 1000);
    cr_expect_str_eq(message->member->bus_address, "fake://bus");
    cr_expect_eq(message->epoch_seen, 0);
    advance(&fixture, 99);
    cr_expect_eq(sent(&fixture, NK_FRAME_REGISTER), 1);
    advance(&fixture, 1);
    cr_expect_eq(sent(&fixture, NK_FRAME_REGISTER), 2);
    cr_expect(!nk_gossip_client_registered(fixture.gossip_client));
    respond(&fixture, NK_OK);
    cr_expect(nk_gossip_client_registered(fixture.gossip_client));
    advance(&fixture, 1);
    cr_expect_eq(sent(&fixture, NK_FRAME_REGISTER), 2);
    tear_down(&fixture);
}

Test(gossip_client, backs_off_from_a_short_delay_while_the_link_is_connecting)
{
    struct fixture fixture;
    set_up(&fixture, "shardhost");
    fake_env_fail_from(&fixture.fake, FAKE_ENV_NET_SEND, 1, NK_UNAVAILABLE);
    static const uint64_t delays_ms[] = {2, 4, 8, 16, 32, 64, 100, 100};
    for (size_t i = 0; i < NK_COUNT_OF(delays_ms); i++) {
        cr_expect_eq(tick(&fixture), delays_ms[i]);
        fake_env_advance(&fixture.fake, delays_ms[i]);
    }
    tear_down(&fixture);
}

Test(gossip_client, subscribes_and_requests_a_snapshot)
{
    struct fixture fixture;
    set_up(&fixture, "gateway");
    (void)tick(&fixture);
    respond(&fixture, NK_OK);
    nk_peer subscription = fake_env_link(&fixture.fake, fixture.response.publish_address);
    cr_assert_neq(subscription, 0);
    cr_expect_eq(sim_net_peer(&fixture.fake.net, subscription)->kind, NK_LINK_SUBSCRIBE);
    (void)tick(&fixture);
    cr_expect_eq(sent(&fixture, NK_FRAME_STATE_REQUEST), 1);

    /* Only shardhosts send shard reports. */
    cr_expect_eq(sent(&fixture, NK_FRAME_SHARD_REPORT), 0);
    advance(&fixture, 99);
    cr_expect_eq(sent(&fixture, NK_FRAME_STATE_REQUEST), 1);
    advance(&fixture, 1);
    cr_expect_eq(sent(&fixture, NK_FRAME_STATE_REQUEST), 2);
    uint64_t generation = nk_gossip_client_generation(fixture.gossip_client);
    struct update_builder *builder = update_builder_new(50, 1, 100, true);
    (void)update_builder_member(builder, "n2", "shardhost");
    update(&fixture, builder);
    cr_expect_gt(nk_gossip_client_generation(fixture.gossip_client), generation);
    cr_expect_not_null(
        nk_cluster_member(nk_gossip_client_cluster(fixture.gossip_client), "n2", "shardhost"));
    advance(&fixture, 500);
    cr_expect_eq(sent(&fixture, NK_FRAME_STATE_REQUEST), 2);
    tear_down(&fixture);
}

Test(gossip_client, heartbeat_interval_grows_to_a_third_of_the_lease)
{
    static const uint64_t intervals_ms[] = {25, 25, 50, 100, 200, 400, 800, 1000, 1000};
    struct fixture fixture;
    set_up(&fixture, "gateway");
    (void)tick(&fixture);
    respond(&fixture, NK_OK);
    update(&fixture, update_builder_new(50, 1, 100, true));
    for (size_t i = 0; i < NK_COUNT_OF(intervals_ms); i++) {
        (void)tick(&fixture);
        advance(&fixture, intervals_ms[i] - 1);
        cr_expect_eq(sent(&fixture, NK_FRAME_HEARTBEAT), i, "beat %zu", i);
        advance(&fixture, 1);
        cr_expect_eq(sent(&fixture, NK_FRAME_HEARTBEAT), i + 1, "beat %zu", i);
        respond(&fixture, NK_OK);
    }
    const heartbeat_message *heartbeat =
        (const heartbeat_message *)fake_env_sent(&fixture.fake, NK_FRAME_HEARTBEAT);
    cr_expect_str_eq(heartbeat->node_id, "n1");
    cr_expect_eq(heartbeat->incarnation, 1000);
    cr_expect_eq(heartbeat->publisher, 50);
    cr_expect_eq(heartbeat->epoch_seen, 100);
    tear_down(&fixture);
}

Test(gossip_client, registers_again_when_the_lease_expires)
{
    struct fixture fixture;
    set_up(&fixture, "gateway");
    complete_registration(&fixture, 1);
    advance(&fixture, LEASE_MS - 1);
    cr_expect(nk_gossip_client_registered(fixture.gossip_client));
    cr_expect_eq(sent(&fixture, NK_FRAME_REGISTER), 0);
    advance(&fixture, 1);
    cr_expect(!nk_gossip_client_registered(fixture.gossip_client));
    cr_expect_eq(sent(&fixture, NK_FRAME_REGISTER), 1);
    tear_down(&fixture);
}

/* ---- Remote gossip processes ---- */

#define REMOTE_GOSSIP "tcp://10.0.0.9:4711"

/* A name whose lookup never completes. */
#define HANGING_SEED  "hanging:7447"

/* A fake seed, which responds to queries if `responds` is set. */
struct seeds {
    bool unresolvable;
    bool looked_up;
    bool responds;
    struct nk_endpoint from;
    uint8_t response[NK_LOCATE_BYTES];
    bool responded;
};

static void look_up(void *ctx, const char *address)
{
    struct seeds *seeds = ctx;
    if (strcmp(address, HANGING_SEED) != 0) {
        cr_expect_str_eq(address, "seed:7447");
        seeds->looked_up = true;
    }
}

static bool found(void *ctx, const char *address, struct nk_endpoint *out_endpoints,
                  size_t capacity, size_t *out_count)
{
    struct seeds *seeds = ctx;
    if (strcmp(address, HANGING_SEED) == 0) {
        return false;
    }
    cr_assert_geq(capacity, 1);
    out_endpoints[0] = seeds->from;
    *out_count = !seeds->unresolvable;
    bool pending = seeds->looked_up;
    seeds->looked_up = false;
    return pending;
}

static void send_datagram(void *ctx, const struct nk_endpoint *to, struct nk_bytes datagram)
{
    static const struct nk_endpoint client = {{[10] = 0xff, 0xff, 10, 0, 0, 5}, 999};
    struct seeds *seeds = ctx;
    if (!nk_endpoint_equal(to, &seeds->from)) {
        cr_expect(seeds->unresolvable, "only a remembered address may differ from the seed");
        return;
    }
    seeds->responded =
        seeds->responds && nk_locate_encode_response(datagram, &client, 4711, seeds->response);
}

static bool receive_datagram(void *ctx, struct nk_endpoint *out_from, uint8_t *out_data,
                             size_t capacity, size_t *out_size)
{
    struct seeds *seeds = ctx;
    cr_assert_geq(capacity, NK_LOCATE_BYTES);
    bool pending = seeds->responded;
    *out_from = seeds->from;
    memcpy(out_data, seeds->response, NK_LOCATE_BYTES);
    *out_size = NK_LOCATE_BYTES;
    seeds->responded = false;
    return pending;
}

static void configure_seeds(struct fixture *fixture, struct seeds *seeds)
{
    static const char *const names[] = {HANGING_SEED, "seed:7447"};
    static const struct nk_udp_ops ops = {.send = send_datagram,
                                          .receive = receive_datagram,
                                          .start_lookup = look_up,
                                          .collect_lookup = found};
    fixture->fake.config.cluster.seed_nodes = (struct nk_config_list){names, NK_COUNT_OF(names)};
    fixture->fake.env.udp = (struct nk_udp){&ops, seeds};
    *seeds = (struct seeds){.responds = true, .from = {{[10] = 0xff, 0xff, 10, 0, 0, 9}, 7447}};
}

Test(gossip_client, queries_the_seeds_without_local_gossip)
{
    struct fixture fixture;
    struct seeds seeds;
    set_up(&fixture, "shardhost");
    configure_seeds(&fixture, &seeds);
    advance(&fixture, 999);
    cr_expect_neq(fake_env_link(&fixture.fake, GOSSIP), 0);
    cr_expect_not(seeds.looked_up);
    for (size_t i = 0; i < 4; i++) {
        advance(&fixture, 1);
    }
    cr_expect_eq(fake_env_link(&fixture.fake, GOSSIP), 0);
    cr_expect_neq(fake_env_link(&fixture.fake, REMOTE_GOSSIP), 0);
    cr_expect_eq(fake_env_link_count(&fixture.fake), 1);
    tear_down(&fixture);
}

/* The client registers the address at which gossip sees it, and maps the Unix socket addresses in
 * updates to the gossip process's IP address. */
Test(gossip_client, uses_tcp_addresses_with_remote_gossip)
{
    struct fixture fixture;
    struct seeds seeds;
    set_up(&fixture, "shardhost");
    struct nk_cluster_member self = *nk_gossip_client_self(fixture.gossip_client);
    self.bus_port = 5000;
    nk_gossip_client_set_self(fixture.gossip_client, &self);
    configure_seeds(&fixture, &seeds);
    for (size_t i = 0; i < 5; i++) {
        advance(&fixture, i == 0 ? 1000 : 1);
    }
    const register_message *message =
        (const register_message *)fake_env_sent(&fixture.fake, NK_FRAME_REGISTER);
    cr_expect_str_eq(message->member->bus_address, "tcp://10.0.0.5:5000");
    nk_peer gossip = gossip_peer(&fixture, REMOTE_GOSSIP);
    fixture.response.revision = 1;
    cr_expect(receive_from(&fixture, gossip, NK_FRAME_REGISTERED, &fixture.response.base));
    struct update_builder *builder = update_builder_new(fixture.response.publisher, 1, 100, true);
    (void)update_builder_member(builder, "n2", "shardhost");
    builder->members[0].bus_address = (char *)"ipc://run/shardhost.bus";
    builder->members[0].bus_port = 6000;
    cr_expect(receive_from(&fixture, gossip, NK_FRAME_STATE_UPDATE, &builder->message.base));
    nk_free(builder);
    cr_expect_str_eq(
        nk_cluster_member(nk_gossip_client_cluster(fixture.gossip_client), "n2", "shardhost")
            ->bus_address,
        "tcp://10.0.0.9:6000");
    tear_down(&fixture);
}

Test(gossip_client, finds_a_saved_gossip_address_without_seeds)
{
    struct fixture fixture;
    struct seeds seeds;
    set_up(&fixture, "gateway");
    configure_seeds(&fixture, &seeds);
    for (size_t i = 0; i < 5; i++) {
        advance(&fixture, i == 0 ? 1000 : 1);
    }
    nk_peer gossip = gossip_peer(&fixture, REMOTE_GOSSIP);
    cr_expect(receive_from(&fixture, gossip, NK_FRAME_REGISTERED, &fixture.response.base));
    struct nk_endpoint other = {{[10] = 0xff, 0xff, 10, 0, 0, 10}, 7447};
    struct update_builder *builder = update_builder_new(fixture.response.publisher, 1, 100, true);
    (void)update_builder_member(builder, "n2", "gossip");
    builder->members[0].gossip_ip = (ProtobufCBinaryData){sizeof other.ip, other.ip};
    builder->members[0].gossip_port = other.port;
    cr_expect(receive_from(&fixture, gossip, NK_FRAME_STATE_UPDATE, &builder->message.base));
    nk_free(builder);
    seeds.unresolvable = true;
    seeds.from = other;
    for (size_t i = 0; i < 5; i++) {
        advance(&fixture, i == 0 ? LEASE_MS : 1);
    }
    cr_expect_neq(fake_env_link(&fixture.fake, "tcp://10.0.0.10:4711"), 0);
    tear_down(&fixture);
}

Test(gossip_client, gateway_joins_the_cluster_of_its_gossip_process)
{
    struct fixture fixture;
    set_up(&fixture, "gateway");
    complete_registration(&fixture, 1);
    const struct nk_bus *bus = fixture.fake.context.bus;
    uint8_t ours[NK_CLUSTER_ID_BYTES] = {1};
    uint8_t theirs[NK_CLUSTER_ID_BYTES] = {2};
    /* In the first update, the gossip process has not joined a cluster yet and lists a shardhost
     * from another cluster. */
    for (uint64_t i = 0; i < 3; i++) {
        struct update_builder *builder =
            update_builder_new(fixture.response.publisher, 2 + i, 101 + i, true);
        (void)update_builder_member(builder, "n1", "gossip");
        (void)update_builder_member(builder, "other", "shardhost");
        builder->members[0].incarnation = fixture.response.publisher;
        builder->members[0].version = nk_version_current();
        builder->members[0].cluster_id = (ProtobufCBinaryData){i > 0 ? sizeof ours : 0, ours};
        builder->members[1].cluster_id = (ProtobufCBinaryData){sizeof theirs, theirs};
        update(&fixture, builder);
        cr_expect_eq(nk_bus_has_cluster(bus), i > 0);
    }
    cr_expect_arr_eq(nk_bus_cluster_id(bus), ours, sizeof ours);
    cr_expect_null(
        nk_cluster_member(nk_gossip_client_cluster(fixture.gossip_client), "other", "shardhost"));
    tear_down(&fixture);
}

/* Delivers a view with one shardhost of the given release, and returns the result of the version
 * check. */
static enum nk_err check_release_in_view(struct fixture *fixture, uint32_t release,
                                         uint32_t version, bool has_joined)
{
    uint8_t id[NK_CLUSTER_ID_BYTES] = {1};
    uint64_t sequence = nk_cluster_sequence(nk_gossip_client_cluster(fixture->gossip_client)) + 1;
    struct update_builder *builder =
        update_builder_new(fixture->response.publisher, sequence, 100 + sequence, true);
    (void)update_builder_member(builder, "n1", "gossip");
    update_builder_member(builder, "n2", "shardhost")->cluster_version = version;
    builder->members[1].version = release;
    builder->members[0].incarnation = fixture->response.publisher;
    builder->members[0].cluster_id = (ProtobufCBinaryData){has_joined ? sizeof id : 0, id};
    update(fixture, builder);
    char memory[512];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    return nk_gossip_client_check_version(fixture->gossip_client, &reason);
}

static enum nk_err check_version_in_view(struct fixture *fixture, uint32_t version, bool has_joined)
{
    return check_release_in_view(fixture, nk_version_oldest(), version, has_joined);
}

Test(gossip_client, rejects_an_outdated_version_only_beside_an_earlier_release)
{
    struct fixture fixture;
    set_up(&fixture, "gateway");
    complete_registration(&fixture, 1);
    uint32_t outdated = nk_version_oldest() - 1;
    cr_expect_eq(check_release_in_view(&fixture, nk_version_current(), outdated, true), NK_OK);
    cr_expect_eq(check_release_in_view(&fixture, NK_VERSION_UNKNOWN, outdated, true), NK_OK);
    cr_expect_eq(check_release_in_view(&fixture, nk_version_oldest(), NK_VERSION_UNKNOWN, true),
                 NK_OK);
    cr_expect_eq(check_release_in_view(&fixture, outdated, NK_VERSION_UNKNOWN, true), NK_INVALID);
    tear_down(&fixture);
}

Test(gossip_client, rejects_only_a_known_version_of_its_own_cluster)
{
    struct fixture fixture;
    set_up(&fixture, "gateway");
    complete_registration(&fixture, 1);
    cr_expect_eq(check_version_in_view(&fixture, nk_version_oldest() - 1, false), NK_OK);
    cr_expect_eq(check_version_in_view(&fixture, NK_VERSION_UNKNOWN, true), NK_OK);
    cr_expect_eq(check_version_in_view(&fixture, nk_version_oldest() - 1, true), NK_INVALID);
    tear_down(&fixture);
}

Test(gossip_client, ignores_the_version_of_a_shardhost_that_has_missed_the_advance)
{
    struct fixture fixture;
    set_up(&fixture, "gateway");
    complete_registration(&fixture, 1);
    cr_expect_eq(check_version_in_view(&fixture, nk_version_oldest(), true), NK_OK);
    cr_expect_eq(check_version_in_view(&fixture, nk_version_oldest() - 1, true), NK_OK);
    tear_down(&fixture);
}

Test(gossip_client, fails_over_to_another_gossip_process)
{
    struct fixture fixture;
    struct seeds seeds;
    set_up(&fixture, "gateway");
    complete_registration(&fixture, 1);
    configure_seeds(&fixture, &seeds);
    for (size_t i = 0; i < 5; i++) {
        advance(&fixture, i == 0 ? LEASE_MS : 1);
    }
    cr_expect_neq(fake_env_link(&fixture.fake, REMOTE_GOSSIP), 0);
    const register_message *message =
        (const register_message *)fake_env_sent(&fixture.fake, NK_FRAME_REGISTER);

    /* The new gossip process must publish an epoch that is higher than the client's current
     * epoch. */
    cr_expect_eq(message->epoch_seen, 100);
    seeds.responds = false;
    fake_env_advance(&fixture.fake, 1000);

    /* The remote gossip process does not respond either. */
    (void)tick(&fixture);
    cr_expect_neq(fake_env_link(&fixture.fake, GOSSIP), 0);
    tear_down(&fixture);
}

Test(gossip_client, retries_a_failed_connect)
{
    for (uint64_t failing = 1; failing <= 3; failing++) {
        struct fixture fixture;
        set_up(&fixture, "gateway");
        fake_env_fail_from(&fixture.fake, FAKE_ENV_NET_OPEN, 1, NK_BUSY);
        for (uint64_t i = 0; i < failing; i++) {
            cr_expect_eq(tick(&fixture), 100);
            cr_expect_eq(fixture.fake.frame_count, 0);
            fake_env_advance(&fixture.fake, 100);
        }
        fake_env_clear_fault(&fixture.fake, FAKE_ENV_NET_OPEN);
        (void)tick(&fixture);
        cr_expect_eq(sent(&fixture, NK_FRAME_REGISTER), 1);
        tear_down(&fixture);
    }
}

Test(gossip_client, requests_snapshots_without_a_subscription)
{
    struct fixture fixture;
    set_up(&fixture, "gateway");
    (void)tick(&fixture);
    fake_env_fail(&fixture.fake, FAKE_ENV_NET_OPEN, 1, NK_BUSY);
    respond(&fixture, NK_OK);
    cr_expect(nk_gossip_client_registered(fixture.gossip_client));
    cr_expect_eq(
        fake_env_metric(&fixture.fake, "norikv_frames_dropped_total{reason=\"invalid_gossip\"}"),
        1);
    update(&fixture, update_builder_new(50, 1, 100, true));
    /* The next response opens the subscription. */
    respond(&fixture, NK_OK);
    cr_expect_neq(fake_env_link(&fixture.fake, fixture.response.publish_address), 0);
    tear_down(&fixture);
}

/* Fails each of the first 12 sends in turn, and checks that the client always recovers. */
Test(gossip_client, recovers_from_any_failed_send)
{
    for (uint64_t nth = 1; nth <= 12; nth++) {
        struct fixture fixture;
        set_up(&fixture, "shardhost");
        struct nk_cluster_shard shard = {.shard = 4, .term = 2, .leader_node = "n1"};
        nk_gossip_client_report_shard(fixture.gossip_client, &shard);
        fake_env_fail(&fixture.fake, FAKE_ENV_NET_SEND, nth,
                      nth % 2 == 0 ? NK_BUSY : NK_UNAVAILABLE);
        bool reported = false;
        size_t seen = 0;
        for (size_t round = 0; round < 200; round++) {
            (void)tick(&fixture);
            for (; seen < fixture.fake.frame_count; seen++) {
                const struct fake_env_frame *frame = &fixture.fake.frames[seen];
                const ProtobufCMessage *message = fake_env_message(&fixture.fake, frame);
                if (frame->type == NK_FRAME_REGISTER || frame->type == NK_FRAME_HEARTBEAT) {
                    respond(&fixture, NK_OK);
                } else if (frame->type == NK_FRAME_STATE_REQUEST) {
                    update(&fixture, update_builder_new(50, 1, 100, true));
                } else {
                    reported |= ((const report_message *)message)->n_shards == 1;
                }
            }
            fake_env_advance(&fixture.fake, 50);
        }
        cr_expect(nk_gossip_client_registered(fixture.gossip_client), "frame %llu",
                  (unsigned long long)nth);
        cr_expect(reported, "frame %llu", (unsigned long long)nth);
        cr_expect_eq(nk_cluster_epoch(nk_gossip_client_cluster(fixture.gossip_client)), 100,
                     "frame %llu", (unsigned long long)nth);
        cr_expect_eq(nk_gossip_client_fault(fixture.gossip_client), NK_OK);
        tear_down(&fixture);
    }
}

Test(gossip_client, resends_state_when_gossip_loses_it)
{
    static const struct {
        enum nk_err err;
        uint64_t publisher;
    } cases[] = {
        /* Gossip has dropped the registration. */
        {NK_NOT_FOUND, 50},
        /* Gossip has restarted. */
        {NK_OK, 51},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct fixture fixture;
        set_up(&fixture, "shardhost");
        struct nk_cluster_shard shard = {.shard = 4, .term = 2, .leader_node = "n1"};
        nk_gossip_client_report_shard(fixture.gossip_client, &shard);
        complete_registration(&fixture, 1);
        advance(&fixture, 25);
        fixture.response.publisher = cases[i].publisher;
        respond(&fixture, cases[i].err);
        (void)tick(&fixture);
        if (cases[i].err == NK_NOT_FOUND) {
            cr_expect_eq(sent(&fixture, NK_FRAME_REGISTER), 1, "case %zu", i);
            cr_expect_eq(sent(&fixture, NK_FRAME_SHARD_REPORT), 0, "case %zu", i);
            respond(&fixture, NK_OK);
            (void)tick(&fixture);
        }
        cr_expect_eq(sent(&fixture, NK_FRAME_STATE_REQUEST), 1, "case %zu", i);
        const report_message *report =
            (const report_message *)fake_env_sent(&fixture.fake, NK_FRAME_SHARD_REPORT);
        cr_assert_not_null(report, "case %zu", i);
        cr_assert_eq(report->n_shards, 1, "case %zu", i);
        cr_expect_eq(report->shards[0]->shard, 4, "case %zu", i);
        tear_down(&fixture);
    }
}

Test(gossip_client, retries_a_rejection_after_a_second)
{
    struct fixture fixture;
    set_up(&fixture, "gateway");
    (void)tick(&fixture);
    respond(&fixture, NK_BUSY);
    advance(&fixture, 999);
    cr_expect_eq(sent(&fixture, NK_FRAME_REGISTER), 1);
    advance(&fixture, 1);
    cr_expect_eq(sent(&fixture, NK_FRAME_REGISTER), 2);
    cr_expect_eq(nk_gossip_client_fault(fixture.gossip_client), NK_OK);
    tear_down(&fixture);
}

Test(gossip_client, conflict_is_fatal_only_after_the_lease_wait)
{
    struct fixture fixture;
    set_up(&fixture, "gateway");
    (void)tick(&fixture);

    /* The conflicting process may be this process's predecessor. */
    respond(&fixture, NK_CONFLICT);
    cr_expect_eq(nk_gossip_client_fault(fixture.gossip_client), NK_OK);

    /* Gossip is paused, so the predecessor's lease does not expire. */
    advance(&fixture, 3 * LEASE_MS);
    for (size_t ms = 0; ms < 2 * LEASE_MS; ms++) {
        respond(&fixture, NK_CONFLICT);
        cr_assert_eq(nk_gossip_client_fault(fixture.gossip_client), NK_OK);
        advance(&fixture, 1);
    }
    respond(&fixture, NK_CONFLICT);
    cr_expect_eq(nk_gossip_client_fault(fixture.gossip_client), NK_CONFLICT);
    tear_down(&fixture);
}

Test(gossip_client, recovers_from_a_transient_conflict)
{
    struct fixture fixture;
    set_up(&fixture, "gateway");
    (void)tick(&fixture);
    respond(&fixture, NK_CONFLICT);
    advance(&fixture, LEASE_MS);
    respond(&fixture, NK_OK);
    cr_expect(nk_gossip_client_registered(fixture.gossip_client));
    cr_expect_eq(nk_gossip_client_fault(fixture.gossip_client), NK_OK);
    tear_down(&fixture);
}

Test(gossip_client, conflict_after_registration_is_fatal)
{
    struct fixture fixture;
    set_up(&fixture, "gateway");
    complete_registration(&fixture, 1);
    advance(&fixture, 25);
    respond(&fixture, NK_CONFLICT);
    cr_expect_eq(nk_gossip_client_fault(fixture.gossip_client), NK_CONFLICT);
    tear_down(&fixture);
}

Test(gossip_client, requests_a_snapshot_after_a_gap)
{
    struct fixture fixture;
    set_up(&fixture, "gateway");
    complete_registration(&fixture, 5);
    update(&fixture, update_builder_new(50, 6, 101, false));
    (void)tick(&fixture);
    cr_expect_eq(sent(&fixture, NK_FRAME_STATE_REQUEST), 0);

    /* Update 7 is skipped. */
    update(&fixture, update_builder_new(50, 8, 103, false));
    (void)tick(&fixture);
    cr_expect_eq(sent(&fixture, NK_FRAME_STATE_REQUEST), 1);
    cr_expect_eq(nk_cluster_sequence(nk_gossip_client_cluster(fixture.gossip_client)), 6);
    update(&fixture, update_builder_new(50, 8, 103, true));
    advance(&fixture, 24);
    cr_expect_eq(sent(&fixture, NK_FRAME_STATE_REQUEST), 1);

    /* A heartbeat response reveals a newer update. */
    fixture.response.sequence = 9;
    respond(&fixture, NK_OK);
    update(&fixture, update_builder_new(50, 8, 103, true));
    (void)tick(&fixture);
    cr_expect_eq(sent(&fixture, NK_FRAME_STATE_REQUEST), 2);
    tear_down(&fixture);
}

/* If the most recent update is lost, only the heartbeat responses reveal the gap. */
Test(gossip_client, detects_a_lost_final_update)
{
    struct fixture fixture;
    set_up(&fixture, "gateway");
    complete_registration(&fixture, 5);
    fixture.response.sequence = 6;
    respond(&fixture, NK_OK);
    (void)tick(&fixture);
    cr_expect_eq(sent(&fixture, NK_FRAME_STATE_REQUEST), 1);
    update(&fixture, update_builder_new(50, 6, 101, true));
    respond(&fixture, NK_OK);
    advance(&fixture, 200);
    cr_expect_eq(sent(&fixture, NK_FRAME_STATE_REQUEST), 1);
    tear_down(&fixture);
}

/* Updates from a new publisher are stale until the publisher has learned the client's epoch. */
Test(gossip_client, sends_its_epoch_to_a_stale_publisher)
{
    struct fixture fixture;
    set_up(&fixture, "gateway");
    complete_registration(&fixture, 5);
    fixture.response.publisher = 51;
    fixture.response.sequence = 1;
    respond(&fixture, NK_OK);
    (void)tick(&fixture);
    fake_env_clear_sent(&fixture.fake);
    update(&fixture, update_builder_new(51, 1, 99, true));
    cr_expect_eq(nk_cluster_publisher(nk_gossip_client_cluster(fixture.gossip_client)), 50);
    (void)tick(&fixture);
    const heartbeat_message *heartbeat =
        (const heartbeat_message *)fake_env_sent(&fixture.fake, NK_FRAME_HEARTBEAT);
    cr_assert_not_null(heartbeat);
    cr_expect_eq(heartbeat->epoch_seen, 100);
    advance(&fixture, 100);
    cr_expect_geq(sent(&fixture, NK_FRAME_STATE_REQUEST), 1);
    update(&fixture, update_builder_new(51, 2, 101, true));
    cr_expect_eq(nk_cluster_publisher(nk_gossip_client_cluster(fixture.gossip_client)), 51);
    tear_down(&fixture);
}

Test(gossip_client, registers_with_a_new_publisher)
{
    struct fixture fixture;
    set_up(&fixture, "gateway");
    complete_registration(&fixture, 5);
    update(&fixture, update_builder_new(51, 1, 101, false));
    (void)tick(&fixture);
    cr_expect_eq(sent(&fixture, NK_FRAME_REGISTER), 1);
    tear_down(&fixture);
}

Test(gossip_client, counts_and_ignores_invalid_frames)
{
    struct fixture fixture;
    set_up(&fixture, "gateway");
    complete_registration(&fixture, 5);
    nk_peer gossip = gossip_peer(&fixture, GOSSIP);
    nk_peer subscription = gossip_peer(&fixture, fixture.response.publish_address);
    nk_peer unknown_peer = fake_env_inbound_peer(&fixture.fake);
    uint64_t dropped =
        fake_env_metric(&fixture.fake, "norikv_frames_dropped_total{reason=\"invalid_gossip\"}");
    uint64_t generation = nk_gossip_client_generation(fixture.gossip_client);
    registered_message foreign = fixture.response;
    foreign.incarnation = 999;
    registered_message short_lease = fixture.response;
    short_lease.lease_ms = 99;
    registered_message long_lease = fixture.response;
    long_lease.lease_ms = 600001;
    registered_message no_publisher = fixture.response;
    no_publisher.publisher = 0;
    const struct {
        nk_peer from;
        const registered_message *message;
    } cases[] = {
        {unknown_peer, &fixture.response},
        {subscription, &fixture.response},
        {gossip, &foreign},
        {gossip, &short_lease},
        {gossip, &long_lease},
        {gossip, &no_publisher},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        cr_expect(
            receive_from(&fixture, cases[i].from, NK_FRAME_REGISTERED, &cases[i].message->base),
            "case %zu", i);
        cr_expect_eq(fake_env_metric(&fixture.fake,
                                     "norikv_frames_dropped_total{reason=\"invalid_gossip\"}"),
                     ++dropped, "case %zu", i);
    }
    cr_expect(nk_gossip_client_receive(fixture.gossip_client, gossip, NK_FRAME_STATE_UPDATE,
                                       nk_bytes_of_string("\xff")));
    cr_expect_eq(
        fake_env_metric(&fixture.fake, "norikv_frames_dropped_total{reason=\"invalid_gossip\"}"),
        ++dropped);
    struct update_builder *builder = update_builder_new(50, 6, 101, false);
    update_builder_member(builder, "n2", "shardhost")->incarnation = 0;
    update(&fixture, builder);
    cr_expect_eq(
        fake_env_metric(&fixture.fake, "norikv_frames_dropped_total{reason=\"invalid_gossip\"}"),
        ++dropped);
    cr_expect_eq(
        fake_env_metric(&fixture.fake, "norikv_frames_dropped_total{reason=\"invalid_gossip\"}"),
        dropped);
    cr_expect_eq(nk_gossip_client_generation(fixture.gossip_client), generation);
    cr_expect(nk_gossip_client_registered(fixture.gossip_client));
    cr_expect(!nk_gossip_client_receive(fixture.gossip_client, gossip, NK_FRAME_SHARD_REPLIES,
                                        nk_bytes_of(NULL, 0)));
    tear_down(&fixture);
}

Test(gossip_client, applies_deltas_from_the_subscription)
{
    struct fixture fixture;
    set_up(&fixture, "gateway");
    complete_registration(&fixture, 5);
    struct update_builder *builder = update_builder_new(50, 6, 101, false);
    (void)update_builder_member(builder, "n2", "shardhost");
    cr_expect(receive_from(&fixture, gossip_peer(&fixture, fixture.response.publish_address),
                           NK_FRAME_STATE_UPDATE, &builder->message.base));
    nk_free(builder);
    cr_expect_not_null(
        nk_cluster_member(nk_gossip_client_cluster(fixture.gossip_client), "n2", "shardhost"));
    tear_down(&fixture);
}

Test(gossip_client, resubscribes_when_the_publish_address_changes)
{
    struct fixture fixture;
    set_up(&fixture, "gateway");
    complete_registration(&fixture, 5);
    fixture.response.publish_address = (char *)"tcp://g:9";
    respond(&fixture, NK_OK);
    cr_expect_neq(fake_env_link(&fixture.fake, "tcp://g:9"), 0);
    cr_expect_eq(fake_env_link(&fixture.fake, "ipc://run/gossip.bus.out"), 0);
    size_t links = fake_env_link_count(&fixture.fake);
    respond(&fixture, NK_OK);

    /* An unchanged address does not open another link. */
    cr_expect_eq(fake_env_link_count(&fixture.fake), links);
    tear_down(&fixture);
}

Test(gossip_client, a_shardhost_reports_even_if_it_has_no_shards)
{
    struct fixture fixture;
    set_up(&fixture, "shardhost");
    (void)tick(&fixture);
    respond(&fixture, NK_OK);
    (void)tick(&fixture);
    cr_assert_eq(sent(&fixture, NK_FRAME_SHARD_REPORT), 1);
    const report_message *report =
        (const report_message *)fake_env_sent(&fixture.fake, NK_FRAME_SHARD_REPORT);
    cr_expect_eq(report->n_shards, 0);
    cr_expect_eq(report->incarnation, 1000);
    tear_down(&fixture);
}

Test(gossip_client, batches_reports_after_registration)
{
    struct fixture fixture;
    set_up(&fixture, "shardhost");
    for (uint32_t i = 0; i < 600; i++) {
        struct nk_cluster_shard shard = {.shard = i, .term = 1, .leader_node = "n1"};
        nk_gossip_client_report_shard(fixture.gossip_client, &shard);
    }
    (void)tick(&fixture);
    cr_expect_eq(sent(&fixture, NK_FRAME_SHARD_REPORT), 0);
    respond(&fixture, NK_OK);
    (void)tick(&fixture);
    static const size_t sizes[] = {256, 256, 88};
    size_t batch = 0;
    for (size_t i = 0; i < fixture.fake.frame_count; i++) {
        const struct fake_env_frame *frame = &fixture.fake.frames[i];
        if (frame->type == NK_FRAME_SHARD_REPORT) {
            const report_message *report =
                (const report_message *)fake_env_message(&fixture.fake, frame);
            cr_assert_lt(batch, NK_COUNT_OF(sizes));
            cr_expect_eq(report->n_shards, sizes[batch], "batch %zu", batch);
            batch++;
        }
    }
    cr_expect_eq(batch, NK_COUNT_OF(sizes));
    tear_down(&fixture);
}

Test(gossip_client, reports_only_the_latest_shard_state)
{
    struct fixture fixture;
    set_up(&fixture, "shardhost");
    complete_registration(&fixture, 5);
    struct nk_cluster_shard shard = {.shard = 4, .term = 2};
    nk_gossip_client_report_shard(fixture.gossip_client, &shard);
    shard.term = 3;
    nk_gossip_client_report_shard(fixture.gossip_client, &shard);
    (void)tick(&fixture);
    cr_assert_eq(sent(&fixture, NK_FRAME_SHARD_REPORT), 1);
    const report_message *report =
        (const report_message *)fake_env_sent(&fixture.fake, NK_FRAME_SHARD_REPORT);
    cr_assert_eq(report->n_shards, 1);
    cr_expect_eq(report->shards[0]->term, 3);
    (void)tick(&fixture);
    cr_expect_eq(sent(&fixture, NK_FRAME_SHARD_REPORT), 1);
    tear_down(&fixture);
}

Test(gossip_client, close_accepts_null)
{
    struct nk_gossip_client *client = NULL;
    nk_gossip_client_close(&client);
    nk_gossip_client_close(NULL);
}

/* Reports are not acknowledged individually. Gossip flags a missing report in its heartbeat
 * response. */
Test(gossip_client, resends_all_shards_after_a_lost_report)
{
    struct fixture fixture;
    set_up(&fixture, "shardhost");
    struct nk_cluster_shard shard = {.shard = 1, .term = 1};
    nk_gossip_client_report_shard(fixture.gossip_client, &shard);
    complete_registration(&fixture, 1);
    shard.shard = 2;
    nk_gossip_client_report_shard(fixture.gossip_client, &shard);
    (void)tick(&fixture);
    const report_message *report =
        (const report_message *)fake_env_sent(&fixture.fake, NK_FRAME_SHARD_REPORT);
    cr_assert_not_null(report);
    cr_expect_eq(report->sequence, 2);
    cr_expect(!report->starts_full_report);
    advance(&fixture, 25);
    const heartbeat_message *heartbeat =
        (const heartbeat_message *)fake_env_sent(&fixture.fake, NK_FRAME_HEARTBEAT);
    cr_assert_not_null(heartbeat);
    cr_expect_eq(heartbeat->reports, 2);
    fake_env_clear_sent(&fixture.fake);
    respond(&fixture, NK_OK);
    (void)tick(&fixture);
    cr_expect_eq(sent(&fixture, NK_FRAME_SHARD_REPORT), 0);
    fixture.response.report_missing = true;
    respond(&fixture, NK_OK);
    (void)tick(&fixture);
    report = (const report_message *)fake_env_sent(&fixture.fake, NK_FRAME_SHARD_REPORT);
    cr_assert_not_null(report);
    cr_expect_eq(report->n_shards, 2);
    cr_expect_eq(report->sequence, 3);
    cr_expect(report->starts_full_report);
    tear_down(&fixture);
}
