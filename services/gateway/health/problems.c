#include "services/gateway/health/problems.h"

#include <stdio.h>

#include "common/base/utf8.h"
#include "common/service/node_condition.h"
#include "common/service/version.h"
#include "proto/frame.h"
#include "services/gateway/health/advice.h"

/* The maximum number of problems about broken links. */
#define LINK_PROBLEMS_MAX ((size_t)3)

#define SECONDS_PER_DAY   ((uint64_t)24 * 60 * 60)

static bool has_registry(const struct problem_facts *facts)
{
    return facts->reports->registry.store_count > 0;
}

/* Adds a node to the only problem that has the code, and returns that problem. */
static Norikv__V1__Problem *add_node(struct nk_problem_list *list, Norikv__V1__Problem__Code code,
                                     const char *node_id)
{
    Norikv__V1__Problem *problem = nk_problem_get(list, code, "");
    nk_problem_add_node(list, problem, node_id);
    return problem;
}

static void add_shard(struct nk_problem_list *list, Norikv__V1__Problem__Code code, uint32_t shard)
{
    nk_problem_add_shard(list, nk_problem_get(list, code, ""), shard);
}

/* ---- The gateway ---- */

/* Must be called after find_reported_problems. */
static void find_gateway_problems(const struct problem_facts *facts, struct nk_problem_list *list)
{
    if (!has_registry(facts)) {
        (void)nk_problem_add(
            list, facts->bootstrapped ? NK_PROBLEM(NO_REGISTRY) : NK_PROBLEM(NOT_BOOTSTRAPPED), "");
    }
    if (facts->not_ready_reason[0] != '\0') {
        nk_problem_add(list, NK_PROBLEM(GATEWAY_NOT_READY), facts->not_ready_reason)->reason =
            (char *)facts->not_ready_reason;
    } else if (facts->isolated) {
        (void)nk_problem_add(list, NK_PROBLEM(GATEWAY_ISOLATED), "");
    }
    if (!facts->has_gossip) {
        (void)nk_problem_add(list, NK_PROBLEM(NO_GOSSIP), "");
    }

    /* A quarantined shard has no leader for any gateway. The gateway does not become unhealthy in
     * that case, because a load balancer would hide the error and the advice from the clients. */
    if (facts->leaderless && nk_problem_find(list, NK_PROBLEM(SHARD_QUARANTINED)) == NULL) {
        (void)nk_problem_add(list, NK_PROBLEM(NO_LEADERS), "");
    }
}

static void find_credential_problems(const struct problem_facts *facts,
                                     struct nk_problem_list *list)
{
    if (facts->unconfirmed_user_count > 0) {
        nk_problem_add(list, NK_PROBLEM(USERS_UNCONFIRMED), "")->count =
            facts->unconfirmed_user_count;
    }
    if (facts->unbound_user_count > 0) {
        nk_problem_add(list, NK_PROBLEM(ISSUERS_UNNAMED), "")->count = facts->unbound_user_count;
    }
    for (size_t i = 0; i < facts->certificate_count; i++) {
        const struct expiring_certificate *certificate = &facts->certificates[i];
        bool expired = facts->now_s > certificate->expires_s;
        Norikv__V1__Problem *problem = nk_problem_get(
            list, expired ? NK_PROBLEM(CERTIFICATE_EXPIRED) : NK_PROBLEM(CERTIFICATE_EXPIRING),
            certificate->setting);
        uint64_t days = expired ? 0 : (certificate->expires_s - facts->now_s) / SECONDS_PER_DAY;
        problem->count = problem->n_nodes == 0 ? days : nk_min_u64(problem->count, days);
        nk_problem_add_node(list, problem, certificate->node_id);
    }
}

/* ---- Nodes ---- */

static bool is_down(const struct problem_facts *facts, size_t index)
{
    const struct nk_health_node *node = &facts->nodes[index];
    return has_registry(facts) ? node->registered && !node->reporting : facts->suspected[index];
}

/* Returns whether a node is running but has not joined the cluster. A node whose store has been
 * removed is about to exit instead. */
static bool is_joining(const struct problem_facts *facts, size_t index)
{
    const struct nk_health_reports *reports = facts->reports;
    const struct nk_reported_host *host =
        nk_health_reports_find_host(reports, facts->nodes[index].id);
    return !facts->suspected[index] && !facts->nodes[index].registered &&
           (host == NULL ||
            nk_cluster_registry_state(&reports->registry, host->store) != NK_STORE_REMOVED);
}

