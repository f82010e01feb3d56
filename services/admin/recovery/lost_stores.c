#include "services/admin/recovery/lost_stores.h"

struct search {
    const Norikv__V1__RecoverRequest *request;
    const struct recovery_reports *reports;
    const struct nk_cluster *gossip;
    struct nk_cluster_registry *registry;
    struct nk_text *reason;
};

static bool is_named(const struct search *search, const char *node_id)
{
    for (size_t i = 0; i < search->request->n_lost_nodes; i++) {
        if (strcmp(search->request->lost_nodes[i], node_id) == 0) {
            return true;
        }
    }
    return false;
}

/* Returns a survivor that is exchanging heartbeats with the store, or NULL. */
static const struct recovery_report *find_witness(const struct search *search, uint64_t store)
{
    for (size_t i = 0; i < search->reports->count; i++) {
        const struct recovery_report *report = &search->reports->items[i];
        for (size_t j = 0; j < report->message->n_reachable_stores; j++) {
            if (report->message->reachable_stores[j] == store) {
                return report;
            }
        }
    }
    return NULL;
}

static bool node_has_reported(const struct search *search, const char *node_id)
{
    for (size_t i = 0; i < search->reports->count; i++) {
        if (strcmp(search->reports->items[i].node_id, node_id) == 0) {
            return true;
        }
    }
    return false;
}

/* Returns whether the ID is in the registry or in gossip, or may be the placeholder of a store. */
static bool is_known_node(const struct search *search, const char *node_id)
{
    bool known = strncmp(node_id, "unknown-", strlen("unknown-")) == 0;
    for (size_t i = 0; i < search->registry->store_count; i++) {
        known |= strcmp(search->registry->stores[i].node_id, node_id) == 0;
    }
    for (size_t i = 0; i < nk_cluster_member_count(search->gossip); i++) {
        known |= strcmp(nk_cluster_member_at(search->gossip, i)->node_id, node_id) == 0;
    }
    return known;
}

static void explain_wrongly_named_node(const struct search *search, const char *node_id)
{
    nk_text_printf(search->reason, "%s is listed as lost, but %s", node_id,
                   node_has_reported(search, node_id) ? "it is reachable and has its data"
                                                      : "it is not a member of the cluster");
}

/* Reports an unknown ID in the request first, because it is probably a misspelling of `node_id`. */
static void explain_unnamed_node(const struct search *search, const char *node_id)
{
    for (size_t i = 0; i < search->request->n_lost_nodes; i++) {
        if (!is_known_node(search, search->request->lost_nodes[i])) {
            explain_wrongly_named_node(search, search->request->lost_nodes[i]);
            return;
        }
    }
    if (node_has_reported(search, node_id)) {
        nk_text_printf(search->reason,
                       "%s is running without its previous data directory; restore that directory, "
                       "or add the node to the lost nodes",
                       node_id);
    } else {
        nk_text_printf(
            search->reason,
            "%s is down but is not listed as lost; start the node, or add it to the lost nodes "
            "(\"norikvctl nodes\" shows whether other nodes are down too)",
            node_id);
    }
}

/* Bans the store unless it has sent a report. Returns false if it must not be banned. */
static bool account_for_store(const struct search *search, uint64_t store)
{
    const struct nk_store_record *record = nk_cluster_registry_find(search->registry, store);
    if ((record != NULL && record->banned) ||
        recovery_reports_find(search->reports, store) != NULL) {
        return true;
    }
    char placeholder[NK_NODE_ID_BYTES_MAX + 1];
    nk_store_placeholder_name(store, placeholder);
    const char *node_id =
        record != NULL ? record->node_id : nk_cluster_node_of(search->gossip, store);
    node_id = node_id[0] != '\0' ? node_id : placeholder;
    const struct recovery_report *witness = find_witness(search, store);
    if (witness != NULL) {
        nk_text_printf(search->reason,
                       "%s is reachable from %s, but has not sent a report; check the network, or "
                       "stop the node",
                       node_id, witness->node_id);
        return false;
    }
    if (!is_named(search, node_id) && (record == NULL || record->state != NK_STORE_REMOVED)) {
        explain_unnamed_node(search, node_id);
        return false;
    }
    if (nk_cluster_registry_ban(search->registry, store, node_id) != NK_OK) {
        nk_text_add(search->reason, "the cluster registry is full");
        return false;
    }
    return true;
}

/* The newest surviving registry may predate the join of a store that gossip lists. */
static bool account_for_cluster_members(const struct search *search)
{
    const struct nk_cluster_registry *registry = search->registry;
    bool accounted = true;
    for (size_t i = 0; accounted && i < registry->store_count; i++) {
        accounted = registry->stores[i].state == NK_STORE_REMOVED ||
                    account_for_store(search, registry->stores[i].store);
    }
    for (size_t i = 0; accounted && i < nk_cluster_member_count(search->gossip); i++) {
        const struct nk_cluster_member *member = nk_cluster_member_at(search->gossip, i);
        if (member->store != 0 && nk_cluster_registry_find(registry, member->store) == NULL &&
            memcmp(member->cluster_id, registry->cluster_id, sizeof member->cluster_id) == 0) {
            accounted = account_for_store(search, member->store);
        }
    }
    return accounted;
}

/* Every member of a group can vote, even if the registry lacks its store or lists it as removed. */
static bool account_for_group_members(const struct search *search,
                                      const Norikv__Internal__V1__RecoveryReport *report)
{
    for (size_t i = 0; i < report->n_replicas; i++) {
        struct raft_configuration configuration = shard_plan_configuration(report->replicas[i]);
        for (size_t j = 0; j < configuration.count; j++) {
            if (!account_for_store(search, configuration.members[j].store)) {
                return false;
            }
        }
    }
    return true;
}

/* A named node may be running with a new store, for example after its disk was replaced. */
static bool check_named_node(const struct search *search, const char *node_id)
{
    for (size_t i = 0; i < search->registry->store_count; i++) {
        const struct nk_store_record *record = &search->registry->stores[i];
        if (record->banned && strcmp(record->node_id, node_id) == 0) {
            return true;
        }
    }
    explain_wrongly_named_node(search, node_id);
    return false;
}

enum nk_err lost_stores_ban(const Norikv__V1__RecoverRequest *request,
                            const struct recovery_reports *reports, const struct nk_cluster *gossip,
                            struct nk_cluster_registry *registry, struct nk_text *reason)
{
    const struct search search = {request, reports, gossip, registry, reason};
    bool valid = account_for_cluster_members(&search);
    for (size_t i = 0; valid && i < reports->count; i++) {
        const struct recovery_report *report = &reports->items[i];
        if (nk_cluster_registry_is_banned(registry, report->message->store)) {
            nk_text_printf(reason,
                           "%s is running, but has already been declared lost; stop the node",
                           report->node_id);
            return NK_CONFLICT;
        }
        valid = account_for_group_members(&search, report->message);
    }
    for (size_t i = 0; valid && i < request->n_lost_nodes; i++) {
        valid = check_named_node(&search, request->lost_nodes[i]);
    }
    return valid ? NK_OK : NK_CONFLICT;
}

bool lost_stores_is_replacement(const struct nk_cluster_registry *registry, size_t position)
{
    for (size_t i = 0; i < position; i++) {
        if (strcmp(registry->stores[i].node_id, registry->stores[position].node_id) == 0) {
            return true;
        }
    }
    return false;
}
