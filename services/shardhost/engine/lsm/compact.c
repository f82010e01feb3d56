/* Merges tables of one level (the upper level) with the tables that they overlap in a deeper level
 * (the lower level).
 *
 * A compaction syncs the contents of the new tables, then their directory entries, and finally one
 * manifest edit that adds the outputs and removes the inputs. A crash before the edit leaves the
 * outputs as orphans, and a crash after it leaves the inputs as orphans.
 *
 * A record is dropped in two cases:
 *
 *   - The inputs contain a newer record for the same key. Snapshots and iterators that can still
 *     see the older record hold a reference to its table.
 *   - The record is a tombstone or has expired, and no table below the output level covers its key.
 *
 * If a deeper table does cover the key, an expired record is converted to a tombstone, because
 * dropping it could resurrect an older value.
 *
 * The deeper tables are taken from the version in which the compaction started. This is safe even
 * though the current version changes, because compactions only move records downward, and no other
 * compaction can use the same levels in an overlapping key range (see pick.c).
 *
 * Output is installed incrementally, in steps. Once a subcompaction has written a few tables and
 * reaches the end of a lower table, it replaces the fully merged lower tables with the new ones.
 * The upper tables remain until the end, so their records temporarily exist in both levels, which
 * does not affect reads. A compaction therefore needs free space only for its upper tables and a
 * few more, regardless of the size of the lower level.
 *
 * Expiry is evaluated at the log time of the durable position. After a crash, the caller replays
 * its log from that position and must still find every record that was live during the first
 * run. */

#include "services/shardhost/engine/lsm/compact.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"

/* The total readahead of a subcompaction, which is divided among its sources. */
#define READAHEAD_BYTES_TOTAL  ((size_t)(2 * NK_MIB))
#define READAHEAD_BYTES_MAX    ((size_t)(512 * NK_KIB))
#define READAHEAD_BYTES_MIN    ((size_t)(32 * NK_KIB))

/* An output table overlaps at most this many times table_bytes in the next level. */
#define GRANDPARENT_TABLES_MAX 10

/* Output is normally installed each time STEP_TABLES * table_bytes bytes have been written. */
#define STEP_TABLES            2

/* ---- Creation and destruction ---- */

static void list_inputs(struct lsm_compaction *compaction, const struct lsm_version *version)
{
    const struct lsm_pick *pick = &compaction->pick;
    const struct lsm_level *upper = &version->levels[pick->from];
    const struct lsm_level *lower = &version->levels[pick->to];
    compaction->removed_count = pick->upper_count + pick->lower_count;
    compaction->removed = nk_alloc_zero(compaction->removed_count, sizeof *compaction->removed);
    compaction->inputs = nk_alloc_zero(compaction->removed_count, sizeof(struct lsm_table *));
    struct lsm_level_table *next = compaction->removed;
    for (size_t i = 0; i < pick->upper_count; i++) {
        *next++ = (struct lsm_level_table){pick->from, upper->tables[pick->upper[i]]};
    }
    for (size_t i = 0; i < pick->lower_count; i++) {
        *next++ = (struct lsm_level_table){pick->to, lower->tables[pick->lower_first + i]};
    }
    for (size_t i = 0; i < compaction->removed_count; i++) {
        compaction->inputs[i] = lsm_table_ref(compaction->removed[i].table);
        const struct lsm_table_meta *meta = lsm_table_meta(compaction->inputs[i]);
        compaction->record_count += meta->record_count;
        compaction->tombstone_count += meta->tombstone_count;
        compaction->shadowed_bytes += meta->shadowed_bytes;
    }
}

/* Returns the slot of `inputs` for the lower table with index `i`. */
static struct lsm_table **lower_table(const struct lsm_compaction *compaction, size_t i)
{
    const struct lsm_pick *pick = &compaction->pick;
    NK_ASSERT(i < pick->lower_count);
    return &compaction->inputs[pick->upper_count + i];
}

