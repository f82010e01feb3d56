/* Encodes and validates the structures that FORMAT.md specifies. */

#include "services/shardhost/engine/raftlog/format.h"

#include "common/base/assert.h"
#include "common/base/codec.h"
#include "common/base/crc32c.h"
#include "common/base/injected_bug.h"

static const uint8_t magic[8] = {'N', 'K', 'R', 'A', 'F', 'T', 'L', 'G'};

#define HEADER_VERSION         8
#define HEADER_CRC             12
#define HEADER_SEQUENCE        16
#define HEADER_PREVIOUS_LENGTH 24

#define MARKER_END             8
#define MARKER_CRC             16

/* Computes the checksum of a segment header, treating the checksum field as zero. */
static uint32_t header_crc(const uint8_t sector[RAFTLOG_SECTOR_BYTES])
{
    static const uint8_t zero[4] = {0};
    uint32_t crc = nk_crc32c(nk_bytes_of(sector, HEADER_CRC));
    crc = nk_crc32c_extend(crc, nk_bytes_of(zero, sizeof zero));
    return nk_crc32c_extend(
        crc, nk_bytes_of(sector + HEADER_SEQUENCE, RAFTLOG_SECTOR_BYTES - HEADER_SEQUENCE));
}

static bool is_valid_segment_header(const struct raftlog_segment_header *header)
{
    if (header->sequence <= 1) {
        return header->sequence == 1 && header->previous_length == 0;
    }
    return header->previous_length >= RAFTLOG_SECTOR_BYTES &&
           header->previous_length % RAFTLOG_SECTOR_BYTES == 0;
}

void raftlog_segment_header_encode(const struct raftlog_segment_header *header,
                                   uint8_t out[RAFTLOG_SECTOR_BYTES])
{
    NK_ASSERT(is_valid_segment_header(header));
    memset(out, 0, RAFTLOG_SECTOR_BYTES);
    memcpy(out, magic, sizeof magic);
    nk_put_u32(out + HEADER_VERSION, RAFTLOG_FORMAT_VERSION);
    nk_put_u64(out + HEADER_SEQUENCE, header->sequence);
    nk_put_u64(out + HEADER_PREVIOUS_LENGTH, header->previous_length);
    nk_put_u32(out + HEADER_CRC, header_crc(out));
}

enum nk_err raftlog_segment_header_decode(const uint8_t in[RAFTLOG_SECTOR_BYTES],
                                          struct raftlog_segment_header *out_header)
{
    if (memcmp(in, magic, sizeof magic) != 0 || nk_get_u32(in + HEADER_CRC) != header_crc(in)) {
        return NK_CORRUPT;
    }
    uint32_t version = nk_get_u32(in + HEADER_VERSION);
    if (version > RAFTLOG_FORMAT_VERSION) {
        return NK_FORMAT_TOO_NEW;
    }
    if (version < RAFTLOG_FORMAT_VERSION) {
        return NK_CORRUPT;
    }
    struct raftlog_segment_header header = {
        .version = version,
        .sequence = nk_get_u64(in + HEADER_SEQUENCE),
        .previous_length = nk_get_u64(in + HEADER_PREVIOUS_LENGTH),
    };
    if (!is_valid_segment_header(&header)) {
        return NK_CORRUPT;
    }
    *out_header = header;
    return NK_OK;
}

#define BATCH_CRC          0
#define BATCH_LENGTH       4
#define BATCH_SEQUENCE     8
#define BATCH_RECORD_COUNT 12
#define BATCH_OFFSET       16
#define BATCH_COMMIT_START 24

void raftlog_batch_header_encode(const struct raftlog_batch_header *header,
                                 uint8_t out[RAFTLOG_BATCH_HEADER_BYTES])
{
    NK_ASSERT(header->offset % RAFTLOG_SECTOR_BYTES == 0);
    NK_ASSERT(header->commit_start % RAFTLOG_SECTOR_BYTES == 0);
    NK_ASSERT(header->commit_start >= RAFTLOG_SECTOR_BYTES);
    NK_ASSERT(header->commit_start <= header->offset);
    NK_ASSERT(header->record_count > 0);
    nk_put_u32(out + BATCH_CRC, 0);
    nk_put_u32(out + BATCH_LENGTH, header->length);
    nk_put_u32(out + BATCH_SEQUENCE, header->sequence);
    nk_put_u32(out + BATCH_RECORD_COUNT, header->record_count);
    nk_put_u64(out + BATCH_OFFSET, header->offset);
    nk_put_u64(out + BATCH_COMMIT_START, header->commit_start);
}

static uint32_t batch_crc(const uint8_t *batch, uint32_t length)
{
    return nk_crc32c(nk_bytes_of(batch + BATCH_LENGTH, length - BATCH_LENGTH));
}

uint32_t raftlog_batch_seal(uint8_t *batch)
{
    uint32_t length = nk_get_u32(batch + BATCH_LENGTH);
    NK_ASSERT(length > RAFTLOG_BATCH_HEADER_BYTES);
    nk_put_u32(batch + BATCH_CRC, batch_crc(batch, length));
    return length;
}

