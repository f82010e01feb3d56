#pragma once

/* The sequential specification of a key, which is a versioned register with expiration. */

#include "tests/sim/check/linearizable.h"

struct history_register {
    /* The current value, or 0 if the key is missing. */
    uint64_t value;

    /* The version of the value, or {0, 0} while the version is unknown. */
    struct history_version version;

    /* The highest version index so far, including those of deletes. */
    uint64_t max_index;

    /* The bounds on the expiration time, as in struct history_op. Both are 0 if the value never
     * expires. */
    uint64_t earliest_expiry_ms;
    uint64_t latest_expiry_ms;

    /* Set once an operation has observed that the value expired. */
    bool expired;
};

/* Returns whether `op` is legal in state `state`, and stores the next state in *out_after. After a
 * write with an unknown version, the first operation that observes the version determines it. */
bool history_apply(const struct history_register *state, const struct history_op *op,
                   struct history_register *out_after);

bool history_registers_equal(const struct history_register *a, const struct history_register *b);
uint64_t history_register_hash(const struct history_register *state, uint64_t seed);

static inline bool history_same_version(struct history_version a, struct history_version b)
{
    return a.term == b.term && a.index == b.index;
}

static inline bool history_version_is_zero(struct history_version version)
{
    return version.index == 0;
}
