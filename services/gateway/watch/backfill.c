#include "services/gateway/watch/backfill.h"

#include "common/base/alloc.h"
#include "common/base/injected_bug.h"
#include "common/rpc/rpc_client.h"
#include "proto/binary.h"
#include "proto/frame.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "proto/wire.h"

/* The limit applies separately to each kind of job. */
#define JOBS_MAX             ((size_t)32)

/* A feed job can receive a full poll response from every node at once, and no budget covers these
 * responses. A gateway therefore runs one such job for this much of its memory for watches. */
#define FEED_JOB_BYTES       (2 * NK_WATCH_POLL_BYTES_SOFT)
#define FEED_JOBS_MIN        ((size_t)4)

/* A scan keeps its job while it waits for the memory of its connection, so a connection may use
 * only some of the jobs. */
#define CONNECTION_SCANS_MAX (JOBS_MAX / 4)

/* How long a page of the initial state is retried if the cluster is overloaded. The live feed
 * reports an unavailable shard much earlier. */
#define SCAN_RETRY_US        ((uint64_t)(60 * NK_US_PER_SEC))

/* How often consumed responses are released, and throttled subscriptions therefore check whether
 * the gateway's budget has space again. */
#define BUDGET_RECHECK_US    ((uint64_t)(20 * NK_US_PER_MS))

/* The field numbers of norikv.v1.ScanResponse. */
enum scan_response_field { SCAN_ITEMS = 1, SCAN_NEXT_PAGE_TOKEN };

/* A job either scans one page, or reads entries with its own feed until the subscription has caught
 * up or can accept no more entries. */
struct backfill_job {
    /* NULL if the job was stopped while its scan was in progress. The job then frees itself when
     * the scan completes. */
    struct subscription *subscription;

    /* NULL for a scan. */
    struct feed *feed;
    struct range_cover cover;

    /* Set once an entry has been rejected. The rest of the poll response must then be ignored. */
    bool window_full;

    /* The value of subscription.overflowed at the start. An overflow moves the subscription's
     * cursors back, so the job cannot continue after one. */
    bool overflowed;

    struct gateway_request scan;
    struct nk_buf scan_message;
    bool scan_in_progress;

    /* The time of the first attempt of the scan, the number of retries, and the time of the next
     * retry, which is 0 unless the job is waiting for it. */
    uint64_t started_us;
    uint32_t retry_count;
    uint64_t retry_us;
};

static void free_job(struct backfill_job *job)
{
    feed_close(&job->feed);
    range_cover_clear(&job->cover);
    nk_buf_deinit(&job->scan_message);
    nk_free(job);
}

/* ---- The initial state ---- */

/* Sends the items of a page as PUT events. The page is sent even if it exceeds the window, because
 * its size is bounded and the page token cannot express a position within it. */
static void deliver_page(struct subscription *subscription, struct nk_bytes page)
{
    nk_buf_deinit(&subscription->page_token);
    size_t position = 0;
    struct wire_field field;
    while (wire_next(page, &position, &field) == NK_OK) {
        if (field.number == SCAN_ITEMS) {
            subscription_add_initial_key(subscription, field.bytes);
        } else if (field.number == SCAN_NEXT_PAGE_TOKEN) {
            nk_buf_append(&subscription->page_token, field.bytes);
        }
    }

    /* The pages were read at different times after the subscription's position. Once the stream has
     * replayed all entries up to this barrier, every key has its latest value. */
    if (subscription->page_token.size == 0) {
        subscription->state = SUBSCRIPTION_SYNCING;
        subscription_await_barrier(subscription);
    }
}

static void fail_scan(struct subscription *subscription, const struct gateway_request *scan)
{
    if (scan->err == NK_BUSY || scan->err == NK_DENIED || scan->err == NK_UNAUTHENTICATED) {
        subscription_fail(subscription, scan->err, scan->text);
        return;
    }
    char message[GATEWAY_TEXT_BYTES_MAX];
    struct nk_text text;
    nk_text_init(&text, message, sizeof message);
    nk_text_printf(&text, "failed to read the initial state: %s", scan->text);
    subscription_fail(subscription, NK_INTERRUPTED, message);
}

static void scan_done(struct gateway_request *scan)
{
    struct backfill_job *job = NK_CONTAINER_OF(scan, struct backfill_job, scan);
    if (job->subscription == NULL) {
        free_job(job);
        return;
    }

    /* Keep the page until the next tick, whose time is certain to be after the scan. */
    job->scan_in_progress = false;
    nk_buf_clear(&job->scan_message);
    if (scan->err == NK_OK) {
        nk_buf_append(&job->scan_message, scan->response);
    }
    job->subscription->context->feeds.tick_due = true;
}

