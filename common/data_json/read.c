/* Parses JSON with Jansson, and builds a message by walking its protobuf-c descriptor. No message
 * of kv.proto contains itself, so the schema bounds the depth of the recursion. */

#include "common/data_json/data_json.h"

#include "common/base/assert.h"
#include "common/base/units.h"
#include "common/base/user_text.h"
#include "common/base/utf8.h"
#include "common/data_json/internal.h"
#include "common/secret/secret.h"

#define BASE64_SUFFIX    "_base64"

/* The maximum number of bytes of an unknown name that an error message quotes. */
#define QUOTED_BYTES_MAX ((size_t)32)

/* Jansson parses a number with a fraction or an exponent as a double. From 2^53 on, different
 * integers have the same double. */
#define EXACT_REAL_LIMIT 0x1p53

static ProtobufCMessage *read_message(const struct reader *reader, const struct position *position,
                                      const ProtobufCMessageDescriptor *type, json_t *object);

/* ---- Errors ---- */

static void add_position(struct nk_text *text, const struct position *position)
{
    if (position->parent != NULL) {
        add_position(text, position->parent);
    }
    if (position->name == NULL) {
        nk_text_printf(text, "[%zu]", position->index);
    } else {
        nk_text_printf(text, "%s%s", position->parent != NULL ? "." : "", position->name);
    }
}

bool nk_data_json_reject(const struct reader *reader, const struct position *position,
                         const char *problem)
{
    if (position != NULL) {
        add_position(reader->reason, position);
        nk_text_add(reader->reason, ": ");
    }
    nk_text_add(reader->reason, problem);
    return false;
}

static void add_field_names(struct nk_text *text, const ProtobufCMessageDescriptor *type)
{
    for (unsigned i = 0; i < type->n_fields; i++) {
        const ProtobufCFieldDescriptor *field = &type->fields[i];
        nk_text_printf(text, "%s%s", i > 0 ? ", " : "", field->name);
        if (field->type == PROTOBUF_C_TYPE_BYTES) {
            nk_text_printf(text, ", %s" BASE64_SUFFIX, field->name);
        }
    }
}

static bool reject_unknown_field(const struct reader *reader, const struct position *position,
                                 const ProtobufCMessageDescriptor *type, const char *name)
{
    (void)nk_data_json_reject(reader, position, "unknown field \"");
    nk_text_add_escaped(reader->reason, nk_bytes_of(name, strnlen(name, QUOTED_BYTES_MAX)));
    nk_text_add(reader->reason, "\"; the valid fields are ");
    add_field_names(reader->reason, type);
    return false;
}

/* ---- Values ---- */

/* Copies the bytes into the arena and terminates them with a NUL. */
static void *copy_bytes(const struct reader *reader, struct nk_bytes bytes)
{
    uint8_t *copy = nk_arena_alloc(reader->arena, bytes.size + 1);
    if (bytes.size > 0) {
        memcpy(copy, bytes.data, bytes.size);
    }
    copy[bytes.size] = 0;
    return copy;
}

static bool read_bytes(const struct reader *reader, const struct position *position,
                       const json_t *value, bool is_base64, ProtobufCBinaryData *out_bytes)
{
    if (out_bytes->data != NULL) {
        return nk_data_json_reject(reader, position,
                                   "the field must not be given both as text and as base64");
    }
    if (!json_is_string(value)) {
        return nk_data_json_reject(reader, position, "expected a string");
    }
    struct nk_buf decoded = {0};
    bool valid = !is_base64 || (is_string_without_nul(value) &&
                                nk_base64_decode(json_string_value(value), &decoded));
    if (valid) {
        struct nk_bytes bytes = is_base64 ? nk_buf_bytes(&decoded) : string_of(value);
        *out_bytes = (ProtobufCBinaryData){bytes.size, copy_bytes(reader, bytes)};
    }
    nk_buf_deinit(&decoded);
    return valid || nk_data_json_reject(reader, position, "expected base64 with padding");
}

static bool read_string(const struct reader *reader, const struct position *position,
                        const json_t *value, char **out_string)
{
    if (!is_string_without_nul(value)) {
        return nk_data_json_reject(reader, position, "expected a string without NUL characters");
    }
    *out_string = copy_bytes(reader, string_of(value));
    return true;
}

bool nk_data_json_parse_signed(struct nk_bytes text, int64_t *out_number)
{
    bool is_negative = text.size > 0 && text.data[0] == '-';
    struct nk_bytes digits = is_negative ? nk_bytes_of(text.data + 1, text.size - 1) : text;
    uint64_t magnitude;
    if (!nk_text_parse_u64(digits, &magnitude) || magnitude > (uint64_t)INT64_MAX + is_negative) {
        return false;
    }
    *out_number = (int64_t)(is_negative ? 0 - magnitude : magnitude);
    return true;
}

