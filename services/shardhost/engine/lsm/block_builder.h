#pragma once

/* Builds a block of sorted, prefix-compressed keys and their values (FORMAT.md, "Block"). */

#include "services/shardhost/engine/lsm/key.h"

struct lsm_block_builder {
    struct nk_buf bytes;

    /* The offsets of the restart points, as little-endian 32-bit integers. */
    struct nk_buf restarts;
    struct nk_buf last_key;

    /* A restart point is added after this many entries or bytes, whichever comes first. The byte
     * limit defaults to SIZE_MAX. */
    uint32_t restart_interval;
    size_t restart_bytes;
    uint32_t since_restart;

    /* The offset of the last restart point. */
    size_t restart_at;
    uint32_t count;

    /* The caller may set this field to add the same key several times in a row. */
    bool repeats_keys;
};

void lsm_block_builder_init(struct lsm_block_builder *builder, uint32_t restart_interval);
void lsm_block_builder_deinit(struct lsm_block_builder *builder);

/* Adds an entry whose value is the concatenation of `head` and `tail`. `key` must be greater than
 * the previously added key. */
void lsm_block_builder_add(struct lsm_block_builder *builder, struct nk_bytes key,
                           struct nk_bytes head, struct nk_bytes tail);

/* Returns the size in bytes that the block would have if it were finished now. */
size_t lsm_block_builder_size(const struct lsm_block_builder *builder);

/* Finishes the block, which must not be empty, and returns its contents. The result is valid until
 * the next call. The next entry that is added starts a new block. */
struct nk_bytes lsm_block_builder_finish(struct lsm_block_builder *builder);
