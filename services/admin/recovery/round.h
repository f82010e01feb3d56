#pragma once

/* Serves one Admin.Recover call. A round reads the newest backups, collects two reports from every
 * running shardhost, makes a plan and, if the request is confirmed, sends the plan's steps. No
 * state is kept between rounds. Functions must be called on the event loop thread unless stated
 * otherwise. */

#include "proto/norikv/v1/admin.pb-c.h"
#include "services/admin/state/context.h"

struct recovery_round;

/* Creates a round, which borrows `admin` and `request`, and reads the backups from `target`. The
 * cluster's identity must be known. May block, so it must be called on a worker thread. */
struct recovery_round *recovery_round_new(struct admin *admin,
                                          const Norikv__V1__RecoverRequest *request,
                                          const struct nk_target *target);

/* Cancels the round's calls and frees it. Does nothing if *round is NULL. */
void recovery_round_free(struct recovery_round **round);

/* Advances the round. Returns NK_WOULD_BLOCK if it must be called again in the next tick. On
 * success, appends a RecoverResponse to `response`. Returns NK_INVALID or NK_CONFLICT and fills in
 * `reason` if the request is malformed or the recovery is not allowed. */
enum nk_err recovery_round_advance(struct recovery_round *round, struct nk_buf *response,
                                   struct nk_text *reason);
