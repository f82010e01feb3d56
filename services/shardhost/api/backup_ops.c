/* The handlers never wait. If the requested entries are not in tables yet, the handler starts a
 * flush and returns NK_WOULD_BLOCK, and the admin process retries. */

#include "services/shardhost/api/backup_ops.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "proto/frame.h"
#include "proto/norikv/internal/v1/backup.pb-c.h"
#include "services/shardhost/api/ownership.h"
#include "services/shardhost/control/replica_repair.h"
#include "services/shardhost/membership/membership.h"
#include "services/shardhost/catchup/snapshot_source.h"
#include "services/shardhost/membership/clock_offsets.h"
#include "services/shardhost/repair/verification.h"
#include "services/shardhost/replica/copy_space.h"
#include "services/shardhost/replica/disk_pressure.h"
#include "services/shardhost/replica/shard_condition.h"
#include "services/shardhost/replica/table_read.h"

#define OP(name) NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_##name

static ProtobufCMessage *unpack_request(struct host *host, const ProtobufCMessageDescriptor *type,
                                        struct nk_bytes bytes)
{
    nk_arena_reset(&host->decode);
    return nk_unpack(type, bytes, &host->decode);
}

/* ---- Read indexes and restores, on the leader ---- */

/* Lists the space on the members' disks, and returns their number. A full disk is omitted if the
 * shard accepts puts without it, so that the disk cannot prevent a restore. */
static size_t list_space(const struct replica *replica,
                         Norikv__Internal__V1__NodeSpace out[RAFT_MEMBERS_MAX])
{
    const struct host *host = replica->host;
    const char *message;
    bool rejects_puts = disk_pressure_check_write(replica, true, &message) != NK_OK;
    const struct raft_configuration *members = raft_current_configuration(replica->raft);
    size_t count = 0;
    for (size_t i = 0; i < members->count; i++) {
        int64_t bytes;
        if (copy_space_for_restore(host, members->members[i].store, &bytes) &&
            (bytes >= 0 || rejects_puts)) {
            norikv__internal__v1__node_space__init(&out[count]);
            out[count].node_id =
                (char *)(uintptr_t)peer_addresses_resolve_node(host, members->members[i].store);
            out[count++].bytes = bytes;
        }
    }
    return count;
}

/* The error is not NK_NO_SPACE, which the admin process would retry. A failure discards much work,
 * or leaves a range partly restored, so it must be based on measurements that were taken after the
 * shortage was first seen. */
bool backup_ops_admit_import(const struct request *request)
{
    struct host *host = request->replica->host;
    Norikv__Internal__V1__NodeSpace space[RAFT_MEMBERS_MAX];
    size_t count = list_space(request->replica, space);
    int64_t free_bytes = INT64_MAX;
    for (size_t i = 0; i < count; i++) {
        free_bytes = space[i].bytes < free_bytes ? space[i].bytes : free_bytes;
    }
    uint64_t now_us = host_now_us(host);
    uint64_t *since_us = &request->replica->requests.import_lacks_space_us;
    if (free_bytes >= (int64_t)request->bytes.size) {
        *since_us = 0;
    } else if (*since_us == 0) {
        *since_us = now_us;
    } else if (now_us - *since_us >= NK_SPACE_REPORT_AGE_US_MAX) {
        *since_us = 0;
        replies_add(host->replies, request->caller, NK_CONFLICT,
                    "DISK_FULL: the restore or import would fill the disk of a node; free disk "
                    "space and repeat it",
                    NULL);
        return false;
    }

    /* The reported space does not account for the entries that have yet to be applied. */
    if (free_bytes < (int64_t)(request->bytes.size + host->totals.entry_bytes)) {
        replies_add(host->replies, request->caller, NK_BUSY,
                    "OVERLOADED: waiting for earlier imports or for disk space", NULL);
        return false;
    }
    return true;
}

