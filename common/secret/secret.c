#include "common/secret/secret.h"

#include <sodium.h>

#include "common/base/assert.h"

#define LINE_BYTES (2 * NK_SECRET_BYTES)

enum nk_err nk_secret_parse(struct nk_bytes text, struct nk_secret *out_secret,
                            struct nk_text *reason)
{
    struct nk_secret secret = {.count = 0};
    size_t at = 0;
    do {
        size_t end = at + LINE_BYTES;
        if (secret.count == NK_SECRET_LINES_MAX) {
            nk_text_printf(reason, "the file has more than %zu lines", NK_SECRET_LINES_MAX);
            return NK_INVALID;
        }
        if (end > text.size || (end < text.size && text.data[end] != '\n') ||
            sodium_hex2bin(secret.lines[secret.count], NK_SECRET_BYTES,
                           (const char *)text.data + at, LINE_BYTES, NULL, NULL, NULL) != 0) {
            nk_text_printf(
                reason,
                "line %" PRIu64
                " is not 64 hexadecimal digits; generate a key with openssl rand -hex 32",
                secret.count + 1);
            return NK_INVALID;
        }
        secret.count++;
        at = end + 1;
    } while (at < text.size);
    *out_secret = secret;
    return NK_OK;
}

void nk_secret_derive(const struct nk_secret *secret, size_t line, const char *purpose,
                      uint8_t out_key[NK_SECRET_BYTES])
{
    static const uint8_t salt[crypto_auth_hmacsha256_KEYBYTES];
    static const uint8_t first_block = 1;
    NK_ASSERT(line < secret->count);
    uint8_t extracted[crypto_auth_hmacsha256_BYTES];
    (void)crypto_auth_hmacsha256(extracted, secret->lines[line], NK_SECRET_BYTES, salt);
    crypto_auth_hmacsha256_state state;
    (void)crypto_auth_hmacsha256_init(&state, extracted, sizeof extracted);
    (void)crypto_auth_hmacsha256_update(&state, (const uint8_t *)purpose, strlen(purpose));
    (void)crypto_auth_hmacsha256_update(&state, &first_block, 1);
    (void)crypto_auth_hmacsha256_final(&state, out_key);
}

struct nk_key_pair nk_secret_key_pair(const struct nk_secret *secret, size_t line)
{
    struct nk_key_pair pair;
    nk_secret_derive(secret, line, "norikv bus 1", pair.secret_key);
    int failed = crypto_scalarmult_base(pair.public_key, pair.secret_key);
    NK_ASSERT(failed == 0);
    return pair;
}
