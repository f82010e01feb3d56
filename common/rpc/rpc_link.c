/* Implements one link of the RPC client: its timeouts, pings, batches and send window. */

#include "common/rpc/rpc_link.h"

#include "proto/frame.h"

/* The maximum number of requests, and of canceled IDs, in one frame. Requests normally reach
 * NK_FRAME_BYTES_SOFT first. */
#define BATCH_REQUESTS_MAX     ((size_t)8192)
/* An upper bound on the encoded size of a request, excluding its payload. */
#define REQUEST_OVERHEAD_BYTES ((size_t)32)

/* The same bound for the token, the nonce and the attempt number, which few requests have. */
#define TOKEN_BYTES            ((size_t)32)
#define POSITIONS_RETRY_US     ((uint64_t)(500 * NK_US_PER_MS))
#define PING_INTERVAL_US_MIN   ((uint64_t)(2 * NK_US_PER_MS))

/* A link may become idle after this time without a request. */
#define IDLE_AFTER_US          ((uint64_t)(5 * NK_US_PER_SEC))

/* The link timeouts are extended by these multiples of the round-trip time. Network latency does
 * not affect the interval between heartbeats, but a fragment sent during TCP slow start or a
 * retransmission can delay a heartbeat by two round trips. */
#define SILENT_ROUND_TRIPS     3
#define BROKEN_ROUND_TRIPS     5

/* The round-trip time is sampled about once per second. Samples are capped, because the first
 * sample may include the shardhost's startup time. */
#define ROUND_TRIP_PERIOD_US   ((uint64_t)(2 * NK_US_PER_SEC))
#define ROUND_TRIP_US_MAX      ((uint64_t)NK_US_PER_SEC)

/* The time that a frame may spend in network queues before its acknowledgment is considered
 * overdue. */
#define QUEUE_DELAY_US         ((uint64_t)(500 * NK_US_PER_MS))

/* The maximum timeout extension during congestion. Connections that share a full network queue lose
 * packets, and one connection may stall for several retransmission timeouts while the others use
 * the bandwidth. */
#define CONGESTION_US_MAX      ((uint64_t)(1500 * NK_US_PER_MS))
#define CONGESTION_MEMORY_US   ((uint64_t)(3 * NK_US_PER_SEC))

/* The size of the padding, which is chosen to be larger than a jumbo frame. */
#define PADDING_BYTES          ((size_t)(10 * NK_KIB))

typedef Norikv__Internal__V1__ShardRequest shard_request;
typedef Norikv__Internal__V1__ShardRequests shard_requests;

static const uint8_t padding[PADDING_BYTES];

static void reconnect(struct nk_rpc_client *client, struct nk_rpc_link *link, uint64_t now_us);
static void send_ping(struct nk_rpc_client *client, struct nk_rpc_link *link, uint64_t now_us);
static enum nk_err send_requests(struct nk_rpc_client *client, struct nk_rpc_link *link,
                                 shard_requests *batch, uint64_t now_us);
static void reset_window(struct nk_rpc_link *link);
static enum nk_err flush_link(struct nk_rpc_client *client, struct nk_rpc_link *link,
                              uint64_t now_us);
static bool has_send_window(const struct nk_rpc_link *link);
static size_t collect_batch(struct nk_rpc_client *client, const struct nk_rpc_link *link,
                            uint64_t now_us);
static void mark_dirty(struct nk_rpc_client *client, struct nk_rpc_link *link);
static uint64_t silent_at_us(const struct nk_rpc_client *client, const struct nk_rpc_link *link);

static bool is_direct(const struct nk_rpc_link *link)
{
    return link == &link->target->direct;
}

static const char *role_of(const struct nk_rpc_target *target)
{
    return target->is_admin ? "admin" : "shardhost";
}

struct nk_rpc_link *nk_rpc_route(struct nk_rpc_target *target)
{
    if (target->direct.state == NK_RPC_RESPONSIVE) {
        return &target->direct;
    }
    struct nk_rpc_link *relayed = &target->relayed;
    return relayed->state == NK_RPC_RESPONSIVE && !relayed->draining ? relayed : NULL;
}

void nk_rpc_link_reset(struct nk_rpc_client *client, struct nk_rpc_link *link,
                       const struct nk_rpc_link *next_hop, uint64_t now_us)
{
    link->next_hop = next_hop;
    link->state = is_direct(link) ? link->state : NK_RPC_CONNECTING;
    link->draining = false;
    link->round_trip = (struct nk_round_trip){0};
    reconnect(client, link, now_us);
}

/* An admin process does not acknowledge batches, so the result is false until the first
 * acknowledgment. */
static bool awaits_acknowledgment(const struct nk_rpc_link *link)
{
    return link->acknowledged_batch != 0 && link->acknowledged_batch < link->sent_batch;
}

