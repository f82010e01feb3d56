#include "common/service/shard_list.h"

#include <string.h>

#include "common/base/alloc.h"
#include "common/base/limits.h"
#include "common/base/text.h"

/* The maximum number of IDs and ranges in a summary. */
#define SUMMARY_ITEMS_MAX ((size_t)10)

/* Parses the ID at *cursor, and advances *cursor past it. */
static bool parse_shard_id(const char **cursor, uint64_t *out_id)
{
    struct nk_bytes digits = nk_bytes_of(*cursor, strspn(*cursor, "0123456789"));
    *cursor += digits.size;
    return nk_text_parse_u64(digits, out_id) && *out_id < NK_SHARDS_MAX;
}

/* Sets listed[id] for every ID in the list. Returns false if the list is invalid. */
static bool mark_listed_shards(const char *text, bool *listed)
{
    for (;; text++) {
        uint64_t first;
        if (!parse_shard_id(&text, &first)) {
            return false;
        }
        uint64_t last = first;
        if (*text == '-') {
            text++;
            if (!parse_shard_id(&text, &last) || last < first) {
                return false;
            }
        }
        for (uint64_t id = first; id <= last; id++) {
            listed[id] = true;
        }
        if (*text != ',') {
            return *text == '\0';
        }
    }
}

bool nk_shard_list_parse(const char *text, struct nk_arena *arena, uint32_t **out_shards,
                         size_t *out_count)
{
    bool *listed = nk_alloc_zero(NK_SHARDS_MAX, sizeof *listed);
    bool valid = mark_listed_shards(text, listed);
    if (valid) {
        uint32_t *shards = nk_arena_alloc(arena, NK_SHARDS_MAX * sizeof *shards);
        size_t count = 0;
        for (uint32_t id = 0; id < NK_SHARDS_MAX; id++) {
            if (listed[id]) {
                shards[count++] = id;
            }
        }
        *out_shards = shards;
        *out_count = count;
    }
    nk_free(listed);
    return valid;
}

static void format_items(struct nk_buf *out, const uint32_t *shards, size_t count, size_t items_max)
{
    size_t first = 0;
    for (size_t items = 0; first < count && items < items_max; items++) {
        size_t last = first;
        while (last + 1 < count && shards[last + 1] == shards[last] + 1) {
            last++;
        }
        nk_buf_printf(out, "%s%" PRIu32, first > 0 ? "," : "", shards[first]);
        if (last > first) {
            nk_buf_printf(out, "-%" PRIu32, shards[last]);
        }
        first = last + 1;
    }
    if (first < count) {
        nk_buf_printf(out, " and %zu more", count - first);
    }
    nk_buf_reserve(out, 1);
    out->data[out->size] = '\0';
}

void nk_shard_list_format(struct nk_buf *out, const uint32_t *shards, size_t count)
{
    format_items(out, shards, count, SIZE_MAX);
}

void nk_shard_list_summarize(struct nk_buf *out, const uint32_t *shards, size_t count)
{
    format_items(out, shards, count, SUMMARY_ITEMS_MAX);
}
