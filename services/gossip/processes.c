#include "processes.h"

#include "common/base/assert.h"
#include "common/service/version.h"

static const char target[] = "gossip";

void gossip_processes_init(struct gossip_processes *processes, const struct nk_cluster_member *self,
                           const struct nk_log *log, struct gossip_metrics *metrics)
{
    *processes = (struct gossip_processes){.log = log, .metrics = metrics, .self = *self};
    gossip_registry_init(&processes->registry);
    gossip_view_new(self->incarnation, &processes->all);
    gossip_view_new(self->incarnation, &processes->own);
    gossip_processes_change_self(processes, self);
}

void gossip_processes_change_self(struct gossip_processes *processes,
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
    gossip_registry_deinit(&processes->registry);
    gossip_view_free(&processes->all);
    gossip_view_free(&processes->own);
}

/* ---- What a change means for the views ---- */

static void log_member(const struct gossip_processes *processes, enum nk_log_level level,
                       const char *what, const struct nk_cluster_member *member)
{
    NK_LOG_AT(processes->log, level, target, what, NK_LOG_TEXT("node_id", member->node_id),
              NK_LOG_TEXT("role", member->role), NK_LOG_NUMBER("incarnation", member->incarnation),
              NK_LOG_TEXT("bus_address", member->bus_address));
}

static bool is_shardhost(const struct nk_cluster_member *member)
{
    return strcmp(member->role, "shardhost") == 0;
}

/* Others no longer hear of it from here. */
static void withdraw(struct gossip_processes *processes, const struct nk_cluster_member *member)
{
    const struct nk_cluster *own = gossip_view_cluster(processes->own);
    if (nk_cluster_member(own, member->node_id, member->role) != NULL) {
        if (is_shardhost(member)) {
            gossip_view_node_failed(processes->own, member->node_id);
        }
        gossip_view_remove_member(processes->own, member->node_id, member->role);
    }
}

/* The registry is bounded below the views, so there is room. */
static void show(struct gossip_processes *processes, const struct gossip_registration *registration)
{
    const struct nk_cluster_member *member = &registration->member;
    enum nk_err err = gossip_view_put_member(processes->all, member);
    NK_ASSERT(err == NK_OK);
    if (registration->home[0] == '\0') {
        err = gossip_view_put_member(processes->own, member);
        NK_ASSERT(err == NK_OK);
    } else {
        withdraw(processes, member);
    }
}

static void show_failed(struct gossip_processes *processes,
                        const struct gossip_registration *registration)
{
    const struct nk_cluster_member *member = &registration->member;
    log_member(processes, NK_LOG_WARN, "a process has failed", member);
    nk_counter_add(&processes->metrics->swim_failed_members, 1);
    show(processes, registration);
    if (is_shardhost(member)) {
        gossip_view_node_failed(processes->all, member->node_id);
        gossip_view_node_failed(processes->own, member->node_id);
    }
}

/* Logs each change that matters to an operator. `before` and `after` are the same incarnation. */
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
        nk_version_add(&text, after->cluster_version);
        nk_log_info(processes->log, target, "process reported a new cluster version",
                    NK_LOG_TEXT("node_id", after->node_id), NK_LOG_TEXT("role", after->role),
                    NK_LOG_TEXT("cluster_version", version));
    }
}

static void changed(struct gossip_processes *processes,
                    const struct gossip_registration *registration, enum gossip_registered what)
{
    const struct nk_cluster_member *member = &registration->member;
    switch (what) {
    case GOSSIP_REGISTERED_SAME:
        return;
    case GOSSIP_REGISTERED_NEW:
        log_member(processes, NK_LOG_INFO, "a process has registered", member);
        break;
    case GOSSIP_REGISTERED_CHANGED:
        /* The view still has the previous record. */
        log_changes(
            processes,
            nk_cluster_member(gossip_view_cluster(processes->all), member->node_id, member->role),
            member);
        break;
    case GOSSIP_REGISTERED_REBORN:
        log_member(processes, NK_LOG_INFO, "a process was started anew", member);
        if (is_shardhost(member)) {
            gossip_view_node_reborn(processes->all, member->node_id);
            gossip_view_node_reborn(processes->own, member->node_id);
        }
        break;
    case GOSSIP_REGISTERED_BACK:
        log_member(processes, NK_LOG_INFO, "a failed process is back", member);
        nk_counter_add(&processes->metrics->membership_flaps, 1);
        break;
    }
    show(processes, registration);
}

/* ---- What is registered here ---- */

enum nk_err gossip_processes_register(struct gossip_processes *processes,
                                      const struct nk_cluster_member *member, uint64_t now_us)
{
    enum gossip_registered what;
    enum nk_err err = gossip_registry_register(&processes->registry, member, now_us, &what);
    if (err != NK_OK) {
        log_member(processes, NK_LOG_WARN, "a registration was refused", member);
        return err;
    }
    const struct gossip_registration *registration =
        gossip_registry_find(&processes->registry, member->node_id, member->role);
    const struct nk_cluster *own = gossip_view_cluster(processes->own);
    if (what == GOSSIP_REGISTERED_SAME &&
        nk_cluster_member(own, member->node_id, member->role) == NULL) {
        show(processes, registration); /* it was only remembered, or registered elsewhere */
    }
    changed(processes, registration, what);
    return NK_OK;
}

