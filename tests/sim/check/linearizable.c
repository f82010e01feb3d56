/* Performs a depth-first search over configurations. A configuration consists of the set of
 * operations that have been placed in the linearization and the resulting register state. An
 * operation may be placed next if it was invoked before every unplaced completed operation
 * returned. An operation is "completed" if the client received a response, and "indeterminate"
 * otherwise.
 *
 * The following rules prune the search without changing its result.
 *
 * Rule 1: Versions increase. Completed writes are therefore placed in version order, and the
 * register moves past a version only after all operations that observed it have been placed.
 *
 * Rule 2: An indeterminate write whose value was read has the version that the read returned, and
 * it took effect before the first such read returned. It is treated as completed.
 *
 * Rule 3: A completed operation that is legal and does not change the register is placed
 * immediately. Doing so invalidates no linearization and only relaxes the constraints on the other
 * operations.
 *
 * Rule 4: Any other indeterminate write is placed only directly before an operation that would be
 * illegal without it, or legal only if the value has expired. The write has no response, so it can
 * always be postponed. If no operation needs it, it is assumed never to have taken effect.
 *
 * Rule 5: Indeterminate writes with the same effect are interchangeable, because their values were
 * never read. They are placed in order of invocation.
 *
 * Rule 6: A configuration is skipped if the same completed operations have already produced the
 * same register state using fewer or weaker indeterminate writes. Of two writes that differ only in
 * their expiration time, the one that expires first is stronger, because its value may be either
 * present or absent from an earlier time.
 *
 * The remaining choices are which indeterminate write explains a response, and when a value
 * expired. */

#include "tests/sim/check/linearizable.h"

#include <stdio.h>
#include <stdlib.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/hash.h"
#include "tests/sim/check/register.h"
#include "tests/sim/check/visited_set.h"

#define CONFIGURATIONS_MAX ((size_t)8000000)
#define VALUE_UNREAD       UINT64_MAX

/* An operation and its search state. */
struct item {
    /* A copy of the operation that includes the version and the return time inferred by rule 2. */
    struct history_op op;

    /* The position in the history. */
    size_t number;
    bool completed;

    /* The rank of this operation among the completed writes in version order, or SIZE_MAX if it is
     * not a completed write. */
    size_t rank;

    /* The preceding write with the same effect (rule 5), or SIZE_MAX. */
    size_t equivalent;
    bool placed;
};

struct step {
    struct history_register before;
    struct history_register base_before;
    bool was_after_indeterminate;

    /* Set if rule 3 forced this step, in which case backtracking has no alternative to try. */
    bool forced;
    size_t item;
};

struct search {
    /* The completed operations in order of invocation, followed by the indeterminate writes. */
    struct item *items;
    size_t completed_count;
    size_t count;

    /* All completed items before this position have been placed. */
    size_t first_unplaced;
    size_t completed_remaining;

    /* The rank of the next completed write. */
    size_t next_rank;

    struct history_register state;

    /* Set if the last step placed an indeterminate write. The next operation may then be placed
     * only if it depends on that write (rule 4). */
    bool after_indeterminate;

    /* The register state before that write. It is valid only if `after_indeterminate` is set. */
    struct history_register base;

    struct step *steps;
    size_t depth;
    size_t deepest;
    size_t failed_op;

    /* The sum of the hashes of the placed completed items. */
    uint64_t placed_hash;

    /* A bitmap of the indeterminate writes that have been placed. */
    uint64_t *used;

    /* The subset of `used` whose preconditions are not obsolete. Only these writes could still be
     * placed if they were unused. */
    uint64_t *used_and_placeable;

    /* A bitmap in which the bit of the first write in each family of indeterminate writes is set
     * (see visited_set.h). */
    uint64_t *families;
    size_t used_words;
    struct visited_set visited;
};

/* ---- Preparation ---- */

static bool is_completed_write(const struct item *item)
{
    return item->completed && item->op.outcome != HISTORY_MISMATCH &&
           item->op.outcome != HISTORY_EXISTS && item->op.kind != HISTORY_GET;
}

