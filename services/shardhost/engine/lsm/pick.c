/* Compactions are picked in the following order of priority:
 *
 *   1. Every level except the last has a score. For level 0, it is the number of tables divided by
 *      the trigger, and for the other levels, it is the size divided by the target. The level with
 *      the highest score of at least 1 is compacted, and level 0 takes precedence once it reaches
 *      the slowdown threshold.
 *   2. If no level is due, the tables that free the most space per byte written are compacted,
 *      provided that the space justifies the writes. They are rewritten in place if no deeper table
 *      overlaps them.
 *   3. A requested compaction proceeds regardless of cost.
 *   4. A long run of small tables in the last level is merged in place.
 *
 * A compaction reserves the key range of all its inputs in every level from `from` to `to`.
 * Concurrent compactions therefore never overlap, and data below the output level of one compaction
 * stays below it regardless of how the others end.
 *
 * In level 0, tables that overlap directly or transitively form a cluster. A cluster is compacted
 * as a whole or, if it is very large, starting with its oldest tables, because a newer version of a
 * key must never move below an older one.
 *
 * In the other levels, the picker chooses the table with the lowest ratio of overlapping bytes in
 * the next level to its own size. It then adds neighboring tables that overlap no additional tables
 * in the next level. */

#include "services/shardhost/engine/lsm/pick.h"

#include "common/base/assert.h"
#include "services/shardhost/engine/lsm/reclaim.h"

#define SCORE_DUE                1000

/* This is added to the score of level 0 once writes are being slowed down. */
#define SCORE_URGENT             1000000

/* The next three limits are multiples of table_bytes. Neighbors are added to a compaction only up
 * to this total size. */
#define EXPANDED_TABLES_MAX      25

/* A table is moved only if it overlaps at most this much of the level below its destination. */
#define MOVE_OVERLAP_TABLES_MAX  10

/* The minimum size of a subcompaction. */
#define SUBCOMPACTION_TABLES_MIN 4

/* If more than 1/DEAD_SHARE_MOVE of a table's records could be dropped at the destination, the
 * table is rewritten instead of moved. */
#define DEAD_SHARE_MOVE          8

/* The minimum length of a run of small tables that is merged. A table is small if this many tables
 * of its size fit in table_bytes. */
#define SMALL_RUN_MIN            (LSM_PICK_UPPER_MAX / 2)

/* The approximate size of a record, excluding its key and value. */
#define RECORD_OVERHEAD_BYTES    16

struct picker {
    const struct lsm_pick_settings *settings;
    const struct lsm_pick_input *input;
    struct lsm_targets targets;
    uint64_t level_bytes[LSM_LEVEL_COUNT];

    /* Set if level 0 needs compaction but overlaps a running compaction. */
    bool l0_blocked;
};

struct range {
    struct nk_bytes smallest;
    struct nk_bytes largest;
};

/* ---- Ranges ---- */

static struct range range_of(const struct lsm_table_meta *table)
{
    return (struct range){table->smallest, table->largest};
}

static void extend_range(struct range *range, const struct lsm_table_meta *table)
{
    if (nk_bytes_compare(table->smallest, range->smallest) < 0) {
        range->smallest = table->smallest;
    }
    if (nk_bytes_compare(table->largest, range->largest) > 0) {
        range->largest = table->largest;
    }
}

static bool ranges_overlap(struct range a, struct range b)
{
    return nk_bytes_compare(a.smallest, b.largest) <= 0 &&
           nk_bytes_compare(b.smallest, a.largest) <= 0;
}

/* Finds the tables that overlap `range` in a level other than level 0. */
static void find_overlapping(const struct lsm_pick_level *level, struct range range,
                             size_t *out_first, size_t *out_count)
{
    size_t first = 0;
    size_t limit = level->count;
    while (first < limit) {
        size_t middle = first + (limit - first) / 2;
        if (nk_bytes_compare(level->tables[middle]->largest, range.smallest) < 0) {
            first = middle + 1;
        } else {
            limit = middle;
        }
    }
    size_t end = first;
    while (end < level->count &&
           nk_bytes_compare(level->tables[end]->smallest, range.largest) <= 0) {
        end++;
    }
    *out_first = first;
    *out_count = end - first;
}

static uint64_t bytes_of(const struct lsm_pick_level *level, size_t first, size_t count)
{
    uint64_t bytes = 0;
    for (size_t i = first; i < first + count; i++) {
        bytes += level->tables[i]->size_bytes;
    }
    return bytes;
}

/* Returns whether a running compaction has reserved part of `range` in any level from `from` to
 * `to`. */
