/* Write path (see /README.md): write.c -> this file -> group_commit.c.
 *
 *   1. Propose: replica_propose appends the command to the Raft group.
 *   2. Stage: Raft requests that the entry be persisted, and it is staged in the shared log.
 *   3. Sync: group_commit.c writes and syncs the entries of all shards together.
 *   4. Commit: replica_persisted reports that the entry is durable. Raft commits it once it is
 *      durable on a majority (peer_messages.c).
 *   5. Apply: apply.c applies the entry to the state machine and responds to the client.
 *
 * Every Raft event goes through replica_step, which processes the resulting raft_ready. Follow-up
 * work is queued in the host's lists and never started from within a step, because the next step
 * invalidates the raft_ready. */

#include "services/shardhost/replica/replica.h"

#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/injected_bug.h"
#include "common/placement/placement.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "services/shardhost/membership/fencing.h"
#include "services/shardhost/membership/membership.h"
#include "services/shardhost/replica/leader_events.h"
#include "services/shardhost/membership/peer_addresses.h"
#include "services/shardhost/replica/apply.h"

static enum nk_err propose_command(struct replica *replica, enum kv_op op,
                                   const struct kv_stamp *stamp, struct nk_bytes request,
                                   raft_index *out_index);
static void update_clock(struct replica *replica, const struct raft_event *event,
                         const struct raft_ready *ready);
static struct peers_time time_to_send(const struct replica *replica, enum raft_message_type type);
static void stage_records(struct replica *replica, const struct raft_ready *ready);
static void queue_due_appends(struct replica *replica, const struct raft_ready *ready);
static void request_heartbeats(struct replica *replica);
static void confirm_read_points(struct replica *replica);
static void end_wait_for_read_point(struct replica *replica, struct pending *get, enum nk_err err);
static void await_applied(struct pending *pending, raft_index index);
static void update_status(struct replica *replica);
static void change_leader(struct replica *replica, bool leads, raft_term term);
static void reject_waiting_gets(struct replica *replica);

void replica_directory(uint32_t shard, char *out, size_t size)
{
    (void)snprintf(out, size, "lsm/shard-%u", shard);
}

void replica_stage_hard_state(const struct replica *replica)
{
    struct raftlog_record state = {0};
    state.kind = RAFTLOG_STATE;
    state.shard = replica->shard_id;
    state.term = replica->log.term_staged;
    state.index = replica->log.vote_staged;
    raftlog_stage(replica->host->log, &state);
}

enum nk_err replica_propose(const struct request *write, enum kv_op op,
                            const struct kv_stamp *stamp)
{
    struct host *host = write->replica->host;
    raft_index index;
    enum nk_err err = propose_command(write->replica, op, stamp, write->bytes, &index);
    if (err == NK_OK) {
        /* The entry cannot have been applied yet, because it must first go through a group
         * commit. */
        struct request proposed = *write;

        /* Raft has its own copy of the payload. */
        proposed.bytes = nk_bytes_of(NULL, 0);
        await_applied(pending_new(&host->pending, &proposed), index);
    }
    return err;
}

enum nk_err replica_propose_internal(struct replica *replica, enum kv_op op,
                                     struct nk_bytes request, raft_index *out_index)
{
    struct kv_stamp stamp = replica_stamp(replica);
    return propose_command(replica, op, &stamp, request, out_index);
}

static enum nk_err propose_command(struct replica *replica, enum kv_op op,
                                   const struct kv_stamp *stamp, struct nk_bytes request,
                                   raft_index *out_index)
{
    struct host *host = replica->host;
    nk_buf_clear(&host->scratch);
    kv_command_encode(op, stamp, request, &host->scratch);
    struct nk_bytes payload = nk_buf_bytes(&host->scratch);
    struct raft_event event = {.type = RAFT_EVENT_PROPOSE};
    event.u.propose.payloads = &payload;
    event.u.propose.count = 1;
    enum nk_err err = replica_step(replica, &event, out_index);
    if (err != NK_OK) {
        return err;
    }
    if (replica->log.proposed_at_us == 0) {
        replica->log.proposed_at_us = host_now_us(host);
    }
    return NK_OK;
}

void replica_persisted(struct replica *replica, uint64_t persist_id)
{
    struct raft_event event = {.type = RAFT_EVENT_PERSISTED};
    event.u.persist_id = persist_id;
    if (replica_is_participating(replica)) {
        (void)replica_step(replica, &event, NULL);
    }
}

void replica_tick(struct replica *replica)
{
    struct raft_event event = {.type = RAFT_EVENT_TICK};
    if (replica_is_participating(replica)) {
        (void)replica_step(replica, &event, NULL);
    }
}

enum nk_err replica_configure(struct replica *replica, const struct raft_configuration *wanted)
{
    struct raft_event event = {.type = RAFT_EVENT_CONFIGURE, .u.configuration = wanted};
    return replica_is_participating(replica) ? replica_step(replica, &event, NULL) : NK_NOT_LEADER;
}

