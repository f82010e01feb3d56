/* The admin role: every admin process follows the cluster's state, and the active one also keeps
 * the journal, begins what schedules ask for, and runs operations. */

#include "services/admin/admin.h"

#include <stdio.h>

#include "common/base/alloc.h"
#include "common/service/bus.h"
#include "services/admin/api.h"
#include "services/admin/jobs/queue.h"
#include "services/admin/backup/ownership.h"
#include "services/admin/jobs/runner.h"

#define BEAT_US            (500 * NK_US_PER_MS) /* between two ticks at most: health, schedules */
#define LOOK_US            NK_US_PER_SEC        /* between two looks at the journal, at least */

/* How long a graceful shutdown waits for the journal to record that the operation was suspended. */
#define SUSPEND_TIMEOUT_US NK_US_PER_SEC

static const char target[] = "admin";

struct role {
    struct admin admin;
    struct nk_bus *bus;
    enum nk_err learned;         /* of the last look at the cluster's state */
    uint64_t generation;         /* of the state that was looked at */
    uint64_t journal_generation; /* of the state when the journal was checked last, */
    uint64_t journal_us;         /* and before when it is not checked again */
    uint64_t schedules_us;       /* likewise */
    bool stopping;

    /* While stopping, the role stays active until this journal ticket is through or the deadline
     * passes. */
    uint64_t suspend_ticket;
    uint64_t suspend_deadline_us;

    struct nk_gauge registered;
    struct nk_counter dropped; /* frames */
    char own_target[NK_PATH_BYTES_MAX];
};

static void open_member(struct admin *admin)
{
    const struct nk_net *net = &admin->env->net;
    struct nk_cluster_member self = {0};
    (void)snprintf(self.node_id, sizeof self.node_id, "%s", admin->context->config->node_id);
    (void)snprintf(self.role, sizeof self.role, "%s", admin_role_ops.name);
    (void)snprintf(self.bus_address, sizeof self.bus_address, "%s",
                   net->ops->bus_address(net->ctx));
    (void)snprintf(self.http_address, sizeof self.http_address, "%s", admin->context->http_address);
    self.bus_port = net->ops->bus_port(net->ctx);
    self.incarnation = admin->context->incarnation;
    self.state = NK_MEMBER_ALIVE;
    nk_member_open(admin->context, &self, &admin->member);
}

static void add_operation_metrics(struct admin *admin)
{
    struct admin_metrics *metrics = &admin->metrics;
    for (int kind = KIND(BACKUP); kind < ADMIN_KIND_COUNT; kind++) {
        struct nk_metric metric = {
            .name = "admin_operations_total",
            .help = "Operations that have ended in this process.",
            .labels = {{"operation", operations_kind_name(kind)}, {"result", "done"}},
        };
        (void)nk_registry_add_counter(admin->context->metrics, &metric, &metrics->done[kind]);
        metric.labels[1].value = "failed";
        (void)nk_registry_add_counter(admin->context->metrics, &metric, &metrics->failed[kind]);
    }
}

static void add_metrics(struct role *role)
{
    struct admin_metrics *metrics = &role->admin.metrics;
    struct nk_registry *registry = role->admin.context->metrics;
    nk_registry_gauge(registry, "admin_registered", "1 while a gossip process keeps our lease.",
                      &role->registered);
    nk_registry_counter(registry, "admin_frames_dropped_total",
                        "Received frames that were damaged, senseless or out of place.",
                        &role->dropped);
    nk_registry_gauge(registry, "admin_active", "1 in the admin process that runs operations.",
                      &metrics->active);
    add_operation_metrics(&role->admin);
    nk_registry_counter(registry, "backup_copied_bytes_total",
                        "What backups have written to the target.", &metrics->copied_bytes);
    nk_registry_gauge(registry, "backup_deletion_suspended",
                      "1 if deletion is suspended because the target has a second writer.",
                      &metrics->deletion_suspended);
    nk_registry_gauge(registry, "backup_pace_bytes_per_second",
                      "The rate that client latency allows a running backup; 0 if not limited.",
                      &metrics->pace);
    struct nk_metric age = {.name = "backup_age_seconds",
                            .help = "Since the last good backup of all shards began."};
    struct nk_metric size = {.name = "backup_size_bytes",
                             .help = "Of the files of the last good backup of all shards."};
    metrics->age_series = nk_registry_add_gauge(registry, &age, &metrics->backup_age);
    metrics->bytes_series = nk_registry_add_gauge(registry, &size, &metrics->backup_bytes);
    nk_series_show(metrics->age_series, false);
    nk_series_show(metrics->bytes_series, false);
}

