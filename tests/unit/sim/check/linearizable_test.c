/* Tests that the checker accepts the histories of a correct register and rejects them after a
 * single mutation. */

#include "tests/sim/check/linearizable.h"

#include <criterion/criterion.h>
#include <string.h>

#include "common/base/prng.h"
#include "common/base/units.h"

TestSuite(linearizable, .timeout = 60);

static struct history_op make_op(enum history_kind kind, uint64_t invoked, uint64_t returned)
{
    struct history_op op = {.kind = kind, .invoked = invoked, .returned = returned};
    op.outcome = returned == UINT64_MAX ? HISTORY_UNKNOWN : HISTORY_OK;
    op.returned_ms = returned == UINT64_MAX ? UINT64_MAX : 1000;
    return op;
}

static struct history_op put(uint64_t invoked, uint64_t returned, uint64_t value, uint64_t index)
{
    struct history_op op = make_op(HISTORY_PUT, invoked, returned);
    op.value = value;
    op.version = (struct history_version){1, index};
    return op;
}

static struct history_op get(uint64_t invoked, uint64_t returned, uint64_t value, uint64_t index)
{
    struct history_op op = make_op(HISTORY_GET, invoked, returned);
    op.value = value;
    op.version = (struct history_version){value == 0 ? 0 : 1, index};
    return op;
}

static struct history_op unknown_put(uint64_t invoked, uint64_t value)
{
    return put(invoked, UINT64_MAX, value, 0);
}

#define CHECK(...)                                                                                 \
    history_check((struct history_op[]){__VA_ARGS__},                                              \
                  NK_COUNT_OF(((struct history_op[]){__VA_ARGS__})), NULL)

Test(linearizable, accepts_read_of_last_write)
{
    cr_expect_eq(CHECK(put(1, 2, 7, 1), get(3, 4, 7, 1)), HISTORY_LINEARIZABLE);
}

Test(linearizable, rejects_lost_write)
{
    cr_expect_eq(CHECK(put(1, 2, 7, 1), get(3, 4, 0, 0)), HISTORY_VIOLATION);
}

Test(linearizable, rejects_stale_read)
{
    cr_expect_eq(CHECK(put(1, 2, 7, 1), put(3, 4, 8, 2), get(5, 6, 7, 1)), HISTORY_VIOLATION);
}

Test(linearizable, concurrent_read_may_see_old_or_new_value)
{
    cr_expect_eq(CHECK(put(1, 2, 7, 1), put(3, 10, 8, 2), get(4, 5, 7, 1)), HISTORY_LINEARIZABLE);
    cr_expect_eq(CHECK(put(1, 2, 7, 1), put(3, 10, 8, 2), get(4, 5, 8, 2)), HISTORY_LINEARIZABLE);
}

Test(linearizable, rejects_non_monotonic_reads)
{
    cr_expect_eq(CHECK(put(1, 2, 7, 1), put(3, 10, 8, 2), get(4, 5, 8, 2), get(6, 7, 7, 1)),
                 HISTORY_VIOLATION);
}

Test(linearizable, indeterminate_write_may_apply_late_or_never)
{
    cr_expect_eq(CHECK(unknown_put(1, 7), get(2, 3, 0, 0), get(4, 5, 7, 1)), HISTORY_LINEARIZABLE);
    cr_expect_eq(CHECK(unknown_put(1, 7), get(2, 3, 0, 0), get(4, 5, 0, 0)), HISTORY_LINEARIZABLE);
}

Test(linearizable, indeterminate_write_applies_at_most_once)
{
    cr_expect_eq(CHECK(unknown_put(1, 7), get(2, 3, 7, 1), put(4, 5, 8, 2), get(6, 7, 7, 3)),
                 HISTORY_VIOLATION);
}

Test(linearizable, requires_increasing_versions)
{
    cr_expect_eq(CHECK(put(1, 2, 7, 5), put(3, 4, 8, 5)), HISTORY_VIOLATION);
    cr_expect_eq(CHECK(put(1, 2, 7, 5), put(3, 4, 8, 4)), HISTORY_VIOLATION);
    cr_expect_eq(CHECK(put(1, 2, 7, 5), put(3, 4, 8, 6)), HISTORY_LINEARIZABLE);
}

