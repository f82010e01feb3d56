/* Startup reads the identity, replays the Raft log and opens the shards.
 *
 * The log is read from its beginning. It always contains the term and vote of every replica, so it
 * also serves as the list of shards. When the first record of a shard is read, the shard's LSM tree
 * is opened to find the last entry in its tables. Later entries are collected (replay.c) and passed
 * to Raft. Those up to the last recorded commit index (commit_records.h) are applied at once, and
 * the others when a leader has committed them.
 *
 * The log also records the index up to which each shard's entries have been released for
 * truncation. Tables that end before that index are outdated or lost, for example after a crash
 * during a snapshot installation. The log is then read again for those shards, as if they had no
 * tables.
 *
 * A replica can have released entries but no tables if it has never been written to. Its last STATE
 * record then indicates that none of the released entries was a command. That record may come after
 * the entries that are still needed, so the log is read again for such replicas, starting at their
 * released positions.
 *
 * A corrupt shard is quarantined, and the log retains its records. If the shard has no other
 * replica and the log still has all its entries, its tables are rebuilt instead. Tables count as
 * corrupt if they cannot be opened, or if a fault that an earlier process found is still present
 * (known_faults.h).
 *
 * A corrupt log makes startup fail, unless the log proves that it has lost only released entries
 * and superseded votes. No released entry may be replayed in that case. */

#include "services/shardhost/lifecycle/startup.h"

#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "services/shardhost/lifecycle/data_dir.h"
#include "services/shardhost/lifecycle/store_reset.h"
#include "services/shardhost/catchup/snapshot_installer.h"
#include "services/shardhost/lifecycle/replay.h"
#include "services/shardhost/lifecycle/lifecycle.h"
#include "services/shardhost/replica/known_faults.h"

#define LOG_RESERVE_BYTES (1 * NK_MIB)
#define LOG_AHEAD_BYTES   ((size_t)(64 * NK_KIB))

/* The recovered state of one shard. */
struct recovered {
    /* NULL if the tables are corrupt. */
    struct lsm_db *db;
    struct lsm_fault fault;
    struct replay replay;

    /* Set if the current pass over the log replays this shard. */
    bool reread;
};

struct startup {
    struct host *host;
    struct recovered **by_shard;

    /* Set after the first pass over the log. */
    bool rereading;
    enum nk_err err;

    /* The shard that caused `err`. */
    uint32_t shard;
    struct lsm_fault fault;
};

static enum nk_err open_log(struct startup *startup, struct nk_text *reason);
static enum nk_err read_log(struct startup *startup, struct raftlog_fault *fault);
static enum nk_err reread_log(struct startup *startup,
                              bool (*restart_replay)(struct startup *startup, uint32_t id),
                              struct raftlog_fault *fault);
static bool skip_never_written(struct startup *startup, uint32_t id);
static bool discard_outdated_tables(struct startup *startup, uint32_t id);
static void warn_about_truncated_log(const struct host *host);
static void warn_about_skipped_batch(const struct host *host);
static void explain_log_fault(const struct raftlog_fault *fault, struct nk_text *reason);
static void explain_shard_fault(const struct startup *startup, struct nk_text *reason);
static void free_recovered(struct recovered **by_shard, uint32_t total);
static void recover_record(void *visitor, const struct raftlog_record *record);
static struct recovered *recovered_shard(struct startup *startup, uint32_t id);
static bool is_shard_corruption(enum nk_err err);
static void find_orphaned_trees(struct startup *startup);
static void drop_empty(struct startup *startup, uint32_t id);
static enum nk_err start_recovered(struct host *host, uint32_t id, struct recovered *recovered);
static void warn_about_inconsistency(const struct host *host, uint32_t id,
                                     const struct replay *replay, const char *what);
static void mark_corrupt(struct recovered *shard, uint32_t id, enum nk_err err, const char *what);
static enum nk_err open_shard(struct host *host, uint32_t id, struct recovered *recovered);
static bool open_without_tables(struct host *host, uint32_t id, const struct recovered *recovered);
static bool needs_new_store(const struct host *host, uint32_t id,
                            const struct recovered *recovered);
