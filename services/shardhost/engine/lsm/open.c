/* Opening and closing a database. */

#include "services/shardhost/engine/lsm/db.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "services/shardhost/engine/lsm/directory.h"

static struct lsm_db *db_new(struct lsm_engine *engine, const char *directory)
{
    NK_ASSERT(strlen(directory) > 0);
    NK_ASSERT(strlen(directory) < LSM_DIRECTORY_BYTES_MAX);
    struct lsm_db *db = nk_alloc_zero(1, sizeof *db);
    db->engine = engine;
    nk_list_init(&db->databases_node);
    nk_list_init(&db->changed_node);
    nk_list_init(&db->flushes_node);
    nk_list_init(&db->purges_node);
    nk_list_init(&db->ingests_node);
    nk_list_init(&db->subcompactions_node);
    nk_list_init(&db->due_node);
    nk_list_init(&db->reclaimable_node);
    nk_list_init(&db->compactions);
    lsm_version_set_init(&db->versions, &engine->io, directory);
    lsm_engine_new_memtable(engine, &db->active);
    return db;
}

static void db_free(struct lsm_db **db_p)
{
    struct lsm_db *db = *db_p;
    lsm_superversion_release(&db->superversion);
    lsm_db_free_compactions(db);
    lsm_flush_deinit(&db->flush);
    lsm_ingest_free(&db->ingest);
    lsm_memtable_release(&db->active);
    for (size_t i = 0; i < db->immutable_count; i++) {
        lsm_memtable_release(&db->immutable[i].memtable);
    }
    nk_free(db->immutable);
    lsm_empty_ranges_clear(&db->empty_ranges);
    lsm_version_set_deinit(&db->versions);
    nk_free(db);
    *db_p = NULL;
}

/* Completes the opening of a database after its version set has been initialized. */
static void register_database(struct lsm_db *db)
{
    struct lsm_engine *engine = db->engine;
    db->position = db->versions.durable;
    db->index_written = db->position.applied.index;
    lsm_db_refresh_superversion(db);
    atomic_fetch_add_explicit(&engine->database_count, 1, memory_order_relaxed);
    (void)nk_mpsc_push(&engine->opened, &db->opened_node);
}

void lsm_open_new(struct lsm_engine *engine, const char *directory, struct lsm_db **out_db)
{
    struct lsm_db *db = db_new(engine, directory);
    lsm_version_set_init_empty(&db->versions);
    register_database(db);
    *out_db = db;
}

enum nk_err lsm_open(struct lsm_engine *engine, const char *directory, struct lsm_db **out_db,
                     struct lsm_fault *out_fault)
{
    struct lsm_db *db = db_new(engine, directory);
    enum nk_err err = lsm_version_set_recover(&db->versions);
    if (err == NK_OK) {
        register_database(db);
        *out_db = db;
    } else {
        if (out_fault != NULL) {
            *out_fault = *lsm_fault_get(db->versions.faults);
        }
        db_free(&db);
    }
    return err;
}

void lsm_close(struct lsm_db **db)
{
    if (*db == NULL) {
        return;
    }
    struct lsm_engine *engine = (*db)->engine;
    NK_ASSERT((*db)->snapshot_count == 0);
    NK_ASSERT((*db)->workers == 0);
    lsm_engine_adopt_opened(engine);
    nk_list_remove(&(*db)->databases_node);
    nk_list_remove(&(*db)->changed_node);
    nk_list_remove(&(*db)->flushes_node);
    nk_list_remove(&(*db)->purges_node);
    nk_list_remove(&(*db)->ingests_node);
    nk_list_remove(&(*db)->subcompactions_node);
    nk_list_remove(&(*db)->due_node);
    nk_list_remove(&(*db)->reclaimable_node);
    lsm_db_reset_replay_reads(*db);
    nk_gauge_add(&engine->stats.compaction_debt_bytes, -(int64_t)(*db)->debt_bytes);
    atomic_fetch_sub_explicit(&engine->flushing_bytes, (*db)->flushing_bytes, memory_order_relaxed);
    engine->debt_bytes -= (*db)->payable_debt_bytes;
    engine->table_bytes -= (*db)->table_bytes;
    engine->memtable_bytes -= (*db)->memtable_bytes;
    engine->immutable_bytes -= (*db)->memtable_bytes - lsm_memtable_bytes((*db)->active);
    db_free(db);
    atomic_fetch_sub_explicit(&engine->database_count, 1, memory_order_release);
}

enum nk_err lsm_remove(struct lsm_engine *engine, const char *directory)
{
    return lsm_directory_remove(engine->io.fs, directory);
}

const struct lsm_fault *lsm_last_fault(const struct lsm_db *db)
{
    return lsm_fault_get(db->versions.faults);
}

void lsm_set_user(struct lsm_db *db, void *user)
{
    db->user = user;
}

void *lsm_user(const struct lsm_db *db)
{
    return db->user;
}
