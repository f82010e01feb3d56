#pragma once

/* A byte string that one thread replaces and any number of threads read. Each version is an
 * immutable, reference-counted block. The mutex is held only while the pointer is swapped or
 * copied, so a reader that is preempted while using a block does not delay other threads. */

#include "common/base/buf.h"
#include "common/service/mutex.h"

/* The data in a block is aligned to 16 bytes. */
struct nk_shared_bytes_block;

struct nk_shared_bytes {
    /* Protects the pointer, but not the block. */
    struct nk_mutex lock;

    /* NULL until the first value is published. */
    struct nk_shared_bytes_block *block;
};

void nk_shared_bytes_init(struct nk_shared_bytes *published);

/* Releases the current value. Call it only after the last read. */
void nk_shared_bytes_deinit(struct nk_shared_bytes *published);

/* Publishes a copy of `bytes`. Only the writer thread may call it. */
void nk_shared_bytes_set(struct nk_shared_bytes *published, struct nk_bytes bytes);

/* Returns the current value, which is valid until nk_shared_bytes_release(*out_block). Before the
 * first nk_shared_bytes_set, the value is empty and *out_block is NULL. May be called on any
 * thread. */
struct nk_bytes nk_shared_bytes_ref(struct nk_shared_bytes *published,
                                    struct nk_shared_bytes_block **out_block);

/* Releases a reference. Accepts NULL. */
void nk_shared_bytes_release(struct nk_shared_bytes_block *block);

/* Appends the current value to `out`. May be called on any thread. */
void nk_shared_bytes_copy(struct nk_shared_bytes *published, struct nk_buf *out);
