/* The public functions.  The loop owns the staged group commit, the ledger and the end of the log;
 * the worker owns the files (store).  The running group commit belongs to the loop until
 * raftlog_begin, to the worker until raftlog_write has returned, and then to the loop again. */

#include "services/shardhost/raftlog/raftlog.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/units.h"

#include "services/shardhost/raftlog/buffer.h"
#include "services/shardhost/raftlog/ledger.h"
#include "services/shardhost/raftlog/recover.h"
#include "services/shardhost/raftlog/scan.h"
#include "services/shardhost/raftlog/store.h"

struct raftlog {
    /* Loop. */
    struct raftlog_ledger ledger;
    struct raftlog_end end;     /* of everything staged so far, written or not */
    struct raftlog_end begun;   /* of the running group commit */
    struct raftlog_end durable; /* of the last one that has ended */
    struct raftlog_buffer buffers[2];
    struct raftlog_buffer *staged;
    struct raftlog_buffer *running; /* NULL: no group commit runs */
    uint64_t segment_bytes;
    uint32_t recycled_max;  /* the store is told with the next group commit */
    uint64_t dropped_bytes; /* of segments that the running group commit drops */
    uint64_t needless;      /* raftlog_ledger_last_needless when it was begun */

    /* Worker; the loop while no group commit runs. */
    struct raftlog_store store;
    uint64_t expendable; /* on a full disk segments up to here go before it is written */
    uint64_t kept;       /* the oldest segment that it does not drop anyway */
    size_t given_up;     /* from that one on */
    enum nk_err dead;    /* the failure after which nothing is written any more */
};

enum nk_err raftlog_open(const struct nk_fs *fs, const char *directory,
                         const struct raftlog_options *options,
                         void (*visit)(void *visitor, const struct raftlog_record *record),
                         void *visitor, struct raftlog **out_log, struct raftlog_fault *out_fault)
{
    NK_ASSERT(options->segment_bytes >= 2 * RAFTLOG_SECTOR_BYTES);
    struct raftlog *log = nk_alloc_zero(1, sizeof *log);
    raftlog_store_init(&log->store, fs, directory, options);
    raftlog_ledger_init(&log->ledger);
    raftlog_buffer_init(&log->buffers[0]);
    raftlog_buffer_init(&log->buffers[1]);
    log->staged = &log->buffers[0];
    log->segment_bytes = options->segment_bytes;
    log->recycled_max = options->recycled_max;
    enum nk_err err = raftlog_recover(&log->store, &log->ledger, visit, visitor, &log->end);
    if (err != NK_OK) {
        if (out_fault != NULL) {
            *out_fault = log->store.fault;
        }
        raftlog_close(&log);
        return err;
    }
    NK_INVARIANT(raftlog_ledger_check(&log->ledger));
    log->durable = log->end;
    *out_log = log;
    return NK_OK;
}

const struct raftlog_cut *raftlog_cut(const struct raftlog *log)
{
    return log->store.cut.size_bytes > 0 ? &log->store.cut : NULL;
}

void raftlog_close(struct raftlog **log)
{
    if (log == NULL || *log == NULL) {
        return;
    }
    raftlog_buffer_deinit(&(*log)->buffers[0]);
    raftlog_buffer_deinit(&(*log)->buffers[1]);
    raftlog_ledger_deinit(&(*log)->ledger);
    raftlog_store_deinit(&(*log)->store);
    nk_free(*log);
    *log = NULL;
}

static void stage(struct raftlog *log, const struct raftlog_record *record)
{
    uint64_t sequence = log->end.sequence;
    struct raftlog_record filled = *record;
    if (record->kind == RAFTLOG_STATE) {
        raftlog_ledger_complete(&log->ledger, &filled);
    }
    raftlog_buffer_add(log->staged, &filled, log->segment_bytes, &log->end);
    if (log->end.sequence != sequence) {
        const struct raftlog_part *part = &log->staged->parts[log->staged->part_count - 1];
        raftlog_ledger_grow(&log->ledger, log->end.sequence, part->previous_length);
    }
    raftlog_ledger_note(&log->ledger, &filled);
}

