/* Schedules the compactions of a database and applies their results. Runs on the event loop
 * thread. */

#include "services/shardhost/engine/lsm/db.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"

/* The upper-level inputs of a compaction are limited to 1/FREE_SHARE of the free disk space.
 * Concurrent compactions may use twice as much, so that a long one does not block all others. */
#define FREE_SHARE           4

/* Each subcompaction requires this many times table_bytes of free disk space. */
#define SUBCOMPACTION_TABLES 16

/* The minimum interval between the current log time and the result of lsm_reclaim_time_ms. The
 * shorter interval applies when disk space is low. */
#define TIME_STEP_MS         ((uint64_t)60 * 1000)
#define TIME_STEP_SHORT_MS   ((uint64_t)5 * 1000)

/* ---- Picking ---- */

bool lsm_engine_is_filling_up(const struct lsm_engine *engine)
{
    return engine->reclaim_cost > LSM_RECLAIM_COST_MAX;
}

static struct lsm_pick_settings settings_of(const struct lsm_engine *engine)
{
    const struct lsm_options *options = &engine->options;
    struct lsm_pick_settings settings = {
        .fanout = options->fanout,
        .level_count = options->level_count,
        .l0_trigger = (uint32_t)nk_min_u64(LSM_L0_TRIGGER, options->l0_slowdown_files),
        .l0_slowdown = options->l0_slowdown_files,
        .table_bytes = options->table_bytes,
    };
    return settings;
}

/* Describes the database for the compaction picker. `metas` and `spans` are arrays that the caller
 * provides as storage. If `newest` is not NULL, it is included as an additional level-0 table. */
static void build_pick_input(const struct lsm_db *db, const struct lsm_table_meta *newest,
                             const struct lsm_table_meta **metas, struct lsm_pick_span *spans,
                             struct lsm_pick_input *input)
{
    memset(input, 0, sizeof *input);
    for (size_t i = 0; i < LSM_LEVEL_COUNT; i++) {
        const struct lsm_level *level = &db->versions.current->levels[i];
        input->levels[i].tables = metas;
        input->levels[i].count = level->count;
        if (i == 0 && newest != NULL) {
            *metas++ = newest;
            input->levels[i].count++;
        }
        for (size_t t = 0; t < level->count; t++) {
            *metas++ = lsm_table_meta(level->tables[t]);
        }
    }
    input->running = spans;
    NK_LIST_FOR_EACH (const struct lsm_compaction, compaction, &db->compactions, node) {
        const struct lsm_pick *pick = &compaction->pick;
        spans[input->running_count++] = (struct lsm_pick_span){
            .from = pick->from,
            .to = pick->to,
            .smallest = pick->smallest,
            .largest = pick->largest,
        };
    }
    input->batch_bytes = db->batch_bytes;
    input->time_ms = lsm_compaction_time_ms(&db->engine->options, &db->versions.durable);
    input->subcompactions_max = 1;
    input->request = db->request;
    input->stagger = db->stagger;
    input->upper_max = db->engine->free_bytes / FREE_SHARE + 1;
    input->overwrites = lsm_engine_is_filling_up(db->engine);
}

static size_t count_idle_subcompaction_jobs(const struct lsm_db *db)
{
    size_t count = 0;
    for (size_t i = LSM_JOB_SUBCOMPACTIONS; i < LSM_JOB_COUNT; i++) {
        count += lsm_job_state(&db->jobs[i]) == LSM_JOB_IDLE;
    }
    return count;
}

/* Picks the next compaction and updates the size statistics. Returns false if no compaction is
 * needed. */
