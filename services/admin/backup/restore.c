/* Restores a backup by writing its records through the Raft logs of the shards. There are four
 * stages.
 *
 *   1. Check that the restore exposes no keys to anonymous clients, that no shard contains keys,
 *      and that the backup fits on the disks.
 *   2. Close each shard, which then enters a new term and rejects clients. Check for keys again,
 *      because a client may have written in the meantime. Then verify all objects of the backup.
 *   3. Import the users, wait until the gateways have loaded them, and import the missing records
 *      and the schedules. The users come first, so that they protect the records even if the
 *      restore fails and an operator accepts the shards.
 *   4. Open the shards.
 *
 * A restore of selected shards applies these stages to those shards only, and omits the users and
 * schedules. If it replaces the shards, it ignores their keys, and deletes them at the beginning of
 * stage 3. A restore of a key range only checks for exposure, verifies, imports and fences its
 * imports. A restore of a keyspace verifies one shard of the backup, imports into a copy of the
 * keyspace, and publishes that copy in stage 4. */

#include "proto/binary.h"
#include "services/admin/backup/job_types.h"

#include <inttypes.h>
#include <stdlib.h>

#include "common/base/alloc.h"
#include "common/base/hash.h"
#include "common/base/injected_bug.h"
#include "common/registry/user_list.h"
#include "common/registry/users.h"
#include "common/service/cluster_id.h"
#include "common/service/version.h"
#include "proto/norikv/internal/v1/keyspace.pb-c.h"
#include "services/admin/backup/exposure.h"
#include "services/admin/backup/restore_keyspaces.h"
#include "services/admin/backup/restore_space.h"
#include "services/admin/backup/verify.h"
#include "services/admin/backup/schedules.h"
#include "services/admin/state/users.h"
#include "services/admin/backup/manager.h"
#include "services/shardhost/engine/checkpoint_reader/checkpoint_reader.h"

#define STAGE_CHECK_EMPTY    1
#define STAGE_CLOSE          2
#define STAGE_IMPORT         3
#define STAGE_OPEN           4

#define SHARDS_PARALLEL      ((size_t)32)
#define IMPORT_PARALLEL      ((size_t)4)

/* The amount of data that one worker call reads from the backup. */
#define BATCH_BYTES          ((size_t)NK_MIB)
#define BATCH_RECORDS_MAX    ((size_t)8192)
#define COMMAND_BYTES        ((size_t)(256 * NK_KIB))
#define COMMAND_RECORDS_MAX  ((size_t)512)

/* The number of commands that one task may have in flight. */
#define COMMANDS_PARALLEL    ((size_t)32)

#define STEP(name)           NORIKV__INTERNAL__V1__RESTORE_COMMAND__STEP__##name

#define COMMAND(name)        NORIKV__INTERNAL__V1__KEYSPACE_WRITE__COMMAND_##name
#define KEYSPACE_ERROR(name) NORIKV__INTERNAL__V1__KEYSPACE_ERROR__KEYSPACE_ERROR_##name

typedef Norikv__Internal__V1__RestoreCommand restore_command;
typedef Norikv__Internal__V1__KeyspaceWrite keyspace_write;

struct restore {
    struct verifier verifier;
    struct archive archive;

    /* Holds the manifest. */
    struct nk_arena arena;
    Norikv__Internal__V1__Manifest *manifest;
    uint64_t backup_hash;
    uint64_t term_min;
    struct restore_space space;

    /* Whether the first reports showed too little space, so that the check is repeated. */
    bool rechecks_space;

    /* The median of the nodes' wall clocks, and the monotonic time at which it was received. */
    uint64_t cluster_wall_ms;
    uint64_t cluster_wall_at_us;

    /* The bounds of the key range, intersected with its prefix. */
    struct nk_buf start;
    struct nk_buf limit;

    /* Set once this process has given the gateways time to load the users. */
    bool gateways_have_users;

    /* The ticket of the save that includes all of JobRecord.fences. */
    uint64_t fences_ticket;

    /* The index of the manifest shard at which this process started or resumed the import. */
    size_t first;
    struct progress {
        bool finished;
        uint64_t keys;
        uint64_t written;
    } *shard_progress;
};

struct item {
    uint32_t shard;
    size_t order;
    Norikv__Internal__V1__RestoredRecord *record;
};

/* The state of a task that imports one shard of the backup. */
struct import {
    struct archive_tree *tree;

    /* The cluster's wall time when the current batch was read. */
    uint64_t wall_ms;

    /* Holds the records of the current batch. It is initialized only if `tree` is not NULL. */
    struct nk_arena arena;

    /* The records of the current batch, sorted by destination shard. */
    struct item *items;
    size_t count;
    size_t sent;
    bool at_end;

    /* Set once a batch has included a chunk of a keyspace. */
    bool has_keyspaces;
};

static const Norikv__V1__RestoreRange *range_of(const struct job *job)
{
    return job->record->restore != NULL ? job->record->restore->range : NULL;
}

/* Returns NULL unless the job restores selected shards. */
static const Norikv__Internal__V1__RestoreShardsRequest *selection_of(const struct job *job)
{
    return job->record->restore_shards;
}

/* Returns the name that the restored keyspace has in the backup, or NULL unless the job restores
 * one keyspace. */
static const char *source_keyspace(const struct job *job)
{
    const Norikv__V1__RestoreRequest *request = job->record->restore;
    return request != NULL && request->keyspace[0] != '\0' ? request->keyspace : NULL;
}

static const char *target_keyspace(const struct job *job)
{
    const Norikv__V1__RestoreRequest *request = job->record->restore;
    return request->new_keyspace[0] != '\0' ? request->new_keyspace : request->keyspace;
}

static bool closes_shards(const struct job *job)
{
    return range_of(job) == NULL && source_keyspace(job) == NULL;
}

static bool is_full_restore(const struct job *job)
{
    return closes_shards(job) && selection_of(job) == NULL;
}

static bool replaces_shards(const struct job *job)
{
    return selection_of(job) != NULL && selection_of(job)->replace;
}

static bool skips_corrupt_shards(const struct job *job)
{
    return selection_of(job) != NULL ? selection_of(job)->skip_corrupt
                                     : job->record->restore->skip_corrupt;
}

static bool allows_unauthenticated(const struct job *job)
{
    return selection_of(job) != NULL ? selection_of(job)->allow_unauthenticated
                                     : job->record->restore->allow_unauthenticated;
}

static bool assumes_anonymous_access(const struct job *job)
{
    return selection_of(job) != NULL ? selection_of(job)->assume_anonymous_access
                                     : job->record->restore->assume_anonymous_access;
}

/* Returns whether the job may write to a shard of this cluster. May be called on any thread. */
static bool is_destination(const struct job *job, uint32_t shard)
{
    const Norikv__Internal__V1__RestoreShardsRequest *selection = selection_of(job);
    return selection == NULL || bsearch(&shard, selection->shards, selection->n_shards,
                                        sizeof shard, nk_compare_u32) != NULL;
}

/* ---- The time and the settings of this cluster ----
 *
 * The age of the backup is subtracted from every TTL. It is computed from the median of the nodes'
 * wall clocks, because keys would expire early if the clock of this node were ahead. */

static size_t count_unless_opening(struct job *job)
{
    return job->record->stage < STAGE_OPEN;
}

static void receive_cluster_time(struct task *task)
{
    struct restore *restore = task->job->state;
    const Norikv__Internal__V1__ReadPoint *point =
        task_succeeded(task) ? task_response(task, &norikv__internal__v1__read_point__descriptor)
                             : NULL;
    if (point != NULL) {
        restore->cluster_wall_ms = point->wall_low_ms;
        restore->cluster_wall_at_us = nk_mono_us(&task->job->admin->env->clock);

        /* In the later stages, the shards reject the restore commands of such a job. */
        if ((task->job->record->stage == STAGE_CHECK_EMPTY || source_keyspace(task->job) != NULL) &&
            task->job->record->recovery < point->recovery) {
            job_fail(task->job, "the restore was requested before a recovery, and may already have "
                                "run or been canceled; repeat it if it is still needed");
        }
    }
}

static void read_cluster_time(struct task *task)
{
    uint32_t system_shard = task->job->admin->identity.total_shards;
    task_read_point(task, system_shard, NULL, receive_cluster_time);
}

static uint64_t cluster_wall_ms(const struct job *job)
{
    const struct restore *restore = job->state;
    uint64_t elapsed_us = nk_mono_us(&job->admin->env->clock) - restore->cluster_wall_at_us;
    return restore->cluster_wall_ms + elapsed_us / NK_US_PER_MS;
}

/* ---- The backup ---- */

