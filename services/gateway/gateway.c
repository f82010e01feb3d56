/* The gateway role, which opens the modules, connects them, and runs them on the event loop. */

#include "services/gateway/gateway.h"

#include <stdio.h>

#include "common/base/alloc.h"
#include "common/bus/bus.h"
#include "common/service/cluster_id.h"
#include "common/service/schema.h"
#include "services/gateway/api/admin_proxy.h"
#include "services/gateway/etcd/keyspace_change.h"
#include "services/gateway/api/batch.h"
#include "services/gateway/api/load.h"
#include "services/gateway/api/problem_queries.h"
#include "services/gateway/api/scans.h"
#include "services/gateway/auth/user_table.h"
#include "services/gateway/etcd/members.h"
#include "services/gateway/loop.h"
#include "services/gateway/state.h"

#define HEARTBEAT_INTERVAL_US     ((uint64_t)(NK_US_PER_SEC / 2))
#define DRAIN_TIMEOUT_US          ((uint64_t)(5 * NK_US_PER_SEC))

/* A tick starts steps for this long before the event loop serves its sockets again. */
#define STEPS_US                  ((uint64_t)(2 * NK_US_PER_MS))

/* The default timeout of Admin calls is long because snapshots are slow. */
#define ADMIN_TIMEOUT_US          ((uint64_t)(600 * NK_US_PER_SEC))
#define PORT_HEARTBEAT_TIMEOUT_US ((uint64_t)(5 * NK_US_PER_SEC))

/* The time allowed for an updated cluster view to reach all clients before shutdown. */
#define LEAVE_DELAY_US            ((uint64_t)(300 * NK_US_PER_MS))

/* A new cluster view travels first through gossip and then from the gateway to the client. */
#define LEAVE_ROUND_TRIPS         2

/* ---- Callbacks of the modules ---- */

static uint64_t longest_round_trip_us(const struct gateway *gateway)
{
    return nk_rpc_longest_round_trip_us(gateway_dispatcher_rpc(gateway->dispatcher));
}

static void wake_event_loop(void *gateway)
{
    gateway_wake(gateway);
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
    if (!health_monitor_add_report(gateway->monitor, node_id, message, gateway_now_us(gateway))) {
        nk_counter_add(&gateway->metrics.invalid_frames, 1);
    }
    nk_bus_ban_stores(gateway->context.bus, &health_monitor_reports(gateway->monitor)->registry);
}

static void submit_watch_scan(void *ctx, struct gateway_request *request)
{
    gateway_submit(ctx, request);
}

static void cancel_watch_scan(void *ctx, struct gateway_request *request)
{
    gateway_cancel(ctx, request);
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

/* ---- Startup ---- */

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
        .failed = loop_terminate_watch,
        .ctx = gateway,
    };
    key_watches_open(&options, &gateway->key_watches);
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
        .failed = loop_terminate_watch,
        .ctx = gateway,
    };
    lock_waits_open(&options, &gateway->lock_waits);
}

