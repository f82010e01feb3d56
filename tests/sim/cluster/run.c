/* The phases of the default tier 3 scenario. */

#include "services/shardhost/shardhost.h"
#include "tests/sim/check/replication.h"
#include "tests/sim/cluster/tier3.h"
#include "tests/sim/env/corruption.h"

#define CHURN_STEPS        5

/* The maximum time between two churn steps. */
#define CHURN_US_MAX       (600 * NK_US_PER_MS)

/* The time that a leader needs to detect an abandoned replica move and remove the learner. */
#define LEARNER_REMOVAL_US (3 * NK_US_PER_SEC)

/* Even with a short TTL, an idempotency record outlasts the faults of a seed. After this pause,
 * some of those records have expired and others have not. */
#define RECORD_EXPIRY_US   (12 * NK_US_PER_SEC)

struct sim_world *tier3_open(uint64_t seed, const struct sim_options *options)
{
    struct sim_world *world = sim_world_open(seed, options, &tier3_hooks);
    sim_profile_draw(world);
    sim_wire_open(world);
    sim_nodes_open(world);
    if (options->wrong_clock && nk_prng_chance(&world->prng_faults, 500000)) {
        struct sim_node *node = &world->nodes[world->profile.wrong_clock_node];
        node->clock_error_ms = sim_draw_clock_error_ms(&world->prng_faults);
        node->wall_start_ms += node->clock_error_ms;
    }
    return world;
}

void tier3_verify_recovery(struct sim_world *world, const char *after)
{
    sim_trace(world, "verify", after, 0);
    sim_workload_begin_verification(world);
    uint64_t end_us = world->now_us + world->options.recovery_ms * NK_US_PER_MS;
    sim_world_run_until(world, end_us, sim_workload_is_verified);
    if (world->failed) {
        return;
    }
    char buffer[1024];
    struct nk_text reason;
    if (!sim_workload_is_verified(world)) {
        nk_text_init(&reason, buffer, sizeof buffer);
        bool quiescent = sim_is_quiescent(world, &reason);
        sim_fail(world, SIM_CHECK_AVAILABILITY,
                 "not every client was served within %llu ms after %s: %s",
                 (unsigned long long)world->options.recovery_ms, after,
                 quiescent ? "all processes are healthy" : buffer);
        return;
    }
    sim_world_require(world, end_us, sim_is_quiescent, SIM_CHECK_QUIESCENCE, after);
}

/* Flips a bit while all nodes of a small cluster are down. Reads may then fail, but must not return
 * wrong data. */
static void read_after_bit_flip(struct sim_world *world)
{
    sim_trace(world, "bit-flip", "", 0);
    for (size_t i = 0; i < world->node_count; i++) {
        sim_node_kill(&world->nodes[i], 100 * NK_US_PER_MS);
    }
    struct sim_node *node = sim_draw_node(world, &world->prng_faults);
    struct sim_corruption corruption =
        sim_corrupt_bit(node->fs, world->config.cluster.total_shards, &world->prng_faults);
    if (corruption.description != NULL) {
        sim_trace(world, corruption.description, corruption.file, corruption.offset);
        node->corrupted = true;
        sim_workload_read_after_corruption(world);
        sim_world_run_until(world, world->now_us + world->options.recovery_ms * NK_US_PER_MS,
                            sim_workload_is_verified);
    }
}

static bool is_fully_replicated(struct sim_world *world, struct nk_text *reason)
{
    void *hosts[SIM_NODES_MAX];
    for (size_t i = 0; i < world->node_count; i++) {
        hosts[i] = world->nodes[i].processes[SIM_SHARDHOST].role;
    }
    return sim_is_quiescent(world, reason) &&
           sim_groups_fully_replicated(hosts, world->node_count, &world->config, reason);
}

/* Returns the longest time for which a leader will retain the learner of an abandoned move. */
static uint64_t move_wait_us(const struct sim_world *world)
{
    uint64_t wait_us = 0;
    for (size_t i = 0; i < world->node_count; i++) {
        const void *host = world->nodes[i].processes[SIM_SHARDHOST].role;
        for (uint32_t shard = 0; shard < world->config.cluster.total_shards; shard++) {
            struct shardhost_replica replica;
            if (host != NULL && shardhost_inspect(host, shard, &replica)) {
                wait_us = nk_max_u64(wait_us, replica.move_wait_us);
            }
        }
    }
    return wait_us;
}

/* Waits until every group is fully replicated. The deadline may be extended once, because slow
 * frames outlast the other faults and may cause an election, and a new leader restarts the timeout
 * of an abandoned move. */
static void await_full_replication(struct sim_world *world, const char *after)
{
    uint64_t end_us = world->now_us + world->options.recovery_ms * NK_US_PER_MS;
    if (!sim_world_wait(world, end_us, is_fully_replicated) && move_wait_us(world) > 0) {
        end_us = world->now_us + move_wait_us(world) + LEARNER_REMOVAL_US;
    }
    sim_world_require(world, end_us, is_fully_replicated, SIM_CHECK_REPAIR, after);
}

