#pragma once

/* A log-structured merge tree as a library: no thread, no write-ahead log, no clock.  How it works:
 * README.md; its files: FORMAT.md.
 *
 * Durability comes from the owner's log.  Records enter the memtable in the order of that log, each
 * with its position there; a flush makes them durable together with the position that they reach.
 * After a crash the owner replays its log from that position (lsm_applied).
 *
 * Many databases share one engine: one file system, one block cache, one budget for memtables.
 *
 * Threads: one loop thread makes all calls. lsm_work, lsm_snapshot_get and iterators may also run
 * on worker threads at any time.  No thread waits for another one, neither at a lock nor spinning:
 * a cache shard that is busy counts as a miss.  The loop touches the disk only where a comment says
 * so.
 *
 * Sources: O'Neil et al., "The Log-Structured Merge-Tree", 1996; LevelDB's table format. */

#include "common/base/buf.h"
#include "common/base/err.h"
#include "common/base/text.h"
#include "common/base/units.h"
#include "common/env/fs.h"
#include "common/env/meter.h"

/* The position in the owner's log at which a record was written.  Of two records of one key the one
 * with the higher index is newer. */
struct lsm_sequence {
    uint64_t term;
    uint64_t index;
};

enum lsm_compression {
    LSM_COMPRESSION_NONE = 0,
    LSM_COMPRESSION_LZ4 = 1,
    LSM_COMPRESSION_ZSTD = 2,
};

/* A memtable of any allowed size fits in one table, and its keys in one filter. */
#define LSM_MEMTABLE_BYTES_MAX ((size_t)(512 * NK_MIB))
#define LSM_VALUE_BYTES_MAX    ((size_t)(32 * NK_MIB))
#define LSM_FILTER_BITS_MAX    32

struct lsm_options {
    size_t memtable_bytes;           /* cap of one memtable; 1..LSM_MEMTABLE_BYTES_MAX */
    size_t write_buffer_total_bytes; /* of memtables, over all databases of the engine */
    size_t block_cache_bytes;
    size_t open_files_max;        /* tables open at once, over all databases; 0: 4096 */
    uint32_t filter_bits_per_key; /* 0: no filter; at most LSM_FILTER_BITS_MAX */
    enum lsm_compression compression;

    /* Of compaction; 0 stands for the default. */
    size_t table_bytes;              /* a new table is closed at this size: 16 MiB */
    uint32_t fanout;                 /* how much larger a level is than the one above: 10 */
    uint32_t level_count;            /* 2..7: 7 */
    uint32_t l0_slowdown_files;      /* from here on writers should wait (lsm_write_wait_us): 6 */
    uint32_t l0_stop_files;          /* and here for as long as it takes: 12 */
    uint32_t max_background_jobs;    /* workers at once, and open compactions: 2 */
    uint64_t rate_limit_bytes_per_s; /* of what compaction writes; 0: no limit */
};

#define LSM_LEVEL_COUNT 7

struct lsm_engine;
struct lsm_db;

/* What went wrong last, for logs and people. */
struct lsm_fault {
    enum nk_err err;
    char file[128];
    uint64_t offset;
    const char *what; /* constant text */
};

struct lsm_stats {
    /* Blocks that gets and iterators needed: found in memory, or read from disk.  A get that ends
     * with NK_WOULD_BLOCK counts nothing: its second step, with LSM_DISK, does. */
    struct nk_counter cache_hits;
    struct nk_counter cache_misses;
    struct nk_gauge memtable_bytes; /* all databases */
    struct nk_gauge file_bytes;     /* tables on disk, also half written and replaced ones */
    struct nk_gauge cache_bytes;
    struct nk_counter flushes;
    struct nk_counter flushed_bytes;
    struct nk_counter compactions;     /* installed; moves and drops too */
    struct nk_counter compacted_bytes; /* written by them */

    /* From pick to end, in microseconds, by the level they go to; [1]: failed.  Bounds: the
     * owner's. */
    struct nk_histogram compaction_us[LSM_LEVEL_COUNT][2];
    struct nk_gauge compaction_debt_bytes;
    struct nk_counter read_blocks; /* from disk, one by one; by compactions too */
};

