/* A record is reached through three levels of blocks. The top-level index points to an index block,
 * which points to a data block (FORMAT.md). Lookups, iterators and compactions share this code, and
 * differ in where the blocks come from and whether they are cached. In addition, an iterator stops
 * at the index entry of a large record, and loads its data block only if the value is needed. */

#include "services/shardhost/engine/lsm/table_reader.h"

#include "common/base/alloc.h"
#include "services/shardhost/engine/lsm/table_format.h"

static enum nk_err check_prefix_filter(struct lsm_table_cursor *cursor);
static enum nk_err descend_to_key(struct lsm_table_cursor *cursor, struct nk_bytes key);
static enum nk_err descend_to_last(struct lsm_table_cursor *cursor);
static enum nk_err next_block(struct lsm_table_cursor *cursor, bool forward);
static enum nk_err decode_record(struct lsm_table_cursor *cursor);

static enum nk_err report_corruption(struct lsm_table_cursor *cursor, const char *what)
{
    return lsm_table_fault(cursor->table, NK_CORRUPT, cursor->block_offset, what);
}

/* Reports corruption unless `err` is NK_OK. Used where a valid table always has an entry. */
static enum nk_err must_exist(struct lsm_table_cursor *cursor, enum nk_err err)
{
    return err == NK_OK ? NK_OK : report_corruption(cursor, "bad block");
}

enum nk_err lsm_table_get(struct lsm_table *table, struct nk_bytes key, uint64_t hash,
                          struct lsm_lookup *lookup, struct lsm_entry *out_entry,
                          struct nk_buf *out_value)
{
    const struct lsm_table_meta *meta = lsm_table_meta(table);
    if (nk_bytes_compare(key, meta->smallest) < 0 || nk_bytes_compare(key, meta->largest) > 0) {
        return NK_NOT_FOUND;
    }
    enum nk_err err = lsm_table_check_filter(table, LSM_FILTER_KEYS, hash, lookup);
    if (err != NK_OK) {
        return err;
    }
    struct lsm_table_cursor cursor;
    lsm_table_cursor_init(&cursor, table);
    cursor.lookup = lookup;
    err = descend_to_key(&cursor, key);
    if (err == NK_OK) {
        err = lsm_block_seek(&cursor.at_data, key);
        if (err == NK_CORRUPT) {
            err = report_corruption(&cursor, "bad block");
        } else if (err == NK_OK && !nk_bytes_equal(lsm_block_key(&cursor.at_data), key)) {
            err = NK_NOT_FOUND;
        }
    }
    if (err == NK_OK) {
        err = decode_record(&cursor);
    }
    if (err == NK_OK) {
        *out_entry = cursor.entry;
        lsm_lookup_copy_value(lookup, cursor.value, out_value);
    }
    lsm_table_cursor_deinit(&cursor);
    return err;
}

/* ---- Cursors ---- */

void lsm_table_cursor_init(struct lsm_table_cursor *cursor, struct lsm_table *table)
{
    cursor->table = table;
    cursor->ahead = NULL;
    cursor->lookup = NULL;
    cursor->scope = NULL;
    cursor->has_top = false;
    cursor->has_prefetched = false;
    cursor->in_index = false;
    cursor->top = NULL;
    cursor->index = NULL;
    cursor->data = NULL;
    cursor->block_offset = 0;
    cursor->long_keys = NULL;
}

void lsm_table_cursor_deinit(struct lsm_table_cursor *cursor)
{
    lsm_cached_release(&cursor->top);
    lsm_cached_release(&cursor->index);
    lsm_cached_release(&cursor->data);
    nk_free(cursor->long_keys);
    cursor->long_keys = NULL;
}

