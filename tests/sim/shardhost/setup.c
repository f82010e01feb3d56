/* Creates the nodes of a tier 2 seed, and checks the behavior of each process through the hooks of
 * the runtime. */

#include "common/base/alloc.h"
#include "services/shardhost/shardhost.h"
#include "tests/sim/shardhost/tier2.h"

#define KILL_DELAY_US_MAX (20 * NK_US_PER_MS)
#define BOOTSTRAP_US      (500 * NK_US_PER_MS)

/* The backup scenario adds a gateway and two admin processes. */
#define BACKUP_NODES      3

/* ---- Hooks ---- */

static void kill_after_log_message(struct sim_event *event)
{
    struct sim_process *process = NK_CONTAINER_OF(event, struct tier2_node, delayed_kill)->process;
    struct nk_prng *prng = &process->world->prng_faults;
    if (process->role == NULL) {
        return;
    }
    uint64_t down_us = nk_prng_between(prng, NK_US_PER_MS, NK_US_PER_SEC);
    if (nk_prng_chance(prng, 500000)) {
        sim_node_power_loss(process->node, down_us);
    } else {
        sim_process_kill(process, down_us);
    }
}

/* Fails the run unless an injected fault explains the logged error. This tier injects no I/O
 * errors, so the only valid causes are stalled disks and injected corruption. */
static void check_logged_error(struct sim_process *process, const char *message)
{
    bool quarantine = strcmp(message, SHARDHOST_LOG_QUARANTINED) == 0;
    bool explained =
        quarantine ? process->node->corrupted : strcmp(message, SHARDHOST_LOG_DISK_STALLED) == 0;
    if (!process->terminating && !explained) {
        sim_fail(process->world, quarantine ? SIM_CHECK_QUARANTINE : SIM_CHECK_LOG, "%s: %s",
                 process->name, message);
    }
}

static void on_logged(struct sim_process *process, enum nk_log_level level, const char *message,
                      const struct nk_log_field *, size_t)
{
    struct sim_world *world = process->world;
    struct tier2 *tier2 = world->tier2;
    size_t number = process->node->number;
    if (level >= NK_LOG_INFO && number > 0 &&
        nk_prng_chance(&world->prng_faults, tier2->kill_chance)) {
        sim_schedule(world, world->now_us + nk_prng_below(&world->prng_faults, KILL_DELAY_US_MAX),
                     &tier2->nodes[number].delayed_kill);
    }
    tier2->joining |= strcmp(message, SHARDHOST_LOG_JOINED) == 0;
    if (level >= NK_LOG_ERROR) {
        check_logged_error(process, message);
    }
}

/* Accepts an exit only if the process failed to start because of corrupt data. A running process
 * must never exit in this tier. */
static bool accept_exit(struct sim_process *process, bool starting, enum nk_err err,
                        uint64_t *out_restart_us)
{
    *out_restart_us = 100 * NK_US_PER_MS;
    return starting && process->node->corrupted && (err == NK_CORRUPT || err == NK_NO_SPACE);
}

static uint64_t count_disk_calls(const struct sim_process *process)
{
    return sim_fs_operations(process->node->fs) + process->meta_calls;
}

static void on_callback_begins(struct sim_process *process)
{
    struct tier2 *tier2 = process->world->tier2;
    tier2->joining = false;
    tier2->disk_calls = count_disk_calls(process);
}

/* Checks that the event loop has not accessed the disk. */
static void on_callback_ends(struct sim_process *process, const char *callback)
{
    const struct tier2 *tier2 = process->world->tier2;
    uint64_t calls = count_disk_calls(process) - tier2->disk_calls;
    if (calls > 0 && tier2->bootstrapped && !tier2->joining) {
        sim_fail(process->world, SIM_CHECK_EVENT_LOOP,
                 "%s made %llu disk calls on its event loop while handling %s", process->name,
                 (unsigned long long)calls, callback);
    }
}

static void on_ticked(struct sim_process *process)
{
    if (process->role_type == SIM_SHARDHOST) {
        tier2_check_leaders(process);
    }
}

static void close_tier(struct sim_world *world)
{
    struct tier2 *tier2 = world->tier2;
    for (size_t i = 0; i < world->node_count; i++) {
        sim_cancel(world, &tier2->nodes[i].delayed_kill);
    }
    if (tier2->clients != NULL) {
        clients_close(tier2);
    }
    tier2_free_leader_history(tier2);
    nk_free(tier2);
}

static const struct sim_hooks hooks = {
    .ticked = on_ticked,
    .callback_begins = on_callback_begins,
    .callback_ends = on_callback_ends,
    .logged = on_logged,
    .accept_exit = accept_exit,
    .close = close_tier,
};

/* ---- Nodes ---- */

