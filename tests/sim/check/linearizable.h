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
    /* The operation is a put with if_match. */
    HISTORY_CAS,
    /* The operation is a put with if_match set to {0, 0}. */
    HISTORY_CREATE,
    HISTORY_DELETE,
};

enum history_outcome {
    /* The operation may have taken effect at any time after its invocation, or never. */
    HISTORY_UNKNOWN,
    /* The operation succeeded. */
    HISTORY_OK,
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

    /* The logical timestamp of the invocation. Operation a precedes operation b if a.returned <
     * b.invoked. */
    uint64_t invoked;

    /* The logical timestamp of the response, or UINT64_MAX if the outcome is unknown. */
    uint64_t returned;

    /* The value that was written or read. Each write has a unique positive value, and a get of a
     * missing key reads 0. */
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
     * returned_ms >= earliest_expiry_ms, and must have expired for an operation with invoked_ms >=
     * latest_expiry_ms. The two comparisons may use different clocks.
     *
     * earliest_expiry_ms is 0 if the write has no TTL, and latest_expiry_ms is UINT64_MAX if it is
     * unknown. */
    uint64_t earliest_expiry_ms;
    uint64_t latest_expiry_ms;

    /* The time at which the operation returned. */
    uint64_t returned_ms;

    /* The time at which the operation was invoked, or 0 if the time is unknown. */
    uint64_t invoked_ms;
};

enum history_verdict {
    HISTORY_LINEARIZABLE,
    HISTORY_VIOLATION,
    /* The search exceeded its limit on configurations. Callers treat this as a failure. */
    HISTORY_UNDECIDED,
};

struct history_report {
    /* The index of the first operation that could not be linearized. It is valid only after a
     * violation. */
    size_t failed_op;

    /* The number of configurations visited. */
    size_t configurations;
};

/* Sorts the operations by `invoked`. `ops` must not be NULL. */
void history_sort(struct history_op *ops, size_t count);

/* Checks a history, which must be sorted by `invoked`. Equal timestamps are allowed. `out_report`
 * may be NULL. */
enum history_verdict history_check(const struct history_op *ops, size_t count,
                                   struct history_report *out_report);

/* Prints the operations around the index `failed_op` to standard output. */
void history_print(const struct history_op *ops, size_t count, size_t failed_op);
