/* The sources form a heap that is ordered by key, in the direction of iteration, and then by age,
 * so the top source has the newest record of the next key. Sources that hold older records of that
 * key are advanced before the key is returned. Only the top source then points at the key, so the
 * key does not need to be copied.
 *
 * Most comparisons are decided by the integer key prefixes. */

#include "services/shardhost/engine/lsm/merge.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"

static enum nk_err seek_source(const struct lsm_merge *merge, struct lsm_merge_source *source,
                               const struct nk_bytes *key, bool inclusive);
static enum nk_err step_source(const struct lsm_merge *merge, struct lsm_merge_source *source);
static void sift_down(struct lsm_merge *merge, size_t at);
static enum nk_err skip_hidden(struct lsm_merge *merge);

void lsm_merge_init(struct lsm_merge *merge, size_t source_max, size_t ahead_bytes)
{
    NK_ASSERT(source_max > 0);
    memset(merge, 0, sizeof *merge);
    merge->sources = nk_alloc(source_max * (sizeof *merge->sources + sizeof *merge->heap));
    merge->heap = (uint32_t *)(void *)(merge->sources + source_max);
    merge->source_max = source_max;
    merge->table_index_max = UINT64_MAX;
    for (size_t i = 0; i < source_max; i++) {
        merge->sources[i] = (struct lsm_merge_source){.ahead.size_bytes = ahead_bytes};
    }
}

void lsm_merge_deinit(struct lsm_merge *merge)
{
    for (size_t i = 0; i < merge->source_count; i++) {
        struct lsm_merge_source *source = &merge->sources[i];
        if (source->cursor != NULL) {
            lsm_table_cursor_deinit(source->cursor);
            nk_free(source->cursor);
        }
        lsm_readahead_deinit(&source->ahead);
        nk_buf_deinit(&source->repeated_key);
    }
    nk_free(merge->sources);
    memset(merge, 0, sizeof *merge);
}

void lsm_merge_add_memtable(struct lsm_merge *merge, const struct lsm_memtable *memtable,
                            uint64_t index_max)
{
    NK_ASSERT(merge->source_count < merge->source_max);
    struct lsm_merge_source *source = &merge->sources[merge->source_count++];
    source->memtable.memtable = memtable;
    source->memtable.index_max = index_max;
}

void lsm_merge_add_tables(struct lsm_merge *merge, struct lsm_table *const *tables, size_t count)
{
    NK_ASSERT(merge->source_count < merge->source_max);
    NK_ASSERT(count > 0);
    struct lsm_merge_source *source = &merge->sources[merge->source_count++];
    source->tables = tables;
    source->table_count = count;
    source->scope = merge->scope;
    source->repeats_keys = lsm_table_meta(tables[0])->repeats_keys;
}

enum nk_err lsm_merge_seek(struct lsm_merge *merge, const struct nk_bytes *key, bool inclusive,
                           bool forward)
{
    bool continues = merge->is_seeking;
    merge->heap_count = continues ? merge->heap_count : 0;
    merge->forward = forward;
    merge->is_seeking = false;
    for (size_t i = 0; i < merge->source_count; i++) {
        struct lsm_merge_source *source = &merge->sources[i];
        if (continues && !source->is_waiting) {
            continue;
        }
        enum nk_err err = seek_source(merge, source, key, inclusive);
        source->is_waiting = err == NK_WOULD_BLOCK;
        merge->is_seeking |= source->is_waiting;
        if (err == NK_OK) {
            merge->heap[merge->heap_count++] = (uint32_t)i;
        } else if (err != NK_NOT_FOUND && err != NK_WOULD_BLOCK) {
            return err;
        }
    }
    if (merge->is_seeking) {
        return NK_WOULD_BLOCK;
    }
    for (size_t at = merge->heap_count; at-- > 0;) {
        sift_down(merge, at);
    }
    return skip_hidden(merge);
}

/* Advances the source at heap position `at`, and removes it from the heap if it is exhausted. */
static enum nk_err advance_source(struct lsm_merge *merge, size_t at)
{
    merge->passed_count++;
    enum nk_err err = step_source(merge, &merge->sources[merge->heap[at]]);
    if (err == NK_NOT_FOUND) {
        merge->heap[at] = merge->heap[--merge->heap_count];
        err = NK_OK;
    }
    if (err == NK_OK) {
        sift_down(merge, at);
    }
    return err;
}

enum nk_err lsm_merge_next(struct lsm_merge *merge)
{
    enum nk_err err = advance_source(merge, 0);
    return err == NK_OK ? skip_hidden(merge) : err;
}

