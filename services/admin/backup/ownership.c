#include "services/admin/backup/ownership.h"

#include "common/base/alloc.h"
#include "common/base/codec.h"
#include "common/base/hash.h"
#include "common/service/schema.h"
#include "services/admin/backup/backup_set.h"
#include "services/admin/backup/locations.h"
#include "services/admin/backup/manager.h"
#include "services/admin/backup/retention.h"

/* The number of recent tokens that are recognized as this cluster's own. Past tokens must be
 * recognized because a delayed write from a former active admin process may still reach the
 * target. */
#define TOKENS_MAX        ((size_t)64)

/* The maximum number of backup IDs in each list of the ownership record, which bounds the size of
 * the admin state. Older backups have an operation number of at most `unnamed_through`, and the
 * confirmed ones are in the set `older`. */
#define NAMED_BACKUPS_MAX ((size_t)1024)

#define SUSPENDED_TEXT                                                                             \
    "deletion is suspended because a copy of this cluster has used the same backup directory, or " \
    "because of a recovery or salvage; follow \"Resume deletion\" in the manual"

typedef Norikv__Internal__V1__BackupOwnership ownership_message;

enum finding {
    FINDING_SOLE_WRITER,

    /* Another cluster has stopped using the directory and has written a notice file to it. */
    FINDING_NOTICE,

    /* Another cluster has claimed the directory or published a backup in it. */
    FINDING_DISPLACED,
};

struct ownership {
    struct archive archive;
    ownership_message *record;
    bool deletion_suspended;

    /* False if backup.target is not set. Each node then has its own backup directory, which is not
     * shared with any clone and may contain arbitrarily old tokens. */
    bool uses_tokens;

    /* Whether the objects of unpublished backups may be deleted. This is false as long as a clone
     * of this cluster could still be running the last backup in the admin state. Once this process
     * has claimed the directory, a clone can no longer publish that backup. */
    bool may_sweep_unpublished;

    /* Set once this process has claimed the directory. The flag is not persisted, because a clone
     * created from a copy of the disks must not inherit it. */
    bool has_claimed_directory;

    /* Written by jobs. The buffers hold backup IDs, each followed by a NUL. */
    enum finding finding;
    uint64_t notice;
    uint64_t confirmed_token;
    struct nk_buf found;
    struct nk_buf removed;

    /* The set of the confirmed backups, which jobs keep up to date. */
    struct nk_map confirmed;

    /* Written by jobs. `missing` is the set of the confirmed backups that any inspection or catalog
     * since the last refresh has lacked. It is valid only if `inspected` is set. */
    struct nk_map missing;
    bool inspected;

    /* The set of the backups that this process cannot expect to find, because backup.target is not
     * set and another node has stored them. */
    struct nk_map elsewhere;

    /* The state of ownership_claim and ownership_record. */
    struct archive abandoned;
    bool publish;
    task_function *after_claim;
    task_function *after_record;
    enum nk_err saved_err;
    char saved_reason[ADMIN_TEXT_SIZE];
};

/* ---- Sets of backup IDs ---- */

/* A key includes the NUL, so that it can be used as a string. */
static struct nk_bytes key_of(const char *id)
{
    return nk_bytes_of(id, strlen(id) + 1);
}

static void set_add(struct nk_map *set, const char *id)
{
    (void)nk_map_put(set, key_of(id), set);
}

static bool set_contains(const struct nk_map *set, const char *id)
{
    return nk_map_get(set, key_of(id)) != NULL;
}

/* Returns the next ID in insertion order, or NULL. Initialize *position to 0. */
static const char *set_next(const struct nk_map *set, size_t *position)
{
    const struct nk_map_entry *entry = nk_map_next(set, position);
    return entry != NULL ? (const char *)entry->key : NULL;
}

static void set_clear(struct nk_map *set)
{
    nk_map_deinit(set);
    nk_map_init(set);
}

/* ---- The record ---- */

static size_t find_id(char *const *ids, size_t count, const char *id)
{
    size_t at = 0;
    while (at < count && strcmp(ids[at], id) != 0) {
        at++;
    }
    return at;
}