enum nk_err replica_transfer(struct replica *replica, raft_id successor)
{
    struct raft_event event = {.type = RAFT_EVENT_TRANSFER, .u.successor = successor};
    return replica_is_participating(replica) ? replica_step(replica, &event, NULL) : NK_NOT_LEADER;
}

void replica_campaign(struct replica *replica)
{
    struct raft_event event = {.type = RAFT_EVENT_CAMPAIGN};
    (void)replica_step(replica, &event, NULL);
}

enum nk_err replica_step(struct replica *replica, const struct raft_event *event,
                         raft_index *out_proposed)
{
    struct host *host = replica->host;
    NK_ASSERT(replica_is_participating(replica));
    struct raft_ready ready;
    enum nk_err err = raft_step(replica->raft, event, host_now_us(host) / NK_US_PER_MS, &ready);
    if (out_proposed != NULL) {
        *out_proposed = ready.proposed_first;
    }
    update_clock(replica, event, &ready);
    for (size_t i = 0; i < ready.message_count; i++) {
        peers_send(host->peers, replica->shard_id, &ready.messages[i],
                   time_to_send(replica, ready.messages[i].type));
    }
    if (ready.persist_id != 0) {
        stage_records(replica, &ready);
    }
    uint64_t tick_ms = ready.next_tick_ms;
    work_queues_set_timer(replica, tick_ms == UINT64_MAX ? UINT64_MAX : tick_ms * NK_US_PER_MS);
    queue_due_appends(replica, &ready);
    work_queue_set(replica, WORK_CATCHUP, ready.catchup_needed);
    replica->last_step.snapshot_wanted = ready.checkpoint_wanted;
    replica->last_step.offered_snapshot = ready.snapshot;
    if (ready.checkpoint_wanted || ready.snapshot != NULL) {
        work_queue_add(replica, WORK_SNAPSHOT);
    }
    confirm_read_points(replica);
    update_status(replica);
    work_queues_request_housekeeping(host);
    return err;
}

static void stage_records(struct replica *replica, const struct raft_ready *ready)
{
    struct raftlog *log = replica->host->log;
    if (ready->term != replica->log.term_staged || ready->voted_for != replica->log.vote_staged) {
        replica->log.term_staged = ready->term;
        replica->log.vote_staged = ready->voted_for;
        replica_stage_hard_state(replica);
    }
    for (size_t i = 0; i < ready->entry_count; i++) {
        struct raftlog_record record = {0};
        record.kind = RAFTLOG_ENTRY;
        record.shard = replica->shard_id;
        record.term = ready->entries[i].term;
        record.index = ready->entries[i].index;
        record.entry_kind = (uint8_t)ready->entries[i].kind;
        record.payload = ready->entries[i].payload;
        raftlog_stage(log, &record);
    }
    group_commit_add(replica->host->commit, replica->shard_id, ready->persist_id);
}

static void queue_due_appends(struct replica *replica, const struct raft_ready *ready)
{
    bool urgent = false;
    for (size_t i = 0; i < ready->due_count; i++) {
        urgent |= ready->due[i].now;
    }
    replica->last_step.due = ready->due;
    replica->last_step.due_count = ready->due_count;
    work_queue_remove(replica, WORK_SEND);
    work_queue_remove(replica, WORK_SEND_WITH_HEARTBEAT);
    if (ready->due_count > 0) {
        work_queue_add(replica, urgent ? WORK_SEND : WORK_SEND_WITH_HEARTBEAT);
    }
}

void replica_resume_read(struct replica *replica, struct pending *get)
{
    get->request.read_index_applied = true;
    work_queues_add_resumable(replica->host, get);
}

/* ---- Waiting reads ---- */

enum nk_err replica_await_read_index(const struct request *get)
{
    struct replica *replica = get->replica;
    struct host *host = replica->host;
    struct raft_read read;
    enum nk_err err = raft_read_begin(replica->raft, &read);
    if (err != NK_OK) {
        return err;
    }
    struct pending *pending = pending_new(&host->pending, get);
    pending->read = read;
    pending->read_started_us = host_now_us(host);
    pending_wait(&host->pending, &replica->requests.awaiting_read_index, pending);
    confirm_read_points(replica);
    if (!nk_list_empty(&replica->requests.awaiting_read_index)) {
        request_heartbeats(replica);
    }
    return NK_OK;
}

/* Requests heartbeats to all members. A read index is confirmed when a quorum has responded to a
 * heartbeat that was sent after the read arrived. */
static void request_heartbeats(struct replica *replica)
{
    struct host *host = replica->host;
    const struct raft_configuration *configuration = raft_current_configuration(replica->raft);
    for (size_t i = 0; i < configuration->count; i++) {
        peers_request_heartbeat(host->peers, configuration->members[i].store);
    }
    work_queue_add(replica, WORK_CONFIRM);
}

void replica_await_applied(const struct request *get, raft_index index)
{
    await_applied(pending_new(&get->replica->host->pending, get), index);
}

/* Resumes the gets whose read indexes have been confirmed, in arrival order. */
static void confirm_read_points(struct replica *replica)
{
    struct pending *pending;
    while ((pending = pending_first(&replica->requests.awaiting_read_index)) != NULL) {
        enum nk_err err = raft_read_check(replica->raft, &pending->read);
        if (err == NK_WOULD_BLOCK) {
            return;
        }
        end_wait_for_read_point(replica, pending, err);
    }
}