static void start_scan(struct backfill *backfill, struct backfill_job *job)
{
    const struct subscription *subscription = job->subscription;
    Norikv__V1__KeyRange range = NORIKV__V1__KEY_RANGE__INIT;
    range.start = nk_binary_of(subscription->request.range.start);
    range.end = nk_binary_of(subscription->request.range.end);
    Norikv__V1__ScanRequest request = NORIKV__V1__SCAN_REQUEST__INIT;
    request.range = &range;
    request.page_token = nk_binary_of(nk_buf_bytes(&subscription->page_token));
    request.keys_only = subscription->request.keys_only;
    request.limit = NK_SCAN_ITEMS_MAX;
    nk_pack(&request.base, &job->scan_message);
    job->retry_us = 0;
    job->scan = (struct gateway_request){
        .op = GATEWAY_OP_SCAN,
        .caller = subscription->watch->caller,
        .message = nk_buf_bytes(&job->scan_message),
        .deadline_us = backfill->context->feeds.now_us + FEED_STALL_US,
        .done = scan_done,
    };
    job->scan_in_progress = true;
    backfill->options->submit(backfill->options->ctx, &job->scan);
}

/* Delivers the result of a scan, or retries it. Returns true if the job is finished. */
static bool run_scan(struct backfill *backfill, struct backfill_job *job)
{
    uint64_t now_us = backfill->context->feeds.now_us;
    if (job->retry_us != 0 && now_us >= job->retry_us) {
        start_scan(backfill, job);
    }
    if (job->scan_in_progress || job->retry_us != 0) {
        return false;
    }
    enum nk_err err = job->scan.err;
    if ((err == NK_BUSY || err == NK_TIMEOUT || err == NK_EXPIRED) &&
        now_us < job->started_us + SCAN_RETRY_US) {
        job->retry_us = now_us + nk_rpc_backoff_us(job->retry_count++);
        return false;
    }

    /* A throttled subscription discards its page and reads it again later, because the concurrent
     * scans of one client could otherwise fill the reserved part of the budget. */
    if (err != NK_OK) {
        fail_scan(job->subscription, &job->scan);
    } else if (!subscription_is_throttled(job->subscription)) {
        deliver_page(job->subscription, nk_buf_bytes(&job->scan_message));
    }
    return true;
}

/* ---- Detached shards ---- */

static bool accepts_entries(const struct backfill_job *job)
{
    return !job->window_full && job->overflowed == job->subscription->overflowed &&
           job->subscription->state != SUBSCRIPTION_FAILED;
}

/* Records that the subscription has received a shard's entries up to `cursor`. Attaches the shard
 * and returns true if the cursor has reached the live feed. A detached shard is therefore always
 * behind the live feed, so that a later job can make progress. */
static bool move_cursor(struct subscription *subscription, uint32_t shard, uint64_t cursor)
{
    bool caught_up = cursor >= feed_cursor(subscription->context->live, shard);
    subscription_set_cursor(subscription, shard, caught_up ? FEED_CURSOR_NONE : cursor);
    return caught_up;
}

/* Delivers an entry unless the live feed has yet to reach it. In that case, the shard is attached
 * after this response, and the live feed delivers the entry. */
static void deliver_entry(void *ctx, uint32_t shard, uint64_t index, struct nk_bytes events)
{
    struct backfill_job *job = ctx;
    struct subscription *subscription = job->subscription;
    if (!accepts_entries(job) || (index > feed_cursor(subscription->context->live, shard) &&
                                  !NK_BUG_INJECTED(backfill_overtakes_live_feed))) {
        return;
    }
    if (!subscription_begin_entry(subscription)) {
        job->window_full = true;
        return;
    }
    size_t position = 0;
    struct offered_event offered = {.shard = shard, .index = index};
    while (accepts_entries(job) && watch_event_next(events, &position, &offered.event) == NK_OK) {
        if (nk_key_range_contains(subscription->request.range, offered.event.key)) {
            subscription_add_event(subscription, &offered);
            offered_event_release(subscription->context, &offered);
        }
    }
    if (accepts_entries(job)) {
        (void)move_cursor(subscription, shard, index);
    }
}

