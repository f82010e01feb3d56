#pragma once

/* Serves the operator's requests to compare the replicas of a shard. All functions must be called
 * on the event loop thread. */

#include "services/shardhost/replica/replica.h"

/* Serves Admin.CompareShard on the leader. The response never waits for the comparison. */
void comparison_ops_compare(const struct request *request);

/* Serves Admin.ListReplicaRecords from the local replica, or redirects the request to the node that
 * it names. */
void comparison_ops_list_records(const struct request *request);
