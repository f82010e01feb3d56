
#include "services/gateway/routing/dispatcher.h"

#include "common/base/assert.h"
#include "common/base/hash.h"
#include "common/base/limits.h"
#include "common/base/round_trip.h"
#include "proto/frame.h"
#include "proto/norikv/internal/v1/shard.pb-c.h"
#include "services/gateway/request/status.h"
#include "services/gateway/request/utf8.h"

/* Limits the memory for one decoded batch, which consists of its bytes and the decoded structs. */
#define ARENA_BYTES_MAX      (2 * NK_FRAME_BYTES_MAX)
#define ARENA_CHUNK_BYTES    ((size_t)(64 * NK_KIB))

/* An election or a new connection completes within this many round trips. */
#define RECOVERY_ROUND_TRIPS 10

/* The default deadline grows by this many round trips. On idle connections, TCP slow start takes
 * about eight round trips to deliver the largest value to the leader, and as many to the followers.
 * The part of a round trip that can occur on a LAN does not count. */
#define DEADLINE_ROUND_TRIPS 16

typedef Norikv__Internal__V1__ShardReplies shard_replies;
typedef Norikv__Internal__V1__ShardReply shard_reply;

static enum nk_err admit_request(struct gateway_dispatcher *dispatcher,
                                 struct gateway_request *request, struct nk_text *text);
static void dispatch_entry(struct gateway_dispatcher *dispatcher, struct gateway_entry *entry);
static void schedule_retry(struct gateway_dispatcher *dispatcher, struct gateway_entry *entry);
static void record_leaders(struct gateway_dispatcher *dispatcher, uint32_t node,
                           const shard_replies *frame, bool complete);
static bool handle_replies(struct gateway_dispatcher *dispatcher, uint32_t number,
                           const shard_replies *frame);
static void handle_reply(struct gateway_dispatcher *dispatcher, uint32_t number,
                         const shard_reply *reply);
static void complete_or_retry(struct gateway_dispatcher *dispatcher, struct gateway_entry *entry,
                              const shard_reply *reply);
static void retry_entry(struct gateway_dispatcher *dispatcher, struct gateway_entry *entry,
                        bool immediately);
static void resume_waiting_requests(struct gateway_dispatcher *dispatcher, bool all);
static void check_links(struct gateway_dispatcher *dispatcher);
static void check_link(struct gateway_dispatcher *dispatcher, uint32_t number);
static void redirect_from_former_leaders(struct gateway_dispatcher *dispatcher);
static void redirect_outstanding(struct gateway_dispatcher *dispatcher, uint32_t number,
                                 bool silent);
static void mark_link_down(struct gateway_dispatcher *dispatcher, uint32_t number,
                           enum gateway_link_state state);
static void update_reachability(struct gateway_dispatcher *dispatcher, uint32_t node);
static void retry_lost(struct gateway_dispatcher *dispatcher, struct gateway_entry *entry);
static void handle_link_loss(struct gateway_dispatcher *dispatcher, uint32_t number,
                             enum gateway_link_state state);
static void reroute_unsent(struct gateway_dispatcher *dispatcher, uint32_t number);
static void handle_send_failure(void *ctx, uint32_t number, enum nk_err err);
static void expire_entry(struct gateway_dispatcher *dispatcher, struct gateway_entry *entry);
static void fail_unsent(struct gateway_dispatcher *dispatcher, struct gateway_entry *entry);
static void complete_entry(struct gateway_dispatcher *dispatcher, struct gateway_entry *entry,
                           enum nk_err err, const char *message);
static void complete_request(struct gateway_dispatcher *dispatcher, struct gateway_request *request,
                             enum nk_err err, const char *message);
static bool is_write(const struct gateway_entry *entry);
static struct gateway_history history_of(const struct gateway_dispatcher *dispatcher,
                                         const struct gateway_entry *entry);
static void set_leader_hint(struct gateway_dispatcher *dispatcher, struct gateway_entry *entry);

static const char unknown_outcome_text[] =
    "timed out waiting for the write to commit; it may still be applied";
static const char link_lost_text[] =
    "lost the connection to the shardhost; the write may have been applied";
static const char no_quorum_text[] =
    "a majority of the replicas of the key's shard cannot be reached; nothing was proposed";
