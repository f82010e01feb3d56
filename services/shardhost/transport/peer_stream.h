#pragma once

/* Flow control for the ordered stream of messages between this shardhost and one peer.
 *
 * Outgoing messages wait in a queue, encoded as the `messages` field of a PeerFrame. A short queue
 * is sent at once in a single frame. A longer queue is cut into fragments, regardless of message
 * boundaries, and only as many fragments are in flight as the send window allows
 * (common/base/frame_window.h). A large value therefore cannot fill the buffers of a slow link, and
 * the receiver sees steady progress while the value arrives.
 *
 * The module performs no I/O. liveness/ numbers the frames and detects losses. Times are in
 * microseconds on the monotonic clock. All functions must be called on the event loop thread. */

#include "common/base/buf.h"
#include "common/base/err.h"
#include "proto/norikv/internal/v1/peer.pb-c.h"

struct peer_stream;

/* The caller frees the stream. */
struct peer_stream *peer_stream_new(void);
void peer_stream_free(struct peer_stream **stream);

/* Discards all queued, unacknowledged and partly received data. Call it when frames were lost. */
void peer_stream_reset(struct peer_stream *stream);

/* Resets the measurements of the network path. Call it when the connection is replaced. */
void peer_stream_reconnect(struct peer_stream *stream);

/* ---- Sending ---- */

/* Queues a copy of a message. */
void peer_stream_add(struct peer_stream *stream, const Norikv__Internal__V1__PeerMessage *message);

/* Queues a copy of an encoded PeerGroupMessage. This is a faster equivalent of peer_stream_add. */
void peer_stream_add_group(struct peer_stream *stream, struct nk_bytes group);

/* Returns whether the window was full at the last peer_stream_take, so that the shards have to take
 * turns. */
bool peer_stream_is_contended(const struct peer_stream *stream);

/* The rank of a shard that has entries for a contended stream. The shards with few unapplied bytes
 * and the other shards form two classes, which share the window equally, and the shards share their
 * class equally. Without the classes, a small entry would wait for one large entry of every shard,
 * and one client of the native API can write to all of them. The fields are private. */
struct peer_stream_turn {
    uint64_t class_debt;
    uint64_t shard_debt;
    uint32_t shard;
    bool is_light;
};

struct peer_stream_turn peer_stream_turn_of(const struct peer_stream *stream, uint32_t shard,
                                            size_t unapplied_bytes);

/* Returns a negative number if `a` comes first, a positive one if `b` does, and otherwise 0. */
int peer_stream_compare_turns(const struct peer_stream_turn *a, const struct peer_stream_turn *b);

/* Records that a shard has queued `bytes` in its turn. */
void peer_stream_charge(struct peer_stream *stream, const struct peer_stream_turn *turn,
                        size_t bytes);

/* Returns the number of bytes that are queued and not yet sent. */
size_t peer_stream_queued_bytes(const struct peer_stream *stream);

/* Discards the queue. The caller must make the peer detect the loss. */
void peer_stream_discard_queue(struct peer_stream *stream);

/* Returns how many bytes of the send window are neither in flight nor queued. */
size_t peer_stream_available_window(const struct peer_stream *stream);

/* Returns whether the send window is full and smaller than its maximum size, which means that the
 * network is the bottleneck. */
bool peer_stream_is_congested(const struct peer_stream *stream);

/* Returns whether the send window is full and queueing delay has been observed, which means that
 * the stream is limited by network bandwidth. */
bool peer_stream_is_saturated(const struct peer_stream *stream);

/* peer_stream_delay_us returns the longest recent period during which messages were queued behind a
 * full send window while the peer was still acknowledging data. The result is 0 on a fast link and
 * at most PEER_STREAM_DELAY_US_MAX. */
#define PEER_STREAM_DELAY_US_MAX ((uint64_t)5000000)
uint64_t peer_stream_delay_us(const struct peer_stream *stream, uint64_t now_us);

/* Returns whether so much data is queued or in flight that a new message might be delayed. */
bool peer_stream_has_backlog(const struct peer_stream *stream);

/* Returns whether the peer has acknowledged a multi-packet frame on the current connection. Until
 * then, it is unknown whether the network path drops large packets. */
bool peer_stream_carries_data(const struct peer_stream *stream);

/* Adds the body of the next frame to `frame` with nk_frame_add. Returns false, and adds nothing, if
 * the queue is empty or the window is full. */
bool peer_stream_take(struct peer_stream *stream, struct nk_buf *frame);

/* Records that the frame with this number and size is being sent. Returns whether the frame must
 * request an acknowledgment. */
bool peer_stream_track(struct peer_stream *stream, uint64_t number, size_t size, uint64_t now_us);

/* Releases the frames up to `number`. Returns whether any of them was still in flight. */
bool peer_stream_acknowledge(struct peer_stream *stream, uint64_t number, uint64_t now_us);

/* ---- Receiving ---- */

/* Appends a fragment to those received before it. *out_messages receives the messages that are now
 * complete, as an encoded PeerFrame that may be empty. It is borrowed until the next call of this
 * function, of peer_stream_release_messages or of peer_stream_reset. Returns NK_CORRUPT if the
 * fragments are not a sequence of messages, or if a message exceeds NK_FRAME_BYTES_MAX. */
enum nk_err peer_stream_reassemble(struct peer_stream *stream, struct nk_bytes fragment,
                                   uint64_t now_us, struct nk_bytes *out_messages);

/* Frees the reassembled messages, unless an incomplete message follows them. */
void peer_stream_release_messages(struct peer_stream *stream);

/* Returns the longest recent period during which the peer was sending a backlog in fragments, which
 * delayed its later messages. The result is at most PEER_STREAM_DELAY_US_MAX. */
uint64_t peer_stream_receive_delay_us(const struct peer_stream *stream, uint64_t now_us);
