/* A checkpoint for a follower goes through three stages:
 *
 *   flush    Wait until the tables contain everything that was applied when Raft requested it.
 *   serve    Raft offers the checkpoint to the follower, which fetches the pinned files.
 *   release  Raft withdraws the checkpoint, the follower goes idle, or leadership is lost.
 *
 * From the start of the flush, the leader retains the entries that follow the checkpoint. Because
 * this uses memory, a host limits its concurrent checkpoints (copy_budget.h). A backup retains
 * no entries, and the admin process polls until the flush is complete. */

#include "services/shardhost/catchup/snapshot_source.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/injected_bug.h"
#include "common/bus/bus.h"
#include "common/placement/placement.h"
#include "proto/frame.h"
#include "proto/norikv/internal/v1/peer.pb-c.h"
#include "services/shardhost/catchup/copy_budget.h"
#include "services/shardhost/membership/cluster_version.h"
#include "services/shardhost/membership/membership.h"
#include "services/shardhost/repair/verification.h"

#define FILE_NAME_SIZE         ((size_t)64)
#define BACKUP_CHUNK_BYTES_MAX ((size_t)NK_MIB)
#define CHARGE_TIMEOUT_US      (5 * NK_US_PER_SEC)
#define FOLLOWER_IDLE_US       (60 * NK_US_PER_SEC)
#define FLUSH_TIMEOUT_US       (60 * NK_US_PER_SEC)
#define BACKUP_IDLE_US         (30 * NK_US_PER_SEC)

/* The maximum time for which a chunk is delayed to give priority to log replication. It must be
 * well below the receiver's shortest timeout. */
#define DEFER_US_MAX           (500 * NK_US_PER_MS)

struct snapshot_source {
    struct nk_list checkpoints;

    /* The charges of the checkpoints that restore redundancy, and of those that only move
     * replicas. */
    struct copy_budget repairs;
    struct copy_budget moves;
};

struct checkpoint {
    struct nk_list link;
    struct replica *replica;

    /* The pinned tables and their description. `tables` is NULL until the flush has completed. */
    struct lsm_checkpoint *tables;
    struct raft_snapshot snapshot;

    /* The time from which the idle timeout runs. */
    uint64_t active_us;

    /* Set once a follower has requested a chunk. */
    bool fetch_started;

    /* Set if the previous checkpoint for a follower has recently yielded its space. */
    bool is_repeated;

    /* A released checkpoint is freed when its reads in progress have finished. */
    size_t read_count;
    bool released;

    /* The admin operation that owns a backup's checkpoint. */
    uint64_t operation;

    /* A checkpoint for followers must include `min_index`. `charge` is its share of `budget`,
     * and `deferred` lists the chunk reads that have not been submitted yet, oldest first. */
    raft_index min_index;
    struct copy_budget *budget;
    uint64_t charge;
    struct nk_list deferred;
};

struct chunk_read {
    struct nk_job job;
    struct nk_list link;
    struct checkpoint *checkpoint;
    struct caller caller;
    uint64_t requested_us;
    bool deferred;
    char file[FILE_NAME_SIZE];
    uint64_t offset;
    size_t max_bytes;

    /* `verify` requests a verification of the local file, because the reader's copy was corrupt.
     * For followers, a read error also triggers the verification. */
    bool verify;
    bool verify_on_error;

    /* The worker's results. */
    uint64_t file_size;
    struct nk_buf data;
    enum nk_err err;
    enum nk_err verify_err;
};

static void respond_to_follower(const struct chunk_read *read);
static void respond_to_backup(const struct chunk_read *read);

/* ---- Checkpoints ---- */

static bool is_for_backup(const struct checkpoint *checkpoint)
{
    return checkpoint == checkpoint->replica->source.backup;
}

