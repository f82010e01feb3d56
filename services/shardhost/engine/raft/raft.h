#pragma once

/* The Raft consensus algorithm as a deterministic state machine.
 *
 * A raft_node is one replica of one group, and holds its term, vote, log and configuration. The
 * caller, referred to as the host, passes events to raft_step and performs the I/O that the
 * returned raft_ready describes. Heartbeats and leases are handled per pair of stores by the
 * liveness library, so an idle group sends no messages and has no timer.
 *
 * The library performs no I/O and uses no clocks, threads or global variables, so the same events
 * and seed always produce the same output. A node may be used by one thread at a time.
 *
 * "Dissertation" refers to Ongaro, "Consensus: Bridging Theory and Practice", 2014. The protocol is
 * specified in ../liveness/PROTOCOL.md. */

#include "common/base/buf.h"
#include "common/base/err.h"
#include "common/base/text.h"

#include "types.h"

struct liveness;

/* ---- Opening and closing ---- */

struct raft_options {
    raft_id id;
    uint64_t store;

    /* The liveness state of this store, which must outlive the node. It may be NULL if the store
     * has no peers. */
    struct liveness *liveness;

    /* The shard number determines the order in which the voters campaign. */
    uint32_t shard;

    /* The seed for the election jitter. */
    uint64_t seed;

    /* The timing settings, which must agree with those of `liveness`. */
    uint32_t heartbeat_ms;
    uint32_t election_timeout_min_ms;
    uint32_t election_timeout_max_ms;
    uint32_t entries_per_append_max;

    /* The initial memory budget. See raft_set_budget. */
    size_t unapplied_bytes_max;
    size_t retained_bytes_max;

    /* The maximum number of applied entries to retain for lagging followers, or 0 for no limit. */
    uint64_t retained_entries_max;

    /* Set if the host can read entries that are no longer in memory from its log on disk. */
    bool catchup_from_disk;
};

/* The state from which a replica is opened. */
struct raft_restore {
    raft_term term;
    raft_id voted_for;

    /* The index and term of the last entry that is durably applied to the state machine. */
    raft_index applied;
    raft_term applied_term;

    /* Set if the state machine is corrupt. `applied` is then the index that precedes the log. */
    bool corrupt;

    /* The configuration as of `applied`, or the initial configuration of a new group. If it is
     * empty, the replica learns the configuration from its leader. */
    struct raft_configuration configuration;

    /* The contiguous entries starting at applied + 1. */
    const struct raft_entry *entries;
    size_t entry_count;

    /* The last of those entries that is known to be committed, or 0. The entries up to it can be
     * applied without a leader. */
    raft_index commit;

    /* If this process has closed the replica earlier, these fields hold the values that
     * raft_get_status returned at that time. The reopened replica continues to follow the same
     * leader, provided that this store has supported the leader's store without interruption. */
    raft_id leader;
    uint64_t leader_store;
    uint64_t leader_epoch;
};

struct raft_node;

/* Opens a replica, copying `options` and `restore`. Asserts that the options are in range and the
 * entries are contiguous. The host must deliver a tick immediately afterward. Before it calls
 * raft_close on a leader, it must deliver RAFT_EVENT_RESIGN. */
void raft_open(const struct raft_options *options, const struct raft_restore *restore,
               uint64_t now_ms, struct raft_node **out_node);
void raft_close(struct raft_node **node);

/* Limits the memory used for entries, starting with the next step.
 *
 * When the unapplied entries exceed `unapplied_bytes`, a leader rejects proposals, and a follower
 * rejects entries as long as it has some to apply. If `unapplied_bytes` is 0, a follower rejects
 * all entries. `retained_bytes` limits the applied entries that are kept for lagging followers. A
 * group with a single member retains no entries. */
void raft_set_budget(struct raft_node *node, size_t unapplied_bytes, size_t retained_bytes);

/* ---- Steps ---- */