/* Runs the workload while leaders are transferred and nodes are killed. */
static void run_churn(struct sim_world *world, const char *after)
{
    struct nk_prng *prng = &world->prng_faults;
    sim_workload_resume(world);
    for (size_t i = 0; i < CHURN_STEPS && !world->failed; i++) {
        sim_transfer_leader(sim_draw_node(world, prng));
        sim_world_advance(world, nk_prng_below(prng, CHURN_US_MAX));
        if (nk_prng_chance(prng, 400000)) {
            uint64_t down_us = sim_nemesis_down_us(world);
            sim_node_kill(sim_draw_node(world, prng), down_us);
        }
    }
    tier3_verify_recovery(world, after);
    await_full_replication(world, after);
}

/* Restarts one of at least three nodes with corrupt data. The cluster must repair itself. */
static void corrupt_and_repair(struct sim_world *world)
{
    await_full_replication(world, "the final power loss");
    if (world->failed) {
        return;
    }
    struct sim_node *node = sim_draw_node(world, &world->prng_faults);
    const char *description = sim_node_corrupt(node, sim_nemesis_down_us(world));
    if (description != NULL) {
        run_churn(world, description);
    }
}

static bool is_bootstrapped(const struct sim_world *world)
{
    const char *reason;
    bool ready = true;
    for (size_t i = 0; i < world->node_count; i++) {
        const struct sim_process *gateway = &world->nodes[i].processes[SIM_GATEWAY];
        const struct sim_process *shardhost = &world->nodes[i].processes[SIM_SHARDHOST];
        ready = ready && nk_health_ready(gateway->context.health, &reason) &&
                nk_health_ready(shardhost->context.health, &reason);
    }
    return ready;
}

void tier3_start_cluster(struct sim_world *world)
{
    if (!world->profile.fault_free_bootstrap) {
        sim_workload_open(world);
        sim_nemesis_open(world);
    }
    for (size_t i = 0; i < sim_process_count(world); i++) {
        sim_process_start(sim_process_at(world, i));
    }
    if (world->profile.fault_free_bootstrap) {
        sim_world_run_until(world, world->options.recovery_ms * NK_US_PER_MS, is_bootstrapped);
        if (!world->failed && !is_bootstrapped(world)) {
            sim_fail(world, SIM_CHECK_CLUSTER,
                     "the bootstrap did not finish within %llu ms without faults",
                     (unsigned long long)world->options.recovery_ms);
        }
        sim_workload_open(world);
        sim_nemesis_open(world);
    }
}

void tier3_run_seed(uint64_t seed, const struct sim_options *options, struct sim_result *out_result)
{
    struct sim_world *world = tier3_open(seed, options);
    tier3_start_cluster(world);
    sim_world_advance(world, world->options.run_ms * NK_US_PER_MS);
    sim_nemesis_stop(world);
    tier3_verify_recovery(world, "the faults stopped");
    if (!world->failed && world->profile.focus_clocks) {
        /* Give the shardhosts time to log every clock jump before the final restart. */
        sim_world_advance(world, 10 * NK_US_PER_SEC);
    }
    if (!world->failed &&
        world->config.limits.idempotency_ttl_ms * NK_US_PER_MS < RECORD_EXPIRY_US) {
        sim_world_advance(world, RECORD_EXPIRY_US);
    }
    if (!world->failed) {
        /* Every acknowledged write must be recoverable from the disks alone. */
        for (size_t i = 0; i < world->node_count; i++) {
            sim_node_power_loss(&world->nodes[i], 10 * NK_US_PER_MS);
        }
        tier3_verify_recovery(world, "the final power loss");
    }
    if (!world->failed && world->profile.flip_bit_at_end && world->node_count < 3) {
        read_after_bit_flip(world);
    } else if (!world->failed && world->node_count >= 3) {
        corrupt_and_repair(world);
        if (!world->failed && world->links == NULL) {
            sim_partial_partition_run(world);
        }
    }
    if (!world->failed) {
        sim_workload_check(world);
    }
    sim_world_close(&world, out_result);
}

/* ---- Backup scenario adapter ---- */

static struct sim_world *open_for_backups(uint64_t seed, const struct sim_options *options)
{
    struct sim_world *world = tier3_open(seed, options);
    sim_nemesis_open(world);
    for (size_t i = 0; i < sim_process_count(world); i++) {
        sim_process_start(sim_process_at(world, i));
    }
    return world;
}

static struct sim_process *choose_gateway(struct sim_world *world)
{
    return &sim_draw_node(world, &world->prng_clients)->processes[SIM_GATEWAY];
}

const struct backups_tier backups_tier_3 = {
    .open = open_for_backups,
    .advance = sim_world_advance,
    .stop_faults = sim_nemesis_stop,
    .choose_gateway = choose_gateway,
};
