/* A *review* reads a snapshot on a worker, and yields the commands that are due and the time at
 * which the next one will be. A host runs one review at a time, in round-robin order, and reviews
 * a shard again only after its commands have been applied.
 *
 * Nothing here is persisted. A new leader starts with a review. */

#include "services/shardhost/maintenance/keyspace_review.h"

#include "common/base/alloc.h"
#include "services/shardhost/maintenance/expiration.h"
#include "services/shardhost/maintenance/tenant_margin.h"
#include "services/shardhost/maintenance/tenant_space.h"
#include "services/shardhost/replica/disk_pressure.h"

struct keyspace_review {
    struct nk_job job;

    /* The replica whose review is running, or NULL. */
    struct replica *replica;
    raft_term term;
    struct kv_reader reader;
    struct kv_keyspace_review review;
    enum nk_err err;

    /* The result of kv_added_keyspace_key_count for the snapshot. */
    int64_t added_key_count;

    /* No review is due before this monotonic time. */
    uint64_t due_us;

    /* The monotonic time before which collections are not hastened again. */
    uint64_t hasten_us;

    /* The monotonic time up to which the paced commands of all shards have used their rate. */
    uint64_t paced_until_us;
};

static bool is_scheduled(const struct replica *replica)
{
    return replica->is_leader && replica->keyspaces.term == replica->term;
}

/* Returns the monotonic time of the next review, or UINT64_MAX while commands are in progress. */
static uint64_t review_time_us(const struct replica *replica, uint64_t now_us)
{
    const struct replica_keyspaces *state = &replica->keyspaces;
    if (replica_applied(replica).index < state->proposed_index) {
        return UINT64_MAX;
    }
    uint64_t log_ms = log_clock_now_ms(&replica->clock, now_us);
    uint64_t delay_ms = state->history_due_ms - nk_min_u64(state->history_due_ms, log_ms);
    return nk_max_u64(now_us + nk_min_u64(delay_ms, EXPIRATION_DELAY_MS_MAX) * NK_US_PER_MS,
                      state->retry_us);
}

void keyspace_review_schedule(struct replica *replica)
{
    struct host *host = replica->host;
    struct replica_keyspaces *state = &replica->keyspaces;
    bool has_discarded = kv_take_discard(replica->kv);
    if (kv_take_compaction(replica->kv) || has_discarded) {
        replica_expect_collection(replica);
    }

    /* The purge starts at once, because the space is often needed for a repeated restore. A new
     * keyspace is reviewed at once too, so that the metrics include it. */
    if (kv_take_first_write(replica->kv) || has_discarded) {
        state->history_due_ms = 0;
    }
    if (!replica->is_leader || !kv_has_keyspaces(replica->kv)) {
        return;
    }
    if (replica_applied(replica).term != replica->term ||
        replica_check_open(replica, NULL) != NK_OK) {
        state->term = 0;
        return;
    }
    if (state->term != replica->term) {
        *state = (struct replica_keyspaces){.term = replica->term};
        work_queue_add(replica, WORK_KEYSPACES);
    }

    /* The history is reviewed again after the shorter of the two delays, because the entries may
     * have added events or compacted. */
    uint64_t history_ms = host->config->etcd.history_ms;
    uint64_t delay_ms =
        nk_min_u64(history_ms != 0 ? history_ms : UINT64_MAX, KV_COLLECTION_DELAY_MS);
    state->history_due_ms = nk_min_u64(state->history_due_ms, replica_time_ms(replica) + delay_ms);
    host->keyspace_review->due_us =
        nk_min_u64(host->keyspace_review->due_us, review_time_us(replica, host_now_us(host)));
}

static void review_keyspaces_run(struct nk_job *job)
{
    struct keyspace_review *current = NK_CONTAINER_OF(job, struct keyspace_review, job);
    current->err = kv_reader_review_keyspaces(&current->reader, &current->review);
}

/* Returns how many commands of a review may be proposed, and delays the next review accordingly.
 * The shards of a host share the rate, but a single command never costs more than one interval. */
