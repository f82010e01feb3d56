/* An iterator is positioned between two records of a snapshot. After each step, the underlying
 * merge points at the record that was returned. Reversing direction requires a new seek from that
 * key.
 *
 * The merge contains only the tables that overlap the iterator's bounds, and the table cursors
 * check the bounds against the prefix filter, and before they step into another block. */

#include "services/shardhost/engine/lsm/snapshot.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "services/shardhost/engine/lsm/merge.h"

#define READAHEAD_BYTES ((size_t)(64 * NK_KIB))

enum position {
    /* Just before the first key that is at or after `gap`. */
    POSITION_GAP,
    /* Just after the merge's current record, which lsm_iter_next returned. */
    POSITION_AFTER_CURRENT,
    /* Just before the merge's current record, which lsm_iter_prev returned. */
    POSITION_BEFORE_CURRENT,
    POSITION_START,
    POSITION_END,
};

struct lsm_iter {
    struct lsm_merge merge;

    /* The keys of the bounds point into `keys`. */
    struct lsm_scope scope;

    struct lsm_snapshot *snapshot;
    struct lsm_superversion *superversion;
    struct nk_buf gap;
    enum position position;

    /* The first error, which every later call returns again. */
    enum nk_err err;
    uint8_t keys[];
};

static enum nk_err step_forward(struct lsm_iter *iter);
static enum nk_err step_back(struct lsm_iter *iter);
static bool out_of_bounds(const struct lsm_iter *iter, struct nk_bytes key, bool forward);

static struct nk_bytes copy_bound(uint8_t *to, struct nk_bytes key)
{
    if (key.size > 0) {
        memcpy(to, key.data, key.size);
    }
    return nk_bytes_of(to, key.size);
}

/* Adds the tables of a sorted run that overlap the bounds to the merge. */
static void add_run(struct lsm_iter *iter, struct lsm_table *const *tables, size_t count)
{
    size_t first = 0;
    size_t overlapping = lsm_table_find_overlapping(tables, count, iter->scope.bounds, &first);
    if (overlapping > 0) {
        lsm_merge_add_tables(&iter->merge, tables + first, overlapping);
    }
}

/* See lsm_merge_init for `ahead_bytes`. */
static void open_iterator(struct lsm_snapshot *snapshot, struct nk_bytes start,
                          struct nk_bytes limit, size_t ahead_bytes, struct lsm_iter **out_iter)
{
    struct lsm_iter *iter = nk_alloc(sizeof *iter + start.size + limit.size);
    *iter = (struct lsm_iter){.scope.reach = LSM_DISK, .position = POSITION_START};
    iter->scope.bounds.start = copy_bound(iter->keys, start);
    iter->scope.bounds.end = copy_bound(iter->keys + start.size, limit);
    iter->snapshot = snapshot;
    iter->superversion = snapshot->superversion;
    const struct lsm_superversion *superversion = snapshot->superversion;
    const struct lsm_level *levels = superversion->version->levels;
    size_t source_max = superversion->memtable_count + levels[0].count;
    for (size_t i = 1; i < LSM_LEVEL_COUNT; i++) {
        source_max += levels[i].count > 0;
    }
    lsm_merge_init(&iter->merge, source_max, ahead_bytes);
    if (superversion->has_replaced_memtable) {
        iter->merge.table_index_max = snapshot->index_max;
    }
    iter->merge.scope = ahead_bytes == 0 ? &iter->scope : NULL;
    for (size_t i = 0; i < superversion->memtable_count; i++) {
        lsm_merge_add_memtable(&iter->merge, superversion->memtables[i], snapshot->index_max);
    }
    for (size_t i = 0; i < levels[0].count; i++) {
        add_run(iter, &levels[0].tables[i], 1);
    }
    for (size_t i = 1; i < LSM_LEVEL_COUNT; i++) {
        if (levels[i].count > 0) {
            add_run(iter, levels[i].tables, levels[i].count);
        }
    }
    *out_iter = iter;
}

