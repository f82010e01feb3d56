#include "processes.h"

#include "common/base/assert.h"
#include "common/service/version.h"

static const char target[] = "gossip";

void gossip_processes_init(struct gossip_processes *processes, const struct nk_cluster_member *self,
                           const struct nk_log *log, struct gossip_metrics *metrics)
{
    *processes = (struct gossip_processes){.log = log, .metrics = metrics, .self = *self};
    gossip_process_table_init(&processes->table);
    gossip_view_new(self->incarnation, &processes->all);
    gossip_view_new(self->incarnation, &processes->own);
    gossip_processes_set_self(processes, self);
}

void gossip_processes_set_self(struct gossip_processes *processes,
                               const struct nk_cluster_member *self)
{
    processes->self = *self;
    enum nk_err err = gossip_view_put_member(processes->all, self);
    NK_ASSERT(err == NK_OK);
    err = gossip_view_put_member(processes->own, self);
    NK_ASSERT(err == NK_OK);
}

void gossip_processes_deinit(struct gossip_processes *processes)
{
    gossip_process_table_deinit(&processes->table);
    gossip_view_free(&processes->all);
    gossip_view_free(&processes->own);
}

/* ---- Updating the views ---- */

static void log_member(const struct gossip_processes *processes, enum nk_log_level level,
                       const char *message, const struct nk_cluster_member *member)
{
    NK_LOG_AT(processes->log, level, target, message, NK_LOG_TEXT("node_id", member->node_id),
              NK_LOG_TEXT("role", member->role), NK_LOG_NUMBER("incarnation", member->incarnation),
              NK_LOG_TEXT("bus_address", member->bus_address));
}

static bool is_shardhost(const struct nk_cluster_member *member)
{
    return strcmp(member->role, "shardhost") == 0;
}

/* Stops replicating a process to the peers. */
static void stop_replicating(struct gossip_processes *processes,
                             const struct nk_cluster_member *member)
{
    const struct nk_cluster *own = gossip_view_cluster(processes->own);
    if (nk_cluster_member(own, member->node_id, member->role) != NULL) {
        if (is_shardhost(member)) {
            gossip_view_node_failed(processes->own, member->node_id);
        }
        gossip_view_remove_member(processes->own, member->node_id, member->role);
    }
}

/* Copies a registration into the views. This cannot fail, because the process table has a lower
 * size limit than the views. */
static void update_views(struct gossip_processes *processes,
                         const struct gossip_registration *registration)
{
    const struct nk_cluster_member *member = &registration->member;
    enum nk_err err = gossip_view_put_member(processes->all, member);
    NK_ASSERT(err == NK_OK);
    if (registration->owner[0] == '\0') {
        err = gossip_view_put_member(processes->own, member);
        NK_ASSERT(err == NK_OK);
    } else {
        stop_replicating(processes, member);
    }
}

static void mark_failed(struct gossip_processes *processes,
                        const struct gossip_registration *registration)
{
    const struct nk_cluster_member *member = &registration->member;
    log_member(processes, NK_LOG_WARN, "a process has failed", member);
    nk_counter_add(&processes->metrics->swim_failed_members, 1);
    update_views(processes, registration);
    if (is_shardhost(member)) {
        gossip_view_node_failed(processes->all, member->node_id);
        gossip_view_node_failed(processes->own, member->node_id);
    }
}

/* Logs the differences between two records of the same process incarnation that are relevant to
 * operators. */
static void log_changes(const struct gossip_processes *processes,
                        const struct nk_cluster_member *before,
                        const struct nk_cluster_member *after)
{
    if (before->state != after->state) {
        log_member(processes, NK_LOG_INFO,
                   after->state == NK_MEMBER_SUSPECT ? "process is unreachable"
                                                     : "process is reachable again",
                   after);
    }
    if (strcmp(before->bus_address, after->bus_address) != 0 ||
        strcmp(before->rpc_address, after->rpc_address) != 0 ||
        strcmp(before->http_address, after->http_address) != 0) {
        nk_log_info(processes->log, target, "process address changed",
                    NK_LOG_TEXT("node_id", after->node_id), NK_LOG_TEXT("role", after->role),
                    NK_LOG_TEXT("bus_address", after->bus_address),
                    NK_LOG_TEXT("rpc_address", after->rpc_address),
                    NK_LOG_TEXT("http_address", after->http_address));
    }
    if (!nk_cluster_member_has_joined(before) && nk_cluster_member_has_joined(after)) {
        log_member(processes, NK_LOG_INFO, "process joined the cluster", after);
    }
    if (!before->leaving && after->leaving) {
        log_member(processes, NK_LOG_INFO, "process is shutting down", after);
    }
    if (before->cluster_version != after->cluster_version) {
        char version[16];
        struct nk_text text;
        nk_text_init(&text, version, sizeof version);
        nk_version_format(&text, after->cluster_version);
        nk_log_info(processes->log, target, "process reported a new cluster version",
                    NK_LOG_TEXT("node_id", after->node_id), NK_LOG_TEXT("role", after->role),
                    NK_LOG_TEXT("cluster_version", version));
    }
}

