/* The gossip role receives registrations, heartbeats and shard reports, and publishes the cluster
 * view.
 *
 * Each frame updates the process table and the view and gets an immediate response. The tick that
 * follows a burst of frames reviews the view: it expires leases, publishes all changes as one
 * delta, and then serves snapshot requests. In a large cluster, reviews are rate-limited.
 * Registrations are persisted by a worker, so the event loop does not block on the disk.
 *
 * After a restart, gossip loads the registrations from the metadata store, but it does not know the
 * shard leaders. Publishing that view would briefly remove the shards from every routing table.
 * Gossip therefore publishes nothing until all known shardhosts have reported their shards or
 * STARTUP_HOLD_US has elapsed. In the meantime, other processes use their cached view. */
#include "gossip.h"

#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/bus/bus.h"
#include "common/service/meta_writer.h"
#include "common/service/shared_bytes.h"
#include "common/service/node_id_conflict.h"
#include "common/service/relocation.h"
#include "common/service/version.h"
#include "proto/frame.h"

#include "epoch.h"
#include "swim_driver.h"
#include "metrics.h"
#include "peers.h"
#include "processes.h"
#include "wire.h"

/* The maximum time for which publishing is delayed after startup. It must be longer than the
 * heartbeat interval. */
#define STARTUP_HOLD_US        (1200 * NK_US_PER_MS)

/* The interval between attempts to persist the epoch ceiling after a failure. */
#define EPOCH_RETRY_US         NK_US_PER_SEC

/* The minimum interval between updates that contain only shard changes. */
#define SHARDS_INTERVAL_US     (100 * NK_US_PER_MS)

/* The longer interval applies once shards have been changing for SHARDS_BURST_US, as they do during
 * rebalancing, because every receiver processes the whole view after each update. */
#define SHARDS_INTERVAL_MAX_US (500 * NK_US_PER_MS)
#define SHARDS_BURST_US        (3 * NK_US_PER_SEC)

/* Reviewing the view and applying its deltas take time in proportion to the number of processes,
 * and so does the rate of frames. The minimum interval between reviews therefore grows by
 * REVIEW_STEP_US for every REVIEW_STEP_PROCESSES processes. A small cluster has no such delay. */
#define REVIEW_STEP_US         (8 * NK_US_PER_MS)
#define REVIEW_STEP_PROCESSES  32

/* The minimum interval between renderings of the JSON pages. */
#define PAGES_INTERVAL_US      (100 * NK_US_PER_MS)

/* The maximum interval between ticks, which the health check uses to detect a stalled loop. */
#define TICK_INTERVAL_MAX_US   (500 * NK_US_PER_MS)

/* If a tick is this late, the process is assumed to have been paused. */
#define PAUSE_US               (500 * NK_US_PER_MS)

/* Once the view has been unchanged for this long, this process adopts the highest epoch that its
 * peers have published. */
#define CATCH_UP_US            NK_US_PER_SEC

/* The memory limit for decoding one frame. */
#define MESSAGE_MEMORY_MAX     ((size_t)(128 * NK_MIB))

static const char target[] = "gossip";

/* The prefix is followed by "node_id/role". */
static const char member_key_prefix[] = "member/";

struct gossip {
    const struct nk_service_context *context;
    const struct nk_env *env;
    struct nk_bus *bus;
    struct gossip_processes processes;
    struct gossip_epoch epoch;
    struct nk_meta_writer meta_writer;
    struct gossip_resolver *resolver;
    struct gossip_swim_driver *swim_driver;
    struct gossip_peers *peers;
    struct gossip_metrics metrics;

    /* The last store that has registered from this data directory, or 0. */
    uint64_t store;

    /* The deadline returned by the last tick, or 0 before the first tick. */
    uint64_t tick_due_us;

    /* The value of epoch.unsafe that was last reported in the log and the health status. */
    bool unsafe_reported;

    /* When the next attempt to persist the epoch ceiling is due. */
    uint64_t epoch_retry_due_us;

    /* The end of the startup delay, during which no updates are published, or 0 if the delay is
     * over. */
    uint64_t hold_until_us;

    /* The time of the oldest unpublished change, or 0 if there is no such change. */
    uint64_t changed_us;

    /* The earliest time of the next review of the view. */
    uint64_t review_due_us;

    /* Shard changes are batched until this time. */
    uint64_t shards_due_us;

    /* The start of the current series of shard changes. */
    uint64_t shards_changing_since_us;

    /* The time at which this process adopts the highest epoch of its peers. Until then, its
     * published epoch may be lower than theirs. */
    uint64_t catch_up_due_us;

    /* The set of peers that are waiting for a snapshot. */
    struct nk_map snapshot_waiters;

    bool pages_stale;
    uint64_t pages_due_us;
    struct nk_shared_bytes cluster_page;
    struct nk_shared_bytes targets_page;

    bool stopping;

    /* Scratch memory for the incoming and the outgoing frame. */
    struct nk_arena arena;
    struct nk_buf frame;
};

static uint64_t now_us(const struct gossip *gossip)
{
    return nk_mono_us(&gossip->env->clock);
}

static struct gossip_view *view_of(const struct gossip *gossip)
{
    return gossip->processes.all;
}

static void record_change_time(struct gossip *gossip, uint64_t now)
{
    if (gossip->changed_us == 0 && gossip_view_changed(view_of(gossip))) {
        gossip->changed_us = now;
    }
}

/* Marks this process as changed, which forces a delta with a new epoch. */
static void mark_self_changed(struct gossip *gossip)
{
    enum nk_err err = gossip_view_put_member(view_of(gossip), &gossip->processes.self);
    NK_ASSERT(err == NK_OK);
}

/* ---- Persistence ---- */

