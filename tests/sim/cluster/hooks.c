/* Connects the workload, the faults and the checks of tier 3 to the runtime. Every exit and every
 * logged error must be explained by an injected fault. */

#include "services/shardhost/shardhost.h"
#include "tests/sim/check/status.h"
#include "tests/sim/cluster/tier3.h"
#include "tests/sim/cluster/data_api/run.h"
#include "tests/sim/cluster/operator/run.h"
#include "tests/sim/cluster/slow_network.h"

/* Returns whether an injected fault explains the error. */
static bool is_explained_by_fault(const struct sim_process *process, const char *err_name)
{
    const struct sim_world *world = process->world;
    const struct sim_node *node = process->node;
    bool owns_disk = process->role_type == SIM_SHARDHOST;
    bool io_failed = owns_disk && sim_fs_io_faults(node->fs) != node->io_faults_at_start;
    bool space_failed = owns_disk && sim_fs_space_faults(node->fs) != node->space_faults_at_start;
    if (strcmp(err_name, nk_err_name(NK_IO)) == 0) {
        return io_failed || process->meta_failed;
    }
    if (strcmp(err_name, nk_err_name(NK_NO_SPACE)) == 0) {
        return space_failed || process->meta_failed;
    }
    if (strcmp(err_name, nk_err_name(NK_BUSY)) == 0) {
        /* Work that was deferred for lack of file descriptors is retried within a second. */
        return owns_disk && (sim_fs_descriptors_exhausted(node->fs) ||
                             world->now_us <= node->descriptor_fault_us + NK_US_PER_SEC);
    }

    /* A timeout means that a log sync has stalled. */
    if (strcmp(err_name, nk_err_name(NK_TIMEOUT)) == 0) {
        return owns_disk && world->now_us <= node->last_slow_disk_end_us + NK_US_PER_SEC;
    }
    return node->corrupted && strcmp(err_name, nk_err_name(NK_CORRUPT)) == 0;
}

/* Fails the run unless an injected fault explains the logged error. */
static void check_logged_error(struct sim_process *process, const char *message,
                               const struct nk_log_field *fields, size_t field_count)
{
    const char *err_name =
        strcmp(message, SHARDHOST_LOG_DISK_STALLED) == 0 ? nk_err_name(NK_TIMEOUT) : "";
    const char *detail = "";
    for (size_t i = 0; i < field_count; i++) {
        const char *text = fields[i].text != NULL ? fields[i].text : "";
        if (strcmp(fields[i].name, "error") == 0 || strcmp(fields[i].name, "err") == 0) {
            err_name = text;
        } else if (strcmp(fields[i].name, "what") == 0 || strcmp(fields[i].name, "detail") == 0) {
            detail = text;
        }
    }
    bool quarantine = strcmp(message, SHARDHOST_LOG_QUARANTINED) == 0;
    if (process->world->scenario != NULL && !quarantine && scenario_expects_errors(process)) {
        return;
    }
    if (!process->terminating && !is_explained_by_fault(process, err_name)) {
        sim_fail(process->world, quarantine ? SIM_CHECK_QUARANTINE : SIM_CHECK_LOG,
                 "%s: %s (%s, %s)", process->name, message, err_name, detail);
    }
}

static void check_single_bootstrap(struct sim_process *process)
{
    struct sim_world *world = process->world;
    sim_trace(world, "bootstrap", process->node->node_id, 0);
    if (world->bootstrap_node != NULL) {
        sim_fail(world, SIM_CHECK_CLUSTER, "%s and %s bootstrapped separate clusters",
                 world->bootstrap_node, process->node->node_id);
    }
    world->bootstrap_node = process->node->node_id;
}

static void on_logged(struct sim_process *process, enum nk_log_level level, const char *message,
                      const struct nk_log_field *fields, size_t field_count)
{
    if (strcmp(message, SHARDHOST_LOG_BOOTSTRAPPED) == 0 &&
        process->node->kind != SIM_NODE_FOREIGN) {
        check_single_bootstrap(process);
    }
    if (level >= NK_LOG_ERROR) {
        check_logged_error(process, message, fields, field_count);
    }
}

