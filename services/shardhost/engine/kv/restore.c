/* A restore exports the records of a backup with kv_export, and imports them into a shard as
 * commands in its Raft log. The shard goes through these phases:
 *
 *   OPEN --close--> CLOSED --import or clear--> FILLING --open--> OPEN, restored
 *     ^--abandon------'                           ^
 *   OPEN --await--> AWAITING --import or clear----'
 *
 * "Accept" leads from every phase to OPEN. "Close" and "abandon" do not leave AWAITING, so that a
 * restore that fails early does not open a shard that a recovery has closed.
 *
 * An import writes only missing records, so every command is idempotent. Commands can also arrive
 * late from an admin process that has been replaced. Operation IDs increase, so the shard ignores
 * commands with a lower ID than the last one that it has seen. The imports of a range restore leave
 * the shard open, so they name the ID that the restore sets with "fence" when it ends.
 *
 * The exception is an import that names a survivor, which prepends its values to existing keys. It
 * is never repeated, because only a recovery appends it, as the first command of a restart. */

#include "restore.h"

#include "common/base/alloc.h"
#include "common/base/units.h"
#include "proto/binary.h"
#include "services/shardhost/engine/kv/keyspace/execute.h"
#include "services/shardhost/engine/kv/keyspace/export.h"

#include "change.h"
#include "expire.h"
#include "outcome.h"
#include "session.h"

typedef Norikv__Internal__V1__RestoreCommand restore_command;
typedef Norikv__Internal__V1__RestoredRecord restored_record;

/* ---- Commands ---- */

void kv_restore_key(struct kv_key *key, const restored_record *record)
{
    kv_key_make(key, record->session ? KV_SPACE_SESSION : KV_SPACE_USER,
                nk_bytes_of_binary(record->key));
}

struct kv_restore kv_restore(const struct kv *kv)
{
    return kv->restore;
}

/* Determines which of the command's records are missing from the tree. Continues after
 * NK_WOULD_BLOCK so that a single fetch can load all required blocks. */
static enum nk_err find_missing(struct kv *kv, const restore_command *command, bool *out_missing)
{
    enum nk_err outcome = NK_OK;
    for (size_t i = 0; i < command->n_records; i++) {
        struct kv_key key;
        struct lsm_entry entry;
        kv_restore_key(&key, command->records[i]);
        enum nk_err err = kv_read(kv, &key, &entry, NULL);
        if (err == NK_WOULD_BLOCK) {
            outcome = err;
        } else if (err != NK_OK && err != NK_NOT_FOUND) {
            return err;
        }
        out_missing[i] = err != NK_OK || !kv_entry_is_live(&entry, kv->time.log_ms);
    }
    return outcome;
}

static void write_record(struct kv *kv, struct lsm_sequence version, const restored_record *record,
                         uint64_t ttl_ms)
{
    if (record->session) {
        kv_session_add(kv, version, nk_bytes_of_binary(record->key),
                       nk_bytes_of_binary(record->value), ttl_ms);
    } else {
        kv_put_key(kv, version, nk_bytes_of_binary(record->key), nk_bytes_of_binary(record->value),
                   ttl_ms);
    }
}

/* A command in the format of 0.10.0 skips the sessions that 0.10.0 considered malformed,
 * because other replicas have already applied it in that way. */
static bool can_import(const restored_record *record, const struct kv_stamp *stamp)
{
    struct nk_bytes value = nk_bytes_of_binary(record->value);
    uint64_t key_hash;
    return !record->session || (kv_outcome_check(value, &key_hash) &&
                                (!stamp->uses_0_10_format || !kv_outcome_needs_0_11(value)));
}

static enum nk_err import_records(struct kv *kv, struct lsm_sequence version,
                                  const restore_command *command, const struct kv_stamp *stamp,
                                  struct kv_result *result)
{
    bool missing[KV_RESTORE_RECORDS_MAX];
    enum nk_err err = find_missing(kv, command, missing);
    if (err != NK_OK) {
        return err;
    }
    for (size_t i = 0; i < command->n_records; i++) {
        const restored_record *record = command->records[i];
        if (missing[i] && can_import(record, stamp)) {
            write_record(kv, version, record, record->ttl_ms);
            result->written += !record->session;
        }
    }
    return NK_OK;
}

