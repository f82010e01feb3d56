/* Most methods operate on the admin state. Such a method runs once the cached state is known to be
 * current, and its response is sent once the state has been saved. If another admin process has
 * changed the state in the meantime, the method runs again. Methods that read the backup target run
 * on a worker thread instead.
 *
 * A gateway resends a request until it receives a response. Duplicates are recognized by their
 * token. */

#include "services/admin/api.h"

#include <stdlib.h>

#include "common/base/alloc.h"
#include "common/base/attempts.h"
#include "common/bus/bus.h"
#include "common/base/hash.h"
#include "common/registry/users.h"
#include "common/service/version.h"
#include "services/admin/backup/locations.h"
#include "services/admin/jobs/queue.h"
#include "services/admin/backup/ownership.h"
#include "services/admin/backup/schedules.h"
#include "services/admin/backup/verify.h"
#include "services/admin/placement/loop.h"
#include "services/admin/recovery/round.h"
#include "services/admin/state/issuers.h"
#include "services/admin/state/keyspaces.h"
#include "services/admin/state/users.h"
#include "services/admin/backup/manager.h"

#define REQUESTS_MAX        ((size_t)256)

/* A request is dropped if its gateway has not resent it for this long. */
#define REQUEST_EXPIRY_US   (10 * NK_US_PER_SEC)

#define STATE_WAIT_US       (10 * NK_US_PER_SEC)

/* The total size of the RestoreShards requests of all unfinished operations. */
#define SELECTION_BYTES_MAX ((size_t)(256 * NK_KIB))

typedef Norikv__Internal__V1__JobRecord job_record;

struct api {
    struct nk_list requests;
    struct nk_attempts attempts;
};

struct request {
    struct nk_list link;
    struct admin *admin;
    nk_peer peer;

    /* The request ID that the sender chose for its most recent attempt. */
    uint64_t id;
    uint64_t token;
    uint64_t user;
    uint64_t last_received_us;

    /* The latest attempt, which must be admitted if `needs_nonce` is set. If it is not admitted,
     * `new_nonce` is the response. */
    bool needs_nonce;
    struct nk_attempt attempt;
    uint64_t new_nonce;
    const struct method *method;
    ProtobufCMessage *message;
    enum { NEW, CHECKING, SAVING, READING, COMPLETE } state;
    uint64_t ticket;
    uint64_t epoch;
    struct nk_job worker_job;
    struct recovery_round *recovery;

    /* A restore or a deletion first reads the cluster's recovery counter with this call. */
    struct nk_call counter_call;
    enum { COUNTER_UNKNOWN, COUNTER_REQUESTED, COUNTER_KNOWN } counter_state;
    uint64_t recovery_counter;

    enum nk_err err;
    struct nk_text text;
    struct nk_buf response;
    char text_memory[ADMIN_TEXT_SIZE];
};

struct method {
    const char *name;
    const ProtobufCMessageDescriptor *type;
    enum nk_err (*run)(struct request *request);
    bool reads_target;
};

static enum nk_err reject_request(struct request *request, enum nk_err err, const char *text)
{
    nk_text_add(&request->text, text);
    return err;
}

static enum nk_err respond(struct request *request, const ProtobufCMessage *response)
{
    nk_pack(response, &request->response);
    return NK_OK;
}

static enum nk_err validate_backup_id(struct request *request, const char *id)
{
    return archive_backup_id_valid(id)
               ? NK_OK
               : reject_request(
                     request, NK_INVALID,
                     "invalid backup ID; expected an ID such as 20261226-023000-1a2b3c4d-7");
}

static enum nk_err validate_shard_id(struct request *request, uint32_t shard)
{
    uint32_t total_shards = request->admin->identity.total_shards;
    if (shard < total_shards) {
        return NK_OK;
    }
    nk_text_printf(&request->text, "no such shard; the highest shard ID is %u", total_shards - 1);
    return NK_INVALID;
}

/* ---- Operations ---- */

static bool is_same_restore(const job_record *left, const job_record *right)
{
    if (left->restore != NULL && right->restore != NULL) {
        return message_equal(&left->restore->base, &right->restore->base);
    }
    return left->restore_shards != NULL && right->restore_shards != NULL &&
           message_equal(&left->restore_shards->base, &right->restore_shards->base);
}

/* Returns whether the admin state has space for the shard list of a new restore. The state is
 * stored as a single value, and only finished operations can be pruned from it. */
static bool shard_list_fits(const Norikv__Internal__V1__AdminState *state,
                            const Norikv__Internal__V1__RestoreShardsRequest *selection)
{
    size_t bytes = protobuf_c_message_get_packed_size(&selection->base);
    for (size_t i = 0; i < state->n_jobs; i++) {
        const job_record *entry = state->jobs[i];
        if (entry->restore_shards != NULL && !operation_is_finished(entry->operation)) {
            bytes += protobuf_c_message_get_packed_size(&entry->restore_shards->base);
        }
    }
    return bytes <= SELECTION_BYTES_MAX;
}

/* Returns the operation that an earlier attempt of this request added, or adds a new operation with
 * the parameters in `job_template`. */
static enum nk_err find_or_add_job(struct request *request, Norikv__V1__Operation__Kind kind,
                                   const char *idempotency_key, const char *backup_id,
                                   const job_record *job_template, job_record **out_record)
{
    const Norikv__Internal__V1__AdminState *record = admin_state(request->admin);
    uint64_t token = idempotency_key[0] != '\0'
                         ? nk_xxh64(nk_bytes_of_string(idempotency_key), request->user)
                         : request->token;
    for (size_t i = 0; i < record->n_jobs; i++) {
        const Norikv__V1__Operation *operation = record->jobs[i]->operation;
        if (record->jobs[i]->token == (token | 1)) {
            *out_record = record->jobs[i];
            bool same = operation->kind == kind &&
                        (kind == KIND(BACKUP) || strcmp(operation->backup_id, backup_id) == 0);
            if (same && kind == KIND(RESTORE)) {
                same = is_same_restore(record->jobs[i], job_template);
            }
            return same ? NK_OK
                        : reject_request(
                              request, NK_INVALID,
                              "idempotency_key was already used with a different request");
        }
    }
    if (kind == KIND(BACKUP) &&
        locations_check_target(request->admin, job_template != NULL, &request->text) != NK_OK) {
        return NK_CONFLICT;
    }
    const Norikv__Internal__V1__RestoreShardsRequest *selection =
        job_template != NULL ? job_template->restore_shards : NULL;
    if (selection != NULL && !shard_list_fits(record, selection)) {
        return reject_request(request, NK_BUSY,
                              "OVERLOADED: too many shards are already waiting to be restored");
    }
    job_record *entry = job_queue_add(request->admin, kind, token | 1);
    if (entry == NULL) {
        return reject_request(request, NK_BUSY, "OVERLOADED: 16 operations are already queued");
    }
    if (kind != KIND(BACKUP)) {
        message_set_text(&entry->operation->backup_id, backup_id);
    }
    entry->recovery = request->recovery_counter;
    if (job_template != NULL) {
        entry->one_shard = job_template->one_shard;
        entry->shard = job_template->shard;
        entry->allow_unauthenticated = job_template->allow_unauthenticated;
        entry->restore =
            job_template->restore != NULL ? message_copy(&job_template->restore->base) : NULL;
        entry->restore_shards = selection != NULL ? message_copy(&selection->base) : NULL;
        entry->compact_shards = job_template->compact_shards != NULL
                                    ? message_copy(&job_template->compact_shards->base)
                                    : NULL;
    }
    *out_record = entry;
    return NK_OK;
}