static bool pick_and_update_stats(struct lsm_db *db, uint64_t cost_max, struct lsm_pick *out_pick)
{
    struct lsm_pick_settings settings = settings_of(db->engine);
    size_t table_count = lsm_version_table_count(db->versions.current);
    const struct lsm_table_meta **metas =
        nk_alloc((table_count + 1) * sizeof(struct lsm_table_meta *));
    struct lsm_pick_span spans[LSM_JOB_COUNT];
    struct lsm_pick_input input;
    NK_ASSERT(db->compaction_count <= LSM_JOB_COUNT);
    build_pick_input(db, NULL, metas, spans, &input);
    uint64_t batch_bytes = lsm_pick_batch_bytes(&settings, &input);
    if (batch_bytes > 0) {
        db->batch_bytes = input.batch_bytes = batch_bytes;
    }
    input.cost_max = cost_max;
    size_t subcompactions_free =
        db->engine->options.max_background_jobs - db->engine->subcompactions_open;
    uint64_t fit = db->engine->free_bytes / (SUBCOMPACTION_TABLES * settings.table_bytes);
    subcompactions_free = (size_t)nk_min_u64(subcompactions_free, fit);
    input.subcompactions_max =
        nk_max_size(nk_min_size(subcompactions_free, count_idle_subcompaction_jobs(db)), 1);
    lsm_pick_next(&settings, &input, out_pick);
    if (!lsm_pick_request_pending(&settings, &input)) {
        db->request = (struct lsm_pick_request){0};
    }
    uint64_t debt = lsm_pick_debt(&settings, &input);
    nk_gauge_add(&db->engine->stats.compaction_debt_bytes, (int64_t)debt - (int64_t)db->debt_bytes);
    db->debt_bytes = debt;
    uint64_t table_bytes = 0;
    uint64_t record_count = 0;
    for (size_t i = 0; i < table_count; i++) {
        table_bytes += metas[i]->size_bytes;
        record_count += metas[i]->record_count;
    }
    db->record_bytes_mean = table_bytes / nk_max_u64(record_count, 1);
    NK_LIST_FOR_EACH (const struct lsm_compaction, compaction, &db->compactions, node) {
        table_bytes -= nk_min_u64(lsm_compaction_duplicate_bytes(compaction), table_bytes);
    }

    /* Unsigned wraparound makes this correct when the size decreases. */
    db->engine->table_bytes += table_bytes - db->table_bytes;
    db->table_bytes = table_bytes;
    nk_free(metas);
    return out_pick->kind != LSM_PICK_NONE;
}

/* Returns the free space that a compaction occupies until it finishes. Its lower-level inputs are
 * replaced incrementally. */
static uint64_t working_bytes(const struct lsm_engine *engine, const struct lsm_pick *pick)
{
    uint64_t step_bytes =
        (pick->split_count + 1) * SUBCOMPACTION_TABLES * engine->options.table_bytes;
    return pick->kind == LSM_PICK_MERGE ? nk_min_u64(pick->upper_bytes + step_bytes, pick->bytes)
                                        : 0;
}

void lsm_db_update_score(struct lsm_db *db)
{
    struct lsm_pick pick;
    db->due_score = pick_and_update_stats(db, db->engine->reclaim_cost, &pick) ? pick.score : 0;
    db->due_bytes = working_bytes(db->engine, &pick);
    lsm_db_changed(db);
}

void lsm_db_request_compaction(struct lsm_db *db, uint64_t table_number)
{
    db->request = (struct lsm_pick_request){
        .index = db->versions.durable.applied.index,
        .number_next = atomic_load_explicit(&db->versions.number_next, memory_order_relaxed),
        .table_number = table_number,
    };
    lsm_db_update_score(db);
}

void lsm_request_compaction(struct lsm_db *db)
{
    lsm_db_request_compaction(db, 0);
}

bool lsm_compaction_pending(const struct lsm_db *db)
{
    return db->request.index > 0;
}

void lsm_hold_compactions(struct lsm_db *db, bool held)
{
    if (db->compactions_held != held) {
        db->compactions_held = held;
        if (held) {
            lsm_db_cancel_compactions(db);
        }
        lsm_db_changed(db);
    }
}

void lsm_db_finish_install(struct lsm_db *db, const struct lsm_position *position,
                           struct lsm_version **version)
{
    lsm_install_finish(&db->versions, position, version);
    lsm_db_refresh_superversion(db);
}

/* Returns the metadata that the active memtable would have as a table. The memtable must not be
 * empty. */
static struct lsm_table_meta active_as_table(const struct lsm_db *db)
{
    const struct lsm_memtable_totals *totals = lsm_memtable_totals(db->active);
    struct lsm_memtable_cursor first;
    struct lsm_memtable_cursor last;
    lsm_memtable_cursor_open(&first, db->active, nk_bytes_of("", 0), UINT64_MAX);
    lsm_memtable_cursor_open_back(&last, db->active, NULL, false, UINT64_MAX);
    return (struct lsm_table_meta){
        .size_bytes = totals->record_bytes,
        .record_count = lsm_memtable_count(db->active),
        .tombstone_count = totals->tombstone_count,
        .shadowed_bytes = totals->shadowed_bytes,
        .expire_count = totals->expire_count,
        .expire_min_ms = totals->expire_min_ms,
        .expire_max_ms = totals->expire_max_ms,
        .ephemeral = totals->ephemeral,
        .smallest = lsm_memtable_cursor_key(&first),
        .largest = lsm_memtable_cursor_key(&last),
    };
}

