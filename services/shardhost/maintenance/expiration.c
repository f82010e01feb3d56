/* A shard has at most one sweep in progress:
 *
 *   WAITING --timer--> PLANNING --worker done--> PROPOSED --applied--> WAITING
 *
 * Sweeps are paced by a window rather than by a rate, because a fixed rate could be lower than the
 * rate at which clients write keys with a TTL. The window limits the records that are planned or
 * proposed but not applied, across all shards. However many keys expire at once, a client's write
 * therefore waits behind a few milliseconds of sweeping at most. Shards with a backlog are swept in
 * round-robin order.
 *
 * Nothing here is persisted. The state machine records when the next sweep is due. */

#include "services/shardhost/maintenance/expiration.h"

#include "common/base/alloc.h"
#include "services/shardhost/replica/disk_pressure.h"

/* No job starts while this many records are proposed, counting JOB_RECORDS for each running job. */
#define WINDOW_RECORDS      ((size_t)4096)

/* A job plans the sweeps of several shards, and stops once it has examined JOB_RECORDS records. The
 * number of jobs is low because they share the read workers with gets. */
#define JOBS_MAX            ((size_t)2)
#define JOB_SHARDS_MAX      ((size_t)32)
#define JOB_RECORDS         KV_SWEEP_RECORDS_MAX

/* An index is pruned when it has this many records more than twice the shard's keys. */
#define PRUNE_SLACK_RECORDS ((uint64_t)1024)

enum sweep_state {
    SWEEP_WAITING,
    SWEEP_PLANNING,
    SWEEP_PROPOSED,
};

/* The state of one shard. It outlives the replica, and is reset when this host leads a new term. */
struct shard_sweeps {
    uint32_t id;
    raft_term term;
    enum sweep_state state;

    /* The node in expiration->timers while the shard is waiting for a sweep that will be needed. */
    struct nk_heap_node timer;

    /* The monotonic time before which no sweep starts, unless it prunes. */
    uint64_t not_before_us;

    /* Whether the index is being pruned, and the position that pruning has reached. */
    bool pruning;
    struct kv_index_position prune_position;

    /* The number of index records at which to check whether pruning is needed. */
    uint64_t prune_check_count;

    /* The sweep in progress. `link` is its node in expiration->proposed. */
    struct {
        struct nk_list link;
        enum kv_sweep_goal goal;
        raft_index index;
        size_t record_count;
        struct kv_index_position next;
        bool has_more;
    } current;
};

struct expiration {
    /* Indexed by shard ID. */
    struct shard_sweeps *shards;
    struct nk_heap timers;
    struct nk_list proposed;
    size_t proposed_record_count;
    size_t job_count;
};

struct planned_sweep {
    struct replica *replica;
    struct kv_sweep sweep;
    enum nk_err err;
};

struct sweep_job {
    struct nk_job job;
    struct host *host;
    struct planned_sweep sweeps[JOB_SHARDS_MAX];
    size_t count;

    /* The worker has planned this many of the sweeps. */
    size_t planned_count;
};

/* Returns the replica of the shard if it is still the leader in shard->term, or NULL. */
static struct replica *leading_replica(const struct host *host, const struct shard_sweeps *shard)
{
    struct replica *replica = host->by_shard[shard->id];
    return replica != NULL && replica->is_leader && replica->term == shard->term ? replica : NULL;
}

/* ---- Scheduling ---- */

static void check_need_for_pruning(struct shard_sweeps *shard, const struct replica *replica)
{
    uint64_t count = kv_index_record_count(replica->kv);
    shard->prune_check_count =
        nk_min_u64(shard->prune_check_count, 2 * count + PRUNE_SLACK_RECORDS);
    if (!shard->pruning && count >= shard->prune_check_count) {
        struct lsm_shape shape;
        lsm_get_shape(replica->db, &shape);
        shard->pruning = count >= 2 * kv_user_key_count(replica->kv, &shape) + PRUNE_SLACK_RECORDS;
        shard->prune_position = (struct kv_index_position){0};
        shard->prune_check_count = count + PRUNE_SLACK_RECORDS;
    }
}

