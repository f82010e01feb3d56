#include "services/admin/tidy.h"

#include "common/base/alloc.h"
#include "services/admin/kinds.h"
#include "services/admin/retention.h"

/* Backups of later operations are left out: this process may have been replaced long ago. */
static enum nk_err remove_expired(struct task *task, struct tidy *tidy)
{
    const struct archive *archive = &task->work->admin->archive;
    struct archive_catalogue catalogue;
    enum nk_err err = archive_catalogue_read(archive, &catalogue, &task->reason);
    size_t count = 0;
    while (count < catalogue.count &&
           archive_operation_of(catalogue.backups[count]->id) <= task->work->operation->id) {
        count++;
    }
    bool *expired = nk_alloc_zero(count + 1, sizeof *expired);
    retention_choose(tidy->schedule, catalogue.backups, count, expired);
    for (size_t i = 0; i < count && err == NK_OK; i++) {
        if (expired[i]) {
            err = archive_manifest_remove(archive, catalogue.backups[i]->id, &task->reason);
            tidy->expired_count += err == NK_OK;
        }
    }
    nk_free(expired);
    archive_catalogue_deinit(&catalogue);
    return err;
}

void tidy_run(struct task *task, struct tidy *tidy)
{
    const struct archive *archive = &task->work->admin->archive;
    struct archive_catalogue catalogue = {0};
    enum nk_err err = NK_OK;
    if (tidy->removed != NULL) {
        err = archive_manifest_remove(archive, tidy->removed, &task->reason);
    }
    if (err == NK_OK && tidy->schedule != NULL) {
        err = remove_expired(task, tidy);
    }
    if (err == NK_OK) {
        err = archive_catalogue_read_with(archive, nk_buf_bytes(&task->work->recent_backups),
                                          &catalogue, &task->reason);
    }
    tidy->counted = err == NK_OK;
    for (size_t i = 0; i < catalogue.count; i++) {
        const Norikv__V1__Backup *backup = catalogue.backups[i];
        tidy->operation_last = archive_operation_of(backup->id);
        if (backup->whole && backup->state == NORIKV__V1__BACKUP__STATE__GOOD) {
            tidy->good_backup_ms = backup->began_ms;
            tidy->good_backup_bytes = backup->bytes;
        }
    }
    if (err == NK_OK && tidy->sweeps) {
        err = archive_sweep(archive, &catalogue, task->work->operation->id, &task->reason);
    }
    archive_catalogue_deinit(&catalogue);
    task->err = err;
}

void tidy_record(struct work *work, const struct tidy *tidy)
{
    Norikv__Internal__V1__Journal *record = work->admin->journal.record;
    if (tidy->counted) { /* it is saved with the end of the operation */
        /* The target is ahead if all nodes were put back from copies of their disks. */
        record->operation_last =
            nk_max_u64(record->operation_last, nk_min_u64(tidy->operation_last, UINT32_MAX));
        record->good_backup_ms = tidy->good_backup_ms;
        record->good_backup_bytes = tidy->good_backup_bytes;
    }
}

/* ---- The operation that deletes a backup ---- */

static void find_run(struct task *task)
{
    const struct admin *admin = task->work->admin;
    const char *id = task->work->operation->backup_id;
    struct archive found;
    task->err = archive_find(&admin->target, id, &found, &task->reason);
    if (task->err == NK_OK && strcmp(found.cluster_id, admin->archive.cluster_id) != 0) {
        task->err = NK_CONFLICT;
        nk_text_add(&task->reason, "the backup is of another cluster; only that one deletes it");
    }
}

static void find(struct task *task)
{
    task_job(task, find_run, task_end);
}

static void delete_run(struct task *task)
{
    struct tidy *tidy = task->work->state;
    *tidy = (struct tidy){.removed = task->work->operation->backup_id, .sweeps = true};
    tidy_run(task, tidy);
}

static void deleted(struct task *task)
{
    tidy_record(task->work, task->work->state);
    if (task_succeeded(task)) {
        work_say(task->work, "%s is deleted", task->work->operation->backup_id);
    }
}

static void delete_backup(struct task *task)
{
    task_job(task, delete_run, deleted);
}

static const struct step delete_steps[] = {
    {.name = "looking for the backup", .stage = 1, .begin = find},
    {.name = "deleting", .stage = 2, .begin = delete_backup},
    {0},
};

const struct work_kind delete_kind = {
    .steps = delete_steps,
    .final_stage = 2,
    .state_size = sizeof(struct tidy),
};
