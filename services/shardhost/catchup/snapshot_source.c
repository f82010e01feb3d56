/* A checkpoint for a follower goes through three stages:
 *
 *   flush    Wait until the tables contain everything that was applied when Raft requested it.
 *   serve    Raft offers the checkpoint to the follower, which fetches the pinned files.
 *   release  Raft withdraws the checkpoint, the follower goes idle, or leadership is lost.
 *
 * From the start of the flush, the leader retains the entries that follow the checkpoint. Because
 * this uses memory, a host limits its concurrent checkpoints (snapshot_budget.h).
 *
 * A replica without records in its memtables is not flushed, because the checkpoint's manifest is
 * generated in memory and can carry the latest position. This includes never-written replicas. */

#include "services/shardhost/catchup/snapshot_source.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/cluster/bus.h"
#include "proto/frame.h"
#include "proto/norikv/internal/v1/peer.pb-c.h"
#include "services/shardhost/catchup/snapshot_budget.h"

#define FILE_NAME_SIZE ((size_t)64)
#define BUDGET_BYTES   (8 * SNAPSHOT_CHARGE_BYTES_MAX)
#define BUSY_US        (5 * NK_US_PER_SEC)

/* A checkpoint is released after this time without a request. */
#define IDLE_US        (60 * NK_US_PER_SEC)

/* The longest time for which a chunk yields to log replication. It must stay well below the
 * receiver's shortest timeout. */
#define DEFER_US_MAX   (500 * NK_US_PER_MS)

struct snapshot_source {
    struct snapshot_budget budget;
};

struct checkpoint {
    struct replica *replica;

    /* The index that the checkpoint must include. */
    raft_index target;

    /* When the checkpoint was created or last requested. */
    uint64_t active_us;

    /* NULL until the flush has completed. */
    struct lsm_checkpoint *tables;

    /* The description that is sent to followers. */
    struct raft_snapshot named;

    /* The amount charged to the checkpoint budget, or 0. */
    uint64_t charge;

    /* The number of chunk reads in progress. */
    size_t reads;

    /* Set if the checkpoint must be released when those reads finish. */
    bool over;

    /* The requested chunks (struct piece) that no worker has yet, oldest first. */
    struct nk_list deferred;
};

struct piece {
    struct nk_job job;
    struct nk_list node;
    struct checkpoint *checkpoint;
    nk_peer to;
    char file[FILE_NAME_SIZE];
    uint64_t offset;
    size_t max_bytes;
    uint64_t requested_us;
    bool deferred;

    /* The size of the whole file. */
    uint64_t size;
    struct nk_buf data;
    enum nk_err err;

    /* Set if the follower's previous copy of the file failed verification. */
    bool came_damaged;

    /* The result of verifying the local file. */
    enum nk_err check_err;
};

static void read_deferred_chunks(struct checkpoint *checkpoint);

/* ---- Creating checkpoints ---- */

static void release_checkpoint(struct checkpoint *checkpoint)
{
    while (!nk_list_empty(&checkpoint->deferred)) {
        struct piece *piece = NK_CONTAINER_OF(checkpoint->deferred.next, struct piece, node);
        nk_list_remove(&piece->node);
        nk_free(piece);
    }
    snapshot_budget_release(&checkpoint->replica->host->snapshot_source->budget,
                            &checkpoint->charge);
    lsm_checkpoint_end(&checkpoint->tables);
    checkpoint->replica->source.checkpoint = NULL;
    nk_free(checkpoint);
}

/* Records activity and charges the checkpoint to the budget. The charge lapses after BUSY_US
 * without activity, so that a follower that does not fetch its checkpoint cannot block other
 * shards. */
