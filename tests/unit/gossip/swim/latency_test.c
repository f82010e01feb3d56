/* Tests SWIM at long round-trip times, with the handshake that a cluster secret adds. */

#include <criterion/criterion.h>
#include <stdio.h>

#include "lan.h"

TestSuite(swim_latency, .timeout = 60);

#define RUNS  50
#define NODES ((size_t)5)

static const size_t seeds[] = {0, 1};

/* Starts a cluster in which the last `distant_count` nodes are 500 ms away from all others. */
static struct lan *start_cluster(uint64_t seed, size_t distant_count, uint32_t drop_per_million)
{
    struct lan *lan = lan_open(&(struct lan_options){.seed = seed,
                                                     .delay_ms_min = 1,
                                                     .delay_ms_max = 2,
                                                     .drop_per_million = drop_per_million,
                                                     .first_response_ms = 3000,
                                                     .handshake_round_trips = 1});
    for (size_t i = 0; i < NODES; i++) {
        char node_id[8];
        (void)snprintf(node_id, sizeof node_id, "n%zu", i + 1);
        lan_set_distance(lan, i, i + distant_count >= NODES ? 250 : 0);
        lan_start(lan, i, node_id, seeds, NK_COUNT_OF(seeds));
    }
    lan_advance(lan, 30000);
    cr_assert(lan_has_converged(lan), "seed %llu", (unsigned long long)seed);
    return lan;
}

Test(swim_latency, distant_members_are_never_suspected)
{
    for (uint64_t seed = 1; seed <= RUNS; seed++) {
        struct lan *lan = start_cluster(seed, seed % 2 == 0 ? 1 : NODES, 10000);
        lan_advance(lan, 120000);
        cr_expect_eq(lan_suspicion_count(lan), 0, "seed %llu", (unsigned long long)seed);
        lan_close(&lan);
    }
}

Test(swim_latency, timeouts_adapt_to_increasing_latency)
{
    for (uint64_t seed = 1; seed <= RUNS; seed++) {
        struct lan *lan = start_cluster(seed, 0, 0);
        for (uint32_t delay_ms = 300; delay_ms <= 900; delay_ms += 300) {
            lan_set_distance(lan, 0, delay_ms);
            lan_advance(lan, 30000);
        }
        cr_expect_eq(lan_suspicion_count(lan), 0, "seed %llu", (unsigned long long)seed);
        lan_close(&lan);
    }
}

Test(swim_latency, duplicate_does_not_displace_a_distant_member)
{
    for (uint64_t seed = 1; seed <= RUNS; seed++) {
        struct lan *lan = start_cluster(seed, 1, 0);
        lan_rewind_clock(lan);
        lan_start(lan, NODES, "n5", seeds, NK_COUNT_OF(seeds));
        lan_advance(lan, 20000);
        cr_expect(swim_holds_node_id(lan_swim(lan, NODES - 1)), "seed %llu",
                  (unsigned long long)seed);
        cr_expect_not_null(swim_conflict(lan_swim(lan, NODES)));
        lan_close(&lan);
    }
}

Test(swim_latency, suspects_a_nearby_member_after_one_period)
{
    struct lan *lan = lan_open(&(struct lan_options){
        .seed = 1, .delay_ms_min = 1, .delay_ms_max = 1, .first_response_ms = 3000});
    lan_start(lan, 0, "n1", NULL, 0);
    lan_start(lan, 1, "n2", seeds, 1);
    lan_advance(lan, 10500);
    lan_kill(lan, 1);
    lan_advance(lan, 1600);
    cr_expect_eq(swim_member_at(lan_swim(lan, 0), 1)->state, SWIM_STATE_SUSPECT);
    lan_advance(lan, 3000);
    cr_expect_eq(swim_member_at(lan_swim(lan, 0), 1)->state, SWIM_STATE_FAILED);
    lan_close(&lan);
}
