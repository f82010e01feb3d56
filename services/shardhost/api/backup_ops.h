#pragma once

/* What admin processes ask of replicas for backups, restores, flushes and compactions
 * (proto/norikv/internal/v1/backup.proto).  Loop thread. */

#include "services/shardhost/replica/replica.h"

/* Answers a request for the tables of a replica: SHARD_OP_FLUSH to SHARD_OP_DROP_CHECKPOINTS. */
void backup_ops_serve(struct host *host, struct caller caller,
                      const Norikv__Internal__V1__ShardRequest *request);

/* Answers a SHARD_OP_READ_POINT whose read point has been applied. */
void backup_ops_answer_read_point(const struct request *request);

/* Whether the leader may propose a SHARD_OP_RESTORE now.  If not, it has been answered. */
bool backup_ops_admit_restore(const struct request *request);

/* Records the latency of a request that has waited for a disk and has just been answered. Requests
 * that do not come from clients are ignored. */
void backup_ops_record_latency(const struct request *request);

/* Responds to SHARD_OP_CLIENT_LATENCIES. */
void backup_ops_report_latencies(struct host *host, struct caller caller);

/* Once a second: drops checkpoints that are not wanted any more, or that the disk cannot afford. */
void backup_ops_tick(struct host *host);

void backup_ops_open(struct host *host);
void backup_ops_close(struct host *host); /* no job is running */

/* Whether a restore is under way or awaited, as far as this host knows. */
bool backup_ops_refuse_clients(const struct host *host);
