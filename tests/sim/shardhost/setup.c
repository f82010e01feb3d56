/* Creates the nodes of a tier 2 seed, and checks the behavior of each process through the hooks of
 * the runtime. */

#include "common/base/alloc.h"
#include "services/shardhost/shardhost.h"
#include "tests/sim/shardhost/hosts.h"

#define KILL_DELAY_US_MAX (20 * NK_US_PER_MS)
#define BOOTSTRAP_US      (500 * NK_US_PER_MS)

/* The backup scenario adds a gateway and two admin processes. */
#define BACKUP_NODES      3

/* ---- Hooks ---- */

static void kill_after_log_message(struct sim_event *event)
{
    struct sim_process *process = NK_CONTAINER_OF(event, struct hosts_node, delayed_kill)->process;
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

/* This tier injects no I/O errors, so only stalled disks and injected corruption may cause logged
 * errors. */
static void check_logged_error(struct sim_process *process, const char *message)
{
    bool quarantine = strstr(message, "quarantined") != NULL;
    bool explained =
        quarantine ? process->node->corrupted : strncmp(message, "disk stalled", 12) == 0;
    if (!process->dying && !explained) {
        sim_fail(process->world, quarantine ? SIM_CHECK_QUARANTINE : SIM_CHECK_LOG, "%s: %s",
                 process->name, message);
    }
}

static void on_logged(struct sim_process *process, enum nk_log_level level, const char *message,
                      const struct nk_log_field *fields, size_t field_count)
{
    struct sim_world *world = process->world;
    struct hosts *hosts = world->hosts;
    size_t number = process->node->number;
    (void)fields;
    (void)field_count;
    if (level >= NK_LOG_INFO && number > 0 &&
        nk_prng_chance(&world->prng_faults, hosts->kill_chance)) {
        sim_at(world, world->now_us + nk_prng_below(&world->prng_faults, KILL_DELAY_US_MAX),
               &hosts->nodes[number].delayed_kill);
    }
    hosts->joining |= strstr(message, "joined a cluster") != NULL;
    if (level >= NK_LOG_ERROR) {
        check_logged_error(process, message);
    }
}

/* A running process must never exit. A process with corrupt data may fail to start. */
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
    struct hosts *hosts = process->world->hosts;
    hosts->joining = false;
    hosts->disk_calls = count_disk_calls(process);
}

/* Checks that the event loop has not accessed the disk. */
static void on_callback_ends(struct sim_process *process, const char *callback)
{
    const struct hosts *hosts = process->world->hosts;
    uint64_t calls = count_disk_calls(process) - hosts->disk_calls;
    if (calls > 0 && hosts->bootstrapped && !hosts->joining && process->which != SIM_ADMIN) {
        sim_fail(process->world, SIM_CHECK_LOOP,
                 "%s made %llu disk calls on its event loop while handling %s", process->name,
                 (unsigned long long)calls, callback);
    }
}

static void on_ticked(struct sim_process *process)
{
    if (process->which == SIM_SHARDHOST) {
        hosts_check_leaders(process);
    }
}

static void close_tier(struct sim_world *world)
{
    struct hosts *hosts = world->hosts;
    for (size_t i = 0; i < world->node_count; i++) {
        sim_cancel(world, &hosts->nodes[i].delayed_kill);
    }
    if (hosts->clients != NULL) {
        clients_close(hosts);
    }
    hosts_leaders_free(hosts);
    nk_free(hosts);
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
    profile->frame_us_max = nk_prng_between(prng, 30, nk_prng_below(prng, 3) == 0 ? 20000 : 400);
    profile->frame_slow = (uint32_t)nk_prng_below(prng, 3) * 5000;
    profile->frame_slow_us = nk_prng_between(prng, 1, 400) * NK_US_PER_MS;
    profile->frame_lost = nk_prng_below(prng, 2) == 0 ? 0 : (uint32_t)nk_prng_below(prng, 20000);
    profile->publication_lost = profile->frame_lost;
    profile->queue_frames_max = SIZE_MAX;
    profile->job_us_max = nk_prng_between(prng, 20, nk_prng_below(prng, 3) == 0 ? 20000 : 500);
    profile->job_slow = (uint32_t)nk_prng_below(prng, 3) * 5000;
    profile->job_slow_us = nk_prng_between(prng, 1, 300) * NK_US_PER_MS;
}

