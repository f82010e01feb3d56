/* Implements the steps under "Recovery" in FORMAT.md. The whole log is validated before anything is
 * written, so a rejected log is left unmodified.
 *
 * A gap is a range of the log that was synced and cannot be read. A salvage reads the log in the
 * same way as a recovery, but treats all corruption as a gap and writes nothing. */

#include "services/shardhost/engine/raftlog/recover.h"

#include <stdio.h>
#include <stdlib.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/units.h"
#include "services/shardhost/engine/raftlog/scan.h"

/* A segment file that was found in the directory. */
struct segment_file {
    uint64_t sequence;

    /* 0 in the first segment of a log, and if the header is corrupt. */
    uint64_t previous_length;
};

struct recovery {
    struct raftlog_files *files;
    struct raftlog_segment_index *segment_index;
    void (*visit)(void *visitor, const struct raftlog_record *record);
    void *visitor;

    /* NULL unless the log is being salvaged. */
    void (*visit_gap)(void *visitor);

    /* The first gap, whose `err` is NK_OK if there is no gap, and what the gaps may have lost. */
    struct raftlog_fault first_gap;
    struct raftlog_losses losses;

    /* The segments, which are sorted after find_segments. */
    struct segment_file *segments;
    size_t segment_count;
    size_t segment_capacity;

    /* The highest sequence number in `segments`, or 0. */
    uint64_t newest;

    /* Set if a dropped segment was found, which implies that a later segment must exist. */
    bool has_dropped_segment;

    /* The segment that is currently open. */
    char name[RAFTLOG_NAME_BYTES];
    struct raftlog_scan scan;

    /* The size of the torn tail after the end of the log. */
    uint64_t cut_bytes;
};

static enum nk_err recovery_fault(struct recovery *recovery, enum nk_err err, uint64_t offset,
                                  const char *reason)
{
    return raftlog_files_fault(recovery->files, err, recovery->name, offset, reason);
}

static bool is_salvaging(const struct recovery *recovery)
{
    return recovery->visit_gap != NULL;
}

/* ---- Gaps ---- */

/* Until a checkpoint proves otherwise, a gap may have contained any record. */
static void mark_records_missing(struct recovery *recovery)
{
    recovery->losses.buckets = UINT64_MAX;
    if (is_salvaging(recovery)) {
        recovery->visit_gap(recovery->visitor);
    }
}

static void add_gap(struct recovery *recovery, uint64_t offset, const char *reason)
{
    if (recovery->first_gap.err == NK_OK) {
        (void)recovery_fault(recovery, NK_CORRUPT, offset, reason);
        recovery->first_gap = recovery->files->fault;
        recovery->files->fault = (struct raftlog_fault){0};
    }
    raftlog_index_add_gap(recovery->segment_index);
    mark_records_missing(recovery);
}

/* Returns whether a salvage continues after `err`, at which a recovery fails. An I/O error is not
 * tolerated, because the file may be intact. */
static bool salvage_tolerates(struct recovery *recovery, enum nk_err err)
{
    bool tolerated = is_salvaging(recovery) && err == NK_CORRUPT;
    recovery->losses.rejected |= tolerated;
    return tolerated;
}

/* Compares the records that were read with those that the writer of a checkpoint had. The last
 * checkpoint decides, because earlier ones may cover segments that have been dropped since. */
static void compare_checkpoint(struct recovery *recovery, struct nk_bytes expected)
{
    uint8_t actual[RAFTLOG_CHECKPOINT_BYTES];
    raftlog_index_digest(recovery->segment_index, actual);
    recovery->losses.buckets = 0;
    for (size_t i = 0; i < RAFTLOG_BUCKETS; i++) {
        bool differs = memcmp(actual + 8 * i, expected.data + 8 * i, 8) != 0;
        recovery->losses.buckets |= (uint64_t)differs << i;
    }
}

static enum nk_err check_gaps(struct recovery *recovery)
{
    if (recovery->losses.buckets != 0 && !is_salvaging(recovery)) {
        recovery->files->fault = recovery->first_gap;
        return NK_CORRUPT;
    }
    recovery->files->skipped = recovery->first_gap;
    return NK_OK;
}

/* ---- Listing the directory ---- */