/* Returns the monotonic time at which a sweep should remove the records that are due. */
static uint64_t expiration_time_us(const struct shard_sweeps *shard, const struct replica *replica,
                                   uint64_t now_us)
{
    uint64_t log_ms = log_clock_now_ms(&replica->clock, now_us);
    uint64_t due_ms = kv_index_due_ms(replica->kv);
    uint64_t delay_ms = nk_min_u64(due_ms - nk_min_u64(due_ms, log_ms), EXPIRATION_DELAY_MS_MAX);
    return nk_max_u64(now_us + delay_ms * NK_US_PER_MS, shard->not_before_us);
}

/* Sets the shard's timer, unless it is already set to an earlier time. */
static void set_timer(struct expiration *expiration, struct shard_sweeps *shard, uint64_t due_us)
{
    if (!nk_heap_contains(&shard->timer) || due_us < shard->timer.order) {
        nk_heap_remove(&expiration->timers, &shard->timer);
        shard->timer.order = due_us;
        nk_heap_push(&expiration->timers, &shard->timer);
    }
}

void expiration_schedule(struct replica *replica)
{
    struct host *host = replica->host;
    struct shard_sweeps *shard = &host->expiration->shards[replica->shard_id];
    if (!replica->is_leader || kv_index_record_count(replica->kv) == 0) {
        return;
    }
    if (shard->term != replica->term) {
        /* Wait until the sweeps of earlier leaders have been applied. From then on, no sweep of
         * this term can conflict with another. */
        if (shard->state != SWEEP_WAITING || replica_applied(replica).term != replica->term) {
            return;
        }
        shard->term = replica->term;
        shard->pruning = false;
        shard->prune_check_count = 0;
    }
    if (shard->state == SWEEP_WAITING) {
        uint64_t now_us = host_now_us(host);
        check_need_for_pruning(shard, replica);
        set_timer(host->expiration, shard,
                  shard->pruning ? now_us : expiration_time_us(shard, replica, now_us));
    }
}

/* Ends the sweep in progress, if any, and schedules the next one. */
static void end_sweep(struct host *host, struct shard_sweeps *shard)
{
    shard->state = SWEEP_WAITING;
    if (host->by_shard[shard->id] != NULL) {
        expiration_schedule(host->by_shard[shard->id]);
    }
}

static void retry_sweep_later(struct host *host, struct shard_sweeps *shard)
{
    shard->state = SWEEP_WAITING;
    set_timer(host->expiration, shard, host_now_us(host) + EXPIRATION_INTERVAL_US);
}

/* Ends a sweep that has been applied or had nothing to remove. */
static void complete_sweep(struct replica *replica, struct shard_sweeps *shard)
{
    if (shard->current.goal == KV_SWEEP_PRUNE) {
        shard->prune_position = shard->current.next;
        shard->pruning = shard->current.has_more;

        /* Let the index double before the next check, in case the number of keys was
         * underestimated. */
        shard->prune_check_count = UINT64_MAX;
    }
    end_sweep(replica->host, shard);
}

/* ---- Planning and proposing ---- */

bool expiration_may_propose(struct replica *replica)
{
    struct host *host = replica->host;
    const char *message;
    uint64_t now_us = host_now_us(host);
    return !host->stopping && !replica->transferring &&
           disk_pressure_check_write(replica, false, &message) == NK_OK &&
           group_commit_check_writable(host->group_commit, &message) == NK_OK &&
           !lsm_level0_is_full(replica->db) &&
           lsm_engine_memory_wait_us(host->engine, 0, now_us) < LSM_WRITE_WAIT_US_MAX;
}

