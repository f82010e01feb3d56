/* Each shard has a cursor at its next record, and the cursors form a binary heap whose top has the
 * next key of the page. A key belongs to exactly one shard, so the cursors never have equal keys.
 *
 * An open iterator holds one block of each sorted run. To bound the memory, a cursor can be parked:
 * it then retains only its key. A large value is loaded only when it is added to the page.
 *
 * The cursors are positioned in groups, whose disk reads are issued concurrently. A short scan of a
 * large range consists almost entirely of these reads.
 *
 * A shard gets a cursor only if a probe finds that it may have a record in the range. The cursor
 * starts after the dead records that earlier scans have reported, and kv_scan_release reports the
 * dead records that it has skipped itself. */

#include "proto/binary.h"
#include "services/shardhost/engine/kv/kv.h"

#include "common/base/alloc.h"
#include "common/base/warm.h"
#include "proto/frame.h"
#include "proto/norikv/v1/kv.pb-c.h"

#include "expire.h"
#include "state.h"

#define BYTES_PER_WORK_UNIT ((size_t)(2 * NK_KIB))
#define KEYS_CHUNK_BYTES    ((size_t)(4 * NK_KIB))

/* The typical work of positioning a cursor. */
#define SEEK_WORK           ((size_t)8)

/* The number of cursors that are positioned together. With a few sorted runs in each shard, this
 * fills the queue of a typical SSD. */
#define SEEK_GROUP_MAX      ((size_t)16)

/* A seek in a table reads at most a filter partition, two levels of the index and a data block. */
#define PREFETCH_ROUNDS     4

struct cursor {
    struct kv_scan_source source;

    /* The part of the scan's range in which this shard may have live keys. */
    struct nk_key_range range;

    /* NULL if the cursor is parked or closed. */
    struct lsm_iter *iter;
    size_t iter_bytes;
    uint64_t iter_shadowed_count;

    /* Set when the cursor has reached the end of its range. */
    bool exhausted;

    /* The current record. `key` includes the key space. Only `key` is valid while the cursor is
     * parked. */
    struct nk_bytes key;
    struct lsm_entry entry;

    /* The key of a parked cursor followed by a zero byte, which is the key's successor. */
    struct nk_buf parked;

    /* The numbers of live records and of other records that the cursor has passed. Expiration is
     * checked against the time of the snapshot, because only that time is replicated. */
    size_t live_count;
    size_t skipped_count;

    /* The number of skipped records that have been charged to their memtables and tables. */
    size_t charged_count;

    /* Set if the cursor has passed a key that is deleted or expired. */
    bool passed_dead_key;

    /* The keys before the first live record, which are reported unless the range has no upper
     * bound. */
    struct nk_key_range empty;
};

struct kv_scan {
    /* The range includes the key space. */
    struct kv_scan_options options;
    enum lsm_reach reach;
    size_t probed_run_count;

    /* Set by kv_scan_add_reader. A range is then not reported as empty, because its keys may be
     * live at the time of the state machine. */
    bool has_foreign_time;

    /* The keys of all ranges. */
    struct nk_arena keys;

    /* One cursor for each source. The first `opened_count` cursors have been positioned. */
    struct cursor *cursors;
    size_t cursor_max;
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
    size_t live_count;
    size_t skipped_count;

    /* Empty until the page has reached a limit. */
    struct nk_buf last_key;
};

/* ---- Ranges ---- */

/* Returns a copy of `key` that is followed by a zero byte. */
static struct nk_bytes copy_key(struct kv_scan *scan, struct nk_bytes key)
{
    uint8_t *copy = nk_arena_alloc(&scan->keys, key.size + 1);
    memcpy(copy, key.data, key.size);
    copy[key.size] = 0;
    return nk_bytes_of(copy, key.size);
}

static struct nk_bytes make_bound(struct kv_scan *scan, uint8_t space, struct nk_bytes user_key)
{
    uint8_t *bound = nk_arena_alloc(&scan->keys, 1 + user_key.size);
    bound[0] = space;
    if (user_key.size > 0) {
        memcpy(bound + 1, user_key.data, user_key.size);
    }
    return nk_bytes_of(bound, 1 + user_key.size);
}

/* Returns the part of a cursor's range that the cursor has passed, excluding its current record. */
static struct nk_key_range passed_range(struct kv_scan *scan, const struct cursor *cursor)
{
    struct nk_key_range range = cursor->range;
    if (!cursor->exhausted && scan->options.reverse) {
        range.start = nk_bytes_of(copy_key(scan, cursor->key).data, cursor->key.size + 1);
    } else if (!cursor->exhausted) {
        range.end = copy_key(scan, cursor->key);
    }
    return range;
}

