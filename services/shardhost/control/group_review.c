#include "services/shardhost/control/group_review.h"

#include "common/base/alloc.h"
#include "services/shardhost/control/group_change.h"
#include "services/shardhost/control/leader_balance.h"
#include "services/shardhost/control/replica_move.h"
#include "services/shardhost/control/replica_repair.h"
#include "services/shardhost/control/stalled_copies.h"
#include "services/shardhost/replica/copy_space.h"
#include "services/shardhost/replica/disk_pressure.h"
#include "services/shardhost/replica/replica.h"

/* The intervals between reviews while configurations change, and while there is nothing to do.
 * While other work is pending, the reviews follow the interval of leader balancing. */
#define STEP_INTERVAL_US (50 * NK_US_PER_MS)
#define IDLE_INTERVAL_US (5 * NK_US_PER_SEC)

struct group_review {
    /* The monotonic time of the next review. */
    uint64_t due_us;
};

void group_review_open(struct host *host)
{
    host->group_review = nk_alloc_zero(1, sizeof *host->group_review);
}

void group_review_close(struct host *host)
{
    nk_free(host->group_review);
    host->group_review = NULL;
}

/* Reviews the groups that this host leads. Returns whether any work is pending or in progress. */
static bool review_groups(struct host *host)
{
    struct store_list *stores = nk_alloc(sizeof *stores);
    store_list_init(stores, host);
    struct leader_balance_pass balance = leader_balance_begin(host, stores);
    struct replica_repair_pass repair = replica_repair_begin(host, stores);
    NK_LIST_FOR_EACH (struct replica, replica, &host->replicas, link) {
        struct placement_plan current;
        if (replica_repair_review(&repair, replica, &current)) {
            leader_balance_review(&balance, replica, &current);
        }
    }
    nk_free(stores);
    copy_space_set_missing(host, repair.missing_bytes, repair.unplaced_bytes);
    return repair.unplaced_bytes > 0 || repair.copies.charged_bytes > 0 || repair.changing ||
           balance.transfer_count > 0 || balance.postponed;
}

uint64_t group_review_tick(struct host *host)
{
    struct group_review *review = host->group_review;
    if (host->tick_us < group_review_next_us(host)) {
        return UINT64_MAX;
    }
    uint64_t now_us = host_now_us(host);
    bool busy = review_groups(host);
    busy |= group_change_log_summary(host);
    if (replica_repair_expects_progress(host)) {
        review->due_us = now_us + STEP_INTERVAL_US;
    } else if (busy || disk_pressure_is_restricted(host)) {
        review->due_us = leader_balance_next_us(host);
    } else {
        review->due_us = now_us + IDLE_INTERVAL_US;
    }
    return UINT64_MAX;
}

uint64_t group_review_next_us(const struct host *host)
{
    return host->stopping ? UINT64_MAX : host->group_review->due_us;
}

void group_review_wake(struct host *host)
{
    host->group_review->due_us =
        nk_min_u64(host->group_review->due_us, leader_balance_next_us(host));
}

void group_review_wake_now(struct host *host)
{
    host->group_review->due_us = 0;
}

void group_review_leadership_changed(struct replica *replica, bool new_term)
{
    stalled_copies_reset(replica);
    group_change_leadership_changed(replica, new_term);
    if (replica->is_leader) {
        replica_move_inherit(replica);
        group_review_wake(replica->host);
    }
}