static void propose_sweep(struct replica *replica, struct shard_sweeps *shard,
                          const struct kv_sweep *sweep)
{
    struct host *host = replica->host;
    shard->current.goal = sweep->goal;
    shard->current.next = sweep->next;
    shard->current.record_count = sweep->removed_count;
    shard->current.has_more = sweep->has_more;
    if (sweep->request.size == 0) {
        complete_sweep(replica, shard);
        return;
    }
    if (!expiration_may_propose(replica) ||
        replica_propose_internal(replica, KV_OP_SWEEP, nk_buf_bytes(&sweep->request),
                                 &shard->current.index) != NK_OK) {
        retry_sweep_later(host, shard);
        return;
    }
    if (sweep->goal == KV_SWEEP_EXPIRE && !shard->current.has_more) {
        shard->not_before_us = host_now_us(host) + EXPIRATION_INTERVAL_US;
    }
    shard->state = SWEEP_PROPOSED;
    nk_list_append(&host->expiration->proposed, &shard->current.link);
    host->expiration->proposed_record_count += sweep->removed_count;
    nk_counter_add(&host->metrics.sweeps, 1);
}

static void plan_sweeps_run(struct nk_job *nk_job)
{
    struct sweep_job *job = NK_CONTAINER_OF(nk_job, struct sweep_job, job);
    size_t examined_count = 0;
    while (job->planned_count < job->count && examined_count < JOB_RECORDS) {
        struct planned_sweep *planned = &job->sweeps[job->planned_count++];
        planned->err = kv_sweep_plan(&planned->sweep);
        examined_count += planned->sweep.examined_count;
    }
}

static void finish_plan(struct planned_sweep *planned, bool was_planned)
{
    struct replica *replica = planned->replica;
    struct host *host = replica->host;
    struct shard_sweeps *shard = &host->expiration->shards[replica->shard_id];
    if (planned->err == NK_BUSY) {
        disk_report_shortage(&host->disk, "read");
    } else if (planned->err != NK_OK) {
        replica_quarantine(replica, planned->err, "reading the expiration index",
                           lsm_last_fault(replica->db));
    }
    if (leading_replica(host, shard) == NULL) {
        end_sweep(host, shard);
    } else if (planned->err != NK_OK) {
        retry_sweep_later(host, shard);
    } else if (was_planned) {
        propose_sweep(replica, shard, &planned->sweep);
    } else {
        /* The job ended before it reached the shard, which retains its place in the queue. */
        shard->state = SWEEP_WAITING;
        set_timer(host->expiration, shard, shard->timer.order);
    }
    kv_sweep_end(&planned->sweep);
    replica_unpin_tables(replica);
}

static void plan_sweeps_done(struct nk_job *nk_job)
{
    struct sweep_job *job = NK_CONTAINER_OF(nk_job, struct sweep_job, job);
    for (size_t i = 0; i < job->count; i++) {
        finish_plan(&job->sweeps[i], i < job->planned_count);
    }
    job->host->expiration->job_count--;
    job_counter_end(&job->host->jobs);
    nk_free(job);
}

/* Adds the sweep of a shard whose timer has fired to the job, unless no sweep is needed yet. */
static void add_sweep_to_job(struct sweep_job *job, struct shard_sweeps *shard)
{
    struct host *host = job->host;
    struct replica *replica = leading_replica(host, shard);
    if (replica == NULL || kv_index_record_count(replica->kv) == 0) {
        end_sweep(host, shard);
        return;
    }
    uint64_t now_us = host_now_us(host);
    bool expires = expiration_time_us(shard, replica, now_us) <= now_us;
    if (!expires && !shard->pruning) {
        end_sweep(host, shard);
        return;
    }
    if (!expiration_may_propose(replica)) {
        retry_sweep_later(host, shard);
        return;
    }
    struct planned_sweep *planned = &job->sweeps[job->count++];
    planned->replica = replica;
    planned->sweep.goal = expires ? KV_SWEEP_EXPIRE : KV_SWEEP_PRUNE;
    planned->sweep.now_ms = replica_time_ms(replica);
    planned->sweep.start = shard->prune_position;
    kv_sweep_begin(replica->kv, &planned->sweep);
    replica_pin_tables(replica);
    shard->state = SWEEP_PLANNING;
}

static struct nk_heap_node *first_due_timer(const struct host *host)
{
    struct nk_heap_node *first = nk_heap_peek(&host->expiration->timers);
    return first != NULL && first->order <= host->tick_us ? first : NULL;
}

