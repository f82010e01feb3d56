#pragma once

/* One immutable table file (FORMAT.md): what the manifest says about it, its file, and its blocks.
 * Blocks come from the cache or from disk; every block from disk is checked before it is used.
 *
 * Any thread; references are counted. */

#include "common/base/mpsc.h"
#include "services/shardhost/lsm/block.h"
#include "services/shardhost/lsm/cache.h"
#include "services/shardhost/lsm/fault.h"
#include "services/shardhost/lsm/files.h"

/* What tables need of their engine. */
struct lsm_io {
    const struct nk_fs *fs;
    struct lsm_cache *cache;
    struct lsm_files *files;
    struct lsm_stats *stats;
    _Atomic uint64_t *durable_parent; /* see lsm_directory_make_cached */
};

#define LSM_TABLE_BYTES_MAX ((uint64_t)1 << 62) /* so every offset in a table fits in off_t */

/* What the manifest says about a table. */
struct lsm_table_meta {
    uint64_t number; /* names the file; never used twice in one database */
    uint64_t size_bytes;
    uint32_t digest; /* of the contents, see FORMAT.md; 0 in version 1 */
    uint64_t record_count;
    uint64_t tombstone_count;
    uint64_t index_min; /* of the versions in it */
    uint64_t index_max;
    uint64_t expire_count;  /* records that expire and are no tombstones */
    uint64_t expire_min_ms; /* earliest and latest expiry of them, 0: none expires */
    uint64_t expire_max_ms;
    struct nk_bytes smallest;
    struct nk_bytes largest;
};

struct lsm_handle {
    uint64_t offset;
    uint64_t size; /* stored bytes, without the trailer; 0: there is no such block */
};

struct lsm_footer {
    struct lsm_handle index;
    struct lsm_handle filter;
    struct lsm_handle properties;
    uint64_t file_size;
    uint64_t start;   /* of the footer: where the blocks end */
    uint32_t version; /* decoded; what is written has the newest */
    uint32_t digest;  /* 0 in version 1 */
};

/* One step of reading: how far it may go, and the blocks that it has needed so far. */
struct lsm_lookup {
    enum lsm_reach reach;
    bool aside;      /* blocks that are read are neither counted nor left in the cache */
    uint32_t hits;   /* blocks found in memory */
    uint32_t misses; /* read from disk */
};

/* Ends the step, with `err`, and counts its blocks; not after NK_WOULD_BLOCK, since the step is
 * repeated with LSM_DISK and needs the same blocks again. */
static inline void lsm_lookup_end(const struct lsm_lookup *lookup, enum nk_err err,
                                  struct lsm_stats *stats)
{
    if (err == NK_WOULD_BLOCK || lookup->aside) {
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

/* Describes the table without touching its file, which is opened when it is first read.
 * `directory` and `faults` are the database's and outlive it; keys of `meta` are copied. */
void lsm_table_new(const struct lsm_io *io, const char *directory, struct lsm_fault_box *faults,
                   const struct lsm_table_meta *meta, struct lsm_table **out_table);

struct lsm_table *lsm_table_ref(struct lsm_table *table);
void lsm_table_release(struct lsm_table **table); /* the last one closes the file */

/* Tables that are in no version any more, and whose files can be removed. */
struct lsm_obsolete {
    struct nk_mpsc tables;
    struct nk_mpsc_node *taken; /* out of `tables`, the oldest first, and not yet freed */
};

/* The table has left the current version.  Its last release will put it into `obsolete`, which
 * outlives it; file and memory stay until lsm_obsolete_remove.  The caller has a reference. */
void lsm_table_discard(struct lsm_table *table, struct lsm_obsolete *obsolete);

/* Not while another thread is in lsm_obsolete_remove. */
bool lsm_obsolete_any(struct lsm_obsolete *obsolete);

/* Closes and frees up to `count_max` of them; `remove`: removes the files too, which may block.  A
 * file that cannot be removed becomes an orphan.  One thread at a time. */
void lsm_obsolete_remove(struct lsm_obsolete *obsolete, size_t count_max, bool remove);

const struct lsm_table_meta *lsm_table_meta(const struct lsm_table *table);

/* Of tables without overlaps in key order, the first that does not end before `key`: the only one
 * that may have it.  `count`: all end before it. */
size_t lsm_table_find(struct lsm_table *const *tables, size_t count, struct nk_bytes key);

struct lsm_stats *lsm_table_stats(const struct lsm_table *table); /* its engine's */

/* ---- For table_reader.c ---- */

/* The footer, read if need be.  Borrowed from the table. */
NK_MUST_CHECK enum nk_err lsm_table_footer(struct lsm_table *table, enum lsm_reach reach,
                                           const struct lsm_footer **out_footer);

/* A reference to the checked block at `handle`. */
NK_MUST_CHECK enum nk_err lsm_table_block(struct lsm_table *table, struct lsm_handle handle,
                                          enum lsm_cache_class class, struct lsm_lookup *lookup,
                                          struct lsm_cached **out_block);

/* The blocks that a table keeps by itself, as long as there is room for them. */
enum lsm_kept {
    LSM_KEPT_FILTER,
    LSM_KEPT_TOP,
    LSM_KEPT_COUNT,
};

/* Like lsm_table_block for one of these.  *out_block is borrowed from the table, or from
 * *out_reference, a reference to be released. */
NK_MUST_CHECK enum nk_err lsm_table_kept(struct lsm_table *table, enum lsm_kept which,
                                         struct lsm_handle handle, struct lsm_lookup *lookup,
                                         struct lsm_cached **out_block,
                                         struct lsm_cached **out_reference);

/* All of `size` bytes of the file at `offset`.  May block. */
NK_MUST_CHECK enum nk_err lsm_table_read(struct lsm_table *table, uint64_t offset, uint8_t *out,
                                         size_t size);

/* Checks the stored bytes of the block at `handle`, with their trailer, and decompresses them into
 * `room`.  *out_raw is there or, if they were not compressed, in `stored`. */
NK_MUST_CHECK enum nk_err lsm_table_unpack(struct lsm_table *table, struct lsm_handle handle,
                                           const uint8_t *stored, struct nk_buf *room,
                                           struct nk_bytes *out_raw);

/* Records a fault of this table; returns `err`. */
enum nk_err lsm_table_fault(struct lsm_table *table, enum nk_err err, uint64_t offset,
                            const char *what);

/* ---- For table_builder.c ---- */

/* Before other threads see the table: gives it the file that was written (taken), and blocks for
 * the cache. */
void lsm_table_adopt(struct lsm_table *table, struct nk_file **file,
                     const struct lsm_footer *footer);
void lsm_table_warm(struct lsm_table *table, struct lsm_handle handle, struct nk_bytes raw);
void lsm_table_warm_kept(struct lsm_table *table, enum lsm_kept which, struct lsm_handle handle,
                         struct nk_bytes raw);
