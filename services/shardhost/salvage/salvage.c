/* A salvage first reads everything, and then changes the data directory in this order:
 *
 *   1. Write the new log. In a cluster, link the intact tables into lost/N or salvaged/N.
 *   2. Delete the identity, so that the node cannot start until the salvage is complete.
 *   3. Move the unused tables and the old log to that directory, and rename the new log.
 *   4. Link the tables that are taken from earlier stores.
 *   5. On a single node, delete the metadata of the other roles, and write the registry.
 *   6. Write the new identity.
 *
 * After a crash, the next salvage starts over from whichever log is in place. */

#include "services/shardhost/salvage/salvage.h"

#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/codec.h"
#include "common/registry/recovery.h"
#include "common/registry/registry_file.h"
#include "common/service/cluster_id.h"
#include "proto/binary.h"
#include "proto/frame.h"
#include "services/shardhost/control/group_plan.h"
#include "services/shardhost/lifecycle/data_dir.h"
#include "services/shardhost/lifecycle/lost_data.h"
#include "services/shardhost/lifecycle/remains.h"
#include "services/shardhost/membership/cluster_version.h"
#include "services/shardhost/replica/replica.h"
#include "services/shardhost/store/bootstrap_record.h"

/* The new log is written under the first name, and gets the second once it is complete. */
#define PARTIAL_LOG       "raft.partial"
#define NEW_LOG           DATA_NEW_LOG_DIRECTORY
#define NAME_BYTES        96

/* A placeholder that is not the ID of any store. */
#define PLACEHOLDER_STORE ((uint64_t)1)

struct salvage {
    const struct nk_service_context *context;
    const struct nk_fs *fs;
    struct nk_cluster_registry registry;
    struct remains remains;

    /* Set if the node salvages itself during startup. */
    bool is_reset;

    /* The ID of the old store if its own metadata would let it start, or 0. */
    uint64_t intact_store;

    /* Set if no other node can have a replica, so that the groups can be restarted at once. */
    bool alone;
    struct identity identity;

    /* The cluster ID that the salvage of a single node replaces. */
    uint8_t former_cluster_id[NK_CLUSTER_ID_BYTES];

    /* The directory that receives the old files. */
    char directory[REMAINS_PATH_BYTES / 2];
};

static enum nk_err explain_salvage_error(enum nk_err err, const char *what, struct nk_text *reason)
{
    if (err != NK_OK) {
        nk_text_printf(reason, "failed to %s: %s", what, nk_err_name(err));
    }
    return err;
}

static uint32_t system_shard_of(const struct salvage *salvage)
{
    return salvage->context->config->cluster.total_shards;
}

static bool is_own_store(const struct salvage *salvage, const struct nk_store_record *record)
{
    return strcmp(record->node_id, salvage->context->config->node_id) == 0;
}

/* ---- Examining the store ---- */

/* The registry replaces the identity as the source of the cluster ID and as the check of the
 * settings, because the identity may be lost. */
static enum nk_err read_registry(struct salvage *salvage, struct nk_text *reason)
{
    struct nk_cluster_registry *registry = &salvage->registry;
    enum nk_err err = nk_registry_file_read(salvage->fs, registry);
    if (err != NK_OK) {
        nk_text_printf(reason,
                       "failed to read data_dir/" NK_REGISTRY_FILE
                       ": %s; check data_dir, or restore a backup into a new cluster",
                       nk_err_name(err));
        return err;
    }

    /* A store that has been reset may not have joined yet. */
    bool is_listed = salvage->intact_store != 0 &&
                     nk_cluster_registry_state(registry, salvage->intact_store) != NK_STORE_REMOVED;
    for (size_t i = 0; i < registry->store_count; i++) {
        const struct nk_store_record *record = &registry->stores[i];
        is_listed |= is_own_store(salvage, record) && record->state != NK_STORE_REMOVED;
    }
    if (!is_listed || registry->settings.total_shards != system_shard_of(salvage)) {
        nk_text_add(reason, "node_id or cluster.total_shards does not match data_dir, or the node "
                            "was removed from its cluster; use the settings of the node");
        return NK_INVALID;
    }
    return cluster_version_check(registry->cluster_version, reason);
}

