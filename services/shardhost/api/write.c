/* A write arrives here from dispatch.c and is passed on to replica/propose.c. See
 * services/shardhost/README.md for the complete write path.
 *
 * A write has no effect until it is proposed, and can expire or be canceled until then. It may wait
 * for two reasons. The first is backpressure, which write.h describes. The second is that applying
 * the write may need records that are only on disk, for example to check a precondition or an
 * idempotency key. Entries are applied on the event loop thread, where a disk read would block all
 * shards, so a worker prefetches those blocks into the cache first.
 *
 * A waiting write holds only its bytes. It is decoded after backpressure has admitted it, because
 * the decoded form (struct kv_request) lives in an arena that all shards share. */

#include "services/shardhost/api/write.h"

#include "common/base/limits.h"
#include "common/base/round_trip.h"
#include "services/shardhost/api/backup_ops.h"
#include "services/shardhost/api/ownership.h"
#include "services/shardhost/api/renewals.h"
#include "services/shardhost/api/retry_window.h"
#include "services/shardhost/maintenance/lease_table.h"
#include "services/shardhost/maintenance/tenant_margin.h"
#include "services/shardhost/maintenance/tenant_space.h"
#include "services/shardhost/membership/cluster_version.h"
#include "services/shardhost/membership/membership.h"
#include "services/shardhost/replica/disk_pressure.h"
#include "services/shardhost/replica/scheduler.h"
#include "services/shardhost/replica/table_read.h"
#include "common/base/alloc.h"

/* How far writes may run ahead of the LSM rate limit. Throttled writes resume at half of this
 * distance, so that a group commit batches many of them. */
#define WRITE_AHEAD_US     (20 * NK_US_PER_MS)

/* New writes are rejected once a proposal has waited this long for a quorum or a disk. */
#define COMMIT_TIMEOUT_US  (5 * NK_US_PER_SEC)

/* COMMIT_TIMEOUT_US is extended by this many round trips, because the send window needs that long
 * to grow to the size of a large entry. Only the round-trip time in excess of a LAN's is
 * counted. */
#define COMMIT_ROUND_TRIPS 16

/* The writes that overtake the LSM rate limit may together add this part of the write buffer. */
#define OVERTAKING_DIVISOR 16

struct write {
    /* Whether the host accepted no writes when the waiting ones were last resumed. New writes then
     * take their turns too. */
    bool backlogged;

    /* Whether the LSM rate limit has deferred a write, and has not accepted one since. */
    bool throttled;

    /* The size of the new native writes that may still overtake the deferred ones. */
    size_t overtaking_bytes;

    /* The time at which the LSM trees accept the next write. It is in the past if it is unknown. */
    uint64_t throttled_until_us;
    struct renewals renewals;
};

static enum nk_err check_write_admission(const struct request *write, const char **out_message);
static bool host_accepts_write(struct host *host);
static bool shard_accepts_write(const struct replica *replica);
static void reject_deferred_writes(struct host *host);
static bool resume_writes_with_space(struct host *host, void (*serve)(const struct request *write));
static void propose_write(const struct request *write);
static void prefetch_blocks(const struct request *write, struct nk_bytes keys);

/* Returns whether a new native write may overtake the deferred writes of its own tenant. Each
 * resumed write lets new writes of half its size do so, so that small writes, such as lock
 * renewals, do not wait for the many large values of a bulk load. */
static bool overtake_native_backlog(const struct request *write)
{
    struct write *state = write->replica->host->write;
    if (request_is_for_keyspace(write) || write->bytes.size > state->overtaking_bytes ||
        !shard_accepts_write(write->replica)) {
        return false;
    }
    state->overtaking_bytes -= write->bytes.size;
    return true;
}

enum admission { WRITE_WAITS, WRITE_HAS_TURN, WRITE_OVERTAKES };

/* Applies backpressure. The limits on the rate of writes do not delay a tenant that has written
 * much less than the tenant that has reached them. */
static enum admission check_backpressure(const struct request *write)
{
    struct replica *replica = write->replica;
    if (!shard_accepts_write(replica) || !scheduler_admits(write, SCHEDULER_LOG)) {
        return WRITE_WAITS;
    }
    struct host *host = replica->host;
    uint64_t allowance_bytes = 0;
    if (replica->log.entry_bytes < replica->log.window.bytes) {
        if (!host->write->backlogged && host_accepts_write(host)) {
            return WRITE_HAS_TURN;
        }
        allowance_bytes = host->config->lsm.write_buffer_total_bytes / OVERTAKING_DIVISOR;
    }
    return scheduler_write_may_overtake(write, allowance_bytes) ? WRITE_OVERTAKES : WRITE_WAITS;
}

