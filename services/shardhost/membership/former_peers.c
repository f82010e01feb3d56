#include "services/shardhost/membership/former_peers.h"

#include "common/view/gossip_client.h"
#include "services/shardhost/host/host.h"
#include "services/shardhost/membership/membership.h"

static const char key[] = "former_peers";

static const char explanation[] =
    "data_dir holds a separate cluster, but another cluster expects a member with this node_id at "
    "this address; mount the node's original data directory, or move this one aside and add that "
    "cluster's nodes to cluster.seed_nodes; to serve the data in this directory instead, set "
    "cluster.ignore_former_peers to true";

/* Returns 0 if the host has no registry. */
static size_t count_members(const struct host *host)
{
    const struct nk_cluster_registry *registry = membership_registry(host);
    size_t count = 0;
    for (size_t i = 0; registry != NULL && i < registry->store_count; i++) {
        count += nk_store_in_service(registry->stores[i].state);
    }
    return count;
}

/* A member that is down counts with its last report, so that the first exit does not let the other
 * members continue. */
static bool all_members_are_expected_elsewhere(const struct host *host)
{
    const struct nk_cluster_registry *registry = membership_registry(host);
    const struct nk_cluster *view = nk_gossip_client_cluster(host->gossip_client);
    bool has_member = false;
    for (size_t i = 0; registry != NULL && i < registry->store_count; i++) {
        if (!nk_store_in_service(registry->stores[i].state)) {
            continue;
        }
        const struct nk_cluster_member *gossip =
            nk_cluster_member(view, registry->stores[i].node_id, "gossip");
        if (gossip == NULL || !gossip->expected_by_other_cluster) {
            return false;
        }
        has_member = true;
    }
    return has_member;
}

enum nk_err former_peers_check(const struct host *host, struct nk_text *reason)
{
    const struct nk_meta *meta = &host->env->meta;
    struct nk_buf value = {0};
    enum nk_err err = meta->ops->get(meta->ctx, nk_bytes_of_string(key), &value);
    nk_buf_deinit(&value);
    if (err == NK_NOT_FOUND) {
        return NK_OK;
    }
    if (err == NK_OK && !host->config->cluster.ignore_former_peers) {
        nk_text_add(reason, explanation);
        return NK_CONFLICT;
    }
    if (err == NK_OK) {
        err = meta->ops->remove(meta->ctx, nk_bytes_of_string(key));
    }
    if (err != NK_OK) {
        nk_text_printf(reason, "failed to access the saved state in data_dir/meta: %s",
                       nk_err_name(err));
    }
    return err;
}

enum nk_err former_peers_fault(const struct host *host, struct nk_text *reason)
{
    if (host->config->cluster.ignore_former_peers || !all_members_are_expected_elsewhere(host)) {
        return NK_OK;
    }

    /* If the write fails, the next probe stops the restarted process again. */
    const struct nk_meta *meta = &host->env->meta;
    (void)meta->ops->put(meta->ctx, nk_bytes_of_string(key),
                         nk_bytes_of_string(host->config->node_id));
    nk_text_add(reason, explanation);
    return NK_CONFLICT;
}

bool former_peers_needs_seeds(const struct host *host)
{
    bool waits_for_seeds =
        host->config->cluster.seed_nodes.count > 0 && host->config->cluster.bootstrap_expect != 1;
    return !waits_for_seeds && count_members(host) > 1;
}