bool raftlog_batch_header_decode(const uint8_t in[RAFTLOG_BATCH_HEADER_BYTES], uint64_t sequence,
                                 uint64_t offset, uint64_t limit,
                                 struct raftlog_batch_header *out_header)
{
    struct raftlog_batch_header header = {
        .length = nk_get_u32(in + BATCH_LENGTH),
        .sequence = nk_get_u32(in + BATCH_SEQUENCE),
        .record_count = nk_get_u32(in + BATCH_RECORD_COUNT),
        .offset = nk_get_u64(in + BATCH_OFFSET),
        .commit_start = nk_get_u64(in + BATCH_COMMIT_START),
    };
    if (header.sequence != (uint32_t)sequence || header.offset != offset ||
        header.commit_start < RAFTLOG_SECTOR_BYTES || header.commit_start > offset ||
        header.commit_start % RAFTLOG_SECTOR_BYTES != 0 ||
        header.length < RAFTLOG_BATCH_HEADER_BYTES + RAFTLOG_RECORD_HEADER_BYTES ||
        header.length > limit - offset) {
        return false;
    }
    *out_header = header;
    return true;
}

uint64_t raftlog_batch_apparent_size(const uint8_t in[RAFTLOG_BATCH_HEADER_BYTES],
                                     uint64_t sequence, uint64_t offset, uint64_t limit)
{
    struct raftlog_batch_header header;
    if (raftlog_batch_header_decode(in, sequence, offset, limit, &header)) {
        return raftlog_sectors(header.length);
    }
    bool looks_like_batch = nk_get_u32(in + BATCH_SEQUENCE) == (uint32_t)sequence &&
                            nk_get_u32(in + BATCH_LENGTH) >= RAFTLOG_BATCH_HEADER_BYTES;
    return looks_like_batch ? RAFTLOG_SECTOR_BYTES : 0;
}

void raftlog_sync_marker_encode(uint64_t sequence, uint64_t end,
                                uint8_t out[RAFTLOG_SYNC_MARKER_BYTES])
{
    nk_put_u64(out, sequence);
    nk_put_u64(out + MARKER_END, end);
    nk_put_u32(out + MARKER_CRC, nk_crc32c(nk_bytes_of(out, MARKER_CRC)));
}

uint64_t raftlog_sync_marker_decode(const uint8_t in[RAFTLOG_SYNC_MARKER_BYTES], uint64_t sequence)
{
    bool valid = nk_get_u32(in + MARKER_CRC) == nk_crc32c(nk_bytes_of(in, MARKER_CRC));
    return valid && nk_get_u64(in) == sequence ? nk_get_u64(in + MARKER_END) : 0;
}

bool raftlog_batch_intact(struct nk_bytes batch)
{
    NK_ASSERT(batch.size >= RAFTLOG_BATCH_HEADER_BYTES);
    return NK_BUG_INJECTED(torn_tail_accepted) ||
           nk_get_u32(batch.data + BATCH_CRC) == batch_crc(batch.data, (uint32_t)batch.size);
}

#define RECORD_LENGTH            0
#define RECORD_KIND              4
#define RECORD_ENTRY_KIND        5
#define RECORD_ZERO              6
#define RECORD_SHARD             8
#define RECORD_TERM              12
#define RECORD_INDEX             20

/* The kind of a STATE record with `never_written` set. */
#define KIND_NEVER_WRITTEN       4

/* Field offsets in the payload of a STATE record. The configurations follow the STATE_BYTES of
 * fixed fields. */
#define STATE_RELEASED           0
#define STATE_RELEASED_TERM      8
#define STATE_REPLICA            16
#define STATE_BASE               24
#define STATE_BASE_TERM          32
#define STATE_CONFIGURATION_SIZE 40
#define STATE_BYTES              ((size_t)44)

static bool is_empty_state(const struct raftlog_state *state)
{
    return state->replica == 0 && state->released.index == 0 && state->base.index == 0;
}

static bool is_valid_state(const struct raftlog_state *state)
{
    if (state->never_written && (state->released.index == 0 || state->released.term == 0)) {
        return false;
    }
    if (state->base.index == 0) {
        return state->base.term == 0 && state->base_configuration.size == 0;
    }
    return state->base.index > state->released.index && state->base.term > 0;
}

static bool is_valid_record(const struct raftlog_record *record)
{
    switch (record->kind) {
    case RAFTLOG_ENTRY:
    case RAFTLOG_COMMIT:
        return record->index > 0 && is_empty_state(&record->state);
    case RAFTLOG_STATE:
        return record->entry_kind == 0 && record->payload.size == 0 &&
               is_valid_state(&record->state);
    case RAFTLOG_FORGET:
        return record->entry_kind == 0 && record->payload.size == 0 && record->term == 0 &&
               record->index == 0 && is_empty_state(&record->state);
    }
    return false;
}

