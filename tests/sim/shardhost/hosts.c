#include "tests/sim/shardhost/hosts.h"

#include <stdarg.h>
#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/hash.h"
#include "services/admin/admin.h"
#include "services/gossip/gossip.h"
#include "services/shardhost/shardhost.h"
#include "tests/sim/env/corruption.h"

/* A run that needs more events is assumed to hang. */
#define EVENTS_MAX    UINT64_C(3000000)
#define WALL_START_MS UINT64_C(1600000000000)
#define BURST_US_MAX  60
#define DEATH_US_MAX  (20 * NK_US_PER_MS)
#define BOOTSTRAP_US  (500 * NK_US_PER_MS)

/* ---- Time and traces ---- */

void hosts_at(struct hosts *hosts, uint64_t due_us, struct hosts_event *event)
{
    nk_heap_remove(&hosts->events, &event->due);
    event->due.order = nk_max_u64(due_us, hosts->now_us);
    nk_heap_push(&hosts->events, &event->due);
}

void hosts_cancel(struct hosts *hosts, struct hosts_event *event)
{
    nk_heap_remove(&hosts->events, &event->due);
}

void hosts_trace(struct hosts *hosts, size_t process, const char *what, uint64_t number)
{
    uint64_t mix[4] = {hosts->trace_hash, hosts->now_us, process, number};
    hosts->trace_hash = nk_xxh64(nk_bytes_of(mix, sizeof mix), 0);
    hosts->trace_hash = nk_xxh64(nk_bytes_of_string(what), hosts->trace_hash);
    if (hosts->trace) {
        (void)printf("%8llu.%03llu %zu %s %llu\n", (unsigned long long)(hosts->now_us / 1000),
                     (unsigned long long)(hosts->now_us % 1000), process, what,
                     (unsigned long long)number);
    }
}

void hosts_fail(struct hosts *hosts, const char *check, const char *format, ...)
{
    if (hosts->result.check != NULL || hosts->ending) {
        return;
    }
    hosts->result.check = check;
    va_list arguments;
    va_start(arguments, format);
    (void)vsnprintf(hosts->result.failure, sizeof hosts->result.failure, format, arguments);
    va_end(arguments);
    hosts_trace(hosts, 0, hosts->result.failure, 0);
}

void hosts_run(struct hosts *hosts, uint64_t until_us, bool (*done)(struct hosts *hosts))
{
    struct nk_heap_node *due;
    while (hosts->result.check == NULL && (due = nk_heap_peek(&hosts->events)) != NULL &&
           due->order <= until_us && (done == NULL || !done(hosts))) {
        hosts->now_us = due->order;
        nk_heap_remove(&hosts->events, due);
        struct hosts_event *event = NK_CONTAINER_OF(due, struct hosts_event, due);
        event->fire(event);
        if (++hosts->event_count >= EVENTS_MAX) {
            hosts_fail(hosts, "availability", "did not finish within %llu events",
                       (unsigned long long)EVENTS_MAX);
        }
    }
    if (done == NULL && hosts->result.check == NULL) {
        hosts->now_us = nk_max_u64(hosts->now_us, until_us);
    }
}

/* ---- Process environment ---- */

static uint64_t clock_mono_us(void *ctx)
{
    const struct hosts_process *process = ctx;
    return NK_US_PER_SEC + process->hosts->now_us * process->rate_permille / 1000;
}

static uint64_t time_of(const struct hosts_process *process, uint64_t clock_us)
{
    return clock_us <= NK_US_PER_SEC
               ? 0
               : (clock_us - NK_US_PER_SEC) * 1000 / process->rate_permille + 1;
}

static uint64_t clock_wall_ms(void *ctx)
{
    const struct hosts_process *process = ctx;
    const struct hosts *hosts = process->hosts;
    return WALL_START_MS + hosts->now_us / NK_US_PER_MS +
           (hosts->backups != NULL ? hosts->backups->wall_ahead_ms : 0);
}