static void end_wait_for_read_point(struct replica *replica, struct pending *get, enum nk_err err)
{
    struct host *host = replica->host;
    if (err != NK_OK) {
        replies_not_leader(host->replies, get->request.caller, replica_leader_node(replica));
        pending_free(&host->pending, &get);
        return;
    }
    nk_histogram_observe(&host->metrics.read_index, host_now_us(host) - get->read_started_us);
    struct lsm_sequence applied;
    struct nk_bytes state;
    lsm_applied(replica->db, &applied, &state);
    if (applied.index >= get->read.index) {
        replica_resume_read(replica, get);
    } else {
        pending_resume(get);
        await_applied(get, get->read.index);
    }
}

/* Proposes a CLOCK command, unless one is already in progress. */
static enum nk_err propose_clock(struct replica *replica, const char **out_message)
{
    /* The group commit's size limit is ignored, because a CLOCK is small and each shard has at most
     * one pending. */
    enum nk_err err = group_commit_check_writable(replica->host->commit, out_message);
    if (err == NK_OK && replica->log.clock_index == 0) {
        struct kv_stamp stamp = replica_stamp(replica);
        err = propose_command(replica, KV_OP_CLOCK, &stamp, nk_bytes_of(NULL, 0),
                              &replica->log.clock_index);
        *out_message =
            err == NK_BUSY ? "OVERLOADED: too many writes wait in this shard" : "NOT_LEADER";
    }
    return err;
}

enum nk_err replica_await_clock(const struct request *get, const char **out_message)
{
    struct replica *replica = get->replica;
    struct host *host = replica->host;
    enum nk_err err = propose_clock(replica, out_message);
    if (err == NK_OK) {
        await_applied(pending_new(&host->pending, get), replica->log.clock_index);
    }
    return err;
}

/* Inserts the request into replica->requests.awaiting_apply, after which it cannot be canceled. */
static void await_applied(struct pending *pending, raft_index index)
{
    struct replica *replica = pending->request.replica;
    NK_ASSERT(index > 0);
    pending->index = index;
    pending->term = replica->term;
    struct nk_list *after = replica->requests.awaiting_apply.prev;
    while (after != &replica->requests.awaiting_apply &&
           NK_CONTAINER_OF(after, struct pending, link)->index > index) {
        after = after->prev;
    }
    pending_move(pending, after->next);
}

/* ---- Log time ---- */

uint64_t replica_time_ms(const struct replica *replica)
{
    return log_clock_now_ms(&replica->clock, host_now_us(replica->host));
}

/* Reports the changes of the log in one step to the clock, and starts the clock of a new leader. */
static void update_clock(struct replica *replica, const struct raft_event *event,
                         const struct raft_ready *ready)
{
    bool installed = event->type == RAFT_EVENT_SNAPSHOT_INSTALLED;
    log_clock_append(&replica->clock, ready->entries, ready->entry_count);
    if (!installed &&
        (ready->entry_count == 0 || (replica->leads && ready->term == replica->term))) {
        return;
    }
    uint64_t now_us = host_now_us(replica->host);
    struct raft_status status;
    raft_get_status(replica->raft, now_us / NK_US_PER_MS, &status);
    if (installed && replica->kv != NULL) {
        log_clock_set_applied(&replica->clock, kv_time(replica->kv));
    }
    if (installed && status.last == event->u.snapshot->index) {
        log_clock_replace_log(&replica->clock, status.last, event->u.snapshot->term);
    }
    if (status.role == RAFT_ROLE_LEADER) {
        log_clock_lead(&replica->clock, raft_current_configuration(replica->raft),
                       replica->replica_id, nk_wall_ms(&replica->host->env->clock), now_us);
    }
}

/* An append carries the leader's clock, and every other message carries the replica's report. */
static struct peers_time time_to_send(const struct replica *replica, enum raft_message_type type)
{
    uint64_t now_us = host_now_us(replica->host);
    struct log_time synced = log_clock_synced(&replica->clock, now_us);
    struct log_time time =
        type == RAFT_MESSAGE_APPEND ? synced : log_clock_report(&replica->clock, now_us);
    return (struct peers_time){time.log_ms, time.term, time.log_ms == synced.log_ms};
}

bool replica_is_sole_voter(const struct replica *replica)
{
    const struct raft_configuration *members = raft_current_configuration(replica->raft);
    bool is_self[RAFT_MEMBERS_MAX];
    for (size_t i = 0; i < members->count; i++) {
        is_self[i] = members->members[i].id == replica->replica_id;
    }
    return members->count > 0 && raft_has_quorum(members, is_self);
}

static bool needs_clock(const struct replica *replica, uint64_t now_us, uint64_t wall_ms)
{
    return log_clock_needs_stamp(&replica->clock, kv_expire_max_ms(replica->kv),
                                 replica_is_sole_voter(replica), wall_ms, now_us) ||
           lsm_reclaim_time_ms(replica->db) <= log_clock_now_ms(&replica->clock, now_us);
}