static struct raft_entry *build_raft_restore(const struct replay *replay,
                                             struct raft_restore *restore);

enum nk_err startup_load_identity(struct host *host, uint32_t *out_previous_support_ms,
                                  struct nk_text *reason)
{
    struct identity *identity = &host->identity;
    enum nk_err err = identity_read(host->context, identity, reason);
    bool is_new = err == NK_NOT_FOUND;
    if (is_new) {
        identity_init(identity, &host->prng);
        err = NK_OK;
    }
    if (err == NK_OK) {
        err = data_dir_check(host, is_new, reason);
    }

    if (err == NK_OK) {
        *out_previous_support_ms = identity->support_ms;
        /* From this point, files may be written in a format that an earlier release cannot read. */
        err = identity_start(host->context, identity, reason);
    }
    return err;
}

/* ---- The log ---- */

/* Rejects a log in which a replica of a replicated group belongs to a different store ID, because
 * peers would send the replica's messages to that store. This happens if an operator puts the log
 * of an earlier store back. */
static enum nk_err check_log_owner(const struct host *host, struct nk_text *reason)
{
    NK_LIST_FOR_EACH (const struct replica, replica, &host->replicas, link) {
        const struct raft_configuration *members =
            replica->raft != NULL ? raft_current_configuration(replica->raft) : NULL;
        for (size_t i = 0; members != NULL && members->count > 1 && i < members->count; i++) {
            if (members->members[i].id == replica->replica_id &&
                members->members[i].store != host->identity.store) {
                nk_text_add(reason,
                            "data_dir/raft and data_dir/meta/shardhost belong to different "
                            "stores; restore both from the same copy, or, " NK_SALVAGE_ADVICE);
                return NK_INVALID;
            }
        }
    }
    return NK_OK;
}

enum nk_err startup_open_replicas(struct host *host, struct nk_text *reason)
{
    struct startup startup = {.host = host};
    startup.by_shard = nk_alloc_zero(host->shard_count, sizeof *startup.by_shard);
    enum nk_err err = open_log(&startup, reason);
    if (err == NK_OK && startup.err == NK_OK) {
        find_orphaned_trees(&startup);
    }
    if (err == NK_OK && startup.err != NK_OK) {
        err = startup.err;
        explain_shard_fault(&startup, reason);
    }
    for (uint32_t id = 0; err == NK_OK && id < host->shard_count; id++) {
        if (startup.by_shard[id] != NULL && startup.by_shard[id]->replay.forgotten) {
            drop_empty(&startup, id);
        }
        if (startup.by_shard[id] != NULL) {
            err = start_recovered(host, id, startup.by_shard[id]);
            if (err == NK_CORRUPT) {
                startup.err = err;
                startup.shard = id;
                startup.fault = startup.by_shard[id]->fault;
                explain_shard_fault(&startup, reason);
            } else if (err != NK_OK) {
                nk_text_printf(reason, "failed to read the state of shard %" PRIu32 ": %s", id,
                               nk_err_name(err));
            }
        }
    }
    free_recovered(startup.by_shard, host->shard_count);
    if (err == NK_OK) {
        err = check_log_owner(host, reason);
    }
    if (err == NK_OK) {
        snapshot_installer_recover(host);
    }
    return err;
}

static enum nk_err open_log(struct startup *startup, struct nk_text *reason)
{
    struct host *host = startup->host;
    struct raftlog_fault fault = {0};
    enum nk_err err = read_log(startup, &fault);
    if (err == NK_OK && startup->err == NK_OK) {
        err = reread_log(startup, skip_never_written, &fault);
    }
    if (err == NK_OK && startup->err == NK_OK) {
        err = reread_log(startup, discard_outdated_tables, &fault);
    }
    if (err != NK_OK) {
        explain_log_fault(&fault, reason);
        return err;
    }
    warn_about_skipped_batch(host);
    metrics_add_log(host->context->metrics, raftlog_stats(host->log));
    group_commit_open(host->context, host->log, &host->disk, &host->group_commit);
    if (host->identity.log_created) {
        return NK_OK;
    }
    identity_mark_log_created(&host->identity);
    return identity_write(host->context, &host->identity, reason);
}

