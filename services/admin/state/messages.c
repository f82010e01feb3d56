#include "services/admin/state/messages.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "proto/frame.h"

void *message_copy(const ProtobufCMessage *message)
{
    struct nk_buf packed = {0};
    nk_pack(message, &packed);
    void *copy = protobuf_c_message_unpack(message->descriptor, NULL, packed.size, packed.data);
    NK_ASSERT(copy != NULL);
    nk_buf_deinit(&packed);
    return copy;
}

void message_free(void *message)
{
    protobuf_c_message_free_unpacked(message, NULL);
}

void message_set_text(char **field, const char *text)
{
    char *copy = nk_strdup(text);
    if (*field != protobuf_c_empty_string) {
        nk_free(*field);
    }
    *field = copy;
}

void message_drop_unknown_fields(ProtobufCMessage *message)
{
    while (message->n_unknown_fields > 0) {
        nk_free(message->unknown_fields[--message->n_unknown_fields].data);
    }
    for (size_t i = 0; i < message->descriptor->n_fields; i++) {
        const ProtobufCFieldDescriptor *field = &message->descriptor->fields[i];
        void *member = (char *)message + field->offset;
        const void *quantifier = (char *)message + field->quantifier_offset;
        bool is_oneof = (field->flags & PROTOBUF_C_FIELD_FLAG_ONEOF) != 0;
        if (field->type != PROTOBUF_C_TYPE_MESSAGE ||
            (is_oneof && *(const uint32_t *)quantifier != field->id)) {
            continue;
        }
        bool is_repeated = field->label == PROTOBUF_C_LABEL_REPEATED;
        ProtobufCMessage **children = is_repeated ? *(ProtobufCMessage ***)member : member;
        size_t count = is_repeated ? *(const size_t *)quantifier : children[0] != NULL;
        for (size_t k = 0; k < count; k++) {
            message_drop_unknown_fields(children[k]);
        }
    }
}

void message_append(void *field, size_t *count, void *message)
{
    void **list;
    memcpy(&list, field, sizeof list);
    list = nk_realloc(list, (*count + 1) * sizeof *list);
    list[(*count)++] = message;
    memcpy(field, &list, sizeof list);
}

void message_remove(void *field, size_t *count, size_t at)
{
    void **list;
    memcpy(&list, field, sizeof list);
    message_free(list[at]);
    memmove(list + at, list + at + 1, (--*count - at) * sizeof *list);
}

bool message_equal(const ProtobufCMessage *a, const ProtobufCMessage *b)
{
    struct nk_buf left = {0};
    struct nk_buf right = {0};
    nk_pack(a, &left);
    nk_pack(b, &right);
    bool equal = nk_bytes_equal(nk_buf_bytes(&left), nk_buf_bytes(&right));
    nk_buf_deinit(&left);
    nk_buf_deinit(&right);
    return equal;
}
