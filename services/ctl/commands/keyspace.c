/* Implements "norikvctl keyspace". */

#include <stdio.h>

#include "common/base/keyspace_instance.h"
#include "common/base/units.h"
#include "common/env_posix/env_posix.h"
#include "common/service/shard_list.h"

#include "services/ctl/admin_call.h"
#include "services/ctl/client/clock.h"
#include "services/ctl/commands/keyspace_read.h"
#include "services/ctl/user_permissions.h"

static const char help[] =
    "Usage: norikvctl keyspace COMMAND [OPTION...]\n"
    "\n"
    "  list                 list the keyspaces with their shards, sizes and quotas\n"
    "  create NAME          create an empty keyspace\n"
    "  set NAME             change the settings that the options name, and keep the others\n"
    "  get NAME KEY         print the value of a key\n"
    "  scan NAME [PREFIX]   print the keys that start with PREFIX, with their values\n"
    "  delete NAME          delete a keyspace with its keys, leases and history\n"
    "\n"
    "A keyspace is an etcd store. To give a client access to one, see norikvctl user. The\n"
    "keyspace \"default\" always exists, and deleting it only empties it. The size of a keyspace\n"
    "includes its history. get and scan need an administrator, and the audit log records them.\n"
    "\n"
    "A keyspace can be deleted only after its users have been removed. The command asks for\n"
    "confirmation, and the disk space is freed in the background.\n"
    "\n"
    "After a restore or a recovery, the list can show keyspaces that serve no clients. In the\n"
    "state no-record, the settings have been lost, and set adopts the data. In the states no-data\n"
    "and other-data, the shard has lost the keyspace or has another one of the same name. Restore\n"
    "or delete such a keyspace, or use --adopt-data.\n"
    "\n"
    "  --quota SIZE      reject puts while the keyspace exceeds SIZE, such as 8GiB; 0 removes\n"
    "                    the quota\n"
    "  --keys-only       with scan, omit the values\n"
    "  --adopt-data      with set, serve whatever the shard has under this name, even if it is\n"
    "                    empty or belonged to another tenant; asks for "
    "confirmation\n" CTL_YES_HELP CTL_ADMIN_HELP "\n"
    "Exit status: 0 on success; 1 if the keyspace or the key does not exist, if the keyspace to "
    "be\n"
    "created already exists, if the keyspace to be deleted has users, or if the list is\n"
    "incomplete because a shard is unavailable; 2 on any other error.\n"
    "\n"
    "Examples:\n"
    "  norikvctl keyspace create kube-a --quota 8GiB\n"
    "  norikvctl keyspace set kube-a --quota 16GiB\n"
    "  norikvctl keyspace scan kube-a /registry/namespaces/ --keys-only\n"
    "  norikvctl keyspace delete kube-a-old\n";

static const char *format_state(const Norikv__V1__Keyspace *keyspace)
{
    static const char *const names[] = {"ready", "no-record", "no-data", "other-data"};
    return (size_t)keyspace->state < NK_COUNT_OF(names) ? names[keyspace->state] : "unknown";
}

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
        ctl_json_text(&json, "state", format_state(keyspace));
        nk_json_close(&json, '}');
    }
    nk_json_close(&json, ']');
    ctl_json_numbers(&json, "unavailable_shards", list->unavailable_shards,
                     list->n_unavailable_shards);
    ctl_json_end(&json);
}