/* Inserts the record's value before the current value of its key, which may be missing. Unlike
 * other commands, this needs the whole value, so it may read from disk on the calling thread. That
 * is acceptable because it happens once per recovery. */
static enum nk_err prepend_record(struct kv *kv, struct lsm_sequence version,
                                  const restored_record *record, struct kv_result *result)
{
    struct kv_key key;
    struct lsm_entry entry;
    struct nk_buf current = {0};
    kv_restore_key(&key, record);
    enum nk_err err = lsm_get(kv->db, kv_key_bytes(&key), LSM_DISK, &entry, &current);
    if (err == NK_OK || err == NK_NOT_FOUND) {
        struct nk_buf value = {0};
        nk_buf_append(&value, nk_bytes_of_binary(record->value));
        if (err == NK_OK && kv_entry_is_live(&entry, kv->time.log_ms)) {
            nk_buf_append(&value, nk_buf_bytes(&current));
        }
        if (value.size <= NK_VALUE_BYTES_MAX) {
            kv_put_key(kv, version, nk_bytes_of_binary(record->key), nk_buf_bytes(&value), 0);
        } else {
            result->err = NK_CONFLICT;
        }
        nk_buf_deinit(&value);
        err = NK_OK;
    }
    nk_buf_deinit(&current);
    return err;
}

static enum nk_err prepend_records(struct kv *kv, struct lsm_sequence version,
                                   const restore_command *command, struct kv_result *result)
{
    enum nk_err err = NK_OK;
    for (size_t i = 0; err == NK_OK && i < command->n_records; i++) {
        err = prepend_record(kv, version, command->records[i], result);
    }
    return err;
}

/* Returns the error with which the current state rejects an import, or NK_OK. */
static enum nk_err admit_import(struct kv_restore *restore, const restore_command *command)
{
    if (command->operation == 0) {
        bool fenced = command->fence != 0 && restore->operation >= command->fence;
        return fenced ? NK_CONFLICT : kv_phase_error(restore->phase);
    }
    if (restore->phase == KV_PHASE_OPEN || command->operation != restore->operation) {
        return NK_CONFLICT;
    }
    restore->phase = KV_PHASE_FILLING;
    return NK_OK;
}

/* Applies a close, open or abandon step. Returns false if the current state forbids it. */
static bool change_phase(struct kv_restore *restore, const restore_command *command)
{
    bool is_new = command->operation > restore->operation;
    if (command->operation < restore->operation) {
        /* A restore opens a shard only after all imports have succeeded, so the restore is complete
         * even if an operator has accepted the shard in the meantime. */
        return command->step == KV_RESTORE_STEP(OPEN) && restore->phase == KV_PHASE_OPEN;
    }
    if (command->step == KV_RESTORE_STEP(OPEN)) {
        if (!is_new && restore->phase != KV_PHASE_OPEN) {
            restore->phase = KV_PHASE_OPEN;
            restore->restored = true;
        }
        return !is_new;
    }
    if (command->step == KV_RESTORE_STEP(ABANDON)) {
        restore->phase = restore->phase == KV_PHASE_CLOSED ? KV_PHASE_OPEN : restore->phase;
    } else if (restore->phase == KV_PHASE_FILLING) {
        /* The records of two backups must not be mixed. */
        if (command->backup != 0 && command->backup != restore->backup) {
            return false;
        }
    } else if (is_new) {
        restore->phase = restore->phase == KV_PHASE_OPEN ? KV_PHASE_CLOSED : restore->phase;
        restore->backup = command->backup;
    }
    restore->operation = command->operation;
    return true;
}

/* Advances the operation ID for a clear step, so that a late duplicate cannot delete the records
 * that have been imported since. Returns false if the shard is not closed for this restore. */
