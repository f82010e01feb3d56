#include "services/ctl/apply/description.h"

#include <limits.h>
#include <stdarg.h>
#include <stdio.h>
#include <yaml.h>

#include "common/base/assert.h"
#include "common/base/limits.h"
#include "common/base/map.h"
#include "common/base/user_text.h"
#include "common/config/config.h"
#include "common/env_posix/env_posix.h"
#include "common/registry/cluster_registry.h"
#include "common/registry/users.h"
#include "common/secret/secret.h"
#include "proto/binary.h"
#include "services/ctl/issuer_file.h"
#include "services/ctl/user_permissions.h"

constexpr size_t FILE_BYTES_MAX = 32 * NK_MIB;
constexpr size_t MESSAGE_BYTES_MAX = 1024;

struct reader {
    struct description *description;
    yaml_document_t document;
    struct nk_text *reason;
};

bool description_reject(const struct description *description, size_t line, struct nk_text *reason,
                        const char *format, ...)
{
    char message[MESSAGE_BYTES_MAX];
    va_list arguments;
    va_start(arguments, format);
    (void)vsnprintf(message, sizeof message, format, arguments);
    va_end(arguments);
    nk_text_printf(reason, "%s:%zu: %s", description->path, line, message);
    return false;
}

#define REJECT(reader, node, ...)                                                                  \
    description_reject((reader)->description, (node)->start_mark.line + 1, (reader)->reason,       \
                       __VA_ARGS__)

/* ---- Nodes ---- */

static void *allocate(struct reader *reader, size_t count, size_t size)
{
    return memset(nk_arena_alloc(&reader->description->arena, count * size + 1), 0,
                  count * size + 1);
}

/* The copy is followed by a NUL. */
static ProtobufCBinaryData copy_bytes(struct reader *reader, struct nk_bytes bytes)
{
    return (ProtobufCBinaryData){bytes.size,
                                 memcpy(allocate(reader, bytes.size, 1), bytes.data, bytes.size)};
}

static const yaml_node_t *node_at(struct reader *reader, int index)
{
    return yaml_document_get_node(&reader->document, index);
}

static struct nk_bytes text_of(const yaml_node_t *scalar)
{
    return nk_bytes_of(scalar->data.scalar.value, scalar->data.scalar.length);
}

static bool is_null(const yaml_node_t *node)
{
    static const char *const spellings[] = {"", "~", "null", "Null", "NULL"};
    bool found = false;
    for (size_t i = 0; i < NK_COUNT_OF(spellings) && node->type == YAML_SCALAR_NODE; i++) {
        found |= node->data.scalar.style == YAML_PLAIN_SCALAR_STYLE &&
                 nk_bytes_equal(text_of(node), nk_bytes_of_string(spellings[i]));
    }
    return found;
}

static bool expect_scalar(struct reader *reader, const yaml_node_t *node, const char *field)
{
    if (node->type != YAML_SCALAR_NODE) {
        return REJECT(reader, node, "%s must be a single value", field);
    }
    return !is_null(node) || REJECT(reader, node, "%s has no value", field);
}

static bool read_string(struct reader *reader, const yaml_node_t *node, const char *field,
                        char **out_string)
{
    if (!expect_scalar(reader, node, field)) {
        return false;
    }
    *out_string = (char *)copy_bytes(reader, text_of(node)).data;
    return strlen(*out_string) == text_of(node).size ||
           REJECT(reader, node, "%s contains a NUL character", field);
}

/* Rejects a scalar, and quotes it in a form that is safe on a terminal. */
static bool reject_value(struct reader *reader, const yaml_node_t *node, const char *problem)
{
    char memory[MESSAGE_BYTES_MAX / 4];
    struct nk_text quoted;
    nk_text_init(&quoted, memory, sizeof memory);
    nk_text_add_escaped(&quoted, text_of(node));
    return REJECT(reader, node, "\"%s\": %s", memory, problem);
}

static bool read_name(struct reader *reader, const yaml_node_t *node, const char *field,
                      char **out_name)
{
    return read_string(reader, node, field, out_name) &&
           (nk_cluster_node_id_valid(*out_name) ||
            reject_value(reader, node,
                         "a name must consist of 1 to 64 letters, digits, dots, underscores or "
                         "hyphens"));
}

