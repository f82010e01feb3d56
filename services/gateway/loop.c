/* Write path (README.md): frontend.c -> drain_request_queues -> accept_request ->
 * routing/dispatcher.c. The result
 * returns through loop_complete_request. */

#include "services/gateway/loop.h"

#include "common/service/copy_string.h"
#include "services/gateway/api/admin_proxy.h"
#include "services/gateway/api/batch.h"
#include "services/gateway/api/load.h"
#include "services/gateway/api/problem_queries.h"
#include "services/gateway/api/scans.h"
#include "services/gateway/auth/users.h"
#include "services/gateway/etcd/keyspaces.h"
#include "services/gateway/etcd/range_stream.h"
#include "services/gateway/etcd/snapshot_stream.h"
#include "services/gateway/etcd/usage_query.h"
#include "services/gateway/request/status.h"
#include "services/gateway/state.h"
#include "services/gateway/watch/heartbeats.h"
#include "services/gateway/watch_kinds.h"

#define RATE_LIMIT_TEXT "this user has exceeded limits.user_requests_per_s; retry later"

/* ---- Requests ---- */

void loop_release_request(void *ctx, struct gateway_request *request)
{
    struct gateway *gateway = ctx;
    if (atomic_load(&request->progress) == GATEWAY_PROGRESS_CANCELED) {
        request->err = NK_CANCELLED;
        request->response = nk_bytes_of(NULL, 0);
        request->response_buffer = NULL;
        request->long_text = NULL;
        nk_copy_string(request->text, sizeof request->text, "the client canceled the request");
    }
    uint64_t now = gateway_now_us(gateway);
    if (gateway_operation_of(request->op)->metric_label != NULL) {
        gateway_metrics_count(&gateway->metrics, request, now - request->submitted_us);
    }
    usage_meter_count_request(gateway->usage_meter, request, now - request->submitted_us);
    gateway_deadlines_release(&gateway->deadlines, request, now);
    size_t response_bytes = request->err == NK_OK ? request->response.size : 0;
    if (response_bytes > GATEWAY_SMALL_RESPONSE_BYTES || request->output.held_bytes > 0) {
        nk_charge_set_output(request->charge, response_bytes);
    }
    nk_buf_deinit(&request->rewritten);
    gateway->released_count++;
    request->done(request);
}

void loop_complete_request(void *ctx, struct gateway_request *request)
{
    if (transition_from_live(&request->progress, GATEWAY_PROGRESS_COMPLETED)) {
        loop_release_request(ctx, request);
    }
}

static void complete_with_authorization(struct gateway *gateway, struct gateway_request *request)
{
    struct nk_text text;
    nk_text_init(&text, request->text, sizeof request->text);
    request->err =
        gateway_authorize(gateway, &request->caller, gateway_operation_of(request->op)->permission,
                          (struct nk_bytes){0}, &text);
    loop_complete_request(gateway, request);
}

/* Returns what a request counts toward the rate limit. Requests that view or operate the cluster
 * are free, except for load and usage queries, because they cause work on every shardhost. */
static size_t rate_cost_of(const struct gateway_request *request)
{
    if (request->op == GATEWAY_OP_GET_LOAD || request->op == GATEWAY_OP_GET_USAGE) {
        return 1;
    }

    /* A listing with more pages than the limit allows could otherwise never complete. */
    if (request->op == GATEWAY_OP_ETCD_RANGE_STREAM) {
        return !etcd_range_stream_has_started(request->range_cursor);
    }
    if (request->op == GATEWAY_OP_ETCD_SNAPSHOT) {
        return !etcd_snapshot_stream_has_started(request->snapshot_stream);
    }
    if (request->op != GATEWAY_OP_BATCH && request->op != GATEWAY_OP_TXN) {
        return !gateway_op_is_admin(request->op) &&
               gateway_operation_of(request->op)->permission != GATEWAY_PERMISSION_VIEW;
    }
    char memory[1];
    struct nk_text ignored;
    nk_text_init(&ignored, memory, sizeof memory);
    struct gateway_op_list list;
    return gateway_op_list_open(request->message, NK_BATCH_OPS_MAX, &list, &ignored) == NK_OK
               ? list.count
               : 1;
}

