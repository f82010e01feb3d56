#include "view.h"

#include "common/base/keyspace_instance.h"

#include "services/shardhost/engine/kv/expire.h"

/* The work that a view may do on the event loop, which takes about half a millisecond. */
#define MEMORY_WORK_MAX ((size_t)1024)
#define WORK_UNIT_BYTES ((size_t)(2 * NK_KIB))

/* The work of one slice on a worker. */
#define SLICE_WORK      ((size_t)4096)

/* A slice on the event loop ends this much earlier than it must, so that it can finish its key. */
#define KEY_WORK        ((size_t)8)

bool keyspace_slice_has_ended(const struct keyspace_view *view)
{
    return view->work >= (view->reach == LSM_MEMORY ? MEMORY_WORK_MAX - KEY_WORK : SLICE_WORK);
}

static bool must_leave_event_loop(const struct keyspace_view *view)
{
    return view->reach == LSM_MEMORY && view->work >= MEMORY_WORK_MAX;
}

enum nk_err keyspace_get(struct keyspace_view *view, const struct kv_key *key)
{
    if (must_leave_event_loop(view)) {
        return NK_WOULD_BLOCK;
    }
    struct lsm_entry entry;
    nk_buf_clear(&view->value);
    enum nk_err err = lsm_snapshot_get(view->reader->snapshot, kv_key_bytes(key), view->reach,
                                       &entry, &view->value);
    view->work += 1 + (key->size + view->value.size) / WORK_UNIT_BYTES;
    return err == NK_OK && entry.tombstone ? NK_NOT_FOUND : err;
}

/* Advances a keyspace to the floor. This happens on every read, because raising the floor rewrites
 * no record. The history below the floor may be collected at once, because no request can use
 * it. */
static void apply_floor(struct keyspace_meta *meta, int64_t floor)
{
    if (meta->revision < floor) {
        meta->revision = floor;
        meta->compacted = floor;
        if (meta->collecting == meta->collected) {
            meta->collecting = floor;
            meta->collect_at_ms = 0;
        }
    }
}

enum nk_err keyspace_get_meta(struct keyspace_view *view, enum kv_space space, struct nk_bytes name,
                              struct keyspace_meta *out_meta)
{
    if (name.size == 0 || name.size > NK_KEYSPACE_NAME_BYTES_MAX) {
        return NK_CORRUPT;
    }
    struct kv_key key;
    kv_key_make(&key, space, name);
    enum nk_err err = keyspace_get(view, &key);
    return err == NK_OK ? keyspace_meta_decode(nk_buf_bytes(&view->value), out_meta) : err;
}

enum nk_err keyspace_view_select(struct keyspace_view *view, struct nk_bytes name)
{
    view->meta = (struct keyspace_meta){
        .revision = 1,
        .compacted = -1,
        .instance = view->reader->keyspaces.may_lack_keyspaces ? NK_KEYSPACE_DELETED : 0};
    enum nk_err err = keyspace_get_meta(view, KV_SPACE_KEYSPACE_NAME, name, &view->meta);
    view->has_record = err == NK_OK;
    apply_floor(&view->meta, view->reader->keyspaces.floor);
    return err == NK_NOT_FOUND ? NK_OK : err;
}

int64_t keyspace_mod_revision(const struct keyspace_view *view, const struct keyspace_head *head)
{
    const struct kv_keyspaces *shard = &view->reader->keyspaces;
    bool has_survived = head->version != 0 && view->meta.id <= shard->recovered_id &&
                        head->position.revision < shard->floor;
    return has_survived ? shard->floor : head->position.revision;
}

void keyspace_view_deinit(struct keyspace_view *view)
{
    nk_buf_deinit(&view->value);
}

int64_t keyspace_oldest_revision(const struct keyspace_view *view)
{
    const struct keyspace_meta *meta = &view->meta;
    int64_t oldest = meta->cursor.revision != 0 ? meta->collecting : meta->collected;
    return oldest > view->reader->keyspaces.floor ? oldest : view->reader->keyspaces.floor;
}

