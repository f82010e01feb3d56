#pragma once

/* An immutable table file (FORMAT.md), together with its metadata and access to its blocks. Every
 * block that is read from disk is verified before use.
 *
 * Tables are reference counted and thread-safe. */

#include "common/base/key_range.h"
#include "common/base/mpsc.h"
#include "services/shardhost/engine/lsm/block.h"
#include "services/shardhost/engine/lsm/cache.h"
#include "services/shardhost/engine/lsm/ephemeral.h"
#include "services/shardhost/engine/lsm/fault.h"
#include "services/shardhost/engine/lsm/files.h"
#include "services/shardhost/engine/lsm/filter.h"

/* The engine resources that tables use. */
struct lsm_io {
    const struct nk_fs *fs;
    struct lsm_cache *cache;
    struct lsm_files *files;
    struct lsm_stats *stats;
    bool read_only;

    /* See lsm_directory_make_cached. */
    _Atomic uint64_t *durable_parent;
};

/* This limit ensures that every offset in a table fits in an off_t. */
#define LSM_TABLE_BYTES_MAX ((uint64_t)1 << 62)

/* The metadata that the manifest stores for a table. */
struct lsm_table_meta {
    /* The file number, which is never reused within a database. */
    uint64_t number;
    uint64_t size_bytes;

    /* A checksum of the table's contents (see FORMAT.md). */
    uint32_t digest;
    uint64_t record_count;
    uint64_t tombstone_count;

    /* The estimated sum of lsm_record.shadowed_bytes. Records do not store that size, so a job
     * divides the sum of its inputs evenly among their tombstones. */
    uint64_t shadowed_bytes;

    /* The lowest and highest log indexes of the records. */
    uint64_t index_min;
    uint64_t index_max;

    /* The number of records with an expiry time, excluding tombstones. */
    uint64_t expire_count;

    /* The earliest and latest expiry times, or 0 if no record expires. */
    uint64_t expire_min_ms;
    uint64_t expire_max_ms;
    struct lsm_ephemeral ephemeral;

    /* Set if a key can have several records, from newest to oldest. Such a table is never listed in
     * a manifest (see struct lsm_retention). */
    bool repeats_keys;
    struct nk_bytes smallest;
    struct nk_bytes largest;
};

struct lsm_handle {
    uint64_t offset;

    /* The stored size without the trailer, or 0 if the block is absent. */
    uint64_t size;
};

struct lsm_footer {
    struct lsm_handle index;
    struct lsm_handle properties;

    /* The partitions of all filters are consecutive blocks (see lsm_footer_partition). The offset
     * is 0 if a table before version 4 has no filter. */
    uint64_t filters_offset;
    struct lsm_filter_shape filters[LSM_FILTER_KIND_COUNT];
    uint64_t file_size;

    /* The offset of the footer, which is also the end of the last block. */
    uint64_t start;
    uint32_t version;
    uint32_t digest;
};

/* The options and cache statistics of one read operation. */
struct lsm_lookup {
    enum lsm_reach reach;

    /* If set, blocks that are read are neither counted nor inserted into the cache. */
    bool bypass_cache;

    /* The size to which a value is truncated, or 0 for no limit. */
    size_t value_bytes_max;

    /* The number of blocks that were found in memory and read from disk. */
    uint32_t hits;
    uint32_t misses;
};

/* Replaces the contents of *out_value with the value that a read has found, unless it is NULL. */
static inline void lsm_lookup_copy_value(const struct lsm_lookup *lookup, struct nk_bytes value,
                                         struct nk_buf *out_value)
{
    if (lookup->value_bytes_max != 0 && value.size > lookup->value_bytes_max) {
        value.size = lookup->value_bytes_max;
    }
    if (out_value != NULL) {
        nk_buf_clear(out_value);
        nk_buf_append(out_value, value);
    }
}

/* Adds the hits and misses of a read that returned `err` to the statistics. A read that returned
 * NK_WOULD_BLOCK is not counted, because its retry with LSM_DISK accesses the same blocks. */
static inline void lsm_lookup_end(const struct lsm_lookup *lookup, enum nk_err err,
                                  struct lsm_stats *stats)
{
    if (err == NK_WOULD_BLOCK || lookup->bypass_cache) {
        return;
    }
    if (lookup->hits > 0) {
        nk_counter_add(&stats->cache_hits, lookup->hits);
    }
    if (lookup->misses > 0) {
        nk_counter_add(&stats->cache_misses, lookup->misses);
    }
}

struct lsm_table;

/* Creates a table object. The file is not opened until the first read. `directory` and `faults`
 * must outlive the table, and the keys in `meta` are copied. */
void lsm_table_new(const struct lsm_io *io, const char *directory, struct lsm_fault_box *faults,
                   const struct lsm_table_meta *meta, struct lsm_table **out_table);

struct lsm_table *lsm_table_ref(struct lsm_table *table);

/* Releases a reference. The last release closes the file or queues it for deletion. */
void lsm_table_release(struct lsm_table **table);

/* A queue of unreferenced tables whose files can be deleted. */
struct lsm_obsolete {
    struct nk_mpsc tables;

    /* Tables that have been dequeued but not yet freed, oldest first. */
    struct nk_mpsc_node *taken;
};

/* Marks a table that has been removed from the current version as obsolete. The last release adds
 * it to `obsolete`, which must outlive the table, and lsm_obsolete_remove then frees it. The caller
 * must hold a reference. */
void lsm_table_discard(struct lsm_table *table, struct lsm_obsolete *obsolete);

/* Returns whether the table has been discarded. Must be called on the event loop thread. */
bool lsm_table_is_obsolete(const struct lsm_table *table);