static enum nk_err start_operation(struct request *request, Norikv__V1__Operation__Kind kind,
                                   const char *idempotency_key, const char *backup_id,
                                   const job_record *job_template)
{
    job_record *entry;
    enum nk_err err =
        find_or_add_job(request, kind, idempotency_key, backup_id, job_template, &entry);
    return err == NK_OK ? respond(request, &job_queue_progress(request->admin, entry)->base) : err;
}

static enum nk_err snapshot_shard(struct request *request)
{
    job_record job_template = NORIKV__INTERNAL__V1__JOB_RECORD__INIT;
    job_template.one_shard = true;
    job_template.shard = ((const Norikv__V1__ShardInfo *)request->message)->id;
    job_record *entry;
    enum nk_err err = validate_shard_id(request, job_template.shard);
    err =
        err == NK_OK ? find_or_add_job(request, KIND(BACKUP), "", "", &job_template, &entry) : err;
    if (err != NK_OK) {
        return err;
    }
    if (!operation_is_finished(entry->operation)) {
        nk_text_printf(&request->text, "the snapshot is still running as operation %" PRIu64,
                       entry->operation->id);
        return NK_WOULD_BLOCK;
    }
    if (entry->operation->state != STATE(DONE)) {
        return reject_request(request, NK_CONFLICT, entry->operation->message);
    }
    const struct nk_cluster_shard *known = nk_cluster_shard(
        nk_gossip_client_cluster(request->admin->gossip_client), job_template.shard);
    Norikv__V1__ShardReplica replicas[NK_CLUSTER_REPLICAS_MAX];
    Norikv__V1__ShardReplica *list[NK_CLUSTER_REPLICAS_MAX];
    Norikv__V1__ShardInfo info = NORIKV__V1__SHARD_INFO__INIT;
    info.id = job_template.shard;
    info.backup_id = entry->operation->backup_id;
    info.replicas = list;
    for (size_t i = 0; known != NULL && i < known->replica_count; i++) {
        replicas[i] = (Norikv__V1__ShardReplica)NORIKV__V1__SHARD_REPLICA__INIT;
        replicas[i].node_id = (char *)known->replica_nodes[i];
        replicas[i].leader = strcmp(known->replica_nodes[i], known->leader_node) == 0;
        list[info.n_replicas++] = &replicas[i];
    }
    return respond(request, &info.base);
}

static enum nk_err compact_shards(struct request *request)
{
    job_record job_template = NORIKV__INTERNAL__V1__JOB_RECORD__INIT;
    job_template.compact_shards = (void *)request->message;
    const uint32_t *shards = job_template.compact_shards->shards;
    size_t count = job_template.compact_shards->n_shards;
    if (count == 0 || count > NK_COMPACT_SHARDS_MAX) {
        return reject_request(request, NK_INVALID, "the request must list from 1 to 64 shards");
    }
    for (size_t i = 0; i < count; i++) {
        if (validate_shard_id(request, shards[i]) != NK_OK) {
            return NK_INVALID;
        }
        for (size_t earlier = 0; earlier < i; earlier++) {
            if (shards[earlier] == shards[i]) {
                return reject_request(request, NK_INVALID, "the request lists a shard twice");
            }
        }
    }
    Norikv__V1__Operation__Kind kind =
        job_template.compact_shards->flush_only ? KIND(FLUSH) : KIND(COMPACT);
    return start_operation(request, kind, "", "", &job_template);
}

static enum nk_err create_backup(struct request *request)
{
    const Norikv__V1__CreateBackupRequest *parameters = (void *)request->message;
    return start_operation(request, KIND(BACKUP), parameters->idempotency_key, "", NULL);
}

static enum nk_err verify_backup(struct request *request)
{
    const Norikv__V1__BackupRequest *parameters = (void *)request->message;
    enum nk_err err = parameters->backup_id[0] != '\0'
                          ? validate_backup_id(request, parameters->backup_id)
                          : NK_OK;
    job_record job_template = NORIKV__INTERNAL__V1__JOB_RECORD__INIT;
    job_template.allow_unauthenticated = parameters->allow_unauthenticated;
    return err == NK_OK ? start_operation(request, KIND(VERIFY), parameters->idempotency_key,
                                          parameters->backup_id, &job_template)
                        : err;
}

static enum nk_err delete_backup(struct request *request)
{
    const Norikv__V1__BackupRequest *parameters = (void *)request->message;
    enum nk_err err = validate_backup_id(request, parameters->backup_id);
    return err == NK_OK ? start_operation(request, KIND(DELETE), parameters->idempotency_key,
                                          parameters->backup_id, NULL)
                        : err;
}

static enum nk_err resume_backup_deletion(struct request *request)
{
    Norikv__V1__ResumeBackupDeletionResponse response =
        NORIKV__V1__RESUME_BACKUP_DELETION_RESPONSE__INIT;
    response.was_suspended = ownership_resume_deletion(request->admin);
    return respond(request, &response.base);
}