/* `fs` is borrowed for the engine's life. */
void lsm_engine_open(const struct nk_fs *fs, const struct lsm_options *options,
                     struct lsm_engine **out_engine);
void lsm_engine_close(struct lsm_engine **engine); /* all its databases are closed (asserted) */
struct lsm_stats *lsm_engine_stats(struct lsm_engine *engine);

/* Opens the database below `directory`.  A directory that does not exist is an empty database and
 * stays so until the first flush.  Reads the manifest: may block, any thread, as long as no other
 * thread opens or removes the same directory.  Removes orphan files.  NK_CORRUPT,
 * NK_FORMAT_TOO_NEW: nothing was changed; *out_fault (may be NULL) says where. */
NK_MUST_CHECK
enum nk_err lsm_open(struct lsm_engine *engine, const char *directory, struct lsm_db **out_db,
                     struct lsm_fault *out_fault);

/* The same for a directory that does not exist, or from which lsm_open or lsm_remove have removed
 * all that was there: does not look at the disk, and cannot fail. */
void lsm_open_new(struct lsm_engine *engine, const char *directory, struct lsm_db **out_db);

/* Loses what is not durable.  No snapshot, work or read may be under way (asserted). */
void lsm_close(struct lsm_db **db);

/* Removes a database or checkpoint that is not open, or the rest of one; NK_OK if there is none.
 * It is gone in one step: after a crash the next lsm_open or lsm_remove removes the files that are
 * left.  May block, any thread.  NK_IO: repeat it before the directory is used again. */
NK_MUST_CHECK enum nk_err lsm_remove(struct lsm_engine *engine, const char *directory);

const struct lsm_fault *lsm_last_fault(const struct lsm_db *db);

/* A pointer of the owner's, to find his object for a database that lsm_engine_pick returned. */
void lsm_set_user(struct lsm_db *db, void *user);
void *lsm_user(const struct lsm_db *db); /* NULL before */

/* ---- Writing: loop thread, in the order of the owner's log, memory only ---- */

#define LSM_STATE_BYTES_MAX ((size_t)256)

struct lsm_record {
    struct nk_bytes key; /* 1..NK_KEY_BYTES_MAX + 1 bytes */
    struct nk_bytes value;
    struct lsm_sequence sequence;
    uint64_t expire_at_ms; /* 0: never; see lsm_commit */
    bool tombstone;        /* value empty */
};

/* Adds one record.  Indexes never decrease (asserted); of two records of one key and one index the
 * later one wins. */
void lsm_write(struct lsm_db *db, const struct lsm_record *record);

/* Everything up to `applied` has been written.  `state` is a small image of the owner's (at most
 * LSM_STATE_BYTES_MAX bytes, copied) that becomes durable in the same step as the records: after a
 * crash lsm_applied returns a position and exactly the state that was given with it.  Called once
 * for each log entry, also for those that wrote nothing.
 *
 * `time_ms` is the owner's time, which is part of its log and never decreases (asserted).  From
 * this commit on, records whose expire_at_ms it has reached count as deleted.  Compaction drops
 * them only once the commit is durable: after a crash the owner replays its log from the durable
 * position, and must find what was alive there. */
void lsm_commit(struct lsm_db *db, struct lsm_sequence applied, uint64_t time_ms,
                struct nk_bytes state);

/* The position and state of the last lsm_commit, or of the last flush after an open; {0,0} and
 * empty for a new database.  `state` is borrowed until the next commit. */
void lsm_applied(const struct lsm_db *db, struct lsm_sequence *out_applied,
                 struct nk_bytes *out_state);

/* The owner's time that goes with it. */
uint64_t lsm_applied_time_ms(const struct lsm_db *db);

/* Everything up to this position is durable in tables: the owner's log may forget it. */
struct lsm_sequence lsm_durable(const struct lsm_db *db);

