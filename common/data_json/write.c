/* Writes messages by walking their protobuf-c descriptors. No message of kv.proto contains itself,
 * so the schema bounds the depth of the recursion. */

#include "common/data_json/data_json.h"

#include "common/base/assert.h"
#include "common/base/utf8.h"
#include "common/data_json/internal.h"
#include "common/secret/secret.h"

#define NAME_BYTES_MAX 64

static void write_encoded(struct nk_json *json, struct nk_bytes bytes,
                          void (*encode)(struct nk_bytes bytes, struct nk_buf *out))
{
    struct nk_buf *out = nk_json_raw(json);
    nk_buf_append_u8(out, '"');
    encode(bytes, out);
    nk_buf_append_u8(out, '"');
}

void nk_data_json_write_base64(struct nk_json *json, struct nk_bytes bytes)
{
    write_encoded(json, bytes, nk_base64_encode);
}

/* Writes the member `name` if the bytes are valid UTF-8, and `name`_base64 otherwise. */
static void write_bytes_member(struct nk_json *json, const char *name, struct nk_bytes bytes)
{
    if (nk_utf8_valid(bytes)) {
        nk_json_name(json, name);
        nk_json_string(json, bytes);
        return;
    }
    char memory[NAME_BYTES_MAX];
    struct nk_text binary_name;
    nk_text_init(&binary_name, memory, sizeof memory);
    nk_text_add(&binary_name, name);
    nk_text_add(&binary_name, "_base64");
    nk_json_name(json, memory);
    nk_data_json_write_base64(json, bytes);
}

void nk_data_json_write_enum(struct nk_json *json, const ProtobufCEnumDescriptor *type, int number)
{
    const ProtobufCEnumValue *value = protobuf_c_enum_descriptor_get_value(type, number);
    if (value != NULL) {
        nk_json_text(json, value->name);
    } else {
        nk_json_signed(json, number);
    }
}

uint64_t nk_data_json_ttl_ms(const Norikv__V1__GetResponse *response)
{
    for (size_t i = 0; i < response->n_meta; i++) {
        uint64_t ttl_ms;
        if (strcmp(response->meta[i]->key, "ttl_ms") == 0 &&
            nk_text_parse_u64(nk_bytes_of_string(response->meta[i]->value), &ttl_ms)) {
            return ttl_ms;
        }
    }
    return 0;
}

static bool is_omitted(const ProtobufCMessage *message, const ProtobufCFieldDescriptor *field,
                       const void *member, unsigned flags)
{
    if ((field->flags & PROTOBUF_C_FIELD_FLAG_ONEOF) != 0) {
        const void *selected = (const char *)message + field->quantifier_offset;
        return *(const uint32_t *)selected != field->id;
    }
    if (field->label == PROTOBUF_C_LABEL_REPEATED) {
        return strcmp(field->name, "meta") == 0;
    }
    switch (field->type) {
    case PROTOBUF_C_TYPE_MESSAGE:
        return *(ProtobufCMessage *const *)member == NULL;
    case PROTOBUF_C_TYPE_STRING:
        return **(char *const *)member == '\0';
    case PROTOBUF_C_TYPE_UINT64:
        return *(const uint64_t *)member == 0 &&
               (strcmp(field->name, "ttl_ms") == 0 || strcmp(field->name, "retry_until_ms") == 0);
    case PROTOBUF_C_TYPE_BOOL:
        return !*(const protobuf_c_boolean *)member &&
               (strcmp(field->name, "keep_ttl") == 0 || strcmp(field->name, "is_snapshot") == 0);
    case PROTOBUF_C_TYPE_BYTES:
        if (message->descriptor == &norikv__v1__get_response__descriptor) {
            return ((const Norikv__V1__GetResponse *)message)->version == NULL;
        }
        return (flags & NK_DATA_JSON_KEYS_ONLY) != 0 && strcmp(field->name, "value") == 0;
    default:
        return false;
    }
}

static void write_bytes_field(struct nk_json *json, const char *name, struct nk_bytes bytes)
{
    if (strstr(name, "_token") != NULL) {
        nk_json_name(json, name);
        write_encoded(json, bytes, nk_base64url_encode);
    } else {
        write_bytes_member(json, name, bytes);
    }
}

