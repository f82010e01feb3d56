#pragma once

/* Serves the operations of keyspace.proto. All functions must be called on the event loop
 * thread. */

#include "services/shardhost/replica/replica.h"

void keyspace_api_open(struct host *host);
void keyspace_api_close(struct host *host);

/* Serves SHARD_OP_KEYSPACE_WRITE. */
void keyspace_api_serve_write(const struct request *write);

/* Serves SHARD_OP_KEYSPACE_READ and SHARD_OP_KEYSPACE_POLL. */
void keyspace_api_serve_read(const struct request *read);

/* Resumes the polls whose keyspaces may have changed, and tracks the deletions in progress. Must be
 * called whenever the replica has applied entries. */
void keyspace_api_observe(struct replica *replica);

/* Proposes the next step of each deletion that backpressure admits. Returns whether there was
 * any. */
bool keyspace_api_propose_steps(struct host *host);

/* Resumes the polls that have waited long enough, and all polls during a shutdown. */
uint64_t keyspace_api_tick(struct host *host);

/* Returns the monotonic time at which keyspace_api_tick must be called, or UINT64_MAX. */
uint64_t keyspace_api_next_us(const struct host *host);