/* Leaves *out_value unchanged if `node` is NULL. */
static bool read_flag(struct reader *reader, const yaml_node_t *node, const char *field,
                      protobuf_c_boolean *out_value)
{
    bool value = false;
    if (node == NULL || !expect_scalar(reader, node, field)) {
        return node == NULL;
    }
    if (!nk_config_bool_parse(text_of(node), &value)) {
        return reject_value(reader, node, "expected true or false");
    }
    *out_value = value;
    return true;
}

/* A list may be missing, and a single item needs no brackets. */
static size_t count_items(const yaml_node_t *list)
{
    return list == NULL ? 0
           : list->type == YAML_SEQUENCE_NODE
               ? (size_t)(list->data.sequence.items.top - list->data.sequence.items.start)
               : 1;
}

static const yaml_node_t *item_at(struct reader *reader, const yaml_node_t *list, size_t i)
{
    return list->type == YAML_SEQUENCE_NODE ? node_at(reader, list->data.sequence.items.start[i])
                                            : list;
}

/* Checks that a node is missing, null, or a mapping whose keys are distinct scalars. */
static bool count_pairs(struct reader *reader, const yaml_node_t *node, const char *what,
                        size_t *out_count)
{
    *out_count = 0;
    if (node == NULL || is_null(node)) {
        return true;
    }
    if (node->type != YAML_MAPPING_NODE) {
        return REJECT(reader, node, "expected %s", what);
    }
    *out_count = (size_t)(node->data.mapping.pairs.top - node->data.mapping.pairs.start);
    struct nk_map keys;
    nk_map_init(&keys);
    bool is_valid = true;
    for (size_t i = 0; i < *out_count && is_valid; i++) {
        const yaml_node_t *key = node_at(reader, node->data.mapping.pairs.start[i].key);
        is_valid = key->type != YAML_SCALAR_NODE ? REJECT(reader, key, "expected a name")
                                                 : nk_map_put(&keys, text_of(key), &keys) == NULL ||
                                                       reject_value(reader, key, "occurs twice");
    }
    nk_map_deinit(&keys);
    return is_valid;
}

/* Stores the value of each field of a mapping at the index of its name, or NULL if it is absent.
 * `names` ends with NULL. */
static bool read_fields(struct reader *reader, const yaml_node_t *node, const char *what,
                        const char *const *names, const yaml_node_t **out_values)
{
    size_t count;
    if (!count_pairs(reader, node, what, &count)) {
        return false;
    }
    for (size_t i = 0; i < count; i++) {
        const yaml_node_pair_t *pair = &node->data.mapping.pairs.start[i];
        const yaml_node_t *key = node_at(reader, pair->key);
        size_t at = 0;
        while (names[at] != NULL && !nk_bytes_equal(text_of(key), nk_bytes_of_string(names[at]))) {
            at++;
        }
        if (names[at] == NULL) {
            (void)reject_value(reader, key, "unknown field; expected ");
            for (at = 0; names[at] != NULL; at++) {
                nk_text_printf(reader->reason, "%s%s",
                               at == 0                 ? ""
                               : names[at + 1] == NULL ? " or "
                                                       : ", ",
                               names[at]);
            }
            return false;
        }
        out_values[at] = node_at(reader, pair->value);
    }
    return true;
}

/* A relative path starts at the directory of the description. */
static bool read_path(struct reader *reader, const yaml_node_t *node, const char *field,
                      char out_path[static PATH_MAX])
{
    char *path;
    if (!read_string(reader, node, field, &path)) {
        return false;
    }
    if (nk_config_path_is_unexpanded(text_of(node))) {
        return reject_value(reader, node, "the path " NK_CONFIG_UNEXPANDED_PATH_TEXT);
    }
    const char *base = reader->description->path;
    const char *slash = strrchr(base, '/');
    int base_size = path[0] == '/' || slash == NULL ? 0 : (int)(slash - base + 1);
    return snprintf(out_path, PATH_MAX, "%.*s%s", base_size, base, path) < PATH_MAX ||
           REJECT(reader, node, "the path is too long");
}

/* ---- Credentials ---- */

static bool read_token(struct reader *reader, const yaml_node_t *node, Norikv__V1__User *user)
{
    char path[PATH_MAX];
    char token[NK_TOKEN_SIZE];
    char memory[MESSAGE_BYTES_MAX];
    struct nk_text cause;
    nk_text_init(&cause, memory, sizeof memory);
    if (!read_path(reader, node, "token_file", path)) {
        return false;
    }
    if (nk_token_load(env_posix_read_file, path, token, &cause) != NK_OK) {
        return REJECT(reader, node, "%s", memory);
    }
    user->token_sha256 =
        (ProtobufCBinaryData){NK_TOKEN_HASH_BYTES, allocate(reader, NK_TOKEN_HASH_BYTES, 1)};
    nk_token_hash(nk_bytes_of_string(token), user->token_sha256.data);
    return true;
}