static void add_id(char ***ids, size_t *count, const char *id)
{
    if (find_id(*ids, *count, id) == *count) {
        message_append(ids, count, nk_strdup(id));
    }
}

static void remove_id(char **ids, size_t *count, const char *id)
{
    size_t at = find_id(ids, *count, id);
    if (at < *count) {
        nk_free(ids[at]);
        memmove(ids + at, ids + at + 1, (--*count - at) * sizeof *ids);
    }
}

static bool has_id(char *const *ids, size_t count, const char *id)
{
    return find_id(ids, count, id) < count;
}

/* `id` may point into record->backups. */
static void remove_backup(ownership_message *record, const char *id)
{
    (void)backup_set_remove(record->older, id);
    remove_id(record->unconfirmed_backups, &record->n_unconfirmed_backups, id);
    remove_id(record->missing_backups, &record->n_missing_backups, id);
    remove_id(record->backups, &record->n_backups, id);
}

static bool is_confirmed(const ownership_message *record, const char *id)
{
    return backup_set_contains(record->older, id) ||
           (has_id(record->backups, record->n_backups, id) &&
            !has_id(record->unconfirmed_backups, record->n_unconfirmed_backups, id));
}

/* Returns the highest operation number whose backup may exist although the record lacks it. Without
 * the set `older`, nothing shows which of the unnamed backups have been deleted. */
static uint64_t forgotten_through(const ownership_message *record)
{
    return record->older != NULL ? record->older->forgotten_through : record->unnamed_through;
}

/* Creates the set `older` if the cluster version allows it. Release 0.12.0 would delete backups
 * without removing them from the set. */
static void create_older_set(const struct admin *admin, ownership_message *record)
{
    if (record->older == NULL && nk_schema_has(admin->cluster_version, NK_SCHEMA_OLDER_BACKUPS)) {
        record->older = backup_set_new(&admin->ownership->archive);
        record->older->forgotten_through = record->unnamed_through;
    }
}

static void confirm_backup(const struct admin *admin, ownership_message *record, const char *id)
{
    if (archive_operation_of(id) > record->unnamed_through ||
        has_id(record->backups, record->n_backups, id)) {
        remove_id(record->unconfirmed_backups, &record->n_unconfirmed_backups, id);
        return;
    }
    create_older_set(admin, record);
    if (record->older != NULL) {
        backup_set_add(record->older, id);
    }
}

static void add_backup(const struct admin *admin, ownership_message *record, const char *id)
{
    add_id(&record->backups, &record->n_backups, id);
    add_id(&record->unconfirmed_backups, &record->n_unconfirmed_backups, id);
    if (record->n_backups > NAMED_BACKUPS_MAX) {
        char *oldest = nk_strdup(record->backups[0]);
        bool was_confirmed = is_confirmed(record, oldest);
        create_older_set(admin, record);
        record->unnamed_through = nk_max_u64(record->unnamed_through, archive_operation_of(oldest));
        remove_backup(record, oldest);
        if (was_confirmed) {
            confirm_backup(admin, record, oldest);
        }
        nk_free(oldest);
    }
}

static const ownership_message empty_record = NORIKV__INTERNAL__V1__BACKUP_OWNERSHIP__INIT;

/* Returns the ownership record in the admin state, creating it if necessary. */
static ownership_message *writable_record(struct admin *admin)
{
    Norikv__Internal__V1__AdminState *state = admin_state(admin);
    if (state->ownership == NULL) {
        state->ownership = message_copy(&empty_record.base);
    }
    return state->ownership;
}

struct archive ownership_current_archive(const struct admin *admin)
{
    const ownership_message *record = admin_state(admin)->ownership;
    struct archive archive;
    archive_init(&archive, backup_target(admin), admin->identity.cluster_id);
    if (record != NULL && record->directory.len == ARCHIVE_DIRECTORY_ID_BYTES) {
        archive_init(&archive, archive.target, record->directory.data);
    }
    return archive;
}