static void add_round_trip(struct nk_rpc_link *link, uint64_t sample_us, uint64_t now_us)
{
    nk_round_trip_add(&link->round_trip, nk_min_u64(sample_us, ROUND_TRIP_US_MAX), now_us,
                      ROUND_TRIP_PERIOD_US);
}

void nk_rpc_limit_round_trip(struct nk_rpc_link *link, uint64_t sample_us, uint64_t now_us)
{
    if (sample_us < nk_round_trip_get(&link->round_trip)) {
        add_round_trip(link, sample_us, now_us);
    }
}

static void extend_timeouts(struct nk_rpc_client *client, uint64_t congestion_us, uint64_t now_us)
{
    if (congestion_us > 0 && congestion_us >= client->stats.congestion_us / 2) {
        client->stats.congestion_us = nk_max_u64(client->stats.congestion_us, congestion_us);
        client->congestion_end_us = now_us + CONGESTION_MEMORY_US;
    }
}

/* Updates stats.congestion_us based on how long the link's large transfers have been in progress.
 * An outgoing batch is measured only when `acknowledged` advances, because a path that delivers
 * nothing has failed rather than being congested. An acknowledgment may be delayed until the next
 * heartbeat, so one heartbeat interval is subtracted from the duration. */
static void measure_congestion(struct nk_rpc_client *client, const struct nk_rpc_link *link,
                               uint64_t acknowledged, uint64_t now_us)
{
    uint64_t elapsed_us = link->fragments.size > 0 ? now_us - link->first_fragment_us : 0;
    if (link->acknowledged_batch < link->timed_batch && acknowledged > link->acknowledged_batch) {
        elapsed_us = nk_max_u64(elapsed_us, now_us - link->timed_since_us);
    }
    elapsed_us -= nk_min_u64(elapsed_us, client->timeouts.heartbeat_us);
    extend_timeouts(client, nk_min_u64(4 * elapsed_us, CONGESTION_US_MAX), now_us);
}

/* Records whether the local shardhost receives the heartbeats of all other shardhosts on time. If
 * it does not, the next check makes the idle links request heartbeats again. */
static void record_peer_status(struct nk_rpc_client *client, bool on_time, uint64_t now_us)
{
    if (on_time) {
        client->idle_until_us = now_us + client->timeouts.silent_us / 2;
    } else if (client->idle_until_us != 0) {
        client->idle_until_us = 0;
        client->next_check_us = 0;
    }
}

enum nk_rpc_frame_order nk_rpc_link_record_frame(struct nk_rpc_client *client,
                                                 struct nk_rpc_link *link,
                                                 const Norikv__Internal__V1__ShardReplies *frame,
                                                 uint64_t now_us)
{
    bool next = link->target->is_admin || (frame->number == link->frame_number + 1 &&
                                           frame->incarnation == link->incarnation);
    if (!next) {
        nk_buf_deinit(&link->fragments);
        reset_window(link);
    }
    if ((!next && (frame->number != 1 || frame->incarnation == 0)) ||
        link->fragments.size + frame->fragment.len > NK_FRAME_BYTES_MAX) {
        reconnect(client, link, now_us);
        return NK_RPC_FRAME_GAP;
    }
    if (!link->round_trip.measured && link->sent_batch > 0) {
        /* Take the first sample from the time since the first ping. */
        add_round_trip(link, now_us - link->progress_us, now_us);
    }
    measure_congestion(client, link, frame->acknowledged, now_us);
    if (link->fragments.size == 0) {
        link->first_fragment_us = now_us;
    }

    /* Treat replies as progress, because the acknowledgment may be queued behind them. A delayed
     * acknowledgment of an older batch is not progress. */
    bool acknowledges = !next || frame->acknowledged > link->acknowledged_batch;
    if (acknowledges || frame->n_replies > 0 || frame->fragment.len > 0) {
        link->progress_us = now_us;
    }
    nk_buf_append(&link->fragments, nk_bytes_of(frame->fragment.data, frame->fragment.len));
    link->acknowledged_batch = acknowledges ? frame->acknowledged : link->acknowledged_batch;
    link->incarnation = frame->incarnation;
    link->frame_number = frame->number;
    link->received_us = now_us;
    link->resume_ping_us = 0;
    if (nk_rpc_link_is_local(link) && !link->target->is_admin) {
        record_peer_status(client, frame->peers_on_time, now_us);
    }
    nk_frame_window_acknowledge(&link->window, frame->acknowledged, now_us);
    if (frame->acknowledgment_requested) {
        link->acknowledgment_due = true;
        mark_dirty(client, link);
    }

    /* The relayed link reports the same leader changes as the direct link, but possibly later.
     * Switching back to the direct link is safe only with a complete list of leaders, so reconnect
     * to receive that list in the first frame. */
    if (frame->n_led_shard > 0 && is_direct(link) && link->target->relayed.peer != 0 &&
        now_us >= silent_at_us(client, link)) {
        reconnect(client, link, now_us);
        return NK_RPC_FRAME_GAP;
    }
    return next ? NK_RPC_FRAME_NEXT : NK_RPC_FRAME_FIRST;
}

