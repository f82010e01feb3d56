/* This is the last step of the write path (services/shardhost/README.md). replica/apply.c queues
 * the responses here, and replies_flush sends them to the gateways at the end of the tick. */

#include "services/shardhost/transport/replies.h"

#include "common/base/alloc.h"
#include "common/base/limits.h"
#include "common/base/list.h"
#include "common/base/map.h"
#include "proto/frame.h"

/* The approximate size of a ShardReply, excluding its response and message. */
#define REPLY_OVERHEAD_BYTES ((size_t)64)

/* The outboxes are sent before the end of the tick when their responses reach this size. */
#define ARENA_BYTES_SOFT     ((size_t)NK_MIB)

/* The heartbeats to an idle gateway resume after this time without a batch, because only a failed
 * send reveals that the gateway has disconnected. */
#define IDLE_HEARTBEAT_US    (10 * NK_US_PER_SEC)

/* The replies of one tenant in a backlog, oldest first, and their total size. */
struct backlog_share {
    struct nk_list replies;
    size_t bytes;
};

/* A reply that waits for the send window. */
struct queued_reply {
    struct nk_send_item item;
    struct caller caller;
    struct nk_list share_link;
    size_t response_bytes;

    /* A ShardReplies message of `item.bytes` that contains only this reply. */
    uint8_t packed[];
};

/* The responses queued for one gateway in the current tick. */
struct outbox {
    nk_peer peer;

    /* Links the outbox into replies.unflushed. */
    struct nk_list unflushed;

    /* The number of the last frame sent to the gateway, or 0. */
    uint64_t number;
    uint64_t acknowledged;

    /* A gateway on a Unix socket receives whole messages. It has reserved the memory of its
     * responses on this node, so its backlog does not count toward memory.reply_bytes. */
    bool is_remote;

    /* Set once the gateway acknowledges frames. A local gateway of 0.12.0 never does. */
    bool has_send_window;

    /* Set while the gateway waits for an acknowledgment that it has requested. */
    bool acknowledgment_due;

    /* The gateway needs no heartbeats before this time. It is 0 unless the gateway is idle. */
    uint64_t idle_until_us;

    /* The replies for the next frame, and their approximate size. */
    Norikv__Internal__V1__ShardReply **replies;
    size_t count;
    size_t capacity;
    size_t bytes;

    /* The fragments of an incomplete batch from the gateway. */
    struct nk_buf fragments;

    /* The waiting replies, their index by request ID, the backlog_share of each tenant that has
     * any, and their total size. All but the queue include `outgoing`. */
    struct nk_send_queue backlog;
    struct nk_map backlog_by_id;
    struct nk_map shares;
    size_t backlog_bytes;

    /* The reply that has been sent in part, or NULL, and the offset of its next fragment. */
    struct queued_reply *outgoing;
    size_t outgoing_offset;

    struct nk_frame_window window;
};

struct shard_term {
    /* The term in which this process leads the shard, or 0. */
    uint64_t term;

    /* Whether the term has changed since the last flush. */
    bool changed;
};

struct replies {
    const struct nk_service_context *context;
    struct metrics *metrics;

    /* Maps each gateway's nk_peer to its outbox. */
    struct nk_map outboxes;

    /* The outboxes that the next replies_flush must visit. */
    struct nk_list unflushed;

    /* The total size of the backlogs of the remote gateways. */
    size_t backlog_bytes;

    /* When the next heartbeats are due. */
    uint64_t heartbeat_us;
    bool peers_on_time;
    bool is_stopping;

    /* Indexed by shard ID, including the system shard. */
    struct shard_term *shard_terms;

    /* Set if any element of `shard_terms` has changed. */
    bool terms_changed;

    /* Holds the responses of the current tick. */
    struct nk_arena arena;

    /* The frame that is being built. It is empty between calls. */
    struct nk_buf frame;
};

static struct outbox *outbox_of(struct replies *replies, nk_peer peer);
static char *copy_text(struct nk_arena *arena, const char *text);
static enum nk_err send_outbox(struct replies *replies, struct outbox *outbox);
static void queue_reply(struct replies *replies, struct outbox *outbox, struct caller caller,
                        Norikv__Internal__V1__ShardReply *reply);
