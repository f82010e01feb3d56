/* A call is one put, get, remove or list that a job makes. It consists of one or more attempts. An
 * attempt owns copies of its arguments and results, because it may outlive the call. */

#include "services/admin/backup/retrying_target.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/backoff.h"
#include "common/base/list.h"
#include "common/base/prng.h"
#include "common/base/units.h"
#include "common/service/mutex.h"

#define REQUEST_TIMEOUT_US       (10 * NK_US_PER_SEC)
#define EXPEDITED_TIMEOUT_US     (5 * NK_US_PER_SEC)

/* A call that has made no progress for this long makes the target unhealthy. */
#define UNHEALTHY_AFTER_US       (10 * NK_US_PER_SEC)

#define BACKOFF_MIN_US           (100 * NK_US_PER_MS)
#define BACKOFF_MAX_US           (8 * NK_US_PER_SEC)

/* A waiting call checks this often whether its timeout has been shortened. */
#define WAIT_INTERVAL_US         (100 * NK_US_PER_MS)

#define PROBE_INTERVAL_US        (30 * NK_US_PER_SEC)
#define PROBE_RETRY_INTERVAL_US  (2 * NK_US_PER_SEC)

/* Each abandoned attempt occupies a thread. Health probes have a lower limit than other calls, so
 * that probes cannot exhaust the threads during a long outage. */
#define ABANDONED_MAX            ((size_t)128)
#define ABANDONED_MAX_FOR_PROBES ((size_t)32)

#define REASON_SIZE              ((size_t)1024)

enum method { METHOD_PUT, METHOD_GET, METHOD_REMOVE, METHOD_LIST, METHOD_FREE_BYTES };

struct attempt {
    struct nk_detached_call detached;
    const struct nk_target *target;
    enum method method;
    size_t size_max;

    /* The object for a put or a get. For a list, each struct nk_target_entry, followed by its
     * name and a NUL. For a measurement of the free space, a uint64_t. */
    struct nk_buf data;

    /* The bytes of the object or of the names that have been transferred so far. */
    struct nk_target_progress progress;
    enum nk_err err;
    char reason[REASON_SIZE];

    /* Links an abandoned attempt into the wrapper's list. */
    struct nk_list link;
    char name[];
};

struct caller {
    struct retrying_target *wrapper;
    uint64_t full_timeout_us;
    _Atomic uint64_t timeout_us;
    _Atomic bool timed_out;
};

struct call {
    struct caller *caller;
    enum method method;
    const char *name;
    struct nk_bytes data;
    size_t size_max;

    /* Receives the expiration time and the lock of the object. May be NULL. */
    struct nk_target_progress *result;

    /* The maximum number of bytes that any attempt has transferred. Only exceeding this number
     * counts as progress, so that a call still times out if its attempts keep failing at the same
     * point. */
    size_t bytes_max;

    /* The total backoff time since `progress_us`. This value enforces the timeout in environments
     * where sleeping does not advance the clock, such as the simulator. */
    uint64_t paused_us;

    /* Only the calling thread writes the remaining fields, and it holds the wrapper's lock.
     */
    struct nk_list link;

    /* When the call began or last made progress. */
    uint64_t progress_us;

    /* Whether the current attempt has hung. */
    bool hung;

    /* The most recent error, or "" if no attempt has failed. */
    char last_error[REASON_SIZE];
};

struct retrying_target {
    /* These fields are constant or atomic. */
    const struct nk_env *env;
    struct nk_target target;
    struct nk_target_ops ops;
    struct caller callers[TARGET_CALLER_COUNT];
    _Atomic bool stopping;
    _Atomic uint64_t retry_count;

    /* These fields are protected by `lock`. */
    struct nk_mutex lock;
    struct nk_list calls;
    struct nk_list abandoned;
    size_t abandoned_count;
    struct nk_prng jitter;

    /* The outcome of the call that completed last, and its error. */
    enum target_health last_outcome;
    char last_error[REASON_SIZE];

    /* These fields belong to the event loop. */
    enum target_health health;
    struct nk_job probe;
    bool probing;
    uint64_t last_probe_us;
    struct nk_gauge degraded_metric;
    struct nk_gauge abandoned_metric;
    struct nk_counter retries_metric;
};

static void copy_reason(char out[REASON_SIZE], const char *reason)
{
    struct nk_text text;
    nk_text_init(&text, out, REASON_SIZE);
    nk_text_add(&text, reason);
}