/* Returns whether the rate limit applies. Invalid credentials must fail with their own error. */
static bool is_rate_limited(const struct gateway *gateway, const struct gateway_caller *caller)
{
    return gateway->context.config->limits.user_requests_per_s != 0 &&
           caller->user != NK_USER_ID_UNKNOWN && !gateway_user_id_is_admin(caller->user);
}

/* Charges requests to the rate limit of a user. Returns false if they must be rejected. */
static bool charge_rate(struct gateway *gateway, const struct gateway_caller *caller, size_t count)
{
    bool is_allowed = count == 0 || rate_limit_charge(&gateway->rate_limit, caller->user, count,
                                                      gateway_now_us(gateway));
    if (!is_allowed) {
        nk_counter_add(&gateway->metrics.rate_limited, 1);
        gateway_authorizer_audit_limit(gateway->authorizer, caller,
                                       "the user has exceeded limits.user_requests_per_s");
    }
    return is_allowed;
}

/* Returns why a request is rejected as an overload, or NULL. */
static const char *admit_request(struct gateway *gateway, struct gateway_request *request,
                                 uint64_t now)
{
    if (request->caller.user == NK_USER_ID_UNKNOWN &&
        !gateway_identify(gateway, &request->caller)) {
        return GATEWAY_REJECTED_TEXT;
    }
    if (is_rate_limited(gateway, &request->caller) &&
        !charge_rate(gateway, &request->caller, rate_cost_of(request))) {
        return RATE_LIMIT_TEXT;
    }
    if (!gateway_deadlines_admit(&gateway->deadlines, request, now)) {
        nk_counter_add(&gateway->metrics.deadline_rejections, 1);
        return "the request is unlikely to complete before its deadline";
    }
    return NULL;
}

static void accept_request(struct gateway_step *step)
{
    struct gateway_request *request = NK_CONTAINER_OF(step, struct gateway_request, admission);
    struct gateway *gateway = request->gateway;
    uint64_t now = gateway_now_us(gateway);
    const char *rejection = admit_request(gateway, request, now);
    if (rejection != NULL) {
        gateway_request_set_error(request, NK_BUSY, rejection);
        loop_complete_request(gateway, request);
        return;
    }
    switch (gateway_operation_of(request->op)->handler) {
    case GATEWAY_HANDLER_DISPATCHER:
        gateway_dispatcher_accept(gateway->dispatcher, request, now);
        break;
    case GATEWAY_HANDLER_BATCH:
        gateway_batches_accept(gateway->batches, request, now);
        break;
    case GATEWAY_HANDLER_ADMIN_PROXY:
        admin_proxy_accept(gateway->admin, request, now);
        break;
    case GATEWAY_HANDLER_OK_TO_STOP:
        ok_to_stop_accept(gateway->ok_to_stop, request, now);
        break;
    case GATEWAY_HANDLER_PROBLEMS:
        problem_queries_accept(gateway->problem_queries, request, now);
        break;
    case GATEWAY_HANDLER_LOAD:
        gateway_load_accept(gateway->load, request, now);
        break;
    case GATEWAY_HANDLER_USAGE:
        usage_query_accept(&gateway->etcd_calls,
                           &health_monitor_reports(gateway->monitor)->registry, request);
        break;
    case GATEWAY_HANDLER_SCAN:
        gateway_scans_accept(gateway->scans, request, now);
        break;
    case GATEWAY_HANDLER_ETCD:
        etcd_calls_accept(&gateway->etcd_calls, request);
        break;
    case GATEWAY_HANDLER_ELECTIONS:
        etcd_elections_accept(&gateway->etcd_elections, request);
        break;
    case GATEWAY_HANDLER_KEYSPACES:
        etcd_keyspaces_accept(&gateway->etcd_calls, request);
        break;
    case GATEWAY_HANDLER_AUTHORIZER:
        complete_with_authorization(gateway, request);
        break;
    }
}

static void schedule_request(struct gateway *gateway, struct gateway_request *request)
{
    request->gateway = gateway;
    gateway_scheduler_add(&gateway->scheduler, &request->admission, request->caller.tenant,
                          accept_request);
}