void ownership_refresh(struct ownership *ownership, const struct admin *admin)
{
    const Norikv__Internal__V1__AdminState *state = admin_state(admin);
    message_free(ownership->record);
    ownership->record =
        message_copy(state->ownership != NULL ? &state->ownership->base : &empty_record.base);
    ownership->archive = ownership_current_archive(admin);
    ownership->deletion_suspended = state->deletion_suspended;
    ownership->uses_tokens = admin->config->backup.target[0] != '\0';
    ownership->may_sweep_unpublished = ownership->has_claimed_directory || !ownership->uses_tokens;
    ownership->confirmed_token = ownership->record->confirmed_token;
    ownership->finding = FINDING_SOLE_WRITER;
    nk_buf_clear(&ownership->found);
    nk_buf_clear(&ownership->removed);
    ownership->inspected = false;
    set_clear(&ownership->confirmed);
    set_clear(&ownership->missing);
    set_clear(&ownership->elsewhere);
    const ownership_message *record = ownership->record;
    for (size_t i = 0; i < backup_set_count(record->older); i++) {
        char id[ARCHIVE_NAME_SIZE];
        set_add(&ownership->confirmed, backup_set_id(record->older, i, id));
    }
    for (size_t i = 0; i < record->n_backups; i++) {
        const char *id = record->backups[i];
        if (!has_id(record->unconfirmed_backups, record->n_unconfirmed_backups, id)) {
            set_add(&ownership->confirmed, id);
        }
        if (!ownership->uses_tokens && locations_find_foreign(admin, id) != NULL) {
            set_add(&ownership->elsewhere, id);
        }
    }
}

struct ownership *ownership_new(void)
{
    return nk_alloc_zero(1, sizeof(struct ownership));
}

void ownership_free(struct ownership **ownership)
{
    if (*ownership != NULL) {
        message_free((*ownership)->record);
        nk_buf_deinit(&(*ownership)->found);
        nk_buf_deinit(&(*ownership)->removed);
        nk_map_deinit(&(*ownership)->confirmed);
        nk_map_deinit(&(*ownership)->missing);
        nk_map_deinit(&(*ownership)->elsewhere);
        nk_free(*ownership);
        *ownership = NULL;
    }
}

bool ownership_resume_deletion(struct admin *admin)
{
    if (!admin_state(admin)->deletion_suspended) {
        return false;
    }
    admin_state(admin)->deletion_suspended = false;
    (void)system_record_save(admin->state);
    return true;
}

void ownership_confirm_publication(struct admin *admin, const char *id)
{
    confirm_backup(admin, writable_record(admin), id);
    message_set_text(&writable_record(admin)->target, admin->config->backup.target);
    ownership_refresh(admin->ownership, admin);
}

bool ownership_give_up(struct admin *admin, const char *id)
{
    ownership_message *record = writable_record(admin);
    if (!is_confirmed(record, id)) {
        return false;
    }
    if (!backup_set_remove(record->older, id)) {
        add_id(&record->unconfirmed_backups, &record->n_unconfirmed_backups, id);
    }
    remove_id(record->missing_backups, &record->n_missing_backups, id);
    return true;
}

size_t ownership_missing_count(const struct admin *admin)
{
    const Norikv__Internal__V1__AdminState *state = admin_state(admin);
    return state != NULL && state->ownership != NULL ? state->ownership->n_missing_backups : 0;
}

static void add_missing_advice(const char *id, size_t count, struct nk_text *out)
{
    nk_text_printf(out, "backups are missing from the target: %s", id);
    if (count > 1) {
        nk_text_printf(out, " and %zu more", count - 1);
    }
    nk_text_add(out, "; mount the volume or move the backups to the target, or delete each backup "
                     "that is lost; see \"Unreachable backups\" in the manual");
}

void ownership_describe_missing(const struct admin *admin, struct nk_text *out)
{
    add_missing_advice(admin_state(admin)->ownership->missing_backups[0],
                       ownership_missing_count(admin), out);
}

