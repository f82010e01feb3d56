#pragma once

/* The write-ahead log that all shards of a store share. It holds the Raft entries, terms and votes.
 * See FORMAT.md for the on-disk format.
 *
 * Records of all shards are interleaved in numbered segment files. The event loop stages records
 * and begins a group commit, and a worker thread then persists all of them with one write and one
 * fsync. At most one group commit is in progress at a time.
 *
 * raftlog_write_and_sync and raftlog_read run on worker threads, concurrently with the event loop.
 * Unless documented otherwise, all other functions that take a log must be called on the event loop
 * thread. */

#include "common/base/buf.h"
#include "common/base/err.h"
#include "common/base/text.h"
#include "common/env/fs.h"
#include "common/env/meter.h"

struct raftlog;

struct raftlog_options {
    /* The target size of a segment. Records are never split, so a single large record can exceed
     * it. */
    uint64_t segment_bytes;

    /* The number of dropped segments to keep for reuse. See raftlog_set_recycled_max. */
    uint32_t recycled_max;

    /* The disk space to reserve so that the log can be written even if other programs fill the
     * disk. */
    uint64_t reserve_bytes;

    /* The number of zero bytes to preallocate after the end of the log, which speeds up later
     * fsyncs. */
    size_t ahead_bytes;

    /* Whether to write a sync marker after each fsync. See "Writing" in FORMAT.md. */
    bool sync_markers;
};

/* The kinds of records. Each record belongs to one shard. */
enum raftlog_kind : uint8_t {
    /* A Raft entry. It overwrites all earlier entries of the shard with the same or a higher
     * index. */
    RAFTLOG_ENTRY = 1,
    /* The term, the vote and a raftlog_state. The last STATE record of a shard supersedes the
     * others. */
    RAFTLOG_STATE = 2,
    /* Deletes all earlier records of the shard. It is written by raftlog_forget. */
    RAFTLOG_FORGET = 3,
    /* States that an earlier entry of the shard is committed. The record is a hint: the log does
     * not preserve it when it drops a segment or skips a batch. */
    RAFTLOG_COMMIT = 129,
};

/* The entry_kind of a Raft configuration entry. The log preserves the configuration in effect when
 * it drops such an entry. */
#define RAFTLOG_CONFIGURATION_KIND ((uint8_t)3)

/* Identifies an entry. The index is 0 if there is no entry, and the term is 0 if it is unknown. */
struct raftlog_position {
    uint64_t index;
    uint64_t term;
};

/* The contents of a STATE record in addition to the term and the vote. The caller supplies each
 * value once, and the log repeats it in all later STATE records. */
struct raftlog_state {
    /* The replica ID. The caller sets it only in the first STATE record of a replica. */
    uint64_t replica;

    /* The last entry that was passed to raftlog_release. The log may have deleted the entries up to
     * this position, so the shard's LSM tables must contain their effects. This field is filled in
     * by the log. */
    struct raftlog_position released;

    /* The configuration in effect at `released`. The caller sets it together with `replica`. */
    struct nk_bytes configuration;

    /* The last entry of a snapshot. The caller must persist this position before the snapshot
     * replaces the shard's LSM tables, so that recovery can recognize that the tables are
     * legitimately ahead of the log. */
    struct raftlog_position base;
    struct nk_bytes base_configuration;

    /* Set if no entry up to `released` was a command, so that the replica needs no tables for the
     * released entries. This field is filled in by the log. See raftlog_release_never_written. */
    bool never_written;
};

/* A log record. An ENTRY record uses `term`, `index`, `entry_kind` and `payload`, a STATE record
 * uses `term`, `index` and `state`, and a COMMIT record uses `term` and `index`. Unused fields are
 * zero. */
struct raftlog_record {
    enum raftlog_kind kind;
    uint32_t shard;
    uint64_t term;

    /* In an ENTRY or COMMIT record, the index of the entry. In a STATE record, the ID of the
     * replica that received the vote, or 0. */
    uint64_t index;
    uint8_t entry_kind;
    struct nk_bytes payload;
    struct raftlog_state state;
};

/* The details of the last failure, for logging. It is valid after a call has returned a fault. */
struct raftlog_fault {
    enum nk_err err;
    char file[64];
    uint64_t offset;

    /* A static description of the failure. */
    const char *what;
};

