/* Implements "norikvctl transfer" and "norikvctl move". */

#include <stdio.h>

#include "common/base/units.h"
#include "proto/norikv/v1/admin.pb-c.h"

#include "services/ctl/ctl.h"
#include "services/ctl/options.h"
#include "services/ctl/output.h"
#include "services/ctl/view.h"

#define TEXT_BYTES_MAX  1024
#define ARENA_BYTES_MAX ((size_t)(8 * NK_MIB))
#define MOVE_TIMEOUT_MS ((uint64_t)60 * 60 * NK_MS_PER_SEC)

/* The server reports an incomplete transfer after ten seconds. With several addresses, each attempt
 * gets only half of this timeout, so half of the timeout must exceed ten seconds. */
#define NODE_TIMEOUT_MS ((uint64_t)30 * NK_MS_PER_SEC)

/* The parsed command line. */
struct command {
    const char *name;
    const char *help;
    const char *usage;

    /* The number of positional arguments. */
    int argument_count;

    /* The timeout if --timeout is not given, or 0 for the common default. */
    uint64_t timeout_ms;
    struct ctl_common common;
    uint32_t shard;

    /* The node that receives the replica or becomes the leader. */
    char *to;

    /* The node from which the replica or shard leadership is moved, or NULL. */
    char *from;
};

/* Calls a method and prints any error. On CTL_OK, *out_response is allocated from `arena`. */
static enum ctl_exit call_transfer_method(const struct command *command,
                                          const struct client_method *method,
                                          const ProtobufCMessage *request, struct nk_arena *arena,
                                          ProtobufCMessage **out_response)
{
    char line[TEXT_BYTES_MAX];
    struct nk_text reason;
    nk_text_init(&reason, line, sizeof line);
    struct client client = ctl_client(&command->common, arena);
    if (command->common.timeout_ms == 0 && command->timeout_ms != 0) {
        client.timeout_ms = command->timeout_ms;
    }
    enum client_result result = client_call(&client, method, request, out_response, &reason);
    if (result == CLIENT_CONDITION) {
        const char *const node_ids[] = {command->from, command->to};
        (void)ctl_view_explain_unknown_node(&command->common, node_ids, NK_COUNT_OF(node_ids),
                                            &reason);
    }
    if (result != CLIENT_OK) {
        (void)ctl_fail(command->name, line);
        return result == CLIENT_CONDITION ? CTL_BAD : CTL_FAILURE;
    }
    return CTL_OK;
}

/* ---- Transferring one shard ---- */

static void print_shard(const struct command *command)
{
    if (!command->common.json) {
        (void)puts("OK");
        return;
    }
    struct nk_buf memory;
    struct nk_json json;
    ctl_json_begin(&json, &memory);
    ctl_json_number(&json, "id", command->shard);
    if (command->from == NULL) {
        ctl_json_text(&json, "leader", command->to);
    } else {
        ctl_json_text(&json, "from", command->from);
        ctl_json_text(&json, "to", command->to);
    }
    ctl_json_end(&json);
}

static enum ctl_exit transfer_shard(const struct command *command)
{
    static const struct client_method method = {
        .path = "/norikv.v1.Admin/TransferShard",
        .response = &norikv__v1__shard_info__descriptor,
    };
    Norikv__V1__ShardReplica to = NORIKV__V1__SHARD_REPLICA__INIT;
    Norikv__V1__ShardReplica from = NORIKV__V1__SHARD_REPLICA__INIT;
    Norikv__V1__ShardReplica *replicas[] = {&to, &from};
    Norikv__V1__ShardInfo request = NORIKV__V1__SHARD_INFO__INIT;
    to.node_id = command->to;
    to.leader = command->from == NULL;
    from.node_id = command->from;
    from.leaving = true;
    request.id = command->shard;
    request.replicas = replicas;
    request.n_replicas = command->from == NULL ? 1 : 2;
    struct nk_arena arena;
    ProtobufCMessage *response = NULL;
    nk_arena_init(&arena, ARENA_BYTES_MAX / 16, ARENA_BYTES_MAX);
    enum ctl_exit code = call_transfer_method(command, &method, &request.base, &arena, &response);
    if (code == CTL_OK) {
        print_shard(command);
    }
    nk_arena_deinit(&arena);
    return code;
}

