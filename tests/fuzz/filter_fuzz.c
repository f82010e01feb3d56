/* Fuzzes SSTable Bloom filters (see "Filters" in services/shardhost/engine/lsm/FORMAT.md).
 *
 * If the first byte is even, the rest is a hash followed by a raw filter. The reader must stay
 * within its bounds, and a malformed filter must match every hash. The same bytes are also
 * interpreted as a range and a key. If the range contains the key, the prefix that a scan looks up
 * must be one of those that the key adds to a filter.
 *
 * If the first byte is odd, the rest is the number of bits per key followed by hashes. The built
 * filter must have a valid size, match all those hashes and preserve the previous contents of the
 * output buffer, with and without partitions. */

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

static void fuzz_range(struct nk_reader *input)
{
    struct nk_key_range range;
    range.start = nk_read_bytes(input, nk_read_u8(input) % 32);
    range.end = nk_read_bytes(input, nk_read_u8(input) % 32);
    struct nk_bytes key = nk_read_bytes(input, nk_reader_remaining(input));
    if (input->failed) {
        return;
    }
    struct nk_bytes prefix = lsm_filter_prefix_of_range(range);
    if (prefix.size > 0 && nk_key_range_contains(range, key)) {
        size_t sizes[LSM_FILTER_PREFIXES_MAX];
        bool is_added = false;
        for (size_t i = lsm_filter_find_prefixes(key, sizes); i-- > 0;) {
            is_added |= nk_bytes_equal(prefix, nk_bytes_of(key.data, sizes[i]));
        }
        NK_ASSERT(is_added);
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
    struct nk_buf out = {0};
    nk_buf_append_string(&out, "before");
    struct lsm_filter_shape shape = lsm_filter_build(hashes, count, bits_per_key, &out);
    NK_ASSERT(nk_bytes_starts_with(nk_buf_bytes(&out), nk_bytes_of_string("before")));
    size_t size = shape.partition_bytes;
    NK_ASSERT(out.size == 6 + shape.partition_count * size);
    NK_ASSERT(size > LSM_FILTER_LINE_BYTES);
    NK_ASSERT(size % LSM_FILTER_LINE_BYTES == 1);
    for (size_t i = 0; i < count; i++) {
        uint64_t hash = hashes[i];
        const uint8_t *partition = out.data + 6 + lsm_filter_select_partition(shape, &hash) * size;
        NK_ASSERT(partition[size - 1] >= 1);
        NK_ASSERT(partition[size - 1] <= LSM_FILTER_PROBES_MAX);
        NK_ASSERT(lsm_filter_may_contain(nk_bytes_of(partition, size), hash));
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
    struct nk_reader copy = input;
    if (build) {
        fuzz_hashes(&input);
    } else {
        fuzz_bytes(&input);
        fuzz_range(&copy);
    }
    return 0;
}