static void apply_change(struct gossip_processes *processes,
                         const struct gossip_registration *registration,
                         enum gossip_registered change)
{
    const struct nk_cluster_member *member = &registration->member;
    switch (change) {
    case GOSSIP_REGISTERED_UNCHANGED:
        return;
    case GOSSIP_REGISTERED_NEW:
        log_member(processes, NK_LOG_INFO, "process registered", member);
        break;
    case GOSSIP_REGISTERED_CHANGED:
        /* The view still has the previous record. */
        log_changes(
            processes,
            nk_cluster_member(gossip_view_cluster(processes->all), member->node_id, member->role),
            member);
        break;
    case GOSSIP_REGISTERED_RESTARTED:
        log_member(processes, NK_LOG_INFO, "process restarted", member);
        if (is_shardhost(member)) {
            gossip_view_node_restarted(processes->all, member->node_id);
            gossip_view_node_restarted(processes->own, member->node_id);
        }
        break;
    case GOSSIP_REGISTERED_RECOVERED:
        log_member(processes, NK_LOG_INFO, "failed process recovered", member);
        nk_counter_add(&processes->metrics->membership_flaps, 1);
        break;
    }
    update_views(processes, registration);
}

/* ---- Local processes ---- */

enum nk_err gossip_processes_register(struct gossip_processes *processes,
                                      const struct nk_cluster_member *member, uint64_t now_us)
{
    enum gossip_registered change;
    enum nk_err err = gossip_process_table_register(&processes->table, member, now_us, &change);
    if (err != NK_OK) {
        log_member(processes, NK_LOG_WARN, "registration rejected", member);
        return err;
    }
    const struct gossip_registration *registration =
        gossip_process_table_find(&processes->table, member->node_id, member->role);
    const struct nk_cluster *own = gossip_view_cluster(processes->own);
    if (change == GOSSIP_REGISTERED_UNCHANGED &&
        nk_cluster_member(own, member->node_id, member->role) == NULL) {
        /* The process was previously restored from disk or registered with another owner. */
        update_views(processes, registration);
    }
    apply_change(processes, registration, change);
    return NK_OK;
}

enum nk_err gossip_processes_restore(struct gossip_processes *processes,
                                     const struct nk_cluster_member *member, uint64_t now_us)
{
    /* An earlier release is dropped, because the process may have been upgraded while this one was
     * down, and a process that sees such a release in the view may exit. */
    struct nk_cluster_member restored = *member;
    if (restored.version < nk_version_current()) {
        restored.version = NK_VERSION_UNKNOWN;
    }
    enum nk_err err = gossip_process_table_restore(&processes->table, &restored, now_us);
    if (err == NK_OK) {
        err = gossip_view_put_member(processes->all, &restored);
    }
    return err;
}

void gossip_processes_report(struct gossip_processes *processes, const char *node_id,
                             const struct nk_cluster_shard *shard)
{
    gossip_view_report(processes->all, node_id, shard);
    gossip_view_report(processes->own, node_id, shard);
}

struct expiry {
    struct gossip_processes *processes;
    void (*forget)(void *ctx, const struct nk_cluster_member *member);
    void *ctx;
};

static void handle_expiry(void *ctx, const struct gossip_registration *registration, bool forgotten)
{
    const struct expiry *expiry = ctx;
    const struct nk_cluster_member *member = &registration->member;
    if (!forgotten) {
        mark_failed(expiry->processes, registration);
        return;
    }
    log_member(expiry->processes, NK_LOG_INFO, "failed process removed", member);
    gossip_view_remove_member(expiry->processes->all, member->node_id, member->role);
    stop_replicating(expiry->processes, member);
    expiry->forget(expiry->ctx, member);
}