static enum nk_err read_log(struct startup *startup, struct raftlog_fault *fault)
{
    struct host *host = startup->host;
    struct raftlog_options options = {
        .segment_bytes = host->config->raft.segment_bytes,
        /* log_truncation.c raises the limit under load. */
        .recycled_max = 0,
        .reserve_bytes = LOG_RESERVE_BYTES,
        .ahead_bytes = LOG_AHEAD_BYTES,
        .sync_markers = true,
    };
    enum nk_err err = raftlog_open(&host->env->fs, DATA_LOG_DIRECTORY, &options, recover_record,
                                   startup, &host->log, fault);
    if (err == NK_OK) {
        raftlog_set_retained_max(host->log, host->config->raft.retained_log_bytes);
        warn_about_truncated_log(host);
    }
    return err;
}

/* Calls `restart_replay` for each shard, and reads the log again for the shards for which it
 * returns true. Does nothing if there is no such shard. */
static enum nk_err reread_log(struct startup *startup,
                              bool (*restart_replay)(struct startup *startup, uint32_t id),
                              struct raftlog_fault *fault)
{
    bool any = false;
    for (uint32_t id = 0; id < startup->host->shard_count; id++) {
        struct recovered *shard = startup->by_shard[id];
        if (shard != NULL) {
            shard->reread = restart_replay(startup, id);
            any |= shard->reread;
        }
    }
    if (!any) {
        return NK_OK;
    }
    raftlog_close(&startup->host->log);
    startup->rereading = true;
    return read_log(startup, fault);
}

static bool skip_never_written(struct startup *startup, uint32_t id)
{
    struct recovered *shard = startup->by_shard[id];
    struct lsm_sequence position = replay_empty_position(&shard->replay);
    if (shard->db == NULL || lsm_durable(shard->db).index > 0 || position.index == 0) {
        return false;
    }
    replay_deinit(&shard->replay);
    replay_init(&shard->replay, position);
    return true;
}

static bool discard_outdated_tables(struct startup *startup, uint32_t id)
{
    struct host *host = startup->host;
    struct recovered *shard = startup->by_shard[id];
    const char *what;
    bool behind = shard->db != NULL && replay_tables_behind(&shard->replay) &&
                  replay_check(&shard->replay, &what) == NK_CORRUPT;
    if (behind) {
        warn_about_inconsistency(host, id, &shard->replay, what);

        /* The tables may have been deleted by an interrupted destruction (destroy.c). */
        bool deleted = lsm_durable(shard->db).index == 0;
        mark_corrupt(shard, id, deleted ? NK_NOT_FOUND : NK_CORRUPT, what);
    }
    bool sole_copy = shard->db == NULL && !lifecycle_has_other_replicas(host, id);
    if (behind || sole_copy) {
        struct lsm_sequence empty = replay_empty_position(&shard->replay);
        replay_deinit(&shard->replay);
        if (sole_copy) {
            /* Replay from the start, so that replay_is_complete can decide whether to rebuild the
             * tables. */
            replay_init(&shard->replay, empty);
        } else {
            replay_init_lost(&shard->replay);
        }
    }
    return behind || sole_copy;
}

static void warn_about_truncated_log(const struct host *host)
{
    const struct raftlog_torn_tail *tail = raftlog_torn_tail(host->log);
    if (tail != NULL) {
        nk_log_warn(&host->env->log, "shardhost",
                    "truncated the torn or corrupt tail of the raft log",
                    NK_LOG_TEXT("file", tail->file), NK_LOG_NUMBER("offset", tail->offset),
                    NK_LOG_NUMBER("bytes", tail->size_bytes));
    }
}

static void warn_about_skipped_batch(const struct host *host)
{
    const struct raftlog_fault *skipped = raftlog_skipped_batch(host->log);
    if (skipped != NULL) {
        nk_log_warn(&host->env->log, "shardhost",
                    "skipped corrupt raft log records that are no longer needed; check the disk",
                    NK_LOG_TEXT("file", skipped->file), NK_LOG_NUMBER("offset", skipped->offset));
    }
}