static bool range_is_reserved(const struct picker *picker, uint32_t from, uint32_t to,
                              struct range range)
{
    for (size_t i = 0; i < picker->input->running_count; i++) {
        const struct lsm_pick_span *span = &picker->input->running[i];
        if (span->from <= to && from <= span->to &&
            ranges_overlap(range, (struct range){span->smallest, span->largest})) {
            return true;
        }
    }
    return false;
}

static bool overlaps_below(const struct picker *picker, uint32_t level, struct range range)
{
    for (uint32_t i = level + 1; i < LSM_LEVEL_COUNT; i++) {
        size_t first = 0;
        size_t count = 0;
        find_overlapping(&picker->input->levels[i], range, &first, &count);
        if (count > 0) {
            return true;
        }
    }
    return false;
}

/* ---- Dead records ---- */

static uint64_t dead_records(const struct picker *picker, const struct lsm_table_meta *table)
{
    return table->tombstone_count + lsm_reclaim_expired(table, picker->input->time_ms);
}

static bool is_entirely_dead(const struct picker *picker, const struct lsm_table_meta *table)
{
    return table->tombstone_count + table->expire_count == table->record_count &&
           (table->expire_count == 0 || picker->input->time_ms >= table->expire_max_ms);
}

/* ---- Completing a pick ---- */

/* Returns whether upper-level inputs of this total size are within the limit. The limit exists
 * because these inputs occupy disk space until the compaction finishes. */
static bool fits_upper_limit(const struct picker *picker, uint64_t bytes)
{
    return picker->input->upper_max == 0 || bytes <= picker->input->upper_max;
}

static uint64_t upper_bytes(const struct picker *picker, const struct lsm_pick *pick)
{
    uint64_t bytes = 0;
    for (size_t i = 0; i < pick->upper_count; i++) {
        bytes += picker->input->levels[pick->from].tables[pick->upper[i]]->size_bytes;
    }
    return bytes;
}

/* Adds the overlapping tables of the lower level to the pick. Returns false if the resulting range
 * conflicts with a running compaction. */
static bool add_lower_inputs(const struct picker *picker, struct range upper, struct lsm_pick *pick)
{
    const struct lsm_pick_level *lower = &picker->input->levels[pick->to];
    struct range range = upper;
    if (pick->from != pick->to) {
        find_overlapping(lower, upper, &pick->lower_first, &pick->lower_count);
        for (size_t i = 0; i < pick->lower_count; i++) {
            extend_range(&range, lower->tables[pick->lower_first + i]);
        }
    }
    pick->smallest = range.smallest;
    pick->largest = range.largest;
    return !range_is_reserved(picker, pick->from, pick->to, range);
}

/* Returns whether the pick can be a trivial move. It must consist of a single table with no overlap
 * in the lower level, the move must not make a later compaction expensive, and the table must not
 * have many dead records that a rewrite would drop. */
static bool may_move(const struct picker *picker, const struct lsm_pick *pick)
{
    if (pick->upper_count != 1 || pick->lower_count > 0 || pick->from == pick->to) {
        return false;
    }
    const struct lsm_table_meta *table = picker->input->levels[pick->from].tables[pick->upper[0]];
    struct range range = range_of(table);
    if (dead_records(picker, table) * DEAD_SHARE_MOVE > table->record_count &&
        !overlaps_below(picker, pick->to, range)) {
        return false;
    }
    size_t first = 0;
    size_t count = 0;
    if (pick->to + 1 < LSM_LEVEL_COUNT) {
        const struct lsm_pick_level *next = &picker->input->levels[pick->to + 1];
        find_overlapping(next, range, &first, &count);
        return bytes_of(next, first, count) <=
               MOVE_OVERLAP_TABLES_MAX * picker->settings->table_bytes;
    }
    return true;
}

/* Divides a large compaction into subcompactions. The boundaries are the first keys of lower-level
 * tables, because those tables have similar sizes. */
static void split_into_subcompactions(const struct picker *picker, struct lsm_pick *pick)
{
    const struct lsm_pick_level *lower = &picker->input->levels[pick->to];
    uint64_t subcompactions =
        pick->bytes / nk_max_u64(SUBCOMPACTION_TABLES_MIN * picker->settings->table_bytes, 1);
    subcompactions = nk_min_u64(subcompactions, picker->input->subcompactions_max);
    subcompactions = nk_min_u64(subcompactions, LSM_PICK_SPLITS_MAX + 1);
    uint64_t lower_bytes = bytes_of(lower, pick->lower_first, pick->lower_count);
    uint64_t before = 0;
    for (size_t i = 0; i < pick->lower_count && pick->split_count + 1 < subcompactions; i++) {
        const struct lsm_table_meta *table = lower->tables[pick->lower_first + i];
        if (i > 0 && before >= lower_bytes / subcompactions * (pick->split_count + 1)) {
            pick->splits[pick->split_count++] = table->smallest;
        }
        before += table->size_bytes;
    }
}

