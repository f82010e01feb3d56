#include "common/base/crc32c.h"

#include <isa-l/crc.h>

#include "common/base/units.h"

uint32_t nk_crc32c_extend(uint32_t crc, struct nk_bytes bytes)
{
    /* ISA-L takes the size as an int, and leaves the initial and final inversions to the caller. */
    for (size_t at = 0; at < bytes.size; at += NK_GIB) {
        int size = (int)nk_min_size(bytes.size - at, NK_GIB);
        crc = ~crc32_iscsi((uint8_t *)bytes.data + at, size, ~crc);
    }
    return crc;
}