static enum nk_err get_backup_status(struct request *request)
{
    static const Norikv__V1__BackupStatus__TargetHealth codes[] = {
        [TARGET_HEALTHY] = NORIKV__V1__BACKUP_STATUS__TARGET_HEALTH__HEALTHY,
        [TARGET_FAILING] = NORIKV__V1__BACKUP_STATUS__TARGET_HEALTH__FAILING,
        [TARGET_HUNG] = NORIKV__V1__BACKUP_STATUS__TARGET_HEALTH__HUNG,
    };
    Norikv__V1__BackupStatus status = NORIKV__V1__BACKUP_STATUS__INIT;
    status.target = codes[backup_target_health(request->admin)];
    const Norikv__Internal__V1__AdminState *state = admin_state(request->admin);
    status.deletion_suspended = state->deletion_suspended;
    status.missing_backups = (uint32_t)ownership_missing_count(request->admin);
    status.corrupt_backups = state->corrupt_backups;
    status.lifecycle_rule = ownership_has_lifecycle_rule(request->admin);
    status.last_backup_started_ms = state->good_backup_ms;
    status.last_backup_bytes = state->good_backup_bytes;
    return respond(request, &status.base);
}

static enum nk_err validate_keyspace_restore(struct request *request,
                                             const Norikv__V1__RestoreRequest *parameters)
{
    if (!nk_cluster_node_id_valid(parameters->keyspace) ||
        (parameters->new_keyspace[0] != '\0' &&
         !nk_cluster_node_id_valid(parameters->new_keyspace))) {
        return reject_request(request, NK_INVALID, NK_KEYSPACE_NAME_TEXT);
    }
    if (parameters->range != NULL || parameters->skip_corrupt || parameters->keep_existing) {
        return reject_request(
            request, NK_INVALID,
            "keyspace cannot be combined with range, skip_corrupt or keep_existing");
    }
    return NK_OK;
}

static enum nk_err start_restore(struct request *request)
{
    Norikv__V1__RestoreRequest *parameters = (void *)request->message;
    const Norikv__V1__RestoreRange *range = parameters->range;

    /* The gateway converts a restore of shards. Ignoring the field would start a full restore. */
    if (parameters->n_shards > 0) {
        return reject_request(request, NK_INVALID, "shards require the method RestoreShards");
    }
    bool of_keyspace = parameters->keyspace[0] != '\0' || parameters->new_keyspace[0] != '\0';
    if (!of_keyspace && (parameters->keep_existing || parameters->replace)) {
        return reject_request(request, NK_INVALID, "keep_existing and replace require shards");
    }
    enum nk_err err = validate_backup_id(request, parameters->backup_id);
    if (err == NK_OK && of_keyspace) {
        parameters->users_digest.len = 0;
        err = validate_keyspace_restore(request, parameters);
    }
    if (err == NK_OK && range != NULL &&
        nk_max_size(nk_max_size(range->prefix.len, range->new_prefix.len),
                    nk_max_size(range->start.len, range->end.len)) > NK_KEY_BYTES_MAX) {
        return reject_request(request, NK_INVALID,
                              "prefixes and range bounds must not exceed 1024 bytes");
    }
    if (err == NK_OK && parameters->users_digest.len > 0 &&
        (range != NULL || parameters->users_digest.len != ARCHIVE_HASH_BYTES)) {
        return reject_request(request, NK_INVALID,
                              "users_digest must come from ListUsers, and requires a full restore");
    }
    job_record job_template = NORIKV__INTERNAL__V1__JOB_RECORD__INIT;
    job_template.restore = parameters;
    return err == NK_OK ? start_operation(request, KIND(RESTORE), parameters->idempotency_key,
                                          parameters->backup_id, &job_template)
                        : err;
}

static enum nk_err validate_shard_list(struct request *request, const uint32_t *shards,
                                       size_t count)
{
    if (count == 0) {
        return reject_request(request, NK_INVALID, "shards must not be empty");
    }
    for (size_t i = 1; i < count; i++) {
        if (shards[i] <= shards[i - 1]) {
            return reject_request(request, NK_INVALID,
                                  "shards must be in ascending order, without duplicates");
        }
    }
    return validate_shard_id(request, shards[count - 1]);
}

static enum nk_err start_shard_restore(struct request *request)
{
    Norikv__Internal__V1__RestoreShardsRequest *parameters = (void *)request->message;
    enum nk_err err = validate_backup_id(request, parameters->backup_id);
    if (err == NK_OK) {
        err = validate_shard_list(request, parameters->shards, parameters->n_shards);
    }
    if (err == NK_OK && parameters->replace &&
        (parameters->keep_existing || parameters->skip_corrupt)) {
        return reject_request(request, NK_INVALID,
                              "replace cannot be combined with keep_existing or skip_corrupt");
    }
    job_record job_template = NORIKV__INTERNAL__V1__JOB_RECORD__INIT;
    job_template.restore_shards = parameters;
    return err == NK_OK ? start_operation(request, KIND(RESTORE), parameters->idempotency_key,
                                          parameters->backup_id, &job_template)
                        : err;
}

static enum nk_err show_operation(struct request *request, bool cancel)
{
    job_record **entry = admin_state_find_job(
        request->admin, ((const Norikv__V1__OperationRequest *)request->message)->id);
    if (entry == NULL) {
        return reject_request(request, NK_NOT_FOUND,
                              "no such operation; only recent operations are retained");
    }
    if (cancel) {
        job_queue_cancel(request->admin, *entry);
    }
    return respond(request, &job_queue_progress(request->admin, *entry)->base);
}

static enum nk_err get_operation(struct request *request)
{
    return show_operation(request, false);
}

static enum nk_err cancel_operation(struct request *request)
{
    return show_operation(request, true);
}

static enum nk_err list_operations(struct request *request)
{
    const Norikv__Internal__V1__AdminState *record = admin_state(request->admin);
    Norikv__V1__ListOperationsResponse list = NORIKV__V1__LIST_OPERATIONS_RESPONSE__INIT;
    list.operations = nk_alloc_zero(record->n_jobs + 1, sizeof *list.operations);
    for (; list.n_operations < record->n_jobs; list.n_operations++) {
        list.operations[list.n_operations] =
            job_queue_progress(request->admin, record->jobs[list.n_operations]);
    }
    (void)respond(request, &list.base);
    nk_free(list.operations);
    return NK_OK;
}

/* ---- Schedules ---- */

static enum nk_err put_schedule(struct request *request)
{
    const Norikv__V1__Schedule *parameters = (void *)request->message;
    enum nk_err err = parameters->verify || parameters->paused
                          ? NK_OK
                          : locations_check_target(request->admin, false, &request->text);
    err = err == NK_OK ? schedules_put(request->admin, parameters, &request->text) : err;
    return err == NK_OK ? respond(request, &schedules_find(request->admin, parameters->name)->base)
                        : err;
}