enum raft_event_type {
    /* Time has passed. */
    RAFT_EVENT_TICK,
    /* A message arrived from another replica. The message is treated as untrusted. */
    RAFT_EVENT_MESSAGE,
    /* Proposes client commands. Only a leader accepts them. */
    RAFT_EVENT_PROPOSE,
    /* All writes up to u.persist_id are durable. */
    RAFT_EVENT_PERSISTED,
    /* The state machine has applied the entries up to u.applied. */
    RAFT_EVENT_APPLIED,
    /* Produces the pending append for the replica on u.send.store. See raft_pending_append. */
    RAFT_EVENT_SEND,
    /* Supplies entries that the host has read from disk for a lagging follower. */
    RAFT_EVENT_CATCHUP,

    /* A new stream to u.store has begun, so earlier messages may have been lost. */
    RAFT_EVENT_STREAM_BEGAN,
    /* This store no longer supports u.store. */
    RAFT_EVENT_SUPPORT_GIVEN_ENDED,
    /* The store u.store has replied to a heartbeat or has stopped supporting this store. An
     * established leader needs this event only in the second case. */
    RAFT_EVENT_SUPPORT_RECEIVED,

    /* Starts an election now, if the protocol allows it. */
    RAFT_EVENT_CAMPAIGN,
    /* Starts a membership change. Only a leader accepts it. */
    RAFT_EVENT_CONFIGURE,
    /* Transfers leadership to u.successor once it has the whole log. */
    RAFT_EVENT_TRANSFER_LEADERSHIP,
    /* Makes a leader step down immediately. */
    RAFT_EVENT_RESIGN,
    /* Makes a leader whose term is below u.term resign and campaign in that term. */
    RAFT_EVENT_SKIP_TERMS,
    /* Makes this replica the only voter of its group, and campaigns in u.force.term. Its whole log
     * is then committed. This gives up Raft's guarantees, because entries that only other replicas
     * had are lost. The host must ensure that the old group can never elect a leader again. */
    RAFT_EVENT_FORCE_SOLE_VOTER,

    /* The leader's host has started a snapshot in response to ready.snapshot_wanted. The snapshot
     * will contain all entries applied so far. */
    RAFT_EVENT_SNAPSHOT_STARTED,
    /* The leader's snapshot is ready. If u.snapshot is NULL, the previous snapshot is no longer
     * available. */
    RAFT_EVENT_SNAPSHOT_CREATED,
    /* The follower's host has replaced the state machine with u.snapshot. */
    RAFT_EVENT_SNAPSHOT_INSTALLED,
    /* The state machine is corrupt and must be replaced by a snapshot. The host repeats the event
     * if u.snapshot_min_index changes. While it is RAFT_SNAPSHOT_POSTPONED, the replica continues
     * to apply entries, so that the host can truncate the log. */
    RAFT_EVENT_CORRUPTED,
};

/* Entries that the host has read from disk for a lagging follower, starting at the `next` index
 * that raft_next_lagging_follower returned. They must remain valid until the next step. */
struct raft_catchup {
    uint64_t store;

    /* The term of the entry that precedes `entries`. */
    raft_term previous_term;
    const struct raft_entry *entries;

    /* A count of 0 means that the entries are no longer available, so the follower needs a
     * snapshot. */
    size_t count;
};

struct raft_event {
    enum raft_event_type type;
    union {
        const struct raft_message *message;
        struct {
            /* The payloads are copied. */
            const struct nk_bytes *payloads;
            size_t count;
        } propose;
        uint64_t persist_id;
        raft_index applied;

        /* The lowest index at which the replacement snapshot may end, or 0 for any index. */
        raft_index snapshot_min_index;
        struct {
            uint64_t store;

            /* The size limit for the entries, which a single entry may exceed. If it is 0, no
             * entries are sent. */
            size_t bytes_max;
        } send;
        struct raft_catchup catchup;
        uint64_t store;

        /* The desired membership, given by the `after` field of each member. */
        const struct raft_configuration *configuration;
        raft_term term;
        struct {
            raft_term term;

            /* If not empty, a command that is appended before the new configuration, so that the
             * new group cannot exist without it. */
            struct nk_bytes command;

            /* The members that remain as learners. Their logs must be prefixes of the local log. */
            const raft_id *learners;
            size_t learner_count;
        } force;

        /* The target of the leadership transfer, or 0 to let the leader choose the most up-to-date
         * voter. */
        raft_id successor;
        const struct raft_snapshot *snapshot;
    } u;
};

/* Indicates that an append is pending for the replica on `store`. The host produces it with
 * RAFT_EVENT_SEND. This lets the host batch the proposals of one event loop iteration into a single
 * append and limit the bytes in flight to each store. */
