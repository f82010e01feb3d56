#include "cluster_model.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/placement/projection.h"

struct model *model_new(size_t data_shards, uint32_t replication_factor)
{
    struct model *model = nk_alloc_zero(1, sizeof *model);
    model->shards = nk_alloc_zero(data_shards + 1, sizeof *model->shards);
    for (size_t i = 0; i <= data_shards; i++) {
        model->shards[i].leader = PLANNER_NO_NODE;
    }
    model->cluster = (struct planner_cluster){
        .settings = {.replication_factor = replication_factor,
                     .dead_after_ms = 600 * NK_MS_PER_SEC,
                     .max_concurrent_copies = 16},
        .nodes = model->nodes,
        .shards = model->shards,
        .shard_count = data_shards + 1,
    };
    return model;
}

void model_free(struct model *model)
{
    if (model != NULL) {
        nk_free(model->shards);
        nk_free(model);
    }
}

uint16_t model_add_node(struct model *model, const char *zone)
{
    NK_ASSERT(model->cluster.node_count < MODEL_NODES_MAX);
    model->nodes[model->cluster.node_count] = (struct planner_node){
        .zone = zone,
        .capacity_bytes = MODEL_DISK_BYTES,
    };
    return (uint16_t)model->cluster.node_count++;
}

/* ---- Replicas ---- */

static struct planner_replica *find_replica(struct planner_shard *shard, size_t node)
{
    for (size_t i = 0; i < shard->replica_count; i++) {
        if (shard->replicas[i].node == node) {
            return &shard->replicas[i];
        }
    }
    return NULL;
}

void model_add_replica(struct model *model, size_t id, struct planner_replica replica)
{
    struct planner_shard *shard = &model->shards[id];
    NK_ASSERT(shard->replica_count < PLANNER_REPLICAS_MAX);
    NK_ASSERT(find_replica(shard, replica.node) == NULL);
    shard->replicas[shard->replica_count++] = replica;
    model->nodes[replica.node].used_bytes += shard->size_bytes;
    if (shard->leader == PLANNER_NO_NODE && replica.voter) {
        shard->leader = replica.node;
    }
}

void model_place_randomly(struct model *model, struct nk_prng *prng, size_t id, size_t voters,
                          size_t learners)
{
    struct planner_shard *shard = &model->shards[id];
    size_t count = nk_min_size(voters + learners, model->cluster.node_count);
    while (shard->replica_count < nk_min_size(count, PLANNER_REPLICAS_MAX)) {
        uint16_t node = (uint16_t)nk_prng_below(prng, model->cluster.node_count);
        bool voter = shard->replica_count < voters;
        if (find_replica(shard, node) == NULL) {
            bool lagging = !voter && nk_prng_below(prng, 2) == 0;
            model_add_replica(model, id, (struct planner_replica){node, voter, lagging, false});
        }
    }
}

static void remove_replica(struct model *model, struct planner_shard *shard, size_t node)
{
    struct planner_replica *replica = find_replica(shard, node);
    NK_ASSERT(replica != NULL);
    *replica = shard->replicas[--shard->replica_count];
    uint64_t *used_bytes = &model->nodes[node].used_bytes;
    *used_bytes -= nk_min_u64(*used_bytes, shard->size_bytes);
    if (shard->leader == node) {
        shard->leader = PLANNER_NO_NODE;
    }
}

void model_clear_shard(struct model *model, size_t id)
{
    struct planner_shard *shard = &model->shards[id];
    while (shard->replica_count > 0) {
        remove_replica(model, shard, shard->replicas[0].node);
    }
}

void model_grow_shard(struct model *model, size_t id, uint64_t bytes)
{
    struct planner_shard *shard = &model->shards[id];
    shard->size_bytes += bytes;
    for (size_t i = 0; i < shard->replica_count; i++) {
        model->nodes[shard->replicas[i].node].used_bytes += bytes;
    }
}

size_t model_replicas_on(const struct model *model, size_t node)
{
    size_t count = 0;
    for (size_t i = 0; i < model->cluster.shard_count; i++) {
        count += find_replica(&model->shards[i], node) != NULL;
    }
    return count;
}

static bool is_up(const struct model *model, size_t node)
{
    return !model->nodes[node].down && model->nodes[node].state != PLANNER_NODE_LOST;
}