static void free_queued_reply(struct replies *replies, struct outbox *outbox,
                              struct queued_reply *queued);
static void add_leader_changes(struct replies *replies, bool all,
                               Norikv__Internal__V1__ShardReplies *message);
static void free_outbox(struct replies *replies, struct outbox *outbox);

/* Sends all outboxes, so that the memory of their responses can be reused within a tick. */
static void recycle_arena(struct replies *replies)
{
    size_t position = 0;
    struct nk_map_entry *entry;
    while ((entry = nk_map_next(&replies->outboxes, &position)) != NULL) {
        struct outbox *outbox = entry->value;
        if (outbox->count > 0) {
            (void)send_outbox(replies, outbox);
        }
    }
    nk_arena_reset(&replies->arena);
}

/* Responds with `err` and the size of a response that the gateway has to request again. */
static void withhold_response(struct replies *replies, struct caller caller, enum nk_err err,
                              size_t bytes)
{
    replies_add(replies, caller, err, NULL, NULL);
    const struct outbox *outbox = outbox_of(replies, caller.peer);
    outbox->replies[outbox->count - 1]->withheld_bytes = (uint32_t)bytes;
    nk_counter_add(&replies->metrics->withheld_replies, 1);
}

static struct backlog_share *find_largest_share(const struct outbox *outbox)
{
    struct backlog_share *largest = NULL;
    size_t position = 0;
    struct nk_map_entry *entry;
    while ((entry = nk_map_next(&outbox->shares, &position)) != NULL) {
        struct backlog_share *share = entry->value;
        largest = largest == NULL || share->bytes > largest->bytes ? share : largest;
    }
    return largest;
}

/* Returns whether a response may be added to a gateway's backlog, after withholding the newest
 * responses of tenants that hold more than the caller's tenant would. A backlog may be as large as
 * the memory that remains free, so a slow gateway leaves memory for the others. A response that
 * cannot be requested again may use all of the memory. If such responses fill the backlog, another
 * tenant may still use an equal share. */
static bool make_backlog_space(struct replies *replies, struct outbox *outbox, struct caller caller,
                               size_t bytes)
{
    size_t limit = replies->context->config->memory.reply_bytes;
    while (outbox->is_remote && outbox->backlog_bytes > 0 && bytes > NK_SEND_SMALL_BYTES &&
           replies->backlog_bytes + outbox->backlog_bytes + bytes > limit) {
        const struct backlog_share *own =
            nk_map_get(&outbox->shares, nk_map_key_u64(&caller.tenant));
        const struct backlog_share *largest = find_largest_share(outbox);
        struct queued_reply *newest =
            NK_CONTAINER_OF(largest->replies.prev, struct queued_reply, share_link);
        size_t own_bytes = (own != NULL ? own->bytes : 0) + bytes;
        if (largest->bytes <= own_bytes || newest == outbox->outgoing ||
            newest->caller.response_bytes_max == 0) {
            return own_bytes < nk_min_size(largest->bytes, limit / 2 / outbox->shares.count) ||
                   (caller.response_bytes_max == 0 && (caller.tenant == NK_SEND_TENANT_CLUSTER ||
                                                       replies->backlog_bytes + bytes <= limit));
        }
        withhold_response(replies, newest->caller, NK_BUSY, newest->response_bytes);
        free_queued_reply(replies, outbox, newest);
    }
    return true;
}

static void add_reply(struct replies *replies, struct outbox *outbox, struct caller caller,
                      Norikv__Internal__V1__ShardReply *reply)
{
    size_t bytes = REPLY_OVERHEAD_BYTES + reply->response.len + strlen(reply->message);
    size_t bytes_max = outbox->is_remote ? NK_FRAME_WINDOW_FRAME_BYTES : NK_FRAME_BYTES_SOFT;

    /* A reply without a response is no larger than its request, which has passed a send window. The
     * cluster's own replies, such as health reports, wait only if they have to be fragmented. */
    bool is_exempt =
        reply->response.len == 0 || (caller.tenant == NK_SEND_TENANT_CLUSTER && bytes <= bytes_max);
    bool needs_fragments = outbox->is_remote && bytes > bytes_max;
    if (outbox->has_send_window && !is_exempt &&
        (needs_fragments ||
         !nk_send_queue_admits(&outbox->backlog, &outbox->window, outbox->bytes))) {
        queue_reply(replies, outbox, caller, reply);
        return;
    }
    if (outbox->count > 0 && outbox->bytes + bytes > bytes_max) {
        (void)send_outbox(replies, outbox);
    }
    outbox->replies =
        nk_grow(outbox->replies, outbox->count, &outbox->capacity, sizeof *outbox->replies);
    outbox->replies[outbox->count++] = reply;
    outbox->bytes += bytes;
}