/* Returns false if the handler will release the request itself. */
static bool cancel_request(struct gateway *gateway, struct gateway_request *request)
{
    nk_heap_remove(&gateway->waiting_requests, &request->waiter);
    gateway_step_cancel(&request->admission);
    switch (gateway_operation_of(request->op)->handler) {
    case GATEWAY_HANDLER_DISPATCHER:
        gateway_dispatcher_cancel(gateway->dispatcher, request);
        break;
    case GATEWAY_HANDLER_BATCH:
        gateway_batches_cancel(gateway->batches, request);
        break;
    case GATEWAY_HANDLER_ADMIN_PROXY:
        admin_proxy_cancel(request);
        break;
    case GATEWAY_HANDLER_OK_TO_STOP:
        ok_to_stop_cancel(gateway->ok_to_stop, request);
        break;
    case GATEWAY_HANDLER_PROBLEMS:
        problem_queries_cancel(request);
        break;
    case GATEWAY_HANDLER_LOAD:
        gateway_load_cancel(request);
        break;
    case GATEWAY_HANDLER_USAGE:
        usage_query_cancel(request);
        break;
    case GATEWAY_HANDLER_SCAN:
        gateway_scans_cancel(request);
        break;
    case GATEWAY_HANDLER_ETCD:
        etcd_calls_cancel(request);
        break;
    case GATEWAY_HANDLER_ELECTIONS:
        return etcd_elections_cancel(request);
    case GATEWAY_HANDLER_KEYSPACES:
        etcd_keyspaces_cancel(request);
        break;
    case GATEWAY_HANDLER_AUTHORIZER:
        break;
    }
    return true;
}

/* ---- Watches ---- */

uint64_t loop_send_heartbeats(struct gateway *gateway, uint64_t now)
{
    struct gateway_watch *watch;
    while ((watch = heartbeats_take_due(&gateway->heartbeats, now)) != NULL) {
        const struct watch_kind *kind = watch_kind_of(watch);
        watch->heartbeat(watch,
                         kind->heartbeat != NULL ? kind->heartbeat(watch) : (struct nk_bytes){0});
    }
    return heartbeats_next_us(&gateway->heartbeats);
}

static enum nk_err add_watch(struct gateway *gateway, struct gateway_watch *watch)
{
    if (watch->is_reclaimed) {
        return watch_set_overloaded(watch, GATEWAY_RECLAIMED_TEXT);
    }
    if (watch->caller.user == NK_USER_ID_UNKNOWN && !gateway_identify(gateway, &watch->caller)) {
        return watch_set_overloaded(watch, GATEWAY_REJECTED_TEXT);
    }
    gateway_caller_forget_proof(&watch->caller);
    if (atomic_load(&gateway->stopping)) {
        return watch_set_stopping(watch);
    }
    const struct watch_kind *kind = watch_kind_of(watch);
    if (kind->is_rate_limited && is_rate_limited(gateway, &watch->caller) &&
        !charge_rate(gateway, &watch->caller, 1)) {
        return watch_set_overloaded(watch, RATE_LIMIT_TEXT);
    }
    if (kind->authorize != NULL) {
        enum nk_err err = kind->authorize(gateway, watch);
        if (err != NK_OK) {
            return err;
        }
        nk_list_append(&gateway->plain_watches, &watch->link);
    }
    return kind->add(gateway, watch);
}

static void remove_watch(struct gateway *gateway, struct gateway_watch *watch)
{
    heartbeats_stop(&gateway->heartbeats, watch);
    nk_list_remove(&watch->link);
    if (watch->entry != NULL) {
        watch_kind_of(watch)->remove(gateway, watch);
    }
}

static void release_watch(struct gateway *gateway, struct gateway_watch *watch, enum nk_err err)
{
    nk_heap_remove(&gateway->waiting_watches, &watch->waiter);
    remove_watch(gateway, watch);
    nk_charge_close(&watch->charge);
    gateway->released_count++;
    watch->closed(watch, err);
}

void loop_terminate_watch(void *ctx, struct gateway_watch *watch, enum nk_err err)
{
    if (transition_from_live(&watch->progress, GATEWAY_PROGRESS_COMPLETED)) {
        release_watch(ctx, watch, err);
    } else {
        remove_watch(ctx, watch);
    }
}

