#pragma once

/* The epoch of the cluster's state: a hybrid of clock and counter that strictly grows, also across
 * restarts of gossip and when the wall clock goes back.
 *
 *   next = max(last + 1, wall_ms << 12)
 *
 * so the epochs of different publishers are close to each other without messages, and one publisher
 * can make 4096 changes a millisecond before its epochs run ahead of the clock.  meta has a ceiling
 * above the epochs that are given out.  A worker raises it by a minute at a time, half a minute
 * before it is reached, so nothing waits for the disk.
 *
 * Another process jumps ahead by a minute when it restarts; then changes wait for the new ceiling.
 * An epoch is above the ceiling for a moment if the clock jumps ahead, or the disk hangs.  After a
 * crash in that moment it could be given out again. */

#include "common/env/env.h"

struct gossip_epoch {
    const struct nk_env *env;
    uint64_t last;
    uint64_t ceiling; /* durable */
    bool guessed;     /* what was stored is no epoch and was set aside */
    bool unsafe;      /* the next ceiling could not be stored */

    struct nk_job job; /* stores `wanted` */
    bool job_runs;
    uint64_t job_began_us;
    uint64_t wanted;
    enum nk_err err;
};

/* The first epoch will be above all that were given out with this `env` before.  If what is stored
 * there is not an epoch it begins a ceiling's step above the clock instead, which is above them too
 * unless the clock went back further than that since; `guessed` says so.  Reads and writes the
 * disk: before the loop starts.  `epoch` stays in place, and `env` is borrowed, until the last job
 * has ended. */
NK_MUST_CHECK enum nk_err gossip_epoch_open(struct gossip_epoch *epoch, const struct nk_env *env,
                                            uint64_t wall_ms);

/* Another process has seen this epoch: the next one will be above it.  False: it is not a possible
 * epoch, and is ignored. */
bool gossip_epoch_seen(struct gossip_epoch *epoch, uint64_t seen);

/* Whether changes should wait: an epoch above the ceiling was seen, and a worker stores a new one.
 * They wait for at most a second. */
bool gossip_epoch_awaits_ceiling(struct gossip_epoch *epoch);

/* The next epoch; now and then a worker stores a new ceiling.  If that fails, epochs are given out
 * all the same: no view at all would be worse than an epoch that may repeat after a restart with
 * the clock set back.  `unsafe` is true then, and the next call tries again. */
uint64_t gossip_epoch_next(struct gossip_epoch *epoch, uint64_t wall_ms);

/* The highest epoch that was seen, to be given out here, too. */
uint64_t gossip_epoch_reach(struct gossip_epoch *epoch);

/* While it is unsafe: tries to store a ceiling without giving an epoch out. */
void gossip_epoch_mend(struct gossip_epoch *epoch);
