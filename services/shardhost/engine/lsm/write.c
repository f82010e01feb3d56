/* The write path. The records of each committed log entry are inserted into the active memtable,
 * which flush.c later writes to a table. The tree has no write-ahead log, because the Raft log
 * serves that purpose.
 *
 * A full memtable is switched only at a commit, because the position of an immutable memtable must
 * cover all of its records and the records of one log entry must not be split across memtables. A
 * memtable can therefore exceed its size limit by one entry. */

#include "services/shardhost/engine/lsm/db.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/warm.h"
#include "services/shardhost/engine/lsm/table_format.h"

void lsm_write(struct lsm_db *db, const struct lsm_record *record)
{
    NK_ASSERT(db->ingest == NULL);
    NK_ASSERT(record->sequence.index >= db->index_written);
    NK_ASSERT(record->sequence.index > db->position.applied.index);
    NK_ASSERT(record->value.size <= (record->tombstone ? 0 : LSM_VALUE_BYTES_MAX));
    NK_ASSERT(!record->tombstone || record->origin.index == 0);
    size_t before = lsm_memtable_bytes(db->active);
    lsm_memtable_add(db->active, record);
    if (lsm_key_is_ephemeral(&db->engine->options, record->key)) {
        lsm_memtable_count_ephemeral(db->active, record, db->position.time_ms);
    }
    size_t grown = lsm_memtable_bytes(db->active) - before;
    db->memtable_bytes += grown;
    db->engine->memtable_bytes += grown;
    lsm_throttle_charge(&db->engine->memory_throttle, record->key.size + record->value.size);
    db->index_written = record->sequence.index;
    if (!record->tombstone) {
        lsm_empty_ranges_remove_key(&db->empty_ranges, record->key);
    }
}

void lsm_clear(struct lsm_db *db)
{
    db->clear_requested = true;
    db->flush_requested = true;
}

void lsm_count_replay_read(struct lsm_db *db)
{
    /* A replay reads a block for each record, but no more than all tables. */
    uint64_t unread_bytes = db->table_bytes - nk_min_u64(db->replay_read_bytes, db->table_bytes);
    uint64_t bytes = nk_min_u64(nk_max_u64(LSM_BLOCK_BYTES, db->record_bytes_mean), unread_bytes);
    db->replay_read_bytes += bytes;
    nk_gauge_add(&db->engine->stats.replay_read_bytes, (int64_t)bytes);
}

void lsm_db_reset_replay_reads(struct lsm_db *db)
{
    nk_gauge_add(&db->engine->stats.replay_read_bytes, -(int64_t)db->replay_read_bytes);
    db->replay_read_bytes = 0;
}

void lsm_warm(const struct lsm_db *db, unsigned depth)
{
    if (depth == 0) {
        nk_warm(&db->engine, sizeof db->engine);
        nk_warm(&db->versions.current, sizeof db->versions.current);
        nk_warm(&db->active, 2 * NK_CACHE_LINE_BYTES);
        nk_warm(&db->index_written,
                offsetof(struct lsm_db, compactions) - offsetof(struct lsm_db, index_written));
    } else if (depth == 1) {
        nk_warm(db->versions.current, offsetof(struct lsm_version, levels[1]));
        nk_warm(db->superversion, sizeof *db->superversion);
        nk_warm(db->empty_ranges.packed.data, db->empty_ranges.packed.size);
    }
}

void lsm_warm_keys(const struct lsm_db *const *dbs, const struct nk_bytes *keys, size_t count)
{
    NK_ASSERT(count <= NK_WARM_GROUP_MAX);
    const struct lsm_memtable *memtables[NK_WARM_GROUP_MAX] = {0};
    for (size_t i = 0; i < count; i++) {
        memtables[i] = dbs[i]->active;
    }
    lsm_memtable_warm_keys(memtables, keys, count);
}

bool lsm_db_has_uncommitted(const struct lsm_db *db)
{
    return db->index_written > db->position.applied.index;
}