enum nk_err keyspace_get_head(struct keyspace_view *view, struct nk_bytes key,
                              struct keyspace_head *out_head)
{
    struct kv_key name;
    keyspace_head_key(&name, view->meta.id, key);
    enum nk_err err = keyspace_get(view, &name);
    if (err == NK_NOT_FOUND) {
        *out_head = (struct keyspace_head){0};
        return NK_OK;
    }
    return err == NK_OK
               ? keyspace_head_decode(nk_buf_bytes(&view->value), out_head, &(struct nk_bytes){0})
               : err;
}

enum nk_err keyspace_get_event(struct keyspace_view *view, struct keyspace_position position,
                               struct keyspace_event *out_event)
{
    struct kv_key name;
    keyspace_event_key(&name, view->meta.id, position);
    enum nk_err err = keyspace_get(view, &name);
    if (err == NK_OK) {
        err = keyspace_event_decode(nk_buf_bytes(&view->value), out_event);
    }
    bool is_missing = err == NK_NOT_FOUND ||
                      (err == NK_OK && !keyspace_is_same(out_event->head.position, position));
    return is_missing ? NK_CORRUPT : err;
}

enum nk_err keyspace_get_value(struct keyspace_view *view, const struct keyspace_head *head,
                               struct nk_bytes inline_value, struct nk_bytes *out_value)
{
    if (inline_value.size == head->value_size) {
        *out_value = inline_value;
        return NK_OK;
    }
    struct keyspace_event event;
    enum nk_err err = keyspace_get_event(view, head->position, &event);
    if (err == NK_OK && event.value.size != head->value_size) {
        return NK_CORRUPT;
    }
    if (err == NK_OK) {
        *out_value = event.value;
    }
    return err;
}

static struct nk_bytes without_prefix(struct nk_bytes key, size_t prefix_size)
{
    return nk_bytes_of(key.data + prefix_size, key.size - prefix_size);
}

/* Decodes a lease, and restarts its TTL at the last restore, import or recovery. Clients could not
 * renew their leases during a restore or an import, and a recovery may have lost renewals. */
static enum nk_err decode_lease(const struct keyspace_view *view, struct nk_bytes suffix,
                                struct nk_bytes value, struct keyspace_lease *out_lease)
{
    enum nk_err err = keyspace_lease_decode(suffix, value, out_lease);
    if (err == NK_OK && out_lease->ttl_s != 0) {
        uint64_t start_ms = nk_max_u64(view->meta.copied_ms, view->reader->keyspaces.floor_ms);
        uint64_t ttl_ms = (uint64_t)out_lease->ttl_s * NK_MS_PER_SEC;
        out_lease->deadline_ms = nk_max_u64(out_lease->deadline_ms, kv_expire_at(start_ms, ttl_ms));
    }
    return err;
}

enum nk_err keyspace_get_lease(struct keyspace_view *view, int64_t id,
                               struct keyspace_lease *out_lease)
{
    struct kv_key name;
    keyspace_lease_key(&name, view->meta.id, id);
    enum nk_err err = keyspace_get(view, &name);
    struct nk_bytes suffix = without_prefix(kv_key_bytes(&name), KEYSPACE_PREFIX_BYTES);
    return err == NK_OK ? decode_lease(view, suffix, nk_buf_bytes(&view->value), out_lease) : err;
}

/* ---- Cursors ---- */

static void init_cursor(struct keyspace_cursor *cursor, struct keyspace_view *view,
                        size_t prefix_size)
{
    cursor->view = view;
    cursor->iter = NULL;
    cursor->start_is_pending = false;
    cursor->prefix_size = prefix_size;
    cursor->inline_value = (struct nk_bytes){0};
}

static void open_up_to(struct keyspace_cursor *cursor, const struct kv_key *limit)
{
    struct nk_bytes start = kv_key_bytes(&cursor->start);
    if (nk_bytes_compare(start, kv_key_bytes(limit)) < 0) {
        lsm_iter_open(cursor->view->reader->snapshot, start, kv_key_bytes(limit), &cursor->iter);
        lsm_iter_set_reach(cursor->iter, cursor->view->reach);
    }
}

