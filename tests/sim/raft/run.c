#include "tests/sim/raft/run.h"

#include <stdio.h>

#include "common/base/prng.h"
#include "common/base/units.h"
#include "tests/sim/env/links.h"

#include "tests/sim/raft/leader_races.h"
#include "tests/sim/raft/single_fault.h"

#define ROUNDS_MIN          15

/* Most seeds use this limit, because many short runs find more bugs than a few long ones. */
#define ROUNDS_MAX          45
#define ROUNDS_LONG         150

/* The maximum time between two actions, inside and outside a burst, respectively. */
#define BURST_MS            ((uint64_t)20)
#define PAUSE_MS            ((uint64_t)400)

/* This timeout only detects a hang. Convergence usually takes a second or two. */
#define CONVERGENCE_MS      ((uint64_t)60000)
#define CONVERGENCE_STEP_MS ((uint64_t)100)
#define IDLE_MS             ((uint64_t)3000)

enum action {
    ACTION_PROPOSE,
    ACTION_READ,
    ACTION_CRASH,
    ACTION_CRASH_LEADER,
    ACTION_RESTART,
    /* A crash followed by an immediate restart. */
    ACTION_CRASH_AND_RESTART,
    ACTION_PAUSE,
    ACTION_ISOLATE,
    ACTION_ISOLATE_LEADER,
    ACTION_CUT,
    ACTION_STALL,
    ACTION_STALL_LEADER,
    ACTION_HEAL,
    ACTION_LOSE_FRAME,
    ACTION_CAMPAIGN,
    ACTION_LEADER_RACE,
    ACTION_TRANSFER,
    ACTION_CONFIGURE,
    ACTION_DISK_BLOCK,
    ACTION_DISK_UNBLOCK,
    ACTION_CLOSE,
    ACTION_OPEN,
    ACTION_CORRUPT,
    ACTION_LOSE_LOG,
    ACTION_COUNT,
};

struct run {
    struct cluster *cluster;
    struct network *network;
    struct nk_prng prng;
    size_t store_count;
    size_t group_count;

    /* The relative frequency of each action. */
    uint64_t weights[ACTION_COUNT];
    uint64_t weight_sum;
    uint64_t proposals;
    uint64_t reads;
};

static void print_trace_line(void *, uint64_t now_ms, const char *line)
{
    (void)printf("%6llu %s\n", (unsigned long long)now_ms, line);
}

/* Returns a fault intensity from 0 to `max`, so that each fault is absent in some seeds and severe
 * in others. */
static uint32_t draw_intensity(struct run *run, uint32_t max)
{
    return (uint32_t)(max * nk_prng_below(&run->prng, 4) / 3);
}

/* Draws the action weights. Repairs are about as frequent as faults, so that a leader exists most
 * of the time. */
static void draw_weights(struct run *run)
{
    uint64_t *weights = run->weights;
    for (size_t i = 0; i < ACTION_COUNT; i++) {
        uint64_t drawn = nk_prng_below(&run->prng, 4);
        weights[i] = drawn == 0 ? 0 : drawn - 1;
    }
    weights[ACTION_PROPOSE] += 4;
    weights[ACTION_READ] += 2;
    weights[ACTION_LEADER_RACE] *= 3;
    weights[ACTION_RESTART] += 2 * (weights[ACTION_CRASH] + weights[ACTION_CRASH_LEADER]);
    weights[ACTION_HEAL] += weights[ACTION_ISOLATE] + weights[ACTION_ISOLATE_LEADER] +
                            weights[ACTION_CUT] + weights[ACTION_LEADER_RACE];
    weights[ACTION_OPEN] += 2 * (weights[ACTION_CLOSE] + weights[ACTION_RESTART]);
    weights[ACTION_DISK_UNBLOCK] += 2 * weights[ACTION_DISK_BLOCK];
    for (size_t i = 0; i < ACTION_COUNT; i++) {
        run->weight_sum += weights[i];
    }
}

