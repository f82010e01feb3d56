/* A backup checkpoint pins the current tables of a replica. It exists only in memory, so the admin
 * process must take a new checkpoint after a restart.
 *
 * The handlers never wait. If the requested entries are not in tables yet, the handler starts a
 * flush and returns NK_WOULD_BLOCK, and the admin process retries. */

#include "services/shardhost/api/backup_ops.h"

#include "common/base/alloc.h"
#include "common/base/injected_bug.h"
#include "common/base/latency.h"
#include "common/service/version.h"
#include "proto/frame.h"
#include "proto/norikv/internal/v1/backup.pb-c.h"
#include "services/shardhost/membership/clock_offsets.h"
#include "services/shardhost/replica/table_read.h"
#include "services/shardhost/membership/cluster_version.h"

#define CHECKPOINT_IDLE_US (30 * NK_US_PER_SEC)
#define CHUNK_BYTES_MAX    ((size_t)NK_MIB)
#define RESTORES_SINCE     "0.4.0"
#define NEARLY_FULL_TEXT   "its disk is nearly full, and a checkpoint would pin obsolete tables"

struct backup_ops {
    /* The checkpoints that are pinned for backups. */
    struct nk_list held;

    /* The client latencies by which backups are paced. */
    struct nk_latencies client_latencies;
};

struct held {
    /* The node in the host's list of backup checkpoints. */
    struct nk_list link;
    struct replica *replica;
    uint64_t operation;
    uint64_t id;
    uint64_t heard_us;
    struct lsm_checkpoint *tables;

    /* The number of chunk reads in progress. */
    size_t reads;

    /* Set if the checkpoint must be released when those reads finish. */
    bool dropped;
};

struct piece {
    struct nk_job job;
    struct held *held;
    struct caller caller;
    uint64_t received_us;

    /* request.file points to `file`. */
    Norikv__Internal__V1__PieceRequest request;
    char file[32];
    struct nk_buf data;
    enum nk_err err;
};

static ProtobufCMessage *unpack_request(struct host *host, const ProtobufCMessageDescriptor *type,
                                        struct nk_bytes bytes)
{
    nk_arena_reset(&host->decode);
    return nk_unpack(type, bytes, &host->decode);
}

/* ---- Read indexes and restores, on the leader ---- */

static void reply_read_point(const struct request *request, bool has_keys)
{
    const struct replica *replica = request->replica;
    struct lsm_sequence applied;
    struct nk_bytes state;
    lsm_applied(replica->db, &applied, &state);
    struct nk_cluster_shard info;
    char *nodes[NK_CLUSTER_REPLICAS_MAX];
    replica_describe(replica, &info);
    for (size_t i = 0; i < info.replica_count; i++) {
        nodes[i] = info.replica_nodes[i];
    }
    struct kv_restore restore = kv_restore(replica->kv);
    Norikv__Internal__V1__ReadPoint point = NORIKV__INTERNAL__V1__READ_POINT__INIT;
    point.index = applied.index;
    point.log_time_ms = replica_time_ms(replica);
    struct median_wall_time median = clock_offsets_median(replica->host);
    point.wall_ms = median.high_ms;
    point.wall_low_ms = median.low_ms;
    point.nodes = nodes;
    point.n_nodes = info.replica_count;
    point.history = kv_digest(replica->kv).hash;
    point.has_keys = has_keys;
    point.never_written = !replica_is_written(replica);
    point.closed = replica_restore_error(replica) != NULL;
    point.filled_from = restore.phase == KV_PHASE_FILLING ? restore.backup : 0;
    replies_add(replica->host->replies, request->caller, NK_OK, NULL, &point.base);
}

static void find_keys_run(struct nk_job *job)
{
    struct table_read *read = NK_CONTAINER_OF(job, struct table_read, job);
    bool has_keys;
    read->err = kv_reader_has_keys(&read->reader, &has_keys);
    read->err = read->err == NK_OK && !has_keys ? NK_NOT_FOUND : read->err;
}

