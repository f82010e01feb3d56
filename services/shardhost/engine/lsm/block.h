#pragma once

/* A cursor over the entries of one block (FORMAT.md, "Block"). The cursor never reads outside the
 * block, even if the block is corrupt. Every function returns NK_CORRUPT if it encounters a
 * malformed entry. */

#include "services/shardhost/engine/lsm/key.h"

struct lsm_block_cursor {
    /* The block without its restart array. */
    struct nk_bytes entries;
    const uint8_t *restarts;
    uint32_t restart_count;

    /* The offsets of the current entry and the next entry. */
    size_t offset;
    size_t next_offset;
    struct nk_bytes value;
    size_t key_size;

    /* The owner sets these fields before it opens a block. `key` receives the current key, and has
     * LSM_KEY_BUFFER_BYTES(key_bytes_max). A longer key counts as corruption. */
    uint8_t *key;
    size_t key_bytes_max;
};

/* A buffer is padded because block.c copies short suffixes with a fixed-size memcpy. */
#define LSM_KEY_BUFFER_BYTES(key_bytes_max) ((key_bytes_max) + 16)

/* Initializes a local cursor with a buffer for any key. */
#define LSM_BLOCK_CURSOR_INIT                                                                      \
    {.key = (uint8_t[LSM_KEY_BUFFER_BYTES(LSM_KEY_BYTES_MAX)]){0},                                 \
     .key_bytes_max = LSM_KEY_BYTES_MAX}

/* Positions the cursor before the first entry of `raw`, which must outlive the cursor. */
enum nk_err lsm_block_open(struct lsm_block_cursor *cursor, struct nk_bytes raw);

/* Advances to the next entry. Returns NK_NOT_FOUND at the end of the block. */
enum nk_err lsm_block_next(struct lsm_block_cursor *cursor);

/* Moves to the previous entry. Returns NK_NOT_FOUND if the cursor is at the first entry. */
enum nk_err lsm_block_prev(struct lsm_block_cursor *cursor);

/* Moves to the last entry. A valid block has at least one entry. */
enum nk_err lsm_block_last(struct lsm_block_cursor *cursor);

/* Positions the cursor before the entry at a restart point, which stores its key in full. `restart`
 * must be less than restart_count. */
enum nk_err lsm_block_seek_restart(struct lsm_block_cursor *cursor, uint32_t restart);

/* Moves to the first entry whose key is at or after `key`. Returns NK_NOT_FOUND if there is no such
 * entry. */
enum nk_err lsm_block_seek(struct lsm_block_cursor *cursor, struct nk_bytes key);

/* Moves to the last entry whose key is before `key`, or equal to it if `inclusive` is set. Returns
 * NK_NOT_FOUND if there is no such entry. */
enum nk_err lsm_block_seek_back(struct lsm_block_cursor *cursor, struct nk_bytes key,
                                bool inclusive);

static inline struct nk_bytes lsm_block_key(const struct lsm_block_cursor *cursor)
{
    return nk_bytes_of(cursor->key, cursor->key_size);
}
