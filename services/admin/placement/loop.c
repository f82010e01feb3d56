#include "services/admin/placement/loop.h"

#include "common/base/alloc.h"
#include "common/base/hash.h"
#include "common/observe/observe.h"
#include "common/service/copy_string.h"
#include "common/service/version.h"
#include "proto/frame.h"
#include "services/admin/placement/describe.h"

/* The pause between rounds while steps can run, and otherwise. The first grows with the number of
 * shards, because every round makes the shardhosts report on all of them. */
#define BUSY_INTERVAL_US  (100 * NK_US_PER_MS)
#define BUSY_US_PER_SHARD ((uint64_t)100)
#define IDLE_INTERVAL_US  (2 * NK_US_PER_SEC)

/* While the same steps are repeated without a result, the pause is at least this fraction of the
 * time since they last changed. */
#define BACKOFF_DIVISOR   8

/* The number of steps that a leader's host receives in one round. This limit paces removals, which
 * copy no data. It is not below the highest placement.max_concurrent_copies, so that every running
 * move is repeated. */
#define STEPS_PER_HOST    ((size_t)32)

#define STEPS_TIMEOUT_US  NK_US_PER_SEC

static const char log_target[] = "admin.placement";

struct step_batch {
    struct nk_list link;
    struct nk_call call;
    struct nk_buf request;
};

struct placement_loop {
    struct admin *admin;

    /* NULL while the loop is not running. */
    struct observer *observer;

    /* The numbers of the last rounds that have started and finished. They differ while the loop
     * waits for reports. */
    uint64_t started_round;
    uint64_t finished_round;
    uint64_t finished_us;

    /* Rounds up to this number start after the shorter pause. */
    uint64_t urgent_round;

    /* A hash of the steps of the last plan, and the time at which it last changed. */
    uint64_t steps_hash;
    uint64_t changed_us;

    /* The result of the last finished round, or zero if it had no registry. */
    struct observation observation;
    struct planner_plan plan;
    struct nk_list batches;

    struct nk_gauge pending_steps;
    struct nk_gauge blocked_shards;
    struct nk_gauge paused;
    struct nk_gauge zone_risk;
    struct nk_gauge capacity_shortfall;
};

struct placement_loop *placement_loop_new(struct admin *admin)
{
    struct placement_loop *loop = nk_alloc_zero(1, sizeof *loop);
    loop->admin = admin;
    nk_list_init(&loop->batches);
    struct nk_registry *metrics = admin->context->metrics;
    nk_registry_gauge(metrics, "admin_placement_pending_steps",
                      "Number of shards that need a replica added, moved or removed. Only the "
                      "active admin process reports a nonzero value.",
                      &loop->pending_steps);
    nk_registry_gauge(
        metrics, "admin_placement_blocked_shards",
        "Number of shards whose placement cannot make progress, for a reason other than a pause.",
        &loop->blocked_shards);
    nk_registry_gauge(
        metrics, "admin_placement_paused",
        "Whether placement is paused (1 on the active admin process if it is, 0 otherwise).",
        &loop->paused);
    nk_registry_gauge(
        metrics, "admin_placement_shards_at_zone_risk",
        "Number of shards that would be left without a quorum if one of their zones failed.",
        &loop->zone_risk);
    nk_registry_gauge(metrics, "admin_placement_capacity_shortfall_bytes",
                      "Size in bytes of the replicas that could not be re-created for lack of disk "
                      "space if a node failed, for the node whose failure would be worst.",
                      &loop->capacity_shortfall);
    return loop;
}

static void update_metrics(struct placement_loop *loop)
{
    nk_gauge_set(&loop->pending_steps, (int64_t)loop->plan.step_count);
    nk_gauge_set(&loop->blocked_shards, describe_count_blocked(&loop->observation, &loop->plan));
    nk_gauge_set(&loop->paused, loop->observation.cluster.settings.paused);
    nk_gauge_set(&loop->zone_risk, (int64_t)loop->plan.shards_at_zone_risk);
    nk_gauge_set(&loop->capacity_shortfall, (int64_t)loop->plan.capacity_shortfall_bytes);
}

/* ---- Sending steps ---- */

