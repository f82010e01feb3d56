#include "services/shardhost/lifecycle/remains.h"

#include <stdio.h>

#include "common/base/alloc.h"
#include "services/shardhost/lifecycle/data_dir.h"
#include "services/shardhost/replica/known_faults.h"
#include "services/shardhost/replica/replica.h"

#define TREE_PATH_BYTES (2 * REMAINS_PATH_BYTES)

bool remains_is_newer(struct lsm_sequence a, struct lsm_sequence b)
{
    return a.term != b.term ? a.term > b.term : a.index > b.index;
}

struct lsm_sequence remains_newer_position(struct lsm_sequence a, struct lsm_sequence b)
{
    return remains_is_newer(a, b) ? a : b;
}

/* ---- Tables ---- */

static void format_tree_path(const char *prefix, uint32_t id, char out[TREE_PATH_BYTES])
{
    size_t size = (size_t)snprintf(out, TREE_PATH_BYTES, "%s", prefix);
    replica_directory(id, out + size, TREE_PATH_BYTES - size);
}

static enum nk_err read_state_image(struct lsm_db *db, uint32_t id, struct shard_remains *shard)
{
    struct nk_arena arena;
    kv_arena_init(&arena);
    struct kv *kv;
    enum nk_err err = kv_open(db, &(struct kv_options){.shard = id, .arena = &arena}, &kv);
    if (err == NK_OK) {
        shard->time = kv_time(kv);
        shard->restore = kv_restore(kv);
        shard->has_tables = lsm_durable(db).index > 0;
        replay_init(&shard->replay, lsm_durable(db));
        kv_close(&kv);
    }
    nk_arena_deinit(&arena);
    return err;
}

/* Returns whether a tree is corrupt, given the result of reading it. If a verification finds a
 * corrupt tree in an earlier store, it leaves a marker for the readers that do not verify tables.
 * They would otherwise keep recommending a salvage for data that no salvage can use. */
static bool is_tree_corrupt(const struct remains *remains, uint32_t id, enum nk_err err)
{
    if (remains->directory[0] == '\0' || (err != NK_OK && err != NK_CORRUPT)) {
        return err == NK_CORRUPT;
    }
    const struct nk_fs *fs = &remains->options.context->env->fs;
    char path[TREE_PATH_BYTES];
    (void)snprintf(path, sizeof path, "%scorrupt-shard-%" PRIu32, remains->directory, id);
    bool is_verified = remains->options.verify_tables;
    if (is_verified && err == NK_OK) {
        (void)nk_fs_remove(fs, path);
        return false;
    }
    struct nk_file *marker = NULL;
    bool has_marker =
        nk_fs_open(fs, path, is_verified ? NK_FS_CREATE : NK_FS_READ, &marker) == NK_OK;
    nk_fs_close(fs, &marker);
    return has_marker || err == NK_CORRUPT;
}

static enum nk_err read_tables(struct remains *remains, struct lsm_engine *engine, uint32_t id,
                               struct nk_text *reason)
{
    const struct nk_service_context *context = remains->options.context;
    struct shard_remains *shard = &remains->shards[id];
    char directory[TREE_PATH_BYTES];
    format_tree_path(remains->directory, id, directory);
    struct lsm_db *db = NULL;
    struct lsm_fault fault = {0};
    enum nk_err err = lsm_open(engine, directory, &db, &fault);
    if (err == NK_OK) {
        shard->newest = lsm_durable(db);
        err = remains->options.verify_tables ? known_faults_verify_all_tables(db) : NK_OK;
        err = is_tree_corrupt(remains, id, err) ? NK_CORRUPT : err;
        if (err == NK_OK) {
            err = read_state_image(db, id, shard);
        }
        fault = *lsm_last_fault(db);
    }
    lsm_close(&db);
    const char *file = fault.file[0] != '\0' ? fault.file : directory;
    shard->tables_corrupt = err == NK_CORRUPT;
    if (shard->tables_corrupt) {
        nk_log_warn(&context->env->log, "shardhost.salvage", "the tables of a shard are corrupt",
                    NK_LOG_NUMBER("shard", id), NK_LOG_TEXT("file", file));
        return NK_OK;
    }
    if (err != NK_OK) {
        nk_text_printf(reason, "failed to read data_dir/%s: %s", file, nk_err_name(err));
    }
    if (err == NK_IO) {
        nk_text_printf(reason,
                       "; make the file readable, or move %s out of data_dir to give up its tables",
                       directory);
    }
    return err;
}

