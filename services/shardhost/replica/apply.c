/* A committed write arrives here from store/group_commit.c and is passed on to kv/apply.c, which
 * executes the command. write_response.c then sends the result to the client. See
 * services/shardhost/README.md for the complete write path.
 *
 * A waiting write completes when the entry with its exact term and index is applied. If an entry of
 * a later term is applied first, the write fails with NK_NOT_LEADER. Its entry can never be
 * applied, because the terms in a log never decrease. */

#include "services/shardhost/replica/apply.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "services/shardhost/replica/commit_records.h"
#include "services/shardhost/replica/scheduler.h"
#include "services/shardhost/replica/warming.h"
#include "services/shardhost/replica/write_response.h"

/* A prefetch includes the keys of subsequent entries until it reaches one of these limits. They are
 * independent of raft.apply_batch_size, because prefetching more blocks could evict them before
 * their entries are applied. */
#define LOOKAHEAD_ENTRIES_MAX ((size_t)63)
#define LOOKAHEAD_KEYS_MAX    ((size_t)256)

/* A batch ends early at this size, because one sweep, restore or transaction can change many
 * keys. The values that touches rewrite count toward it. */
#define BATCH_BYTES_MAX       ((size_t)(256 * NK_KIB))

/* The retry delay when the read workers are busy or compaction is behind. */
#define RETRY_READ_US         (10 * NK_US_PER_MS)

/* The retry delay when file descriptors or kernel memory are exhausted. */
#define RETRY_SHORTAGE_US     (NK_US_PER_SEC / 2)

struct apply {
    /* The time at which paused replicas resume, or UINT64_MAX if none is paused. */
    uint64_t retry_us;
};

/* A job that copies the records that a shard's next entry needs, and prefetches the blocks of the
 * entries after it. */
struct prefetch {
    struct nk_job job;
    struct replica *replica;
    const struct nk_clock *clock;
    struct kv_reader reader;
    struct nk_buf needed_keys;
    struct nk_buf later_keys;
    struct nk_buf records;
    enum nk_err err;

    /* The time that the worker has taken to copy the records. */
    uint64_t duration_us;
};

/* The progress of apply_batch. */
struct batch {
    size_t rewritten_bytes;

    /* The monotonic time at which the last entry was finished. */
    uint64_t now_us;
};

static void apply_batch(struct replica *replica);
static enum nk_err apply_entry(struct replica *replica, const struct raft_entry *entry,
                               struct batch *batch);
static void pause_applying(struct replica *replica, uint64_t retry_us);
static void resume_applying(struct replica *replica);
static void start_prefetch(struct replica *replica, const struct raft_entry *next, size_t count);
static void log_configuration_change(const struct replica *replica, const struct raft_entry *entry);
static void complete_waiting_requests(struct replica *replica, const struct raft_entry *entry,
                                      const struct kv_result *result);

void apply_run(struct host *host)
{
    uint64_t now_us = host_now_us(host);
    uint64_t end_us = now_us + host->config->limits.time_slice_us;
    if (now_us >= host->apply->retry_us) {
        host->apply->retry_us = UINT64_MAX;
        NK_LIST_FOR_EACH (struct replica, replica, &host->replicas, link) {
            resume_applying(replica);
        }
    }
    size_t warm_count = 0;
    struct replica *replica;
    while ((replica = work_queue_next(host, WORK_APPLY, NULL)) != NULL) {
        if (warm_count == 0) {
            warm_count = warming_load_apply_queue(host);
        }
        warm_count--;
        work_queue_remove(replica, WORK_APPLY);

        /* This requeues the replica if it has more entries to apply. */
        apply_batch(replica);
        if (host_now_us(host) >= end_us) {
            return;
        }
    }
}

uint64_t apply_next_us(const struct host *host)
{
    return work_queue_is_empty(host, WORK_APPLY) ? host->apply->retry_us : 0;
}

/* Returns whether a replica must stop applying entries until compaction has caught up. A follower
 * can apply backpressure only here, and its leader slows down once the follower rejects further
 * entries. A leader applies backpressure before proposing. It stops here only after touches, whose
 * values may have grown since they were proposed.
 *
 * The compaction debt does not delay a follower. Its entries could otherwise use up the allowed
 * write rate, and starve the shards that this host leads. */
static bool compaction_is_behind(struct replica *replica)
{
    const struct host *host = replica->host;
    uint64_t now_us = host_now_us(host);
    return lsm_level0_is_full(replica->db) ||
           lsm_engine_memory_wait_us(host->engine, 0, now_us) >= LSM_WRITE_WAIT_US_MAX;
}

