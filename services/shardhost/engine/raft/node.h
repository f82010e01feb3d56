#pragma once

/* The private state of a replica, and the functions that the files of this library share.
 *
 *   node.c          construction, status and invariants
 *   step.c          event dispatch, message validation and the ready
 *   election.c      election timers, pre-votes and votes
 *   leader.c        proposals, commitment, membership changes and leadership transfer
 *   replication.c   the leader's side of log replication
 *   follower.c      the follower's side of log replication
 *   lease.c         leases and reads
 *
 * A step only updates the state and queues messages, and step.c then builds the raft_ready. The
 * protocol is specified in ../liveness/PROTOCOL.md. */

#include "common/base/prng.h"

#include "log.h"
#include "persists.h"
#include "progress.h"
#include "raft.h"

/* Messages with a term or index at or above this limit are dropped, which prevents arithmetic
 * overflow. */
#define RAFT_NUMBER_LIMIT ((uint64_t)1 << 62)

/* The address of a replica. An ID of 0 means no replica. */
struct raft_replica {
    raft_id id;
    uint64_t store;
};

/* A follower's state for its current leader. All fields are zero if there is no leader. */
struct raft_follower_state {
    struct raft_replica leader;

    /* The epoch of this store's support for the leader's store when the last append arrived. */
    uint64_t epoch;

    /* The local log is known to match the leader's log up to this index. */
    raft_index matched;

    /* The leader has reported that every replica has persisted the log up to this index. */
    raft_index replicated;

    /* The last commit index received from the leader, and the number of the stream in which it
     * arrived. Follower reads must not use the index after a new stream has begun, because a
     * message with a newer commit index may have been lost. */
    raft_index leader_commit;
    uint64_t stream;

    /* Set if entries were rejected because the memory budget was exhausted. */
    bool full;

    /* Set if the last reply has reported a backlog of unapplied entries. */
    bool reported_backlog;

    /* Set if the replica was reopened and must request an append in its next step. */
    bool must_request_append;

    /* `established` is set once the leader has sent a commit index that refers to an entry of its
     * own term. `established_heartbeat` is the latest acknowledged heartbeat at that time. Follower
     * reads may rely only on the replies to later heartbeats. */
    bool established;
    uint64_t established_heartbeat;
};

/* Bounds the staleness of a follower whose applied index constantly lags behind the commit index.
 * `index` is a sample of the leader's commit index, taken at `sample_ms`, or 0 if no sample is
 * pending. Once `index` has been applied, the state machine is known to be up to date as of
 * `sample_ms`, which is then copied to `reached_ms`. */
struct raft_freshness {
    raft_index index;
    uint64_t sample_ms;
    uint64_t reached_ms;
};

/* The state of a leader. All fields are zero in the other roles. */
struct raft_leader_state {
    /* The index of the first entry of this leader's term. */
    raft_index first;

    /* The time at which a new leader resigns, unless it has committed an entry of its term or is
     * supported by a quorum. */
    uint64_t establish_deadline_ms;

    /* The target of the leadership transfer in progress, or 0, and the time at which the transfer
     * is aborted. */
    raft_id successor;
    uint64_t transfer_deadline_ms;

    /* The applied index when the host started the snapshot that it is creating, or 0. */
    raft_index pending_snapshot_index;
    struct raft_progress *followers;

    /* The buffer for raft_ready.pending_appends, with one element per follower. */
    struct raft_pending_append *pending_appends;
    size_t count;
    size_t capacity;
};

struct raft_node {
    /* The options are constant, except for the limits that raft_set_budget changes. */
    struct raft_options options;
    struct nk_prng prng;
    uint64_t now_ms;

    raft_term term;
    raft_id voted_for;

    /* Set if `term` or `voted_for` changed during the current step. */
    bool hard_state_changed;

    /* The persist ID that covers the current `term` and `voted_for`. */
    uint64_t hard_state_id;
    struct raft_log log;

    /* The last entry when the replica was opened. */
    raft_index recovered;

    /* The term of the last entry when the replica was last elected. Unlike `leading`, it is not
     * reset when the leader resigns. */
    raft_term previous_term;

    /* Set if the state machine is corrupt. It must be replaced by a snapshot that ends at or
     * after `snapshot_min_index`. */
    bool corrupt;
    raft_index snapshot_min_index;

