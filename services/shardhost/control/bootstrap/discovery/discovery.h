#pragma once

/* Decides how a set of empty stores forms a single cluster. One store bootstraps the cluster, and
 * the others join it.
 *
 * The decision is a pure function of the known stores and the current time. The caller must persist
 * each decision before publishing it, and call the function again when its input changes. See
 * README.md for the protocol. */

#include "common/base/text.h"
#include "common/base/units.h"

/* How long a store listens for an existing cluster before it bootstraps a new one. The first
 * timeout applies to a single store, and the second to a group of empty stores. Members of an
 * existing cluster contact their seeds once per second. The second timeout is longer, because an
 * operator may legitimately replace all seed nodes of a large cluster. */
#define DISCOVERY_LISTEN_US       (1 * NK_US_PER_SEC)
#define DISCOVERY_GROUP_LISTEN_US (2 * NK_US_PER_SEC)

/* Describes a store, as registered by its shardhost, and the seeds of its node. */
struct discovery_store {
    /* The store ID, which is never 0. */
    uint64_t id;
    const char *node_id;
    bool alive;

    /* The number of shards in the store's configuration. */
    uint32_t total_shards;

    /* A hash of the settings on which all bootstrapping stores must agree. */
    uint64_t settings_hash;

    /* All zero if the store does not belong to a cluster yet. */
    uint8_t cluster_id[16];

    /* The ID of the store whose cluster this store has committed to join, or 0. That store always
     * precedes this store in the ordering of stores (see discovery.c). */
    uint64_t promised_to;

    /* Whether the node's gossip process has reported the next three fields. */
    bool seeds_known;

    /* The IDs of the stores at the node's seed addresses. */
    const uint64_t *seeds;
    size_t seed_count;

    /* A human-readable list of the seeds at which no store is known, or "". */
    const char *seeds_missing;
};

struct discovery_options {
    /* Whether cluster.seed_nodes is set. */
    bool has_seeds;

    /* The value of cluster.bootstrap_expect. If it is 0, the stores at all seeds are expected. */
    uint32_t bootstrap_expect;
    uint64_t listening_since_us;

    /* The maximum time that the first packet from a distant node can take to arrive. It is added to
     * the listening period. */
    uint64_t first_contact_us;

    /* Set if an existing cluster has contacted a gossip process, but that process has not received
     * the cluster's store list yet. */
    bool fetching_cluster;

    /* The cluster of the gossip process with which the store is registered, or all zeros. That
     * process is on the same node, or was found through the seeds. */
    uint8_t gossip_cluster_id[16];
};

enum discovery_action {
    /* Wait until the input changes or `until_us` is reached. */
    DISCOVERY_WAIT,
    /* Commit to joining the cluster that `store` will belong to, and to never bootstrapping a
     * cluster. */
    DISCOVERY_PROMISE,
    /* Bootstrap a new cluster. */
    DISCOVERY_BOOTSTRAP,
    /* Join the cluster of `store`. */
    DISCOVERY_JOIN,
};

struct discovery_decision {
    enum discovery_action action;

    /* Points into `stores`, or is NULL if the action does not refer to a store. */
    const struct discovery_store *store;

    /* UINT64_MAX if there is no timeout. */
    uint64_t until_us;
};

/* Returns the next action for the local store. stores[0] must be the persisted state of the local
 * store, which must not belong to a cluster yet. The other elements come from gossip. They may
 * contain arbitrary values without causing a crash, but incorrect values can cause two clusters to
 * be bootstrapped. */
struct discovery_decision discovery_decide(const struct discovery_options *options,
                                           const struct discovery_store *stores, size_t count,
                                           uint64_t now_us);

/* Lists stores[0], followed by the stores that have directly or transitively promised to join it.
 * Returns the number of IDs written. */
size_t discovery_followers(const struct discovery_store *stores, size_t count, uint64_t *out_stores,
                           size_t capacity);

/* Appends a human-readable explanation of why the store is waiting. */
void discovery_explain(const struct discovery_options *options,
                       const struct discovery_store *stores, size_t count, struct nk_text *out);