/* ---- Attempts ---- */

static void collect_entry(void *visitor, const struct nk_target_entry *entry)
{
    struct attempt *attempt = visitor;
    nk_buf_append(&attempt->data, nk_bytes_of(entry, sizeof *entry));
    nk_buf_append(&attempt->data, nk_bytes_of(entry->name, strlen(entry->name) + 1));
    nk_target_progress_set(&attempt->progress, attempt->data.size);
}

static void run_attempt(struct nk_detached_call *detached)
{
    struct attempt *attempt = NK_CONTAINER_OF(detached, struct attempt, detached);
    const struct nk_target_ops *ops = attempt->target->ops;
    void *ctx = attempt->target->ctx;
    struct nk_text reason;
    nk_text_init(&reason, attempt->reason, sizeof attempt->reason);
    switch (attempt->method) {
    case METHOD_PUT:
        attempt->err =
            ops->put(ctx, attempt->name, nk_buf_bytes(&attempt->data), &attempt->progress, &reason);
        break;
    case METHOD_GET:
        attempt->err = ops->get(ctx, attempt->name, attempt->size_max, &attempt->data,
                                &attempt->progress, &reason);
        break;
    case METHOD_REMOVE:
        attempt->err = ops->remove(ctx, attempt->name, &reason);
        break;
    case METHOD_LIST:
        attempt->err = ops->list(ctx, attempt->name, collect_entry, attempt, &reason);
        break;
    case METHOD_FREE_BYTES: {
        uint64_t bytes = 0;
        attempt->err = ops->free_bytes(ctx, &bytes, &reason);
        nk_buf_append(&attempt->data, nk_bytes_of(&bytes, sizeof bytes));
        break;
    }
    }
}

static struct attempt *new_attempt(const struct call *call)
{
    size_t name_size = strlen(call->name) + 1;
    struct attempt *attempt = nk_alloc_zero(1, sizeof *attempt + name_size);
    attempt->detached.run = run_attempt;
    attempt->target = &call->caller->wrapper->target;
    attempt->method = call->method;
    attempt->size_max = call->size_max;
    nk_buf_append(&attempt->data, call->data);
    memcpy(attempt->name, call->name, name_size);
    return attempt;
}

static void free_attempt(struct attempt *attempt)
{
    nk_buf_deinit(&attempt->data);
    nk_free(attempt);
}

static void abandon_attempt(struct retrying_target *wrapper, struct attempt *attempt)
{
    nk_mutex_lock(&wrapper->lock);
    nk_list_append(&wrapper->abandoned, &attempt->link);
    wrapper->abandoned_count++;
    nk_mutex_unlock(&wrapper->lock);
}

/* Frees the abandoned attempts that have finished, and returns how many are still running. */
static size_t reap_abandoned_attempts(struct retrying_target *wrapper)
{
    struct nk_list finished;
    nk_list_init(&finished);
    nk_mutex_lock(&wrapper->lock);
    NK_LIST_FOR_EACH_SAFE (struct attempt, attempt, &wrapper->abandoned, link) {
        if (nk_detached_finished(&attempt->detached)) {
            nk_list_remove(&attempt->link);
            nk_list_append(&finished, &attempt->link);
            wrapper->abandoned_count--;
        }
    }
    size_t count = wrapper->abandoned_count;
    nk_mutex_unlock(&wrapper->lock);
    NK_LIST_FOR_EACH_SAFE (struct attempt, attempt, &finished, link) {
        free_attempt(attempt);
    }
    return count;
}

/* An abandoned attempt may still take effect. If a remove overtook an abandoned put of the same
 * object, the object would reappear later, so the remove must wait. The reverse also applies. */
static bool may_start_attempt(const struct call *call)
{
    struct retrying_target *wrapper = call->caller->wrapper;
    nk_mutex_lock(&wrapper->lock);
    bool allowed = wrapper->abandoned_count < ABANDONED_MAX;
    NK_LIST_FOR_EACH (struct attempt, other, &wrapper->abandoned, link) {
        bool opposite = (call->method == METHOD_REMOVE && other->method == METHOD_PUT) ||
                        (call->method == METHOD_PUT && other->method == METHOD_REMOVE);
        allowed &= !opposite || strcmp(other->name, call->name) != 0 ||
                   nk_detached_finished(&other->detached);
    }
    nk_mutex_unlock(&wrapper->lock);
    return allowed;
}

