#pragma once

/* Reads the records of one keyspace from a snapshot. Commands, queries and backups all read through
 * a view, on the event loop thread or on a worker.
 *
 * With LSM_MEMORY, every function may return NK_WOULD_BLOCK, either because a record is on disk or
 * because the view has done as much work as the event loop can afford. The caller then starts again
 * on a worker. */

#include "records.h"

struct keyspace_view {
    /* The caller sets these fields and zeroes the others. */
    const struct kv_reader *reader;
    enum lsm_reach reach;

    /* One unit for each record that has been read or skipped, plus one for every 2 KiB of its
     * value. */
    size_t work;

    /* The number of records that cursors may skip before they charge them for compaction. Each live
     * record adds one. */
    size_t skip_allowance;
    struct keyspace_meta meta;

    /* Whether the selected keyspace has a record. */
    bool has_record;

    /* The value of the last point lookup. */
    struct nk_buf value;
};

/* Directs the view to the keyspace `name`, which need not exist, and applies the revision floor. */
enum nk_err keyspace_view_select(struct keyspace_view *view, struct nk_bytes name);
void keyspace_view_deinit(struct keyspace_view *view);

/* Returns whether a read that can be continued later has done the work of one slice. */
bool keyspace_slice_has_ended(const struct keyspace_view *view);

/* Reads the record of the keyspace or the copy `name`, depending on `space`. Returns NK_NOT_FOUND
 * if there is no such record. */
enum nk_err keyspace_get_meta(struct keyspace_view *view, enum kv_space space, struct nk_bytes name,
                              struct keyspace_meta *out_meta);

/* Returns the oldest revision whose state and events are still stored. The previous values of that
 * revision's events may have been removed. */
int64_t keyspace_oldest_revision(const struct keyspace_view *view);

/* Returns the mod_revision that clients see, which is the floor for a key that has survived a
 * recovery and has not been changed since. */
int64_t keyspace_mod_revision(const struct keyspace_view *view, const struct keyspace_head *head);

/* Looks up a live record, and leaves its value in view->value. */
enum nk_err keyspace_get(struct keyspace_view *view, const struct kv_key *key);

/* Returns a zeroed head if the key has no record. */
enum nk_err keyspace_get_head(struct keyspace_view *view, struct nk_bytes key,
                              struct keyspace_head *out_head);

/* Returns NK_CORRUPT if the event is missing. The event is valid until the next lookup. */
enum nk_err keyspace_get_event(struct keyspace_view *view, struct keyspace_position position,
                               struct keyspace_event *out_event);

/* Gets the value of a live key, and reads its event unless `inline_value` has the value. The result
 * is valid until the next lookup. */
enum nk_err keyspace_get_value(struct keyspace_view *view, const struct keyspace_head *head,
                               struct nk_bytes inline_value, struct nk_bytes *out_value);

/* Returns NK_NOT_FOUND if the lease has no record. */
enum nk_err keyspace_get_lease(struct keyspace_view *view, int64_t id,
                               struct keyspace_lease *out_lease);

/* ---- Cursors ---- */

struct keyspace_cursor {
    struct keyspace_view *view;

    /* NULL if the range is empty, or consists only of `start`. */
    struct lsm_iter *iter;
    struct kv_key start;
    bool start_is_pending;

    /* The number of bytes that are removed from the front of each tree key. */
    size_t prefix_size;

    /* The metadata of the last record that `iter` has returned. */
    struct lsm_entry entry;

    /* The value in the last head that the cursor has returned, or nothing. It is valid until the
     * cursor moves or is closed. For a single key, any lookup of the view invalidates it too. */
    struct nk_bytes inline_value;
};

/* These functions open a cursor over a key space, over all records of the ID `id` from the suffix
 * `start` on, over a whole table, over the heads that `key` and `range_end` select as in a
 * RangeRequest, over the events from `start` on, and over the keys of a lease from `start` on. */
void keyspace_open_space(struct keyspace_cursor *cursor, struct keyspace_view *view,
                         enum kv_space space);