static enum nk_err create_directory(struct recovery *recovery)
{
    struct raftlog_files *files = recovery->files;
    enum nk_err err = nk_fs_mkdir(&files->fs, files->directory);
    if (err != NK_OK && err != NK_CONFLICT) {
        return recovery_fault(recovery, err, 0, "failed to create the log directory");
    }
    /* Sync the parent even if the directory already existed, because the process that created it
     * may have been killed before its own sync. */
    char *parent = nk_strdup(files->directory);
    char *slash = strrchr(parent, '/');
    *(slash != NULL ? slash : parent) = '\0';
    err = nk_fs_sync_dir(&files->fs, parent);
    nk_free(parent);
    if (err == NK_OK) {
        err = nk_fs_sync_dir(&files->fs, files->directory);
    }
    return err == NK_OK ? NK_OK
                        : recovery_fault(recovery, err, 0, "failed to sync the log directory");
}

static void visit_file_name(void *visitor, const char *name)
{
    struct recovery *recovery = visitor;
    uint64_t sequence = 0;
    switch (raftlog_segment_name_parse(name, &sequence)) {
    case RAFTLOG_NAME_FOREIGN:
        return;
    case RAFTLOG_NAME_OLD:
        recovery->has_dropped_segment = true;
        raftlog_files_add_spare(recovery->files, name);
        return;
    case RAFTLOG_NAME_NEW:
        raftlog_files_add_spare(recovery->files, name);
        return;
    case RAFTLOG_NAME_MARKER:
        recovery->files->marker_sequence = nk_max_u64(recovery->files->marker_sequence, sequence);
        return;
    case RAFTLOG_NAME_SEGMENT:
        break;
    }
    recovery->segments = nk_grow(recovery->segments, recovery->segment_count,
                                 &recovery->segment_capacity, sizeof *recovery->segments);
    recovery->segments[recovery->segment_count++].sequence = sequence;
    recovery->newest = nk_max_u64(recovery->newest, sequence);
}

static int compare_segments(const void *a, const void *b)
{
    uint64_t left = ((const struct segment_file *)a)->sequence;
    uint64_t right = ((const struct segment_file *)b)->sequence;
    return (left > right) - (left < right);
}

static enum nk_err find_segments(struct recovery *recovery)
{
    struct raftlog_files *files = recovery->files;
    enum nk_err err = nk_fs_list(&files->fs, files->directory, visit_file_name, recovery);
    if (err != NK_OK) {
        return recovery_fault(recovery, err, 0, "failed to list the log directory");
    }
    if (recovery->segment_count > 0) {
        qsort(recovery->segments, recovery->segment_count, sizeof recovery->segments[0],
              compare_segments);
    }
    return NK_OK;
}

static enum nk_err check_segments_are_consecutive(struct recovery *recovery)
{
    struct raftlog_files *files = recovery->files;
    if (files->marker_sequence > recovery->newest) {
        raftlog_segment_name(files->marker_sequence, ".log", recovery->name);
        return recovery_fault(recovery, NK_CORRUPT, 0, "the newest segment is missing");
    }
    if (recovery->segment_count == 0) {
        return recovery->has_dropped_segment
                   ? recovery_fault(recovery, NK_CORRUPT, 0, "all segments are missing")
                   : NK_OK;
    }
    for (size_t i = 1; i < recovery->segment_count; i++) {
        if (recovery->segments[i].sequence != recovery->segments[i - 1].sequence + 1) {
            raftlog_segment_name(recovery->segments[i - 1].sequence + 1, ".log", recovery->name);
            return recovery_fault(recovery, NK_CORRUPT, 0, "a segment is missing");
        }
    }
    return NK_OK;
}

/* ---- Files ---- */

static void close_segment(struct recovery *recovery)
{
    raftlog_scan_close(&recovery->scan);
    recovery->name[0] = '\0';
}

static enum nk_err open_segment(struct recovery *recovery, uint64_t sequence, enum nk_fs_open mode)
{
    raftlog_segment_name(sequence, ".log", recovery->name);
    char *path = raftlog_files_path(recovery->files, recovery->name);
    enum nk_err err = raftlog_scan_open(&recovery->scan, &recovery->files->fs, path, mode);
    nk_free(path);
    return err == NK_OK ? NK_OK : recovery_fault(recovery, err, 0, "failed to open segment");
}