static struct checkpoint *create_checkpoint(struct replica *replica)
{
    struct host *host = replica->host;
    struct checkpoint *checkpoint = nk_alloc_zero(1, sizeof *checkpoint);
    checkpoint->replica = replica;
    checkpoint->snapshot.id = nk_prng_next(&host->prng) | 1;
    checkpoint->active_us = host_now_us(host);
    nk_list_init(&checkpoint->deferred);
    nk_list_append(&host->snapshot_source->checkpoints, &checkpoint->link);
    return checkpoint;
}

enum nk_err snapshot_source_flush(struct replica *replica, raft_index index)
{
    struct lsm_sequence applied;
    struct nk_bytes state;
    lsm_applied(replica->db, &applied, &state);

    /* A replica that has never been written to has nothing to flush, and a flush would create its
     * table directory unnecessarily. */
    if (lsm_durable(replica->db).index >= index ||
        (applied.index >= index && !replica_is_written(replica))) {
        return NK_OK;
    }
    if (applied.index >= index && !lsm_flush_pending(replica->db)) {
        lsm_request_flush(replica->db);
    }
    return replica->compaction.tree_full ? NK_NO_SPACE : NK_WOULD_BLOCK;
}

static void pin_tables(struct checkpoint *checkpoint)
{
    struct lsm_sequence applied;
    struct nk_bytes state;
    checkpoint->tables = replica_begin_checkpoint(checkpoint->replica);
    lsm_checkpoint_applied(checkpoint->tables, &applied, &state);
    checkpoint->snapshot.index = applied.index;
    checkpoint->snapshot.term = applied.term;
}

static bool is_readable(const struct checkpoint *checkpoint, uint64_t id)
{
    return checkpoint != NULL && checkpoint->tables != NULL && !checkpoint->released &&
           checkpoint->snapshot.id == id;
}

/* Frees the checkpoint now, or when its last read finishes. Does nothing if it is NULL. */
static void release_checkpoint(struct checkpoint *checkpoint)
{
    if (checkpoint == NULL) {
        return;
    }
    checkpoint->released = true;
    if (!is_for_backup(checkpoint)) {
        checkpoint->replica->source.paces_puts = false;
    }
    NK_LIST_FOR_EACH_SAFE (struct chunk_read, read, &checkpoint->deferred, link) {
        nk_list_remove(&read->link);
        nk_free(read);
    }
    if (checkpoint->read_count == 0) {
        struct replica *replica = checkpoint->replica;
        *(is_for_backup(checkpoint) ? &replica->source.backup : &replica->source.checkpoint) = NULL;
        if (checkpoint->budget != NULL) {
            copy_budget_release(checkpoint->budget, &checkpoint->charge);
        }
        lsm_checkpoint_end(&checkpoint->tables);
        nk_list_remove(&checkpoint->link);
        nk_free(checkpoint);
    }
}

static bool has_expired(const struct checkpoint *checkpoint)
{
    const struct replica *replica = checkpoint->replica;
    uint64_t idle_us = host_now_us(replica->host) - checkpoint->active_us;
    if (!is_for_backup(checkpoint)) {
        /* A follower that returns can resume its fetch only if the checkpoint still exists. */
        uint64_t grace_us = copy_grace_us(checkpoint->snapshot.size_bytes);
        return idle_us >= FOLLOWER_IDLE_US + grace_us && checkpoint->tables != NULL;
    }
    return idle_us >= BACKUP_IDLE_US || replica->state != REPLICA_RUNNING;
}

void snapshot_source_expire(struct host *host)
{
    NK_LIST_FOR_EACH_SAFE (struct checkpoint, checkpoint, &host->snapshot_source->checkpoints,
                           link) {
        if (has_expired(checkpoint)) {
            release_checkpoint(checkpoint);
        }
    }
}

