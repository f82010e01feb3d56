/* Bootstraps clusters with default settings in the simulator, and measures the CPU time and the
 * traffic per node while they are idle. The output is a Markdown table.
 *
 * Example: bench_simulated_scale 3 9 27 */

#include <stdlib.h>
#include <time.h>

#include "common/base/limits.h"
#include "tests/sim/check/replication.h"
#include "tests/sim/env/world.h"

#define SEED_NODES      3
#define REST_SECONDS    40
#define MEASURE_SECONDS 20

/* Set during the measurement, when a log message shows that the cluster is not idle. */
static bool measuring;

static void check_log_message(struct sim_process *process, enum nk_log_level level,
                              const char *message, const struct nk_log_field *fields,
                              size_t field_count)
{
    (void)fields;
    (void)field_count;
    if (level >= (measuring ? NK_LOG_INFO : NK_LOG_ERROR)) {
        sim_fail(process->world, SIM_CHECK_LOG, "%s: %s", process->name, message);
    }
}

static bool reject_exit(struct sim_process *process, bool starting, enum nk_err err,
                        uint64_t *out_restart_us)
{
    (void)process;
    (void)starting;
    (void)err;
    (void)out_restart_us;
    return false;
}

static void close_nothing(struct sim_world *world)
{
    (void)world;
}

static bool is_fully_replicated(struct sim_world *world, struct nk_text *reason)
{
    void *hosts[SIM_NODES_MAX] = {0};
    for (size_t i = 0; i < world->node_count; i++) {
        hosts[i] = world->nodes[i].processes[SIM_SHARDHOST].role;
    }
    return sim_groups_fully_replicated(hosts, world->node_count, &world->config, reason);
}

static void advance_seconds(struct sim_world *world, size_t seconds)
{
    for (size_t i = 0; i < seconds; i++) {
        /* The simulator's limit on the events of a run is meant for small clusters. */
        world->event_count = 0;
        sim_world_advance(world, NK_US_PER_SEC);
    }
}

static struct sim_world *start_cluster(size_t node_count)
{
    static const struct sim_hooks hooks = {
        .logged = check_log_message, .accept_exit = reject_exit, .close = close_nothing};
    struct sim_world *world = sim_world_open(1, &(struct sim_options){0}, &hooks);
    world->node_count = node_count;
    world->profile = (struct sim_profile){
        .seed_node_count = SEED_NODES,
        .queue_frames_max = NK_PEER_QUEUE_FRAMES_MAX,
        .frame_delay_us_max = 200,
        .job_delay_us_max = 1000,
        .slow_frame_us_max = NK_US_PER_MS,
    };
    nk_config_defaults(&world->config);
    world->config.cluster.bootstrap_expect = (uint32_t)node_count;
    sim_nodes_open(world);
    for (size_t i = 0; i < sim_process_count(world); i++) {
        sim_schedule(world, nk_prng_below(&world->prng, NK_US_PER_SEC),
                     &sim_process_at(world, i)->restart);
    }
    advance_seconds(world, REST_SECONDS);
    sim_world_require(world, world->now_us, is_fully_replicated, SIM_CHECK_REPAIR, "the bootstrap");
    return world;
}

static void measure_idle_cluster(struct sim_world *world)
{
    memset(world->traffic, 0, sizeof world->traffic);
    clock_t start = clock();
    measuring = true;
    advance_seconds(world, MEASURE_SECONDS);
    measuring = false;
    if (world->failed) {
        return;
    }
    double cpu_seconds = (double)(clock() - start) / CLOCKS_PER_SEC;
    double node_seconds = (double)world->node_count * MEASURE_SECONDS;
    struct sim_traffic total = {0};
    for (size_t role = 0; role < SIM_ROLE_COUNT; role++) {
        total.bytes += world->traffic[role].bytes;
        total.messages += world->traffic[role].messages;
    }
    printf("| %zu | %.2f%% | %.0f | %.1f |", world->node_count, 100 * cpu_seconds / node_seconds,
           (double)total.messages / node_seconds, (double)total.bytes / 1000 / node_seconds);
    for (size_t role = 0; role < SIM_ROLE_COUNT; role++) {
        printf(" %.1f |", (double)world->traffic[role].bytes / 1000 / node_seconds);
    }
    putchar('\n');
    (void)fflush(stdout);
}

int main(int argc, char **argv)
{
    puts("| Nodes | CPU | Messages/s | kB/s | To gossip | To shardhost | To gateway | To admin |\n"
         "|---|---|---|---|---|---|---|---|");
    for (int i = 1; i < argc; i++) {
        size_t node_count = strtoul(argv[i], NULL, 10);
        if (node_count < SEED_NODES || node_count > SIM_NODES_MAX) {
            (void)fprintf(stderr, "each argument must be a node count from %d to %d\n", SEED_NODES,
                          SIM_NODES_MAX);
            return 2;
        }
        struct sim_world *world = start_cluster(node_count);
        measure_idle_cluster(world);
        struct sim_result result;
        sim_world_close(&world, &result);
        if (result.check != NULL) {
            (void)fprintf(stderr, "%zu nodes: %s\n", node_count, result.failure);
            return 1;
        }
    }
    return 0;
}
