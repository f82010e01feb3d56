#include "trio.h"

#include <criterion/criterion.h>
#include <stdio.h>

#include "common/base/alloc.h"
#include "services/shardhost/store/bootstrap_record.h"
#include "services/shardhost/store/identity.h"
#include "services/shardhost/membership/membership.h"
#include "services/shardhost/membership/registry_file.h"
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

void trio_tell(struct hosting *hosting, size_t count, const char *system_leader)
{
    nk_peer gossip = fake_env_link(&hosting->fake, "ipc:///data/run/gossip.bus");
    Norikv__Internal__V1__Registered answer = NORIKV__INTERNAL__V1__REGISTERED__INIT;
    answer.incarnation = hosting->fake.context.incarnation;
    answer.lease_ms = 600000;
    answer.publisher = 50;
    answer.sequence = 1;
    answer.publish_address = (char *)(uintptr_t) "fake://state";
    fake_env_deliver(ops, hosting->role, gossip, NK_FRAME_REGISTERED, &answer.base);
    Norikv__Internal__V1__Member members[TRIO_HOSTS];
    Norikv__Internal__V1__Member *list[TRIO_HOSTS];
    char names[TRIO_HOSTS][8];
    char addresses[TRIO_HOSTS][24];
    for (size_t i = 0; i < TRIO_HOSTS; i++) {
        name_of(i, names[i]);
        address_of(i, addresses[i]);
        norikv__internal__v1__member__init(&members[i]);
        members[i].node_id = names[i];
        members[i].role = (char *)(uintptr_t) "shardhost";
        members[i].incarnation = 1;
        members[i].bus_address = addresses[i];
        members[i].state = NORIKV__INTERNAL__V1__MEMBER_STATE__MEMBER_STATE_ALIVE;
        members[i].store = store_of(i);
        members[i].version = cluster_version_of_build();
        members[i].total_shards = hosting->fake.config.cluster.total_shards;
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
    system.shard = hosting->fake.config.cluster.total_shards;
    system.term = 1;
    system.leader_node = (char *)(uintptr_t)system_leader;
    char *nodes[] = {names[1], names[2], (char *)(uintptr_t) "n3"};
    system.replica_nodes = nodes;
    system.n_replica_nodes = NK_COUNT_OF(nodes);
    update.shards = shards;
    update.n_shards = system_leader[0] != '\0' ? 1 : 0;
    fake_env_deliver(ops, hosting->role, gossip, NK_FRAME_STATE_UPDATE, &update.base);
}

void trio_start(struct trio *trio, size_t at)
{
    struct hosting *hosting = &trio->hosts[at];
    const char *reason;
    cr_assert_eq(hosting_try_start(hosting, &reason), NK_OK, "%s", reason);
    trio->runs[at] = true;
    trio->seen[at] = 0;
    hosting_meet(hosting);
    for (size_t other = 0; other < TRIO_HOSTS; other++) {
        trio->inbound[at][other] = fake_env_inbound_peer(&hosting->fake);
    }
    hosting_tick(hosting);
    if (!trio->gossip_is_down) {
        trio_tell(hosting, TRIO_HOSTS, "");
    }
}

void trio_kill(struct trio *trio, size_t at)
{
    hosting_kill(&trio->hosts[at]);
    trio->runs[at] = false;
}

void trio_cut_off(struct trio *trio, size_t at, bool cut)
{
    for (size_t other = 0; other < TRIO_HOSTS; other++) {
        trio->cut[at][other] = cut;
        trio->cut[other][at] = cut;
    }
}

void trio_limit_disk(struct trio *trio, size_t at, uint64_t percent)
{
    struct sim_fs *fs = trio->hosts[at].fake.fs;
    bool limited = percent != TRIO_NO_LIMIT;
    sim_fs_limit_space(fs, limited ? sim_fs_used(fs) * 800 / (800 - percent) : UINT64_MAX);
}

/* Saves a registry that lists the three hosts. Its first configurations name only a removed store,
 * so that no group exists unless a test creates it. */
static void save_registry(struct fake_env *fake)
{
    struct nk_cluster_registry registry = {
        .version = {.index = 1},
        .cluster_version = cluster_version_of_build(),
        .settings = nk_cluster_settings_of(&fake->config),
    };
    memcpy(registry.cluster_id, cluster_id, sizeof cluster_id);
    cr_assert_eq(nk_cluster_registry_add(&registry, 99, "removed", NK_STORE_REMOVED), NK_OK);
    for (size_t at = 0; at < TRIO_HOSTS; at++) {
        char name[8];
        name_of(at, name);
        cr_assert_eq(nk_cluster_registry_join(&registry, store_of(at), name), NK_OK);
    }
    size_t shards = fake->config.cluster.total_shards;
    registry.first_configurations = nk_alloc_zero(shards, sizeof *registry.first_configurations);
    for (size_t i = 0; i < shards; i++) {
        registry.first_configurations[i] = (struct nk_first_configuration){
            .first_replica_id = 1, .member_count = 1, .voter_count = 1};
    }
    struct nk_buf encoded = {0};
    nk_cluster_registry_encode(&registry, NK_REGISTRY_COMPLETE, &encoded);
    cr_assert_eq(registry_file_write(&fake->env.fs, nk_buf_bytes(&encoded)), NK_OK);
    nk_buf_deinit(&encoded);
    nk_cluster_registry_deinit(&registry);
}

static void create_store(struct trio *trio, size_t at, uint64_t retained_log_bytes)
{
    struct hosting *hosting = &trio->hosts[at];
    struct fake_env *fake = &hosting->fake;
    *hosting = (struct hosting){.id_next = 1, .shard = HOSTING_SHARD};
    fake_env_open(fake);
    static char names[TRIO_HOSTS][8];
    name_of(at, names[at]);
    fake->config.node_id = names[at];
    fake->config.disk.reserve_bytes = 0;
    fake->config.raft.retained_log_bytes = retained_log_bytes;
    fake->config.lsm.memtable_bytes = 8 * NK_KIB;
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

static void create_group(struct hosting *hosting)
{
    struct host *host = hosting->role;
    struct raft_configuration first = {.count = TRIO_HOSTS};
    for (size_t at = 0; at < TRIO_HOSTS; at++) {
        first.members[at] = (struct raft_member){at + 1, store_of(at), RAFT_VOTER, RAFT_VOTER};
    }
    struct replica *replica;
    cr_assert_eq(lifecycle_create_replica(host, HOSTING_SHARD, 1, &first, &replica), NK_OK);
    replica_campaign(replica);
}

void trio_open(struct trio *trio)
{
    trio_open_retaining(trio, 0);
}

void trio_open_retaining(struct trio *trio, uint64_t retained_log_bytes)
{
    *trio = (struct trio){0};
    for (size_t at = 0; at < TRIO_HOSTS; at++) {
        create_store(trio, at, retained_log_bytes);
        save_registry(&trio->hosts[at].fake);
        trio_start(trio, at);
    }
    trio_run(trio, 150);
    create_group(&trio->hosts[0]);
    cr_assert_eq(trio_leader(trio, 200), 0);
}

void trio_found(struct trio *trio)
{
    *trio = (struct trio){0};
    struct bootstrap_record record = {.first.count = TRIO_HOSTS};
    for (size_t at = 0; at < TRIO_HOSTS; at++) {
        record.first.members[at] =
            (struct raft_member){at + 1, store_of(at), RAFT_VOTER, RAFT_VOTER};
        create_store(trio, at, 0);
    }
    cr_assert_eq(bootstrap_record_write(&trio->hosts[0].fake.env.meta, &record), NK_OK);
    for (size_t at = 0; at < TRIO_HOSTS; at++) {
        trio_start(trio, at);
    }
}

void trio_open_bootstrapped(struct trio *trio)
{
    trio_found(trio);
    trio_run(trio, 2000);
}

static void send_gossip(struct trio *trio, size_t to, const struct nk_cluster_member *member,
                        const struct nk_cluster_shard *shard)
{
    Norikv__Internal__V1__Member member_message;
    Norikv__Internal__V1__Member *members[] = {&member_message};
    Norikv__Internal__V1__ShardState shard_message;
    Norikv__Internal__V1__ShardState *shards[] = {&shard_message};
    char *replicas[NK_CLUSTER_REPLICAS_MAX];
    struct hosting *hosting = &trio->hosts[to];
    const struct nk_cluster *cluster = nk_member_cluster(((struct host *)hosting->role)->member);
    Norikv__Internal__V1__StateUpdate update = NORIKV__INTERNAL__V1__STATE_UPDATE__INIT;
    update.publisher = 50;
    update.sequence = nk_cluster_sequence(cluster) + 1;
    update.epoch = nk_cluster_epoch(cluster) + 1;
    if (member != NULL) {
        nk_cluster_member_write(member, &member_message);
        update.members = members;
        update.n_members = 1;
    } else {
        nk_cluster_shard_write(shard, replicas, &shard_message);
        update.shards = shards;
        update.n_shards = 1;
    }
    fake_env_deliver(ops, hosting->role,
                     fake_env_link(&hosting->fake, "ipc:///data/run/gossip.bus"),
                     NK_FRAME_STATE_UPDATE, &update.base);
}

void trio_gossip_about(struct trio *trio, size_t about, size_t to)
{
    const struct host *host = trio->hosts[trio->runs[about] ? about : to].role;
    struct nk_cluster_member member = *nk_member_self(host->member);
    if (!trio->runs[about]) {
        member = *nk_cluster_member(nk_member_cluster(host->member),
                                    trio->hosts[about].fake.config.node_id, "shardhost");
        member.state = NK_MEMBER_FAILED;
    }
    send_gossip(trio, to, &member, NULL);
    for (uint32_t id = 0; trio->runs[about] && id < host->shard_count; id++) {
        if (host->by_id[id] != NULL && host->by_id[id]->leads) {
            struct nk_cluster_shard shard;
            replica_describe(host->by_id[id], &shard);
            send_gossip(trio, to, NULL, &shard);
        }
    }
}

void trio_gossip(struct trio *trio)
{
    for (size_t to = 0; to < TRIO_HOSTS; to++) {
        for (size_t about = 0; trio->runs[to] && about < TRIO_HOSTS; about++) {
            trio_gossip_about(trio, about, to);
        }
    }
}

void trio_close(struct trio *trio)
{
    for (size_t at = 0; at < TRIO_HOSTS; at++) {
        if (trio->runs[at]) {
            hosting_close(&trio->hosts[at]);
        } else {
            fake_env_close(&trio->hosts[at].fake);
        }
    }
}

void trio_change_registry(struct trio *trio, void (*change)(struct nk_cluster_registry *registry))
{
    for (size_t at = 0; at < TRIO_HOSTS; at++) {
        if (trio->runs[at]) {
            struct nk_cluster_registry registry;
            nk_cluster_registry_copy(membership_registry(trio->hosts[at].role), &registry);
            registry.version.index++;
            change(&registry);
            membership_adopt(trio->hosts[at].role, &registry);
        }
    }
}

/* ---- Simulation ---- */

/* Returns the destination host of a frame, which is sent on either an inbound or an outbound
 * link. */
static size_t receiver_of(const struct trio *trio, size_t from, const struct fake_env_frame *frame)
{
    for (size_t at = 0; at < TRIO_HOSTS; at++) {
        if (trio->inbound[from][at] == frame->to) {
            return at;
        }
    }
    const char *address = fake_env_address(&trio->hosts[from].fake, frame->to);
    return (size_t)(address[strlen("fake://host")] - '0');
}

static void deliver_from(struct trio *trio, size_t from)
{
    struct fake_env *fake = &trio->hosts[from].fake;
    for (size_t count = fake->frame_count; trio->seen[from] < count; trio->seen[from]++) {
        const struct fake_env_frame *frame = &fake->frames[trio->seen[from]];
        if (frame->type != NK_FRAME_PEER && frame->type != NK_FRAME_CHECKPOINT_REQUEST &&
            frame->type != NK_FRAME_CHECKPOINT_CHUNK) {
            continue;
        }
        size_t to = receiver_of(trio, from, frame);
        trio->frame_count++;
        if (trio->runs[to] && !trio->cut[from][to]) {
            ops->receive(trio->hosts[to].role, trio->inbound[to][from],
                         nk_buf_bytes(&frame->bytes));
        }
    }
}

void trio_run(struct trio *trio, uint64_t span_ms)
{
    for (uint64_t ms = 0; ms < span_ms; ms++) {
        for (size_t at = 0; at < TRIO_HOSTS; at++) {
            fake_env_advance(&trio->hosts[at].fake, 1);
        }
        for (size_t at = 0; at < TRIO_HOSTS; at++) {
            deliver_from(trio, at);
        }
        for (size_t at = 0; at < TRIO_HOSTS; at++) {
            if (trio->runs[at]) {
                hosting_tick(&trio->hosts[at]);
            }
        }
        for (size_t at = 0; at < TRIO_HOSTS; at++) {
            if (trio->runs[at] && !trio->disk_hangs[at]) {
                hosting_settle(&trio->hosts[at]);
            }
        }
    }
}

/* ---- Client operations ---- */

static const struct replica *shard_of(const struct trio *trio, size_t at)
{
    const struct host *host = trio->hosts[at].role;
    return trio->runs[at] ? host->by_id[trio->hosts[at].shard] : NULL;
}

size_t trio_leader(struct trio *trio, uint64_t span_ms)
{
    for (uint64_t ms = 0; ms <= span_ms; ms++) {
        for (size_t at = 0; at < TRIO_HOSTS; at++) {
            const struct replica *replica = shard_of(trio, at);
            struct raft_status status = {0};
            if (replica != NULL) {
                raft_get_status(replica->raft, host_now_us(replica->host) / NK_US_PER_MS, &status);
            }
            if (status.lease_valid) {
                return at;
            }
        }
        trio_run(trio, 1);
    }
    cr_assert_fail("no leader after %llu ms", (unsigned long long)span_ms);
    return TRIO_HOSTS;
}

static void await_response(struct trio *trio, size_t at, uint64_t id)
{
    for (size_t ms = 0; ms < 1000 && hosting_reply(&trio->hosts[at], id) == NULL; ms++) {
        trio_run(trio, 1);
    }
}

enum nk_err trio_put(struct trio *trio, size_t at, const char *key, const char *value)
{
    uint64_t put = hosting_send_put(&trio->hosts[at], key, value);
    await_response(trio, at, put);
    return hosting_err(&trio->hosts[at], put);
}

const char *trio_get(struct trio *trio, size_t at, const char *key, const char *consistency)
{
    uint64_t get = hosting_send_get(&trio->hosts[at], key, consistency);
    await_response(trio, at, get);
    return hosting_err(&trio->hosts[at], get) == NK_OK ? hosting_value(&trio->hosts[at], get) : "";
}
