/* Implements the functions of gateway.h that the frontends call on their own threads.
 *
 * Write path (README.md): grpc/unary.c or http/call.c -> gateway_enqueue -> loop.c. */

#include "common/base/assert.h"
#include "services/gateway/state.h"
#include "services/gateway/watch_kinds.h"

/* Counts a new request or watch. Returns false if the gateway is shutting down. */
static bool register_submission(struct gateway *gateway)
{
    /* Increment before checking `stopping`, so that shutdown waits for this request. */
    atomic_fetch_add(&gateway->submitted_count, 1);
    if (atomic_load(&gateway->stopping)) {
        atomic_fetch_sub(&gateway->submitted_count, 1);
        return false;
    }
    return true;
}

/* Wakes the event loop if the caller pushed the first item onto a queue, because the loop may be
 * sleeping. */
static void wake_loop_if_first(struct gateway *gateway, bool first)
{
    if (first) {
        gateway_wake(gateway);
    }
}

const struct nk_config *gateway_config(const struct gateway *gateway)
{
    return gateway->context.config;
}

bool gateway_inspect_problems(const struct gateway *gateway, struct nk_problem_list *list)
{
    return health_monitor_inspect(gateway->monitor, list);
}

const struct nk_log *gateway_log(const struct gateway *gateway)
{
    return &gateway->context.env->log;
}

void gateway_record_port_heartbeat(struct gateway *gateway)
{
    atomic_store_explicit(&gateway->port_heartbeat_us, gateway_now_us(gateway),
                          memory_order_relaxed);
}

const char *gateway_http_address(const struct gateway *gateway)
{
    return gateway->context.http_address;
}

bool gateway_has_users(const struct gateway *gateway)
{
    return gateway->context.secret != NULL;
}

bool gateway_is_metrics_token(const struct gateway *gateway, const char *token)
{
    return gateway->context.metrics_token != NULL &&
           nk_token_equal(token, gateway->context.metrics_token);
}

void gateway_set_trust(struct gateway *gateway, struct nk_trust *trust)
{
    gateway->trust = trust;
    gateway_authorizer_set_trust(gateway->authorizer, trust);
}

bool gateway_identify(struct gateway *gateway, struct gateway_caller *caller)
{
    gateway_authorizer_attribute(gateway->authorizer, caller);
    return caller->account == NULL || nk_account_assign(caller->account, caller->tenant);
}

uint64_t gateway_short_cluster_id(const struct gateway *gateway)
{
    return atomic_load(&gateway->short_cluster_id);
}

uint64_t gateway_permissions_generation(const struct gateway *gateway)
{
    return atomic_load(&gateway->permissions_generation);
}

enum nk_err gateway_authorize(struct gateway *gateway, const struct gateway_caller *caller,
                              enum gateway_permission permission, struct nk_bytes key,
                              struct nk_text *text)
{
    return gateway_authorizer_check(gateway->authorizer, caller, permission, key, text);
}

bool gateway_must_wait(struct gateway *gateway, const struct gateway_caller *caller,
                       enum gateway_permission permission)
{
    return gateway_authorizer_awaits_users(gateway->authorizer, caller, permission) &&
           !atomic_load(&gateway->stopping);
}

uint64_t gateway_default_deadline_us(const struct gateway *gateway)
{
    return gateway_now_us(gateway) +
           gateway->context.config->limits.request_timeout_ms * NK_US_PER_MS;
}

void gateway_submit(struct gateway *gateway, struct gateway_request *request)
{
    wake_loop_if_first(gateway, gateway_enqueue(gateway, request));
}

bool gateway_enqueue(struct gateway *gateway, struct gateway_request *request)
{
    NK_ASSERT(request->op != GATEWAY_OP_PROBE);
    NK_ASSERT(request->entry == NULL);
    if (register_submission(gateway)) {
        request->submitted_us = gateway_now_us(gateway);
        return nk_mpsc_push(&gateway->submits, &request->submit_node);
    }
    atomic_store(&request->progress, GATEWAY_PROGRESS_COMPLETED);
    gateway_dispatcher_reject_stopping(request);
    request->done(request);
    return false;
}