/* Returns the time from which the link's timeouts are measured. Heartbeats show only that the
 * inbound direction works, so they do not reset the timeouts while an acknowledgment is overdue. */
static uint64_t alive_us(const struct nk_rpc_link *link)
{
    if (!awaits_acknowledgment(link)) {
        return link->received_us;
    }
    return nk_min_u64(link->received_us, link->progress_us + QUEUE_DELAY_US);
}

uint64_t nk_rpc_link_late_at_us(const struct nk_rpc_client *client, const struct nk_rpc_link *link)
{
    return alive_us(link) + client->timeouts.silent_us + client->stats.congestion_us;
}

static uint64_t silent_at_us(const struct nk_rpc_client *client, const struct nk_rpc_link *link)
{
    return nk_rpc_link_late_at_us(client, link) +
           SILENT_ROUND_TRIPS * nk_round_trip_get(&link->round_trip);
}

static uint64_t broken_at_us(const struct nk_rpc_client *client, const struct nk_rpc_link *link)
{
    if (link->peer == 0) {
        return link->received_us + client->timeouts.broken_us;
    }

    /* A Unix domain socket never fails silently. Silence means that the peer is paused and will
     * respond later. */
    if (nk_rpc_link_is_local(link)) {
        return UINT64_MAX;
    }

    /* An admin process does not fragment its replies, so no frame arrives while a large reply is in
     * transit. Use a longer timeout in that case, and while the link is connecting. */
    if (link->incarnation == 0 || link->target->is_admin) {
        return link->received_us + NK_LINK_SETUP_TIMEOUT_MS * NK_US_PER_MS;
    }
    return alive_us(link) + client->timeouts.broken_us + client->stats.congestion_us +
           BROKEN_ROUND_TRIPS * nk_round_trip_get(&link->round_trip);
}

void nk_rpc_link_confirm(struct nk_rpc_client *client, struct nk_rpc_link *link, uint64_t now_us)
{
    if (link->state == NK_RPC_RESPONSIVE || now_us >= silent_at_us(client, link)) {
        return;
    }
    link->state = NK_RPC_RESPONSIVE;
    if (is_direct(link)) {
        link->target->relayed.draining = link->target->relayed.next_hop != NULL;
    }
}

uint64_t nk_rpc_link_record_positions(struct nk_rpc_client *client, struct nk_rpc_link *link,
                                      uint64_t now_us)
{
    if (link->positions_sent_us == 0 ||
        (link->acknowledged_batch != 0 && link->acknowledged_batch < link->positions_batch)) {
        return UINT64_MAX;
    }
    uint64_t round_trip_us = now_us - link->positions_sent_us;
    add_round_trip(link, round_trip_us, now_us);
    link->positions_sent_us = 0;

    /* A client that transfers nothing itself can detect congestion only by its queueing delay. The
     * senders aim for NK_SEND_WINDOW_DELAY_US, and a path can cross two of their queues. */
    if (!nk_rpc_link_is_local(link) &&
        round_trip_us > nk_round_trip_get(&link->round_trip) + NK_SEND_WINDOW_DELAY_US / 2) {
        extend_timeouts(client, 2 * NK_SEND_WINDOW_DELAY_US, now_us);
    }
    return round_trip_us;
}

bool nk_rpc_link_is_standby(const struct nk_rpc_link *link)
{
    return link->peer != 0 && link->incarnation == 0 && !link->draining;
}

static enum nk_err send_frame(struct nk_rpc_client *client, const struct nk_rpc_link *link,
                              shard_requests *message)
{
    if (!is_direct(link)) {
        message->destination_node = link->target->node_id;
        message->destination_role = (char *)role_of(link->target);
    }
    nk_buf_clear(&client->frame);
    nk_frame_pack(&client->frame, NK_FRAME_SHARD_REQUESTS, &message->base);
    const struct nk_net *net = &client->env->net;
    return net->ops->send(net->ctx, link->peer, nk_buf_bytes(&client->frame));
}

void nk_rpc_link_probe(struct nk_rpc_client *client, struct nk_rpc_link *link, bool padded,
                       uint64_t now_us)
{
    shard_requests probe = NORIKV__INTERNAL__V1__SHARD_REQUESTS__INIT;
    probe.probe = now_us;
    probe.padding = (ProtobufCBinaryData){padded ? sizeof padding : 0, (uint8_t *)padding};
    link->probe_sent_us = now_us;
    if (padded) {
        link->padded_probe_us = now_us;
    }
    (void)send_frame(client, link, &probe);
}

/* Fails over from an unresponsive direct link to the standby link, without waiting for a response
 * to a ping. Failover requires a successful probe that was sent after the direct link became
 * late. Otherwise, writes could be sent to a dead shardhost, and their outcome would be unknown. */