static struct item *writer_of_version(struct search *search, struct history_version version)
{
    for (size_t i = 0; i < search->count; i++) {
        struct item *item = &search->items[i];
        if (item->op.kind != HISTORY_GET && history_same_version(item->op.version, version)) {
            return item;
        }
    }
    return NULL;
}

static struct item *indeterminate_writer_of_value(struct search *search, uint64_t value)
{
    for (size_t i = 0; i < search->count; i++) {
        struct item *item = &search->items[i];
        if (!item->completed && item->op.value == value &&
            history_version_is_zero(item->op.version)) {
            return item;
        }
    }
    return NULL;
}

/* Infers the versions of indeterminate writes from the reads that observed them (rule 2). */
static void infer_versions_from_reads(struct search *search)
{
    for (size_t i = 0; i < search->count; i++) {
        const struct history_op *read = &search->items[i].op;
        if (read->kind != HISTORY_GET || read->value == 0) {
            continue;
        }
        struct item *writer = writer_of_version(search, read->version);
        if (writer == NULL) {
            writer = indeterminate_writer_of_value(search, read->value);
        }
        if (writer != NULL && writer->op.outcome == HISTORY_UNKNOWN) {
            writer->op.version = read->version;
            writer->op.returned =
                read->returned < writer->op.returned ? read->returned : writer->op.returned;
        }
    }
    for (size_t i = 0; i < search->count; i++) {
        struct item *item = &search->items[i];
        item->completed = item->completed || !history_version_is_zero(item->op.version);
    }
}

static int compare_u64(uint64_t a, uint64_t b)
{
    return (a > b) - (a < b);
}

static bool same_family(const struct history_op *a, const struct history_op *b)
{
    return a->kind == b->kind && history_same_version(a->expected, b->expected);
}

/* Orders writes by family, with the strongest write of each family first. */
static int compare_strength(const struct history_op *a, const struct history_op *b)
{
    if (a->kind != b->kind) {
        return a->kind < b->kind ? -1 : 1;
    }
    int order = compare_u64(a->expected.index, b->expected.index);
    if (order == 0) {
        order = compare_u64(a->expected.term, b->expected.term);
    }
    return order != 0 ? order : compare_u64(a->earliest_expiry_ms - 1, b->earliest_expiry_ms - 1);
}

static int compare_items(const void *left, const void *right)
{
    const struct item *a = left;
    const struct item *b = right;
    if (a->completed != b->completed) {
        return a->completed ? -1 : 1;
    }
    int order = a->completed ? 0 : compare_strength(&a->op, &b->op);
    if (order == 0) {
        order = compare_u64(a->op.invoked, b->op.invoked);
    }
    return order != 0 ? order : compare_u64(a->number, b->number);
}

/* Ranks the completed writes by version (rule 1). Returns false if two writes have the same
 * index. */
static bool rank_writes(struct search *search)
{
    for (size_t i = 0; i < search->completed_count; i++) {
        struct item *item = &search->items[i];
        item->rank = SIZE_MAX;
        if (!is_completed_write(item)) {
            continue;
        }
        item->rank = 0;
        for (size_t j = 0; j < search->completed_count; j++) {
            const struct item *other = &search->items[j];
            if (j == i || !is_completed_write(other)) {
                continue;
            }
            if (other->op.version.index == item->op.version.index) {
                search->failed_op = i;
                return false;
            }
            item->rank += other->op.version.index < item->op.version.index;
        }
    }
    return true;
}

/* Groups the indeterminate writes into families and links equivalent writes (rules 5 and 6). */
static void group_equivalent_writes(struct search *search)
{
    search->used_words = (search->count - search->completed_count) / 64 + 1;
    search->used = nk_alloc_zero(search->used_words, sizeof(uint64_t));
    search->used_and_placeable = nk_alloc_zero(search->used_words, sizeof(uint64_t));
    search->families = nk_alloc_zero(search->used_words, sizeof(uint64_t));
    for (size_t i = search->completed_count; i < search->count; i++) {
        struct item *item = &search->items[i];
        const struct history_op *before = i > search->completed_count ? &item[-1].op : NULL;
        item->op.value = item->op.value != 0 ? VALUE_UNREAD : 0;
        item->equivalent = SIZE_MAX;
        if (before == NULL || !same_family(before, &item->op)) {
            size_t bit = i - search->completed_count;
            search->families[bit / 64] |= UINT64_C(1) << (bit % 64);
        } else if (before->earliest_expiry_ms == item->op.earliest_expiry_ms) {
            item->equivalent = i - 1;
        }
    }
}

