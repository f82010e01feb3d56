/* In this order:
 *
 *   1. level 0 and every level above the last get a score: tables over the trigger, bytes over the
 *      target.  From 1 on a level is due; the highest score goes first, and level 0 before all when
 *      it is near to slowing writers down;
 *   2. where nothing is due, tables go down, or are written again where nothing lies below them, if
 *      that frees a good part of what it writes;
 *   3. on request they do so whatever it costs.
 *
 * A compaction has its key range, from the smallest to the largest key of all its tables, for
 * itself in every level from `from` to `to`.  So those under way are disjoint where they meet, and
 * what one of them finds below its output stays below it, however the others end.
 *
 * Level 0.  Tables that overlap, directly or through others, form a cluster, which is compacted as
 * a whole or, when it is very large, its oldest tables: nothing may pass an older version of a key.
 *
 * Other levels.  Of the tables that may go, the one that meets the least in the next level for its
 * size; then its neighbours too, as far as they meet nothing more. */

#include "services/shardhost/lsm/pick.h"

#include "common/base/assert.h"
#include "services/shardhost/lsm/reclaim.h"

#define SCORE_DUE       1000
#define SCORE_URGENT    1000000 /* added where writers are slowed down */
#define NEIGHBOUR_BYTES 25      /* tables of table_bytes: with its neighbours a pick has no more */
#define MOVE_BYTES      10      /* likewise: a moved table overlaps no more in the level below */
#define PART_BYTES      4       /* likewise: a part has at least as much */
#define DEAD_SHARE_MOVE 8  /* a table with more dead records is not moved to where they could go */
#define RECORD_HEAD     16 /* bytes of a record besides key and value, about */

