/* The event queue and the phases of a tier 3 run. Simulated time is constant while an event is
 * handled and then jumps to the next event. Events with equal times run in the order in which they
 * were scheduled. */

#include <stdarg.h>

#include "tests/sim/cluster/world.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/hash.h"
#include "services/shardhost/shardhost.h"
#include "tests/sim/check/replication.h"
#include "tests/sim/env/corruption.h"

/* A run that needs more events is assumed to hang. */
#define EVENTS_MAX   UINT64_C(5000000)
#define CHURN_STEPS  5

/* The maximum time between two steps. */
#define CHURN_US_MAX (600 * NK_US_PER_MS)

/* The time for the leader to notice an abandoned move and remove the learner. */
#define MOVE_END_US  (3 * NK_US_PER_SEC)

static const char *const check_names[SIM_CHECK_COUNT] = {
    [SIM_CHECK_HISTORY] = "history",
    [SIM_CHECK_VERSION] = "version",
    [SIM_CHECK_IDEMPOTENCY] = "idempotency",
    [SIM_CHECK_RESPONSE] = "response",
    [SIM_CHECK_WIRE] = "wire",
    [SIM_CHECK_TERM] = "term",
    [SIM_CHECK_VIEW] = "view",
    [SIM_CHECK_CLUSTER] = "cluster",
    [SIM_CHECK_START] = "start",
    [SIM_CHECK_EXIT] = "exit",
    [SIM_CHECK_QUARANTINE] = "quarantine",
    [SIM_CHECK_LOG] = "log",
    [SIM_CHECK_AVAILABILITY] = "availability",
    [SIM_CHECK_QUIESCENCE] = "quiescence",
    [SIM_CHECK_REPAIR] = "repair",
    [SIM_CHECK_QUORUM] = "quorum",
    [SIM_CHECK_HEALTH] = "health",
    [SIM_CHECK_GROUP] = "group",
    [SIM_CHECK_EVICTION] = "eviction",
    [SIM_CHECK_ISOLATION] = "isolation",
    [SIM_CHECK_CLONE] = "clone",
    [SIM_CHECK_ROLLBACK] = "rollback",
    [SIM_CHECK_ELECTION] = "election",
    [SIM_CHECK_FAILOVER] = "failover",
    [SIM_CHECK_ROUTING] = "routing",
    [SIM_CHECK_SNAPSHOT] = "snapshot",
};

const char *sim_check_name(enum sim_check check)
{
    return check_names[check];
}

void sim_trace(struct sim_world *world, const char *what, const char *detail, uint64_t number)
{
    uint64_t mix[3] = {world->trace_hash, world->now_us, number};
    world->trace_hash = nk_xxh64(nk_bytes_of(mix, sizeof mix), 0);
    world->trace_hash = nk_xxh64(nk_bytes_of_string(what), world->trace_hash);
    world->trace_hash = nk_xxh64(nk_bytes_of_string(detail), world->trace_hash);
    if (world->options.trace) {
        (void)printf("%10llu.%03llu %-10s %s %llu\n", (unsigned long long)(world->now_us / 1000),
                     (unsigned long long)(world->now_us % 1000), what, detail,
                     (unsigned long long)number);
    }
}

void sim_fail(struct sim_world *world, enum sim_check check, const char *format, ...)
{
    if (world->failed || world->ending) {
        return;
    }
    world->failed = true;
    world->failed_check = check;
    va_list arguments;
    va_start(arguments, format);
    (void)vsnprintf(world->failure, sizeof world->failure, format, arguments);
    va_end(arguments);
    sim_trace(world, "FAILURE", world->failure, 0);
}

void sim_at(struct sim_world *world, uint64_t due_us, struct sim_event *event)
{
    NK_ASSERT(event->fire != NULL);
    nk_heap_remove(&world->events, &event->due);
    event->due.order = nk_max_u64(due_us, world->now_us);
    nk_heap_push(&world->events, &event->due);
}

void sim_cancel(struct sim_world *world, struct sim_event *event)
{
    nk_heap_remove(&world->events, &event->due);
}