static enum nk_err read_metadata(struct salvage *salvage, struct nk_text *reason)
{
    char memory[512];
    struct nk_text problem;
    nk_text_init(&problem, memory, sizeof memory);
    struct identity identity;
    enum nk_err err = identity_read(salvage->context, &identity, &problem);
    if (err == NK_OK) {
        struct replica_ids ids = {0};
        err = replica_ids_open(salvage->context, &ids, &problem);
        replica_ids_close(&ids);
    }
    salvage->intact_store = err == NK_OK ? identity.store : 0;
    if (err == NK_OK || err == NK_CORRUPT || err == NK_NOT_FOUND) {
        return NK_OK;
    }
    nk_text_add(reason, memory);
    return err;
}

/* Returns whether there is proof that the store has no peers. The registry file is not sufficient,
 * because it may be outdated. The system shard adds a replica on the second store that joins, so
 * its current configuration would show a peer that the file lacks. The settings are checked as
 * well, because the whole data directory may be an old copy. */
static bool is_only_store(const struct salvage *salvage)
{
    const struct nk_config *config = salvage->context->config;
    bool alone = salvage->remains.has_current_members && !salvage->remains.has_unlisted_peers &&
                 config->cluster.seed_nodes.count <= 1 && config->cluster.bootstrap_expect <= 1;
    for (size_t i = 0; i < salvage->registry.store_count; i++) {
        const struct nk_store_record *record = &salvage->registry.stores[i];
        alone &= is_own_store(salvage, record) || record->state == NK_STORE_REMOVED;
    }
    return alone;
}

/* Returns whether the store cannot start, or has intact data that it cannot use and that no other
 * node may be able to replace. A replica with corrupt tables is repaired by its group or by a
 * recovery. */
static bool needs_salvage(const struct salvage *salvage)
{
    const struct remains *remains = &salvage->remains;
    bool needed = salvage->intact_store == 0 || remains->losses.rejected ||
                  (remains->owner != 0 && remains->owner != salvage->intact_store);
    for (uint32_t id = 0; id < remains->shard_count; id++) {
        const struct shard_remains *shard = &remains->shards[id];
        needed |= shard->origin[0] != '\0' ||
                  (salvage->alone ? shard->has_tables && !shard->complete : shard->lacks_records);
    }
    return needed;
}

/* ---- The registry ---- */

/* Makes the new store a cluster of its own. The data directory may be an old copy of a node that
 * has gained peers since, and they would adopt the recovery and discard their newer data. Every
 * protocol rejects another cluster ID. */
static void replace_cluster_id(struct salvage *salvage)
{
    memcpy(salvage->former_cluster_id, salvage->registry.cluster_id, NK_CLUSTER_ID_BYTES);
    nk_cluster_id_advance(salvage->registry.cluster_id, salvage->identity.store);
}

/* Issues the registry of a recovery in which the new store is the only survivor. */
static enum nk_err issue_salvage_registry(struct salvage *salvage, struct nk_text *reason)
{
    struct nk_cluster_registry *registry = &salvage->registry;
    const struct nk_config *config = salvage->context->config;
    uint64_t term =
        nk_recovery_term(nk_max_u64(salvage->remains.highest_term, registry->recovery_term),
                         nk_wall_ms(&salvage->context->env->clock));
    if (term > UINT32_MAX) {
        nk_text_add(reason, "the new Raft term would exceed 2^32; check the clock");
        return NK_CONFLICT;
    }
    replace_cluster_id(salvage);
    nk_cluster_registry_make_writable(registry);
    registry->recovery_term = (uint32_t)term;
    registry->version = (struct nk_registry_version){.recovery = registry->version.recovery + 1};
    nk_free(registry->recreated_shards);
    registry->recreated_shards = nk_alloc_zero(salvage->remains.shard_count, sizeof(uint32_t));
    registry->recreated_count = 0;
    for (uint32_t id = 0; id < salvage->remains.shard_count; id++) {
        const struct shard_remains *shard = &salvage->remains.shards[id];
        if (!shard->complete && remains_last_position(shard).index == 0) {
            registry->recreated_shards[registry->recreated_count++] = id;
        }
    }
    enum nk_err err = NK_OK;
    for (size_t i = 0; err == NK_OK && i < registry->store_count; i++) {
        if (registry->stores[i].state != NK_STORE_REMOVED) {
            err = nk_cluster_registry_ban(registry, registry->stores[i].store, config->node_id);
        }
    }
    if (err == NK_OK) {
        err = nk_cluster_registry_join(registry, salvage->identity.store, config->node_id);
        (void)nk_cluster_registry_set_zone(registry, salvage->identity.store, config->node.zone);
    }
    return explain_salvage_error(err, "add the new store to the cluster registry", reason);
}

