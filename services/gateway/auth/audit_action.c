#include "services/gateway/auth/audit_action.h"

#include <inttypes.h>

#include "common/base/units.h"
#include "common/registry/issuers.h"
#include "common/secret/secret.h"
#include "common/service/shard_list.h"
#include "common/tls/tls.h"
#include "proto/binary.h"
#include "proto/norikv/v1/admin.pb-c.h"
#include "proto/wire.h"

/* Longer subjects are truncated. No valid name or ID is this long, so such a call has no effect. */
#define SUBJECT_BYTES_MAX ((size_t)160)

static void append_bytes(struct nk_buf *out, const char *label, struct nk_bytes value)
{
    nk_buf_append_string(out, label);
    for (size_t i = 0; i < value.size; i++) {
        uint8_t byte = value.data[i];
        if (byte > ' ' && byte <= '~' && byte != '\\') {
            nk_buf_append_u8(out, byte);
        } else {
            nk_buf_printf(out, "\\x%02x", byte);
        }
    }
}

/* Appends a number unless it is 0. */
static void append_number(struct nk_buf *out, const char *label, uint64_t value)
{
    if (value != 0) {
        nk_buf_printf(out, "%s%" PRIu64, label, value);
    }
}

static void append_prefixes(struct nk_buf *out, const char *label,
                            const ProtobufCBinaryData *prefixes, size_t count)
{
    for (size_t i = 0; i < count; i++) {
        append_bytes(out, label, nk_bytes_of_binary(prefixes[i]));
    }
}

/* Appends a list of shards, abbreviated if it is long, unless it is empty. */
static void append_shards(struct nk_buf *out, const uint32_t *shards, size_t count)
{
    if (count > 0) {
        nk_buf_append_string(out, " shards=");
        nk_shard_list_summarize(out, shards, count);
    }
}

/* Appends the field that identifies the subject of the call. If the field is repeated, its last
 * value is used. Returns false if the message is malformed. */
static bool append_subject(const struct gateway_operation *operation, struct nk_bytes message,
                           struct nk_buf *out)
{
    size_t position = 0;
    struct wire_field field;
    struct wire_field subject = {.number = 0};
    enum nk_err err;
    while ((err = wire_next(message, &position, &field)) == NK_OK) {
        subject = field.number == operation->audit_field ? field : subject;
    }

    /* Protobuf omits a field whose value is 0, so a call about shard 0 has no subject field. */
    bool names_shard = operation->audit_field != 0 && strstr(operation->name, "Shard") != NULL;
    if (subject.type == WIRE_BYTES) {
        size_t size = nk_min_size(subject.bytes.size, SUBJECT_BYTES_MAX);
        append_bytes(out, " ", nk_bytes_of(subject.bytes.data, size));
        nk_buf_append_string(out, size < subject.bytes.size ? "..." : "");
    } else if (subject.number != 0 || names_shard) {
        nk_buf_printf(out, " %" PRIu64, subject.value);
    }
    return err == NK_NOT_FOUND;
}

static void append_fingerprint(struct nk_buf *out, const char *label, struct nk_bytes fingerprint)
{
    char digits[2 * NK_FINGERPRINT_BYTES + 1];
    nk_hex_encode(
        nk_bytes_of(fingerprint.data, nk_min_size(fingerprint.size, NK_FINGERPRINT_BYTES)), digits);
    nk_buf_printf(out, "%s%s", label, digits);
}

static void append_issuer(struct nk_buf *out, ProtobufCBinaryData der)
{
    char memory[1];
    struct nk_text ignored;
    nk_text_init(&ignored, memory, sizeof memory);
    struct nk_authority authority;
    if (nk_authority_decode(nk_bytes_of(der.data, der.len), &authority, &ignored)) {
        append_fingerprint(out,
                           " issuer=", nk_bytes_of(authority.fingerprint, NK_FINGERPRINT_BYTES));
        nk_authority_deinit(&authority);
    }
}

/* The following functions decode the message with the same parser as the admin process, because
 * that parser also accepts unusual encodings, such as a boolean with the wire type of a string.
 * They return false if the message is malformed. */
