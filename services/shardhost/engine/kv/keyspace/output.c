#include "output.h"

void keyspace_output_init(struct keyspace_output *output, size_t bytes_max, bool admits_first)
{
    *output = (struct keyspace_output){.bytes_max = bytes_max, .admits_first = admits_first};
    nk_arena_init(&output->arena, 4 * NK_KIB, 0);
}

void keyspace_output_deinit(struct keyspace_output *output)
{
    nk_arena_deinit(&output->arena);
    nk_buf_deinit(&output->list);
}

bool keyspace_output_admit(struct keyspace_output *output, size_t bytes)
{
    if (output->bytes + bytes > output->bytes_max && (output->bytes > 0 || !output->admits_first)) {
        return false;
    }
    output->bytes += bytes;
    return true;
}

void *keyspace_output_new(struct keyspace_output *output, const ProtobufCMessageDescriptor *type)
{
    void *message = nk_arena_alloc(&output->arena, type->sizeof_message);
    protobuf_c_message_init(type, message);
    return message;
}

ProtobufCBinaryData keyspace_output_bytes(struct keyspace_output *output, struct nk_bytes bytes)
{
    ProtobufCBinaryData copy = {.len = bytes.size};
    if (bytes.size > 0) {
        copy.data = memcpy(nk_arena_alloc(&output->arena, bytes.size), bytes.data, bytes.size);
    }
    return copy;
}

position_message *keyspace_output_position(struct keyspace_output *output,
                                           struct keyspace_position position)
{
    position_message *message =
        keyspace_output_new(output, &norikv__internal__v1__keyspace_position__descriptor);
    message->revision = position.revision;
    message->event = position.event;
    return message;
}

/* Returns a message that borrows `key` and `value`. */
static Mvccpb__KeyValue describe_key(const struct keyspace_view *view, struct nk_bytes key,
                                     const struct keyspace_head *head, struct nk_bytes value)
{
    Mvccpb__KeyValue kv = MVCCPB__KEY_VALUE__INIT;
    kv.key = nk_binary_of(key);
    kv.create_revision = head->create_revision;
    kv.mod_revision = keyspace_mod_revision(view, head);
    kv.version = head->version;
    kv.value = nk_binary_of(value);
    kv.lease = head->lease;
    NK_INVARIANT(protobuf_c_message_get_packed_size(&kv.base) <=
                 keyspace_event_bytes(key.size, value.size));
    return kv;
}

Mvccpb__KeyValue *keyspace_output_kv(struct keyspace_output *output,
                                     const struct keyspace_view *view, struct nk_bytes key,
                                     const struct keyspace_head *head, struct nk_bytes value)
{
    Mvccpb__KeyValue *kv = nk_arena_alloc(&output->arena, sizeof *kv);
    *kv = describe_key(view, key, head, value);
    kv->key = keyspace_output_bytes(output, key);
    kv->value = keyspace_output_bytes(output, value);
    return kv;
}

void keyspace_output_append_packed_kv(struct keyspace_output *output,
                                      const struct keyspace_view *view, struct nk_bytes key,
                                      const struct keyspace_head *head, struct nk_bytes value)
{
    const Mvccpb__KeyValue kv = describe_key(view, key, head, value);
    ProtobufCBinaryData packed = {
        .data = nk_arena_alloc(&output->arena, keyspace_event_bytes(key.size, value.size))};
    packed.len = protobuf_c_message_pack(&kv.base, packed.data);
    nk_buf_append(&output->list, nk_bytes_of(&packed, sizeof packed));
}

void keyspace_output_append(struct keyspace_output *output, const void *message)
{
    nk_buf_append(&output->list, nk_bytes_of(&message, sizeof message));
}

void *keyspace_output_take_list(struct keyspace_output *output, size_t size, size_t *out_count)
{
    NK_ASSERT(output->list.size % size == 0);
    void *array = keyspace_output_bytes(output, nk_buf_bytes(&output->list)).data;
    *out_count = output->list.size / size;
    nk_buf_clear(&output->list);
    return array;
}
