#pragma once

/* The parsed /health document of a gateway. Only this module calls Jansson. */

#include "common/service/health.h"

#define CTL_CONDITIONS_MAX ((size_t)32)

struct ctl_health_node {
    const char *id;

    /* Whether the gateway has a description from the node's shardhost. If not, the next fields are
     * zero or empty. `degraded_reason` and `corrupt_shards` are text for display only. */
    bool described;
    uint64_t sync_us;
    const char *degraded_reason;
    const char *corrupt_shards;
    const char *conditions[CTL_CONDITIONS_MAX];
    size_t condition_count;

    /* Whether the cluster registry lists the node. If not, the next fields are zero. */
    bool registered;
    bool reporting;
    uint32_t replicas_following;
    uint32_t replicas_not_following;
    uint32_t shards_at_risk;
    uint32_t links_down;
    bool previous_store_needed;
};

/* No string is NULL. The strings are valid until ctl_health_deinit. */
struct ctl_health {
    /* "healthy", "degraded" or "unhealthy", or "unknown" if there is no valid document. */
    const char *status;
    const char *reason;
    const char *cluster_version;
    uint32_t total_shards;
    uint32_t active_shards;

    /* A 0.5.0 gateway does not report the replication state. */
    bool has_replication;
    struct nk_health_replication replication;

    struct ctl_health_node *nodes;
    size_t node_count;

    /* Private to health_page.c. */
    const char **shard_statuses;
    void *document;
};

/* Parses untrusted bytes. Anything that is missing or malformed is treated as unknown. The caller
 * must release the result with ctl_health_deinit. */
void ctl_health_parse(struct nk_bytes page, struct ctl_health *out_health);
void ctl_health_deinit(struct ctl_health *health);

/* Returns the entry of a node, or an entry without any information if there is none. */
const struct ctl_health_node *ctl_health_node(const struct ctl_health *health, const char *node_id);

/* Returns "healthy", "degraded" or "unavailable", or "-" if the shard is not listed. */
const char *ctl_health_shard_status(const struct ctl_health *health, uint32_t shard);
