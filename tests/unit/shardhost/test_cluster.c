#include "test_cluster.h"

#include <criterion/criterion.h>
#include <stdio.h>

#include "common/base/alloc.h"
#include "common/registry/registry_file.h"
#include "common/service/version.h"
#include "services/shardhost/store/bootstrap_record.h"
#include "services/shardhost/store/identity.h"
#include "services/shardhost/membership/membership.h"
#include "services/shardhost/lifecycle/lifecycle.h"
#include "services/shardhost/shardhost.h"
#include "services/shardhost/membership/cluster_version.h"

static const struct nk_role_ops *const ops = &shardhost_role_ops;

static const uint8_t cluster_id[16] = {1, 2, 3};

static uint64_t store_of(size_t at)
{
    return 100 + at;
}

static void name_of(size_t at, char out[8])
{
    (void)snprintf(out, 8, "n%zu", at);
}

static void address_of(size_t at, char out[24])
{
    (void)snprintf(out, 24, "fake://host%zu", at);
}

void test_cluster_gossip_subset(struct test_host *node, size_t count, const char *system_leader)
{
    nk_peer gossip = fake_env_link(&node->fake, "ipc://run/gossip.bus");
    Norikv__Internal__V1__Registered registered = NORIKV__INTERNAL__V1__REGISTERED__INIT;
    registered.incarnation = node->fake.context.incarnation;
    registered.lease_ms = 600000;
    registered.publisher = 50;
    registered.sequence = 1;
    registered.publish_address = (char *)(uintptr_t)"fake://state";
    fake_env_deliver(ops, node->role, gossip, NK_FRAME_REGISTERED, &registered.base);
    Norikv__Internal__V1__Member members[TEST_CLUSTER_HOSTS];
    Norikv__Internal__V1__Member *list[TEST_CLUSTER_HOSTS];
    char names[TEST_CLUSTER_HOSTS][8];
    char addresses[TEST_CLUSTER_HOSTS][24];
    for (size_t i = 0; i < TEST_CLUSTER_HOSTS; i++) {
        name_of(i, names[i]);
        address_of(i, addresses[i]);
        norikv__internal__v1__member__init(&members[i]);
        members[i].node_id = names[i];
        members[i].role = (char *)(uintptr_t)"shardhost";
        members[i].incarnation = 1;
        members[i].bus_address = addresses[i];
        members[i].state = NORIKV__INTERNAL__V1__MEMBER_STATE__MEMBER_STATE_ALIVE;
        members[i].store = store_of(i);
        members[i].version = nk_version_current();
        members[i].total_shards = node->fake.config.cluster.total_shards;
        members[i].cluster_id =
            (ProtobufCBinaryData){sizeof cluster_id, (uint8_t *)(uintptr_t)cluster_id};
        list[i] = &members[i];
    }
    Norikv__Internal__V1__StateUpdate update = NORIKV__INTERNAL__V1__STATE_UPDATE__INIT;
    update.publisher = 50;
    update.sequence = 1;
    update.epoch = 101;
    update.snapshot = true;
    update.members = list;
    update.n_members = count;
    Norikv__Internal__V1__ShardState system = NORIKV__INTERNAL__V1__SHARD_STATE__INIT;
    Norikv__Internal__V1__ShardState *shards[] = {&system};
    system.shard = node->fake.config.cluster.total_shards;
    system.term = 1;
    system.leader_node = (char *)(uintptr_t)system_leader;
    char *nodes[] = {names[1], names[2], (char *)(uintptr_t)"n3"};
    system.replica_nodes = nodes;
    system.n_replica_nodes = NK_COUNT_OF(nodes);
    update.shards = shards;
    update.n_shards = system_leader[0] != '\0' ? 1 : 0;
    fake_env_deliver(ops, node->role, gossip, NK_FRAME_STATE_UPDATE, &update.base);
}

void test_cluster_start(struct test_cluster *cluster, size_t at)
{
    struct test_host *node = &cluster->hosts[at];
    const char *reason;
    cr_assert_eq(test_host_try_start(node, &reason), NK_OK, "%s", reason);
    cluster->running[at] = true;
    cluster->delivered[at] = 0;
    test_host_connect_gateway(node);
    for (size_t other = 0; other < TEST_CLUSTER_HOSTS; other++) {
        cluster->inbound[at][other] = fake_env_inbound_peer(&node->fake);
    }
    test_host_tick(node);
    if (!cluster->gossip_is_down) {
        test_cluster_gossip_subset(node, TEST_CLUSTER_HOSTS, "");
    }
}

