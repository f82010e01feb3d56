/* Manages the targets of an RPC client, and reports the events of their links to the owner. */

#include "common/rpc/rpc_client.h"

#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/scan_interval.h"
#include "common/rpc/rpc_link.h"
#include "proto/frame.h"

typedef Norikv__Internal__V1__ShardReplies shard_replies;

struct nk_rpc_timeouts nk_rpc_timeouts_of(const struct nk_config *config)
{
    return (struct nk_rpc_timeouts){
        .heartbeat_us = config->raft.heartbeat_ms * (uint64_t)NK_US_PER_MS,
        .silent_us = config->raft.election_timeout_min_ms * (uint64_t)NK_US_PER_MS,
        .broken_us = config->raft.election_timeout_max_ms * (uint64_t)(2 * NK_US_PER_MS),
    };
}

void nk_rpc_open(const struct nk_env *env, struct nk_rpc_timeouts timeouts,
                 const struct nk_rpc_handler *handler, void *ctx, struct nk_rpc_client **out_client)
{
    struct nk_rpc_client *client = nk_alloc(sizeof *client);
    *client =
        (struct nk_rpc_client){.env = env, .timeouts = timeouts, .handler = handler, .ctx = ctx};
    client->last_check_us = nk_mono_us(&env->clock);
    nk_list_init(&client->dirty);

    /* A decoded frame consists of its bytes and the decoded structs. */
    nk_arena_init(&client->arena, 64 * NK_KIB, 2 * NK_FRAME_BYTES_MAX);
    *out_client = client;
}

static void init_link(struct nk_rpc_link *link, struct nk_rpc_target *target)
{
    link->target = target;
    nk_send_queue_init(&link->backlog, SHARED_QUEUE_LINK_REQUESTS);
    nk_list_init(&link->queued);
    nk_list_init(&link->sent);
    nk_list_init(&link->dirty);
}

static void deinit_link(struct nk_rpc_client *client, struct nk_rpc_link *link)
{
    NK_ASSERT(nk_list_empty(&link->queued) && nk_list_empty(&link->sent));
    nk_rpc_link_reset(client, link, NULL, 0);
    nk_send_queue_deinit(&link->backlog);
}

void nk_rpc_close(struct nk_rpc_client **client)
{
    if (*client == NULL) {
        return;
    }
    for (size_t i = 0; i < (*client)->target_count; i++) {
        deinit_link(*client, &(*client)->targets[i]->direct);
        deinit_link(*client, &(*client)->targets[i]->relayed);
        nk_free((*client)->targets[i]);
    }
    nk_free((*client)->targets);
    nk_buf_deinit(&(*client)->frame);
    nk_buf_deinit(&(*client)->scratch);
    nk_arena_deinit(&(*client)->arena);
    nk_free(*client);
    *client = NULL;
}

static void report_reachability(struct nk_rpc_client *client, struct nk_rpc_target *target)
{
    if (client->handler->reachable != NULL) {
        client->handler->reachable(client->ctx, target->number, nk_rpc_route(target) != NULL);
    }
}

static void mark_link_down(struct nk_rpc_client *client, struct nk_rpc_link *link,
                           enum nk_rpc_link_state state)
{
    client->stats.losses += link->state == NK_RPC_RESPONSIVE;
    link->state = state;
    report_reachability(client, link->target);
}

/* Fails every request of a link on which no further replies can arrive. */
static void handle_link_loss(struct nk_rpc_client *client, struct nk_rpc_link *link,
                             enum nk_rpc_link_state state)
{
    mark_link_down(client, link, state);
    nk_rpc_fail_all(client, &link->sent, NK_RPC_LOST);
    nk_rpc_fail_all(client, nk_rpc_link_take_unsent(link), NK_RPC_LINK_DOWN);
}

void nk_rpc_set_target(struct nk_rpc_client *client, uint32_t number,
                       const struct nk_rpc_endpoint *endpoint, uint64_t now_us)
{
    while (client->target_count <= number) {
        struct nk_rpc_target *added = nk_alloc_zero(1, sizeof *added);
        added->number = (uint32_t)client->target_count;
        init_link(&added->direct, added);
        init_link(&added->relayed, added);
        client->targets = nk_grow(client->targets, client->target_count, &client->target_capacity,
                                  sizeof *client->targets);
        client->targets[client->target_count++] = added;
    }
    struct nk_rpc_target *target = client->targets[number];
    target->state = endpoint->state;
    if (strcmp(target->address, endpoint->address) != 0 ||
        strcmp(target->node_id, endpoint->node_id) != 0) {
        target->distant_since_us = 0;
    } else if (target->incarnation == endpoint->incarnation) {
        return;
    }
    (void)snprintf(target->node_id, sizeof target->node_id, "%s", endpoint->node_id);
    (void)snprintf(target->address, sizeof target->address, "%s", endpoint->address);
    target->is_admin = endpoint->is_admin;
    target->incarnation = endpoint->incarnation;
    target->direct.resuming = false;
    nk_rpc_link_reset(client, &target->relayed, NULL, now_us);
    nk_rpc_link_reset(client, &target->direct, target->address[0] != '\0' ? &target->direct : NULL,
                      now_us);
    handle_link_loss(client, &target->direct, NK_RPC_CONNECTING);
    handle_link_loss(client, &target->relayed, NK_RPC_CONNECTING);

    /* The next check sends the ping. */
    client->next_check_us = 0;
}