void replies_add(struct replies *replies, struct caller caller, enum nk_err err,
                 const char *message, const ProtobufCMessage *response)
{
    struct outbox *outbox = outbox_of(replies, caller.peer);
    size_t response_bytes = response != NULL ? protobuf_c_message_get_packed_size(response) : 0;
    if (caller.response_bytes_max != 0 && response_bytes > caller.response_bytes_max) {
        withhold_response(replies, caller, NK_RESPONSE_FULL, response_bytes);
        return;
    }
    if (!make_backlog_space(replies, outbox, caller, response_bytes)) {
        if (caller.response_bytes_max != 0) {
            withhold_response(replies, caller, NK_BUSY, response_bytes);
            return;
        }
        nk_counter_add(&replies->metrics->dropped_replies, 1);
        err = NK_TIMEOUT;
        message = "the shardhost had no memory for the response; the write may have been applied";
        response = NULL;
    }
    if (replies->arena.used_bytes >= ARENA_BYTES_SOFT) {
        recycle_arena(replies);
    }
    Norikv__Internal__V1__ShardReply *reply = nk_arena_alloc(&replies->arena, sizeof *reply);
    norikv__internal__v1__shard_reply__init(reply);
    reply->id = caller.id;
    reply->err = (uint32_t)err;
    if (message != NULL) {
        reply->message = copy_text(&replies->arena, message);
    }
    if (response != NULL) {
        reply->response.len = response_bytes;
        reply->response.data = nk_arena_alloc(&replies->arena, reply->response.len);
        (void)protobuf_c_message_pack(response, reply->response.data);
    }
    add_reply(replies, outbox, caller, reply);
}

void replies_withhold(struct replies *replies, struct caller caller, size_t bytes)
{
    withhold_response(replies, caller, NK_RESPONSE_FULL, bytes);
}

void replies_not_leader(struct replies *replies, struct caller caller, const char *leader_node)
{
    replies_add(replies, caller, NK_NOT_LEADER, "NOT_LEADER", NULL);
    const struct outbox *outbox = outbox_of(replies, caller.peer);
    outbox->replies[outbox->count - 1]->leader_node = copy_text(&replies->arena, leader_node);
}

void replies_require_nonce(struct replies *replies, struct caller caller, uint64_t nonce)
{
    replies_add(replies, caller, NK_UNAVAILABLE, NULL, NULL);
    const struct outbox *outbox = outbox_of(replies, caller.peer);
    outbox->replies[outbox->count - 1]->nonce = nonce;
}

static void schedule_flush(struct replies *replies, struct outbox *outbox)
{
    if (!nk_list_linked(&outbox->unflushed)) {
        nk_list_append(&replies->unflushed, &outbox->unflushed);
    }
}

/* Returns the outbox of a gateway, which is created if necessary, and schedules its flush. */
static struct outbox *outbox_of(struct replies *replies, nk_peer peer)
{
    struct outbox *outbox = nk_map_get(&replies->outboxes, nk_map_key_u64(&peer));
    if (outbox == NULL) {
        outbox = nk_alloc_zero(1, sizeof *outbox);
        outbox->peer = peer;
        nk_frame_window_init(&outbox->window, NK_FRAME_WINDOW_RPC);
        nk_send_queue_init(&outbox->backlog, SHARED_QUEUE_LINK_REPLIES);
        nk_map_init(&outbox->backlog_by_id);
        nk_map_init(&outbox->shares);
        nk_list_init(&outbox->unflushed);
        (void)nk_map_put(&replies->outboxes, nk_map_key_u64(&peer), outbox);
    }
    schedule_flush(replies, outbox);
    return outbox;
}