static const struct lsm_table_meta *lower_meta(const struct lsm_subcompaction *sub)
{
    return lsm_table_meta(*lower_table(sub->compaction, sub->lower_at));
}

/* Advances past the lower tables that end before `key`. */
static void advance_lower(struct lsm_subcompaction *sub, struct nk_bytes key)
{
    while (sub->lower_at < sub->lower_limit &&
           nk_bytes_compare(lower_meta(sub)->largest, key) < 0) {
        sub->lower_at++;
    }
}

static uint8_t *copy_key(uint8_t *to, struct nk_bytes *key)
{
    memcpy(to, key->data, key->size);
    key->data = to;
    return to + key->size;
}

/* Copies the keys in compaction->pick, because they point into tables that an incremental install
 * may replace. */
static void copy_pick_keys(struct lsm_compaction *compaction)
{
    struct lsm_pick *pick = &compaction->pick;
    size_t size = pick->smallest.size + pick->largest.size;
    for (size_t i = 0; i < pick->split_count; i++) {
        size += pick->splits[i].size;
    }
    compaction->keys = nk_alloc(size);
    uint8_t *to = copy_key(compaction->keys, &pick->smallest);
    to = copy_key(to, &pick->largest);
    for (size_t i = 0; i < pick->split_count; i++) {
        to = copy_key(to, &pick->splits[i]);
    }
}

/* Copies the extents of the tables of `level` that overlap the key range of `pick`. */
static struct lsm_level_extents copy_extents(const struct lsm_level *level,
                                             const struct lsm_pick *pick)
{
    size_t first = 0;
    size_t count = 0;
    size_t key_bytes = 0;
    for (size_t i = 0; i < level->count; i++) {
        const struct lsm_table_meta *meta = lsm_table_meta(level->tables[i]);
        if (nk_bytes_compare(meta->largest, pick->smallest) < 0) {
            first++;
        } else if (nk_bytes_compare(meta->smallest, pick->largest) <= 0) {
            count++;
            key_bytes += meta->smallest.size + meta->largest.size;
        }
    }
    if (count == 0) {
        return (struct lsm_level_extents){0};
    }
    struct lsm_table_extent *tables = nk_alloc(count * sizeof *tables + key_bytes);
    uint8_t *to = (uint8_t *)(tables + count);
    for (size_t i = 0; i < count; i++) {
        const struct lsm_table_meta *meta = lsm_table_meta(level->tables[first + i]);
        tables[i] = (struct lsm_table_extent){meta->smallest, meta->largest, meta->size_bytes};
        to = copy_key(copy_key(to, &tables[i].smallest), &tables[i].largest);
    }
    return (struct lsm_level_extents){tables, count};
}

uint64_t lsm_compaction_time_ms(const struct lsm_options *options,
                                const struct lsm_position *position)
{
    if (options->expiry_limit_ms == NULL) {
        return position->time_ms;
    }
    return nk_min_u64(position->time_ms,
                      options->expiry_limit_ms(nk_bytes_of(position->state, position->state_size)));
}

void lsm_compaction_new(struct lsm_version_set *versions, const struct lsm_options *options,
                        const struct lsm_pick *pick, uint64_t now_us,
                        struct lsm_compaction **out_compaction)
{
    NK_ASSERT(pick->kind != LSM_PICK_NONE);
    size_t subcompaction_count = pick->split_count + 1;
    struct lsm_compaction *compaction = nk_alloc_zero(
        1, sizeof *compaction + subcompaction_count * sizeof compaction->subcompactions[0]);
    nk_list_init(&compaction->node);
    compaction->versions = versions;
    compaction->options = options;
    compaction->pick = *pick;
    compaction->step_bytes = STEP_TABLES * options->table_bytes;
    copy_pick_keys(compaction);
    compaction->time_ms = lsm_compaction_time_ms(options, &versions->durable);
    compaction->started_us = now_us;
    compaction->subcompaction_count = subcompaction_count;
    atomic_init(&compaction->subcompactions_left, (uint32_t)subcompaction_count);
    atomic_init(&compaction->records_done, 0);
    atomic_init(&compaction->failed, false);
    list_inputs(compaction, versions->current);
    for (uint32_t i = pick->to + 1; i < LSM_LEVEL_COUNT; i++) {
        compaction->below[i] = copy_extents(&versions->current->levels[i], pick);
    }
    for (size_t i = 0; i < subcompaction_count; i++) {
        struct lsm_subcompaction *sub = &compaction->subcompactions[i];
        sub->compaction = compaction;
        const struct nk_bytes *splits = compaction->pick.splits;
        sub->start = i > 0 ? splits[i - 1] : nk_bytes_of("", 0);
        sub->limit = i < pick->split_count ? splits[i] : nk_bytes_of("", 0);
        sub->lower_limit = pick->lower_count;
        advance_lower(sub, sub->start);
        sub->lower_first = sub->lower_at;
        if (i > 0) {
            compaction->subcompactions[i - 1].lower_limit = sub->lower_first;
        }
    }
    *out_compaction = compaction;
}

