#pragma once

/* Every response states the number of keys in its whole range. A replica remembers recent counts,
 * so that a listing does not count the remaining keys again for each page. range.c derives a count
 * from a remembered one that has the same end. The cache is only a shortcut, and is neither
 * persisted nor replicated. Its functions must be called on the event loop thread. */

#include "common/base/buf.h"
#include "common/base/map.h"

#include "messages.h"

/* The number of live keys from `start` to the end of a range, at a revision of the keyspace
 * `id`. */
struct keyspace_count {
    uint64_t id;
    int64_t revision;
    struct nk_buf start;
    int64_t count;
};

/* The counts that one range uses and yields. A zeroed struct is empty. */
struct keyspace_counting {
    /* A remembered count whose start is within the range. Its ID is 0 if there is none. */
    struct keyspace_count known;

    /* The results: the count of the whole range, and that of the keys after its limit. Only the
     * latter has a start. Each ID is 0 if there is no such result. */
    struct keyspace_count whole;
    struct keyspace_count rest;

    /* Counts of earlier revisions than this one have become useless. */
    int64_t oldest_revision;
};

void keyspace_counting_deinit(struct keyspace_counting *counting);

/* `cache` maps the name of a keyspace to its counts, so a tenant evicts only its own. */
void keyspace_counts_deinit(struct nk_map *cache);
void keyspace_counts_forget(struct nk_map *cache, struct nk_bytes name);

/* Sets counting->known to the count whose start is closest to that of `range`, if there is one. */
void keyspace_counts_recall(const struct nk_map *cache, struct nk_bytes name,
                            const Etcdserverpb__RangeRequest *range,
                            struct keyspace_counting *counting);

/* Remembers those results of `range` that have at least `count_min` keys. */
void keyspace_counts_remember(struct nk_map *cache, struct nk_bytes name,
                              const Etcdserverpb__RangeRequest *range,
                              const struct keyspace_counting *counting, int64_t count_min);