static void draw_settings(struct nk_prng *prng, struct nk_config *config)
{
    nk_config_defaults(config);
    config->cluster.total_shards = HOSTS_SHARDS;
    config->lsm.memtable_bytes = nk_prng_between(prng, 4, 32) * NK_KIB;
    config->raft.segment_bytes = nk_prng_between(prng, 4, 64) * NK_KIB;
    config->disk.reserve_bytes = 0;

    /* Small chunks make snapshot transfers last long enough to overlap with faults. */
    config->raft.snapshot_chunk_bytes = 2 * NK_KIB;
    if (nk_prng_below(prng, 2) == 0) {
        /* A follower that was offline must catch up from the log or from a snapshot. */
        config->raft.snapshot_log_bytes = 0;

        /* Retain no segments, a few segments or effectively all of them. */
        uint64_t retained = nk_prng_below(prng, 3);
        config->raft.retained_log_bytes =
            retained * retained * retained * config->raft.segment_bytes * 2;
    }
}

/* Disables all but one role of the node, and draws the rate of its clock. */
static void assign_role(struct hosts *hosts, struct sim_node *node)
{
    enum sim_role role = node->number == 0                  ? SIM_GOSSIP
                         : node->number <= hosts->count     ? SIM_SHARDHOST
                         : node->number == hosts->count + 1 ? SIM_GATEWAY
                                                            : SIM_ADMIN;
    for (enum sim_role which = 0; which < SIM_ROLE_COUNT; which++) {
        node->processes[which].disabled = which != role;
    }
    node->clock_rate_permille =
        nk_prng_between(&hosts->world->prng, HOSTS_RATE_MIN, HOSTS_RATE_MAX);
    hosts->nodes[node->number] = (struct hosts_node){
        .process = &node->processes[role],
        .delayed_kill = {.name = "delayed-kill", .fire = kill_after_log_message},
    };
}

/* Lets the first shardhost bootstrap a cluster, which the other processes then join. */
static void bootstrap_cluster(struct hosts *hosts)
{
    struct sim_world *world = hosts->world;
    struct sim_process *first = hosts_process(hosts, 1);
    struct shardhost_replica system;
    sim_process_start(&world->nodes[0].processes[SIM_GOSSIP]);
    sim_process_start(first);
    while (!world->failed &&
           !shardhost_inspect(first->role, world->config.cluster.total_shards, &system)) {
        sim_world_advance(world, BOOTSTRAP_US);
    }
    for (size_t i = 2; i < world->node_count; i++) {
        sim_process_start(hosts_process(hosts, i));
    }
    sim_world_advance(world, BOOTSTRAP_US);
    hosts->bootstrapped = true;
}

struct hosts *hosts_open(uint64_t seed, const struct sim_options *options)
{
    struct sim_world *world = sim_world_open(seed, options, &hooks);
    struct hosts *hosts = nk_alloc_zero(1, sizeof *hosts);
    world->hosts = hosts;
    hosts->world = world;
    hosts->count = nk_prng_below(&world->prng, 4) == 0 ? HOSTS_MAX : 3;
    world->node_count = 1 + hosts->count;
    draw_profile(&world->prng, &world->profile);
    draw_settings(&world->prng, &world->config);
    if (options->backups != NULL) {
        world->node_count += BACKUP_NODES;
        backups_configure(options->backups, &world->config);
    }
    sim_nodes_open(world);
    sim_nodes_share_gossip(world);
    for (size_t i = 0; i < world->node_count; i++) {
        assign_role(hosts, &world->nodes[i]);
    }
    bootstrap_cluster(hosts);
    return hosts;
}
