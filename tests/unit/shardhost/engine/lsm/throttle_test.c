#include "services/shardhost/engine/lsm/throttle.h"

#include <criterion/criterion.h>
#include <criterion/new/assert.h>
#include <stdio.h>

#include "common/base/prng.h"
#include "common/base/units.h"
#include "services/shardhost/engine/lsm/db.h"
#include "tests/unit/shardhost/engine/lsm/rig.h"

TestSuite(lsm_throttle, .timeout = 60);

/* ---- Leaky bucket ---- */

Test(lsm_throttle, no_delay_without_pressure)
{
    struct lsm_throttle throttle = {0};
    lsm_throttle_charge(&throttle, 1000000);
    cr_expect_eq(lsm_throttle_wait_us(&throttle, 0, 1, 0, 1000), 0);
    cr_expect_eq(lsm_throttle_wait_us(&throttle, 500, 1, 0, 2000), 0,
                 "writes before throttling began must not be charged");
}

Test(lsm_throttle, half_pressure_allows_drain_rate)
{
    struct lsm_throttle throttle = {.rate = 1000000};
    uint64_t now_us = 1000;
    uint64_t written = 0;
    cr_expect_eq(lsm_throttle_wait_us(&throttle, 500, 1, 0, now_us), 0);
    while (now_us < 2001000) {
        lsm_throttle_charge(&throttle, 1000);
        written += 1000;
        now_us += lsm_throttle_wait_us(&throttle, 500, 1, 0, now_us);
    }
    cr_expect_geq(written, 1990000);
    cr_expect_leq(written, 2010000);
}

/* Pending writes are charged in the same way as completed writes, so that a burst is not admitted
 * all at once. */
Test(lsm_throttle, pending_bytes_count_as_written)
{
    struct lsm_throttle throttle = {.rate = 1000000, .active = true, .leaked_us = 1000};
    lsm_throttle_charge(&throttle, 1000);
    cr_expect_eq(lsm_throttle_wait_us(&throttle, 500, 1, 0, 1000), 1000);
    cr_expect_eq(lsm_throttle_wait_us(&throttle, 500, 1, 9000, 1000), 10000);
    cr_expect_eq(lsm_throttle_wait_us(&throttle, 0, 1, 9000, 1000), 0);
}

Test(lsm_throttle, delay_grows_gradually)
{
    uint64_t last_us = 0;
    for (int64_t pressure = 1; pressure < 1000; pressure += 37) {
        struct lsm_throttle throttle = {.rate = 10000000, .active = true, .leaked_us = 1000};
        lsm_throttle_charge(&throttle, 1000);
        uint64_t wait_us = lsm_throttle_wait_us(&throttle, pressure, 1, 0, 1000);
        cr_expect_geq(wait_us, last_us);
        cr_expect_leq(wait_us, 2 * last_us + 50, "pressure %d", (int)pressure);
        last_us = wait_us;
    }
    struct lsm_throttle throttle = {.rate = 10000000};
    cr_expect_eq(lsm_throttle_wait_us(&throttle, 1000, 1, 0, 1000), LSM_WRITE_WAIT_US_MAX);
}

Test(lsm_throttle, tracks_drain_rate)
{
    struct lsm_throttle throttle = {0};
    uint64_t now_us = 1000;
    for (uint64_t drained = 0; drained < 50000000; drained += 300000) {
        lsm_throttle_sample(&throttle, drained, now_us);

        /* This corresponds to 5 MB per second. */
        now_us += 60 * NK_US_PER_MS;
    }
    cr_expect_geq(throttle.rate, 4500000);
    cr_expect_leq(throttle.rate, 5500000);
}

/* ---- Simulated write storm with one writer, one worker and a slow disk ---- */

struct storm {
    struct rig rig;
    struct nk_prng prng;
    uint64_t now_us;

    /* The time at which the running slice ends, or 0 if the worker is idle. */
    uint64_t end_us;

    /* The write speed of the disk in bytes per second. */
    uint64_t disk_rate;

    /* The number of bytes that background jobs have written so far. */
    uint64_t bytes_seen;
    uint64_t index;

    /* The longest delay between two writes. */
    uint64_t wait_us_max;
    size_t l0_max;
    size_t memory_max;
};

static void run_worker(struct storm *storm)
{
    if (storm->end_us != 0 && storm->now_us >= storm->end_us) {
        lsm_work_ended(storm->rig.db, storm->now_us);
        storm->end_us = 0;
    }
    if (storm->end_us == 0 && lsm_engine_pick(storm->rig.engine, storm->now_us) != NULL) {
        struct lsm_stats *stats = lsm_engine_stats(storm->rig.engine);
        bool more;
        cr_assert_eq(lsm_work(storm->rig.db, 16 * NK_KIB, &more), NK_OK);
        uint64_t bytes =
            nk_counter_get(&stats->compacted_bytes) + nk_counter_get(&stats->flushed_bytes);
        storm->end_us =
            storm->now_us + 1 + (bytes - storm->bytes_seen) * NK_US_PER_SEC / storm->disk_rate;
        storm->bytes_seen = bytes;
    }
}

static void write_one(struct storm *storm)
{
    char key[16];
    char value[100];
    (void)snprintf(key, sizeof key, "key-%06u", (unsigned)nk_prng_below(&storm->prng, 20000));
    for (size_t i = 0; i < sizeof value - 1; i++) {
        value[i] = (char)nk_prng_between(&storm->prng, 33, 126);
    }
    value[sizeof value - 1] = '\0';
    lsm_engine_admit_write(storm->rig.engine, strlen(key) + strlen(value));
    rig_put(&storm->rig, ++storm->index, key, value);
}