static bool prepare_search(struct search *search, const struct history_op *ops, size_t count)
{
    memset(search, 0, sizeof *search);
    search->items = nk_alloc_zero(count + 1, sizeof *search->items);
    for (size_t i = 0; i < count; i++) {
        NK_ASSERT(i == 0 || ops[i - 1].invoked <= ops[i].invoked);
        struct item *item = &search->items[search->count];
        item->op = ops[i];
        item->number = i;
        item->completed = ops[i].outcome != HISTORY_UNKNOWN;
        if (item->completed) {
            search->count++;
        } else if (ops[i].kind != HISTORY_GET) {
            /* An indeterminate write may take effect at any later time. */
            item->op.version = (struct history_version){0, 0};
            item->op.returned = UINT64_MAX;
            item->op.invoked_ms = 0;
            item->op.returned_ms = UINT64_MAX;
            item->op.latest_expiry_ms = item->op.earliest_expiry_ms != 0 ? UINT64_MAX : 0;
            search->count++;
        }
    }
    infer_versions_from_reads(search);
    qsort(search->items, search->count, sizeof *search->items, compare_items);
    while (search->completed_count < search->count &&
           search->items[search->completed_count].completed) {
        search->completed_count++;
    }
    search->completed_remaining = search->completed_count;
    group_equivalent_writes(search);
    search->steps = nk_alloc_zero(search->count + 1, sizeof *search->steps);
    visited_set_init(&search->visited, search->used_words, search->families);
    return rank_writes(search);
}

/* ---- Search ---- */

static void set_placed(struct search *search, size_t i, bool placed)
{
    struct item *item = &search->items[i];
    NK_ASSERT(item->placed != placed);
    item->placed = placed;
    if (!item->completed) {
        size_t bit = i - search->completed_count;
        search->used[bit / 64] ^= UINT64_C(1) << (bit % 64);
        return;
    }
    uint64_t number = item->number;
    uint64_t hash = nk_xxh64(nk_bytes_of(&number, sizeof number), 1);
    search->placed_hash += placed ? hash : (uint64_t)0 - hash;
    search->completed_remaining += placed ? (size_t)-1 : 1;
    if (item->rank != SIZE_MAX) {
        search->next_rank = placed ? item->rank + 1 : item->rank;
    }
    search->first_unplaced = i < search->first_unplaced ? i : search->first_unplaced;
    while (search->first_unplaced < search->completed_count &&
           search->items[search->first_unplaced].placed) {
        search->first_unplaced++;
    }
}

/* Returns whether an indeterminate write expects a version that has been superseded, so that it can
 * never be placed. */
static bool is_obsolete(const struct search *search, const struct item *item)
{
    const struct history_register *state = &search->state;
    struct history_version expected = item->op.expected;
    bool current = state->value != 0 && history_same_version(state->version, expected);
    return !history_version_is_zero(expected) && expected.index <= state->max_index && !current;
}

/* Records the current configuration and returns whether it is new. */
static bool visit_configuration(struct search *search)
{
    memcpy(search->used_and_placeable, search->used, search->used_words * sizeof(uint64_t));
    for (size_t i = search->completed_count; i < search->count; i++) {
        if (is_obsolete(search, &search->items[i])) {
            size_t bit = i - search->completed_count;
            search->used_and_placeable[bit / 64] &= ~(UINT64_C(1) << (bit % 64));
        }
    }
    uint64_t hash = history_register_hash(&search->state, search->placed_hash);
    if (search->after_indeterminate) {
        hash = history_register_hash(&search->base, hash);
    }
    return visited_set_add(&search->visited, hash | 1, search->used_and_placeable);
}

