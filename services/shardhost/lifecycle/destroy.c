/* A replica is destroyed in three steps:
 *
 *   1. Wait for the jobs that use it and for the group commit that contains its last records.
 *   2. Delete its tables on a worker, after setting them aside if the shard has diverged.
 *   3. Invalidate its records in the log, and free the replica.
 *
 * The tables are deleted first, because startup assumes that the log has been lost if it finds
 * tables of a shard that has no log records. A crash between the last two steps leaves a replica
 * without tables. That replica requests a snapshot, learns that it is not a member, and is
 * destroyed again. */

#include "services/shardhost/lifecycle/destroy.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "services/shardhost/catchup/snapshot_installer.h"
#include "services/shardhost/store/bootstrap_record.h"
#include "services/shardhost/lifecycle/readiness.h"
#include "services/shardhost/lifecycle/lifecycle.h"
#include "services/shardhost/lifecycle/replica_id_writer.h"
#include "services/shardhost/repair/set_aside.h"

#define RETRY_US NK_US_PER_SEC

struct destroy {
    struct nk_list destructions;

    /* The number of deletions that have started since the last summary in the log. */
    size_t unlogged_count;
};

struct destruction {
    struct nk_job job;
    struct replica *replica;
    struct nk_list link;

    /* The group commit that contains the replica's last records. */
    uint64_t commit;

    /* The earliest time at which a failed deletion is retried. */
    uint64_t retry_us;

    /* Set while the job is running. */
    bool deleting;

    /* Set once the tables have been deleted. */
    bool deleted;

    /* The result of the job. */
    enum nk_err err;
};

void destroy_begin(struct replica *replica)
{
    struct host *host = replica->host;
    if (replica->state == REPLICA_REMOVED) {
        return;
    }
    nk_log_debug(&host->env->log, "shardhost", "deleting a replica",
                 NK_LOG_NUMBER("shard", replica->shard_id),
                 NK_LOG_NUMBER("replica", replica->replica_id));
    host->destroy->unlogged_count++;
    replica_mark_removed(replica);
    snapshot_installer_review_copy(replica);
    if (host->disk.full) {
        readiness_record_fell_behind(host);
    }
    if (replica->installer.installing) {
        /* Let the snapshot installation finish. */
        lsm_resume_work(replica->db);
    }

    /* The replica will not vote again, so its ID does not have to be persisted. */
    replica_id_writer_cancel(replica);
    struct destruction *destruction = nk_alloc_zero(1, sizeof *destruction);
    destruction->replica = replica;
    destruction->commit = group_commit_next(host->group_commit);
    nk_list_append(&host->destroy->destructions, &destruction->link);
}

static bool is_replica_in_use(const struct destruction *destruction)
{
    const struct replica *replica = destruction->replica;
    const struct group_commit *commit = replica->host->group_commit;
    return replica_tables_in_use(replica) || replica->installer.fetch != NULL ||
           (!group_commit_written(commit, destruction->commit) && !group_commit_idle(commit));
}

static void delete_tables_run(struct nk_job *job)
{
    struct destruction *destruction = NK_CONTAINER_OF(job, struct destruction, job);
    const struct host *host = destruction->replica->host;
    char directory[64];
    replica_directory(destruction->replica->shard_id, directory, sizeof directory);
    destruction->err = lsm_remove(host->engine, directory);
    if (destruction->err == NK_OK && destruction->replica->shard_id == host->total_shards) {
        /* Delete the bootstrap record too, because the store that bootstrapped the cluster would
         * otherwise recreate the system shard. */
        destruction->err = bootstrap_record_remove(&host->env->meta);
        destruction->err = destruction->err == NK_NOT_FOUND ? NK_OK : destruction->err;
    }
}

static void delete_tables_done(struct nk_job *job)
{
    struct destruction *destruction = NK_CONTAINER_OF(job, struct destruction, job);
    struct host *host = destruction->replica->host;
    job_counter_end(&host->jobs);
    destruction->deleting = false;
    destruction->deleted = destruction->err == NK_OK;
    destruction->retry_us = host_now_us(host) + RETRY_US;

    /* A measurement during the deletion would have counted the tables as other files. */
    disk_check_space(&host->disk);
}

static void start_table_deletion(struct destruction *destruction)
{
    struct host *host = destruction->replica->host;

    /* The flush that precedes setting the tables aside may have found the disk full. */
    host->hooks->stopped_serving(destruction->replica);
    replica_close_tables(destruction->replica);
    destruction->job = (struct nk_job){.run = delete_tables_run, .done = delete_tables_done};
    if (nk_worker_submit(&host->env->worker, NK_LANE_BACKGROUND, &destruction->job) == NK_OK) {
        destruction->deleting = true;
        job_counter_begin(&host->jobs);
    }
}

static void free_destruction(struct destruction *destruction)
{
    nk_list_remove(&destruction->link);
    nk_free(destruction);
}

uint64_t destroy_tick(struct host *host)
{
    NK_LIST_FOR_EACH_SAFE (struct destruction, destruction, &host->destroy->destructions, link) {
        if (destruction->deleted) {
            raftlog_forget(host->log, destruction->replica->shard_id);
            lifecycle_free_replica(destruction->replica);
            free_destruction(destruction);
        } else if (!destruction->deleting && !host->stopping && !is_replica_in_use(destruction) &&
                   host_now_us(host) >= destruction->retry_us &&
                   set_aside_advance(destruction->replica)) {
            start_table_deletion(destruction);
        }
    }
    return UINT64_MAX;
}

void destroy_log_summary(struct host *host)
{
    if (host->destroy->unlogged_count > 0) {
        nk_log_info(&host->env->log, "shardhost",
                    "deleting replicas that were removed from their groups",
                    NK_LOG_NUMBER("shards", host->destroy->unlogged_count));
        host->destroy->unlogged_count = 0;
    }
}

void destroy_close(struct host *host)
{
    destroy_log_summary(host);

    /* Unfinished destructions are repeated after the next start. */
    NK_LIST_FOR_EACH_SAFE (struct destruction, destruction, &host->destroy->destructions, link) {
        free_destruction(destruction);
    }
    nk_free(host->destroy);
    host->destroy = NULL;
}

/* ---- Leaderless replicas ---- */

void destroy_probe_leaders(struct host *host)
{
    NK_LIST_FOR_EACH (const struct replica, replica, &host->replicas, link) {
        if (!replica_is_participating(replica) || replica->is_leader ||
            replica->leader_store != 0) {
            continue;
        }

        /* Schedule another probe in a second. */
        work_queues_request_housekeeping(host);
        /* A leader responds to a pre-vote with an append. `to` stays 0 because the leader's replica
         * ID is unknown. */
        const struct raft_message probe = {
            .type = RAFT_MESSAGE_PRE_VOTE,
            .from = replica->replica_id,
            .from_store = host->identity.store,
            .to_store = peer_addresses_gossiped_leader(host, replica->shard_id),
            .term = replica->term + 1,
        };
        if (probe.to_store != 0) {
            peers_send(host->peers, replica->shard_id, &probe, (struct peers_time){0});
        }
    }
}

void destroy_open(struct host *host)
{
    host->destroy = nk_alloc_zero(1, sizeof *host->destroy);
    nk_list_init(&host->destroy->destructions);
}

bool destroy_in_progress(const struct host *host)
{
    return !nk_list_empty(&host->destroy->destructions);
}
