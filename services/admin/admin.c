/* Implements the admin role. Every admin process tracks the cluster state. The active process also
 * loads the admin state, starts scheduled operations, and runs the job queue and the placement
 * loop. */

#include "services/admin/admin.h"

#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/backoff.h"
#include "common/bus/bus.h"
#include "services/admin/api.h"
#include "services/admin/jobs/queue.h"
#include "services/admin/backup/ownership.h"
#include "services/admin/backup/job_types.h"
#include "services/admin/backup/manager.h"
#include "services/admin/backup/schedules.h"
#include "services/admin/jobs/maintenance.h"
#include "services/admin/backup/queue_hooks.h"
#include "services/admin/placement/loop.h"
#include "services/admin/state/stability.h"
#include "services/admin/state/issuers.h"
#include "services/admin/state/keyspace_survey.h"
#include "services/admin/state/users.h"

/* The maximum interval between ticks, which update the health and check the schedules. */
#define TICK_INTERVAL_US      (500 * NK_US_PER_MS)

/* The minimum interval between checks that the cached admin state is current. */
#define REFRESH_INTERVAL_US   NK_US_PER_SEC

/* How long a graceful shutdown waits for the admin state to record that the operation was
 * suspended. */
#define SUSPEND_TIMEOUT_US    NK_US_PER_SEC

/* The maximum delay before a failure to save the identity is retried. */
#define IDENTITY_RETRY_US_MAX (8 * NK_US_PER_SEC)

static const char log_target[] = "admin";

struct role {
    struct admin admin;
    struct nk_bus *bus;
    struct stability stability;
    struct keyspace_survey *survey;

    /* Whether the process had a gossip lease at the last tick. */
    bool had_lease;

    /* The result of the last attempt to update the identity, and the cluster state generation at
     * the time of that attempt. */
    enum nk_err identity_err;
    uint64_t generation;

    /* The number of consecutive failures to save the identity, and the time of the next attempt. */
    uint32_t identity_failure_count;
    uint64_t identity_retry_us;

    /* The generation of the cluster state when the admin state was last refreshed. */
    uint64_t refresh_generation;

    /* The earliest times of the next refresh of the admin state and the next check of the
     * schedules. */
    uint64_t next_refresh_us;
    uint64_t next_schedule_check_us;
    bool stopping;

    /* During shutdown, the role remains active until this ticket is complete or the deadline
     * passes. */
    uint64_t suspend_ticket;
    uint64_t suspend_deadline_us;

    struct nk_gauge registered;
    struct nk_counter dropped;
    struct nk_gauge active;
};

static const struct job_type *const job_types[JOB_KIND_COUNT] = {
    [KIND(BACKUP)] = &backup_job_type,     [KIND(VERIFY)] = &verify_job_type,
    [KIND(DELETE)] = &delete_job_type,     [KIND(RESTORE)] = &restore_job_type,
    [KIND(FLUSH)] = &maintenance_job_type, [KIND(COMPACT)] = &maintenance_job_type,
};

static void open_member(struct admin *admin, uint32_t instability)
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
    self.instability = instability;
    nk_gossip_client_open(admin->context, &self, &admin->gossip_client);
}

static void register_role_metrics(struct role *role)
{
    struct nk_registry *registry = role->admin.context->metrics;
    nk_registry_gauge(
        registry, "admin_registered",
        "Whether this process is registered with a gossip process (1 if it is, 0 otherwise).",
        &role->registered);
    nk_registry_dropped_frames(registry, "invalid", &role->dropped);
    nk_registry_gauge(
        registry, "admin_active",
        "Whether this process is the cluster's active admin process (1 if it is, 0 otherwise).",
        &role->active);
}

static void admin_deinit(void **ctx)
{
    struct role *role = *ctx;
    if (role == NULL) {
        return;
    }
    struct admin *admin = &role->admin;
    api_free(&admin->api);
    placement_loop_free(&admin->placement);
    job_queue_free(&admin->queue);
    ownership_free(&admin->ownership);
    backup_manager_free(&admin->backups);
    keyspace_survey_free(&role->survey);
    system_record_free(&admin->users);
    system_record_free(&admin->state);
    nk_calls_close(&admin->calls);
    nk_gossip_client_close(&admin->gossip_client);
    nk_bus_close(&role->bus);
    nk_free(role);
    *ctx = NULL;
}