/* Opens the iterator for the keys from cursor->start on that have the same prefix. */
static void open_within_prefix(struct keyspace_cursor *cursor)
{
    NK_ASSERT(cursor->prefix_size <= cursor->start.size);
    struct kv_key limit;
    limit.size = cursor->prefix_size;
    memcpy(limit.bytes, cursor->start.bytes, limit.size);

    /* The limit is the prefix plus one. The carry ends at the first byte, which is a letter. */
    while (++limit.bytes[limit.size - 1] == 0) {
        limit.size--;
    }
    open_up_to(cursor, &limit);
}

void keyspace_open_space(struct keyspace_cursor *cursor, struct keyspace_view *view,
                         enum kv_space space)
{
    init_cursor(cursor, view, 1);
    cursor->start.bytes[0] = (uint8_t)space;
    cursor->start.size = 1;
    open_within_prefix(cursor);
}

void keyspace_open_records(struct keyspace_cursor *cursor, struct keyspace_view *view, uint64_t id,
                           struct nk_bytes start)
{
    init_cursor(cursor, view, KEYSPACE_PREFIX_BYTES - 1);
    keyspace_record_key(&cursor->start, id, start);
    open_within_prefix(cursor);
}

void keyspace_open_table(struct keyspace_cursor *cursor, struct keyspace_view *view,
                         enum keyspace_table table)
{
    init_cursor(cursor, view, KEYSPACE_PREFIX_BYTES);
    keyspace_table_key(&cursor->start, view->meta.id, table);
    open_within_prefix(cursor);
}

void keyspace_open_heads(struct keyspace_cursor *cursor, struct keyspace_view *view,
                         struct nk_bytes key, struct nk_bytes range_end)
{
    init_cursor(cursor, view, KEYSPACE_PREFIX_BYTES);
    keyspace_head_key(&cursor->start, view->meta.id, key);
    if (range_end.size == 0) {
        /* A single key is read with a point lookup, which can use the Bloom filters. */
        cursor->start_is_pending = true;
    } else if (keyspace_is_unbounded(range_end)) {
        open_within_prefix(cursor);
    } else {
        struct kv_key limit;
        keyspace_head_key(&limit, view->meta.id, range_end);
        open_up_to(cursor, &limit);
    }
}

void keyspace_open_events(struct keyspace_cursor *cursor, struct keyspace_view *view,
                          struct keyspace_position start)
{
    init_cursor(cursor, view, KEYSPACE_PREFIX_BYTES);
    keyspace_event_key(&cursor->start, view->meta.id, start);
    open_within_prefix(cursor);
}

void keyspace_open_attachments(struct keyspace_cursor *cursor, struct keyspace_view *view,
                               int64_t lease, struct nk_bytes start)
{
    init_cursor(cursor, view, KEYSPACE_PREFIX_BYTES + 8);
    keyspace_attachment_key(&cursor->start, view->meta.id, lease, start);
    open_within_prefix(cursor);
}

void keyspace_cursor_close(struct keyspace_cursor *cursor)
{
    lsm_iter_close(&cursor->iter);
}

/* Moves the iterator by one record, which may be a tombstone. As in a native scan, the dead records
 * that outnumber the live ones are charged to the tree, which then compacts them. */
static enum nk_err step_iterator(struct keyspace_cursor *cursor, struct nk_bytes *out_key,
                                 struct nk_bytes *out_value)
{
    struct keyspace_view *view = cursor->view;
    if (must_leave_event_loop(view)) {
        return NK_WOULD_BLOCK;
    }
    uint64_t shadowed_before = lsm_iter_shadowed_count(cursor->iter);
    enum nk_err err = lsm_iter_next(cursor->iter, out_key, &cursor->entry, out_value);
    size_t shadowed = (size_t)(lsm_iter_shadowed_count(cursor->iter) - shadowed_before);
    view->work +=
        1 + shadowed + (err == NK_OK ? (out_key->size + out_value->size) / WORK_UNIT_BYTES : 0);
    if (err != NK_OK) {
        return err;
    }
    size_t skipped = shadowed + cursor->entry.tombstone;
    view->skip_allowance += !cursor->entry.tombstone;
    if (skipped > view->skip_allowance) {
        lsm_iter_charge_skipped(cursor->iter, skipped - view->skip_allowance);
    }
    view->skip_allowance -= nk_min_size(skipped, view->skip_allowance);
    return NK_OK;
}