static void assign_key_buffers(struct lsm_table_cursor *cursor, const struct lsm_footer *footer)
{
    bool is_long = footer->version > LSM_TABLE_VERSION_SHORT_KEYS;
    if (is_long && cursor->long_keys == NULL) {
        cursor->long_keys = nk_alloc(LSM_LONG_KEYS_BYTES);
    }
    uint8_t *keys = is_long ? cursor->long_keys : cursor->short_keys;
    size_t bytes_max = is_long ? LSM_KEY_BYTES_MAX : LSM_SHORT_KEY_BYTES_MAX;
    struct lsm_block_cursor *levels[] = {&cursor->at_top, &cursor->at_index, &cursor->at_data};
    for (size_t i = 0; i < NK_COUNT_OF(levels); i++) {
        levels[i]->key = keys + i * LSM_KEY_BUFFER_BYTES(bytes_max);
        levels[i]->key_bytes_max = bytes_max;
    }
}

/* Completes a movement within the current data block that returned `err`. If the block is
 * exhausted, continues with the adjacent block. */
static enum nk_err finish_move(struct lsm_table_cursor *cursor, enum nk_err err, bool forward)
{
    err = err == NK_NOT_FOUND ? next_block(cursor, forward) : must_exist(cursor, err);
    return err == NK_OK ? decode_record(cursor) : err;
}

enum nk_err lsm_table_cursor_seek(struct lsm_table_cursor *cursor, struct nk_bytes key)
{
    enum nk_err err = check_prefix_filter(cursor);
    if (err == NK_OK) {
        err = descend_to_key(cursor, key);
    }
    if (err != NK_OK || cursor->in_index) {
        return err;
    }
    return finish_move(cursor, lsm_block_seek(&cursor->at_data, key), true);
}

enum nk_err lsm_table_cursor_seek_back(struct lsm_table_cursor *cursor, const struct nk_bytes *key,
                                       bool inclusive)
{
    enum nk_err err = check_prefix_filter(cursor);
    if (err != NK_OK) {
        return err;
    }
    err = key == NULL ? NK_NOT_FOUND : descend_to_key(cursor, *key);

    /* All keys of the table are before `key`. */
    if (err == NK_NOT_FOUND) {
        err = descend_to_last(cursor);
        return err == NK_OK ? decode_record(cursor) : err;
    }
    if (err != NK_OK) {
        return err;
    }
    if (cursor->in_index) {
        bool found = inclusive && nk_bytes_equal(lsm_table_cursor_key(cursor), *key);
        return found ? NK_OK : lsm_table_cursor_prev(cursor);
    }
    return finish_move(cursor, lsm_block_seek_back(&cursor->at_data, *key, inclusive), false);
}

enum nk_err lsm_table_cursor_next(struct lsm_table_cursor *cursor)
{
    enum nk_err err = cursor->in_index ? NK_NOT_FOUND : lsm_block_next(&cursor->at_data);
    return finish_move(cursor, err, true);
}

enum nk_err lsm_table_cursor_prev(struct lsm_table_cursor *cursor)
{
    enum nk_err err = cursor->in_index ? NK_NOT_FOUND : lsm_block_prev(&cursor->at_data);
    return finish_move(cursor, err, false);
}

static enum nk_err decode_record(struct lsm_table_cursor *cursor)
{
    if (cursor->in_index) {
        return NK_OK;
    }
    if (lsm_entry_decode(cursor->at_data.value, &cursor->entry, &cursor->value) != NK_OK) {
        return report_corruption(cursor, "bad record");
    }
    return NK_OK;
}

/* ---- Loading blocks ---- */

/* Returns the options for reading one block if the cursor has no `lookup`. */
static struct lsm_lookup default_lookup(const struct lsm_table_cursor *cursor)
{
    enum lsm_reach reach = cursor->scope != NULL ? cursor->scope->reach : LSM_DISK;
    if (reach == LSM_PREFETCH && cursor->has_prefetched) {
        reach = LSM_DISK;
    }
    return (struct lsm_lookup){.reach = reach, .bypass_cache = cursor->ahead != NULL};
}

/* Records the result of a read with default_lookup. */
static void end_default_lookup(struct lsm_table_cursor *cursor, const struct lsm_lookup *lookup,
                               enum nk_err err)
{
    if (err == NK_WOULD_BLOCK || lookup->misses > 0) {
        cursor->has_prefetched = lookup->reach == LSM_PREFETCH;
    }
    lsm_lookup_end(lookup, err, lsm_table_stats(cursor->table));
}