static bool admit_clear(struct kv_restore *restore, const restore_command *command)
{
    if (restore->phase == KV_PHASE_OPEN || command->operation != restore->operation + 1) {
        return restore->phase == KV_PHASE_FILLING && command->operation == restore->operation;
    }
    restore->phase = KV_PHASE_FILLING;
    restore->operation = command->operation;
    restore->backup = command->backup;
    return true;
}

/* Deletes all records. The resulting state does not depend on the previous records, counters or
 * digest, so replicas that had diverged are identical afterward. Only the revision floor remains,
 * which is derived from the stamps of commands. */
static void clear_shard(struct kv *kv, struct lsm_sequence version)
{
    lsm_clear(kv->db);
    kv->digest = (struct kv_digest){.first = version.index};
    kv->independent = true;
    kv->divergence.state = KV_DIVERGENCE_NONE;
    kv->divergence.resolved_index = version.index;
    int64_t floor = kv->keyspaces.floor;
    kv->keyspaces = (struct kv_keyspaces){.floor = floor, .highest_revision = floor};

    /* A sweep that was planned earlier applies only if the total of removed records is unchanged.
     * No entry adds more than KV_RESTORE_RECORDS_MAX records, so this total is a new one. */
    uint64_t total = version.index * KV_RESTORE_RECORDS_MAX;
    kv->index = (struct kv_index){.added = total, .removed = total};
}

/* A shard that an earlier recovery has closed keeps its position, and a shard with an unfinished
 * restore remains closed for that restore. */
static void await_restore(struct kv_restore *restore, const restore_command *command)
{
    if (restore->phase == KV_PHASE_OPEN || restore->phase == KV_PHASE_CLOSED) {
        restore->phase = KV_PHASE_AWAITING;
        restore->survivor =
            (struct lsm_sequence){command->survivor->term, command->survivor->index};
        restore->survivor_wall_ms = command->survivor->wall_ms;
    }
}

/* Advancing the operation ID rejects the remaining imports of a restore in progress. */
static void accept_contents(struct kv_restore *restore)
{
    restore->operation += restore->phase != KV_PHASE_OPEN;
    restore->phase = KV_PHASE_OPEN;
    restore->restored = true;
}

/* Updates the state for a command, without changing any record. Returns the command's result. */
static enum nk_err advance_restore(struct kv_restore *restore, const restore_command *command)
{
    switch (command->step) {
    case KV_RESTORE_STEP(IMPORT):
        return admit_import(restore, command);
    case KV_RESTORE_STEP(CLEAR):
        return admit_clear(restore, command) ? NK_OK : NK_CONFLICT;
    case KV_RESTORE_STEP(AWAIT):
        await_restore(restore, command);
        return NK_OK;
    case KV_RESTORE_STEP(ACCEPT):
        accept_contents(restore);
        return NK_OK;
    case KV_RESTORE_STEP(RAISE_FLOOR):
        return NK_OK;
    case KV_RESTORE_STEP(FENCE):
        /* A closed shard needs no fence, because its number rises before it serves again. */
        if (restore->phase == KV_PHASE_OPEN) {
            restore->operation = nk_max_u64(restore->operation, command->operation);
        }
        return NK_OK;
    default:
        return change_phase(restore, command) ? NK_OK : NK_CONFLICT;
    }
}

void kv_restore_follow(struct kv_restore *restore, struct nk_bytes payload, struct nk_arena *arena)
{
    struct kv_command command;
    if (kv_command_has_op(payload, KV_OP_RESTORE) &&
        kv_command_decode(payload, arena, &command) == NK_OK &&
        kv_request_within_limits(&command)) {
        (void)advance_restore(restore, command.restore);
    }
}

static enum nk_err execute_import(struct kv *kv, struct lsm_sequence version,
                                  const struct kv_command *command, struct kv_result *result)
{
    if (command->keyspace != NULL) {
        return keyspace_execute(kv, version, command->keyspace, command->packed_keyspace, result);
    }
    return command->restore->survivor != NULL
               ? prepend_records(kv, version, command->restore, result)
               : import_records(kv, version, command->restore, &command->stamp, result);
}