static void member_key(const struct nk_cluster_member *member, struct nk_text *key)
{
    nk_text_printf(key, "%s%s/%s", member_key_prefix, member->node_id, member->role);
}

/* Large enough for the prefix, a node ID, a slash and a role. */
#define MEMBER_KEY_BYTES ((size_t)128)

static void save_changed_registrations(struct gossip *gossip)
{
    size_t position = 0;
    struct gossip_registration *registration;
    while ((registration = gossip_process_table_next(&gossip->processes.table, &position)) !=
           NULL) {
        if (!registration->unsaved) {
            continue;
        }
        struct nk_cluster_member member = registration->member;
        member.state = NK_MEMBER_ALIVE;
        char memory[MEMBER_KEY_BYTES];
        struct nk_text key;
        nk_text_init(&key, memory, sizeof memory);
        member_key(&member, &key);
        nk_buf_clear(&gossip->frame);
        gossip_wire_write_member(&member, &gossip->frame);
        nk_meta_writer_put(&gossip->meta_writer, nk_bytes_of(key.data, key.size),
                           nk_buf_bytes(&gossip->frame));
        registration->unsaved = false;
    }
    (void)nk_meta_writer_flush(&gossip->meta_writer);
}

/* Logs a failure to save the registrations. The write is not retried, because gossip can rebuild
 * the registrations after a restart. */
static void log_save_failure(void *ctx, enum nk_err err)
{
    const struct gossip *gossip = ctx;
    if (err != NK_OK) {
        nk_log_warn(&gossip->env->log, "gossip", "failed to save registrations",
                    NK_LOG_TEXT("err", nk_err_name(err)));
    }
}

static void delete_saved_registration(void *ctx, const struct nk_cluster_member *member)
{
    struct gossip *gossip = ctx;
    char memory[MEMBER_KEY_BYTES];
    struct nk_text key;
    nk_text_init(&key, memory, sizeof memory);
    member_key(member, &key);
    nk_meta_writer_remove(&gossip->meta_writer, nk_bytes_of(key.data, key.size));
}

static void restore_registration(void *visitor, struct nk_bytes key, struct nk_bytes value)
{
    struct gossip *gossip = visitor;
    struct nk_cluster_member member;
    if (gossip_wire_read_member(value, &gossip->arena, &member) != NK_OK ||
        member.state != NK_MEMBER_ALIVE ||
        gossip_process_table_find(&gossip->processes.table, member.node_id, member.role) != NULL ||
        gossip_processes_restore(&gossip->processes, &member, now_us(gossip)) != NK_OK) {
        struct nk_text name;
        char memory[MEMBER_KEY_BYTES];
        nk_text_init(&name, memory, sizeof memory);
        nk_text_add_escaped(&name, key);
        nk_log_warn(&gossip->env->log, target, "ignoring corrupt saved registration",
                    NK_LOG_TEXT("key", memory));
    }
    nk_arena_reset(&gossip->arena);
}

static void collect_key(void *keys, struct nk_bytes key, struct nk_bytes)
{
    nk_buf_append(keys, key);
    nk_buf_append_u8(keys, 0);
}

/* Removes all saved registrations, because their addresses belong to another environment. */
static enum nk_err delete_saved_registrations(void *ctx)
{
    const struct nk_meta *meta = &((struct gossip *)ctx)->env->meta;
    struct nk_buf keys = {0};
    enum nk_err err =
        meta->ops->list(meta->ctx, nk_bytes_of_string(member_key_prefix), collect_key, &keys);
    for (size_t at = 0; at < keys.size && err == NK_OK;) {
        struct nk_bytes key = nk_bytes_of_string((const char *)keys.data + at);
        err = meta->ops->remove(meta->ctx, key);
        at += key.size + 1;
    }
    nk_buf_deinit(&keys);
    return err;
}

/* ---- Startup ---- */

static void describe_self(const struct gossip *gossip, struct nk_cluster_member *self)
{
    const struct nk_net *net = &gossip->env->net;
    (void)snprintf(self->node_id, sizeof self->node_id, "%s", gossip->context->config->node_id);
    (void)snprintf(self->role, sizeof self->role, "%s", gossip_role_ops.name);
    (void)snprintf(self->bus_address, sizeof self->bus_address, "%s",
                   net->ops->bus_address(net->ctx));
    (void)snprintf(self->http_address, sizeof self->http_address, "%s",
                   gossip->context->http_address);
    nk_cluster_member_configure(self, gossip->context->config);
    self->bus_port = net->ops->bus_port(net->ctx);
    self->incarnation = gossip->context->incarnation;
    self->state = NK_MEMBER_ALIVE;
    self->version = nk_version_current();
    self->supervised = gossip->context->config->server.supervised;
}

static void gossip_deinit(void **role)
{
    struct gossip *gossip = *role;
    if (gossip == NULL) {
        return;
    }
    gossip_peers_close(&gossip->peers);
    gossip_swim_driver_close(&gossip->swim_driver);
    gossip_resolver_close(&gossip->resolver);
    gossip_processes_deinit(&gossip->processes);
    nk_meta_writer_deinit(&gossip->meta_writer);
    nk_map_deinit(&gossip->snapshot_waiters);
    nk_shared_bytes_deinit(&gossip->cluster_page);
    nk_shared_bytes_deinit(&gossip->targets_page);
    nk_arena_deinit(&gossip->arena);
    nk_buf_deinit(&gossip->frame);
    nk_bus_close(&gossip->bus);
    nk_free(gossip);
    *role = NULL;
}

