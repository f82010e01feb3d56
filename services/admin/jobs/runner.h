#pragma once

/* How an operation runs.  It is a list of steps; a step is a number of tasks, of which some run at
 * a time; a task is a chain of functions, each of which ends by saying what the next one waits for:
 *
 *     static void begin(struct task *task)  { task_call(task, ..., answered); }
 *     static void answered(struct task *task) { task_run_on_worker(task, write_run, written); }
 *     static void written(struct task *task)  { }      it waits for nothing, so the task ends
 *
 * After job_fail or a cancellation no further function of a task is called.  Once their jobs have
 * ended, the clean-up steps run.
 *
 * Steps belong to stages, and the journal has the stage before its first step begins.  Another
 * admin process goes on with the first step of that stage, so a stage may run many times.
 *
 * Loop thread, but for the `run` of a job. */

#include "services/admin/state/user_store.h"

#define JOB_CALL_TIMEOUT_US (60 * NK_US_PER_SEC) /* for a shard that has no leader */
#define JOB_CANCELED_TEXT   "it was cancelled"

struct job;
struct task;
typedef void task_function(struct task *task);

struct step {
    const char *name;                 /* for people: "copying shards" */
    uint32_t stage;                   /* rising; 0: it runs whatever the stage is */
    size_t (*count)(struct job *job); /* of tasks; NULL: one */
    size_t parallel;                  /* 0: one */
    task_function *begin;
    void (*end)(struct job *job); /* after the last task; may be NULL */
};

struct job_type {
    const struct step *steps;   /* both end with a step without a name */
    const struct step *cleanup; /* may be NULL */
    uint32_t final_stage;       /* from here on a cancellation comes too late; 0: never */
    size_t state_size;          /* of work->state and task->state, which begin as zeros */
    size_t task_state_size;
    void (*release)(struct job *job); /* free what these hold; may be NULL */
    void (*release_task)(struct task *task);
    void (*each_second)(struct job *job); /* may be NULL */

    /* Set if the operation never accesses the backup target. */
    bool ignores_target;

    /* Set if the final stage and the cleanup return the cluster to service. They are then resumed
     * after any number of crashes. */
    bool must_finish;
};

struct job {
    struct admin *admin;
    const struct job_type *kind;
    Norikv__Internal__V1__JobRecord *order; /* a copy of the journal's; job_save writes it back */
    Norikv__V1__Operation *operation;       /* in it */
    void *state;

    /* Of work.c. */
    uint64_t epoch;  /* of the journal */
    uint64_t ticket; /* that the next step waits for */
    const struct step *step;
    bool step_begun;
    bool skip_remaining_steps;
    bool halting; /* the tasks of the step end, and no more begin */
    size_t next_index;
    size_t task_count;
    size_t worker_count;
    struct nk_list tasks;
    uint64_t paced_until_us;
    uint64_t second_us;
};

struct task {
    struct job *job;
    size_t index; /* in its step */
    void *state;

    /* The outcome of what it has waited for.  Of several calls: the first that failed. */
    enum nk_err err;
    struct nk_text reason;
    struct nk_buf response; /* of the last call */

    /* Called with the response of each call that succeeds, if the task sets it. */
    void (*on_response)(struct task *task, struct nk_bytes response);

    /* Of work.c. */
    struct nk_list link;
    struct nk_list calls;
    struct nk_job worker_job;
    task_function *run; /* of the job; NULL: there is none */
    bool worker_submitted;
    uint64_t wake_us;
    uint64_t ticket; /* The journal ticket that `next` waits for. */
    task_function *next;
    const struct system_record *record;
    task_function *after_users;
    struct {
        uint32_t shard;
        bool find_keys;
        task_function *next;
    } read_point;
    struct nk_arena arena;
    char reason_memory[ADMIN_TEXT_SIZE];
};

/* ---- For operations.c ---- */

struct job *job_start(struct admin *admin, const struct job_type *kind,
                      const Norikv__Internal__V1__JobRecord *order);

/* Goes on.  True: all steps have ended, or the journal is of another epoch and no job runs any
 * more.  Else lowers *next_us to when it wants to be called again. */
bool job_tick(struct job *job, uint64_t *next_us);

/* Halts the operation without recording a result, so that another process can resume it. The
 * caller must still call job_tick until it returns true. */
void job_detach(struct job *job);

/* Returns whether this process may still record the results of the job. Accepts NULL. */
bool job_is_attached(const struct job *job);

/* Returns whether a worker thread is running on behalf of the job. Accepts NULL. */
bool job_uses_worker(const struct job *job);

void job_free(struct job **job); /* no job runs */

/* ---- For the kinds ---- */

/* The first failure counts.  In the clean-up it only ends that step. */
void job_fail(struct job *job, const char *format, ...) __attribute__((format(printf, 2, 3)));

/* What the operation says when it has ended. */
void job_set_message(struct job *job, const char *format, ...)
    __attribute__((format(printf, 2, 3)));

/* Completes the operation successfully when the current step ends. */
void job_skip_remaining_steps(struct job *job);

/* Copies the order into the journal, which is saved soon. */
void job_save(struct job *job);

/* Sends a request to the shardhost of a node, and waits for nothing. */
void job_notify_shardhost(struct job *job, const char *node_id, uint32_t shard,
                          Norikv__Internal__V1__ShardOp op, const ProtobufCMessage *request);

/* "shard 3", "shards 3, 7 and 12 more"; nothing for none. */
void job_format_shards(const uint32_t *shards, size_t count, struct nk_text *out);

/* True: task->err is NK_OK.  Else the operation fails with the reason. */
bool task_succeeded(struct task *task);
void task_finish(struct task *task); /* the same, as the last function of a task */

/* `call` has callee, shard, op and patience; the rest is filled in.  Several may be begun at once,
 * with the same `next`. */
void task_call(struct task *task, struct nk_call call, const ProtobufCMessage *request,
               task_function *next);

/* Decodes task->response; it lives until the next call of this.  NULL: the operation fails. */
void *task_response(struct task *task, const ProtobufCMessageDescriptor *type);

/* `run` happens on a worker, and sets task->err and task->reason.  It may read what is constant
 * during the step, and change what only this task uses. */
void task_run_on_worker(struct task *task, task_function *run, task_function *next);

/* Saves the order and all other changes to the journal, and continues once they are durable. */
void task_save(struct task *task, task_function *next);

/* Continues with `next` once `ticket` of `record` is complete. */
void task_await_record(struct task *task, const struct system_record *record, uint64_t ticket,
                       task_function *next);

/* Continues with `next` once the users are loaded. `next` may then access them. */
void task_load_users(struct task *task, task_function *next);

void task_pause(struct task *task, uint64_t pause_us, task_function *next);

/* Waits until backup.rate_limit_bytes_per_s allows that many more. */
void task_pace(struct task *task, uint64_t bytes, task_function *next);

/* Obtains a ReadPoint of the shard in task->response. Only its `never_written` field shows that the
 * shard is empty; every error is a failure. */
void task_read_point(struct task *task, uint32_t shard, bool find_keys, task_function *next);