void replica_maintain_log_time(struct replica *replica, uint64_t now_us, uint64_t wall_ms)
{
    const char *message;
    if (replica->state == REPLICA_RUNNING && replica->leads &&
        needs_clock(replica, now_us, wall_ms)) {
        /* If the proposal is rejected, the next call retries. */
        (void)propose_clock(replica, &message);
    }
}

struct kv_stamp replica_stamp(const struct replica *replica)
{
    const struct host *host = replica->host;
    uint64_t wall_ms = nk_wall_ms(&host->env->clock);
    uint64_t log_ms = replica_time_ms(replica);
    if (NK_BUG_INJECTED(log_time_by_wall_clock)) {
        log_ms = nk_max_u64(wall_ms, kv_time(replica->kv).log_ms);
    }
    struct nk_cluster_settings settings = membership_settings(host);
    return (struct kv_stamp){
        .time = {log_ms, wall_ms},
        .session_ttl_ms = settings.idempotency_ttl_ms,
        .session_count_max = (uint32_t)settings.idempotency_max_per_shard,
    };
}

/* ---- Processing the result of a step ---- */

/* Updates the host-wide totals of unapplied and cached entries with this replica's current
 * sizes. */
static void charge_entries(struct replica *replica, size_t unapplied_bytes, size_t retained_bytes)
{
    struct host *host = replica->host;
    NK_ASSERT(host->totals.entry_bytes >= replica->log.entry_bytes);
    NK_ASSERT(host->totals.retained_bytes >= replica->log.retained_bytes);
    host->totals.entry_bytes =
        host->totals.entry_bytes - replica->log.entry_bytes + unapplied_bytes;
    replica->log.entry_bytes = unapplied_bytes;
    host->totals.retained_bytes =
        host->totals.retained_bytes - replica->log.retained_bytes + retained_bytes;
    replica->log.retained_bytes = retained_bytes;
}

const char *replica_restore_error(const struct replica *replica)
{
    const struct host *host = replica->host;
    struct kv_restore restore = kv_restore(replica->kv);
    if (restore.phase != KV_PHASE_OPEN) {
        return SHARD_RESTORING_TEXT;
    }
    bool awaits = host->config->backup.await_restore && !restore.restored &&
                  replica->shard_id < host->total_shards;
    return awaits ? "RESTORING: backup.await_restore is set, and no backup was restored yet" : NULL;
}

bool replica_is_written(const struct replica *replica)
{
    return replica->kv == NULL || kv_is_written(replica->kv) ||
           lsm_durable(replica->db).index > 0 || lsm_flush_pending(replica->db);
}

struct lsm_checkpoint *replica_begin_checkpoint(struct replica *replica)
{
    return lsm_has_unflushed_records(replica->db) ? lsm_checkpoint_begin(replica->db)
                                                  : lsm_checkpoint_begin_latest(replica->db);
}

bool replica_has_peers(const struct replica *replica)
{
    return replica->state == REPLICA_RUNNING &&
           raft_current_configuration(replica->raft)->count > 1;
}

bool replica_is_participating(const struct replica *replica)
{
    return replica->state == REPLICA_RUNNING || replica->state == REPLICA_REPAIRING;
}

const char *replica_leader_node(const struct replica *replica)
{
    const struct host *host = replica->host;
    if (replica->leads) {
        return host->config->node_id;
    }
    if (replica->leader_store == host->identity.store) {
        /* The local replica is corrupt and is about to transfer leadership. */
        return "";
    }
    return nk_cluster_node_of(nk_member_cluster(host->member), replica->leader_store);
}

/* Rejects the deferred writes with NK_NOT_LEADER, which is safe because they were never
 * proposed. */
static void reject_deferred_writes(struct replica *replica)
{
    struct host *host = replica->host;
    struct pending *pending;
    while ((pending = pending_first(&replica->requests.deferred)) != NULL) {
        replies_not_leader(host->replies, pending->request.caller, replica_leader_node(replica));
        pending_free(&host->pending, &pending);
    }
}

bool replica_member_is_lost(const struct replica *replica, const struct raft_member *member)
{
    const struct host *host = replica->host;
    if (NK_BUG_INJECTED(unknown_store_is_lost) && member->store != host->identity.store &&
        !peers_is_reachable(host->peers, member->store) &&
        nk_cluster_node_of(nk_member_cluster(host->member), member->store)[0] == '\0') {
        return true;
    }
    return raft_is_replica_missing(replica->raft, member->id) ||
           membership_store_state(host, member->store) == NK_STORE_REPLACED ||
           peer_addresses_is_removed(host, member->store);
}

uint32_t replica_replication_factor(const struct replica *replica)
{
    const struct host *host = replica->host;
    if (replica->shard_id == host->total_shards) {
        return PLACEMENT_SYSTEM_REPLICAS;
    }
    uint32_t factor = (uint32_t)membership_settings(host).replication_factor;
    if (membership_registry(host) != NULL) {
        return factor;
    }

    /* Without a registry, the configured value is only a guess, so it must not shrink the group. */
    const struct raft_configuration *members = raft_current_configuration(replica->raft);
    uint32_t voters = 0;
    for (size_t i = 0; i < members->count; i++) {
        voters += members->members[i].after == RAFT_VOTER;
    }
    return (uint32_t)nk_max_u64(factor, voters == 1 && members->count > 1 ? 2 : voters);
}