static bool read_issuer(struct reader *reader, const yaml_node_t *node, bool is_file,
                        Norikv__V1__User *user)
{
    char path[PATH_MAX];
    char memory[MESSAGE_BYTES_MAX];
    struct nk_text cause;
    nk_text_init(&cause, memory, sizeof memory);
    if (is_file ? !read_path(reader, node, "issuer_file", path)
                : !expect_scalar(reader, node, "issuer")) {
        return false;
    }
    struct nk_authority authority = {0};
    bool is_valid = is_file ? ctl_issuer_read(path, &authority, &cause)
                            : ctl_issuer_parse(text_of(node), &authority, &cause);
    if (is_valid) {
        Norikv__V1__Issuer *issuer = allocate(reader, 1, sizeof *issuer);
        norikv__v1__issuer__init(issuer);
        issuer->certificate = copy_bytes(reader, nk_buf_bytes(&authority.der));
        issuer->fingerprint =
            copy_bytes(reader, nk_bytes_of(authority.fingerprint, sizeof authority.fingerprint));
        issuer->stored = true;
        issuer->expires_ms = authority.expires_ms;
        user->issuers[user->n_issuers++] = issuer;
    }
    nk_authority_deinit(&authority);
    return is_valid ||
           REJECT(reader, node, "%s%s", memory, is_file ? "" : "; to name a file, use issuer_file");
}

static bool read_certificate(struct reader *reader, const yaml_node_t *node, Norikv__V1__User *user)
{
    enum { COMMON_NAME, ISSUER_FILE, ISSUER, FIELD_COUNT };
    static const char *const names[] = {"common_name", "issuer_file", "issuer", NULL};
    const yaml_node_t *fields[FIELD_COUNT] = {0};
    user->certificate = true;
    user->common_name = user->name;
    if (!read_fields(reader, node, "the fields of a certificate, such as {issuer_file: ca.crt}",
                     names, fields) ||
        (fields[COMMON_NAME] != NULL &&
         !read_string(reader, fields[COMMON_NAME], "common_name", &user->common_name))) {
        return false;
    }
    if (user->common_name[0] == '\0' || strlen(user->common_name) > NK_USER_NAME_BYTES_MAX) {
        return REJECT(reader, node, "common_name must have 1 to 64 bytes");
    }
    size_t count = count_items(fields[ISSUER_FILE]) + count_items(fields[ISSUER]);
    if (count < 1 || count > 2) {
        return REJECT(reader, node,
                      "a certificate needs one or two issuers in issuer_file or issuer");
    }
    user->issuers = allocate(reader, count, sizeof *user->issuers);
    for (size_t field = ISSUER_FILE; field <= ISSUER; field++) {
        for (size_t i = 0; i < count_items(fields[field]); i++) {
            if (!read_issuer(reader, item_at(reader, fields[field], i), field == ISSUER_FILE,
                             user)) {
                return false;
            }
        }
    }
    return true;
}

/* ---- Keyspaces and users ---- */

static bool read_keyspace(struct reader *reader, const yaml_node_pair_t *pair,
                          struct described_keyspace *out_keyspace)
{
    static const char *const names[] = {"quota", NULL};
    const yaml_node_t *quota = NULL;
    Norikv__V1__KeyspaceSettings *settings = &out_keyspace->settings;
    norikv__v1__keyspace_settings__init(settings);
    out_keyspace->line = node_at(reader, pair->key)->start_mark.line + 1;
    if (!read_name(reader, node_at(reader, pair->key), "a name", &settings->name) ||
        !read_fields(reader, node_at(reader, pair->value),
                     "the fields of a keyspace, such as {quota: 8GiB}", names, &quota) ||
        (quota != NULL && !expect_scalar(reader, quota, "quota"))) {
        return false;
    }
    uint64_t quota_bytes = CTL_QUOTA_NOT_GIVEN;
    if (quota != NULL && !nk_config_size_parse(text_of(quota), &quota_bytes)) {
        return reject_value(
            reader, quota,
            "expected an integer with KiB, MiB, GiB or TiB, such as 8GiB or 1536MiB");
    }
    settings->quota_bytes = ctl_quota_to_request(quota_bytes);
    return true;
}

