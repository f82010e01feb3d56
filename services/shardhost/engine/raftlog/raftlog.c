/* The public interface of the log. The event loop thread owns the staged group commit, the segment
 * index and the end of the log, and the worker thread owns the files. Ownership of the running
 * group commit passes to the worker in raftlog_begin_group_commit, and back to the event loop when
 * raftlog_write_and_sync returns. */

#include "services/shardhost/engine/raftlog/raftlog.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/units.h"

#include "services/shardhost/engine/raftlog/buffer.h"
#include "services/shardhost/engine/raftlog/segment_index.h"
#include "services/shardhost/engine/raftlog/recover.h"
#include "services/shardhost/engine/raftlog/scan.h"
#include "services/shardhost/engine/raftlog/files.h"

struct raftlog {
    /* ---- Owned by the event loop thread ---- */
    struct raftlog_segment_index segment_index;

    /* The end of the log after all staged records, after the running group commit, and after the
     * last completed group commit, respectively. */
    struct raftlog_end end;
    struct raftlog_end begun;
    struct raftlog_end durable;
    struct raftlog_buffer buffers[2];
    struct raftlog_buffer *staged;

    /* The group commit in progress, or NULL. */
    struct raftlog_buffer *running;
    uint64_t segment_bytes;

    /* Set once the caller has requested a checkpoint. */
    bool writes_checkpoints;

    /* This limit is passed to `files` when the next group commit begins. */
    uint32_t recycled_max;

    /* The total length of the segments that the running group commit drops. */
    uint64_t dropped_bytes;

    /* The value of raftlog_index_last_unneeded when the running group commit began. */
    uint64_t last_unneeded;

    /* ---- Owned by the worker thread during a group commit, and otherwise by the event loop
     * ---- */
    struct raftlog_files files;

    /* The sequence number of the last segment that may be dropped early, before the running group
     * commit is written, if the disk is full. */
    uint64_t expendable;

    /* `oldest_surviving` is the oldest segment that the running group commit was not scheduled to
     * drop. `dropped_early` is the number of additional segments, starting with that segment, that
     * were dropped because the disk was full. */
    uint64_t oldest_surviving;
    size_t dropped_early;

    /* The first unrecoverable error. All later writes fail with it. */
    enum nk_err fatal_err;
};

enum nk_err raftlog_open(const struct nk_fs *fs, const char *directory,
                         const struct raftlog_options *options,
                         void (*visit)(void *visitor, const struct raftlog_record *record),
                         void *visitor, struct raftlog **out_log, struct raftlog_fault *out_fault)
{
    NK_ASSERT(options->segment_bytes >= 2 * RAFTLOG_SECTOR_BYTES);
    struct raftlog *log = nk_alloc_zero(1, sizeof *log);
    raftlog_files_init(&log->files, fs, directory, options);
    raftlog_index_init(&log->segment_index);
    raftlog_buffer_init(&log->buffers[0]);
    raftlog_buffer_init(&log->buffers[1]);
    log->staged = &log->buffers[0];
    log->segment_bytes = options->segment_bytes;
    log->recycled_max = options->recycled_max;
    enum nk_err err = raftlog_recover(&log->files, &log->segment_index, visit, visitor, &log->end);
    if (err != NK_OK) {
        if (out_fault != NULL) {
            *out_fault = log->files.fault;
        }
        raftlog_close(&log);
        return err;
    }
    NK_INVARIANT(raftlog_index_check(&log->segment_index));
    log->durable = log->end;
    if (log->segment_index.gap_sequence == log->end.sequence) {
        /* Only a closed segment can be dropped, and followers are served only from later ones. */
        raftlog_close_segment(log);
    }
    *out_log = log;
    return NK_OK;
}

const struct raftlog_fault *raftlog_skipped_batch(const struct raftlog *log)
{
    return log->files.skipped.err != NK_OK ? &log->files.skipped : NULL;
}

const struct raftlog_torn_tail *raftlog_torn_tail(const struct raftlog *log)
{
    return log->files.cut.size_bytes > 0 ? &log->files.cut : NULL;
}