/* Intersects the requested range with the keys that start with its prefix. */
static void set_bounds(struct restore *restore, const Norikv__V1__RestoreRange *range)
{
    struct nk_bytes prefix = nk_bytes_of_binary(range->prefix);
    struct nk_bytes start = nk_bytes_of_binary(range->start);
    nk_buf_append(&restore->start, nk_bytes_compare(start, prefix) > 0 ? start : prefix);
    struct nk_buf *limit = &restore->limit;
    nk_buf_append(limit, prefix);
    while (limit->size > 0 && ++limit->data[limit->size - 1] == 0) {
        limit->size--;
    }
    if (range->end.len > 0 && (limit->size == 0 || nk_bytes_compare(nk_bytes_of_binary(range->end),
                                                                    nk_buf_bytes(limit)) < 0)) {
        nk_buf_clear(limit);
        nk_buf_append(limit, nk_bytes_of_binary(range->end));
    }
}

/* Returns whether every key belongs to the same shard in the backup and in this cluster. */
static bool has_same_sharding(const struct job *job)
{
    const struct restore *restore = job->state;
    const Norikv__V1__Backup *summary = restore->manifest->summary;
    return summary->total_shards == job->admin->identity.total_shards && summary->hash_tags;
}

/* Returns whether the job needs a shard of the backup. May be called on any thread. */
static bool is_source(const struct job *job, uint32_t shard)
{
    const struct restore *restore = job->state;
    if (source_keyspace(job) != NULL) {
        return shard ==
               nk_shard_of_key(nk_bytes_of_string(source_keyspace(job)),
                               (uint32_t)nk_max_size(restore->manifest->summary->total_shards, 1));
    }
    return !has_same_sharding(job) || is_destination(job, shard);
}

/* Removes the shards that are not needed from the loaded manifest, so that they are neither
 * verified nor read. Every admin process computes the same list, so `shards_done` remains valid
 * after a failover. */
static void drop_unselected_shards(const struct job *job, Norikv__Internal__V1__Manifest *manifest)
{
    size_t count = 0;
    for (size_t i = 0; i < manifest->n_shards; i++) {
        if (is_source(job, manifest->shards[i]->summary->id)) {
            manifest->shards[count++] = manifest->shards[i];
        }
    }
    manifest->n_shards = count;
}

static void load_run(struct task *task)
{
    struct restore *restore = task->job->state;
    const char *id = task->job->operation->backup_id;
    task->err = archive_find(backup_target(task->job->admin), id, &restore->archive, &task->reason);
    if (task->err == NK_OK) {
        task->err = archive_manifest_get(&restore->archive, id, &restore->arena, &restore->manifest,
                                         &task->reason);
    }
    if (task->err == NK_OK && !allows_unauthenticated(task->job)) {
        task->err =
            archive_manifest_require_authentic(&restore->archive, restore->manifest, &task->reason);
    }
    if (task->err == NK_OK) {
        drop_unselected_shards(task->job, restore->manifest);
        restore->verifier.archive = &restore->archive;
        verifier_add_backup(&restore->verifier, restore->manifest);
    }
}

/* Returns whether the backup covers all the shards that the job closes and refills. */
static bool backup_covers_destinations(const struct job *job)
{
    const Norikv__Internal__V1__Manifest *manifest = ((struct restore *)job->state)->manifest;
    if (manifest->summary->whole || manifest->summary->total_shards <= 1) {
        return true;
    }
    return selection_of(job) != NULL && has_same_sharding(job) &&
           manifest->n_shards == selection_of(job)->n_shards;
}

/* Fails the job if it needs a shard that an incomplete backup omits, unless the operator has chosen
 * to skip such shards. */
static void report_missing_shards(struct job *job)
{
    const Norikv__V1__Backup *summary = ((struct restore *)job->state)->manifest->summary;
    uint32_t *needed = nk_alloc_zero(summary->n_missing_shards + 1, sizeof *needed);
    size_t count = 0;
    for (size_t i = 0; i < summary->n_missing_shards; i++) {
        if (is_source(job, summary->missing_shards[i])) {
            needed[count++] = summary->missing_shards[i];
        }
    }
    char memory[ADMIN_TEXT_SIZE];
    struct nk_text text;
    nk_text_init(&text, memory, sizeof memory);
    nk_text_printf(&text, "%s is incomplete and lacks ", summary->id);
    job_format_shards(needed, count, &text);
    nk_free(needed);
    if (count > 0 && skips_corrupt_shards(job)) {
        message_set_text(&job->operation->warning, memory);
    } else if (count > 0 && source_keyspace(job) != NULL) {
        job_fail(job, "%s, which holds the keyspace; restore another backup", memory);
    } else if (count > 0) {
        job_fail(job,
                 "%s; restore a complete backup, select other shards with --shards, or use "
                 "--skip-corrupt to restore the remaining keys",
                 memory);
    }
}

/* Fails the job if the operator has reviewed other users than those in the manifest. Every admin
 * process that resumes the job repeats this check, because it reads the manifest again. */
static void check_reviewed_users(struct job *job)
{
    if (!is_full_restore(job) || job->record->restore->users_digest.len == 0) {
        return;
    }
    uint8_t digest[ARCHIVE_HASH_BYTES];
    archive_manifest_hash_users(((struct restore *)job->state)->manifest, digest);
    if (!nk_bytes_equal(nk_bytes_of(digest, sizeof digest),
                        nk_bytes_of_binary(job->record->restore->users_digest))) {
        job_fail(job,
                 "the users in %s differ from the users that were listed; find out who has "
                 "modified the backup",
                 job->operation->backup_id);
    }
}

static void report_missing_keyspace(struct job *job)
{
    job_fail(job, "%s does not contain the keyspace %s", job->operation->backup_id,
             source_keyspace(job));
}

static void handle_manifest_loaded(struct task *task)
{
    struct restore *restore = task->job->state;
    if (!task_succeeded(task)) {
        return;
    }
    const Norikv__V1__Backup *summary = restore->manifest->summary;
    if (!backup_covers_destinations(task->job) && closes_shards(task->job)) {
        job_fail(task->job, "%s contains only one shard; restore it as a range with --prefix \"\"",
                 summary->id);
    }
    if (!summary->hash_tags && closes_shards(task->job)) {
        message_set_text(&task->job->operation->warning,
                         "the backup was made without hash tags, so earlier writes to keys that "
                         "contain braces are no longer safe to retry with their idempotency keys");
    }
    report_missing_shards(task->job);
    if (source_keyspace(task->job) != NULL && restore->manifest->n_shards == 0) {
        report_missing_keyspace(task->job);
    }
    check_reviewed_users(task->job);

    /* This is only a lower bound. A shard whose term is already higher keeps its term and its log,
     * so its versions continue to increase. */
    restore->term_min = cluster_wall_ms(task->job) / NK_MS_PER_SEC;
    for (size_t i = 0; i < restore->manifest->n_shards; i++) {
        restore->term_min =
            nk_max_u64(restore->term_min, restore->manifest->shards[i]->summary->term + 1);
    }
    if (range_of(task->job) != NULL) {
        set_bounds(restore, range_of(task->job));
    }
}

/* Skips loading the manifest in the last stage. Opening the shards must not fail, and does not need
 * the backup. */
static size_t count_load(struct job *job)
{
    struct restore *restore = job->state;
    restore->backup_hash = nk_xxh64(nk_bytes_of_string(job->operation->backup_id), 0) | 1;
    nk_arena_init(&restore->arena, 64 * NK_KIB, 4 * ARCHIVE_MANIFEST_BYTES_MAX);
    return job->record->stage < STAGE_OPEN;
}

static void load_manifest(struct task *task)
{
    task_run_on_worker(task, load_run, handle_manifest_loaded);
}

bool restore_has_manifest(const struct job *job)
{
    const struct restore *restore = job->state;
    return restore->manifest != NULL;
}

static void report_corruption(struct job *job)
{
    const struct restore *restore = job->state;
    const Norikv__V1__Operation *operation = job->operation;
    bool *shards = nk_alloc_zero(NK_SHARDS_MAX, sizeof *shards);
    bool corrupt = verifier_find_corruption(&restore->verifier, restore->manifest, shards);
    verifier_report_shards(job, shards);
    nk_free(shards);
    char memory[ADMIN_TEXT_SIZE];
    struct nk_text text;
    nk_text_init(&text, memory, sizeof memory);
    nk_text_add(&text, skips_corrupt_shards(job)
                           ? "some keys were not restored because the backup is corrupt in "
                           : "nothing was restored because the backup is corrupt in ");
    job_format_shards(operation->corrupt_shards, operation->n_corrupt_shards, &text);
    if (corrupt && skips_corrupt_shards(job)) {
        message_set_text(&job->operation->warning, memory);
    } else if (corrupt) {
        job_fail(job, "%s", memory);
    }
    if (corrupt && !skips_corrupt_shards(job) && selection_of(job) != NULL) {
        nk_text_init(&text, memory, sizeof memory);
        char option[NK_CLUSTER_OPTION_SIZE];
        nk_text_printf(&text,
                       "to mark the backup as corrupt, so that the recover command recommends an "
                       "older backup, run norikvctl backup verify %s%s",
                       operation->backup_id,
                       nk_cluster_option(job->admin->identity.cluster_id, option));
        message_set_text(&job->operation->warning, memory);
    }
}

