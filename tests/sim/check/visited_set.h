#pragma once

/* The set of configurations that the linearizability search has visited. A configuration is
 * identified by a hash of everything except its optional steps (the indeterminate writes), and by
 * the set of optional steps that it has used.
 *
 * Optional steps are grouped into families and sorted from strongest to weakest. A step can
 * substitute for any later step of its family. Configuration A dominates configuration B if each
 * step that A has used can be paired with an equal or stronger step that B has used, because A then
 * has stronger steps left. */

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

struct visited_slot {
    /* The hash of the configurations in this slot, or 0 if the slot is empty. */
    uint64_t hash;

    /* The position in `items` of the head of the chain, plus one. */
    size_t first;
};

struct visited_set {
    struct visited_slot *slots;

    /* The number of slots, which is always a power of two. */
    size_t slot_count;
    size_t occupied;

    /* Each item consists of a link to the next item in its chain, followed by a bitmap. */
    uint64_t *items;
    size_t item_words;

    /* A bitmap that marks the first step of each family. */
    const uint64_t *families;
    size_t item_count;
    size_t item_capacity;
};

/* Initializes an empty set. `families` must remain valid until visited_set_deinit. */
void visited_set_init(struct visited_set *visited, size_t set_words, const uint64_t *families);
void visited_set_deinit(struct visited_set *visited);

/* Adds a configuration and returns true, unless a visited configuration dominates it. `hash` must
 * not be 0. */
bool visited_set_add(struct visited_set *visited, uint64_t hash, const uint64_t *set);