static void mark_active(struct checkpoint *checkpoint)
{
    struct host *host = checkpoint->replica->host;
    checkpoint->active_us = host_now_us(host);
    if (checkpoint->charge == 0) {
        struct lsm_shape shape;
        lsm_get_shape(checkpoint->replica->db, &shape);
        uint64_t size_bytes = nk_max_u64(shape.table_bytes + shape.memtable_bytes, 1);
        checkpoint->charge = snapshot_budget_acquire(&host->snapshot_source->budget, size_bytes);
    }
}

static void add_file_size(void *visitor, const char *file, uint64_t size, uint32_t digest)
{
    (void)file;
    (void)digest;
    *(uint64_t *)visitor += size;
}

static void start_checkpoint(struct replica *replica)
{
    struct host *host = replica->host;
    struct raft_status status;
    raft_get_status(replica->raft, host_now_us(host) / NK_US_PER_MS, &status);
    struct checkpoint *checkpoint = nk_alloc_zero(1, sizeof *checkpoint);
    checkpoint->replica = replica;
    nk_list_init(&checkpoint->deferred);
    checkpoint->target = status.applied;
    mark_active(checkpoint);
    checkpoint->named.id = nk_prng_next(&host->prng) | 1;
    replica->source.checkpoint = checkpoint;
    struct raft_event event = {.type = RAFT_EVENT_SNAPSHOT_STARTED};
    (void)replica_step(replica, &event, NULL);
}

static void offer_when_flushed(struct checkpoint *checkpoint)
{
    struct replica *replica = checkpoint->replica;
    if (lsm_has_unflushed_records(replica->db) &&
        lsm_durable(replica->db).index < checkpoint->target) {
        if (!lsm_flush_pending(replica->db)) {
            lsm_request_flush(replica->db);
        }
        return;
    }
    checkpoint->tables = replica_begin_checkpoint(replica);
    checkpoint->named.never_written = !replica_is_written(replica);
    lsm_checkpoint_list(checkpoint->tables, add_file_size, &checkpoint->named.size_bytes);
    struct lsm_sequence applied;
    struct nk_bytes state;
    lsm_checkpoint_applied(checkpoint->tables, &applied, &state);
    checkpoint->named.index = applied.index;
    checkpoint->named.term = applied.term;
    bool known = raft_configuration_decode(
        raftlog_configuration(replica->host->log, replica->shard_id, applied.index),
        &checkpoint->named.configuration);

    /* The log always has a configuration, starting with the group's initial one. */
    NK_ASSERT(known);
    mark_active(checkpoint);
    struct raft_event event = {.type = RAFT_EVENT_SNAPSHOT_CREATED,
                               .u.snapshot = &checkpoint->named};
    (void)replica_step(replica, &event, NULL);
}

/* Withdraws the checkpoint from Raft, which requests a new one if a follower still needs it. */
static void withdraw_checkpoint(struct replica *replica)
{
    struct raft_event event = {.type = RAFT_EVENT_SNAPSHOT_CREATED};
    (void)replica_step(replica, &event, NULL);
}

static void release_if_unneeded(struct checkpoint *checkpoint, bool serves)
{
    struct replica *replica = checkpoint->replica;
    const struct raft_snapshot *named = replica->last_step.offered_snapshot;
    if (!serves || replica->last_step.snapshot_wanted || named == NULL ||
        named->id != checkpoint->named.id) {
        checkpoint->over = true;
    } else if (host_now_us(replica->host) - checkpoint->active_us >= IDLE_US) {
        /* Release the idle checkpoint, because its pinned tables use disk space. */
        checkpoint->over = true;
        withdraw_checkpoint(replica);
    }
}