static size_t body_size(const struct raftlog_record *record)
{
    return record->kind != RAFTLOG_STATE ? record->payload.size
                                         : STATE_BYTES + record->state.configuration.size +
                                               record->state.base_configuration.size;
}

size_t raftlog_record_size(const struct raftlog_record *record)
{
    return RAFTLOG_RECORD_HEADER_BYTES + body_size(record);
}

static void state_encode(const struct raftlog_state *state, struct nk_buf *out)
{
    uint8_t *header = nk_buf_extend(out, STATE_BYTES);
    nk_put_u64(header + STATE_RELEASED, state->released.index);
    nk_put_u64(header + STATE_RELEASED_TERM, state->released.term);
    nk_put_u64(header + STATE_REPLICA, state->replica);
    nk_put_u64(header + STATE_BASE, state->base.index);
    nk_put_u64(header + STATE_BASE_TERM, state->base.term);
    nk_put_u32(header + STATE_CONFIGURATION_SIZE, (uint32_t)state->configuration.size);
    nk_buf_append(out, state->configuration);
    nk_buf_append(out, state->base_configuration);
}

void raftlog_record_encode(const struct raftlog_record *record, struct nk_buf *out)
{
    NK_ASSERT(is_valid_record(record) || raftlog_is_checkpoint(record));
    NK_ASSERT(body_size(record) <= RAFTLOG_PAYLOAD_BYTES_MAX);
    uint8_t *header = nk_buf_extend(out, RAFTLOG_RECORD_HEADER_BYTES);
    nk_put_u32(header + RECORD_LENGTH, (uint32_t)body_size(record));
    header[RECORD_KIND] = record->state.never_written ? KIND_NEVER_WRITTEN : (uint8_t)record->kind;
    header[RECORD_ENTRY_KIND] = record->entry_kind;
    nk_put_u16(header + RECORD_ZERO, 0);
    nk_put_u32(header + RECORD_SHARD, record->shard);
    nk_put_u64(header + RECORD_TERM, record->term);
    nk_put_u64(header + RECORD_INDEX, record->index);
    if (record->kind == RAFTLOG_STATE) {
        state_encode(&record->state, out);
    } else {
        nk_buf_append(out, record->payload);
    }
}

static bool state_decode(struct nk_bytes payload, struct raftlog_state *out_state)
{
    const uint8_t *header = payload.data;

    if (payload.size < STATE_BYTES) {
        return false;
    }
    size_t size = nk_get_u32(header + STATE_CONFIGURATION_SIZE);
    size_t left = payload.size - STATE_BYTES;
    if (size > left) {
        return false;
    }
    out_state->released.index = nk_get_u64(header + STATE_RELEASED);
    out_state->released.term = nk_get_u64(header + STATE_RELEASED_TERM);
    out_state->replica = nk_get_u64(header + STATE_REPLICA);
    out_state->base.index = nk_get_u64(header + STATE_BASE);
    out_state->base.term = nk_get_u64(header + STATE_BASE_TERM);
    out_state->configuration = nk_bytes_of(header + STATE_BYTES, size);
    out_state->base_configuration = nk_bytes_of(header + STATE_BYTES + size, left - size);
    return true;
}

enum nk_err raftlog_record_decode(struct nk_bytes *bytes, struct raftlog_record *out_record)
{
    if (bytes->size < RAFTLOG_RECORD_HEADER_BYTES) {
        return NK_CORRUPT;
    }
    const uint8_t *header = bytes->data;
    uint32_t length = nk_get_u32(header + RECORD_LENGTH);
    if (length > bytes->size - RAFTLOG_RECORD_HEADER_BYTES ||
        nk_get_u16(header + RECORD_ZERO) != 0) {
        return NK_CORRUPT;
    }
    struct raftlog_record record = {
        .kind = (enum raftlog_kind)header[RECORD_KIND],
        .shard = nk_get_u32(header + RECORD_SHARD),
        .term = nk_get_u64(header + RECORD_TERM),
        .index = nk_get_u64(header + RECORD_INDEX),
        .entry_kind = header[RECORD_ENTRY_KIND],
        .payload = nk_bytes_of(header + RAFTLOG_RECORD_HEADER_BYTES, length),
    };
    if (header[RECORD_KIND] == KIND_NEVER_WRITTEN) {
        record.kind = RAFTLOG_STATE;
        record.state.never_written = true;
    }
    if (record.kind == RAFTLOG_STATE) {
        if (!state_decode(record.payload, &record.state)) {
            return NK_CORRUPT;
        }
        record.payload = nk_bytes_of(NULL, 0);
    }
    if (header[RECORD_KIND] < RAFTLOG_OPTIONAL_KIND && !is_valid_record(&record)) {
        return header[RECORD_KIND] > KIND_NEVER_WRITTEN ? NK_FORMAT_TOO_NEW : NK_CORRUPT;
    }
    size_t consumed = RAFTLOG_RECORD_HEADER_BYTES + length;
    *bytes = nk_bytes_of(header + consumed, bytes->size - consumed);
    *out_record = record;
    return NK_OK;
}
