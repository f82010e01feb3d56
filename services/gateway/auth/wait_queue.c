#include "services/gateway/auth/wait_queue.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/units.h"

struct wait_queue {
    /* The waiters in order of arrival. Deadlines are found by scanning, because the queue is short
     * and is used only during startup. */
    struct nk_list waiters;
    size_t count;
    size_t count_max;
    size_t bytes;
    size_t bytes_max;
    struct nk_shares count_shares;
    struct nk_shares byte_shares;
};

void wait_queue_open(size_t count_max, size_t bytes_max, struct wait_queue **out_queue)
{
    struct wait_queue *queue = nk_alloc(sizeof *queue);
    *queue = (struct wait_queue){.count_max = count_max, .bytes_max = bytes_max};
    nk_list_init(&queue->waiters);
    nk_shares_init(&queue->count_shares, NK_SHARE_ITEMS);
    nk_shares_init(&queue->byte_shares, NK_SHARE_BYTES);
    *out_queue = queue;
}

void wait_queue_close(struct wait_queue **queue)
{
    NK_ASSERT((*queue)->count == 0);
    nk_shares_deinit(&(*queue)->count_shares);
    nk_shares_deinit(&(*queue)->byte_shares);
    nk_free(*queue);
    *queue = NULL;
}

enum nk_err wait_queue_add(struct wait_queue *queue, struct gateway_waiter *waiter,
                           nk_share_user user, size_t bytes, uint64_t deadline_us)
{
    if (!nk_shares_allow(&queue->count_shares, user, 1, queue->count, queue->count_max) ||
        !nk_shares_allow(&queue->byte_shares, user, bytes, queue->bytes, queue->bytes_max)) {
        return NK_BUSY;
    }
    *waiter = (struct gateway_waiter){
        .queued = true, .user = user, .bytes = bytes, .deadline_us = deadline_us};
    nk_list_append(&queue->waiters, &waiter->link);
    queue->count++;
    queue->bytes += bytes;
    nk_shares_add(&queue->count_shares, user, 1);
    nk_shares_add(&queue->byte_shares, user, bytes);
    return NK_OK;
}

void wait_queue_remove(struct wait_queue *queue, struct gateway_waiter *waiter)
{
    if (waiter->queued) {
        waiter->queued = false;
        nk_list_remove(&waiter->link);
        queue->count--;
        queue->bytes -= waiter->bytes;
        nk_shares_remove(&queue->count_shares, waiter->user, 1);
        nk_shares_remove(&queue->byte_shares, waiter->user, waiter->bytes);
    }
}

struct gateway_waiter *wait_queue_pop(struct wait_queue *queue, uint64_t time_us)
{
    NK_LIST_FOR_EACH (struct gateway_waiter, waiter, &queue->waiters, link) {
        if (waiter->deadline_us <= time_us) {
            wait_queue_remove(queue, waiter);
            return waiter;
        }
    }
    return NULL;
}

size_t wait_queue_count(const struct wait_queue *queue)
{
    return queue->count;
}

uint64_t wait_queue_next_deadline_us(const struct wait_queue *queue)
{
    uint64_t deadline_us = UINT64_MAX;
    NK_LIST_FOR_EACH (struct gateway_waiter, waiter, &queue->waiters, link) {
        deadline_us = nk_min_u64(deadline_us, waiter->deadline_us);
    }
    return deadline_us;
}