/* From which time of the owner on compaction could give back a worthwhile amount of expired data
 * that it cannot give back at lsm_applied_time_ms; UINT64_MAX: never.  At least some seconds above
 * lsm_applied_time_ms.
 *
 * Nothing expires while log time stands still.  So an owner without new writes should compare this
 * with its clock, say once a second, and when the clock has reached it, add an entry to its log
 * that moves log time there: lsm_commit with the new time.  The engine makes that position durable
 * and compacts by itself.  Cost: a few nanoseconds for each table.  Loop thread. */
uint64_t lsm_reclaim_time_ms(const struct lsm_db *db);

/* ---- Background work ----
 *
 * Flush, compaction and the removal of files happen only in lsm_work.  The loop assigns workers:
 *
 *     lsm_engine_pick    loop         a database that needs a worker
 *     lsm_work           any thread   one slice of one job of that database
 *     lsm_work_ended     loop         the worker is free again; the loop takes the results
 *
 * A database has up to one flush, one removal of files and several compactions under way at once:
 * of different levels, of disjoint key ranges, or parts of a large one.  So the same database may
 * be picked again while other workers are busy with it.  Which job a call of lsm_work does is
 * decided when it is called: the most urgent one that no other worker has, a flush first.
 *
 * A job that is not finished when its slice ends keeps its state, and its database is picked again.
 * Memory: at most max_background_jobs workers are busy and as many compactions (or parts of one)
 * are open, each with a few MiB of buffers. */

/* The database that most needs a worker, or NULL.  In this order: a full memtable, or the largest
 * one while the budget is exceeded; files to remove; compactions under way; a new compaction where
 * it is needed most.  Loop thread.
 *
 * `now_us`  monotonic; never less than before (asserted).  Only the rate limit and the throttle use
 * it. */
struct lsm_db *lsm_engine_pick(struct lsm_engine *engine, uint64_t now_us);

/* When lsm_engine_pick should be called again although nothing else has happened: the rate limit
 * delays work until then, or unused memory of memtables is to be freed, a little with each call.
 * UINT64_MAX: no need. */
uint64_t lsm_engine_next_us(const struct lsm_engine *engine);

/* Asks that everything written so far becomes durable soon; lsm_engine_pick will return the
 * database if there is something to do.  Loop thread. */
void lsm_request_flush(struct lsm_db *db);
bool lsm_flush_pending(const struct lsm_db *db); /* a full or requested one is not durable yet */

/* Asks that the records that are in tables now go to the last level, without those that are dead.
 * Compactions that are due come first.  Loop thread. */
void lsm_request_compaction(struct lsm_db *db);
bool lsm_compaction_pending(const struct lsm_db *db); /* the requested one has not ended */

/* Does about `budget_bytes` (of output) of one job, or removes a few files; *out_more: this job has
 * more to do.  Any thread; at most one call at a time for each worker.  A worker may call it again
 * before lsm_work_ended, but a job that waits for the results of another one goes on only after
 * that.  Without a job to do it does nothing: NK_OK and no more.
 *
 * After an error the database stays readable, keeps its memtables and cancels the compaction that
 * failed, of which nothing was installed.  Its work is paused (below).  NK_NO_SPACE, and NK_BUSY,
 * for want of a file descriptor or kernel memory: resume it later.  NK_IO; NK_CORRUPT:
 * lsm_last_fault names file and offset of what is damaged. */
NK_MUST_CHECK enum nk_err lsm_work(struct lsm_db *db, size_t budget_bytes, bool *out_more);

/* One worker is free again, whether it called lsm_work or not.  `now_us` as in lsm_engine_pick.
 * Loop thread. */
void lsm_work_ended(struct lsm_db *db, uint64_t now_us);

/* Free space is short, or no longer: dead records are given back within seconds instead of minutes,
 * and at a higher price in writes.  Loop thread. */
void lsm_engine_set_space_short(struct lsm_engine *engine, bool is_short);

/* Free space of the disk, when last looked at; 0: unknown.  Compactions begin that fit: one that
 * ends without room leaves records in two levels, and less room for the next one. */
