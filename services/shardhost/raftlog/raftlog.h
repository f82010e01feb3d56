#pragma once

/* One log for all shards of a host: the only write-ahead log of the store.  Format: FORMAT.md.
 *
 * Records of all shards interleave in numbered segment files below `raft/` of the fs.  The loop
 * stages records and begins a group commit; a worker writes everything that was staged by then with
 * one write and one sync.  At most one group commit runs at a time.
 *
 * Threads: the loop thread calls everything but raftlog_write and raftlog_read, which run on worker
 * threads while the loop goes on staging. */

#include "common/base/buf.h"
#include "common/base/err.h"
#include "common/base/text.h"
#include "common/env/fs.h"
#include "common/env/meter.h"

struct raftlog;

struct raftlog_options {
    uint64_t segment_bytes; /* a segment that would grow beyond is closed; records are not split */
    uint32_t recycled_max;  /* old segments kept for reuse, see raftlog_set_recycled_max */
    uint64_t reserve_bytes; /* kept for the log on a disk that others may fill; see store.h */
    size_t ahead_bytes;     /* zeros behind the end, which make later syncs faster; see store.c */
    bool sync_markers;      /* each sync is noted in the mark (FORMAT.md, W5) */
};

/* Each record is about one shard.  "Voids": recovery ignores the older records. */
enum raftlog_kind {
    RAFTLOG_ENTRY = 1,  /* voids all earlier entries of the shard with the same or a higher index */
    RAFTLOG_STATE = 2,  /* term, vote, struct raftlog_state; the last one counts */
    RAFTLOG_FORGET = 3, /* voids everything of the shard before it; raftlog_forget makes it */
};

/* The entry_kind whose payload is a configuration of the group: its members.  The log keeps the one
 * in force when it drops the entry. */
#define RAFTLOG_CONFIGURATION_KIND ((uint8_t)3)

/* An entry of a shard; index 0: none. */
struct raftlog_position {
    uint64_t index;
    uint64_t term; /* 0: not known */
};

/* What a STATE says besides term and vote.  The log repeats in each STATE what it was told. */
struct raftlog_state {
    uint64_t replica; /* its id; told with the first STATE of a replica, else 0 */

    /* Entries up to here were released, so the log may lack them and the tables must have them.
     * Only the log fills it in. */
    struct raftlog_position released;
    struct nk_bytes configuration; /* in force there; told together with `replica` */

    /* The last entry of a snapshot.  Told before the tables are replaced by it, and durable then:
     * so the tables may be there although the log ends before. */
    struct raftlog_position base;
    struct nk_bytes base_configuration;

    /* Set if no entry up to `released` was a command, so that the replica needs no tables for the
     * released entries. Only the log fills it in; see raftlog_release_never_written. */
    bool never_written;
};

struct raftlog_record {
    enum raftlog_kind kind;
    uint32_t shard;
    uint64_t term;           /* of the entry; of the state; else 0 */
    uint64_t index;          /* entry: its index, > 0; state: who got the vote, 0: none; else 0 */
    uint8_t entry_kind;      /* entry: opaque but for RAFTLOG_CONFIGURATION_KIND; else 0 */
    struct nk_bytes payload; /* entry: opaque; else empty */
    struct raftlog_state state; /* state; else zero */
};

/* What went wrong last, for logs and people.  Valid after a call returned a fault. */
struct raftlog_fault {
    enum nk_err err;
    char file[64];
    uint64_t offset;
    const char *what; /* constant text */
};

/* What the last open cut off the end of the log. */
struct raftlog_cut {
    char file[64];
    uint64_t offset;
    uint64_t size_bytes; /* up to the last byte that is not left from a former use of the file */
};

/* *out_exists: there is a segment below `directory`, or a dropped one; if not, raftlog_open creates
 * a new log.  Changes nothing. */
NK_MUST_CHECK enum nk_err raftlog_exists(const struct nk_fs *fs, const char *directory,
                                         bool *out_exists);

/* Opens the log below `directory` of `fs`, created if missing, and hands every valid record to
 * `visit` in the order in which it was written; payloads are borrowed for the call.  What was
 * visited is durable once the open has succeeded.
 *
 * Released entries may be visited again, and void entries may be visited without those before them.
 * So the visitor applies "an entry voids all with the same or a higher index" to entries that it
 * does not need as well, and looks for gaps between indexes only at the end.  Entries above what
 * tables have, with a lower term than the last entry there, are void, too (FORMAT.md, conflict).
 *
 * A torn tail (the unsynced end of the last group commit) is cut off, durably, before anything else
 * is written.
 * NK_CORRUPT: there is synced data behind a bad record, or a segment is missing; NK_FORMAT_TOO_NEW.
 * Both leave the files as they are.  *out_fault (may be NULL) is filled on any failure. */
