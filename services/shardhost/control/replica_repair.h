#pragma once

/* Each leader maintains its own group: it replaces lost replicas, adds replicas up to the
 * replication factor, carries out moves, and transfers leadership to even out the load.
 *
 * The module is level-triggered. It reviews all groups that this host leads at regular intervals
 * and derives the next step from their present state, so a missed event only causes a delay. All
 * functions must be called on the event loop thread. */

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "common/base/units.h"

struct host;
struct replica;

#define REPLICA_REPAIR_JOIN_WAIT_US (3 * NK_US_PER_SEC)

/* Reviews the groups and sets due_us. Call it when due_us has passed. */
void replica_repair_tick(struct host *host);

/* Requests that a replica of the shard be moved from the store `from` to the store `to`. This host
 * must lead the shard. The request expires after REPLICA_MOVE_US unless it is repeated, and an
 * incomplete new replica is then removed. A move therefore does not have to be persisted, and is
 * abandoned when the caller stops repeating the request. */
void replica_repair_move(struct replica *replica, uint64_t from, uint64_t to);

/* Advances a step of the placement loop by at most one configuration change. The step moves the
 * replica on the store `from` to the store `to`, or removes it if `to` is 0. This host must lead
 * the shard. Nothing happens if the change would reduce the group's redundancy below the
 * replication factor or endanger its quorum. A new learner is removed after REPLICA_MOVE_US unless
 * the step is repeated. */
void replica_repair_step(struct replica *replica, uint64_t from, uint64_t to);

/* Reports that the registry has a new active store. Replica placement is paused until this host has
 * a link to the store or REPLICA_REPAIR_JOIN_WAIT_US has passed, so that the new store receives its
 * share of the replicas. */
void replica_repair_await_store(struct host *host);

/* Schedules a check of all groups within a second. Called after an event that may require a
 * repair. */
void replica_repair_wake(struct host *host);

/* Schedules a check of all groups for the next event loop iteration. */
void replica_repair_wake_now(struct host *host);

void replica_repair_open(struct host *host);
void replica_repair_close(struct host *host);

/* Returns the monotonic time in microseconds of the next review, or UINT64_MAX during shutdown. */
uint64_t replica_repair_next_us(const struct host *host);

/* Resets the replica's repair state after a change of term or leadership. */
void replica_repair_leadership_changed(struct replica *replica, bool new_term);
