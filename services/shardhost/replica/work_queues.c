#include "services/shardhost/replica/work_queues.h"

#include "common/base/alloc.h"
#include "services/shardhost/replica/replica.h"

struct work_queues {
    struct nk_list replicas[WORK_QUEUE_COUNT];

    /* The replicas, ordered by the time of their next Raft tick. */
    struct nk_heap timers;
    struct nk_list resumable;
    bool housekeeping_requested;
};

void work_queues_open(struct host *host)
{
    struct work_queues *queues = nk_alloc_zero(1, sizeof *queues);
    for (size_t i = 0; i < WORK_QUEUE_COUNT; i++) {
        nk_list_init(&queues->replicas[i]);
    }
    nk_heap_init(&queues->timers);
    nk_list_init(&queues->resumable);
    host->work_queues = queues;
}

void work_queues_close(struct host *host)
{
    pending_expire(&host->pending, &host->work_queues->resumable, UINT64_MAX);
    nk_heap_deinit(&host->work_queues->timers);
    nk_free(host->work_queues);
    host->work_queues = NULL;
}

void work_queues_attach(struct replica *replica)
{
    for (size_t i = 0; i < WORK_QUEUE_COUNT; i++) {
        nk_list_init(&replica->work.nodes[i]);
    }
}

void work_queues_detach(struct replica *replica)
{
    work_queues_set_timer(replica, UINT64_MAX);
    for (size_t i = 0; i < WORK_QUEUE_COUNT; i++) {
        nk_list_remove(&replica->work.nodes[i]);
    }
}

/* ---- Queues of replicas ---- */

void work_queue_add(struct replica *replica, enum work_queue queue)
{
    if (!work_queue_contains(replica, queue)) {
        nk_list_append(&replica->host->work_queues->replicas[queue], &replica->work.nodes[queue]);
    }
}

void work_queue_remove(struct replica *replica, enum work_queue queue)
{
    nk_list_remove(&replica->work.nodes[queue]);
}

void work_queue_set(struct replica *replica, enum work_queue queue, bool queued)
{
    if (queued) {
        work_queue_add(replica, queue);
    } else {
        work_queue_remove(replica, queue);
    }
}

bool work_queue_contains(const struct replica *replica, enum work_queue queue)
{
    return nk_list_linked(&replica->work.nodes[queue]);
}

bool work_queue_is_empty(const struct host *host, enum work_queue queue)
{
    return nk_list_empty(&host->work_queues->replicas[queue]);
}

/* Returns the replica whose link for `queue` is `node`, or NULL if `node` is the list head. */
static struct replica *replica_of_node(const struct nk_list *head, struct nk_list *node,
                                       enum work_queue queue)
{
    return nk_list_item(head, node, offsetof(struct replica, work.nodes) + queue * sizeof *node);
}

struct replica *work_queue_next(const struct host *host, enum work_queue queue,
                                const struct replica *after)
{
    const struct nk_list *head = &host->work_queues->replicas[queue];
    return replica_of_node(head, after != NULL ? after->work.nodes[queue].next : head->next, queue);
}

void work_queue_take_all(struct host *host, enum work_queue queue, struct work_batch *out_batch)
{
    struct nk_list *head = &host->work_queues->replicas[queue];
    out_batch->queue = queue;
    out_batch->popped_count = 0;
    nk_list_insert_before(head, &out_batch->replicas);
    nk_list_remove(head);
}

struct replica *work_batch_next(const struct work_batch *batch, const struct replica *after)
{
    const struct nk_list *node =
        after != NULL ? &after->work.nodes[batch->queue] : &batch->replicas;
    return replica_of_node(&batch->replicas, node->next, batch->queue);
}

struct replica *work_batch_pop(struct work_batch *batch)
{
    struct replica *replica = work_batch_next(batch, NULL);
    if (replica != NULL) {
        work_queue_remove(replica, batch->queue);
        batch->popped_count++;
    }
    return replica;
}

/* ---- Raft timers ---- */

void work_queues_set_timer(struct replica *replica, uint64_t due_us)
{
    struct nk_heap *timers = &replica->host->work_queues->timers;
    struct nk_heap_node *timer = &replica->work.timer;
    if (nk_heap_contains(timer)) {
        if (timer->order == due_us) {
            return;
        }
        nk_heap_remove(timers, timer);
    }
    if (due_us != UINT64_MAX) {
        timer->order = due_us;
        nk_heap_push(timers, timer);
    }
}

struct replica *work_queues_pop_due_timer(struct host *host, uint64_t now_us)
{
    struct nk_heap_node *first = nk_heap_peek(&host->work_queues->timers);
    if (first == NULL || first->order > now_us) {
        return NULL;
    }
    nk_heap_remove(&host->work_queues->timers, first);
    return NK_CONTAINER_OF(first, struct replica, work.timer);
}

uint64_t work_queues_next_timer_us(const struct host *host)
{
    const struct nk_heap_node *first = nk_heap_peek(&host->work_queues->timers);
    return first != NULL ? first->order : UINT64_MAX;
}

/* ---- Resumable requests ---- */

void work_queues_add_resumable(struct host *host, struct pending *pending)
{
    pending_move(pending, &host->work_queues->resumable);
}

struct pending *work_queues_first_resumable(const struct host *host)
{
    return pending_first(&host->work_queues->resumable);
}

/* ---- Housekeeping ---- */

void work_queues_request_housekeeping(struct host *host)
{
    host->work_queues->housekeeping_requested = true;
}

bool work_queues_take_housekeeping_request(struct host *host)
{
    bool requested = host->work_queues->housekeeping_requested;
    host->work_queues->housekeeping_requested = false;
    return requested;
}
