#include "services/shardhost/shutdown.h"

#include "common/base/alloc.h"
#include "services/shardhost/control/evacuation.h"
#include "services/shardhost/maintenance/compaction.h"
#include "services/shardhost/maintenance/log_truncation.h"
#include "services/shardhost/membership/fencing.h"
#include "services/shardhost/replica/clock_anchors.h"
#include "services/shardhost/replica/commit_records.h"
#include "services/shardhost/replica/replica.h"

/* How long a graceful shutdown starts flushes and waits for proposed writes, and how long it waits
 * for a flush or a log write that does not complete. */
#define SHUTDOWN_TIMEOUT_US  (3 * NK_US_PER_SEC)

/* The longest wait for leader transfers, which leaves time for the final checkpoint. */
#define TRANSFER_WAIT_MAX_US (SHUTDOWN_TIMEOUT_US / 2)

/* How long a graceful shutdown keeps redirecting gateways to the new leaders. */
#define REDIRECT_PERIOD_US   (100 * NK_US_PER_MS)

struct shutdown {
    /* The time until which the host waits for leader transfers and pending requests. It waits
     * longer for the writes that it has proposed. */
    uint64_t transfer_deadline_us;

    /* The start of the redirect period: the last time at which the host waited for a leader
     * transfer or a pending request, or announced that it had stepped down. */
    uint64_t busy_us;

    /* Whether the host stepped down in the last tick. The next tick sends the announcement. */
    bool stepped_down;

    /* The time until which the host waits for the writes that it has proposed, and starts
     * flushes. */
    uint64_t drain_deadline_us;

    /* Whether the host flushes its memtables to spare the next start a long replay. */
    bool flushing;

    /* The time after which reads, flushes and compactions are abandoned. */
    uint64_t deadline_us;

    /* Whether the deadline has passed. The shutdown then waits only for the log. */
    bool timed_out;

    /* Whether the final checkpoint of the log has been requested. */
    bool checkpointed;

    enum nk_err fault;
};

/* Returns whether the shutdown still waits for a write that the replica has proposed. */
static bool replica_is_draining(const struct replica *replica)
{
    const struct host *host = replica->host;
    if (host->tick_us >= host->shutdown->drain_deadline_us) {
        return false;
    }
    NK_LIST_FOR_EACH (const struct pending, pending, &replica->requests.awaiting_apply, link) {
        if (request_is_write(&pending->request) && pending->request.deadline_us > host->tick_us) {
            return true;
        }
    }
    return false;
}

/* Resigns the leadership, and returns whether it did. A sole voter remains the leader while the
 * shutdown waits for its writes, because no other replica could commit them. */
static bool try_step_down(struct replica *replica)
{
    if (replica_is_sole_voter(replica) && replica_is_draining(replica)) {
        return false;
    }
    struct raft_event event = {.type = RAFT_EVENT_RESIGN};
    (void)replica_step(replica, &event, NULL);
    return true;
}

/* Starts transferring the leadership of all shards, so that clients do not have to wait for
 * elections. */
static void start_leader_transfers(struct host *host)
{
    /* Announce the shutdown first, so that peers do not transfer leadership back to this host. */
    evacuation_tick(host);
    peers_request_all_heartbeats(host->peers);
    NK_LIST_FOR_EACH (struct replica, replica, &host->replicas, link) {
        /* Step down if no other voter can take over. */
        if (replica->is_leader && replica_has_peers(replica) &&
            replica_transfer_leadership(replica, 0) == NK_INVALID) {
            (void)try_step_down(replica);
        }
    }
}

/* Steps down from every shard that has other members, so that they elect a leader immediately.
 * Returns whether the host stepped down from any shard. */
static bool step_down_from_all(struct host *host)
{
    bool found = false;
    NK_LIST_FOR_EACH (struct replica, replica, &host->replicas, link) {
        if (replica->is_leader && replica_has_peers(replica) && try_step_down(replica)) {
            found = true;
        }
    }
    return found;
}