static size_t output_count(const struct lsm_subcompaction *sub)
{
    return sub->outputs.size / sizeof(struct lsm_table *);
}

static struct lsm_table **outputs_of(const struct lsm_subcompaction *sub)
{
    return (struct lsm_table **)(void *)sub->outputs.data;
}

static void free_subcompaction(struct lsm_subcompaction *sub, bool discard)
{
    NK_ASSERT(sub->result == NULL);
    if (sub->merge.sources != NULL) {
        lsm_merge_deinit(&sub->merge);
    }
    lsm_table_builder_close(&sub->builder);
    for (size_t i = 0; i < output_count(sub); i++) {
        struct lsm_table *table = outputs_of(sub)[i];
        if (discard) {
            lsm_table_discard(table, &sub->compaction->versions->obsolete);
        }
        lsm_table_release(&table);
    }
    nk_buf_deinit(&sub->outputs);
    nk_buf_deinit(&sub->last_key);
}

void lsm_compaction_free(struct lsm_compaction **compaction_p, bool discard)
{
    struct lsm_compaction *compaction = *compaction_p;
    for (size_t i = 0; i < compaction->subcompaction_count; i++) {
        free_subcompaction(&compaction->subcompactions[i], discard);
    }
    NK_ASSERT(compaction->result == NULL);
    nk_list_remove(&compaction->node);
    nk_free(compaction->removed);
    nk_free(compaction->keys);
    for (size_t i = 0; i < compaction->pick.upper_count + compaction->pick.lower_count; i++) {
        lsm_table_release(&compaction->inputs[i]);
    }
    nk_free(compaction->inputs);
    for (size_t i = 0; i < LSM_LEVEL_COUNT; i++) {
        nk_free(compaction->below[i].tables);
    }
    nk_free(compaction);
    *compaction_p = NULL;
}

void lsm_compaction_discard_inputs(struct lsm_compaction *compaction)
{
    for (size_t i = 0; compaction->pick.kind != LSM_PICK_MOVE && i < compaction->removed_count;
         i++) {
        lsm_table_discard(compaction->removed[i].table, &compaction->versions->obsolete);
    }
}

void lsm_subcompaction_discard_step(struct lsm_subcompaction *sub)
{
    struct lsm_compaction *compaction = sub->compaction;
    sub->added_bytes = sub->installed_bytes;
    for (; sub->lower_first < sub->lower_at; sub->lower_first++) {
        size_t i = compaction->pick.upper_count + sub->lower_first;
        sub->replaced_bytes += lsm_table_meta(compaction->removed[i].table)->size_bytes;
        lsm_table_discard(compaction->removed[i].table, &compaction->versions->obsolete);
        compaction->removed[i].table = NULL;
        lsm_table_release(lower_table(compaction, sub->lower_first));
    }
}

