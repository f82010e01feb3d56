#include "counts.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/limits.h"

/* The number of counts for each keyspace. A listing in progress needs two, and a prefix that is
 * counted periodically needs one. */
#define COUNTS_MAX ((size_t)64)

struct cached_count {
    struct keyspace_count count;
    struct nk_buf end;

    /* Set if the count starts at the next page of a listing, which then replaces it. */
    bool is_rest;
};

/* The most recent count is the last one. */
struct cached_counts {
    struct cached_count items[COUNTS_MAX];
    size_t count;
};

void keyspace_counting_deinit(struct keyspace_counting *counting)
{
    nk_buf_deinit(&counting->known.start);
    nk_buf_deinit(&counting->rest.start);
}

static void remove_count(struct cached_counts *counts, size_t at)
{
    nk_buf_deinit(&counts->items[at].count.start);
    nk_buf_deinit(&counts->items[at].end);
    counts->count--;
    memmove(&counts->items[at], &counts->items[at + 1],
            (counts->count - at) * sizeof *counts->items);
}

static void free_counts(struct cached_counts *counts)
{
    while (counts != NULL && counts->count > 0) {
        remove_count(counts, counts->count - 1);
    }
    nk_free(counts);
}

void keyspace_counts_deinit(struct nk_map *cache)
{
    const struct nk_map_entry *entry;
    for (size_t position = 0; (entry = nk_map_next(cache, &position)) != NULL;) {
        free_counts(entry->value);
    }
    nk_map_deinit(cache);
}

void keyspace_counts_forget(struct nk_map *cache, struct nk_bytes name)
{
    free_counts(nk_map_remove(cache, name));
}

static struct nk_bytes start_of(const struct cached_count *item)
{
    return nk_buf_bytes(&item->count.start);
}

/* Returns whether a count covers the end of `range`, and no keys outside of it. */
static bool is_suffix_of(const struct cached_count *item, const Etcdserverpb__RangeRequest *range)
{
    return nk_bytes_equal(nk_buf_bytes(&item->end), nk_bytes_of_binary(range->range_end)) &&
           nk_bytes_compare(start_of(item), nk_bytes_of_binary(range->key)) >= 0;
}

static void copy_count(struct keyspace_count *out, const struct keyspace_count *count,
                       struct nk_bytes start)
{
    *out = (struct keyspace_count){
        .id = count->id, .revision = count->revision, .count = count->count};
    nk_buf_append(&out->start, start);
}

void keyspace_counts_recall(const struct nk_map *cache, struct nk_bytes name,
                            const Etcdserverpb__RangeRequest *range,
                            struct keyspace_counting *counting)
{
    NK_ASSERT(counting->known.id == 0);
    const struct cached_counts *counts = nk_map_get(cache, name);
    const struct cached_count *best = NULL;
    for (size_t i = 0; counts != NULL && i < counts->count; i++) {
        const struct cached_count *item = &counts->items[i];
        if (is_suffix_of(item, range) &&
            (best == NULL || nk_bytes_compare(start_of(item), start_of(best)) <= 0)) {
            best = item;
        }
    }
    if (best != NULL) {
        copy_count(&counting->known, &best->count, start_of(best));
    }
}

/* Removes the counts of one kind that start in `range` up to the key `last`. Returns whether there
 * were any. */
static bool remove_passed_counts(struct cached_counts *counts,
                                 const Etcdserverpb__RangeRequest *range, struct nk_bytes last,
                                 bool is_rest)
{
    size_t count = counts->count;
    for (size_t i = count; i-- > 0;) {
        const struct cached_count *item = &counts->items[i];
        if (item->is_rest == is_rest && is_suffix_of(item, range) &&
            nk_bytes_compare(start_of(item), last) <= 0) {
            remove_count(counts, i);
        }
    }
    return counts->count < count;
}

static void add_count(struct cached_counts *counts, const Etcdserverpb__RangeRequest *range,
                      const struct keyspace_count *count, struct nk_bytes start, bool is_rest)
{
    if (counts->count == COUNTS_MAX) {
        remove_count(counts, 0);
    }
    struct cached_count *item = &counts->items[counts->count++];
    *item = (struct cached_count){.is_rest = is_rest};
    copy_count(&item->count, count, start);
    nk_buf_append(&item->end, nk_bytes_of_binary(range->range_end));
}

void keyspace_counts_remember(struct nk_map *cache, struct nk_bytes name,
                              const Etcdserverpb__RangeRequest *range,
                              const struct keyspace_counting *counting, int64_t count_min)
{
    const struct keyspace_count *whole = &counting->whole;
    if (whole->id == 0 || whole->count < count_min ||
        nk_max_size(range->key.len, range->range_end.len) > NK_KEYSPACE_KEY_BYTES_MAX + 1) {
        return;
    }
    struct cached_counts *counts = nk_map_get(cache, name);
    if (counts == NULL) {
        counts = nk_alloc_zero(1, sizeof *counts);
        (void)nk_map_put(cache, name, counts);
    }
    for (size_t i = counts->count; i-- > 0;) {
        const struct keyspace_count *count = &counts->items[i].count;
        if (count->id != whole->id || count->revision < counting->oldest_revision) {
            remove_count(counts, i);
        }
    }

    /* Only the first page of a listing adds the count of its whole range, so that the later pages
     * do not evict other counts. */
    bool is_later_page = false;
    if (counting->rest.id != 0) {
        struct nk_bytes start = nk_buf_bytes(&counting->rest.start);
        is_later_page = remove_passed_counts(counts, range, start, true);
        add_count(counts, range, &counting->rest, start, true);
    }
    struct nk_bytes start = nk_bytes_of_binary(range->key);
    if (remove_passed_counts(counts, range, start, false) || !is_later_page) {
        add_count(counts, range, whole, start, false);
    }
}
