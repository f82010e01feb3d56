#pragma once

/* Finds the state that the keys of a range had at an earlier position, the *target*.
 *
 * Each event points to the previous event of its key, so a key is rewound by following this chain
 * from its head. The chain of a key that is written often is long, but the events of such a key are
 * also easy to find in the history. A rewind therefore *probes* the history, which means that it
 * reads some consecutive events. The earliest event of a key that any probe has passed is the key's
 * *shortcut*, at which the rewind enters the chain. Two kinds of probes alternate:
 *
 *   - The *sweep* reads the history from the target on. It finds the first later event of a key,
 *     which points directly to the state at the target.
 *   - A *sample* bisects the revisions between the target and the current event. Samples find the
 *     start of a burst of writes that began long after the target.
 *
 * Probes do only as much work as the chains have taken, so a rewind that finds no shortcut reads at
 * most about twice as many records as the chains have. Probes never affect the result. */

#include "common/base/map.h"

#include "view.h"

/* The fields are private. A rewind refers to no snapshot, so it can continue in a later one. */
struct keyspace_rewind {
    struct keyspace_position target;

    /* The end of the range as in a RangeRequest. */
    struct nk_bytes range_end;

    /* Maps keys to allocated positions. `shortcut_bytes` estimates the memory of both. */
    struct nk_map shortcuts;
    size_t shortcut_bytes;

    /* The work that probes may do. A probe starts if the credit is positive. */
    int64_t credit;

    /* The next events of both kinds of probes. */
    struct keyspace_position sweep;
    struct keyspace_position sample;

    /* The kind of the current or last probe, the work that it has left, and whether it has found an
     * earlier event of the current key. */
    bool is_sweeping;
    size_t probe_work;
    bool has_found_key;

    /* The remaining fields describe the current key. `next` is the next event to visit, and
     * `visited_count` is the number of events visited so far. */
    struct keyspace_position next;
    size_t visited_count;

    /* The work of each probe, and the revision after which the bisection continues. */
    size_t window;
    int64_t low_revision;
};

/* Prepares to rewind the keys of a range. `range_end` must outlive the rewind. */
void keyspace_rewind_init(struct keyspace_rewind *rewind, struct keyspace_position target,
                          struct nk_bytes range_end);

/* A zeroed or deinitialized rewind is also accepted. */
void keyspace_rewind_deinit(struct keyspace_rewind *rewind);

/* Starts on a key whose newest event, which must not be before the target, is at `newest`. */
void keyspace_rewind_start(struct keyspace_rewind *rewind, struct nk_bytes key,
                           struct keyspace_position newest);

/* Visits one event of the current key, or probes at most until the end of the view's slice. Once
 * the key's state at the target is known, stores it in *out_head and sets *out_is_done. */
enum nk_err keyspace_rewind_step(struct keyspace_rewind *rewind, struct keyspace_view *view,
                                 struct nk_bytes key, struct keyspace_head *out_head,
                                 bool *out_is_done);
