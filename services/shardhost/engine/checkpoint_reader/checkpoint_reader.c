#include "services/shardhost/engine/checkpoint_reader/checkpoint_reader.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/units.h"
#include "services/shardhost/engine/kv/kv.h"
#include "services/shardhost/engine/lsm/lsm.h"

struct checkpoint_reader {
    struct lsm_engine *engine;
    struct lsm_db *db;

    /* NULL until records have been selected. */
    struct kv_export *export;
};

static const struct lsm_options options = {
    .memtable_bytes = NK_MIB,
    .write_buffer_total_bytes = NK_MIB,
    .block_cache_bytes = 4 * NK_MIB,
    .read_only = true,
};

enum nk_err checkpoint_reader_open(const struct nk_fs *fs, const char *directory, uint64_t index,
                                   struct checkpoint_reader **out_reader)
{
    struct checkpoint_reader *reader = nk_alloc_zero(1, sizeof *reader);
    lsm_engine_open(fs, &options, &reader->engine);
    enum nk_err err = lsm_open(reader->engine, directory, &reader->db, NULL);
    if (err == NK_OK && lsm_durable(reader->db).index != index) {
        err = NK_CORRUPT;
    }
    if (err != NK_OK) {
        checkpoint_reader_close(&reader);
        return err;
    }
    *out_reader = reader;
    return NK_OK;
}

void checkpoint_reader_close(struct checkpoint_reader **reader)
{
    if (*reader == NULL) {
        return;
    }
    kv_export_close(&(*reader)->export);
    lsm_close(&(*reader)->db);
    lsm_engine_close(&(*reader)->engine);
    nk_free(*reader);
    *reader = NULL;
}

enum nk_err checkpoint_reader_check(struct checkpoint_reader *reader, const char *file)
{
    struct lsm_checkpoint *tables = lsm_checkpoint_begin(reader->db);
    enum nk_err err = lsm_checkpoint_check(tables, file);
    lsm_checkpoint_end(&tables);
    return err;
}

void checkpoint_reader_select(struct checkpoint_reader *reader, struct nk_bytes start,
                              struct nk_bytes limit, bool whole_shard)
{
    NK_ASSERT(reader->export == NULL);
    kv_export_open(reader->db, start, limit, whole_shard, &reader->export);
}

void checkpoint_reader_select_keyspace(struct checkpoint_reader *reader, struct nk_bytes name)
{
    NK_ASSERT(reader->export == NULL);
    kv_export_open_keyspace(reader->db, name, &reader->export);
}

bool checkpoint_reader_may_lack_keyspaces(const struct checkpoint_reader *reader)
{
    return kv_may_lack_keyspaces(reader->db);
}

enum nk_err checkpoint_reader_next(struct checkpoint_reader *reader, uint64_t time_ms,
                                   struct checkpoint_record *out_record)
{
    struct kv_exported exported;
    enum nk_err err = kv_export_next(reader->export, time_ms, &exported);
    if (err == NK_OK) {
        *out_record = (struct checkpoint_record){
            .key = exported.key,
            .value = exported.value,
            .ttl_ms = exported.ttl_ms,
            .session = exported.session,
            .key_hash = exported.key_hash,
            .keyspace = exported.keyspace,
            .keyspace_key_count = exported.keyspace_key_count,
        };
    }
    return err;
}

enum nk_err checkpoint_reader_check_keyspaces(const struct nk_fs *fs, const char *directory,
                                              struct nk_text *problem)
{
    struct lsm_engine *engine;
    struct lsm_db *db = NULL;
    lsm_engine_open(fs, &options, &engine);
    enum nk_err err = lsm_open(engine, directory, &db, NULL);
    if (err == NK_OK) {
        struct lsm_snapshot *snapshot = lsm_snapshot_acquire(db);
        err = kv_check_keyspaces(snapshot, problem);
        lsm_snapshot_release(&snapshot);
    }
    lsm_close(&db);
    lsm_engine_close(&engine);
    return err;
}
