#pragma once

/* Records the history of one Raft group and checks it against the safety properties in Figure 3.2
 * of Ongaro's dissertation:
 *
 *   - Election safety: each term has at most one leader.
 *   - Log matching: an index and a term identify one entry and its predecessor.
 *   - Leader completeness: a new leader has every committed entry.
 *   - State machine safety: all replicas apply the same entry at an index and reach the same state.
 *
 * Together with cluster.c, it also checks these properties:
 *
 *   - A lease read or a confirmed read reflects every earlier commit.
 *   - A follower's state is at least as recent as it reports.
 *   - A committed entry has been synced by a quorum.
 *   - An entry is retransmitted only after a loss.
 *
 * This module stores the only copy of each entry. The simulated logs store only terms. */

#include "common/base/text.h"
#include "services/shardhost/engine/raft/raft.h"

struct invariants;

struct invariants *invariants_open(void);
void invariants_close(struct invariants **invariants);

/* Records a violation. Only the first one is retained. */
void invariants_record_violation(struct invariants *invariants, uint64_t now_ms, raft_id id,
                                 const char *description, uint64_t number);

/* Returns the first violation, or NULL. */
const char *invariants_violation(const struct invariants *invariants);

/* Records that a replica has appended an entry after an entry of `previous_term`. */
void invariants_record_append(struct invariants *invariants, uint64_t now_ms, raft_id id,
                              const struct raft_entry *entry, raft_term previous_term);

/* Records that the leader of `term` has sent entries to a follower. A retransmission is allowed
 * only if `stream` is new, if the follower has requested the retransmission, or if the follower has
 * been leaderless in the meantime. In the last case, the follower's reply carries a new epoch. */
void invariants_record_send(struct invariants *invariants, uint64_t now_ms, raft_id to,
                            raft_term term, uint64_t stream, const struct raft_entry *entries,
                            size_t count);
void invariants_record_reply(struct invariants *invariants, raft_id from, uint64_t epoch,
                             bool requests_append);

/* Returns an entry that has been appended. Its payload is valid until the checker is closed. */
struct raft_entry invariants_entry(const struct invariants *invariants, raft_index index,
                                   raft_term term);

/* Records that a replica in term `commit_term` has learned that an entry is committed. A newly
 * committed entry must directly follow the highest committed entry recorded so far. */
void invariants_record_commit(struct invariants *invariants, uint64_t now_ms, raft_id id,
                              raft_index index, raft_term term, raft_term commit_term);
raft_index invariants_commit_max(const struct invariants *invariants);

/* Returns the term of the entry if it was committed in a term before `limit`, and 0 otherwise. */
raft_term invariants_committed_before(const struct invariants *invariants, raft_index index,
                                      raft_term limit);

/* Returns the commit index at the given time. */
raft_index invariants_commit_at(const struct invariants *invariants, uint64_t time_ms);

/* Records that a replica has applied an entry and reached the state `hash`. */
void invariants_record_apply(struct invariants *invariants, uint64_t now_ms, raft_id id,
                             raft_index index, raft_term term, uint64_t hash);

/* Records the leader of a term. `process` distinguishes incarnations of a replica, because a leader
 * that restarts must not resume its term. */
void invariants_record_leader(struct invariants *invariants, uint64_t now_ms, raft_id id,
                              uint64_t process, raft_term term);