/* Returns a mask in which bit i is set if member i is lost. */
static uint32_t lost_members(const struct replica *replica)
{
    const struct raft_configuration *members = raft_current_configuration(replica->raft);
    uint32_t lost = 0;
    for (size_t i = 0; i < members->count; i++) {
        lost |= (uint32_t)replica_member_is_lost(replica, &members->members[i]) << i;
    }
    return lost;
}

static const struct raft_configuration *members_of(const struct replica *replica)
{
    return replica->raft != NULL ? raft_current_configuration(replica->raft) : NULL;
}

void replica_describe(const struct replica *replica, struct nk_cluster_shard *out_info)
{
    const struct host *host = replica->host;
    const struct raft_configuration *members = members_of(replica);
    uint32_t lost = members != NULL ? lost_members(replica) : 0;
    *out_info = (struct nk_cluster_shard){.shard = replica->shard_id, .term = replica->term};
    out_info->written = replica_is_written(replica);
    for (size_t i = 0; members != NULL && i < members->count; i++) {
        const char *node = peer_addresses_resolve_node(host, members->members[i].store);

        /* A node can have two members while a lost replica is being replaced, but is listed
         * once. */
        size_t at = 0;
        while (at < out_info->replica_count && strcmp(out_info->replica_nodes[at], node) != 0) {
            at++;
        }
        if (node[0] != '\0' && at < NK_CLUSTER_REPLICAS_MAX) {
            out_info->lost |= (lost >> i & 1) << at;
            out_info->copying |= (replica->reported.copying >> i & 1) << at;
            (void)snprintf(out_info->replica_nodes[at], sizeof out_info->replica_nodes[0], "%s",
                           node);
            out_info->replica_count = nk_max_size(out_info->replica_count, at + 1);
        }
    }

    /* The replica was quarantined at startup. List this node, so that gateways can find the
     * shard. */
    if (members == NULL) {
        (void)snprintf(out_info->replica_nodes[0], sizeof out_info->replica_nodes[0], "%s",
                       host->config->node_id);
        out_info->replica_count = 1;
    }
    if (replica->leads) {
        (void)snprintf(out_info->leader_node, sizeof out_info->leader_node, "%s",
                       host->config->node_id);
    }
}

/* Returns how many members have a known node ID. A new store can become a leader before it has
 * received the registry, and its report then lacks the members that gossip does not list. */
static size_t count_named_members(const struct replica *replica)
{
    const struct raft_configuration *members = members_of(replica);
    size_t count = 0;
    for (size_t i = 0; members != NULL && i < members->count; i++) {
        count += peer_addresses_resolve_node(replica->host, members->members[i].store)[0] != '\0';
    }
    return count;
}

/* Reports the replica's leadership to the gateways and to gossip, and the group's members to
 * gossip. */
static void report_leader(struct replica *replica)
{
    replies_announce_leader(replica->host->replies, replica->shard_id,
                            replica->leads ? replica->term : 0);
    leader_events_record(replica->host->leader_events, replica->shard_id, replica->leads);
    const struct raft_configuration *members = members_of(replica);
    struct nk_cluster_shard info;
    replica->reported.member_count = members != NULL ? members->count : 0;
    replica->reported.named_member_count = count_named_members(replica);
    replica->reported.lost = members != NULL ? lost_members(replica) : 0;
    replica_describe(replica, &info);
    replica->reported.written = info.written;
    nk_member_report_shard(replica->host->member, &info);
}

void replica_report_repair(struct replica *replica, uint32_t copying)
{
    uint32_t lost = lost_members(replica);
    if (replica->leads && (lost != replica->reported.lost || copying != replica->reported.copying ||
                           count_named_members(replica) != replica->reported.named_member_count)) {
        replica->reported.copying = copying;
        report_leader(replica);
    }
}

static void open_metrics(struct replica *replica)
{
    struct host *host = replica->host;
    if (replica->metrics == NULL) {
        metrics_shard_open(host->context, &host->metrics, replica->shard_id, &replica->metrics);
    }
}

/* Publishes the Raft status to gossip and the metrics after a step, and resumes the requests that
 * were waiting for an election. */