/* Returns whether any local shard also has a replica on another host. */
static bool has_remote_replicas(const struct host *host)
{
    NK_LIST_FOR_EACH (struct replica, replica, &host->replicas, link) {
        if (replica_has_peers(replica)) {
            return true;
        }
    }
    return false;
}

/* Returns whether every group that has other members also has another leader. */
static bool leaders_are_transferred(const struct host *host)
{
    NK_LIST_FOR_EACH (const struct replica, replica, &host->replicas, link) {
        if (replica_has_peers(replica) && (replica->is_leader || replica->leader_store == 0)) {
            return false;
        }
    }
    return true;
}

static bool any_replica_is_draining(const struct host *host)
{
    NK_LIST_FOR_EACH (const struct replica, replica, &host->replicas, link) {
        if (replica_is_draining(replica)) {
            return true;
        }
    }
    return false;
}

/* Starts the pending flushes. Each successful slice restarts the timeout, because the log is
 * written again after the last one. */
static void continue_flushing(struct host *host)
{
    host->shutdown->deadline_us =
        nk_max_u64(host->shutdown->deadline_us, host->slice_succeeded_us + SHUTDOWN_TIMEOUT_US);
    compaction_begin_flushes(host);
}

/* Ends the log with the commit indexes and a checkpoint. It waits until all other disk work has
 * completed, so that an unresponsive disk does not turn this optional write into a failed
 * shutdown. */
static void write_final_checkpoint(struct host *host)
{
    if ((!host->shutdown->checkpointed || commit_records_are_scheduled(host)) &&
        host->jobs.running == 0 && group_commit_idle(host->group_commit)) {
        host->shutdown->checkpointed = true;
        log_truncation_checkpoint(host);
        group_commit_begin(host->group_commit);
    }
}

/* Waits for the leader transfers, and steps down if they fail. The host withdraws only after the
 * redirect period, because gateways continue to send it requests until they learn of the new
 * leaders. Without a response, the outcome of such a write would be unknown. */
static void release_leaderships(struct host *host)
{
    struct shutdown *shutdown = host->shutdown;
    bool overdue = host->tick_us >= shutdown->transfer_deadline_us;

    /* After stepping down, the host learns the outcome of its writes from the next leader. */
    bool waiting = overdue ? any_replica_is_draining(host)
                           : !leaders_are_transferred(host) || host->pending.count > 0;
    if (waiting || shutdown->stepped_down) {
        shutdown->busy_us = host_now_us(host);
    }

    /* The host may have to step down more than once, because another stopping host can transfer
     * its leadership to this one. */
    shutdown->stepped_down = overdue && step_down_from_all(host);
    host->withdrawn =
        !shutdown->stepped_down && host->tick_us >= shutdown->busy_us + REDIRECT_PERIOD_US;
}

/* Returns the time by which the running group commit must complete, or UINT64_MAX if none is
 * running. Each group commit has its own timeout, because a slow disk is not a failure. */
static uint64_t log_deadline_us(const struct host *host)
{
    uint64_t started_us;
    return group_commit_is_running(host->group_commit, &started_us)
               ? nk_max_u64(host->shutdown->deadline_us, started_us + SHUTDOWN_TIMEOUT_US)
               : UINT64_MAX;
}

static void log_abandoned_jobs(const struct host *host)
{
    const char *call;
    uint64_t since_us = disk_stall_oldest_us(host->disk.stall, &call);
    uint64_t running_us = since_us != 0 && since_us < host->tick_us ? host->tick_us - since_us : 0;
    nk_log_warn(&host->env->log, "shardhost",
                "shutdown timed out waiting for reads, flushes and compactions",
                NK_LOG_NUMBER("jobs", host->jobs.running), NK_LOG_TEXT("call", call),
                NK_LOG_NUMBER("running_ms", running_us / NK_US_PER_MS));
}

