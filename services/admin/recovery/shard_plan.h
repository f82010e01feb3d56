#pragma once

/* Decides how one shard is recovered from its surviving replicas. README.md explains the rules. The
 * functions are pure, and may be called on any thread. */

#include "proto/norikv/internal/v1/recovery.pb-c.h"
#include "services/shardhost/engine/raft/configuration/configuration.h"

/* The state of one shard on one surviving store. */
struct shard_survivor {
    uint64_t store;

    /* The highest replica ID that the shard has ever had on the store, or 0. */
    raft_id highest_id;

    /* The store's replica, which is borrowed, or NULL if it has none. */
    const Norikv__Internal__V1__RecoveryReplica *replica;

    /* Set if another replica with the same last entry is preferred. */
    bool is_last_resort;
};

enum shard_verdict {
    /* The shard has a leader. */
    SHARD_AVAILABLE,

    /* The survivors can elect a leader by the rules of Raft. */
    SHARD_ELECTABLE,

    /* The quorum is lost, but an intact replica has survived. */
    SHARD_QUORUM_LOST,

    /* No survivor has any log entry. */
    SHARD_DATA_LOST,

    /* Only corrupt replicas may have log entries, or no intact replica can replace a corrupt
     * leader. */
    SHARD_CORRUPT,
};

struct shard_plan {
    enum shard_verdict verdict;

    /* The intact replica with the most up-to-date log. `best.replica` is NULL if there is none. */
    struct shard_survivor best;

    /* Whether that replica has log entries, and whether it is a voter in its own configuration. */
    bool has_data;
    bool best_is_voter;

    /* Whether another survivor, which cannot restart the shard, has or may have had a newer log. */
    bool best_is_behind;

    /* If that replica has an unresolved divergence, the IDs of the other survivors that remain in
     * the group, so that an operator can choose one of them. */
    raft_id learners[RAFT_MEMBERS_MAX];
    size_t learner_count;

    /* For SHARD_AVAILABLE, the leader, which is borrowed. */
    const Norikv__Internal__V1__RecoveryReplica *leader;

    /* The highest term that any survivor has reached. */
    uint64_t highest_term;

    /* A hash of the survivors' replica IDs and logs. */
    uint64_t fingerprint;
};

/* `survivors` must have an element for every surviving store. The result does not depend on their
 * order. */
struct shard_plan shard_plan_make(const struct shard_survivor *survivors, size_t count);

/* Returns the replica's latest configuration, which has no members if it is missing or
 * malformed. */
struct raft_configuration
shard_plan_configuration(const Norikv__Internal__V1__RecoveryReplica *replica);