static void find_keys_done(struct nk_job *job)
{
    struct table_read *read = NK_CONTAINER_OF(job, struct table_read, job);
    struct replica *replica = read->replica;

    /* Quarantining the replica also fails the request. */
    if (nk_err_is_fault(read->err)) {
        replica_quarantine(replica, read->err, "reading", lsm_last_fault(replica->db));
    }
    const struct request *request = table_read_request(read);
    if (request != NULL && read->err == NK_BUSY) {
        replies_add(replica->host->replies, request->caller, NK_BUSY, HOST_SHORTAGE_TEXT, NULL);
    } else if (request != NULL) {
        reply_read_point(request, read->err == NK_OK);
    }
    table_read_end(read);
}

void backup_ops_answer_read_point(const struct request *request)
{
    struct host *host = request->replica->host;
    const Norikv__Internal__V1__ReadPointRequest *query =
        (const Norikv__Internal__V1__ReadPointRequest *)unpack_request(
            host, &norikv__internal__v1__read_point_request__descriptor, request->bytes);
    if (query == NULL || !query->find_keys || !replica_is_written(request->replica)) {
        reply_read_point(request, false);
    } else if (table_read_begin(request, (struct nk_bytes){0}, find_keys_run, find_keys_done) !=
               NK_OK) {
        replies_add(host->replies, request->caller, NK_BUSY, "OVERLOADED", NULL);
    }
}

bool backup_ops_admit_restore(const struct request *request)
{
    struct replica *replica = request->replica;
    struct host *host = replica->host;
    const Norikv__Internal__V1__RestoreCommand *command =
        (const Norikv__Internal__V1__RestoreCommand *)unpack_request(
            host, &norikv__internal__v1__restore_command__descriptor, request->bytes);
    if (command == NULL || replica->shard_id == host->total_shards ||
        command->term_min > UINT32_MAX) {
        replies_add(host->replies, request->caller, NK_INVALID, "invalid restore command", NULL);
        return false;
    }
    if (cluster_version_current(host) < nk_version_parse(RESTORES_SINCE)) {
        replies_add(host->replies, request->caller, NK_UNAVAILABLE,
                    "not all nodes are known to run " RESTORES_SINCE " or later", NULL);
        return false;
    }
    if (command->operation == 0 && replica_restore_error(replica) != NULL) {
        replies_add(host->replies, request->caller, NK_RESTORING,
                    "cannot restore a key range while the cluster is waiting for a full restore",
                    NULL);
        return false;
    }
    if (replica->term < command->term_min && !NK_BUG_INJECTED(restore_keeps_term)) {
        struct raft_event event = {.type = RAFT_EVENT_SKIP_TERMS, .u.term = command->term_min};
        (void)replica_step(replica, &event, NULL);
        replies_not_leader(host->replies, request->caller, host->config->node_id);
        return false;
    }
    return true;
}

bool backup_ops_refuse_clients(const struct host *host)
{
    NK_LIST_FOR_EACH (const struct replica, replica, &host->shards, link) {
        if (replica->state == REPLICA_RUNNING && replica_restore_error(replica) != NULL) {
            return true;
        }
    }
    /* A restore writes to every shard, so checking one shard is enough. */
    return host->config->backup.await_restore &&
           nk_cluster_shard(nk_member_cluster(host->member), 0) == NULL;
}

/* ---- Client latency ---- */

void backup_ops_record_latency(const struct request *request)
{
    struct host *host = request->replica->host;
    if (request->caller.is_client) {
        nk_latencies_add(&host->backup_ops->client_latencies,
                         host_now_us(host) - request->received_us);
    }
}

void backup_ops_report_latencies(struct host *host, struct caller caller)
{
    Norikv__Internal__V1__ClientLatencies message = NORIKV__INTERNAL__V1__CLIENT_LATENCIES__INIT;
    message.counts = host->backup_ops->client_latencies.counts;
    message.n_counts = NK_LATENCY_BUCKETS;
    message.rejected = replies_rejected_count(host->replies);
    message.pending = host->pending.client_count;
    replies_add(host->replies, caller, NK_OK, NULL, &message.base);
}

