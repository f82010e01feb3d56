/* Creates a backup in three stages.
 *
 *   1. Copy. Claim the backup directory (ownership.h) and check that all admin processes see the
 *      same target and have the key. Read the catalog to find reusable objects. For each shard,
 *      obtain a read point from the leader and a checkpoint from a replica, copy the files, and
 *      verify them by reading them back. Finally, stage the manifest as an ordinary object.
 *   2. Publish. Claim the directory again, check that all objects of the manifest still exist, and
 *      write the manifest under the backup ID. The backup exists from this point on.
 *   3. Collect garbage. Mark the objects that are missing or archived, apply the retention policy
 *      and delete unreferenced objects.
 *
 * The hash of the staged manifest is saved in the admin state together with the transition to stage
 * 2. If two admin processes have both staged a manifest, only one of the manifests is therefore
 * published.
 *
 * Each shard is copied from a single checkpoint. If the checkpoint is lost or corrupt, the copy
 * restarts from a new checkpoint on the next replica and reuses the objects that it has already
 * written. A shard that is not serving is omitted, which makes the backup incomplete. */

#include "services/admin/backup/job_types.h"

#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/backoff.h"
#include "common/base/assert.h"
#include "services/admin/backup/locations.h"
#include "services/admin/backup/ownership.h"
#include "services/admin/backup/schedules.h"
#include "services/admin/backup/transfer_windows.h"
#include "services/admin/backup/deletion.h"
#include "services/admin/backup/manager.h"
#include "services/admin/state/keyspaces.h"
#include "services/admin/state/users.h"

#define STAGE_COPY            1
#define STAGE_PUBLISH         2
#define STAGE_GC              3

#define CHECKPOINT_PARALLEL   ((size_t)32)
#define COPY_PARALLEL         ((size_t)16)

/* The maximum number of attempts to copy one shard, across all of its replicas. */
#define ATTEMPTS_MAX          12

/* How long to wait for a replica to flush before trying the next replica. */
#define CHECKPOINT_TIMEOUT_US (15 * NK_US_PER_SEC)

#define RESPONSE_TIMEOUT_US   (5 * NK_US_PER_SEC)

/* The pause before a shard is retried on its next replica. It doubles with each attempt. */
#define RETRY_US_MIN          (10 * NK_US_PER_MS)
#define RETRY_US_MAX          (500 * NK_US_PER_MS)
#define RENEW_INTERVAL_S      5

typedef Norikv__Internal__V1__ArchivedFile archived_file;
typedef Norikv__Internal__V1__ArchivedShard archived_shard;

/* The reason why the manifest has no files for a shard. */
enum omission {
    OMISSION_NONE,
    OMISSION_NEVER_WRITTEN,
    OMISSION_NOT_SERVING,
};

struct source {
    /* The shard's entry in the manifest. NULL if there is no checkpoint yet or the shard is
     * omitted. */
    archived_shard *entry;
    enum omission omission;

    /* The ID of the checkpoint on the node entry->summary->node_id. */
    uint64_t checkpoint;
    bool complete;
    uint32_t attempts;

    /* Set after an existing object was found to be corrupt. No objects are then reused for this
     * shard. */
    bool rewrite_objects;
};

struct backup {
    uint64_t began_ms;
    uint64_t cut_ms;

    /* The highest recovery counter that a leader or a source replica has reported. */
    uint64_t recovery;
    struct archive_catalog catalog;

    /* The reusable objects. See archive_read_reusable_objects. */
    struct nk_map reusable;

    /* The lifetime of a new upload. */
    struct archive_lifetime upload;

    /* The set of the reusable objects that `previous` references and that need a lookup. */
    struct nk_map lookups;

    /* The manifest of the last backup of all shards, or NULL. */
    Norikv__Internal__V1__Manifest *previous;

    /* One element for each shard that the backup covers. */
    struct source *sources;
    size_t source_count;

    /* The node IDs of the other admin processes. */
    char (*admins)[NK_NODE_ID_BYTES_MAX + 1];

    /* The last node that was unresponsive or low on disk space. */
    char avoided_node[NK_NODE_ID_BYTES_MAX + 1];
    struct nk_buf manifest;
    uint8_t manifest_sha256[ARCHIVE_HASH_BYTES];
    struct gc gc;

    /* The rules that were found before the copy. The copy can hide a rule from the later survey,
     * because it rewrites the archived objects. */
    struct archive_lifecycle lifecycle;
    struct transfer_windows *windows;
    uint32_t elapsed_seconds;
};

/* The state of a task that copies one shard. */
struct copy {
    Norikv__Internal__V1__ReadPoint *point;
    char node_id[NK_NODE_ID_BYTES_MAX + 1];

    /* The function to call once a checkpoint exists, or NULL to finish the task. */
    task_function *after_checkpoint;
    size_t file;

    /* The number of files that have been verified. */
    size_t verified_count;

    /* The part of the current object that has been received. */
    struct nk_buf data;
    struct transfer transfer;
    struct archive_object object;
    bool uploaded;
    struct archive_tree *tree;
};

static void take_checkpoint(struct task *task);
static void copy_next(struct task *task);

static struct source *source_of(const struct task *task)
{
    return &((struct backup *)task->job->state)->sources[task->index];
}

static const struct archive *archive_of(const struct task *task)
{
    return ownership_archive(task->job->admin->ownership);
}

/* Returns the ID of the key that encrypts this backup, or 0. */
static uint64_t key_id_of(const struct task *task)
{
    return archive_key_id(archive_of(task)->target->keys, 0);
}

static struct transfer_windows *windows_of(const struct task *task)
{
    return ((struct backup *)task->job->state)->windows;
}

static uint32_t shard_of(const struct task *task)
{
    return task->job->record->one_shard ? task->job->record->shard : (uint32_t)task->index;
}

static struct nk_call make_node_call(enum nk_callee callee, const char *node_id, uint32_t shard,
                                     Norikv__Internal__V1__ShardOp op, uint64_t timeout_us)
{
    struct nk_call call = {.callee = callee, .shard = shard, .op = op, .timeout_us = timeout_us};
    (void)snprintf(call.node_id, sizeof call.node_id, "%s", node_id);
    return call;
}

static Norikv__Internal__V1__StorageRequest storage_request(const struct job *job)
{
    Norikv__Internal__V1__StorageRequest request = NORIKV__INTERNAL__V1__STORAGE_REQUEST__INIT;
    request.operation = job->operation->id;
    return request;
}