static void open_run(struct run *run, uint64_t seed, bool with_trace)
{
    *run = (struct run){0};
    nk_prng_init(&run->prng, seed);
    run->store_count = nk_prng_between(&run->prng, 3, 7);
    run->group_count = nk_prng_between(&run->prng, 1, 2);
    struct cluster_options options = cluster_default_options(run->store_count, seed);
    options.group_count = run->group_count;
    options.voter_count = nk_prng_between(&run->prng, 1, run->store_count);
    options.network.delay_ms_min = 1;
    options.network.delay_ms_max = 1 + draw_intensity(run, 150);
    options.network.in_order = nk_prng_below(&run->prng, 2) == 0;
    options.network.drop_per_million = draw_intensity(run, 100000);
    options.network.duplicate_per_million = draw_intensity(run, 100000);
    options.network.stall_per_million = draw_intensity(run, 30000);
    options.network.drift_permille =
        nk_prng_below(&run->prng, 8) > 0 ? draw_intensity(run, 40) : 300;
    options.network.settings_differ = nk_prng_below(&run->prng, 4) == 0;
    options.network.express = seed % 2 == 0;
    options.network.trace = with_trace ? print_trace_line : NULL;
    options.disk_ms_min = 1;
    options.disk_ms_max = 1 + draw_intensity(run, 120);
    options.apply_ms_max = draw_intensity(run, 30);
    options.snapshot_fetch_ms_max = draw_intensity(run, 600);
    options.flush_per_million = draw_intensity(run, 300000);
    options.keep_closed_per_million = draw_intensity(run, 600000);
    options.entries_per_append_max = (uint32_t)nk_prng_between(&run->prng, 1, 8);
    options.unapplied_bytes_max = (size_t)nk_prng_between(&run->prng, 1, 32) * 128;
    options.retained_bytes_max = (size_t)nk_prng_below(&run->prng, 4) * 512;
    options.catchup_entries_max = draw_intensity(run, 60);
    options.trace_disks = true;
    options.deletes_removed = true;
    draw_weights(run);
    run->cluster = cluster_open(&options);
    run->network = cluster_network(run->cluster);
}

/* ---- Actions ---- */

static enum action draw_action(struct run *run)
{
    uint64_t drawn = nk_prng_below(&run->prng, run->weight_sum);
    size_t action = 0;
    while (drawn >= run->weights[action]) {
        drawn -= run->weights[action];
        action++;
    }
    return (enum action)action;
}

static void propose_entries(struct run *run, raft_id leader)
{
    for (uint64_t i = nk_prng_between(&run->prng, 1, 5); i > 0; i--) {
        char text[24];
        int size = snprintf(text, sizeof text, "%llu", (unsigned long long)++run->proposals);
        (void)cluster_propose(run->cluster, leader, nk_bytes_of(text, (size_t)size));
    }
}

/* Proposes a random configuration with at least one voter. */
static void propose_configuration(struct run *run, size_t group, raft_id leader)
{
    struct raft_configuration wanted = {0};
    uint64_t forced_voter = nk_prng_between(&run->prng, 1, run->store_count);
    for (uint64_t store = 1; store <= run->store_count; store++) {
        uint64_t drawn = store == forced_voter ? 0 : nk_prng_below(&run->prng, 4);
        if (drawn < 3) {
            wanted.members[wanted.count++] = (struct raft_member){
                .id = cluster_member_id(run->cluster, group, store),
                .store = store,
                .after = drawn < 2 ? RAFT_VOTER : RAFT_LEARNER,
            };
        }
    }
    (void)cluster_configure(run->cluster, leader, &wanted);
}

