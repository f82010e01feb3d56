#pragma once

/* Point lookups and bidirectional cursors for one table. All functions block on disk I/O, except
 * with LSM_MEMORY. A cursor must be used by one thread at a time. */

#include "services/shardhost/engine/lsm/table.h"

/* Looks up `key`, whose filter hash is `hash`. Replaces the contents of *out_value unless it is
 * NULL. May return NK_NOT_FOUND, NK_WOULD_BLOCK, NK_IO, NK_CORRUPT or NK_FORMAT_TOO_NEW. */
enum nk_err lsm_table_get(struct lsm_table *table, struct nk_bytes key, uint64_t hash,
                          struct lsm_lookup *lookup, struct lsm_entry *out_entry,
                          struct nk_buf *out_value);

/* A buffer for large sequential reads that bypass the block cache. Compactions use it because they
 * read each table once and then delete it. Initialize `size_bytes` and zero the other fields. The
 * buffer can be reused for successive cursors. */
struct lsm_readahead {
    /* The size of each read. */
    size_t size_bytes;

    /* The file offset of the data in `stored`. */
    uint64_t offset;
    struct nk_buf stored;

    /* The decompressed contents of the current block, if it was compressed. */
    struct nk_buf raw;
};

void lsm_readahead_deinit(struct lsm_readahead *ahead);

/* The keys that an iterator reads, and how it reads their blocks. */
struct lsm_scope {
    struct nk_key_range bounds;
    enum lsm_reach reach;

    /* See lsm_iter_retain_blocks. */
    bool retains_blocks;
};

struct lsm_table_cursor {
    struct lsm_table *table;

    /* If NULL, data blocks are read through the block cache. */
    struct lsm_readahead *ahead;

    /* The lookup in which cache hits and misses are counted. If NULL, each block is added directly
     * to the engine's statistics when it is read. */
    struct lsm_lookup *lookup;

    /* The scope of an iterator, or NULL for other cursors. With a scope, the cursor returns
     * NK_NOT_FOUND instead of stepping into a block that the index places outside the bounds, or
     * of seeking in a table that the prefix filter rules out. It may still return keys outside the
     * bounds. It reads large records from the index. */
    const struct lsm_scope *scope;

    /* Whether at_top has been initialized. */
    bool has_top;

    /* Set if the cursor has prefetched a block, which the next attempt will read. */
    bool has_prefetched;

    /* Set if the current record was read from the index. `data` is then NULL and `value` is empty
     * until lsm_table_cursor_load_value is called. */
    bool in_index;

    /* References to the current blocks. A reference is NULL if the block is pinned by the table or
     * held in the readahead buffer. */
    struct lsm_cached *top;
    struct lsm_cached *index;
    struct lsm_cached *data;

    /* The offset of `index`, unless it is NULL. */
    uint64_t index_offset;

    /* The offset of the most recently loaded block, for error reports. */
    uint64_t block_offset;
    struct lsm_block_cursor at_top;
    struct lsm_block_cursor at_index;
    struct lsm_block_cursor at_data;

    /* The current record, which is valid until the cursor moves. */
    struct lsm_entry entry;
    struct nk_bytes value;

    /* The keys of the three block cursors. A table with long keys uses `long_keys` instead, because
     * a scan may hold thousands of cursors. */
    uint8_t *long_keys;
    uint8_t short_keys[3 * LSM_KEY_BUFFER_BYTES(LSM_SHORT_KEY_BYTES_MAX)];
};

#define LSM_LONG_KEYS_BYTES (3 * LSM_KEY_BUFFER_BYTES(LSM_KEY_BYTES_MAX))

/* Initializes an unpositioned cursor without reading from the table, which must outlive the
 * cursor. */
void lsm_table_cursor_init(struct lsm_table_cursor *cursor, struct lsm_table *table);
void lsm_table_cursor_deinit(struct lsm_table_cursor *cursor);

/* Moves to the first key at or after `key`. Returns NK_NOT_FOUND if there is no such key, or any of
 * the errors of lsm_table_get. */
enum nk_err lsm_table_cursor_seek(struct lsm_table_cursor *cursor, struct nk_bytes key);

/* Moves to the last key before `key`, or equal to it if `inclusive` is set. A NULL `key` selects
 * the last key. */
enum nk_err lsm_table_cursor_seek_back(struct lsm_table_cursor *cursor, const struct nk_bytes *key,
                                       bool inclusive);

/* Moves to the next or previous key. Returns NK_NOT_FOUND at either end of the table. */
enum nk_err lsm_table_cursor_next(struct lsm_table_cursor *cursor);
enum nk_err lsm_table_cursor_prev(struct lsm_table_cursor *cursor);

/* Loads cursor->value if the current record was read from the index. */
enum nk_err lsm_table_cursor_load_value(struct lsm_table_cursor *cursor);

static inline struct nk_bytes lsm_table_cursor_key(const struct lsm_table_cursor *cursor)
{
    return lsm_block_key(cursor->in_index ? &cursor->at_index : &cursor->at_data);
}
