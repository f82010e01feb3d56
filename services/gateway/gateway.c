/* The gateway role, which passes requests from the frontend threads to their handlers.
 *
 * Write path (README.md): grpc/unary.c or http/call.c -> gateway_enqueue -> drain_request_queues ->
 * routing/dispatcher.c. The result returns through handle_request_completed. */

#include "services/gateway/gateway.h"

#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/limits.h"
#include "common/bus/bus.h"
#include "common/service/cluster_id.h"
#include "common/view/gossip_client.h"
#include "common/service/shared_bytes.h"
#include "proto/frame.h"
#include "services/gateway/api/admin_proxy.h"
#include "services/gateway/api/batch.h"
#include "services/gateway/api/scans.h"
#include "services/gateway/auth/users.h"
#include "services/gateway/etcd/calls.h"
#include "services/gateway/etcd/elections.h"
#include "services/gateway/etcd/keyspaces.h"
#include "services/gateway/etcd/members.h"
#include "services/gateway/etcd/watches.h"
#include "services/gateway/health/monitor.h"
#include "services/gateway/metrics.h"
#include "services/gateway/request/deadlines.h"
#include "services/gateway/request/rate_limit.h"
#include "services/gateway/request/status.h"
#include "services/gateway/routing/dispatcher.h"
#include "services/gateway/api/load.h"
#include "services/gateway/api/ok_to_stop.h"
#include "services/gateway/api/problem_queries.h"
#include "services/gateway/api/cluster_watch.h"
#include "services/gateway/watch/heartbeats.h"
#include "services/gateway/watch/key_watches.h"
#include "services/gateway/locks/lock_waits.h"
#include "services/gateway/watch/messages.h"

/* The frontends pass requests and watches to the event loop thread through four lock-free queues.
 * Completion and cancellation can race, and the first thread to change `progress` from LIVE wins. A
 * canceled request is pushed onto the cancellation queue, and its `done` callback runs when the
 * event loop dequeues it.
 *
 * `submitted_count` counts the submitted requests and watches, and `released_count` counts those
 * whose final callback has run. Shutdown is complete when the two are equal. A frontend increments
 * `submitted_count` before it checks `stopping`, so shutdown cannot miss a request. */

/* A probe may be delayed by up to this long, so that it coincides with a shardhost heartbeat and
 * causes no extra wakeup. To keep the average interval at one second, each probe is scheduled early
 * by half of this value. */
#define PROBE_SLACK_US            ((uint64_t)(100 * NK_US_PER_MS))
#define PROBE_INTERVAL_US         ((uint64_t)NK_US_PER_SEC)
#define HEARTBEAT_INTERVAL_US     ((uint64_t)(NK_US_PER_SEC / 2))
#define DRAIN_TIMEOUT_US          ((uint64_t)(5 * NK_US_PER_SEC))

/* The default timeout of Admin calls is long because snapshots are slow. */
#define ADMIN_TIMEOUT_US          ((uint64_t)(600 * NK_US_PER_SEC))
#define PORT_HEARTBEAT_TIMEOUT_US ((uint64_t)(5 * NK_US_PER_SEC))

/* The time allowed for an updated cluster view to reach all clients before shutdown. */
#define LEAVE_DELAY_US            ((uint64_t)(300 * NK_US_PER_MS))

/* The number of round trips allowed for a probe and for propagating the cluster view. A probe and
 * its ReadIndex request take two round trips, and a redirect takes a third. A new cluster view
 * travels first through gossip and then from the gateway to the client. */
#define PROBE_ROUND_TRIPS         4
#define LEAVE_ROUND_TRIPS         2

/* The gateway normally polls the shardhosts for reports whenever it sends a probe. If the cluster
 * is unhealthy and has changed within the last SETTLE_US, the gateway polls more often, so that
 * /health shows the recovery promptly. The shortest interval is used while an ok-to-stop check is
 * pending. */
#define POLL_MIN_US               ((uint64_t)(40 * NK_US_PER_MS))
#define POLL_US_PER_SHARD         ((uint64_t)10)
#define POLL_US_PER_LINK          ((uint64_t)200)
#define SETTLE_POLLS              4
#define SETTLE_US                 ((uint64_t)(5 * NK_US_PER_SEC))

/* A change restarts the frequent polling only after the routes have been stable for this long,
 * because rebalancing changes them continuously. */
#define ROUTES_QUIET_US           NK_US_PER_SEC

#define RATE_LIMIT_TEXT           "this user has exceeded limits.user_requests_per_s; retry later"

struct gateway {
    /* The context is constant after init. */
    struct nk_service_context context;

    /* The frontend threads write the fields in this group, and the event loop reads them. */
    struct nk_mpsc submits;
    struct nk_mpsc cancels;
    struct nk_mpsc watch_opens;
    struct nk_mpsc watch_closes;
    _Atomic uint64_t submitted_count;
    _Atomic bool stopping;

    /* The time of the gRPC port's last heartbeat, or 0 if there has been no heartbeat. */
    _Atomic uint64_t port_heartbeat_us;

    /* A copy of `authorized_generation` at the end of the last tick. */
    _Atomic uint64_t permissions_generation;

    /* A copy for other threads. It does not change once it is nonzero. */
    _Atomic uint64_t short_cluster_id;

    /* The remaining fields belong to the event loop thread unless noted otherwise. */
    uint64_t released_count;
    struct nk_gossip_client *gossip_client;

    /* The generation of the cluster state that was last passed to the dispatcher and the
     * watches. */
    uint64_t generation;

    /* The generation of the router that was last passed to the health monitor. */
    uint64_t reported_generation;

    /* The watches that the budget has reclaimed. Any thread may add one. */
    struct nk_reclaim_queue reclaimed_watches;
    struct gateway_deadlines deadlines;
    struct gateway_dispatcher *dispatcher;
    struct gateway_scans *scans;
    struct gateway_batches *batches;

    /* The RPC client that the admin proxy and the authorizer share. */
    struct nk_calls *calls;
    struct admin_proxy *admin;

    /* Any thread may check permissions. */
    struct gateway_authorizer *authorizer;

    /* The generation of the authorizer against which the watches were last checked. */
    uint64_t authorized_generation;
    struct rate_limit rate_limit;

    /* The requests and watches that arrived before the user list was loaded, by deadline. */
    struct nk_heap waiting_requests;
    struct nk_heap waiting_watches;

    /* The generation of the authorizer against which those waiters were last checked. */
    uint64_t waiters_generation;

    /* Any thread may read the published JSON documents. */
    struct cluster_watches *cluster_watches;

    /* Any thread may report consumed responses. */
    struct key_watches *key_watches;
    struct lock_waits *lock_waits;

    /* The etcd API. Any thread may report consumed responses to `etcd_watches`. */
    struct keyspace_client keyspace_client;
    struct etcd_calls etcd_calls;
    struct etcd_watches *etcd_watches;
    struct etcd_elections etcd_elections;

    /* The heartbeats of all kinds of watches. */
    struct nk_heap heartbeats;

    /* The open watches that no module authorizes. See watch_kind.authorize. */
    struct nk_list plain_watches;

    /* The metrics registry points into this struct, so the registry must not be rendered after
     * deinit. */
    struct gateway_metrics metrics;

