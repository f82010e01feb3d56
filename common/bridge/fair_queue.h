#pragma once

/* A queue that serves the owners of its items in rotation. An owner, such as a host or a user, is
 * identified by a key. The queue is not thread-safe.
 *
 * An item is an initialized list node, which may be removed with nk_list_remove at any time. An
 * owner without items is freed when its turn comes. */

#include "common/base/list.h"
#include "common/base/map.h"

#define FAIR_QUEUE_KEY_BYTES_MAX 16

/* The fields are private. */
struct fair_queue {
    struct nk_map by_key;
    struct nk_list owners;
};

void fair_queue_init(struct fair_queue *queue);

/* The queue must have no items. */
void fair_queue_deinit(struct fair_queue *queue);

/* Returns the list of an owner's items, to which the caller may add one. The first item is served
 * next. The list is valid until the next call of fair_queue_pop. */
struct nk_list *fair_queue_items(struct fair_queue *queue, struct nk_bytes key);

/* Removes and returns the next item, or returns NULL if there is none. */
struct nk_list *fair_queue_pop(struct fair_queue *queue);

/* Returns an upper bound on the number of owners that have items. */
size_t fair_queue_owner_count(const struct fair_queue *queue);