static struct lsm_engine *open_engine(const struct nk_service_context *context)
{
    const struct lsm_options options = {
        .memtable_bytes = context->config->lsm.memtable_bytes,
        .write_buffer_total_bytes = context->config->lsm.write_buffer_total_bytes,
        .block_cache_bytes = context->config->lsm.block_cache_bytes,
        .ephemeral_prefix = KV_SESSION_PREFIX,
    };
    struct lsm_engine *engine;
    lsm_engine_open(&context->env->fs, &options, &engine);
    return engine;
}

static enum nk_err read_all_tables(struct remains *remains, struct nk_text *reason)
{
    struct lsm_engine *engine = open_engine(remains->options.context);
    enum nk_err err = NK_OK;
    for (uint32_t id = 0; err == NK_OK && id < remains->shard_count; id++) {
        err = read_tables(remains, engine, id, reason);
    }
    lsm_engine_close(&engine);
    return err;
}

static enum nk_err link_tree(struct lsm_engine *engine, uint32_t id, const char *from_prefix,
                             const char *to_prefix)
{
    char path[TREE_PATH_BYTES];
    format_tree_path(from_prefix, id, path);
    struct lsm_db *db = NULL;
    enum nk_err err = lsm_open(engine, path, &db, NULL);
    if (err == NK_OK) {
        format_tree_path(to_prefix, id, path);
        struct lsm_checkpoint *checkpoint = lsm_checkpoint_begin(db);
        err = lsm_checkpoint_save(checkpoint, path);
        lsm_checkpoint_end(&checkpoint);
    }
    lsm_close(&db);
    return err;
}

enum nk_err remains_link_tables(const struct remains *remains, const char *prefix)
{
    struct lsm_engine *engine = open_engine(remains->options.context);
    enum nk_err err = NK_OK;
    for (uint32_t id = 0; err == NK_OK && id < remains->shard_count; id++) {
        const struct shard_remains *shard = &remains->shards[id];
        if (shard->has_tables && (shard->origin[0] == '\0') != (prefix[0] == '\0')) {
            err = link_tree(engine, id, shard->origin, prefix);
        }
    }
    lsm_engine_close(&engine);
    return err;
}

/* ---- The first pass over the log ---- */

/* The replica itself is recognized by its ID, because the registry does not list the store of an
 * interrupted salvage. */
static void survey_configuration(struct remains *remains, struct shard_remains *shard,
                                 struct nk_bytes encoded)
{
    struct raft_configuration configuration;
    bool decoded = raft_configuration_decode(encoded, &configuration);
    shard->had_peers |= !decoded || configuration.count != 1;
    for (size_t i = 0; decoded && i < configuration.count; i++) {
        const struct raft_member *member = &configuration.members[i];
        shard->has_configuration = true;
        const struct nk_cluster_registry *registry = remains->options.registry;
        bool is_listed =
            registry == NULL || nk_cluster_registry_find(registry, member->store) != NULL;
        remains->has_listed_members |= is_listed;
        remains->has_unlisted_peers |= member->id != shard->replica && !is_listed;
        remains->owner = member->id == shard->replica ? member->store : remains->owner;
    }
}