void raftlog_stage(struct raftlog *log, const struct raftlog_record *record)
{
    NK_ASSERT(record->kind != RAFTLOG_FORGET);
    NK_ASSERT(record->state.released.index == 0); /* only the ledger knows it */
    stage(log, record);
}

size_t raftlog_staged_bytes(const struct raftlog *log)
{
    return log->staged->bytes.size;
}

static void copy_states(struct raftlog *log, const struct raftlog_segment *segment)
{
    struct raftlog_record state;
    while (raftlog_ledger_state_in(segment, &state)) {
        stage(log, &state);
    }
}

/* Segments that are no longer needed are dropped once this group commit is durable, oldest first:
 * it may have the records that void their entries, and it gets copies of the STATE records that
 * only they have.  If these copies begin a new segment, that one is not dropped in the same group
 * commit; otherwise many STATE records in small segments would be copied without end. */
static void plan_drops(struct raftlog *log)
{
    uint64_t limit = log->end.sequence + log->ledger.newest_closed;
    for (struct raftlog_segment *segment = raftlog_ledger_unheld(&log->ledger);
         segment != NULL && segment->sequence < limit;
         segment = raftlog_ledger_unheld(&log->ledger)) {
        copy_states(log, segment);
        raftlog_buffer_add_drop(log->staged, segment->sequence);
        log->dropped_bytes += segment->length;
        raftlog_ledger_drop(&log->ledger);
    }
    /* Segments that stay for others: else a start without the tables of a shard would take all that
     * they have of it for needed, and into memory. */
    const struct raftlog_segment *kept;
    while ((kept = raftlog_ledger_outdated(&log->ledger, limit)) != NULL) {
        copy_states(log, kept);
    }
}

bool raftlog_begin(struct raftlog *log)
{
    NK_ASSERT(log->running == NULL);
    if (log->staged->record_count == 0 && log->store.spare_count <= log->recycled_max &&
        !raftlog_ledger_worth_dropping(&log->ledger, log->segment_bytes)) {
        return false;
    }
    log->store.options.recycled_max = log->recycled_max;
    plan_drops(log);
    NK_INVARIANT(raftlog_ledger_check(&log->ledger));
    raftlog_buffer_finish(log->staged, &log->end);
    log->needless = raftlog_ledger_last_needless(&log->ledger);
    log->kept = raftlog_ledger_oldest(&log->ledger);
    log->given_up = 0;
    log->begun = log->end;
    log->running = log->staged;
    log->staged = log->running == &log->buffers[0] ? &log->buffers[1] : &log->buffers[0];
    return true;
}

static enum nk_err write_part(struct raftlog *log, size_t i)
{
    const struct raftlog_part *part = &log->running->parts[i];
    struct raftlog_store *store = &log->store;
    if (part->sequence != store->sequence) {
        struct raftlog_segment_head head = {
            .sequence = part->sequence,
            .previous_length = part->previous_length,
        };
        enum nk_err err = raftlog_store_roll(store, &head);
        if (err != NK_OK) {
            return err;
        }
    }
    return raftlog_store_append(store, part->offset, raftlog_buffer_seal(log->running, i));
}

/* Drops the oldest segment although the running group commit is not durable, if earlier ones say
 * all that this needs.  False: there is none, or it failed (*out_err). */
static bool give_up_segment(struct raftlog *log, enum nk_err *out_err)
{
    struct raftlog_buffer *buffer = log->running;
    bool planned = buffer->drops_done < buffer->drop_count;
    uint64_t oldest = planned ? buffer->drops[buffer->drops_done] : log->kept + log->given_up;
    if (oldest > log->expendable) {
        return false;
    }
    enum nk_err err = raftlog_store_drop(&log->store, oldest);
    if (err != NK_OK) {
        *out_err = err;
        return false;
    }
    buffer->drops_done += planned;
    log->given_up += !planned;
    return true;
}

