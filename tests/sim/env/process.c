/* Runs one role in a simulated environment. As in the real event loop, a tick follows each batch of
 * frames. */

#include "tests/sim/env/world.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "services/admin/admin.h"
#include "services/gateway/gateway.h"
#include "services/gossip/gossip.h"
#include "services/shardhost/shardhost.h"
#include "tests/sim/env/corruption.h"

/* The maximum time between an event and the following tick. */
#define TICK_DELAY_US_MAX 60

/* The graceful shutdown timeout, which is the same as in the real programs. */
#define STOP_TIMEOUT_US   (10 * NK_US_PER_SEC)

static const struct nk_role_ops *const role_ops[SIM_ROLE_COUNT] = {
    [SIM_GOSSIP] = &gossip_role_ops,
    [SIM_SHARDHOST] = &shardhost_role_ops,
    [SIM_GATEWAY] = &gateway_role_ops,
    [SIM_ADMIN] = &admin_role_ops,
};

static uint64_t clock_mono_us(void *ctx)
{
    return sim_mono_us(ctx);
}

static uint64_t clock_wall_ms(void *ctx)
{
    return sim_wall_ms(ctx);
}

static const struct nk_clock_ops clock_ops = {clock_mono_us, clock_wall_ms};

static void check_mismatch(struct sim_process *process, const struct nk_log_field *fields,
                           size_t field_count)
{
    const struct sim_hooks *hooks = process->world->hooks;
    uint64_t shard = UINT64_MAX;
    for (size_t i = 0; i < field_count; i++) {
        shard = strcmp(fields[i].name, "shard") == 0 ? fields[i].number : shard;
    }
    if (hooks->accept_mismatch == NULL || !hooks->accept_mismatch(process, shard)) {
        sim_fail(process->world, SIM_CHECK_DIGEST, "%s: %s", process->name, SHARDHOST_LOG_DIVERGED);
    }
}

static void log_event(void *ctx, enum nk_log_level level, const char *, const char *message,
                      const struct nk_log_field *fields, size_t field_count)
{
    struct sim_process *process = ctx;
    if (level >= NK_LOG_INFO) {
        sim_trace(process->world, process->name, message, level);
        for (size_t i = 0; i < field_count; i++) {
            sim_trace(process->world, fields[i].name, fields[i].text != NULL ? fields[i].text : "",
                      fields[i].number);
        }
    }
    process->node->used_disk_margin |= strcmp(message, SHARDHOST_LOG_REPAIR_USES_MARGIN) == 0;
    if (process->node->corrupted && strcmp(message, SHARDHOST_LOG_FENCED) == 0) {
        process->node->wipe_pending = true;
    } else if (strcmp(message, SHARDHOST_LOG_DIVERGED) == 0 ||
               strcmp(message, SHARDHOST_LOG_REBUILDING) == 0) {
        check_mismatch(process, fields, field_count);
    } else {
        process->world->hooks->logged(process, level, message, fields, field_count);
    }
}

static const struct nk_log_ops log_ops = {log_event};

static void handle_exit(struct sim_process *process, bool starting, enum nk_err err,
                        const char *reason)
{
    struct sim_world *world = process->world;
    uint64_t restart_us;
    sim_trace(world, "exit", reason, err);
    if (world->hooks->accept_exit(process, starting, err, &restart_us)) {
        sim_process_kill(process, restart_us);
    } else {
        sim_fail(world, starting ? SIM_CHECK_START : SIM_CHECK_EXIT, "%s %s: %s (%s)",
                 process->name, starting ? "failed to start" : "exited unexpectedly", reason,
                 nk_err_name(err));
    }
}

static void check_fatal_error(struct sim_process *process)
{
    char buffer[512];
    struct nk_text reason;
    nk_text_init(&reason, buffer, sizeof buffer);
    enum nk_err err = process->ops->fault(process->role, &reason);
    if (err != NK_OK) {
        handle_exit(process, false, err, buffer);
    }
}

/* Completes a graceful shutdown when the role has stopped or its deadline has passed. */
static void check_shutdown(struct sim_process *process)
{
    struct sim_world *world = process->world;
    if (process->role == NULL || !process->stopping) {
        return;
    }
    if (process->ops->stopped(process->role)) {
        sim_trace(world, "stopped", process->name, 0);
        sim_process_kill(process, process->stop_restart_us);
    } else if (world->now_us >= process->stop_deadline_us) {
        sim_fail(world, SIM_CHECK_EXIT, "%s did not shut down in time", process->name);
        sim_process_kill(process, process->stop_restart_us);
    }
}

