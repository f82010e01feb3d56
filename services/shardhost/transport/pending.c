#include "services/shardhost/transport/pending.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "proto/frame.h"

void pending_open(struct pending_table *table)
{
    table->count = 0;
    table->bytes = 0;
    for (size_t i = 0; i < PENDING_BUCKETS; i++) {
        nk_list_init(&table->buckets[i]);
    }
    nk_heap_init(&table->deferred);
}

void pending_close(struct pending_table *table)
{
    NK_ASSERT(table->count == 0);
    nk_heap_deinit(&table->deferred);
}

/* Negative amounts wrap around. */
static void add_to_totals(struct pending_table *table, const struct request *request, size_t count,
                          size_t bytes)
{
    table->count += count;
    table->bytes += bytes;
    for (struct pending_total *total = request->total; total != NULL; total = total->parent) {
        total->count += count;
        total->bytes += bytes;
    }
}

struct pending *pending_new(struct pending_table *table, const struct request *request)
{
    size_t size = request->bytes.size;
    struct pending *pending = nk_alloc(sizeof *pending + size);
    memset(pending, 0, sizeof *pending);
    nk_list_init(&pending->link);
    nk_list_init(&pending->same_bucket);
    pending->request = *request;
    if (size > 0) {
        memcpy(pending->copy, request->bytes.data, size);
    }
    pending->request.bytes = nk_bytes_of(pending->copy, size);
    add_to_totals(table, request, 1, size);
    return pending;
}

void pending_keep_response(struct pending_table *table, struct pending *pending,
                           const ProtobufCMessage *response)
{
    nk_pack(response, &pending->response);
    add_to_totals(table, &pending->request, 0, pending->response.size);
}

void pending_free(struct pending_table *table, struct pending **pending)
{
    struct pending *freed = *pending;
    if (freed == NULL) {
        return;
    }
    size_t size = freed->request.bytes.size + freed->response.size;
    NK_ASSERT(table->count > 0);
    NK_ASSERT(table->bytes >= size);
    add_to_totals(table, &freed->request, -(size_t)1, -size);
    pending_resume(freed);
    nk_heap_remove(&table->deferred, &freed->defer);
    if (freed->reference != NULL) {
        *freed->reference = NULL;
    }
    nk_buf_deinit(&freed->response);
    nk_free(freed);
    *pending = NULL;
}

/* Gateways assign sequential request IDs, so the low bits are already evenly distributed. */
static struct nk_list *bucket_of(struct pending_table *table, struct caller caller)
{
    uint64_t hash = caller.id + caller.peer * UINT64_C(0x9E3779B97F4A7C15);
    return &table->buckets[hash & (PENDING_BUCKETS - 1)];
}

void pending_wait(struct pending_table *table, struct nk_list *next, struct pending *pending)
{
    nk_list_insert_before(next, &pending->link);
    nk_list_append(bucket_of(table, pending->request.caller), &pending->same_bucket);
}

void pending_queue_init(struct pending_queue *queue)
{
    nk_list_init(&queue->list);
    queue->count = 0;
    queue->bytes = 0;
}

void pending_lane_init(struct pending_lane *lane)
{
    pending_queue_init(&lane->queue);
    nk_list_init(&lane->turn);
}

static void join_queue(struct pending_queue *queue, struct pending *pending)
{
    pending->queue = queue;
    queue->count++;
    queue->bytes += pending->request.bytes.size;
}

void pending_queue_append(struct pending_table *table, struct pending_queue *queue,
                          struct pending *pending)
{
    pending_wait(table, &queue->list, pending);
    join_queue(queue, pending);
}

void pending_queue_prepend(struct pending_table *table, struct pending_queue *queue,
                           struct pending *pending)
{
    pending_wait(table, queue->list.next, pending);
    join_queue(queue, pending);
}

static void leave_wait_list(struct pending *pending)
{
    nk_list_remove(&pending->link);
    if (pending->queue != NULL) {
        pending->queue->count--;
        pending->queue->bytes -= pending->request.bytes.size;
        pending->queue = NULL;
    }
}

void pending_resume(struct pending *pending)
{
    leave_wait_list(pending);
    nk_list_remove(&pending->same_bucket);
}

void pending_move(struct pending *pending, struct nk_list *next)
{
    leave_wait_list(pending);
    nk_list_insert_before(next, &pending->link);
}

void pending_clear_on_free(struct pending *pending, struct pending **reference)
{
    pending->reference = reference;
}

void pending_set_reject_time(struct pending_table *table, struct pending *pending)
{
    const struct request *request = &pending->request;
    uint64_t timeout_us = request->deadline_us - request->received_us;
    pending->defer.order = request->deadline_us - (request_is_write(request) ? timeout_us / 4 : 0);
    nk_heap_push(&table->deferred, &pending->defer);
}

struct pending *pending_find(struct pending_table *table, struct caller caller)
{
    struct nk_list *bucket = bucket_of(table, caller);
    NK_LIST_FOR_EACH (struct pending, pending, bucket, same_bucket) {
        const struct caller *other = &pending->request.caller;
        if (other->peer == caller.peer && other->id == caller.id) {
            return pending;
        }
    }
    return NULL;
}

struct pending *pending_first(const struct nk_list *list)
{
    return nk_list_empty(list) ? NULL : NK_CONTAINER_OF(list->next, struct pending, link);
}

void pending_expire(struct pending_table *table, struct nk_list *list, uint64_t now_us)
{
    NK_LIST_FOR_EACH_SAFE (struct pending, pending, list, link) {
        if (pending->request.deadline_us <= now_us) {
            pending_free(table, &pending);
        }
    }
}
