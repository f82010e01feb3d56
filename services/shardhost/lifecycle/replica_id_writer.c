#include "services/shardhost/lifecycle/replica_id_writer.h"

#include "common/base/alloc.h"

struct replica_id_writer {
    struct host *host;

    /* The new replicas whose IDs are not durable yet. */
    struct nk_list waiting;

    /* The time of the next attempt if the last write failed because the disk was full, or 0. */
    uint64_t retry_us;

    enum nk_err fault;
    struct nk_job job;
    bool job_running;
    enum nk_err job_err;
};

bool replica_id_writer_forward_persisted(struct replica *replica, uint64_t persist_id)
{
    struct host *host = replica->host;
    if (replica->replica_id <= host->replica_ids.highest[replica->shard_id] &&
        !nk_list_linked(&replica->id_writer.link)) {
        replica_persisted(replica, persist_id);
        return true;
    }
    replica->id_writer.persist_id = persist_id;
    if (!nk_list_linked(&replica->id_writer.link)) {
        nk_list_append(&host->replica_id_writer->waiting, &replica->id_writer.link);
    }
    return false;
}

static void write_ids_run(struct nk_job *job)
{
    struct host *host = NK_CONTAINER_OF(job, struct replica_id_writer, job)->host;
    host->replica_id_writer->job_err = replica_ids_write(&host->replica_ids);
}

/* Delivers the delayed durability notifications. Replicas created after the job started have higher
 * IDs and wait for the next job. */
static void notify_persisted_replicas(struct host *host)
{
    NK_LIST_FOR_EACH_SAFE (struct replica, replica, &host->replica_id_writer->waiting,
                           id_writer.link) {
        if (replica->replica_id <= host->replica_ids.highest[replica->shard_id]) {
            nk_list_remove(&replica->id_writer.link);
            replica_persisted(replica, replica->id_writer.persist_id);
        }
    }
}

static void write_ids_done(struct nk_job *job)
{
    struct host *host = NK_CONTAINER_OF(job, struct replica_id_writer, job)->host;
    job_counter_end(&host->jobs);
    host->replica_id_writer->job_running = false;
    if (host->replica_id_writer->job_err != NK_NO_SPACE) {
        host->replica_id_writer->retry_us = 0;
        host->replica_id_writer->fault = host->replica_id_writer->job_err;
        if (host->replica_id_writer->job_err == NK_OK) {
            notify_persisted_replicas(host);
        }
        return;
    }
    if (host->replica_id_writer->retry_us == 0) {
        nk_log_warn(&host->env->log, "shardhost",
                    "failed to persist the IDs of new replicas; retrying",
                    NK_LOG_TEXT("error", nk_err_name(host->replica_id_writer->job_err)));
    }
    host->replica_id_writer->retry_us = host_now_us(host) + NK_US_PER_SEC;
    NK_LIST_FOR_EACH (struct replica, replica, &host->replica_id_writer->waiting, id_writer.link) {
        /* Resume the waiting requests, so that they are rejected with DISK_FULL. */
        replica_resume_waiting(replica);
    }
}

void replica_id_writer_run(struct host *host)
{
    if (nk_list_empty(&host->replica_id_writer->waiting) || host->replica_id_writer->job_running ||
        host->replica_id_writer->fault != NK_OK ||
        host_now_us(host) < host->replica_id_writer->retry_us) {
        return;
    }
    NK_LIST_FOR_EACH (struct replica, replica, &host->replica_id_writer->waiting, id_writer.link) {
        replica_ids_raise(&host->replica_ids, replica->shard_id, replica->replica_id);
    }
    host->replica_id_writer->job = (struct nk_job){.run = write_ids_run, .done = write_ids_done};
    /* Use the read lane, so that group commits are not blocked. On NK_BUSY, the next tick
     * retries. */
    if (nk_worker_submit(&host->env->worker, NK_LANE_READ, &host->replica_id_writer->job) ==
        NK_OK) {
        host->replica_id_writer->job_running = true;
        job_counter_begin(&host->jobs);
    }
}

bool replica_id_writer_lacks_space(const struct replica *replica)
{
    return replica->host->replica_id_writer->retry_us != 0 &&
           nk_list_linked(&replica->id_writer.link);
}

void replica_id_writer_open(struct host *host)
{
    host->replica_id_writer = nk_alloc_zero(1, sizeof *host->replica_id_writer);
    host->replica_id_writer->host = host;
    nk_list_init(&host->replica_id_writer->waiting);
}

void replica_id_writer_close(struct host *host)
{
    nk_free(host->replica_id_writer);
    host->replica_id_writer = NULL;
}

enum nk_err replica_id_writer_fault(const struct host *host)
{
    return host->replica_id_writer->fault;
}

void replica_id_writer_attach(struct replica *replica)
{
    nk_list_init(&replica->id_writer.link);
}

void replica_id_writer_cancel(struct replica *replica)
{
    nk_list_remove(&replica->id_writer.link);
}
