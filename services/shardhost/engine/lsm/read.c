/* Point lookups search the memtables from newest to oldest, then the level-0 tables from newest to
 * oldest, and then one table in each deeper level. The first record found is the newest. */

#include "services/shardhost/engine/lsm/db.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "services/shardhost/engine/lsm/filter.h"
#include "services/shardhost/engine/lsm/table_check.h"
#include "services/shardhost/engine/lsm/table_reader.h"

static enum nk_err get_from_superversion(const struct lsm_db *db,
                                         const struct lsm_superversion *superversion,
                                         struct nk_bytes key, uint64_t index_max,
                                         struct lsm_lookup lookup, struct lsm_entry *out_entry,
                                         struct nk_buf *out_value);
static enum nk_err get_from_tables(const struct lsm_version *version, struct nk_bytes key,
                                   struct lsm_lookup *lookup, struct lsm_entry *out_entry,
                                   struct nk_buf *out_value);

enum nk_err lsm_get(struct lsm_db *db, struct nk_bytes key, enum lsm_reach reach,
                    struct lsm_entry *out_entry, struct nk_buf *out_value)
{
    struct lsm_lookup lookup = {.reach = reach};
    return get_from_superversion(db, db->superversion, key, UINT64_MAX, lookup, out_entry,
                                 out_value);
}

enum nk_err lsm_get_truncated(struct lsm_db *db, struct nk_bytes key, enum lsm_reach reach,
                              size_t value_bytes_max, struct lsm_entry *out_entry,
                              struct nk_buf *out_value)
{
    struct lsm_lookup lookup = {.reach = reach, .value_bytes_max = value_bytes_max};
    return get_from_superversion(db, db->superversion, key, UINT64_MAX, lookup, out_entry,
                                 out_value);
}

bool lsm_tables_need_read(struct lsm_db *db, struct nk_bytes key)
{
    struct lsm_lookup lookup = {.reach = LSM_MEMORY};
    struct lsm_entry entry;
    enum nk_err err = get_from_tables(db->superversion->version, key, &lookup, &entry, NULL);
    lsm_lookup_end(&lookup, err, db->engine->io.stats);
    return err != NK_OK && err != NK_NOT_FOUND;
}

static enum nk_err get_with_iterator(struct lsm_snapshot *snapshot, struct nk_bytes key,
                                     enum lsm_reach reach, struct lsm_entry *out_entry,
                                     struct nk_buf *out_value)
{
    struct nk_buf limit = {};
    nk_buf_append(&limit, key);
    nk_buf_append_u8(&limit, 0);
    struct lsm_iter *iter;
    lsm_iter_open(snapshot, key, nk_buf_bytes(&limit), &iter);
    lsm_iter_set_reach(iter, reach);
    struct nk_bytes value;
    enum nk_err err = lsm_iter_next(iter, &(struct nk_bytes){}, out_entry, &value);
    if (err == NK_OK && out_value != NULL) {
        nk_buf_append(out_value, value);
    }
    lsm_iter_close(&iter);
    nk_buf_deinit(&limit);
    return err;
}

enum nk_err lsm_snapshot_get(struct lsm_snapshot *snapshot, struct nk_bytes key,
                             enum lsm_reach reach, struct lsm_entry *out_entry,
                             struct nk_buf *out_value)
{
    size_t value_start = out_value != NULL ? out_value->size : 0;
    struct lsm_lookup lookup = {.reach = reach};
    enum nk_err err = get_from_superversion(snapshot->db, snapshot->superversion, key,
                                            snapshot->index_max, lookup, out_entry, out_value);
    if (err != NK_OK || !snapshot->superversion->has_replaced_memtable ||
        out_entry->sequence.index <= snapshot->index_max) {
        return err;
    }

    /* The table that has replaced a memtable has a later record, so the right one may be among the
     * overwritten records, which only an iterator can search. */
    if (out_value != NULL) {
        out_value->size = value_start;
    }
    return get_with_iterator(snapshot, key, reach, out_entry, out_value);
}

static enum nk_err get_from_superversion(const struct lsm_db *db,
                                         const struct lsm_superversion *superversion,
                                         struct nk_bytes key, uint64_t index_max,
                                         struct lsm_lookup lookup, struct lsm_entry *out_entry,
                                         struct nk_buf *out_value)
{
    struct nk_bytes value;
    for (size_t i = 0; i < superversion->memtable_count; i++) {
        if (lsm_memtable_get(superversion->memtables[i], key, index_max, out_entry, &value)) {
            lsm_lookup_copy_value(&lookup, value, out_value);
            return NK_OK;
        }
    }
    enum nk_err err = get_from_tables(superversion->version, key, &lookup, out_entry, out_value);
    lsm_lookup_end(&lookup, err, db->engine->io.stats);
    return err;
}

