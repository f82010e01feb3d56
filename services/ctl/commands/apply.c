/* Implements "norikvctl apply". */

#include <stdio.h>

#include "common/base/certificate.h"
#include "common/base/hex.h"
#include "common/base/keyspace_instance.h"
#include "common/env_posix/env_posix.h"
#include "common/registry/issuers.h"
#include "common/service/shard_list.h"
#include "proto/binary.h"

#include "services/ctl/admin_call.h"
#include "services/ctl/apply/plan.h"

constexpr size_t TEXT_BYTES_MAX = 2048;

static const char help[] =
    "Usage: norikvctl apply [OPTION...] FILE\n"
    "\n"
    "Create or update the keyspaces and users that the YAML file FILE describes, and print each\n"
    "change. The whole file is checked before anything is changed, and the command can be\n"
    "repeated. It never deletes anything, and leaves the keyspaces and users that the file does\n"
    "not name unchanged. The file maps names to fields, as in \"keyspaces: {shop: {quota: "
    "8GiB}}\"\n"
    "and \"users: {shop: {keyspace: shop, token_file: shop.token}}\".\n"
    "\n"
    "A keyspace keeps its quota unless the file has one, and a quota of 0 removes it. A user has\n"
    "the fields keyspace, read, write, operator and admin, like the options of norikvctl user,\n"
    "and loses the permissions that the file omits. It also has either token_file, or certificate\n"
    "with the fields common_name and issuer_file, or issuer for the PEM text itself. A relative\n"
    "path starts at the directory of FILE. If FILE is -, the description is read from standard\n"
    "input, and a relative path starts at the current directory.\n"
    "\n"
    "  --dry-run         only print the changes\n"
    "  --overlap TIME    keep a replaced token valid for up to TIME; by default, it is revoked\n"
    "                    immediately\n" CTL_ADMIN_HELP "\n"
    "Exit status: 0 on success; 2 on any error.\n"
    "\n"
    "Examples:\n"
    "  norikvctl apply --dry-run tenants.yaml\n"
    "  norikvctl apply tenants.yaml\n";

static const struct {
    const char *method;
    const char *code;
} actions[] = {
    [APPLY_CREATE_KEYSPACE] = {"CreateKeyspace", "create-keyspace"},
    [APPLY_SET_QUOTA] = {"SetKeyspace", "set-quota"},
    [APPLY_ADD_USER] = {"AddUser", "add-user"},
    [APPLY_SET_PERMISSIONS] = {"SetUser", "set-permissions"},
    [APPLY_REPLACE_TOKEN] = {"RotateUser", "replace-token"},
    [APPLY_REPLACE_CERTIFICATE] = {"RotateUser", "replace-certificate"},
};

/* ---- Output ---- */

static const char *format_quota(uint64_t bytes, char out[CTL_CELL_SIZE])
{
    return bytes == 0 || bytes == UINT64_MAX ? "none" : ctl_bytes(bytes, out);
}

static void append_prefixes(struct nk_buf *line, const char *verb,
                            const ProtobufCBinaryData *prefixes, size_t count)
{
    nk_buf_printf(line, "%s%s", verb, count == 0 ? " nothing" : "");
    for (size_t i = 0; i < count; i++) {
        nk_buf_append_string(line, prefixes[i].len == 0 ? " all" : " \"");
        ctl_append_printable(line, nk_bytes_of_binary(prefixes[i]));
        nk_buf_append_string(line, prefixes[i].len == 0 ? "" : "\"");
    }
}

static void append_permissions(struct nk_buf *line, const Norikv__V1__User *user)
{
    const Norikv__V1__KeyspaceAccess *access = user->keyspace;
    if (user->admin) {
        nk_buf_append_string(line, "administrator");
    } else if (access != NULL) {
        append_prefixes(line, "reads", access->read, access->n_read);
        append_prefixes(line, ", writes", access->write, access->n_write);
    } else {
        append_prefixes(line, user->operator_ ? "operator, reads" : "reads", user->read,
                        user->n_read);
        append_prefixes(line, ", writes", user->write, user->n_write);
    }
}

