/* Write path (services/gateway/README.md): loop.c -> this file -> common/rpc/rpc_client.c.
 * Replies return through `rpc_handler`, and leave through the `completed` callback, which is
 * loop_complete_request in loop.c. */

#include "services/gateway/routing/dispatcher.h"

#include <inttypes.h>
#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/arena.h"
#include "common/base/assert.h"
#include "common/base/limits.h"
#include "common/base/prng.h"
#include "common/base/round_trip.h"
#include "common/service/copy_string.h"
#include "services/gateway/request/status.h"
#include "services/gateway/routing/inflight.h"
#include "services/gateway/routing/retry_policy.h"

/* Limits the memory for one decoded request. */
#define ARENA_BYTES_MAX       (2 * NK_FRAME_BYTES_MAX)
#define ARENA_CHUNK_BYTES     ((size_t)(64 * NK_KIB))

/* An election or a new connection completes within this many round trips. */
#define RECOVERY_ROUND_TRIPS  10

/* The default deadline is extended by this many round trips. On an idle connection, TCP slow start
 * takes about eight round trips to deliver the largest value to the leader, and another eight to
 * deliver it to the followers. Only the round-trip time in excess of NK_LAN_ROUND_TRIP_US is
 * counted. */
#define DEADLINE_ROUND_TRIPS  16

/* The longest time for which a write is retried. It is limited because a shard retains the write's
 * idempotency record at least until the deadline. */
#define WRITE_TIMEOUT_US_MAX  (600 * NK_US_PER_SEC)

/* An upper bound on the size of a GetResponse, excluding its value. */
#define GET_OVERHEAD_BYTES    ((size_t)128)

/* The lowest response limit of one part of a batch or scan, which the charge of the part covers. */
#define PART_BYTES_MIN        ((size_t)256)

/* The backoff of a read for whose response the shardhost had no memory. Each attempt reads the
 * values again, so the delay is longer than that of other retries. */
#define WITHHELD_RETRY_US_MIN (10 * NK_US_PER_MS)
#define WITHHELD_RETRY_US_MAX (1000 * NK_US_PER_MS)

typedef Norikv__Internal__V1__ShardReplies shard_replies;
typedef Norikv__Internal__V1__ShardReply shard_reply;

struct gateway_dispatcher {
    struct gateway_dispatcher_options options;
    struct gateway_router *router;
    struct gateway_inflight inflight;

    /* The RPC client identifies its targets by the router's node numbers. */
    struct nk_rpc_client *rpc;

    /* Holds the most recently decoded request. */
    struct nk_arena arena;

    /* The operations of the most recently validated transaction. */
    struct gateway_txn txn;

    /* Generates the IDs of internal errors, and the tokens of administrative calls. */
    struct nk_prng prng;

    /* The time that was passed to the most recent call. */
    uint64_t now_us;
    struct nk_counter retries;
    struct nk_counter losses;

    /* These flags record the changes caused by the frame that is currently being processed. */
    bool node_reconnected;
    bool leaders_announced;

    /* The time at which a node last became reachable. */
    uint64_t reconnected_us;

    /* The time of the earliest leader change for which outstanding requests have not been
     * redirected yet, or 0 if there is no such change. */
    uint64_t leader_changed_us;
    bool stopping;
};

static enum nk_err admit_request(struct gateway_dispatcher *dispatcher,
                                 struct gateway_request *request, struct nk_text *text);
static enum nk_err add_entry(struct gateway_dispatcher *dispatcher, struct gateway_request *request,
                             bool is_cleanup, struct nk_text *text,
                             struct gateway_entry **out_entry);
static void start_entry(struct gateway_dispatcher *dispatcher, struct gateway_entry *entry);
static void dispatch_entry(struct gateway_dispatcher *dispatcher, struct gateway_entry *entry);
static void schedule_retry(struct gateway_dispatcher *dispatcher, struct gateway_entry *entry);
static void limit_response(struct gateway_entry *entry);
static void release_output(struct gateway_entry *entry);
static void resume_granted_reads(struct gateway_dispatcher *dispatcher);
static void complete_or_retry(struct gateway_dispatcher *dispatcher, struct gateway_entry *entry,
                              const shard_reply *reply);
static void retry_entry(struct gateway_dispatcher *dispatcher, struct gateway_entry *entry,
                        bool immediately);
static void resume_waiting_requests(struct gateway_dispatcher *dispatcher, bool all);
static void redirect_from_former_leader(void *ctx, struct nk_rpc_request *request);
static void handle_rpc_failure(void *ctx, struct nk_rpc_request *request,
                               enum nk_rpc_failure failure);
static void expire_entry(struct gateway_dispatcher *dispatcher, struct gateway_entry *entry);
static void fail_unsent(struct gateway_dispatcher *dispatcher, struct gateway_entry *entry);
static void complete_entry(struct gateway_dispatcher *dispatcher, struct gateway_entry *entry,
                           enum nk_err err, const char *message);
static void set_result(struct gateway_dispatcher *dispatcher, struct gateway_request *request,
                       enum nk_err err, const char *message);
static bool is_for_one_node(const struct gateway_entry *entry);
static bool is_write(const struct gateway_entry *entry);
static struct gateway_retry_state retry_state_of(const struct gateway_dispatcher *dispatcher,
                                                 const struct gateway_entry *entry);
static void set_leader_hint(struct gateway_dispatcher *dispatcher, struct gateway_entry *entry);

static const char unknown_outcome_text[] =
    "timed out waiting for the write to commit; it may still be applied";
static const char link_lost_text[] =
    "lost the connection to the shardhost; the write may have been applied";
static const char no_quorum_text[] =
    "a majority of the replicas of the key's shard cannot be reached; the request was not executed";
static const char unreachable_text[] = "the shardhost cannot be reached";
static const char stopping_text[] = GATEWAY_NOT_EXECUTED_TEXT;

static struct gateway_entry *entry_of(struct nk_rpc_request *request)
{
    return NK_CONTAINER_OF(request, struct gateway_entry, rpc);
}

/* Returns the client's request that contains the entry. */
static struct gateway_request *client_request_of(const struct gateway_entry *entry)
{
    return entry->internal != NULL && entry->internal->parent != NULL ? entry->internal->parent
                                                                      : entry->request;
}

