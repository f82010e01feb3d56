/* An iterator is positioned between two records of a snapshot. After each step, the underlying
 * merge points at the record that was returned. Reversing direction requires a new seek from that
 * key. */

#include "services/shardhost/engine/lsm/snapshot.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "services/shardhost/engine/lsm/merge.h"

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

    /* The bounds of the iteration. An empty key means unbounded. */
    struct nk_buf start;
    struct nk_buf limit;
    struct nk_buf gap;
    enum position position;

    /* The first error, which every later call returns again. */
    enum nk_err err;
};

static enum nk_err step_forward(struct lsm_iter *iter);
static enum nk_err step_back(struct lsm_iter *iter);
static bool out_of_bounds(const struct lsm_iter *iter, struct nk_bytes key, bool forward);

void lsm_iter_open(struct lsm_snapshot *snapshot, struct nk_bytes start, struct nk_bytes limit,
                   struct lsm_iter **out_iter)
{
    struct lsm_iter *iter = nk_alloc_zero(1, sizeof *iter);
    const struct lsm_superversion *superversion = snapshot->superversion;
    const struct lsm_level *levels = superversion->version->levels;
    lsm_merge_init(&iter->merge, superversion->memtable_count + levels[0].count + LSM_LEVEL_COUNT,
                   0);
    for (size_t i = 0; i < superversion->memtable_count; i++) {
        lsm_merge_add_memtable(&iter->merge, superversion->memtables[i], snapshot->index_max);
    }
    for (size_t i = 0; i < levels[0].count; i++) {
        lsm_merge_add_tables(&iter->merge, &levels[0].tables[i], 1);
    }
    for (size_t i = 1; i < LSM_LEVEL_COUNT; i++) {
        if (levels[i].count > 0) {
            lsm_merge_add_tables(&iter->merge, levels[i].tables, levels[i].count);
        }
    }
    nk_buf_append(&iter->start, start);
    nk_buf_append(&iter->limit, limit);
    iter->position = POSITION_START;
    *out_iter = iter;
}

void lsm_iter_close(struct lsm_iter **iter)
{
    if (*iter == NULL) {
        return;
    }
    lsm_merge_deinit(&(*iter)->merge);
    nk_buf_deinit(&(*iter)->start);
    nk_buf_deinit(&(*iter)->limit);
    nk_buf_deinit(&(*iter)->gap);
    nk_free(*iter);
    *iter = NULL;
}

static enum nk_err step_iterator(struct lsm_iter *iter, bool forward, struct nk_bytes *out_key,
                                 struct lsm_entry *out_entry, struct nk_bytes *out_value)
{
    if (iter->err != NK_OK) {
        return iter->err;
    }
    enum nk_err err = forward ? step_forward(iter) : step_back(iter);
    if (err == NK_OK) {
        lsm_merge_record(&iter->merge, out_key, out_entry, out_value);
        if (out_of_bounds(iter, *out_key, forward)) {
            err = NK_NOT_FOUND;
        }
    }
    if (err == NK_OK) {
        iter->position = forward ? POSITION_AFTER_CURRENT : POSITION_BEFORE_CURRENT;
    } else if (err == NK_NOT_FOUND) {
        iter->position = forward ? POSITION_END : POSITION_START;
    } else {
        iter->err = err;
    }
    return err;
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
    if (nk_bytes_compare(key, nk_buf_bytes(&iter->start)) <= 0) {
        iter->position = POSITION_START;
    } else if (iter->limit.size > 0 && nk_bytes_compare(key, nk_buf_bytes(&iter->limit)) >= 0) {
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

size_t lsm_iter_memory_bytes(const struct lsm_iter *iter)
{
    size_t bytes = sizeof *iter + iter->merge.source_max * sizeof *iter->merge.sources +
                   iter->start.capacity + iter->limit.capacity + iter->gap.capacity;
    for (size_t i = 0; i < iter->merge.source_count; i++) {
        const struct lsm_table_cursor *cursor = iter->merge.sources[i].cursor;
        if (cursor != NULL) {
            bytes += sizeof *cursor + (cursor->data != NULL ? cursor->data->size : 0);
        }
    }
    return bytes;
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
        key = nk_buf_bytes(&iter->start);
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
        key = nk_buf_bytes(&iter->limit);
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
    return forward ? iter->limit.size > 0 && nk_bytes_compare(key, nk_buf_bytes(&iter->limit)) >= 0
                   : nk_bytes_compare(key, nk_buf_bytes(&iter->start)) < 0;
}
