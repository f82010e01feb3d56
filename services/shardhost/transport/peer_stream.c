#include "services/shardhost/transport/peer_stream.h"

#include "common/base/alloc.h"
#include "common/base/codec.h"
#include "common/base/fair_queue.h"
#include "common/base/frame_window.h"
#include "common/base/limits.h"
#include "proto/frame.h"
#include "proto/wire.h"

/* More than this amount of queued and unacknowledged data might delay a new message. */
#define BACKLOG_BYTES     ((size_t)(16 * NK_KIB))

/* A frame of this size is larger than an Ethernet jumbo frame, so it spans several packets. */
#define LARGE_FRAME_BYTES ((size_t)(10 * NK_KIB))

/* How long a measured delay remains valid. */
#define DELAY_VALID_US    (10 * NK_US_PER_SEC)

/* The field number and the protobuf key of PeerFrame.messages. */
#define MESSAGE_FIELD     8
#define MESSAGE_KEY       (MESSAGE_FIELD << 3 | WIRE_BYTES)

/* The longest recent delay, which is valid until `expiry_us`. */
struct recent_delay {
    uint64_t delay_us;
    uint64_t expiry_us;
};

struct peer_stream {
    /* The number of the first frame of at least LARGE_FRAME_BYTES on the current connection, or 0,
     * and whether the peer has acknowledged such a frame. */
    uint64_t first_large_number;
    bool carries_data;

    /* The outgoing messages. The first `queue_sent` bytes have already been sent. `queue_sent` is 0
     * unless the queue is being sent in fragments. */
    struct nk_buf queue;
    size_t queue_sent;

    /* Whether the window was full at the last flush, and the bytes that each shard and each class
     * of shards has queued while it was. The shards wait in the host's work queue, so these queues
     * have no items. */
    bool is_contended;
    struct fair_queue shards;
    struct fair_queue classes;

    /* When the current congestion was first observed, or 0. */
    uint64_t congested_since_us;
    struct recent_delay send_delay;

    /* Received fragments. The first `received_taken` bytes have been returned to the caller. */
    struct nk_buf received;
    size_t received_taken;

    /* The arrival time of the first fragment since `received` last ended at a message boundary. */
    uint64_t first_fragment_us;
    struct recent_delay receive_delay;

    struct nk_frame_window window;
};

struct peer_stream *peer_stream_new(void)
{
    struct peer_stream *stream = nk_alloc_zero(1, sizeof *stream);
    nk_frame_window_init(&stream->window, NK_FRAME_WINDOW_REPLICATION);
    fair_queue_init(&stream->shards, SHARED_QUEUE_PEER_WINDOW);
    fair_queue_init(&stream->classes, SHARED_QUEUE_PEER_WINDOW);
    return stream;
}

void peer_stream_free(struct peer_stream **stream)
{
    if (*stream != NULL) {
        fair_queue_deinit(&(*stream)->shards);
        fair_queue_deinit(&(*stream)->classes);
        nk_buf_deinit(&(*stream)->queue);
        nk_buf_deinit(&(*stream)->received);
        nk_free(*stream);
        *stream = NULL;
    }
}

void peer_stream_reset(struct peer_stream *stream)
{
    peer_stream_discard_queue(stream);
    nk_frame_window_discard(&stream->window);
    stream->first_large_number = 0;
    stream->congested_since_us = 0;
    nk_buf_clear(&stream->received);
    stream->received_taken = 0;
}

void peer_stream_reconnect(struct peer_stream *stream)
{
    nk_frame_window_reset_limit(&stream->window);
    stream->first_large_number = 0;
    stream->carries_data = false;
}

/* Returns the length of the longest prefix of `bytes` that consists of whole messages. Sets
 * *out_valid to whether the rest can be the start of a message. */
static size_t whole_messages_size(struct nk_bytes bytes, bool *out_valid)
{
    struct nk_reader reader = nk_reader_of(bytes);
    size_t size = 0;
    *out_valid = true;
    while (nk_reader_remaining(&reader) > 0) {
        *out_valid = nk_read_u8(&reader) == MESSAGE_KEY;
        (void)nk_read_bytes(&reader, nk_read_varint(&reader));
        if (!*out_valid || reader.failed) {
            break;
        }
        size = bytes.size - nk_reader_remaining(&reader);
    }
    return size;
}

static void remove_prefix(struct nk_buf *buf, size_t size)
{
    if (size > 0) {
        buf->size -= size;
        memmove(buf->data, buf->data + size, buf->size);
    }
}