static void complete_pick(const struct picker *picker, struct lsm_pick *pick)
{
    const struct lsm_pick_level *lower = &picker->input->levels[pick->to];
    pick->upper_bytes = upper_bytes(picker, pick);
    pick->bytes = pick->upper_bytes + bytes_of(lower, pick->lower_first, pick->lower_count);
    pick->kind = may_move(picker, pick) ? LSM_PICK_MOVE : LSM_PICK_MERGE;
    if (pick->kind == LSM_PICK_MERGE) {
        split_into_subcompactions(picker, pick);
    }
}

/* ---- Level 0 ---- */

/* Computes the key range of the cluster of overlapping level-0 tables that contains table `seed`.
 * Returns false if the cluster also contains an older table, because the cluster has then already
 * been visited with that table as the seed. */
static bool find_cluster(const struct lsm_pick_level *level, size_t seed, struct range *out_range)
{
    struct range range = range_of(level->tables[seed]);
    size_t count = 1;
    for (bool grown = true; grown;) {
        size_t inside = 0;
        for (size_t i = 0; i < level->count; i++) {
            if (ranges_overlap(range, range_of(level->tables[i]))) {
                if (i > seed) {
                    return false;
                }
                extend_range(&range, level->tables[i]);
                inside++;
            }
        }
        grown = inside > count;
        count = inside;
    }
    *out_range = range;
    return true;
}

/* Adds the oldest tables of the cluster with the given range to the pick, and returns their key
 * range. */
static struct range take_cluster(const struct lsm_pick_level *level, struct range range,
                                 struct lsm_pick *pick)
{
    struct range taken_range = {0};
    size_t first = level->count;
    pick->upper_count = 0;
    for (size_t i = level->count; i-- > 0 && pick->upper_count < LSM_PICK_UPPER_MAX;) {
        if (ranges_overlap(range, range_of(level->tables[i]))) {
            if (pick->upper_count++ == 0) {
                taken_range = range_of(level->tables[i]);
            }
            extend_range(&taken_range, level->tables[i]);
            first = i;
        }
    }
    size_t at = 0;
    for (size_t i = first; i < level->count; i++) {
        if (ranges_overlap(range, range_of(level->tables[i]))) {
            pick->upper[at++] = (uint32_t)i;
        }
    }
    NK_ASSERT(at == pick->upper_count);
    return taken_range;
}

/* Finds the next cluster, from oldest to newest, and returns its oldest tables and their key range.
 * *seed is the iteration state and must initially be the number of level-0 tables. */
static bool next_cluster(const struct picker *picker, size_t *seed, struct lsm_pick *out_pick,
                         struct range *out_range)
{
    const struct lsm_pick_level *level = &picker->input->levels[0];
    while (*seed > 0) {
        if (find_cluster(level, --*seed, out_range)) {
            *out_pick = (struct lsm_pick){.from = 0, .to = picker->targets.base};
            *out_range = take_cluster(level, *out_range, out_pick);
            return true;
        }
    }
    return false;
}

/* Removes the newest tables from a level-0 pick until it fits within the size limit. */
static void trim_l0_pick(const struct picker *picker, struct lsm_pick *pick)
{
    const struct lsm_pick_level *level = &picker->input->levels[0];
    size_t first = pick->upper_count - 1;
    struct range range = range_of(level->tables[pick->upper[first]]);
    uint64_t bytes = level->tables[pick->upper[first]]->size_bytes;
    while (first > 0 &&
           fits_upper_limit(picker, bytes + level->tables[pick->upper[first - 1]]->size_bytes)) {
        first--;
        extend_range(&range, level->tables[pick->upper[first]]);
        bytes += level->tables[pick->upper[first]]->size_bytes;
    }
    if (first > 0) {
        pick->upper_count -= first;
        memmove(pick->upper, pick->upper + first, pick->upper_count * sizeof pick->upper[0]);
        bool is_free = add_lower_inputs(picker, range, pick);

        /* The reduced key range cannot conflict with a running compaction, because the original
         * range did not. */
        NK_ASSERT(is_free);
    }
}

