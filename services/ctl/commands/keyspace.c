/* Implements "norikvctl keyspace". */

#include <stdio.h>

#include "common/base/units.h"
#include "common/service/shard_list.h"

#include "services/ctl/admin_call.h"

static const char help[] =
    "Usage: norikvctl keyspace COMMAND [OPTION...]\n"
    "\n"
    "  list          list the keyspaces with their shards, sizes and quotas\n"
    "  delete NAME   delete the keys, leases and history of a keyspace\n"
    "\n"
    "A keyspace is an etcd store, which its first write creates. To give a client a keyspace or\n"
    "to set a quota, see norikvctl user. The size of a keyspace includes its history.\n"
    "\n"
    "Deleting a keyspace ends its watches, and the disk space is freed in the background. Remove\n"
    "its users first, because they could create it again. The command asks for confirmation.\n"
    "\n" CTL_YES_HELP CTL_ADMIN_HELP "\n"
    "Exit status: 0 on success; 1 if the keyspace does not exist, or if the list is incomplete\n"
    "because a shard is unavailable; 2 on any other error.\n"
    "\n"
    "Examples:\n"
    "  norikvctl keyspace list\n"
    "  norikvctl keyspace delete kube-a-old\n";

static void print_json(const Norikv__V1__ListKeyspacesResponse *list)
{
    struct nk_json json;
    struct nk_buf memory;
    ctl_json_begin(&json, &memory);
    nk_json_name(&json, "keyspaces");
    nk_json_open(&json, '[');
    for (size_t i = 0; i < list->n_keyspaces; i++) {
        const Norikv__V1__Keyspace *keyspace = list->keyspaces[i];
        nk_json_open(&json, '{');
        ctl_json_text(&json, "name", keyspace->name);
        ctl_json_number(&json, "shard", keyspace->shard);
        ctl_json_number(&json, "revision", (uint64_t)keyspace->revision);
        ctl_json_number(&json, "keys", keyspace->keys);
        ctl_json_number(&json, "leases", keyspace->leases);
        ctl_json_number(&json, "bytes", keyspace->bytes);
        ctl_json_number(&json, "quota_bytes", keyspace->quota_bytes);
        nk_json_close(&json, '}');
    }
    nk_json_close(&json, ']');
    ctl_json_numbers(&json, "unavailable_shards", list->unavailable_shards,
                     list->n_unavailable_shards);
    ctl_json_end(&json);
}

static void print_table(const Norikv__V1__ListKeyspacesResponse *list)
{
    static const char *const headers[] = {"NAME",   "SHARD", "REVISION", "KEYS",
                                          "LEASES", "SIZE",  "QUOTA",    "USED"};
    struct ctl_table table;
    ctl_table_init(&table, headers, NK_COUNT_OF(headers));
    for (size_t i = 0; i < list->n_keyspaces; i++) {
        const Norikv__V1__Keyspace *keyspace = list->keyspaces[i];
        char cell[CTL_CELL_SIZE];
        ctl_table_add(&table, keyspace->name);
        ctl_table_add_number(&table, keyspace->shard);
        ctl_table_add_number(&table, (uint64_t)keyspace->revision);
        ctl_table_add_number(&table, keyspace->keys);
        ctl_table_add_number(&table, keyspace->leases);
        ctl_table_add(&table, ctl_bytes(keyspace->bytes, cell));
        if (keyspace->quota_bytes != 0) {
            ctl_table_add(&table, ctl_bytes(keyspace->quota_bytes, cell));
            (void)snprintf(cell, sizeof cell, "%" PRIu64 "%%",
                           100 * keyspace->bytes / keyspace->quota_bytes);
            ctl_table_add(&table, cell);
        } else {
            ctl_table_add(&table, "-");
            ctl_table_add(&table, "-");
        }
    }
    ctl_table_end(&table);
}

static void list_keyspaces(struct ctl_admin *command)
{
    Norikv__V1__ListKeyspacesRequest request = NORIKV__V1__LIST_KEYSPACES_REQUEST__INIT;
    const Norikv__V1__ListKeyspacesResponse *list = ctl_admin_call(
        command, "ListKeyspaces", &request.base, &norikv__v1__list_keyspaces_response__descriptor);
    if (list == NULL) {
        return;
    }
    (command->common.json ? print_json : print_table)(list);
    if (list->n_unavailable_shards > 0) {
        struct nk_buf message = {0};
        nk_buf_append_string(&message, "the list is incomplete; unavailable shards: ");
        nk_shard_list_summarize(&message, list->unavailable_shards, list->n_unavailable_shards);
        (void)ctl_fail(command->name, (const char *)message.data);
        nk_buf_deinit(&message);
        command->exit = CTL_BAD;
    }
}

static void delete_keyspace(struct ctl_admin *command, char *name, bool yes)
{
    Norikv__V1__DeleteKeyspaceRequest request = NORIKV__V1__DELETE_KEYSPACE_REQUEST__INIT;
    request.name = name;

    /* A repetition could delete a successor of the same name. */
    command->at_most_once = true;
    if (!ctl_admin_confirm(command, yes, "All keys in the keyspace will be deleted.") ||
        ctl_admin_call(command, "DeleteKeyspace", &request.base,
                       &norikv__v1__delete_keyspace_response__descriptor) == NULL) {
        return;
    }
    if (command->common.json) {
        ctl_json_message(&request.base);
    } else {
        (void)printf("deleted keyspace %s\n", name);
    }
}

enum ctl_exit ctl_keyspace(int argc, char **argv)
{
    struct ctl_admin command = {.name = "keyspace"};
    bool yes = false;
    const struct ctl_option options[] = {
        CTL_COMMON_OPTIONS(&command.common),
        {"--yes", CTL_OPTION_FLAG, &yes},
    };
    if (!ctl_admin_begin(&command, help, options, NK_COUNT_OF(options), argc, argv, 0, 2)) {
        return ctl_admin_end(&command);
    }
    static const char *const subcommands[] = {"list", "delete", NULL};
    const char *word = command.argument_count > 0 ? argv[0] : "";
    bool is_list = strcmp(word, "list") == 0;
    if (strcmp(word, "create") == 0 || strcmp(word, "add") == 0) {
        ctl_admin_usage_error(&command,
                              "the first write creates a keyspace; to give a client access, "
                              "run norikvctl user add NAME --keyspace KEYSPACE");
    } else if (!ctl_is_subcommand(word, subcommands)) {
        command.exit = ctl_fail_subcommand(command.name, word, subcommands);
    } else if (command.argument_count != (is_list ? 1 : 2)) {
        ctl_admin_usage_error(&command, "expected list or delete NAME");
    } else if (is_list) {
        list_keyspaces(&command);
    } else {
        delete_keyspace(&command, argv[1], yes);
    }
    return ctl_admin_end(&command);
}