uint64_t lsm_compaction_duplicate_bytes(const struct lsm_compaction *compaction)
{
    uint64_t bytes = 0;
    for (size_t i = 0; i < compaction->subcompaction_count; i++) {
        const struct lsm_subcompaction *sub = &compaction->subcompactions[i];
        bytes += sub->added_bytes - nk_min_u64(sub->replaced_bytes, sub->added_bytes);
    }
    return bytes;
}

/* ---- Levels below the output ---- */

/* Advances to the first table of the given level that does not end before `key`. */
static void advance_below(struct lsm_subcompaction *sub, uint32_t number, struct nk_bytes key)
{
    const struct lsm_level_extents *level = &sub->compaction->below[number];
    size_t *at = &sub->below_at[number];
    while (*at < level->count && nk_bytes_compare(level->tables[*at].largest, key) < 0) {
        if (number == sub->compaction->pick.to + 1) {
            sub->grandparent_bytes += level->tables[*at].size_bytes;
            sub->passed_grandparent = true;
        }
        (*at)++;
    }
}

static bool key_may_exist_below(struct lsm_subcompaction *sub, struct nk_bytes key)
{
    for (uint32_t i = sub->compaction->pick.to + 1; i < LSM_LEVEL_COUNT; i++) {
        const struct lsm_level_extents *level = &sub->compaction->below[i];
        advance_below(sub, i, key);
        size_t at = sub->below_at[i];
        if (at < level->count && nk_bytes_compare(level->tables[at].smallest, key) <= 0) {
            return true;
        }
    }
    return false;
}

/* Returns whether the current output table should be finished before `key`. This is the case if the
 * table is full, if it has reached half of the target size at a grandparent table boundary, or if
 * it overlaps so much of the next level that compacting it later would be expensive. */
static bool should_stop_before(struct lsm_subcompaction *sub, struct nk_bytes key)
{
    uint64_t table_bytes = sub->compaction->options->table_bytes;
    uint64_t bytes = lsm_table_builder_bytes(sub->builder);
    if (sub->compaction->pick.to + 1 < LSM_LEVEL_COUNT) {
        advance_below(sub, sub->compaction->pick.to + 1, key);
    }
    bool passed = sub->passed_grandparent;
    sub->passed_grandparent = false;
    return bytes >= table_bytes || lsm_table_builder_full(sub->builder) ||
           (passed && bytes >= table_bytes / 2) ||
           sub->grandparent_bytes > GRANDPARENT_TABLES_MAX * table_bytes;
}

/* ---- Merging ---- */

/* Opens the merge and positions it at the first record of the subcompaction. Each level-0 table is
 * a separate source, whereas the tables of any other level form a single source. */
static enum nk_err open_merge(struct lsm_subcompaction *sub)
{
    const struct lsm_compaction *compaction = sub->compaction;
    const struct lsm_pick *pick = &compaction->pick;
    size_t lower_count = sub->lower_limit - sub->lower_first;
    size_t upper_sources = pick->from == 0 ? pick->upper_count : 1;
    size_t source_count = upper_sources + (lower_count > 0);
    size_t ahead = nk_max_size(READAHEAD_BYTES_TOTAL / source_count, READAHEAD_BYTES_MIN);
    lsm_merge_init(&sub->merge, source_count, nk_min_size(ahead, READAHEAD_BYTES_MAX));
    for (size_t i = 0; i < upper_sources; i++) {
        lsm_merge_add_tables(&sub->merge, &compaction->inputs[i],
                             pick->from == 0 ? 1 : pick->upper_count);
    }
    if (lower_count > 0) {
        lsm_merge_add_tables(&sub->merge, lower_table(compaction, sub->lower_first), lower_count);
    }
    return lsm_merge_seek(&sub->merge, &sub->start, false, true);
}

static enum nk_err finish_table(struct lsm_subcompaction *sub)
{
    struct lsm_table *table = NULL;
    enum nk_err err = lsm_table_builder_finish(&sub->builder, &table);
    if (err == NK_OK) {
        sub->finished_bytes += lsm_table_meta(table)->size_bytes;
        nk_buf_append(&sub->outputs, nk_bytes_of(&table, sizeof(struct lsm_table *)));
    }
    return err;
}