enum nk_err lsm_merge_load_value(struct lsm_merge *merge)
{
    const struct lsm_merge_source *top = &merge->sources[merge->heap[0]];
    return top->tables != NULL ? lsm_table_cursor_load_value(top->cursor) : NK_OK;
}

void lsm_merge_record(const struct lsm_merge *merge, struct nk_bytes *out_key,
                      struct lsm_entry *out_entry, struct nk_bytes *out_value)
{
    const struct lsm_merge_source *top = &merge->sources[merge->heap[0]];
    *out_key = top->key;
    if (top->tables == NULL) {
        *out_entry = lsm_memtable_cursor_entry(&top->memtable);
        *out_value = lsm_memtable_cursor_value(&top->memtable);
    } else {
        *out_entry = top->cursor->entry;
        *out_value = top->cursor->value;
    }
}

enum nk_err lsm_merge_fault(const struct lsm_merge *merge, enum nk_err err, const char *what)
{
    const struct lsm_table_cursor *cursor = merge->sources[merge->heap[0]].cursor;
    return lsm_table_fault(cursor->table, err, cursor->block_offset, what);
}

/* ---- Heap ---- */

static inline bool comes_before(const struct lsm_merge *merge, uint32_t a, uint32_t b)
{
    const struct lsm_merge_source *left = &merge->sources[a];
    const struct lsm_merge_source *right = &merge->sources[b];
    if (left->prefix != right->prefix) {
        return (left->prefix < right->prefix) == merge->forward;
    }
    int order = nk_bytes_compare(left->key, right->key);
    if (order == 0) {
        return a < b;
    }
    return (order < 0) == merge->forward;
}

static void sift_down(struct lsm_merge *merge, size_t at)
{
    if (2 * at + 1 >= merge->heap_count) {
        return;
    }
    uint32_t *heap = merge->heap;
    uint32_t moved = heap[at];
    for (;;) {
        size_t child = 2 * at + 1;
        if (child >= merge->heap_count) {
            break;
        }
        if (child + 1 < merge->heap_count && comes_before(merge, heap[child + 1], heap[child])) {
            child++;
        }
        if (comes_before(merge, moved, heap[child])) {
            break;
        }
        heap[at] = heap[child];
        at = child;
    }
    heap[at] = moved;
}

static bool equals_top(const struct lsm_merge *merge, size_t at)
{
    const struct lsm_merge_source *top = &merge->sources[merge->heap[0]];
    const struct lsm_merge_source *source = &merge->sources[merge->heap[at]];
    return source->prefix == top->prefix && nk_bytes_equal(source->key, top->key);
}

static bool is_too_new(const struct lsm_merge *merge, const struct lsm_merge_source *source)
{
    return source->tables != NULL && source->cursor->entry.sequence.index > merge->table_index_max;
}

/* Advances to the next record that the merge returns, or returns NK_NOT_FOUND if all sources are
 * exhausted.
 *
 * A record that is too new is skipped only when it reaches the top, because every seek would
 * otherwise pass a whole run of such records. The sources that hold an older record of the top key
 * are advanced next. All keys on the heap path from the top to such a source are equal, so it is
 * sufficient to check the two children of the top. */
static enum nk_err skip_hidden(struct lsm_merge *merge)
{
    while (merge->heap_count > 0 && is_too_new(merge, &merge->sources[merge->heap[0]])) {
        enum nk_err err = advance_source(merge, 0);
        if (err != NK_OK) {
            return err;
        }
    }
    for (size_t child = 1; child <= 2;) {
        if (child < merge->heap_count && equals_top(merge, child)) {
            merge->shadowed_count++;
            enum nk_err err = advance_source(merge, child);
            if (err != NK_OK) {
                return err;
            }
        } else {
            child++;
        }
    }
    return merge->heap_count > 0 ? NK_OK : NK_NOT_FOUND;
}

/* ---- Sources ---- */

static void set_key(struct lsm_merge_source *source, struct nk_bytes key)
{
    source->key = key;
    source->prefix = lsm_key_prefix(key);
}

static enum nk_err settle_in_memtable(struct lsm_merge_source *source)
{
    if (source->memtable.node == NULL) {
        return NK_NOT_FOUND;
    }
    set_key(source, lsm_memtable_cursor_key(&source->memtable));
    return NK_OK;
}

/* Returns the source's cursor, switching it to the table with index `at` if necessary. */
static struct lsm_table_cursor *cursor_for_table(struct lsm_merge_source *source, size_t at)
{
    if (source->cursor != NULL && source->at == at) {
        return source->cursor;
    }
    if (source->cursor == NULL) {
        source->cursor = nk_alloc(sizeof *source->cursor);
    } else {
        lsm_table_cursor_deinit(source->cursor);
    }
    lsm_table_cursor_init(source->cursor, source->tables[at]);
    nk_buf_clear(&source->ahead.stored);
    source->cursor->ahead = source->ahead.size_bytes > 0 ? &source->ahead : NULL;
    source->cursor->scope = source->scope;
    source->at = at;
    return source->cursor;
}

