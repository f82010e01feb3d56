#include "services/gateway/request/validation.h"

#include "common/base/consistency.h"
#include "common/base/limits.h"
#include "common/base/utf8.h"
#include "common/view/cluster.h"
#include "proto/frame.h"
#include "proto/norikv/v1/admin.pb-c.h"
#include "proto/norikv/v1/meta.pb-c.h"
#include "proto/wire.h"

/* The request fields that the gateway inspects (proto/norikv/v1/kv.proto). As in every protobuf
 * parser, the last occurrence of a field wins. Repeated Version fields are merged. */
struct request_fields {
    struct nk_bytes key;
    struct nk_bytes value;
    struct nk_bytes idempotency_key;
    uint64_t retry_until_ms;
    struct nk_bytes consistency;
    bool has_if_match;

    /* The term and the index. */
    uint64_t if_match[2];
};

/* A ShardInfo with NK_CLUSTER_REPLICAS_MAX replicas is smaller than 1 KiB. */
#define TRANSFER_BYTES_MAX ((size_t)(4 * NK_KIB))

static bool read_request(enum gateway_op op, struct nk_bytes message,
                         struct request_fields *out_request);
static bool merge_version(struct nk_bytes message, uint64_t version[static 2]);
static enum nk_err check_size(const char *name, size_t size, size_t limit, struct nk_text *text);

enum nk_err gateway_validate_key(struct nk_bytes key, size_t key_bytes_max, struct nk_text *text)
{
    if (key.size == 0) {
        nk_text_printf(text, "key is empty; it must have 1 to %zu bytes", key_bytes_max);
        return NK_INVALID;
    }
    return check_size("key", key.size, key_bytes_max, text);
}

enum nk_err gateway_validate_key_value(enum gateway_op op, struct nk_bytes message,
                                       const struct gateway_limits *limits,
                                       struct gateway_validated_request *out_checked,
                                       struct nk_text *text)
{
    struct request_fields request = {0};
    if (!read_request(op, message, &request)) {
        nk_text_add(text, GATEWAY_MALFORMED_TEXT);
        return NK_INVALID;
    }
    if (op == GATEWAY_OP_TOUCH && request.has_if_match && request.if_match[0] == 0 &&
        request.if_match[1] == 0) {
        nk_text_add(text, "if_match must not be 0.0, because a touch never creates a key");
        return NK_INVALID;
    }
    enum nk_err err = gateway_validate_key(request.key, limits->key_bytes_max, text);
    if (err == NK_OK) {
        err = check_size("value", request.value.size, limits->value_bytes_max, text);
    }
    if (err == NK_OK) {
        err =
            gateway_validate_idempotency_key(request.idempotency_key, request.retry_until_ms, text);
    }
    if (err == NK_OK) {
        err = gateway_validate_consistency(request.consistency, &out_checked->any_replica, text);
    }
    if (err != NK_OK) {
        return err;
    }
    out_checked->key = request.key;
    out_checked->idempotency_key = request.idempotency_key;
    return NK_OK;
}

enum nk_err gateway_validate_idempotency_key(struct nk_bytes key, uint64_t retry_until_ms,
                                             struct nk_text *text)
{
    if (key.size == 0 && retry_until_ms != 0) {
        nk_text_add(text, "retry_until_ms requires an idempotency key");
        return NK_INVALID;
    }
    enum nk_err err = check_size("idempotency_key", key.size, NK_IDEMPOTENCY_KEY_BYTES_MAX, text);
    if (err != NK_OK) {
        return err;
    }
    /* Reject NUL bytes, because two different keys could otherwise compare equal as C strings. */
    if (!nk_utf8_valid(key) || (key.size > 0 && memchr(key.data, 0, key.size) != NULL)) {
        nk_text_add(text, "idempotency_key must be UTF-8 without NUL");
        return NK_INVALID;
    }
    return NK_OK;
}

