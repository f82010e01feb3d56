#include "services/shardhost/control/stalled_copies.h"

#include "common/base/alloc.h"
#include "common/placement/placement.h"
#include "services/shardhost/catchup/log_sender.h"
#include "services/shardhost/catchup/snapshot_installer.h"
#include "services/shardhost/catchup/snapshot_source.h"
#include "services/shardhost/replica/replica.h"

/* A copy has stalled if it has been inactive for this long, or for its grace period if that is
 * longer. */
#define ACTIVITY_TIMEOUT_US    (4 * SNAPSHOT_PROGRESS_INTERVAL_US)

/* An active copy has at least this long to reduce its backlog. */
#define BACKLOG_TIMEOUT_US_MIN (60 * NK_US_PER_SEC)

/* How long a target is avoided after its first stall. */
#define AVOID_FIRST_US         (30 * NK_US_PER_SEC)

/* After another stall, a target is avoided for a multiple of the time for which the copy was
 * active, within these limits. */
#define AVOID_AGAIN_FACTOR     3
#define AVOID_AGAIN_US_MIN     (60 * NK_US_PER_SEC)
#define AVOID_AGAIN_US_MAX     (600 * NK_US_PER_SEC)

struct avoided_target {
    uint64_t store;
    uint64_t until_us;
};

struct stalled_copies {
    /* At most one entry per store. */
    struct avoided_target *targets;
    size_t count;
    size_t capacity;
    struct nk_counter canceled;
};

void stalled_copies_open(struct host *host)
{
    host->stalled_copies = nk_alloc_zero(1, sizeof *host->stalled_copies);
    nk_registry_counter(host->context->metrics, "shardhost_stalled_copies_total",
                        "Total number of copies that leaders on this node have canceled because a "
                        "reachable target made no progress.",
                        &host->stalled_copies->canceled);
}

void stalled_copies_close(struct host *host)
{
    nk_free(host->stalled_copies->targets);
    nk_free(host->stalled_copies);
    host->stalled_copies = NULL;
}

/* ---- Progress ---- */

/* Excludes a period in which the learner could not reduce its backlog from the backlog timeout. */
static void postpone_backlog_timeout(struct replica_copy_progress *copy, uint64_t period_us)
{
    if (copy->backlog != UINT64_MAX) {
        copy->started_us += period_us;
        copy->backlog_reduced_us += period_us;
    }
}

/* Records that the copy has been queued for a snapshot since its last activity. */
static void record_wait(struct replica_copy_progress *copy, uint64_t now_us)
{
    postpone_backlog_timeout(copy, now_us - copy->active_us);
    copy->active_us = now_us;
}

/* Updates the time of the last activity. A copy that is queued behind other copies is active. */
static void track_activity(struct replica *replica, raft_index match, raft_index applied)
{
    struct replica_copy_progress *copy = &replica->copy_progress;
    uint64_t now_us = host_now_us(replica->host);
    if (match > copy->match || applied > copy->applied) {
        copy->active_us = now_us;
    } else if (raft_needs_snapshot(replica->raft, copy->learner)) {
        if (replica->last_step.snapshot_wanted && raft_has_snapshot_waiter(replica->raft)) {
            record_wait(copy, now_us);
        }
    } else if (!raft_replicates_from_memory(replica->raft, copy->learner)) {
        copy->active_us =
            nk_max_u64(copy->active_us, log_sender_advanced_us(replica->host, copy->store));
    }
}

/* Updates the learner's progress. The backlog grows during the first snapshot, however long that
 * takes, so it is measured only afterward. */
static void track_progress(struct replica *replica, const struct raft_member *learner)
{
    struct replica_copy_progress *copy = &replica->copy_progress;
    uint64_t now_us = host_now_us(replica->host);
    if (copy->learner != learner->id) {
        *copy = (struct replica_copy_progress){
            .learner = learner->id,
            .store = learner->store,
            .backlog = UINT64_MAX,
            .started_us = now_us,
            .reviewed_us = now_us,
            .active_us = now_us,
        };
    }
    if (!peers_is_reachable(replica->host->peers, learner->store)) {
        postpone_backlog_timeout(copy, now_us - copy->reviewed_us);
    }
    copy->reviewed_us = now_us;
    raft_index match = raft_match(replica->raft, learner->id);
    raft_index applied = raft_applied(replica->raft, learner->id);
    track_activity(replica, match, applied);
    copy->match = match;
    copy->applied = applied;
    if (copy->first_missing_index == 0 && raft_needs_snapshot(replica->raft, learner->id)) {
        copy->first_missing_index = match + 1;
    }
    struct raft_status status;
    raft_get_status_without_lease(replica->raft, &status);
    bool measured = match != 0 && match + 1 != copy->first_missing_index;
    if (!measured || status.last - applied < copy->backlog) {
        copy->backlog = measured ? status.last - applied : UINT64_MAX;
        copy->backlog_reduced_us = now_us;
    }
}

static bool awaits_overdue_flush(const struct replica *replica)
{
    return snapshot_source_flush_is_overdue(replica) &&
           raft_needs_snapshot(replica->raft, replica->copy_progress.learner);
}

/* A cancellation discards the copied data, so a copy may fail to reduce its backlog for as long as
 * it took to reach that backlog. A burst of writes then does not cancel the copy of a large
 * shard. */
