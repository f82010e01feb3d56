#pragma once

/* Preserves the data of a replica that is affected by a divergence, before a snapshot replaces the
 * data or the replica is destroyed. A comparison cannot prove which replica is correct, so only an
 * operator deletes the preserved data.
 *
 * A replica that was offline or far behind does not know of the divergence. Every append that can
 * make a replica discard its data therefore names the last divergence command in the leader's log,
 * and a replica that has not applied that command counts as affected.
 *
 * The data is a checkpoint in diverged/shard-N-TERM-INDEX. Its tables are hard links, so setting
 * it aside copies nothing. All functions must be called on the event loop thread. */

#include <stdint.h>

struct host;
struct replica;

void set_aside_open(struct host *host);
void set_aside_close(struct host *host);

/* Counts the directories that earlier processes have set aside. This blocks on the disk, so call it
 * only during startup. */
void set_aside_load(struct host *host);

/* Counts the directories again from time to time, because an operator may have deleted some.
 * Returns UINT64_MAX, because housekeeping wakes the host. */
uint64_t set_aside_tick(struct host *host);

/* Returns the number of replicas whose data has been set aside and not deleted yet. */
uint32_t set_aside_count(const struct host *host);

/* Records the `divergence_index` of a Raft message. */
void set_aside_receive_announcement(struct replica *replica, uint64_t index);

/* Returns whether the replica's tables must be set aside before they are replaced or deleted. */
bool set_aside_is_required(const struct replica *replica);

/* Returns true if the replica's tables may be replaced or deleted. Otherwise, performs the next
 * step of setting them aside, and the caller must call it again later. */
bool set_aside_advance(struct replica *replica);
