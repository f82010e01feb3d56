/* The steps of FORMAT.md, "Recovery", in their order.  Everything is read and checked before
 * anything is changed, so a log that is refused stays as it is. */

#include "services/shardhost/raftlog/recover.h"

#include <stdio.h>
#include <stdlib.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/units.h"
#include "services/shardhost/raftlog/scan.h"

/* One segment as it was found. */
struct found {
    uint64_t sequence;
    uint64_t previous_length; /* this and the version are from its head */
    uint32_t version;
};

struct recovery {
    struct raftlog_store *store;
    struct raftlog_ledger *ledger;
    void (*visit)(void *visitor, const struct raftlog_record *record);
    void *visitor;
    struct found *segments; /* rising and consecutive once sorted */
    size_t segment_count;
    size_t segment_capacity;
    uint64_t newest; /* of them; 0: there is none */
    bool old_seen;   /* a dropped segment; there must be a younger one */

    /* The segment that is being read. */
    char name[RAFTLOG_NAME_BYTES];
    struct raftlog_scan scan;
    uint64_t cut_bytes; /* behind the end of the log */
};

static enum nk_err fault(struct recovery *recovery, enum nk_err err, uint64_t offset,
                         const char *what)
{
    return raftlog_store_fault(recovery->store, err, recovery->name, offset, what);
}

/* ---- Directory and names ---- */

static enum nk_err make_directory(struct recovery *recovery)
{
    struct raftlog_store *store = recovery->store;
    enum nk_err err = nk_fs_mkdir(&store->fs, store->directory);
    if (err != NK_OK && err != NK_CONFLICT) {
        return fault(recovery, err, 0, "the directory cannot be made");
    }
    /* Also if it existed: the process that created it may have been killed before this sync. */
    char *parent = nk_strdup(store->directory);
    char *slash = strrchr(parent, '/');
    *(slash != NULL ? slash : parent) = '\0';
    err = nk_fs_sync_dir(&store->fs, parent);
    nk_free(parent);
    if (err == NK_OK) {
        err = nk_fs_sync_dir(&store->fs, store->directory);
    }
    return err == NK_OK ? NK_OK : fault(recovery, err, 0, "the directory cannot be synced");
}

static void see_name(void *visitor, const char *name)
{
    struct recovery *recovery = visitor;
    uint64_t sequence = 0;
    switch (raftlog_segment_name_parse(name, &sequence)) {
    case RAFTLOG_NAME_FOREIGN:
        return;
    case RAFTLOG_NAME_OLD:
        recovery->old_seen = true;
        raftlog_store_add_spare(recovery->store, name);
        return;
    case RAFTLOG_NAME_NEW:
        raftlog_store_add_spare(recovery->store, name);
        return;
    case RAFTLOG_NAME_TOP:
        recovery->store->marked = nk_max_u64(recovery->store->marked, sequence);
        return;
    case RAFTLOG_NAME_SEGMENT:
        break;
    }
    recovery->segments = nk_grow(recovery->segments, recovery->segment_count,
                                 &recovery->segment_capacity, sizeof *recovery->segments);
    recovery->segments[recovery->segment_count++].sequence = sequence;
    recovery->newest = nk_max_u64(recovery->newest, sequence);
}

static int compare_found(const void *a, const void *b)
{
    uint64_t left = ((const struct found *)a)->sequence;
    uint64_t right = ((const struct found *)b)->sequence;
    return (left > right) - (left < right);
}