static const struct nk_clock_ops clock_ops = {clock_mono_us, clock_wall_ms};

/* This tier injects no I/O errors, so only stalled disks and injected corruption may cause logged
 * errors. */
static void log_event(void *ctx, enum nk_log_level level, const char *target, const char *message,
                      const struct nk_log_field *fields, size_t field_count)
{
    struct hosts_process *process = ctx;
    struct hosts *hosts = process->hosts;
    if (level >= NK_LOG_INFO) {
        hosts_trace(hosts, process->number, message, level);
        if (process->number > 0 && nk_prng_chance(&hosts->prng, hosts->profile.death)) {
            hosts_at(hosts, hosts->now_us + nk_prng_below(&hosts->prng, DEATH_US_MAX),
                     &process->death);
        }
    }
    for (size_t i = 0; process->hosts->trace && i < field_count; i++) {
        (void)printf("             %s=%s %llu\n", fields[i].name,
                     fields[i].text != NULL ? fields[i].text : "",
                     (unsigned long long)fields[i].number);
    }
    process->joins |= strstr(message, "joined a cluster") != NULL;
    if (process->corrupted && strcmp(message, "store fenced") == 0) {
        process->wipe_due = true;
        return;
    }
    bool quarantine = strstr(message, "quarantined") != NULL;
    bool explained = quarantine ? process->corrupted : strncmp(message, "disk stalled", 12) == 0;
    if (level >= NK_LOG_ERROR && !process->dying && !explained) {
        const char *check = quarantine ? "quarantine" : "log";
        hosts_fail(process->hosts, check, "%s %s: %s", process->node_id, target, message);
    }
}

static const struct nk_log_ops log_ops = {log_event};

/* ---- Process lifecycle ---- */

static void check_fault(struct hosts_process *process)
{
    char memory[512];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    if (process->ops->fault(process->role, &reason) != NK_OK) {
        hosts_fail(process->hosts, "exit", "%s exited unexpectedly: %s", process->node_id, memory);
    }
}

static void tick_fire(struct hosts_event *event)
{
    struct hosts_process *process = NK_CONTAINER_OF(event, struct hosts_process, tick);
    struct hosts *hosts = process->hosts;
    if (hosts->ending || process->role == NULL) {
        return;
    }
    if (hosts->now_us < process->paused_until_us) {
        hosts_at(hosts, process->paused_until_us, event);
        return;
    }
    hosts_loop_begins(process);
    uint64_t next_us = process->ops->tick(process->role);
    hosts_loop_ends(process, "a tick");
    if (next_us != UINT64_MAX && !nk_heap_contains(&event->due)) {
        hosts_at(hosts, nk_max_u64(time_of(process, next_us), hosts->now_us + 1), event);
    }
    check_fault(process);
    if (process->ops == &shardhost_role_ops) {
        hosts_check_leaders(process);
    }

    /* The documented remedy for a fenced store is to wipe it. */
    if (process->wipe_due) {
        process->wipe_due = false;
        hosts_kill(process, true, 100 * NK_US_PER_MS);
        sim_wipe_disk(process->fs, &process->meta);
    }
}

void hosts_request_tick(struct hosts_process *process)
{
    struct hosts *hosts = process->hosts;
    uint64_t soon_us = hosts->now_us + nk_prng_below(&hosts->prng, BURST_US_MAX);
    if (process->role != NULL && !process->dying &&
        (!nk_heap_contains(&process->tick.due) || process->tick.due.order > soon_us)) {
        hosts_at(hosts, soon_us, &process->tick);
    }
}

