/* Packs a parsed document by walking the descriptor of its message. A transaction can contain
 * itself, so it is Jansson's limit on nesting that bounds the depth of the recursion. */

#include "common/data_json/data_json.h"

#include <ctype.h>

#include "common/base/user_text.h"
#include "common/data_json/internal.h"
#include "common/secret/secret.h"
#include "proto/wire.h"

#define NAME_BYTES_MAX 64

/* The length of a field precedes its contents, so it is written afterward as a varint that is
 * padded to this size. Moving the contents instead would take quadratic time when nested. */
#define LENGTH_BYTES   4

static_assert(JSON_PARSER_MAX_DEPTH <= 2048, "the recursion must fit on the stack");

static bool pack_message(const struct reader *reader, const struct position *position,
                         const ProtobufCMessageDescriptor *type, const json_t *object,
                         struct nk_buf *out);

/* ---- Encoding ---- */

static void append_varint(struct nk_buf *out, uint64_t number)
{
    uint8_t bytes[NK_VARINT_BYTES_MAX];
    nk_buf_append(out, nk_bytes_of(bytes, nk_put_varint(bytes, number)));
}

/* Starts a length-delimited field, and returns the offset of its contents. */
static size_t open_field(struct nk_buf *out, uint32_t number)
{
    append_varint(out, number << 3 | WIRE_BYTES);
    (void)nk_buf_extend(out, LENGTH_BYTES);
    return out->size;
}

static void close_field(struct nk_buf *out, size_t start)
{
    size_t length = out->size - start;
    for (size_t i = 0; i < LENGTH_BYTES; i++) {
        uint8_t continuation = i + 1 < LENGTH_BYTES ? 0x80 : 0;
        out->data[start - LENGTH_BYTES + i] = (uint8_t)((length >> (7 * i)) & 0x7f) | continuation;
    }
}

/* ---- Values ---- */

/* Accepts both alphabets of RFC 4648, with or without padding and line breaks. */
static bool decode_any_base64(struct nk_bytes text, struct nk_buf *out)
{
    struct nk_buf normalized = {0};
    nk_buf_reserve(&normalized, text.size + 1);
    for (size_t i = 0; i < text.size; i++) {
        uint8_t byte = text.data[i];
        if (byte != '\r' && byte != '\n') {
            normalized.data[normalized.size++] = byte == '-' ? '+' : byte == '_' ? '/' : byte;
        }
    }
    while (normalized.size % 4 != 0) {
        nk_buf_append_u8(&normalized, '=');
    }
    nk_buf_append_u8(&normalized, 0);
    bool is_valid = nk_base64_decode((const char *)normalized.data, out);
    nk_buf_deinit(&normalized);
    return is_valid;
}

static bool pack_contents(const struct reader *reader, const struct position *position,
                          const ProtobufCFieldDescriptor *field, const json_t *value,
                          struct nk_buf *out)
{
    const ProtobufCMessageDescriptor *type = etcd_message_type_of(field);
    if (type != NULL) {
        return pack_message(reader, position, type, value, out);
    }
    if (!is_string_without_nul(value)) {
        return nk_data_json_reject(reader, position, "expected a string without NUL characters");
    }
    if (field->type == PROTOBUF_C_TYPE_STRING) {
        nk_buf_append(out, string_of(value));
        return true;
    }
    return decode_any_base64(string_of(value), out) ||
           nk_data_json_reject(reader, position, "expected base64");
}

static bool read_enum(const struct reader *reader, const struct position *position,
                      const ProtobufCEnumDescriptor *type, const json_t *value, int64_t *out_number)
{
    const ProtobufCEnumValue *named =
        is_string_without_nul(value)
            ? protobuf_c_enum_descriptor_get_value_by_name(type, json_string_value(value))
            : NULL;
    if (named != NULL) {
        *out_number = named->value;
        return true;
    }
    return (nk_data_json_integer_of(value, out_number) && *out_number >= INT32_MIN &&
            *out_number <= INT32_MAX) ||
           nk_data_json_reject(reader, position, "expected the name or number of an enum value");
}

static bool read_varint(const struct reader *reader, const struct position *position,
                        const ProtobufCFieldDescriptor *field, const json_t *value,
                        uint64_t *out_number)
{
    switch (field->type) {
    case PROTOBUF_C_TYPE_BOOL:
        *out_number = json_is_true(value);
        return json_is_boolean(value) ||
               nk_data_json_reject(reader, position, "expected true or false");
    case PROTOBUF_C_TYPE_ENUM:
        return read_enum(reader, position, field->descriptor, value, (int64_t *)out_number);
    case PROTOBUF_C_TYPE_INT64:
        return nk_data_json_read_signed(reader, position, value, (int64_t *)out_number);
    default:
        return nk_data_json_read_unsigned(reader, position, value, out_number);
    }
}