/* ---- Transferring leadership of all shards away from a node ---- */

static void print_node_json(const char *node, const Norikv__V1__TransferNodeResponse *response)
{
    struct nk_buf memory;
    struct nk_json json;
    ctl_json_begin(&json, &memory);
    ctl_json_text(&json, "node", node);
    ctl_json_number(&json, "transferred", response->transferred_count);
    nk_json_name(&json, "remaining");
    nk_json_open(&json, '[');
    for (size_t i = 0; i < response->n_remaining; i++) {
        const Norikv__V1__RemainingShards *group = response->remaining[i];
        nk_json_open(&json, '{');
        ctl_json_numbers(&json, "shards", group->shards, group->n_shards);
        ctl_json_text(&json, "reason", group->reason);
        nk_json_close(&json, '}');
    }
    nk_json_close(&json, ']');
    ctl_json_end(&json);
}

static void print_node(const char *node, const Norikv__V1__TransferNodeResponse *response)
{
    (void)printf(
        "%s transferred the leadership of %u shards and %s\n", node, response->transferred_count,
        response->n_remaining == 0 ? "no longer leads any" : "still leads the following shards:");
    if (response->n_remaining == 0) {
        return;
    }
    static const char *const headers[] = {"SHARDS", "REASON"};
    struct ctl_table table;
    ctl_table_init(&table, headers, NK_COUNT_OF(headers));
    for (size_t i = 0; i < response->n_remaining; i++) {
        const Norikv__V1__RemainingShards *group = response->remaining[i];
        ctl_table_add_ranges(&table, group->shards, group->n_shards);
        ctl_table_add(&table, group->reason);
    }
    ctl_table_end(&table);
}

static enum ctl_exit transfer_node(const struct command *command)
{
    static const struct client_method method = {
        .path = "/norikv.v1.Admin/TransferNode",
        .response = &norikv__v1__transfer_node_response__descriptor,
    };
    Norikv__V1__TransferNodeRequest request = NORIKV__V1__TRANSFER_NODE_REQUEST__INIT;
    request.node_id = command->from != NULL ? command->from : command->to;
    request.may_lead = command->from == NULL;
    struct nk_arena arena;
    ProtobufCMessage *response = NULL;
    nk_arena_init(&arena, ARENA_BYTES_MAX / 16, ARENA_BYTES_MAX);
    enum ctl_exit code = call_transfer_method(command, &method, &request.base, &arena, &response);
    if (code == CTL_OK) {
        const Norikv__V1__TransferNodeResponse *result =
            (const Norikv__V1__TransferNodeResponse *)response;
        if (command->common.json) {
            print_node_json(request.node_id, result);
        } else if (request.may_lead) {
            (void)puts("OK");
        } else {
            print_node(request.node_id, result);
        }
        code = result->n_remaining == 0 ? CTL_OK : CTL_BAD;
    }
    nk_arena_deinit(&arena);
    return code;
}

/* ---- The command line ---- */