void gateway_wake(struct gateway *gateway)
{
    nk_worker_wake(&gateway->context.env->worker);
}

void gateway_count_rejection(struct gateway *gateway, const struct gateway_caller *caller,
                             enum gateway_op op, enum nk_err err)
{
    gateway_metrics_count_status(&gateway->metrics, op, err);
    usage_meter_count_rejection(gateway->usage_meter, caller, op, err);
}

void gateway_count_pipelined(struct gateway *gateway, size_t call_count)
{
    nk_counter_add(&gateway->metrics.pipeline_messages, 1);
    nk_counter_add(&gateway->metrics.pipeline_calls, call_count);
}

void gateway_cancel(struct gateway *gateway, struct gateway_request *request)
{
    if (transition_from_live(&request->progress, GATEWAY_PROGRESS_CANCELED)) {
        wake_loop_if_first(gateway, nk_mpsc_push(&gateway->cancels, &request->cancel_node));
    }
}

void gateway_report_fault(struct gateway *gateway, enum nk_err err, const char *detail,
                          struct nk_text *text)
{
    gateway_dispatcher_fault(gateway->dispatcher, err, detail, text);
}

void gateway_watch_open(struct gateway *gateway, struct gateway_watch *watch)
{
    enum nk_err err = NK_OK;
    nk_list_init(&watch->link);
    if (!register_submission(gateway)) {
        err = watch_set_stopping(watch);
    } else if (watch->caller.account != NULL &&
               !nk_charge_open(&watch->charge, watch->caller.account,
                               GATEWAY_WATCH_BYTES + watch->message.size,
                               &gateway->reclaimed_watches)) {
        atomic_fetch_sub(&gateway->submitted_count, 1);
        err = watch_set_overloaded(watch, GATEWAY_REJECTED_TEXT);
    }
    if (err == NK_OK) {
        wake_loop_if_first(gateway, nk_mpsc_push(&gateway->watch_opens, &watch->node));
    } else {
        atomic_store(&watch->progress, GATEWAY_PROGRESS_COMPLETED);
        watch->closed(watch, err);
    }
}

void gateway_watch_close(struct gateway *gateway, struct gateway_watch *watch)
{
    if (transition_from_live(&watch->progress, GATEWAY_PROGRESS_CANCELED)) {
        wake_loop_if_first(gateway, nk_mpsc_push(&gateway->watch_closes, &watch->close_node));
    }
}

void gateway_watch_consumed(struct gateway *gateway, struct gateway_watch *watch, size_t size)
{
    const struct watch_kind *kind = watch_kind_of(watch);
    wake_loop_if_first(gateway, kind->consumed != NULL && kind->consumed(gateway, watch, size));
}

enum nk_err gateway_caller_json(struct gateway *gateway, const struct gateway_caller *caller,
                                struct nk_buf *out, struct nk_text *text)
{
    return gateway_authorizer_caller_json(gateway->authorizer, caller, out, text);
}

void gateway_view_json(struct gateway *gateway, const struct nk_http_client *client,
                       struct nk_buf *out)
{
    cluster_watches_view_json(gateway->cluster_watches, client, out);
}

void gateway_targets_json(struct gateway *gateway, const struct nk_http_client *client,
                          struct nk_buf *out)
{
    cluster_watches_targets_json(gateway->cluster_watches, client, out);
}

bool gateway_process_address(struct gateway *gateway, const char *role, char *out_address)
{
    struct nk_shared_bytes_block *block;
    struct nk_bytes bytes = nk_shared_bytes_ref(&gateway->processes, &block);
    const struct process_address *processes = (const struct process_address *)bytes.data;
    bool found = false;
    for (size_t i = 0; i < bytes.size / sizeof *processes && !found; i++) {
        found = strcmp(processes[i].role, role) == 0;
        if (found) {
            memcpy(out_address, processes[i].address, sizeof processes[i].address);
        }
    }
    nk_shared_bytes_release(block);
    return found;
}
