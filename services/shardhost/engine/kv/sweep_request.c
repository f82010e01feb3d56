#include "sweep_request.h"

#include "common/base/limits.h"

#define REQUEST_HEADER_BYTES ((size_t)48)
#define RECORD_HEADER_BYTES  ((size_t)18)

static void put_position(uint8_t *out, struct kv_index_position position)
{
    nk_put_u64(out, position.expire_at_ms);
    nk_put_u64(out + 8, position.serial);
}

static struct kv_index_position read_position(struct nk_reader *reader)
{
    uint64_t expire_at_ms = nk_read_u64(reader);
    return (struct kv_index_position){expire_at_ms, nk_read_u64(reader)};
}

void kv_swept_record_encode(const struct kv_swept_record *record, struct nk_buf *out)
{
    uint8_t *header = nk_buf_extend(out, RECORD_HEADER_BYTES);
    put_position(header, record->position);
    nk_put_u16(header + 16, (uint16_t)record->key.size);
    nk_buf_append(out, record->key);
}

bool kv_swept_record_read(struct nk_reader *reader, struct kv_swept_record *out_record)
{
    if (nk_reader_remaining(reader) == 0) {
        return false;
    }
    out_record->position = read_position(reader);
    out_record->key = nk_read_bytes(reader, nk_read_u16(reader));
    return !reader->failed;
}

void kv_sweep_request_encode(const struct kv_sweep_request *request, struct nk_buf *out)
{
    uint8_t *header = nk_buf_extend(out, REQUEST_HEADER_BYTES);
    nk_put_u64(header, request->applied);
    nk_put_u64(header + 8, request->removed_total);
    put_position(header + 16, request->cursor);
    nk_put_u64(header + 32, request->added_total);
    nk_put_u64(header + 40, request->time_ms);
    nk_buf_append(out, request->records);
}

bool kv_sweep_request_decode(struct nk_bytes bytes, struct kv_sweep_request *out_request)
{
    struct nk_reader reader = nk_reader_of(bytes);
    out_request->applied = nk_read_u64(&reader);
    out_request->removed_total = nk_read_u64(&reader);
    out_request->cursor = read_position(&reader);
    out_request->added_total = nk_read_u64(&reader);
    out_request->time_ms = nk_read_u64(&reader);
    out_request->records = nk_bytes_of(reader.next, nk_reader_remaining(&reader));
    struct kv_swept_record record;
    for (size_t count = 1; kv_swept_record_read(&reader, &record); count++) {
        if (count > KV_SWEEP_RECORDS_MAX || record.key.size > NK_KEY_BYTES_MAX) {
            return false;
        }
    }
    return !reader.failed;
}