/* ---- Anonymous access ---- */

/* Returns whether users_anonymous_of_backup is exact rather than an upper bound. */
static bool knows_source_permissions(const struct job *job)
{
    const struct restore *restore = job->state;
    return restore->manifest->anonymous != NULL || assumes_anonymous_access(job);
}

/* Returns the permissions that anonymous clients had in the cluster that made the backup. If they
 * are unknown, returns no permissions. */
static Norikv__V1__User source_permissions(const struct job *job)
{
    const struct restore *restore = job->state;
    return knows_source_permissions(job) ? users_anonymous_of_backup(restore->manifest)
                                         : users_denied_anonymous();
}

static bool exposes_keys(const struct job *job)
{
    const struct restore *restore = job->state;
    const struct admin *admin = job->admin;

    /* In this case, add_restored_users restricts anonymous clients before any key is imported. */
    if (is_full_restore(job) && admin->context->secret != NULL &&
        nk_user_list_is_new(users_stored(admin))) {
        return false;
    }
    struct restored_keys keys = {
        .range = {nk_buf_bytes(&restore->start), nk_buf_bytes(&restore->limit)}};
    if (range_of(job) != NULL) {
        keys.prefix = nk_bytes_of_binary(range_of(job)->prefix);
        keys.new_prefix = nk_bytes_of_binary(range_of(job)->new_prefix);
    }
    Norikv__V1__User target = users_effective_anonymous(admin);

    /* If this cluster made the backup, its own settings supply the missing information. */
    if (!knows_source_permissions(job) &&
        archive_manifest_has_origin(restore->manifest, admin->identity.cluster_id)) {
        Norikv__V1__User bound = users_anonymous_of_backup(restore->manifest);
        return exposure_is_possible(&bound, &target, &keys) ||
               exposure_is_possible(&target, &target, &keys);
    }
    Norikv__V1__User source = source_permissions(job);
    return exposure_is_possible(&source, &target, &keys);
}

static void report_exposure(struct job *job)
{
    char option[NK_CLUSTER_OPTION_SIZE];
    char removal[ADMIN_TEXT_SIZE];
    (void)snprintf(removal, sizeof removal,
                   "restrict their access with \"norikvctl user remove anonymous%s\"",
                   nk_cluster_option(job->admin->identity.cluster_id, option));
    const char *remedy =
        job->admin->context->secret != NULL ? removal : "set cluster.secret_file on all nodes";
    if (knows_source_permissions(job)) {
        job_fail(job,
                 "anonymous clients could read restored keys that they could not read when %s was "
                 "made; %s, and repeat the restore",
                 job->operation->backup_id, remedy);
    } else {
        job_fail(job,
                 "anonymous clients could read restored keys, and %s does not record whether they "
                 "could read the original keys; %s, or use --assume-anonymous-access if the "
                 "original cluster did not set auth.required",
                 job->operation->backup_id, remedy);
    }
}

/* Returns whether anonymous clients could read a restored keyspace that they could not read before.
 * An anonymous administrator can read any keyspace, unless its cluster has a secret and has had
 * tenants. Whether a backup has keyspaces is known only once it is read, so send_batch makes this
 * check. */
static bool exposes_keyspaces(const struct job *job)
{
    Norikv__V1__User source = source_permissions(job);
    Norikv__V1__User target = users_effective_anonymous(job->admin);
    const struct restore *restore = job->state;
    bool has_secret = job->admin->context->secret != NULL;
    bool source_reads_all =
        source.admin && !(has_secret && users_backup_has_had_tenants(restore->manifest));
    bool target_reads_all =
        target.admin && !(has_secret && nk_user_list_has_had_tenants(users_stored(job->admin)));
    if (source_reads_all || target_reads_all || target.keyspace == NULL) {
        return target_reads_all && !source_reads_all;
    }
    const char *name = source_keyspace(job);
    if (name != NULL && strcmp(target_keyspace(job), target.keyspace->name) != 0) {
        return false;
    }
    if (source.keyspace == NULL) {
        return true;
    }
    Norikv__V1__KeyspaceAccess access = *source.keyspace;
    access.quota_bytes = target.keyspace->quota_bytes;
    access.id = target.keyspace->id;
    return !message_equal(&access.base, &target.keyspace->base) ||
           (name != NULL && strcmp(name, target.keyspace->name) != 0);
}

static bool backup_has_tenants(const struct job *job)
{
    const struct restore *restore = job->state;
    bool has_tenants = false;
    for (size_t i = 0; i < restore->manifest->n_users; i++) {
        const Norikv__V1__User *user = restore->manifest->users[i];
        has_tenants |= user->keyspace != NULL && strcmp(user->name, NK_USER_ANONYMOUS) != 0;
    }
    return has_tenants;
}

/* Returns whether the tenants of the backup would all share the default keyspace after the restore,
 * because this cluster cannot authenticate them. A grant to anonymous clients accepts that risk. */
static bool merges_tenants(const struct job *job)
{
    return backup_has_tenants(job) && is_full_restore(job) && job->admin->context->secret == NULL &&
           source_permissions(job).keyspace == NULL && !users_stored(job->admin)->has_had_tenants;
}

/* Fails the job if it would give one tenant's keys to a later tenant with the same name. */
static bool check_name_is_not_reused(struct job *job)
{
    const struct restore *restore = job->state;
    if (job->record->restore->new_keyspace[0] != '\0' ||
        !restore_keyspaces_is_reused(job->admin, restore->manifest, source_keyspace(job))) {
        return true;
    }
    job_fail(job,
             "the keyspace %s was created separately from the one in %s, and may belong to another "
             "tenant; choose a name with --as, which may be the same name",
             source_keyspace(job), job->operation->backup_id);
    return false;
}

/* Returns pointers to the KeyspaceAccess of the users that the restore must make unconfirmed. The
 * caller must release the buffer. */
static struct nk_buf find_doubtful_users(struct job *job)
{
    const struct restore *restore = job->state;
    const Norikv__Internal__V1__RestoreShardsRequest *selection = selection_of(job);
    bool has_named_target =
        source_keyspace(job) != NULL && job->record->restore->new_keyspace[0] != '\0';

    /* A full restore that resumes may find the users that it has added itself. */
    bool has_added_users =
        is_full_restore(job) && users_stored(job->admin)->restored_through >= job->operation->id;
    struct nk_buf users = {0};
    if (!has_named_target && !has_added_users) {
        restore_keyspaces_find_doubtful_users(job->admin, restore->manifest, source_keyspace(job),
                                              selection != NULL ? selection->shards : NULL,
                                              selection != NULL ? selection->n_shards : 0, &users);
    }
    return users;
}

/* Returns a node whose gateway would admit a user that the restore makes unconfirmed, or NULL.
 * Version 0.12.0 ignores that state. */
static const char *find_unsafe_gateway(struct job *job)
{
    struct nk_buf doubtful = find_doubtful_users(job);
    bool is_at_risk = doubtful.size > 0 && !keyspaces_are_enabled(job->admin);
    nk_buf_deinit(&doubtful);
    const struct nk_cluster *cluster = nk_gossip_client_cluster(job->admin->gossip_client);
    for (size_t i = 0; is_at_risk && i < nk_cluster_member_count(cluster); i++) {
        const struct nk_cluster_member *member = nk_cluster_member_at(cluster, i);
        if (strcmp(member->role, "gateway") == 0 && member->version != NK_VERSION_UNKNOWN &&
            member->version < NK_VERSION_0_13) {
            return member->node_id;
        }
    }
    return NULL;
}

