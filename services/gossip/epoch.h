#pragma once

/* The epoch of the cluster view is a hybrid logical clock. It increases strictly, even across
 * restarts and when the wall clock moves backward:
 *
 *   next = max(last + 1, wall_ms << 12)
 *
 * The epochs of different publishers thus stay close without coordination, and a publisher can make
 * 4096 changes per millisecond before it runs ahead of the clock. The metadata store holds a
 * ceiling above all issued epochs. A worker raises the ceiling by one minute, 30 seconds before it
 * is reached, so the event loop does not wait for the disk. If the clock has passed the ceiling,
 * the epoch follows the clock only after a higher ceiling has been persisted.
 *
 * A gossip process that restarts jumps ahead by up to a minute, and its peers then delay changes
 * until they have persisted a new ceiling. If the disk fails or hangs, an epoch can exceed the
 * ceiling and could be issued again after a crash. */

#include "common/env/env.h"

struct gossip_epoch {
    const struct nk_env *env;
    uint64_t last;

    /* The wall clock at the last change, converted to an epoch. */
    uint64_t clock;

    /* The persisted upper bound of `last`. */
    uint64_t ceiling;

    /* Set if the stored ceiling was corrupt and the epoch was derived from the clock instead. */
    bool estimated;

    /* Set if the last attempt to persist the epoch ceiling failed. */
    bool unsafe;

    /* The job that persists `pending_ceiling`. */
    struct nk_job job;
    bool job_running;
    uint64_t job_started_us;
    uint64_t pending_ceiling;
    enum nk_err err;
};

/* Loads the ceiling, so that the first epoch exceeds all epochs previously issued with `env`. If
 * the stored value is corrupt, sets `estimated` and starts one minute ahead of the clock, which is
 * safe unless the clock has moved back by more than that.
 *
 * Performs blocking I/O, so it must be called before the event loop starts. `epoch` must not move
 * and `env` must stay valid until the last job has completed. */
enum nk_err gossip_epoch_open(struct gossip_epoch *epoch, const struct nk_env *env,
                              uint64_t wall_ms);

/* Records an epoch that another process has reported, so that the next local epoch is higher.
 * Returns false and ignores the value if it is out of range. */
bool gossip_epoch_observe(struct gossip_epoch *epoch, uint64_t seen);

/* Returns whether publishing should be delayed. This is the case if an epoch reported by another
 * process exceeds the persisted ceiling, and the write of a higher ceiling is still in progress.
 * The delay is at most one second. */
bool gossip_epoch_awaits_ceiling(struct gossip_epoch *epoch);

/* Returns the next epoch, and starts persisting a higher ceiling if necessary. If the write fails,
 * `unsafe` is set and the next call retries it. Epochs continue to be issued in the meantime. This
 * risks repeating an epoch if the process restarts and the clock has moved backward, but that is
 * preferable to publishing no cluster view at all. */
uint64_t gossip_epoch_next(struct gossip_epoch *epoch, uint64_t wall_ms);

/* Returns the highest epoch that has been issued or observed, without incrementing it, so that this
 * process can publish the same epoch as its peers. */
uint64_t gossip_epoch_adopt(struct gossip_epoch *epoch);

/* Retries a failed write of the ceiling without issuing an epoch. */
void gossip_epoch_retry(struct gossip_epoch *epoch);