void sim_world_open(uint64_t seed, const struct sim_options *options, struct sim_world **out_world)
{
    struct sim_world *world = nk_alloc_zero(1, sizeof *world);
    world->seed = seed;
    world->options = *options;
    nk_prng_init(&world->prng, seed);
    nk_prng_init(&world->prng_clients, nk_prng_next(&world->prng));
    nk_prng_init(&world->prng_faults, nk_prng_next(&world->prng));
    nk_heap_init(&world->events);
    uint64_t disk_seed = nk_prng_next(&world->prng);
    sim_profile_draw(world);
    sim_wire_open(world);
    for (size_t i = 0; i < world->node_count; i++) {
        sim_node_open(world, i, disk_seed + i);
    }
    *out_world = world;
}

void sim_world_close(struct sim_world **world_p)
{
    struct sim_world *world = *world_p;
    if (world == NULL) {
        return;
    }
    world->ending = true;
    sim_nemesis_close(world);
    for (size_t i = 0; i < world->node_count; i++) {
        sim_node_close(&world->nodes[i]);
    }
    sim_workload_close(world);
    sim_cancel(world, &world->links_event);
    links_close(&world->links);
    /* The remaining events are frames in flight, which free themselves when they fire. */
    while (nk_heap_peek(&world->events) != NULL) {
        struct sim_event *event =
            NK_CONTAINER_OF(nk_heap_peek(&world->events), struct sim_event, due);
        nk_heap_remove(&world->events, &event->due);
        event->fire(event);
    }
    nk_heap_deinit(&world->events);
    sim_wire_close(world);
    nk_free(world);
    *world_p = NULL;
}

void sim_world_result(const struct sim_world *world, struct sim_result *out_result)
{
    *out_result =
        (struct sim_result){.trace_hash = world->trace_hash, .events = world->event_count};
    if (world->failed) {
        out_result->check = sim_check_name(world->failed_check);
        (void)snprintf(out_result->failure, sizeof out_result->failure, "%s", world->failure);
    }
}

/* Completes a scheduled power cut or kill after the disk has reached the chosen operation. */
static void stop_disk(struct sim_node *node)
{
    uint64_t restart_us = sim_nemesis_down_us(node->world);
    node->cut_armed = false;
    if (node->cut_is_power) {
        sim_node_power_loss(node, restart_us);
    } else {
        sim_process_kill(&node->processes[SIM_SHARDHOST], restart_us);
    }
}

static void run_next_event(struct sim_world *world)
{
    struct nk_heap_node *due = nk_heap_peek(&world->events);
    NK_ASSERT(due != NULL);
    NK_ASSERT(due->order >= world->now_us);
    world->now_us = due->order;
    nk_heap_remove(&world->events, due);
    struct sim_event *event = NK_CONTAINER_OF(due, struct sim_event, due);
    world->event_count++;
    event->fire(event);
    sim_process_kill_due(world);
    for (size_t i = 0; i < world->node_count; i++) {
        struct sim_node *node = &world->nodes[i];
        if (node->cut_armed && sim_fs_power_missed(node->fs)) {
            stop_disk(node);
        }
    }
}

static void run_until(struct sim_world *world, uint64_t end_us,
                      bool (*done)(const struct sim_world *))
{
    while (!world->failed && nk_heap_peek(&world->events) != NULL &&
           nk_heap_peek(&world->events)->order <= end_us && !(done != NULL && done(world))) {
        if (world->event_count >= EVENTS_MAX) {
            sim_fail(world, SIM_CHECK_AVAILABILITY, "did not finish within %llu events",
                     (unsigned long long)EVENTS_MAX);
            return;
        }
        run_next_event(world);
    }
    if (done == NULL && !world->failed) {
        world->now_us = nk_max_u64(world->now_us, end_us);
    }
}

void sim_world_advance(struct sim_world *world, uint64_t span_us)
{
    run_until(world, world->now_us + span_us, NULL);
}

void sim_world_trace_replicas(struct sim_world *world)
{
    for (size_t i = 0; i < world->node_count; i++) {
        const struct sim_process *host = &world->nodes[i].processes[SIM_SHARDHOST];
        for (uint32_t id = 0; host->role != NULL && id <= world->config.cluster.total_shards;
             id++) {
            char memory[512];
            struct nk_text text;
            nk_text_init(&text, memory, sizeof memory);
            shardhost_describe(host->role, id, &text);
            sim_trace(world, host->name, memory, id);
        }
    }
}