static void free_batch(struct step_batch *batch)
{
    nk_list_remove(&batch->link);
    nk_buf_deinit(&batch->request);
    nk_free(batch);
}

/* Errors are ignored, because the next plan repeats the steps that are still needed. */
static void finish_batch(struct nk_call *call, enum nk_err, const char *, struct nk_bytes)
{
    free_batch(NK_CONTAINER_OF(call, struct step_batch, call));
}

static void send_batch(struct placement_loop *loop, const char *node_id,
                       const Norikv__Internal__V1__PlacementSteps *steps)
{
    struct step_batch *batch = nk_alloc_zero(1, sizeof *batch);
    nk_pack(&steps->base, &batch->request);
    batch->call = (struct nk_call){
        .callee = NK_CALLEE_SHARDHOST,
        .op = SHARD_OP(PLACEMENT_STEPS),
        .request = nk_buf_bytes(&batch->request),
        .timeout_us = STEPS_TIMEOUT_US,
        .done = finish_batch,
    };
    nk_copy_string(batch->call.node_id, sizeof batch->call.node_id, node_id);
    nk_list_append(&loop->batches, &batch->link);
    nk_call_begin(loop->admin->calls, &batch->call);
}

/* Returns whether a step adds a missing replica or replaces a lost one. Leaders make these changes
 * by themselves, so sending them would only add traffic during a repair. */
static bool is_leader_repair(const struct planner_cluster *cluster, const struct planner_step *step)
{
    return step->from == PLANNER_NO_NODE || cluster->nodes[step->from].state == PLANNER_NODE_LOST;
}

/* Sends the runnable steps of the shards that one node leads. */
static void send_steps(struct placement_loop *loop, size_t node)
{
    const struct nk_cluster_registry *registry = &loop->observation.registry;
    Norikv__Internal__V1__PlacementStep messages[STEPS_PER_HOST];
    Norikv__Internal__V1__PlacementStep *list[STEPS_PER_HOST];
    Norikv__Internal__V1__PlacementSteps steps = NORIKV__INTERNAL__V1__PLACEMENT_STEPS__INIT;
    steps.registry_recovery = registry->version.recovery;
    steps.registry_index = registry->version.index;
    steps.steps = list;
    for (size_t i = 0; i < loop->plan.step_count && steps.n_steps < STEPS_PER_HOST; i++) {
        const struct planner_step *step = &loop->plan.steps[i];
        if (step->state == PLANNER_STEP_QUEUED ||
            is_leader_repair(&loop->observation.cluster, step) ||
            loop->observation.cluster.shards[step->shard].leader != node) {
            continue;
        }
        Norikv__Internal__V1__PlacementStep *message = &messages[steps.n_steps];
        norikv__internal__v1__placement_step__init(message);
        message->shard = step->shard;
        message->configuration_id = step->configuration_id;
        message->from_store = registry->stores[step->from].store;
        message->to_store = step->to != PLANNER_NO_NODE ? registry->stores[step->to].store : 0;
        list[steps.n_steps++] = message;
    }
    if (steps.n_steps > 0) {
        send_batch(loop, registry->stores[node].node_id, &steps);

        /* The next round may find only leader transfers and joint configurations in progress. */
        loop->urgent_round = loop->finished_round + 2;
    }
}

/* ---- Rounds ---- */

static void discard_plan(struct placement_loop *loop)
{
    planner_plan_deinit(&loop->plan);
    observation_deinit(&loop->observation);
}

static void log_progress(const struct placement_loop *loop, bool had_steps)
{
    const struct nk_log *log = &loop->admin->env->log;
    const struct planner_plan *plan = &loop->plan;
    if (!had_steps && plan->step_count > 0) {
        nk_log_info(log, log_target, "placement steps are pending",
                    NK_LOG_NUMBER("steps", plan->step_count),
                    NK_LOG_TEXT("first_reason", planner_reason_name(plan->steps[0].reason)));
    } else if (had_steps && plan->step_count == 0) {
        nk_log_info(
            log, log_target, "no placement steps are pending",
            NK_LOG_NUMBER("blocked_shards", describe_count_blocked(&loop->observation, plan)));
    }
}

