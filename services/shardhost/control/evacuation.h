#pragma once

/* Transfers shard leadership away from hosts that are degraded (condition.h) or drained by an
 * operator (leader_transfer.h). leader_balance.h evens out the number of leaders among the healthy
 * hosts.
 *
 * Each host computes a penalty, which is higher the less suitable the host is as a leader, and
 * reports the penalty in its heartbeats. A leader transfers leadership to a replica that is
 * caught up and whose host is reachable and has a lower penalty. If there is no such replica,
 * leadership does not move. To prevent flapping, a condition stays active for some time after its
 * last symptom.
 *
 * Leadership is not transferred to a host that was offline until that host is ready, because its
 * log is busy and a new leader there would have to catch up before serving requests. All functions
 * must be called on the event loop thread. */

#include <stddef.h>
#include <stdint.h>

#include "common/base/text.h"
#include "services/shardhost/transport/peers.h"

struct host;
struct replica;

/* The components of a host's penalty. Penalties are compared between hosts, so a condition that
 * affects all hosts equally causes no transfers. */
enum {
    /* Added once per slow peer that is alive, so that the host with the worst links has the highest
     * penalty. */
    PENALTY_SLOW_PEER = 1,
    /* The network is saturated by the traffic of the shards that this host leads. */
    PENALTY_SATURATED = 500,
    /* The log or the event loop is slow. */
    PENALTY_SLOW = 1000,
    /* An operator has drained the host. */
    PENALTY_DRAINED = 5000,
    /* The disk is full. */
    PENALTY_DISK_FULL = 10000,
    /* The host is not ready yet. */
    PENALTY_NOT_READY = 50000,
    /* The log is stalled. This is worse than a full disk, which still accepts deletes. */
    PENALTY_STALLED = 100000,
    /* The host is shutting down. */
    PENALTY_STOPPING = PEERS_PENALTY_STOPPING,
};

/* Updates the penalty and starts leader transfers. Call it in every tick, before heartbeats are
 * sent. Returns the deadline for the next call. */
uint64_t evacuation_tick(struct host *host);

/* Returns a human-readable reason why the shard's leadership has not been transferred yet. */
const char *evacuation_blocked_reason(const struct replica *replica);

/* Appends a human-readable explanation of this host's penalty, if it has one. */
void evacuation_explain(const struct host *host, struct nk_text *out);

/* Returns whether leadership may be transferred to the store for load balancing. The store must be
 * reachable and must not have a higher penalty than this host. */
bool evacuation_is_eligible(const struct host *host, uint64_t store);

/* An operator's request to move the leadership of all shards away from this host. Both fields are 0
 * if there is no such request. */
struct leader_drain {
    uint64_t since_us;

    /* The number of data shards that the host led when the request arrived. */
    size_t leader_count;
};

struct leader_drain evacuation_drain(const struct host *host);

/* Starts or cancels a drain. Starting a drain that is in progress has no effect. */
void evacuation_set_draining(struct host *host, bool draining);

/* Returns whether the event loop has recently delayed heartbeats. */
bool evacuation_loop_is_slow(const struct host *host);

void evacuation_open(struct host *host);
void evacuation_close(struct host *host);
