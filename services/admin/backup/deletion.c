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

static bool is_requested(const struct gc *gc, const char *id)
{
    return gc->backup_to_delete != NULL && strcmp(id, gc->backup_to_delete) == 0;
}

static void append_id(struct nk_buf *ids, const char *id)
{
    nk_buf_append(ids, nk_bytes_of(id, strlen(id) + 1));
}

/* Returns the ID at *offset and advances the offset, or returns NULL after the last ID. */
static const char *next_id(const struct nk_buf *ids, size_t *offset)
{
    const char *id = *offset < ids->size ? (const char *)ids->data + *offset : NULL;
    *offset += id != NULL ? strlen(id) + 1 : 0;
    return id;
}

static enum nk_err reload_catalog(struct task *task)
{
    struct gc *gc = task->context;
    archive_catalog_deinit(&gc->catalog);
    return ownership_read_catalog(task->job->admin->ownership, &gc->catalog, &task->reason);
}

/* Applies the retention policy. Only backups that this cluster owns are considered. If this admin
 * process was superseded long ago, the same check also excludes backups created by later
 * operations. */
static void select_expired(struct task *task)
{
    struct gc *gc = task->context;
    struct ownership *ownership = task->job->admin->ownership;
    Norikv__V1__Backup **backups = nk_alloc_zero(gc->catalog.count + 1, sizeof *backups);
    size_t count = 0;
    for (size_t i = 0; i < gc->catalog.count; i++) {
        if (is_owned(task, gc->catalog.backups[i])) {
            backups[count++] = gc->catalog.backups[i];
        }
    }
    bool *expired = nk_alloc_zero(count + 1, sizeof *expired);
    ownership_retain_before_recoveries(ownership, backups, count);
    retention_select_expired(gc->schedule, backups, count, expired);
    for (size_t i = 0; i < count; i++) {
        if (expired[i] && !ownership_retains(ownership, backups[i]->id)) {
            append_id(&gc->selected, backups[i]->id);
        }
    }
    nk_free(expired);
    nk_free(backups);
}

/* Confirms the backups whose files the survey has checked. The backup to delete is confirmed too,
 * so that it keeps its objects if the deletion fails. */
static void confirm_present_backups(struct task *task)
{
    const struct gc *gc = task->context;
    for (size_t i = 0; i < gc->catalog.count; i++) {
        const char *id = gc->catalog.backups[i]->id;
        if (is_owned(task, gc->catalog.backups[i]) && (gc->surveyed || is_requested(gc, id))) {
            ownership_confirm(task->job->admin->ownership, id);
        }
    }
}

/* Reads the catalog and selects the backups to delete. If deletion is not allowed, nothing is
 * selected, and the check that precedes the sweep reports the reason. */
static void select_run(struct task *task)
{
    struct gc *gc = task->context;
    struct ownership *ownership = task->job->admin->ownership;
    enum nk_err err = reload_catalog(task);
    if (err == NK_OK && gc->survey) {
        err = archive_survey(ownership_archive(ownership), &gc->catalog, &gc->survey_result,
                             &task->reason);
        gc->surveyed = err == NK_OK;
        err = err == NK_OK && gc->survey_result.marked ? reload_catalog(task) : err;
    }
    if (err == NK_OK) {
        confirm_present_backups(task);
    }
    if (err == NK_OK && (gc->backup_to_delete != NULL || gc->schedule != NULL)) {
        err = ownership_check_deletion(ownership, &task->reason);
    }
    if (err == NK_OK && gc->backup_to_delete != NULL) {
        append_id(&gc->selected, gc->backup_to_delete);
    }
    if (err == NK_OK && gc->schedule != NULL) {
        select_expired(task);
    }
    if (err == NK_CONFLICT) {
        nk_text_init(&task->reason, task->reason.data, task->reason.capacity);
        err = NK_OK;
    }
    task->err = err;
}

/* Removes the manifests of the selected backups. A backup that the target protects is kept whole,
 * and the last such error is appended to `out_protected`. */
static enum nk_err remove_selected(struct task *task, struct nk_text *out_protected)
{
    struct gc *gc = task->context;
    struct ownership *ownership = task->job->admin->ownership;
    enum nk_err err = ownership_check_deletion(ownership, &task->reason);
    size_t offset = 0;
    for (const char *id; err == NK_OK && (id = next_id(&gc->selected, &offset)) != NULL;) {
        err = ownership_remove_backup(ownership, id, &task->reason);
        gc->deleted |= err == NK_OK && is_requested(gc, id);
        gc->expired_count += err == NK_OK && !is_requested(gc, id);
        if (err == NK_OK && out_protected->size == 0 && ownership_has_forgotten(ownership, id)) {
            nk_text_printf(out_protected,
                           "the files of %s are kept because the cluster has had more backups than "
                           "it could record; see \"Unreachable backups\" in the manual",
                           id);
        }
        if (err == NK_CONFLICT) {
            nk_text_init(out_protected, out_protected->data, out_protected->capacity);
            nk_text_printf(out_protected, "%s is protected from deletion: %s", id,
                           task->reason.data);
            nk_text_init(&task->reason, task->reason.data, task->reason.capacity);
            err = NK_OK;
        }
    }
    return err == NK_OK ? reload_catalog(task) : err;
}

