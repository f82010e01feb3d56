/* Runs the background jobs of a database. A worker claims a job and runs one slice of it, and the
 * event loop applies the result after the worker returns. */

#include "services/shardhost/engine/lsm/db.h"

#include "common/base/assert.h"

/* The maximum number of obsolete tables that one slice deletes. */
#define PURGED_MAX 8

/* The number of cached files to close after NK_BUSY. This equals the number of file descriptors
 * that a job needs. */
#define CLOSED_MAX 4

/* ---- Any thread ---- */

/* Reports the progress of the flush to the engine. Progress decreases after a failure, which
 * unsigned wraparound handles correctly. */
static void report_flush(struct lsm_db *db)
{
    uint64_t written = db->flush.written_bytes;
    atomic_fetch_add_explicit(&db->engine->flushing_bytes, written - db->flushing_bytes,
                              memory_order_relaxed);
    db->flushing_bytes = written;
}

enum nk_err lsm_work(struct lsm_db *db, size_t budget_bytes, bool *out_more)
{
    struct lsm_job *job = lsm_job_claim(db->jobs);
    bool done = false;
    enum nk_err err = NK_OK;
    *out_more = false;
    if (job == NULL) {
        return NK_OK;
    }
    switch ((size_t)(job - db->jobs)) {
    case LSM_JOB_FLUSH:
        err = lsm_flush_step(&db->flush, &db->versions, &db->engine->options, budget_bytes, &done);
        report_flush(db);
        break;
    case LSM_JOB_PURGE:
        lsm_obsolete_remove(&db->versions.obsolete, PURGED_MAX, true);
        done = !lsm_obsolete_any(&db->versions.obsolete);
        break;
    case LSM_JOB_INGEST:
        /* Abandon any unfinished flush, because the ingestion discards its memtable. */
        lsm_flush_rewind(&db->flush);
        err = lsm_ingest_step(db->ingest, &db->versions, &done);
        break;
    default:
        err = lsm_subcompaction_step(job->sub, lsm_rate_slice(db->engine, budget_bytes), &done);
        break;
    }
    for (size_t i = 0; err == NK_BUSY && i < CLOSED_MAX; i++) {
        (void)lsm_files_close_one(&db->engine->files);
    }
    *out_more = err == NK_OK && !done;
    lsm_job_release(job, done || err != NK_OK, err);
    return err;
}

/* ---- Event loop thread ---- */

static void finish_flush(struct lsm_db *db);
static void end_ingest(struct lsm_db *db, enum nk_err err);

void lsm_work_ended(struct lsm_db *db, uint64_t now_us)
{
    struct lsm_engine *engine = db->engine;
    NK_ASSERT(db->workers > 0);
    lsm_engine_advance_clock(engine, now_us);
    db->workers--;
    engine->workers--;
    bool done = false;
    struct lsm_job *job = lsm_job_collect(db->jobs, &done);
    if (done && job->err != NK_OK) {
        lsm_pause_work(db);
    }
    if (job >= &db->jobs[LSM_JOB_SUBCOMPACTIONS]) {
        lsm_db_subcompaction_returned(db, job, done);
    } else {
        lsm_job_clear(job);
        engine->flushing -= job == &db->jobs[LSM_JOB_FLUSH];
        if (job == &db->jobs[LSM_JOB_FLUSH] && done && job->err == NK_OK) {
            finish_flush(db);
        } else if (job == &db->jobs[LSM_JOB_INGEST] && done) {
            end_ingest(db, job->err);
        }
    }
    lsm_db_changed(db);
}

void lsm_pause_work(struct lsm_db *db)
{
    db->paused = true;
    lsm_db_cancel_compactions(db);
    lsm_db_changed(db);
}

void lsm_resume_work(struct lsm_db *db)
{
    db->paused = false;
    lsm_db_changed(db);
}

bool lsm_work_is_paused(const struct lsm_db *db)
{
    return db->paused;
}

static void discard_current_tables(struct lsm_version_set *versions)
{
    for (size_t i = 0; i < LSM_LEVEL_COUNT; i++) {
        for (size_t t = 0; t < versions->current->levels[i].count; t++) {
            lsm_table_discard(versions->current->levels[i].tables[t], &versions->obsolete);
        }
    }
}

/* ---- Flushes ---- */

/* Releases the oldest immutable memtable after it has been flushed, and installs the new
 * version. */
static void finish_flush(struct lsm_db *db)
{
    struct lsm_immutable *oldest = &db->immutable[0];
    if (oldest->clears) {
        discard_current_tables(&db->versions);
    }
    if (oldest->memtable != NULL) {
        size_t bytes = lsm_memtable_bytes(oldest->memtable);
        db->memtable_bytes -= bytes;
        db->engine->memtable_bytes -= bytes;
        db->engine->immutable_bytes -= bytes;
        db->engine->freed_bytes += bytes;
    }
    lsm_flush_end(&db->flush, &db->versions, true);
    report_flush(db);
    lsm_memtable_release(&oldest->memtable);
    struct lsm_position position = oldest->position;
    db->immutable_count--;
    memmove(db->immutable, db->immutable + 1, db->immutable_count * sizeof *db->immutable);
    lsm_db_finish_install(db, &position, &db->flush.result);
    lsm_db_update_score(db);
    lsm_db_compact_skipped_table(db);
}

/* ---- Ingestion ---- */

void lsm_ingest(struct lsm_db *db, const char *directory)
{
    NK_ASSERT(db->ingest == NULL);
    NK_ASSERT(!lsm_db_has_uncommitted(db));
    lsm_ingest_new(directory, &db->ingest);
    lsm_db_cancel_compactions(db);
    lsm_db_changed(db);
}

bool lsm_ingesting(const struct lsm_db *db)
{
    return db->ingest != NULL;
}

uint64_t lsm_ingested_bytes(const struct lsm_db *db)
{
    uint64_t bytes = 0;
    for (size_t i = 0; i < LSM_LEVEL_COUNT; i++) {
        const struct lsm_level *level = &db->versions.current->levels[i];
        for (size_t t = 0; t < level->count; t++) {
            const struct lsm_table_meta *meta = lsm_table_meta(level->tables[t]);
            bytes += meta->number < db->ingested_number_limit ? meta->size_bytes : 0;
        }
    }
    return bytes;
}

/* Discards all previous contents of the database and installs the ingested version. */
static void finish_ingest(struct lsm_db *db)
{
    struct lsm_version_set *versions = &db->versions;
    struct lsm_position position = db->ingest->position;
    discard_current_tables(versions);

    /* A flush may have written a table that was never installed. */
    lsm_flush_end(&db->flush, versions, false);
    report_flush(db);
    lsm_db_drop_memtables(db);
    lsm_db_reset_scan_feedback(db);
    db->position = position;
    db->index_written = position.applied.index;
    db->batch_bytes = 0;
    db->ingested_number_limit = atomic_load_explicit(&versions->number_next, memory_order_relaxed);
    lsm_db_finish_install(db, &position, &db->ingest->result);
    lsm_ingest_free(&db->ingest);
    lsm_db_update_score(db);
}

static void end_ingest(struct lsm_db *db, enum nk_err err)
{
    if (err == NK_OK) {
        finish_ingest(db);
    } else if (!db->ingest->linked) {
        /* The database is unchanged, so cancel the ingestion. */
        lsm_ingest_discard(db->ingest, &db->versions);
        lsm_ingest_free(&db->ingest);
    }
}
