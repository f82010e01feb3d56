/* Runs one tier 2 seed. Clients run while faults are injected, and the cluster must then
 * recover. */

#include "tests/sim/shardhost/hosts.h"

#define RUN_US              (5 * NK_US_PER_SEC)

/* This timeout only detects a hang. */
#define SETTLE_US           (20 * NK_US_PER_SEC)

/* This timeout is long, because each new leader waits 10 s before it abandons a move. */
#define REPAIR_US           (60 * NK_US_PER_SEC)

/* The maximum time between two moves. */
#define MOVE_MS_MAX         1000

/* One seed in this many runs the scenario in disk_faults.c. */
#define DISK_FAULT_INTERVAL 8

/* Lets the clients finish and read every key, and then waits for the replicas to converge. */
static void settle(struct hosts *hosts, const char *after)
{
    struct sim_world *world = hosts->world;
    uint64_t end_us = world->now_us + SETTLE_US;
    clients_settle(hosts);
    sim_world_run_until(world, end_us, clients_settled);
    if (!world->failed && !clients_settled(world)) {
        sim_world_trace_replicas(world);
        sim_fail(world, SIM_CHECK_AVAILABILITY, "not every client was served after %s", after);
    }
    sim_world_require(world, end_us, hosts_converged, SIM_CHECK_SETTLE, after);
}

static void run_faults(struct hosts *hosts, uint64_t span_us)
{
    struct sim_world *world = hosts->world;
    struct nk_prng *prng = &world->prng_faults;
    hosts->kill_chance = (uint32_t)nk_prng_below(prng, 3) * 100000;
    uint64_t mean_interval_us = nk_prng_between(prng, 20, 1000) * NK_US_PER_MS;
    uint64_t end_us = world->now_us + span_us;
    uint64_t move_us = nk_prng_chance(prng, 500000) ? 0 : UINT64_MAX;
    uint64_t reshape_us = links_seed_is_slow(world->seed) ? 0 : UINT64_MAX;
    while (!world->failed && world->now_us < end_us) {
        if (world->now_us >= reshape_us) {
            sim_net_set_shape(world, links_draw_shape(prng, 1, hosts->count));
            reshape_us = world->now_us + nk_prng_below(prng, RUN_US);
        }
        sim_world_advance(world, nk_prng_between(prng, 1, 2 * mean_interval_us));
        hosts_inject_fault(hosts, hosts_draw_victim(hosts));
        if (world->now_us >= move_us) {
            hosts_move_replica(hosts);
            move_us = world->now_us + nk_prng_between(prng, 1, MOVE_MS_MAX) * NK_US_PER_MS;
        }
    }
    hosts_stop_faults(hosts);
    settle(hosts, "the faults stopped");
}

/* Restarts one host with corrupt data while the other faults continue. All groups must be
 * repaired. */
static void corrupt_and_repair(struct hosts *hosts)
{
    struct sim_world *world = hosts->world;
    sim_world_require(world, world->now_us + REPAIR_US, hosts_fully_replicated, SIM_CHECK_SETTLE,
                      "the faults stopped");
    if (world->failed) {
        return;
    }
    struct sim_node *node = hosts_draw_victim(hosts)->node;
    (void)sim_node_corrupt(node, hosts_draw_down_us(hosts));
    clients_resume(hosts);
    run_faults(hosts, nk_prng_below(&world->prng_faults, RUN_US));
    sim_world_require(world, world->now_us + REPAIR_US, hosts_fully_replicated, SIM_CHECK_REPAIR,
                      "a store was corrupted");
}

void hosts_run_seed(uint64_t seed, const struct sim_options *options, struct sim_result *out_result)
{
    struct hosts *hosts = hosts_open(seed, options);
    struct sim_world *world = hosts->world;
    clients_open(hosts);
    run_faults(hosts, RUN_US);
    if (!world->failed && seed % DISK_FAULT_INTERVAL == 0) {
        hosts_run_disk_fault(hosts);
        settle(hosts, "a disk fault");
    } else if (seed % 2 == 1) {
        corrupt_and_repair(hosts);
    }
    if (!world->failed) {
        clients_check(hosts);
    }
    sim_world_close(&world, out_result);
}

/* ---- Backup scenario adapter ---- */

static struct sim_world *open_for_backups(uint64_t seed, const struct sim_options *options)
{
    struct hosts *hosts = hosts_open(seed, options);
    hosts->kill_chance = (uint32_t)nk_prng_below(&hosts->world->prng_faults, 3) * 50000;
    return hosts->world;
}

static void advance_with_faults(struct sim_world *world, uint64_t span_us)
{
    struct hosts *hosts = world->hosts;
    struct nk_prng *prng = &world->prng_faults;
    if (world->now_us >= hosts->next_fault_us) {
        hosts_inject_fault(hosts,
                           hosts_process(hosts, nk_prng_between(prng, 1, world->node_count - 1)));
        hosts->next_fault_us = world->now_us + nk_prng_between(prng, 1, NK_US_PER_SEC);
    }
    sim_world_advance(world, span_us);
}

static void stop_faults(struct sim_world *world)
{
    hosts_stop_faults(world->hosts);
}

static struct sim_process *choose_gateway(struct sim_world *world)
{
    return hosts_process(world->hosts, world->hosts->count + 1);
}

const struct backups_tier backups_tier_2 = {
    .open = open_for_backups,
    .advance = advance_with_faults,
    .stop_faults = stop_faults,
    .choose_gateway = choose_gateway,
};
