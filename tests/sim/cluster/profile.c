/* Draws the configuration and the fault probabilities of a tier 3 seed. Each seed has its own
 * probabilities, as in swarm testing, because fixed probabilities rarely make two rare events
 * coincide. Some seeds also focus on one area and make the relevant events frequent. */

#include "tests/sim/cluster/tier3.h"

#include "common/base/limits.h"

/* Draws a probability that is often zero, usually small and sometimes large. */
static uint32_t draw_chance(struct nk_prng *prng, uint32_t zero_chance, uint32_t max)
{
    if (nk_prng_chance(prng, zero_chance)) {
        return 0;
    }
    uint32_t limit = nk_prng_chance(prng, 250000) ? max : max / 10;
    return (uint32_t)nk_prng_below(prng, limit + 1);
}

static void draw_speeds(struct sim_world *world)
{
    struct sim_profile *profile = &world->profile;
    struct nk_prng *prng = &world->prng;
    profile->frame_delay_us_max =
        nk_prng_between(prng, 30, nk_prng_chance(prng, 300000) ? 5000 : 400);
    profile->slow_frame_chance = draw_chance(prng, 300000, 50000);
    profile->slow_frame_us_max = nk_prng_between(prng, 1, 400) * NK_US_PER_MS;
    profile->frame_loss_chance = draw_chance(prng, 600000, 30000);
    profile->publication_loss_chance = draw_chance(prng, 300000, 300000);
    profile->requeue_chance = (uint32_t)nk_prng_below(prng, 1000000);
    profile->requeue_us_max = nk_prng_between(prng, 1, 3000) * NK_US_PER_MS;
    profile->queue_frames_max = nk_prng_chance(prng, 150000) ? nk_prng_between(prng, 2, 12) : 4096;
    profile->job_delay_us_max =
        nk_prng_between(prng, 20, nk_prng_chance(prng, 300000) ? 20000 : 500);
    profile->slow_job_chance = draw_chance(prng, 300000, 100000);
    profile->slow_job_us_max = nk_prng_between(prng, 1, 300) * NK_US_PER_MS;
    profile->job_rejection_chance = draw_chance(prng, 800000, 50000);
    profile->startup_crash_chance = draw_chance(prng, 600000, 500000);
    uint64_t focus = nk_prng_below(prng, 10);
    profile->focus_clocks = focus == 0;
    profile->focus_torn_writes = focus == 1;
    profile->focus_deep_trees = focus == 2;
    profile->flip_bit_at_end = nk_prng_chance(prng, 150000);
}

/* Draws the node configuration. Sizes are small, so that even a short run flushes memtables,
 * compacts tables, and rolls over and recycles log segments. */
static void draw_settings(struct sim_world *world)
{
    struct nk_prng *prng = &world->prng;
    struct nk_config *config = &world->config;
    nk_config_defaults(config);
    config->data_dir = "simulated";
    config->watch.history_bytes = SIM_WATCH_HISTORY_BYTES;
    static const uint32_t shards[] = {1, 2, 3, 8, 64, 1024};
    config->cluster.total_shards = shards[nk_prng_below(prng, NK_COUNT_OF(shards))];
    config->lsm.memtable_bytes = nk_prng_between(prng, 4, 32) * NK_KIB;
    if (world->profile.focus_clocks) {
        /* Use many shards so that some remain idle, because every write advances the log time of
         * its shard. */
        config->cluster.total_shards = 1024;
    } else if (world->profile.focus_torn_writes) {
        /* With a large memtable, flushes are rare and most disk writes go to the log. */
        config->lsm.memtable_bytes = NK_MIB;
    } else if (world->profile.focus_deep_trees) {
        config->cluster.total_shards = 1;
        config->lsm.memtable_bytes = 4 * NK_KIB;
    }
    config->lsm.write_buffer_total_bytes =
        config->lsm.memtable_bytes * nk_prng_between(prng, 1, nk_prng_chance(prng, 500000) ? 2 : 8);
    if (world->profile.focus_deep_trees) {
        config->lsm.table_bytes = nk_prng_between(prng, 1, 3) * NK_KIB;
        config->lsm.fanout = 2;
        config->lsm.max_levels = 7;
    }
    config->lsm.block_cache_bytes = nk_prng_between(prng, 1, 64) * NK_KIB;
    config->lsm.filter_bits_per_key = nk_prng_chance(prng, 200000) ? 0 : 10;
    config->lsm.compression = (enum nk_config_compression)nk_prng_below(prng, 3);
    config->raft.segment_bytes = nk_prng_between(prng, 4, 64) * NK_KIB;
    config->raft.verify_interval_ms = 500;
    config->disk.reserve_bytes = nk_prng_chance(prng, 500000) ? 0 : 32 * NK_KIB;
    config->limits.max_value_bytes = 16 * NK_KIB;
    config->limits.request_timeout_ms = (uint32_t)nk_prng_between(prng, 50, 3000);
    world->profile.has_greedy_user = nk_prng_chance(prng, 100000);
    if (nk_prng_chance(prng, 300000)) {
        config->limits.idempotency_ttl_ms = nk_prng_between(prng, 200, 5000);
    }
}

