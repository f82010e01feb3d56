#include "records.h"

/* The version of a keyspace record is 1 plus the flags of its optional parts. */
enum { META_HAS_DELETION = 1, META_HAS_INSTANCE = 2, META_HAS_INLINING = 4, META_VERSION_MAX = 8 };

static_assert(KEYSPACE_PREFIX_BYTES + 8 + NK_KEYSPACE_KEY_BYTES_MAX + 1 <= NK_TREE_KEY_BYTES_MAX,
              "an attachment must fit in a tree key");

/* ---- Keys ---- */

static void append_number(struct kv_key *key, uint64_t number)
{
    NK_ASSERT(key->size + 8 <= sizeof key->bytes);
    kv_put_ordered_u64(key->bytes + key->size, number);
    key->size += 8;
}

static void append_user_key(struct kv_key *key, struct nk_bytes user_key)
{
    size_t size = nk_min_size(user_key.size, NK_KEYSPACE_KEY_BYTES_MAX + 1);
    NK_ASSERT(key->size + size <= sizeof key->bytes);
    if (size > 0) {
        memcpy(key->bytes + key->size, user_key.data, size);
        key->size += size;
    }
}

void keyspace_record_key(struct kv_key *out, uint64_t id, struct nk_bytes suffix)
{
    out->bytes[0] = KV_SPACE_KEYSPACE_DATA;
    out->size = 1;
    append_number(out, id);
    NK_ASSERT(suffix.size <= sizeof out->bytes - out->size);
    if (suffix.size > 0) {
        memcpy(out->bytes + out->size, suffix.data, suffix.size);
        out->size += suffix.size;
    }
}

void keyspace_table_key(struct kv_key *out, uint64_t id, enum keyspace_table table)
{
    keyspace_record_key(out, id, nk_bytes_of(&(uint8_t){(uint8_t)table}, 1));
}

void keyspace_head_key(struct kv_key *out, uint64_t id, struct nk_bytes key)
{
    keyspace_table_key(out, id, KEYSPACE_HEADS);
    append_user_key(out, key);
}

void keyspace_event_key(struct kv_key *out, uint64_t id, struct keyspace_position position)
{
    keyspace_table_key(out, id, KEYSPACE_EVENTS);
    append_number(out, (uint64_t)position.revision);
    nk_put_u32(out->bytes + out->size, __builtin_bswap32(position.event));
    out->size += 4;
}

void keyspace_lease_key(struct kv_key *out, uint64_t id, int64_t lease)
{
    keyspace_table_key(out, id, KEYSPACE_LEASES);
    append_number(out, (uint64_t)lease);
}

void keyspace_attachment_key(struct kv_key *out, uint64_t id, int64_t lease, struct nk_bytes key)
{
    keyspace_table_key(out, id, KEYSPACE_ATTACHMENTS);
    append_number(out, (uint64_t)lease);
    append_user_key(out, key);
}

void keyspace_garbage_key(struct kv_key *out, uint64_t id, struct nk_bytes name)
{
    out->bytes[0] = KV_SPACE_KEYSPACE_GARBAGE;
    out->size = 1;
    append_number(out, id);
    append_user_key(out, name);
}

/* ---- Values ---- */

static void add_position(struct nk_buf *out, struct keyspace_position position)
{
    nk_buf_append_varint(out, (uint64_t)position.revision);
    nk_buf_append_varint(out, position.event);
}

/* Reads a varint, and fails the reader if the value exceeds `max`. */
static int64_t read_bounded(struct nk_reader *reader, int64_t max)
{
    uint64_t value = nk_read_varint(reader);
    reader->failed |= value > (uint64_t)max;
    return reader->failed ? 0 : (int64_t)value;
}

static struct keyspace_position read_position(struct nk_reader *reader)
{
    int64_t revision = read_bounded(reader, KEYSPACE_REVISION_MAX);
    return (struct keyspace_position){revision, (uint32_t)read_bounded(reader, UINT32_MAX)};
}

static enum nk_err finish_reading(const struct nk_reader *reader)
{
    return !reader->failed && nk_reader_remaining(reader) == 0 ? NK_OK : NK_CORRUPT;
}