static uint64_t current_delay_us(const struct recent_delay *recent, uint64_t now_us)
{
    return now_us < recent->expiry_us ? recent->delay_us : 0;
}

static void record_delay(struct recent_delay *recent, uint64_t since_us, uint64_t now_us)
{
    uint64_t delay_us = nk_min_u64(now_us - since_us, PEER_STREAM_DELAY_US_MAX);
    if (delay_us >= current_delay_us(recent, now_us)) {
        *recent = (struct recent_delay){delay_us, now_us + DELAY_VALID_US};
    }
}

/* ---- Sending ---- */

void peer_stream_add(struct peer_stream *stream, const Norikv__Internal__V1__PeerMessage *message)
{
    Norikv__Internal__V1__PeerFrame part = NORIKV__INTERNAL__V1__PEER_FRAME__INIT;
    part.messages = (Norikv__Internal__V1__PeerMessage **)&message;
    part.n_messages = 1;
    nk_pack(&part.base, &stream->queue);
}

bool peer_stream_is_contended(const struct peer_stream *stream)
{
    return stream->is_contended;
}

struct peer_stream_turn peer_stream_turn_of(const struct peer_stream *stream, uint32_t shard,
                                            size_t unapplied_bytes)
{
    bool is_light = unapplied_bytes <= NK_FRAME_BYTES_SOFT;
    return (struct peer_stream_turn){
        .class_debt = fair_queue_debt(&stream->classes, nk_bytes_of(&is_light, sizeof is_light)),
        .shard_debt = fair_queue_debt(&stream->shards, nk_bytes_of(&shard, sizeof shard)),
        .shard = shard,
        .is_light = is_light};
}

int peer_stream_compare_turns(const struct peer_stream_turn *a, const struct peer_stream_turn *b)
{
    if (a->class_debt != b->class_debt) {
        return a->class_debt < b->class_debt ? -1 : 1;
    }
    if (a->is_light != b->is_light) {
        return a->is_light ? -1 : 1;
    }
    if (a->shard_debt != b->shard_debt) {
        return a->shard_debt < b->shard_debt ? -1 : 1;
    }
    return (a->shard > b->shard) - (a->shard < b->shard);
}

static void charge_turn(struct fair_queue *queue, struct nk_bytes key, size_t bytes)
{
    fair_queue_begin_turn(queue, key);
    fair_queue_charge(queue, key, bytes);
}

void peer_stream_charge(struct peer_stream *stream, const struct peer_stream_turn *turn,
                        size_t bytes)
{
    charge_turn(&stream->classes, nk_bytes_of(&turn->is_light, sizeof turn->is_light), bytes);
    charge_turn(&stream->shards, nk_bytes_of(&turn->shard, sizeof turn->shard), bytes);
}

void peer_stream_add_group(struct peer_stream *stream, struct nk_bytes group)
{
    uint8_t header[WIRE_HEADER_BYTES_MAX];
    size_t size = wire_put_header(header, NORIKV__INTERNAL__V1__PEER_MESSAGE__BODY_GROUP,
                                  WIRE_BYTES, group.size);
    wire_add_header(&stream->queue, MESSAGE_FIELD, WIRE_BYTES, size + group.size);
    nk_buf_append(&stream->queue, nk_bytes_of(header, size));
    nk_buf_append(&stream->queue, group);
}

size_t peer_stream_queued_bytes(const struct peer_stream *stream)
{
    return stream->queue.size - stream->queue_sent;
}

void peer_stream_discard_queue(struct peer_stream *stream)
{
    nk_buf_clear(&stream->queue);
    stream->queue_sent = 0;
}

size_t peer_stream_available_window(const struct peer_stream *stream)
{
    size_t window = stream->window.limit.bytes;
    return window -
           nk_min_size(window, stream->window.in_flight + peer_stream_queued_bytes(stream));
}

bool peer_stream_is_congested(const struct peer_stream *stream)
{
    return peer_stream_available_window(stream) == 0 &&
           stream->window.limit.bytes < NK_PEER_BYTES_MAX;
}

bool peer_stream_is_saturated(const struct peer_stream *stream)
{
    return peer_stream_available_window(stream) == 0 && stream->window.limit.queueing;
}

bool peer_stream_has_backlog(const struct peer_stream *stream)
{
    return stream->window.in_flight + peer_stream_queued_bytes(stream) > BACKLOG_BYTES;
}

bool peer_stream_carries_data(const struct peer_stream *stream)
{
    return stream->carries_data;
}

