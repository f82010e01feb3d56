/* A write in ten files (/README.md): grpc/call.c -> this file -> dispatcher.c. */

#include "services/gateway/gateway.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/limits.h"
#include "common/service/bus.h"
#include "common/service/member.h"
#include "proto/frame.h"
#include "services/gateway/api/admin_proxy.h"
#include "services/gateway/health/monitor.h"
#include "services/gateway/metrics.h"
#include "services/gateway/routing/dispatcher.h"
#include "services/gateway/api/ok_to_stop.h"
#include "services/gateway/api/cluster_watch.h"

/* Threads.  The fronts hand requests and watches over through four lock-free queues; everything
 * else happens on the loop thread.  An answer and a cancellation may come at the same time: the
 * first one that changes `progress` from LIVE decides.  A cancelled request is in the queue of
 * cancellations, and `done` is called when the loop takes it from there.
 *
 * `handed_over` counts the requests and watches that fronts have submitted, `given_back` those that
 * had their last callback.  A stop is complete when they are equal.  A front increments
 * `handed_over` before it checks `stopping`, so none is missed. */

/* A probe that is due waits for the next heartbeat of a shardhost, which is awake then anyway.  It
 * is due half of that wait early, so that probes stay a second apart on average. */
#define PROBE_SLACK_US    ((uint64_t)(100 * NK_US_PER_MS))
#define PROBE_INTERVAL_US ((uint64_t)NK_US_PER_SEC)
#define BEAT_INTERVAL_US  ((uint64_t)(NK_US_PER_SEC / 2))
#define DRAIN_US          ((uint64_t)(5 * NK_US_PER_SEC))
#define ADMIN_TIMEOUT_US  ((uint64_t)(600 * NK_US_PER_SEC)) /* a snapshot takes its time */
#define PORT_SILENCE_US   ((uint64_t)(5 * NK_US_PER_SEC))
#define LEAVE_US          ((uint64_t)(300 * NK_US_PER_MS)) /* until all clients have the view */

/* A probe and its ReadIndex take two round trips, and a redirect takes another one. The cluster
 * view passes through gossip and then to the client. */
#define PROBE_ROUND_TRIPS 4
#define LEAVE_ROUND_TRIPS 2

/* Shardhosts are normally polled for their reports with each probe. While the cluster is not
 * healthy and has changed within SETTLE_US, they are polled more often, so that /health shows the
 * recovery promptly. A pending ok-to-stop check polls at the shortest interval. */
#define POLL_MIN_US       ((uint64_t)(40 * NK_US_PER_MS))
#define POLL_US_PER_SHARD ((uint64_t)10)
#define SETTLE_POLLS      4
#define SETTLE_US         ((uint64_t)(5 * NK_US_PER_SEC))

struct gateway {
    /* Constant after init. */
    struct nk_service_context context;

    /* The fronts write, the loop reads. */
    struct nk_mpsc submits;
    struct nk_mpsc cancels;
    struct nk_mpsc watch_opens;
    struct nk_mpsc watch_closes;
    _Atomic uint64_t handed_over;
    _Atomic bool stopping;
    _Atomic uint64_t port_beat_us; /* when the gRPC port answered last; 0: there is none */

    /* The loop's own. */
    uint64_t given_back;
    struct nk_member *member;
    uint64_t generation; /* of the cluster's state that dispatcher and watches have */
    uint64_t reported;   /* generation of the router that the report has */
    struct gateway_dispatcher dispatcher;
    struct admin_proxy admin;
    struct gateway_authorizer access; /* its judgement: any thread */
    uint64_t judged;                  /* generation of `access` by which the watches were judged */
    struct cluster_watches watches;   /* its published texts: any thread */
    struct gateway_metrics metrics;   /* the registry is not rendered after deinit */
    struct nk_published processes;    /* struct process_address of this node: any thread */
    struct health_monitor *report;
    struct ok_to_stop *ok_to_stop;