static enum ctl_exit run_transfer_command(struct command *command, const struct ctl_option *options,
                                          size_t option_count, int argc, char **argv)
{
    char line[TEXT_BYTES_MAX];
    struct nk_text reason;
    nk_text_init(&reason, line, sizeof line);
    int count = 0;
    if (!ctl_options_parse(options, option_count, argc, argv, &count, &reason)) {
        return ctl_fail(command->name, line);
    }
    if (command->common.help) {
        (void)fputs(command->help, stdout);
        return CTL_OK;
    }
    if (command->from != NULL && command->to != NULL) {
        return ctl_fail(command->name, "--from and --to are mutually exclusive");
    }
    if (count == 0 && (command->from != NULL || command->to != NULL)) {
        command->timeout_ms = NODE_TIMEOUT_MS;
        return transfer_node(command);
    }
    uint64_t shard = 0;
    if (count != command->argument_count || command->from != NULL || command->to != NULL ||
        !nk_text_parse_u64(nk_bytes_of_string(argv[0]), &shard) || shard > UINT32_MAX) {
        return ctl_fail(command->name, command->usage);
    }
    command->shard = (uint32_t)shard;
    command->to = argv[count - 1];
    command->from = count == 3 ? argv[1] : NULL;

    /* The server treats a move as complete if TO has a replica and FROM does not, so it would not
     * detect a mistyped FROM. */
    if (command->from != NULL &&
        ctl_view_explain_unknown_node(&command->common, (const char *const[]){command->from}, 1,
                                      &reason)) {
        (void)ctl_fail(command->name, line);
        return CTL_BAD;
    }
    return transfer_shard(command);
}

enum ctl_exit ctl_transfer(int argc, char **argv)
{
    static const char help[] =
        "Usage: norikvctl transfer [OPTION...] SHARD NODE\n"
        "       norikvctl transfer [OPTION...] --from NODE | --to NODE\n"
        "\n"
        "Make NODE the leader of SHARD. If NODE does not host a replica of the shard, the command\n"
        "first moves a replica to that node. Client requests are delayed briefly during the\n"
        "transfer, but do not fail.\n"
        "\n"
        "  --from NODE       transfer the leadership of all shards away from NODE. Until NODE is\n"
        "                    restarted or you use --to, it leads only the shards that no other\n"
        "                    node can lead.\n"
        "  --to NODE         allow NODE to lead shards again after --from; leaders are rebalanced\n"
        "                    within seconds\n" CTL_COMMON_HELP "\n"
        "With --from, the command waits up to ten seconds for the transfers to complete, and then\n"
        "lists any shards that NODE still leads. With --from or --to, the default timeout is 30s.\n"
        "\n"
        "Exit status: 0 on success; 1 if the transfer was rejected or is incomplete; 2 on any\n"
        "other error.\n"
        "\n"
        "Examples:\n"
        "  norikvctl transfer 7 n2\n"
        "  norikvctl transfer --from n3\n";
    struct command command = {.name = "transfer",
                              .help = help,
                              .usage = "expected a shard ID and a node ID, or --from NODE",
                              .argument_count = 2};
    ctl_common_init(&command.common);
    const struct ctl_option options[] = {
        {"--from", CTL_OPTION_TEXT, &command.from},
        {"--to", CTL_OPTION_TEXT, &command.to},
        CTL_COMMON_OPTIONS(&command.common),
    };
    return run_transfer_command(&command, options, NK_COUNT_OF(options), argc, argv);
}

enum ctl_exit ctl_move(int argc, char **argv)
{
    static const char help[] =
        "Usage: norikvctl move [OPTION...] SHARD FROM TO\n"
        "\n"
        "Move a replica of SHARD from node FROM to node TO. The old replica remains in service\n"
        "until the new replica has caught up, and is then deleted.\n"
        "\n"
        "The move waits until placement.max_concurrent_copies allows another copy. If the command\n"
        "is interrupted after the copy has started, the cluster completes the move.\n"
        "\n" CTL_ADDRESS_HELP "  --timeout TIME    how long to wait for the move; default "
        "1h\n" CTL_JSON_HELP CTL_CREDENTIALS_HELP "\n"
        "Exit status: 0 if the replica has moved; 1 if the move was rejected; 2 on any other "
        "error.\n"
        "\n"
        "Examples:\n"
        "  norikvctl move 7 n1 n4\n";
    struct command command = {.name = "move",
                              .help = help,
                              .usage = "expected a shard ID and two node IDs",
                              .argument_count = 3,
                              .timeout_ms = MOVE_TIMEOUT_MS};
    ctl_common_init(&command.common);
    const struct ctl_option options[] = {CTL_COMMON_OPTIONS(&command.common)};
    return run_transfer_command(&command, options, NK_COUNT_OF(options), argc, argv);
}
