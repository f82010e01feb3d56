#pragma once

/* What this gateway tells about its health: the rows and nodes of /health from the cluster's state
 * and the router, /health/quick from the probe of shard 0.
 *
 * Ready: a shardhost is heard (README.md, D4).  Gossip may be gone: reads and writes go on without
 * it, so that is only a degradation.  Loop thread only. */

#include "common/service/health.h"
#include "services/gateway/router.h"

/* What shardhosts say of themselves: true if it is so for any of them. */
struct gateway_troubles {
    bool disk_full;
    bool disk_stalled;
    bool restoring;
};

struct gateway_report {
    struct nk_health *health;
    const char *node_id; /* our own; borrowed */
    uint32_t total_shards;
    size_t heard;     /* shardhosts that can be asked */
    bool whole;       /* every node is alive and heard, and every shard in use has its leader */
    bool leaderless;  /* shards are in use, and none has a leader */
    bool port_silent; /* the gRPC port does not answer */
    bool no_users;    /* the list of users is not known, or too old */
    bool registered;
    bool stopping;
    bool changed; /* since the last show */
    struct gateway_troubles troubles;
    struct gateway_troubles troubles_again; /* since the last question */
    struct nk_health_node nodes[NK_HEALTH_NODES_MAX];
    size_t node_count;
};

void gateway_report_init(struct gateway_report *report, struct nk_health *health,
                         const char *node_id, uint32_t total_shards);
void gateway_report_follow(struct gateway_report *report, const struct nk_cluster *cluster,
                           const struct gateway_router *router);

/* The shardhosts are about to be asked for their ShardPositions once more. */
void gateway_report_ask(struct gateway_report *report);

/* Shows where the logs are, whether a disk is full or hangs, and how the node is, from the packed
 * ShardPositions of its shardhost.  False: it is none. */
bool gateway_report_positions(struct gateway_report *report, const char *node_id,
                              struct nk_bytes message);

void gateway_report_port(struct gateway_report *report, bool answers); /* the gRPC port */
void gateway_report_users(struct gateway_report *report, bool current);
void gateway_report_stop(struct gateway_report *report);

/* Publishes what changed; every tick. */
void gateway_report_show(struct gateway_report *report, bool registered);