static enum nk_err write_registry(const struct salvage *salvage)
{
    struct nk_buf encoded = {0};
    nk_cluster_registry_encode(&salvage->registry, NK_REGISTRY_COMPLETE, &encoded);
    enum nk_err err = nk_registry_file_write(salvage->fs, nk_buf_bytes(&encoded));
    nk_buf_deinit(&encoded);
    return err;
}

/* ---- The new log ---- */

/* Stages the STATE records of the new replica. On a single node, the replica is the only voter of
 * its group. Otherwise, it has no configuration, and an ID that no leader assigns, because term 0
 * has no leader. It then neither votes nor campaigns until a recovery promotes it. The ID
 * depends on the store, because a replica is deleted only if its ID is not that of a member, and
 * another salvaged replica may become a member. The term is that of an entry and not of a vote,
 * because a leader of a lower term could not have the replica deleted. */
static void stage_replica(const struct salvage *salvage, struct raftlog *log, uint32_t id)
{
    const struct shard_remains *shard = &salvage->remains.shards[id];
    raft_term term = salvage->alone ? salvage->registry.recovery_term : shard->newest.term;
    raft_id replica = salvage->alone
                          ? group_plan_replica_id(term - 1, 0)
                          : group_plan_replica_id(0, (uint32_t)(salvage->identity.store >> 40));
    struct nk_buf encoded = {0};
    if (salvage->alone) {
        const struct raft_configuration sole_voter = {
            .members = {{replica, salvage->identity.store, RAFT_VOTER, RAFT_VOTER}}, .count = 1};
        raft_configuration_encode(&sole_voter, &encoded);
    }
    struct raftlog_record state = {.kind = RAFTLOG_STATE, .shard = id, .term = term};
    state.state.replica = replica;
    state.state.configuration = nk_buf_bytes(&encoded);
    raftlog_stage(log, &state);
    struct lsm_sequence applied = shard->replay.applied;
    if (shard->has_tables) {
        raftlog_release(log, id, applied.index, applied.term);
    } else {
        raftlog_release_never_written(log, id, applied.index, applied.term);
    }

    /* The record is staged again, because the log fills in the released position only once it knows
     * the shard. */
    raftlog_stage(log, &state);
    nk_buf_deinit(&encoded);
}

/* Stages the surviving entries. The configurations become no-ops, because they name the old
 * store. */
static void stage_entries(struct raftlog *log, uint32_t id, const struct replay *replay)
{
    struct raft_entry *entries = replay_entries(replay);
    for (size_t i = 0; i < replay->count; i++) {
        bool is_command = entries[i].kind == RAFT_ENTRY_COMMAND;
        const struct raftlog_record record = {
            .kind = RAFTLOG_ENTRY,
            .shard = id,
            .term = entries[i].term,
            .index = entries[i].index,
            .entry_kind = is_command ? RAFT_ENTRY_COMMAND : RAFT_ENTRY_NOOP,
            .payload = is_command ? entries[i].payload : (struct nk_bytes){0},
        };
        raftlog_stage(log, &record);
    }
    nk_free(entries);
}

/* The command repeats the last timestamp, so that log time continues as after a restart. */
static void stage_command(const struct salvage *salvage, struct raftlog *log, uint32_t id,
                          uint64_t index, const Norikv__Internal__V1__RestoreCommand *command)
{
    const struct shard_remains *shard = &salvage->remains.shards[id];
    struct kv_stamp stamp = {.time = shard->time};
    if (stamp.time.wall_ms == 0) {
        stamp.time.wall_ms = nk_wall_ms(&salvage->context->env->clock);
    }
    struct nk_buf request = {0};
    struct nk_buf payload = {0};
    nk_pack(&command->base, &request);
    kv_command_encode(KV_OP_RESTORE, &stamp, nk_buf_bytes(&request), &payload);
    const struct raftlog_record record = {
        .kind = RAFTLOG_ENTRY,
        .shard = id,
        .term = salvage->registry.recovery_term,
        .index = index,
        .entry_kind = RAFT_ENTRY_COMMAND,
        .payload = nk_buf_bytes(&payload),
    };
    raftlog_stage(log, &record);
    nk_buf_deinit(&payload);
    nk_buf_deinit(&request);
}

/* Stages a command that keeps the backups in their directory, whose default name is the cluster ID.
 * The command prepends its value to the admin state, so a directory that is already recorded takes
 * priority. It also suspends deletion, because the backups may belong to peers that this data
 * directory does not know. */
