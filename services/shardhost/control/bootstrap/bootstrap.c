/* Each decision is persisted before it is published through gossip:
 *
 *   promise     Write the identity.
 *   bootstrap   Write the bootstrap record, then the identity. The system shard then campaigns.
 *   join        Delete the bootstrap record, then write the identity.
 *
 * A store that crashes between the two bootstrap writes has not created a cluster, and may decide
 * differently after its restart. If it joins a cluster, the leftover record must be deleted,
 * because the store would otherwise create a second system shard. After a crash that follows both
 * writes, the next start creates the system shard. */

#include "services/shardhost/control/bootstrap/bootstrap.h"

#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/hash.h"
#include "common/base/hex.h"
#include "common/service/version.h"
#include "services/shardhost/control/bootstrap/discovery/discovery.h"
#include "services/shardhost/metrics/log_messages.h"
#include "services/shardhost/store/bootstrap_record.h"
#include "services/shardhost/control/group_plan.h"
#include "services/shardhost/lifecycle/lifecycle.h"
#include "services/shardhost/membership/cluster_version.h"
#include "services/shardhost/lifecycle/readiness.h"

struct bootstrap {
    /* The cluster generation at the last decision. */
    uint64_t generation;

    /* The time of the next decision, or UINT64_MAX to wait until the cluster state changes. */
    uint64_t due_us;

    /* The time of the first update from gossip, or 0. */
    uint64_t listening_since_us;

    /* Whether the reason for waiting has been logged. */
    bool wait_logged;

    /* A fatal error and its explanation. */
    enum nk_err fault;
    char reason[256];
};

static const char target[] = "shardhost";

#define WARN_AFTER_US (10 * NK_US_PER_SEC)

/* ---- Input from gossip ---- */

struct view {
    /* The local store is the first element. */
    struct discovery_store *stores;
    size_t count;
};

/* Copies the seed information that the node's gossip process has reported. */
static void copy_seeds(const struct nk_cluster *cluster, struct discovery_store *store)
{
    const struct nk_cluster_member *gossip = nk_cluster_member(cluster, store->node_id, "gossip");
    store->seeds_known = gossip != NULL;
    store->seeds_missing = gossip != NULL ? gossip->seeds_missing : "";
    if (gossip != NULL) {
        store->seeds = gossip->seed_stores;
        store->seed_count = gossip->seed_count;
    }
}

static uint64_t hash_settings(const struct nk_cluster_settings *settings)
{
    return nk_xxh64(nk_bytes_of(settings, sizeof *settings), 0);
}

static void view_open(const struct host *host, struct view *out_view)
{
    const struct nk_cluster *cluster = nk_gossip_client_cluster(host->gossip_client);
    size_t count = nk_cluster_member_count(cluster);
    struct view view = {.stores = nk_alloc_zero(count + 1, sizeof *view.stores), .count = 1};
    view.stores[0] = (struct discovery_store){
        .id = host->identity.store,
        .node_id = host->config->node_id,
        .alive = true,
        .total_shards = host->total_shards,
        .settings_hash = hash_settings(&nk_gossip_client_self(host->gossip_client)->settings),
        .promised_to = host->identity.promised_to,
    };
    memcpy(view.stores[0].cluster_id, host->identity.cluster_id, sizeof host->identity.cluster_id);
    for (size_t i = 0; i < count; i++) {
        const struct nk_cluster_member *member = nk_cluster_member_at(cluster, i);
        if (member->store != 0 && member->store != host->identity.store) {
            struct discovery_store *store = &view.stores[view.count++];
            *store = (struct discovery_store){
                .id = member->store,
                .node_id = member->node_id,
                .alive = member->state != NK_MEMBER_FAILED,
                .total_shards = member->total_shards,
                .settings_hash = hash_settings(&member->settings),
                .promised_to = member->promised_to,
            };
            memcpy(store->cluster_id, member->cluster_id, sizeof store->cluster_id);
        }
    }
    for (size_t i = 0; i < view.count; i++) {
        copy_seeds(cluster, &view.stores[i]);
    }
    *out_view = view;
}

/* ---- Decisions ---- */

