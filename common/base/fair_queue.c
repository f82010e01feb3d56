#include "common/base/fair_queue.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/units.h"

struct owner {
    /* The order is the usage. It lags behind the virtual time while the items are not ready. */
    struct nk_heap_node node;
    struct nk_list items;
    size_t key_size;
    uint8_t key[];
};

void fair_queue_init(struct fair_queue *queue, enum shared_queue id)
{
    *queue = (struct fair_queue){.id = id};
    nk_map_init(&queue->by_key);
    nk_heap_init(&queue->by_usage);
}

void fair_queue_deinit(struct fair_queue *queue)
{
    const struct nk_list *item = fair_queue_first(queue);
    NK_ASSERT(item == NULL);
    nk_heap_deinit(&queue->by_usage);
    nk_map_deinit(&queue->by_key);
}

/* A new owner starts just after the virtual time, so that a series of new owners cannot keep the
 * time from advancing. */
static struct owner *find_or_add_owner(struct fair_queue *queue, struct nk_bytes key)
{
    struct owner *owner = nk_map_get(&queue->by_key, key);
    if (owner == NULL) {
        owner = nk_alloc(sizeof *owner + key.size);
        *owner = (struct owner){.node.order = queue->virtual_time + 1, .key_size = key.size};
        if (key.size > 0) {
            memcpy(owner->key, key.data, key.size);
        }
        nk_list_init(&owner->items);
        nk_heap_push(&queue->by_usage, &owner->node);
        (void)nk_map_put(&queue->by_key, key, owner);
    }
    return owner;
}

struct nk_list *fair_queue_items(struct fair_queue *queue, struct nk_bytes key)
{
    return &find_or_add_owner(queue, key)->items;
}

static void advance_time(struct fair_queue *queue, const struct owner *owner)
{
    queue->virtual_time = nk_max_u64(queue->virtual_time, owner->node.order);
}

/* Returns the owner with the lowest usage among those that have items, or NULL. The idle owners
 * before it are freed, because the virtual time reaches their usage with the next turn. */
static struct owner *first_owner(struct fair_queue *queue)
{
    struct nk_heap_node *node;
    while ((node = nk_heap_peek(&queue->by_usage)) != NULL) {
        struct owner *owner = NK_CONTAINER_OF(node, struct owner, node);
        if (!nk_list_empty(&owner->items)) {
            return owner;
        }
        advance_time(queue, owner);
        nk_heap_remove(&queue->by_usage, node);
        nk_free(nk_map_remove(&queue->by_key, nk_bytes_of(owner->key, owner->key_size)));
    }
    return NULL;
}

static void charge_owner(struct fair_queue *queue, struct owner *owner, uint64_t cost)
{
    nk_heap_remove(&queue->by_usage, &owner->node);
    owner->node.order = nk_max_u64(owner->node.order, queue->virtual_time) + cost;
    queue->highest_usage = nk_max_u64(queue->highest_usage, owner->node.order);
    nk_heap_push(&queue->by_usage, &owner->node);
}

struct nk_list *fair_queue_first(struct fair_queue *queue)
{
    struct owner *owner = first_owner(queue);
    if (owner == NULL) {
        return NULL;
    }
    advance_time(queue, owner);
    return owner->items.next;
}

struct nk_list *fair_queue_pop(struct fair_queue *queue)
{
    struct nk_list *item = fair_queue_first(queue);
    if (item != NULL) {
        nk_list_remove(item);
        charge_owner(queue, NK_CONTAINER_OF(nk_heap_peek(&queue->by_usage), struct owner, node), 1);
    }
    return item;
}

static bool precedes(const struct nk_heap_node *node, const struct nk_heap_node *other)
{
    return node->order != other->order ? node->order < other->order
                                       : node->sequence < other->sequence;
}

/* The array of the heap is almost sorted, so few owners precede the first one that is ready. */
struct nk_list *fair_queue_find(struct fair_queue *queue,
                                bool (*is_ready)(struct nk_list *item, void *context),
                                void *context)
{
    const struct nk_heap_node *best = NULL;
    struct nk_list *found = NULL;
    for (size_t i = 0; i < queue->by_usage.count; i++) {
        struct owner *owner = NK_CONTAINER_OF(queue->by_usage.nodes[i], struct owner, node);
        for (struct nk_list *item = owner->items.next;
             item != &owner->items && (best == NULL || precedes(&owner->node, best));
             item = item->next) {
            if (is_ready(item, context)) {
                best = &owner->node;
                found = item;
            }
        }
    }
    return found;
}

void fair_queue_forget_idle(struct fair_queue *queue)
{
    (void)first_owner(queue);
}

void fair_queue_begin_turn(struct fair_queue *queue, struct nk_bytes key)
{
    advance_time(queue, find_or_add_owner(queue, key));
}

void fair_queue_charge(struct fair_queue *queue, struct nk_bytes key, uint64_t cost)
{
    charge_owner(queue, find_or_add_owner(queue, key), cost);
}

uint64_t fair_queue_debt(const struct fair_queue *queue, struct nk_bytes key)
{
    const struct owner *owner = nk_map_get(&queue->by_key, key);
    return owner != NULL ? nk_subtract_or_zero(owner->node.order, queue->virtual_time) : 0;
}

bool fair_queue_may_overtake(const struct fair_queue *queue, struct nk_bytes key, uint64_t cost,
                             uint64_t allowance)
{
    size_t count = queue->by_key.count + (nk_map_get(&queue->by_key, key) == NULL);
    uint64_t debt = fair_queue_debt(queue, key);
    uint64_t largest = nk_subtract_or_zero(queue->highest_usage, queue->virtual_time);
    return debt < largest && debt + cost < nk_max_u64(largest, allowance) / count;
}

size_t fair_queue_owner_count(const struct fair_queue *queue)
{
    return queue->by_key.count;
}