static void activate_standby(struct nk_rpc_client *client, struct nk_rpc_target *target,
                             uint64_t now_us)
{
    struct nk_rpc_link *link = &target->relayed;
    if (nk_rpc_link_is_standby(link) &&
        link->verified_us >= nk_rpc_link_late_at_us(client, &target->direct)) {
        link->incarnation = link->probed_incarnation;
        link->state = NK_RPC_RESPONSIVE;
        link->received_us = now_us;
        send_ping(client, link, now_us);
    }
}

void nk_rpc_link_receive_probe(struct nk_rpc_client *client, struct nk_rpc_link *link,
                               const Norikv__Internal__V1__ShardReplies *frame, uint64_t now_us)
{
    if (frame->probe <= link->probe_sent_us && frame->incarnation != 0) {
        link->verified_us = frame->probe;
        link->probe_received_us = now_us;
        link->probed_incarnation = frame->incarnation;
        add_round_trip(link, now_us - frame->probe, now_us);
    }

    /* On a low-bandwidth network, a padded probe can return after the direct link has timed out. */
    if (link->target->direct.state == NK_RPC_SILENT) {
        activate_standby(client, link->target, now_us);
    }
}

/* Returns whether the next ping must be padded to detect a path that drops only large packets.
 * Traffic must not switch back from a relay to such a path, and such a path must not be used to
 * reach a relay. A single padded frame stalls the connection, so the link never becomes responsive.
 * A working standby link needs no padded ping if it has sent a padded probe since the direct
 * link became late. */
static bool needs_padded_ping(const struct nk_rpc_client *client, struct nk_rpc_link *link)
{
    if (is_direct(link)) {
        return nk_rpc_route(link->target) == &link->target->relayed;
    }
    bool probed = link->verified_us != 0 &&
                  link->padded_probe_us >= nk_rpc_link_late_at_us(client, &link->target->direct);
    return link->sent_batch == 0 && !probed;
}

/* Keeps an idle link from timing out while the local shardhost monitors its peers, and otherwise
 * requests heartbeats again.
 *
 * The batch that ends an idle period is followed by one ping if no frame arrives. If the batch was
 * lost, the ping makes TCP retransmit it at once. TCP would otherwise wait for at least 200 ms, by
 * which time the link has timed out. */
static void check_idle_link(struct nk_rpc_client *client, struct nk_rpc_link *link, uint64_t now_us)
{
    if (link->idle && now_us < client->idle_until_us && link->state == NK_RPC_RESPONSIVE) {
        link->received_us = now_us;
        client->next_check_us = nk_min_u64(client->next_check_us, client->idle_until_us);
    } else if (link->idle) {
        send_ping(client, link, now_us);
    } else if (link->resume_ping_us > now_us) {
        client->next_check_us = nk_min_u64(client->next_check_us, link->resume_ping_us);
    } else if (link->resume_ping_us != 0) {
        link->resume_ping_us = 0;
        send_ping(client, link, now_us);
    }
}

enum nk_rpc_silence nk_rpc_link_check(struct nk_rpc_client *client, struct nk_rpc_link *link,
                                      uint64_t now_us)
{
    struct nk_rpc_target *target = link->target;
    if (link->next_hop == NULL) {
        return NK_RPC_SILENCE_NONE;
    }

    /* A standby link sends no pings while the direct link is in use, so that leader changes
     * arrive on only one link at a time. The standby link's timeouts do not start until the direct
     * link fails. */
    if (!is_direct(link) && link->incarnation == 0 && nk_rpc_route(target) == &target->direct) {
        link->received_us = now_us;
        return NK_RPC_SILENCE_NONE;
    }
    if (now_us >= client->congestion_end_us) {
        client->stats.congestion_us = 0;
    }
    check_idle_link(client, link, now_us);
    enum nk_rpc_silence silence = NK_RPC_SILENCE_NONE;
    if (now_us >= broken_at_us(client, link)) {
        reconnect(client, link, now_us);
        silence = NK_RPC_SILENCE_BROKEN;
    } else if (now_us >= silent_at_us(client, link)) {
        silence = NK_RPC_SILENCE_LONG;
        if (is_direct(link) && link->state == NK_RPC_RESPONSIVE) {
            activate_standby(client, target, now_us);
        }
    }
    uint64_t due_us = silent_at_us(client, link);
    bool connecting = link->incarnation == 0 || silence != NK_RPC_SILENCE_NONE;
    if (connecting || target->is_admin) {
        /* Send pings frequently at first, because the connection is usually established
         * quickly. Padded pings at that rate would saturate a slow network. */
        bool frequent = connecting && !(is_direct(link) && needs_padded_ping(client, link));
        uint64_t interval_us = nk_min_u64(frequent ? (now_us - alive_us(link)) / 4 : UINT64_MAX,
                                          client->timeouts.heartbeat_us);
        interval_us = nk_max_u64(interval_us, PING_INTERVAL_US_MIN);
        if (now_us >= link->pinged_us + interval_us) {
            send_ping(client, link, now_us);
        }
        due_us = link->pinged_us + interval_us;
    }
    due_us = nk_min_u64(due_us, now_us + client->timeouts.silent_us / 2);
    client->next_check_us = nk_min_u64(client->next_check_us, due_us);
    return silence;
}

