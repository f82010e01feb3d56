/* Implements "norikvctl status".
 *
 * Nodes and shards come from Meta.WatchCluster, backups and placement from the Admin service, and
 * everything else from /health. The WatchCluster response includes the node's HTTP
 * port, so the user needs to specify only the gRPC address. */

#include <stdio.h>
#include <string.h>

#include "common/base/alloc.h"
#include "common/base/units.h"
#include "common/service/node_condition.h"
#include "proto/norikv/v1/admin.pb-c.h"

#include "services/ctl/json/json.h"
#include "services/ctl/node_list.h"
#include "services/ctl/output.h"
#include "services/ctl/placement_wait.h"
#include "services/ctl/repair.h"
#include "services/ctl/shard_list.h"
#include "services/ctl/view.h"

static const char help[] =
    "Usage: norikvctl status [OPTION...]\n"
    "\n"
    "Show the health of the cluster, a summary of its nodes and shards, any repairs in\n"
    "progress, and the approximate amount of stored data. The amount of data counts each shard\n"
    "once, regardless of the number of replicas.\n"
    "\n"
    "In a cluster of more than 12 nodes, only the nodes that have a problem are listed, and\n"
    "many nodes with the same problem share one line. The nodes command and --json list all\n"
    "nodes.\n"
    "\n"
    "The line labeled \"risk\" shows the largest number of shards that would lose their quorum if\n"
    "a single node failed now. It is based on the same check as the ok-to-stop command. Counts\n"
    "of affected shards include the system shard, which stores cluster metadata.\n"
    "\n"
    "If the cluster has more nodes than its replication factor, the line labeled \"space\" shows\n"
    "whether the other nodes have the disk space to re-create the replicas of a failed node.\n"
    "\n"
    "Warnings about disk space and the backup location do not affect the exit status.\n"
    "\n"
    "  --http HOST:PORT  HTTP address of the node; needed if a proxy or container maps the\n"
    "                    HTTP port to a different number\n" CTL_WATCH_HELP CTL_COMMON_HELP "\n"
    "Exit status: 0 if the cluster is healthy; 1 if it is unhealthy or its health is unknown; 2\n"
    "on any error.\n"
    "\n"
    "Examples:\n"
    "  norikvctl status --watch\n";

/* In a larger cluster, nodes in the same state are summarized. */
#define LISTED_NODES_MAX ((size_t)12)

/* The maximum number of lines about broken links. */
#define LINK_LINES_MAX   ((size_t)3)

struct status {
    const Norikv__V1__ClusterView *view;
    const struct ctl_health *health;
    const char *http_error;

    /* NULL if the active admin process did not respond. */
    const Norikv__V1__BackupStatus *backup;
    const Norikv__V1__Placement *placement;
};

static enum ctl_exit print_status(const struct ctl_view_command *command,
                                  const struct ctl_view *view);
static void print_text(const struct status *status);

static bool is_bootstrapped(const struct ctl_health *health)
{
    return strcmp(health->reason, "not-bootstrapped") != 0;
}

/* Initializes `out_arena`, which holds part of the result. */
static struct status collect_status(const struct ctl_common *common, const struct ctl_view *view,
                                    struct nk_arena *out_arena)
{
    nk_arena_init(out_arena, 4 * NK_KIB, NK_MIB);
    struct status status = {
        .view = &view->cluster, .health = view->health, .http_error = view->http_error};
    if (is_bootstrapped(view->health)) {
        Norikv__V1__GetBackupStatusRequest request = NORIKV__V1__GET_BACKUP_STATUS_REQUEST__INIT;
        status.backup =
            ctl_view_query_admin(common, "/norikv.v1.Admin/GetBackupStatus", &request.base,
                                 &norikv__v1__backup_status__descriptor, out_arena);
    }
    if (status.backup != NULL) {
        Norikv__V1__GetPlacementRequest request = NORIKV__V1__GET_PLACEMENT_REQUEST__INIT;
        status.placement =
            ctl_view_query_admin(common, "/norikv.v1.Admin/GetPlacement", &request.base,
                                 &norikv__v1__placement__descriptor, out_arena);
    }
    return status;
}

enum ctl_exit ctl_status(int argc, char **argv)
{
    struct ctl_view_command command = {.name = "status", .help = help, .print = print_status};
    const struct ctl_option options[] = {
        {"--http", CTL_OPTION_TEXT, &command.http_address},
        CTL_VIEW_OPTIONS(&command),
    };
    enum ctl_exit code;
    return ctl_view_begin(&command, options, NK_COUNT_OF(options), argc, argv, &code)
               ? ctl_view_show(&command)
               : code;
}

