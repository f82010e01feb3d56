/* Runs one tier 2 seed. Clients run while faults are injected, and the cluster must then
 * recover. */

#include "common/base/alloc.h"
#include "services/shardhost/shardhost.h"
#include "tests/sim/shardhost/hosts.h"

#define RUN_US              (5 * NK_US_PER_SEC)

/* This timeout only detects a hang. */
#define SETTLE_US           (20 * NK_US_PER_SEC)

/* This timeout is long, because each new leader waits 10 s before it abandons a move. */
#define REPAIR_US           (60 * NK_US_PER_SEC)
#define DOWN_MS_MAX         1500

/* The maximum time between two moves. */
#define MOVE_MS_MAX         1000

/* One seed in this many runs the scenario in disk_faults.c. */
#define DISK_FAULT_INTERVAL 8

/* Returns a random host, with a preference for leaders. */
static size_t draw_victim(struct hosts *hosts)
{
    uint32_t shard = (uint32_t)nk_prng_below(&hosts->prng, 2 * HOSTS_SHARDS);
    size_t number = (size_t)nk_prng_between(&hosts->prng, 1, hosts->count);
    for (size_t i = 1; i <= hosts->count && shard < HOSTS_SHARDS; i++) {
        struct shardhost_replica replica;
        if (hosts->processes[i].role != NULL &&
            shardhost_inspect(hosts->processes[i].role, shard, &replica) && replica.leads) {
            number = i;
        }
    }
    return number;
}

static void free_disk_space(struct hosts *hosts)
{
    for (size_t i = 1; i <= hosts->count; i++) {
        hosts_free_disk_space(&hosts->processes[i]);
    }
}

static void inject_fault(struct hosts *hosts, size_t number)
{
    struct nk_prng *prng = &hosts->prng;
    struct hosts_process *process = &hosts->processes[number];
    uint64_t span_us = nk_prng_between(prng, 1, DOWN_MS_MAX) * NK_US_PER_MS;
    bool up = process->role != NULL;
    switch (nk_prng_below(prng, 11)) {
    case 0:
    case 1:
        if (up) {
            hosts_kill(process, false, span_us);
        }
        break;
    case 2:
        if (up) {
            hosts_kill(process, true, span_us);
        }
        break;
    case 3:
        hosts_pause(process, span_us);
        break;
    case 4:
    case 5:
        hosts_isolate(hosts, number, nk_prng_below(prng, 2) == 0, false);

        /* Heal the partition before the host's clients time out. */
        if (nk_prng_below(prng, 2) == 0) {
            hosts_run(hosts, hosts->now_us + nk_prng_between(prng, 400, 1000) * NK_US_PER_MS, NULL);
            hosts_heal(hosts);
        }
        break;
    case 6:
        process->slow_until_us = hosts->now_us + span_us;
        break;
    case 7:
        hosts_fill(process, nk_prng_below(prng, 100));
        break;
    default:
        hosts_heal(hosts);
        free_disk_space(hosts);
        break;
    }
}

static void stop_faults(struct hosts *hosts)
{
    hosts_heal(hosts);
    free_disk_space(hosts);
    if (hosts->links != NULL) {
        hosts_net_set_shape(hosts, (struct links_shape){0});
    }
    hosts->profile.frame_lost = 0;
    hosts->profile.frame_slow = 0;
    hosts->profile.death = 0;
    for (size_t i = 1; i <= hosts->last; i++) {
        hosts->processes[i].slow_until_us = 0;
    }
}

/* Adds the state of every replica to the trace. */
static void print_replicas(struct hosts *hosts)
{
    for (size_t i = 1; i <= hosts->count; i++) {
        for (uint32_t id = 0; hosts->processes[i].role != NULL && id <= HOSTS_SHARDS; id++) {
            char memory[512];
            struct nk_text text;
            nk_text_init(&text, memory, sizeof memory);
            shardhost_describe(hosts->processes[i].role, id, &text);
            hosts_trace(hosts, i, memory, id);
        }
    }
}

/* Fails the check unless the condition holds before `end_us`. */
static void await_condition(struct hosts *hosts, uint64_t end_us,
                            bool (*holds)(struct hosts *hosts, struct nk_text *reason),
                            const char *check)
{
    char memory[128];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    while (hosts->result.check == NULL && !holds(hosts, &reason)) {
        if (hosts->now_us >= end_us) {
            print_replicas(hosts);
            hosts_fail(hosts, check, "%s", memory);
        }
        hosts_run(hosts, hosts->now_us + 50 * NK_US_PER_MS, NULL);
    }
}

static void settle(struct hosts *hosts)
{
    uint64_t end_us = hosts->now_us + SETTLE_US;
    clients_settle(hosts);
    hosts_run(hosts, end_us, clients_settled);
    if (hosts->result.check == NULL && !clients_settled(hosts)) {
        print_replicas(hosts);
        hosts_fail(hosts, "availability", "not every client was served after the faults");
    }
    await_condition(hosts, end_us, hosts_converged, "settle");
}