/* Closes the current connection and opens a new one, which restarts the frame numbers. */
static void reconnect(struct nk_rpc_client *client, struct nk_rpc_link *link, uint64_t now_us)
{
    const struct nk_net *net = &client->env->net;
    if (link->peer != 0) {
        net->ops->close(net->ctx, link->peer);
    }
    link->peer = 0;
    link->incarnation = 0;
    link->frame_number = 0;
    link->received_us = now_us;
    link->idle = false;
    link->resume_ping_us = 0;
    link->pinged_us = 0;
    link->positions_sent_us = 0;
    link->sent_batch = 0;
    link->acknowledged_batch = 0;
    link->probe_sent_us = 0;
    link->padded_probe_us = 0;
    link->verified_us = 0;
    nk_buf_deinit(&link->canceled);
    nk_buf_deinit(&link->fragments);
    reset_window(link);

    /* The relay's target entry may have been closed or reused since the relay was chosen. */
    const struct nk_rpc_target *hop = link->next_hop != NULL ? link->next_hop->target : NULL;
    if (hop == NULL || hop->address[0] == '\0' || (hop->is_admin && !is_direct(link))) {
        return;
    }
    enum nk_err err = nk_net_connect(
        net, hop->address, nk_process_name_of(role_of(hop), hop->node_id, 0), &link->peer);
    if (err != NK_OK) {
        /* The connection is retried when a later check finds that the link has timed out. */
        link->peer = 0;
        nk_log_warn(&client->env->log, "rpc", "failed to open connection",
                    NK_LOG_TEXT("address", hop->address), NK_LOG_TEXT("reason", nk_err_name(err)));
    }
}

/* Resets the send window. Any partially sent batch is discarded, because its remaining fragments
 * must not be delivered to another incarnation of the target. */
static void reset_window(struct nk_rpc_link *link)
{
    nk_frame_window_init(&link->window, NK_FRAME_WINDOW_RPC);
    nk_buf_deinit(&link->outgoing);
    link->outgoing_offset = 0;
    link->timed_batch = 0;
    link->acknowledgment_due = false;
}

/* Sends an empty batch. A shardhost that does not know the connection responds with frame number
 * 1. */
static void send_ping(struct nk_rpc_client *client, struct nk_rpc_link *link, uint64_t now_us)
{
    shard_requests batch = NORIKV__INTERNAL__V1__SHARD_REQUESTS__INIT;
    link->pinged_us = now_us;
    if (needs_padded_ping(client, link)) {
        batch.padding = (ProtobufCBinaryData){sizeof padding, (uint8_t *)padding};
    }
    (void)send_requests(client, link, &batch, now_us);
}

void nk_rpc_detach(struct nk_rpc_request *request)
{
    if (request->state != NK_RPC_IDLE) {
        nk_list_remove(&request->item.node);
        request->state = NK_RPC_IDLE;
    }
}

static void add_to_batch(struct nk_rpc_link *link, struct nk_send_item *item)
{
    nk_list_append(&link->queued, &item->node);
    link->queued_bytes += item->bytes;
}

void nk_rpc_enqueue(struct nk_rpc_client *client, uint32_t target, struct nk_rpc_request *request)
{
    struct nk_rpc_link *link = nk_rpc_route(client->targets[target]);
    link = link != NULL ? link : &client->targets[target]->direct;
    nk_rpc_detach(request);
    request->state = NK_RPC_QUEUED;
    request->link = link;
    link->used_us = nk_mono_us(&client->env->clock);
    struct nk_send_item *item = &request->item;
    item->bytes =
        request->message.size + REQUEST_OVERHEAD_BYTES + (request->token != 0 ? TOKEN_BYTES : 0);
    bool needs_fragments = item->bytes > NK_FRAME_WINDOW_FRAME_BYTES && !nk_rpc_link_is_local(link);
    if ((!needs_fragments &&
         nk_send_queue_admits(&link->backlog, &link->window, link->queued_bytes)) ||
        !has_send_window(link)) {
        add_to_batch(link, item);
    } else {
        nk_send_queue_push(&link->backlog, item);
    }
    mark_dirty(client, link);
}

struct nk_list *nk_rpc_link_take_unsent(struct nk_rpc_link *link)
{
    for (enum nk_send_lane lane = 0; lane < NK_SEND_NONE; lane++) {
        struct nk_send_item *item;
        while ((item = nk_send_queue_pop(&link->backlog, lane)) != NULL) {
            nk_list_append(&link->queued, &item->node);
        }
    }
    link->queued_bytes = 0;
    return &link->queued;
}