static void start_process(struct hosts_process *process)
{
    struct hosts *hosts = process->hosts;
    process->incarnation++;
    process->started_us = hosts->now_us;
    process->env.random_seed = nk_prng_next(&hosts->prng);
    process->context.incarnation = process->incarnation;
    sim_context_open(&process->context, process->ops->name);
    hosts_trace(hosts, process->number, "starts", process->incarnation);
    char memory[512];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    enum nk_err err = process->ops->init(&process->context, &process->role, &reason);
    if (process->corrupted && (err == NK_CORRUPT || err == NK_NO_SPACE)) {
        hosts_trace(hosts, process->number, memory, err);
        hosts_kill(process, false, 100 * NK_US_PER_MS);
    } else if (err != NK_OK) {
        hosts_fail(hosts, "start", "%s did not start: %s", process->node_id, memory);
    }
    hosts_request_tick(process);
}

static void restart_fire(struct hosts_event *event)
{
    struct hosts_process *process = NK_CONTAINER_OF(event, struct hosts_process, restart);
    if (!process->hosts->ending && process->role == NULL) {
        start_process(process);
    }
}

static void death_fire(struct hosts_event *event)
{
    struct hosts_process *process = NK_CONTAINER_OF(event, struct hosts_process, death);
    struct nk_prng *prng = &process->hosts->prng;
    if (!process->hosts->ending && process->role != NULL) {
        hosts_kill(process, nk_prng_below(prng, 2) == 0, nk_prng_below(prng, NK_US_PER_SEC));
    }
}

static void close_process(struct hosts_process *process)
{
    process->dying = true;

    /* The process must not write anything more while it is being closed. */
    sim_fs_cut_power_after(process->fs, 0);
    if (process->role != NULL) {
        hosts_worker_drain(process);
        process->ops->deinit(&process->role);
    }
    sim_net_forget(&process->net, NULL);
    sim_context_close(&process->context);
    hosts_cancel(process->hosts, &process->tick);
    process->paused_until_us = 0;
    process->dying = false;
}

void hosts_kill(struct hosts_process *process, bool power_loss, uint64_t down_us)
{
    struct hosts *hosts = process->hosts;
    hosts_trace(hosts, process->number, power_loss ? "loses power" : "is killed", down_us);
    close_process(process);
    if (power_loss) {
        sim_fs_crash(process->fs, &hosts->prng);
    } else {
        sim_fs_kill(process->fs);
    }
    hosts_at(hosts, hosts->now_us + down_us, &process->restart);
}

void hosts_pause(struct hosts_process *process, uint64_t span_us)
{
    hosts_trace(process->hosts, process->number, "is paused", span_us);
    process->paused_until_us =
        nk_max_u64(process->paused_until_us, process->hosts->now_us + span_us);
}

/* ---- Disk faults ---- */

void hosts_fill(struct hosts_process *process, uint64_t percent)
{
    hosts_trace(process->hosts, process->number, "has a full disk", percent);
    sim_fs_limit_space(process->fs, sim_fs_used(process->fs) * 800 / (800 - percent));
}

void hosts_corrupt(struct hosts_process *process, uint64_t down_us)
{
    struct hosts *hosts = process->hosts;
    hosts_kill(process, true, down_us);
    struct sim_corruption damage =
        sim_corrupt_store(process->fs, &process->meta, HOSTS_SHARDS + 1, &hosts->prng);
    if (damage.what != NULL) {
        hosts_trace(hosts, process->number, damage.what, 0);
        hosts_trace(hosts, process->number, damage.file, damage.offset);
        process->corrupted = true;
    }
}

void hosts_free_disk_space(struct hosts_process *process)
{
    sim_fs_limit_space(process->fs, UINT64_MAX);
}

static enum nk_err count_meta_call(void *ctx, enum sim_meta_call call, bool *out_happens)
{
    struct hosts_process *process = ctx;
    (void)call;
    (void)out_happens;
    process->meta_calls++;
    return NK_OK;
}

void hosts_loop_begins(struct hosts_process *process)
{
    process->joins = false;
    process->disk_calls = sim_fs_operations(process->fs) + process->meta_calls;
}