static enum nk_err delete_schedule(struct request *request)
{
    const Norikv__V1__ScheduleRequest *parameters = (void *)request->message;
    const Norikv__V1__Schedule *schedule = schedules_find(request->admin, parameters->name);
    if (schedule == NULL) {
        return reject_request(request, NK_NOT_FOUND, "no such schedule");
    }
    (void)respond(request, &schedule->base);
    schedules_remove(request->admin, schedule);
    return NK_OK;
}

static enum nk_err list_schedules(struct request *request)
{
    Norikv__V1__ListSchedulesResponse list = NORIKV__V1__LIST_SCHEDULES_RESPONSE__INIT;
    list.schedules = admin_state(request->admin)->schedules;
    list.n_schedules = admin_state(request->admin)->n_schedules;
    return respond(request, &list.base);
}

/* ---- Users ---- */

static enum nk_err change_user(struct request *request, users_method *method)
{
    keyspaces_migrate(request->admin);
    return method(request->admin, (const Norikv__V1__User *)request->message, &request->response,
                  &request->text);
}

static enum nk_err add_user(struct request *request)
{
    return change_user(request, users_add);
}

static enum nk_err set_user(struct request *request)
{
    return change_user(request, users_set);
}

static enum nk_err rotate_user(struct request *request)
{
    return change_user(request, users_rotate);
}

static enum nk_err remove_user(struct request *request)
{
    return change_user(request, users_remove);
}

static enum nk_err change_keyspace(struct request *request)
{
    return keyspaces_change(request->admin, (const void *)request->message, &request->response,
                            &request->text);
}

static enum nk_err change_issuers(struct request *request)
{
    return issuers_change(request->admin, (const void *)request->message, &request->response,
                          &request->text);
}

static enum nk_err list_users(struct request *request)
{
    keyspaces_migrate(request->admin);
    users_list(request->admin, &request->response);
    return NK_OK;
}

/* ---- Methods that read the target on a worker thread ---- */

/* Orders backups by creation time, which is the prefix of the ID, and then by operation number. */
static int compare_backups_by_time(const void *a, const void *b)
{
    const char *left = (*(Norikv__V1__Backup *const *)a)->id;
    const char *right = (*(Norikv__V1__Backup *const *)b)->id;
    int order = strncmp(left, right, (size_t)(strrchr(left, '-') - left));
    uint64_t first = archive_operation_of(left);
    uint64_t second = archive_operation_of(right);
    return order != 0 ? order : (first > second) - (first < second);
}

static void sort_backups(Norikv__V1__ListBackupsResponse *list)
{
    if (list->n_backups > 0) {
        qsort(list->backups, list->n_backups, sizeof *list->backups, compare_backups_by_time);
    }
}

static enum nk_err list_backups(struct request *request)
{
    const struct admin *admin = request->admin;
    Norikv__V1__ListBackupsResponse empty = NORIKV__V1__LIST_BACKUPS_RESPONSE__INIT;
    empty.target = (char *)backup_target(admin)->name;
    Norikv__V1__ListBackupsResponse *list = message_copy(&empty.base);
    const struct nk_secret *keys = backup_target(admin)->keys;
    for (size_t line = 0; archive_key_id(keys, line) != 0; line++) {
        char *key_id = nk_alloc(ARCHIVE_KEY_ID_SIZE);
        message_append(&list->key_ids, &list->n_key_ids,
                       archive_format_key_id(archive_key_id(keys, line), key_id));
    }
    struct archive *archives;
    size_t count;
    enum nk_err err = archive_list(backup_request_target(admin), &archives, &count, &request->text);
    for (size_t i = 0; i < count && err == NK_OK; i++) {
        struct archive_catalog catalog;
        err = archive_catalog_read(&archives[i], &catalog, &request->text);
        for (size_t k = 0; k < catalog.count; k++) {
            message_append(&list->backups, &list->n_backups,
                           message_copy(&catalog.backups[k]->base));
        }
        archive_catalog_deinit(&catalog);
    }
    sort_backups(list);
    err = err == NK_OK ? respond(request, &list->base) : err;
    message_free(list);
    nk_free(archives);
    return err;
}

static bool contains_shard_of(const Norikv__V1__Backup *backup, const char *keyspace)
{
    uint32_t shard = nk_shard_of_key(nk_bytes_of_string(keyspace), backup->total_shards);
    size_t at = 0;
    while (at < backup->n_shards && backup->shards[at]->id != shard) {
        at++;
    }
    return at < backup->n_shards;
}

/* Sets Backup.user_keyspaces. The names are borrowed from the manifest. */
static void list_user_keyspaces(const Norikv__Internal__V1__Manifest *manifest,
                                struct nk_arena *arena, Norikv__V1__Backup *backup)
{
    char **names = nk_arena_alloc(arena, (manifest->n_users + 1) * sizeof *names);
    size_t count = 0;
    for (size_t i = 0; i < manifest->n_users; i++) {
        const Norikv__V1__KeyspaceAccess *access = manifest->users[i]->keyspace;
        if (access == NULL || !contains_shard_of(backup, access->name)) {
            continue;
        }
        size_t at = 0;
        while (at < count && strcmp(names[at], access->name) < 0) {
            at++;
        }
        if (at == count || strcmp(names[at], access->name) != 0) {
            memmove(names + at + 1, names + at, (count++ - at) * sizeof *names);
            names[at] = access->name;
        }
    }
    backup->user_keyspaces = names;
    backup->n_user_keyspaces = count;
}

static enum nk_err describe_backup(struct request *request)
{
    const char *id = ((const Norikv__V1__BackupRequest *)request->message)->backup_id;
    struct archive archive;
    struct archive_catalog catalog = {0};
    Norikv__Internal__V1__Manifest *manifest;
    enum nk_err err = validate_backup_id(request, id);
    err = err == NK_OK
              ? archive_find(backup_request_target(request->admin), id, &archive, &request->text)
              : err;
    err = err == NK_OK ? archive_catalog_read(&archive, &catalog, &request->text) : err;
    if (err == NK_OK) {
        err = archive_manifest_get(&archive, id, &catalog.arena, &manifest, &request->text);
    }
    if (err == NK_OK) {
        Norikv__V1__Backup backup = *manifest->summary;
        for (size_t i = 0; i < catalog.count; i++) {
            const Norikv__V1__Backup *listed = catalog.backups[i];
            backup.state = strcmp(listed->id, id) == 0 ? listed->state : backup.state;
        }
        backup.shards = nk_arena_alloc(&catalog.arena, (manifest->n_shards + 1) * sizeof(void *));
        for (backup.n_shards = 0; backup.n_shards < manifest->n_shards; backup.n_shards++) {
            backup.shards[backup.n_shards] = manifest->shards[backup.n_shards]->summary;
        }
        /* For a single-shard snapshot, list the shard even if it has never been written. */
        Norikv__V1__BackupShard empty = NORIKV__V1__BACKUP_SHARD__INIT;
        if (!backup.whole && manifest->n_empty_shards == 1) {
            empty.id = manifest->empty_shards[0];
            backup.shards[backup.n_shards++] = &empty;
        }
        list_user_keyspaces(manifest, &catalog.arena, &backup);
        err = respond(request, &backup.base);
    }
    archive_catalog_deinit(&catalog);