/* Determines the range that a cursor reports after the page is complete. */
static void finish_report(struct kv_scan *scan, struct cursor *cursor)
{
    if (cursor->live_count == 0 && cursor->passed_dead_key) {
        cursor->empty = passed_range(scan, cursor);
    }
}

static void send_report(const struct kv_scan *scan, const struct cursor *cursor)
{
    const struct lsm_snapshot *snapshot = cursor->source.reader.snapshot;
    if (cursor->empty.end.size > 0 && !scan->has_foreign_time) {
        lsm_report_empty_range(snapshot, cursor->empty);
    }
}

/* ---- Cursors ---- */

/* Counts the cursor's dead record, or the records that its current record shadows. */
static void count_skipped(struct kv_scan *scan, struct cursor *cursor, size_t count)
{
    cursor->skipped_count += count;
    scan->skipped_count += count;
    scan->work += count;

    /* One dead record for each live record is acceptable. */
    size_t covered_count = cursor->live_count + cursor->charged_count;
    if (cursor->skipped_count > covered_count) {
        lsm_iter_charge_skipped(cursor->iter, cursor->skipped_count - covered_count);
        cursor->charged_count += cursor->skipped_count - covered_count;
    }
}

static void close_iterator(struct kv_scan *scan, struct cursor *cursor)
{
    lsm_iter_close(&cursor->iter);
    scan->iterator_bytes -= cursor->iter_bytes;
    cursor->iter_bytes = 0;
    cursor->iter_shadowed_count = 0;
}

/* Moves a cursor to its next record. Returns NK_NOT_FOUND at the end of the range. */
static enum nk_err step_cursor(struct kv_scan *scan, struct cursor *cursor)
{
    enum nk_err err = scan->options.reverse
                          ? lsm_iter_prev(cursor->iter, &cursor->key, &cursor->entry, NULL)
                          : lsm_iter_next(cursor->iter, &cursor->key, &cursor->entry, NULL);
    scan->iterator_bytes -= cursor->iter_bytes;
    cursor->iter_bytes = lsm_iter_memory_bytes(cursor->iter);
    scan->iterator_bytes += cursor->iter_bytes;
    uint64_t shadowed_count = lsm_iter_shadowed_count(cursor->iter);
    if (err == NK_OK) {
        count_skipped(scan, cursor, (size_t)(shadowed_count - cursor->iter_shadowed_count));
    }
    cursor->iter_shadowed_count = shadowed_count;
    cursor->exhausted = err == NK_NOT_FOUND;
    cursor->source.failed = err != NK_OK && err != NK_NOT_FOUND && err != NK_WOULD_BLOCK;
    return err;
}

/* Opens a cursor's iterator before the first record of the range, or before the key at which the
 * cursor was parked. */
static void open_iterator(struct kv_scan *scan, struct cursor *cursor)
{
    lsm_iter_open(cursor->source.reader.snapshot, cursor->range.start, cursor->range.end,
                  &cursor->iter);

    /* A cursor that has been parked is likely to be parked and reopened again. */
    if (scan->options.continued || cursor->parked.size > 0) {
        lsm_iter_retain_blocks(cursor->iter);
    }
    if (cursor->parked.size > 0) {
        lsm_iter_seek(cursor->iter,
                      scan->options.reverse ? nk_buf_bytes(&cursor->parked) : cursor->key);
    } else if (scan->options.reverse) {
        lsm_iter_seek_end(cursor->iter);
    }
}

/* Moves a cursor to its first record, and opens its iterator if necessary. Can be called again
 * after NK_WOULD_BLOCK. */
