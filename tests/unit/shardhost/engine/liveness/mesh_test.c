/* Runs the mesh under random faults. The invariants of mesh.h must hold throughout, and all stores
 * must support each other once the faults stop. Each injected protocol bug must violate an
 * invariant. */

#include <criterion/criterion.h>

#include "common/base/injected_bug.h"
#include "common/base/prng.h"
#include "common/base/units.h"

#include "mesh.h"

TestSuite(liveness_mesh, .timeout = 120);

#define SEED_COUNT     ((uint64_t)200)
#define BUG_SEED_COUNT ((uint64_t)2000)
#define ACTION_COUNT   60
#define SETTLE_MS      ((uint64_t)3000)

struct run {
    struct mesh *mesh;
    struct network *network;
    struct nk_prng prng;
    size_t store_count;
    char problem[160];
};

static void run_open(struct run *run, uint64_t seed)
{
    *run = (struct run){0};
    nk_prng_init(&run->prng, seed);
    run->store_count = nk_prng_between(&run->prng, 2, 5);
    /* Each kind of fault is disabled for some seeds and frequent for others. */
    struct network_options options = network_default_options(run->store_count, seed);
    options.delay_ms_min = 1;
    options.delay_ms_max = 1 + (uint32_t)nk_prng_below(&run->prng, 3) * 150;
    options.drop_per_million = (uint32_t)nk_prng_below(&run->prng, 3) * 100000;
    options.duplicate_per_million = (uint32_t)nk_prng_below(&run->prng, 3) * 100000;
    options.drift_permille = (uint32_t)nk_prng_below(&run->prng, 3) * 20;
    options.settings_differ = nk_prng_below(&run->prng, 2) == 0;
    run->mesh = mesh_open(&options, 100);
    run->network = mesh_network(run->mesh);
}

static void inject_fault(struct run *run)
{
    uint64_t store = nk_prng_between(&run->prng, 1, run->store_count);
    switch (nk_prng_below(&run->prng, 8)) {
    case 0:
        network_isolate(run->network, store);
        break;
    case 1:
    case 2:
        network_cut(run->network, store, store % run->store_count + 1);
        break;
    case 3:
        network_pause(run->network, store, nk_prng_between(&run->prng, 1, 1500));
        break;
    case 4:
    case 5:
        if (network_liveness(run->network, store) != NULL) {
            mesh_crash(run->mesh, store);
        }
        if (nk_prng_below(&run->prng, 2) == 0) {
            network_start(run->network, store);
        }
        break;
    default:
        network_heal(run->network);
        break;
    }
}

static bool is_fully_supported(const struct run *run)
{
    bool all = true;
    for (uint64_t store = 1; store <= run->store_count; store++) {
        for (uint64_t by = 1; by <= run->store_count; by++) {
            all = all && (store == by || mesh_supported(run->mesh, store, by));
        }
    }
    return all;
}

/* Stops the faults and checks that all losses are detected, that all stores support each other, and
 * that no further events occur. Returns a description of the failure, or NULL. */
static const char *settle(struct run *run)
{
    network_stop_faults(run->network);
    network_heal(run->network);
    for (uint64_t store = 1; store <= run->store_count; store++) {
        if (network_liveness(run->network, store) == NULL) {
            network_start(run->network, store);
        }
    }
    mesh_advance(run->mesh, SETTLE_MS);
    for (uint64_t from = 1; from <= run->store_count; from++) {
        for (uint64_t to = 1; to <= run->store_count; to++) {
            if (from != to) {
                mesh_append(run->mesh, from, to);
            }
        }
    }
    mesh_advance(run->mesh, 200);
    uint64_t events_before = mesh_event_count(run->mesh);
    if (!is_fully_supported(run)) {
        return "settle: support was not restored between all stores";
    }
    mesh_advance(run->mesh, 2000);
    if (mesh_event_count(run->mesh) != events_before || !is_fully_supported(run)) {
        return "settle: an event occurred without a fault";
    }
    return network_losses_detected(run->network) ? NULL : "settle: a lost frame was not detected";
}

/* Runs one seed. Returns a description of the failure, or NULL. */
static const char *run_seed(struct run *run, uint64_t seed)
{
    run_open(run, seed);
    for (int i = 0; i < ACTION_COUNT && mesh_violation(run->mesh) == NULL; i++) {
        mesh_advance(run->mesh, nk_prng_between(&run->prng, 1, 800));
        inject_fault(run);
    }
    const char *problem = settle(run);
    problem = mesh_violation(run->mesh) != NULL ? mesh_violation(run->mesh) : problem;
    if (problem != NULL) {
        struct nk_text text;
        nk_text_init(&text, run->problem, sizeof run->problem);
        nk_text_add(&text, problem);
    }
    mesh_close(&run->mesh);
    return problem == NULL ? NULL : run->problem;
}

Test(liveness_mesh, invariants_hold_under_faults_and_support_recovers)
{
    for (uint64_t seed = 1; seed <= SEED_COUNT; seed++) {
        struct run run;
        const char *problem = run_seed(&run, seed);
        cr_assert_null(problem, "seed %llu: %s", (unsigned long long)seed, problem);
    }
}

#ifdef NK_INJECT_BUGS
Test(liveness_mesh, detects_each_injected_bug)
{
    static const struct {
        const char *bug;

        /* A substring of the expected failure. */
        const char *expected;
    } cases[] = {
        {"closed_stream_accepted", "a frame"},
        {"lease_starts_at_reply", "lease"},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        cr_assert(nk_inject_bug(cases[i].bug));
        const char *problem = NULL;
        struct run run;
        uint64_t seed = 0;
        while (problem == NULL && seed < BUG_SEED_COUNT) {
            problem = run_seed(&run, ++seed);
        }
        cr_log_info("%s: seed %llu: %s", cases[i].bug, (unsigned long long)seed, problem);
        cr_expect(problem != NULL && strstr(problem, cases[i].expected) != NULL, "%s: %s",
                  cases[i].bug, problem == NULL ? "not found" : problem);
    }
}
#endif