struct raft_pending_append {
    uint64_t store;

    /* If set, the append must be sent in the current event loop iteration. Otherwise, it must be
     * sent before the next heartbeat reply to the store, or the next heartbeat with
     * `receives_from_peer` set. */
    bool now;
};

/* The output of a step. The host must do the following:
 *
 *   1. Send the messages, preserving their order for each store. It need not wait for the disk,
 *      because votes and acknowledgments are produced only after the corresponding write has been
 *      reported as durable.
 *   2. If persist_id is nonzero, persist `term` and `voted_for`, and then the entries. The entries
 *      replace any entries on disk at or after their first index.
 *   3. Deliver RAFT_EVENT_PERSISTED once the write is durable. Persist IDs increase, and reporting
 *      an ID also completes all smaller IDs.
 *
 * All pointers are valid until the next call to raft_step. */
struct raft_ready {
    const struct raft_message *messages;
    size_t message_count;

    uint64_t persist_id;
    raft_term term;
    raft_id voted_for;
    const struct raft_entry *entries;
    size_t entry_count;

    /* All pending appends, including those from earlier steps. */
    const struct raft_pending_append *pending_appends;
    size_t pending_append_count;

    /* Set if a follower needs entries from the log on disk. See raft_next_lagging_follower. */
    bool catchup_needed;

    /* Set if a follower needs a new snapshot. The host responds with
     * RAFT_EVENT_SNAPSHOT_CREATED. */
    bool snapshot_wanted;

    /* On a leader, the snapshot that the host must keep available for followers. On a follower, the
     * snapshot that the host must fetch from the leader's store and report with
     * RAFT_EVENT_SNAPSHOT_INSTALLED. Otherwise NULL. */
    const struct raft_snapshot *snapshot;

    /* After a proposal, the index of its first entry. All of its entries have the term `term`. */
    raft_index proposed_first;

    /* The time at which the next tick is due, or UINT64_MAX if no tick is needed. */
    uint64_t next_tick_ms;
};

/* Processes one event and writes *out_ready, even on failure. `now_ms` must not decrease between
 * calls, and must come from the clock that the liveness library uses. No message from the network
 * can trigger an assertion.
 *
 * Returns NK_OK or one of the following errors, in which case the event had no effect:
 *
 *   - NK_NOT_LEADER if a proposal, membership change or transfer is submitted to a replica that is
 *     not the leader.
 *   - NK_BUSY if a transfer is in progress, a proposal exceeds the memory budget, the previous
 *     membership change is not committed, or the new voters do not support the leader yet.
 *   - NK_INVALID if a configuration has no voters or too many, the successor is not a voter, or
 *     a forced term does not exceed the current term by at least two.
 *
 * While an fsync of its log has been pending for more than one second, the host must not deliver
 * ticks to followers, so that they do not campaign. */
enum nk_err raft_step(struct raft_node *node, const struct raft_event *event, uint64_t now_ms,
                      struct raft_ready *out_ready);

/* Warms the memory that a typical step uses (common/base/warm.h). */
void raft_warm(const struct raft_node *node, unsigned depth);

/* Warms only the memory that raft_get_status uses. */
void raft_warm_status(const struct raft_node *node, unsigned depth);

/* ---- Apply ---- */

/* Returns the number of entries that are ready to be applied, at most `count_max`, and points
 * *out_entries to them. These entries are committed and locally persisted. The host applies a
 * prefix of them, skipping entries other than RAFT_ENTRY_COMMAND, and then delivers
 * RAFT_EVENT_APPLIED. The array is valid until the next step, and each payload is valid until its
 * entry is reported as applied. A host that postpones all of the entries must deliver a tick, so
 * that the leader learns of the backlog. */
size_t raft_committed_entries(const struct raft_node *node, size_t count_max,
                              const struct raft_entry **out_entries);

/* Works like raft_committed_entries, but returns all entries that have not been applied, including
 * uncommitted entries. The array and the payloads are valid until the next step. */
size_t raft_unapplied_entries(const struct raft_node *node, const struct raft_entry **out_entries);

/* Returns whether an entry that the replica had when it was opened is ready to be applied. The
 * state machine may then be older than it was before the restart. */
