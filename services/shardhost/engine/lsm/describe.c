#include "services/shardhost/engine/lsm/db.h"

/* Estimates the number of live keys. Each tombstone is subtracted twice, once for itself and once
 * for the record that it deletes. */
static uint64_t estimate_keys(const struct lsm_db *db)
{
    int64_t count = lsm_memtable_totals(db->active)->keys_added;
    for (size_t i = 0; i < db->immutable_count; i++) {
        const struct lsm_memtable *memtable = db->immutable[i].memtable;
        count += memtable != NULL ? lsm_memtable_totals(memtable)->keys_added : 0;
    }
    for (size_t i = 0; i < LSM_LEVEL_COUNT; i++) {
        const struct lsm_level *level = &db->versions.current->levels[i];
        for (size_t t = 0; t < level->count; t++) {
            const struct lsm_table_meta *meta = lsm_table_meta(level->tables[t]);
            count += (int64_t)meta->record_count - 2 * (int64_t)meta->tombstone_count;
        }
    }
    return count > 0 ? (uint64_t)count : 0;
}

void lsm_get_shape(const struct lsm_db *db, struct lsm_shape *out_shape)
{
    struct lsm_shape shape = {
        .memtable_bytes = db->memtable_bytes,
        .immutable_count = db->immutable_count,
        .table_count = lsm_version_table_count(db->versions.current),
        .table_bytes = lsm_version_bytes(db->versions.current),
        .debt_bytes = db->debt_bytes,
    };
    for (size_t i = 0; i < LSM_LEVEL_COUNT; i++) {
        const struct lsm_level *level = &db->versions.current->levels[i];
        shape.levels[i].table_count = level->count;
        for (size_t t = 0; t < level->count; t++) {
            shape.levels[i].bytes += lsm_table_meta(level->tables[t])->size_bytes;
        }
    }
    shape.key_count = estimate_keys(db);
    *out_shape = shape;
}
