#include "services/admin/backup/verify.h"

#include "common/base/alloc.h"
#include "services/admin/backup/job_types.h"
#include "services/admin/backup/ownership.h"
#include "services/admin/backup/deletion.h"
#include "services/admin/backup/manager.h"

struct checked_object {
    struct archive_object object;
    size_t size;
    bool corrupt;
    bool archived;
};

void verifier_deinit(struct verifier *verifier)
{
    for (size_t i = 0; i < verifier->objects.entry_count; i++) {
        nk_free(verifier->objects.entries[i].value);
    }
    nk_map_deinit(&verifier->objects);
}

static struct checked_object *find_checked_object(const struct verifier *verifier,
                                                  const struct archive_object *object)
{
    return nk_map_get(&verifier->objects, nk_bytes_of(object, sizeof *object));
}

static void add_object(void *visitor, uint32_t, const struct archive_object *object)
{
    struct verifier *verifier = visitor;
    if (find_checked_object(verifier, object) == NULL) {
        struct checked_object *checked_object = nk_alloc_zero(1, sizeof *checked_object);
        checked_object->object = *object;
        (void)nk_map_put(&verifier->objects, nk_bytes_of(object, sizeof *object), checked_object);
    }
}

void verifier_add_backup(struct verifier *verifier, const Norikv__Internal__V1__Manifest *manifest)
{
    archive_manifest_visit(manifest, add_object, verifier);
}

size_t verifier_count_tasks(struct job *job)
{
    job->operation->bytes = 0;
    return ((struct verifier *)job->state)->objects.count;
}

static struct checked_object *checked_object_of(const struct task *task)
{
    return ((struct verifier *)task->job->state)->objects.entries[task->index].value;
}

static enum nk_err read_object(struct task *task)
{
    const struct verifier *verifier = task->job->state;
    return archive_object_get(verifier->archive, &checked_object_of(task)->object,
                              ARCHIVE_OBJECT_BYTES, &task->response, &task->reason);
}

/* An object that seems to be missing is read again if it has reappeared after an outage. */
static void read_run(struct task *task)
{
    const struct verifier *verifier = task->job->state;
    struct checked_object *checked_object = checked_object_of(task);
    task->err = read_object(task);
    if (task->err == NK_CORRUPT && task->response.size == 0) {
        char name[ARCHIVE_NAME_SIZE];
        archive_object_name(&checked_object->object, name);
        nk_text_init(&task->reason, task->reason.data, task->reason.capacity);
        task->err = archive_confirm_missing(verifier->archive, name, &task->reason);
        if (task->err == NK_NOT_FOUND) {
            nk_text_printf(&task->reason, "%s is missing", name);
            task->err = NK_CORRUPT;
        } else if (task->err == NK_OK || task->err == NK_AWAITING_RESTORE) {
            task->err = read_object(task);
        }
    }
    checked_object->size = task->response.size;
}

static void handle_object_read(struct task *task)
{
    struct verifier *verifier = task->job->state;
    struct checked_object *checked_object = checked_object_of(task);
    if (task->err == NK_CORRUPT) {
        nk_log_warn(&task->job->admin->env->log, "admin.verify", "corrupt backup object",
                    NK_LOG_TEXT("error", task->reason.data));
        checked_object->corrupt = true;
        verifier->corrupt_count++;
    } else if (task->err == NK_AWAITING_RESTORE && verifier->accepts_archived) {
        checked_object->archived = true;
        verifier->archived_count++;
    } else if (task_succeeded(task)) {
        task->job->operation->bytes += checked_object->size;
    }
    if (verifier->rate_limited) {
        task_pace(task, checked_object->size, task_finish);
    }
}

void verifier_start_task(struct task *task)
{
    task_run_on_worker(task, read_run, handle_object_read);
}

struct search {
    const struct verifier *verifier;
    bool *shards;
    bool found;
};

static void mark_corrupt_shard(void *visitor, uint32_t shard, const struct archive_object *object)
{
    struct search *search = visitor;
    const struct checked_object *checked_object = find_checked_object(search->verifier, object);
    if (checked_object != NULL && checked_object->corrupt) {
        search->shards[shard] = true;
        search->found = true;
    }
}

