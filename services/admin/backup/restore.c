/* A restore writes the records of a backup through the logs of the shards (README.md, D5):
 *
 *   1  look     no shard has keys
 *   2  close    each shard enters a new term, and serves no clients
 *      look     again: a client may have been faster
 *      verify   all objects of the backup are whole
 *   3  import   the records that are missing; then schedules and users
 *   4  wait     until the gateways have the users
 *      open
 *
 * A restore of a range only verifies and imports. */

#include "services/admin/backup/job_types.h"

#include <inttypes.h>
#include <stdlib.h>

#include "common/base/alloc.h"
#include "common/base/hash.h"
#include "common/base/injected_bug.h"
#include "common/service/users.h"
#include "services/admin/backup/verify.h"
#include "services/admin/backup/schedules.h"
#include "services/admin/state/users.h"
#include "services/shardhost/kv/kv.h"
#include "services/admin/backup/manager.h"

#define STAGE_LOOK          1
#define STAGE_CLOSE         2
#define STAGE_IMPORT        3
#define STAGE_OPEN          4

#define SHARDS_PARALLEL     ((size_t)32)
#define IMPORT_PARALLEL     ((size_t)4)
#define BATCH_BYTES         ((size_t)NK_MIB) /* that one job reads */
#define BATCH_RECORDS_MAX   ((size_t)8192)
#define COMMAND_BYTES       ((size_t)(256 * NK_KIB))
#define COMMAND_RECORDS_MAX ((size_t)512)
#define COMMANDS_PARALLEL   ((size_t)32) /* of one task */

#define STEP(name)          NORIKV__INTERNAL__V1__RESTORE_COMMAND__STEP__##name

typedef Norikv__Internal__V1__RestoreCommand restore_command;

struct restore {
    struct verifier verifier;
    struct archive archive;
    struct nk_arena arena; /* of the manifest, if there is one */
    Norikv__Internal__V1__Manifest *manifest;
    uint64_t backup_hash;
    uint64_t term_min;

    /* The median of the nodes' wall clocks, and the monotonic time at which it was received. */
    uint64_t cluster_wall_ms;
    uint64_t cluster_wall_at_us;
    struct nk_buf start; /* of the range, with its prefix */
    struct nk_buf limit;
    size_t first; /* the shard of the manifest with which this process began */
    struct tally {
        bool ended;
        uint64_t keys;
        uint64_t written;
    } * tallies; /* one for each shard of the manifest */
};

struct item {
    uint32_t shard;
    size_t order;
    Norikv__Internal__V1__RestoredRecord *record;
};

/* Of a task that imports one shard of the backup. */
struct import {
    struct archive_tree *tree;
    struct kv_export *export;
    uint64_t wall_ms;      /* of the batch */
    struct nk_arena arena; /* its records, once there is a tree */
    struct item *items;    /* by shard */
    size_t count;
    size_t sent;
    bool at_end;
};

static struct nk_bytes bytes_of(ProtobufCBinaryData data)
{
    return nk_bytes_of(data.data, data.len);
}

static const Norikv__V1__RestoreRange *range_of(const struct job *job)
{
    return job->order->restore->range;
}

/* ---- The time of this cluster ----
 *
 * The age of the backup is subtracted from every TTL. It is computed from the median of the nodes'
 * wall clocks, because keys would expire early if the clock of this node were ahead. */

static size_t count_time_reads(struct job *job)
{
    return job->order->stage < STAGE_OPEN;
}

static void receive_cluster_time(struct task *task)
{
    struct restore *restore = task->job->state;
    const Norikv__Internal__V1__ReadPoint *point =
        task_succeeded(task) ? task_response(task, &norikv__internal__v1__read_point__descriptor)
                             : NULL;
    if (point != NULL) {
        restore->cluster_wall_ms = point->wall_low_ms != 0 ? point->wall_low_ms : point->wall_ms;
        restore->cluster_wall_at_us = nk_mono_us(&task->job->admin->env->clock);
    }
}