/* The torn tail that recovery truncated from the log. */
struct raftlog_torn_tail {
    char file[64];
    uint64_t offset;

    /* The size of the tail, excluding stale data from a previous use of a recycled file. */
    uint64_t size_bytes;
};

/* Sets *out_exists to whether `directory` contains a live or dropped segment. If it does not,
 * raftlog_open will create a new log. Does not modify anything. */
enum nk_err raftlog_exists(const struct nk_fs *fs, const char *directory, bool *out_exists);

/* Opens the log in `directory`, creating it if necessary, and passes every valid record to `visit`
 * in the order in which it was written. Payloads are valid only during the callback. All visited
 * records are durable once the function has succeeded. A torn write at the end of the log is
 * truncated.
 *
 * The visitor may see released entries, and overwritten entries whose predecessors are missing. It
 * must therefore apply the overwrite rule of RAFTLOG_ENTRY to every entry, and check for gaps only
 * at the end. Entries that follow the last entry in the tables but have a lower term are obsolete
 * too. See "Conflicts with a snapshot" in FORMAT.md.
 *
 * A corrupt batch is skipped if a later checkpoint proves that all of its records are superseded
 * (raftlog_skipped_batch).
 *
 * Returns NK_CORRUPT if any other synced data is invalid or a segment is missing, and
 * NK_FORMAT_TOO_NEW if a later version wrote the log. The files are not modified in these cases. On
 * any failure, fills in *out_fault unless it is NULL. */
enum nk_err raftlog_open(const struct nk_fs *fs, const char *directory,
                         const struct raftlog_options *options,
                         void (*visit)(void *visitor, const struct raftlog_record *record),
                         void *visitor, struct raftlog **out_log, struct raftlog_fault *out_fault);

/* Returns the tail that raftlog_open truncated, or NULL if nothing was truncated. The usual cause
 * is a crash during a write. Corruption of the last group commit has the same effect if the sync
 * marker is missing. In a recycled segment, a batch with a corrupt header is discarded without
 * being reported here. */
const struct raftlog_torn_tail *raftlog_torn_tail(const struct raftlog *log);

/* Returns the location of the first corrupt batch that raftlog_open skipped, or NULL. After a skip,
 * the visited entries up to a shard's released index may be incomplete or may have been
 * overwritten, so the caller must not replay them. */
const struct raftlog_fault *raftlog_skipped_batch(const struct raftlog *log);

/* Closes the log, discarding any staged records, and sets *log to NULL. Does nothing if it already
 * is NULL. No write may be in progress. */
void raftlog_close(struct raftlog **log);

/* Adds a copy of the record to the next group commit. */
void raftlog_stage(struct raftlog *log, const struct raftlog_record *record);

/* Warms the memory that staging an entry of the shard uses (common/base/warm.h). */
void raftlog_warm(const struct raftlog *log, uint32_t shard, unsigned depth);

/* Returns the number of bytes staged for the next group commit. */
size_t raftlog_staged_bytes(const struct raftlog *log);

/* Begins a group commit that writes all staged records and drops the segments that are no longer
 * needed. Returns false if there is nothing to do. The previous group commit must have ended. */
bool raftlog_begin_group_commit(struct raftlog *log);

/* Writes and syncs the running group commit, creating new segments as needed. Must be called on a
 * worker thread.
 *
 * Returns NK_NO_SPACE if the disk is full, or NK_BUSY if file descriptors or kernel memory are
 * exhausted. The group commit may then be partially written, and the caller must retry. Any other
 * error is permanent and should terminate the process, because the state of the disk is unknown
 * after a failed fsync. */
enum nk_err raftlog_write_and_sync(struct raftlog *log);

/* Completes the group commit after raftlog_write_and_sync has succeeded. */
void raftlog_end_group_commit(struct raftlog *log);

/* Declares that the entries of `shard` up to `index`, which has the given term, are durable in its
 * tables. The next group commit drops the oldest segments that no shard needs. It first rewrites
 * the affected STATE records, so the released index is always durable before the entries are
 * deleted. */
void raftlog_release(struct raftlog *log, uint32_t shard, uint64_t index, uint64_t term);

/* Releases the entries of `shard` up to `index` like raftlog_release, for a replica that has no
 * tables because none of these entries was a command. The shard's STATE records carry
 * `never_written` until raftlog_release is called with a higher index. `term` must not be 0 unless
 * `index` is 0. */