static void advance_shard(void *ctx, uint32_t shard, uint64_t cursor)
{
    struct backfill_job *job = ctx;
    if (accepts_entries(job) && move_cursor(job->subscription, shard, cursor)) {
        feed_remove_shard(job->feed, shard);
    }
}

static void fail_shard(void *ctx, uint32_t shard, enum nk_err err)
{
    struct backfill_job *job = ctx;
    subscription_fail_shard(job->subscription, shard, err);
}

static void start_feed(struct backfill *backfill, struct backfill_job *job)
{
    const struct subscription *subscription = job->subscription;
    range_cover_add(&job->cover, subscription->request.range);
    struct feed_options options = {
        .context = &backfill->context->feeds,
        .cover = &job->cover,
        .entry = deliver_entry,
        .advanced = advance_shard,
        .failed = fail_shard,
        .ctx = job,
    };
    feed_open(&options, &job->feed);
    for (uint32_t i = 0; i < subscription->shards.count; i++) {
        uint32_t shard = subscription->shards.first + i;
        uint64_t cursor = subscription_cursor(subscription, shard);
        if (cursor != FEED_CURSOR_NONE) {
            feed_add_shard(job->feed, shard, cursor);
        }
    }
    (void)feed_tick(job->feed);
}

/* Runs the job's feed. Returns true if the job is finished. Shards that were detached after the job
 * had started are left to the next job. */
static bool run_feed(struct backfill_job *job)
{
    (void)feed_tick(job->feed);
    return !accepts_entries(job) || feed_shard_count(job->feed) == 0;
}

/* ---- Scheduling ---- */

void backfill_init(struct backfill *backfill, struct subscription_context *context,
                   const struct key_watches_options *options)
{
    *backfill = (struct backfill){.context = context, .options = options};
    backfill->scans.running_max = JOBS_MAX;
    backfill->feeds.running_max =
        nk_min_size(nk_max_size(options->bytes_max / FEED_JOB_BYTES, FEED_JOBS_MIN), JOBS_MAX);
    nk_list_init(&backfill->paused);
    nk_list_init(&backfill->throttled);
    nk_list_init(&backfill->scans.ready);
    nk_list_init(&backfill->feeds.ready);
    nk_list_init(&backfill->running);
}

bool backfill_can_resume(const struct backfill *backfill)
{
    return backfill->resume_turn_count < backfill->feeds.running_max;
}

void backfill_begin_resume(struct backfill *backfill, struct subscription *subscription)
{
    subscription->turn = BACKFILL_TURN_RESUME;
    backfill->resume_turn_count++;
}

static void enqueue_scan(struct backfill *backfill, struct subscription *subscription)
{
    struct usage_account *connection = subscription->usage.connection;
    if (connection->scan_turn_count == CONNECTION_SCANS_MAX) {
        nk_list_append(&connection->awaiting_scan_turn, &subscription->backfill_link);
        return;
    }
    connection->scan_turn_count++;
    subscription->turn = BACKFILL_TURN_SCAN;
    nk_list_append(&backfill->scans.ready, &subscription->backfill_link);
}

static void end_turn(struct backfill *backfill, struct subscription *subscription)
{
    if (subscription->turn == BACKFILL_TURN_RESUME) {
        backfill->resume_turn_count--;
    } else if (subscription->turn == BACKFILL_TURN_SCAN) {
        struct usage_account *connection = subscription->usage.connection;
        connection->scan_turn_count--;
        struct subscription *next =
            NK_LIST_FIRST(struct subscription, &connection->awaiting_scan_turn, backfill_link);
        if (next != NULL) {
            nk_list_remove(&next->backfill_link);
            enqueue_scan(backfill, next);
        }
    }
    subscription->turn = BACKFILL_TURN_NONE;
}

static bool is_client_ready(const struct subscription *subscription)
{
    return subscription_backlog_bytes(subscription) < watch_resume_bytes(subscription->watch);
}

/* Returns whether the subscription's next job has to wait for space in its output, because the job
 * cannot queue its results. */
static bool job_must_wait(const struct subscription *subscription)
{
    return (subscription->state == SUBSCRIPTION_SCANNING || subscription->overflowed) &&
           (!is_client_ready(subscription) || subscription_is_throttled(subscription));
}

