/* Runs the input as a sequence of operations against one database (see
 * tests/unit/shardhost/engine/lsm/history.h). The first byte selects the options. Each following
 * pair of bytes selects an operation and its random seed. */

#include <string.h>

#include "common/base/codec.h"
#include "tests/unit/shardhost/engine/lsm/history.h"

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);

#define STEPS_MAX 2000

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    static struct history history;
    struct nk_reader input = nk_reader_of(nk_bytes_of(data, size));
    if (size == 0) {
        return 0;
    }
    memset(&history, 0, sizeof history);
    history_begin(&history, nk_read_u8(&input));
    for (size_t steps = 0; steps < STEPS_MAX && nk_reader_remaining(&input) >= 2; steps++) {
        uint64_t choice = (uint64_t)nk_read_u8(&input) * HISTORY_CHOICES / 256;
        nk_prng_init(&history.prng, nk_read_u8(&input));
        history_step(&history, choice);
    }
    history_end(&history);
    return 0;
}