static void explain_log_fault(const struct raftlog_fault *fault, struct nk_text *reason)
{
    nk_text_printf(reason, "the raft log cannot be opened: %s, %s at offset %" PRIu64 ": %s",
                   nk_err_name(fault->err), fault->file, fault->offset,
                   fault->what != NULL ? fault->what : "");
}

static void explain_shard_fault(const struct startup *startup, struct nk_text *reason)
{
    nk_text_printf(reason, "shard %" PRIu32 " cannot be opened: %s, %s: %s", startup->shard,
                   nk_err_name(startup->err), startup->fault.file,
                   startup->fault.what != NULL ? startup->fault.what : "");
}

static void free_recovered(struct recovered **by_shard, uint32_t total)
{
    for (uint32_t id = 0; id < total; id++) {
        struct recovered *shard = by_shard[id];
        if (shard != NULL) {
            lsm_close(&shard->db);
            replay_deinit(&shard->replay);
            nk_free(shard);
        }
    }
    nk_free(by_shard);
}

/* ---- Log records ---- */

static void recover_record(void *visitor, const struct raftlog_record *record)
{
    struct startup *startup = visitor;
    if (startup->err != NK_OK) {
        return;
    }
    if (record->shard >= startup->host->shard_count) {
        startup->err = NK_CORRUPT;
        startup->shard = record->shard;
        startup->fault.what = "the log contains an invalid shard ID";
        return;
    }
    struct recovered *shard = recovered_shard(startup, record->shard);
    if (shard != NULL && (!startup->rereading || shard->reread)) {
        replay_add(&shard->replay, record);
    }
}

static struct recovered *recovered_shard(struct startup *startup, uint32_t id)
{
    if (startup->by_shard[id] != NULL) {
        return startup->by_shard[id];
    }
    char directory[64];
    replica_directory(id, directory, sizeof directory);
    struct lsm_db *db = NULL;
    struct lsm_fault fault = {0};
    enum nk_err err = lsm_open(startup->host->engine, directory, &db, &fault);
    if (err == NK_OK && (err = known_faults_verify(startup->host, id, db)) != NK_OK) {
        fault = *lsm_last_fault(db);
        lsm_close(&db);
    }
    if (err != NK_OK && !is_shard_corruption(err)) {
        startup->err = err;
        startup->shard = id;
        startup->fault = fault;
        return NULL;
    }
    struct recovered *shard = nk_alloc_zero(1, sizeof *shard);
    shard->db = db;
    if (err == NK_OK) {
        struct lsm_sequence applied;
        struct nk_bytes state;
        lsm_applied(db, &applied, &state);
        replay_init(&shard->replay, applied);
    } else {
        shard->fault = fault;
        replay_init_lost(&shard->replay);
    }
    startup->by_shard[id] = shard;
    return shard;
}

/* Returns whether the error affects only this shard. Other errors, such as a newer file format or a
 * full disk, make startup fail. */
static bool is_shard_corruption(enum nk_err err)
{
    return err == NK_CORRUPT || err == NK_IO;
}

/* ---- Opening the shards ---- */

/* Finds trees that the log has no records for. If such a tree contains data, the log has lost
 * records. */
static void find_orphaned_trees(struct startup *startup)
{
    struct data_trees trees;
    startup->err = data_dir_list_trees(startup->host, &trees);
    startup->fault =
        (struct lsm_fault){.file = DATA_TREES_DIRECTORY, .what = "cannot list directory"};
    for (uint32_t id = 0; startup->err == NK_OK && id < trees.shard_count; id++) {
        if (!trees.seen[id] || startup->by_shard[id] != NULL) {
            continue;
        }
        if (recovered_shard(startup, id) != NULL) {
            /* The replica is recreated on demand. */
            drop_empty(startup, id);
        }
    }
    nk_free(trees.seen);
}

/* Discards a recovered shard unless its tables contain data. */
static void drop_empty(struct startup *startup, uint32_t id)
{
    struct recovered *shard = startup->by_shard[id];
    if (shard->db != NULL && shard->replay.applied.index == 0) {
        lsm_close(&shard->db);
        replay_deinit(&shard->replay);
        nk_free(shard);
        startup->by_shard[id] = NULL;
    }
}

