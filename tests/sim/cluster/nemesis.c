/* Injects the random faults of tier 3. Each seed enables its own subset of the fault kinds and
 * draws its own fault frequency. */

#include "tests/sim/cluster/tier3.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"

enum fault {
    /* Kills a random process. */
    FAULT_KILL_PROCESS,
    /* Kills a shardhost. */
    FAULT_KILL_SHARDHOST,
    /* Kills a shardhost during one of its next disk operations. */
    FAULT_KILL_AT_IO,
    /* Kills a process during one of its next sends. */
    FAULT_KILL_AT_SEND,
    /* Shuts a process down gracefully. */
    FAULT_STOP_PROCESS,
    /* Pauses the event loop of a process. */
    FAULT_PAUSE_PROCESS,
    /* Cuts a node's power immediately. */
    FAULT_POWER_LOSS,
    /* Cuts a node's power during one of its next disk operations. */
    FAULT_POWER_LOSS_AT_IO,
    /* Fails one of the next disk operations. */
    FAULT_DISK_ERROR,
    FAULT_DISK_FULL,
    FAULT_DISK_SLOW,
    /* Fails a metadata call, or kills the process during the call. */
    FAULT_METADATA_ERROR,
    /* Breaks the connections between two processes. */
    FAULT_DISCONNECT,
    FAULT_CLOCK_JUMP,
    /* The remaining faults are used only in clusters of several nodes. */
    FAULT_SINGLE_NODE_COUNT,

    /* Kills all processes of a node. */
    FAULT_KILL_NODE = FAULT_SINGLE_NODE_COUNT,
    /* Cuts the power of all nodes. */
    FAULT_BLACKOUT,
    /* Partitions the network between nodes. */
    FAULT_PARTITION,
    FAULT_COUNT,
};

static const char *const fault_names[FAULT_COUNT] = {
    [FAULT_KILL_PROCESS] = "kill-process", [FAULT_KILL_SHARDHOST] = "kill-shardhost",
    [FAULT_KILL_AT_IO] = "kill-at-io",     [FAULT_KILL_AT_SEND] = "kill-at-send",
    [FAULT_STOP_PROCESS] = "stop-process", [FAULT_PAUSE_PROCESS] = "pause-process",
    [FAULT_POWER_LOSS] = "power-loss",     [FAULT_POWER_LOSS_AT_IO] = "power-loss-at-io",
    [FAULT_DISK_ERROR] = "disk-error",     [FAULT_DISK_FULL] = "disk-full",
    [FAULT_DISK_SLOW] = "disk-slow",       [FAULT_METADATA_ERROR] = "metadata-error",
    [FAULT_DISCONNECT] = "disconnect",     [FAULT_CLOCK_JUMP] = "clock-jump",
    [FAULT_KILL_NODE] = "kill-node",       [FAULT_BLACKOUT] = "blackout",
    [FAULT_PARTITION] = "partition",
};

/* The maximum duration of a fault. */
#define FAULT_US_MAX (5 * NK_US_PER_SEC)

#define HOUR_MS      UINT64_C(3600000)
#define YEAR_MS      (8766 * HOUR_MS)

struct sim_nemesis {
    struct sim_world *world;

    /* Injects the next fault. */
    struct sim_event event;

    /* Frees disk space. */
    struct sim_event free_space_event;

    /* Corrects the wall clocks. */
    struct sim_event correct_clock_event;

    /* Heals the partitions. */
    struct sim_event heal_event;

    /* Starts or ends a shortage of file descriptors. */
    struct sim_event descriptor_event;
    struct sim_node *descriptor_victim;
    bool stopped;

    /* The faults to draw from. A fault that is listed twice is twice as likely. */
    enum fault enabled[2 * FAULT_COUNT + 8];
    size_t enabled_count;
    uint64_t injected[FAULT_COUNT];
    uint64_t interval_us_max;

    /* The maximum time for which a process stays down. */
    uint64_t down_us_max;

    /* The maximum size of a wall clock jump. */
    uint64_t jump_ms_max;

    /* Set if some outages last longer than a lease. */
    bool long_outages;

    /* The generator that schedules descriptor shortages. It is separate so that this fault does not
     * change the other random choices of a seed. */
    struct nk_prng prng_descriptors;

