#include "outline.h"

#include "proto/wire.h"

/* Field numbers of KeyspaceWrite and KeyspaceRead. That of a command is its case in the oneof. */
enum { NAME_FIELD = 1, QUOTA_FIELD = 2, WRITE_INSTANCE_FIELD = 23, READ_INSTANCE_FIELD = 9 };

static bool is_command(uint32_t number)
{
    const ProtobufCFieldDescriptor *field = protobuf_c_message_descriptor_get_field(
        &norikv__internal__v1__keyspace_write__descriptor, number);
    return field != NULL && (field->flags & PROTOBUF_C_FIELD_FLAG_ONEOF) != 0;
}

void keyspace_outline_parse(struct nk_bytes request, bool is_write,
                            struct keyspace_outline *out_outline)
{
    struct keyspace_outline *outline = out_outline;
    *outline = (struct keyspace_outline){0};
    struct wire_field field;
    for (size_t position = 0; wire_next(request, &position, &field) == NK_OK;) {
        if (field.number == NAME_FIELD && field.type == WIRE_BYTES &&
            field.bytes.size <= sizeof outline->name) {
            memcpy(outline->name, field.bytes.data, field.bytes.size);
            outline->name_size = (uint8_t)field.bytes.size;
        } else if (field.number == (is_write ? WRITE_INSTANCE_FIELD : READ_INSTANCE_FIELD)) {
            outline->instance = field.value;
        } else if (is_write && field.number == QUOTA_FIELD) {
            outline->quota_bytes = field.value;
        } else if (is_write && is_command(field.number)) {
            outline->command = field.number;
            outline->renewed_lease =
                field.number == KEYSPACE_COMMAND(RENEW_LEASE) ? (int64_t)field.value : 0;
        }
    }
}