    /* When the shardhosts were last polled, and when the routes last changed. */
    uint64_t polled_us;
    uint64_t routes_changed_us;
    struct gateway_request probe;
    bool probe_running;
    uint64_t probe_due_us;
    uint64_t drain_end_us; /* while stopping */
};

/* Where a process of this node serves HTTP. */
struct process_address {
    char role[sizeof((struct nk_cluster_member *)0)->role];
    char address[sizeof((struct nk_cluster_member *)0)->http_address];
};

static void open_member(struct gateway *gateway);
static void publish_processes(struct gateway *gateway, const struct nk_cluster *cluster);
static uint64_t now_us(const struct gateway *gateway);
static uint64_t longest_round_trip_us(const struct gateway *gateway);
static void follow_cluster(struct gateway *gateway);
static void take_requests(struct gateway *gateway);
static void take_watches(struct gateway *gateway);
static void request_ended(void *ctx, struct gateway_request *request);
static void positions_received(void *ctx, const char *node_id, struct nk_bytes message);
static void give_back_request(struct gateway *gateway, struct gateway_request *request);
static void end_watch(struct gateway *gateway, struct gateway_watch *watch, enum nk_err err);
static void give_back_watch(struct gateway *gateway, struct gateway_watch *watch, enum nk_err err);
static void end_all_watches(struct gateway *gateway);
static enum nk_err judge_watch(struct gateway *gateway, struct gateway_watch *watch);
static void judge_all_watches(struct gateway *gateway);
static bool port_answers(struct gateway *gateway, uint64_t now);
static uint64_t poll_interval_min_us(const struct gateway *gateway);
static void poll_reports(struct gateway *gateway, uint64_t now);
static uint64_t poll_reports_if_due(struct gateway *gateway, uint64_t now);
static void probe(struct gateway *gateway);
static void probe_done(struct gateway_request *request);
static bool leave_live(_Atomic int *progress, enum gateway_progress to);
static bool count_in(struct gateway *gateway);
static void wake_if(struct gateway *gateway, bool first);

/* ---- For the fronts ---- */

const struct nk_config *gateway_config(const struct gateway *gateway)
{
    return gateway->context.config;
}

void gateway_beat(struct gateway *gateway)
{
    atomic_store_explicit(&gateway->port_beat_us, now_us(gateway), memory_order_relaxed);
}

const char *gateway_http_address(const struct gateway *gateway)
{
    return gateway->context.http_address;
}

enum nk_err gateway_authorize(struct gateway *gateway, const struct gateway_caller *caller,
                              enum gateway_permission need, struct nk_bytes key,
                              struct nk_text *text)
{
    return gateway_authorizer_check(&gateway->access, caller, need, key, text);
}

void gateway_submit(struct gateway *gateway, struct gateway_request *request)
{
    NK_ASSERT(request->op != GATEWAY_OP_PROBE);
    NK_ASSERT(request->entry == NULL);
    if (count_in(gateway)) {
        request->submitted_us = now_us(gateway);
        wake_if(gateway, nk_mpsc_push(&gateway->submits, &request->submit_node));
        return;
    }
    atomic_store(&request->progress, GATEWAY_PROGRESS_ENDED);
    gateway_dispatcher_reject_stopping(request);
    request->done(request);
}

void gateway_cancel(struct gateway *gateway, struct gateway_request *request)
{
    if (leave_live(&request->progress, GATEWAY_PROGRESS_CANCELLED)) {
        wake_if(gateway, nk_mpsc_push(&gateway->cancels, &request->cancel_node));
    }
}

void gateway_report_fault(struct gateway *gateway, enum nk_err err, const char *detail,
                          struct nk_text *text)
{
    gateway_dispatcher_fault(&gateway->dispatcher, err, detail, text);
}

void gateway_watch_open(struct gateway *gateway, struct gateway_watch *watch)
{
    if (count_in(gateway)) {
        wake_if(gateway, nk_mpsc_push(&gateway->watch_opens, &watch->node));
        return;
    }
    atomic_store(&watch->progress, GATEWAY_PROGRESS_ENDED);
    watch->closed(watch, NK_UNAVAILABLE);
}