void ownership_set_lifecycle_rule(struct admin *admin, bool found)
{
    writable_record(admin)->lifecycle_rule = found;
}

bool ownership_has_lifecycle_rule(const struct admin *admin)
{
    const Norikv__Internal__V1__AdminState *state = admin_state(admin);
    return state != NULL && state->ownership != NULL && state->ownership->lifecycle_rule;
}

const struct archive *ownership_archive(const struct ownership *ownership)
{
    return &ownership->archive;
}

bool ownership_includes(const struct ownership *ownership, const char *directory, const char *id)
{
    const ownership_message *record = ownership->record;
    return strcmp(directory, ownership->archive.cluster_id) == 0 &&
           (archive_operation_of(id) <= record->unnamed_through ||
            find_id(record->backups, record->n_backups, id) < record->n_backups);
}

bool ownership_is_confirmed(const struct ownership *ownership, const char *id)
{
    return set_contains(&ownership->confirmed, id);
}

void ownership_confirm(struct ownership *ownership, const char *id)
{
    set_add(&ownership->confirmed, id);
    nk_buf_append(&ownership->found, key_of(id));
}

bool ownership_has_forgotten(const struct ownership *ownership, const char *id)
{
    return archive_operation_of(id) <= forgotten_through(ownership->record);
}

void ownership_retain_before_recoveries(struct ownership *ownership,
                                        Norikv__V1__Backup *const *backups, size_t count)
{
    ownership_message *record = ownership->record;
    bool *retained = nk_alloc_zero(count + 1, sizeof *retained);
    record->retained_through_recovery = retention_select_before_recoveries(
        backups, count, record->retained_through_recovery, retained);
    for (size_t i = 0; i < count; i++) {
        if (retained[i]) {
            add_id(&record->retained_backups, &record->n_retained_backups, backups[i]->id);
        }
    }
    nk_free(retained);
}

bool ownership_retains(const struct ownership *ownership, const char *id)
{
    const ownership_message *record = ownership->record;
    return find_id(record->retained_backups, record->n_retained_backups, id) <
           record->n_retained_backups;
}

uint64_t ownership_sweep_limit(const struct ownership *ownership, uint64_t published_through)
{
    uint64_t written_through = ownership->record->written_through;
    return ownership->may_sweep_unpublished ? written_through
                                            : nk_min_u64(written_through, published_through);
}

/* ---- The target ---- */

static bool is_expected(const struct ownership *ownership, const char *id)
{
    return ownership_is_confirmed(ownership, id) && !set_contains(&ownership->elsewhere, id);
}

static void collect_ids(const struct archive_catalog *catalog, struct nk_map *out_ids)
{
    nk_map_init(out_ids);
    for (size_t i = 0; i < catalog->count; i++) {
        set_add(out_ids, catalog->backups[i]->id);
    }
}

/* A backup references only objects of operations up to its own. */
static void protect_objects(struct archive_catalog *catalog, uint64_t operation)
{
    catalog->unknown_through = nk_max_u64(catalog->unknown_through, operation);
}

enum nk_err ownership_read_catalog(struct ownership *ownership, struct archive_catalog *out_catalog,
                                   struct nk_text *reason)
{
    const ownership_message *record = ownership->record;
    enum nk_err err = archive_catalog_read_with(&ownership->archive, record->backups,
                                                record->n_backups, out_catalog, reason);
    protect_objects(out_catalog, forgotten_through(record));
    struct nk_map present;
    collect_ids(out_catalog, &present);
    size_t position = 0;
    for (const char *id; err == NK_OK && (id = set_next(&ownership->confirmed, &position));) {
        if (set_contains(&present, id)) {
            continue;
        }
        protect_objects(out_catalog, archive_operation_of(id));
        if (is_expected(ownership, id)) {
            set_add(&ownership->missing, id);
        }
    }
    nk_map_deinit(&present);
    return err;
}