static enum ctl_exit print_status(const struct ctl_view_command *command,
                                  const struct ctl_view *view)
{
    if (command->common.json) {
        struct nk_buf json = {0};
        ctl_status_json(&command->common, view, &json);
        (void)fwrite(json.data, 1, json.size, stdout);
        nk_buf_deinit(&json);
    } else {
        struct nk_arena arena;
        struct status status = collect_status(&command->common, view, &arena);
        print_text(&status);
        nk_arena_deinit(&arena);
    }
    return strcmp(view->health->status, "healthy") == 0 ? CTL_OK : CTL_BAD;
}

/* ---- Output ---- */

/* Returns whether a count covers all data shards and the system shard. Such a count is printed as
 * "all", because the number would exceed the total on the "shards" line. */
static bool covers_all_shards(const struct ctl_health *health, size_t count)
{
    return health->total_shards > 0 && count > health->total_shards;
}

/* Returns a number of shards as text, which is either "all" or stored in `cell`. */
static const char *format_shard_count(const struct ctl_health *health, size_t count,
                                      char cell[static CTL_CELL_SIZE])
{
    (void)snprintf(cell, CTL_CELL_SIZE, "%zu", count);
    return covers_all_shards(health, count) ? "all" : cell;
}

/* Prints a line that consists of the label, the nodes and one of the predicates. Prints nothing if
 * the list is empty. */
static void print_node_list(const char *label, struct node_list *list, const char *singular,
                            const char *plural)
{
    if (list->count > 0) {
        (void)printf("%-7s %s %s\n", label, node_list_format(list),
                     node_list_choose(list, singular, plural));
    }
}

static void print_absent_nodes(const struct ctl_health *health)
{
    struct node_list absent = {0};
    uint32_t shards = 0;
    for (size_t i = 0; i < health->node_count; i++) {
        if (health->nodes[i].registered && !health->nodes[i].reporting) {
            node_list_add(&absent, health->nodes[i].id);
            shards = health->nodes[i].replicas_not_following;
        }
    }

    /* The counts of several nodes cannot be added, because the nodes may share shards. */
    if (absent.count == 1 && shards > 0) {
        char cell[CTL_CELL_SIZE];
        (void)printf("repair  %s is not reporting: %s shards are under-replicated\n",
                     node_list_format(&absent), format_shard_count(health, shards, cell));
    } else if (absent.count > 0) {
        (void)printf("repair  %s %s not reporting: %s replicas are unavailable\n",
                     node_list_format(&absent), node_list_choose(&absent, "is", "are"),
                     node_list_choose(&absent, "its", "their"));
    }
}

static void print_repairs(const struct status *status)
{
    struct nk_buf lines = {0};
    ctl_format_repairs(status->view, "repair  ", &lines);
    if (lines.size > 0) {
        (void)fwrite(lines.data, 1, lines.size, stdout);
    }
    nk_buf_deinit(&lines);
    print_absent_nodes(status->health);
    struct node_list lagging = {0};
    struct node_list replaced = {0};
    uint64_t replicas = 0;
    for (size_t i = 0; i < status->health->node_count; i++) {
        const struct ctl_health_node *node = &status->health->nodes[i];
        if (node->reporting && node->replicas_not_following > 0) {
            node_list_add(&lagging, node->id);
            replicas += node->replicas_not_following;
        }
        if (node->previous_store_needed) {
            node_list_add(&replaced, node->id);
        }
    }
    if (lagging.count > 0) {
        (void)printf("repair  %s %s %" PRIu64 " replicas that are not following their leaders\n",
                     node_list_format(&lagging), node_list_choose(&lagging, "has", "have"),
                     replicas);
    }
    print_node_list(
        "repair", &replaced,
        "has a new store: keep its previous disk, because shards may still need it",
        "have new stores: keep their previous disks, because shards may still need them");
}

/* Adds the nodes that have the highest number of broken links below `limit` to the list, and
 * returns that number. Returns 0 if there are no such nodes. */
static uint32_t add_least_linked_nodes(const struct ctl_health *health, uint32_t limit,
                                       struct node_list *list)
{
    uint32_t most = 0;
    for (size_t i = 0; i < health->node_count; i++) {
        uint32_t links = health->nodes[i].links_down;
        most = links < limit && links > most ? links : most;
    }
    for (size_t i = 0; i < health->node_count && most > 0; i++) {
        if (health->nodes[i].links_down == most) {
            node_list_add(list, health->nodes[i].id);
        }
    }
    return most;
}