/* After NK_NO_SPACE; false: there is none to be made, or it failed (*out_err). */
static bool make_room(struct raftlog *log, enum nk_err *out_err)
{
    bool has_spare = log->store.spare_count > 0;
    return (!has_spare && give_up_segment(log, out_err)) ||
           (*out_err == NK_NO_SPACE &&
            raftlog_store_make_room(&log->store, log->running->bytes.size, out_err));
}

enum nk_err raftlog_write(struct raftlog *log)
{
    NK_ASSERT(log->running != NULL);
    if (log->dead != NK_OK) {
        return log->dead;
    }
    struct raftlog_buffer *buffer = log->running;
    enum nk_err err = raftlog_store_settle_names(&log->store);
    if (err == NK_OK) {
        err = raftlog_store_trim_spares(&log->store);
    }
    while (err == NK_OK && buffer->parts_done < buffer->part_count) {
        err = write_part(log, buffer->parts_done);
        while (err == NK_NO_SPACE && make_room(log, &err)) {
            err = write_part(log, buffer->parts_done);
        }
        buffer->parts_done += err == NK_OK ? 1 : 0;
    }
    while (err == NK_OK && buffer->drops_done < buffer->drop_count) {
        err = raftlog_store_drop(&log->store, buffer->drops[buffer->drops_done]);
        buffer->drops_done += err == NK_OK ? 1 : 0;
    }
    if (err == NK_OK) {
        nk_counter_add(&log->store.stats.records, buffer->record_count);
    } else if (!nk_err_is_shortage(err)) {
        log->dead = err;
    }
    return err;
}

void raftlog_end(struct raftlog *log)
{
    NK_ASSERT(log->running != NULL);
    NK_ASSERT(log->running->parts_done == log->running->part_count);
    raftlog_buffer_clear(log->running);
    log->running = NULL;
    log->durable = log->begun;
    log->dropped_bytes = 0;
    log->expendable = log->needless;
    for (; log->given_up > 0; log->given_up--) {
        raftlog_ledger_drop(&log->ledger);
    }
}

void raftlog_release(struct raftlog *log, uint32_t shard, uint64_t index, uint64_t term)
{
    raftlog_ledger_release(&log->ledger, shard, (struct raftlog_position){index, term});
}

void raftlog_release_never_written(struct raftlog *log, uint32_t shard, uint64_t index,
                                   uint64_t term)
{
    NK_ASSERT(index == 0 || term > 0);
    raftlog_ledger_release_never_written(&log->ledger, shard,
                                         (struct raftlog_position){index, term});
}

struct nk_bytes raftlog_configuration(const struct raftlog *log, uint32_t shard, uint64_t index)
{
    return raftlog_ledger_configuration(&log->ledger, shard, index);
}

void raftlog_set_recycled_max(struct raftlog *log, uint32_t recycled_max)
{
    log->recycled_max = recycled_max;
}

