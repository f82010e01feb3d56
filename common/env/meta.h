#pragma once

/* A small durable key-value store for a process's own metadata, such as its identity and epochs. It
 * never holds user data. It is implemented by common/meta_lmdb and by the simulator.
 *
 * Calls are thread-safe and serialized. Each put or remove is a transaction that is durable on
 * return and costs about two disk syncs, so after startup they must run on a worker thread. Keys
 * are 1 to 255 bytes long, and values are at most 64 KiB. Calls can return NK_NOT_FOUND,
 * NK_TOO_LARGE, NK_NO_SPACE, NK_IO or NK_CORRUPT. */

#include "common/base/buf.h"
#include "common/base/err.h"

struct nk_meta_ops {
    /* Replaces the contents of *out_value. */
    enum nk_err (*get)(void *ctx, struct nk_bytes key, struct nk_buf *out_value);
    enum nk_err (*put)(void *ctx, struct nk_bytes key, struct nk_bytes value);

    /* Removes a key. Returns NK_OK if the key does not exist. */
    enum nk_err (*remove)(void *ctx, struct nk_bytes key);
    /* Calls `visit` for each key that starts with `prefix`, in bytewise order. */
    enum nk_err (*list)(void *ctx, struct nk_bytes prefix,
                        void (*visit)(void *visitor, struct nk_bytes key, struct nk_bytes value),
                        void *visitor);
};

struct nk_meta {
    const struct nk_meta_ops *ops;
    void *ctx;
};