static void publish_identity(struct host *host)
{
    struct nk_cluster_member self = *nk_gossip_client_self(host->gossip_client);
    memcpy(self.cluster_id, host->identity.cluster_id, sizeof self.cluster_id);
    self.promised_to = host->identity.promised_to;
    nk_gossip_client_set_self(host->gossip_client, &self);
}

static enum nk_err promise_to_join(struct host *host, const struct discovery_store *store,
                                   struct nk_text *reason)
{
    identity_promise(&host->identity, store->id);
    enum nk_err err = identity_write(host->context, &host->identity, reason);
    if (err == NK_OK) {
        nk_log_info(&host->env->log, target, "waiting for another node to bootstrap the cluster",
                    NK_LOG_TEXT("bootstrap_node", store->node_id));
    }
    return err;
}

enum nk_err bootstrap_new_cluster(const struct nk_service_context *context,
                                  struct identity *identity, const uint64_t *stores,
                                  size_t store_count, struct nk_prng *prng, struct nk_text *reason)
{
    NK_ASSERT(store_count > 0 && stores[0] == identity->store);
    uint32_t system = context->config->cluster.total_shards;
    struct placement_store *candidates = nk_alloc_zero(store_count, sizeof *candidates);
    for (size_t i = 0; i < store_count; i++) {
        candidates[i].id = stores[i];
    }
    struct placement_plan plan =
        placement_initial(system, PLACEMENT_SYSTEM_REPLICAS, 0, candidates, store_count);
    nk_free(candidates);
    struct bootstrap_record record = {.first = group_plan_initial(&plan, 1)};
    enum nk_err err = bootstrap_record_write(&context->env->meta, &record);
    if (err != NK_OK) {
        nk_text_printf(reason, "failed to write the bootstrap record (meta/shardhost): %s",
                       nk_err_name(err));
        return err;
    }
    identity_create_cluster(identity, prng);
    return identity_write(context, identity, reason);
}

static void log_cluster(const struct host *host, const char *message, const char *node)
{
    char id[40];
    struct nk_text text;
    nk_text_init(&text, id, sizeof id);
    nk_text_add_hex_bytes(&text,
                          nk_bytes_of(host->identity.cluster_id, sizeof host->identity.cluster_id));
    /* Log data_dir, because an unexpectedly empty store usually means that a disk is not
     * mounted. */
    nk_log_info(&host->env->log, target, message, NK_LOG_TEXT("cluster", id),
                NK_LOG_TEXT("discovered_via", node),
                NK_LOG_TEXT("data_dir", host->config->data_dir));
}

static enum nk_err bootstrap_cluster(struct host *host, const struct view *view,
                                     struct nk_text *reason)
{
    uint64_t followers[NK_MEMBERS_MAX];
    size_t count =
        discovery_followers(view->stores, view->count, followers, NK_COUNT_OF(followers));
    enum nk_err err = bootstrap_new_cluster(host->context, &host->identity, followers, count,
                                            &host->prng, reason);
    if (err == NK_OK) {
        log_cluster(host, SHARDHOST_LOG_BOOTSTRAPPED, "");
        err = bootstrap_open_system_shard(host, reason);
    }
    return err;
}

static enum nk_err join_cluster(struct host *host, const struct discovery_store *store,
                                struct nk_text *reason)
{
    enum nk_err err = cluster_version_check(cluster_version_current(host), reason);
    if (err != NK_OK) {
        return err;
    }
    uint32_t cluster_shards =
        nk_cluster_member(nk_gossip_client_cluster(host->gossip_client), store->node_id, target)
            ->total_shards;
    if (cluster_shards != host->total_shards) {
        nk_text_printf(reason,
                       "cluster.total_shards: the cluster has %" PRIu32 " shards, but %" PRIu32
                       " are configured",
                       cluster_shards, host->total_shards);
        return NK_INVALID;
    }
    err = bootstrap_record_remove(&host->env->meta);
    if (err != NK_OK) {
        nk_text_printf(reason,
                       "failed to delete the record of an aborted bootstrap (meta/shardhost): %s",
                       nk_err_name(err));
        return err;
    }
    identity_join_cluster(&host->identity, store->cluster_id);
    err = identity_write(host->context, &host->identity, reason);
    if (err == NK_OK) {
        /* A store that took part in the bootstrap has nothing to catch up on, unless
         * store_reset_load has marked it as the replacement of a lost store. */
        readiness_record_join(host, host->identity.promised_to == 0);
        log_cluster(host, SHARDHOST_LOG_JOINED, store->node_id);
    }
    return err;
}

