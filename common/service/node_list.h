#pragma once

/* Collects the nodes that have the same problem, so that they can share one line of output. */

#include "common/base/limits.h"

/* The maximum number of nodes that a list names. */
#define NK_NODE_LIST_NAMED_MAX ((size_t)5)

/* A zero-initialized list is empty. */
struct nk_node_list {
    size_t count;
    const char *ids[NK_NODE_LIST_NAMED_MAX];
    char text[NK_NODE_LIST_NAMED_MAX * (NK_NODE_ID_BYTES_MAX + 8) + 32];
};

/* Adds a node. `id` must outlive the list. */
void nk_node_list_add(struct nk_node_list *list, const char *id);

/* Returns a text such as "n1, n2 and n3", or "17 nodes (n1, n2, n3, n4, n5, ...)" for a long list.
 * The text is stored in the list. */
const char *nk_node_list_format(struct nk_node_list *list);

/* Returns `singular` if the list contains one node, and otherwise `plural`. */
const char *nk_node_list_choose(const struct nk_node_list *list, const char *singular,
                                const char *plural);
