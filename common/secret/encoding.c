#include "common/secret/secret.h"

#include <sodium.h>
#include <string.h>

static void encode_base64(struct nk_bytes bytes, int variant, struct nk_buf *out)
{
    if (bytes.size == 0) {
        return;
    }
    size_t capacity = sodium_base64_encoded_len(bytes.size, variant);
    nk_buf_reserve(out, capacity);
    (void)sodium_bin2base64((char *)out->data + out->size, capacity, bytes.data, bytes.size,
                            variant);
    out->size += capacity - 1;
}

static bool decode_base64(struct nk_bytes text, int variant, struct nk_buf *out)
{
    if (text.size == 0) {
        return true;
    }
    size_t size = 0;
    nk_buf_reserve(out, text.size);
    if (sodium_base642bin(out->data + out->size, text.size, (const char *)text.data, text.size,
                          NULL, &size, NULL, variant) != 0) {
        return false;
    }
    out->size += size;
    return true;
}

void nk_base64_encode(struct nk_bytes bytes, struct nk_buf *out)
{
    encode_base64(bytes, sodium_base64_VARIANT_ORIGINAL, out);
}

bool nk_base64_decode(const char *text, struct nk_buf *out)
{
    return decode_base64(nk_bytes_of_string(text), sodium_base64_VARIANT_ORIGINAL, out);
}

void nk_base64url_encode(struct nk_bytes bytes, struct nk_buf *out)
{
    encode_base64(bytes, sodium_base64_VARIANT_URLSAFE_NO_PADDING, out);
}

bool nk_base64url_decode(struct nk_bytes text, struct nk_buf *out)
{
    return decode_base64(text, sodium_base64_VARIANT_URLSAFE_NO_PADDING, out);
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