/* ---- Calls ---- */

static uint64_t wrapper_now_us(const struct retrying_target *wrapper)
{
    return nk_mono_us(&wrapper->env->clock);
}

static uint64_t stalled_us(const struct call *call)
{
    return nk_max_u64(wrapper_now_us(call->caller->wrapper) - call->progress_us, call->paused_us);
}

static bool has_expired(const struct call *call)
{
    return atomic_load(&call->caller->wrapper->stopping) ||
           stalled_us(call) >= atomic_load(&call->caller->timeout_us);
}

static void record_error(struct call *call, const char *reason, bool hung)
{
    struct retrying_target *wrapper = call->caller->wrapper;
    nk_mutex_lock(&wrapper->lock);
    call->hung = hung;
    copy_reason(call->last_error, reason);
    nk_mutex_unlock(&wrapper->lock);
}

static void record_hang(struct call *call)
{
    char memory[REASON_SIZE];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    nk_text_printf(&reason, "the target %s is not responding", call->caller->wrapper->target.name);
    record_error(call, memory, true);
}

/* Restarts the timeout if a transfer has advanced, because a large object or listing can take
 * minutes. */
static void record_progress(struct call *call, size_t bytes)
{
    struct retrying_target *wrapper = call->caller->wrapper;
    if (bytes <= call->bytes_max) {
        return;
    }
    uint64_t now_us = wrapper_now_us(wrapper);
    call->bytes_max = bytes;
    call->paused_us = 0;
    nk_mutex_lock(&wrapper->lock);
    call->progress_us = now_us;
    call->hung = false;
    call->last_error[0] = '\0';
    nk_mutex_unlock(&wrapper->lock);
}

/* Makes one attempt and returns it when it has finished. Returns NULL if the attempt could not
 * start, or if the call expired and the attempt was abandoned. */
static struct attempt *make_attempt(struct call *call)
{
    struct retrying_target *wrapper = call->caller->wrapper;
    if (!may_start_attempt(call)) {
        record_hang(call);
        return NULL;
    }
    struct attempt *attempt = new_attempt(call);
    if (nk_detached_start(&wrapper->env->detached, &attempt->detached) != NK_OK) {
        free_attempt(attempt);
        record_error(call, "failed to create a thread to access the target", false);
        return NULL;
    }
    uint64_t advanced_us = wrapper_now_us(wrapper);
    size_t previous_bytes = 0;
    while (!nk_detached_wait(&wrapper->env->detached, &attempt->detached, WAIT_INTERVAL_US)) {
        size_t bytes = atomic_load(&attempt->progress.bytes);
        record_progress(call, bytes);
        advanced_us = bytes > previous_bytes ? wrapper_now_us(wrapper) : advanced_us;
        previous_bytes = bytes;
        uint64_t silent_us = wrapper_now_us(wrapper) - advanced_us;
        bool expired = has_expired(call);

        /* If the call expires during a retry, keep the previous attempt's error, because it is more
         * informative than a timeout. */
        if (silent_us >= UNHEALTHY_AFTER_US || (expired && call->last_error[0] == '\0')) {
            record_hang(call);
        }
        if (expired) {
            abandon_attempt(wrapper, attempt);
            return NULL;
        }
    }
    record_progress(call, atomic_load(&attempt->progress.bytes));
    return attempt;
}

/* Pauses for a jittered exponential backoff, or until the call expires. */
static void pause_before_retry(struct call *call, uint64_t retry)
{
    struct retrying_target *wrapper = call->caller->wrapper;
    nk_mutex_lock(&wrapper->lock);
    uint64_t remaining_us =
        nk_backoff_jittered(BACKOFF_MIN_US, BACKOFF_MAX_US, retry, &wrapper->jitter);
    nk_mutex_unlock(&wrapper->lock);
    while (remaining_us > 0 && !has_expired(call)) {
        uint64_t pause_us = nk_min_u64(remaining_us, WAIT_INTERVAL_US);
        nk_detached_pause(&wrapper->env->detached, pause_us);
        call->paused_us += pause_us;
        remaining_us -= pause_us;
    }
}

/* A network file system reports an outage as a read error, so NK_CORRUPT is retried as well. An
 * object counts as corrupt only if it remains unreadable. */
