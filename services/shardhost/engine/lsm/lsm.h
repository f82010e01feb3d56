#pragma once

/* A log-structured merge tree without threads, a write-ahead log or a clock of its own. README.md
 * describes the design, and FORMAT.md specifies the files.
 *
 * Durability comes from the caller's log. Records enter the memtable in log order, each tagged with
 * its log position, and a flush persists them atomically with the position that they reach. After a
 * crash, the caller replays its log from that position (see lsm_applied).
 *
 * Many databases share one engine, which provides the file system, the block cache and the memory
 * budget for memtables.
 *
 * All functions must be called on a single event loop thread unless their comments say otherwise.
 * In particular, lsm_work, lsm_snapshot_get and iterators may run concurrently on worker threads.
 * No read or write waits for another thread; for example, a lookup in a contended cache shard is
 * treated as a miss. Only functions that are documented as blocking access the disk.
 *
 * Sources: O'Neil et al., "The Log-Structured Merge-Tree", 1996; LevelDB's table format. */

#include "common/base/buf.h"
#include "common/base/err.h"
#include "common/base/key_range.h"
#include "common/base/text.h"
#include "common/base/units.h"
#include "common/env/fs.h"
#include "common/env/meter.h"

/* The position in the caller's log at which a record was written. If a key has several records, the
 * one with the highest index is the newest. */
struct lsm_sequence {
    uint64_t term;
    uint64_t index;
};

enum lsm_compression : uint8_t {
    LSM_COMPRESSION_NONE = 0,
    LSM_COMPRESSION_LZ4 = 1,
    LSM_COMPRESSION_ZSTD = 2,
};

/* This limit ensures that a memtable always fits in one table and its keys fit in one filter. */
#define LSM_MEMTABLE_BYTES_MAX ((size_t)(512 * NK_MIB))
#define LSM_VALUE_BYTES_MAX    ((size_t)(32 * NK_MIB))
#define LSM_FILTER_BITS_MAX    32

struct lsm_options {
    /* The size at which a memtable is flushed, from 1 to LSM_MEMTABLE_BYTES_MAX. */
    size_t memtable_bytes;

    /* The memory budget for the memtables of all databases in the engine. */
    size_t write_buffer_total_bytes;
    size_t block_cache_bytes;

    /* The maximum number of open table files across all databases. Zero selects the default of
     * 4096. */
    size_t open_files_max;

    /* Bloom filter bits per key, at most LSM_FILTER_BITS_MAX. Zero disables filters. */
    uint32_t filter_bits_per_key;
    enum lsm_compression compression;

    /* If not 0, the records whose keys start with this byte are ephemeral. The caller must give
     * each of them an expiry time, and must neither delete it nor overwrite it before that time.
     * Compaction then drops it without leaving a tombstone, and lsm_get_shape reports it
     * separately. */
    uint8_t ephemeral_prefix;

    /* Returns the latest expiry time of the records that compaction may drop, given the state that
     * was passed to lsm_commit. The state is empty before the first commit. If the function is
     * NULL, only the log time limits compaction. */
    uint64_t (*expiry_limit_ms)(struct nk_bytes state);

    /* If set, lsm_open modifies no file, and the databases must not be written to. */
    bool read_only;

    /* The remaining options control compaction. Zero selects the default. */

    /* The target size of an output table. Default: 16 MiB. */
    size_t table_bytes;

    /* The maximum size ratio between adjacent levels. Default: 10. */
    uint32_t fanout;

    /* The number of levels, from 2 to 7. Default: 7. */
    uint32_t level_count;

    /* The number of level-0 tables at which their compaction takes priority. A higher number also
     * lets writes run further ahead of compactions. Default: 6. */
    uint32_t l0_slowdown_files;

    /* The number of level-0 tables at which writes are stopped. Default: 12. */
    uint32_t l0_stop_files;

    /* The maximum number of busy workers, and of open subcompactions. Default: 2. */
    uint32_t max_background_jobs;

    /* The maximum rate at which compactions write. Default: unlimited. */
    uint64_t rate_limit_bytes_per_s;

    /* Seeds the memtables and the block cache. Clients must not be able to predict it. */
    uint64_t random_seed;
};

#define LSM_LEVEL_COUNT 7

struct lsm_engine;
struct lsm_db;

/* The details of an error, for use in log messages. */
struct lsm_fault {
    enum nk_err err;
    char file[128];
    uint64_t offset;

    /* A string constant that describes the error. */
    const char *what;
};

struct lsm_stats {
    /* The number of blocks that lookups and iterators found in memory or had to read from disk. A
     * lookup that returns NK_WOULD_BLOCK is not counted, because it will be counted when it is
     * retried with LSM_DISK. */
    struct nk_counter cache_hits;
    struct nk_counter cache_misses;

    /* The stored size of the blocks that lookups and iterators have read from disk. */
    struct nk_counter cache_miss_bytes;

    /* The number of blocks that were evicted because they had changed in memory. */
    struct nk_counter cache_corrupt_blocks;
    struct nk_gauge memtable_bytes;