    /* A missing key or an archived manifest is not a problem with the caller's credentials or with
     * a shard. */
    return err == NK_UNAUTHENTICATED || err == NK_AWAITING_RESTORE ? NK_CONFLICT : err;
}

/* Lists the users in a backup, so that an administrator can review them before a restore. */
static enum nk_err list_backup_users(struct request *request)
{
    const char *id = ((const Norikv__V1__ListUsersRequest *)request->message)->backup_id;
    struct archive archive;
    struct nk_arena arena;
    nk_arena_init(&arena, 64 * NK_KIB, 4 * ARCHIVE_MANIFEST_BYTES_MAX);
    Norikv__Internal__V1__Manifest *manifest;
    enum nk_err err = validate_backup_id(request, id);
    err = err == NK_OK
              ? archive_find(backup_request_target(request->admin), id, &archive, &request->text)
              : err;
    err =
        err == NK_OK ? archive_manifest_get(&archive, id, &arena, &manifest, &request->text) : err;
    if (err == NK_OK) {
        uint8_t digest[ARCHIVE_HASH_BYTES];
        archive_manifest_hash_users(manifest, digest);
        users_list_for_review(manifest, (ProtobufCBinaryData){sizeof digest, digest},
                              &request->response);
    }
    nk_arena_deinit(&arena);
    return err == NK_UNAUTHENTICATED || err == NK_AWAITING_RESTORE ? NK_CONFLICT : err;
}

/* Checks that this process could take over the sender's backup. */
static enum nk_err read_marker(struct request *request)
{
    const Norikv__Internal__V1__StorageRequest *parameters = (void *)request->message;
    const struct nk_secret *keys = backup_target(request->admin)->keys;
    if (keys != NULL ? !archive_has_key(keys, parameters->key_id) : parameters->key_id != 0) {
        return NK_UNAUTHENTICATED;
    }
    struct archive archive;
    archive_init(&archive, backup_request_target(request->admin),
                 request->admin->identity.cluster_id);
    if (parameters->directory.len == ARCHIVE_DIRECTORY_ID_BYTES) {
        archive_init(&archive, archive.target, parameters->directory.data);
    }
    return archive_marker_find(&archive, parameters->operation, &request->text);
}

/* Fills in the fields of a ListBackups or DescribeBackup response that come from the admin state,
 * which worker threads cannot read. If the admin state is not loaded, no backup is reported as
 * belonging to this cluster. */
static void add_ownership(struct request *request)
{
    const struct admin *admin = request->admin;
    bool is_list = request->method->run == list_backups;
    if (request->err != NK_OK || (!is_list && request->method->run != describe_backup)) {
        return;
    }
    ProtobufCMessage *response = protobuf_c_message_unpack(
        is_list ? &norikv__v1__list_backups_response__descriptor : &norikv__v1__backup__descriptor,
        NULL, request->response.size, request->response.data);
    Norikv__V1__Backup *described = (Norikv__V1__Backup *)response;
    Norikv__V1__Backup **backups = &described;
    size_t count = 1;
    bool is_loaded = admin_state(admin) != NULL;
    if (is_list) {
        Norikv__V1__ListBackupsResponse *list = (Norikv__V1__ListBackupsResponse *)response;
        if (is_loaded) {
            list->deletion_suspended = admin_state(admin)->deletion_suspended;
            struct archive archive = ownership_current_archive(admin);
            locations_append_unreachable(admin, archive.cluster_id, list);
            sort_backups(list);
        }
        backups = list->backups;
        count = list->n_backups;
    }
    struct ownership *ownership = is_loaded ? ownership_new() : NULL;
    if (is_loaded) {
        ownership_refresh(ownership, admin);
    }
    for (size_t i = 0; i < count; i++) {
        backups[i]->own =
            is_loaded && ownership_includes(ownership, backups[i]->cluster_id, backups[i]->id);
        backups[i]->retained = backups[i]->own && ownership_retains(ownership, backups[i]->id);
        verify_correct_state(admin, ownership, backups[i]);
    }
    ownership_free(&ownership);
    nk_buf_clear(&request->response);
    nk_pack(response, &request->response);
    message_free(response);
}

/* If a backup was not found at this process's target, adds the backup's recorded location to the
 * error message. */
static void add_location_hint(struct request *request)
{
    if (request->method->run == describe_backup && request->err == NK_NOT_FOUND &&
        admin_state(request->admin) != NULL) {
        const Norikv__V1__BackupRequest *parameters = (void *)request->message;
        const char *location = locations_find_foreign(request->admin, parameters->backup_id);
        if (location != NULL) {
            nk_text_printf(&request->text, "; it was written to %s", location);
        }
    }
}

/* Returns NK_WOULD_BLOCK until a plan is available that is newer than the request. */
static enum nk_err get_placement(struct request *request)
{
    const struct admin *admin = request->admin;
    if (nk_cluster_version(nk_gossip_client_cluster(admin->gossip_client)) == NK_VERSION_UNKNOWN) {
        return reject_request(request, NK_CONFLICT,
                              "placement is unavailable until the cluster has bootstrapped");
    }
    const Norikv__V1__GetPlacementRequest *parameters = (void *)request->message;
    return placement_loop_describe(admin->placement, request->ticket, parameters->limit,
                                   &request->response)
               ? NK_OK
               : NK_WOULD_BLOCK;
}

/* The first call runs on a worker thread and reads the backups. The later calls run on the event
 * loop thread and poll the shardhosts. */
static enum nk_err recover_cluster(struct request *request)
{
    if (request->recovery == NULL) {
        request->recovery = recovery_round_new(request->admin, (const void *)request->message,
                                               backup_request_target(request->admin));
        return NK_WOULD_BLOCK;
    }
    return recovery_round_advance(request->recovery, &request->response, &request->text);
}

