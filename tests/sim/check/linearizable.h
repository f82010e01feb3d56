#pragma once

/* Checks whether the operations on one key are linearizable with respect to a versioned register.
 *
 * Keys are checked separately, because linearizability is a local property (Herlihy and Wing,
 * 1990). The search is that of Wing and Gong (1993) with Lowe's memoization of visited
 * configurations (2017). linearizable.c describes six additional pruning rules and explains why
 * each is safe. */

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

enum history_kind {
    HISTORY_GET,
    HISTORY_PUT,
    /* A put with if_match. */
    HISTORY_CAS,
    /* A put with if_match set to {0, 0}. */
    HISTORY_CREATE,
    HISTORY_DELETE,
};

enum history_outcome {
    /* The operation may have taken effect at any time after its invocation, or never. */
    HISTORY_UNKNOWN,
    /* The operation succeeded. */
    HISTORY_DONE,
    /* A conditional write failed, because `found` differs from `expected`. */
    HISTORY_MISMATCH,
    /* A create failed, because the key existed with version `found`. */
    HISTORY_EXISTS,
};

struct history_version {
    uint64_t term;
    uint64_t index;
};

struct history_op {
    enum history_kind kind;
    enum history_outcome outcome;

    /* Logical timestamps. Operation a precedes operation b if a.returned < b.invoked. */
    uint64_t invoked;

    /* UINT64_MAX if the outcome is unknown. */
    uint64_t returned;

    /* For a write, a unique positive number. For a get, the value read, or 0 if the key was
     * missing. */
    uint64_t value;

    /* The version that a successful write created or a get returned. */
    struct history_version version;

    /* The precondition of a conditional put or delete, and {0, 0} otherwise. */
    struct history_version expected;

    /* The version that a failed condition found, or {0, 0} if the key was missing. */
    struct history_version found;

    /* Whether a delete found an existing key. */
    bool tombstoned;

    /* The remaining fields are in milliseconds. A value may have expired for an operation with
     * time_max >= expires_first, and must have expired for an operation with time_min >=
     * expires_last. The two comparisons may use different clocks.
     *
     * expires_first is 0 if the write has no TTL, and expires_last is UINT64_MAX if it is
     * unknown. */
    uint64_t expires_first;
    uint64_t expires_last;

    /* When the operation returned. */
    uint64_t time_max;

    /* When the operation was invoked, or 0 if that is unknown. */
    uint64_t time_min;
};

enum history_verdict {
    HISTORY_LINEARIZABLE,
    HISTORY_VIOLATION,
    /* The search exceeded its limit on configurations. Callers treat this as a failure. */
    HISTORY_UNDECIDED,
};

struct history_report {
    /* After a violation, the first operation that could not be linearized. */
    size_t stuck;

    /* The number of configurations visited. */
    size_t configurations;
};

/* Sorts the operations by `invoked`. `ops` must not be NULL. */
void history_sort(struct history_op *ops, size_t count);

/* Checks a history, which must be sorted by `invoked`. Equal timestamps are allowed. `out_report`
 * may be NULL. */
enum history_verdict history_check(const struct history_op *ops, size_t count,
                                   struct history_report *out_report);

/* Prints the operations around `stuck` to standard output. */
void history_print(const struct history_op *ops, size_t count, size_t stuck);