static void find_node_states(const struct problem_facts *facts, struct nk_problem_list *list)
{
    for (size_t i = 0; i < facts->node_count; i++) {
        const struct nk_health_node *node = &facts->nodes[i];
        if (is_down(facts, i)) {
            (void)add_node(list, NK_PROBLEM(NODE_DOWN), node->id);
        } else if (node->registered && facts->suspected[i]) {
            bool failed = strcmp(node->role, "failed") == 0;
            (void)add_node(list, failed ? NK_PROBLEM(GOSSIP_DOWN) : NK_PROBLEM(NODE_SUSPECT),
                           node->id);
        } else if (has_registry(facts) && is_joining(facts, i)) {
            (void)add_node(list, NK_PROBLEM(NODE_NOT_JOINED), node->id);
        }
        if (node->registered && node->reporting && node->replicas_not_following > 0) {
            add_node(list, NK_PROBLEM(REPLICAS_LAGGING), node->id)->count +=
                node->replicas_not_following;
        }
        if (node->registered && node->previous_store_needed) {
            (void)add_node(list, NK_PROBLEM(PREVIOUS_STORE_NEEDED), node->id);
        }
    }
}

static void find_node_conditions(const struct problem_facts *facts, struct nk_problem_list *list)
{
    static const struct {
        uint32_t condition;
        Norikv__V1__Problem__Code code;
    } rows[] = {
        {NK_CONDITION(STORE_FENCED), NK_PROBLEM(STORE_FENCED)},
        {NK_CONDITION(DISK_STALLED), NK_PROBLEM(DISK_STALLED)},
        {NK_CONDITION(DISK_FULL), NK_PROBLEM(DISK_FULL)},
        {NK_CONDITION(REBUILD_NEEDS_SPACE), NK_PROBLEM(REBUILD_NEEDS_SPACE)},
    };
    Norikv__V1__Problem *degraded = NULL;
    for (size_t i = 0; i < facts->node_count; i++) {
        const struct nk_health_node *node = &facts->nodes[i];
        bool explained = false;
        for (size_t k = 0; k < NK_COUNT_OF(rows); k++) {
            if ((node->conditions & rows[k].condition) != 0) {
                (void)add_node(list, rows[k].code, node->id);
                explained = true;
            }
        }
        if (explained || node->degraded_reason[0] == '\0') {
            continue;
        }
        if (degraded == NULL) {
            degraded = nk_problem_add(list, NK_PROBLEM(NODE_DEGRADED), node->degraded_reason);
        } else if (strcmp(degraded->detail, node->degraded_reason) != 0) {
            degraded->detail = (char *)"the reasons differ";
        }
        nk_problem_add_node(list, degraded, node->id);
    }
}

/* Returns the highest number of broken links of a node that is less than `limit`, or 0. */
static uint32_t most_links_down(const struct problem_facts *facts, uint32_t limit)
{
    uint32_t most = 0;
    for (size_t i = 0; i < facts->node_count; i++) {
        uint32_t links = facts->nodes[i].registered ? facts->nodes[i].links_down : 0;
        most = links < limit && links > most ? links : most;
    }
    return most;
}

/* Adds one problem for each number of broken links, and combines the lowest numbers if necessary.
 * The highest number comes first, because one isolated node breaks a link of every other node. */
static void find_broken_links(const struct problem_facts *facts, struct nk_problem_list *list)
{
    uint32_t most = most_links_down(facts, UINT32_MAX);
    for (size_t number = 1; number <= LINK_PROBLEMS_MAX && most > 0; number++) {
        uint32_t next = most_links_down(facts, most);
        bool combines = number == LINK_PROBLEMS_MAX && next > 0;
        Norikv__V1__Problem *problem =
            nk_problem_add(list, NK_PROBLEM(LINK_DOWN), combines ? "up to " : "");
        problem->count = most;
        for (size_t i = 0; i < facts->node_count; i++) {
            uint32_t links = facts->nodes[i].registered ? facts->nodes[i].links_down : 0;
            if (links <= most && links >= (combines ? 1 : most)) {
                nk_problem_add_node(list, problem, facts->nodes[i].id);
            }
        }
        most = next;
    }
}

/* Finds the zones in which several nodes are down, because the names of the nodes do not show that
 * they have a common cause. */
