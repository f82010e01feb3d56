#pragma once

/* The cluster's secret, what is derived from it, and the tokens of users.  The only home of
 * libsodium.  No `reason` has a part of a secret or of a token.  Any thread, but for a seal. */

#include "common/base/err.h"
#include "common/base/text.h"
#include "common/env/udp.h"

/* ---- The secret ---- */

#define NK_SECRET_BYTES     ((size_t)32)
#define NK_SECRET_LINES_MAX ((size_t)4)

/* The first line is used, all are accepted. */
struct nk_secret {
    size_t count;
    uint8_t lines[NK_SECRET_LINES_MAX][NK_SECRET_BYTES];
};

/* `text` is a file with 64 hexadecimal digits in each line.  NK_INVALID: anything else. */
NK_MUST_CHECK enum nk_err nk_secret_parse(struct nk_bytes text, struct nk_secret *out_secret,
                                          struct nk_text *reason);

/* HKDF with SHA-256 (RFC 5869), without a salt, with `purpose` as its info. */
void nk_secret_derive(const struct nk_secret *secret, size_t line, const char *purpose,
                      uint8_t out_key[NK_SECRET_BYTES]);

/* The Curve25519 keys of the bus. */
struct nk_key_pair {
    uint8_t public_key[NK_SECRET_BYTES];
    uint8_t secret_key[NK_SECRET_BYTES];
};

struct nk_key_pair nk_secret_key_pair(const struct nk_secret *secret, size_t line);

/* ---- Tokens: 32 to 128 printable ASCII characters without blanks ---- */

#define NK_TOKEN_SIZE       ((size_t)129) /* with the NUL */
#define NK_TOKEN_HASH_BYTES ((size_t)32)

void nk_token_new(char out_token[NK_TOKEN_SIZE]); /* 256 random bits */

/* `text` is a file with one token, and perhaps the end of a line.  NK_INVALID: anything else. */
NK_MUST_CHECK enum nk_err nk_token_parse(struct nk_bytes text, char out_token[NK_TOKEN_SIZE],
                                         struct nk_text *reason);

/* `value` is that of an Authorization header: "Bearer TOKEN" (RFC 6750), or "Basic" with any name
 * and the token as the password (RFC 7617).  Anything else gives a text that is no token. */
void nk_token_of_header(struct nk_bytes value, char out_token[NK_TOKEN_SIZE]);

void nk_token_hash(struct nk_bytes token, uint8_t out_sha256[NK_TOKEN_HASH_BYTES]);

/* The time that it takes does not tell where they differ. */
bool nk_token_equal(const char *a, const char *b);

/* A token that proves that its maker had the secret at that time, and does not give it away.  It is
 * valid from NK_PROOF_MS before that time until as long after it. */
#define NK_PROOF_MS ((uint64_t)(5 * 60 * 1000))

void nk_proof_make(const struct nk_secret *secret, uint64_t wall_ms, char out_token[NK_TOKEN_SIZE]);

/* NK_NOT_FOUND: the token is of another kind.  NK_UNAUTHENTICATED: it is of another secret.
 * NK_EXPIRED: it is of another time. */
NK_MUST_CHECK enum nk_err nk_proof_check(const struct nk_secret *secret, uint64_t wall_ms,
                                         const char *token);

/* ---- Sealed datagrams (README.md) ---- */

#define NK_SEAL_DATAGRAM_BYTES_MAX ((size_t)1400) /* before the seal, which adds 51 */

struct nk_seal;

struct nk_seal_options {
    const struct nk_secret *secret; /* copied */
    struct nk_udp udp;              /* carries the packets; borrowed until close */

    /* Called in receive() for a packet of a stranger, or one that has come before. */
    void (*refused)(void *ctx, const struct nk_endpoint *from, const char *reason);
    void *ctx;
};

void nk_seal_open(const struct nk_seal_options *options, struct nk_seal **out_seal);
void nk_seal_close(struct nk_seal **seal);

/* A datagram arrives at most once, and only at the process that it was sent to.  The first ones for
 * a process wait for one round trip, during which both sides must call receive().  That may return
 * false while more packets wait, if it has dropped many.  One thread. */
struct nk_udp nk_seal_udp(struct nk_seal *seal);