static bool yield_checkpoint(struct host *host, bool for_backup)
{
    NK_LIST_FOR_EACH (struct checkpoint, checkpoint, &host->snapshot_source->checkpoints, link) {
        if (is_for_backup(checkpoint) == for_backup && checkpoint->tables != NULL &&
            !checkpoint->released && lsm_checkpoint_pins_obsolete_tables(checkpoint->tables)) {
            if (for_backup) {
                checkpoint->replica->source.yielded_backup_id = checkpoint->snapshot.id;
            } else {
                checkpoint->replica->source.repeats_until_us = host_now_us(host) + FOLLOWER_IDLE_US;
            }
            release_checkpoint(checkpoint);
            return true;
        }
    }
    return false;
}

bool snapshot_source_yield_backup(struct host *host)
{
    return yield_checkpoint(host, true);
}

bool snapshot_source_yield_follower(struct host *host)
{
    return yield_checkpoint(host, false);
}

/* ---- Chunk reads ---- */

static void read_chunk_run(struct nk_job *job)
{
    struct chunk_read *read = NK_CONTAINER_OF(job, struct chunk_read, job);
    const struct lsm_checkpoint *tables = read->checkpoint->tables;
    if (read->max_bytes > 0) {
        read->err = lsm_checkpoint_read(tables, read->file, read->offset, read->max_bytes,
                                        &read->data, &read->file_size);
    }
    if (read->verify || (read->err != NK_OK && read->verify_on_error)) {
        read->verify_err = lsm_checkpoint_check(tables, read->file);
    }
}

static void read_chunk_done(struct nk_job *job)
{
    struct chunk_read *read = NK_CONTAINER_OF(job, struct chunk_read, job);
    struct checkpoint *checkpoint = read->checkpoint;
    struct replica *replica = checkpoint->replica;
    job_counter_end(&replica->host->jobs);
    if (nk_err_is_fault(read->verify_err)) {
        replica_quarantine(replica, read->verify_err, "sending a checkpoint",
                           lsm_last_fault(replica->db));
    }
    (is_for_backup(checkpoint) ? respond_to_backup : respond_to_follower)(read);
    nk_buf_deinit(&read->data);
    nk_free(read);
    checkpoint->read_count--;
    if (checkpoint->released) {
        release_checkpoint(checkpoint);
    }
}

/* `file` must be shorter than FILE_NAME_SIZE. */
static struct chunk_read *create_read(struct checkpoint *checkpoint, struct caller caller,
                                      const char *file, uint64_t offset, size_t max_bytes,
                                      bool verify)
{
    struct chunk_read *read = nk_alloc(sizeof *read);
    *read = (struct chunk_read){
        .job = {.run = read_chunk_run, .done = read_chunk_done},
        .checkpoint = checkpoint,
        .caller = caller,
        .requested_us = host_now_us(checkpoint->replica->host),
        .offset = offset,
        .max_bytes = max_bytes,
        .verify = verify,
        .verify_on_error = !is_for_backup(checkpoint),
    };
    memcpy(read->file, file, strlen(file));
    return read;
}

/* Passes the read to a worker, or frees it and returns NK_BUSY. */
static enum nk_err submit_read(struct chunk_read *read)
{
    struct host *host = read->checkpoint->replica->host;
    enum nk_err err = nk_worker_submit(&host->env->worker, NK_LANE_BACKGROUND, &read->job);
    if (err != NK_OK) {
        nk_free(read);
        return err;
    }
    read->checkpoint->read_count++;
    job_counter_begin(&host->jobs);
    return NK_OK;
}

/* ---- Followers ---- */

/* Returns whether the group has all its replicas without the one that needs a snapshot. */
static bool is_only_moving(const struct replica *replica)
{
    const struct host *host = replica->host;
    const struct raft_configuration *members = raft_current_configuration(replica->raft);
    size_t intact = 0;
    for (size_t i = 0; i < members->count; i++) {
        const struct raft_member *member = &members->members[i];
        intact += !raft_needs_snapshot(replica->raft, member->id) &&
                  !replica_member_is_lost(replica, member) &&
                  (member->store == host->identity.store ||
                   peers_is_reachable(host->peers, member->store));
    }
    return intact >= replica_replication_factor(replica);
}

