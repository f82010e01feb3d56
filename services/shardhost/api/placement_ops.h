#pragma once

/* Serves the requests that control placement and change cluster-wide settings (shard.proto). All
 * functions must be called on the event loop thread, and respond before they return. */

#include "services/shardhost/replica/replica.h"

/* These functions change the cluster registry. They redirect the caller to the leader of the system
 * shard until the change is committed or rejected, so they keep no state between attempts. */
void placement_ops_decommission(struct host *host, struct caller caller,
                                const Norikv__Internal__V1__ShardRequest *request);
void placement_ops_set_replication_factor(struct host *host, struct caller caller,
                                          const Norikv__Internal__V1__ShardRequest *request);
void placement_ops_set_idempotency_ttl(struct host *host, struct caller caller,
                                       const Norikv__Internal__V1__ShardRequest *request);
void placement_ops_pause(struct host *host, struct caller caller,
                         const Norikv__Internal__V1__ShardRequest *request);
void placement_ops_hold_version(struct host *host, struct caller caller,
                                const Norikv__Internal__V1__ShardRequest *request);
void placement_ops_release_version(struct host *host, struct caller caller,
                                   const Norikv__Internal__V1__ShardRequest *request);

/* Executes the steps that were planned against the current registry and Raft configurations, and
 * ignores the other steps. */
void placement_ops_execute_steps(struct host *host, struct caller caller,
                                 const Norikv__Internal__V1__ShardRequest *request);
