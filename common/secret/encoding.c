#include "common/secret/secret.h"

#include <sodium.h>
#include <string.h>

void nk_base64_encode(struct nk_bytes bytes, struct nk_buf *out)
{
    if (bytes.size == 0) {
        return;
    }
    size_t capacity = sodium_base64_encoded_len(bytes.size, sodium_base64_VARIANT_ORIGINAL);
    nk_buf_reserve(out, capacity);
    (void)sodium_bin2base64((char *)out->data + out->size, capacity, bytes.data, bytes.size,
                            sodium_base64_VARIANT_ORIGINAL);
    out->size += capacity - 1;
}

bool nk_base64_decode(const char *text, struct nk_buf *out)
{
    size_t length = strlen(text);
    size_t size = 0;
    nk_buf_reserve(out, length + 1);
    if (sodium_base642bin(out->data + out->size, length, text, length, NULL, &size, NULL,
                          sodium_base64_VARIANT_ORIGINAL) != 0) {
        return false;
    }
    out->size += size;
    return true;
}

void nk_hex_encode(struct nk_bytes bytes, char *out)
{
    (void)sodium_bin2hex(out, 2 * bytes.size + 1, bytes.data, bytes.size);
}

bool nk_hex_decode(const char *text, size_t size, uint8_t *out)
{
    return sodium_hex2bin(out, size, text, strnlen(text, 2 * size), NULL, NULL, NULL) == 0 &&
           strnlen(text, 2 * size) == 2 * size;
}