static void handle_rpc_reply(void *ctx, uint32_t, const struct nk_rpc_link *link,
                             const shard_reply *reply)
{
    struct gateway_dispatcher *dispatcher = ctx;

    /* Ignore a late reply to a request that has completed or was sent to another shardhost. Such
     * replies are expected and do not count as invalid. */
    struct gateway_entry *entry = gateway_inflight_find(&dispatcher->inflight, reply->id);
    if (entry != NULL && entry->rpc.state == NK_RPC_SENT && entry->rpc.link == link) {
        complete_or_retry(dispatcher, entry, reply);
    }
}

static void handle_reachability(void *ctx, uint32_t node, bool reachable)
{
    struct gateway_dispatcher *dispatcher = ctx;
    if (reachable && !gateway_router_node(dispatcher->router, node)->reachable) {
        dispatcher->node_reconnected = true;
        dispatcher->reconnected_us = dispatcher->now_us;
    }
    gateway_router_set_reachable(dispatcher->router, node, reachable);
    gateway_router_set_resuming(dispatcher->router, node,
                                nk_rpc_target_is_resuming(dispatcher->rpc, node));
}

static void handle_leaders(void *ctx, uint32_t node, const shard_replies *frame, bool complete)
{
    struct gateway_dispatcher *dispatcher = ctx;
    if (complete) {
        gateway_router_clear_leaders(dispatcher->router, node);
    }
    for (size_t i = 0; i < frame->n_led_shard; i++) {
        gateway_router_set_leader(dispatcher->router, node, frame->led_shard[i],
                                  frame->led_term[i]);
    }
    dispatcher->leaders_announced = frame->n_led_shard > 0;
    if (dispatcher->leaders_announced && dispatcher->leader_changed_us == 0) {
        dispatcher->leader_changed_us = dispatcher->now_us;
    }
}

static void handle_positions(void *ctx, uint32_t node, struct nk_bytes message,
                             uint64_t round_trip_us)
{
    struct gateway_dispatcher *dispatcher = ctx;
    if (round_trip_us != UINT64_MAX) {
        gateway_router_record_round_trip(dispatcher->router, node, round_trip_us);
    }
    dispatcher->options.positions(dispatcher->options.ctx,
                                  gateway_router_node(dispatcher->router, node)->node_id, message);
}

static const struct nk_rpc_handler rpc_handler = {
    .reply = handle_rpc_reply,
    .failed = handle_rpc_failure,
    .reachable = handle_reachability,
    .leaders = handle_leaders,
    .positions = handle_positions,
};

void gateway_dispatcher_open(const struct gateway_dispatcher_options *options,
                             struct gateway_dispatcher **out_dispatcher)
{
    struct gateway_dispatcher *dispatcher = nk_alloc_zero(1, sizeof *dispatcher);
    dispatcher->options = *options;
    gateway_router_open(options->node_id, options->total_shards, &dispatcher->router);
    gateway_inflight_init(&dispatcher->inflight);
    nk_rpc_open(options->env, options->timeouts, &rpc_handler, dispatcher, &dispatcher->rpc);
    nk_arena_init(&dispatcher->arena, ARENA_CHUNK_BYTES, ARENA_BYTES_MAX);
    nk_prng_init(&dispatcher->prng, options->env->random_seed);
    nk_registry_counter(options->metrics, "gateway_retries_total",
                        "Total number of request retries.", &dispatcher->retries);
    nk_registry_counter(options->metrics, "gateway_shardhosts_lost_total",
                        "Total number of times that the connection to a shardhost was lost because "
                        "of a timeout, a restart or a missing frame.",
                        &dispatcher->losses);
    *out_dispatcher = dispatcher;
}

void gateway_dispatcher_close(struct gateway_dispatcher **dispatcher)
{
    if (*dispatcher == NULL) {
        return;
    }
    gateway_dispatcher_stop(*dispatcher);
    gateway_dispatcher_abort_all(*dispatcher);
    nk_rpc_close(&(*dispatcher)->rpc);
    gateway_inflight_deinit(&(*dispatcher)->inflight);
    gateway_router_close(&(*dispatcher)->router);
    nk_arena_deinit(&(*dispatcher)->arena);
    nk_free(*dispatcher);
    *dispatcher = NULL;
}

const struct gateway_router *gateway_dispatcher_router(const struct gateway_dispatcher *dispatcher)
{
    return dispatcher->router;
}

const struct nk_rpc_client *gateway_dispatcher_rpc(const struct gateway_dispatcher *dispatcher)
{
    return dispatcher->rpc;
}

size_t gateway_dispatcher_inflight_count(const struct gateway_dispatcher *dispatcher)
{
    return dispatcher->inflight.count;
}

void gateway_dispatcher_request_positions(struct gateway_dispatcher *dispatcher, uint32_t node,
                                          struct nk_bytes message, uint64_t now_us)
{
    nk_rpc_request_positions(dispatcher->rpc, node, message, now_us);
}

void gateway_dispatcher_accept(struct gateway_dispatcher *dispatcher,
                               struct gateway_request *request, uint64_t now_us)
{
    dispatcher->now_us = now_us;
    char memory[GATEWAY_TEXT_BYTES_MAX];
    struct nk_text text;
    nk_text_init(&text, memory, sizeof memory);
    enum nk_err err = admit_request(dispatcher, request, &text);
    if (err != NK_OK) {
        set_result(dispatcher, request, err, memory);
        dispatcher->options.completed(dispatcher->options.ctx, request);
    }
}

void gateway_dispatcher_submit(struct gateway_dispatcher *dispatcher,
                               struct gateway_internal_request *internal, uint64_t now_us)
{
    dispatcher->now_us = now_us;
    char memory[GATEWAY_TEXT_BYTES_MAX];
    struct nk_text text;
    nk_text_init(&text, memory, sizeof memory);
    struct gateway_entry *entry = NULL;
    enum nk_err err =
        add_entry(dispatcher, &internal->request, internal->is_cleanup, &text, &entry);
    if (err != NK_OK) {
        set_result(dispatcher, &internal->request, err, memory);
        internal->request.done(&internal->request);
        return;
    }
    entry->internal = internal;
    entry->rpc.shard = internal->shard;
    entry->response_bytes_max = internal->response_bytes_max;
    entry->rpc.response_bytes_max = internal->response_bytes_max;
    if (internal->destination == GATEWAY_TO_KEY) {
        entry->rpc.shard = gateway_router_shard_of_key(dispatcher->router, internal->key);
    }
    entry->has_idempotency_key = internal->has_idempotency_key;
    entry->any_replica = internal->any_replica;
    NK_ASSERT(!is_write(entry) || (!is_for_one_node(entry) && internal->response_bytes_max == 0));
    start_entry(dispatcher, entry);
}