static char *copy_text(struct nk_arena *arena, const char *text)
{
    size_t size = strlen(text) + 1;
    char *copy = nk_arena_alloc(arena, size);
    memcpy(copy, text, size);
    return copy;
}

void replies_accept_batch(struct replies *replies, nk_peer gateway,
                          const Norikv__Internal__V1__ShardRequests *batch)
{
    struct outbox *outbox = outbox_of(replies, gateway);
    if (batch->number != outbox->acknowledged + 1 ||
        (batch->fragment.len > 0 && batch->fragment_offset == 0)) {
        nk_buf_deinit(&outbox->fragments);
    }
    outbox->acknowledged = batch->number;

    /* A gateway that is no longer idle is waiting for its first heartbeat. */
    outbox->acknowledgment_due |=
        batch->acknowledgment_requested || (outbox->idle_until_us != 0 && !batch->idle);
    uint64_t now_us = nk_mono_us(&replies->context->env->clock);
    outbox->idle_until_us = batch->idle ? now_us + IDLE_HEARTBEAT_US : 0;
    if (!outbox->has_send_window && (batch->accepts_fragments || batch->acknowledged != 0)) {
        outbox->has_send_window = true;
        outbox->is_remote = batch->accepts_fragments;
        nk_frame_window_init(&outbox->window,
                             outbox->is_remote ? NK_FRAME_WINDOW_RPC : NK_FRAME_WINDOW_LOCAL);
    }
    nk_frame_window_acknowledge(&outbox->window, batch->acknowledged, now_us);
}

void replies_echo_probe(struct replies *replies, nk_peer sender, uint64_t probe)
{
    Norikv__Internal__V1__ShardReplies message = NORIKV__INTERNAL__V1__SHARD_REPLIES__INIT;
    message.incarnation = replies->context->incarnation;
    message.probe = probe;
    nk_frame_pack(&replies->frame, NK_FRAME_SHARD_REPLIES, &message.base);
    const struct nk_net *net = &replies->context->env->net;
    (void)net->ops->send(net->ctx, sender, nk_buf_bytes(&replies->frame));
    nk_buf_recycle(&replies->frame);
}

bool replies_collect_fragment(struct replies *replies, nk_peer gateway,
                              const Norikv__Internal__V1__ShardRequests *batch,
                              struct nk_buf *out_packed)
{
    struct nk_buf *fragments = &outbox_of(replies, gateway)->fragments;
    if (batch->fragment_offset != fragments->size ||
        fragments->size + batch->fragment.len > NK_FRAME_BYTES_MAX) {
        nk_buf_deinit(fragments);
        return false;
    }
    nk_buf_append(fragments, nk_bytes_of(batch->fragment.data, batch->fragment.len));
    if (batch->more_fragments) {
        return false;
    }
    *out_packed = *fragments;
    *fragments = (struct nk_buf){0};
    return true;
}

void replies_announce_leader(struct replies *replies, uint32_t shard, uint64_t term)
{
    struct shard_term *shard_term = &replies->shard_terms[shard];
    if (shard_term->term != term) {
        *shard_term = (struct shard_term){.term = term, .changed = true};
        replies->terms_changed = true;
    }
}

/* Adds the fields that every frame has to `message`, and sends it together with the packed replies
 * that are already in `frame`. */
static enum nk_err send_numbered(struct replies *replies, struct outbox *outbox,
                                 Norikv__Internal__V1__ShardReplies *message, size_t payload_bytes)
{
    message->incarnation = replies->context->incarnation;
    message->acknowledged = outbox->acknowledged;
    message->peers_on_time = replies->peers_on_time && !outbox->is_remote;

    /* The number is consumed even if the send fails, so that the gateway detects the loss. */
    message->number = ++outbox->number;
    outbox->acknowledgment_due = false;

    /* An unfragmented report to an idle gateway bypasses the send window, because the gateway
     * requests only one report at a time. */
    bool lone_report = outbox->idle_until_us != 0 && message->fragment.len == 0;
    if (outbox->has_send_window && payload_bytes > 0 && !lone_report) {
        uint64_t now_us = nk_mono_us(&replies->context->env->clock);
        message->acknowledgment_requested =
            nk_frame_window_needs_acknowledgment(&outbox->window, payload_bytes, now_us);
        nk_frame_window_add(&outbox->window, outbox->number, payload_bytes, now_us);
    }
    if (outbox->number == 1 || replies->terms_changed) {
        add_leader_changes(replies, outbox->number == 1, message);
    }
    nk_frame_add(&replies->frame, &message->base);
    nk_frame_seal(&replies->frame, NK_FRAME_SHARD_REPLIES);
    const struct nk_net *net = &replies->context->env->net;
    enum nk_err err = net->ops->send(net->ctx, outbox->peer, nk_buf_bytes(&replies->frame));
    nk_buf_recycle(&replies->frame);
    return err;
}

