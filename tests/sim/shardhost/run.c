/* Runs one tier 2 seed. Clients run while faults are injected, and the cluster must then
 * recover. */

#include "tests/sim/shardhost/tier2.h"

#define RUN_US              (5 * NK_US_PER_SEC)

/* This timeout only detects a hang. */
#define RECOVERY_TIMEOUT_US (20 * NK_US_PER_SEC)

/* This timeout is long, because each new leader waits 10 s before it abandons a replica move. */
#define REPAIR_TIMEOUT_US   (60 * NK_US_PER_SEC)

/* The maximum time between two moves. */
#define MOVE_MS_MAX         1000

/* One seed in this many runs the scenario in disk_faults.c. */
#define DISK_FAULT_INTERVAL 8

/* Lets the clients finish and read every key, and then waits for the replicas to converge. */
static void verify_recovery(struct tier2 *tier2, const char *after)
{
    struct sim_world *world = tier2->world;
    uint64_t end_us = world->now_us + RECOVERY_TIMEOUT_US;
    clients_begin_verification(tier2);
    sim_world_run_until(world, end_us, clients_are_verified);
    if (!world->failed && !clients_are_verified(world)) {
        sim_world_trace_replicas(world);
        sim_fail(world, SIM_CHECK_AVAILABILITY, "not every client was served after %s", after);
    }
    sim_world_require(world, end_us, tier2_is_converged, SIM_CHECK_CONVERGENCE, after);
}

static void run_faults(struct tier2 *tier2, uint64_t duration_us)
{
    struct sim_world *world = tier2->world;
    struct nk_prng *prng = &world->prng_faults;
    tier2->kill_chance = (uint32_t)nk_prng_below(prng, 3) * 100000;
    uint64_t mean_interval_us = nk_prng_between(prng, 20, 1000) * NK_US_PER_MS;
    uint64_t end_us = world->now_us + duration_us;
    uint64_t move_us = nk_prng_chance(prng, 500000) ? 0 : UINT64_MAX;
    uint64_t reshape_us = links_seed_is_slow(world->seed) ? 0 : UINT64_MAX;
    while (!world->failed && world->now_us < end_us) {
        if (world->now_us >= reshape_us) {
            sim_net_set_shape(world, links_draw_shape(prng, 1, tier2->count));
            reshape_us = world->now_us + nk_prng_below(prng, RUN_US);
        }
        sim_world_advance(world, nk_prng_between(prng, 1, 2 * mean_interval_us));
        tier2_inject_fault(tier2, tier2_draw_victim(tier2));
        if (world->now_us >= move_us) {
            tier2_move_replica(tier2, end_us);
            move_us = world->now_us + nk_prng_between(prng, 1, MOVE_MS_MAX) * NK_US_PER_MS;
        }
    }
    tier2_stop_faults(tier2);
    verify_recovery(tier2, "the faults stopped");
}

/* Restarts one host with corrupt data while the other faults continue. All groups must be
 * repaired. */
static void corrupt_and_repair(struct tier2 *tier2)
{
    struct sim_world *world = tier2->world;
    sim_world_require(world, world->now_us + REPAIR_TIMEOUT_US, tier2_is_fully_replicated,
                      SIM_CHECK_CONVERGENCE, "the faults stopped");
    if (world->failed) {
        return;
    }
    struct sim_node *node = tier2_draw_victim(tier2)->node;
    (void)sim_node_corrupt(node, tier2_draw_down_us(tier2));
    clients_resume(tier2);
    run_faults(tier2, nk_prng_below(&world->prng_faults, RUN_US));
    sim_world_require(world, world->now_us + REPAIR_TIMEOUT_US, tier2_is_fully_replicated,
                      SIM_CHECK_REPAIR, "a store was corrupted");
}

void tier2_run_seed(uint64_t seed, const struct sim_options *options, struct sim_result *out_result)
{
    struct tier2 *tier2 = tier2_open(seed, options);
    struct sim_world *world = tier2->world;
    clients_open(tier2);
    run_faults(tier2, RUN_US);
    if (!world->failed && seed % DISK_FAULT_INTERVAL == 0) {
        tier2_run_disk_fault(tier2);
        verify_recovery(tier2, "a disk fault");
    } else if (seed % 2 == 1) {
        corrupt_and_repair(tier2);
    }
    if (!world->failed) {
        clients_check(tier2);
    }
    sim_world_close(&world, out_result);
}

/* ---- Backup scenario adapter ---- */

static struct sim_world *open_for_backups(uint64_t seed, const struct sim_options *options)
{
    struct tier2 *tier2 = tier2_open(seed, options);
    tier2->kill_chance = (uint32_t)nk_prng_below(&tier2->world->prng_faults, 3) * 50000;
    return tier2->world;
}

static void advance_with_faults(struct sim_world *world, uint64_t duration_us)
{
    struct tier2 *tier2 = world->tier2;
    struct nk_prng *prng = &world->prng_faults;
    if (world->now_us >= tier2->next_fault_us) {
        tier2_inject_fault(tier2,
                           tier2_process(tier2, nk_prng_between(prng, 1, world->node_count - 1)));
        tier2->next_fault_us = world->now_us + nk_prng_between(prng, 1, NK_US_PER_SEC);
    }
    sim_world_advance(world, duration_us);
}

static void stop_faults(struct sim_world *world)
{
    tier2_stop_faults(world->tier2);
}

static struct sim_process *choose_gateway(struct sim_world *world)
{
    return tier2_process(world->tier2, world->tier2->count + 1);
}

const struct backups_tier backups_tier_2 = {
    .open = open_for_backups,
    .advance = advance_with_faults,
    .stop_faults = stop_faults,
    .choose_gateway = choose_gateway,
};
