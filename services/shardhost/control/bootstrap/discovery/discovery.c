/* Stores are ordered by node_id. Each store may make one promise, which is a durable commitment to
 * join the cluster of a store that precedes it in this order (a lower store). The promises
 * therefore form trees, each rooted at its lowest store. A root bootstraps a cluster when its tree
 * is complete, which means that every seed of every store in the tree refers to a store in the same
 * tree.
 *
 * Stores that are connected through their seeds cannot bootstrap two clusters. Two roots would have
 * disjoint trees, because each store is in exactly one tree. Since no seed points out of a complete
 * tree, no seed could connect the two trees. */

#include "common/base/alloc.h"
#include "common/base/hex.h"
#include "services/shardhost/control/bootstrap/discovery/discovery.h"

#include <string.h>

static const uint8_t no_cluster[16];

static bool is_new(const struct discovery_store *store)
{
    return memcmp(store->cluster_id, no_cluster, sizeof no_cluster) == 0;
}

static const struct discovery_store *find_store(const struct discovery_store *stores, size_t count,
                                                uint64_t id)
{
    for (size_t i = 0; i < count; i++) {
        if (stores[i].id == id) {
            return &stores[i];
        }
    }
    return NULL;
}

/* Defines a total order on stores. The order is stable because a store's node_id never changes. */
static bool is_lower(const struct discovery_store *a, const struct discovery_store *b)
{
    int order = nk_bytes_compare(nk_bytes_of_string(a->node_id), nk_bytes_of_string(b->node_id));
    return order != 0 ? order < 0 : a->id < b->id;
}

/* Returns whether `store` may promise to join `to`. A store with a different number of shards could
 * not join, and would be a permanently missing voter of the system shard. The other cluster-wide
 * settings must match as well, because otherwise the choice of the bootstrapping store would
 * determine the cluster's settings. */
static bool may_promise(const struct discovery_store *store, const struct discovery_store *to)
{
    return is_lower(to, store) && to->total_shards == store->total_shards &&
           to->settings_hash == store->settings_hash;
}

/* ---- Trees ---- */

/* Returns the root of the tree that contains `id`. Promises are untrusted input, so only promises
 * to lower stores are followed, which rules out cycles. */
static uint64_t root_of(const struct discovery_store *stores, size_t count, uint64_t id)
{
    const struct discovery_store *store = find_store(stores, count, id);
    while (store != NULL && store->promised_to != 0) {
        const struct discovery_store *promised = find_store(stores, count, store->promised_to);
        if (promised != NULL && !may_promise(store, promised)) {
            break;
        }
        id = store->promised_to;
        store = promised;
    }
    return id;
}

static size_t tree_size(const struct discovery_store *stores, size_t count, uint64_t root)
{
    size_t size = 0;
    for (size_t i = 0; i < count; i++) {
        size += root_of(stores, count, stores[i].id) == root;
    }
    return size;
}

/* Returns a store in the tree that has a seed outside the tree, or NULL. */
static const struct discovery_store *find_incomplete(const struct discovery_store *stores,
                                                     size_t count, uint64_t root)
{
    for (size_t i = 0; i < count; i++) {
        const struct discovery_store *store = &stores[i];
        if (root_of(stores, count, store->id) != root) {
            continue;
        }
        if (!store->seeds_known || store->seeds_missing[0] != '\0') {
            return store;
        }
        for (size_t j = 0; j < store->seed_count; j++) {
            if (root_of(stores, count, store->seeds[j]) != root) {
                return store;
            }
        }
    }
    return NULL;
}

size_t discovery_followers(const struct discovery_store *stores, size_t count, uint64_t *out_stores,
                           size_t capacity)
{
    size_t written = 0;
    for (size_t i = 0; i < count && written < capacity; i++) {
        if (root_of(stores, count, stores[i].id) == stores[0].id) {
            out_stores[written++] = stores[i].id;
        }
    }
    return written;
}

/* ---- The decision ---- */