/* Enforces the shutdown timeouts. A log write that times out is a fatal error, whereas unfinished
 * reads and flushes can be abandoned without losing data. */
static void check_timeouts(struct host *host)
{
    struct shutdown *shutdown = host->shutdown;
    if (host->tick_us >= log_deadline_us(host)) {
        shutdown->fault = group_commit_delay_cause(host->group_commit);
    } else if (!shutdown->timed_out && host->tick_us >= shutdown->deadline_us) {
        shutdown->timed_out = true;
        if (host->jobs.running > 0) {
            log_abandoned_jobs(host);
        }
    }
}

uint64_t shutdown_tick(struct host *host)
{
    if (!host->stopping) {
        return UINT64_MAX;
    }
    if (host->shutdown->flushing && host->tick_us < host->shutdown->drain_deadline_us) {
        continue_flushing(host);
    }
    if (!host->shutdown->timed_out) {
        clock_anchors_save(host);
        write_final_checkpoint(host);
    }
    release_leaderships(host);
    check_timeouts(host);
    return host->shutdown->stepped_down ? host->tick_us : UINT64_MAX;
}

bool shutdown_is_complete(const struct host *host)
{
    return (host->withdrawn || !has_remote_replicas(host)) &&
           group_commit_idle(host->group_commit) &&
           (host->jobs.running == 0 || host->shutdown->timed_out);
}

void shutdown_open(struct host *host)
{
    host->shutdown = nk_alloc_zero(1, sizeof *host->shutdown);
}

void shutdown_close(struct host *host)
{
    nk_free(host->shutdown);
    host->shutdown = NULL;
}

void shutdown_start(struct host *host)
{
    uint64_t now_us = host_now_us(host);
    replies_stop(host->replies);

    /* A leadership transfer takes one round trip to bring the successor's log up to date, and two
     * more to elect the successor. */
    uint64_t transfer_ms = host->config->raft.election_timeout_max_ms +
                           3 * peers_measure_network(host->peers).round_trip_ms;
    host->stopping = true;
    host->shutdown->transfer_deadline_us =
        now_us + nk_min_u64(transfer_ms * NK_US_PER_MS, TRANSFER_WAIT_MAX_US);
    host->shutdown->busy_us = now_us;
    host->shutdown->drain_deadline_us = now_us + SHUTDOWN_TIMEOUT_US;
    host->shutdown->deadline_us = host->shutdown->drain_deadline_us;
    host->shutdown->flushing = log_truncation_avoid_replay(host);
    fencing_stop(host);
    start_leader_transfers(host);
}

uint64_t shutdown_next_us(const struct host *host)
{
    const struct shutdown *shutdown = host->shutdown;
    if (!host->stopping) {
        return UINT64_MAX;
    }
    uint64_t next_us = shutdown->timed_out ? log_deadline_us(host) : shutdown->deadline_us;
    if (host->tick_us < shutdown->transfer_deadline_us) {
        next_us = nk_min_u64(next_us, shutdown->transfer_deadline_us);
    }
    if (host->tick_us < shutdown->busy_us + REDIRECT_PERIOD_US) {
        next_us = nk_min_u64(next_us, shutdown->busy_us + REDIRECT_PERIOD_US);
    }
    return next_us;
}

enum nk_err shutdown_fault(const struct host *host)
{
    return host->shutdown->fault;
}

void shutdown_explain_fault(const struct host *host, struct nk_text *reason)
{
    enum nk_err fault = host->shutdown->fault;
    const char *cause = fault == NK_NO_SPACE ? "the disk is full"
                        : fault == NK_BUSY
                            ? "the process is out of file descriptors or kernel memory"
                            : "the disk is not responding or is too slow";
    nk_text_printf(reason,
                   "failed to write the Raft log within %u s during the shutdown: %s; "
                   "unacknowledged writes may be lost",
                   (unsigned)(SHUTDOWN_TIMEOUT_US / NK_US_PER_SEC), cause);
}