bool nk_data_json_integer_of(const json_t *value, int64_t *out_number)
{
    if (json_is_integer(value)) {
        *out_number = json_integer_value(value);
        return true;
    }
    double real = json_real_value(value);
    if (!json_is_real(value) || real <= -EXACT_REAL_LIMIT || real >= EXACT_REAL_LIMIT) {
        return false;
    }
    int64_t number = (int64_t)real;
    if ((double)number < real || (double)number > real) {
        return false;
    }
    *out_number = number;
    return true;
}

bool nk_data_json_read_signed(const struct reader *reader, const struct position *position,
                              const json_t *value, int64_t *out_number)
{
    return nk_data_json_integer_of(value, out_number) ||
           nk_data_json_parse_signed(string_of(value), out_number) ||
           nk_data_json_reject(reader, position, "expected a signed 64-bit integer");
}

bool nk_data_json_read_unsigned(const struct reader *reader, const struct position *position,
                                const json_t *value, uint64_t *out_number)
{
    int64_t number;
    if (nk_data_json_integer_of(value, &number) && number >= 0) {
        *out_number = (uint64_t)number;
        return true;
    }
    return nk_text_parse_u64(string_of(value), out_number) ||
           nk_data_json_reject(reader, position, "expected a non-negative integer");
}

/* Parses a version in the form "TERM.INDEX". */
static bool parse_version(struct nk_bytes text, Norikv__V1__Version *version)
{
    const uint8_t *dot = text.size > 0 ? memchr(text.data, '.', text.size) : NULL;
    if (dot == NULL) {
        return false;
    }
    size_t term_size = (size_t)(dot - text.data);
    return nk_text_parse_u64(nk_bytes_of(text.data, term_size), &version->term) &&
           nk_text_parse_u64(nk_bytes_of(dot + 1, text.size - term_size - 1), &version->index);
}

/* ---- Messages ---- */

static bool read_repeated_field(const struct reader *reader, const struct position *position,
                                const ProtobufCFieldDescriptor *field, const json_t *array,
                                ProtobufCMessage *message)
{
    NK_ASSERT(field->type == PROTOBUF_C_TYPE_MESSAGE);
    if (!json_is_array(array)) {
        return nk_data_json_reject(reader, position, "expected an array");
    }
    size_t count = json_array_size(array);
    ProtobufCMessage **items = nk_arena_alloc(reader->arena, count * sizeof *items);
    for (size_t i = 0; i < count; i++) {
        const struct position element = {.parent = position, .index = i};
        items[i] = read_message(reader, &element, field->descriptor, json_array_get(array, i));
        if (items[i] == NULL) {
            return false;
        }
    }
    memcpy((char *)message + field->offset, &items, sizeof items);
    memcpy((char *)message + field->quantifier_offset, &count, sizeof count);
    return true;
}

/* Returns the field that a member name denotes, or NULL. */
static const ProtobufCFieldDescriptor *find_field(const ProtobufCMessageDescriptor *type,
                                                  const char *name, bool *out_is_base64)
{
    for (unsigned i = 0; i < type->n_fields; i++) {
        const ProtobufCFieldDescriptor *field = &type->fields[i];
        size_t size = strlen(field->name);
        if (strncmp(name, field->name, size) != 0) {
            continue;
        }
        *out_is_base64 =
            field->type == PROTOBUF_C_TYPE_BYTES && strcmp(name + size, BASE64_SUFFIX) == 0;
        if (name[size] == '\0' || *out_is_base64) {
            return field;
        }
    }
    return NULL;
}

static bool read_member(const struct reader *reader, const struct position *parent,
                        const char *name, json_t *value, ProtobufCMessage *message)
{
    bool is_base64 = false;
    const ProtobufCFieldDescriptor *field = find_field(message->descriptor, name, &is_base64);
    if (field == NULL) {
        return reject_unknown_field(reader, parent, message->descriptor, name);
    }
    const struct position position = {.parent = parent, .name = name};
    if (field->label == PROTOBUF_C_LABEL_REPEATED) {
        return read_repeated_field(reader, &position, field, value, message);
    }
    if ((field->flags & PROTOBUF_C_FIELD_FLAG_ONEOF) != 0) {
        memcpy((char *)message + field->quantifier_offset, &field->id, sizeof field->id);
    }
    void *member = (char *)message + field->offset;
    switch (field->type) {
    case PROTOBUF_C_TYPE_BYTES:
        return read_bytes(reader, &position, value, is_base64, member);
    case PROTOBUF_C_TYPE_STRING:
        return read_string(reader, &position, value, member);
    case PROTOBUF_C_TYPE_SINT64:
        return nk_data_json_read_signed(reader, &position, value, member);
    case PROTOBUF_C_TYPE_UINT64:
        return nk_data_json_read_unsigned(reader, &position, value, member);
    case PROTOBUF_C_TYPE_BOOL:
        *(protobuf_c_boolean *)member = json_is_true(value);
        return json_is_boolean(value) ||
               nk_data_json_reject(reader, &position, "expected true or false");
    default:
        NK_ASSERT(field->type == PROTOBUF_C_TYPE_MESSAGE);
        *(ProtobufCMessage **)member = read_message(reader, &position, field->descriptor, value);
        return *(ProtobufCMessage **)member != NULL;
    }
}

