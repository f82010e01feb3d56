/* Compares random operations with the reference model (see history.h). */

#include <criterion/criterion.h>

#include "common/base/alloc.h"
#include "tests/unit/shardhost/engine/lsm/history.h"
#include "tests/unit/shardhost/engine/lsm/rig.h"

TestSuite(lsm_model, .timeout = 120);

static void run_seed(uint64_t seed, uint64_t steps)
{
    struct history *history = nk_alloc_zero(1, sizeof *history);
    history_begin(history, seed);
    for (uint64_t i = 0; i < steps; i++) {
        history_step(history, nk_prng_below(&history->prng, HISTORY_CHOICES));
    }
    history_end(history);
    nk_free(history);
}

Test(lsm_model, many_short_runs_match_model, .timeout = 86400)
{
    uint64_t seed_count = rig_is_long_run() ? 12500 : 60;
    for (uint64_t seed = 1; seed <= seed_count; seed++) {
        run_seed(seed, 800);
    }
}

Test(lsm_model, long_runs_match_model)
{
    for (uint64_t seed = 1001; seed <= 1003; seed++) {
        run_seed(seed, 10000);
    }
}