enum nk_err bootstrap_open_system_shard(struct host *host, struct nk_text *reason)
{
    struct bootstrap_record record;
    enum nk_err err = bootstrap_record_read(&host->env->meta, &record);
    if (err == NK_NOT_FOUND) {
        return NK_OK;
    }
    uint32_t system = host->total_shards;
    if (err == NK_OK && host->by_shard[system] == NULL && identity_has_cluster(&host->identity)) {
        struct replica *replica;
        raft_id own = record.first.members[0].id;
        err = own > host->replica_ids.highest[system]
                  ? lifecycle_create_replica(host, system, own, &record.first, &replica)
                  : NK_CORRUPT;
        if (err == NK_OK) {
            replica_campaign(replica);
        }
    }
    if (err != NK_OK) {
        nk_text_printf(reason, "failed to open the system shard: %s", nk_err_name(err));
    }
    return err;
}

/* ---- Periodic evaluation ---- */

/* Returns true if the gossip process of this shardhost has already joined a cluster. In that case,
 * an empty store must not bootstrap another cluster, because gossip would reject the store
 * permanently. The store may be empty only because its disk is not mounted. */
static bool gossip_has_cluster(const struct host *host)
{
    const struct nk_cluster_member *gossip =
        nk_cluster_publishing_member(nk_gossip_client_cluster(host->gossip_client));
    return gossip != NULL && nk_cluster_member_has_joined(gossip);
}

/* Returns whether any live gossip process is still fetching the store list of an existing cluster.
 * The gossip processes of other nodes are checked too, because the cluster may not have contacted
 * this node yet. */
static bool gossip_is_fetching_cluster(const struct host *host)
{
    const struct nk_cluster *cluster = nk_gossip_client_cluster(host->gossip_client);
    for (size_t i = 0; i < nk_cluster_member_count(cluster); i++) {
        const struct nk_cluster_member *member = nk_cluster_member_at(cluster, i);
        if (member->fetching_cluster && member->state != NK_MEMBER_FAILED) {
            return true;
        }
    }
    return false;
}

/* Computes the next discovery decision and executes it. */
static void execute_decision(struct host *host, const struct view *view,
                             const struct discovery_options *options, struct nk_text *reason)
{
    struct bootstrap *bootstrap = host->bootstrap;
    struct discovery_decision decision =
        discovery_decide(options, view->stores, view->count, host_now_us(host));
    bootstrap->due_us = decision.until_us;
    switch (decision.action) {
    case DISCOVERY_WAIT:
        return;
    case DISCOVERY_PROMISE:
        bootstrap->fault = promise_to_join(host, decision.store, reason);
        break;
    case DISCOVERY_BOOTSTRAP:
        if (gossip_has_cluster(host)) {
            return;
        }
        bootstrap->fault = bootstrap_cluster(host, view, reason);
        break;
    case DISCOVERY_JOIN:
        bootstrap->fault = join_cluster(host, decision.store, reason);
        break;
    }

    /* Publish the decision only if it was persisted. */
    if (bootstrap->fault == NK_OK) {
        publish_identity(host);
    }
}

/* Describes a mismatch between the cluster-wide settings of this store and another store that is
 * waiting to bootstrap. Returns false if there is no mismatch. */
static bool explain_settings(const struct host *host, struct nk_text *out)
{
    static const uint8_t no_cluster[sizeof host->identity.cluster_id];
    const struct nk_cluster *cluster = nk_gossip_client_cluster(host->gossip_client);
    for (size_t i = 0; i < nk_cluster_member_count(cluster); i++) {
        const struct nk_cluster_member *member = nk_cluster_member_at(cluster, i);
        struct nk_setting_difference difference;
        size_t position = 0;
        if (member->settings.total_shards != 0 && member->state != NK_MEMBER_FAILED &&
            memcmp(member->cluster_id, no_cluster, sizeof no_cluster) == 0 &&
            nk_cluster_settings_next_difference(
                &nk_gossip_client_self(host->gossip_client)->settings, &member->settings, &position,
                &difference)) {
            nk_text_printf(out, "%s differs: %" PRIu64 " here, %" PRIu64 " on %s", difference.name,
                           difference.ours, difference.theirs, member->node_id);
            return true;
        }
    }
    return false;
}

