#pragma once

/* Keeps the result of ok-to-stop valid while replicas move.
 *
 * Suppose that nodes A and B share no shard, so that ok-to-stop allows both to stop. A move that
 * starts afterward could give them two of a shard's three voters. The gateway therefore names the
 * nodes in its report requests, and leaders postpone such a change. The 16 most recent sets of
 * nodes are protected, each for placement.stop_guard_ms. The protection does not survive a
 * restart of this host.
 *
 * All functions must be called on the event loop thread. */

#include "common/placement/placement.h"

struct host;

void planned_stops_open(struct host *host);
void planned_stops_close(struct host *host);

/* Records that an operator is about to stop the nodes. The IDs are copied. */
void planned_stops_announce(struct host *host, char *const *node_ids, size_t count);

/* Returns false if `current` has a quorum without an announced set of nodes and `next` might not.
 * The check is made both for the links that currently work and for a network without failures. */
bool planned_stops_allow(const struct host *host, const struct placement_plan *current,
                         const struct placement_plan *next);

/* Returns whether an optional change must wait, because a voter of `next` is on an announced node.
 * The quorum of such a group would depend on links between followers, which the leader cannot
 * observe. A set of nodes is ignored if `current` makes its check fail, because there is then no
 * result to protect, and the check may be waiting for this very change. */
bool planned_stops_postpone(const struct host *host, const struct placement_plan *current,
                            const struct placement_plan *next);

/* Returns whether any set of nodes is currently protected. */
bool planned_stops_exist(const struct host *host);
