#pragma once

/* Where backups lie: a store of whole objects.  Implementations: a directory
 * (services/admin/backup/archive/directory.c) and S3 (services/admin/backup/target/s3.c).
 *
 * Names are paths of [A-Za-z0-9._-] and '/'.  Every call may block; any thread, several at once.
 * After a failure `reason` has one line for the operator.
 *
 * A call returns NK_NO_SPACE if the target is full, NK_DENIED for any other permanent error, such
 * as invalid credentials, and NK_IO for an error that may be transient. A call may also hang, so
 * the admin process makes all calls through services/admin/backup/target_guard.h, which retries
 * them. */

#include <stdatomic.h>

#include "common/base/buf.h"
#include "common/base/err.h"
#include "common/base/text.h"

/* The progress of a put or a get. Another thread may read it while the call is running, to
 * distinguish a slow target from one that hangs. The caller owns it and initializes it to zero. */
struct nk_target_progress {
    _Atomic size_t bytes;
};

/* Records that `bytes` have been transferred in total. `progress` may be NULL. */
static inline void nk_target_progress_set(struct nk_target_progress *progress, size_t bytes)
{
    if (progress != NULL) {
        atomic_store(&progress->bytes, bytes);
    }
}

/* A caller that does not monitor a put or a get passes NULL as `progress`. */
struct nk_target_ops {
    /* Adds or replaces an object, durably and in one step.  A put that is cut off may leave an
     * object whose name is `name`, ".part" and more. */
    enum nk_err (*put)(void *ctx, const char *name, struct nk_bytes data,
                       struct nk_target_progress *progress, struct nk_text *reason);

    /* Replaces *out_data.  NK_NOT_FOUND; NK_TOO_LARGE: it has more than `size_max` bytes;
     * NK_CORRUPT: it is there, and the disk cannot read it. */
    enum nk_err (*get)(void *ctx, const char *name, size_t size_max, struct nk_buf *out_data,
                       struct nk_target_progress *progress, struct nk_text *reason);

    /* Durably; NK_OK if there is none. */
    enum nk_err (*remove)(void *ctx, const char *name, struct nk_text *reason);

    /* Calls `visit` with the next part of the names below `directory` ("": the top), once for each,
     * in any order.  The list may lag behind puts and removes; a get does not.  `visit` does not
     * call the target. */
    enum nk_err (*list)(void *ctx, const char *directory,
                        void (*visit)(void *visitor, const char *name), void *visitor,
                        struct nk_text *reason);

    /* The process ends: calls that wait for a server fail soon, now and later.  May be NULL. */
    void (*interrupt)(void *ctx);
};

struct nk_target {
    const struct nk_target_ops *ops;
    void *ctx;
    const char *name;  /* for people; borrowed */
    bool on_data_disk; /* it takes its space from the file system of data_dir */
};
