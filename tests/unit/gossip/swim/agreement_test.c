/* Tests convergence with randomized faults. After any mix of lost, delayed and duplicated packets,
 * partitions, pauses, address changes and restarts, all processes must agree on who is alive. */

#include <criterion/criterion.h>
#include <stdio.h>

#include "common/base/prng.h"
#include "lan.h"

TestSuite(swim_agreement, .timeout = 120);

#define SEEDS        ((uint64_t)400)
#define NODES_MAX    ((size_t)9)
#define MACHINES     (2 * NODES_MAX)

/* The limit is generous because each process contacts only one failed member per period. */
#define AGREE_MS_MAX ((uint64_t)60000)

struct run {
    struct lan *lan;
    struct nk_prng prng;
    size_t node_count;

    /* The machine on which each node runs. */
    size_t machines[NODES_MAX];
    bool paused[NODES_MAX];
};

static void start(struct run *run, size_t node)
{
    static const size_t seeds[] = {0, 1};
    char node_id[16];
    (void)snprintf(node_id, sizeof node_id, "n%zu", node + 1);
    lan_start(run->lan, run->machines[node], node_id, seeds, 2);
}

/* Moves a node to a free machine. The first node never moves, so that one seed stays valid. */
static void move(struct run *run, size_t node)
{
    size_t machine = nk_prng_below(&run->prng, MACHINES);
    for (size_t i = 0; i < run->node_count; i++) {
        if (run->machines[i] == machine) {
            return;
        }
    }
    if (node > 0) {
        run->machines[node] = machine;
    }
}

static void resume(struct run *run, size_t node)
{
    if (run->paused[node]) {
        run->paused[node] = false;
        lan_resume(run->lan, run->machines[node]);
    }
}

static void inject_fault(struct run *run)
{
    size_t node = nk_prng_below(&run->prng, run->node_count);
    size_t machine = run->machines[node];
    switch (nk_prng_below(&run->prng, 6)) {
    case 0:
        lan_kill(run->lan, machine);
        run->paused[node] = false;
        break;
    case 1:
        if (!lan_is_running(run->lan, machine)) {
            move(run, node);
            start(run, node);
        }
        break;
    case 2:
        if (lan_is_running(run->lan, machine) && !run->paused[node]) {
            run->paused[node] = true;
            lan_pause(run->lan, machine);
        }
        break;
    case 3:
        resume(run, node);
        break;
    case 4:
        lan_set_side(run->lan, machine, (unsigned)nk_prng_below(&run->prng, 2));
        break;
    case 5:
        if (nk_prng_chance(&run->prng, 200000)) {
            lan_rewind_clock(run->lan);
        }
        break;
    }
}

static void end_faults(struct run *run)
{
    lan_stop_faults(run->lan);
    for (size_t machine = 0; machine < MACHINES; machine++) {
        lan_set_side(run->lan, machine, 0);
    }
    for (size_t node = 0; node < run->node_count; node++) {
        resume(run, node);
        if (!lan_is_running(run->lan, run->machines[node])) {
            start(run, node);
        }
    }
}

/* Returns the time to converge in milliseconds, or UINT64_MAX if the run failed. */
static uint64_t run_seed(uint64_t seed, uint64_t *out_hash)
{
    struct run run = {0};
    nk_prng_init(&run.prng, seed);
    struct lan_options options = {
        .seed = seed,
        .delay_ms_min = 1,
        .delay_ms_max = (uint32_t)nk_prng_between(&run.prng, 1, 400),
        .drop_per_million = (uint32_t)nk_prng_below(&run.prng, 300000),
        .duplicate_per_million = (uint32_t)nk_prng_below(&run.prng, 100000),
    };
    run.lan = lan_open(&options);
    run.node_count = nk_prng_between(&run.prng, 2, NODES_MAX);
    for (size_t node = 0; node < run.node_count; node++) {
        run.machines[node] = node;
        start(&run, node);
    }
    for (uint64_t faults = nk_prng_below(&run.prng, 60); faults > 0; faults--) {
        lan_advance(run.lan, nk_prng_below(&run.prng, 4000));
        inject_fault(&run);
    }
    end_faults(&run);
    uint64_t took_ms = 0;
    while (took_ms <= AGREE_MS_MAX && !lan_has_converged(run.lan)) {
        lan_advance(run.lan, 100);
        took_ms += 100;
    }
    /* The agreement must be stable. In each period, a process may send one ping and two push-pull
     * requests, each of which gets a response. */
    uint64_t packets = lan_packet_count(run.lan);
    lan_advance(run.lan, 10000);
    packets = lan_packet_count(run.lan) - packets;
    took_ms =
        lan_has_converged(run.lan) && packets <= 6 * 11 * run.node_count ? took_ms : UINT64_MAX;
    *out_hash = lan_trace_hash(run.lan);
    lan_close(&run.lan);
    return took_ms <= AGREE_MS_MAX ? took_ms : UINT64_MAX;
}

Test(swim_agreement, converges_after_random_faults)
{
    for (uint64_t seed = 1; seed <= SEEDS; seed++) {
        uint64_t hash;
        cr_expect_neq(run_seed(seed, &hash), UINT64_MAX, "seed %llu", (unsigned long long)seed);
    }
}

Test(swim_agreement, runs_are_deterministic)
{
    for (uint64_t seed = 1; seed <= 5; seed++) {
        uint64_t first;
        uint64_t second;
        (void)run_seed(seed, &first);
        (void)run_seed(seed, &second);
        cr_expect_eq(first, second, "seed %llu", (unsigned long long)seed);
    }
}

Test(swim_agreement, rejects_another_cluster_at_a_former_member_address)
{
    static const size_t seeds[] = {0};
    struct lan *lan = lan_open(&(struct lan_options){.seed = 1, .delay_ms_max = 1});
    lan_start(lan, 0, "n1", NULL, 0);
    lan_start(lan, 1, "n2", seeds, 1);
    lan_set_cluster(lan, 0, 'A');
    lan_set_cluster(lan, 1, 'A');
    lan_advance(lan, 5000);
    lan_kill(lan, 1);
    lan_start(lan, 1, "n2", NULL, 0);
    lan_set_cluster(lan, 1, 'B');
    lan_start(lan, 2, "n3", seeds, 1);
    lan_advance(lan, 10000);
    const struct swim *swim = lan_swim(lan, 2);
    cr_expect_not_null(swim_foreign(swim));
    for (size_t i = 0; i < swim_member_count(swim); i++) {
        cr_expect_neq(swim_member_at(swim, i)->cluster, 'B');
    }
    lan_close(&lan);
}