/* Returns the budget that admits a new checkpoint of the replica, or NULL. */
static struct copy_budget *find_budget(const struct replica *replica)
{
    struct snapshot_source *source = replica->host->snapshot_source;
    return copy_budget_select(&source->repairs, &source->moves, is_only_moving(replica),
                              replica->host->config);
}

/* Records activity on the checkpoint and charges it to the copy budget. The charge is released
 * after a period of inactivity, so that a follower that does not fetch its checkpoint cannot block
 * the snapshots of other shards. */
static void mark_active(struct checkpoint *checkpoint)
{
    struct host *host = checkpoint->replica->host;
    checkpoint->active_us = host_now_us(host);
    if (checkpoint->charge == 0) {
        struct lsm_shape shape;
        lsm_get_shape(checkpoint->replica->db, &shape);
        uint64_t size_bytes = shape.table_bytes + shape.memtable_bytes;
        checkpoint->charge = copy_budget_acquire(checkpoint->budget, size_bytes);
    }
}

static void add_file_size(void *visitor, const char *, uint64_t size, uint32_t)
{
    *(uint64_t *)visitor += size;
}

static void offer_when_flushed(struct checkpoint *checkpoint)
{
    struct replica *replica = checkpoint->replica;
    struct raft_snapshot *snapshot = &checkpoint->snapshot;

    /* Empty memtables need no flush, because the checkpoint's manifest is generated in memory and
     * can carry the latest position. */
    if (lsm_has_unflushed_records(replica->db) &&
        snapshot_source_flush(replica, checkpoint->min_index) != NK_OK) {
        return;
    }
    pin_tables(checkpoint);
    snapshot->never_written = !replica_is_written(replica);
    snapshot->for_move = is_only_moving(replica);
    lsm_checkpoint_list(checkpoint->tables, add_file_size, &snapshot->size_bytes);
    bool known = raft_configuration_decode(
        raftlog_configuration(replica->host->log, replica->shard_id, snapshot->index),
        &snapshot->configuration);

    /* The checkpoint was started only after has_applied_configuration. */
    NK_ASSERT(known);
    mark_active(checkpoint);
    struct raft_event event = {.type = RAFT_EVENT_SNAPSHOT_CREATED, .u.snapshot = snapshot};
    (void)replica_step(replica, &event, NULL);
}

static void start_follower_checkpoint(struct replica *replica, struct copy_budget *budget)
{
    struct raft_status status;
    raft_get_status(replica->raft, host_now_us(replica->host) / NK_US_PER_MS, &status);
    struct checkpoint *checkpoint = create_checkpoint(replica);
    checkpoint->min_index = status.applied;
    checkpoint->budget = budget;
    checkpoint->is_repeated = host_now_us(replica->host) < replica->source.repeats_until_us;
    replica->source.checkpoint = checkpoint;
    replica->source.put_credit_bytes = 0;
    mark_active(checkpoint);
    (void)replica_step(replica, &(struct raft_event){.type = RAFT_EVENT_SNAPSHOT_STARTED}, NULL);
    offer_when_flushed(checkpoint);
}

/* Submits the queued chunk reads. While log entries are queued behind a slow link, each read is
 * deferred for up to DEFER_US_MAX, because client requests wait for log entries but not for
 * snapshot chunks. */
static void submit_deferred_reads(struct checkpoint *checkpoint)
{
    struct host *host = checkpoint->replica->host;
    NK_LIST_FOR_EACH_SAFE (struct chunk_read, read, &checkpoint->deferred, link) {
        if (host_now_us(host) - read->requested_us < DEFER_US_MAX &&
            peers_are_congested(host->peers)) {
            read->deferred = true;
            return;
        }
        nk_list_remove(&read->link);
        peers_record_catch_up(host->peers);

        /* If the workers are busy, the follower repeats the request after a timeout. */
        (void)submit_read(read);
    }
}

/* Returns whether the log has a configuration for a snapshot of the applied entries. The log of a
 * salvaged replica has none before the entry with which a recovery has restarted its group. */