/* Collects the facts that the replay needs before it sees the first record. */
static void survey_record(void *visitor, const struct raftlog_record *record)
{
    struct remains *remains = visitor;
    if (record->shard >= remains->shard_count) {
        remains->losses.rejected = true;
        return;
    }
    struct shard_remains *shard = &remains->shards[record->shard];
    const struct raftlog_state *state = &record->state;
    remains->highest_term = nk_max_u64(remains->highest_term, record->term);
    if (record->kind == RAFTLOG_STATE) {
        shard->replica = state->replica;
        survey_configuration(remains, shard, state->configuration);
    } else if (record->entry_kind == RAFTLOG_CONFIGURATION_KIND) {
        survey_configuration(remains, shard, record->payload);
    }
    if (state->never_written || record->kind == RAFTLOG_FORGET) {
        shard->empty_position = (struct lsm_sequence){state->released.term, state->released.index};
    }
}

static void ignore_gap(void *)
{
}

/* ---- The second pass ---- */

struct lsm_sequence remains_last_position(const struct shard_remains *shard)
{
    const struct replay *replay = &shard->replay;
    const struct replay_entry *last =
        replay->count > 0 ? &replay->entries[replay->count - 1] : NULL;
    return last != NULL ? (struct lsm_sequence){last->term, last->index} : replay->applied;
}

/* Returns whether the first entry after a gap makes the entries in that gap irrelevant. That is the
 * case if the entry overwrites everything after the tables, or if it directly follows the last
 * entry and that entry cannot have been overwritten in the gap. A leader never overwrites its own
 * entries, and a replica without peers never overwrites any. */
static bool bridges_gap(const struct shard_remains *shard, const struct raftlog_record *record)
{
    struct lsm_sequence last = remains_last_position(shard);
    return record->index <= shard->replay.applied.index + 1 ||
           (shard->continuity == REMAINS_AFTER_GAP && record->index == last.index + 1 &&
            (record->term == last.term || !shard->had_peers));
}

static void replay_record(void *visitor, const struct raftlog_record *record)
{
    struct remains *remains = visitor;
    if (record->shard >= remains->shard_count) {
        return;
    }
    struct shard_remains *shard = &remains->shards[record->shard];
    shard->existed = record->kind != RAFTLOG_FORGET;
    struct lsm_sequence position = {record->term, record->index};
    if (record->kind == RAFTLOG_STATE) {
        position = (struct lsm_sequence){record->state.released.term, record->state.released.index};
    }
    shard->newest =
        shard->existed ? remains_newer_position(position, shard->newest) : (struct lsm_sequence){0};
    if (record->kind == RAFTLOG_ENTRY && shard->continuity != REMAINS_CONTINUOUS) {
        shard->continuity = bridges_gap(shard, record) ? REMAINS_CONTINUOUS : REMAINS_BROKEN;
    }
    if (record->kind != RAFTLOG_ENTRY || shard->continuity == REMAINS_CONTINUOUS) {
        struct raftlog_record added = *record;
        if (remains->options.omit_commands && record->entry_kind == RAFT_ENTRY_COMMAND) {
            added.entry_kind = RAFT_ENTRY_NOOP;
            added.payload = (struct nk_bytes){0};
        }
        replay_add(&shard->replay, &added);
    }
}

static void replay_gap(void *visitor)
{
    struct remains *remains = visitor;
    for (uint32_t id = 0; id < remains->shard_count; id++) {
        if (remains->shards[id].continuity == REMAINS_CONTINUOUS) {
            remains->shards[id].continuity = REMAINS_AFTER_GAP;
        }
    }
}

static void follow_commands(struct shard_remains *shard)
{
    const struct replay *replay = &shard->replay;
    for (size_t i = 0; i < replay->count; i++) {
        const struct replay_entry *entry = &replay->entries[i];
        if (entry->kind != RAFT_ENTRY_COMMAND) {
            continue;
        }
        struct nk_bytes payload = nk_bytes_of(replay->payloads.data + entry->offset, entry->size);
        kv_time_follow(&shard->time, payload);
        bool is_restore = kv_command_has_op(payload, KV_OP_RESTORE);

        /* In a system shard that has data, a salvage begins its term with the command that keeps
         * the backup directory. That command does not indicate a loss. */
        raft_term previous_term = i > 0 ? replay->entries[i - 1].term : replay->applied.term;
        if (!is_restore || previous_term == 0 || previous_term == entry->term) {
            shard->ends_with_restore = is_restore;
        }
        if (is_restore) {
            struct nk_arena arena;
            kv_arena_init(&arena);
            kv_restore_follow(&shard->restore, payload, &arena);
            nk_arena_deinit(&arena);
        }
    }
}

