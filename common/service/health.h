#pragma once

/* The health state of a process. The event loop thread writes it, and any thread may read it. No
 * operation blocks on another thread's work or on I/O.
 *
 * Scalars and the fields of shard rows are individual atomics. The node list is an immutable block
 * that is replaced atomically (see shared_bytes.h). */

#include "common/base/buf.h"
#include "common/env/clock.h"
#include "common/service/shard_condition.h"

#include <stdatomic.h>

enum nk_health_status {
    NK_HEALTHY = 0,
    NK_DEGRADED = 1,
    NK_UNHEALTHY = 2,
};

enum nk_shard_health {
    /* The shard is inactive and is omitted from /health. */
    NK_SHARD_UNUSED = 0,
    NK_SHARD_HEALTHY = 1,
    NK_SHARD_DEGRADED = 2,
    NK_SHARD_UNAVAILABLE = 3,
};

struct nk_health_row {
    /* An enum nk_shard_health value. */
    _Atomic int status;

    /* An enum nk_shard_condition value. Only gateways set it. */
    _Atomic int condition;
    _Atomic bool is_leader;
    _Atomic uint64_t raft_term;
    _Atomic uint64_t commit_index;
    _Atomic uint64_t last_applied;

    /* The size of one replica's tables and memtables. */
    _Atomic uint64_t data_bytes;
};

#define NK_HEALTH_DETAIL_BYTES ((size_t)128)

struct nk_health_node {
    char id[65];
    char addr[256];

    /* The address of the node's own gateway if the node or that gateway is not up, because `addr`
     * may belong to another gateway. It is otherwise empty, and also if the gateway is unknown. */
    char own_addr[256];

    /* One of "leader", "follower", "suspect" or "failed". */
    char role[16];

    /* Whether the node has reported the following details. */
    bool has_details;

    /* The average latency of a log sync on the node. */
    uint32_t sync_us;

    /* The free space on the data directory's file system. */
    uint64_t disk_free_bytes;

    /* Why the node is degraded and should not lead shards, or an empty string. */
    char degraded_reason[NK_HEALTH_DETAIL_BYTES];

    /* A set of conditions (node_condition.h). Valid if `has_details` is set. */
    uint32_t conditions;

    /* The estimated total size of the data shards that the node leads. */
    struct {
        uint64_t keys;
        uint64_t bytes;
    } leader_size;

    /* Whether the node is listed in the cluster registry. The remaining fields are valid only if
     * this is true. They are documented in struct store_health in
     * services/gateway/health/cluster_health.h. */
    bool registered;
    bool reporting;
    uint32_t replicas_following;
    uint32_t replicas_not_following;
    uint32_t shards_at_risk;
    uint32_t links_down;
    uint64_t lag_entries;

    /* True if the node's store has been replaced, but some shards may still depend on the previous
     * store. */
    bool previous_store_needed;
};

#define NK_HEALTH_LISTED_SHARDS_MAX ((size_t)16)

/* The replication state of the cluster. All shard counts include the system shard. */
struct nk_health_replication {
    /* Each shard is in exactly one of these states. */
    uint32_t healthy;
    uint32_t under_replicated;
    uint32_t unavailable;
    uint32_t unknown;

    uint32_t single_copy;
    uint32_t at_risk_if_a_node_fails;

    /* The number of shards in each condition, according to the last report of their leaders. */
    uint32_t conditions[NK_SHARD_CONDITION_COUNT];

    /* The results of nk_cluster_registry_missing_nodes and nk_cluster_registry_missing_zones. */
    uint32_t missing_nodes;
    uint32_t nodes_without_zone;

    /* The IDs of the first unavailable shards. The system shard's ID is total_shards. */
    uint32_t first_unavailable[NK_HEALTH_LISTED_SHARDS_MAX];
};

#define NK_HEALTH_NODES_MAX ((size_t)256)

struct nk_health;

