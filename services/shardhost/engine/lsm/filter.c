#include "services/shardhost/engine/lsm/filter.h"

#include "common/base/assert.h"
#include "common/base/hash.h"
#include "common/base/units.h"
#include "common/base/warm.h"

/* Filters use their own seed because keys are assigned to shards by their hash with seed 0, so that
 * hash is not uniformly distributed within a table. */
#define HASH_SEED  UINT64_C(0x6C736D66696C7465)
#define LINE_BITS  (LSM_FILTER_LINE_BYTES * 8)
#define BITS_MAX   1000

/* The last byte of a partition stores the number of probes. */
#define TAIL_BYTES 1

uint64_t lsm_filter_hash(struct nk_bytes key)
{
    return nk_xxh64(key, HASH_SEED);
}

/* ---- Prefixes ---- */

size_t lsm_filter_find_prefixes(struct nk_bytes key, size_t out_sizes[LSM_FILTER_PREFIXES_MAX])
{
    size_t count = 0;
    for (size_t i = 0; i < key.size && count < LSM_FILTER_PREFIXES_MAX; i++) {
        if (key.data[i] == '/' || key.data[i] == ':') {
            out_sizes[count++] = i + 1;
        }
    }
    return count;
}

struct nk_bytes lsm_filter_prefix_of_range(struct nk_key_range range)
{
    size_t shared = 0;
    size_t limit = nk_min_size(range.start.size, range.end.size);
    while (shared < limit && range.start.data[shared] == range.end.data[shared]) {
        shared++;
    }

    /* The upper bound is excluded, so all keys of ["a/b", "a0") start with "a/". */
    if (shared < limit && shared + 1 == range.end.size &&
        range.start.data[shared] + 1 == range.end.data[shared]) {
        shared++;
    }
    size_t sizes[LSM_FILTER_PREFIXES_MAX];
    size_t count = lsm_filter_find_prefixes(nk_bytes_of(range.start.data, shared), sizes);
    return nk_bytes_of(range.start.data, count > 0 ? sizes[count - 1] : 0);
}

/* ---- Bloom filters ---- */

/* Returns the number of probes. The optimum for a standard Bloom filter is bits_per_key * ln 2. */
static uint32_t probes_of(uint32_t bits_per_key)
{
    uint32_t probes = (uint32_t)(nk_min_u64(bits_per_key, BITS_MAX) * 69 / 100);
    return (uint32_t)nk_min_u64(nk_max_u64(probes, 1), LSM_FILTER_PROBES_MAX);
}

/* Maps the upper half of the hash to the offset of a line, using multiplication instead of
 * division. */
static size_t line_offset(uint64_t hash, size_t partition_bytes)
{
    uint64_t line_count = partition_bytes / LSM_FILTER_LINE_BYTES;
    return (size_t)(((hash >> 32) * line_count) >> 32) * LSM_FILTER_LINE_BYTES;
}

/* Advances the probe sequence, which is seeded with the lower half of the hash. Each probe uses the
 * top nine bits of the state. */
static uint32_t next_probe(uint32_t state)
{
    return state * UINT32_C(0x9E3779B1);
}

static struct lsm_filter_shape divide_lines(uint64_t line_count, uint64_t partition_count)
{
    uint64_t partition_lines = (line_count + partition_count - 1) / partition_count;
    return (struct lsm_filter_shape){
        .partition_count = (uint32_t)partition_count,
        .partition_bytes = (uint32_t)(partition_lines * LSM_FILTER_LINE_BYTES + TAIL_BYTES),
    };
}

struct lsm_filter_shape lsm_filter_shape_of(uint32_t line_count)
{
    uint64_t count = (line_count + LSM_FILTER_PARTITION_LINES - 1) / LSM_FILTER_PARTITION_LINES;
    return count > 0 ? divide_lines(line_count, count) : (struct lsm_filter_shape){0};
}

struct lsm_filter_shape lsm_filter_build(const uint64_t *hashes, size_t count,
                                         uint32_t bits_per_key, struct nk_buf *out)
{
    NK_ASSERT(bits_per_key > 0);
    uint64_t bits = nk_max_u64(count, 1) * nk_min_u64(bits_per_key, BITS_MAX);
    uint64_t line_count = (bits + LINE_BITS - 1) / LINE_BITS;
    NK_ASSERT(line_count < UINT32_MAX / LSM_FILTER_LINE_BYTES);
    struct lsm_filter_shape shape = lsm_filter_shape_of((uint32_t)line_count);
    uint32_t probes = probes_of(bits_per_key);
    size_t size = shape.partition_bytes;
    uint8_t *filter = nk_buf_extend(out, shape.partition_count * size);
    memset(filter, 0, shape.partition_count * size);
    for (size_t i = 1; i <= shape.partition_count; i++) {
        filter[i * size - TAIL_BYTES] = (uint8_t)probes;
    }
    for (size_t i = 0; i < count; i++) {
        uint64_t hash = hashes[i];
        uint8_t *partition = filter + lsm_filter_select_partition(shape, &hash) * size;
        uint8_t *line = partition + line_offset(hash, size);
        uint32_t state = (uint32_t)hash;
        for (uint32_t probe = 0; probe < probes; probe++) {
            state = next_probe(state);
            uint32_t bit = state >> 23;
            line[bit >> 3] |= (uint8_t)(1u << (bit & 7));
        }
    }
    return shape;
}

static bool has_valid_size(struct nk_bytes partition)
{
    return partition.size > LSM_FILTER_LINE_BYTES &&
           partition.size % LSM_FILTER_LINE_BYTES == TAIL_BYTES;
}

void lsm_filter_warm(struct nk_bytes partition, uint64_t hash)
{
    if (has_valid_size(partition)) {
        nk_warm(partition.data + line_offset(hash, partition.size), LSM_FILTER_LINE_BYTES);
        nk_warm(partition.data + partition.size - TAIL_BYTES, TAIL_BYTES);
    }
}

bool lsm_filter_may_contain(struct nk_bytes partition, uint64_t hash)
{
    if (!has_valid_size(partition)) {
        return true;
    }
    uint32_t probes = partition.data[partition.size - TAIL_BYTES];
    if (probes > LSM_FILTER_PROBES_MAX) {
        return true;
    }
    const uint8_t *line = partition.data + line_offset(hash, partition.size);
    uint32_t state = (uint32_t)hash;
    for (uint32_t probe = 0; probe < probes; probe++) {
        state = next_probe(state);
        uint32_t bit = state >> 23;
        if ((line[bit >> 3] & (1u << (bit & 7))) == 0) {
            return false;
        }
    }
    return true;
}
