/* Too many level-0 tables slow down reads, and unflushed memtables consume memory. Simply stopping
 * writes at a threshold would cause stalls of several seconds. Instead, the allowed write rate
 * decreases gradually as the pressure rises, and settles where it matches the rate of background
 * work:
 *
 *   allowed rate = 2 * (1 - pressure) * rate of background work
 *
 * The two rates are equal at a pressure of one half, and above it the backlog shrinks. The pressure
 * changes continuously, because a table that is half compacted counts as half a table. The rate of
 * background work is averaged over about a second.
 *
 * Each write adds its size to a debt that decreases at the allowed rate, and the next write waits
 * until the debt is zero. */

#include "services/shardhost/engine/lsm/throttle.h"

#include "common/base/assert.h"
#include "services/shardhost/engine/lsm/db.h"

/* The pressure at which writes stop. */
#define PRESSURE_FULL     1000

/* The upper bound of the soft pressure (see level_pressure). */
#define PRESSURE_SOFT_MAX 970
#define SMOOTH_US         NK_US_PER_SEC
#define SAMPLE_US         (200 * NK_US_PER_MS)

/* The rate in bytes per second that is assumed before the first measurement. */
#define RATE_INITIAL      (16 * NK_MIB)

/* Unless writes are stopped, the allowed rate is at least one memtable every 128 seconds. */
#define RATE_MIN_SHARE    128

/* Writes are throttled while memtables use between 14/16 and 16/16 of the memory budget. For a
 * memtable that is being flushed, only the part that has not been written yet is counted. Its
 * memory is not freed until the flush completes, however, so peak usage can exceed the budget by
 * one memtable. */
#define MEMORY_FROM       14
#define MEMORY_TO         16

void lsm_throttle_sample(struct lsm_throttle *throttle, uint64_t drained, uint64_t now_us)
{
    uint64_t elapsed_us = now_us - throttle->sampled_us;
    if (throttle->sampled_us == 0 || drained < throttle->drained || elapsed_us > 10 * SMOOTH_US) {
        throttle->sampled_us = nk_max_u64(now_us, 1);
        throttle->drained = drained;
        return;
    }
    if (elapsed_us < SAMPLE_US) {
        return;
    }
    uint64_t sample = (drained - throttle->drained) * 1000 / elapsed_us * 1000;
    uint64_t known = throttle->rate != 0 ? throttle->rate : nk_max_u64(sample, RATE_INITIAL);
    throttle->rate = (known * SMOOTH_US + sample * elapsed_us) / (SMOOTH_US + elapsed_us);
    throttle->rate = nk_max_u64(throttle->rate, 1);
    throttle->drained = drained;
    throttle->sampled_us = now_us;
}

uint64_t lsm_throttle_wait_us(struct lsm_throttle *throttle, int64_t pressure, uint64_t rate_min,
                              size_t pending_bytes, uint64_t now_us)
{
    if (pressure <= 0) {
        throttle->active = false;
        throttle->owed_bytes = 0;
        return 0;
    }
    if (!throttle->active) {
        throttle->active = true;
        throttle->leaked_us = now_us;
    }
    if (pressure >= PRESSURE_FULL) {
        throttle->leaked_us = now_us;
        return LSM_WRITE_WAIT_US_MAX;
    }
    uint64_t rate = throttle->rate != 0 ? throttle->rate : RATE_INITIAL;
    rate = nk_max_u64(2 * rate / PRESSURE_FULL * (uint64_t)(PRESSURE_FULL - pressure), rate_min);
    uint64_t elapsed_us = nk_min_u64(now_us - throttle->leaked_us, NK_US_PER_SEC);
    uint64_t paid = rate * elapsed_us / NK_US_PER_SEC;
    if (paid > 0) {
        throttle->owed_bytes -= nk_min_u64(paid, throttle->owed_bytes);
        throttle->leaked_us = now_us;
    }
    uint64_t wait_us = (throttle->owed_bytes + pending_bytes) * NK_US_PER_SEC / rate;
    return nk_min_u64(wait_us, LSM_WRITE_WAIT_US_MAX);
}

/* ---- Level-0 throttling ---- */

/* Returns how full the active memtable is, in thousandths of a table. */
static uint64_t active_tables(const struct lsm_db *db)
{
    uint64_t bytes = lsm_memtable_bytes(db->active);
    return nk_min_u64(bytes * 1000 / db->engine->options.memtable_bytes, 1000);
}