    /* Changes the delay and the bandwidth of the links, in the seeds that have a slow network. */
    struct sim_event reshape_event;
};

static struct sim_process *draw_process(struct sim_world *world)
{
    return sim_process_at(world, nk_prng_below(&world->prng_faults, sim_process_count(world)));
}

uint64_t sim_nemesis_down_us(struct sim_world *world)
{
    const struct sim_nemesis *nemesis = world->nemesis;
    struct nk_prng *prng = &world->prng_faults;
    if (nemesis->long_outages && nk_prng_chance(prng, 100000)) {
        return nk_prng_between(prng, 2500, 5000) * NK_US_PER_MS;
    }
    return nk_prng_between(prng, NK_US_PER_MS, nemesis->down_us_max);
}

/* ---- Faults ---- */

void sim_nemesis_schedule_crash(struct sim_node *node, uint64_t operations, bool power)
{
    NK_ASSERT(operations > 0);
    if (node->crash_scheduled) {
        /* Keep the existing schedule, because repeated rescheduling could postpone the crash
         * forever. */
        return;
    }
    sim_trace(node->world, "crash-scheduled", power ? "power-loss" : "kill", operations);
    sim_fs_cut_power_after(node->fs, operations);
    node->crash_scheduled = true;
    node->world->crash_scheduled = true;
    node->crash_is_power_loss = power;
}

static uint64_t draw_operations(struct sim_world *world)
{
    struct nk_prng *prng = &world->prng_faults;
    return nk_prng_between(prng, 1, nk_prng_chance(prng, 500000) ? 6 : 60);
}

static void fill_disk(struct sim_node *node)
{
    struct sim_world *world = node->world;
    struct nk_prng *prng = &world->prng_faults;
    uint64_t free_bytes =
        nk_prng_below(prng, nk_prng_chance(prng, 500000) ? 4 * NK_KIB : 96 * NK_KIB);
    sim_fs_limit_space(node->fs, sim_fs_used_bytes(node->fs) + free_bytes);
    sim_schedule(world, world->now_us + nk_prng_between(prng, 50, 4000) * NK_US_PER_MS,
                 &world->nemesis->free_space_event);
}

static void slow_disk(struct sim_node *node)
{
    struct sim_world *world = node->world;
    node->disk_slow_until_us = world->now_us + sim_nemesis_down_us(world);
    node->last_slow_disk_end_us = nk_max_u64(node->last_slow_disk_end_us, node->disk_slow_until_us);
}

static void free_disk_space(struct sim_event *event)
{
    struct sim_nemesis *nemesis = NK_CONTAINER_OF(event, struct sim_nemesis, free_space_event);
    struct sim_world *world = nemesis->world;
    if (!world->closing) {
        sim_trace(world, "disk-space-freed", "", 0);
        for (size_t i = 0; i < world->node_count; i++) {
            sim_fs_limit_space(world->nodes[i].fs, UINT64_MAX);
        }
    }
}

static void toggle_descriptor_shortage(struct sim_event *event)
{
    struct sim_nemesis *nemesis = NK_CONTAINER_OF(event, struct sim_nemesis, descriptor_event);
    struct sim_world *world = nemesis->world;
    if (nemesis->stopped || world->closing) {
        return;
    }
    struct sim_node *node = nemesis->descriptor_victim;
    bool exhaust = !sim_fs_descriptors_exhausted(node->fs);
    if (exhaust) {
        node = nemesis->descriptor_victim = sim_draw_node(world, &nemesis->prng_descriptors);
    }
    sim_trace(world, exhaust ? "descriptors-exhausted" : "descriptors-available", "", 0);
    sim_clock_record_fault(world, world->now_us + FAULT_US_MAX);
    sim_fs_exhaust_descriptors(node->fs, exhaust);
    node->descriptor_fault_us = world->now_us;
    uint64_t us_max =
        (nk_prng_chance(&nemesis->prng_descriptors, 300000) ? 2000 : 50) * NK_US_PER_MS;
    sim_schedule(world, world->now_us + nk_prng_between(&nemesis->prng_descriptors, 1, us_max),
                 event);
}

