#pragma once

/* Divides the HTTP thread among the tenants by measured time.
 *
 * Parsing a request, encoding a response and producing a chunk of a stream are *turns*. A turn runs
 * at once unless the iteration has used up its slice, or its tenant is busy. It then waits in its
 * tenant's queue, while its connection is suspended. Each iteration runs one slice of waiting
 * turns, so the thread keeps serving its sockets and the health probes, which need no turn.
 *
 * All functions must be called on the HTTP thread. */

#include "common/accounts/accounts.h"
#include "common/base/fair_queue.h"
#include "common/env/clock.h"

/* A turn is never interrupted, so a slice ends with the first turn that exceeds this time. */
#define TURNS_SLICE_US (2 * NK_US_PER_MS)

/* `link` must be initialized, and is linked while the turn waits. */
struct turn {
    struct nk_list link;
    nk_user_id tenant;
    void (*run)(struct turn *turn);
};

/* The fields are private. */
struct turns {
    struct nk_clock clock;
    struct fair_queue waiting;

    /* The time of the turns that have run at once in this iteration. */
    uint64_t used_us;

    /* The monotonic time until which the sockets may keep the thread from the next slice. */
    uint64_t yields_until_us;
};

void turns_init(struct turns *turns, struct nk_clock clock);

/* No turn may be waiting. */
void turns_deinit(struct turns *turns);

/* Calls `run` and returns true, or queues the turn and returns false. In that case, the caller must
 * suspend the connection, and `run` is called later, while the turn is still linked. */
bool turns_take(struct turns *turns, struct turn *turn, void (*run)(struct turn *turn));

/* Runs a turn at once if it is waiting. */
void turns_expedite(struct turns *turns, struct turn *turn);

/* Ends an iteration with a slice of waiting turns. Returns whether more turns are waiting.
 *
 * A request needs several iterations. If `has_transferred` is set, because this one has moved data,
 * the slice is therefore omitted for as long as the previous one has exceeded its time. */
bool turns_run_slice(struct turns *turns, bool has_transferred);