static void collect_run(struct task *task)
{
    struct gc *gc = task->context;
    struct ownership *ownership = task->job->admin->ownership;
    char memory[ADMIN_TEXT_SIZE];
    struct nk_text protection;
    nk_text_init(&protection, memory, sizeof memory);
    enum nk_err err = gc->selected.size > 0 ? remove_selected(task, &protection) : NK_OK;
    gc->has_good_backup_result = err == NK_OK;
    gc->corrupt_count = 0;
    uint64_t published_through = gc->published_through;
    for (size_t i = 0; i < gc->catalog.count && err == NK_OK; i++) {
        const Norikv__V1__Backup *backup = gc->catalog.backups[i];
        if (!is_owned(task, backup)) {
            continue;
        }
        published_through = nk_max_u64(published_through, archive_operation_of(backup->id));
        gc->corrupt_count += backup->state == NORIKV__V1__BACKUP__STATE__CORRUPT;
        if (backup->whole && backup->state == NORIKV__V1__BACKUP__STATE__GOOD &&
            ownership_is_confirmed(ownership, backup->id)) {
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
        err = archive_sweep(ownership_archive(ownership), &gc->catalog,
                            ownership_sweep_limit(ownership, published_through), &task->reason);
    }
    if (protection.size > 0 && (err == NK_OK || err == NK_CONFLICT)) {
        nk_text_init(&task->reason, task->reason.data, task->reason.capacity);
        nk_text_add(&task->reason, memory);
        err = NK_CONFLICT;
    }
    task->err = err;
}

/* The results are saved together with the result of the operation. */
static void record_collection(struct task *task)
{
    struct gc *gc = task->context;
    struct admin *admin = task->job->admin;
    if (gc->has_good_backup_result) {
        admin_state(admin)->good_backup_ms = gc->good_backup_ms;
        admin_state(admin)->good_backup_bytes = gc->good_backup_bytes;
        admin_state(admin)->corrupt_backups = gc->corrupt_count;
    }
    ownership_record(task, gc->next);
}

static void start_collection(struct task *task)
{
    task_run_on_worker(task, collect_run, record_collection);
}

/* Saves the intention to delete the selected backups. After a crash, a backup that has been deleted
 * would otherwise count as missing. */
static void save_selection(struct task *task)
{
    struct gc *gc = task->context;
    struct admin *admin = task->job->admin;
    if (task->err != NK_OK) {
        record_collection(task);
        return;
    }
    bool changed = false;
    size_t offset = 0;
    for (const char *id; (id = next_id(&gc->selected, &offset)) != NULL;) {
        changed |= ownership_give_up(admin, id);
    }
    if (changed) {
        task_save(task, start_collection);
    } else {
        start_collection(task);
    }
}

void gc_start(struct task *task, struct gc *gc, task_function *next)
{
    task->context = gc;
    gc->next = next;
    task_run_on_worker(task, select_run, save_selection);
}

void gc_deinit(struct gc *gc)
{
    nk_buf_deinit(&gc->selected);
    archive_catalog_deinit(&gc->catalog);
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
    if (err == NK_CORRUPT || err == NK_FORMAT_TOO_NEW || err == NK_AWAITING_RESTORE) {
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

/* If the backup is recorded but is not at the target, removes it from the list. */
static void finish_search(struct task *task)
{
    struct job *job = task->job;
    const char *id = job->operation->backup_id;
    const char *location = locations_find_foreign(job->admin, id);
    if (task->err != NK_NOT_FOUND || (!ownership_give_up(job->admin, id) && location == NULL)) {
        task_finish(task);
        return;
    }
    if (location != NULL) {
        job_set_message(job, "%s was removed from the list; its files were not deleted from %s", id,
                        location);
    } else {
        job_set_message(job, "%s was removed from the list; it was missing from the target", id);
    }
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

/* Removes only the manifest. The cluster has no complete record of a former directory, so a backup
 * whose manifest is absent may need any object in it. */
static void delete_from_former_directory_run(struct task *task)
{
    struct ownership *ownership = task->job->admin->ownership;
    struct archive archive = *ownership_archive(ownership);
    nk_copy_string(archive.cluster_id, sizeof archive.cluster_id,
                   task->job->record->former_directory);
    task->err = ownership_check_deletion(ownership, &task->reason);
    if (task->err == NK_OK) {
        task->err =
            archive_manifest_remove(&archive, task->job->operation->backup_id, &task->reason);
    }
    if (task->err == NK_OK) {
        ((struct deletion *)task->job->state)->gc.deleted = true;
        nk_text_printf(
            &task->reason,
            "the files of the backup are kept because the cluster has no complete record "
            "of the backups that may share them; remove directory %s from the target "
            "when you need none of its backups",
            archive.cluster_id);
        task->err = NK_CONFLICT;
    }
}

/* Files that cannot be deleted yet cause only a warning once the backup itself is gone. */
static void report_deletion(struct task *task)
{
    struct job *job = task->job;
    if (task->err == NK_CONFLICT && ((struct deletion *)job->state)->gc.deleted) {
        message_set_text(&job->operation->warning, task->reason.data);
    } else if (!task_succeeded(task)) {
        return;
    }
    locations_remove(job->admin, job->operation->backup_id);
    job_set_message(job, "%s was deleted", job->operation->backup_id);
}

static void record_former_deletion(struct task *task)
{
    ownership_record(task, report_deletion);
}

static void delete_backup(struct task *task)
{
    if (task->job->record->former_directory[0] != '\0') {
        task_run_on_worker(task, delete_from_former_directory_run, record_former_deletion);
        return;
    }
    struct gc *gc = &((struct deletion *)task->job->state)->gc;
    const char *id = task->job->operation->backup_id;
    *gc = (struct gc){
        .backup_to_delete = id, .published_through = archive_operation_of(id), .sweep = true};
    gc_start(task, gc, report_deletion);
}

static void release_deletion(struct job *job)
{
    struct deletion *deletion = job->state;
    nk_free(deletion->shards);
    gc_deinit(&deletion->gc);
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
