#include "common/base/utf8.h"

#include <unistr.h>

size_t nk_utf8_decode(struct nk_bytes bytes, uint32_t *out_code_point)
{
    int size = bytes.size > 0 ? u8_mbtoucr(out_code_point, bytes.data, bytes.size) : 0;
    return size > 0 ? (size_t)size : 0;
}

/* No multibyte character contains an ASCII byte, so the runs between ASCII bytes can be checked
 * separately. Skipping ASCII text here is almost twice as fast as passing it to u8_check. */
bool nk_utf8_valid(struct nk_bytes bytes)
{
    for (size_t at = 0; at < bytes.size; at++) {
        if (bytes.data[at] < 0x80) {
            continue;
        }
        size_t start = at;
        while (at < bytes.size && bytes.data[at] >= 0x80) {
            at++;
        }
        if (u8_check(bytes.data + start, at - start) != nullptr) {
            return false;
        }
    }
    return true;
}

void nk_utf8_sanitize(char *text)
{
    for (const char *end = text + strlen(text); text < end;) {
        uint32_t code_point;
        size_t size = nk_utf8_decode(nk_bytes_of(text, (size_t)(end - text)), &code_point);
        if (size == 0 || code_point < 0x20 || code_point == 0x7F) {
            *text = '?';
            size = 1;
        }
        text += size;
    }
}