static enum nk_err load_saved_state(struct gossip *gossip, struct nk_text *reason)
{
    const struct nk_meta *meta = &gossip->env->meta;
    enum nk_err err =
        gossip_epoch_open(&gossip->epoch, gossip->env, nk_wall_ms(&gossip->env->clock));
    if (err == NK_OK && gossip->epoch.estimated) {
        nk_log_warn(&gossip->env->log, target,
                    "saved epoch is corrupt; deriving a new epoch from the clock",
                    NK_LOG_NUMBER("epoch", gossip->epoch.last));
    }
    if (err == NK_OK) {
        nk_relocation_check(gossip->context, "seeds", delete_saved_registrations, gossip);
        err = meta->ops->list(meta->ctx, nk_bytes_of_string(member_key_prefix),
                              restore_registration, gossip);
    }
    if (err != NK_OK) {
        nk_text_printf(reason, "failed to read the saved state of the gossip process: %s",
                       nk_err_name(err));
    }
    return err;
}

static bool has_known_cluster(const struct gossip *gossip)
{
    size_t position = 0;
    const struct gossip_registration *known;
    while ((known = gossip_process_table_next(&gossip->processes.table, &position)) != NULL) {
        if (nk_cluster_member_has_joined(&known->member)) {
            return true;
        }
    }
    return false;
}

/* Returns whether a gossip process without a shardhost of its own may join the cluster. An
 * unrelated cluster can contact this process first, so the process waits until a seed or a local
 * registrant belongs to the cluster, or until all seeds have responded. */
static bool may_join_cluster(const struct gossip *gossip, const uint8_t *cluster_id)
{
    size_t position = 0;
    const struct gossip_registration *known;
    while ((known = gossip_process_table_next(&gossip->processes.table, &position)) != NULL) {
        if (known->seen_since_start && known->owner[0] == '\0' &&
            memcmp(known->member.cluster_id, cluster_id, NK_CLUSTER_ID_BYTES) == 0) {
            return true;
        }
    }
    bool all_responded = true;
    for (size_t i = 0; i < gossip->context->config->cluster.seed_nodes.count; i++) {
        if (gossip_swim_driver_seed_belongs_to(gossip->swim_driver, i, cluster_id)) {
            return true;
        }
        all_responded &= gossip_swim_driver_seed(gossip->swim_driver, i).node_id != NULL;
    }
    return all_responded && gossip_swim_driver_accepts_cluster(gossip->swim_driver, cluster_id);
}

/* Returns the ID of the cluster to join, or NULL if it is not known yet. Gossip joins the same
 * cluster as the shardhost on its own node. If the node has no shardhost, for example because each
 * role runs in a separate container, gossip joins the cluster to which all known shardhosts
 * belong. */
static const uint8_t *cluster_to_join(const struct gossip *gossip)
{
    const struct nk_config *config = gossip->context->config;
    const struct nk_cluster *cluster = gossip_view_cluster(view_of(gossip));
    const struct nk_cluster_member *own = nk_cluster_member(cluster, config->node_id, "shardhost");
    if (own != NULL && (nk_cluster_member_has_joined(own) || own->state != NK_MEMBER_FAILED)) {
        return own->cluster_id;
    }
    const uint8_t *cluster_id = config->server.supervised ? NULL : nk_cluster_unanimous_id(cluster);
    return cluster_id != NULL && may_join_cluster(gossip, cluster_id) ? cluster_id : NULL;
}

/* Joins a cluster if this process has not joined one yet, and passes the cluster version to the
 * bus. */
static void follow_cluster(struct gossip *gossip)
{
    struct nk_bus *bus = gossip->bus;
    const uint8_t *cluster_id = nk_bus_has_cluster(bus) ? NULL : cluster_to_join(gossip);
    if (cluster_id != NULL) {
        nk_bus_join(bus, cluster_id);
    }
    if (nk_bus_has_cluster(bus) && !nk_cluster_member_has_joined(&gossip->processes.self)) {
        struct nk_cluster_member self = gossip->processes.self;
        memcpy(self.cluster_id, nk_bus_cluster_id(bus), sizeof self.cluster_id);
        gossip_processes_set_self(&gossip->processes, &self);
        gossip_processes_forget_foreign(&gossip->processes, delete_saved_registration, gossip);
        gossip_swim_driver_set_cluster(gossip->swim_driver, self.cluster_id);
        gossip_peers_refetch(gossip->peers);
    }
    nk_bus_set_cluster_version(bus, nk_cluster_version(gossip_view_cluster(view_of(gossip))));
}

static void adopt_bans(struct gossip *gossip, const struct nk_cluster_member *shardhost)
{
    for (size_t i = 0; i < shardhost->removed_count; i++) {
        uint64_t store = shardhost->removed_stores[i];
        if ((shardhost->banned_mask >> i & 1) != 0 && nk_bus_ban_store(gossip->bus, store)) {
            gossip_swim_driver_ban_store(gossip->swim_driver, store);
            gossip_peers_refetch(gossip->peers);
        }
    }
}

/* Enforces the bans that the shardhosts have published, and identifies this process by the store of
 * its node. If that store is banned, the bus notifies the local shardhost, which then exits. */
static void follow_bans(struct gossip *gossip)
{
    const struct nk_cluster *cluster = gossip_view_cluster(view_of(gossip));
    for (size_t i = 0; i < nk_cluster_member_count(cluster); i++) {
        const struct nk_cluster_member *member = nk_cluster_member_at(cluster, i);
        if (member->banned_mask != 0 && !nk_bus_is_banned(gossip->bus, member->store)) {
            adopt_bans(gossip, member);
        }
    }
    uint64_t store = gossip_local_store(cluster, gossip->context->config->node_id);
    gossip->store = store != 0 ? store : gossip->store;
    gossip_swim_driver_set_store(gossip->swim_driver, gossip->store);
}

