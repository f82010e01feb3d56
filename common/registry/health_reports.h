#pragma once

/* Validates and stores the shardhosts' replication reports: the newest registry, the last report
 * from each shardhost, and the last report from each shard's leader. Gateways derive the cluster's
 * health from these reports, and the admin process plans replica moves with them. The module
 * performs no I/O and is not thread-safe.
 *
 * Timestamps are in microseconds on the caller's monotonic clock. Each timestamp is a lower bound,
 * so the information is never older than its timestamp indicates. A timestamp of 0 means that
 * nothing has been reported. Callers may read the structs but must not modify them. */

#include "common/registry/cluster_registry.h"
#include "common/service/shard_condition.h"
#include "proto/norikv/internal/v1/shard.pb-c.h"

/* The maximum number of members in a Raft group, including both halves of a joint configuration. */
#define NK_REPORTED_MEMBERS_MAX   ((size_t)16)

/* The index used for a store that is not in the registry. */
#define NK_REPORTED_UNKNOWN_STORE UINT16_MAX

#define NK_REPORTED_FLAG(name)    ((uint8_t)NORIKV__INTERNAL__V1__MEMBER_FLAG__MEMBER_FLAG_##name)

struct nk_reported_link {
    uint64_t store;

    /* When the last successful probe of the link started. */
    uint64_t probed_us;

    /* The recently measured delay of log entries that the host sends over this link. */
    uint64_t delay_us;
};

struct nk_reported_host {
    char node_id[NK_NODE_ID_BYTES_MAX + 1];
    uint64_t store;
    uint64_t reported_us;

    /* A set of conditions (node_condition.h). */
    uint32_t conditions;
    bool disk_reclaiming;

    /* The working links to other stores. */
    struct nk_reported_link *links;
    size_t link_count;

    /* The shards whose replica on this host is corrupt, in ascending order. */
    uint32_t *corrupt_shards;
    size_t corrupt_count;

    /* ReplicationReport.problems, which has not been validated. */
    struct nk_buf problems;

    /* The `shards_hash` of the last complete report, the time of that report, and the shards that
     * it lists. The hash is 0 if the next report must be complete. */
    uint64_t shards_hash;
    uint64_t complete_us;
    uint32_t *led_shards;
    size_t led_count;

    /* These values are 0 unless the report had a PlacementReport. */
    uint64_t data_limit_bytes;
    uint64_t repair_limit_bytes;
    uint64_t data_bytes;
    bool postpones_moves;

    /* The stores to which the host's copies have recently stalled. */
    uint64_t *avoided_stores;
    size_t avoided_count;
};

struct nk_reported_member {
    /* The position of the store in the registry, or NK_REPORTED_UNKNOWN_STORE. */
    uint16_t store;

    /* A set of NK_REPORTED_FLAG values. */
    uint8_t flags;

    /* The number of the leader's entries that the member was not known to have applied. */
    uint64_t lag_entries;

    /* The last index that the member is known to have applied. A new leader reports 0 for a
     * member that has not responded to it, so the previous value is retained in that case. */
    uint64_t match_index;

    /* The member has applied every entry that the leader had at this time. */
    uint64_t caught_up_us;

    /* Under load, a member is always slightly behind the leader, so its progress is measured
     * against a target. `target_index` is the leader's last log index at time `target_us`. When the
     * member reaches that index, `caught_up_us` is set to `target_us`. */
    uint64_t target_index;
    uint64_t target_us;
};

struct nk_reported_shard {
    uint64_t term;
    uint64_t reported_us;
    enum nk_shard_condition condition;

    /* The time of the first report of the current configuration. A member whose `caught_up_us` is
     * earlier may not have persisted that configuration. */
    uint64_t configured_us;

    /* The position of the leader's store in the registry. */
    uint16_t leader;
    uint8_t member_count;
    struct nk_reported_member *members;

    /* These values are 0 unless the report had a PlacementReport. */
    uint64_t configuration_id;
    uint64_t size_bytes;
    bool postponed;
    bool diverged;

    /* The position in `members`, counting from 1, of the member that a learner is to replace. */
    uint32_t leaving_member;
};

struct nk_health_reports {
    uint32_t total_shards;

    /* The longest round-trip time between the caller and a shardhost. The caller keeps this field
     * up to date. */
    uint64_t round_trip_us;

    /* The extra time added to timeouts while links are congested (see rpc_client.h). The caller
     * keeps this field up to date. */
    uint64_t congestion_us;

    /* A summary of the newest registry that any host has reported. It is empty until the first
     * registry is received. */
    struct nk_cluster_registry registry;
    struct nk_reported_host *hosts;
    size_t host_count;
    size_t host_capacity;

    /* total_shards + 1 entries. The last entry is the system shard. */
    struct nk_reported_shard *shards;
};

void nk_health_reports_init(struct nk_health_reports *reports, uint32_t total_shards);
void nk_health_reports_deinit(struct nk_health_reports *reports);

/* Stores an untrusted report from the shardhost of a node, copying everything that it needs.
 * Returns false, and changes nothing, if the report is malformed. A report that omits its unchanged
 * shards renews the shards of the last complete report, or is ignored if that one is missing. */
[[nodiscard]] bool nk_health_reports_add(struct nk_health_reports *reports, const char *node_id,
                                         const Norikv__Internal__V1__ReplicationReport *report,
                                         uint64_t now_us);

/* Returns the value of ReportRequest.known_shards_hash for the next request to a node. */
uint64_t nk_health_reports_known_hash(const struct nk_health_reports *reports, const char *node_id,
                                      uint64_t now_us);

/* Discards a node's report, if any. Called when the node's shardhost stops responding. */
void nk_health_reports_forget_host(struct nk_health_reports *reports, const char *node_id);

/* Returns the host's link to a store, or NULL if the host has not reported it as working. */
const struct nk_reported_link *nk_reported_host_link(const struct nk_reported_host *host,
                                                     uint64_t store);

/* Returns the last report from a node, or NULL. The pointer is valid until `reports` is
 * modified. */
const struct nk_reported_host *nk_health_reports_find_host(const struct nk_health_reports *reports,
                                                           const char *node_id);
