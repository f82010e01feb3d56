#include "services/gateway/watch/backfill.h"

#include "common/base/alloc.h"
#include "common/rpc/rpc_client.h"
#include "proto/binary.h"
#include "proto/frame.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "proto/wire.h"
#include "services/gateway/watch/catch_up.h"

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

/* The scan of one page. */
struct backfill_job {
    /* NULL if the job was stopped while its scan was in progress. The job then frees itself when
     * the scan completes. */
    struct subscription *subscription;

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
    nk_list_init(&backfill->scanning);
    nk_list_init(&backfill->groups);
    nk_shares_init(&backfill->scans.shares, NK_SHARE_ITEMS);
    nk_shares_init(&backfill->feeds.shares, NK_SHARE_ITEMS);
}

void backfill_deinit(struct backfill *backfill)
{
    nk_shares_deinit(&backfill->scans.shares);
    nk_shares_deinit(&backfill->feeds.shares);
}

static bool has_job_share(const struct backfill_jobs *jobs, nk_share_user user)
{
    return nk_shares_allow(&jobs->shares, user, 1, jobs->running_count, jobs->running_max);
}

bool backfill_can_resume(const struct backfill *backfill, nk_share_user user)
{
    const struct subscription_context *context = backfill->context;
    size_t bytes_max = context->cursor_bytes_max;
    bool is_light = nk_shares_is_light(&context->cursor_shares, user, 0, bytes_max);

    /* A few subscriptions may resume even if slow clients hold that part of the budget. */
    return context->cursor_bytes < bytes_max / 2 + (is_light ? bytes_max / 8 : 0) ||
           backfill->resume_slot_count < backfill->feeds.running_max;
}

void backfill_begin_resume(struct backfill *backfill, struct subscription *subscription)
{
    subscription->slot = BACKFILL_SLOT_RESUME;
    backfill->resume_slot_count++;
}

static void enqueue_scan(struct backfill *backfill, struct subscription *subscription)
{
    struct usage_account *connection = subscription->usage.connection;
    if (connection->scan_slot_count == CONNECTION_SCANS_MAX) {
        nk_list_append(&connection->awaiting_scan_slot, &subscription->backfill_link);
        return;
    }
    connection->scan_slot_count++;
    subscription->slot = BACKFILL_SLOT_SCAN;
    nk_list_append(&backfill->scans.ready, &subscription->backfill_link);
    backfill->scans.may_start = true;
}