void raftlog_close(struct raftlog **log)
{
    if (log == NULL || *log == NULL) {
        return;
    }
    raftlog_buffer_deinit(&(*log)->buffers[0]);
    raftlog_buffer_deinit(&(*log)->buffers[1]);
    raftlog_index_deinit(&(*log)->segment_index);
    raftlog_files_deinit(&(*log)->files);
    nk_free(*log);
    *log = NULL;
}

static void stage_record(struct raftlog *log, const struct raftlog_record *record)
{
    uint64_t sequence = log->end.sequence;
    struct raftlog_record filled = *record;
    if (record->kind == RAFTLOG_STATE) {
        raftlog_index_complete_state(&log->segment_index, &filled);
    }
    raftlog_buffer_add(log->staged, &filled, log->segment_bytes, &log->end);
    if (log->end.sequence != sequence) {
        const struct raftlog_part *part = &log->staged->parts[log->staged->part_count - 1];
        raftlog_index_add_segment(&log->segment_index, log->end.sequence, part->previous_length);
    }
    raftlog_index_add_record(&log->segment_index, &filled);
}

void raftlog_stage(struct raftlog *log, const struct raftlog_record *record)
{
    NK_ASSERT(record->kind != RAFTLOG_FORGET);

    /* The log fills in the released index itself. */
    NK_ASSERT(record->state.released.index == 0);
    stage_record(log, record);
}

void raftlog_warm(const struct raftlog *log, uint32_t shard, unsigned depth)
{
    raftlog_index_warm(&log->segment_index, shard, depth);
}

size_t raftlog_staged_bytes(const struct raftlog *log)
{
    return log->staged->bytes.size;
}

void raftlog_stage_checkpoint(struct raftlog *log)
{
    log->writes_checkpoints = true;
    if (log->segment_index.ends_with_checkpoint && !log->segment_index.checkpoint_outdated) {
        return;
    }
    struct raftlog_record record;
    size_t position = 0;
    while (raftlog_index_next_unlogged_release(&log->segment_index, &position, &record)) {
        stage_record(log, &record);
    }
    uint8_t digests[RAFTLOG_CHECKPOINT_BYTES];
    raftlog_index_digest(&log->segment_index, digests);
    record = (struct raftlog_record){.kind = (enum raftlog_kind)RAFTLOG_CHECKPOINT_KIND,
                                     .payload = nk_bytes_of(digests, sizeof digests)};
    stage_record(log, &record);
}

bool raftlog_checkpoint_is_outdated(const struct raftlog *log)
{
    return log->segment_index.checkpoint_outdated;
}

static void copy_states(struct raftlog *log, const struct raftlog_segment *segment)
{
    struct raftlog_record state;
    while (raftlog_index_next_state(segment, &state)) {
        stage_record(log, &state);
    }
}

/* Schedules unneeded segments to be dropped, oldest first, once this group commit is durable. They
 * cannot be dropped earlier, because the group commit may contain copies of their STATE records and
 * the records that overwrite their entries. If copying the STATE records starts a new segment, that
 * segment is not dropped in the same group commit, because the loop might otherwise never
 * terminate. */
static void plan_drops(struct raftlog *log)
{
    uint64_t limit = log->end.sequence + log->segment_index.newest_closed;
    for (struct raftlog_segment *segment = raftlog_index_droppable(&log->segment_index);
         segment != NULL && segment->sequence < limit;
         segment = raftlog_index_droppable(&log->segment_index)) {
        copy_states(log, segment);
        raftlog_buffer_add_drop(log->staged, segment->sequence);
        log->dropped_bytes += segment->length;
        raftlog_index_drop(&log->segment_index);
    }
    /* Rewrite the STATE records of retained segments too. Otherwise, a restart without a shard's
     * tables would treat all of its retained entries as needed and load them into memory. */
    const struct raftlog_segment *outdated;
    while ((outdated = raftlog_index_outdated(&log->segment_index, limit)) != NULL) {
        copy_states(log, outdated);
    }
}

