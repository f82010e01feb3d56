/* A write arrives here from replica/step.c and is later applied by replica/apply.c. See
 * services/shardhost/README.md for the complete write path.
 *
 * A group commit makes records durable on this host, which does not yet commit them in Raft. This
 * module has no completion callback. notify_durable_replicas in shardhost.c polls
 * group_commit_take_durable, and reports each durable position to Raft. */

#include "services/shardhost/store/group_commit.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/injected_bug.h"
#include "common/base/limits.h"
#include "common/base/units.h"

/* The retry delay when disk space or file descriptors are exhausted. */
#define RETRY_US NK_US_PER_SEC

/* A shard that is waiting for its records up to Raft's `persist_id` to become durable. */
struct waiter {
    uint32_t shard;
    uint64_t persist_id;
};

struct waiter_list {
    struct waiter *items;
    size_t count;
    size_t capacity;
};

struct group_commit {
    const struct nk_env *env;
    const struct nk_config *config;
    struct raftlog *log;
    struct disk *disk;

    /* The waiters of the next group commit, with at most one per shard. */
    struct waiter_list next;

    /* For each shard, its 1-based position in `next`, or 0. */
    size_t *next_position;

    /* The waiters of the running group commit. */
    struct waiter_list current;

    /* The completed waiters, and how many of them group_commit_take_durable has returned. */
    struct waiter_list durable;
    size_t durable_taken;

    struct nk_job job;

    /* Owned by the worker until the job completes. */
    enum nk_err job_err;

    /* When the worker finished the job. Unlike the time of the completion callback, it does not
     * depend on how busy the event loop is. */
    uint64_t job_ended_us;
    enum nk_err fault;

    /* Remains set while a failed group commit waits for its retry. */
    bool running;

    /* The time of the first attempt to write the running group commit. */
    uint64_t started_us;

    /* The time of the retry, or 0 while the write is in progress. */
    uint64_t retry_us;

    /* Set if the last attempt failed for lack of file descriptors or kernel memory. */
    bool resource_shortage;

    /* The size of the running group commit. */
    size_t bytes;

    /* The number of group commits started so far. */
    uint64_t started_count;
};

static void take_next_waiters(struct group_commit *commit, struct waiter_list *to);
static void move_waiters(struct waiter_list *from, struct waiter_list *to);
static void submit_write(struct group_commit *commit);

void group_commit_add(struct group_commit *commit, uint32_t shard, uint64_t persist_id)
{
    size_t *position = &commit->next_position[shard];
    struct waiter_list *next = &commit->next;
    if (*position == 0) {
        next->items = nk_grow(next->items, next->count, &next->capacity, sizeof *next->items);
        *position = ++next->count;
    }
    next->items[*position - 1] = (struct waiter){shard, persist_id};
}

void group_commit_begin(struct group_commit *commit)
{
    NK_ASSERT(commit->durable.count == 0);
    if (commit->running) {
        if (commit->retry_us != 0 && nk_mono_us(&commit->env->clock) >= commit->retry_us) {
            submit_write(commit);
        }
        return;
    }
    size_t bytes = raftlog_staged_bytes(commit->log);
    if (!raftlog_begin_group_commit(commit->log)) {
        /* Nothing is staged, so the waiters' records are already durable. */
        take_next_waiters(commit, &commit->durable);
        return;
    }
    commit->bytes = bytes;
    commit->running = true;
    commit->started_us = nk_mono_us(&commit->env->clock);
    commit->started_count++;
    take_next_waiters(commit,
                      NK_BUG_INJECTED(responds_before_fsync) ? &commit->durable : &commit->current);
    submit_write(commit);
}

static void take_next_waiters(struct group_commit *commit, struct waiter_list *to)
{
    for (size_t i = 0; i < commit->next.count; i++) {
        commit->next_position[commit->next.items[i].shard] = 0;
    }
    move_waiters(&commit->next, to);
}

static void move_waiters(struct waiter_list *from, struct waiter_list *to)
{
    NK_ASSERT(to->count == 0);
    struct waiter_list moved = *from;
    *from = *to;
    *to = moved;
}

static void submit_write(struct group_commit *commit)
{
    uint64_t now_us = nk_mono_us(&commit->env->clock);
    bool submitted = nk_worker_submit(&commit->env->worker, NK_LANE_LOG, &commit->job) == NK_OK;
    disk_set_commit_start(commit->disk, submitted ? now_us : 0);

    /* Submission does not fail in practice, because this is the only job in the lane. */
    commit->retry_us = submitted ? 0 : now_us;
}