static void reject_exposure(struct task *task)
{
    struct job *job = task->job;
    const Norikv__Internal__V1__Manifest *manifest = ((struct restore *)job->state)->manifest;
    if (source_keyspace(job) == NULL && exposes_keys(job)) {
        report_exposure(job);
    } else if (merges_tenants(job)) {
        job_fail(job,
                 "%s has tenants, which would all share the keyspace default in a cluster without "
                 "a secret; set cluster.secret_file on all nodes, and repeat the restore",
                 job->operation->backup_id);
    } else if (closes_shards(job) && manifest->has_records && !keyspaces_are_enabled(job->admin)) {
        job_fail(job,
                 "%s has keyspaces that need cluster version 0.13.0; complete the upgrade first",
                 job->operation->backup_id);
    } else if (find_unsafe_gateway(job) != NULL) {
        job_fail(job,
                 "%s may have the keys of former tenants, which the gateway of %s would serve to "
                 "the current ones; upgrade or remove that node, and repeat the restore",
                 job->operation->backup_id, find_unsafe_gateway(job));
    } else if (source_keyspace(job) != NULL) {
        (void)check_name_is_not_reused(job);
    } else if (is_full_restore(job) && job->record->stage == STAGE_CHECK_EMPTY &&
               restore_keyspaces_find_conflict(job->admin, manifest) != NULL) {
        job_fail(job,
                 "this cluster has created its own keyspace %s, whose users would not get the one "
                 "in %s; delete such keyspaces, and add users and keyspaces only after the restore",
                 restore_keyspaces_find_conflict(job->admin, manifest), job->operation->backup_id);
    }
}

static void check_exposure(struct task *task)
{
    task_load_users(task, reject_exposure);
}

/* ---- The shards of this cluster ---- */

static size_t count_shards(struct job *job)
{
    if (selection_of(job) != NULL) {
        return selection_of(job)->n_shards;
    }
    return closes_shards(job) ? job->admin->identity.total_shards : 0;
}

/* Returns the shard that a task handles in a step that is counted by count_shards. */
static uint32_t shard_of_task(const struct task *task)
{
    const Norikv__Internal__V1__RestoreShardsRequest *selection = selection_of(task->job);
    return selection != NULL ? selection->shards[task->index] : (uint32_t)task->index;
}

/* Returns the size of the backup's data for a shard of this cluster. If the backup has another
 * number of shards, the keys are assumed to spread evenly. */
static uint64_t backup_bytes_of(const struct job *job, uint32_t shard)
{
    const Norikv__Internal__V1__Manifest *manifest = ((struct restore *)job->state)->manifest;
    bool same_sharding = has_same_sharding(job);
    uint64_t bytes = 0;
    for (size_t i = 0; i < manifest->n_shards; i++) {
        const Norikv__V1__BackupShard *summary = manifest->shards[i]->summary;
        bytes += !same_sharding || summary->id == shard ? summary->bytes : 0;
    }
    return same_sharding ? bytes : bytes / job->admin->identity.total_shards;
}

/* The reports may be older than the request, for example if the user has just freed space. */
static void precheck_space(struct job *job)
{
    struct restore *restore = job->state;
    char memory[ADMIN_TEXT_SIZE];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    restore->rechecks_space = !restore_space_fits(&restore->space, &reason);
    if (restore->rechecks_space) {
        restore_space_deinit(&restore->space);
        restore->space = (struct restore_space){0};
    }
}

static size_t count_space_waits(struct job *job)
{
    return ((struct restore *)job->state)->rechecks_space ? 1 : 0;
}

static size_t count_shards_to_recheck(struct job *job)
{
    return count_space_waits(job) * count_shards(job);
}

static void check_space(struct job *job)
{
    char memory[ADMIN_TEXT_SIZE];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    if (!restore_space_fits(&((struct restore *)job->state)->space, &reason)) {
        job_fail(job, "%s", memory);
    }
}

static void handle_empty_check(struct task *task)
{
    struct job *job = task->job;
    struct restore *restore = job->state;
    const Norikv__Internal__V1__ReadPoint *point =
        task_succeeded(task) ? task_response(task, &norikv__internal__v1__read_point__descriptor)
                             : NULL;
    if (point == NULL) {
        return;
    }
    if (job->record->stage == STAGE_CHECK_EMPTY) {
        job->record->previous_restore_operation =
            nk_max_u64(job->record->previous_restore_operation, point->restore_operation);
        restore_space_add(&restore->space, point, backup_bytes_of(job, shard_of_task(task)));
    }
    if (replaces_shards(job)) {
        return;
    }
    job->record->resumes |= point->restoring_backup != 0;
    bool has_other_backup =
        point->restoring_backup != 0 && point->restoring_backup != restore->backup_hash;
    bool has_client_keys = point->restoring_backup == 0 && point->has_keys;
    if (has_other_backup && is_full_restore(job)) {
        job_fail(job, "an unfinished restore of another backup has written keys; restore that "
                      "backup again, or use --shards with --replace");
    } else if (has_other_backup) {
        job_fail(job,
                 "an unfinished restore of another backup has written keys to shard %" PRIu32
                 "; restore that backup again, or use --replace",
                 shard_of_task(task));
    } else if (has_client_keys && is_full_restore(job)) {
        job_fail(job, "the cluster is not empty; restore into a new cluster, restore a range with "
                      "--prefix, or restore individual shards with --shards");
    } else if (has_client_keys && !selection_of(job)->keep_existing) {
        job_fail(job,
                 "shard %" PRIu32
                 " is not empty; check the list of shards, and then use --replace to delete its "
                 "keys first, or --keep-existing to restore only the missing keys",
                 shard_of_task(task));
    }
}

static void check_shard_is_empty(struct task *task)
{
    Norikv__Internal__V1__ReadPointRequest options = NORIKV__INTERNAL__V1__READ_POINT_REQUEST__INIT;
    options.replaces_shard = replaces_shards(task->job);
    options.find_keys = !options.replaces_shard;
    task_read_point(task, shard_of_task(task), &options, handle_empty_check);
}

/* Returns the number by which the shards order this restore after all earlier restores. The
 * operation ID alone is not sufficient, because a recovery of the system shard can cause IDs to be
 * reused. The number is saved before any shard is closed, so it is the same after a failover. */
static uint64_t fencing_number(const struct job *job)
{
    return nk_max_u64(job->operation->id, job->record->previous_restore_operation + 1);
}

static restore_command command_of(const struct job *job,
                                  Norikv__Internal__V1__RestoreCommand__Step step)
{
    const struct restore *restore = job->state;
    restore_command command = NORIKV__INTERNAL__V1__RESTORE_COMMAND__INIT;
    command.step = step;
    command.operation = range_of(job) == NULL ? fencing_number(job) : 0;
    command.backup = restore->backup_hash;
    if (replaces_shards(job)) {
        /* The shard belongs to this backup only from CLEAR on, which has its own number. */
        bool precedes_clear = step == STEP(CLOSE) || step == STEP(ABANDON);
        command.operation += !precedes_clear;
        command.backup = precedes_clear ? 0 : command.backup;
    }
    command.recovery = job->record->recovery;
    command.term_min = step == STEP(CLOSE) ? restore->term_min : 0;
    return command;
}

/* Sends a restore command to the shard's leader. Commands that end a restore have no timeout,
 * because the shard would otherwise remain closed, or accept late imports. */
static void send_command(struct task *task, uint32_t shard, const restore_command *command,
                         task_function *next)
{
    bool ends_restore = command->step == STEP(OPEN) || command->step == STEP(ABANDON) ||
                        command->step == STEP(FENCE);
    struct nk_call call = {
        .callee = NK_CALLEE_LEADER,
        .shard = shard,
        .op = SHARD_OP(RESTORE),
        .timeout_us = ends_restore ? UINT64_MAX : JOB_CALL_TIMEOUT_US,
    };
    task_call(task, call, &command->base, next);
}

static void close_shard(struct task *task)
{
    restore_command command = command_of(task->job, STEP(CLOSE));
    send_command(task, shard_of_task(task), &command, task_finish);
}

static size_t count_shards_to_clear(struct job *job)
{
    return replaces_shards(job) ? count_shards(job) : 0;
}

static void clear_shard(struct task *task)
{
    restore_command command = command_of(task->job, STEP(CLEAR));
    send_command(task, shard_of_task(task), &command, task_finish);
}

static void open_shard(struct task *task)
{
    const Norikv__Internal__V1__JobRecord *record = task->job->record;
    restore_command command = command_of(task->job, STEP(OPEN));

    /* The cluster may have keyspaces that were first written after the backup. */
    command.may_lack_keyspaces =
        keyspaces_are_enabled(task->job->admin) &&
        (selection_of(task->job) != NULL ||
         (task->index < record->n_may_lack_keyspaces && record->may_lack_keyspaces[task->index]));
    send_command(task, shard_of_task(task), &command, task_finish);
}