static void inject_meta_fault(struct sim_world *world)
{
    struct nk_prng *prng = &world->prng_faults;
    struct sim_process *process = draw_process(world);
    static const enum nk_err errs[] = {NK_OK, NK_IO, NK_NO_SPACE};
    process->meta_fault = (struct sim_meta_fault){
        .countdown = nk_prng_between(prng, 1, 4),
        .err = errs[nk_prng_below(prng, NK_COUNT_OF(errs))],
        .takes_effect = nk_prng_chance(prng, 500000),
    };
}

static void break_connection(struct sim_world *world)
{
    struct nk_prng *prng = &world->prng_faults;
    struct sim_process *a = draw_process(world);
    struct sim_process *b = draw_process(world);
    uint64_t down_us = nk_prng_chance(prng, 500000)
                           ? 0
                           : nk_prng_below(prng, nk_prng_chance(prng, 200000) ? 4000 : 500);
    if (a != b) {
        sim_net_disconnect(a, b, down_us * NK_US_PER_MS);
    }
}

/* Corrects the faulty wall clock or sets it to a new random offset. The node may be running or
 * stopped. */
static void set_wrong_clock(struct sim_world *world)
{
    struct nk_prng *prng = &world->prng_faults;
    struct sim_node *node = &world->nodes[world->profile.wrong_clock_node];
    bool should_correct = node->clock_error_ms != 0 && nk_prng_chance(prng, 500000);
    int64_t error_ms = should_correct ? 0 : sim_draw_clock_error_ms(prng);
    node->clock_error_ms += sim_jump_wall_clock(node, error_ms - node->clock_error_ms);
}

static void jump_clock(struct sim_node *node)
{
    struct sim_world *world = node->world;
    struct nk_prng *prng = &world->prng_faults;
    if (world->options.wrong_clock) {
        set_wrong_clock(world);
        return;
    }
    int64_t delta_ms = (int64_t)nk_prng_between(prng, 1, world->nemesis->jump_ms_max);
    if (nk_prng_chance(prng, 500000)) {
        delta_ms = -delta_ms;
    }
    delta_ms = sim_jump_wall_clock(node, delta_ms);
    if (nk_prng_chance(prng, 600000)) {
        node->clock_error_ms += delta_ms;
        sim_schedule(world, world->now_us + nk_prng_between(prng, 1, 1000) * NK_US_PER_MS,
                     &world->nemesis->correct_clock_event);
    }
}

static void correct_clock(struct sim_event *event)
{
    struct sim_nemesis *nemesis = NK_CONTAINER_OF(event, struct sim_nemesis, correct_clock_event);
    struct sim_world *world = nemesis->world;
    if (world->closing) {
        return;
    }
    sim_trace(world, "clock-corrected", "", 0);
    for (size_t i = 0; i < world->node_count; i++) {
        (void)sim_jump_wall_clock(&world->nodes[i], -world->nodes[i].clock_error_ms);
        world->nodes[i].clock_error_ms = 0;
    }
}

/* Partitions a node from one or all other nodes, in one or both directions. */
static void partition_network(struct sim_world *world)
{
    struct nk_prng *prng = &world->prng_faults;
    size_t node = nk_prng_below(prng, world->node_count);
    size_t only_peer = nk_prng_below(prng, 2 * world->node_count);
    uint64_t directions = nk_prng_between(prng, 1, 3);
    for (size_t other = 0; other < world->node_count; other++) {
        bool lost = other != node && (only_peer >= world->node_count || only_peer == other);
        world->partitioned[node][other] |= lost && (directions & 1) != 0;
        world->partitioned[other][node] |= lost && (directions & 2) != 0;
    }
    sim_schedule(world, world->now_us + 2 * sim_nemesis_down_us(world),
                 &world->nemesis->heal_event);
}

static void heal_network(struct sim_event *event)
{
    struct sim_world *world = NK_CONTAINER_OF(event, struct sim_nemesis, heal_event)->world;
    if (!world->closing) {
        sim_net_heal(world);
    }
}