static void notify_all_shardhosts(struct job *job, Norikv__Internal__V1__ShardOp op)
{
    const struct nk_cluster *cluster = nk_gossip_client_cluster(job->admin->gossip_client);
    Norikv__Internal__V1__StorageRequest request = storage_request(job);
    for (size_t i = 0; i < nk_cluster_member_count(cluster); i++) {
        const struct nk_cluster_member *member = nk_cluster_member_at(cluster, i);
        if (member->store != 0 && member->state != NK_MEMBER_FAILED) {
            job_notify_shardhost(job, member->node_id, 0, op, &request.base);
        }
    }
}

/* ---- The target ---- */

/* Returns the ID that the backup has in the cluster's current directory. */
static const char *current_backup_id(const struct task *task, char out[ARCHIVE_NAME_SIZE])
{
    const Norikv__V1__Operation *operation = task->job->operation;
    archive_backup_id(archive_of(task), operation->created_ms, operation->id, out);
    return out;
}

static void claim_for_copying(struct task *task);

/* If the cluster has switched to a new backup directory since the backup was requested, assigns the
 * backup a new ID and claims the new directory. */
static void claimed_for_copying(struct task *task)
{
    char id[ARCHIVE_NAME_SIZE];
    if (strcmp(current_backup_id(task, id), task->job->operation->backup_id) != 0) {
        message_set_text(&task->job->operation->backup_id, id);
        claim_for_copying(task);
    }
}

static void claim_for_copying(struct task *task)
{
    ownership_claim(task, false, claimed_for_copying);
}

/* Fails the backup and returns false if the cluster has switched to a new backup directory since
 * the backup's objects were written. */
static bool require_same_directory(struct task *task)
{
    char id[ARCHIVE_NAME_SIZE];
    if (strcmp(current_backup_id(task, id), task->job->operation->backup_id) == 0) {
        return true;
    }
    job_fail(task->job, "a copy of this cluster took over the backup directory during the backup; "
                        "create the backup again");
    return false;
}

static void marker_run(struct task *task)
{
    struct backup *backup = task->job->state;
    task->err = archive_marker_put(archive_of(task), task->job->operation->id, &backup->upload,
                                   &task->reason);
    backup->lifecycle.expires = backup->upload.expires_ms != 0;
}

static void write_marker(struct task *task)
{
    const struct admin *admin = task->job->admin;
    task->err = locations_check_target(admin, task->job->record->one_shard, &task->reason);
    if (!task_succeeded(task)) {
        return;
    }
    if (admin->config->backup.target[0] == '\0') {
        char text[ADMIN_TEXT_SIZE];
        (void)snprintf(text, sizeof text,
                       "backup.target is not set: the backup is stored in the data_dir of %s, on "
                       "the same disk as the data",
                       admin->config->node_id);
        message_set_text(&task->job->operation->warning, text);
    }
    task_run_on_worker(task, marker_run, task_finish);
}

static size_t count_admins(struct job *job)
{
    struct backup *backup = job->state;
    const struct nk_config *config = job->admin->config;
    const struct nk_cluster *cluster = nk_gossip_client_cluster(job->admin->gossip_client);
    size_t count = 0;
    backup->admins = nk_alloc_zero(nk_cluster_member_count(cluster) + 1, sizeof *backup->admins);
    for (size_t i = 0; i < nk_cluster_member_count(cluster) && config->backup.target[0] != '\0';
         i++) {
        const struct nk_cluster_member *member = nk_cluster_member_at(cluster, i);
        if (strcmp(member->role, "admin") == 0 && member->state == NK_MEMBER_ALIVE &&
            strcmp(member->node_id, config->node_id) != 0) {
            memcpy(backup->admins[count++], member->node_id, sizeof *backup->admins);
        }
    }
    return count;
}

/* An unreachable admin process is ignored, because it cannot become the active process either. */
static void handle_marker_result(struct task *task)
{
    const struct backup *backup = task->job->state;
    const struct nk_config *config = task->job->admin->config;
    if (task->err == NK_UNAUTHENTICATED) {
        job_fail(task->job,
                 "%s and %s have different backup keys; all nodes need the same backup.key_file, "
                 "and must be restarted after it has changed",
                 backup->admins[task->index], config->node_id);
    } else if (task->err != NK_OK && task->err != NK_UNAVAILABLE) {
        job_fail(task->job,
                 "%s cannot read the file that %s wrote to %s; all nodes need the same "
                 "backup.target, and a directory must be on a shared volume",
                 backup->admins[task->index], config->node_id, config->backup.target);
    }
}

static void request_marker_check(struct task *task)
{
    const struct backup *backup = task->job->state;
    Norikv__Internal__V1__StorageRequest request = storage_request(task->job);
    const Norikv__Internal__V1__BackupOwnership *ownership =
        admin_state(task->job->admin)->ownership;
    if (ownership != NULL) {
        request.directory = ownership->directory;
    }
    request.key_id = key_id_of(task);
    task_call(task,
              make_node_call(NK_CALLEE_ADMIN, backup->admins[task->index], 0, SHARD_OP(READ_MARKER),
                             RESPONSE_TIMEOUT_US),
              &request.base, handle_marker_result);
}

static void add_lookup(void *visitor, uint32_t, const struct archive_object *object)
{
    struct backup *backup = visitor;
    struct nk_bytes hash = nk_bytes_of(object->hash, sizeof object->hash);
    struct archive_reusable_object *found = nk_map_get(&backup->reusable, hash);
    if (found != NULL && found->reuse == ARCHIVE_REUSE_AFTER_LOOKUP) {
        (void)nk_map_put(&backup->lookups, hash, found);
    }
}

/* Loads the catalog and the previous backup. Only a backup with the current key can be the previous
 * one, so that no backup needs two keys, and a forged manifest cannot contribute files to an
 * authenticated backup. */