static bool has_applied_configuration(const struct replica *replica)
{
    raft_index applied = replica_applied(replica).index;
    return raftlog_configuration(replica->host->log, replica->shard_id, applied).size > 0;
}

/* On a disk that cannot hold the shard twice, compactions make a checkpoint yield, and the follower
 * never finishes if they rewrite tables faster than it fetches them. The puts of a shard that lacks
 * redundancy are therefore paced by the transfer once an attempt has yielded. They are released if
 * the follower goes idle, for example because it lacks space, before they reach their timeout. */
static void update_pacing(struct checkpoint *checkpoint)
{
    struct replica *replica = checkpoint->replica;
    bool is_idle = host_now_us(replica->host) - checkpoint->active_us >= CHARGE_TIMEOUT_US / 2;
    replica->source.paces_puts = checkpoint->is_repeated && !checkpoint->released && !is_idle &&
                                 checkpoint->charge != 0 && !checkpoint->snapshot.for_move;
}

/* Admits the writes whose compactions rewrite half as many bytes as the chunk has. */
static void add_put_credit(struct replica *replica, size_t chunk_bytes)
{
    int64_t *credit = &replica->source.put_credit_bytes;
    if (replica->source.paces_puts) {
        *credit += (int64_t)(chunk_bytes / 2 / lsm_engine_reclaim_cost(replica->host->engine));
    }
}

/* Returns whether a leader may send a snapshot, which requires a flush. A read-only host may do so
 * only for the system shard, whose quorum the migration needs, and only if the version is not held
 * or an operator has asked to release it. */
static bool version_permits_snapshot(const struct host *host, uint32_t shard)
{
    const struct nk_cluster_registry *registry = membership_registry(host);
    bool may_migrate = host->release_requested || (registry != NULL && !registry->version_held);
    return !cluster_version_is_read_only(host) || (shard == host->total_shards && may_migrate);
}

void snapshot_source_run(struct replica *replica)
{
    struct host *host = replica->host;
    struct checkpoint *checkpoint = replica->source.checkpoint;
    const struct raft_snapshot *offered = replica->last_step.offered_snapshot;
    bool wanted = replica->last_step.snapshot_wanted;
    if (replica->state != REPLICA_RUNNING || !replica->is_leader || host->stopping) {
        release_checkpoint(checkpoint);
    } else if (checkpoint == NULL) {
        bool may_start = wanted && raft_has_snapshot_waiter(replica->raft) &&
                         verification_permits_copy(replica) && has_applied_configuration(replica) &&
                         version_permits_snapshot(host, replica->shard_id);
        struct copy_budget *budget = may_start ? find_budget(replica) : NULL;
        if (budget != NULL) {
            start_follower_checkpoint(replica, budget);
        } else if (!wanted && offered != NULL) {
            /* Withdraw the released checkpoint. Raft requests a new one if it is still needed. */
            (void)replica_step(replica, &(struct raft_event){.type = RAFT_EVENT_SNAPSHOT_CREATED},
                               NULL);
        }
    } else if (!verification_permits_copy(replica) ||
               (checkpoint->tables != NULL &&
                (wanted || offered == NULL || offered->id != checkpoint->snapshot.id))) {
        release_checkpoint(checkpoint);
    } else {
        if (checkpoint->tables == NULL) {
            offer_when_flushed(checkpoint);
        }
        submit_deferred_reads(checkpoint);
        if (host_now_us(host) - checkpoint->active_us >= CHARGE_TIMEOUT_US) {
            copy_budget_release(checkpoint->budget, &checkpoint->charge);
        }
        update_pacing(checkpoint);
    }
}

bool snapshot_source_flush_is_overdue(const struct replica *replica)
{
    const struct checkpoint *checkpoint = replica->source.checkpoint;
    return checkpoint != NULL && checkpoint->tables == NULL &&
           host_now_us(replica->host) - checkpoint->active_us >= FLUSH_TIMEOUT_US;
}