    /* An array of struct process_address for this node. Any thread may read it. */
    struct nk_shared_bytes processes;
    struct health_monitor *monitor;
    struct ok_to_stop *ok_to_stop;
    struct problem_queries *problem_queries;
    struct gateway_load *load;

    /* When the shardhosts were last polled, when the routes last changed, and when frequent polling
     * ends. */
    uint64_t polled_us;
    uint64_t routes_changed_us;
    uint64_t settle_until_us;
    struct gateway_request probe;
    bool probe_running;
    uint64_t probe_due_us;

    /* During shutdown, the time at which the remaining requests are aborted. */
    uint64_t drain_deadline_us;
};

/* The HTTP address of a process on this node. */
struct process_address {
    char role[sizeof((struct nk_cluster_member *)0)->role];
    char address[sizeof((struct nk_cluster_member *)0)->http_address];
};

static void open_member(struct gateway *gateway);
static void open_key_watches(struct gateway *gateway);
static void open_lock_waits(struct gateway *gateway);
static void open_etcd_api(struct gateway *gateway);
static uint64_t send_heartbeats(struct gateway *gateway, uint64_t now);
static void publish_processes(struct gateway *gateway, const struct nk_cluster *cluster);
static void announce_expirations(struct gateway *gateway);
static uint64_t now_us(const struct gateway *gateway);
static uint64_t longest_round_trip_us(const struct gateway *gateway);
static void apply_cluster_state(struct gateway *gateway);
static void resume_waiters(struct gateway *gateway);
static void end_reclaimed_watches(struct gateway *gateway);
static void drain_request_queues(struct gateway *gateway);
static void drain_watch_queues(struct gateway *gateway);
static void handle_request_completed(void *ctx, struct gateway_request *request);
static void count_batch_operation(void *ctx, enum gateway_op op, enum nk_err err);
static void handle_shard_positions(void *ctx, const char *node_id, struct nk_bytes message);
static void release_request(struct gateway *gateway, struct gateway_request *request);
static void terminate_watch(struct gateway *gateway, struct gateway_watch *watch, enum nk_err err);
static void release_watch(struct gateway *gateway, struct gateway_watch *watch, enum nk_err err);
static void terminate_all_watches(struct gateway *gateway);
static void reauthorize_watches(struct gateway *gateway);
static bool is_grpc_port_healthy(struct gateway *gateway, uint64_t now);
static uint64_t poll_interval_min_us(const struct gateway *gateway);
static void poll_reports(struct gateway *gateway, uint64_t now);
static uint64_t poll_reports_if_due(struct gateway *gateway, uint64_t now);
static void start_probe(struct gateway *gateway);
static void probe_done(struct gateway_request *request);
static bool transition_from_live(_Atomic int *progress, enum gateway_progress to);
static bool register_submission(struct gateway *gateway);
static void wake_loop_if_first(struct gateway *gateway, bool first);

/* ---- Kinds of watches ---- */

/* Describes how the gateway serves one kind of watch. The functions before `add` may be NULL. */
struct watch_kind {
    /* The status of a watch that a shutdown rejects. */
    enum nk_err stopping_err;
    const char *stopping_text;

    /* Whether a new watch counts toward the rate limit. */
    bool is_rate_limited;

    /* Whether a new watch is added even while the user list is loading. */
    bool ignores_user_list;

    /* The kind of permission that a watch needs, which determines whether it waits for that
     * list. */
    enum gateway_permission permission;

    /* Checks the permission of a watch, and sets its `text` on failure. The gateway calls it for a
     * new watch and whenever the permissions change, and also ends such a watch at shutdown. If it
     * is NULL, the module of the kind does all of that. */
    enum nk_err (*authorize)(struct gateway *gateway, struct gateway_watch *watch);

    /* Ends an added watch that the budget has reclaimed. By default, the watch ends at once. */
    void (*reclaim)(struct gateway *gateway, struct gateway_watch *watch);

    /* Returns the packed heartbeat, which is empty by default. */
    struct nk_bytes (*heartbeat)(const struct gateway_watch *watch);

    /* Implements gateway_watch_consumed on any thread. Returns true to wake the event loop. */
    bool (*consumed)(struct gateway *gateway, struct gateway_watch *watch, size_t size);

    /* `add` sets the watch's `entry`, or its `text` on failure. `remove` is called only for a watch
     * that has an entry, and clears it. */
    enum nk_err (*add)(struct gateway *gateway, struct gateway_watch *watch);
    void (*remove)(struct gateway *gateway, struct gateway_watch *watch);
};

static enum nk_err authorize_cluster_watch(struct gateway *gateway, struct gateway_watch *watch)
{
    struct nk_text text;
    nk_text_init(&text, watch->text, sizeof watch->text);
    return gateway_authorize(gateway, &watch->caller, GATEWAY_PERMISSION_VIEW, (struct nk_bytes){0},
                             &text);
}

static enum nk_err add_cluster_watch(struct gateway *gateway, struct gateway_watch *watch)
{
    cluster_watches_add(gateway->cluster_watches, watch);
    return NK_OK;
}

static void remove_cluster_watch(struct gateway *gateway, struct gateway_watch *watch)
{
    cluster_watches_remove(gateway->cluster_watches, watch);
}

static void reclaim_key_watch(struct gateway *gateway, struct gateway_watch *watch)
{
    key_watches_fail(gateway->key_watches, watch, NK_BUSY, GATEWAY_RECLAIMED_TEXT);
}

static bool consume_key_watch(struct gateway *gateway, struct gateway_watch *watch, size_t size)
{
    return key_watches_consumed(gateway->key_watches, watch, size);
}

static enum nk_err add_key_watch(struct gateway *gateway, struct gateway_watch *watch)
{
    return key_watches_add(gateway->key_watches, watch, now_us(gateway));
}

static void remove_key_watch(struct gateway *gateway, struct gateway_watch *watch)
{
    key_watches_remove(gateway->key_watches, watch);
}

static enum nk_err add_lock_wait(struct gateway *gateway, struct gateway_watch *watch)
{
    return lock_waits_add(gateway->lock_waits, watch);
}

static void remove_lock_wait(struct gateway *gateway, struct gateway_watch *watch)
{
    lock_waits_remove(gateway->lock_waits, watch);
}

/* Validates and authorizes a Heartbeat stream. A missing or stale user list is no evidence against
 * the credentials, and the stream is checked again when the list arrives. */
static enum nk_err authorize_heartbeat_stream(struct gateway *gateway, struct gateway_watch *watch)
{
    char message[GATEWAY_TEXT_BYTES_MAX];
    struct nk_text text;
    nk_text_init(&text, message, sizeof message);
    enum nk_err err = heartbeat_request_validate(watch->message, &text);
    if (err == NK_OK) {
        err = gateway_authorize(gateway, &watch->caller, GATEWAY_PERMISSION_VIEW,
                                (struct nk_bytes){0}, &text);
    }
    if (err == NK_OK || err == NK_UNAVAILABLE) {
        return NK_OK;
    }
    nk_text_init(&text, watch->text, sizeof watch->text);
    gateway_status_text(gateway_status_of(err), message, &text);
    return err;
}