static void stage_backup_directory(const struct salvage *salvage, struct raftlog *log,
                                   uint64_t index)
{
    Norikv__Internal__V1__BackupOwnership ownership = NORIKV__INTERNAL__V1__BACKUP_OWNERSHIP__INIT;
    ownership.directory =
        nk_binary_of(nk_bytes_of(salvage->former_cluster_id, sizeof salvage->former_cluster_id));
    Norikv__Internal__V1__AdminState state = NORIKV__INTERNAL__V1__ADMIN_STATE__INIT;
    state.ownership = &ownership;
    state.deletion_suspended = true;
    struct nk_buf value = {0};
    nk_pack(&state.base, &value);
    Norikv__Internal__V1__RestoredRecord record = NORIKV__INTERNAL__V1__RESTORED_RECORD__INIT;
    record.key = nk_binary_of(nk_bytes_of_string(NK_ADMIN_STATE_KEY));
    record.value = nk_binary_of(nk_buf_bytes(&value));
    Norikv__Internal__V1__SurvivorPosition survivor = NORIKV__INTERNAL__V1__SURVIVOR_POSITION__INIT;
    Norikv__Internal__V1__RestoreCommand command = NORIKV__INTERNAL__V1__RESTORE_COMMAND__INIT;
    command.survivor = &survivor;
    command.records = (Norikv__Internal__V1__RestoredRecord *[]){&record};
    command.n_records = 1;
    stage_command(salvage, log, system_shard_of(salvage), index, &command);
    nk_buf_deinit(&value);
}

/* Stages the command with which a recovery restarts a shard that may have lost writes. */
static void stage_closure(const struct salvage *salvage, struct raftlog *log, uint32_t id,
                          uint64_t index)
{
    const struct shard_remains *shard = &salvage->remains.shards[id];
    struct lsm_sequence last = remains_last_position(shard);
    if (id == system_shard_of(salvage)) {
        const struct nk_system_restart restart = {
            .registry = &salvage->registry,
            .has_secret = salvage->context->secret != NULL,
            .may_have_backups = true,
            .last_term = last.term,
            .last_index = last.index,
        };
        struct nk_recovery_system_command first;
        if (nk_recovery_system_command_init(&first, &restart) != NULL) {
            stage_command(salvage, log, id, index, &first.command);
        }
        nk_recovery_system_command_deinit(&first);
        return;
    }
    Norikv__Internal__V1__SurvivorPosition survivor = NORIKV__INTERNAL__V1__SURVIVOR_POSITION__INIT;
    survivor.term = last.term;
    survivor.index = last.index;
    survivor.wall_ms = shard->time.wall_ms;
    Norikv__Internal__V1__RestoreCommand command = NORIKV__INTERNAL__V1__RESTORE_COMMAND__INIT;
    command.step = NORIKV__INTERNAL__V1__RESTORE_COMMAND__STEP__AWAIT;
    command.survivor = &survivor;
    stage_command(salvage, log, id, index, &command);
}

static void collect_file_name(void *visitor, const char *name)
{
    nk_buf_append(visitor, nk_bytes_of(name, strlen(name) + 1));
}

/* Deletes an unused new log. */
static enum nk_err remove_log(const struct nk_fs *fs, const char *directory)
{
    struct nk_buf names = {0};
    enum nk_err err = nk_fs_list(fs, directory, collect_file_name, &names);
    for (size_t at = 0; err == NK_OK && at < names.size;) {
        const char *name = (const char *)names.data + at;
        char path[NK_PATH_BYTES_MAX];
        (void)snprintf(path, sizeof path, "%s/%s", directory, name);
        err = nk_fs_remove(fs, path);
        at += strlen(name) + 1;
    }
    nk_buf_deinit(&names);
    if (err == NK_OK) {
        err = nk_fs_remove(fs, directory);
    }
    return err == NK_OK ? nk_fs_sync_dir(fs, "") : err == NK_NOT_FOUND ? NK_OK : err;
}

static void ignore_record(void *, const struct raftlog_record *)
{
}

static enum nk_err sync_staged_records(struct raftlog *log)
{
    if (!raftlog_begin_group_commit(log)) {
        return NK_OK;
    }
    enum nk_err err = raftlog_write_and_sync(log);
    if (err == NK_OK) {
        raftlog_end_group_commit(log);
    }
    return err;
}