    /* The size of all table files on disk, including unfinished and obsolete ones. */
    struct nk_gauge file_bytes;

    /* The size of the obsolete tables that cannot be deleted yet, because they are in use. */
    struct nk_gauge pinned_bytes;
    struct nk_gauge cache_bytes;
    struct nk_gauge cache_capacity_bytes;

    /* The sizes on disk of the filters and indexes of the tables that have been written or read
     * since they were opened. */
    struct nk_gauge key_filter_bytes;
    struct nk_gauge prefix_filter_bytes;
    struct nk_gauge index_bytes;
    struct nk_counter flushes;
    struct nk_counter flushed_bytes;

    /* The number of installed compactions, including trivial moves and drops. */
    struct nk_counter compactions;

    /* The number of ranges that were compacted because of lsm_report_skipped_records. */
    struct nk_counter scan_compactions;

    /* The number of compactions that were started because of lsm_engine_set_idle. */
    struct nk_counter idle_compactions;

    /* The number of bytes that compactions have written. */
    struct nk_counter compacted_bytes;

    /* Compaction durations in microseconds, indexed by output level and then by result (0 for
     * success, 1 for failure). The caller sets the bucket bounds. */
    struct nk_histogram compaction_us[LSM_LEVEL_COUNT][2];
    struct nk_gauge compaction_debt_bytes;

    /* The time that repaying the debt takes at the current rate of compactions. */
    struct nk_gauge compaction_debt_us;

    /* The estimated size of the reads that lsm_count_replay_read has counted for the active
     * memtables. */
    struct nk_gauge replay_read_bytes;

    /* The number of blocks read individually from disk, including those read by compactions. */
    struct nk_counter read_blocks;
};

/* Creates an engine. `fs` must outlive it. */
void lsm_engine_open(const struct nk_fs *fs, const struct lsm_options *options,
                     struct lsm_engine **out_engine);

/* Frees the engine. All of its databases must be closed. */
void lsm_engine_close(struct lsm_engine **engine);
struct lsm_stats *lsm_engine_stats(struct lsm_engine *engine);

/* Opens the database in `directory` and deletes orphan files. A missing directory is treated as an
 * empty database and is not created until the first flush.
 *
 * Returns NK_CORRUPT or NK_FORMAT_TOO_NEW without modifying any file, and describes the error in
 * *out_fault unless it is NULL. Blocks on disk I/O. May be called on any thread, provided that no
 * other thread opens or removes the same directory. */
enum nk_err lsm_open(struct lsm_engine *engine, const char *directory, struct lsm_db **out_db,
                     struct lsm_fault *out_fault);

/* Opens an empty database without accessing the disk. The directory must not exist, or must have
 * been emptied by lsm_open or lsm_remove. */
void lsm_open_new(struct lsm_engine *engine, const char *directory, struct lsm_db **out_db);

/* Closes the database, discarding unflushed records. No snapshot, background job or read may be in
 * progress. */
void lsm_close(struct lsm_db **db);

/* Reads the durable position of a closed database without modifying it. Returns NK_NOT_FOUND if the
 * directory has no manifest, or NK_CORRUPT, NK_BUSY or NK_IO. Blocks on disk I/O. */
enum nk_err lsm_read_position(struct lsm_engine *engine, const char *directory,
                              struct lsm_sequence *out_position);

/* Removes a closed database or a checkpoint, and succeeds if it does not exist. The removal is
 * atomic: after a crash, the next lsm_open or lsm_remove deletes any remaining files. After NK_IO,
 * the call must be retried before the directory is reused. Blocks on disk I/O, and may be called on
 * any thread. */
enum nk_err lsm_remove(struct lsm_engine *engine, const char *directory);

const struct lsm_fault *lsm_last_fault(const struct lsm_db *db);

/* Attaches a pointer to the database, so that the caller can find its own state for a database that
 * lsm_engine_pick returns. The pointer is initially NULL. */
void lsm_set_user(struct lsm_db *db, void *user);
void *lsm_user(const struct lsm_db *db);

/* ---- Writing ----
 *
 * Writes must follow the order of the caller's log. They never access the disk. */

#define LSM_STATE_BYTES_MAX ((size_t)256)

struct lsm_record {
    /* The key has 1 to NK_TREE_KEY_BYTES_MAX bytes. */
    struct nk_bytes key;
    struct nk_bytes value;
    struct lsm_sequence sequence;

    /* If the record repeats the value of an older record, the position at which that value was
     * first written. Otherwise, and for a tombstone, it is {0,0}. It does not affect the order of
     * records. */
    struct lsm_sequence origin;

    /* The log time at which the record expires (see lsm_commit), or 0 if it never expires. */
    uint64_t expire_at_ms;

    /* A tombstone must have an empty value. */
    bool tombstone;

    /* For a tombstone, the size of the record that it deletes, or 0 if that is unknown. It only
     * affects when space is reclaimed. */
    uint32_t shadowed_bytes;
};

/* Adds a record to the memtable. Log indexes must not decrease. If two records have the same key
 * and index, the one that was written later wins. */
void lsm_write(struct lsm_db *db, const struct lsm_record *record);

