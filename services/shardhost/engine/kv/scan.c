/* Each shard has a cursor at its next record, and the cursors form a binary heap whose top has the
 * next key of the page. A key belongs to exactly one shard, so the cursors never have equal keys.
 *
 * An open iterator holds one block of each sorted run, and a block is as large as its largest
 * value. To bound the memory, a cursor can be parked: it then retains only its key. */

#include "proto/binary.h"
#include "services/shardhost/engine/kv/kv.h"

#include "common/base/alloc.h"
#include "common/base/injected_bug.h"
#include "proto/frame.h"
#include "proto/norikv/v1/kv.pb-c.h"

#include "expire.h"
#include "state.h"

#define BYTES_PER_WORK_UNIT ((size_t)(2 * NK_KIB))

struct cursor {
    struct kv_scan_source *source;

    /* NULL if the cursor is parked or closed. */
    struct lsm_iter *iter;
    size_t iter_bytes;

    /* The current record. `key` includes the key space. Only `key` is valid while the cursor is
     * parked. */
    struct nk_bytes key;
    struct lsm_entry entry;
    struct nk_bytes value;

    /* The key of a parked cursor followed by a zero byte, which is the key's successor. */
    struct nk_buf parked;
};

struct kv_scan {
    /* The range is replaced by `start` and `limit`, which include the key space. */
    struct kv_scan_options options;
    struct nk_buf start;
    struct nk_buf limit;

    /* One cursor for each source. The first `opened_count` cursors have been positioned. */
    struct cursor *cursors;
    size_t cursor_count;
    size_t opened_count;

    /* The cursors that have not reached the end of the range. */
    struct cursor **heap;
    size_t heap_count;

    /* The sum of `iter_bytes` over all cursors. */
    size_t iterator_bytes;

    /* The work done so far, and the part of it that was spent on the initial seeks. */
    size_t work;
    size_t initial_work;

    struct nk_buf items;
    size_t item_count;
    size_t record_count;

    /* Empty until the page has reached a limit. */
    struct nk_buf last_key;
};

/* ---- Cursors ---- */

static void close_iterator(struct kv_scan *scan, struct cursor *cursor)
{
    lsm_iter_close(&cursor->iter);
    scan->iterator_bytes -= cursor->iter_bytes;
    cursor->iter_bytes = 0;
}

/* Moves a cursor to its next record. Returns NK_NOT_FOUND at the end of the range. */
static enum nk_err step_cursor(struct kv_scan *scan, struct cursor *cursor)
{
    enum nk_err err =
        scan->options.reverse
            ? lsm_iter_prev(cursor->iter, &cursor->key, &cursor->entry, &cursor->value)
            : lsm_iter_next(cursor->iter, &cursor->key, &cursor->entry, &cursor->value);
    scan->iterator_bytes -= cursor->iter_bytes;
    cursor->iter_bytes = lsm_iter_memory_bytes(cursor->iter);
    scan->iterator_bytes += cursor->iter_bytes;
    cursor->source->failed = err != NK_OK && err != NK_NOT_FOUND;
    return err;
}

/* Opens a cursor's iterator at the first record of the range, or at the key at which the cursor was
 * parked. */
static enum nk_err open_iterator(struct kv_scan *scan, struct cursor *cursor)
{
    lsm_iter_open(cursor->source->reader.snapshot, nk_buf_bytes(&scan->start),
                  nk_buf_bytes(&scan->limit), &cursor->iter);
    if (cursor->parked.size > 0) {
        lsm_iter_seek(cursor->iter,
                      scan->options.reverse ? nk_buf_bytes(&cursor->parked) : cursor->key);
    } else if (scan->options.reverse) {
        lsm_iter_seek_end(cursor->iter);
    }
    enum nk_err err = step_cursor(scan, cursor);
    scan->work += 1 + cursor->iter_bytes / BYTES_PER_WORK_UNIT;
    return err;
}

