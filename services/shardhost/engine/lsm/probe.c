/* Determines whether databases have a record in a range, without snapshots, iterators or
 * allocations.
 *
 * A search spends nearly all of its time waiting for memory. It is therefore divided into steps,
 * each of which requests the memory for the next step (common/base/warm.h). The databases of a
 * group take their steps in turn, so that their cache misses overlap.
 *
 * A probe never reports an error. If a block is not in memory or is malformed, the database may
 * have a record, and the caller's iterator reads the block or reports the corruption. */

#include "services/shardhost/engine/lsm/db.h"

#include "common/base/assert.h"
#include "common/base/warm.h"
#include "services/shardhost/engine/lsm/table_format.h"

/* The number of bytes that are requested at an entry of a block. */
#define ENTRY_WINDOW_BYTES NK_CACHE_LINE_BYTES

/* The typical size of the restart array of an index block. */
#define INDEX_TAIL_BYTES   (4 * NK_CACHE_LINE_BYTES)

enum step_result {
    /* The step must be repeated once the requested memory has arrived. */
    STEP_REPEAT,
    STEP_DONE,
    /* The sorted run has no record in the range. */
    STEP_RUN_EMPTY,
    STEP_MAY_HAVE_RECORDS,
};

enum block_kind {
    BLOCK_TOP,
    BLOCK_INDEX,
    BLOCK_DATA,
};

/* The search of one database's tables. */
struct probe {
    const struct lsm_version *version;
    struct nk_key_range range;
    bool *may_have_records;

    /* The position of the next sorted run. Each table of level 0 is a run. */
    size_t next_level;
    size_t next_l0_table;

    /* The tables of the current run, and the table that is being searched. */
    struct lsm_table *const *tables;
    size_t table_count;
    struct lsm_table *table;

    /* The state of a binary search among tables or restart points. */
    size_t first;
    size_t limit;

    /* The hash of the range's prefix, and the next depth at which to warm the prefix filter. */
    uint64_t hash;
    unsigned filter_depth;

    /* The current block. `reference` is NULL if the table has pinned the block. */
    enum block_kind kind;
    struct lsm_handle handle;
    const struct lsm_cached *block;
    struct lsm_cached *reference;
    struct lsm_block_cursor cursor;
    uint8_t key[LSM_KEY_BUFFER_BYTES(LSM_KEY_BYTES_MAX)];
};

typedef enum step_result step_function(struct probe *probe);

static size_t middle_of(const struct probe *probe)
{
    return probe->first + (probe->limit - probe->first) / 2;
}

/* ---- Finding the table ---- */

static enum step_result start_run(struct probe *probe)
{
    probe->first = 0;
    probe->limit = probe->table_count;
    lsm_table_warm_fields(probe->tables[middle_of(probe)]);
    return STEP_DONE;
}

/* Takes one step of the binary search for the first table that does not end before the range. */
static enum step_result find_table(struct probe *probe)
{
    size_t middle = middle_of(probe);
    if (nk_bytes_compare(lsm_table_meta(probe->tables[middle])->largest, probe->range.start) < 0) {
        probe->first = middle + 1;
    } else {
        probe->limit = middle;
    }
    if (probe->first < probe->limit) {
        lsm_table_warm_fields(probe->tables[middle_of(probe)]);
        return STEP_REPEAT;
    }
    if (probe->first == probe->table_count) {
        return STEP_RUN_EMPTY;
    }
    probe->table = probe->tables[probe->first];
    if (nk_bytes_compare(lsm_table_meta(probe->table)->smallest, probe->range.end) >= 0) {
        return STEP_RUN_EMPTY;
    }
    probe->filter_depth = 0;
    return STEP_DONE;
}

/* Takes one step of the lookup in the table's prefix filter. */
static enum step_result check_filter(struct probe *probe)
{
    if (probe->filter_depth == 0 &&
        !lsm_table_hash_range(probe->table, probe->range, &probe->hash)) {
        return STEP_DONE;
    }
    if (probe->filter_depth < NK_WARM_DEPTHS) {
        lsm_table_warm_filter(probe->table, LSM_FILTER_PREFIXES, probe->hash,
                              probe->filter_depth++);
        return STEP_REPEAT;
    }
    struct lsm_lookup lookup = {.reach = LSM_MEMORY};
    enum nk_err err =
        lsm_table_check_filter(probe->table, LSM_FILTER_PREFIXES, probe->hash, &lookup);
    if (err == NK_NOT_FOUND) {
        return STEP_RUN_EMPTY;
    }
    return err == NK_OK ? STEP_DONE : STEP_MAY_HAVE_RECORDS;
}

static enum step_result request_top(struct probe *probe)
{
    probe->kind = BLOCK_TOP;
    probe->block = lsm_table_pinned_top(probe->table);
    if (probe->block == NULL) {
        return STEP_MAY_HAVE_RECORDS;
    }
    nk_warm(probe->block, sizeof *probe->block + ENTRY_WINDOW_BYTES);
    return STEP_DONE;
}

/* ---- Searching a block ---- */