/* A shard may have lost revisions whenever it is opened other than by abandoning a restore. */
static void update_keyspaces(struct kv *kv, struct lsm_sequence version,
                             const struct kv_command *command, bool was_open)
{
    if (command->restore->step == KV_RESTORE_STEP(AWAIT) ||
        command->restore->step == KV_RESTORE_STEP(RAISE_FLOOR)) {
        kv->keyspaces.recovered_id = kv->keyspaces.last_id;
    }
    bool opens = !was_open && kv->restore.phase == KV_PHASE_OPEN &&
                 command->restore->step != KV_RESTORE_STEP(ABANDON);
    if (was_open && kv->restore.phase != KV_PHASE_OPEN) {
        kv->keyspaces.closed_id = kv->keyspaces.last_id;
    } else if ((opens || command->restore->step == KV_RESTORE_STEP(RAISE_FLOOR)) &&
               (!command->stamp.uses_0_10_format || kv_has_revisions(kv))) {
        keyspace_raise_floor(kv, version, command->stamp.time.wall_ms);
        kv->keyspaces.may_lack_keyspaces |=
            command->restore->may_lack_keyspaces && kv_has_revisions(kv);
    }
}

enum nk_err kv_restore_execute(struct kv *kv, struct lsm_sequence version,
                               const struct kv_command *command, struct kv_result *result)
{
    const restore_command *restore = command->restore;
    bool was_open = kv->restore.phase == KV_PHASE_OPEN;

    /* The state must not change if the command has to be repeated after NK_WOULD_BLOCK. */
    struct kv_restore next = kv->restore;
    result->err = advance_restore(&next, restore);
    if (restore->step == KV_RESTORE_STEP(IMPORT) && result->err == NK_OK) {
        enum nk_err err = execute_import(kv, version, command, result);
        if (err != NK_OK) {
            return err;
        }
    } else if (restore->step == KV_RESTORE_STEP(CLEAR) && next.operation != kv->restore.operation) {
        clear_shard(kv, version);
    }
    kv->restore = next;
    update_keyspaces(kv, version, command, was_open);
    bool is_full_restore = !was_open || kv->restore.phase != KV_PHASE_OPEN;
    if (is_full_restore && result->err == NK_OK) {
        kv_report_change(kv, &(struct kv_change){.type = KV_CHANGE_RESET, .version = version});
    }
    return NK_OK;
}

/* ---- Export ---- */

struct kv_export {
    struct lsm_snapshot *snapshot;
    struct lsm_iter *iter;
    uint64_t tree_time_ms;
    bool whole_shard;

    /* Set once all user keys have been returned and the iterator is among the sessions. */
    bool in_sessions;

    /* Not NULL once all sessions have been returned. */
    struct keyspace_export *keyspaces;
    struct kv_keyspaces keyspace_state;
};

/* Opens an iterator over the range [start, limit) within one key space. */
static void open_space(struct lsm_snapshot *snapshot, enum kv_space space, struct nk_bytes start,
                       struct nk_bytes limit, struct lsm_iter **out_iter)
{
    struct kv_key from = {.bytes = {(uint8_t)space}, .size = 1};
    struct kv_key to = {.bytes = {(uint8_t)(space + 1)}, .size = 1};
    if (start.size > 0) {
        kv_key_make(&from, space, start);
    }
    if (limit.size > 0) {
        kv_key_make(&to, space, limit);
    }
    lsm_iter_open(snapshot, kv_key_bytes(&from), kv_key_bytes(&to), out_iter);
}

/* Moves past the next live record, without reading any large value. */
static enum nk_err skip_to_live(struct lsm_iter *iter, uint64_t time_ms, struct nk_bytes *out_key,
                                struct lsm_entry *out_entry)
{
    enum nk_err err;
    do {
        err = lsm_iter_next(iter, out_key, out_entry, NULL);
    } while (err == NK_OK && !kv_entry_is_live(out_entry, time_ms));
    return err;
}