/* Prints one line for each number of broken links, and combines the lowest numbers if necessary.
 * The highest number comes first, because one isolated node breaks a link of every other node. */
static void print_links(const struct ctl_health *health)
{
    uint32_t limit = UINT32_MAX;
    for (size_t line = 1; line <= LINK_LINES_MAX; line++) {
        struct node_list list = {0};
        uint32_t most = add_least_linked_nodes(health, limit, &list);
        size_t exact_count = list.count;
        for (limit = most; line == LINK_LINES_MAX && limit > 0;) {
            limit = add_least_linked_nodes(health, limit, &list);
        }
        if (list.count > 0) {
            (void)printf("network %s %s no working link to %s%u of the other nodes\n",
                         node_list_format(&list), node_list_choose(&list, "has", "have"),
                         list.count > exact_count ? "up to " : "", most);
        }
    }
}

static void print_risk(const struct ctl_health *health)
{
    const struct nk_health_replication *replication = &health->replication;
    if (!health->has_replication) {
        (void)puts("risk    unknown: the gateway did not report the replication state");
    } else if (covers_all_shards(health, replication->unknown)) {
        (void)puts("risk    unknown: no replication report for any shard");
    } else if (replication->unknown > 0) {
        (void)printf("risk    unknown: no replication report for %u shards\n",
                     replication->unknown);
    } else if (replication->unavailable > health->total_shards) {
        (void)puts("risk    every shard is unavailable");
    } else if (replication->at_risk_if_a_node_fails == 0) {
        (void)puts("risk    any one node may fail without a loss of quorum");
    } else {
        if (covers_all_shards(health, replication->at_risk_if_a_node_fails)) {
            (void)fputs("risk    if a node fails now, all shards may become unavailable", stdout);
        } else {
            (void)printf("risk    if a node fails now, up to %u shards become unavailable",
                         replication->at_risk_if_a_node_fails);
        }
        if (covers_all_shards(health, replication->single_copy)) {
            (void)fputs("; every shard has only one replica", stdout);
        } else if (replication->single_copy > 0) {
            (void)printf("; %u have only one replica", replication->single_copy);
        }
        (void)putchar('\n');
    }
}

static void print_missing_nodes(const struct ctl_health *health)
{
    uint32_t missing = health->replication.missing_nodes;
    size_t present = 0;
    for (size_t i = 0; i < health->node_count; i++) {
        present += health->nodes[i].registered;
    }
    if (missing > 0) {
        (void)printf("repair  the shards had %zu replicas, but only %zu %s\n"
                     "        Add %" PRIu32 " %s, or accept the lower redundancy with\n"
                     "          " CTL_PROGRAM " placement set-replication-factor %zu\n",
                     present + missing, present, present == 1 ? "node remains" : "nodes remain",
                     missing, missing == 1 ? "node" : "nodes", present);
    }
}

static bool is_node_down(const Norikv__V1__ClusterView *view, const char *node_id)
{
    for (size_t i = 0; i < view->n_nodes; i++) {
        if (strcmp(view->nodes[i]->id, node_id) == 0) {
            return strcmp(ctl_view_node_state(view->nodes[i]), "down") == 0;
        }
    }
    return false;
}

/* Prints the zones in which several nodes are down, because the names of the nodes do not show that
 * they have a common cause. */
static void print_failed_zones(const struct status *status)
{
    const Norikv__V1__Placement *placement = status->placement;
    for (size_t i = 0; i < placement->n_nodes; i++) {
        const char *zone = placement->nodes[i]->zone;
        bool is_first = true;
        size_t size = 0;
        size_t down = 0;
        for (size_t k = 0; k < placement->n_nodes && is_first; k++) {
            if (strcmp(placement->nodes[k]->zone, zone) == 0) {
                is_first = k >= i;
                size++;
                down += is_node_down(status->view, placement->nodes[k]->node_id);
            }
        }
        if (is_first && zone[0] != '\0' && down > 1) {
            (void)printf("zones   %zu of the %zu nodes in zone %s are down\n", down, size, zone);
        }
    }
}

/* Prints the effect of a zone failure. The effect is unknown if only some nodes have a zone,
 * because a node without a zone may share a failure domain with any other node. */