static enum nk_err gossip_init(const struct nk_service_context *context, void **out_role,
                               struct nk_text *reason)
{
    struct nk_bus *bus;
    enum nk_err err = nk_bus_open(context, gossip_role_ops.name, &bus, reason);
    if (err != NK_OK) {
        *out_role = NULL;
        return err;
    }
    context = nk_bus_context(bus);
    struct gossip *gossip = nk_alloc_zero(1, sizeof *gossip);
    gossip->bus = bus;
    gossip->context = context;
    gossip->env = context->env;
    struct nk_cluster_member self = {.bus_port = 0};
    describe_self(gossip, &self);
    gossip_processes_init(&gossip->processes, &self, &gossip->env->log, &gossip->metrics);
    nk_map_init(&gossip->snapshot_waiters);
    nk_shared_bytes_init(&gossip->cluster_page);
    nk_shared_bytes_init(&gossip->targets_page);
    nk_arena_init(&gossip->arena, 64 * NK_KIB, MESSAGE_MEMORY_MAX);
    nk_buf_init(&gossip->frame);
    nk_meta_writer_init(&gossip->meta_writer, gossip->env, NK_LANE_BACKGROUND, log_save_failure,
                        gossip);
    gossip_resolver_open(context, &gossip->resolver);
    gossip_peers_open(context, &gossip->processes, &gossip->epoch, gossip->resolver,
                      &gossip->peers);
    *out_role = gossip;
    err = nk_node_id_conflict_check(context, reason);
    if (err == NK_OK) {
        err = load_saved_state(gossip, reason);
    }
    if (err != NK_OK) {
        gossip_deinit(out_role);
        return err;
    }
    gossip_swim_driver_open(context, !has_known_cluster(gossip), gossip->resolver, &gossip->metrics,
                            &gossip->swim_driver);
    follow_cluster(gossip);
    follow_bans(gossip);
    if (gossip_process_table_incomplete(&gossip->processes.table)) {
        gossip->hold_until_us = now_us(gossip) + STARTUP_HOLD_US;
    }
    gossip_metrics_init(&gossip->metrics, context->metrics);
    nk_health_heartbeat(context->health);
    nk_health_set(context->health, NK_HEALTHY, "");
    nk_health_set_ready(context->health, true, "");
    return NK_OK;
}

/* ---- Frames ---- */

static void count_dropped(struct gossip *gossip)
{
    nk_counter_add(&gossip->metrics.dropped, 1);
}

/* Responds to a registration or heartbeat. `process` is the current registration, or NULL. */
static void send_registered(struct gossip *gossip, nk_peer to, uint64_t incarnation,
                            enum nk_err err, const struct gossip_registration *process,
                            bool report_missing)
{
    const struct nk_net *net = &gossip->env->net;
    struct gossip_wire_registered registered = {
        .incarnation = incarnation,
        .publish_address = net->ops->publish_address(net->ctx),
        .publisher = gossip->context->incarnation,
        .sequence = nk_cluster_sequence(gossip_view_cluster(view_of(gossip))),
        .err = err,
        .revision = process != NULL ? process->member.revision : 0,
        .report_missing = report_missing,
    };
    nk_buf_clear(&gossip->frame);
    gossip_wire_write_registered(&registered, &gossip->frame);
    /* Send errors are ignored because the process retries. */
    (void)net->ops->send(net->ctx, to, nk_buf_bytes(&gossip->frame));
}

/* Handles an epoch that a registered process has received from another gossip process. If that
 * epoch is higher than the local epoch, the registered process would discard local updates as
 * stale. In that case, this function forces a delta with a higher epoch to be published. */
static void observe_epoch(struct gossip *gossip, uint64_t seen)
{
    if (!gossip_epoch_observe(&gossip->epoch, seen)) {
        count_dropped(gossip);
    } else if (seen > nk_cluster_epoch(gossip_view_cluster(view_of(gossip)))) {
        mark_self_changed(gossip);
    }
}

static void receive_register(struct gossip *gossip, nk_peer from, struct nk_bytes message)
{
    struct gossip_wire_register request;
    if (gossip_wire_read_register(message, &gossip->arena, &request) != NK_OK) {
        count_dropped(gossip);
        return;
    }
    if (gossip_peers_reject_foreign(gossip->peers, &request.member)) {
        return;
    }
    if (gossip_resolver_member(gossip->resolver, &request.member, now_us(gossip)) ==
        GOSSIP_RESOLVING) {
        /* The process repeats its registration until it gets a response. */
        return;
    }
    observe_epoch(gossip, request.epoch_seen);
    enum nk_err err =
        gossip_processes_register(&gossip->processes, &request.member, now_us(gossip));
    const struct gossip_registration *process = gossip_process_table_find(
        &gossip->processes.table, request.member.node_id, request.member.role);
    send_registered(gossip, from, request.member.incarnation, err, process, false);
}

/* Returns whether a shard report was lost. Frames from one process arrive in order, so a report
 * that was sent before this heartbeat cannot still be in flight. */
static bool is_report_missing(const struct gossip_registration *registration,
                              const struct gossip_wire_heartbeat *heartbeat)
{
    return registration->report_lost || registration->reports != heartbeat->reports;
}

static void record_report(struct gossip_registration *reporter,
                          const struct gossip_wire_report *report)
{
    bool next = report->sequence == reporter->reports + 1;
    reporter->report_lost = !report->starts_full_report && (reporter->report_lost || !next);
    reporter->reports = report->sequence;
    reporter->reported = true;
}

/* Updates the bus address of a locally registered process if its advertised host name now resolves
 * to a different IP address. */