static bool is_transient(enum nk_err err)
{
    return err == NK_IO || err == NK_CORRUPT;
}

/* Retries until an attempt has a final result, and moves the data of that attempt to *out_data.
 * Returns NK_TIMEOUT if the call expires first. */
static enum nk_err retry_call(struct call *call, struct nk_buf *out_data)
{
    struct retrying_target *wrapper = call->caller->wrapper;
    enum nk_err err = NK_TIMEOUT;
    for (uint64_t retry = 0; !atomic_load(&wrapper->stopping); retry++) {
        struct attempt *attempt = make_attempt(call);
        if (attempt != NULL) {
            err = attempt->err;
            record_error(call, attempt->reason, false);
            if (call->result != NULL) {
                call->result->expires_ms = attempt->progress.expires_ms;
                call->result->locked_for_ms = attempt->progress.locked_for_ms;
            }
            if (err == NK_OK && out_data != NULL) {
                nk_buf_deinit(out_data);
                *out_data = attempt->data;
                attempt->data = (struct nk_buf){0};
            }
            free_attempt(attempt);
            if (!is_transient(err)) {
                return err;
            }
        }
        pause_before_retry(call, retry);
        if (has_expired(call)) {
            return err == NK_CORRUPT && !call->hung ? err : NK_TIMEOUT;
        }
        atomic_fetch_add(&wrapper->retry_count, 1);
    }
    record_error(call, "the admin process is shutting down", false);
    return NK_TIMEOUT;
}

static void shorten_timeout(struct caller *caller)
{
    atomic_store(&caller->timeout_us, nk_min_u64(caller->full_timeout_us, EXPEDITED_TIMEOUT_US));
}

static enum nk_err run_call(struct call *call, struct nk_buf *out_data, struct nk_text *reason)
{
    struct retrying_target *wrapper = call->caller->wrapper;
    call->progress_us = wrapper_now_us(wrapper);
    nk_mutex_lock(&wrapper->lock);
    nk_list_append(&wrapper->calls, &call->link);
    nk_mutex_unlock(&wrapper->lock);

    enum nk_err err = retry_call(call, out_data);
    bool failed = err == NK_TIMEOUT || err == NK_DENIED;

    nk_mutex_lock(&wrapper->lock);
    nk_list_remove(&call->link);
    wrapper->last_outcome = !failed ? TARGET_HEALTHY : call->hung ? TARGET_HUNG : TARGET_FAILING;
    copy_reason(wrapper->last_error, call->last_error);
    nk_mutex_unlock(&wrapper->lock);

    if (err != NK_OK) {
        nk_text_add(reason, call->last_error);
    }
    if (err == NK_TIMEOUT) {
        nk_text_printf(reason, " (timed out after %" PRIu64 " s)",
                       stalled_us(call) / NK_US_PER_SEC);
        atomic_store(&call->caller->timed_out, true);
        shorten_timeout(call->caller);
    }
    return failed ? NK_IO : err;
}

/* ---- The retrying target ---- */

static enum nk_err wrapped_put(void *ctx, const char *name, struct nk_bytes data,
                               struct nk_target_progress *progress, struct nk_text *reason)
{
    struct call call = {
        .caller = ctx, .method = METHOD_PUT, .name = name, .data = data, .result = progress};
    return run_call(&call, NULL, reason);
}

static enum nk_err wrapped_get(void *ctx, const char *name, size_t size_max,
                               struct nk_buf *out_data, struct nk_target_progress *progress,
                               struct nk_text *reason)
{
    struct call call = {.caller = ctx,
                        .method = METHOD_GET,
                        .name = name,
                        .size_max = size_max,
                        .result = progress};
    nk_buf_clear(out_data);
    return run_call(&call, out_data, reason);
}

static enum nk_err wrapped_remove(void *ctx, const char *name, struct nk_text *reason)
{
    struct call call = {.caller = ctx, .method = METHOD_REMOVE, .name = name};
    return run_call(&call, NULL, reason);
}

static enum nk_err wrapped_list(void *ctx, const char *directory, nk_target_visit *visit,
                                void *visitor, struct nk_text *reason)
{
    struct call call = {.caller = ctx, .method = METHOD_LIST, .name = directory};
    struct nk_buf names = {0};
    enum nk_err err = run_call(&call, &names, reason);
    for (size_t offset = 0; offset < names.size;) {
        struct nk_target_entry entry;
        memcpy(&entry, names.data + offset, sizeof entry);
        entry.name = (const char *)names.data + offset + sizeof entry;
        visit(visitor, &entry);
        offset += sizeof entry + strlen(entry.name) + 1;
    }
    nk_buf_deinit(&names);
    return err;
}

