/* Every Raft event goes through replica_step, which processes the resulting raft_ready. A write
 * arrives here from propose.c and is passed on to store/group_commit.c and api/peer_messages.c (see
 * services/shardhost/README.md for the complete write path). It goes through these steps:
 *
 *   1. The proposal appends an entry, which is staged in the shared log. The replica is queued for
 *      peer_messages.c, which sends the appends at the end of the tick.
 *   2. replica_persisted reports that the group commit has made the entry durable.
 *   3. The followers' responses arrive. Once the entry is durable on a majority, Raft commits it
 *      and replica_update_status queues the replica for apply.c.
 *
 * Follow-up work is always queued (work_queues.h) and never started from within a step, because the
 * next step invalidates the raft_ready. */

#include "services/shardhost/replica/replica_internal.h"

#include "common/base/assert.h"
#include "services/shardhost/replica/copy_space.h"

static void stage_records(struct replica *replica, const struct raft_ready *ready);
static void queue_pending_appends(struct replica *replica, const struct raft_ready *ready);
static void update_log_clock(struct replica *replica, const struct raft_event *event,
                             const struct raft_ready *ready, uint64_t now_us);
static struct peers_time log_time_for_message(const struct replica *replica,
                                              enum raft_message_type type, uint64_t now_us);

enum nk_err replica_step(struct replica *replica, const struct raft_event *event,
                         raft_index *out_proposed)
{
    struct host *host = replica->host;
    NK_ASSERT(replica_is_participating(replica));
    uint64_t now_us = host_now_us(host);
    struct raft_ready ready;
    enum nk_err err = raft_step(replica->raft, event, now_us / NK_US_PER_MS, &ready);
    if (out_proposed != NULL) {
        *out_proposed = ready.proposed_first;
    }
    update_log_clock(replica, event, &ready, now_us);
    for (size_t i = 0; i < ready.message_count; i++) {
        struct raft_message message = ready.messages[i];
        copy_space_announce(replica, &message);
        if ((message.snapshot != NULL || message.members != NULL) && replica->kv != NULL) {
            /* The recipient may have to set its data aside (set_aside.h). */
            message.divergence_index = replica_logged_divergence(replica).command_index;
        }
        peers_send(host->peers, replica->shard_id, &message,
                   log_time_for_message(replica, message.type, now_us));
        if (message.type == RAFT_MESSAGE_RESIGN && message.successor == message.to) {
            host->hooks->leadership_transferred(replica, message.to_store);
        }
    }

    /* Another replica is elected if the successor fails to campaign in time. */
    for (size_t i = 0; i < ready.message_count; i++) {
        const struct raft_message *message = &ready.messages[i];
        if (message->type == RAFT_MESSAGE_RESIGN && message->successor != 0 &&
            message->successor != message->to) {
            host->hooks->leadership_transferred(replica, message->to_store);
        }
    }
    if (ready.persist_id != 0) {
        stage_records(replica, &ready);
    }
    uint64_t tick_ms = ready.next_tick_ms;
    work_queues_set_timer(replica, tick_ms == UINT64_MAX ? UINT64_MAX : tick_ms * NK_US_PER_MS);
    queue_pending_appends(replica, &ready);
    work_queue_set(replica, WORK_CATCHUP, ready.catchup_needed);
    replica->last_step.snapshot_wanted = ready.snapshot_wanted;
    replica->last_step.offered_snapshot = ready.snapshot;
    if (ready.snapshot_wanted || ready.snapshot != NULL) {
        work_queue_add(replica, WORK_SNAPSHOT);
    }
    replica_confirm_reads(replica);
    replica_update_status(replica);
    work_queues_request_housekeeping(host);
    return err;
}

void replica_step_with_budget(struct replica *replica, size_t unapplied_bytes,
                              size_t retained_bytes, const struct raft_event *event)
{
    raft_set_budget(replica->raft, unapplied_bytes, retained_bytes);
    (void)replica_step(replica, event, NULL);
    raft_set_budget(replica->raft, REPLICA_ENTRY_BYTES_MAX, SIZE_MAX);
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
    group_commit_add(replica->host->group_commit, replica->shard_id, ready->persist_id);
}

void replica_stage_hard_state(const struct replica *replica)
{
    struct raftlog_record state = {0};
    state.kind = RAFTLOG_STATE;
    state.shard = replica->shard_id;
    state.term = replica->log.term_staged;

    /* A STATE record stores the vote in its `index` field. */
    state.index = replica->log.vote_staged;
    raftlog_stage(replica->host->log, &state);
}

static void queue_pending_appends(struct replica *replica, const struct raft_ready *ready)
{
    bool urgent = false;
    for (size_t i = 0; i < ready->pending_append_count; i++) {
        urgent |= ready->pending_appends[i].now;
    }
    replica->last_step.pending_appends = ready->pending_appends;
    replica->last_step.pending_append_count = ready->pending_append_count;
    work_queue_remove(replica, WORK_SEND);
    work_queue_remove(replica, WORK_SEND_WITH_HEARTBEAT);
    if (ready->pending_append_count > 0) {
        work_queue_add(replica, urgent ? WORK_SEND : WORK_SEND_WITH_HEARTBEAT);
    }
}

/* ---- Events ---- */

void replica_persisted(struct replica *replica, uint64_t persist_id)
{
    struct raft_event event = {.type = RAFT_EVENT_PERSISTED};
    event.u.persist_id = persist_id;
    if (replica_is_participating(replica)) {
        (void)replica_step(replica, &event, NULL);
    }
}

bool replica_may_tick(const struct replica *replica)
{
    const struct host *host = replica->host;
    return replica->may_lead ||
           (!host->stopping && !disk_log_is_slow(&host->disk, host_now_us(host)));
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

enum nk_err replica_transfer_leadership(struct replica *replica, raft_id successor)
{
    struct raft_event event = {.type = RAFT_EVENT_TRANSFER_LEADERSHIP, .u.successor = successor};
    return replica_is_participating(replica) ? replica_step(replica, &event, NULL) : NK_NOT_LEADER;
}

void replica_campaign(struct replica *replica)
{
    struct raft_event event = {.type = RAFT_EVENT_CAMPAIGN};
    (void)replica_step(replica, &event, NULL);
}

/* ---- Log time ---- */

/* Passes the log changes of one Raft step to the log clock, and starts the clock if the replica has
 * become the leader. */
static void update_log_clock(struct replica *replica, const struct raft_event *event,
                             const struct raft_ready *ready, uint64_t now_us)
{
    bool installed = event->type == RAFT_EVENT_SNAPSHOT_INSTALLED;
    log_clock_append(&replica->clock, ready->entries, ready->entry_count);
    if (!installed &&
        (ready->entry_count == 0 || (replica->is_leader && ready->term == replica->term))) {
        return;
    }
    struct raft_status status;
    raft_get_status_without_lease(replica->raft, &status);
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

/* Returns the log time to include in an outgoing message. An append carries the leader's log time,
 * and every other message carries the result of log_clock_report. */
static struct peers_time log_time_for_message(const struct replica *replica,
                                              enum raft_message_type type, uint64_t now_us)
{
    struct log_time time = type == RAFT_MESSAGE_APPEND ? log_clock_synced(&replica->clock, now_us)
                                                       : log_clock_report(&replica->clock, now_us);
    return (struct peers_time){time.log_ms, time.term};
}
