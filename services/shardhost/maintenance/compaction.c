#include "services/shardhost/maintenance/compaction.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "services/shardhost/maintenance/disk_space.h"
#include "services/shardhost/membership/cluster_version.h"
#include "services/shardhost/replica/scan_snapshots.h"

/* Work is divided into slices, so that a long compaction does not delay the flushes of other
 * shards. */
#define SLICES_PER_TABLE 4

/* A job that performs one slice of work on a shard's tree. */
struct compaction_job {
    struct nk_job job;
    struct replica *replica;
    enum nk_err err;
};

static void set_tree_full(struct replica *replica, bool full)
{
    if (replica->compaction.tree_full != full) {
        replica->compaction.tree_full = full;
        disk_count_full_tree(&replica->host->disk, full);
    }
}

static void compaction_job_run(struct nk_job *job);
static void compaction_job_done(struct nk_job *job);

/* The migration itself may depend on a snapshot (see catchup/snapshot_source.c). */
bool compaction_is_suspended(const struct host *host)
{
    const struct replica *system = host->by_shard[host->total_shards];
    return cluster_version_is_read_only(host) &&
           (system == NULL || (system->source.checkpoint == NULL && !system->installer.installing));
}

static void start_jobs(struct host *host,
                       struct lsm_db *(*pick)(struct lsm_engine *engine, uint64_t now_us))
{
    struct lsm_db *db;
    while (!compaction_is_suspended(host) && (db = pick(host->engine, host_now_us(host))) != NULL) {
        struct compaction_job *work = nk_alloc_zero(1, sizeof *work);
        work->job.run = compaction_job_run;
        work->job.done = compaction_job_done;
        work->replica = lsm_user(db);
        if (nk_worker_submit(&host->env->worker, NK_LANE_BACKGROUND, &work->job) != NK_OK) {
            lsm_work_ended(db, host_now_us(host));
            nk_free(work);

            /* The next tick retries. */
            return;
        }
        work->replica->compaction.running_count++;
        job_counter_begin(&host->jobs);
    }
}

uint64_t compaction_begin(struct host *host)
{
    if (!host->stopping) {
        start_jobs(host, lsm_engine_pick);
    }
    return UINT64_MAX;
}

void compaction_begin_flushes(struct host *host)
{
    start_jobs(host, lsm_engine_pick_flush);
}

static void compaction_job_run(struct nk_job *job)
{
    struct compaction_job *work = NK_CONTAINER_OF(job, struct compaction_job, job);
    bool more;
    size_t slice_bytes = work->replica->host->config->lsm.table_bytes / SLICES_PER_TABLE;
    work->err = lsm_work(work->replica->db, slice_bytes, &more);
}

/* Returns whether a job that has run out of space shows that the disk is full. While puts are
 * waiting for space, the disk's own deadline decides. A disk that is filling up can also run out of
 * space briefly between two measurements, so only a failed retry counts there. */
static bool proves_full_disk(const struct replica *replica)
{
    const struct host *host = replica->host;
    return !disk_is_reclaiming(&host->disk) &&
           (replica->compaction.is_retry || !lsm_engine_is_filling_up(host->engine));
}

static void compaction_job_done(struct nk_job *job)
{
    struct compaction_job *work = NK_CONTAINER_OF(job, struct compaction_job, job);
    struct replica *replica = work->replica;
    struct host *host = replica->host;
    enum nk_err err = work->err;
    nk_free(work);
    job_counter_end(&host->jobs);
    replica->compaction.running_count--;
    if (err == NK_OK) {
        host->slice_succeeded_us = host_now_us(host);
    }
    if (err == NK_BUSY) {
        replica->compaction.paused = true;
        disk_report_shortage(&host->disk, "flush or compaction");
    } else if (err == NK_OK || err == NK_NO_SPACE) {
        set_tree_full(replica, err == NK_NO_SPACE && proves_full_disk(replica));
        replica->compaction.is_retry &= err == NK_NO_SPACE;
        replica->compaction.paused = replica->compaction.paused || err == NK_NO_SPACE;
    }
    lsm_work_ended(replica->db, host_now_us(host));
    scan_snapshots_invalidate_usage(replica);

    /* A failed snapshot ingestion does not mean that the existing tables are corrupt. */
    bool ingest_failed = replica->installer.installing && !lsm_ingesting(replica->db);
    if (err != NK_OK && !nk_err_is_shortage(err) && !ingest_failed) {
        replica_quarantine(replica, err, "flushing or compacting", lsm_last_fault(replica->db));
    }
    if (replica->source.checkpoint != NULL || replica->installer.fetch != NULL) {
        work_queue_add(replica, WORK_SNAPSHOT);
    }
    struct lsm_sequence durable = lsm_durable(replica->db);
    raftlog_release(host->log, replica->shard_id, durable.index, durable.term);
    work_queues_request_housekeeping(host);

    /* The free space changes quickly if the inputs are pinned, and puts may be waiting for it. */
    disk_space_update(host);
    if (host->disk.usage.pinned_bytes > 0 || disk_is_reclaiming(&host->disk) ||
        (host->disk.full && err == NK_OK)) {
        disk_check_space(&host->disk);
    }
}

void compaction_retry(struct host *host)
{
    NK_LIST_FOR_EACH (struct replica, replica, &host->replicas, link) {
        /* An installation is resumed after any error, because it is the repair of the tables. */
        bool resumes = replica->installer.installing && replica->db != NULL
                           ? lsm_work_is_paused(replica->db)
                           : replica->compaction.paused && (replica->state == REPLICA_RUNNING ||
                                                            replica->rebuild.stage != REBUILD_NONE);
        if (resumes) {
            replica->compaction.paused = false;
            replica->compaction.is_retry = true;
            lsm_resume_work(replica->db);
        } else if (replica->compaction.tree_full && replica->compaction.running_count == 0 &&
                   !lsm_flush_pending(replica->db)) {
            /* Clear the disk-full condition, because the work that was resumed a second ago had
             * nothing left to write. */
            set_tree_full(replica, false);
        }
    }
}

void compaction_clear_disk_full(struct replica *replica)
{
    set_tree_full(replica, false);
}