void gossip_processes_expire(struct gossip_processes *processes, uint64_t now_us,
                             void (*forget)(void *ctx, const struct nk_cluster_member *member),
                             void *ctx)
{
    struct expiry expiry = {processes, forget, ctx};
    gossip_process_table_mark_removed(&processes->table, now_us);
    gossip_process_table_expire(&processes->table, now_us, handle_expiry, &expiry);
}

void gossip_processes_forget_foreign(struct gossip_processes *processes,
                                     void (*forget)(void *ctx,
                                                    const struct nk_cluster_member *member),
                                     void *ctx)
{
    struct expiry expiry = {processes, forget, ctx};
    size_t position = 0;
    struct gossip_registration *registration;
    while ((registration = gossip_process_table_next(&processes->table, &position)) != NULL) {
        const struct nk_cluster_member *member = &registration->member;
        if (nk_cluster_member_has_joined(member) &&
            memcmp(member->cluster_id, processes->self.cluster_id, NK_CLUSTER_ID_BYTES) != 0) {
            handle_expiry(&expiry, registration, true);
            gossip_process_table_remove(&processes->table, registration);
        }
    }
}

/* ---- Remote processes ---- */

bool gossip_processes_learn(struct gossip_processes *processes, const char *owner,
                            const struct nk_cluster_member *member, uint64_t now_us)
{
    if (strcmp(member->node_id, processes->self.node_id) == 0 &&
        strcmp(member->role, processes->self.role) == 0) {
        /* The record has the same node ID and role as this process. Ignore it, because SWIM
         * resolves such conflicts. */
        return true;
    }
    enum gossip_registered change;
    enum nk_err err = gossip_process_table_learn(&processes->table, owner, member, now_us, &change);
    if (err != NK_OK) {
        return err != NK_CONFLICT;
    }
    const struct gossip_registration *registration =
        gossip_process_table_find(&processes->table, member->node_id, member->role);
    if (member->state == NK_MEMBER_FAILED && change != GOSSIP_REGISTERED_UNCHANGED) {
        mark_failed(processes, registration);
    } else {
        apply_change(processes, registration, change);
    }
    return true;
}

/* Replicated state does not record which process reported a shard. The report is attributed to the
 * leader if the leader is registered with `owner`. */
void gossip_processes_learn_shard(struct gossip_processes *processes, const char *owner,
                                  const struct nk_cluster_shard *shard)
{
    const char *reporter = shard->leader_node;
    const struct nk_cluster_shard *known =
        nk_cluster_shard(gossip_view_cluster(processes->all), shard->shard);
    if (reporter[0] == '\0' && known != NULL && known->leader_node[0] != '\0') {
        const struct gossip_registration *leader =
            gossip_process_table_find(&processes->table, known->leader_node, "shardhost");
        reporter = leader != NULL && strcmp(leader->owner, owner) == 0 ? known->leader_node : "";
    }
    gossip_view_report(processes->all, reporter, shard);
}

void gossip_processes_orphan_missing(
    struct gossip_processes *processes, const char *owner, const struct nk_cluster *cluster,
    uint64_t now_us, void (*orphaned)(void *ctx, const struct nk_cluster_member *member), void *ctx)
{
    size_t position = 0;
    struct gossip_registration *registration;
    while ((registration = gossip_process_table_next(&processes->table, &position)) != NULL) {
        const struct nk_cluster_member *member = &registration->member;
        if (strcmp(registration->owner, owner) == 0 &&
            nk_cluster_member(cluster, member->node_id, member->role) == NULL) {
            gossip_process_table_orphan(registration, now_us);
            orphaned(ctx, member);
        }
    }
}

void gossip_processes_owner_changed(struct gossip_processes *processes, const char *owner,
                                    enum nk_member_state state, uint64_t now_us)
{
    size_t position = 0;
    struct gossip_registration *registration;
    while ((registration = gossip_process_table_next(&processes->table, &position)) != NULL) {
        struct nk_cluster_member member = registration->member;
        if (strcmp(registration->owner, owner) == 0 && member.state != NK_MEMBER_FAILED &&
            member.state != state) {
            uint64_t due_us = registration->due_us;
            member.state = state;
            (void)gossip_processes_learn(processes, owner, &member, now_us);
            if (state != NK_MEMBER_FAILED) {
                /* Preserve the lease deadline, because the remote gossip process may already have
                 * dropped this registration. */
                registration->due_us = due_us;
            }
        }
    }
}
