/* norikvctl remove: Admin.RemoveNode */

#include <poll.h>
#include <stdio.h>
#include <string.h>

#include "common/base/units.h"
#include "proto/norikv/v1/admin.pb-c.h"

#include "services/admin/ctl/output.h"
#include "services/admin/ctl/view.h"

#define TEXT_BYTES_MAX  1024
#define ARENA_BYTES_MAX ((size_t)NK_MIB)
#define LOOK_MS         200
#define LOOKS_MAX       100

static const char help[] =
    "Usage: " CTL_PROGRAM " remove [OPTION...] NODE\n"
    "\n"
    "Removes a node from the cluster that is gone for good.  The others replace its copies where\n"
    "there are enough nodes, and nothing speaks of it any more.  Its data can never come back: a\n"
    "node that is started with it ends and says so.  With an empty data directory it joins as a "
    "new\n"
    "node.\n"
    "\n"
    "A node that is alive is removed only if no shard has a copy there; then its processes end.  "
    "A\n"
    "node is not removed while shards have no majority without it.\n"
    "\n" CTL_COMMON_HELP "\n"
    "Exit codes: 0 it is removed; 1 it cannot be; 2 an error.\n";

static enum ctl_exit ask(const struct ctl_common *common, char *node_id)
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
    enum client_result result =
        client_call(&client, &method, &request.base, &response, NULL, &reason);
    nk_arena_deinit(&arena);
    if (result != CLIENT_OK) {
        (void)ctl_fail("remove", line);
    }
    return result == CLIENT_OK ? CTL_OK : result == CLIENT_CONDITION ? CTL_BAD : CTL_FAILURE;
}

/* What is left of the node in a view. */
struct rest {
    const char *node_id;
    bool named;
    size_t copied; /* shards that get another copy now, or wait for one */
};

static enum ctl_exit look(const struct ctl_view_command *command, const struct ctl_view *view)
{
    struct rest *rest = (struct rest *)(uintptr_t)command->own;
    const Norikv__V1__ClusterView *cluster = view->cluster;
    rest->named = false;
    rest->copied = 0;
    for (size_t i = 0; i < cluster->n_nodes; i++) {
        rest->named = rest->named || strcmp(cluster->nodes[i]->id, rest->node_id) == 0;
    }
    for (size_t i = 0; i < cluster->n_shards; i++) {
        const Norikv__V1__ShardInfo *shard = cluster->shards[i];
        rest->copied += shard->lost > 0 || shard->n_copying > 0;
        for (size_t k = 0; k < shard->n_replicas; k++) {
            rest->named = rest->named || strcmp(shard->replicas[k]->node_id, rest->node_id) == 0;
        }
    }
    return CTL_OK;
}

static void print(const struct ctl_common *common, const struct rest *rest)
{
    if (common->json) {
        struct nk_buf memory;
        struct nk_json json;
        ctl_json_begin(&json, &memory);
        ctl_json_text(&json, "removed", rest->node_id);
        ctl_json_number(&json, "shards_copied", rest->copied);
        ctl_json_end(&json);
    } else if (rest->copied > 0) {
        (void)printf("%s is removed; %zu shards get another copy, " CTL_PROGRAM
                     " status tells how far that is\n",
                     rest->node_id, rest->copied);
    } else {
        (void)printf("%s is removed\n", rest->node_id);
    }
}

enum ctl_exit ctl_remove(int argc, char **argv)
{
    struct rest rest = {.named = true};
    struct ctl_view_command command = {.name = "remove", .print = look, .own = &rest};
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
        return ctl_fail(command.name, "it takes the id of a node");
    }
    rest.node_id = argv[0];
    enum ctl_exit code = ask(&command.common, argv[0]);
    /* It is removed; the word spreads. */
    for (size_t i = 0; code == CTL_OK && rest.named && i < LOOKS_MAX; i++) {
        (void)poll(NULL, 0, LOOK_MS);
        code = ctl_view_show(&command);
    }
    if (code == CTL_OK) {
        print(&command.common, &rest);
    }
    return code;
}