static enum step_result request_cached_block(struct probe *probe)
{
    lsm_table_warm_lookup(probe->table, probe->handle, 1);
    return STEP_DONE;
}

static enum step_result request_restarts(struct probe *probe)
{
    size_t size = nk_min_size(probe->block->size,
                              probe->kind == BLOCK_DATA ? NK_CACHE_LINE_BYTES : INDEX_TAIL_BYTES);
    nk_warm(probe->block->data + probe->block->size - size, size);
    return STEP_DONE;
}

static enum step_result load_cached_block(struct probe *probe)
{
    struct lsm_lookup lookup = {.reach = LSM_MEMORY};
    enum lsm_cache_class class =
        probe->kind == BLOCK_DATA ? LSM_CACHE_TRANSIENT : LSM_CACHE_LOW_PRIORITY;
    lsm_cached_release(&probe->reference);
    if (lsm_table_block(probe->table, probe->handle, class, &lookup, &probe->reference) != NK_OK) {
        return STEP_MAY_HAVE_RECORDS;
    }
    probe->block = probe->reference;
    return request_restarts(probe);
}

static void request_next_entry(const struct probe *probe)
{
    nk_warm(probe->cursor.entries.data + probe->cursor.next_offset, ENTRY_WINDOW_BYTES);
}

/* Moves to the restart point that the binary search examines next. After the search, that is the
 * restart point at which the linear search begins. */
static bool request_restart_entry(struct probe *probe)
{
    if (lsm_block_seek_restart(&probe->cursor, (uint32_t)middle_of(probe)) != NK_OK) {
        return false;
    }
    request_next_entry(probe);
    return true;
}

static enum step_result open_block(struct probe *probe)
{
    probe->cursor.key = probe->key;
    probe->cursor.key_bytes_max = LSM_KEY_BYTES_MAX;
    if (lsm_block_open(&probe->cursor, lsm_cached_bytes(probe->block)) != NK_OK) {
        return STEP_MAY_HAVE_RECORDS;
    }
    probe->first = 0;
    probe->limit = probe->cursor.restart_count;
    return request_restart_entry(probe) ? STEP_DONE : STEP_MAY_HAVE_RECORDS;
}

static bool is_before_range(const struct probe *probe)
{
    return nk_bytes_compare(lsm_block_key(&probe->cursor), probe->range.start) < 0;
}

/* Takes one step of the binary search for the last restart point before the range. */
static enum step_result find_restart(struct probe *probe)
{
    if (probe->limit - probe->first == 1) {
        return STEP_DONE;
    }
    if (lsm_block_next(&probe->cursor) != NK_OK) {
        return STEP_MAY_HAVE_RECORDS;
    }
    if (is_before_range(probe)) {
        probe->first = middle_of(probe);
    } else {
        probe->limit = middle_of(probe);
    }
    if (!request_restart_entry(probe)) {
        return STEP_MAY_HAVE_RECORDS;
    }
    return probe->limit - probe->first == 1 ? STEP_DONE : STEP_REPEAT;
}

/* Selects the block of the current index entry, whose key follows the range. The keys of all later
 * blocks follow the range too. */
static enum step_result follow_index_entry(struct probe *probe)
{
    struct lsm_index_value target;
    uint64_t limit = lsm_table_meta(probe->table)->size_bytes - LSM_FOOTER_BYTES;
    if (!lsm_index_value_decode(probe->cursor.value, limit, &target)) {
        return STEP_MAY_HAVE_RECORDS;
    }

    /* The key of the entry is the only key in the block of a large record. */
    if (target.is_large && probe->kind == BLOCK_INDEX) {
        return STEP_RUN_EMPTY;
    }
    probe->kind = probe->kind == BLOCK_TOP ? BLOCK_INDEX : BLOCK_DATA;
    probe->handle = target.handle;
    lsm_table_warm_lookup(probe->table, probe->handle, 0);
    return STEP_DONE;
}

/* Continues the linear search for the first entry that is not before the range. */
static enum step_result find_entry(struct probe *probe)
{
    size_t window_end = probe->cursor.next_offset + ENTRY_WINDOW_BYTES;
    do {
        if (probe->cursor.next_offset >= window_end) {
            request_next_entry(probe);
            return STEP_REPEAT;
        }
        enum nk_err err = lsm_block_next(&probe->cursor);
        if (err != NK_OK) {
            return err == NK_NOT_FOUND && probe->kind == BLOCK_DATA ? STEP_RUN_EMPTY
                                                                    : STEP_MAY_HAVE_RECORDS;
        }
    } while (is_before_range(probe));
    if (nk_bytes_compare(lsm_block_key(&probe->cursor), probe->range.end) < 0) {
        return STEP_MAY_HAVE_RECORDS;
    }
    return probe->kind == BLOCK_DATA ? STEP_RUN_EMPTY : follow_index_entry(probe);
}

/* ---- Groups ---- */

/* Completes a step for all probes. Removes the probes that have finished their run, and returns the
 * number of the remaining ones. */
