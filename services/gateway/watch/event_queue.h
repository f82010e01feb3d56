#pragma once

/* The events that a watch cannot send yet. Watches of the same range queue the same sequence of
 * events, so they share one chain of them, and each watch stores only the ends of its part of the
 * chain. The memory of the queues therefore does not grow with the number of such watches. */

#include "services/gateway/request/watch_response.h"
#include "services/gateway/watch/fifo.h"

/* The pool to which the queues of one user are charged, and their part of its memory. */
struct queue_memory {
    struct watch_pool *pool;
    size_t bytes;
};

struct queued_event {
    struct watch_buffer *buffer;
    uint64_t index;
    uint32_t shard;

    /* The remaining fields are private. Each queue that contains the event holds a reference. The
     * links to the neighbors in the chain may be NULL, and hold no reference. */
    uint32_t ref_count;
    struct queued_event *previous;
    struct queued_event *next;
};

/* A zeroed struct is an empty queue. */
struct event_queue {
    /* The runs of consecutive events of a chain. A queue starts another run where its events differ
     * from those of the queue that extended the chain first. */
    struct fifo runs;

    /* The total size of the events. The caller may read this field. */
    size_t bytes;
};

/* Returns an event with one reference. The event adds a reference to `buffer`. */
struct queued_event *queued_event_new(struct queue_memory *memory, struct watch_buffer *buffer,
                                      uint32_t shard, uint64_t index);

/* Drops a reference. Accepts NULL. */
void queued_event_unref(struct queue_memory *memory, struct queued_event *event);

static inline bool event_queue_is_empty(const struct event_queue *queue)
{
    return fifo_is_empty(&queue->runs);
}

/* Returns the oldest event, or NULL. */
const struct queued_event *event_queue_first(const struct event_queue *queue);

/* Appends an event, which must be newer than the events in the queue, and adds a reference. */
void event_queue_push(struct queue_memory *memory, struct event_queue *queue,
                      struct queued_event *event);

/* Removes the oldest event. */
void event_queue_pop(struct queue_memory *memory, struct event_queue *queue);

/* Moves each cursor back to before the queued events of its shard. `cursors[0]` belongs to
 * `first_shard`. */
void event_queue_rewind_cursors(const struct event_queue *queue, uint32_t first_shard,
                                uint64_t *cursors);