/* Picks the largest group of overlapping level-0 tables that does not conflict with a running
 * compaction. Ties are resolved in favor of the oldest group. */
static bool pick_l0(const struct picker *picker, struct lsm_pick *out_pick)
{
    bool found = false;
    size_t seed = picker->input->levels[0].count;
    struct lsm_pick pick;
    struct range range;
    while (next_cluster(picker, &seed, &pick, &range)) {
        if ((!found || pick.upper_count > out_pick->upper_count) &&
            add_lower_inputs(picker, range, &pick)) {
            *out_pick = pick;
            found = true;
        }
    }
    if (found) {
        trim_l0_pick(picker, out_pick);
    }
    return found;
}

/* Returns the number of tables at which level 0 is compacted. The first compaction of a database
 * may start early, which shifts all of its later compactions relative to other databases. */
static uint32_t staggered_l0_trigger(const struct picker *picker)
{
    uint32_t trigger = picker->settings->l0_trigger;
    bool is_first = picker->input->levels[picker->targets.bottom].count == 0;
    return is_first ? trigger - picker->input->stagger % trigger : trigger;
}

/* Returns the size from which a level-0 table counts toward the trigger. A shutdown or a backup
 * flushes every database, however little it holds. These small tables would otherwise start a
 * compaction in a quarter of the databases. They count once level 0 is at l0_slowdown. */
static uint64_t l0_counted_bytes_min(const struct lsm_pick_settings *settings,
                                     const struct lsm_pick_level *level)
{
    uint64_t largest = 0;
    for (size_t i = 0; i < level->count; i++) {
        largest = nk_max_u64(largest, level->tables[i]->size_bytes);
    }
    return level->count < settings->l0_slowdown ? largest / settings->l0_trigger : 0;
}

uint64_t lsm_pick_batch_bytes(const struct lsm_pick_settings *settings,
                              const struct lsm_pick_input *input)
{
    NK_ASSERT(settings->l0_trigger > 0);
    const struct lsm_pick_level *level = &input->levels[0];
    uint64_t bytes_min = l0_counted_bytes_min(settings, level);
    uint64_t count = 0;
    for (size_t i = 0; i < level->count; i++) {
        count += level->tables[i]->size_bytes >= bytes_min;
    }
    return count >= settings->l0_trigger
               ? bytes_of(level, 0, level->count) * settings->l0_trigger / count
               : 0;
}

static uint64_t l0_score(const struct picker *picker)
{
    const struct lsm_pick_level *level = &picker->input->levels[0];
    uint64_t bytes_min = l0_counted_bytes_min(picker->settings, level);
    uint64_t count = 0;
    for (size_t i = 0; i < level->count; i++) {
        count += level->tables[i]->size_bytes >= bytes_min &&
                 !range_is_reserved(picker, 0, 0, range_of(level->tables[i]));
    }
    uint64_t score = count * 1000 / staggered_l0_trigger(picker);
    return level->count >= picker->settings->l0_slowdown && score >= SCORE_DUE
               ? score + SCORE_URGENT
               : score;
}

/* ---- Deeper levels ---- */

static uint64_t level_score(const struct picker *picker, uint32_t number)
{
    const struct lsm_pick_level *level = &picker->input->levels[number];
    uint64_t bytes = 0;
    for (size_t i = 0; i < level->count; i++) {
        if (!range_is_reserved(picker, number, number, range_of(level->tables[i]))) {
            bytes += level->tables[i]->size_bytes;
        }
    }
    uint64_t target = picker->targets.bytes[number];
    return bytes > UINT64_MAX / 1000 ? UINT64_MAX / 2 : bytes * 1000 / nk_max_u64(target, 1);
}

/* Extends a single-table pick in both directions with neighbors that overlap no additional
 * lower-level tables. */
