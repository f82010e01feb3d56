/* Runs the steps that delete backups while some manifests are absent, as they are during a move to
 * a new target. */

#include "services/admin/backup/deletion.h"

#include <criterion/criterion.h>

#include "common/base/alloc.h"
#include "common/service/version.h"
#include "services/admin/backup/backup_set.h"
#include "services/admin/backup/job_types.h"
#include "services/admin/backup/ownership.h"
#include "services/admin/backup/verify.h"
#include "tests/sim/env/fs.h"
#include "tests/unit/fake_env/fake_env.h"

TestSuite(admin_deletion, .timeout = 60);

/* The number of backups whose IDs the admin state holds in full. */
#define NAMED_COUNT 1024

static struct {
    struct fake_env fake;
    struct nk_config config;
    struct admin admin;
    Norikv__Internal__V1__AdminState *state;
    struct sim_fs *fs;
    struct archive_directory directory;
    struct nk_target_ops ops;
    struct nk_target target;

    /* The directory in which the cluster starts. */
    struct archive archive;
    struct job job;
    struct task task;
} fixture;

/* The linker redirects these functions, so that steps run synchronously on a state in memory. */
void *__wrap_system_record_value(const struct system_record *record);
uint64_t __wrap_system_record_save(struct system_record *record);
const struct nk_target *__wrap_backup_target(const struct admin *admin);
void __wrap_task_run_on_worker(struct task *task, task_function *run, task_function *next);
void __wrap_task_save(struct task *task, task_function *next);

void *__wrap_system_record_value(const struct system_record *)
{
    return fixture.state;
}

uint64_t __wrap_system_record_save(struct system_record *)
{
    return 0;
}

const struct nk_target *__wrap_backup_target(const struct admin *)
{
    return &fixture.target;
}

void __wrap_task_run_on_worker(struct task *task, task_function *run, task_function *next)
{
    task->err = NK_OK;
    nk_text_init(&task->reason, task->reason_memory, sizeof task->reason_memory);
    run(task);
    next(task);
}

void __wrap_task_save(struct task *task, task_function *next)
{
    fixture.state->serial++;
    next(task);
}

static void open_fixture(void)
{
    fake_env_open(&fixture.fake);
    nk_config_defaults(&fixture.config);
    fixture.config.node_id = "n0";
    fixture.config.backup.target = "target";
    fixture.admin = (struct admin){.env = &fixture.fake.env,
                                   .cluster_version = nk_version_current(),
                                   .config = &fixture.config,
                                   .identity.cluster_id = {0x1a, 0x2b, 0x3c, 0x4d},
                                   .ownership = ownership_new()};
    Norikv__Internal__V1__AdminState state = NORIKV__INTERNAL__V1__ADMIN_STATE__INIT;
    state.ownership =
        &(Norikv__Internal__V1__BackupOwnership)NORIKV__INTERNAL__V1__BACKUP_OWNERSHIP__INIT;
    fixture.state = message_copy(&state.base);
    fixture.fs = sim_fs_new(1);
    fixture.directory.fs = sim_fs_handle(fixture.fs);
    fixture.directory.path = fixture.directory.display_name = "target";
    fixture.directory.create_if_missing = true;
    fixture.target = archive_directory_target(&fixture.directory);
    fixture.ops = *fixture.target.ops;
    fixture.target.ops = &fixture.ops;
    fixture.archive = ownership_current_archive(&fixture.admin);
    nk_text_init(&fixture.task.reason, fixture.task.reason_memory, ADMIN_TEXT_SIZE);
}

static void close_fixture(void)
{
    message_free(fixture.job.record);
    message_free(fixture.state);
    ownership_free(&fixture.admin.ownership);
    sim_fs_free(&fixture.fs);
    fake_env_close(&fixture.fake);
}

/* Returns the ID of a backup in the first directory. It is valid until the next call. */
static char *id_of(uint64_t operation)
{
    static char id[ARCHIVE_NAME_SIZE];
    archive_backup_id(&fixture.archive, UINT64_C(1'800'000'000'000) + operation * 61'000, operation,
                      id);
    return id;
}

/* Returns the object that `operation` writes. */
static struct archive_object object_of(uint64_t operation)
{
    struct archive_object object = archive_object_for(&fixture.archive, nk_bytes_of_string("data"));
    object.operation = operation;
    return object;
}

static bool has_object(uint64_t operation)
{
    struct archive_object object = object_of(operation);
    struct nk_buf data = {0};
    enum nk_err err =
        archive_object_get(&fixture.archive, &object, 100, &data, &fixture.task.reason);
    nk_buf_deinit(&data);
    return err == NK_OK;
}