static void accept_watch(struct gateway *gateway, struct gateway_watch *watch)
{
    watch->is_accepted = true;
    enum nk_err err = add_watch(gateway, watch);
    if (err != NK_OK) {
        loop_terminate_watch(gateway, watch, err);
    }
}

/* A watch that is still in the queue of new watches is rejected when it leaves that queue. */
void loop_end_reclaimed_watches(struct gateway *gateway)
{
    struct nk_charge *charge;
    while ((charge = nk_reclaim_queue_take(&gateway->reclaimed_watches)) != NULL) {
        struct gateway_watch *watch = NK_CONTAINER_OF(charge, struct gateway_watch, charge);
        watch->is_reclaimed = true;
        if (watch->is_accepted && watch_kind_of(watch)->reclaim != NULL) {
            watch_kind_of(watch)->reclaim(gateway, watch);
        } else if (watch->is_accepted || nk_heap_contains(&watch->waiter)) {
            loop_terminate_watch(gateway, watch,
                                 watch_set_overloaded(watch, GATEWAY_RECLAIMED_TEXT));
        }
    }
}

void loop_terminate_all_watches(struct gateway *gateway)
{
    lock_waits_stop(gateway->lock_waits, GATEWAY_STOPPING_TEXT);
    key_watches_stop(gateway->key_watches);
    etcd_watches_fail_all(gateway->etcd_watches, NK_INTERRUPTED, GATEWAY_STOPPING_TEXT);
    NK_LIST_FOR_EACH_SAFE (struct gateway_watch, watch, &gateway->plain_watches, link) {
        loop_terminate_watch(gateway, watch, watch_set_stopping(watch));
    }
}

void loop_reauthorize_watches(struct gateway *gateway)
{
    key_watches_reauthorize(gateway->key_watches);
    lock_waits_reauthorize(gateway->lock_waits);
    etcd_watches_reauthorize(gateway->etcd_watches);
    NK_LIST_FOR_EACH_SAFE (struct gateway_watch, watch, &gateway->plain_watches, link) {
        enum nk_err err = watch_kind_of(watch)->authorize(gateway, watch);
        if (err != NK_OK) {
            loop_terminate_watch(gateway, watch, err);
        }
    }
}

/* ---- Waiting for the user list ---- */

/* A batch needs the permissions of its operations. */
static bool must_delay_request(struct gateway *gateway, const struct gateway_request *request)
{
    return gateway_must_wait(gateway, &request->caller,
                             request->op == GATEWAY_OP_BATCH
                                 ? GATEWAY_PERMISSION_READ
                                 : gateway_operation_of(request->op)->permission);
}

static bool must_delay_watch(struct gateway *gateway, const struct gateway_watch *watch)
{
    const struct watch_kind *kind = watch_kind_of(watch);
    return !kind->ignores_user_list && gateway_must_wait(gateway, &watch->caller, kind->permission);
}

/* Queues a request until the user list has been loaded. */
static void delay_request(struct gateway *gateway, struct gateway_request *request)
{
    uint64_t deadline_us = request->deadline_us != UINT64_MAX
                               ? request->deadline_us
                               : gateway_default_deadline_us(gateway);

    /* Time spent in the queue counts toward the default timeout of a shard request. Other handlers
     * have their own timeouts. */
    enum gateway_handler handler = gateway_operation_of(request->op)->handler;
    if (handler == GATEWAY_HANDLER_DISPATCHER || handler == GATEWAY_HANDLER_BATCH ||
        handler == GATEWAY_HANDLER_SCAN) {
        request->deadline_us = deadline_us;
    }
    request->waiter.order = deadline_us;
    nk_heap_push(&gateway->waiting_requests, &request->waiter);
}

/* Queues a watch like delay_request. The wait is limited to the request timeout even if the
 * deadline is later, because a stream's deadline covers its whole lifetime. */
static void delay_watch(struct gateway *gateway, struct gateway_watch *watch)
{
    watch->waiter.order = nk_min_u64(watch->deadline_us != 0 ? watch->deadline_us : UINT64_MAX,
                                     gateway_default_deadline_us(gateway));
    nk_heap_push(&gateway->waiting_watches, &watch->waiter);
}

