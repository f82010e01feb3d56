#pragma once

/* An intrusive, circular, doubly linked list with a sentinel head. A node belongs to at most one
 * list. An unlinked node points to itself. */

#include <stddef.h>

struct nk_list {
    struct nk_list *next;
    struct nk_list *prev;
};

static inline void nk_list_init(struct nk_list *node)
{
    node->next = node;
    node->prev = node;
}

static inline bool nk_list_empty(const struct nk_list *head)
{
    return head->next == head;
}

static inline bool nk_list_linked(const struct nk_list *node)
{
    return node->next != node;
}

static inline void nk_list_insert_before(struct nk_list *position, struct nk_list *node)
{
    node->prev = position->prev;
    node->next = position;
    position->prev->next = node;
    position->prev = node;
}

static inline void nk_list_append(struct nk_list *head, struct nk_list *node)
{
    nk_list_insert_before(head, node);
}

static inline void nk_list_prepend(struct nk_list *head, struct nk_list *node)
{
    nk_list_insert_before(head->next, node);
}

/* Unlinks `node`. Does nothing if it is already unlinked. */
static inline void nk_list_remove(struct nk_list *node)
{
    node->prev->next = node->next;
    node->next->prev = node->prev;
    nk_list_init(node);
}

/* Returns the item that embeds `node` at `offset`, or NULL if `node` is the head. */
static inline void *nk_list_item(const struct nk_list *head, struct nk_list *node, size_t offset)
{
    return node == head ? NULL : (char *)node - offset;
}

/* Returns the first item, or NULL if the list is empty. `member` names the node within `type`. */
#define NK_LIST_FIRST(type, head, member)                                                          \
    ((type *)nk_list_item((head), (head)->next, offsetof(type, member)))

/* Returns the item after `item`, or NULL if `item` is the last one. */
#define NK_LIST_NEXT(type, item, head, member)                                                     \
    ((type *)nk_list_item((head), (item)->member.next, offsetof(type, member)))

/* Declares `item` and iterates over the list from front to back. The body must not unlink the
 * current item unless it also leaves the loop. `head` is evaluated on every iteration.
 *
 *   NK_LIST_FOR_EACH (struct call, call, &client->calls, link) {
 *       ...
 *   } */
#define NK_LIST_FOR_EACH(type, item, head, member)                                                 \
    for (type *item = NK_LIST_FIRST(type, head, member); item != NULL;                             \
         item = NK_LIST_NEXT(type, item, head, member))

/* Like NK_LIST_FOR_EACH, but the body may unlink or free the current item. It must not unlink the
 * next item, which has already been looked up. */
#define NK_LIST_FOR_EACH_SAFE(type, item, head, member)                                            \
    for (type *item = NK_LIST_FIRST(type, head, member), *item##_next = NULL;                      \
         item != NULL && (item##_next = NK_LIST_NEXT(type, item, head, member), true);             \
         item = item##_next)