static void print_zones(const struct status *status)
{
    const Norikv__V1__Placement *placement = status->placement;
    size_t without_zone = 0;
    const char *example = "";
    for (size_t i = placement->n_nodes; i-- > 0;) {
        if (placement->nodes[i]->zone[0] == '\0') {
            without_zone++;
            example = placement->nodes[i]->node_id;
        }
    }
    if (without_zone == placement->n_nodes) {
        return;
    }
    char cell[CTL_CELL_SIZE];
    if (without_zone > 0) {
        (void)snprintf(cell, sizeof cell, " and %zu more", without_zone - 1);
        (void)printf("zones   warning: node.zone is not set on %s%s, so the effect of a zone "
                     "failure is unknown\n",
                     example, without_zone > 1 ? cell : "");
    } else if (placement->shards_at_zone_risk > 0) {
        (void)printf("zones   %s shards would not tolerate the loss of one of their zones\n",
                     format_shard_count(status->health, placement->shards_at_zone_risk, cell));
    } else if (status->health->has_replication &&
               status->health->replication.at_risk_if_a_node_fails == 0) {
        (void)puts("zones   any one zone may fail without a loss of quorum");
    }
}

/* Prints the shards whose repair or move needs an operator's action. The other reasons are either
 * transient or reported on the "shards" line. */
static void print_blocked_shards(const struct status *status)
{
    for (size_t i = 0; i < status->placement->n_blocked_counts; i++) {
        const Norikv__V1__BlockedCount *blocked = status->placement->blocked_counts[i];
        if (strcmp(blocked->reason, "no_space") == 0 ||
            strcmp(blocked->reason, "too_few_nodes") == 0 ||
            strcmp(blocked->reason, "copies_stalled") == 0 ||
            strcmp(blocked->reason, "no_link") == 0 ||
            strcmp(blocked->reason, "targets_down") == 0) {
            char cell[CTL_CELL_SIZE];
            (void)printf("blocked %s shards cannot be repaired or moved: %s\n",
                         format_shard_count(status->health, blocked->count, cell),
                         ctl_placement_explain(blocked->reason));
        }
    }
}

/* The health reason names only one problem, so it does not show these conditions while a node is
 * down, although they may prevent the repair of that node's replicas. */
static void print_full_disks(const struct ctl_health *health)
{
    struct node_list full = {0};
    struct node_list rebuilding = {0};
    for (size_t i = 0; i < health->node_count; i++) {
        const struct ctl_health_node *node = &health->nodes[i];
        if ((node->conditions & NK_CONDITION(DISK_FULL)) != 0) {
            node_list_add(&full, node->id);
        } else if ((node->conditions & NK_CONDITION(REBUILD_NEEDS_SPACE)) != 0) {
            node_list_add(&rebuilding, node->id);
        }
    }
    if (full.count > 0) {
        (void)printf("space   the %s of %s %s or delete data\n",
                     node_list_choose(&full, "disk", "disks"), node_list_format(&full),
                     node_list_choose(&full, "is full; enlarge it", "are full; enlarge them"));
    }
    print_node_list(
        "space", &rebuilding,
        "has too little space to rebuild its diverged replicas; enlarge its disk",
        "have too little space to rebuild their diverged replicas; enlarge their disks");
}

static void print_space(const Norikv__V1__Placement *placement)
{
    char cell[CTL_CELL_SIZE];
    struct node_list full = {0};
    for (size_t i = 0; i < placement->n_nodes; i++) {
        if (placement->nodes[i]->above_watermark) {
            node_list_add(&full, placement->nodes[i]->node_id);
        }
    }
    print_node_list("space", &full, "is above its high watermark and accepts no new replicas",
                    "are above their high watermark and accept no new replicas");
    if (strcmp(placement->spare_capacity, "sufficient") == 0) {
        (void)puts("space   the replicas of any one node would fit on the other nodes");
    } else if (strcmp(placement->spare_capacity, "insufficient") == 0) {
        (void)printf("space   warning: too little disk space to repair the loss of a node (%s "
                     "short); add a node or enlarge the disks\n",
                     ctl_bytes(placement->capacity_shortfall_bytes, cell));
    } else if (strcmp(placement->spare_capacity, "unknown") == 0) {
        (void)puts("space   unknown: some replicas are unavailable or being moved");
    }
}

static void print_placement(const struct status *status)
{
    const Norikv__V1__Placement *placement = status->placement;
    print_failed_zones(status);
    print_zones(status);
    struct node_list leaving = {0};
    for (size_t i = 0; i < placement->n_nodes; i++) {
        if (placement->nodes[i]->decommissioning) {
            node_list_add(&leaving, placement->nodes[i]->node_id);
        }
    }
    print_node_list("moves", &leaving, "is being decommissioned", "are being decommissioned");
    if (placement->paused || placement->step_count > 0) {
        (void)printf("moves   %" PRIu32 " pending%s (see " CTL_PROGRAM " placement plan)\n",
                     placement->step_count, placement->paused ? "; placement is paused" : "");
    }
}

