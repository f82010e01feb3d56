#pragma once

/* Reports the state of this host, and of the Raft groups that it leads, to the gateways. The
 * gateways compute the cluster's health from the reports of all hosts
 * (services/gateway/health/cluster_health.h). The module is stateless. All functions must be called
 * on the event loop thread. */

#include "services/shardhost/transport/replies.h"

struct host;

/* Responds to SHARD_OP_HEALTH_REPORT. `request` is an untrusted, packed ReportRequest. */
void health_report_serve(struct host *host, struct caller caller, struct nk_bytes request);