static void refresh_bus_address(struct gossip *gossip, const struct gossip_registration *process)
{
    struct nk_cluster_member member = process->member;
    if (gossip_resolver_member(gossip->resolver, &member, now_us(gossip)) == GOSSIP_RESOLVED &&
        strcmp(member.bus_address, process->member.bus_address) != 0) {
        enum nk_err err = gossip_processes_register(&gossip->processes, &member, now_us(gossip));
        NK_ASSERT(err == NK_OK);
    }
}

static void receive_heartbeat(struct gossip *gossip, nk_peer from, struct nk_bytes message)
{
    struct gossip_wire_heartbeat heartbeat;
    if (gossip_wire_read_heartbeat(message, &gossip->arena, &heartbeat) != NK_OK) {
        count_dropped(gossip);
        return;
    }
    observe_epoch(gossip, heartbeat.epoch_seen);
    enum nk_err err = NK_NOT_FOUND;
    if (heartbeat.publisher == gossip->context->incarnation) {
        err = gossip_process_table_heartbeat(&gossip->processes.table, heartbeat.node_id,
                                             heartbeat.role, heartbeat.incarnation, now_us(gossip));
    }
    const struct gossip_registration *process =
        gossip_process_table_find(&gossip->processes.table, heartbeat.node_id, heartbeat.role);
    if (err == NK_OK) {
        refresh_bus_address(gossip, process);
    }
    bool report_missing = err == NK_OK && is_report_missing(process, &heartbeat);
    send_registered(gossip, from, heartbeat.incarnation, err, process, report_missing);
}

static void receive_report(struct gossip *gossip, struct nk_bytes message)
{
    struct gossip_wire_report report;
    if (gossip_wire_read_report(message, &gossip->arena, &report) != NK_OK) {
        count_dropped(gossip);
        return;
    }
    struct gossip_registration *reporter =
        gossip_process_table_find(&gossip->processes.table, report.node_id, "shardhost");
    if (reporter == NULL || !reporter->seen_since_start || reporter->owner[0] != '\0' ||
        reporter->member.incarnation != report.incarnation) {
        /* The report can be dropped, because the shardhost sends a full report after it has
         * registered. */
        count_dropped(gossip);
        return;
    }
    record_report(reporter, &report);
    for (size_t i = 0; i < report.shard_count; i++) {
        gossip_processes_report(&gossip->processes, report.node_id, &report.shards[i]);
    }
}

static void receive_state_request(struct gossip *gossip, nk_peer from)
{
    if (gossip->snapshot_waiters.count >= NK_PEERS_MAX) {
        count_dropped(gossip);
        return;
    }
    (void)nk_map_put(&gossip->snapshot_waiters, nk_map_key_u64(&from), gossip);
}

/* Handles a state update from another gossip process. Until this process has joined a cluster, the
 * bus accepts updates from any cluster, so the sender's cluster is checked here. A node of another
 * cluster may have taken over a peer's address, and the local shardhost could otherwise join the
 * wrong cluster. */
static void receive_peer_update(struct gossip *gossip, nk_peer from, struct nk_bytes message)
{
    struct nk_bus *bus = gossip->context->bus;
    const struct nk_frame_identity *identity = nk_bus_last_identity(bus);
    if (!nk_bus_has_cluster(bus) &&
        !gossip_swim_driver_accepts_cluster(gossip->swim_driver, identity->cluster_id)) {
        nk_bus_reject(bus, NK_BUS_WRONG_CLUSTER, identity);
    } else if (!gossip_peers_receive_update(gossip->peers, from, message, now_us(gossip))) {
        count_dropped(gossip);
    }
}

static void gossip_receive(void *role, nk_peer from, struct nk_bytes frame)
{
    struct gossip *gossip = role;
    enum nk_frame_type type;
    struct nk_bytes message;
    enum nk_err err = nk_bus_accept(gossip->bus, from, frame, &type, &message);
    if (err != NK_OK) {
        nk_counter_add(&gossip->metrics.dropped, err != NK_CONFLICT);
        return;
    }
    switch (type) {
    case NK_FRAME_REGISTER:
        receive_register(gossip, from, message);
        break;
    case NK_FRAME_HEARTBEAT:
        receive_heartbeat(gossip, from, message);
        break;
    case NK_FRAME_SHARD_REPORT:
        receive_report(gossip, message);
        break;
    case NK_FRAME_STATE_REQUEST:
        receive_state_request(gossip, from);
        break;
    case NK_FRAME_GOSSIP_STATE_REQUEST:
        if (!gossip_peers_receive_request(gossip->peers, from, message, now_us(gossip))) {
            count_dropped(gossip);
        }
        break;
    case NK_FRAME_STATE_UPDATE:
        receive_peer_update(gossip, from, message);
        break;
    default:
        count_dropped(gossip);
        break;
    }
    nk_arena_reset(&gossip->arena);
    record_change_time(gossip, now_us(gossip));
}

/* ---- Tick ---- */

static void node_changed(void *ctx, const struct swim_member *member)
{
    struct gossip *gossip = ctx;
    gossip_peers_changed(gossip->peers, member, now_us(gossip));
}

static void add_missing_seed(struct nk_text *missing, const char *address, const char *reason)
{
    nk_text_printf(missing, "%s%s%s", missing->size > 0 ? ", " : "", address, reason);
}

static void add_store(struct nk_cluster_member *self, uint64_t store)
{
    for (size_t i = 0; i < self->seed_count; i++) {
        if (self->seed_stores[i] == store) {
            return;
        }
    }
    self->seed_stores[self->seed_count++] = store;
}

/* Returns a live store of the cluster to which seed `i` belongs, or 0 if there is no such store or
 * the seed's name resolves to several clusters. The seed's own store is preferred. */