void lsm_iter_open(struct lsm_snapshot *snapshot, struct nk_bytes start, struct nk_bytes limit,
                   struct lsm_iter **out_iter)
{
    open_iterator(snapshot, start, limit, 0, out_iter);
}

void lsm_iter_open_uncached(struct lsm_snapshot *snapshot, struct nk_bytes start,
                            struct lsm_iter **out_iter)
{
    open_iterator(snapshot, start, (struct nk_bytes){0}, READAHEAD_BYTES, out_iter);
}

bool lsm_snapshot_pins_obsolete_tables(const struct lsm_snapshot *snapshot)
{
    return lsm_version_has_obsolete_tables(snapshot->superversion->version);
}

void lsm_iter_close(struct lsm_iter **iter)
{
    if (*iter == NULL) {
        return;
    }
    lsm_merge_deinit(&(*iter)->merge);
    nk_buf_deinit(&(*iter)->gap);
    nk_free(*iter);
    *iter = NULL;
}

static bool has_current_record(const struct lsm_iter *iter)
{
    return iter->position == POSITION_AFTER_CURRENT || iter->position == POSITION_BEFORE_CURRENT;
}

static enum nk_err step_iterator(struct lsm_iter *iter, bool forward, struct nk_bytes *out_key,
                                 struct lsm_entry *out_entry, struct nk_bytes *out_value)
{
    if (iter->err != NK_OK) {
        return iter->err;
    }
    enum nk_err err = forward ? step_forward(iter) : step_back(iter);
    if (err == NK_OK) {
        struct nk_bytes unused;
        lsm_merge_record(&iter->merge, out_key, out_entry, &unused);
        if (out_of_bounds(iter, *out_key, forward)) {
            err = NK_NOT_FOUND;
        }
    }
    if (err == NK_OK) {
        iter->position = forward ? POSITION_AFTER_CURRENT : POSITION_BEFORE_CURRENT;
    } else if (err == NK_NOT_FOUND) {
        iter->position = forward ? POSITION_END : POSITION_START;
    } else if (err != NK_WOULD_BLOCK || has_current_record(iter)) {
        iter->err = err;
    }
    return err == NK_OK && out_value != NULL ? lsm_iter_value(iter, out_value) : err;
}

enum nk_err lsm_iter_value(struct lsm_iter *iter, struct nk_bytes *out_value)
{
    NK_ASSERT(has_current_record(iter));
    if (iter->err == NK_OK) {
        iter->err = lsm_merge_load_value(&iter->merge);
    }
    if (iter->err == NK_OK) {
        struct nk_bytes key;
        struct lsm_entry entry;
        lsm_merge_record(&iter->merge, &key, &entry, out_value);
    }
    return iter->err;
}

enum nk_err lsm_iter_next(struct lsm_iter *iter, struct nk_bytes *out_key,
                          struct lsm_entry *out_entry, struct nk_bytes *out_value)
{
    return step_iterator(iter, true, out_key, out_entry, out_value);
}

enum nk_err lsm_iter_prev(struct lsm_iter *iter, struct nk_bytes *out_key,
                          struct lsm_entry *out_entry, struct nk_bytes *out_value)
{
    return step_iterator(iter, false, out_key, out_entry, out_value);
}

void lsm_iter_seek(struct lsm_iter *iter, struct nk_bytes key)
{
    if (nk_bytes_compare(key, iter->scope.bounds.start) <= 0) {
        iter->position = POSITION_START;
    } else if (!nk_key_range_ends_after(iter->scope.bounds, key)) {
        iter->position = POSITION_END;
    } else {
        nk_buf_clear(&iter->gap);
        nk_buf_append(&iter->gap, key);
        iter->position = POSITION_GAP;
    }
}

void lsm_iter_seek_end(struct lsm_iter *iter)
{
    iter->position = POSITION_END;
}

void lsm_iter_set_reach(struct lsm_iter *iter, enum lsm_reach reach)
{
    iter->scope.reach = reach;
}

void lsm_iter_retain_blocks(struct lsm_iter *iter)
{
    iter->scope.retains_blocks = true;
}

