#include "services/admin/backup/deletion.h"

#include <inttypes.h>

#include "common/base/alloc.h"
#include "common/service/copy_string.h"
#include "services/admin/backup/job_types.h"
#include "services/admin/backup/locations.h"
#include "services/admin/backup/newest_backups.h"
#include "services/admin/backup/ownership.h"
#include "services/admin/backup/retention.h"
#include "services/admin/backup/manager.h"

/* The maximum number of shards that a deletion queries at a time. */
#define SHARDS_PARALLEL ((size_t)32)

static bool is_owned(const struct task *task, const Norikv__V1__Backup *backup)
{
    const struct ownership *ownership = task->job->admin->ownership;
    return ownership_includes(ownership, ownership_archive(ownership)->cluster_id, backup->id);
}

/* Applies the retention policy. Only backups that this cluster owns are considered. If this admin
 * process was superseded long ago, the same check also excludes backups created by later
 * operations. */
static enum nk_err remove_expired(struct task *task, struct gc *gc)
{
    struct ownership *ownership = task->job->admin->ownership;
    struct archive_catalog catalog;
    enum nk_err err = ownership_read_catalog(ownership, &catalog, &task->reason);
    size_t count = 0;
    for (size_t i = 0; i < catalog.count; i++) {
        if (is_owned(task, catalog.backups[i])) {
            catalog.backups[count++] = catalog.backups[i];
        }
    }
    bool *expired = nk_alloc_zero(count + 1, sizeof *expired);
    ownership_retain_before_recoveries(ownership, catalog.backups, count);
    retention_select_expired(gc->schedule, catalog.backups, count, expired);
    for (size_t i = 0; i < count && err == NK_OK; i++) {
        if (expired[i] && !ownership_retains(ownership, catalog.backups[i]->id)) {
            err = ownership_remove_backup(ownership, catalog.backups[i]->id, &task->reason);
            gc->expired_count += err == NK_OK;
        }
    }
    nk_free(expired);
    archive_catalog_deinit(&catalog);
    return err;
}

/* Deletes the selected backups, unless deletion is suspended. A suspension is not reported here,
 * because the check that precedes the sweep reports it. */
static enum nk_err remove_backups(struct task *task, struct gc *gc)
{
    struct ownership *ownership = task->job->admin->ownership;
    enum nk_err err = ownership_check_deletion(ownership, &task->reason);
    if (err == NK_CONFLICT) {
        nk_text_init(&task->reason, task->reason.data, task->reason.capacity);
        return NK_OK;
    }
    if (err == NK_OK && gc->backup_to_delete != NULL) {
        err = ownership_remove_backup(ownership, gc->backup_to_delete, &task->reason);
    }
    return err == NK_OK && gc->schedule != NULL ? remove_expired(task, gc) : err;
}

void gc_run(struct task *task, struct gc *gc)
{
    struct ownership *ownership = task->job->admin->ownership;
    struct archive_catalog catalog = {0};
    enum nk_err err =
        gc->backup_to_delete != NULL || gc->schedule != NULL ? remove_backups(task, gc) : NK_OK;
    if (err == NK_OK) {
        err = ownership_read_catalog(ownership, &catalog, &task->reason);
    }
    gc->has_good_backup_result = err == NK_OK;
    uint64_t published_through = gc->published_through;
    for (size_t i = 0; i < catalog.count; i++) {
        const Norikv__V1__Backup *backup = catalog.backups[i];
        if (!is_owned(task, backup)) {
            continue;
        }
        published_through = nk_max_u64(published_through, archive_operation_of(backup->id));
        if (backup->whole && backup->state == NORIKV__V1__BACKUP__STATE__GOOD) {
            gc->good_backup_ms = backup->began_ms;
            gc->good_backup_bytes = backup->bytes;
        }
    }

    /* Check for another writer after removing the manifests. A writer that claims the directory
     * after this check cannot see the removed manifests, so it does not reuse their objects. */
    if (err == NK_OK) {
        err = gc->sweep ? ownership_check_deletion(ownership, &task->reason)
                        : ownership_inspect(ownership, &task->reason);
    }
    if (err == NK_OK && gc->sweep) {
        err = archive_sweep(ownership_archive(ownership), &catalog,
                            ownership_sweep_limit(ownership, published_through), &task->reason);
    }
    archive_catalog_deinit(&catalog);
    task->err = err;
}

