#pragma once

/* How stores without a cluster become one cluster, as a function: (what is known of all stores,
 * time) -> what this store does next.  One store founds the cluster, the others join it.
 *
 * No I/O, clock or thread.  The host makes each decision durable before it tells other nodes, and
 * asks again when something has changed.  README.md has the rules. */

#include "common/base/text.h"
#include "common/base/units.h"

/* How long a store listens for an existing cluster before it bootstraps one, alone or with other
 * empty stores. Members contact their seeds once per second. The second limit is higher, because
 * replacing all seeds of a large cluster is a legitimate operation. */
#define DISCOVERY_LISTEN_US       (1 * NK_US_PER_SEC)
#define DISCOVERY_GROUP_LISTEN_US (2 * NK_US_PER_SEC)

/* A store as its shardhost has registered it, and the seeds of its node. */
struct discovery_store {
    uint64_t id; /* never 0 */
    const char *node_id;
    bool alive;
    uint32_t total_shards;  /* as configured there */
    uint64_t settings_hash; /* of all configured settings on which the founders must agree */
    uint8_t cluster_id[16]; /* zero: it belongs to no cluster yet */
    uint64_t promised_to;   /* 0: none; it joins the cluster of that store, which is lower */

    bool seeds_known;      /* the gossip process of its node has told the next three */
    const uint64_t *seeds; /* the stores at the seeds of its node */
    size_t seed_count;
    const char *seeds_missing; /* the seeds at which no store is known, for people; "": none */
};

struct discovery_options {
    bool has_seeds;            /* cluster.seed_nodes is not empty */
    uint32_t bootstrap_expect; /* cluster.bootstrap_expect; 0: the stores at all seeds */
    uint64_t listening_since_us;

    /* The time that the first packet of a distant node can take. It extends the listening
     * period. */
    uint64_t first_contact_us;

    /* Set while gossip has been contacted by a cluster whose stores it does not know yet. */
    bool fetching_cluster;
};

enum discovery_action {
    DISCOVERY_WAIT,      /* until something changes, or until `until_us` */
    DISCOVERY_PROMISE,   /* to join the cluster of `store`, and never to found one */
    DISCOVERY_BOOTSTRAP, /* a new cluster */
    DISCOVERY_JOIN,      /* the cluster of `store` */
};

struct discovery_decision {
    enum discovery_action action;
    const struct discovery_store *store; /* of `stores`; NULL: the action has none */
    uint64_t until_us;                   /* UINT64_MAX: not by time */
};

/* stores[0] is this one, as it is durable here; it belongs to no cluster.  The others are as their
 * registrations say: anything may be wrong with them, but then there may be two clusters. */
struct discovery_decision discovery_decide(const struct discovery_options *options,
                                           const struct discovery_store *stores, size_t count,
                                           uint64_t now_us);

/* The stores that have promised themselves to stores[0], directly or through others, and itself
 * first.  Returns how many were written. */
size_t discovery_followers(const struct discovery_store *stores, size_t count, uint64_t *out_stores,
                           size_t capacity);

/* Adds for people what a store waits for that does not know what else to do. */
void discovery_explain(const struct discovery_options *options,
                       const struct discovery_store *stores, size_t count, struct nk_text *out);

/* Adds the id as it is written in logs: 32 digits. */
void discovery_add_cluster(const uint8_t cluster_id[16], struct nk_text *out);
