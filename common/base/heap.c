#include "common/base/heap.h"

#include <string.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"

static bool node_less(const struct nk_heap_node *a, const struct nk_heap_node *b)
{
    return a->order != b->order ? a->order < b->order : a->sequence < b->sequence;
}

static void set_node(struct nk_heap *heap, size_t slot, struct nk_heap_node *node)
{
    heap->nodes[slot] = node;
    node->position = slot + 1;
}

static void sift_up(struct nk_heap *heap, size_t slot)
{
    struct nk_heap_node *node = heap->nodes[slot];
    while (slot > 0) {
        size_t parent = (slot - 1) / 2;
        if (!node_less(node, heap->nodes[parent])) {
            break;
        }
        set_node(heap, slot, heap->nodes[parent]);
        slot = parent;
    }
    set_node(heap, slot, node);
}

static void sift_down(struct nk_heap *heap, size_t slot)
{
    struct nk_heap_node *node = heap->nodes[slot];
    for (;;) {
        size_t child = 2 * slot + 1;
        if (child >= heap->count) {
            break;
        }
        if (child + 1 < heap->count && node_less(heap->nodes[child + 1], heap->nodes[child])) {
            child++;
        }
        if (!node_less(heap->nodes[child], node)) {
            break;
        }
        set_node(heap, slot, heap->nodes[child]);
        slot = child;
    }
    set_node(heap, slot, node);
}

void nk_heap_init(struct nk_heap *heap)
{
    memset(heap, 0, sizeof *heap);
}

void nk_heap_deinit(struct nk_heap *heap)
{
    nk_free(heap->nodes);
    nk_heap_init(heap);
}

void nk_heap_push(struct nk_heap *heap, struct nk_heap_node *node)
{
    NK_ASSERT(node->position == 0);
    heap->nodes = nk_grow(heap->nodes, heap->count, &heap->capacity, sizeof(struct nk_heap_node *));
    node->sequence = heap->sequence_next++;
    heap->nodes[heap->count] = node;
    heap->count++;
    sift_up(heap, heap->count - 1);
}

void nk_heap_remove(struct nk_heap *heap, struct nk_heap_node *node)
{
    if (node->position == 0) {
        return;
    }
    size_t slot = node->position - 1;
    NK_ASSERT(slot < heap->count);
    NK_ASSERT(heap->nodes[slot] == node);
    struct nk_heap_node *last = heap->nodes[heap->count - 1];
    heap->count--;
    node->position = 0;
    if (last == node) {
        return;
    }
    set_node(heap, slot, last);
    sift_up(heap, slot);
    sift_down(heap, last->position - 1);
}
