#include "trio.h"

#include <criterion/criterion.h>
#include <stdio.h>

#include "services/shardhost/identity.h"
#include "services/shardhost/replicas.h"
#include "services/shardhost/shardhost.h"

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
        trio->inbound[at][other] = fake_env_partner(&hosting->fake);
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

static void open_host(struct trio *trio, size_t at, uint64_t retained_log_bytes)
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
    trio_start(trio, at);
}

/* The first request of a shard does this, once assignments are recorded. */
static void create_group(struct hosting *hosting)
{
    struct host *host = hosting->role; /* the role begins with it */
    struct raft_configuration first = {.count = TRIO_HOSTS};
    for (size_t at = 0; at < TRIO_HOSTS; at++) {
        first.members[at] = (struct raft_member){at + 1, store_of(at), RAFT_VOTER, RAFT_VOTER};
    }
    struct shard *shard;
    cr_assert_eq(replicas_create(host, HOSTING_SHARD, 1, &first, &shard), NK_OK);
    shard_campaign(shard);
}

void trio_open(struct trio *trio)
{
    trio_open_retaining(trio, 0);
}

void trio_open_retaining(struct trio *trio, uint64_t retained_log_bytes)
{
    *trio = (struct trio){0};
    for (size_t at = 0; at < TRIO_HOSTS; at++) {
        open_host(trio, at, retained_log_bytes);
    }
    trio_run(trio, 150);
    create_group(&trio->hosts[0]);
    cr_assert_eq(trio_leader(trio, 200), 0);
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

/* ---- Turns ---- */

/* The host that a frame goes to: by a link that its sender opened, or by one that it answers. */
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
            frame->type != NK_FRAME_CHECKPOINT_PIECE) {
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

/* ---- What clients see ---- */

static const struct shard *shard_of(const struct trio *trio, size_t at)
{
    const struct host *host = trio->hosts[at].role;
    return trio->runs[at] ? host->by_id[trio->hosts[at].shard] : NULL;
}

size_t trio_leader(struct trio *trio, uint64_t span_ms)
{
    for (uint64_t ms = 0; ms <= span_ms; ms++) {
        for (size_t at = 0; at < TRIO_HOSTS; at++) {
            const struct shard *shard = shard_of(trio, at);
            struct raft_status status = {0};
            if (shard != NULL) {
                raft_get_status(shard->raft, host_now_us(shard->host) / NK_US_PER_MS, &status);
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

static void await_answer(struct trio *trio, size_t at, uint64_t id)
{
    for (size_t ms = 0; ms < 1000 && hosting_reply(&trio->hosts[at], id) == NULL; ms++) {
        trio_run(trio, 1);
    }
}

enum nk_err trio_put(struct trio *trio, size_t at, const char *key, const char *value)
{
    uint64_t put = hosting_send_put(&trio->hosts[at], key, value);
    await_answer(trio, at, put);
    return hosting_err(&trio->hosts[at], put);
}

const char *trio_get(struct trio *trio, size_t at, const char *key, const char *consistency)
{
    uint64_t get = hosting_send_get(&trio->hosts[at], key, consistency);
    await_answer(trio, at, get);
    return hosting_err(&trio->hosts[at], get) == NK_OK ? hosting_value(&trio->hosts[at], get) : "";
}
