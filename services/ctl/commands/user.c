/* Implements "norikvctl user". */

#include <stdio.h>

#include "common/base/limits.h"
#include "common/base/utf8.h"
#include "common/registry/users.h"
#include "common/data_json/data_json.h"

#include "services/ctl/admin_call.h"
#include "services/ctl/client/clock.h"
#include "services/ctl/commands/user_issuers.h"
#include "services/ctl/user_permissions.h"
#include "services/ctl/user_table.h"

static const char help[] =
    "Usage: norikvctl user COMMAND [OPTION...]\n"
    "\n"
    "  list          list the users\n"
    "  add NAME      add a user and print its token, which cannot be shown again\n"
    "  set NAME      change the permissions that the options name, and keep the others\n"
    "  rotate NAME   replace the user's token and print the new one\n"
    "  remove NAME   remove the user\n"
    "\n"
    "  add-issuer OLD        add the authority in --issuer to all users of the issuer OLD, which\n"
    "                        is a PEM file or a fingerprint that list shows\n"
    "  remove-issuer OLD     remove the issuer OLD from all users\n"
    "  bind FILE             give the unbound certificate users all authorities in FILE\n"
    "\n"
    "Clients that present no credentials are treated as the user \"anonymous\", which may do\n"
    "everything except manage users until the first user is added. It then has only the\n"
    "permissions that \"user set anonymous\" grants, which never extend to another user's\n"
    "keyspace. The cluster secret always authenticates an administrator, so pass --secret-file\n"
    "to add the first user, or if no administrator can log in.\n"
    "\n"
    "  --read PREFIX     allow the user to read keys that start with PREFIX; an empty prefix\n"
    "                    matches all keys; may be repeated\n"
    "  --write PREFIX    allow the user to write and delete keys that start with PREFIX; may\n"
    "                    be repeated\n"
    "  --keyspace NAME   give the user the etcd API in this existing keyspace instead of the\n"
    "                    native API; a new user may access all of its keys unless --read or\n"
    "                    --write is given; a user cannot be moved to another keyspace\n"
    "  --quota SIZE      with --keyspace, set the quota while the cluster version is below\n"
    "                    0.13.0; afterward, use keyspace set\n"
    "  --operator        allow the user to manage nodes and create backups; this grants no\n"
    "                    access to keys, restores, recoveries or users\n"
    "  --admin           grant all permissions\n"
    "  --no-read         with set, remove all read prefixes; --read replaces them\n"
    "  --no-write        with set, remove all write prefixes; --write replaces them\n"
    "  --no-operator     with set, revoke the role of an operator\n"
    "  --no-admin        with set, revoke the role of an administrator\n"
    "  --confirm-keyspace  with set, give an unconfirmed user its keyspace back\n"
    "  --lifetime TIME   make the new token expire after TIME, such as 90d; by default, add\n"
    "                    creates a token that does not expire, and rotate reuses the lifetime\n"
    "                    of the old token\n"
    "  --no-expiry       create a token that does not expire\n"
    "  --overlap TIME    with rotate, keep the user's earlier tokens valid for up to TIME; by\n"
    "                    default, they are revoked immediately\n"
    "  --backup BACKUP   list the users in a backup, each with the beginning of the SHA-256 hash\n"
    "                    of its token\n"
    "  --certificate     authenticate the user by a client certificate instead of a token\n"
    "  --issuer FILE     the PEM file of the authority that signs the user's certificates; may be\n"
    "                    given twice; by default, add uses the authority in tls.client_ca_file,\n"
    "                    and rotate keeps the user's issuers\n"
    "  --common-name CN  the common name in the user's certificates; default: NAME\n"
    "  --token           with rotate, replace the user's certificate with a token\n" CTL_ADMIN_HELP
    "\n"
    "Exit status: 0 on success; 1 if the user, its keyspace or the issuer does not exist, or if\n"
    "the change conflicts with an existing user; 2 on any other error.\n"
    "\n"
    "Examples:\n"
    "  norikvctl user add alice --admin --secret-file cluster.secret\n"
    "  norikvctl user add app --read app/ --write app/ --token-file alice.token\n"
    "  norikvctl user add kube-a --keyspace kube-a --certificate --issuer kube-a-ca.crt\n"
    "  norikvctl user add-issuer old-ca.pem --issuer new-ca.pem\n"
    "  norikvctl user rotate app --lifetime 90d --overlap 1h --token-file alice.token\n";