void gateway_dispatcher_cancel(struct gateway_dispatcher *dispatcher,
                               struct gateway_request *request)
{
    struct gateway_entry *entry = request->entry;
    if (entry != NULL) {
        nk_rpc_cancel(dispatcher->rpc, &entry->rpc);
        release_output(entry);
        gateway_inflight_remove(&dispatcher->inflight, entry);
    }
}

void gateway_dispatcher_stop_retrying(struct gateway_dispatcher *dispatcher,
                                      struct gateway_internal_request *internal)
{
    struct gateway_entry *entry = internal->request.entry;
    internal->is_last_attempt = true;
    if (entry != NULL && entry->rpc.state != NK_RPC_SENT) {
        nk_rpc_cancel(dispatcher->rpc, &entry->rpc);
        fail_unsent(dispatcher, entry);
    }
}

static bool is_last_attempt(const struct gateway_entry *entry)
{
    return entry->internal != NULL && entry->internal->is_last_attempt;
}

void gateway_dispatcher_update_cluster(struct gateway_dispatcher *dispatcher,
                                       const struct nk_cluster *cluster, uint64_t now_us)
{
    dispatcher->now_us = now_us;
    gateway_router_update(dispatcher->router, cluster);
    for (uint32_t i = 0; i < gateway_router_node_count(dispatcher->router); i++) {
        const struct gateway_node *node = gateway_router_node(dispatcher->router, i);
        struct nk_rpc_endpoint endpoint = {
            .node_id = node->node_id,
            .address = node->listed || node->reachable ? node->bus_address : "",
            .state = node->state,
        };
        nk_rpc_set_target(dispatcher->rpc, i, &endpoint, now_us);
    }
    resume_waiting_requests(dispatcher, true);
}

bool gateway_dispatcher_receive(struct gateway_dispatcher *dispatcher, nk_peer from,
                                struct nk_bytes message, uint64_t now_us)
{
    dispatcher->now_us = now_us;
    dispatcher->node_reconnected = false;
    dispatcher->leaders_announced = false;
    bool decoded = nk_rpc_receive(dispatcher->rpc, from, message, now_us);
    if (dispatcher->node_reconnected || dispatcher->leaders_announced) {
        resume_waiting_requests(dispatcher, dispatcher->node_reconnected);
    }
    return decoded;
}

uint64_t gateway_dispatcher_default_timeout_us(const struct gateway_dispatcher *dispatcher)
{
    uint64_t round_trip_us =
        nk_max_u64(nk_rpc_stats(dispatcher->rpc)->remote_round_trip_us, NK_LAN_ROUND_TRIP_US);
    return dispatcher->options.request_timeout_us +
           DEADLINE_ROUND_TRIPS * (round_trip_us - NK_LAN_ROUND_TRIP_US);
}

/* Extends a probe's deadline to the client request timeout if the probe may be queued behind large
 * messages, because the shard is then slow rather than unavailable. Returns true if the deadline
 * was extended. */
static bool extend_queued_probe(struct gateway_dispatcher *dispatcher, struct gateway_entry *entry)
{
    uint64_t deadline_us = entry->accepted_us + dispatcher->options.request_timeout_us;
    if (entry->request->op != GATEWAY_OP_PROBE || entry->rpc.state != NK_RPC_SENT ||
        nk_rpc_stats(dispatcher->rpc)->congestion_us == 0 || deadline_us <= dispatcher->now_us) {
        return false;
    }
    gateway_inflight_set_deadline(&dispatcher->inflight, entry, deadline_us);
    return true;
}

/* Returns when to redirect the requests that former leaders have not responded to, or UINT64_MAX.
 * A healthy former leader responds as soon as it receives its successor's commit index, which takes
 * longer on a slow network. */
static uint64_t redirect_due_us(const struct gateway_dispatcher *dispatcher)
{
    if (dispatcher->leader_changed_us == 0) {
        return UINT64_MAX;
    }
    uint64_t silent_us = dispatcher->options.timeouts.silent_us;
    uint64_t network_us = 2 * nk_rpc_longest_round_trip_us(dispatcher->rpc) +
                          nk_rpc_stats(dispatcher->rpc)->congestion_us;
    return dispatcher->leader_changed_us + nk_min_u64(silent_us / 3 + network_us, silent_us);
}

uint64_t gateway_dispatcher_tick(struct gateway_dispatcher *dispatcher, uint64_t now_us)
{
    dispatcher->now_us = now_us;
    uint64_t next_check_us = nk_rpc_check(dispatcher->rpc, now_us);
    nk_counter_add(&dispatcher->losses,
                   nk_rpc_stats(dispatcher->rpc)->losses - nk_counter_get(&dispatcher->losses));
    if (now_us >= redirect_due_us(dispatcher)) {
        dispatcher->leader_changed_us = 0;
        nk_rpc_for_each(dispatcher->rpc, NK_RPC_SENT, redirect_from_former_leader);
    }
    struct gateway_entry *entry = NULL;
    while ((entry = gateway_inflight_expired(&dispatcher->inflight, now_us)) != NULL) {
        if (!extend_queued_probe(dispatcher, entry)) {
            expire_entry(dispatcher, entry);
        }
    }
    while ((entry = gateway_inflight_due(&dispatcher->inflight, now_us)) != NULL) {
        dispatch_entry(dispatcher, entry);
    }
    resume_granted_reads(dispatcher);
    nk_rpc_flush(dispatcher->rpc, now_us);
    if (dispatcher->inflight.count > 0) {
        next_check_us = nk_min_u64(next_check_us, redirect_due_us(dispatcher));
    }
    return nk_min_u64(gateway_inflight_next_us(&dispatcher->inflight), next_check_us);
}

static void fail_queued(void *ctx, struct nk_rpc_request *request)
{
    fail_unsent(ctx, entry_of(request));
}

void gateway_dispatcher_stop(struct gateway_dispatcher *dispatcher)
{
    dispatcher->stopping = true;
    struct gateway_entry *entry = NULL;
    while ((entry = gateway_inflight_due(&dispatcher->inflight, UINT64_MAX)) != NULL) {
        fail_unsent(dispatcher, entry);
    }
    for (uint32_t slot = 0; slot < dispatcher->inflight.slot_count; slot++) {
        entry = gateway_inflight_at(&dispatcher->inflight, slot);
        if (entry != NULL && nk_list_linked(&entry->place)) {
            fail_unsent(dispatcher, entry);
        }
    }
    nk_rpc_for_each(dispatcher->rpc, NK_RPC_QUEUED, fail_queued);
}

