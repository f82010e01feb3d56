#pragma once

/* Reports the state of this host and of the Raft groups that it leads to the gateways, which
 * compute the cluster's health from the reports of all hosts
 * (services/gateway/health/cluster_health.h). The module keeps no state. All functions must be
 * called on the event loop thread. */

#include "services/shardhost/transport/replies.h"

struct host;

/* Responds to SHARD_OP_POSITIONS. `request` is an untrusted, packed ReportRequest. If it is empty,
 * as it is from a 0.5.0 gateway, the response contains no replication report. */
void health_report_serve(struct host *host, struct caller caller, struct nk_bytes request);