/* Returns whether a write may be proposed now, and begins its turn. */
static bool pass_backpressure(const struct request *write)
{
    enum admission admission = check_backpressure(write);
    if (admission == WRITE_HAS_TURN) {
        scheduler_begin_write_turn(write);
    }
    return admission != WRITE_WAITS;
}

/* Returns whether a write must wait, because its keyspace may have a deletion in progress, or
 * because the leader's own commands have waited for one. */
static bool awaits_deletion(const struct request *write)
{
    const struct lease_keyspace *keyspace;
    enum nk_err err = request_is_for_keyspace(write)
                          ? lease_table_find(write->replica, request_tenant(write), &keyspace)
                          : NK_NOT_FOUND;
    return err == NK_OK
               ? keyspace->state.deletion_phase != KEYSPACE_NOT_DELETING || keyspace->holds_writes
               : err == NK_WOULD_BLOCK && kv_deletion_count(write->replica->kv) > 0;
}

static bool can_proceed(const struct request *write)
{
    const char *message;
    return check_write_admission(write, &message) != NK_OK ||
           (!awaits_deletion(write) && check_backpressure(write) != WRITE_WAITS);
}

scheduler_write_check *write_last_check(const struct host *host)
{
    const char *message;
    bool may_reject = host->stopping || disk_pressure_is_restricted(host) ||
                      tenant_margin_is_active(host) ||
                      group_commit_check_writable(host->group_commit, &message) != NK_OK;
    return !host->write->backlogged || may_reject || scheduler_has_several_writers(host)
               ? can_proceed
               : NULL;
}

scheduler_write_check *write_select_check(struct host *host)
{
    host->write->backlogged = !host_accepts_write(host);
    if (!host->write->backlogged) {
        scheduler_forget_idle_writers(host);
    }
    return write_last_check(host);
}

bool write_propose_step(struct replica *replica, const struct kv_lease_report *keyspace,
                        Norikv__Internal__V1__KeyspaceWrite *command, size_t record_count,
                        raft_index *out_index)
{
    command->keyspace = nk_binary_of(nk_bytes_of(keyspace->name, keyspace->name_size));
    command->instance = keyspace->instance;
    struct nk_buf packed = {0};
    nk_pack(&command->base, &packed);

    /* The step goes ahead of its tenant's writes, which may be waiting for it. */
    struct request step = {.replica = replica,
                           .op = NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_KEYSPACE_WRITE,
                           .bytes = nk_buf_bytes(&packed),
                           .awaited_resources = 1u << SCHEDULER_LOG};
    keyspace_outline_parse(step.bytes, true, &step.outline);
    const char *message;
    bool is_proposed =
        check_write_admission(&step, &message) == NK_OK &&
        scheduler_write_is_next(&step, write_select_check(replica->host)) &&
        pass_backpressure(&step) &&
        replica_propose_internal(replica, KV_OP_KEYSPACE, step.bytes, out_index) == NK_OK;
    if (is_proposed) {
        scheduler_add_entry(&step, *out_index, record_count);
    }
    nk_buf_deinit(&packed);
    return is_proposed;
}

uint64_t write_next_step_us(const struct host *host)
{
    return host->tick_us + nk_max_u64(host->config->limits.time_slice_us, NK_US_PER_MS);
}

static void reject_write(const struct request *write, enum nk_err err, const char *message)
{
    replies_add(write->replica->host->replies, write->caller, err, message, NULL);
}

void write_serve(const struct request *write)
{
    const char *message;
    enum nk_err err = check_write_admission(write, &message);
    if (err == NK_WOULD_BLOCK) {
        write_await_space(write);
    } else if (err != NK_OK) {
        reject_write(write, err, message);
    } else if (!awaits_deletion(write) &&
               (pass_backpressure(write) || overtake_native_backlog(write))) {
        if (!request_is_for_keyspace(write) && request_has_awaited(write, SCHEDULER_LOG)) {
            write->replica->host->write->overtaking_bytes = write->bytes.size / 2;
        }
        propose_write(write);
    } else {
        scheduler_enqueue(write, SCHEDULER_LOG);
    }
}

