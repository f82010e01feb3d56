#pragma once

/* A merging iterator that combines sorted sources and yields the newest record of each key, in
 * either direction. It does not allocate per record. Its functions block on disk I/O and must be
 * called by one thread at a time. */

#include "services/shardhost/engine/lsm/memtable.h"
#include "services/shardhost/engine/lsm/table_reader.h"

/* A sorted run: a memtable, a single level-0 table, or non-overlapping tables of a deeper level. */
struct lsm_merge_source {
    /* Used only if `tables` is NULL. */
    struct lsm_memtable_cursor memtable;
    struct lsm_table *const *tables;
    size_t table_count;
    const struct lsm_scope *scope;

    /* The index of the table that `cursor` is in. */
    size_t at;

    /* Set if the source's seek has returned NK_WOULD_BLOCK. */
    bool is_waiting;

    /* NULL until the first seek. */
    struct lsm_table_cursor *cursor;
    struct lsm_readahead ahead;

    /* Set if the source is a single table that repeats keys. `repeated_key` then holds a copy of
     * the current key. */
    bool repeats_keys;
    struct nk_buf repeated_key;

    /* The current key and its lsm_key_prefix. */
    struct nk_bytes key;
    uint64_t prefix;
};

struct lsm_merge {
    /* The sources, newest first. NULL if the merge is not initialized. */
    struct lsm_merge_source *sources;
    size_t source_count;
    size_t source_max;

    /* A binary heap of the indexes of the sources that are not exhausted, with the next key on
     * top. */
    uint32_t *heap;
    size_t heap_count;
    bool forward;

    /* Set if a source is waiting. */
    bool is_seeking;

    /* The scope of the table cursors (see struct lsm_table_cursor), or NULL. The caller may set
     * this field before it adds sources. */
    const struct lsm_scope *scope;

    /* Table records with a higher index are ignored. The caller may lower this field before the
     * first seek. */
    uint64_t table_index_max;

    /* The number of records consumed so far, and how many of them were shadowed by a record in a
     * newer source. */
    uint64_t passed_count;
    uint64_t shadowed_count;
};

/* Initializes a merge for up to `source_max` sources. If `ahead_bytes` is positive, each source
 * reads that many bytes at a time and bypasses the block cache. Otherwise blocks are read
 * individually through the cache. */
void lsm_merge_init(struct lsm_merge *merge, size_t source_max, size_t ahead_bytes);
void lsm_merge_deinit(struct lsm_merge *merge);

/* Adds a source. Sources must be added from newest to oldest before the first seek, and must
 * outlive the merge. Memtable records with an index above `index_max` are ignored. */
void lsm_merge_add_memtable(struct lsm_merge *merge, const struct lsm_memtable *memtable,
                            uint64_t index_max);
void lsm_merge_add_tables(struct lsm_merge *merge, struct lsm_table *const *tables, size_t count);

/* Positions the merge and sets its direction. A forward seek finds the first key at or after `key`.
 * A backward seek finds the last key before `key`, or equal to it if `inclusive` is set, and a NULL
 * `key` selects the last key. Returns NK_NOT_FOUND if there is no such key, or NK_IO, NK_CORRUPT or
 * NK_FORMAT_TOO_NEW.
 *
 * Depending on the scope, may also return NK_WOULD_BLOCK. The next call must then have the same
 * arguments, and continues with the sources that are not yet positioned. */
enum nk_err lsm_merge_seek(struct lsm_merge *merge, const struct nk_bytes *key, bool inclusive,
                           bool forward);

/* Advances in the direction of the last seek, which must have succeeded. Returns the same errors as
 * lsm_merge_seek. */
enum nk_err lsm_merge_next(struct lsm_merge *merge);

/* Loads the value of the current record, which is necessary only if the merge has a scope. */
enum nk_err lsm_merge_load_value(struct lsm_merge *merge);

/* Returns the current record, which is valid until the merge moves. A value that has not been
 * loaded is empty. */
void lsm_merge_record(const struct lsm_merge *merge, struct nk_bytes *out_key,
                      struct lsm_entry *out_entry, struct nk_bytes *out_value);

/* Records an error at the location of the current record, which must come from a table, and returns
 * `err`. */
enum nk_err lsm_merge_fault(const struct lsm_merge *merge, enum nk_err err, const char *what);
