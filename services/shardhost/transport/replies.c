#include "services/shardhost/transport/replies.h"

#include "common/base/alloc.h"
#include "common/base/limits.h"
#include "common/base/map.h"
#include "proto/frame.h"

/* The approximate size of a ShardReply, excluding its response and message. */
#define REPLY_OVERHEAD_BYTES ((size_t)64)

/* The responses queued for one gateway in the current tick. */
struct outbox {
    nk_peer peer;

    /* The number of the last frame sent to the gateway, or 0. */
    uint64_t number;
    uint64_t acknowledged;
    bool accepts_fragments;
    Norikv__Internal__V1__ShardReply **replies;
    size_t count;
    size_t capacity;
    size_t bytes;

    /* The fragments of an incomplete batch from the gateway. */
    struct nk_buf fragments;
};

struct led {
    /* The term in which this process leads the shard, or 0. */
    uint64_t term;

    /* Whether the term has changed since the last flush. */
    bool changed;
};

struct replies {
    const struct nk_service_context *context;
    struct metrics *metrics;
    uint64_t rejected_count;

    /* Maps each gateway's nk_peer to its outbox. */
    struct nk_map outboxes;

    /* When the next heartbeats are due. */
    uint64_t beat_us;

    /* Indexed by shard ID, including the system shard. */
    struct led *led;

    /* Set if any element of `led` has changed. */
    bool led_changed;

    /* Holds the responses of the current tick. */
    struct nk_arena arena;
    struct nk_buf frame;
    struct nk_buf fragmented;
};

static struct outbox *outbox_of(struct replies *replies, nk_peer peer);
static char *copy_text(struct nk_arena *arena, const char *text);
static enum nk_err send_outbox(struct replies *replies, struct outbox *outbox);
static void add_led(struct replies *replies, bool all, Norikv__Internal__V1__ShardReplies *message);
static void free_outbox(struct replies *replies, struct outbox *outbox);

void replies_add(struct replies *replies, struct caller caller, enum nk_err err,
                 const char *message, const ProtobufCMessage *response)
{
    struct outbox *outbox = outbox_of(replies, caller.peer);
    Norikv__Internal__V1__ShardReply *reply = nk_arena_alloc(&replies->arena, sizeof *reply);
    norikv__internal__v1__shard_reply__init(reply);
    reply->id = caller.id;
    reply->err = (uint32_t)err;
    replies->rejected_count += caller.is_client && err == NK_BUSY;
    if (message != NULL) {
        reply->message = copy_text(&replies->arena, message);
    }
    if (response != NULL) {
        reply->response.len = protobuf_c_message_get_packed_size(response);
        reply->response.data = nk_arena_alloc(&replies->arena, reply->response.len);
        (void)protobuf_c_message_pack(response, reply->response.data);
    }
    size_t bytes = REPLY_OVERHEAD_BYTES + reply->response.len + strlen(reply->message);
    if (outbox->bytes + bytes > NK_FRAME_BYTES_SOFT) {
        (void)send_outbox(replies, outbox);
    }
    outbox->replies =
        nk_grow(outbox->replies, outbox->count, &outbox->capacity, sizeof *outbox->replies);
    outbox->replies[outbox->count++] = reply;
    outbox->bytes += bytes;
}

uint64_t replies_rejected_count(const struct replies *replies)
{
    return replies->rejected_count;
}

void replies_not_leader(struct replies *replies, struct caller caller, const char *leader_node)
{
    replies_add(replies, caller, NK_NOT_LEADER, "NOT_LEADER", NULL);
    const struct outbox *outbox = outbox_of(replies, caller.peer);
    outbox->replies[outbox->count - 1]->leader_node = copy_text(&replies->arena, leader_node);
}

static struct outbox *outbox_of(struct replies *replies, nk_peer peer)
{
    struct outbox *outbox = nk_map_get(&replies->outboxes, nk_map_key_u64(&peer));
    if (outbox == NULL) {
        outbox = nk_alloc_zero(1, sizeof *outbox);
        outbox->peer = peer;
        (void)nk_map_put(&replies->outboxes, nk_map_key_u64(&peer), outbox);
    }
    return outbox;
}

static char *copy_text(struct nk_arena *arena, const char *text)
{
    size_t size = strlen(text) + 1;
    char *copy = nk_arena_alloc(arena, size);
    memcpy(copy, text, size);
    return copy;
}

void replies_greet(struct replies *replies, nk_peer gateway,
                   const Norikv__Internal__V1__ShardRequests *batch)
{
    struct outbox *outbox = outbox_of(replies, gateway);
    if (batch->number != outbox->acknowledged + 1 || batch->fragment_offset == 0) {
        nk_buf_deinit(&outbox->fragments);
    }
    outbox->acknowledged = batch->number;
    outbox->accepts_fragments = batch->accepts_fragments;
}