static const struct method marker_method = {"", &norikv__internal__v1__storage_request__descriptor,
                                            read_marker, true};

static const struct method backup_users_method = {"", &norikv__v1__list_users_request__descriptor,
                                                  list_backup_users, true};

static const struct method methods[] = {
    {"SnapshotShard", &norikv__v1__shard_info__descriptor, snapshot_shard, false},
    {"CreateBackup", &norikv__v1__create_backup_request__descriptor, create_backup, false},
    {"ListBackups", &norikv__v1__list_backups_request__descriptor, list_backups, true},
    {"DescribeBackup", &norikv__v1__backup_request__descriptor, describe_backup, true},
    {"VerifyBackup", &norikv__v1__backup_request__descriptor, verify_backup, false},
    {"DeleteBackup", &norikv__v1__backup_request__descriptor, delete_backup, false},
    {"ResumeBackupDeletion", &norikv__v1__resume_backup_deletion_request__descriptor,
     resume_backup_deletion, false},
    {"GetBackupStatus", &norikv__v1__get_backup_status_request__descriptor, get_backup_status,
     false},
    {"GetPlacement", &norikv__v1__get_placement_request__descriptor, get_placement, false},
    {"Restore", &norikv__v1__restore_request__descriptor, start_restore, false},
    {"RestoreShards", &norikv__internal__v1__restore_shards_request__descriptor,
     start_shard_restore, false},
    {"CompactShards", &norikv__v1__compact_shards_request__descriptor, compact_shards, false},
    {"Recover", &norikv__v1__recover_request__descriptor, recover_cluster, false},
    {"GetOperation", &norikv__v1__operation_request__descriptor, get_operation, false},
    {"ListOperations", &norikv__v1__list_operations_request__descriptor, list_operations, false},
    {"CancelOperation", &norikv__v1__operation_request__descriptor, cancel_operation, false},
    {"PutSchedule", &norikv__v1__schedule__descriptor, put_schedule, false},
    {"DeleteSchedule", &norikv__v1__schedule_request__descriptor, delete_schedule, false},
    {"ListSchedules", &norikv__v1__list_schedules_request__descriptor, list_schedules, false},
    {"AddUser", &norikv__v1__user__descriptor, add_user, false},
    {"SetUser", &norikv__v1__user__descriptor, set_user, false},
    {"RotateUser", &norikv__v1__user__descriptor, rotate_user, false},
    {"ChangeIssuers", &norikv__v1__change_issuers_request__descriptor, change_issuers, false},
    {"RemoveUser", &norikv__v1__user__descriptor, remove_user, false},
    {"ListUsers", &norikv__v1__list_users_request__descriptor, list_users, false},
    {"ChangeKeyspace", &norikv__internal__v1__keyspace_change__descriptor, change_keyspace, false},
};

/* ---- Request life cycle ---- */

/* Sends one reply, or an empty frame if `message` is NULL. */
static void send_replies(const struct admin *admin, nk_peer peer,
                         Norikv__Internal__V1__ShardReply *message)
{
    Norikv__Internal__V1__ShardReplies batch = NORIKV__INTERNAL__V1__SHARD_REPLIES__INIT;
    batch.incarnation = admin->context->incarnation;
    batch.replies = &message;
    batch.n_replies = message != NULL ? 1 : 0;
    struct nk_buf frame = {0};
    nk_frame_pack(&frame, NK_FRAME_SHARD_REPLIES, &batch.base);
    /* A send error can be ignored because the caller resends its request. */
    (void)admin->env->net.ops->send(admin->env->net.ctx, peer, nk_buf_bytes(&frame));
    nk_buf_deinit(&frame);
}

static void send_reply(const struct admin *admin, nk_peer peer, uint64_t id, enum nk_err err,
                       const char *text, struct nk_bytes response)
{
    Norikv__Internal__V1__ShardReply message = NORIKV__INTERNAL__V1__SHARD_REPLY__INIT;
    message.id = id;

    /* I/O and data errors originate in the backup target, so they are not reported as
     * internal errors. */
    message.err = nk_err_is_fault(err) ? NK_CONFLICT : err;
    message.message = (char *)text;
    message.response = (ProtobufCBinaryData){response.size, (uint8_t *)response.data};
    if (response.size > NK_FRAME_BYTES_MAX / 2) {
        message.err = NK_CONFLICT;
        message.message = (char *)"the response would exceed 4 MiB";
        message.response.len = 0;
    }
    send_replies(admin, peer, &message);
}

static void send_nonce(const struct request *request)
{
    Norikv__Internal__V1__ShardReply message = NORIKV__INTERNAL__V1__SHARD_REPLY__INIT;
    message.id = request->id;
    message.err = NK_UNAVAILABLE;
    message.nonce = request->new_nonce;
    send_replies(request->admin, request->peer, &message);
}

static void free_request(struct request *request)
{
    nk_list_remove(&request->link);
    if (request->counter_state == COUNTER_REQUESTED) {
        nk_call_cancel(&request->counter_call);
    }
    recovery_round_free(&request->recovery);
    message_free(request->message);
    nk_buf_deinit(&request->response);
    nk_free(request);
}

static void run_method(struct request *request)
{
    nk_text_init(&request->text, request->text_memory, sizeof request->text_memory);
    nk_buf_clear(&request->response);
    request->err = request->method->run(request);
}

static void run_on_worker(struct nk_job *worker_job)
{
    run_method(NK_CONTAINER_OF(worker_job, struct request, worker_job));
}

/* Fails a request because the target has timed out. A timeout does not show whether a marker file
 * exists, so a marker check fails with a retryable error. */
static void fail_after_target_timeout(struct request *request)
{
    request->err = request->method == &marker_method ? NK_UNAVAILABLE : NK_IO;
    request->state = COMPLETE;
}

/* Requests read the target one at a time. When one times out, the requests queued behind it fail
 * with the same error, so that the timeouts do not add up. */
static void fail_queued_reads(const struct request *timed_out)
{
    struct nk_list *requests = &timed_out->admin->api->requests;
    NK_LIST_FOR_EACH (struct request, request, requests, link) {
        if (request->method->reads_target && request->state == NEW) {
            nk_text_init(&request->text, request->text_memory, sizeof request->text_memory);
            nk_text_add(&request->text, timed_out->text.data);
            fail_after_target_timeout(request);
        }
    }
}