void hosts_loop_ends(struct hosts_process *process, const char *with)
{
    uint64_t calls = sim_fs_operations(process->fs) + process->meta_calls;
    bool is_bootstrapped = process->hosts->clients != NULL || process->hosts->next_fault_us != 0;
    bool has_cluster = is_bootstrapped && !process->joins && process->ops != &admin_role_ops;
    if (calls != process->disk_calls && has_cluster) {
        hosts_fail(process->hosts, "loop",
                   "%s made %llu disk calls on its event loop while handling %s", process->node_id,
                   (unsigned long long)(calls - process->disk_calls), with);
    }
}

/* ---- Network faults ---- */

void hosts_isolate(struct hosts *hosts, size_t number, bool sends, bool receives)
{
    hosts_trace(hosts, number, "is cut off", (uint64_t)sends << 1 | receives);
    for (size_t other = 1; other <= hosts->last; other++) {
        hosts->cut[number][other] |= other != number && !sends;
        hosts->cut[other][number] |= other != number && !receives;
    }
}

void hosts_heal(struct hosts *hosts)
{
    hosts_trace(hosts, 0, "the network heals", 0);
    memset(hosts->cut, 0, sizeof hosts->cut);
}

/* ---- Open and close ---- */

static void configure_process(struct hosts_process *process, const struct nk_config *common)
{
    process->config = *common;
    process->config.node_id = process->node_id;
    process->config.data_dir = "simulated";
}

static void draw_settings(struct hosts *hosts, struct nk_config *config)
{
    struct nk_prng *prng = &hosts->prng;
    struct hosts_profile *profile = &hosts->profile;
    profile->frame_us_max = nk_prng_between(prng, 30, nk_prng_below(prng, 3) == 0 ? 20000 : 400);
    profile->frame_slow = (uint32_t)nk_prng_below(prng, 3) * 5000;
    profile->frame_slow_us = nk_prng_between(prng, 1, 400) * NK_US_PER_MS;
    profile->frame_lost = nk_prng_below(prng, 2) == 0 ? 0 : (uint32_t)nk_prng_below(prng, 20000);
    profile->job_us_max = nk_prng_between(prng, 20, nk_prng_below(prng, 3) == 0 ? 20000 : 500);
    profile->job_slow = (uint32_t)nk_prng_below(prng, 3) * 5000;
    profile->expiring = nk_prng_below(prng, 2) == 0 ? 800000 : 100000;
    profile->ttl_ms_max = nk_prng_below(prng, 2) == 0 ? 100 : 1500;
    profile->value_bytes_max = nk_prng_below(prng, 2) == 0 ? 4000 : 480;
    profile->job_slow_us = nk_prng_between(prng, 1, 300) * NK_US_PER_MS;
    nk_config_defaults(config);
    config->cluster.total_shards = HOSTS_SHARDS;
    config->lsm.memtable_bytes = nk_prng_between(prng, 4, 32) * NK_KIB;
    config->raft.segment_bytes = nk_prng_between(prng, 4, 64) * NK_KIB;
    config->disk.reserve_bytes = 0;

    /* Small chunks make snapshot transfers last long enough to overlap with faults. */
    config->raft.snapshot_chunk_bytes = 2 * NK_KIB;
    if (nk_prng_below(prng, 2) == 0) {
        /* A follower that was offline must catch up from the log or from a snapshot. */
        config->raft.snapshot_log_bytes = 0;

        /* Retain no segments, a few segments or effectively all of them. */
        uint64_t retained = nk_prng_below(prng, 3);
        config->raft.retained_log_bytes =
            retained * retained * retained * config->raft.segment_bytes * 2;
    }
}