/* ---- Flushes and compactions ---- */

/* Returns NK_OK if the tables contain all entries up to `index`, and requests a flush otherwise. */
static enum nk_err ensure_flushed(struct replica *replica, uint64_t index)
{
    if (lsm_durable(replica->db).index >= index) {
        return NK_OK;
    }
    struct lsm_sequence applied;
    struct nk_bytes state;
    lsm_applied(replica->db, &applied, &state);
    if (applied.index >= index && !replica_is_written(replica)) {
        /* There is nothing to flush, and a flush would create the directory. */
        return NK_OK;
    }
    if (applied.index >= index && !lsm_flush_pending(replica->db)) {
        lsm_request_flush(replica->db);
    }
    return replica->compaction.tree_full ? NK_NO_SPACE : NK_WOULD_BLOCK;
}

static enum nk_err ensure_compacted(struct replica *replica,
                                    const Norikv__Internal__V1__TreeRequest *request)
{
    enum nk_err err = ensure_flushed(replica, request->index);
    if (err == NK_OK && replica_is_written(replica) &&
        replica->backup.compacted_for != request->operation) {
        replica->backup.compacted_for = request->operation;
        lsm_request_compaction(replica->db);
    }
    if (err == NK_OK && lsm_compaction_pending(replica->db)) {
        return replica->compaction.tree_full ? NK_NO_SPACE : NK_WOULD_BLOCK;
    }
    return err;
}

/* ---- Checkpoints ---- */

static void release_checkpoint(struct held *held)
{
    held->dropped = true;
    if (held->reads == 0) {
        lsm_checkpoint_end(&held->tables);
        held->replica->backup.checkpoint = NULL;
        nk_list_remove(&held->link);
        nk_free(held);
    }
}

/* Returns whether the disk is too full to hold checkpoints. `nearly_full` alone would trigger too
 * late, because it counts compacted tables as free even while a checkpoint pins them. */
static bool lacks_space(const struct host *host)
{
    const struct disk *disk = &host->disk;
    return disk->nearly_full || disk->free_bytes < 2 * disk->reserve_bytes;
}

static enum nk_err take_checkpoint(struct replica *replica,
                                   const Norikv__Internal__V1__TreeRequest *request)
{
    struct host *host = replica->host;
    if (lacks_space(host)) {
        return NK_NO_SPACE;
    }
    struct held *held = replica->backup.checkpoint;
    if (held != NULL) {
        struct lsm_sequence applied;
        struct nk_bytes state;
        lsm_checkpoint_applied(held->tables, &applied, &state);
        if (!held->dropped && held->operation == request->operation &&
            applied.index >= request->index) {
            return NK_OK;
        }
        release_checkpoint(held);
    }
    enum nk_err err =
        NK_BUG_INJECTED(backup_before_flush) ? NK_OK : ensure_flushed(replica, request->index);
    if (err != NK_OK || replica->backup.checkpoint != NULL) {
        return err != NK_OK ? err : NK_WOULD_BLOCK;
    }
    held = nk_alloc(sizeof *held);
    *held = (struct held){
        .replica = replica,
        .operation = request->operation,
        .id = nk_prng_next(&host->prng),
        .heard_us = host_now_us(host),
        .tables = replica_begin_checkpoint(replica),
    };
    nk_list_append(&host->backup_ops->held, &held->link);
    replica->backup.checkpoint = held;
    return NK_OK;
}

struct listing {
    struct nk_arena arena;
    Norikv__Internal__V1__HeldCheckpoint message;
    size_t capacity;
};

static void list_file(void *visitor, const char *name, uint64_t size, uint32_t digest)
{
    struct listing *listing = visitor;
    Norikv__Internal__V1__HeldCheckpoint *message = &listing->message;
    Norikv__Internal__V1__ArchivedFile *file = nk_arena_alloc(&listing->arena, sizeof *file);
    norikv__internal__v1__archived_file__init(file);
    file->name = strcpy(nk_arena_alloc(&listing->arena, strlen(name) + 1), name);
    file->size = size;
    file->digest = digest;
    message->files = nk_grow(message->files, message->n_files, &listing->capacity, sizeof file);
    message->files[message->n_files++] = file;
}

