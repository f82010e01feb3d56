/* The event queue. Simulated time is constant while an event is handled and then jumps to the next
 * event. Events with equal times run in the order in which they were scheduled. */

#include "tests/sim/env/world.h"

#include <stdarg.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/hash.h"
#include "services/shardhost/shardhost.h"

/* A run that needs more events is assumed to hang. In a world with more than SMALL_WORLD_NODES
 * machines, the limit grows with the number of pairs of machines. */
#define EVENTS_MAX        UINT64_C(5000000)
#define SMALL_WORLD_NODES 9

/* The interval at which a condition is evaluated. */
#define POLL_US           (100 * NK_US_PER_MS)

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
    [SIM_CHECK_CONVERGENCE] = "convergence",
    [SIM_CHECK_DIVERGENCE] = "divergence",
    [SIM_CHECK_DIGEST] = "digest",
    [SIM_CHECK_EVENT_LOOP] = "event_loop",
    [SIM_CHECK_DEGRADED] = "degraded",
    [SIM_CHECK_QUORUM] = "quorum",
    [SIM_CHECK_HEALTH] = "health",
    [SIM_CHECK_STATUS] = "status",
    [SIM_CHECK_GROUP] = "group",
    [SIM_CHECK_EVICTION] = "eviction",
    [SIM_CHECK_ISOLATION] = "isolation",
    [SIM_CHECK_DURABILITY] = "durability",
    [SIM_CHECK_RECOVERY] = "recovery",
    [SIM_CHECK_BAN] = "ban",
    [SIM_CHECK_BACKUP] = "backup",
    [SIM_CHECK_RETENTION] = "retention",
    [SIM_CHECK_ADVICE] = "advice",
    [SIM_CHECK_SPACE] = "space",
    [SIM_CHECK_KEYSPACE] = "keyspace",
    [SIM_CHECK_REVISION] = "revision",
    [SIM_CHECK_LEASE] = "lease",
    [SIM_CHECK_CLONE] = "clone",
    [SIM_CHECK_ROLLBACK] = "rollback",
    [SIM_CHECK_ELECTION] = "election",
    [SIM_CHECK_FAILOVER] = "failover",
    [SIM_CHECK_ROUTING] = "routing",
    [SIM_CHECK_BUDGET] = "budget",
    [SIM_CHECK_SNAPSHOT] = "snapshot",
    [SIM_CHECK_TXN] = "txn",
    [SIM_CHECK_COUNTER] = "counter",
    [SIM_CHECK_BATCH] = "batch",
    [SIM_CHECK_SCAN] = "scan",
    [SIM_CHECK_WATCH] = "watch",
    [SIM_CHECK_EXPIRE] = "expire",
    [SIM_CHECK_STALL] = "stall",
    [SIM_CHECK_LOCK] = "lock",
};

void sim_trace(struct sim_world *world, const char *label, const char *detail, uint64_t number)
{
    uint64_t mix[3] = {world->trace_hash, world->now_us, number};
    world->trace_hash = nk_xxh64(nk_bytes_of(mix, sizeof mix), 0);
    world->trace_hash = nk_xxh64(nk_bytes_of_string(label), world->trace_hash);
    world->trace_hash = nk_xxh64(nk_bytes_of_string(detail), world->trace_hash);
    if (world->options.trace) {
        (void)printf("%10llu.%03llu %-10s %s %llu\n", (unsigned long long)(world->now_us / 1000),
                     (unsigned long long)(world->now_us % 1000), label, detail,
                     (unsigned long long)number);
    }
}