Test(linearizable, cas_requires_expected_version)
{
    struct history_op cas = put(3, 4, 8, 2);
    cas.kind = HISTORY_CAS;
    cas.expected = (struct history_version){1, 1};
    cr_expect_eq(CHECK(put(1, 2, 7, 1), cas), HISTORY_LINEARIZABLE);
    cas.expected.index = 9;
    cr_expect_eq(CHECK(put(1, 2, 7, 1), cas), HISTORY_VIOLATION);
    cas.outcome = HISTORY_MISMATCH;
    cas.found = (struct history_version){1, 1};
    cr_expect_eq(CHECK(put(1, 2, 7, 1), cas), HISTORY_LINEARIZABLE);
    cas.found.index = 3;
    cr_expect_eq(CHECK(put(1, 2, 7, 1), cas), HISTORY_VIOLATION);
}

Test(linearizable, create_requires_missing_key)
{
    struct history_op create = put(3, 4, 8, 2);
    create.kind = HISTORY_CREATE;
    cr_expect_eq(CHECK(put(1, 2, 7, 1), create), HISTORY_VIOLATION);
    create.outcome = HISTORY_EXISTS;
    create.found = (struct history_version){1, 1};
    cr_expect_eq(CHECK(put(1, 2, 7, 1), create), HISTORY_LINEARIZABLE);
}

Test(linearizable, delete_reports_whether_key_existed)
{
    struct history_op delete = make_op(HISTORY_DELETE, 3, 4);
    delete.version = (struct history_version){1, 2};
    delete.tombstoned = true;
    cr_expect_eq(CHECK(put(1, 2, 7, 1), delete, get(5, 6, 0, 0)), HISTORY_LINEARIZABLE);
    cr_expect_eq(CHECK(put(1, 2, 7, 1), delete, get(5, 6, 7, 1)), HISTORY_VIOLATION);
    delete.tombstoned = false;
    cr_expect_eq(CHECK(put(1, 2, 7, 1), delete), HISTORY_VIOLATION);
}

static struct history_op expiring_put(void)
{
    struct history_op op = put(1, 2, 7, 1);
    op.earliest_expiry_ms = 500;
    op.latest_expiry_ms = 600;
    return op;
}

static struct history_op get_at(uint64_t invoked, uint64_t value, uint64_t invoked_ms,
                                uint64_t returned_ms)
{
    struct history_op op = get(invoked, invoked + 1, value, value == 0 ? 0 : 1);
    op.invoked_ms = invoked_ms;
    op.returned_ms = returned_ms;
    return op;
}

Test(linearizable, value_expires_within_its_bounds)
{
    cr_expect_eq(CHECK(expiring_put(), get_at(3, 0, 400, 499)), HISTORY_VIOLATION);
    cr_expect_eq(CHECK(expiring_put(), get_at(3, 7, 400, 499)), HISTORY_LINEARIZABLE);
    cr_expect_eq(CHECK(expiring_put(), get_at(3, 0, 550, 560)), HISTORY_LINEARIZABLE);
    cr_expect_eq(CHECK(expiring_put(), get_at(3, 7, 550, 560)), HISTORY_LINEARIZABLE);
    cr_expect_eq(CHECK(expiring_put(), get_at(3, 7, 600, 610)), HISTORY_VIOLATION);
}

Test(linearizable, rejects_reappearing_expired_value)
{
    cr_expect_eq(CHECK(expiring_put(), get_at(3, 0, 550, 560), get_at(5, 7, 100, 560)),
                 HISTORY_VIOLATION);
}

Test(linearizable, indeterminate_delete_may_explain_a_read_that_expiration_could_explain)
{
    struct history_op delete = make_op(HISTORY_DELETE, 3, UINT64_MAX);
    delete.expected = expiring_put().version;
    struct history_op read = get(4, 8, 0, 0);
    struct history_op create = put(5, 6, 9, 3);
    create.kind = HISTORY_CREATE;
    create.returned_ms = 400;
    cr_expect_eq(CHECK(expiring_put(), delete, read, create), HISTORY_LINEARIZABLE);
    cr_expect_eq(CHECK(expiring_put(), read, create), HISTORY_VIOLATION);
}

/* ---- Comparison with a brute-force checker ---- */

enum { SMALL_OPS = 7 };

struct model_cell {
    uint64_t value;

    /* The version index, or 0 if the version is unknown or the key is missing. */
    uint64_t index;
    uint64_t index_last;
    uint64_t earliest_expiry_ms;
    uint64_t latest_expiry_ms;
    bool expired;
};

