/* Each replica is polled until it has completed the flush or compaction. */

#include "services/admin/jobs/maintenance.h"

#include <stdio.h>

#include "common/base/backoff.h"

/* How long to wait for an unresponsive replica. */
#define REPLICA_TIMEOUT_US (10 * NK_US_PER_SEC)

/* The tasks hold no buffers, so all of them should run at once. The runner reduces this number to
 * an eighth under the smallest memory limit. */
#define PARALLEL_TASKS     (8 * NK_COMPACT_SHARDS_MAX)

/* How often a shard is started again because a replica was missing, and the pauses before that. */
#define RETRIES_MAX        5U
#define RETRY_PAUSE_US     (100 * NK_US_PER_MS)
#define RETRY_PAUSE_US_MAX (2 * NK_US_PER_SEC)

struct maintenance {
    uint32_t retries;
};

static void start_maintenance(struct task *task);

static size_t count_shards(struct job *job)
{
    return job->record->compact_shards != NULL ? job->record->compact_shards->n_shards : 1;
}

static uint32_t shard_of(const struct task *task)
{
    const Norikv__V1__CompactShardsRequest *list = task->job->record->compact_shards;
    return list != NULL ? list->shards[task->index] : task->job->record->shard;
}

static const char *past_participle(const struct job *job)
{
    return job->operation->kind == KIND(FLUSH) ? "flushed" : "compacted";
}

static void report_maintenance_result(struct task *task)
{
    struct job *job = task->job;
    struct maintenance *maintenance = task->state;

    /* A move may have removed the replica since the leader listed it, so request the list again.
     * The other replicas do not repeat a compaction for the same operation. */
    if (task->err == NK_NOT_FOUND && maintenance->retries < RETRIES_MAX) {
        task_pause(task, nk_backoff(RETRY_PAUSE_US, RETRY_PAUSE_US_MAX, maintenance->retries++),
                   start_maintenance);
    } else if (task_succeeded(task)) {
        job_set_message(job, "shard %u was %s on all replicas", shard_of(task),
                        past_participle(job));
    }
}

/* Replaces the message of the last task with a summary of all tasks. */
static void report_all_shards(struct job *job)
{
    if (count_shards(job) > 1) {
        char memory[ADMIN_TEXT_SIZE];
        struct nk_text shards;
        nk_text_init(&shards, memory, sizeof memory);
        job_format_shards(job->record->compact_shards->shards, count_shards(job), &shards);
        job_set_message(job, "%s were %s on all replicas", memory, past_participle(job));
    }
}

/* Returns whether point->nodes[i] is running and is receiving a copy of the shard. Waiting for the
 * copy could take hours, during which no backup could start. */
static bool is_receiving_copy(const struct task *task, const Norikv__Internal__V1__ReadPoint *point,
                              size_t i)
{
    const struct nk_cluster *cluster = nk_gossip_client_cluster(task->job->admin->gossip_client);
    const struct nk_cluster_member *host = nk_cluster_member(cluster, point->nodes[i], "shardhost");
    bool is_copying = i < NK_CLUSTER_REPLICAS_MAX && (point->copying >> i & 1) != 0;
    return is_copying && host != NULL && host->state == NK_MEMBER_ALIVE;
}

static void call_replicas(struct task *task)
{
    struct job *job = task->job;
    const Norikv__Internal__V1__ReadPoint *point =
        task_succeeded(task) ? task_response(task, &norikv__internal__v1__read_point__descriptor)
                             : NULL;
    if (point != NULL && point->never_written) {
        job_set_message(job, "shard %u has never been written", shard_of(task));
        return;
    }
    Norikv__Internal__V1__StorageRequest request = NORIKV__INTERNAL__V1__STORAGE_REQUEST__INIT;
    request.operation = job->operation->id;
    for (size_t i = 0; point != NULL && i < point->n_nodes; i++) {
        if (is_receiving_copy(task, point, i)) {
            continue;
        }
        struct nk_call call = {
            .callee = NK_CALLEE_SHARDHOST,
            .shard = shard_of(task),
            .op = job->operation->kind == KIND(FLUSH) ? SHARD_OP(FLUSH) : SHARD_OP(COMPACT),
            .timeout_us = REPLICA_TIMEOUT_US,
            .polls = true,
        };
        (void)snprintf(call.node_id, sizeof call.node_id, "%s", point->nodes[i]);
        request.index = point->index;
        task_call(task, call, &request.base, report_maintenance_result);
    }
}

static void start_maintenance(struct task *task)
{
    task_read_point(task, shard_of(task), NULL, call_replicas);
}

static const struct step steps[] = {
    {.name = "waiting for the replicas",
     .stage = 1,
     .count = count_shards,
     .parallel = PARALLEL_TASKS,
     .begin = start_maintenance,
     .end = report_all_shards},
    {0},
};

const struct job_type maintenance_job_type = {
    .steps = steps, .task_state_size = sizeof(struct maintenance), .ignores_target = true};