static enum nk_err seek_cursor(struct kv_scan *scan, struct cursor *cursor, enum lsm_reach reach)
{
    if (cursor->iter == NULL) {
        open_iterator(scan, cursor);
    }
    lsm_iter_set_reach(cursor->iter, reach);
    enum nk_err err = step_cursor(scan, cursor);
    lsm_iter_set_reach(cursor->iter, scan->reach);
    if (err != NK_WOULD_BLOCK) {
        scan->work += 1 + cursor->iter_bytes / BYTES_PER_WORK_UNIT;
    }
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
static enum nk_err add_item(struct kv_scan *scan, struct cursor *cursor)
{
    struct nk_bytes value = {0};
    enum nk_err err = scan->options.keys_only ? NK_OK : lsm_iter_value(cursor->iter, &value);
    if (err != NK_OK) {
        cursor->source.failed = true;
        return err;
    }
    Norikv__V1__Version version = NORIKV__V1__VERSION__INIT;
    version.term = lsm_entry_version(&cursor->entry).term;
    version.index = lsm_entry_version(&cursor->entry).index;
    struct nk_bytes key = user_key_of(cursor);
    Norikv__V1__KeyValue item = NORIKV__V1__KEY_VALUE__INIT;
    item.key = nk_binary_of(key);
    item.version = &version;
    item.value = nk_binary_of(value);
    if (cursor->entry.expire_at_ms != 0) {
        item.ttl_ms = cursor->entry.expire_at_ms - cursor->source.now_ms;
    }
    Norikv__V1__KeyValue *items[] = {&item};
    Norikv__V1__ScanResponse response = NORIKV__V1__SCAN_RESPONSE__INIT;
    response.items = items;
    response.n_items = 1;
    nk_pack(&response.base, &scan->items);
    scan->item_count++;
    scan->work += (key.size + value.size) / BYTES_PER_WORK_UNIT;
    return NK_OK;
}

/* Counts the cursor's record, and adds it to the page if it is live. */
static enum nk_err examine_record(struct kv_scan *scan, struct cursor *cursor)
{
    struct kv_scan_source *source = &cursor->source;
    if (!kv_entry_is_live(&cursor->entry, source->reader.time_ms)) {
        count_skipped(scan, cursor, 1);
        cursor->passed_dead_key = true;
        return NK_OK;
    }
    if (cursor->live_count == 0 && cursor->passed_dead_key) {
        cursor->empty = passed_range(scan, cursor);
    }
    cursor->live_count++;
    scan->live_count++;
    scan->work++;
    if (!kv_entry_is_live(&cursor->entry, source->now_ms)) {
        source->omitted_live_key = true;
        return NK_OK;
    }
    return add_item(scan, cursor);
}

static enum nk_err open_cursor(struct kv_scan *scan, struct cursor *cursor, enum lsm_reach reach)
{
    enum nk_err err = seek_cursor(scan, cursor, reach);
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

/* Positions the next group of cursors. Each round waits for the blocks that the previous round has
 * prefetched, and prefetches the blocks that they point to. */
static enum nk_err open_next_cursors(struct kv_scan *scan)
{
    struct cursor *waiting[SEEK_GROUP_MAX];
    size_t count = nk_min_size(scan->cursor_count - scan->opened_count, SEEK_GROUP_MAX);
    for (size_t i = 0; i < count; i++) {
        waiting[i] = &scan->cursors[scan->opened_count++];
    }
    for (unsigned round = 0; count > 0; round++) {
        bool prefetches = scan->reach == LSM_DISK && round < PREFETCH_ROUNDS;
        size_t waiting_count = 0;
        for (size_t i = 0; i < count; i++) {
            enum nk_err err =
                open_cursor(scan, waiting[i], prefetches ? LSM_PREFETCH : scan->reach);
            if (err == NK_WOULD_BLOCK && prefetches) {
                waiting[waiting_count++] = waiting[i];
            } else if (err != NK_OK) {
                return err;
            }
        }
        count = waiting_count;
    }
    return NK_OK;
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
    enum nk_err err = cursor->iter == NULL ? seek_cursor(scan, cursor, scan->reach) : NK_OK;
    if (err == NK_OK) {
        err = examine_record(scan, cursor);
    }
    if (err != NK_OK) {
        return err;
    }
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
        err = scan->opened_count < scan->cursor_count ? open_next_cursors(scan)
                                                      : merge_next_record(scan);
    }
    for (size_t i = 0; err == NK_OK && i < scan->opened_count; i++) {
        finish_report(scan, &scan->cursors[i]);
    }