static void load_catalog_run(struct task *task)
{
    struct backup *backup = task->job->state;
    const struct archive *archive = archive_of(task);
    struct archive_catalog *catalog = &backup->catalog;
    enum nk_err err = ownership_read_catalog(task->job->admin->ownership, catalog, &task->reason);
    if (err == NK_OK) {
        err = archive_read_reusable_objects(archive, catalog, task->job->operation->id,
                                            &backup->lifecycle, &backup->reusable, &task->reason);
    }
    char key_id[ARCHIVE_KEY_ID_SIZE];
    (void)archive_format_key_id(key_id_of(task), key_id);
    for (size_t i = catalog->count; i-- > 0 && err == NK_OK;) {
        if (catalog->backups[i]->whole) {
            Norikv__Internal__V1__Manifest *manifest;
            err = archive_manifest_get(archive, catalog->backups[i]->id, &catalog->arena, &manifest,
                                       &task->reason);
            if (err == NK_OK && strcmp(manifest->summary->key_id, key_id) == 0) {
                backup->previous = manifest;
                archive_manifest_visit(manifest, add_lookup, backup);
            }
            break;
        }
    }
    task->err = err;
}

static void handle_catalog_loaded(struct task *task)
{
    const struct archive_catalog *catalog = &((struct backup *)task->job->state)->catalog;
    if (task_succeeded(task) && key_id_of(task) == 0 && catalog->count > 0 &&
        catalog->backups[catalog->count - 1]->state == NORIKV__V1__BACKUP__STATE__LOCKED) {
        message_set_text(&task->job->operation->warning,
                         "unlike the previous backup, this backup is not encrypted, because "
                         "backup.key_file is not set");
    }
}

static void load_catalog(struct task *task)
{
    task_run_on_worker(task, load_catalog_run, handle_catalog_loaded);
}

/* ---- Reusing the previous backup ---- */

static size_t count_lookups(struct job *job)
{
    return ((struct backup *)job->state)->lookups.count;
}

static struct archive_reusable_object *lookup_of(const struct task *task)
{
    return ((struct backup *)task->job->state)->lookups.entries[task->index].value;
}

static void look_up_run(struct task *task)
{
    const struct backup *backup = task->job->state;
    task->err =
        archive_check_reuse(archive_of(task), &backup->upload, lookup_of(task), &task->reason);
}

static void handle_lookup(struct task *task)
{
    ((struct backup *)task->job->state)->lifecycle.expires |= lookup_of(task)->expires;
    task_finish(task);
}

/* Decides whether an object of the previous backup can be reused. The objects of older backups are
 * rarely needed, so store_run looks them up on demand. */
static void look_up_object(struct task *task)
{
    task_run_on_worker(task, look_up_run, handle_lookup);
}

static const archived_shard *previous_entry(const struct task *task)
{
    const Norikv__Internal__V1__Manifest *previous = ((struct backup *)task->job->state)->previous;
    size_t low = 0;
    size_t high = previous != NULL ? previous->n_shards : 0;
    while (low < high) {
        size_t middle = (low + high) / 2;
        uint32_t id = previous->shards[middle]->summary->id;
        if (id == shard_of(task)) {
            return previous->shards[middle];
        }
        low = id < shard_of(task) ? middle + 1 : low;
        high = id < shard_of(task) ? high : middle;
    }
    return NULL;
}

static const struct archive_reusable_object *reusable_object(const struct task *task,
                                                             const uint8_t *hash)
{
    const struct backup *backup = task->job->state;
    return nk_map_get(&backup->reusable, nk_bytes_of(hash, ARCHIVE_HASH_BYTES));
}

static bool is_usable(const struct task *task, const archived_file *file)
{
    bool usable = !source_of(task)->rewrite_objects;
    for (size_t i = 0; i < file->n_objects && usable; i++) {
        const struct archive_reusable_object *found =
            reusable_object(task, file->objects[i]->hash.data);
        usable = found != NULL && found->reuse == ARCHIVE_REUSE_ALLOWED &&
                 found->object.operation == file->objects[i]->operation;
    }
    return usable;
}

/* Returns the previous backup's entry for the same table of the same replica, or NULL if there is
 * no reusable entry. */
static const archived_file *previous_file(const struct task *task, const archived_file *file)
{
    const archived_shard *entry = previous_entry(task);
    for (size_t i = 0; entry != NULL && file->digest != 0 && i < entry->n_files; i++) {
        const archived_file *other = entry->files[i];
        if (entry->replica == source_of(task)->entry->replica && other->digest == file->digest &&
            other->size == file->size && strcmp(other->name, file->name) == 0) {
            return is_usable(task, other) ? other : NULL;
        }
    }
    return NULL;
}

/* ---- Checkpoints ---- */

static size_t count_shards(struct job *job)
{
    struct backup *backup = job->state;
    if (backup->sources == NULL) {
        backup->windows = transfer_windows_new(job->admin);
        backup->began_ms = nk_wall_ms(&job->admin->env->clock);
        backup->source_count = job->record->one_shard ? 1 : job->admin->identity.total_shards;
        backup->sources = nk_alloc_zero(backup->source_count, sizeof *backup->sources);
    }
    return backup->source_count;
}

static void drop_checkpoint(struct task *task)
{
    Norikv__Internal__V1__StorageRequest request = storage_request(task->job);
    job_notify_shardhost(task->job, source_of(task)->entry->summary->node_id, shard_of(task),
                         SHARD_OP(DROP_CHECKPOINT), &request.base);
}

/* Restarts the shard on the next replica. task->reason describes why the current replica failed. */
static void try_next_replica(struct task *task)
{
    struct copy *copy = task->state;
    struct backup *backup = task->job->state;
    archive_tree_close(&copy->tree);
    if (task->err == NK_UNAVAILABLE || task->err == NK_NO_SPACE) {
        memcpy(backup->avoided_node, copy->node_id, sizeof backup->avoided_node);
    }
    if (++source_of(task)->attempts >= ATTEMPTS_MAX) {
        job_fail(task->job, "failed to copy the shard from any replica; last error: %s",
                 task->reason.data);
        return;
    }
    nk_log_info(&task->job->admin->env->log, "admin.backup", "retrying shard on another replica",
                NK_LOG_NUMBER("shard", shard_of(task)), NK_LOG_TEXT("error", task->reason.data));
    task_pause(task, nk_backoff(RETRY_US_MIN, RETRY_US_MAX, source_of(task)->attempts - 1),
               take_checkpoint);
}

