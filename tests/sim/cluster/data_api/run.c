/* The phases of a data API run: load under faults, recovery, the isolation of a gateway, a power
 * loss, the check for leaks, watches beside unrelated writes, and a frozen gateway. */

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "services/shardhost/shardhost.h"
#include "tests/sim/cluster/data_api/actor.h"
#include "tests/sim/cluster/data_api/items.h"

/* The longest time between two requests to move a leader or a replica. */
#define MOVE_INTERVAL_US_MAX (1500 * NK_US_PER_MS)

/* An isolated gateway must fail its streams within this time. */
#define ISOLATION_US         (6 * NK_US_PER_SEC)

/* The time for which a cluster without watches is observed. It exceeds the interval of polls. */
#define IDLE_US              (1100 * NK_US_PER_MS)

/* The largest history that a run can afford to overwrite several times. */
#define SMALL_HISTORY_BYTES  (64 * NK_KIB)

/* The additional time for the writes of PHASE_UNWATCHED, which only detects a hang. */
#define UNWATCHED_US         (120 * NK_US_PER_SEC)

static const char *const event_names[EVENT_COUNT] = {
    [EVENT_LEADER_CHANGED] = "leader changed",
    [EVENT_REPLICA_MOVED] = "replica moved",
    [EVENT_DIGESTS_COMPARED] = "digests of two replicas compared",
    [EVENT_RESPONSE_REPLAYED] = "retry returned the original response",
    [EVENT_TRANSFER_COMMITTED] = "transfer between accounts committed",
    [EVENT_TRANSFER_REJECTED] = "transfer between accounts failed a condition",
    [EVENT_AUDIT_BY_TXN] = "total verified by a read-only Txn",
    [EVENT_AUDIT_BY_SCAN] = "total verified by a single-page scan",
    [EVENT_AUDIT_BY_PAGES] = "total verified by several pages of one snapshot",
    [EVENT_SNAPSHOT_LOST] = "snapshot of a scan lost",
    [EVENT_INCREMENT_KEYED] = "increment with an idempotency key",
    [EVENT_INCREMENT_UNKEYED] = "increment without an idempotency key",
    [EVENT_INCREMENT_UNKNOWN] = "increment with an unknown outcome",
    [EVENT_LATE_ATTEMPT_REJECTED] = "attempt from a frozen gateway rejected",
    [EVENT_LATE_RETRY_REPLAYED] = "retry after a restore returned the original response",
    [EVENT_BATCH_OP_DEFINITE] = "batch operation executed",
    [EVENT_BATCH_OP_NO_EFFECT] = "batch operation failed without effect",
    [EVENT_BATCH_OP_UNKNOWN] = "batch operation with an unknown outcome",
    [EVENT_SCAN_FORWARD] = "forward scan completed",
    [EVENT_SCAN_REVERSE] = "reverse scan completed",
    [EVENT_SCAN_SEGMENT] = "scan continued with the next segment",
    [EVENT_SCAN_CHANGED_GATEWAY] = "page token used at another gateway",
    [EVENT_WATCH_INITIAL_STATE] = "initial state verified",
    [EVENT_WATCH_RESUMED] = "watch resumed with a token",
    [EVENT_WATCH_PUT] = "PUT event verified",
    [EVENT_WATCH_DELETE] = "DELETE event verified",
    [EVENT_WATCH_EXPIRE] = "EXPIRE event verified",
    [EVENT_WATCH_TXN] = "events of a transaction received together",
    [EVENT_WATCH_WINDOW_FULL] = "slow reader filled its window",
    [EVENT_WATCH_OUT_OF_RANGE] = "watch failed because its history was lost",
    [EVENT_WATCH_INTERRUPTED] = "watch interrupted by a running gateway",
    [EVENT_WATCH_FINAL_TOKEN] = "interrupted watch received a final token",
    [EVENT_WATCH_OUTLASTED_HISTORY] = "slow reader paused while the history was overwritten",
    [EVENT_WATCH_BESIDE_RESTORE] = "range restored beside watches",
    [EVENT_GATEWAY_ISOLATED] = "isolated gateway failed its streams",
    [EVENT_TOUCH_FOUND] = "touch changed an expiration time",
    [EVENT_TOUCH_EXPIRED] = "touch found that its key had expired",
    [EVENT_LOCK_ACQUIRED] = "lock acquired",
    [EVENT_LOCK_RENEWED] = "lock renewed",
    [EVENT_LOCK_ABANDONED] = "lock abandoned",
    [EVENT_LOCK_LOST] = "lock lost because its lease ended",
};

