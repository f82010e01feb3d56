/* Injects the random faults of tier 2, and moves replicas and leaders. */

#include "proto/norikv/internal/v1/shard.pb-c.h"
#include "services/shardhost/shardhost.h"
#include "tests/sim/cluster/workload/workload.h"
#include "tests/sim/shardhost/hosts.h"

#define DOWN_MS_MAX          1500

/* A request ID that no client is waiting for. */
#define UNTRACKED_REQUEST_ID (UINT64_MAX << 8)

struct sim_process *hosts_draw_victim(struct hosts *hosts)
{
    struct nk_prng *prng = &hosts->world->prng_faults;
    uint32_t shard = (uint32_t)nk_prng_below(prng, 2 * HOSTS_SHARDS);
    struct sim_process *victim = hosts_process(hosts, nk_prng_between(prng, 1, hosts->count));
    for (size_t i = 1; i <= hosts->count && shard < HOSTS_SHARDS; i++) {
        struct sim_process *process = hosts_process(hosts, i);
        struct shardhost_replica replica;
        if (process->role != NULL && shardhost_inspect(process->role, shard, &replica) &&
            replica.leads) {
            victim = process;
        }
    }
    return victim;
}

uint64_t hosts_draw_down_us(struct hosts *hosts)
{
    return nk_prng_between(&hosts->world->prng_faults, 1, DOWN_MS_MAX) * NK_US_PER_MS;
}

void hosts_fill_disk(struct sim_node *node, uint64_t percent)
{
    sim_trace(node->world, "disk-full", node->node_id, percent);
    sim_fs_limit_space(node->fs, sim_fs_used(node->fs) * 800 / (800 - percent));
}

void hosts_free_disk_space(struct hosts *hosts)
{
    for (size_t i = 1; i <= hosts->count; i++) {
        hosts->nodes[i].stays_full = false;
        sim_fs_limit_space(hosts->world->nodes[i].fs, UINT64_MAX);
    }
}

/* Drops the frames from all other nodes to `node`, and optionally its outbound frames as well. The
 * gossip process and the clients remain connected. */
static void isolate_node(struct sim_node *node, bool outbound)
{
    struct sim_world *world = node->world;
    sim_trace(world, "partition", node->node_id, outbound);
    for (size_t other = 1; other < world->node_count; other++) {
        world->cut[other][node->number] |= other != node->number;
        world->cut[node->number][other] |= other != node->number && outbound;
    }
}

void hosts_inject_fault(struct hosts *hosts, struct sim_process *victim)
{
    struct sim_world *world = hosts->world;
    struct nk_prng *prng = &world->prng_faults;
    uint64_t span_us = hosts_draw_down_us(hosts);
    switch (nk_prng_below(prng, 11)) {
    case 0:
    case 1:
        if (victim->role != NULL) {
            sim_process_kill(victim, span_us);
        }
        break;
    case 2:
        if (victim->role != NULL) {
            sim_node_power_loss(victim->node, span_us);
        }
        break;
    case 3:
        sim_process_pause(victim, span_us);
        break;
    case 4:
    case 5:
        isolate_node(victim->node, nk_prng_chance(prng, 500000));

        /* Some partitions heal before the clients of the node time out. */
        if (nk_prng_chance(prng, 500000)) {
            sim_world_advance(world, nk_prng_between(prng, 400, 1000) * NK_US_PER_MS);
            sim_net_heal(world);
        }
        break;
    case 6:
        victim->node->disk_slow_until_us = world->now_us + span_us;
        break;
    case 7:
        hosts_fill_disk(victim->node, nk_prng_below(prng, 100));
        break;
    default:
        sim_net_heal(world);
        hosts_free_disk_space(hosts);
        break;
    }
}

void hosts_stop_faults(struct hosts *hosts)
{
    struct sim_world *world = hosts->world;
    sim_net_heal(world);
    hosts_free_disk_space(hosts);
    if (world->links != NULL) {
        sim_net_set_shape(world, (struct links_shape){0});
    }
    world->profile.frame_lost = 0;
    world->profile.publication_lost = 0;
    world->profile.frame_slow = 0;
    hosts->kill_chance = 0;
    hosts->next_fault_us = UINT64_MAX;
    for (size_t i = 0; i < world->node_count; i++) {
        world->nodes[i].disk_slow_until_us = 0;
    }
}

/* ---- Replica moves ---- */

/* Returns the ID of a running node with or without a replica of the shard, or of a random node if
 * there is no such node. */
static char *draw_node_id(struct hosts *hosts, uint32_t shard, bool with_replica)
{
    size_t first = nk_prng_below(&hosts->world->prng_faults, hosts->count);
    for (size_t i = 0; i < hosts->count; i++) {
        struct sim_process *process = hosts_process(hosts, (first + i) % hosts->count + 1);
        struct shardhost_replica replica;
        if (process->role != NULL &&
            shardhost_inspect(process->role, shard, &replica) == with_replica) {
            return process->node->node_id;
        }
    }
    return hosts->world->nodes[first + 1].node_id;
}

/* Sends the request to every shardhost. Only the leader executes it. */
static void broadcast_move(struct hosts *hosts, const struct move_request *move)
{
    struct nk_buf bytes = {0};
    request_pack_move(move, &bytes);
    Norikv__Internal__V1__ShardRequest request = NORIKV__INTERNAL__V1__SHARD_REQUEST__INIT;
    request.id = UNTRACKED_REQUEST_ID;
    request.shard = move->shard;
    request.op = NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_TRANSFER;
    request.request = (ProtobufCBinaryData){bytes.size, bytes.data};
    request.timeout_ms = 1000;
    for (size_t i = 1; i <= hosts->count; i++) {
        if (hosts_process(hosts, i)->role != NULL) {
            clients_send(hosts, i, &request);
        }
    }
    nk_buf_deinit(&bytes);
}

void hosts_move_replica(struct hosts *hosts)
{
    struct nk_prng *prng = &hosts->world->prng_faults;

    /* The range includes the system shard. */
    struct move_request move = {.shard = (uint32_t)nk_prng_below(prng, HOSTS_SHARDS + 1)};
    move.to = draw_node_id(hosts, move.shard, false);
    move.transfers_leader = nk_prng_chance(prng, 500000);
    if (!move.transfers_leader || nk_prng_chance(prng, 500000)) {
        move.from = draw_node_id(hosts, move.shard, true);
    }
    if (move.from != move.to) {
        sim_trace(hosts->world, "move", move.to, move.shard);
        broadcast_move(hosts, &move);
    }
}
