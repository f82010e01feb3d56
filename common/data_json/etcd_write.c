/* Writes a message directly from its packed form, which already omits default values. The elements
 * of a repeated field need not be adjacent, so the rest of the message is searched for each
 * field. */

#include "common/data_json/data_json.h"

#include "common/base/units.h"
#include "common/data_json/internal.h"
#include "common/secret/secret.h"
#include "proto/wire.h"

/* A chunk ends once it has this size. */
#define CHUNK_BYTES_SOFT ((size_t)(16 * NK_KIB))

/* A bytes value is encoded in slices of this size. It is a multiple of three, so that only the last
 * slice has padding. */
#define SLICE_BYTES      ((size_t)(6 * NK_KIB))

struct open_object {
    const ProtobufCMessageDescriptor *type;
    struct nk_bytes packed;

    /* The index of the current field in the descriptor, and the position in `packed` after its last
     * written value, or 0. */
    unsigned field_index;
    size_t position;

    /* The size of the first values in `packed` that have all been written. Searches skip them,
     * because a search through millions of keys would delay the other clients of the thread. */
    size_t written_bytes;
};

static void open_object(struct nk_etcd_json_writer *writer, const ProtobufCMessageDescriptor *type,
                        struct nk_bytes packed)
{
    const struct open_object object = {.type = type, .packed = packed};
    nk_buf_append(&writer->objects, nk_bytes_of(&object, sizeof object));
}

static void write_slice(struct nk_etcd_json_writer *writer)
{
    size_t size = nk_min_size(writer->value.size, SLICE_BYTES);
    nk_base64_encode(nk_bytes_of(writer->value.data, size), writer->json.out);
    writer->value = nk_bytes_of(writer->value.data + size, writer->value.size - size);
    if (writer->value.size == 0) {
        nk_buf_append_u8(writer->json.out, '"');
    }
}

/* Writes a value, or only its beginning if it is a message or has bytes. */
static void start_value(struct nk_etcd_json_writer *writer, const ProtobufCFieldDescriptor *field,
                        const struct wire_field *value)
{
    struct nk_json *json = &writer->json;
    const ProtobufCMessageDescriptor *type = etcd_message_type_of(field);
    if (type != NULL) {
        nk_json_open(json, '{');
        open_object(writer, type, value->bytes);
        return;
    }
    switch (field->type) {
    case PROTOBUF_C_TYPE_BYTES:
        nk_buf_append_string(nk_json_raw(json), value->bytes.size > 0 ? "\"" : "\"\"");
        writer->value = value->bytes;
        break;
    case PROTOBUF_C_TYPE_STRING:
        nk_json_string(json, value->bytes);
        break;
    case PROTOBUF_C_TYPE_BOOL:
        nk_json_bool(json, value->value != 0);
        break;
    case PROTOBUF_C_TYPE_ENUM:
        nk_data_json_write_enum(json, field->descriptor, (int)value->value);
        break;
    case PROTOBUF_C_TYPE_INT64:
        nk_buf_printf(nk_json_raw(json), "\"%" PRId64 "\"", (int64_t)value->value);
        break;
    default:
        nk_buf_printf(nk_json_raw(json), "\"%" PRIu64 "\"", value->value);
    }
}

static bool find_next_value(struct open_object *object, uint32_t number,
                            struct wire_field *out_value)
{
    object->position = nk_max_size(object->position, object->written_bytes);
    bool is_adjacent = object->position == object->written_bytes;
    for (; wire_next(object->packed, &object->position, out_value) == NK_OK; is_adjacent = false) {
        if (out_value->number == number) {
            object->written_bytes = is_adjacent ? object->position : object->written_bytes;
            return true;
        }
    }
    return false;
}

/* Starts the next value of the innermost object, or ends its current field, or closes it. */
static void continue_object(struct nk_etcd_json_writer *writer)
{
    struct nk_json *json = &writer->json;
    struct open_object *object =
        (struct open_object *)(writer->objects.data + writer->objects.size) - 1;
    if (object->field_index == object->type->n_fields) {
        nk_json_close(json, '}');
        writer->objects.size -= sizeof *object;
        return;
    }
    const ProtobufCFieldDescriptor *field = &object->type->fields[object->field_index];
    bool is_array = field->label == PROTOBUF_C_LABEL_REPEATED;
    bool is_first = object->position == 0;
    struct wire_field value;
    if ((is_first || is_array) && find_next_value(object, field->id, &value)) {
        if (is_first) {
            nk_json_name(json, field->name);
        }
        if (is_first && is_array) {
            nk_json_open(json, '[');
        }
        start_value(writer, field, &value);
        return;
    }
    if (!is_first && is_array) {
        nk_json_close(json, ']');
    }
    object->field_index++;
    object->position = 0;
}

void nk_etcd_json_writer_init(struct nk_etcd_json_writer *writer,
                              const ProtobufCMessageDescriptor *type, struct nk_bytes packed)
{
    *writer = (struct nk_etcd_json_writer){0};
    open_object(writer, type, packed);
}

void nk_etcd_json_writer_deinit(struct nk_etcd_json_writer *writer)
{
    nk_buf_deinit(&writer->objects);
}

bool nk_etcd_json_write_chunk(struct nk_etcd_json_writer *writer, struct nk_buf *out)
{
    size_t end = out->size + CHUNK_BYTES_SOFT;
    bool is_first = writer->json.out == NULL;
    writer->json.out = out;
    if (is_first) {
        nk_json_open(&writer->json, '{');
    }
    while (writer->objects.size > 0 && out->size < end) {
        if (writer->value.size > 0) {
            write_slice(writer);
        } else {
            continue_object(writer);
        }
    }
    return writer->objects.size == 0;
}