static void park_if_over_budget(struct kv_scan *scan, struct cursor *cursor)
{
    if (scan->iterator_bytes > scan->options.iterator_bytes_max) {
        nk_buf_clear(&cursor->parked);
        nk_buf_append(&cursor->parked, cursor->key);
        nk_buf_append_u8(&cursor->parked, 0);
        cursor->key = nk_bytes_of(cursor->parked.data, cursor->key.size);
        close_iterator(scan, cursor);
    }
}

static void close_cursors(struct kv_scan *scan)
{
    for (size_t i = 0; i < scan->opened_count; i++) {
        close_iterator(scan, &scan->cursors[i]);
        nk_buf_deinit(&scan->cursors[i].parked);
    }
    scan->opened_count = 0;
}

/* ---- Heap ---- */

static bool comes_before(const struct kv_scan *scan, const struct cursor *a, const struct cursor *b)
{
    return (nk_bytes_compare(a->key, b->key) < 0) != scan->options.reverse;
}

static void push_cursor(struct kv_scan *scan, struct cursor *cursor)
{
    size_t at = scan->heap_count++;
    for (; at > 0 && comes_before(scan, cursor, scan->heap[(at - 1) / 2]); at = (at - 1) / 2) {
        scan->heap[at] = scan->heap[(at - 1) / 2];
    }
    scan->heap[at] = cursor;
}

/* Replaces the top of the heap with `cursor`, and restores the heap order. */
static void replace_top(struct kv_scan *scan, struct cursor *cursor)
{
    size_t at = 0;
    for (size_t child = 1; child < scan->heap_count; child = 2 * at + 1) {
        if (child + 1 < scan->heap_count &&
            comes_before(scan, scan->heap[child + 1], scan->heap[child])) {
            child++;
        }
        if (comes_before(scan, cursor, scan->heap[child])) {
            break;
        }
        scan->heap[at] = scan->heap[child];
        at = child;
    }
    scan->heap[at] = cursor;
}

/* ---- Merging ---- */

static struct nk_bytes user_key_of(const struct cursor *cursor)
{
    return nk_bytes_of(cursor->key.data + 1, cursor->key.size - 1);
}

/* Appends the cursor's record to the page. Protobuf merges concatenated messages, so each item is
 * packed as a separate ScanResponse. */
static void add_item(struct kv_scan *scan, const struct cursor *cursor)
{
    Norikv__V1__Version version = NORIKV__V1__VERSION__INIT;
    version.term = cursor->entry.sequence.term;
    version.index = cursor->entry.sequence.index;
    struct nk_bytes key = user_key_of(cursor);
    Norikv__V1__KeyValue item = NORIKV__V1__KEY_VALUE__INIT;
    item.key = nk_binary_of(key);
    item.version = &version;
    if (!scan->options.keys_only) {
        item.value = nk_binary_of(cursor->value);
    }
    if (cursor->entry.expire_at_ms != 0) {
        item.ttl_ms = cursor->entry.expire_at_ms - cursor->source->now_ms;
    }
    Norikv__V1__KeyValue *items[] = {&item};
    Norikv__V1__ScanResponse response = NORIKV__V1__SCAN_RESPONSE__INIT;
    response.items = items;
    response.n_items = 1;
    nk_pack(&response.base, &scan->items);
    scan->item_count++;
}

static enum nk_err open_next_cursor(struct kv_scan *scan)
{
    struct cursor *cursor = &scan->cursors[scan->opened_count++];
    enum nk_err err = open_iterator(scan, cursor);
    scan->initial_work = scan->work;
    if (err == NK_OK) {
        park_if_over_budget(scan, cursor);
        push_cursor(scan, cursor);
    } else if (err == NK_NOT_FOUND) {
        close_iterator(scan, cursor);
        err = NK_OK;
    }
    return err;
}

static bool has_reached_limit(const struct kv_scan *scan)
{
    return scan->item_count >= scan->options.items_max ||
           scan->items.size >= scan->options.bytes_max ||
           scan->work - scan->initial_work >= scan->options.work_max;
}