static bool append_user(struct nk_bytes message, struct nk_buf *out)
{
    Norikv__V1__User *user = norikv__v1__user__unpack(NULL, message.size, message.data);
    if (user == NULL) {
        return false;
    }
    append_number(out, " admin=", user->admin != 0);
    append_number(out, " operator=", user->operator_ != 0);
    append_number(out, " certificate=", user->certificate != 0);
    if (user->common_name[0] != '\0') {
        append_bytes(out, " common_name=", nk_bytes_of_string(user->common_name));
    }
    for (size_t i = 0; i < nk_min_size(user->n_issuers, NK_REQUEST_ISSUERS_MAX); i++) {
        append_issuer(out, user->issuers[i]->certificate);
    }
    append_number(out, " replace_certificate=", user->replace_certificate != 0);
    append_number(out, " confirm_keyspace=", user->confirm_keyspace != 0);
    append_number(out, " token_lifetime_ms=", user->token_lifetime_ms);
    append_number(out, " overlap_ms=", user->overlap_ms);
    append_prefixes(out, " read=", user->read, user->n_read);
    append_prefixes(out, " write=", user->write, user->n_write);
    const Norikv__V1__KeyspaceAccess *access = user->keyspace;
    if (access != NULL) {
        append_bytes(out, " keyspace=", nk_bytes_of_string(access->name));
        append_number(out, " quota_bytes=", access->quota_bytes);
        append_prefixes(out, " read=", access->read, access->n_read);
        append_prefixes(out, " write=", access->write, access->n_write);
    }
    norikv__v1__user__free_unpacked(user, NULL);
    return true;
}

static bool append_issuer_change(struct nk_bytes message, struct nk_buf *out)
{
    Norikv__V1__ChangeIssuersRequest *request =
        norikv__v1__change_issuers_request__unpack(NULL, message.size, message.data);
    if (request == NULL) {
        return false;
    }
    if (request->fingerprint.len > 0) {
        append_fingerprint(out, " ",
                           nk_bytes_of(request->fingerprint.data, request->fingerprint.len));
    }
    append_issuer(out, request->added);
    for (size_t i = 0; i < nk_min_size(request->n_bound, NK_USER_ISSUERS_MAX); i++) {
        ProtobufCBinaryData fingerprint = request->bound[i]->fingerprint;
        append_fingerprint(out, " bound=", nk_bytes_of(fingerprint.data, fingerprint.len));
    }
    norikv__v1__change_issuers_request__free_unpacked(request, NULL);
    return true;
}

static bool append_recovery(struct nk_bytes message, struct nk_buf *out)
{
    Norikv__V1__RecoverRequest *request =
        norikv__v1__recover_request__unpack(NULL, message.size, message.data);
    if (request == NULL) {
        return false;
    }
    for (size_t i = 0; i < request->n_lost_nodes; i++) {
        append_bytes(out, " lost=", nk_bytes_of_string(request->lost_nodes[i]));
    }
    append_number(out, " confirm=", request->confirm != 0);
    append_number(out, " discard_corrupt=", request->discard_corrupt != 0);
    append_bytes(out, " plan=", nk_bytes_of_string(request->plan_id));
    append_number(out, " after_term=", request->after_term);
    norikv__v1__recover_request__free_unpacked(request, NULL);
    return true;
}

/* Appends the prefix even if it is empty, so that the action differs from a full restore. */
static void append_range(struct nk_buf *out, const Norikv__V1__RestoreRange *range)
{
    append_bytes(out, " prefix=", nk_bytes_of_binary(range->prefix));
    if (range->start.len > 0) {
        append_bytes(out, " start=", nk_bytes_of_binary(range->start));
    }
    if (range->end.len > 0) {
        append_bytes(out, " end=", nk_bytes_of_binary(range->end));
    }
    if (range->new_prefix.len > 0) {
        append_bytes(out, " to_prefix=", nk_bytes_of_binary(range->new_prefix));
    }
}

