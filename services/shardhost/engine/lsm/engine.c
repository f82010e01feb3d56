/* Manages the resources that all databases share, and schedules their background work.
 *
 * All memtables share one memory budget. When the active memtables use more than three quarters of
 * it, the largest one is flushed, because that frees the most memory per table written. The
 * remaining quarter is for immutable memtables that are being flushed.
 *
 * A log entry that reads a record, such as a delete, is small but slow to replay. The same rule
 * therefore applies to the reads that a replay would repeat, with a larger budget. */

#include "services/shardhost/engine/lsm/db.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"

#define TABLE_BYTES_DEFAULT ((size_t)(16 * NK_MIB))
#define OPEN_FILES_DEFAULT  4096
#define FANOUT_DEFAULT      10
#define L0_SLOWDOWN_DEFAULT 6
#define L0_STOP_DEFAULT     12
#define JOBS_DEFAULT        2

/* The budget for the reads of a replay, as a multiple of the memory budget. A smaller one would
 * make the flushes of deletes so small that they cost more than the reads that they save. */
#define REPLAY_READ_BUDGETS 4

/* The rate limit allows bursts of an eighth of a second. */
#define RATE_SLICES_PER_S   8

/* The interval at which idle memtable chunks are freed, one at a time. */
#define SHRINK_EVERY_US     1000

/* The intervals of sweep_memtables. The shorter interval applies when disk space is low. */
#define SWEEP_US            (60 * NK_US_PER_SEC)
#define SWEEP_SHORT_US      (5 * NK_US_PER_SEC)
#define FULL_SWEEP_PERIOD   5
#define SWEEP_FREED_MIN     (64 * NK_KIB)

static void set_defaults(struct lsm_options *options)
{
    if (options->open_files_max == 0) {
        options->open_files_max = OPEN_FILES_DEFAULT;
    }
    if (options->table_bytes == 0) {
        options->table_bytes = TABLE_BYTES_DEFAULT;
    }
    if (options->fanout == 0) {
        options->fanout = FANOUT_DEFAULT;
    }
    if (options->level_count == 0) {
        options->level_count = LSM_LEVEL_COUNT;
    }
    if (options->l0_slowdown_files == 0) {
        options->l0_slowdown_files = L0_SLOWDOWN_DEFAULT;
    }
    if (options->l0_stop_files == 0) {
        options->l0_stop_files =
            (uint32_t)nk_max_u64(L0_STOP_DEFAULT, options->l0_slowdown_files + UINT64_C(1));
    }
    if (options->max_background_jobs == 0) {
        options->max_background_jobs = JOBS_DEFAULT;
    }
    NK_ASSERT(options->fanout >= 2);
    NK_ASSERT(options->level_count >= 2);
    NK_ASSERT(options->level_count <= LSM_LEVEL_COUNT);
    NK_ASSERT(options->l0_stop_files > options->l0_slowdown_files);
}

void lsm_engine_open(const struct nk_fs *fs, const struct lsm_options *options,
                     struct lsm_engine **out_engine)
{
    NK_ASSERT(options->memtable_bytes > 0);
    NK_ASSERT(options->memtable_bytes <= LSM_MEMTABLE_BYTES_MAX);
    NK_ASSERT(options->filter_bits_per_key <= LSM_FILTER_BITS_MAX);
    struct lsm_engine *engine = nk_alloc_zero(1, sizeof *engine);
    engine->options = *options;
    set_defaults(&engine->options);
    engine->free_bytes = UINT64_MAX;
    engine->reclaim_cost = LSM_RECLAIM_COST_MAX;
    lsm_chunk_pool_init(&engine->chunks, options->write_buffer_total_bytes,
                        &engine->stats.memtable_bytes);
    engine->io.fs = fs;
    engine->io.read_only = options->read_only;
    engine->io.stats = &engine->stats;
    engine->io.files = &engine->files;
    engine->io.durable_parent = &engine->durable_parent;
    lsm_files_init(&engine->files, fs, engine->options.open_files_max);
    lsm_cache_open(options->block_cache_bytes, options->random_seed, &engine->stats,
                   &engine->io.cache);
    nk_mpsc_init(&engine->opened);
    atomic_init(&engine->database_count, 0);
    atomic_init(&engine->memtable_seed, options->random_seed);
    nk_list_init(&engine->databases);
    nk_list_init(&engine->changed);
    nk_list_init(&engine->flushes);
    nk_list_init(&engine->purges);
    nk_list_init(&engine->ingests);
    nk_list_init(&engine->subcompactions);
    nk_list_init(&engine->due);
    nk_list_init(&engine->reclaimable);
    *out_engine = engine;
}