static void reply_checkpoint(const struct held *held, struct caller caller)
{
    struct listing listing = {.message = NORIKV__INTERNAL__V1__HELD_CHECKPOINT__INIT};
    nk_arena_init(&listing.arena, 4 * NK_KIB, 0);
    struct lsm_sequence applied;
    struct nk_bytes state;
    lsm_checkpoint_applied(held->tables, &applied, &state);
    listing.message.id = held->id;
    listing.message.term = applied.term;
    listing.message.index = applied.index;
    listing.message.replica = held->replica->replica_id;
    lsm_checkpoint_list(held->tables, list_file, &listing);
    replies_add(held->replica->host->replies, caller, NK_OK, NULL, &listing.message.base);
    nk_free(listing.message.files);
    nk_arena_deinit(&listing.arena);
}

static void read_chunk_run(struct nk_job *job)
{
    struct piece *piece = NK_CONTAINER_OF(job, struct piece, job);
    const struct lsm_checkpoint *tables = piece->held->tables;
    uint64_t size;
    piece->err = piece->request.check
                     ? lsm_checkpoint_check(tables, piece->file)
                     : lsm_checkpoint_read(tables, piece->file, piece->request.offset,
                                           piece->request.size, &piece->data, &size);
}

static void read_chunk_done(struct nk_job *job)
{
    struct piece *piece = NK_CONTAINER_OF(job, struct piece, job);
    struct held *held = piece->held;
    struct replica *replica = held->replica;
    job_counter_end(&replica->host->jobs);
    held->reads--;
    if (piece->request.check && nk_err_is_fault(piece->err)) {
        replica_quarantine(replica, piece->err, "a backup", lsm_last_fault(replica->db));
    }
    Norikv__Internal__V1__Piece message = NORIKV__INTERNAL__V1__PIECE__INIT;
    message.data = (ProtobufCBinaryData){piece->data.size, piece->data.data};
    message.service_us = host_now_us(replica->host) - piece->received_us;
    replies_add(replica->host->replies, piece->caller, piece->err,
                piece->err == NK_OK ? NULL : "failed to read a table",
                piece->err == NK_OK ? &message.base : NULL);
    if (held->dropped) {
        release_checkpoint(held);
    }
    nk_buf_deinit(&piece->data);
    nk_free(piece);
}

/* Submits a chunk read to a worker. On NK_OK, the response is sent when the read completes. */
static enum nk_err start_chunk_read(struct replica *replica, struct caller caller,
                                    struct nk_bytes bytes)
{
    struct host *host = replica->host;
    const Norikv__Internal__V1__PieceRequest *request =
        (const Norikv__Internal__V1__PieceRequest *)unpack_request(
            host, &norikv__internal__v1__piece_request__descriptor, bytes);
    struct piece *piece;
    if (request == NULL || request->size > CHUNK_BYTES_MAX ||
        strlen(request->file) >= sizeof piece->file) {
        return NK_INVALID;
    }
    struct held *held = replica->backup.checkpoint;
    if (held == NULL || held->dropped || held->id != request->checkpoint) {
        return lacks_space(host) ? NK_NO_SPACE : NK_NOT_FOUND;
    }
    piece = nk_alloc_zero(1, sizeof *piece);
    piece->job = (struct nk_job){.run = read_chunk_run, .done = read_chunk_done};
    piece->held = held;
    piece->caller = caller;
    piece->received_us = host_now_us(host);
    piece->request = *request;
    piece->request.file = strcpy(piece->file, request->file);
    enum nk_err err = nk_worker_submit(&host->env->worker, NK_LANE_BACKGROUND, &piece->job);
    if (err != NK_OK) {
        nk_free(piece);
        return err;
    }
    held->reads++;
    job_counter_begin(&host->jobs);
    return NK_OK;
}