void gateway_dispatcher_abort_all(struct gateway_dispatcher *dispatcher)
{
    struct gateway_entry *entry = NULL;
    while ((entry = gateway_inflight_expired(&dispatcher->inflight, UINT64_MAX)) != NULL) {
        expire_entry(dispatcher, entry);
    }
}

void gateway_dispatcher_reject_stopping(struct gateway_request *request)
{
    gateway_request_set_error(request, NK_UNAVAILABLE, stopping_text);
}

void gateway_dispatcher_fault(struct gateway_dispatcher *dispatcher, enum nk_err err,
                              const char *detail, struct nk_text *text)
{
    char id[17];
    (void)snprintf(id, sizeof id, "%016" PRIx64, nk_prng_next(&dispatcher->prng));
    nk_text_printf(text, "internal error, id %s", id);
    nk_log_error(&dispatcher->options.env->log, "gateway.dispatcher",
                 "request failed with an internal error", NK_LOG_TEXT("id", id),
                 NK_LOG_TEXT("err", nk_err_name(err)), NK_LOG_TEXT("detail", detail));
}

/* Validates a request and selects its shard, as its row in the operation table specifies. */
static enum nk_err validate_and_route(struct gateway_dispatcher *dispatcher,
                                      const struct gateway_request *request,
                                      struct gateway_validated_request *out_checked,
                                      uint32_t *out_shard, struct nk_text *text)
{
    const struct gateway_operation *operation = gateway_operation_of(request->op);
    uint32_t total_shards = dispatcher->options.total_shards;
    uint32_t named_shard = 0;
    enum nk_err err = NK_OK;
    switch (operation->validation) {
    case GATEWAY_VALIDATE_NONE:
        break;
    case GATEWAY_VALIDATE_KEY_VALUE:
        err = gateway_validate_key_value(request->op, request->message, &dispatcher->options.limits,
                                         out_checked, text);
        break;
    case GATEWAY_VALIDATE_TXN:
        err = gateway_validate_txn(request->message, &dispatcher->options.limits, out_checked,
                                   &dispatcher->txn, text);
        break;
    case GATEWAY_VALIDATE_TRANSFER:
        nk_arena_reset(&dispatcher->arena);
        err = gateway_validate_transfer(request->message, total_shards, &dispatcher->arena,
                                        &named_shard, text);
        break;
    case GATEWAY_VALIDATE_ACCEPT:
        nk_arena_reset(&dispatcher->arena);
        err = gateway_validate_accept(request->message, total_shards, &dispatcher->arena,
                                      &named_shard, text);
        break;
    case GATEWAY_VALIDATE_ANY_SHARD:
        err = gateway_validate_any_shard(request->message, total_shards, &named_shard, text);
        break;
    case GATEWAY_VALIDATE_NODE:
        err = gateway_validate_node(request->message, text);
        break;
    }
    if (err != NK_OK) {
        return err;
    }
    switch (operation->routing) {
    case GATEWAY_ROUTE_NONE:
        NK_ASSERT(!"a dispatched operation must specify its routing");
        break;
    case GATEWAY_ROUTE_KEY:
        *out_shard = gateway_router_shard_of_key(dispatcher->router, out_checked->key);
        break;
    case GATEWAY_ROUTE_SHARD:
        *out_shard = named_shard;
        break;
    case GATEWAY_ROUTE_ANY:
        *out_shard = gateway_router_any_shard_with_leader(dispatcher->router);
        break;
    }
    return NK_OK;
}

/* Authorizes and validates a request, adds it to the in-flight table and dispatches it. On failure,
 * appends the reason to `text`. Key-value requests are authorized after validation, because their
 * permission depends on the key. */
static enum nk_err admit_request(struct gateway_dispatcher *dispatcher,
                                 struct gateway_request *request, struct nk_text *text)
{
    struct gateway_validated_request checked = {0};
    uint32_t shard = 0;
    struct gateway_authorizer *authorizer = dispatcher->options.authorizer;
    bool needs_authorization = authorizer != NULL && request->op != GATEWAY_OP_PROBE;
    bool is_admin = gateway_op_is_admin(request->op);
    enum nk_err err = NK_OK;
    if (needs_authorization && is_admin) {
        err = gateway_authorizer_check_admin(authorizer, request, text);
    }
    if (err == NK_OK) {
        err = validate_and_route(dispatcher, request, &checked, &shard, text);
    }
    bool is_txn = request->op == GATEWAY_OP_TXN;
    if (err == NK_OK && needs_authorization && is_txn) {
        err = gateway_authorizer_check_txn(authorizer, request, &dispatcher->txn,
                                           &checked.idempotency_key, text);
    } else if (err == NK_OK && needs_authorization && !is_admin) {
        err = gateway_authorizer_check_key_value(authorizer, request, checked.key,
                                                 checked.idempotency_key, text);
    }
    struct gateway_entry *entry = NULL;
    if (err == NK_OK) {
        err = add_entry(dispatcher, request, false, text, &entry);
    }
    if (err != NK_OK) {
        return err;
    }

    /* A transaction needs a log entry only to write keys or to store its outcome. */
    if (is_txn && !gateway_txn_writes_keys(&dispatcher->txn) && checked.idempotency_key.size == 0) {
        gateway_entry_set_op(entry, GATEWAY_OP_TXN_READ);
    }
    entry->rpc.shard = shard;
    entry->has_idempotency_key = checked.idempotency_key.size > 0;
    entry->any_replica = checked.any_replica;
    start_entry(dispatcher, entry);
    return NK_OK;
}

/* Adds a request to the in-flight table. On failure, appends the reason to `text`. */
static enum nk_err add_entry(struct gateway_dispatcher *dispatcher, struct gateway_request *request,
                             bool is_cleanup, struct nk_text *text,
                             struct gateway_entry **out_entry)
{
    if (dispatcher->stopping && !is_cleanup) {
        nk_text_add(text, stopping_text);
        return NK_UNAVAILABLE;
    }
    uint64_t deadline_us = request->deadline_us;
    if (deadline_us == UINT64_MAX) {
        deadline_us = dispatcher->now_us + gateway_dispatcher_default_timeout_us(dispatcher);
    }
    if (gateway_operation_of(request->op)->retry == GATEWAY_RETRY_NEEDS_KEY) {
        deadline_us = nk_min_u64(deadline_us, dispatcher->now_us + WRITE_TIMEOUT_US_MAX);
    }
    *out_entry = gateway_inflight_add(&dispatcher->inflight, request, deadline_us);
    (*out_entry)->accepted_us = dispatcher->now_us;
    return NK_OK;
}