static void add_neighbors(const struct picker *picker, struct lsm_pick *pick)
{
    const struct lsm_pick_level *upper = &picker->input->levels[pick->from];
    size_t first = pick->upper[0];
    size_t last = first;
    struct range range = range_of(upper->tables[first]);
    uint64_t bytes =
        upper->tables[first]->size_bytes +
        bytes_of(&picker->input->levels[pick->to], pick->lower_first, pick->lower_count);
    for (bool grown = true; grown && last - first + 1 < LSM_PICK_UPPER_MAX;) {
        grown = false;
        for (size_t side = 0; side < 2 && last - first + 1 < LSM_PICK_UPPER_MAX; side++) {
            if (side == 0 ? first == 0 : last + 1 == upper->count) {
                continue;
            }
            const struct lsm_table_meta *table = upper->tables[side == 0 ? first - 1 : last + 1];
            struct lsm_pick wider = *pick;
            struct range wider_range = range;
            extend_range(&wider_range, table);
            if (bytes + table->size_bytes > EXPANDED_TABLES_MAX * picker->settings->table_bytes ||
                !fits_upper_limit(picker, bytes + table->size_bytes) ||
                !add_lower_inputs(picker, wider_range, &wider) ||
                wider.lower_count != pick->lower_count) {
                continue;
            }
            *pick = wider;
            range = wider_range;
            bytes += table->size_bytes;
            first -= side == 0;
            last += side == 1;
            grown = true;
        }
    }
    pick->upper_count = last - first + 1;
    for (size_t i = 0; i < pick->upper_count; i++) {
        pick->upper[i] = (uint32_t)(first + i);
    }
}

static bool pick_level(const struct picker *picker, uint32_t number, struct lsm_pick *out_pick)
{
    const struct lsm_pick_level *level = &picker->input->levels[number];
    const struct lsm_pick_level *lower = &picker->input->levels[number + 1];
    bool found = false;

    /* The lowest overlap ratio so far, scaled by 1024. */
    uint64_t ratio_min = 0;
    for (size_t i = 0; i < level->count; i++) {
        struct lsm_pick pick = {.from = number, .to = number + 1, .upper_count = 1};
        pick.upper[0] = (uint32_t)i;
        if (!add_lower_inputs(picker, range_of(level->tables[i]), &pick)) {
            continue;
        }
        uint64_t overlap_bytes = bytes_of(lower, pick.lower_first, pick.lower_count);
        uint64_t ratio = overlap_bytes * 1024 / nk_max_u64(level->tables[i]->size_bytes, 1);
        if (!found || ratio < ratio_min) {
            *out_pick = pick;
            ratio_min = ratio;
            found = true;
        }
    }
    if (found && out_pick->lower_count > 0) {
        add_neighbors(picker, out_pick);
    }
    return found;
}

/* ---- Reclaiming space ---- */

/* The total size of a set of tables, and their numbers of tombstones and of other records. */
struct amount {
    uint64_t bytes;
    uint64_t tombstones;
    uint64_t records;
    uint64_t shadowed_bytes;
};

static void add_amount(struct amount *amount, const struct lsm_table_meta *table)
{
    amount->bytes += table->size_bytes;
    amount->tombstones += table->tombstone_count;
    amount->shadowed_bytes += table->shadowed_bytes;
    amount->records += table->record_count - table->tombstone_count;
}

static struct amount amount_below(const struct picker *picker, uint32_t level, struct range range)
{
    struct amount below = {0};
    for (uint32_t i = level + 1; i < LSM_LEVEL_COUNT; i++) {
        size_t first = 0;
        size_t count = 0;
        find_overlapping(&picker->input->levels[i], range, &first, &count);
        for (size_t t = first; t < first + count; t++) {
            add_amount(&below, picker->input->levels[i].tables[t]);
        }
    }
    return below;
}

/* Estimates how many bytes a compaction would drop from this table itself. The estimate includes
 * the expired records and, if no deeper table overlaps this table, the tombstones. */
static uint64_t own_dead_bytes(const struct picker *picker, const struct lsm_table_meta *table,
                               bool below)
{
    uint64_t record_bytes = table->size_bytes / table->record_count;
    uint64_t dead = lsm_reclaim_expired_bytes(table, picker->input->time_ms);
    if (!below) {
        uint64_t tombstone_bytes = table->smallest.size + RECORD_OVERHEAD_BYTES;
        dead += table->tombstone_count * nk_min_u64(tombstone_bytes, record_bytes);
    }
    return table->tombstone_count == table->record_count && !below ? table->size_bytes : dead;
}

/* Returns the space that the compaction would reclaim, and sets its score. Returns 0 if it would
 * write more than cost_max bytes for each of those bytes. The cost includes all levels down to the
 * deepest level that overlaps the key range.
 *
 * Tombstones are written only for live keys, so each tombstone is assumed to free one record of
 * average size, either in a deeper level or in an older input table, unless the stated sizes are
 * larger. An overwrite is assumed to free its own size. At the highest cost, it also counts like a
 * tombstone, because a small value may have replaced a large one. */
static uint64_t estimate_freed_bytes(const struct picker *picker, struct lsm_pick *pick,
                                     struct range range)
{
    const struct lsm_pick_input *input = picker->input;
    bool counts_overwrites = input->overwrites && input->cost_max >= LSM_RECLAIM_COST_MAX_SHORT;
    struct amount below = amount_below(picker, pick->from, range);
    struct amount shadowed = below;
    uint64_t all_bytes = below.bytes;
    uint64_t freed = 0;

