#include "services/shardhost/membership/membership.h"

#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/scan_interval.h"
#include "common/base/assert.h"
#include "common/bus/bus.h"
#include "common/registry/registry_file.h"
#include "common/service/version.h"
#include "services/shardhost/host/host.h"
#include "services/shardhost/membership/cluster_version.h"

#define RESEND_US     (500 * NK_US_PER_MS)
#define SAVE_RETRY_US NK_US_PER_SEC

static const char target[] = "shardhost.membership";

struct membership {
    struct host *host;

    /* Valid if `encoded` is not empty. */
    struct nk_cluster_registry registry;
    struct nk_buf encoded;

    /* The earliest time at which the copy is sent to outdated peers again. */
    uint64_t send_due_us;

    /* The time at which the copy is to be saved, or UINT64_MAX if the file is current. */
    uint64_t save_due_us;

    /* While `saving` is set, the worker owns the job, its input and its result. */
    bool saving;
    struct nk_job save_job;
    struct nk_buf save_input;
    enum nk_err save_result;
    bool save_failure_logged;

    struct nk_gauge index_gauge;
    struct nk_gauge mismatch_gauge;
    struct nk_gauge version_held_gauge;
    struct nk_gauge upgrade_pending_gauge;
};

const struct nk_cluster_registry *membership_registry(const struct host *host)
{
    const struct membership *membership = host->membership;
    return membership != NULL && membership->encoded.size > 0 ? &membership->registry : NULL;
}

struct nk_registry_version membership_version(const struct host *host)
{
    return host->membership->registry.version;
}

bool membership_is_saved(const struct host *host)
{
    return !host->membership->saving && host->membership->save_due_us == UINT64_MAX;
}

enum nk_store_state membership_store_state(const struct host *host, uint64_t store)
{
    return nk_cluster_registry_state(&host->membership->registry, store);
}

bool membership_store_appears_alive(const struct host *host, uint64_t store)
{
    const struct nk_cluster *cluster = nk_gossip_client_cluster(host->gossip_client);
    const struct nk_cluster_member *member =
        nk_cluster_member(cluster, nk_cluster_node_of(cluster, store), "shardhost");
    return store == host->identity.store || peers_is_reachable(host->peers, store) ||
           (member != NULL && member->state == NK_MEMBER_ALIVE);
}

struct nk_cluster_settings membership_settings(const struct host *host)
{
    const struct nk_cluster_registry *registry = membership_registry(host);
    return registry != NULL ? registry->settings : nk_cluster_settings_of(host->config);
}

/* ---- Adopting a version ---- */

static void warn_about_settings(struct membership *membership)
{
    const struct host *host = membership->host;
    struct nk_cluster_settings configured = nk_cluster_settings_of(host->config);
    struct nk_setting_difference difference;
    size_t position = 0;
    int64_t count = 0;
    while (nk_cluster_settings_next_difference(&configured, &membership->registry.settings,
                                               &position, &difference)) {
        count++;
        nk_log_warn(&host->env->log, target,
                    "configured value differs from the cluster's value and is ignored",
                    NK_LOG_TEXT("setting", difference.name),
                    NK_LOG_NUMBER("configured", difference.ours),
                    NK_LOG_NUMBER("cluster", difference.theirs));
    }
    nk_gauge_set(&membership->mismatch_gauge, count);
}

static void announce_store_changes(const struct membership *membership,
                                   const struct nk_cluster_registry *next)
{
    static const char *const messages[] = {
        [NK_STORE_ACTIVE] = "store joined the cluster",
        [NK_STORE_DECOMMISSIONING] = "store is being decommissioned",
        [NK_STORE_REPLACED] = "store was replaced by a newer store on the same node",
        [NK_STORE_REMOVED] = "store was removed from the cluster",
    };
    for (size_t i = 0; i < next->store_count; i++) {
        const struct nk_store_record *record = &next->stores[i];
        if (nk_cluster_registry_state(&membership->registry, record->store) != record->state) {
            char store[17];
            (void)snprintf(store, sizeof store, "%016" PRIx64, record->store);
            nk_log_info(&membership->host->env->log, target, messages[record->state],
                        NK_LOG_TEXT("node_id", record->node_id), NK_LOG_TEXT("store", store));
            if (record->state == NK_STORE_ACTIVE) {
                membership->host->hooks->store_activated(membership->host);
            }
        }
    }
}

