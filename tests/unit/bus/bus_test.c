#include <criterion/criterion.h>
#include <stdio.h>

#include "common/base/codec.h"
#include "common/base/crc32c.h"
#include "common/bus/bus.h"
#include "common/registry/cluster_registry.h"
#include "common/service/version.h"
#include "proto/norikv/internal/v1/shard.pb-c.h"
#include "tests/unit/fake_env/fake_env.h"

TestSuite(bus, .timeout = 60);

#define STORE 42

static const uint8_t no_cluster[NK_CLUSTER_ID_BYTES];
static const uint8_t ours[NK_CLUSTER_ID_BYTES] = {1, [15] = 1};
static const uint8_t theirs[NK_CLUSTER_ID_BYTES] = {1, [15] = 2};

/* The bus of the shardhost on node n1, with one incoming connection. */
struct fixture {
    struct fake_env fake;
    struct nk_bus *bus;
    const struct nk_net *net;
    nk_peer caller;
};

static enum nk_err start(struct fixture *fixture)
{
    char memory[128];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    enum nk_err err = nk_bus_open(&fixture->fake.context, "shardhost", &fixture->bus, &reason);
    if (err == NK_OK) {
        fixture->net = &nk_bus_context(fixture->bus)->env->net;
        fixture->caller = fake_env_inbound_peer(&fixture->fake);
    }
    return err;
}

static void set_up(struct fixture *fixture, const uint8_t *cluster_id)
{
    fake_env_open(&fixture->fake);
    cr_assert_eq(start(fixture), NK_OK);
    nk_bus_set_store(fixture->bus, STORE, cluster_id);
}

static void save(struct fixture *fixture)
{
    nk_bus_tick(fixture->bus);
    (void)fake_env_run_jobs(&fixture->fake);
}

static enum nk_err restart(struct fixture *fixture)
{
    nk_bus_close(&fixture->bus);
    fake_env_restart(&fixture->fake);
    return start(fixture);
}

static void tear_down(struct fixture *fixture)
{
    nk_bus_close(&fixture->bus);
    fake_env_close(&fixture->fake);
}

static struct nk_frame_identity from_gateway(const uint8_t *cluster_id)
{
    struct nk_frame_identity identity = {.sender = nk_process_name_of("gateway", "n2", 0),
                                         .receiver = nk_process_name_of("shardhost", "n1", 0)};
    memcpy(identity.cluster_id, cluster_id, NK_CLUSTER_ID_BYTES);
    return identity;
}

static void pack(enum nk_frame_type type, struct nk_buf *out)
{
    Norikv__Internal__V1__ShardRequests batch = NORIKV__INTERNAL__V1__SHARD_REQUESTS__INIT;
    batch.incarnation = 7;
    nk_frame_pack(out, type, &batch.base);
}

/* If `identity` is NULL, the frame has no identity. */
static enum nk_err receive(struct fixture *fixture, nk_peer from, enum nk_frame_type type,
                           const struct nk_frame_identity *identity)
{
    struct nk_buf plain = {0};
    struct nk_buf identified = {0};
    pack(type, &plain);
    if (identity != NULL) {
        nk_frame_add_identity(nk_buf_bytes(&plain), identity, &identified);
    }
    struct nk_bytes message;
    enum nk_err err = nk_bus_accept(
        fixture->bus, from, nk_buf_bytes(identity != NULL ? &identified : &plain), &type, &message);
    nk_buf_deinit(&plain);
    nk_buf_deinit(&identified);
    return err;
}

static enum nk_err request(struct fixture *fixture, const struct nk_frame_identity *identity)
{
    return receive(fixture, fixture->caller, NK_FRAME_SHARD_REQUESTS, identity);
}

/* Sends a frame and returns the bytes that reached the transport. */
static struct nk_bytes send_to(struct fixture *fixture, nk_peer peer)
{
    struct nk_buf frame = {0};
    pack(NK_FRAME_SHARD_REQUESTS, &frame);
    cr_assert_eq(fixture->net->ops->send(fixture->net->ctx, peer, nk_buf_bytes(&frame)), NK_OK);
    nk_buf_deinit(&frame);
    return nk_buf_bytes(&fixture->fake.frames[fixture->fake.frame_count - 1].bytes);
}

static uint64_t rejected(struct fixture *fixture, const char *reason)
{
    char series[128];
    (void)snprintf(series, sizeof series, "norikv_bus_identity_rejections_total{reason=\"%s\"}",
                   reason);
    return fake_env_metric(&fixture->fake, series);
}