static enum nk_err add_heartbeat_stream(struct gateway *gateway, struct gateway_watch *watch)
{
    watch->entry = gateway;
    nk_gauge_add(&gateway->metrics.heartbeat_streams, 1);
    return NK_OK;
}

static void remove_heartbeat_stream(struct gateway *gateway, struct gateway_watch *watch)
{
    watch->entry = NULL;
    nk_gauge_add(&gateway->metrics.heartbeat_streams, -1);
}

static bool consume_etcd_stream(struct gateway *gateway, struct gateway_watch *watch, size_t size)
{
    return etcd_watches_consumed(gateway->etcd_watches, watch, size);
}

static enum nk_err add_etcd_stream(struct gateway *gateway, struct gateway_watch *watch)
{
    return etcd_watches_add(gateway->etcd_watches, watch);
}

static void remove_etcd_stream(struct gateway *, struct gateway_watch *watch)
{
    etcd_watches_remove(watch);
}

static const struct watch_kind watch_kinds[] = {
    [GATEWAY_WATCH_CLUSTER] = {NK_UNAVAILABLE, "NOT_LEADER: the gateway is shutting down",
                               .authorize = authorize_cluster_watch, .add = add_cluster_watch,
                               .remove = remove_cluster_watch},
    [GATEWAY_WATCH_KEYS] = {NK_INTERRUPTED, KEY_WATCHES_STOPPING_TEXT, .is_rate_limited = true,
                            .permission = GATEWAY_PERMISSION_READ, .reclaim = reclaim_key_watch,
                            .consumed = consume_key_watch, .add = add_key_watch,
                            .remove = remove_key_watch},
    [GATEWAY_WATCH_LOCK] = {NK_INTERRUPTED, GATEWAY_STOPPING_TEXT,
                            .permission = GATEWAY_PERMISSION_READ,
                            .heartbeat = lock_waits_heartbeat, .add = add_lock_wait,
                            .remove = remove_lock_wait},
    [GATEWAY_WATCH_HEARTBEAT] = {NK_INTERRUPTED, GATEWAY_STOPPING_TEXT, .ignores_user_list = true,
                                 .authorize = authorize_heartbeat_stream,
                                 .add = add_heartbeat_stream, .remove = remove_heartbeat_stream},
    [GATEWAY_WATCH_ETCD] = {NK_INTERRUPTED, GATEWAY_STOPPING_TEXT,
                            .permission = GATEWAY_PERMISSION_KEYSPACE,
                            .consumed = consume_etcd_stream, .add = add_etcd_stream,
                            .remove = remove_etcd_stream},
};
static_assert(NK_COUNT_OF(watch_kinds) == GATEWAY_WATCH_KIND_COUNT, "every kind needs a row");

static const struct watch_kind *kind_of(const struct gateway_watch *watch)
{
    return &watch_kinds[watch->kind];
}

/* Sets the message of a watch that ends because of a shutdown, and returns its error.
 * Thread-safe. */
static enum nk_err reject_stopping_watch(struct gateway_watch *watch)
{
    (void)snprintf(watch->text, sizeof watch->text, "%s", kind_of(watch)->stopping_text);
    return kind_of(watch)->stopping_err;
}

/* Sets the message of a watch that ends because of an overload, and returns its error. */
static enum nk_err set_overloaded(struct gateway_watch *watch, const char *message)
{
    struct nk_text text;
    nk_text_init(&text, watch->text, sizeof watch->text);
    gateway_status_text(gateway_status_of(NK_BUSY), message, &text);
    return NK_BUSY;
}

/* ---- Frontend interface ---- */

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
    atomic_store_explicit(&gateway->port_heartbeat_us, now_us(gateway), memory_order_relaxed);
}

const char *gateway_http_address(const struct gateway *gateway)
{
    return gateway->context.http_address;
}

bool gateway_has_users(const struct gateway *gateway)
{
    return gateway->context.secret != NULL;
}

