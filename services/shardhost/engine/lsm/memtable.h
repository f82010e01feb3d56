#pragma once

/* An in-memory table that holds all versions of each key, sorted by key and then by decreasing log
 * index. The log index plays the role of RocksDB's sequence number.
 *
 * The event loop thread is the only writer, and any number of threads may read concurrently without
 * locks. Records are never moved or removed, so pointers to them remain valid until the memtable is
 * freed. */

#include "services/shardhost/engine/lsm/chunk.h"
#include "services/shardhost/engine/lsm/ephemeral.h"
#include "services/shardhost/engine/lsm/lsm.h"

struct lsm_memtable;
struct lsm_memtable_node;
struct lsm_table;

/* Creates an empty memtable. It takes no chunks from `pool` until the first record is added.
 * `seed` determines the heights of the nodes. It must be unpredictable, because a client that knows
 * the heights can choose keys that make searches linear. */
void lsm_memtable_new(struct lsm_chunk_pool *pool, uint64_t seed,
                      struct lsm_memtable **out_memtable);

/* Adds a reference. Only the writer may add or release references, and the last release frees the
 * memtable. */
struct lsm_memtable *lsm_memtable_ref(struct lsm_memtable *memtable);
void lsm_memtable_release(struct lsm_memtable **memtable);

/* Inserts a copy of the record. Must be called by the writer. */
void lsm_memtable_add(struct lsm_memtable *memtable, const struct lsm_record *record);

/* Adds a record that has just been inserted at the log time `time_ms` to totals.ephemeral. */
void lsm_memtable_count_ephemeral(struct lsm_memtable *memtable, const struct lsm_record *record,
                                  uint64_t time_ms);

/* Finds the newest record of `key` with an index of at most `index_max`, and returns false if there
 * is no such record. The value is valid for the lifetime of the memtable. */
bool lsm_memtable_get(const struct lsm_memtable *memtable, struct nk_bytes key, uint64_t index_max,
                      struct lsm_entry *out_entry, struct nk_bytes *out_value);

/* Warms the search path of keys[i] in memtables[i], for up to NK_WARM_GROUP_MAX keys
 * (common/base/warm.h). Must be called by the writer. */
void lsm_memtable_warm_keys(const struct lsm_memtable *const *memtables,
                            const struct nk_bytes *keys, size_t count);

/* Sets probes[i]->may_have_records to whether memtables[i] has a record in probes[i]->range, for up
 * to NK_WARM_GROUP_MAX memtables. Must be called by the writer. */
void lsm_memtable_probe(const struct lsm_memtable *const *memtables,
                        struct lsm_range_probe *const *probes, size_t count);

/* Returns the number of dead records that scans have charged to the memtable (scan_feedback.c). */
_Atomic uint64_t *lsm_memtable_skipped_count(struct lsm_memtable *memtable);

/* Returns the amount of memory taken from the pool. Must be called by the writer. */
size_t lsm_memtable_bytes(const struct lsm_memtable *memtable);

/* Returns the number of records, counting all versions. Must be called by the writer. */
size_t lsm_memtable_count(const struct lsm_memtable *memtable);

/* Statistics about all records in the memtable, including overwritten versions. */
struct lsm_memtable_totals {
    /* The total size of the keys and values. */
    uint64_t record_bytes;
    uint64_t tombstone_count;

    /* The sum of lsm_record.shadowed_bytes. */
    uint64_t shadowed_bytes;

    /* The number of records with an expiry time, excluding tombstones. */
    uint64_t expire_count;

    /* The earliest and latest expiry times, or 0 if no record expires. */
    uint64_t expire_min_ms;
    uint64_t expire_max_ms;

    /* The estimated net change in the number of live keys. A key is assumed to exist in the tables
     * if its oldest record in the memtable is a tombstone, and to be new otherwise. */
    int64_t keys_added;
    struct lsm_ephemeral ephemeral;
};
const struct lsm_memtable_totals *lsm_memtable_totals(const struct lsm_memtable *memtable);

/* The state through which retained snapshots (lsm_snapshot_retain) outlive a memtable. It belongs
 * to the writer. */
struct lsm_retention {
    /* The number of retained snapshots that contain the memtable. Unless it is 0, the next two
     * fields bound their log indexes. The last of these snapshots releases the tables. */
    size_t snapshot_count;
    uint64_t index_min;
    uint64_t index_max;

    /* The table to which the memtable was flushed, which has the newest record of each key. It is
     * NULL before the flush, and if the tables cannot replace the memtable. */
    struct lsm_table *newest;

    /* A table with the older records that are visible between the two indexes, or NULL if there are
     * no such records. It is obsolete from the start. */
    struct lsm_table *overwritten;
};
struct lsm_retention *lsm_memtable_retention(struct lsm_memtable *memtable);

/* Iterates in key order over the newest record of each key whose index is at most `index_max`. */
struct lsm_memtable_cursor {
    const struct lsm_memtable *memtable;

    /* NULL if the cursor has moved past either end. */
    const struct lsm_memtable_node *node;
    uint64_t index_max;

    /* The number of nodes that forward steps have visited since the cursor was opened. */
    size_t visited_count;
};

/* Positions the cursor at the first key at or after `start`. An empty `start` selects the first
 * key. */
void lsm_memtable_cursor_open(struct lsm_memtable_cursor *cursor,
                              const struct lsm_memtable *memtable, struct nk_bytes start,
                              uint64_t index_max);

/* Advances to the next key. The cursor must be at a record. */
void lsm_memtable_cursor_next(struct lsm_memtable_cursor *cursor);

/* Advances to the next record, which may be an older version of the same key, regardless of
 * `index_max`. The cursor must be at a record. */
void lsm_memtable_cursor_next_version(struct lsm_memtable_cursor *cursor);

/* Positions the cursor at the last key before `key`, or equal to it if `inclusive` is set. A NULL
 * `key` selects the last key. */
void lsm_memtable_cursor_open_back(struct lsm_memtable_cursor *cursor,
                                   const struct lsm_memtable *memtable, const struct nk_bytes *key,
                                   bool inclusive, uint64_t index_max);

/* Moves to the previous key. The cursor must be at a record. */
void lsm_memtable_cursor_prev(struct lsm_memtable_cursor *cursor);

/* Returns the key, value or metadata of the current record. The cursor must be at a record. */
struct nk_bytes lsm_memtable_cursor_key(const struct lsm_memtable_cursor *cursor);
struct nk_bytes lsm_memtable_cursor_value(const struct lsm_memtable_cursor *cursor);
struct lsm_entry lsm_memtable_cursor_entry(const struct lsm_memtable_cursor *cursor);
