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
