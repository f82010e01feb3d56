#pragma once

/* Protects the admin process from a backup target that fails or hangs.
 *
 * The wrapper offers the same interface as the target. It retries transient errors with
 * exponential backoff, and it runs each attempt as a detached call, so that it can abandon an
 * attempt that hangs. Every call therefore returns within a timeout after its last progress.
 * Jobs use the retrying target without any retry logic of their own. README.md explains the design.
 *
 * A retrying target never returns NK_DENIED. It returns NK_IO for both a permanent error and an
 * expired timeout, and `reason` explains which. The wrapper monitors the progress itself, so
 * it sets only the `expires_ms` field of a caller's `progress`.
 *
 * The retrying targets may be used on any worker thread. The functions in this file must be called
 * on the event loop thread. */

#include "common/service/service.h"

enum target_caller {
    /* The running operation. Its calls time out after backup.retry_timeout_ms. */
    TARGET_CALLER_OPERATION,

    /* A request for which a client is waiting. Its calls time out after 10 seconds. */
    TARGET_CALLER_REQUEST,

    /* The wrapper's periodic health check. */
    TARGET_CALLER_PROBE,
    TARGET_CALLER_COUNT,
};

enum target_health {
    TARGET_HEALTHY,

    /* The target returns errors. */
    TARGET_FAILING,

    /* The target does not respond. */
    TARGET_HUNG,
};

struct retrying_target;

/* Creates a wrapper and registers its metrics. Copies `target`, and borrows `context` and the state
 * behind `target` until the wrapper is closed. */
struct retrying_target *retrying_target_open(const struct nk_service_context *context,
                                             const struct nk_target *target);

/* Frees the wrapper and sets *wrapper to NULL. No call or abandoned attempt may be running. */
void retrying_target_close(struct retrying_target **wrapper);

/* Returns the retrying target for one kind of caller. It is valid until the wrapper is closed. */
struct nk_target retrying_target_interface(struct retrying_target *wrapper,
                                           enum target_caller caller);

/* Restores the caller's full timeout and clears its timeout flag. Call it before each operation or
 * request. */
void retrying_target_reset(struct retrying_target *wrapper, enum target_caller caller);

/* Shortens the caller's timeout to five seconds until the next reset, including for calls that are
 * in progress. The timeout is also shortened automatically when one of the caller's calls times
 * out. */
void retrying_target_expedite(struct retrying_target *wrapper, enum target_caller caller);

/* Returns whether one of the caller's calls has timed out since the last reset. */
bool retrying_target_timed_out(const struct retrying_target *wrapper, enum target_caller caller);

/* Returns whether one of the caller's calls is being retried or has hung. If so, appends the last
 * error to `out_reason`. */
bool retrying_target_is_retrying(struct retrying_target *wrapper, enum target_caller caller,
                                 struct nk_text *out_reason);

/* Updates the health and the metrics, logs changes, and returns the health. Probes the target
 * periodically while `probe` is set or the target is unhealthy. Call it at least once a second. */
enum target_health retrying_target_tick(struct retrying_target *wrapper, bool probe);

/* Makes all current and future calls fail promptly, because the process is shutting down. */
void retrying_target_stop(struct retrying_target *wrapper);

/* Returns whether the probe job is still running. */
bool retrying_target_is_probing(const struct retrying_target *wrapper);
