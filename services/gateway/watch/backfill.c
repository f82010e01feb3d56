#include "services/gateway/watch/backfill.h"

#include "common/base/alloc.h"
#include "common/rpc/rpc_client.h"
#include "proto/binary.h"
#include "proto/frame.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "proto/wire.h"
#include "services/gateway/request/status.h"
#include "services/gateway/watch/catch_up.h"

/* The limit applies separately to each kind of job. */
#define JOBS_MAX          ((size_t)32)

/* A feed job can receive a full poll response from every node at once, and these responses are not
 * charged. A gateway therefore runs one such job for this much of its budget. */
#define FEED_JOB_BYTES    (8 * NK_WATCH_POLL_BYTES_SOFT)
#define FEED_JOBS_MIN     ((size_t)4)

/* How long a page of the initial state is retried if the cluster is overloaded. The live feed
 * reports an unavailable shard much earlier. */
#define SCAN_RETRY_US     ((uint64_t)(60 * NK_US_PER_SEC))

/* How often throttled subscriptions check whether the budget has space again. */
#define BUDGET_RECHECK_US ((uint64_t)(20 * NK_US_PER_MS))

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

    /* The scan has a charge of its own, because it can outlive its watch. The charge also keeps the
     * caller's account valid, and covers the page until it is delivered. */
    struct nk_charge charge;

    /* The time of the first attempt of the scan, the number of retries, and the time of the next
     * retry, which is 0 unless the job is waiting for it. */
    uint64_t started_us;
    uint32_t retry_count;
    uint64_t retry_us;
};