static void finish_worker_job(struct nk_job *worker_job)
{
    struct request *request = NK_CONTAINER_OF(worker_job, struct request, worker_job);
    if (request->method->run == recover_cluster) {
        request->state = CHECKING;
        return;
    }
    request->state = COMPLETE;
    if (request->err != NK_OK &&
        retrying_target_timed_out(backup_retrying_target(request->admin), TARGET_CALLER_REQUEST)) {
        fail_after_target_timeout(request);
        fail_queued_reads(request);
    }
}

/* Submits a request that reads the target. Returns false if the worker's queue is full. */
static bool start_read(struct request *request)
{
    struct admin *admin = request->admin;
    retrying_target_reset(backup_retrying_target(admin), TARGET_CALLER_REQUEST);
    if (nk_worker_submit(&admin->env->worker, NK_LANE_READ, &request->worker_job) != NK_OK) {
        return false;
    }

    request->state = READING;
    return true;
}

bool api_uses_worker(const struct admin *admin)
{
    NK_LIST_FOR_EACH (struct request, request, &admin->api->requests, link) {
        if (request->state == READING) {
            return true;
        }
    }
    return false;
}

static bool accesses_users(const struct method *method)
{
    return method->type == &norikv__v1__user__descriptor || method->run == change_issuers ||
           method->run == list_users || method->run == change_keyspace;
}

static void receive_recovery_counter(struct nk_call *call, enum nk_err err, const char *text,
                                     struct nk_bytes response)
{
    struct request *request = NK_CONTAINER_OF(call, struct request, counter_call);
    Norikv__Internal__V1__ReadPoint *point =
        err == NK_OK ? norikv__internal__v1__read_point__unpack(NULL, response.size, response.data)
                     : NULL;
    request->counter_state = point != NULL ? COUNTER_KNOWN : COUNTER_UNKNOWN;
    if (point != NULL) {
        request->recovery_counter = point->recovery;
    } else {
        nk_text_init(&request->text, request->text_memory, sizeof request->text_memory);
        nk_text_printf(&request->text, "cannot read the system shard: %s", text);
        request->err = NK_UNAVAILABLE;
        request->state = COMPLETE;
    }
    message_free(point);
}

/* Returns whether a request must wait for the recovery counter, and requests the counter if
 * necessary. The counter is saved together with the new operation. A restore needs it because a
 * recovery can roll the system shard back to a state in which a finished or canceled restore is
 * still queued. A deletion needs it to recognize the backups from before a recovery. */
static bool awaits_recovery_counter(struct request *request)
{
    if (request->method->run != start_restore && request->method->run != start_shard_restore &&
        request->method->run != delete_backup) {
        return false;
    }
    if (request->counter_state == COUNTER_UNKNOWN && request->state == NEW) {
        request->counter_state = COUNTER_REQUESTED;
        request->counter_call = (struct nk_call){
            .callee = NK_CALLEE_LEADER,
            .shard = request->admin->identity.total_shards,
            .op = SHARD_OP(READ_POINT),
            .timeout_us = UINT64_MAX,
            .done = receive_recovery_counter,
        };
        nk_call_begin(request->admin->calls, &request->counter_call);
    }
    return request->counter_state != COUNTER_KNOWN;
}

/* Runs the method once the cached system record is up to date, and completes the request once the
 * record has been saved. */
static void advance_state_request(struct request *request)
{
    struct admin *admin = request->admin;
    struct system_record *record = accesses_users(request->method) ? admin->users : admin->state;
    if (request->state == NEW ||
        (request->state == SAVING && request->epoch != system_record_epoch(record))) {
        request->ticket = system_record_refresh(record);
        request->state = CHECKING;
    }
    if (request->state == CHECKING && system_record_is_complete(record, request->ticket)) {
        if (system_record_value(record) == NULL) {
            request->ticket = system_record_refresh(record);
            return;
        }

        /* The epoch of the refreshed record shows whether another admin process has written it. */
        if (request->needs_nonce &&
            !nk_attempts_admit(&admin->api->attempts, admin->env->random_seed,
                               system_record_epoch(record), admin_now_us(admin), request->attempt,
                               &request->new_nonce)) {
            request->state = COMPLETE;
            return;
        }
        run_method(request);

        /* The response may reflect unsaved changes made by other requests, so wait until those
         * changes have been saved as well. */
        request->ticket = system_record_last_ticket(record);
        request->epoch = system_record_epoch(record);
        request->state = SAVING;
    }
    if (request->state == SAVING && system_record_is_complete(record, request->ticket)) {
        request->state = COMPLETE;
    }
}

/* Returns whether requests that read the target must wait for the admin state to load. A newly
 * active process needs the admin state to report which backups belong to the cluster and which are
 * unreachable. The wait is limited, because backups must remain listable while the system shard is
 * unavailable. If backup.target is not set, the wait is unlimited, because only the admin state
 * records the backups on other nodes. */
static bool awaits_admin_state(const struct admin *admin)
{
    return admin->active && admin_state(admin) == NULL &&
           (admin->config->backup.target[0] == '\0' ||
            admin_now_us(admin) < admin->active_since_us + STATE_WAIT_US);
}

void api_tick(struct admin *admin)
{
    bool reading = api_uses_worker(admin);
    NK_LIST_FOR_EACH_SAFE (struct request, request, &admin->api->requests, link) {
        bool reads_target = request->method->reads_target;
        if (reads_target && request->state == NEW && !reading && !awaits_admin_state(admin)) {
            reading = start_read(request);
        } else if (request->method->run == recover_cluster && request->state != CHECKING) {
            reading = reading || start_read(request);
        } else if (request->method->run == get_backup_status && admin_state(admin) != NULL) {
            /* The cached state is sufficient, and is available even if the system shard is not. */
            run_method(request);
            request->state = COMPLETE;
        } else if (request->method->run == get_placement ||
                   request->method->run == recover_cluster) {
            /* These methods poll the shardhosts, and do not need the system shard. */
            run_method(request);
            request->state = request->err == NK_WOULD_BLOCK ? CHECKING : COMPLETE;
        } else if (!reads_target && admin->active && !awaits_recovery_counter(request)) {
            advance_state_request(request);
        }
        if (request->state == COMPLETE && request->method->run == list_backups && !admin->active) {
            /* This process is no longer active, so the list would lack the backups recorded in the
             * admin state. Drop the request. The gateway resends it to the new active admin
             * process. */
            free_request(request);
        } else if (request->new_nonce != 0) {
            send_nonce(request);
            free_request(request);
        } else if (request->state == COMPLETE) {
            add_ownership(request);
            add_location_hint(request);
            send_reply(admin, request->peer, request->id, request->err, request->text.data,
                       nk_buf_bytes(&request->response));
            free_request(request);
        } else if (request->state != READING &&
                   ((!reads_target && !admin->active) ||
                    admin_now_us(admin) - request->last_received_us >= REQUEST_EXPIRY_US)) {
            free_request(request);
        }
    }
}

