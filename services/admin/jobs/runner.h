#pragma once

/* Runs one operation as a resumable job. A job is a list of steps, and a step consists of tasks
 * that run with limited parallelism. A task is a chain of functions, each of which starts an
 * asynchronous action and names the function to call when the action completes:
 *
 *   static void fetch(struct task *task) { task_call(task, ..., store); }
 *   static void store(struct task *task) { task_run_on_worker(task, write, task_finish); }
 *
 * A task finishes when a function returns without starting an action. After job_fail or a
 * cancellation, no further task function is called. The cleanup steps run once all worker calls
 * have returned.
 *
 * Steps are grouped into stages. A stage is saved in the admin state before its first step starts,
 * and another admin process resumes at the first step of that stage. Stages must therefore be
 * idempotent.
 *
 * Everything runs on the event loop thread, except for functions passed to task_run_on_worker as
 * `run`. */

#include "services/admin/state/admin_state.h"

/* How long an operation waits for a shard that has no leader. */
#define JOB_CALL_TIMEOUT_US (60 * NK_US_PER_SEC)
#define JOB_CANCELED_TEXT   "operation canceled"

struct job;
struct task;
typedef void task_function(struct task *task);

struct step {
    /* The text that is shown to the user, such as "copying shards". */
    const char *name;

    /* Stages must not decrease within a list. A step with stage 0 runs in every stage. */
    uint32_t stage;

    /* Returns the number of tasks. If NULL, there is one task. */
    size_t (*count)(struct job *job);

    /* The maximum number of concurrent tasks, which a small memory limit reduces. A value of 0
     * means 1. */
    size_t parallel;
    task_function *begin;

    /* Called after the last task has finished. May be NULL. */
    void (*end)(struct job *job);
};

struct job_type {
    /* Both lists are terminated by a step without a name. `cleanup` may be NULL. */
    const struct step *steps;
    const struct step *cleanup;

    /* The first stage that ignores cancellation, or 0 if the job can always be canceled. */
    uint32_t final_stage;

    /* The sizes of job->state and task->state, which are zero-initialized. */
    size_t state_size;
    size_t task_state_size;

    /* These optional callbacks free the resources that job->state and task->state hold. */
    void (*release)(struct job *job);
    void (*release_task)(struct task *task);

    /* Called once a second while the job runs. May be NULL. */
    void (*each_second)(struct job *job);

    /* Set if the operation never accesses the backup target. */
    bool ignores_target;

    /* Set if the final stage and the cleanup are required to make the cluster available again. Both
     * are then resumed regardless of the number of crashes. */
    bool must_finish;
};

struct job {
    struct admin *admin;
    const struct job_type *kind;

    /* A copy of the record in the admin state, which job_save writes back. `operation` points into
     * it. */
    Norikv__Internal__V1__JobRecord *record;
    Norikv__V1__Operation *operation;
    void *state;

    /* The remaining fields are written only by runner.c. */
    uint64_t epoch;

    /* The ticket that must be complete before the next step starts. */
    uint64_t ticket;
    const struct step *step;
    bool step_begun;
    bool skip_remaining_steps;

    /* Set while the tasks of the current step are being stopped. No new tasks start. */
    bool halting;
    size_t next_index;
    size_t task_count;
    size_t worker_count;
    struct nk_list tasks;
    uint64_t paced_until_us;
    uint64_t next_second_us;
};

struct task {
    struct job *job;

    /* The index of the task within its step. */
    size_t index;
    void *state;

    /* The result of the last action. If several calls were started, this is the first error. */
    enum nk_err err;
    struct nk_text reason;

    /* The argument of a sequence of actions that several job types share. */
    void *context;

    /* The response to the last successful call. */
    struct nk_buf response;

    /* Called with the response of each call that succeeds, if the task sets it. */
    void (*on_response)(struct task *task, struct nk_bytes response);

    /* The remaining fields are private to runner.c. */
    struct nk_list link;
    struct nk_list calls;
    struct nk_job worker_job;

    /* The function to run on a worker thread, or NULL. */
    task_function *run;
    bool worker_submitted;
    uint64_t wake_us;