void nk_rpc_fail_all(struct nk_rpc_client *client, struct nk_list *requests,
                     enum nk_rpc_failure failure)
{
    struct nk_rpc_request *request;
    while ((request = NK_LIST_FIRST(struct nk_rpc_request, requests, item.node)) != NULL) {
        nk_rpc_detach(request);
        client->handler->failed(client->ctx, request, failure);
    }
}

static void finish_outgoing(struct nk_rpc_link *link)
{
    nk_buf_deinit(&link->outgoing);
    link->outgoing_offset = 0;
    link->timed_batch = nk_min_u64(link->timed_batch, link->sent_batch);
}

void nk_rpc_cancel(struct nk_rpc_client *client, struct nk_rpc_request *request)
{
    struct nk_rpc_link *link = request->link;
    bool sent = request->state == NK_RPC_SENT;
    nk_rpc_detach(request);

    /* If the request is only partially sent, a cancellation would arrive before the remaining
     * fragments and have no effect. Drop the remaining fragments instead. The shardhost then
     * discards the incomplete request. */
    if (sent && link->outgoing.size > 0 && link->outgoing_id == request->id) {
        finish_outgoing(link);
    } else if (sent && link->canceled.size < BATCH_REQUESTS_MAX * sizeof request->id) {
        nk_buf_append(&link->canceled, nk_bytes_of(&request->id, sizeof request->id));
        mark_dirty(client, link);
    }
}

void nk_rpc_flush(struct nk_rpc_client *client, uint64_t now_us)
{
    struct nk_list blocked;
    nk_list_init(&blocked);
    struct nk_rpc_link *link;
    while ((link = NK_LIST_FIRST(struct nk_rpc_link, &client->dirty, dirty)) != NULL) {
        nk_list_remove(&link->dirty);
        enum nk_err err = flush_link(client, link, now_us);
        if (err != NK_OK) {
            /* Cancellations can be dropped, because they only save work on the shardhost. */
            nk_buf_clear(&link->canceled);
            nk_rpc_fail_all(client, nk_rpc_link_take_unsent(link),
                            err == NK_BUSY ? NK_RPC_QUEUE_FULL : NK_RPC_DISCONNECTED);
        }
        if (!nk_list_linked(&link->dirty) && link->backlog.is_active) {
            nk_list_append(&blocked, &link->dirty);
        }
    }
    while ((link = NK_LIST_FIRST(struct nk_rpc_link, &blocked, dirty)) != NULL) {
        nk_list_remove(&link->dirty);
        mark_dirty(client, link);
    }
}

static bool may_be_idle(const struct nk_rpc_client *client, const struct nk_rpc_link *link,
                        uint64_t now_us)
{
    return is_direct(link) && !nk_rpc_link_is_local(link) && link->state == NK_RPC_RESPONSIVE &&
           now_us < client->idle_until_us && now_us - link->used_us >= IDLE_AFTER_US &&
           nk_list_empty(&link->sent) && nk_list_empty(&link->queued) && !link->backlog.is_active;
}

void nk_rpc_request_positions(struct nk_rpc_client *client, uint32_t target,
                              struct nk_bytes message, uint64_t now_us)
{
    if (target >= client->target_count) {
        return;
    }
    shard_request request = NORIKV__INTERNAL__V1__SHARD_REQUEST__INIT;
    request.id = NK_RPC_POSITIONS_ID;
    request.op = NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_HEALTH_REPORT;
    request.request = (ProtobufCBinaryData){message.size, (uint8_t *)message.data};
    request.timeout_ms = 1000;
    shard_request *requests[] = {&request};
    shard_requests batch = NORIKV__INTERNAL__V1__SHARD_REQUESTS__INIT;
    batch.requests = requests;
    batch.n_requests = 1;
    struct nk_rpc_link *link = nk_rpc_route(client->targets[target]);
    link = link != NULL ? link : &client->targets[target]->direct;
    batch.idle = may_be_idle(client, link, now_us);
    uint64_t retry_us = POSITIONS_RETRY_US + 2 * nk_round_trip_get(&link->round_trip);
    bool waiting = link->positions_sent_us != 0 && now_us - link->positions_sent_us < retry_us;
    if (link->frame_number != 0 && !waiting &&
        send_requests(client, link, &batch, now_us) == NK_OK) {
        link->positions_sent_us = now_us;
        link->positions_batch = link->sent_batch;
    }
}

/* Returns true if the link uses a send window. A direct link enables the window when its ping has
 * been acknowledged. A relayed link can carry requests before that, because it may be activated on
 * the basis of a probe. An admin process neither acknowledges batches nor reassembles fragments. */
static bool has_send_window(const struct nk_rpc_link *link)
{
    return (link->acknowledged_batch != 0 || !is_direct(link)) && !link->target->is_admin;
}