static enum nk_err admin_init(const struct nk_service_context *context, void **out_role,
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

    *out_role = role;
    err = admin_identity_open(&admin->identity, &admin->env->meta);
    if (err != NK_OK) {
        nk_text_printf(reason, "failed to read the admin identity: %s", nk_err_name(err));
        admin_deinit(out_role);
        return err;
    }
    nk_bus_join(bus, admin->identity.cluster_id);
    stability_record_start(&role->stability, &admin->env->meta, nk_wall_ms(&admin->env->clock));
    open_member(admin, stability_rank(&role->stability, nk_wall_ms(&admin->env->clock)));
    nk_calls_open(admin->context, admin->gossip_client, &admin->calls);
    admin->state = system_record_new(admin, &admin_state_type);
    admin->users = system_record_new(admin, &users_record_type);
    role->survey = keyspace_survey_new(admin);
    admin->backups = backup_manager_new(admin);
    admin->ownership = ownership_new();
    admin->queue = job_queue_new(admin, job_types, &backup_queue_hooks);
    admin->placement = placement_loop_new(admin);
    admin->api = api_new();
    register_role_metrics(role);
    return NK_OK;
}

static void admin_receive(void *ctx, nk_peer from, struct nk_bytes frame)
{
    struct role *role = ctx;
    struct admin *admin = &role->admin;
    enum nk_frame_type type;
    struct nk_bytes message;
    enum nk_err err = nk_bus_accept(role->bus, from, frame, &type, &message);
    if (err == NK_CONFLICT) {
        return;
    }
    bool accepted = err == NK_OK;
    if (accepted && type == NK_FRAME_SHARD_REQUESTS) {
        accepted = role->stopping || api_receive(admin, from, message);
    } else if (accepted && type == NK_FRAME_SHARD_REPLIES) {
        (void)nk_calls_receive(admin->calls, from, message);
    } else if (accepted) {
        accepted = nk_gossip_client_receive(admin->gossip_client, from, type, message);
    }
    nk_counter_add(&role->dropped, !accepted);
}

static bool is_save_failure(enum nk_err err)
{
    return nk_err_is_fault(err) || err == NK_NO_SPACE;
}

/* Updates the identity if the cluster state has changed, or if a failed save is due to be
 * retried. */
static void update_identity(struct role *role)
{
    struct admin *admin = &role->admin;
    uint64_t generation = nk_gossip_client_generation(admin->gossip_client);
    if (is_save_failure(role->identity_err) ? admin_now_us(admin) < role->identity_retry_us
                                            : generation == role->generation) {
        return;
    }
    role->generation = generation;
    const struct nk_cluster *cluster = nk_gossip_client_cluster(admin->gossip_client);
    enum nk_err previous_err = role->identity_err;
    role->identity_err =
        nk_bus_has_cluster(role->bus) ? admin_identity_learn(&admin->identity, cluster) : NK_OK;
    if (is_save_failure(role->identity_err)) {
        role->identity_retry_us =
            admin_now_us(admin) +
            nk_backoff(TICK_INTERVAL_US, IDENTITY_RETRY_US_MAX, role->identity_failure_count++);
    }
    if (role->identity_err != previous_err && role->identity_err != NK_OK) {
        nk_log_error(&admin->env->log, log_target,
                     role->identity_err == NK_CONFLICT
                         ? "shardhosts belong to a different cluster than this admin process"
                         : "failed to save the cluster ID",
                     NK_LOG_TEXT("err", nk_err_name(role->identity_err)));
    }
    nk_cluster_publish_nodes(cluster, admin->context->health);
}

/* Advertises how suitable this process is as the active one. A process without a valid identity
 * cannot become active, so it must not be preferred to any other process. */
static void update_instability(struct role *role)
{
    struct nk_gossip_client *client = role->admin.gossip_client;
    bool has_lease = nk_gossip_client_registered(client);
    uint64_t wall_ms = nk_wall_ms(&role->admin.env->clock);
    if (role->had_lease && !has_lease) {
        stability_record_interruption(&role->stability, wall_ms);
    }
    role->had_lease = has_lease;
    uint32_t instability =
        role->identity_err == NK_OK ? stability_rank(&role->stability, wall_ms) : UINT32_MAX;
    if (instability != nk_gossip_client_self(client)->instability) {
        struct nk_cluster_member self = *nk_gossip_client_self(client);
        self.instability = instability;
        nk_gossip_client_set_self(client, &self);
    }
}

static bool has_finished_suspending(const struct role *role)
{
    return role->stopping && (system_record_is_complete(role->admin.state, role->suspend_ticket) ||
                              admin_now_us(&role->admin) >= role->suspend_deadline_us);
}

/* Determines whether this process is the active admin process. The admin state is refreshed after
 * every change to the cluster state, because another process may have been active briefly and
 * modified the admin state in the meantime. */
static void update_active_state(struct role *role)
{
    struct admin *admin = &role->admin;

    const struct nk_cluster_member *active_admin =
        nk_cluster_active_admin(nk_gossip_client_cluster(admin->gossip_client));
    bool active = admin->identity.known && role->identity_err == NK_OK &&
                  !has_finished_suspending(role) && active_admin != NULL &&
                  active_admin->incarnation == admin->context->incarnation;
    if (!active && admin->active) {
        system_record_unload(admin->state);
        system_record_unload(admin->users);
    }
    if (active && (!admin->active || (role->refresh_generation != role->generation &&
                                      admin_now_us(admin) >= role->next_refresh_us))) {
        role->refresh_generation = role->generation;
        role->next_refresh_us = admin_now_us(admin) + REFRESH_INTERVAL_US;
        (void)system_record_refresh(admin->state);
    }
    if (active && !admin->active) {
        admin->active_since_us = admin_now_us(admin);
    }
    admin->active = active;
}