static void update_status(struct replica *replica)
{
    struct host *host = replica->host;
    struct raft_status status;
    raft_get_status(replica->raft, host_now_us(host) / NK_US_PER_MS, &status);
    charge_entries(replica, status.unapplied_bytes, status.retained_bytes);
    const struct raft_entry *entry;
    work_queue_set(replica, WORK_APPLY,
                   !replica->apply.paused && !replica->installer.installing &&
                       raft_committed(replica->raft, 1, &entry) > 0);
    bool leads = status.role == RAFT_ROLE_LEADER && replica->state == REPLICA_RUNNING &&
                 !fencing_is_fenced(host);

    /* A corrupt leader needs heartbeat responses to find a successor that supports it. */
    bool awaits_successor = replica->state == REPLICA_REPAIRING;
    work_queue_set(replica, WORK_CONFIRM,
                   status.role == RAFT_ROLE_LEADER &&
                       (!status.established || awaits_successor ||
                        (!nk_list_empty(&replica->requests.awaiting_read_index) &&
                         !NK_BUG_INJECTED(waiting_reads_forgotten))));
    replica->transferring = status.transferring;
    replica->leader_store = status.leader_store;
    replica->may_lead = leads || raft_current_configuration(replica->raft)->count == 1 ||
                        (status.role != RAFT_ROLE_FOLLOWER && status.last == 0);
    if (replica_is_written(replica)) {
        open_metrics(replica);
    }
    if (replica->metrics != NULL && status.leader != 0 &&
        status.term != replica->reported.leader_term) {
        replica->reported.leader_term = status.term;
        metrics_shard_elected(replica->metrics);
    }
    if (leads != replica->leads || status.term != replica->term) {
        change_leader(replica, leads, status.term);
    } else if (leads && (raft_current_configuration(replica->raft)->count !=
                             replica->reported.member_count ||
                         replica_is_written(replica) != replica->reported.written)) {
        report_leader(replica);
    }
    if (replica->state == REPLICA_REPAIRING) {
        return;
    }
    if (replica->metrics != NULL) {
        metrics_shard_raft(replica->metrics, &status);
    }
    if (leads || !replica->may_lead) {
        replica_resume_waiting(replica);
    }
}

static void set_leads(struct replica *replica, bool leads)
{
    struct host *host = replica->host;
    if (replica->shard_id < host->total_shards) {
        host->totals.leader_count = host->totals.leader_count - replica->leads + leads;
    }
    replica->leads = leads;
}

static void change_leader(struct replica *replica, bool leads, raft_term term)
{
    struct host *host = replica->host;
    bool led = replica->leads;
    set_leads(replica, leads);
    bool new_term = term != replica->term;
    replica->term = term;

    /* replica_repair.c recomputes this in its next review. */
    replica->reported.copying = 0;
    replica->log.proposed_at_us = 0;
    host->hooks->leadership_changed(replica, new_term);
    if (leads) {
        nk_counter_add(&host->metrics.elections, 1);
    }
    if (leads || led) {
        report_leader(replica);
    }
    if (led) {
        reject_waiting_gets(replica);
        reject_deferred_writes(replica);
    }
}

/* Rejects the waiting gets, because the next leader may truncate the entries that they are waiting
 * for. */
static void reject_waiting_gets(struct replica *replica)
{
    struct host *host = replica->host;
    if (NK_BUG_INJECTED(truncated_clock_awaited)) {
        return;
    }
    replica->log.clock_index = 0;
    for (struct nk_list *link = replica->requests.awaiting_apply.next;
         link != &replica->requests.awaiting_apply;) {
        struct pending *pending = NK_CONTAINER_OF(link, struct pending, link);
        link = link->next;
        if (!request_is_write(&pending->request)) {
            replies_not_leader(host->replies, pending->request.caller,
                               replica_leader_node(replica));
            pending_free(&host->pending, &pending);
        }
    }
}

void replica_resume_waiting(struct replica *replica)
{
    while (!nk_list_empty(&replica->requests.awaiting_leader)) {
        work_queues_add_resumable(replica->host, pending_first(&replica->requests.awaiting_leader));
    }
}

static void set_quarantined_count(struct host *host, size_t count)
{
    host->totals.quarantined_count = count;
    nk_gauge_set(&host->metrics.quarantined_shards, (int64_t)count);
}

/* ---- Snapshot installation ---- */

enum nk_err replica_reopen(struct replica *replica, raft_index index)
{
    struct host *host = replica->host;
    struct kv_options options = {.shard = replica->shard_id, .arena = &host->commands};
    struct kv *kv;
    enum nk_err err = kv_open(replica->db, &options, &kv);
    if (err != NK_OK) {
        replica_quarantine(replica, err, "installing a checkpoint", lsm_last_fault(replica->db));
        return err;
    }
    kv_close(&replica->kv);
    replica->kv = kv;
    if (replica->state == REPLICA_REPAIRING) {
        replica->state = REPLICA_RUNNING;
        if (!NK_BUG_INJECTED(repaired_stays_paused)) {
            /* Applying is still paused if a prefetch detected the corruption. */
            apply_unpause(replica);
        }
        set_quarantined_count(host, host->totals.quarantined_count - 1);
        nk_log_info(&host->env->log, "shardhost.shard",
                    "the shard is whole again: its data came from another replica",
                    NK_LOG_NUMBER("shard", replica->shard_id));
    }
    replica_fail_skipped(replica, index);
    return NK_OK;
}

void replica_fail_skipped(struct replica *replica, raft_index index)
{
    struct host *host = replica->host;
    enum nk_err outcome = NK_BUG_INJECTED(skipped_write_rejected) ? NK_NOT_LEADER : NK_TIMEOUT;
    struct pending *pending;
    while ((pending = pending_first(&replica->requests.awaiting_apply)) != NULL &&
           pending->index <= index) {
        replies_add(host->replies, pending->request.caller, outcome,
                    "COMMIT_TIMEOUT: the outcome is not known after a checkpoint", NULL);
        pending_free(&host->pending, &pending);
    }
}

