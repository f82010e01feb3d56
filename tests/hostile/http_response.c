#include "tests/hostile/http_response.h"

#include <stdlib.h>

#include "common/base/units.h"

/* The bytes "\r\n0\r\n\r\n". No chunk contains them, because the bodies of streams are JSON. */
constexpr uint64_t LAST_CHUNK = 0x0d0a300d0a0d0a;
constexpr uint64_t LAST_CHUNK_MASK = 0xffffffffffffff;

/* Moves the bytes of the head from `input` to the response, and parses the head at its end. */
static void receive_head(struct http_response *response, struct nk_bytes *input, struct call *call)
{
    struct nk_buf *head = &response->head;
    while (input->size > 0 && !response->has_head) {
        nk_buf_append_u8(head, *input->data);
        *input = nk_bytes_of(input->data + 1, input->size - 1);
        response->has_head =
            head->size > 4 && memcmp(head->data + head->size - 4, "\r\n\r\n", 4) == 0;
    }
    if (response->has_head) {
        nk_buf_append_u8(head, 0);
        const char *text = (const char *)head->data;
        const char *length = strcasestr(text, "\ncontent-length:");
        response->remaining_bytes = length ? strtoull(strchr(length, ':') + 1, nullptr, 10) : 0;
        response->is_chunked = strcasestr(text, "\ntransfer-encoding: chunked") != nullptr;
        response->last_bytes = 0x0d0a;
        call->has_failed = strncmp(text, "HTTP/1.1 2", strlen("HTTP/1.1 2")) != 0;
        call->has_response = !call->has_failed;
    }
}

bool http_response_receive(struct http_response *response, struct nk_bytes input, struct call *call)
{
    if (!response->has_head) {
        receive_head(response, &input, call);
    }
    if (call->has_failed) {
        call_add_error(call, input);
    }
    for (size_t i = nk_subtract_or_zero(input.size, sizeof LAST_CHUNK); i < input.size; i++) {
        response->last_bytes = response->last_bytes << 8 | input.data[i];
    }
    response->remaining_bytes = nk_subtract_or_zero(response->remaining_bytes, input.size);
    return response->is_chunked ? (response->last_bytes & LAST_CHUNK_MASK) == LAST_CHUNK
                                : response->has_head && response->remaining_bytes == 0;
}