static const char stopping_text[] = "the gateway is shutting down; nothing was proposed";

void gateway_dispatcher_init(struct gateway_dispatcher *dispatcher,
                             const struct gateway_dispatcher_options *options)
{
    *dispatcher = (struct gateway_dispatcher){.options = *options};
    gateway_router_init(&dispatcher->router, options->node_id, options->total_shards);
    gateway_inflight_init(&dispatcher->inflight, options->inflight_max,
                          options->inflight_bytes_max);
    gateway_links_init(&dispatcher->links, options->env, &options->timeouts);
    gateway_relays_open(&dispatcher->links, &dispatcher->router, &dispatcher->relays);
    nk_arena_init(&dispatcher->arena, ARENA_CHUNK_BYTES, ARENA_BYTES_MAX);
    nk_prng_init(&dispatcher->prng, options->env->random_seed);
    dispatcher->last_check_us = nk_mono_us(&options->env->clock);
}

void gateway_dispatcher_deinit(struct gateway_dispatcher *dispatcher)
{
    gateway_dispatcher_stop(dispatcher);
    gateway_dispatcher_abort_all(dispatcher);
    gateway_relays_close(&dispatcher->relays);
    gateway_links_deinit(&dispatcher->links);
    gateway_inflight_deinit(&dispatcher->inflight);
    gateway_router_deinit(&dispatcher->router);
    nk_arena_deinit(&dispatcher->arena);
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
        complete_request(dispatcher, request, err, memory);
    }
}

void gateway_dispatcher_cancel(struct gateway_dispatcher *dispatcher,
                               struct gateway_request *request)
{
    struct gateway_entry *entry = request->entry;
    if (entry != NULL) {
        gateway_link_cancel(&dispatcher->links, entry);
        gateway_inflight_remove(&dispatcher->inflight, entry);
    }
}

void gateway_dispatcher_update_cluster(struct gateway_dispatcher *dispatcher,
                                       const struct nk_cluster *cluster, uint64_t now_us)
{
    dispatcher->now_us = now_us;
    gateway_router_update(&dispatcher->router, cluster);
    for (uint32_t i = 0; i < dispatcher->router.node_count; i++) {
        if (gateway_link_update_address(&dispatcher->links, i, &dispatcher->router.nodes[i],
                                        now_us)) {
            handle_link_loss(dispatcher, i, GATEWAY_LINK_CONNECTING);
            handle_link_loss(dispatcher, gateway_link_relayed(i), GATEWAY_LINK_CONNECTING);
        }
    }

    /* Check the links on the next tick, so that new links send their greeting immediately. */
    dispatcher->next_check_us = 0;
    resume_waiting_requests(dispatcher, true);
}

bool gateway_dispatcher_receive(struct gateway_dispatcher *dispatcher, nk_peer from,
                                struct nk_bytes message, uint64_t now_us)
{
    dispatcher->now_us = now_us;
    nk_arena_reset(&dispatcher->arena);
    const shard_replies *replies = (const shard_replies *)nk_unpack(
        &norikv__internal__v1__shard_replies__descriptor, message, &dispatcher->arena);
    if (replies == NULL || replies->n_led_shard != replies->n_led_term) {
        return false;
    }
    struct gateway_links *links = &dispatcher->links;
    uint32_t number = gateway_links_find(links, from);
    if (number == GATEWAY_NODE_NONE) {
        /* The frame arrived after its link was closed. */
        return true;
    }
    if (replies->probe != 0) {
        gateway_link_receive_probe(links, number, replies, now_us);
        return true;
    }
    uint32_t node = gateway_link_node(number);
    enum gateway_frame_order sequence = gateway_link_record_frame(links, number, replies, now_us);
    bool reconnected = sequence == GATEWAY_FRAME_FIRST || !dispatcher->router.nodes[node].reachable;