/* Returns the number of shards that have been written. */
static size_t shards_in_use(const struct status *status)
{
    return status->health->total_shards > 0 ? status->health->active_shards
                                            : status->view->n_shards;
}

static size_t shards_without_leader(const struct status *status)
{
    return status->health->has_replication ? status->health->replication.unavailable
                                           : ctl_view_leaderless(status->view);
}

/* Returns whether no shard has a leader. Usage is then unknown, because only leaders report it. */
static bool is_full_outage(const struct status *status)
{
    return covers_all_shards(status->health, shards_without_leader(status));
}

/* Returns whether a count of affected shards is printed as a number. */
static bool covers_some_shards(const struct ctl_health *health, size_t count)
{
    return count > 0 && !covers_all_shards(health, count);
}

static void print_shards(const struct status *status)
{
    const struct ctl_health *health = status->health;
    const struct nk_health_replication *replication = &health->replication;
    char cell[CTL_CELL_SIZE];
    if (is_full_outage(status)) {
        (void)printf("shards  %u (usage unknown)", health->total_shards);
    } else if (health->total_shards > 0) {
        (void)printf("shards  %zu in use of %u", shards_in_use(status), health->total_shards);
    } else {
        (void)printf("shards  %zu in use", shards_in_use(status));
    }
    if (shards_without_leader(status) > 0) {
        (void)printf(", %s without a leader",
                     format_shard_count(health, shards_without_leader(status), cell));
    }
    size_t listed = nk_min_size(replication->unavailable, NK_HEALTH_LISTED_SHARDS_MAX);
    for (size_t i = 0; i < listed; i++) {
        (void)fputs(i == 0 ? " (" : ", ", stdout);
        if (replication->first_unavailable[i] == health->total_shards) {
            (void)fputs("system", stdout);
        } else {
            (void)printf("%u", replication->first_unavailable[i]);
        }
    }
    (void)fputs(listed == 0 ? "" : listed < replication->unavailable ? ", ...)" : ")", stdout);
    if (replication->under_replicated > 0) {
        (void)printf(", %s under-replicated",
                     format_shard_count(health, replication->under_replicated, cell));
    }
    (void)putchar('\n');
    if (covers_some_shards(health, replication->unavailable) ||
        covers_some_shards(health, replication->under_replicated)) {
        (void)printf(
            "        Counts of affected shards cover the %u data shards and the system shard.\n",
            health->total_shards);
    }
    if (shards_without_leader(status) > 0 && !ctl_view_all_nodes_up(status->view)) {
        (void)puts("        Start the nodes that are down. If their data is permanently lost, see\n"
                   "        \"" CTL_PROGRAM " recover --help\".");
    }
}

/* Returns the data shards that are in a condition, in ascending order. The caller must free the
 * array. */
static uint32_t *find_shards(const struct ctl_health *health, enum nk_shard_condition condition,
                             size_t *out_count)
{
    uint32_t *shards = nk_alloc_zero(health->total_shards + 1, sizeof *shards);
    *out_count = 0;
    for (uint32_t id = 0; id < health->total_shards; id++) {
        if (ctl_health_shard_condition(health, id) == condition) {
            shards[(*out_count)++] = id;
        }
    }
    return shards;
}

static void print_reopening_advice(enum nk_shard_condition condition, bool all_shards,
                                   const char *list)
{
    if (condition == NK_SHARD_RESTORING) {
        (void)puts("        Wait while \"" CTL_PROGRAM " operations\" lists a running restore.");
    } else {
        (void)puts("        After a recovery, a shard may be newer than every backup. To print the "
                   "command that\n"
                   "        preserves the most data for each shard, run\n"
                   "          " CTL_PROGRAM " recover");
    }
    if (all_shards) {
        (void)puts("        To restore a new cluster, including its users and schedules, run\n"
                   "          " CTL_PROGRAM " restore BACKUP");
    }
    (void)printf("        To restore only the keys from a backup in \"" CTL_PROGRAM
                 " backup list\", run\n"
                 "          " CTL_PROGRAM " restore BACKUP --shards %s --replace\n"
                 "        To reopen the shards with their current contents instead, run\n"
                 "          " CTL_PROGRAM " accept --shards %s\n",
                 list, list);
}