/* Completes a cursor movement that returned `err`. If the current table is exhausted, continues
 * with the adjacent table. */
static enum nk_err settle_in_tables(struct lsm_merge_source *source, enum nk_err err, bool forward)
{
    while (err == NK_NOT_FOUND &&
           (forward ? source->at + 1 < source->table_count : source->at > 0)) {
        struct lsm_table_cursor *cursor =
            cursor_for_table(source, forward ? source->at + 1 : source->at - 1);
        err = forward ? lsm_table_cursor_seek(cursor, nk_bytes_of("", 0))
                      : lsm_table_cursor_seek_back(cursor, NULL, false);
    }
    if (err == NK_OK) {
        set_key(source, lsm_table_cursor_key(source->cursor));
    }
    return err;
}

static enum nk_err seek_tables(struct lsm_merge_source *source, const struct nk_bytes *key,
                               bool inclusive, bool forward)
{
    size_t at = key == NULL ? source->table_count
                            : lsm_table_find(source->tables, source->table_count, *key);

    /* All keys of the source are before `key`. */
    if (at == source->table_count) {
        return forward ? NK_NOT_FOUND
                       : settle_in_tables(source,
                                          lsm_table_cursor_seek_back(
                                              cursor_for_table(source, at - 1), NULL, false),
                                          false);
    }
    struct lsm_table_cursor *cursor = cursor_for_table(source, at);
    enum nk_err err = forward ? lsm_table_cursor_seek(cursor, *key)
                              : lsm_table_cursor_seek_back(cursor, key, inclusive);
    return settle_in_tables(source, err, forward);
}

/* Moves the cursor of a table that repeats keys to the newest visible record of its current key,
 * or to the newest record if all of them are too new. */
static enum nk_err select_version(const struct lsm_merge *merge, struct lsm_merge_source *source)
{
    struct lsm_table_cursor *cursor = source->cursor;
    nk_buf_clear(&source->repeated_key);
    nk_buf_append(&source->repeated_key, lsm_table_cursor_key(cursor));
    set_key(source, nk_buf_bytes(&source->repeated_key));
    enum nk_err err = merge->forward ? NK_OK : lsm_table_cursor_seek(cursor, source->key);
    while (err == NK_OK && is_too_new(merge, source)) {
        err = lsm_table_cursor_next(cursor);
        if (err == NK_NOT_FOUND ||
            (err == NK_OK && !nk_bytes_equal(lsm_table_cursor_key(cursor), source->key))) {
            return lsm_table_cursor_seek(cursor, source->key);
        }
    }
    return err;
}

/* Moves the cursor of a table that repeats keys past all records of its current key. */
static enum nk_err step_repeated_key(const struct lsm_merge *merge, struct lsm_merge_source *source)
{
    enum nk_err err;
    do {
        err = merge->forward ? lsm_table_cursor_next(source->cursor)
                             : lsm_table_cursor_seek_back(source->cursor, &source->key, false);
    } while (err == NK_OK && nk_bytes_equal(lsm_table_cursor_key(source->cursor), source->key));
    return err == NK_OK ? select_version(merge, source) : err;
}

static enum nk_err seek_source(const struct lsm_merge *merge, struct lsm_merge_source *source,
                               const struct nk_bytes *key, bool inclusive)
{
    if (source->tables != NULL) {
        enum nk_err err = seek_tables(source, key, inclusive, merge->forward);
        return err == NK_OK && source->repeats_keys ? select_version(merge, source) : err;
    }
    struct lsm_memtable_cursor *cursor = &source->memtable;
    if (merge->forward) {
        lsm_memtable_cursor_open(cursor, cursor->memtable, *key, cursor->index_max);
    } else {
        lsm_memtable_cursor_open_back(cursor, cursor->memtable, key, inclusive, cursor->index_max);
    }
    return settle_in_memtable(source);
}

static enum nk_err step_source(const struct lsm_merge *merge, struct lsm_merge_source *source)
{
    bool forward = merge->forward;
    if (source->repeats_keys) {
        return step_repeated_key(merge, source);
    }
    if (source->tables == NULL) {
        if (forward) {
            lsm_memtable_cursor_next(&source->memtable);
        } else {
            lsm_memtable_cursor_prev(&source->memtable);
        }
        return settle_in_memtable(source);
    }
    enum nk_err err =
        forward ? lsm_table_cursor_next(source->cursor) : lsm_table_cursor_prev(source->cursor);
    return settle_in_tables(source, err, forward);
}