static void end_slot(struct backfill *backfill, struct subscription *subscription)
{
    if (subscription->slot == BACKFILL_SLOT_RESUME) {
        backfill->resume_slot_count--;
    } else if (subscription->slot == BACKFILL_SLOT_SCAN) {
        struct usage_account *connection = subscription->usage.connection;
        connection->scan_slot_count--;
        struct subscription *next =
            NK_LIST_FIRST(struct subscription, &connection->awaiting_scan_slot, backfill_link);
        if (next != NULL) {
            nk_list_remove(&next->backfill_link);
            enqueue_scan(backfill, next);
        }
    }
    subscription->slot = BACKFILL_SLOT_NONE;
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
            end_slot(backfill, subscription);
        } else if (is_scanning) {
            enqueue_scan(backfill, subscription);
        } else {
            struct backfill_jobs *jobs = &backfill->feeds;
            nk_list_append(&jobs->ready, &subscription->backfill_link);
            jobs->may_start =
                jobs->may_start || has_job_share(jobs, subscription->watch->caller.user);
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

static void close_group(struct backfill *backfill, struct catch_up *group)
{
    catch_up_close(group);
    backfill->feeds.running_count--;
}

void backfill_remove(struct backfill *backfill, struct subscription *subscription)
{
    struct catch_up *group = catch_up_remove(subscription);
    if (group != NULL && nk_list_empty(&group->members)) {
        close_group(backfill, group);
    }
    nk_list_remove(&subscription->backfill_link);
    nk_list_remove(&subscription->wait_link);
    end_slot(backfill, subscription);
    struct backfill_job *job = subscription->job;
    if (job == NULL) {
        return;
    }
    subscription->job = NULL;
    backfill->scans.running_count--;
    nk_shares_remove(&backfill->scans.shares, subscription->watch->caller.user, 1);
    backfill->scans.may_start = true;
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

static void run_group(struct backfill *backfill, struct catch_up *group)
{
    struct nk_list finished;
    nk_list_init(&finished);
    if (!catch_up_tick(group, &finished)) {
        close_group(backfill, group);
    }
    NK_LIST_FOR_EACH_SAFE (struct subscription, subscription, &finished, backfill_link) {
        backfill_remove(backfill, subscription);
        subscription_mark_changed(subscription);
    }
}

void backfill_run_jobs(struct backfill *backfill)
{
    NK_LIST_FOR_EACH_SAFE (struct catch_up, group, &backfill->groups, link) {
        run_group(backfill, group);
    }
    NK_LIST_FOR_EACH_SAFE (struct subscription, subscription, &backfill->scanning, backfill_link) {
        if (subscription->state == SUBSCRIPTION_FAILED || run_scan(backfill, subscription->job)) {
            backfill_remove(backfill, subscription);
            subscription_mark_changed(subscription);
        }
    }
}

/* Opens a group with the first ready subscriptions whose users have a share left. The other
 * subscriptions keep their place. Returns NULL if no subscription can start. */
static struct catch_up *open_group(struct backfill *backfill)
{
    struct backfill_jobs *jobs = &backfill->feeds;
    struct catch_up *group = NULL;
    size_t count = 0;
    NK_LIST_FOR_EACH_SAFE (struct subscription, subscription, &jobs->ready, backfill_link) {
        nk_share_user user = subscription->watch->caller.user;
        bool is_in_group = group != NULL && nk_shares_held(&group->member_shares, user) > 0;
        if (!is_in_group && !has_job_share(jobs, user)) {
            continue;
        }
        nk_list_remove(&subscription->backfill_link);
        if (job_must_wait(subscription)) {
            end_slot(backfill, subscription);
            backfill_schedule(backfill, subscription);
            continue;
        }
        if (group == NULL) {
            group = catch_up_open(backfill->context, &backfill->groups, jobs);
        }
        catch_up_add(group, subscription);
        if (++count == CATCH_UP_MEMBERS_MAX) {
            break;
        }
    }
    jobs->running_count += group != NULL;
    return group;
}

static void start_groups(struct backfill *backfill)
{
    struct backfill_jobs *jobs = &backfill->feeds;
    struct catch_up *group;
    while (jobs->may_start && jobs->running_count < jobs->running_max &&
           (group = open_group(backfill)) != NULL) {
        run_group(backfill, group);
    }
    jobs->may_start = false;
}

/* Dequeues the next subscription that can use a job, or returns NULL. */
static struct subscription *take_ready(struct backfill *backfill, struct backfill_jobs *jobs)
{
    struct subscription *subscription;
    while ((subscription = NK_LIST_FIRST(struct subscription, &jobs->ready, backfill_link)) !=
           NULL) {
        nk_list_remove(&subscription->backfill_link);
        if (!job_must_wait(subscription)) {
            break;
        }
        end_slot(backfill, subscription);
        backfill_schedule(backfill, subscription);
    }
    return subscription;
}

/* Starts the ready scans in order. A scan whose user has no share left keeps its place. */
static void start_scans(struct backfill *backfill)
{
    if (!backfill->scans.may_start) {
        return;
    }
    backfill->scans.may_start = false;
    struct backfill_jobs *jobs = &backfill->scans;
    struct nk_list skipped;
    nk_list_init(&skipped);
    struct subscription *subscription;
    while (jobs->running_count < jobs->running_max &&
           (subscription = take_ready(backfill, jobs)) != NULL) {
        nk_share_user user = subscription->watch->caller.user;
        if (!has_job_share(jobs, user)) {
            nk_list_prepend(&skipped, &subscription->backfill_link);
            continue;
        }
        nk_list_append(&backfill->scanning, &subscription->backfill_link);
        jobs->running_count++;
        nk_shares_add(&backfill->scans.shares, user, 1);
        struct backfill_job *job = subscription->job = nk_alloc_zero(1, sizeof *job);
        job->subscription = subscription;
        job->started_us = backfill->context->feeds.now_us;
        start_scan(backfill, job);
    }
    NK_LIST_FOR_EACH_SAFE (struct subscription, waiting, &skipped, backfill_link) {
        nk_list_remove(&waiting->backfill_link);
        nk_list_prepend(&jobs->ready, &waiting->backfill_link);
    }
}

void backfill_start_jobs(struct backfill *backfill)
{
    start_groups(backfill);
    start_scans(backfill);
}

uint64_t backfill_next_us(const struct backfill *backfill)
{
    uint64_t next_us = nk_list_empty(&backfill->throttled) ? UINT64_MAX : backfill->recheck_us;
    NK_LIST_FOR_EACH (struct catch_up, group, &backfill->groups, link) {
        next_us = nk_min_u64(next_us, feed_next_us(group->feed));
    }
    NK_LIST_FOR_EACH (struct subscription, subscription, &backfill->scanning, backfill_link) {
        if (subscription->job->retry_us != 0) {
            next_us = nk_min_u64(next_us, subscription->job->retry_us);
        }
    }
    return next_us;
}
