#pragma once

/* Exchanges and compares the hashes of a group's replicas. verification.h acts on the results.
 *
 * In a *round*, one member requests a log index, and every member sends a *sample* of its state at
 * that index to all other members. A digest round samples the running digest (kv.h), which is free
 * but reveals only differences that have changed the result of a command. A data round also samples
 * the data hash (data_hash.h), which requires every member to read the whole shard. Only a leader
 * starts data rounds. The two kinds of rounds are independent of each other.
 *
 * All functions must be called on the event loop thread. */

#include "proto/norikv/internal/v1/peer.pb-c.h"
#include "services/shardhost/replica/replica.h"

struct sample {
    /* The last entry that the sample covers. The index is 0 if there is no sample. */
    struct lsm_sequence last;
    struct kv_digest digest;

    /* The ID of the data round and the data hash. Both are 0 in a digest round. */
    uint64_t round_id;
    uint64_t data_hash;

    /* The member's result of kv_is_independent. */
    bool independent;

    /* The result of the last comparison with the local replica, which may precede this sample. */
    bool differs;
};

/* The last samples that a member has published. The local replica also has an entry. */
struct member_samples {
    raft_id replica_id;
    uint64_t store;
    struct sample of[COMPARISON_KIND_COUNT];

    /* Set if the member has asked the leader for a data round. */
    bool wants_data_round;
};

/* Returns whether the replica can take part in a round. `replica` may be NULL. */
bool comparison_is_possible(const struct replica *replica);

/* Returns whether a divergence was resolved against this replica. If a recovery has made it the
 * only member, there is no source for a rebuild, and the divergence counts as unresolved again. */
bool comparison_requires_rebuild(const struct replica *replica);

/* ---- Samples ---- */

/* Returns the member's last sample of a kind, or NULL. */
const struct sample *comparison_last_sample(const struct replica *replica,
                                            enum comparison_kind kind, raft_id id);

/* Returns the member's sample of the current data round, or NULL. */
const struct sample *comparison_data_sample(const struct replica *replica, raft_id id);

/* Returns whether two samples of a data round prove that their replicas are equal. A sample matches
 * itself, and NULL matches nothing. */
bool comparison_samples_match(const struct sample *a, const struct sample *b);

/* Works like comparison_samples_match, but also requires that the digests cover the same entries.
 * Unlike a match, agreement is transitive, so it divides the members into groups. */
bool comparison_samples_agree(const struct sample *a, const struct sample *b);

/* Returns whether the local replica is known to differ from the member. */
bool comparison_member_differs(const struct member_samples *member);

/* Returns whether any two members are known to differ. */
bool comparison_has_mismatch(const struct replica *replica);

void comparison_drop_former_members(struct replica *replica);

/* Discards all samples, and abandons the rounds whose index is below `kept_index`. */
void comparison_reset(struct replica *replica, raft_index kept_index);

/* ---- Rounds ---- */

/* Returns the replica's commit index, at which a new round would take its samples. */
raft_index comparison_commit_index(const struct replica *replica);

/* Returns whether a leader can expect a sample from the member. */
bool comparison_is_responsive(const struct replica *replica, const struct raft_member *member);

/* Returns whether all responsive members have sent their samples of the current round. */
bool comparison_is_complete(const struct replica *replica, enum comparison_kind kind);

/* Returns whether the current round is complete or has timed out. */
bool comparison_has_ended(const struct replica *replica, enum comparison_kind kind);

void comparison_start_digest_round(struct replica *replica);

/* Starts a data round in place of the current one. See data_hash.h for `urgent`. */
void comparison_start_data_round(struct replica *replica, bool urgent);

/* Takes the samples that were requested at `index`. Call it immediately after applying that entry.
 * It does not step Raft. */
void comparison_sample_applied(struct replica *replica, raft_index index);

/* Handles a request or a sample from `store`. Ignores messages from non-members. */
void comparison_receive(struct replica *replica, uint64_t store,
                        const Norikv__Internal__V1__PeerDigest *message);
