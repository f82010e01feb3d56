#include "common/bridge/fair_queue.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"

struct owner {
    struct nk_list link;
    struct nk_list items;
    uint8_t key[FAIR_QUEUE_KEY_BYTES_MAX];
    size_t key_size;
};

void fair_queue_init(struct fair_queue *queue)
{
    nk_map_init(&queue->by_key);
    nk_list_init(&queue->owners);
}

void fair_queue_deinit(struct fair_queue *queue)
{
    const struct nk_list *item = fair_queue_pop(queue);
    NK_ASSERT(item == NULL);
    nk_map_deinit(&queue->by_key);
}

struct nk_list *fair_queue_items(struct fair_queue *queue, struct nk_bytes key)
{
    struct owner *owner = nk_map_get(&queue->by_key, key);
    if (owner == NULL) {
        NK_ASSERT(key.size <= sizeof owner->key);
        owner = nk_alloc(sizeof *owner);
        memcpy(owner->key, key.data, key.size);
        owner->key_size = key.size;
        nk_list_init(&owner->items);
        nk_list_init(&owner->link);
        nk_list_append(&queue->owners, &owner->link);
        (void)nk_map_put(&queue->by_key, key, owner);
    }
    return &owner->items;
}

struct nk_list *fair_queue_pop(struct fair_queue *queue)
{
    struct owner *owner;
    while ((owner = NK_LIST_FIRST(struct owner, &queue->owners, link)) != NULL) {
        nk_list_remove(&owner->link);
        if (!nk_list_empty(&owner->items)) {
            struct nk_list *item = owner->items.next;
            nk_list_remove(item);
            nk_list_append(&queue->owners, &owner->link);
            return item;
        }
        nk_free(nk_map_remove(&queue->by_key, nk_bytes_of(owner->key, owner->key_size)));
    }
    return NULL;
}

size_t fair_queue_owner_count(const struct fair_queue *queue)
{
    return queue->by_key.count;
}
