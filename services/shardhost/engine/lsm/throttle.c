/* Too many level-0 tables slow down reads, and unflushed memtables consume memory. Simply stopping
 * writes at a threshold would cause stalls of several seconds. Instead, two rules limit the write
 * rate of the whole engine, and each settles where it matches the rate of background work.
 *
 * The debt rule admits a fixed number of bytes, the allowance, in the time that the compactions
 * need to repay the current debt:
 *
 *   allowed rate = allowance * rate of compactions / debt
 *
 * A small debt imposes practically no limit. Under a saturating load, the debt levels off at the
 * work that one allowance of writes causes. This holds for any number of databases, any write
 * amplification and any compression ratio, whereas a threshold in bytes would depend on all three.
 *
 * The memory rule has a limit that must not be exceeded, so it follows the pressure, which rises
 * from 0 to 1 as the memtables approach their budget:
 *
 *   allowed rate = 2 * (1 - pressure) * rate of flushes
 *
 * The rates of background work are averaged over about a second. Each write adds its size to a
 * bucket that drains at the allowed rate, and the next write waits until the bucket is empty. */

#include "services/shardhost/engine/lsm/throttle.h"

#include "common/base/assert.h"
#include "services/shardhost/engine/lsm/db.h"

/* The pressure at which writes stop. */
#define PRESSURE_FULL         1000

#define SMOOTH_US             NK_US_PER_SEC
#define SAMPLE_US             (200 * NK_US_PER_MS)

/* The rate in bytes per second that is assumed before the first measurement. */
#define RATE_INITIAL          (16 * NK_MIB)

/* The memory budget per 128 seconds is the lowest rate that the memory rule allows before it stops
 * writes, and the lowest rate of compactions that the debt rule assumes. */
#define RATE_MIN_SHARE        128

/* Writes are throttled while memtables use between 14/16 and 16/16 of the memory budget. For a
 * memtable that is being flushed, only the part that has not been written yet is counted. Its
 * memory is not freed until the flush completes, however, so peak usage can exceed the budget by
 * one memtable. */
#define MEMORY_FROM           14
#define MEMORY_TO             16

/* The approximate memory that a record occupies in addition to its key and value. */
#define RECORD_OVERHEAD_BYTES 64

/* The number of full memtables that the default memory budget holds. */
#define BUDGET_MEMTABLES      4

void lsm_throttle_sample(struct lsm_throttle *throttle, uint64_t drained, uint64_t now_us)
{
    uint64_t elapsed_us = now_us - throttle->sampled_us;
    if (throttle->sampled_us == 0 || drained < throttle->drained || elapsed_us > 10 * SMOOTH_US) {
        throttle->sampled_us = nk_max_u64(now_us, 1);
        throttle->drained = drained;
        return;
    }

    /* The first sample replaces the assumed rate as soon as a slice of work has ended. */
    if (elapsed_us == 0 || elapsed_us < nk_min_u64(throttle->measured_us, SAMPLE_US) ||
        (throttle->measured_us == 0 && drained == throttle->drained)) {
        return;
    }
    uint64_t sample = (drained - throttle->drained) * 1000 / elapsed_us * 1000;
    uint64_t total_us = throttle->measured_us + elapsed_us;
    throttle->rate = (throttle->rate * throttle->measured_us + sample * elapsed_us) / total_us;
    throttle->measured_us = nk_min_u64(total_us, SMOOTH_US);
    throttle->rate = nk_max_u64(throttle->rate, 1);
    throttle->drained = drained;
    throttle->sampled_us = now_us;
}

static uint64_t background_rate(const struct lsm_throttle *throttle)
{
    return throttle->rate != 0 ? throttle->rate : RATE_INITIAL;
}

/* Starts or stops throttling, and returns `active`. */
static bool set_active(struct lsm_throttle *throttle, bool active, uint64_t now_us)
{
    if (throttle->active != active) {
        throttle->active = active;
        throttle->owed_bytes = 0;
        throttle->leaked_us = now_us;
    }
    return active;
}

/* Drains the bucket at `rate` bytes per second, and returns the time until it will be empty. */
static uint64_t drain_bucket(struct lsm_throttle *throttle, uint64_t rate, size_t pending_bytes,
                             uint64_t now_us)
{
    uint64_t elapsed_us = nk_min_u64(now_us - throttle->leaked_us, NK_US_PER_SEC);
    uint64_t paid = rate * elapsed_us / NK_US_PER_SEC;
    if (paid > 0) {
        throttle->owed_bytes -= nk_min_u64(paid, throttle->owed_bytes);
        throttle->leaked_us = now_us;
    }
    uint64_t wait_us = (throttle->owed_bytes + pending_bytes) * NK_US_PER_SEC / nk_max_u64(rate, 1);
    return nk_min_u64(wait_us, LSM_WRITE_WAIT_US_MAX);
}

