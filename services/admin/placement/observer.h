#pragma once

/* Collects the shardhosts' reports and converts them into the planner's input.
 *
 * A node is down if gossip considers it failed, if a request for its report has timed out, or if it
 * reports that it cannot replicate. The observer saves and restores the
 * downtime of each node (downtime.h).
 *
 * All functions must be called on the event loop thread. */

#include "common/registry/cluster_registry.h"
#include "services/admin/state/context.h"

/* The state of the cluster at one time. The positions of the nodes in `cluster` are the positions
 * of the stores in `registry`. */
struct observation {
    struct nk_cluster_registry registry;
    struct planner_cluster cluster;

    /* Set if any host postpones moves because of a recent ok-to-stop request. */
    bool postponed;
};

/* The admin process must know the cluster's identity. observer_free cancels pending requests. */
struct observer *observer_new(struct admin *admin);
void observer_free(struct observer **observer);

/* Reads or writes the saved downtime if necessary. Returns the monotonic time in microseconds of
 * the next call. */
uint64_t observer_tick(struct observer *observer);

/* Requests a report from every shardhost that has no request pending. */
void observer_poll(struct observer *observer);

/* Returns the monotonic time in microseconds until which the caller should wait for the reports.
 * The time is 0 if no report is outstanding, except from nodes that are already known to be
 * down. The first round also waits briefly for the saved downtime. */
uint64_t observer_wait_until_us(const struct observer *observer);

/* Describes the cluster, leaving the planner's settings at zero. Returns false if no registry has
 * been reported. Otherwise, the caller must release the result with observation_deinit. */
bool observer_capture(struct observer *observer, struct observation *out_observation);

/* Releases an observation. A zeroed struct is also accepted. */
void observation_deinit(struct observation *observation);