void write_await_space(const struct request *write)
{
    if (write->replica->host->stopping) {
        reject_write(write, NK_UNAVAILABLE, HOST_STOPPING_TEXT);
        return;
    }
    nk_counter_add(&write->replica->host->metrics.space_waits, 1);

    /* These writes have their own limit, and must not delay the deletions of their keyspace. */
    struct request uncounted = *write;
    uncounted.total = NULL;

    /* A tenant that waits alone leaves half of that limit to the others. */
    struct host *host = write->replica->host;
    const char *message;
    size_t divisor = disk_pressure_check_write(write->replica, true, &message) == NK_OK ? 2 : 1;
    const struct pending_total *queued = scheduler_backlog(host);
    if (host->pending.count - queued->count >= NK_DEFER_REQUESTS_MAX / divisor ||
        host_bytes(host) - queued->bytes >=
            host->config->memory.pending_bytes / NK_DEFER_DIVISOR / divisor) {
        reject_write(write, NK_BUSY, "OVERLOADED: too many pending writes");
    } else {
        replica_await_space(&uncounted);
    }
}

bool write_resume(struct host *host, void (*serve)(const struct request *write))
{
    reject_deferred_writes(host);
    return resume_writes_with_space(host, serve);
}

uint64_t write_next_us(const struct host *host)
{
    const struct nk_heap_node *first = nk_heap_peek(&host->pending.deferred);
    uint64_t accept_us = host->write->throttled_until_us;
    return first != NULL
               ? nk_min_u64(first->order, accept_us > host->tick_us ? accept_us : UINT64_MAX)
               : UINT64_MAX;
}

static enum kv_op op_of(const struct request *write)
{
    switch (write->op) {
    case NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_PUT:
        return KV_OP_PUT;
    case NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_DELETE:
        return KV_OP_DELETE;
    case NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_INCREMENT:
        return KV_OP_INCREMENT;
    case NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_TOUCH:
        return KV_OP_TOUCH;
    case NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_TXN:
        return KV_OP_TXN;
    case NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_KEYSPACE_WRITE:
        return KV_OP_KEYSPACE;
    default:
        NK_ASSERT(write->op == NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_RESTORE);
        return KV_OP_RESTORE;
    }
}

/* Returns whether the oldest uncommitted proposal of the shard has waited too long. */
static bool commit_is_overdue(const struct replica *replica)
{
    uint64_t now_us = host_now_us(replica->host);
    uint64_t lan_deadline_us = replica->log.proposed_at_us + COMMIT_TIMEOUT_US;
    if (replica->log.proposed_at_us == 0 || now_us < lan_deadline_us) {
        return false;
    }
    uint64_t round_trip_us =
        peers_measure_network(replica->host->peers).round_trip_ms * NK_US_PER_MS;
    round_trip_us -= nk_min_u64(round_trip_us, NK_LAN_ROUND_TRIP_US);
    return now_us >= lan_deadline_us + COMMIT_ROUND_TRIPS * round_trip_us;
}

/* Returns NK_OK, NK_WOULD_BLOCK if the write must wait for disk space, or the error with which a
 * lack of space rejects it. Writes that add no data are accepted on a full disk, because they free
 * space or keep locks alive. So are the writes to the system shard, because a repair may depend on
 * them, and the writes to a keyspace, whose puts keyspace.c has already disabled. */
static enum nk_err check_disk_space(const struct request *write, const char **out_message)
{
    struct replica *replica = write->replica;
    enum kv_op op = op_of(write);
    bool may_add_data = op != KV_OP_DELETE && op != KV_OP_KEYSPACE &&
                        replica->shard_id != replica->host->total_shards;
    enum nk_err err = may_add_data ? tenant_space_check_put(write, out_message)
                                   : disk_pressure_check_write(replica, false, out_message);

    /* The write is decoded only as a last resort, because every tick checks all deferred writes. */
    struct kv_request decoded;
    if (err != NK_OK && may_add_data &&
        kv_request_decode(replica->kv, op, write->bytes, &decoded) == NK_OK && !decoded.adds_data) {
        return disk_pressure_check_write(replica, false, out_message);
    }
    return err == NK_BUSY && may_add_data ? NK_WOULD_BLOCK : err;
}

/* Returns NK_OK, NK_WOULD_BLOCK if the write must wait for disk space, or the error with which the
 * write must be rejected immediately. */
static enum nk_err check_write_admission(const struct request *write, const char **out_message)
{
    struct host *host = write->replica->host;

    /* Accept no new writes, because the shutdown waits for the log to become idle. */
    if (host->stopping && !write->replica->transferring) {
        *out_message = HOST_STOPPING_TEXT;
        return NK_UNAVAILABLE;
    }