/* Wipes the disk of a fenced store, as the manual instructs an operator to do. */
static void wipe_if_fenced(struct sim_node *node)
{
    if (node->wipe_pending) {
        node->wipe_pending = false;
        sim_node_power_loss(node, 100 * NK_US_PER_MS);
        sim_wipe_disk(node->fs, &node->processes[SIM_SHARDHOST].meta);
    }
}

void sim_process_begin_callback(struct sim_process *process)
{
    if (process->world->hooks->callback_begins != NULL) {
        process->world->hooks->callback_begins(process);
    }
}

void sim_process_end_callback(struct sim_process *process, const char *callback)
{
    if (process->world->hooks->callback_ends != NULL) {
        process->world->hooks->callback_ends(process, callback);
    }
}

static void on_tick_event(struct sim_event *event)
{
    struct sim_process *process = NK_CONTAINER_OF(event, struct sim_process, tick);
    struct sim_world *world = process->world;
    if (process->role == NULL || world->closing) {
        return;
    }
    if (sim_process_paused(process)) {
        sim_schedule(world, process->paused_until_us, &process->tick);
        return;
    }
    sim_process_begin_callback(process);
    uint64_t next_us = process->ops->tick(process->role);
    sim_process_end_callback(process, "a tick");
    sim_trace(world, "tick", process->name, next_us);
    if (next_us != UINT64_MAX) {
        next_us = sim_time_of_mono(process->node, next_us);
    }
    if (process->stopping) {
        next_us = nk_min_u64(next_us, process->stop_deadline_us);
    }
    /* The role may have requested an earlier tick while it was handling the current tick. */
    if (next_us != UINT64_MAX && !nk_heap_contains(&process->tick.due)) {
        /* Wait at least a microsecond, because time could not advance if a role always requested an
         * immediate tick. */
        sim_schedule(world, nk_max_u64(next_us, world->now_us + 1), &process->tick);
    }
    if (world->hooks->ticked != NULL) {
        world->hooks->ticked(process);
    }
    check_fatal_error(process);
    check_shutdown(process);
    wipe_if_fenced(process->node);
}

void sim_process_request_tick(struct sim_process *process)
{
    struct sim_world *world = process->world;
    if (process->role == NULL || process->terminating) {
        return;
    }
    uint64_t due_us = world->now_us + nk_prng_below(&world->prng, TICK_DELAY_US_MAX);
    if (!nk_heap_contains(&process->tick.due) || process->tick.due.order > due_us) {
        sim_schedule(world, due_us, &process->tick);
    }
}

static void on_restart_event(struct sim_event *event)
{
    struct sim_process *process = NK_CONTAINER_OF(event, struct sim_process, restart);
    if (!process->world->closing && process->role == NULL && !process->disabled) {
        sim_process_start(process);
    }
}

static void on_resume_event(struct sim_event *event)
{
    struct sim_process *process = NK_CONTAINER_OF(event, struct sim_process, resume);
    if (process->world->closing || sim_process_paused(process)) {
        return;
    }
    process->paused_until_us = 0;
    sim_net_resume(process);
    sim_process_request_tick(process);
}

struct sim_process *sim_process_at(struct sim_world *world, size_t number)
{
    return &world->nodes[number / SIM_ROLE_COUNT].processes[number % SIM_ROLE_COUNT];
}

/* Returns the MTU of Ethernet, which exceeds SIM_SMALL_FRAME_BYTES. */
static size_t packet_bytes_max(void)
{
    return 1500;
}

size_t sim_process_count(const struct sim_world *world)
{
    return world->node_count * SIM_ROLE_COUNT;
}

void sim_process_open(struct sim_node *node, enum sim_role role_type)
{
    struct sim_process *process = &node->processes[role_type];
    process->world = node->world;
    process->node = node;
    process->role_type = role_type;
    process->number = node->number * SIM_ROLE_COUNT + role_type;
    process->ops = role_ops[role_type];
    (void)snprintf(process->name, sizeof process->name, "node%zu/%s", node->number,
                   process->ops->name);
    process->tick.name = "tick";
    process->tick.fire = on_tick_event;
    process->restart.name = "restart";
    process->restart.fire = on_restart_event;
    process->resume.name = "resume";
    process->resume.fire = on_resume_event;
    nk_list_init(&process->inbox);
    nk_list_init(&process->jobs);
    sim_net_attach(process);
    sim_udp_attach(process);
    sim_meta_attach(process);
}

