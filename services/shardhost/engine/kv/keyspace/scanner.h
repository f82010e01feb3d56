#pragma once

/* Finds the live keys in the ranges that a transaction compares or deletes. It visits each head and
 * each tombstone at most once, no matter how these ranges overlap.
 *
 * The bounds of all ranges divide the keys into *spans*, so every range is a sequence of whole
 * spans. A span is read when a range first needs it. It retains its live keys, which the limits of
 * a transaction bound, and the numbers of deleted keys between them. */

#include "plan.h"

struct keyspace_span;
struct keyspace_live_key;

struct keyspace_scanner {
    struct keyspace_plan *plan;
    const txn_message *txn;

    /* The spans in ascending order, or NULL before the first range. The last span has no upper
     * bound. */
    struct keyspace_span *spans;
    size_t span_count;
    struct nk_arena arena;

    /* The current range consists of the spans from `at` to just before `end`. `returned` is the
     * last key that has been returned from span `at`, or NULL. */
    size_t at;
    size_t end;
    const struct keyspace_live_key *returned;

    /* The cursor reads the spans from `cursor_at` to just before `cursor_end`, and is closed if
     * there are none. */
    struct keyspace_cursor cursor;
    size_t cursor_at;
    size_t cursor_end;

    /* Set if the current range is a single key, which the cursor looks up without any span. */
    bool is_single_key;
};

void keyspace_scanner_init(struct keyspace_scanner *scanner, struct keyspace_plan *plan,
                           const txn_message *txn);
void keyspace_scanner_deinit(struct keyspace_scanner *scanner);

/* Starts the range of one of the transaction's comparisons or deletions. */
void keyspace_scanner_start(struct keyspace_scanner *scanner, struct nk_bytes key,
                            struct nk_bytes range_end);

/* Returns the next live key of the range, or NK_NOT_FOUND at its end. The key is valid until the
 * next call. Rejects the request if its ranges contain too many deleted keys. A deleted key counts
 * for every range that passes it, although it is visited only once. After any other error, the
 * scanner must not be used again. */
enum nk_err keyspace_scanner_next(struct keyspace_scanner *scanner, struct nk_bytes *out_key,
                                  struct keyspace_head *out_head);