struct picker {
    const struct lsm_pick_settings *settings;
    const struct lsm_pick_input *input;
    struct lsm_targets targets;
    uint64_t level_bytes[LSM_LEVEL_COUNT];
    bool l0_waits; /* it is due, and what is under way is in its way */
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

static void extend(struct range *range, const struct lsm_table_meta *table)
{
    if (nk_bytes_compare(table->smallest, range->smallest) < 0) {
        range->smallest = table->smallest;
    }
    if (nk_bytes_compare(table->largest, range->largest) > 0) {
        range->largest = table->largest;
    }
}

static bool overlap(struct range a, struct range b)
{
    return nk_bytes_compare(a.smallest, b.largest) <= 0 &&
           nk_bytes_compare(b.smallest, a.largest) <= 0;
}

/* The tables of a level without overlaps that meet `range`. */
static void find_lower(const struct lsm_pick_level *level, struct range range, size_t *out_first,
                       size_t *out_count)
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

/* Whether a compaction under way has some of `range` in one of the levels `from`..`to`. */
static bool taken(const struct picker *picker, uint32_t from, uint32_t to, struct range range)
{
    for (size_t i = 0; i < picker->input->running_count; i++) {
        const struct lsm_pick_span *span = &picker->input->running[i];
        if (span->from <= to && from <= span->to &&
            overlap(range, (struct range){span->smallest, span->largest})) {
            return true;
        }
    }
    return false;
}

static bool anything_below(const struct picker *picker, uint32_t level, struct range range)
{
    for (uint32_t i = level + 1; i < LSM_LEVEL_COUNT; i++) {
        size_t first = 0;
        size_t count = 0;
        find_lower(&picker->input->levels[i], range, &first, &count);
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

static bool wholly_dead(const struct picker *picker, const struct lsm_table_meta *table)
{
    return table->tombstone_count + table->expire_count == table->record_count &&
           (table->expire_count == 0 || picker->input->time_ms >= table->expire_max_ms);
}

/* ---- Completing a pick ---- */

/* Whether there is room for so much of the upper level, which stays until the compaction ends. */
static bool fits(const struct picker *picker, uint64_t bytes)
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

/* Fills in what of `to` takes part; false if the range is taken. */
static bool meet_lower(const struct picker *picker, struct range upper, struct lsm_pick *pick)
{
    const struct lsm_pick_level *lower = &picker->input->levels[pick->to];
    struct range range = upper;
    if (pick->from != pick->to) {
        find_lower(lower, upper, &pick->lower_first, &pick->lower_count);
        for (size_t i = 0; i < pick->lower_count; i++) {
            extend(&range, lower->tables[pick->lower_first + i]);
        }
    }
    pick->smallest = range.smallest;
    pick->largest = range.largest;
    return !taken(picker, pick->from, pick->to, range);
}

/* Whether the one table of a pick that meets nothing in `to` may go there unread: it must not
 * become dear to compact further, nor carry dead records to where they could be dropped. */
static bool may_move(const struct picker *picker, const struct lsm_pick *pick)
{
    if (pick->upper_count != 1 || pick->lower_count > 0 || pick->from == pick->to) {
        return false;
    }
    const struct lsm_table_meta *table = picker->input->levels[pick->from].tables[pick->upper[0]];
    struct range range = range_of(table);
    if (dead_records(picker, table) * DEAD_SHARE_MOVE > table->record_count &&
        !anything_below(picker, pick->to, range)) {
        return false;
    }
    size_t first = 0;
    size_t count = 0;
    if (pick->to + 1 < LSM_LEVEL_COUNT) {
        const struct lsm_pick_level *next = &picker->input->levels[pick->to + 1];
        find_lower(next, range, &first, &count);
        return bytes_of(next, first, count) <= MOVE_BYTES * picker->settings->table_bytes;
    }
    return true;
}

/* The parts of a large one end where tables of the lower level begin, since those are of about one
 * size. */
static void split(const struct picker *picker, struct lsm_pick *pick)
{
    const struct lsm_pick_level *lower = &picker->input->levels[pick->to];
    uint64_t parts = pick->bytes / nk_max_u64(PART_BYTES * picker->settings->table_bytes, 1);
    parts = nk_min_u64(parts, picker->input->parts_max);
    parts = nk_min_u64(parts, LSM_PICK_SPLITS_MAX + 1);
    uint64_t lower_bytes = bytes_of(lower, pick->lower_first, pick->lower_count);
    uint64_t before = 0;
    for (size_t i = 0; i < pick->lower_count && pick->split_count + 1 < parts; i++) {
        const struct lsm_table_meta *table = lower->tables[pick->lower_first + i];
        if (i > 0 && before >= lower_bytes / parts * (pick->split_count + 1)) {
            pick->splits[pick->split_count++] = table->smallest;
        }
        before += table->size_bytes;
    }
}

static void complete(const struct picker *picker, struct lsm_pick *pick)
{
    const struct lsm_pick_level *lower = &picker->input->levels[pick->to];
    pick->bytes = upper_bytes(picker, pick) + bytes_of(lower, pick->lower_first, pick->lower_count);
    pick->kind = may_move(picker, pick) ? LSM_PICK_MOVE : LSM_PICK_MERGE;
    if (pick->kind == LSM_PICK_MERGE) {
        split(picker, pick);
    }
}

/* ---- Level 0 ---- */

/* The cluster of `seed`, oldest tables first; false if `seed` is in the cluster of an older one,
 * and then in that. */
static bool gather(const struct lsm_pick_level *level, size_t seed, struct range *out_range)
{
    struct range range = range_of(level->tables[seed]);
    size_t count = 1;
    for (bool grown = true; grown;) {
        size_t inside = 0;
        for (size_t i = 0; i < level->count; i++) {
            if (overlap(range, range_of(level->tables[i]))) {
                if (i > seed) {
                    return false;
                }
                extend(&range, level->tables[i]);
                inside++;
            }
        }
        grown = inside > count;
        count = inside;
    }
    *out_range = range;
    return true;
}

/* The oldest tables of the cluster of `range`. */
static struct range take_cluster(const struct lsm_pick_level *level, struct range range,
                                 struct lsm_pick *pick)
{
    struct range taken_range = {0};
    size_t first = level->count;
    pick->upper_count = 0;
    for (size_t i = level->count; i-- > 0 && pick->upper_count < LSM_PICK_UPPER_MAX;) {
        if (overlap(range, range_of(level->tables[i]))) {
            if (pick->upper_count++ == 0) {
                taken_range = range_of(level->tables[i]);
            }
            extend(&taken_range, level->tables[i]);
            first = i;
        }
    }
    size_t at = 0;
    for (size_t i = first; i < level->count; i++) {
        if (overlap(range, range_of(level->tables[i]))) {
            pick->upper[at++] = (uint32_t)i;
        }
    }
    NK_ASSERT(at == pick->upper_count);
    return taken_range;
}

/* The next cluster, from the oldest to the newest: its oldest tables and their range.  *seed starts
 * with the number of tables. */
static bool next_cluster(const struct picker *picker, size_t *seed, struct lsm_pick *out_pick,
                         struct range *out_range)
{
    const struct lsm_pick_level *level = &picker->input->levels[0];
    while (*seed > 0) {
        if (gather(level, --*seed, out_range)) {
            *out_pick = (struct lsm_pick){.from = 0, .to = picker->targets.base};
            *out_range = take_cluster(level, *out_range, out_pick);
            return true;
        }
    }
    return false;
}

/* Leaves the oldest tables in a pick of level 0, as many as are allowed. */
static void shorten(const struct picker *picker, struct lsm_pick *pick)
{
    const struct lsm_pick_level *level = &picker->input->levels[0];
    size_t first = pick->upper_count - 1;
    struct range range = range_of(level->tables[pick->upper[first]]);
    uint64_t bytes = level->tables[pick->upper[first]]->size_bytes;
    while (first > 0 && fits(picker, bytes + level->tables[pick->upper[first - 1]]->size_bytes)) {
        first--;
        extend(&range, level->tables[pick->upper[first]]);
        bytes += level->tables[pick->upper[first]]->size_bytes;
    }
    if (first > 0) {
        pick->upper_count -= first;
        memmove(pick->upper, pick->upper + first, pick->upper_count * sizeof pick->upper[0]);
        bool is_free = meet_lower(picker, range, pick);
        NK_ASSERT(is_free); /* as the larger range was */
    }
}

/* The largest cluster that is free, among equals the oldest. */
static bool pick_l0(const struct picker *picker, struct lsm_pick *out_pick)
{
    bool found = false;
    size_t seed = picker->input->levels[0].count;
    struct lsm_pick pick;
    struct range range;
    while (next_cluster(picker, &seed, &pick, &range)) {
        if ((!found || pick.upper_count > out_pick->upper_count) &&
            meet_lower(picker, range, &pick)) {
            *out_pick = pick;
            found = true;
        }
    }
    if (found) {
        shorten(picker, out_pick);
    }
    return found;
}

static uint64_t l0_score(const struct picker *picker)
{
    const struct lsm_pick_level *level = &picker->input->levels[0];
    uint64_t count = 0;
    for (size_t i = 0; i < level->count; i++) {
        count += !taken(picker, 0, 0, range_of(level->tables[i]));
    }
    uint64_t score = count * 1000 / picker->settings->l0_trigger;
    return level->count >= picker->settings->l0_slowdown && score >= SCORE_DUE
               ? score + SCORE_URGENT
               : score;
}

/* ---- The other levels ---- */

static uint64_t level_score(const struct picker *picker, uint32_t number)
{
    const struct lsm_pick_level *level = &picker->input->levels[number];
    uint64_t bytes = 0;
    for (size_t i = 0; i < level->count; i++) {
        if (!taken(picker, number, number, range_of(level->tables[i]))) {
            bytes += level->tables[i]->size_bytes;
        }
    }
    uint64_t target = picker->targets.bytes[number];
    return bytes > UINT64_MAX / 1000 ? UINT64_MAX / 2 : bytes * 1000 / nk_max_u64(target, 1);
}

/* Adds neighbours of the one upper table, on both sides, that meet the same lower tables. */
static void add_neighbours(const struct picker *picker, struct lsm_pick *pick)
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
            extend(&wider_range, table);
            if (bytes + table->size_bytes > NEIGHBOUR_BYTES * picker->settings->table_bytes ||
                !fits(picker, bytes + table->size_bytes) ||
                !meet_lower(picker, wider_range, &wider) ||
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
    uint64_t least = 0; /* bytes met for each 1024 of its own */
    for (size_t i = 0; i < level->count; i++) {
        struct lsm_pick pick = {.from = number, .to = number + 1, .upper_count = 1};
        pick.upper[0] = (uint32_t)i;
        if (!meet_lower(picker, range_of(level->tables[i]), &pick)) {
            continue;
        }
        uint64_t met = bytes_of(lower, pick.lower_first, pick.lower_count);
        uint64_t ratio = met * 1024 / nk_max_u64(level->tables[i]->size_bytes, 1);
        if (!found || ratio < least) {
            *out_pick = pick;
            least = ratio;
            found = true;
        }
    }
    if (found && out_pick->lower_count > 0) {
        add_neighbours(picker, out_pick);
    }
    return found;
}

/* ---- Space to give back, where nothing else is due ---- */

/* Bytes and records that are no tombstones. */
struct amount {
    uint64_t bytes;
    uint64_t records;
};

static void add_amount(struct amount *amount, const struct lsm_table_meta *table)
{
    amount->bytes += table->size_bytes;
    amount->records += table->record_count - table->tombstone_count;
}

static struct amount amount_below(const struct picker *picker, uint32_t level, struct range range)
{
    struct amount below = {0};
    for (uint32_t i = level + 1; i < LSM_LEVEL_COUNT; i++) {
        size_t first = 0;
        size_t count = 0;
        find_lower(&picker->input->levels[i], range, &first, &count);
        for (size_t t = first; t < first + count; t++) {
            add_amount(&below, picker->input->levels[i].tables[t]);
        }
    }
    return below;
}

/* What goes of the table itself: values that have expired, and tombstones that bury nothing. */
static uint64_t own_dead_bytes(const struct picker *picker, const struct lsm_table_meta *table,
                               bool below)
{
    uint64_t record_bytes = table->size_bytes / table->record_count;
    uint64_t dead = lsm_reclaim_expired(table, picker->input->time_ms) * record_bytes;
    if (!below) {
        uint64_t tombstone_bytes = table->smallest.size + RECORD_HEAD;
        dead += table->tombstone_count * nk_min_u64(tombstone_bytes, record_bytes);
    }
    return table->tombstone_count == table->record_count && !below ? table->size_bytes : dead;
}

/* Whether the tables of `pick` should go down: over all levels on their way to the last one that
 * has their keys, at most cost_max bytes are written for each one that is freed.
 *
 * A tombstone is written for a live key only, so each one frees about one average record of what
 * lies below, or in older tables of the same pick. */
static bool frees_enough(const struct picker *picker, const struct lsm_pick *pick,
                         struct range range)
{
    struct amount below = amount_below(picker, pick->from, range);
    struct amount buried = below;
    uint64_t all_bytes = below.bytes;
    uint64_t freed = 0;
    uint64_t replacing = 0; /* records that free an older one */
    for (size_t i = 0; i < pick->upper_count; i++) {
        const struct lsm_table_meta *table =
            picker->input->levels[pick->from].tables[pick->upper[i]];
        freed += own_dead_bytes(picker, table, below.bytes > 0);
        replacing += picker->input->overwrites && pick->from == 0 ? table->record_count
                                                                  : table->tombstone_count;
        all_bytes += table->size_bytes;
        if (pick->from == 0 && i > 0) { /* older than the first one */
            add_amount(&buried, table);
        }
    }
    uint64_t record_bytes = buried.bytes / nk_max_u64(buried.records, 1);
    freed += nk_min_u64(replacing * record_bytes, buried.bytes);
    freed = nk_min_u64(freed, all_bytes);
    return freed > picker->input->freed_min && all_bytes - freed <= freed * picker->input->cost_max;
}

/* Tables in which nothing is alive, and nothing below them that would be back, go unread. */
static void complete_dead(const struct picker *picker, struct lsm_pick *pick, struct range range)
{
    complete(picker, pick);
    bool drop = !anything_below(picker, pick->from, range);
    for (size_t i = 0; i < pick->upper_count; i++) {
        drop =
            drop && wholly_dead(picker, picker->input->levels[pick->from].tables[pick->upper[i]]);
    }
    if (drop) {
        pick->kind = LSM_PICK_DROP;
        pick->split_count = 0;
    }
}

static bool pick_dead_table(const struct picker *picker, uint32_t number, size_t at,
                            struct lsm_pick *out_pick)
{
    const struct lsm_table_meta *table = picker->input->levels[number].tables[at];
    struct range range = range_of(table);
    if (dead_records(picker, table) == 0) {
        return false;
    }
    struct lsm_pick pick = {.from = number, .to = number, .upper_count = 1};
    pick.upper[0] = (uint32_t)at;
    if (anything_below(picker, number, range)) {
        pick.to = number + 1;
    }
    if (!frees_enough(picker, &pick, range) || !meet_lower(picker, range, &pick)) {
        return false;
    }
    *out_pick = pick;
    complete_dead(picker, out_pick, range);
    return true;
}

static bool pick_dead_l0(const struct picker *picker, struct lsm_pick *out_pick)
{
    size_t seed = picker->input->levels[0].count;
    struct lsm_pick pick;
    struct range range;
    while (next_cluster(picker, &seed, &pick, &range)) {
        if (frees_enough(picker, &pick, range) && meet_lower(picker, range, &pick)) {
            *out_pick = pick;
            shorten(picker, out_pick);
            complete_dead(picker, out_pick, range);
            return true;
        }
    }
    return false;
}

static bool pick_dead(const struct picker *picker, struct lsm_pick *out_pick)
{
    for (uint32_t number = 1; number < LSM_LEVEL_COUNT; number++) {
        bool kept_free = picker->l0_waits && number == picker->targets.base;
        for (size_t i = 0; i < picker->input->levels[number].count && !kept_free; i++) {
            if (pick_dead_table(picker, number, i, out_pick)) {
                return true;
            }
        }
    }
    return pick_dead_l0(picker, out_pick);
}

/* ---- On request ---- */

/* Old records go down, level by level.  In the last one a table is written again at most once. */
static bool is_requested(const struct picker *picker, uint32_t number, size_t at)
{
    const struct lsm_pick_request *request = &picker->input->request;
    const struct lsm_table_meta *table = picker->input->levels[number].tables[at];
    if (number < picker->targets.bottom) {
        return table->index_min <= request->index;
    }
    return table->number < request->number_next && dead_records(picker, table) > 0;
}

static bool pick_requested_l0(const struct picker *picker, struct lsm_pick *out_pick)
{
    size_t seed = picker->input->levels[0].count;
    struct range range;
    while (next_cluster(picker, &seed, out_pick, &range)) {
        if (is_requested(picker, 0, out_pick->upper[out_pick->upper_count - 1]) &&
            meet_lower(picker, range, out_pick)) {
            shorten(picker, out_pick);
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
                meet_lower(picker, range_of(level->tables[i]), out_pick)) {
                return true;
            }
        }
    }
    return false;
}

/* ---- All together ---- */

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
            complete(picker, out_pick);
            return true;
        }
        scores[best] = 0; /* what is under way is in the way of it */
        if (best == 0) {
            /* Nothing more is begun in the base, or level 0 would find it busy for ever. */
            picker->l0_waits = true;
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
    NK_ASSERT(input->parts_max > 0);
    *picker = (struct picker){.settings = settings, .input = input};
    lsm_pick_level_bytes(input, picker->level_bytes);
    lsm_targets_of(settings, picker->level_bytes, input->batch_bytes, &picker->targets);
}

bool lsm_pick_frees_space(const struct lsm_pick_settings *settings,
                          const struct lsm_pick_input *input)
{
    struct picker picker;
    struct lsm_pick pick;
    picker_init(&picker, settings, input);
    return pick_dead(&picker, &pick);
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
        out_pick->score = SCORE_DUE;
        return;
    }
    if (input->request.index > 0 && !picker.l0_waits && pick_requested(&picker, out_pick)) {
        complete(&picker, out_pick);
        out_pick->reason = LSM_PICK_REQUEST;
        out_pick->score = SCORE_DUE;
        return;
    }
    *out_pick = (struct lsm_pick){.kind = LSM_PICK_NONE};
}