static bool model_is_missing(struct model_cell *cell, const struct history_op *op)
{
    uint64_t returned_ms = op->outcome == HISTORY_UNKNOWN ? UINT64_MAX : op->returned_ms;
    bool expires = cell->earliest_expiry_ms != 0 && cell->earliest_expiry_ms <= returned_ms;
    cell->expired |= cell->value != 0 && expires;
    return cell->value == 0 || expires;
}

static bool model_is_present(const struct model_cell *cell, const struct history_op *op)
{
    uint64_t invoked_ms = op->outcome == HISTORY_UNKNOWN ? 0 : op->invoked_ms;
    return cell->value != 0 && !cell->expired &&
           (cell->earliest_expiry_ms == 0 || invoked_ms < cell->latest_expiry_ms);
}

static bool model_has_version(struct model_cell *cell, uint64_t index)
{
    if (cell->index != 0) {
        return cell->index == index;
    }
    cell->index = index;
    bool increases = index > cell->index_last;
    cell->index_last = index;
    return increases;
}

static bool model_write(struct model_cell *cell, const struct history_op *op, uint64_t value)
{
    bool known = op->outcome == HISTORY_OK;
    bool increases = !known || op->version.index > cell->index_last;
    cell->value = value;
    cell->index = known && value != 0 ? op->version.index : 0;
    cell->index_last = known ? op->version.index : cell->index_last;
    cell->earliest_expiry_ms = value != 0 ? op->earliest_expiry_ms : 0;
    cell->latest_expiry_ms = op->latest_expiry_ms;
    cell->expired = false;
    return increases;
}

static bool model_apply(struct model_cell *cell, const struct history_op *op)
{
    if (op->outcome == HISTORY_EXISTS) {
        return model_is_present(cell, op) && model_has_version(cell, op->found.index);
    }
    if (op->outcome == HISTORY_MISMATCH) {
        return op->found.index == 0
                   ? model_is_missing(cell, op)
                   : model_is_present(cell, op) && op->found.index != op->expected.index &&
                         model_has_version(cell, op->found.index);
    }
    switch (op->kind) {
    case HISTORY_GET:
        return op->value == 0 ? model_is_missing(cell, op)
                              : model_is_present(cell, op) && cell->value == op->value &&
                                    model_has_version(cell, op->version.index);
    case HISTORY_PUT:
        return model_write(cell, op, op->value);
    case HISTORY_CAS:
        return model_is_present(cell, op) && model_has_version(cell, op->expected.index) &&
               model_write(cell, op, op->value);
    case HISTORY_CREATE:
        return model_is_missing(cell, op) && model_write(cell, op, op->value);
    case HISTORY_DELETE:
        if (op->outcome == HISTORY_OK &&
            (op->tombstoned ? !model_is_present(cell, op) : !model_is_missing(cell, op))) {
            return false;
        }
        return model_write(cell, op, 0);
    }
    return false;
}

/* Tries every order. The recursion is at most SMALL_OPS levels deep. */
static bool brute_force_check(const struct history_op *ops, size_t count, unsigned placed,
                              struct model_cell cell)
{
    bool all = true;
    uint64_t limit = UINT64_MAX;
    for (size_t i = 0; i < count; i++) {
        if ((placed >> i & 1) == 0 && ops[i].outcome != HISTORY_UNKNOWN) {
            all = false;
            limit = ops[i].returned < limit ? ops[i].returned : limit;
        }
    }
    for (size_t i = 0; i < count && !all; i++) {
        struct model_cell after = cell;
        if ((placed >> i & 1) == 0 && ops[i].invoked < limit && model_apply(&after, &ops[i]) &&
            brute_force_check(ops, count, placed | 1U << i, after)) {
            return true;
        }
    }
    return all;
}