static bool is_own_token(const ownership_message *record, uint64_t token)
{
    bool found = token != 0 && token == record->confirmed_token;
    for (size_t i = 0; i < record->n_tokens && !found; i++) {
        found = record->tokens[i] == token;
    }
    return found;
}

/* Sets `finding` to FINDING_DISPLACED if the file holds a token that this cluster did not
 * generate. */
static enum nk_err check_token(struct ownership *ownership, enum archive_token_file file,
                               struct nk_text *reason)
{
    uint64_t token;
    enum nk_err err = archive_token_get(&ownership->archive, file, &token, reason);
    if (err == NK_OK && !is_own_token(ownership->record, token)) {
        ownership->finding = FINDING_DISPLACED;
    } else if (err == NK_OK && file == ARCHIVE_TOKEN_WRITER) {
        ownership->confirmed_token = token;
    }
    return err == NK_NOT_FOUND ? NK_OK : err;
}

/* Finds the expected backups that are not in the set `listed`. The named backups are also looked
 * up, because a listing may lack recent manifests. */
static enum nk_err find_missing_backups(struct ownership *ownership, const struct nk_map *listed,
                                        struct nk_text *reason)
{
    enum nk_err err = NK_OK;
    size_t position = 0;
    for (const char *id; err == NK_OK && (id = set_next(&ownership->confirmed, &position));) {
        bool exists = !is_expected(ownership, id) || set_contains(listed, id);
        if (!exists && archive_operation_of(id) > ownership->record->unnamed_through) {
            err = archive_manifest_exists(&ownership->archive, id, &exists, reason);
        }
        if (err == NK_OK && !exists) {
            set_add(&ownership->missing, id);
        }
    }
    ownership->inspected |= err == NK_OK;
    return err;
}

/* Checks for backups that another cluster has published. A listing may still show a backup that
 * this cluster has deleted, so each unknown manifest is confirmed by looking it up by name. */
static enum nk_err check_manifests(struct ownership *ownership, struct nk_text *reason)
{
    const struct archive *archive = &ownership->archive;
    struct nk_buf ids = {0};
    enum nk_err err = archive_list_backups(archive, &ids, reason);
    struct nk_map listed;
    nk_map_init(&listed);
    for (size_t at = 0; at < ids.size && err == NK_OK;) {
        const char *id = (const char *)ids.data + at;
        set_add(&listed, id);
        bool exists = false;
        if (ownership->finding != FINDING_DISPLACED &&
            !ownership_includes(ownership, archive->cluster_id, id)) {
            err = archive_manifest_exists(archive, id, &exists, reason);
        }
        if (exists) {
            ownership->finding = FINDING_DISPLACED;
        }
        at += strlen(id) + 1;
    }
    err = err == NK_OK ? find_missing_backups(ownership, &listed, reason) : err;
    nk_map_deinit(&listed);
    nk_buf_deinit(&ids);
    return err;
}

enum nk_err ownership_inspect(struct ownership *ownership, struct nk_text *reason)
{
    const struct archive *archive = &ownership->archive;
    enum nk_err err =
        ownership->uses_tokens ? check_token(ownership, ARCHIVE_TOKEN_WRITER, reason) : NK_OK;
    err = err == NK_OK ? check_manifests(ownership, reason) : err;
    if (err != NK_OK || ownership->finding != FINDING_SOLE_WRITER) {
        return err;
    }
    err = archive_token_get(archive, ARCHIVE_TOKEN_NOTICE, &ownership->notice, reason);
    if (err == NK_OK && ownership->notice != ownership->record->notice_seen) {
        ownership->finding = FINDING_NOTICE;
    }
    return err == NK_NOT_FOUND ? NK_OK : err;
}

enum nk_err ownership_check_deletion(struct ownership *ownership, struct nk_text *reason)
{
    enum nk_err err = ownership_inspect(ownership, reason);
    if (err == NK_OK &&
        (ownership->deletion_suspended || ownership->finding != FINDING_SOLE_WRITER)) {
        nk_text_add(reason, SUSPENDED_TEXT);
        return NK_CONFLICT;
    }
    if (err == NK_OK && ownership->missing.count > 0) {
        nk_text_add(reason, "nothing is deleted because ");
        add_missing_advice(set_next(&ownership->missing, &(size_t){0}), ownership->missing.count,
                           reason);
        return NK_CONFLICT;
    }
    return err;
}