/* Returns NK_NOT_FOUND if the prefix filter shows that the table has no key in the scope. */
static enum nk_err check_prefix_filter(struct lsm_table_cursor *cursor)
{
    /* A cursor that has loaded the top-level index has already passed the filter. */
    uint64_t hash = 0;
    if (cursor->scope == NULL || cursor->has_top ||
        !lsm_table_hash_range(cursor->table, cursor->scope->bounds, &hash)) {
        return NK_OK;
    }
    struct lsm_lookup lookup = default_lookup(cursor);
    enum nk_err err = lsm_table_check_filter(cursor->table, LSM_FILTER_PREFIXES, hash, &lookup);
    end_default_lookup(cursor, &lookup, err);
    return err;
}

static enum nk_err load_top_index(struct lsm_table_cursor *cursor)
{
    if (cursor->has_top) {
        return NK_OK;
    }
    const struct lsm_footer *footer = NULL;
    struct lsm_cached *block = NULL;
    struct lsm_lookup local = default_lookup(cursor);
    struct lsm_lookup *lookup = cursor->lookup != NULL ? cursor->lookup : &local;
    enum nk_err err = lsm_table_footer(cursor->table, lookup->reach, &footer);
    if (err == NK_OK) {
        assign_key_buffers(cursor, footer);
        cursor->block_offset = footer->index.offset;
        err = lsm_table_top(cursor->table, footer->index, lookup, &block, &cursor->top);
    }
    end_default_lookup(cursor, &local, err);
    if (err == NK_OK) {
        err = must_exist(cursor, lsm_block_open(&cursor->at_top, lsm_cached_bytes(block)));
    }
    cursor->has_top = err == NK_OK;
    return err;
}

static enum nk_err decode_index_value(struct lsm_table_cursor *cursor, struct nk_bytes bytes,
                                      struct lsm_index_value *out_value)
{
    uint64_t limit = lsm_table_meta(cursor->table)->size_bytes - LSM_FOOTER_BYTES;
    if (!lsm_index_value_decode(bytes, limit, out_value)) {
        return report_corruption(cursor, "bad handle");
    }
    cursor->block_offset = out_value->handle.offset;
    return NK_OK;
}

/* Loads a block through the block cache. */
static enum nk_err load_block(struct lsm_table_cursor *cursor, struct lsm_handle handle,
                              enum lsm_cache_class class, struct lsm_cached **block,
                              struct lsm_block_cursor *at)
{
    struct lsm_lookup local = default_lookup(cursor);
    struct lsm_lookup *lookup = cursor->lookup != NULL ? cursor->lookup : &local;
    lsm_cached_release(block);
    enum nk_err err = lsm_table_block(cursor->table, handle, class, lookup, block);
    end_default_lookup(cursor, &local, err);
    return err == NK_OK ? must_exist(cursor, lsm_block_open(at, lsm_cached_bytes(*block))) : err;
}

static enum nk_err load_index_block(struct lsm_table_cursor *cursor)
{
    struct lsm_index_value target;
    enum nk_err err = decode_index_value(cursor, cursor->at_top.value, &target);
    if (err != NK_OK) {
        return err;
    }

    /* A seek that is repeated after a prefetch must not make the block look popular. */
    if (cursor->index != NULL && cursor->index_offset == target.handle.offset) {
        return must_exist(cursor,
                          lsm_block_open(&cursor->at_index, lsm_cached_bytes(cursor->index)));
    }
    cursor->index_offset = target.handle.offset;

    /* A scan of many databases reads thousands of index blocks that it may never need again. */
    enum lsm_cache_class class =
        cursor->scope != NULL ? LSM_CACHE_LOW_PRIORITY : LSM_CACHE_HIGH_PRIORITY;
    return load_block(cursor, target.handle, class, &cursor->index, &cursor->at_index);
}

/* Returns the stored bytes of the block at `handle`. If they are not already buffered, refills the
 * readahead buffer starting at that block. */
