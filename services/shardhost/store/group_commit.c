/* A write in ten files (/README.md): replica.c -> this file -> kv/apply.c.
 *
 * raftlog/ writes the records; the tick of the role (shardhost.c) then tells each shard what is
 * durable, and the shard commits and applies. */

#include "services/shardhost/store/group_commit.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/injected_bug.h"
#include "common/base/limits.h"
#include "common/base/units.h"

#define RETRY_US NK_US_PER_SEC /* after a full disk, or a shortage of descriptors */

/* A shard that waits until everything up to raft's `persist_id` is durable. */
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
    struct raftlog *log;
    struct disk *disk;

    struct waiter_list next;    /* for the next group commit; each shard at most once */
    size_t *next_position;      /* by shard: its place in `next`, from 1 on; 0: it is not there */
    struct waiter_list current; /* for the running one */
    struct waiter_list durable; /* for group_commit_take_durable */
    size_t durable_taken;       /* how many of them it has returned */

    struct nk_job job;
    enum nk_err job_err; /* the worker's until the job is done */
    enum nk_err fault;
    bool running;      /* also while it waits to be tried again */
    uint64_t retry_us; /* when to try it again; 0: it is being written */
    bool lacks_file;   /* it was put off for want of a file descriptor or kernel memory */
    size_t bytes;      /* of the running one */
    uint64_t begun;    /* group commits */
};

static void take_next(struct group_commit *commit, struct waiter_list *to);
static void move_waiters(struct waiter_list *from, struct waiter_list *to);
static void submit(struct group_commit *commit);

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
            submit(commit);
        }
        return;
    }
    size_t bytes = raftlog_staged_bytes(commit->log);
    if (!raftlog_begin(commit->log)) {
        take_next(commit, &commit->durable); /* nothing to write: they are durable already */
        return;
    }
    commit->bytes = bytes;
    commit->running = true;
    commit->begun++;
    take_next(commit, NK_BUG_INJECTED(answer_before_fsync) ? &commit->durable : &commit->current);
    submit(commit);
}

static void take_next(struct group_commit *commit, struct waiter_list *to)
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

static void submit(struct group_commit *commit)
{
    uint64_t now_us = nk_mono_us(&commit->env->clock);
    bool submitted = nk_worker_submit(&commit->env->worker, NK_LANE_LOG, &commit->job) == NK_OK;
    commit->disk->commit_since_us = submitted ? now_us : 0;
    commit->retry_us = submitted ? 0 : now_us; /* one job: the lane is never full in practice */
}

static void write_log(struct nk_job *job)
{
    struct group_commit *commit = NK_CONTAINER_OF(job, struct group_commit, job);
    commit->job_err = raftlog_write(commit->log);
}

static void log_written(struct nk_job *job)
{
    struct group_commit *commit = NK_CONTAINER_OF(job, struct group_commit, job);
    uint64_t now_us = nk_mono_us(&commit->env->clock);
    uint64_t took_us = now_us - commit->disk->commit_since_us;
    commit->disk->commit_since_us = 0;
    commit->lacks_file = commit->job_err == NK_BUSY;
    if (commit->job_err == NK_NO_SPACE) {
        commit->retry_us = now_us + RETRY_US;
        disk_set_log_full(commit->disk, true);
    } else if (commit->job_err == NK_BUSY) {
        commit->retry_us = now_us + RETRY_US;
        disk_note_shortage(commit->disk, "a group commit");
    } else if (commit->job_err != NK_OK) {
        commit->fault = commit->job_err;
    } else {
        commit->running = false;
        raftlog_end(commit->log);
        disk_note_commit(commit->disk, now_us, took_us);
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
    return commit->begun + 1;
}

bool group_commit_written(const struct group_commit *commit, uint64_t number)
{
    return number < commit->begun + !commit->running;
}

bool group_commit_full(const struct group_commit *commit)
{
    return raftlog_staged_bytes(commit->log) >= NK_GROUP_COMMIT_BYTES_MAX;
}

enum nk_err group_commit_refusal(const struct group_commit *commit, const char **out_message)
{
    if (commit->disk->log_full) { /* also while it is tried again */
        *out_message = disk_full_message(commit->disk);
        return NK_NO_SPACE;
    }
    *out_message =
        commit->lacks_file ? HOST_SHORTAGE_TEXT : "OVERLOADED: the disk does not keep up";
    bool waits = commit->lacks_file || commit->disk->log_stalled_us != 0 || commit->retry_us != 0;
    return waits ? NK_BUSY : NK_OK;
}

enum nk_err group_commit_obstacle(const struct group_commit *commit)
{
    return commit->disk->log_full ? NK_NO_SPACE : commit->lacks_file ? NK_BUSY : NK_TIMEOUT;
}

size_t group_commit_bytes(const struct group_commit *commit)
{
    return raftlog_staged_bytes(commit->log) + commit->bytes;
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