bool snapshot_source_awaits_fetch(const struct replica *replica)
{
    const struct checkpoint *checkpoint = replica->source.checkpoint;
    return checkpoint != NULL && !checkpoint->fetch_started;
}

bool snapshot_source_is_sending(const struct replica *replica)
{
    const struct checkpoint *checkpoint = replica->source.checkpoint;
    return checkpoint != NULL && checkpoint->fetch_started;
}

static void send_chunk(struct host *host, nk_peer to,
                       const Norikv__Internal__V1__CheckpointChunk *message)
{
    struct nk_buf frame = {0};
    nk_frame_pack(&frame, NK_FRAME_CHECKPOINT_CHUNK, &message->base);
    /* If the chunk is lost, the follower requests it again. */
    (void)host->env->net.ops->send(host->env->net.ctx, to, nk_buf_bytes(&frame));
    nk_buf_deinit(&frame);
}

static void respond_to_follower(const struct chunk_read *read)
{
    struct host *host = read->checkpoint->replica->host;
    Norikv__Internal__V1__CheckpointChunk message = NORIKV__INTERNAL__V1__CHECKPOINT_CHUNK__INIT;
    message.shard = read->checkpoint->replica->shard_id;
    message.checkpoint = read->checkpoint->snapshot.id;
    message.file = (char *)(uintptr_t)read->file;
    message.offset = read->offset;
    message.err = (uint32_t)read->err;
    message.size = read->file_size;
    message.deferred = read->deferred;
    message.read_us = host_now_us(host) - read->requested_us;
    if (read->err == NK_OK) {
        nk_counter_add(&host->metrics.snapshot_sent_bytes, read->data.size);
        add_put_credit(read->checkpoint->replica, read->data.size);
        message.data = (ProtobufCBinaryData){read->data.size, read->data.data};
    }
    send_chunk(host, read->caller.peer, &message);
}

static void serve_follower(struct host *host, nk_peer from,
                           const Norikv__Internal__V1__CheckpointRequest *request)
{
    const struct replica *replica =
        request->shard < host->shard_count ? host->by_shard[request->shard] : NULL;
    struct checkpoint *checkpoint = replica != NULL ? replica->source.checkpoint : NULL;
    if (!is_readable(checkpoint, request->checkpoint) || strlen(request->file) >= FILE_NAME_SIZE) {
        Norikv__Internal__V1__CheckpointChunk error = NORIKV__INTERNAL__V1__CHECKPOINT_CHUNK__INIT;
        error.shard = request->shard;
        error.checkpoint = request->checkpoint;
        error.file = request->file;
        error.offset = request->offset;
        error.err = NK_NOT_FOUND;
        send_chunk(host, from, &error);
        return;
    }
    size_t max_bytes = (size_t)nk_min_u64(request->max_bytes != 0 ? request->max_bytes : UINT32_MAX,
                                          host->config->raft.snapshot_chunk_bytes);
    struct chunk_read *read =
        create_read(checkpoint, (struct caller){.peer = from}, request->file, request->offset,
                    max_bytes, request->previous_copy_corrupt);
    checkpoint->fetch_started = true;
    mark_active(checkpoint);
    nk_list_append(&checkpoint->deferred, &read->link);
    submit_deferred_reads(checkpoint);
}

void snapshot_source_serve(struct host *host, nk_peer from, struct nk_bytes content)
{
    nk_arena_reset(&host->decode);
    const Norikv__Internal__V1__CheckpointRequest *request =
        (const Norikv__Internal__V1__CheckpointRequest *)nk_unpack(
            &norikv__internal__v1__checkpoint_request__descriptor, content, &host->decode);
    if (request == NULL) {
        nk_counter_add(&host->metrics.dropped_frames, 1);
    } else if (request->store != host->identity.store) {
        struct nk_frame_identity claimed = *nk_bus_last_identity(host->context->bus);
        claimed.receiver = nk_process_name_of("shardhost", "", request->store);
        nk_bus_reject(host->context->bus, NK_BUS_WRONG_RECEIVER, &claimed);
    } else {
        serve_follower(host, from, request);
    }
}

