#include "tests/sim/check/visited_set.h"

#include <string.h>

#include "common/base/alloc.h"

static struct visited_slot *find_slot(const struct visited_set *visited, uint64_t hash)
{
    size_t i = (size_t)hash & (visited->slot_count - 1);
    while (visited->slots[i].hash != 0 && visited->slots[i].hash != hash) {
        i = (i + 1) & (visited->slot_count - 1);
    }
    return &visited->slots[i];
}

void visited_set_init(struct visited_set *visited, size_t set_words, const uint64_t *families)
{
    memset(visited, 0, sizeof *visited);
    visited->item_words = 1 + set_words;
    visited->families = families;
    visited->slot_count = 1024;
    visited->slots = nk_alloc_zero(visited->slot_count, sizeof *visited->slots);
}

static void grow_slots(struct visited_set *visited)
{
    struct visited_set grown = *visited;
    grown.slot_count = 4 * visited->slot_count;
    grown.slots = nk_alloc_zero(grown.slot_count, sizeof *grown.slots);
    for (size_t i = 0; i < visited->slot_count; i++) {
        if (visited->slots[i].hash != 0) {
            *find_slot(&grown, visited->slots[i].hash) = visited->slots[i];
        }
    }
    nk_free(visited->slots);
    *visited = grown;
}

/* Returns whether `set` dominates `other`. Within each family, `balance` counts the steps of
 * `other` that have not yet been paired with a step of `set`. */
static bool dominates(const uint64_t *set, const uint64_t *other, const uint64_t *families,
                      size_t words)
{
    size_t balance = 0;
    for (size_t i = 0; i < words; i++) {
        if (set[i] == other[i] && families[i] == 0) {
            continue;
        }
        for (uint64_t bit = 1; bit != 0; bit <<= 1) {
            if ((families[i] & bit) != 0) {
                balance = 0;
            }
            balance += (other[i] & bit) != 0;
            if ((set[i] & bit) != 0) {
                if (balance == 0) {
                    return false;
                }
                balance--;
            }
        }
    }
    return true;
}

bool visited_set_add(struct visited_set *visited, uint64_t hash, const uint64_t *set)
{
    size_t words = visited->item_words;
    struct visited_slot *slot = find_slot(visited, hash);
    for (size_t at = slot->first; at != 0; at = (size_t)visited->items[(at - 1) * words]) {
        if (dominates(visited->items + (at - 1) * words + 1, set, visited->families, words - 1)) {
            return false;
        }
    }
    visited->items = nk_grow(visited->items, visited->item_count, &visited->item_capacity,
                             words * sizeof(uint64_t));
    uint64_t *item = visited->items + visited->item_count * words;
    item[0] = slot->first;
    for (size_t i = 1; i < words; i++) {
        item[i] = set[i - 1];
    }
    visited->occupied += slot->hash == 0;
    slot->hash = hash;
    slot->first = ++visited->item_count;
    if (2 * visited->occupied > visited->slot_count) {
        grow_slots(visited);
    }
    return true;
}

void visited_set_deinit(struct visited_set *visited)
{
    nk_free(visited->slots);
    nk_free(visited->items);
}
