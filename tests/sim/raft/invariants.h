#pragma once

/* What must hold in one group, whatever happens (thesis, figure 3.2):
 *   election safety         a term has one leader
 *   log matching            an entry (index, term) has one content and one predecessor
 *   leader completeness     a new leader has all that was committed
 *   state machine safety    all apply the same entry at an index, and have the same state then
 * and beyond the thesis:
 *   leases and reads        who answers a read knows of all that was committed before it (R1, R2)
 *   freshness               a follower's state is not older than it says (R3)
 *   durability              a commit is on the disks of a quorum
 *   economy                 an entry is sent again only after a loss
 *
 * Entries are kept here, once; disks and logs of replicas are lists of terms. */

#include "common/base/text.h"
#include "services/shardhost/raft/raft.h"

struct truth;

struct truth *truth_open(void);
void truth_close(struct truth **truth);

/* The first violation counts. */
void truth_violate(struct truth *truth, uint64_t now_ms, raft_id id, const char *what,
                   uint64_t number);
const char *truth_violation(const struct truth *truth); /* NULL: none */

/* A replica takes an entry into its log, behind one of `previous_term`. */
void truth_append(struct truth *truth, uint64_t now_ms, raft_id id, const struct raft_entry *entry,
                  raft_term previous_term);

/* The leader of `term` sends entries to a follower.  It sends one again only if `stream` is a new
 * one, the follower has asked for it (L5), or it had lost its leader in between: then its reply
 * carries another epoch. */
void truth_send(struct truth *truth, uint64_t now_ms, raft_id to, raft_term term, uint64_t stream,
                const struct raft_entry *entries, size_t count);
void truth_reply(struct truth *truth, raft_id from, uint64_t epoch, bool asks);

/* An entry that was appended once; its payload is borrowed until the end. */
struct raft_entry truth_entry(const struct truth *truth, raft_index index, raft_term term);

/* A replica that is in term `known_in` knows that the entry is committed.  The first one to know
 * goes on from truth_commit_max without a gap. */
void truth_commit(struct truth *truth, uint64_t now_ms, raft_id id, raft_index index,
                  raft_term term, raft_term known_in);
raft_index truth_commit_max(const struct truth *truth);

/* The term of the committed entry, if a leader of a term before `limit` committed it; else 0.  A
 * later leader must have it. */
raft_term truth_committed_before(const struct truth *truth, raft_index index, raft_term limit);

/* What was committed at that time. */
raft_index truth_commit_at(const struct truth *truth, uint64_t time_ms);

/* A replica has applied the entry, and has the state `hash` now. */
void truth_apply(struct truth *truth, uint64_t now_ms, raft_id id, raft_index index, raft_term term,
                 uint64_t hash);

/* `process` tells incarnations of the replica apart: a leader that restarts leads no more. */
void truth_lead(struct truth *truth, uint64_t now_ms, raft_id id, uint64_t process, raft_term term);