void raftlog_release_never_written(struct raftlog *log, uint32_t shard, uint64_t index,
                                   uint64_t term);

/* Returns the shard's configuration in effect at `index`, which must not precede the released
 * index. The result is empty if the log has no configuration, and is valid until the next call to
 * raftlog_stage. */
struct nk_bytes raftlog_configuration(const struct raftlog *log, uint32_t shard, uint64_t index);

/* Sets the number of dropped segments to keep for reuse. The next group commit deletes any excess.
 * Writing to a recycled segment is faster because its blocks are already allocated, but it occupies
 * its full size from the start. */
void raftlog_set_recycled_max(struct raftlog *log, uint32_t recycled_max);

/* Closes the current segment, so that the next record starts a new one. The closed segment can be
 * dropped once its entries have been released, even if no more records are written. */
void raftlog_close_segment(struct raftlog *log);

/* Returns the length of the newest segment, excluding the batch that is being staged. */
uint64_t raftlog_newest_bytes(const struct raftlog *log);

/* Returns a number that identifies the durable end of the log. It increases with every group commit
 * that writes a record, and no crash or power loss decreases it. */
uint64_t raftlog_durable_position(const struct raftlog *log);

/* Returns the total length of all segments, excluding the batch that is being staged. Recycled
 * segments may occupy more disk space than their length. */
uint64_t raftlog_bytes(const struct raftlog *log);

/* Stages a FORGET record, which deletes all entries and the state of `shard`. */
void raftlog_forget(struct raftlog *log, uint32_t shard);

/* Finds a shard whose unreleased entries prevent the oldest closed segment from being dropped, and
 * the index up to which it must release them. Ignores the shards for which `skip` returns true.
 * `skip` may be NULL. Returns false if there is no such shard. */
bool raftlog_oldest_holder(const struct raftlog *log, bool (*skip)(void *ctx, uint32_t shard),
                           void *ctx, uint32_t *out_shard, uint64_t *out_index);

/* Returns the size of the segments that cannot be dropped until the shards for which `skip` returns
 * false have released their entries. */
uint64_t raftlog_held_bytes(const struct raftlog *log, bool (*skip)(void *ctx, uint32_t shard),
                            void *ctx);

/* Returns the size that the log would reach before its current segments can be dropped, if the
 * shards released their entries one by one, oldest first, at a pace at which all shards take
 * `round_bytes` of log growth. Segments that are retained only for followers are not counted. */
uint64_t raftlog_projected_bytes(const struct raftlog *log, uint64_t round_bytes);

/* ---- Checkpoints ----
 *
 * A checkpoint is a digest of the records that are still needed. It lets recovery prove that an
 * earlier corrupt batch contained no such record. */

/* A checkpoint has one digest for all shards with the same ID modulo this number. */
#define RAFTLOG_BUCKETS 64

/* Stages the STATE record of each shard that has released entries since its last one, followed by a
 * checkpoint. Does nothing if the log already ends with an up-to-date checkpoint. The cost is
 * proportional to the number of shards. After the first call, the log also adds a checkpoint to the
 * group commits that write records and drop segments. */
void raftlog_stage_checkpoint(struct raftlog *log);

/* Returns whether entries have been released or segments dropped since the last checkpoint. */
bool raftlog_checkpoint_is_outdated(const struct raftlog *log);

/* ---- Salvage ---- */

struct raftlog_salvage {
    /* Receives the intact records, as in raftlog_open. */
    void (*visit)(void *visitor, const struct raftlog_record *record);

    /* Called at each position at which records of any shard may be missing. */
    void (*visit_gap)(void *visitor);
    void *visitor;
};

struct raftlog_losses {
    /* Set if raftlog_open would reject the log, or if there is no log. */
    bool rejected;

    /* Bit i is set unless the shards of bucket i are known to have lost no needed record. */
    uint64_t buckets;
};

static inline bool raftlog_may_have_lost(struct raftlog_losses losses, uint32_t shard)
{
    return (losses.buckets >> shard % RAFTLOG_BUCKETS & 1) != 0;
}

/* Reads the intact records of a log that may be corrupt, incomplete or missing. Does not modify
 * anything. Blocks on I/O. Returns NK_FORMAT_TOO_NEW if a later version wrote the log, NK_IO or
 * NK_BUSY, and describes the error in *out_fault unless it is NULL. */
