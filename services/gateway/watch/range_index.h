#pragma once

/* An intrusive interval tree that finds the ranges containing a key. It is a treap ordered by the
 * start of the ranges, in which each node records the greatest end in its subtree (Cormen et al.,
 * "Introduction to Algorithms", 3rd edition, section 14.3). Insertion and removal take O(log n)
 * expected time, and a search takes O(log n) for each range that it finds. */

#include "common/base/key_range.h"
#include "common/base/prng.h"

struct range_node {
    /* The caller sets the range, whose bounds must remain valid while the node is in the index. */
    struct nk_key_range range;

    /* The remaining fields are private. An empty `subtree_end` means that there is no bound. */
    struct nk_bytes subtree_end;
    uint64_t priority;
    struct range_node *parent;
    struct range_node *left;
    struct range_node *right;
};

struct range_index {
    struct range_node *root;
    struct nk_prng prng;
};

/* Initializes an empty index. The seed affects only the shape of the tree. */
void range_index_init(struct range_index *index, uint64_t seed);
void range_index_insert(struct range_index *index, struct range_node *node);
void range_index_remove(struct range_index *index, struct range_node *node);

/* Returns the smallest range that contains all ranges of an index that is not empty. */
struct nk_key_range range_index_span(const struct range_index *index);

/* These functions iterate over the nodes whose range contains `key`, and return NULL at the end.
 * The index must not change during the iteration. */
struct range_node *range_index_first(const struct range_index *index, struct nk_bytes key);
struct range_node *range_index_next(const struct range_node *node, struct nk_bytes key);