static enum nk_err get_from_tables(const struct lsm_version *version, struct nk_bytes key,
                                   struct lsm_lookup *lookup, struct lsm_entry *out_entry,
                                   struct nk_buf *out_value)
{
    uint64_t hash = lsm_filter_hash(key);
    for (size_t i = 0; i < version->levels[0].count; i++) {
        struct lsm_table *table = version->levels[0].tables[i];
        enum nk_err err = lsm_table_meta(table)->repeats_keys
                              ? NK_NOT_FOUND
                              : lsm_table_get(table, key, hash, lookup, out_entry, out_value);
        if (err != NK_NOT_FOUND) {
            return err;
        }
    }
    for (size_t i = 1; i < LSM_LEVEL_COUNT; i++) {
        const struct lsm_level *level = &version->levels[i];
        size_t at = level->count > 0 ? lsm_table_find(level->tables, level->count, key) : 0;
        if (at < level->count) {
            enum nk_err err =
                lsm_table_get(level->tables[at], key, hash, lookup, out_entry, out_value);
            if (err != NK_NOT_FOUND) {
                return err;
            }
        }
    }
    return NK_NOT_FOUND;
}

/* ---- Snapshots ---- */

static struct lsm_superversion *new_superversion(size_t memtable_capacity)
{
    struct lsm_superversion *superversion =
        nk_alloc_zero(1, sizeof *superversion + memtable_capacity * sizeof(struct lsm_memtable *));
    superversion->references = 1;
    return superversion;
}

struct lsm_snapshot *lsm_snapshot_acquire(struct lsm_db *db)
{
    struct lsm_snapshot *snapshot =
        db->spare_snapshot.superversion == NULL ? &db->spare_snapshot : nk_alloc(sizeof *snapshot);
    snapshot->db = db;
    snapshot->superversion = db->superversion;
    snapshot->superversion->references++;
    snapshot->index_max = db->position.applied.index;
    snapshot->is_retained = false;
    snapshot->has_charged = false;
    snapshot->charged_table = NULL;
    db->snapshot_count++;
    return snapshot;
}

struct lsm_snapshot *lsm_snapshot_copy(const struct lsm_snapshot *snapshot, uint64_t index)
{
    struct lsm_snapshot *copy = nk_alloc(sizeof *copy);
    *copy = (struct lsm_snapshot){
        .db = snapshot->db, .superversion = snapshot->superversion, .index_max = index};
    copy->superversion->references++;
    copy->db->snapshot_count++;
    return copy;
}

uint64_t lsm_snapshot_index(const struct lsm_snapshot *snapshot)
{
    return snapshot->index_max;
}

bool lsm_snapshots_share_storage(const struct lsm_snapshot *a, const struct lsm_snapshot *b)
{
    return a->superversion == b->superversion;
}

/* The flush of an immutable memtable may already have read the bounds. They need not include a new
 * snapshot, because it sees only the newest record of each key in that memtable. */
void lsm_snapshot_retain(struct lsm_snapshot *snapshot)
{
    NK_ASSERT(!snapshot->is_retained);
    snapshot->is_retained = true;
    for (size_t i = 0; i < snapshot->superversion->memtable_count; i++) {
        struct lsm_retention *retention =
            lsm_memtable_retention(snapshot->superversion->memtables[i]);
        if (retention->snapshot_count++ == 0) {
            retention->index_min = snapshot->index_max;
        }
        NK_ASSERT(retention->index_min <= snapshot->index_max);
        retention->index_max = nk_max_u64(retention->index_max, snapshot->index_max);
    }
}

static void end_retention(struct lsm_retention *retention)
{
    NK_ASSERT(retention->snapshot_count > 0);
    if (--retention->snapshot_count == 0) {
        lsm_table_release(&retention->newest);
        lsm_table_release(&retention->overwritten);
    }
}

/* Returns a copy of `from` in which the tables of `retention` replace the oldest memtable. */
static struct lsm_superversion *replace_oldest_memtable(const struct lsm_superversion *from,
                                                        const struct lsm_retention *retention)
{
    struct lsm_superversion *to = new_superversion(from->memtable_count - 1);
    struct lsm_level_table added[] = {{0, retention->newest}, {0, retention->overwritten}};
    struct lsm_change change = {.added = added, .added_count = added[1].table != NULL ? 2 : 1};
    lsm_version_apply(from->version, &change, &to->version);
    to->has_replaced_memtable = true;
    for (; to->memtable_count < from->memtable_count - 1; to->memtable_count++) {
        to->memtables[to->memtable_count] = lsm_memtable_ref(from->memtables[to->memtable_count]);
    }
    return to;
}