enum nk_err raftlog_salvage(const struct nk_fs *fs, const char *directory,
                            const struct raftlog_salvage *salvage,
                            struct raftlog_losses *out_losses, struct raftlog_fault *out_fault);

/* ---- Reading entries for lagging followers ----
 *
 * The log can retain segments that this store no longer needs, so that followers that were offline
 * can catch up without a snapshot. */

/* Sets the maximum total size of the fully released segments to retain. The next group commit drops
 * any excess, oldest first, and drops further segments if the disk is full. */
void raftlog_set_retained_max(struct raftlog *log, uint64_t bytes);
uint64_t raftlog_retained_max(const struct raftlog *log);

/* Returns the total size of the segments that are retained only for followers, and stores their
 * number in *out_segment_count. */
uint64_t raftlog_retained(const struct raftlog *log, size_t *out_segment_count);

/* A position in the segment files. */
struct raftlog_location {
    uint64_t segment;
    uint64_t offset;
};

/* Returns whether the log contains all entries of the shard starting at `index`, and knows the term
 * of the preceding entry. If so, sets *out_place to the position from which to read them. */
bool raftlog_find(const struct raftlog *log, uint32_t shard, uint64_t index,
                  struct raftlog_location *out_place);

/* Returns the term of the shard's entry at `index`, or 0 if the term is unknown. `index` may also
 * refer to the entry that precedes the first entry in the log. If a record on disk has this index
 * but a different term, that record has been overwritten. */
uint64_t raftlog_term(const struct raftlog *log, uint32_t shard, uint64_t index);

/* A cursor over the durable part of one segment. raftlog_read advances `place` toward `end`. */
struct raftlog_cursor {
    struct raftlog_location place;
    uint64_t end;
};

/* Prepares to read the durable records from `place` to the end of its segment. Returns false if
 * there are no such records or the segment was dropped. */
bool raftlog_read_begin(const struct raftlog *log, struct raftlog_location place,
                        struct raftlog_cursor *out_reading);

/* Passes about `bytes_max` bytes of records to `visit` in the order in which they were written,
 * including overwritten entries. Payloads are valid only during the callback. Must be called on a
 * worker thread, and the log must remain open.
 *
 * Returns NK_NOT_FOUND if the segment was dropped, NK_CORRUPT if it is corrupt or was recycled,
 * NK_BUSY if file descriptors are exhausted, or NK_IO. Some records may have been visited before
 * the failure. */
enum nk_err raftlog_read(const struct raftlog *log, struct raftlog_cursor *reading,
                         size_t bytes_max,
                         void (*visit)(void *visitor, const struct raftlog_record *record),
                         void *visitor);

struct raftlog_stats {
    struct nk_counter records;
    struct nk_counter bytes;
    struct nk_counter syncs;
    struct nk_gauge segments;
};

/* Returns the log's counters, which any thread may read. */
struct raftlog_stats *raftlog_stats(struct raftlog *log);

const struct raftlog_fault *raftlog_last_fault(const struct raftlog *log);

/* ---- Inspection ---- */

struct raftlog_inspect {
    const struct nk_fs *fs;

    /* The prefix for the file name in the output. */
    const char *prefix;

    /* Receives each complete line of output. */
    void (*write)(void *ctx, struct nk_bytes text);
    void *ctx;
};

/* Prints the contents of the segment file `name` in the format that README.md describes, continuing
 * past corrupt data. The file is only read, so it may belong to a running process. Blocks on I/O.
 * Returns NK_NOT_FOUND, NK_FORMAT_TOO_NEW or NK_IO on failure. */
enum nk_err raftlog_inspect(const struct raftlog_inspect *inspect, const char *name,
                            uint64_t *out_corruption_count);

/* ---- Record encoding, which is also used to send entries to other stores ---- */

/* Returns the encoded size of the record. */
size_t raftlog_record_size(const struct raftlog_record *record);

void raftlog_record_encode(const struct raftlog_record *record, struct nk_buf *out);

/* Decodes the first record in *bytes and advances past it. The payload points into the input. Only
 * the header of an optional record is interpreted. Returns NK_CORRUPT if the record is malformed,
 * or NK_FORMAT_TOO_NEW if its kind is unknown and not optional. */
enum nk_err raftlog_record_decode(struct nk_bytes *bytes, struct raftlog_record *out_record);