/* Consumes the record at the top of the heap. The cursor advances even after the last record of the
 * page, so that the caller learns whether the range has more records. */
static enum nk_err merge_next_record(struct kv_scan *scan)
{
    struct cursor *cursor = scan->heap[0];
    enum nk_err err = cursor->iter == NULL ? open_iterator(scan, cursor) : NK_OK;
    if (err != NK_OK) {
        return err;
    }
    if (kv_entry_is_live(&cursor->entry,
                         NK_BUG_INJECTED(scan_returns_expired_keys) ? 0 : cursor->source->now_ms)) {
        add_item(scan, cursor);
    } else if (kv_entry_is_live(&cursor->entry, cursor->source->reader.time_ms)) {
        cursor->source->omitted_live_key = true;
    }
    scan->record_count++;
    scan->work += 1 + (cursor->key.size + cursor->value.size) / BYTES_PER_WORK_UNIT;
    if (has_reached_limit(scan)) {
        nk_buf_append(&scan->last_key, user_key_of(cursor));
    }
    err = step_cursor(scan, cursor);
    if (err == NK_OK) {
        park_if_over_budget(scan, cursor);
        replace_top(scan, cursor);
    } else if (err == NK_NOT_FOUND) {
        close_iterator(scan, cursor);
        scan->heap_count--;
        replace_top(scan, scan->heap[scan->heap_count]);
        err = NK_OK;
    }
    return err;
}

static bool is_complete(const struct kv_scan *scan)
{
    return scan->opened_count == scan->cursor_count &&
           (scan->heap_count == 0 || scan->last_key.size > 0);
}

enum nk_err kv_scan_run(struct kv_scan *scan, size_t work)
{
    size_t end = scan->work + work;
    enum nk_err err = NK_OK;
    while (err == NK_OK && !is_complete(scan)) {
        if (scan->work >= end) {
            return NK_WOULD_BLOCK;
        }
        err = scan->opened_count < scan->cursor_count ? open_next_cursor(scan)
                                                      : merge_next_record(scan);
    }

    /* Close the iterators here, because kv_scan_close normally runs on the event loop thread. */
    close_cursors(scan);
    return err;
}

struct kv_scan_page kv_scan_page(const struct kv_scan *scan)
{
    return (struct kv_scan_page){
        .items = nk_buf_bytes(&scan->items),
        .last_key = scan->heap_count > 0 ? nk_buf_bytes(&scan->last_key) : (struct nk_bytes){0},
        .record_count = scan->record_count,
    };
}

/* ---- Open and close ---- */

void kv_scan_open(const struct kv_scan_options *options, struct kv_scan_source *sources,
                  size_t source_count, struct kv_scan **out_scan)
{
    struct kv_scan *scan = nk_alloc_zero(1, sizeof *scan);
    scan->options = *options;
    scan->options.range = (struct nk_key_range){0};
    nk_buf_append_u8(&scan->start, KV_SPACE_USER);
    nk_buf_append(&scan->start, options->range.start);
    nk_buf_append_u8(&scan->limit, options->range.end.size > 0 ? KV_SPACE_USER : KV_SPACE_USER + 1);
    nk_buf_append(&scan->limit, options->range.end);
    scan->cursors = nk_alloc_zero(source_count, sizeof *scan->cursors);
    scan->heap = nk_alloc_zero(source_count, sizeof *scan->heap);
    scan->cursor_count = source_count;
    for (size_t i = 0; i < source_count; i++) {
        scan->cursors[i].source = &sources[i];
    }
    *out_scan = scan;
}

void kv_scan_close(struct kv_scan **scan)
{
    if (*scan == NULL) {
        return;
    }
    close_cursors(*scan);
    nk_buf_deinit(&(*scan)->start);
    nk_buf_deinit(&(*scan)->limit);
    nk_buf_deinit(&(*scan)->items);
    nk_buf_deinit(&(*scan)->last_key);
    nk_free((*scan)->cursors);
    nk_free((*scan)->heap);
    nk_free(*scan);
    *scan = NULL;
}