static void queue_reply(struct replies *replies, struct outbox *outbox, struct caller caller,
                        Norikv__Internal__V1__ShardReply *reply)
{
    Norikv__Internal__V1__ShardReplies message = NORIKV__INTERNAL__V1__SHARD_REPLIES__INIT;
    message.replies = &reply;
    message.n_replies = 1;
    size_t bytes = protobuf_c_message_get_packed_size(&message.base);
    struct queued_reply *queued = nk_alloc(sizeof *queued + bytes);
    *queued = (struct queued_reply){.item = {.tenant = caller.tenant, .bytes = bytes},
                                    .caller = caller,
                                    .response_bytes = reply->response.len};
    (void)protobuf_c_message_pack(&message.base, queued->packed);
    nk_send_queue_push(&outbox->backlog, &queued->item);
    (void)nk_map_put(&outbox->backlog_by_id, nk_map_key_u64(&caller.id), queued);
    struct backlog_share *share = nk_map_get(&outbox->shares, nk_map_key_u64(&caller.tenant));
    if (share == NULL) {
        share = nk_alloc_zero(1, sizeof *share);
        nk_list_init(&share->replies);
        (void)nk_map_put(&outbox->shares, nk_map_key_u64(&caller.tenant), share);
    }
    nk_list_append(&share->replies, &queued->share_link);
    share->bytes += bytes;
    outbox->backlog_bytes += bytes;
    replies->backlog_bytes += outbox->is_remote ? bytes : 0;
}

static void free_queued_reply(struct replies *replies, struct outbox *outbox,
                              struct queued_reply *queued)
{
    struct nk_bytes tenant = nk_map_key_u64(&queued->caller.tenant);
    struct backlog_share *share = nk_map_get(&outbox->shares, tenant);
    nk_list_remove(&queued->item.node);
    nk_list_remove(&queued->share_link);
    share->bytes -= queued->item.bytes;
    outbox->backlog_bytes -= queued->item.bytes;
    replies->backlog_bytes -= outbox->is_remote ? queued->item.bytes : 0;
    if (share->bytes == 0) {
        nk_free(nk_map_remove(&outbox->shares, tenant));
    }
    if (queued == outbox->outgoing) {
        outbox->outgoing = NULL;
        outbox->outgoing_offset = 0;
    }
    (void)nk_map_remove(&outbox->backlog_by_id, nk_map_key_u64(&queued->caller.id));
    nk_free(queued);
}

void replies_cancel(struct replies *replies, struct caller caller)
{
    struct outbox *outbox = outbox_of(replies, caller.peer);
    struct queued_reply *queued = nk_map_get(&outbox->backlog_by_id, nk_map_key_u64(&caller.id));

    /* A partly sent reply is completed, because the gateway is reassembling it. */
    if (queued != NULL && queued != outbox->outgoing) {
        free_queued_reply(replies, outbox, queued);
    }
}

static struct queued_reply *pop_reply(struct outbox *outbox, enum nk_send_lane lane)
{
    struct nk_send_item *item = nk_send_queue_pop(&outbox->backlog, lane);
    return item != NULL ? NK_CONTAINER_OF(item, struct queued_reply, item) : NULL;
}

static void drop_backlog(struct replies *replies, struct outbox *outbox)
{
    struct queued_reply *queued = outbox->outgoing;
    for (enum nk_send_lane lane = 0; lane < NK_SEND_NONE; lane++) {
        while (queued != NULL || (queued = pop_reply(outbox, lane)) != NULL) {
            nk_counter_add(&replies->metrics->dropped_replies, 1);
            free_queued_reply(replies, outbox, queued);
            queued = NULL;
        }
    }
}