static enum nk_err begin_table(struct lsm_subcompaction *sub)
{
    struct lsm_version_set *versions = sub->compaction->versions;
    sub->grandparent_bytes = 0;
    sub->passed_grandparent = false;
    enum nk_err err = lsm_table_builder_open(versions->io, versions->directory, versions->faults,
                                             lsm_new_table_number(versions),
                                             sub->compaction->options, &sub->builder);
    if (err == NK_OK) {
        lsm_table_builder_set_time(sub->builder, sub->compaction->time_ms);
        lsm_table_builder_set_shadowed(sub->builder, sub->compaction->shadowed_bytes,
                                       sub->compaction->tombstone_count);
    }
    return err;
}

static enum nk_err put_record(struct lsm_subcompaction *sub, struct nk_bytes key,
                              const struct lsm_entry *entry, struct nk_bytes value)
{
    enum nk_err err = NK_OK;
    if (sub->builder != NULL && should_stop_before(sub, key)) {
        err = finish_table(sub);
    }
    if (err == NK_OK && sub->builder == NULL) {
        err = begin_table(sub);
    }
    return err == NK_OK ? lsm_table_builder_add(sub->builder, key, entry, value) : err;
}

static enum nk_err merge_record(struct lsm_subcompaction *sub, struct nk_bytes key,
                                struct lsm_entry *entry, struct nk_bytes value)
{
    bool expired = entry->expire_at_ms != 0 && entry->expire_at_ms <= sub->compaction->time_ms;
    if (entry->tombstone || expired) {
        /* An older version of an ephemeral record expired before this one was written. */
        if (lsm_key_is_ephemeral(sub->compaction->options, key) || !key_may_exist_below(sub, key)) {
            return NK_OK;
        }
        *entry = (struct lsm_entry){.sequence = entry->sequence, .tombstone = true};
        value.size = 0;
    }
    return put_record(sub, key, entry, value);
}

/* Verifies that keys are strictly increasing, which the table builder requires. Keys can only be
 * out of order if an input is corrupt. */
static enum nk_err check_order(struct lsm_subcompaction *sub, struct nk_bytes key)
{
    if (nk_bytes_compare(nk_buf_bytes(&sub->last_key), key) >= 0) {
        return lsm_merge_fault(&sub->merge, NK_CORRUPT, "keys are out of order");
    }
    nk_buf_clear(&sub->last_key);
    nk_buf_append(&sub->last_key, key);
    return NK_OK;
}

/* ---- Incremental installs ---- */

static uint64_t written_bytes(const struct lsm_subcompaction *sub)
{
    return sub->finished_bytes + (sub->builder != NULL ? lsm_table_builder_bytes(sub->builder) : 0);
}

static void list_outputs(const struct lsm_subcompaction *sub, struct nk_buf *out)
{
    struct lsm_level_table item = {.level = sub->compaction->pick.to};
    for (size_t i = 0; i < output_count(sub); i++) {
        item.table = outputs_of(sub)[i];
        nk_buf_append(out, nk_bytes_of(&item, sizeof item));
    }
}

/* Returns whether the output so far can replace the lower tables that end before `key`. There must
 * be at least one such table, and the next lower table must start after the last merged key. */
static bool can_install_step(struct lsm_subcompaction *sub, struct nk_bytes key)
{
    advance_lower(sub, key);
    if (sub->lower_at == sub->lower_first) {
        return false;
    }
    return sub->lower_at == sub->lower_limit ||
           nk_bytes_compare(lower_meta(sub)->smallest, nk_buf_bytes(&sub->last_key)) > 0;
}

/* Installs the output that has been written so far. The caller must hold the install token. After a
 * failure, the manifest on disk may list either the new or the old tables, so merging stops and the
 * same install is retried. */
