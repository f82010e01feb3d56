#pragma once

/* Computes the health of every shard, and whether a set of nodes may stop, from the reports that
 * the shardhosts have reported. /health, the metrics, the log events and ok-to-stop all use this
 * one computation. It is pure: it performs no I/O, reads no clock and keeps no state.
 *
 * A replica is *following* if all of these hold:
 *   - Its leader sends it entries, and it is caught up (common/placement/caught_up.h).
 *   - Large probes pass in both directions between its host and the leader's host.
 *   - Its host has reported recently, without a condition that prevents replication.
 *   - It is not corrupt.
 *
 * Missing or stale reports never count in favor of a replica. README.md explains the design. */

#include "common/placement/placement.h"
#include "common/registry/health_reports.h"

/* Reports older than this are stale. While the gateway's links are congested, the limit is extended
 * by twice `congestion_us`, because two reports are needed to observe a follower's progress. */
#define HEALTH_STALE_US                    CAUGHT_UP_LAG_US

/* On a high-latency network, the staleness limit is also extended by this many round trips. */
#define HEALTH_STALE_ROUND_TRIPS           4

/* How long a leader's report remains valid after its host has stopped reporting the shard. During a
 * leadership transfer, neither the old nor the new leader reports the shard. The period is extended
 * by several round trips to allow for the transfer and the new leader's first report. */
#define HEALTH_LEADER_TRANSFER_US          (1500 * NK_US_PER_MS)
#define HEALTH_LEADER_TRANSFER_ROUND_TRIPS 4

enum shard_replication {
    /* No leader has reported recently. */
    SHARD_REPLICATION_UNREPORTED,
    SHARD_REPLICATION_UNDER_REPLICATED,
    SHARD_REPLICATION_HEALTHY,
};

/* Whether a shard keeps its quorum if certain nodes stop. */
enum shard_risk {
    SHARD_RISK_NONE,

    /* No leader has reported recently. */
    SHARD_RISK_NO_LEADER,

    /* The remaining voters that are following the leader do not form a quorum. */
    SHARD_RISK_NO_QUORUM,

    /* The remaining voters form a quorum, but no quorum has working links between all of its
     * members. */
    SHARD_RISK_LINK_DOWN,

    /* The quorum would be lost after a membership change that the leader may start at any time. */
    SHARD_RISK_MEMBERSHIP_CHANGE,
    SHARD_RISK_COUNT,
};

struct health_query {
    uint64_t now_us;

    /* If nonzero, reports, probes and replication progress from before this time are ignored. */
    uint64_t since_us;

    /* The nodes that are about to stop. All stores of these nodes are assumed to stop, including
     * stores that have been replaced. */
    const char *const *stopping;
    size_t stopping_count;
};

struct shard_health {
    enum shard_replication replication;

    /* The result of stopping the nodes in the query. */
    enum shard_risk risk;

    /* Set if the shard is under-replicated although it has a following replica on every node. Only
     * a new node can restore its redundancy. */
    bool awaits_nodes;
};

struct store_health {
    /* Whether the store has a recent report. */
    bool reporting;

    /* The number of replicas on this store that are and are not following their leader,
     * respectively. Shards without a leader are not counted. */
    uint32_t following;
    uint32_t not_following;

    /* The total number of entries by which the store's replicas lag behind their leaders. This
     * value is only informational, because health checks measure lag in time rather than in
     * entries. */
    uint64_t lag_entries;

    /* The number of shards that would be at risk if the store's node stopped as well. */
    uint32_t shards_at_risk;

    /* The number of other stores to which this store has no working link. Only stores that are in
     * service and have reported recently are counted. */
    uint32_t links_down;
};

/* Every count of shards includes the system shard. */
struct cluster_health {
    /* reports->total_shards + 1 entries. The last entry is the system shard. */
    struct shard_health *shards;

    /* One entry for each record of the registry, in the same order. */
    struct store_health *stores;
    size_t store_count;

    uint32_t healthy;
    uint32_t under_replicated;
    uint32_t unreported;

    /* The number of shards that have only one up-to-date replica. */
    uint32_t single_copy;

    /* The number of shards whose risk is not SHARD_RISK_NONE. The nodes in the query can be stopped
     * safely if and only if this number is 0. */
    uint32_t at_risk;

    /* The maximum number of shards that would be at risk if one more node stopped. */
    uint32_t at_risk_if_a_node_fails;

    /* The number of stores in service that have no recent report. */
    uint32_t absent_stores;
};

/* Computes the cluster's health from the stored reports. The caller must release the result with
 * cluster_health_deinit. If no registry has been received, every shard is considered unreported and
 * at risk. */
void cluster_health_evaluate(const struct nk_health_reports *reports,
                             const struct health_query *query, struct cluster_health *out_health);

/* Releases a result. A zeroed struct is also accepted. */
void cluster_health_deinit(struct cluster_health *health);