static enum nk_err send_fragment(struct replies *replies, struct outbox *outbox)
{
    if (outbox->outgoing == NULL) {
        outbox->outgoing = pop_reply(outbox, NK_SEND_FRAGMENTED);
    }
    size_t remaining = outbox->outgoing->item.bytes - outbox->outgoing_offset;
    size_t bytes = nk_min_size(remaining, nk_frame_window_next_fragment_bytes(&outbox->window));
    Norikv__Internal__V1__ShardReplies message = NORIKV__INTERNAL__V1__SHARD_REPLIES__INIT;
    message.fragment =
        (ProtobufCBinaryData){bytes, outbox->outgoing->packed + outbox->outgoing_offset};
    message.more_fragments = bytes < remaining;
    outbox->outgoing_offset += bytes;
    nk_send_queue_count_fragment(&outbox->backlog, bytes);
    enum nk_err err = send_numbered(replies, outbox, &message, bytes);
    if (err == NK_OK && !message.more_fragments) {
        free_queued_reply(replies, outbox, outbox->outgoing);
    }
    return err;
}

/* Sends replies while the window is open. Whole replies share a frame, because the concatenation of
 * packed messages decodes as one message with all of their replies. After an error, the gateway
 * sees a gap and treats all outstanding replies as lost, so the backlog is dropped. */
static void send_backlog(struct replies *replies, struct outbox *outbox)
{
    size_t framed_bytes = 0;
    while (outbox->backlog.is_active || framed_bytes > 0) {
        enum nk_send_lane lane = nk_send_queue_next(&outbox->backlog, &outbox->window, framed_bytes,
                                                    outbox->outgoing != NULL);
        enum nk_err err = NK_OK;
        bool is_whole = lane != NK_SEND_NONE && (lane != NK_SEND_FRAGMENTED || !outbox->is_remote);
        if (is_whole && framed_bytes < nk_frame_window_fragment_bytes(&outbox->window)) {
            struct queued_reply *queued = pop_reply(outbox, lane);
            if (lane == NK_SEND_FRAGMENTED) {
                nk_send_queue_count_fragment(&outbox->backlog, queued->item.bytes);
            }
            nk_frame_add_bytes(&replies->frame, nk_bytes_of(queued->packed, queued->item.bytes));
            framed_bytes += queued->item.bytes;
            free_queued_reply(replies, outbox, queued);
        } else if (framed_bytes > 0) {
            Norikv__Internal__V1__ShardReplies message = NORIKV__INTERNAL__V1__SHARD_REPLIES__INIT;
            err = send_numbered(replies, outbox, &message, framed_bytes);
            framed_bytes = 0;
        } else if (lane == NK_SEND_FRAGMENTED) {
            err = send_fragment(replies, outbox);
        } else {
            return;
        }
        if (err != NK_OK) {
            drop_backlog(replies, outbox);
        }
    }
}

static enum nk_err send_outbox(struct replies *replies, struct outbox *outbox)
{
    Norikv__Internal__V1__ShardReplies message = NORIKV__INTERNAL__V1__SHARD_REPLIES__INIT;
    message.replies = outbox->replies;
    message.n_replies = outbox->count;
    enum nk_err err = send_numbered(replies, outbox, &message, outbox->bytes);
    if (err != NK_OK) {
        nk_counter_add(&replies->metrics->dropped_replies, outbox->count);
    }
    outbox->count = 0;
    outbox->bytes = 0;
    return err;
}

static void add_leader_changes(struct replies *replies, bool all,
                               Norikv__Internal__V1__ShardReplies *message)
{
    uint32_t total = replies->context->config->cluster.total_shards + 1;
    message->led_shard = nk_arena_alloc(&replies->arena, total * sizeof *message->led_shard);
    message->led_term = nk_arena_alloc(&replies->arena, total * sizeof *message->led_term);
    size_t count = 0;
    for (uint32_t i = 0; i < total; i++) {
        if (all ? replies->shard_terms[i].term != 0 : replies->shard_terms[i].changed) {
            message->led_shard[count] = i;
            message->led_term[count++] = replies->shard_terms[i].term;
        }
    }
    message->n_led_shard = count;
    message->n_led_term = count;
}