/* Returns the log index that will be durable once all immutable memtables have been flushed. */
static uint64_t immutable_index(const struct lsm_db *db)
{
    return db->immutable_count > 0 ? db->immutable[db->immutable_count - 1].position.applied.index
                                   : db->versions.durable.applied.index;
}

void lsm_db_switch_memtable(struct lsm_db *db)
{
    NK_ASSERT(!lsm_db_has_uncommitted(db));
    db->flush_requested = false;
    lsm_db_reset_replay_reads(db);
    if (db->position.applied.index == immutable_index(db)) {
        NK_ASSERT(lsm_memtable_count(db->active) == 0 && !db->clear_requested);
        return;
    }
    db->immutable =
        nk_grow(db->immutable, db->immutable_count, &db->immutable_capacity, sizeof *db->immutable);
    struct lsm_immutable *immutable = &db->immutable[db->immutable_count++];
    *immutable = (struct lsm_immutable){.position = db->position, .clears = db->clear_requested};
    db->clear_requested = false;
    if (lsm_memtable_count(db->active) > 0) {
        immutable->memtable = db->active;
        db->engine->immutable_bytes += lsm_memtable_bytes(db->active);
        lsm_engine_new_memtable(db->engine, &db->active);
    }
    if (immutable->clears) {
        lsm_db_cancel_compactions(db);
    }
    if (immutable->clears || immutable->memtable != NULL) {
        lsm_db_refresh_superversion(db);
    }
    lsm_db_changed(db);
}

void lsm_commit(struct lsm_db *db, struct lsm_sequence applied, uint64_t time_ms,
                struct nk_bytes state)
{
    NK_ASSERT(db->ingest == NULL);
    NK_ASSERT(applied.index >= db->position.applied.index);
    NK_ASSERT(applied.index >= db->index_written);
    NK_ASSERT(time_ms >= db->position.time_ms);
    NK_ASSERT(state.size <= LSM_STATE_BYTES_MAX);
    db->position.applied = applied;
    db->position.time_ms = time_ms;
    db->position.state_size = state.size;
    if (state.size > 0) {
        memcpy(db->position.state, state.data, state.size);
    }
    if (db->flush_requested ||
        lsm_memtable_bytes(db->active) >= db->engine->options.memtable_bytes) {
        lsm_db_switch_memtable(db);
    }
}

void lsm_applied(const struct lsm_db *db, struct lsm_sequence *out_applied,
                 struct nk_bytes *out_state)
{
    *out_applied = db->position.applied;
    *out_state = nk_bytes_of(db->position.state, db->position.state_size);
}

uint64_t lsm_applied_time_ms(const struct lsm_db *db)
{
    return db->position.time_ms;
}

struct lsm_sequence lsm_durable(const struct lsm_db *db)
{
    return db->versions.durable.applied;
}

bool lsm_flush_pending(const struct lsm_db *db)
{
    return db->flush_requested || db->immutable_count > 0;
}

void lsm_request_flush(struct lsm_db *db)
{
    if (lsm_db_has_uncommitted(db)) {
        db->flush_requested = true;
    } else {
        lsm_db_switch_memtable(db);
    }
}

void lsm_db_drop_memtables(struct lsm_db *db)
{
    struct lsm_engine *engine = db->engine;
    engine->immutable_bytes -= db->memtable_bytes - lsm_memtable_bytes(db->active);
    engine->memtable_bytes -= db->memtable_bytes;
    engine->freed_bytes += db->memtable_bytes;
    db->memtable_bytes = 0;
    lsm_db_reset_replay_reads(db);
    for (size_t i = 0; i < db->immutable_count; i++) {
        lsm_memtable_release(&db->immutable[i].memtable);
    }
    db->immutable_count = 0;
    lsm_memtable_release(&db->active);
    lsm_engine_new_memtable(engine, &db->active);
    db->flush_requested = false;
}