typedef bool condition(struct sim_world *world, struct nk_text *reason);

/* Runs until the condition holds or a check fails. Returns false, with the reason in `memory`, if
 * `end_us` is reached first. */
static bool wait_until(struct sim_world *world, uint64_t end_us, condition *holds, char *memory,
                       size_t size)
{
    for (;;) {
        struct nk_text reason;
        nk_text_init(&reason, memory, size);
        if (world->failed || holds(world, &reason)) {
            return true;
        }
        if (world->now_us >= end_us) {
            return false;
        }
        run_until(world, world->now_us + 100 * NK_US_PER_MS, NULL);
    }
}

/* Fails the check unless the condition holds before `end_us`. */
static void await_condition(struct sim_world *world, uint64_t end_us, condition *holds,
                            enum sim_check check, const char *after)
{
    char memory[1024];
    if (!wait_until(world, end_us, holds, memory, sizeof memory)) {
        sim_world_trace_replicas(world);
        sim_fail(world, check, "%llu ms after %s: %s", (unsigned long long)world->options.settle_ms,
                 after, memory);
    }
}

/* Lets all clients finish and read every key, and then waits for the cluster to become idle. */
static void settle(struct sim_world *world, const char *after)
{
    sim_trace(world, "settle", after, 0);
    sim_workload_settle(world);
    uint64_t end_us = world->now_us + world->options.settle_ms * NK_US_PER_MS;
    run_until(world, end_us, sim_workload_settled);
    if (world->failed) {
        return;
    }
    char memory[1024];
    struct nk_text reason;
    if (!sim_workload_settled(world)) {
        nk_text_init(&reason, memory, sizeof memory);
        bool quiet = sim_is_quiescent(world, &reason);
        sim_fail(world, SIM_CHECK_AVAILABILITY,
                 "not every client was served within %llu ms after %s: %s",
                 (unsigned long long)world->options.settle_ms, after,
                 quiet ? "all processes are healthy" : memory);
        return;
    }
    await_condition(world, end_us, sim_is_quiescent, SIM_CHECK_QUIESCENCE, after);
}