static const struct verb {
    const char *name;
    const char *method;
    bool has_permissions;
    bool has_credentials;
} verbs[] = {
    {"add", "AddUser", true, true},
    {"set", "SetUser", true, false},
    {"rotate", "RotateUser", false, true},
    {"remove", "RemoveUser", false, false},
};

static const char *escape_prefix(ProtobufCBinaryData prefix, char out[4 * NK_KEY_BYTES_MAX + 1])
{
    struct nk_text text;
    nk_text_init(&text, out, 4 * NK_KEY_BYTES_MAX + 1);
    nk_text_add_escaped(&text, nk_bytes_of(prefix.data, prefix.len));
    return out;
}

/* Adds the quoted prefixes, or the unquoted word "all" if they cover all keys. */
static void add_prefix_cell(struct ctl_table *table, bool all, const ProtobufCBinaryData *prefixes,
                            size_t count)
{
    char memory[4 * NK_KEY_BYTES_MAX + 1];
    for (size_t i = 0; i < count; i++) {
        all |= prefixes[i].len == 0;
    }
    for (size_t i = 0; i < count && !all; i++) {
        nk_buf_append_string(&table->cells, i > 0 ? " \"" : "\"");
        nk_buf_append_string(&table->cells, escape_prefix(prefixes[i], memory));
        nk_buf_append_string(&table->cells, "\"");
    }
    ctl_table_add(table, all ? "all" : count > 0 ? "" : "-");
}

/* Returns the time at which the last of the user's previous tokens expires, or 0 if there are no
 * such tokens. */
static uint64_t overlap_end_ms(const Norikv__V1__User *user)
{
    uint64_t end_ms = 0;
    for (size_t i = 0; i < user->n_previous_tokens; i++) {
        end_ms = nk_max_u64(end_ms, user->previous_tokens[i]->expires_ms);
    }
    return end_ms;
}

/* Formats the beginning of the token's hash, which is known only for the users of a backup. */
static const char *format_token_hash(const Norikv__V1__User *user,
                                     char out[2 * NK_TOKEN_HASH_BYTES + 1])
{
    size_t size = nk_min_size(user->token_sha256.len, NK_TOKEN_HASH_BYTES);
    nk_hex_encode(nk_bytes_of(user->token_sha256.data, size), out);
    return out;
}

void ctl_print_users(Norikv__V1__User *const *users, size_t count, FILE *stream)
{
    const char *headers[11] = {"NAME",    "CREDENTIAL",   "ROLE",     "READS", "WRITES",
                               "EXPIRES", "OVERLAP ENDS", "KEYSPACE", "QUOTA"};
    bool has_keyspaces = false;
    bool has_certificates = false;
    for (size_t i = 0; i < count; i++) {
        has_keyspaces |= users[i]->keyspace != NULL;
        has_certificates |= users[i]->certificate != 0;
    }
    size_t column_count = has_keyspaces ? 9 : 7;
    if (has_certificates) {
        headers[column_count++] = "COMMON NAME";
        headers[column_count++] = "ISSUERS";
    }
    struct ctl_table table;
    ctl_table_init(&table, headers, column_count);
    for (size_t i = 0; i < count; i++) {
        const Norikv__V1__User *user = users[i];
        char hash[2 * NK_TOKEN_HASH_BYTES + 1];
        ctl_table_add(&table, user->name);
        ctl_table_add(&table, strcmp(user->name, NK_USER_ANONYMOUS) == 0 ? "none"
                              : user->certificate                        ? "certificate"
                              : user->token_sha256.len > 0 ? format_token_hash(user, hash)
                                                           : "token");
        ctl_table_add(&table, user->admin ? "admin" : user->operator_ ? "operator" : "-");
        const Norikv__V1__KeyspaceAccess *access = user->keyspace;
        if (access != NULL) {
            add_prefix_cell(&table, false, access->read, access->n_read);
            add_prefix_cell(&table, false, access->write, access->n_write);
        } else {
            add_prefix_cell(&table, user->admin, user->read, user->n_read);
            add_prefix_cell(&table, user->admin, user->write, user->n_write);
        }
        char cell[CTL_CELL_SIZE];
        ctl_table_add(&table, ctl_time(user->certificate ? ctl_issuers_expire_ms(user)
                                                         : user->token_expires_ms,
                                       cell));
        ctl_table_add(&table, ctl_time(overlap_end_ms(user), cell));
        if (has_keyspaces) {
            char name[NK_KEYSPACE_NAME_BYTES_MAX + sizeof " (unconfirmed)"];
            (void)snprintf(name, sizeof name, "%s%s", access != NULL ? access->name : "-",
                           access != NULL && access->unconfirmed ? " (unconfirmed)" : "");
            ctl_table_add(&table, name);
            ctl_table_add(&table, access != NULL && access->quota_bytes != 0
                                      ? ctl_bytes(access->quota_bytes, cell)
                                      : "-");
        }
        if (has_certificates) {
            ctl_issuers_add_cells(&table, user);
        }
    }
    ctl_table_end_on(&table, stream);
}