    /* A draining link may lag behind the direct link, and may be closed before it catches up. */
    if (!links->links[number].draining) {
        record_leaders(dispatcher, node, replies,
                       sequence != GATEWAY_FRAME_GAP && replies->number == 1);
    }
    bool decoded = handle_replies(dispatcher, number, replies);
    if (sequence != GATEWAY_FRAME_NEXT) {
        handle_link_loss(dispatcher, number, GATEWAY_LINK_CONNECTING);
    }
    if (sequence == GATEWAY_FRAME_GAP) {
        /* The link was reopened, so send its greeting on the next tick. */
        dispatcher->next_check_us = 0;
        return decoded;
    }
    gateway_link_confirm(links, number, now_us);
    update_reachability(dispatcher, node);
    reconnected = reconnected && dispatcher->router.nodes[node].reachable;
    if (reconnected || replies->n_led_shard > 0) {
        resume_waiting_requests(dispatcher, reconnected);
    }
    return decoded;
}

/* Records the leader announcements in a frame. If `complete` is set, the frame lists every shard
 * that the node leads. Otherwise it lists only the changes. */
static void record_leaders(struct gateway_dispatcher *dispatcher, uint32_t node,
                           const shard_replies *frame, bool complete)
{
    if (complete) {
        gateway_router_clear_leaders(&dispatcher->router, node);
    }
    for (size_t i = 0; i < frame->n_led_shard; i++) {
        gateway_router_set_leader(&dispatcher->router, node, frame->led_shard[i],
                                  frame->led_term[i]);
    }
    if (frame->n_led_shard > 0 && dispatcher->leader_changed_us == 0) {
        dispatcher->leader_changed_us = dispatcher->now_us;
    }
}

/* Handles the replies in a frame, or in the message that its fragment completes. Returns false if
 * that message cannot be decoded. */
static bool handle_replies(struct gateway_dispatcher *dispatcher, uint32_t number,
                           const shard_replies *frame)
{
    struct nk_buf *fragments = &dispatcher->links.links[number].fragments;
    if (fragments->size > 0 && frame->fragment.len > 0 && !frame->more_fragments) {
        frame = (const shard_replies *)nk_unpack(&norikv__internal__v1__shard_replies__descriptor,
                                                 nk_buf_bytes(fragments), &dispatcher->arena);
        nk_buf_deinit(fragments);
    }
    for (size_t i = 0; frame != NULL && i < frame->n_replies; i++) {
        handle_reply(dispatcher, number, frame->replies[i]);
    }
    return frame != NULL;
}

static void handle_reply(struct gateway_dispatcher *dispatcher, uint32_t number,
                         const shard_reply *reply)
{
    if (reply->id == GATEWAY_POSITIONS_ID) {
        uint32_t node = gateway_link_node(number);
        uint64_t round_trip_us;
        if (gateway_link_record_positions(&dispatcher->links, number, dispatcher->now_us,
                                          &round_trip_us)) {
            gateway_router_record_round_trip(&dispatcher->router, node, round_trip_us);
        }
        dispatcher->options.positions(dispatcher->options.ctx,
                                      dispatcher->router.nodes[node].node_id,
                                      nk_bytes_of(reply->response.data, reply->response.len));
        return;
    }
    /* Ignore a late reply to a request that has completed or was sent to another shardhost. Such
     * replies are expected and do not count as invalid. */
    struct gateway_entry *entry = gateway_inflight_find(&dispatcher->inflight, reply->id);
    if (entry != NULL && entry->state == GATEWAY_ENTRY_SENT && entry->target == number) {
        complete_or_retry(dispatcher, entry, reply);
    }
}

/* Returns the timeout of a request whose client has set no deadline. */
static uint64_t default_timeout_us(const struct gateway_dispatcher *dispatcher)
{
    uint64_t round_trip_us = nk_max_u64(dispatcher->round_trip_us, NK_LAN_ROUND_TRIP_US);
    return dispatcher->options.request_timeout_us +
           DEADLINE_ROUND_TRIPS * (round_trip_us - NK_LAN_ROUND_TRIP_US);
}

/* Gives a probe as much time as a client request if it may be waiting behind large messages,
 * because its shard is then slow rather than unavailable. Returns true if the deadline moved. */
static bool extend_queued_probe(struct gateway_dispatcher *dispatcher, struct gateway_entry *entry)
{
    uint64_t deadline_us = entry->accepted_us + dispatcher->options.request_timeout_us;
    if (entry->request->op != GATEWAY_OP_PROBE || entry->state != GATEWAY_ENTRY_SENT ||
        dispatcher->links.congestion_us == 0 || deadline_us <= dispatcher->now_us) {
        return false;
    }
    gateway_inflight_set_deadline(&dispatcher->inflight, entry, deadline_us);
    return true;
}