/* ---- In words ---- */

static void add_bytes(struct nk_text *out, uint64_t bytes)
{
    if (bytes >= 10 * NK_MIB) {
        nk_text_add_u64(out, bytes / NK_MIB);
        nk_text_add(out, " MiB");
    } else if (bytes >= 10 * NK_KIB) {
        nk_text_add_u64(out, bytes / NK_KIB);
        nk_text_add(out, " KiB");
    } else {
        nk_text_add_u64(out, bytes);
        nk_text_add(out, " B");
    }
}

static void add_levels(struct nk_text *out, const struct lsm_pick *pick)
{
    nk_text_add(out, "L");
    nk_text_add_u64(out, pick->from);
    if (pick->from != pick->to) {
        nk_text_add(out, " -> L");
        nk_text_add_u64(out, pick->to);
    }
}

static void add_reason(struct nk_text *out, const struct lsm_pick_settings *settings,
                       const struct lsm_pick_input *input, const struct lsm_pick *pick)
{
    uint64_t level_bytes[LSM_LEVEL_COUNT];
    struct lsm_targets targets;
    switch (pick->reason) {
    case LSM_PICK_L0_COUNT:
        nk_text_add(out, "level 0 has ");
        nk_text_add_u64(out, input->levels[0].count);
        nk_text_add(out, " tables, ");
        nk_text_add_u64(out, settings->l0_trigger);
        nk_text_add(out, " are enough");
        break;
    case LSM_PICK_LEVEL_SIZE:
        lsm_pick_level_bytes(input, level_bytes);
        lsm_targets_of(settings, level_bytes, input->batch_bytes, &targets);
        nk_text_add(out, "level ");
        nk_text_add_u64(out, pick->from);
        nk_text_add(out, " has ");
        add_bytes(out, level_bytes[pick->from]);
        nk_text_add(out, ", should have ");
        add_bytes(out, targets.bytes[pick->from]);
        break;
    case LSM_PICK_FREE_SPACE:
        nk_text_add(out, "to free space");
        break;
    case LSM_PICK_REQUEST:
        nk_text_add(out, "on request");
        break;
    }
}

void lsm_pick_describe(const struct lsm_pick_settings *settings, const struct lsm_pick_input *input,
                       const struct lsm_pick *pick, struct nk_text *out)
{
    static const char *const names[] = {"nothing to do", "merge ", "move ", "drop "};
    if (pick->kind == LSM_PICK_NONE) {
        nk_text_add(out, names[pick->kind]);
        return;
    }
    add_levels(out, pick);
    nk_text_add(out, ": ");
    nk_text_add(out, names[pick->kind]);
    nk_text_add_u64(out, pick->upper_count);
    if (pick->lower_count > 0) {
        nk_text_add(out, " + ");
        nk_text_add_u64(out, pick->lower_count);
    }
    nk_text_add(out, pick->upper_count + pick->lower_count == 1 ? " table, " : " tables, ");
    add_bytes(out, pick->bytes);
    if (pick->split_count > 0) {
        nk_text_add(out, " in ");
        nk_text_add_u64(out, pick->split_count + 1);
        nk_text_add(out, " parts");
    }
    nk_text_add(out, "; ");
    add_reason(out, settings, input, pick);
}
