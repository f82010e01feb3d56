#pragma once

/* The internal state of the engine and its databases, for code that runs on the event loop thread.
 * The background jobs (flush.c, compact.c and ingest.c) see only the version set and their own
 * state.
 *
 * The event loop thread owns all fields, with three exceptions. The state of a running job belongs
 * to its worker, `versions` documents its own rules, and `opened`, `database_count`,
 * `memtable_seed`, `flushing_bytes` and the statistics are atomic. */

#include "common/base/list.h"
#include "common/base/mpsc.h"
#include "services/shardhost/engine/lsm/chunk.h"
#include "services/shardhost/engine/lsm/compact.h"
#include "services/shardhost/engine/lsm/empty_ranges.h"
#include "services/shardhost/engine/lsm/flush.h"
#include "services/shardhost/engine/lsm/ingest.h"
#include "services/shardhost/engine/lsm/job.h"
#include "services/shardhost/engine/lsm/reclaim.h"
#include "services/shardhost/engine/lsm/snapshot.h"
#include "services/shardhost/engine/lsm/throttle.h"

/* The number of level-0 tables that triggers a compaction, unless l0_slowdown_files is lower. */
#define LSM_L0_TRIGGER 4

/* A token bucket that limits the write rate of compactions. */
struct lsm_rate {
    /* Compactions wait while the credit is negative. */
    int64_t credit_bytes;
    uint64_t refilled_us;

    /* The value of stats.compacted_bytes when the bucket was last charged. */
    uint64_t charged_bytes;
};

struct lsm_engine {
    struct lsm_io io;
    struct lsm_files files;
    _Atomic uint64_t durable_parent;
    struct lsm_options options;
    struct lsm_stats stats;
    struct lsm_chunk_pool chunks;

    /* The seed of the next memtable. */
    _Atomic uint64_t memtable_seed;

    /* Newly opened databases. Any thread may push, and the event loop moves them to `databases`. */
    struct nk_mpsc opened;
    _Atomic size_t database_count;
    struct nk_list databases;

    /* The number of databases that have ever been added to `databases`. */
    uint32_t adopted_count;

    /* Databases whose membership in the work queues below must be reevaluated. */
    struct nk_list changed;

    /* The total size of all memtables, and the portion that is immutable. */
    size_t memtable_bytes;
    size_t immutable_bytes;

    /* The cumulative size of all flushed memtables. */
    uint64_t freed_bytes;

    /* The number of bytes that running flushes have already written. Updated by workers. */
    _Atomic uint64_t flushing_bytes;

    /* Slows down writers when memtables approach the memory budget. */
    struct lsm_throttle memory_throttle;

    /* The compaction debt of the databases that are allowed to compact. */
    uint64_t debt_bytes;

    /* The cumulative input size of all compactions, and the cumulative time during which a
     * compaction was due or running. */
    uint64_t merged_bytes;
    uint64_t merging_us;

    /* Slows down writers in proportion to `debt_bytes`. */
    struct lsm_throttle debt_throttle;

    /* FIFO queues of the databases that have a runnable flush, obsolete files to delete, a runnable
     * ingestion, a runnable subcompaction, or a new compaction to start. */
    struct nk_list flushes;
    struct nk_list purges;
    struct nk_list ingests;
    struct nk_list subcompactions;
    struct nk_list due;

    /* The databases that have yet to be checked for space that an idle disk can reclaim. */
    struct nk_list reclaimable;

    /* The number of busy workers, at most options.max_background_jobs. */
    size_t workers;

    /* The number of workers that are assigned to flushes. */
    size_t flushing;

    /* Whether the most recently scheduled job was a flush. */
    bool flushed_last;

    /* The number of subcompactions that hold buffers, at most options.max_background_jobs. */
    size_t subcompactions_open;

    /* The total size of the current tables of all databases. */
    uint64_t table_bytes;

    /* The free space that the running compactions may occupy. */
    uint64_t compacting_bytes;

    /* See lsm_engine_set_idle and lsm_engine_set_space. */
    bool idle;
    uint64_t free_bytes;

    /* The number of bytes that a compaction may write for each byte that it reclaims, unless the
     * disk is idle. */
    uint64_t reclaim_cost;

    /* The time at which the memtables were last checked for reclaimable space. */
    uint64_t swept_us;
    uint64_t sweep_count;