void keyspace_meta_encode(const struct keyspace_meta *meta, struct nk_buf *out)
{
    NK_ASSERT(meta->compacted >= -1);
    NK_ASSERT(meta->compacted <= meta->revision);
    NK_ASSERT(meta->collected <= meta->collecting);
    if (meta->collecting != 0) {
        NK_ASSERT(meta->collecting <= meta->compacted);
    }
    nk_buf_append_varint(out,
                         1 + (keyspace_is_deleting(meta) ? META_HAS_DELETION : 0u) +
                             (meta->instance != 0 ? META_HAS_INSTANCE : 0u) +
                             (meta->inlining != KEYSPACE_INLINING_NONE ? META_HAS_INLINING : 0u));
    nk_buf_append_varint(out, meta->id);
    nk_buf_append_varint(out, (uint64_t)meta->revision);
    nk_buf_append_varint(out, (uint64_t)(meta->compacted + 1));
    nk_buf_append_varint(out, (uint64_t)meta->collected);
    nk_buf_append_varint(out, (uint64_t)meta->collecting);
    nk_buf_append_varint(out, meta->collect_at_ms);
    add_position(out, meta->cursor);
    nk_buf_append_varint(out, meta->key_count);
    nk_buf_append_varint(out, meta->lease_count);
    nk_buf_append_varint(out, meta->bytes);
    nk_buf_append_varint(out, meta->copy_id);
    nk_buf_append_varint(out, meta->copied_ms);
    if (keyspace_is_deleting(meta)) {
        nk_buf_append_varint(out, meta->deletion.phase);
        add_position(out, meta->deletion.position);
        nk_buf_append_varint(out, (uint64_t)meta->deletion.lease);
        nk_buf_append_varint(out, meta->deletion.key_count);
        nk_buf_append_varint(out, meta->deletion.bytes);
    }
    if (meta->instance != 0) {
        nk_put_u64(nk_buf_extend(out, 8), meta->instance);
    }
    if (meta->inlining != KEYSPACE_INLINING_NONE) {
        nk_buf_append_varint(out, meta->inlining);
    }
}

static struct keyspace_deletion read_deletion(struct nk_reader *reader, int64_t revision)
{
    struct keyspace_deletion deletion;
    deletion.phase = (enum keyspace_deletion_phase)read_bounded(reader, KEYSPACE_DELETING);
    deletion.position = read_position(reader);
    deletion.lease = (int64_t)nk_read_varint(reader);
    deletion.key_count = nk_read_varint(reader);
    deletion.bytes = nk_read_varint(reader);
    reader->failed |= deletion.phase == KEYSPACE_NOT_DELETING || deletion.position.revision == 0 ||
                      deletion.position.revision > revision + 1;
    return deletion;
}

enum nk_err keyspace_meta_decode(struct nk_bytes value, struct keyspace_meta *out)
{
    struct nk_reader reader = nk_reader_of(value);
    uint64_t version = nk_read_varint(&reader);
    if (version == 0 || version > META_VERSION_MAX) {
        return version == 0 ? NK_CORRUPT : NK_FORMAT_TOO_NEW;
    }
    uint64_t parts = version - 1;
    out->id = nk_read_varint(&reader);
    out->revision = read_bounded(&reader, KEYSPACE_REVISION_MAX);
    out->compacted = read_bounded(&reader, out->revision + 1) - 1;
    out->collected = read_bounded(&reader, out->revision);
    out->collecting = read_bounded(&reader, out->compacted > 0 ? out->compacted : 0);
    reader.failed |= out->collected > out->collecting;
    out->collect_at_ms = nk_read_varint(&reader);
    out->cursor = read_position(&reader);
    out->key_count = nk_read_varint(&reader);
    out->lease_count = nk_read_varint(&reader);
    out->bytes = nk_read_varint(&reader);
    out->copy_id = nk_read_varint(&reader);
    out->copied_ms = nk_read_varint(&reader);
    out->deletion = (parts & META_HAS_DELETION) != 0 ? read_deletion(&reader, out->revision)
                                                     : (struct keyspace_deletion){0};
    out->instance = (parts & META_HAS_INSTANCE) != 0 ? nk_read_u64(&reader) : 0;
    out->inlining = (parts & META_HAS_INLINING) != 0
                        ? (enum keyspace_inlining)read_bounded(&reader, KEYSPACE_INLINING_REMOVING)
                        : KEYSPACE_INLINING_NONE;
    return finish_reading(&reader);
}

