#pragma once

/* The routing table maps shards to nodes. The shardhosts and replicas come from the cluster state,
 * and the leaders come from the shardhosts' own announcements. This module performs no I/O. All
 * functions must be called on the event loop thread. */

#include "common/base/key_range.h"
#include "common/base/text.h"
#include "common/view/cluster.h"

#define GATEWAY_NODE_NONE UINT32_MAX

/* A shardhost. Its node number does not change while the node is listed by gossip or is reachable,
 * and remains valid for one more update after that. */
struct gateway_node {
    /* The ID is empty if the slot is free. */
    char node_id[65];
    char bus_address[256];

    /* Set if the shardhost is on the same node as this gateway. */
    bool is_local;

    /* The address of the gateway on the same node, which is used as the leader hint. It is empty if
     * unknown. */
    char rpc_address[256];

    /* The state according to gossip. It does not affect the choice of a replica. */
    enum nk_member_state state;
    bool listed;

    /* Set if a direct or relayed link to the node is responsive. */
    bool reachable;

    /* Set while the link to the node is being reopened after a lost frame. */
    bool resuming;

    /* The smoothed round-trip time. It is 0 for the local node and before the first measurement. */
    uint64_t round_trip_us;
};

struct gateway_route {
    /* The highest term for which a shardhost has announced that it is the leader. */
    uint64_t term;

    /* The leader's node number, or GATEWAY_NODE_NONE if the leader is unknown. */
    uint32_t leader;
    uint32_t replicas[NK_CLUSTER_REPLICAS_MAX];

    /* The count is 0 if the shard's replicas are unknown. */
    uint32_t replica_count;
};

struct gateway_router;

/* Creates an empty table. `node_id` names the local node and is borrowed until the table is
 * closed. */
void gateway_router_open(const char *node_id, uint32_t total_shards,
                         struct gateway_router **out_router);
void gateway_router_close(struct gateway_router **router);

/* Updates the nodes and replicas from the cluster state. The router keeps no reference to
 * `cluster`. */
void gateway_router_update(struct gateway_router *router, const struct nk_cluster *cluster);

/* Records whether a node has a responsive link. */
void gateway_router_set_reachable(struct gateway_router *router, uint32_t node, bool reachable);

/* Records the result of nk_rpc_target_is_resuming for a node. */
void gateway_router_set_resuming(struct gateway_router *router, uint32_t node, bool resuming);

/* Records that a node leads `shard` in `term`, or that it no longer leads the shard if `term` is 0.
 * Invalid shard numbers are ignored. */
void gateway_router_set_leader(struct gateway_router *router, uint32_t node, uint32_t shard,
                               uint64_t term);

/* Discards all leader announcements of a node. */
void gateway_router_clear_leaders(struct gateway_router *router, uint32_t node);

/* Adds a sample to the round-trip time estimate of a node. */
void gateway_router_record_round_trip(struct gateway_router *router, uint32_t node,
                                      uint64_t round_trip_us);

/* Returns the shard that owns a key. */
uint32_t gateway_router_shard_of_key(const struct gateway_router *router, struct nk_bytes key);

/* Finds the only shard that can hold keys of `range`. Returns false if the keys may be in several
 * shards. */
[[nodiscard]] bool gateway_router_shard_of_range(const struct gateway_router *router,
                                                 struct nk_key_range range, uint32_t *out_shard);

/* Returns the node for attempt number `attempt` (starting at 0) of a request, or GATEWAY_NODE_NONE
 * if no candidate is reachable. The order of preference is `hint`, the known leader, and then the
 * replicas in round-robin order. If the replicas are unknown, all nodes are tried, starting at a
 * position that depends on the shard in order to spread the load. */
uint32_t gateway_router_pick(const struct gateway_router *router, uint32_t shard, uint32_t hint,
                             uint32_t attempt);

/* Returns the reachable replica with the shortest round-trip time, preferring the local node.
 * Returns GATEWAY_NODE_NONE if no replica is reachable. */
uint32_t gateway_router_nearest(const struct gateway_router *router, uint32_t shard);

/* Returns whether the shard's leader is known and reachable. */
bool gateway_router_has_leader(const struct gateway_router *router, uint32_t shard);

/* Returns the first shard that has a reachable leader, or 0 if there is no such shard. It is used
 * for requests that any shardhost can serve. */
uint32_t gateway_router_any_shard_with_leader(const struct gateway_router *router);

/* Returns true if a majority of the replicas are reachable or if the replicas are unknown. */
bool gateway_router_has_quorum(const struct gateway_router *router, uint32_t shard);

/* Returns the number of the node with the given ID, or GATEWAY_NODE_NONE. */
uint32_t gateway_router_find(const struct gateway_router *router, const char *node_id);

/* Returns an exclusive upper bound on the node numbers. Numbers below the bound may refer to free
 * slots. */
uint32_t gateway_router_node_count(const struct gateway_router *router);

/* These functions return a node or a route, which the router owns. The node or shard number must be
 * in range. */
const struct gateway_node *gateway_router_node(const struct gateway_router *router, uint32_t node);
const struct gateway_route *gateway_router_route(const struct gateway_router *router,
                                                 uint32_t shard);

/* Returns a counter that increases whenever the nodes or routes change. */
uint64_t gateway_router_generation(const struct gateway_router *router);