static void find_failed_zones(const struct problem_facts *facts, struct nk_problem_list *list)
{
    const struct nk_cluster_registry *registry = &facts->reports->registry;
    struct nk_problem_list zones;
    nk_problem_list_init(&zones);
    for (size_t i = 0; i < facts->node_count; i++) {
        const char *id = facts->nodes[i].id;
        const struct nk_store_record *record = nk_cluster_registry_find_node(registry, id);
        if (record != NULL && record->zone[0] != '\0') {
            Norikv__V1__Problem *zone = nk_problem_get(&zones, NK_PROBLEM(ZONE_DOWN), record->zone);
            zone->count++;
            if (is_down(facts, i)) {
                nk_problem_add_node(&zones, zone, id);
            }
        }
    }
    for (size_t i = 0; i < zones.count; i++) {
        const Norikv__V1__Problem *zone = zones.items[i];
        for (size_t k = 0; zone->n_nodes > 1 && k < zone->n_nodes; k++) {
            Norikv__V1__Problem *problem = nk_problem_get(list, zone->code, zone->detail);
            problem->count = zone->count;
            nk_problem_add_node(list, problem, zone->nodes[k]);
        }
    }
    nk_problem_list_deinit(&zones);
}

static void find_registry_problems(const struct problem_facts *facts, struct nk_problem_list *list)
{
    const struct nk_cluster_registry *registry = &facts->reports->registry;
    size_t missing_nodes = nk_cluster_registry_missing_nodes(registry);
    bool has_missing_zones = nk_cluster_registry_missing_zones(registry) > 0;
    for (size_t i = 0; i < registry->store_count; i++) {
        const struct nk_store_record *record = &registry->stores[i];
        if (!nk_store_in_service(record->state)) {
            continue;
        }

        /* The node may be missing from facts->nodes, whose size is limited. */
        const struct store_health *store = &facts->health->stores[i];
        if (!store->reporting) {
            (void)add_node(list, NK_PROBLEM(NODE_DOWN), record->node_id);
        }
        if (store->links_down > 0 && nk_problem_find(list, NK_PROBLEM(LINK_DOWN)) == NULL) {
            add_node(list, NK_PROBLEM(LINK_DOWN), record->node_id)->count = store->links_down;
        }
        if (missing_nodes > 0) {
            add_node(list, NK_PROBLEM(TOO_FEW_NODES), record->node_id)->count = missing_nodes;
        }
        if (has_missing_zones && record->zone[0] == '\0') {
            (void)add_node(list, NK_PROBLEM(ZONE_MISSING), record->node_id);
        }
    }
}

/* ---- Problems that the shardhosts report ---- */

static bool has_valid_shards(const uint32_t *shards, size_t count, uint32_t total_shards)
{
    for (size_t i = 0; i < count; i++) {
        if (shards[i] > total_shards || (i > 0 && shards[i] <= shards[i - 1])) {
            return false;
        }
    }
    return true;
}

/* Copies a problem that a node has reported. Problems without shards are combined with the equal
 * problems of other nodes, so that the list stays short in a large cluster. */
static void copy_reported_problem(struct nk_problem_list *list, const char *node_id,
                                  const Norikv__V1__Problem *reported)
{
    char detail[NK_PROBLEM_DETAIL_BYTES];
    (void)snprintf(detail, sizeof detail, "%s", reported->detail);
    nk_utf8_sanitize(detail);
    Norikv__V1__Problem *problem = reported->n_shards > 0
                                       ? nk_problem_add(list, reported->code, detail)
                                       : nk_problem_get(list, reported->code, detail);
    nk_problem_add_node(list, problem, node_id);
    problem->count += reported->count;
    problem->bytes += reported->bytes;
    for (size_t i = 0; i < reported->n_shards; i++) {
        nk_problem_add_shard(list, problem, reported->shards[i]);
    }
}

static void find_reported_problems(const struct problem_facts *facts, struct nk_problem_list *list)
{
    struct nk_arena arena;
    nk_arena_init(&arena, 4 * NK_KIB, 2 * NK_FRAME_BYTES_MAX);
    for (size_t i = 0; i < facts->node_count; i++) {
        const struct nk_reported_host *host =
            nk_health_reports_find_host(facts->reports, facts->nodes[i].id);
        if (host == NULL || host->problems.size == 0) {
            continue;
        }
        nk_arena_reset(&arena);
        const Norikv__V1__GetProblemsResponse *message = (const void *)nk_unpack(
            &norikv__v1__get_problems_response__descriptor, nk_buf_bytes(&host->problems), &arena);
        for (size_t k = 0; message != NULL && k < message->n_problems; k++) {
            const Norikv__V1__Problem *reported = message->problems[k];
            if (has_valid_shards(reported->shards, reported->n_shards,
                                 facts->reports->total_shards)) {
                copy_reported_problem(list, host->node_id, reported);
            }
        }
    }
    nk_arena_deinit(&arena);
}