void lsm_engine_close(struct lsm_engine **engine)
{
    if (*engine == NULL) {
        return;
    }
    NK_ASSERT(atomic_load_explicit(&(*engine)->database_count, memory_order_acquire) == 0);
    NK_ASSERT((*engine)->memtable_bytes == 0);
    lsm_cache_close(&(*engine)->io.cache);
    lsm_files_deinit(&(*engine)->files);
    lsm_chunk_pool_deinit(&(*engine)->chunks);
    nk_free(*engine);
    *engine = NULL;
}

/* A compaction that frees a byte for every `cost` bytes that it writes has found dead records that
 * amount to 1/cost of the live ones. With a limit of data / spare, compactions therefore stop when
 * the dead records take up no more space than remains spare. */
void lsm_engine_set_space(struct lsm_engine *engine, uint64_t free_bytes, uint64_t spare_bytes)
{
    uint64_t previous_cost = engine->reclaim_cost;
    uint64_t cost =
        spare_bytes > 0 ? (engine->table_bytes + engine->memtable_bytes) / spare_bytes : UINT64_MAX;
    engine->reclaim_cost =
        nk_min_u64(nk_max_u64(cost, LSM_RECLAIM_COST_MAX), LSM_RECLAIM_COST_MAX_SHORT);
    engine->free_bytes = free_bytes;

    /* If the limit has fallen, an outdated score is corrected before its compaction starts. */
    if (engine->reclaim_cost > previous_cost) {
        NK_LIST_FOR_EACH (struct lsm_db, db, &engine->databases, databases_node) {
            lsm_db_update_score(db);
        }
    }
}

uint64_t lsm_engine_reclaim_cost(const struct lsm_engine *engine)
{
    return engine->reclaim_cost;
}

bool lsm_engine_can_reclaim(struct lsm_engine *engine, uint64_t bytes)
{
    lsm_engine_adopt_opened(engine);
    uint64_t found_bytes = 0;
    NK_LIST_FOR_EACH (const struct lsm_db, db, &engine->databases, databases_node) {
        if (found_bytes >= bytes) {
            break;
        }

        /* The effect of an immutable memtable is known only after its flush. */
        if (!db->paused) {
            found_bytes += db->immutable_count > 0
                               ? db->table_bytes + db->memtable_bytes
                               : lsm_db_reclaimable_bytes(db, 0, engine->reclaim_cost);
        }
    }
    return found_bytes >= bytes;
}

bool lsm_engine_lend_cache(struct lsm_engine *engine, size_t bytes)
{
    return lsm_cache_lend(engine->io.cache, bytes);
}

void lsm_engine_set_idle(struct lsm_engine *engine, bool is_idle)
{
    engine->idle = is_idle;
}

struct lsm_space lsm_engine_space(struct lsm_engine *engine)
{
    lsm_engine_adopt_opened(engine);
    return (struct lsm_space){
        .table_bytes = engine->table_bytes,
        .file_bytes = (uint64_t)nk_gauge_get(&engine->stats.file_bytes),
        .pinned_bytes = (uint64_t)nk_gauge_get(&engine->stats.pinned_bytes),
        .memtable_bytes = engine->memtable_bytes,
    };
}

struct lsm_stats *lsm_engine_stats(struct lsm_engine *engine)
{
    return &engine->stats;
}

void lsm_engine_adopt_opened(struct lsm_engine *engine)
{
    struct nk_mpsc_node *node = nk_mpsc_take_all(&engine->opened);
    while (node != NULL) {
        struct lsm_db *db = NK_CONTAINER_OF(node, struct lsm_db, opened_node);
        node = node->next;
        nk_list_append(&engine->databases, &db->databases_node);
        db->stagger = engine->adopted_count++;
        lsm_db_update_score(db);
    }
}

static void set_queued(struct nk_list *list, struct nk_list *node, bool wanted)
{
    if (wanted && !nk_list_linked(node)) {
        nk_list_append(list, node);
    } else if (!wanted) {
        nk_list_remove(node);
    }
}

/* Returns whether a worker could make progress on the flush. */
static bool can_flush(const struct lsm_db *db)
{
    const struct lsm_flush *flush = &db->flush;
    if (db->paused || db->ingest != NULL || db->immutable_count == 0 ||
        lsm_job_state(&db->jobs[LSM_JOB_FLUSH]) != LSM_JOB_IDLE) {
        return false;
    }

    /* A compaction must not install tables after its inputs have been removed. */
    const struct lsm_immutable *oldest = &db->immutable[0];
    if (oldest->clears && !nk_list_empty(&db->compactions)) {
        return false;
    }
    bool only_install = flush->table != NULL || oldest->memtable == NULL || oldest->clears;
    return !only_install || !atomic_load_explicit(&db->versions.installing, memory_order_relaxed);
}