/* Records that a shard of the backup may lack keyspaces, for the shards that receive its data. */
static void mark_incomplete_source(struct job *job, uint32_t source)
{
    Norikv__Internal__V1__JobRecord *record = job->record;
    const Norikv__V1__Backup *summary = ((struct restore *)job->state)->manifest->summary;
    uint32_t total_shards = job->admin->identity.total_shards;
    if (!is_full_restore(job)) {
        return;
    }
    if (record->n_may_lack_keyspaces == 0) {
        record->n_may_lack_keyspaces = total_shards;
        record->may_lack_keyspaces =
            nk_alloc_zero(total_shards, sizeof *record->may_lack_keyspaces);
    }
    for (uint32_t shard = 0; shard < record->n_may_lack_keyspaces; shard++) {
        record->may_lack_keyspaces[shard] |=
            shard == source || summary->total_shards != total_shards;
    }
}

/* ---- Fences ----
 *
 * A range restore imports into shards that serve clients. An import that arrives after the end of
 * the restore, for example from an admin process that was paused, would recreate keys that clients
 * have deleted since. Before the first import into a shard, the job therefore saves a number above
 * the shard's operation number. Its imports are valid only below that number, and the process that
 * ends the job raises every such shard to it. A process that has been replaced cannot save, so it
 * cannot import into any other shard. */

static uint64_t fence_of(const struct job *job, uint32_t shard)
{
    return shard < job->record->n_fences ? job->record->fences[shard] : 0;
}

static bool needs_fence(const struct job *job, uint32_t shard)
{
    return range_of(job) != NULL && fence_of(job, shard) == 0;
}

static void save_fence(struct job *job, uint32_t shard, uint64_t fence)
{
    if (job->record->n_fences == 0) {
        job->record->n_fences = job->admin->identity.total_shards;
        job->record->fences = nk_alloc_zero(job->record->n_fences, sizeof *job->record->fences);
    }
    job->record->fences[shard] = fence;
    job_save(job);
    ((struct restore *)job->state)->fences_ticket = job->ticket;
}

static size_t count_fences(struct job *job)
{
    return job->record->n_fences;
}

static void fence_shard(struct task *task)
{
    restore_command command = command_of(task->job, STEP(FENCE));
    command.operation = fence_of(task->job, (uint32_t)task->index);
    if (command.operation != 0) {
        send_command(task, (uint32_t)task->index, &command, task_finish);
    }
}

/* Keeps the record of a finished operation small. */
static void clear_fences(struct job *job)
{
    nk_free(job->record->fences);
    job->record->fences = NULL;
    job->record->n_fences = 0;
}

/* ---- The copy of a keyspace ----
 *
 * The commands are idempotent, and only those with the ID of the current copy have an effect. They
 * therefore need no fence. */

static size_t count_copies(struct job *job)
{
    return source_keyspace(job) != NULL;
}

static void check_copy_response(struct task *task, struct nk_bytes packed)
{
    Norikv__Internal__V1__KeyspaceResponse *response =
        norikv__internal__v1__keyspace_response__unpack(NULL, packed.size, packed.data);
    Norikv__Internal__V1__KeyspaceError error =
        response != NULL ? response->error : KEYSPACE_ERROR(COPY_LOST);
    message_free(response);
    if (error != KEYSPACE_ERROR(NONE) && task->err == NK_OK) {
        task->err = NK_CONFLICT;
        nk_text_printf(&task->reason, "keyspace %s %s", target_keyspace(task->job),
                       error == KEYSPACE_ERROR(EXISTS)
                           ? "already exists; use --replace, or choose another name with --as"
                           : "was not changed, because an import, a recovery or a pause of an hour "
                             "has interrupted the restore; repeat the restore");
    }
}

/* The ID of an operation is not sufficient, because a recovery can cause it to be reused. */
static uint64_t copy_id_of(const struct job *job)
{
    return nk_xxh64(nk_bytes_of_string(target_keyspace(job)),
                    job->operation->id << 44 ^ job->operation->created_ms) |
           1;
}

/* The command that publishes the copy has no timeout, because its outcome would be unknown. */
static void send_to_copy(struct task *task, keyspace_write *write, task_function *next)
{
    const struct job *job = task->job;
    struct nk_bytes name = nk_bytes_of_string(target_keyspace(job));
    write->keyspace = nk_binary_of(name);
    write->copy_id = copy_id_of(job);
    struct nk_call call = {
        .callee = NK_CALLEE_LEADER,
        .shard = nk_shard_of_key(name, job->admin->identity.total_shards),
        .op = SHARD_OP(KEYSPACE_WRITE),
        .timeout_us =
            write->command_case == COMMAND(FINISH_COPY) ? UINT64_MAX : JOB_CALL_TIMEOUT_US,
    };
    task->on_response = check_copy_response;
    task_call(task, call, &write->base, next);
}

static void send_copy_step(struct task *task,
                           Norikv__Internal__V1__KeyspaceWrite__CommandCase command)
{
    Norikv__Internal__V1__KeyspaceCopyOptions options =
        NORIKV__INTERNAL__V1__KEYSPACE_COPY_OPTIONS__INIT;
    options.replace = task->job->record->restore->replace;
    options.key_count = task->job->operation->keys;
    keyspace_write write = NORIKV__INTERNAL__V1__KEYSPACE_WRITE__INIT;
    write.command_case = command;
    if (command == COMMAND(START_COPY)) {
        write.start_copy = &options;
    } else if (command == COMMAND(FINISH_COPY)) {
        write.finish_copy = &options;
        const keyspace_record *record =
            keyspaces_find(task->job->admin, target_keyspace(task->job));
        write.new_instance = record != NULL ? record->id : 0;
    }
    send_to_copy(task, &write, task_finish);
}

static void start_copy(struct task *task)
{
    send_copy_step(task, COMMAND(START_COPY));
}

/* If the keyspace has been deleted in the meantime, its clients must not see the copy. */
static void finish_copy(struct task *task)
{
    const char *name = target_keyspace(task->job);
    if (users_stored(task->job->admin)->has_records && strcmp(name, NK_DEFAULT_KEYSPACE) != 0 &&
        keyspaces_find(task->job->admin, name) == NULL) {
        job_fail(task->job, "the keyspace %s was deleted during the restore", name);
    } else {
        send_copy_step(task, COMMAND(FINISH_COPY));
    }
}

static void publish_copy(struct task *task)
{
    task_load_users(task, finish_copy);
}

static void discard_copy(struct task *task)
{
    send_copy_step(task, COMMAND(DISCARD_COPY));
}

/* ---- Importing ---- */

static size_t manifest_index(const struct task *task)
{
    return ((struct restore *)task->job->state)->first + task->index;
}

static ProtobufCBinaryData concatenate(struct nk_arena *arena, struct nk_bytes head,
                                       struct nk_bytes tail)
{
    uint8_t *data = nk_arena_alloc(arena, head.size + tail.size + 1);
    if (head.size > 0) {
        memcpy(data, head.data, head.size);
    }
    if (tail.size > 0) {
        memcpy(data + head.size, tail.data, tail.size);
    }
    return (ProtobufCBinaryData){head.size + tail.size, data};
}

static uint32_t shard_of_key(const struct task *task, struct nk_bytes key)
{
    return nk_shard_of_key(nk_routing_key(key), task->job->admin->identity.total_shards);
}

/* A session holds the hash of its routing key, but not the key. If the backup was made without
 * hash tags, the session of a tagged key therefore cannot follow the key to its new shard. */
static uint32_t shard_of_session(const struct task *task, const struct checkpoint_record *session)
{
    const Norikv__Internal__V1__Manifest *manifest = ((struct restore *)task->job->state)->manifest;
    uint32_t total_shards = task->job->admin->identity.total_shards;
    return manifest->summary->total_shards == total_shards
               ? manifest->shards[manifest_index(task)]->summary->id
               : nk_jump_hash(session->key_hash, total_shards);
}

/* Adds a record to the batch, unless its shard is not selected. Returns NK_TOO_LARGE if the key is
 * too long with its new prefix. */
static enum nk_err add_item(struct task *task, const struct checkpoint_record *exported)
{
    const struct restore *restore = task->job->state;
    const Norikv__V1__RestoreRange *range = range_of(task->job);
    struct import *import = task->state;
    struct nk_bytes head = {0};
    struct nk_bytes tail = exported->key;
    if (range != NULL && range->new_prefix.len > 0) {
        head = nk_bytes_of_binary(range->new_prefix);
        tail = nk_bytes_of(tail.data + range->prefix.len, tail.size - range->prefix.len);
    }
    Norikv__Internal__V1__RestoredRecord *record = nk_arena_alloc(&import->arena, sizeof *record);
    norikv__internal__v1__restored_record__init(record);
    record->key = concatenate(&import->arena, head, tail);
    record->value = concatenate(&import->arena, exported->value, (struct nk_bytes){0});
    record->ttl_ms = exported->ttl_ms;
    record->session = exported->session;
    record->keyspace = exported->keyspace;
    uint32_t shard = exported->session ? shard_of_session(task, exported)
                                       : shard_of_key(task, nk_bytes_of_binary(record->key));
    if (!is_destination(task->job, shard)) {
        /* The record still counts toward BATCH_BYTES, which bounds the duration of a worker
         * call. */
        return NK_OK;
    }
    import->items[import->count] = (struct item){shard, import->count, record};
    import->count++;
    import->has_keyspaces |= exported->keyspace;
    restore->shard_progress[manifest_index(task)].keys +=
        exported->keyspace ? exported->keyspace_key_count : !exported->session;
    return record->key.len > NK_KEY_BYTES_MAX ? NK_TOO_LARGE : NK_OK;
}