/* Returns the earliest return time of an unplaced operation. Operations invoked later cannot be
 * placed yet. */
static uint64_t earliest_return(const struct search *search)
{
    uint64_t first = UINT64_MAX;
    for (size_t i = search->first_unplaced;
         i < search->completed_count && search->items[i].op.invoked < first; i++) {
        const struct item *item = &search->items[i];
        if (!item->placed && item->op.returned < first) {
            first = item->op.returned;
        }
    }
    return first;
}

/* Returns whether the register is empty or its version is known. */
static bool has_known_version(const struct history_register *state)
{
    return state->value == 0 || !history_version_is_zero(state->version);
}

/* Returns the index of the existing version that the operation observed, or 0. */
static uint64_t observed_index(const struct history_op *op)
{
    if (op->kind == HISTORY_GET) {
        return op->version.index;
    }
    bool rejected = op->outcome == HISTORY_MISMATCH || op->outcome == HISTORY_EXISTS;
    return rejected ? op->found.index : 0;
}

/* Returns whether the operation's result can depend on the register's version. */
static bool depends_on_version(const struct history_op *op)
{
    return observed_index(op) != 0 || !history_version_is_zero(op->expected);
}

/* Returns whether `item` is the only unplaced operation that observed a version below `index` (rule
 * 1). */
static bool is_last_observer(const struct search *search, const struct item *item, uint64_t index)
{
    for (size_t i = search->first_unplaced; i < search->completed_count; i++) {
        const struct item *other = &search->items[i];
        uint64_t seen = observed_index(&other->op);
        if (!other->placed && other != item && seen != 0 && seen < index) {
            return false;
        }
    }
    return true;
}

/* Returns whether the item can be placed next, and stores the resulting register state. */
static bool can_place(const struct search *search, const struct item *item, uint64_t limit,
                      struct history_register *out_after)
{
    if (item->placed || item->op.invoked >= limit ||
        (item->completed && item->rank != SIZE_MAX && item->rank != search->next_rank) ||
        (!item->completed && item->equivalent != SIZE_MAX &&
         !search->items[item->equivalent].placed) ||
        !history_apply(&search->state, &item->op, out_after)) {
        return false;
    }
    if (out_after->max_index > search->state.max_index &&
        !is_last_observer(search, item, out_after->max_index)) {
        return false;
    }
    struct history_register state_without_write;
    if (search->after_indeterminate &&
        (has_known_version(&search->base) || !depends_on_version(&item->op)) &&
        history_apply(&search->base, &item->op, &state_without_write) &&
        (search->base.expired || !state_without_write.expired)) {
        /* The operation would also be legal without the preceding indeterminate write (rule 4). */
        return false;
    }
    return item->completed || !history_registers_equal(&search->state, out_after);
}

/* Returns the index of a legal operation that does not change the register (rule 3), or the number
 * of items if no such operation exists. */
static size_t find_read_only(const struct search *search, uint64_t limit)
{
    for (size_t i = search->first_unplaced;
         i < search->completed_count && search->items[i].op.invoked < limit; i++) {
        struct history_register after;
        if (can_place(search, &search->items[i], limit, &after) &&
            history_registers_equal(&search->state, &after)) {
            return i;
        }
    }
    return search->count;
}

/* Returns the index of the first item at or after `from` that can be placed, or the number of items
 * if no item can be placed. */
static size_t find_next_candidate(const struct search *search, uint64_t limit, size_t from,
                                  struct history_register *out_after)
{
    for (size_t i = from > search->first_unplaced ? from : search->first_unplaced;
         i < search->count; i++) {
        if (can_place(search, &search->items[i], limit, out_after)) {
            return i;
        }
    }
    return search->count;
}

static void push_step(struct search *search, size_t i, const struct history_register *after,
                      bool forced)
{
    search->steps[search->depth++] = (struct step){
        .before = search->state,
        .base_before = search->base,
        .was_after_indeterminate = search->after_indeterminate,
        .forced = forced,
        .item = i,
    };
    set_placed(search, i, true);
    search->base = search->state;
    search->after_indeterminate = !search->items[i].completed;
    search->state = *after;
}