void keyspace_open_records(struct keyspace_cursor *cursor, struct keyspace_view *view, uint64_t id,
                           struct nk_bytes start);
void keyspace_open_table(struct keyspace_cursor *cursor, struct keyspace_view *view,
                         enum keyspace_table table);
void keyspace_open_heads(struct keyspace_cursor *cursor, struct keyspace_view *view,
                         struct nk_bytes key, struct nk_bytes range_end);
void keyspace_open_events(struct keyspace_cursor *cursor, struct keyspace_view *view,
                          struct keyspace_position start);
void keyspace_open_attachments(struct keyspace_cursor *cursor, struct keyspace_view *view,
                               int64_t lease, struct nk_bytes start);

/* A zeroed or closed cursor is also accepted. */
void keyspace_cursor_close(struct keyspace_cursor *cursor);

/* These functions return the next live record, or NK_NOT_FOUND at the end. The bytes are valid
 * until the cursor moves. keyspace_next_head also returns the heads of deleted keys. */
enum nk_err keyspace_next_record(struct keyspace_cursor *cursor, struct nk_bytes *out_suffix,
                                 struct nk_bytes *out_value);
enum nk_err keyspace_next_key(struct keyspace_cursor *cursor, struct nk_bytes *out_key);
enum nk_err keyspace_next_head(struct keyspace_cursor *cursor, struct nk_bytes *out_key,
                               struct keyspace_head *out_head);
enum nk_err keyspace_next_event(struct keyspace_cursor *cursor, struct keyspace_event *out_event);
enum nk_err keyspace_next_lease(struct keyspace_cursor *cursor, struct keyspace_lease *out_lease);

/* Returns the next record, and sets cursor->entry.tombstone if it is a tombstone. */
enum nk_err keyspace_step_record(struct keyspace_cursor *cursor, struct nk_bytes *out_suffix,
                                 struct nk_bytes *out_value);

/* Returns the next head like keyspace_next_head, but returns a zeroed head for a tombstone instead
 * of skipping it. The caller can therefore stop within a long run of tombstones. */
enum nk_err keyspace_step_head(struct keyspace_cursor *cursor, struct nk_bytes *out_key,
                               struct keyspace_head *out_head);

/* These functions direct the cursor's view to the next keyspace that has data. The second also
 * stops at a keyspace that has only been created. The cursor must be over
 * KV_SPACE_KEYSPACE_NAME. */
enum nk_err keyspace_select_next(struct keyspace_cursor *cursor, struct nk_bytes *out_name);
enum nk_err keyspace_select_next_created(struct keyspace_cursor *cursor, struct nk_bytes *out_name);

/* Closes the cursor after a loop that has ended with `err`, and returns the loop's result. */
static inline enum nk_err keyspace_cursor_finish(struct keyspace_cursor *cursor, enum nk_err err)
{
    keyspace_cursor_close(cursor);
    return err == NK_NOT_FOUND ? NK_OK : err;
}

/* Returns whether a keyspace must reject puts because of a quota, which is 0 if there is none. The
 * quota does not apply to a keyspace without keys whose history has been collected, because the
 * deletions of its last revision can be collected only after another revision. */
static inline bool keyspace_exceeds_quota(const struct keyspace_meta *meta, uint64_t quota_bytes)
{
    bool can_shrink = meta->key_count > 0 || meta->collected < meta->revision;
    return quota_bytes != 0 && meta->bytes > quota_bytes && can_shrink;
}

/* Returns whether `range_end` stands for a range without an upper bound. */
static inline bool keyspace_is_unbounded(struct nk_bytes range_end)
{
    return range_end.size == 1 && range_end.data[0] == 0;
}

/* Returns whether `key` is in a range whose `end` is not empty. */
static inline bool keyspace_is_in_range(struct nk_bytes key, struct nk_bytes start,
                                        struct nk_bytes end)
{
    return nk_bytes_compare(key, start) >= 0 &&
           (keyspace_is_unbounded(end) || nk_bytes_compare(key, end) < 0);
}