static bool read_members(const struct reader *reader, const struct position *position,
                         json_t *object, ProtobufCMessage *message)
{
    const ProtobufCMessageDescriptor *type = message->descriptor;
    if (type == &norikv__v1__version__descriptor && !json_is_object(object)) {
        return parse_version(string_of(object), (Norikv__V1__Version *)message) ||
               nk_data_json_reject(
                   reader, position,
                   "expected a version such as {\"term\":1,\"index\":42} or \"1.42\", "
                   "or \"0.0\" for a missing key");
    }
    if (!json_is_object(object)) {
        return nk_data_json_reject(reader, position, "expected an object");
    }
    if (type == &norikv__v1__op__descriptor && json_object_size(object) != 1) {
        (void)nk_data_json_reject(reader, position, "expected exactly one of the fields ");
        add_field_names(reader->reason, type);
        return false;
    }
    for (void *at = json_object_iter(object); at != NULL; at = json_object_iter_next(object, at)) {
        if (!read_member(reader, position, json_object_iter_key(at), json_object_iter_value(at),
                         message)) {
            return false;
        }
    }
    if (type == &norikv__v1__touch_request__descriptor &&
        json_object_get(object, "ttl_ms") == NULL) {
        return nk_data_json_reject(reader, position, "ttl_ms is required; use 0 to remove the TTL");
    }
    return true;
}

static ProtobufCMessage *read_message(const struct reader *reader, const struct position *position,
                                      const ProtobufCMessageDescriptor *type, json_t *object)
{
    ProtobufCMessage *message = nk_arena_alloc(reader->arena, type->sizeof_message);
    protobuf_c_message_init(type, message);
    return read_members(reader, position, object, message) ? message : NULL;
}

/* ---- Documents ---- */

/* Returns whether the document has more than NK_DATA_JSON_ELEMENTS_MAX values and names. Jansson
 * allocates over 200 bytes for "{}", so without this limit a 2 MiB document could occupy 150 MiB.
 * Every element except the first follows one of the four characters that are counted. */
static bool has_too_many_elements(struct nk_bytes text)
{
    if (text.size < NK_DATA_JSON_ELEMENTS_MAX) {
        return false;
    }
    size_t count = 1;
    bool in_string = false;
    for (size_t i = 0; i < text.size; i++) {
        uint8_t byte = text.data[i];
        if (byte == '"') {
            in_string = !in_string;
        } else if (in_string) {
            i += byte == '\\';
        } else {
            count += byte == '{' || byte == '[' || byte == ',' || byte == ':';
        }
    }
    return count > NK_DATA_JSON_ELEMENTS_MAX;
}

static void report_syntax_error(json_error_t *error, struct nk_text *reason)
{
    /* Jansson's message quotes the input. */
    nk_utf8_sanitize(error->text);
    nk_text_add(reason, "invalid JSON at ");
    if (error->line > 1) {
        nk_text_printf(reason, "line %d, ", error->line);
    }
    nk_text_printf(reason, "column %d: %s", error->column, error->text);
}

bool nk_data_json_check_size(struct nk_bytes text, struct nk_text *reason)
{
    if (has_too_many_elements(text)) {
        nk_text_printf(reason,
                       "the JSON document has more than %zu elements; send fewer operations",
                       NK_DATA_JSON_ELEMENTS_MAX);
        return false;
    }
    return true;
}

json_t *nk_data_json_load(struct nk_bytes text, struct nk_text *reason, size_t *out_size)
{
    size_t flags =
        JSON_REJECT_DUPLICATES | JSON_ALLOW_NUL | (out_size != NULL ? JSON_DISABLE_EOF_CHECK : 0);
    json_error_t error;
    json_t *root = json_loadb((const char *)text.data, text.size, flags, &error);
    if (root == NULL) {
        report_syntax_error(&error, reason);
        nk_user_text_explain(text, reason);
    } else if (out_size != NULL) {
        *out_size = (size_t)error.position;
    }
    return root;
}

ProtobufCMessage *nk_data_json_read(const ProtobufCMessageDescriptor *type, struct nk_bytes text,
                                    struct nk_arena *arena, struct nk_text *reason)
{
    text = nk_user_text_skip_bom(text);
    if (text.size == 0) {
        nk_text_add(reason, "the input is empty; expected a JSON object");
        return NULL;
    }
    json_t *root =
        nk_data_json_check_size(text, reason) ? nk_data_json_load(text, reason, NULL) : NULL;
    if (root == NULL) {
        return NULL;
    }
    const struct reader reader = {arena, reason};
    ProtobufCMessage *message = read_message(&reader, NULL, type, root);
    json_decref(root);
    return message;
}