static void record_peaks(struct storm *storm)
{
    struct lsm_shape shape;
    lsm_get_shape(storm->rig.db, &shape);
    storm->l0_max = nk_max_size(storm->l0_max, shape.levels[0].table_count);
    storm->memory_max = nk_max_size(storm->memory_max, shape.memtable_bytes);
}

static void run_storm(struct storm *storm, uint64_t until_us)
{
    uint64_t last_write_us = storm->now_us;
    while (storm->now_us < until_us) {
        run_worker(storm);
        uint64_t wait_us =
            nk_max_u64(lsm_engine_debt_wait_us(storm->rig.engine, storm->now_us),
                       lsm_engine_memory_wait_us(storm->rig.engine, 0, storm->now_us));
        if (lsm_level0_is_full(storm->rig.db)) {
            wait_us = LSM_WRITE_WAIT_US_MAX;
        }
        if (wait_us == 0) {
            uint64_t waited_us = storm->now_us - last_write_us;
            storm->wait_us_max = nk_max_u64(storm->wait_us_max, waited_us);
            write_one(storm);
            last_write_us = storm->now_us;
            storm->now_us += 4;
        } else {
            uint64_t next_us = storm->now_us + wait_us;
            storm->now_us = storm->end_us != 0 ? nk_min_u64(next_us, storm->end_us) : next_us;
        }
        record_peaks(storm);
    }
}

Test(lsm_throttle, write_storm_is_slowed_but_never_stopped)
{
    static struct storm storm;
    struct lsm_options options = rig_options();
    options.memtable_bytes = 64 * NK_KIB;
    options.write_buffer_total_bytes = 256 * NK_KIB;
    options.table_bytes = 64 * NK_KIB;
    options.compression = LSM_COMPRESSION_NONE;
    options.max_background_jobs = 1;
    memset(&storm, 0, sizeof storm);
    rig_init(&storm.rig, 1, &options);
    rig_must_open(&storm.rig);
    nk_prng_init(&storm.prng, 7);
    storm.now_us = 1000;
    storm.disk_rate = 4 * NK_MIB;
    run_storm(&storm, 20 * NK_US_PER_SEC);
    uint64_t written = storm.index * 110;
    cr_expect_lt(storm.wait_us_max, LSM_WRITE_WAIT_US_MAX);
    cr_expect_leq(storm.l0_max, 12);
    cr_expect_leq(storm.memory_max, options.write_buffer_total_bytes * 5 / 4);
    cr_expect_gt(written, 4 * NK_MIB, "the writer must make progress");
    if (storm.end_us != 0) {
        lsm_work_ended(storm.rig.db, storm.now_us);
    }
    rig_deinit(&storm.rig);
}

/* Opens a database whose level 0 is due for compaction, with its compactions held. */
static void open_with_debt(struct rig *rig)
{
    struct lsm_options options = rig_options();
    rig_init(rig, 1, &options);
    rig_must_open(rig);
    lsm_hold_compactions(rig->db, true);
    static char value[8000];
    struct nk_prng prng;
    nk_prng_init(&prng, 1);
    for (uint64_t index = 1; index <= 4; index++) {
        for (size_t i = 0; i < sizeof value - 1; i++) {
            value[i] = (char)nk_prng_between(&prng, 1, 255);
        }
        rig_put(rig, index, "key", value);
        rig_flush(rig);
    }
    cr_assert_gt(nk_gauge_get(&lsm_engine_stats(rig->engine)->compaction_debt_bytes), 0);
}

Test(lsm_throttle, compactions_without_progress_do_not_stop_writes)
{
    struct rig rig;
    open_with_debt(&rig);
    lsm_hold_compactions(rig.db, false);
    struct lsm_throttle *throttle = &rig.engine->debt_throttle;
    *throttle = (struct lsm_throttle){.rate = NK_MIB, .measured_us = NK_US_PER_SEC};
    for (size_t i = 0; i < 600; i++) {
        cr_assert_null(lsm_engine_pick_flush(rig.engine, rig.now_us += 100 * NK_US_PER_MS));
    }
    cr_assert_lt(throttle->rate, 100);
    cr_expect_eq(lsm_engine_debt_wait_us(rig.engine, rig.now_us), 0);
    lsm_engine_admit_write(rig.engine, 1);
    uint64_t wait_us = lsm_engine_debt_wait_us(rig.engine, rig.now_us);
    cr_expect(wait_us > 0 && wait_us < LSM_WRITE_WAIT_US_MAX, "%llu", (unsigned long long)wait_us);
    rig_deinit(&rig);
}

Test(lsm_throttle, debt_that_cannot_be_repaid_does_not_delay_writes)
{
    struct rig rig;
    open_with_debt(&rig);
    for (size_t held = 2; held-- > 0;) {
        lsm_hold_compactions(rig.db, held);
        cr_assert_null(lsm_engine_pick_flush(rig.engine, rig.now_us));
        cr_expect_eq(lsm_engine_debt_wait_us(rig.engine, rig.now_us), 0);
        lsm_engine_admit_write(rig.engine, NK_GIB);
        cr_expect_eq(lsm_engine_debt_wait_us(rig.engine, rig.now_us),
                     held ? 0 : LSM_WRITE_WAIT_US_MAX);
    }
    cr_assert_eq(rig_work(&rig, SIZE_MAX), NK_OK);
    cr_expect_eq(lsm_engine_debt_wait_us(rig.engine, rig.now_us), 0);
    rig_deinit(&rig);
}
