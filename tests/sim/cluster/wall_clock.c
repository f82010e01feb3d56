/* Injects wall clock jumps and computes bounds on log time (services/shardhost/engine/kv/kv.h).
 *
 * Log time normally advances with the simulated time, regardless of the wall clock. The exception
 * is a shardhost restart. A forward jump that has not been logged yet then counts as elapsed time,
 * and a backward jump loses the time since the last timestamp. The checks therefore use a fast and
 * a slow clock. Over any interval, log time advances at most as much as the fast clock and at least
 * as much as the slow clock. Both follow the simulated time and diverge at such restarts.
 *
 * In a cluster of several nodes, the slow clock is stopped, so no value is ever required to have
 * expired. This is necessary because every leader change may lose the transit time of the previous
 * leader's last message.
 *
 * With --wrong-clock, the fast clock is exactly the simulated time, because a majority of the wall
 * clocks is correct. */

#include "tests/sim/cluster/tier3.h"

/* The slow clock starts high enough that it cannot underflow. */
#define SLOW_START_MS         (UINT64_C(1) << 50)

/* In the absence of other faults, a shardhost must log a jump of JUMP_LOG_THRESHOLD_MS or more
 * within this time. */
#define JUMP_LOG_DELAY_US     (4 * NK_US_PER_SEC)
#define JUMP_LOG_THRESHOLD_MS ((int64_t)1000)

#define DAY_MS                (UINT64_C(24) * 3600 * 1000)

/* The rounding error that each restart may add. */
#define ROUNDING_MS           2

uint64_t sim_fast_clock_ms(const struct sim_world *world)
{
    return world->now_us / NK_US_PER_MS + world->clock.gained_ms;
}

uint64_t sim_slow_clock_ms(const struct sim_world *world)
{
    return world->node_count > 1
               ? 0
               : SLOW_START_MS + world->now_us / NK_US_PER_MS - world->clock.lost_ms;
}

uint64_t sim_slow_clock_max_ms(const struct sim_world *world)
{
    return nk_max_u64(world->clock.slow_max_ms, sim_slow_clock_ms(world));
}

static int64_t clamp_i64(int64_t value, int64_t min, int64_t max)
{
    return value < min ? min : value > max ? max : value;
}

/* Stops tracking the large clock jumps that the shardhost must have logged by now. */
static void expire_logged_jumps(struct sim_world *world)
{
    struct sim_clock *clock = &world->clock;
    if (world->now_us >= clock->faulty_until_us + JUMP_LOG_DELAY_US) {
        clock->jumps_max_ms = clamp_i64(clock->jumps_max_ms, 0, JUMP_LOG_THRESHOLD_MS);
        clock->jumps_min_ms = clamp_i64(clock->jumps_min_ms, -JUMP_LOG_THRESHOLD_MS, 0);
    }
}

void sim_clock_record_fault(struct sim_world *world, uint64_t until_us)
{
    expire_logged_jumps(world);
    world->clock.faulty_until_us = nk_max_u64(world->clock.faulty_until_us, until_us);
}

int64_t sim_jump_wall_clock(struct sim_node *node, int64_t delta_ms)
{
    struct sim_world *world = node->world;
    struct sim_clock *clock = &world->clock;
    sim_clock_record_fault(world, world->now_us);
    delta_ms = clamp_i64(delta_ms, -(int64_t)sim_wall_ms(node), INT64_MAX);
    node->wall_start_ms += delta_ms;
    /* The last logged timestamp may precede any of the jumps, so a restart may be affected by any
     * suffix of the jump sequence. Track the largest and the smallest suffix sum. */
    clock->jumps_max_ms = clamp_i64(clock->jumps_max_ms + delta_ms, 0, INT64_MAX);
    clock->jumps_min_ms = clamp_i64(clock->jumps_min_ms + delta_ms, INT64_MIN, 0);
    return delta_ms;
}

/* Most errors are slightly larger than a day, which exceeds the default retention of idempotency
 * records. */
int64_t sim_draw_clock_error_ms(struct nk_prng *prng)
{
    uint64_t error_ms = nk_prng_between(prng, 1, 10000);
    error_ms += nk_prng_chance(prng, 800000) ? DAY_MS : 0;
    return nk_prng_chance(prng, 500000) ? (int64_t)error_ms : -(int64_t)error_ms;
}

/* Returns the largest difference between two wall clocks. A timestamp from the slowest clock may be
 * compared with the fastest one. */
static uint64_t wall_clock_spread_ms(const struct sim_world *world)
{
    int64_t lowest = INT64_MAX;
    int64_t highest = INT64_MIN;
    for (size_t i = 0; i < world->node_count; i++) {
        int64_t start_ms = world->nodes[i].wall_start_ms;
        lowest = start_ms < lowest ? start_ms : lowest;
        highest = start_ms > highest ? start_ms : highest;
    }
    return (uint64_t)(highest - lowest);
}

void sim_clock_restarted(struct sim_world *world)
{
    struct sim_clock *clock = &world->clock;
    if (world->options.wrong_clock) {
        return;
    }
    sim_clock_record_fault(world, world->now_us);

    /* Log time cannot fall behind by more than the total elapsed time. */
    uint64_t elapsed_ms = sim_fast_clock_ms(world);
    uint64_t backward_ms = nk_min_u64((uint64_t)-clock->jumps_min_ms, elapsed_ms);
    clock->slow_max_ms = sim_slow_clock_max_ms(world);
    clock->gained_ms += (uint64_t)clock->jumps_max_ms + wall_clock_spread_ms(world) + ROUNDING_MS;
    clock->lost_ms += backward_ms + ROUNDING_MS;
}