static int compare_items_by_shard(const void *a, const void *b)
{
    const struct item *left = a;
    const struct item *right = b;
    return left->shard != right->shard
               ? (left->shard > right->shard) - (left->shard < right->shard)
               : (left->order > right->order) - (left->order < right->order);
}

static enum nk_err open_tree(struct task *task)
{
    const struct restore *restore = task->job->state;
    struct import *import = task->state;
    nk_arena_init(&import->arena, 256 * NK_KIB, 0);
    import->items = nk_alloc(BATCH_RECORDS_MAX * sizeof *import->items);
    enum nk_err err =
        archive_tree_open(&restore->archive, restore->manifest->shards[manifest_index(task)],
                          ARCHIVE_CACHE_FOR_ITERATING, &import->tree, &task->reason);
    if (err == NK_OK && source_keyspace(task->job) != NULL) {
        checkpoint_reader_select_keyspace(archive_tree_reader(import->tree),
                                          nk_bytes_of_string(source_keyspace(task->job)));
    } else if (err == NK_OK) {
        bool whole_shard =
            range_of(task->job) == NULL && !NK_BUG_INJECTED(idempotency_records_not_restored);
        checkpoint_reader_select(archive_tree_reader(import->tree), nk_buf_bytes(&restore->start),
                                 nk_buf_bytes(&restore->limit), whole_shard);
    }
    return err;
}

/* Reads the next batch. To account for TTLs, the shard's log time is advanced by the wall time that
 * has elapsed since the backup. */
static void read_run(struct task *task)
{
    const struct restore *restore = task->job->state;
    const Norikv__V1__BackupShard *shard = restore->manifest->shards[manifest_index(task)]->summary;
    struct import *import = task->state;
    if (import->tree == NULL && (task->err = open_tree(task)) != NK_OK) {
        return;
    }
    uint64_t elapsed_ms = import->wall_ms - nk_min_u64(shard->wall_ms, import->wall_ms);
    uint64_t time_ms = shard->log_time_ms + elapsed_ms;
    nk_arena_reset(&import->arena);
    import->count = 0;
    import->sent = 0;
    enum nk_err err = NK_OK;
    while (err == NK_OK && import->count < BATCH_RECORDS_MAX &&
           import->arena.used_bytes < BATCH_BYTES) {
        struct checkpoint_record exported;
        err = checkpoint_reader_next(archive_tree_reader(import->tree), time_ms, &exported);
        err = err == NK_OK ? add_item(task, &exported) : err;
    }
    import->at_end = err == NK_NOT_FOUND;
    if (err == NK_TOO_LARGE) {
        nk_text_add(&task->reason, "a key would exceed 1024 bytes with the new prefix");
        task->err = err;
    } else if (!import->at_end) {
        task->err = archive_tree_explain(import->tree, err, &task->reason);
    }
    qsort(import->items, import->count, sizeof *import->items, compare_items_by_shard);
}

/* Marks the task's shard as imported. Progress is recorded as the longest prefix of imported
 * shards, so that another admin process can resume after it. */
static void finish_import(struct task *task)
{
    struct job *job = task->job;
    const struct restore *restore = job->state;
    const struct import *import = task->state;

    /* A corrupt shard is skipped without being opened. */
    if (import->tree == NULL ||
        checkpoint_reader_may_lack_keyspaces(archive_tree_reader(import->tree))) {
        mark_incomplete_source(job, restore->manifest->shards[manifest_index(task)]->summary->id);
    }
    restore->shard_progress[manifest_index(task)].finished = true;
    uint32_t *done = &job->record->shards_done;
    for (; *done < restore->manifest->n_shards && restore->shard_progress[*done].finished;
         ++*done) {
        job->operation->keys += restore->shard_progress[*done].keys;
        job->operation->keys_written += restore->shard_progress[*done].written;
    }
}

static void count_written(struct task *task, struct nk_bytes response)
{
    const struct restore *restore = task->job->state;
    Norikv__Internal__V1__RestoreOutcome *outcome =
        norikv__internal__v1__restore_outcome__unpack(NULL, response.size, response.data);
    restore->shard_progress[manifest_index(task)].written += outcome != NULL ? outcome->written : 0;
    message_free(outcome);
}

static void send_batch(struct task *task);

/* Fails the job unless the backup's keys belong to the backup's record, or the operator has named
 * their destination. A backup can pair the record of one tenant with the keys of another. */
static bool check_owner_of_keys(struct job *job, uint64_t instance)
{
    const struct restore *restore = job->state;
    if (job->record->restore->new_keyspace[0] != '\0' ||
        instance == restore_keyspaces_instance_in_backup(restore->manifest, source_keyspace(job))) {
        return true;
    }
    job_fail(job,
             "the keyspace %s was not ready when %s was made, so its keys may belong to another "
             "tenant; use another backup, or choose a name with --as, which may be the same name",
             source_keyspace(job), job->operation->backup_id);
    return false;
}

static void send_chunk(struct task *task)
{
    struct import *import = task->state;
    ProtobufCBinaryData packed = import->items[import->sent++].record->value;
    keyspace_write *write =
        norikv__internal__v1__keyspace_write__unpack(NULL, packed.len, packed.data);
    NK_ASSERT(write != NULL);
    if (check_owner_of_keys(task->job, write->new_instance)) {
        keyspace_write renamed = *write;
        renamed.new_instance = 0;
        send_to_copy(task, &renamed, send_batch);
    }
    message_free(write);
}

static void send_items(struct task *task)
{
    struct import *import = task->state;
    Norikv__Internal__V1__RestoredRecord *records[COMMAND_RECORDS_MAX];
    restore_command command = command_of(task->job, STEP(IMPORT));
    command.records = records;
    uint32_t shard = import->items[import->sent].shard;
    command.fence = fence_of(task->job, shard);
    size_t bytes = 0;
    while (import->sent < import->count && import->items[import->sent].shard == shard &&
           command.n_records < COMMAND_RECORDS_MAX && bytes < COMMAND_BYTES) {
        /* A chunk of a keyspace needs a command of its own. Chunks follow all other records. */
        if (command.n_records > 0 && import->items[import->sent].record->keyspace) {
            break;
        }
        Norikv__Internal__V1__RestoredRecord *record = import->items[import->sent++].record;
        records[command.n_records++] = record;
        bytes += record->key.len + record->value.len;
    }
    send_command(task, shard, &command, send_batch);
}

static bool can_send_items(const struct task *task)
{
    const struct import *import = task->state;
    return import->sent < import->count &&
           !needs_fence(task->job, import->items[import->sent].shard);
}

static void receive_operation_number(struct task *task)
{
    const struct import *import = task->state;
    uint32_t shard = import->items[import->sent].shard;
    const Norikv__Internal__V1__ReadPoint *point =
        task_succeeded(task) ? task_response(task, &norikv__internal__v1__read_point__descriptor)
                             : NULL;
    if (point == NULL) {
        return;
    }
    if (needs_fence(task->job, shard)) {
        save_fence(task->job, shard, point->restore_operation + 1);
    }
    send_batch(task);
}

static void send_batch(struct task *task)
{
    const struct restore *restore = task->job->state;
    const struct system_record *state = task->job->admin->state;
    struct import *import = task->state;
    if (!task_succeeded(task)) {
        return;
    }
    task->on_response = NULL;
    if (import->has_keyspaces && exposes_keyspaces(task->job)) {
        report_exposure(task->job);
    } else if (!system_record_is_complete(state, restore->fences_ticket)) {
        task_await_record(task, state, restore->fences_ticket, send_batch);
    } else if (import->sent < import->count && !can_send_items(task)) {
        task_read_point(task, import->items[import->sent].shard, NULL, receive_operation_number);
    } else if (import->sent < import->count) {
        task->on_response = range_of(task->job) != NULL ? count_written : NULL;
        for (size_t i = 0; i < COMMANDS_PARALLEL && can_send_items(task); i++) {
            (source_keyspace(task->job) != NULL ? send_chunk : send_items)(task);
        }
    } else if (import->at_end && source_keyspace(task->job) != NULL && !import->has_keyspaces) {
        report_missing_keyspace(task->job);
    } else if (import->at_end) {
        finish_import(task);
    } else {
        import->wall_ms = cluster_wall_ms(task->job);
        task_run_on_worker(task, read_run, send_batch);
    }
}

