#include "services/shardhost/tree_work.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"

#define SLICES_PER_TABLE 4 /* so often another shard's flush can come in between */

/* One slice of work on one shard's tree. */
struct work {
    struct nk_job job;
    struct shard *shard;
    enum nk_err err;
};

static void work_run(struct nk_job *job);
static void work_done(struct nk_job *job);

void tree_work_begin(struct host *host)
{
    struct lsm_db *db;
    while (!host->stopping && (db = lsm_engine_pick(host->engine, host_now_us(host))) != NULL) {
        struct work *work = nk_alloc_zero(1, sizeof *work);
        work->job.run = work_run;
        work->job.done = work_done;
        work->shard = lsm_user(db);
        if (nk_worker_submit(&host->env->worker, NK_LANE_BACKGROUND, &work->job) != NK_OK) {
            lsm_work_ended(db, host_now_us(host));
            nk_free(work);
            return; /* the next tick tries again */
        }
        work->shard->works++;
        host->jobs_running++;
    }
}

static void work_run(struct nk_job *job)
{
    struct work *work = NK_CONTAINER_OF(job, struct work, job);
    bool more;
    size_t slice_bytes = work->shard->host->config->lsm.table_bytes / SLICES_PER_TABLE;
    work->err = lsm_work(work->shard->db, slice_bytes, &more);
}

static void work_done(struct nk_job *job)
{
    struct work *work = NK_CONTAINER_OF(job, struct work, job);
    struct shard *shard = work->shard;
    struct host *host = shard->host;
    enum nk_err err = work->err;
    nk_free(work);
    host->jobs_running--;
    shard->works--;
    if (err == NK_BUSY) {
        shard->paused = true;
        disk_note_shortage(&host->disk, "a flush or compaction");
    } else if (err == NK_OK || err == NK_NO_SPACE) {
        disk_set_tree_full(&host->disk, &shard->tree_full, err == NK_NO_SPACE);
        shard->paused = shard->paused || err == NK_NO_SPACE;
    }
    lsm_work_ended(shard->db, host_now_us(host));
    bool cancelled = shard->installing && !lsm_ingesting(shard->db); /* the checkpoint was bad */
    if (err != NK_OK && !nk_err_is_shortage(err) && !cancelled) {
        shard_quarantine(shard, err, "flushing or compacting", lsm_last_fault(shard->db));
    }
    struct lsm_sequence durable = lsm_durable(shard->db);
    raftlog_release(host->log, shard->id, durable.index, durable.term);
    host->shards_changed = true;
}

void tree_work_retry(struct host *host)
{
    for (struct nk_list *at = host->shards.next; at != &host->shards; at = at->next) {
        struct shard *shard = NK_CONTAINER_OF(at, struct shard, link);
        if (shard->paused && (shard->state == SHARD_RUNNING || shard->installing)) {
            shard->paused = false;
            lsm_resume_work(shard->db);
        } else if (shard->tree_full && shard->works == 0 && !lsm_flush_pending(shard->db)) {
            /* Resumed a second ago, and there was nothing left to write. */
            disk_set_tree_full(&host->disk, &shard->tree_full, false);
        }
    }
}
