#include "tests/unit/shardhost/engine/lsm/history.h"

#include <stdio.h>

#include "common/base/assert.h"
#include "common/base/units.h"
#include "tests/unit/shardhost/engine/lsm/checkpoint_copy.h"

#define DIRECTORY                "lsm/shard-7"
#define CHECKPOINT               "lsm/checkpoint"

#define MUST(history, condition) check_condition(history, condition, #condition, __LINE__)

static void check_condition(const struct history *history, bool holds, const char *what, int line)
{
    if (!holds) {
        (void)fprintf(stderr, "history.c:%d: seed %llu step %llu: %s\n", line,
                      (unsigned long long)history->seed, (unsigned long long)history->steps, what);
        NK_ASSERT(holds);
    }
}

static struct moment now(const struct history *history)
{
    return (struct moment){history->model.index, history->durable};
}

/* ---- Reading ---- */

static void compare_record(const struct history *history, size_t key, struct moment at,
                           enum nk_err err, const struct lsm_entry *entry, struct nk_bytes value)
{
    if (err == NK_IO && history->faulty) {
        return;
    }
    MUST(history, err == NK_OK || err == NK_NOT_FOUND);
    const struct model_version *version = model_find(&history->model, key, at.index);
    MUST(history, model_matches(version, err == NK_OK ? entry : NULL, value, at.durable));
}

/* Reads a key from memory first and then from disk if necessary, as the event loop does, and
 * compares the result with the model. */
static void get_and_compare(const struct history *history, struct lsm_snapshot *snapshot,
                            size_t key, struct moment at)
{
    struct lsm_entry entry;
    struct nk_buf value = {0};
    struct nk_bytes bytes = model_key_bytes(&history->model, key);
    enum nk_err err = NK_WOULD_BLOCK;
    for (int reach = LSM_MEMORY; reach <= LSM_DISK && err == NK_WOULD_BLOCK; reach++) {
        err = snapshot != NULL
                  ? lsm_snapshot_get(snapshot, bytes, (enum lsm_reach)reach, &entry, &value)
                  : lsm_get(history->db, bytes, (enum lsm_reach)reach, &entry, &value);
    }
    compare_record(history, key, at, err, &entry, nk_buf_bytes(&value));
    nk_buf_deinit(&value);
}

static void get_all_and_compare(const struct history *history, struct moment at)
{
    for (size_t key = 0; key < MODEL_KEYS; key++) {
        get_and_compare(history, NULL, key, at);
    }
}

/* An iterator and its expected position, which is just before model key `gap` within the range
 * [first, limit). */
struct walk {
    struct lsm_iter *iter;
    struct moment at;
    size_t first;
    size_t limit;
    size_t gap;
};

static size_t key_number(const struct history *history, struct nk_bytes found)
{
    size_t key = 0;
    while (key < MODEL_KEYS && !nk_bytes_equal(found, model_key_bytes(&history->model, key))) {
        key++;
    }
    MUST(history, key < MODEL_KEYS);
    return key;
}

/* Moves the iterator by one record and checks that all skipped keys are dead. Returns false if an
 * injected fault ended the iteration. */
static bool step_and_compare(const struct history *history, struct walk *walk, bool forward)
{
    struct nk_bytes bytes;
    struct lsm_entry entry;
    struct nk_bytes value;
    enum nk_err err = forward ? lsm_iter_next(walk->iter, &bytes, &entry, &value)
                              : lsm_iter_prev(walk->iter, &bytes, &entry, &value);
    if (err == NK_IO && history->faulty) {
        return false;
    }
    MUST(history, err == NK_OK || err == NK_NOT_FOUND);
    size_t found = err == NK_OK ? key_number(history, bytes) : forward ? walk->limit : walk->first;
    size_t passed_from = forward ? walk->gap : err == NK_OK ? found + 1 : walk->first;
    size_t passed_to = forward ? found : walk->gap;
    MUST(history, passed_from <= passed_to);
    for (size_t key = passed_from; key < passed_to; key++) {
        const struct model_version *version = model_find(&history->model, key, walk->at.index);
        MUST(history, model_may_be_gone(version, walk->at.durable));
    }
    if (err == NK_OK) {
        MUST(history, found >= walk->first && found < walk->limit);
        compare_record(history, found, walk->at, err, &entry, value);
    }
    walk->gap = forward && err == NK_OK ? found + 1 : found;
    return true;
}

