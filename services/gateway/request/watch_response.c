#include "services/gateway/request/watch_response.h"

#include "common/base/alloc.h"

struct watch_buffer *watch_buffer_new(struct nk_bytes bytes)
{
    struct watch_buffer *buffer = nk_alloc(sizeof *buffer + bytes.size);
    memset(buffer, 0, sizeof *buffer);
    atomic_init(&buffer->ref_count, 1);
    buffer->size = bytes.size;
    if (bytes.size > 0) {
        memcpy(buffer->data, bytes.data, bytes.size);
    }
    return buffer;
}

struct watch_buffer *watch_buffer_ref(struct watch_buffer *buffer)
{
    atomic_fetch_add(&buffer->ref_count, 1);
    return buffer;
}

void watch_buffer_unref(struct watch_buffer *buffer)
{
    if (atomic_fetch_sub(&buffer->ref_count, 1) == 1) {
        nk_free(buffer);
    }
}

struct watch_response watch_response_clone(const struct watch_response *response)
{
    struct watch_buffer **parts = nk_alloc(response->part_count * sizeof *parts);
    for (size_t i = 0; i < response->part_count; i++) {
        parts[i] = watch_buffer_ref(response->parts[i]);
    }
    return (struct watch_response){parts, response->part_count, response->size};
}

void watch_response_deinit(struct watch_response *response)
{
    for (size_t i = 0; i < response->part_count; i++) {
        watch_buffer_unref(response->parts[i]);
    }
    nk_free((void *)(uintptr_t)response->parts);
    *response = (struct watch_response){0};
}

void watch_response_copy(const struct watch_response *response, struct nk_buf *out)
{
    for (size_t i = 0; i < response->part_count; i++) {
        nk_buf_append(out, watch_buffer_bytes(response->parts[i]));
    }
}