/* Returns the tenant in whose queue a request waits for its link. */
static uint64_t tenant_of(const struct gateway_entry *entry)
{
    if (entry->op == GATEWAY_OP_KEYSPACE_READ || entry->op == GATEWAY_OP_KEYSPACE_WRITE ||
        entry->op == GATEWAY_OP_KEYSPACE_POLL) {
        return nk_send_tenant_of(entry->internal->key);
    }
    return client_request_of(entry)->charge != NULL && !gateway_op_is_admin(entry->op)
               ? NK_SEND_TENANT_NATIVE
               : NK_SEND_TENANT_CLUSTER;
}

static void start_entry(struct gateway_dispatcher *dispatcher, struct gateway_entry *entry)
{
    entry->rpc.item.tenant = tenant_of(entry);

    /* Repeating an administrative call is harmless only until another call has reverted it. */
    if (gateway_op_is_admin(entry->request->op) ||
        (entry->internal != NULL && entry->internal->is_administrative)) {
        entry->rpc.token = nk_prng_next(&dispatcher->prng);
    }
    if (entry->rpc.deadline_us <= dispatcher->now_us) {
        expire_entry(dispatcher, entry);
    } else if (!is_for_one_node(entry)) {
        dispatch_entry(dispatcher, entry);
    } else if (gateway_router_node(dispatcher->router, entry->internal->node)->reachable) {
        nk_rpc_enqueue(dispatcher->rpc, entry->internal->node, &entry->rpc);
    } else {
        complete_entry(dispatcher, entry, NK_UNAVAILABLE, unreachable_text);
    }
}

/* Returns the node of gateway_internal_request.preferred_node for as long as the request has to
 * wait for it, and GATEWAY_NODE_NONE otherwise. */
static uint32_t preferred_node_of(const struct gateway_router *router,
                                  const struct gateway_entry *entry)
{
    if (entry->internal == NULL || entry->internal->preferred_node == NULL || entry->redirected) {
        return GATEWAY_NODE_NONE;
    }
    uint32_t number = gateway_router_find(router, entry->internal->preferred_node);
    if (number == GATEWAY_NODE_NONE) {
        return GATEWAY_NODE_NONE;
    }
    const struct gateway_node *node = gateway_router_node(router, number);
    return node->reachable || (node->listed && node->state == NK_MEMBER_ALIVE) ? number
                                                                               : GATEWAY_NODE_NONE;
}

/* Returns the node for the next attempt, or GATEWAY_NODE_NONE if the request has to wait. */
static uint32_t select_target(const struct gateway_router *router,
                              const struct gateway_entry *entry)
{
    uint32_t target = preferred_node_of(router, entry);
    if (target != GATEWAY_NODE_NONE) {
        return gateway_router_node(router, target)->reachable ? target : GATEWAY_NODE_NONE;
    }
    if (entry->any_replica && entry->attempt_count == 0) {
        target = gateway_router_nearest(router, entry->rpc.shard);
    }
    return target != GATEWAY_NODE_NONE
               ? target
               : gateway_router_pick(router, entry->rpc.shard, entry->hint, entry->attempt_count);
}

static void dispatch_entry(struct gateway_dispatcher *dispatcher, struct gateway_entry *entry)
{
    uint32_t target = select_target(dispatcher->router, entry);
    if (target == GATEWAY_NODE_NONE) {
        schedule_retry(dispatcher, entry);
        return;
    }

    /* Clear the hint only if it is being used. A hint for a node that this gateway cannot reach is
     * retained, because the client may be able to reach that node. */
    if (target == entry->hint) {
        entry->hint = GATEWAY_NODE_NONE;
    }
    entry->dispatched_us = dispatcher->now_us;
    gateway_inflight_unschedule(&dispatcher->inflight, entry);
    limit_response(entry);
    nk_rpc_enqueue(dispatcher->rpc, target, &entry->rpc);
}

/* Returns whether to fail a request before its deadline, so that the client has time to try a
 * gateway on the other side of a network partition. The request first waits long enough for an
 * election or a process restart. Requests to a single-replica shard never fail early, because no
 * other gateway could serve them either. */
static bool should_fail_early(const struct gateway_dispatcher *dispatcher,
                              const struct gateway_entry *entry)
{
    if (entry->outcome_unknown ||
        gateway_router_route(dispatcher->router, entry->rpc.shard)->replica_count <= 1 ||
        gateway_router_has_leader(dispatcher->router, entry->rpc.shard) ||
        gateway_router_has_quorum(dispatcher->router, entry->rpc.shard)) {
        return false;
    }
    uint64_t timeout_us = 2 * dispatcher->options.timeouts.broken_us +
                          RECOVERY_ROUND_TRIPS * nk_rpc_longest_round_trip_us(dispatcher->rpc);
    return dispatcher->now_us - entry->accepted_us >= timeout_us;
}

static void schedule_retry(struct gateway_dispatcher *dispatcher, struct gateway_entry *entry)
{
    /* A read of an unavailable shard must not hold memory that other reads could use. */
    release_output(entry);
    entry->withheld_count = 0;
    if (should_fail_early(dispatcher, entry) || is_last_attempt(entry)) {
        complete_entry(dispatcher, entry, NK_NO_QUORUM, no_quorum_text);
        return;
    }
    gateway_inflight_wait(&dispatcher->inflight, entry,
                          dispatcher->now_us + nk_rpc_backoff_us(entry->attempt_count++));
}

/* ---- Memory for responses ----
 *
 * Every read carries a response limit, and the shardhost replies to a larger response with only its
 * size. The first attempt uses a speculative reservation. A withheld read waits until the budget
 * has granted its size. A batch or scan then reserves its largest possible response at once,
 * because incomplete requests would otherwise wait for each other's memory. */

/* Returns the size of the largest response that a read can have, or 0 if the entry is no read. */
static size_t largest_response_bytes(const struct gateway_entry *entry)
{
    switch (entry->op) {
    case GATEWAY_OP_GET:
        return NK_VALUE_BYTES_MAX + GET_OVERHEAD_BYTES;
    case GATEWAY_OP_TXN_READ:
    case GATEWAY_OP_SCAN_SHARDS:
    case GATEWAY_OP_KEYSPACE_READ:
    case GATEWAY_OP_KEYSPACE_POLL:
        return NK_RESPONSE_BYTES_MAX;
    default:
        return 0;
    }
}

static bool has_charged_response(const struct gateway_entry *entry)
{
    return largest_response_bytes(entry) > 0 && client_request_of(entry)->charge != NULL;
}