void gateway_watch_close(struct gateway *gateway, struct gateway_watch *watch)
{
    if (leave_live(&watch->progress, GATEWAY_PROGRESS_CANCELLED)) {
        wake_if(gateway, nk_mpsc_push(&gateway->watch_closes, &watch->close_node));
    }
}

void gateway_view_json(struct gateway *gateway, const struct nk_http_client *client,
                       struct nk_buf *out)
{
    struct nk_published_block *block;
    nk_cluster_view_json(nk_published_ref(&gateway->watches.view_template, &block), client, out);
    nk_published_release(block);
}

void gateway_targets_json(struct gateway *gateway, const struct nk_http_client *client,
                          struct nk_buf *out)
{
    nk_published_copy(&gateway->watches.targets_json, out);
    nk_cluster_json_tell(out, client->host_header);
}

bool gateway_process_address(struct gateway *gateway, const char *role, char *out_address)
{
    struct nk_published_block *block;
    struct nk_bytes bytes = nk_published_ref(&gateway->processes, &block);
    const struct process_address *processes = (const struct process_address *)bytes.data;
    bool found = false;
    for (size_t i = 0; i < bytes.size / sizeof *processes && !found; i++) {
        found = strcmp(processes[i].role, role) == 0;
        if (found) {
            memcpy(out_address, processes[i].address, sizeof processes[i].address);
        }
    }
    nk_published_release(block);
    return found;
}

/* ---- The role ---- */

static enum nk_err gateway_init(const struct nk_service_context *context, void **out_role,
                                struct nk_text *reason)
{
    struct nk_bus *bus;
    enum nk_err err = nk_bus_open(context, GATEWAY_ROLE, &bus, reason);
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
    struct gateway_dispatcher_options options = {
        .env = context->env,
        .node_id = config->node_id,
        .total_shards = config->cluster.total_shards,
        .limits = {.key_bytes_max = config->limits.max_key_bytes,
                   .value_bytes_max = config->limits.max_value_bytes},
        .timeouts = {.heartbeat_us = config->raft.heartbeat_ms * (uint64_t)NK_US_PER_MS,
                     .silent_us = config->raft.election_timeout_min_ms * (uint64_t)NK_US_PER_MS,
                     .broken_us =
                         config->raft.election_timeout_max_ms * (uint64_t)(2 * NK_US_PER_MS)},
        .request_timeout_us = config->limits.request_timeout_ms * NK_US_PER_MS,
        .inflight_max = nk_min_size(config->limits.inflight_max, NK_GATEWAY_INFLIGHT_MAX),
        .inflight_bytes_max = NK_GATEWAY_INFLIGHT_BYTES_MAX,
        .access = &gateway->access,
        .ended = request_ended,
        .positions = positions_received,
        .ctx = gateway,
    };
    gateway_dispatcher_init(&gateway->dispatcher, &options);
    cluster_watches_init(&gateway->watches, NK_GATEWAY_WATCHERS_MAX, config->node_id);
    nk_published_init(&gateway->processes);
    gateway_metrics_init(&gateway->metrics, context->metrics);
    nk_registry_counter(context->metrics, "gateway_retries_total",
                        "Further attempts of requests whose first one brought no answer.",
                        &gateway->dispatcher.retries);
    nk_registry_counter(context->metrics, "gateway_shardhosts_lost_total",
                        "How often a shardhost was silent or restarted, or a frame of it was lost.",
                        &gateway->dispatcher.losses);
    health_monitor_open(&gateway->context, &gateway->report);
    uint64_t poll_us = poll_interval_min_us(gateway);
    struct ok_to_stop_options checks = {
        .access = &gateway->access,
        .evidence = health_monitor_evidence(gateway->report),
        .timeout_us = options.timeouts.broken_us + SETTLE_POLLS * poll_us,
        .interval_us = poll_us,
        .ended = request_ended,
        .ctx = gateway,
    };
    ok_to_stop_open(&checks, &gateway->ok_to_stop);
    open_member(gateway);
    gateway->admin = (struct admin_proxy){.access = &gateway->access,
                                          .timeout_us = ADMIN_TIMEOUT_US,
                                          .ended = request_ended,
                                          .ctx = gateway};
    nk_prng_init(&gateway->admin.prng, ~context->env->random_seed);
    nk_calls_open(context->env, gateway->member, &gateway->admin.calls);
    gateway_authorizer_init(&gateway->access, &gateway->context, gateway->admin.calls);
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
        nk_counter_add(&gateway->metrics.garbage, err != NK_CONFLICT);
    } else if (type == NK_FRAME_SHARD_REPLIES) {
        if (!nk_calls_receive(gateway->admin.calls, from, message) &&
            !gateway_dispatcher_receive(&gateway->dispatcher, from, message, now_us(gateway))) {
            nk_counter_add(&gateway->metrics.garbage, 1);
        }
    } else if (!nk_member_receive(gateway->member, from, type, message)) {
        nk_counter_add(&gateway->metrics.garbage, 1);
    }
}