static bool can_purge(struct lsm_db *db)
{
    return lsm_job_state(&db->jobs[LSM_JOB_PURGE]) == LSM_JOB_IDLE &&
           lsm_obsolete_any(&db->versions.obsolete);
}

/* Returns whether the ingestion can run. It must not run concurrently with a flush or
 * compaction. */
static bool can_ingest(const struct lsm_db *db)
{
    return db->ingest != NULL && !db->paused && nk_list_empty(&db->compactions) &&
           lsm_job_state(&db->jobs[LSM_JOB_FLUSH]) == LSM_JOB_IDLE &&
           lsm_job_state(&db->jobs[LSM_JOB_INGEST]) == LSM_JOB_IDLE &&
           !atomic_load_explicit(&db->versions.installing, memory_order_relaxed);
}

static bool can_start_compaction(struct lsm_db *db)
{
    return !db->paused && !db->compactions_held && db->ingest == NULL && !lsm_db_is_clearing(db) &&
           lsm_job_idle_subcompaction(db->jobs) != NULL;
}

/* Updates the database's membership in the engine's work queues, and its share of the debt. */
static void update_lists(struct lsm_db *db)
{
    struct lsm_engine *engine = db->engine;

    /* Slowing down the writers would not reduce the debt of a database that cannot compact, for
     * example because the disk has no space for the output. */
    bool compacts =
        !db->paused && !db->compactions_held && (db->due_score > 0 || db->compaction_count > 0);
    engine->debt_bytes -= db->payable_debt_bytes;
    db->payable_debt_bytes = compacts ? db->debt_bytes : 0;
    engine->debt_bytes += db->payable_debt_bytes;
    set_queued(&engine->flushes, &db->flushes_node, can_flush(db));
    set_queued(&engine->purges, &db->purges_node, can_purge(db));
    set_queued(&engine->ingests, &db->ingests_node, can_ingest(db));
    set_queued(&engine->subcompactions, &db->subcompactions_node,
               lsm_db_runnable_subcompaction(db, true) != NULL);
    set_queued(&engine->due, &db->due_node, db->due_score > 0 && can_start_compaction(db));
}

static void update_changed(struct lsm_engine *engine)
{
    while (!nk_list_empty(&engine->changed)) {
        struct lsm_db *db = NK_CONTAINER_OF(engine->changed.next, struct lsm_db, changed_node);
        nk_list_remove(&db->changed_node);
        update_lists(db);
    }
}

static bool can_switch_memtable(const struct lsm_db *db)
{
    return !db->paused && db->ingest == NULL && db->immutable_count == 0 &&
           !lsm_db_has_uncommitted(db);
}

/* Starts the flush of the active memtable that uses the most of a budget that is exceeded. */
static void enforce_budgets(struct lsm_engine *engine)
{
    uint64_t budget = engine->options.write_buffer_total_bytes;
    bool for_memory = engine->memtable_bytes - engine->immutable_bytes > budget - budget / 4;
    if (!for_memory &&
        (uint64_t)nk_gauge_get(&engine->stats.replay_read_bytes) <= REPLAY_READ_BUDGETS * budget) {
        return;
    }
    struct lsm_db *victim = NULL;
    uint64_t victim_bytes = 0;
    NK_LIST_FOR_EACH (struct lsm_db, db, &engine->databases, databases_node) {
        uint64_t bytes = for_memory ? lsm_memtable_bytes(db->active) : db->replay_read_bytes;
        if (bytes > victim_bytes && can_switch_memtable(db)) {
            victim = db;
            victim_bytes = bytes;
        }
    }
    if (victim != NULL) {
        lsm_db_switch_memtable(victim);
        update_changed(engine);
    }
}

static bool can_flush_to_reclaim(const struct lsm_db *db, uint64_t freed_min, uint64_t cost_max)
{
    return can_switch_memtable(db) &&
           db->position.applied.index > db->versions.durable.applied.index &&
           lsm_db_reclaimable_bytes(db, freed_min, cost_max) > 0;
}

/* Periodically flushes the memtables that would allow a compaction to reclaim space. Deletes and
 * expirations free no space until they are flushed, and a memtable that receives no more writes
 * never fills up. Most sweeps require SWEEP_FREED_MIN reclaimable bytes, but every fifth sweep
 * accepts any amount, and queues the databases for pick_idle_work. */