void sim_process_start(struct sim_process *process)
{
    struct sim_world *world = process->world;
    struct sim_node *node = process->node;
    NK_ASSERT(process->role == NULL);

    /* A machine on which a process starts is running, and so is its clock. */
    node->pause_end_us = nk_min_u64(node->pause_end_us, world->now_us);
    process->incarnation++;
    process->started_us = world->now_us;
    process->meta_failed = false;
    if (world->hooks->starting != NULL) {
        world->hooks->starting(process);
    }
    /* Derive the incarnation from the wall clock, as the real programs do. */
    uint64_t incarnation = sim_wall_ms(node) << 16 | (nk_prng_next(&world->prng) & 0xffff) | 1;
    process->persisted_incarnation = nk_max_u64(incarnation, process->persisted_incarnation + 1);
    process->env.clock = (struct nk_clock){&clock_ops, node};
    process->env.fs = sim_fs_handle(node->fs);
    process->env.target = world->options.target;
    process->env.log = (struct nk_log){&log_ops, process, NK_LOG_INFO};
    process->env.packet_bytes_max = packet_bytes_max;
    process->env.random_seed = nk_prng_next(&world->prng);
    sim_worker_attach(process);
    process->context = (struct nk_service_context){
        .env = &process->env,
        .config = &node->config,
        .incarnation = process->persisted_incarnation,
        .rpc_address = process->role_type == SIM_GATEWAY ? node->rpc_address : "",
        .http_address = process->http_address,
    };
    sim_context_open(&process->context, process->ops->name);
    char buffer[512];
    struct nk_text reason;
    nk_text_init(&reason, buffer, sizeof buffer);
    sim_trace(world, "start", process->name, process->incarnation);
    enum nk_err err = process->ops->init(&process->context, &process->role, &reason);
    if (err != NK_OK) {
        process->role = NULL;
        handle_exit(process, true, err, buffer);
        return;
    }
    sim_process_request_tick(process);
}

void sim_process_terminate(struct sim_process *process)
{
    struct sim_world *world = process->world;
    process->terminating = true;
    if (world->hooks->exiting != NULL) {
        world->hooks->exiting(process);
    }
    if (process->role != NULL) {
        sim_worker_drain(process);
        process->ops->deinit(&process->role);
    }
    sim_net_detach(process);
    sim_udp_detach(process);
    sim_context_close(&process->context);
    sim_cancel(world, &process->tick);
    sim_cancel(world, &process->resume);
    process->paused_until_us = 0;
    process->stopping = false;
    process->kill_pending = false;
    process->meta_fault = (struct sim_meta_fault){0};
    process->terminating = false;
}

void sim_process_kill(struct sim_process *process, uint64_t restart_us)
{
    struct sim_world *world = process->world;
    sim_trace(world, "kill", process->name, restart_us);
    bool owns_disk = process->role_type == SIM_SHARDHOST;
    if (owns_disk) {
        /* The process must not write anything more while it is being closed. */
        sim_fs_cut_power_after(process->node->fs, 0);
    }
    sim_process_terminate(process);
    if (owns_disk) {
        sim_fs_kill(process->node->fs);
        process->node->crash_scheduled = false;
    }
    sim_schedule(world, world->now_us + restart_us, &process->restart);
}

void sim_process_kill_after_event(struct sim_process *process)
{
    process->kill_pending = true;
    process->world->kill_pending = true;
}

void sim_run_pending_kills(struct sim_world *world)
{
    if (!world->kill_pending) {
        return;
    }
    world->kill_pending = false;
    for (size_t i = 0; i < sim_process_count(world); i++) {
        struct sim_process *process = sim_process_at(world, i);
        if (process->kill_pending) {
            sim_process_kill(process, nk_prng_between(&world->prng_faults, 1, 300) * NK_US_PER_MS);
        }
    }
}

void sim_process_stop(struct sim_process *process, uint64_t restart_us)
{
    struct sim_world *world = process->world;
    if (process->role == NULL || process->stopping) {
        return;
    }
    sim_trace(world, "stop", process->name, restart_us);
    process->stopping = true;
    process->stop_deadline_us = world->now_us + STOP_TIMEOUT_US;
    process->stop_restart_us = restart_us;
    process->ops->stop(process->role);
    sim_process_request_tick(process);
}

void sim_process_pause(struct sim_process *process, uint64_t pause_us)
{
    struct sim_world *world = process->world;
    if (process->role == NULL) {
        return;
    }
    sim_trace(world, "pause", process->name, pause_us);
    process->paused_until_us = nk_max_u64(process->paused_until_us, world->now_us + pause_us);
    sim_schedule(world, process->paused_until_us, &process->resume);
}

bool sim_process_paused(const struct sim_process *process)
{
    return process->paused_until_us > process->world->now_us;
}

void sim_process_close(struct sim_process *process)
{
    sim_process_terminate(process);
    sim_cancel(process->world, &process->restart);
    sim_meta_deinit(&process->meta);
    sim_net_deinit(&process->net);
}