/* Returns a live store that belongs to a cluster, or NULL. Sets *out_other to a live store of a
 * different cluster, or NULL. */
static const struct discovery_store *find_cluster(const struct discovery_store *stores,
                                                  size_t count,
                                                  const struct discovery_store **out_other)
{
    const struct discovery_store *first = NULL;
    *out_other = NULL;
    for (size_t i = 1; i < count; i++) {
        if (!stores[i].alive || is_new(&stores[i])) {
            continue;
        }
        if (first == NULL) {
            first = &stores[i];
        } else if (memcmp(stores[i].cluster_id, first->cluster_id, sizeof no_cluster) != 0) {
            *out_other = &stores[i];
        }
    }
    return first;
}

/* Returns a live store that is at one of the seed addresses of stores[0] and belongs to a cluster.
 * Returns NULL if there is no such store, or if the seeds belong to different clusters. */
static const struct discovery_store *find_cluster_at_seeds(const struct discovery_store *stores,
                                                           size_t count)
{
    const struct discovery_store *found = NULL;
    for (size_t i = 0; i < stores[0].seed_count; i++) {
        const struct discovery_store *store = find_store(stores, count, stores[0].seeds[i]);
        if (store == NULL || !store->alive || is_new(store)) {
            continue;
        }
        if (found != NULL && memcmp(store->cluster_id, found->cluster_id, sizeof no_cluster) != 0) {
            return NULL;
        }
        found = found != NULL ? found : store;
    }
    return found;
}

/* Returns whether no store that stores[0] reaches through seeds, directly or indirectly, belongs to
 * a cluster, and all of these seeds have responded. */
static bool seeds_are_empty(const struct discovery_options *options,
                            const struct discovery_store *stores, size_t count)
{
    if (!stores[0].seeds_known) {
        return !options->has_seeds;
    }
    size_t *queue = nk_alloc_zero(count, sizeof *queue);
    bool *is_queued = nk_alloc_zero(count, sizeof *is_queued);
    size_t queued_count = 1;
    is_queued[0] = true;
    bool are_empty = true;
    for (size_t next = 0; next < queued_count && are_empty; next++) {
        const struct discovery_store *store = &stores[queue[next]];
        are_empty = is_new(store) && store->seeds_known && store->seeds_missing[0] == '\0';
        for (size_t i = 0; i < store->seed_count && are_empty; i++) {
            const struct discovery_store *seed = find_store(stores, count, store->seeds[i]);
            are_empty = seed != NULL;
            if (seed != NULL && !is_queued[seed - stores]) {
                is_queued[seed - stores] = true;
                queue[queued_count++] = (size_t)(seed - stores);
            }
        }
    }
    nk_free(is_queued);
    nk_free(queue);
    return are_empty;
}

/* Returns whether stores[0] is committed to the cluster of `member`, through its gossip process or
 * through its promise. */
static bool is_committed_to(const struct discovery_options *options,
                            const struct discovery_store *stores, size_t count,
                            const struct discovery_store *member)
{
    const struct discovery_store *root =
        find_store(stores, count, root_of(stores, count, stores[0].id));
    return memcmp(member->cluster_id, options->gossip_cluster_id, sizeof no_cluster) == 0 ||
           (root != NULL && memcmp(member->cluster_id, root->cluster_id, sizeof no_cluster) == 0);
}

/* Returns a store that belongs to a cluster but is down, or NULL. */
static const struct discovery_store *find_offline_cluster(const struct discovery_store *stores,
                                                          size_t count)
{
    for (size_t i = 1; i < count; i++) {
        if (!stores[i].alive && !is_new(&stores[i])) {
            return &stores[i];
        }
    }
    return NULL;
}

/* Returns whether the node is configured to bootstrap a cluster by itself. Such a node never
 * commits to joining another store's cluster. */
static bool is_single(const struct discovery_options *options)
{
    return !options->has_seeds && options->bootstrap_expect == 0;
}

