#pragma once

/* Serves the requests that admin processes send for backups, restores, flushes and compactions
 * (proto/norikv/internal/v1/backup.proto). All functions must be called on the event loop
 * thread. */

#include "services/shardhost/replica/replica.h"

/* Handles a request that operates on the tables of a replica, from SHARD_OP_FLUSH to
 * SHARD_OP_DROP_CHECKPOINTS. */
void backup_ops_serve(struct host *host, struct caller caller,
                      const Norikv__Internal__V1__ShardRequest *request);

/* Must be called before a SHARD_OP_READ_POINT request waits for its read index. */
void backup_ops_prepare_read_point(const struct request *request);

/* Responds to a SHARD_OP_READ_POINT request whose read index has been applied. */
void backup_ops_respond_read_point(const struct request *request);

/* Returns whether the disks have space for one command of an import into a shard that serves
 * clients. The total size of such an import is not known in advance, so it stops a margin before
 * puts would have to wait. If the result is false, the response has already been sent. */
bool backup_ops_admit_import(const struct request *request);

/* Returns whether the leader may propose a SHARD_OP_RESTORE now. If not, the response has already
 * been sent. */
bool backup_ops_admit_restore(const struct request *request);