enum nk_err ownership_remove_backup(struct ownership *ownership, const char *id,
                                    struct nk_text *reason)
{
    if (!ownership_includes(ownership, ownership->archive.cluster_id, id)) {
        return NK_OK;
    }
    enum nk_err err = archive_manifest_remove(&ownership->archive, id, reason);
    if (err == NK_OK) {
        nk_buf_append(&ownership->removed, key_of(id));
        (void)nk_map_remove(&ownership->confirmed, key_of(id));
    }
    return err;
}

/* ---- Recording a finding ---- */

/* Returns a token that differs from the tokens generated by any clone of this cluster. The current
 * time is mixed in to distinguish two processes that were resumed from the same memory snapshot. */
static uint64_t generate_token(const struct admin *admin, uint64_t salt)
{
    uint8_t input[24];
    nk_put_u64(input, admin_state(admin)->serial);
    nk_put_u64(input + 8, admin_now_us(admin));
    nk_put_u64(input + 16, salt);
    return nk_xxh64(nk_bytes_of(input, sizeof input), admin->env->random_seed) | 1;
}

static void move_to_new_directory(struct admin *admin)
{
    Norikv__Internal__V1__AdminState *state = admin_state(admin);
    uint8_t directory[ARCHIVE_DIRECTORY_ID_BYTES];
    nk_put_u64(directory, generate_token(admin, 1));
    nk_put_u64(directory + 8, generate_token(admin, 2));
    ownership_message record = NORIKV__INTERNAL__V1__BACKUP_OWNERSHIP__INIT;
    record.directory = (ProtobufCBinaryData){sizeof directory, directory};
    message_free(state->ownership);
    state->ownership = message_copy(&record.base);
    state->good_backup_ms = 0;
    state->good_backup_bytes = 0;
    state->corrupt_backups = 0;
}

static void finish_recording(struct task *task)
{
    struct ownership *ownership = task->job->admin->ownership;
    ownership_refresh(ownership, task->job->admin);
    task->err = ownership->saved_err;
    nk_text_init(&task->reason, task->reason.data, task->reason.capacity);
    nk_text_add(&task->reason, ownership->saved_reason);
    ownership->after_record(task);
}

static void notice_written(struct task *task)
{
    if (task->err != NK_OK) {
        nk_log_warn(&task->job->admin->env->log, "admin.ownership",
                    "failed to notify the other writer", NK_LOG_TEXT("error", task->reason.data));
    }
    finish_recording(task);
}

static void write_notice_run(struct task *task)
{
    const struct ownership *ownership = task->job->admin->ownership;
    task->err = archive_token_put(&ownership->abandoned, ARCHIVE_TOKEN_NOTICE, ownership->notice,
                                  &task->reason);
}

/* Reports that another cluster is writing to the directory. This function runs only after the admin
 * state has been saved, which prevents a false report from a former active admin process. Such a
 * process does not recognize its successor's tokens, but it can no longer save the admin state. */
static void report_second_writer(struct task *task)
{
    struct admin *admin = task->job->admin;
    struct ownership *ownership = task->job->admin->ownership;
    struct archive current = ownership_current_archive(admin);
    nk_log_warn(&admin->env->log, "admin.ownership",
                "second writer detected at the backup target; deletion is suspended",
                NK_LOG_TEXT("directory", ownership->archive.cluster_id),
                NK_LOG_TEXT("directory_for_new_backups", current.cluster_id));
    if (strcmp(current.cluster_id, ownership->archive.cluster_id) == 0) {
        finish_recording(task);
        return;
    }
    ownership->abandoned = ownership->archive;
    ownership->notice = generate_token(admin, 3);
    task_run_on_worker(task, write_notice_run, notice_written);
}