static enum nk_err read_ahead(struct lsm_table_cursor *cursor, struct lsm_handle handle,
                              const uint8_t **out_stored)
{
    struct lsm_readahead *ahead = cursor->ahead;
    size_t needed = (size_t)handle.size + LSM_TRAILER_BYTES;
    if (handle.offset < ahead->offset ||
        handle.offset + needed > ahead->offset + ahead->stored.size) {
        const struct lsm_footer *footer = NULL;
        enum nk_err err = lsm_table_footer(cursor->table, LSM_DISK, &footer);
        if (err != NK_OK) {
            return err;
        }
        uint64_t data_end =
            footer->filters_offset > 0 ? footer->filters_offset : footer->index.offset;
        uint64_t end = nk_max_u64(handle.offset + needed, data_end);
        size_t size =
            (size_t)nk_min_u64(end - handle.offset, nk_max_size(ahead->size_bytes, needed));
        nk_buf_clear(&ahead->stored);
        err =
            lsm_table_read(cursor->table, handle.offset, nk_buf_extend(&ahead->stored, size), size);
        if (err != NK_OK) {
            nk_buf_clear(&ahead->stored);
            return err;
        }
        ahead->offset = handle.offset;
    }
    *out_stored = ahead->stored.data + (handle.offset - ahead->offset);
    return NK_OK;
}

/* The block of a large record is not retained, because a seek stops at its index entry. */
static bool retains_data_block(const struct lsm_table_cursor *cursor)
{
    return cursor->scope != NULL && cursor->scope->retains_blocks && !cursor->in_index;
}

static enum nk_err load_data_block(struct lsm_table_cursor *cursor, struct lsm_handle handle)
{
    if (cursor->ahead == NULL) {
        /* Only point lookups have a `lookup`. */
        enum lsm_cache_class class = cursor->lookup != NULL       ? LSM_CACHE_LOW_PRIORITY
                                     : retains_data_block(cursor) ? LSM_CACHE_RETAINED
                                                                  : LSM_CACHE_TRANSIENT;
        return load_block(cursor, handle, class, &cursor->data, &cursor->at_data);
    }
    const uint8_t *stored = NULL;
    struct nk_bytes raw;
    enum nk_err err = read_ahead(cursor, handle, &stored);
    if (err == NK_OK) {
        err = lsm_table_unpack(cursor->table, handle, stored, &cursor->ahead->raw, &raw);
    }
    return err == NK_OK ? must_exist(cursor, lsm_block_open(&cursor->at_data, raw)) : err;
}

/* Loads the data block of the current index entry. For an iterator and a large record, makes the
 * index entry the current record instead. */
static enum nk_err enter_data_block(struct lsm_table_cursor *cursor)
{
    struct lsm_index_value target;
    enum nk_err err = decode_index_value(cursor, cursor->at_index.value, &target);
    if (err != NK_OK) {
        return err;
    }
    cursor->in_index = target.is_large && cursor->scope != NULL;
    if (!cursor->in_index) {
        return load_data_block(cursor, target.handle);
    }
    lsm_cached_release(&cursor->data);
    cursor->entry = target.entry;
    cursor->value = (struct nk_bytes){0};
    return NK_OK;
}

enum nk_err lsm_table_cursor_load_value(struct lsm_table_cursor *cursor)
{
    if (!cursor->in_index || cursor->data != NULL) {
        return NK_OK;
    }
    struct lsm_index_value target;
    enum nk_err err = decode_index_value(cursor, cursor->at_index.value, &target);
    if (err == NK_OK) {
        err = load_data_block(cursor, target.handle);
    }
    if (err != NK_OK) {
        return err;
    }
    struct lsm_entry entry;
    bool matches = lsm_block_next(&cursor->at_data) == NK_OK &&
                   nk_bytes_equal(lsm_block_key(&cursor->at_data), lsm_table_cursor_key(cursor)) &&
                   lsm_entry_decode(cursor->at_data.value, &entry, &cursor->value) == NK_OK &&
                   lsm_entry_equal(&entry, &cursor->entry);
    return matches ? NK_OK : report_corruption(cursor, "record does not match its index entry");
}

void lsm_readahead_deinit(struct lsm_readahead *ahead)
{
    nk_buf_deinit(&ahead->stored);
    nk_buf_deinit(&ahead->raw);
}

/* ---- Index traversal ---- */