uint64_t gateway_dispatcher_tick(struct gateway_dispatcher *dispatcher, uint64_t now_us)
{
    dispatcher->now_us = now_us;
    if (now_us >= dispatcher->next_check_us) {
        check_links(dispatcher);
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
    gateway_links_flush(&dispatcher->links, &dispatcher->inflight, now_us, handle_send_failure,
                        dispatcher);
    return nk_min_u64(gateway_inflight_next_us(&dispatcher->inflight), dispatcher->next_check_us);
}

void gateway_dispatcher_stop(struct gateway_dispatcher *dispatcher)
{
    dispatcher->stopping = true;
    struct gateway_entry *entry = NULL;
    while ((entry = gateway_inflight_due(&dispatcher->inflight, UINT64_MAX)) != NULL) {
        fail_unsent(dispatcher, entry);
    }
    const struct nk_list *dirty = &dispatcher->links.dirty;
    for (struct nk_list *at = dirty->next; at != dirty; at = at->next) {
        struct nk_list *unsent = &NK_CONTAINER_OF(at, struct gateway_link, dirty)->unsent;
        while (!nk_list_empty(unsent)) {
            fail_unsent(dispatcher, NK_CONTAINER_OF(unsent->next, struct gateway_entry, place));
        }
    }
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
    struct nk_text text;
    nk_text_init(&text, request->text, sizeof request->text);
    request->err = NK_UNAVAILABLE;
    gateway_status_text(gateway_status_of(request->err), stopping_text, &text);
}

void gateway_dispatcher_fault(struct gateway_dispatcher *dispatcher, enum nk_err err,
                              const char *detail, struct nk_text *text)
{
    char id[17];
    struct nk_text id_text;
    nk_text_init(&id_text, id, sizeof id);
    nk_text_add_hex(&id_text, nk_prng_next(&dispatcher->prng), 16);
    nk_text_add(text, "internal error, id ");
    nk_text_add(text, id);
    nk_log_error(&dispatcher->options.env->log, "gateway.dispatcher",
                 "request failed with an internal error", NK_LOG_TEXT("id", id),
                 NK_LOG_TEXT("err", nk_err_name(err)), NK_LOG_TEXT("detail", detail));
}

/* Validates a request and selects its shard, as its row in the operation table specifies. */
static enum nk_err validate_and_route(struct gateway_dispatcher *dispatcher,
                                      const struct gateway_request *request,
                                      struct gateway_checked *out_checked, uint32_t *out_shard,
                                      struct nk_text *text)
{
    const struct gateway_operation *operation = gateway_operation_of(request->op);
    uint32_t total_shards = dispatcher->options.total_shards;
    uint32_t named_shard = 0;
    enum nk_err err = NK_OK;
    switch (operation->validation) {
    case GATEWAY_VALIDATE_NONE:
        break;
    case GATEWAY_VALIDATE_KEY_VALUE:
        err = gateway_check(request->op, request->message, &dispatcher->options.limits, out_checked,
                            text);
        break;
    case GATEWAY_VALIDATE_TRANSFER:
        nk_arena_reset(&dispatcher->arena);
        err = gateway_check_transfer(request->message, total_shards, &dispatcher->arena,
                                     &named_shard, text);
        break;
    case GATEWAY_VALIDATE_NODE:
        err = gateway_check_node(request->message, text);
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
        *out_shard = nk_shard_of_key(out_checked->key, total_shards);
        break;
    case GATEWAY_ROUTE_SHARD:
        *out_shard = named_shard;
        break;
    case GATEWAY_ROUTE_ANY:
        *out_shard = gateway_router_any_shard_with_leader(&dispatcher->router);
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
    struct gateway_checked checked = {0};
    uint32_t shard = 0;
    struct gateway_authorizer *access = dispatcher->options.access;
    bool needs_authorization = access != NULL && request->op != GATEWAY_OP_PROBE;
    bool is_admin = gateway_op_is_admin(request->op);
    enum nk_err err = NK_OK;
    if (needs_authorization && is_admin) {
        err = gateway_authorizer_admit_admin(access, request, text);
    }
    if (err == NK_OK) {
        err = validate_and_route(dispatcher, request, &checked, &shard, text);
    }
    if (err == NK_OK && needs_authorization && !is_admin) {
        err = gateway_authorizer_admit(access, request, checked.key, checked.idempotency_key, text);
    }
    if (err != NK_OK) {
        return err;
    }
    if (dispatcher->stopping) {
        nk_text_add(text, stopping_text);
        return NK_UNAVAILABLE;
    }
    uint64_t deadline_us = request->deadline_us;
    if (deadline_us == UINT64_MAX) {
        deadline_us = dispatcher->now_us + default_timeout_us(dispatcher);
    }
    struct gateway_entry *entry = NULL;
    err = gateway_inflight_add(&dispatcher->inflight, request, deadline_us, &entry);
    if (err != NK_OK) {
        nk_text_add(text, "too many requests in flight on this gateway");
        return err;
    }
    entry->accepted_us = dispatcher->now_us;
    entry->shard = shard;
    entry->has_idempotency_key = checked.idempotency_key.size > 0;
    entry->any_replica = checked.any_replica;
    if (deadline_us <= dispatcher->now_us) {
        expire_entry(dispatcher, entry);
    } else {
        dispatch_entry(dispatcher, entry);
    }
    return NK_OK;
}

static void dispatch_entry(struct gateway_dispatcher *dispatcher, struct gateway_entry *entry)
{
    const struct gateway_router *router = &dispatcher->router;
    uint32_t target = GATEWAY_NODE_NONE;
    if (entry->any_replica && entry->attempt_count == 0) {
        target = gateway_router_nearest(router, entry->shard);
    }
    if (target == GATEWAY_NODE_NONE) {
        target = gateway_router_pick(router, entry->shard, entry->hint, entry->attempt_count);
    }
    if (target == GATEWAY_NODE_NONE) {
        schedule_retry(dispatcher, entry);
        return;
    }

    /* Keep a hint that names an unreachable node, because the client may be able to reach that
     * node. */
    if (target == entry->hint) {
        entry->hint = GATEWAY_NODE_NONE;
    }
    gateway_link_enqueue(&dispatcher->links, &dispatcher->inflight,
                         gateway_links_route(&dispatcher->links, target), entry);
}

/* Returns whether to fail a request before its deadline, so that the client has time to try a
 * gateway on the other side of a network partition. The timeout allows for an election or a process
 * restart. A shard with a single replica never fails early, because no other gateway could do
 * better. */
static bool should_fail_early(const struct gateway_dispatcher *dispatcher,
                              const struct gateway_entry *entry)
{
    if (entry->maybe_done || dispatcher->router.routes[entry->shard].replica_count <= 1 ||
        gateway_router_has_leader(&dispatcher->router, entry->shard) ||
        gateway_router_has_quorum(&dispatcher->router, entry->shard)) {
        return false;
    }
    uint64_t timeout_us =
        2 * dispatcher->options.timeouts.broken_us +
        RECOVERY_ROUND_TRIPS * gateway_links_longest_round_trip_us(&dispatcher->links);
    return dispatcher->now_us - entry->accepted_us >= timeout_us;
}

static void schedule_retry(struct gateway_dispatcher *dispatcher, struct gateway_entry *entry)
{
    if (should_fail_early(dispatcher, entry)) {
        complete_entry(dispatcher, entry, NK_NO_QUORUM, no_quorum_text);
        return;
    }
    entry->attempt_count++;
    gateway_inflight_wait(&dispatcher->inflight, entry,
                          dispatcher->now_us + gateway_retry_backoff_us(entry->attempt_count));
}

static void complete_or_retry(struct gateway_dispatcher *dispatcher, struct gateway_entry *entry,
                              const shard_reply *reply)
{
    enum nk_err err = (enum nk_err)reply->err;
    struct gateway_history history = history_of(dispatcher, entry);
    switch (gateway_verdict_for_response(&history, err)) {
    case GATEWAY_VERDICT_RESPOND:
        entry->request->response = nk_bytes_of(reply->response.data, reply->response.len);
        complete_entry(dispatcher, entry, err, reply->message);
        break;
    case GATEWAY_VERDICT_UNKNOWN:
        complete_entry(dispatcher, entry, NK_TIMEOUT, unknown_outcome_text);
        break;
    case GATEWAY_VERDICT_RETRY: {
        uint32_t hint = gateway_router_find(&dispatcher->router, reply->leader_node);
        bool immediately = entry->attempt_count == 0 && hint != GATEWAY_NODE_NONE &&
                           hint != gateway_link_node(entry->target);
        if (hint != GATEWAY_NODE_NONE) {
            /* A reply without a hint does not erase the hint from an earlier reply. */
            entry->hint = hint;
        }
        entry->last_err = err;
        entry->maybe_done = entry->maybe_done || (err == NK_TIMEOUT && is_write(entry));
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
    if (dispatcher->stopping) {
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
        nk_heap_remove(&dispatcher->inflight.retries, &entry->retry);
        nk_list_append(&waiting, &entry->place);
    }
    while (!nk_list_empty(&waiting)) {
        entry = NK_CONTAINER_OF(waiting.next, struct gateway_entry, place);
        if (all || gateway_router_has_leader(&dispatcher->router, entry->shard)) {
            dispatch_entry(dispatcher, entry);
        } else {
            gateway_inflight_wait(&dispatcher->inflight, entry, entry->retry.order);
        }
    }
}

static void check_links(struct gateway_dispatcher *dispatcher)
{
    uint64_t now_us = dispatcher->now_us;
    uint64_t silent_us = dispatcher->options.timeouts.silent_us;
    if (now_us - dispatcher->last_check_us >= silent_us) {
        gateway_links_extend_timeouts(&dispatcher->links, now_us - dispatcher->last_check_us,
                                      now_us);
    }
    dispatcher->last_check_us = now_us;
    dispatcher->next_check_us = dispatcher->links.count > 0 ? now_us + silent_us / 2 : UINT64_MAX;
    for (uint32_t node = 0; node < dispatcher->links.count; node++) {
        check_link(dispatcher, node);
    }
    for (uint32_t node = 0; node < dispatcher->links.count; node++) {
        gateway_relays_check(dispatcher->relays, node, dispatcher->round_trip_us, now_us,
                             &dispatcher->next_check_us);
        check_link(dispatcher, gateway_link_relayed(node));
    }
    dispatcher->round_trip_us = gateway_links_remote_round_trip_us(&dispatcher->links);
    if (dispatcher->leader_changed_us != 0 && now_us >= dispatcher->leader_changed_us + silent_us) {
        dispatcher->leader_changed_us = 0;
        redirect_from_former_leaders(dispatcher);
    }
}

/* Redirects requests that are still waiting on a former leader, if they are safe to retry. A
 * deposed leader responds to a write only after it has persisted the entry, which can take a long
 * time if its disk has stalled. */
static void redirect_from_former_leaders(struct gateway_dispatcher *dispatcher)
{
    for (uint32_t node = 0; node < dispatcher->links.count; node++) {
        redirect_outstanding(dispatcher, node, false);
        redirect_outstanding(dispatcher, gateway_link_relayed(node), false);
    }
}

static void check_link(struct gateway_dispatcher *dispatcher, uint32_t number)
{
    enum gateway_silence silence = gateway_link_check(
        &dispatcher->links, number, dispatcher->now_us, &dispatcher->next_check_us);
    if (silence == GATEWAY_SILENCE_BROKEN) {
        handle_link_loss(dispatcher, number, GATEWAY_LINK_SILENT);
    } else if (silence == GATEWAY_SILENCE_LONG &&
               dispatcher->links.links[number].state != GATEWAY_LINK_SILENT) {
        mark_link_down(dispatcher, number, GATEWAY_LINK_SILENT);
        redirect_outstanding(dispatcher, number, true);
        reroute_unsent(dispatcher, number);
    }
}

/* Resends the outstanding requests of a link to other replicas if they are safe to retry. All other
 * requests keep waiting for their reply. Unless the link is `silent`, only requests for shards that
 * now have a different leader are resent. */
static void redirect_outstanding(struct gateway_dispatcher *dispatcher, uint32_t number,
                                 bool silent)
{
    const struct nk_list *sent = &dispatcher->links.links[number].sent;
    const struct nk_list *next = NULL;
    for (const struct nk_list *node = sent->next; node != sent; node = next) {
        next = node->next;
        struct gateway_entry *entry = NK_CONTAINER_OF(node, struct gateway_entry, place);
        struct gateway_history history = history_of(dispatcher, entry);
        uint32_t other =
            gateway_router_pick(&dispatcher->router, entry->shard, GATEWAY_NODE_NONE, 0);
        bool led_elsewhere = other != gateway_link_node(number) && !entry->any_replica &&
                             gateway_router_has_leader(&dispatcher->router, entry->shard);
        if (gateway_verdict_lost(&history) == GATEWAY_VERDICT_RETRY && other != GATEWAY_NODE_NONE &&
            (silent || led_elsewhere)) {
            gateway_link_cancel(&dispatcher->links, entry);
            retry_lost(dispatcher, entry);
        }
    }
}

static void mark_link_down(struct gateway_dispatcher *dispatcher, uint32_t number,
                           enum gateway_link_state state)
{
    struct gateway_link *link = &dispatcher->links.links[number];
    nk_counter_add(&dispatcher->losses, link->state == GATEWAY_LINK_RESPONSIVE ? 1 : 0);
    link->state = state;
    update_reachability(dispatcher, gateway_link_node(number));
}

static void update_reachability(struct gateway_dispatcher *dispatcher, uint32_t node)
{
    gateway_router_set_reachable(&dispatcher->router, node,
                                 gateway_links_route(&dispatcher->links, node) !=
                                     GATEWAY_NODE_NONE);
}

static void retry_lost(struct gateway_dispatcher *dispatcher, struct gateway_entry *entry)
{
    entry->maybe_done = is_write(entry);
    retry_entry(dispatcher, entry, true);
}

/* Retries or fails every request of a link on which no further replies can arrive. */
static void handle_link_loss(struct gateway_dispatcher *dispatcher, uint32_t number,
                             enum gateway_link_state state)
{
    mark_link_down(dispatcher, number, state);
    const struct nk_list *sent = &dispatcher->links.links[number].sent;
    while (!nk_list_empty(sent)) {
        struct gateway_entry *entry = NK_CONTAINER_OF(sent->next, struct gateway_entry, place);
        struct gateway_history history = history_of(dispatcher, entry);
        if (gateway_verdict_lost(&history) == GATEWAY_VERDICT_RETRY) {
            retry_lost(dispatcher, entry);
        } else {
            complete_entry(dispatcher, entry, NK_TIMEOUT, link_lost_text);
        }
    }
    reroute_unsent(dispatcher, number);
}

/* Reroutes the queued requests of a link. The loop terminates because the link no longer accepts
 * requests. */
static void reroute_unsent(struct gateway_dispatcher *dispatcher, uint32_t number)
{
    const struct nk_list *unsent = &dispatcher->links.links[number].unsent;
    while (!nk_list_empty(unsent)) {
        retry_entry(dispatcher, NK_CONTAINER_OF(unsent->next, struct gateway_entry, place), true);
    }
}

static void handle_send_failure(void *ctx, uint32_t number, enum nk_err err)
{
    struct gateway_dispatcher *dispatcher = ctx;
    struct nk_list *unsent = &dispatcher->links.links[number].unsent;
    while (!nk_list_empty(unsent)) {
        struct gateway_entry *entry = NK_CONTAINER_OF(unsent->next, struct gateway_entry, place);
        if (err == NK_BUSY && !entry->maybe_done) {
            complete_entry(dispatcher, entry, NK_BUSY, "the send queue to the shardhost is full");
        } else {
            entry->last_err = err;
            schedule_retry(dispatcher, entry);
        }
    }
}

/* Fails a request whose deadline has passed. */
static void expire_entry(struct gateway_dispatcher *dispatcher, struct gateway_entry *entry)
{
    struct gateway_history history = history_of(dispatcher, entry);
    bool outstanding = entry->state == GATEWAY_ENTRY_SENT;

    /* After a rejection, the leader in the routing table may be out of date. */
    bool rejected = entry->last_err != NK_OK;
    struct gateway_shard_availability outlook = {
        .has_leader = !rejected && gateway_router_has_leader(&dispatcher->router, entry->shard),
        .has_quorum = gateway_router_has_quorum(&dispatcher->router, entry->shard),
    };
    enum nk_err err = gateway_expired_err(&history, outstanding, &outlook);
    gateway_link_cancel(&dispatcher->links, entry);
    if (err == NK_TIMEOUT) {
        complete_entry(dispatcher, entry, err, unknown_outcome_text);
    } else if (gateway_op_is_admin(entry->request->op) && err != NK_NO_QUORUM) {
        complete_entry(dispatcher, entry, NK_EXPIRED,
                       "the operation has not completed yet; retry the request to continue");
    } else if (err == NK_EXPIRED) {
        complete_entry(dispatcher, entry, err,
                       "deadline exceeded before a response arrived; no changes were made");
    } else if (err == NK_NO_QUORUM) {
        complete_entry(dispatcher, entry, err, no_quorum_text);
    } else if (dispatcher->router.upgrading &&
               dispatcher->router.routes[entry->shard].replica_count == 0) {
        complete_entry(
            dispatcher, entry, err,
            "the key's shard has no leader; a shard that was never used becomes available when "
            "every process has been upgraded; nothing was proposed");
    } else {
        set_leader_hint(dispatcher, entry);
        complete_entry(dispatcher, entry, err,
                       "timed out waiting for a shard leader; nothing was proposed");
    }
}

/* Fails a request whose next attempt cannot be sent because the gateway is shutting down. */
static void fail_unsent(struct gateway_dispatcher *dispatcher, struct gateway_entry *entry)
{
    if (entry->maybe_done) {
        complete_entry(dispatcher, entry, NK_TIMEOUT, link_lost_text);
    } else {
        complete_entry(dispatcher, entry, NK_UNAVAILABLE, stopping_text);
    }
}

static void complete_entry(struct gateway_dispatcher *dispatcher, struct gateway_entry *entry,
                           enum nk_err err, const char *message)
{
    struct gateway_request *request = entry->request;
    gateway_inflight_remove(&dispatcher->inflight, entry);
    complete_request(dispatcher, request, err, message);
}

static void complete_request(struct gateway_dispatcher *dispatcher, struct gateway_request *request,
                             enum nk_err err, const char *message)
{
    struct nk_text text;
    nk_text_init(&text, request->text, sizeof request->text);
    const struct gateway_status *status = gateway_status_of(err);
    request->err = err;
    if (err != NK_OK && status->grpc != GATEWAY_GRPC_INTERNAL) {
        gateway_status_text(status, message, &text);
        gateway_utf8_sanitize(request->text);
    } else if (err != NK_OK) {
        gateway_dispatcher_fault(dispatcher, err, message, &text);
    }
    dispatcher->options.ended(dispatcher->options.ctx, request);
}

static bool is_write(const struct gateway_entry *entry)
{
    return gateway_operation_of(entry->request->op)->retry == GATEWAY_RETRY_NEEDS_KEY;
}

static struct gateway_history history_of(const struct gateway_dispatcher *dispatcher,
                                         const struct gateway_entry *entry)
{
    return (struct gateway_history){
        .op = entry->request->op,
        .has_idempotency_key = entry->has_idempotency_key,
        .maybe_done = entry->maybe_done,
        .only_replica = dispatcher->router.routes[entry->shard].replica_count <= 1,
    };
}

static void set_leader_hint(struct gateway_dispatcher *dispatcher, struct gateway_entry *entry)
{
    const struct gateway_router *router = &dispatcher->router;
    uint32_t leader = entry->hint;
    if (leader == GATEWAY_NODE_NONE && gateway_router_has_leader(router, entry->shard)) {
        leader = router->routes[entry->shard].leader;
    }
    if (leader != GATEWAY_NODE_NONE) {
        static_assert(sizeof entry->request->leader_hint ==
                          sizeof router->nodes[leader].rpc_address,
                      "both hold one address");
        memcpy(entry->request->leader_hint, router->nodes[leader].rpc_address,
               sizeof entry->request->leader_hint);
    }
}