/* Decides whether the remains are complete. Returns NK_FORMAT_TOO_NEW for an unknown entry. */
static enum nk_err assess_shard(struct remains *remains, uint32_t id)
{
    struct shard_remains *shard = &remains->shards[id];
    struct replay *replay = &shard->replay;
    bool has_records = shard->existed;
    shard->existed |= shard->has_tables || shard->tables_corrupt;
    follow_commands(shard);
    shard->newest = remains_newer_position(remains_last_position(shard), shard->newest);

    /* The term is at least that of the last entry, because the last vote may be lost. The vote
     * itself is not needed, because the new replica has another ID. */
    replay->term = nk_max_u64(replay->term, remains_last_position(shard).term);
    remains->highest_term = nk_max_u64(remains->highest_term, replay->term);
    const char *what;
    enum nk_err err = replay_check(replay, &what);
    bool has_last_entry =
        shard->continuity == REMAINS_CONTINUOUS ||
        (shard->continuity == REMAINS_AFTER_GAP && !raftlog_may_have_lost(remains->losses, id));

    /* The log replaces corrupt tables only if it has entries, because a log without entries does
     * not prove that the tables were empty. */
    bool replaces_tables = !shard->tables_corrupt || (replay->count > 0 && !replay->had_base);

    /* A replica with peers must have applied all released entries, because a checkpoint does not
     * cover them and a gap may have overwritten them. */
    bool has_first_entries = !shard->had_peers || replay->applied.index >= replay->released.index;
    shard->complete =
        err == NK_OK && has_records && has_first_entries && has_last_entry && replaces_tables;
    shard->lacks_records = shard->has_tables && !shard->complete && !replay_tables_behind(replay);
    return err == NK_FORMAT_TOO_NEW ? err : NK_OK;
}

/* Returns whether the log provably has the latest configuration of the system shard. Only a
 * checkpoint can prove that a gap hides no configuration, because the entries that follow a flush
 * do not. If a shard lacks records that no gap explains, the log has lost segments or is older than
 * the tables. */
static bool has_current_members(const struct remains *remains)
{
    uint32_t system_id = remains->shard_count - 1;
    const struct shard_remains *system_shard = &remains->shards[system_id];
    bool current = system_shard->has_configuration && !system_shard->replay.forgotten &&
                   !raftlog_may_have_lost(remains->losses, system_id);
    for (uint32_t id = 0; id < remains->shard_count; id++) {
        current &= !remains->shards[id].lacks_records || raftlog_may_have_lost(remains->losses, id);
    }
    return current;
}

static enum nk_err read_log_remains(struct remains *remains, struct raftlog_fault *fault)
{
    const struct nk_fs *fs = &remains->options.context->env->fs;
    char directory[TREE_PATH_BYTES];
    (void)snprintf(directory, sizeof directory, "%s" DATA_LOG_DIRECTORY, remains->directory);
    struct raftlog_losses losses = {0};
    const struct raftlog_salvage survey = {survey_record, ignore_gap, remains};
    enum nk_err err = raftlog_salvage(fs, directory, &survey, &losses, fault);
    for (uint32_t id = 0; id < remains->shard_count; id++) {
        if (!remains->shards[id].has_tables) {
            replay_init(&remains->shards[id].replay, remains->shards[id].empty_position);
        }
    }
    if (err == NK_OK) {
        const struct raftlog_salvage replay = {replay_record, replay_gap, remains};
        err = raftlog_salvage(fs, directory, &replay, &losses, fault);
    }
    remains->losses.rejected |= losses.rejected;
    remains->losses.buckets = losses.buckets;
    for (uint32_t id = 0; err == NK_OK && id < remains->shard_count; id++) {
        err = assess_shard(remains, id);
    }
    remains->has_current_members = has_current_members(remains);
    return err;
}