    /* Close the iterators here, because kv_scan_release runs on the event loop thread. */
    close_cursors(scan);
    return err;
}

/* Discards the progress of a scan, but retains its snapshots. */
static void restart_scan(struct kv_scan *scan)
{
    close_cursors(scan);
    for (size_t i = 0; i < scan->cursor_count; i++) {
        struct cursor *cursor = &scan->cursors[i];
        struct kv_scan_source source = {.reader = cursor->source.reader,
                                        .now_ms = cursor->source.now_ms};
        struct nk_key_range range = cursor->range;
        *cursor = (struct cursor){.source = source, .range = range};
    }
    scan->heap_count = 0;
    scan->work = 0;
    scan->initial_work = 0;
    scan->item_count = 0;
    scan->live_count = 0;
    scan->skipped_count = 0;
    nk_buf_clear(&scan->items);
    nk_buf_clear(&scan->last_key);
}

bool kv_scan_run_in_memory(struct kv_scan *scan, size_t work)
{
    if (scan->cursor_count * SEEK_WORK > work) {
        return false;
    }
    scan->reach = LSM_MEMORY;
    enum nk_err err = kv_scan_run(scan, work);
    scan->reach = LSM_DISK;
    if (err != NK_OK) {
        restart_scan(scan);
    }
    return err == NK_OK;
}

struct kv_scan_page kv_scan_page(const struct kv_scan *scan)
{
    return (struct kv_scan_page){
        .items = nk_buf_bytes(&scan->items),
        .last_key = scan->heap_count > 0 ? nk_buf_bytes(&scan->last_key) : (struct nk_bytes){0},
        .record_count = scan->live_count + scan->skipped_count,
        .skipped_count = scan->skipped_count,
        .searched_count = scan->cursor_count,
    };
}

/* ---- Open and close ---- */

void kv_scan_open(const struct kv_scan_options *options, size_t shard_count,
                  struct kv_scan **out_scan)
{
    struct kv_scan *scan = nk_alloc_zero(1, sizeof *scan);
    struct nk_key_range range = options->range;
    nk_arena_init(&scan->keys, KEYS_CHUNK_BYTES, 0);
    scan->options = *options;
    scan->options.range = (struct nk_key_range){
        make_bound(scan, KV_SPACE_USER, range.start),
        make_bound(scan, range.end.size > 0 ? KV_SPACE_USER : KV_SPACE_USER + 1, range.end),
    };
    scan->cursors = nk_alloc(shard_count * sizeof *scan->cursors);
    scan->heap = nk_alloc(shard_count * sizeof(struct cursor *));
    scan->cursor_max = shard_count;
    scan->reach = LSM_DISK;
    *out_scan = scan;
}

void kv_warm_scan(const struct kv *kv)
{
    nk_warm(kv, offsetof(struct kv, time));
    nk_warm(&kv->restore, sizeof kv->restore);
}

static struct kv_scan_source *add_cursor(struct kv_scan *scan, struct kv *kv,
                                         struct nk_key_range range)
{
    NK_ASSERT(scan->cursor_count < scan->cursor_max);

    /* A narrowed bound belongs to the tree, which changes while the scan is running. */
    if (range.start.data != scan->options.range.start.data) {
        range.start = copy_key(scan, range.start);
    }
    if (range.end.data != scan->options.range.end.data) {
        range.end = copy_key(scan, range.end);
    }
    struct cursor *cursor = &scan->cursors[scan->cursor_count++];
    *cursor = (struct cursor){.range = range, .source.now_ms = kv->time.log_ms};
    kv_reader_acquire(kv, &cursor->source.reader);
    return &cursor->source;
}

void kv_scan_add(struct kv_scan *scan, struct kv *const *kvs, size_t count,
                 struct kv_scan_source **out_sources)
{
    NK_ASSERT(count <= NK_WARM_GROUP_MAX && scan->opened_count == 0);
    struct lsm_range_probe probes[NK_WARM_GROUP_MAX];
    size_t positions[NK_WARM_GROUP_MAX];
    size_t probe_count = 0;
    for (size_t i = 0; i < count; i++) {
        struct nk_key_range range = scan->options.range;
        out_sources[i] = NULL;
        if (kvs[i] != NULL && kvs[i]->written && lsm_narrow_range(kvs[i]->db, &range)) {
            positions[probe_count] = i;
            probes[probe_count++] = (struct lsm_range_probe){
                .db = kvs[i]->db, .range = range, .may_have_records = true};
        }
    }
    if (probe_count > 0 && scan->probed_run_count < scan->options.probed_runs_max) {
        scan->probed_run_count += lsm_probe_ranges(probes, probe_count);
    }
    for (size_t i = 0; i < probe_count; i++) {
        if (probes[i].may_have_records) {
            out_sources[positions[i]] = add_cursor(scan, kvs[positions[i]], probes[i].range);
        }
    }
}

/* The range is neither narrowed nor probed, because both describe the current state of the tree. */
struct kv_scan_source *kv_scan_add_reader(struct kv_scan *scan, struct kv_reader reader)
{
    NK_ASSERT(scan->cursor_count < scan->cursor_max && scan->opened_count == 0);
    struct cursor *cursor = &scan->cursors[scan->cursor_count++];
    *cursor = (struct cursor){.range = scan->options.range,
                              .source = {.reader = reader, .now_ms = reader.time_ms}};
    scan->has_foreign_time = true;
    return &cursor->source;
}

void kv_scan_release(struct kv_scan *scan)
{
    close_cursors(scan);
    for (size_t i = 0; i < scan->cursor_count; i++) {
        struct cursor *cursor = &scan->cursors[i];
        if (cursor->source.reader.snapshot != NULL) {
            send_report(scan, cursor);
            kv_reader_release(&cursor->source.reader);
        }
    }
}

void kv_scan_close(struct kv_scan **scan)
{
    if (*scan == NULL) {
        return;
    }
    kv_scan_release(*scan);
    nk_arena_deinit(&(*scan)->keys);
    nk_buf_deinit(&(*scan)->items);
    nk_buf_deinit(&(*scan)->last_key);
    nk_free((*scan)->cursors);
    nk_free((*scan)->heap);
    nk_free(*scan);
    *scan = NULL;
}