static void append_certificate(struct nk_buf *line, const Norikv__V1__User *user)
{
    ctl_append_printable(
        line, nk_bytes_of_string(user->common_name[0] != '\0' ? user->common_name : user->name));
    for (size_t i = 0; i < user->n_issuers; i++) {
        char digits[2 * NK_FINGERPRINT_BYTES + 1];
        struct nk_bytes fingerprint = nk_bytes_of_binary(user->issuers[i]->fingerprint);
        nk_hex_encode(
            nk_bytes_of(fingerprint.data, nk_min_size(fingerprint.size, NK_FINGERPRINT_BYTES)),
            digits);
        nk_buf_printf(line, "%s%.*s", i == 0 ? " issued by " : " or ", NK_FINGERPRINT_SHORT_DIGITS,
                      digits);
    }
}

static void print_change(const struct apply_change *change)
{
    char cells[2][CTL_CELL_SIZE];
    const Norikv__V1__User *user = change->user;
    struct nk_buf line = {0};
    switch (change->action) {
    case APPLY_CREATE_KEYSPACE:
        nk_buf_printf(&line, "create keyspace %s (quota: %s)", change->settings->name,
                      format_quota(change->settings->quota_bytes, cells[0]));
        break;
    case APPLY_SET_QUOTA:
        nk_buf_printf(&line, "change the quota of keyspace %s from %s to %s",
                      change->settings->name, format_quota(change->old_quota_bytes, cells[0]),
                      format_quota(change->settings->quota_bytes, cells[1]));
        break;
    case APPLY_ADD_USER:
        nk_buf_printf(&line, "add user %s%s%s (", user->name,
                      user->keyspace != NULL ? " to keyspace " : "",
                      user->keyspace != NULL ? user->keyspace->name : "");
        append_permissions(&line, user);
        nk_buf_append_string(&line, ")");
        if (user->certificate) {
            nk_buf_append_string(&line, " with the certificate ");
            append_certificate(&line, user);
        }
        break;
    case APPLY_SET_PERMISSIONS:
        nk_buf_printf(&line, "change user %s from (", user->name);
        append_permissions(&line, change->old_user);
        nk_buf_append_string(&line, ") to (");
        append_permissions(&line, user);
        nk_buf_append_string(&line, ")");
        break;
    case APPLY_REPLACE_TOKEN:
        nk_buf_printf(&line, "replace the token of user %s", user->name);
        break;
    case APPLY_REPLACE_CERTIFICATE:
        nk_buf_printf(&line, "change the certificate of user %s from (", user->name);
        append_certificate(&line, change->old_user);
        nk_buf_append_string(&line, ") to (");
        append_certificate(&line, user);
        nk_buf_append_string(&line, ")");
        break;
    }
    nk_buf_append_u8(&line, '\n');
    (void)ctl_write_output(nk_buf_bytes(&line));
    nk_buf_deinit(&line);
}

static void print_json(const struct apply_change *changes, size_t count, bool dry_run)
{
    struct nk_json json;
    struct nk_buf memory;
    ctl_json_begin(&json, &memory);
    nk_json_name(&json, "dry_run");
    nk_json_bool(&json, dry_run);
    nk_json_name(&json, "changes");
    nk_json_open(&json, '[');
    for (size_t i = 0; i < count; i++) {
        nk_json_open(&json, '{');
        ctl_json_text(&json, "action", actions[changes[i].action].code);
        ctl_json_text(&json, "name",
                      changes[i].user != NULL ? changes[i].user->name : changes[i].settings->name);
        nk_json_close(&json, '}');
    }
    nk_json_close(&json, ']');
    ctl_json_end(&json);
}

/* ---- Calls ---- */

static bool make_change(struct ctl_admin *command, const struct apply_change *change,
                        uint64_t overlap_ms)
{
    const char *method = actions[change->action].method;
    if (change->settings != NULL) {
        change->settings->id = nk_keyspace_new_instance(env_posix_random_seed());
        return ctl_admin_call(command, method, &change->settings->base,
                              &norikv__v1__keyspace_settings__descriptor) != NULL;
    }
    Norikv__V1__User request = *change->user;
    request.overlap_ms = change->action == APPLY_REPLACE_TOKEN ? overlap_ms : 0;
    return ctl_admin_call(command, method, &request.base, &norikv__v1__user__descriptor) != NULL;
}