void test_cluster_kill(struct test_cluster *cluster, size_t at)
{
    test_host_kill(&cluster->hosts[at]);
    cluster->running[at] = false;
}

void test_cluster_isolate(struct test_cluster *cluster, size_t at, bool cut)
{
    for (size_t other = 0; other < TEST_CLUSTER_HOSTS; other++) {
        cluster->cut[at][other] = cut;
        cluster->cut[other][at] = cut;
    }
}

void test_cluster_limit_disk(struct test_cluster *cluster, size_t at, uint64_t percent)
{
    struct sim_fs *fs = cluster->hosts[at].fake.fs;
    bool limited = percent != TEST_CLUSTER_NO_LIMIT;
    sim_fs_limit_space(fs, limited ? sim_fs_used_bytes(fs) * 800 / (800 - percent) : UINT64_MAX);
}

/* Saves a registry that lists the three hosts. The initial configurations in the registry contain
 * only a removed store, so that no group exists unless a test creates it. */
static void save_registry(struct fake_env *fake)
{
    struct nk_cluster_registry registry = {
        .version = {.index = 1},
        .cluster_version = nk_version_current(),
        .settings = nk_cluster_settings_of(&fake->config),
    };
    memcpy(registry.cluster_id, cluster_id, sizeof cluster_id);
    cr_assert_eq(nk_cluster_registry_add(&registry, 99, "removed", NK_STORE_REMOVED), NK_OK);
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        char name[8];
        name_of(at, name);
        cr_assert_eq(nk_cluster_registry_join(&registry, store_of(at), name), NK_OK);
    }
    size_t shards = fake->config.cluster.total_shards;
    registry.first_configurations = nk_alloc_zero(shards, sizeof *registry.first_configurations);
    for (size_t i = 0; i < shards; i++) {
        registry.first_configurations[i] =
            (struct nk_first_configuration){.member_count = 1, .voter_count = 1};
    }
    struct nk_buf encoded = {0};
    nk_cluster_registry_encode(&registry, NK_REGISTRY_COMPLETE, &encoded);
    cr_assert_eq(nk_registry_file_write(&fake->env.fs, nk_buf_bytes(&encoded)), NK_OK);
    nk_buf_deinit(&encoded);
    nk_cluster_registry_deinit(&registry);
}

static void create_store(struct test_cluster *cluster, size_t at, uint64_t retained_log_bytes)
{
    struct test_host *node = &cluster->hosts[at];
    struct fake_env *fake = &node->fake;
    *node = (struct test_host){.id_next = 1, .shard = TEST_HOST_SHARD};
    fake_env_open(fake);
    static char names[TEST_CLUSTER_HOSTS][8];
    name_of(at, names[at]);
    fake->config.node_id = names[at];
    fake->config.disk.reserve_bytes = 0;
    fake->config.raft.retained_log_bytes = retained_log_bytes;
    fake->config.lsm.memtable_bytes = 8 * NK_KIB;
    fake->config.lsm.table_bytes = 64 * NK_KIB;
    char address[24];
    address_of(at, address);
    (void)snprintf(fake->net.bus_address, sizeof fake->net.bus_address, "%s", address);
    fake->env.random_seed = 10 + at;
    struct identity identity = {.store = store_of(at)};
    memcpy(identity.cluster_id, cluster_id, sizeof cluster_id);
    char memory[80];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    cr_assert_eq(identity_write(&fake->context, &identity, &reason), NK_OK, "%s", memory);
}

static void create_group(struct test_host *node)
{
    struct host *host = node->role;
    struct raft_configuration first = {.count = TEST_CLUSTER_HOSTS};
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        first.members[at] = (struct raft_member){at + 1, store_of(at), RAFT_VOTER, RAFT_VOTER};
    }
    struct replica *replica;
    cr_assert_eq(lifecycle_create_replica(host, TEST_HOST_SHARD, 1, &first, &replica), NK_OK);
    replica_campaign(replica);
}

void test_cluster_open(struct test_cluster *cluster)
{
    test_cluster_open_retaining(cluster, 0);
}