void gc_record(struct task *task, const struct gc *gc, task_function *next)
{
    Norikv__Internal__V1__AdminState *record = admin_state(task->job->admin);

    /* These fields are saved together with the result of the operation. */
    if (gc->has_good_backup_result) {
        record->good_backup_ms = gc->good_backup_ms;
        record->good_backup_bytes = gc->good_backup_bytes;
    }
    ownership_record(task, next);
}

/* ---- The delete operation ---- */

struct deletion {
    struct gc gc;

    /* The backup's directory, and whether the cluster has stopped using it. */
    struct archive archive;
    bool is_former_directory;

    /* The shards whose newest data in any intact backup is in this backup. */
    uint32_t *shards;
    size_t shard_count;
};

/* Sets `is_former_directory` if this cluster made the backup before a recovery, and now uses
 * another directory. A recovery can lose the record of the cluster's backups, so only the manifest
 * shows their origin. The recovery counter excludes the backups of a clone, which have the same
 * origin. */
static enum nk_err check_former_directory(struct task *task)
{
    const struct job *job = task->job;
    struct deletion *deletion = job->state;
    struct nk_arena arena;
    nk_arena_init(&arena, 64 * NK_KIB, 4 * ARCHIVE_MANIFEST_BYTES_MAX);
    Norikv__Internal__V1__Manifest *manifest;
    enum nk_err err = archive_manifest_get(&deletion->archive, job->operation->backup_id, &arena,
                                           &manifest, &task->reason);
    deletion->is_former_directory =
        err == NK_OK && archive_manifest_has_origin(manifest, job->admin->identity.cluster_id) &&
        manifest->summary->recovery < job->record->recovery &&
        strcmp(deletion->archive.cluster_id,
               ownership_archive(job->admin->ownership)->cluster_id) != 0;
    nk_arena_deinit(&arena);
    if (err == NK_CORRUPT || err == NK_FORMAT_TOO_NEW) {
        nk_text_init(&task->reason, task->reason.data, task->reason.capacity);
        return NK_OK;
    }
    return err;
}

static void locate_backup_run(struct task *task)
{
    struct ownership *ownership = task->job->admin->ownership;
    struct deletion *deletion = task->job->state;
    const char *id = task->job->operation->backup_id;
    task->err =
        archive_find(backup_target(task->job->admin), id, &deletion->archive, &task->reason);
    bool owned =
        task->err == NK_OK && ownership_includes(ownership, deletion->archive.cluster_id, id);
    if (task->err == NK_OK && !owned) {
        task->err = check_former_directory(task);
    }
    if (task->err == NK_OK && (owned || deletion->is_former_directory)) {
        task->err = ownership_check_deletion(ownership, &task->reason);
    } else if (task->err == NK_OK &&
               (task->err = ownership_inspect(ownership, &task->reason)) == NK_OK) {
        task->err = NK_CONFLICT;
        nk_text_printf(&task->reason,
                       "cannot delete the backup because it belongs to another cluster, or to a "
                       "directory that this cluster no longer uses; delete it from the cluster "
                       "that owns it, or, if no cluster uses directory %s and you need none of its "
                       "backups, remove that directory from the target",
                       deletion->archive.cluster_id);
    }
}

/* If the backup is stored on another node, removes it from the list without deleting its files. */
static void finish_search(struct task *task)
{
    struct job *job = task->job;
    const char *id = job->operation->backup_id;
    const char *location = locations_find_foreign(job->admin, id);
    if (task->err != NK_NOT_FOUND || location == NULL) {
        task_finish(task);
        return;
    }
    job_set_message(job, "%s was removed from the list; its files were not deleted from %s", id,
                    location);
    locations_remove(job->admin, id);
    job_skip_remaining_steps(job);
}

/* Saves a former directory together with the next stage, because a repeated attempt cannot find the
 * directory once the manifest has been removed. */
static void record_search(struct task *task)
{
    const struct deletion *deletion = task->job->state;
    message_set_text(&task->job->record->former_directory,
                     deletion->is_former_directory ? deletion->archive.cluster_id : "");
    ownership_record(task, finish_search);
}

static void locate_backup(struct task *task)
{
    task_run_on_worker(task, locate_backup_run, record_search);
}