static enum nk_err wrapped_free_bytes(void *ctx, uint64_t *out_bytes, struct nk_text *reason)
{
    struct call call = {.caller = ctx, .method = METHOD_FREE_BYTES, .name = ""};
    struct nk_buf bytes = {0};
    enum nk_err err = run_call(&call, &bytes, reason);
    if (err == NK_OK) {
        memcpy(out_bytes, bytes.data, sizeof *out_bytes);
    }
    nk_buf_deinit(&bytes);
    return err;
}

struct nk_target retrying_target_interface(struct retrying_target *wrapper,
                                           enum target_caller caller)
{
    struct nk_target wrapped = wrapper->target;
    wrapped.ops = &wrapper->ops;
    wrapped.ctx = &wrapper->callers[caller];
    return wrapped;
}

void retrying_target_reset(struct retrying_target *wrapper, enum target_caller caller)
{
    atomic_store(&wrapper->callers[caller].timeout_us, wrapper->callers[caller].full_timeout_us);
    atomic_store(&wrapper->callers[caller].timed_out, false);
}

void retrying_target_expedite(struct retrying_target *wrapper, enum target_caller caller)
{
    shorten_timeout(&wrapper->callers[caller]);
}

bool retrying_target_timed_out(const struct retrying_target *wrapper, enum target_caller caller)
{
    return atomic_load(&wrapper->callers[caller].timed_out);
}

bool retrying_target_is_retrying(struct retrying_target *wrapper, enum target_caller caller,
                                 struct nk_text *out_reason)
{
    bool retrying = false;
    nk_mutex_lock(&wrapper->lock);
    NK_LIST_FOR_EACH (struct call, call, &wrapper->calls, link) {
        retrying = call->caller == &wrapper->callers[caller] && call->last_error[0] != '\0';
        if (retrying) {
            nk_text_add(out_reason, call->last_error);
            break;
        }
    }
    nk_mutex_unlock(&wrapper->lock);
    return retrying;
}

/* ---- Health ---- */

/* A stalled call takes precedence over the last outcome, because a target may serve some calls
 * while others hang. */
static enum target_health assess_health(struct retrying_target *wrapper,
                                        char out_reason[REASON_SIZE])
{
    uint64_t now_us = wrapper_now_us(wrapper);
    nk_mutex_lock(&wrapper->lock);
    enum target_health health = wrapper->last_outcome;
    const char *reason = wrapper->last_error;
    NK_LIST_FOR_EACH (struct call, call, &wrapper->calls, link) {
        if (call->last_error[0] != '\0' && now_us >= call->progress_us + UNHEALTHY_AFTER_US) {
            health = call->hung ? TARGET_HUNG : TARGET_FAILING;
            reason = call->last_error;
            break;
        }
    }
    copy_reason(out_reason, reason);
    nk_mutex_unlock(&wrapper->lock);
    return health;
}

static void run_probe(struct nk_job *job)
{
    struct retrying_target *wrapper = NK_CONTAINER_OF(job, struct retrying_target, probe);
    struct call call = {
        .caller = &wrapper->callers[TARGET_CALLER_PROBE], .method = METHOD_LIST, .name = ""};
    char memory[1];
    struct nk_text ignored;
    nk_text_init(&ignored, memory, sizeof memory);
    (void)run_call(&call, NULL, &ignored);
}

static void finish_probe(struct nk_job *job)
{
    struct retrying_target *wrapper = NK_CONTAINER_OF(job, struct retrying_target, probe);
    wrapper->probing = false;
    wrapper->last_probe_us = wrapper_now_us(wrapper);
}

/* The probe interval grows with the number of abandoned attempts, because each abandoned attempt
 * may occupy a thread. */
static void start_probe_if_due(struct retrying_target *wrapper, size_t abandoned_count)
{
    uint64_t interval_us = wrapper->health == TARGET_HEALTHY
                               ? PROBE_INTERVAL_US
                               : PROBE_RETRY_INTERVAL_US * (1 + abandoned_count);
    if (wrapper->probing || abandoned_count >= ABANDONED_MAX_FOR_PROBES ||
        wrapper_now_us(wrapper) < wrapper->last_probe_us + interval_us) {
        return;
    }
    retrying_target_reset(wrapper, TARGET_CALLER_PROBE);
    wrapper->probing =
        nk_worker_submit(&wrapper->env->worker, NK_LANE_BACKGROUND, &wrapper->probe) == NK_OK;
}

