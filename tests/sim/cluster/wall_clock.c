/* The wall clocks, and log time (services/shardhost/kv/kv.h) as far as it is known from outside.
 *
 * Log time runs like the simulated time whatever the wall clock does, with one exception: a restart
 * of the shardhost counts a jump that the log does not know yet as time that has passed, or, if it
 * was backwards, loses what had passed since the last stamp.  So there are two clocks more: between
 * two moments log time advances at most as much as the fast one and at least as much as the slow
 * one.  Both run like the simulated time and move apart at such a restart.
 *
 * With several nodes the slow clock stands still, so nothing must ever have expired: each change of
 * a shard's leader may lose as much as the last message of the former one took.
 *
 * With --wrong-clock, the fast clock is exactly the simulated time, because a majority of the wall
 * clocks is correct. */

#include "tests/sim/cluster/world.h"

#define SLOW_START_MS (UINT64_C(1) << 50) /* beyond all that it may lose */

/* What the promise allows: a shardhost that is not disturbed logs a jump of a second or more within
 * this time. */
#define LOGGED_US     (4 * NK_US_PER_SEC)
#define NOT_LOGGED_MS ((int64_t)1000)

#define DAY_MS        (UINT64_C(24) * 3600 * 1000)

#define ROUNDING_MS   2 /* of a start */

uint64_t sim_wall_ms(const struct sim_node *node)
{
    return (uint64_t)node->wall_start_ms + node->world->now_us / NK_US_PER_MS;
}

uint64_t sim_fast_ms(const struct sim_world *world)
{
    return world->now_us / NK_US_PER_MS + world->clock.gained_ms;
}

uint64_t sim_slow_ms(const struct sim_world *world)
{
    return world->node_count > 1
               ? 0
               : SLOW_START_MS + world->now_us / NK_US_PER_MS - world->clock.lost_ms;
}

uint64_t sim_slow_max_ms(const struct sim_world *world)
{
    return nk_max_u64(world->clock.slow_max_ms, sim_slow_ms(world));
}

static int64_t limited(int64_t value, int64_t min, int64_t max)
{
    return value < min ? min : value > max ? max : value;
}

/* What has happened long enough ago is in the log. */
static void log_jumps(struct sim_world *world)
{
    struct sim_clock *clock = &world->clock;
    if (world->now_us >= clock->disturbed_until_us + LOGGED_US) {
        clock->jumps_max_ms = limited(clock->jumps_max_ms, 0, NOT_LOGGED_MS);
        clock->jumps_min_ms = limited(clock->jumps_min_ms, -NOT_LOGGED_MS, 0);
    }
}

void sim_clock_disturb(struct sim_world *world, uint64_t until_us)
{
    log_jumps(world);
    world->clock.disturbed_until_us = nk_max_u64(world->clock.disturbed_until_us, until_us);
}

int64_t sim_wall_jump(struct sim_node *node, int64_t by_ms)
{
    struct sim_world *world = node->world;
    struct sim_clock *clock = &world->clock;
    sim_clock_disturb(world, world->now_us);
    by_ms = limited(by_ms, -(int64_t)sim_wall_ms(node), INT64_MAX);
    node->wall_start_ms += by_ms;
    /* The last stamp may be from before any of the jumps, so any number of the latest may count. */
    clock->jumps_max_ms = limited(clock->jumps_max_ms + by_ms, 0, INT64_MAX);
    clock->jumps_min_ms = limited(clock->jumps_min_ms + by_ms, INT64_MIN, 0);
    return by_ms;
}

/* A little more than a day exceeds the default retention of idempotency records. */
int64_t sim_draw_clock_error_ms(struct nk_prng *prng)
{
    uint64_t error_ms = nk_prng_between(prng, 1, 10000);
    error_ms += nk_prng_chance(prng, 800000) ? DAY_MS : 0;
    return nk_prng_chance(prng, 500000) ? (int64_t)error_ms : -(int64_t)error_ms;
}

/* A stamp may be from the slowest wall clock, and be compared with the fastest. */
static uint64_t spread_ms(const struct sim_world *world)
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
    sim_clock_disturb(world, world->now_us);
    uint64_t passed_ms = sim_fast_ms(world); /* no more can be lost */
    uint64_t back_ms = nk_min_u64((uint64_t)-clock->jumps_min_ms, passed_ms);
    clock->slow_max_ms = sim_slow_max_ms(world);
    clock->gained_ms += (uint64_t)clock->jumps_max_ms + spread_ms(world) + ROUNDING_MS;
    clock->lost_ms += back_ms + ROUNDING_MS;
}
