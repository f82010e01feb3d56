#pragma once

/* Shared code for the commands that show the placement of replicas or wait for it to change. */

#include "services/ctl/admin_call.h"

#define CTL_POSTPONED_TEXT                                                                         \
    "moves are postponed after a recent ok-to-stop check (see placement.stop_guard_ms)"

/* Calls Admin.GetPlacement, and invalidates the command's earlier responses. On failure, prints the
 * error and returns NULL. */
const Norikv__V1__Placement *ctl_placement_fetch(struct ctl_admin *command, uint32_t limit);

/* Returns a shard's ID as text, which is "system" or stored in `cell`. */
const char *ctl_placement_shard(const Norikv__V1__Placement *placement, uint32_t shard,
                                char cell[CTL_CELL_SIZE]);

/* Returns an explanation of BlockedShard.reason, or the code itself if it is unknown. */
const char *ctl_placement_explain(const char *reason);

/* The work that a command is waiting for. */
struct ctl_placement_work {
    bool finished;

    /* The number of replicas that remain to be added, moved or removed. */
    uint64_t remaining;
    uint32_t blocked_count;

    /* NULL if no shard is blocked. */
    const Norikv__V1__BlockedShard *first_blocked;
};

typedef struct ctl_placement_work ctl_placement_measure(const Norikv__V1__Placement *placement,
                                                        const void *ctx);

/* Polls until `measure` reports that the work is finished, and returns the last response. Shows the
 * progress on a terminal, and explains a stall on standard error. On failure, prints the error and
 * returns NULL. */
const Norikv__V1__Placement *ctl_placement_wait(struct ctl_admin *command,
                                                ctl_placement_measure *measure, const void *ctx);