static bool belongs_to_cluster(const struct host *host, const struct nk_cluster_registry *registry)
{
    return memcmp(registry->cluster_id, host->identity.cluster_id, sizeof registry->cluster_id) ==
               0 &&
           registry->settings.total_shards == host->total_shards;
}

static void install_registry(struct membership *membership, struct nk_cluster_registry *registry)
{
    bool same_settings =
        memcmp(&membership->registry.settings, &registry->settings, sizeof registry->settings) == 0;
    nk_cluster_registry_deinit(&membership->registry);
    membership->registry = *registry;
    *registry = (struct nk_cluster_registry){0};
    nk_buf_clear(&membership->encoded);
    nk_cluster_registry_encode(&membership->registry, NK_REGISTRY_COMPLETE, &membership->encoded);
    nk_bus_ban_stores(membership->host->context->bus, &membership->registry);
    nk_gauge_set(&membership->index_gauge, (int64_t)membership->registry.version.index);
    nk_gauge_set(&membership->version_held_gauge, membership->registry.version_held);
    nk_gauge_set(&membership->upgrade_pending_gauge,
                 membership->registry.cluster_version < nk_version_current());
    if (!same_settings) {
        warn_about_settings(membership);
    }
}

void membership_adopt(struct host *host, struct nk_cluster_registry *registry)
{
    struct membership *membership = host->membership;
    if (belongs_to_cluster(host, registry) &&
        nk_registry_version_compare(registry->version, membership->registry.version) > 0) {
        if (membership_registry(host) != NULL) {
            announce_store_changes(membership, registry);
        } else {
            nk_log_info(&host->env->log, target, "cluster registry loaded",
                        NK_LOG_NUMBER("active_stores",
                                      nk_cluster_registry_count(registry, NK_STORE_ACTIVE)),
                        NK_LOG_NUMBER("replication_factor", registry->settings.replication_factor));
        }
        install_registry(membership, registry);
        cluster_version_announce(host, &membership->registry);
        membership->send_due_us = 0;
        membership->save_due_us = 0;
        host->hooks->registry_changed(host);
    }
    nk_cluster_registry_deinit(registry);
}

bool membership_receive(struct host *host, struct nk_bytes encoded)
{
    struct nk_cluster_registry registry;
    if (nk_cluster_registry_decode(encoded, NK_REGISTRY_COMPLETE, &registry) != NK_OK) {
        return false;
    }
    membership_adopt(host, &registry);
    return true;
}

/* ---- Saving and spreading ---- */

static void save_run(struct nk_job *job)
{
    struct membership *membership = NK_CONTAINER_OF(job, struct membership, save_job);
    membership->save_result =
        nk_registry_file_write(&membership->host->env->fs, nk_buf_bytes(&membership->save_input));
}

static void save_done(struct nk_job *job)
{
    struct membership *membership = NK_CONTAINER_OF(job, struct membership, save_job);
    struct host *host = membership->host;
    job_counter_end(&host->jobs);
    membership->saving = false;
    nk_buf_deinit(&membership->save_input);
    bool failed = membership->save_result != NK_OK;
    if (failed) {
        membership->save_due_us = host_now_us(host) + SAVE_RETRY_US;
    }
    if (failed && !membership->save_failure_logged) {
        nk_log_warn(&host->env->log, target, "failed to save the cluster registry; retrying",
                    NK_LOG_TEXT("error", nk_err_name(membership->save_result)));
    }
    membership->save_failure_logged = failed;
}

static void start_save(struct membership *membership)
{
    struct host *host = membership->host;
    membership->save_input = (struct nk_buf){0};
    nk_buf_append(&membership->save_input, nk_buf_bytes(&membership->encoded));
    membership->save_job = (struct nk_job){.run = save_run, .done = save_done};
    if (nk_worker_submit(&host->env->worker, NK_LANE_BACKGROUND, &membership->save_job) != NK_OK) {
        nk_buf_deinit(&membership->save_input);
        membership->save_due_us = host_now_us(host) + SAVE_RETRY_US;
        return;
    }
    job_counter_begin(&host->jobs);
    membership->saving = true;
    membership->save_due_us = UINT64_MAX;
}

/* Sends the registry to the peers that have an older version. No retry timer is needed, because
 * heartbeats wake the event loop regularly. */
