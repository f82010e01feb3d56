#include "services/ctl/commands/user_issuers.h"

#include <stdio.h>
#include <strings.h>

#include "common/env_posix/env_posix.h"
#include "common/secret/secret.h"
#include "proto/binary.h"

#include "services/ctl/issuer_file.h"

#define FINGERPRINT_TEXT_SIZE (2 * NK_FINGERPRINT_BYTES + 1)
#define REASON_SIZE           ((size_t)1024)

/* ---- Output ---- */

static const char *format_fingerprint(const Norikv__V1__Issuer *issuer,
                                      char out[static FINGERPRINT_TEXT_SIZE])
{
    size_t size = nk_min_size(issuer->fingerprint.len, NK_FINGERPRINT_BYTES);
    nk_hex_encode(nk_bytes_of(issuer->fingerprint.data, size), out);
    return out;
}

uint64_t ctl_issuers_expire_ms(const Norikv__V1__User *user)
{
    uint64_t first_ms = UINT64_MAX;
    for (size_t i = 0; i < user->n_issuers; i++) {
        if (user->issuers[i]->stored) {
            first_ms = nk_min_u64(first_ms, user->issuers[i]->expires_ms);
        }
    }
    return first_ms != UINT64_MAX ? first_ms : 0;
}

void ctl_issuers_add_cells(struct ctl_table *table, const Norikv__V1__User *user)
{
    char memory[REASON_SIZE];
    struct nk_text text;
    nk_text_init(&text, memory, sizeof memory);
    nk_text_add_printable(&text,
                          nk_bytes_of_string(user->certificate ? nk_user_common_name(user) : "-"));
    ctl_table_add(table, memory);
    nk_text_init(&text, memory, sizeof memory);
    for (size_t i = 0; i < user->n_issuers; i++) {
        char digits[FINGERPRINT_TEXT_SIZE];
        nk_text_printf(&text, "%s%s%.*s", i > 0 ? "," : "",
                       user->issuers[i]->stored ? "" : "file:", NK_FINGERPRINT_SHORT_DIGITS,
                       format_fingerprint(user->issuers[i], digits));
    }
    ctl_table_add(table, nk_user_is_unbound(user) ? "unbound" : user->certificate ? memory : "-");
}

void ctl_issuers_json(struct nk_json *json, const Norikv__V1__User *user)
{
    if (!user->certificate) {
        return;
    }
    ctl_json_text(json, "common_name", nk_user_common_name(user));
    nk_json_name(json, "issuers");
    nk_json_open(json, '[');
    for (size_t i = 0; i < user->n_issuers && !nk_user_is_unbound(user); i++) {
        const Norikv__V1__Issuer *issuer = user->issuers[i];
        char digits[FINGERPRINT_TEXT_SIZE];
        nk_json_open(json, '{');
        ctl_json_text(json, "fingerprint", format_fingerprint(issuer, digits));
        nk_json_name(json, "stored");
        nk_json_bool(json, issuer->stored);
        nk_json_name(json, "intermediate");
        nk_json_bool(json, issuer->intermediate);
        if (issuer->stored) {
            ctl_json_text(json, "subject", issuer->subject);
            ctl_json_number(json, "expires_ms", issuer->expires_ms);
        }
        nk_json_close(json, '}');
    }
    nk_json_close(json, ']');
}

/* ---- Input ---- */

static bool fail_command(struct ctl_admin *command, const char *message)
{
    (void)ctl_fail(command->name, message);
    command->exit = CTL_FAILURE;
    return false;
}

static ProtobufCBinaryData copy_to_arena(struct ctl_admin *command, struct nk_bytes bytes)
{
    uint8_t *copy = memcpy(nk_arena_alloc(&command->arena, bytes.size), bytes.data, bytes.size);
    return (ProtobufCBinaryData){bytes.size, copy};
}

static bool read_certificate(struct ctl_admin *command, const char *path,
                             ProtobufCBinaryData *out_der)
{
    char memory[REASON_SIZE];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    struct nk_authority authority;
    if (!ctl_issuer_read(path, &authority, &reason)) {
        return fail_command(command, memory);
    }
    *out_der = copy_to_arena(command, nk_buf_bytes(&authority.der));
    nk_authority_deinit(&authority);
    return true;
}

bool ctl_issuers_fill_request(struct ctl_admin *command, const struct ctl_issuer_options *options,
                              Norikv__V1__User *request)
{
    if (options->common_name != NULL && options->common_name[0] == '\0') {
        return fail_command(command, "--common-name must not be empty");
    }
    if (options->files.count > NK_REQUEST_ISSUERS_MAX) {
        return fail_command(command, "a user can have at most two issuers");
    }
    request->common_name = (char *)(options->common_name != NULL ? options->common_name : "");
    request->issuers =
        nk_arena_alloc(&command->arena, NK_REQUEST_ISSUERS_MAX * sizeof *request->issuers);
    for (size_t i = 0; i < options->files.count; i++) {
        Norikv__V1__Issuer *issuer = nk_arena_alloc(&command->arena, sizeof *issuer);
        norikv__v1__issuer__init(issuer);
        request->issuers[request->n_issuers++] = issuer;
        if (!read_certificate(command, options->files.items[i], &issuer->certificate)) {
            return false;
        }
    }
    return true;
}

static bool parse_lowest_fingerprint(struct nk_bytes file, struct nk_buf *out,
                                     struct nk_text *reason)
{
    struct nk_authority authority;
    if (!nk_authority_parse(file, &authority, reason)) {
        return false;
    }
    nk_buf_append(out, nk_bytes_of(authority.fingerprint, sizeof authority.fingerprint));
    nk_authority_deinit(&authority);
    return true;
}