/* Writes the prefixes that are valid UTF-8 as `name`. Any others are written as `name`_base64. */
static void json_prefixes(struct nk_json *json, const char *name,
                          const ProtobufCBinaryData *prefixes, size_t count)
{
    size_t text_count = 0;
    nk_json_name(json, name);
    nk_json_open(json, '[');
    for (size_t i = 0; i < count; i++) {
        struct nk_bytes prefix = nk_bytes_of(prefixes[i].data, prefixes[i].len);
        if (nk_utf8_valid(prefix)) {
            nk_json_string(json, prefix);
            text_count++;
        }
    }
    nk_json_close(json, ']');
    if (text_count == count) {
        return;
    }
    char binary_name[CTL_CELL_SIZE];
    (void)snprintf(binary_name, sizeof binary_name, "%s_base64", name);
    nk_json_name(json, binary_name);
    nk_json_open(json, '[');
    for (size_t i = 0; i < count; i++) {
        struct nk_bytes prefix = nk_bytes_of(prefixes[i].data, prefixes[i].len);
        if (!nk_utf8_valid(prefix)) {
            nk_data_json_write_base64(json, prefix);
        }
    }
    nk_json_close(json, ']');
}

static void json_user(struct nk_json *json, const Norikv__V1__User *user)
{
    ctl_json_text(json, "name", user->name);
    nk_json_name(json, "admin");
    nk_json_bool(json, user->admin);
    json_prefixes(json, "read", user->read, user->n_read);
    json_prefixes(json, "write", user->write, user->n_write);
    nk_json_name(json, "certificate");
    nk_json_bool(json, user->certificate);
    ctl_issuers_json(json, user);
    nk_json_name(json, "operator");
    nk_json_bool(json, user->operator_);
    if (user->keyspace != NULL) {
        nk_json_name(json, "keyspace");
        nk_json_open(json, '{');
        ctl_json_text(json, "name", user->keyspace->name);
        json_prefixes(json, "read", user->keyspace->read, user->keyspace->n_read);
        json_prefixes(json, "write", user->keyspace->write, user->keyspace->n_write);
        ctl_json_number(json, "quota_bytes", user->keyspace->quota_bytes);
        if (user->keyspace->unconfirmed) {
            nk_json_name(json, "unconfirmed");
            nk_json_bool(json, true);
        }
        nk_json_close(json, '}');
    }
    if (user->token_expires_ms != 0) {
        ctl_json_number(json, "token_lifetime_ms", user->token_lifetime_ms);
        ctl_json_number(json, "token_expires_ms", user->token_expires_ms);
    }
    if (user->n_previous_tokens > 0) {
        ctl_json_number(json, "overlap_ends_ms", overlap_end_ms(user));
    }
    if (user->token_sha256.len > 0) {
        char hash[2 * NK_TOKEN_HASH_BYTES + 1];
        ctl_json_text(json, "token_sha256_prefix", format_token_hash(user, hash));
    }
}

static void print_listing(const struct ctl_admin *command,
                          const Norikv__V1__ListUsersResponse *found)
{
    if (found != NULL && command->common.json) {
        struct nk_json json;
        struct nk_buf memory;
        ctl_json_begin(&json, &memory);
        nk_json_name(&json, "users");
        nk_json_open(&json, '[');
        for (size_t i = 0; i < found->n_users; i++) {
            nk_json_open(&json, '{');
            json_user(&json, found->users[i]);
            nk_json_close(&json, '}');
        }
        nk_json_close(&json, ']');
        ctl_json_end(&json);
    } else if (found != NULL) {
        ctl_print_users(found->users, found->n_users, stdout);
    }
}

static void list_users(struct ctl_admin *command, const char *backup_id)
{
    Norikv__V1__ListUsersRequest request = NORIKV__V1__LIST_USERS_REQUEST__INIT;
    request.backup_id = backup_id != NULL ? (char *)backup_id : request.backup_id;
    print_listing(command, ctl_admin_call(command, "ListUsers", &request.base,
                                          &norikv__v1__list_users_response__descriptor));
}