void snapshot_source_run(struct replica *replica)
{
    struct checkpoint *checkpoint = replica->source.checkpoint;
    bool serves = replica->state == REPLICA_RUNNING && replica->leads && !replica->host->stopping;
    if (checkpoint == NULL) {
        if (serves && replica->last_step.snapshot_wanted &&
            raft_has_snapshot_waiter(replica->raft) &&
            snapshot_budget_admits(&replica->host->snapshot_source->budget, BUDGET_BYTES)) {
            start_checkpoint(replica);
            offer_when_flushed(replica->source.checkpoint);
        } else if (serves && !replica->last_step.snapshot_wanted &&
                   replica->last_step.offered_snapshot != NULL) {
            /* The checkpoint was released in favor of a newer one, which is no longer needed. */
            withdraw_checkpoint(replica);
        }
        return;
    }
    if (checkpoint->tables == NULL && serves) {
        offer_when_flushed(checkpoint);
    } else if (checkpoint->tables == NULL) {
        checkpoint->over = true;
    } else if (!checkpoint->over) {
        release_if_unneeded(checkpoint, serves);
    }
    if (!checkpoint->over) {
        read_deferred_chunks(checkpoint);
    }
    if (checkpoint->over && checkpoint->reads == 0) {
        release_checkpoint(checkpoint);
    } else if (host_now_us(replica->host) - checkpoint->active_us >= BUSY_US) {
        snapshot_budget_release(&replica->host->snapshot_source->budget, &checkpoint->charge);
    }
}

/* ---- Serving ---- */

static void read_chunk_run(struct nk_job *job)
{
    struct piece *piece = NK_CONTAINER_OF(job, struct piece, job);
    const struct checkpoint *checkpoint = piece->checkpoint;
    piece->err = lsm_checkpoint_read(checkpoint->tables, piece->file, piece->offset,
                                     piece->max_bytes, &piece->data, &piece->size);
    if (piece->came_damaged || piece->err != NK_OK) {
        piece->check_err = lsm_checkpoint_check(checkpoint->tables, piece->file);
    }
}

static void send_chunk(struct host *host, nk_peer to,
                       const Norikv__Internal__V1__CheckpointPiece *message)
{
    struct nk_buf frame = {0};
    nk_frame_pack(&frame, NK_FRAME_CHECKPOINT_CHUNK, &message->base);
    /* If the chunk is lost, the follower requests it again. */
    (void)!host->env->net.ops->send(host->env->net.ctx, to, nk_buf_bytes(&frame));
    nk_buf_deinit(&frame);
}

static void read_chunk_done(struct nk_job *job)
{
    struct piece *piece = NK_CONTAINER_OF(job, struct piece, job);
    struct checkpoint *checkpoint = piece->checkpoint;
    struct host *host = checkpoint->replica->host;
    job_counter_end(&host->jobs);
    checkpoint->reads--;
    if (piece->check_err == NK_CORRUPT || piece->check_err == NK_IO) {
        replica_quarantine(checkpoint->replica, piece->check_err, "sending a checkpoint",
                           lsm_last_fault(checkpoint->replica->db));
    }
    Norikv__Internal__V1__CheckpointPiece message = NORIKV__INTERNAL__V1__CHECKPOINT_PIECE__INIT;
    message.shard = checkpoint->replica->shard_id;
    message.checkpoint = checkpoint->named.id;
    message.file = piece->file;
    message.offset = piece->offset;
    message.err = (uint32_t)piece->err;
    message.size = piece->size;
    message.deferred = piece->deferred;
    message.read_us = host_now_us(host) - piece->requested_us;
    if (piece->err == NK_OK) {
        nk_counter_add(&host->metrics.served_bytes, piece->data.size);
        message.data.data = piece->data.data;
        message.data.len = piece->data.size;
    }
    send_chunk(host, piece->to, &message);
    nk_buf_deinit(&piece->data);
    nk_free(piece);
}

/* Passes the requested chunks to a worker. While log entries wait for a slow link, a chunk is
 * deferred for up to DEFER_US_MAX, because clients wait for the entries but not for the chunk. */