/* Reads the keys that `parse` finds in a file. The authorities may have expired. */
static bool read_keys(struct ctl_admin *command, const char *path,
                      bool (*parse)(struct nk_bytes, struct nk_buf *, struct nk_text *),
                      ProtobufCBinaryData *out_keys)
{
    char memory[REASON_SIZE];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    struct nk_buf file = {0};
    struct nk_buf keys = {0};
    bool is_read = env_posix_read_file(path, CTL_AUTHORITIES_BYTES_MAX, &file, &reason) == NK_OK;
    if (is_read) {
        nk_text_printf(&reason, "%s ", path);
        is_read = parse(nk_buf_bytes(&file), &keys, &reason);
    }
    if (is_read) {
        *out_keys = copy_to_arena(command, nk_buf_bytes(&keys));
    }
    nk_buf_deinit(&keys);
    nk_buf_deinit(&file);
    return is_read || fail_command(command, memory);
}

/* Finds the only issuer whose fingerprint starts with the `count` hexadecimal `digits`. */
static bool complete_fingerprint(struct ctl_admin *command, const char *digits, size_t count,
                                 ProtobufCBinaryData *out_fingerprint)
{
    Norikv__V1__ListUsersRequest request = NORIKV__V1__LIST_USERS_REQUEST__INIT;
    const Norikv__V1__ListUsersResponse *list = ctl_admin_call(
        command, "ListUsers", &request.base, &norikv__v1__list_users_response__descriptor);
    if (list == NULL) {
        return false;
    }
    struct nk_bytes found = {0};
    for (size_t i = 0; i < list->n_users; i++) {
        for (size_t k = 0; k < list->users[i]->n_issuers; k++) {
            const Norikv__V1__Issuer *issuer = list->users[i]->issuers[k];
            char text[FINGERPRINT_TEXT_SIZE];
            if (strncasecmp(format_fingerprint(issuer, text), digits, count) != 0) {
                continue;
            }
            if (found.size > 0 && !nk_bytes_equal(found, nk_bytes_of_binary(issuer->fingerprint))) {
                return fail_command(command, "several issuers start with these digits; use the "
                                             "whole fingerprint from \"user list --json\"");
            }
            found = nk_bytes_of_binary(issuer->fingerprint);
        }
    }
    if (found.size == 0) {
        (void)fail_command(command, "no user has this issuer");
        command->exit = CTL_BAD;
        return false;
    }
    *out_fingerprint = nk_binary_of(found);
    return true;
}

/* `argument` is a file, or a fingerprint as "user list" prints it. */
static bool select_issuer(struct ctl_admin *command, const char *argument,
                          ProtobufCBinaryData *out_fingerprint)
{
    const char *digits = argument + (strncmp(argument, "file:", 5) == 0 ? 5 : 0);
    size_t count = strspn(digits, "0123456789abcdefABCDEF");
    return digits[count] == '\0' && count >= NK_FINGERPRINT_SHORT_DIGITS
               ? complete_fingerprint(command, digits, count, out_fingerprint)
               : read_keys(command, argument, parse_lowest_fingerprint, out_fingerprint);
}

static bool read_bound_issuers(struct ctl_admin *command, const char *path,
                               Norikv__V1__ChangeIssuersRequest *request)
{
    ProtobufCBinaryData all;
    if (!read_keys(command, path, nk_authority_parse_signers, &all)) {
        return false;
    }
    struct nk_signer *signers = (void *)all.data;
    request->n_bound = all.len / sizeof *signers;
    request->bound = nk_arena_alloc(&command->arena, request->n_bound * sizeof *request->bound);
    for (size_t i = 0; i < request->n_bound; i++) {
        Norikv__V1__Issuer *issuer = nk_arena_alloc(&command->arena, sizeof *issuer);
        norikv__v1__issuer__init(issuer);
        issuer->fingerprint = (ProtobufCBinaryData){NK_FINGERPRINT_BYTES, signers[i].fingerprint};
        issuer->intermediate = signers[i].is_intermediate;
        request->bound[i] = issuer;
    }
    return true;
}

bool ctl_issuers_is_subcommand(const char *word)
{
    return strcmp(word, "add-issuer") == 0 || strcmp(word, "remove-issuer") == 0 ||
           strcmp(word, "bind") == 0;
}

const Norikv__V1__ListUsersResponse *ctl_issuers_change(struct ctl_admin *command, const char *word,
                                                        const char *argument,
                                                        const struct ctl_issuer_options *options)
{
    bool adds = strcmp(word, "add-issuer") == 0;
    if (argument == NULL || options->files.count != (adds ? 1 : 0) ||
        options->common_name != NULL) {
        ctl_admin_usage_error(command, "expected add-issuer OLD --issuer FILE, remove-issuer OLD "
                                       "or bind FILE");
        return NULL;
    }
    Norikv__V1__ChangeIssuersRequest request = NORIKV__V1__CHANGE_ISSUERS_REQUEST__INIT;
    bool is_ready =
        strcmp(word, "bind") == 0
            ? read_bound_issuers(command, argument, &request)
            : (!adds || read_certificate(command, options->files.items[0], &request.added)) &&
                  select_issuer(command, argument, &request.fingerprint);

    /* A repeated removal would report that no user has the issuer. */
    command->at_most_once = strcmp(word, "remove-issuer") == 0;
    return is_ready ? ctl_admin_call(command, "ChangeIssuers", &request.base,
                                     &norikv__v1__list_users_response__descriptor)
                    : NULL;
}
