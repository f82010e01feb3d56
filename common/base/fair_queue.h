#pragma once

/* A queue that divides a resource equally among the owners of its items. An owner, such as a tenant
 * or a host, is identified by a key. The caller measures what each item has cost, in a unit of its
 * choice, and charges it to the item's owner. The next item is the first one of the owner with the
 * lowest usage, so owners whose items cost the same are served in rotation.
 *
 * This is start-time fair queueing (Goyal, Vin and Cheng, 1996), which needs neither a clock nor a
 * prediction of costs. The *virtual time* is the usage of the owner that was served last, and no
 * usage is lower. An idle owner therefore saves no credit, and an item of a new owner waits for at
 * most one item of each other owner.
 *
 * An item is an initialized list node, which may be removed with nk_list_remove at any time. An
 * owner without items is freed when its turn comes. The queue is not thread-safe. */

#include "common/base/heap.h"
#include "common/base/list.h"
#include "common/base/map.h"
#include "common/base/shared_queues.h"

/* The fields are private. */
struct fair_queue {
    enum shared_queue id;
    struct nk_map by_key;
    struct nk_heap by_usage;
    uint64_t virtual_time;
    uint64_t highest_usage;
};

void fair_queue_init(struct fair_queue *queue, enum shared_queue id);

/* The queue must have no items. */
void fair_queue_deinit(struct fair_queue *queue);

/* Returns the list of an owner's items, to which the caller may add one. The first item is served
 * next. The list remains valid while it has items, and otherwise until an item is looked for. */
struct nk_list *fair_queue_items(struct fair_queue *queue, struct nk_bytes key);

/* Returns the next item without removing it, or NULL if there is none. Its turn has then begun, and
 * lasts until its owner is charged. */
struct nk_list *fair_queue_first(struct fair_queue *queue);

/* Removes and returns the next item, and charges one unit for it. Returns NULL if there is none. */
struct nk_list *fair_queue_pop(struct fair_queue *queue);

/* Returns the next item among those that `is_ready` accepts, or NULL. It may examine every item.
 * It neither begins a turn nor frees idle owners. */
struct nk_list *fair_queue_find(struct fair_queue *queue,
                                bool (*is_ready)(struct nk_list *item, void *context),
                                void *context);

/* Frees the idle owners whose turn has come, and thereby cancels their debts. fair_queue_first and
 * fair_queue_pop do that too. */
void fair_queue_forget_idle(struct fair_queue *queue);

/* Begins a turn of an owner, for an item that fair_queue_find has returned or that has not had to
 * wait. */
void fair_queue_begin_turn(struct fair_queue *queue, struct nk_bytes key);

/* Adds to the usage of an owner, which need not have any items. */
void fair_queue_charge(struct fair_queue *queue, struct nk_bytes key, uint64_t cost);

/* Returns by how much the usage of an owner exceeds the virtual time. */
uint64_t fair_queue_debt(const struct fair_queue *queue, struct nk_bytes key);

/* Returns whether an item need not wait while the resource is working off the debt of another
 * owner. Its own owner must owe less, and could be charged `cost` and still owe no more than an
 * equal share of that debt or of `allowance`, whichever is larger. */
bool fair_queue_may_overtake(const struct fair_queue *queue, struct nk_bytes key, uint64_t cost,
                             uint64_t allowance);

/* Returns an upper bound on the number of owners that have items. */
size_t fair_queue_owner_count(const struct fair_queue *queue);