uint64_t lsm_db_reclaimable_bytes(const struct lsm_db *db, uint64_t freed_min, uint64_t cost_max)
{
    struct lsm_pick_settings settings = settings_of(db->engine);
    const struct lsm_table_meta **metas = nk_alloc(
        (lsm_version_table_count(db->versions.current) + 1) * sizeof(struct lsm_table_meta *));
    struct lsm_pick_span spans[LSM_JOB_COUNT];
    struct lsm_pick_input input;
    struct lsm_table_meta active;
    bool has_records = lsm_memtable_count(db->active) > 0;
    if (has_records) {
        active = active_as_table(db);
    }
    build_pick_input(db, has_records ? &active : NULL, metas, spans, &input);
    input.time_ms = lsm_compaction_time_ms(&db->engine->options, &db->position);
    input.freed_min = freed_min;
    input.cost_max = cost_max;
    uint64_t bytes = lsm_pick_reclaimable_bytes(&settings, &input);
    nk_free(metas);
    return bytes;
}

/* Returns the next log time at which a compaction of the table becomes worthwhile, either for an
 * idle disk or in the engine's current state. */
static uint64_t table_reclaim_time_ms(const struct lsm_db *db, const struct lsm_table_meta *meta)
{
    uint64_t now_ms = db->position.time_ms;
    return nk_min_u64(lsm_reclaim_table_time_ms(meta, db->engine->reclaim_cost, now_ms),
                      lsm_reclaim_table_time_ms(meta, LSM_RECLAIM_COST_MAX_IDLE, now_ms));
}

uint64_t lsm_reclaim_time_ms(const struct lsm_db *db)
{
    uint64_t now_ms = db->position.time_ms;
    bool space_short = lsm_engine_space_is_short(db->engine);
    const struct lsm_memtable_totals *totals = lsm_memtable_totals(db->active);
    struct lsm_table_meta active = {
        .record_count = lsm_memtable_count(db->active),
        .expire_count = totals->expire_count,
        .expire_min_ms = totals->expire_min_ms,
        .expire_max_ms = totals->expire_max_ms,
        .ephemeral = totals->ephemeral,
    };
    uint64_t earliest_ms = table_reclaim_time_ms(db, &active);
    for (size_t i = 0; i < LSM_LEVEL_COUNT; i++) {
        const struct lsm_level *level = &db->versions.current->levels[i];
        for (size_t t = 0; t < level->count; t++) {
            const struct lsm_table_meta *meta = lsm_table_meta(level->tables[t]);
            earliest_ms = nk_min_u64(earliest_ms, table_reclaim_time_ms(db, meta));
        }
    }
    if (earliest_ms == UINT64_MAX) {
        return UINT64_MAX;
    }
    return nk_max_u64(earliest_ms, now_ms + (space_short ? TIME_STEP_SHORT_MS : TIME_STEP_MS));
}

/* ---- Starting and finishing ---- */

bool lsm_db_next_compaction_fits(const struct lsm_db *db)
{
    const struct lsm_engine *engine = db->engine;
    return engine->compacting_bytes == 0 ||
           engine->compacting_bytes + db->due_bytes <= engine->free_bytes / FREE_SHARE * 2;
}

bool lsm_db_start_compaction(struct lsm_db *db, uint64_t cost_max)
{
    struct lsm_pick pick;
    if (lsm_job_idle_subcompaction(db->jobs) == NULL ||
        !pick_and_update_stats(db, cost_max, &pick)) {
        lsm_db_update_score(db);
        return false;
    }
    struct lsm_compaction *compaction = NULL;
    lsm_compaction_new(&db->versions, &db->engine->options, &pick, db->engine->now_us, &compaction);

    /* A step that does not fit would fail again in every attempt, and never free any space. */
    compaction->step_bytes =
        nk_min_u64(compaction->step_bytes, db->engine->free_bytes / FREE_SHARE + 1);
    nk_list_append(&db->compactions, &compaction->node);
    db->compaction_count++;
    db->engine->compacting_bytes += working_bytes(db->engine, &pick);
    for (size_t i = 0; i < compaction->subcompaction_count; i++) {
        struct lsm_subcompaction *sub = &compaction->subcompactions[i];
        sub->job = lsm_job_idle_subcompaction(db->jobs);
        NK_ASSERT(sub->job != NULL);
        sub->job->sub = sub;
        lsm_job_wait(sub->job);
        sub->counted = true;
        db->engine->subcompactions_open++;
    }
    lsm_db_update_score(db);
    return true;
}