static uint64_t gateway_tick(void *role)
{
    struct gateway *gateway = role;
    nk_health_beat(gateway->context.health);
    uint64_t next_us = nk_member_tick(gateway->member);
    if (nk_member_generation(gateway->member) != gateway->generation) {
        follow_cluster(gateway);
    }
    take_requests(gateway);
    take_watches(gateway);
    uint64_t now = now_us(gateway);
    bool stopping = atomic_load(&gateway->stopping);
    if (stopping) {
        ok_to_stop_abort_all(gateway->ok_to_stop);
        nk_calls_abandon(gateway->admin.calls); /* their operations go on */
    } else {
        next_us = nk_min_u64(next_us, gateway_authorizer_tick(&gateway->access, now));
    }
    if (gateway->judged != gateway->access.generation) {
        gateway->judged = gateway->access.generation;
        health_monitor_set_users_current(gateway->report, gateway->access.current);
        judge_all_watches(gateway);
    }
    next_us = nk_min_u64(next_us, nk_calls_tick(gateway->admin.calls));
    if (stopping && now >= gateway->drain_end_us) {
        gateway_dispatcher_abort_all(&gateway->dispatcher);
    } else if (!stopping && !gateway->probe_running && now >= gateway->probe_due_us) {
        probe(gateway);
    }
    next_us = nk_min_u64(next_us, gateway_dispatcher_tick(&gateway->dispatcher, now));
    if (gateway->dispatcher.router.generation != gateway->reported) {
        gateway->reported = gateway->dispatcher.router.generation;
        gateway->routes_changed_us = now;
        size_t heard = health_monitor_update_routes(
            gateway->report, nk_member_cluster(gateway->member), &gateway->dispatcher.router);
        nk_gauge_set(&gateway->metrics.shardhosts, (int64_t)heard);
    }
    health_monitor_set_congestion(gateway->report, gateway->dispatcher.links.congestion_us);
    health_monitor_set_port_healthy(gateway->report, port_answers(gateway, now));
    health_monitor_publish(gateway->report, nk_member_registered(gateway->member), now);
    next_us = nk_min_u64(next_us, ok_to_stop_tick(gateway->ok_to_stop,
                                                  health_monitor_upgrading(gateway->report), now));
    if (!stopping) {
        next_us = nk_min_u64(next_us, poll_reports_if_due(gateway, now));
    }
    nk_gauge_set(&gateway->metrics.inflight_requests, (int64_t)gateway->dispatcher.inflight.count);
    nk_gauge_set(&gateway->metrics.inflight_bytes, (int64_t)gateway->dispatcher.inflight.bytes);
    nk_gauge_set(&gateway->metrics.relayed, gateway_relays_in_use(gateway->dispatcher.relays));
    nk_gauge_set(&gateway->metrics.watches, (int64_t)gateway->watches.count);
    next_us = nk_min_u64(next_us, now + BEAT_INTERVAL_US);
    if (!stopping && !gateway->probe_running) {
        next_us = nk_min_u64(next_us, gateway->probe_due_us + PROBE_SLACK_US);
    }
    return next_us;
}