/* ---- Quarantine ---- */

void replica_reject_request(const struct replica *replica, struct caller caller)
{
    struct replies *replies = replica->host->replies;
    if (replica->state == REPLICA_REPAIRING || replica->state == REPLICA_REMOVED) {
        replies_not_leader(replies, caller, replica_leader_node(replica));
    } else {
        replies_add(replies, caller, NK_QUARANTINED, SHARD_QUARANTINED_TEXT, NULL);
    }
}

/* Fails all requests in a list. A proposed write fails with an unknown outcome, because its entry
 * may still be applied by other replicas or after a repair. All other requests had no effect. */
static void fail_requests(struct replica *replica, struct nk_list *list)
{
    struct host *host = replica->host;
    struct pending *pending;
    while ((pending = pending_first(list)) != NULL) {
        struct caller caller = pending->request.caller;
        if (list == &replica->requests.awaiting_apply && request_is_write(&pending->request)) {
            replies_add(host->replies, caller, NK_TIMEOUT,
                        "COMMIT_TIMEOUT: the replica was quarantined or removed", NULL);
        } else {
            replica_reject_request(replica, caller);
        }
        pending_free(&host->pending, &pending);
    }
}

static void stop_serving(struct replica *replica)
{
    fail_requests(replica, &replica->requests.deferred);
    fail_requests(replica, &replica->requests.awaiting_leader);
    fail_requests(replica, &replica->requests.awaiting_read_index);
    fail_requests(replica, &replica->requests.awaiting_tables);
    fail_requests(replica, &replica->requests.awaiting_apply);
    replica->host->hooks->stopped_serving(replica);
    if (replica->db != NULL) {
        lsm_pause_work(replica->db);
    }
    work_queue_remove(replica, WORK_APPLY);
}

static void leave_group(struct replica *replica)
{
    work_queues_set_timer(replica, UINT64_MAX);
    work_queue_remove(replica, WORK_SEND);
    work_queue_remove(replica, WORK_SEND_WITH_HEARTBEAT);
    work_queue_remove(replica, WORK_CATCHUP);
    work_queue_remove(replica, WORK_CONFIRM);

    /* The entries stay in memory but no longer grow, so they must not count against other
     * shards. */
    charge_entries(replica, 0, 0);
}

void replica_quarantine(struct replica *replica, enum nk_err err, const char *while_doing,
                        const struct lsm_fault *fault)
{
    struct host *host = replica->host;
    if (replica->state != REPLICA_RUNNING) {
        return;
    }
    const struct raft_configuration *members = members_of(replica);
    bool alone =
        members == NULL || (members->count == 1 && members->members[0].id == replica->replica_id);
    replica->state = alone ? REPLICA_QUARANTINED : REPLICA_REPAIRING;
    if (err == NK_NOT_FOUND && !alone) {
        nk_log_warn(&host->env->log, "shardhost.shard",
                    "the replica has no tables, and gets them from the others",
                    NK_LOG_NUMBER("shard", replica->shard_id), NK_LOG_TEXT("file", fault->file));
    } else {
        nk_log_error(&host->env->log, "shardhost.shard",
                     "the shard is quarantined: its data cannot be trusted",
                     NK_LOG_NUMBER("shard", replica->shard_id),
                     NK_LOG_TEXT("error", nk_err_name(err)), NK_LOG_TEXT("while", while_doing),
                     NK_LOG_TEXT("file", fault->file), NK_LOG_NUMBER("offset", fault->offset),
                     NK_LOG_TEXT("what", fault->what != NULL ? fault->what : ""));
    }
    set_leads(replica, false);
    report_leader(replica);
    set_quarantined_count(host, host->totals.quarantined_count + 1);
    open_metrics(replica);
    metrics_shard_quarantined(replica->metrics);
    stop_serving(replica);
    if (replica->state == REPLICA_REPAIRING) {
        /* If this replica is the sole voter, the vote must be moved. */
        host->hooks->repair_needed(host);

        /* This also makes a leader transfer its leadership. */
        replica_request_repair(replica);
    } else {
        leave_group(replica);
    }
}

void replica_mark_removed(struct replica *replica)
{
    struct host *host = replica->host;
    NK_ASSERT(!replica->leads);
    if (replica->state != REPLICA_RUNNING) {
        set_quarantined_count(host, host->totals.quarantined_count - 1);
    }
    replica->state = REPLICA_REMOVED;
    stop_serving(replica);
    leave_group(replica);
}

void replica_request_repair(struct replica *replica)
{
    struct raft_event event = {.type = RAFT_EVENT_CORRUPTED};
    event.u.snapshot_min_index = replica->db != NULL ? lsm_durable(replica->db).index : 0;
    (void)replica_step(replica, &event, NULL);
}