static bool is_live(const struct model *model, struct planner_replica replica)
{
    return is_up(model, replica.node) && !replica.lagging;
}

struct census {
    size_t voters;
    size_t live_voters;
    size_t live_learners;

    /* The live voters, plus one if a sole voter has a live learner. */
    size_t redundancy;
};

static struct census take_census(const struct model *model, const struct planner_shard *shard)
{
    struct census census = {0};
    for (size_t i = 0; i < shard->replica_count; i++) {
        struct planner_replica replica = shard->replicas[i];
        census.voters += replica.voter;
        census.live_voters += replica.voter && is_live(model, replica);
        census.live_learners += !replica.voter && is_live(model, replica);
    }
    census.redundancy = census.live_voters + (census.voters == 1 && census.live_learners > 0);
    return census;
}

static void elect_leader(const struct model *model, struct planner_shard *shard)
{
    struct census census = take_census(model, shard);
    bool has_quorum = census.live_voters > census.voters / 2;
    if (has_quorum && shard->leader != PLANNER_NO_NODE && is_up(model, shard->leader)) {
        return;
    }
    shard->leader = PLANNER_NO_NODE;
    for (size_t i = 0; has_quorum && i < shard->replica_count; i++) {
        if (shard->replicas[i].voter && is_live(model, shard->replicas[i])) {
            shard->leader = shard->replicas[i].node;
        }
    }
}

void model_elect_leaders(struct model *model)
{
    for (size_t i = 0; i < model->cluster.shard_count; i++) {
        elect_leader(model, &model->shards[i]);
    }
}

/* ---- Steps ---- */

static void require(struct model *model, bool condition, const char *violation)
{
    if (!condition && model->violation == NULL) {
        model->violation = violation;
    }
}

static void start_copy(struct model *model, const struct planner_step *step)
{
    const struct planner_node *target = &model->nodes[step->to];
    require(model, target->state == PLANNER_NODE_ACTIVE && !target->down,
            "the target is down or not active");
    model_add_replica(model, step->shard, (struct planner_replica){step->to, .lagging = true});
    struct planner_shard *shard = &model->shards[step->shard];
    for (size_t i = 0; i < shard->replica_count; i++) {
        shard->replicas[i].leaving = shard->replicas[i].node == step->from;
    }
    model->copy_count++;
    require(model, !target->disk_full, "a copy goes to a full disk");
    if (step->reason != PLANNER_REASON_DEAD_NODE &&
        step->reason != PLANNER_REASON_UNDER_REPLICATED) {
        require(model, target->used_bytes * 100 < target->capacity_bytes * 95,
                "a move uses 95% of the target's capacity");
    } else if (step->shard + 1 < model->cluster.shard_count) {
        require(model,
                target->used_bytes <=
                    nk_max_u64(target->capacity_bytes, target->repair_limit_bytes),
                "a repair exceeds the limit for repairs");
    }
}

/* Makes the final configuration change of a step. As in placement.h, a group of two has one voter
 * and one learner. */
static void finish_step(struct model *model, const struct planner_step *step)
{
    struct planner_shard *shard = &model->shards[step->shard];
    struct census census = take_census(model, shard);
    if (step->from == PLANNER_NO_NODE) {
        for (size_t i = 0; i < shard->replica_count; i++) {
            shard->replicas[i].voter |=
                census.voters + census.live_learners > 2 && is_live(model, shard->replicas[i]);
        }
    } else if (step->to != PLANNER_NO_NODE) {
        find_replica(shard, step->to)->voter = find_replica(shard, step->from)->voter;
        remove_replica(model, shard, step->from);
    } else {
        remove_replica(model, shard, step->from);
        model->removal_count++;
    }
    elect_leader(model, shard);
    if (shard->replica_count == 2 && shard->leader != PLANNER_NO_NODE) {
        shard->replicas[shard->replicas[0].node == shard->leader].voter = false;
    }
}