static void reshape_links(struct sim_event *event)
{
    struct sim_world *world = NK_CONTAINER_OF(event, struct sim_nemesis, reshape_event)->world;
    sim_net_set_shape(world, links_draw_shape(&world->prng_faults, 0, world->node_count - 1));
    sim_schedule(world, world->now_us + nk_prng_between(&world->prng_faults, 1, FAULT_US_MAX),
                 event);
}

void sim_nemesis_shardhost_starts(struct sim_node *node)
{
    struct sim_world *world = node->world;
    struct sim_nemesis *nemesis = world->nemesis;
    if (sim_nemesis_stopped(world)) {
        return;
    }
    if (nk_heap_contains(&nemesis->descriptor_event.due) &&
        !sim_fs_descriptors_exhausted(nemesis->descriptor_victim->fs)) {
        /* Exhaust the descriptors during log replay, when no table is open yet. */
        sim_schedule(world, world->now_us + nk_prng_between(&nemesis->prng_descriptors, 1, 3000),
                     &nemesis->descriptor_event);
    }
    if (world->profile.focus_clocks && nk_prng_chance(&world->prng_faults, 200000)) {
        sim_trace(world, "clock-jump-at-start", "", 0);
        jump_clock(node);
    }
}

/* At most one argument of a call may draw a random number, because the order in which arguments are
 * evaluated depends on the compiler and the architecture. */
static void inject_fault(struct sim_world *world, enum fault fault)
{
    struct nk_prng *prng = &world->prng_faults;
    uint64_t down_us;
    uint64_t operations;
    switch (fault) {
    case FAULT_KILL_PROCESS:
        down_us = sim_nemesis_down_us(world);
        sim_process_kill(draw_process(world), down_us);
        break;
    case FAULT_KILL_SHARDHOST:
        down_us = sim_nemesis_down_us(world);
        sim_process_kill(&sim_draw_node(world, prng)->processes[SIM_SHARDHOST], down_us);
        break;
    case FAULT_KILL_AT_IO:
        operations = draw_operations(world);
        sim_nemesis_schedule_crash(sim_draw_node(world, prng), operations, false);
        break;
    case FAULT_KILL_AT_SEND: {
        /* Compilers evaluate the two sides of an assignment in different orders. */
        struct sim_process *victim = draw_process(world);
        victim->sends_until_kill = nk_prng_between(prng, 1, 20);
        break;
    }
    case FAULT_STOP_PROCESS:
        down_us = sim_nemesis_down_us(world);
        sim_process_stop(draw_process(world), down_us);
        break;
    case FAULT_PAUSE_PROCESS:
        down_us = sim_nemesis_down_us(world);
        sim_process_pause(draw_process(world), down_us);
        break;
    case FAULT_POWER_LOSS:
        down_us = sim_nemesis_down_us(world);
        sim_node_power_loss(sim_draw_node(world, prng), down_us);
        break;
    case FAULT_POWER_LOSS_AT_IO:
        operations = draw_operations(world);
        sim_nemesis_schedule_crash(sim_draw_node(world, prng), operations, true);
        break;
    case FAULT_DISK_ERROR:
        operations = draw_operations(world);
        sim_fs_fail_at(sim_draw_node(world, prng)->fs, operations, NK_IO);
        break;
    case FAULT_DISK_FULL:
        fill_disk(sim_draw_node(world, prng));
        break;
    case FAULT_DISK_SLOW:
        slow_disk(sim_draw_node(world, prng));
        break;
    case FAULT_METADATA_ERROR:
        inject_meta_fault(world);
        break;
    case FAULT_DISCONNECT:
        break_connection(world);
        break;
    case FAULT_CLOCK_JUMP:
        if (world->options.backups == NULL) {
            jump_clock(sim_draw_node(world, prng));
        }
        break;
    case FAULT_KILL_NODE:
        down_us = sim_nemesis_down_us(world);
        sim_node_kill(sim_draw_node(world, prng), down_us);
        break;
    case FAULT_BLACKOUT:
        for (size_t i = 0; i < world->node_count; i++) {
            sim_node_power_loss(&world->nodes[i], sim_nemesis_down_us(world));
        }
        break;
    case FAULT_PARTITION:
        partition_network(world);
        break;
    case FAULT_COUNT:
        break;
    }
}

/* ---- Scheduling ---- */