static void open_process(struct hosts *hosts, size_t number, const struct nk_config *common)
{
    struct hosts_process *process = &hosts->processes[number];
    process->hosts = hosts;
    process->number = number;
    process->ops = number == 0                  ? &gossip_role_ops
                   : number <= hosts->count     ? &shardhost_role_ops
                   : number == hosts->count + 1 ? &gateway_role_ops
                                                : &admin_role_ops;
    process->rate_permille = nk_prng_between(&hosts->prng, HOSTS_RATE_MIN, HOSTS_RATE_MAX);
    process->tick.fire = tick_fire;
    process->restart.fire = restart_fire;
    process->death.fire = death_fire;
    (void)snprintf(process->node_id, sizeof process->node_id, "node%zu", number);
    configure_process(process, common);
    nk_list_init(&process->jobs);
    process->fs = sim_fs_new(nk_prng_next(&hosts->prng));
    sim_meta_init(&process->meta);
    process->meta.fault = count_meta_call;
    process->meta.ctx = process;
    process->env.clock = (struct nk_clock){&clock_ops, process};
    process->env.fs = sim_fs_handle(process->fs);
    process->env.meta = sim_meta_handle(&process->meta);
    process->env.target = hosts->backups != NULL ? hosts->backups->target : (struct nk_target){0};
    process->env.log = (struct nk_log){&log_ops, process, NK_LOG_INFO};
    hosts_net_attach(process);
    hosts_worker_attach(process);
    process->context = (struct nk_service_context){
        .env = &process->env,
        .config = &process->config,
        .rpc_address = process->ops == &gateway_role_ops ? "gateway:7447" : "",
        .http_address = "",
    };
}

/* Lets the first node bootstrap a cluster, which the others then join. */
static void bootstrap_cluster(struct hosts *hosts)
{
    struct shardhost_replica system;
    start_process(&hosts->processes[0]);
    start_process(&hosts->processes[1]);
    while (hosts->result.check == NULL &&
           !shardhost_inspect(hosts->processes[1].role,
                              hosts->processes[1].config.cluster.total_shards, &system)) {
        hosts_run(hosts, hosts->now_us + BOOTSTRAP_US, NULL);
    }
    for (size_t i = 2; i <= hosts->last; i++) {
        start_process(&hosts->processes[i]);
    }
    hosts_run(hosts, hosts->now_us + BOOTSTRAP_US, NULL);
}

void hosts_open(struct hosts *hosts, uint64_t seed, bool trace,
                const struct backups_setting *backups)
{
    *hosts = (struct hosts){.trace = trace, .backups = backups};
    nk_prng_init(&hosts->prng, seed);
    nk_heap_init(&hosts->events);
    hosts->count = nk_prng_below(&hosts->prng, 4) == 0 ? 5 : 3;
    struct nk_config common;
    draw_settings(hosts, &common);
    hosts->last = hosts->count;
    if (backups != NULL) {
        hosts->last += 3;
        backups_configure(backups, &common);
    }
    for (size_t i = 0; i <= hosts->last; i++) {
        open_process(hosts, i, &common);
    }
    bootstrap_cluster(hosts);
    if (backups == NULL) {
        clients_open(hosts);
    }
}

void hosts_close(struct hosts *hosts)
{
    hosts->ending = true;
    for (size_t i = 0; i <= hosts->last; i++) {
        close_process(&hosts->processes[i]);
        hosts_cancel(hosts, &hosts->processes[i].restart);
        hosts_cancel(hosts, &hosts->processes[i].death);
        sim_fs_kill(hosts->processes[i].fs);
        sim_fs_free(&hosts->processes[i].fs);
        sim_meta_deinit(&hosts->processes[i].meta);
    }
    if (hosts->clients != NULL) {
        clients_close(hosts);
    }
    hosts_cancel(hosts, &hosts->links_event);
    links_close(&hosts->links);
    struct nk_heap_node *due;

    /* The remaining events are frames in flight, which free themselves when they fire. */
    while ((due = nk_heap_peek(&hosts->events)) != NULL) {
        nk_heap_remove(&hosts->events, due);
        struct hosts_event *event = NK_CONTAINER_OF(due, struct hosts_event, due);
        event->fire(event);
    }
    for (size_t i = 0; i <= hosts->last; i++) {
        sim_net_deinit(&hosts->processes[i].net);
    }
    nk_heap_deinit(&hosts->events);
    hosts_leaders_free(hosts);
}
