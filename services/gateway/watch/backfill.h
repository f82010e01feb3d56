#pragma once

/* Reads the data that a subscription cannot get from the live feed: the pages of its initial state,
 * and the entries of its detached shards. A *job* scans one page, or reads the history for a group
 * of subscriptions (catch_up.h). Only a few jobs run at a time, so numerous clients cannot exhaust
 * the gateway's memory. This module also wakes the subscriptions that wait for space in their
 * output. This header is private to the watch directory. */

#include "services/gateway/watch/key_watches.h"
#include "services/gateway/watch/subscription.h"

/* The jobs of one kind. The kinds have separate limits, because the history may be overwritten
 * while a job waits behind slow scans. */
struct backfill_jobs {
    /* The job queues in round-robin order. Every queue that has ready subscriptions is listed. */
    struct nk_list queues;
    size_t running_count;
    size_t running_max;
};

struct backfill {
    struct subscription_context *context;
    const struct key_watches_options *options;
    struct backfill_jobs scans;
    struct backfill_jobs feeds;

    /* The reclaimed charges of scans. */
    struct nk_reclaim_queue reclaimed;

    /* The subscriptions that have a scan job, and the groups that are catching up. */
    struct nk_list scanning;
    struct nk_list groups;

    /* The subscriptions that wait for their client, and those that wait for the gateway's budget.
     * The budget is next examined at `recheck_us`. */
    struct nk_list paused;
    struct nk_list throttled;
    uint64_t recheck_us;

    /* Set by a frontend thread when a paused subscription may be able to continue. */
    _Atomic bool backlog_consumed;
};

/* Both pointers are borrowed. */
void backfill_init(struct backfill *backfill, struct subscription_context *context,
                   const struct key_watches_options *options);

/* Makes a subscription wait for a job of `jobs`, which must be of the given kind. */
static inline void backfill_enqueue(struct backfill_jobs *jobs, enum job_kind kind,
                                    struct subscription *subscription)
{
    struct job_queue *queue = &subscription->user->jobs[kind];
    nk_list_append(&queue->ready, &subscription->backfill_link);
    if (!nk_list_linked(&queue->link)) {
        nk_list_append(&jobs->queues, &queue->link);
    }
}

/* Arranges the next step of a subscription that needs a job or space in its output. */
void backfill_schedule(struct backfill *backfill, struct subscription *subscription);

/* Dequeues a subscription and removes it from its job. */
void backfill_remove(struct backfill *backfill, struct subscription *subscription);

/* Marks the waiting subscriptions that can continue as changed. */
void backfill_wake(struct backfill *backfill);

/* Delivers the results of the jobs, and ends those that cannot continue. Their subscriptions are
 * marked as changed, and must be scheduled again. */
void backfill_run_jobs(struct backfill *backfill);

/* Starts jobs for the scheduled subscriptions, as far as the limits allow. */
void backfill_start_jobs(struct backfill *backfill);

/* Returns the time at which the three functions above must be called again. */
uint64_t backfill_next_us(const struct backfill *backfill);