/* ---- Backups ---- */

enum nk_err snapshot_source_pin_backup(struct replica *replica, uint64_t operation,
                                       raft_index index, uint64_t *out_id,
                                       const struct lsm_checkpoint **out_tables)
{
    struct checkpoint *checkpoint = replica->source.backup;
    if (checkpoint == NULL || checkpoint->released || checkpoint->operation != operation ||
        checkpoint->snapshot.index < index) {
        release_checkpoint(checkpoint);
        enum nk_err err =
            NK_BUG_INJECTED(backup_before_flush) ? NK_OK : snapshot_source_flush(replica, index);
        if (err != NK_OK || replica->source.backup != NULL) {
            return err != NK_OK ? err : NK_WOULD_BLOCK;
        }
        checkpoint = replica->source.backup = create_checkpoint(replica);
        checkpoint->operation = operation;
        pin_tables(checkpoint);
    }
    *out_id = checkpoint->snapshot.id;
    *out_tables = checkpoint->tables;
    return NK_OK;
}

static void respond_to_backup(const struct chunk_read *read)
{
    struct host *host = read->checkpoint->replica->host;
    enum nk_err err = read->verify ? read->verify_err : read->err;
    Norikv__Internal__V1__ReadCheckpointResponse message =
        NORIKV__INTERNAL__V1__READ_CHECKPOINT_RESPONSE__INIT;
    message.data = (ProtobufCBinaryData){read->data.size, read->data.data};
    message.service_us = host_now_us(host) - read->requested_us;
    replies_add(host->replies, read->caller, err, err == NK_OK ? NULL : "failed to read a table",
                err == NK_OK ? &message.base : NULL);
}

enum nk_err snapshot_source_read_backup(struct replica *replica, struct caller caller,
                                        const Norikv__Internal__V1__ReadCheckpointRequest *request)
{
    if (request->size > BACKUP_CHUNK_BYTES_MAX || strlen(request->file) >= FILE_NAME_SIZE) {
        return NK_INVALID;
    }
    if (!is_readable(replica->source.backup, request->checkpoint)) {
        return request->checkpoint == replica->source.yielded_backup_id ? NK_NO_SPACE
                                                                        : NK_NOT_FOUND;
    }
    return submit_read(create_read(replica->source.backup, caller, request->file, request->offset,
                                   request->check ? 0 : request->size, request->check));
}

void snapshot_source_renew_backup(struct host *host, uint64_t operation)
{
    NK_LIST_FOR_EACH (struct checkpoint, checkpoint, &host->snapshot_source->checkpoints, link) {
        if (is_for_backup(checkpoint) && checkpoint->operation == operation) {
            checkpoint->active_us = host_now_us(host);
        }
    }
}

void snapshot_source_release_backup(struct host *host, uint64_t operation,
                                    const struct replica *replica)
{
    NK_LIST_FOR_EACH_SAFE (struct checkpoint, checkpoint, &host->snapshot_source->checkpoints,
                           link) {
        if (is_for_backup(checkpoint) && checkpoint->operation == operation &&
            (replica == NULL || checkpoint->replica == replica)) {
            release_checkpoint(checkpoint);
        }
    }
}

/* ---- Startup and shutdown ---- */

void snapshot_source_close_replica(struct replica *replica)
{
    release_checkpoint(replica->source.checkpoint);
    release_checkpoint(replica->source.backup);
}

void snapshot_source_open(struct host *host)
{
    host->snapshot_source = nk_alloc_zero(1, sizeof *host->snapshot_source);
    nk_list_init(&host->snapshot_source->checkpoints);
}

void snapshot_source_close(struct host *host)
{
    nk_free(host->snapshot_source);
    host->snapshot_source = NULL;
}