/* Prints the shards that are in a closed condition, and the commands that reopen them. The
 * commands contain the complete list, so that they can be run as printed. */
static void print_closed_shards(const struct ctl_health *health, enum nk_shard_condition condition)
{
    size_t count;
    uint32_t *shards = find_shards(health, condition, &count);
    struct nk_buf summary = {0};
    struct nk_buf list = {0};
    shard_list_summarize(&summary, shards, count);
    shard_list_format(&list, shards, count);
    if (count > 0) {
        (void)printf("closed  these shards reject requests %s: %s\n",
                     condition == NK_SHARD_RESTORING ? "until their restore completes"
                                                     : "and are awaiting a restore",
                     (const char *)summary.data);
        print_reopening_advice(condition, count == health->total_shards, (const char *)list.data);
    }
    nk_buf_deinit(&summary);
    nk_buf_deinit(&list);
    nk_free(shards);
}

/* Prints the corrupt shards that have no other replica from which they could be repaired. */
static void print_corrupt_shards(const struct status *status)
{
    for (size_t i = 0; i < status->health->node_count; i++) {
        if (status->health->nodes[i].corrupt_shards[0] != '\0') {
            (void)printf(
                "corrupt %s has the only replica of these shards, and it is corrupt: %s\n"
                "        Only their keys are unavailable. The node's shardhost log lists the "
                "corrupt files.\n"
                "        Restore a backup into a new cluster, or restore data_dir from a copy.\n",
                status->health->nodes[i].id, status->health->nodes[i].corrupt_shards);
        }
    }
}

static void print_diverged_shards(const struct ctl_health *health)
{
    bool unresolved = false;
    for (size_t i = 0; i < health->node_count; i++) {
        const struct ctl_health_node *node = &health->nodes[i];
        if (node->diverged_shards[0] != '\0') {
            (void)printf("digest  %s has diverged shards (and differs from these nodes): %s\n",
                         node->id, node->diverged_shards);
            unresolved = true;
        }
    }
    if (unresolved) {
        (void)puts("        No majority of independent replicas agrees, so these shards are not "
                   "moved or repaired.\n"
                   "        To keep one node's data, run: norikvctl accept --shards N --from NODE\n"
                   "        To use a backup instead, run: norikvctl restore BACKUP --shards N "
                   "--replace\n"
                   "        See \"Replicas have diverged\" in the troubleshooting guide.");
    }
    for (size_t i = 0; i < health->node_count; i++) {
        const struct ctl_health_node *node = &health->nodes[i];
        if (node->rebuilding_shards[0] != '\0') {
            (void)printf("digest  %s has diverged from the other replicas of these shards: %s\n"
                         "        Its replicas do not serve requests, and are rebuilt "
                         "automatically as soon as\n"
                         "        a second copy of them fits below the disk's high watermark.\n",
                         node->id, node->rebuilding_shards);
        }
        if (node->set_aside_replicas > 0) {
            (void)printf("digest  %s keeps the data of diverged replicas in data_dir/diverged: "
                         "%" PRIu32 "\n"
                         "        Test the node's memory and disk, and delete that directory when "
                         "you no longer need it.\n",
                         node->id, node->set_aside_replicas);
        }
    }
}

static void print_backup_warnings(const Norikv__V1__BackupStatus *backup)
{
    if (backup == NULL) {
        (void)puts("backup  unknown: the active admin process did not report its status");
        return;
    }
    if (backup->target == NORIKV__V1__BACKUP_STATUS__TARGET_HEALTH__FAILING) {
        (void)puts("backup  warning: the target is failing; see the log of the active admin");
    } else if (backup->target == NORIKV__V1__BACKUP_STATUS__TARGET_HEALTH__HUNG) {
        (void)puts("backup  warning: the target is not responding");
    }
    if (backup->deletion_suspended) {
        (void)puts("backup  warning: deletion is suspended, because a second writer was detected "
                   "or a recovery lost the system shard; see \"Resume deletion\" in the manual");
    }
}

static void print_size(const struct status *status)
{
    const struct ctl_health *health = status->health;
    if (is_full_outage(status)) {
        (void)puts("keys    unknown: no shard has a leader");
        return;
    }
    if (!health->has_size) {
        (void)puts(strcmp(health->status, "unknown") == 0
                       ? "keys    unknown: cannot fetch /health from the node (see --http)"
                       : "keys    unknown: the gateway did not report the amount of data");
        if (status->http_error[0] != '\0') {
            (void)printf("        %s\n", status->http_error);
        }
        return;
    }
    char cell[CTL_CELL_SIZE];
    const char *note = shards_without_leader(status) > 0 ? " in the shards that have a leader" : "";
    (void)printf("keys    about %" PRIu64 "%s\nbytes   %s%s\n", health->keys, note,
                 ctl_bytes(health->data_bytes, cell), note);
}