static void seek_randomly(struct history *history, struct walk *walk)
{
    size_t key = nk_prng_below(&history->prng, MODEL_KEYS + 1);
    if (key == MODEL_KEYS) {
        lsm_iter_seek_end(walk->iter);
    } else {
        lsm_iter_seek(walk->iter, model_key_bytes(&history->model, key));
    }
    walk->gap = key < walk->first ? walk->first : key > walk->limit ? walk->limit : key;
}

/* Iterates within random bounds, mostly in one direction but with occasional reversals and
 * seeks. */
static void iterate_and_compare(struct history *history, struct lsm_snapshot *snapshot,
                                struct moment at)
{
    struct nk_prng *prng = &history->prng;
    struct walk walk = {.at = at, .limit = MODEL_KEYS};
    struct nk_bytes start = nk_bytes_of("", 0);
    struct nk_bytes limit = nk_bytes_of("", 0);
    if (nk_prng_chance(prng, 400000)) {
        walk.first = nk_prng_below(prng, MODEL_KEYS);
        start = model_key_bytes(&history->model, walk.first);
    }
    if (nk_prng_chance(prng, 400000)) {
        walk.limit = nk_prng_between(prng, walk.first, MODEL_KEYS - 1);
        limit = model_key_bytes(&history->model, walk.limit);
    }
    walk.gap = walk.first;
    lsm_iter_open(snapshot, start, limit, &walk.iter);
    uint32_t reverse_chance = (uint32_t)nk_prng_below(prng, 2) * 150000;
    bool forward = nk_prng_chance(prng, 600000);
    if (!forward) {
        lsm_iter_seek_end(walk.iter);
        walk.gap = walk.limit;
    }
    bool healthy = true;
    for (size_t steps = nk_prng_between(prng, 1, 2 * MODEL_KEYS); healthy && steps > 0; steps--) {
        healthy = step_and_compare(history, &walk, forward != nk_prng_chance(prng, reverse_chance));
        if (nk_prng_chance(prng, reverse_chance / 5)) {
            seek_randomly(history, &walk);
        }
    }
    lsm_iter_close(&walk.iter);
}

static void compare_all(struct history *history)
{
    get_all_and_compare(history, now(history));
    struct lsm_snapshot *snapshot = lsm_snapshot_acquire(history->db);
    struct walk walk = {.at = now(history), .limit = MODEL_KEYS};
    lsm_iter_open(snapshot, nk_bytes_of("", 0), nk_bytes_of("", 0), &walk.iter);
    while (walk.gap < MODEL_KEYS && step_and_compare(history, &walk, true)) {
    }
    while (walk.gap > 0 && step_and_compare(history, &walk, false)) {
    }
    lsm_iter_close(&walk.iter);
    lsm_snapshot_release(&snapshot);
}

static void take_or_check_snapshot(struct history *history)
{
    struct held_snapshot *held =
        &history->snapshots[nk_prng_below(&history->prng, HISTORY_SNAPSHOTS_MAX)];
    if (held->snapshot == NULL) {
        held->snapshot = lsm_snapshot_acquire(history->db);
        held->at = now(history);
        return;
    }
    for (size_t i = 0; i < 4; i++) {
        size_t key = nk_prng_below(&history->prng, MODEL_KEYS);
        get_and_compare(history, held->snapshot, key, held->at);
    }
    iterate_and_compare(history, held->snapshot, held->at);
    if (nk_prng_chance(&history->prng, 100000)) {
        size_t first = nk_prng_below(&history->prng, MODEL_KEYS - 1);
        struct nk_key_range range = {
            model_key_bytes(&history->model, first),
            model_key_bytes(&history->model,
                            nk_prng_between(&history->prng, first + 1, MODEL_KEYS - 1))};
        struct lsm_iter *iter;
        struct nk_bytes key;
        struct lsm_entry entry;
        lsm_iter_open(held->snapshot, range.start, range.end, &iter);
        if (lsm_iter_next(iter, &key, &entry, NULL) == NK_OK) {
            lsm_iter_charge_skipped(iter, 100000);
            lsm_report_skipped_records(held->snapshot);
        }
        lsm_iter_close(&iter);
    }
    if (nk_prng_chance(&history->prng, 500000)) {
        lsm_snapshot_release(&held->snapshot);
    }
}