/* Reports that the compaction has merged `permille` thousandths of its input. */
static void report_progress(struct lsm_db *db, struct lsm_compaction *compaction, uint64_t permille)
{
    uint64_t bytes = compaction->pick.bytes * nk_min_u64(permille, 1000) / 1000;
    db->engine->merged_bytes += bytes - compaction->merged_bytes;
    compaction->merged_bytes = bytes;
}

/* Applies the result of a compaction after all of its subcompactions have finished. */
static void finish_compaction(struct lsm_db *db, struct lsm_compaction *compaction)
{
    bool installed = compaction->result != NULL;
    if (installed) {
        report_progress(db, compaction, 1000);
        nk_counter_add(&db->engine->stats.compactions, 1);
        lsm_compaction_discard_inputs(compaction);
        lsm_db_finish_install(db, NULL, &compaction->result);
    }
    nk_histogram_observe(&db->engine->stats.compaction_us[compaction->pick.to][!installed],
                         db->engine->now_us - compaction->started_us);
    db->compaction_count--;
    db->engine->compacting_bytes -= working_bytes(db->engine, &compaction->pick);
    lsm_compaction_free(&compaction, !installed);
    lsm_db_update_score(db);
}

/* Removes a subcompaction from the engine's count of open subcompactions. Called after the
 * subcompaction has released its buffers. */
static void uncount_subcompaction(struct lsm_db *db, struct lsm_subcompaction *sub)
{
    if (sub->counted) {
        sub->counted = false;
        NK_ASSERT(db->engine->subcompactions_open > 0);
        db->engine->subcompactions_open--;
    }
}

void lsm_db_subcompaction_returned(struct lsm_db *db, struct lsm_job *job, bool done)
{
    struct lsm_subcompaction *sub = job->sub;
    struct lsm_compaction *compaction = sub->compaction;
    uint64_t records = atomic_load_explicit(&compaction->records_done, memory_order_relaxed);
    report_progress(db, compaction, records * 1000 / nk_max_u64(compaction->record_count, 1));
    if (sub->result != NULL) {
        lsm_subcompaction_discard_step(sub);
        lsm_db_finish_install(db, NULL, &sub->result);
        lsm_db_update_score(db);

        /* This was an incremental install, so the subcompaction continues. */
        return;
    }
    if (done || sub->installs) {
        uncount_subcompaction(db, sub);
    }
    bool will_retry = sub->step_begun || (sub->installs && compaction->result == NULL);
    if (!done || will_retry) {
        return;
    }
    job->sub = NULL;
    sub->job = NULL;
    lsm_job_clear(job);
    compaction->subcompactions_finished++;
    if (compaction->subcompactions_finished == compaction->subcompaction_count) {
        finish_compaction(db, compaction);
    }
}

struct lsm_job *lsm_db_runnable_subcompaction(struct lsm_db *db, bool may_merge)
{
    bool installing = atomic_load_explicit(&db->versions.installing, memory_order_relaxed);
    for (size_t i = LSM_JOB_SUBCOMPACTIONS; i < LSM_JOB_COUNT; i++) {
        struct lsm_job *job = &db->jobs[i];
        if (lsm_job_state(job) != LSM_JOB_WAITING) {
            continue;
        }
        bool canceled = atomic_load_explicit(&job->sub->compaction->failed, memory_order_relaxed);
        bool installs = job->sub->installs || job->sub->step_begun;
        bool runnable = installs ? !installing : may_merge;
        if (canceled && !installs) {
            return job;
        }
        if (runnable && !db->paused) {
            return job;
        }
    }
    return NULL;
}

void lsm_db_cancel_compactions(struct lsm_db *db)
{
    NK_LIST_FOR_EACH (struct lsm_compaction, compaction, &db->compactions, node) {
        atomic_store_explicit(&compaction->failed, true, memory_order_relaxed);
    }
}

void lsm_db_free_compactions(struct lsm_db *db)
{
    NK_LIST_FOR_EACH_SAFE (struct lsm_compaction, compaction, &db->compactions, node) {
        for (size_t i = 0; i < compaction->subcompaction_count; i++) {
            uncount_subcompaction(db, &compaction->subcompactions[i]);
        }
        db->engine->compacting_bytes -= working_bytes(db->engine, &compaction->pick);
        lsm_compaction_free(&compaction, false);
    }
}