static enum nk_err check_shard_id(uint32_t shard, uint32_t total_shards, struct nk_text *text)
{
    if (shard < total_shards) {
        return NK_OK;
    }
    nk_text_printf(text, "there is no shard %u; the highest shard ID is %u", shard,
                   total_shards - 1);
    return NK_INVALID;
}

enum nk_err gateway_validate_accept(struct nk_bytes message, uint32_t total_shards,
                                    struct nk_arena *arena, uint32_t *out_shard,
                                    struct nk_text *text)
{
    enum nk_err err = check_size("the request", message.size, TRANSFER_BYTES_MAX, text);
    if (err != NK_OK) {
        return err;
    }
    const Norikv__V1__AcceptShardRequest *request =
        (const void *)nk_unpack(&norikv__v1__accept_shard_request__descriptor, message, arena);
    if (request == NULL) {
        nk_text_add(text, "the request is not a valid AcceptShardRequest message");
        return NK_INVALID;
    }
    if (request->shard == total_shards && request->from_node_id[0] != '\0') {
        /* The router does not track the system shard, so a shardhost redirects the request. */
        *out_shard = 0;
        return NK_OK;
    }
    err = check_shard_id(request->shard, total_shards, text);
    if (err == NK_OK) {
        *out_shard = request->shard;
    }
    return err;
}

enum nk_err gateway_validate_any_shard(struct nk_bytes message, uint32_t total_shards,
                                       uint32_t *out_shard, struct nk_text *text)
{
    uint32_t shard = 0;
    enum nk_err err = check_size("the request", message.size, TRANSFER_BYTES_MAX, text);
    if (err == NK_OK && !wire_find_u32(message, 1, &shard)) {
        nk_text_add(text, "the request is malformed");
        return NK_INVALID;
    }
    err = err == NK_OK ? check_shard_id(shard, total_shards + 1, text) : err;
    if (err == NK_OK) {
        /* The router does not track the system shard, so a shardhost redirects the request. */
        *out_shard = shard < total_shards ? shard : 0;
    }
    return err;
}

enum nk_err gateway_validate_transfer(struct nk_bytes message, uint32_t total_shards,
                                      struct nk_arena *arena, uint32_t *out_shard,
                                      struct nk_text *text)
{
    enum nk_err err = check_size("the request", message.size, TRANSFER_BYTES_MAX, text);
    if (err != NK_OK) {
        return err;
    }
    const Norikv__V1__ShardInfo *shard = (const Norikv__V1__ShardInfo *)nk_unpack(
        &norikv__v1__shard_info__descriptor, message, arena);
    if (shard == NULL) {
        nk_text_add(text, "the request is not a valid ShardInfo message");
        return NK_INVALID;
    }
    if (check_shard_id(shard->id, total_shards, text) != NK_OK) {
        return NK_INVALID;
    }
    size_t leaders = 0;
    size_t leaving = 0;
    for (size_t i = 0; i < shard->n_replicas; i++) {
        leaving += shard->replicas[i]->leaving ? 1 : 0;
        leaders += shard->replicas[i]->leader && !shard->replicas[i]->leaving ? 1 : 0;
    }
    if (leaving == 0 && leaders != 1) {
        nk_text_add(text, "exactly one replica must be marked as leader");
        return NK_INVALID;
    }
    if (leaving > 1 || leaders > 1 || (leaders == 0 && shard->n_replicas != leaving + 1)) {
        nk_text_add(text, "a move requires exactly one leaving replica and one replacement");
        return NK_INVALID;
    }
    *out_shard = shard->id;
    return NK_OK;
}