/* Deletes all records, with effect from the next commit, whose log index must be higher than that
 * of the last commit. Existing snapshots and checkpoints are not affected. The commit requests a
 * flush, which removes all tables atomically with the new position. */
void lsm_clear(struct lsm_db *db);

/* Reports that the next commit depends on a record in a table, which a replay of the log would
 * have to read again. The engine bounds the total size of these reads by flushing memtables. */
void lsm_count_replay_read(struct lsm_db *db);

/* Warms the memory that reads, writes and commits use (common/base/warm.h). */
void lsm_warm(const struct lsm_db *db, unsigned depth);

/* Warms the search path of keys[i] in the active memtable of dbs[i], for up to NK_WARM_GROUP_MAX
 * keys. */
void lsm_warm_keys(const struct lsm_db *const *dbs, const struct nk_bytes *keys, size_t count);

/* Declares that all records up to `applied` have been written. Must be called once for each log
 * entry, including entries that wrote no records.
 *
 * `state` is an opaque value of at most LSM_STATE_BYTES_MAX bytes, which is copied and persisted
 * atomically with the records. After a crash, lsm_applied returns a position together with exactly
 * the state that was committed with it.
 *
 * `time_ms` is the log time, a clock that is derived from the caller's log and must not decrease.
 * From this commit on, records with an expire_at_ms up to `time_ms` count as deleted. Compaction
 * drops them only after the commit is durable, because a replay from the durable position must find
 * the records that were live at that position. */
void lsm_commit(struct lsm_db *db, struct lsm_sequence applied, uint64_t time_ms,
                struct nk_bytes state);

/* Returns the position and state of the last commit or, after opening, of the last flush. A new
 * database has position {0,0} and an empty state. *out_state is valid until the next commit. */
void lsm_applied(const struct lsm_db *db, struct lsm_sequence *out_applied,
                 struct nk_bytes *out_state);

/* Returns the log time of the position that lsm_applied returns. */
uint64_t lsm_applied_time_ms(const struct lsm_db *db);

/* Returns the position up to which all records are persisted in tables. The caller may truncate its
 * log up to this position. */
struct lsm_sequence lsm_durable(const struct lsm_db *db);

/* Returns the earliest log time at which enough additional data will have expired to justify a
 * compaction, or UINT64_MAX if there is no such time. The result is at least several seconds after
 * lsm_applied_time_ms.
 *
 * Records do not expire unless log time advances. An idle caller should therefore compare the
 * result with its clock about once a second and, when the time is reached, append a log entry that
 * commits the new time. The engine then flushes and compacts automatically. The call takes a few
 * nanoseconds per table. */
uint64_t lsm_reclaim_time_ms(const struct lsm_db *db);

/* ---- Background work ----
 *
 * Flushes, compactions and file deletions run only inside lsm_work. The caller provides the worker
 * threads and follows this sequence:
 *
 *   1. On the event loop, lsm_engine_pick returns a database that needs a worker.
 *   2. On the worker, lsm_work runs one slice of one of that database's jobs.
 *   3. On the event loop, lsm_work_ended releases the worker and applies the results.
 *
 * A database can run one flush, one file deletion job and several compactions or subcompactions
 * concurrently, so it may be picked again while other workers are busy with it. Each call to
 * lsm_work runs the most urgent job that no other worker has claimed, starting with flushes.
 *
 * A job that is unfinished at the end of a slice retains its state, and its database is picked
 * again. At most max_background_jobs workers are busy and at most that many subcompactions are
 * open, each with a few MiB of buffers. */

/* Returns the database that most urgently needs a worker, or NULL. In order of priority, the work
 * consists of flushing a full memtable (or the largest one if the memory budget is exceeded),
 * deleting obsolete files, continuing a compaction, and starting the compaction with the highest
 * score. Any other work takes priority over the work of an idle disk (lsm_engine_set_idle).
 *
 * `now_us` is a monotonic time and must not decrease between calls. */
struct lsm_db *lsm_engine_pick(struct lsm_engine *engine, uint64_t now_us);

/* Returns a database like lsm_engine_pick, but only for a flush that is already pending. */
struct lsm_db *lsm_engine_pick_flush(struct lsm_engine *engine, uint64_t now_us);

/* Returns the time at which lsm_engine_pick should be called again even if nothing else happens, or
 * UINT64_MAX. This is necessary when the rate limit delays work, or when idle memtable memory
 * remains to be freed. */
uint64_t lsm_engine_next_us(const struct lsm_engine *engine);

/* Requests a flush of everything that has been written so far. If there is anything to flush,
 * lsm_engine_pick will return the database. */
void lsm_request_flush(struct lsm_db *db);

/* Returns whether a full memtable or a requested flush is not yet durable. */
bool lsm_flush_pending(const struct lsm_db *db);

/* Requests a manual compaction, which rewrites all current tables into the last level and
 * drops deleted and expired records. Automatic compactions take priority. */
void lsm_request_compaction(struct lsm_db *db);

