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

static void add_ephemeral_records(const struct lsm_memtable *memtable, struct lsm_shape *shape)
{
    if (memtable != NULL) {
        shape->ephemeral_count += lsm_memtable_totals(memtable)->ephemeral.count;
        shape->ephemeral_bytes += lsm_memtable_totals(memtable)->ephemeral.bytes;
    }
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
            const struct lsm_table_meta *meta = lsm_table_meta(level->tables[t]);
            shape.levels[i].bytes += meta->size_bytes;
            shape.ephemeral_count += meta->ephemeral.count;
            shape.ephemeral_bytes += meta->ephemeral.bytes;
        }
    }
    add_ephemeral_records(db->active, &shape);
    for (size_t i = 0; i < db->immutable_count; i++) {
        add_ephemeral_records(db->immutable[i].memtable, &shape);
    }
    shape.key_count = estimate_keys(db);
    shape.key_count -= nk_min_u64(shape.key_count, shape.ephemeral_count);
    *out_shape = shape;
}