static void choose_target(struct role *role)
{
    struct admin *admin = &role->admin;
    (void)snprintf(role->own_target, sizeof role->own_target, "%s/backups of %s",
                   admin->config->data_dir, admin->config->node_id);
    admin->own_directory.fs = admin->env->fs;
    admin->own_directory.path = "backups";
    admin->own_directory.shown = role->own_target;
    admin->own_directory.creates = true;
    admin->own_directory.nonce = admin->env->random_seed;
    struct nk_target unguarded = admin->env->target;
    if (unguarded.ops == NULL) {
        unguarded = archive_directory_target(&admin->own_directory);
        unguarded.on_data_disk = true;
    }
    admin->guard = target_guard_open(admin->context, &unguarded);
    admin->target = target_guard_target(admin->guard, TARGET_CALLER_OPERATION);
    admin->request_target = target_guard_target(admin->guard, TARGET_CALLER_REQUEST);
}

static void role_deinit(void **ctx)
{
    struct role *role = *ctx;
    if (role == NULL) {
        return;
    }
    struct admin *admin = &role->admin;
    api_close(admin);
    job_free(&admin->job);
    ownership_free(&admin->ownership);
    job_free(&admin->overtaking_job);
    target_guard_close(&admin->guard);
    journal_forget(&admin->journal);
    nk_calls_close(&admin->calls);
    nk_member_close(&admin->member);
    nk_bus_close(&role->bus);
    nk_free(role);
    *ctx = NULL;
}

static enum nk_err role_init(const struct nk_service_context *context, void **out_role,
                             struct nk_text *reason)
{
    struct nk_bus *bus;
    enum nk_err err = nk_bus_open(context, admin_role_ops.name, &bus, reason);
    if (err != NK_OK) {
        *out_role = NULL;
        return err;
    }
    context = nk_bus_context(bus);
    struct role *role = nk_alloc_zero(1, sizeof *role);
    role->bus = bus;
    struct admin *admin = &role->admin;
    admin->context = context;
    admin->env = context->env;
    admin->config = context->config;
    nk_list_init(&admin->requests);
    *out_role = role;
    err = admin_identity_open(&admin->identity, &admin->env->meta);
    if (err != NK_OK) {
        nk_text_add(reason, "admin's identity cannot be read: ");
        nk_text_add(reason, nk_err_name(err));
        role_deinit(out_role);
        return err;
    }
    nk_bus_join(bus, admin->identity.cluster_id);
    open_member(admin);
    nk_calls_open(admin->env, admin->member, &admin->calls);
    choose_target(role);
    add_metrics(role);
    return NK_OK;
}

static void role_receive(void *ctx, nk_peer from, struct nk_bytes frame)
{
    struct role *role = ctx;
    struct admin *admin = &role->admin;
    enum nk_frame_type type;
    struct nk_bytes message;
    enum nk_err err = nk_bus_accept(role->bus, from, frame, &type, &message);
    if (err == NK_CONFLICT) {
        return;
    }
    bool taken = err == NK_OK;
    if (taken && type == NK_FRAME_SHARD_REQUESTS) {
        taken = role->stopping || api_receive(admin, from, message);
    } else if (taken && type == NK_FRAME_SHARD_REPLIES) {
        (void)nk_calls_receive(admin->calls, from, message); /* else its link has been closed */
    } else if (taken) {
        taken = nk_member_receive(admin->member, from, type, message);
    }
    nk_counter_add(&role->dropped, !taken);
}

/* Looks at the cluster's state when it has changed, or when the last look could not be saved. */
static void learn(struct role *role)
{
    struct admin *admin = &role->admin;
    uint64_t generation = nk_member_generation(admin->member);
    if (generation == role->generation && !nk_err_is_fault(role->learned) &&
        role->learned != NK_NO_SPACE) {
        return;
    }
    role->generation = generation;
    const struct nk_cluster *cluster = nk_member_cluster(admin->member);
    enum nk_err before = role->learned;
    role->learned =
        nk_bus_has_cluster(role->bus) ? admin_identity_learn(&admin->identity, cluster) : NK_OK;
    if (role->learned != before && role->learned != NK_OK) {
        nk_log_error(&admin->env->log, target,
                     role->learned == NK_CONFLICT
                         ? "the shardhosts belong to another cluster than this admin process"
                         : "cannot save the id of the cluster",
                     NK_LOG_TEXT("err", nk_err_name(role->learned)));
    }
    nk_cluster_show_nodes(cluster, admin->context->health);
}

static bool has_left(const struct role *role)
{
    return role->stopping && (journal_through(&role->admin.journal, role->suspend_ticket) ||
                              admin_now_us(&role->admin) >= role->suspend_deadline_us);
}

/* Another admin process may have been the active one in between, unnoticed: so the journal is
 * checked after each change of the cluster's state. */
