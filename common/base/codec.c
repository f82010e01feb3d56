#include "common/base/codec.h"

uint64_t nk_read_varint(struct nk_reader *reader)
{
    uint64_t value = 0;
    for (unsigned shift = 0; shift < 64; shift += 7) {
        struct nk_bytes byte = nk_read_bytes(reader, 1);
        if (byte.size != 1) {
            return 0;
        }
        uint64_t bits = byte.data[0] & 0x7f;
        if ((shift == 63 && bits > 1) || (shift > 0 && byte.data[0] == 0)) {
            /* The value overflows, or a trailing zero byte makes the encoding non-canonical. */
            break;
        }
        value |= bits << shift;
        if ((byte.data[0] & 0x80) == 0) {
            return value;
        }
    }
    reader->failed = true;
    return 0;
}
