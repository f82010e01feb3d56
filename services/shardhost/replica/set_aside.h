#pragma once

/* Preserves the data of a replica that is affected by a divergence, before a snapshot replaces the
 * data or the replica is destroyed. The digest cannot prove which replica is correct, so only an
 * operator deletes the preserved data.
 *
 * The data is a checkpoint in diverged/shard-N-TERM-INDEX. Its tables are hard links, so setting
 * it aside copies nothing. All functions must be called on the event loop thread. */

#include <stdbool.h>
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

/* Returns true if the replica's tables may be replaced or deleted. Otherwise, performs the next
 * step of setting them aside, and the caller must call it again later. */
bool set_aside_advance(struct replica *replica);