/* Writes the manifest of a backup that consists of the object that `written_by` has written. */
static void put_manifest(uint64_t operation, uint64_t written_by)
{
    struct archive_object object = object_of(written_by);
    Norikv__Internal__V1__ArchivedObject part = NORIKV__INTERNAL__V1__ARCHIVED_OBJECT__INIT;
    part.hash = (ProtobufCBinaryData){sizeof object.hash, object.hash};
    part.operation = written_by;
    Norikv__Internal__V1__ArchivedFile file = NORIKV__INTERNAL__V1__ARCHIVED_FILE__INIT;
    file.size = 1;
    file.objects = (Norikv__Internal__V1__ArchivedObject *[]){&part};
    file.n_objects = 1;
    Norikv__Internal__V1__ArchivedShard shard = NORIKV__INTERNAL__V1__ARCHIVED_SHARD__INIT;
    shard.summary = &(Norikv__V1__BackupShard)NORIKV__V1__BACKUP_SHARD__INIT;
    shard.files = (Norikv__Internal__V1__ArchivedFile *[]){&file};
    shard.n_files = 1;
    Norikv__Internal__V1__Manifest manifest = NORIKV__INTERNAL__V1__MANIFEST__INIT;
    manifest.summary = &(Norikv__V1__Backup)NORIKV__V1__BACKUP__INIT;
    manifest.summary->id = id_of(operation);
    manifest.summary->total_shards = 1;
    manifest.summary->whole = true;
    manifest.shards = (Norikv__Internal__V1__ArchivedShard *[]){&shard};
    manifest.n_shards = 1;
    manifest.origin = (ProtobufCBinaryData){16, fixture.admin.identity.cluster_id};
    struct nk_buf bytes = {0};
    archive_manifest_encode(&manifest, NULL, &bytes);
    cr_assert_eq(archive_manifest_put(&fixture.archive, id_of(operation), nk_buf_bytes(&bytes),
                                      &fixture.task.reason),
                 NK_OK);
    nk_buf_deinit(&bytes);
}

static void put_backup(uint64_t operation, uint64_t written_by)
{
    struct archive_object object = object_of(written_by);
    if (written_by == operation) {
        cr_assert_eq(archive_object_put(&fixture.archive, &object, nk_bytes_of_string("data"),
                                        &fixture.task.reason),
                     NK_OK);
    }
    put_manifest(operation, written_by);
}

static void hide_manifest(uint64_t operation)
{
    cr_assert_eq(archive_manifest_remove(&fixture.archive, id_of(operation), &fixture.task.reason),
                 NK_OK);
}

/* Starts a job that concerns the backup of `operation`. */
static struct task *start_job(uint64_t operation)
{
    Norikv__Internal__V1__JobRecord record = NORIKV__INTERNAL__V1__JOB_RECORD__INIT;
    record.operation = &(Norikv__V1__Operation)NORIKV__V1__OPERATION__INIT;
    record.operation->id = operation;
    record.operation->backup_id = id_of(operation);
    record.recovery = 1;
    message_free(fixture.job.record);
    fixture.job = (struct job){.admin = &fixture.admin, .record = message_copy(&record.base)};
    fixture.job.operation = fixture.job.record->operation;
    fixture.task.job = &fixture.job;
    ownership_refresh(fixture.admin.ownership, &fixture.admin);
    return &fixture.task;
}

static void back_up(uint64_t operation, uint64_t written_by)
{
    struct task *task = start_job(operation);
    ownership_claim(task, true, task_finish);
    cr_assert_not(fixture.job.halting, "%s", task->reason.data);
    put_backup(operation, written_by);
    ownership_confirm_publication(&fixture.admin, id_of(operation));
    struct gc gc = {.sweep = true, .survey = true};
    gc_start(task, &gc, task_finish);
    gc_deinit(&gc);
}

/* Runs the first and the last step of a deletion. The other steps query the shards. Returns whether
 * the operation has succeeded. */
static bool delete_backup(uint64_t operation)
{
    struct task *task = start_job(operation);
    fixture.job.state = nk_alloc_zero(1, delete_job_type.state_size);
    delete_job_type.steps[0].begin(task);
    if (!fixture.job.halting && !fixture.job.skip_remaining_steps) {
        delete_job_type.steps[3].begin(task);
    }
    delete_job_type.release(&fixture.job);
    nk_free(fixture.job.state);
    return !fixture.job.halting;
}

Test(admin_deletion, an_old_backup_keeps_its_objects_while_its_manifest_is_missing,
     .init = open_fixture, .fini = close_fixture)
{
    Norikv__Internal__V1__BackupOwnership *record = fixture.state->ownership;
    for (uint64_t operation = 1; operation <= NAMED_COUNT; operation++) {
        put_backup(operation, nk_min_u64(operation, 3));
        message_append(&record->backups, &record->n_backups, nk_strdup(id_of(operation)));
    }
    back_up(NAMED_COUNT + 1, 3);
    hide_manifest(1);
    back_up(NAMED_COUNT + 2, 3);
    cr_expect(has_object(1));
    cr_expect_eq(ownership_missing_count(&fixture.admin), 1);
    cr_expect_not(delete_backup(2));
    cr_expect_not_null(strstr(fixture.job.operation->message, id_of(1)));

    cr_expect(delete_backup(1));
    cr_expect(delete_backup(2), "%s", fixture.job.operation->message);
    cr_expect_not(has_object(1) || has_object(2));
    back_up(NAMED_COUNT + 3, 3);
    cr_expect_eq(ownership_missing_count(&fixture.admin), 0);
}

