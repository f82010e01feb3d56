#pragma once

/* Limits the bytes that a backup has in flight from each shardhost and to the target, so that a
 * slow link builds no queue that would delay Raft heartbeats. Each link has its own window, which
 * adapts to the measured delay (common/base/send_window.h).
 *
 * Each function that takes `retry` either returns true, or pauses the task and arranges
 * for `retry` to be called. All functions must be called on the event loop thread. */

#include "services/admin/jobs/runner.h"

struct transfer_windows;

/* The bytes reserved for one request or job. The task holds this reservation until the transfer
 * finishes. */
struct transfer {
    struct link_window *link;
    size_t bytes;

    /* The bytes in flight on the link when the transfer began, including this transfer. */
    size_t in_flight;
    uint64_t began_us;
};

/* Borrows `admin`. The caller frees the result. */
struct transfer_windows *transfer_windows_new(const struct admin *admin);

/* Frees the windows and sets *windows to NULL. Freeing NULL is a no-op. */
void transfer_windows_free(struct transfer_windows **windows);

/* Reserves a download of at most `bytes` from a node's shardhost. Returns true and sets
 * out_transfer->bytes to the size that may be requested. */
bool transfer_begin_download(struct transfer_windows *windows, struct task *task,
                             const char *node_id, size_t bytes, struct transfer *out_transfer,
                             task_function *retry);

/* Ends a download. `service_us` is the time that the shardhost spent reading. */
void transfer_end_download(struct transfer_windows *windows, struct transfer *transfer,
                           bool succeeded, uint64_t service_us);

/* Reserves `bytes` for a job that writes to the target or reads from it. Returns true if the job
 * may start. */
bool transfer_begin_target_job(struct transfer_windows *windows, struct task *task, size_t bytes,
                               struct transfer *out_transfer, task_function *retry);

/* Releases a job's reservation. Set `is_sample` if the job successfully transferred exactly the
 * reserved number of bytes, in which case its duration is used as a measurement of the link. */
void transfer_end_target_job(struct transfer_windows *windows, struct transfer *transfer,
                             bool is_sample);