static enum nk_err write_new_log(const struct salvage *salvage)
{
    const struct raftlog_options options = {
        .segment_bytes = salvage->context->config->raft.segment_bytes, .sync_markers = true};
    struct raftlog *log = NULL;
    enum nk_err err = remove_log(salvage->fs, PARTIAL_LOG);
    if (err == NK_OK) {
        err = raftlog_open(salvage->fs, PARTIAL_LOG, &options, ignore_record, NULL, &log, NULL);
    }
    for (uint32_t id = 0; err == NK_OK && id < salvage->remains.shard_count; id++) {
        const struct shard_remains *shard = &salvage->remains.shards[id];
        uint64_t last_index = remains_last_position(shard).index;
        if (salvage->alone || last_index > 0) {
            stage_replica(salvage, log, id);
            stage_entries(log, id, &shard->replay);
        }
        if (salvage->alone && id == system_shard_of(salvage) && last_index > 0) {
            stage_backup_directory(salvage, log, ++last_index);
        }
        if (salvage->alone && !shard->complete) {
            stage_closure(salvage, log, id, ++last_index);
        }
        if (raftlog_staged_bytes(log) >= options.segment_bytes) {
            err = sync_staged_records(log);
        }
    }
    if (err == NK_OK) {
        err = sync_staged_records(log);
    }
    raftlog_close(&log);
    return err;
}

/* ---- Replacing the files ---- */

/* Renames `from`, which may be missing, and syncs `to_parent` and then `from_parent`. */
static enum nk_err move_durably(const struct nk_fs *fs, const char *from_parent, const char *from,
                                const char *to_parent, const char *to)
{
    enum nk_err err = nk_fs_rename(fs, from, to);
    if (err == NK_OK) {
        err = nk_fs_sync_dir(fs, to_parent);
    }
    return err == NK_OK ? nk_fs_sync_dir(fs, from_parent) : err == NK_NOT_FOUND ? NK_OK : err;
}

/* Resolves an interrupted step 3. The new log takes effect if the old log has been moved away. */
static enum nk_err settle_new_log(const struct nk_fs *fs)
{
    bool has_log;
    bool has_new_log = false;
    enum nk_err err = raftlog_exists(fs, DATA_LOG_DIRECTORY, &has_log);
    if (err == NK_OK) {
        err = raftlog_exists(fs, NEW_LOG, &has_new_log);
    }
    if (err != NK_OK || !has_new_log) {
        return err;
    }
    if (has_log) {
        err = remove_log(fs, PARTIAL_LOG);
        return err == NK_OK ? move_durably(fs, "", NEW_LOG, "", PARTIAL_LOG) : err;
    }

    /* The log directory is removed first, because locking the data directory creates an empty
     * one. */
    err = remove_log(fs, DATA_LOG_DIRECTORY);
    return err == NK_OK ? move_durably(fs, "", NEW_LOG, "", DATA_LOG_DIRECTORY) : err;
}

/* Returns NK_CONFLICT if the directory exists, in which case it is durable as well. */
static enum nk_err create_durably(const struct nk_fs *fs, const char *parent, const char *path)
{
    enum nk_err err = nk_fs_mkdir(fs, path);
    enum nk_err sync_err = err == NK_OK || err == NK_CONFLICT ? nk_fs_sync_dir(fs, parent) : err;
    return sync_err != NK_OK ? sync_err : err;
}

static enum nk_err create_salvage_directory(struct salvage *salvage)
{
    const char *parent = salvage->is_reset ? LOST_DIRECTORY : SALVAGED_DIRECTORY;
    enum nk_err err = create_durably(salvage->fs, "", parent);
    err = err == NK_OK ? NK_CONFLICT : err;
    for (uint32_t number = 1; err == NK_CONFLICT; number++) {
        (void)snprintf(salvage->directory, sizeof salvage->directory, "%s/%" PRIu32, parent,
                       number);
        err = create_durably(salvage->fs, parent, salvage->directory);
    }
    return err;
}

/* Moves a tree or the log from the directory `parent` to the same path in the salvage directory. */
static enum nk_err move_to_salvage_directory(const struct salvage *salvage, const char *parent,
                                             const char *path)
{
    char target_parent[2 * NAME_BYTES];
    char target[2 * NAME_BYTES];
    (void)snprintf(target_parent, sizeof target_parent, "%s%s%s", salvage->directory,
                   parent[0] != '\0' ? "/" : "", parent);
    (void)snprintf(target, sizeof target, "%s/%s", salvage->directory, path);
    return move_durably(salvage->fs, parent, path, target_parent, target);
}