static size_t count_imports(struct job *job)
{
    struct restore *restore = job->state;
    size_t count = restore->manifest->n_shards;
    for (size_t i = 0; i < restore->manifest->summary->n_missing_shards; i++) {
        mark_incomplete_source(job, restore->manifest->summary->missing_shards[i]);
    }
    restore->first = nk_min_size(job->record->shards_done, count);
    restore->shard_progress = nk_alloc_zero(count + 1, sizeof *restore->shard_progress);
    bool is_empty = restore->limit.size > 0 && nk_bytes_compare(nk_buf_bytes(&restore->start),
                                                                nk_buf_bytes(&restore->limit)) >= 0;
    return is_empty ? 0 : count - restore->first;
}

static void import_shard(struct task *task)
{
    const struct restore *restore = task->job->state;
    const Norikv__V1__Operation *operation = task->job->operation;
    struct import *import = task->state;
    uint32_t id = restore->manifest->shards[manifest_index(task)]->summary->id;
    for (size_t i = 0; i < operation->n_corrupt_shards; i++) {
        import->at_end |= operation->corrupt_shards[i] == id;
    }
    send_batch(task);
}

static void save_progress(struct job *job)
{
    if (job->record->stage == STAGE_IMPORT && job->step_begun) {
        job_save(job);
    }
}

/* ---- Completion ---- */

/* Adds the schedules of the backup in the paused state, unless a schedule of the same name exists.
 * They are saved together with the next stage. */
static void restore_schedules(struct job *job)
{
    const struct restore *restore = job->state;
    for (size_t i = 0; i < restore->manifest->n_schedules && is_full_restore(job); i++) {
        Norikv__V1__Schedule schedule = *restore->manifest->schedules[i];
        char memory[1];
        struct nk_text ignored;
        nk_text_init(&ignored, memory, sizeof memory);
        schedule.paused = true;
        if (schedules_find(job->admin, schedule.name) == NULL) {
            (void)schedules_put(job->admin, &schedule, &ignored);
        }
    }
}

/* Returns whether the users of the backup are authenticated or have been reviewed. */
static bool trusts_users(const struct job *job)
{
    const struct restore *restore = job->state;
    return restore->manifest->summary->key_id[0] != '\0' ||
           job->record->restore->users_digest.len > 0;
}

/* Returns the permissions that a full restore gives to anonymous clients. An attacker could have
 * changed them in the manifest, so they require the same trust as the other users. */
static Norikv__V1__User restored_permissions(const struct job *job)
{
    const struct restore *restore = job->state;
    return trusts_users(job) && knows_source_permissions(job)
               ? users_anonymous_to_restore(restore->manifest)
               : users_denied_anonymous();
}

static size_t count_user_restores(struct job *job)
{
    const struct restore *restore = job->state;
    return is_full_restore(job) &&
           (restore->manifest->n_users > 0 ||
            (job->admin->context->secret != NULL && !restored_permissions(job).admin));
}

/* Appends to the operation's warning, unless an earlier attempt has already done so. `command` is
 * NULL, or completes the warning and is bound to this cluster. */
static void append_warning(struct job *job, const char *warning, const char *command)
{
    const char *previous = job->operation->warning;
    if (strstr(previous, warning) == NULL) {
        char memory[2 * ADMIN_TEXT_SIZE];
        struct nk_text text;
        nk_text_init(&text, memory, sizeof memory);
        nk_text_printf(&text, "%s%s%s", previous, previous[0] != '\0' ? "; " : "", warning);
        if (command != NULL) {
            char option[NK_CLUSTER_OPTION_SIZE];
            nk_text_printf(&text, " %s%s", command,
                           nk_cluster_option(job->admin->identity.cluster_id, option));
        }
        message_set_text(&job->operation->warning, memory);
    }
}

static void restore_records(struct task *task);

/* Until a gateway has loaded a record, it lists the keyspace as having none. */
static void await_new_records(struct task *task)
{
    task_pause(task, NK_USERS_POLL_INTERVAL_US, restore_records);
}

/* No gateway may still admit an unconfirmed user when the keys arrive. */
static void await_unconfirmed_users(struct task *task)
{
    task_pause(task, NK_USERS_PROPAGATION_US, restore_records);
}

/* Makes doubtful users unconfirmed, and adds the missing records of the restored keyspaces. A write
 * conflict discards the changes, so this function runs again after the save. */
static void add_restored_keyspaces(struct task *task)
{
    struct job *job = task->job;
    struct admin *admin = job->admin;
    const struct restore *restore = job->state;
    const Norikv__Internal__V1__RestoreShardsRequest *selection = selection_of(job);
    keyspaces_migrate(admin);
    const uint32_t *shards = selection != NULL ? selection->shards : NULL;
    size_t shard_count = selection != NULL ? selection->n_shards : 0;
    struct nk_buf doubtful = find_doubtful_users(job);
    Norikv__V1__KeyspaceAccess **accesses = (Norikv__V1__KeyspaceAccess **)(void *)doubtful.data;
    size_t doubtful_count = doubtful.size / sizeof(Norikv__V1__KeyspaceAccess *);
    for (size_t i = 0; i < doubtful_count; i++) {
        accesses[i]->unconfirmed = true;
    }
    nk_buf_deinit(&doubtful);
    if (doubtful_count > 0) {
        append_warning(job,
                       "some users are unconfirmed and have no access, because the restored keys "
                       "may belong to other tenants; for the remedy, run",
                       "norikvctl status");
        task_await_record(task, admin->users, system_record_save(admin->users),
                          await_unconfirmed_users);
        return;
    }
    if (!keyspaces_are_enabled(admin)) {
        return;
    }
    size_t count = users_stored(admin)->n_keyspaces;
    if (source_keyspace(job) != NULL) {
        if (check_name_is_not_reused(job) &&
            !restore_keyspaces_add_copy(admin, restore->manifest, source_keyspace(job),
                                        job->record->restore->new_keyspace, copy_id_of(job))) {
            job_fail(job, "a cluster can have at most %zu keyspaces", NK_KEYSPACES_MAX);
        }
    } else if (restore_keyspaces_add_records(admin, restore->manifest, shards, shard_count) > 0) {
        append_warning(job,
                       "some restored keyspaces are not served, because their names belong to "
                       "other keyspaces; to find them, run",
                       "norikvctl keyspace list");
    }

    /* The manifest of an earlier release names only the keyspaces that have users. */
    if (is_full_restore(job) && !restore->manifest->has_records) {
        users_stored(admin)->needs_survey = true;
        (void)system_record_save_indexed(admin->users);
    }
    if (users_stored(admin)->n_keyspaces > count) {
        task_await_record(task, admin->users, system_record_save(admin->users), await_new_records);
    }
}

static size_t count_records_of_shards(struct job *job)
{
    return closes_shards(job);
}

static size_t count_records_of_copy(struct job *job)
{
    return source_keyspace(job) != NULL;
}

static void restore_records(struct task *task)
{
    task_load_users(task, add_restored_keyspaces);
}

/* Replaces the default permissions of anonymous clients, and adds the other users from the backup
 * exactly once if they can be trusted. The list is saved together with the ID of this operation, so
 * that a repeated attempt can be detected. */
static void add_restored_users(struct task *task)
{
    struct job *job = task->job;
    const struct restore *restore = job->state;
    struct system_record *record = job->admin->users;
    Norikv__Internal__V1__UserList *list = users_stored(job->admin);
    if (job->admin->context->secret == NULL) {
        /* A gateway without a secret would serve no data after its next restart. */
        append_warning(job,
                       "the users were not restored, because access control requires "
                       "cluster.secret_file",
                       NULL);
        return;
    }
    if (!trusts_users(job)) {
        append_warning(job,
                       "the users were not restored because the backup is not authenticated, "
                       "and anonymous lost its default permissions; list the users with "
                       "norikvctl user list --backup and add them again, or run",
                       "norikvctl user set anonymous --admin");
    } else if (!knows_source_permissions(job)) {
        append_warning(job,
                       "anonymous lost its default permissions because the backup does not record "
                       "whether auth.required was set; to grant access, run",
                       "norikvctl user set anonymous");
    } else if (source_permissions(job).admin && !restored_permissions(job).admin) {
        append_warning(job,
                       "anonymous is not an administrator, because the backup has users and "
                       "does not grant that role; to grant access, use --secret-file to run",
                       "norikvctl user set anonymous");
    }

    if (list->restored_through >= job->operation->id) {
        return;
    }
    keyspaces_migrate(job->admin);
    bool has_default_permissions = nk_user_list_is_new(list);
    if (trusts_users(job)) {
        users_restore(job->admin, restore->manifest->users, restore->manifest->n_users);
        if (list->has_records && nk_user_list_has_unbound_users(list)) {
            append_warning(job,
                           "some certificate users have no issuer and cannot log in; put the "
                           "authorities that sign their certificates into FILE, and run",
                           "norikvctl user bind FILE");
        }
    }

    /* This entry comes last, so that it cannot displace a user from a full list. If it cannot be
     * stored, the denial remains. */
    if (has_default_permissions) {
        Norikv__V1__User denied = users_denied_anonymous();
        Norikv__V1__User restored = restored_permissions(job);
        users_restore_anonymous(job->admin, &denied);
        users_restore_anonymous(job->admin, &restored);
    }

    /* Even if the users have not been restored, their clients must not become anonymous. */
    users_restore_history(job->admin, restore->manifest);

    /* A write conflict discards the changes, so this function runs again after the save to
     * check whether it succeeded. */
    list->restored_through = job->operation->id;
    task_await_record(task, record, system_record_save(record), add_restored_users);
}