static size_t payload_bytes(const shard_requests *batch)
{
    size_t bytes = batch->fragment.len;
    for (size_t i = 0; i < batch->n_requests; i++) {
        bytes += batch->requests[i]->request.len + REQUEST_OVERHEAD_BYTES;
    }
    return bytes;
}

/* Records whether the heartbeats are suspended. When they resume, the shardhost responds at once.
 * The timeout for this response is halved, because the shardhost may already have failed without
 * the local shardhost having detected the failure. */
static void set_idle(struct nk_rpc_client *client, struct nk_rpc_link *link, bool idle,
                     uint64_t now_us)
{
    if (link->idle && !idle) {
        link->received_us = now_us - nk_min_u64(now_us, client->timeouts.silent_us / 2);
        link->resume_ping_us = now_us + client->timeouts.heartbeat_us;
        uint64_t due_us = nk_min_u64(link->resume_ping_us, silent_at_us(client, link));
        client->next_check_us = nk_min_u64(client->next_check_us, due_us);
    } else if (idle) {
        client->next_check_us = nk_min_u64(client->next_check_us, client->idle_until_us);
    }
    link->idle = idle;
}

static enum nk_err send_requests(struct nk_rpc_client *client, struct nk_rpc_link *link,
                                 shard_requests *batch, uint64_t now_us)
{
    if (link->peer == 0) {
        return NK_UNAVAILABLE;
    }
    shard_requests message = *batch;

    /* An admin process counts a batch without an incarnation as stale, even if it is empty. */
    message.incarnation = link->incarnation == 0 && link->target->is_admin
                              ? link->target->incarnation
                              : link->incarnation;
    message.number = link->sent_batch + 1;
    message.accepts_fragments = !nk_rpc_link_is_local(link);
    message.acknowledged = link->frame_number;
    size_t bytes = has_send_window(link) ? payload_bytes(batch) : 0;
    message.acknowledgment_requested =
        bytes > 0 && nk_frame_window_needs_acknowledgment(&link->window, bytes, now_us);
    enum nk_err err = send_frame(client, link, &message);
    set_idle(client, link, batch->idle && err == NK_OK, now_us);
    if (err != NK_OK) {
        return err;
    }
    if (link->acknowledged_batch >= link->sent_batch) {
        link->progress_us = now_us;
    }
    link->sent_batch++;
    link->acknowledgment_due = false;
    if (bytes > 0) {
        nk_frame_window_add(&link->window, link->sent_batch, bytes, now_us);
    }
    return NK_OK;
}

/* Sends the next fragment of `outgoing`. After an error, the same fragment can be sent again. */
static enum nk_err send_fragment(struct nk_rpc_client *client, struct nk_rpc_link *link,
                                 uint64_t now_us)
{
    size_t remaining = link->outgoing.size - link->outgoing_offset;
    shard_requests batch = NORIKV__INTERNAL__V1__SHARD_REQUESTS__INIT;
    batch.fragment.data = link->outgoing.data + link->outgoing_offset;
    batch.fragment.len = nk_min_size(remaining, nk_frame_window_next_fragment_bytes(&link->window));
    batch.fragment_offset = (uint32_t)link->outgoing_offset;
    batch.more_fragments = batch.fragment.len < remaining;
    enum nk_err err = send_requests(client, link, &batch, now_us);
    if (err != NK_OK) {
        return err;
    }
    link->outgoing_offset += batch.fragment.len;
    nk_send_queue_count_fragment(&link->backlog, batch.fragment.len);
    if (!batch.more_fragments) {
        finish_outgoing(link);
    }
    return NK_OK;
}

/* Sends the first fragment of `whole`, and stores the rest in `outgoing`. On error, nothing has
 * been sent and `outgoing` is empty. */
static enum nk_err start_fragments(struct nk_rpc_client *client, struct nk_rpc_link *link,
                                   const shard_requests *whole, uint64_t now_us)
{
    nk_pack(&whole->base, &link->outgoing);
    link->outgoing_id = whole->requests[0]->id;
    enum nk_err err = send_fragment(client, link, now_us);
    if (err != NK_OK) {
        nk_buf_deinit(&link->outgoing);
    } else if (link->timed_batch <= link->acknowledged_batch) {
        link->timed_batch = UINT64_MAX;
        link->timed_since_us = now_us;
    }
    return err;
}

