#pragma once

/* Builds cluster states for tests. */

#include "common/view/cluster.h"

/* Adds a shardhost with the bus address "fake://<node_id>". If `gateway` is not NULL, also adds a
 * gateway with that gRPC address on the same node. */
void nodes_put(struct nk_cluster *cluster, const char *node_id, uint64_t incarnation,
               enum nk_member_state state, const char *gateway);

/* Adds a shard. `replicas` is a comma-separated list of node IDs. Both `leader` and `replicas` may
 * be empty. */
void nodes_shard(struct nk_cluster *cluster, uint32_t shard, const char *leader,
                 const char *replicas);

/* Creates a cluster in which shardhost "n1", with incarnation 7, leads every shard. */
struct nk_cluster *nodes_single(uint32_t total_shards);
