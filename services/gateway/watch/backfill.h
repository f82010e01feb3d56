#pragma once

/* Reads the data that a subscription cannot get from the live feed: the pages of its initial state,
 * and the entries of its detached shards. Each read is a *job*. A job starts only when the client
 * has consumed most of its backlog, and only a few jobs run at a time, so slow or numerous clients
 * cannot exhaust the gateway's memory. This header is private to the watch directory. */

#include "services/gateway/watch/key_watches.h"
#include "services/gateway/watch/subscription.h"

struct backfill {
    struct subscription_context *context;
    const struct key_watches_options *options;

    /* The subscriptions that wait for their client, wait for a job, or have a job. */
    struct nk_list paused;
    struct nk_list ready;
    struct nk_list running;
    size_t running_count;

    /* The subscriptions that wait for the gateway's budget, and the time of their next attempt. */
    struct nk_list throttled;
    uint64_t recheck_us;

    /* Set by a frontend thread when a paused subscription may be able to continue. */
    _Atomic bool backlog_consumed;
};

/* Both pointers are borrowed. */
void backfill_init(struct backfill *backfill, struct subscription_context *context,
                   const struct key_watches_options *options);

/* Queues a subscription if it is scanning or has detached shards, and is not queued yet. */
void backfill_schedule(struct backfill *backfill, struct subscription *subscription);

/* Dequeues a subscription and stops its job. */
void backfill_remove(struct backfill *backfill, struct subscription *subscription);

/* Delivers the results of the jobs, and ends those that cannot continue. Their subscriptions are
 * marked as changed, and must be scheduled again. */
void backfill_run_jobs(struct backfill *backfill);

/* Starts jobs for the queued subscriptions, as far as the limits allow. */
void backfill_start_jobs(struct backfill *backfill);

/* Returns the time at which the two functions above must be called again. */
uint64_t backfill_next_us(const struct backfill *backfill);
