/* Helpers for looking up peers and for collecting the events and messages that a call returns. */

#include "node.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"

void liveness_begin(struct liveness *liveness, uint64_t now_ms)
{
    NK_ASSERT(now_ms >= liveness->now_ms);
    liveness->now_ms = now_ms;
    liveness->event_count = 0;
    liveness->message_count = 0;
}

void liveness_end(const struct liveness *liveness, struct liveness_ready *out_ready)
{
    *out_ready = (struct liveness_ready){
        .events = liveness->events,
        .event_count = liveness->event_count,
        .messages = liveness->messages,
        .message_count = liveness->message_count,
    };
}

struct liveness_peer *liveness_find(const struct liveness *liveness, uint64_t store)
{
    size_t low = 0;
    size_t high = liveness->peer_count;
    while (low < high) {
        size_t middle = low + (high - low) / 2;
        if (liveness->peers[middle].store < store) {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    bool found = low < liveness->peer_count && liveness->peers[low].store == store;
    return found ? &liveness->peers[low] : NULL;
}

struct liveness_peer *liveness_peer(const struct liveness *liveness, uint64_t store)
{
    struct liveness_peer *peer = liveness_find(liveness, store);
    NK_ASSERT(peer != NULL);
    return peer;
}

void liveness_report(struct liveness *liveness, enum liveness_event_type type,
                     const struct liveness_peer *peer)
{
    liveness->events = nk_grow(liveness->events, liveness->event_count, &liveness->event_capacity,
                               sizeof *liveness->events);
    liveness->events[liveness->event_count++] =
        (struct liveness_event){.type = type, .store = peer->store};
}

struct liveness_message *liveness_queue(struct liveness *liveness, enum liveness_message_type type,
                                        const struct liveness_peer *peer)
{
    liveness->messages = nk_grow(liveness->messages, liveness->message_count,
                                 &liveness->message_capacity, sizeof *liveness->messages);
    struct liveness_message *message = &liveness->messages[liveness->message_count++];
    *message = (struct liveness_message){.type = type, .store = peer->store};
    return message;
}