static void send_to_outdated_peers(struct membership *membership, uint64_t now_us)
{
    struct peers *peers = membership->host->peers;
    Norikv__Internal__V1__MembershipMessage message =
        NORIKV__INTERNAL__V1__MEMBERSHIP_MESSAGE__INIT;
    message.body_case = NORIKV__INTERNAL__V1__MEMBERSHIP_MESSAGE__BODY_REGISTRY;
    message.registry = (ProtobufCBinaryData){membership->encoded.size, membership->encoded.data};
    membership->send_due_us = now_us + nk_scan_interval_us(peers_count(peers));
    for (size_t i = 0; i < peers_count(peers); i++) {
        uint64_t store = peers_store_at(peers, i);
        struct peers_state state;
        if (peers_state_of(peers, store, &state) &&
            nk_registry_version_compare(state.registry, membership->registry.version) < 0) {
            peers_send_membership(peers, store, &message);
            membership->send_due_us = now_us + RESEND_US;
        }
    }
}

uint64_t membership_tick(struct host *host)
{
    struct membership *membership = host->membership;
    uint64_t now_us = host_now_us(host);
    if (membership_registry(host) == NULL) {
        return UINT64_MAX;
    }
    if (now_us >= membership->send_due_us) {
        send_to_outdated_peers(membership, now_us);
    }
    if (!membership->saving && now_us >= membership->save_due_us) {
        start_save(membership);
    }
    return membership->saving ? UINT64_MAX : membership->save_due_us;
}

/* ---- Readiness ---- */

const char *membership_readiness(const struct host *host, struct nk_text *explanation)
{
    switch (membership_store_state(host, host->identity.store)) {
    case NK_STORE_ACTIVE:
    case NK_STORE_DECOMMISSIONING:
        return "";
    case NK_STORE_REMOVED:
        nk_text_add(explanation,
                    "This store was removed from the cluster. Wait until the node exits. "
                    "To rejoin, start it with an empty data directory.\n");
        return "removed";
    case NK_STORE_REPLACED:
        nk_text_add(explanation,
                    "The node was started with another data directory, which replaced this store. "
                    "The store still votes, and rejoins when the other store has stopped and the "
                    "system shard has a quorum.\n");
        return "replaced";
    case NK_STORE_UNKNOWN:
        break;
    }
    nk_text_add(explanation,
                "The cluster registry does not list this store yet. Joining requires a quorum of "
                "the system shard and a connection to its leader.\n");
    if (membership_registry(host) == NULL) {
        nk_text_add(explanation,
                    "If all nodes report this for a minute, bootstrap did not finish.\n");
    }
    return "joining";
}

/* ---- Startup and shutdown ---- */

static void load_saved_registry(struct membership *membership)
{
    const struct host *host = membership->host;
    struct nk_cluster_registry registry = {0};
    enum nk_err err = nk_registry_file_read(&host->env->fs, &registry);
    if (err == NK_OK && belongs_to_cluster(host, &registry)) {
        install_registry(membership, &registry);
    } else if (err != NK_OK && err != NK_NOT_FOUND) {
        nk_log_warn(&host->env->log, target, "ignoring unreadable copy of the cluster registry",
                    NK_LOG_TEXT("error", nk_err_name(err)));
    }
    nk_cluster_registry_deinit(&registry);
}

void membership_open(struct host *host)
{
    struct membership *membership = nk_alloc_zero(1, sizeof *membership);
    membership->host = host;
    membership->save_due_us = UINT64_MAX;
    host->membership = membership;
    nk_registry_gauge(host->context->metrics, "shardhost_registry_index",
                      "Version of the cluster metadata (the cluster registry) known to this node, "
                      "or 0 if the node does not have a copy.",
                      &membership->index_gauge);
    nk_registry_gauge(host->context->metrics, "shardhost_mismatched_settings",
                      "Number of settings whose configured value on this node differs from the "
                      "cluster-wide value.",
                      &membership->mismatch_gauge);
    nk_registry_gauge(host->context->metrics, "shardhost_cluster_version_held",
                      "1 if an operator holds the cluster version, otherwise 0.",
                      &membership->version_held_gauge);
    nk_registry_gauge(host->context->metrics, "shardhost_upgrade_pending",
                      "1 if this node runs a release that is newer than the cluster version, "
                      "otherwise 0.",
                      &membership->upgrade_pending_gauge);
    load_saved_registry(membership);
}

void membership_close(struct host *host)
{
    struct membership *membership = host->membership;
    if (membership == NULL) {
        return;
    }
    NK_ASSERT(!membership->saving);
    nk_cluster_registry_deinit(&membership->registry);
    nk_buf_deinit(&membership->encoded);
    nk_free(membership);
    host->membership = NULL;
}
