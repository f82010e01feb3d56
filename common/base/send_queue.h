#pragma once

/* Holds the requests or replies that wait for the send window of a link between a gateway and a
 * shardhost, and divides the link among their tenants by bytes.
 *
 * The queue has three *lanes*, which share the link equally, and the tenants share each lane
 * equally. A link can carry only one fragmented message at a time, so these messages have their own
 * lane, and the others are sent between the fragments. Small messages have a lane too, because a
 * tenant's renewals must not wait behind its own values.
 *
 * The sender collects messages in its next frame. `framed_bytes` is the size of those messages,
 * which the window does not count yet. The queue is not thread-safe. */

#include "common/base/fair_queue.h"
#include "common/base/frame_window.h"
#include "common/base/hash.h"

/* The tenant of the cluster's own messages, and that of the native API. */
#define NK_SEND_TENANT_CLUSTER ((uint64_t)0)
#define NK_SEND_TENANT_NATIVE  ((uint64_t)1)

/* Returns the tenant of a keyspace, or that of the native API if the name is empty. */
static inline uint64_t nk_send_tenant_of(struct nk_bytes keyspace)
{
    return keyspace.size > 0 ? nk_xxh64(keyspace, 0) | 2 : NK_SEND_TENANT_NATIVE;
}

/* The largest message in NK_SEND_SMALL. */
#define NK_SEND_SMALL_BYTES ((size_t)(4 * NK_KIB))

enum nk_send_lane { NK_SEND_SMALL, NK_SEND_WHOLE, NK_SEND_FRAGMENTED, NK_SEND_NONE };

/* A message. The sender sets `tenant` and `bytes`, and may unlink `node` at any time. */
struct nk_send_item {
    struct nk_list node;
    uint64_t tenant;
    size_t bytes;
};

struct nk_send_queue {
    /* Set from the time that a message has to wait until nk_send_queue_next finds no work. */
    bool is_active;

    /* The remaining fields are private. They hold the messages and the usage of each lane, and the
     * highest usage at which a lane has been served. */
    struct fair_queue lanes[NK_SEND_NONE];
    uint64_t sent_bytes[NK_SEND_NONE];
    uint64_t virtual_time;
};

void nk_send_queue_init(struct nk_send_queue *queue, enum shared_queue id);

/* The queue must have no messages. */
void nk_send_queue_deinit(struct nk_send_queue *queue);

/* Returns whether a message that needs no fragments may be added to the next frame without being
 * queued. */
static inline bool nk_send_queue_admits(const struct nk_send_queue *queue,
                                        const struct nk_frame_window *window, size_t framed_bytes)
{
    return !queue->is_active && window->in_flight + framed_bytes < window->limit.bytes;
}

void nk_send_queue_push(struct nk_send_queue *queue, struct nk_send_item *item);

/* Returns the lane from which to send next, or NK_SEND_NONE if the window is full or nothing is
 * waiting. `is_fragmenting` means that a message has been sent only in part. */
enum nk_send_lane nk_send_queue_next(struct nk_send_queue *queue,
                                     const struct nk_frame_window *window, size_t framed_bytes,
                                     bool is_fragmenting);

/* Removes the next message of a lane and charges it to its tenant. Returns NULL if there is none.
 * The sender must report each fragment of a message to nk_send_queue_count_fragment. */
struct nk_send_item *nk_send_queue_pop(struct nk_send_queue *queue, enum nk_send_lane lane);

static inline void nk_send_queue_count_fragment(struct nk_send_queue *queue, size_t bytes)
{
    queue->sent_bytes[NK_SEND_FRAGMENTED] += bytes;
}