static enum nk_err replace_files(struct salvage *salvage)
{
    const struct nk_meta *meta = &salvage->context->env->meta;
    enum nk_err err = create_salvage_directory(salvage);
    char path[REMAINS_PATH_BYTES];
    if (err == NK_OK) {
        (void)snprintf(path, sizeof path, "%s/" DATA_TREES_DIRECTORY, salvage->directory);
        err = create_durably(salvage->fs, salvage->directory, path);
    }
    if (err == NK_OK && !salvage->alone) {
        /* The tables are linked, because a group that has a leader deletes the salvaged replica,
         * even if a recovery has re-created the shard empty. */
        (void)snprintf(path, sizeof path, "%s/", salvage->directory);
        err = remains_link_tables(&salvage->remains, path);
    }
    if (err == NK_OK) {
        err = meta->ops->remove(meta->ctx, nk_bytes_of_string(IDENTITY_KEY));
    }
    if (err == NK_OK) {
        err = move_durably(salvage->fs, "", PARTIAL_LOG, "", NEW_LOG);
    }
    for (uint32_t id = 0; err == NK_OK && id < salvage->remains.shard_count; id++) {
        const struct shard_remains *shard = &salvage->remains.shards[id];
        if (shard->tables_corrupt || shard->origin[0] != '\0') {
            replica_directory(id, path, sizeof path);
            err = move_to_salvage_directory(salvage, DATA_TREES_DIRECTORY, path);
        }
    }
    if (err == NK_OK) {
        err = move_to_salvage_directory(salvage, "", DATA_LOG_DIRECTORY);
    }
    if (err == NK_OK) {
        err = settle_new_log(salvage->fs);
    }

    /* These tables are linked last, because the old log does not continue them. */
    return err == NK_OK ? remains_link_tables(&salvage->remains, "") : err;
}

/* Deletes the metadata of the node's other roles, which binds them to the former cluster ID. They
 * rebuild it at their next start, as they do after corruption. */
static enum nk_err remove_metadata_of_other_roles(const struct nk_fs *fs)
{
    static const char *const directories[] = {"meta/gossip", "meta/gateway", "meta/admin"};
    enum nk_err err = NK_OK;
    for (size_t i = 0; err == NK_OK && i < NK_COUNT_OF(directories); i++) {
        char path[NAME_BYTES];
        (void)snprintf(path, sizeof path, "%s/data.mdb", directories[i]);
        err = nk_fs_remove(fs, path);
        if (err == NK_OK || err == NK_NOT_FOUND) {
            err = nk_fs_sync_dir(fs, directories[i]);
        }
        err = err == NK_NOT_FOUND ? NK_OK : err;
    }
    return err;
}

static enum nk_err write_new_metadata(struct salvage *salvage, struct nk_text *reason)
{
    enum nk_err err = salvage->alone ? remove_metadata_of_other_roles(salvage->fs) : NK_OK;
    if (err == NK_OK && salvage->alone) {
        err = write_registry(salvage);
    }
    if (err == NK_OK) {
        err = replica_ids_remove(salvage->context);
    }
    if (err == NK_OK) {
        err = bootstrap_record_remove(&salvage->context->env->meta);
    }
    if (err != NK_OK && err != NK_NOT_FOUND) {
        return explain_salvage_error(err, "write the metadata of the new store", reason);
    }
    return identity_write(salvage->context, &salvage->identity, reason);
}

static void choose_new_identity(struct salvage *salvage)
{
    struct nk_prng prng;
    nk_prng_init(&prng, salvage->context->env->random_seed);
    do {
        identity_init(&salvage->identity, &prng);
    } while (salvage->identity.store == salvage->intact_store ||
             nk_cluster_registry_find(&salvage->registry, salvage->identity.store) != NULL);
}

/* Returns whether the log is on another mount, so that it cannot be moved. Linux reports that for a
 * rename before it looks up the file, which does not exist. */
static bool is_log_mounted(const struct nk_fs *fs)
{
    return nk_fs_rename(fs, DATA_LOG_DIRECTORY "/missing", "missing") == NK_IO;
}

static enum nk_err replace_store(struct salvage *salvage, struct nk_text *reason)
{
    if (is_log_mounted(salvage->fs)) {
        nk_text_add(reason, "cannot move data_dir/raft; it must not be a mount point");
        return NK_IO;
    }
    choose_new_identity(salvage);
    enum nk_err err = salvage->alone ? issue_salvage_registry(salvage, reason) : NK_OK;
    if (err == NK_OK) {
        err = explain_salvage_error(write_new_log(salvage), "write the new raft log", reason);
    }
    if (err == NK_OK) {
        err = explain_salvage_error(replace_files(salvage), "replace the corrupt files", reason);
    }
    identity_join_cluster(&salvage->identity, salvage->registry.cluster_id);
    identity_mark_log_created(&salvage->identity);
    return err == NK_OK ? write_new_metadata(salvage, reason) : err;
}