bool verifier_find_corruption(const struct verifier *verifier,
                              const Norikv__Internal__V1__Manifest *manifest, bool *shards)
{
    struct search search = {verifier, shards, false};
    archive_manifest_visit(manifest, mark_corrupt_shard, &search);
    return search.found;
}

void verifier_report_shards(struct job *job, const bool *shards)
{
    Norikv__V1__Operation *operation = job->operation;
    operation->n_corrupt_shards = 0;
    operation->corrupt_shards =
        nk_realloc(operation->corrupt_shards, NK_SHARDS_MAX * sizeof *operation->corrupt_shards);
    for (uint32_t shard = 0; shard < NK_SHARDS_MAX; shard++) {
        if (shards[shard]) {
            operation->corrupt_shards[operation->n_corrupt_shards++] = shard;
        }
    }
}

/* ---- The state of a listed backup ---- */

/* Returns the last finished verification of this backup by its ID. Returns NULL if the queue has no
 * such operation, or if the backup has been deleted since. */
static const Norikv__V1__Operation *find_last_verification(const struct admin *admin,
                                                           const char *id)
{
    const Norikv__Internal__V1__AdminState *state = admin_state(admin);
    for (size_t i = state->n_jobs; i-- > 0;) {
        const Norikv__V1__Operation *operation = state->jobs[i]->operation;
        if (strcmp(operation->backup_id, id) != 0) {
            continue;
        }
        if (operation->kind == KIND(DELETE) && operation->state == STATE(DONE)) {
            return NULL;
        }
        if (operation->kind == KIND(VERIFY) &&
            (operation->state == STATE(DONE) || operation->state == STATE(FAILED))) {
            return operation;
        }
    }
    return NULL;
}

void verify_correct_state(const struct admin *admin, const struct ownership *ownership,
                          Norikv__V1__Backup *backup)
{
    bool is_good = backup->state == NORIKV__V1__BACKUP__STATE__GOOD;
    if ((!is_good && backup->state != NORIKV__V1__BACKUP__STATE__INCOMPLETE) ||
        (backup->own && ownership_is_confirmed(ownership, backup->id))) {
        return;
    }
    const Norikv__V1__Operation *verification =
        ownership != NULL && !backup->own ? find_last_verification(admin, backup->id) : NULL;
    if (verification != NULL && verification->n_corrupt_shards > 0) {
        backup->state = NORIKV__V1__BACKUP__STATE__CORRUPT;
    } else if (is_good && (verification == NULL || verification->state != STATE(DONE))) {
        backup->state = NORIKV__V1__BACKUP__STATE__UNVERIFIED;
    }
}

/* ---- The verify operation ---- */

struct verify {
    struct verifier verifier;
    struct archive archive;
    struct archive_catalog catalog;
    size_t backup_count;
    size_t corrupt_backup_count;

    /* Set if this cluster made a selected backup, even in a directory that it no longer uses. */
    bool has_own_origin;

    /* The error message for the first corrupt backup. */
    char first_error[ADMIN_TEXT_SIZE];

    /* The shards that are corrupt in at least one backup. */
    bool shards[NK_SHARDS_MAX];
    struct gc gc;
};

static void record_corrupt_backup(struct verify *verify, const char *id, const char *problem)
{
    if (verify->corrupt_backup_count++ == 0) {
        struct nk_text text;
        nk_text_init(&text, verify->first_error, sizeof verify->first_error);
        nk_text_printf(&text, "%s%s", id, problem);
    }
}

/* Reads the manifests of the selected backups. The first pass collects their objects. The second
 * pass, with `second_pass` set, determines which backups reference corrupt objects. */