void lsm_iter_charge_skipped(struct lsm_iter *iter, uint64_t count)
{
    NK_ASSERT(has_current_record(iter));

    /* The first sources are the memtables of the superversion. */
    size_t at = iter->merge.heap[0];
    const struct lsm_merge_source *source = &iter->merge.sources[at];
    struct lsm_table *table = source->tables != NULL ? source->tables[source->at] : NULL;
    _Atomic uint64_t *total = table != NULL
                                  ? lsm_table_skipped_count(table)
                                  : lsm_memtable_skipped_count(iter->superversion->memtables[at]);
    uint64_t charged = atomic_fetch_add_explicit(total, count, memory_order_relaxed) + count;

    struct lsm_snapshot *snapshot = iter->snapshot;
    snapshot->has_charged = true;
    if (table != NULL &&
        (snapshot->charged_table == NULL ||
         charged > atomic_load_explicit(lsm_table_skipped_count(snapshot->charged_table),
                                        memory_order_relaxed))) {
        snapshot->charged_table = table;
    }
}

size_t lsm_iter_memory_bytes(const struct lsm_iter *iter)
{
    size_t bytes = sizeof *iter + iter->merge.source_max * sizeof *iter->merge.sources +
                   iter->scope.bounds.start.size + iter->scope.bounds.end.size + iter->gap.capacity;
    for (size_t i = 0; i < iter->merge.source_count; i++) {
        const struct lsm_table_cursor *cursor = iter->merge.sources[i].cursor;
        if (cursor != NULL) {
            bytes += sizeof *cursor + (cursor->data != NULL ? cursor->data->size : 0) +
                     (cursor->long_keys != NULL ? LSM_LONG_KEYS_BYTES : 0);
        }
    }
    return bytes;
}

uint64_t lsm_iter_shadowed_count(const struct lsm_iter *iter)
{
    return iter->merge.shadowed_count;
}

/* ---- Stepping ---- */

/* Copies the most recently returned key, because moving its source would invalidate it. */
static struct nk_bytes copy_key(struct lsm_iter *iter)
{
    struct nk_bytes key;
    struct lsm_entry entry;
    struct nk_bytes value;
    lsm_merge_record(&iter->merge, &key, &entry, &value);
    nk_buf_clear(&iter->gap);
    nk_buf_append(&iter->gap, key);
    return nk_buf_bytes(&iter->gap);
}

static enum nk_err step_forward(struct lsm_iter *iter)
{
    struct nk_bytes key = nk_buf_bytes(&iter->gap);
    switch (iter->position) {
    case POSITION_AFTER_CURRENT:
        return lsm_merge_next(&iter->merge);
    case POSITION_BEFORE_CURRENT:
        key = copy_key(iter);
        break;
    case POSITION_START:
        key = iter->scope.bounds.start;
        break;
    case POSITION_GAP:
        break;
    case POSITION_END:
        return NK_NOT_FOUND;
    }
    return lsm_merge_seek(&iter->merge, &key, false, true);
}

static enum nk_err step_back(struct lsm_iter *iter)
{
    struct nk_bytes key = nk_buf_bytes(&iter->gap);
    switch (iter->position) {
    case POSITION_BEFORE_CURRENT:
        return lsm_merge_next(&iter->merge);
    case POSITION_AFTER_CURRENT:
        key = copy_key(iter);
        return lsm_merge_seek(&iter->merge, &key, true, false);
    case POSITION_END:
        key = iter->scope.bounds.end;
        return lsm_merge_seek(&iter->merge, key.size > 0 ? &key : NULL, false, false);
    case POSITION_GAP:
        return lsm_merge_seek(&iter->merge, &key, false, false);
    case POSITION_START:
        break;
    }
    return NK_NOT_FOUND;
}

static bool out_of_bounds(const struct lsm_iter *iter, struct nk_bytes key, bool forward)
{
    return forward ? !nk_key_range_ends_after(iter->scope.bounds, key)
                   : nk_bytes_compare(key, iter->scope.bounds.start) < 0;
}