static void track_changes(struct placement_loop *loop)
{
    uint64_t hash = 0;
    for (size_t i = 0; i < loop->plan.step_count; i++) {
        const struct planner_step *step = &loop->plan.steps[i];
        const uint64_t fields[] = {step->shard, step->configuration_id, step->to, step->state};
        hash = nk_xxh64(nk_bytes_of(fields, sizeof fields), hash);
    }
    if (hash != loop->steps_hash) {
        loop->steps_hash = hash;
        loop->changed_us = admin_now_us(loop->admin);
    }
}

static void finish_round(struct placement_loop *loop)
{
    const struct admin *admin = loop->admin;
    struct observation *observation = &loop->observation;
    bool had_steps = loop->plan.step_count > 0;
    discard_plan(loop);
    loop->finished_round = loop->started_round;
    if (!observer_capture(loop->observer, observation)) {
        return;
    }
    observation->cluster.settings = (struct planner_settings){
        .replication_factor = (uint32_t)observation->registry.settings.replication_factor,
        .dead_after_ms = admin->config->placement.dead_after_ms,
        .paused = nk_wall_ms(&admin->env->clock) < observation->registry.paused_until_ms,
        .max_concurrent_copies = admin->config->placement.max_concurrent_copies,
    };
    planner_plan(&observation->cluster, &loop->plan);
    for (size_t i = 0; i < observation->cluster.node_count; i++) {
        if (!observation->cluster.nodes[i].down) {
            send_steps(loop, i);
        }
    }
    track_changes(loop);
    log_progress(loop, had_steps);
    update_metrics(loop);
}

static void stop_loop(struct placement_loop *loop)
{
    NK_LIST_FOR_EACH_SAFE (struct step_batch, batch, &loop->batches, link) {
        nk_call_cancel(&batch->call);
        free_batch(batch);
    }
    observer_free(&loop->observer);
    discard_plan(loop);
    update_metrics(loop);
    loop->finished_round = loop->started_round;
}

static uint64_t next_event_us(const struct placement_loop *loop)
{
    if (loop->finished_round < loop->started_round) {
        return observer_wait_until_us(loop->observer);
    }
    uint64_t unchanged_us = loop->finished_us - nk_min_u64(loop->changed_us, loop->finished_us);
    uint64_t busy_us = BUSY_INTERVAL_US + BUSY_US_PER_SHARD * loop->admin->identity.total_shards;
    busy_us = nk_min_u64(nk_max_u64(busy_us, unchanged_us / BACKOFF_DIVISOR), IDLE_INTERVAL_US);
    return loop->finished_us +
           (loop->finished_round < loop->urgent_round ? busy_us : IDLE_INTERVAL_US);
}

uint64_t placement_loop_tick(struct placement_loop *loop)
{
    struct admin *admin = loop->admin;
    if (!admin->active ||
        nk_cluster_version(nk_gossip_client_cluster(admin->gossip_client)) == NK_VERSION_UNKNOWN) {
        stop_loop(loop);
        return UINT64_MAX;
    }
    if (loop->observer == NULL) {
        loop->observer = observer_new(admin);
    }
    while (admin_now_us(admin) >= next_event_us(loop)) {
        if (loop->finished_round < loop->started_round) {
            finish_round(loop);
            loop->finished_us = admin_now_us(admin);
        } else {
            loop->started_round++;
            observer_poll(loop->observer);
        }
    }
    return nk_min_u64(next_event_us(loop), observer_tick(loop->observer));
}

uint64_t placement_loop_refresh(struct placement_loop *loop)
{
    loop->changed_us = admin_now_us(loop->admin);
    loop->urgent_round = nk_max_u64(loop->urgent_round, loop->started_round + 1);
    return loop->started_round + 1;
}

bool placement_loop_describe(const struct placement_loop *loop, uint64_t round, uint32_t limit,
                             struct nk_buf *out)
{
    if (loop->finished_round < round || loop->observation.cluster.node_count == 0) {
        return false;
    }
    describe_placement(&loop->observation, &loop->plan, limit, out);
    return true;
}

void placement_loop_free(struct placement_loop **loop)
{
    if (*loop != NULL) {
        stop_loop(*loop);
        nk_free(*loop);
        *loop = NULL;
    }
}