/* Flips a bit while all nodes are down. Reads may then fail, but must not return wrong data. */
static void read_after_bit_flip(struct sim_world *world)
{
    sim_trace(world, "bit-flip", "", 0);
    for (size_t i = 0; i < world->node_count; i++) {
        sim_node_kill(&world->nodes[i], 100 * NK_US_PER_MS);
    }
    struct sim_node *node = sim_draw_node(world, &world->prng_faults);
    struct sim_corruption damage =
        sim_corrupt_bit(node->fs, world->config.cluster.total_shards, &world->prng_faults);
    if (damage.what != NULL) {
        sim_trace(world, damage.what, damage.file, damage.offset);
        node->corrupted = true;
        sim_workload_read_after_corruption(world);
        run_until(world, world->now_us + world->options.settle_ms * NK_US_PER_MS,
                  sim_workload_settled);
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

/* Slow frames outlast the other faults and may cause an election. A new leader restarts the timeout
 * of an abandoned move, so the deadline is extended once. */
static void await_full_replication(struct sim_world *world, const char *after)
{
    uint64_t end_us = world->now_us + world->options.settle_ms * NK_US_PER_MS;
    char memory[1024];
    if (!wait_until(world, end_us, is_fully_replicated, memory, sizeof memory) &&
        move_wait_us(world) > 0) {
        end_us = world->now_us + move_wait_us(world) + MOVE_END_US;
    }
    await_condition(world, end_us, is_fully_replicated, SIM_CHECK_REPAIR, after);
}

/* Runs the workload while replicas are moved and nodes are killed. */
static void run_churn(struct sim_world *world, const char *what)
{
    struct nk_prng *prng = &world->prng_faults;
    sim_workload_resume(world);
    for (size_t i = 0; i < CHURN_STEPS && !world->failed; i++) {
        sim_move(sim_draw_node(world, prng));
        run_until(world, world->now_us + nk_prng_below(prng, CHURN_US_MAX), NULL);
        if (nk_prng_chance(prng, 400000)) {
            sim_node_kill(sim_draw_node(world, prng), sim_nemesis_down_us(world));
        }
    }
    settle(world, what);
    await_full_replication(world, what);
}

/* Restarts one of at least three nodes with corrupt data. The cluster must repair itself. */
static void corrupt_and_repair(struct sim_world *world)
{
    await_full_replication(world, "the final power loss");
    if (world->failed) {
        return;
    }
    struct sim_node *node = sim_draw_node(world, &world->prng_faults);
    sim_node_power_loss(node, sim_nemesis_down_us(world));
    struct sim_corruption damage =
        sim_corrupt_store(node->fs, &node->processes[SIM_SHARDHOST].meta,
                          world->config.cluster.total_shards + 1, &world->prng_faults);
    if (damage.what != NULL) {
        sim_trace(world, damage.what, damage.file, damage.offset);
        node->corrupted = true;
        run_churn(world, damage.what);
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

/* Starts the nodes. The workload and the faults begin either immediately or after the bootstrap. */
static void start_cluster(struct sim_world *world)
{
    if (!world->profile.fault_free_bootstrap) {
        sim_workload_open(world);
        sim_nemesis_open(world);
    }
    for (size_t i = 0; i < sim_process_count(world); i++) {
        sim_process_start(sim_process_at(world, i));
    }
    if (world->profile.fault_free_bootstrap) {
        run_until(world, world->options.settle_ms * NK_US_PER_MS, is_bootstrapped);
        if (!world->failed && !is_bootstrapped(world)) {
            sim_fail(world, SIM_CHECK_CLUSTER,
                     "the bootstrap did not finish within %llu ms without faults",
                     (unsigned long long)world->options.settle_ms);
        }
        sim_workload_open(world);
        sim_nemesis_open(world);
    }
}

bool sim_world_run(struct sim_world *world)
{
    start_cluster(world);
    run_until(world, world->now_us + world->options.run_ms * NK_US_PER_MS, NULL);
    sim_nemesis_stop(world);
    settle(world, "the faults stopped");
    if (!world->failed && world->profile.clocks) {
        /* Give the shardhosts time to log every clock jump before the final restart. */
        run_until(world, world->now_us + 10 * NK_US_PER_SEC, NULL);
    }
    if (!world->failed) {
        /* Every acknowledged write must be recoverable from the disks alone. */
        for (size_t i = 0; i < world->node_count; i++) {
            sim_node_power_loss(&world->nodes[i], 10 * NK_US_PER_MS);
        }
        settle(world, "the final power loss");
    }
    if (!world->failed && world->profile.flips_bit) {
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
    return !world->failed;
}

/* ---- Backup scenario adapter ---- */

static void *tier_open(uint64_t seed, bool trace, const struct backups_setting *setting)
{
    struct sim_world *world;
    sim_world_open(seed, &(struct sim_options){.trace = trace, .backups = setting}, &world);
    sim_nemesis_open(world);
    for (size_t i = 0; i < sim_process_count(world); i++) {
        sim_process_start(sim_process_at(world, i));
    }
    return world;
}

static void tier_close(void *cluster, struct sim_result *out_result)
{
    struct sim_world *world = cluster;
    sim_world_result(world, out_result);
    sim_world_close(&world);
}

static uint64_t tier_now_us(void *cluster)
{
    return ((struct sim_world *)cluster)->now_us;
}

static bool tier_run(void *cluster, uint64_t span_us)
{
    struct sim_world *world = cluster;
    run_until(world, world->now_us + span_us, NULL);
    return !world->failed;
}

static void tier_stop_faults(void *cluster)
{
    sim_nemesis_stop(cluster);
}

static bool tier_submit(void *cluster, struct gateway_request *request, uint64_t timeout_us)
{
    struct sim_world *world = cluster;
    struct gateway *gateway =
        sim_draw_node(world, &world->prng_clients)->processes[SIM_GATEWAY].role;
    request->deadline_us = world->now_us + timeout_us;
    if (gateway != NULL) {
        gateway_submit(gateway, request);
    }
    return gateway != NULL;
}

const struct backups_tier backups_tier_3 = {
    tier_open, tier_close, tier_now_us, tier_run, tier_stop_faults, tier_submit,
};
