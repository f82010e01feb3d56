#include "services/shardhost/engine/raftlog/buffer.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/codec.h"

#define NO_BATCH SIZE_MAX

void raftlog_buffer_init(struct raftlog_buffer *buffer)
{
    memset(buffer, 0, sizeof *buffer);
    buffer->batch_start = NO_BATCH;
}

void raftlog_buffer_deinit(struct raftlog_buffer *buffer)
{
    nk_buf_deinit(&buffer->bytes);
    nk_free(buffer->parts);
    nk_free(buffer->drops);
    raftlog_buffer_init(buffer);
}

void raftlog_buffer_clear(struct raftlog_buffer *buffer)
{
    NK_ASSERT(buffer->batch_start == NO_BATCH);
    nk_buf_recycle(&buffer->bytes);
    buffer->part_count = 0;
    buffer->record_count = 0;
    buffer->parts_done = 0;
    buffer->drops_done = 0;
    buffer->drop_count = 0;
}

static void add_part(struct raftlog_buffer *buffer, uint64_t previous_length,
                     const struct raftlog_end *end)
{
    NK_ASSERT(buffer->batch_start == NO_BATCH);
    buffer->parts =
        nk_grow(buffer->parts, buffer->part_count, &buffer->part_capacity, sizeof *buffer->parts);
    struct raftlog_part *part = &buffer->parts[buffer->part_count++];
    part->sequence = end->sequence;
    part->previous_length = previous_length;
    part->offset = end->offset;
    part->start = buffer->bytes.size;
}

/* Pads the open batch to a sector boundary and writes its header, except for the checksum. */
static void close_batch(struct raftlog_buffer *buffer, struct raftlog_end *end)
{
    if (buffer->batch_start == NO_BATCH) {
        return;
    }
    const struct raftlog_part *part = &buffer->parts[buffer->part_count - 1];
    size_t length = buffer->bytes.size - buffer->batch_start;
    size_t padded = (size_t)raftlog_sectors(length);
    memset(nk_buf_extend(&buffer->bytes, padded - length), 0, padded - length);
    struct raftlog_batch_header header = {
        .length = (uint32_t)length,
        .sequence = (uint32_t)part->sequence,
        .record_count = buffer->batch_records,
        .offset = end->offset,
        .commit_start = part->offset,
    };
    raftlog_batch_header_encode(&header, buffer->bytes.data + buffer->batch_start);
    end->offset += padded;
    buffer->batch_start = NO_BATCH;
    buffer->batch_records = 0;
}

/* Closes the open batch, and then the segment, if the next record does not fit. */
static void advance_for_record(struct raftlog_buffer *buffer, size_t record_size,
                               uint64_t segment_bytes, struct raftlog_end *end)
{
    size_t open_size =
        buffer->batch_start == NO_BATCH ? 0 : buffer->bytes.size - buffer->batch_start;
    if (open_size > 0 && open_size + record_size > RAFTLOG_BATCH_BYTES_MAX) {
        close_batch(buffer, end);
        open_size = 0;
    }
    size_t header_size = open_size == 0 ? RAFTLOG_BATCH_HEADER_BYTES : 0;
    bool segment_empty = end->offset == RAFTLOG_SECTOR_BYTES && open_size == 0;
    bool full =
        !segment_empty &&
        end->offset + raftlog_sectors(open_size + header_size + record_size) > segment_bytes;
    if (full || end->closed) {
        close_batch(buffer, end);
        end->closed = false;
        uint64_t previous_length = end->offset;
        end->sequence++;
        end->offset = RAFTLOG_SECTOR_BYTES;
        add_part(buffer, previous_length, end);
    }
}

void raftlog_buffer_add(struct raftlog_buffer *buffer, const struct raftlog_record *record,
                        uint64_t segment_bytes, struct raftlog_end *end)
{
    NK_ASSERT(end->offset % RAFTLOG_SECTOR_BYTES == 0);
    advance_for_record(buffer, raftlog_record_size(record), segment_bytes, end);
    if (buffer->part_count == 0) {
        add_part(buffer, 0, end);
    }
    if (buffer->batch_start == NO_BATCH) {
        buffer->batch_start = buffer->bytes.size;
        (void)nk_buf_extend(&buffer->bytes, RAFTLOG_BATCH_HEADER_BYTES);
    }
    raftlog_record_encode(record, &buffer->bytes);
    buffer->batch_records++;
    buffer->record_count++;
}

void raftlog_buffer_add_drop(struct raftlog_buffer *buffer, uint64_t sequence)
{
    buffer->drops =
        nk_grow(buffer->drops, buffer->drop_count, &buffer->drop_capacity, sizeof *buffer->drops);
    buffer->drops[buffer->drop_count++] = sequence;
}

void raftlog_buffer_finish(struct raftlog_buffer *buffer, struct raftlog_end *end)
{
    close_batch(buffer, end);
}

struct nk_bytes raftlog_buffer_seal(struct raftlog_buffer *buffer, size_t part)
{
    NK_ASSERT(part < buffer->part_count);
    NK_ASSERT(buffer->batch_start == NO_BATCH);
    size_t start = buffer->parts[part].start;
    size_t end = part + 1 < buffer->part_count ? buffer->parts[part + 1].start : buffer->bytes.size;
    for (size_t at = start; at < end;) {
        uint8_t *batch = buffer->bytes.data + at;
        at += (size_t)raftlog_sectors(raftlog_batch_seal(batch));
        NK_ASSERT(at <= end);
    }
    return nk_bytes_of(buffer->bytes.data + start, end - start);
}