/* ---- Shards ---- */

static void find_shard_problems(const struct problem_facts *facts, struct nk_problem_list *list)
{
    const struct nk_health_reports *reports = facts->reports;
    for (uint32_t id = 0; id <= reports->total_shards; id++) {
        const struct shard_health *shard = &facts->health->shards[id];
        if (facts->unavailable[id]) {
            add_shard(list, NK_PROBLEM(SHARDS_UNAVAILABLE), id);
        } else if (shard->replication == SHARD_REPLICATION_UNREPORTED && has_registry(facts)) {
            add_shard(list, NK_PROBLEM(REPLICATION_UNKNOWN), id);
        } else if (shard->replication == SHARD_REPLICATION_UNDER_REPLICATED &&
                   !shard->awaits_nodes) {
            add_shard(list, NK_PROBLEM(UNDER_REPLICATED), id);
        }
        if (reports->shards[id].condition == NK_SHARD_AWAITING_RESTORE) {
            add_shard(list, NK_PROBLEM(AWAITING_RESTORE), id);
        } else if (reports->shards[id].condition == NK_SHARD_RESTORING) {
            add_shard(list, NK_PROBLEM(RESTORING), id);
        }
    }
}

/* Adds the nodes whose absence may explain why shards have no leader. */
static void find_outage_nodes(const struct problem_facts *facts, struct nk_problem_list *list)
{
    Norikv__V1__Problem *outage = nk_problem_find(list, NK_PROBLEM(SHARDS_UNAVAILABLE));
    for (size_t i = 0; outage != NULL && i < facts->node_count; i++) {
        const struct nk_health_node *node = &facts->nodes[i];
        if (is_down(facts, i) || (node->registered && node->previous_store_needed)) {
            nk_problem_add_node(list, outage, node->id);
        }
    }
}

/* Finds the shards whose last leader has reported a divergence that no node describes now, for
 * example because that leader is down. Must be called after find_reported_problems. */
static void find_diverged_shards(const struct problem_facts *facts, struct nk_problem_list *list)
{
    const struct nk_health_reports *reports = facts->reports;
    bool *described = nk_arena_alloc(&list->arena, reports->total_shards + 1);
    memset(described, 0, reports->total_shards + 1);
    for (size_t i = 0; i < list->count; i++) {
        const Norikv__V1__Problem *problem = list->items[i];
        bool describes = problem->code == NK_PROBLEM(REPLICAS_DIVERGED) ||
                         problem->code == NK_PROBLEM(REPLICAS_COMPARING) ||
                         problem->code == NK_PROBLEM(REPLICAS_REBUILDING);
        for (size_t k = 0; describes && k < problem->n_shards; k++) {
            described[problem->shards[k]] = true;
        }
    }
    for (uint32_t id = 0; id <= reports->total_shards; id++) {
        if (reports->shards[id].condition == NK_SHARD_DIVERGED && !described[id]) {
            add_shard(list, NK_PROBLEM(SHARDS_DIVERGED), id);
        }
    }
}

/* ---- Problems that the admin process reports ---- */

/* Finds the shards whose repair or move needs an operator's action. The other reasons are either
 * transient or reported as other problems. */
static void find_blocked_shards(const struct problem_facts *facts, struct nk_problem_list *list)
{
    static const struct {
        const char *reason;
        Norikv__V1__Problem__Code code;
    } rows[] = {
        {"no_space", NK_PROBLEM(BLOCKED_BY_SPACE)},
        {"too_few_nodes", NK_PROBLEM(BLOCKED_BY_NODE_COUNT)},
        {"targets_down", NK_PROBLEM(BLOCKED_BY_DOWN_NODES)},
        {"no_link", NK_PROBLEM(BLOCKED_BY_LINKS)},
        {"copies_stalled", NK_PROBLEM(BLOCKED_BY_STALLED_COPIES)},
    };
    const Norikv__V1__Placement *placement = facts->placement;
    for (size_t i = 0; placement != NULL && i < placement->n_blocked_counts; i++) {
        const Norikv__V1__BlockedCount *blocked = placement->blocked_counts[i];
        for (size_t k = 0; k < NK_COUNT_OF(rows); k++) {
            if (strcmp(blocked->reason, rows[k].reason) != 0 ||
                !has_valid_shards(blocked->shards, blocked->n_shards,
                                  facts->reports->total_shards)) {
                continue;
            }
            Norikv__V1__Problem *problem = nk_problem_add(list, rows[k].code, "");
            problem->count = blocked->count;
            for (size_t n = 0; n < blocked->n_shards; n++) {
                nk_problem_add_shard(list, problem, blocked->shards[n]);
            }
            bool lacks_nodes = rows[k].code == NK_PROBLEM(BLOCKED_BY_NODE_COUNT) ||
                               rows[k].code == NK_PROBLEM(BLOCKED_BY_DOWN_NODES);
            for (size_t n = 0; n < placement->n_nodes; n++) {
                if (lacks_nodes && placement->nodes[n]->decommissioning) {
                    nk_problem_add_node(list, problem, placement->nodes[n]->node_id);
                }
            }
        }
    }
}

