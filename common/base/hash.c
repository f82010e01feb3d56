#include "common/base/hash.h"

#define XXH_INLINE_ALL
#include <xxhash.h>

#include "common/base/assert.h"

uint64_t nk_xxh64(struct nk_bytes bytes, uint64_t seed)
{
    NK_INVARIANT(bytes.data != NULL || bytes.size == 0);
    return XXH64(bytes.data, bytes.size, seed);
}

/* The paper uses floating-point division, but the NoriKV protocol specifies the integer form j = (b
 * + 1) * 2^31 / ((key >> 33) + 1). The product cannot overflow because b + 1 fits in 32 bits. */
uint32_t nk_jump_hash(uint64_t key, uint32_t bucket_count)
{
    NK_ASSERT(bucket_count > 0);
    uint64_t bucket = 0;
    uint64_t jump = 0;
    while (jump < bucket_count) {
        bucket = jump;
        key = key * UINT64_C(2862933555777941757) + 1;
        jump = ((bucket + 1) << 31) / ((key >> 33) + 1);
    }
    return (uint32_t)bucket;
}

struct nk_bytes nk_routing_key(struct nk_bytes key)
{
    const uint8_t *open = key.size > 0 ? memchr(key.data, '{', key.size) : NULL;
    if (open == NULL) {
        return key;
    }
    const uint8_t *tag = open + 1;
    const uint8_t *close = memchr(tag, '}', key.size - (size_t)(tag - key.data));
    return close != NULL && close > tag ? nk_bytes_of(tag, (size_t)(close - tag)) : key;
}

bool nk_routing_key_of_range(struct nk_key_range range, struct nk_bytes *out_routing_key)
{
    if (range.end.size == 0 || range.start.size > NK_KEY_BYTES_MAX) {
        return false;
    }
    /* Build the largest range that starts with `range.start` and has only one routing key. */
    struct nk_bytes routing_key = nk_routing_key(range.start);
    struct nk_key_bound storage;
    struct nk_key_range largest;
    if (routing_key.size < range.start.size) {
        size_t through_tag = (size_t)(routing_key.data - range.start.data) + routing_key.size + 1;
        largest = nk_key_range_of_prefix(nk_bytes_of(range.start.data, through_tag), &storage);
    } else {
        largest = nk_key_range_of_key(range.start, &storage);
    }
    if (nk_bytes_compare(range.end, largest.end) > 0) {
        return false;
    }
    *out_routing_key = routing_key;
    return true;
}

uint32_t nk_shard_of_key(struct nk_bytes routing_key, uint32_t total_shards)
{
    return nk_jump_hash(nk_xxh64(routing_key, 0), total_shards);
}