/* Adjusts the settings for a multi-node cluster. The shard count is low, because a seed would
 * otherwise take seconds to run. Idempotency keys use the default retention period, because clients
 * cannot determine when a key expires. */
static void draw_cluster(struct sim_world *world, struct nk_prng *prng)
{
    struct nk_config *config = &world->config;
    struct sim_profile *profile = &world->profile;
    struct nk_config defaults;
    nk_config_defaults(&defaults);
    config->cluster.total_shards = (uint32_t)nk_prng_between(prng, 1, 4);
    config->limits.idempotency_ttl_ms = defaults.limits.idempotency_ttl_ms;
    profile->fault_free_bootstrap = nk_prng_chance(prng, 700000);
    profile->seed_node_count = nk_prng_chance(prng, 500000)
                                   ? world->node_count
                                   : nk_prng_between(prng, 1, world->node_count);
    profile->datagram_loss_chance = draw_chance(prng, 300000, 100000);
    profile->dns_ready_us = nk_prng_chance(prng, 200000) ? nk_prng_below(prng, 3000000) : 0;
    config->raft.retained_log_bytes = nk_prng_below(prng, 3) * 2 * config->raft.segment_bytes;
}

/* Adjusts the profile for --operator. The network and the disks must usually be reliable enough for
 * ok-to-stop to succeed. operator/faults.c injects the faults of this scenario. */
static void draw_for_operator(struct sim_world *world, struct nk_prng *prng)
{
    struct sim_profile *profile = &world->profile;
    world->config.cluster.total_shards = (uint32_t)nk_prng_between(prng, 2, 6);
    if (world->options.nodes > SIM_INITIAL_NODES_MAX) {
        /* Give most nodes of a large cluster a replica. */
        world->config.cluster.total_shards = (uint32_t)world->options.nodes / 2;
    }
    world->config.cluster.replication_factor =
        nk_prng_chance(prng, world->options.swarm ? 400000 : 150000) ? 5 : 3;
    world->config.placement.stop_guard_ms = 4000;
    profile->seed_node_count = 0;
    profile->focus_clocks = false;
    profile->focus_torn_writes = false;
    profile->slow_frame_chance /= 10;
    profile->frame_loss_chance /= 10;
    profile->slow_job_chance /= 10;
}

/* Sets the profile for --slow-network. The slow network is the only fault, and all timeouts have
 * their default values. Compression is disabled, so that snapshots are as large as the data that
 * was written. */