static bool accept_mismatch(struct sim_process *process, uint64_t shard)
{
    return process->world->scenario != NULL && scenario_accept_mismatch(process, shard);
}

static bool accept_exit(struct sim_process *process, bool, enum nk_err err,
                        uint64_t *out_restart_us)
{
    struct sim_world *world = process->world;
    if (world->scenario != NULL && scenario_accept_exit(process)) {
        *out_restart_us = SIM_NEVER_US;
        return true;
    }
    if (!is_explained_by_fault(process, nk_err_name(err))) {
        return false;
    }
    *out_restart_us = nk_prng_between(&world->prng, 1, 200) * NK_US_PER_MS;
    return true;
}

/* Sometimes schedules a crash during recovery. */
static void prepare_disk(struct sim_node *node)
{
    struct sim_world *world = node->world;
    node->io_faults_at_start = sim_fs_io_faults(node->fs);
    node->space_faults_at_start = sim_fs_space_faults(node->fs);
    if (!node->crash_scheduled && !sim_nemesis_stopped(world) &&
        nk_prng_chance(&world->prng_faults, world->profile.startup_crash_chance)) {
        bool power_loss = nk_prng_chance(&world->prng_faults, 700000);
        sim_nemesis_schedule_crash(node, nk_prng_between(&world->prng_faults, 1, 30), power_loss);
    }
}

static void on_starting(struct sim_process *process)
{
    if (process->role_type == SIM_SHARDHOST) {
        prepare_disk(process->node);
        sim_nemesis_shardhost_starts(process->node);
        sim_clock_restarted(process->world);
        sim_workload_shardhost_starts(process->world);
    }
}

static void on_ticked(struct sim_process *process)
{
    if (process->role_type == SIM_GATEWAY) {
        sim_status_observe(process);
    }
    if (process->world->scenario != NULL) {
        scenario_observe(process);
    }
    if (process->world->data_api != NULL && process->role_type == SIM_SHARDHOST) {
        data_api_observe_shardhost(process);
    }
}

static void on_exiting(struct sim_process *process)
{
    if (process->role_type == SIM_GATEWAY) {
        sim_workload_gateway_exiting(process);
    } else if (process->role_type == SIM_SHARDHOST) {
        sim_wire_reset_shardhost(process);
    }
}

static void on_frame_sent(struct sim_process *from, nk_peer peer, struct nk_bytes frame)
{
    sim_wire_sent(from, peer, frame);
    if (from->world->slow_network != NULL) {
        slow_network_observe_frame(from->world, frame);
    }
    if (from->world->scenario != NULL) {
        scenario_observe_frame(from, peer, frame);
    }
}

/* Completes a scheduled power cut or kill after the disk has reached the chosen operation. */
static void crash_at_disk_operation(struct sim_node *node)
{
    uint64_t restart_us = sim_nemesis_down_us(node->world);
    node->crash_scheduled = false;
    if (node->crash_is_power_loss) {
        sim_node_power_loss(node, restart_us);
    } else {
        sim_process_kill(&node->processes[SIM_SHARDHOST], restart_us);
    }
}

static void on_event_handled(struct sim_world *world)
{
    if (!world->crash_scheduled) {
        return;
    }
    world->crash_scheduled = false;
    for (size_t i = 0; i < world->node_count; i++) {
        struct sim_node *node = &world->nodes[i];
        world->crash_scheduled |= node->crash_scheduled;
        if (node->crash_scheduled && sim_fs_power_cut_reached(node->fs)) {
            crash_at_disk_operation(node);
        }
    }
}

static void close_tier(struct sim_world *world)
{
    data_api_close(world);
    sim_nemesis_close(world);
    sim_workload_close(world);
    sim_wire_close(world);
}

const struct sim_hooks tier3_hooks = {
    .starting = on_starting,
    .ticked = on_ticked,
    .exiting = on_exiting,
    .logged = on_logged,
    .accept_mismatch = accept_mismatch,
    .accept_exit = accept_exit,
    .frame_sent = on_frame_sent,
    .frame_delivered = sim_wire_delivered,
    .event_handled = on_event_handled,
    .close = close_tier,
};