bool raftlog_begin_group_commit(struct raftlog *log)
{
    NK_ASSERT(log->running == NULL);
    if (log->staged->record_count == 0 && log->files.spare_count <= log->recycled_max &&
        !raftlog_index_worth_dropping(&log->segment_index, log->segment_bytes)) {
        return false;
    }
    log->files.options.recycled_max = log->recycled_max;
    plan_drops(log);
    if (log->writes_checkpoints && log->staged->drop_count > 0 && log->staged->record_count > 0) {
        /* Earlier checkpoints may cover records of the dropped segments. A group commit without
         * records stays empty, so that it succeeds on a full disk. */
        raftlog_stage_checkpoint(log);
    }
    NK_INVARIANT(raftlog_index_check(&log->segment_index));
    raftlog_buffer_finish(log->staged, &log->end);
    log->last_unneeded = raftlog_index_last_unneeded(&log->segment_index);
    log->oldest_surviving = raftlog_index_oldest(&log->segment_index);
    log->dropped_early = 0;
    log->begun = log->end;
    log->running = log->staged;
    log->staged = log->running == &log->buffers[0] ? &log->buffers[1] : &log->buffers[0];
    return true;
}

static enum nk_err write_part(struct raftlog *log, size_t i)
{
    const struct raftlog_part *part = &log->running->parts[i];
    struct raftlog_files *files = &log->files;
    if (part->sequence != files->sequence) {
        struct raftlog_segment_header header = {
            .sequence = part->sequence,
            .previous_length = part->previous_length,
        };
        enum nk_err err = raftlog_files_roll(files, &header);
        if (err != NK_OK) {
            return err;
        }
    }
    return raftlog_files_append(files, part->offset, raftlog_buffer_seal(log->running, i));
}

/* Drops the oldest segment without waiting for the running group commit, provided that earlier
 * group commits have already made the segment obsolete. Returns false if no segment can be dropped.
 * Also returns false on failure, and then sets *out_err. */
static bool drop_segment_early(struct raftlog *log, enum nk_err *out_err)
{
    struct raftlog_buffer *buffer = log->running;
    bool planned = buffer->drops_done < buffer->drop_count;
    uint64_t oldest =
        planned ? buffer->drops[buffer->drops_done] : log->oldest_surviving + log->dropped_early;
    if (oldest > log->expendable) {
        return false;
    }
    enum nk_err err = raftlog_files_drop(&log->files, oldest);
    if (err != NK_OK) {
        *out_err = err;
        return false;
    }
    buffer->drops_done += planned;
    log->dropped_early += !planned;
    return true;
}

/* Tries to free disk space after NK_NO_SPACE. Returns false if nothing can be freed, or on failure,
 * in which case *out_err is set. */
static bool free_disk_space(struct raftlog *log, enum nk_err *out_err)
{
    bool has_spare = log->files.spare_count > 0;
    return (!has_spare && drop_segment_early(log, out_err)) ||
           (*out_err == NK_NO_SPACE &&
            raftlog_files_free_space(&log->files, log->running->bytes.size, out_err));
}

enum nk_err raftlog_write_and_sync(struct raftlog *log)
{
    NK_ASSERT(log->running != NULL);
    if (log->fatal_err != NK_OK) {
        return log->fatal_err;
    }
    struct raftlog_buffer *buffer = log->running;
    enum nk_err err = raftlog_files_sync_directory(&log->files);
    if (err == NK_OK) {
        err = raftlog_files_trim_spares(&log->files);
    }
    while (err == NK_OK && buffer->parts_done < buffer->part_count) {
        err = write_part(log, buffer->parts_done);
        while (err == NK_NO_SPACE && free_disk_space(log, &err)) {
            err = write_part(log, buffer->parts_done);
        }
        buffer->parts_done += err == NK_OK ? 1 : 0;
    }
    while (err == NK_OK && buffer->drops_done < buffer->drop_count) {
        err = raftlog_files_drop(&log->files, buffer->drops[buffer->drops_done]);
        buffer->drops_done += err == NK_OK ? 1 : 0;
    }
    if (err == NK_OK) {
        nk_counter_add(&log->files.stats.records, buffer->record_count);
    } else if (!nk_err_is_shortage(err)) {
        log->fatal_err = err;
    }
    return err;
}