enum node_kind { NODE_DOWN, NODE_SUSPECT, NODE_UNDESCRIBED, NODE_DEGRADED, NODE_UP };

static enum node_kind classify_node(const struct status *status,
                                    const Norikv__V1__ClusterNode *node)
{
    const struct ctl_health_node *state = ctl_health_node(status->health, node->id);
    if (strcmp(ctl_view_node_state(node), "up") != 0) {
        return strcmp(ctl_view_node_state(node), "down") == 0 ? NODE_DOWN : NODE_SUSPECT;
    }
    return !state->described                   ? NODE_UNDESCRIBED
           : state->degraded_reason[0] != '\0' ? NODE_DEGRADED
                                               : NODE_UP;
}

static void print_node(const struct status *status, const Norikv__V1__ClusterNode *node)
{
    const struct ctl_health_node *state = ctl_health_node(status->health, node->id);
    char sync[24];
    ctl_view_sync(state, sync);
    (void)printf("node    %s  %s  %s  sync %s%s%s\n", node->id, ctl_view_address(node),
                 ctl_view_node_state(node), sync, state->degraded_reason[0] != '\0' ? ": " : "",
                 state->degraded_reason);
    if (state->described && strcmp(node->role, "failed") == 0) {
        (void)puts("        Its shardhost is responding, but its gossip process is not.");
    }
}

static void print_nodes(const struct status *status)
{
    static const char *const predicates[NODE_UP] = {
        [NODE_DOWN] = "are down",
        [NODE_SUSPECT] = "are suspect",
        [NODE_UNDESCRIBED] = "are up, but their details are unknown",
        [NODE_DEGRADED] = "are degraded (see " CTL_PROGRAM " nodes)",
    };
    const Norikv__V1__ClusterView *view = status->view;
    struct node_list lists[NODE_UP + 1] = {0};
    for (size_t i = 0; i < view->n_nodes && view->n_nodes > LISTED_NODES_MAX; i++) {
        node_list_add(&lists[classify_node(status, view->nodes[i])], view->nodes[i]->id);
    }
    for (size_t i = 0; i < view->n_nodes; i++) {
        enum node_kind kind = classify_node(status, view->nodes[i]);
        if (lists[kind].count <= (kind == NODE_UP ? 0 : NODE_LIST_NAMED_MAX)) {
            print_node(status, view->nodes[i]);
        }
    }
    for (enum node_kind kind = 0; kind < NODE_UP; kind++) {
        if (lists[kind].count > NODE_LIST_NAMED_MAX) {
            (void)printf("nodes   %s %s\n", node_list_format(&lists[kind]), predicates[kind]);
        }
    }
    if (lists[NODE_UP].count > 0) {
        (void)printf("nodes   %zu of %zu are up and not degraded (see " CTL_PROGRAM " nodes)\n",
                     lists[NODE_UP].count, view->n_nodes);
    }
}

static void print_text(const struct status *status)
{
    (void)printf("health  %s%s%s\n", status->health->status,
                 status->health->reason[0] != '\0' ? ": " : "", status->health->reason);
    if (!is_bootstrapped(status->health)) {
        (void)puts(
            "        The cluster has not bootstrapped yet, so it cannot serve requests. "
            "Bootstrap starts\n"
            "        when all nodes in cluster.seed_nodes, or cluster.bootstrap_expect nodes, "
            "are running.");
    }
    if (status->health->detail[0] != '\0') {
        (void)printf("        %s\n", status->health->detail);
    }
    if (status->health->cluster_version[0] != '\0') {
        (void)printf("version %s%s\n", status->health->cluster_version,
                     status->health->cluster_version_held ? " (held)" : "");
    }
    print_nodes(status);
    if (!is_bootstrapped(status->health)) {
        return;
    }
    print_shards(status);
    print_closed_shards(status->health, NK_SHARD_AWAITING_RESTORE);
    print_closed_shards(status->health, NK_SHARD_RESTORING);
    print_corrupt_shards(status);
    print_diverged_shards(status->health);
    print_repairs(status);
    print_links(status->health);
    print_missing_nodes(status->health);
    print_risk(status->health);
    if (status->placement != NULL) {
        print_placement(status);
        print_blocked_shards(status);
        print_space(status->placement);
    }
    print_full_disks(status->health);
    print_backup_warnings(status->backup);
    print_size(status);
}

