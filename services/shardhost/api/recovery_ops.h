#pragma once

/* The shardhost's part in the recovery from the loss of a majority. The admin process makes all
 * decisions (services/admin/recovery/README.md). The handlers must be called on the event loop
 * thread. */

#include "services/shardhost/replica/replica.h"

/* Responds with a RecoveryReport, or with NK_CONFLICT if the store is fenced. */
void recovery_ops_report(struct host *host, struct caller caller,
                         const Norikv__Internal__V1__ShardRequest *request);

/* Executes RecoverySteps. Outdated steps are ignored, because the next report shows the result. */
void recovery_ops_execute_steps(struct host *host, struct caller caller,
                                const Norikv__Internal__V1__ShardRequest *request);

/* Serves Admin.AcceptShard on the leader, and responds once the decision has been applied. */
void recovery_ops_accept(const struct request *request);