static void release_snapshots(struct history *history)
{
    for (size_t i = 0; i < HISTORY_SNAPSHOTS_MAX; i++) {
        lsm_snapshot_release(&history->snapshots[i].snapshot);
    }
}

/* ---- Restarts ---- */

static void check_position(struct history *history, uint64_t index)
{
    struct lsm_sequence applied;
    struct nk_bytes state;
    uint8_t expected[LSM_STATE_BYTES_MAX];
    lsm_applied(history->db, &applied, &state);
    MUST(history, applied.index == index);
    MUST(history, applied.term == (index == 0 ? 0 : 1 + index / 100));
    MUST(history, nk_bytes_equal(state, model_state(index, expected)));
    MUST(history, lsm_durable(history->db).index == index);
}

/* Replays the log entries after the durable position. */
static void replay_log(struct history *history)
{
    for (uint64_t index = history->durable + 1; index <= history->model.index; index++) {
        model_write_entry(&history->model, index, history->db);
    }
}

static void open_and_replay(struct history *history)
{
    lsm_engine_open(&history->fs, &history->options, &history->engine);
    history->now_us = 0;
    MUST(history, lsm_remove(history->engine, CHECKPOINT) == NK_OK);
    MUST(history, lsm_open(history->engine, DIRECTORY, &history->db, NULL) == NK_OK);
    uint64_t durable = lsm_durable(history->db).index;
    MUST(history, durable >= history->durable && durable <= history->model.index);
    history->durable = durable;
    check_position(history, durable);
    get_all_and_compare(history, (struct moment){durable, durable});
    replay_log(history);
}

static void end_worker(struct history *history)
{
    lsm_work_ended(history->db, history->now_us);
    history->workers--;
    history->workers_done -= history->workers_done > 0;
    uint64_t durable = lsm_durable(history->db).index;
    MUST(history, durable >= history->durable);
    history->durable = durable;
}

static void close_all(struct history *history)
{
    release_snapshots(history);
    while (history->workers > 0) {
        end_worker(history);
    }
    lsm_close(&history->db);
    lsm_engine_close(&history->engine);
}

enum shutdown_kind {
    SHUTDOWN_CLEAN,
    /* The process is killed, but the page cache survives. */
    SHUTDOWN_KILLED,
    SHUTDOWN_POWER_LOSS,
};

static void restart(struct history *history, enum shutdown_kind shutdown_kind)
{
    if (shutdown_kind != SHUTDOWN_CLEAN) {
        /* Prevent any writes made while the database is closed from reaching the disk. */
        sim_fs_cut_power_after(history->sim, 0);
    }
    close_all(history);
    if (shutdown_kind == SHUTDOWN_POWER_LOSS) {
        sim_fs_crash(history->sim, &history->prng);
    } else if (shutdown_kind == SHUTDOWN_KILLED || history->faulty) {
        sim_fs_kill(history->sim);
    }
    sim_fs_limit_space(history->sim, UINT64_MAX);
    history->faulty = false;
    open_and_replay(history);
}

/* ---- Background work ---- */

