#pragma once

/* A hash map from byte strings to pointers. Iteration follows insertion order, so it is
 * deterministic. The map copies the keys and does not own the values. */

#include "common/base/bytes.h"

struct nk_map_entry {
    uint64_t hash;

    /* The map's copy of the key, or NULL if the entry has been removed. */
    uint8_t *key;
    size_t key_size;
    void *value;
};

struct nk_map {
    /* The entries in insertion order. The array and its count include removed entries. */
    struct nk_map_entry *entries;
    size_t entry_count;
    size_t entry_capacity;

    /* An open-addressing table of entry indexes plus one. An empty slot is 0. */
    uint32_t *slots;

    /* Always a power of two. */
    size_t slot_count;

    /* The number of live entries. */
    size_t count;
};

void nk_map_init(struct nk_map *map);
void nk_map_deinit(struct nk_map *map);

/* Returns the value for `key`, or NULL if the key is absent. */
void *nk_map_get(const struct nk_map *map, struct nk_bytes key);

/* Sets `key` to `value`, which must not be NULL. Returns the previous value, or NULL. */
void *nk_map_put(struct nk_map *map, struct nk_bytes key, void *value);

/* Removes `key` and returns its value, or NULL if the key is absent. */
void *nk_map_remove(struct nk_map *map, struct nk_bytes key);

/* Returns the next entry, or NULL at the end. Initialize *position to 0. During iteration, the
 * caller may remove the returned entry but must not insert entries. */
struct nk_map_entry *nk_map_next(const struct nk_map *map, size_t *position);

static inline struct nk_bytes nk_map_key_u64(const uint64_t *number)
{
    return nk_bytes_of(number, sizeof *number);
}
