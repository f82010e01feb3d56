/* Headers of frames: which process sent them, and what was lost before them.
 *
 * A stream is the frames between two nodes since the last known loss.  Its number is shared by both
 * directions and only grows.  Whoever misses a frame begins the next stream, and the other side
 * follows when it hears of it.  So both sides learn of every loss, also of one in the other
 * direction, and Raft groups need no timers for retransmission:
 *
 *     A                                 B
 *     stream 4, frames 1 2 3   ---->    1, (2 is lost), 3: a gap, stream 5 begins
 *     stream 5 begins          <----    stream 5, frame 1
 *     stream 4, frame 4        ---->    dropped (it left before A had heard of stream 5) */

#include "node.h"

#include "common/base/injected_bug.h"
#include "common/base/units.h"

static bool is_plausible(const struct liveness *liveness, const struct liveness_header *header);
static bool take(struct liveness *liveness, struct liveness_peer *from,
                 const struct liveness_header *header);
static void begin_stream(struct liveness_peer *peer, uint64_t stream);
static void begin_stream_after(struct liveness *liveness, struct liveness_peer *peer,
                               uint64_t stream);

bool liveness_send(struct liveness *liveness, uint64_t store, struct liveness_header *out_header)
{
    struct liveness_peer *to = liveness_peer(liveness, store);
    bool known = to->incarnation != 0;
    to->sent += known; /* L2: without a number as long as it is not known for whom */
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
    from->heard_ms = now_ms;
    return true;
}

bool liveness_receive(struct liveness *liveness, const struct liveness_header *header,
                      uint64_t now_ms, struct liveness_ready *out_ready)
{
    liveness_begin(liveness, now_ms);
    struct liveness_peer *from = liveness_find(liveness, header->from);
    bool taken = false;
    if (from != NULL && is_plausible(liveness, header)) {
        uint64_t stream = from->stream;
        taken = take(liveness, from, header);
        if (from->stream != stream) {
            liveness_report(liveness, LIVENESS_STREAM_BEGAN, from);
        }
    }
    liveness_end(liveness, out_ready);
    return taken;
}

uint64_t liveness_stream(const struct liveness *liveness, uint64_t store)
{
    const struct liveness_peer *peer = liveness_find(liveness, store);
    return peer == NULL ? 0 : peer->stream;
}

uint64_t liveness_heard_ms(const struct liveness *liveness, uint64_t store)
{
    const struct liveness_peer *peer = liveness_find(liveness, store);
    return peer == NULL ? 0 : peer->heard_ms;
}

static bool is_plausible(const struct liveness *liveness, const struct liveness_header *header)
{
    return header->to == liveness->options.store && header->from_incarnation > 0 &&
           header->from_incarnation < LIVENESS_INCARNATION_LIMIT &&
           header->stream < LIVENESS_NUMBER_LIMIT && header->number < LIVENESS_NUMBER_LIMIT;
}

/* Whether the body of the frame counts. */
static bool take(struct liveness *liveness, struct liveness_peer *from,
                 const struct liveness_header *header)
{
    bool for_us = header->to_incarnation == liveness->options.incarnation;
    if (header->from_incarnation < from->incarnation) {
        return false; /* L1 */
    }
    from->heard_ms = liveness->now_ms;
    if (header->from_incarnation > from->incarnation) {
        liveness_support_end(liveness, from); /* P3: the leaders there are gone */
        from->incarnation = header->from_incarnation;
        if (!for_us || header->stream <= from->stream) { /* L2 */
            begin_stream_after(liveness, from, nk_max_u64(header->stream, from->stream));
            return false;
        }
    }
    if (!for_us) {
        return false; /* L2 */
    }
    if (header->stream < from->stream) {
        return NK_BUG_INJECTED(ended_stream_accepted); /* L3 */
    }
    if (header->stream > from->stream) {
        begin_stream(from, header->stream); /* L3 */
    }
    if (header->number > from->received + 1 && !NK_BUG_INJECTED(lost_frame_unnoticed)) {
        begin_stream_after(liveness, from, from->stream); /* L4 */
        return false;
    }
    if (header->number <= from->received) {
        return false; /* it has come before */
    }
    from->received = header->number;
    return true;
}

static void begin_stream(struct liveness_peer *peer, uint64_t stream)
{
    peer->stream = stream;
    peer->sent = 0;
    peer->received = 0;
}

/* The peer does not know the new stream yet, and all that it sends until then is dropped. */
static void begin_stream_after(struct liveness *liveness, struct liveness_peer *peer,
                               uint64_t stream)
{
    begin_stream(peer, stream + 1);
    (void)liveness_queue(liveness, LIVENESS_MESSAGE_EMPTY, peer);
}
