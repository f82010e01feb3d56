/* Flush and compaction of one shard: each replica is asked until it has done it. */

#include "services/admin/jobs/maintenance.h"

#include <stdio.h>

#define PATIENCE_US (10 * NK_US_PER_SEC) /* for a replica that does not answer */

static void ended(struct task *task)
{
    struct job *job = task->job;
    if (task_succeeded(task)) {
        job_set_message(job, "shard %u is %s on all its replicas", job->order->shard,
                        job->operation->kind == KIND(FLUSH) ? "flushed" : "compacted");
    }
}

static void ask_replicas(struct task *task)
{
    struct job *job = task->job;
    const Norikv__Internal__V1__ReadPoint *point =
        task_succeeded(task) ? task_response(task, &norikv__internal__v1__read_point__descriptor)
                             : NULL;
    if (point != NULL && point->never_written) {
        job_set_message(job, "shard %u has never been written", job->order->shard);
        return;
    }
    Norikv__Internal__V1__TreeRequest request = NORIKV__INTERNAL__V1__TREE_REQUEST__INIT;
    request.operation = job->operation->id;
    for (size_t i = 0; point != NULL && i < point->n_nodes; i++) {
        struct nk_call call = {
            .callee = NK_CALLEE_SHARDHOST,
            .shard = job->order->shard,
            .op = job->operation->kind == KIND(FLUSH) ? SHARD_OP(FLUSH) : SHARD_OP(COMPACT),
            .patience_us = PATIENCE_US,
            .polls = true,
        };
        (void)snprintf(call.node_id, sizeof call.node_id, "%s", point->nodes[i]);
        request.index = point->index;
        task_call(task, call, &request.base, ended);
    }
}

static void begin(struct task *task)
{
    task_read_point(task, task->job->order->shard, false, ask_replicas);
}

static const struct step steps[] = {
    {.name = "waiting for the replicas", .stage = 1, .begin = begin},
    {0},
};

const struct job_type maintenance_job_type = {.steps = steps, .ignores_target = true};