static void find_placement_risks(const struct problem_facts *facts, struct nk_problem_list *list)
{
    const Norikv__V1__Placement *placement = facts->placement;
    if (placement == NULL) {
        return;
    }
    bool all_have_zones = true;
    for (size_t i = 0; i < placement->n_nodes; i++) {
        all_have_zones &= placement->nodes[i]->zone[0] != '\0';
        if (placement->nodes[i]->above_watermark) {
            (void)add_node(list, NK_PROBLEM(ABOVE_WATERMARK), placement->nodes[i]->node_id);
        }
    }
    if (strcmp(placement->spare_capacity, "insufficient") == 0) {
        nk_problem_add(list, NK_PROBLEM(NO_SPARE_CAPACITY), "")->bytes =
            placement->capacity_shortfall_bytes;
    }
    if (all_have_zones && placement->shards_at_zone_risk > 0) {
        nk_problem_add(list, NK_PROBLEM(ZONE_RISK), "")->count = placement->shards_at_zone_risk;
    }
}

static void find_admin_problems(const struct problem_facts *facts, struct nk_problem_list *list)
{
    const Norikv__V1__BackupStatus *backup = facts->backup;
    const struct nk_cluster_registry *registry = &facts->reports->registry;
    if (nk_version_needs_migration(registry->cluster_version)) {
        /* No admin process can become active, because its lease is a write. */
        (void)nk_problem_add(list,
                             registry->version_held ? NK_PROBLEM(MIGRATION_HELD)
                                                    : NK_PROBLEM(MIGRATION_PENDING),
                             "");
    } else if (has_registry(facts) && (backup == NULL || facts->placement == NULL)) {
        (void)nk_problem_add(list, NK_PROBLEM(ADMIN_UNAVAILABLE), "");
    }
    if (backup == NULL) {
        return;
    }
    if (backup->target == NORIKV__V1__BACKUP_STATUS__TARGET_HEALTH__FAILING) {
        (void)nk_problem_add(list, NK_PROBLEM(BACKUP_TARGET_FAILING), "");
    } else if (backup->target == NORIKV__V1__BACKUP_STATUS__TARGET_HEALTH__HUNG) {
        (void)nk_problem_add(list, NK_PROBLEM(BACKUP_TARGET_HUNG), "");
    }
    if (backup->deletion_suspended) {
        (void)nk_problem_add(list, NK_PROBLEM(BACKUP_DELETION_SUSPENDED), "");
    }
    if (backup->missing_backups > 0) {
        nk_problem_add(list, NK_PROBLEM(BACKUP_MISSING), "")->count = backup->missing_backups;
    }
    if (backup->corrupt_backups > 0) {
        nk_problem_add(list, NK_PROBLEM(BACKUP_CORRUPT), "")->count = backup->corrupt_backups;
    }
    if (backup->lifecycle_rule) {
        (void)nk_problem_add(list, NK_PROBLEM(BACKUP_LIFECYCLE_RULE), "");
    }
}

void problems_find(const struct problem_facts *facts, struct nk_problem_list *list)
{
    find_reported_problems(facts, list);
    find_gateway_problems(facts, list);
    find_credential_problems(facts, list);
    find_node_states(facts, list);
    find_node_conditions(facts, list);
    find_broken_links(facts, list);
    find_failed_zones(facts, list);
    find_registry_problems(facts, list);
    find_shard_problems(facts, list);
    find_outage_nodes(facts, list);
    find_diverged_shards(facts, list);
    find_blocked_shards(facts, list);
    find_placement_risks(facts, list);
    find_admin_problems(facts, list);
    advice_add(list, facts->reports->total_shards, facts->reports->registry.recovery_term != 0,
               facts->short_cluster_id);
}