static void renew_or_release_checkpoints(struct host *host, uint64_t operation, bool keep)
{
    NK_LIST_FOR_EACH_SAFE (struct held, held, &host->backup_ops->held, link) {
        if (held->operation == operation && keep) {
            held->heard_us = host_now_us(host);
        } else if (held->operation == operation) {
            release_checkpoint(held);
        }
    }
}

void backup_ops_tick(struct host *host)
{
    NK_LIST_FOR_EACH_SAFE (struct held, held, &host->backup_ops->held, link) {
        if (lacks_space(host) || held->replica->state != REPLICA_RUNNING ||
            host_now_us(host) - held->heard_us >= CHECKPOINT_IDLE_US) {
            release_checkpoint(held);
        }
    }
}

void backup_ops_close(struct host *host)
{
    while (!nk_list_empty(&host->backup_ops->held)) {
        release_checkpoint(NK_CONTAINER_OF(host->backup_ops->held.next, struct held, link));
    }
    nk_free(host->backup_ops);
    host->backup_ops = NULL;
}

/* ---- Requests ---- */

static const char *error_message(enum nk_err err)
{
    switch (err) {
    case NK_NO_SPACE:
        return NEARLY_FULL_TEXT;
    case NK_NOT_FOUND:
        return "it has no healthy replica or has released the checkpoint";
    case NK_WOULD_BLOCK:
        return "its tables have not been flushed up to the requested index yet";
    default:
        return nk_err_name(err);
    }
}

/* `replica` is NULL if the shard has no running replica on this host. */
static enum nk_err serve_tree(struct host *host, struct replica *replica,
                              Norikv__Internal__V1__ShardOp op, struct nk_bytes bytes)
{
    const Norikv__Internal__V1__TreeRequest *request =
        (const Norikv__Internal__V1__TreeRequest *)unpack_request(
            host, &norikv__internal__v1__tree_request__descriptor, bytes);
    if (request == NULL) {
        return NK_INVALID;
    }
    switch (op) {
    case NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_FLUSH:
        return replica != NULL ? ensure_flushed(replica, request->index) : NK_NOT_FOUND;
    case NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_COMPACT:
        return replica != NULL ? ensure_compacted(replica, request) : NK_NOT_FOUND;
    case NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_TAKE_CHECKPOINT:
        return replica != NULL ? take_checkpoint(replica, request) : NK_NOT_FOUND;
    case NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_DROP_CHECKPOINT:
        if (replica != NULL && replica->backup.checkpoint != NULL &&
            replica->backup.checkpoint->operation == request->operation) {
            release_checkpoint(replica->backup.checkpoint);
        }
        return NK_OK;
    default:
        renew_or_release_checkpoints(host, request->operation,
                                     op ==
                                         NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_KEEP_CHECKPOINTS);
        return NK_OK;
    }
}

void backup_ops_serve(struct host *host, struct caller caller,
                      const Norikv__Internal__V1__ShardRequest *request)
{
    struct nk_bytes bytes = nk_bytes_of(request->request.data, request->request.len);
    struct replica *replica =
        request->shard < host->total_shards ? host->by_id[request->shard] : NULL;
    if (replica != NULL && (replica->state != REPLICA_RUNNING || replica->installer.installing)) {
        replica = NULL;
    }
    enum nk_err err;
    if (request->op == NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_READ_CHECKPOINT) {
        err = replica != NULL ? start_chunk_read(replica, caller, bytes) : NK_NOT_FOUND;
        if (err == NK_OK) {
            return;
        }
    } else {
        err = serve_tree(host, replica, request->op, bytes);
    }
    if (err == NK_OK && request->op == NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_TAKE_CHECKPOINT) {
        reply_checkpoint(replica->backup.checkpoint, caller);
    } else {
        replies_add(host->replies, caller, err, err != NK_OK ? error_message(err) : NULL, NULL);
    }
}

void backup_ops_open(struct host *host)
{
    host->backup_ops = nk_alloc_zero(1, sizeof *host->backup_ops);
    nk_list_init(&host->backup_ops->held);
}