/* Returns whether a manual compaction, or a compaction that scans have caused, is in progress. */
bool lsm_compaction_pending(const struct lsm_db *db);

/* Runs one slice of one job, which writes about `budget_bytes` or deletes a few files, and sets
 * *out_more if that job is unfinished. Returns NK_OK with *out_more cleared if no job is ready.
 *
 * Blocks on disk I/O. May be called on any thread, once at a time for each assigned worker. A
 * worker may call it repeatedly before lsm_work_ended, but a job that depends on the result of
 * another job cannot proceed until then.
 *
 * After an error, the database remains readable and retains its memtables, a failed compaction is
 * canceled, and background work is paused. NK_NO_SPACE and NK_BUSY (out of file descriptors or
 * kernel memory) are temporary, so call lsm_resume_work later. For NK_IO and NK_CORRUPT,
 * lsm_last_fault reports the file and offset. */
enum nk_err lsm_work(struct lsm_db *db, size_t budget_bytes, bool *out_more);

/* Releases a worker that lsm_engine_pick assigned, whether or not it called lsm_work. `now_us` uses
 * the same clock as lsm_engine_pick. */
void lsm_work_ended(struct lsm_db *db, uint64_t now_us);

/* Sets whether the caller's clients leave the disk idle. The engine then also reclaims dead records
 * that would otherwise cost too many writes, with one flush or compaction at a time. */
void lsm_engine_set_idle(struct lsm_engine *engine, bool is_idle);

/* Sets the part of the block cache's capacity that the caller uses for its own data. The cache
 * shrinks with its next insertions. It gives up at most half of its capacity, and the function
 * returns false if that is less than `bytes`. */
bool lsm_engine_lend_cache(struct lsm_engine *engine, size_t bytes);

/* Describes the disk, which is assumed to be unlimited before the first call.
 *
 * `free_bytes` limits the size and the number of new compactions. A compaction that runs out of
 * space would leave duplicate records in two levels, and thus even less space for the next attempt.
 *
 * `spare_bytes` is the amount by which the data may still grow. The smaller it is relative to the
 * data, the more the engine writes to reclaim deleted, expired and overwritten records. */
void lsm_engine_set_space(struct lsm_engine *engine, uint64_t free_bytes, uint64_t spare_bytes);

/* Returns whether the spare space is so small that dead records are reclaimed at a higher cost. */
bool lsm_engine_is_filling_up(const struct lsm_engine *engine);

/* Returns the number of bytes that compactions may currently write to reclaim one byte. */
uint64_t lsm_engine_reclaim_cost(const struct lsm_engine *engine);

/* Returns whether the flushes and compactions that the engine will run without further writes may
 * reclaim `bytes` bytes. The estimate errs on the high side, and falls as that work proceeds. The
 * call may visit every table. */
bool lsm_engine_can_reclaim(struct lsm_engine *engine, uint64_t bytes);

/* The disk usage of all databases. Once all memtables have been flushed and the running compactions
 * have finished, at most table_bytes + memtable_bytes + pinned_bytes are on disk. */
struct lsm_space {
    /* The size of the tables in the current versions, without the records that a running compaction
     * has installed but not yet removed from its inputs. */
    uint64_t table_bytes;

    /* The size of all table files, including unfinished and obsolete ones. */
    uint64_t file_bytes;

    /* The size of the obsolete tables that snapshots and checkpoints still use. */
    uint64_t pinned_bytes;

    /* The size of the memtables, which have yet to be flushed. */
    uint64_t memtable_bytes;
};
struct lsm_space lsm_engine_space(struct lsm_engine *engine);

/* Pauses background work. A paused database is picked only to delete obsolete files and to clean up
 * canceled compactions. An error from lsm_work also pauses the database. */
void lsm_pause_work(struct lsm_db *db);
void lsm_resume_work(struct lsm_db *db);
bool lsm_work_is_paused(const struct lsm_db *db);

/* Setting `held` cancels the running compactions of the database, and no further one starts until
 * it is cleared. Flushes continue, so the caller must not write much in the meantime. */
void lsm_hold_compactions(struct lsm_db *db, bool held);

/* ---- Backpressure ----
 *
 * All limits are advisory, because lsm_write always succeeds. A delay is in microseconds, and grows
 * gradually until the write rate matches the rate of background work. LSM_WRITE_WAIT_US_MAX means
 * that the caller should check again after that time. `now_us` is a monotonic time, but need not be
 * ordered with the times that are passed to lsm_engine_pick. */

#define LSM_WRITE_WAIT_US_MAX ((uint64_t)100000)

/* Returns how long a writer should wait because the memtables of all databases are approaching
 * write_buffer_total_bytes. The delay accounts for past writes and for `pending_bytes`, which the
 * caller is committed to writing. It remains at its maximum while the budget is exhausted. */
uint64_t lsm_engine_memory_wait_us(struct lsm_engine *engine, size_t pending_bytes,
                                   uint64_t now_us);

/* Returns how long a writer should wait because of the compaction debt of all databases. The delay
 * accounts only for the writes that were passed to lsm_engine_admit_write. */