void keyspace_head_encode(const struct keyspace_head *head, struct nk_bytes inline_value,
                          struct nk_buf *out)
{
    NK_ASSERT(inline_value.size == 0 || inline_value.size == head->value_size);
    NK_ASSERT(head->position.revision > 0);
    NK_ASSERT(head->value_size <= NK_KEYSPACE_PACKED_BYTES_MAX);
    if (head->version == 0) {
        NK_ASSERT(head->create_revision == 0);
        NK_ASSERT(head->lease == 0);
        NK_ASSERT(head->value_size == 0);
    }
    add_position(out, head->position);
    nk_buf_append_varint(out, (uint64_t)head->create_revision);
    nk_buf_append_varint(out, (uint64_t)head->version);
    nk_buf_append_varint(out, (uint64_t)head->lease);
    nk_buf_append_varint(out, head->value_size);
    nk_buf_append(out, inline_value);
}

static void read_head(struct nk_reader *reader, struct keyspace_head *out)
{
    out->position = read_position(reader);
    out->create_revision = read_bounded(reader, out->position.revision);
    out->version = read_bounded(reader, KEYSPACE_REVISION_MAX);
    out->lease = (int64_t)nk_read_varint(reader);
    out->value_size = (uint32_t)read_bounded(reader, NK_KEYSPACE_PACKED_BYTES_MAX);
}

enum nk_err keyspace_head_decode(struct nk_bytes value, struct keyspace_head *out,
                                 struct nk_bytes *out_inline_value)
{
    struct nk_reader reader = nk_reader_of(value);
    read_head(&reader, out);
    *out_inline_value =
        nk_read_bytes(&reader, nk_reader_remaining(&reader) > 0 ? out->value_size : 0);
    return finish_reading(&reader);
}

void keyspace_event_encode(const struct keyspace_event *event, struct nk_buf *out)
{
    NK_ASSERT(event->value.size == event->head.value_size);
    keyspace_head_encode(&event->head, (struct nk_bytes){0}, out);
    nk_buf_append_varint(out, event->time_ms);
    add_position(out, event->previous);
    nk_buf_append_varint(out, event->previous_bytes);
    nk_buf_append_varint(out, event->key.size);
    nk_buf_append(out, event->key);
    nk_buf_append(out, event->value);
}

enum nk_err keyspace_event_decode(struct nk_bytes value, struct keyspace_event *out)
{
    struct nk_reader reader = nk_reader_of(value);
    read_head(&reader, &out->head);
    out->time_ms = nk_read_varint(&reader);
    out->previous = read_position(&reader);
    out->previous_bytes = (uint32_t)read_bounded(&reader, UINT32_MAX);
    out->key = nk_read_bytes(&reader, (uint64_t)read_bounded(&reader, NK_KEYSPACE_KEY_BYTES_MAX));
    out->value = nk_read_bytes(&reader, out->head.value_size);

    /* The previous event must be earlier, so that a read that follows the chain ends. */
    return keyspace_is_before(out->previous, out->head.position) ? finish_reading(&reader)
                                                                 : NK_CORRUPT;
}

void keyspace_lease_encode(const struct keyspace_lease *lease, struct nk_buf *out)
{
    NK_ASSERT(lease->ttl_s >= 0);
    NK_ASSERT(lease->ttl_s <= NK_KEYSPACE_LEASE_TTL_S_MAX);
    NK_ASSERT((lease->ttl_s == 0) == (lease->deadline_ms == 0));
    nk_buf_append_varint(out, (uint64_t)lease->ttl_s);
    nk_buf_append_varint(out, lease->deadline_ms);
}

enum nk_err keyspace_lease_decode(struct nk_bytes suffix, struct nk_bytes value,
                                  struct keyspace_lease *out)
{
    if (suffix.size != 8) {
        return NK_CORRUPT;
    }
    struct nk_reader reader = nk_reader_of(value);
    out->id = (int64_t)kv_get_ordered_u64(suffix.data);
    out->ttl_s = read_bounded(&reader, NK_KEYSPACE_LEASE_TTL_S_MAX);
    out->deadline_ms = nk_read_varint(&reader);
    return finish_reading(&reader);
}