static void reply_read_point(const struct request *request, bool has_keys)
{
    struct replica *replica = request->replica;
    struct placement_plan current;
    if (replica->is_leader && replica->state == REPLICA_RUNNING) {
        (void)replica_repair_report(replica, &current);
    }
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
    point.copying = info.copying;
    point.history = kv_digest(replica->kv).hash;
    point.has_keys = has_keys;
    point.never_written = !replica_is_written(replica);
    point.serving = replica_shard_condition(replica) == NK_SHARD_SERVING;
    point.restoring_backup = restore.phase == KV_PHASE_FILLING ? restore.backup : 0;
    point.restore_operation = restore.operation;
    point.recovery = membership_version(replica->host).recovery;
    Norikv__Internal__V1__NodeSpace space[RAFT_MEMBERS_MAX];
    Norikv__Internal__V1__NodeSpace *pointers[RAFT_MEMBERS_MAX];
    point.size_bytes = replica_size_bytes(replica);
    point.space = pointers;
    point.n_space = list_space(replica, space);
    for (size_t i = 0; i < point.n_space; i++) {
        pointers[i] = &space[i];
    }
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

static const Norikv__Internal__V1__ReadPointRequest *unpack_query(const struct request *request)
{
    return (const Norikv__Internal__V1__ReadPointRequest *)unpack_request(
        request->replica->host, &norikv__internal__v1__read_point_request__descriptor,
        request->bytes);
}

void backup_ops_prepare_read_point(const struct request *request)
{
    const Norikv__Internal__V1__ReadPointRequest *query = unpack_query(request);
    if (query != NULL && query->replaces_shard) {
        verification_choose_leader(request->replica);
    }
}

void backup_ops_respond_read_point(const struct request *request)
{
    struct host *host = request->replica->host;
    const Norikv__Internal__V1__ReadPointRequest *query = unpack_query(request);
    if (query == NULL || !query->find_keys || !replica_is_written(request->replica)) {
        reply_read_point(request, false);
    } else if (table_read_begin(request, (struct nk_bytes){0}, 1, find_keys_run, find_keys_done) !=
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

    /* Every survivor saves the registry of a recovery before any shard is rolled back, so this
     * check also detects writes that other shards have lost. */
    if (command->recovery < membership_version(host).recovery &&
        command->step != NORIKV__INTERNAL__V1__RESTORE_COMMAND__STEP__ABANDON &&
        command->step != NORIKV__INTERNAL__V1__RESTORE_COMMAND__STEP__FENCE) {
        replies_add(
            host->replies, request->caller, NK_CONFLICT,
            "a recovery may have discarded keys that this restore had written; repeat the restore",
            NULL);
        return false;
    }
    for (size_t i = 0; i < command->n_records; i++) {
        const Norikv__Internal__V1__RestoredRecord *record = command->records[i];
        if (!record->session &&
            !ownership_require_key(request, nk_bytes_of(record->key.data, record->key.len))) {
            return false;
        }
    }
    if (command->operation == 0 && replica_check_open(replica, NULL) != NK_OK) {
        replies_add(host->replies, request->caller, NK_RESTORING,
                    "cannot restore a key range into a shard that is waiting for a restore", NULL);
        return false;
    }
    if (command->operation == 0 && command->n_records > 0 && !backup_ops_admit_import(request)) {
        return false;
    }
    if (command->step == NORIKV__INTERNAL__V1__RESTORE_COMMAND__STEP__CLOSE &&
        command->backup == 0) {
        /* Only a restore that replaces the shard closes it without naming a backup. */
        verification_choose_leader(replica);
    } else if (command->step == NORIKV__INTERNAL__V1__RESTORE_COMMAND__STEP__ABANDON &&
               command->operation == kv_restore(replica->kv).operation) {
        /* The restore has closed the shard, so the quorum no longer depends on a snapshot. */
        verification_withdraw_choice(replica);
    }
    if (replica->term < command->term_min) {
        struct raft_event event = {.type = RAFT_EVENT_SKIP_TERMS, .u.term = command->term_min};
        (void)replica_step(replica, &event, NULL);
        replies_not_leader(host->replies, request->caller, host->config->node_id);
        return false;
    }
    return true;
}

/* ---- Flushes and compactions ---- */

static enum nk_err ensure_compacted(struct replica *replica,
                                    const Norikv__Internal__V1__StorageRequest *request)
{
    enum nk_err err = snapshot_source_flush(replica, request->index);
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

struct listing {
    struct nk_arena arena;
    Norikv__Internal__V1__PinnedCheckpoint message;
    size_t capacity;
};

static void list_file(void *visitor, const char *name, uint64_t size, uint32_t digest)
{
    struct listing *listing = visitor;
    Norikv__Internal__V1__PinnedCheckpoint *message = &listing->message;
    Norikv__Internal__V1__ArchivedFile *file = nk_arena_alloc(&listing->arena, sizeof *file);
    norikv__internal__v1__archived_file__init(file);
    file->name = strcpy(nk_arena_alloc(&listing->arena, strlen(name) + 1), name);
    file->size = size;
    file->digest = digest;
    message->files = nk_grow(message->files, message->n_files, &listing->capacity, sizeof file);
    message->files[message->n_files++] = file;
}

/* Pins a checkpoint and, on NK_OK, responds with the list of its files. */
static enum nk_err take_checkpoint(struct replica *replica, struct caller caller,
                                   const Norikv__Internal__V1__StorageRequest *request)
{
    struct listing listing = {.message = NORIKV__INTERNAL__V1__PINNED_CHECKPOINT__INIT};
    const struct lsm_checkpoint *tables;
    enum nk_err err = snapshot_source_pin_backup(replica, request->operation, request->index,
                                                 &listing.message.id, &tables);
    if (err != NK_OK) {
        return err;
    }

    /* The condition may have changed since the leader returned the read point. */
    if (replica_shard_condition(replica) != NK_SHARD_SERVING) {
        return NK_RESTORING;
    }
    struct lsm_sequence applied;
    struct nk_bytes state;
    lsm_checkpoint_applied(tables, &applied, &state);
    listing.message.term = applied.term;
    listing.message.index = applied.index;
    listing.message.replica = replica->replica_id;
    listing.message.recovery = membership_version(replica->host).recovery;
    nk_arena_init(&listing.arena, 4 * NK_KIB, 0);
    lsm_checkpoint_list(tables, list_file, &listing);
    replies_add(replica->host->replies, caller, NK_OK, NULL, &listing.message.base);
    nk_free(listing.message.files);
    nk_arena_deinit(&listing.arena);
    return NK_OK;
}

/* On NK_OK, the response is sent when the read completes. */
static enum nk_err read_checkpoint(struct replica *replica, struct caller caller,
                                   struct nk_bytes bytes)
{
    if (replica->verification.diverged) {
        /* The divergence may be older than the checkpoint. The admin process starts the shard
         * again, and then omits it. */
        return NK_NOT_FOUND;
    }
    const Norikv__Internal__V1__ReadCheckpointRequest *request =
        (const Norikv__Internal__V1__ReadCheckpointRequest *)unpack_request(
            replica->host, &norikv__internal__v1__read_checkpoint_request__descriptor, bytes);
    return request != NULL ? snapshot_source_read_backup(replica, caller, request) : NK_INVALID;
}

/* ---- Requests ---- */

static const char *error_message(enum nk_err err)
{
    switch (err) {
    case NK_NO_SPACE:
        return "the node's disk is too full to flush the shard, or to keep its obsolete tables";
    case NK_NOT_FOUND:
        return "the node has no healthy replica, or the checkpoint was released";
    case NK_WOULD_BLOCK:
        return "the replica has not been flushed up to the requested index yet";
    default:
        return nk_err_name(err);
    }
}

/* `replica` is NULL if the shard has no running replica on this host. */
static enum nk_err serve_storage_request(struct host *host, struct replica *replica,
                                         struct caller caller, Norikv__Internal__V1__ShardOp op,
                                         struct nk_bytes bytes)
{
    const Norikv__Internal__V1__StorageRequest *request =
        (const Norikv__Internal__V1__StorageRequest *)unpack_request(
            host, &norikv__internal__v1__storage_request__descriptor, bytes);
    if (request == NULL) {
        return NK_INVALID;
    }
    switch (op) {
    case OP(FLUSH):
        return replica != NULL ? snapshot_source_flush(replica, request->index) : NK_NOT_FOUND;
    case OP(COMPACT):
        return replica != NULL ? ensure_compacted(replica, request) : NK_NOT_FOUND;
    case OP(TAKE_CHECKPOINT):
        return replica != NULL ? take_checkpoint(replica, caller, request) : NK_NOT_FOUND;
    case OP(KEEP_CHECKPOINTS):
        snapshot_source_renew_backup(host, request->operation);
        return NK_OK;
    case OP(DROP_CHECKPOINT):
        if (replica != NULL) {
            snapshot_source_release_backup(host, request->operation, replica);
        }
        return NK_OK;
    default:
        NK_ASSERT(op == OP(DROP_CHECKPOINTS));
        snapshot_source_release_backup(host, request->operation, NULL);
        return NK_OK;
    }
}

void backup_ops_serve(struct host *host, struct caller caller,
                      const Norikv__Internal__V1__ShardRequest *request)
{
    struct nk_bytes bytes = nk_bytes_of(request->request.data, request->request.len);
    struct replica *replica =
        request->shard < host->total_shards ? host->by_shard[request->shard] : NULL;
    if (replica != NULL && (replica->state != REPLICA_RUNNING || replica->installer.installing)) {
        replica = NULL;
    }
    enum nk_err err;
    if (request->op == OP(READ_CHECKPOINT)) {
        err = replica != NULL ? read_checkpoint(replica, caller, bytes) : NK_NOT_FOUND;
    } else {
        err = serve_storage_request(host, replica, caller, request->op, bytes);
    }
    if (err != NK_OK) {
        replies_add(host->replies, caller, err, error_message(err), NULL);
    } else if (request->op != OP(READ_CHECKPOINT) && request->op != OP(TAKE_CHECKPOINT)) {
        replies_add(host->replies, caller, NK_OK, NULL, NULL);
    }
}
