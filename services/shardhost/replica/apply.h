#pragma once

/* Applying: committed entries change the trees, and the requests that waited for them are answered.
 * An entry that needs a record from the disk waits until a worker has read it, and later entries of
 * its shard with it.  Loop thread. */

#include "services/shardhost/replica/replica.h"

/* Applies entries of the shards in host->applying, in slices, shard by shard, so that the backlog
 * of one does not stop the others.  Returns when there are none left, or after some milliseconds:
 * then the list is not empty. */
void apply_run(struct host *host);

/* When apply_run has to be called again; UINT64_MAX: not by time. */
uint64_t apply_next_us(const struct host *host);

void apply_open(struct host *host);
void apply_close(struct host *host);
