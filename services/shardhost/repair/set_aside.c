#include "services/shardhost/repair/set_aside.h"

#include <inttypes.h>
#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/backoff.h"
#include "services/shardhost/replica/replica.h"

#define DIRECTORY         "diverged"
#define COUNT_INTERVAL_US (2 * NK_US_PER_SEC)
#define RETRY_US          NK_US_PER_SEC
#define RETRY_US_MAX      (30 * NK_US_PER_SEC)

struct set_aside {
    struct nk_gauge count;

    /* The monotonic time of the next count, or UINT64_MAX if there is nothing to count. */
    uint64_t count_due_us;

    /* The job that counts the directories, and its results. */
    struct nk_job job;
    struct host *host;
    bool counting;
    uint32_t counted;
    enum nk_err err;
};

struct save_job {
    struct nk_job job;
    struct replica *replica;
    struct lsm_checkpoint *checkpoint;
    char directory[80];
    enum nk_err err;
};

void set_aside_open(struct host *host)
{
    host->set_aside = nk_alloc_zero(1, sizeof *host->set_aside);
    host->set_aside->host = host;
    host->set_aside->count_due_us = UINT64_MAX;
    nk_registry_gauge(host->context->metrics, "shardhost_set_aside_replicas",
                      "Number of diverged replicas whose data is kept in data_dir/diverged.",
                      &host->set_aside->count);
}

void set_aside_close(struct host *host)
{
    nk_free(host->set_aside);
    host->set_aside = NULL;
}

/* ---- Counting ---- */

static void count_directory(void *visitor, const char *name)
{
    static const char prefix[] = "shard-";
    *(uint32_t *)visitor += strncmp(name, prefix, sizeof prefix - 1) == 0;
}

static void count_directories_run(struct nk_job *job)
{
    struct set_aside *set_aside = NK_CONTAINER_OF(job, struct set_aside, job);
    set_aside->counted = 0;
    set_aside->err =
        nk_fs_list(&set_aside->host->env->fs, DIRECTORY, count_directory, &set_aside->counted);
}

static void publish_count(struct set_aside *set_aside)
{
    bool known = set_aside->err == NK_OK || set_aside->err == NK_NOT_FOUND;
    if (known) {
        nk_gauge_set(&set_aside->count, set_aside->counted);
    }
    if (!known || set_aside->counted > 0) {
        set_aside->count_due_us =
            nk_min_u64(set_aside->count_due_us, host_now_us(set_aside->host) + COUNT_INTERVAL_US);
    }
}

static void count_directories_done(struct nk_job *job)
{
    struct set_aside *set_aside = NK_CONTAINER_OF(job, struct set_aside, job);
    job_counter_end(&set_aside->host->jobs);
    set_aside->counting = false;
    publish_count(set_aside);
}

void set_aside_load(struct host *host)
{
    count_directories_run(&host->set_aside->job);
    publish_count(host->set_aside);
}

uint64_t set_aside_tick(struct host *host)
{
    struct set_aside *set_aside = host->set_aside;
    if (host->tick_us < set_aside->count_due_us || set_aside->counting || host->stopping) {
        return UINT64_MAX;
    }
    set_aside->job = (struct nk_job){.run = count_directories_run, .done = count_directories_done};
    if (nk_worker_submit(&host->env->worker, NK_LANE_BACKGROUND, &set_aside->job) == NK_OK) {
        job_counter_begin(&host->jobs);
        set_aside->counting = true;
        set_aside->count_due_us = UINT64_MAX;
    }
    return UINT64_MAX;
}

uint32_t set_aside_count(const struct host *host)
{
    return (uint32_t)nk_gauge_get(&host->set_aside->count);
}

/* ---- Saving ---- */

static void save_checkpoint_run(struct nk_job *job)
{
    struct save_job *save = NK_CONTAINER_OF(job, struct save_job, job);
    save->err = lsm_checkpoint_save(save->checkpoint, save->directory);
}