static void set_entry(struct task *task, const archived_shard *entry, bool complete)
{
    struct backup *backup = task->job->state;
    struct source *source = source_of(task);
    const struct copy *copy = task->state;
    message_free(source->entry);
    source->entry = message_copy(&entry->base);
    source->entry->summary->log_time_ms = copy->point->log_time_ms;
    source->entry->summary->wall_ms = copy->point->wall_ms;
    source->complete = complete;
    backup->cut_ms = nk_wall_ms(&task->job->admin->env->clock);
    if (copy->after_checkpoint != NULL) {
        copy->after_checkpoint(task);
    }
}

static void omit_shard(struct task *task, enum omission omission)
{
    struct backup *backup = task->job->state;
    struct source *source = source_of(task);
    message_free(source->entry);
    source->entry = NULL;
    source->omission = omission;
    backup->cut_ms = nk_wall_ms(&task->job->admin->env->clock);
}

static void observe_recovery(struct task *task, uint64_t recovery)
{
    struct backup *backup = task->job->state;
    backup->recovery = nk_max_u64(backup->recovery, recovery);
}

static void handle_checkpoint(struct task *task)
{
    struct copy *copy = task->state;
    if (task->err != NK_OK) {
        try_next_replica(task);
        return;
    }
    const Norikv__Internal__V1__PinnedCheckpoint *checkpoint =
        task_response(task, &norikv__internal__v1__pinned_checkpoint__descriptor);
    if (checkpoint == NULL) {
        return;
    }
    Norikv__V1__BackupShard summary = NORIKV__V1__BACKUP_SHARD__INIT;
    summary.id = shard_of(task);
    summary.node_id = copy->node_id;
    summary.term = checkpoint->term;
    summary.index = checkpoint->index;
    summary.files = (uint32_t)checkpoint->n_files;
    for (size_t i = 0; i < checkpoint->n_files; i++) {
        summary.bytes += checkpoint->files[i]->size;
    }
    archived_shard entry = NORIKV__INTERNAL__V1__ARCHIVED_SHARD__INIT;
    entry.summary = &summary;
    entry.replica = checkpoint->replica;
    entry.history = checkpoint->index == copy->point->index ? copy->point->history : 0;
    entry.files = checkpoint->files;
    entry.n_files = checkpoint->n_files;
    source_of(task)->checkpoint = checkpoint->id;
    observe_recovery(task, checkpoint->recovery);
    set_entry(task, &entry, false);
}

/* Chooses the replica to copy from. The replica that the previous backup used is preferred, because
 * only its tables can be reused. After each failure, the next replica is chosen. Once a node has
 * been unresponsive, it is tried last for all shards, because waiting for a timeout on every shard
 * would take hours. */
static const char *choose_replica(const struct task *task, const archived_shard *previous)
{
    const Norikv__Internal__V1__ReadPoint *point = ((struct copy *)task->state)->point;
    const struct nk_cluster *cluster = nk_gossip_client_cluster(task->job->admin->gossip_client);
    const struct backup *backup = task->job->state;
    const char *candidates[NK_CLUSTER_REPLICAS_MAX];
    size_t count = 0;

    /* Starting at an offset that depends on the shard spreads the load across the nodes. */
    size_t first = shard_of(task);
    const char *last_resort = "";
    for (size_t i = 0; i < point->n_nodes && count < NK_COUNT_OF(candidates); i++) {
        const char *node = point->nodes[i];
        const struct nk_cluster_member *host = nk_cluster_member(cluster, node, "shardhost");
        if (strcmp(node, backup->avoided_node) == 0) {
            last_resort = node;
        } else if (host != NULL && host->state != NK_MEMBER_FAILED) {
            if (previous != NULL && strcmp(previous->summary->node_id, node) == 0) {
                first = count;
            }
            candidates[count++] = node;
        }
    }
    uint32_t attempts = source_of(task)->attempts;
    bool all_were_tried = attempts % (count + 1) == count;
    if (count == 0 || (all_were_tried && last_resort[0] != '\0')) {
        return last_resort;
    }
    return candidates[(first + attempts) % count];
}

static void handle_read_point(struct task *task)
{
    struct copy *copy = task->state;
    if (!task_succeeded(task)) {
        return;
    }
    const Norikv__Internal__V1__ReadPoint *point =
        task_response(task, &norikv__internal__v1__read_point__descriptor);
    if (point == NULL) {
        return;
    }
    observe_recovery(task, point->recovery);
    if (!point->serving || point->never_written) {
        omit_shard(task, point->serving ? OMISSION_NEVER_WRITTEN : OMISSION_NOT_SERVING);
        return;
    }
    message_free(copy->point);
    copy->point = message_copy(&point->base);
    const archived_shard *previous = previous_entry(task);
    bool unchanged = previous != NULL && previous->summary->index == point->index &&
                     previous->history == point->history;
    for (size_t i = 0; unchanged && i < previous->n_files; i++) {
        unchanged = is_usable(task, previous->files[i]);
    }
    if (unchanged) {
        set_entry(task, previous, true);
        return;
    }
    (void)snprintf(copy->node_id, sizeof copy->node_id, "%s", choose_replica(task, previous));
    Norikv__Internal__V1__StorageRequest request = storage_request(task->job);
    request.index = point->index;
    struct nk_call call = make_node_call(NK_CALLEE_SHARDHOST, copy->node_id, shard_of(task),
                                         SHARD_OP(TAKE_CHECKPOINT), CHECKPOINT_TIMEOUT_US);
    task_call(task, call, &request.base, handle_checkpoint);
}

/* Checkpoints are not rate limited, so that all shards are captured within a short interval. */
static void take_checkpoint(struct task *task)
{
    task_read_point(task, shard_of(task), NULL, handle_read_point);
}

static void renew_checkpoints(struct job *job)
{
    struct backup *backup = job->state;
    if (++backup->elapsed_seconds % RENEW_INTERVAL_S == 0 && job->record->stage == STAGE_COPY) {
        notify_all_shardhosts(job, SHARD_OP(KEEP_CHECKPOINTS));
    }
}

/* ---- Copying ---- */

static archived_file *file_of(const struct task *task)
{
    return source_of(task)->entry->files[((struct copy *)task->state)->file];
}

