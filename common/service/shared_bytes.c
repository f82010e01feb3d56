#include "common/service/shared_bytes.h"

#include <stdatomic.h>

#include "common/base/alloc.h"

struct nk_shared_bytes_block {
    /* One reference for each reader, plus one while this block is the current value of the
     * nk_shared_bytes. */
    _Atomic size_t ref_count;
    size_t size;
    alignas(16) uint8_t data[];
};

void nk_shared_bytes_init(struct nk_shared_bytes *published)
{
    nk_mutex_init(&published->lock);
    published->block = NULL;
}

void nk_shared_bytes_deinit(struct nk_shared_bytes *published)
{
    nk_shared_bytes_release(published->block);
    published->block = NULL;
    nk_mutex_deinit(&published->lock);
}

void nk_shared_bytes_set(struct nk_shared_bytes *published, struct nk_bytes bytes)
{
    struct nk_shared_bytes_block *block = nk_alloc(sizeof *block + bytes.size);
    atomic_init(&block->ref_count, 1);
    block->size = bytes.size;
    if (bytes.size > 0) {
        memcpy(block->data, bytes.data, bytes.size);
    }
    nk_mutex_lock(&published->lock);
    struct nk_shared_bytes_block *previous = published->block;
    published->block = block;
    nk_mutex_unlock(&published->lock);
    nk_shared_bytes_release(previous);
}

struct nk_bytes nk_shared_bytes_ref(struct nk_shared_bytes *published,
                                    struct nk_shared_bytes_block **out_block)
{
    nk_mutex_lock(&published->lock);
    struct nk_shared_bytes_block *block = published->block;
    if (block != NULL) {
        atomic_fetch_add_explicit(&block->ref_count, 1, memory_order_relaxed);
    }
    nk_mutex_unlock(&published->lock);
    *out_block = block;
    return block != NULL ? nk_bytes_of(block->data, block->size) : nk_bytes_of(NULL, 0);
}

void nk_shared_bytes_release(struct nk_shared_bytes_block *block)
{
    if (block != NULL &&
        atomic_fetch_sub_explicit(&block->ref_count, 1, memory_order_acq_rel) == 1) {
        nk_free(block);
    }
}

void nk_shared_bytes_copy(struct nk_shared_bytes *published, struct nk_buf *out)
{
    struct nk_shared_bytes_block *block;
    nk_buf_append(out, nk_shared_bytes_ref(published, &block));
    nk_shared_bytes_release(block);
}
