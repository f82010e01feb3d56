/* Tests that the epoch increases strictly despite clock changes, restarts and disk errors. */

#include <criterion/criterion.h>

#include "common/base/codec.h"
#include "services/gossip/epoch.h"
#include "tests/unit/fake_env/fake_env.h"

TestSuite(gossip_epoch, .timeout = 10);

#define WALL_MS      ((uint64_t)1600000000000)
#define EPOCH_MAX    ((uint64_t)1 << 62)
#define CEILING_STEP ((uint64_t)60000 << 12)

static void put_ceiling(struct fake_env *fake, const void *data, size_t size)
{
    const struct nk_meta *meta = &fake->env.meta;
    cr_assert_eq(meta->ops->put(meta->ctx, nk_bytes_of_string("epoch"), nk_bytes_of(data, size)),
                 NK_OK);
}

/* Returns the next epoch and runs the pending worker jobs. */
static uint64_t next_of(struct fake_env *fake, struct gossip_epoch *epoch, uint64_t wall_ms)
{
    uint64_t next = gossip_epoch_next(epoch, wall_ms);
    fake_env_run_jobs(fake);
    return next;
}

Test(gossip_epoch, increases_and_follows_the_clock)
{
    struct fake_env fake;
    fake_env_open(&fake);
    struct gossip_epoch epoch;
    cr_assert_eq(gossip_epoch_open(&epoch, &fake.env, WALL_MS), NK_OK);
    static const struct {
        uint64_t wall_ms;
        uint64_t epoch;
    } cases[] = {
        {WALL_MS, WALL_MS << 12},
        {WALL_MS, (WALL_MS << 12) + 1},
        {WALL_MS + 1, (WALL_MS + 1) << 12},
        /* The clock moves backward. */
        {WALL_MS - 1000, ((WALL_MS + 1) << 12) + 1},
        {0, ((WALL_MS + 1) << 12) + 2},
        /* The epoch waits for a new ceiling, and the clock is clamped to its maximum. */
        {UINT64_MAX, (WALL_MS << 12) + CEILING_STEP * 3 / 4},
        {UINT64_MAX, (EPOCH_MAX >> 13) << 12},
        {WALL_MS, ((EPOCH_MAX >> 13) << 12) + 1},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        cr_expect_eq(next_of(&fake, &epoch, cases[i].wall_ms), cases[i].epoch, "case %zu", i);
        cr_expect(!epoch.unsafe, "case %zu", i);
    }
    fake_env_close(&fake);
}

Test(gossip_epoch, increases_across_restarts)
{
    struct fake_env fake;
    fake_env_open(&fake);
    uint64_t last = 0;
    for (size_t start = 0; start < 10; start++) {
        struct gossip_epoch epoch;
        cr_assert_eq(gossip_epoch_open(&epoch, &fake.env, WALL_MS), NK_OK);
        for (size_t i = 0; i < 5000; i++) {
            uint64_t next = next_of(&fake, &epoch, start % 2 == 0 ? WALL_MS : 1);
            cr_assert_gt(next, last, "start %zu, change %zu", start, i);
            last = next;
        }
    }
    fake_env_close(&fake);
}

Test(gossip_epoch, increases_after_a_crash_that_follows_a_clock_jump)
{
    struct fake_env fake;
    fake_env_open(&fake);
    struct gossip_epoch crashed;
    cr_assert_eq(gossip_epoch_open(&crashed, &fake.env, WALL_MS), NK_OK);
    uint64_t last = gossip_epoch_next(&crashed, WALL_MS + 3600000);

    /* The job that writes the new ceiling has not run. */
    struct gossip_epoch restarted;
    cr_assert_eq(gossip_epoch_open(&restarted, &fake.env, WALL_MS), NK_OK);
    cr_expect_gt(next_of(&fake, &restarted, WALL_MS), last);
    fake_env_close(&fake);
}

Test(gossip_epoch, persists_the_ceiling_rarely)
{
    struct fake_env fake;
    fake_env_open(&fake);
    struct gossip_epoch epoch;
    cr_assert_eq(gossip_epoch_open(&epoch, &fake.env, WALL_MS), NK_OK);
    for (uint64_t ms = 0; ms < 60000; ms++) {
        (void)next_of(&fake, &epoch, WALL_MS + ms);
    }
    cr_expect_eq(fake.calls[FAKE_ENV_META_PUT], 2);
    (void)next_of(&fake, &epoch, WALL_MS + 61000);
    cr_expect_eq(fake.calls[FAKE_ENV_META_PUT], 3);
    cr_expect_eq(fake.loop_calls[FAKE_ENV_META_PUT], 1, "only before the loop starts");
    fake_env_close(&fake);
}

Test(gossip_epoch, exceeds_observed_epochs)
{
    struct fake_env fake;
    fake_env_open(&fake);
    struct gossip_epoch epoch;
    cr_assert_eq(gossip_epoch_open(&epoch, &fake.env, WALL_MS), NK_OK);
    uint64_t first = next_of(&fake, &epoch, WALL_MS);
    cr_expect(gossip_epoch_observe(&epoch, first - 1));
    cr_expect_eq(next_of(&fake, &epoch, WALL_MS), first + 1);
    cr_expect(gossip_epoch_observe(&epoch, first + 1000));
    cr_expect_eq(next_of(&fake, &epoch, WALL_MS), first + 1001);
    fake_env_close(&fake);
}