struct api *api_new(void)
{
    struct api *api = nk_alloc_zero(1, sizeof *api);
    nk_list_init(&api->requests);
    return api;
}

void api_free(struct api **api)
{
    if (*api == NULL) {
        return;
    }
    NK_LIST_FOR_EACH_SAFE (struct request, request, &(*api)->requests, link) {
        free_request(request);
    }
    nk_free(*api);
    *api = NULL;
}

/* Queues a request, or updates the queued request that has the same token. On failure, sets
 * *out_text to the error message. */
static enum nk_err add_request(struct admin *admin, nk_peer from,
                               const Norikv__Internal__V1__ShardRequest *envelope,
                               const struct method *method, uint64_t token, uint64_t user,
                               struct nk_bytes bytes, const char **out_text)
{
    size_t count = 0;
    size_t own_count = 0;
    struct request *request = NULL;
    NK_LIST_FOR_EACH (struct request, other, &admin->api->requests, link) {
        count++;
        own_count += method != &marker_method && other->user == user;
        request = other->token == token && other->method == method ? other : request;
    }

    /* A user may hold only eight times as many requests as remain free. Status queries name no
     * user, so they count together with the anonymous requests. Changes to users have a higher
     * limit, because an administrator needs them to remove the users that fill the queue. */
    size_t count_max = REQUESTS_MAX * (method->type == &norikv__v1__user__descriptor ? 2 : 1);
    if (request == NULL && count + own_count / 8 >= count_max) {
        *out_text = "OVERLOADED: too many requests are queued at the admin process";
        return NK_BUSY;
    }
    if (request == NULL) {
        ProtobufCMessage *message =
            protobuf_c_message_unpack(method->type, NULL, bytes.size, bytes.data);
        if (message == NULL) {
            *out_text = "failed to decode the request";
            return NK_INVALID;
        }

        /* Some requests are stored in the admin state, whose size is limited, and the validation of
         * a request does not bound its unknown fields. */
        message_drop_unknown_fields(message);
        request = nk_alloc_zero(1, sizeof *request);
        request->admin = admin;
        request->token = token;
        request->user = user;
        request->method = method;
        request->message = message;
        request->worker_job = (struct nk_job){.run = run_on_worker, .done = finish_worker_job};
        if (method->run == get_placement) {
            request->ticket = placement_loop_refresh(admin->placement);
        }
        nk_list_append(&admin->api->requests, &request->link);
    }
    if (envelope->attempt < request->attempt.number) {
        return NK_OK;
    }
    request->needs_nonce = envelope->token != 0;
    request->attempt = (struct nk_attempt){envelope->nonce, envelope->attempt};
    request->peer = from;
    request->id = envelope->id;
    request->last_received_us = admin_now_us(admin);
    return NK_OK;
}

/* Returns the method that serves a request. ListUsers reads the target if it names a backup. */
static const struct method *resolve_method(const struct method *named, struct nk_bytes request,
                                           struct nk_arena *arena)
{
    const Norikv__V1__ListUsersRequest *parameters =
        named->run == list_users ? (const void *)nk_unpack(named->type, request, arena) : NULL;
    return parameters != NULL && parameters->backup_id[0] != '\0' ? &backup_users_method : named;
}

static enum nk_err accept_request(struct admin *admin, nk_peer from,
                                  const Norikv__Internal__V1__ShardRequest *request,
                                  struct nk_arena *arena, const char **out_text)
{
    struct nk_bytes bytes = nk_bytes_of(request->request.data, request->request.len);
    if (!admin->identity.known || (request->op == SHARD_OP(ADMIN) && !admin->active)) {
        *out_text = admin->identity.known
                        ? "this admin process is not active; a failover may be in progress"
                        : "the admin process has not joined a cluster yet";
        return NK_UNAVAILABLE;
    }
    if (request->op == SHARD_OP(READ_MARKER)) {
        return add_request(admin, from, request, &marker_method, nk_xxh64(bytes, 0), 0, bytes,
                           out_text);
    }
    const Norikv__Internal__V1__AdminCall *call =
        request->op == SHARD_OP(ADMIN)
            ? (const Norikv__Internal__V1__AdminCall *)nk_unpack(
                  &norikv__internal__v1__admin_call__descriptor, bytes, arena)
            : NULL;
    for (size_t i = 0; call != NULL && i < NK_COUNT_OF(methods); i++) {
        if (strcmp(call->method, methods[i].name) == 0) {
            struct nk_bytes parameters = nk_bytes_of(call->request.data, call->request.len);
            return add_request(admin, from, request, resolve_method(&methods[i], parameters, arena),
                               call->token, call->user, parameters, out_text);
        }
    }
    *out_text = "the admin process does not support this method";
    return NK_UNSUPPORTED;
}

bool api_receive(struct admin *admin, nk_peer from, struct nk_bytes message)
{
    struct nk_arena arena;
    nk_arena_init(&arena, 4 * NK_KIB, NK_MIB);
    const Norikv__Internal__V1__ShardRequests *batch =
        (const Norikv__Internal__V1__ShardRequests *)nk_unpack(
            &norikv__internal__v1__shard_requests__descriptor, message, &arena);

    /* The admin process does not send heartbeats. Send an empty frame so that the caller knows the
     * link is working even if the request takes a long time. */
    if (batch != NULL) {
        send_replies(admin, from, NULL);
    }
    bool incarnation_matches = batch != NULL && batch->incarnation == admin->context->incarnation;
    if (batch != NULL && !incarnation_matches) {
        struct nk_bus *bus = admin->context->bus;
        nk_bus_reject(bus, NK_BUS_STALE_INCARNATION, nk_bus_last_identity(bus));
    }
    for (size_t i = 0; incarnation_matches && i < batch->n_requests; i++) {
        const Norikv__Internal__V1__ShardRequest *request = batch->requests[i];
        const char *text;
        enum nk_err err = accept_request(admin, from, request, &arena, &text);
        if (err != NK_OK) {
            send_reply(admin, from, request->id, err, text, (struct nk_bytes){0});
        }
    }
    nk_arena_deinit(&arena);
    return batch != NULL;
}