void sim_fail(struct sim_world *world, enum sim_check check, const char *format, ...)
{
    if (world->failed || world->closing) {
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

void sim_schedule(struct sim_world *world, uint64_t due_us, struct sim_event *event)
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

struct sim_world *sim_world_open(uint64_t seed, const struct sim_options *options,
                                 const struct sim_hooks *hooks)
{
    struct sim_world *world = nk_alloc_zero(1, sizeof *world);
    world->seed = seed;
    world->options = *options;
    world->hooks = hooks;
    nk_prng_init(&world->prng, seed);
    nk_prng_init(&world->prng_clients, nk_prng_next(&world->prng));
    nk_prng_init(&world->prng_faults, nk_prng_next(&world->prng));
    world->disk_seed = nk_prng_next(&world->prng);
    nk_heap_init(&world->events);
    nk_list_init(&world->held_frames);
    return world;
}

void sim_world_close(struct sim_world **world_p, struct sim_result *out_result)
{
    struct sim_world *world = *world_p;
    *out_result =
        (struct sim_result){.trace_hash = world->trace_hash, .events = world->event_count};
    if (world->failed) {
        out_result->check = check_names[world->failed_check];
        (void)snprintf(out_result->failure, sizeof out_result->failure, "%s", world->failure);
    }

    world->closing = true;
    for (size_t i = 0; i < world->node_count; i++) {
        sim_node_close(&world->nodes[i]);
    }
    world->hooks->close(world);
    sim_cancel(world, &world->links_event);
    links_close(&world->links);
    sim_net_close(world);

    /* The remaining events are frames in flight, which free themselves when they fire. */
    for (struct nk_heap_node *due; (due = nk_heap_peek(&world->events)) != NULL;) {
        struct sim_event *event = NK_CONTAINER_OF(due, struct sim_event, due);
        sim_cancel(world, event);
        event->fire(event);
    }
    nk_heap_deinit(&world->events);
    nk_free(world);
    *world_p = NULL;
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
    sim_run_pending_kills(world);
    if (world->hooks->event_handled != NULL) {
        world->hooks->event_handled(world);
    }
}

void sim_world_run_until(struct sim_world *world, uint64_t end_us,
                         bool (*done)(const struct sim_world *world))
{
    uint64_t nodes = nk_max_u64(world->node_count, SMALL_WORLD_NODES);
    uint64_t events_max = EVENTS_MAX * nodes * nodes / SMALL_WORLD_NODES / SMALL_WORLD_NODES;
    while (!world->failed && nk_heap_peek(&world->events) != NULL &&
           nk_heap_peek(&world->events)->order <= end_us && !(done != NULL && done(world))) {
        if (world->event_count >= events_max) {
            sim_fail(world, SIM_CHECK_AVAILABILITY, "the run did not finish within %llu events",
                     (unsigned long long)events_max);
            return;
        }
        run_next_event(world);
    }
    if (done == NULL && !world->failed) {
        world->now_us = nk_max_u64(world->now_us, end_us);
    }
}

void sim_world_advance(struct sim_world *world, uint64_t duration_us)
{
    sim_world_run_until(world, world->now_us + duration_us, NULL);
}

void sim_world_trace_replicas(struct sim_world *world)
{
    for (size_t i = 0; i < world->node_count; i++) {
        const struct sim_process *host = &world->nodes[i].processes[SIM_SHARDHOST];
        for (uint32_t id = 0; host->role != NULL && id <= world->config.cluster.total_shards;
             id++) {
            char buffer[512];
            struct nk_text text;
            nk_text_init(&text, buffer, sizeof buffer);
            shardhost_describe(host->role, id, &text);
            sim_trace(world, host->name, buffer, id);
        }
    }
}

static bool poll_condition(struct sim_world *world, uint64_t end_us, sim_condition *condition,
                           char *buffer, size_t size)
{
    for (;;) {
        struct nk_text reason;
        nk_text_init(&reason, buffer, size);
        if (world->failed || condition(world, &reason)) {
            return true;
        }
        if (world->now_us >= end_us) {
            return false;
        }
        sim_world_advance(world, POLL_US);
    }
}

bool sim_world_wait(struct sim_world *world, uint64_t end_us, sim_condition *condition)
{
    char reason[1024];
    return poll_condition(world, end_us, condition, reason, sizeof reason);
}

void sim_world_require(struct sim_world *world, uint64_t end_us, sim_condition *condition,
                       enum sim_check check, const char *after)
{
    char reason[1024];
    if (!poll_condition(world, end_us, condition, reason, sizeof reason)) {
        sim_world_trace_replicas(world);
        sim_fail(world, check, "the cluster did not recover after %s: %s", after, reason);
    }
}