static void apply_batch(struct replica *replica)
{
    struct host *host = replica->host;
    if ((!replica->is_leader || replica->apply.rewrote_values) && compaction_is_behind(replica)) {
        pause_applying(replica, RETRY_READ_US);
        return;
    }
    const struct raft_entry *entries;
    size_t count =
        raft_committed_entries(replica->raft, host->config->raft.apply_batch_size, &entries);
    uint64_t started_us = host_now_us(host);
    replica_record_commit(replica, started_us);
    size_t done = 0;
    enum nk_err err = NK_OK;
    size_t bytes = 0;
    struct batch batch = {.now_us = started_us};
    while (done < count && bytes + batch.rewritten_bytes < BATCH_BYTES_MAX &&
           batch.now_us - started_us < host->config->limits.time_slice_us) {
        if (done % NK_WARM_GROUP_MAX == 0) {
            warming_load_puts(replica, &entries[done], count - done);
        }
        if ((err = apply_entry(replica, &entries[done], &batch)) != NK_OK) {
            break;
        }
        bytes += entries[done++].payload.size;
        if (kv_divergence(replica->kv).state == KV_DIVERGENCE_REBUILD &&
            replica->state == REPLICA_RUNNING) {
            /* The replica must be quarantined before it responds to any later write. */
            break;
        }
    }
    if (done > 0) {
        replica->apply.rewrote_values = batch.rewritten_bytes > BATCH_BYTES_MAX / 2;
        replica->log.rewrite_bytes -=
            nk_min_size(replica->log.rewrite_bytes, batch.rewritten_bytes);
    }
    if (err == NK_WOULD_BLOCK) {
        start_prefetch(replica, &entries[done + 1],
                       nk_min_size(count - done - 1, LOOKAHEAD_ENTRIES_MAX));
    } else if (err == NK_BUSY) {
        pause_applying(replica, RETRY_SHORTAGE_US);
        disk_report_shortage(&host->disk, "apply");
    } else if (err != NK_OK) {
        replica_quarantine(replica, err, "applying an entry", lsm_last_fault(replica->db));
        return;
    }
    nk_histogram_observe(&host->metrics.apply, host_now_us(host) - started_us);
    log_clock_set_applied(&replica->clock, kv_time(replica->kv));
    if (done > 0) {
        replica_measure_window(replica, entries[done - 1].index, batch.now_us);
        struct raft_event applied = {.type = RAFT_EVENT_APPLIED,
                                     .u.applied = entries[done - 1].index};
        (void)replica_step(replica, &applied, NULL);
        host->hooks->entries_applied(replica);
    }
}

static enum nk_err apply_entry(struct replica *replica, const struct raft_entry *entry,
                               struct batch *batch)
{
    struct lsm_sequence version = {entry->term, entry->index};
    struct nk_bytes command =
        entry->kind == RAFT_ENTRY_COMMAND ? entry->payload : nk_bytes_of(NULL, 0);
    struct kv_result result = {0};
    struct nk_buf *keys = &replica->host->prefetch_keys;
    nk_buf_clear(keys);
    enum nk_err err = kv_apply(replica->kv, version, command, keys, &result);
    if (err == NK_OK && result.rewritten_bytes > 0) {
        /* The observer of the state machine sees neither touches nor writes to keyspaces. */
        replica->apply.last_write = version;
        batch->rewritten_bytes += result.rewritten_bytes;
    }
    if (err == NK_OK) {
        log_configuration_change(replica, entry);
        commit_records_observe(replica, entry);
        complete_waiting_requests(replica, entry, &result);
        replica->host->hooks->entry_applied(replica, entry->index);
    }
    uint64_t started_us = batch->now_us;
    batch->now_us = host_now_us(replica->host);
    replica->apply.entry_us += batch->now_us - started_us;
    if (err == NK_OK) {
        scheduler_observe_result(replica, &result, command.size, replica->apply.entry_us);
        replica->apply.entry_us = 0;
    }
    return err;
}

/* Logs a completed configuration change. The first entry of a group is not a change. */
static void log_configuration_change(const struct replica *replica, const struct raft_entry *entry)
{
    struct raft_configuration group;
    if (entry->kind != RAFT_ENTRY_CONFIGURATION || entry->index == 1 || !replica->is_leader ||
        !raft_configuration_decode(entry->payload, &group)) {
        return;
    }
    size_t voters = 0;
    for (size_t i = 0; i < group.count; i++) {
        if (group.members[i].before != group.members[i].after) {
            /* This is a joint configuration, so the change is not complete yet. */
            return;
        }
        voters += group.members[i].after == RAFT_VOTER;
    }
    nk_log_debug(&replica->host->env->log, "shardhost", "shard membership changed",
                 NK_LOG_NUMBER("shard", replica->shard_id), NK_LOG_NUMBER("voters", voters),
                 NK_LOG_NUMBER("learners", group.count - voters));
}

/* ---- Prefetching and retries ---- */

static void pause_applying(struct replica *replica, uint64_t retry_us)
{
    struct host *host = replica->host;
    replica->apply.paused = true;
    host->apply->retry_us = nk_min_u64(host->apply->retry_us, host_now_us(host) + retry_us);
}