static void take_fragment(struct peer_stream *stream, struct nk_buf *frame)
{
    size_t bytes_max = nk_frame_window_next_fragment_bytes(&stream->window);
    Norikv__Internal__V1__PeerFrame part = NORIKV__INTERNAL__V1__PEER_FRAME__INIT;
    part.fragment.data = stream->queue.data + stream->queue_sent;
    part.fragment.len = nk_min_size(peer_stream_queued_bytes(stream), bytes_max);
    nk_frame_add(frame, &part.base);
    stream->queue_sent += part.fragment.len;

    /* Compact the queue only when that frees at least as many bytes as it has to move. */
    if (stream->queue_sent >= peer_stream_queued_bytes(stream)) {
        bool valid;
        size_t whole =
            whole_messages_size(nk_bytes_of(stream->queue.data, stream->queue_sent), &valid);
        if (whole >= stream->queue.size - whole) {
            remove_prefix(&stream->queue, whole);
            stream->queue_sent -= whole;
        }
    }
}

bool peer_stream_take(struct peer_stream *stream, struct nk_buf *frame)
{
    stream->is_contended = peer_stream_available_window(stream) == 0;
    size_t queued = peer_stream_queued_bytes(stream);
    if (queued == 0) {
        return false;
    }

    /* A short queue is sent regardless of the window, so that votes and replies are not delayed.
     * Log entries cannot bypass flow control this way, because they are queued only while the
     * window has space. */
    if (stream->queue_sent == 0 && queued <= nk_frame_window_fragment_bytes(&stream->window)) {
        nk_frame_add_bytes(frame, nk_buf_bytes(&stream->queue));
        nk_buf_recycle(&stream->queue);
        return true;
    }
    if (stream->window.in_flight >= stream->window.limit.bytes) {
        return false;
    }
    take_fragment(stream, frame);
    return true;
}

bool peer_stream_track(struct peer_stream *stream, uint64_t number, size_t size, uint64_t now_us)
{
    if (size >= LARGE_FRAME_BYTES && stream->first_large_number == 0) {
        stream->first_large_number = number;
    }
    bool request = nk_frame_window_needs_acknowledgment(&stream->window, size, now_us);
    nk_frame_window_add(&stream->window, number, size, now_us);
    return request;
}

uint64_t peer_stream_delay_us(const struct peer_stream *stream, uint64_t now_us)
{
    return current_delay_us(&stream->send_delay, now_us);
}

/* Updates the measured queueing delay. This is called only when data is acknowledged, so that a
 * dead link is not reported as a delayed one. */
static void measure_delay(struct peer_stream *stream, uint64_t now_us)
{
    if (stream->congested_since_us != 0) {
        record_delay(&stream->send_delay, stream->congested_since_us, now_us);
    }
    if (!peer_stream_has_backlog(stream)) {
        stream->congested_since_us = 0;
    } else if (stream->congested_since_us == 0 && peer_stream_is_congested(stream)) {
        stream->congested_since_us = now_us;
    }
}

bool peer_stream_acknowledge(struct peer_stream *stream, uint64_t number, uint64_t now_us)
{
    bool progress = stream->window.flight_count > 0 && stream->window.flights[0].number <= number;
    if (progress) {
        measure_delay(stream, now_us);
    }
    stream->carries_data |= stream->first_large_number != 0 && stream->first_large_number <= number;
    nk_frame_window_acknowledge(&stream->window, number, now_us);
    return progress;
}

/* ---- Receiving ---- */

enum nk_err peer_stream_reassemble(struct peer_stream *stream, struct nk_bytes fragment,
                                   uint64_t now_us, struct nk_bytes *out_messages)
{
    struct nk_buf *received = &stream->received;
    remove_prefix(received, stream->received_taken);
    if (received->size == 0) {
        stream->first_fragment_us = now_us;
    }
    record_delay(&stream->receive_delay, stream->first_fragment_us, now_us);
    nk_buf_append(received, fragment);
    bool valid;
    stream->received_taken = whole_messages_size(nk_buf_bytes(received), &valid);
    if (!valid || received->size - stream->received_taken > NK_FRAME_BYTES_MAX) {
        stream->received_taken = received->size;
        return NK_CORRUPT;
    }
    *out_messages = nk_bytes_of(received->data, stream->received_taken);
    return NK_OK;
}

void peer_stream_release_messages(struct peer_stream *stream)
{
    if (stream->received_taken == stream->received.size) {
        nk_buf_deinit(&stream->received);
        stream->received_taken = 0;
    }
}

uint64_t peer_stream_receive_delay_us(const struct peer_stream *stream, uint64_t now_us)
{
    return current_delay_us(&stream->receive_delay, now_us);
}