static void open_etcd_api(struct gateway *gateway)
{
    const struct nk_service_context *context = &gateway->context;
    gateway->keyspace_client = (struct keyspace_client){
        .dispatcher = gateway->dispatcher,
        .scheduler = &gateway->scheduler,
        .clock = context->env->clock,
        .cluster_id = nk_bus_cluster_id(context->bus),
        .member_id = etcd_member_id(context->config->node_id),
    };
    const struct usage_meter_options meter = {
        .dispatcher = gateway->dispatcher,
        .authorizer = gateway->authorizer,
        .log = gateway_log(gateway),
        .gateway_id = gateway->keyspace_client.member_id,
    };
    usage_meter_open(&meter, &gateway->usage_meter);
    struct nk_gauge *budget_bytes = &nk_budget_metrics(context->budget)->limit[NK_RESOURCE_BYTES];
    gateway->etcd_calls = (struct etcd_calls){
        .client = &gateway->keyspace_client,
        .meter = gateway->usage_meter,
        .authorizer = gateway->authorizer,
        .gossip_client = gateway->gossip_client,
        .total_shards = context->config->cluster.total_shards,
        .has_users = gateway_has_users(gateway),
        .response_bytes_max = (size_t)nk_gauge_get(budget_bytes) / 2,
        .step_keys = context->config->limits.step_keys,
        .completed = loop_complete_request,
        .ctx = gateway,
    };
    etcd_calls_register_metrics(&gateway->etcd_calls, context->metrics);
    nk_prng_init(&gateway->etcd_calls.prng, context->env->random_seed);
    const struct etcd_watches_options options = {
        .client = &gateway->keyspace_client,
        .meter = gateway->usage_meter,
        .authorizer = gateway->authorizer,
        .budget = context->budget,
        .metrics = context->metrics,

        /* A buffer may be twice as large as its events, which are then copied twice. */
        .revision_bytes_max = (size_t)nk_gauge_get(budget_bytes) / 8,
        .progress_interval_us = context->config->etcd.progress_interval_ms * NK_US_PER_MS,
        .random_seed = context->env->random_seed,
        .failed = loop_terminate_watch,
        .ctx = gateway,
    };
    etcd_watches_open(&options, &gateway->etcd_watches);
    gateway->etcd_elections = (struct etcd_elections){
        .calls = &gateway->etcd_calls,
        .watches = gateway->etcd_watches,
        .released = loop_release_request,
    };
    etcd_elections_init(&gateway->etcd_elections, context->metrics);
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
    gateway_scheduler_init(&gateway->scheduler, SHARED_QUEUE_GATEWAY_LOOP, context->env->clock);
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
        .completed = loop_complete_request,
        .positions = handle_shard_positions,
        .ctx = gateway,
    };
    gateway_dispatcher_open(&options, &gateway->dispatcher);
    struct gateway_scans_options scans = {
        .dispatcher = gateway->dispatcher,
        .authorizer = gateway->authorizer,
        .total_shards = config->cluster.total_shards,
        .completed = loop_complete_request,
        .ctx = gateway,
    };
    gateway_scans_open(&scans, &gateway->scans);
    struct gateway_batches_options batch_options = {
        .dispatcher = gateway->dispatcher,
        .authorizer = gateway->authorizer,
        .limits = options.limits,
        .operation_completed = count_batch_operation,
        .completed = loop_complete_request,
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
    uint64_t poll_us = health_poller_interval_min_us(config);
    struct ok_to_stop_options checks = {
        .authorizer = gateway->authorizer,
        .reports = health_monitor_reports(gateway->monitor),
        .timeout_us = options.timeouts.broken_us + SETTLE_POLLS * poll_us,
        .interval_us = poll_us,
        .completed = loop_complete_request,
        .ctx = gateway,
    };
    ok_to_stop_open(&checks, &gateway->ok_to_stop);
    gateway->poller = (struct health_poller){.context = &gateway->context,
                                             .dispatcher = gateway->dispatcher,
                                             .monitor = gateway->monitor,
                                             .ok_to_stop = gateway->ok_to_stop};
    struct gateway_load_options load = {
        .dispatcher = gateway->dispatcher,
        .authorizer = gateway->authorizer,
        .gossip_client = gateway->gossip_client,
        .registry = &health_monitor_reports(gateway->monitor)->registry,
        .total_shards = config->cluster.total_shards,
        .completed = loop_complete_request,
        .ctx = gateway,
    };
    gateway_load_open(&load, &gateway->load);

    struct admin_proxy_options proxy = {
        .authorizer = gateway->authorizer,
        .calls = gateway->calls,
        .gossip_client = gateway->gossip_client,
        .timeout_us = ADMIN_TIMEOUT_US,
        .random_seed = ~context->env->random_seed,
        .completed = loop_complete_request,
        .ctx = gateway,
    };
    admin_proxy_open(&proxy, &gateway->admin);

    /* The proxies must not generate the same tokens. */
    proxy.random_seed++;
    problem_queries_open(&proxy, gateway->monitor, &context->env->clock, &gateway->problem_queries);
    proxy.random_seed++;
    proxy.completed = keyspace_change_handle_record;
    admin_proxy_open(&proxy, &gateway->etcd_calls.admin);

    *out_role = gateway;
    return NK_OK;
}