static void sweep_memtables(struct lsm_engine *engine)
{
    bool space_short = lsm_engine_space_is_short(engine);
    if (engine->now_us - engine->swept_us < (space_short ? SWEEP_SHORT_US : SWEEP_US)) {
        return;
    }
    engine->swept_us = engine->now_us;
    engine->sweep_count++;
    bool any = space_short || engine->sweep_count % FULL_SWEEP_PERIOD == 0;
    NK_LIST_FOR_EACH (struct lsm_db, db, &engine->databases, databases_node) {
        if (can_flush_to_reclaim(db, any ? 0 : SWEEP_FREED_MIN, engine->reclaim_cost)) {
            lsm_db_switch_memtable(db);
        }
        if (any) {
            db->flushed_to_reclaim = false;
            set_queued(&engine->reclaimable, &db->reclaimable_node, true);
        }
    }
}

static struct lsm_db *schedule_job(struct lsm_db *db, struct lsm_job *job)
{
    lsm_job_schedule(job);
    db->engine->flushed_last = job == &db->jobs[LSM_JOB_FLUSH];
    db->engine->flushing += db->engine->flushed_last;
    db->workers++;
    db->engine->workers++;
    update_lists(db);
    return db;
}

/* Schedules the next flush and returns its database, or NULL if no flush is runnable. */
static struct lsm_db *start_flush(struct lsm_engine *engine)
{
    if (nk_list_empty(&engine->flushes)) {
        return NULL;
    }
    struct lsm_db *db = NK_CONTAINER_OF(engine->flushes.next, struct lsm_db, flushes_node);
    const struct lsm_immutable *oldest = &db->immutable[0];
    lsm_flush_prepare(&db->flush, oldest->clears ? NULL : oldest->memtable, &oldest->position,
                      oldest->clears);
    return schedule_job(db, &db->jobs[LSM_JOB_FLUSH]);
}

/* ---- Rate limiting ---- */

size_t lsm_rate_slice(const struct lsm_engine *engine, size_t budget_bytes)
{
    uint64_t limit = engine->options.rate_limit_bytes_per_s;
    uint64_t slice = nk_max_u64(limit / RATE_SLICES_PER_S, 1);
    return limit > 0 && slice < budget_bytes ? (size_t)slice : budget_bytes;
}

/* Updates the token bucket and returns whether compactions may write. */
static bool refill_rate(struct lsm_engine *engine)
{
    uint64_t limit = engine->options.rate_limit_bytes_per_s;
    struct lsm_rate *rate = &engine->rate;
    if (limit == 0) {
        return true;
    }
    uint64_t elapsed_us = nk_min_u64(engine->now_us - rate->refilled_us, NK_US_PER_SEC);
    uint64_t written = nk_counter_get(&engine->stats.compacted_bytes);
    uint64_t earned = limit / 1000 * elapsed_us / 1000 + limit % 1000 * elapsed_us / NK_US_PER_SEC;
    int64_t maximum = (int64_t)(limit / RATE_SLICES_PER_S);
    if (earned > 0) {
        rate->refilled_us = engine->now_us;
        rate->credit_bytes += (int64_t)earned;
        rate->credit_bytes = rate->credit_bytes < maximum ? rate->credit_bytes : maximum;
    }
    rate->credit_bytes -= (int64_t)(written - rate->charged_bytes);
    rate->charged_bytes = written;
    return rate->credit_bytes >= 0;
}

/* Returns the time at which rate-limited work can resume, or UINT64_MAX if no work is waiting. */
static uint64_t rate_next_us(const struct lsm_engine *engine)
{
    uint64_t limit = engine->options.rate_limit_bytes_per_s;
    bool waits = limit > 0 && engine->rate.credit_bytes < 0 &&
                 engine->workers < engine->options.max_background_jobs &&
                 !(nk_list_empty(&engine->subcompactions) && nk_list_empty(&engine->due));
    if (!waits) {
        return UINT64_MAX;
    }
    uint64_t missing = (uint64_t)-engine->rate.credit_bytes;
    return engine->now_us + missing / limit * NK_US_PER_SEC +
           missing % limit * NK_US_PER_SEC / limit + 1;
}

uint64_t lsm_engine_next_us(const struct lsm_engine *engine)
{
    uint64_t next_us = rate_next_us(engine);
    return engine->chunks.idle_bytes > 0 ? nk_min_u64(next_us, engine->now_us + SHRINK_EVERY_US)
                                         : next_us;
}

/* ---- Scheduling ---- */

