#pragma once

/* Encodes and validates the on-disk structures that FORMAT.md specifies. These functions perform no
 * I/O and may be called from any thread. */

#include "common/base/buf.h"

#include "services/shardhost/engine/raftlog/raftlog.h"

#define RAFTLOG_FORMAT_VERSION      ((uint32_t)3)
#define RAFTLOG_SECTOR_BYTES        ((size_t)512)
#define RAFTLOG_BATCH_HEADER_BYTES  ((size_t)32)
#define RAFTLOG_RECORD_HEADER_BYTES ((size_t)28)

/* Record kinds at or above this value are optional, and versions that do not know them skip
 * them. */
#define RAFTLOG_OPTIONAL_KIND       128

/* A CHECKPOINT record is optional, and its payload has one 8-byte digest per bucket of shards. */
#define RAFTLOG_CHECKPOINT_KIND     128
#define RAFTLOG_CHECKPOINT_BYTES    ((size_t)8 * RAFTLOG_BUCKETS)

/* A batch exceeds this size only if it consists of a single record. */
#define RAFTLOG_BATCH_BYTES_MAX     ((size_t)1 << 20)
#define RAFTLOG_PAYLOAD_BYTES_MAX   ((size_t)1 << 28)
#define RAFTLOG_SEQUENCE_MAX        ((uint64_t)1 << 62)

struct raftlog_segment_header {
    /* Sequence numbers start at 1. */
    uint64_t sequence;

    /* The final length of the previous segment, or 0 in the first segment. */
    uint64_t previous_length;
    uint32_t version;
};

struct raftlog_batch_header {
    /* The length of the batch, including this header but excluding the padding. */
    uint32_t length;

    /* The low 32 bits of the segment's sequence number. */
    uint32_t sequence;
    uint32_t record_count;
    uint64_t offset;

    /* The file offset at which this batch's group commit starts. commit_start <= offset. */
    uint64_t commit_start;
};

static inline bool raftlog_is_checkpoint(const struct raftlog_record *record)
{
    return (int)record->kind == RAFTLOG_CHECKPOINT_KIND &&
           record->payload.size == RAFTLOG_CHECKPOINT_BYTES;
}

/* Rounds `size` up to a multiple of the sector size. */
static inline uint64_t raftlog_sectors(uint64_t size)
{
    return (size + RAFTLOG_SECTOR_BYTES - 1) / RAFTLOG_SECTOR_BYTES * RAFTLOG_SECTOR_BYTES;
}

void raftlog_segment_header_encode(const struct raftlog_segment_header *header,
                                   uint8_t out[RAFTLOG_SECTOR_BYTES]);

/* Decodes a segment header. Returns NK_CORRUPT if it is invalid, or NK_FORMAT_TOO_NEW if a later
 * version wrote it. */
enum nk_err raftlog_segment_header_decode(const uint8_t in[RAFTLOG_SECTOR_BYTES],
                                          struct raftlog_segment_header *out_header);

/* Encodes a batch header, leaving the checksum zero. */
void raftlog_batch_header_encode(const struct raftlog_batch_header *header,
                                 uint8_t out[RAFTLOG_BATCH_HEADER_BYTES]);

/* Computes and stores the checksum of a fully encoded batch. Returns the length of the batch. */
uint32_t raftlog_batch_seal(uint8_t *batch);

/* Decodes a batch header. Returns false unless it describes a batch at `offset` in segment
 * `sequence` that ends at or before `limit`. Does not verify the checksum. */
bool raftlog_batch_header_decode(const uint8_t in[RAFTLOG_BATCH_HEADER_BYTES], uint64_t sequence,
                                 uint64_t offset, uint64_t limit,
                                 struct raftlog_batch_header *out_header);

/* Estimates the size of a possibly torn batch at `offset`. Returns its padded length if the header
 * is valid, one sector if only the sequence number and the length are plausible, and otherwise
 * 0. */
uint64_t raftlog_batch_apparent_size(const uint8_t in[RAFTLOG_BATCH_HEADER_BYTES],
                                     uint64_t sequence, uint64_t offset, uint64_t limit);

/* A sync marker records that segment `sequence` was durable up to the offset `end`. */
#define RAFTLOG_SYNC_MARKER_BYTES ((size_t)20)
void raftlog_sync_marker_encode(uint64_t sequence, uint64_t end,
                                uint8_t out[RAFTLOG_SYNC_MARKER_BYTES]);

/* Returns the marker's offset, or 0 if the marker is corrupt or belongs to another segment. */
uint64_t raftlog_sync_marker_decode(const uint8_t in[RAFTLOG_SYNC_MARKER_BYTES], uint64_t sequence);

/* Returns whether the batch's checksum is correct. `batch` must have the length given in its
 * header. */
bool raftlog_batch_intact(struct nk_bytes batch);
