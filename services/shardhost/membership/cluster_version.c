#include "services/shardhost/membership/cluster_version.h"

#include "common/service/schema.h"
#include "common/service/version.h"
#include "services/shardhost/host/host.h"

uint32_t cluster_version_current(const struct host *host)
{
    uint32_t announced = nk_gossip_client_self(host->gossip_client)->cluster_version;
    uint32_t gossiped = nk_cluster_version(nk_gossip_client_cluster(host->gossip_client));
    return announced > gossiped ? announced : gossiped;
}

bool cluster_version_is_read_only(const struct host *host)
{
    return cluster_version_current(host) < host->oldest_version;
}

enum nk_err cluster_version_check(uint32_t version, struct nk_text *reason)
{
    if (version <= nk_version_current()) {
        return NK_OK;
    }
    nk_text_add(reason, "the cluster runs version ");
    nk_version_format(reason, version);
    nk_text_printf(reason, ", which is newer than this binary: %s", nk_version_text());
    return NK_FORMAT_TOO_NEW;
}

const struct nk_cluster_member *cluster_version_find_older(const struct host *host,
                                                           uint32_t version)
{
    const struct nk_cluster *cluster = nk_gossip_client_cluster(host->gossip_client);
    for (size_t i = 0; i < nk_cluster_member_count(cluster); i++) {
        const struct nk_cluster_member *member = nk_cluster_member_at(cluster, i);
        if (member->version < version && member->state != NK_MEMBER_FAILED) {
            return member;
        }
    }
    return NULL;
}

/* Returns the version that the hold and the releases of the processes allow, which is at least the
 * one in `registry`. */
static uint32_t find_allowed_version(const struct host *host,
                                     const struct nk_cluster_registry *registry)
{
    size_t store_count = 0;
    size_t upgraded_count = 0;
    for (size_t i = 0; i < registry->store_count; i++) {
        const struct nk_store_record *record = &registry->stores[i];
        const struct nk_cluster_member *member = nk_cluster_member(
            nk_gossip_client_cluster(host->gossip_client), record->node_id, "shardhost");
        if (nk_store_in_service(record->state)) {
            store_count++;
            upgraded_count += member != NULL && member->store == record->store &&
                              member->version >= nk_version_current();
        }
    }

    /* A majority suffices to end the read-only state, so that a lost node cannot prevent it. */
    uint32_t version = upgraded_count == store_count ? nk_version_current() : nk_version_oldest();
    if (cluster_version_find_older(host, version) != NULL) {
        version = nk_version_oldest();
    }
    if (registry->version_held || registry->cluster_version >= version ||
        upgraded_count <= store_count / 2 || cluster_version_find_older(host, version) != NULL) {
        return registry->cluster_version;
    }
    return version;
}

bool cluster_version_raise(const struct host *host, struct nk_cluster_registry *registry,
                           bool has_unbound_users)
{
    uint32_t version = find_allowed_version(host, registry);
    if (has_unbound_users && !nk_schema_has(registry->cluster_version, NK_SCHEMA_ISSUERS) &&
        nk_schema_has(version, NK_SCHEMA_ISSUERS)) {
        /* A cluster that has skipped a release must become writable to bind its users. */
        version = nk_version_oldest();
    }
    if (version <= registry->cluster_version) {
        return false;
    }
    registry->cluster_version = version;
    return true;
}

void cluster_version_announce(struct host *host, const struct nk_cluster_registry *registry)
{
    uint32_t version = registry != NULL ? registry->cluster_version : NK_VERSION_UNKNOWN;
    const struct nk_cluster_member *current = nk_gossip_client_self(host->gossip_client);
    if (current->cluster_version < version) {
        struct nk_cluster_member self = *current;
        self.cluster_version = version;
        nk_gossip_client_set_self(host->gossip_client, &self);
    }
}