static size_t part_count_of(const struct gateway_entry *entry)
{
    return entry->internal != NULL ? nk_max_size(entry->internal->part_count, 1) : 1;
}

static size_t largest_total_bytes(const struct gateway_entry *entry)
{
    return nk_min_size(part_count_of(entry) * largest_response_bytes(entry), NK_RESPONSE_BYTES_MAX);
}

static void charge_output(struct gateway_request *request)
{
    const struct gateway_output *output = &request->output;
    if (output->state != OUTPUT_WAITING) {
        nk_charge_set_output(request->charge,
                             nk_max_size(output->reserved_bytes, output->held_bytes));
    }
}

void gateway_dispatcher_hold_result(struct gateway_request *request, size_t bytes)
{
    request->output.held_bytes += bytes;
    if (request->output.held_bytes > request->output.reserved_bytes) {
        charge_output(request);
    }
}

/* Sets the response limit of the next attempt. The first read of a request reserves memory. */
static void limit_response(struct gateway_entry *entry)
{
    entry->rpc.response_bytes_max = entry->response_bytes_max;
    if (!has_charged_response(entry)) {
        return;
    }
    struct gateway_request *request = client_request_of(entry);
    struct gateway_output *output = &request->output;
    if (output->read_count == 0) {
        nk_list_init(&output->waiting);
        output->reserved_bytes =
            output->held_bytes + nk_charge_speculate(request->charge, largest_total_bytes(entry));
    }
    output->read_count += !entry->holds_output;
    entry->holds_output = true;
    size_t bytes = nk_max_size(output->state != OUTPUT_WAITING ? output->reserved_bytes : 0,
                               GATEWAY_SMALL_RESPONSE_BYTES) /
                   part_count_of(entry);
    bytes = nk_max_size(nk_max_size(bytes, PART_BYTES_MIN), entry->reserved_bytes);
    if (entry->response_bytes_max == 0 || bytes < entry->response_bytes_max) {
        entry->rpc.response_bytes_max = (uint32_t)nk_min_size(bytes, largest_response_bytes(entry));
    }
}

/* Ends a read's use of its request's reservation. The last read returns the reservation. */
static void release_output(struct gateway_entry *entry)
{
    struct gateway_request *request = client_request_of(entry);
    nk_list_remove(&entry->place);
    if (entry->holds_output && --request->output.read_count == 0) {
        request->output = (struct gateway_output){.held_bytes = request->output.held_bytes};
        charge_output(request);
    }
    entry->holds_output = false;
    entry->reserved_bytes = 0;
}

static void wake_event_loop(void *dispatcher)
{
    nk_worker_wake(&((struct gateway_dispatcher *)dispatcher)->options.env->worker);
}

/* Repeats a withheld read as soon as there is memory for a response of `bytes`. */
static void reserve_output(struct gateway_dispatcher *dispatcher, struct gateway_entry *entry,
                           size_t bytes)
{
    struct gateway_request *request = client_request_of(entry);
    struct gateway_output *output = &request->output;

    /* Reserve a margin, because a response that keeps growing would never fit otherwise. */
    entry->reserved_bytes = (uint32_t)nk_min_size(bytes + bytes / 8, largest_response_bytes(entry));
    size_t wanted_bytes =
        part_count_of(entry) > 1 ? largest_total_bytes(entry) : entry->reserved_bytes;
    nk_rpc_detach(&entry->rpc);
    if (output->state != OUTPUT_WAITING && output->reserved_bytes >= wanted_bytes) {
        dispatch_entry(dispatcher, entry);
        return;
    }
    nk_list_append(&output->waiting, &entry->place);
    if (output->state != OUTPUT_WAITING) {
        /* A speculative reservation is kept only while other reads may need it. */
        output->reserved_bytes = output->read_count > 1 ? output->reserved_bytes : 0;
        charge_output(request);
        size_t charged_bytes = nk_max_size(output->reserved_bytes, output->held_bytes);
        output->state = OUTPUT_WAITING;
        output->reserved_bytes = wanted_bytes;
        output->waiting_since_us = dispatcher->now_us;
        nk_charge_await_output(request->charge,
                               wanted_bytes - nk_min_size(charged_bytes, wanted_bytes), request,
                               (struct nk_waker){wake_event_loop, dispatcher});
    }
}

static void resume_granted_reads(struct gateway_dispatcher *dispatcher)
{
    struct gateway_request *request;
    while ((request = nk_budget_grant_output(dispatcher->options.budget)) != NULL) {
        request->output.state = OUTPUT_RESERVED;
        request->memory_wait_us += dispatcher->now_us - request->output.waiting_since_us;

        /* Dispatching the last read can complete and free the request. */
        struct nk_list *waiting = &request->output.waiting;
        for (bool is_last = nk_list_empty(waiting); !is_last;) {
            struct gateway_entry *entry = NK_LIST_FIRST(struct gateway_entry, waiting, place);
            nk_list_remove(&entry->place);
            is_last = nk_list_empty(waiting);
            dispatch_entry(dispatcher, entry);
        }
    }
}

/* Repeats a read whose response was withheld, if the owner allows a response of that size. Returns
 * false if the request has failed. */
static bool fetch_withheld_response(struct gateway_dispatcher *dispatcher,
                                    struct gateway_entry *entry, const shard_reply *reply)
{
    struct gateway_internal_request *internal = entry->internal;
    uint32_t bytes = reply->withheld_bytes;
    if (entry->rpc.response_bytes_max == 0 || bytes == 0) {
        return false;
    }
    if (bytes <= entry->rpc.response_bytes_max) {
        /* The reply belongs to an earlier attempt, which had a lower limit. */
        return true;
    }
    if (entry->response_bytes_max != 0 && bytes > entry->response_bytes_max) {
        if (internal->allow_response == NULL || !internal->allow_response(internal, bytes)) {
            return false;
        }
        entry->response_bytes_max = bytes;
    }
    if (entry->holds_output && largest_response_bytes(entry) <= entry->rpc.response_bytes_max) {
        return false;
    }
    if (dispatcher->stopping) {
        fail_unsent(dispatcher, entry);
    } else if (entry->holds_output) {
        reserve_output(dispatcher, entry, bytes);
    } else {
        entry->rpc.response_bytes_max = bytes;
        start_entry(dispatcher, entry);
    }
    return true;
}

/* Repeats a read after a backoff, because the shardhost had no memory for its response. The read
 * keeps its reservation, so the budget also limits the number of such reads. */
