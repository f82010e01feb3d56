#pragma once

/* Decides when the replicas of a shard are compared (comparison.h), and which replicas must be
 * rebuilt if they differ.
 *
 * The digests of a shard with new entries are compared once per raft.verify_interval_ms. The stored
 * data is compared periodically, after a copy, before a removal and on an operator's request. The
 * leader records a mismatch of either kind in the log, and then compares the data. It resolves the
 * divergence with another entry when a majority of independent voters agree, or when an operator
 * chooses a replica. The replicas that this entry lists are rebuilt (rebuild.h).
 *
 * All functions must be called on the event loop thread. */

#include "common/base/text.h"
#include "proto/norikv/internal/v1/peer.pb-c.h"
#include "services/shardhost/engine/raft/raft.h"

struct host;
struct replica;

void verification_open(struct host *host);
void verification_close(struct host *host);

/* Visits the replicas that are due. Returns UINT64_MAX, because a host with peers wakes up
 * regularly to send heartbeats and therefore needs no timer. */
uint64_t verification_tick(struct host *host);

/* Handles a request or a digest from `store`. Messages from non-members are ignored. */
void verification_receive(struct host *host, uint64_t store,
                          const Norikv__Internal__V1__PeerDigest *message);

/* Acts on the divergence that the state machine has recorded, which may quarantine the replica,
 * and on new samples. Call it after opening a running replica, and after reporting applied entries
 * to Raft. */
void verification_review(struct replica *replica);

/* Discards the results of all comparisons. Call it when a snapshot has replaced the replica's
 * tables, and before the replica is freed. */
void verification_forget(struct replica *replica);

/* ---- Requests to the leader ---- */

/* Starts an urgent data round in place of the current one. No periodic round replaces its result
 * during the next few seconds. */
void verification_start_comparison(struct replica *replica);

/* Returns true if the member's data has been compared since a removal was first requested, or if
 * the member cannot respond. Otherwise, starts a round, and the caller must retry. The shard must
 * not have diverged. */
bool verification_compare_member(struct replica *replica, const struct raft_member *member);

/* Returns whether the member has taken part in a requested round whose result is still valid. */
bool verification_has_recent_sample(const struct replica *replica, raft_id id);

/* Returns whether several consecutive rounds have timed out, because a member did not respond. */
bool verification_has_timed_out(const struct replica *replica);

/* Requires a new comparison for the next removal. Call it when the configuration changes. */
void verification_expire_comparison(struct replica *replica);

/* Records that an operator has chosen the leader's own replica, or has decided to replace the
 * contents of all replicas. The leader may then be copied before the decision is committed, because
 * the quorum may depend on a follower that needs a snapshot. The choice expires with the term, and
 * does not apply to a later divergence. */
void verification_choose_leader(struct replica *replica);

/* Reverts verification_choose_leader. */
void verification_withdraw_choice(struct replica *replica);

/* Returns whether the leader may send snapshots. While a divergence is unresolved, a snapshot could
 * overwrite the only correct replica. */
bool verification_permits_copy(const struct replica *replica);

/* Proposes to resolve a divergence by keeping the contents of `member`, and of the members that
 * have the same data. Returns NK_OK or NK_BUSY, after which the caller must retry until the shard
 * is no longer diverged. Returns NK_CONFLICT, and sets *out_message, if the member cannot be the
 * source of a rebuild. */
enum nk_err verification_keep_member(struct replica *replica, const struct raft_member *member,
                                     const char **out_message);

/* Checks that the last resolution has kept `member`, in a shard that is no longer diverged. Returns
 * NK_OK if it has, and NK_BUSY until the member has sent a digest or requested a snapshot. Returns
 * NK_CONFLICT, and sets *out_message, if the member is unreachable. */
enum nk_err verification_check_kept(struct replica *replica, const struct raft_member *member,
                                    const char **out_message);

/* ---- Reports ---- */

/* Returns the number of local replicas that are known to be affected by a divergence. */
size_t verification_diverged_count(const struct host *host);

/* Returns whether a diverged replica is in the data round that decides whether a majority
 * exists. */
bool verification_seeks_majority(const struct replica *replica);

/* Writes the IDs of the nodes whose replicas differ from this replica to the empty text `out`. */
void verification_list_differing_nodes(const struct replica *replica, struct nk_text *out);