static void update_health(struct role *role, enum target_health target_health)
{
    struct nk_health *health = role->admin.context->health;
    bool registered = nk_gossip_client_registered(role->admin.gossip_client);
    nk_gauge_set(&role->registered, registered);
    nk_health_heartbeat(health);
    if (!registered) {
        nk_health_set(health, NK_DEGRADED, "no-gossip");
    } else if (role->identity_err == NK_CONFLICT) {
        nk_health_set(health, NK_DEGRADED, "other-cluster");
    } else if (role->identity_err != NK_OK) {
        nk_health_set(health, NK_DEGRADED, "metadata-not-written");
    } else if (target_health != TARGET_HEALTHY) {
        nk_health_set(health, NK_DEGRADED,
                      target_health == TARGET_HUNG ? "backup-target-hung"
                                                   : "backup-target-failing");
    } else if (admin_state(&role->admin) != NULL && admin_state(&role->admin)->deletion_suspended) {
        nk_health_set(health, NK_DEGRADED, "backup-deletion-suspended");
    } else if (ownership_missing_count(&role->admin) > 0) {
        nk_health_set(health, NK_DEGRADED, "backup-missing");
    } else {
        nk_health_set(health, NK_HEALTHY, "");
    }
    if (role->stopping) {
        nk_health_set_ready(health, false, "stopping");
    } else {
        nk_health_set_ready(health, registered, "no-gossip");
    }
}

static uint64_t admin_tick(void *ctx)
{
    struct role *role = ctx;
    struct admin *admin = &role->admin;
    uint64_t now_us = admin_now_us(admin);
    update_instability(role);
    uint64_t next_us =
        nk_min_u64(nk_gossip_client_tick(admin->gossip_client), now_us + TICK_INTERVAL_US);
    admin->cluster_version = nk_cluster_version(nk_gossip_client_cluster(admin->gossip_client));
    update_identity(role);
    update_active_state(role);
    if (admin_state(admin) != NULL && !role->stopping && now_us >= role->next_schedule_check_us) {
        role->next_schedule_check_us = now_us + TICK_INTERVAL_US / 2;
        schedules_enqueue_due(admin);
        issuers_bind_new_users(admin);
    }

    next_us = nk_min_u64(next_us, placement_loop_tick(admin->placement));
    if (!role->stopping) {
        api_tick(admin);
        keyspace_survey_tick(role->survey);
    }
    next_us = nk_min_u64(next_us, job_queue_tick(admin));
    next_us = nk_min_u64(next_us, system_record_tick(admin->users));
    next_us = nk_min_u64(next_us, system_record_tick(admin->state));
    next_us = nk_min_u64(next_us, nk_calls_tick(admin->calls));
    backup_manager_tick(admin->backups);
    update_health(role, backup_target_health(admin));
    nk_gauge_set(&role->active, admin->active);
    return next_us;
}

/* Suspends the running operation, so that the next active admin process can resume it. */
static void admin_stop(void *ctx)
{
    struct role *role = ctx;
    role->stopping = true;
    role->suspend_ticket = job_queue_suspend(&role->admin);
    role->suspend_deadline_us = admin_now_us(&role->admin) + SUSPEND_TIMEOUT_US;
    update_active_state(role);
    retrying_target_stop(backup_retrying_target(&role->admin));
}

static bool admin_stopped(void *ctx)
{
    const struct role *role = ctx;
    return has_finished_suspending(role) && !api_uses_worker(&role->admin) &&
           !job_queue_uses_worker(role->admin.queue) &&
           !retrying_target_is_probing(backup_retrying_target(&role->admin));
}

static enum nk_err admin_fault(void *ctx, struct nk_text *reason)
{
    const struct nk_gossip_client *gossip_client = ((struct role *)ctx)->admin.gossip_client;
    enum nk_err err = nk_gossip_client_fault(gossip_client);
    if (err != NK_OK) {
        nk_text_add(reason, "another process with this node_id and role is running");
        return err;
    }
    return nk_gossip_client_check_version(gossip_client, reason);
}

bool admin_is_active(const void *role)
{
    return ((const struct role *)role)->admin.active;
}

const Norikv__Internal__V1__AdminState *admin_inspect_state(const void *role)
{
    return admin_state(&((const struct role *)role)->admin);
}

const struct nk_role_ops admin_role_ops = {
    .name = "admin",
    .init = admin_init,
    .receive = admin_receive,
    .tick = admin_tick,
    .stop = admin_stop,
    .stopped = admin_stopped,
    .deinit = admin_deinit,
    .fault = admin_fault,
};