void lsm_engine_set_free_bytes(struct lsm_engine *engine, uint64_t free_bytes);

/* Space of all databases.  Once all memtables are flushed and the compactions under way have ended,
 * at most table_bytes + memtable_bytes are on the disk.  Loop thread. */
struct lsm_space {
    uint64_t table_bytes;    /* tables of the current versions */
    uint64_t file_bytes;     /* tables on disk, also half written and replaced ones */
    uint64_t memtable_bytes; /* to be flushed */
};
struct lsm_space lsm_engine_space(struct lsm_engine *engine);

/* While the work of a database is paused, it is picked only to remove files and to end cancelled
 * compactions.  An error of lsm_work pauses it.  Loop thread. */
void lsm_pause_work(struct lsm_db *db);
void lsm_resume_work(struct lsm_db *db);

/* How long a writer should wait before it writes; 0: not at all.  A writer keeps to both:
 *
 *   lsm_write_wait_us         for level 0 of its database, from l0_slowdown_files on
 *   lsm_engine_write_wait_us  for the memory of all databases, near write_buffer_total_bytes
 *
 * The wait grows gradually, until writers bring no more than work takes away.  What has been
 * written counts, and `coming_bytes`, which are certain to be written.  LSM_WRITE_WAIT_US_MAX: call
 * again after that time; at l0_stop_files and at the memory budget writing should stop.
 *
 * Only a hint: lsm_write always succeeds.  `now_us` as in lsm_engine_pick, but of its own: calls of
 * both may be interleaved.  Loop thread. */
#define LSM_WRITE_WAIT_US_MAX ((uint64_t)100000)
uint64_t lsm_write_wait_us(struct lsm_db *db, size_t coming_bytes, uint64_t now_us);
uint64_t lsm_engine_write_wait_us(struct lsm_engine *engine, size_t coming_bytes, uint64_t now_us);

/* ---- Reading ---- */

/* The newest record of a key, without its value. */
struct lsm_entry {
    struct lsm_sequence sequence;
    uint64_t expire_at_ms;
    bool tombstone;
};

enum lsm_reach {
    LSM_MEMORY, /* memtables, filters and cached blocks; NK_WOULD_BLOCK if that does not decide */
    LSM_DISK,   /* may block */
};

/* The newest record of `key`; a tombstone is found like any other.  *out_value (may be NULL) is
 * replaced.  NK_NOT_FOUND; NK_WOULD_BLOCK; NK_BUSY: there is no free file descriptor or kernel
 * memory; NK_CORRUPT and NK_IO with lsm_last_fault.  Loop thread. */
NK_MUST_CHECK
enum nk_err lsm_get(struct lsm_db *db, struct nk_bytes key, enum lsm_reach reach,
                    struct lsm_entry *out_entry, struct nk_buf *out_value);

/* A stable snapshot: what was committed when it was taken, kept readable until released.
 * Acquire and release on the loop thread. */
struct lsm_snapshot;
struct lsm_snapshot *lsm_snapshot_acquire(struct lsm_db *db);
void lsm_snapshot_release(struct lsm_snapshot **snapshot);

/* Like lsm_get, on the snapshot; any thread, several at once. */
NK_MUST_CHECK
enum nk_err lsm_snapshot_get(struct lsm_snapshot *snapshot, struct nk_bytes key,
                             enum lsm_reach reach, struct lsm_entry *out_entry,
                             struct nk_buf *out_value);

/* Iteration over the newest record of each key, tombstones included, in bytewise order, forward and
 * backward.  An iterator stands between two records: next() returns the one behind it and passes
 * it, prev() the one before it.  May block.  The iterator uses the snapshot from one thread.
 *
 * Keys from `start` on and before `limit`; empty: no bound.  It begins before the first of them.  A
 * fault ends it for good. */
struct lsm_iter;
void lsm_iter_open(struct lsm_snapshot *snapshot, struct nk_bytes start, struct nk_bytes limit,
                   struct lsm_iter **out_iter);