static size_t pace_commands(struct replica *replica, const struct kv_keyspace_review *review)
{
    uint64_t limit_bytes = tenant_space_collection_bytes(replica);
    if (review->command_count == 0 || limit_bytes == UINT64_MAX) {
        return review->command_count;
    }
    size_t count = 1;
    uint64_t bytes = nk_min_u64(review->commands[0].bytes, limit_bytes);
    while (count < review->command_count && bytes + review->commands[count].bytes <= limit_bytes) {
        bytes += review->commands[count++].bytes;
    }
    struct keyspace_review *current = replica->host->keyspace_review;
    current->paced_until_us = nk_max_u64(current->paced_until_us, host_now_us(replica->host)) +
                              EXPIRATION_INTERVAL_US * bytes / limit_bytes;
    replica->keyspaces.retry_us = current->paced_until_us;
    return count;
}

/* Proposes the commands of a review, and schedules the next review. Returns false if a command
 * could not be proposed. A due time remains in the past after its command has been proposed, so
 * that another review follows. */
static bool follow_review(struct replica *replica, const struct kv_keyspace_review *review)
{
    struct replica_keyspaces *state = &replica->keyspaces;
    state->count = review->keyspace_count;
    state->bytes = review->keyspace_bytes;
    state->base_key_count =
        (int64_t)review->key_count - replica->host->keyspace_review->added_key_count;
    state->history_due_ms = nk_min_u64(state->history_due_ms, review->history_due_ms);
    size_t count = pace_commands(replica, review);
    for (size_t i = 0; i < count; i++) {
        struct nk_bytes command = nk_buf_bytes(&review->commands[i].request);
        if (!lease_table_postpone(replica, command) &&
            (!expiration_may_propose(replica) ||
             replica_propose_internal(replica, KV_OP_KEYSPACE, command, &state->proposed_index) !=
                 NK_OK)) {
            return false;
        }
    }
    return true;
}

static void end_review(struct keyspace_review *current)
{
    struct replica *replica = current->replica;
    const struct kv_keyspace_review *review = &current->review;
    if (is_scheduled(replica) && replica->term == current->term &&
        (current->err != NK_OK || !follow_review(replica, review))) {
        replica->keyspaces.history_due_ms = 0;
        replica->keyspaces.retry_us = host_now_us(replica->host) + EXPIRATION_INTERVAL_US;
    }
    for (size_t i = 0; i < review->command_count; i++) {
        nk_buf_deinit(&current->review.commands[i].request);
    }
    kv_reader_release(&current->reader);
    replica_unpin_tables(replica);
    job_counter_end(&replica->host->jobs);
    current->replica = NULL;
    current->due_us = 0;
}

static void review_keyspaces_done(struct nk_job *job)
{
    struct keyspace_review *current = NK_CONTAINER_OF(job, struct keyspace_review, job);
    struct replica *replica = current->replica;
    if (current->err == NK_BUSY) {
        disk_report_shortage(&replica->host->disk, "read");
    } else if (current->err != NK_OK) {
        replica_quarantine(replica, current->err, "reading keyspaces", lsm_last_fault(replica->db));
    }
    end_review(current);
}

uint64_t keyspace_review_total_keys(const struct replica *replica, const struct lsm_shape *shape)
{
    int64_t count = replica->keyspaces.base_key_count + kv_added_keyspace_key_count(replica->kv);
    return kv_user_key_count(replica->kv, shape) +
           (is_scheduled(replica) && count > 0 ? (uint64_t)count : 0);
}

bool keyspace_review_awaits_collection(const struct host *host)
{
    return host_now_us(host) < host->uncollected_until_us;
}

/* Returns whether early_bytes_min might be nonzero for any shard. This check is cheap. */
static bool may_collect_early(const struct host *host)
{
    return lsm_engine_is_filling_up(host->engine) || disk_pressure_is_restricted(host) ||
           tenant_margin_is_active(host);
}