NK_MUST_CHECK
enum nk_err raftlog_open(const struct nk_fs *fs, const char *directory,
                         const struct raftlog_options *options,
                         void (*visit)(void *visitor, const struct raftlog_record *record),
                         void *visitor, struct raftlog **out_log, struct raftlog_fault *out_fault);

/* What the open has cut off; NULL: nothing.  A crash in the middle of a write leaves such a tail,
 * and damage of the last group commit looks the same if its sync marker is missing.  In a reused
 * segment, a batch whose head is damaged is cut off without being reported here. */
const struct raftlog_cut *raftlog_cut(const struct raftlog *log);

/* NULL is a no-op; nulls *log.  What is staged is lost.  No write may be executing. */
void raftlog_close(struct raftlog **log);

/* Adds a record to the next group commit; the payload is copied.  Loop thread. */
void raftlog_stage(struct raftlog *log, const struct raftlog_record *record);

/* Bytes staged for the next group commit. */
size_t raftlog_staged_bytes(const struct raftlog *log);

/* Begins a group commit with everything that is staged.  It also drops the segments that are no
 * longer needed, and may begin for that alone.  False: there is nothing to do.  Asserts that no
 * group commit runs.  Loop thread. */
bool raftlog_begin(struct raftlog *log);

/* Writes and syncs the running group commit, in a new segment where needed.  Worker thread.
 * NK_NO_SPACE, and NK_BUSY, for want of a file descriptor or kernel memory: call it again; until
 * that succeeds it is unknown how much of it is on disk.  After any other failure every later write
 * fails with the same error, and the process should end: it is unknown what a failed sync has left
 * on disk. */
NK_MUST_CHECK enum nk_err raftlog_write(struct raftlog *log);

/* Ends the group commit after a successful write.  Loop thread. */
void raftlog_end(struct raftlog *log);

/* Entries of `shard` up to `index` are durable in tables and no longer needed here; `term` is that
 * of the last one.  The next group commit drops the oldest segments that no shard needs; it first
 * copies their newest STATE records.  So the STATE of a shard says that an entry was released
 * before the entry is gone.  Loop thread. */
void raftlog_release(struct raftlog *log, uint32_t shard, uint64_t index, uint64_t term);

/* Releases the entries of `shard` up to `index` like raftlog_release, for a replica that has no
 * tables because none of these entries was a command. The shard's STATE records carry
 * `never_written` until raftlog_release is called with a higher index. `term` must not be 0 unless
 * `index` is 0. Versions before 0.6.0 reject a log with such records. Loop thread. */
void raftlog_release_never_written(struct raftlog *log, uint32_t shard, uint64_t index,
                                   uint64_t term);

/* The configuration of the shard's group in force at `index`, which has been released or is later;
 * empty: the log was told none.  Borrowed until the next raftlog_stage.  Loop thread. */
struct nk_bytes raftlog_configuration(const struct raftlog *log, uint32_t shard, uint64_t index);

/* How many old segments are kept for reuse from now on.  The next group commit removes the others,
 * and may begin for that alone.  Writes to a reused segment are faster, since its blocks are there,
 * but it takes its whole size at once.  Loop thread. */
void raftlog_set_recycled_max(struct raftlog *log, uint32_t recycled_max);

/* Closes the newest segment: the next record begins another one.  So this one can be dropped too,
 * once its entries are released, even if no more records come.  Loop thread. */
void raftlog_close_segment(struct raftlog *log);

/* Length of the newest segment, without the last batch that is staged.  Loop thread. */
uint64_t raftlog_newest_bytes(const struct raftlog *log);

/* Returns a number that identifies the durable end of the log. It increases with every group commit
 * that writes a record, and no crash or power loss decreases it. Loop thread. */
uint64_t raftlog_durable_position(const struct raftlog *log);

/* Length of all segments, likewise.  A reused one may take more on the disk.  Loop thread. */
uint64_t raftlog_bytes(const struct raftlog *log);

/* Voids everything of `shard`, its STATE too, by a FORGET record in the next group commit.  Loop
 * thread. */
void raftlog_forget(struct raftlog *log, uint32_t shard);