/* ---- The report ---- */

/* Returns whether a shard is complete and does not await a restore. A complete shard can have been
 * closed earlier, for example by an interrupted salvage. */
static bool is_intact(const struct shard_remains *shard)
{
    return shard->complete && shard->restore.phase != KV_PHASE_AWAITING;
}

/* Appends the closed data shards as a list such as 3,17,40-45, and returns their number. */
static uint32_t list_closed_shards(const struct salvage *salvage, struct nk_buf *out)
{
    const struct shard_remains *shards = salvage->remains.shards;
    uint32_t count = 0;
    for (uint32_t id = 0; id < system_shard_of(salvage); id++) {
        if (is_intact(&shards[id])) {
            continue;
        }
        if (id == 0 || is_intact(&shards[id - 1])) {
            nk_buf_printf(out, "%s%" PRIu32, count > 0 ? "," : "", id);
        } else if (id + 1 == system_shard_of(salvage) || is_intact(&shards[id + 1])) {
            nk_buf_printf(out, "-%" PRIu32, id);
        }
        count++;
    }
    return count;
}

static void report_single_node(const struct salvage *salvage, struct nk_buf *out)
{
    struct nk_buf list = {0};
    uint32_t closed = list_closed_shards(salvage, &list);
    nk_buf_printf(out, "%" PRIu32 " of %" PRIu32 " shards are intact.\n",
                  system_shard_of(salvage) - closed, system_shard_of(salvage));
    if (closed > 0) {
        nk_buf_printf(out, "These shards may have lost writes and are closed: %.*s\n",
                      (int)list.size, (const char *)list.data);
    }
    const struct shard_remains *system_shard = &salvage->remains.shards[system_shard_of(salvage)];
    if (!system_shard->complete || system_shard->ends_with_restore) {
        nk_buf_printf(out,
                      "The system shard may have lost changes. Check the users and the backup "
                      "schedules.%s\n",
                      salvage->context->secret != NULL ? " Anonymous access is now denied." : "");
    }
    nk_buf_printf(out,
                  "The node has a new cluster ID. If any role runs separately, stop it, delete "
                  "meta/ROLE/data.mdb in its data_dir, and start it again.\n");
    char option[NK_CLUSTER_OPTION_SIZE];
    (void)nk_cluster_option(salvage->identity.cluster_id, option);
    nk_buf_printf(out,
                  "Backups are not deleted until you run \"norikvctl backup resume-deletion%s\".\n",
                  option);
    if (closed > 0) {
        nk_buf_printf(
            out,
            "Start the node, and run \"norikvctl recover%s\" to see how to reopen each shard.\n",
            option);
    } else {
        nk_buf_printf(out, "Start the node.\n");
    }
    nk_buf_deinit(&list);
}

static void report_salvage(const struct salvage *salvage, struct nk_buf *out)
{
    nk_buf_printf(out,
                  "Salvaged data_dir as the new store %016" PRIx64
                  ". The old log and %s are in data_dir/%s.\n",
                  salvage->identity.store, salvage->alone ? "any corrupt tables" : "all tables",
                  salvage->directory);
    if (salvage->alone) {
        report_single_node(salvage, out);
        return;
    }
    char option[NK_CLUSTER_OPTION_SIZE];
    nk_buf_printf(
        out,
        "Start the node. Shards that have a quorum on other nodes are repaired automatically.\n"
        "To restart any other shards, also on a single node, run \"norikvctl recover --lost "
        "%s%s\".\n"
        "If other nodes need a salvage too, salvage them first, and add them to --lost.\n"
        "If a recovery has already restarted shards without this node, their salvaged data remains "
        "only in data_dir/%s.\n",
        salvage->context->config->node_id, nk_cluster_option(salvage->identity.cluster_id, option),
        salvage->directory);
}

static void report_unchanged_store(const struct salvage *salvage, struct nk_buf *out)
{
    bool has_corrupt_tables = false;
    for (uint32_t id = 0; id < salvage->remains.shard_count; id++) {
        has_corrupt_tables |= salvage->remains.shards[id].tables_corrupt;
    }
    nk_buf_printf(out,
                  "The store needs no salvage and was not changed.\n"
                  "Start the node, and run \"norikvctl status\"%s.\n",
                  has_corrupt_tables ? ", which shows how to repair the corrupt tables" : "");
}