static uint64_t find_store_of_seed_cluster(const struct gossip *gossip, size_t i,
                                           const char *node_id)
{
    const struct nk_cluster_member *found = NULL;
    size_t position = 0;
    const struct gossip_registration *known;
    while ((known = gossip_process_table_next(&gossip->processes.table, &position)) != NULL) {
        const struct nk_cluster_member *member = &known->member;
        if (member->store == 0 || member->state == NK_MEMBER_FAILED ||
            !gossip_swim_driver_seed_belongs_to(gossip->swim_driver, i, member->cluster_id)) {
            continue;
        }
        if (found != NULL &&
            memcmp(found->cluster_id, member->cluster_id, NK_CLUSTER_ID_BYTES) != 0) {
            return 0;
        }
        found = found == NULL || strcmp(member->node_id, node_id) == 0 ? member : found;
    }
    return found != NULL ? found->store : 0;
}

/* Publishes the store IDs of the nodes in this node's seed list. New stores need these IDs to
 * bootstrap a cluster. */
static void publish_seed_stores(struct gossip *gossip)
{
    /* The two limits are defined independently. */
    /* NOLINTNEXTLINE(misc-redundant-expression) */
    static_assert(NK_CONFIG_LIST_MAX <= NK_CLUSTER_SEEDS_MAX, "every seed can be published");
    struct nk_cluster_member self = gossip->processes.self;
    struct nk_text missing;
    self.seed_count = 0;
    memset(self.seed_stores, 0, sizeof self.seed_stores);
    memset(self.seeds_missing, 0, sizeof self.seeds_missing);
    nk_text_init(&missing, self.seeds_missing, sizeof self.seeds_missing);
    for (size_t i = 0; i < gossip->context->config->cluster.seed_nodes.count; i++) {
        struct gossip_seed seed = gossip_swim_driver_seed(gossip->swim_driver, i);
        const struct gossip_registration *shardhost =
            seed.node_id != NULL
                ? gossip_process_table_find(&gossip->processes.table, seed.node_id, "shardhost")
                : NULL;

        /* A new store joins the cluster of the stores that are published here. */
        bool is_new = !nk_cluster_member_has_joined(&self);
        uint64_t member_store = is_new && seed.node_id != NULL
                                    ? find_store_of_seed_cluster(gossip, i, seed.node_id)
                                    : 0;
        if (member_store != 0) {
            add_store(&self, member_store);
        } else if (seed.node_id == NULL) {
            add_missing_seed(&missing, seed.address, " (no response)");
        } else if (shardhost == NULL || shardhost->member.store == 0) {
            add_missing_seed(&missing, seed.address, " (no shardhost)");
        } else if (seed.ambiguous) {
            add_missing_seed(&missing, seed.address,
                             " (several nodes: set cluster.bootstrap_expect)");
        } else if (is_new && nk_cluster_member_has_joined(&shardhost->member)) {
            /* The shardhost may be one of another cluster that has the seed's node ID. */
            add_missing_seed(&missing, seed.address, " (no running member)");
        } else {
            add_store(&self, shardhost->member.store);
        }
    }
    if (!gossip_member_unchanged(&gossip->processes.self, &self)) {
        gossip_processes_set_self(&gossip->processes, &self);
    }
}

static void describe_network(struct gossip *gossip, uint64_t now)
{
    struct nk_cluster_member self = gossip->processes.self;
    self.host_ip = gossip_swim_driver_own_ip(gossip->swim_driver);
    gossip_swim_driver_seed_host(gossip->swim_driver, self.seed_host);
    self.loopback_only = gossip_swim_driver_loopback_only(gossip->swim_driver);
    self.expected_by_other_cluster =
        gossip_swim_driver_is_expected_elsewhere(gossip->swim_driver, now);
    self.fetching_cluster = gossip_swim_driver_sees_unknown_cluster(
        gossip->swim_driver, gossip_view_cluster(view_of(gossip)), now);
    if (!gossip_member_unchanged(&gossip->processes.self, &self)) {
        gossip_processes_set_self(&gossip->processes, &self);
    }
}

static bool in_startup_hold(struct gossip *gossip, uint64_t now)
{
    if (gossip->hold_until_us != 0 &&
        (now >= gossip->hold_until_us ||
         !gossip_process_table_incomplete(&gossip->processes.table))) {
        gossip->hold_until_us = 0;
    }
    return gossip->hold_until_us != 0;
}

/* Returns whether pending changes should be published now. Every update sends a full view to each
 * watching client, so shard changes are rate-limited. The first change is published immediately,
 * and later changes within SHARDS_INTERVAL_US are batched. Membership changes and snapshot requests
 * are handled in the next review. */
static bool is_update_due(const struct gossip *gossip, uint64_t now)
{
    return gossip_view_member_changed(view_of(gossip)) || gossip->snapshot_waiters.count > 0 ||
           now >= gossip->shards_due_us;
}

static void publish_delta(struct gossip *gossip, uint64_t epoch)
{
    const struct nk_net *net = &gossip->env->net;
    nk_buf_clear(&gossip->frame);
    gossip_view_delta(view_of(gossip), epoch, &gossip->frame);
    net->ops->publish(net->ctx, nk_buf_bytes(&gossip->frame));
    nk_gauge_set(&gossip->metrics.cluster_view_epoch, (int64_t)epoch);
    gossip->pages_stale = true;
}