static void request_chunk(struct task *task, archived_file *file, bool check, task_function *next)
{
    const struct source *source = source_of(task);
    const struct copy *copy = task->state;
    Norikv__Internal__V1__ReadCheckpointRequest request =
        NORIKV__INTERNAL__V1__READ_CHECKPOINT_REQUEST__INIT;
    request.checkpoint = source->checkpoint;
    request.file = file->name;
    request.offset = file->n_objects * ARCHIVE_OBJECT_BYTES + copy->data.size;
    request.size = (uint32_t)copy->transfer.bytes;
    request.check = check;
    task_call(task,
              make_node_call(NK_CALLEE_SHARDHOST, source->entry->summary->node_id, shard_of(task),
                             SHARD_OP(READ_CHECKPOINT),
                             check ? JOB_CALL_TIMEOUT_US : RESPONSE_TIMEOUT_US),
              &request.base, next);
}

/* Returns the size of the file's next object. */
static size_t object_size(const archived_file *file)
{
    return (size_t)nk_min_u64(file->size - file->n_objects * ARCHIVE_OBJECT_BYTES,
                              ARCHIVE_OBJECT_BYTES);
}

/* Stops the backup if it may be using the last space of data_dir, which is twice the reserve.
 * Checkpoints apply the same limit. Device numbers do not show whether the target shares that
 * space, because each subvolume or dataset of a pool has its own number. A target that shares the
 * space is as full as data_dir, whereas a target with more free space cannot share it. */
static enum nk_err check_space(const struct admin *admin, struct nk_text *reason)
{
    const struct nk_target *target = backup_target(admin);
    uint64_t free_bytes;
    uint64_t total_bytes;
    if ((!target->on_data_disk && target->ops->free_bytes == NULL) ||
        nk_fs_space(&admin->env->fs, &free_bytes, &total_bytes) != NK_OK) {
        return NK_OK;
    }
    uint64_t limit_bytes = 2 * nk_config_reserve_bytes(admin->config, total_bytes);
    enum nk_err err = free_bytes < limit_bytes && !target->on_data_disk
                          ? target->ops->free_bytes(target->ctx, &free_bytes, reason)
                          : NK_OK;
    if (err != NK_OK || free_bytes >= limit_bytes) {
        return err;
    }
    nk_text_printf(reason,
                   "the target may share a disk with the data_dir of %s, and both are nearly full",
                   admin->config->node_id);
    return NK_NO_SPACE;
}

static enum nk_err clear_marks(struct task *task, const struct archive_object *object)
{
    const struct archive_catalog *catalog = &((struct backup *)task->job->state)->catalog;
    char name[ARCHIVE_NAME_SIZE];
    archive_object_name(object, name);
    enum nk_err err = NK_OK;
    if (nk_map_get(&catalog->corrupt, nk_bytes_of_string(name)) != NULL) {
        err =
            archive_object_mark(archive_of(task), name, ARCHIVE_MARK_CORRUPT, false, &task->reason);
    }
    if (err == NK_OK && nk_map_get(&catalog->archived, nk_bytes_of_string(name)) != NULL) {
        err = archive_object_mark(archive_of(task), name, ARCHIVE_MARK_ARCHIVED, false,
                                  &task->reason);
    }
    return err;
}

/* Writes an object unless a usable copy exists. An unusable object is rewritten under its original
 * name, which also repairs the earlier backups that reference it. If the target protects the
 * object's mark from deletion, the object is also written under a new name, which has no mark. */
static void store_run(struct task *task)
{
    struct copy *copy = task->state;
    const struct archive *archive = archive_of(task);
    struct nk_bytes data = nk_buf_bytes(&copy->data);
    copy->object = archive_object_for(archive, data);
    const struct archive_reusable_object *found = reusable_object(task, copy->object.hash);
    struct archive_reusable_object candidate = {.object.operation = task->job->operation->id,
                                                .reuse = ARCHIVE_REUSE_NEVER};
    candidate = found != NULL ? *found : candidate;
    task->err = archive_check_reuse(archive, &((struct backup *)task->job->state)->upload,
                                    &candidate, &task->reason);
    if (task->err != NK_OK) {
        return;
    }
    copy->object.operation = candidate.object.operation;
    copy->uploaded = candidate.reuse != ARCHIVE_REUSE_ALLOWED || source_of(task)->rewrite_objects;
    if (!copy->uploaded || (task->err = check_space(task->job->admin, &task->reason)) != NK_OK) {
        return;
    }
    task->err = archive_object_put(archive, &copy->object, data, &task->reason);
    task->err = task->err == NK_OK ? clear_marks(task, &copy->object) : task->err;
    if (task->err == NK_CONFLICT) {
        nk_text_init(&task->reason, task->reason.data, task->reason.capacity);
        copy->object.operation = task->job->operation->id;
        task->err = archive_object_put(archive, &copy->object, data, &task->reason);
    }
}

static void handle_object_stored(struct task *task)
{
    struct copy *copy = task->state;
    transfer_end_target_job(windows_of(task), &copy->transfer,
                            task->err == NK_OK && copy->uploaded);
    if (!task_succeeded(task)) {
        return;
    }
    Norikv__Internal__V1__ArchivedObject object = NORIKV__INTERNAL__V1__ARCHIVED_OBJECT__INIT;
    object.hash = (ProtobufCBinaryData){ARCHIVE_HASH_BYTES, copy->object.hash};
    object.key_id = copy->object.key_id;
    object.operation = copy->object.operation;
    archived_file *file = file_of(task);
    message_append(&file->objects, &file->n_objects, message_copy(&object.base));
    if (copy->uploaded) {
        task->job->operation->bytes += copy->data.size;
        backup_count_copied_bytes(task->job->admin, copy->data.size);
    }
    copy_next(task);
}

static void store_object(struct task *task)
{
    struct copy *copy = task->state;
    if (transfer_begin_target_job(windows_of(task), task, copy->data.size, &copy->transfer,
                                  store_object)) {
        task_run_on_worker(task, store_run, handle_object_stored);
    }
}

static void fetch_chunk(struct task *task);

static void handle_chunk(struct task *task)
{
    struct copy *copy = task->state;
    const Norikv__Internal__V1__ReadCheckpointResponse *chunk =
        task->err == NK_OK
            ? task_response(task, &norikv__internal__v1__read_checkpoint_response__descriptor)
            : NULL;
    transfer_end_download(windows_of(task), &copy->transfer, chunk != NULL,
                          chunk != NULL ? chunk->service_us : 0);
    if (chunk == NULL || chunk->data.len != copy->transfer.bytes) {
        nk_text_add(&task->reason, chunk != NULL ? "a table has an unexpected size" : "");
        try_next_replica(task);
        return;
    }
    nk_buf_append(&copy->data, nk_bytes_of(chunk->data.data, chunk->data.len));
    if (copy->data.size < object_size(file_of(task))) {
        fetch_chunk(task);
    } else {
        store_object(task);
    }
}