/* Reports the reason for waiting in /readyz, and logs it once if the wait is long. */
static void report_wait_reason(struct host *host, const struct view *view,
                               const struct discovery_options *options)
{
    struct bootstrap *bootstrap = host->bootstrap;
    char memory[512];
    struct nk_text text;
    nk_text_init(&text, memory, sizeof memory);
    if (!identity_has_cluster(&host->identity)) {
        if (!explain_settings(host, &text)) {
            discovery_explain(options, view->stores, view->count, &text);
        }
        if (gossip_has_cluster(host) &&
            discovery_decide(options, view->stores, view->count, host_now_us(host)).action ==
                DISCOVERY_BOOTSTRAP) {
            nk_text_init(&text, memory, sizeof memory);
            nk_text_add(&text, "this store is empty, but its gossip process belongs to an existing "
                               "cluster; restore the disk or start another node of that cluster. "
                               "To create a new cluster, stop all processes and empty their data "
                               "directories");
        }
        uint64_t warn_us = bootstrap->listening_since_us + WARN_AFTER_US;
        if (!bootstrap->wait_logged && host_now_us(host) >= warn_us) {
            bootstrap->wait_logged = true;
            nk_log_warn(&host->env->log, target, "waiting for a cluster",
                        NK_LOG_TEXT("reason", memory));
        } else if (!bootstrap->wait_logged) {
            bootstrap->due_us = nk_min_u64(bootstrap->due_us, warn_us);
        }
        nk_text_add(&text, "\n");
    }
    nk_health_explain(host->context->health, memory);
}

uint64_t bootstrap_tick(struct host *host)
{
    struct bootstrap *bootstrap = host->bootstrap;
    uint64_t generation = nk_gossip_client_generation(host->gossip_client);
    if (identity_has_cluster(&host->identity) || bootstrap->fault != NK_OK ||
        nk_cluster_publisher(nk_gossip_client_cluster(host->gossip_client)) == 0) {
        return UINT64_MAX;
    }
    if (generation == bootstrap->generation && host_now_us(host) < bootstrap->due_us) {
        return bootstrap->due_us;
    }
    if (bootstrap->listening_since_us == 0) {
        bootstrap->listening_since_us = host_now_us(host);
    }
    bootstrap->generation = generation;
    bootstrap->due_us = UINT64_MAX;
    struct view view;
    view_open(host, &view);
    struct discovery_options options = {
        .has_seeds = host->config->cluster.seed_nodes.count > 0,
        .bootstrap_expect = host->config->cluster.bootstrap_expect,
        .listening_since_us = bootstrap->listening_since_us,
        .first_contact_us = nk_service_first_contact_us(host->context),
        .fetching_cluster = gossip_is_fetching_cluster(host),
    };
    const struct nk_cluster_member *gossip =
        nk_cluster_publishing_member(nk_gossip_client_cluster(host->gossip_client));
    if (gossip != NULL) {
        memcpy(options.gossip_cluster_id, gossip->cluster_id, sizeof options.gossip_cluster_id);
    }
    struct nk_text reason;
    nk_text_init(&reason, bootstrap->reason, sizeof bootstrap->reason);
    execute_decision(host, &view, &options, &reason);
    report_wait_reason(host, &view, &options);
    nk_free(view.stores);
    return bootstrap->due_us;
}

void bootstrap_open(struct host *host)
{
    host->bootstrap = nk_alloc_zero(1, sizeof *host->bootstrap);
}

void bootstrap_close(struct host *host)
{
    nk_free(host->bootstrap);
    host->bootstrap = NULL;
}

enum nk_err bootstrap_fault(const struct host *host, const char **out_reason)
{
    *out_reason = host->bootstrap->reason;
    return host->bootstrap->fault;
}