static enum nk_err read_manifests(struct task *task, bool second_pass)
{
    struct verify *verify = task->job->state;
    const char *requested_id = task->job->operation->backup_id;
    enum nk_err err = NK_OK;
    for (size_t i = 0; i < verify->catalog.count && err == NK_OK; i++) {
        const char *id = verify->catalog.backups[i]->id;
        if (requested_id[0] != '\0' ? strcmp(id, requested_id) != 0
                                    : !ownership_includes(task->job->admin->ownership,
                                                          verify->archive.cluster_id, id)) {
            continue;
        }
        struct nk_arena arena;
        nk_arena_init(&arena, 64 * NK_KIB, 4 * ARCHIVE_MANIFEST_BYTES_MAX);
        Norikv__Internal__V1__Manifest *manifest;
        err = archive_manifest_get(&verify->archive, id, &arena, &manifest, &task->reason);
        if (err == NK_OK && !task->job->record->allow_unauthenticated) {
            err = archive_manifest_require_authentic(&verify->archive, manifest, &task->reason);
        }
        verify->backup_count += !second_pass;
        if (err == NK_OK && !second_pass) {
            verifier_add_backup(&verify->verifier, manifest);
            verify->has_own_origin |=
                archive_manifest_has_origin(manifest, task->job->admin->identity.cluster_id);
        } else if (err == NK_OK &&
                   verifier_find_corruption(&verify->verifier, manifest, verify->shards)) {
            record_corrupt_backup(verify, id, " is corrupt");
        } else if (err == NK_CORRUPT || err == NK_FORMAT_TOO_NEW || err == NK_UNAUTHENTICATED ||
                   err == NK_AWAITING_RESTORE) {
            if (!second_pass) {
                record_corrupt_backup(verify, "", task->reason.data);
            }
            nk_text_init(&task->reason, task->reason.data, task->reason.capacity);
            err = NK_OK;
        }
        nk_arena_deinit(&arena);
    }
    return err;
}

static void collect_objects_run(struct task *task)
{
    struct verify *verify = task->job->state;
    const struct admin *admin = task->job->admin;
    const char *id = task->job->operation->backup_id;
    verify->archive = *ownership_archive(task->job->admin->ownership);
    verify->verifier.archive = &verify->archive;
    enum nk_err err = id[0] != '\0'
                          ? archive_find(backup_target(admin), id, &verify->archive, &task->reason)
                          : NK_OK;
    if (err == NK_NOT_FOUND) {
        /* The inspection raises a problem if the cluster has recorded the backup. */
        char memory[ADMIN_TEXT_SIZE];
        struct nk_text ignored;
        nk_text_init(&ignored, memory, sizeof memory);
        (void)ownership_inspect(admin->ownership, &ignored);
    }
    if (err == NK_OK) {
        err = archive_catalog_read(&verify->archive, &verify->catalog, &task->reason);
    }
    task->err = err == NK_OK ? read_manifests(task, false) : err;
}

static void handle_objects_collected(struct task *task)
{
    if (task->err == NK_NOT_FOUND) {
        ownership_record(task, task_finish);
    } else {
        task_finish(task);
    }
}

static void collect_objects(struct task *task)
{
    struct verifier *verifier = &((struct verify *)task->job->state)->verifier;
    verifier->rate_limited = true;
    verifier->accepts_archived = true;
    task_run_on_worker(task, collect_objects_run, handle_objects_collected);
}

/* A mark that the target protects from deletion remains until a later verification. */
static enum nk_err update_mark(struct task *task, const char *name, enum archive_mark mark,
                               bool is_set)
{
    const struct verify *verify = task->job->state;
    const struct nk_map *marks =
        mark == ARCHIVE_MARK_CORRUPT ? &verify->catalog.corrupt : &verify->catalog.archived;
    if ((nk_map_get(marks, nk_bytes_of_string(name)) != NULL) == is_set) {
        return NK_OK;
    }
    enum nk_err err = archive_object_mark(&verify->archive, name, mark, is_set, &task->reason);
    if (err == NK_CONFLICT) {
        nk_text_init(&task->reason, task->reason.data, task->reason.capacity);
        return NK_OK;
    }
    return err;
}

/* Updates the marks. The next backup rewrites the marked objects, and a recovery does not recommend
 * a backup that needs a corrupt object. */
