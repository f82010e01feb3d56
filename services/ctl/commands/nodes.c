/* Implements "norikvctl nodes". */

#include <stdio.h>

#include "common/base/units.h"
#include "proto/norikv/v1/admin.pb-c.h"

#include "services/ctl/json/json.h"
#include "services/ctl/output.h"
#include "services/ctl/view.h"

static const char help[] =
    "Usage: norikvctl nodes [OPTION...]\n"
    "\n"
    "List the nodes in the cluster. For each node, the output shows its client address, the\n"
    "number of shards that it leads, and the number of replicas that it hosts.\n"
    "\n"
    "The STATE column shows whether the node is up, suspect or down. The SYNC column shows the\n"
    "average time that the node takes to sync its Raft log, which helps to identify slow disks.\n"
    "If a node has a problem that makes it a poor leader, the DEGRADED column names the\n"
    "problem.\n"
    "\n"
    "While a node is being decommissioned, its state is followed by \",decommissioning\". This\n"
    "detail is omitted if the active admin process does not respond.\n"
    "\n" CTL_WATCH_HELP CTL_COMMON_HELP "\n"
    "Exit status: 0 if all nodes are up; 1 if a node is suspect or down; 2 on any other error.\n"
    "\n"
    "Examples:\n"
    "  norikvctl nodes --watch\n";

static void count_shards(const Norikv__V1__ClusterView *cluster, const char *node_id,
                         size_t *out_leads, size_t *out_replicas)
{
    *out_leads = 0;
    *out_replicas = 0;
    for (size_t i = 0; i < cluster->n_shards; i++) {
        const Norikv__V1__ShardInfo *shard = cluster->shards[i];
        for (size_t k = 0; k < shard->n_replicas; k++) {
            if (strcmp(shard->replicas[k]->node_id, node_id) == 0) {
                *out_replicas += 1;
                *out_leads += shard->replicas[k]->leader ? 1 : 0;
            }
        }
    }
}

/* `placement` is NULL if the active admin process did not respond. */
static bool is_decommissioning(const Norikv__V1__Placement *placement, const char *node_id)
{
    for (size_t i = 0; placement != NULL && i < placement->n_nodes; i++) {
        if (strcmp(placement->nodes[i]->node_id, node_id) == 0) {
            return placement->nodes[i]->decommissioning;
        }
    }
    return false;
}

static void print_json(const struct ctl_view *view, const Norikv__V1__Placement *placement)
{
    const Norikv__V1__ClusterView *cluster = &view->cluster;
    struct nk_buf memory;
    struct nk_json json;
    ctl_json_begin(&json, &memory);
    nk_json_name(&json, "nodes");
    nk_json_open(&json, '[');
    for (size_t i = 0; i < cluster->n_nodes; i++) {
        const Norikv__V1__ClusterNode *node = cluster->nodes[i];
        size_t leads;
        size_t replicas;
        count_shards(cluster, node->id, &leads, &replicas);
        nk_json_open(&json, '{');
        ctl_view_node_json(&json, view, node);
        ctl_json_number(&json, "leads", leads);
        ctl_json_number(&json, "replicas", replicas);
        if (placement != NULL) {
            nk_json_name(&json, "decommissioning");
            nk_json_bool(&json, is_decommissioning(placement, node->id));
        }
        nk_json_close(&json, '}');
    }
    nk_json_close(&json, ']');
    ctl_json_end(&json);
}

static void print_table(const struct ctl_view *view, const Norikv__V1__Placement *placement)
{
    const Norikv__V1__ClusterView *cluster = &view->cluster;
    static const char *const headers[] = {"NODE",     "ADDRESS", "STATE",   "LEADERS",
                                          "REPLICAS", "SYNC",    "DEGRADED"};
    struct ctl_table table;
    ctl_table_init(&table, headers, NK_COUNT_OF(headers));
    for (size_t i = 0; i < cluster->n_nodes; i++) {
        const Norikv__V1__ClusterNode *node = cluster->nodes[i];
        size_t leads;
        size_t replicas;
        count_shards(cluster, node->id, &leads, &replicas);
        ctl_table_add(&table, node->id);
        ctl_table_add(&table, ctl_view_address(view->health, node));
        char cell[CTL_CELL_SIZE];
        (void)snprintf(cell, sizeof cell, "%s%s", ctl_view_node_state(node),
                       is_decommissioning(placement, node->id) ? ",decommissioning" : "");
        ctl_table_add(&table, cell);
        ctl_table_add_number(&table, leads);
        ctl_table_add_number(&table, replicas);
        const struct ctl_health_node *state = ctl_health_node(view->health, node->id);
        char sync[24];
        ctl_view_sync(state, sync);
        ctl_table_add(&table, sync);
        ctl_table_add(&table, state->degraded_reason[0] != '\0' ? state->degraded_reason : "-");
    }
    ctl_table_end(&table);
}

static enum ctl_exit print_node_list(const struct ctl_view_command *command,
                                     const struct ctl_view *view)
{
    struct nk_arena arena;
    nk_arena_init(&arena, 4 * NK_KIB, NK_MIB);
    Norikv__V1__GetPlacementRequest request = NORIKV__V1__GET_PLACEMENT_REQUEST__INIT;
    const Norikv__V1__Placement *placement =
        ctl_view_query_admin(&command->common, "/norikv.v1.Admin/GetPlacement", &request.base,
                             &norikv__v1__placement__descriptor, &arena);
    (command->common.json ? print_json : print_table)(view, placement);
    nk_arena_deinit(&arena);
    return view->cluster.n_nodes > 0 && ctl_view_all_nodes_up(&view->cluster) ? CTL_OK : CTL_BAD;
}

enum ctl_exit ctl_nodes(int argc, char **argv)
{
    struct ctl_view_command command = {.name = "nodes", .help = help, .print = print_node_list};
    const struct ctl_option options[] = {CTL_VIEW_OPTIONS(&command)};
    enum ctl_exit code;
    return ctl_view_begin(&command, options, NK_COUNT_OF(options), argc, argv, &code)
               ? ctl_view_show(&command)
               : code;
}
