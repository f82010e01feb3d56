#include "common/bridge/host_queue.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"

struct host {
    struct nk_list link;
    struct nk_list items;
    struct nk_endpoint peer;
};

static struct nk_bytes key_of(const struct nk_endpoint *peer)
{
    return nk_bytes_of(peer->ip, sizeof peer->ip);
}

void host_queue_init(struct host_queue *queue)
{
    nk_map_init(&queue->by_ip);
    nk_list_init(&queue->hosts);
}

void host_queue_deinit(struct host_queue *queue)
{
    const struct nk_list *item = host_queue_pop(queue);
    NK_ASSERT(item == NULL);
    nk_map_deinit(&queue->by_ip);
}

void host_queue_push(struct host_queue *queue, const struct nk_endpoint *peer, struct nk_list *item)
{
    struct host *host = nk_map_get(&queue->by_ip, key_of(peer));
    if (host == NULL) {
        host = nk_alloc(sizeof *host);
        host->peer = *peer;
        nk_list_init(&host->items);
        nk_list_init(&host->link);
        nk_list_append(&queue->hosts, &host->link);
        (void)nk_map_put(&queue->by_ip, key_of(peer), host);
    }
    nk_list_prepend(&host->items, item);
}

struct nk_list *host_queue_pop(struct host_queue *queue)
{
    for (struct host *host; (host = NK_LIST_FIRST(struct host, &queue->hosts, link)) != NULL;) {
        nk_list_remove(&host->link);
        if (!nk_list_empty(&host->items)) {
            struct nk_list *item = host->items.next;
            nk_list_remove(item);
            nk_list_append(&queue->hosts, &host->link);
            return item;
        }
        nk_free(nk_map_remove(&queue->by_ip, key_of(&host->peer)));
    }
    return NULL;
}