/* ---- Events ---- */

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

static void apply_cluster_state(struct gateway *gateway)
{
    const struct nk_cluster *cluster = nk_gossip_client_cluster(gateway->gossip_client);
    gateway->generation = nk_gossip_client_generation(gateway->gossip_client);
    gateway_dispatcher_update_cluster(gateway->dispatcher, cluster, gateway_now_us(gateway));
    cluster_watches_publish(gateway->cluster_watches, cluster);
    publish_processes(gateway, cluster);
    health_monitor_update_bootstrap(gateway->monitor, cluster);
    nk_gauge_set(&gateway->metrics.epoch, (int64_t)nk_cluster_epoch(cluster));

    /* Probe immediately, because the change may affect the availability of shard 0. */
    gateway->poller.probe_due_us = 0;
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

/* Announces the authorities in tls.client_ca_file, so that the admin process can bind new users to
 * them. Nothing is announced while version 0.12.0 may run, because its gossip process would spread
 * the record without these fields. */
static void announce_client_ca(struct gateway *gateway)
{
    const struct nk_cluster_member *current = nk_gossip_client_self(gateway->gossip_client);
    struct nk_authority_set file =
        gateway->trust != NULL ? nk_trust_file(gateway->trust) : (struct nk_authority_set){0};
    if (!current->has_client_ca_digest ||
        memcmp(current->client_ca_digest, file.digest, sizeof file.digest) != 0) {
        struct nk_cluster_member self = *current;
        self.has_client_ca_digest = true;
        self.client_ca_count = file.count;
        memcpy(self.client_ca_digest, file.digest, sizeof file.digest);
        nk_gossip_client_set_self(gateway->gossip_client, &self);
    }
}

static void review_users(struct gateway *gateway, uint32_t cluster_version)
{
    if (nk_schema_has(cluster_version, NK_SCHEMA_ISSUERS)) {
        announce_client_ca(gateway);
    }
    struct gateway_pending_users pending =
        gateway_user_table_count_pending(gateway_authorizer_table(gateway->authorizer));
    health_monitor_set_pending_users(gateway->monitor, pending.unbound, pending.unconfirmed);
}

static bool is_grpc_port_healthy(struct gateway *gateway, uint64_t now)
{
    uint64_t last_heartbeat_us =
        atomic_load_explicit(&gateway->port_heartbeat_us, memory_order_relaxed);
    return last_heartbeat_us == 0 || now < last_heartbeat_us + PORT_HEARTBEAT_TIMEOUT_US;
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
            !gateway_dispatcher_receive(gateway->dispatcher, from, message,
                                        gateway_now_us(gateway))) {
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

/* The key watches of all users share their feeds, so they take their turns as one tenant. */
static void tick_key_watches(struct gateway_step *step)
{
    struct gateway *gateway = NK_CONTAINER_OF(step, struct gateway, key_watches_step);
    key_watches_tick(gateway->key_watches, gateway_now_us(gateway));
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
    loop_resume_waiters(gateway);
    loop_drain_queues(gateway);
    loop_end_reclaimed_watches(gateway);
    next_us = nk_min_u64(next_us, first_deadline_us(&gateway->waiting_requests));
    next_us = nk_min_u64(next_us, first_deadline_us(&gateway->waiting_watches));
    uint64_t now = gateway_now_us(gateway);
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
        loop_reauthorize_watches(gateway);
    }
    if (stopping && now >= gateway->drain_deadline_us) {
        gateway_dispatcher_abort_all(gateway->dispatcher);
    } else if (!stopping && health_poller_probe(&gateway->poller, now)) {
        atomic_fetch_add(&gateway->submitted_count, 1);
    }
    gateway_scans_tick(gateway->scans, now);
    gateway_scheduler_add(&gateway->scheduler, &gateway->key_watches_step, NK_USER_ID_ANONYMOUS,
                          tick_key_watches);
    keyspace_client_tick(&gateway->keyspace_client);
    etcd_watches_tick(gateway->etcd_watches, now);
    (void)gateway_scheduler_run(&gateway->scheduler, SIZE_MAX, now + STEPS_US);
    now = gateway_now_us(gateway);
    next_us = nk_min_u64(next_us, nk_calls_tick(gateway->calls));
    next_us = nk_min_u64(next_us, lock_waits_tick(gateway->lock_waits));
    next_us = nk_min_u64(next_us, loop_send_heartbeats(gateway, now));
    uint32_t version = nk_cluster_version(nk_gossip_client_cluster(gateway->gossip_client));
    next_us = nk_min_u64(next_us, usage_meter_tick(gateway->usage_meter, version, now));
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
        health_poller_record_route_change(&gateway->poller, now);
        size_t reachable = health_monitor_update_routes(
            gateway->monitor, nk_gossip_client_cluster(gateway->gossip_client), router);
        nk_gauge_set(&gateway->metrics.shardhosts, (int64_t)reachable);
    }
    announce_expirations(gateway);
    review_users(gateway, version);
    health_monitor_set_congestion(gateway->monitor, rpc_stats->congestion_us);
    health_monitor_set_port_healthy(gateway->monitor, is_grpc_port_healthy(gateway, now));
    health_monitor_publish(gateway->monitor, nk_gossip_client_registered(gateway->gossip_client),
                           now);
    next_us = nk_min_u64(next_us, ok_to_stop_tick(gateway->ok_to_stop, now));
    if (!stopping) {
        next_us = nk_min_u64(next_us, health_poller_tick(&gateway->poller, now));
    }
    nk_gauge_set(&gateway->metrics.inflight_requests,
                 (int64_t)gateway_dispatcher_inflight_count(gateway->dispatcher));
    nk_gauge_set(&gateway->metrics.relayed, rpc_stats->relayed_count);
    nk_gauge_set(&gateway->metrics.watches,
                 (int64_t)cluster_watches_count(gateway->cluster_watches));
    nk_gauge_set(&gateway->metrics.waiting_for_users,
                 (int64_t)(gateway->waiting_requests.count + gateway->waiting_watches.count));
    return gateway_scheduler_is_idle(&gateway->scheduler)
               ? nk_min_u64(next_us, now + HEARTBEAT_INTERVAL_US)
               : now;
}