/* Returns the bytes at [offset, offset + size) in *out_bytes. They are valid until the next
 * read. */
static enum nk_err load_bytes(struct recovery *recovery, uint64_t offset, size_t size,
                              struct nk_bytes *out_bytes)
{
    enum nk_err err = raftlog_scan_load(&recovery->scan, offset, size, out_bytes);
    return err == NK_OK ? NK_OK : recovery_fault(recovery, err, offset, "failed to read segment");
}

static enum nk_err read_header(struct recovery *recovery, struct segment_file *found)
{
    enum nk_err err = open_segment(recovery, found->sequence, NK_FS_READ);
    if (err != NK_OK) {
        return err;
    }
    if (recovery->scan.file_size < RAFTLOG_SECTOR_BYTES) {
        return recovery_fault(recovery, NK_CORRUPT, 0, "segment header is truncated");
    }
    struct nk_bytes sector;
    err = load_bytes(recovery, 0, RAFTLOG_SECTOR_BYTES, &sector);
    if (err != NK_OK) {
        return err;
    }
    struct raftlog_segment_header header;
    err = raftlog_segment_header_decode(sector.data, &header);
    if (err == NK_FORMAT_TOO_NEW) {
        return recovery_fault(recovery, err, 0, "segment was written by a newer version");
    }
    if (err != NK_OK || header.sequence != found->sequence) {
        return recovery_fault(recovery, NK_CORRUPT, 0, "segment header is corrupt");
    }
    found->previous_length = header.previous_length;
    return NK_OK;
}

static enum nk_err read_headers(struct recovery *recovery)
{
    for (size_t i = 0; i < recovery->segment_count; i++) {
        enum nk_err err = read_header(recovery, &recovery->segments[i]);
        if (err != NK_OK && !salvage_tolerates(recovery, err)) {
            return err;
        }
        close_segment(recovery);
    }
    return NK_OK;
}

/* ---- Batches ---- */

/* Reads the batch at `offset`, and sets *out_valid to whether it is valid and ends at or before
 * `limit`. */
static enum nk_err read_batch(struct recovery *recovery, uint64_t sequence, uint64_t offset,
                              uint64_t limit, struct raftlog_batch *out_batch, bool *out_valid)
{
    enum nk_err err =
        raftlog_scan_batch(&recovery->scan, sequence, offset, limit, out_batch, out_valid);
    return err == NK_OK ? NK_OK : recovery_fault(recovery, err, offset, "failed to read segment");
}

/* Returns false for an unknown optional record, and for a COMMIT record without an earlier record
 * of its shard. Checkpoints do not cover the latter, so it must not imply that the shard exists. */
static bool is_visited(const struct recovery *recovery, const struct raftlog_record *record)
{
    return record->kind == RAFTLOG_COMMIT
               ? raftlog_index_has_shard(recovery->segment_index, record->shard)
               : (int)record->kind < RAFTLOG_OPTIONAL_KIND;
}

/* Passes the records of a batch to the visitor, skipping unknown records. The batch's checksum is
 * correct, so a malformed record indicates corruption, not a torn write. */
static enum nk_err visit_records(struct recovery *recovery, const struct raftlog_batch *batch)
{
    struct nk_bytes left = nk_bytes_of(batch->bytes.data + RAFTLOG_BATCH_HEADER_BYTES,
                                       batch->bytes.size - RAFTLOG_BATCH_HEADER_BYTES);
    for (uint32_t i = 0; i < batch->header.record_count; i++) {
        struct raftlog_record record;
        enum nk_err err = raftlog_record_decode(&left, &record);
        if (err != NK_OK) {
            return recovery_fault(recovery, err, batch->header.offset,
                                  err == NK_CORRUPT ? "malformed record"
                                                    : "record was written by a newer version");
        }
        if (raftlog_is_checkpoint(&record)) {
            raftlog_index_add_record(recovery->segment_index, &record);
            if (recovery->first_gap.err != NK_OK) {
                compare_checkpoint(recovery, record.payload);
            }
        } else if (is_visited(recovery, &record)) {
            raftlog_index_add_record(recovery->segment_index, &record);
            recovery->visit(recovery->visitor, &record);
        }
    }
    return left.size == 0 ? NK_OK
                          : recovery_fault(recovery, NK_CORRUPT, batch->header.offset,
                                           "trailing data after the last record of a batch");
}

