#pragma once

/* Encodes and decodes resume tokens. The payload inside the envelope (request/token.h) is:
 *
 *   16 bytes  cluster ID
 *   varint    recovery counter
 *   varint    first shard
 *   varint    number of shards
 *   varint    the cursor of each shard, in order
 *
 * A token has the cursors of either one shard or all shards. It does not name the watched range, so
 * it grants no access, and all watches at the same position share one token. With 1,024 shards
 * whose indexes are below 2^35, a token has at most 5,155 bytes, or 6,874 in base64. This module
 * performs no I/O. */

#include "common/base/buf.h"
#include "common/base/codec.h"
#include "common/base/err.h"
#include "common/base/limits.h"
#include "common/base/text.h"

/* The shards in [first, first + count). */
struct shard_span {
    uint32_t first;
    uint32_t count;
};

struct resume_token {
    uint8_t cluster_id[NK_CLUSTER_ID_BYTES];
    uint64_t recovery;
    struct shard_span shards;
};

/* Appends a token with `token->shards.count` cursors to `out`. */
void resume_token_encode(const struct resume_token *token, const uint64_t *cursors,
                         struct nk_buf *out);

/* Validates an untrusted token. Each call of nk_read_varint on *out_cursors, which borrows `bytes`,
 * then yields the next cursor. Returns NK_INVALID if the token is malformed, and appends the reason
 * to `text`. */
enum nk_err resume_token_decode(struct nk_bytes bytes, struct resume_token *out_token,
                                struct nk_reader *out_cursors, struct nk_text *text);