enum nk_rpc_link_state nk_rpc_target_state(const struct nk_rpc_client *client, uint32_t target)
{
    return nk_rpc_route(client->targets[target]) != NULL ? NK_RPC_RESPONSIVE
                                                         : client->targets[target]->direct.state;
}

static bool is_resuming(const struct nk_rpc_link *link)
{
    return link->resuming && link->state == NK_RPC_CONNECTING;
}

bool nk_rpc_target_is_resuming(const struct nk_rpc_client *client, uint32_t target)
{
    return is_resuming(&client->targets[target]->direct);
}

uint32_t nk_rpc_target_of(const struct nk_rpc_request *request)
{
    return request->link->target->number;
}

const struct nk_rpc_stats *nk_rpc_stats(const struct nk_rpc_client *client)
{
    return &client->stats;
}

static void visit_requests(struct nk_rpc_client *client, struct nk_list *requests,
                           void (*visit)(void *ctx, struct nk_rpc_request *request))
{
    NK_LIST_FOR_EACH_SAFE (struct nk_rpc_request, request, requests, item.node) {
        visit(client->ctx, request);
    }
}

void nk_rpc_for_each(struct nk_rpc_client *client, enum nk_rpc_request_state state,
                     void (*visit)(void *ctx, struct nk_rpc_request *request))
{
    bool sent = state == NK_RPC_SENT;
    for (size_t i = 0; i < client->target_count; i++) {
        struct nk_rpc_target *target = client->targets[i];
        visit_requests(
            client, sent ? &target->direct.sent : nk_rpc_link_take_unsent(&target->direct), visit);
        visit_requests(client,
                       sent ? &target->relayed.sent : nk_rpc_link_take_unsent(&target->relayed),
                       visit);
    }
}

uint64_t nk_rpc_round_trip_us(const struct nk_rpc_client *client, uint32_t target)
{
    const struct nk_rpc_link *link = nk_rpc_route(client->targets[target]);
    return nk_round_trip_get(link != NULL ? &link->round_trip
                                          : &client->targets[target]->direct.round_trip);
}

uint64_t nk_rpc_longest_round_trip_us(const struct nk_rpc_client *client)
{
    uint64_t longest_us = 0;
    for (uint32_t i = 0; i < client->target_count; i++) {
        longest_us = nk_max_u64(longest_us, nk_rpc_round_trip_us(client, i));
    }
    return longest_us;
}

/* ---- Received frames ---- */

static struct nk_rpc_link *find_link(const struct nk_rpc_client *client, nk_peer peer)
{
    for (size_t i = 0; i < client->target_count && peer != 0; i++) {
        struct nk_rpc_target *target = client->targets[i];
        if (target->direct.peer == peer || target->relayed.peer == peer) {
            return target->direct.peer == peer ? &target->direct : &target->relayed;
        }
    }
    return NULL;
}

bool nk_rpc_owns(const struct nk_rpc_client *client, nk_peer peer)
{
    return find_link(client, peer) != NULL;
}

/* Repeats a request with the nonce in `reply`, unless its owner has stopped waiting on the link. */
static void repeat_with_nonce(struct nk_rpc_client *client, struct nk_rpc_link *link,
                              const Norikv__Internal__V1__ShardReply *reply)
{
    NK_LIST_FOR_EACH (struct nk_rpc_request, request, &link->sent, item.node) {
        if (request->id == reply->id && request->token != 0) {
            request->nonce = reply->nonce;
            nk_rpc_enqueue(client, link->target->number, request);
            return;
        }
    }
}

/* Delivers the replies in a frame, or in the message that its fragment completes. Returns false if
 * that message cannot be decoded. */
static bool deliver_replies(struct nk_rpc_client *client, struct nk_rpc_link *link,
                            const shard_replies *frame, uint64_t now_us)
{
    if (link->fragments.size > 0 && frame->fragment.len > 0 && !frame->more_fragments) {
        frame = (const shard_replies *)nk_unpack(&norikv__internal__v1__shard_replies__descriptor,
                                                 nk_buf_bytes(&link->fragments), &client->arena);
        nk_buf_deinit(&link->fragments);
    }
    for (size_t i = 0; frame != NULL && i < frame->n_replies; i++) {
        const Norikv__Internal__V1__ShardReply *reply = frame->replies[i];
        if (reply->nonce != 0) {
            repeat_with_nonce(client, link, reply);
        } else if (reply->id != NK_RPC_POSITIONS_ID) {
            client->handler->reply(client->ctx, link->target->number, link, reply);
        } else if (client->handler->positions != NULL) {
            client->handler->positions(client->ctx, link->target->number,
                                       nk_bytes_of(reply->response.data, reply->response.len),
                                       nk_rpc_link_record_positions(client, link, now_us));
        }
    }
    return frame != NULL;
}

