#pragma once

/* Puts and deletes, until they are proposed.
 *
 * Writers that are faster than the store are slowed down: their writes are deferred while
 *
 *   - the next group commit is full,
 *   - memtables take nearly all of their memory, or level 0 of the shard's tree grows
 *     (lsm_engine_write_wait_us, lsm_write_wait_us),
 *   - REPLICA_ENTRY_BYTES_MAX of the shard's entries are not applied.
 *
 * Deferred writes of a shard are proposed in the order of their arrival.  Shards take turns, and a
 * shard that is behind delays no other.  Gets are never deferred.
 *
 * A deferred write has had no effect.  It is refused
 *
 *   - with NK_BUSY when a quarter of its time is left: the commit needs some, too;
 *   - at once when the host stops, the shard is quarantined or leads no more, the log takes
 *     nothing, or, if it is a put, the disk is full.
 *
 * While NK_DEFER_REQUESTS_MAX or NK_DEFER_BYTES_MAX wait in the host, a write that would be
 * deferred is refused with NK_BUSY instead. */

#include "services/shardhost/replica/replica.h"

/* Carries out a write on a shard that leads, and answers it now or later. */
void write_serve(const struct request *write);

/* Goes on with deferred writes.  True: some were taken up, so there may be something for the next
 * group commit. */
bool write_resume(struct host *host);

/* When write_resume is to be called again although nothing else happens. */
uint64_t write_next_us(const struct host *host);

void write_open(struct host *host);
void write_close(struct host *host);