Test(bus, counts_every_foreign_frame_and_logs_once)
{
    struct fixture fixture;
    set_up(&fixture, ours);
    struct nk_frame_identity identity = from_gateway(ours);
    cr_expect_eq(request(&fixture, &identity), NK_OK);
    identity = from_gateway(theirs);
    for (enum nk_frame_type type = 1; type < NK_FRAME_TYPE_LIMIT; type++) {
        cr_expect_eq(receive(&fixture, fixture.caller, type, &identity), NK_CONFLICT);
    }
    cr_expect_eq(rejected(&fixture, "wrong_cluster"), NK_FRAME_TYPE_LIMIT - 1);
    cr_expect_eq(fixture.fake.log_counts[NK_LOG_WARN], 1);
    cr_expect_str_eq(fixture.fake.log_message, "rejected peer: cluster ID mismatch");
    tear_down(&fixture);
}

Test(bus, rejects_a_frame_for_another_node_role_or_store)
{
    struct fixture fixture;
    set_up(&fixture, ours);
    const struct nk_process_name others[] = {nk_process_name_of("shardhost", "n3", 0),
                                             nk_process_name_of("admin", "n1", 0),
                                             nk_process_name_of("shardhost", "", STORE + 1)};
    struct nk_frame_identity identity = from_gateway(ours);
    for (size_t i = 0; i < NK_COUNT_OF(others); i++) {
        identity.receiver = others[i];
        cr_expect_eq(request(&fixture, &identity), NK_CONFLICT);
    }
    cr_expect_eq(rejected(&fixture, "wrong_receiver"), NK_COUNT_OF(others));
    identity.receiver = nk_process_name_of("shardhost", "", STORE);
    cr_expect_eq(request(&fixture, &identity), NK_OK);
    tear_down(&fixture);
}

Test(bus, rejects_frames_only_from_a_banned_store)
{
    struct fixture fixture;
    set_up(&fixture, ours);
    struct nk_store_record stores[] = {{.store = 7, .banned = true}, {.store = 8}};
    nk_bus_ban_stores(fixture.bus,
                      &(struct nk_cluster_registry){.stores = stores, .store_count = 2});
    struct nk_frame_identity identity = from_gateway(ours);
    identity.sender = nk_process_name_of("shardhost", "n2", 7);
    cr_expect_neq(request(&fixture, &identity), NK_OK);
    identity.sender = nk_process_name_of("shardhost", "n2", 8);
    cr_expect_eq(request(&fixture, &identity), NK_OK);
    cr_expect_eq(rejected(&fixture, "banned_store"), 1);
    tear_down(&fixture);
}

Test(bus, link_accepts_responses_only_from_its_receiver)
{
    struct fixture fixture;
    set_up(&fixture, ours);
    nk_peer link;
    cr_assert_eq(
        nk_net_connect(fixture.net, "fake://n2", nk_process_name_of("shardhost", "", 7), &link),
        NK_OK);
    struct nk_frame sent;
    cr_assert_eq(nk_frame_decode(send_to(&fixture, link), &sent), NK_OK);
    cr_expect_arr_eq(sent.identity.cluster_id, ours, sizeof ours);
    cr_expect_str_eq(sent.identity.sender.node_id, "n1");
    cr_expect_eq(sent.identity.sender.store, STORE);
    cr_expect_eq(sent.identity.receiver.store, 7);
    struct nk_frame_identity identity = from_gateway(ours);
    identity.sender = nk_process_name_of("shardhost", "n2", 7);
    cr_expect_eq(receive(&fixture, link, NK_FRAME_CHECKPOINT_CHUNK, &identity), NK_OK);
    identity.sender.store = 8;
    cr_expect_eq(receive(&fixture, link, NK_FRAME_CHECKPOINT_CHUNK, &identity), NK_CONFLICT);
    cr_expect_eq(rejected(&fixture, "wrong_sender"), 1);
    tear_down(&fixture);
}

Test(bus, addresses_responses_after_the_peer_table_overflows)
{
    struct fixture fixture;
    set_up(&fixture, ours);
    struct nk_frame_identity identity = from_gateway(ours);
    for (nk_peer peer = 100; peer < 100 + 2 * NK_PEERS_MAX; peer++) {
        cr_assert_eq(receive(&fixture, peer, NK_FRAME_SHARD_REQUESTS, &identity), NK_OK);
    }
    cr_assert_eq(request(&fixture, &identity), NK_OK);
    struct nk_frame sent;
    cr_assert_eq(nk_frame_decode(send_to(&fixture, fixture.caller), &sent), NK_OK);
    cr_expect_str_eq(sent.identity.receiver.role, "gateway");
    cr_expect_str_eq(sent.identity.receiver.node_id, "n2");
    tear_down(&fixture);
}