uint64_t lsm_engine_debt_wait_us(struct lsm_engine *engine, uint64_t now_us);

/* Reports that the caller has accepted a write of `bytes` bytes, which it may apply later. */
void lsm_engine_admit_write(struct lsm_engine *engine, size_t bytes);

/* Returns whether level 0 has reached l0_stop_files, so that writes to the database should stop. */
bool lsm_level0_is_full(const struct lsm_db *db);

/* ---- Reading ---- */

/* The metadata of a record. See struct lsm_record for the fields. */
struct lsm_entry {
    struct lsm_sequence sequence;
    struct lsm_sequence origin;
    uint64_t expire_at_ms;
    bool tombstone;
};

/* Returns the position at which the value of a record was first written. */
static inline struct lsm_sequence lsm_entry_version(const struct lsm_entry *entry)
{
    return entry->origin.index != 0 ? entry->origin : entry->sequence;
}

enum lsm_reach {
    /* Use only memtables and cached blocks, and return NK_WOULD_BLOCK if the lookup needs the
     * disk. */
    LSM_MEMORY,
    /* Read from disk if necessary, blocking the calling thread. */
    LSM_DISK,
    /* For iterators only. Start reading the next missing block of each sorted run in the
     * background, and return NK_WOULD_BLOCK. The next attempt waits for those blocks. This may
     * block the calling thread. */
    LSM_PREFETCH,
};

/* Looks up the newest record of `key`, which may be a tombstone. Replaces the contents of
 * *out_value unless it is NULL.
 *
 * Returns NK_NOT_FOUND if the key has no record, NK_WOULD_BLOCK as described for LSM_MEMORY, or
 * NK_BUSY if the process is out of file descriptors or kernel memory. For NK_CORRUPT and NK_IO,
 * lsm_last_fault has the details. */
enum nk_err lsm_get(struct lsm_db *db, struct nk_bytes key, enum lsm_reach reach,
                    struct lsm_entry *out_entry, struct nk_buf *out_value);

/* Returns whether looking up `key` in the tables needs the disk or fails. If not, lsm_get needs no
 * disk read. This is cheaper than lsm_get, because the memtables are not searched. */
bool lsm_tables_need_read(struct lsm_db *db, struct nk_bytes key);

/* Looks up a key like lsm_get, but copies at most `value_bytes_max` bytes of its value. The limit
 * must not be 0. */
enum nk_err lsm_get_truncated(struct lsm_db *db, struct nk_bytes key, enum lsm_reach reach,
                              size_t value_bytes_max, struct lsm_entry *out_entry,
                              struct nk_buf *out_value);

/* A consistent view of the records that were committed when the snapshot was acquired. Snapshots
 * must be acquired and released on the event loop thread. */
struct lsm_snapshot;
struct lsm_snapshot *lsm_snapshot_acquire(struct lsm_db *db);
void lsm_snapshot_release(struct lsm_snapshot **snapshot);

/* Returns whether the snapshot contains a table that the database no longer needs. Only such a
 * snapshot occupies additional disk space. Must be called on the event loop thread. */
bool lsm_snapshot_pins_obsolete_tables(const struct lsm_snapshot *snapshot);

/* Returns the log index of the last commit that the snapshot includes. */
uint64_t lsm_snapshot_index(const struct lsm_snapshot *snapshot);

/* Returns whether two snapshots consist of the same memtables and tables. */
bool lsm_snapshots_share_storage(const struct lsm_snapshot *a, const struct lsm_snapshot *b);

/* Acquires a snapshot that shares the storage of `snapshot`, and includes the commits up to
 * `index`. The index must not precede or follow all snapshots that have had this storage. */
struct lsm_snapshot *lsm_snapshot_copy(const struct lsm_snapshot *snapshot, uint64_t index);

/* Prepares a snapshot for lsm_snapshot_release_memtables, by making the flush preserve the records
 * that the snapshot needs. Must be called before the next commit or background work, unless the
 * snapshot is a copy with the same index as one that is still retained. */
void lsm_snapshot_retain(struct lsm_snapshot *snapshot);

/* Replaces the flushed memtables of a retained snapshot with tables, so that it holds no memory
 * outside the write buffer. The snapshot must have no open iterator.
 *
 * Returns false if the snapshot still holds a memtable that the database has released, because the
 * disk was full or the records were cleared or replaced. */
bool lsm_snapshot_release_memtables(struct lsm_snapshot *snapshot);

/* A table that the database no longer needs, but that a snapshot contains. */
struct lsm_retained {
    /* Equal for the same table in different snapshots. */
    const void *identity;
    uint64_t bytes;
};

/* Calls `visit` for each such table of the snapshot. The set grows only in lsm_work_ended and
 * lsm_snapshot_release_memtables. Must be called on the event loop thread. */
void lsm_snapshot_list_retained(const struct lsm_snapshot *snapshot,
                                void (*visit)(void *visitor, const struct lsm_retained *object),
                                void *visitor);

/* Looks up a key in a snapshot, like lsm_get. May be called concurrently from any thread. */
enum nk_err lsm_snapshot_get(struct lsm_snapshot *snapshot, struct nk_bytes key,
                             enum lsm_reach reach, struct lsm_entry *out_entry,
                             struct nk_buf *out_value);

