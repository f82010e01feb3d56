#pragma once

/* The health of one process.  Its loop writes, any thread reads; neither waits for the other, for
 * the disk or for the network.
 *
 * Threads: every field of a shard row and every number is an atomic of its own; the list of nodes
 * is an immutable block whose pointer is swapped and shared under a spin flag. */

#include "common/base/buf.h"
#include "common/env/clock.h"

#include <stdatomic.h>

enum nk_health_status {
    NK_HEALTHY = 0,
    NK_DEGRADED = 1,
    NK_UNHEALTHY = 2,
};

enum nk_shard_health {
    NK_SHARD_UNUSED = 0, /* not active: not listed */
    NK_SHARD_HEALTHY = 1,
    NK_SHARD_DEGRADED = 2,
    NK_SHARD_UNAVAILABLE = 3,
};

struct nk_health_row {
    _Atomic int status; /* enum nk_shard_health */
    _Atomic bool is_leader;
    _Atomic uint64_t raft_term;
    _Atomic uint64_t commit_index;
    _Atomic uint64_t last_applied;
};

#define NK_HEALTH_TROUBLE_BYTES ((size_t)128)

struct nk_health_node {
    char id[65];
    char addr[256];
    char role[16]; /* leader, follower, suspect, failed */

    bool described;                        /* the next three are known */
    uint32_t sync_us;                      /* how long its log needs for a sync, on average */
    char trouble[NK_HEALTH_TROUBLE_BYTES]; /* why other nodes should lead; "": nothing */
    char damaged[NK_HEALTH_TROUBLE_BYTES]; /* shards whose only copy is there and damaged */

    /* A set of conditions (node_condition.h). Valid if `described` is set. */
    uint32_t conditions;

    /* Whether the cluster registry lists the node. The remaining fields are valid only if it does.
     * They have the meanings of struct store_health in services/gateway/health/cluster_health.h. */
    bool registered;
    bool reporting;
    uint32_t replicas_following;
    uint32_t replicas_not_following;
    uint32_t shards_at_risk;
    uint32_t links_down;

    /* Whether the node has a new store while shards may still depend on its previous one. */
    bool previous_store_needed;
};

#define NK_HEALTH_LISTED_SHARDS_MAX ((size_t)16)

/* The replication state of the cluster. Every count of shards includes the system shard. */
struct nk_health_replication {
    /* Each shard is in exactly one of these states. */
    uint32_t healthy;
    uint32_t under_replicated;
    uint32_t unavailable;
    uint32_t unknown;

    uint32_t single_copy;
    uint32_t at_risk_if_a_node_fails;

    /* The first unavailable shards. The system shard has the number total_shards. */
    uint32_t first_unavailable[NK_HEALTH_LISTED_SHARDS_MAX];
};

#define NK_HEALTH_NODES_MAX ((size_t)256)

struct nk_health;

/* `role` and `node_id` are copied.  It begins as not ready and unhealthy ("starting"). */
void nk_health_open(const struct nk_clock *clock, const char *role, const char *node_id,
                    uint32_t total_shards, struct nk_health **out_health);
void nk_health_close(struct nk_health **health);

/* ---- The loop writes ---- */

void nk_health_beat(struct nk_health *health); /* the loop is alive; at least once a second */

/* `reason` is one short word-with-dashes for people, a constant of the program that is borrowed for
 * ever: "starting", "no-gossip", "". */
void nk_health_set(struct nk_health *health, enum nk_health_status status, const char *reason);
void nk_health_set_ready(struct nk_health *health, bool ready, const char *reason);

/* From now on it is not ready ("stopping"), whatever nk_health_set_ready says. */
void nk_health_leave(struct nk_health *health);

/* What /readyz adds to the reason, for people; "": nothing.  Copied. */
void nk_health_explain(struct nk_health *health, const char *text);

/* Records whether remote seeds are unreachable because rpc_addr is a loopback address. That is then
 * reported instead of any other reason for not being ready, because it causes those reasons. */
void nk_health_set_loopback_only(struct nk_health *health, bool loopback_only);

/* Gateway only: whether shard 0 answered lately; others leave it alone. */
void nk_health_set_shard0(struct nk_health *health, bool answers);

struct nk_health_row *nk_health_row(struct nk_health *health, uint32_t shard);  /* < total_shards */
void nk_health_set_cluster_version(struct nk_health *health, uint32_t version); /* version.h */
void nk_health_set_nodes(struct nk_health *health, const struct nk_health_node *nodes,
                         size_t count);

/* Publishes a copy as the `replication` object of /health. Only gateways have one. */
void nk_health_set_replication(struct nk_health *health,
                               const struct nk_health_replication *replication);

/* ---- Any thread reads ---- */

bool nk_health_quick(struct nk_health *health); /* /health/quick */

/* *out_reason: the check that fails, "" if none does. */
bool nk_health_live(struct nk_health *health, const char **out_reason);  /* /healthz */
bool nk_health_ready(struct nk_health *health, const char **out_reason); /* /readyz */
void nk_health_explanation(struct nk_health *health, struct nk_buf *out);
enum nk_health_status nk_health_status(struct nk_health *health);

/* The JSON of /health (deploy/README.md), appended to `out`. */
void nk_health_json(struct nk_health *health, struct nk_buf *out);
