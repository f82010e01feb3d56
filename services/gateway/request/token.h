#pragma once

/* The envelope of the opaque tokens that clients receive and send back:
 *
 *   u8 format (1) | u8 kind | payload | u32 CRC-32C of the preceding bytes, little-endian
 *
 * The checksum detects truncated and mistyped tokens. It is not a signature, because gateways
 * without a cluster secret share no key. A client can therefore construct any payload, and the
 * caller must validate the payload and must never derive a permission from it. This module performs
 * no I/O. */

#include "common/base/buf.h"
#include "common/base/err.h"
#include "common/base/text.h"

/* The number of bytes that the envelope adds to the payload. */
#define GATEWAY_TOKEN_OVERHEAD_BYTES ((size_t)6)

/* The values are stored in tokens and must not change. */
enum gateway_token_kind {
    GATEWAY_TOKEN_PAGE = 1,
    GATEWAY_TOKEN_RESUME = 2,
    GATEWAY_TOKEN_SNAPSHOT_PAGE = 3,
};

/* Appends a token to `out`. The payload must not point into `out`. */
void gateway_token_encode(enum gateway_token_kind kind, struct nk_bytes payload,
                          struct nk_buf *out);

/* Returns whether a token claims to be of the given kind. The token is not verified. */
bool gateway_token_has_kind(struct nk_bytes token, enum gateway_token_kind kind);

/* Verifies a token and returns its payload, which points into `token`. Returns NK_INVALID if the
 * token is corrupt, is of another kind or has an unknown format, and appends the reason to
 * `text`. */
enum nk_err gateway_token_decode(enum gateway_token_kind kind, struct nk_bytes token,
                                 struct nk_bytes *out_payload, struct nk_text *text);

/* Appends the error message for a corrupt token to `text` and returns NK_INVALID. Call it if the
 * payload is malformed. */
enum nk_err gateway_token_reject(enum gateway_token_kind kind, struct nk_text *text);
