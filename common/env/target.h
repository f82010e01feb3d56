#pragma once

/* A backup target, which is an object store backed by a directory or by S3. The implementations are
 * in services/admin.
 *
 * Object names consist of the characters [A-Za-z0-9._-] and '/'. Calls may block, and may be made
 * concurrently from any thread. After a failure, `reason` contains a one-line error message.
 *
 * A call returns NK_NO_SPACE if the target is full, NK_DENIED for any other permanent error, such
 * as invalid credentials, and NK_IO for an error that may be transient. A call may also hang, so
 * the admin process wraps the target to add timeouts and retries. */

#include <stdatomic.h>

#include "common/base/buf.h"
#include "common/base/err.h"
#include "common/base/text.h"

/* The progress of a put or a get. Another thread may read it while the call is running, to
 * distinguish a slow target from one that hangs. The caller owns it and initializes it to zero. */
struct nk_target_progress {
    _Atomic size_t bytes;

    /* The wall clock time at which a lifecycle rule of the target deletes the object, or 0. It is
     * valid only after the call has returned NK_OK or NK_TOO_LARGE. */
    uint64_t expires_ms;

    /* How much longer the target retains the object even if it is deleted, or 0. It is valid only
     * after a get has returned NK_OK or NK_TOO_LARGE. */
    uint64_t locked_for_ms;
};

/* One name in a listing. */
struct nk_target_entry {
    const char *name;

    /* The size of the object in bytes, or 0 if the listing does not report it. */
    uint64_t size;

    /* Set if a get may return NK_AWAITING_RESTORE, now or in the future. */
    bool may_be_archived;
};

typedef void nk_target_visit(void *visitor, const struct nk_target_entry *entry);

/* Records that `bytes` have been transferred in total. `progress` may be NULL. */
static inline void nk_target_progress_set(struct nk_target_progress *progress, size_t bytes)
{
    if (progress != NULL) {
        atomic_store(&progress->bytes, bytes);
    }
}

/* The `progress` argument of put and get may be NULL if the caller does not need to monitor the
 * transfer. */
struct nk_target_ops {
    /* Atomically and durably creates or replaces an object. An interrupted put may leave a
     * temporary object whose name starts with `name` followed by ".part". */
    enum nk_err (*put)(void *ctx, const char *name, struct nk_bytes data,
                       struct nk_target_progress *progress, struct nk_text *reason);

    /* Reads an object into *out_data, replacing its contents. Returns NK_NOT_FOUND if the object
     * does not exist, NK_TOO_LARGE if it exceeds `size_max` bytes, NK_CORRUPT if the disk cannot
     * read it, or NK_AWAITING_RESTORE if it must first be retrieved from an archive. */
    enum nk_err (*get)(void *ctx, const char *name, size_t size_max, struct nk_buf *out_data,
                       struct nk_target_progress *progress, struct nk_text *reason);

    /* Durably removes an object. Returns NK_OK if the object does not exist, and NK_CONFLICT if
     * the target protects it from deletion. */
    enum nk_err (*remove)(void *ctx, const char *name, struct nk_text *reason);

    /* Calls `visit` once for each direct child of `directory`, in unspecified order. The empty
     * string names the root. Unlike a get, a listing may not reflect recent puts and removes.
     * `visit` must not call the target. */
    enum nk_err (*list)(void *ctx, const char *directory, nk_target_visit *visit, void *visitor,
                        struct nk_text *reason);

    /* Interrupts all calls that are waiting for the server, and makes later calls fail promptly. It
     * is called during shutdown, and may be NULL. */
    void (*interrupt)(void *ctx);

    /* Measures the free space of a target that may share a disk or a storage pool with data_dir. It
     * is NULL for any other target. */
    enum nk_err (*free_bytes)(void *ctx, uint64_t *out_bytes, struct nk_text *reason);
};

struct nk_secret;

struct nk_target {
    const struct nk_target_ops *ops;
    void *ctx;

    /* A name for use in messages. The struct does not own it. */
    const char *name;

    /* Whether the target is inside data_dir. */
    bool on_data_disk;

    /* The keys of the backups at this target, or NULL if backup.key_file is not set. The operations
     * above do not use them. The struct does not own them. */
    const struct nk_secret *keys;
};