static bool append_restore(struct nk_bytes message, struct nk_buf *out)
{
    Norikv__V1__RestoreRequest *request =
        norikv__v1__restore_request__unpack(NULL, message.size, message.data);
    if (request == NULL) {
        return false;
    }
    append_number(out, " allow_unauthenticated=", request->allow_unauthenticated != 0);
    append_number(out, " restore_users=",
                  request->n_shards == 0 && request->keyspace[0] == '\0' &&
                      request->users_digest.len > 0);
    append_number(out, " assume_anonymous_access=", request->assume_anonymous_access != 0);
    if (request->range != NULL) {
        append_range(out, request->range);
    }
    append_shards(out, request->shards, request->n_shards);
    if (request->keyspace[0] != '\0') {
        append_bytes(out, " keyspace=", nk_bytes_of_string(request->keyspace));
        append_bytes(out, " as=", nk_bytes_of_string(request->new_keyspace));
    }
    append_number(out, " replace=", request->replace != 0);
    norikv__v1__restore_request__free_unpacked(request, NULL);
    return true;
}

static bool append_compaction(struct nk_bytes message, struct nk_buf *out)
{
    Norikv__V1__CompactShardsRequest *request =
        norikv__v1__compact_shards_request__unpack(NULL, message.size, message.data);
    if (request == NULL) {
        return false;
    }
    append_shards(out, request->shards, request->n_shards);
    append_number(out, " flush_only=", request->flush_only != 0);
    norikv__v1__compact_shards_request__free_unpacked(request, NULL);
    return true;
}

static bool append_import(struct nk_bytes message, struct nk_buf *out)
{
    Norikv__V1__ImportKeyspaceRequest *request =
        norikv__v1__import_keyspace_request__unpack(NULL, message.size, message.data);
    if (request == NULL) {
        return false;
    }
    const ProtobufCEnumValue *step = protobuf_c_enum_descriptor_get_value(
        &norikv__v1__import_keyspace_request__step__descriptor, request->step);
    nk_buf_printf(out, " step=%s", step != NULL ? step->name : "unknown");
    append_number(out, " replace=", request->replace != 0);
    norikv__v1__import_keyspace_request__free_unpacked(request, NULL);
    return true;
}

static bool append_keyspace(struct nk_bytes message, struct nk_buf *out)
{
    Norikv__V1__KeyspaceSettings *settings =
        norikv__v1__keyspace_settings__unpack(NULL, message.size, message.data);
    if (settings == NULL) {
        return false;
    }
    append_number(out, " quota_bytes=", settings->quota_bytes);
    append_number(out, " adopt_data=", settings->adopt_data != 0);
    norikv__v1__keyspace_settings__free_unpacked(settings, NULL);
    return true;
}

bool audit_action_format(enum gateway_op op, struct nk_bytes message, struct nk_buf *out)
{
    const struct gateway_operation *operation = gateway_operation_of(op);
    nk_buf_append_string(out, operation->name);
    bool well_formed = append_subject(operation, message, out);
    if (well_formed && (op == GATEWAY_OP_CREATE_KEYSPACE || op == GATEWAY_OP_SET_KEYSPACE)) {
        well_formed = append_keyspace(message, out);
    } else if (well_formed && op == GATEWAY_OP_CHANGE_ISSUERS) {
        well_formed = append_issuer_change(message, out);
    } else if (well_formed && operation->permission == GATEWAY_PERMISSION_MANAGE_USERS) {
        well_formed = append_user(message, out);
    } else if (well_formed && op == GATEWAY_OP_RECOVER) {
        well_formed = append_recovery(message, out);
    } else if (well_formed && op == GATEWAY_OP_RESTORE) {
        well_formed = append_restore(message, out);
    } else if (well_formed && op == GATEWAY_OP_COMPACT_SHARDS) {
        well_formed = append_compaction(message, out);
    } else if (well_formed && op == GATEWAY_OP_IMPORT_KEYSPACE) {
        well_formed = append_import(message, out);
    }
    nk_buf_append_u8(out, '\0');
    return well_formed;
}