static void run_faults(struct hosts *hosts, uint64_t span_us)
{
    hosts->profile.death = (uint32_t)nk_prng_below(&hosts->prng, 3) * 100000;
    uint64_t calm_us = nk_prng_between(&hosts->prng, 20, 1000) * NK_US_PER_MS;
    uint64_t end_us = hosts->now_us + span_us;
    uint64_t move_us = 0;
    uint64_t reshape_us = hosts->links != NULL ? 0 : UINT64_MAX;
    bool moves = nk_prng_below(&hosts->prng, 2) == 0;
    while (hosts->result.check == NULL && hosts->now_us < end_us) {
        if (hosts->now_us >= reshape_us) {
            hosts_net_set_shape(hosts, links_draw_shape(&hosts->prng, 1, hosts->count));
            reshape_us = hosts->now_us + nk_prng_below(&hosts->prng, RUN_US);
        }
        hosts_run(hosts, hosts->now_us + nk_prng_between(&hosts->prng, 1, 2 * calm_us), NULL);
        inject_fault(hosts, draw_victim(hosts));
        if (moves && hosts->now_us >= move_us) {
            hosts_move(hosts);
            move_us = hosts->now_us + nk_prng_between(&hosts->prng, 1, MOVE_MS_MAX) * NK_US_PER_MS;
        }
    }
    stop_faults(hosts);
    settle(hosts);
}

/* Restarts one host with corrupt data while the other faults continue. All groups must be
 * repaired. */
static void corrupt_and_repair(struct hosts *hosts)
{
    await_condition(hosts, hosts->now_us + REPAIR_US, hosts_fully_replicated, "settle");
    if (hosts->result.check != NULL) {
        return;
    }
    struct hosts_process *process = &hosts->processes[draw_victim(hosts)];
    hosts_corrupt(process, nk_prng_between(&hosts->prng, 1, DOWN_MS_MAX) * NK_US_PER_MS);
    clients_resume(hosts);
    run_faults(hosts, nk_prng_below(&hosts->prng, RUN_US));
    await_condition(hosts, hosts->now_us + REPAIR_US, hosts_fully_replicated, "repair");
}

static void close_hosts(void *cluster, struct sim_result *out_result)
{
    struct hosts *hosts = cluster;
    *out_result = hosts->result;
    out_result->trace_hash = hosts->trace_hash;
    out_result->events = hosts->event_count;
    hosts_close(hosts);
    nk_free(hosts);
}

void hosts_run_seed(uint64_t seed, bool trace, struct sim_result *out_result)
{
    struct hosts *hosts = nk_alloc(sizeof *hosts);
    hosts_open(hosts, seed, trace, NULL);
    if (links_seed_is_slow(seed)) {
        hosts_net_set_shape(hosts, (struct links_shape){0});
    }
    run_faults(hosts, RUN_US);
    if (hosts->result.check == NULL && seed % DISK_FAULT_INTERVAL == 0) {
        hosts_run_disk_fault(hosts);
        settle(hosts);
    } else if (seed % 2 == 1) {
        corrupt_and_repair(hosts);
    }
    if (hosts->result.check == NULL) {
        clients_check(hosts);
    }
    close_hosts(hosts, out_result);
}

/* ---- Backup scenario adapter ---- */

static void *tier_open(uint64_t seed, bool trace, const struct backups_setting *setting)
{
    struct hosts *hosts = nk_alloc(sizeof *hosts);
    hosts_open(hosts, seed, trace, setting);
    hosts->profile.death = (uint32_t)nk_prng_below(&hosts->prng, 3) * 50000;
    hosts->next_fault_us = hosts->now_us;
    return hosts;
}

static uint64_t tier_now_us(void *cluster)
{
    return ((struct hosts *)cluster)->now_us;
}

static bool tier_run(void *cluster, uint64_t span_us)
{
    struct hosts *hosts = cluster;
    if (hosts->next_fault_us != 0 && hosts->now_us >= hosts->next_fault_us) {
        inject_fault(hosts, (size_t)nk_prng_between(&hosts->prng, 1, hosts->last));
        hosts->next_fault_us = hosts->now_us + nk_prng_between(&hosts->prng, 1, NK_US_PER_SEC);
    }
    hosts_run(hosts, hosts->now_us + span_us, NULL);
    return hosts->result.check == NULL;
}

static void tier_stop_faults(void *cluster)
{
    ((struct hosts *)cluster)->next_fault_us = 0;
    stop_faults(cluster);
}

static bool tier_submit(void *cluster, struct gateway_request *request, uint64_t timeout_us)
{
    struct hosts *hosts = cluster;
    const struct hosts_process *gateway = &hosts->processes[hosts->count + 1];
    request->deadline_us = nk_mono_us(&gateway->env.clock) + timeout_us;
    if (gateway->role != NULL) {
        gateway_submit(gateway->role, request);
    }
    return gateway->role != NULL;
}

const struct backups_tier backups_tier_2 = {
    tier_open, close_hosts, tier_now_us, tier_run, tier_stop_faults, tier_submit,
};