/* Returns the first live store in the store order, or NULL if no live store precedes stores[0]. */
static const struct discovery_store *find_lower(const struct discovery_store *stores, size_t count)
{
    const struct discovery_store *lowest = &stores[0];
    for (size_t i = 1; i < count; i++) {
        if (stores[i].alive && is_lower(&stores[i], lowest)) {
            lowest = &stores[i];
        }
    }
    return lowest != &stores[0] ? lowest : NULL;
}

static bool is_complete(const struct discovery_options *options,
                        const struct discovery_store *stores, size_t count)
{
    size_t size = tree_size(stores, count, stores[0].id);
    if (options->bootstrap_expect > 0) {
        return size >= options->bootstrap_expect;
    }
    return is_single(options) || (size > 1 && find_incomplete(stores, count, stores[0].id) == NULL);
}

struct discovery_decision discovery_decide(const struct discovery_options *options,
                                           const struct discovery_store *stores, size_t count,
                                           uint64_t now_us)
{
    struct discovery_decision decision = {DISCOVERY_WAIT, NULL, UINT64_MAX};
    const struct discovery_store *other;
    const struct discovery_store *member = find_cluster(stores, count, &other);
    const struct discovery_store *at_seeds = find_cluster_at_seeds(stores, count);
    if (at_seeds != NULL) {
        return (struct discovery_decision){DISCOVERY_JOIN, at_seeds, UINT64_MAX};
    }
    if (options->fetching_cluster) {
        return decision;
    }
    uint64_t listening_us = options->listening_since_us + options->first_contact_us;
    if (member != NULL) {
        /* An unrelated cluster may still have this node's address, and may contact the node long
         * before the seeds respond. If the seeds are empty too, they may all have lost their disks,
         * and the only cluster that has contacted them within the listening period is theirs. */
        bool is_committed = is_committed_to(options, stores, count, member);
        uint64_t deadline_us = listening_us + DISCOVERY_LISTEN_US;
        if (!is_committed && options->has_seeds && now_us < deadline_us) {
            decision.until_us = deadline_us;
        } else if (other == NULL && (is_committed || seeds_are_empty(options, stores, count))) {
            decision.action = DISCOVERY_JOIN;
            decision.store = member;
        }
        return decision;
    }
    if (stores[0].promised_to != 0 || find_offline_cluster(stores, count) != NULL) {
        return decision;
    }
    if (is_complete(options, stores, count)) {
        bool alone = tree_size(stores, count, stores[0].id) == 1;
        uint64_t listen_deadline_us =
            listening_us + (alone ? DISCOVERY_LISTEN_US : DISCOVERY_GROUP_LISTEN_US);
        if (now_us >= listen_deadline_us) {
            decision.action = DISCOVERY_BOOTSTRAP;
            return decision;
        }
        decision.until_us = listen_deadline_us;
    }
    const struct discovery_store *lower = find_lower(stores, count);
    if (!is_single(options) && lower != NULL && may_promise(&stores[0], lower)) {
        decision.action = DISCOVERY_PROMISE;
        decision.store = lower;
    }
    return decision;
}

/* ---- Diagnostics ---- */

static void add_store(const struct discovery_store *store, uint64_t id, struct nk_text *out)
{
    nk_text_printf(out, "store %016" PRIx64, id);
    if (store != NULL) {
        nk_text_printf(out, " of %s", store->node_id);
    }
}

static void add_cluster(const struct discovery_store *member, struct nk_text *out)
{
    nk_text_printf(out, "%s belongs to cluster ", member->node_id);
    nk_text_add_hex_bytes(out, nk_bytes_of(member->cluster_id, sizeof member->cluster_id));
}