/* Visits the batches of a segment from *position up to `limit` or the first invalid batch. Advances
 * *position to the end of the last valid batch, and sets *out_commit_start to the start of that
 * batch's group commit. */
static enum nk_err visit_batches(struct recovery *recovery, uint64_t sequence, uint64_t limit,
                                 uint64_t *position, uint64_t *out_commit_start)
{
    uint64_t offset = *position;
    *out_commit_start = offset;
    while (offset < limit) {
        struct raftlog_batch batch;
        bool valid;
        enum nk_err err = read_batch(recovery, sequence, offset, limit, &batch, &valid);
        if (err == NK_OK && valid) {
            err = visit_records(recovery, &batch);
        }
        if (err != NK_OK) {
            return err;
        }
        if (!valid) {
            break;
        }
        *out_commit_start = batch.header.commit_start;
        offset += raftlog_sectors(batch.header.length);
    }
    *position = offset;
    return NK_OK;
}

/* Advances *offset from an invalid batch to the next valid batch, or to `limit` or beyond. Every
 * sector is examined, because the length of the invalid batch cannot be trusted. */
static enum nk_err skip_gap(struct recovery *recovery, uint64_t sequence, uint64_t limit,
                            uint64_t *offset, const char *reason)
{
    add_gap(recovery, *offset, reason);
    enum nk_err err = NK_OK;
    bool valid = false;
    while (err == NK_OK && !valid && (*offset += RAFTLOG_SECTOR_BYTES) < limit) {
        struct raftlog_batch batch;
        err = read_batch(recovery, sequence, *offset, limit, &batch, &valid);
    }
    return err;
}

/* `length` is UINT64_MAX if it is unknown, which only a salvage allows. */
static enum nk_err read_closed_segment(struct recovery *recovery, const struct segment_file *found,
                                       uint64_t length)
{
    enum nk_err err = open_segment(recovery, found->sequence, NK_FS_READ);
    uint64_t limit = nk_min_u64(length, recovery->scan.file_size);
    uint64_t offset = RAFTLOG_SECTOR_BYTES;
    while (err == NK_OK && offset < limit) {
        uint64_t commit_start;
        err = visit_batches(recovery, found->sequence, limit, &offset, &commit_start);
        if (err == NK_OK && offset < limit) {
            err = skip_gap(recovery, found->sequence, limit, &offset,
                           "corrupt batch in a closed segment");
        }
    }
    if (err == NK_OK && limit < length) {
        err = recovery_fault(recovery, NK_CORRUPT, limit, "segment is truncated");
    }
    close_segment(recovery);
    return err;
}

/* ---- The tail ---- */

static bool all_zero(struct nk_bytes bytes)
{
    for (size_t i = 0; i < bytes.size; i++) {
        if (bytes.data[i] != 0) {
            return false;
        }
    }
    return true;
}

/* Adds the sector at `offset` to the torn tail if it is left over from an interrupted write. In a
 * new segment, any nonzero byte indicates such a write. A recycled segment also contains stale
 * data, so only a batch header indicates one. A corrupt header counts only if it directly follows
 * the log or the tail, because megabytes of stale data are likely to contain a similar sector. */
static enum nk_err measure_torn_tail(struct recovery *recovery, uint64_t sequence, uint64_t end,
                                     uint64_t offset)
{
    /* No segment can be recycled as long as the first one exists. */
    bool fresh = recovery->segments[0].sequence == 1;
    size_t size = (size_t)nk_min_u64(RAFTLOG_SECTOR_BYTES, recovery->scan.file_size - offset);
    struct nk_bytes sector;
    enum nk_err err = load_bytes(recovery, offset, size, &sector);
    if (err != NK_OK) {
        return err;
    }
    uint64_t written = 0;
    struct raftlog_batch_header header;
    if (size >= RAFTLOG_BATCH_HEADER_BYTES &&
        (offset <= end + raftlog_sectors(recovery->cut_bytes) ||
         raftlog_batch_header_decode(sector.data, sequence, offset, recovery->scan.file_size,
                                     &header))) {
        written =
            raftlog_batch_apparent_size(sector.data, sequence, offset, recovery->scan.file_size);
    }
    if (written == 0 && fresh && !all_zero(sector)) {
        written = size;
    }
    if (written > 0) {
        uint64_t limit = nk_min_u64(offset + written, recovery->scan.file_size);
        recovery->cut_bytes = nk_max_u64(recovery->cut_bytes, limit - end);
    }
    return NK_OK;
}