static void draw_for_slow_network(struct sim_world *world)
{
    world->node_count = 3;
    world->profile = (struct sim_profile){
        .frame_delay_us_max = 200,
        .slow_frame_us_max = NK_US_PER_MS,
        .seed_node_count = world->node_count,
        .queue_frames_max = NK_PEER_QUEUE_FRAMES_MAX,
        .job_delay_us_max = 1000,
    };
    nk_config_defaults(&world->config);
    world->config.cluster.total_shards = nk_prng_chance(&world->prng, 500000) ? 3 : 24;
    world->config.lsm.compression = NK_CONFIG_COMPRESSION_NONE;
    world->config.raft.segment_bytes = 4 * NK_MIB;
}

/* Adjusts the profile for --wrong-clock. Every shard has three voters from the start, and two of
 * their clocks are always correct. Therefore, no key or idempotency record may expire early in
 * simulated time (see wall_clock.c). */
static void draw_for_wrong_clock(struct sim_world *world, struct nk_prng *prng)
{
    struct sim_profile *profile = &world->profile;
    profile->wrong_clock_node = nk_prng_below(prng, world->node_count);
    profile->seed_node_count = world->node_count;
    profile->fault_free_bootstrap = true;
    profile->focus_clocks = true;
    profile->focus_torn_writes = false;
    profile->startup_crash_chance /= 10;
}

/* Chooses the cluster size for --data-api. Replicas can move only if there are more than three
 * nodes. Some three-node clusters use the clock faults of --wrong-clock. */
static void draw_nodes_for_data_api(struct sim_world *world, struct nk_prng *prng)
{
    static const size_t counts[] = {1, 1, 2, 3, 3, 3, 3, 4, 4, 4, 4, 5};
    if (world->options.nodes == 0) {
        world->node_count = counts[nk_prng_below(prng, NK_COUNT_OF(counts))];
    }
    world->options.wrong_clock = world->node_count == 3 && nk_prng_chance(prng, 300000);
}

/* Adjusts the settings for --data-api. Idempotency keys are retained for the whole run, so that a
 * client can learn the outcome of every write. */
static void draw_for_data_api(struct sim_world *world, struct nk_prng *prng)
{
    struct nk_config *config = &world->config;
    struct nk_config defaults;
    nk_config_defaults(&defaults);
    if (world->node_count == 1) {
        config->cluster.total_shards = (uint32_t)nk_prng_between(prng, 1, 32);
    }
    config->limits.idempotency_ttl_ms = defaults.limits.idempotency_ttl_ms;

    if (nk_prng_chance(prng, 400000)) {
        config->watch.history_bytes = nk_prng_between(prng, 4, 16) * NK_KIB;
    }
    config->backup.target = "/target";
    world->profile.focus_deep_trees = false;
}

void sim_profile_draw(struct sim_world *world)
{
    if (world->options.slow_network) {
        draw_for_slow_network(world);
        return;
    }
    static const size_t counts[] = {1, 1, 1, 1, 2, 3, 3, 5};

    /* A separate generator makes the other draws independent of the number of nodes. */
    struct nk_prng prng;
    nk_prng_init(&prng, ~world->seed);
    size_t count = counts[nk_prng_below(&prng, NK_COUNT_OF(counts))];
    world->node_count = world->options.nodes != 0 ? (size_t)world->options.nodes : count;
    if (world->options.with_operator) {
        world->node_count =
            nk_max_size(world->options.nodes, SIM_INITIAL_NODES_MAX) + SIM_SPARE_NODES;
    }
    if (world->options.wrong_clock) {
        world->node_count = 3;
    }
    if (world->options.data_api) {
        draw_nodes_for_data_api(world, &prng);
    }
    draw_speeds(world);
    world->profile.focus_deep_trees = world->profile.focus_deep_trees && world->node_count == 1;
    draw_settings(world);
    if (world->node_count > 1) {
        draw_cluster(world, &prng);
    }
    if (world->options.with_operator) {
        draw_for_operator(world, &prng);
    }
    if (world->options.wrong_clock) {
        draw_for_wrong_clock(world, &prng);
    }
    if (world->options.data_api) {
        draw_for_data_api(world, &prng);
    }
    if (world->options.backups != NULL) {
        backups_configure(world->options.backups, &world->config);
        world->profile.focus_clocks = false;
    }
}