void lsm_iter_close(struct lsm_iter **iter);

/* NK_NOT_FOUND at the end, or the start.  Key and value are borrowed until the next call. */
NK_MUST_CHECK
enum nk_err lsm_iter_next(struct lsm_iter *iter, struct nk_bytes *out_key,
                          struct lsm_entry *out_entry, struct nk_bytes *out_value);
NK_MUST_CHECK
enum nk_err lsm_iter_prev(struct lsm_iter *iter, struct nk_bytes *out_key,
                          struct lsm_entry *out_entry, struct nk_bytes *out_value);

/* To before the first key at or after `key`, but not out of the bounds; to behind the last. */
void lsm_iter_seek(struct lsm_iter *iter, struct nk_bytes key);
void lsm_iter_seek_end(struct lsm_iter *iter);

/* ---- Checkpoints ----
 *
 * A checkpoint is a database of its own in another directory of the same file system: hard links of
 * the tables, and a manifest.  It takes time by the number of tables, not by their size, and blocks
 * no other call: begin and end on the loop, write on any thread.  It has what was durable when it
 * began (lsm_request_flush before, to have everything). */

struct lsm_checkpoint;
struct lsm_checkpoint *lsm_checkpoint_begin(struct lsm_db *db);

/* Returns whether any record is only in a memtable. */
bool lsm_has_unflushed_records(const struct lsm_db *db);

/* Begins a checkpoint of a database without unflushed records (asserted). The checkpoint has the
 * position and state of the last commit, which need not be durable, so no flush is required. */
struct lsm_checkpoint *lsm_checkpoint_begin_latest(struct lsm_db *db);

void lsm_checkpoint_end(struct lsm_checkpoint **checkpoint);

/* Its position and state; borrowed until its end. */
void lsm_checkpoint_applied(const struct lsm_checkpoint *checkpoint,
                            struct lsm_sequence *out_applied, struct nk_bytes *out_state);

/* Calls `visit` for each file that lsm_checkpoint_write would make, the manifest first.  `digest`
 * is of the contents of a table; 0: there is none. */
void lsm_checkpoint_list(const struct lsm_checkpoint *checkpoint,
                         void (*visit)(void *visitor, const char *file, uint64_t size,
                                       uint32_t digest),
                         void *visitor);

/* Makes `directory`, which must be new.  When it returns NK_OK all of it is durable.  May block;
 * any thread.  NK_CONFLICT: the directory is there; NK_NO_SPACE, NK_IO: lsm_remove what is left. */
NK_MUST_CHECK enum nk_err lsm_checkpoint_write(struct lsm_checkpoint *checkpoint,
                                               const char *directory);

/* Reads at most `size_max` bytes from `offset` on of a file that lsm_checkpoint_write would make,
 * for a copy on another host (below).  *out_size is the size of the file.  Nothing is written.  May
 * block; any thread, several at once.  NK_NOT_FOUND: there is no such file; NK_BUSY, NK_IO. */
NK_MUST_CHECK enum nk_err lsm_checkpoint_read(const struct lsm_checkpoint *checkpoint,
                                              const char *file, uint64_t offset, size_t size_max,
                                              struct nk_buf *out_data, uint64_t *out_size);

/* Reads the table `file` of the checkpoint and compares it with its checksums; NK_OK for any other
 * name.  May block; any thread.  NK_CORRUPT, NK_IO: see lsm_last_fault; NK_BUSY. */
NK_MUST_CHECK enum nk_err lsm_checkpoint_check(const struct lsm_checkpoint *checkpoint,
                                               const char *file);

/* The same for all tables, one a call, from the newest to the oldest.  *number is the place: 0 at
 * the beginning, and again after the last one.  It stays valid for later checkpoints of the
 * database.  *out_bytes is the size of the table. */
NK_MUST_CHECK enum nk_err lsm_checkpoint_check_next(const struct lsm_checkpoint *checkpoint,
                                                    uint64_t *number, uint64_t *out_bytes);