/* Returns the size from which a keyspace is collected early, or 0 for no keyspace. An early
 * collection cancels slow watches, so it is limited to the history whose space matters. */
static uint64_t early_bytes_min(const struct replica *replica)
{
    const struct host *host = replica->host;
    if (!may_collect_early(host)) {
        return 0;
    }
    if (host->disk.headroom_bytes <= 0 || disk_pressure_restricts_member(replica)) {
        return 1;
    }
    uint64_t bytes = nk_min_u64(
        tenant_space_restricted_bytes_min(replica),
        lsm_engine_is_filling_up(host->engine) ? (uint64_t)host->disk.headroom_bytes : UINT64_MAX);
    return bytes != UINT64_MAX ? bytes : 0;
}

/* Makes the reviews due that may find a collection. */
static void hasten_collections(struct host *host)
{
    WORK_QUEUE_FOR_EACH (replica, host, WORK_KEYSPACES) {
        if (is_scheduled(replica) && replica->keyspaces.history_due_ms <=
                                         replica_time_ms(replica) + KV_COLLECTION_DELAY_MS) {
            replica->keyspaces.history_due_ms = 0;
            host->keyspace_review->due_us = 0;
        }
    }
    host->keyspace_review->hasten_us = host->tick_us + EXPIRATION_INTERVAL_US;
}

static void start_review(struct replica *replica)
{
    struct host *host = replica->host;
    struct keyspace_review *current = host->keyspace_review;
    struct replica_keyspaces *state = &replica->keyspaces;
    NK_ASSERT(current->replica == NULL);
    NK_ASSERT(is_scheduled(replica));
    NK_ASSERT(replica_applied(replica).index >= state->proposed_index);
    current->replica = replica;
    current->term = replica->term;
    current->review = (struct kv_keyspace_review){
        .now_ms = replica_time_ms(replica),
        .history_ms = host->config->etcd.history_ms,
        .early_bytes_min = early_bytes_min(replica),
    };

    /* From now on, the due time only reflects the entries that the snapshot lacks. */
    state->history_due_ms = UINT64_MAX;
    work_queue_remove(replica, WORK_KEYSPACES);
    work_queue_add(replica, WORK_KEYSPACES);
    kv_reader_acquire(replica->kv, &current->reader);
    current->added_key_count = kv_added_keyspace_key_count(replica->kv);
    replica_pin_tables(replica);
    job_counter_begin(&host->jobs);
    if (nk_worker_submit(&host->env->worker, NK_LANE_READ, &current->job) != NK_OK) {
        current->err = NK_BUSY;
        end_review(current);
    }
}

uint64_t keyspace_review_tick(struct host *host)
{
    struct keyspace_review *current = host->keyspace_review;
    if (current->hasten_us <= host->tick_us && keyspace_review_awaits_collection(host) &&
        may_collect_early(host)) {
        hasten_collections(host);
    }
    if (current->replica == NULL && current->due_us <= host->tick_us && !host->stopping) {
        current->due_us = UINT64_MAX;
        WORK_QUEUE_FOR_EACH (replica, host, WORK_KEYSPACES) {
            if (!is_scheduled(replica)) {
                work_queue_remove(replica, WORK_KEYSPACES);
                continue;
            }
            current->due_us = nk_min_u64(current->due_us, review_time_us(replica, host->tick_us));
            if (current->due_us <= host->tick_us) {
                start_review(replica);
                break;
            }
        }
    }

    /* The end of a job causes a tick. */
    return current->replica == NULL && !host->stopping ? current->due_us : UINT64_MAX;
}

void keyspace_review_open(struct host *host)
{
    host->keyspace_review = nk_alloc_zero(1, sizeof *host->keyspace_review);
    host->keyspace_review->job =
        (struct nk_job){.run = review_keyspaces_run, .done = review_keyspaces_done};
    host->keyspace_review->due_us = UINT64_MAX;
}

void keyspace_review_close(struct host *host)
{
    nk_free(host->keyspace_review);
    host->keyspace_review = NULL;
}