static void write_log(struct nk_job *job)
{
    struct group_commit *commit = NK_CONTAINER_OF(job, struct group_commit, job);
    commit->job_err = raftlog_write_and_sync(commit->log);
    commit->job_ended_us = nk_mono_us(&commit->env->clock);
}

static void log_written(struct nk_job *job)
{
    struct group_commit *commit = NK_CONTAINER_OF(job, struct group_commit, job);
    uint64_t now_us = nk_mono_us(&commit->env->clock);
    uint64_t started_us = commit->disk->commit_since_us;
    disk_set_commit_start(commit->disk, 0);
    commit->resource_shortage = commit->job_err == NK_BUSY;
    if (commit->job_err == NK_NO_SPACE) {
        commit->retry_us = now_us + RETRY_US;
        disk_set_log_full(commit->disk, true);
    } else if (commit->job_err == NK_BUSY) {
        commit->retry_us = now_us + RETRY_US;
        disk_report_shortage(commit->disk, "group commit");
    } else if (commit->job_err != NK_OK) {
        commit->fault = commit->job_err;
    } else {
        commit->running = false;
        raftlog_end_group_commit(commit->log);
        disk_record_commit(commit->disk, now_us, now_us - started_us);
        sync_latency_add(&commit->disk->sync_latency, now_us, commit->job_ended_us - started_us,
                         commit->bytes);
        disk_set_log_full(commit->disk, false);
        disk_log_written(commit->disk, commit->bytes);
        commit->bytes = 0;
        move_waiters(&commit->current, &commit->durable);
    }
}

bool group_commit_take_durable(struct group_commit *commit, uint32_t *out_shard,
                               uint64_t *out_persist_id)
{
    if (commit->durable_taken == commit->durable.count) {
        commit->durable.count = 0;
        commit->durable_taken = 0;
        return false;
    }
    const struct waiter *waiter = &commit->durable.items[commit->durable_taken++];
    *out_shard = waiter->shard;
    *out_persist_id = waiter->persist_id;
    return true;
}

uint64_t group_commit_next(const struct group_commit *commit)
{
    return commit->started_count + 1;
}

bool group_commit_written(const struct group_commit *commit, uint64_t number)
{
    return number < commit->started_count + !commit->running;
}

bool group_commit_full(const struct group_commit *commit)
{
    return raftlog_staged_bytes(commit->log) >=
           commit->config->memory.pending_bytes / NK_GROUP_COMMIT_DIVISOR;
}

enum nk_err group_commit_check_writable(const struct group_commit *commit, const char **out_message)
{
    /* The flag remains set during a retry. */
    if (commit->disk->log_full) {
        *out_message = disk_full_message(commit->disk);
        return NK_NO_SPACE;
    }
    *out_message = commit->resource_shortage
                       ? HOST_SHORTAGE_TEXT
                       : "OVERLOADED: the disk cannot keep up with the write rate";
    bool blocked =
        commit->resource_shortage || commit->disk->log_stalled_us != 0 || commit->retry_us != 0;
    return blocked ? NK_BUSY : NK_OK;
}

enum nk_err group_commit_delay_cause(const struct group_commit *commit)
{
    return commit->disk->log_full ? NK_NO_SPACE : commit->resource_shortage ? NK_BUSY : NK_TIMEOUT;
}

size_t group_commit_bytes(const struct group_commit *commit)
{
    return raftlog_staged_bytes(commit->log) + commit->bytes;
}

bool group_commit_is_running(const struct group_commit *commit, uint64_t *out_started_us)
{
    if (commit->running) {
        *out_started_us = commit->started_us;
    }
    return commit->running;
}

bool group_commit_idle(const struct group_commit *commit)
{
    return !commit->running && raftlog_staged_bytes(commit->log) == 0;
}

enum nk_err group_commit_fault(const struct group_commit *commit)
{
    return commit->fault;
}

void group_commit_open(const struct nk_service_context *context, struct raftlog *log,
                       struct disk *disk, struct group_commit **out_commit)
{
    struct group_commit *commit = nk_alloc_zero(1, sizeof *commit);
    commit->env = context->env;
    commit->config = context->config;
    commit->log = log;
    commit->disk = disk;
    commit->next_position = nk_alloc_zero(context->config->cluster.total_shards + (size_t)1,
                                          sizeof *commit->next_position);
    commit->job.run = write_log;
    commit->job.done = log_written;
    *out_commit = commit;
}

void group_commit_close(struct group_commit **commit)
{
    if (*commit == NULL) {
        return;
    }
    nk_free((*commit)->next.items);
    nk_free((*commit)->current.items);
    nk_free((*commit)->durable.items);
    nk_free((*commit)->next_position);
    nk_free(*commit);
    *commit = NULL;
}