    enum raft_role role;
    struct raft_follower_state following;

    /* The term in which the leader paused replication to this replica, or 0 if replication is not
     * paused. The leader resumes when this replica requests an append. */
    raft_term paused_term;
    struct raft_leader_state leading;
    struct raft_freshness fresh;

    /* The snapshot that a leader offers or that a follower must fetch, or NULL. */
    struct raft_snapshot *snapshot;

    /* The time of the next campaign, or UINT64_MAX if the replica has a leader or is the leader. */
    uint64_t campaign_ms;

    /* Set if the replica has campaigned or voted since a leader last became established. */
    bool campaigned;

    /* The number of consecutive failed elections, which determines the backoff. */
    uint32_t failures;

    /* Set while the replica is collecting pre-votes. `pre_votes` and `votes` are bitmaps of the
     * other members that granted a vote, indexed by position in `configuration`. */
    bool collecting_pre_votes;
    uint32_t pre_votes;
    uint32_t votes;

    /* The candidate to respond to once the vote has been persisted. The ID is 0 if no response is
     * pending. */
    struct raft_replica candidate;

    /* The messages queued by the current step. Their entries are filled in at the end of the
     * step. */
    struct raft_message *messages;
    size_t message_count;
    size_t message_capacity;

    /* The large fields come last, because a typical step reads only their beginnings. */
    struct raft_persists persists;

    /* The configuration as of log.applied. */
    struct raft_configuration applied_configuration;

    /* The configuration in effect, which is the latest one in the log, and the index of its entry.
     * The index is 0 if the configuration predates the log. */
    struct raft_configuration configuration;
    raft_index configuration_index;
};

/* Returns whether the replica applies no entries until a snapshot has replaced its state
 * machine. */
static inline bool raft_awaits_repair(const struct raft_node *node)
{
    return node->corrupt && node->snapshot_min_index != RAFT_SNAPSHOT_POSTPONED;
}

/* Returns whether an intact state machine has entries that are ready to be applied. */
static inline bool raft_has_backlog(const struct raft_node *node)
{
    return !node->corrupt && node->log.applied < raft_log_appliable(&node->log);
}

/* ---- step.c ---- */

/* Queues a message from this replica in the current term. The caller fills in the type-specific
 * fields. */
struct raft_message *raft_send(struct raft_node *node, enum raft_message_type type,
                               struct raft_replica to);

/* Returns whether the current `term` and `voted_for` have been persisted. */
static inline bool raft_hard_state_durable(const struct raft_node *node)
{
    return !node->hard_state_changed && node->hard_state_id <= node->persists.done;
}

/* ---- election.c ---- */

/* Becomes a follower without a leader in `term`, which must not be less than the current term. A
 * leader resigns first. */
void raft_enter_term(struct raft_node *node, raft_term term);

/* Forgets the current leader, if any, and schedules a campaign. */
void raft_leader_lost(struct raft_node *node);

/* Resets the election backoff. Called when an entry of the current term is committed. */
void raft_campaign_succeeded(struct raft_node *node);

void raft_campaign(struct raft_node *node);
void raft_skip_terms(struct raft_node *node, raft_term term);
enum nk_err raft_force_sole_voter(struct raft_node *node, const struct raft_event *event);
void raft_election_persisted(struct raft_node *node);
void raft_election_stream_began(struct raft_node *node, uint64_t store);
void raft_receive_pre_vote(struct raft_node *node, const struct raft_message *message);
void raft_receive_pre_vote_reply(struct raft_node *node, const struct raft_message *message);
void raft_receive_vote(struct raft_node *node, const struct raft_message *message);
void raft_receive_vote_reply(struct raft_node *node, const struct raft_message *message);
void raft_receive_resign(struct raft_node *node, const struct raft_message *message);

/* ---- leader.c ---- */

/* Becomes the leader. The replica must have won the election and persisted its own vote. */
void raft_become_leader(struct raft_node *node);

/* Steps down and notifies all followers. `successor` is the target of a leadership transfer, or
 * 0. */
void raft_resign(struct raft_node *node, raft_id successor);

/* Returns whether this replica is a leader that has committed an entry of its term. */
bool raft_established(const struct raft_node *node);

