/* Implements "norikvctl decommission". */

#include <stdio.h>

#include "common/base/units.h"

#include "services/ctl/placement_wait.h"
#include "services/ctl/view.h"

static const char help[] =
    "Usage: norikvctl decommission [OPTION...] NODE\n"
    "\n"
    "Move all replicas off a node, and then permanently remove the node from the cluster. Each\n"
    "replica is copied before it is deleted. The node's processes exit once it has been removed,\n"
    "and its data directory cannot be used again.\n"
    "\n"
    "The decommission continues if this command is interrupted. Repeat the command to wait for\n"
    "it. The request is rejected if fewer nodes than the replication factor would remain.\n"
    "\n"
    "  --cancel          return the node to normal service\n"
    "  --no-wait         exit once the decommission has started\n" CTL_ADMIN_HELP "\n"
    "Exit status: 0 on success; 1 if the request was rejected, or if the decommission was\n"
    "canceled while this command was waiting; 2 on any other error.\n"
    "\n"
    "Examples:\n"
    "  norikvctl decommission n4\n"
    "  norikvctl decommission n4 --cancel\n";

static const Norikv__V1__PlacementNode *find_node(const Norikv__V1__Placement *placement,
                                                  const char *node_id)
{
    for (size_t i = 0; i < placement->n_nodes; i++) {
        if (strcmp(placement->nodes[i]->node_id, node_id) == 0) {
            return placement->nodes[i];
        }
    }
    return NULL;
}

struct decommission {
    const char *node_id;

    /* A plan that is based on an older registry does not reflect the request yet. */
    uint64_t registry_index;
};

static struct ctl_placement_work measure_drain(const Norikv__V1__Placement *placement,
                                               const void *ctx)
{
    const struct decommission *decommission = ctx;
    const Norikv__V1__PlacementNode *node = find_node(placement, decommission->node_id);
    if (node == NULL || !node->decommissioning) {
        return (struct ctl_placement_work){.finished = placement->registry_index >=
                                                       decommission->registry_index};
    }
    struct ctl_placement_work work = {
        .remaining = node->replica_count,
        .blocked_count = node->blocked_count,
        .first_blocked = node->first_blocked,
    };

    /* The removal of an empty node waits until every shard is fully replicated. */
    if (node->replica_count == 0 && placement->n_blocked > 0) {
        work.blocked_count = placement->blocked_count;
        work.first_blocked = placement->blocked[0];
    }
    return work;
}

/* Returns whether the node was removed. Otherwise, prints an error. */
static bool await_removal(struct ctl_admin *command, const struct decommission *decommission)
{
    /* The node that --addr names may be the one that exits, so the other nodes serve as
     * fallbacks. */
    char memory[1];
    struct nk_text ignored;
    nk_text_init(&ignored, memory, sizeof memory);
    struct client client = ctl_client(&command->common, &command->arena);
    struct ctl_view view;
    bool has_view = ctl_view_fetch(&client, NULL, &view, &ignored);
    for (size_t i = 0; has_view && i < view.cluster.n_nodes; i++) {
        ctl_client_add_node(&command->common, view.cluster.nodes[i]->addr);
    }
    const Norikv__V1__Placement *placement =
        ctl_placement_wait(command, measure_drain, decommission);
    ctl_view_deinit(&view);
    if (placement != NULL && find_node(placement, decommission->node_id) != NULL) {
        (void)ctl_fail(command->name,
                       "the decommission was canceled, or the node has joined again");
        command->exit = CTL_BAD;
        return false;
    }
    return placement != NULL;
}

static void print_state(const struct ctl_admin *command, const char *node_id, const char *state,
                        const char *text)
{
    if (command->common.json) {
        struct nk_buf memory;
        struct nk_json json;
        ctl_json_begin(&json, &memory);
        ctl_json_text(&json, "node_id", node_id);
        ctl_json_text(&json, "state", state);
        ctl_json_end(&json);
    } else {
        (void)printf("%s %s\n", node_id, text);
    }
}

enum ctl_exit ctl_decommission(int argc, char **argv)
{
    struct ctl_admin command = {.name = "decommission"};
    bool cancel = false;
    const struct ctl_option options[] = {
        CTL_COMMON_OPTIONS(&command.common),
        CTL_NO_WAIT_OPTION(&command),
        {"--cancel", CTL_OPTION_FLAG, &cancel},
    };
    if (!ctl_admin_begin(&command, help, options, NK_COUNT_OF(options), argc, argv, 1, 1)) {
        return ctl_admin_end(&command);
    }
    Norikv__V1__DecommissionNodeRequest request = NORIKV__V1__DECOMMISSION_NODE_REQUEST__INIT;
    request.node_id = argv[0];
    request.cancel = cancel;
    const Norikv__V1__DecommissionNodeResponse *response =
        ctl_admin_call(&command, "DecommissionNode", &request.base,
                       &norikv__v1__decommission_node_response__descriptor);
    if (response == NULL) {
        return ctl_admin_end(&command);
    }
    const struct decommission decommission = {argv[0], response->registry_index};
    if (cancel) {
        print_state(&command, argv[0], "active", "is active");
    } else if (command.no_wait && !response->removed) {
        print_state(&command, argv[0], "decommissioning", "is being decommissioned");
    } else if (response->removed || await_removal(&command, &decommission)) {
        print_state(&command, argv[0], "removed", "was removed");
    }
    return ctl_admin_end(&command);
}