void raftlog_close_segment(struct raftlog *log)
{
    if (log->end.offset > RAFTLOG_SECTOR_BYTES) {
        log->end.closed = true;
        log->ledger.newest_closed = true;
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
    return log->ledger.closed_bytes + log->dropped_bytes + log->end.offset;
}

void raftlog_forget(struct raftlog *log, uint32_t shard)
{
    if (raftlog_ledger_knows(&log->ledger, shard)) {
        struct raftlog_record record = {.kind = RAFTLOG_FORGET, .shard = shard};
        stage(log, &record);
    }
}

bool raftlog_oldest_holder(const struct raftlog *log, bool (*skip)(void *ctx, uint32_t shard),
                           void *ctx, uint32_t *out_shard, uint64_t *out_index)
{
    const struct raftlog_hold *hold = raftlog_ledger_oldest_hold(&log->ledger, skip, ctx);
    if (hold == NULL) {
        return false;
    }
    *out_shard = hold->shard->id;
    *out_index = hold->index_max;
    return true;
}

/* ---- Entries for other replicas ---- */

void raftlog_set_retained_max(struct raftlog *log, uint64_t bytes)
{
    log->ledger.retained_max = bytes;
}

uint64_t raftlog_retained(const struct raftlog *log, size_t *out_segment_count)
{
    return raftlog_ledger_retained(&log->ledger, out_segment_count);
}

bool raftlog_find(const struct raftlog *log, uint32_t shard, uint64_t index,
                  struct raftlog_place *out_place)
{
    const struct raftlog_spans *spans = raftlog_ledger_spans(&log->ledger, shard);
    const struct raftlog_span *span = spans != NULL ? raftlog_spans_find(spans, index) : NULL;
    if (span != NULL) {
        *out_place = (struct raftlog_place){span->segment, RAFTLOG_SECTOR_BYTES};
    }
    return span != NULL;
}

uint64_t raftlog_term(const struct raftlog *log, uint32_t shard, uint64_t index)
{
    const struct raftlog_spans *spans = raftlog_ledger_spans(&log->ledger, shard);
    if (spans == NULL) {
        return 0;
    }
    const struct raftlog_span *span = raftlog_spans_find(spans, index);
    return span != NULL ? span->term : index == spans->before.index ? spans->before.term : 0;
}

bool raftlog_read_begin(const struct raftlog *log, struct raftlog_place place,
                        struct raftlog_reading *out_reading)
{
    struct raftlog_reading reading = {.place = place};
    for (;;) {
        bool newest = reading.place.segment >= log->durable.sequence;
        reading.end = newest ? log->durable.offset
                             : raftlog_ledger_length(&log->ledger, reading.place.segment);
        if (reading.place.segment <= log->durable.sequence && reading.place.offset < reading.end) {
            *out_reading = reading;
            return true;
        }
        if (newest || reading.end == 0) {
            return false;
        }
        reading.place = (struct raftlog_place){reading.place.segment + 1, RAFTLOG_SECTOR_BYTES};
    }
}

static enum nk_err read_records(const struct raftlog_batch *batch,
                                void (*visit)(void *visitor, const struct raftlog_record *record),
                                void *visitor)
{
    struct nk_bytes left = nk_bytes_of(batch->bytes.data + RAFTLOG_BATCH_HEAD_BYTES,
                                       batch->bytes.size - RAFTLOG_BATCH_HEAD_BYTES);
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

/* Of the log only the names of its files are looked at.  If the segment is dropped and used again
 * meanwhile, its batches are those of another one. */
enum nk_err raftlog_read(const struct raftlog *log, struct raftlog_reading *reading,
                         size_t bytes_max,
                         void (*visit)(void *visitor, const struct raftlog_record *record),
                         void *visitor)
{
    struct raftlog_scan scan = {0};
    char name[RAFTLOG_NAME_BYTES];
    raftlog_segment_name(reading->place.segment, ".log", name);
    char *path = raftlog_store_path(&log->store, name);
    enum nk_err err = raftlog_scan_open(&scan, &log->store.fs, path, NK_FS_READ);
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
            reading->place.offset += raftlog_sectors(batch.head.length);
        }
    }
    raftlog_scan_deinit(&scan);
    return err;
}

struct raftlog_stats *raftlog_stats(struct raftlog *log)
{
    return &log->store.stats;
}

const struct raftlog_fault *raftlog_last_fault(const struct raftlog *log)
{
    return &log->store.fault;
}

void raftlog_describe(const struct raftlog *log, struct nk_text *out)
{
    nk_text_add(out, "raftlog segments=");
    nk_text_add_u64(out, log->ledger.segment_count);
    nk_text_add(out, " shards=");
    nk_text_add_u64(out, log->ledger.shards.count);
    nk_text_add(out, " end=");
    nk_text_add_u64(out, log->end.sequence);
    nk_text_add(out, ".");
    nk_text_add_u64(out, log->end.offset);
    nk_text_add(out, " staged=");
    nk_text_add_u64(out, log->staged->record_count);
    nk_text_add(out, log->running != NULL ? " running=" : " idle");
    if (log->running != NULL) {
        nk_text_add_u64(out, log->running->record_count);
    }
    uint32_t shard;
    uint64_t index;
    if (raftlog_oldest_holder(log, NULL, NULL, &shard, &index)) {
        nk_text_add(out, " held_by=");
        nk_text_add_u64(out, shard);
        nk_text_add(out, "@");
        nk_text_add_u64(out, index);
    }
}