/* Verifies the parts of one table that are in memory, and evicts the corrupt blocks. The tables of
 * the snapshot are numbered from 0, and NK_NOT_FOUND is returned after the last one.
 *
 * May return NK_BUSY, or NK_CORRUPT or NK_IO with details in lsm_last_fault. Blocks on disk I/O,
 * and may be called on any thread. */
enum nk_err lsm_snapshot_check_memory(const struct lsm_snapshot *snapshot, size_t table);

/* A bidirectional iterator over the newest record of each key in a snapshot, including tombstones,
 * in bytewise key order. The iterator is positioned between two records. lsm_iter_next returns the
 * following record and moves past it, and lsm_iter_prev does the same for the preceding record.
 *
 * The iterator covers the range [start, limit), where an empty key means unbounded, and is
 * initially positioned before the first key. Errors are permanent. Its functions may block on disk
 * I/O and must be called by one thread at a time. */
struct lsm_iter;
void lsm_iter_open(struct lsm_snapshot *snapshot, struct nk_bytes start, struct nk_bytes limit,
                   struct lsm_iter **out_iter);
void lsm_iter_close(struct lsm_iter **iter);

/* Opens an iterator without an upper bound that reads its data blocks from the files, and does not
 * add them to the block cache. It can only move forward. */
void lsm_iter_open_uncached(struct lsm_snapshot *snapshot, struct nk_bytes start,
                            struct lsm_iter **out_iter);

/* Returns the next or previous record, or NK_NOT_FOUND at the end of the range. The key and value
 * are valid until the iterator moves. If `out_value` is NULL, a large value is not read from
 * disk. */
enum nk_err lsm_iter_next(struct lsm_iter *iter, struct nk_bytes *out_key,
                          struct lsm_entry *out_entry, struct nk_bytes *out_value);
enum nk_err lsm_iter_prev(struct lsm_iter *iter, struct nk_bytes *out_key,
                          struct lsm_entry *out_entry, struct nk_bytes *out_value);

/* Returns the value of the record that lsm_iter_next or lsm_iter_prev has just returned, and reads
 * it from disk if necessary. */
enum nk_err lsm_iter_value(struct lsm_iter *iter, struct nk_bytes *out_value);

/* Positions the iterator just before the first key at or after `key`, clamped to the bounds. */
void lsm_iter_seek(struct lsm_iter *iter, struct nk_bytes key);

/* Positions the iterator after the last key. */
void lsm_iter_seek_end(struct lsm_iter *iter);

/* Sets whether the iterator may read from disk, which it does by default. With LSM_MEMORY, it can
 * be used on the event loop thread.
 *
 * Unless the reach is LSM_DISK, a step may return NK_WOULD_BLOCK. This error is not permanent for
 * the first step after opening or seeking, if that step does not request the value. The caller may
 * then change the reach, and must repeat the step before it moves the iterator in any other way. */
void lsm_iter_set_reach(struct lsm_iter *iter, enum lsm_reach reach);

/* Declares that a later iterator will continue where this one stops. The block cache then retains
 * each data block that this iterator enters until such an iterator has passed it. */
void lsm_iter_retain_blocks(struct lsm_iter *iter);

/* Returns an estimate of the memory that the iterator holds, including its current data blocks. */
size_t lsm_iter_memory_bytes(const struct lsm_iter *iter);

/* Returns the number of records that the iterator has skipped because a newer memtable or table has
 * a record with the same key. */
uint64_t lsm_iter_shadowed_count(const struct lsm_iter *iter);

/* ---- Probes ---- */

struct lsm_range_probe {
    const struct lsm_db *db;

    /* The range must have an upper bound. */
    struct nk_key_range range;

    /* The result, which is false only if the database has no record of any kind in the range. */
    bool may_have_records;
};

/* Searches the memtables, filters and cached blocks of up to NK_WARM_GROUP_MAX databases at once,
 * which is several times faster than opening their iterators. Never accesses the disk. Returns the
 * number of memtables and sorted runs that were searched. */
size_t lsm_probe_ranges(struct lsm_range_probe *probes, size_t count);

/* Warms the memory that lsm_applied, lsm_narrow_range and lsm_probe_ranges use first
 * (common/base/warm.h). */
void lsm_warm_probe(const struct lsm_db *db, unsigned depth);

/* ---- Feedback from scans ----
 *
 * A caller that scans the same ranges repeatedly reports what it has found, so that deleted and
 * expired records do not slow down its later scans. A record is live unless it is a tombstone or
 * has expired at the log time of the snapshot. All ranges must have an upper bound. */

/* Removes the reported empty ranges from both ends of *range. Returns false if nothing remains. The
 * result also applies to a snapshot that is acquired now. The new bounds are valid until the next
 * write, report, or call of this function or lsm_work_ended. */
bool lsm_narrow_range(struct lsm_db *db, struct nk_key_range *range);