static void print_table(const Norikv__V1__ListKeyspacesResponse *list)
{
    static const char *const headers[] = {"NAME", "SHARD", "REVISION", "KEYS", "LEASES",
                                          "SIZE", "QUOTA", "USED",     "STATE"};
    bool shows_states = false;
    for (size_t i = 0; i < list->n_keyspaces; i++) {
        shows_states |= list->keyspaces[i]->state != NORIKV__V1__KEYSPACE__STATE__READY;
    }
    struct ctl_table table;
    ctl_table_init(&table, headers, NK_COUNT_OF(headers) - !shows_states);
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
        if (shows_states) {
            ctl_table_add(&table, format_state(keyspace));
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
    ctl_admin_await_gateways(0);
}

static void change_settings(struct ctl_admin *command, Norikv__V1__KeyspaceSettings *request,
                            bool is_creation, bool yes)
{
    if (request->adopt_data &&
        !ctl_admin_confirm(command, yes,
                           "The users of the keyspace will see whatever its shard has under this "
                           "name, even if it is empty or belonged to another tenant.")) {
        return;
    }

    /* The ID makes a retry succeed. */
    request->id = is_creation ? nk_keyspace_new_instance(env_posix_random_seed()) : 0;
    uint64_t start_us = ctl_now_us();
    const Norikv__V1__KeyspaceSettings *result =
        ctl_admin_call(command, is_creation ? "CreateKeyspace" : "SetKeyspace", &request->base,
                       &norikv__v1__keyspace_settings__descriptor);
    if (result == NULL) {
        return;
    }
    uint64_t call_us = ctl_now_us() - start_us;
    if (command->common.json) {
        struct nk_json json;
        struct nk_buf memory;
        ctl_json_begin(&json, &memory);
        ctl_json_text(&json, "name", result->name);
        ctl_json_number(&json, "quota_bytes", result->quota_bytes);
        ctl_json_end(&json);
    } else {
        char cell[CTL_CELL_SIZE];
        (void)printf(is_creation ? "created keyspace %s with %s%s\n" : "keyspace %s has %s%s\n",
                     result->name, result->quota_bytes != 0 ? "a quota of " : "no quota",
                     result->quota_bytes != 0 ? ctl_bytes(result->quota_bytes, cell) : "");
    }
    ctl_admin_await_gateways(call_us);
}

enum ctl_exit ctl_keyspace(int argc, char **argv)
{
    struct ctl_admin command = {.name = "keyspace"};
    bool yes = false;
    bool adopts_data = false;
    bool keys_only = false;
    uint64_t quota_bytes = CTL_QUOTA_NOT_GIVEN;
    const struct ctl_option options[] = {
        CTL_COMMON_OPTIONS(&command.common),
        {"--quota", CTL_OPTION_SIZE, &quota_bytes},
        {"--adopt-data", CTL_OPTION_FLAG, &adopts_data},
        {"--keys-only", CTL_OPTION_FLAG, &keys_only},
        {"--yes", CTL_OPTION_FLAG, &yes},
    };
    if (!ctl_admin_begin(&command, help, options, NK_COUNT_OF(options), argc, argv, 0, 3)) {
        return ctl_admin_end(&command);
    }
    static const char *const subcommands[] = {"list", "create", "set", "get",
                                              "scan", "delete", NULL};
    const char *word = command.argument_count > 0 ? argv[0] : "";
    bool is_list = strcmp(word, "list") == 0;
    bool is_creation = strcmp(word, "create") == 0;
    bool is_set = strcmp(word, "set") == 0;
    bool is_get = strcmp(word, "get") == 0;
    bool is_scan = strcmp(word, "scan") == 0;
    bool has_key = is_get || (is_scan && command.argument_count == 3);
    if (!ctl_is_subcommand(word, subcommands)) {
        command.exit = ctl_fail_subcommand(command.name, word, subcommands);
    } else if (command.argument_count != (is_list ? 1 : has_key ? 3 : 2)) {
        ctl_admin_usage_error(&command, "expected list, create NAME, set NAME, get NAME KEY, "
                                        "scan NAME [PREFIX] or delete NAME");
    } else if (keys_only && !is_scan) {
        ctl_admin_usage_error(&command, "--keys-only applies only to scan");
    } else if (quota_bytes != CTL_QUOTA_NOT_GIVEN && !is_creation && !is_set) {
        ctl_admin_usage_error(&command, "--quota applies only to create and set");
    } else if (adopts_data && !is_set) {
        ctl_admin_usage_error(&command, "--adopt-data applies only to set");
    } else if (is_list) {
        list_keyspaces(&command);
    } else if (is_get) {
        ctl_keyspace_get(&command, argv[1], argv[2]);
    } else if (is_scan) {
        ctl_keyspace_scan(&command, argv[1], has_key ? argv[2] : "", keys_only);
    } else if (is_creation || is_set) {
        Norikv__V1__KeyspaceSettings request = NORIKV__V1__KEYSPACE_SETTINGS__INIT;
        request.name = argv[1];
        request.quota_bytes = ctl_quota_to_request(quota_bytes);
        request.adopt_data = adopts_data;
        change_settings(&command, &request, is_creation, yes);
    } else {
        delete_keyspace(&command, argv[1], yes);
    }
    return ctl_admin_end(&command);
}