/* Returns whether the replay depends on released entries that a skipped batch may have held. */
static bool needs_skipped_entries(const struct host *host, const struct replay *replay)
{
    return raftlog_skipped_batch(host->log) != NULL &&
           (replay->tables_lost || replay->applied.index < replay->released.index);
}

/* Rebuilds the tables from the log if it is complete. The tables are preserved after an I/O error,
 * because that error may be transient. */
static void rebuild_tables(struct host *host, uint32_t id, struct recovered *recovered)
{
    char directory[64];
    replica_directory(id, directory, sizeof directory);
    if (recovered->fault.err != NK_IO && replay_is_complete(&recovered->replay) &&
        !needs_skipped_entries(host, &recovered->replay) &&
        lsm_remove(host->engine, directory) == NK_OK) {
        nk_log_warn(&host->env->log, "shardhost",
                    "rebuilding corrupt or missing tables from the log", NK_LOG_NUMBER("shard", id),
                    NK_LOG_TEXT("file", recovered->fault.file),
                    NK_LOG_TEXT("what", recovered->fault.what),
                    NK_LOG_NUMBER("entries", recovered->replay.count));
        lsm_open_new(host->engine, directory, &recovered->db);
    }
}

/* Deletes a salvaged replica whose tables are corrupt or were being destroyed. It belongs to no
 * group that could repair it, and the salvage has kept links to its tables. */
static enum nk_err drop_salvaged_replica(struct host *host, uint32_t id)
{
    char directory[64];
    replica_directory(id, directory, sizeof directory);
    enum nk_err err = lsm_remove(host->engine, directory);
    if (err == NK_OK) {
        raftlog_forget(host->log, id);
    }
    return err;
}

static enum nk_err start_recovered(struct host *host, uint32_t id, struct recovered *recovered)
{
    const struct replay *replay = &recovered->replay;
    if (recovered->db == NULL && !replay->tables_lost) {
        rebuild_tables(host, id, recovered);
    }
    if (recovered->db == NULL && replica_ids_is_salvaged(replay->replica) &&
        raftlog_configuration(host->log, id, UINT64_MAX).size == 0) {
        return drop_salvaged_replica(host, id);
    }
    if (recovered->db != NULL) {
        const char *what;
        enum nk_err err = replay_check(replay, &what);
        if (err == NK_OK && needs_skipped_entries(host, replay)) {
            what = "the tables are missing entries that a corrupt log batch may have contained";
            err = NK_CORRUPT;
        }
        if (err != NK_OK) {
            warn_about_inconsistency(host, id, replay, what);
        }
        if (err == NK_FORMAT_TOO_NEW) {
            return err;
        }
        if (err != NK_OK) {
            mark_corrupt(recovered, id, err, what);
        }
    }
    if (recovered->db != NULL) {
        bool has_tables = lsm_durable(recovered->db).index > 0;
        enum nk_err err = open_shard(host, id, recovered);
        if (err == NK_OK) {
            struct lsm_sequence applied = replay->applied;
            if (has_tables) {
                raftlog_release(host->log, id, applied.index, applied.term);
            } else {
                raftlog_release_never_written(host->log, id, applied.index, applied.term);
            }
            return NK_OK;
        }
        if (!is_shard_corruption(err)) {
            return err;
        }
        mark_corrupt(recovered, id, err,
                     err == NK_IO ? "failed to read the shard state"
                                  : "the shard state is malformed");
    }
    if (replay->tables_lost && open_without_tables(host, id, recovered)) {
        return NK_OK;
    }
    if (needs_new_store(host, id, recovered)) {
        return NK_CORRUPT;
    }
    lifecycle_open_quarantined(host, id, &recovered->fault);
    return NK_OK;
}

/* Returns whether the store must be replaced because some of a replica's log records are missing,
 * for example because the oldest segment was lost. Missing records are treated as log corruption
 * unless the replica is known to be the only member of its group. */