static void inject_next_fault(struct sim_event *event)
{
    struct sim_nemesis *nemesis = NK_CONTAINER_OF(event, struct sim_nemesis, event);
    struct sim_world *world = nemesis->world;
    if (nemesis->stopped || world->closing) {
        return;
    }
    struct nk_prng *prng = &world->prng_faults;
    enum fault fault = nemesis->enabled[nk_prng_below(prng, nemesis->enabled_count)];
    sim_trace(world, "fault", fault_names[fault], 0);
    if (fault != FAULT_CLOCK_JUMP) {
        sim_clock_record_fault(world, world->now_us + FAULT_US_MAX);
    }
    inject_fault(world, fault);
    nemesis->injected[fault]++;
    sim_schedule(world, world->now_us + nk_prng_between(prng, 1000, nemesis->interval_us_max),
                 event);
}

/* Configures the seed to restart nodes frequently. The outages are long enough to be measurable
 * with the wall clocks, and the intervals between outages are long enough for the nodes to persist
 * their clock anchors. */
static void plan_restarts(struct sim_nemesis *nemesis)
{
    static const enum fault restarts[] = {FAULT_BLACKOUT, FAULT_BLACKOUT, FAULT_KILL_NODE,
                                          FAULT_PARTITION};
    struct nk_prng *prng = &nemesis->world->prng_faults;
    for (size_t i = 0; i < NK_COUNT_OF(restarts); i++) {
        nemesis->enabled[nemesis->enabled_count++] = restarts[i];
    }
    nemesis->interval_us_max = nk_prng_between(prng, 1000, 3000) * NK_US_PER_MS;
    nemesis->down_us_max = nk_prng_between(prng, 100, 2400) * NK_US_PER_MS;
}

void sim_nemesis_open(struct sim_world *world)
{
    struct sim_nemesis *nemesis = nk_alloc_zero(1, sizeof *nemesis);
    struct nk_prng *prng = &world->prng_faults;
    nemesis->world = world;
    nemesis->event.name = "nemesis";
    nemesis->event.fire = inject_next_fault;
    nemesis->free_space_event.name = "space";
    nemesis->free_space_event.fire = free_disk_space;
    nemesis->correct_clock_event.name = "clock";
    nemesis->correct_clock_event.fire = correct_clock;
    nemesis->heal_event.name = "heal";
    nemesis->heal_event.fire = heal_network;
    nemesis->descriptor_event.name = "descriptors";
    nemesis->descriptor_event.fire = toggle_descriptor_shortage;
    uint32_t enable_chance = (uint32_t)nk_prng_between(prng, 50000, 800000);
    size_t kinds = world->node_count > 1 ? FAULT_COUNT : FAULT_SINGLE_NODE_COUNT;
    for (size_t i = 0; i < kinds; i++) {
        size_t weight =
            nk_prng_chance(prng, enable_chance) ? (size_t)nk_prng_between(prng, 1, 2) : 0;
        for (size_t j = 0; j < weight; j++) {
            nemesis->enabled[nemesis->enabled_count++] = (enum fault)i;
        }
    }

    /* Add extra weight to the fault that the seed focuses on, if any. */
    for (size_t i = 0; i < 4; i++) {
        if (world->profile.focus_clocks) {
            nemesis->enabled[nemesis->enabled_count++] = FAULT_CLOCK_JUMP;
        } else if (world->profile.focus_torn_writes) {
            nemesis->enabled[nemesis->enabled_count++] = FAULT_POWER_LOSS_AT_IO;
        }
    }
    nemesis->interval_us_max = nk_prng_between(prng, 30, 2000) * NK_US_PER_MS;
    nemesis->down_us_max = nk_prng_between(prng, 2, 600) * NK_US_PER_MS;
    if (world->profile.focus_torn_writes) {
        nemesis->interval_us_max = 200 * NK_US_PER_MS;
        nemesis->down_us_max = 30 * NK_US_PER_MS;
    }
    static const uint64_t jumps_ms[] = {10, 2000, 10000, 24 * HOUR_MS, 60 * YEAR_MS};
    nemesis->jump_ms_max = jumps_ms[nk_prng_below(prng, NK_COUNT_OF(jumps_ms))];
    if (world->options.data_api) {
        /* The checks require that no idempotency key expires. The seeds in which only one wall
         * clock is wrong cover larger jumps. */
        nemesis->jump_ms_max = nk_min_u64(nemesis->jump_ms_max, 10000);
    }
    nemesis->long_outages = nk_prng_chance(prng, 200000);
    if (world->options.wrong_clock) {
        plan_restarts(nemesis);
    }
    world->nemesis = nemesis;
    nemesis->descriptor_victim = &world->nodes[0];
    nk_prng_init(&nemesis->prng_descriptors, ~world->seed);
    if (nk_prng_chance(&nemesis->prng_descriptors, 300000)) {
        sim_schedule(world,
                     world->now_us + nk_prng_between(&nemesis->prng_descriptors, 1, NK_US_PER_SEC),
                     &nemesis->descriptor_event);
    }
    if (world->node_count > 1 && links_seed_is_slow(world->seed)) {
        nemesis->reshape_event.name = "reshape";
        nemesis->reshape_event.fire = reshape_links;
        sim_schedule(world, world->now_us, &nemesis->reshape_event);
    }
    if (nemesis->enabled_count > 0) {
        sim_schedule(world, world->now_us + nk_prng_between(prng, 1000, nemesis->interval_us_max),
                     &nemesis->event);
    }
}