static inline size_t take_step(struct probe **probes, size_t count, step_function *step)
{
    struct probe *repeating[NK_WARM_GROUP_MAX];
    struct probe **pending = probes;
    size_t done_count = 0;
    while (count > 0) {
        size_t repeating_count = 0;
        for (size_t i = 0; i < count; i++) {
            struct probe *probe = pending[i];
            enum step_result result = step(probe);
            if (result == STEP_REPEAT) {
                repeating[repeating_count++] = probe;
            } else if (result == STEP_DONE) {
                probes[done_count++] = probe;
            } else {
                *probe->may_have_records = result == STEP_MAY_HAVE_RECORDS;
                lsm_cached_release(&probe->reference);
            }
        }
        pending = repeating;
        count = repeating_count;
    }
    return done_count;
}

/* Searches the current run of each probe. No probe continues after its data block. */
static void search_runs(struct probe **probes, size_t count)
{
    count = take_step(probes, count, start_run);
    count = take_step(probes, count, find_table);
    count = take_step(probes, count, check_filter);
    count = take_step(probes, count, request_top);
    count = take_step(probes, count, request_restarts);
    while (count > 0) {
        count = take_step(probes, count, open_block);
        count = take_step(probes, count, find_restart);
        count = take_step(probes, count, find_entry);
        count = take_step(probes, count, request_cached_block);
        count = take_step(probes, count, load_cached_block);
    }
}

/* Makes the next sorted run the current one. Returns false if no run remains. */
static bool select_next_run(struct probe *probe)
{
    const struct lsm_level *levels = probe->version->levels;
    struct lsm_level run = {0};
    if (probe->next_l0_table < levels[0].count) {
        run = (struct lsm_level){&levels[0].tables[probe->next_l0_table++], 1};
    }
    while (run.count == 0 && probe->next_level < LSM_LEVEL_COUNT) {
        run = levels[probe->next_level++];
    }
    if (run.count == 0) {
        return false;
    }
    probe->tables = run.tables;
    probe->table_count = run.count;
    nk_warm(&run.tables[run.count / 2], sizeof(struct lsm_table *));
    return true;
}

/* Searches the tables of the databases that are not yet known to have a record. Returns the number
 * of runs that were searched. */
static size_t search_tables(struct lsm_range_probe *requests, size_t count)
{
    struct probe probes[NK_WARM_GROUP_MAX];
    for (size_t i = 0; i < count; i++) {
        probes[i].version = requests[i].db->superversion->version;
        probes[i].range = requests[i].range;
        probes[i].may_have_records = &requests[i].may_have_records;
        probes[i].next_level = 1;
        probes[i].next_l0_table = 0;
        probes[i].reference = NULL;
    }
    for (size_t run_count = 0;;) {
        struct probe *searching[NK_WARM_GROUP_MAX];
        size_t searching_count = 0;
        for (size_t i = 0; i < count; i++) {
            if (!requests[i].may_have_records && select_next_run(&probes[i])) {
                searching[searching_count++] = &probes[i];
            }
        }
        if (searching_count == 0) {
            return run_count;
        }
        search_runs(searching, searching_count);
        run_count += searching_count;
    }
}

/* Searches the memtables, and returns the number of memtables that were searched. */
static size_t search_memtables(struct lsm_range_probe *requests, size_t count)
{
    for (size_t age = 0, run_count = 0;; age++) {
        const struct lsm_memtable *memtables[NK_WARM_GROUP_MAX];
        struct lsm_range_probe *searching[NK_WARM_GROUP_MAX];
        size_t searching_count = 0;
        for (size_t i = 0; i < count; i++) {
            const struct lsm_db *db = requests[i].db;
            if (!requests[i].may_have_records && db->memtable_bytes > 0 &&
                age < db->superversion->memtable_count) {
                memtables[searching_count] = db->superversion->memtables[age];
                searching[searching_count++] = &requests[i];
            }
        }
        if (searching_count == 0) {
            return run_count;
        }
        lsm_memtable_probe(memtables, searching, searching_count);
        run_count += searching_count;
    }
}

void lsm_warm_probe(const struct lsm_db *db, unsigned depth)
{
    if (depth == 0) {
        nk_warm(&db->position.applied, sizeof db->position.applied);
        nk_warm(&db->empty_ranges,
                offsetof(struct lsm_db, snapshot_count) - offsetof(struct lsm_db, empty_ranges));
    } else if (depth == 1) {
        nk_warm(db->empty_ranges.packed.data, db->empty_ranges.packed.size);
        nk_warm(db->superversion, sizeof *db->superversion + sizeof(struct lsm_memtable *));
    }
}

size_t lsm_probe_ranges(struct lsm_range_probe *probes, size_t count)
{
    NK_ASSERT(count <= NK_WARM_GROUP_MAX);
    for (size_t i = 0; i < count; i++) {
        NK_ASSERT(probes[i].range.end.size > 0);
        probes[i].may_have_records = false;
        nk_warm(probes[i].db->superversion->version, sizeof(struct lsm_version));
    }
    size_t run_count = search_memtables(probes, count);
    return run_count + search_tables(probes, count);
}