void backfill_schedule(struct backfill *backfill, struct subscription *subscription)
{
    bool is_scanning = subscription->state == SUBSCRIPTION_SCANNING;
    bool has_token_to_send = subscription->token_is_stale && !subscription_is_lagging(subscription);
    bool waits = has_token_to_send || (!is_scanning && !event_queue_is_empty(&subscription->queue));
    if ((is_scanning || subscription->detached_count > 0) &&
        !nk_list_linked(&subscription->backfill_link)) {
        if (job_must_wait(subscription)) {
            waits = true;
            end_turn(backfill, subscription);
        } else if (is_scanning) {
            enqueue_scan(backfill, subscription);
        } else {
            nk_list_append(&backfill->feeds.ready, &subscription->backfill_link);
        }
    }

    /* The frontend reports only the moment at which a client becomes ready. If that moment has
     * passed, the subscription needs the timer of the throttled subscriptions. */
    nk_list_remove(&subscription->wait_link);
    if (waits) {
        nk_list_append(is_client_ready(subscription) ? &backfill->throttled : &backfill->paused,
                       &subscription->wait_link);
    }
}

void backfill_remove(struct backfill *backfill, struct subscription *subscription)
{
    nk_list_remove(&subscription->backfill_link);
    nk_list_remove(&subscription->wait_link);
    end_turn(backfill, subscription);
    struct backfill_job *job = subscription->job;
    if (job == NULL) {
        return;
    }
    subscription->job = NULL;
    (job->feed != NULL ? &backfill->feeds : &backfill->scans)->running_count--;
    if (job->scan_in_progress) {
        job->subscription = NULL;
        backfill->options->cancel(backfill->options->ctx, &job->scan);
    } else {
        free_job(job);
    }
}

void backfill_wake(struct backfill *backfill)
{
    uint64_t now_us = backfill->context->feeds.now_us;
    if (now_us >= backfill->recheck_us) {
        backfill->recheck_us = now_us + BUDGET_RECHECK_US;
        subscriptions_release_consumed(backfill->context);
        NK_LIST_FOR_EACH (struct subscription, throttled, &backfill->throttled, wait_link) {
            if (!subscription_is_throttled(throttled)) {
                subscription_mark_changed(throttled);
            }
        }
    }
    if (atomic_exchange(&backfill->backlog_consumed, false)) {
        NK_LIST_FOR_EACH (struct subscription, paused, &backfill->paused, wait_link) {
            if (is_client_ready(paused)) {
                subscription_mark_changed(paused);
            }
        }
    }
}

void backfill_run_jobs(struct backfill *backfill)
{
    NK_LIST_FOR_EACH_SAFE (struct subscription, subscription, &backfill->running, backfill_link) {
        struct backfill_job *job = subscription->job;
        if (subscription->state == SUBSCRIPTION_FAILED ||
            (job->feed != NULL ? run_feed(job) : run_scan(backfill, job))) {
            backfill_remove(backfill, subscription);
            subscription_mark_changed(subscription);
        }
    }
}

static void start_jobs_of_kind(struct backfill *backfill, struct backfill_jobs *jobs)
{
    struct subscription *subscription;
    while (jobs->running_count < jobs->running_max &&
           (subscription = NK_LIST_FIRST(struct subscription, &jobs->ready, backfill_link)) !=
               NULL) {
        nk_list_remove(&subscription->backfill_link);
        if (job_must_wait(subscription)) {
            end_turn(backfill, subscription);
            backfill_schedule(backfill, subscription);
            continue;
        }
        nk_list_append(&backfill->running, &subscription->backfill_link);
        jobs->running_count++;
        struct backfill_job *job = subscription->job = nk_alloc_zero(1, sizeof *job);
        job->subscription = subscription;
        job->overflowed = subscription->overflowed;
        job->started_us = backfill->context->feeds.now_us;
        if (jobs == &backfill->scans) {
            start_scan(backfill, job);
        } else {
            start_feed(backfill, job);
        }
    }
}

void backfill_start_jobs(struct backfill *backfill)
{
    start_jobs_of_kind(backfill, &backfill->feeds);
    start_jobs_of_kind(backfill, &backfill->scans);
}

uint64_t backfill_next_us(const struct backfill *backfill)
{
    uint64_t next_us = nk_list_empty(&backfill->throttled) ? UINT64_MAX : backfill->recheck_us;
    NK_LIST_FOR_EACH (struct subscription, subscription, &backfill->running, backfill_link) {
        const struct backfill_job *job = subscription->job;
        if (job->feed != NULL) {
            next_us = nk_min_u64(next_us, feed_next_us(job->feed));
        } else if (job->retry_us != 0) {
            next_us = nk_min_u64(next_us, job->retry_us);
        }
    }
    return next_us;
}