static void make_changes(struct ctl_admin *command, const struct apply_change *changes,
                         size_t count, bool dry_run, uint64_t overlap_ms)
{
    command->waiting = true;
    size_t done = 0;
    for (; done < count && (dry_run || make_change(command, &changes[done], overlap_ms)); done++) {
        if (!command->common.json) {
            print_change(&changes[done]);
        }
    }
    if (command->common.json) {
        print_json(changes, done, dry_run);
    } else if (done == count) {
        (void)printf(count == 0 ? "the cluster already matches the file\n"
                     : dry_run  ? "changes to make: %zu; nothing was changed\n"
                                : "changes made: %zu\n",
                     count);
    }
    if (done < count) {
        (void)fprintf(stderr,
                      "norikvctl apply: stopped at %s %s, after %zu of %zu changes; repeat the "
                      "command to make the others\n",
                      actions[changes[done].action].code,
                      changes[done].user != NULL ? changes[done].user->name
                                                 : changes[done].settings->name,
                      done, count);
    }
    if (done > 0 && !dry_run) {
        ctl_admin_await_gateways(0);
    }
}

/* Returns false, and either sets command->exit or appends to `reason`, if there is no plan. */
static bool plan_changes(struct ctl_admin *command, struct description *description,
                         struct nk_buf *out_changes, struct nk_text *reason)
{
    Norikv__V1__ListUsersRequest user_query = NORIKV__V1__LIST_USERS_REQUEST__INIT;
    const Norikv__V1__ListUsersResponse *users = ctl_admin_call(
        command, "ListUsers", &user_query.base, &norikv__v1__list_users_response__descriptor);
    if (users == NULL) {
        return false;
    }
    if (!users->has_keyspace_records) {
        nk_text_add(reason, "this command needs cluster version 0.13.0");
        return false;
    }
    Norikv__V1__ListKeyspacesRequest query = NORIKV__V1__LIST_KEYSPACES_REQUEST__INIT;
    query.waits_for_shards = true;
    const Norikv__V1__ListKeyspacesResponse *keyspaces = ctl_admin_call(
        command, "ListKeyspaces", &query.base, &norikv__v1__list_keyspaces_response__descriptor);
    if (keyspaces != NULL && keyspaces->n_unavailable_shards > 0) {
        struct nk_buf shards = {0};
        nk_shard_list_summarize(&shards, keyspaces->unavailable_shards,
                                keyspaces->n_unavailable_shards);
        nk_text_printf(reason, "cannot list the keyspaces; unavailable shards: %s",
                       (const char *)shards.data);
        nk_buf_deinit(&shards);
        return false;
    }
    return keyspaces != NULL && apply_plan(description, keyspaces, users, out_changes, reason);
}

enum ctl_exit ctl_apply(int argc, char **argv)
{
    struct ctl_admin command = {.name = "apply"};
    bool dry_run = false;
    uint64_t overlap_ms = 0;
    const struct ctl_option options[] = {
        CTL_COMMON_OPTIONS(&command.common),
        {"--dry-run", CTL_OPTION_FLAG, &dry_run},
        {"--overlap", CTL_OPTION_DURATION, &overlap_ms},
    };
    if (!ctl_admin_begin(&command, help, options, NK_COUNT_OF(options), argc, argv, 1, 1)) {
        return ctl_admin_end(&command);
    }
    char memory[TEXT_BYTES_MAX];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    struct description description;
    struct nk_buf changes = {0};
    client_keep_connection(true);
    if (description_read(&description, argv[0], &reason) &&
        plan_changes(&command, &description, &changes, &reason)) {
        make_changes(&command, (const void *)changes.data,
                     changes.size / sizeof(struct apply_change), dry_run, overlap_ms);
    } else if (reason.size > 0) {
        nk_text_add(&reason, "; nothing was changed");
        (void)ctl_fail(command.name, memory);
        command.exit = CTL_FAILURE;
    }
    client_keep_connection(false);
    nk_buf_deinit(&changes);
    description_deinit(&description);
    return ctl_admin_end(&command) == CTL_OK ? CTL_OK : CTL_FAILURE;
}
