#include "tests/hostile/call.h"

#include <arpa/inet.h>
#include <stdio.h>

#include "common/base/units.h"

struct nk_bytes call_take_request(struct call *call, size_t size)
{
    size = nk_min_size(size, call->request.size - call->taken_bytes);
    call->taken_bytes += size;
    return size > 0 ? nk_bytes_of(call->request.data + call->taken_bytes - size, size)
                    : (struct nk_bytes){};
}

void call_add_error(struct call *call, struct nk_bytes text)
{
    size_t used = strlen(call->error);
    (void)snprintf(call->error + used, sizeof call->error - used, "%.*s", (int)text.size,
                   text.data);
}

size_t message_begin(struct nk_buf *out)
{
    memset(nk_buf_extend(out, GRPC_PREFIX_BYTES), 0, GRPC_PREFIX_BYTES);
    return out->size;
}

void message_end(struct nk_buf *out, size_t offset)
{
    uint32_t size = htonl((uint32_t)(out->size - offset));
    memcpy(out->data + offset - sizeof size, &size, sizeof size);
}

bool message_take(struct nk_bytes *stream, struct nk_bytes *out_message)
{
    if (stream->size < GRPC_PREFIX_BYTES) {
        return false;
    }
    uint32_t size;
    memcpy(&size, stream->data + 1, sizeof size);
    size_t end = GRPC_PREFIX_BYTES + ntohl(size);
    if (stream->size < end) {
        return false;
    }
    *out_message = nk_bytes_of(stream->data + GRPC_PREFIX_BYTES, end - GRPC_PREFIX_BYTES);
    *stream = nk_bytes_of(stream->data + end, stream->size - end);
    return true;
}