/* On a slow link, an object is fetched in several chunks. */
static void fetch_chunk(struct task *task)
{
    struct copy *copy = task->state;
    archived_file *file = file_of(task);
    if (transfer_begin_download(windows_of(task), task, copy->node_id,
                                object_size(file) - copy->data.size, &copy->transfer,
                                fetch_chunk)) {
        request_chunk(task, file, false, handle_chunk);
    }
}

static void begin_object(struct task *task)
{
    struct copy *copy = task->state;
    nk_buf_clear(&copy->data);
    fetch_chunk(task);
}

/* Verifies one table per worker call, so that shutdown and cancellation are not delayed for
 * long. */
static void read_back_run(struct task *task)
{
    struct copy *copy = task->state;
    const archived_shard *entry = source_of(task)->entry;
    if (copy->tree == NULL) {
        task->err = archive_tree_open(archive_of(task), entry, ARCHIVE_CACHE_FOR_CHECKING,
                                      &copy->tree, &task->reason);
    } else {
        task->err =
            archive_tree_check(copy->tree, entry->files[copy->verified_count]->name, &task->reason);
    }
}

/* Continues after the replica has verified its own copy of the table. If that copy is corrupt, the
 * replica is repaired independently of the backup. */
static void handle_replica_check(struct task *task)
{
    nk_text_init(&task->reason, task->reason.data, task->reason.capacity);
    nk_text_printf(&task->reason, "shard %u has a corrupt table", shard_of(task));
    try_next_replica(task);
}

static void handle_read_back(struct task *task);

static void begin_read_back(struct task *task)
{
    struct copy *copy = task->state;
    uint64_t size = source_of(task)->entry->files[copy->verified_count]->size;
    if (transfer_begin_target_job(windows_of(task), task,
                                  (size_t)nk_min_u64(size, ARCHIVE_OBJECT_BYTES), &copy->transfer,
                                  begin_read_back)) {
        task_run_on_worker(task, read_back_run, handle_read_back);
    }
}

static void handle_read_back(struct task *task)
{
    struct copy *copy = task->state;
    struct source *source = source_of(task);
    transfer_end_target_job(windows_of(task), &copy->transfer, false);
    if (task->err == NK_CORRUPT) {
        request_chunk(task, source->entry->files[copy->verified_count], true, handle_replica_check);
        return;
    }
    if ((task->err == NK_NOT_FOUND || task->err == NK_AWAITING_RESTORE) &&
        !source->rewrite_objects) {
        source->rewrite_objects = true;
        try_next_replica(task);
        return;
    }
    if (!task_succeeded(task)) {
        return;
    }
    do {
        copy->verified_count++;
    } while (copy->verified_count < source->entry->n_files &&
             previous_file(task, source->entry->files[copy->verified_count]) != NULL);
    if (copy->verified_count < source->entry->n_files) {
        begin_read_back(task);
    } else {
        drop_checkpoint(task);
        source->complete = true;
    }
}

static void copy_next(struct task *task)
{
    struct copy *copy = task->state;
    archived_shard *entry = source_of(task)->entry;
    for (; copy->file < entry->n_files; copy->file++) {
        archived_file *file = file_of(task);
        const archived_file *previous = file->n_objects == 0 ? previous_file(task, file) : NULL;
        if (previous != NULL) {
            message_free(file);
            entry->files[copy->file] = message_copy(&previous->base);
        } else if (file->n_objects * ARCHIVE_OBJECT_BYTES < file->size) {
            /* Each object is transferred twice, because it is read back after it is written. */
            task_pace(task, 2 * object_size(file), begin_object);
            return;
        }
    }
    begin_read_back(task);
}

static void copy_checkpoint(struct task *task)
{
    struct copy *copy = task->state;
    copy->file = 0;
    copy->verified_count = 0;
    if (!source_of(task)->complete) {
        copy_next(task);
    }
}

static void copy_shard(struct task *task)
{
    const struct backup *backup = task->job->state;
    const struct source *source = source_of(task);
    struct copy *copy = task->state;
    if (source->entry == NULL || source->complete) {
        return;
    }
    copy->after_checkpoint = copy_checkpoint;
    (void)snprintf(copy->node_id, sizeof copy->node_id, "%s", source->entry->summary->node_id);
    if (strcmp(copy->node_id, backup->avoided_node) == 0) {
        take_checkpoint(task);
    } else {
        copy_checkpoint(task);
    }
}

/* ---- The manifest ---- */

/* Adds the shards that are not serving to the summary and to the operation's result. The caller
 * must free summary->missing_shards. */
static void list_missing_shards(struct job *job, Norikv__V1__Backup *summary)
{
    const struct backup *backup = job->state;
    summary->missing_shards = nk_alloc(backup->source_count * sizeof *summary->missing_shards);
    for (uint32_t i = 0; i < backup->source_count; i++) {
        if (backup->sources[i].omission == OMISSION_NOT_SERVING) {
            summary->missing_shards[summary->n_missing_shards++] = i;
        }
    }
    job->record->missing_shard_count = (uint32_t)summary->n_missing_shards;
    if (summary->n_missing_shards > 0) {
        char memory[ADMIN_TEXT_SIZE];
        struct nk_text text;
        nk_text_init(&text, memory, sizeof memory);
        nk_text_add(&text, "the backup omits ");
        job_format_shards(summary->missing_shards, summary->n_missing_shards, &text);
        nk_text_add(&text, ", because only serving shards are backed up; see norikvctl status");
        message_set_text(&job->operation->warning, memory);
    }
}

static void require_serving_shard(struct job *job)
{
    const struct backup *backup = job->state;
    for (size_t i = 0; i < backup->source_count; i++) {
        if (backup->sources[i].omission != OMISSION_NOT_SERVING) {
            return;
        }
    }
    job_fail(job, "cannot back up shards with an unfinished restore, shards that await a restore "
                  "or diverged shards; see norikvctl status");
}