static void record_missing_backups(struct admin *admin)
{
    const struct ownership *ownership = admin->ownership;
    ownership_message *record = writable_record(admin);
    size_t previous_count = record->n_missing_backups;
    while (record->n_missing_backups > 0) {
        nk_free(record->missing_backups[--record->n_missing_backups]);
    }
    size_t position = 0;
    for (const char *id; record->n_missing_backups < NAMED_BACKUPS_MAX &&
                         (id = set_next(&ownership->missing, &position)) != NULL;) {
        if (is_confirmed(record, id)) {
            message_append(&record->missing_backups, &record->n_missing_backups, nk_strdup(id));
        }
    }
    if (record->n_missing_backups > previous_count) {
        nk_log_warn(&admin->env->log, "admin.ownership",
                    "backups are missing from the target; deletion is stopped",
                    NK_LOG_NUMBER("count", record->n_missing_backups),
                    NK_LOG_TEXT("oldest", record->missing_backups[0]));
    }
}

void ownership_record(struct task *task, task_function *next)
{
    struct admin *admin = task->job->admin;
    struct ownership *ownership = task->job->admin->ownership;
    ownership->after_record = next;
    ownership->saved_err = task->err;
    memcpy(ownership->saved_reason, task->reason_memory, sizeof ownership->saved_reason);
    ownership_message *record = writable_record(admin);
    record->confirmed_token = ownership->confirmed_token;
    record->retained_through_recovery = ownership->record->retained_through_recovery;
    for (size_t i = 0; i < ownership->record->n_retained_backups; i++) {
        add_id(&record->retained_backups, &record->n_retained_backups,
               ownership->record->retained_backups[i]);
    }
    for (size_t at = 0; at < ownership->found.size;) {
        const char *id = (const char *)ownership->found.data + at;
        confirm_backup(admin, record, id);
        at += strlen(id) + 1;
    }
    for (size_t at = 0; at < ownership->removed.size;) {
        const char *id = (const char *)ownership->removed.data + at;
        remove_backup(record, id);
        remove_id(record->retained_backups, &record->n_retained_backups, id);
        locations_remove(admin, id);
        at += strlen(id) + 1;
    }
    if (ownership->inspected) {
        record_missing_backups(admin);
    }
    if (ownership->finding == FINDING_SOLE_WRITER) {
        finish_recording(task);
        return;
    }
    admin_state(admin)->deletion_suspended = true;
    if (ownership->finding == FINDING_DISPLACED) {
        move_to_new_directory(admin);
    } else {
        record->notice_seen = ownership->notice;
    }
    task_save(task, report_second_writer);
}

/* ---- Claiming the directory ---- */

/* Writes this cluster's token to each of the two token files, and checks the other file after each
 * write. If several clusters start with the same tokens, at most one of them passes both checks,
 * even though the target has no conditional put. This is the splitter from Lamport, "A Fast Mutual
 * Exclusion Algorithm" (1987). */
static void claim_run(struct task *task)
{
    static const struct {
        enum archive_token_file written;
        enum archive_token_file checked;
    } rounds[] = {
        {ARCHIVE_TOKEN_CANDIDATE, ARCHIVE_TOKEN_WRITER},
        {ARCHIVE_TOKEN_WRITER, ARCHIVE_TOKEN_CANDIDATE},
    };
    struct ownership *ownership = task->job->admin->ownership;
    const ownership_message *record = ownership->record;
    enum nk_err err = NK_OK;
    bool should_claim = ownership->uses_tokens && record->n_tokens > 0;
    for (size_t i = 0; i < NK_COUNT_OF(rounds) && should_claim && err == NK_OK &&
                       ownership->finding != FINDING_DISPLACED;
         i++) {
        uint64_t token = record->tokens[record->n_tokens - 1];
        err = archive_token_put(&ownership->archive, rounds[i].written, token, &task->reason);
        if (err == NK_OK && rounds[i].written == ARCHIVE_TOKEN_WRITER) {
            ownership->confirmed_token = token;
        }
        err = err == NK_OK ? check_token(ownership, rounds[i].checked, &task->reason) : err;
    }
    task->err = err;
}

