#include "tests/sim/cluster/data_api/messages.h"

#include <stdarg.h>

#define TEXT_SIZE ((size_t)64)

static void *new_message(struct data_api *api, const ProtobufCMessageDescriptor *type)
{
    void *message = nk_arena_alloc(&api->arena, type->sizeof_message);
    protobuf_c_message_init(type, message);
    return message;
}

struct history_version version_of_message(const Norikv__V1__Version *version)
{
    return version != NULL ? (struct history_version){version->term, version->index}
                           : (struct history_version){0, 0};
}

Norikv__V1__Version *message_version(struct data_api *api, struct history_version version)
{
    Norikv__V1__Version *message = new_message(api, &norikv__v1__version__descriptor);
    message->term = version.term;
    message->index = version.index;
    return message;
}

char *message_text(struct data_api *api, const char *format, ...)
{
    char *text = nk_arena_alloc(&api->arena, TEXT_SIZE);
    va_list arguments;
    va_start(arguments, format);
    (void)vsnprintf(text, TEXT_SIZE, format, arguments);
    va_end(arguments);
    return text;
}

char *message_idempotency_key(struct data_api *api)
{
    return message_text(api, "request-%" PRIu64, ++api->world->workload->last_idempotency_key);
}

char *message_consistency(struct data_api *api)
{
    return message_text(api, "%s", data_api_chance(api, 60) ? "" : "linearizable");
}

static Norikv__V1__Op *new_op(struct data_api *api, Norikv__V1__Op__OpCase type)
{
    Norikv__V1__Op *op = new_message(api, &norikv__v1__op__descriptor);
    op->op_case = type;
    return op;
}

Norikv__V1__Op *message_get(struct data_api *api, struct nk_bytes key)
{
    Norikv__V1__Op *op = new_op(api, NORIKV__V1__OP__OP_GET);
    op->get = new_message(api, &norikv__v1__get_request__descriptor);
    op->get->key = field_of_bytes(key);
    return op;
}

Norikv__V1__Op *message_put(struct data_api *api, struct nk_bytes key, struct nk_bytes value)
{
    Norikv__V1__Op *op = new_op(api, NORIKV__V1__OP__OP_PUT);
    op->put = new_message(api, &norikv__v1__put_request__descriptor);
    op->put->key = field_of_bytes(key);
    op->put->value = field_of_bytes(value);
    return op;
}

Norikv__V1__Op *message_delete(struct data_api *api, struct nk_bytes key)
{
    Norikv__V1__Op *op = new_op(api, NORIKV__V1__OP__OP_DELETE);
    op->delete_ = new_message(api, &norikv__v1__delete_request__descriptor);
    op->delete_->key = field_of_bytes(key);
    return op;
}

Norikv__V1__Op *message_increment(struct data_api *api, struct nk_bytes key, int64_t delta)
{
    Norikv__V1__Op *op = new_op(api, NORIKV__V1__OP__OP_INCREMENT);
    op->increment = new_message(api, &norikv__v1__increment_request__descriptor);
    op->increment->key = field_of_bytes(key);
    op->increment->delta = delta;
    return op;
}

Norikv__V1__Op *message_touch(struct data_api *api, struct nk_bytes key, uint64_t ttl_ms)
{
    Norikv__V1__Op *op = new_op(api, NORIKV__V1__OP__OP_TOUCH);
    op->touch = new_message(api, &norikv__v1__touch_request__descriptor);
    op->touch->key = field_of_bytes(key);
    op->touch->ttl_ms = ttl_ms;
    return op;
}

Norikv__V1__Op *message_check(struct data_api *api, struct nk_bytes key,
                              struct history_version expected)
{
    Norikv__V1__Op *op = new_op(api, NORIKV__V1__OP__OP_CHECK);
    op->check = new_message(api, &norikv__v1__check_request__descriptor);
    op->check->key = field_of_bytes(key);
    op->check->if_match = message_version(api, expected);
    return op;
}

const void *message_unpack(struct data_api *api, const ProtobufCMessageDescriptor *type,
                           struct nk_bytes packed)
{
    nk_arena_reset(&api->arena);
    const ProtobufCMessage *message = nk_unpack(type, packed, &api->arena);
    if (message == NULL) {
        sim_fail(api->world, SIM_CHECK_RESPONSE, "failed to decode a %s", type->short_name);
    }
    return message;
}

enum nk_err message_result_error(const Norikv__V1__OpResult *result)
{
    /* The gRPC status codes and message prefixes of the public API. The first match applies. */
    static const struct {
        int32_t code;
        const char *prefix;
        enum nk_err err;
    } statuses[] = {
        {0, "", NK_OK},       {4, "COMMIT_TIMEOUT", NK_TIMEOUT}, {4, "", NK_EXPIRED},
        {6, "", NK_EXISTS},   {8, "OVERLOADED", NK_BUSY},        {8, "DISK_FULL", NK_NO_SPACE},
        {9, "", NK_CONFLICT}, {14, "", NK_UNAVAILABLE},
    };
    for (size_t i = 0; i < NK_COUNT_OF(statuses); i++) {
        if (result->code == statuses[i].code &&
            nk_bytes_starts_with(nk_bytes_of_string(result->message),
                                 nk_bytes_of_string(statuses[i].prefix))) {
            return statuses[i].err;
        }
    }
    return NK_INVALID;
}