static bool pack_value(const struct reader *reader, const struct position *position,
                       const ProtobufCFieldDescriptor *field, const json_t *value,
                       struct nk_buf *out)
{
    bool is_valid;
    if (field->type == PROTOBUF_C_TYPE_MESSAGE || field->type == PROTOBUF_C_TYPE_BYTES ||
        field->type == PROTOBUF_C_TYPE_STRING) {
        size_t start = open_field(out, field->id);
        is_valid = pack_contents(reader, position, field, value, out);
        close_field(out, start);
    } else {
        uint64_t number = 0;
        is_valid = read_varint(reader, position, field, value, &number);
        append_varint(out, field->id << 3 | WIRE_VARINT);
        append_varint(out, number);
    }
    return is_valid;
}

/* ---- Messages ---- */

static bool pack_field(const struct reader *reader, const struct position *position,
                       const ProtobufCFieldDescriptor *field, const json_t *value,
                       struct nk_buf *out)
{
    if (field->label != PROTOBUF_C_LABEL_REPEATED) {
        return pack_value(reader, position, field, value, out);
    }
    if (!json_is_array(value)) {
        return nk_data_json_reject(reader, position, "expected an array");
    }
    for (size_t i = 0; i < json_array_size(value); i++) {
        const struct position element = {.parent = position, .index = i};
        if (!pack_value(reader, &element, field, json_array_get(value, i), out)) {
            return false;
        }
    }
    return true;
}

/* Returns the member whose name is the camel-case form of `name`, or NULL if there is no such
 * member or both forms are equal. */
static const json_t *find_camel_case_member(const json_t *object, const char *name)
{
    char camel_case[NAME_BYTES_MAX];
    size_t size = 0;
    for (const char *at = name; *at != '\0' && size + 1 < sizeof camel_case; at++) {
        camel_case[size++] = *at == '_' ? (char)toupper((unsigned char)*++at) : *at;
    }
    camel_case[size] = '\0';
    return name[size] != '\0' ? json_object_get(object, camel_case) : NULL;
}

static bool pack_message(const struct reader *reader, const struct position *position,
                         const ProtobufCMessageDescriptor *type, const json_t *object,
                         struct nk_buf *out)
{
    if (!json_is_object(object)) {
        return nk_data_json_reject(reader, position, "expected an object");
    }

    /* No message has more than one oneof. */
    size_t oneof_count = 0;
    for (unsigned i = 0; i < type->n_fields; i++) {
        const ProtobufCFieldDescriptor *field = &type->fields[i];
        const struct position member = {.parent = position, .name = field->name};
        const json_t *value = json_object_get(object, field->name);
        const json_t *alias = find_camel_case_member(object, field->name);
        if (value != NULL && alias != NULL) {
            return nk_data_json_reject(reader, &member, "the field is given under two names");
        }
        value = value != NULL ? value : alias;
        if (value == NULL || json_is_null(value)) {
            continue;
        }
        if ((field->flags & PROTOBUF_C_FIELD_FLAG_ONEOF) != 0 && ++oneof_count > 1) {
            return nk_data_json_reject(reader, &member, "another field of the oneof is also set");
        }
        if (!pack_field(reader, &member, field, value, out)) {
            return false;
        }
    }
    return true;
}

bool nk_etcd_json_read(const ProtobufCMessageDescriptor *type, struct nk_bytes text,
                       struct nk_buf *out, struct nk_text *reason)
{
    const struct reader reader = {.reason = reason};
    text = nk_user_text_skip_bom(text);
    bool is_valid = nk_data_json_check_size(text, reason);
    for (size_t offset = 0, size; is_valid && offset < text.size; offset += size) {
        size = 1;
        if (!isspace(text.data[offset])) {
            struct nk_bytes rest = nk_bytes_of(text.data + offset, text.size - offset);
            json_t *root = nk_data_json_load(rest, reason, &size);
            size_t start = open_field(out, 1);
            is_valid = root != NULL && pack_message(&reader, NULL, type, root, out);
            close_field(out, start);
            json_decref(root);
        }
    }
    return is_valid;
}