/* Reports that the snapshot has only dead records in `range`. */
void lsm_report_empty_range(const struct lsm_snapshot *snapshot, struct nk_key_range range);

/* Discards the reported empty ranges, which have no checksum that could be verified. */
void lsm_forget_empty_ranges(struct lsm_db *db);

/* Charges `count` skipped records to the memtable or table that holds the record which the iterator
 * has just returned. That record is either dead or shadows the skipped records. Only one
 * thread at a time may charge the iterators of a snapshot. */
void lsm_iter_charge_skipped(struct lsm_iter *iter, uint64_t count);

/* Reports the charges of the snapshot's iterators, if there are any. The engine flushes the
 * memtable, or compacts the table with the highest charges, once the charges justify the cost. */
void lsm_report_skipped_records(const struct lsm_snapshot *snapshot);

/* ---- Checkpoints ----
 *
 * A checkpoint pins the current tables of a database, so that they can be read as files while
 * compactions continue. Its manifest is generated in memory, so a checkpoint writes nothing and
 * does not block other operations. Begin and end a checkpoint on the event loop thread, and read it
 * on any thread. It contains the records that were durable when it began, so call lsm_request_flush
 * first to include everything. */

struct lsm_checkpoint;
struct lsm_checkpoint *lsm_checkpoint_begin(struct lsm_db *db);

/* Returns whether any record is only in a memtable, or the flush of lsm_clear is pending. */
bool lsm_has_unflushed_records(const struct lsm_db *db);

/* Begins a checkpoint at the position and state of the last commit. The database must not have
 * unflushed records, which is checked with an assertion. The commit itself need not be durable, so
 * no flush is required. */
struct lsm_checkpoint *lsm_checkpoint_begin_latest(struct lsm_db *db);

void lsm_checkpoint_end(struct lsm_checkpoint **checkpoint);

/* Returns the checkpoint's position and state. The state is valid until lsm_checkpoint_end. */
void lsm_checkpoint_applied(const struct lsm_checkpoint *checkpoint,
                            struct lsm_sequence *out_applied, struct nk_bytes *out_state);

/* Returns whether the checkpoint contains a table that the database no longer needs. Only such a
 * checkpoint occupies additional disk space. Must be called on the event loop thread. */
bool lsm_checkpoint_pins_obsolete_tables(const struct lsm_checkpoint *checkpoint);

/* Calls `visit` for each file of the checkpoint, starting with the manifest.
 * `digest` is a checksum of a table's contents, and 0 for the manifest. */
void lsm_checkpoint_list(const struct lsm_checkpoint *checkpoint,
                         void (*visit)(void *visitor, const char *file, uint64_t size,
                                       uint32_t digest),
                         void *visitor);

/* Reads up to `size_max` bytes at `offset` from a file of the checkpoint, and sets *out_size to the
 * size of the file. This is how a checkpoint is sent to another host.
 *
 * Returns NK_NOT_FOUND if there is no such file, or NK_BUSY or NK_IO. Blocks on disk I/O, and may
 * be called concurrently from any thread. */
enum nk_err lsm_checkpoint_read(const struct lsm_checkpoint *checkpoint, const char *file,
                                uint64_t offset, size_t size_max, struct nk_buf *out_data,
                                uint64_t *out_size);

/* Durably saves the checkpoint as a database in `directory`, by linking its tables. A table whose
 * file is missing is skipped. After an error or a crash, the call can be repeated with a checkpoint
 * of the same database. Blocks on disk I/O, and may be called on any thread. */
enum nk_err lsm_checkpoint_save(const struct lsm_checkpoint *checkpoint, const char *directory);

/* Verifies the checksums of the table named `file`, on disk and as in lsm_snapshot_check_memory.
 * Returns NK_OK if the checkpoint has no such table. May return NK_BUSY, or NK_CORRUPT or NK_IO
 * with details in lsm_last_fault. Blocks on disk I/O, and may be called on any thread. */
enum nk_err lsm_checkpoint_check(const struct lsm_checkpoint *checkpoint, const char *file);

/* Verifies one table per call, from the newest to the oldest, and sets *out_bytes to its size.
 * *number is a cursor that starts at 0 and is reset to 0 after the last table. It remains valid for
 * later checkpoints of the same database. */
enum nk_err lsm_checkpoint_check_next(const struct lsm_checkpoint *checkpoint, uint64_t *number,
                                      uint64_t *out_bytes);

/* ---- Copying checkpoints ----
 *
 * A copy receives the files of a checkpoint from another host, starting with the manifest and
 * followed by the tables that it lists. Each table is verified when it is complete. If a previous
 * copy, even of a different checkpoint, contains an identical table, that table is hard-linked
 * instead of transferred.
 *
 * The caller calls lsm_copy_file to determine which bytes are needed, and passes those bytes to
 * lsm_copy_add. Whenever lsm_copy_links returns true, it calls lsm_copy_link instead. lsm_copy_add
 * and lsm_copy_link block on disk I/O and may be called on any thread, one call at a time for each
 * copy. */

struct lsm_copy;