    /* The number of records that shadow an older record. The deeper tombstones count, because the
     * cost includes their levels, and no single level may have enough of them. */
    uint64_t replacing = below.tombstones;
    uint64_t stated_bytes = below.shadowed_bytes;
    for (size_t i = 0; i < pick->upper_count; i++) {
        const struct lsm_table_meta *table = input->levels[pick->from].tables[pick->upper[i]];
        freed += own_dead_bytes(picker, table, below.bytes > 0);
        replacing += counts_overwrites ? table->record_count : table->tombstone_count;
        stated_bytes += table->shadowed_bytes + (input->overwrites ? table->size_bytes : 0);
        all_bytes += table->size_bytes;

        /* In level 0, the first table may shadow records in the other tables, which are older. */
        if (pick->from == 0 && i > 0) {
            add_amount(&shadowed, table);
        }
    }
    uint64_t record_bytes = shadowed.bytes / nk_max_u64(shadowed.records, 1);
    freed += nk_min_u64(nk_max_u64(replacing * record_bytes, stated_bytes), shadowed.bytes);
    freed = nk_min_u64(freed, all_bytes);
    pick->score = nk_max_u64(freed * SCORE_DUE / all_bytes, 1);
    return freed > input->freed_min && all_bytes - freed <= freed * input->cost_max ? freed : 0;
}

/* Completes the description of a compaction whose purpose is to reclaim space. If the input tables
 * have no live records and no deeper table overlaps them, they are deleted without being read. */
static void complete_dead(const struct picker *picker, struct lsm_pick *pick, struct range range)
{
    complete_pick(picker, pick);
    bool drop = !overlaps_below(picker, pick->from, range);
    for (size_t i = 0; i < pick->upper_count; i++) {
        drop = drop &&
               is_entirely_dead(picker, picker->input->levels[pick->from].tables[pick->upper[i]]);
    }
    if (drop) {
        pick->kind = LSM_PICK_DROP;
        pick->split_count = 0;
    }
}

/* The result of a search for dead records. */
struct dead_search {
    /* The compaction with the highest score that can start now, and the key range of its upper
     * inputs. The score is 0 if there is no such compaction. */
    struct lsm_pick best;
    struct range range;

    /* The sum of estimate_freed_bytes over all candidates. */
    uint64_t freed_bytes;
};

static void add_candidate(const struct picker *picker, struct lsm_pick *pick, struct range range,
                          struct dead_search *search)
{
    uint64_t freed_bytes = estimate_freed_bytes(picker, pick, range);
    bool reserved_for_l0 = picker->l0_blocked && pick->from == picker->targets.base;
    search->freed_bytes += freed_bytes;
    if (freed_bytes > 0 && pick->score > search->best.score && !reserved_for_l0 &&
        add_lower_inputs(picker, range, pick)) {
        search->best = *pick;
        search->range = range;
    }
}

static struct dead_search search_dead(const struct picker *picker)
{
    struct dead_search search = {0};
    struct lsm_pick pick;
    struct range range;
    for (uint32_t number = 1; number < LSM_LEVEL_COUNT; number++) {
        const struct lsm_pick_level *level = &picker->input->levels[number];
        bool overwrites = picker->input->overwrites && number < picker->targets.bottom;
        for (uint32_t i = 0; i < level->count; i++) {
            if (overwrites || dead_records(picker, level->tables[i]) > 0) {
                range = range_of(level->tables[i]);
                uint32_t to = number + overlaps_below(picker, number, range);
                pick = (struct lsm_pick){.from = number, .to = to, .upper = {i}, .upper_count = 1};
                add_candidate(picker, &pick, range, &search);
            }
        }
    }
    size_t seed = picker->input->levels[0].count;
    while (next_cluster(picker, &seed, &pick, &range)) {
        add_candidate(picker, &pick, range, &search);
    }
    return search;
}

static bool pick_dead(const struct picker *picker, struct lsm_pick *out_pick)
{
    struct dead_search search = search_dead(picker);
    if (search.best.score == 0) {
        return false;
    }
    *out_pick = search.best;
    if (out_pick->from == 0) {
        trim_l0_pick(picker, out_pick);
    }
    complete_dead(picker, out_pick, search.range);
    return true;
}

/* ---- Requested compactions ---- */

