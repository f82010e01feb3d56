/* A generated token is "nk_" followed by 64 hexadecimal digits, but any string of 32 to 128
 * printable characters is accepted. A proof has the form "nk-proof.<milliseconds>.<HMAC in
 * hexadecimal>". */

#include "common/secret/secret.h"

#include <sodium.h>
#include <strings.h>

#include "common/base/assert.h"
#include "common/base/units.h"
#include "common/base/user_text.h"

#define TOKEN_BYTES_MIN ((size_t)32)

/* The size limit of a decoded "user:password" pair. */
#define BASIC_BYTES_MAX ((size_t)512)

static const char proof_prefix[] = "nk-proof.";

static void add_hex(struct nk_text *text, const uint8_t *bytes, size_t size)
{
    char hex[NK_TOKEN_SIZE];
    nk_text_add(text, sodium_bin2hex(hex, sizeof hex, bytes, size));
}

void nk_token_new(char out_token[NK_TOKEN_SIZE])
{
    uint8_t bytes[32];
    int failed = sodium_init();
    NK_ASSERT(failed >= 0);
    randombytes_buf(bytes, sizeof bytes);
    struct nk_text text;
    nk_text_init(&text, out_token, NK_TOKEN_SIZE);
    nk_text_add(&text, "nk_");
    add_hex(&text, bytes, sizeof bytes);
}

/* Copies `token` to `out_token` and returns true if it is a valid token. A token in a request
 * is trimmed too, because scripts pass the contents of a file, as in "$(cat app.token)". */
static bool copy_token(struct nk_bytes token, char out_token[NK_TOKEN_SIZE])
{
    token = nk_user_text_trim(token);
    bool valid = token.size >= TOKEN_BYTES_MIN && token.size < NK_TOKEN_SIZE;
    for (size_t i = 0; i < token.size && valid; i++) {
        valid = token.data[i] > ' ' && token.data[i] <= '~';
    }
    if (valid) {
        memcpy(out_token, token.data, token.size);
        out_token[token.size] = '\0';
    }
    return valid;
}

enum nk_err nk_token_parse(struct nk_bytes text, char out_token[NK_TOKEN_SIZE],
                           struct nk_text *reason)
{
    if (!nk_user_text_check(text, reason)) {
        return NK_INVALID;
    }
    if (!copy_token(text, out_token)) {
        nk_text_add(
            reason,
            nk_user_text_trim(text).size == 0
                ? "the file is empty"
                : "a token must be one line of 32 to 128 printable characters without spaces");
        return NK_INVALID;
    }
    return NK_OK;
}

/* Returns the credentials that follow `scheme`, or an empty string if `value` uses another
 * scheme. */
static struct nk_bytes strip_scheme(struct nk_bytes value, const char *scheme)
{
    size_t at = strlen(scheme);
    if (value.size < at || strncasecmp((const char *)value.data, scheme, at) != 0) {
        return nk_bytes_of_string("");
    }
    while (at < value.size && value.data[at] == ' ') {
        at++;
    }
    return nk_bytes_of(value.data + at, value.size - at);
}

void nk_token_of_text(struct nk_bytes text, char out_token[NK_TOKEN_SIZE])
{
    if (!copy_token(text, out_token)) {
        memcpy(out_token, "?", sizeof "?");
    }
}

void nk_token_of_header(struct nk_bytes value, char out_token[NK_TOKEN_SIZE])
{
    struct nk_bytes token = strip_scheme(value, "Bearer ");
    struct nk_bytes basic = strip_scheme(value, "Basic ");
    uint8_t pair[BASIC_BYTES_MAX];
    size_t size;
    if (basic.size > 0 &&
        sodium_base642bin(pair, sizeof pair, (const char *)basic.data, basic.size, NULL, &size,
                          NULL, sodium_base64_VARIANT_ORIGINAL) == 0) {
        const uint8_t *colon = memchr(pair, ':', size);
        token = colon != NULL ? nk_bytes_of(colon + 1, size - (size_t)(colon + 1 - pair)) : token;
    }
    nk_token_of_text(token, out_token);
}

void nk_token_hash(struct nk_bytes token, uint8_t out_sha256[NK_TOKEN_HASH_BYTES])
{
    (void)crypto_hash_sha256(out_sha256, token.data, token.size);
}

bool nk_token_equal(const char *a, const char *b)
{
    size_t size = strlen(a);
    return size == strlen(b) && sodium_memcmp(a, b, size) == 0;
}

static void make_proof(const struct nk_secret *secret, size_t line, uint64_t wall_ms,
                       char out_token[NK_TOKEN_SIZE])
{
    uint8_t key[NK_SECRET_BYTES];
    uint8_t mac[crypto_auth_hmacsha256_BYTES];
    struct nk_text text;
    nk_text_init(&text, out_token, NK_TOKEN_SIZE);
    nk_text_printf(&text, "%s%" PRIu64 ".", proof_prefix, wall_ms);
    nk_secret_derive(secret, line, "norikv proof 1", key);
    (void)crypto_auth_hmacsha256(mac, (const uint8_t *)text.data, text.size, key);
    add_hex(&text, mac, sizeof mac);
}

void nk_proof_make(const struct nk_secret *secret, uint64_t wall_ms, char out_token[NK_TOKEN_SIZE])
{
    make_proof(secret, 0, wall_ms, out_token);
}

enum nk_err nk_proof_check(const struct nk_secret *secret, uint64_t wall_ms, const char *token)
{
    if (strncmp(token, proof_prefix, strlen(proof_prefix)) != 0) {
        return NK_NOT_FOUND;
    }
    const char *time = token + strlen(proof_prefix);
    uint64_t issued_ms;
    if (!nk_text_parse_u64(nk_bytes_of(time, strcspn(time, ".")), &issued_ms)) {
        return NK_UNAUTHENTICATED;
    }
    for (size_t line = 0; line < secret->count; line++) {
        char expected[NK_TOKEN_SIZE];
        make_proof(secret, line, issued_ms, expected);
        if (nk_token_equal(token, expected)) {
            uint64_t skew_ms = nk_max_u64(issued_ms, wall_ms) - nk_min_u64(issued_ms, wall_ms);
            return skew_ms <= NK_PROOF_MS ? NK_OK : NK_EXPIRED;
        }
    }
    return NK_UNAUTHENTICATED;
}
