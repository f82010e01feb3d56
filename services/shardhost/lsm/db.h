#pragma once

/* The engine and its databases, for the files that run on the loop thread: open.c, engine.c,
 * work.c, write.c, read.c, compactions.c, checkpoint.c, throttle.c, describe.c.  The jobs that
 * workers do (flush.c, compact.c, ingest.c) see only the version set and what is their own.
 *
 * The loop thread owns everything here, except: a job's state belongs to the worker that runs it;
 * `versions` says what is for any thread; `opened`, `database_count`, `flushing_bytes` and the
 * counters are atomic. */

#include "common/base/list.h"
#include "common/base/mpsc.h"
#include "services/shardhost/lsm/chunk.h"
#include "services/shardhost/lsm/compact.h"
#include "services/shardhost/lsm/flush.h"
#include "services/shardhost/lsm/ingest.h"
#include "services/shardhost/lsm/job.h"
#include "services/shardhost/lsm/snapshot.h"
#include "services/shardhost/lsm/throttle.h"

/* The rate limit: what compaction may write before it has to wait. */
struct lsm_rate {
    int64_t credit_bytes; /* negative: it waits */
    uint64_t refilled_us;
    uint64_t charged_bytes; /* of the counter of compacted bytes */
};

struct lsm_engine {
    struct lsm_io io;
    struct lsm_files files;
    _Atomic uint64_t durable_parent;
    struct lsm_options options;
    struct lsm_stats stats;
    struct lsm_chunk_pool chunks;
    struct nk_mpsc opened;         /* any thread pushes; the loop moves them to `databases` */
    _Atomic size_t database_count; /* opened and not closed */
    struct nk_list databases;
    struct nk_list changed;          /* those whose place in the lists below is out of date */
    size_t memtable_bytes;           /* active and immutable, of all databases */
    size_t immutable_bytes;          /* of these, the immutable ones */
    uint64_t freed_bytes;            /* of memtables that were flushed, ever */
    _Atomic uint64_t flushing_bytes; /* of memtables being flushed: written already; any thread */
    struct lsm_throttle throttle;    /* for memory */

    /* Databases by the jobs that a worker could do now, oldest first. */
    struct nk_list flushes; /* a flush can go on */
    struct nk_list cleans;  /* there are files to remove */
    struct nk_list ingests; /* an ingestion can go on */
    struct nk_list parts;   /* a part of a compaction can go on */
    struct nk_list due;     /* a new compaction can begin */
    size_t workers;         /* busy; at most options.max_background_jobs */
    size_t flushing;        /* flushes that workers have */
    bool flushed_last;      /* the last job that a worker got was a flush */
    size_t parts_open;      /* parts with buffers; at most options.max_background_jobs */
    uint64_t table_bytes;   /* of all databases */
    bool space_short;       /* see lsm_engine_set_space_short */
    uint64_t free_bytes;    /* see lsm_engine_set_free_bytes */
    uint64_t swept_us;      /* when memtables were last looked at for dead records */
    uint64_t sweep_count;
    uint64_t now_us; /* as last told */
    struct lsm_rate rate;
};

/* A memtable that takes no more records, with the position that it reaches. */
struct lsm_immutable {
    struct lsm_memtable *memtable; /* NULL: nothing was written, only the position moved */
    struct lsm_position position;
};

struct lsm_db {
    struct lsm_engine *engine;
    void *user;
    struct nk_mpsc_node opened_node;
    struct nk_list databases_node;
    struct nk_list changed_node;
    struct nk_list flushes_node;
    struct nk_list cleans_node;
    struct nk_list ingests_node;
    struct nk_list parts_node;
    struct nk_list due_node;

    struct lsm_version_set versions;

    /* Memory. */
    struct lsm_memtable *active;
    struct lsm_position position;    /* of the last commit */
    uint64_t index_written;          /* of the last record */
    struct lsm_immutable *immutable; /* oldest first */
    size_t immutable_count;
    size_t immutable_capacity;
    size_t memtable_bytes;                 /* active and immutable */
    struct lsm_superversion *superversion; /* of the memtables and the current version */
    size_t snapshot_count;
    bool flush_requested;       /* switch the memtable at the next commit */
    struct nk_list compactions; /* under way */
    size_t compaction_count;
    struct lsm_pick_request request; /* until it is fulfilled */
    uint64_t due_score;              /* of the next one; 0: none is due */
    uint64_t debt_bytes;             /* see lsm_debt_of */
    uint64_t table_bytes;            /* of all levels, as engine->table_bytes has them */
    struct lsm_throttle throttle;    /* for level 0 */
    uint64_t l0_left;                /* tables that compaction took out of level 0, ever */
    uint64_t flush_bytes_mean;       /* of the tables that flushes have made lately; 0: unknown */
    bool paused;                     /* from a fault on, or as the owner wishes */
    size_t workers;                  /* busy with this database */

    struct lsm_job jobs[LSM_JOB_COUNT];
    struct lsm_flush flush;    /* the flush job's */
    uint64_t flushing_bytes;   /* of it, as added to engine->flushing_bytes */
    struct lsm_ingest *ingest; /* NULL: none; its job's */
};

/* What the database needs from a worker may have changed: the next lsm_engine_pick looks again. */
static inline void lsm_db_changed(struct lsm_db *db)
{
    if (!nk_list_linked(&db->changed_node)) {
        nk_list_append(&db->engine->changed, &db->changed_node);
    }
}

/* ---- read.c ---- */

/* Rebuilds db->superversion after one of its parts was exchanged. */
void lsm_db_refresh_superversion(struct lsm_db *db);
void lsm_superversion_release(struct lsm_superversion **superversion);

/* ---- write.c ---- */

/* Makes the active memtable immutable, with the position of the last commit, and opens a new one;
 * does nothing if there is nothing to make durable.  Not between a record and its commit
 * (asserted). */
void lsm_db_switch_memtable(struct lsm_db *db);

/* True between a record and its commit. */
bool lsm_db_in_entry(const struct lsm_db *db);

/* Forgets all records in memory. */
void lsm_db_drop_memtables(struct lsm_db *db);

/* ---- compactions.c ---- */

/* Finds out which compaction is due, after the version or the running compactions have changed. */
void lsm_db_measure(struct lsm_db *db);

/* Whether a flush now would let a compaction free more than `freed_min` bytes, by the tombstones
 * and the time that it brings to the tables. */
bool lsm_db_flush_frees_space(const struct lsm_db *db, uint64_t freed_min);

/* Starts the compaction that is due; its parts wait for workers.  False: none is. */
bool lsm_db_start_compaction(struct lsm_db *db);

/* A part that a worker could go on with, or NULL; `may_merge`: also one that writes. */
struct lsm_job *lsm_db_waiting_part(struct lsm_db *db, bool may_merge);

/* The worker of a part has come back. */
void lsm_db_part_back(struct lsm_db *db, struct lsm_job *job, bool done);

/* Cancels all compactions but those that are being installed. */
void lsm_db_cancel_compactions(struct lsm_db *db);

/* Frees them, when the database is closed. */
void lsm_db_free_compactions(struct lsm_db *db);

/* The loop's part of an install (version_set.h). */
void lsm_db_finish_install(struct lsm_db *db, const struct lsm_position *position,
                           struct lsm_version **version);

/* ---- engine.c ---- */

/* Adds databases that were opened since to engine->databases. */
void lsm_engine_adopt_opened(struct lsm_engine *engine);

/* How much of a slice the rate limit leaves.  Any thread. */
size_t lsm_rate_slice(const struct lsm_engine *engine, size_t budget_bytes);