static void read_deferred_chunks(struct checkpoint *checkpoint)
{
    struct host *host = checkpoint->replica->host;
    while (!nk_list_empty(&checkpoint->deferred)) {
        struct piece *piece = NK_CONTAINER_OF(checkpoint->deferred.next, struct piece, node);
        if (host_now_us(host) - piece->requested_us < DEFER_US_MAX &&
            peers_are_congested(host->peers)) {
            piece->deferred = true;
            return;
        }
        nk_list_remove(&piece->node);
        if (nk_worker_submit(&host->env->worker, NK_LANE_BACKGROUND, &piece->job) == NK_OK) {
            checkpoint->reads++;
            job_counter_begin(&host->jobs);
        } else {
            /* The follower repeats the request after a timeout. */
            nk_free(piece);
        }
    }
}

/* Returns the requested checkpoint, or NULL if it is not available. */
static struct checkpoint *find_checkpoint(const struct host *host,
                                          const Norikv__Internal__V1__CheckpointRequest *request)
{
    const struct replica *replica =
        request->shard < host->shard_count ? host->by_id[request->shard] : NULL;
    struct checkpoint *checkpoint = replica != NULL ? replica->source.checkpoint : NULL;
    bool found = checkpoint != NULL && checkpoint->tables != NULL && !checkpoint->over &&
                 checkpoint->named.id == request->checkpoint &&
                 strlen(request->file) < FILE_NAME_SIZE;
    return found ? checkpoint : NULL;
}

void snapshot_source_serve(struct host *host, nk_peer from, struct nk_bytes content)
{
    struct nk_arena arena;
    nk_arena_init(&arena, 4 * NK_KIB, NK_FRAME_BYTES_MAX);
    const Norikv__Internal__V1__CheckpointRequest *request =
        (const Norikv__Internal__V1__CheckpointRequest *)nk_unpack(
            &norikv__internal__v1__checkpoint_request__descriptor, content, &arena);
    if (request == NULL) {
        nk_counter_add(&host->metrics.dropped_frames, 1);
        nk_arena_deinit(&arena);
        return;
    }
    if (request->store != host->identity.store) {
        struct nk_frame_identity claimed = *nk_bus_last_identity(host->context->bus);
        claimed.receiver = nk_process_name_of("shardhost", "", request->store);
        nk_bus_reject(host->context->bus, NK_BUS_WRONG_RECEIVER, &claimed);
        nk_arena_deinit(&arena);
        return;
    }
    struct checkpoint *checkpoint = find_checkpoint(host, request);
    if (checkpoint != NULL) {
        struct piece *piece = nk_alloc_zero(1, sizeof *piece);
        piece->job.run = read_chunk_run;
        piece->job.done = read_chunk_done;
        piece->checkpoint = checkpoint;
        piece->to = from;
        memcpy(piece->file, request->file, strlen(request->file));
        piece->offset = request->offset;
        piece->max_bytes =
            (size_t)nk_min_u64(request->max_bytes != 0 ? request->max_bytes : UINT32_MAX,
                               host->config->raft.snapshot_chunk_bytes);
        piece->requested_us = host_now_us(host);
        piece->came_damaged = request->came_damaged;
        mark_active(checkpoint);
        nk_list_append(&checkpoint->deferred, &piece->node);
        read_deferred_chunks(checkpoint);
    } else {
        Norikv__Internal__V1__CheckpointPiece gone = NORIKV__INTERNAL__V1__CHECKPOINT_PIECE__INIT;
        gone.shard = request->shard;
        gone.checkpoint = request->checkpoint;
        gone.file = request->file;
        gone.offset = request->offset;
        gone.err = NK_NOT_FOUND;
        send_chunk(host, from, &gone);
    }
    nk_arena_deinit(&arena);
}

void snapshot_source_close_replica(struct replica *replica)
{
    if (replica->source.checkpoint != NULL) {
        release_checkpoint(replica->source.checkpoint);
    }
}

void snapshot_source_open(struct host *host)
{
    host->snapshot_source = nk_alloc_zero(1, sizeof *host->snapshot_source);
}

void snapshot_source_close(struct host *host)
{
    nk_free(host->snapshot_source);
    host->snapshot_source = NULL;
}