static bool has_stalled(const struct replica *replica, bool is_urgent)
{
    const struct host *host = replica->host;
    const struct replica_copy_progress *copy = &replica->copy_progress;
    uint64_t now_us = host_now_us(host);
    uint64_t allowance_us =
        caught_up_link_allowance_us(peers_link_delay_us(host->peers, copy->store));
    uint64_t backlog_timeout_us =
        nk_max_u64(BACKLOG_TIMEOUT_US_MIN, copy->backlog_reduced_us - copy->started_us);
    uint64_t grace_us = copy_grace_us(replica_size_bytes(replica));
    if (is_urgent && !peers_is_reachable(host->peers, copy->store)) {
        /* The target may have failed permanently, so wait only for a restart or a short outage. */
        grace_us = nk_min_u64(grace_us, COPY_GRACE_S_MIN * NK_US_PER_SEC);
    }
    uint64_t activity_timeout_us = nk_max_u64(ACTIVITY_TIMEOUT_US, grace_us);
    return now_us >= copy->active_us + activity_timeout_us + allowance_us ||
           now_us >= copy->backlog_reduced_us + backlog_timeout_us || awaits_overdue_flush(replica);
}

uint64_t stalled_copies_review(struct replica *replica, const struct placement_plan *current,
                               bool is_urgent)
{
    const struct raft_member *learner = NULL;
    for (size_t i = 0; i < current->count; i++) {
        if (!current->replicas[i].voter && !current->replicas[i].caught_up) {
            learner = &raft_current_configuration(replica->raft)->members[i];
        }
    }
    if (learner == NULL) {
        stalled_copies_reset(replica);
        return 0;
    }
    track_progress(replica, learner);
    return has_stalled(replica, is_urgent) ? learner->store : 0;
}

void stalled_copies_receive_progress(struct host *host, uint64_t store, uint32_t shard)
{
    struct replica *replica = shard < host->shard_count ? host->by_shard[shard] : NULL;
    if (replica == NULL || replica->copy_progress.store != store) {
        return;
    }
    if (snapshot_source_awaits_fetch(replica)) {
        /* The copy is in the receiver's queue. */
        record_wait(&replica->copy_progress, host_now_us(host));
    } else {
        replica->copy_progress.active_us = host_now_us(host);
    }
}

void stalled_copies_reset(struct replica *replica)
{
    replica->copy_progress = (struct replica_copy_progress){0};
}

/* ---- Avoided targets ---- */

static struct avoided_target *find_target(const struct stalled_copies *copies, uint64_t store)
{
    for (size_t i = 0; i < copies->count; i++) {
        if (copies->targets[i].store == store) {
            return &copies->targets[i];
        }
    }
    return NULL;
}

/* Returns how long to avoid the target of a stalled copy. A long attempt requires a long backoff,
 * because a faulty target would otherwise occupy the copy slots most of the time. */
static uint64_t backoff_us(const struct avoided_target *target, const struct replica *replica)
{
    const struct replica_copy_progress *copy = &replica->copy_progress;
    if (target->until_us == 0 || copy->started_us >= target->until_us + AVOID_AGAIN_US_MAX) {
        return AVOID_FIRST_US;
    }
    uint64_t active_us = copy->active_us - nk_min_u64(copy->started_us, copy->active_us);
    uint64_t scaled_us =
        AVOID_AGAIN_FACTOR * (active_us + copy_grace_us(replica_size_bytes(replica)));
    return nk_min_u64(nk_max_u64(scaled_us, AVOID_AGAIN_US_MIN), AVOID_AGAIN_US_MAX);
}

void stalled_copies_record_cancellation(struct replica *replica, uint64_t store)
{
    struct host *host = replica->host;
    struct stalled_copies *copies = host->stalled_copies;
    uint64_t now_us = host_now_us(host);

    if (snapshot_source_flush_is_overdue(replica)) {
        nk_log_warn(&host->env->log, "shardhost",
                    "canceled a copy because the flush of its source has not finished",
                    NK_LOG_NUMBER("shard", replica->shard_id));
        return;
    }

    /* An unreachable store receives no copies in any case, and is eligible as soon as it
     * returns. */
    if (!peers_is_reachable(host->peers, store)) {
        return;
    }
    nk_counter_add(&copies->canceled, 1);
    struct avoided_target *target = find_target(copies, store);
    if (target == NULL) {
        copies->targets =
            nk_grow(copies->targets, copies->count, &copies->capacity, sizeof *copies->targets);
        target = &copies->targets[copies->count++];
        *target = (struct avoided_target){.store = store};
    }

    /* Copies that stall together count as one attempt. */
    if (now_us < target->until_us) {
        return;
    }
    uint64_t avoid_us = backoff_us(target, replica);
    target->until_us = now_us + avoid_us;

    /* Keep avoiding the targets that were avoided during this attempt. A repair could otherwise
     * cycle through the faulty targets and never try a healthy one. */
    for (size_t i = 0; i < copies->count; i++) {
        struct avoided_target *other = &copies->targets[i];
        if (other->until_us > replica->copy_progress.started_us) {
            other->until_us = nk_max_u64(other->until_us, target->until_us);
        }
    }
    nk_log_warn(&host->env->log, "shardhost", "canceled a stalled copy; avoiding its target",
                NK_LOG_NUMBER("shard", replica->shard_id),
                NK_LOG_TEXT("target_node", peer_addresses_resolve_node(host, store)),
                NK_LOG_NUMBER("avoid_ms", avoid_us / NK_US_PER_MS));
}

bool stalled_copies_avoid(const struct host *host, uint64_t store)
{
    const struct avoided_target *target = find_target(host->stalled_copies, store);
    return target != NULL && host_now_us(host) < target->until_us;
}
