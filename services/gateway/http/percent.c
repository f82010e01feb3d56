#include "services/gateway/http/percent.h"

#include "common/secret/secret.h"

bool http_percent_decode(struct nk_bytes text, uint8_t *out, size_t capacity, size_t *out_size)
{
    size_t size = 0;
    for (size_t i = 0; i < text.size; i++) {
        uint8_t byte = text.data[i];
        if (byte == '%') {
            if (text.size - i <= 2 || !nk_hex_decode((const char *)text.data + i + 1, 1, &byte)) {
                return false;
            }
            i += 2;
        }
        if (size < capacity) {
            out[size] = byte;
        }
        size++;
    }
    *out_size = size;
    return true;
}