    /* The most recent time passed in by the caller. */
    uint64_t now_us;
    struct lsm_rate rate;
};

/* An immutable memtable and the log position up to which it contains records. */
struct lsm_immutable {
    /* NULL if the position advanced without any writes. */
    struct lsm_memtable *memtable;
    struct lsm_position position;

    /* Set if the database was cleared at `position`. This memtable, all older memtables and all
     * tables are then invisible to reads. */
    bool clears;
};

/* A table in which scans have skipped enough dead records to justify its compaction. */
struct lsm_skipped {
    uint64_t table_number;

    /* The log index that must be durable before the table is compacted, or 0 if no compaction is
     * waiting for a flush. */
    uint64_t flush_index;
};

struct lsm_db {
    struct lsm_engine *engine;
    void *user;
    struct nk_mpsc_node opened_node;
    struct nk_list databases_node;
    struct nk_list changed_node;
    struct nk_list flushes_node;
    struct nk_list purges_node;
    struct nk_list ingests_node;
    struct nk_list subcompactions_node;
    struct nk_list due_node;
    struct nk_list reclaimable_node;

    struct lsm_version_set versions;

    struct lsm_memtable *active;

    /* The position of the last commit. */
    struct lsm_position position;

    /* The log index of the last record that was written. */
    uint64_t index_written;
    struct lsm_empty_ranges empty_ranges;

    /* The memtables that are waiting to be flushed, oldest first. */
    struct lsm_immutable *immutable;
    size_t immutable_count;
    size_t immutable_capacity;

    /* The total size of the active and immutable memtables. */
    size_t memtable_bytes;
    struct lsm_superversion *superversion;
    size_t snapshot_count;

    /* Storage for one snapshot, which is in use while it has a superversion. It saves an allocation
     * per shard when a scan takes snapshots of hundreds of shards on the event loop thread. */
    struct lsm_snapshot spare_snapshot;

    /* Set if the memtable must be switched at the next commit. */
    bool flush_requested;

    /* Set between lsm_clear and the next commit. */
    bool clear_requested;

    /* The running compactions. */
    struct nk_list compactions;
    size_t compaction_count;

    /* See lsm_pick_input.stagger. */
    uint32_t stagger;

    /* The pending compaction that an operator or the scans have requested, if any. */
    struct lsm_pick_request request;
    struct lsm_skipped skipped;

    /* The score of the next compaction and the free space that it needs, or 0 if none is due. */
    uint64_t due_score;
    uint64_t due_bytes;

    /* The mean size of the records in the tables. */
    uint64_t record_bytes_mean;

    /* This database's contribution to stats.replay_read_bytes. */
    uint64_t replay_read_bytes;

    /* Whether the idle disk has caused a flush since the database joined engine->reclaimable. */
    bool flushed_to_reclaim;

    /* The result of lsm_pick_debt, and this database's contribution to engine->debt_bytes. */
    uint64_t debt_bytes;
    uint64_t payable_debt_bytes;

    /* This database's contribution to engine->table_bytes. */
    uint64_t table_bytes;

    /* The size of l0_trigger flushes when level 0 was last full, or 0 if it is unknown. */
    uint64_t batch_bytes;

    /* Set after a background error or by lsm_pause_work. */
    bool paused;

    /* See lsm_hold_compactions. */
    bool compactions_held;

    /* The number of workers that are assigned to this database. */
    size_t workers;

    struct lsm_job jobs[LSM_JOB_COUNT];
    struct lsm_flush flush;

    /* This database's contribution to engine->flushing_bytes. */
    uint64_t flushing_bytes;

    /* The state of the ingestion job, or NULL if no ingestion is in progress. */
    struct lsm_ingest *ingest;

    /* The current tables with lower numbers stem from the last ingestion. */
    uint64_t ingested_number_limit;
};

/* Notes that the pending work of the database may have changed, so that the next call to
 * lsm_engine_pick reevaluates it. */
static inline void lsm_db_changed(struct lsm_db *db)
{
    if (!nk_list_linked(&db->changed_node)) {
        nk_list_append(&db->engine->changed, &db->changed_node);
    }
}

/* Returns whether the tables still contain the records that lsm_clear has deleted. */
static inline bool lsm_db_is_clearing(const struct lsm_db *db)
{
    for (size_t i = 0; i < db->immutable_count; i++) {
        if (db->immutable[i].clears) {
            return true;
        }
    }
    return false;
}