static enum nk_err update_marks(struct task *task)
{
    const struct verify *verify = task->job->state;
    enum nk_err err = NK_OK;
    for (size_t i = 0; i < verify->verifier.objects.entry_count && err == NK_OK; i++) {
        const struct checked_object *checked_object = verify->verifier.objects.entries[i].value;
        char name[ARCHIVE_NAME_SIZE];
        archive_object_name(&checked_object->object, name);
        err = update_mark(task, name, ARCHIVE_MARK_ARCHIVED, checked_object->archived);
        if (err == NK_OK && !checked_object->archived) {
            err = update_mark(task, name, ARCHIVE_MARK_CORRUPT, checked_object->corrupt);
        }
    }
    return err;
}

static bool is_current_directory(const struct task *task)
{
    const struct verify *verify = task->job->state;
    return strcmp(verify->archive.cluster_id,
                  ownership_archive(task->job->admin->ownership)->cluster_id) == 0;
}

static void finish_verification_run(struct task *task)
{
    struct verify *verify = task->job->state;
    task->err = verify->verifier.corrupt_count > 0 ? read_manifests(task, true) : NK_OK;
    if (task->err == NK_OK && (is_current_directory(task) || verify->has_own_origin)) {
        task->err = update_marks(task);
    }
}

static void report_verification(struct task *task)
{
    struct job *job = task->job;
    const struct verify *verify = job->state;
    verifier_report_shards(job, verify->shards);
    char memory[ADMIN_TEXT_SIZE];
    struct nk_text text;
    nk_text_init(&text, memory, sizeof memory);
    if (task->err == NK_OK && verify->corrupt_backup_count == 0) {
        if (job->operation->backup_id[0] == '\0' && ownership_missing_count(job->admin) > 0) {
            ownership_describe_missing(job->admin, &text);
        } else if (verify->verifier.archived_count > 0) {
            nk_text_add(&text, "a lifecycle rule of the target has archived files, which must be "
                               "retrieved before they can be verified or restored; see norikvctl "
                               "backup list");
        }
    }
    if (text.size > 0) {
        job_fail(job, "%s", memory);
        return;
    }
    if (verify->corrupt_backup_count == 0) {
        if (task_succeeded(task) && job->operation->backup_id[0] != '\0') {
            job_set_message(job, "%s is intact", job->operation->backup_id);
        } else if (task->err == NK_OK && verify->backup_count == 0) {
            job_set_message(job, "nothing to verify: this cluster has no backups");
        } else if (task->err == NK_OK) {
            job_set_message(job, "backups verified: %zu, all intact", verify->backup_count);
        }
        return;
    }
    nk_text_add(&text, verify->first_error);
    if (verify->corrupt_backup_count > 1) {
        nk_text_printf(&text, ", and %zu more (see norikvctl backup list)",
                       verify->corrupt_backup_count - 1);
    }
    nk_text_add(&text, job->operation->n_corrupt_shards > 0 ? "; corruption in " : "");
    job_format_shards(job->operation->corrupt_shards, job->operation->n_corrupt_shards, &text);
    message_set_text(&job->operation->warning, task->reason.data);
    job_fail(job, "%s", memory);
}

static void record_verification(struct task *task)
{
    struct verify *verify = task->job->state;
    if (task->err == NK_OK && is_current_directory(task)) {
        verify->gc.survey = true;
        gc_start(task, &verify->gc, report_verification);
    } else {
        report_verification(task);
    }
}

static void finish_verification(struct task *task)
{
    task_run_on_worker(task, finish_verification_run, record_verification);
}

static void release_verification(struct job *job)
{
    struct verify *verify = job->state;
    verifier_deinit(&verify->verifier);
    archive_catalog_deinit(&verify->catalog);
    gc_deinit(&verify->gc);
}

static const struct step verify_steps[] = {
    {.name = "reading the catalog", .stage = 1, .begin = collect_objects},
    {"verifying files", 1, verifier_count_tasks, VERIFIER_PARALLELISM, verifier_start_task, NULL},
    {.name = "recording the result", .stage = 1, .begin = finish_verification},
    {0},
};

const struct job_type verify_job_type = {
    .steps = verify_steps,
    .state_size = sizeof(struct verify),
    .release = release_verification,
};