/* Randomly assigns a worker, runs a slice and releases a worker. */
static void run_work_slice(struct history *history)
{
    struct nk_prng *prng = &history->prng;
    uint64_t step_us = nk_prng_below(prng, 50000);

    /* A pause of a minute lets the engine reclaim space, often as it would on an idle disk. */
    history->now_us += step_us % 16 == 0 ? 60 * NK_US_PER_SEC : step_us;
    lsm_engine_set_idle(history->engine, step_us % 3 != 0);
    if (history->workers == 0 ||
        (history->workers < HISTORY_WORKERS_MAX && nk_prng_chance(prng, 300000))) {
        history->workers += lsm_engine_pick(history->engine, history->now_us) != NULL;
    }
    if (history->workers > history->workers_done) {
        bool more = false;
        size_t budget_bytes = nk_prng_chance(prng, 300000) ? SIZE_MAX : 1500;
        enum nk_err err = lsm_work(history->db, budget_bytes, &more);
        MUST(history, err == NK_OK || (history->faulty && (err == NK_IO || err == NK_NO_SPACE)));
        history->workers_done += !more;

        /* The server exits after an I/O error, so simulate a restart. */
        if (err == NK_IO) {
            restart(history, nk_prng_chance(prng, 500000) ? SHUTDOWN_KILLED : SHUTDOWN_POWER_LOSS);
            return;
        }
    }
    if (history->workers_done > 0 || (history->workers > 0 && nk_prng_chance(prng, 500000))) {
        end_worker(history);
    }
}

/* Runs all pending background work, which must succeed. */
static void finish_work(struct history *history)
{
    while (history->workers > 0) {
        end_worker(history);
    }
    lsm_resume_work(history->db);
    for (;;) {
        bool more = true;
        if (lsm_engine_pick(history->engine, history->now_us) != NULL) {
            history->workers++;
            while (more) {
                MUST(history, lsm_work(history->db, SIZE_MAX, &more) == NK_OK);
            }
            end_worker(history);
        } else if (lsm_engine_next_us(history->engine) != UINT64_MAX) {
            history->now_us = lsm_engine_next_us(history->engine);
        } else {
            return;
        }
    }
}

/* ---- Checkpoints ---- */

/* Opens the checkpoint as a regular database and verifies its contents. */
static void check_checkpoint(struct history *history, uint64_t index)
{
    struct lsm_db *db = history->db;
    MUST(history, lsm_open(history->engine, CHECKPOINT, &history->db, NULL) == NK_OK);
    check_position(history, index);
    get_all_and_compare(history, (struct moment){index, index});
    lsm_close(&history->db);
    history->db = db;
}

/* Ingests the checkpoint into either the existing database or a new one. */
static void ingest_checkpoint(struct history *history, uint64_t index)
{
    release_snapshots(history);
    finish_work(history);

    /* Add unflushed entries, which the ingestion will discard. */
    for (size_t i = nk_prng_below(&history->prng, 30); i > 0; i--) {
        model_add_entry(&history->model, &history->prng);
        model_write_entry(&history->model, history->model.index, history->db);
    }
    if (nk_prng_chance(&history->prng, 500000)) {
        lsm_close(&history->db);
        MUST(history, lsm_remove(history->engine, DIRECTORY) == NK_OK);
        MUST(history, lsm_open(history->engine, DIRECTORY, &history->db, NULL) == NK_OK);
        history->durable = 0;
    }
    if (lsm_durable(history->db).index > index) {
        return;
    }
    lsm_ingest(history->db, CHECKPOINT);
    while (lsm_ingesting(history->db)) {
        run_work_slice(history);
    }
    history->durable = index;
    check_position(history, index);
    get_all_and_compare(history, (struct moment){index, index});
    replay_log(history);
}

static void take_checkpoint(struct history *history)
{
    if (!history->faulty && nk_prng_chance(&history->prng, 500000)) {
        lsm_request_flush(history->db);
        finish_work(history);
    }
    struct lsm_checkpoint *checkpoint = lsm_checkpoint_begin(history->db);
    struct lsm_sequence applied;
    struct nk_bytes state;
    lsm_checkpoint_applied(checkpoint, &applied, &state);
    MUST(history, applied.index == history->durable);
    for (size_t i = history->faulty ? 0 : nk_prng_below(&history->prng, 4); i > 0; i--) {
        /* Compactions may make the checkpoint's tables obsolete in the meantime. */
        run_work_slice(history);
    }
    enum nk_err err = checkpoint_copy(history->engine, checkpoint, CHECKPOINT);
    lsm_checkpoint_end(&checkpoint);
    if (history->faulty) {
        MUST(history, err == NK_OK || err == NK_IO || err == NK_NO_SPACE);
        restart(history, SHUTDOWN_KILLED);
        return;
    }
    MUST(history, err == NK_OK);
    check_checkpoint(history, applied.index);
    if (nk_prng_chance(&history->prng, 500000)) {
        ingest_checkpoint(history, applied.index);
    }
    MUST(history, lsm_remove(history->engine, CHECKPOINT) == NK_OK);
    MUST(history, !sim_fs_exists(history->sim, CHECKPOINT));
}

