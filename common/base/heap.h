#pragma once

/* An intrusive binary min-heap. Nodes with equal keys are returned in insertion order, which keeps
 * simulation runs deterministic. */

#include <stddef.h>
#include <stdint.h>

struct nk_heap_node {
    /* The sort key. The caller sets it before the push and must not change it while the node is in
     * the heap. */
    uint64_t order;

    /* The tie breaker, assigned by the heap. */
    uint64_t sequence;

    /* The 1-based index in the heap, or 0 if the node is not in a heap. */
    size_t position;
};

struct nk_heap {
    struct nk_heap_node **nodes;
    size_t count;
    size_t capacity;
    uint64_t sequence_next;
};

void nk_heap_init(struct nk_heap *heap);

/* Frees the heap's array. The nodes belong to the caller. */
void nk_heap_deinit(struct nk_heap *heap);
void nk_heap_push(struct nk_heap *heap, struct nk_heap_node *node);

/* Removes `node`. Does nothing if the node is not in the heap. */
void nk_heap_remove(struct nk_heap *heap, struct nk_heap_node *node);

static inline struct nk_heap_node *nk_heap_peek(const struct nk_heap *heap)
{
    return heap->count > 0 ? heap->nodes[0] : NULL;
}

static inline bool nk_heap_contains(const struct nk_heap_node *node)
{
    return node->position > 0;
}