bool gateway_identify(struct gateway *gateway, struct gateway_caller *caller)
{
    gateway_authorizer_attribute(gateway->authorizer, caller);
    return caller->account == NULL || nk_account_assign(caller->account, caller->user);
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
    return now_us(gateway) + gateway->context.config->limits.request_timeout_ms * NK_US_PER_MS;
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
        request->submitted_us = now_us(gateway);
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

void gateway_count_rejection(struct gateway *gateway, enum gateway_op op, enum nk_err err)
{
    gateway_metrics_count_status(&gateway->metrics, op, err);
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
        err = reject_stopping_watch(watch);
    } else if (watch->caller.account != NULL &&
               !nk_charge_open(&watch->charge, watch->caller.account,
                               GATEWAY_WATCH_BYTES + watch->message.size,
                               &gateway->reclaimed_watches)) {
        atomic_fetch_sub(&gateway->submitted_count, 1);
        err = set_overloaded(watch, GATEWAY_REJECTED_TEXT);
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
    const struct watch_kind *kind = kind_of(watch);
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

/* ---- Role callbacks ---- */

static void wake_event_loop(void *gateway)
{
    gateway_wake(gateway);
}

static enum nk_err gateway_init(const struct nk_service_context *context, void **out_role,
                                struct nk_text *reason)
{
    struct nk_bus *bus;
    enum nk_err err = nk_bus_open(context, "gateway", &bus, reason);
    if (err != NK_OK) {
        *out_role = NULL;
        return err;
    }
    context = nk_bus_context(bus);
    const struct nk_config *config = context->config;
    struct gateway *gateway = nk_alloc_zero(1, sizeof *gateway);
    gateway->context = *context;
    nk_mpsc_init(&gateway->submits);
    nk_mpsc_init(&gateway->cancels);
    nk_mpsc_init(&gateway->watch_opens);
    nk_mpsc_init(&gateway->watch_closes);
    open_member(gateway);
    nk_calls_open(&gateway->context, gateway->gossip_client, &gateway->calls);
    gateway_authorizer_open(&gateway->context, gateway->calls, &gateway->authorizer);
    rate_limit_init(&gateway->rate_limit, config->limits.user_requests_per_s);
    gateway_deadlines_init(&gateway->deadlines);
    nk_reclaim_queue_init(&gateway->reclaimed_watches, context->budget,
                          (struct nk_waker){wake_event_loop, gateway});
    struct gateway_dispatcher_options options = {
        .env = context->env,
        .metrics = context->metrics,
        .node_id = config->node_id,
        .total_shards = config->cluster.total_shards,
        .limits = {.key_bytes_max = config->limits.max_key_bytes,
                   .value_bytes_max = config->limits.max_value_bytes},
        .timeouts = nk_rpc_timeouts_of(config),
        .request_timeout_us = config->limits.request_timeout_ms * NK_US_PER_MS,
        .budget = context->budget,
        .authorizer = gateway->authorizer,
        .completed = handle_request_completed,
        .positions = handle_shard_positions,
        .ctx = gateway,
    };
    gateway_dispatcher_open(&options, &gateway->dispatcher);
    struct gateway_scans_options scans = {
        .dispatcher = gateway->dispatcher,
        .authorizer = gateway->authorizer,
        .total_shards = config->cluster.total_shards,
        .completed = handle_request_completed,
        .ctx = gateway,
    };
    gateway_scans_open(&scans, &gateway->scans);
    struct gateway_batches_options batch_options = {
        .dispatcher = gateway->dispatcher,
        .authorizer = gateway->authorizer,
        .limits = options.limits,
        .operation_completed = count_batch_operation,
        .completed = handle_request_completed,
        .ctx = gateway,
    };
    gateway_batches_open(&batch_options, &gateway->batches);
    cluster_watches_open(config->node_id, &gateway->cluster_watches);
    open_key_watches(gateway);
    open_lock_waits(gateway);
    open_etcd_api(gateway);
    nk_heap_init(&gateway->heartbeats);
    nk_list_init(&gateway->plain_watches);
    nk_heap_init(&gateway->waiting_requests);
    nk_heap_init(&gateway->waiting_watches);
    nk_shared_bytes_init(&gateway->processes);
    gateway_metrics_init(&gateway->metrics, context->metrics, nk_budget_metrics(context->budget));
    health_monitor_open(&gateway->context, &gateway->monitor);
    uint64_t poll_us = poll_interval_min_us(gateway);
    struct ok_to_stop_options checks = {
        .authorizer = gateway->authorizer,
        .reports = health_monitor_reports(gateway->monitor),
        .timeout_us = options.timeouts.broken_us + SETTLE_POLLS * poll_us,
        .interval_us = poll_us,
        .completed = handle_request_completed,
        .ctx = gateway,
    };
    ok_to_stop_open(&checks, &gateway->ok_to_stop);
    struct gateway_load_options load = {
        .dispatcher = gateway->dispatcher,
        .authorizer = gateway->authorizer,
        .registry = &health_monitor_reports(gateway->monitor)->registry,
        .total_shards = config->cluster.total_shards,
        .completed = handle_request_completed,
        .ctx = gateway,
    };
    gateway_load_open(&load, &gateway->load);

    struct admin_proxy_options proxy = {
        .authorizer = gateway->authorizer,
        .calls = gateway->calls,
        .timeout_us = ADMIN_TIMEOUT_US,
        .random_seed = ~context->env->random_seed,
        .completed = handle_request_completed,
        .ctx = gateway,
    };
    admin_proxy_open(&proxy, &gateway->admin);

    /* The two proxies must not generate the same tokens. */
    proxy.random_seed++;
    problem_queries_open(&proxy, gateway->monitor, &context->env->clock, &gateway->problem_queries);

    *out_role = gateway;
    return NK_OK;
}

static void gateway_receive(void *role, nk_peer from, struct nk_bytes frame)
{
    struct gateway *gateway = role;
    enum nk_frame_type type;
    struct nk_bytes message;
    enum nk_err err = nk_bus_accept(gateway->context.bus, from, frame, &type, &message);
    if (err != NK_OK) {
        nk_counter_add(&gateway->metrics.invalid_frames, err != NK_CONFLICT);
    } else if (type == NK_FRAME_SHARD_REPLIES) {
        if (!nk_calls_receive(gateway->calls, from, message) &&
            !gateway_dispatcher_receive(gateway->dispatcher, from, message, now_us(gateway))) {
            nk_counter_add(&gateway->metrics.invalid_frames, 1);
        }
    } else if (!nk_gossip_client_receive(gateway->gossip_client, from, type, message)) {
        nk_counter_add(&gateway->metrics.invalid_frames, 1);
    }
}

static uint64_t first_deadline_us(const struct nk_heap *waiters)
{
    return waiters->count > 0 ? nk_heap_peek(waiters)->order : UINT64_MAX;
}

static uint64_t gateway_tick(void *role)
{
    struct gateway *gateway = role;
    nk_health_heartbeat(gateway->context.health);
    uint64_t next_us = nk_gossip_client_tick(gateway->gossip_client);
    if (nk_gossip_client_generation(gateway->gossip_client) != gateway->generation) {
        apply_cluster_state(gateway);
    }
    if (gateway_short_cluster_id(gateway) == 0) {
        atomic_store(&gateway->short_cluster_id,
                     nk_short_id_of(nk_bus_cluster_id(gateway->context.bus)));
        health_monitor_set_cluster(gateway->monitor, gateway_short_cluster_id(gateway));
    }
    resume_waiters(gateway);
    drain_request_queues(gateway);
    drain_watch_queues(gateway);
    end_reclaimed_watches(gateway);
    next_us = nk_min_u64(next_us, first_deadline_us(&gateway->waiting_requests));
    next_us = nk_min_u64(next_us, first_deadline_us(&gateway->waiting_watches));
    uint64_t now = now_us(gateway);
    bool stopping = atomic_load(&gateway->stopping);
    if (stopping) {
        ok_to_stop_abort_all(gateway->ok_to_stop);

        /* Operations that these calls have started continue in the admin process. */
        nk_calls_cancel_all(gateway->calls);
    } else {
        next_us = nk_min_u64(next_us, gateway_authorizer_tick(gateway->authorizer, now));
    }
    if (gateway->authorized_generation != gateway_authorizer_generation(gateway->authorizer)) {
        gateway->authorized_generation = gateway_authorizer_generation(gateway->authorizer);
        health_monitor_set_users_current(gateway->monitor,
                                         gateway_authorizer_is_current(gateway->authorizer));
        reauthorize_watches(gateway);
    }
    next_us = nk_min_u64(next_us, nk_calls_tick(gateway->calls));
    if (stopping && now >= gateway->drain_deadline_us) {
        gateway_dispatcher_abort_all(gateway->dispatcher);
    } else if (!stopping && !gateway->probe_running && now >= gateway->probe_due_us) {
        start_probe(gateway);
    }
    gateway_scans_tick(gateway->scans, now);
    key_watches_tick(gateway->key_watches, now);
    keyspace_client_tick(&gateway->keyspace_client);
    next_us = nk_min_u64(next_us, etcd_calls_tick(&gateway->etcd_calls));
    etcd_elections_tick(&gateway->etcd_elections);
    etcd_watches_tick(gateway->etcd_watches, now);
    next_us = nk_min_u64(next_us, etcd_elections_next_us(&gateway->etcd_elections));
    next_us = nk_min_u64(next_us, lock_waits_tick(gateway->lock_waits));
    next_us = nk_min_u64(next_us, send_heartbeats(gateway, now));
    atomic_store_explicit(&gateway->permissions_generation, gateway->authorized_generation,
                          memory_order_release);
    next_us = nk_min_u64(next_us, gateway_dispatcher_tick(gateway->dispatcher, now));
    next_us = nk_min_u64(next_us, gateway_scans_next_us(gateway->scans));
    next_us = nk_min_u64(next_us, key_watches_next_us(gateway->key_watches));
    next_us = nk_min_u64(next_us, keyspace_client_next_us(&gateway->keyspace_client));
    const struct gateway_router *router = gateway_dispatcher_router(gateway->dispatcher);
    const struct nk_rpc_stats *rpc_stats =
        nk_rpc_stats(gateway_dispatcher_rpc(gateway->dispatcher));
    if (gateway_router_generation(router) != gateway->reported_generation) {
        gateway->reported_generation = gateway_router_generation(router);
        if (now - gateway->routes_changed_us >= ROUTES_QUIET_US) {
            gateway->settle_until_us = now + SETTLE_US;
        }
        gateway->routes_changed_us = now;
        size_t reachable = health_monitor_update_routes(
            gateway->monitor, nk_gossip_client_cluster(gateway->gossip_client), router);
        nk_gauge_set(&gateway->metrics.shardhosts, (int64_t)reachable);
    }
    announce_expirations(gateway);
    health_monitor_set_congestion(gateway->monitor, rpc_stats->congestion_us);
    health_monitor_set_port_healthy(gateway->monitor, is_grpc_port_healthy(gateway, now));
    health_monitor_publish(gateway->monitor, nk_gossip_client_registered(gateway->gossip_client),
                           now);
    next_us = nk_min_u64(next_us, ok_to_stop_tick(gateway->ok_to_stop, now));
    if (!stopping) {
        next_us = nk_min_u64(next_us, poll_reports_if_due(gateway, now));
    }
    nk_gauge_set(&gateway->metrics.inflight_requests,
                 (int64_t)gateway_dispatcher_inflight_count(gateway->dispatcher));
    nk_gauge_set(&gateway->metrics.relayed, rpc_stats->relayed_count);
    nk_gauge_set(&gateway->metrics.watches,
                 (int64_t)cluster_watches_count(gateway->cluster_watches));
    nk_gauge_set(&gateway->metrics.waiting_for_users,
                 (int64_t)(gateway->waiting_requests.count + gateway->waiting_watches.count));
    next_us = nk_min_u64(next_us, now + HEARTBEAT_INTERVAL_US);
    if (!stopping && !gateway->probe_running) {
        next_us = nk_min_u64(next_us, gateway->probe_due_us + PROBE_SLACK_US);
    }
    return next_us;
}

/* Announces the shutdown in the cluster view, and returns how long to keep serving requests.
 * Leader-aware clients connect to the gateway on the shard leader's node. The announcement
 * redirects those clients to another gateway before this gateway exits. Otherwise, their
 * connections would fail until leadership had moved to other nodes. */
static uint64_t gateway_leave(void *role)
{
    struct gateway *gateway = role;
    if (!nk_cluster_has_other_gateway(nk_gossip_client_cluster(gateway->gossip_client),
                                      gateway->context.config->node_id)) {
        return 0;
    }
    struct nk_cluster_member self = *nk_gossip_client_self(gateway->gossip_client);
    self.leaving = true;
    nk_gossip_client_set_self(gateway->gossip_client, &self);
    return LEAVE_DELAY_US + LEAVE_ROUND_TRIPS * longest_round_trip_us(gateway);
}

static void gateway_stop(void *role)
{
    struct gateway *gateway = role;
    if (atomic_exchange(&gateway->stopping, true)) {
        return;
    }
    gateway->drain_deadline_us = now_us(gateway) + DRAIN_TIMEOUT_US;
    health_monitor_stop(gateway->monitor);
    gateway->keyspace_client.is_stopping = true;
    gateway_dispatcher_stop(gateway->dispatcher);
    resume_waiters(gateway);
    terminate_all_watches(gateway);
}

static bool gateway_stopped(void *role)
{
    struct gateway *gateway = role;
    return atomic_load(&gateway->stopping) &&
           atomic_load(&gateway->submitted_count) == gateway->released_count;
}

void gateway_abort(struct gateway *gateway)
{
    gateway_stop(gateway);
    gateway_dispatcher_abort_all(gateway->dispatcher);

    /* Repeat, because a frontend thread may be in the middle of a submit or cancel call, and a
     * waiter for a lock may submit a deletion. */
    while (!gateway_stopped(gateway)) {
        drain_request_queues(gateway);
        drain_watch_queues(gateway);
        gateway_scans_tick(gateway->scans, now_us(gateway));
        keyspace_client_tick(&gateway->keyspace_client);
        (void)etcd_calls_tick(&gateway->etcd_calls);
        etcd_elections_tick(&gateway->etcd_elections);
        gateway_dispatcher_abort_all(gateway->dispatcher);
        nk_calls_cancel_all(gateway->calls);
        ok_to_stop_abort_all(gateway->ok_to_stop);
    }
}

static void gateway_deinit(void **role)
{
    struct gateway *gateway = *role;
    gateway_abort(gateway);
    gateway_scans_close(&gateway->scans);
    lock_waits_close(&gateway->lock_waits);
    nk_heap_deinit(&gateway->heartbeats);
    key_watches_close(&gateway->key_watches);
    etcd_watches_close(&gateway->etcd_watches);
    keyspace_client_deinit(&gateway->keyspace_client);
    gateway_dispatcher_close(&gateway->dispatcher);
    gateway_batches_close(&gateway->batches);
    gateway_deadlines_deinit(&gateway->deadlines);
    rate_limit_deinit(&gateway->rate_limit);
    ok_to_stop_close(&gateway->ok_to_stop);
    gateway_load_close(&gateway->load);
    problem_queries_close(&gateway->problem_queries);
    health_monitor_close(&gateway->monitor);
    nk_calls_close(&gateway->calls);
    admin_proxy_close(&gateway->admin);
    gateway_authorizer_close(&gateway->authorizer);
    nk_heap_deinit(&gateway->waiting_requests);
    nk_heap_deinit(&gateway->waiting_watches);
    cluster_watches_close(&gateway->cluster_watches);
    nk_shared_bytes_deinit(&gateway->processes);
    nk_gossip_client_close(&gateway->gossip_client);
    nk_bus_close(&gateway->context.bus);
    nk_free(gateway);
    *role = NULL;
}

static enum nk_err gateway_fault(void *role, struct nk_text *reason)
{
    struct gateway *gateway = role;
    enum nk_err err = nk_gossip_client_fault(gateway->gossip_client);
    if (err != NK_OK) {
        nk_text_printf(reason, "another running gateway already uses node_id %s",
                       gateway->context.config->node_id);
        return err;
    }
    err = nk_gossip_client_check_version(gateway->gossip_client, reason);
    if (err != NK_OK) {
        return err;
    }
    uint32_t cluster_shards =
        nk_cluster_total_shards(nk_gossip_client_cluster(gateway->gossip_client));
    uint32_t configured_shards = gateway->context.config->cluster.total_shards;
    if (cluster_shards != 0 && cluster_shards != configured_shards) {
        nk_text_printf(reason,
                       "cluster.total_shards: the cluster has %u shards, but %u are configured",
                       cluster_shards, configured_shards);
        return NK_CONFLICT;
    }
    return NK_OK;
}

const struct nk_role_ops gateway_role_ops = {
    .name = "gateway",
    .init = gateway_init,
    .receive = gateway_receive,
    .tick = gateway_tick,
    .leave = gateway_leave,
    .stop = gateway_stop,
    .stopped = gateway_stopped,
    .deinit = gateway_deinit,
    .fault = gateway_fault,
};

/* ---- Event loop ---- */

static void open_member(struct gateway *gateway)
{
    const struct nk_service_context *context = &gateway->context;
    const char *rpc_address = context->config->advertise_rpc_addr;
    struct nk_cluster_member self = {.incarnation = context->incarnation, .state = NK_MEMBER_ALIVE};
    (void)snprintf(self.node_id, sizeof self.node_id, "%s", context->config->node_id);
    (void)snprintf(self.role, sizeof self.role, "%s", "gateway");
    (void)snprintf(self.rpc_address, sizeof self.rpc_address, "%s",
                   rpc_address[0] != '\0' ? rpc_address : context->rpc_address);
    (void)snprintf(self.http_address, sizeof self.http_address, "%s", context->http_address);
    nk_gossip_client_open(context, &self, &gateway->gossip_client);
    gateway->generation = nk_gossip_client_generation(gateway->gossip_client);
}

static void submit_watch_scan(void *ctx, struct gateway_request *request)
{
    gateway_submit(ctx, request);
}

static void cancel_watch_scan(void *ctx, struct gateway_request *request)
{
    gateway_cancel(ctx, request);
}

static void handle_watch_failed(void *ctx, struct gateway_watch *watch, enum nk_err err)
{
    terminate_watch(ctx, watch, err);
}

static void open_key_watches(struct gateway *gateway)
{
    const struct nk_service_context *context = &gateway->context;
    struct key_watches_options options = {
        .dispatcher = gateway->dispatcher,
        .authorizer = gateway->authorizer,
        .metrics = context->metrics,
        .log = gateway_log(gateway),
        .cluster_id = nk_bus_cluster_id(context->bus),
        .total_shards = context->config->cluster.total_shards,
        .key_bytes_max = context->config->limits.max_key_bytes,
        .budget = context->budget,
        .waker = {wake_event_loop, gateway},
        .queue_bytes_max = context->config->watch.history_bytes,
        .random_seed = context->env->random_seed,
        .submit = submit_watch_scan,
        .cancel = cancel_watch_scan,
        .failed = handle_watch_failed,
        .ctx = gateway,
    };
    key_watches_open(&options, &gateway->key_watches);
}

static void open_lock_watch(void *ctx, struct gateway_watch *watch)
{
    gateway_watch_open(ctx, watch);
}

static void consume_lock_watch(void *ctx, struct gateway_watch *watch, size_t size)
{
    gateway_watch_consumed(ctx, watch, size);
}

static void close_lock_watch(void *ctx, struct gateway_watch *watch)
{
    gateway_watch_close(ctx, watch);
}

static void open_lock_waits(struct gateway *gateway)
{
    const struct lock_waits_options options = {
        .dispatcher = gateway->dispatcher,
        .authorizer = gateway->authorizer,
        .metrics = gateway->context.metrics,
        .log = gateway_log(gateway),
        .clock = gateway->context.env->clock,
        .key_bytes_max = gateway->context.config->limits.max_key_bytes,
        .open = open_lock_watch,
        .consumed = consume_lock_watch,
        .close = close_lock_watch,
        .failed = handle_watch_failed,
        .ctx = gateway,
    };
    lock_waits_open(&options, &gateway->lock_waits);
}

static void release_canceled_request(void *gateway, struct gateway_request *request)
{
    release_request(gateway, request);
}

static void open_etcd_api(struct gateway *gateway)
{
    const struct nk_service_context *context = &gateway->context;
    gateway->keyspace_client = (struct keyspace_client){
        .dispatcher = gateway->dispatcher,
        .clock = context->env->clock,
        .cluster_id = nk_bus_cluster_id(context->bus),
        .member_id = etcd_member_id(context->config->node_id),
    };
    struct nk_gauge *budget_bytes = &nk_budget_metrics(context->budget)->limit[NK_RESOURCE_BYTES];
    gateway->etcd_calls = (struct etcd_calls){
        .client = &gateway->keyspace_client,
        .authorizer = gateway->authorizer,
        .gossip_client = gateway->gossip_client,
        .total_shards = context->config->cluster.total_shards,
        .has_users = gateway_has_users(gateway),
        .response_bytes_max = (size_t)nk_gauge_get(budget_bytes) / 2,
        .step_keys = context->config->limits.step_keys,
        .completed = handle_request_completed,
        .ctx = gateway,
    };
    nk_list_init(&gateway->etcd_calls.packing);
    etcd_calls_register_metrics(&gateway->etcd_calls, context->metrics);
    nk_prng_init(&gateway->etcd_calls.prng, context->env->random_seed);
    const struct etcd_watches_options options = {
        .client = &gateway->keyspace_client,
        .authorizer = gateway->authorizer,
        .metrics = context->metrics,

        /* A buffer may be twice as large as its events, which are then copied twice. */
        .revision_bytes_max = (size_t)nk_gauge_get(budget_bytes) / 8,
        .progress_interval_us = context->config->etcd.progress_interval_ms * NK_US_PER_MS,
        .random_seed = context->env->random_seed,
        .failed = handle_watch_failed,
        .ctx = gateway,
    };
    etcd_watches_open(&options, &gateway->etcd_watches);
    gateway->etcd_elections = (struct etcd_elections){
        .calls = &gateway->etcd_calls,
        .watches = gateway->etcd_watches,
        .released = release_canceled_request,
    };
    etcd_elections_init(&gateway->etcd_elections, context->metrics);
}

static uint64_t now_us(const struct gateway *gateway)
{
    return nk_mono_us(&gateway->context.env->clock);
}

static uint64_t longest_round_trip_us(const struct gateway *gateway)
{
    return nk_rpc_longest_round_trip_us(gateway_dispatcher_rpc(gateway->dispatcher));
}

static void apply_cluster_state(struct gateway *gateway)
{
    const struct nk_cluster *cluster = nk_gossip_client_cluster(gateway->gossip_client);
    gateway->generation = nk_gossip_client_generation(gateway->gossip_client);
    gateway_dispatcher_update_cluster(gateway->dispatcher, cluster, now_us(gateway));
    cluster_watches_publish(gateway->cluster_watches, cluster);
    publish_processes(gateway, cluster);
    health_monitor_update_bootstrap(gateway->monitor, cluster);
    nk_gauge_set(&gateway->metrics.epoch, (int64_t)nk_cluster_epoch(cluster));

    /* Probe immediately, because the change may affect the availability of shard 0. */
    gateway->probe_due_us = 0;
}

static void publish_processes(struct gateway *gateway, const struct nk_cluster *cluster)
{
    struct nk_buf processes = {0};
    for (size_t i = 0; i < nk_cluster_member_count(cluster); i++) {
        const struct nk_cluster_member *member = nk_cluster_member_at(cluster, i);
        if (strcmp(member->node_id, gateway->context.config->node_id) == 0) {
            struct process_address process;
            memcpy(process.role, member->role, sizeof process.role);
            memcpy(process.address, member->http_address, sizeof process.address);
            nk_buf_append(&processes, nk_bytes_of(&process, sizeof process));
        }
    }
    nk_shared_bytes_set(&gateway->processes, nk_buf_bytes(&processes));
    nk_buf_deinit(&processes);
}

/* Adds expiring certificates to this gateway's gossip record, so that every gateway can report
 * them. Clients can no longer ask this gateway once its certificate has expired. */
static void announce_expirations(struct gateway *gateway)
{
    uint64_t certificate_s = nk_health_certificate_expires_s(gateway->context.health);
    uint64_t client_ca_s = nk_health_client_ca_expires_s(gateway->context.health);
    const struct nk_cluster_member *current = nk_gossip_client_self(gateway->gossip_client);
    if (current->certificate_expires_s != certificate_s ||
        current->client_ca_expires_s != client_ca_s) {
        struct nk_cluster_member self = *current;
        self.certificate_expires_s = certificate_s;
        self.client_ca_expires_s = client_ca_s;
        nk_gossip_client_set_self(gateway->gossip_client, &self);
    }
}

static void complete_with_authorization(struct gateway *gateway, struct gateway_request *request)
{
    struct nk_text text;
    nk_text_init(&text, request->text, sizeof request->text);
    request->err =
        gateway_authorize(gateway, &request->caller, gateway_operation_of(request->op)->permission,
                          (struct nk_bytes){0}, &text);
    handle_request_completed(gateway, request);
}

/* Returns what a request counts toward the rate limit. Requests that view or operate the cluster
 * are free, except for load queries, because they cause work on every shardhost. */
static size_t rate_cost_of(const struct gateway_request *request)
{
    if (request->op == GATEWAY_OP_GET_LOAD) {
        return 1;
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
    bool is_allowed =
        count == 0 || rate_limit_charge(&gateway->rate_limit, caller->user, count, now_us(gateway));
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

static void accept_request(struct gateway *gateway, struct gateway_request *request, uint64_t now)
{
    const char *rejection = admit_request(gateway, request, now);
    if (rejection != NULL) {
        gateway_request_set_error(request, NK_BUSY, rejection);
        handle_request_completed(gateway, request);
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

/* Returns false if the handler will release the request itself. */
static bool cancel_request(struct gateway *gateway, struct gateway_request *request)
{
    nk_heap_remove(&gateway->waiting_requests, &request->waiter);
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

/* Sends the heartbeats that are due, and returns the time of the next one. */
static uint64_t send_heartbeats(struct gateway *gateway, uint64_t now)
{
    struct gateway_watch *watch;
    while ((watch = heartbeats_take_due(&gateway->heartbeats, now)) != NULL) {
        const struct watch_kind *kind = kind_of(watch);
        watch->heartbeat(watch,
                         kind->heartbeat != NULL ? kind->heartbeat(watch) : (struct nk_bytes){0});
    }
    return heartbeats_next_us(&gateway->heartbeats);
}

static enum nk_err add_watch(struct gateway *gateway, struct gateway_watch *watch)
{
    if (watch->is_reclaimed) {
        return set_overloaded(watch, GATEWAY_RECLAIMED_TEXT);
    }
    if (watch->caller.user == NK_USER_ID_UNKNOWN && !gateway_identify(gateway, &watch->caller)) {
        return set_overloaded(watch, GATEWAY_REJECTED_TEXT);
    }
    gateway_caller_forget_proof(&watch->caller);
    if (atomic_load(&gateway->stopping)) {
        return reject_stopping_watch(watch);
    }
    const struct watch_kind *kind = kind_of(watch);
    if (kind->is_rate_limited && is_rate_limited(gateway, &watch->caller) &&
        !charge_rate(gateway, &watch->caller, 1)) {
        return set_overloaded(watch, RATE_LIMIT_TEXT);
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
        kind_of(watch)->remove(gateway, watch);
    }
}

static void accept_watch(struct gateway *gateway, struct gateway_watch *watch)
{
    watch->is_accepted = true;
    enum nk_err err = add_watch(gateway, watch);
    if (err != NK_OK) {
        terminate_watch(gateway, watch, err);
    }
}

/* Ends the watches that the budget has reclaimed. A watch that is still in the queue of new watches
 * is rejected when it leaves that queue. */
static void end_reclaimed_watches(struct gateway *gateway)
{
    struct nk_charge *charge;
    while ((charge = nk_reclaim_queue_take(&gateway->reclaimed_watches)) != NULL) {
        struct gateway_watch *watch = NK_CONTAINER_OF(charge, struct gateway_watch, charge);
        watch->is_reclaimed = true;
        if (watch->is_accepted && kind_of(watch)->reclaim != NULL) {
            kind_of(watch)->reclaim(gateway, watch);
        } else if (watch->is_accepted || nk_heap_contains(&watch->waiter)) {
            terminate_watch(gateway, watch, set_overloaded(watch, GATEWAY_RECLAIMED_TEXT));
        }
    }
}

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
    const struct watch_kind *kind = kind_of(watch);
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

/* Dequeues and processes the waiting requests and watches whose permissions can now be checked, or
 * all of them once shutdown has begun. A waiter whose deadline has passed is also processed, and
 * its authorization fails with NK_UNAVAILABLE. */
static void resume_waiters(struct gateway *gateway)
{
    uint64_t now = now_us(gateway);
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
            accept_request(gateway, request, now_us(gateway));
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

/* Drains the request queues. The cancellation queue is detached before the submit queue. This
 * guarantees that every canceled request has either been accepted already or is in the detached
 * submit queue. */
static void drain_request_queues(struct gateway *gateway)
{
    struct nk_mpsc_node *cancels = nk_mpsc_take_all(&gateway->cancels);
    struct nk_mpsc_node *node = nk_mpsc_take_all(&gateway->submits);
    uint64_t now = node != NULL ? now_us(gateway) : 0;
    while (node != NULL) {
        struct gateway_request *request =
            NK_CONTAINER_OF(node, struct gateway_request, submit_node);
        node = node->next;
        if (must_delay_request(gateway, request)) {
            delay_request(gateway, request);
        } else {
            accept_request(gateway, request, now);
        }
    }
    while (cancels != NULL) {
        struct gateway_request *request =
            NK_CONTAINER_OF(cancels, struct gateway_request, cancel_node);
        cancels = cancels->next;
        if (cancel_request(gateway, request)) {
            release_request(gateway, request);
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
        heartbeats_start(&gateway->heartbeats, watch, now_us(gateway));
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

/* Releases a request that its handler has completed. If the request was canceled first,
 * drain_request_queues releases it instead. */
static void handle_request_completed(void *ctx, struct gateway_request *request)
{
    if (transition_from_live(&request->progress, GATEWAY_PROGRESS_COMPLETED)) {
        release_request(ctx, request);
    }
}

static void count_batch_operation(void *ctx, enum gateway_op op, enum nk_err err)
{
    struct gateway *gateway = ctx;
    gateway_metrics_count_status(&gateway->metrics, op, err);
}

static void handle_shard_positions(void *ctx, const char *node_id, struct nk_bytes message)
{
    struct gateway *gateway = ctx;
    health_monitor_set_round_trip(gateway->monitor, longest_round_trip_us(gateway));
    if (!health_monitor_add_report(gateway->monitor, node_id, message, now_us(gateway))) {
        nk_counter_add(&gateway->metrics.invalid_frames, 1);
    }
    nk_bus_ban_stores(gateway->context.bus, &health_monitor_reports(gateway->monitor)->registry);
}

static void release_request(struct gateway *gateway, struct gateway_request *request)
{
    if (atomic_load(&request->progress) == GATEWAY_PROGRESS_CANCELED) {
        request->err = NK_CANCELLED;
        request->response = nk_bytes_of(NULL, 0);
        request->response_buffer = NULL;
        request->long_text = NULL;
        struct nk_text text;
        nk_text_init(&text, request->text, sizeof request->text);
        nk_text_add(&text, "the client canceled the request");
    }
    uint64_t now = now_us(gateway);
    if (gateway_operation_of(request->op)->metric_label != NULL) {
        gateway_metrics_count(&gateway->metrics, request, now - request->submitted_us);
    }
    gateway_deadlines_release(&gateway->deadlines, request, now);
    size_t response_bytes = request->err == NK_OK ? request->response.size : 0;
    if (response_bytes > GATEWAY_SMALL_RESPONSE_BYTES || request->output.held_bytes > 0) {
        nk_charge_set_output(request->charge, response_bytes);
    }
    nk_buf_deinit(&request->rewritten);
    gateway->released_count++;
    request->done(request);
}

static void terminate_watch(struct gateway *gateway, struct gateway_watch *watch, enum nk_err err)
{
    if (transition_from_live(&watch->progress, GATEWAY_PROGRESS_COMPLETED)) {
        release_watch(gateway, watch, err);
    } else {
        remove_watch(gateway, watch);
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

static void terminate_all_watches(struct gateway *gateway)
{
    lock_waits_stop(gateway->lock_waits, GATEWAY_STOPPING_TEXT);
    key_watches_stop(gateway->key_watches);
    etcd_watches_fail_all(gateway->etcd_watches, NK_INTERRUPTED, GATEWAY_STOPPING_TEXT);
    NK_LIST_FOR_EACH_SAFE (struct gateway_watch, watch, &gateway->plain_watches, link) {
        terminate_watch(gateway, watch, reject_stopping_watch(watch));
    }
}

static void reauthorize_watches(struct gateway *gateway)
{
    key_watches_reauthorize(gateway->key_watches);
    lock_waits_reauthorize(gateway->lock_waits);
    etcd_watches_reauthorize(gateway->etcd_watches);
    NK_LIST_FOR_EACH_SAFE (struct gateway_watch, watch, &gateway->plain_watches, link) {
        enum nk_err err = kind_of(watch)->authorize(gateway, watch);
        if (err != NK_OK) {
            terminate_watch(gateway, watch, err);
        }
    }
}

/* ---- Replication reports ---- */

/* Returns the shortest polling interval. The interval grows with the number of shards, because
 * reports are more expensive to produce for more shards. */
static uint64_t poll_interval_min_us(const struct gateway *gateway)
{
    return POLL_MIN_US + POLL_US_PER_SHARD * gateway->context.config->cluster.total_shards;
}

/* Returns the shortest interval between the polls that follow a change in the cluster. All gateways
 * poll at that time, and each report lists the links of its shardhost, so the interval grows with
 * the square of the number of nodes. The result is at least `base_us`. */
static uint64_t change_poll_interval_us(const struct gateway *gateway, uint64_t base_us)
{
    uint64_t nodes = gateway_router_node_count(gateway_dispatcher_router(gateway->dispatcher));
    return nk_max_u64(base_us, nk_min_u64(nodes * nodes * POLL_US_PER_LINK, PROBE_INTERVAL_US / 2));
}

static void poll_reports(struct gateway *gateway, uint64_t now)
{
    const struct nk_health_reports *reports = health_monitor_reports(gateway->monitor);
    const struct gateway_router *router = gateway_dispatcher_router(gateway->dispatcher);
    struct nk_registry_version known = reports->registry.version;
    Norikv__Internal__V1__ReportRequest request = NORIKV__INTERNAL__V1__REPORT_REQUEST__INIT;
    request.request_sent_us = now;
    ok_to_stop_prepare_poll(gateway->ok_to_stop, &request);
    request.registry_recovery = known.recovery;
    request.registry_index = known.index;
    struct nk_buf packed = {0};
    for (uint32_t i = 0; i < gateway_router_node_count(router); i++) {
        request.known_shards_hash =
            nk_health_reports_known_hash(reports, gateway_router_node(router, i)->node_id, now);
        nk_buf_clear(&packed);
        nk_pack(&request.base, &packed);
        gateway_dispatcher_request_positions(gateway->dispatcher, i, nk_buf_bytes(&packed), now);
    }
    nk_buf_deinit(&packed);
    gateway->polled_us = now;
}

/* Polls the shardhosts for reports if a poll is due, independently of the probes. Returns the time
 * of the next such poll. */
static uint64_t poll_reports_if_due(struct gateway *gateway, uint64_t now)
{
    uint64_t interval_us = poll_interval_min_us(gateway);
    if (!ok_to_stop_pending(gateway->ok_to_stop)) {
        if (now >= gateway->settle_until_us ||
            nk_health_status(gateway->context.health) == NK_HEALTHY) {
            /* Poll even if a probe is slow to complete, so that the reports do not become stale. */
            interval_us = nk_max_u64(interval_us, PROBE_INTERVAL_US + 2 * PROBE_SLACK_US);
        } else {
            interval_us = change_poll_interval_us(gateway, interval_us * SETTLE_POLLS);
        }
    }

    /* start_probe reads the clock again, so its poll can be later than `now`. */
    if (now >= gateway->polled_us + interval_us) {
        poll_reports(gateway, now);
    }
    return gateway->polled_us + interval_us;
}

/* ---- Self-checks ---- */

static bool is_grpc_port_healthy(struct gateway *gateway, uint64_t now)
{
    uint64_t last_heartbeat_us =
        atomic_load_explicit(&gateway->port_heartbeat_us, memory_order_relaxed);
    return last_heartbeat_us == 0 || now < last_heartbeat_us + PORT_HEARTBEAT_TIMEOUT_US;
}

static void start_probe(struct gateway *gateway)
{
    uint64_t now = now_us(gateway);
    gateway->probe_running = true;
    gateway->probe_due_us = now + PROBE_INTERVAL_US - PROBE_SLACK_US / 2;
    memset(&gateway->probe, 0, sizeof gateway->probe);
    gateway->probe.op = GATEWAY_OP_PROBE;
    gateway->probe.deadline_us =
        now + PROBE_INTERVAL_US + PROBE_ROUND_TRIPS * longest_round_trip_us(gateway);
    gateway->probe.done = probe_done;
    atomic_fetch_add(&gateway->submitted_count, 1);
    gateway_dispatcher_accept(gateway->dispatcher, &gateway->probe, now);
    if (now - gateway->polled_us >=
        change_poll_interval_us(gateway, poll_interval_min_us(gateway))) {
        poll_reports(gateway, now);
    }
}

static void probe_done(struct gateway_request *request)
{
    struct gateway *gateway = NK_CONTAINER_OF(request, struct gateway, probe);
    gateway->probe_running = false;
    nk_health_set_shard0(gateway->context.health, request->err == NK_OK);
}

/* ---- Thread synchronization ---- */

/* Moves a request or watch out of the LIVE state. Returns false if another thread did so first. */
static bool transition_from_live(_Atomic int *progress, enum gateway_progress to)
{
    int live = GATEWAY_PROGRESS_LIVE;
    return atomic_compare_exchange_strong(progress, &live, (int)to);
}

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
