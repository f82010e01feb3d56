#include "services/shardhost/control/stalled_copies.h"

#include "common/base/alloc.h"
#include "common/base/backoff.h"
#include "services/shardhost/catchup/log_sender.h"
#include "services/shardhost/catchup/snapshot_installer.h"
#include "services/shardhost/replica/replica.h"

/* A copy has stalled if it has made no progress for this long. */
#define STALL_TIMEOUT_US (4 * SNAPSHOT_PROGRESS_INTERVAL_US)

/* How long a target is avoided. The time doubles whenever another attempt stalls, and is reset if
 * no copy stalls within the maximum time after the target became eligible again. */
#define AVOID_US_MIN     (60 * NK_US_PER_SEC)
#define AVOID_US_MAX     (600 * NK_US_PER_SEC)

struct avoided_target {
    uint64_t store;
    uint64_t until_us;
    uint32_t attempts;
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

/* Returns the last time at which the learner was waiting for this host, or 0. A copy that is queued
 * behind other copies has not stalled. */
static uint64_t last_queued_us(const struct replica *replica, const struct raft_member *learner)
{
    if (raft_needs_snapshot(replica->raft, learner->id)) {
        bool queued = replica->last_step.snapshot_wanted && raft_has_snapshot_waiter(replica->raft);
        return queued ? host_now_us(replica->host) : 0;
    }
    return raft_replicates_from_memory(replica->raft, learner->id)
               ? 0
               : log_sender_advanced_us(replica->host, learner->store);
}

uint64_t stalled_copies_review(struct replica *replica, const struct placement_plan *current)
{
    const struct host *host = replica->host;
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
    struct replica_copy_progress *copy = &replica->copy_progress;
    uint64_t now_us = host_now_us(host);
    raft_index match = raft_match(replica->raft, learner->id);
    if (copy->learner != learner->id || match > copy->match) {
        *copy = (struct replica_copy_progress){learner->id, learner->store, match, now_us};
    }
    copy->progress_us = nk_max_u64(copy->progress_us, last_queued_us(replica, learner));
    uint64_t timeout_us = STALL_TIMEOUT_US + caught_up_link_allowance_us(
                                                 peers_link_delay_us(host->peers, learner->store));
    return now_us >= copy->progress_us + timeout_us ? learner->store : 0;
}

void stalled_copies_receive_progress(struct host *host, uint64_t store, uint32_t shard)
{
    struct replica *replica = shard < host->shard_count ? host->by_shard[shard] : NULL;
    if (replica != NULL && replica->copy_progress.store == store) {
        replica->copy_progress.progress_us = host_now_us(host);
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

void stalled_copies_record_cancellation(struct replica *replica, uint64_t store)
{
    struct host *host = replica->host;
    struct stalled_copies *copies = host->stalled_copies;
    uint64_t now_us = host_now_us(host);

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
    target->attempts = now_us < target->until_us + AVOID_US_MAX ? target->attempts : 0;
    uint64_t avoid_us = nk_backoff(AVOID_US_MIN, AVOID_US_MAX, target->attempts++);
    target->until_us = now_us + avoid_us;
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