static void encode_manifest(struct task *task)
{
    struct job *job = task->job;
    struct backup *backup = job->state;
    struct admin *admin = job->admin;
    Norikv__V1__Backup summary = NORIKV__V1__BACKUP__INIT;
    summary.id = job->operation->backup_id;
    summary.cluster_id = (char *)archive_of(task)->cluster_id;
    summary.whole = !job->record->one_shard;
    summary.schedule = job->operation->schedule;
    summary.began_ms = backup->began_ms;
    summary.cut_ms = nk_max_u64(backup->cut_ms, backup->began_ms);
    summary.ended_ms = nk_wall_ms(&admin->env->clock);
    summary.total_shards = admin->identity.total_shards;
    summary.hash_tags = true;
    summary.copied_bytes = job->operation->bytes;
    summary.recovery = backup->recovery;
    list_missing_shards(job, &summary);
    Norikv__Internal__V1__Manifest manifest = NORIKV__INTERNAL__V1__MANIFEST__INIT;
    manifest.summary = &summary;
    manifest.origin =
        (ProtobufCBinaryData){sizeof admin->identity.cluster_id, admin->identity.cluster_id};
    manifest.schedules = admin_state(admin)->schedules;
    manifest.n_schedules = admin_state(admin)->n_schedules;
    keyspaces_migrate(admin);
    manifest.users = users_stored(admin)->users;
    manifest.n_users = users_stored(admin)->n_users;
    Norikv__V1__User anonymous = users_effective_anonymous(admin);
    manifest.anonymous = &anonymous;
    manifest.has_had_tenants = users_stored(admin)->has_had_tenants;
    manifest.has_had_certificates = users_stored(admin)->has_had_certificates;
    manifest.keyspaces = users_stored(admin)->keyspaces;
    manifest.n_keyspaces = users_stored(admin)->n_keyspaces;
    manifest.has_records = users_stored(admin)->has_records;
    manifest.shards = nk_alloc(backup->source_count * sizeof *manifest.shards);
    manifest.empty_shards = nk_alloc(backup->source_count * sizeof *manifest.empty_shards);
    for (size_t i = 0; i < backup->source_count; i++) {
        archived_shard *entry = backup->sources[i].entry;
        NK_ASSERT(backup->sources[i].omission != OMISSION_NONE || backup->sources[i].complete);
        if (backup->sources[i].omission == OMISSION_NEVER_WRITTEN) {
            manifest.empty_shards[manifest.n_empty_shards++] =
                summary.whole ? (uint32_t)i : job->record->shard;
        } else if (backup->sources[i].omission == OMISSION_NONE) {
            manifest.shards[manifest.n_shards++] = entry;
            summary.bytes += entry->summary->bytes;
        }
    }
    summary.shard_count = (uint32_t)manifest.n_shards;
    archive_manifest_encode(&manifest, archive_of(task)->target->keys, &backup->manifest);
    nk_free(manifest.shards);
    nk_free(manifest.empty_shards);
    nk_free(summary.missing_shards);
}

/* Returns the object that holds the staged manifest. The object has no key, because an encoded
 * manifest is already encrypted. */
static struct archive_object manifest_object(const struct task *task)
{
    struct archive_object object = {.operation = task->job->operation->id};
    memcpy(object.hash, ((struct backup *)task->job->state)->manifest_sha256, ARCHIVE_HASH_BYTES);
    return object;
}

static void stage_run(struct task *task)
{
    struct backup *backup = task->job->state;
    archive_hash(nk_buf_bytes(&backup->manifest), backup->manifest_sha256);
    struct archive_object object = manifest_object(task);
    task->err = archive_object_put(archive_of(task), &object, nk_buf_bytes(&backup->manifest),
                                   &task->reason);
}

static void handle_manifest_staged(struct task *task)
{
    const struct backup *backup = task->job->state;
    ProtobufCBinaryData *hash = &task->job->record->manifest_sha256;
    if (task_succeeded(task)) {
        hash->data = nk_realloc(hash->data, ARCHIVE_HASH_BYTES);
        hash->len = ARCHIVE_HASH_BYTES;
        memcpy(hash->data, backup->manifest_sha256, ARCHIVE_HASH_BYTES);
    }
}

static void write_staged_manifest(struct task *task)
{
    encode_manifest(task);
    task_run_on_worker(task, stage_run, handle_manifest_staged);
}

static void stage_manifest(struct task *task)
{
    notify_all_shardhosts(task->job, SHARD_OP(DROP_CHECKPOINTS));
    task_load_users(task, write_staged_manifest);
}

/* Checks that no object in the staged manifest was deleted during the backup. This can happen if a
 * clone of this cluster deletes an older backup whose objects this backup reuses. */
static enum nk_err check_staged_objects(struct task *task)
{
    const struct backup *backup = task->job->state;
    struct nk_arena arena;
    nk_arena_init(&arena, 64 * NK_KIB, 4 * ARCHIVE_MANIFEST_BYTES_MAX);
    Norikv__Internal__V1__Manifest *manifest;
    enum nk_err err = archive_manifest_decode(nk_buf_bytes(&backup->manifest),
                                              archive_of(task)->target->keys, &arena, &manifest);
    if (err == NK_OK) {
        err = archive_check_objects_exist(archive_of(task), manifest, &task->reason);
    } else {
        nk_text_add(&task->reason, "cannot decode the staged manifest; create the backup again");
    }
    if (err == NK_NOT_FOUND || err == NK_AWAITING_RESTORE) {
        nk_text_add(&task->reason,
                    ", so the backup was not published; make sure that no other program or copy of "
                    "this cluster deletes files at the target, then create the backup again");
    }
    nk_arena_deinit(&arena);
    return err;
}

/* Publishes the staged manifest. The staged object is missing if a previous admin process has
 * already published it and collected the garbage. */
static void publish_run(struct task *task)
{
    struct backup *backup = task->job->state;
    const struct archive *archive = archive_of(task);
    const char *id = task->job->operation->backup_id;
    struct archive_object object = manifest_object(task);
    enum nk_err err = archive_object_get(archive, &object, ARCHIVE_MANIFEST_BYTES_MAX,
                                         &backup->manifest, &task->reason);
    if (err == NK_OK) {
        task->err = check_staged_objects(task);
        if (task->err != NK_OK) {
            return;
        }
        err = archive_manifest_put(archive, id, nk_buf_bytes(&backup->manifest), &task->reason);
    }
    if (err == NK_OK || err == NK_CORRUPT) {
        struct nk_arena arena;
        nk_arena_init(&arena, 64 * NK_KIB, 4 * ARCHIVE_MANIFEST_BYTES_MAX);
        Norikv__Internal__V1__Manifest *manifest;
        err = archive_manifest_get(archive, id, &arena, &manifest, &task->reason);
        nk_arena_deinit(&arena);
    }
    task->err = err;
}