bool raft_is_replaying(const struct raft_node *node);

/* Returns whether a fetched snapshot that ends at `index` may be installed. A delayed snapshot must
 * not roll back applied entries. */
bool raft_may_install(const struct raft_node *node, raft_index index);

/* Returns the configuration as of the applied index, for use in snapshots and raft_restore. */
const struct raft_configuration *raft_applied_configuration(const struct raft_node *node);

/* ---- Reads ---- */

/* A linearizable read (ReadIndex, dissertation section 6.4). It may be served once the replica has
 * confirmed that it was still the leader after the read arrived. */
struct raft_read {
    raft_term term;

    /* The number of the latest heartbeat when the read arrived. The read is confirmed once a quorum
     * has replied to a later heartbeat. */
    uint64_t heartbeat;

    /* The read must wait until this index is applied. */
    raft_index index;
};

/* Starts a linearizable read. The host must then call liveness_request_heartbeat for each store
 * that raft_read_quorum selects. Returns NK_NOT_LEADER if this replica is not the leader. */
enum nk_err raft_read_begin(const struct raft_node *node, struct raft_read *out_read);

/* Selects the followers that form a quorum with this leader and are expected to reply first. Writes
 * their stores to `out_stores`, and returns their number. If one of them fails to reply, the
 * periodic heartbeats to the other stores confirm the read. */
size_t raft_read_quorum(const struct raft_node *node, uint64_t now_ms,
                        uint64_t out_stores[RAFT_MEMBERS_MAX]);

/* Returns NK_OK if the read is confirmed, NK_WOULD_BLOCK if the host should check again after the
 * next heartbeat reply, or NK_NOT_LEADER if leadership was lost. Reads are confirmed in the order
 * in which they started. */
enum nk_err raft_read_check(const struct raft_node *node, const struct raft_read *read);

/* Returns whether the member `id` counts toward the confirmation of the read. */
bool raft_read_is_acknowledged(const struct raft_node *node, const struct raft_read *read,
                               raft_id id);

/* Returns the time as of which this follower is known to be up to date, meaning that it has applied
 * all entries that were committed before that time. Returns 0 if no such time is known. */
uint64_t raft_fresh_ms(const struct raft_node *node);

/* ---- Inspection ---- */

enum raft_role {
    RAFT_ROLE_FOLLOWER,
    RAFT_ROLE_PRE_CANDIDATE,
    RAFT_ROLE_CANDIDATE,
    RAFT_ROLE_LEADER,
};

struct raft_status {
    enum raft_role role;
    raft_term term;

    /* The current leader, or 0 if it is unknown. */
    raft_id leader;
    uint64_t leader_store;

    /* On a follower, the epoch of this store's support for the leader's store. */
    uint64_t leader_epoch;

    /* The index and term of the last entry. */
    raft_index last;
    raft_term last_term;

    /* The last locally persisted entry. It may be lower than `commit`. */
    raft_index persisted;
    raft_index commit;
    raft_index applied;

    /* The last entry when the replica was opened. A leader may have replaced it since. */
    raft_index recovered;

    /* The term of the last entry when this replica was last elected. No entry was committed in any
     * term between `previous_term` and the term of the election (Leader Completeness, dissertation
     * section 3.6). */
    raft_term previous_term;

    /* Set on a leader that has committed an entry of its term. */
    bool established;

    /* Set on an established leader that holds a lease. It may serve reads locally once `commit` is
     * applied. */
    bool lease_valid;

    /* Set if the lease depends on no clock, because the leader is the only voter. */
    bool lease_is_permanent;

    /* Set if the leader holds a lease, or held one within the last two round-trip times. On a slow
     * network, this is the best indication of leadership that is available without waiting for a
     * heartbeat. It is not sufficient for serving reads, or for irreversible decisions. */
    bool confirmed;

    /* If `confirmed` is set, the time since the lease expired, or 0 if the lease is valid. */
    uint64_t lease_age_ms;

    /* Set on a leader that rejects proposals because it is transferring leadership. */
    bool transferring;

    /* The memory used by the entries after `applied` and up to `applied`, respectively, including
     * RAFT_ENTRY_BYTES per entry. */
    size_t unapplied_bytes;
    size_t retained_bytes;
};

