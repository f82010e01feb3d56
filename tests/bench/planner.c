/* Measures the CPU time of one plan for 100 nodes in five zones and 16,384 shards, and prints a
 * Markdown table. The program takes no arguments. */

#include <stdio.h>
#include <stdlib.h>
#include <time.h>

#include "common/base/assert.h"
#include "tests/unit/placement/cluster_model.h"

#define NODES  ((size_t)100)
#define ZONES  ((size_t)5)
#define SHARDS ((size_t)16384)
#define RUNS   ((size_t)11)

struct scenario {
    const char *name;

    /* The replicas are placed at random on this many nodes. The other nodes are empty. */
    size_t filled_count;

    /* The state of the nodes in the first zone. */
    enum planner_node_state first_zone_state;
    bool converged;
    bool disks_full;
};

/* The last scenario is the worst case. The planner searches for a target for every replica,
 * because no search succeeds. */
static const struct scenario scenarios[] = {
    {"Balanced", NODES, .converged = true},
    {"Random placement", NODES, .converged = false},
    {"Growth from 10 nodes", 10, .converged = false},
    {"One zone lost", NODES, .first_zone_state = PLANNER_NODE_LOST},
    {"One zone decommissioning", NODES, .first_zone_state = PLANNER_NODE_DECOMMISSIONING},
    {"Unbalanced, with all disks full", NODES - 1, .disks_full = true},
};

static struct model *build_cluster(const struct scenario *scenario, uint32_t factor)
{
    static const char *const zones[ZONES] = {"a", "b", "c", "d", "e"};
    struct nk_prng prng;
    nk_prng_init(&prng, 1);
    struct model *model = model_new(SHARDS, factor);
    for (size_t i = 0; i < NODES; i++) {
        model_add_node(model, zones[i % ZONES]);
        for (size_t id = 0; i + 1 == scenario->filled_count && id <= SHARDS; id++) {
            model->shards[id].size_bytes = nk_prng_between(&prng, 1, 64) * NK_MIB;
            model_place_randomly(model, &prng, id, factor, 0);
        }
    }
    for (size_t i = 0; i < NODES; i += ZONES) {
        model->nodes[i].state = scenario->first_zone_state;
    }
    for (size_t i = 0; scenario->disks_full && i < NODES; i++) {
        model->nodes[i].used_bytes = MODEL_DISK_BYTES / 100 * 105;
    }
    model_elect_leaders(model);
    if (scenario->converged) {
        model->cluster.settings.max_concurrent_copies = SHARDS;
        model_converge(model, NULL, 1000);
        NK_ASSERT(model->violation == NULL);
    }
    return model;
}

static double thread_cpu_ms(void)
{
    struct timespec now;
    int failed = clock_gettime(CLOCK_THREAD_CPUTIME_ID, &now);
    NK_ASSERT(failed == 0);
    return (double)now.tv_sec * 1e3 + (double)now.tv_nsec / 1e6;
}

static int compare_times(const void *a, const void *b)
{
    double difference = *(const double *)a - *(const double *)b;
    return (difference > 0) - (difference < 0);
}

/* Prints the median and the maximum as a table cell. */
static void measure_planning(const struct model *model)
{
    double times_ms[RUNS];
    for (size_t i = 0; i < RUNS; i++) {
        double start_ms = thread_cpu_ms();
        struct planner_plan plan;
        planner_plan(&model->cluster, &plan);
        planner_plan_deinit(&plan);
        times_ms[i] = thread_cpu_ms() - start_ms;
    }
    qsort(times_ms, RUNS, sizeof *times_ms, compare_times);
    printf(" %.0f ms (%.0f) |", times_ms[RUNS / 2], times_ms[RUNS - 1]);
}

int main(void)
{
    puts("| State | 3 replicas | 5 replicas | 7 replicas |\n|---|---|---|---|");
    for (size_t i = 0; i < NK_COUNT_OF(scenarios); i++) {
        printf("| %s |", scenarios[i].name);
        for (uint32_t factor = 3; factor <= 7; factor += 2) {
            struct model *model = build_cluster(&scenarios[i], factor);
            measure_planning(model);
            model_free(model);
        }
        putchar('\n');
    }
    return 0;
}