static struct nk_heap_node *take_waiter(struct nk_heap *waiters, uint64_t due_us)
{
    struct nk_heap_node *waiter = nk_heap_peek(waiters);
    if (waiter == NULL || waiter->order > due_us) {
        return NULL;
    }
    nk_heap_remove(waiters, waiter);
    return waiter;
}

/* Moves all waiters from `source` to `target`, and frees `source`. */
static void return_waiters(struct nk_heap *source, struct nk_heap *target)
{
    for (struct nk_heap_node *waiter; (waiter = take_waiter(source, UINT64_MAX)) != NULL;) {
        nk_heap_push(target, waiter);
    }
    nk_heap_deinit(source);
}

void loop_resume_waiters(struct gateway *gateway)
{
    uint64_t now = gateway_now_us(gateway);
    uint64_t generation = gateway_authorizer_generation(gateway->authorizer);
    bool has_changed = generation != gateway->waiters_generation || atomic_load(&gateway->stopping);
    gateway->waiters_generation = generation;
    uint64_t due_us = has_changed ? UINT64_MAX : now;
    struct nk_heap remaining;
    nk_heap_init(&remaining);
    struct nk_heap_node *waiter;
    while ((waiter = take_waiter(&gateway->waiting_requests, due_us)) != NULL) {
        struct gateway_request *request = NK_CONTAINER_OF(waiter, struct gateway_request, waiter);
        if (waiter->order > now && must_delay_request(gateway, request)) {
            nk_heap_push(&remaining, waiter);
        } else {
            schedule_request(gateway, request);
        }
    }
    return_waiters(&remaining, &gateway->waiting_requests);
    nk_heap_init(&remaining);
    while ((waiter = take_waiter(&gateway->waiting_watches, due_us)) != NULL) {
        struct gateway_watch *watch = NK_CONTAINER_OF(waiter, struct gateway_watch, waiter);
        if (waiter->order > now && must_delay_watch(gateway, watch)) {
            nk_heap_push(&remaining, waiter);
        } else {
            accept_watch(gateway, watch);
        }
    }
    return_waiters(&remaining, &gateway->waiting_watches);
}

/* ---- Queues ---- */

/* Drains the request queues. The cancellation queue is detached before the submit queue. This
 * guarantees that every canceled request has either been scheduled already or is in the detached
 * submit queue. */
static void drain_request_queues(struct gateway *gateway)
{
    struct nk_mpsc_node *cancels = nk_mpsc_take_all(&gateway->cancels);
    struct nk_mpsc_node *node = nk_mpsc_take_all(&gateway->submits);
    while (node != NULL) {
        struct gateway_request *request =
            NK_CONTAINER_OF(node, struct gateway_request, submit_node);
        node = node->next;
        if (must_delay_request(gateway, request)) {
            delay_request(gateway, request);
        } else {
            schedule_request(gateway, request);
        }
    }
    while (cancels != NULL) {
        struct gateway_request *request =
            NK_CONTAINER_OF(cancels, struct gateway_request, cancel_node);
        cancels = cancels->next;
        if (cancel_request(gateway, request)) {
            loop_release_request(gateway, request);
        }
    }
}

static void drain_watch_queues(struct gateway *gateway)
{
    struct nk_mpsc_node *closes = nk_mpsc_take_all(&gateway->watch_closes);
    struct nk_mpsc_node *node = nk_mpsc_take_all(&gateway->watch_opens);
    while (node != NULL) {
        struct gateway_watch *watch = NK_CONTAINER_OF(node, struct gateway_watch, node);
        node = node->next;
        heartbeats_start(&gateway->heartbeats, watch, gateway_now_us(gateway));
        if (must_delay_watch(gateway, watch)) {
            delay_watch(gateway, watch);
        } else {
            accept_watch(gateway, watch);
        }
    }
    while (closes != NULL) {
        struct gateway_watch *watch = NK_CONTAINER_OF(closes, struct gateway_watch, close_node);
        closes = closes->next;
        release_watch(gateway, watch, NK_CANCELLED);
    }
}

void loop_drain_queues(struct gateway *gateway)
{
    drain_request_queues(gateway);
    drain_watch_queues(gateway);
}
