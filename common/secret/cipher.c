#include "common/secret/secret.h"

#include <sodium.h>

#include "common/base/assert.h"

_Static_assert(NK_CIPHER_TAG_BYTES == crypto_aead_xchacha20poly1305_ietf_ABYTES, "tag size");
_Static_assert(NK_CIPHER_ID_BYTES >= crypto_aead_xchacha20poly1305_ietf_NPUBBYTES,
               "the nonce is a prefix of the ID");

struct nk_cipher nk_cipher_derive(const struct nk_secret *secret, size_t line, const char *purpose)
{
    /* The initialization selects the implementations that use vector instructions. */
    int failed = sodium_init();
    NK_ASSERT(failed >= 0);
    uint8_t key[crypto_kdf_KEYBYTES];
    nk_secret_derive(secret, line, purpose, key);
    struct nk_cipher cipher;
    (void)crypto_kdf_derive_from_key(cipher.id_key, sizeof cipher.id_key, 1, "nkcipher", key);
    (void)crypto_kdf_derive_from_key(cipher.data_key, sizeof cipher.data_key, 2, "nkcipher", key);
    return cipher;
}

void nk_cipher_identify(const struct nk_cipher *cipher, const uint8_t sha256[32],
                        uint8_t out_id[NK_CIPHER_ID_BYTES])
{
    (void)crypto_generichash(out_id, NK_CIPHER_ID_BYTES, sha256, 32, cipher->id_key,
                             sizeof cipher->id_key);
}

void nk_cipher_encrypt(const struct nk_cipher *cipher, const uint8_t id[NK_CIPHER_ID_BYTES],
                       struct nk_bytes plaintext, struct nk_buf *out)
{
    uint8_t *ciphertext = nk_buf_extend(out, plaintext.size + NK_CIPHER_TAG_BYTES);
    (void)crypto_aead_xchacha20poly1305_ietf_encrypt(ciphertext, NULL, plaintext.data,
                                                     plaintext.size, id, NK_CIPHER_ID_BYTES, NULL,
                                                     id, cipher->data_key);
}

bool nk_cipher_decrypt(const struct nk_cipher *cipher, const uint8_t id[NK_CIPHER_ID_BYTES],
                       struct nk_buf *data)
{
    bool authentic = data->size >= NK_CIPHER_TAG_BYTES &&
                     crypto_aead_xchacha20poly1305_ietf_decrypt(data->data, NULL, NULL, data->data,
                                                                data->size, id, NK_CIPHER_ID_BYTES,
                                                                id, cipher->data_key) == 0;
    data->size = authentic ? data->size - NK_CIPHER_TAG_BYTES : 0;
    return authentic;
}