/* ---- Copies of checkpoints ----
 *
 * A copy gets the files of a checkpoint of another host, one after the other: first the manifest,
 * then the tables that it names.  Each table is checked when it is complete.  What an earlier copy
 * has, also one of another checkpoint, is linked if its contents are the same.
 *
 *     lsm_copy_file   which bytes it needs next
 *     lsm_copy_add    here they are
 *     lsm_copy_link   takes what it can from the earlier copy, a part with each call
 *
 * lsm_copy_add and lsm_copy_link may block: any thread, one call at a time for each copy. */

struct lsm_copy;

/* Makes one in `directory`, which must be new.  `former` (taken and nulled; NULL: none) is the
 * earlier copy; its directory is removed as soon as it is not needed any more. */
void lsm_copy_new(struct lsm_engine *engine, const char *directory, struct lsm_copy **former,
                  struct lsm_copy **out_copy);

/* What an earlier process has copied to `directory`, only to be the `former` of another one: its
 * tables are checked before they are linked.  May block.  NK_NOT_FOUND: nothing of use; NK_CORRUPT,
 * NK_BUSY, NK_IO. */
NK_MUST_CHECK enum nk_err lsm_copy_open(struct lsm_engine *engine, const char *directory,
                                        struct lsm_copy **out_copy);
void lsm_copy_free(struct lsm_copy **copy); /* the files stay */

/* Removes its files, and those of earlier ones that it has not used up.  May block.  What cannot be
 * removed stays. */
void lsm_copy_remove(struct lsm_copy *copy);

/* The name of the file that it needs next, and from which offset on; borrowed until the next call.
 * NULL: none, since it is complete and can be ingested, or lsm_copy_link has to be called. */
const char *lsm_copy_file(struct lsm_copy *copy, uint64_t *out_offset);

/* Returns the size of the table that lsm_copy_file has just named, or 0 for the manifest. */
uint64_t lsm_copy_file_size(const struct lsm_copy *copy);

/* Adds the next bytes of that file, which has `size` bytes.  NK_CORRUPT: the file is damaged, and
 * needed from the start; lsm_copy_fault says more.  NK_NO_SPACE, NK_BUSY, NK_IO: nothing was
 * added. */
NK_MUST_CHECK enum nk_err lsm_copy_add(struct lsm_copy *copy, uint64_t size, struct nk_bytes data);

/* Once the manifest is there: true until everything was taken from the earlier copy. */
bool lsm_copy_links(const struct lsm_copy *copy);
NK_MUST_CHECK enum nk_err lsm_copy_link(struct lsm_copy *copy); /* NK_NO_SPACE, NK_BUSY, NK_IO */

const struct lsm_fault *lsm_copy_fault(struct lsm_copy *copy); /* loop thread */

/* Replaces everything in the database by the checkpoint in `directory`, which must not be open, in
 * one step.  The position is then the checkpoint's, at or above the durable one.  The directory can
 * be removed afterwards.
 *
 * The work is a job: until lsm_ingesting is false nothing may be written or committed (asserted).
 * If its lsm_work fails before anything was changed, the ingestion is cancelled: everything that
 * was durable is as before.  NK_CORRUPT: no checkpoint, or a damaged one; NK_CONFLICT: it is older.
 * Loop thread, not between a record and its commit (asserted). */
void lsm_ingest(struct lsm_db *db, const char *directory);
bool lsm_ingesting(const struct lsm_db *db);

/* ---- Looking inside ---- */

struct lsm_shape {
    size_t memtable_bytes; /* active and immutable */
    size_t immutable_count;
    size_t table_count;
    uint64_t table_bytes;
    uint64_t debt_bytes; /* estimate of what compaction has to write */
    uint64_t key_count;  /* estimated: exact once everything is compacted and nothing has expired */
    struct {
        size_t table_count;
        uint64_t bytes;
    } levels[LSM_LEVEL_COUNT];
};
void lsm_get_shape(const struct lsm_db *db, struct lsm_shape *out_shape);
void lsm_describe(const struct lsm_db *db, struct nk_text *out);