static void await_shardhost_memory(struct gateway_dispatcher *dispatcher,
                                   struct gateway_entry *entry)
{
    if (dispatcher->stopping) {
        fail_unsent(dispatcher, entry);
        return;
    }
    uint64_t delay_us = nk_backoff_jittered(WITHHELD_RETRY_US_MIN, WITHHELD_RETRY_US_MAX,
                                            entry->withheld_count++, &dispatcher->prng);
    client_request_of(entry)->memory_wait_us += delay_us;
    gateway_inflight_wait(&dispatcher->inflight, entry, dispatcher->now_us + delay_us);
}

/* ---- Replies and retries ---- */

/* Returns whether to retry an attempt that a shardhost or its send queue has rejected as an
 * overload. They do not know the user, so only the gateway can direct the rejections to the user
 * that causes the overload. The retries end after half of the timeout, so that a lasting overload
 * is still reported as such. */
static bool should_retry_overload(const struct gateway_dispatcher *dispatcher,
                                  const struct gateway_entry *entry)
{
    uint64_t halfway_us = entry->accepted_us + (entry->rpc.deadline_us - entry->accepted_us) / 2;
    return !is_for_one_node(entry) && !gateway_op_is_admin(entry->request->op) &&
           dispatcher->now_us + nk_rpc_backoff_us(entry->attempt_count) < halfway_us &&
           nk_account_is_outweighed(client_request_of(entry)->caller.account);
}

static void complete_or_retry(struct gateway_dispatcher *dispatcher, struct gateway_entry *entry,
                              const shard_reply *reply)
{
    enum nk_err err = (enum nk_err)reply->err;
    if (err == NK_RESPONSE_FULL && fetch_withheld_response(dispatcher, entry, reply)) {
        return;
    }
    if (err == NK_BUSY && reply->withheld_bytes > 0 && entry->rpc.response_bytes_max != 0) {
        await_shardhost_memory(dispatcher, entry);
        return;
    }
    if (err == NK_BUSY && should_retry_overload(dispatcher, entry)) {
        retry_entry(dispatcher, entry, false);
        return;
    }
    struct gateway_retry_state retry_state = retry_state_of(dispatcher, entry);
    switch (is_for_one_node(entry) ? GATEWAY_DECISION_RESPOND
                                   : gateway_decide_after_response(&retry_state, err)) {
    case GATEWAY_DECISION_RESPOND:
        entry->request->response = nk_bytes_of(reply->response.data, reply->response.len);
        complete_entry(dispatcher, entry, err, reply->message);
        break;
    case GATEWAY_DECISION_UNKNOWN:
        complete_entry(dispatcher, entry, NK_TIMEOUT, unknown_outcome_text);
        break;
    case GATEWAY_DECISION_RETRY: {
        uint32_t hint = gateway_router_find(dispatcher->router, reply->leader_node);

        /* A reconnection ends the backoff of the waiting requests, so it also cancels the backoff
         * of a request that was in flight at that time. */
        bool skips_backoff =
            entry->attempt_count == 0 || entry->dispatched_us < dispatcher->reconnected_us;
        bool immediately =
            skips_backoff && hint != GATEWAY_NODE_NONE && hint != nk_rpc_target_of(&entry->rpc);
        if (hint != GATEWAY_NODE_NONE) {
            /* A reply without a hint does not erase the hint from an earlier reply. */
            entry->hint = hint;
        }
        entry->rejected = true;
        entry->redirected = true;
        entry->outcome_unknown = entry->outcome_unknown || (err == NK_TIMEOUT && is_write(entry));
        retry_entry(dispatcher, entry, immediately);
        break;
    }
    }
}

/* Retries a request. The caller sets `immediately` to skip the backoff if another node may have
 * become the leader. */
static void retry_entry(struct gateway_dispatcher *dispatcher, struct gateway_entry *entry,
                        bool immediately)
{
    nk_counter_add(&dispatcher->retries, 1);
    if (dispatcher->stopping || is_last_attempt(entry)) {
        fail_unsent(dispatcher, entry);
    } else if (immediately) {
        entry->attempt_count++;
        dispatch_entry(dispatcher, entry);
    } else {
        schedule_retry(dispatcher, entry);
    }
}

/* Dispatches waiting requests before their backoff expires. Unless `all` is set, only requests
 * whose shard has a known leader are dispatched. */
static void resume_waiting_requests(struct gateway_dispatcher *dispatcher, bool all)
{
    struct nk_list waiting;
    nk_list_init(&waiting);
    struct gateway_entry *entry = NULL;
    while ((entry = gateway_inflight_due(&dispatcher->inflight, UINT64_MAX)) != NULL) {
        gateway_inflight_unschedule(&dispatcher->inflight, entry);
        nk_list_append(&waiting, &entry->place);
    }
    while ((entry = NK_LIST_FIRST(struct gateway_entry, &waiting, place)) != NULL) {
        nk_list_remove(&entry->place);
        if (all || gateway_router_has_leader(dispatcher->router, entry->rpc.shard)) {
            dispatch_entry(dispatcher, entry);
        } else {
            gateway_inflight_wait(&dispatcher->inflight, entry, entry->retry.order);
        }
    }
}

static void retry_lost(struct gateway_dispatcher *dispatcher, struct gateway_entry *entry)
{
    entry->outcome_unknown = is_write(entry);
    retry_entry(dispatcher, entry, true);
}

/* Resends an outstanding request to another replica if retrying is safe. Otherwise, the request
 * keeps waiting for its reply. `silent` means that the link has stopped responding. If `silent` is
 * not set, the request is resent only if its shard has a new leader. */
static void redirect_outstanding(struct gateway_dispatcher *dispatcher, struct gateway_entry *entry,
                                 bool silent)
{
    struct gateway_retry_state retry_state = retry_state_of(dispatcher, entry);
    uint32_t other =
        gateway_router_pick(dispatcher->router, entry->rpc.shard, GATEWAY_NODE_NONE, 0);
    bool led_elsewhere = other != nk_rpc_target_of(&entry->rpc) && !entry->any_replica &&
                         preferred_node_of(dispatcher->router, entry) == GATEWAY_NODE_NONE &&
                         gateway_router_has_leader(dispatcher->router, entry->rpc.shard);
    if (gateway_decide_after_loss(&retry_state) == GATEWAY_DECISION_RETRY &&
        other != GATEWAY_NODE_NONE && (silent || led_elsewhere)) {
        nk_rpc_cancel(dispatcher->rpc, &entry->rpc);
        retry_lost(dispatcher, entry);
    }
}

