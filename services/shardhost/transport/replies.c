/* This is the last step of the write path (services/shardhost/README.md). replica/apply.c queues
 * the responses here, and replies_flush sends them to the gateways at the end of the tick. */

#include "services/shardhost/transport/replies.h"

#include "common/base/alloc.h"
#include "common/base/frame_window.h"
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

/* A packed ShardReplies message that waits for the send window. */
struct queued_message {
    struct nk_list link;
    struct nk_buf packed;

    /* The request IDs of the replies that have not been canceled. */
    uint64_t *ids;
    size_t reply_count;
    size_t id_capacity;

    /* The offset of the next fragment. */
    size_t offset;
};

/* The responses queued for one gateway in the current tick. */
struct outbox {
    nk_peer peer;

    /* Links the outbox into replies.unflushed. */
    struct nk_list unflushed;

    /* The number of the last frame sent to the gateway, or 0. */
    uint64_t number;
    uint64_t acknowledged;

    /* Set if the gateway is remote. A gateway on a Unix socket receives whole messages. */
    bool has_send_window;

    /* Set while the gateway waits for an acknowledgment that it has requested. */
    bool acknowledgment_due;

    /* The gateway needs no heartbeats before this time. It is 0 unless the gateway is idle. */
    uint64_t idle_until_us;
    Norikv__Internal__V1__ShardReply **replies;
    size_t count;
    size_t capacity;
    size_t bytes;

    /* The fragments of an incomplete batch from the gateway. */
    struct nk_buf fragments;

    /* The queued messages in the order of sending, and their total size. */
    struct nk_list backlog;
    size_t backlog_bytes;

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

    /* The total size of the backlogs. */
    size_t backlog_bytes;

    /* When the next heartbeats are due. */
    uint64_t heartbeat_us;
    bool peers_on_time;

    /* Indexed by shard ID, including the system shard. */
    struct shard_term *shard_terms;

    /* Set if any element of `shard_terms` has changed. */
    bool terms_changed;

    /* Holds the responses of the current tick. */
    struct nk_arena arena;
    struct nk_buf frame;
};

static struct outbox *outbox_of(struct replies *replies, nk_peer peer);
static char *copy_text(struct nk_arena *arena, const char *text);
static enum nk_err send_outbox(struct replies *replies, struct outbox *outbox);
static void queue_reply(struct replies *replies, struct outbox *outbox,
                        Norikv__Internal__V1__ShardReply *reply, bool is_urgent);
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

/* Returns whether a response may be added to a gateway's backlog. A backlog may be as large as the
 * memory that remains free, so a slow gateway leaves memory for the others. An empty backlog
 * accepts any response. */
static bool backlog_has_space(const struct replies *replies, const struct outbox *outbox,
                              size_t bytes)
{
    return outbox->backlog_bytes == 0 || bytes <= NK_FRAME_WINDOW_SMALL_BYTES ||
           replies->backlog_bytes + outbox->backlog_bytes + bytes <=
               replies->context->config->memory.reply_bytes;
}

static void withhold_response(struct replies *replies, Norikv__Internal__V1__ShardReply *reply,
                              enum nk_err err, size_t bytes)
{
    reply->err = (uint32_t)err;
    reply->withheld_bytes = (uint32_t)bytes;
    nk_counter_add(&replies->metrics->withheld_replies, 1);
}