static void publish_changes(struct gossip *gossip, uint64_t now)
{
    if (gossip_view_shard_changed(view_of(gossip))) {
        if (now >= gossip->shards_due_us + SHARDS_INTERVAL_MAX_US) {
            gossip->shards_changing_since_us = now;
        }
        bool sustained = now - gossip->shards_changing_since_us >= SHARDS_BURST_US;
        gossip->shards_due_us = now + (sustained ? SHARDS_INTERVAL_MAX_US : SHARDS_INTERVAL_US);
    }
    while (gossip_view_changed(view_of(gossip))) {
        publish_delta(gossip, gossip_epoch_next(&gossip->epoch, nk_wall_ms(&gossip->env->clock)));
        gossip->catch_up_due_us = now + CATCH_UP_US;
    }
    if (gossip->changed_us != 0) {
        nk_histogram_observe(&gossip->metrics.swim_gossip_latency, now - gossip->changed_us);
        gossip->changed_us = 0;
    }
}

/* Adopts the highest known epoch once the view has stopped changing. Each node assigns its own
 * epoch when it publishes a change, so without this step, nodes would report different epochs for
 * the same view. */
static void adopt_highest_epoch(struct gossip *gossip, uint64_t now)
{
    if (now >= gossip->catch_up_due_us &&
        gossip->epoch.last > nk_cluster_epoch(gossip_view_cluster(view_of(gossip)))) {
        mark_self_changed(gossip);
        publish_delta(gossip, gossip_epoch_adopt(&gossip->epoch));
    }
}

/* Retries a failed write of the epoch ceiling. Otherwise, the write would be retried only when the
 * view changes. */
static void retry_epoch_save(struct gossip *gossip, uint64_t now)
{
    if (gossip->epoch.unsafe != gossip->unsafe_reported) {
        gossip->unsafe_reported = gossip->epoch.unsafe;
        gossip->pages_stale = true;
        if (gossip->epoch.unsafe) {
            nk_log_warn(&gossip->env->log, target, "failed to save the epoch",
                        NK_LOG_NUMBER("epoch", gossip->epoch.last));
        }
    }
    if (now >= gossip->epoch_retry_due_us) {
        gossip_epoch_retry(&gossip->epoch);
        gossip->epoch_retry_due_us = now + EPOCH_RETRY_US;
    }
}

static void send_snapshots(struct gossip *gossip)
{
    const struct nk_net *net = &gossip->env->net;
    if (gossip->snapshot_waiters.count == 0) {
        return;
    }
    nk_buf_clear(&gossip->frame);
    size_t missing = gossip_view_snapshot(view_of(gossip), &gossip->frame);
    if (missing > 0) {
        nk_log_warn(&gossip->env->log, target,
                    "cluster view exceeds the frame size; omitting shards",
                    NK_LOG_NUMBER("shards", missing));
    }
    size_t position = 0;
    struct nk_map_entry *entry;
    while ((entry = nk_map_next(&gossip->snapshot_waiters, &position)) != NULL) {
        nk_peer peer;
        memcpy(&peer, entry->key, sizeof peer);
        /* Send errors are ignored because the process repeats its request. */
        (void)net->ops->send(net->ctx, peer, nk_buf_bytes(&gossip->frame));
    }
    nk_map_deinit(&gossip->snapshot_waiters);
}

static bool all_alive(const struct nk_cluster *cluster)
{
    for (size_t i = 0; i < nk_cluster_member_count(cluster); i++) {
        if (nk_cluster_member_at(cluster, i)->state != NK_MEMBER_ALIVE) {
            return false;
        }
    }
    return true;
}

/* Updates the JSON pages and the health status, which HTTP threads read. */
static void render_pages(struct gossip *gossip, uint64_t now)
{
    if (!gossip->pages_stale || now < gossip->pages_due_us) {
        return;
    }
    gossip->pages_stale = false;
    gossip->pages_due_us = now + PAGES_INTERVAL_US;
    const struct nk_cluster *cluster = gossip_view_cluster(view_of(gossip));
    nk_buf_clear(&gossip->frame);
    const char *node_id = gossip->context->config->node_id;
    nk_cluster_view_template(cluster, node_id, gossip_role_ops.name, &gossip->frame);
    nk_shared_bytes_set(&gossip->cluster_page, nk_buf_bytes(&gossip->frame));
    nk_buf_clear(&gossip->frame);
    nk_cluster_targets_json(cluster, node_id, &gossip->frame);
    nk_shared_bytes_set(&gossip->targets_page, nk_buf_bytes(&gossip->frame));
    nk_cluster_publish_nodes(cluster, gossip->context->health);
    nk_gauge_set(&gossip->metrics.processes, (int64_t)nk_cluster_member_count(cluster));
    if (gossip->epoch.unsafe) {
        nk_health_set(gossip->context->health, NK_DEGRADED, "metadata-not-written");
    } else if (!all_alive(cluster)) {
        nk_health_set(gossip->context->health, NK_DEGRADED, "process-failed");
    } else {
        nk_health_set(gossip->context->health, NK_HEALTHY, "");
    }
}

/* Ends the leases of remote processes whose cluster was accepted at first, but has been rejected in
 * favor of a seed's cluster. SWIM does not report such a process as failed if a member of the
 * seed's cluster has the same node ID, and a new store could then join the wrong cluster. */
static void end_leases_of_rejected_clusters(struct gossip *gossip, uint64_t now)
{
    size_t position = 0;
    struct gossip_registration *known;
    while ((known = gossip_process_table_next(&gossip->processes.table, &position)) != NULL) {
        bool is_local = known->seen_since_start && known->owner[0] == '\0';
        if (!is_local && known->member.state != NK_MEMBER_FAILED &&
            !gossip_swim_driver_accepts_cluster(gossip->swim_driver, known->member.cluster_id)) {
            known->due_us = now;
        }
    }
}