/* Checks the leader's support, advances the commit index and continues a leadership transfer.
 * Called whenever a match index or the support of a store may have changed. */
void raft_leader_advance(struct raft_node *node);
void raft_leader_tick(struct raft_node *node);
uint64_t raft_leader_next_tick(const struct raft_node *node);
enum nk_err raft_propose(struct raft_node *node, const struct nk_bytes *payloads, size_t count,
                         raft_index *out_first);
enum nk_err raft_configure(struct raft_node *node, const struct raft_configuration *wanted);
enum nk_err raft_transfer_leadership(struct raft_node *node, raft_id successor);

/* ---- replication.c ---- */

/* Returns the progress of a follower, or NULL if the leader does not track it. */
struct raft_progress *raft_follower(const struct raft_node *node, raft_id id);

/* Returns the progress of a replica, and starts tracking it if necessary. The leader tracks the
 * members and any other replica that sends it a pre-vote. Returns NULL if the table is full. */
struct raft_progress *raft_follower_add(struct raft_node *node, struct raft_replica replica);

/* Starts tracking any members that were added to the configuration. */
void raft_followers_update(struct raft_node *node);
void raft_followers_clear(struct raft_node *node);

/* Releases applied entries that no follower needs or that exceed the retention limits. */
void raft_release_entries(struct raft_node *node);
void raft_leader_send(struct raft_node *node, uint64_t store, size_t bytes_max);
void raft_leader_stream_began(struct raft_node *node, uint64_t store);

/* Fills in leading.pending_appends and returns the number of elements. */
size_t raft_leader_collect_appends(const struct raft_node *node);
bool raft_leader_needs_catchup(const struct raft_node *node);
void raft_leader_send_catchup(struct raft_node *node, const struct raft_catchup *catchup);
bool raft_leader_needs_snapshot(const struct raft_node *node);
void raft_leader_set_snapshot(struct raft_node *node, const struct raft_snapshot *snapshot);
void raft_receive_append_reply(struct raft_node *node, const struct raft_message *message);

/* ---- follower.c ---- */

void raft_receive_append(struct raft_node *node, const struct raft_message *message);
void raft_follower_stream_began(struct raft_node *node, uint64_t store);

/* Reports the commit index to the leader and asks it to resume replication from there. */
void raft_request_append(struct raft_node *node);
void raft_follower_persisted(struct raft_node *node);
void raft_follower_applied(struct raft_node *node);
void raft_follower_tick(struct raft_node *node);
void raft_install_snapshot(struct raft_node *node, const struct raft_snapshot *snapshot);

/* ---- lease.c ---- */

/* Returns the epoch of this store's support for `store`, starting the support if necessary. */
uint64_t raft_give_support(const struct raft_node *node, uint64_t store);
uint64_t raft_stream(const struct raft_node *node, uint64_t store);

/* Returns the earliest time at which replicas may vote after a restart. They must wait because the
 * store does not know which leaders it supported before the restart. */
uint64_t raft_votes_from_ms(const struct raft_node *node);

/* Returns whether the follower's store currently supports this leader. */
bool raft_supported_by(const struct raft_node *node, raft_id id);

/* Returns whether a quorum of `configuration` supports this leader, with or without a lease. */
bool raft_has_support(const struct raft_node *node, const struct raft_configuration *configuration);

/* Returns the time until which no other leader can be elected. */
uint64_t raft_lease_until_ms(const struct raft_node *node);

/* Returns the extra time that is added to the group's timeouts to account for the network latency
 * to the most distant voter. */
uint64_t raft_allowance_ms(const struct raft_node *node);

/* The follower calls raft_freshness_sample before it processes an append, and
 * raft_freshness_appended afterward. */
void raft_freshness_sample(struct raft_node *node);
void raft_freshness_appended(struct raft_node *node);
void raft_freshness_applied(struct raft_node *node);

/* ---- node.c ---- */

/* Recomputes the configuration in effect after the entries at and after `first` have changed. */
void raft_configuration_update(struct raft_node *node, raft_index first);

/* Appends a configuration entry in the current term, which takes effect immediately. */
void raft_configuration_append(struct raft_node *node,
                               const struct raft_configuration *configuration);
void raft_set_snapshot(struct raft_node *node, const struct raft_snapshot *snapshot);
bool raft_node_check(const struct raft_node *node);