static void read_cluster_time(struct task *task)
{
    uint32_t system_shard = task->job->admin->identity.total_shards;
    task_read_point(task, system_shard, false, receive_cluster_time);
}

static uint64_t cluster_wall_ms(const struct job *job)
{
    const struct restore *restore = job->state;
    uint64_t elapsed_us = nk_mono_us(&job->admin->env->clock) - restore->cluster_wall_at_us;
    return restore->cluster_wall_ms + elapsed_us / NK_US_PER_MS;
}

/* ---- The backup ---- */

/* The bounds of the range within the keys that begin with its prefix. */
static void set_bounds(struct restore *restore, const Norikv__V1__RestoreRange *range)
{
    struct nk_bytes prefix = bytes_of(range->prefix);
    struct nk_bytes start = bytes_of(range->start);
    nk_buf_append(&restore->start, nk_bytes_compare(start, prefix) > 0 ? start : prefix);
    struct nk_buf *limit = &restore->limit;
    nk_buf_append(limit, prefix);
    while (limit->size > 0 && ++limit->data[limit->size - 1] == 0) {
        limit->size--;
    }
    if (range->end.len > 0 &&
        (limit->size == 0 || nk_bytes_compare(bytes_of(range->end), nk_buf_bytes(limit)) < 0)) {
        nk_buf_clear(limit);
        nk_buf_append(limit, bytes_of(range->end));
    }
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
    if (task->err == NK_OK) {
        restore->verifier.archive = &restore->archive;
        verifier_add_backup(&restore->verifier, restore->manifest);
    }
}

static void loaded(struct task *task)
{
    struct restore *restore = task->job->state;
    if (!task_succeeded(task)) {
        return;
    }
    const Norikv__V1__Backup *summary = restore->manifest->summary;
    if (!summary->whole && summary->total_shards > 1 && range_of(task->job) == NULL) {
        job_fail(task->job, "%s has only one shard: restore it as a range, with the prefix \"\"",
                 summary->id);
    }
    restore->term_min = cluster_wall_ms(task->job) / NK_MS_PER_SEC;
    for (size_t i = 0; i < restore->manifest->n_shards; i++) {
        restore->term_min =
            nk_max_u64(restore->term_min, restore->manifest->shards[i]->summary->term + 1);
    }
    if (range_of(task->job) != NULL) {
        set_bounds(restore, range_of(task->job));
    }
}

/* Opening the shards needs no backup, and must not fail. */
static size_t count_load(struct job *job)
{
    struct restore *restore = job->state;
    restore->backup_hash = nk_xxh64(nk_bytes_of_string(job->operation->backup_id), 0) | 1;
    nk_arena_init(&restore->arena, 64 * NK_KIB, 4 * ARCHIVE_MANIFEST_BYTES_MAX);
    return job->order->stage < STAGE_OPEN;
}

static void load(struct task *task)
{
    task_run_on_worker(task, load_run, loaded);
}

static void judge_damage(struct job *job)
{
    const struct restore *restore = job->state;
    const Norikv__V1__Operation *operation = job->operation;
    bool *shards = nk_alloc_zero(NK_SHARDS_MAX, sizeof *shards);
    bool damaged = verifier_find_corruption(&restore->verifier, restore->manifest, shards);
    verifier_report_shards(job, shards);
    nk_free(shards);
    char memory[ADMIN_TEXT_SIZE];
    struct nk_text text;
    nk_text_init(&text, memory, sizeof memory);
    nk_text_add(&text, job->order->restore->skip_corrupt
                           ? "keys are missing: the backup is damaged in "
                           : "nothing was written: the backup is damaged in ");
    job_format_shards(operation->damaged_shards, operation->n_damaged_shards, &text);
    if (damaged && job->order->restore->skip_corrupt) {
        message_set_text(&job->operation->warning, memory);
    } else if (damaged) {
        job_fail(job, "%s", memory);
    }
}

/* ---- The shards of this cluster ---- */