static void expire_leases(struct gossip *gossip, uint64_t now)
{
    if (gossip_peers_connecting(gossip->peers, now)) {
        /* Connecting to a distant peer can take longer than a lease period. Extend the leases of
         * the registrations that were restored from disk, so that they do not expire in the
         * meantime. */
        gossip_process_table_extend_restored(&gossip->processes.table, now + TICK_INTERVAL_MAX_US);
    }
    if (!nk_bus_has_cluster(gossip->bus)) {
        end_leases_of_rejected_clusters(gossip, now);
    }
    gossip_processes_expire(&gossip->processes, now, delete_saved_registration, gossip);
}

/* Runs the timers that are due and returns the next deadline. Leases expire only in a review. */
static uint64_t run_timers(struct gossip *gossip, bool reviewing, uint64_t now)
{
    if (gossip->tick_due_us != 0 && now > gossip->tick_due_us + PAUSE_US) {
        gossip_process_table_extend(&gossip->processes.table, now - gossip->tick_due_us);
    }
    uint64_t next_us = gossip_swim_driver_probe_known(gossip->swim_driver,
                                                      gossip_view_cluster(view_of(gossip)), now);
    next_us = nk_min_u64(next_us,
                         gossip_swim_driver_tick(gossip->swim_driver, now, node_changed, gossip));
    if (reviewing) {
        expire_leases(gossip, now);
    }
    next_us = nk_min_u64(next_us, gossip_resolver_tick(gossip->resolver, now));
    if (gossip_resolver_take_change(gossip->resolver)) {
        /* Schedule the next tick immediately, so that it contacts the peers whose host names have
         * just been resolved. */
        next_us = now;
        gossip_peers_refetch(gossip->peers);
    }
    next_us = nk_min_u64(next_us, gossip_peers_tick(gossip->peers, now));
    return nk_min_u64(next_us, now + TICK_INTERVAL_MAX_US);
}

/* Updates the record of this process, and publishes and saves the changes to the view. Returns the
 * time at which the next review is needed. */
static uint64_t review_view(struct gossip *gossip, uint64_t now)
{
    uint64_t next_us = gossip_process_table_next_us(&gossip->processes.table);
    publish_seed_stores(gossip);
    describe_network(gossip, now);
    follow_cluster(gossip);
    follow_bans(gossip);
    record_change_time(gossip, now);
    if (in_startup_hold(gossip, now)) {
        next_us = nk_min_u64(next_us, gossip->hold_until_us);
    } else if (gossip_epoch_awaits_ceiling(&gossip->epoch)) {
        next_us = nk_min_u64(next_us, now + SHARDS_INTERVAL_US);
    } else if (is_update_due(gossip, now)) {
        publish_changes(gossip, now);
        adopt_highest_epoch(gossip, now);
        send_snapshots(gossip);
    } else {
        next_us = nk_min_u64(next_us, gossip->shards_due_us);
    }
    save_changed_registrations(gossip);
    nk_bus_tick(gossip->bus);
    retry_epoch_save(gossip, now);
    render_pages(gossip, now);
    if (gossip->pages_stale) {
        next_us = nk_min_u64(next_us, gossip->pages_due_us);
    }
    size_t process_count = nk_cluster_member_count(gossip_view_cluster(view_of(gossip)));
    gossip->review_due_us = now + process_count / REVIEW_STEP_PROCESSES * REVIEW_STEP_US;
    return next_us;
}

static uint64_t gossip_tick(void *role)
{
    struct gossip *gossip = role;
    uint64_t now = now_us(gossip);
    nk_health_heartbeat(gossip->context->health);
    bool reviewing = now >= gossip->review_due_us || gossip->stopping;
    uint64_t next_us = run_timers(gossip, reviewing, now);
    gossip->tick_due_us =
        nk_min_u64(next_us, reviewing ? review_view(gossip, now) : gossip->review_due_us);
    return gossip->tick_due_us;
}

/* ---- Shutdown ---- */

static void gossip_stop(void *role)
{
    struct gossip *gossip = role;
    gossip->stopping = true;
    nk_health_set_ready(gossip->context->health, false, "stopping");
}

/* Shutdown completes immediately because each tick finishes all pending work. */
static bool gossip_stopped(void *role)
{
    return ((struct gossip *)role)->stopping;
}

/* Only a node ID conflict and an incompatible peer are fatal. After any other error, the process
 * keeps running, because a stale cluster view is more useful than no view. */
static enum nk_err gossip_fault(void *role, struct nk_text *reason)
{
    const struct gossip *gossip = role;
    enum nk_err err = gossip_swim_driver_fault(gossip->swim_driver, reason);

    /* The view may describe another cluster until this process has joined one, and it may have only
     * outdated registrations until the startup delay is over. */
    if (err == NK_OK && nk_bus_has_cluster(gossip->bus) && gossip->hold_until_us == 0) {
        const struct nk_cluster *cluster = gossip_view_cluster(view_of(gossip));
        err = nk_cluster_check_releases(cluster, nk_cluster_version(cluster), reason);
    }
    return err;
}

void gossip_cluster_json(struct gossip *gossip, const struct nk_http_client *client,
                         struct nk_buf *out)
{
    struct nk_shared_bytes_block *block;
    nk_cluster_view_json(nk_shared_bytes_ref(&gossip->cluster_page, &block), client, out);
    nk_shared_bytes_release(block);
}

void gossip_targets_json(struct gossip *gossip, const struct nk_http_client *client,
                         struct nk_buf *out)
{
    nk_shared_bytes_copy(&gossip->targets_page, out);
    nk_cluster_json_set_host(out, client->host_header);
}

const struct nk_role_ops gossip_role_ops = {
    .name = "gossip",
    .init = gossip_init,
    .receive = gossip_receive,
    .tick = gossip_tick,
    .stop = gossip_stop,
    .stopped = gossip_stopped,
    .deinit = gossip_deinit,
    .fault = gossip_fault,
};