/* Creates an empty memtable with a seed of its own. Thread-safe. */
static inline void lsm_engine_new_memtable(struct lsm_engine *engine,
                                           struct lsm_memtable **out_memtable)
{
    uint64_t seed = atomic_fetch_add_explicit(&engine->memtable_seed, 1, memory_order_relaxed);
    lsm_memtable_new(&engine->chunks, seed, out_memtable);
}

/* ---- read.c ---- */

/* Rebuilds db->superversion after the memtables or the current version have changed. */
void lsm_db_refresh_superversion(struct lsm_db *db);
void lsm_superversion_release(struct lsm_superversion **superversion);

/* ---- write.c ---- */

/* Makes the active memtable immutable at the position of the last commit, and creates a new one.
 * Does nothing if the position has not advanced since the last switch. The database must not have
 * uncommitted records. */
void lsm_db_switch_memtable(struct lsm_db *db);

/* Returns whether records have been written since the last commit. */
bool lsm_db_has_uncommitted(const struct lsm_db *db);

/* Removes the database's contribution from stats.replay_read_bytes. */
void lsm_db_reset_replay_reads(struct lsm_db *db);

/* Discards all memtables and their records. */
void lsm_db_drop_memtables(struct lsm_db *db);

/* ---- compactions.c ---- */

/* Recomputes the compaction score after the version or the set of running compactions has
 * changed. */
void lsm_db_update_score(struct lsm_db *db);

/* Requests a compaction of one table, or of all tables if `table_number` is 0. Replaces any pending
 * request. */
void lsm_db_request_compaction(struct lsm_db *db, uint64_t table_number);

/* Returns whether so little space remains that dead records must be reclaimed within seconds. */
static inline bool lsm_engine_space_is_short(const struct lsm_engine *engine)
{
    return engine->reclaim_cost == LSM_RECLAIM_COST_MAX_SHORT;
}

/* Estimates the space that compactions would reclaim if the active memtable were flushed now, which
 * adds its records and advances the durable log time. Counts only the compactions that reclaim more
 * than `freed_min` bytes, and write at most `cost_max` bytes for each. */
uint64_t lsm_db_reclaimable_bytes(const struct lsm_db *db, uint64_t freed_min, uint64_t cost_max);

/* Returns whether the running compactions leave enough disk space for the one that is due. */
bool lsm_db_next_compaction_fits(const struct lsm_db *db);

/* Starts the next compaction, leaving its subcompactions waiting for workers. To reclaim space, it
 * may write `cost_max` bytes per byte. Returns false if no compaction is needed. */
bool lsm_db_start_compaction(struct lsm_db *db, uint64_t cost_max);

/* Returns the job of a runnable subcompaction, or NULL. Subcompactions that would merge records are
 * considered only if `may_merge` is set. */
struct lsm_job *lsm_db_runnable_subcompaction(struct lsm_db *db, bool may_merge);

/* Handles the result of a subcompaction job after its worker has returned. */
void lsm_db_subcompaction_returned(struct lsm_db *db, struct lsm_job *job, bool done);

/* Cancels all compactions except those that are being installed. */
void lsm_db_cancel_compactions(struct lsm_db *db);

/* Frees all compactions when the database is closed. */
void lsm_db_free_compactions(struct lsm_db *db);

/* Completes an install on the event loop thread (see version_set.h). */
void lsm_db_finish_install(struct lsm_db *db, const struct lsm_position *position,
                           struct lsm_version **version);

/* ---- scan_feedback.c ---- */

/* Requests the compaction of db->skipped if the flush that it was waiting for has finished. */
void lsm_db_compact_skipped_table(struct lsm_db *db);

/* Discards the reports of all scans, because the contents of the database have been replaced. */
void lsm_db_reset_scan_feedback(struct lsm_db *db);

/* ---- throttle.c ---- */

/* Sets engine->now_us, and updates the measured rate of compactions. */
void lsm_engine_advance_clock(struct lsm_engine *engine, uint64_t now_us);

/* ---- engine.c ---- */

/* Moves newly opened databases to engine->databases. */
void lsm_engine_adopt_opened(struct lsm_engine *engine);

/* Limits `budget_bytes` to the number of bytes that the rate limit allows a job to write at a time,
 * and returns the result. Thread-safe. */
size_t lsm_rate_slice(const struct lsm_engine *engine, size_t budget_bytes);
