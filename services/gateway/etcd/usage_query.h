#pragma once

/* Implements Admin.GetUsage. A call lists the keyspaces, requests the counters of every shardhost,
 * and joins the two by name and instance. All functions must be called on the event loop thread. */

#include "common/registry/cluster_registry.h"
#include "services/gateway/etcd/calls.h"

/* Accepts a request, which completes through calls->completed. `registry` is borrowed until then,
 * and determines which nodes are reported as missing. */
void usage_query_accept(struct etcd_calls *calls, const struct nk_cluster_registry *registry,
                        struct gateway_request *request);

/* Drops a canceled request, unless it has already completed. */
void usage_query_cancel(struct gateway_request *request);