/* The valid batches that follow an invalid batch in the newest segment. */
enum tail {
    TAIL_EMPTY,

    /* The batches belong to the same group commit as the invalid batch. */
    TAIL_TORN,

    /* A batch of a later group commit proves that the invalid batch had been synced, and therefore
     * is not a torn write. */
    TAIL_SYNCED,
};

/* Classifies the remainder of the newest segment after the invalid batch at `end`. */
static enum nk_err check_tail(struct recovery *recovery, uint64_t sequence, uint64_t end,
                              enum tail *out_tail)
{
    *out_tail = TAIL_EMPTY;
    recovery->cut_bytes = 0;
    uint64_t offset = end;
    while (offset < recovery->scan.file_size) {
        struct raftlog_batch batch;
        bool valid = false;
        enum nk_err err = NK_OK;
        if (offset > end) {
            err = read_batch(recovery, sequence, offset, recovery->scan.file_size, &batch, &valid);
        }
        if (err == NK_OK && !valid) {
            err = measure_torn_tail(recovery, sequence, end, offset);
        }
        if (err != NK_OK) {
            return err;
        }
        if (!valid) {
            offset += RAFTLOG_SECTOR_BYTES;
            continue;
        }
        if (batch.header.commit_start > end) {
            *out_tail = TAIL_SYNCED;
            return NK_OK;
        }
        *out_tail = TAIL_TORN;
        recovery->cut_bytes = offset + batch.header.length - end;
        offset += raftlog_sectors(batch.header.length);
    }
    return NK_OK;
}

/* Returns NK_CORRUPT if the sync marker shows that the segment was synced beyond `end`. */
static enum nk_err check_synced(struct recovery *recovery, uint64_t sequence, uint64_t end)
{
    char name[RAFTLOG_NAME_BYTES];
    raftlog_segment_name(sequence, ".top", name);
    char *path = raftlog_files_path(recovery->files, name);
    uint64_t synced;
    enum nk_err err = raftlog_read_sync_marker(&recovery->files->fs, path, sequence, &synced);
    nk_free(path);
    if (err != NK_OK) {
        return raftlog_files_fault(recovery->files, err, name, 0, "failed to read the marker file");
    }
    return end < synced
               ? recovery_fault(recovery, NK_CORRUPT, end, "corrupt batch before the sync marker")
               : NK_OK;
}

/* Makes the recovered log durable by rewriting and syncing the last group commit. The last write of
 * a killed process may exist only in the page cache, and if its fsync failed, Linux has marked the
 * pages clean and will not report the error again. */
static enum nk_err rewrite_tail(struct recovery *recovery, uint64_t commit_start, uint64_t end,
                                bool leftover)
{
    const struct nk_fs *fs = &recovery->files->fs;
    enum nk_err err = NK_OK;
    if (leftover) {
        err = nk_fs_truncate(fs, recovery->scan.file, end);
    }
    if (err == NK_OK && commit_start < end) {
        size_t size = (size_t)(end - commit_start);

        /* The padding of the last batch may extend beyond the end of the file. */
        uint8_t *commit = nk_alloc_zero(1, size);
        size_t available = (size_t)nk_min_u64(size, recovery->scan.file_size - commit_start);
        size_t read = 0;
        err = nk_fs_pread(fs, recovery->scan.file, commit_start, commit, available, &read);
        if (err == NK_OK && read != available) {
            err = NK_IO;
        }
        if (err == NK_OK) {
            err = nk_fs_pwrite(fs, recovery->scan.file, commit_start, nk_bytes_of(commit, size));
        }
        nk_free(commit);
    }
    if (err == NK_OK) {
        err = nk_fs_sync(fs, recovery->scan.file);
    }
    return err == NK_OK
               ? NK_OK
               : recovery_fault(recovery, err, end, "failed to rewrite the tail of the log");
}