static enum nk_err install_step(struct lsm_subcompaction *sub)
{
    struct lsm_compaction *compaction = sub->compaction;
    struct nk_buf added = {0};
    list_outputs(sub, &added);
    struct lsm_change change = {
        .removed = compaction->removed + compaction->pick.upper_count + sub->lower_first,
        .removed_count = sub->lower_at - sub->lower_first,
        .added = (const struct lsm_level_table *)(const void *)added.data,
        .added_count = added.size / sizeof(struct lsm_level_table),
    };
    enum nk_err err = lsm_install(compaction->versions, NULL, &change, &sub->result);
    nk_buf_deinit(&added);
    sub->step_begun = err != NK_OK;
    if (err != NK_OK) {
        atomic_store_explicit(&compaction->failed, true, memory_order_relaxed);
        return err;
    }
    for (size_t i = 0; i < output_count(sub); i++) {
        lsm_table_release(&outputs_of(sub)[i]);
    }
    nk_buf_clear(&sub->outputs);
    sub->installed_bytes = sub->finished_bytes;
    return NK_OK;
}

/* Starts an incremental install. If another job holds the install token, the install is skipped and
 * merging continues to the end of the next lower-level table. */
static enum nk_err begin_step(struct lsm_subcompaction *sub)
{
    struct lsm_version_set *versions = sub->compaction->versions;
    if (!lsm_install_begin(versions)) {
        return NK_OK;
    }
    enum nk_err err = sub->builder != NULL ? finish_table(sub) : NK_OK;
    if (err == NK_OK) {
        err = lsm_sync_directory(versions);
    }
    if (err != NK_OK) {
        lsm_install_cancel(versions);
        return err;
    }
    return install_step(sub);
}

/* Merges about `budget_bytes` of records. Returns NK_NOT_FOUND at the end of the key range. */
static enum nk_err merge_slice(struct lsm_subcompaction *sub, size_t budget_bytes)
{
    uint64_t step_bytes = sub->compaction->step_bytes;
    enum nk_err err = NK_OK;
    if (sub->merge.sources == NULL) {
        err = open_merge(sub);
    } else if (!sub->after_step) {
        err = lsm_merge_next(&sub->merge);
    }
    sub->after_step = false;
    for (size_t used = 0; err == NK_OK;) {
        struct nk_bytes key;
        struct lsm_entry entry;
        struct nk_bytes value;
        lsm_merge_record(&sub->merge, &key, &entry, &value);
        if (sub->limit.size > 0 && nk_bytes_compare(key, sub->limit) >= 0) {
            return NK_NOT_FOUND;
        }
        used += key.size + value.size + LSM_ENTRY_BYTES_MAX;
        if (written_bytes(sub) >= sub->installed_bytes + step_bytes && can_install_step(sub, key)) {
            err = begin_step(sub);
            sub->after_step = sub->result != NULL;
            if (err != NK_OK || sub->after_step) {
                return err;
            }
        }
        err = check_order(sub, key);
        if (err == NK_OK) {
            err = merge_record(sub, key, &entry, value);
        }
        if (err != NK_OK || used >= budget_bytes) {
            return err;
        }
        err = lsm_merge_next(&sub->merge);
    }
    return err;
}

/* ---- Final install ---- */

/* Removes the tables that incremental installs have already replaced from the list of inputs. */
static void list_removed(struct lsm_compaction *compaction)
{
    size_t count = 0;
    for (size_t i = 0; i < compaction->removed_count; i++) {
        if (compaction->removed[i].table != NULL) {
            compaction->removed[count++] = compaction->removed[i];
        }
    }
    compaction->removed_count = count;
}

static enum nk_err install_compaction(struct lsm_compaction *compaction)
{
    struct nk_buf added = {0};
    list_removed(compaction);
    for (size_t i = 0; i < compaction->subcompaction_count; i++) {
        list_outputs(&compaction->subcompactions[i], &added);
    }
    for (size_t i = 0; compaction->pick.kind == LSM_PICK_MOVE && i < compaction->removed_count;
         i++) {
        struct lsm_level_table item = {compaction->pick.to, compaction->removed[i].table};
        nk_buf_append(&added, nk_bytes_of(&item, sizeof item));
    }
    struct lsm_change change = {
        .removed = compaction->removed,
        .removed_count = compaction->removed_count,
        .added = (const struct lsm_level_table *)(const void *)added.data,
        .added_count = added.size / sizeof(struct lsm_level_table),
    };
    enum nk_err err = lsm_install(compaction->versions, NULL, &change, &compaction->result);
    nk_buf_deinit(&added);
    return err;
}