/* Draws a response from a small domain, so that both valid and invalid histories are common. */
static void draw_response(struct nk_prng *prng, struct history_op *op, size_t i)
{
    op->kind = (enum history_kind)nk_prng_below(prng, 5);
    op->outcome = nk_prng_below(prng, 3) == 0 ? HISTORY_UNKNOWN : HISTORY_OK;
    uint64_t index = 1 + nk_prng_below(prng, SMALL_OPS);
    if (op->kind == HISTORY_GET) {
        op->outcome = HISTORY_OK;
        op->value = nk_prng_below(prng, SMALL_OPS);
        op->version.index = op->value == 0 ? 0 : index;
        return;
    }
    op->value = op->kind == HISTORY_DELETE ? 0 : i + 1;
    op->tombstoned = nk_prng_below(prng, 2) == 0;
    if (op->kind != HISTORY_DELETE && nk_prng_below(prng, 4) == 0) {
        op->earliest_expiry_ms = 1 + nk_prng_below(prng, 10);
        op->latest_expiry_ms = op->outcome == HISTORY_UNKNOWN
                                   ? UINT64_MAX
                                   : op->earliest_expiry_ms + nk_prng_below(prng, 3);
    }
    if (op->kind == HISTORY_CAS) {
        op->expected.index = 1 + nk_prng_below(prng, SMALL_OPS);
    }
    if (op->kind == HISTORY_CAS && nk_prng_below(prng, 3) == 0) {
        op->outcome = HISTORY_MISMATCH;
        op->found.index = nk_prng_below(prng, SMALL_OPS);
    }
    if (op->kind == HISTORY_CREATE && nk_prng_below(prng, 3) == 0) {
        op->outcome = HISTORY_EXISTS;
        op->found.index = index;
    }
    if (op->outcome == HISTORY_OK) {
        op->version.index = index;
    }
}

static size_t draw_history(struct nk_prng *prng, struct history_op *ops)
{
    size_t count = 2 + (size_t)nk_prng_below(prng, SMALL_OPS - 1);
    uint64_t overlap = 1 + nk_prng_below(prng, 12);
    memset(ops, 0, SMALL_OPS * sizeof *ops);
    for (size_t i = 0; i < count; i++) {
        draw_response(prng, &ops[i], i);
        ops[i].invoked = 10 * i + 1;
        ops[i].returned = ops[i].outcome == HISTORY_UNKNOWN
                              ? UINT64_MAX
                              : ops[i].invoked + 1 + 5 * nk_prng_below(prng, overlap);
        /* The time bounds must be consistent with the order of the operations. */
        ops[i].invoked_ms = nk_prng_below(prng, 2) * ops[i].invoked / 10;
        ops[i].returned_ms = ops[i].returned / 10;
    }
    return count;
}

Test(linearizable, agrees_with_brute_force_checker)
{
    struct nk_prng prng;
    nk_prng_init(&prng, 1);
    size_t valid = 0;
    for (size_t run = 0; run < 300000; run++) {
        struct history_op ops[SMALL_OPS];
        size_t count = draw_history(&prng, ops);
        struct model_cell nothing = {0};
        bool possible = brute_force_check(ops, count, 0, nothing);
        valid += possible;
        enum history_verdict verdict = history_check(ops, count, NULL);
        cr_assert_eq(verdict, possible ? HISTORY_LINEARIZABLE : HISTORY_VIOLATION,
                     "run %zu: %zu operations, possible %d", run, count, possible);
    }
    cr_expect_gt(valid, 20000, "%zu", valid);
}

/* ---- Valid histories and their mutations ---- */

enum { RUN_OPS = 160 };

struct run {
    struct history_op ops[RUN_OPS];
    size_t count;
    struct nk_prng prng;
    struct model_cell cell;
    uint64_t index;
};

static void execute_write(struct run *run, struct history_op *op)
{
    struct model_cell *cell = &run->cell;
    op->outcome = HISTORY_OK;
    bool present = model_is_present(cell, op) && !model_is_missing(cell, op);
    run->index += 1 + nk_prng_below(&run->prng, 3);
    op->version = (struct history_version){1, run->index};
    if (op->kind == HISTORY_CREATE && present) {
        op->outcome = HISTORY_EXISTS;
    } else if (op->kind == HISTORY_CAS && (!present || cell->index != op->expected.index)) {
        op->outcome = HISTORY_MISMATCH;
    } else {
        op->tombstoned = op->kind == HISTORY_DELETE && present;
        cr_assert(model_write(cell, op, op->value));
        return;
    }
    op->found = (struct history_version){present, present ? cell->index : 0};
    op->version = (struct history_version){0, 0};
}

static void execute_get(struct run *run, struct history_op *op)
{
    struct model_cell *cell = &run->cell;
    op->outcome = HISTORY_OK;
    op->value = model_is_missing(cell, op) ? 0 : cell->value;
    op->version = (struct history_version){op->value != 0, op->value != 0 ? cell->index : 0};
}