/* Creates a copy in `directory`, which must not exist yet. If `previous` is not NULL, the new copy
 * takes ownership of *previous, sets it to NULL, and removes its directory once it is no longer
 * needed. */
void lsm_copy_new(struct lsm_engine *engine, const char *directory, struct lsm_copy **previous,
                  struct lsm_copy **out_copy);

/* Opens a copy that an earlier process left in `directory`. The result can only be used as the
 * `previous` argument of lsm_copy_new, and its tables are verified before they are reused. Returns
 * NK_NOT_FOUND if the directory has no manifest, or NK_CORRUPT, NK_BUSY or NK_IO. Blocks on disk
 * I/O. */
enum nk_err lsm_copy_open(struct lsm_engine *engine, const char *directory,
                          struct lsm_copy **out_copy);

/* Frees the copy without deleting its files. */
void lsm_copy_free(struct lsm_copy **copy);

/* Deletes the files of the copy and of any previous copies that it still owns, ignoring errors.
 * Blocks on disk I/O. */
void lsm_copy_remove(struct lsm_copy *copy);

/* Returns the name of the next file to fetch and sets *out_offset to the first missing byte. The
 * name is valid until the next call. Returns NULL if the copy is complete and can be ingested, or
 * if lsm_copy_link must be called first. */
const char *lsm_copy_file(struct lsm_copy *copy, uint64_t *out_offset);

/* Returns the size of the table whose name lsm_copy_file has just returned, or 0 if that file is
 * the manifest. */
uint64_t lsm_copy_file_size(const struct lsm_copy *copy);

/* Returns the size of the tables that the copy lacks, or 0 until the manifest has been received and
 * the reusable tables have been linked. A partly received table counts in full. */
uint64_t lsm_copy_missing_bytes(const struct lsm_copy *copy);

/* Appends `data` to the file that lsm_copy_file returned, whose total size is `size`. Returns
 * NK_CORRUPT if the file is corrupt and must be fetched again from the beginning; lsm_copy_fault
 * has the details. After NK_NO_SPACE, NK_BUSY or NK_IO, nothing has been appended, and
 * lsm_copy_file returns the offset from which to continue. */
enum nk_err lsm_copy_add(struct lsm_copy *copy, uint64_t size, struct nk_bytes data);

/* Returns whether lsm_copy_link must be called. This is true after the manifest has been received,
 * until all reusable tables have been linked. */
bool lsm_copy_links(const struct lsm_copy *copy);

/* Returns whether the files of a previous copy have yet to be linked and removed. */
bool lsm_copy_has_previous(const struct lsm_copy *copy);

/* Links a batch of tables from the previous copies. May return NK_NO_SPACE, NK_BUSY or NK_IO. */
enum nk_err lsm_copy_link(struct lsm_copy *copy);

/* Returns the details of the copy's most recent error. */
const struct lsm_fault *lsm_copy_fault(struct lsm_copy *copy);

/* Starts a background job that atomically replaces the contents of the database with the checkpoint
 * in `directory`. The checkpoint must not be open, and its directory can be removed afterward. The
 * database must not have uncommitted records, and must not be written to until lsm_ingesting
 * returns false.
 *
 * lsm_work returns NK_CORRUPT if the checkpoint is missing or corrupt, and NK_CONFLICT if it is
 * older than the durable position. If the job fails before it has changed anything, the ingestion
 * is canceled and the durable data is unaffected. */
void lsm_ingest(struct lsm_db *db, const char *directory);
bool lsm_ingesting(const struct lsm_db *db);

/* Returns the size of the tables of the last ingestion that no compaction has replaced yet. The
 * call visits every table. */
uint64_t lsm_ingested_bytes(const struct lsm_db *db);

/* ---- Statistics ---- */

struct lsm_shape {
    /* The total size of the active and immutable memtables. */
    size_t memtable_bytes;
    size_t immutable_count;
    size_t table_count;
    uint64_t table_bytes;

    /* An estimate of the number of bytes that pending compactions must merge. */
    uint64_t debt_bytes;

    /* An estimate of the number of live keys, excluding ephemeral records. It is exact if the
     * database is fully compacted and no record has expired. */
    uint64_t key_count;

    /* The number of ephemeral records, including expired ones, and their approximate share of
     * `memtable_bytes` and `table_bytes`. */
    uint64_t ephemeral_count;
    uint64_t ephemeral_bytes;
    struct {
        size_t table_count;
        uint64_t bytes;
    } levels[LSM_LEVEL_COUNT];
};
void lsm_get_shape(const struct lsm_db *db, struct lsm_shape *out_shape);

/* Estimates the disk space of the records in `range`, which must have an upper bound. The result
 * includes the dead records of the tables, and the records that a flush of the memtables would
 * write. It is accurate to about one block for each table, and visits each record of the range that
 * is in a memtable. LevelDB's GetApproximateSizes uses the same method for its tables.
 *
 * Returns the errors of lsm_snapshot_get. Blocks on disk I/O, and may be called on any thread. */
enum nk_err lsm_snapshot_range_bytes(const struct lsm_snapshot *snapshot, struct nk_key_range range,
                                     uint64_t *out_bytes);