/* ---- Job execution ---- */

static void close_files(struct lsm_subcompaction *sub)
{
    lsm_table_builder_abandon(&sub->builder);
    if (sub->merge.sources != NULL) {
        lsm_merge_deinit(&sub->merge);
    }
}

/* Finishes the merge phase of a subcompaction that completed or was canceled. The last
 * subcompaction to finish performs the final install. */
static enum nk_err end_merge(struct lsm_subcompaction *sub, enum nk_err err)
{
    struct lsm_compaction *compaction = sub->compaction;
    if (err == NK_OK && sub->builder != NULL) {
        err = finish_table(sub);
    }
    close_files(sub);
    if (err != NK_OK) {
        atomic_store_explicit(&compaction->failed, true, memory_order_relaxed);
    }
    uint32_t left =
        atomic_fetch_sub_explicit(&compaction->subcompactions_left, 1, memory_order_acq_rel);
    NK_ASSERT(left > 0);
    if (left == 1 && !atomic_load_explicit(&compaction->failed, memory_order_relaxed)) {
        err = lsm_sync_directory(compaction->versions);
        sub->installs = err == NK_OK;
    }
    return err;
}

/* Adds the newly written bytes to the engine's counter, which the rate limiter uses. */
static void report_written(struct lsm_subcompaction *sub)
{
    uint64_t written = written_bytes(sub);
    if (written > sub->reported_bytes) {
        nk_counter_add(&sub->compaction->versions->io->stats->compacted_bytes,
                       written - sub->reported_bytes);
        sub->reported_bytes = written;
    }
}

/* Runs one slice of the merge. Sets *out_more if records remain. */
static enum nk_err merge_step(struct lsm_subcompaction *sub, size_t budget_bytes, bool *out_more)
{
    struct lsm_compaction *compaction = sub->compaction;
    enum nk_err err = NK_NOT_FOUND;
    *out_more = false;
    if (compaction->pick.kind == LSM_PICK_MERGE &&
        !atomic_load_explicit(&compaction->failed, memory_order_relaxed)) {
        uint64_t before = sub->merge.passed_count;
        err = merge_slice(sub, budget_bytes);
        report_written(sub);
        atomic_fetch_add_explicit(&compaction->records_done, sub->merge.passed_count - before,
                                  memory_order_relaxed);
        if (err == NK_OK || sub->step_begun) {
            *out_more = true;
            return err;
        }
    }
    err = end_merge(sub, err == NK_NOT_FOUND ? NK_OK : err);
    report_written(sub);
    return err;
}

enum nk_err lsm_subcompaction_step(struct lsm_subcompaction *sub, size_t budget_bytes,
                                   bool *out_done)
{
    NK_ASSERT(sub->result == NULL);
    *out_done = false;
    if (sub->step_begun) {
        enum nk_err err = lsm_install_begin(sub->compaction->versions) ? install_step(sub) : NK_OK;
        *out_done = sub->result != NULL;
        return err;
    }
    if (!sub->installs) {
        bool more = false;
        enum nk_err err = merge_step(sub, budget_bytes, &more);
        if (err != NK_OK || more) {
            *out_done = sub->result != NULL;
            return err;
        }
        if (!sub->installs) {
            *out_done = true;
            return NK_OK;
        }
    }
    if (!lsm_install_begin(sub->compaction->versions)) {
        /* Another job holds the install token, so retry later. */
        return NK_OK;
    }
    enum nk_err err = install_compaction(sub->compaction);
    *out_done = err == NK_OK;
    return err;
}