/* Returns whether a table must be compacted for the request. Records that predate the
 * request move down level by level, and a table in the last level is rewritten at most once. A
 * manual compaction rewrites even a table without dead records, so that all tables have the current
 * format and compression afterward. */
static bool is_requested(const struct picker *picker, uint32_t number, size_t at)
{
    const struct lsm_pick_request *request = &picker->input->request;
    const struct lsm_table_meta *table = picker->input->levels[number].tables[at];
    if (request->table_number != 0 && table->number != request->table_number) {
        return false;
    }
    if (number < picker->targets.bottom) {
        return table->index_min <= request->index;
    }
    bool has_expired = table->expire_count > 0 && table->expire_min_ms <= picker->input->time_ms;
    return table->number < request->number_next &&
           (request->table_number == 0 || table->tombstone_count > 0 || has_expired);
}

static bool pick_requested_l0(const struct picker *picker, struct lsm_pick *out_pick)
{
    size_t seed = picker->input->levels[0].count;
    struct range range;
    while (next_cluster(picker, &seed, out_pick, &range)) {
        bool requested = false;
        for (size_t i = 0; i < out_pick->upper_count; i++) {
            requested = requested || is_requested(picker, 0, out_pick->upper[i]);
        }
        if (requested && add_lower_inputs(picker, range, out_pick)) {
            trim_l0_pick(picker, out_pick);
            return true;
        }
    }
    return false;
}

static bool pick_requested(const struct picker *picker, struct lsm_pick *out_pick)
{
    if (pick_requested_l0(picker, out_pick)) {
        return true;
    }
    for (uint32_t number = 1; number < LSM_LEVEL_COUNT; number++) {
        const struct lsm_pick_level *level = &picker->input->levels[number];
        for (size_t i = 0; i < level->count; i++) {
            uint32_t to = number + (number < picker->targets.bottom);
            *out_pick = (struct lsm_pick){.from = number, .to = to, .upper_count = 1};
            out_pick->upper[0] = (uint32_t)i;
            if (is_requested(picker, number, i) &&
                add_lower_inputs(picker, range_of(level->tables[i]), out_pick)) {
                return true;
            }
        }
    }
    return false;
}

/* ---- Small tables ---- */

/* Picks a run of adjacent small tables in the last level. If keys are written in ascending order,
 * tables reach that level by trivial moves, so every flush would otherwise leave a file forever. */
static bool pick_small_tables(const struct picker *picker, struct lsm_pick *out_pick)
{
    uint32_t bottom = picker->targets.bottom;
    const struct lsm_pick_level *level = &picker->input->levels[bottom];
    size_t run_length = SMALL_RUN_MIN + picker->input->stagger % SMALL_RUN_MIN;
    *out_pick = (struct lsm_pick){.from = bottom, .to = bottom};
    for (uint32_t i = 0; i < level->count; i++) {
        if (level->tables[i]->size_bytes > picker->settings->table_bytes / SMALL_RUN_MIN) {
            out_pick->upper_count = 0;
            continue;
        }
        out_pick->upper[out_pick->upper_count++] = i;
        if (out_pick->upper_count == run_length) {
            struct range range = {level->tables[out_pick->upper[0]]->smallest,
                                  level->tables[i]->largest};
            return fits_upper_limit(picker, upper_bytes(picker, out_pick)) &&
                   add_lower_inputs(picker, range, out_pick);
        }
    }
    return false;
}

/* ---- Choosing a compaction ---- */

static bool pick_due(struct picker *picker, struct lsm_pick *out_pick)
{
    uint64_t scores[LSM_LEVEL_COUNT] = {l0_score(picker)};
    for (uint32_t i = picker->targets.base; i < picker->targets.bottom; i++) {
        scores[i] = level_score(picker, i);
    }
    for (;;) {
        uint32_t best = 0;
        for (uint32_t i = 1; i < LSM_LEVEL_COUNT; i++) {
            best = scores[i] > scores[best] ? i : best;
        }
        if (scores[best] < SCORE_DUE) {
            return false;
        }
        if (best == 0 ? pick_l0(picker, out_pick) : pick_level(picker, best, out_pick)) {
            out_pick->score = scores[best];
            out_pick->reason = best == 0 ? LSM_PICK_L0_COUNT : LSM_PICK_LEVEL_SIZE;
            complete_pick(picker, out_pick);
            return true;
        }

        /* This level conflicts with a running compaction. */
        scores[best] = 0;
        if (best == 0) {
            /* Start no more compactions in the base level, because they could starve level 0. */
            picker->l0_blocked = true;
            scores[picker->targets.base] = 0;
        }
    }
}

