#include "services/shardhost/engine/lsm/key.h"

#include "common/base/assert.h"
#include "common/base/codec.h"

#define TAG_TOMBSTONE 1
#define TAG_EXPIRES   2
#define TAG_ORIGIN    4
#define TAG_KNOWN     (TAG_TOMBSTONE | TAG_EXPIRES | TAG_ORIGIN)

static_assert(LSM_ENTRY_BYTES_MAX == 1 + 5 * NK_VARINT_BYTES_MAX, "tag and five varints");

void lsm_key_separator(struct nk_bytes last, struct nk_bytes next, struct nk_buf *out)
{
    NK_ASSERT(nk_bytes_compare(last, next) < 0);
    size_t shared = 0;
    while (shared < last.size && last.data[shared] == next.data[shared]) {
        shared++;
    }
    nk_buf_clear(out);
    /* Incrementing the final byte of a prefix of `last` yields a key greater than `last`. That key
     * is less than `next` if the incremented byte is less than the corresponding byte of `next`. */
    if (shared + 1 < last.size && last.data[shared] + 1 < next.data[shared]) {
        nk_buf_append(out, nk_bytes_of(last.data, shared));
        nk_buf_append_u8(out, (uint8_t)(last.data[shared] + 1));
        return;
    }
    nk_buf_append(out, last);
}

size_t lsm_entry_encode(const struct lsm_entry *entry, uint8_t *out)
{
    size_t size = 0;
    out[size++] = (uint8_t)((entry->tombstone ? TAG_TOMBSTONE : 0) |
                            (entry->expire_at_ms != 0 ? TAG_EXPIRES : 0) |
                            (entry->origin.index != 0 ? TAG_ORIGIN : 0));
    size += nk_put_varint(out + size, entry->sequence.term);
    size += nk_put_varint(out + size, entry->sequence.index);
    if (entry->expire_at_ms != 0) {
        size += nk_put_varint(out + size, entry->expire_at_ms);
    }
    if (entry->origin.index != 0) {
        size += nk_put_varint(out + size, entry->origin.term);
        size += nk_put_varint(out + size, entry->origin.index);
    }
    return size;
}

enum nk_err lsm_entry_decode(struct nk_bytes payload, struct lsm_entry *out_entry,
                             struct nk_bytes *out_value)
{
    struct nk_reader reader = nk_reader_of(payload);
    struct lsm_entry entry = {0};
    if (payload.size == 0) {
        return NK_CORRUPT;
    }
    uint8_t tag = *reader.next++;
    entry.sequence.term = lsm_read_varint(&reader);
    entry.sequence.index = lsm_read_varint(&reader);
    if ((tag & TAG_EXPIRES) != 0) {
        entry.expire_at_ms = lsm_read_varint(&reader);
    }
    entry.tombstone = (tag & TAG_TOMBSTONE) != 0;
    if ((tag & TAG_ORIGIN) != 0) {
        entry.origin.term = lsm_read_varint(&reader);
        entry.origin.index = lsm_read_varint(&reader);
        if (entry.origin.index == 0 || entry.tombstone) {
            return NK_CORRUPT;
        }
    }
    if (reader.failed || (tag & ~TAG_KNOWN) != 0) {
        return NK_CORRUPT;
    }
    *out_value = nk_bytes_of(reader.next, nk_reader_remaining(&reader));
    if (entry.tombstone && out_value->size > 0) {
        return NK_CORRUPT;
    }
    *out_entry = entry;
    return NK_OK;
}