Test(gossip_epoch, delays_changes_until_the_ceiling_is_persisted)
{
    struct fake_env fake;
    fake_env_open(&fake);
    struct gossip_epoch epoch;
    cr_assert_eq(gossip_epoch_open(&epoch, &fake.env, WALL_MS), NK_OK);
    cr_expect_not(gossip_epoch_awaits_ceiling(&epoch));
    cr_assert(gossip_epoch_observe(&epoch, epoch.ceiling + 1));
    cr_expect(gossip_epoch_awaits_ceiling(&epoch));
    fake_env_run_jobs(&fake);
    cr_expect_not(gossip_epoch_awaits_ceiling(&epoch));
    cr_expect_lt(gossip_epoch_next(&epoch, WALL_MS), epoch.ceiling);
    fake_env_close(&fake);
}

Test(gossip_epoch, ignores_out_of_range_epochs)
{
    struct fake_env fake;
    fake_env_open(&fake);
    struct gossip_epoch epoch;
    cr_assert_eq(gossip_epoch_open(&epoch, &fake.env, WALL_MS), NK_OK);
    static const uint64_t impossible[] = {EPOCH_MAX - CEILING_STEP, EPOCH_MAX, UINT64_MAX};
    for (size_t i = 0; i < NK_COUNT_OF(impossible); i++) {
        cr_expect(!gossip_epoch_observe(&epoch, impossible[i]), "case %zu", i);
    }
    cr_expect_eq(next_of(&fake, &epoch, WALL_MS), WALL_MS << 12);
    /* The ceiling that is persisted for the highest valid epoch must be loadable after a
     * restart. */
    cr_expect(gossip_epoch_observe(&epoch, EPOCH_MAX - CEILING_STEP - 1));
    uint64_t last = next_of(&fake, &epoch, WALL_MS);
    cr_assert_eq(gossip_epoch_open(&epoch, &fake.env, WALL_MS), NK_OK);
    cr_expect_gt(next_of(&fake, &epoch, WALL_MS), last);
    fake_env_close(&fake);
}

Test(gossip_epoch, recovers_from_a_corrupt_ceiling)
{
    static const uint8_t bytes[9] = {0, 0, 0, 0, 0, 0, 0, 0xff, 0};
    uint8_t highest[8];
    uint8_t too_high[8];
    nk_put_u64(highest, EPOCH_MAX);
    nk_put_u64(too_high, EPOCH_MAX + 1);
    const struct {
        const uint8_t *data;
        size_t size;
        bool estimated;
    } cases[] = {
        {bytes, 0, true}, {bytes, 7, true},    {bytes, 9, true},
        {bytes, 8, true}, {too_high, 8, true}, {highest, 8, false},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct fake_env fake;
        fake_env_open(&fake);
        /* Simulate a previous run, which may have used every epoch up to the persisted ceiling. */
        struct gossip_epoch epoch;
        cr_assert_eq(gossip_epoch_open(&epoch, &fake.env, WALL_MS), NK_OK);
        (void)next_of(&fake, &epoch, WALL_MS);
        uint64_t ceiling = epoch.ceiling;
        put_ceiling(&fake, cases[i].data, cases[i].size);
        cr_assert_eq(gossip_epoch_open(&epoch, &fake.env, WALL_MS), NK_OK, "case %zu", i);
        cr_expect_eq(epoch.estimated, cases[i].estimated, "case %zu", i);
        uint64_t next = next_of(&fake, &epoch, WALL_MS);
        cr_expect_gt(next, ceiling, "case %zu", i);

        /* The corrupt value must have been replaced with a valid ceiling. */
        if (cases[i].estimated) {
            cr_assert_eq(gossip_epoch_open(&epoch, &fake.env, 0), NK_OK, "case %zu", i);
            cr_expect(!epoch.estimated, "case %zu", i);
            cr_expect_gt(next_of(&fake, &epoch, 0), next, "case %zu", i);
        }
        fake_env_close(&fake);
    }
}

Test(gossip_epoch, returns_read_errors)
{
    struct fake_env fake;
    fake_env_open(&fake);
    fake_env_fail(&fake, FAKE_ENV_META_GET, 1, NK_IO);
    struct gossip_epoch epoch;
    cr_expect_eq(gossip_epoch_open(&epoch, &fake.env, WALL_MS), NK_IO);
    fake_env_close(&fake);
}

Test(gossip_epoch, retries_failed_writes)
{
    struct fake_env fake;
    fake_env_open(&fake);
    struct gossip_epoch epoch;
    fake_env_fail_from(&fake, FAKE_ENV_META_PUT, 1, NK_NO_SPACE);
    cr_assert_eq(gossip_epoch_open(&epoch, &fake.env, WALL_MS), NK_OK);
    uint64_t first = next_of(&fake, &epoch, WALL_MS);
    cr_expect(epoch.unsafe);
    cr_expect_eq(next_of(&fake, &epoch, WALL_MS), first + 1);
    cr_expect(epoch.unsafe);
    cr_expect_eq(fake.calls[FAKE_ENV_META_PUT], 3);
    fake_env_clear_fault(&fake, FAKE_ENV_META_PUT);
    uint64_t last = next_of(&fake, &epoch, WALL_MS);
    cr_expect(!epoch.unsafe);
    cr_assert_eq(gossip_epoch_open(&epoch, &fake.env, WALL_MS), NK_OK);
    cr_expect_gt(next_of(&fake, &epoch, 0), last);
    fake_env_close(&fake);
}