/* Stalls all inbound or all outbound links of a store, each for a random time. */
static void stall_links(struct run *run, uint64_t store)
{
    bool outbound = nk_prng_below(&run->prng, 2) == 0;
    for (uint64_t other = 1; other <= run->store_count; other++) {
        uint64_t duration_ms = nk_prng_below(&run->prng, 600);
        if (other != store) {
            network_stall(run->network, outbound ? store : other, outbound ? other : store,
                          duration_ms);
        }
    }
}

static void act_on_store(struct run *run, enum action action, uint64_t store)
{
    bool running = network_liveness(run->network, store) != NULL;
    switch (action) {
    case ACTION_CRASH:
    case ACTION_CRASH_LEADER:
        if (running) {
            cluster_crash(run->cluster, store);
        }
        break;
    case ACTION_RESTART:
        if (!running) {
            cluster_restart(run->cluster, store);
        }
        break;
    case ACTION_CRASH_AND_RESTART:
        if (running) {
            cluster_crash(run->cluster, store);
            cluster_restart(run->cluster, store);
        }
        break;
    case ACTION_PAUSE:
        network_pause(run->network, store, nk_prng_between(&run->prng, 1, 1500));
        break;
    case ACTION_ISOLATE:
    case ACTION_ISOLATE_LEADER:
        network_isolate(run->network, store);
        break;
    case ACTION_CUT:
        network_cut(run->network, store, store % run->store_count + 1);
        break;
    case ACTION_STALL:
    case ACTION_STALL_LEADER:
        stall_links(run, store);
        break;
    case ACTION_LOSE_FRAME:
        network_drop_next_frame(run->network, store, store % run->store_count + 1);
        break;
    case ACTION_DISK_BLOCK:
    case ACTION_DISK_UNBLOCK:
        cluster_block_disk(run->cluster, store, action == ACTION_DISK_BLOCK);
        break;
    default:
        network_heal(run->network);
        break;
    }
}

/* Starts a linearizable read. The read is sent to a random replica first, in order to verify that a
 * deposed leader does not serve it. */
static void start_read(struct run *run, size_t group, raft_id leader)
{
    uint64_t store = nk_prng_between(&run->prng, 1, run->store_count);
    raft_id id = cluster_replica(run->cluster, group, store);
    bool open = id != 0 && cluster_is_open(run->cluster, id);
    if (!open || cluster_read(run->cluster, id, run->reads + 1) != NK_OK) {
        (void)cluster_read(run->cluster, leader, run->reads + 1);
    }
    run->reads++;
}

static void act_on_leader(struct run *run, enum action action, size_t group, raft_id leader)
{
    if (action == ACTION_PROPOSE) {
        propose_entries(run, leader);
    } else if (action == ACTION_READ) {
        start_read(run, group, leader);
    } else if (action == ACTION_LEADER_RACE) {
        run->reads = leader_race_run(run->cluster, &run->prng, group, leader, run->reads);
    } else if (action == ACTION_TRANSFER) {
        uint64_t store = nk_prng_between(&run->prng, 1, run->store_count);
        (void)cluster_transfer(run->cluster, leader, cluster_replica(run->cluster, group, store));
    } else if (!cluster_has_corruption(run->cluster, group)) {
        /* A configuration change during a repair could remove the last replica with an intact state
         * machine. */
        propose_configuration(run, group, leader);
    }
}

static void act_on_replica(struct run *run, enum action action, raft_id id)
{
    bool open = cluster_is_open(run->cluster, id);
    if (action == ACTION_OPEN && !open) {
        cluster_open_replica(run->cluster, id);
    } else if (action == ACTION_CAMPAIGN && open) {
        cluster_campaign(run->cluster, id);
    } else if (action == ACTION_CLOSE && open) {
        cluster_close_replica(run->cluster, id);
        if (nk_prng_below(&run->prng, 2) == 0) {
            cluster_open_replica(run->cluster, id);
        }
    } else if (action == ACTION_CORRUPT && open && cluster_tolerates_loss(run->cluster, id)) {
        cluster_corrupt_replica(run->cluster, id);
    } else if (action == ACTION_LOSE_LOG && cluster_tolerates_loss(run->cluster, id)) {
        cluster_lose_log(run->cluster, id);
    }
}