static void start_job(struct host *host)
{
    struct expiration *expiration = host->expiration;
    struct sweep_job *job = nk_alloc_zero(1, sizeof *job);
    job->job = (struct nk_job){.run = plan_sweeps_run, .done = plan_sweeps_done};
    job->host = host;
    struct nk_heap_node *timer;
    while (job->count < JOB_SHARDS_MAX && (timer = first_due_timer(host)) != NULL) {
        nk_heap_remove(&expiration->timers, timer);
        add_sweep_to_job(job, NK_CONTAINER_OF(timer, struct shard_sweeps, timer));
    }
    if (job->count > 0 && nk_worker_submit(&host->env->worker, NK_LANE_READ, &job->job) == NK_OK) {
        job_counter_begin(&host->jobs);
        expiration->job_count++;
        return;
    }
    for (size_t i = 0; i < job->count; i++) {
        struct replica *replica = job->sweeps[i].replica;
        kv_sweep_end(&job->sweeps[i].sweep);
        replica_unpin_tables(replica);
        retry_sweep_later(host, &expiration->shards[replica->shard_id]);
    }
    nk_free(job);
}

/* Ends the proposed sweeps that have been applied, or whose leader has stepped down. */
static void review_proposed_sweeps(struct host *host)
{
    struct expiration *expiration = host->expiration;
    NK_LIST_FOR_EACH_SAFE (struct shard_sweeps, shard, &expiration->proposed, current.link) {
        struct replica *replica = leading_replica(host, shard);
        if (replica != NULL && replica_applied(replica).index < shard->current.index) {
            continue;
        }
        nk_list_remove(&shard->current.link);
        expiration->proposed_record_count -= shard->current.record_count;
        if (replica != NULL) {
            complete_sweep(replica, shard);
        } else {
            end_sweep(host, shard);
        }
    }
}

static bool window_is_open(const struct expiration *expiration)
{
    return expiration->job_count < JOBS_MAX &&
           expiration->proposed_record_count + expiration->job_count * JOB_RECORDS < WINDOW_RECORDS;
}

uint64_t expiration_tick(struct host *host)
{
    struct expiration *expiration = host->expiration;
    review_proposed_sweeps(host);
    while (window_is_open(expiration) && first_due_timer(host) != NULL) {
        start_job(host);
    }

    /* The window opens only when a job ends or a replica makes progress, which causes a tick. */
    const struct nk_heap_node *first = nk_heap_peek(&expiration->timers);
    return first != NULL && window_is_open(expiration) ? first->order : UINT64_MAX;
}

void expiration_update_metrics(struct host *host)
{
    uint64_t record_count = 0;
    uint64_t lag_ms = 0;
    NK_LIST_FOR_EACH (struct replica, replica, &host->replicas, link) {
        const struct shard_sweeps *shard = &host->expiration->shards[replica->shard_id];
        uint64_t count = replica->kv != NULL ? kv_index_record_count(replica->kv) : 0;
        record_count += count;
        if (count > 0 && leading_replica(host, shard) != NULL) {
            uint64_t log_ms = replica_time_ms(replica);
            lag_ms = nk_max_u64(lag_ms, log_ms - nk_min_u64(log_ms, kv_index_due_ms(replica->kv)));
        }
    }
    nk_gauge_set(&host->metrics.expiration_records, (int64_t)record_count);
    nk_gauge_set(&host->metrics.expiration_lag, (int64_t)(lag_ms * NK_US_PER_MS));
}

void expiration_open(struct host *host)
{
    struct expiration *expiration = nk_alloc_zero(1, sizeof *expiration);
    expiration->shards = nk_alloc_zero(host->shard_count, sizeof *expiration->shards);
    for (uint32_t id = 0; id < host->shard_count; id++) {
        expiration->shards[id].id = id;
    }
    nk_heap_init(&expiration->timers);
    nk_list_init(&expiration->proposed);
    host->expiration = expiration;
}

void expiration_close(struct host *host)
{
    nk_heap_deinit(&host->expiration->timers);
    nk_free(host->expiration->shards);
    nk_free(host->expiration);
    host->expiration = NULL;
}
