#pragma once

/* The sequential specification of a key, which is a versioned register with expiration. */

#include "tests/sim/check/linearizable.h"

struct history_cell {
    /* 0 if the key is missing. */
    uint64_t value;

    /* {0, 0} while the version is unknown. */
    struct history_version version;

    /* The highest version index so far, including those of deletes. */
    uint64_t index_last;

    /* 0 if the value never expires. */
    uint64_t expires_first;
    uint64_t expires_last;

    /* Set once an operation has observed that the value expired. */
    bool expired;
};

/* Returns whether `op` is legal in state `cell`, and stores the next state in *out_after. After a
 * write with an unknown version, the first operation that observes the version determines it. */
bool history_fits(const struct history_cell *cell, const struct history_op *op,
                  struct history_cell *out_after);

bool history_cells_equal(const struct history_cell *a, const struct history_cell *b);
uint64_t history_cell_hash(const struct history_cell *cell, uint64_t seed);

static inline bool history_same_version(struct history_version a, struct history_version b)
{
    return a.term == b.term && a.index == b.index;
}

static inline bool history_no_version(struct history_version version)
{
    return version.index == 0;
}