static void draw_profile(struct nk_prng *prng, struct sim_profile *profile)
{
    profile->frame_delay_us_max =
        nk_prng_between(prng, 30, nk_prng_below(prng, 3) == 0 ? 20000 : 400);
    profile->slow_frame_chance = (uint32_t)nk_prng_below(prng, 3) * 5000;
    profile->slow_frame_us_max = nk_prng_between(prng, 1, 400) * NK_US_PER_MS;
    profile->frame_loss_chance =
        nk_prng_below(prng, 2) == 0 ? 0 : (uint32_t)nk_prng_below(prng, 20000);
    profile->publication_loss_chance = profile->frame_loss_chance;
    profile->queue_frames_max = SIZE_MAX;
    profile->job_delay_us_max =
        nk_prng_between(prng, 20, nk_prng_below(prng, 3) == 0 ? 20000 : 500);
    profile->slow_job_chance = (uint32_t)nk_prng_below(prng, 3) * 5000;
    profile->slow_job_us_max = nk_prng_between(prng, 1, 300) * NK_US_PER_MS;
}

static void draw_settings(struct nk_prng *prng, struct nk_config *config)
{
    nk_config_defaults(config);
    config->cluster.total_shards = TIER2_SHARDS;
    config->lsm.memtable_bytes = nk_prng_between(prng, 4, 32) * NK_KIB;
    config->raft.segment_bytes = nk_prng_between(prng, 4, 64) * NK_KIB;
    config->raft.verify_interval_ms = 500;
    config->raft.lease_reads = nk_prng_chance(prng, 500000);
    config->disk.reserve_bytes = 0;
    config->watch.history_bytes = SIM_WATCH_HISTORY_BYTES;

    /* Small chunks make snapshot transfers last long enough to overlap with faults. */
    config->raft.snapshot_chunk_bytes = 2 * NK_KIB;
    if (nk_prng_below(prng, 2) == 0) {
        /* A follower that was offline must catch up from the log or from a snapshot. */
        config->raft.entry_cache_bytes = 0;

        /* Retain no segments, a few segments or effectively all of them. */
        uint64_t retained = nk_prng_below(prng, 3);
        config->raft.retained_log_bytes =
            retained * retained * retained * config->raft.segment_bytes * 2;
    }
}

/* Disables all but one role of the node, and draws the rate of its clock. */
static void assign_role(struct tier2 *tier2, struct sim_node *node)
{
    enum sim_role role = node->number == 0                  ? SIM_GOSSIP
                         : node->number <= tier2->count     ? SIM_SHARDHOST
                         : node->number == tier2->count + 1 ? SIM_GATEWAY
                                                            : SIM_ADMIN;
    for (enum sim_role role_type = 0; role_type < SIM_ROLE_COUNT; role_type++) {
        node->processes[role_type].disabled = role_type != role;
    }
    node->clock_rate_permille =
        nk_prng_between(&tier2->world->prng, TIER2_CLOCK_RATE_MIN, TIER2_CLOCK_RATE_MAX);
    tier2->nodes[node->number] = (struct tier2_node){
        .process = &node->processes[role],
        .delayed_kill = {.name = "delayed-kill", .fire = kill_after_log_message},
    };
}

/* Lets the first shardhost bootstrap a cluster, which the other processes then join. */
static void bootstrap_cluster(struct tier2 *tier2)
{
    struct sim_world *world = tier2->world;
    struct sim_process *first = tier2_process(tier2, 1);
    struct shardhost_replica system;
    sim_process_start(&world->nodes[0].processes[SIM_GOSSIP]);
    sim_process_start(first);
    while (!world->failed &&
           !shardhost_inspect(first->role, world->config.cluster.total_shards, &system)) {
        sim_world_advance(world, BOOTSTRAP_US);
    }
    for (size_t i = 2; i < world->node_count; i++) {
        sim_process_start(tier2_process(tier2, i));
    }
    sim_world_advance(world, BOOTSTRAP_US);
    tier2->bootstrapped = true;
}

struct tier2 *tier2_open(uint64_t seed, const struct sim_options *options)
{
    struct sim_world *world = sim_world_open(seed, options, &hooks);
    struct tier2 *tier2 = nk_alloc_zero(1, sizeof *tier2);
    world->tier2 = tier2;
    tier2->world = world;
    tier2->count = nk_prng_below(&world->prng, 4) == 0 ? TIER2_SHARDHOSTS_MAX : 3;
    world->node_count = 1 + tier2->count;
    draw_profile(&world->prng, &world->profile);
    draw_settings(&world->prng, &world->config);
    if (options->backups != NULL) {
        world->node_count += BACKUP_NODES;
        backups_configure(options->backups, &world->config);
    }
    sim_nodes_open(world);
    sim_nodes_share_gossip(world);
    for (size_t i = 0; i < world->node_count; i++) {
        assign_role(tier2, &world->nodes[i]);
    }
    bootstrap_cluster(tier2);
    return tier2;
}