bool replies_heartbeat_is_due(const struct replies *replies, uint64_t now_us)
{
    return now_us >= replies->heartbeat_us;
}

void replies_set_peers_on_time(struct replies *replies, bool on_time)
{
    replies->peers_on_time = on_time;
}

void replies_stop(struct replies *replies)
{
    replies->is_stopping = true;
}

uint64_t replies_flush(struct replies *replies, uint64_t now_us, uint64_t wake_us)
{
    bool heartbeat_due = replies_heartbeat_is_due(replies, now_us);
    if (heartbeat_due) {
        uint64_t interval_us = replies->context->config->raft.heartbeat_ms * (uint64_t)NK_US_PER_MS;
        replies->heartbeat_us = now_us + interval_us;
        if (wake_us > now_us + interval_us / 2) {
            replies->heartbeat_us = nk_min_u64(replies->heartbeat_us, wake_us);
        }
    }
    size_t position = 0;
    struct nk_map_entry *entry;
    while ((heartbeat_due || replies->terms_changed) &&
           (entry = nk_map_next(&replies->outboxes, &position)) != NULL) {
        schedule_flush(replies, entry->value);
    }
    NK_LIST_FOR_EACH_SAFE (struct outbox, outbox, &replies->unflushed, unflushed) {
        bool needs_heartbeat = heartbeat_due && now_us >= outbox->idle_until_us;
        if ((needs_heartbeat || replies->terms_changed || outbox->count > 0 ||
             outbox->number == 0 || outbox->acknowledgment_due) &&
            send_outbox(replies, outbox) == NK_UNAVAILABLE) {
            /* If the gateway reconnects, its frame numbers restart at 1. */
            free_outbox(replies, outbox);
            continue;
        }
        send_backlog(replies, outbox);
        while (replies->is_stopping && !outbox->is_remote && outbox->backlog.is_active) {
            nk_frame_window_discard(&outbox->window);
            send_backlog(replies, outbox);
        }
        if (!outbox->backlog.is_active) {
            nk_list_remove(&outbox->unflushed);
        }
    }
    if (replies->terms_changed) {
        for (uint32_t i = 0; i <= replies->context->config->cluster.total_shards; i++) {
            replies->shard_terms[i].changed = false;
        }
        replies->terms_changed = false;
    }
    nk_arena_reset(&replies->arena);
    nk_gauge_set(&replies->metrics->reply_bytes, (int64_t)replies->backlog_bytes);
    return replies->outboxes.count > 0 ? replies->heartbeat_us : UINT64_MAX;
}

void replies_open(const struct nk_service_context *context, struct metrics *metrics,
                  struct replies **out_replies)
{
    struct replies *replies = nk_alloc_zero(1, sizeof *replies);
    replies->context = context;
    replies->metrics = metrics;
    replies->shard_terms = nk_alloc_zero(context->config->cluster.total_shards + (size_t)1,
                                         sizeof *replies->shard_terms);
    nk_map_init(&replies->outboxes);
    nk_list_init(&replies->unflushed);
    nk_arena_init(&replies->arena, 64 * NK_KIB, 0);
    *out_replies = replies;
}

void replies_close(struct replies **replies)
{
    if (*replies == NULL) {
        return;
    }
    size_t position = 0;
    struct nk_map_entry *entry;
    while ((entry = nk_map_next(&(*replies)->outboxes, &position)) != NULL) {
        free_outbox(*replies, entry->value);
    }
    nk_map_deinit(&(*replies)->outboxes);
    nk_arena_deinit(&(*replies)->arena);
    nk_buf_deinit(&(*replies)->frame);
    nk_free((*replies)->shard_terms);
    nk_free(*replies);
    *replies = NULL;
}

static void free_outbox(struct replies *replies, struct outbox *outbox)
{
    nk_peer peer = outbox->peer;
    (void)nk_map_remove(&replies->outboxes, nk_map_key_u64(&peer));
    nk_list_remove(&outbox->unflushed);
    nk_buf_deinit(&outbox->fragments);
    drop_backlog(replies, outbox);
    nk_send_queue_deinit(&outbox->backlog);
    nk_map_deinit(&outbox->backlog_by_id);
    nk_map_deinit(&outbox->shares);
    nk_free(outbox->replies);
    nk_free(outbox);
}