uint64_t lsm_throttle_wait_us(struct lsm_throttle *throttle, int64_t pressure, uint64_t rate_min,
                              size_t pending_bytes, uint64_t now_us)
{
    if (!set_active(throttle, pressure > 0, now_us)) {
        return 0;
    }
    if (pressure >= PRESSURE_FULL) {
        throttle->leaked_us = now_us;
        return LSM_WRITE_WAIT_US_MAX;
    }
    uint64_t rate =
        2 * background_rate(throttle) / PRESSURE_FULL * (uint64_t)(PRESSURE_FULL - pressure);
    return drain_bucket(throttle, nk_max_u64(rate, rate_min), pending_bytes, now_us);
}

/* ---- Debt throttling ---- */

/* Returns the time that the compactions need to repay the debt, in milliseconds. */
static uint64_t repayment_ms(const struct lsm_engine *engine)
{
    uint64_t rate = nk_max_u64(background_rate(&engine->debt_throttle),
                               engine->options.write_buffer_total_bytes / RATE_MIN_SHARE);
    return engine->debt_bytes * NK_MS_PER_SEC / rate;
}

void lsm_engine_advance_clock(struct lsm_engine *engine, uint64_t now_us)
{
    NK_ASSERT(now_us >= engine->now_us);
    if (engine->debt_bytes > 0 || engine->subcompactions_open > 0) {
        engine->merging_us += now_us - engine->now_us;
        lsm_throttle_sample(&engine->debt_throttle, engine->merged_bytes, engine->merging_us);
    }
    engine->now_us = now_us;
    nk_gauge_set(&engine->stats.compaction_debt_us, (int64_t)(repayment_ms(engine) * NK_US_PER_MS));
}

/* Returns the allowance of the debt rule. A database that receives all writes gains this much in
 * level 0 during each compaction. Less than LSM_L0_TRIGGER tables would leave the workers idle
 * between compactions, and more than l0_slowdown_files would come close to stopping its writes. */
static uint64_t allowance_bytes(const struct lsm_options *options)
{
    uint64_t memtable_bytes =
        nk_min_u64(options->memtable_bytes, options->write_buffer_total_bytes / BUDGET_MEMTABLES);
    return memtable_bytes * (LSM_L0_TRIGGER + options->l0_slowdown_files) / 2;
}

void lsm_engine_admit_write(struct lsm_engine *engine, size_t bytes)
{
    lsm_throttle_charge(&engine->debt_throttle, bytes + RECORD_OVERHEAD_BYTES);
}

uint64_t lsm_engine_debt_wait_us(struct lsm_engine *engine, uint64_t now_us)
{
    uint64_t time_ms = repayment_ms(engine);
    if (!set_active(&engine->debt_throttle, time_ms > 0, now_us)) {
        return 0;
    }
    uint64_t rate = allowance_bytes(&engine->options) * NK_MS_PER_SEC / time_ms;
    return drain_bucket(&engine->debt_throttle, rate, 0, now_us);
}

bool lsm_level0_is_full(const struct lsm_db *db)
{
    return db->versions.current->levels[0].count + db->immutable_count >=
           db->engine->options.l0_stop_files;
}

/* ---- Memory throttling ---- */

uint64_t lsm_engine_memory_wait_us(struct lsm_engine *engine, size_t pending_bytes, uint64_t now_us)
{
    uint64_t budget = engine->options.write_buffer_total_bytes;
    uint64_t from = budget / 16 * MEMORY_FROM;
    uint64_t zone = nk_max_u64(budget / 16 * (MEMORY_TO - MEMORY_FROM), 1);
    if (engine->memtable_bytes <= from) {
        return lsm_throttle_wait_us(&engine->memory_throttle, 0, 0, 0, now_us);
    }
    uint64_t written = atomic_load_explicit(&engine->flushing_bytes, memory_order_relaxed);
    uint64_t used = engine->memtable_bytes - nk_min_u64(written, engine->memtable_bytes);
    lsm_throttle_sample(&engine->memory_throttle, engine->freed_bytes + written, now_us);
    int64_t pressure = ((int64_t)used - (int64_t)from) * PRESSURE_FULL / (int64_t)zone;
    return lsm_throttle_wait_us(&engine->memory_throttle, pressure, budget / RATE_MIN_SHARE,
                                pending_bytes, now_us);
}