enum target_health retrying_target_tick(struct retrying_target *wrapper, bool probe)
{
    if (atomic_load(&wrapper->stopping)) {
        return wrapper->health;
    }
    char reason[REASON_SIZE];
    enum target_health health = assess_health(wrapper, reason);
    if (health != wrapper->health && health == TARGET_HEALTHY) {
        nk_log_info(&wrapper->env->log, "admin.target", "backup target recovered",
                    NK_LOG_TEXT("target", wrapper->target.name));
    } else if (health != wrapper->health) {
        nk_log_warn(&wrapper->env->log, "admin.target",
                    health == TARGET_HUNG ? "backup target is not responding"
                                          : "backup target is failing",
                    NK_LOG_TEXT("reason", reason));
    }
    wrapper->health = health;
    size_t abandoned_count = reap_abandoned_attempts(wrapper);
    nk_gauge_set(&wrapper->degraded_metric, health != TARGET_HEALTHY);
    nk_gauge_set(&wrapper->abandoned_metric, (int64_t)abandoned_count);
    nk_counter_add(&wrapper->retries_metric, atomic_exchange(&wrapper->retry_count, 0));
    if (probe || health != TARGET_HEALTHY) {
        start_probe_if_due(wrapper, abandoned_count);
    }
    return health;
}

/* ---- Lifecycle ---- */

struct retrying_target *retrying_target_open(const struct nk_service_context *context,
                                             const struct nk_target *target)
{
    struct retrying_target *wrapper = nk_alloc_zero(1, sizeof *wrapper);
    wrapper->env = context->env;
    wrapper->target = *target;
    wrapper->ops = (struct nk_target_ops){
        .put = wrapped_put,
        .get = wrapped_get,
        .remove = wrapped_remove,
        .list = wrapped_list,
        .free_bytes = target->ops->free_bytes != NULL ? wrapped_free_bytes : NULL,
    };
    for (enum target_caller caller = 0; caller < TARGET_CALLER_COUNT; caller++) {
        wrapper->callers[caller].wrapper = wrapper;
        wrapper->callers[caller].full_timeout_us =
            caller == TARGET_CALLER_OPERATION
                ? context->config->backup.retry_timeout_ms * NK_US_PER_MS
                : REQUEST_TIMEOUT_US;
        retrying_target_reset(wrapper, caller);
    }
    nk_mutex_init(&wrapper->lock);
    nk_list_init(&wrapper->calls);
    nk_list_init(&wrapper->abandoned);
    nk_prng_init(&wrapper->jitter, context->env->random_seed);
    wrapper->probe = (struct nk_job){.run = run_probe, .done = finish_probe};
    nk_registry_gauge(
        context->metrics, "backup_target_degraded",
        "Whether the backup location is returning errors or not responding (1 if so, 0 otherwise).",
        &wrapper->degraded_metric);
    nk_registry_gauge(
        context->metrics, "backup_target_abandoned_calls",
        "Number of requests to the backup location that have timed out but are still running.",
        &wrapper->abandoned_metric);
    nk_registry_counter(context->metrics, "backup_target_retries_total",
                        "Total number of requests to the backup location that were retried after a "
                        "transient error.",
                        &wrapper->retries_metric);
    return wrapper;
}

void retrying_target_stop(struct retrying_target *wrapper)
{
    atomic_store(&wrapper->stopping, true);
    if (wrapper->target.ops->interrupt != NULL) {
        wrapper->target.ops->interrupt(wrapper->target.ctx);
    }
}

bool retrying_target_is_probing(const struct retrying_target *wrapper)
{
    return wrapper->probing;
}

void retrying_target_close(struct retrying_target **wrapper)
{
    if (*wrapper == NULL) {
        return;
    }
    size_t running_count = reap_abandoned_attempts(*wrapper);
    NK_ASSERT(running_count == 0 && nk_list_empty(&(*wrapper)->calls));
    nk_mutex_deinit(&(*wrapper)->lock);
    nk_free(*wrapper);
    *wrapper = NULL;
}
