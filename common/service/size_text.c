#include "common/service/size_text.h"

#include <stdio.h>

const char *nk_size_text(uint64_t bytes, char out[NK_SIZE_TEXT_BYTES])
{
    static const char *const units[] = {"B", "KiB", "MiB", "GiB", "TiB"};
    size_t unit = 0;
    double value = (double)bytes;
    for (; value >= 1024 && unit + 1 < sizeof units / sizeof *units; unit++) {
        value /= 1024;
    }
    (void)snprintf(out, NK_SIZE_TEXT_BYTES, "%.*f %s", unit > 0, value, units[unit]);
    return out;
}
