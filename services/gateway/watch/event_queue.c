#include "services/gateway/watch/event_queue.h"

#include "common/base/alloc.h"
#include "common/base/units.h"

struct run {
    struct queued_event *first;
    struct queued_event *last;
};

/* The cost of an element of a growing array. */
#define RUN_BYTES   (2 * sizeof(struct run))

/* The approximate cost of a struct queued_event. */
#define EVENT_BYTES ((size_t)48)

static void add_overhead(struct queue_memory *memory, size_t bytes)
{
    memory->bytes += bytes;
    watch_pool_add(memory->pool, bytes);
}

static void remove_overhead(struct queue_memory *memory, size_t bytes)
{
    memory->bytes -= bytes;
    watch_pool_remove(memory->pool, bytes);
}

struct queued_event *queued_event_new(struct queue_memory *memory, struct watch_buffer *buffer,
                                      uint32_t shard, uint64_t index)
{
    add_overhead(memory, EVENT_BYTES);
    if (watch_buffer_ref(buffer)->queued_count++ == 0) {
        memory->bytes += WATCH_BUFFER_OVERHEAD_BYTES + buffer->size;
    }
    struct queued_event *event = nk_alloc(sizeof *event);
    *event =
        (struct queued_event){.buffer = buffer, .index = index, .shard = shard, .ref_count = 1};
    return event;
}

void queued_event_unref(struct queue_memory *memory, struct queued_event *event)
{
    if (event == NULL || --event->ref_count > 0) {
        return;
    }
    if (event->previous != NULL) {
        event->previous->next = NULL;
    }
    if (event->next != NULL) {
        event->next->previous = NULL;
    }
    if (--event->buffer->queued_count == 0) {
        memory->bytes -= WATCH_BUFFER_OVERHEAD_BYTES + event->buffer->size;
    }
    watch_buffer_unref(event->buffer);
    remove_overhead(memory, EVENT_BYTES);
    nk_free(event);
}

const struct queued_event *event_queue_first(const struct event_queue *queue)
{
    const struct run *run = fifo_first(&queue->runs);
    return run != NULL ? run->first : NULL;
}

/* Appends an event to a run. Returns false if the chain prevents that. */
static bool extend_run(struct run *run, struct queued_event *event)
{
    if (run->last->next == NULL && event->previous == NULL) {
        run->last->next = event;
        event->previous = run->last;
    }
    if (run->last->next != event) {
        return false;
    }
    run->last = event;
    return true;
}

void event_queue_push(struct queue_memory *memory, struct event_queue *queue,
                      struct queued_event *event)
{
    event->ref_count++;
    queue->bytes += event->buffer->size;
    struct run *runs = fifo_first(&queue->runs);
    if (runs == NULL || !extend_run(&runs[fifo_count(&queue->runs, sizeof *runs) - 1], event)) {
        fifo_push(&queue->runs, &(struct run){event, event}, sizeof *runs);
        add_overhead(memory, RUN_BYTES);
    }
}

void event_queue_pop(struct queue_memory *memory, struct event_queue *queue)
{
    struct run *run = fifo_first(&queue->runs);
    struct queued_event *event = run->first;
    if (event == run->last) {
        fifo_pop(&queue->runs, sizeof *run);
        remove_overhead(memory, RUN_BYTES);
    } else {
        run->first = event->next;
    }
    queue->bytes -= event->buffer->size;
    queued_event_unref(memory, event);
}

void event_queue_rewind_cursors(const struct event_queue *queue, uint32_t first_shard,
                                uint64_t *cursors)
{
    const struct run *runs = fifo_first(&queue->runs);
    for (size_t i = 0; i < fifo_count(&queue->runs, sizeof *runs); i++) {
        for (const struct queued_event *event = runs[i].first; event != runs[i].last->next;
             event = event->next) {
            uint64_t *cursor = &cursors[event->shard - first_shard];
            *cursor = nk_min_u64(*cursor, event->index - 1);
        }
    }
}
