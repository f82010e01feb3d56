#pragma once

/* An intrusive, lock-free, multi-producer single-consumer queue. Producers push onto a stack, and
 * the consumer takes the whole stack and reverses it. The caller must bound the number of nodes. */

#include <stdatomic.h>
#include <stddef.h>

struct nk_mpsc_node {
    struct nk_mpsc_node *next;
};

struct nk_mpsc {
    /* The most recently pushed node. */
    _Atomic(struct nk_mpsc_node *) head;
};

static inline void nk_mpsc_init(struct nk_mpsc *queue)
{
    atomic_init(&queue->head, NULL);
}

/* Pushes a node from any thread. Returns true if the queue was empty, in which case the consumer
 * may need to be woken. */
static inline bool nk_mpsc_push(struct nk_mpsc *queue, struct nk_mpsc_node *node)
{
    struct nk_mpsc_node *head = atomic_load_explicit(&queue->head, memory_order_relaxed);
    do {
        node->next = head;
    } while (!atomic_compare_exchange_weak_explicit(&queue->head, &head, node, memory_order_release,
                                                    memory_order_relaxed));
    return head == NULL;
}

/* Removes all nodes and returns them as a list in push order, or NULL if the queue is empty. Only
 * the consumer may call this function. */
static inline struct nk_mpsc_node *nk_mpsc_take_all(struct nk_mpsc *queue)
{
    struct nk_mpsc_node *node = atomic_exchange_explicit(&queue->head, NULL, memory_order_acquire);
    struct nk_mpsc_node *oldest = NULL;
    while (node != NULL) {
        struct nk_mpsc_node *next = node->next;
        node->next = oldest;
        oldest = node;
        node = next;
    }
    return oldest;
}

static inline bool nk_mpsc_empty(struct nk_mpsc *queue)
{
    return atomic_load_explicit(&queue->head, memory_order_relaxed) == NULL;
}
