#include "services/gateway/watch/range_index.h"

void range_index_init(struct range_index *index, uint64_t seed)
{
    index->root = NULL;
    nk_prng_init(&index->prng, seed);
}

static struct nk_bytes greater_end(struct nk_bytes end, const struct range_node *subtree)
{
    if (subtree == NULL || end.size == 0) {
        return end;
    }
    struct nk_bytes other = subtree->subtree_end;
    return other.size == 0 || nk_bytes_compare(other, end) > 0 ? other : end;
}

static void update_subtree_end(struct range_node *node)
{
    node->subtree_end = greater_end(greater_end(node->range.end, node->left), node->right);
}

static void update_ancestors(const struct range_node *node)
{
    for (struct range_node *above = node->parent; above != NULL; above = above->parent) {
        update_subtree_end(above);
    }
}

/* Returns the pointer through which the tree refers to `node`. */
static struct range_node **link_to(struct range_index *index, const struct range_node *node)
{
    if (node->parent == NULL) {
        return &index->root;
    }
    return node->parent->left == node ? &node->parent->left : &node->parent->right;
}

/* Makes `node` the parent of its former parent, preserving the order of the nodes. */
static void rotate_up(struct range_index *index, struct range_node *node)
{
    struct range_node *parent = node->parent;
    struct range_node **inner = parent->left == node ? &node->right : &node->left;
    *link_to(index, node) = *inner;
    if (*inner != NULL) {
        (*inner)->parent = parent;
    }
    *link_to(index, parent) = node;
    node->parent = parent->parent;
    *inner = parent;
    parent->parent = node;
    update_subtree_end(parent);
    update_subtree_end(node);
}

void range_index_insert(struct range_index *index, struct range_node *node)
{
    *node = (struct range_node){
        .range = node->range,
        .subtree_end = node->range.end,
        .priority = nk_prng_next(&index->prng),
    };
    struct range_node **link = &index->root;
    while (*link != NULL) {
        node->parent = *link;
        bool is_less = nk_bytes_compare(node->range.start, node->parent->range.start) < 0;
        link = is_less ? &node->parent->left : &node->parent->right;
    }
    *link = node;
    while (node->parent != NULL && node->priority > node->parent->priority) {
        rotate_up(index, node);
    }
    update_ancestors(node);
}

void range_index_remove(struct range_index *index, struct range_node *node)
{
    while (node->left != NULL || node->right != NULL) {
        bool use_left = node->right == NULL ||
                        (node->left != NULL && node->left->priority > node->right->priority);
        rotate_up(index, use_left ? node->left : node->right);
    }
    *link_to(index, node) = NULL;
    update_ancestors(node);
}

struct nk_key_range range_index_span(const struct range_index *index)
{
    const struct range_node *first = index->root;
    while (first->left != NULL) {
        first = first->left;
    }
    return (struct nk_key_range){first->range.start, index->root->subtree_end};
}

/* Returns whether any range in the subtree ends after `key`. */
static bool may_contain(const struct range_node *subtree, struct nk_bytes key)
{
    return subtree != NULL &&
           nk_key_range_ends_after((struct nk_key_range){.end = subtree->subtree_end}, key);
}

/* These two functions traverse the tree in order, but skip the subtrees that end before `key`. */
static struct range_node *first_candidate(struct range_node *subtree, struct nk_bytes key)
{
    while (may_contain(subtree->left, key)) {
        subtree = subtree->left;
    }
    return subtree;
}

static struct range_node *next_candidate(const struct range_node *node, struct nk_bytes key)
{
    if (may_contain(node->right, key)) {
        return first_candidate(node->right, key);
    }
    while (node->parent != NULL && node->parent->right == node) {
        node = node->parent;
    }
    return node->parent;
}

static struct range_node *find_match(struct range_node *node, struct nk_bytes key)
{
    while (node != NULL && nk_bytes_compare(node->range.start, key) <= 0) {
        if (nk_key_range_ends_after(node->range, key)) {
            return node;
        }
        node = next_candidate(node, key);
    }
    return NULL;
}

struct range_node *range_index_first(const struct range_index *index, struct nk_bytes key)
{
    return may_contain(index->root, key) ? find_match(first_candidate(index->root, key), key)
                                         : NULL;
}

struct range_node *range_index_next(const struct range_node *node, struct nk_bytes key)
{
    return find_match(next_candidate(node, key), key);
}