enum nk_err gossip_processes_remember(struct gossip_processes *processes,
                                      const struct nk_cluster_member *member, uint64_t now_us)
{
    enum nk_err err = gossip_registry_remember(&processes->registry, member, now_us);
    if (err == NK_OK) {
        err = gossip_view_put_member(processes->all, member);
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

static void expired(void *ctx, const struct gossip_registration *registration, bool forgotten)
{
    const struct expiry *expiry = ctx;
    const struct nk_cluster_member *member = &registration->member;
    if (!forgotten) {
        show_failed(expiry->processes, registration);
        return;
    }
    log_member(expiry->processes, NK_LOG_INFO, "a failed process is forgotten", member);
    gossip_view_remove_member(expiry->processes->all, member->node_id, member->role);
    withdraw(expiry->processes, member);
    expiry->forget(expiry->ctx, member);
}

void gossip_processes_expire(struct gossip_processes *processes, uint64_t now_us,
                             void (*forget)(void *ctx, const struct nk_cluster_member *member),
                             void *ctx)
{
    struct expiry expiry = {processes, forget, ctx};
    gossip_registry_dismiss(&processes->registry, now_us);
    gossip_registry_expire(&processes->registry, now_us, expired, &expiry);
}

void gossip_processes_forget_foreign(struct gossip_processes *processes,
                                     void (*forget)(void *ctx,
                                                    const struct nk_cluster_member *member),
                                     void *ctx)
{
    struct expiry expiry = {processes, forget, ctx};
    size_t position = 0;
    struct gossip_registration *registration;
    while ((registration = gossip_registry_next(&processes->registry, &position)) != NULL) {
        const struct nk_cluster_member *member = &registration->member;
        if (nk_cluster_member_has_joined(member) &&
            memcmp(member->cluster_id, processes->self.cluster_id, NK_CLUSTER_ID_BYTES) != 0) {
            expired(&expiry, registration, true);
            gossip_registry_remove(&processes->registry, registration);
        }
    }
}

/* ---- What others say ---- */

bool gossip_processes_learn(struct gossip_processes *processes, const char *home,
                            const struct nk_cluster_member *member, uint64_t now_us)
{
    if (strcmp(member->node_id, processes->self.node_id) == 0 &&
        strcmp(member->role, processes->self.role) == 0) {
        return true; /* a namesake of this process; SWIM deals with it */
    }
    enum gossip_registered what;
    enum nk_err err = gossip_registry_learn(&processes->registry, home, member, now_us, &what);
    if (err != NK_OK) {
        return err != NK_CONFLICT;
    }
    const struct gossip_registration *registration =
        gossip_registry_find(&processes->registry, member->node_id, member->role);
    if (member->state == NK_MEMBER_FAILED && what != GOSSIP_REGISTERED_SAME) {
        show_failed(processes, registration);
    } else {
        changed(processes, registration, what);
    }
    return true;
}

/* The shared state does not say which process reported a shard.  It is the leader's word if the
 * leader is registered at that home. */
void gossip_processes_learn_shard(struct gossip_processes *processes, const char *home,
                                  const struct nk_cluster_shard *shard)
{
    const char *reporter = shard->leader_node;
    const struct nk_cluster_shard *known =
        nk_cluster_shard(gossip_view_cluster(processes->all), shard->shard);
    if (reporter[0] == '\0' && known != NULL && known->leader_node[0] != '\0') {
        const struct gossip_registration *leader =
            gossip_registry_find(&processes->registry, known->leader_node, "shardhost");
        reporter = leader != NULL && strcmp(leader->home, home) == 0 ? known->leader_node : "";
    }
    gossip_view_report(processes->all, reporter, shard);
}

void gossip_processes_learn_absent(struct gossip_processes *processes, const char *home,
                                   const struct nk_cluster *cluster, uint64_t now_us)
{
    size_t position = 0;
    struct gossip_registration *registration;
    while ((registration = gossip_registry_next(&processes->registry, &position)) != NULL) {
        const struct nk_cluster_member *member = &registration->member;
        if (strcmp(registration->home, home) == 0 &&
            nk_cluster_member(cluster, member->node_id, member->role) == NULL) {
            gossip_registry_leave(registration, now_us);
        }
    }
}

void gossip_processes_home_changed(struct gossip_processes *processes, const char *home,
                                   enum nk_member_state state, uint64_t now_us)
{
    size_t position = 0;
    struct gossip_registration *registration;
    while ((registration = gossip_registry_next(&processes->registry, &position)) != NULL) {
        struct nk_cluster_member member = registration->member;
        if (strcmp(registration->home, home) == 0 && member.state != NK_MEMBER_FAILED &&
            member.state != state) {
            uint64_t due_us = registration->due_us;
            member.state = state;
            (void)gossip_processes_learn(processes, home, &member, now_us);
            if (state != NK_MEMBER_FAILED) {
                registration->due_us = due_us; /* its home may no longer have it */
            }
        }
    }
}