static void change_issuers(struct ctl_admin *command, char **words,
                           const struct ctl_issuer_options *issuers)
{
    uint64_t start_us = ctl_now_us();
    const Norikv__V1__ListUsersResponse *changed = ctl_issuers_change(
        command, words[0], command->argument_count == 2 ? words[1] : NULL, issuers);
    print_listing(command, changed);
    if (changed != NULL && changed->n_users == 0) {
        (void)fputs("note: no user is unbound, so nothing was changed. To give bound users another "
                    "issuer, use \"user add-issuer\".\n",
                    stderr);
    }
    if (changed != NULL) {
        ctl_admin_await_gateways(ctl_now_us() - start_us);
    }
}

/* Returns whether anonymous is the only user and an administrator. If the users cannot be listed,
 * reports the error and sets command->exit. */
static bool is_open_without_users(struct ctl_admin *command)
{
    Norikv__V1__ListUsersRequest request = NORIKV__V1__LIST_USERS_REQUEST__INIT;
    const Norikv__V1__ListUsersResponse *found = ctl_admin_call(
        command, "ListUsers", &request.base, &norikv__v1__list_users_response__descriptor);
    return found != NULL && found->n_users == 1 && found->users[0]->admin;
}

/* Reports that the first user has ended the role of anonymous, unless that role was granted. */
static void report_end_of_anonymous_access(struct ctl_admin *command)
{
    Norikv__V1__ListUsersRequest request = NORIKV__V1__LIST_USERS_REQUEST__INIT;
    const Norikv__V1__ListUsersResponse *found = ctl_admin_call(
        command, "ListUsers", &request.base, &norikv__v1__list_users_response__descriptor);

    /* The user exists even if this call has failed. */
    command->exit = CTL_OK;
    if (found != NULL && found->n_users > 0 && !found->users[0]->admin) {
        (void)fputs("note: clients without credentials no longer have access. Use a token or "
                    "--secret-file, or grant access with \"user set anonymous\".\n",
                    stderr);
    }
}

/* Calls the method of `verb`. A new token is generated locally, and only its hash is sent to the
 * cluster. */
static void change_user(struct ctl_admin *command, const struct verb *verb,
                        Norikv__V1__User request)
{
    char token[NK_TOKEN_SIZE] = "";
    uint8_t hash[NK_TOKEN_HASH_BYTES];
    if (verb->has_credentials && !request.certificate) {
        nk_token_new(token);
        nk_token_hash(nk_bytes_of_string(token), hash);
        request.token_sha256 = (ProtobufCBinaryData){sizeof hash, hash};
    }

    /* These fields imply the flag. Without it, version 0.12.0 rejects the request instead of
     * ignoring them. */
    request.certificate &= !nk_user_has_issuer_fields(&request);

    bool is_first_user = strcmp(verb->name, "add") == 0 && is_open_without_users(command);
    if (command->exit != CTL_OK) {
        return;
    }

    /* A repeated removal would report that the user does not exist. */
    command->at_most_once = strcmp(verb->name, "remove") == 0;
    uint64_t start_us = ctl_now_us();
    Norikv__V1__User *user =
        ctl_admin_call(command, verb->method, &request.base, &norikv__v1__user__descriptor);
    uint64_t call_us = ctl_now_us() - start_us;
    if (user == NULL) {
        return;
    }
    if (command->common.json) {
        struct nk_json json;
        struct nk_buf memory;
        ctl_json_begin(&json, &memory);
        json_user(&json, user);
        if (token[0] != '\0') {
            ctl_json_text(&json, "token", token);
        }
        ctl_json_end(&json);
    } else if (token[0] != '\0') {
        (void)puts(token);
    } else if (verb->has_permissions || verb->has_credentials) {
        ctl_print_users(&user, 1, stdout);
    } else {
        (void)printf("%s no longer has any access\n", user->name);
    }

    if (is_first_user) {
        report_end_of_anonymous_access(command);
    }

    /* A node with a client CA would have rejected this call, because it had no certificate. */
    if (verb->has_credentials && nk_user_is_unbound(user) && command->common.files.cert == NULL) {
        (void)fprintf(
            stderr,
            "warning: %s cannot log in until it has an issuer; rotate its certificate with "
            "--issuer, or set tls.client_ca_file, which requires a certificate of every client\n",
            user->name);
    } else if (verb->has_credentials && user->certificate && user->n_issuers == 0) {
        (void)fprintf(stderr,
                      "warning: %s has no issuer, which it needs at cluster version 0.13.0; see "
                      "\"norikvctl status\"\n",
                      user->name);
    }
    ctl_admin_await_gateways(call_us);
}