enum nk_err keyspace_step_record(struct keyspace_cursor *cursor, struct nk_bytes *out_suffix,
                                 struct nk_bytes *out_value)
{
    struct nk_bytes key = kv_key_bytes(&cursor->start);
    enum nk_err err = NK_NOT_FOUND;
    if (cursor->start_is_pending) {
        cursor->start_is_pending = false;
        cursor->entry.tombstone = false;
        err = keyspace_get(cursor->view, &cursor->start);
        *out_value = nk_buf_bytes(&cursor->view->value);
    } else if (cursor->iter != NULL) {
        err = step_iterator(cursor, &key, out_value);
    }
    if (err == NK_OK) {
        *out_suffix = without_prefix(key, cursor->prefix_size);
    }
    return err;
}

enum nk_err keyspace_next_record(struct keyspace_cursor *cursor, struct nk_bytes *out_suffix,
                                 struct nk_bytes *out_value)
{
    enum nk_err err;
    do {
        err = keyspace_step_record(cursor, out_suffix, out_value);
    } while (err == NK_OK && cursor->entry.tombstone);
    return err;
}

enum nk_err keyspace_next_key(struct keyspace_cursor *cursor, struct nk_bytes *out_key)
{
    struct nk_bytes value;
    return keyspace_next_record(cursor, out_key, &value);
}

enum nk_err keyspace_next_head(struct keyspace_cursor *cursor, struct nk_bytes *out_key,
                               struct keyspace_head *out_head)
{
    struct nk_bytes value;
    enum nk_err err = keyspace_next_record(cursor, out_key, &value);
    return err == NK_OK ? keyspace_head_decode(value, out_head, &cursor->inline_value) : err;
}

enum nk_err keyspace_step_head(struct keyspace_cursor *cursor, struct nk_bytes *out_key,
                               struct keyspace_head *out_head)
{
    struct nk_bytes value;
    enum nk_err err = keyspace_step_record(cursor, out_key, &value);
    if (err == NK_OK && cursor->entry.tombstone) {
        *out_head = (struct keyspace_head){0};
        return NK_OK;
    }
    return err == NK_OK ? keyspace_head_decode(value, out_head, &cursor->inline_value) : err;
}

enum nk_err keyspace_next_event(struct keyspace_cursor *cursor, struct keyspace_event *out_event)
{
    struct nk_bytes suffix;
    struct nk_bytes value;
    enum nk_err err = keyspace_next_record(cursor, &suffix, &value);
    return err == NK_OK ? keyspace_event_decode(value, out_event) : err;
}

enum nk_err keyspace_next_lease(struct keyspace_cursor *cursor, struct keyspace_lease *out_lease)
{
    struct nk_bytes suffix;
    struct nk_bytes value;
    enum nk_err err = keyspace_next_record(cursor, &suffix, &value);
    return err == NK_OK ? decode_lease(cursor->view, suffix, value, out_lease) : err;
}

enum nk_err keyspace_select_next_created(struct keyspace_cursor *cursor, struct nk_bytes *out_name)
{
    NK_ASSERT(cursor->start.bytes[0] == KV_SPACE_KEYSPACE_NAME);
    enum nk_err err;
    do {
        err = keyspace_next_key(cursor, out_name);
        err = err == NK_OK ? keyspace_view_select(cursor->view, *out_name) : err;
    } while (err == NK_OK && cursor->view->meta.id == 0 &&
             !nk_keyspace_is_bound(cursor->view->meta.instance));
    return err;
}

enum nk_err keyspace_select_next(struct keyspace_cursor *cursor, struct nk_bytes *out_name)
{
    enum nk_err err;
    do {
        err = keyspace_select_next_created(cursor, out_name);
    } while (err == NK_OK && cursor->view->meta.id == 0);
    return err;
}
