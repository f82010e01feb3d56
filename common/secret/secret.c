#include "common/secret/secret.h"

#include <sodium.h>

#include "common/base/assert.h"
#include "common/base/user_text.h"

#define LINE_BYTES (2 * NK_SECRET_BYTES)

enum nk_err nk_secret_parse(struct nk_bytes text, struct nk_secret *out_secret,
                            struct nk_text *reason)
{
    if (!nk_user_text_check(text, reason)) {
        return NK_INVALID;
    }
    struct nk_secret secret = {.count = 0};
    struct nk_bytes line;
    for (size_t number = 1; nk_user_text_next_line(&text, &line); number++) {
        if (line.size == 0) {
            continue;
        }
        if (secret.count == NK_SECRET_LINES_MAX) {
            nk_text_printf(reason, "the file has more than %zu keys", NK_SECRET_LINES_MAX);
            return NK_INVALID;
        }

        /* The messages must not suggest a new key, because the cluster or its backups may depend
         * on the key that the file was meant to contain. */
        if (line.size != LINE_BYTES ||
            sodium_hex2bin(secret.lines[secret.count], NK_SECRET_BYTES, (const char *)line.data,
                           LINE_BYTES, NULL, NULL, NULL) != 0) {
            nk_text_printf(reason,
                           "line %zu is not 64 hexadecimal digits; compare the file with the "
                           "original or with the copy on another node",
                           number);
            return NK_INVALID;
        }
        secret.count++;
    }
    if (secret.count == 0) {
        nk_text_add(reason, "the file is empty; it must contain a key of 64 hexadecimal digits");
        return NK_INVALID;
    }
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