bool sim_nemesis_stopped(const struct sim_world *world)
{
    return world->nemesis == NULL || world->nemesis->stopped;
}

size_t sim_nemesis_kind_count(void)
{
    return FAULT_COUNT;
}

const char *sim_nemesis_kind_name(size_t kind)
{
    return fault_names[kind];
}

uint64_t sim_nemesis_injected(const struct sim_world *world, size_t kind)
{
    return world->nemesis->injected[kind];
}

/* Stops the disk faults. A scheduled crash happens now, because an idle shardhost might never
 * reach the chosen disk operation. In a cluster of one or two nodes, a shardhost is also restarted
 * after an I/O error, because no other voter can repair a quarantined replica. */
static void repair_disk(struct sim_node *node)
{
    sim_fs_limit_space(node->fs, UINT64_MAX);
    sim_fs_exhaust_descriptors(node->fs, false);
    node->disk_slow_until_us = 0;
    bool io_failed = sim_fs_io_faults(node->fs) != node->io_faults_at_start;
    if (node->crash_scheduled || (io_failed && node->world->node_count < 3)) {
        sim_process_kill(&node->processes[SIM_SHARDHOST], 10 * NK_US_PER_MS);
    }
    sim_fs_fail_at(node->fs, 0, NK_IO);
}

void sim_nemesis_stop(struct sim_world *world)
{
    world->nemesis->stopped = true;
    sim_cancel(world, &world->nemesis->reshape_event);
    sim_cancel(world, &world->nemesis->heal_event);
    if (world->links != NULL) {
        sim_net_set_shape(world, (struct links_shape){0});
    }
    world->profile.frame_loss_chance = 0;
    world->profile.job_rejection_chance = 0;
    world->profile.queue_frames_max = NK_PEER_QUEUE_FRAMES_MAX;
    memset(world->disconnected_until_us, 0, sizeof world->disconnected_until_us);
    memset(world->partitioned, 0, sizeof world->partitioned);
    for (size_t i = 0; i < sim_process_count(world); i++) {
        struct sim_process *process = sim_process_at(world, i);
        process->meta_fault = (struct sim_meta_fault){0};
        process->sends_until_kill = 0;
    }
    for (size_t i = 0; i < world->node_count; i++) {
        repair_disk(&world->nodes[i]);
    }
}

void sim_nemesis_close(struct sim_world *world)
{
    if (world->nemesis == NULL) {
        return;
    }
    sim_cancel(world, &world->nemesis->event);
    sim_cancel(world, &world->nemesis->free_space_event);
    sim_cancel(world, &world->nemesis->correct_clock_event);
    sim_cancel(world, &world->nemesis->heal_event);
    sim_cancel(world, &world->nemesis->descriptor_event);
    sim_cancel(world, &world->nemesis->reshape_event);
    nk_free(world->nemesis);
    world->nemesis = NULL;
}