/* Schedules a runnable subcompaction of the database that has waited longest. */
static struct lsm_db *pick_subcompaction(struct lsm_engine *engine, bool may_write)
{
    NK_LIST_FOR_EACH (struct lsm_db, db, &engine->subcompactions, subcompactions_node) {
        struct lsm_job *job = lsm_db_runnable_subcompaction(db, may_write);
        if (job != NULL) {
            /* If the database has more runnable subcompactions, it is requeued at the back. */
            nk_list_remove(&db->subcompactions_node);
            return schedule_job(db, job);
        }
    }
    return NULL;
}

/* Starts a compaction in the database with the highest score. */
static struct lsm_db *pick_compaction(struct lsm_engine *engine)
{
    for (;;) {
        struct lsm_db *highest = NULL;
        NK_LIST_FOR_EACH (struct lsm_db, db, &engine->due, due_node) {
            if (highest == NULL || db->due_score > highest->due_score) {
                highest = db;
            }
        }
        if (highest == NULL || !lsm_db_next_compaction_fits(highest)) {
            return NULL;
        }
        if (lsm_db_start_compaction(highest, engine->reclaim_cost)) {
            return schedule_job(highest, lsm_db_runnable_subcompaction(highest, true));
        }
        update_changed(engine);
    }
}

/* Schedules a flush or a compaction that reclaims space at a cost that only an idle disk justifies.
 * The tombstones of a database are flushed first, so that its tables are rewritten only once. */
static struct lsm_db *pick_idle_work(struct lsm_engine *engine)
{
    NK_LIST_FOR_EACH_SAFE (struct lsm_db, db, &engine->reclaimable, reclaimable_node) {
        if (!db->flushed_to_reclaim && can_flush_to_reclaim(db, 0, LSM_RECLAIM_COST_MAX_IDLE)) {
            db->flushed_to_reclaim = true;
            lsm_db_switch_memtable(db);
            update_changed(engine);
            return start_flush(engine);
        }
        if (can_start_compaction(db) && lsm_db_start_compaction(db, LSM_RECLAIM_COST_MAX_IDLE)) {
            nk_counter_add(&engine->stats.idle_compactions, 1);
            return schedule_job(db, lsm_db_runnable_subcompaction(db, true));
        }
        nk_list_remove(&db->reclaimable_node);
    }
    return NULL;
}

/* Returns whether flushes already occupy their share of the workers. Flushes have priority on only
 * half of the workers or, if there is a single worker, for every other job. Without this limit,
 * compactions would starve until level 0 stalled writes, because an engine with many databases
 * always has a pending flush. */
static bool flushes_at_quota(const struct lsm_engine *engine)
{
    size_t maximum = engine->options.max_background_jobs / 2;
    return maximum > 0 ? engine->flushing >= maximum : engine->flushed_last;
}

struct lsm_db *lsm_engine_pick(struct lsm_engine *engine, uint64_t now_us)
{
    lsm_engine_advance_clock(engine, now_us);
    lsm_engine_adopt_opened(engine);
    lsm_chunk_pool_shrink(&engine->chunks);
    if (engine->workers >= engine->options.max_background_jobs) {
        return NULL;
    }
    sweep_memtables(engine);
    update_changed(engine);
    if (nk_list_empty(&engine->flushes)) {
        enforce_budgets(engine);
    }
    struct lsm_db *db = flushes_at_quota(engine) ? NULL : start_flush(engine);
    if (db != NULL) {
        return db;
    }
    if (!nk_list_empty(&engine->purges)) {
        db = NK_CONTAINER_OF(engine->purges.next, struct lsm_db, purges_node);
        return schedule_job(db, &db->jobs[LSM_JOB_PURGE]);
    }
    if (!nk_list_empty(&engine->ingests)) {
        db = NK_CONTAINER_OF(engine->ingests.next, struct lsm_db, ingests_node);
        return schedule_job(db, &db->jobs[LSM_JOB_INGEST]);
    }
    bool may_write = refill_rate(engine);
    db = pick_subcompaction(engine, may_write);
    if (db == NULL && may_write &&
        engine->subcompactions_open < engine->options.max_background_jobs) {
        db = pick_compaction(engine);
    }
    if (db == NULL) {
        db = start_flush(engine);
    }
    if (db == NULL && engine->idle && may_write && engine->workers == 0 &&
        engine->subcompactions_open == 0) {
        db = pick_idle_work(engine);
    }
    return db;
}

struct lsm_db *lsm_engine_pick_flush(struct lsm_engine *engine, uint64_t now_us)
{
    lsm_engine_advance_clock(engine, now_us);
    update_changed(engine);
    return engine->workers < engine->options.max_background_jobs ? start_flush(engine) : NULL;
}