/* Returns whether the queue contains any tables. Must not be called concurrently with
 * lsm_obsolete_remove. */
bool lsm_obsolete_any(struct lsm_obsolete *obsolete);

/* Closes and frees up to `count_max` obsolete tables. If `remove` is set, also deletes their files,
 * which blocks on disk I/O. A file that cannot be deleted becomes an orphan. Must be called by one
 * thread at a time. */
void lsm_obsolete_remove(struct lsm_obsolete *obsolete, size_t count_max, bool remove);

const struct lsm_table_meta *lsm_table_meta(const struct lsm_table *table);

/* Searches sorted, non-overlapping tables for the first one that does not end before `key`, which
 * is the only one that can contain it. Returns its index, or `count` if all tables end before
 * `key`. */
size_t lsm_table_find(struct lsm_table *const *tables, size_t count, struct nk_bytes key);

/* Returns the number of sorted, non-overlapping tables that overlap `range`, and sets *out_first to
 * the index of the first one. */
size_t lsm_table_find_overlapping(struct lsm_table *const *tables, size_t count,
                                  struct nk_key_range range, size_t *out_first);

/* Returns NK_NOT_FOUND if a filter of the table rules out `hash`, and NK_OK if it does not or if
 * the table has no such filter. May also return the errors of lsm_table_block. */
enum nk_err lsm_table_check_filter(struct lsm_table *table, enum lsm_filter_kind kind,
                                   uint64_t hash, struct lsm_lookup *lookup);

/* Determines the hash with which the prefix filter can show that the table has no key in `range`.
 * Returns false if the keys of the range share no prefix, or unless the table has keys on both
 * sides of the range, because its key bounds then answer the question. */
bool lsm_table_hash_range(const struct lsm_table *table, struct nk_key_range range,
                          uint64_t *out_hash);

/* Returns the statistics of the table's engine. */
struct lsm_stats *lsm_table_stats(const struct lsm_table *table);

/* Returns the number of dead records that scans have charged to the table (scan_feedback.c). */
_Atomic uint64_t *lsm_table_skipped_count(struct lsm_table *table);

/* ---- For probe.c ---- */

/* These functions warm the table's own fields, and the lookup of a block (see lsm_cache_warm). */
void lsm_table_warm_fields(const struct lsm_table *table);
void lsm_table_warm_lookup(const struct lsm_table *table, struct lsm_handle handle, unsigned depth);

/* Warms the memory that lsm_table_check_filter reads (common/base/warm.h). */
void lsm_table_warm_filter(struct lsm_table *table, enum lsm_filter_kind kind, uint64_t hash,
                           unsigned depth);

/* Returns the top-level index, or NULL unless the table has pinned it. */
const struct lsm_cached *lsm_table_pinned_top(struct lsm_table *table);

/* ---- For table_reader.c ---- */

/* Returns the footer, reading it from disk if necessary. The footer is owned by the table. */
enum nk_err lsm_table_footer(struct lsm_table *table, enum lsm_reach reach,
                             const struct lsm_footer **out_footer);

/* Returns a reference to the verified block at `handle`. */
enum nk_err lsm_table_block(struct lsm_table *table, struct lsm_handle handle,
                            enum lsm_cache_class class, struct lsm_lookup *lookup,
                            struct lsm_cached **out_block);

/* Returns the top-level index at `handle`, like lsm_table_block. If the block could not be pinned,
 * *out_reference is set to a reference that the caller must release. Otherwise the table owns the
 * block. */
enum nk_err lsm_table_top(struct lsm_table *table, struct lsm_handle handle,
                          struct lsm_lookup *lookup, struct lsm_cached **out_block,
                          struct lsm_cached **out_reference);

/* Calls lsm_cache_demote for a block of the table. */
void lsm_table_demote_block(struct lsm_table *table, struct lsm_cached *block);

/* Reads exactly `size` bytes at `offset`. A short read means that the file is corrupt. Blocks on
 * disk I/O. */
enum nk_err lsm_table_read(struct lsm_table *table, uint64_t offset, uint8_t *out, size_t size);

/* Verifies and decompresses `stored`, which holds the block at `handle` and its trailer. *out_raw
 * points into `buffer`, or into `stored` if the block is not compressed. */
enum nk_err lsm_table_unpack(struct lsm_table *table, struct lsm_handle handle,
                             const uint8_t *stored, struct nk_buf *buffer,
                             struct nk_bytes *out_raw);

/* Records an error in this table and returns `err`. */
enum nk_err lsm_table_fault(struct lsm_table *table, enum nk_err err, uint64_t offset,
                            const char *what);

/* ---- For table_check.c ---- */

/* Calls lsm_cache_evict_if_corrupt for a block of the table. */
void lsm_table_evict_if_corrupt(struct lsm_table *table, struct lsm_handle handle);

/* Verifies the copies of the filters and of the top-level index, and evicts those that are corrupt.
 * Returns NK_CORRUPT if the metadata or the footer has changed in memory, because they cannot be
 * replaced while the table is open. */
enum nk_err lsm_table_check_metadata(struct lsm_table *table);

/* ---- For table_builder.c ---- */

/* Transfers the newly written file and its footer to the table. This function and the next two,
 * which preload blocks into the cache, must be called before the table is shared with other
 * threads. */
void lsm_table_adopt(struct lsm_table *table, struct nk_file **file,
                     const struct lsm_footer *footer);
void lsm_table_warm(struct lsm_table *table, struct lsm_handle handle, enum lsm_cache_class class,
                    struct nk_bytes raw);
void lsm_table_warm_top(struct lsm_table *table, struct lsm_handle handle, struct nk_bytes raw);