void replies_add(struct replies *replies, struct caller caller, enum nk_err err,
                 const char *message, const ProtobufCMessage *response)
{
    if (replies->arena.used_bytes >= ARENA_BYTES_SOFT) {
        recycle_arena(replies);
    }
    struct outbox *outbox = outbox_of(replies, caller.peer);
    Norikv__Internal__V1__ShardReply *reply = nk_arena_alloc(&replies->arena, sizeof *reply);
    norikv__internal__v1__shard_reply__init(reply);
    reply->id = caller.id;
    reply->err = (uint32_t)err;
    if (message != NULL) {
        reply->message = copy_text(&replies->arena, message);
    }
    size_t response_bytes = response != NULL ? protobuf_c_message_get_packed_size(response) : 0;
    bool has_limit = caller.response_bytes_max != 0;
    if (has_limit && response_bytes > caller.response_bytes_max) {
        withhold_response(replies, reply, NK_RESPONSE_FULL, response_bytes);
    } else if (has_limit && !backlog_has_space(replies, outbox, response_bytes)) {
        withhold_response(replies, reply, NK_BUSY, response_bytes);
    } else if (response != NULL) {
        reply->response.len = response_bytes;
        reply->response.data = nk_arena_alloc(&replies->arena, reply->response.len);
        (void)protobuf_c_message_pack(response, reply->response.data);
    }
    size_t bytes = REPLY_OVERHEAD_BYTES + reply->response.len + strlen(reply->message);
    size_t bytes_max = outbox->has_send_window ? NK_FRAME_WINDOW_FRAME_BYTES : NK_FRAME_BYTES_SOFT;

    /* Health reports must not be delayed behind large values, so replies to internal requests are
     * added to the backlog only if they have to be fragmented. */
    size_t small_bytes = caller.is_client ? NK_FRAME_WINDOW_SMALL_BYTES : bytes_max;
    if (outbox->has_send_window && reply->response.len > small_bytes) {
        queue_reply(replies, outbox, reply, caller.is_urgent);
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

void replies_withhold(struct replies *replies, struct caller caller, size_t bytes)
{
    replies_add(replies, caller, NK_RESPONSE_FULL, NULL, NULL);
    const struct outbox *outbox = outbox_of(replies, caller.peer);
    withhold_response(replies, outbox->replies[outbox->count - 1], NK_RESPONSE_FULL, bytes);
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
        nk_list_init(&outbox->backlog);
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
    outbox->has_send_window = batch->accepts_fragments;
    nk_frame_window_acknowledge(&outbox->window, batch->acknowledged, now_us);
}

void replies_echo_probe(struct replies *replies, nk_peer sender, uint64_t probe)
{
    Norikv__Internal__V1__ShardReplies message = NORIKV__INTERNAL__V1__SHARD_REPLIES__INIT;
    message.incarnation = replies->context->incarnation;
    message.probe = probe;
    nk_buf_recycle(&replies->frame);
    nk_frame_pack(&replies->frame, NK_FRAME_SHARD_REPLIES, &message.base);
    const struct nk_net *net = &replies->context->env->net;
    (void)net->ops->send(net->ctx, sender, nk_buf_bytes(&replies->frame));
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

/* Adds the fields that every frame has to `message`, and sends it. */
static enum nk_err send_numbered(struct replies *replies, struct outbox *outbox,
                                 Norikv__Internal__V1__ShardReplies *message, size_t payload_bytes)
{
    message->incarnation = replies->context->incarnation;
    message->acknowledged = outbox->acknowledged;
    message->peers_on_time = replies->peers_on_time && !outbox->has_send_window;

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
        nk_frame_window_add(&outbox->window, outbox->number, payload_bytes,
                            message->fragment.len > 0, now_us);
    }
    if (outbox->number == 1 || replies->terms_changed) {
        add_leader_changes(replies, outbox->number == 1, message);
    }
    nk_buf_recycle(&replies->frame);
    nk_frame_pack(&replies->frame, NK_FRAME_SHARD_REPLIES, &message->base);
    const struct nk_net *net = &replies->context->env->net;
    return net->ops->send(net->ctx, outbox->peer, nk_buf_bytes(&replies->frame));
}

static void free_queued_message(struct replies *replies, struct outbox *outbox,
                                struct queued_message *queued)
{
    replies->backlog_bytes -= queued->packed.size;
    outbox->backlog_bytes -= queued->packed.size;
    nk_list_remove(&queued->link);
    nk_buf_deinit(&queued->packed);
    nk_free(queued->ids);
    nk_free(queued);
}

void replies_cancel(struct replies *replies, struct caller caller)
{
    struct outbox *outbox = outbox_of(replies, caller.peer);
    NK_LIST_FOR_EACH (struct queued_message, queued, &outbox->backlog, link) {
        for (size_t i = 0; i < queued->reply_count; i++) {
            if (queued->ids[i] != caller.id) {
                continue;
            }
            queued->ids[i] = queued->ids[--queued->reply_count];

            /* A partly sent message is completed, because the gateway is reassembling it. */
            if (queued->reply_count == 0 && queued->offset == 0) {
                free_queued_message(replies, outbox, queued);
            }
            return;
        }
    }
}

static void drop_backlog(struct replies *replies, struct outbox *outbox)
{
    NK_LIST_FOR_EACH_SAFE (struct queued_message, queued, &outbox->backlog, link) {
        nk_counter_add(&replies->metrics->dropped_replies, queued->reply_count);
        free_queued_message(replies, outbox, queued);
    }
}

/* Sends fragments while the window is open. After an error, the gateway sees a gap and treats all
 * outstanding replies as lost, so the backlog is dropped. */
static void send_backlog(struct replies *replies, struct outbox *outbox)
{
    while (!nk_list_empty(&outbox->backlog) && nk_frame_window_is_open(&outbox->window)) {
        struct queued_message *queued =
            NK_CONTAINER_OF(outbox->backlog.next, struct queued_message, link);
        /* The analyzer does not see that a message is unlinked before it is freed. */
        /* NOLINTNEXTLINE(clang-analyzer-unix.Malloc) */
        size_t size = queued->packed.size;
        Norikv__Internal__V1__ShardReplies message = NORIKV__INTERNAL__V1__SHARD_REPLIES__INIT;
        message.fragment.data = queued->packed.data + queued->offset;
        size_t bytes_max = size <= NK_FRAME_WINDOW_FRAME_BYTES
                               ? size
                               : nk_frame_window_next_fragment_bytes(&outbox->window);
        message.fragment.len = nk_min_size(size - queued->offset, bytes_max);
        queued->offset += message.fragment.len;
        message.more_fragments = queued->offset < size;
        if (send_numbered(replies, outbox, &message, message.fragment.len) != NK_OK) {
            drop_backlog(replies, outbox);
        } else if (!message.more_fragments) {
            free_queued_message(replies, outbox, queued);
        }
    }
}

/* Returns the link of the first message of which no fragment has been sent, or the list's head. */
static struct nk_list *first_unsent_link(struct outbox *outbox)
{
    const struct queued_message *first =
        NK_LIST_FIRST(struct queued_message, &outbox->backlog, link);
    return first != NULL && first->offset > 0 ? first->link.next : outbox->backlog.next;
}

/* Adds a reply to the backlog. Replies that fit into one frame share a message, because the
 * concatenation of packed messages decodes as one message with all of their replies. */
static void queue_reply(struct replies *replies, struct outbox *outbox,
                        Norikv__Internal__V1__ShardReply *reply, bool is_urgent)
{
    Norikv__Internal__V1__ShardReplies message = NORIKV__INTERNAL__V1__SHARD_REPLIES__INIT;
    message.replies = &reply;
    message.n_replies = 1;
    size_t bytes = protobuf_c_message_get_packed_size(&message.base);
    bool empty = nk_list_empty(&outbox->backlog);
    struct queued_message *queued =
        empty ? NULL : NK_CONTAINER_OF(outbox->backlog.prev, struct queued_message, link);
    if (empty || is_urgent ||
        queued->packed.size + bytes > nk_frame_window_fragment_bytes(&outbox->window)) {
        queued = nk_alloc_zero(1, sizeof *queued);
        nk_list_init(&queued->link);
        nk_list_insert_before(is_urgent ? first_unsent_link(outbox) : &outbox->backlog,
                              &queued->link);
    }
    (void)protobuf_c_message_pack(&message.base, nk_buf_extend(&queued->packed, bytes));
    queued->ids =
        nk_grow(queued->ids, queued->reply_count, &queued->id_capacity, sizeof *queued->ids);
    queued->ids[queued->reply_count++] = reply->id;
    outbox->backlog_bytes += bytes;
    replies->backlog_bytes += bytes;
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
        if (nk_list_empty(&outbox->backlog)) {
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
    nk_free(outbox->replies);
    nk_free(outbox);
}