void lsm_pick_level_bytes(const struct lsm_pick_input *input, uint64_t out_bytes[LSM_LEVEL_COUNT])
{
    for (uint32_t i = 0; i < LSM_LEVEL_COUNT; i++) {
        out_bytes[i] = bytes_of(&input->levels[i], 0, input->levels[i].count);
    }
}

static void picker_init(struct picker *picker, const struct lsm_pick_settings *settings,
                        const struct lsm_pick_input *input)
{
    NK_ASSERT(settings->l0_trigger > 0);
    NK_ASSERT(settings->l0_trigger <= settings->l0_slowdown);
    NK_ASSERT(input->subcompactions_max > 0);
    *picker = (struct picker){.settings = settings, .input = input};
    lsm_pick_level_bytes(input, picker->level_bytes);
    lsm_targets_of(settings, picker->level_bytes, input->batch_bytes, input->stagger,
                   &picker->targets);
}

/* Returns the size of the tables in level `lower` that overlap the key range of the levels above
 * it. If keys are written in ascending order, this is a small part of the level. */
static uint64_t overlapped_bytes(const struct picker *picker, uint32_t lower)
{
    const struct lsm_pick_level *levels = picker->input->levels;
    struct range range = {0};
    for (uint32_t i = 0; i < lower; i++) {
        for (size_t t = 0; t < levels[i].count; t++) {
            range = range.largest.size == 0 ? range_of(levels[i].tables[t]) : range;
            extend_range(&range, levels[i].tables[t]);
        }
    }
    size_t first = 0;
    size_t count = 0;
    find_overlapping(&levels[lower], range, &first, &count);
    return bytes_of(&levels[lower], first, count);
}

uint64_t lsm_pick_debt(const struct lsm_pick_settings *settings, const struct lsm_pick_input *input)
{
    struct picker picker;
    picker_init(&picker, settings, input);
    const struct lsm_targets *targets = &picker.targets;
    uint64_t debt = 0;

    /* The number of bytes that the level above will move into the current level. */
    uint64_t moved = 0;
    if (lsm_pick_batch_bytes(settings, input) > 0) {
        moved = picker.level_bytes[0];
        debt = moved + overlapped_bytes(&picker, targets->base);
    }
    for (uint32_t i = targets->base; i < targets->bottom; i++) {
        uint64_t bytes = picker.level_bytes[i] + moved;
        moved = 0;
        if (bytes > targets->bytes[i]) {
            /* At least one table moves, and is merged with its share of the next level. */
            moved = nk_max_u64(bytes - targets->bytes[i], nk_min_u64(bytes, settings->table_bytes));
            debt += moved + overlapped_bytes(&picker, i + 1) / (bytes * 1000 / moved) * 1000;
        }
    }
    return debt;
}

uint64_t lsm_pick_reclaimable_bytes(const struct lsm_pick_settings *settings,
                                    const struct lsm_pick_input *input)
{
    struct picker picker;
    picker_init(&picker, settings, input);
    return search_dead(&picker).freed_bytes;
}

bool lsm_pick_request_pending(const struct lsm_pick_settings *settings,
                              const struct lsm_pick_input *input)
{
    struct picker picker;
    picker_init(&picker, settings, input);
    for (uint32_t number = 0; number < LSM_LEVEL_COUNT && input->request.index > 0; number++) {
        for (size_t i = 0; i < input->levels[number].count; i++) {
            if (is_requested(&picker, number, i)) {
                return true;
            }
        }
    }
    return false;
}

void lsm_pick_next(const struct lsm_pick_settings *settings, const struct lsm_pick_input *input,
                   struct lsm_pick *out_pick)
{
    struct picker picker;
    picker_init(&picker, settings, input);
    if (pick_due(&picker, out_pick)) {
        return;
    }
    if (pick_dead(&picker, out_pick)) {
        out_pick->reason = LSM_PICK_FREE_SPACE;
        return;
    }
    if (input->request.index > 0 && !picker.l0_blocked && pick_requested(&picker, out_pick)) {
        complete_pick(&picker, out_pick);
        out_pick->reason = LSM_PICK_REQUEST;
        out_pick->score = SCORE_DUE;
        return;
    }
    if (!picker.l0_blocked && pick_small_tables(&picker, out_pick)) {
        complete_pick(&picker, out_pick);
        out_pick->reason = LSM_PICK_SMALL_TABLES;
        out_pick->score = SCORE_DUE;
        return;
    }
    *out_pick = (struct lsm_pick){.kind = LSM_PICK_NONE};
}