/* Clients that follow the cluster view go to the gateway of the node that leads.  Those of this
 * node are sent to another gateway, which serves the node's shards as well, before this one closes:
 * else they would be refused until the shards have other leaders. */
static uint64_t gateway_leave(void *role)
{
    struct gateway *gateway = role;
    if (!nk_cluster_has_other_gateway(nk_member_cluster(gateway->member),
                                      gateway->context.config->node_id)) {
        return 0;
    }
    struct nk_cluster_member self = *nk_member_self(gateway->member);
    self.leaving = true;
    nk_member_change(gateway->member, &self);
    return LEAVE_US + LEAVE_ROUND_TRIPS * longest_round_trip_us(gateway);
}

static void gateway_stop(void *role)
{
    struct gateway *gateway = role;
    if (atomic_exchange(&gateway->stopping, true)) {
        return;
    }
    gateway->drain_end_us = now_us(gateway) + DRAIN_US;
    health_monitor_stop(gateway->report);
    gateway_dispatcher_stop(&gateway->dispatcher);
    end_all_watches(gateway);
}

static bool gateway_stopped(void *role)
{
    struct gateway *gateway = role;
    return atomic_load(&gateway->stopping) &&
           atomic_load(&gateway->handed_over) == gateway->given_back;
}

void gateway_end(struct gateway *gateway)
{
    gateway_stop(gateway);
    gateway_dispatcher_abort_all(&gateway->dispatcher);
    while (!gateway_stopped(gateway)) { /* a front may be in the middle of a submit or a cancel */
        take_requests(gateway);
        take_watches(gateway);
        nk_calls_abandon(gateway->admin.calls);
        ok_to_stop_abort_all(gateway->ok_to_stop);
    }
}

static void gateway_deinit(void **role)
{
    struct gateway *gateway = *role;
    gateway_end(gateway);
    gateway_dispatcher_deinit(&gateway->dispatcher);
    ok_to_stop_close(&gateway->ok_to_stop);
    health_monitor_close(&gateway->report);
    nk_calls_close(&gateway->admin.calls);
    gateway_authorizer_deinit(&gateway->access);
    cluster_watches_deinit(&gateway->watches);
    nk_published_deinit(&gateway->processes);
    nk_member_close(&gateway->member);
    nk_bus_close(&gateway->context.bus);
    nk_free(gateway);
    *role = NULL;
}

static enum nk_err gateway_fault(void *role, struct nk_text *reason)
{
    struct gateway *gateway = role;
    enum nk_err err = nk_member_fault(gateway->member);
    if (err != NK_OK) {
        nk_text_add(reason, "another live gateway has the node_id ");
        nk_text_add(reason, gateway->context.config->node_id);
        return err;
    }
    uint32_t theirs = nk_cluster_total_shards(nk_member_cluster(gateway->member));
    uint32_t ours = gateway->context.config->cluster.total_shards;
    if (theirs != 0 && theirs != ours) {
        nk_text_add(reason, "cluster.total_shards: the cluster has ");
        nk_text_add_u64(reason, theirs);
        nk_text_add(reason, " shards, the configuration says ");
        nk_text_add_u64(reason, ours);
        return NK_CONFLICT;
    }
    return NK_OK;
}

const struct nk_role_ops gateway_role_ops = {
    .name = GATEWAY_ROLE,
    .init = gateway_init,
    .receive = gateway_receive,
    .tick = gateway_tick,
    .leave = gateway_leave,
    .stop = gateway_stop,
    .stopped = gateway_stopped,
    .deinit = gateway_deinit,
    .fault = gateway_fault,
};

/* ---- The loop ---- */