static size_t count_shards(struct job *job)
{
    return range_of(job) == NULL ? job->admin->identity.total_shards : 0;
}

static void looked(struct task *task)
{
    struct job *job = task->job;
    const struct restore *restore = job->state;
    const Norikv__Internal__V1__ReadPoint *point =
        task_succeeded(task) ? task_response(task, &norikv__internal__v1__read_point__descriptor)
                             : NULL;
    if (point == NULL) {
        return;
    }
    job->order->resumes |= point->filled_from != 0;
    if (point->filled_from != 0 && point->filled_from != restore->backup_hash) {
        job_fail(job, "a restore of another backup has written keys and not ended: restore that "
                      "one again, or start the nodes on empty data directories");
    } else if (point->filled_from == 0 && point->has_keys) {
        job_fail(job,
                 "the cluster has keys: restore into a new cluster, or only a range (--prefix)");
    }
}

static void look(struct task *task)
{
    task_read_point(task, (uint32_t)task->index, true, looked);
}

static restore_command command_of(const struct job *job,
                                  Norikv__Internal__V1__RestoreCommand__Step step)
{
    const struct restore *restore = job->state;
    restore_command command = NORIKV__INTERNAL__V1__RESTORE_COMMAND__INIT;
    command.step = step;
    command.operation = range_of(job) == NULL ? job->operation->id : 0;
    command.backup = restore->backup_hash;
    command.term_min = step == STEP(CLOSE) ? restore->term_min : 0;
    return command;
}

/* A shard that has been closed has to be opened, however long that takes. */
static void send_command(struct task *task, uint32_t shard, const restore_command *command,
                         task_function *next)
{
    bool opens = command->step == STEP(OPEN) || command->step == STEP(ABANDON);
    struct nk_call call = {
        .callee = NK_CALLEE_LEADER,
        .shard = shard,
        .op = SHARD_OP(RESTORE),
        .patience_us = opens ? UINT64_MAX : JOB_CALL_TIMEOUT_US,
    };
    task_call(task, call, &command->base, next);
}

static void close_shard(struct task *task)
{
    restore_command command = command_of(task->job, STEP(CLOSE));
    send_command(task, (uint32_t)task->index, &command, task_finish);
}

static void open_shard(struct task *task)
{
    restore_command command = command_of(task->job, STEP(OPEN));
    send_command(task, (uint32_t)task->index, &command, task_finish);
}

/* ---- Importing ---- */

static size_t place_of(const struct task *task)
{
    return ((struct restore *)task->job->state)->first + task->index;
}

