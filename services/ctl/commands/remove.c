/* Implements "norikvctl remove". */

#include <poll.h>
#include <stdio.h>
#include <string.h>

#include "common/base/units.h"
#include "proto/norikv/v1/admin.pb-c.h"

#include "services/ctl/output.h"
#include "services/ctl/view.h"

#define TEXT_BYTES_MAX   1024
#define ARENA_BYTES_MAX  ((size_t)NK_MIB)
#define POLL_INTERVAL_MS 200
#define POLLS_MAX        100

static const char help[] =
    "Usage: norikvctl remove [OPTION...] NODE\n"
    "\n"
    "Permanently remove a node from the cluster. If enough nodes remain, the cluster rebuilds\n"
    "the removed node's replicas on them. The data directory of a removed node cannot be used\n"
    "again, but the machine can rejoin as a new node with an empty data directory.\n"
    "\n"
    "A running node can be removed only if it hosts no replicas. Its processes exit once it has\n"
    "been removed. The cluster rejects the removal if any shard would lack a quorum without the\n"
    "node. To move the replicas off a running node first, use norikvctl decommission.\n"
    "\n" CTL_COMMON_HELP "\n"
    "Exit status: 0 if the node was removed; 1 if the removal was rejected; 2 on any error.\n"
    "\n"
    "Examples:\n"
    "  norikvctl remove n3\n";

static enum ctl_exit request_removal(const struct ctl_common *common, char *node_id)
{
    static const struct client_method method = {
        .path = "/norikv.v1.Admin/RemoveNode",
        .response = &norikv__v1__remove_node_response__descriptor,
    };
    Norikv__V1__RemoveNodeRequest request = NORIKV__V1__REMOVE_NODE_REQUEST__INIT;
    request.node_id = node_id;
    char line[TEXT_BYTES_MAX];
    struct nk_text reason;
    struct nk_arena arena;
    nk_text_init(&reason, line, sizeof line);
    nk_arena_init(&arena, ARENA_BYTES_MAX / 16, ARENA_BYTES_MAX);
    struct client client = ctl_client(common, &arena);
    ProtobufCMessage *response = NULL;
    enum client_result result = client_call(&client, &method, &request.base, &response, &reason);
    nk_arena_deinit(&arena);
    if (result == CLIENT_CONDITION) {
        (void)ctl_view_explain_unknown_node(common, (const char *const[]){node_id}, 1, &reason);
    }
    if (result != CLIENT_OK) {
        (void)ctl_fail("remove", line);
    }
    return result == CLIENT_OK ? CTL_OK : result == CLIENT_CONDITION ? CTL_BAD : CTL_FAILURE;
}

/* The progress of a removal, according to a cluster view. */
struct removal {
    const char *node_id;
    bool still_listed;

    /* The number of shards that are receiving or waiting for a replacement replica. */
    size_t replicating;
};

static enum ctl_exit scan_view(const struct ctl_view_command *command, const struct ctl_view *view)
{
    struct removal *removal = (struct removal *)(uintptr_t)command->ctx;
    const Norikv__V1__ClusterView *cluster = &view->cluster;
    removal->still_listed = false;
    removal->replicating = 0;
    for (size_t i = 0; i < cluster->n_nodes; i++) {
        removal->still_listed =
            removal->still_listed || strcmp(cluster->nodes[i]->id, removal->node_id) == 0;
    }
    for (size_t i = 0; i < cluster->n_shards; i++) {
        const Norikv__V1__ShardInfo *shard = cluster->shards[i];
        removal->replicating += shard->lost > 0 || shard->n_copying > 0;
        for (size_t k = 0; k < shard->n_replicas; k++) {
            removal->still_listed =
                removal->still_listed || strcmp(shard->replicas[k]->node_id, removal->node_id) == 0;
        }
    }
    return CTL_OK;
}

static void print_removal(const struct ctl_common *common, const struct removal *removal)
{
    if (common->json) {
        struct nk_buf memory;
        struct nk_json json;
        ctl_json_begin(&json, &memory);
        ctl_json_text(&json, "removed", removal->node_id);
        ctl_json_number(&json, "shards_replicating", removal->replicating);
        ctl_json_end(&json);
    } else if (removal->replicating > 0) {
        (void)printf(
            "%s was removed; %zu shards are being re-replicated (see the status command)\n",
            removal->node_id, removal->replicating);
    } else {
        (void)printf("%s was removed\n", removal->node_id);
    }
}

enum ctl_exit ctl_remove(int argc, char **argv)
{
    struct removal removal = {.still_listed = true};
    struct ctl_view_command command = {.name = "remove", .print = scan_view, .ctx = &removal};
    const struct ctl_option options[] = {CTL_COMMON_OPTIONS(&command.common)};
    char line[TEXT_BYTES_MAX];
    struct nk_text reason;
    nk_text_init(&reason, line, sizeof line);
    int count = 0;
    ctl_common_init(&command.common);
    if (!ctl_options_parse(options, NK_COUNT_OF(options), argc, argv, &count, &reason)) {
        return ctl_fail(command.name, line);
    }
    if (command.common.help) {
        (void)fputs(help, stdout);
        return CTL_OK;
    }
    if (count != 1) {
        return ctl_fail(command.name, "expected a node ID");
    }
    removal.node_id = argv[0];
    enum ctl_exit code = request_removal(&command.common, argv[0]);
    /* The removal is committed. Wait until it has propagated to the cluster view. */
    for (size_t i = 0; code == CTL_OK && removal.still_listed && i < POLLS_MAX; i++) {
        (void)poll(NULL, 0, POLL_INTERVAL_MS);
        code = ctl_view_show(&command);
    }
    if (code == CTL_OK) {
        print_removal(&command.common, &removal);
    }
    return code;
}