static const struct step *pop_step(struct search *search)
{
    const struct step *step = &search->steps[--search->depth];
    set_placed(search, step->item, false);
    search->state = step->before;
    search->base = step->base_before;
    search->after_indeterminate = step->was_after_indeterminate;
    return step;
}

static void record_dead_end(struct search *search)
{
    if (search->depth < search->deepest) {
        return;
    }
    search->deepest = search->depth;
    search->failed_op = search->first_unplaced;
    for (size_t i = search->first_unplaced; i < search->completed_count; i++) {
        if (!search->items[i].placed &&
            search->items[i].op.returned < search->items[search->failed_op].op.returned) {
            search->failed_op = i;
        }
    }
}

static enum history_verdict run_search(struct search *search)
{
    size_t from = 0;
    for (;;) {
        if (search->completed_remaining == 0) {
            return HISTORY_LINEARIZABLE;
        }
        uint64_t limit = earliest_return(search);
        size_t i = search->count;
        bool forced = false;
        struct history_register after = search->state;
        if (from == 0) {
            i = find_read_only(search, limit);
            forced = i < search->count;
        }
        if (!forced) {
            i = find_next_candidate(search, limit, from, &after);
        }
        if (i < search->count) {
            push_step(search, i, &after, forced);
            from = 0;
            if (search->visited.item_count >= CONFIGURATIONS_MAX) {
                return HISTORY_UNDECIDED;
            }
            if (visit_configuration(search)) {
                continue;
            }
        } else {
            record_dead_end(search);
        }
        const struct step *step;
        do {
            if (search->depth == 0) {
                return HISTORY_VIOLATION;
            }
            step = pop_step(search);
        } while (step->forced);
        from = step->item + 1;
    }
}

static int compare_ops(const void *left, const void *right)
{
    const struct history_op *a = left;
    const struct history_op *b = right;
    return (a->invoked > b->invoked) - (a->invoked < b->invoked);
}

void history_sort(struct history_op *ops, size_t count)
{
    qsort(ops, count, sizeof *ops, compare_ops);
}

enum history_verdict history_check(const struct history_op *ops, size_t count,
                                   struct history_report *out_report)
{
    struct search search;
    enum history_verdict verdict = HISTORY_VIOLATION;
    if (prepare_search(&search, ops, count)) {
        verdict = run_search(&search);
    }
    if (out_report != NULL) {
        out_report->failed_op = search.count > 0 ? search.items[search.failed_op].number : 0;
        out_report->configurations = search.visited.item_count;
    }
    nk_free(search.items);
    nk_free(search.steps);
    nk_free(search.used);
    nk_free(search.used_and_placeable);
    nk_free(search.families);
    visited_set_deinit(&search.visited);
    return verdict;
}

void history_print(const struct history_op *ops, size_t count, size_t failed_op)
{
    static const char *const kinds[] = {"get", "put", "cas", "create", "delete"};
    static const char *const outcomes[] = {"unknown", "ok", "mismatch", "exists"};
    for (size_t i = failed_op > 12 ? failed_op - 12 : 0; i < count && i < failed_op + 30; i++) {
        const struct history_op *op = &ops[i];
        (void)printf("%s %4zu [%llu, %lld] %s %s value %llu version %llu.%llu expected %llu.%llu "
                     "found %llu.%llu tombstoned %d expires %llu..%llu time %llu..%llu\n",
                     i == failed_op ? ">>" : "  ", i, (unsigned long long)op->invoked,
                     (long long)op->returned, kinds[op->kind], outcomes[op->outcome],
                     (unsigned long long)op->value, (unsigned long long)op->version.term,
                     (unsigned long long)op->version.index, (unsigned long long)op->expected.term,
                     (unsigned long long)op->expected.index, (unsigned long long)op->found.term,
                     (unsigned long long)op->found.index, op->tombstoned,
                     (unsigned long long)op->earliest_expiry_ms,
                     (unsigned long long)op->latest_expiry_ms, (unsigned long long)op->invoked_ms,
                     (unsigned long long)op->returned_ms);
    }
}