static void advance_step(struct model *model, const struct planner_step *step)
{
    const struct planner_cluster *cluster = &model->cluster;
    struct planner_shard *shard = &model->shards[step->shard];
    require(model, step->configuration_id == shard->configuration_id,
            "the step names the wrong configuration, or the shard has two steps");
    require(model, shard->leader != PLANNER_NO_NODE, "the shard has no leader");

    struct census before = take_census(model, shard);
    size_t count_before = shard->replica_count;
    struct planner_replica *learner = find_replica(shard, step->to);
    require(model, (learner != NULL) == (step->state == PLANNER_STEP_RUNNING),
            "the step has the wrong state");
    const struct planner_step cancellation = {
        .shard = step->shard,
        .from = step->to,
        .to = PLANNER_NO_NODE,
        .reason = PLANNER_REASON_CANCEL_LEARNER,
    };
    if (learner != NULL && model->nodes[step->to].down) {
        /* The leader removes the learner after its grace period. */
        step = &cancellation;
        learner = NULL;
    }
    if (learner != NULL && learner->lagging) {
        learner->lagging = false;
        return;
    }
    if (learner == NULL && step->to != PLANNER_NO_NODE) {
        start_copy(model, step);
    } else {
        finish_step(model, step);
    }
    shard->configuration_id++;

    size_t wanted = step->shard + 1 < cluster->shard_count
                        ? cluster->settings.replication_factor
                        : planner_system_replicas(cluster->nodes, cluster->node_count);
    struct census after = take_census(model, shard);
    require(model, after.live_voters > after.voters / 2, "the step lost the quorum");
    require(model, after.redundancy >= nk_min_size(before.redundancy, wanted),
            "the step reduced the number of live replicas");
    require(model,
            shard->replica_count >= nk_min_size(count_before, wanted) ||
                step->reason == PLANNER_REASON_CANCEL_LEARNER || step->to != PLANNER_NO_NODE,
            "the step removed a replica that is not surplus");
}

/* Verifies the order of the steps, the copy limits and the pause. */
static void check_schedule(struct model *model, const struct planner_plan *plan)
{
    const struct planner_settings *settings = &model->cluster.settings;
    uint32_t sending[MODEL_NODES_MAX] = {0};
    uint32_t receiving[MODEL_NODES_MAX] = {0};
    uint32_t sending_repairs[MODEL_NODES_MAX] = {0};
    uint32_t receiving_repairs[MODEL_NODES_MAX] = {0};
    enum planner_reason previous = PLANNER_REASON_CANCEL_LEARNER;
    for (size_t i = 0; i < plan->step_count; i++) {
        const struct planner_step *step = &plan->steps[i];
        require(model, step->reason >= previous, "the steps are not in order of priority");
        previous = step->reason == PLANNER_REASON_UNDER_REPLICATED ? PLANNER_REASON_DEAD_NODE
                                                                   : step->reason;
        if (step->to == PLANNER_NO_NODE || step->state == PLANNER_STEP_QUEUED) {
            continue;
        }
        uint32_t sent = ++sending[model->shards[step->shard].leader];
        uint32_t received = ++receiving[step->to];
        bool is_repair =
            step->from == PLANNER_NO_NODE || projection_node_is_dead(&model->cluster, step->from);
        if (is_repair && !model->nodes[step->to].down) {
            sent = ++sending_repairs[model->shards[step->shard].leader];
            received = ++receiving_repairs[step->to];
        }
        if (step->state == PLANNER_STEP_READY) {
            require(model, !settings->paused, "a copy starts during a pause");
            require(model, sent <= settings->max_concurrent_copies, "a source exceeds its limit");
            require(model, received <= settings->max_concurrent_copies,
                    "a target exceeds its limit");
        }
    }
}

size_t model_run_round(struct model *model, struct nk_prng *prng)
{
    struct planner_plan plan;
    planner_plan(&model->cluster, &plan);
    check_schedule(model, &plan);
    size_t runnable = 0;
    for (size_t i = 0; i < plan.step_count; i++) {
        if (plan.steps[i].state != PLANNER_STEP_QUEUED) {
            runnable++;
            if (prng == NULL || nk_prng_below(prng, 2) == 0) {
                advance_step(model, &plan.steps[i]);
            }
        }
    }
    require(model, runnable > 0 || plan.step_count == 0 || model->cluster.settings.paused,
            "all steps are queued");
    planner_plan_deinit(&plan);
    return runnable;
}

void model_converge(struct model *model, struct nk_prng *prng, size_t rounds_max)
{
    for (size_t round = 0; model->violation == NULL && model_run_round(model, prng) > 0; round++) {
        require(model, round < rounds_max, "the plan does not converge");
    }
}