static void free_job(struct backfill_job *job)
{
    nk_charge_close(&job->charge);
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

/* Keeps the page until the next tick, whose time is certain to be after the scan. */
static void finish_scan(struct backfill_job *job)
{
    struct gateway_request *scan = &job->scan;
    job->scan_in_progress = false;
    nk_buf_clear(&job->scan_message);
    if (scan->err == NK_OK) {
        nk_buf_append(&job->scan_message, scan->response);
    } else if (scan->err == NK_CANCELLED) {
        gateway_request_set_error(scan, NK_BUSY, GATEWAY_RECLAIMED_TEXT);
    }
    job->subscription->context->feeds.tick_due = true;
}

static void scan_done(struct gateway_request *scan)
{
    struct backfill_job *job = NK_CONTAINER_OF(scan, struct backfill_job, scan);
    if (job->subscription == NULL) {
        free_job(job);
    } else {
        finish_scan(job);
    }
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
    struct nk_account *account = job->scan.caller.account;
    size_t bytes = GATEWAY_REQUEST_BYTES + GATEWAY_REQUEST_COPIES * job->scan_message.size;
    if (account != NULL && !nk_charge_open(&job->charge, account, bytes, &backfill->reclaimed)) {
        gateway_request_set_error(&job->scan, NK_BUSY, GATEWAY_REJECTED_TEXT);
        finish_scan(job);
        return;
    }
    job->scan.charge = account != NULL ? &job->charge : NULL;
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
    nk_charge_close(&job->charge);
    enum nk_err err = job->scan.err;
    if ((err == NK_BUSY || err == NK_TIMEOUT || err == NK_EXPIRED) &&
        now_us < job->started_us + SCAN_RETRY_US) {
        job->retry_us = now_us + nk_rpc_backoff_us(job->retry_count++);
        return false;
    }
    if (err != NK_OK) {
        fail_scan(job->subscription, &job->scan);
    } else {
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
    size_t budget_bytes =
        (size_t)nk_gauge_get(&nk_budget_metrics(options->budget)->limit[NK_RESOURCE_BYTES]);
    backfill->feeds.running_max =
        nk_min_size(nk_max_size(budget_bytes / FEED_JOB_BYTES, FEED_JOBS_MIN), JOBS_MAX);
    nk_list_init(&backfill->paused);
    nk_list_init(&backfill->throttled);
    nk_list_init(&backfill->scans.queues);
    nk_list_init(&backfill->feeds.queues);
    nk_list_init(&backfill->scanning);
    nk_list_init(&backfill->groups);
    nk_reclaim_queue_init(&backfill->reclaimed, options->budget, options->waker);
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
        } else if (is_scanning) {
            backfill_enqueue(&backfill->scans, JOB_SCAN, subscription);
        } else {
            backfill_enqueue(&backfill->feeds, JOB_FEED, subscription);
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
    struct backfill_job *job = subscription->job;
    if (job == NULL) {
        return;
    }
    subscription->job = NULL;
    backfill->scans.running_count--;
    subscription->user->jobs[JOB_SCAN].running_count--;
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
    struct nk_charge *reclaimed;
    while ((reclaimed = nk_reclaim_queue_take(&backfill->reclaimed)) != NULL) {
        struct backfill_job *job = NK_CONTAINER_OF(reclaimed, struct backfill_job, charge);
        if (job->scan_in_progress) {
            backfill->options->cancel(backfill->options->ctx, &job->scan);
        }
    }
    NK_LIST_FOR_EACH_SAFE (struct catch_up, group, &backfill->groups, link) {
        run_group(backfill, group);
    }

    /* The first group may use up the work of a tick, so the groups take turns being first. */
    if (backfill->context->feeds.work <= 0 && !nk_list_empty(&backfill->groups)) {
        struct nk_list *first = backfill->groups.next;
        nk_list_remove(first);
        nk_list_append(&backfill->groups, first);
    }
    NK_LIST_FOR_EACH_SAFE (struct subscription, subscription, &backfill->scanning, backfill_link) {
        if (subscription->state == SUBSCRIPTION_FAILED || run_scan(backfill, subscription->job)) {
            backfill_remove(backfill, subscription);
            subscription_mark_changed(subscription);
        }
    }
}

/* Returns the queue of the next user that may start a job, or NULL. As with output in the budget, a
 * user may hold only as many jobs as remain free, so slow jobs do not delay other users. */
static struct job_queue *next_queue(struct backfill_jobs *jobs)
{
    size_t free_count = jobs->running_max - jobs->running_count;
    if (free_count == 0) {
        return NULL;
    }
    NK_LIST_FOR_EACH_SAFE (struct job_queue, queue, &jobs->queues, link) {
        if (nk_list_empty(&queue->ready)) {
            nk_list_remove(&queue->link);
        } else if (queue->running_count < free_count) {
            nk_list_remove(&queue->link);
            nk_list_append(&jobs->queues, &queue->link);
            return queue;
        }
    }
    return NULL;
}

/* Dequeues the next subscription that can use a job, or returns NULL. */
static struct subscription *take_ready(struct backfill *backfill, struct job_queue *queue)
{
    struct subscription *subscription;
    while ((subscription = NK_LIST_FIRST(struct subscription, &queue->ready, backfill_link)) !=
           NULL) {
        nk_list_remove(&subscription->backfill_link);
        if (!job_must_wait(subscription)) {
            break;
        }
        backfill_schedule(backfill, subscription);
    }
    return subscription;
}

/* Opens a group with the ready subscriptions of the next users. Returns NULL if no subscription can
 * start. */
static struct catch_up *open_group(struct backfill *backfill)
{
    struct catch_up *group = NULL;
    size_t count = 0;
    struct job_queue *queue;
    while (count < CATCH_UP_MEMBERS_MAX && (queue = next_queue(&backfill->feeds)) != NULL) {
        struct subscription *subscription;
        while (count < CATCH_UP_MEMBERS_MAX &&
               (subscription = take_ready(backfill, queue)) != NULL) {
            if (count++ == 0) {
                group = catch_up_open(backfill->context, &backfill->groups, &backfill->feeds);
            }
            catch_up_add(group, subscription);
        }
    }
    backfill->feeds.running_count += group != NULL;
    return group;
}

void backfill_start_jobs(struct backfill *backfill)
{
    struct catch_up *group;
    while ((group = open_group(backfill)) != NULL) {
        run_group(backfill, group);
    }
    struct job_queue *queue;
    while ((queue = next_queue(&backfill->scans)) != NULL) {
        struct subscription *subscription = take_ready(backfill, queue);
        if (subscription == NULL) {
            continue;
        }
        nk_list_append(&backfill->scanning, &subscription->backfill_link);
        backfill->scans.running_count++;
        queue->running_count++;
        struct backfill_job *job = subscription->job = nk_alloc_zero(1, sizeof *job);
        job->subscription = subscription;
        job->started_us = backfill->context->feeds.now_us;
        start_scan(backfill, job);
    }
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