/* The confirmation is saved together with the next stage. */
static void handle_publication(struct task *task)
{
    if (task_succeeded(task)) {
        ownership_confirm_publication(task->job->admin, task->job->operation->backup_id);
    }
}

static void publish_backup(struct task *task)
{
    struct backup *backup = task->job->state;
    const ProtobufCBinaryData *hash = &task->job->record->manifest_sha256;
    if (hash->len == ARCHIVE_HASH_BYTES) {
        memcpy(backup->manifest_sha256, hash->data, ARCHIVE_HASH_BYTES);
    }
    if (require_same_directory(task)) {
        task_run_on_worker(task, publish_run, handle_publication);
    }
}

static void claim_for_publishing(struct task *task)
{
    if (require_same_directory(task)) {
        ownership_claim(task, true, publish_backup);
    }
}

/* ---- Cleanup ---- */

static void add_warning(struct job *job, const char *prefix, const char *message)
{
    const char *previous = job->operation->warning;
    char text[2 * ADMIN_TEXT_SIZE];
    (void)snprintf(text, sizeof text, "%s%s%s%s", previous, previous[0] != '\0' ? "; " : "", prefix,
                   message);
    message_set_text(&job->operation->warning, text);
}

static void report_lifecycle_rule(struct job *job)
{
    const struct backup *backup = job->state;
    const struct archive_lifecycle *surveyed = &backup->gc.survey_result.lifecycle;
    bool expires = surveyed->expires || backup->lifecycle.expires;
    bool archives = surveyed->archives || backup->lifecycle.archives;
    ownership_set_lifecycle_rule(job->admin, expires || archives);
    if (expires || archives) {
        add_warning(job,
                    expires ? "a lifecycle rule of the target expires the files of backups, so "
                              "every backup copies them again, and is lost when its files expire"
                            : "a lifecycle rule of the target has archived files of older backups, "
                              "and will archive files of this backup",
                    "; exclude backup.target from the rule, and use a retention policy instead");
    }
}

/* Reports the result. A failure to delete older backups is only a warning, because the new backup
 * has been published. */
static void report_backup_result(struct task *task)
{
    struct job *job = task->job;
    const struct backup *backup = job->state;
    if (backup->gc.surveyed) {
        report_lifecycle_rule(job);
    }
    if (task->err != NK_OK) {
        add_warning(job, "the cleanup after the backup did not complete: ", task->reason.data);
    }
    const char *outcome = job->record->missing_shard_count > 0 ? "incomplete" : "complete";
    if (backup->gc.expired_count > 0) {
        job_set_message(job, "%s is %s; older backups deleted: %zu", job->operation->backup_id,
                        outcome, backup->gc.expired_count);
    } else {
        job_set_message(job, "%s is %s", job->operation->backup_id, outcome);
    }
}

static void collect_garbage(struct task *task)
{
    struct backup *backup = task->job->state;
    const Norikv__V1__Schedule *schedule =
        schedules_find(task->job->admin, task->job->operation->schedule);
    backup->gc.schedule = schedule != NULL ? message_copy(&schedule->base) : NULL;
    backup->gc.sweep = true;
    backup->gc.survey = true;
    gc_start(task, &backup->gc, report_backup_result);
}

static void discard_backup(struct task *task)
{
    struct backup *backup = task->job->state;
    notify_all_shardhosts(task->job, SHARD_OP(DROP_CHECKPOINTS));
    backup->gc.backup_to_delete = task->job->operation->backup_id;
    backup->gc.sweep = true;
    gc_start(task, &backup->gc, task_finish);
}

static void release_copy_task(struct task *task)
{
    struct copy *copy = task->state;
    archive_tree_close(&copy->tree);
    nk_buf_deinit(&copy->data);
    message_free(copy->point);
}

static void release_backup(struct job *job)
{
    struct backup *backup = job->state;
    for (size_t i = 0; i < backup->source_count; i++) {
        message_free(backup->sources[i].entry);
    }
    nk_free(backup->sources);
    nk_free(backup->admins);
    transfer_windows_free(&backup->windows);
    nk_map_deinit(&backup->reusable);
    nk_map_deinit(&backup->lookups);
    archive_catalog_deinit(&backup->catalog);
    nk_buf_deinit(&backup->manifest);
    message_free(backup->gc.schedule);
    gc_deinit(&backup->gc);
}

static const struct step steps[] = {
    {.name = "checking the target", .stage = STAGE_COPY, .begin = claim_for_copying},
    {.name = "checking the target", .stage = STAGE_COPY, .begin = write_marker},
    {"checking the target", STAGE_COPY, count_admins, CHECKPOINT_PARALLEL, request_marker_check,
     NULL},
    {.name = "reading the catalog", .stage = STAGE_COPY, .begin = load_catalog},
    {"checking reusable files", STAGE_COPY, count_lookups, COPY_PARALLEL, look_up_object, NULL},
    {"taking checkpoints", STAGE_COPY, count_shards, CHECKPOINT_PARALLEL, take_checkpoint, NULL},
    {"copying shards", STAGE_COPY, count_shards, COPY_PARALLEL, copy_shard, require_serving_shard},
    {.name = "writing the manifest", .stage = STAGE_COPY, .begin = stage_manifest},
    {.name = "writing the manifest", .stage = STAGE_PUBLISH, .begin = claim_for_publishing},
    {.name = "deleting old files", .stage = STAGE_GC, .begin = collect_garbage},
    {0},
};

static const struct step cleanup[] = {
    {.name = "deleting the unfinished backup", .begin = discard_backup},
    {0},
};

const struct job_type backup_job_type = {
    .steps = steps,
    .cleanup = cleanup,
    .final_stage = STAGE_PUBLISH,
    .state_size = sizeof(struct backup),
    .task_state_size = sizeof(struct copy),
    .release = release_backup,
    .release_task = release_copy_task,
    .each_second = renew_checkpoints,
};
