/* Fuzzes SSTable Bloom filters (see "Filter" in services/shardhost/engine/lsm/FORMAT.md).
 *
 * If the first byte is even, the rest is a hash followed by a raw filter. The reader must stay
 * within its bounds, and a malformed filter must match every hash. If the first byte is odd, the
 * rest is the number of bits per key followed by hashes. The built filter must have a valid size,
 * match all those hashes and preserve the previous contents of the output buffer. */

#include "common/base/assert.h"
#include "common/base/codec.h"
#include "services/shardhost/engine/lsm/filter.h"

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);

static void fuzz_bytes(struct nk_reader *input)
{
    uint64_t hash = nk_read_u64(input);
    struct nk_bytes filter = nk_bytes_of(input->next, nk_reader_remaining(input));
    bool matches = lsm_filter_may_contain(filter, hash);
    bool valid_size =
        filter.size > LSM_FILTER_LINE_BYTES && filter.size % LSM_FILTER_LINE_BYTES == 1;
    bool has_probes = valid_size && filter.data[filter.size - 1] > 0;
    if (!has_probes) {
        NK_ASSERT(matches);
    }
}

static void fuzz_hashes(struct nk_reader *input)
{
    uint32_t bits_per_key = 1 + nk_read_u16(input);
    uint64_t hashes[512];
    size_t count = 0;
    while (nk_reader_remaining(input) >= 8 && count < sizeof hashes / sizeof hashes[0]) {
        hashes[count++] = nk_read_u64(input);
    }
    if (count == 0) {
        return;
    }
    struct nk_buf out = {0};
    nk_buf_append_string(&out, "before");
    lsm_filter_build(hashes, count, bits_per_key, &out);
    NK_ASSERT(nk_bytes_starts_with(nk_buf_bytes(&out), nk_bytes_of_string("before")));
    struct nk_bytes filter = nk_bytes_of(out.data + 6, out.size - 6);
    NK_ASSERT(filter.size > LSM_FILTER_LINE_BYTES);
    NK_ASSERT(filter.size % LSM_FILTER_LINE_BYTES == 1);
    NK_ASSERT(filter.data[filter.size - 1] >= 1);
    NK_ASSERT(filter.data[filter.size - 1] <= LSM_FILTER_PROBES_MAX);
    for (size_t i = 0; i < count; i++) {
        NK_ASSERT(lsm_filter_may_contain(filter, hashes[i]));
    }
    nk_buf_deinit(&out);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    struct nk_reader input = nk_reader_of(nk_bytes_of(data, size));
    bool build = nk_read_u8(&input) % 2 != 0;
    if (input.failed) {
        return 0;
    }
    if (build) {
        fuzz_hashes(&input);
    } else {
        fuzz_bytes(&input);
    }
    return 0;
}
