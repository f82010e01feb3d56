#include "services/gateway/request/token.h"

#include "common/base/codec.h"
#include "common/base/crc32c.h"

#define TOKEN_FORMAT   1
#define HEADER_BYTES   ((size_t)2)
#define CHECKSUM_BYTES (GATEWAY_TOKEN_OVERHEAD_BYTES - HEADER_BYTES)

/* The names of the request fields that carry the tokens. */
static const char *const field_names[] = {
    [GATEWAY_TOKEN_PAGE] = "page_token",
    [GATEWAY_TOKEN_RESUME] = "resume_token",
    [GATEWAY_TOKEN_SNAPSHOT_PAGE] = "page_token",
};

void gateway_token_encode(enum gateway_token_kind kind, struct nk_bytes payload, struct nk_buf *out)
{
    size_t start = out->size;
    nk_buf_append_u8(out, TOKEN_FORMAT);
    nk_buf_append_u8(out, (uint8_t)kind);
    nk_buf_append(out, payload);
    uint32_t checksum = nk_crc32c(nk_bytes_of(out->data + start, out->size - start));
    nk_put_u32(nk_buf_extend(out, CHECKSUM_BYTES), checksum);
}

bool gateway_token_has_kind(struct nk_bytes token, enum gateway_token_kind kind)
{
    return token.size >= HEADER_BYTES && token.data[1] == kind;
}

enum nk_err gateway_token_decode(enum gateway_token_kind kind, struct nk_bytes token,
                                 struct nk_bytes *out_payload, struct nk_text *text)
{
    if (token.size < GATEWAY_TOKEN_OVERHEAD_BYTES) {
        return gateway_token_reject(kind, text);
    }
    size_t checked_size = token.size - CHECKSUM_BYTES;
    if (nk_crc32c(nk_bytes_of(token.data, checked_size)) != nk_get_u32(token.data + checked_size)) {
        return gateway_token_reject(kind, text);
    }
    if (token.data[0] != TOKEN_FORMAT) {
        nk_text_printf(text, "%s has format %u, which this gateway does not support",
                       field_names[kind], token.data[0]);
        return NK_INVALID;
    }
    if (!gateway_token_has_kind(token, kind)) {
        nk_text_printf(text, "%s was issued by a different kind of call", field_names[kind]);
        return NK_INVALID;
    }
    *out_payload = nk_bytes_of(token.data + HEADER_BYTES, checked_size - HEADER_BYTES);
    return NK_OK;
}

enum nk_err gateway_token_reject(enum gateway_token_kind kind, struct nk_text *text)
{
    nk_text_printf(text, "%s is corrupt; send the token exactly as it was received",
                   field_names[kind]);
    return NK_INVALID;
}
