#include "services/shardhost/engine/kv/footprint.h"

#include "services/shardhost/engine/kv/keyspace/view.h"

/* A shard is assumed to have native keys if their range starts with more dead records than this. */
#define DEAD_RECORDS_MAX 1024

static struct nk_key_range range_of_space(const uint8_t bounds[static 2])
{
    return (struct nk_key_range){nk_bytes_of(&bounds[0], 1), nk_bytes_of(&bounds[1], 1)};
}

/* Returns NK_NOT_FOUND if the shard has no live native key. */
static enum nk_err find_native_key(const struct kv_reader *reader)
{
    const uint8_t bounds[] = {KV_SPACE_USER, KV_SPACE_USER + 1};
    struct nk_key_range range = range_of_space(bounds);
    struct lsm_iter *iter;
    lsm_iter_open(reader->snapshot, range.start, range.end, &iter);
    enum nk_err err = NK_OK;
    bool is_live = false;
    for (size_t i = 0; err == NK_OK && !is_live && i < DEAD_RECORDS_MAX; i++) {
        struct lsm_entry entry;
        err = lsm_iter_next(iter, &(struct nk_bytes){0}, &entry, NULL);
        is_live = err == NK_OK && !entry.tombstone &&
                  (entry.expire_at_ms == 0 || entry.expire_at_ms > reader->time_ms);
    }
    lsm_iter_close(&iter);
    return err;
}

static enum nk_err add_native_footprint(const struct kv_reader *reader, struct nk_buf *out)
{
    static const uint8_t spaces[] = {KV_SPACE_USER, KV_SPACE_SESSION, KV_SPACE_EXPIRATION};
    struct kv_footprint footprint = {0};
    enum nk_err err = find_native_key(reader);
    for (size_t i = 0; err == NK_OK && i < NK_COUNT_OF(spaces); i++) {
        const uint8_t bounds[] = {spaces[i], (uint8_t)(spaces[i] + 1)};
        uint64_t bytes = 0;
        err = lsm_snapshot_range_bytes(reader->snapshot, range_of_space(bounds), &bytes);
        footprint.bytes += bytes;
    }
    if (err == NK_OK) {
        nk_buf_append(out, nk_bytes_of(&footprint, sizeof footprint));
    }
    return err == NK_NOT_FOUND ? NK_OK : err;
}

static enum nk_err add_keyspace_footprint(const struct keyspace_view *view, struct nk_bytes name,
                                          struct nk_buf *out)
{
    if (name.size == 0 || name.size > NK_KEYSPACE_NAME_BYTES_MAX) {
        return NK_CORRUPT;
    }
    struct kv_footprint footprint = {.name_size = name.size,
                                     .collected_revision = view->meta.collected};
    memcpy(footprint.name, name.data, name.size);
    struct kv_key start;
    struct kv_key end;
    keyspace_record_key(&start, view->meta.id, (struct nk_bytes){0});
    keyspace_record_key(&end, view->meta.id + 1, (struct nk_bytes){0});
    enum nk_err err = lsm_snapshot_range_bytes(
        view->reader->snapshot, (struct nk_key_range){kv_key_bytes(&start), kv_key_bytes(&end)},
        &footprint.bytes);
    if (err == NK_OK) {
        nk_buf_append(out, nk_bytes_of(&footprint, sizeof footprint));
    }
    return err;
}

/* Returns the space of the tree that the footprints from the offset `first` on do not cover. */
static enum nk_err find_unowned_bytes(const struct kv_reader *reader,
                                      const struct nk_buf *footprints, size_t first,
                                      uint64_t *out_bytes)
{
    const uint8_t bounds[] = {0, UINT8_MAX};
    uint64_t bytes;
    enum nk_err err = lsm_snapshot_range_bytes(reader->snapshot, range_of_space(bounds), &bytes);
    if (err != NK_OK) {
        return err;
    }
    const struct kv_footprint *owned = (const void *)footprints->data;
    for (size_t i = first / sizeof *owned; i < footprints->size / sizeof *owned; i++) {
        bytes = nk_subtract_or_zero(bytes, owned[i].bytes);
    }
    *out_bytes = bytes;
    return NK_OK;
}

enum nk_err kv_reader_list_footprints(const struct kv_reader *reader, struct nk_buf *out,
                                      uint64_t *out_unowned_bytes)
{
    size_t first = out->size;
    struct keyspace_view view = {.reader = reader, .reach = LSM_DISK};
    struct keyspace_cursor names;
    keyspace_open_space(&names, &view, KV_SPACE_KEYSPACE_NAME);
    struct nk_bytes name;
    enum nk_err err = NK_OK;
    while (err == NK_OK && (err = keyspace_select_next_created(&names, &name)) == NK_OK) {
        err = add_keyspace_footprint(&view, name, out);
    }
    err = keyspace_cursor_finish(&names, err);
    keyspace_view_deinit(&view);
    err = err == NK_OK ? add_native_footprint(reader, out) : err;
    return err == NK_OK ? find_unowned_bytes(reader, out, first, out_unowned_bytes) : err;
}