/* Executes operations sequentially, then widens their intervals so that they overlap and drops some
 * of the responses. */
static void make_run(struct run *run, uint64_t seed, bool all_completed)
{
    memset(run, 0, sizeof *run);
    nk_prng_init(&run->prng, seed);
    struct nk_prng *prng = &run->prng;
    uint64_t width = 1 + nk_prng_below(prng, 400);
    uint32_t lost = all_completed ? 0 : (uint32_t)nk_prng_below(prng, 400000);
    run->count = RUN_OPS;
    for (size_t i = 0; i < run->count; i++) {
        struct history_op *op = &run->ops[i];
        uint64_t at = 1000 + 100 * i;
        op->kind = (enum history_kind)nk_prng_below(prng, 5);
        op->invoked = at - nk_prng_below(prng, width);
        op->returned = at + 1 + nk_prng_below(prng, width);
        uint64_t wall = at / 100;
        op->invoked_ms = op->returned_ms = wall;
        op->value = op->kind == HISTORY_GET || op->kind == HISTORY_DELETE ? 0 : i + 1;
        if (op->kind == HISTORY_CAS) {
            uint64_t guess = nk_prng_below(prng, 2) == 0 ? run->index : run->cell.index;
            op->expected = (struct history_version){1, guess > 0 ? guess : 1};
        }
        if (op->value != 0 && nk_prng_below(prng, 5) == 0) {
            op->earliest_expiry_ms = op->latest_expiry_ms = wall + 1 + nk_prng_below(prng, 20);
        }
        if (op->kind == HISTORY_GET) {
            execute_get(run, op);
        } else {
            execute_write(run, op);
        }
        if (op->kind != HISTORY_GET && nk_prng_chance(prng, lost)) {
            op->outcome = HISTORY_UNKNOWN;
            op->returned = UINT64_MAX;
        }
        op->invoked_ms = op->invoked / 100;
        op->returned_ms = op->returned / 100;
    }

    /* Sort by invocation time. */
    for (size_t i = 1; i < run->count; i++) {
        struct history_op op = run->ops[i];
        size_t at = i;
        while (at > 0 && run->ops[at - 1].invoked > op.invoked) {
            run->ops[at] = run->ops[at - 1];
            at--;
        }
        run->ops[at] = op;
    }
}

Test(linearizable, accepts_valid_histories)
{
    for (uint64_t seed = 1; seed <= 3000; seed++) {
        struct run run;
        make_run(&run, seed, false);
        struct history_report report;
        cr_expect_eq(history_check(run.ops, run.count, &report), HISTORY_LINEARIZABLE,
                     "seed %llu, failed at operation %zu after %zu configurations",
                     (unsigned long long)seed, report.failed_op, report.configurations);
    }
}

enum mutation {
    /* A read returns a value that was never written. */
    MUTATION_VALUE,
    /* A read returns an older version directly after a write. */
    MUTATION_OLD_VALUE,
    /* A read finds no value directly after a write. */
    MUTATION_LOST,
    /* A write reuses the version of another write. */
    MUTATION_VERSION,
    /* A write gets a lower version than a write that preceded it. */
    MUTATION_VERSION_BACK,
    /* A delete finds no value directly after a write. */
    MUTATION_TOMBSTONED,
    /* A failed compare-and-set reports a version that was never written. */
    MUTATION_MISMATCH,
    MUTATION_COUNT,
};

/* Returns the first completed write at or after `from` that overlaps no other operation, or
 * RUN_OPS. */
static size_t find_isolated_write(const struct run *run, size_t from)
{
    uint64_t returned_max = 0;
    for (size_t i = 0; i < run->count; i++) {
        const struct history_op *op = &run->ops[i];
        bool alone = returned_max < op->invoked &&
                     (i + 1 == run->count || op->returned < run->ops[i + 1].invoked);
        returned_max = op->returned > returned_max ? op->returned : returned_max;
        if (i >= from && alone && op->outcome == HISTORY_OK && op->value != 0 &&
            op->kind != HISTORY_GET && op->earliest_expiry_ms == 0) {
            return i;
        }
    }
    return RUN_OPS;
}

/* Applies a mutation, or returns false if the history has no suitable operation. Some mutations
 * need a history without lost responses, because an indeterminate delete could explain a missing
 * value. */