enum ctl_exit ctl_user(int argc, char **argv)
{
    struct ctl_admin command = {.name = "user"};
    const char *backup_id = NULL;
    struct ctl_permissions permissions = {.quota_bytes = CTL_QUOTA_NOT_GIVEN};
    bool certificate = false;
    struct ctl_issuer_options issuers = {0};
    bool token = false;
    bool no_expiry = false;
    uint64_t lifetime_ms = 0;
    uint64_t overlap_ms = 0;
    const struct ctl_option options[] = {
        CTL_COMMON_OPTIONS(&command.common),
        CTL_PERMISSION_OPTIONS(&permissions),
        {"--certificate", CTL_OPTION_FLAG, &certificate},
        {"--issuer", CTL_OPTION_TEXTS, &issuers.files},
        {"--common-name", CTL_OPTION_TEXT, &issuers.common_name},
        {"--token", CTL_OPTION_FLAG, &token},
        {"--lifetime", CTL_OPTION_DURATION, &lifetime_ms},
        {"--no-expiry", CTL_OPTION_FLAG, &no_expiry},
        {"--overlap", CTL_OPTION_DURATION, &overlap_ms},
        {"--backup", CTL_OPTION_TEXT, &backup_id},
    };
    if (!ctl_admin_begin(&command, help, options, NK_COUNT_OF(options), argc, argv, 0, 2)) {
        return ctl_admin_end(&command);
    }
    const struct verb *verb = NULL;
    for (size_t i = 0; i < NK_COUNT_OF(verbs) && command.argument_count == 2; i++) {
        verb = strcmp(verbs[i].name, argv[0]) == 0 ? &verbs[i] : verb;
    }
    int credential_options = certificate + no_expiry + (lifetime_ms != 0);
    static const char *const subcommands[] = {
        "list", "add", "set", "rotate", "remove", "add-issuer", "remove-issuer", "bind", NULL};
    const char *word = command.argument_count > 0 ? argv[0] : "";
    if (!ctl_is_subcommand(word, subcommands)) {
        command.exit = ctl_fail_subcommand(command.name, word, subcommands);
    } else if (verb == NULL && !ctl_issuers_is_subcommand(word) &&
               (command.argument_count > 1 || strcmp(word, "list") != 0)) {
        ctl_admin_usage_error(&command,
                              "expected list, add NAME, set NAME, rotate NAME or remove NAME");
    } else if (ctl_permissions_check(&permissions, word) != NULL) {
        ctl_admin_usage_error(&command, ctl_permissions_check(&permissions, word));
    } else if (credential_options > 0 && (verb == NULL || !verb->has_credentials)) {
        ctl_admin_usage_error(
            &command, "--certificate, --lifetime and --no-expiry apply only to add and rotate");
    } else if (credential_options > 1) {
        ctl_admin_usage_error(&command,
                              "--certificate, --lifetime and --no-expiry are mutually exclusive");
    } else if (overlap_ms != 0 && strcmp(argv[0], "rotate") != 0) {
        ctl_admin_usage_error(&command, "--overlap applies only to rotate");
    } else if (token && (certificate || strcmp(word, "rotate") != 0)) {
        ctl_admin_usage_error(&command, "--token applies only to rotate, without --certificate");
    } else if ((issuers.files.count > 0 || issuers.common_name != NULL) && !certificate &&
               !ctl_issuers_is_subcommand(word)) {
        ctl_admin_usage_error(&command, "--issuer and --common-name require --certificate");
    } else if (backup_id != NULL && (strcmp(word, "list") != 0 || backup_id[0] == '\0')) {
        ctl_admin_usage_error(&command, "--backup requires a backup ID, and applies only to list");
    } else if (ctl_issuers_is_subcommand(word)) {
        change_issuers(&command, argv, &issuers);
    } else if (verb == NULL) {
        list_users(&command, backup_id);
    } else {
        Norikv__V1__User request = NORIKV__V1__USER__INIT;
        request.name = argv[1];
        if (!ctl_issuers_fill_request(&command, &issuers, &request)) {
            return ctl_admin_end(&command);
        }
        request.certificate = certificate;
        request.replace_certificate = token;
        request.token_lifetime_ms = no_expiry ? UINT64_MAX : lifetime_ms;
        request.overlap_ms = overlap_ms;
        if (strcmp(word, "set") != 0) {
            ctl_permissions_apply(&permissions, &request);
            change_user(&command, verb, request);
        } else if (ctl_permissions_change(&permissions, &command, &request)) {
            change_user(&command, verb, request);
        }
    }
    return ctl_admin_end(&command);
}
