#include "services/gateway/watch/resume_token.h"

#include "common/base/assert.h"
#include "services/gateway/request/token.h"

void resume_token_encode(const struct resume_token *token, const uint64_t *cursors,
                         struct nk_buf *out)
{
    struct nk_buf payload = {0};
    nk_buf_append(&payload, nk_bytes_of(token->cluster_id, sizeof token->cluster_id));
    nk_buf_append_varint(&payload, token->recovery);
    nk_buf_append_varint(&payload, token->shards.first);
    nk_buf_append_varint(&payload, token->shards.count);
    for (uint32_t i = 0; i < token->shards.count; i++) {
        nk_buf_append_varint(&payload, cursors[i]);
    }
    gateway_token_encode(GATEWAY_TOKEN_RESUME, nk_buf_bytes(&payload), out);
    nk_buf_deinit(&payload);
}

enum nk_err resume_token_decode(struct nk_bytes bytes, struct resume_token *out_token,
                                struct nk_reader *out_cursors, struct nk_text *text)
{
    struct nk_bytes payload;
    enum nk_err err = gateway_token_decode(GATEWAY_TOKEN_RESUME, bytes, &payload, text);
    if (err != NK_OK) {
        return err;
    }
    struct nk_reader reader = nk_reader_of(payload);
    struct nk_bytes cluster_id = nk_read_bytes(&reader, NK_CLUSTER_ID_BYTES);
    uint64_t recovery = nk_read_varint(&reader);
    uint64_t first = nk_read_varint(&reader);
    uint64_t count = nk_read_varint(&reader);
    if (first >= NK_SHARDS_MAX || count == 0 || count > NK_SHARDS_MAX - first) {
        return gateway_token_reject(GATEWAY_TOKEN_RESUME, text);
    }
    struct nk_reader cursors = reader;
    for (uint64_t i = 0; i < count && !reader.failed; i++) {
        (void)nk_read_varint(&reader);
    }
    if (reader.failed || nk_reader_remaining(&reader) != 0) {
        return gateway_token_reject(GATEWAY_TOKEN_RESUME, text);
    }
    *out_token = (struct resume_token){
        .recovery = recovery,
        .shards = {(uint32_t)first, (uint32_t)count},
    };
    NK_ASSERT(cluster_id.size == NK_CLUSTER_ID_BYTES);
    memcpy(out_token->cluster_id, cluster_id.data, NK_CLUSTER_ID_BYTES);
    *out_cursors = cursors;
    return NK_OK;
}