static void follow_turn(struct role *role)
{
    struct admin *admin = &role->admin;
    if (admin->identity.known && admin->archive.target == NULL) {
        archive_init(&admin->archive, &admin->target, admin->identity.cluster_id);
        journal_init(&admin->journal, admin->calls, &admin->env->clock,
                     admin->identity.total_shards, admin->env->random_seed);
    }
    const struct nk_cluster_member *named =
        nk_cluster_active_admin(nk_member_cluster(admin->member));
    bool active = admin->identity.known && role->learned == NK_OK && !has_left(role) &&
                  named != NULL && named->incarnation == admin->context->incarnation;
    if (!active && admin->active) {
        journal_forget(&admin->journal);
    }
    if (active && (!admin->active || (role->journal_generation != role->generation &&
                                      admin_now_us(admin) >= role->journal_us))) {
        role->journal_generation = role->generation;
        role->journal_us = admin_now_us(admin) + LOOK_US;
        (void)journal_check(&admin->journal);
    }
    if (active && !admin->active) {
        admin->active_since_us = admin_now_us(admin);
    }
    admin->active = active;
}

static void show_health(struct role *role, enum target_health target_health)
{
    struct nk_health *health = role->admin.context->health;
    bool registered = nk_member_registered(role->admin.member);
    nk_gauge_set(&role->registered, registered);
    nk_health_beat(health);
    if (!registered) {
        nk_health_set(health, NK_DEGRADED, "no-gossip");
    } else if (role->learned == NK_CONFLICT) {
        nk_health_set(health, NK_DEGRADED, "other-cluster");
    } else if (role->learned != NK_OK) {
        nk_health_set(health, NK_DEGRADED, "metadata-not-written");
    } else if (target_health != TARGET_HEALTHY) {
        nk_health_set(health, NK_DEGRADED,
                      target_health == TARGET_HUNG ? "backup-target-hung"
                                                   : "backup-target-failing");
    } else if (role->admin.journal.record != NULL &&
               role->admin.journal.record->deletion_suspended) {
        nk_health_set(health, NK_DEGRADED, "backup-second-writer");
    } else {
        nk_health_set(health, NK_HEALTHY, "");
    }
    if (role->stopping) {
        nk_health_set_ready(health, false, "stopping");
    } else {
        nk_health_set_ready(health, registered, "no-gossip");
    }
}

static void show_backups(struct admin *admin)
{
    struct admin_metrics *metrics = &admin->metrics;
    const Norikv__Internal__V1__AdminState *record = admin->journal.record;
    bool has_good = record != NULL && record->good_backup_ms != 0;
    if (has_good) {
        uint64_t wall_ms = nk_max_u64(nk_wall_ms(&admin->env->clock), record->good_backup_ms);
        nk_gauge_set(&metrics->backup_age,
                     (int64_t)((wall_ms - record->good_backup_ms) / NK_MS_PER_SEC));
        nk_gauge_set(&metrics->backup_bytes, (int64_t)record->good_backup_bytes);
    }
    nk_series_show(metrics->age_series, has_good);
    nk_series_show(metrics->bytes_series, has_good);
    nk_gauge_set(&metrics->deletion_suspended, record != NULL && record->deletion_suspended);
    nk_gauge_set(&metrics->active, admin->active);
}

static uint64_t role_tick(void *ctx)
{
    struct role *role = ctx;
    struct admin *admin = &role->admin;
    uint64_t now_us = admin_now_us(admin);
    uint64_t next_us = nk_min_u64(nk_member_tick(admin->member), now_us + BEAT_US);
    learn(role);
    follow_turn(role);
    if (admin->journal.record != NULL && !role->stopping && now_us >= role->schedules_us) {
        role->schedules_us = now_us + BEAT_US / 2;
        schedules_enqueue_due(admin);
    }
    if (!role->stopping) {
        api_tick(admin);
    }
    next_us = nk_min_u64(next_us, job_queue_tick(admin));
    next_us = nk_min_u64(next_us, journal_tick(&admin->journal));
    next_us = nk_min_u64(next_us, nk_calls_tick(admin->calls));
    bool probe = admin->active && admin->config->backup.target[0] != '\0';
    show_health(role, target_guard_tick(admin->guard, probe));
    show_backups(admin);
    return next_us;
}

/* The operation that runs is left as it is, for the next active admin process. */
static void role_stop(void *ctx)
{
    struct role *role = ctx;
    role->stopping = true;
    role->suspend_ticket = job_queue_suspend(&role->admin);
    role->suspend_deadline_us = admin_now_us(&role->admin) + SUSPEND_TIMEOUT_US;
    follow_turn(role);
    target_guard_stop(role->admin.guard);
}

static bool role_stopped(void *ctx)
{
    const struct role *role = ctx;
    return has_left(role) && role->admin.jobs_running == 0 &&
           !target_guard_is_probing(role->admin.guard);
}

static enum nk_err role_fault(void *ctx, struct nk_text *reason)
{
    enum nk_err err = nk_member_fault(((struct role *)ctx)->admin.member);
    if (err != NK_OK) {
        nk_text_add(reason, "another process with this node_id and role is alive");
    }
    return err;
}

const struct nk_role_ops admin_role_ops = {
    .name = "admin",
    .init = role_init,
    .receive = role_receive,
    .tick = role_tick,
    .stop = role_stop,
    .stopped = role_stopped,
    .deinit = role_deinit,
    .fault = role_fault,
};