static void claim_recorded(struct task *task)
{
    if (task_succeeded(task)) {
        task->job->admin->ownership->after_claim(task);
    }
}

static void finish_claim(struct task *task)
{
    struct admin *admin = task->job->admin;
    if (task->err == NK_OK && admin->ownership->finding != FINDING_DISPLACED) {
        admin->ownership->has_claimed_directory = true;
    }
    ownership_record(task, claim_recorded);
}

static void token_saved(struct task *task)
{
    struct ownership *ownership = task->job->admin->ownership;

    /* Preserve the inspection result across the refresh, so that a notice from another cluster is
     * recorded when the claim finishes. */
    enum finding finding = ownership->finding;
    ownership_refresh(ownership, task->job->admin);
    ownership->finding = finding;
    task_run_on_worker(task, claim_run, finish_claim);
}

/* Saves a new token in the admin state before it is written to the target, so that the next active
 * admin process recognizes the token. */
static void save_new_token(struct task *task)
{
    struct job *job = task->job;
    const struct ownership *ownership = job->admin->ownership;
    if (task->err != NK_OK || ownership->finding == FINDING_DISPLACED) {
        finish_claim(task);
        return;
    }
    record_missing_backups(job->admin);
    ownership_message *record = writable_record(job->admin);
    record->confirmed_token = ownership->confirmed_token;
    if (record->n_tokens >= TOKENS_MAX) {
        memmove(record->tokens, record->tokens + 1, --record->n_tokens * sizeof *record->tokens);
    }
    record->tokens = nk_realloc(record->tokens, (record->n_tokens + 1) * sizeof *record->tokens);
    record->tokens[record->n_tokens++] = generate_token(job->admin, 0);
    record->written_through = job->operation->id;
    if (ownership->publish) {
        add_backup(job->admin, record, job->operation->backup_id);
    }
    task_save(task, token_saved);
}

/* Returns NK_CONFLICT if the target that received the last backup has lost the cluster's whole
 * directory. It is then probably an empty mount point, and a backup would fill the wrong disk. */
static enum nk_err reject_emptied_target(const struct admin *admin, struct nk_text *reason)
{
    const struct ownership *ownership = admin->ownership;
    const ownership_message *record = ownership->record;
    if (ownership->missing.count == 0 || !ownership->uses_tokens ||
        strcmp(record->target, admin->config->backup.target) != 0) {
        return NK_OK;
    }
    size_t position = 0;
    for (const char *id; (id = set_next(&ownership->confirmed, &position)) != NULL;) {
        if (is_expected(ownership, id) && !set_contains(&ownership->missing, id)) {
            return NK_OK;
        }
    }
    uint64_t token;
    enum nk_err err = archive_token_get(&ownership->archive, ARCHIVE_TOKEN_WRITER, &token, reason);
    if (err != NK_NOT_FOUND) {
        return err;
    }
    nk_text_add(reason, "the target has lost all backups of this cluster, so it is not used: ");
    add_missing_advice(set_next(&ownership->missing, &(size_t){0}), ownership->missing.count,
                       reason);
    return NK_CONFLICT;
}

static void inspect_run(struct task *task)
{
    const struct admin *admin = task->job->admin;
    task->err = ownership_inspect(admin->ownership, &task->reason);
    if (task->err == NK_OK && admin->ownership->finding != FINDING_DISPLACED) {
        task->err = reject_emptied_target(admin, &task->reason);
    }
}

/* The directory is inspected before any token is written. This prevents a cluster that lost the
 * directory long ago from overwriting the current owner's token, and avoids generating tokens while
 * the target is unreadable. */
void ownership_claim(struct task *task, bool publish, task_function *next)
{
    struct ownership *ownership = task->job->admin->ownership;
    ownership_refresh(ownership, task->job->admin);
    ownership->publish = publish;
    ownership->after_claim = next;
    task_run_on_worker(task, inspect_run, save_new_token);
}