/* Visits the newest segment. Sets *out_end to the end of the log, and the other results as
 * visit_batches and check_tail do. */
static enum nk_err visit_newest_segment(struct recovery *recovery, uint64_t sequence,
                                        uint64_t *out_end, uint64_t *out_commit_start,
                                        enum tail *out_tail)
{
    uint64_t limit = recovery->scan.file_size;
    enum nk_err err = NK_OK;
    *out_end = RAFTLOG_SECTOR_BYTES;
    do {
        err = visit_batches(recovery, sequence, limit, out_end, out_commit_start);
        if (err == NK_OK) {
            err = check_tail(recovery, sequence, *out_end, out_tail);
        }
        if (err == NK_OK && *out_tail == TAIL_SYNCED) {
            err = skip_gap(recovery, sequence, limit, out_end,
                           "corrupt batch followed by synced data");
        }
    } while (err == NK_OK && *out_tail == TAIL_SYNCED);
    if (err == NK_OK) {
        err = check_gaps(recovery);
    }
    return err == NK_OK ? check_synced(recovery, sequence, *out_end) : err;
}

static enum nk_err read_newest_segment(struct recovery *recovery, const struct segment_file *found,
                                       struct raftlog_end *out_end)
{
    uint64_t end = 0;
    uint64_t commit_start = 0;
    enum tail tail = TAIL_EMPTY;
    enum nk_err err =
        open_segment(recovery, found->sequence, is_salvaging(recovery) ? NK_FS_READ : NK_FS_WRITE);
    if (err == NK_OK) {
        err = visit_newest_segment(recovery, found->sequence, &end, &commit_start, &tail);
    }
    if (err != NK_OK || is_salvaging(recovery)) {
        return err;
    }
    bool leftover = tail == TAIL_TORN;
    err = rewrite_tail(recovery, commit_start, end, leftover);
    if (err != NK_OK) {
        return err;
    }
    struct raftlog_torn_tail *cut = &recovery->files->cut;
    (void)snprintf(cut->file, sizeof cut->file, "%s/%s", recovery->files->directory,
                   recovery->name);
    cut->offset = end;
    cut->size_bytes = recovery->cut_bytes;
    recovery->files->file = recovery->scan.file;
    recovery->files->file_bytes = leftover ? end : nk_max_u64(recovery->scan.file_size, end);
    recovery->files->sequence = found->sequence;
    recovery->scan.file = NULL;
    out_end->sequence = found->sequence;
    out_end->offset = end;

    return NK_OK;
}

static enum nk_err read_segments(struct recovery *recovery, struct raftlog_end *out_end)
{
    enum nk_err err = read_headers(recovery);
    for (size_t i = 0; err == NK_OK && i < recovery->segment_count; i++) {
        const struct segment_file *found = &recovery->segments[i];
        raftlog_index_add_segment(recovery->segment_index, found->sequence, found->previous_length);
        err = i + 1 < recovery->segment_count
                  ? read_closed_segment(recovery, found, found[1].previous_length)
                  : read_newest_segment(recovery, found, out_end);
    }
    if (err == NK_OK) {
        nk_gauge_set(&recovery->files->stats.segments, (int64_t)recovery->segment_count);
    }
    return err;
}

static void detect_log_file(void *visitor, const char *name)
{
    bool *exists = visitor;
    uint64_t sequence;
    enum raftlog_name kind = raftlog_segment_name_parse(name, &sequence);
    if (kind == RAFTLOG_NAME_SEGMENT || kind == RAFTLOG_NAME_OLD) {
        *exists = true;
    }
}

enum nk_err raftlog_exists(const struct nk_fs *fs, const char *directory, bool *out_exists)
{
    *out_exists = false;
    enum nk_err err = nk_fs_list(fs, directory, detect_log_file, out_exists);
    return err == NK_NOT_FOUND ? NK_OK : err;
}

static enum nk_err create_first_segment(struct recovery *recovery, struct raftlog_end *out_end)
{
    struct raftlog_segment_header header = {.sequence = 1, .previous_length = 0};
    raftlog_index_add_segment(recovery->segment_index, header.sequence, 0);
    out_end->sequence = header.sequence;
    out_end->offset = RAFTLOG_SECTOR_BYTES;
    return raftlog_files_roll(recovery->files, &header);
}