static void open_member(struct gateway *gateway)
{
    const struct nk_service_context *context = &gateway->context;
    const char *rpc_address = context->config->advertise_rpc_addr;
    struct nk_cluster_member self = {.incarnation = context->incarnation, .state = NK_MEMBER_ALIVE};
    struct nk_text text;
    nk_text_init(&text, self.node_id, sizeof self.node_id);
    nk_text_add(&text, context->config->node_id);
    nk_text_init(&text, self.role, sizeof self.role);
    nk_text_add(&text, GATEWAY_ROLE);
    nk_text_init(&text, self.rpc_address, sizeof self.rpc_address);
    nk_text_add(&text, rpc_address[0] != '\0' ? rpc_address : context->rpc_address);
    nk_text_init(&text, self.http_address, sizeof self.http_address);
    nk_text_add(&text, context->http_address);
    nk_member_open(context, &self, &gateway->member);
    gateway->generation = nk_member_generation(gateway->member);
}

static uint64_t now_us(const struct gateway *gateway)
{
    return nk_mono_us(&gateway->context.env->clock);
}

static uint64_t longest_round_trip_us(const struct gateway *gateway)
{
    return gateway_links_longest_round_trip_us(&gateway->dispatcher.links);
}

static void follow_cluster(struct gateway *gateway)
{
    const struct nk_cluster *cluster = nk_member_cluster(gateway->member);
    gateway->generation = nk_member_generation(gateway->member);
    gateway_dispatcher_update_cluster(&gateway->dispatcher, cluster, now_us(gateway));
    cluster_watches_publish(&gateway->watches, cluster);
    publish_processes(gateway, cluster);
    nk_gauge_set(&gateway->metrics.epoch, (int64_t)nk_cluster_epoch(cluster));
    gateway->probe_due_us = 0; /* what was true of shard 0 may have changed with it */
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
    nk_published_set(&gateway->processes, nk_buf_bytes(&processes));
    nk_buf_deinit(&processes);
}

static void accept_request(struct gateway *gateway, struct gateway_request *request, uint64_t now)
{
    switch (gateway_operation_of(request->op)->handler) {
    case GATEWAY_HANDLER_DISPATCHER:
        gateway_dispatcher_accept(&gateway->dispatcher, request, now);
        break;
    case GATEWAY_HANDLER_ADMIN_PROXY:
        admin_proxy_accept(&gateway->admin, request, now);
        break;
    case GATEWAY_HANDLER_OK_TO_STOP:
        ok_to_stop_accept(gateway->ok_to_stop, request, now);
        break;
    }
}

static void cancel_request(struct gateway *gateway, struct gateway_request *request)
{
    switch (gateway_operation_of(request->op)->handler) {
    case GATEWAY_HANDLER_DISPATCHER:
        gateway_dispatcher_cancel(&gateway->dispatcher, request);
        break;
    case GATEWAY_HANDLER_ADMIN_PROXY:
        admin_proxy_cancel(request);
        break;
    case GATEWAY_HANDLER_OK_TO_STOP:
        ok_to_stop_cancel(gateway->ok_to_stop, request);
        break;
    }
}

/* The queue of cancellations is taken first.  Each of their requests was submitted earlier, so it
 * is in the in-flight table or in the queue of submits that is taken next. */
static void take_requests(struct gateway *gateway)
{
    struct nk_mpsc_node *cancels = nk_mpsc_take_all(&gateway->cancels);
    struct nk_mpsc_node *node = nk_mpsc_take_all(&gateway->submits);
    uint64_t now = node != NULL ? now_us(gateway) : 0;
    while (node != NULL) {
        struct gateway_request *request =
            NK_CONTAINER_OF(node, struct gateway_request, submit_node);
        node = node->next;
        accept_request(gateway, request, now);
    }
    while (cancels != NULL) {
        struct gateway_request *request =
            NK_CONTAINER_OF(cancels, struct gateway_request, cancel_node);
        cancels = cancels->next;
        cancel_request(gateway, request);
        give_back_request(gateway, request);
    }
}

