#include "services/admin/ctl/base64.h"

static const char digits[] = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";

void base64_encode(struct nk_bytes bytes, struct nk_buf *out)
{
    for (size_t i = 0; i < bytes.size; i += 3) {
        size_t count = bytes.size - i < 3 ? bytes.size - i : 3;
        uint32_t group = 0;
        for (size_t k = 0; k < 3; k++) {
            group = group << 8 | (k < count ? bytes.data[i + k] : 0);
        }
        for (size_t k = 0; k < 4; k++) {
            nk_buf_append_u8(out, k <= count ? (uint8_t)digits[group >> (18 - 6 * k) & 63] : '=');
        }
    }
}

bool base64_decode(const char *text, struct nk_buf *out)
{
    size_t size = strlen(text);
    if (size % 4 != 0) {
        return false;
    }
    size_t padding = size == 0 || text[size - 1] != '=' ? 0 : text[size - 2] != '=' ? 1 : 2;
    for (size_t i = 0; i < size; i += 4) {
        size_t count = i + 4 < size ? 4 : 4 - padding;
        uint32_t group = 0;
        for (size_t k = 0; k < 4; k++) {
            const char *digit = k < count ? strchr(digits, text[i + k]) : digits;
            if (digit == NULL) {
                return false;
            }
            group = group << 6 | (uint32_t)(digit - digits);
        }
        for (size_t k = 0; k + 1 < count; k++) {
            nk_buf_append_u8(out, (uint8_t)(group >> (16 - 8 * k)));
        }
    }
    return true;
}
