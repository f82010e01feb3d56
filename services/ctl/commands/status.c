/* Implements "norikvctl status".
 *
 * Nodes and shards come from Meta.WatchCluster, the problems and their remedies from
 * Admin.GetProblems, the quotas from Admin.ListKeyspaces, and the totals from /health. The
 * WatchCluster response includes the node's HTTP port, so the user needs to specify only the gRPC
 * address. */

#include <stdio.h>
#include <string.h>

#include "common/base/alloc.h"
#include "common/base/units.h"
#include "common/registry/problem_list.h"
#include "common/service/node_list.h"

#include "services/ctl/command_text.h"
#include "services/ctl/json/json.h"
#include "services/ctl/output.h"
#include "services/ctl/repair.h"
#include "services/ctl/view.h"

static const char help[] =
    "Usage: norikvctl status [OPTION...]\n"
    "\n"
    "Show the health of the cluster, a summary of its nodes and shards, its problems, any\n"
    "repairs in progress, and the approximate amount of stored data. The amount of data counts\n"
    "each shard once, regardless of the number of replicas.\n"
    "\n"
    "Each problem is followed by its remedies, in order of preference. With --json, a problem\n"
    "has a code, a severity, its nodes and its shards, and a command is an array of arguments.\n"
    "\n"
    "In a cluster of more than 12 nodes, only the nodes that have a problem are listed. The\n"
    "nodes command and --json list all nodes.\n"
    "\n"
    "The line labeled \"risk\" shows the largest number of shards that would lose their quorum if\n"
    "a single node failed now. It is based on the same check as the ok-to-stop command. Counts\n"
    "of affected shards include the system shard, which stores cluster metadata.\n"
    "\n"
    "If the cluster has more nodes than its replication factor, the line labeled \"space\" shows\n"
    "whether the other nodes have the disk space to re-create the replicas of a failed node.\n"
    "\n"
    "With an operator's credentials, a line labeled \"quota\" reports each exceeded quota.\n"
    "\n"
    "The most severe problem determines the health. Warnings do not affect the exit status.\n"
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

struct status {
    const struct ctl_common *common;
    const Norikv__V1__ClusterView *view;
    const struct ctl_health *health;
    const char *http_error;

    /* The health status to report, and its reason. */
    const char *verdict;
    const char *reason;

    /* NULL if the problems are unknown, in which case `problems_error` may give the reason. */
    const Norikv__V1__GetProblemsResponse *problems;
    char problems_error[CLIENT_ERROR_BYTES_MAX];

    /* NULL if the active admin process did not respond. */
    const Norikv__V1__BackupStatus *backup;
    const Norikv__V1__Placement *placement;

    /* NULL if the keyspaces are unknown, for example because the user may not list them. */
    const Norikv__V1__ListKeyspacesResponse *keyspaces;
};

static enum ctl_exit print_status(const struct ctl_view_command *command,
                                  const struct ctl_view *view);
static void print_text(const struct status *status);
static void write_json(const struct status *status, const struct ctl_view *view,
                       struct nk_buf *out);

static bool is_bootstrapped(const struct ctl_health *health)
{
    return strcmp(health->reason, "not-bootstrapped") != 0;
}

/* Prefers the placement, because it is based on reports that were collected for this command.
 * /health is based on periodic reports, which may precede a hold or a release. */
static bool is_version_held(const struct status *status)
{
    return status->placement != NULL && status->placement->cluster_version != NULL
               ? status->placement->cluster_version->held
               : status->health->cluster_version_held;
}

/* Derives the verdict from the problems, which are more recent than /health. If they are only
 * warnings, the verdict of /health remains, because the totals come from that document. */
static void apply_severities(struct status *status)
{
    const char *reason;
    enum nk_health_status derived =
        nk_problems_status(status->problems->problems, status->problems->n_problems, &reason);
    if (derived != NK_HEALTHY) {
        status->verdict = nk_health_status_name(derived);
        status->reason = reason;
    }
}

/* Returns the keyspaces, or NULL if any of them is unknown. An anonymous client does not request
 * them, because each health check of a secured cluster would add a rejection to the audit log. */
