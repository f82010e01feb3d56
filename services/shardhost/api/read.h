#pragma once

/* The consistency and expiration rules that all client reads share. A read first waits until the
 * replica's applied state is recent enough, and then reads that state.
 *
 * The read index follows section 6.4 of the Raft thesis. A "linearizable" read always has its read
 * index confirmed by a quorum. So does a "lease" read, unless raft.lease_reads is set and the
 * leader's lease is valid. Any replica serves "stale_ok" from its applied state. A follower serves
 * "bounded_staleness" if its state is known to be no older than limits.max_staleness_ms, and a
 * leader does so while its lease is valid.
 *
 * Expiry is based on log time (kv.h), and the state machine's time is the timestamp of the last
 * applied command. If a value has expired since then, the read waits for a CLOCK command to advance
 * the state machine's time and repeats the lookup. This ensures that no later read sees the value,
 * even on another leader. A replica that has lost leadership cannot propose the command and
 * redirects the read. A follower's clock is used only for reads that are allowed to be stale.
 *
 * All functions must be called on the event loop thread. */

#include "common/base/consistency.h"
#include "services/shardhost/replica/replica.h"

/* What a read must wait for before it may use the replica's applied state. */
enum read_wait {
    READ_WAIT_NONE,
    /* The replica must apply the entries up to its commit index. */
    READ_WAIT_APPLY,
    /* A quorum must confirm a read index. */
    READ_WAIT_READ_INDEX,
};

/* Returns what a read must wait for. `now_us` is a monotonic time that was read after the request
 * had arrived and after the replica's last Raft step. Has no side effects. */
enum read_wait read_wait_of(const struct replica *replica, enum nk_consistency mode,
                            uint64_t now_us);

/* Returns true if the request may read the applied state now. Otherwise, the request has either
 * been rejected, or it waits and is passed to its handler again later. */
bool read_ensure_consistent(const struct request *read, enum nk_consistency mode);

/* Returns true if the shard serves clients. Otherwise, rejects the request with the error of
 * replica_check_open. */
bool read_ensure_open(const struct request *read);

/* The time against which a read checks the expiry of the values that it found. */
struct read_clock {
    /* A value has expired if its expire_at_ms is nonzero and not greater than this log time. */
    uint64_t now_ms;

    /* If set, an expired value may be reported as missing at once, because a stale read does not
     * have to be consistent with other reads. Otherwise, call read_await_expiry. */
    bool stale;
};

/* Returns the clock for a read of one key. */
struct read_clock read_clock_now(const struct replica *replica, enum nk_consistency mode);

/* Returns the clock for a read of many keys from a snapshot that is taken now. Its time is the
 * arrival of the request, `received_us`, or the state machine's time if that is later. Otherwise,
 * another key could expire during each wait for a CLOCK command, and the read might never
 * complete. */
struct read_clock read_clock_of_snapshot(const struct replica *replica, enum nk_consistency mode,
                                         uint64_t received_us);

/* Passes the request to its handler again once the state machine's time has caught up with the
 * leader's clock. Rejects the request if that is not possible. */
void read_await_expiry(const struct request *read);

/* Rejects a request whose lookup failed with `err`. Quarantines the replica unless the error is
 * NK_BUSY. */
void read_fail(const struct request *read, enum nk_err err);

/* Rejects a request with an error that does not affect the replica. */
void read_reject(const struct request *read, enum nk_err err, const char *message);