void raft_get_status(const struct raft_node *node, uint64_t now_ms, struct raft_status *out_status);

/* Works like raft_get_status, but leaves the fields from `lease_valid` to `lease_age_ms` at zero,
 * because evaluating the lease is the expensive part. */
void raft_get_status_without_lease(const struct raft_node *node, struct raft_status *out_status);

/* Returns whether this replica may become a candidate. A replica that is not a voter may do so only
 * while its latest configuration is uncommitted (dissertation section 4.2.2). */
bool raft_may_campaign(const struct raft_node *node);

/* Returns whether a follower on a live store is missing entries that this leader has applied. */
bool raft_has_lagging_follower(const struct raft_node *node);

/* Returns whether a follower on a live store needs a snapshot. The host does not create snapshots
 * for offline followers. */
bool raft_has_snapshot_waiter(const struct raft_node *node);

/* A follower that needs entries that are no longer in memory. */
struct raft_lagging_follower {
    uint64_t store;

    /* The next entry to send. */
    raft_index next;

    /* The last entry that the follower has persisted. */
    raft_index match;

    /* Set if the follower can accept entries now. */
    bool open;
};

/* Iterates over the leader's lagging followers. *position must initially be 0. Returns false at the
 * end. The host supplies the missing entries with RAFT_EVENT_CATCHUP. */
bool raft_next_lagging_follower(const struct raft_node *node, size_t *position,
                                struct raft_lagging_follower *out_lagging);

/* Returns the last entry that the given replica, which may be the leader itself, is known to have
 * persisted. Returns 0 if it is unknown or this replica is not the leader. */
raft_index raft_match(const struct raft_node *node, raft_id id);

/* Works like raft_match, but excludes the entries that the replica has reported as committed and
 * not yet applied. A small entry can cause much work, so this is the measure of how soon a replica
 * could serve as the leader. */
raft_index raft_applied(const struct raft_node *node, raft_id id);

/* Gets an upper bound on the age of the entry after raft_applied, or 0 if there is no such entry or
 * the member is the leader. Returns false if the lag is unknown, because this replica is not the
 * leader, or the member is replaying its log or has not yet reached the entries that existed when
 * the leader began to replicate to it. `now_ms` must not precede the time of the last step. */
bool raft_lag(const struct raft_node *node, raft_id id, uint64_t now_ms, uint64_t *out_lag_ms);

/* Returns whether this leader can send the given replica its entries from memory. A follower that
 * needs entries from disk or a snapshot may take minutes to acknowledge a new entry. Returns true
 * for the leader itself. */
bool raft_replicates_from_memory(const struct raft_node *node, raft_id id);

/* Returns whether this leader is replicating to the given member normally: the member has responded
 * on the current connection, receives its entries from memory, needs no snapshot and is not
 * replaying its log. Only the last condition applies to the leader itself. */
bool raft_is_replicating(const struct raft_node *node, raft_id id);

/* Returns whether the given follower needs a snapshot, because it is too far behind or corrupt. */
bool raft_needs_snapshot(const struct raft_node *node, raft_id id);

/* Returns whether the follower's store has reported to this leader that the replica does not
 * exist. */
bool raft_is_replica_missing(const struct raft_node *node, raft_id id);

/* Returns the configuration in effect, which is the latest one in the log. */
const struct raft_configuration *raft_current_configuration(const struct raft_node *node);

/* ---- Message routing ---- */

/* Builds the reply to a message for a replica that is not open on this store. `exists` is true if
 * the replica will be opened later. Returns false if no reply should be sent. */
bool raft_reply_for_absent_replica(const struct raft_message *message, bool exists,
                                   struct raft_message *out_reply);

/* Returns whether the message proves that replica `id`, whose current term is `term`, has been
 * removed from the group. The host then destroys the replica, which can never rejoin because
 * replica IDs are not reused. The message may be addressed to a newer replica on the same store,
 * which cannot be created until the old replica has been destroyed. Returns false if `id` is 0. */
bool raft_message_removes_replica(const struct raft_message *message, raft_id id, raft_term term);

/* Append a one-line description for traces, script tests and diagnostics. */
void raft_describe(const struct raft_node *node, struct nk_text *out);
void raft_describe_message(const struct raft_message *message, struct nk_text *out);
