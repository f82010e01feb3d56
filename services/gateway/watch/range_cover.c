#include "services/gateway/watch/range_cover.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"

static struct nk_bytes copy_bound(struct nk_bytes bound)
{
    if (bound.size == 0) {
        return nk_bytes_of(NULL, 0);
    }
    return nk_bytes_of(memcpy(nk_alloc(bound.size), bound.data, bound.size), bound.size);
}

static void free_bounds(struct nk_key_range range)
{
    nk_free((void *)(uintptr_t)range.start.data);
    nk_free((void *)(uintptr_t)range.end.data);
}

/* Replaces the ranges at the positions [first, limit) with a copy of `range`, which may borrow
 * their bounds. */
static void replace_ranges(struct range_cover *cover, size_t first, size_t limit,
                           struct nk_key_range range)
{
    struct nk_key_range copy = {copy_bound(range.start), copy_bound(range.end)};
    for (size_t i = first; i < limit; i++) {
        free_bounds(cover->ranges[i]);
    }
    memmove(&cover->ranges[first + 1], &cover->ranges[limit],
            (cover->count - limit) * sizeof cover->ranges[0]);
    cover->ranges[first] = copy;
    cover->count = cover->count + 1 - (limit - first);
}

/* Returns whether there is a gap between the end of `lower` and the start of `upper`. */
static bool is_separated(struct nk_key_range lower, struct nk_key_range upper)
{
    return lower.end.size != 0 && nk_bytes_compare(lower.end, upper.start) < 0;
}

static size_t common_prefix_size(struct nk_bytes a, struct nk_bytes b)
{
    size_t size = 0;
    while (size < a.size && size < b.size && a.data[size] == b.data[size]) {
        size++;
    }
    return size;
}

/* Closes the gap whose bounds have the longest common prefix. The keys in such a gap probably
 * belong to the same application as the watched keys on both sides. */
static void join_closest_ranges(struct range_cover *cover)
{
    size_t closest = 0;
    size_t longest = 0;
    for (size_t i = 0; i + 1 < cover->count; i++) {
        size_t size = common_prefix_size(cover->ranges[i].end, cover->ranges[i + 1].start);
        if (size > longest) {
            closest = i;
            longest = size;
        }
    }
    struct nk_key_range joined = {cover->ranges[closest].start, cover->ranges[closest + 1].end};
    replace_ranges(cover, closest, closest + 2, joined);
}

void range_cover_add(struct range_cover *cover, struct nk_key_range range)
{
    NK_ASSERT(!nk_key_range_is_empty(range));

    /* Find the ranges that overlap or adjoin the new range, and extend it to include them. */
    size_t first = 0;
    while (first < cover->count && is_separated(cover->ranges[first], range)) {
        first++;
    }
    size_t limit = first;
    while (limit < cover->count && !is_separated(range, cover->ranges[limit])) {
        limit++;
    }
    if (first < limit) {
        if (nk_bytes_compare(cover->ranges[first].start, range.start) < 0) {
            range.start = cover->ranges[first].start;
        }
        if (range.end.size != 0 && nk_key_range_ends_after(cover->ranges[limit - 1], range.end)) {
            range.end = cover->ranges[limit - 1].end;
        }
    }
    replace_ranges(cover, first, limit, range);
    if (cover->count > NK_WATCH_RANGES_MAX) {
        join_closest_ranges(cover);
    }
}

void range_cover_clear(struct range_cover *cover)
{
    for (size_t i = 0; i < cover->count; i++) {
        free_bounds(cover->ranges[i]);
    }
    cover->count = 0;
}