bool nk_rpc_receive(struct nk_rpc_client *client, nk_peer from, struct nk_bytes message,
                    uint64_t now_us)
{
    nk_arena_reset(&client->arena);
    const shard_replies *frame = (const shard_replies *)nk_unpack(
        &norikv__internal__v1__shard_replies__descriptor, message, &client->arena);
    if (frame == NULL || frame->n_led_shard != frame->n_led_term) {
        return false;
    }
    struct nk_rpc_link *link = find_link(client, from);
    if (link == NULL) {
        return true;
    }
    if (frame->probe != 0) {
        nk_rpc_link_receive_probe(client, link, frame, now_us);
        report_reachability(client, link->target);
        return true;
    }
    enum nk_rpc_frame_order order = nk_rpc_link_record_frame(client, link, frame, now_us);

    /* A draining link may lag behind the direct link, and may be closed before it catches up. */
    if (!link->draining && client->handler->leaders != NULL) {
        client->handler->leaders(client->ctx, link->target->number, frame,
                                 order != NK_RPC_FRAME_GAP && frame->number == 1);
    }
    bool decoded = deliver_replies(client, link, frame, now_us);
    if (order != NK_RPC_FRAME_NEXT) {
        link->resuming = link->state == NK_RPC_RESPONSIVE || is_resuming(link);
        handle_link_loss(client, link, NK_RPC_CONNECTING);
    }
    if (order == NK_RPC_FRAME_GAP) {
        /* The link was reopened, so the next check must send its ping. */
        client->next_check_us = 0;
    } else {
        nk_rpc_link_confirm(client, link, now_us);
        report_reachability(client, link->target);
    }
    return decoded;
}

/* ---- Timeouts ---- */

static void check_link(struct nk_rpc_client *client, struct nk_rpc_link *link, uint64_t now_us)
{
    enum nk_rpc_silence silence = nk_rpc_link_check(client, link, now_us);
    if (silence == NK_RPC_SILENCE_BROKEN) {
        handle_link_loss(client, link, NK_RPC_SILENT);
    } else if (silence == NK_RPC_SILENCE_LONG && link->state != NK_RPC_SILENT) {
        mark_link_down(client, link, NK_RPC_SILENT);
        NK_LIST_FOR_EACH_SAFE (struct nk_rpc_request, request, &link->sent, item.node) {
            client->handler->failed(client->ctx, request, NK_RPC_OVERDUE);
        }
        nk_rpc_fail_all(client, nk_rpc_link_take_unsent(link), NK_RPC_LINK_DOWN);
    }
}

static void extend_timeouts(struct nk_rpc_link *link, uint64_t span_us, uint64_t now_us)
{
    link->received_us = nk_min_u64(link->received_us + span_us, now_us);
    link->progress_us = nk_min_u64(link->progress_us + span_us, now_us);
}

/* Updates the longest round-trip time, and decides whether to keep standby links. */
static void measure_latency(struct nk_rpc_client *client, uint64_t now_us)
{
    client->stats.remote_round_trip_us = 0;
    client->keeps_standby_links = false;
    for (size_t i = 0; i < client->target_count; i++) {
        struct nk_rpc_target *target = client->targets[i];
        const struct nk_rpc_link *link = nk_rpc_route(target);

        /* A distant target that recovers from an outage does not have to wait again. */
        if (link == NULL || nk_rpc_link_is_local(link)) {
            continue;
        }
        uint64_t round_trip_us = nk_round_trip_get(&link->round_trip);
        client->stats.remote_round_trip_us =
            nk_max_u64(client->stats.remote_round_trip_us, round_trip_us);
        if (round_trip_us <= NK_LAN_ROUND_TRIP_US) {
            target->distant_since_us = 0;
        } else if (target->distant_since_us == 0) {
            target->distant_since_us = now_us;
        } else if (now_us - target->distant_since_us >= NK_RPC_STANDBY_DELAY_MS * NK_US_PER_MS) {
            client->keeps_standby_links = true;
        }
    }
}

uint64_t nk_rpc_check(struct nk_rpc_client *client, uint64_t now_us)
{
    if (now_us < client->next_check_us) {
        return client->next_check_us;
    }
    uint64_t elapsed_us = now_us - client->last_check_us;
    client->last_check_us = now_us;
    client->next_check_us = UINT64_MAX;
    for (size_t i = 0; i < client->target_count; i++) {
        struct nk_rpc_target *target = client->targets[i];

        /* A late check means that this process was paused and could not receive frames. */
        if (elapsed_us >= client->timeouts.silent_us) {
            extend_timeouts(&target->direct, elapsed_us, now_us);
            extend_timeouts(&target->relayed, elapsed_us, now_us);
        }
        check_link(client, &target->direct, now_us);
    }
    for (size_t i = 0; i < client->target_count; i++) {
        nk_rpc_relay_check(client, client->targets[i], now_us);
        check_link(client, &client->targets[i]->relayed, now_us);
    }
    measure_latency(client, now_us);
    uint64_t interval_us = nk_scan_interval_us(client->target_count);
    client->next_check_us = nk_max_u64(client->next_check_us, now_us + interval_us);
    return client->next_check_us;
}