static bool mutate(struct run *run, enum mutation mutation)
{
    size_t at = (size_t)nk_prng_below(&run->prng, run->count / 2);
    size_t write = find_isolated_write(run, at);
    for (; at < run->count; at++) {
        struct history_op *op = &run->ops[at];
        bool read = op->kind == HISTORY_GET && op->value != 0;
        bool after = write < RUN_OPS && at == write + 1;
        if (mutation == MUTATION_VALUE && read) {
            op->value += 1000;
            return true;
        }
        if (mutation == MUTATION_MISMATCH && op->outcome == HISTORY_MISMATCH) {
            op->found = (struct history_version){1, run->index + 5};

            /* The operation returns before any later write could create that version. */
            op->returned = op->invoked;
            op->invoked -= 1;
            return op->expected.index != run->index + 5 && at > 0 &&
                   run->ops[at - 1].invoked <= op->invoked && find_isolated_write(run, 0) < RUN_OPS;
        }
        if (!after) {
            continue;
        }

        /* The operation returns before any later operation could explain its result. */
        op->returned = op->invoked;
        switch (mutation) {
        case MUTATION_LOST:
            *op = get(op->invoked, op->returned, 0, 0);
            return true;
        case MUTATION_OLD_VALUE:
            if (write > 0) {
                *op = get(op->invoked, op->returned, run->ops[write].value + 500,
                          run->ops[write].version.index - 1);
                return true;
            }
            return false;
        case MUTATION_TOMBSTONED:
            *op = (struct history_op){.kind = HISTORY_DELETE,
                                      .outcome = HISTORY_OK,
                                      .invoked = op->invoked,
                                      .returned = op->returned,
                                      .version = {1, run->ops[write].version.index + 1},
                                      .returned_ms = op->returned_ms};
            return true;
        case MUTATION_VERSION:
        case MUTATION_VERSION_BACK:
            *op = put(op->invoked, op->returned, 5000,
                      run->ops[write].version.index - (mutation == MUTATION_VERSION_BACK));
            return true;
        case MUTATION_VALUE:
        case MUTATION_MISMATCH:
        case MUTATION_COUNT:
            return false;
        }
    }
    return false;
}

Test(linearizable, rejects_mutated_histories)
{
    size_t applied[MUTATION_COUNT] = {0};
    for (uint64_t seed = 1; seed <= 1000; seed++) {
        for (int mutation = 0; mutation < MUTATION_COUNT; mutation++) {
            struct run run;
            make_run(&run, seed, mutation == MUTATION_LOST || mutation == MUTATION_TOMBSTONED);
            if (!mutate(&run, (enum mutation)mutation)) {
                continue;
            }
            applied[mutation]++;
            cr_expect_eq(history_check(run.ops, run.count, NULL), HISTORY_VIOLATION,
                         "seed %llu, mutation %d", (unsigned long long)seed, mutation);
        }
    }
    for (int mutation = 0; mutation < MUTATION_COUNT; mutation++) {
        cr_expect_gt(applied[mutation], 20, "mutation %d was applied only %zu times", mutation,
                     applied[mutation]);
    }
}

/* Many indeterminate writes that are never read once caused the search to explode. */
Test(linearizable, handles_hundreds_of_indeterminate_writes)
{
    struct nk_prng prng;
    nk_prng_init(&prng, 7);
    struct history_op ops[600];
    size_t count = 0;
    uint64_t index = 0;
    for (size_t i = 0; i < NK_COUNT_OF(ops); i++) {
        uint64_t at = 10 * (i + 1);
        switch (nk_prng_below(&prng, 6)) {
        case 0:
            ops[count++] = put(at, at + 5, i + 1, index += 3);
            break;
        case 1:
            ops[count] = make_op(HISTORY_DELETE, at, UINT64_MAX);
            count++;
            break;
        case 2:
            ops[count] = unknown_put(at, i + 1);
            ops[count].kind = HISTORY_CREATE;
            count++;
            break;
        case 3:
            ops[count++] = get(at, at + 5, 0, 0);
            break;
        default:
            ops[count++] = unknown_put(at, i + 1);
            break;
        }
    }
    /* A get that finds no value needs a preceding delete, and this history has more than enough of
     * them. */
    struct history_report report;
    enum history_verdict verdict = history_check(ops, count, &report);
    cr_expect_neq(verdict, HISTORY_UNDECIDED);
    cr_expect_lt(report.configurations, 1000000, "%zu", report.configurations);
}