static void take_watches(struct gateway *gateway)
{
    struct nk_mpsc_node *closes = nk_mpsc_take_all(&gateway->watch_closes);
    struct nk_mpsc_node *node = nk_mpsc_take_all(&gateway->watch_opens);
    while (node != NULL) {
        struct gateway_watch *watch = NK_CONTAINER_OF(node, struct gateway_watch, node);
        node = node->next;
        enum nk_err err =
            atomic_load(&gateway->stopping) ? NK_UNAVAILABLE : judge_watch(gateway, watch);
        err = err == NK_OK ? cluster_watches_add(&gateway->watches, watch) : err;
        if (err != NK_OK) {
            end_watch(gateway, watch, err);
        }
    }
    while (closes != NULL) {
        struct gateway_watch *watch = NK_CONTAINER_OF(closes, struct gateway_watch, close_node);
        closes = closes->next;
        give_back_watch(gateway, watch, NK_CANCELLED);
    }
}

/* The dispatcher has let go of the request. */
static void request_ended(void *ctx, struct gateway_request *request)
{
    if (leave_live(&request->progress, GATEWAY_PROGRESS_ENDED)) {
        give_back_request(ctx, request);
    }
    /* Else it was cancelled, and take_requests calls `done`. */
}

static void positions_received(void *ctx, const char *node_id, struct nk_bytes message)
{
    struct gateway *gateway = ctx;
    health_monitor_set_round_trip(gateway->report, longest_round_trip_us(gateway));
    if (!health_monitor_add_report(gateway->report, node_id, message, now_us(gateway))) {
        nk_counter_add(&gateway->metrics.garbage, 1);
    }
}

static void give_back_request(struct gateway *gateway, struct gateway_request *request)
{
    if (atomic_load(&request->progress) == GATEWAY_PROGRESS_CANCELLED) {
        request->err = NK_CANCELLED;
        request->response = nk_bytes_of(NULL, 0);
        struct nk_text text;
        nk_text_init(&text, request->text, sizeof request->text);
        nk_text_add(&text, "the caller has gone");
    }
    if (gateway_operation_of(request->op)->metric_label != NULL) {
        gateway_metrics_count(&gateway->metrics, request, now_us(gateway) - request->submitted_us);
    }
    nk_buf_deinit(&request->rewritten);
    gateway->given_back++;
    request->done(request);
}

static void end_watch(struct gateway *gateway, struct gateway_watch *watch, enum nk_err err)
{
    if (leave_live(&watch->progress, GATEWAY_PROGRESS_ENDED)) {
        give_back_watch(gateway, watch, err);
    } else if (watch->place != NULL) {
        cluster_watches_remove(&gateway->watches, watch);
    }
}

static void give_back_watch(struct gateway *gateway, struct gateway_watch *watch, enum nk_err err)
{
    if (watch->place != NULL) {
        cluster_watches_remove(&gateway->watches, watch);
    }
    gateway->given_back++;
    watch->closed(watch, err);
}

static void end_all_watches(struct gateway *gateway)
{
    struct gateway_watch *watch = NULL;
    while ((watch = cluster_watches_next(&gateway->watches, NULL)) != NULL) {
        end_watch(gateway, watch, NK_UNAVAILABLE);
    }
}

static enum nk_err judge_watch(struct gateway *gateway, struct gateway_watch *watch)
{
    struct nk_text text;
    nk_text_init(&text, watch->text, sizeof watch->text);
    return gateway_authorize(gateway, &watch->caller, GATEWAY_PERMISSION_VIEW, (struct nk_bytes){0},
                             &text);
}

static void judge_all_watches(struct gateway *gateway)
{
    struct gateway_watch *next = cluster_watches_next(&gateway->watches, NULL);
    while (next != NULL) {
        struct gateway_watch *watch = next;
        next = cluster_watches_next(&gateway->watches, watch);
        enum nk_err err = judge_watch(gateway, watch);
        if (err != NK_OK) {
            end_watch(gateway, watch, err);
        }
    }
}

/* ---- Replication reports ---- */

/* The interval grows with the number of shards, because the cost of a report does. */
static uint64_t poll_interval_min_us(const struct gateway *gateway)
{
    return POLL_MIN_US + POLL_US_PER_SHARD * gateway->context.config->cluster.total_shards;
}