Test(admin_deletion, backups_that_an_earlier_release_has_not_recorded_keep_their_objects,
     .init = open_fixture, .fini = close_fixture)
{
    put_backup(1, 1);
    put_backup(2, 2);
    fixture.state->ownership->unnamed_through = 2;
    hide_manifest(1);
    back_up(3, 3);
    back_up(4, 4);
    cr_expect(has_object(1));

    hide_manifest(2);
    back_up(5, 5);
    cr_expect_eq(ownership_missing_count(&fixture.admin), 1);
    cr_expect(delete_backup(2));
    cr_expect(delete_backup(3));
    cr_expect(has_object(1));
    cr_expect_not(has_object(3));
}

Test(admin_deletion, a_backup_that_does_not_fit_in_the_record_keeps_its_objects,
     .init = open_fixture, .fini = close_fixture)
{
    put_backup(1, 1);
    Norikv__Internal__V1__BackupOwnership *record = fixture.state->ownership;
    record->unnamed_through = BACKUP_SET_MAX + 1;
    record->older = backup_set_new(&fixture.archive);
    for (uint64_t operation = 1; operation <= record->unnamed_through; operation++) {
        backup_set_add(record->older, id_of(operation));
    }
    cr_expect_eq(backup_set_count(record->older), BACKUP_SET_MAX);
    for (uint64_t operation = record->unnamed_through; operation > 1; operation--) {
        cr_assert(ownership_give_up(&fixture.admin, id_of(operation)));
    }
    hide_manifest(1);
    back_up(BACKUP_SET_MAX + 2, BACKUP_SET_MAX + 2);
    cr_expect(has_object(1));

    put_manifest(1, 1);
    cr_expect(delete_backup(1));
    cr_expect_not_null(strstr(fixture.job.operation->warning, "more backups than it could record"));
}

static enum nk_err fail_removal(void *, const char *, struct nk_text *)
{
    return NK_IO;
}

Test(admin_deletion, a_backup_that_could_not_be_deleted_keeps_its_objects, .init = open_fixture,
     .fini = close_fixture)
{
    back_up(1, 1);
    fixture.ops.remove = fail_removal;
    cr_expect_not(delete_backup(1));
    fixture.ops = *archive_directory_target(&fixture.directory).ops;
    hide_manifest(1);
    back_up(2, 2);
    cr_expect(has_object(1));
    cr_expect_eq(ownership_missing_count(&fixture.admin), 1);
}

static enum nk_err hide_and_protect_manifest(void *, const char *, struct nk_text *)
{
    fixture.ops = *archive_directory_target(&fixture.directory).ops;
    hide_manifest(1);
    return NK_CONFLICT;
}

Test(admin_deletion, a_protected_backup_keeps_its_objects_if_it_disappears_before_the_sweep,
     .init = open_fixture, .fini = close_fixture)
{
    back_up(1, 1);
    fixture.ops.remove = hide_and_protect_manifest;
    cr_expect_not(delete_backup(1));
    cr_expect(has_object(1));
}

/* Makes the backups 1 and 2, which share an object, and the backup 3. */
static void back_up_three_times(void)
{
    back_up(1, 1);
    back_up(2, 1);
    back_up(3, 3);
}

/* Replaces the record as the recovery of a lost system shard does. */
static void lose_record(void)
{
    Norikv__Internal__V1__BackupOwnership record = NORIKV__INTERNAL__V1__BACKUP_OWNERSHIP__INIT;
    record.directory = (ProtobufCBinaryData){16, (uint8_t[16]){0xee}};
    message_free(fixture.state->ownership);
    fixture.state->ownership = message_copy(&record.base);
}

static void collect_garbage(void)
{
    struct gc gc = {.sweep = true};
    gc_start(start_job(1), &gc, task_finish);
    gc_deinit(&gc);
}

Test(admin_deletion, a_former_directory_is_not_swept, .init = open_fixture, .fini = close_fixture)
{
    back_up_three_times();
    hide_manifest(2);
    lose_record();
    collect_garbage();
    cr_expect(delete_backup(1));
    cr_expect(has_object(1));
    cr_expect_not_null(strstr(fixture.job.operation->warning, fixture.archive.cluster_id));
    bool exists = true;
    cr_assert_eq(archive_manifest_exists(&fixture.archive, id_of(1), &exists, &fixture.task.reason),
                 NK_OK);
    cr_expect_not(exists);
}

Test(admin_deletion, a_backup_of_a_former_directory_is_not_listed_as_good, .init = open_fixture,
     .fini = close_fixture)
{
    back_up_three_times();
    lose_record();
    collect_garbage();
    const struct ownership *ownership = fixture.admin.ownership;
    Norikv__V1__Backup backup = NORIKV__V1__BACKUP__INIT;
    backup.id = id_of(1);
    backup.state = NORIKV__V1__BACKUP__STATE__GOOD;
    backup.own = ownership_includes(ownership, fixture.archive.cluster_id, backup.id);
    verify_correct_state(&fixture.admin, ownership, &backup);
    cr_expect_eq(backup.state, NORIKV__V1__BACKUP__STATE__UNVERIFIED);
}
