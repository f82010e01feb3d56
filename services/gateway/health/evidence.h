#pragma once

/* The evidence from which a gateway computes the cluster's health: the newest registry, the last
 * report of each shardhost, and the last report of each shard's leader.
 *
 * This module validates and stores reports; cluster_health.h interprets them. It performs no I/O.
 * Every time is a lower bound on the gateway's monotonic clock, in microseconds, so evidence is
 * never older than its timestamp. A time of 0 means that there is no evidence. Callers may read
 * the structs, but only these functions modify them. */

#include "common/cluster/cluster_registry.h"
#include "proto/norikv/internal/v1/shard.pb-c.h"

/* The largest number of members of a group, including both halves of a joint configuration. */
#define EVIDENCE_MEMBERS_MAX   ((size_t)16)

/* The position of a store that the registry does not list. */
#define EVIDENCE_UNKNOWN_STORE UINT16_MAX

#define EVIDENCE_FLAG(name)    ((uint8_t)NORIKV__INTERNAL__V1__MEMBER_FLAG__MEMBER_FLAG_##name)

struct evidence_link {
    uint64_t store;

    /* When the last successful probe of the link started. */
    uint64_t probed_us;

    /* How long the link has recently delayed the entries that the host sends. */
    uint64_t delay_us;
};

struct evidence_host {
    char node_id[NK_NODE_ID_BYTES_MAX + 1];
    uint64_t store;
    uint64_t reported_us;

    /* A set of conditions (node_condition.h). */
    uint32_t conditions;

    /* The working links to other stores. */
    struct evidence_link *links;
    size_t link_count;

    /* The shards whose replica on this host is corrupt, in ascending order. */
    uint32_t *corrupt_shards;
    size_t corrupt_count;
};

struct evidence_member {
    /* The position of the store in the registry, or EVIDENCE_UNKNOWN_STORE. */
    uint16_t store;

    /* A set of EVIDENCE_FLAG values. */
    uint8_t flags;

    /* The number of the leader's entries that the member was not known to have persisted. */
    uint64_t lag_entries;

    /* The last index that the member is known to have persisted. A new leader reports 0 for a
     * member that has not responded to it, so the previous value is retained in that case. */
    uint64_t match_index;

    /* The member has persisted every entry that the leader had at this time. */
    uint64_t caught_up_us;

    /* A member under load is never exactly caught up. When it reaches `target_index`, which was the
     * end of the leader's log at `target_us`, that time becomes `caught_up_us`. */
    uint64_t target_index;
    uint64_t target_us;
};

struct evidence_shard {
    uint64_t term;
    uint64_t reported_us;

    /* The position of the leader's store in the registry. */
    uint16_t leader;
    uint8_t member_count;
    struct evidence_member *members;
};

struct evidence {
    uint32_t total_shards;

    /* The longest round-trip time between the gateway and a shardhost. The owner updates it. */
    uint64_t round_trip_us;

    /* The allowance for a congested link (rpc_client.h). The owner updates it. */
    uint64_t congestion_us;

    /* A summary of the newest version that any host has reported. It has no stores until then. */
    struct nk_cluster_registry registry;
    struct evidence_host *hosts;
    size_t host_count;
    size_t host_capacity;

    /* total_shards + 1 entries. The last entry is the system shard. */
    struct evidence_shard *shards;
};

void evidence_init(struct evidence *evidence, uint32_t total_shards);
void evidence_deinit(struct evidence *evidence);

/* Stores an untrusted report from the shardhost of a node, copying everything that it needs.
 * Returns false, and changes nothing, if the report is malformed. */
NK_MUST_CHECK bool evidence_add_report(struct evidence *evidence, const char *node_id,
                                       const Norikv__Internal__V1__ReplicationReport *report,
                                       uint64_t now_us);

/* Discards the report of a node, if any, because its shardhost no longer responds. */
void evidence_forget_host(struct evidence *evidence, const char *node_id);

/* Returns the last report of a node, or NULL. It is valid until the evidence changes. */
const struct evidence_host *evidence_find_host(const struct evidence *evidence,
                                               const char *node_id);