enum nk_err gateway_validate_node(struct nk_bytes message, struct nk_text *text)
{
    char node_id[NK_NODE_ID_BYTES_MAX + 1] = "";
    size_t position = 0;
    struct wire_field field;
    enum nk_err err = check_size("the request", message.size, TRANSFER_BYTES_MAX, text);
    if (err != NK_OK) {
        return err;
    }
    while ((err = wire_next(message, &position, &field)) == NK_OK) {
        if (field.number == 1 && field.type == WIRE_BYTES && field.bytes.size < sizeof node_id) {
            memcpy(node_id, field.bytes.data, field.bytes.size);
            node_id[field.bytes.size] = '\0';
        }
    }
    if (err != NK_NOT_FOUND || !nk_cluster_node_id_valid(node_id)) {
        nk_text_add(text, "the node ID is missing or invalid; norikvctl nodes lists the IDs");
        return NK_INVALID;
    }
    return NK_OK;
}

bool gateway_response_found(enum gateway_op op, struct nk_bytes response)
{
    uint32_t found_field = gateway_operation_of(op)->found_field;
    if (found_field == 0) {
        return true;
    }
    bool found = false;
    size_t position = 0;
    struct wire_field field;
    while (wire_next(response, &position, &field) == NK_OK) {
        if (field.number == found_field) {
            found = field.type == WIRE_BYTES || field.value != 0;
        }
    }
    return found;
}

static bool read_request(enum gateway_op op, struct nk_bytes message,
                         struct request_fields *out_request)
{
    const struct gateway_request_fields *numbers = &gateway_operation_of(op)->fields;
    size_t position = 0;
    size_t count = 0;
    struct wire_field field;
    enum nk_err err;
    while ((err = wire_next(message, &position, &field)) == NK_OK) {
        bool valid = field.type == WIRE_BYTES;
        if (field.number == numbers->key) {
            out_request->key = field.bytes;
        } else if (field.number == numbers->value) {
            out_request->value = field.bytes;
        } else if (field.number == numbers->idempotency_key) {
            out_request->idempotency_key = field.bytes;
        } else if (field.number == numbers->retry_until_ms) {
            out_request->retry_until_ms = field.value;
            valid = field.type == WIRE_VARINT;
        } else if (field.number == numbers->consistency) {
            out_request->consistency = field.bytes;
        } else if (field.number == numbers->if_match) {
            out_request->has_if_match = true;
            valid = valid && merge_version(field.bytes, out_request->if_match);
        } else {
            bool is_number = field.number == numbers->ttl_ms || field.number == numbers->delta ||
                             field.number == numbers->keep_ttl;
            valid = !is_number || field.type == WIRE_VARINT;
        }
        if (!valid || ++count > GATEWAY_FIELDS_MAX) {
            return false;
        }
    }
    return err == NK_NOT_FOUND;
}

/* Merges a norikv.v1.Version into `version`. Returns false if the message is malformed. Unknown
 * fields are allowed. */
static bool merge_version(struct nk_bytes message, uint64_t version[static 2])
{
    size_t position = 0;
    size_t count = 0;
    struct wire_field field;
    enum nk_err err;
    while ((err = wire_next(message, &position, &field)) == NK_OK) {
        if (++count > GATEWAY_FIELDS_MAX || (field.number <= 2 && field.type != WIRE_VARINT)) {
            return false;
        }
        if (field.number == 1 || field.number == 2) {
            version[field.number - 1] = field.value;
        }
    }
    return err == NK_NOT_FOUND;
}

static enum nk_err check_size(const char *name, size_t size, size_t limit, struct nk_text *text)
{
    if (size <= limit) {
        return NK_OK;
    }
    nk_text_printf(text, "%s has %zu bytes; the limit is %zu", name, size, limit);
    return NK_TOO_LARGE;
}

enum nk_err gateway_validate_consistency(struct nk_bytes name, bool *out_any_replica,
                                         struct nk_text *text)
{
    enum nk_consistency level;
    if (nk_consistency_parse(name, &level)) {
        *out_any_replica = nk_consistency_allows_followers(level);
        return NK_OK;
    }
    nk_text_add(text, "consistency \"");
    nk_text_add_escaped(text, nk_bytes_of(name.data, nk_min_size(name.size, 32)));
    nk_text_add(text, "\" is not one of lease, linearizable, strong, bounded_staleness, stale_ok, "
                      "eventual");
    return NK_INVALID;
}