/* ---- Shutdown ---- */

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
    gateway->drain_deadline_us = gateway_now_us(gateway) + DRAIN_TIMEOUT_US;
    health_monitor_stop(gateway->monitor);
    gateway->keyspace_client.is_stopping = true;
    gateway_dispatcher_stop(gateway->dispatcher);
    loop_resume_waiters(gateway);
    (void)gateway_scheduler_run(&gateway->scheduler, SIZE_MAX, UINT64_MAX);
    loop_terminate_all_watches(gateway);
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
    while (!gateway_stopped(gateway) || !gateway_scheduler_is_idle(&gateway->scheduler)) {
        loop_drain_queues(gateway);
        gateway_scans_tick(gateway->scans, gateway_now_us(gateway));
        keyspace_client_tick(&gateway->keyspace_client);
        (void)gateway_scheduler_run(&gateway->scheduler, SIZE_MAX, UINT64_MAX);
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
    usage_meter_close(&gateway->usage_meter);
    gateway_batches_close(&gateway->batches);
    gateway_scheduler_deinit(&gateway->scheduler);
    gateway_deadlines_deinit(&gateway->deadlines);
    rate_limit_deinit(&gateway->rate_limit);
    ok_to_stop_close(&gateway->ok_to_stop);
    gateway_load_close(&gateway->load);
    problem_queries_close(&gateway->problem_queries);
    health_monitor_close(&gateway->monitor);
    nk_calls_close(&gateway->calls);
    admin_proxy_close(&gateway->admin);
    admin_proxy_close(&gateway->etcd_calls.admin);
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
