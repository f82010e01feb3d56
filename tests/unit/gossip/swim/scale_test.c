/* Tests failure detection among 100 members on a network that drops 1% of the packets. All times
 * are simulated. `tests/run long gossip-scale` runs the full versions. */

#include <criterion/criterion.h>
#include <stdio.h>
#include <stdlib.h>

#include "common/base/prng.h"
#include "lan.h"

#define MEMBERS     ((size_t)100)
#define CRASHES_MAX ((size_t)501)
#define POLL_MS     10
#define WAIT_MS_MAX 60000

static struct lan *lan;
static struct nk_prng prng;

static bool is_long_run(void)
{
    const char *value = getenv("NK_LONG");
    return value != NULL && strcmp(value, "1") == 0;
}

static void start_member(size_t machine)
{
    static const size_t seeds[] = {0, 1, 2};
    char node_id[16];
    (void)snprintf(node_id, sizeof node_id, "n%02u", (unsigned)machine);
    lan_start(lan, machine, node_id, seeds, NK_COUNT_OF(seeds));
}

static void wait_for_convergence(void)
{
    uint64_t deadline_ms = lan_now_ms(lan) + WAIT_MS_MAX;
    do {
        cr_assert_lt(lan_now_ms(lan), deadline_ms);
        lan_advance(lan, nk_prng_between(&prng, 1000, 2000));
    } while (!lan_has_converged(lan));
}

/* Starts the members at different times, so that their protocol periods are not aligned. */
static void start_cluster(void)
{
    nk_prng_init(&prng, 1);
    lan = lan_open(&(struct lan_options){
        .seed = 1, .delay_ms_min = 1, .delay_ms_max = 2, .drop_per_million = 10000});
    for (size_t i = 0; i < MEMBERS; i++) {
        start_member(i);
        lan_advance(lan, nk_prng_below(&prng, 60));
    }
    wait_for_convergence();
}

static void stop_cluster(void)
{
    lan_close(&lan);
}

TestSuite(swim_scale, .init = start_cluster, .fini = stop_cluster);

/* Waits until `count` processes list the member in the given state, and returns the time that this
 * took in milliseconds. The node IDs sort in the order of the machines. */
static uint64_t wait_for_state(size_t member, enum swim_state state, size_t count)
{
    for (uint64_t waited_ms = 0; waited_ms < WAIT_MS_MAX; waited_ms += POLL_MS) {
        size_t found = 0;
        for (size_t i = 0; i < MEMBERS; i++) {
            found += i != member && swim_member_at(lan_swim(lan, i), member)->state == state;
        }
        if (found >= count) {
            return waited_ms;
        }
        lan_advance(lan, POLL_MS);
    }
    cr_assert_fail("member %zu did not reach state %d", member, (int)state);
    return WAIT_MS_MAX;
}

static int compare_durations(const void *a, const void *b)
{
    uint64_t first = *(const uint64_t *)a;
    uint64_t second = *(const uint64_t *)b;
    return (first > second) - (first < second);
}

/* The time until some member probes the crashed member is exponentially distributed, with a median
 * of 0.7 s, and the probe takes 1 s. This leaves 3.3 s after the first suspicion. The short version
 * checks only that part, because the median of the total requires hundreds of samples. */
Test(swim_scale, every_member_detects_a_crash_within_five_seconds_at_the_median)
{
    size_t count = is_long_run() ? CRASHES_MAX : 5;
    uint64_t total_ms[CRASHES_MAX];
    uint64_t after_suspicion_ms[CRASHES_MAX];
    for (size_t i = 0; i < count; i++) {
        size_t member = nk_prng_below(&prng, MEMBERS);
        lan_kill(lan, member);
        total_ms[i] = wait_for_state(member, SWIM_STATE_SUSPECT, 1);
        after_suspicion_ms[i] = wait_for_state(member, SWIM_STATE_FAILED, MEMBERS - 1);
        total_ms[i] += after_suspicion_ms[i];
        start_member(member);
        wait_for_convergence();
    }
    cr_expect_eq(lan_failure_count(lan), count * (MEMBERS - 1));
    qsort(total_ms, count, sizeof *total_ms, compare_durations);
    qsort(after_suspicion_ms, count, sizeof *after_suspicion_ms, compare_durations);
    cr_expect_leq(after_suspicion_ms[count / 2], 3300);
    if (is_long_run()) {
        printf("%zu crashes: median %" PRIu64 " ms, p99 %" PRIu64 " ms\n", count,
               total_ms[count / 2], total_ms[count * 99 / 100]);
        cr_expect_leq(total_ms[count / 2], 5000);
    }
}

/* Packet loss rarely causes a suspicion, so this test pauses a member until it has been a
 * suspect for two seconds. */
Test(swim_scale, a_refutation_reaches_every_member_in_time)
{
    for (size_t i = is_long_run() ? 200 : 3; i > 0; i--) {
        size_t member = nk_prng_below(&prng, MEMBERS);
        lan_pause(lan, member);
        (void)wait_for_state(member, SWIM_STATE_SUSPECT, 1);
        lan_advance(lan, 2000);
        lan_resume(lan, member);
        wait_for_convergence();
    }
    cr_expect_eq(lan_failure_count(lan), 0);
}

Test(swim_scale, packet_loss_does_not_fail_a_live_member)
{
    uint64_t seconds = is_long_run() ? 24 * 3600 : 30;
    lan_advance(lan, seconds * NK_MS_PER_SEC);
    printf("%" PRIu64 " s: %" PRIu64 " packets, %" PRIu64 " suspect events\n", seconds,
           lan_packet_count(lan), lan_suspicion_count(lan));
    cr_expect_eq(lan_failure_count(lan), 0);
}
