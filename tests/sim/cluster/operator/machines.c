#include "tests/sim/cluster/operator/machines.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "tests/sim/cluster/operator/scenario.h"
#include "tests/sim/cluster/operator/oracle.h"

struct disk_image {
    struct sim_fs *fs;
    struct sim_meta meta[SIM_ROLE_COUNT];

    /* The files in data_dir/run from which the processes derive their next incarnations. */
    uint64_t incarnations[SIM_ROLE_COUNT];
    uint64_t store;
    bool has_cluster;
};

/* ---- Disks ---- */

static struct disk_image *disk_image_new(struct sim_fs *fs)
{
    struct disk_image *disk = nk_alloc_zero(1, sizeof *disk);
    disk->fs = fs;
    for (enum sim_role role_type = 0; role_type < SIM_ROLE_COUNT; role_type++) {
        sim_meta_init(&disk->meta[role_type]);
    }
    return disk;
}

void disk_image_free(struct disk_image **disk)
{
    if (*disk == NULL) {
        return;
    }
    sim_fs_free(&(*disk)->fs);
    for (enum sim_role role_type = 0; role_type < SIM_ROLE_COUNT; role_type++) {
        sim_meta_deinit(&(*disk)->meta[role_type]);
    }
    nk_free(*disk);
    *disk = NULL;
}

/* Returns an image that has the given files and a copy of the rest of the mounted disk. */
static struct disk_image *capture_disk(struct machine *machine, struct sim_fs *fs)
{
    struct disk_image *disk = disk_image_new(fs);
    for (enum sim_role role_type = 0; role_type < SIM_ROLE_COUNT; role_type++) {
        struct sim_process *process = &machine->node->processes[role_type];
        sim_meta_copy(&process->meta, &disk->meta[role_type]);
        disk->incarnations[role_type] = process->persisted_incarnation;
    }
    disk->store = machine->store;
    disk->has_cluster = machine->has_cluster;
    return disk;
}

struct disk_image *machine_copy_disk(struct machine *machine)
{
    uint64_t seed = nk_prng_next(machine->scenario->prng);
    return capture_disk(machine, sim_fs_copy(machine->node->fs, seed));
}

struct disk_image *machine_swap_disk(struct machine *machine, struct disk_image *disk)
{
    struct scenario *scenario = machine->scenario;
    struct sim_node *node = machine->node;
    NK_ASSERT(machine->state == MACHINE_OFF);
    if (disk == NULL) {
        disk = disk_image_new(sim_fs_new(nk_prng_next(scenario->prng)));
    }
    if (node->kind == SIM_NODE_MEMBER && machine->store != 0 && machine->store != disk->store) {
        oracle_record_detached(scenario->oracle, machine->store);
    }
    struct disk_image *previous = capture_disk(machine, node->fs);
    node->fs = disk->fs;
    disk->fs = NULL;
    for (enum sim_role role_type = 0; role_type < SIM_ROLE_COUNT; role_type++) {
        sim_meta_copy(&disk->meta[role_type], &node->processes[role_type].meta);
        node->processes[role_type].persisted_incarnation = disk->incarnations[role_type];
    }
    machine->store = disk->store;
    machine->has_cluster = disk->has_cluster;
    machine->rolled_back = false;
    disk_image_free(&disk);
    return previous;
}

void machine_overwrite_disk(struct machine *machine, struct disk_image *disk)
{
    struct disk_image *previous = machine_swap_disk(machine, disk);
    disk_image_free(&previous);
}

/* ---- Sets ---- */

machine_set machines_of_kind(const struct scenario *scenario, enum sim_node_kind kind)
{
    machine_set set = 0;
    for (size_t i = 0; i < scenario->world->node_count; i++) {
        set |= (machine_set)(scenario->machines[i].node->kind == kind) << i;
    }
    return set;
}

machine_set machines_members_in(const struct scenario *scenario, enum machine_state state)
{
    machine_set set = 0;
    for (size_t i = 0; i < scenario->world->node_count; i++) {
        set |= (machine_set)(scenario->machines[i].state == state) << i;
    }
    return set & machines_of_kind(scenario, SIM_NODE_MEMBER);
}

struct machine *machines_pop(struct scenario *scenario, machine_set *set)
{
    if (*set == 0) {
        return NULL;
    }
    struct machine *machine = &scenario->machines[__builtin_ctzll(*set)];
    *set &= ~machine_bit(machine);
    return machine;
}

struct machine *machines_draw(struct scenario *scenario, machine_set set)
{
    for (uint64_t skip = set != 0 ? nk_prng_below(scenario->prng, machine_set_size(set)) : 0;
         skip > 0; skip--) {
        (void)machines_pop(scenario, &set);
    }
    return machines_pop(scenario, &set);
}

struct machine *machines_draw_running(struct scenario *scenario)
{
    machine_set running = machines_members_in(scenario, MACHINE_ON);
    machine_set preferred = running & ~scenario->avoided;
    return machines_draw(scenario, preferred != 0 ? preferred : running);
}

/* ---- Lifecycle ---- */

void *machine_shardhost(const struct machine *machine)
{
    return machine->node->processes[SIM_SHARDHOST].role;
}

static void assign_unused_address(struct machine *machine)
{
    NK_ASSERT(machine->scenario->next_host < UINT8_MAX);
    sim_node_set_host(machine->node, machine->scenario->next_host++);
}