static enum nk_err next_live(struct lsm_iter *iter, uint64_t time_ms, struct kv_exported *out)
{
    struct lsm_entry entry;
    struct nk_bytes key;
    struct nk_bytes value;
    enum nk_err err = skip_to_live(iter, time_ms, &key, &entry);
    if (err == NK_OK) {
        err = lsm_iter_value(iter, &value);
    }
    if (err == NK_OK) {
        *out = (struct kv_exported){
            .key = nk_bytes_of(key.data + 1, key.size - 1),
            .value = value,
            .ttl_ms = entry.expire_at_ms != 0 ? entry.expire_at_ms - time_ms : 0,
        };
    }
    return err;
}

enum nk_err kv_reader_has_keys(const struct kv_reader *reader, bool *out_has)
{
    struct lsm_iter *iter;
    struct nk_bytes key;
    struct lsm_entry entry;
    open_space(reader->snapshot, KV_SPACE_USER, (struct nk_bytes){0}, (struct nk_bytes){0}, &iter);
    enum nk_err err = skip_to_live(iter, reader->time_ms, &key, &entry);
    lsm_iter_close(&iter);
    err = err == NK_NOT_FOUND ? keyspace_find_any(reader) : err;
    *out_has = err == NK_OK;
    return err == NK_NOT_FOUND ? NK_OK : err;
}

void kv_export_open(struct lsm_db *db, struct nk_bytes start, struct nk_bytes limit,
                    bool whole_shard, struct kv_export **out_export)
{
    struct kv_export *export = nk_alloc_zero(1, sizeof *export);
    export->snapshot = lsm_snapshot_acquire(db);
    export->keyspace_state = kv_keyspaces_of_tree(db);
    export->tree_time_ms = lsm_applied_time_ms(db);
    export->whole_shard = whole_shard;
    open_space(export->snapshot, KV_SPACE_USER, start, limit, &export->iter);
    *out_export = export;
}

void kv_export_open_keyspace(struct lsm_db *db, struct nk_bytes name, struct kv_export **out_export)
{
    struct kv_export *export = nk_alloc_zero(1, sizeof *export);
    export->snapshot = lsm_snapshot_acquire(db);
    export->in_sessions = true;
    export->keyspaces = keyspace_export_open(export->snapshot, kv_keyspaces_of_tree(db), name);
    *out_export = export;
}

bool kv_may_lack_keyspaces(const struct lsm_db *db)
{
    return kv_keyspaces_of_tree(db).may_lack_keyspaces;
}

void kv_export_close(struct kv_export **export)
{
    if (*export == NULL) {
        return;
    }
    lsm_iter_close(&(*export)->iter);
    keyspace_export_close(&(*export)->keyspaces);
    lsm_snapshot_release(&(*export)->snapshot);
    nk_free(*export);
    *export = NULL;
}

enum nk_err kv_export_next(struct kv_export *export, uint64_t time_ms,
                           struct kv_exported *out_record)
{
    time_ms = nk_max_u64(time_ms, export->tree_time_ms);
    if (!export->in_sessions) {
        enum nk_err err = next_live(export->iter, time_ms, out_record);
        if (err != NK_NOT_FOUND || !export->whole_shard) {
            return err;
        }
        lsm_iter_close(&export->iter);
        open_space(export->snapshot, KV_SPACE_SESSION, (struct nk_bytes){0}, (struct nk_bytes){0},
                   &export->iter);
        export->in_sessions = true;
    }
    if (export->keyspaces == NULL) {
        enum nk_err err = next_live(export->iter, time_ms, out_record);
        if (err == NK_OK) {
            out_record->session = true;
            return kv_outcome_check(out_record->value, &out_record->key_hash) ? NK_OK : NK_CORRUPT;
        }
        if (err != NK_NOT_FOUND) {
            return err;
        }
        export->keyspaces =
            keyspace_export_open(export->snapshot, export->keyspace_state, (struct nk_bytes){0});
    }
    return keyspace_export_next(export->keyspaces, out_record);
}
