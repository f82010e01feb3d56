/* Injects the random faults of tier 2, and requests replica moves and leadership transfers. */

#include "common/base/alloc.h"
#include "proto/norikv/internal/v1/shard.pb-c.h"
#include "services/shardhost/shardhost.h"
#include "tests/sim/cluster/workload/workload.h"
#include "tests/sim/shardhost/tier2.h"

#define DOWN_MS_MAX          1500

/* How often, and for how long at most, a move request is repeated. */
#define MOVE_RETRY_US        (100 * NK_US_PER_MS)
#define MOVE_US_MAX          (3 * NK_US_PER_SEC)

/* A request ID that no client is waiting for. */
#define UNTRACKED_REQUEST_ID (UINT64_MAX << 8)

struct sim_process *tier2_draw_victim(struct tier2 *tier2)
{
    struct nk_prng *prng = &tier2->world->prng_faults;
    uint32_t shard = (uint32_t)nk_prng_below(prng, 2 * TIER2_SHARDS);
    struct sim_process *victim = tier2_process(tier2, nk_prng_between(prng, 1, tier2->count));
    for (size_t i = 1; i <= tier2->count && shard < TIER2_SHARDS; i++) {
        struct sim_process *process = tier2_process(tier2, i);
        struct shardhost_replica replica;
        if (process->role != NULL && shardhost_inspect(process->role, shard, &replica) &&
            replica.is_leader) {
            victim = process;
        }
    }
    return victim;
}

uint64_t tier2_draw_down_us(struct tier2 *tier2)
{
    return nk_prng_between(&tier2->world->prng_faults, 1, DOWN_MS_MAX) * NK_US_PER_MS;
}

void tier2_fill_disk(struct sim_node *node, uint64_t percent)
{
    sim_trace(node->world, "disk-full", node->node_id, percent);
    sim_fs_limit_space(node->fs, sim_fs_used_bytes(node->fs) * 800 / (800 - percent));
}

void tier2_free_disk_space(struct tier2 *tier2)
{
    for (size_t i = 1; i <= tier2->count; i++) {
        tier2->nodes[i].stays_full = false;
        sim_fs_limit_space(tier2->world->nodes[i].fs, UINT64_MAX);
    }
}

/* Drops the frames from all other nodes to `node`, and optionally its outbound frames as well. The
 * gossip process and the clients remain connected. */
static void isolate_node(struct sim_node *node, bool outbound)
{
    struct sim_world *world = node->world;
    sim_trace(world, "partition", node->node_id, outbound);
    for (size_t other = 1; other < world->node_count; other++) {
        world->partitioned[other][node->number] |= other != node->number;
        world->partitioned[node->number][other] |= other != node->number && outbound;
    }
}

void tier2_inject_fault(struct tier2 *tier2, struct sim_process *victim)
{
    struct sim_world *world = tier2->world;
    struct nk_prng *prng = &world->prng_faults;
    uint64_t duration_us = tier2_draw_down_us(tier2);
    switch (nk_prng_below(prng, 11)) {
    case 0:
    case 1:
        if (victim->role != NULL) {
            sim_process_kill(victim, duration_us);
        }
        break;
    case 2:
        if (victim->role != NULL) {
            sim_node_power_loss(victim->node, duration_us);
        }
        break;
    case 3:
        sim_process_pause(victim, duration_us);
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
        victim->node->disk_slow_until_us = world->now_us + duration_us;
        break;
    case 7:
        tier2_fill_disk(victim->node, nk_prng_below(prng, 100));
        break;
    default:
        sim_net_heal(world);
        tier2_free_disk_space(tier2);
        break;
    }
}

void tier2_stop_faults(struct tier2 *tier2)
{
    struct sim_world *world = tier2->world;
    sim_net_heal(world);
    tier2_free_disk_space(tier2);
    if (world->links != NULL) {
        sim_net_set_shape(world, (struct links_shape){0});
    }
    world->profile.frame_loss_chance = 0;
    world->profile.publication_loss_chance = 0;
    world->profile.slow_frame_chance = 0;
    tier2->kill_chance = 0;
    tier2->next_fault_us = UINT64_MAX;
    for (size_t i = 0; i < world->node_count; i++) {
        world->nodes[i].disk_slow_until_us = 0;
    }
}

/* ---- Replica moves ---- */

/* Returns the ID of a running node that has, or does not have, a replica of the shard, as the
 * caller requests. Returns the ID of a random node if no node qualifies. */
static char *draw_node_id(struct tier2 *tier2, uint32_t shard, bool with_replica)
{
    size_t first = nk_prng_below(&tier2->world->prng_faults, tier2->count);
    for (size_t i = 0; i < tier2->count; i++) {
        struct sim_process *process = tier2_process(tier2, (first + i) % tier2->count + 1);
        struct shardhost_replica replica;
        if (process->role != NULL &&
            shardhost_inspect(process->role, shard, &replica) == with_replica) {
            return process->node->node_id;
        }
    }
    return tier2->world->nodes[first + 1].node_id;
}

/* Sends the request to every shardhost. Only the leader executes it. */
static void broadcast_move(struct tier2 *tier2, const struct move_request *move)
{
    struct nk_buf bytes = {0};
    request_pack_move(move, &bytes);
    Norikv__Internal__V1__ShardRequest request = NORIKV__INTERNAL__V1__SHARD_REQUEST__INIT;
    request.id = UNTRACKED_REQUEST_ID;
    request.shard = move->shard;
    request.op = NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_TRANSFER;
    request.request = (ProtobufCBinaryData){bytes.size, bytes.data};
    request.timeout_ms = 1000;
    for (size_t i = 1; i <= tier2->count; i++) {
        if (tier2_process(tier2, i)->role != NULL) {
            clients_send(tier2, i, &request);
        }
    }
    nk_buf_deinit(&bytes);
}

/* A move request that is repeated until its deadline, as a gateway would repeat it. */
struct repeated_move {
    struct sim_event retry;
    struct sim_world *world;
    struct move_request request;
    uint64_t deadline_us;
};

static void repeat_move(struct sim_event *event)
{
    struct repeated_move *move = NK_CONTAINER_OF(event, struct repeated_move, retry);
    struct sim_world *world = move->world;
    if (world->closing || world->now_us >= move->deadline_us) {
        nk_free(move);
        return;
    }
    broadcast_move(world->tier2, &move->request);
    sim_schedule(world, world->now_us + MOVE_RETRY_US, event);
}

void tier2_move_replica(struct tier2 *tier2, uint64_t end_us)
{
    struct nk_prng *prng = &tier2->world->prng_faults;

    /* The range includes the system shard. */
    struct move_request move = {.shard = (uint32_t)nk_prng_below(prng, TIER2_SHARDS + 1)};
    move.to = draw_node_id(tier2, move.shard, false);
    move.transfers_leader = nk_prng_chance(prng, 500000);
    if (!move.transfers_leader || nk_prng_chance(prng, 500000)) {
        move.from = draw_node_id(tier2, move.shard, true);
    }
    if (move.from != move.to) {
        sim_trace(tier2->world, "move", move.to, move.shard);
        uint64_t deadline_us = tier2->world->now_us + nk_prng_between(prng, 1, MOVE_US_MAX);
        struct repeated_move *repeated = nk_alloc(sizeof *repeated);
        *repeated = (struct repeated_move){
            .retry = {.name = "move-retry", .fire = repeat_move},
            .world = tier2->world,
            .request = move,
            .deadline_us = nk_min_u64(deadline_us, end_us),
        };
        repeat_move(&repeated->retry);
    }
}