static void explain_seeds(const struct discovery_store *stores, size_t count, uint64_t root,
                          struct nk_text *out)
{
    const struct discovery_store *store = find_incomplete(stores, count, root);
    if (store == NULL) {
        nk_text_add(out, tree_size(stores, count, root) > 1
                             ? "none, the cluster is bootstrapping"
                             : "another store, because this node is the only seed; to start a "
                               "single-node cluster, set cluster.bootstrap_expect to 1");
        return;
    }
    if (!store->seeds_known) {
        nk_text_printf(out, "the gossip process of %s", store->node_id);
        return;
    }
    const char *separator = "";
    if (store->seeds_missing[0] != '\0') {
        nk_text_add(out, store->seeds_missing);
        separator = ", ";
    }
    for (size_t i = 0; i < store->seed_count; i++) {
        if (root_of(stores, count, store->seeds[i]) != root) {
            nk_text_add(out, separator);
            add_store(find_store(stores, count, store->seeds[i]), store->seeds[i], out);
            separator = ", ";
        }
    }
}

/* Describes a total_shards mismatch. Returns false if all live stores agree. */
static bool explain_shards(const struct discovery_store *stores, size_t count, struct nk_text *out)
{
    for (size_t i = 1; i < count; i++) {
        if (stores[i].alive && stores[i].total_shards != stores[0].total_shards) {
            nk_text_printf(out, "cluster.total_shards differs: %" PRIu32 " here, %" PRIu32 " on %s",
                           stores[0].total_shards, stores[i].total_shards, stores[i].node_id);
            return true;
        }
    }
    return false;
}

/* Lists the nodes in the tree of `root`. */
static void explain_tree(const struct discovery_store *stores, size_t count, uint64_t root,
                         struct nk_text *out)
{
    const char *separator = "found: ";
    for (size_t i = 0; i < count; i++) {
        if (root_of(stores, count, stores[i].id) == root) {
            nk_text_printf(out, "%s%s", separator, stores[i].node_id);
            separator = ", ";
        }
    }
}

void discovery_explain(const struct discovery_options *options,
                       const struct discovery_store *stores, size_t count, struct nk_text *out)
{
    const struct discovery_store *other;
    const struct discovery_store *member = find_cluster(stores, count, &other);
    if (other != NULL) {
        nk_text_add(out, "found two clusters and cannot choose between them: ");
        add_cluster(member, out);
        nk_text_add(out, ", ");
        add_cluster(other, out);
        return;
    }
    if (options->fetching_cluster) {
        nk_text_add(out, "found an existing cluster, waiting for its list of nodes; if this "
                         "persists, check that the TCP ports between the nodes are reachable");
        return;
    }
    if (member != NULL) {
        add_cluster(member, out);
        nk_text_add(out,
                    ", but no seed is known to belong to it; start the seeds, or add a running "
                    "member of the intended cluster to cluster.seed_nodes");
        if (stores[0].seeds_missing[0] != '\0') {
            nk_text_printf(out, "; missing: %s", stores[0].seeds_missing);
        }
        return;
    }
    member = find_offline_cluster(stores, count);
    if (member != NULL) {
        nk_text_add(out, "waiting for a cluster whose nodes are unreachable: ");
        add_cluster(member, out);
        return;
    }
    if (explain_shards(stores, count, out)) {
        return;
    }
    uint64_t root = root_of(stores, count, stores[0].id);
    const struct discovery_store *root_store = find_store(stores, count, root);
    explain_tree(stores, count, root, out);
    nk_text_add(out, "; missing: ");
    if (root_store == NULL || !root_store->alive) {
        add_store(root_store, root, out);
        nk_text_add(out, ", which must bootstrap the cluster; if it is permanently lost, restart "
                         "the other nodes with empty data directories");
    } else if (is_single(options) ||
               (options->bootstrap_expect > 0 &&
                tree_size(stores, count, root) >= options->bootstrap_expect)) {
        nk_text_add(out, "none, listening for an existing cluster");
    } else if (options->bootstrap_expect > 0) {
        nk_text_printf(out, "%zu of the stores that cluster.bootstrap_expect requires",
                       options->bootstrap_expect - tree_size(stores, count, root));
    } else {
        explain_seeds(stores, count, root, out);
    }
}