static void perform_action(struct run *run)
{
    enum action action = draw_action(run);
    uint64_t store = nk_prng_between(&run->prng, 1, run->store_count);
    size_t group = nk_prng_below(&run->prng, run->group_count);
    raft_id leader = cluster_leader(run->cluster, group);
    raft_id id = cluster_replica(run->cluster, group, store);
    switch (action) {
    case ACTION_PROPOSE:
    case ACTION_READ:
    case ACTION_TRANSFER:
    case ACTION_CONFIGURE:
    case ACTION_LEADER_RACE:
        if (leader != 0) {
            act_on_leader(run, action, group, leader);
        }
        break;
    case ACTION_CAMPAIGN:
    case ACTION_CLOSE:
    case ACTION_OPEN:
    case ACTION_CORRUPT:
    case ACTION_LOSE_LOG:
        if (id != 0 && network_liveness(run->network, store) != NULL) {
            act_on_replica(run, action, id);
        }
        break;
    case ACTION_CRASH_LEADER:
    case ACTION_ISOLATE_LEADER:
    case ACTION_STALL_LEADER:
        if (leader != 0) {
            act_on_store(run, action, cluster_store(run->cluster, leader));
        }
        break;
    default:
        act_on_store(run, action, store);
        break;
    }
}

/* Draws new link delays. The bandwidth limit is ignored, because frames have no size in this
 * tier. */
static void change_link_delays(struct run *run)
{
    struct links_shape shape = links_draw_shape(&run->prng, 1, run->store_count);
    for (size_t from = 1; from <= run->store_count; from++) {
        for (size_t to = 1; to <= run->store_count; to++) {
            network_delay(run->network, from, to,
                          links_round_trip_us(&shape, from, to) / 2 / NK_US_PER_MS);
        }
    }
}

/* ---- Recovery ---- */

static void stop_faults(struct run *run)
{
    cluster_stop_faults(run->cluster);
    network_heal(run->network);
    for (uint64_t store = 1; store <= run->store_count; store++) {
        if (network_liveness(run->network, store) == NULL) {
            cluster_restart(run->cluster, store);
        }

        /* End any pause that is in progress. */
        network_pause(run->network, store, 0);
        for (size_t group = 0; group < run->group_count; group++) {
            raft_id id = cluster_replica(run->cluster, group, store);
            if (id != 0 && !cluster_is_open(run->cluster, id)) {
                cluster_open_replica(run->cluster, id);
            }
        }
    }
}

/* Replaces each member that has lost its log with a new member on the same store. */
static void replace_lost_members(struct run *run, size_t group)
{
    raft_id leader = cluster_leader(run->cluster, group);
    if (leader == 0) {
        return;
    }
    struct raft_configuration wanted = *cluster_configuration(run->cluster, leader);
    bool changed = false;
    for (size_t i = 0; i < wanted.count; i++) {
        struct raft_member *member = &wanted.members[i];
        if (cluster_is_lost(run->cluster, member->id)) {
            member->id = cluster_member_id(run->cluster, group, member->store);
            changed = true;
        }
    }
    if (changed) {
        (void)cluster_configure(run->cluster, leader, &wanted);
    }
}

/* Returns whether the group has exactly one replica per member. Prompts removed replicas to contact
 * the leader. */
static bool has_only_members(struct run *run, size_t group)
{
    raft_id leader = cluster_leader(run->cluster, group);
    size_t members = leader != 0 ? cluster_configuration(run->cluster, leader)->count : SIZE_MAX;
    size_t replicas = 0;
    for (uint64_t store = 1; store <= run->store_count; store++) {
        raft_id id = cluster_replica(run->cluster, group, store);
        if (id != 0) {
            cluster_query_membership(run->cluster, id);
            replicas++;
        }
    }
    return replicas == members;
}