/* The empty prefix matches all keys, so it must be written as "" and not as a missing value. */
static bool read_prefixes(struct reader *reader, const yaml_node_t *list, const char *field,
                          ProtobufCBinaryData **out_prefixes, size_t *out_count)
{
    *out_count = count_items(list);
    *out_prefixes = allocate(reader, *out_count, sizeof **out_prefixes);
    if (*out_count > NK_USER_PREFIXES_MAX) {
        return REJECT(reader, list, "%s can have at most %zu prefixes", field,
                      NK_USER_PREFIXES_MAX);
    }
    for (size_t i = 0; i < *out_count; i++) {
        const yaml_node_t *item = item_at(reader, list, i);
        if (!expect_scalar(reader, item, field)) {
            return false;
        }
        if (item->data.scalar.style == YAML_PLAIN_SCALAR_STYLE &&
            (nk_config_bool_parse(text_of(item), &(bool){false}) ||
             nk_bytes_equal(text_of(item), nk_bytes_of_string("all")) ||
             nk_bytes_equal(text_of(item), nk_bytes_of_string("none")))) {
            return reject_value(reader, item,
                                "expected a prefix; write \"\" for all keys or [] for no keys, or "
                                "put this prefix in quotes");
        }
        if (text_of(item).size > NK_KEY_BYTES_MAX) {
            return REJECT(reader, item, "a prefix can have at most %zu bytes", NK_KEY_BYTES_MAX);
        }
        (*out_prefixes)[i] = copy_bytes(reader, text_of(item));
    }
    return true;
}

/* Applies the user's prefixes to a keyspace instead of the native keys. */
static bool bind_to_keyspace(struct reader *reader, const yaml_node_t *node,
                             struct described_user *described)
{
    static ProtobufCBinaryData all_keys;
    Norikv__V1__User *user = &described->user;
    Norikv__V1__KeyspaceAccess *access = allocate(reader, 1, sizeof *access);
    norikv__v1__keyspace_access__init(access);
    access->read = described->names_prefixes ? user->read : &all_keys;
    access->n_read = described->names_prefixes ? user->n_read : 1;
    access->write = described->names_prefixes ? user->write : &all_keys;
    access->n_write = described->names_prefixes ? user->n_write : 1;
    user->n_read = user->n_write = 0;
    user->keyspace = access;
    return read_name(reader, node, "keyspace", &access->name) &&
           (!(user->admin || user->operator_) ||
            REJECT(reader, node,
                   "a user with a keyspace cannot be an administrator or an operator"));
}

static bool read_user(struct reader *reader, const yaml_node_pair_t *pair,
                      struct described_user *out_user)
{
    enum { KEYSPACE, READ, WRITE, OPERATOR, ADMIN, TOKEN_FILE, CERTIFICATE, FIELD_COUNT };
    static const char *const names[] = {"keyspace", "read",       "write",       "operator",
                                        "admin",    "token_file", "certificate", NULL};
    const yaml_node_t *fields[FIELD_COUNT] = {0};
    const yaml_node_t *key = node_at(reader, pair->key);
    Norikv__V1__User *user = &out_user->user;
    norikv__v1__user__init(user);
    out_user->line = key->start_mark.line + 1;
    if (!read_name(reader, key, "a name", &user->name) ||
        !read_fields(reader, node_at(reader, pair->value),
                     "the fields of a user, such as {token_file: a.token}", names, fields)) {
        return false;
    }
    if (strcmp(user->name, NK_USER_ANONYMOUS) == 0 || strcmp(user->name, NK_USER_ROOT) == 0 ||
        strcmp(user->name, NK_USER_SECRET) == 0) {
        return REJECT(reader, key, "the user %s is built in, and cannot appear in this file",
                      user->name);
    }
    if ((fields[TOKEN_FILE] == NULL) == (fields[CERTIFICATE] == NULL)) {
        return REJECT(reader, key, "the user %s needs either token_file or certificate",
                      user->name);
    }
    out_user->names_prefixes = fields[READ] != NULL || fields[WRITE] != NULL;
    return read_flag(reader, fields[OPERATOR], "operator", &user->operator_) &&
           read_flag(reader, fields[ADMIN], "admin", &user->admin) &&
           read_prefixes(reader, fields[READ], "read", &user->read, &user->n_read) &&
           read_prefixes(reader, fields[WRITE], "write", &user->write, &user->n_write) &&
           (fields[KEYSPACE] == NULL || bind_to_keyspace(reader, fields[KEYSPACE], out_user)) &&
           (fields[TOKEN_FILE] != NULL ? read_token(reader, fields[TOKEN_FILE], user)
                                       : read_certificate(reader, fields[CERTIFICATE], user)) &&
           (protobuf_c_message_get_packed_size(&user->base) <=
                NK_ADMIN_REQUEST_BYTES_MAX - NK_KIB ||
            REJECT(reader, key, "the prefixes and issuers of the user %s exceed 15 KiB",
                   user->name));
}