void replies_echo_probe(struct replies *replies, nk_peer sender, uint64_t probe)
{
    Norikv__Internal__V1__ShardReplies message = NORIKV__INTERNAL__V1__SHARD_REPLIES__INIT;
    message.incarnation = replies->context->incarnation;
    message.probe = probe;
    nk_buf_clear(&replies->frame);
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

void replies_lead(struct replies *replies, uint32_t shard, uint64_t term)
{
    struct led *led = &replies->led[shard];
    if (led->term != term) {
        *led = (struct led){.term = term, .changed = true};
        replies->led_changed = true;
    }
}

/* Adds the fields that every frame has to `message`, and sends it. */
static enum nk_err send_numbered(struct replies *replies, struct outbox *outbox,
                                 Norikv__Internal__V1__ShardReplies *message)
{
    message->incarnation = replies->context->incarnation;
    message->acknowledged = outbox->acknowledged;

    /* The number is consumed even if the send fails, so that the gateway detects the loss. */
    message->number = ++outbox->number;
    if (outbox->number == 1 || replies->led_changed) {
        add_led(replies, outbox->number == 1, message);
    }
    nk_buf_clear(&replies->frame);
    nk_frame_pack(&replies->frame, NK_FRAME_SHARD_REPLIES, &message->base);
    const struct nk_net *net = &replies->context->env->net;
    return net->ops->send(net->ctx, outbox->peer, nk_buf_bytes(&replies->frame));
}

/* Stops at the first error. The gateway then sees a gap and discards the earlier fragments. */
static enum nk_err send_fragments(struct replies *replies, struct outbox *outbox,
                                  const Norikv__Internal__V1__ShardReplies *whole)
{
    struct nk_buf *packed = &replies->fragmented;
    nk_buf_clear(packed);
    nk_pack(&whole->base, packed);
    enum nk_err err = NK_OK;
    for (size_t offset = 0; offset < packed->size && err == NK_OK;) {
        Norikv__Internal__V1__ShardReplies message = NORIKV__INTERNAL__V1__SHARD_REPLIES__INIT;
        message.fragment.data = packed->data + offset;
        message.fragment.len = nk_min_size(packed->size - offset, REPLIES_FRAGMENT_BYTES);
        offset += message.fragment.len;
        message.more_fragments = offset < packed->size;
        err = send_numbered(replies, outbox, &message);
    }
    return err;
}

static enum nk_err send_outbox(struct replies *replies, struct outbox *outbox)
{
    Norikv__Internal__V1__ShardReplies message = NORIKV__INTERNAL__V1__SHARD_REPLIES__INIT;
    message.replies = outbox->replies;
    message.n_replies = outbox->count;
    enum nk_err err = outbox->accepts_fragments && outbox->bytes > REPLIES_FRAGMENT_BYTES
                          ? send_fragments(replies, outbox, &message)
                          : send_numbered(replies, outbox, &message);
    if (err != NK_OK) {
        nk_counter_add(&replies->metrics->dropped_replies, outbox->count);
    }
    outbox->count = 0;
    outbox->bytes = 0;
    return err;
}

static void add_led(struct replies *replies, bool all, Norikv__Internal__V1__ShardReplies *message)
{
    uint32_t total = replies->context->config->cluster.total_shards + 1;
    message->led_shard = nk_arena_alloc(&replies->arena, total * sizeof *message->led_shard);
    message->led_term = nk_arena_alloc(&replies->arena, total * sizeof *message->led_term);
    size_t count = 0;
    for (uint32_t i = 0; i < total; i++) {
        if (all ? replies->led[i].term != 0 : replies->led[i].changed) {
            message->led_shard[count] = i;
            message->led_term[count++] = replies->led[i].term;
        }
    }
    message->n_led_shard = count;
    message->n_led_term = count;
}

uint64_t replies_flush(struct replies *replies, uint64_t now_us, uint64_t wake_us)
{
    bool beat = now_us >= replies->beat_us;
    if (beat) {
        replies->beat_us =
            now_us + replies->context->config->raft.heartbeat_ms * (uint64_t)NK_US_PER_MS;
        if (wake_us > now_us) {
            replies->beat_us = nk_min_u64(replies->beat_us, wake_us);
        }
    }
    size_t position = 0;
    struct nk_map_entry *entry;
    while ((entry = nk_map_next(&replies->outboxes, &position)) != NULL) {
        struct outbox *outbox = entry->value;
        if ((beat || replies->led_changed || outbox->count > 0 || outbox->number == 0) &&
            send_outbox(replies, outbox) == NK_UNAVAILABLE) {
            /* If the gateway reconnects, its frame numbers restart at 1. */
            free_outbox(replies, outbox);
        }
    }
    if (replies->led_changed) {
        for (uint32_t i = 0; i <= replies->context->config->cluster.total_shards; i++) {
            replies->led[i].changed = false;
        }
        replies->led_changed = false;
    }
    nk_arena_reset(&replies->arena);
    return replies->outboxes.count > 0 ? replies->beat_us : UINT64_MAX;
}

void replies_open(const struct nk_service_context *context, struct metrics *metrics,
                  struct replies **out_replies)
{
    struct replies *replies = nk_alloc_zero(1, sizeof *replies);
    replies->context = context;
    replies->metrics = metrics;
    replies->led =
        nk_alloc_zero(context->config->cluster.total_shards + (size_t)1, sizeof *replies->led);
    nk_map_init(&replies->outboxes);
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
    nk_buf_deinit(&(*replies)->fragmented);
    nk_free((*replies)->led);
    nk_free(*replies);
    *replies = NULL;
}

static void free_outbox(struct replies *replies, struct outbox *outbox)
{
    nk_peer peer = outbox->peer;
    (void)nk_map_remove(&replies->outboxes, nk_map_key_u64(&peer));
    nk_buf_deinit(&outbox->fragments);
    nk_free(outbox->replies);
    nk_free(outbox);
}