/* The counters of the faults follow those of enum data_api_event. */
size_t data_api_event_count(void)
{
    size_t count = EVENT_COUNT + sim_nemesis_kind_count();
    NK_ASSERT(count <= SIM_COVERAGE_MAX);
    return count;
}

const char *data_api_event_name(size_t event)
{
    return event < EVENT_COUNT ? event_names[event] : sim_nemesis_kind_name(event - EVENT_COUNT);
}

/* ---- Setup ---- */

void *data_api_alloc(struct data_api *api, size_t size)
{
    return memset(nk_arena_alloc(&api->shared, size), 0, size);
}

uint64_t data_api_draw_think_us(struct data_api *api, uint64_t client_count)
{
    static const uint64_t think_ms[] = {12, 40, 100, 200};
    return think_ms[nk_prng_below(api->prng, NK_COUNT_OF(think_ms))] * client_count * NK_US_PER_MS;
}

static void request_move(struct sim_event *event)
{
    struct data_api *api = NK_CONTAINER_OF(event, struct data_api, move_event);
    struct sim_world *world = api->world;
    struct nk_prng *prng = &world->prng_faults;
    struct sim_node *via = sim_draw_node(world, prng);
    if (nk_prng_chance(prng, 500000)) {
        sim_transfer_leader(via);
    } else {
        sim_move_replica(via);
    }
    sim_schedule(world, world->now_us + nk_prng_below(prng, MOVE_INTERVAL_US_MAX), event);
}

static struct data_api *open_scenario(struct sim_world *world, struct sim_coverage *coverage)
{
    struct data_api *api = nk_alloc_zero(1, sizeof *api);
    api->world = world;
    api->prng = &world->prng_clients;
    api->coverage = coverage;
    api->move_event = (struct sim_event){.name = "move", .fire = request_move};
    nk_arena_init(&api->arena, 64 * NK_KIB, 0);
    nk_arena_init(&api->shared, 16 * NK_KIB, 0);
    nk_list_init(&api->actors);
    world->data_api = api;
    replicas_open(api);
    items_open(api);
    bank_open(api);
    counters_open(api);
    batchers_open(api);
    writers_open(api);
    scanners_open(api);
    subscribers_open(api);
    locks_open(api);
    if (world->node_count >= 3 && data_api_chance(api, 70)) {
        sim_schedule(world, world->now_us, &api->move_event);
    }
    return api;
}

void data_api_close(struct sim_world *world)
{
    struct data_api *api = world->data_api;
    if (api == NULL) {
        return;
    }
    for (size_t kind = 0; kind < sim_nemesis_kind_count(); kind++) {
        api->coverage->counts[EVENT_COUNT + kind] += sim_nemesis_injected(world, kind);
    }
    NK_LIST_FOR_EACH_SAFE (struct actor, actor, &api->actors, link) {
        actor_close(actor);
    }
    sim_cancel(world, &api->move_event);
    items_close(api);
    replicas_close(api);
    nk_arena_deinit(&api->arena);
    nk_arena_deinit(&api->shared);
    nk_free(api);
    world->data_api = NULL;
}

/* ---- Phases ---- */

