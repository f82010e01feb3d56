#pragma once

/* A queue that serves hosts in rotation, and the newest item of a host first. It is not
 * thread-safe.
 *
 * An item is an initialized list node, which its owner may remove with nk_list_remove at any time.
 * A host without items is freed when its turn comes. */

#include "common/base/endpoint.h"
#include "common/base/list.h"
#include "common/base/map.h"

/* The fields are private. */
struct host_queue {
    struct nk_map by_ip;
    struct nk_list hosts;
};

void host_queue_init(struct host_queue *queue);

/* The queue must have no items. */
void host_queue_deinit(struct host_queue *queue);

/* Adds an item that is not in any list. The port of `peer` is ignored. */
void host_queue_push(struct host_queue *queue, const struct nk_endpoint *peer,
                     struct nk_list *item);

/* Removes and returns the next item, or returns NULL if there is none. */
struct nk_list *host_queue_pop(struct host_queue *queue);