void test_cluster_open_retaining(struct test_cluster *cluster, uint64_t retained_log_bytes)
{
    *cluster = (struct test_cluster){0};
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        create_store(cluster, at, retained_log_bytes);
        save_registry(&cluster->hosts[at].fake);
        test_cluster_start(cluster, at);
    }
    test_cluster_run(cluster, 150);
    create_group(&cluster->hosts[0]);
    cr_assert_eq(test_cluster_leader(cluster, 200), 0);
}

void test_cluster_start_bootstrap(struct test_cluster *cluster)
{
    *cluster = (struct test_cluster){0};
    struct bootstrap_record record = {.first.count = TEST_CLUSTER_HOSTS};
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        record.first.members[at] =
            (struct raft_member){at + 1, store_of(at), RAFT_VOTER, RAFT_VOTER};
        create_store(cluster, at, 0);
    }
    cr_assert_eq(bootstrap_record_write(&cluster->hosts[0].fake.env.meta, &record), NK_OK);
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        test_cluster_start(cluster, at);
    }
}

void test_cluster_open_bootstrapped(struct test_cluster *cluster)
{
    test_cluster_start_bootstrap(cluster);
    test_cluster_run(cluster, 2000);
}

static void send_gossip(struct test_cluster *cluster, size_t to,
                        const struct nk_cluster_member *member,
                        const struct nk_cluster_shard *shard)
{
    Norikv__Internal__V1__Member member_message;
    Norikv__Internal__V1__Member *members[] = {&member_message};
    Norikv__Internal__V1__ShardState shard_message;
    Norikv__Internal__V1__ShardState *shards[] = {&shard_message};
    char *replicas[NK_CLUSTER_REPLICAS_MAX];
    struct test_host *node = &cluster->hosts[to];
    const struct nk_cluster *view =
        nk_gossip_client_cluster(((struct host *)node->role)->gossip_client);
    Norikv__Internal__V1__StateUpdate update = NORIKV__INTERNAL__V1__STATE_UPDATE__INIT;
    update.publisher = 50;
    update.sequence = nk_cluster_sequence(view) + 1;
    update.epoch = nk_cluster_epoch(view) + 1;
    if (member != NULL) {
        nk_cluster_member_write(member, &member_message);
        update.members = members;
        update.n_members = 1;
    } else {
        nk_cluster_shard_write(shard, replicas, &shard_message);
        update.shards = shards;
        update.n_shards = 1;
    }
    fake_env_deliver(ops, node->role, fake_env_link(&node->fake, "ipc://run/gossip.bus"),
                     NK_FRAME_STATE_UPDATE, &update.base);
}

void test_cluster_gossip_about(struct test_cluster *cluster, size_t subject, size_t to)
{
    const struct host *host = cluster->hosts[cluster->running[subject] ? subject : to].role;
    struct nk_cluster_member member = *nk_gossip_client_self(host->gossip_client);
    if (!cluster->running[subject]) {
        member = *nk_cluster_member(nk_gossip_client_cluster(host->gossip_client),
                                    cluster->hosts[subject].fake.config.node_id, "shardhost");
        member.state = NK_MEMBER_FAILED;
    }
    send_gossip(cluster, to, &member, NULL);
    for (uint32_t id = 0; cluster->running[subject] && id < host->shard_count; id++) {
        if (host->by_shard[id] != NULL && host->by_shard[id]->is_leader) {
            struct nk_cluster_shard shard;
            replica_describe(host->by_shard[id], &shard);
            send_gossip(cluster, to, NULL, &shard);
        }
    }
}

void test_cluster_gossip(struct test_cluster *cluster)
{
    for (size_t to = 0; to < TEST_CLUSTER_HOSTS; to++) {
        for (size_t subject = 0; cluster->running[to] && subject < TEST_CLUSTER_HOSTS; subject++) {
            test_cluster_gossip_about(cluster, subject, to);
        }
    }
}

void test_cluster_close(struct test_cluster *cluster)
{
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        if (cluster->running[at]) {
            test_host_close(&cluster->hosts[at]);
        } else {
            fake_env_close(&cluster->hosts[at].fake);
        }
    }
}

void test_cluster_change_registry(struct test_cluster *cluster,
                                  void (*change)(struct nk_cluster_registry *registry))
{
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        if (cluster->running[at]) {
            struct nk_cluster_registry registry;
            nk_cluster_registry_copy(membership_registry(cluster->hosts[at].role), &registry);
            registry.version.index++;
            change(&registry);
            membership_adopt(cluster->hosts[at].role, &registry);
        }
    }
}