static bool needs_new_store(const struct host *host, uint32_t id, const struct recovered *recovered)
{
    const struct replay *replay = &recovered->replay;

    /* A gap may hide configuration changes. */
    bool has_gap = replay->missing != 0 && !replay_tables_behind(replay);
    bool members_known = !has_gap && raftlog_configuration(host->log, id, UINT64_MAX).size > 0;
    return recovered->fault.err != NK_IO && store_reset_has_copies(host) &&
           (!members_known || lifecycle_has_other_replicas(host, id));
}

/* Opens a replica with only its log and vote, so that another member can send it a snapshot.
 * Returns false if there is no other member or the log is incomplete. */
static bool open_without_tables(struct host *host, uint32_t id, const struct recovered *recovered)
{
    const struct replay *replay = &recovered->replay;
    const char *what;
    struct raft_restore restore = {.corrupt = true};
    struct nk_bytes members = raftlog_configuration(host->log, id, replay->applied.index);
    /* A replica that was added to an existing group learns the configuration from its entries. */
    bool is_learner = members.size == 0 && replay->applied.index == 0;
    if (replay->replica == 0 || (replay->applied.index > 0 && replay->applied.term == 0) ||
        replay_check(replay, &what) != NK_OK || needs_skipped_entries(host, replay) ||
        (!is_learner && !raft_configuration_decode(members, &restore.configuration)) ||
        !lifecycle_has_other_replicas(host, id)) {
        return false;
    }
    struct raft_entry *entries = build_raft_restore(replay, &restore);
    lifecycle_open_without_tables(host, id, replay->replica, &restore, &recovered->fault);
    nk_free(entries);
    return true;
}

/* Fills in `restore` and returns its entries, which the caller must free. */
static struct raft_entry *build_raft_restore(const struct replay *replay,
                                             struct raft_restore *restore)
{
    struct raft_entry *entries = replay_entries(replay);
    restore->term = replay->term;
    restore->voted_for = replay->vote;
    restore->applied = replay->applied.index;
    restore->applied_term = replay->applied.term;
    restore->entries = entries;
    restore->entry_count = replay->count;
    restore->commit = replay_commit(replay);
    return entries;
}

/* Logs the positions of the log and the tables, to help diagnose an inconsistency. */
static void warn_about_inconsistency(const struct host *host, uint32_t id,
                                     const struct replay *replay, const char *what)
{
    nk_log_warn(&host->env->log, "shardhost", what, NK_LOG_NUMBER("shard", id),
                NK_LOG_NUMBER("tables_index", replay->applied.index),
                NK_LOG_NUMBER("tables_term", replay->applied.term),
                NK_LOG_NUMBER("log_term", replay->term),
                NK_LOG_NUMBER("log_released_index", replay->released.index),
                NK_LOG_NUMBER("log_last_index", replay->last),
                NK_LOG_NUMBER("last_contiguous_index", replay_last_contiguous(replay)));
}

static void mark_corrupt(struct recovered *shard, uint32_t id, enum nk_err err, const char *what)
{
    lsm_close(&shard->db);
    shard->fault = (struct lsm_fault){.err = err, .what = what};
    replica_directory(id, shard->fault.file, sizeof shard->fault.file);
}

static enum nk_err open_shard(struct host *host, uint32_t id, struct recovered *recovered)
{
    const struct replay *replay = &recovered->replay;
    struct raft_restore restore = {0};
    struct raft_entry *entries = build_raft_restore(replay, &restore);
    /* If the last manifest edit is corrupt, the tables end before the released index. The log may
     * still have those entries, but it has configurations only from the released index onward. */
    struct nk_bytes configuration = raftlog_configuration(
        host->log, id, nk_max_u64(replay->applied.index, replay->released.index));
    if (replay->replica == 0 ||
        (configuration.size > 0 &&
         !raft_configuration_decode(configuration, &restore.configuration))) {
        nk_free(entries);
        return NK_CORRUPT;
    }
    enum nk_err err = lifecycle_open_replica(host, id, &recovered->db, replay->replica, &restore);
    nk_free(entries);
    return err;
}
