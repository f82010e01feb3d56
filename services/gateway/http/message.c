#include "services/gateway/http/message.h"

#include "common/base/assert.h"
#include "common/base/units.h"
#include "proto/frame.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "proto/wire.h"

static bool read_version(struct nk_bytes message, struct http_version *out_version);
static bool read_meta(struct nk_bytes entry, struct http_result *result);

/* Casting away const is safe here, because protobuf-c does not modify a message when packing it. */
void http_message_write(const struct http_request *request, struct nk_bytes value,
                        struct nk_buf *out_message)
{
    ProtobufCBinaryData key = {request->key_size, (uint8_t *)(uintptr_t)request->key};
    char *idempotency_key = (char *)(uintptr_t)request->idempotency_key;
    Norikv__V1__Version version = NORIKV__V1__VERSION__INIT;
    version.term = request->if_match.term;
    version.index = request->if_match.index;
    Norikv__V1__Version *if_match = request->is_conditional ? &version : NULL;
    Norikv__V1__PutRequest put = NORIKV__V1__PUT_REQUEST__INIT;
    Norikv__V1__GetRequest get = NORIKV__V1__GET_REQUEST__INIT;
    Norikv__V1__DeleteRequest delete = NORIKV__V1__DELETE_REQUEST__INIT;
    Norikv__V1__IncrementRequest increment = NORIKV__V1__INCREMENT_REQUEST__INIT;
    Norikv__V1__TouchRequest touch = NORIKV__V1__TOUCH_REQUEST__INIT;
    if (request->op == GATEWAY_OP_PUT) {
        put.key = key;
        put.value.data = (uint8_t *)(uintptr_t)value.data;
        put.value.len = value.size;
        put.ttl_ms = request->ttl_ms;
        put.keep_ttl = request->keep_ttl;
        put.idempotency_key = idempotency_key;
        put.retry_until_ms = request->retry_until_ms;
        put.if_match = if_match;
        nk_pack(&put.base, out_message);
    } else if (request->op == GATEWAY_OP_GET) {
        get.key = key;
        get.consistency = (char *)(uintptr_t)request->consistency;
        nk_pack(&get.base, out_message);
    } else if (request->op == GATEWAY_OP_INCREMENT) {
        increment.key = key;
        increment.delta = request->delta;
        increment.ttl_ms = request->ttl_ms;
        increment.idempotency_key = idempotency_key;
        increment.retry_until_ms = request->retry_until_ms;
        nk_pack(&increment.base, out_message);
    } else if (request->op == GATEWAY_OP_TOUCH) {
        touch.key = key;
        touch.ttl_ms = request->ttl_ms;
        touch.idempotency_key = idempotency_key;
        touch.retry_until_ms = request->retry_until_ms;
        touch.if_match = if_match;
        nk_pack(&touch.base, out_message);
    } else {
        NK_ASSERT(request->op == GATEWAY_OP_DELETE);
        delete.key = key;
        delete.idempotency_key = idempotency_key;
        delete.retry_until_ms = request->retry_until_ms;
        delete.if_match = if_match;
        nk_pack(&delete.base, out_message);
    }
}

/* The response fields that are exposed over HTTP. */
enum field_role { OTHER, VALUE, VERSION, META, TOMBSTONED };

bool http_message_read(enum gateway_op op, struct nk_bytes response, struct http_result *out_result)
{
    static const enum field_role field_roles[][4] = {
        [GATEWAY_OP_PUT] = {OTHER, VERSION, OTHER, OTHER},
        [GATEWAY_OP_GET] = {OTHER, VALUE, VERSION, META},
        [GATEWAY_OP_DELETE] = {OTHER, TOMBSTONED, VERSION, OTHER},
        [GATEWAY_OP_INCREMENT] = {OTHER, OTHER, VERSION, OTHER},
        [GATEWAY_OP_TOUCH] = {OTHER, VERSION, OTHER, OTHER},
    };
    NK_ASSERT((size_t)op < NK_COUNT_OF(field_roles));
    memset(out_result, 0, sizeof *out_result);
    out_result->found = op == GATEWAY_OP_PUT;
    size_t position = 0;
    struct wire_field field;
    enum nk_err err;
    while ((err = wire_next(response, &position, &field)) == NK_OK) {
        enum field_role field_role = field.number < 4 ? field_roles[op][field.number] : OTHER;
        enum wire_type type = field_role == TOMBSTONED ? WIRE_VARINT : WIRE_BYTES;
        if (field_role != OTHER && field.type != type) {
            return false;
        }
        switch (field_role) {
        case VALUE:
            out_result->value = field.bytes;
            break;
        case VERSION:
            if (!read_version(field.bytes, &out_result->version)) {
                return false;
            }
            out_result->found = out_result->found || op == GATEWAY_OP_GET || op == GATEWAY_OP_TOUCH;
            break;
        case META:
            if (!read_meta(field.bytes, out_result)) {
                return false;
            }
            break;
        case TOMBSTONED:
            out_result->found = field.value != 0;
            break;
        case OTHER:
            break;
        }
    }
    return err == NK_NOT_FOUND;
}

static bool read_version(struct nk_bytes message, struct http_version *out_version)
{
    size_t position = 0;
    struct wire_field field;
    enum nk_err err;
    while ((err = wire_next(message, &position, &field)) == NK_OK) {
        if (field.number <= 2 && field.type != WIRE_VARINT) {
            return false;
        }
        if (field.number == 1) {
            out_version->term = field.value;
        } else if (field.number == 2) {
            out_version->index = field.value;
        }
    }
    return err == NK_NOT_FOUND;
}

/* Parses one entry of the `meta` map. The key is field 1 and the value is field 2. */
static bool read_meta(struct nk_bytes entry, struct http_result *result)
{
    struct nk_bytes texts[2] = {{NULL, 0}, {NULL, 0}};
    size_t position = 0;
    struct wire_field field;
    enum nk_err err;
    while ((err = wire_next(entry, &position, &field)) == NK_OK) {
        if (field.number <= 2) {
            if (field.type != WIRE_BYTES) {
                return false;
            }
            texts[field.number - 1] = field.bytes;
        }
    }
    if (err == NK_NOT_FOUND && nk_bytes_equal(texts[0], nk_bytes_of_string("ttl_ms"))) {
        result->expires = nk_text_parse_u64(texts[1], &result->ttl_ms);
        return result->expires;
    }
    return err == NK_NOT_FOUND;
}