static void save_checkpoint_done(struct nk_job *job)
{
    struct save_job *save = NK_CONTAINER_OF(job, struct save_job, job);
    struct replica *replica = save->replica;
    struct host *host = replica->host;
    struct replica_set_aside *state = &replica->set_aside;
    job_counter_end(&host->jobs);
    replica_unpin_tables(replica);
    lsm_checkpoint_end(&save->checkpoint);
    host->set_aside->count_due_us = 0;
    if (save->err == NK_OK) {
        state->stage = SET_ASIDE_SAVED;
        nk_log_warn(&host->env->log, "shardhost.shard", "set aside the data of a diverged replica",
                    NK_LOG_NUMBER("shard", replica->shard_id),
                    NK_LOG_TEXT("directory", save->directory));
    } else {
        state->stage = SET_ASIDE_NOT_STARTED;
        state->retry_us = host_now_us(host) + nk_backoff(RETRY_US, RETRY_US_MAX, state->failures++);
        nk_log_warn(&host->env->log, "shardhost.shard",
                    "failed to set aside the data of a diverged replica",
                    NK_LOG_NUMBER("shard", replica->shard_id),
                    NK_LOG_TEXT("error", nk_err_name(save->err)));
    }
    nk_free(save);
}

static void start_saving(struct replica *replica)
{
    struct host *host = replica->host;
    struct save_job *save = nk_alloc_zero(1, sizeof *save);
    save->job = (struct nk_job){.run = save_checkpoint_run, .done = save_checkpoint_done};
    save->replica = replica;
    save->checkpoint = lsm_checkpoint_begin(replica->db);
    struct lsm_sequence position = lsm_durable(replica->db);
    (void)snprintf(save->directory, sizeof save->directory,
                   DIRECTORY "/shard-%" PRIu32 "-%" PRIu64 "-%" PRIu64, replica->shard_id,
                   position.term, position.index);
    if (nk_worker_submit(&host->env->worker, NK_LANE_BACKGROUND, &save->job) != NK_OK) {
        lsm_checkpoint_end(&save->checkpoint);
        nk_free(save);
        return;
    }
    job_counter_begin(&host->jobs);
    replica_pin_tables(replica);
    replica->set_aside.stage = SET_ASIDE_SAVING;
}

void set_aside_receive_announcement(struct replica *replica, uint64_t index)
{
    replica->set_aside.announced_index = nk_max_u64(replica->set_aside.announced_index, index);
}

bool set_aside_is_required(const struct replica *replica)
{
    if (replica->kv == NULL || !kv_is_written(replica->kv)) {
        return false;
    }

    /* After a recovery, the replica's own log can contain a command that the leader's log lacks. */
    raft_index applied = kv_divergence(replica->kv).command_index;
    return replica->verification.diverged || replica->set_aside.announced_index > applied ||
           replica_logged_divergence(replica).command_index > applied;
}

bool set_aside_advance(struct replica *replica)
{
    struct replica_set_aside *state = &replica->set_aside;
    if (state->stage == SET_ASIDE_SAVING) {
        return false;
    }
    if (!set_aside_is_required(replica)) {
        return true;
    }
    struct lsm_sequence applied;
    struct nk_bytes image;
    lsm_applied(replica->db, &applied, &image);
    if (state->index != applied.index) {
        *state = (struct replica_set_aside){.announced_index = state->announced_index,
                                            .index = applied.index};
    }
    if (state->stage == SET_ASIDE_NOT_STARTED && host_now_us(replica->host) >= state->retry_us) {
        state->stage = SET_ASIDE_FLUSHING;
        if (lsm_durable(replica->db).index < applied.index && !lsm_flush_pending(replica->db)) {
            lsm_request_flush(replica->db);
        }
        lsm_resume_work(replica->db);
    }

    /* An error pauses the flush. The tables are then saved without the memtables, because the disk
     * may be corrupt, or may stay full until the replica has been replaced. */
    if (state->stage == SET_ASIDE_FLUSHING &&
        (!lsm_flush_pending(replica->db) || lsm_work_is_paused(replica->db))) {
        start_saving(replica);
    }
    return state->stage == SET_ASIDE_SAVED;
}