/* Redirects a request that is still waiting on a former leader. A deposed leader responds to a
 * write only after it has persisted the entry, which can take a long time if its disk has
 * stalled. */
static void redirect_from_former_leader(void *ctx, struct nk_rpc_request *request)
{
    if (!is_for_one_node(entry_of(request))) {
        redirect_outstanding(ctx, entry_of(request), false);
    }
}

static void handle_rpc_failure(void *ctx, struct nk_rpc_request *request,
                               enum nk_rpc_failure failure)
{
    struct gateway_dispatcher *dispatcher = ctx;
    struct gateway_entry *entry = entry_of(request);
    if (is_for_one_node(entry)) {
        nk_rpc_cancel(dispatcher->rpc, &entry->rpc);
        complete_entry(dispatcher, entry, NK_UNAVAILABLE, unreachable_text);
        return;
    }
    struct gateway_retry_state retry_state = retry_state_of(dispatcher, entry);
    switch (failure) {
    case NK_RPC_OVERDUE:
        redirect_outstanding(dispatcher, entry, true);
        break;
    case NK_RPC_LOST:
        if (gateway_decide_after_loss(&retry_state) == GATEWAY_DECISION_RETRY) {
            retry_lost(dispatcher, entry);
        } else {
            complete_entry(dispatcher, entry, NK_TIMEOUT, link_lost_text);
        }
        break;
    case NK_RPC_LINK_DOWN:
        retry_entry(dispatcher, entry, true);
        break;
    case NK_RPC_QUEUE_FULL:
    case NK_RPC_DISCONNECTED:
        if (failure == NK_RPC_QUEUE_FULL && !entry->outcome_unknown &&
            !should_retry_overload(dispatcher, entry)) {
            complete_entry(dispatcher, entry, NK_BUSY, "the send queue to the shardhost is full");
        } else {
            entry->rejected = true;
            schedule_retry(dispatcher, entry);
        }
        break;
    }
}

/* Fails a request whose deadline has passed. */
static void expire_entry(struct gateway_dispatcher *dispatcher, struct gateway_entry *entry)
{
    struct gateway_retry_state retry_state = retry_state_of(dispatcher, entry);
    bool outstanding = entry->rpc.state == NK_RPC_SENT;

    /* After a rejection, the leader in the routing table may be out of date. */
    struct gateway_shard_availability availability = {
        .has_leader =
            !entry->rejected && gateway_router_has_leader(dispatcher->router, entry->rpc.shard),
        .has_quorum = gateway_router_has_quorum(dispatcher->router, entry->rpc.shard),
    };
    enum nk_err err = gateway_expired_err(&retry_state, outstanding, &availability);
    nk_rpc_cancel(dispatcher->rpc, &entry->rpc);
    if (err == NK_TIMEOUT) {
        complete_entry(dispatcher, entry, err, unknown_outcome_text);
    } else if (!outstanding && (nk_list_linked(&entry->place) || entry->withheld_count > 0)) {
        complete_entry(
            dispatcher, entry, NK_BUSY,
            "timed out waiting for memory for the response; send fewer large reads at a time");
    } else if (gateway_op_is_admin(entry->request->op) && err != NK_NO_QUORUM) {
        complete_entry(dispatcher, entry, NK_EXPIRED,
                       "the operation has not completed yet; retry the request to continue");
    } else if (err == NK_EXPIRED) {
        complete_entry(dispatcher, entry, err,
                       "deadline exceeded before a response arrived; no changes were made");
    } else if (err == NK_NO_QUORUM) {
        complete_entry(dispatcher, entry, err, no_quorum_text);
    } else {
        set_leader_hint(dispatcher, entry);
        complete_entry(dispatcher, entry, err,
                       "timed out waiting for a shard leader; the request was not executed");
    }
}

/* Fails a request whose next attempt must not be sent, normally because the gateway is shutting
 * down. */
static void fail_unsent(struct gateway_dispatcher *dispatcher, struct gateway_entry *entry)
{
    if (entry->outcome_unknown) {
        complete_entry(dispatcher, entry, NK_TIMEOUT, link_lost_text);
    } else {
        complete_entry(dispatcher, entry, NK_UNAVAILABLE, stopping_text);
    }
}

static void complete_entry(struct gateway_dispatcher *dispatcher, struct gateway_entry *entry,
                           enum nk_err err, const char *message)
{
    struct gateway_request *request = entry->request;
    bool is_internal = entry->internal != NULL;
    release_output(entry);
    gateway_inflight_remove(&dispatcher->inflight, entry);
    set_result(dispatcher, request, err, message);
    if (is_internal) {
        request->done(request);
    } else {
        dispatcher->options.completed(dispatcher->options.ctx, request);
    }
}

static void set_result(struct gateway_dispatcher *dispatcher, struct gateway_request *request,
                       enum nk_err err, const char *message)
{
    if (err != NK_OK && gateway_status_of(err)->grpc != GATEWAY_GRPC_INTERNAL) {
        gateway_request_set_error(request, err, message);
        return;
    }
    struct nk_text text;
    nk_text_init(&text, request->text, sizeof request->text);
    request->err = err;
    if (err != NK_OK) {
        gateway_dispatcher_fault(dispatcher, err, message, &text);
    }
}

static bool is_for_one_node(const struct gateway_entry *entry)
{
    return entry->internal != NULL && entry->internal->destination == GATEWAY_TO_NODE;
}

static bool is_write(const struct gateway_entry *entry)
{
    return gateway_operation_of(entry->op)->retry == GATEWAY_RETRY_NEEDS_KEY;
}

static struct gateway_retry_state retry_state_of(const struct gateway_dispatcher *dispatcher,
                                                 const struct gateway_entry *entry)
{
    return (struct gateway_retry_state){
        .op = entry->op,
        .has_idempotency_key = entry->has_idempotency_key,
        .outcome_unknown = entry->outcome_unknown,
        .only_replica =
            gateway_router_route(dispatcher->router, entry->rpc.shard)->replica_count <= 1,
    };
}

static void set_leader_hint(struct gateway_dispatcher *dispatcher, struct gateway_entry *entry)
{
    const struct gateway_router *router = dispatcher->router;
    uint32_t leader = entry->hint;
    if (leader == GATEWAY_NODE_NONE && gateway_router_has_leader(router, entry->rpc.shard)) {
        leader = gateway_router_route(router, entry->rpc.shard)->leader;
    }
    if (leader != GATEWAY_NODE_NONE) {
        nk_copy_string(entry->request->leader_hint, sizeof entry->request->leader_hint,
                       gateway_router_node(router, leader)->rpc_address);
    }
}