/* Enters the data block that the index selects for `key`. It contains either the first key at or
 * after `key` or the keys just before it. Returns NK_NOT_FOUND if all keys are before `key`. */
static enum nk_err descend_to_key(struct lsm_table_cursor *cursor, struct nk_bytes key)
{
    enum nk_err err = load_top_index(cursor);
    if (err == NK_OK) {
        err = lsm_block_seek(&cursor->at_top, key);
        if (err == NK_NOT_FOUND) {
            return err;
        }
        err = must_exist(cursor, err);
    }
    if (err == NK_OK) {
        err = load_index_block(cursor);
    }
    if (err == NK_OK) {
        err = must_exist(cursor, lsm_block_seek(&cursor->at_index, key));
    }
    return err == NK_OK ? enter_data_block(cursor) : err;
}

/* Moves to the last entry of the last data block. */
static enum nk_err descend_to_last(struct lsm_table_cursor *cursor)
{
    enum nk_err err = load_top_index(cursor);
    if (err == NK_OK) {
        err = must_exist(cursor, lsm_block_last(&cursor->at_top));
    }
    if (err == NK_OK) {
        err = load_index_block(cursor);
    }
    if (err == NK_OK) {
        err = must_exist(cursor, lsm_block_last(&cursor->at_index));
    }
    if (err == NK_OK) {
        err = enter_data_block(cursor);
    }
    if (err != NK_OK || cursor->in_index) {
        return err;
    }
    return must_exist(cursor, lsm_block_last(&cursor->at_data));
}

/* Returns whether every key that is at most the current key of `index` is before the bounds. */
static bool ends_before_bounds(const struct lsm_table_cursor *cursor,
                               const struct lsm_block_cursor *index)
{
    return cursor->scope != NULL &&
           nk_bytes_compare(lsm_block_key(index), cursor->scope->bounds.start) < 0;
}

/* Moves to the next index entry. All keys of its block follow the key of the current entry. */
static enum nk_err next_index_entry(struct lsm_table_cursor *cursor)
{
    if (cursor->scope != NULL &&
        !nk_key_range_ends_after(cursor->scope->bounds, lsm_block_key(&cursor->at_index))) {
        return NK_NOT_FOUND;
    }
    enum nk_err err = lsm_block_next(&cursor->at_index);
    if (err != NK_NOT_FOUND) {
        return must_exist(cursor, err);
    }
    err = lsm_block_next(&cursor->at_top);
    if (err != NK_OK) {
        return err == NK_NOT_FOUND ? err : must_exist(cursor, err);
    }
    err = load_index_block(cursor);
    return err == NK_OK ? must_exist(cursor, lsm_block_next(&cursor->at_index)) : err;
}

static enum nk_err previous_index_entry(struct lsm_table_cursor *cursor)
{
    enum nk_err err = lsm_block_prev(&cursor->at_index);
    if (err == NK_OK) {
        return ends_before_bounds(cursor, &cursor->at_index) ? NK_NOT_FOUND : NK_OK;
    }
    err = err == NK_NOT_FOUND ? lsm_block_prev(&cursor->at_top) : err;
    if (err != NK_OK) {
        return err == NK_NOT_FOUND ? err : must_exist(cursor, err);
    }
    err = ends_before_bounds(cursor, &cursor->at_top) ? NK_NOT_FOUND : load_index_block(cursor);
    return err == NK_OK ? must_exist(cursor, lsm_block_last(&cursor->at_index)) : err;
}

/* Moves to the first entry of the next data block, or to the last entry of the previous one. */
static enum nk_err next_block(struct lsm_table_cursor *cursor, bool forward)
{
    if (retains_data_block(cursor)) {
        lsm_table_demote_block(cursor->table, cursor->data);
    }
    enum nk_err err = forward ? next_index_entry(cursor) : previous_index_entry(cursor);
    if (err == NK_OK) {
        err = enter_data_block(cursor);
    }
    if (err != NK_OK || cursor->in_index) {
        return err;
    }
    return must_exist(cursor, forward ? lsm_block_next(&cursor->at_data)
                                      : lsm_block_last(&cursor->at_data));
}
