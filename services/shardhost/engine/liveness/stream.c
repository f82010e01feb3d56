/* Frame headers, which identify the sending process and reveal lost frames.
 *
 * A stream is the sequence of frames between two nodes since the last detected loss. Both
 * directions share the stream number, which only increases. A node that detects a gap starts the
 * next stream, and its peer adopts that stream when it receives a frame from it. Both sides thus
 * learn of a loss in either direction, so Raft groups need no retransmission timers.
 *
 *   A                                 B
 *   stream 4, frames 1, 2, 3  ---->   receives 1 and 3, detects the gap, starts stream 5
 *   stream 4, frame 4         ---->   drops the frame, because stream 4 has ended
 *   adopts stream 5           <----   stream 5, frame 1 */

#include "node.h"

#include "common/base/injected_bug.h"
#include "common/base/units.h"

static bool is_plausible(const struct liveness *liveness, const struct liveness_header *header);
static bool accept_header(struct liveness *liveness, struct liveness_peer *from,
                          const struct liveness_header *header);
static void begin_stream(struct liveness_peer *peer, uint64_t stream);
static void begin_stream_after(struct liveness *liveness, struct liveness_peer *peer,
                               uint64_t stream);

bool liveness_send(struct liveness *liveness, uint64_t store, struct liveness_header *out_header)
{
    struct liveness_peer *to = liveness_peer(liveness, store);
    bool known = to->incarnation != 0;

    /* Frames are not numbered until the peer's incarnation is known. */
    to->sent += known;
    *out_header = liveness_express_header(liveness, store);
    out_header->number = to->sent;
    return known;
}

struct liveness_header liveness_express_header(const struct liveness *liveness, uint64_t store)
{
    const struct liveness_peer *to = liveness_peer(liveness, store);
    return (struct liveness_header){
        .from = liveness->options.store,
        .to = to->store,
        .from_incarnation = liveness->options.incarnation,
        .to_incarnation = to->incarnation,
        .stream = to->stream,
        .received = to->received,
    };
}

bool liveness_receive_express(struct liveness *liveness, const struct liveness_header *header,
                              uint64_t now_ms)
{
    struct liveness_peer *from = liveness_find(liveness, header->from);
    if (from == NULL || !is_plausible(liveness, header) ||
        header->from_incarnation != from->incarnation ||
        header->to_incarnation != liveness->options.incarnation) {
        return false;
    }
    from->last_received_ms = now_ms;
    return true;
}

bool liveness_receive(struct liveness *liveness, const struct liveness_header *header,
                      uint64_t now_ms, struct liveness_ready *out_ready)
{
    liveness_begin(liveness, now_ms);
    struct liveness_peer *from = liveness_find(liveness, header->from);
    bool accepted = false;
    if (from != NULL && is_plausible(liveness, header)) {
        uint64_t stream = from->stream;
        accepted = accept_header(liveness, from, header);
        if (from->stream != stream) {
            liveness_report(liveness, LIVENESS_STREAM_BEGAN, from);
        }
    }
    liveness_end(liveness, out_ready);
    return accepted;
}

uint64_t liveness_stream(const struct liveness *liveness, uint64_t store)
{
    const struct liveness_peer *peer = liveness_find(liveness, store);
    return peer == NULL ? 0 : peer->stream;
}

uint64_t liveness_last_received_ms(const struct liveness *liveness, uint64_t store)
{
    const struct liveness_peer *peer = liveness_find(liveness, store);
    return peer == NULL ? 0 : peer->last_received_ms;
}

static bool is_plausible(const struct liveness *liveness, const struct liveness_header *header)
{
    return header->to == liveness->options.store && header->from_incarnation > 0 &&
           header->from_incarnation < LIVENESS_INCARNATION_LIMIT &&
           header->stream < LIVENESS_NUMBER_LIMIT && header->number < LIVENESS_NUMBER_LIMIT;
}

/* Updates the peer's incarnation and stream, and returns whether the body of the frame may be
 * processed. */
static bool accept_header(struct liveness *liveness, struct liveness_peer *from,
                          const struct liveness_header *header)
{
    bool for_us = header->to_incarnation == liveness->options.incarnation;
    if (header->from_incarnation < from->incarnation) {
        /* Drop frames from a previous incarnation of the peer. */
        return false;
    }
    from->last_received_ms = liveness->now_ms;
    if (header->from_incarnation > from->incarnation) {
        /* The peer has restarted, so the leaders that this node supported no longer exist. */
        liveness_support_end(liveness, from);
        from->incarnation = header->from_incarnation;

        /* The peer has a new incarnation, so the stream number must be higher than any number that
         * either node has used before. */
        if (!for_us || header->stream <= from->stream) {
            begin_stream_after(liveness, from, nk_max_u64(header->stream, from->stream));
            return false;
        }
    }
    if (!for_us) {
        /* Drop frames addressed to a previous incarnation of this node. */
        return false;
    }
    if (header->stream < from->stream) {
        /* Drop frames from a stream that has ended, because they could undo later messages. */
        return NK_BUG_INJECTED(closed_stream_accepted);
    }
    if (header->stream > from->stream) {
        /* The peer has started a new stream, so adopt it. */
        begin_stream(from, header->stream);
    }
    if (header->number > from->received + 1) {
        /* A gap in the frame numbers means that a frame was lost, which ends the stream. */
        begin_stream_after(liveness, from, from->stream);
        return false;
    }
    if (header->number <= from->received) {
        /* The frame is a duplicate. */
        return false;
    }
    from->received = header->number;
    return true;
}

static void begin_stream(struct liveness_peer *peer, uint64_t stream)
{
    peer->stream = stream;
    peer->sent = 0;
    peer->received = 0;
    peer->heartbeat_sent_ms = 0;
}

/* Starts the stream after `stream` and notifies the peer immediately, because all of the peer's
 * frames are dropped until it adopts the new stream. */
static void begin_stream_after(struct liveness *liveness, struct liveness_peer *peer,
                               uint64_t stream)
{
    begin_stream(peer, stream + 1);
    (void)liveness_queue(liveness, LIVENESS_MESSAGE_EMPTY, peer);
}
