#include "services/shardhost/engine/raftlog/spans.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"

void raftlog_spans_deinit(struct raftlog_spans *spans)
{
    nk_free(spans->items);
    *spans = (struct raftlog_spans){0};
}

static uint64_t last_of(const struct raftlog_spans *spans)
{
    return spans->count > 0 ? spans->items[spans->count - 1].last : spans->before.index;
}

/* Removes the entries after `last`. */
static void truncate_spans(struct raftlog_spans *spans, uint64_t last)
{
    uint64_t end = last_of(spans);
    while (spans->count > 0 && end > last) {
        spans->count--;
        end = last_of(spans);

        /* The span straddles `last`, so keep its first part. */
        if (end < last) {
            spans->items[spans->count++].last = last;
            end = last;
        }
    }
}

void raftlog_spans_add(struct raftlog_spans *spans, uint64_t segment, struct raftlog_position entry)
{
    truncate_spans(spans, entry.index - 1);
    if (last_of(spans) != entry.index - 1) {
        /* The missing entries were replaced by a snapshot or were in a dropped segment. */
        spans->count = 0;
        spans->before = entry;
        return;
    }
    struct raftlog_span *newest = spans->count > 0 ? &spans->items[spans->count - 1] : NULL;
    if (newest == NULL || newest->segment != segment || newest->term != entry.term) {
        spans->items = nk_grow(spans->items, spans->count, &spans->capacity, sizeof *spans->items);
        newest = &spans->items[spans->count++];
        newest->segment = segment;
        newest->term = entry.term;
    }
    newest->last = entry.index;
}

void raftlog_spans_rebase(struct raftlog_spans *spans, struct raftlog_position base)
{
    if (base.index < spans->before.index) {
        /* This snapshot position has already been processed. Later STATE records merely repeat
         * it. */
        return;
    }
    const struct raftlog_span *span = raftlog_spans_find(spans, base.index);
    uint64_t term = base.index == spans->before.index ? spans->before.term
                    : span != NULL                    ? span->term
                                                      : 0;
    if (term != base.term) {
        spans->count = 0;
        spans->before = base;
    }
}

void raftlog_spans_trim(struct raftlog_spans *spans, uint64_t oldest)
{
    size_t dropped = 0;
    while (dropped < spans->count && spans->items[dropped].segment < oldest) {
        dropped++;
    }
    if (dropped > 0) {
        const struct raftlog_span *last = &spans->items[dropped - 1];
        spans->before = (struct raftlog_position){last->last, last->term};
        spans->count -= dropped;
        memmove(spans->items, spans->items + dropped, spans->count * sizeof *spans->items);
    }
}

const struct raftlog_span *raftlog_spans_find(const struct raftlog_spans *spans, uint64_t index)
{
    if (index <= spans->before.index || index > last_of(spans)) {
        return NULL;
    }
    size_t low = 0;
    size_t high = spans->count - 1;
    while (low < high) {
        size_t middle = low + (high - low) / 2;
        if (spans->items[middle].last < index) {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    return &spans->items[low];
}