static bool read_root(struct reader *reader, const yaml_node_t *root)
{
    enum { KEYSPACES, USERS, FIELD_COUNT };
    static const char *const names[] = {"keyspaces", "users", NULL};
    const yaml_node_t *fields[FIELD_COUNT] = {0};
    struct description *out = reader->description;
    if (root == NULL) {
        return description_reject(out, 1, reader->reason, "the file is empty");
    }
    bool is_valid =
        read_fields(reader, root, "the sections \"keyspaces:\" and \"users:\"", names, fields) &&
        count_pairs(reader, fields[KEYSPACES], "a mapping from names to keyspaces",
                    &out->keyspace_count) &&
        count_pairs(reader, fields[USERS], "a mapping from names to users", &out->user_count);
    out->keyspaces = allocate(reader, out->keyspace_count, sizeof *out->keyspaces);
    out->users = allocate(reader, out->user_count, sizeof *out->users);
    for (size_t i = 0; fields[KEYSPACES] != NULL && i < out->keyspace_count && is_valid; i++) {
        is_valid = read_keyspace(reader, &fields[KEYSPACES]->data.mapping.pairs.start[i],
                                 &out->keyspaces[i]);
    }
    for (size_t i = 0; fields[USERS] != NULL && i < out->user_count && is_valid; i++) {
        is_valid = read_user(reader, &fields[USERS]->data.mapping.pairs.start[i], &out->users[i]);
    }
    return is_valid;
}

/* ---- The file ---- */

static bool load_document(struct reader *reader, yaml_parser_t *parser, struct nk_bytes text)
{
    if (yaml_parser_load(parser, &reader->document)) {
        return true;
    }
    return description_reject(reader->description, nk_config_yaml_error_line(parser, text),
                              reader->reason, "invalid YAML: %s",
                              parser->problem != NULL ? parser->problem : "out of memory");
}

/* A further document would otherwise be ignored. A final "---" yields one that is null. */
static bool read_documents(struct reader *reader, yaml_parser_t *parser, struct nk_bytes text)
{
    bool is_valid = true;
    bool has_ended = false;
    for (bool is_first = true; is_valid && !has_ended; is_first = false) {
        if (!load_document(reader, parser, text)) {
            return false;
        }
        const yaml_node_t *root = yaml_document_get_root_node(&reader->document);
        has_ended = root == NULL;
        is_valid = is_first ? read_root(reader, root)
                            : has_ended || is_null(root) ||
                                  REJECT(reader, root, "the file must have only one YAML document");
        yaml_document_delete(&reader->document);
    }
    return is_valid;
}

bool description_read(struct description *description, const char *path, struct nk_text *reason)
{
    bool is_stdin = strcmp(path, "-") == 0;
    *description = (struct description){.path = is_stdin ? "standard input" : path};
    nk_arena_init(&description->arena, 64 * NK_KIB, 0);
    struct nk_buf text = {0};
    yaml_parser_t parser;
    bool is_valid = (is_stdin ? env_posix_read_stdin(FILE_BYTES_MAX, &text, reason)
                              : env_posix_read_file(path, FILE_BYTES_MAX, &text, reason)) == NK_OK;
    if (is_valid) {
        int is_initialized = yaml_parser_initialize(&parser);
        NK_ASSERT(is_initialized);
        nk_user_text_normalize(&text);
        nk_buf_reserve(&text, 1);
        yaml_parser_set_input_string(&parser, text.data, text.size);
        struct reader reader = {.description = description, .reason = reason};
        is_valid = read_documents(&reader, &parser, nk_buf_bytes(&text));
        if (!is_valid) {
            nk_config_yaml_explain(&parser, nk_buf_bytes(&text), reason);
        }
        yaml_parser_delete(&parser);
    }
    nk_buf_deinit(&text);
    return is_valid;
}

void description_deinit(struct description *description)
{
    nk_arena_deinit(&description->arena);
}