static void write_value(struct nk_json *json, const ProtobufCFieldDescriptor *field,
                        const void *member, unsigned flags)
{
    switch (field->type) {
    case PROTOBUF_C_TYPE_MESSAGE:
        nk_data_json_write(json, *(ProtobufCMessage *const *)member, flags);
        break;
    case PROTOBUF_C_TYPE_STRING:
        nk_json_unchecked_string(json, *(char *const *)member);
        break;
    case PROTOBUF_C_TYPE_BOOL:
        nk_json_bool(json, *(const protobuf_c_boolean *)member);
        break;
    case PROTOBUF_C_TYPE_ENUM:
        nk_data_json_write_enum(json, field->descriptor, *(const int *)member);
        break;
    case PROTOBUF_C_TYPE_INT32:
        nk_json_signed(json, *(const int32_t *)member);
        break;
    case PROTOBUF_C_TYPE_INT64:
    case PROTOBUF_C_TYPE_SINT64:
        nk_json_signed(json, *(const int64_t *)member);
        break;
    case PROTOBUF_C_TYPE_DOUBLE:
        nk_json_decimal(json, *(const double *)member);
        break;
    case PROTOBUF_C_TYPE_UINT32:
        nk_json_number(json, *(const uint32_t *)member);
        break;
    default:
        NK_ASSERT(field->type == PROTOBUF_C_TYPE_UINT64 || field->type == PROTOBUF_C_TYPE_FIXED64);
        nk_json_number(json, *(const uint64_t *)member);
    }
}

static void write_repeated_field(struct nk_json *json, const ProtobufCMessage *message,
                                 const ProtobufCFieldDescriptor *field, const void *member,
                                 unsigned flags)
{
    NK_ASSERT(field->type == PROTOBUF_C_TYPE_MESSAGE || field->type == PROTOBUF_C_TYPE_STRING ||
              field->type == PROTOBUF_C_TYPE_UINT32 || field->type == PROTOBUF_C_TYPE_UINT64);
    size_t item_size = field->type == PROTOBUF_C_TYPE_UINT32   ? sizeof(uint32_t)
                       : field->type == PROTOBUF_C_TYPE_UINT64 ? sizeof(uint64_t)
                                                               : sizeof(void *);
    const void *count = (const char *)message + field->quantifier_offset;
    const char *items = *(const void *const *)member;
    nk_json_name(json, field->name);
    nk_json_open(json, '[');
    for (size_t i = 0; i < *(const size_t *)count; i++) {
        write_value(json, field, items + i * item_size, flags);
    }
    nk_json_close(json, ']');
}

void nk_data_json_write_fields(struct nk_json *json, const ProtobufCMessage *message,
                               unsigned flags)
{
    for (unsigned i = 0; i < message->descriptor->n_fields; i++) {
        const ProtobufCFieldDescriptor *field = &message->descriptor->fields[i];
        const void *member = (const char *)message + field->offset;
        if (is_omitted(message, field, member, flags)) {
            continue;
        }
        if (field->label == PROTOBUF_C_LABEL_REPEATED) {
            write_repeated_field(json, message, field, member, flags);
        } else if (field->type == PROTOBUF_C_TYPE_BYTES) {
            write_bytes_field(json, field->name,
                              nk_bytes_of_binary(*(const ProtobufCBinaryData *)member));
        } else {
            nk_json_name(json, field->name);
            write_value(json, field, member, flags);
        }
    }
    uint64_t ttl_ms = message->descriptor == &norikv__v1__get_response__descriptor
                          ? nk_data_json_ttl_ms((const Norikv__V1__GetResponse *)message)
                          : 0;
    if (ttl_ms != 0) {
        nk_json_name(json, "ttl_ms");
        nk_json_number(json, ttl_ms);
    }
}

void nk_data_json_write(struct nk_json *json, const ProtobufCMessage *message, unsigned flags)
{
    if (message->descriptor == &norikv__v1__version__descriptor &&
        (flags & NK_DATA_JSON_VERSION_TEXT) != 0) {
        const Norikv__V1__Version *version = (const Norikv__V1__Version *)message;
        nk_buf_printf(nk_json_raw(json), "\"%" PRIu64 ".%" PRIu64 "\"", version->term,
                      version->index);
        return;
    }
    nk_json_open(json, '{');
    nk_data_json_write_fields(json, message, flags);
    nk_json_close(json, '}');
}