/* The shard whose unreleased entries keep the oldest closed segment, and the index up to which they
 * have to be released.  Shards for which `skip` (may be NULL) is true are left out.  False: there
 * is no such shard. */
bool raftlog_oldest_holder(const struct raftlog *log, bool (*skip)(void *ctx, uint32_t shard),
                           void *ctx, uint32_t *out_shard, uint64_t *out_index);

/* ---- Entries for other replicas ----
 *
 * The log may keep segments that this host no longer needs, so that replicas which were away get
 * their entries from it. */

/* From now on the oldest segments without unreleased entries stay while they have at most `bytes`;
 * 0: none does.  The next group commit drops the others, and may begin for that alone.  One that
 * finds no room on the disk drops more.  Loop thread. */
void raftlog_set_retained_max(struct raftlog *log, uint64_t bytes);

/* The bytes of the segments that only other replicas may need, and their number.  Loop thread. */
uint64_t raftlog_retained(const struct raftlog *log, size_t *out_segment_count);

/* Where to read on. */
struct raftlog_place {
    uint64_t segment;
    uint64_t offset;
};

/* Whether the log still has all entries of the shard from `index` on, and knows the term of the one
 * before.  They are found by reading from *out_place on.  Loop thread. */
bool raftlog_find(const struct raftlog *log, uint32_t shard, uint64_t index,
                  struct raftlog_place *out_place);

/* The term of an entry that the log has, or of the one before the first of these; 0: not known.  A
 * record with another term is void.  Loop thread. */
uint64_t raftlog_term(const struct raftlog *log, uint32_t shard, uint64_t index);

struct raftlog_reading {
    struct raftlog_place place; /* moves on */
    uint64_t end;               /* what is durable in that segment */
};

/* Prepares to read what is durable from `place` on, at most to the end of a segment; false: there
 * is nothing, or the segment is gone.  Loop thread. */
bool raftlog_read_begin(const struct raftlog *log, struct raftlog_place place,
                        struct raftlog_reading *out_reading);

/* Hands about `bytes_max` bytes of records to `visit`, in the order in which they were written,
 * void ones too; payloads are borrowed for the call.  The log must stay open.  Worker thread.
 * NK_NOT_FOUND: the segment was dropped meanwhile; NK_CORRUPT: it is damaged, or already used
 * again; NK_IO; NK_BUSY: a shortage of descriptors.  Some records may have been visited then. */
NK_MUST_CHECK
enum nk_err raftlog_read(const struct raftlog *log, struct raftlog_reading *reading,
                         size_t bytes_max,
                         void (*visit)(void *visitor, const struct raftlog_record *record),
                         void *visitor);

struct raftlog_stats {
    struct nk_counter records;
    struct nk_counter bytes;
    struct nk_counter syncs;
    struct nk_gauge segments;
};
struct raftlog_stats *raftlog_stats(struct raftlog *log); /* fields may be read by any thread */

const struct raftlog_fault *raftlog_last_fault(const struct raftlog *log);
void raftlog_describe(const struct raftlog *log, struct nk_text *out);

/* ---- A segment as text ---- */

struct raftlog_inspect {
    const struct nk_fs *fs;                         /* only read */
    const char *prefix;                             /* stands before the file's name in the text */
    void (*write)(void *ctx, struct nk_bytes text); /* takes the next whole line */
    void *ctx;
};

/* Says in plain text what is in the segment file `name`, beyond damage too; README.md has the
 * lines.  The file may be a copy or that of a running process.  Blocks.  NK_NOT_FOUND;
 * NK_FORMAT_TOO_NEW; NK_IO. */
NK_MUST_CHECK enum nk_err raftlog_inspect(const struct raftlog_inspect *inspect, const char *name,
                                          uint64_t *out_damage_count);

/* ---- Records as bytes (FORMAT.md, 4): so entries also travel between hosts ---- */

/* How many bytes the record takes. */
size_t raftlog_record_size(const struct raftlog_record *record);

void raftlog_record_encode(const struct raftlog_record *record, struct nk_buf *out);

/* Takes the next record off the front of `*bytes`; its payload is borrowed from there.  Of one with
 * an optional kind only the head is decoded.  NK_CORRUPT: it makes no sense; NK_FORMAT_TOO_NEW: its
 * kind is neither known nor optional. */
NK_MUST_CHECK enum nk_err raftlog_record_decode(struct nk_bytes *bytes,
                                                struct raftlog_record *out_record);