static void poll_reports(struct gateway *gateway, uint64_t now)
{
    struct nk_registry_version known = health_monitor_evidence(gateway->report)->registry.version;
    Norikv__Internal__V1__ReportRequest request = NORIKV__INTERNAL__V1__REPORT_REQUEST__INIT;
    request.asked_us = now;
    request.probe_links = ok_to_stop_pending(gateway->ok_to_stop);
    request.registry_recovery = known.recovery;
    request.registry_index = known.index;
    struct nk_buf packed = {0};
    nk_pack(&request.base, &packed);
    gateway_links_ask_positions(&gateway->dispatcher.links, nk_buf_bytes(&packed), now);
    nk_buf_deinit(&packed);
    gateway->polled_us = now;
}

/* Returns the time of the next poll that does not accompany a probe. */
static uint64_t poll_reports_if_due(struct gateway *gateway, uint64_t now)
{
    uint64_t interval_us = poll_interval_min_us(gateway);
    if (!ok_to_stop_pending(gateway->ok_to_stop)) {
        if (now - gateway->routes_changed_us >= SETTLE_US ||
            nk_health_status(gateway->context.health) == NK_HEALTHY) {
            /* The evidence must stay fresh while a slow probe is running. */
            interval_us = nk_max_u64(interval_us, PROBE_INTERVAL_US + 2 * PROBE_SLACK_US);
        } else {
            interval_us *= SETTLE_POLLS;
        }
    }
    if (now - gateway->polled_us >= interval_us) {
        poll_reports(gateway, now);
    }
    return gateway->polled_us + interval_us;
}

/* ---- Does this gateway answer? ---- */

static bool port_answers(struct gateway *gateway, uint64_t now)
{
    uint64_t beat_us = atomic_load_explicit(&gateway->port_beat_us, memory_order_relaxed);
    return beat_us == 0 || now < beat_us + PORT_SILENCE_US;
}

static void probe(struct gateway *gateway)
{
    uint64_t now = now_us(gateway);
    gateway->probe_running = true;
    gateway->probe_due_us = now + PROBE_INTERVAL_US - PROBE_SLACK_US / 2;
    memset(&gateway->probe, 0, sizeof gateway->probe);
    gateway->probe.op = GATEWAY_OP_PROBE;
    gateway->probe.deadline_us =
        now + PROBE_INTERVAL_US + PROBE_ROUND_TRIPS * longest_round_trip_us(gateway);
    gateway->probe.done = probe_done;
    atomic_fetch_add(&gateway->handed_over, 1);
    gateway_dispatcher_accept(&gateway->dispatcher, &gateway->probe, now);
    if (now - gateway->polled_us >= poll_interval_min_us(gateway)) {
        poll_reports(gateway, now);
    }
}

static void probe_done(struct gateway_request *request)
{
    struct gateway *gateway = NK_CONTAINER_OF(request, struct gateway, probe);
    gateway->probe_running = false;
    nk_health_set_shard0(gateway->context.health, request->err == NK_OK);
}

/* ---- Between the threads ---- */

/* Decides how a request or a watch ends.  False: it was decided before. */
static bool leave_live(_Atomic int *progress, enum gateway_progress to)
{
    int live = GATEWAY_PROGRESS_LIVE;
    return atomic_compare_exchange_strong(progress, &live, (int)to);
}

/* False: the gateway takes nothing new. */
static bool count_in(struct gateway *gateway)
{
    atomic_fetch_add(&gateway->handed_over, 1); /* first, so that a stop waits for this request */
    if (atomic_load(&gateway->stopping)) {
        atomic_fetch_sub(&gateway->handed_over, 1);
        return false;
    }
    return true;
}

/* `first`: the queue was empty, so the loop may be asleep. */
static void wake_if(struct gateway *gateway, bool first)
{
    if (first) {
        nk_worker_wake(&gateway->context.env->worker);
    }
}
