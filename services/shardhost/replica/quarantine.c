/* Implements the transitions of enum replica_state. A replica stops serving when it is corrupt or
 * has been removed from its group, and a snapshot returns a corrupt replica to service. */

#include "services/shardhost/replica/replica_internal.h"

#include "common/base/assert.h"
#include "services/shardhost/metrics/log_messages.h"
#include "services/shardhost/replica/apply.h"
#include "services/shardhost/replica/known_faults.h"
#include "services/shardhost/replica/scan_snapshots.h"

static void stop_serving(struct replica *replica);
static void leave_group(struct replica *replica);
static void set_quarantined_count(struct host *host, size_t count);

/* Returns whether host->totals.quarantined_count includes the replica. A diverged replica is
 * reported separately, and does not make the host unready, because a bug in the comparison could
 * affect all hosts at once. */
static bool is_corrupt(const struct replica *replica)
{
    return replica->state != REPLICA_RUNNING && replica->rebuild.stage == REBUILD_NONE;
}

void replica_quarantine(struct replica *replica, enum nk_err err, const char *activity,
                        const struct lsm_fault *fault)
{
    struct host *host = replica->host;
    bool awaits_rebuild = replica->state == REPLICA_REPAIRING &&
                          replica->rebuild.stage != REBUILD_NONE && !replica->installer.installing;
    if (replica->state != REPLICA_RUNNING && !awaits_rebuild) {
        return;
    }

    /* A corrupt replica cannot apply entries, so it is repaired without waiting for a permit. */
    replica->rebuild.stage = REBUILD_NONE;
    if (err == NK_NOT_FOUND && !replica_is_sole_member(replica)) {
        nk_log_warn(&host->env->log, "shardhost.shard",
                    "replica has no tables; requesting a snapshot",
                    NK_LOG_NUMBER("shard", replica->shard_id), NK_LOG_TEXT("file", fault->file));
    } else {
        nk_log_error(&host->env->log, "shardhost.shard", SHARDHOST_LOG_QUARANTINED,
                     NK_LOG_NUMBER("shard", replica->shard_id),
                     NK_LOG_TEXT("error", nk_err_name(err)), NK_LOG_TEXT("operation", activity),
                     NK_LOG_TEXT("file", fault->file), NK_LOG_NUMBER("offset", fault->offset),
                     NK_LOG_TEXT("detail", fault->what != NULL ? fault->what : ""));
    }
    if (replica->db != NULL) {
        known_faults_add(host, replica->shard_id, fault);
    }
    set_quarantined_count(host, host->totals.quarantined_count + 1);
    replica_stop_for_repair(replica);
}

void replica_stop_for_release(struct replica *replica)
{
    if (replica->state == REPLICA_RUNNING) {
        set_quarantined_count(replica->host, replica->host->totals.quarantined_count + 1);
        replica_stop_for_repair(replica);
    }
}

bool replica_is_sole_member(const struct replica *replica)
{
    const struct raft_configuration *members = replica_members(replica);
    return members == NULL ||
           (members->count == 1 && members->members[0].id == replica->replica_id);
}

bool replica_is_salvaged(const struct replica *replica)
{
    return replica_ids_is_salvaged(replica->replica_id) && replica->raft != NULL &&
           raft_current_configuration(replica->raft)->count == 0;
}

void replica_stop_for_repair(struct replica *replica)
{
    struct host *host = replica->host;
    replica->state = replica_is_sole_member(replica) ? REPLICA_QUARANTINED : REPLICA_REPAIRING;
    replica_set_leader(replica, false);
    replica_report_leader(replica);
    replica_open_metrics(replica);
    metrics_shard_quarantined(replica->metrics);
    stop_serving(replica);
    if (replica->state == REPLICA_REPAIRING) {
        /* If this replica is the only voter, another replica must be made the voter before the
         * repair can start. */
        host->hooks->repair_needed(host);

        /* If this replica is the leader, requesting a repair also starts a leadership transfer. */
        replica_request_repair(replica);
    } else {
        leave_group(replica);
    }
}

void replica_request_repair(struct replica *replica)
{
    struct raft_event event = {.type = RAFT_EVENT_CORRUPTED};
    event.u.snapshot_min_index = replica->db != NULL ? lsm_durable(replica->db).index : 0;
    if (replica->rebuild.stage == REBUILD_WAITING) {
        event.u.snapshot_min_index = RAFT_SNAPSHOT_POSTPONED;
    } else if (replica->rebuild.stage == REBUILD_FETCHING) {
        /* The tables are intact, so every applied entry may still be flushed. */
        event.u.snapshot_min_index = replica_applied(replica).index;
    }
    (void)replica_step(replica, &event, NULL);
}

enum nk_err replica_reopen(struct replica *replica, raft_index index)
{
    struct host *host = replica->host;
    struct kv_options options = {
        .shard = replica->shard_id, .replica = replica->replica_id, .arena = &host->commands};
    struct kv *kv;
    enum nk_err err = kv_open(replica->db, &options, &kv);
    if (err != NK_OK) {
        replica_quarantine(replica, err, "installing a snapshot", lsm_last_fault(replica->db));
        return err;
    }
    replica_attach_state_machine(replica, kv);
    if (replica->state == REPLICA_REPAIRING) {
        set_quarantined_count(host, host->totals.quarantined_count - is_corrupt(replica));
        replica->state = REPLICA_RUNNING;

        /* Applying is still paused if a prefetch detected the corruption. */
        apply_unpause(replica);
        nk_log_info(&host->env->log, "shardhost.shard", "replica repaired from a snapshot",
                    NK_LOG_NUMBER("shard", replica->shard_id));
    }
    replica_fail_requests_in_snapshot(replica, index);
    return NK_OK;
}

void replica_mark_removed(struct replica *replica)
{
    struct host *host = replica->host;
    NK_ASSERT(!replica->is_leader);
    if (is_corrupt(replica)) {
        set_quarantined_count(host, host->totals.quarantined_count - 1);
    }
    replica->state = REPLICA_REMOVED;
    stop_serving(replica);
    leave_group(replica);
}

static void stop_serving(struct replica *replica)
{
    replica_fail_requests(replica);
    scan_snapshots_release(replica);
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

    /* The entries stay in memory, but no more are added. Remove them from the host's totals, so
     * that they do not reduce the memory budget of other shards. */
    replica_set_entry_bytes(replica, 0, 0);
}

static void set_quarantined_count(struct host *host, size_t count)
{
    host->totals.quarantined_count = count;
    nk_gauge_set(&host->metrics.quarantined_shards, (int64_t)count);
}