static enum nk_err find_segments(struct recovery *recovery)
{
    struct raftlog_store *store = recovery->store;
    enum nk_err err = nk_fs_list(&store->fs, store->directory, see_name, recovery);
    if (err != NK_OK) {
        return fault(recovery, err, 0, "the directory cannot be read");
    }
    if (store->marked > recovery->newest) {
        raftlog_segment_name(store->marked, ".log", recovery->name);
        return fault(recovery, NK_CORRUPT, 0, "the newest segment is missing");
    }
    if (recovery->segment_count == 0) {
        return recovery->old_seen ? fault(recovery, NK_CORRUPT, 0, "all segments are missing")
                                  : NK_OK;
    }
    qsort(recovery->segments, recovery->segment_count, sizeof recovery->segments[0], compare_found);
    for (size_t i = 1; i < recovery->segment_count; i++) {
        if (recovery->segments[i].sequence != recovery->segments[i - 1].sequence + 1) {
            raftlog_segment_name(recovery->segments[i - 1].sequence + 1, ".log", recovery->name);
            return fault(recovery, NK_CORRUPT, 0, "a segment is missing");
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
    char *path = raftlog_store_path(recovery->store, recovery->name);
    enum nk_err err = raftlog_scan_open(&recovery->scan, &recovery->store->fs, path, mode);
    nk_free(path);
    return err == NK_OK ? NK_OK : fault(recovery, err, 0, "a segment cannot be opened");
}

/* Makes [offset, offset + size) of the file readable at *out_bytes until the next load. */
static enum nk_err load(struct recovery *recovery, uint64_t offset, size_t size,
                        struct nk_bytes *out_bytes)
{
    enum nk_err err = raftlog_scan_load(&recovery->scan, offset, size, out_bytes);
    return err == NK_OK ? NK_OK : fault(recovery, err, offset, "a segment cannot be read");
}

static enum nk_err read_heads(struct recovery *recovery)
{
    for (size_t i = 0; i < recovery->segment_count; i++) {
        struct found *found = &recovery->segments[i];
        enum nk_err err = open_segment(recovery, found->sequence, NK_FS_READ);
        if (err != NK_OK) {
            return err;
        }
        if (recovery->scan.file_size < RAFTLOG_SECTOR_BYTES) {
            return fault(recovery, NK_CORRUPT, 0, "a segment has no head");
        }
        struct nk_bytes sector;
        err = load(recovery, 0, RAFTLOG_SECTOR_BYTES, &sector);
        if (err != NK_OK) {
            return err;
        }
        struct raftlog_segment_head head;
        err = raftlog_segment_head_decode(sector.data, &head);
        if (err == NK_FORMAT_TOO_NEW) {
            return fault(recovery, err, 0, "a later version wrote this segment");
        }
        if (err != NK_OK || head.sequence != found->sequence) {
            return fault(recovery, NK_CORRUPT, 0, "the head of a segment is wrong");
        }
        found->previous_length = head.previous_length;
        found->version = head.version;
        close_segment(recovery);
    }
    return NK_OK;
}

/* ---- Batches ---- */

/* *out_valid says whether a batch lies at `offset` and ends at `limit` at the latest. */
static enum nk_err read_batch(struct recovery *recovery, uint64_t sequence, uint64_t offset,
                              uint64_t limit, struct raftlog_batch *out_batch, bool *out_valid)
{
    enum nk_err err =
        raftlog_scan_batch(&recovery->scan, sequence, offset, limit, out_batch, out_valid);
    return err == NK_OK ? NK_OK : fault(recovery, err, offset, "a segment cannot be read");
}

/* The checksum of the batch is right, so a record that makes no sense is not a torn write.
 * Optional records of later versions are skipped. */
static enum nk_err visit_records(struct recovery *recovery, const struct raftlog_batch *batch)
{
    struct nk_bytes left = nk_bytes_of(batch->bytes.data + RAFTLOG_BATCH_HEAD_BYTES,
                                       batch->bytes.size - RAFTLOG_BATCH_HEAD_BYTES);
    for (uint32_t i = 0; i < batch->head.record_count; i++) {
        struct raftlog_record record;
        enum nk_err err = raftlog_record_decode(&left, &record);
        if (err != NK_OK) {
            return fault(recovery, err, batch->head.offset,
                         err == NK_CORRUPT ? "a record makes no sense"
                                           : "a later version wrote a record");
        }
        if ((int)record.kind < RAFTLOG_OPTIONAL_KIND) {
            raftlog_ledger_note(recovery->ledger, &record);
            recovery->visit(recovery->visitor, &record);
        }
    }
    return left.size == 0 ? NK_OK
                          : fault(recovery, NK_CORRUPT, batch->head.offset,
                                  "a batch has more than its records");
}

/* Visits the batches from the first on, up to `limit` or the first that is not valid.  *out_end is
 * behind the last valid one, *out_commit_start where the group commit of that one began. */
static enum nk_err visit_batches(struct recovery *recovery, uint64_t sequence, uint64_t limit,
                                 uint64_t *out_end, uint64_t *out_commit_start)
{
    uint64_t offset = RAFTLOG_SECTOR_BYTES;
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
        *out_commit_start = batch.head.commit_start;
        offset += raftlog_sectors(batch.head.length);
    }
    *out_end = offset;
    return NK_OK;
}

static enum nk_err read_closed(struct recovery *recovery, const struct found *found,
                               uint64_t length)
{
    enum nk_err err = open_segment(recovery, found->sequence, NK_FS_READ);
    if (err != NK_OK) {
        return err;
    }
    if (length > recovery->scan.file_size) {
        return fault(recovery, NK_CORRUPT, recovery->scan.file_size, "a segment is too short");
    }
    uint64_t end;
    uint64_t commit_start;
    err = visit_batches(recovery, found->sequence, length, &end, &commit_start);
    if (err == NK_OK && end != length) {
        err = fault(recovery, NK_CORRUPT, end, "a bad batch in a closed segment");
    }
    if (err == NK_OK) {
        close_segment(recovery);
    }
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

/* Counts the bytes at `offset` as cut off if they are what is left of a write behind the end of the
 * log.  In a reused segment only the head of a batch shows that; in a new one any byte but zero. */
static enum nk_err note_cut(struct recovery *recovery, uint64_t sequence, uint64_t end,
                            uint64_t offset)
{
    bool fresh = recovery->segments[0].sequence == 1; /* nothing was ever dropped */
    size_t size = (size_t)nk_min_u64(RAFTLOG_SECTOR_BYTES, recovery->scan.file_size - offset);
    struct nk_bytes sector;
    enum nk_err err = load(recovery, offset, size, &sector);
    if (err != NK_OK) {
        return err;
    }
    uint64_t written = 0;
    if (size >= RAFTLOG_BATCH_HEAD_BYTES) {
        written = raftlog_batch_claim(sector.data, sequence, offset, recovery->scan.file_size);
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

/* The last segment has no valid batch at `end`.  If there is a valid batch of a later group commit
 * behind it, `end` had been synced: NK_CORRUPT.  *out_leftover: there are valid batches of the same
 * group commit, which is torn at `end`. */
static enum nk_err judge_tail(struct recovery *recovery, uint64_t sequence, uint64_t end,
                              bool *out_leftover)
{
    *out_leftover = false;
    uint64_t offset = end;
    while (offset < recovery->scan.file_size) {
        struct raftlog_batch batch;
        bool valid = false; /* at `end` there is none */
        enum nk_err err = NK_OK;
        if (offset > end) {
            err = read_batch(recovery, sequence, offset, recovery->scan.file_size, &batch, &valid);
        }
        if (err == NK_OK && !valid) {
            err = note_cut(recovery, sequence, end, offset);
        }
        if (err != NK_OK) {
            return err;
        }
        if (!valid) {
            offset += RAFTLOG_SECTOR_BYTES;
            continue;
        }
        if (batch.head.commit_start > end) {
            return fault(recovery, NK_CORRUPT, end, "a bad batch with synced data behind it");
        }
        *out_leftover = true;
        recovery->cut_bytes = offset + batch.head.length - end;
        offset += raftlog_sectors(batch.head.length);
    }
    return NK_OK;
}

/* The mark tells how far the newest segment was synced at least. */
static enum nk_err check_synced(struct recovery *recovery, uint64_t sequence, uint64_t end)
{
    char name[RAFTLOG_NAME_BYTES];
    raftlog_segment_name(sequence, ".top", name);
    char *path = raftlog_store_path(recovery->store, name);
    uint64_t synced;
    enum nk_err err = raftlog_read_sync_marker(&recovery->store->fs, path, sequence, &synced);
    nk_free(path);
    if (err != NK_OK) {
        return raftlog_store_fault(recovery->store, err, name, 0, "the mark cannot be read");
    }
    return end < synced ? fault(recovery, NK_CORRUPT, end, "a bad batch that was synced") : NK_OK;
}

/* Makes the log durable as it was read.  The last write of a killed process may be in the page
 * cache only, and after a failed sync no later sync reports that.  So the last group commit is
 * written once more. */
static enum nk_err settle_tail(struct recovery *recovery, uint64_t commit_start, uint64_t end,
                               bool leftover)
{
    const struct nk_fs *fs = &recovery->store->fs;
    enum nk_err err = NK_OK;
    if (leftover) {
        err = nk_fs_truncate(fs, recovery->scan.file, end);
    }
    if (err == NK_OK && commit_start < end) {
        size_t size = (size_t)(end - commit_start);
        uint8_t *commit = nk_alloc_zero(1, size); /* padding may lie beyond the end of the file */
        size_t there = (size_t)nk_min_u64(size, recovery->scan.file_size - commit_start);
        size_t read = 0;
        err = nk_fs_pread(fs, recovery->scan.file, commit_start, commit, there, &read);
        if (err == NK_OK && read != there) {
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
    return err == NK_OK ? NK_OK : fault(recovery, err, end, "the tail cannot be settled");
}

static enum nk_err read_last(struct recovery *recovery, const struct found *found,
                             struct raftlog_end *out_end)
{
    enum nk_err err = open_segment(recovery, found->sequence, NK_FS_WRITE);
    if (err != NK_OK) {
        return err;
    }
    uint64_t end;
    uint64_t commit_start;
    err = visit_batches(recovery, found->sequence, recovery->scan.file_size, &end, &commit_start);
    bool leftover = false;
    if (err == NK_OK) {
        err = judge_tail(recovery, found->sequence, end, &leftover);
    }
    if (err == NK_OK) {
        err = check_synced(recovery, found->sequence, end);
    }
    if (err == NK_OK) {
        err = settle_tail(recovery, commit_start, end, leftover);
    }
    if (err != NK_OK) {
        return err;
    }
    struct raftlog_cut *cut = &recovery->store->cut;
    (void)snprintf(cut->file, sizeof cut->file, "%s/%s", recovery->store->directory,
                   recovery->name);
    cut->offset = end;
    cut->size_bytes = recovery->cut_bytes;
    recovery->store->file = recovery->scan.file;
    recovery->store->file_bytes = leftover ? end : nk_max_u64(recovery->scan.file_size, end);
    recovery->store->sequence = found->sequence;
    recovery->scan.file = NULL;
    out_end->sequence = found->sequence;
    out_end->offset = end;
    /* A segment of an older version gets no records of this one. */
    out_end->closed = found->version < RAFTLOG_FORMAT_VERSION;
    return NK_OK;
}

static enum nk_err read_segments(struct recovery *recovery, struct raftlog_end *out_end)
{
    enum nk_err err = read_heads(recovery);
    for (size_t i = 0; err == NK_OK && i < recovery->segment_count; i++) {
        const struct found *found = &recovery->segments[i];
        raftlog_ledger_grow(recovery->ledger, found->sequence, found->previous_length);
        err = i + 1 < recovery->segment_count
                  ? read_closed(recovery, found, found[1].previous_length)
                  : read_last(recovery, found, out_end);
    }
    if (err == NK_OK) {
        nk_gauge_set(&recovery->store->stats.segments, (int64_t)recovery->segment_count);
    }
    return err;
}

static void see_log(void *visitor, const char *name)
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
    enum nk_err err = nk_fs_list(fs, directory, see_log, out_exists);
    return err == NK_NOT_FOUND ? NK_OK : err;
}

static enum nk_err make_first(struct recovery *recovery, struct raftlog_end *out_end)
{
    struct raftlog_segment_head head = {.sequence = 1, .previous_length = 0};
    raftlog_ledger_grow(recovery->ledger, head.sequence, 0);
    out_end->sequence = head.sequence;
    out_end->offset = RAFTLOG_SECTOR_BYTES;
    return raftlog_store_roll(recovery->store, &head);
}

enum nk_err raftlog_recover(struct raftlog_store *store, struct raftlog_ledger *ledger,
                            void (*visit)(void *visitor, const struct raftlog_record *record),
                            void *visitor, struct raftlog_end *out_end)
{
    struct recovery recovery = {
        .store = store, .ledger = ledger, .visit = visit, .visitor = visitor};
    enum nk_err err = make_directory(&recovery);
    if (err == NK_OK) {
        err = find_segments(&recovery);
    }
    if (err == NK_OK) {
        err = recovery.segment_count > 0 ? read_segments(&recovery, out_end)
                                         : make_first(&recovery, out_end);
    }
    if (err == NK_OK) {
        err = raftlog_store_trim_spares(store);
    }
    if (err == NK_OK) {
        raftlog_store_fill_reserve(store);
    }
    if (err == NK_OK) {
        err = raftlog_store_mark(store);
        err = err == NK_OK ? raftlog_store_note_sync(store, out_end->offset) : err;
        err = nk_err_is_shortage(err) ? NK_OK : err; /* the first group commit tries it again */
    }
    raftlog_scan_deinit(&recovery.scan);
    nk_free(recovery.segments);
    return err;
}