static bool is_phase_complete(struct sim_world *world, struct nk_text *reason)
{
    NK_LIST_FOR_EACH (struct actor, actor, &world->data_api->actors, link) {
        nk_text_init(reason, reason->data, reason->capacity);
        nk_text_printf(reason, "a %s has not finished", actor->ops->name);
        if (actor->ops->is_done != NULL ? !actor->ops->is_done(actor, reason)
                                        : !actor_is_idle(actor)) {
            return false;
        }
    }
    return true;
}

static uint64_t recovery_deadline_us(const struct sim_world *world)
{
    return world->now_us + world->options.recovery_ms * NK_US_PER_MS;
}

/* Starts a phase, and fails `check` unless every client completes it. */
static void run_phase(struct data_api *api, enum data_api_phase phase, enum sim_check check,
                      const char *after)
{
    if (api->world->failed) {
        return;
    }
    sim_trace(api->world, "phase", after, phase);
    api->phase = phase;
    NK_LIST_FOR_EACH (struct actor, actor, &api->actors, link) {
        actor->verified = false;
        actor_wake(actor, 0);
    }
    uint64_t deadline_us =
        recovery_deadline_us(api->world) + (phase == PHASE_UNWATCHED ? UNWATCHED_US : 0);
    sim_world_require(api->world, deadline_us, is_phase_complete, check, after);
}

/* Returns whether the node leads a shard without other voters, as it does briefly after two nodes
 * have bootstrapped the cluster. A partition does not affect such a shard. */
static bool has_sole_voter(const struct sim_node *node)
{
    const void *shardhost = node->processes[SIM_SHARDHOST].role;
    for (uint32_t shard = 0; shardhost != NULL && shard < node->config.cluster.total_shards;
         shard++) {
        struct shardhost_replica replica;
        if (shardhost_inspect(shardhost, shard, &replica) && replica.is_leader &&
            replica.voter_count == 1) {
            return true;
        }
    }
    return false;
}

/* Partitions a node from all others. Its gateway can still reach the node's own replicas, but they
 * cannot confirm that they are up to date, so all streams must fail. */
static void isolate_gateway(struct data_api *api)
{
    struct sim_world *world = api->world;
    struct sim_node *node;
    const struct sim_process *gateway;
    do {
        /* All subscribers are synced at the end of PHASE_VERIFY. */
        node = sim_draw_node(world, &world->prng_faults);
        gateway = &node->processes[SIM_GATEWAY];
    } while (subscribers_synced_at(api, gateway) == 0);
    if (sim_process_paused(gateway)) {
        /* The last pause has outlasted the other faults, and would delay the failure. */
        return;
    }
    if (has_sole_voter(node)) {
        return;
    }
    sim_trace(world, "isolate", node->node_id, 0);
    for (size_t other = 0; other < world->node_count; other++) {
        world->partitioned[node->number][other] = other != node->number;
        world->partitioned[other][node->number] = other != node->number;
    }
    sim_world_advance(world, ISOLATION_US);
    if (subscribers_synced_at(api, gateway) > 0) {
        sim_fail(world, SIM_CHECK_STALL, "%s still serves a watch six seconds after a partition",
                 gateway->name);
    }
    data_api_count(api, EVENT_GATEWAY_ISOLATED);
    sim_net_heal(world);
}

static bool has_no_watches(struct sim_world *world, struct nk_text *reason)
{
    static const struct {
        enum sim_role role;
        const char *name;
    } gauges[] = {
        {SIM_GATEWAY, "gateway_key_watches"},
        {SIM_GATEWAY, "gateway_key_watches_lagging"},
        {SIM_GATEWAY, "gateway_key_watch_buffered_bytes"},
        {SIM_SHARDHOST, "shardhost_watch_polls"},
    };
    for (size_t i = 0; i < world->node_count; i++) {
        for (size_t j = 0; j < NK_COUNT_OF(gauges); j++) {
            struct sim_process *process = &world->nodes[i].processes[gauges[j].role];
            if (process->role == NULL || sim_metric(process, gauges[j].name) != 0) {
                nk_text_printf(reason, "%s of %s is not 0", gauges[j].name, process->name);
                return false;
            }
        }
    }
    return true;
}