static bool has_memtable(const struct lsm_db *db, const struct lsm_memtable *memtable)
{
    for (size_t i = 0; i < db->immutable_count; i++) {
        if (db->immutable[i].memtable == memtable) {
            return true;
        }
    }
    return db->active == memtable;
}

bool lsm_snapshot_release_memtables(struct lsm_snapshot *snapshot)
{
    NK_ASSERT(snapshot->is_retained);

    /* Memtables are flushed from the oldest to the newest. */
    for (size_t count = snapshot->superversion->memtable_count; count > 0; count--) {
        struct lsm_memtable *oldest = snapshot->superversion->memtables[count - 1];
        struct lsm_retention *retention = lsm_memtable_retention(oldest);
        if (retention->newest == NULL) {
            return has_memtable(snapshot->db, oldest);
        }
        struct lsm_superversion *next = replace_oldest_memtable(snapshot->superversion, retention);
        end_retention(retention);
        lsm_superversion_release(&snapshot->superversion);
        snapshot->superversion = next;
    }
    return true;
}

void lsm_snapshot_list_retained(const struct lsm_snapshot *snapshot,
                                void (*visit)(void *visitor, const struct lsm_retained *object),
                                void *visitor)
{
    const struct lsm_superversion *superversion = snapshot->superversion;
    for (size_t i = 0; i < LSM_LEVEL_COUNT; i++) {
        const struct lsm_level *level = &superversion->version->levels[i];
        for (size_t t = 0; t < level->count; t++) {
            const struct lsm_table *table = level->tables[t];
            if (lsm_table_is_obsolete(table)) {
                visit(visitor, &(struct lsm_retained){table, lsm_table_meta(table)->size_bytes});
            }
        }
    }
}

enum nk_err lsm_snapshot_check_memory(const struct lsm_snapshot *snapshot, size_t table)
{
    for (size_t i = 0; i < LSM_LEVEL_COUNT; i++) {
        const struct lsm_level *level = &snapshot->superversion->version->levels[i];
        if (table < level->count) {
            return lsm_table_check_memory(level->tables[table]);
        }
        table -= level->count;
    }
    return NK_NOT_FOUND;
}

void lsm_snapshot_release(struct lsm_snapshot **snapshot)
{
    if (*snapshot == NULL) {
        return;
    }
    NK_ASSERT((*snapshot)->db->snapshot_count > 0);
    struct lsm_db *db = (*snapshot)->db;
    db->snapshot_count--;
    const struct lsm_superversion *superversion = (*snapshot)->superversion;
    for (size_t i = 0; (*snapshot)->is_retained && i < superversion->memtable_count; i++) {
        end_retention(lsm_memtable_retention(superversion->memtables[i]));
    }
    if (superversion != db->superversion) {
        /* The snapshot may hold the last reference to an obsolete table. */
        lsm_db_changed(db);
    }
    lsm_superversion_release(&(*snapshot)->superversion);
    if (*snapshot != &db->spare_snapshot) {
        nk_free(*snapshot);
    }
    *snapshot = NULL;
}

/* ---- Superversions ---- */

void lsm_superversion_release(struct lsm_superversion **superversion)
{
    if (*superversion == NULL) {
        return;
    }
    NK_ASSERT((*superversion)->references > 0);
    (*superversion)->references--;
    if ((*superversion)->references == 0) {
        for (size_t i = 0; i < (*superversion)->memtable_count; i++) {
            lsm_memtable_release(&(*superversion)->memtables[i]);
        }
        lsm_version_release(&(*superversion)->version);
        nk_free(*superversion);
    }
    *superversion = NULL;
}

void lsm_db_refresh_superversion(struct lsm_db *db)
{
    struct lsm_superversion *superversion = new_superversion(1 + db->immutable_count);
    if (lsm_db_is_clearing(db)) {
        lsm_version_new(&superversion->version);
    } else {
        superversion->version = lsm_version_ref(db->versions.current);
    }
    superversion->memtables[superversion->memtable_count++] = lsm_memtable_ref(db->active);
    for (size_t i = db->immutable_count; i-- > 0 && !db->immutable[i].clears;) {
        if (db->immutable[i].memtable != NULL) {
            superversion->memtables[superversion->memtable_count++] =
                lsm_memtable_ref(db->immutable[i].memtable);
        }
    }
    lsm_superversion_release(&db->superversion);
    db->superversion = superversion;
}