Test(bus, accepts_only_discovery_frames_before_joining)
{
    struct fixture fixture;
    set_up(&fixture, no_cluster);
    struct nk_frame_identity identity = from_gateway(ours);
    cr_expect_eq(receive(&fixture, fixture.caller, NK_FRAME_STATE_UPDATE, &identity), NK_OK);
    cr_expect_eq(request(&fixture, &identity), NK_CONFLICT);
    nk_bus_join(fixture.bus, ours);
    nk_bus_join(fixture.bus, theirs);
    cr_expect_eq(request(&fixture, &identity), NK_OK);
    identity = from_gateway(no_cluster);
    cr_expect_eq(receive(&fixture, fixture.caller, NK_FRAME_REGISTER, &identity), NK_OK);
    cr_expect_eq(request(&fixture, &identity), NK_CONFLICT);
    cr_expect_eq(rejected(&fixture, "not_joined"), 2);
    tear_down(&fixture);
}

Test(bus, rejects_a_frame_without_an_identity)
{
    struct fixture fixture;
    set_up(&fixture, ours);
    cr_expect_eq(request(&fixture, NULL), NK_CORRUPT);
    tear_down(&fixture);
}

Test(bus, saves_the_cluster_id_once_the_cluster_version_is_known)
{
    struct fixture fixture;
    set_up(&fixture, ours);
    nk_bus_set_cluster_version(fixture.bus, NK_VERSION_UNKNOWN);
    save(&fixture);
    cr_expect_eq(fixture.fake.calls[FAKE_ENV_META_PUT], 0);
    nk_bus_set_cluster_version(fixture.bus, nk_version_current());
    nk_bus_set_cluster_version(fixture.bus, NK_VERSION_UNKNOWN);
    save(&fixture);
    cr_expect_eq(fixture.fake.loop_calls[FAKE_ENV_META_PUT], 0);
    cr_assert_eq(restart(&fixture), NK_OK);
    cr_expect_arr_eq(nk_bus_cluster_id(fixture.bus), ours, sizeof ours);
    tear_down(&fixture);
}

Test(bus, retries_a_failed_save_of_gossip_addresses)
{
    struct fixture fixture;
    set_up(&fixture, ours);
    const struct nk_endpoint addresses[] = {{{10}, 7447}, {{11}, 7448}};
    nk_bus_remember_gossip(fixture.bus, addresses, NK_COUNT_OF(addresses));
    nk_bus_set_cluster_version(fixture.bus, nk_version_current());
    fake_env_fail(&fixture.fake, FAKE_ENV_META_PUT, 1, NK_NO_SPACE);
    save(&fixture);
    fake_env_advance(&fixture.fake, 5000);
    save(&fixture);
    cr_assert_eq(restart(&fixture), NK_OK);
    const struct nk_endpoint *remembered;
    cr_assert_eq(nk_bus_remembered_gossip(fixture.bus, &remembered), NK_COUNT_OF(addresses));
    cr_expect_arr_eq(remembered, addresses, sizeof addresses);
    tear_down(&fixture);
}

Test(bus, ignores_a_truncated_record_but_fails_on_a_newer_or_unreadable_one)
{
    struct fixture fixture;
    set_up(&fixture, no_cluster);
    const struct nk_meta *meta = &fixture.fake.env.meta;
    struct nk_bytes key = nk_bytes_of_string("bus");
    cr_assert_eq(meta->ops->put(meta->ctx, key, nk_bytes_of("\1\1", 2)), NK_OK);
    cr_assert_eq(restart(&fixture), NK_OK);
    cr_expect_not(nk_bus_has_cluster(fixture.bus));
    cr_assert_eq(meta->ops->put(meta->ctx, key, nk_bytes_of("\2", 1)), NK_OK);
    cr_expect_eq(restart(&fixture), NK_FORMAT_TOO_NEW);
    fake_env_fail(&fixture.fake, FAKE_ENV_META_GET, 1, NK_IO);
    cr_expect_eq(restart(&fixture), NK_IO);
    tear_down(&fixture);
}

Test(bus, limits_the_log_volume_for_many_senders)
{
    struct fixture fixture;
    set_up(&fixture, ours);
    struct nk_frame_identity identity = from_gateway(theirs);
    for (identity.sender.store = 1; identity.sender.store <= 1000; identity.sender.store++) {
        cr_assert_eq(request(&fixture, &identity), NK_CONFLICT);
    }
    cr_expect_eq(rejected(&fixture, "wrong_cluster"), 1000);
    cr_expect_eq(fixture.fake.log_counts[NK_LOG_WARN], NK_BUS_LOGGED_MAX + 1);
    fake_env_advance(&fixture.fake, 3600 * 1000);
    cr_assert_eq(request(&fixture, &identity), NK_CONFLICT);
    cr_expect_eq(fixture.fake.log_counts[NK_LOG_WARN], NK_BUS_LOGGED_MAX + 2);
    tear_down(&fixture);
}