/* ---- Operations ---- */

static void arm_fault(struct history *history)
{
    uint64_t operation = nk_prng_between(&history->prng, 1, 60);
    history->faulty = true;
    switch (nk_prng_below(&history->prng, 4)) {
    case 0:
        sim_fs_fail_at(history->sim, operation, NK_IO);
        break;
    case 1:
        sim_fs_fail_at(history->sim, operation, NK_NO_SPACE);
        break;
    case 2:
        sim_fs_cut_power_after(history->sim, operation);
        break;
    default:
        sim_fs_limit_space(history->sim, operation * 1024);
        break;
    }
}

void history_step(struct history *history, uint64_t choice)
{
    history->steps++;
    if (choice < 500) {
        model_add_entry(&history->model, &history->prng);
        model_write_entry(&history->model, history->model.index, history->db);
    } else if (choice < 600) {
        size_t key = nk_prng_below(&history->prng, MODEL_KEYS);
        get_and_compare(history, NULL, key, now(history));
    } else if (choice < 680) {
        take_or_check_snapshot(history);
    } else if (choice < 945) {
        run_work_slice(history);
    } else if (choice < 970) {
        lsm_request_flush(history->db);
    } else if (choice < 975) {
        compare_all(history);
    } else if (choice < 980) {
        take_checkpoint(history);
    } else if (choice < 983) {
        arm_fault(history);
    } else if (choice < 990) {
        sim_fs_limit_space(history->sim, UINT64_MAX);
        lsm_resume_work(history->db);
    } else {
        restart(history, (enum shutdown_kind)(choice % 3));
    }
}

void history_begin(struct history *history, uint64_t seed)
{
    struct nk_prng *prng = &history->prng;
    history->seed = seed;
    nk_prng_init(prng, seed);
    model_init(&history->model, prng);
    history->options = (struct lsm_options){
        .memtable_bytes = nk_prng_between(prng, 4, 24) * NK_KIB,
        .write_buffer_total_bytes = 64 * NK_KIB,
        .block_cache_bytes = nk_prng_chance(prng, 300000) ? 0 : 24 * NK_KIB,
        .open_files_max = nk_prng_chance(prng, 500000) ? 0 : nk_prng_between(prng, 1, 6),
        .filter_bits_per_key = nk_prng_chance(prng, 200000) ? 0 : 10,
        .compression = (enum lsm_compression)nk_prng_below(prng, 3),
        .table_bytes = nk_prng_between(prng, 1, 16) * NK_KIB,
        .fanout = (uint32_t)nk_prng_between(prng, 2, 5),
        .level_count = (uint32_t)nk_prng_between(prng, 3, 7),
        .max_background_jobs = (uint32_t)nk_prng_between(prng, 1, HISTORY_WORKERS_MAX),
        .rate_limit_bytes_per_s =
            nk_prng_chance(prng, 200000) ? nk_prng_between(prng, 20, 2000) * NK_KIB : 0,
    };
    history->sim = sim_fs_new(seed);
    history->fs = sim_fs_handle(history->sim);
    open_and_replay(history);
}

void history_end(struct history *history)
{
    restart(history, SHUTDOWN_POWER_LOSS);
    lsm_request_flush(history->db);
    finish_work(history);
    MUST(history, history->durable == history->model.index);
    compare_all(history);
    close_all(history);
    sim_fs_free(&history->sim);
    model_deinit(&history->model);
}