    /* The ticket of `record` that `next` waits for. */
    uint64_t ticket;
    task_function *next;
    const struct system_record *record;
    struct nk_arena arena;
    char reason_memory[ADMIN_TEXT_SIZE];
};

/* ---- Functions for the job queue ---- */

struct job *job_start(struct admin *admin, const struct job_type *kind,
                      const Norikv__Internal__V1__JobRecord *entry);

/* Advances the job. Returns true if all steps have finished, or if the job is detached and no
 * longer uses a worker. Otherwise, lowers *next_us to the deadline for the next call. */
bool job_tick(struct job *job, uint64_t *next_us);

/* Halts the operation without recording a result, so that another process can resume it. The
 * caller must still call job_tick until it returns true. */
void job_detach(struct job *job);

/* Returns whether this process may still record the results of the job. Accepts NULL. */
bool job_is_attached(const struct job *job);

/* Returns whether a worker thread is running on behalf of the job. Accepts NULL. */
bool job_uses_worker(const struct job *job);

/* Frees the job and sets *job to NULL. The job must not be using a worker thread. */
void job_free(struct job **job);

/* ---- Functions for job types ---- */

/* Fails the job with the given message. Only the first failure is reported. During cleanup, a
 * failure only stops the current step. */
void job_fail(struct job *job, const char *format, ...) __attribute__((format(printf, 2, 3)));

/* Sets the message that the operation reports when it has finished. */
void job_set_message(struct job *job, const char *format, ...)
    __attribute__((format(printf, 2, 3)));

/* Completes the operation successfully when the current step ends. */
void job_skip_remaining_steps(struct job *job);

/* Copies the job's record to the admin state and requests a write. */
void job_save(struct job *job);

/* Sends a request to a node's shardhost without waiting for the response. */
void job_notify_shardhost(struct job *job, const char *node_id, uint32_t shard,
                          Norikv__Internal__V1__ShardOp op, const ProtobufCMessage *request);

/* Appends a list such as "shard 3" or "shards 3, 7 and 12 more". Appends nothing if `count` is
 * 0. */
void job_format_shards(const uint32_t *shards, size_t count, struct nk_text *out);

/* Returns true if task->err is NK_OK. Otherwise, fails the job with task->reason. */
bool task_succeeded(struct task *task);

/* Like task_succeeded, for use as the last function of a task. */
void task_finish(struct task *task);

/* Starts an RPC. The caller sets the callee, shard, operation and timeout of `call`. A task may
 * start several calls at once if they all have the same `next`. */
void task_call(struct task *task, struct nk_call call, const ProtobufCMessage *request,
               task_function *next);

/* Decodes task->response. The result is valid until the next call of this function. If decoding
 * fails, fails the job and returns NULL. */
void *task_response(struct task *task, const ProtobufCMessageDescriptor *type);

/* Calls `run` on a worker thread, and then continues with `next`. `run` must set task->err and
 * task->reason. It may read only data that is constant during the step, and write only data that
 * belongs to this task. */
void task_run_on_worker(struct task *task, task_function *run, task_function *next);

/* Saves the job's record and all other changes to the admin state, and continues once they are
 * durable. */
void task_save(struct task *task, task_function *next);

/* Continues with `next` once `ticket` of `record` is complete. */
void task_await_record(struct task *task, const struct system_record *record, uint64_t ticket,
                       task_function *next);

/* Continues with `next` once the users are loaded. `next` may then access them. */
void task_load_users(struct task *task, task_function *next);

void task_pause(struct task *task, uint64_t pause_us, task_function *next);

/* Continues with `next` once backup.rate_limit_bytes_per_s allows another `bytes` bytes. */
void task_pace(struct task *task, uint64_t bytes, task_function *next);

/* Fetches the shard's ReadPoint into task->response. The shard may be treated as empty only if
 * `never_written` is set. An error must never be interpreted as an empty shard. `options` may be
 * NULL. */
void task_read_point(struct task *task, uint32_t shard,
                     const Norikv__Internal__V1__ReadPointRequest *options, task_function *next);
