#pragma once

/* Replaces the lost replicas of the groups that this host leads, adds replicas up to the
 * replication factor, and removes surplus or stalled learners. The periodic review (group_review.h)
 * calls these functions on the event loop thread. */

#include "services/shardhost/catchup/copy_budget.h"
#include "services/shardhost/control/store_list.h"

struct replica;

/* The state of the repairs during one review. */
struct replica_repair_pass {
    struct store_list *stores;

    /* The copies in progress, including the copies that this review has started. */
    struct copy_budget copies;

    /* Set if no replica may be placed, because a new store is not reachable yet. */
    bool awaits_store;

    /* Set if a configuration change is in progress or has yet to be proposed. */
    bool changing;

    /* The size of the largest reviewed shard that has too few members, or 0. */
    uint64_t missing_bytes;

    /* The total size of the reviewed shards for which copy_space_lacks_member is true. */
    uint64_t unplaced_bytes;
};

void replica_repair_open(struct host *host);
void replica_repair_close(struct host *host);

/* Starts a review. */
struct replica_repair_pass replica_repair_begin(const struct host *host, struct store_list *stores);

/* Proposes the next configuration change of the replica's group, if it needs one. Returns true if
 * this host leads the group and may transfer its leadership without disturbing a repair.
 * `out_current` then describes the group. */
bool replica_repair_review(struct replica_repair_pass *pass, struct replica *replica,
                           struct placement_plan *out_current);

/* Returns whether the next step of a repair is likely to become possible at any moment, because a
 * change was proposed recently or a new store is about to connect. */
bool replica_repair_expects_progress(const struct host *host);

/* Reports that the registry has a new active store. Replica placement is paused until this host has
 * a link to the store or three seconds have passed, so that the new store receives its
 * share of the replicas. */
void replica_repair_await_store(struct host *host);

/* Brings a leader's report of its lost and copying members up to date, which otherwise happens only
 * in a review. Returns the results of group_plan_current. */
bool replica_repair_report(struct replica *replica, struct placement_plan *out_current);