void raftlog_end_group_commit(struct raftlog *log)
{
    NK_ASSERT(log->running != NULL);
    NK_ASSERT(log->running->parts_done == log->running->part_count);
    raftlog_buffer_clear(log->running);
    log->running = NULL;
    log->durable = log->begun;
    log->dropped_bytes = 0;
    log->expendable = log->last_unneeded;
    for (; log->dropped_early > 0; log->dropped_early--) {
        raftlog_index_drop(&log->segment_index);
    }
}

void raftlog_release(struct raftlog *log, uint32_t shard, uint64_t index, uint64_t term)
{
    raftlog_index_release(&log->segment_index, shard, (struct raftlog_position){index, term});
}

void raftlog_release_never_written(struct raftlog *log, uint32_t shard, uint64_t index,
                                   uint64_t term)
{
    NK_ASSERT(index == 0 || term > 0);
    raftlog_index_release_never_written(&log->segment_index, shard,
                                        (struct raftlog_position){index, term});
}

struct nk_bytes raftlog_configuration(const struct raftlog *log, uint32_t shard, uint64_t index)
{
    return raftlog_index_configuration(&log->segment_index, shard, index);
}

void raftlog_set_recycled_max(struct raftlog *log, uint32_t recycled_max)
{
    log->recycled_max = recycled_max;
}

void raftlog_close_segment(struct raftlog *log)
{
    if (log->end.offset > RAFTLOG_SECTOR_BYTES) {
        log->end.closed = true;
        log->segment_index.newest_closed = true;
    }
}

uint64_t raftlog_newest_bytes(const struct raftlog *log)
{
    return log->end.offset;
}

uint64_t raftlog_durable_position(const struct raftlog *log)
{
    return (log->durable.sequence << 32) + log->durable.offset / RAFTLOG_SECTOR_BYTES;
}

uint64_t raftlog_bytes(const struct raftlog *log)
{
    return log->segment_index.closed_bytes + log->dropped_bytes + log->end.offset;
}

void raftlog_forget(struct raftlog *log, uint32_t shard)
{
    if (raftlog_index_has_shard(&log->segment_index, shard)) {
        struct raftlog_record record = {.kind = RAFTLOG_FORGET, .shard = shard};
        stage_record(log, &record);
    }
}

bool raftlog_oldest_holder(const struct raftlog *log, bool (*skip)(void *ctx, uint32_t shard),
                           void *ctx, uint32_t *out_shard, uint64_t *out_index)
{
    const struct raftlog_hold *hold = raftlog_index_oldest_hold(&log->segment_index, skip, ctx);
    if (hold == NULL) {
        return false;
    }
    *out_shard = hold->shard->id;
    *out_index = hold->index_max;
    return true;
}

uint64_t raftlog_held_bytes(const struct raftlog *log, bool (*skip)(void *ctx, uint32_t shard),
                            void *ctx)
{
    const struct raftlog_hold *hold = raftlog_index_oldest_hold(&log->segment_index, skip, ctx);
    return hold != NULL
               ? raftlog_index_closed_bytes_from(&log->segment_index, hold->segment->sequence) +
                     log->end.offset
               : 0;
}

uint64_t raftlog_projected_bytes(const struct raftlog *log, uint64_t round_bytes)
{
    return raftlog_index_projected_bytes(&log->segment_index, log->end.offset, round_bytes);
}

/* ---- Reading entries for lagging followers ---- */

void raftlog_set_retained_max(struct raftlog *log, uint64_t bytes)
{
    log->segment_index.retained_max = bytes;
}

uint64_t raftlog_retained_max(const struct raftlog *log)
{
    return log->segment_index.retained_max;
}