static bool await_convergence(struct run *run)
{
    bool all = false;
    for (uint64_t waited_ms = 0; !all && waited_ms < CONVERGENCE_MS;
         waited_ms += CONVERGENCE_STEP_MS) {
        cluster_advance(run->cluster, CONVERGENCE_STEP_MS);
        all = cluster_pending_reads(run->cluster) == 0;
        for (size_t group = 0; group < run->group_count; group++) {
            replace_lost_members(run, group);
            all = has_only_members(run, group) && all && cluster_converged(run->cluster, group);
        }
    }
    return all;
}

static const char *check_recovery(struct run *run)
{
    stop_faults(run);
    if (!await_convergence(run)) {
        return "a group has no leader, or a member did not catch up";
    }
    for (size_t group = 0; group < run->group_count; group++) {
        if (cluster_leader(run->cluster, group) == 0) {
            return "a group was led by a replica that is not a member";
        }
        propose_entries(run, cluster_leader(run->cluster, group));
    }
    if (!await_convergence(run)) {
        return "a group failed to commit new entries";
    }
    cluster_advance(run->cluster, 1000);
    uint64_t messages = cluster_trace_hash(run->cluster);
    cluster_advance(run->cluster, IDLE_MS);
    return messages == cluster_trace_hash(run->cluster) ? NULL : "an idle group sent messages";
}

/* Adds the final state of every replica to the trace. */
static void print_replicas(const struct run *run)
{
    for (size_t i = 0; i < run->group_count * run->store_count; i++) {
        raft_id id = cluster_replica(run->cluster, i / run->store_count, i % run->store_count + 1);
        if (id != 0 && cluster_is_open(run->cluster, id)) {
            char buffer[512];
            struct nk_text text;
            nk_text_init(&text, buffer, sizeof buffer);
            nk_text_printf(&text, "%" PRIu64 ": ", id);
            cluster_describe(run->cluster, id, &text);
            print_trace_line(NULL, network_now_ms(run->network), buffer);
        }
    }
}

void tier1_run_seed(uint64_t seed, bool trace, struct sim_result *out_result)
{
    struct run run;
    open_run(&run, seed, trace);
    *out_result = (struct sim_result){0};
    uint64_t rounds = nk_prng_between(&run.prng, ROUNDS_MIN,
                                      nk_prng_below(&run.prng, 4) == 0 ? ROUNDS_LONG : ROUNDS_MAX);
    bool burst = false;
    while (out_result->events < rounds && cluster_violation(run.cluster) == NULL) {
        if (links_seed_is_slow(seed) && out_result->events % ROUNDS_MIN == 0) {
            change_link_delays(&run);
        }
        burst = nk_prng_below(&run.prng, 4) == 0 ? !burst : burst;
        cluster_advance(run.cluster, nk_prng_between(&run.prng, 1, burst ? BURST_MS : PAUSE_MS));
        perform_action(&run);
        out_result->events++;
    }
    const char *failure = cluster_violation(run.cluster) == NULL ? check_recovery(&run) : NULL;
    out_result->check = failure != NULL ? "convergence" : NULL;
    bool passed = failure == NULL && cluster_violation(run.cluster) == NULL;
    if (passed && nk_prng_below(&run.prng, 3) == 0) {
        failure = single_fault_run(run.cluster, &run.prng);
        out_result->check = failure != NULL ? "single_fault" : NULL;
    }
    if (cluster_violation(run.cluster) != NULL) {
        out_result->check = "consensus";
        failure = cluster_violation(run.cluster);
    }
    if (failure != NULL) {
        (void)snprintf(out_result->failure, sizeof out_result->failure, "%s", failure);
    }
    if (trace) {
        print_replicas(&run);
    }
    out_result->trace_hash = cluster_trace_hash(run.cluster);
    cluster_close(&run.cluster);
}