void remains_init(struct remains *remains, const struct remains_options *options)
{
    uint32_t shard_count = options->context->config->cluster.total_shards + 1;
    *remains = (struct remains){
        .shards = nk_alloc_zero(shard_count, sizeof *remains->shards),
        .shard_count = shard_count,
        .options = *options,
    };
}

enum nk_err remains_read(struct remains *remains, struct nk_text *reason)
{
    enum nk_err err = read_all_tables(remains, reason);
    if (err != NK_OK) {
        return err;
    }
    struct raftlog_fault fault = {.file = DATA_LOG_DIRECTORY};
    err = read_log_remains(remains, &fault);
    if (err != NK_OK) {
        nk_text_printf(reason, "failed to read data_dir/%s: %s", fault.file, nk_err_name(err));
    }
    if (err == NK_IO) {
        nk_text_add(reason, "; make the file readable, or replace it with an empty file to give up "
                            "its records");
    }
    return err;
}

void remains_deinit(struct remains *remains)
{
    for (uint32_t id = 0; id < remains->shard_count; id++) {
        replay_deinit(&remains->shards[id].replay);
    }
    nk_free(remains->shards);
    *remains = (struct remains){0};
}

/* ---- Earlier stores ---- */

static void take_newer_remains(struct shard_remains *shard, struct shard_remains *earlier,
                               const char *directory)
{
    struct lsm_sequence newest = remains_newer_position(earlier->newest, shard->newest);
    if (remains_is_newer(remains_last_position(earlier), remains_last_position(shard))) {
        struct shard_remains superseded = *shard;
        *shard = *earlier;
        *earlier = superseded;
        (void)snprintf(shard->origin, sizeof shard->origin, "%s", directory);
        shard->complete = false;
    }
    shard->newest = newest;
}

static enum nk_err add_earlier_store(struct remains *remains, const char *parent, uint64_t number,
                                     struct nk_text *reason)
{
    struct remains earlier;
    remains_init(&earlier, &remains->options);
    (void)snprintf(earlier.directory, sizeof earlier.directory, "%s/%" PRIu64 "/", parent, number);
    enum nk_err err = remains_read(&earlier, reason);

    /* The positions of another cluster are meaningless. Its data can be here if an operator has
     * emptied only a part of the data directory. */
    bool is_foreign = earlier.has_unlisted_peers && !earlier.has_listed_members;
    for (uint32_t id = 0; err == NK_OK && !is_foreign && id < remains->shard_count; id++) {
        take_newer_remains(&remains->shards[id], &earlier.shards[id], earlier.directory);
        remains->highest_term = nk_max_u64(remains->highest_term, earlier.highest_term);
    }
    remains_deinit(&earlier);
    return err;
}

enum nk_err remains_add_earlier_stores(struct remains *remains, const char *parent,
                                       struct nk_text *reason)
{
    struct nk_buf numbers = {0};
    enum nk_err err = data_dir_list_stores(&remains->options.context->env->fs, parent, &numbers);
    if (err != NK_OK && err != NK_NOT_FOUND) {
        nk_text_printf(reason, "failed to list data_dir/%s: %s", parent, nk_err_name(err));
    }
    err = err == NK_NOT_FOUND ? NK_OK : err;
    for (size_t i = 0; i < numbers.size / sizeof(uint64_t); i++) {
        uint64_t number = ((const uint64_t *)(const void *)numbers.data)[i];
        enum nk_err store_err = add_earlier_store(remains, parent, number, reason);
        err = err != NK_OK ? err : store_err;
    }
    nk_buf_deinit(&numbers);
    return err;
}