static void resume_applying(struct replica *replica)
{
    if (replica->apply.paused && !replica->apply.fetching && replica_applies_entries(replica)) {
        replica->apply.paused = false;

        /* The tick requeues the replica if it has entries to apply. */
        replica_tick(replica);
    }
}

static void apply_prefetch_run(struct nk_job *job)
{
    struct prefetch *prefetch = NK_CONTAINER_OF(job, struct prefetch, job);
    uint64_t started_us = nk_mono_us(prefetch->clock);
    prefetch->err =
        kv_reader_copy(&prefetch->reader, nk_buf_bytes(&prefetch->needed_keys), &prefetch->records);
    prefetch->duration_us = nk_mono_us(prefetch->clock) - started_us;
    if (prefetch->err == NK_OK) {
        prefetch->err = kv_reader_fetch(&prefetch->reader, nk_buf_bytes(&prefetch->later_keys));
    }
}

static void free_prefetch(struct prefetch *prefetch)
{
    kv_reader_release(&prefetch->reader);
    nk_buf_deinit(&prefetch->needed_keys);
    nk_buf_deinit(&prefetch->later_keys);
    nk_buf_deinit(&prefetch->records);
    nk_free(prefetch);
}

static void apply_prefetch_done(struct nk_job *job)
{
    struct prefetch *prefetch = NK_CONTAINER_OF(job, struct prefetch, job);
    struct replica *replica = prefetch->replica;
    enum nk_err err = prefetch->err;
    if (err == NK_OK && replica_applies_entries(replica)) {
        /* The copies are current, because the replica has been paused since the job began. */
        kv_provide_records(replica->kv, &prefetch->records);
    }
    replica->apply.entry_us += prefetch->duration_us;
    free_prefetch(prefetch);
    job_counter_end(&replica->host->jobs);
    replica->apply.fetching = false;
    if (err == NK_BUSY) {
        pause_applying(replica, RETRY_SHORTAGE_US);
        disk_report_shortage(&replica->host->disk, "apply");
    } else if (err != NK_OK) {
        replica_quarantine(replica, err, "applying an entry", lsm_last_fault(replica->db));
    } else {
        resume_applying(replica);
    }
}

/* Prefetches the keys in host->prefetch_keys, which the next entry needs, and the keys of up to
 * `count` following entries. A follower has had no opportunity to prefetch them earlier. */
static void start_prefetch(struct replica *replica, const struct raft_entry *next, size_t count)
{
    struct host *host = replica->host;
    struct prefetch *prefetch = nk_alloc_zero(1, sizeof *prefetch);
    size_t key_count = 0;
    for (size_t i = 0; i < count && key_count < LOOKAHEAD_KEYS_MAX; i++) {
        if (next[i].kind == RAFT_ENTRY_COMMAND) {
            kv_prefetch_command(replica->kv, next[i].payload, &prefetch->later_keys);
            key_count = kv_key_list_count(nk_buf_bytes(&prefetch->later_keys));
        }
    }
    prefetch->job.run = apply_prefetch_run;
    prefetch->job.done = apply_prefetch_done;
    prefetch->replica = replica;
    prefetch->clock = &host->env->clock;
    nk_buf_append(&prefetch->needed_keys, nk_buf_bytes(&host->prefetch_keys));
    kv_reader_acquire(replica->kv, &prefetch->reader);
    if (nk_worker_submit(&host->env->worker, NK_LANE_READ, &prefetch->job) != NK_OK) {
        free_prefetch(prefetch);
        pause_applying(replica, RETRY_READ_US);
        return;
    }
    job_counter_begin(&host->jobs);
    replica->apply.paused = true;
    replica->apply.fetching = true;
}

/* ---- Responses ---- */

/* Completes the writes and resumes the gets that were waiting for `entry` or an earlier entry.
 * `result` is the outcome of `entry`. */
static void complete_waiting_requests(struct replica *replica, const struct raft_entry *entry,
                                      const struct kv_result *result)
{
    struct host *host = replica->host;
    replica_record_applied(replica, entry->index);
    if (result->keyspace_progress == KV_KEYSPACE_DELETION_ENDED) {
        write_response_end_deletion(replica, result);
    }
    struct pending *pending;
    while ((pending = pending_first(&replica->requests.awaiting_apply)) != NULL &&
           (pending->index <= entry->index || pending->term < entry->term)) {
        if (!request_is_write(&pending->request)) {
            replica_resume_read(replica, pending);
            continue;
        }
        if (pending->index == entry->index && pending->term == entry->term) {
            write_response_send(&pending->request, result);
        } else {
            replies_not_leader(host->replies, pending->request.caller,
                               replica_leader_node(replica));
        }
        pending_free(&host->pending, &pending);
    }
}

void apply_open(struct host *host)
{
    host->apply = nk_alloc_zero(1, sizeof *host->apply);
    host->apply->retry_us = UINT64_MAX;
}

void apply_close(struct host *host)
{
    nk_free(host->apply);
    host->apply = NULL;
}