/* Creates the health state, initially unhealthy and not ready with the reason "starting". `role`
 * and `node_id` are copied. */
void nk_health_open(const struct nk_clock *clock, const char *role, const char *node_id,
                    uint32_t total_shards, struct nk_health **out_health);
void nk_health_close(struct nk_health **health);

/* ---- Updates (event loop thread) ---- */

/* Records an event loop heartbeat. Call it at least once a second. */
void nk_health_heartbeat(struct nk_health *health);

/* Reports the process as starting until the next heartbeat, however long the event loop blocks. */
void nk_health_clear_heartbeat(struct nk_health *health);

/* Sets the status. `reason` must be a static string holding a short code, such as "starting" or
 * "no-gossip", or an empty string. */
void nk_health_set(struct nk_health *health, enum nk_health_status status, const char *reason);
void nk_health_set_ready(struct nk_health *health, bool ready, const char *reason);

/* Stores and returns the Unix times, in seconds, at which the process's certificate and its client
 * CA expire. A time is 0 unless it has passed or is close (see struct nk_tls_expirations). */
void nk_health_set_expirations(struct nk_health *health, uint64_t certificate_s,
                               uint64_t client_ca_s);
uint64_t nk_health_certificate_expires_s(const struct nk_health *health);
uint64_t nk_health_client_ca_expires_s(const struct nk_health *health);

/* Permanently marks the process as not ready with the reason "stopping", overriding
 * nk_health_set_ready. */
void nk_health_leave(struct nk_health *health);

/* Sets the human-readable detail that /readyz appends to the reason, and that /health reports as
 * `detail`. `text` is copied and may be empty. */
void nk_health_explain(struct nk_health *health, const char *text);

/* Records whether remote seeds are unreachable because rpc_addr is a loopback address. This
 * condition takes precedence over the other reasons for not being ready, because it is their root
 * cause. */
void nk_health_set_loopback_only(struct nk_health *health, bool loopback_only);

/* Records whether shard 0 has responded recently. Only gateways call it. */
void nk_health_set_shard0(struct nk_health *health, bool responsive);

/* Returns the row of a shard. `shard` must be less than total_shards. */
struct nk_health_row *nk_health_row(struct nk_health *health, uint32_t shard);

/* Sets the cluster version, which is not reported if it is 0. */
void nk_health_set_cluster_version(struct nk_health *health, uint32_t version);

/* Sets whether an operator holds the cluster version. Only a hold is reported. */
void nk_health_set_cluster_version_held(struct nk_health *health, bool held);
void nk_health_set_nodes(struct nk_health *health, const struct nk_health_node *nodes,
                         size_t count);

/* Publishes a copy of `replication`, which /health reports in its "replication" object. Only
 * gateways call this function. */
void nk_health_set_replication(struct nk_health *health,
                               const struct nk_health_replication *replication);

/* ---- Queries (any thread) ---- */

/* Returns the result for /health/quick. */
bool nk_health_quick(struct nk_health *health);

/* Return the results for /healthz and /readyz, respectively. *out_reason is set to the failing
 * check, or to an empty string on success. */
bool nk_health_live(struct nk_health *health, const char **out_reason);
bool nk_health_ready(struct nk_health *health, const char **out_reason);
void nk_health_explanation(struct nk_health *health, struct nk_buf *out);
enum nk_health_status nk_health_status(struct nk_health *health);

/* Returns "healthy", "degraded" or "unhealthy". */
const char *nk_health_status_name(enum nk_health_status status);

/* Returns the reason for the status as a static string, which is empty if the status is healthy. */
const char *nk_health_reason(struct nk_health *health);

/* Writes the "nodes" array that /health and /meta/cluster share. */
struct nk_json;
void nk_health_write_nodes(struct nk_json *json, const struct nk_health_node *nodes, size_t count);

/* Appends the JSON body of /health. */
void nk_health_json(struct nk_health *health, struct nk_buf *out);