static void find_dependent_shards_run(struct task *task)
{
    struct admin *admin = task->job->admin;
    struct deletion *deletion = task->job->state;
    struct newest_backups newest;
    newest_backups_read(backup_target(admin), &admin->identity, &newest);
    deletion->shards = nk_alloc_zero(admin->identity.total_shards, sizeof *deletion->shards);
    for (uint32_t id = 0; id < admin->identity.total_shards; id++) {
        /* A backup that cannot be authenticated may be the newest one of any shard. */
        if (newest.skipped_unauthenticated ||
            (newest.shards[id].index > 0 &&
             strcmp(newest.shards[id].id, task->job->operation->backup_id) == 0)) {
            deletion->shards[deletion->shard_count++] = id;
        }
    }
    if (newest.error[0] != '\0' && !newest.skipped_unauthenticated) {
        nk_text_add(&task->reason, newest.error);
        task->err = NK_IO;
    }
    newest_backups_deinit(&newest);
}

static void find_dependent_shards(struct task *task)
{
    task_run_on_worker(task, find_dependent_shards_run, task_finish);
}

static size_t count_dependent_shards(struct job *job)
{
    return ((struct deletion *)job->state)->shard_count;
}

static uint32_t shard_of(const struct task *task)
{
    return ((struct deletion *)task->job->state)->shards[task->index];
}

/* The backup may be the last good copy of a shard that is unavailable, closed or diverged. */
static void require_serving_shard(struct task *task)
{
    const Norikv__Internal__V1__ReadPoint *point =
        task->err == NK_OK ? task_response(task, &norikv__internal__v1__read_point__descriptor)
                           : NULL;
    if (point == NULL || !point->serving) {
        job_fail(task->job,
                 "cannot delete the newest backup of shard %" PRIu32 " while that shard is %s; "
                 "follow the advice of \"norikvctl status\" first",
                 shard_of(task), point == NULL ? "unavailable" : "closed or diverged");
    }
}

static void check_dependent_shard(struct task *task)
{
    task_read_point(task, shard_of(task), NULL, require_serving_shard);
}

/* The sweep is limited to the operations up to that of the backup, which have all finished. */
static enum nk_err delete_from_former_directory(struct task *task)
{
    struct ownership *ownership = task->job->admin->ownership;
    const char *id = task->job->operation->backup_id;
    struct archive archive = *ownership_archive(ownership);
    nk_copy_string(archive.cluster_id, sizeof archive.cluster_id,
                   task->job->record->former_directory);
    struct archive_catalog catalog = {0};
    enum nk_err err = ownership_check_deletion(ownership, &task->reason);
    err = err == NK_OK ? archive_manifest_remove(&archive, id, &task->reason) : err;
    err = err == NK_OK ? archive_catalog_read(&archive, &catalog, &task->reason) : err;
    if (err == NK_OK) {
        err = archive_sweep(&archive, &catalog, archive_operation_of(id), &task->reason);
    }
    archive_catalog_deinit(&catalog);
    return err;
}

static void delete_run(struct task *task)
{
    if (task->job->record->former_directory[0] != '\0') {
        task->err = delete_from_former_directory(task);
        return;
    }
    struct gc *gc = &((struct deletion *)task->job->state)->gc;
    const char *id = task->job->operation->backup_id;
    *gc = (struct gc){
        .backup_to_delete = id, .published_through = archive_operation_of(id), .sweep = true};
    gc_run(task, gc);
}

static void report_deletion(struct task *task)
{
    if (task_succeeded(task)) {
        locations_remove(task->job->admin, task->job->operation->backup_id);
        job_set_message(task->job, "%s was deleted", task->job->operation->backup_id);
    }
}

static void record_deletion(struct task *task)
{
    gc_record(task, &((struct deletion *)task->job->state)->gc, report_deletion);
}

static void delete_backup(struct task *task)
{
    task_run_on_worker(task, delete_run, record_deletion);
}

static void release_deletion(struct job *job)
{
    nk_free(((struct deletion *)job->state)->shards);
}

static const struct step delete_steps[] = {
    {.name = "locating the backup", .stage = 1, .begin = locate_backup},
    {.name = "finding the shards that depend on it", .stage = 1, .begin = find_dependent_shards},
    {"checking shards", 1, count_dependent_shards, SHARDS_PARALLEL, check_dependent_shard, NULL},
    {.name = "deleting", .stage = 2, .begin = delete_backup},
    {0},
};

const struct job_type delete_job_type = {
    .steps = delete_steps,
    .final_stage = 2,
    .state_size = sizeof(struct deletion),
    .release = release_deletion,
};