/* ---- Simulation ---- */

/* Returns the destination host of a frame, which is sent on either an inbound or an outbound
 * link. */
static size_t receiver_of(const struct test_cluster *cluster, size_t from,
                          const struct fake_env_frame *frame)
{
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        if (cluster->inbound[from][at] == frame->to) {
            return at;
        }
    }
    const char *address = fake_env_address(&cluster->hosts[from].fake, frame->to);
    return (size_t)(address[strlen("fake://host")] - '0');
}

static void deliver_from(struct test_cluster *cluster, size_t from)
{
    struct fake_env *fake = &cluster->hosts[from].fake;
    size_t rate = cluster->bytes_per_ms[from];
    size_t *excess = &cluster->excess_bytes[from];
    *excess = rate == 0 ? 0 : *excess - nk_min_size(*excess, rate);
    for (size_t count = fake->frame_count;
         cluster->delivered[from] < count && (rate == 0 || *excess < rate);
         cluster->delivered[from]++) {
        const struct fake_env_frame *frame = &fake->frames[cluster->delivered[from]];
        if (frame->type != NK_FRAME_PEER && frame->type != NK_FRAME_CHECKPOINT_REQUEST &&
            frame->type != NK_FRAME_CHECKPOINT_CHUNK) {
            continue;
        }
        size_t to = receiver_of(cluster, from, frame);
        cluster->frame_count++;
        *excess += frame->bytes.size;
        if (cluster->running[to] && !cluster->cut[from][to] &&
            !(cluster->drops_snapshots && frame->type == NK_FRAME_CHECKPOINT_CHUNK)) {
            ops->receive(cluster->hosts[to].role, cluster->inbound[to][from],
                         nk_buf_bytes(&frame->bytes));
        }
    }
}

void test_cluster_run(struct test_cluster *cluster, uint64_t span_ms)
{
    for (uint64_t ms = 0; ms < span_ms; ms++) {
        for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
            fake_env_advance(&cluster->hosts[at].fake, cluster->paused[at] ? 0 : 1);
        }
        for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
            deliver_from(cluster, at);
        }
        for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
            if (cluster->running[at]) {
                test_host_tick(&cluster->hosts[at]);
            }
        }
        for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
            if (cluster->running[at] && !cluster->disk_stalled[at]) {
                test_host_settle(&cluster->hosts[at]);
            }
        }
    }
}

/* ---- Client operations ---- */

static const struct replica *replica_of(const struct test_cluster *cluster, size_t at)
{
    const struct host *host = cluster->hosts[at].role;
    return cluster->running[at] ? host->by_shard[cluster->hosts[at].shard] : NULL;
}

size_t test_cluster_leader(struct test_cluster *cluster, uint64_t span_ms)
{
    for (uint64_t ms = 0; ms <= span_ms; ms++) {
        for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
            const struct replica *replica = replica_of(cluster, at);
            struct raft_status status = {0};
            if (replica != NULL) {
                raft_get_status(replica->raft, host_now_us(replica->host) / NK_US_PER_MS, &status);
            }
            if (status.lease_valid) {
                return at;
            }
        }
        test_cluster_run(cluster, 1);
    }
    cr_assert_fail("no leader after %llu ms", (unsigned long long)span_ms);
    return TEST_CLUSTER_HOSTS;
}

static void await_response(struct test_cluster *cluster, size_t at, uint64_t id)
{
    for (size_t ms = 0; ms < 1000 && test_host_reply(&cluster->hosts[at], id) == NULL; ms++) {
        test_cluster_run(cluster, 1);
    }
}

enum nk_err test_cluster_put(struct test_cluster *cluster, size_t at, const char *key,
                             const char *value)
{
    uint64_t put = test_host_send_put(&cluster->hosts[at], key, value);
    await_response(cluster, at, put);
    return test_host_err(&cluster->hosts[at], put);
}

const char *test_cluster_get(struct test_cluster *cluster, size_t at, const char *key,
                             const char *consistency)
{
    uint64_t get = test_host_send_get(&cluster->hosts[at], key, consistency);
    await_response(cluster, at, get);
    enum nk_err err = test_host_err(&cluster->hosts[at], get);
    return err == NK_OK ? test_host_value(&cluster->hosts[at], get) : nk_err_name(err);
}