/* ---- Entry points ---- */

/* A reset does not verify the tables, because a liveness probe may limit the duration of a start.
 * The scrub verifies them afterward. */
static enum nk_err read_store(struct salvage *salvage, struct nk_text *reason)
{
    struct remains *remains = &salvage->remains;
    remains_init(remains, &(struct remains_options){.context = salvage->context,
                                                    .registry = &salvage->registry,
                                                    .verify_tables = !salvage->is_reset});
    enum nk_err err = read_metadata(salvage, reason);
    if (err == NK_OK) {
        err = read_registry(salvage, reason);
    }
    if (err == NK_OK) {
        err = explain_salvage_error(settle_new_log(salvage->fs),
                                    "read data_dir/raft, or to resume an interrupted salvage",
                                    reason);
    }
    if (err == NK_OK) {
        err = remains_read(remains, reason);
    }
    if (err == NK_OK) {
        err = remains_add_earlier_stores(remains, LOST_DIRECTORY, reason);
    }
    return err == NK_OK ? remains_add_earlier_stores(remains, SALVAGED_DIRECTORY, reason) : err;
}

static void deinit_salvage(struct salvage *salvage)
{
    remains_deinit(&salvage->remains);
    nk_cluster_registry_deinit(&salvage->registry);
}

enum nk_err salvage_store(const struct nk_service_context *context, struct nk_buf *out,
                          struct nk_text *reason)
{
    struct salvage salvage = {.context = context, .fs = &context->env->fs};
    enum nk_err err = read_store(&salvage, reason);
    salvage.alone = is_only_store(&salvage);
    if (err == NK_OK && needs_salvage(&salvage)) {
        err = replace_store(&salvage, reason);
        if (err == NK_OK) {
            report_salvage(&salvage, out);
        }
    } else if (err == NK_OK) {
        report_unchanged_store(&salvage, out);
    }
    deinit_salvage(&salvage);
    return err;
}

/* Moves all data aside, where a later salvage finds it, and creates an empty store. This needs no
 * readable file and almost no space. After a crash, the next start finds the log missing. */
static enum nk_err replace_with_empty_store(struct salvage *salvage, const struct identity *old,
                                            struct nk_text *reason)
{
    static const char *const names[] = {DATA_LOG_DIRECTORY, DATA_TREES_DIRECTORY, NEW_LOG};
    (void)remove_log(salvage->fs, PARTIAL_LOG);
    enum nk_err err = create_salvage_directory(salvage);
    for (size_t i = 0; err == NK_OK && i < NK_COUNT_OF(names); i++) {
        err = move_to_salvage_directory(salvage, "", names[i]);
    }
    choose_new_identity(salvage);
    identity_join_cluster(&salvage->identity, old->cluster_id);

    /* The promise keeps a store that does not know its cluster from bootstrapping a new one. */
    identity_promise(&salvage->identity, identity_has_cluster(old) ? 0 : PLACEHOLDER_STORE);
    return err == NK_OK ? write_new_metadata(salvage, reason) : err;
}

bool salvage_reset_store(const struct nk_service_context *context, const struct identity *identity,
                         struct nk_text *reason)
{
    struct salvage salvage = {.context = context,
                              .fs = &context->env->fs,
                              .is_reset = true,
                              .intact_store = identity->store};
    char memory[512];
    struct nk_text problem;
    nk_text_init(&problem, memory, sizeof memory);
    enum nk_err err = read_store(&salvage, &problem);
    if (err == NK_OK && identity_has_cluster(identity) &&
        memcmp(identity->cluster_id, salvage.registry.cluster_id, NK_CLUSTER_ID_BYTES) != 0) {
        err = explain_salvage_error(NK_CONFLICT, "use the registry of another cluster", &problem);
    }
    if (err == NK_OK) {
        err = replace_store(&salvage, &problem);
    }
    if (err != NK_OK) {
        nk_log_warn(&context->env->log, "shardhost.salvage",
                    "failed to salvage the store; the new store will be empty",
                    NK_LOG_TEXT("reason", memory));
        err = replace_with_empty_store(&salvage, identity, reason);
    }
    if (err == NK_OK) {
        nk_text_printf(reason,
                       "; other nodes have copies, so the data was moved to data_dir/%s and the "
                       "next start will use a new store",
                       salvage.directory);
    }
    deinit_salvage(&salvage);
    return err == NK_OK;
}