static const Norikv__V1__ListKeyspacesResponse *fetch_keyspaces(const struct ctl_common *common,
                                                                struct nk_arena *arena)
{
    if (common->files.token == NULL && common->files.secret == NULL && common->files.cert == NULL) {
        return NULL;
    }
    Norikv__V1__ListKeyspacesRequest request = NORIKV__V1__LIST_KEYSPACES_REQUEST__INIT;
    const Norikv__V1__ListKeyspacesResponse *list =
        ctl_view_query_admin(common, "/norikv.v1.Admin/ListKeyspaces", &request.base,
                             &norikv__v1__list_keyspaces_response__descriptor, arena);
    return list != NULL && list->n_unavailable_shards == 0 ? list : NULL;
}

static bool exceeds_quota(const Norikv__V1__Keyspace *keyspace)
{
    return keyspace->quota_bytes != 0 && keyspace->bytes > keyspace->quota_bytes;
}

/* Initializes `out_arena`, which holds part of the result. */
static struct status collect_status(const struct ctl_common *common, const struct ctl_view *view,
                                    struct nk_arena *out_arena)
{
    static const struct client_method method = {
        .path = "/norikv.v1.Admin/GetProblems",
        .response = &norikv__v1__get_problems_response__descriptor,
    };
    nk_arena_init(out_arena, 4 * NK_KIB, 64 * NK_MIB);
    struct status status = {
        .common = common,
        .view = &view->cluster,
        .health = view->health,
        .http_error = view->http_error,
        .verdict = view->health->status,
        .reason = view->health->reason,
    };
    if (!is_bootstrapped(view->health)) {
        return status;
    }
    struct nk_text reason;
    nk_text_init(&reason, status.problems_error, sizeof status.problems_error);
    const struct client client = ctl_client(common, out_arena);
    Norikv__V1__GetProblemsRequest request = NORIKV__V1__GET_PROBLEMS_REQUEST__INIT;
    ProtobufCMessage *response = NULL;
    enum client_result result = client_call(&client, &method, &request.base, &response, &reason);
    if (result == CLIENT_OK) {
        status.problems = (const Norikv__V1__GetProblemsResponse *)response;
        status.backup = status.problems->backup;
        status.placement = status.problems->placement;
        apply_severities(&status);

        /* The listing reads every shard, so it would delay the report of an outage. */
        if (strcmp(status.verdict, nk_health_status_name(NK_UNHEALTHY)) != 0) {
            status.keyspaces = fetch_keyspaces(common, out_arena);
        }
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
    struct nk_arena arena;
    const struct status status = collect_status(&command->common, view, &arena);
    if (command->common.json) {
        struct nk_buf json = {0};
        write_json(&status, view, &json);
        (void)fwrite(json.data, 1, json.size, stdout);
        nk_buf_deinit(&json);
    } else {
        print_text(&status);
    }
    nk_arena_deinit(&arena);
    return strcmp(status.verdict, "healthy") == 0 ? CTL_OK : CTL_BAD;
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
static void print_node_list(const char *label, struct nk_node_list *list, const char *singular,
                            const char *plural)
{
    if (list->count > 0) {
        (void)printf("%-7s %s %s\n", label, nk_node_list_format(list),
                     nk_node_list_choose(list, singular, plural));
    }
}

static void print_problem(const struct ctl_common *common, const Norikv__V1__Problem *problem)
{
    (void)printf("%-7s %s\n", problem->category, problem->summary);
    for (size_t i = 0; i < problem->n_remedies; i++) {
        const Norikv__V1__Remedy *remedy = problem->remedies[i];
        (void)printf("        %s\n", remedy->description);
        if (remedy->n_command > 0) {
            struct nk_buf line = {0};
            for (size_t k = 0; k < remedy->n_command; k++) {
                ctl_append_argument(&line, remedy->command[k]);
            }
            ctl_append_connection_options(&line, common);
            (void)printf("         %s\n", (const char *)line.data);
            nk_buf_deinit(&line);
        }
    }
}

static void print_problems(const struct status *status)
{
    if (status->problems == NULL) {
        (void)printf("advice  unavailable: %s\n", status->problems_error);
        return;
    }
    for (size_t i = 0; i < status->problems->n_problems; i++) {
        print_problem(status->common, status->problems->problems[i]);
    }
}

static void print_quotas(const Norikv__V1__ListKeyspacesResponse *list)
{
    for (size_t i = 0; list != NULL && i < list->n_keyspaces; i++) {
        const Norikv__V1__Keyspace *keyspace = list->keyspaces[i];
        char cell[CTL_CELL_SIZE];
        if (exceeds_quota(keyspace)) {
            (void)printf("quota   keyspace %s exceeds its quota of %s, so its puts fail\n",
                         keyspace->name, ctl_bytes(keyspace->quota_bytes, cell));
        }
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
}

static void print_risk(const struct ctl_health *health)
{
    const struct nk_health_replication *replication = &health->replication;
    if (!health->has_replication) {
        (void)puts("risk    unknown: the gateway did not report the replication state");
    } else if (covers_all_shards(health, replication->unknown)) {
        (void)puts("risk    unknown: no replication report for any shard");
    } else if (replication->unknown > 0) {
        (void)printf("risk    unknown: no replication report for %u %s\n", replication->unknown,
                     replication->unknown == 1 ? "shard" : "shards");
    } else if (replication->unavailable > health->total_shards) {
        (void)puts("risk    every shard is unavailable");
    } else if (replication->at_risk_if_a_node_fails == 0) {
        (void)puts("risk    any one node may fail without a loss of quorum");
    } else {
        if (covers_all_shards(health, replication->at_risk_if_a_node_fails)) {
            (void)fputs("risk    if a node fails now, all shards may become unavailable", stdout);
        } else if (replication->at_risk_if_a_node_fails == 1) {
            (void)fputs("risk    if a node fails now, 1 shard may become unavailable", stdout);
        } else {
            (void)printf("risk    if a node fails now, up to %u shards become unavailable",
                         replication->at_risk_if_a_node_fails);
        }
        if (covers_all_shards(health, replication->single_copy)) {
            (void)fputs("; every shard has only one replica", stdout);
        } else if (replication->single_copy > 0) {
            (void)printf("; %u %s only one replica", replication->single_copy,
                         replication->single_copy == 1 ? "has" : "have");
        }
        (void)putchar('\n');
    }
}

/* Prints that a zone may fail, if that is certain. A node without a zone may share a failure domain
 * with any other node. */
static void print_zones(const struct status *status)
{
    const Norikv__V1__Placement *placement = status->placement;
    bool is_safe = placement->n_nodes > 0 && placement->shards_at_zone_risk == 0 &&
                   status->health->has_replication &&
                   status->health->replication.at_risk_if_a_node_fails == 0;
    for (size_t i = 0; i < placement->n_nodes; i++) {
        is_safe &= placement->nodes[i]->zone[0] != '\0';
    }
    if (is_safe) {
        (void)puts("zones   any one zone may fail without a loss of quorum");
    }
}

static void print_space(const Norikv__V1__Placement *placement)
{
    if (strcmp(placement->spare_capacity, "sufficient") == 0) {
        (void)puts("space   the replicas of any one node would fit on the other nodes");
    } else if (strcmp(placement->spare_capacity, "unknown") == 0) {
        (void)puts("space   unknown: some replicas are unavailable or being moved");
    }
}

static void print_placement(const struct status *status)
{
    const Norikv__V1__Placement *placement = status->placement;
    print_zones(status);
    struct nk_node_list leaving = {0};
    for (size_t i = 0; i < placement->n_nodes; i++) {
        if (placement->nodes[i]->decommissioning) {
            nk_node_list_add(&leaving, placement->nodes[i]->node_id);
        }
    }
    print_node_list("moves", &leaving, "is being decommissioned", "are being decommissioned");
    if (placement->paused || placement->step_count > 0) {
        (void)printf("moves   %" PRIu32 " pending%s (see the placement plan command)\n",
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

/* Returns whether the total size lacks shards whose leaders have not reported to the gateway. */
static bool has_unreported_shards(const struct ctl_health *health)
{
    return health->has_replication && health->replication.unknown > 0;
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
    if (has_unreported_shards(health)) {
        (void)puts("keys    unknown: the leaders of some shards have not reported yet");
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
    (void)printf("node    %s  %s  %s  sync %s%s%s\n", node->id,
                 ctl_view_address(status->health, node), ctl_view_node_state(node), sync,
                 state->degraded_reason[0] != '\0' ? ": " : "", state->degraded_reason);
}

static void print_nodes(const struct status *status)
{
    static const char *const predicates[NODE_UP] = {
        [NODE_DOWN] = "are down",
        [NODE_SUSPECT] = "are suspect",
        [NODE_UNDESCRIBED] = "are up, but their details are unknown",
        [NODE_DEGRADED] = "are degraded (see the nodes command)",
    };
    const Norikv__V1__ClusterView *view = status->view;
    struct nk_node_list lists[NODE_UP + 1] = {0};
    for (size_t i = 0; i < view->n_nodes && view->n_nodes > LISTED_NODES_MAX; i++) {
        nk_node_list_add(&lists[classify_node(status, view->nodes[i])], view->nodes[i]->id);
    }
    for (size_t i = 0; i < view->n_nodes; i++) {
        enum node_kind kind = classify_node(status, view->nodes[i]);
        if (lists[kind].count <= (kind == NODE_UP ? 0 : NK_NODE_LIST_NAMED_MAX)) {
            print_node(status, view->nodes[i]);
        }
    }
    for (enum node_kind kind = 0; kind < NODE_UP; kind++) {
        if (lists[kind].count > NK_NODE_LIST_NAMED_MAX) {
            (void)printf("nodes   %s %s\n", nk_node_list_format(&lists[kind]), predicates[kind]);
        }
    }
    if (lists[NODE_UP].count > 0) {
        (void)printf("nodes   %zu of %zu are up and not degraded (see the nodes command)\n",
                     lists[NODE_UP].count, view->n_nodes);
    }
}

static void print_text(const struct status *status)
{
    (void)printf("health  %s%s%s\n", status->verdict, status->reason[0] != '\0' ? ": " : "",
                 status->reason);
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
    if (ctl_cluster_id(status->common)[0] != '\0') {
        (void)printf("cluster %s\n", ctl_cluster_id(status->common));
    }
    if (status->health->cluster_version[0] != '\0') {
        (void)printf("version %s%s\n", status->health->cluster_version,
                     is_version_held(status) ? " (held)" : "");
    }
    print_nodes(status);
    if (!is_bootstrapped(status->health)) {
        return;
    }
    print_shards(status);
    print_problems(status);
    print_quotas(status->keyspaces);
    print_repairs(status);
    print_risk(status->health);
    if (status->placement != NULL) {
        print_placement(status);
        print_space(status->placement);
    }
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

static void write_problems(struct nk_json *json, const struct status *status)
{
    if (status->problems == NULL) {
        if (status->problems_error[0] != '\0') {
            ctl_json_text(json, "problems_error", status->problems_error);
        }
        return;
    }
    nk_json_name(json, "problems");
    nk_json_open(json, '[');
    for (size_t i = 0; i < status->problems->n_problems; i++) {
        nk_data_json_write(json, &status->problems->problems[i]->base, 0);
    }
    nk_json_close(json, ']');
}

static void write_quotas(struct nk_json *json, const Norikv__V1__ListKeyspacesResponse *list)
{
    nk_json_name(json, "keyspaces_over_quota");
    nk_json_open(json, '[');
    for (size_t i = 0; i < list->n_keyspaces; i++) {
        if (exceeds_quota(list->keyspaces[i])) {
            nk_json_string(json, nk_bytes_of_string(list->keyspaces[i]->name));
        }
    }
    nk_json_close(json, ']');
}

static void write_json(const struct status *status, const struct ctl_view *view, struct nk_buf *out)
{
    struct nk_json json;
    nk_json_init(&json, out);
    nk_json_open(&json, '{');
    ctl_json_text(&json, "health", status->verdict);
    ctl_json_text(&json, "reason", status->reason);
    if (status->health->detail[0] != '\0') {
        ctl_json_text(&json, "detail", status->health->detail);
    }
    if (ctl_cluster_id(status->common)[0] != '\0') {
        ctl_json_text(&json, "cluster", ctl_cluster_id(status->common));
    }
    ctl_json_text(&json, "version", status->health->cluster_version);
    nk_json_name(&json, "version_held");
    nk_json_bool(&json, is_version_held(status));
    write_problems(&json, status);
    if (status->keyspaces != NULL) {
        write_quotas(&json, status->keyspaces);
    }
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
    if (status->health->has_size && !has_unreported_shards(status->health)) {
        ctl_json_number(&json, "keys_estimated", status->health->keys);
        ctl_json_number(&json, "data_bytes", status->health->data_bytes);
    }
    nk_json_close(&json, '}');
    nk_buf_append_u8(out, '\n');
}

void ctl_status_json(const struct ctl_common *common, const struct ctl_view *view,
                     struct nk_buf *out)
{
    struct nk_arena arena;
    const struct status status = collect_status(common, view, &arena);
    write_json(&status, view, out);
    nk_arena_deinit(&arena);
}
