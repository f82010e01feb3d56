#pragma once

/* Who serves a key.  The cluster's state says which shardhosts and replicas there are; the
 * shardhosts themselves say who leads.  Pure: the same news give the same answers.  Loop thread
 * only. */

#include "common/base/map.h"
#include "common/service/cluster.h"

#define GATEWAY_NODE_NONE UINT32_MAX
#define GATEWAY_ROLE      "gateway"
#define GATEWAY_SHARDHOST "shardhost"

/* One shardhost.  Its number (place in `nodes`) stays the same while the cluster lists it or it is
 * heard, and until one update after. */
struct gateway_node {
    char node_id[65]; /* "": the place is free */
    char bus_address[256];
    char rpc_address[256];      /* of the gateway of the same node: the leader hint; "" none */
    enum nk_member_state state; /* what gossip says: for people, not for routing */
    bool listed;
    bool heard;             /* it can be asked */
    uint64_t round_trip_us; /* 0: not measured yet, or our own node */
};

struct gateway_route {
    uint64_t term;   /* the highest in which a shardhost said that it leads */
    uint32_t leader; /* GATEWAY_NODE_NONE: none known */
    uint32_t replicas[NK_CLUSTER_REPLICAS_MAX];
    uint32_t replica_count; /* 0: not known to be in use */
};

struct gateway_router {
    const char *node_id;        /* our own; borrowed */
    struct gateway_node *nodes; /* NK_MEMBERS_MAX places */
    size_t node_count;          /* places ever used */
    struct nk_map places;       /* node_id -> struct gateway_node */
    uint32_t *homes;            /* numbers of the listed nodes, ordered by node_id */
    size_t home_count;
    struct gateway_route *routes; /* by shard */
    uint32_t total_shards;
    uint64_t generation; /* grows with each change */

    /* The cluster is being upgraded from 0.5, so shards that were never used have no group yet. */
    bool upgrading;

    /* The cluster version allows requests to be relayed. */
    bool may_relay;
};

void gateway_router_init(struct gateway_router *router, const char *node_id, uint32_t total_shards);
void gateway_router_deinit(struct gateway_router *router);

/* Takes the cluster's state over; copies what it needs. */
void gateway_router_update(struct gateway_router *router, const struct nk_cluster *cluster);

/* The shardhost is heard from now on, or is not. */
void gateway_router_set_reachable(struct gateway_router *router, uint32_t node, bool heard);

/* The shardhost says in which term it leads `shard` (any number); 0: it does not lead it. */
void gateway_router_set_leader(struct gateway_router *router, uint32_t node, uint32_t shard,
                               uint64_t term);

/* What the shardhost said so far about leading counts no more. */
void gateway_router_clear_leaders(struct gateway_router *router, uint32_t node);

/* A request and its answer took that long. */
void gateway_router_record_round_trip(struct gateway_router *router, uint32_t node,
                                      uint64_t round_trip_us);

/* The node to ask for `shard` at this attempt (0 the first): `hint` if it can be asked, else the
 * leader, else the replicas in turn, else, for a shard without known replicas, the nodes in turn
 * from one that depends on the shard, so that the attempts spread.  GATEWAY_NODE_NONE: none. */
uint32_t gateway_router_pick(const struct gateway_router *router, uint32_t shard, uint32_t hint,
                             uint32_t attempt);

/* The nearest node with a replica, for reads that any replica may answer: our own, else the one
 * with the shortest round trip.  GATEWAY_NODE_NONE: none can be asked. */
uint32_t gateway_router_nearest(const struct gateway_router *router, uint32_t shard);

/* Whether a node that can be asked is known to lead `shard`. */
bool gateway_router_has_leader(const struct gateway_router *router, uint32_t shard);

/* A shard that has a leader, for requests that any shardhost takes; 0: none has. */
uint32_t gateway_router_any_shard_with_leader(const struct gateway_router *router);

/* Whether a majority of the replicas can be asked, or it is not known where they are. */
bool gateway_router_has_quorum(const struct gateway_router *router, uint32_t shard);

/* Number of a node with this id; GATEWAY_NODE_NONE if there is none. */
uint32_t gateway_router_find(const struct gateway_router *router, const char *node_id);