enum nk_err raftlog_recover(struct raftlog_files *files,
                            struct raftlog_segment_index *segment_index,
                            void (*visit)(void *visitor, const struct raftlog_record *record),
                            void *visitor, struct raftlog_end *out_end)
{
    struct recovery recovery = {
        .files = files, .segment_index = segment_index, .visit = visit, .visitor = visitor};
    enum nk_err err = create_directory(&recovery);
    if (err == NK_OK) {
        err = find_segments(&recovery);
    }
    if (err == NK_OK) {
        err = check_segments_are_consecutive(&recovery);
    }
    if (err == NK_OK) {
        err = recovery.segment_count > 0 ? read_segments(&recovery, out_end)
                                         : create_first_segment(&recovery, out_end);
    }
    if (err == NK_OK) {
        err = raftlog_files_trim_spares(files);
    }
    if (err == NK_OK) {
        raftlog_files_fill_reserve(files);
    }
    if (err == NK_OK) {
        err = raftlog_files_update_marker(files);
        err = err == NK_OK ? raftlog_files_write_sync_marker(files, out_end->offset) : err;

        /* If resources are exhausted, the first group commit retries the update. */
        err = nk_err_is_shortage(err) ? NK_OK : err;
    }
    raftlog_scan_deinit(&recovery.scan);
    nk_free(recovery.segments);
    return err;
}

/* ---- Salvage ---- */

/* Reads one segment. The index receives consecutive sequence numbers, because segments may be
 * missing. The end of a segment is known only from the header of its successor. */
static enum nk_err salvage_segment(struct recovery *recovery, size_t i)
{
    const struct segment_file *found = &recovery->segments[i];
    raftlog_index_add_segment(recovery->segment_index, i + 1, 0);
    bool is_last = i + 1 == recovery->segment_count;
    if (is_last && recovery->files->marker_sequence <= found->sequence) {
        struct raftlog_end end;
        return read_newest_segment(recovery, found, &end);
    }
    bool has_length =
        !is_last && found[1].sequence == found->sequence + 1 && found[1].previous_length > 0;
    return read_closed_segment(recovery, found, has_length ? found[1].previous_length : UINT64_MAX);
}

static enum nk_err salvage_segments(struct recovery *recovery)
{
    if (recovery->segment_count == 0) {
        mark_records_missing(recovery);
    }
    enum nk_err err = read_headers(recovery);
    for (size_t i = 0; err == NK_OK && i < recovery->segment_count; i++) {
        err = salvage_segment(recovery, i);
        if (salvage_tolerates(recovery, err)) {
            add_gap(recovery, 0, "segment is corrupt");
            err = NK_OK;
        }
        close_segment(recovery);
    }
    return err;
}

enum nk_err raftlog_salvage(const struct nk_fs *fs, const char *directory,
                            const struct raftlog_salvage *salvage,
                            struct raftlog_losses *out_losses, struct raftlog_fault *out_fault)
{
    struct raftlog_files files;
    struct raftlog_segment_index *segment_index = nk_alloc(sizeof *segment_index);
    raftlog_files_init(&files, fs, directory, &(struct raftlog_options){0});
    raftlog_index_init(segment_index);
    struct recovery recovery = {.files = &files,
                                .segment_index = segment_index,
                                .visit = salvage->visit,
                                .visitor = salvage->visitor,
                                .visit_gap = salvage->visit_gap};
    bool exists;
    enum nk_err err = raftlog_exists(fs, directory, &exists);
    if (err != NK_OK) {
        err = recovery_fault(&recovery, err, 0, "failed to list the log directory");
    } else if (exists) {
        err = find_segments(&recovery);
    }
    if (err == NK_OK) {
        err = salvage_segments(&recovery);
    }
    if (err == NK_OK) {
        recovery.losses.rejected |= recovery.losses.buckets != 0;
        *out_losses = recovery.losses;
    } else if (out_fault != NULL) {
        *out_fault = files.fault;
    }
    raftlog_scan_deinit(&recovery.scan);
    nk_free(recovery.segments);
    raftlog_index_deinit(segment_index);
    nk_free(segment_index);
    raftlog_files_deinit(&files);
    return err;
}