void replica_expire(struct replica *replica, uint64_t now_us)
{
    struct nk_list *lists[] = {&replica->requests.deferred, &replica->requests.awaiting_leader,
                               &replica->requests.awaiting_apply,
                               &replica->requests.awaiting_read_index,
                               &replica->requests.awaiting_tables};
    for (size_t i = 0; i < NK_COUNT_OF(lists); i++) {
        pending_expire(&replica->host->pending, lists[i], now_us);
    }
}

void replica_record_commit(struct replica *replica, uint64_t now_us)
{
    if (replica->log.proposed_at_us != 0) {
        nk_histogram_observe(&replica->host->metrics.commit, now_us - replica->log.proposed_at_us);
        replica->log.proposed_at_us = 0;
    }
}

void replica_record_applied(struct replica *replica, raft_index index)
{
    if (index >= replica->log.clock_index &&
        (replica->leads || !NK_BUG_INJECTED(truncated_clock_awaited))) {
        replica->log.clock_index = 0;
    }
}

void replica_attach_tables(struct replica *replica, struct lsm_db *db)
{
    replica->db = db;
    lsm_set_user(db, replica);
}

void replica_pin_tables(struct replica *replica)
{
    replica->readers.count++;
}

void replica_unpin_tables(struct replica *replica)
{
    replica->readers.count--;
}

static void replica_init_requests(struct replica *replica)
{
    nk_list_init(&replica->requests.deferred);
    nk_list_init(&replica->requests.awaiting_leader);
    nk_list_init(&replica->requests.awaiting_apply);
    nk_list_init(&replica->requests.awaiting_read_index);
    nk_list_init(&replica->requests.awaiting_tables);
}

struct replica *replica_new(struct host *host, uint32_t shard)
{
    struct replica *replica = nk_alloc_zero(1, sizeof *replica);
    replica->host = host;
    replica->shard_id = shard;
    replica_init_requests(replica);
    work_queues_attach(replica);
    host->by_id[shard] = replica;
    nk_list_append(&host->shards, &replica->link);
    host->replica_count++;
    return replica;
}

void replica_free(struct replica *replica)
{
    struct host *host = replica->host;
    NK_ASSERT(replica->compaction.running_count == 0 && replica->readers.count == 0);
    replica_expire(replica, UINT64_MAX);
    work_queues_detach(replica);
    metrics_shard_close(&replica->metrics);
    raft_close(&replica->raft);
    log_clock_deinit(&replica->clock);
    replica_close_tables(replica);
    nk_list_remove(&replica->link);
    host->by_id[replica->shard_id] = NULL;
    host->replica_count--;
    nk_free(replica);
}

void replica_open_raft(struct replica *replica, raft_id replica_id,
                       const struct raft_restore *state)
{
    struct host *host = replica->host;
    const struct nk_config *config = host->config;
    replica->replica_id = replica_id;
    struct raft_options options = {
        .id = replica_id,
        .store = host->identity.store,
        .liveness = peers_liveness(host->peers),
        .shard = replica->shard_id,
        .seed = nk_prng_next(&host->prng),
        .heartbeat_ms = config->raft.heartbeat_ms,
        .election_timeout_min_ms = config->raft.election_timeout_min_ms,
        .election_timeout_max_ms = config->raft.election_timeout_max_ms,
        .entries_per_append_max = config->raft.max_entries_per_append,
        .unapplied_bytes_max = REPLICA_ENTRY_BYTES_MAX,
        /* peer_messages.c enforces a host-wide limit instead. */
        .retained_bytes_max = SIZE_MAX,
        .retained_entries_max = config->raft.snapshot_entry_count,
        .catchup_from_disk = config->raft.retained_log_bytes > 0,
    };
    raft_open(&options, state, host_now_us(host) / NK_US_PER_MS, &replica->raft);
    log_clock_init(&replica->clock,
                   replica->kv != NULL ? kv_time(replica->kv) : (struct kv_time){0}, state);
    replica->log.term_staged = state->term;
    replica->log.vote_staged = state->voted_for;
}

void replica_attach_state_machine(struct replica *replica, struct kv *kv)
{
    replica->kv = kv;
}

void replica_close_tables(struct replica *replica)
{
    kv_close(&replica->kv);
    lsm_close(&replica->db);
}

void replica_defer_write(const struct request *write, uint64_t reject_us)
{
    struct replica *replica = write->replica;
    struct pending_table *table = &replica->host->pending;
    struct nk_list *deferred = &replica->requests.deferred;
    struct pending *pending = pending_new(table, write);

    /* A write that returns from prefetching has already waited, so it goes to the front. */
    pending_wait(table, write->blocks_fetched ? deferred->next : deferred, pending);
    pending_set_reject_time(table, pending, reject_us);
    work_queue_add(replica, WORK_PROPOSE);
}

void replica_await_leader(const struct request *request)
{
    struct pending_table *table = &request->replica->host->pending;
    pending_wait(table, &request->replica->requests.awaiting_leader, pending_new(table, request));
}

struct pending *replica_await_tables(const struct request *request)
{
    struct pending_table *table = &request->replica->host->pending;
    struct pending *pending = pending_new(table, request);
    pending_wait(table, &request->replica->requests.awaiting_tables, pending);
    return pending;
}