    /* Leadership may have been lost while the blocks were being prefetched. */
    if (!write->replica->is_leader) {
        *out_message = "NOT_LEADER";
        return NK_NOT_LEADER;
    }
    if (cluster_version_is_read_only(host)) {
        /* Without a hold, the migration is imminent, so the gateway may retry the write. */
        const struct nk_cluster_registry *registry = membership_registry(host);
        bool is_held = registry != NULL && registry->version_held;
        *out_message = "the cluster is read-only until its data has been migrated from an earlier "
                       "release; run norikvctl status";
        return is_held ? NK_RESTORING : NK_UNAVAILABLE;
    }
    enum nk_err err = replica_check_open(write->replica, out_message);
    if (err != NK_OK && op_of(write) != KV_OP_RESTORE) {
        return err;
    }
    err = disk_pressure_may_delay_puts(write->replica) || tenant_margin_is_active(host)
              ? check_disk_space(write, out_message)
              : NK_OK;
    if (err == NK_OK) {
        err = group_commit_check_writable(host->group_commit, out_message);
    }
    if (err == NK_OK && commit_is_overdue(write->replica)) {
        *out_message = "OVERLOADED: earlier writes to the shard are taking too long to commit";
        err = NK_BUSY;
    }
    return err;
}

/* ---- Backpressure ---- */

static bool host_accepts_write(struct host *host)
{
    if (group_commit_full(host->group_commit)) {
        return false;
    }
    uint64_t now_us = host_now_us(host);
    uint64_t wait_us =
        nk_max_u64(lsm_engine_memory_wait_us(host->engine, host->totals.entry_bytes, now_us),
                   lsm_engine_debt_wait_us(host->engine, now_us));
    struct write *write = host->write;
    write->throttled = wait_us > (write->throttled ? WRITE_AHEAD_US / 2 : WRITE_AHEAD_US);
    if (write->throttled) {
        write->throttled_until_us = now_us + wait_us - WRITE_AHEAD_US / 2;
    }
    return !write->throttled;
}

static bool shard_accepts_write(const struct replica *replica)
{
    return !replica->transferring &&
           replica->log.entry_bytes + 2 * NK_REQUEST_BYTES_MAX <= REPLICA_ENTRY_BYTES_MAX &&
           !lsm_level0_is_full(replica->db);
}

/* ---- Deferred writes ---- */

/* Removes a write from its queue, and passes it to `serve`. Its copy no longer counts as pending
 * during that call, so that the write cannot be rejected for the memory that it occupies itself. */
static void serve_again(struct pending *pending, void (*serve)(const struct request *write))
{
    struct pending_table *table = &pending->request.replica->host->pending;
    struct request write = pending->request;
    struct nk_buf bytes = {0};
    nk_buf_append(&bytes, write.bytes);
    write.bytes = nk_buf_bytes(&bytes);
    pending_free(table, &pending);
    serve(&write);
    nk_buf_deinit(&bytes);
}

/* Serves the writes that need not wait for space any longer, which rejects them if the disks have
 * turned out to be full. Returns whether there were any. */
static bool resume_writes_with_space(struct host *host, void (*serve)(const struct request *write))
{
    bool resumed = false;
    WORK_QUEUE_FOR_EACH (replica, host, WORK_SPACE) {
        const char *message;
        NK_LIST_FOR_EACH_SAFE (struct pending, pending, &replica->requests.awaiting_space, link) {
            if (host->stopping || tenant_space_check_put(&pending->request, &message) != NK_BUSY) {
                serve_again(pending, serve);
                resumed = true;
            } else if (disk_pressure_check_write(replica, true, &message) == NK_BUSY) {
                /* The writes of the other tenants must wait too. */
                break;
            }
        }
        work_queue_set(replica, WORK_SPACE, !nk_list_empty(&replica->requests.awaiting_space));
    }
    return resumed;
}

/* Rejects the deferred writes and the queued requests that can no longer succeed in time. */
static void reject_deferred_writes(struct host *host)
{
    struct nk_heap_node *first;
    while ((first = nk_heap_peek(&host->pending.deferred)) != NULL &&
           first->order <= host_now_us(host)) {
        struct pending *pending = NK_CONTAINER_OF(first, struct pending, defer);
        if (pending->request.replica->transferring) {
            /* The gateway retries the write for the rest of its timeout. */
            reject_write(&pending->request, NK_UNAVAILABLE,
                         "the shard's leadership is being transferred");
        } else {
            reject_write(&pending->request, NK_BUSY,
                         pending->awaits_space ? DISK_PRESSURE_WAITING_TEXT
                         : !request_is_write(&pending->request) || !host->write->backlogged
                             ? "OVERLOADED: the shardhost cannot keep up with this tenant"
                             : "OVERLOADED: the disk cannot keep up with the write rate");
        }
        pending_free(&host->pending, &pending);
    }
}