/* Returns the progress of the running level-0 compactions, in thousandths of a table. */
static uint64_t merged_tables(const struct lsm_db *db)
{
    uint64_t merged = 0;
    NK_LIST_FOR_EACH (const struct lsm_compaction, compaction, &db->compactions, node) {
        if (compaction->pick.from == 0) {
            uint64_t done = atomic_load_explicit(&compaction->records_done, memory_order_relaxed);
            done = nk_min_u64(done, compaction->record_count);
            merged += compaction->pick.upper_count *
                      (done * 1000 / nk_max_u64(compaction->record_count, 1));
        }
    }
    return merged;
}

/* Maps `tables` linearly to a pressure that is 0 at `from` and PRESSURE_FULL at `to`. All arguments
 * are in thousandths of a table. */
static int64_t pressure_between(uint64_t tables, uint64_t from, uint64_t to)
{
    NK_ASSERT(to > from);
    return ((int64_t)tables - (int64_t)from) * PRESSURE_FULL / (int64_t)(to - from);
}

/* Returns the level-0 pressure. While a compaction merges n tables, writers add about n new ones,
 * so the table count peaks at about twice the number that remained to be merged. The result is
 * therefore the greater of two values:
 *
 *   - The soft pressure depends on the tables that remain to be merged. It rises from 3/4 of the
 *     slowdown threshold to half of the stop threshold.
 *   - The hard pressure depends on all tables. It rises over the last two tables before the stop
 *     threshold.
 *
 * The soft pressure never stops writes completely. A level-0 compaction may have to wait a second
 * for a deeper compaction, and a stall that long is unnecessary at half of the allowed table
 * count. */
static int64_t level_pressure(const struct lsm_db *db, uint64_t merged)
{
    const struct lsm_options *options = &db->engine->options;
    uint64_t slowdown = (uint64_t)options->l0_slowdown_files * 1000;
    uint64_t stop = (uint64_t)options->l0_stop_files * 1000;
    uint64_t tables =
        (db->versions.current->levels[0].count + db->immutable_count) * 1000 + active_tables(db);
    uint64_t left = tables - nk_min_u64(merged, tables);
    uint64_t from = slowdown / 4 * 3;
    int64_t soft = pressure_between(left, from, nk_max_u64(stop / 2, from + 1000));
    soft = soft < PRESSURE_SOFT_MAX ? soft : PRESSURE_SOFT_MAX;
    int64_t hard = pressure_between(tables, stop - nk_min_u64(stop - slowdown, 2000), stop);
    return soft > hard ? soft : hard;
}

static bool merging_l0(const struct lsm_db *db)
{
    NK_LIST_FOR_EACH (const struct lsm_compaction, compaction, &db->compactions, node) {
        if (compaction->pick.from == 0) {
            return true;
        }
    }
    return false;
}

uint64_t lsm_write_wait_us(struct lsm_db *db, size_t pending_bytes, uint64_t now_us)
{
    const struct lsm_options *options = &db->engine->options;
    struct lsm_throttle *throttle = &db->throttle;
    uint64_t tables = db->versions.current->levels[0].count + db->immutable_count + 1;
    if (tables * 4 <= (uint64_t)options->l0_slowdown_files * 3) {
        return lsm_throttle_wait_us(throttle, 0, 0, 0, now_us);
    }
    uint64_t merged = merged_tables(db);
    if (merging_l0(db)) {
        uint64_t left = db->l0_compacted * 1000 + merged;
        lsm_throttle_sample(throttle, left * nk_max_u64(options->memtable_bytes / 1000, 1), now_us);
    } else {
        /* Exclude the time between compactions from the rate estimate. */
        throttle->sampled_us = 0;
    }
    return lsm_throttle_wait_us(throttle, level_pressure(db, merged),
                                options->memtable_bytes / RATE_MIN_SHARE, pending_bytes, now_us);
}

/* ---- Memory throttling ---- */

uint64_t lsm_engine_write_wait_us(struct lsm_engine *engine, size_t pending_bytes, uint64_t now_us)
{
    uint64_t budget = engine->options.write_buffer_total_bytes;
    uint64_t from = budget / 16 * MEMORY_FROM;
    uint64_t zone = nk_max_u64(budget / 16 * (MEMORY_TO - MEMORY_FROM), 1);
    if (engine->memtable_bytes <= from) {
        return lsm_throttle_wait_us(&engine->throttle, 0, 0, 0, now_us);
    }
    uint64_t written = atomic_load_explicit(&engine->flushing_bytes, memory_order_relaxed);
    uint64_t used = engine->memtable_bytes - nk_min_u64(written, engine->memtable_bytes);
    lsm_throttle_sample(&engine->throttle, engine->freed_bytes + written, now_us);
    int64_t pressure = ((int64_t)used - (int64_t)from) * PRESSURE_FULL / (int64_t)zone;
    return lsm_throttle_wait_us(&engine->throttle, pressure, budget / RATE_MIN_SHARE, pending_bytes,
                                now_us);
}