/* Writes one array of shard IDs for each condition other than serving. */
static void write_conditions(struct nk_json *json, const struct ctl_health *health)
{
    for (enum nk_shard_condition condition = NK_SHARD_SERVING + 1;
         condition < NK_SHARD_CONDITION_COUNT; condition++) {
        size_t count;
        uint32_t *shards = find_shards(health, condition, &count);
        nk_json_name(json, nk_shard_condition_code(condition));
        nk_json_open(json, '[');
        for (size_t i = 0; i < count; i++) {
            nk_json_number(json, shards[i]);
        }
        nk_json_close(json, ']');
        nk_free(shards);
    }
}

void ctl_status_json(const struct ctl_common *common, const struct ctl_view *view,
                     struct nk_buf *out)
{
    struct nk_arena arena;
    const struct status collected = collect_status(common, view, &arena);
    const struct status *status = &collected;
    struct nk_json json;
    nk_json_init(&json, out);
    nk_json_open(&json, '{');
    ctl_json_text(&json, "health", status->health->status);
    ctl_json_text(&json, "reason", status->health->reason);
    if (status->health->detail[0] != '\0') {
        ctl_json_text(&json, "detail", status->health->detail);
    }
    ctl_json_text(&json, "version", status->health->cluster_version);
    nk_json_name(&json, "version_held");
    nk_json_bool(&json, status->health->cluster_version_held);
    nk_json_name(&json, "nodes");
    nk_json_open(&json, '[');
    for (size_t i = 0; i < status->view->n_nodes; i++) {
        nk_json_open(&json, '{');
        ctl_view_node_json(&json, view, status->view->nodes[i]);
        nk_json_close(&json, '}');
    }
    nk_json_close(&json, ']');
    nk_json_name(&json, "shards");
    nk_json_open(&json, '{');
    const struct nk_health_replication *replication = &status->health->replication;
    if (status->health->total_shards > 0) {
        ctl_json_number(&json, "total", status->health->total_shards);
    }
    ctl_json_number(&json, "in_use", shards_in_use(status));
    ctl_json_number(&json, "without_leader", shards_without_leader(status));
    if (status->health->has_replication) {
        ctl_json_number(&json, "under_replicated", replication->under_replicated);
        ctl_json_number(&json, "unknown", replication->unknown);
        write_conditions(&json, status->health);
    }
    nk_json_close(&json, '}');
    if (status->health->has_replication) {
        ctl_json_number(&json, "at_risk_if_a_node_fails", replication->at_risk_if_a_node_fails);
        ctl_json_number(&json, "single_copy", replication->single_copy);
        ctl_json_number(&json, "missing_nodes", replication->missing_nodes);
        ctl_json_number(&json, "nodes_without_zone", replication->nodes_without_zone);
    }
    if (status->placement != NULL) {
        nk_json_name(&json, "placement");
        nk_json_open(&json, '{');
        ctl_json_number(&json, "step_count", status->placement->step_count);
        ctl_json_number(&json, "shards_at_zone_risk", status->placement->shards_at_zone_risk);
        ctl_json_number(&json, "blocked_count", status->placement->blocked_count);
        ctl_json_text(&json, "spare_capacity", status->placement->spare_capacity);
        ctl_json_number(&json, "capacity_shortfall_bytes",
                        status->placement->capacity_shortfall_bytes);
        nk_json_name(&json, "paused");
        nk_json_bool(&json, status->placement->paused);
        nk_json_close(&json, '}');
    }
    if (status->backup != NULL) {
        char cell[CTL_CELL_SIZE];
        nk_json_name(&json, "backup");
        nk_json_open(&json, '{');
        ctl_json_text(&json, "target",
                      ctl_enum(&norikv__v1__backup_status__target_health__descriptor,
                               (int)status->backup->target, cell));
        nk_json_name(&json, "deletion_suspended");
        nk_json_bool(&json, status->backup->deletion_suspended);
        nk_json_close(&json, '}');
    }
    if (status->health->has_size) {
        ctl_json_number(&json, "keys_estimated", status->health->keys);
        ctl_json_number(&json, "data_bytes", status->health->data_bytes);
    }
    nk_json_close(&json, '}');
    nk_buf_append_u8(out, '\n');
    nk_arena_deinit(&arena);
}
