#pragma once

/* The write buffer of one group commit, which holds records in their on-disk layout. Each record is
 * assigned its segment and offset when it is staged, so the worker thread only has to compute
 * checksums and write the bytes. Private to raftlog. */

#include "services/shardhost/engine/raftlog/format.h"

/* The position at which the log will end once all staged records are written. */
struct raftlog_end {
    uint64_t sequence;

    /* The offset within segment `sequence`. It is always a multiple of the sector size. */
    uint64_t offset;

    /* Set if the next record must start a new segment, even if this one has space left. */
    bool closed;
};

/* The part of a group commit that belongs to one segment. Each part takes one write and one
 * fsync. */
struct raftlog_part {
    uint64_t sequence;

    /* The final length of the previous segment. */
    uint64_t previous_length;
    uint64_t offset;

    /* The offset of the part in raftlog_buffer.bytes. It extends to the start of the next part. */
    size_t start;
};

struct raftlog_buffer {
    /* The encoded batches. All except the open batch are padded to whole sectors. */
    struct nk_buf bytes;
    struct raftlog_part *parts;
    size_t part_count;
    size_t part_capacity;

    /* The offset of the open batch in `bytes`, or SIZE_MAX if no batch is open. */
    size_t batch_start;
    uint32_t batch_records;
    uint64_t record_count;

    /* The progress of raftlog_write_and_sync, which resumes from here when it is retried. */
    size_t parts_done;
    size_t drops_done;

    /* The segments to drop once the group commit is durable, in ascending order. */
    uint64_t *drops;
    size_t drop_count;
    size_t drop_capacity;
};

void raftlog_buffer_init(struct raftlog_buffer *buffer);
void raftlog_buffer_deinit(struct raftlog_buffer *buffer);

/* Empties the buffer. Its memory is kept for reuse unless it has grown unusually large. */
void raftlog_buffer_clear(struct raftlog_buffer *buffer);

/* Appends a record and advances *end. If the segment would exceed `segment_bytes`, the record
 * starts the next segment. */
void raftlog_buffer_add(struct raftlog_buffer *buffer, const struct raftlog_record *record,
                        uint64_t segment_bytes, struct raftlog_end *end);

void raftlog_buffer_add_drop(struct raftlog_buffer *buffer, uint64_t sequence);

/* Closes the open batch. No records may be added until the buffer is cleared. */
void raftlog_buffer_finish(struct raftlog_buffer *buffer, struct raftlog_end *end);

/* Computes the checksums of one part of a finished group commit and returns its bytes. */
struct nk_bytes raftlog_buffer_seal(struct raftlog_buffer *buffer, size_t part);
