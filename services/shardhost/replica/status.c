/* Tracks the role, term and leader of a replica, and reacts when they change. */

#include "services/shardhost/replica/replica_internal.h"

#include "common/base/assert.h"
#include "services/shardhost/membership/fencing.h"

static void handle_leader_change(struct replica *replica, bool is_leader, raft_term term);

/* Returns the time since this host last received frames from a majority of the group. */
static uint64_t majority_silence_ms(const struct replica *replica)
{
    const struct raft_configuration *group = raft_current_configuration(replica->raft);
    uint64_t silences_ms[RAFT_MEMBERS_MAX];
    for (size_t i = 0; i < group->count; i++) {
        silences_ms[i] = peers_silence_ms(replica->host->peers, group->members[i].store);
    }
    uint64_t shortest_ms = UINT64_MAX;
    for (size_t i = 0; i < group->count; i++) {
        bool heard[RAFT_MEMBERS_MAX];
        for (size_t k = 0; k < group->count; k++) {
            heard[k] = silences_ms[k] <= silences_ms[i];
        }
        if (silences_ms[i] < shortest_ms && raft_has_quorum(group, heard)) {
            shortest_ms = silences_ms[i];
        }
    }
    return shortest_ms;
}

/* The time at which a replica notices the loss of its leader is not used, because the process may
 * have been paused for a long time. */
static void record_leader_contact(struct replica *replica)
{
    const struct host *host = replica->host;
    uint64_t wall_ms = nk_wall_ms(&host->env->clock);
    uint64_t silence_ms = replica->leader_store == host->identity.store
                              ? majority_silence_ms(replica)
                              : peers_silence_ms(host->peers, replica->leader_store);
    replica->leader_contact_ms = wall_ms - nk_min_u64(silence_ms, wall_ms);
}

void replica_update_status(struct replica *replica)
{
    struct host *host = replica->host;
    struct raft_status status;
    raft_get_status_without_lease(replica->raft, &status);
    if (status.role != RAFT_ROLE_LEADER || status.applied >= replica->log.rewrite_index) {
        replica->log.rewrite_bytes = 0;
    }
    replica_set_entry_bytes(replica, status.unapplied_bytes + replica->log.rewrite_bytes,
                            status.retained_bytes);
    const struct raft_entry *entry;
    work_queue_set(replica, WORK_APPLY,
                   !replica->apply.paused && !replica->installer.installing &&
                       raft_committed_entries(replica->raft, 1, &entry) > 0);
    bool is_leader = status.role == RAFT_ROLE_LEADER && replica->state == REPLICA_RUNNING &&
                     !fencing_is_fenced(host);

    /* A corrupt leader needs heartbeat responses to find a live follower to which it can transfer
     * leadership. */
    bool awaits_successor = replica->state == REPLICA_REPAIRING;
    work_queue_set(replica, WORK_CONFIRM,
                   status.role == RAFT_ROLE_LEADER &&
                       (!status.established || awaits_successor ||
                        replica->requests.awaiting_read_index.count > 0));
    replica->transferring = status.transferring;
    if (replica->leader_store != 0 && replica->leader_store != status.leader_store) {
        record_leader_contact(replica);
    }
    replica->leader_store = status.leader_store;
    replica->may_lead = is_leader || raft_current_configuration(replica->raft)->count == 1 ||
                        (status.role != RAFT_ROLE_FOLLOWER && status.last == 0);
    if (replica->metrics == NULL && replica_is_written(replica)) {
        replica_open_metrics(replica);
    }
    if (replica->metrics != NULL && status.leader != 0 &&
        status.term != replica->reported.leader_term) {
        replica->reported.leader_term = status.term;
        metrics_shard_elected(replica->metrics);
    }
    if (is_leader != replica->is_leader || status.term != replica->term) {
        handle_leader_change(replica, is_leader, status.term);
    } else if (is_leader && (raft_current_configuration(replica->raft)->count !=
                                 replica->reported.member_count ||
                             (!replica->reported.written && replica_is_written(replica)))) {
        replica_report_leader(replica);
    }
    if (replica->state == REPLICA_REPAIRING) {
        return;
    }
    if (replica->metrics != NULL) {
        metrics_shard_raft(replica->metrics, &status);
    }
    if ((is_leader && !replica->transferring) || !replica->may_lead) {
        replica_resume_waiting(replica);
    }
}

static void handle_leader_change(struct replica *replica, bool is_leader, raft_term term)
{
    struct host *host = replica->host;
    bool was_leader = replica->is_leader;
    replica_set_leader(replica, is_leader);
    bool new_term = term != replica->term;
    replica->term = term;
    replica->reported.caught_up_learner = 0;
    replica->reported.previous_write_index = 0;
    replica->log.proposed_at_us = 0;
    replica_reset_window(replica);
    host->hooks->leadership_changed(replica, new_term);
    if (is_leader) {
        nk_counter_add(&host->metrics.elections, 1);
    }
    if (is_leader || was_leader) {
        host->leader_gauges_outdated = true;
        replica_report_leader(replica);
    }
    if (was_leader) {
        replica_reject_waiting_gets(replica);
        replica_reject_deferred_writes(replica);
    }
}

void replica_set_leader(struct replica *replica, bool is_leader)
{
    struct host *host = replica->host;
    if (replica->shard_id < host->total_shards) {
        host->totals.leader_count = host->totals.leader_count - replica->is_leader + is_leader;
    }
    replica->is_leader = is_leader;
}

void replica_set_entry_bytes(struct replica *replica, size_t unapplied_bytes, size_t retained_bytes)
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

void replica_open_metrics(struct replica *replica)
{
    struct host *host = replica->host;
    if (replica->metrics == NULL) {
        metrics_shard_open(host->context, &host->metrics, replica->shard_id, &replica->metrics);
    }
}
