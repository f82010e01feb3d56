/* Each replica is polled until it has completed the flush or compaction. */

#include "services/admin/jobs/maintenance.h"

#include <stdio.h>

/* How long to wait for an unresponsive replica. */
#define REPLICA_TIMEOUT_US (10 * NK_US_PER_SEC)

static void report_maintenance_result(struct task *task)
{
    struct job *job = task->job;
    if (task_succeeded(task)) {
        job_set_message(job, "shard %u was %s on all replicas", job->record->shard,
                        job->operation->kind == KIND(FLUSH) ? "flushed" : "compacted");
    }
}

static void call_replicas(struct task *task)
{
    struct job *job = task->job;
    const Norikv__Internal__V1__ReadPoint *point =
        task_succeeded(task) ? task_response(task, &norikv__internal__v1__read_point__descriptor)
                             : NULL;
    if (point != NULL && point->never_written) {
        job_set_message(job, "shard %u has never been written", job->record->shard);
        return;
    }
    Norikv__Internal__V1__StorageRequest request = NORIKV__INTERNAL__V1__STORAGE_REQUEST__INIT;
    request.operation = job->operation->id;
    for (size_t i = 0; point != NULL && i < point->n_nodes; i++) {
        struct nk_call call = {
            .callee = NK_CALLEE_SHARDHOST,
            .shard = job->record->shard,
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
    task_read_point(task, task->job->record->shard, NULL, call_replicas);
}

static const struct step steps[] = {
    {.name = "waiting for the replicas", .stage = 1, .begin = start_maintenance},
    {0},
};

const struct job_type maintenance_job_type = {.steps = steps, .ignores_target = true};