/* ---- Proposing ---- */

/* Treats a request like a put unless its touches are renewals. The touched records are known once
 * they have been prefetched. Returns false if the request must wait or has been rejected. */
static bool admit_touches(const struct request *write, const struct kv_request *decoded)
{
    if (!decoded->has_touch) {
        return true;
    }
    struct replica *replica = write->replica;
    const char *message;
    enum nk_err err = tenant_space_check_put(write, &message);
    enum disk_state state = disk_pressure_state_after_flushes(replica);
    if ((err == NK_OK && state == DISK_AVAILABLE) ||
        renewals_admit(&replica->host->write->renewals, write, decoded, state)) {
        return true;
    }
    if (err == NK_BUSY) {
        write_await_space(write);
    } else if (err == NK_OK) {
        /* The touches have outpaced the measurements of the disks. */
        reject_write(write, NK_BUSY, DISK_PRESSURE_WAITING_TEXT);
    } else {
        reject_write(write, err, message);
    }
    return false;
}

static void propose_write(const struct request *write)
{
    struct replica *replica = write->replica;
    struct kv_request decoded;
    if (kv_request_decode(replica->kv, op_of(write), write->bytes, &decoded) != NK_OK) {
        /* The state machine validates requests more strictly than the gateway does. */
        reject_write(write, NK_INVALID, "the request is malformed or exceeds a size limit");
        return;
    }
    if (!ownership_require_keys(write, decoded.keys, decoded.key_count) ||
        (decoded.is_chunk && !backup_ops_admit_import(write))) {
        return;
    }
    struct kv_stamp stamp = replica_stamp(replica);
    struct nk_buf *uncached_keys = &replica->host->prefetch_keys;
    if (!write->blocks_prefetched &&
        kv_prefetch(replica->kv, &decoded, stamp.time.log_ms, uncached_keys) == NK_WOULD_BLOCK) {
        prefetch_blocks(write, nk_buf_bytes(uncached_keys));
        return;
    }
    if (!admit_touches(write, &decoded) ||
        !retry_window_admit(write, decoded.retry_until_ms, &stamp)) {
        return;
    }
    size_t record_count = kv_record_bound(replica->kv, &decoded);
    raft_index index;
    enum nk_err err = replica_propose(write, &decoded, &stamp, &index);
    if (err == NK_OK) {
        scheduler_add_entry(write, index, record_count);
        tenant_space_charge(write);
    } else {
        /* The caller has already checked that the shard has capacity for the entry. */
        NK_ASSERT(err != NK_BUSY);
        reject_write(write, err, "NOT_LEADER");
    }
}

/* ---- Prefetching ---- */

static void write_prefetch_run(struct nk_job *job)
{
    struct table_read *read = NK_CONTAINER_OF(job, struct table_read, job);
    read->err = kv_reader_fetch(&read->reader, nk_buf_bytes(&read->keys));
}

static void write_prefetch_done(struct nk_job *job)
{
    struct table_read *read = NK_CONTAINER_OF(job, struct table_read, job);
    struct replica *replica = read->replica;
    struct host *host = replica->host;
    if (read->err == NK_BUSY) {
        disk_report_shortage(&host->disk, "read");
    } else if (read->err != NK_OK) {
        /* Quarantining the replica also fails the write. */
        replica_quarantine(replica, read->err, "reading", lsm_last_fault(replica->db));
    }
    const struct request *fetched = table_read_request(read);
    if (fetched != NULL && read->err == NK_BUSY) {
        reject_write(fetched, NK_BUSY, HOST_SHORTAGE_TEXT);
    } else if (fetched != NULL && fetched->deadline_us > host_now_us(host)) {
        struct request write = *fetched;
        write.blocks_prefetched = true;
        write_serve(&write);
    }
    table_read_end(read);
}

static void prefetch_blocks(const struct request *write, struct nk_bytes keys)
{
    enum nk_err err = table_read_begin(write, keys, kv_key_list_count(keys), write_prefetch_run,
                                       write_prefetch_done);
    if (err != NK_OK) {
        reject_write(write, err, "OVERLOADED: too many pending disk reads");
    }
}

void write_open(struct host *host)
{
    host->write = nk_alloc_zero(1, sizeof *host->write);
}

void write_close(struct host *host)
{
    nk_free(host->write);
    host->write = NULL;
}