static void restore_users(struct task *task)
{
    task_load_users(task, add_restored_users);
}

/* A partial restore also waits if it depends on anonymous access being restricted, because an
 * operator may have restricted it just now. */
static size_t count_waits_before_import(struct job *job)
{
    return is_full_restore(job) || !source_permissions(job).admin;
}

/* A job that resumes in the last stage waits there, because its record does not show that it has
 * waited before the import. */
static size_t count_waits_before_opening(struct job *job)
{
    return is_full_restore(job) && !((struct restore *)job->state)->gateways_have_users;
}

static void finish_wait(struct job *job)
{
    ((struct restore *)job->state)->gateways_have_users = true;
}

static void pause_if_users_exist(struct task *task)
{
    if (users_stored(task->job->admin)->n_users > 0) {
        task_pause(task, NK_USERS_PROPAGATION_US, task_finish);
    }
}

/* Gives the gateways time to load the users, so that they enforce access control before clients can
 * reach the restored keys. It checks the cluster's users, because the manifest is not loaded if the
 * job resumes in the last stage. */
static void wait_for_gateways(struct task *task)
{
    task_load_users(task, pause_if_users_exist);
}

static void report_restore_result(struct job *job)
{
    const Norikv__V1__Operation *operation = job->operation;
    nk_free(job->record->may_lack_keyspaces);
    job->record->may_lack_keyspaces = NULL;
    job->record->n_may_lack_keyspaces = 0;
    if (selection_of(job) != NULL) {
        job_set_message(job,
                        "the selected shards were restored from %s; shards: %zu, keys: %" PRIu64,
                        operation->backup_id, selection_of(job)->n_shards, operation->keys);
    } else if (source_keyspace(job) != NULL) {
        job_set_message(job, "keyspace %s was restored from %s; keys: %" PRIu64,
                        target_keyspace(job), operation->backup_id, operation->keys);
    } else if (is_full_restore(job)) {
        job_set_message(job, "%s was restored; keys: %" PRIu64, operation->backup_id,
                        operation->keys);
    } else {
        job_set_message(job, "keys written: %" PRIu64 " of %" PRIu64 " in the selected range of %s",
                        operation->keys_written, operation->keys, operation->backup_id);
    }
}

/* Returns the number of shards to reopen after a failure. The shards remain closed if any keys may
 * have been imported, because clients would see incomplete data. */
static size_t count_shards_to_reopen(struct job *job)
{
    bool may_have_imported = job->record->resumes || job->record->stage > STAGE_CLOSE;
    if (selection_of(job) != NULL && may_have_imported) {
        message_set_text(&job->operation->warning,
                         "the selected shards reject clients until you repeat the command, restore "
                         "them from another backup with --replace, or run norikvctl accept");
    } else if (is_full_restore(job) && may_have_imported) {
        message_set_text(
            &job->operation->warning,
            "the cluster rejects clients until you restore the same backup again, restore its "
            "shards from another backup with --shards and --replace, or run norikvctl accept");
    }
    return job->record->stage == STAGE_CLOSE && !may_have_imported ? count_shards(job) : 0;
}

/* A shard that rejects the command, for example because an operator has accepted it, must not
 * prevent the other shards from being reopened. */
static void ignore_result(struct task *)
{
}

static void wait_for_space_reports(struct task *task)
{
    task_pause(task, NK_SPACE_REPORT_AGE_US_MAX, ignore_result);
}

static void abandon_shard(struct task *task)
{
    restore_command command = command_of(task->job, STEP(ABANDON));
    send_command(task, shard_of_task(task), &command, ignore_result);
}

static void release_task(struct task *task)
{
    struct import *import = task->state;
    if (import->tree != NULL) {
        archive_tree_close(&import->tree);
        nk_arena_deinit(&import->arena);
        nk_free(import->items);
    }
}

static void release_restore(struct job *job)
{
    struct restore *restore = job->state;
    verifier_deinit(&restore->verifier);
    restore_space_deinit(&restore->space);
    if (restore->backup_hash != 0) {
        nk_arena_deinit(&restore->arena);
    }
    nk_buf_deinit(&restore->start);
    nk_buf_deinit(&restore->limit);
    nk_free(restore->shard_progress);
}

static const struct step steps[] = {
    {.name = "reading the time", .count = count_unless_opening, .begin = read_cluster_time},
    {.name = "reading the manifest", .count = count_load, .begin = load_manifest},
    {.name = "checking anonymous access", .count = count_unless_opening, .begin = check_exposure},
    {"checking for existing keys", STAGE_CHECK_EMPTY, count_shards, SHARDS_PARALLEL,
     check_shard_is_empty, precheck_space},
    {"checking the free space", STAGE_CHECK_EMPTY, count_space_waits, 1, wait_for_space_reports,
     NULL},
    {"checking the free space", STAGE_CHECK_EMPTY, count_shards_to_recheck, SHARDS_PARALLEL,
     check_shard_is_empty, check_space},
    {"closing shards", STAGE_CLOSE, count_shards, SHARDS_PARALLEL, close_shard, NULL},
    {"checking for existing keys", STAGE_CLOSE, count_shards, SHARDS_PARALLEL, check_shard_is_empty,
     NULL},
    {"creating a copy of the keyspace", STAGE_CLOSE, count_copies, 1, start_copy, NULL},
    {"verifying files", STAGE_CLOSE, verifier_count_tasks, VERIFIER_PARALLELISM,
     verifier_start_task, report_corruption},
    /* The copy may have been discarded as idle during a long verification. */
    {"creating a copy of the keyspace", STAGE_IMPORT, count_copies, 1, start_copy, NULL},
    {"deleting existing keys", STAGE_IMPORT, count_shards_to_clear, SHARDS_PARALLEL, clear_shard,
     NULL},
    {"recording keyspaces", STAGE_IMPORT, count_records_of_shards, 1, restore_records, NULL},
    {"restoring users", STAGE_IMPORT, count_user_restores, 1, restore_users, NULL},
    {"waiting for gateways", STAGE_IMPORT, count_waits_before_import, 1, wait_for_gateways,
     finish_wait},
    {"restoring shards", STAGE_IMPORT, count_imports, IMPORT_PARALLEL, import_shard,
     restore_schedules},
    {"recording the keyspace", STAGE_IMPORT, count_records_of_copy, 1, restore_records, NULL},
    {"publishing the keyspace", STAGE_OPEN, count_copies, 1, publish_copy, NULL},
    {"fencing imports", STAGE_OPEN, count_fences, SHARDS_PARALLEL, fence_shard, clear_fences},
    {"waiting for gateways", STAGE_OPEN, count_waits_before_opening, 1, wait_for_gateways, NULL},
    {"opening shards", STAGE_OPEN, count_shards, SHARDS_PARALLEL, open_shard,
     report_restore_result},
    {0},
};

static const struct step cleanup[] = {
    {"discarding the copy of the keyspace", 0, count_copies, 1, discard_copy, NULL},
    {"fencing imports", 0, count_fences, SHARDS_PARALLEL, fence_shard, clear_fences},
    {"opening shards", 0, count_shards_to_reopen, SHARDS_PARALLEL, abandon_shard, NULL},
    {0},
};

const struct job_type restore_job_type = {
    .steps = steps,
    .cleanup = cleanup,
    .final_stage = STAGE_OPEN,
    .state_size = sizeof(struct restore),
    .task_state_size = sizeof(struct import),
    .release = release_restore,
    .release_task = release_task,
    .each_second = save_progress,
    .must_finish = true,
};