/* Sends the cancellations and the first queued requests, in fragments if `split` is set. */
static enum nk_err send_batch(struct nk_rpc_client *client, struct nk_rpc_link *link, bool split,
                              uint64_t now_us)
{
    size_t count = collect_batch(client, link, now_us);
    shard_request *requests = (shard_request *)(void *)client->scratch.data;
    shard_request **pointers = (shard_request **)(void *)(requests + count);
    for (size_t i = 0; i < count; i++) {
        pointers[i] = &requests[i];
    }
    shard_requests batch = NORIKV__INTERNAL__V1__SHARD_REQUESTS__INIT;
    batch.requests = pointers;
    batch.n_requests = count;
    batch.cancelled = (uint64_t *)(void *)link->canceled.data;
    batch.n_cancelled = link->canceled.size / sizeof(uint64_t);
    enum nk_err err = split ? start_fragments(client, link, &batch, now_us)
                            : send_requests(client, link, &batch, now_us);
    if (err != NK_OK) {
        return err;
    }
    nk_buf_clear(&link->canceled);
    for (size_t i = 0; i < count; i++) {
        struct nk_rpc_request *request =
            NK_LIST_FIRST(struct nk_rpc_request, &link->queued, item.node);
        nk_list_remove(&request->item.node);
        nk_list_append(&link->sent, &request->item.node);
        request->state = NK_RPC_SENT;
        request->sent_count++;
    }
    return NK_OK;
}

/* Sends the cancellations, and the requests that the send window has admitted. */
static enum nk_err send_queued(struct nk_rpc_client *client, struct nk_rpc_link *link,
                               uint64_t now_us)
{
    enum nk_err err = NK_OK;
    while (err == NK_OK && (!nk_list_empty(&link->queued) || link->canceled.size > 0)) {
        err = send_batch(client, link, false, now_us);
    }
    link->queued_bytes = 0;
    return err;
}

static enum nk_err flush_link(struct nk_rpc_client *client, struct nk_rpc_link *link,
                              uint64_t now_us)
{
    enum nk_err err = NK_OK;
    while (err == NK_OK) {
        enum nk_send_lane lane = nk_send_queue_next(&link->backlog, &link->window,
                                                    link->queued_bytes, link->outgoing.size > 0);
        if (lane == NK_SEND_SMALL || lane == NK_SEND_WHOLE) {
            add_to_batch(link, nk_send_queue_pop(&link->backlog, lane));
        } else if (lane == NK_SEND_FRAGMENTED && nk_rpc_link_is_local(link)) {
            /* A Unix socket is never so slow that a large frame could look like a failure. */
            struct nk_send_item *item = nk_send_queue_pop(&link->backlog, lane);
            nk_send_queue_count_fragment(&link->backlog, item->bytes);
            add_to_batch(link, item);
        } else if (link->queued_bytes > 0 || link->canceled.size > 0) {
            err = send_queued(client, link, now_us);
        } else if (lane == NK_SEND_NONE) {
            break;
        } else if (link->outgoing.size > 0) {
            err = send_fragment(client, link, now_us);
        } else {
            nk_list_append(&link->queued, &nk_send_queue_pop(&link->backlog, lane)->node);
            err = send_batch(client, link, true, now_us);
        }
    }
    if (err == NK_OK && link->acknowledgment_due) {
        shard_requests empty = NORIKV__INTERNAL__V1__SHARD_REQUESTS__INIT;
        empty.idle = link->idle;
        (void)send_requests(client, link, &empty, now_us);
    }
    return err;
}

/* Fills `scratch` with the messages of the next batch, and reserves space for as many pointers
 * after them. Returns the number of messages. */
static size_t collect_batch(struct nk_rpc_client *client, const struct nk_rpc_link *link,
                            uint64_t now_us)
{
    size_t bytes_max = has_send_window(link) && !nk_rpc_link_is_local(link)
                           ? NK_FRAME_WINDOW_FRAME_BYTES
                           : NK_FRAME_BYTES_SOFT;
    size_t count = 0;
    size_t bytes = 0;
    nk_buf_clear(&client->scratch);
    NK_LIST_FOR_EACH (struct nk_rpc_request, queued, &link->queued, item.node) {
        bytes += queued->item.bytes;
        if (count == BATCH_REQUESTS_MAX || (count > 0 && bytes > bytes_max)) {
            break;
        }
        shard_request request = NORIKV__INTERNAL__V1__SHARD_REQUEST__INIT;
        request.id = queued->id;
        request.shard = queued->shard;
        request.op = queued->op;
        request.response_bytes_max = queued->response_bytes_max;
        request.token = queued->token;
        request.nonce = queued->nonce;
        request.attempt = queued->token != 0 ? queued->sent_count : 0;
        request.request =
            (ProtobufCBinaryData){queued->message.size, (uint8_t *)queued->message.data};
        uint64_t remaining_us = queued->deadline_us > now_us ? queued->deadline_us - now_us : 0;

        /* Round up, because a timeout of 0 means that the request has already expired. */
        request.timeout_ms =
            (uint32_t)nk_min_u64((remaining_us + NK_US_PER_MS - 1) / NK_US_PER_MS, UINT32_MAX);
        nk_buf_append(&client->scratch, nk_bytes_of(&request, sizeof request));
        count++;
    }
    nk_buf_reserve(&client->scratch, count * sizeof(shard_request *));
    return count;
}

static void mark_dirty(struct nk_rpc_client *client, struct nk_rpc_link *link)
{
    if (!nk_list_linked(&link->dirty)) {
        nk_list_append(&client->dirty, &link->dirty);
    }
}
