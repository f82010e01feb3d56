#pragma once

/* Leaderships leave hosts that are in trouble (condition.h) for hosts that are better off (P7), and
 * hosts that an operator wants to lead nothing (transfer.h).
 *
 * Each host gives itself a penalty and tells it with its heartbeats.  A leader hands over to a
 * replica whose host has a lower one, is heard, and has nearly the whole log; without such a
 * replica it leads on.  As a trouble counts for a while after it has ended, leaderships do not go
 * back and forth.
 *
 * A host that was away gets none back before it is ready.  Until then its log is busy, and a new
 * leader there would have to catch up before it can answer.  Loop thread. */

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "common/base/text.h"

struct host;
struct replica;

/* What a penalty is the sum of.  All hosts are compared, so what troubles all of them moves
 * nothing. */
enum {
    LEADER_BALANCE_SLOW_PEER = 1,      /* for each: the host with the worst links has the most */
    LEADER_BALANCE_SATURATED = 500,    /* the network cannot carry what the leaders here send */
    LEADER_BALANCE_SLOW = 1000,        /* the log or the loop */
    LEADER_BALANCE_UNWANTED = 5000,    /* an operator wants other hosts to lead */
    LEADER_BALANCE_FULL = 10000,       /* the disk */
    LEADER_BALANCE_BEHIND = 50000,     /* not ready yet: only a log that hangs is worse */
    LEADER_BALANCE_HANGS = 100000,     /* the log: a full disk at least takes deletes */
    LEADER_BALANCE_STOPPING = 1000000, /* it would end as a leader */
};

/* Every tick, before heartbeats leave. */
void leader_balance_tick(struct host *host);

/* Why a shard is still led here although others should lead, for people. */
const char *leader_balance_obstacle(const struct replica *replica);

/* Why other hosts should lead, for people; adds nothing if there is no reason. */
void leader_balance_explain(const struct host *host, struct nk_text *out);

/* Whether the store may get leaderships to spread the load: its host is heard, and no worse than
 * this one. */
bool leader_balance_may_go_to(const struct host *host, uint64_t store);

/* An operator's request that this host lead no shard. Both fields are 0 if there is no request. */
struct leader_drain {
    uint64_t since_us;

    /* The number of data shards that the host led when the request arrived. */
    size_t leader_count;
};

struct leader_drain leader_balance_drain(const struct host *host);

/* Starts or cancels a drain. Starting a drain that is in progress has no effect. */
void leader_balance_set_draining(struct host *host, bool draining);

/* Returns whether the event loop has recently delayed heartbeats. */
bool leader_balance_loop_is_slow(const struct host *host);

void leader_balance_open(struct host *host);
void leader_balance_close(struct host *host);