static ProtobufCBinaryData joined(struct nk_arena *arena, struct nk_bytes head,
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

/* NK_TOO_LARGE: the new name of the key is. */
static enum nk_err add_item(struct task *task, const struct kv_exported *exported)
{
    const struct restore *restore = task->job->state;
    const Norikv__V1__RestoreRange *range = range_of(task->job);
    struct import *import = task->state;
    uint32_t total_shards = task->job->admin->identity.total_shards;
    bool same_shards = restore->manifest->summary->total_shards == total_shards;
    struct nk_bytes head = {0};
    struct nk_bytes tail = exported->key;
    if (range != NULL && range->new_prefix.len > 0) {
        head = bytes_of(range->new_prefix);
        tail = nk_bytes_of(tail.data + range->prefix.len, tail.size - range->prefix.len);
    }
    Norikv__Internal__V1__RestoredRecord *record = nk_arena_alloc(&import->arena, sizeof *record);
    norikv__internal__v1__restored_record__init(record);
    record->key = joined(&import->arena, head, tail);
    record->value = joined(&import->arena, exported->value, (struct nk_bytes){0});
    record->ttl_ms = exported->ttl_ms;
    record->session = exported->session;
    uint32_t shard = !exported->session ? nk_shard_of_key(bytes_of(record->key), total_shards)
                     : same_shards      ? restore->manifest->shards[place_of(task)]->summary->id
                                        : nk_jump_hash(exported->key_hash, total_shards);
    import->items[import->count] = (struct item){shard, import->count, record};
    import->count++;
    restore->tallies[place_of(task)].keys += !exported->session;
    return record->key.len > NK_KEY_BYTES_MAX ? NK_TOO_LARGE : NK_OK;
}

static int by_shard(const void *a, const void *b)
{
    const struct item *left = a;
    const struct item *right = b;
    return left->shard != right->shard
               ? (left->shard > right->shard) - (left->shard < right->shard)
               : (left->order > right->order) - (left->order < right->order);
}

static enum nk_err open_export(struct task *task)
{
    const struct restore *restore = task->job->state;
    struct import *import = task->state;
    nk_arena_init(&import->arena, 256 * NK_KIB, 0);
    import->items = nk_alloc(BATCH_RECORDS_MAX * sizeof *import->items);
    enum nk_err err =
        archive_tree_open(&restore->archive, restore->manifest->shards[place_of(task)],
                          ARCHIVE_CACHE_FOR_ITERATING, &import->tree, &task->reason);
    if (err == NK_OK) {
        bool with_sessions = range_of(task->job) == NULL && !NK_BUG_INJECTED(sessions_not_restored);
        kv_export_open(archive_tree_db(import->tree), nk_buf_bytes(&restore->start),
                       nk_buf_bytes(&restore->limit), with_sessions, &import->export);
    }
    return err;
}

/* Log time has gone on since the backup, as far as the wall clocks of then and now can tell. */
static void read_run(struct task *task)
{
    const struct restore *restore = task->job->state;
    const Norikv__V1__BackupShard *shard = restore->manifest->shards[place_of(task)]->summary;
    struct import *import = task->state;
    if (import->tree == NULL && (task->err = open_export(task)) != NK_OK) {
        return;
    }
    uint64_t passed_ms = import->wall_ms - nk_min_u64(shard->wall_ms, import->wall_ms);
    uint64_t time_ms = shard->log_time_ms + (NK_BUG_INJECTED(ttl_stands_still) ? 0 : passed_ms);
    nk_arena_reset(&import->arena);
    import->count = 0;
    import->sent = 0;
    enum nk_err err = NK_OK;
    while (err == NK_OK && import->count < BATCH_RECORDS_MAX &&
           import->arena.used_bytes < BATCH_BYTES) {
        struct kv_exported exported;
        err = kv_export_next(import->export, time_ms, &exported);
        err = err == NK_OK ? add_item(task, &exported) : err;
    }
    import->at_end = err == NK_NOT_FOUND;
    if (err == NK_TOO_LARGE) {
        nk_text_add(&task->reason, "with the new prefix a key would have more than 1024 bytes");
        task->err = err;
    } else if (!import->at_end) {
        task->err = archive_tree_explain(import->tree, err, &task->reason);
    }
    qsort(import->items, import->count, sizeof *import->items, by_shard);
}

/* The journal has how many shards of the backup are done, from the first one on, and their keys. */
static void end_import(struct task *task)
{
    struct job *job = task->job;
    const struct restore *restore = job->state;
    restore->tallies[place_of(task)].ended = true;
    uint32_t *done = &job->order->shards_done;
    for (; *done < restore->manifest->n_shards && restore->tallies[*done].ended; ++*done) {
        job->operation->keys += restore->tallies[*done].keys;
        job->operation->keys_written += restore->tallies[*done].written;
    }
}

static void count_written(struct task *task, struct nk_bytes response)
{
    const struct restore *restore = task->job->state;
    Norikv__Internal__V1__RestoreOutcome *outcome =
        norikv__internal__v1__restore_outcome__unpack(NULL, response.size, response.data);
    restore->tallies[place_of(task)].written += outcome != NULL ? outcome->written : 0;
    message_free(outcome);
}

static void send_batch(struct task *task);

static void send_items(struct task *task)
{
    struct import *import = task->state;
    Norikv__Internal__V1__RestoredRecord *records[COMMAND_RECORDS_MAX];
    restore_command command = command_of(task->job, STEP(IMPORT));
    command.wall_ms = UINT64_MAX;
    command.records = records;
    uint32_t shard = import->items[import->sent].shard;
    size_t bytes = 0;
    while (import->sent < import->count && import->items[import->sent].shard == shard &&
           command.n_records < COMMAND_RECORDS_MAX && bytes < COMMAND_BYTES) {
        Norikv__Internal__V1__RestoredRecord *record = import->items[import->sent++].record;
        records[command.n_records++] = record;
        bytes += record->key.len + record->value.len;
    }
    send_command(task, shard, &command, send_batch);
}

static void send_batch(struct task *task)
{
    struct import *import = task->state;
    if (!task_succeeded(task)) {
        return;
    }
    if (import->sent < import->count) {
        for (size_t i = 0; i < COMMANDS_PARALLEL && import->sent < import->count; i++) {
            send_items(task);
        }
    } else if (import->at_end) {
        end_import(task);
    } else {
        import->wall_ms = cluster_wall_ms(task->job);
        task_run_on_worker(task, read_run, send_batch);
    }
}

static size_t count_imports(struct job *job)
{
    struct restore *restore = job->state;
    size_t count = restore->manifest->n_shards;
    restore->first = nk_min_size(job->order->shards_done, count);
    restore->tallies = nk_alloc_zero(count + 1, sizeof *restore->tallies);
    bool is_empty = restore->limit.size > 0 && nk_bytes_compare(nk_buf_bytes(&restore->start),
                                                                nk_buf_bytes(&restore->limit)) >= 0;
    return is_empty ? 0 : count - restore->first;
}

static void import_shard(struct task *task)
{
    const struct restore *restore = task->job->state;
    const Norikv__V1__Operation *operation = task->job->operation;
    struct import *import = task->state;
    uint32_t id = restore->manifest->shards[place_of(task)]->summary->id;
    for (size_t i = 0; i < operation->n_damaged_shards; i++) {
        import->at_end |= operation->damaged_shards[i] == id;
    }
    task->on_response = range_of(task->job) != NULL ? count_written : NULL;
    send_batch(task);
}

static void save_progress(struct job *job)
{
    if (job->order->stage == STAGE_IMPORT && job->step_begun) {
        job_save(job);
    }
}

/* ---- The end ---- */

/* They are saved together with the next stage. */
static void restore_schedules(struct job *job)
{
    const struct restore *restore = job->state;
    for (size_t i = 0; i < restore->manifest->n_schedules && range_of(job) == NULL; i++) {
        Norikv__V1__Schedule schedule = *restore->manifest->schedules[i];
        char memory[1];
        struct nk_text ignored;
        nk_text_init(&ignored, memory, sizeof memory);
        schedule.paused = true;
        if (schedules_find(job->admin, schedule.name) == NULL) {
            (void)!schedules_put(job->admin, &schedule, &ignored); /* this cluster's come first */
        }
    }
}

static size_t count_user_restores(struct job *job)
{
    const struct restore *restore = job->state;
    return range_of(job) == NULL && restore->manifest->n_users > 0;
}

/* Adds the users of the backup exactly once. In the admin state, they are saved together with the
 * next stage. Under their own key, they are saved together with the ID of this operation. */
static void add_restored_users(struct task *task)
{
    struct job *job = task->job;
    const struct restore *restore = job->state;
    struct system_record *record = user_store_record(job->admin->users);
    Norikv__Internal__V1__UserList *list =
        record != job->admin->state ? system_record_value(record) : NULL;
    if (list != NULL && list->restored_through >= job->operation->id) {
        return;
    }
    for (size_t i = 0; i < restore->manifest->n_users; i++) {
        users_restore(job->admin, restore->manifest->users[i]);
    }
    if (job->admin->context->secret == NULL) {
        message_set_text(&job->operation->warning,
                         "the backup has users, who count only with cluster.secret_file");
    }
    if (list != NULL) {
        /* A conflict discards the changes, so this function runs again to check the outcome. */
        list->restored_through = job->operation->id;
        task_await_record(task, record, system_record_save(record), add_restored_users);
    }
}

static void restore_users(struct task *task)
{
    task_load_users(task, add_restored_users);
}

static size_t count_waits(struct job *job)
{
    return range_of(job) == NULL && admin_state(job->admin)->n_users > 0;
}

static void wait_for_gateways(struct task *task)
{
    task_pause(task, NK_USERS_KNOWN_US, task_finish);
}

static void report(struct job *job)
{
    const Norikv__V1__Operation *operation = job->operation;
    if (range_of(job) == NULL) {
        job_set_message(job, "%s is restored; keys: %" PRIu64, operation->backup_id,
                        operation->keys);
    } else {
        job_set_message(job,
                        "keys written: %" PRIu64 " of the %" PRIu64 " that %s has in the range",
                        operation->keys_written, operation->keys, operation->backup_id);
    }
}

/* Shards that have no keys of the backup serve again, unless others have some. */
static size_t count_abandoned(struct job *job)
{
    bool wrote = job->order->resumes || job->order->stage > STAGE_CLOSE;
    if (range_of(job) == NULL && wrote) {
        message_set_text(&job->operation->warning,
                         "the cluster serves no clients until the same backup is restored again, "
                         "or its nodes are started on empty data directories");
    }
    return job->order->stage == STAGE_CLOSE && !wrote ? count_shards(job) : 0;
}

static void abandon_shard(struct task *task)
{
    restore_command command = command_of(task->job, STEP(ABANDON));
    send_command(task, (uint32_t)task->index, &command, task_finish);
}

static void release_task(struct task *task)
{
    struct import *import = task->state;
    if (import->tree != NULL) {
        kv_export_close(&import->export);
        archive_tree_close(&import->tree);
        nk_arena_deinit(&import->arena);
        nk_free(import->items);
    }
}

static void release(struct job *job)
{
    struct restore *restore = job->state;
    verifier_deinit(&restore->verifier);
    if (restore->backup_hash != 0) {
        nk_arena_deinit(&restore->arena);
    }
    nk_buf_deinit(&restore->start);
    nk_buf_deinit(&restore->limit);
    nk_free(restore->tallies);
}

static const struct step steps[] = {
    {.name = "reading the time", .count = count_time_reads, .begin = read_cluster_time},
    {.name = "reading the manifest", .count = count_load, .begin = load},
    {"looking for keys", STAGE_LOOK, count_shards, SHARDS_PARALLEL, look, NULL},
    {"closing shards", STAGE_CLOSE, count_shards, SHARDS_PARALLEL, close_shard, NULL},
    {"looking for keys", STAGE_CLOSE, count_shards, SHARDS_PARALLEL, look, NULL},
    {"verifying files", STAGE_CLOSE, verifier_count_tasks, VERIFIER_PARALLELISM,
     verifier_start_task, judge_damage},
    {"restoring shards", STAGE_IMPORT, count_imports, IMPORT_PARALLEL, import_shard, NULL},
    {"restoring users", STAGE_IMPORT, count_user_restores, 1, restore_users, restore_schedules},
    {"waiting for gateways", STAGE_OPEN, count_waits, 1, wait_for_gateways, NULL},
    {"opening shards", STAGE_OPEN, count_shards, SHARDS_PARALLEL, open_shard, report},
    {0},
};

static const struct step cleanup[] = {
    {"opening shards", 0, count_abandoned, SHARDS_PARALLEL, abandon_shard, NULL},
    {0},
};

const struct job_type restore_job_type = {
    .steps = steps,
    .cleanup = cleanup,
    .final_stage = STAGE_OPEN,
    .state_size = sizeof(struct restore),
    .task_state_size = sizeof(struct import),
    .release = release,
    .release_task = release_task,
    .each_second = save_progress,
    .must_finish = true,
};
