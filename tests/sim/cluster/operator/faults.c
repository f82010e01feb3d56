#include "tests/sim/cluster/operator/faults.h"

#include "common/base/alloc.h"

#define FAULT_MS_MAX  4000
#define CRASH_MS_MAX  2000

/* Some faults last this much longer, so that they exceed every timeout in the product, including
 * the validity period of health reports. */
#define LONG_FAULT_MS 10000

struct faults {
    struct scenario *scenario;
    bool suspended;

    /* The maximum interval between the start times of two faults. */
    uint64_t interval_ms_max;
    uint64_t next_us;

    /* The time at which the fault on each link ends, indexed by sender and receiver. */
    uint64_t heal_us[SIM_NODES_MAX][SIM_NODES_MAX];
};

struct faults *faults_open(struct scenario *scenario)
{
    struct faults *faults = nk_alloc_zero(1, sizeof *faults);
    faults->scenario = scenario;
    faults->suspended = true;
    faults->interval_ms_max = nk_prng_between(scenario->prng, 1500, 8000);
    return faults;
}

void faults_close(struct faults **faults)
{
    nk_free(*faults);
    *faults = NULL;
}

static uint64_t draw_deadline_us(const struct faults *faults, uint64_t ms_max)
{
    const struct scenario *scenario = faults->scenario;
    return scenario->world->now_us + nk_prng_between(scenario->prng, 1, ms_max) * NK_US_PER_MS;
}

static void break_link(struct faults *faults, size_t from, size_t to, bool only_large,
                       uint64_t heal_us)
{
    struct sim_world *world = faults->scenario->world;
    sim_trace(world, only_large ? "drop-large" : "partition", world->nodes[from].data_dir, to);
    world->partitioned[from][to] = !only_large;
    world->drops_large[from][to] = only_large;
    faults->heal_us[from][to] = heal_us;
    if (only_large) {
        sim_net_release_frames(world, from, to);
    }
}

/* Breaks the links between one member and either one other machine or all other machines. In the
 * second case, spare machines are included, so that the fault also affects nodes that are added
 * while it lasts. */
static void break_links(struct faults *faults, struct machine *victim)
{
    struct scenario *scenario = faults->scenario;
    struct nk_prng *prng = scenario->prng;
    machine_set others = machines_of_kind(scenario, SIM_NODE_MEMBER) & ~machine_bit(victim);
    bool partial = others != 0 && nk_prng_chance(prng, 600000);
    if (partial) {
        others = machine_bit(machines_draw(scenario, others));
    } else {
        others |= machines_of_kind(scenario, SIM_NODE_SPARE);
    }
    bool only_large = nk_prng_chance(prng, 300000);
    bool one_way = nk_prng_chance(prng, 400000);
    bool outbound = nk_prng_chance(prng, 500000);
    uint64_t heal_us = draw_deadline_us(faults, FAULT_MS_MAX);
    if (nk_prng_chance(prng, 100000)) {
        heal_us += LONG_FAULT_MS * NK_US_PER_MS;
    }
    scenario_count(scenario, only_large ? ACTION_LARGE_FRAMES_DROPPED
                             : one_way  ? ACTION_ONE_WAY_PARTITION
                             : partial  ? ACTION_PARTIAL_PARTITION
                                        : ACTION_PARTITION);
    for (struct machine *other; (other = machines_pop(scenario, &others)) != NULL;) {
        if (!one_way || outbound) {
            break_link(faults, victim->node->number, other->node->number, only_large, heal_us);
        }
        if (!one_way || !outbound) {
            break_link(faults, other->node->number, victim->node->number, only_large, heal_us);
        }
    }
}

void faults_crash(struct faults *faults, struct machine *victim)
{
    struct scenario *scenario = faults->scenario;
    uint64_t down_us = nk_prng_between(scenario->prng, 1, CRASH_MS_MAX) * NK_US_PER_MS;
    scenario_count(scenario, ACTION_CRASH);
    if (nk_prng_chance(scenario->prng, 500000)) {
        sim_node_power_loss(victim->node, down_us);
    } else {
        sim_process_kill(&victim->node->processes[nk_prng_below(scenario->prng, SIM_ROLE_COUNT)],
                         down_us);
    }
}

void faults_isolate(struct faults *faults, machine_set victims)
{
    for (size_t from = 0; from < faults->scenario->world->node_count; from++) {
        for (size_t to = 0; to < faults->scenario->world->node_count; to++) {
            if ((victims >> from & 1) != (victims >> to & 1)) {
                break_link(faults, from, to, false, SIM_NEVER_US);
            }
        }
    }
}

void faults_pause(struct faults *faults, struct machine *victim, uint64_t pause_us)
{
    struct sim_world *world = faults->scenario->world;
    size_t paused = victim->node->number;
    uint64_t end_us = world->now_us + pause_us;
    sim_node_pause(victim->node, pause_us);
    for (size_t other = 0; other < world->node_count; other++) {
        if (other != paused) {
            break_link(faults, paused, other, false,
                       nk_max_u64(end_us, faults->heal_us[paused][other]));
            break_link(faults, other, paused, false,
                       nk_max_u64(end_us, faults->heal_us[other][paused]));
        }
    }
}

void faults_cut_link(struct faults *faults, const struct machine *from, const struct machine *to,
                     uint64_t duration_us)
{
    uint64_t heal_us = faults->scenario->world->now_us + duration_us;
    heal_us = nk_max_u64(heal_us, faults->heal_us[from->node->number][to->node->number]);
    break_link(faults, from->node->number, to->node->number, false, heal_us);
}

static void heal_links(struct faults *faults, uint64_t until_us)
{
    struct sim_world *world = faults->scenario->world;
    for (size_t from = 0; from < faults->scenario->world->node_count; from++) {
        for (size_t to = 0; to < faults->scenario->world->node_count; to++) {
            if (faults->heal_us[from][to] != 0 && faults->heal_us[from][to] <= until_us) {
                sim_trace(world, "heal", world->nodes[from].data_dir, to);
                faults->heal_us[from][to] = 0;
                world->partitioned[from][to] = false;
                world->drops_large[from][to] = false;
                sim_net_release_frames(world, from, to);
            }
        }
    }
}

void faults_step(struct faults *faults)
{
    struct scenario *scenario = faults->scenario;
    heal_links(faults, scenario->world->now_us);
    if (!faults->suspended && scenario->world->now_us >= faults->next_us) {
        faults->next_us = draw_deadline_us(faults, faults->interval_ms_max);
        faults_inject(faults);
    }
}

void faults_inject(struct faults *faults)
{
    struct scenario *scenario = faults->scenario;
    struct machine *victim = machines_draw_running(scenario);
    if (victim == NULL) {
        return;
    }
    if (nk_prng_chance(scenario->prng, 200000)) {
        faults_crash(faults, victim);
    } else {
        break_links(faults, victim);
    }
}

void faults_suspend(struct faults *faults)
{
    faults->suspended = true;
    heal_links(faults, UINT64_MAX);
}

void faults_resume(struct faults *faults)
{
    if (faults->suspended) {
        faults->suspended = false;
        faults->next_us = draw_deadline_us(faults, faults->interval_ms_max / 2);
    }
}

bool faults_in_effect(const struct faults *faults)
{
    machine_set members = machines_of_kind(faults->scenario, SIM_NODE_MEMBER);
    for (size_t from = 0; from < faults->scenario->world->node_count; from++) {
        for (size_t to = 0; to < faults->scenario->world->node_count; to++) {
            if (faults->heal_us[from][to] != 0 && (members >> from & members >> to & 1) != 0) {
                return true;
            }
        }
    }
    return false;
}
