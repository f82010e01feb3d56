#include "services/shardhost/engine/lsm/empty_ranges.h"

#include "common/base/assert.h"
#include "common/base/codec.h"

#define HEADER_BYTES ((size_t)4)

static size_t packed_size(struct nk_key_range range)
{
    return HEADER_BYTES + range.start.size + range.end.size;
}

static struct nk_key_range range_at(const uint8_t *packed)
{
    struct nk_bytes start = nk_bytes_of(packed + HEADER_BYTES, nk_get_u16(packed));
    return (struct nk_key_range){start,
                                 nk_bytes_of(start.data + start.size, nk_get_u16(packed + 2))};
}

/* Packs a range at `out`, and returns its size. */
static size_t pack_range(struct nk_key_range range, uint8_t *out)
{
    nk_put_u16(out, (uint16_t)range.start.size);
    nk_put_u16(out + 2, (uint16_t)range.end.size);
    if (range.start.size > 0) {
        memcpy(out + HEADER_BYTES, range.start.data, range.start.size);
    }
    memcpy(out + HEADER_BYTES + range.start.size, range.end.data, range.end.size);
    return packed_size(range);
}

static bool ranges_touch(struct nk_key_range a, struct nk_key_range b)
{
    return nk_bytes_compare(a.start, b.end) <= 0 && nk_bytes_compare(b.start, a.end) <= 0;
}

/* Removes the ranges that overlap or touch `range`, and appends `range` as the newest one unless it
 * is empty or too large. The keys of `range` may point into the cache. */
static void replace_ranges(struct lsm_empty_ranges *ranges, struct nk_key_range range)
{
    uint8_t result[2 * LSM_EMPTY_RANGES_BYTES_MAX];
    size_t size = 0;
    for (size_t at = 0; at < ranges->packed.size;) {
        struct nk_key_range other = range_at(ranges->packed.data + at);
        at += packed_size(other);
        if (!ranges_touch(range, other)) {
            size += pack_range(other, result + size);
        }
    }
    if (!nk_key_range_is_empty(range) && packed_size(range) <= LSM_EMPTY_RANGES_BYTES_MAX) {
        size += pack_range(range, result + size);
    }
    size_t first = 0;
    while (size - first > LSM_EMPTY_RANGES_BYTES_MAX) {
        first += packed_size(range_at(result + first));
    }
    nk_buf_clear(&ranges->packed);
    nk_buf_append(&ranges->packed, nk_bytes_of(result + first, size - first));
}

void lsm_empty_ranges_clear(struct lsm_empty_ranges *ranges)
{
    nk_buf_deinit(&ranges->packed);
}

void lsm_empty_ranges_add(struct lsm_empty_ranges *ranges, struct nk_key_range range)
{
    NK_ASSERT(range.end.size > 0);
    if (nk_key_range_is_empty(range)) {
        return;
    }
    for (size_t at = 0; at < ranges->packed.size;) {
        struct nk_key_range other = range_at(ranges->packed.data + at);
        at += packed_size(other);
        if (ranges_touch(range, other)) {
            range.start =
                nk_bytes_compare(other.start, range.start) < 0 ? other.start : range.start;
            range.end = nk_bytes_compare(other.end, range.end) > 0 ? other.end : range.end;
        }
    }
    replace_ranges(ranges, range);
}

void lsm_empty_ranges_remove_key(struct lsm_empty_ranges *ranges, struct nk_bytes key)
{
    for (size_t at = 0; at < ranges->packed.size;) {
        struct nk_key_range range = range_at(ranges->packed.data + at);
        at += packed_size(range);
        if (nk_bytes_compare(key, range.end) < 0 && nk_bytes_compare(key, range.start) >= 0) {
            replace_ranges(ranges, (struct nk_key_range){range.start, key});
            return;
        }
    }
}

/* Finds the range that covers the first or last keys of `range`, and moves it to the end of the
 * cache. Returns its packed size, or 0 if there is no such range. */
static size_t use_range_at_bound(struct lsm_empty_ranges *ranges, struct nk_key_range range,
                                 bool at_start)
{
    for (size_t at = 0; at < ranges->packed.size;) {
        struct nk_key_range empty = range_at(ranges->packed.data + at);
        size_t size = packed_size(empty);
        at += size;
        bool covers = at_start ? nk_key_range_contains(empty, range.start)
                               : nk_bytes_compare(empty.start, range.end) < 0 &&
                                     nk_bytes_compare(range.end, empty.end) <= 0;
        if (covers) {
            if (at < ranges->packed.size) {
                replace_ranges(ranges, empty);
            }
            return size;
        }
    }
    return 0;
}

bool lsm_empty_ranges_narrow(struct lsm_empty_ranges *ranges, struct nk_key_range *range)
{
    NK_ASSERT(range->end.size > 0);
    size_t tail_size = use_range_at_bound(ranges, *range, false);
    size_t head_size = use_range_at_bound(ranges, *range, true);
    if (head_size > 0) {
        range->start = range_at(ranges->packed.data + ranges->packed.size - head_size).end;
    }

    /* If the remaining range is not empty, the tail differs from the head and precedes it. */
    if (tail_size > 0 && !nk_key_range_is_empty(*range)) {
        range->end =
            range_at(ranges->packed.data + ranges->packed.size - head_size - tail_size).start;
    }
    return !nk_key_range_is_empty(*range);
}
