#pragma once

/* Writes to the metadata store on a worker thread, so that the event loop never waits for the disk.
 *
 * Changes are queued and then written in batches, one batch at a time. If a key changes several
 * times before its batch starts, only the last change is written. A batch is not atomic, and a
 * failed write is not retried. Nothing else may write the same keys while a batch is running.
 *
 * All functions and the callback run on the event loop thread. */

#include "common/base/map.h"
#include "common/env/env.h"

/* Reports the end of a batch. `err` is NK_OK or the error of the last write that failed. The
 * callback may start the next batch. */
typedef void nk_meta_writer_callback(void *ctx, enum nk_err err);

/* All fields are private. */
struct nk_meta_writer {
    const struct nk_env *env;
    enum nk_lane lane;
    nk_meta_writer_callback *on_done;
    void *ctx;
    struct nk_map queued;

    /* While `busy` is set, the worker owns the remaining fields. */
    bool busy;
    struct nk_job job;
    struct nk_map batch;
    enum nk_err err;
};

/* Initializes a writer whose jobs run in `lane`. `env` must outlive the writer. */
void nk_meta_writer_init(struct nk_meta_writer *writer, const struct nk_env *env, enum nk_lane lane,
                         nk_meta_writer_callback *on_done, void *ctx);

/* Discards all unwritten changes. The job of the last batch must have finished or been dropped. */
void nk_meta_writer_deinit(struct nk_meta_writer *writer);

/* Queue a change. The key and the value are copied. */
void nk_meta_writer_put(struct nk_meta_writer *writer, struct nk_bytes key, struct nk_bytes value);
void nk_meta_writer_remove(struct nk_meta_writer *writer, struct nk_bytes key);

/* Starts a batch with all queued changes. Returns false if nothing is queued, a batch is already
 * running or the lane is full. The changes then remain queued for the next call. */
bool nk_meta_writer_flush(struct nk_meta_writer *writer);

/* Returns whether a batch is running. */
bool nk_meta_writer_busy(const struct nk_meta_writer *writer);