uint64_t raftlog_retained(const struct raftlog *log, size_t *out_segment_count)
{
    return raftlog_index_retained(&log->segment_index, out_segment_count);
}

bool raftlog_find(const struct raftlog *log, uint32_t shard, uint64_t index,
                  struct raftlog_location *out_place)
{
    const struct raftlog_spans *spans = raftlog_index_spans(&log->segment_index, shard);
    const struct raftlog_span *span = spans != NULL ? raftlog_spans_find(spans, index) : NULL;
    if (span != NULL) {
        *out_place = (struct raftlog_location){span->segment, RAFTLOG_SECTOR_BYTES};
    }
    return span != NULL;
}

uint64_t raftlog_term(const struct raftlog *log, uint32_t shard, uint64_t index)
{
    const struct raftlog_spans *spans = raftlog_index_spans(&log->segment_index, shard);
    if (spans == NULL) {
        return 0;
    }
    const struct raftlog_span *span = raftlog_spans_find(spans, index);
    return span != NULL ? span->term : index == spans->before.index ? spans->before.term : 0;
}

bool raftlog_read_begin(const struct raftlog *log, struct raftlog_location place,
                        struct raftlog_cursor *out_reading)
{
    struct raftlog_cursor reading = {.place = place};
    for (;;) {
        bool newest = reading.place.segment >= log->durable.sequence;
        reading.end = newest ? log->durable.offset
                             : raftlog_index_length(&log->segment_index, reading.place.segment);
        if (reading.place.segment <= log->durable.sequence && reading.place.offset < reading.end) {
            *out_reading = reading;
            return true;
        }
        if (newest || reading.end == 0) {
            return false;
        }
        reading.place = (struct raftlog_location){reading.place.segment + 1, RAFTLOG_SECTOR_BYTES};
    }
}

static enum nk_err read_records(const struct raftlog_batch *batch,
                                void (*visit)(void *visitor, const struct raftlog_record *record),
                                void *visitor)
{
    struct nk_bytes left = nk_bytes_of(batch->bytes.data + RAFTLOG_BATCH_HEADER_BYTES,
                                       batch->bytes.size - RAFTLOG_BATCH_HEADER_BYTES);
    while (left.size > 0) {
        struct raftlog_record record;
        enum nk_err err = raftlog_record_decode(&left, &record);
        if (err != NK_OK) {
            return err;
        }
        visit(visitor, &record);
    }
    return NK_OK;
}

/* This function accesses only the immutable fields of the log. If the segment is dropped and
 * recycled during the read, its batches fail validation because they have another sequence
 * number. */
enum nk_err raftlog_read(const struct raftlog *log, struct raftlog_cursor *reading,
                         size_t bytes_max,
                         void (*visit)(void *visitor, const struct raftlog_record *record),
                         void *visitor)
{
    struct raftlog_scan scan = {0};
    char name[RAFTLOG_NAME_BYTES];
    raftlog_segment_name(reading->place.segment, ".log", name);
    char *path = raftlog_files_path(&log->files, name);
    enum nk_err err = raftlog_scan_open(&scan, &log->files.fs, path, NK_FS_READ);
    nk_free(path);
    uint64_t end = nk_min_u64(reading->end, scan.file_size);
    uint64_t stop = reading->place.offset + bytes_max;
    while (err == NK_OK && reading->place.offset < nk_min_u64(end, stop)) {
        struct raftlog_batch batch;
        bool valid;
        err = raftlog_scan_batch(&scan, reading->place.segment, reading->place.offset, end, &batch,
                                 &valid);
        if (err == NK_OK) {
            err = valid ? read_records(&batch, visit, visitor) : NK_CORRUPT;
        }
        if (err == NK_OK) {
            reading->place.offset += raftlog_sectors(batch.header.length);
        }
    }
    raftlog_scan_deinit(&scan);
    return err;
}

struct raftlog_stats *raftlog_stats(struct raftlog *log)
{
    return &log->files.stats;
}

const struct raftlog_fault *raftlog_last_fault(const struct raftlog *log)
{
    return &log->files.fault;
}