static double count_polls(struct sim_world *world)
{
    double count = 0;
    for (size_t i = 0; i < world->node_count && !world->failed; i++) {
        count +=
            sim_metric(&world->nodes[i].processes[SIM_GATEWAY], "gateway_key_watch_polls_total");
    }
    return count;
}

/* Closes all watches, after which the cluster must become idle and release their state. */
static void check_for_leaks(struct data_api *api, const char *after)
{
    struct sim_world *world = api->world;
    run_phase(api, PHASE_DISCONNECT, SIM_CHECK_QUIESCENCE, after);
    sim_world_require(world, recovery_deadline_us(world), has_no_watches, SIM_CHECK_QUIESCENCE,
                      after);
    tier3_verify_recovery(world, after);
    double polls = count_polls(world);
    sim_world_advance(world, IDLE_US);
    if (count_polls(world) != polls) {
        sim_fail(world, SIM_CHECK_QUIESCENCE, "a gateway without watches is polling for events");
    }
}

/* Checks that writes to other keys cause no watch to fail or to miss an event. The cluster must be
 * idle. */
static void watch_beside_unwatched_writes(struct data_api *api)
{
    static const char after[] = "the unwatched writes";
    subscribers_prepare_for_unwatched(api);
    unwatched_open(api);
    run_phase(api, PHASE_UNWATCHED, SIM_CHECK_AVAILABILITY, "the unwatched writes started");
    run_phase(api, PHASE_VERIFY, SIM_CHECK_STALL, after);
    run_phase(api, PHASE_DISCONNECT, SIM_CHECK_QUIESCENCE, after);
    sim_world_require(api->world, recovery_deadline_us(api->world), has_no_watches,
                      SIM_CHECK_QUIESCENCE, after);
}

void data_api_run_seed(uint64_t seed, const struct sim_options *options,
                       struct sim_coverage *coverage, struct sim_result *out_result)
{
    struct backups_target target;
    backups_target_init(&target, seed);
    struct sim_options with_target = *options;
    with_target.target = target.handle;
    struct sim_world *world = tier3_open(seed, &with_target);
    tier3_start_cluster(world);
    struct data_api *api = open_scenario(world, coverage);
    sim_world_advance(world, world->options.run_ms * NK_US_PER_MS);

    sim_nemesis_stop(world);
    sim_cancel(world, &api->move_event);
    api->phase = PHASE_DRAIN;
    sim_workload_begin_verification(world);
    run_phase(api, PHASE_DRAIN, SIM_CHECK_AVAILABILITY, "the faults stopped");
    run_phase(api, PHASE_VERIFY, SIM_CHECK_STALL, "the faults stopped");
    if (!world->failed && world->node_count >= 3 && data_api_chance(api, 60)) {
        isolate_gateway(api);
    }

    /* Leaks must be found before the restart, which would hide them. */
    check_for_leaks(api, "the faults stopped");
    for (size_t i = 0; i < world->node_count && !world->failed; i++) {
        sim_node_power_loss(&world->nodes[i], 10 * NK_US_PER_MS);
    }
    run_phase(api, PHASE_VERIFY, SIM_CHECK_STALL, "the final power loss");
    check_for_leaks(api, "the final power loss");
    if (!world->failed && world->config.watch.history_bytes <= SMALL_HISTORY_BYTES) {
        late_attempts_check_retry_after(api, watch_beside_unwatched_writes);
    }
    if (!world->failed && data_api_chance(api, 50)) {
        late_attempts_check_frozen_gateway(api);
    }
    if (!world->failed) {
        sim_workload_check(world);
    }
    sim_world_close(&world, out_result);
    backups_target_deinit(&target);
}