struct machine *machine_provision(struct scenario *scenario, enum sim_node_kind kind)
{
    machine_set spares = machines_of_kind(scenario, SIM_NODE_SPARE);
    struct machine *machine = machines_pop(scenario, &spares);
    NK_ASSERT(machine != NULL);
    struct sim_node *node = machine->node;
    node->kind = kind;
    node->config.cluster.replication_factor = scenario->world->config.cluster.replication_factor;
    (void)snprintf(node->node_id, sizeof node->node_id, "n%u", scenario->next_node_number++);
    assign_unused_address(machine);
    sim_trace(scenario->world, "provision", node->node_id, node->number);
    return machine;
}

void machine_retire(struct machine *machine)
{
    sim_trace(machine->scenario->world, "retire", machine->node->node_id, machine->node->number);
    machine_power_off(machine);
    machine_overwrite_disk(machine, NULL);
    disk_image_free(&machine->unmounted);
    machine->node->kind = SIM_NODE_SPARE;
    sim_node_set_host(machine->node, 0);
}

static void configure_seed_nodes(struct machine *machine)
{
    struct scenario *scenario = machine->scenario;
    bool foreign = machine->node->kind == SIM_NODE_FOREIGN;
    machine_set peers = machines_of_kind(scenario, foreign ? SIM_NODE_FOREIGN : SIM_NODE_MEMBER);
    size_t count = 0;

    /* As in the manual, a single node starts without seed nodes. */
    if (peers == machine_bit(machine)) {
        peers = 0;
    }
    for (struct machine *peer; (peer = machines_pop(scenario, &peers)) != NULL; count++) {
        (void)snprintf(machine->seed_names[count], sizeof machine->seed_names[count], "node%d:7447",
                       peer->node->host - 1);
        machine->seeds[count] = machine->seed_names[count];
    }
    machine->node->config.cluster.seed_nodes = (struct nk_config_list){machine->seeds, count};
}

void machine_start(struct machine *machine)
{
    struct scenario *scenario = machine->scenario;
    struct sim_node *node = machine->node;
    NK_ASSERT(machine->state == MACHINE_OFF);

    /* A node without a cluster ID joins whichever cluster contacts it first. Give the node a new
     * address if the second cluster may still be sending to the current address. */
    if (node->kind == SIM_NODE_MEMBER && !machine->has_cluster &&
        scenario->foreign_hosts[node->host]) {
        assign_unused_address(machine);
    }
    configure_seed_nodes(machine);

    /* The second cluster may be a single node that takes over a member's node ID and address. */
    node->config.cluster.ignore_former_peers = node->kind == SIM_NODE_FOREIGN;
    placement_configure(machine);
    machine->state = MACHINE_ON;
    machine->start_us = 0;
    sim_trace(scenario->world, "power-on", node->node_id, node->host);
    for (enum sim_role role_type = 0; role_type < SIM_ROLE_COUNT; role_type++) {
        sim_process_start(&node->processes[role_type]);
    }
}

static void cancel_restarts(struct machine *machine)
{
    for (enum sim_role role_type = 0; role_type < SIM_ROLE_COUNT; role_type++) {
        sim_cancel(machine->scenario->world, &machine->node->processes[role_type].restart);
    }
}

void machine_power_off(struct machine *machine)
{
    sim_node_power_loss(machine->node, SIM_NEVER_US);
    cancel_restarts(machine);
    machine->state = MACHINE_OFF;
    machine->start_us = 0;
}

/* Stops the next process in the order that norikv-server uses. */
static void continue_shutdown(struct machine *machine)
{
    static const enum sim_role order[] = {SIM_GATEWAY, SIM_SHARDHOST, SIM_ADMIN, SIM_GOSSIP};
    cancel_restarts(machine);
    for (size_t i = 0; i < NK_COUNT_OF(order); i++) {
        struct sim_process *process = &machine->node->processes[order[i]];
        if (process->role != NULL) {
            sim_process_stop(process, SIM_NEVER_US);
            return;
        }
    }
    machine->state = MACHINE_OFF;
}

void machine_stop(struct machine *machine)
{
    machine->state = MACHINE_STOPPING;
    machine->start_us = 0;
    continue_shutdown(machine);
}

void machines_step(struct scenario *scenario)
{
    for (size_t i = 0; i < scenario->world->node_count; i++) {
        struct machine *machine = &scenario->machines[i];
        if (machine->state == MACHINE_STOPPING) {
            continue_shutdown(machine);
        } else if (machine->start_us != 0 && scenario->world->now_us >= machine->start_us) {
            machine_start(machine);
        }
    }
}

void machines_open(struct scenario *scenario)
{
    scenario->next_host = 1;
    for (size_t i = 0; i < scenario->world->node_count; i++) {
        struct sim_node *node = &scenario->world->nodes[i];
        scenario->machines[i] = (struct machine){.scenario = scenario, .node = node};
        node->kind = SIM_NODE_SPARE;
        sim_node_set_host(node, 0);
    }
}

void machines_close(struct scenario *scenario)
{
    for (size_t i = 0; i < SIM_NODES_MAX; i++) {
        disk_image_free(&scenario->machines[i].unmounted);
    }
}
