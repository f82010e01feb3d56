#pragma once

/* This host's replica of one shard, which consists of a Raft node and the key-value state machine
 * to which its entries are applied. Each module keeps its per-replica state in a struct that other
 * modules may read but not write. The remaining fields are written only by the files that implement
 * this header, which are listed in the section titles below. All functions must be called on the
 * event loop thread. */

#include "common/base/send_window.h"
#include "services/shardhost/host/host.h"
#include "services/shardhost/engine/kv/kv.h"
#include "services/shardhost/replica/log_clock.h"
#include "services/shardhost/membership/peer_addresses.h"
#include "services/shardhost/replica/work_queues.h"

enum replica_state {
    REPLICA_RUNNING,

    /* The tables or the log are corrupt, and the replica does not participate in its Raft group. */
    REPLICA_QUARANTINED,

    /* The tables are corrupt or have diverged, but the group has other replicas. The replica votes
     * and accepts entries while it waits for a snapshot. */
    REPLICA_REPAIRING,

    /* The replica has been removed from its group and is being deleted. */
    REPLICA_REMOVED,
};

/* The wait lists of the pending requests. Only the functions in this header add requests. A request
 * is removed from its list when it is resumed or freed (pending.h). */
struct replica_requests {
    /* Native writes that have not been proposed yet. scheduler.c adds them. */
    struct pending_lane native_writes;

    /* Writes that store values and wait for disk space. Deletes and renewals do not queue behind
     * them. */
    struct nk_list awaiting_space;

    /* Requests of any type that are waiting for an election, and reads that are waiting for the end
     * of a leader transfer or for the table of leases, in order of arrival. */
    struct nk_list awaiting_leader;

    /* Writes and reads, ordered by log index. */
    struct nk_list awaiting_apply;

    /* Reads whose read index is not confirmed yet. raft.max_pending_read_index limits the
     * number of client reads. */
    struct pending_queue awaiting_read_index;

    /* Requests for which a worker is reading tables. */
    struct nk_list awaiting_tables;

    /* The time since which imports of a key range or a keyspace have lacked disk space, or 0. */
    uint64_t import_lacks_space_us;

    /* The polls that a leader holds until a keyspace changes. */
    struct nk_list awaiting_events;

    /* The writes that have started a deletion. They remain when leadership is lost, because every
     * replica learns the outcome. The list also has the renewals that depend on a deletion, which
     * are redirected instead. */
    struct nk_list awaiting_deletion;
};

/* The follow-up work that the last Raft step requested. The pointers belong to Raft and are valid
 * until the next step. */
struct replica_last_step {
    /* The appends that have to be sent. */
    const struct raft_pending_append *pending_appends;
    size_t pending_append_count;

    /* Whether a follower needs a new snapshot, and the snapshot that the leader is currently
     * offering, or NULL. */
    bool snapshot_wanted;
    const struct raft_snapshot *offered_snapshot;
};

/* The progress of the log. */
struct replica_log {
    /* The term, vote and commit index that were last staged for the disk. */
    raft_term term_staged;
    raft_id vote_staged;
    raft_index commit_staged;

    /* This replica's share of host->totals. */
    size_t entry_bytes;
    size_t retained_bytes;

    /* The part of `entry_bytes` that stands for the values that this leader's unapplied touches
     * will rewrite, and the index of the last such touch. */
    size_t rewrite_bytes;
    raft_index rewrite_index;

    /* The index of the CLOCK command in progress, or 0. */
    raft_index clock_index;

    /* The time of the oldest uncommitted proposal, or 0. */
    uint64_t proposed_at_us;

    /* Limits `entry_bytes` on a leader to the entries that the shard commits and applies within
     * about NK_SEND_WINDOW_DELAY_US, because a later entry must wait for all of them. */
    struct nk_send_window window;

    /* The entry whose latency is being measured for the window, or 0, and the time and the value of
     * `entry_bytes` when it was proposed. */
    raft_index timed_index;
    uint64_t timed_since_us;
    size_t timed_bytes;
};

/* The values that were last reported to gossip and in the metrics. */
struct replica_reported {
    /* The number of members, and how many of them had a known node ID. */
    size_t member_count;
    size_t named_member_count;

    /* Bit i of `lost` is set if member i had lost its data. Bit i of `copying` is set if member i
     * was receiving a copy of the data. */
    uint32_t lost;
    uint32_t copying;

    /* A learner that has caught up with this leader, or 0. See replica_report_repair. */
    raft_id caught_up_learner;

    /* The result of replica_is_written. */
    bool written;

    /* The last write that replica_report_missed_write has reported, the index of the one that it
     * reported before that in the same term, and the index of the last write at its previous
     * call. */
    struct lsm_sequence write;
    raft_index previous_write_index;
    raft_index reviewed_write_index;

    /* The last term with a known leader. */
    raft_term leader_term;
};

/* The state of apply.c. */
struct replica_apply {
    /* Whether the next entry has to wait, and whether a worker is reading blocks for it. */
    bool paused;
    bool fetching;

    /* The time that has been spent on the next entry so far, also by a worker. */
    uint64_t entry_us;

    /* Whether the touches of the last batch have rewritten much data. */
    bool rewrote_values;

    /* The last entry that has changed a user key, or zeros. Until the first such change after the
     * tables were opened, it is their last entry of any kind. */
    struct lsm_sequence last_write;
};

/* The workers that are reading the tables (replica_pin_tables). */
struct replica_readers {
    size_t count;
};

/* The state of scan_snapshots.c. */
struct replica_scan_snapshots {
    struct nk_list list;
    struct nk_list unmeasured_link;
};

/* The state of keyspace_review.c, which is valid while the replica leads in `term`. */
struct replica_keyspaces {
    raft_term term;

    /* A lower bound on the log time at which the history needs a command. */
    uint64_t history_due_ms;

    /* The earliest monotonic time of the next review. */
    uint64_t retry_us;

    /* The last commands that a review and api/inline_values.c have proposed. */
    raft_index proposed_index;
    raft_index inlining_index;

    /* The number and the total size of the keyspaces at the last review. */
    uint64_t count;
    uint64_t bytes;

    /* The number of keys at the last review, minus kv_added_keyspace_key_count at that time. */
    int64_t base_key_count;
};

/* The state of lease_table.h. */
struct replica_leases {
    /* The table of a leader whose shard has keyspaces, or NULL. */
    struct lease_table *table;

    /* The last term in which this replica has discarded a table. */
    raft_term discarded_term;

    /* The times that the previous leader has handed over and that the table lacks, or NULL. */
    struct lease_handover *handover;
};

/* The state of peer_messages.c. */
struct replica_retention {
    /* Whether a follower is waiting for the entries that are retained in memory. */
    bool entries_awaited;
};

/* The state of backup_ops.c. */
struct replica_backup {

    /* The last admin operation that requested a compaction. */
    uint64_t compacted_for;
};

/* The state of replica_move.c. Times are on the monotonic clock. */
struct replica_move_state {
    /* Until this time, the leader keeps a surplus learner, because a move may need the learner. */
    uint64_t learner_until_us;

    /* Until this time, the group is reserved for an operator's move. */
    uint64_t manual_until_us;

    /* The stores of the move that was last requested, or 0. */
    uint64_t requested_from;
    uint64_t requested_to;
};

/* The state of stalled_copies.c. All fields are 0 unless a learner is catching up. */
struct replica_copy_progress {
    raft_id learner;
    uint64_t store;

    /* The learner's match index and applied index at the last review, and the first index that it
     * lacked when it first needed a snapshot, or 0. */
    raft_index match;
    raft_index applied;
    raft_index first_missing_index;

    /* The smallest number of entries that the learner has had left to apply. */
    uint64_t backlog;

    /* The monotonic times of the first and the last review, of the last activity, and of the last
     * decrease of `backlog`. */
    uint64_t started_us;
    uint64_t reviewed_us;
    uint64_t active_us;
    uint64_t backlog_reduced_us;
};

/* The state of group_change.c. */
struct replica_group_change {
    /* The number of replica IDs that were assigned in this term. */
    uint32_t assigned_ids;

    /* The number of leader transfers since the leadership last changed, and the earliest time of
     * the next one. */
    uint32_t transfer_count;
    uint64_t transfer_retry_us;
};

/* The state of evacuation.c. */
struct replica_evacuation {
    /* The earliest time of the next leader transfer. */
    uint64_t retry_us;

    /* The term of the last transfer, and the number of earlier transfers in that term. */
    raft_term term;
    uint32_t failure_count;
};

/* The state of compaction.c. */
struct replica_compaction {
    /* The number of flushes and compactions in progress. */
    size_t running_count;

    /* Whether the last flush or compaction failed for lack of space. */
    bool tree_full;

    /* Set if work has been resumed after a failure, and no job has succeeded since. */
    bool is_retry;

    /* Whether flushes and compactions are suspended until the next retry, because disk space, file
     * descriptors or memory were exhausted. */
    bool paused;
};

/* The state of replica_id_writer.c. */
struct replica_id_writer_state {
    struct nk_list link;

    /* The value to report to Raft once the replica ID is durable. */
    uint64_t persist_id;
};

/* The state of copy_space.c. It is valid while the replica is in WORK_RESERVATION. */
struct replica_reservation {
    uint64_t bytes;

    /* The copy is complete when the entry at this index has been applied. */
    raft_index index;
};

/* Whether a snapshot fits on the disk. The states from SNAPSHOT_SPACE_CONFIRMING on mean that the
 * snapshot does not fit beside the tables that it will replace. */
enum snapshot_space_state {
    /* No fetch has received its manifest. */
    SNAPSHOT_SPACE_UNCHECKED,
    SNAPSHOT_SPACE_RESERVED,

    /* The snapshot fits when other copies have finished. */
    SNAPSHOT_SPACE_QUEUED,

    /* The tables are released when the other voters have confirmed that they hold the shard. */
    SNAPSHOT_SPACE_CONFIRMING,

    /* The confirmation has failed, so the tables are released only on an operator's request. */
    SNAPSHOT_SPACE_UNCONFIRMED,

    /* The snapshot would not fit without the tables either, or the tables must be set aside. */
    SNAPSHOT_SPACE_INSUFFICIENT,
};

/* The state of snapshot_space.c. It is reset when a fetch ends. */
struct replica_snapshot_space {
    enum snapshot_space_state state;

    /* The size of the snapshot's tables that have yet to be fetched. */
    uint64_t needed_bytes;

    /* Set if an operator has requested the release of the tables. */
    bool release_forced;
};

/* The state of snapshot_source.c. */
struct replica_source {
    /* The checkpoints for this leader's followers and for a backup. Either may be NULL. */
    struct checkpoint *checkpoint;
    struct checkpoint *backup;

    /* The ID of the last checkpoint of a backup that was released to free disk space, or 0. */
    uint64_t yielded_backup_id;

    /* A checkpoint for a follower that starts before this time repeats one that has yielded. */
    uint64_t repeats_until_us;

    /* While `paces_puts` is set, a put waits until `put_credit_bytes` is positive. Sent chunks add
     * to the credit, and proposed writes subtract from it. */
    bool paces_puts;
    int64_t put_credit_bytes;
};

/* The state of snapshot_installer.c. */
struct replica_installer {
    /* The snapshot that this follower is fetching or has fetched, or NULL. */
    struct snapshot_fetch *fetch;

    /* No entry is applied while this is set. */
    bool installing;

    /* The bytes that the current fetch has stored, or 0 if there is no fetch or it is complete. */
    uint64_t fetched_bytes;

    /* The number of files and snapshots that were fetched in vain since the last successful
     * installation. Nothing is fetched before `retry_us`. */
    uint32_t discard_count;
    uint64_t retry_us;

    /* The time of the next progress report to the leader, or 0 before the first snapshot. */
    uint64_t report_due_us;

    /* The number of reports that are yet to be sent at a shorter interval after a stall. */
    uint32_t early_report_count;
};

enum comparison_kind {
    COMPARISON_DIGEST,
    COMPARISON_DATA,
    COMPARISON_KIND_COUNT,
};

/* The current round of one kind (comparison.h). */
struct comparison_round {
    /* The replica takes its sample when it applies the entry at this index. */
    raft_index index;

    /* The monotonic time at which the round times out, or 0 if it is complete. */
    uint64_t retry_us;

    /* The number of consecutive incomplete rounds that this replica has started, including the
     * current round. */
    uint32_t incomplete_count;
};

/* The last data round that a leader has requested. */
struct data_round {
    /* A random number, or 0 before the first round. */
    uint64_t id;
    bool urgent;

    /* The position and the digest of the local snapshot. */
    struct lsm_sequence last;
    struct kv_digest digest;

    /* The monotonic times of the request and of the last sample. */
    uint64_t started_us;
    uint64_t sampled_us;

    /* A bit for the position of each member that has canceled its hash to free disk space. */
    uint32_t yielded_members;
};

/* The state of comparison.c. */
struct replica_comparison {
    struct comparison_round rounds[COMPARISON_KIND_COUNT];

    /* Set if a sample has been recorded. verification.c clears the flags. */
    bool has_new_sample[COMPARISON_KIND_COUNT];

    struct member_samples *members;
    size_t member_count;
    struct data_round data;
};

/* The state of verification.c. */
struct replica_verification {
    /* The state machine's divergence at the last review. */
    struct kv_divergence reviewed;

    /* Set if the state machine has recorded a divergence, or if this replica differs from another
     * member. The replica must then not be copied, and its group must not change. */
    bool diverged;

    /* Set once a data round that follows the record of the current divergence has ended. */
    bool compared_since_divergence;

    /* The data round that was started for a removal or for an operator, or 0. */
    uint64_t requested_round;

    /* The term in which an operator chose to keep this replica while it was the leader, or 0. */
    raft_term chosen_term;

    /* The monotonic time at which the next periodic data round is due. */
    uint64_t data_due_us;

    /* The wall clock time at which the data of all members was last found to be equal, or 0. */
    uint64_t matched_wall_ms;

    /* The monotonic time of that comparison or else of the first visit, or 0 before that visit. */
    uint64_t unverified_since_us;
};

enum rebuild_stage {
    REBUILD_NONE,

    /* The replica has diverged. It applies entries, but does not serve requests. */
    REBUILD_WAITING,

    /* The replica has stopped applying entries, and has requested a snapshot. */
    REBUILD_FETCHING,
};

/* The state of rebuild.c. */
struct replica_rebuild {
    enum rebuild_stage stage;

    /* Set until the installer has discarded the files of earlier snapshots. They are hard links to
     * the diverged tables, so reusing them could bring the divergence back. */
    bool discards_copy;

    /* The amount by which the last snapshot that did not fit was larger than this replica. */
    uint64_t excess_bytes;

    /* In REBUILD_FETCHING, the monotonic time of the last progress. */
    uint64_t progress_us;
};

enum set_aside_stage {
    SET_ASIDE_NOT_STARTED,
    SET_ASIDE_FLUSHING,
    SET_ASIDE_SAVING,
    SET_ASIDE_SAVED,
};

/* The state of set_aside.c. */
struct replica_set_aside {
    /* The highest `divergence_index` that a leader has sent. */
    raft_index announced_index;

    /* The progress of saving the data that the replica had at the applied index `index`. */
    enum set_aside_stage stage;
    raft_index index;

    /* The monotonic time before which a failed attempt is not repeated. */
    uint64_t retry_us;
    uint32_t failures;
};

struct replica {
    struct host *host;
    uint32_t shard_id;
    raft_id replica_id;

    /* The link into host->replicas. */
    struct nk_list link;

    /* The LSM tree, state machine and Raft node. They may be NULL if the replica was quarantined at
     * startup. */
    struct lsm_db *db;
    struct kv *kv;
    struct raft_node *raft;
    struct log_clock clock;

    /* NULL until the replica is first written to or is quarantined. */
    struct shard_metrics *metrics;

    /* The status after the last Raft step. `leader_store` is 0 if no
     * leader is known. */
    enum replica_state state;
    raft_term term;
    uint64_t leader_store;
    bool is_leader;

    /* The wall clock time of the last contact with the previous leader, or 0. If this replica was
     * that leader, it is the time of its last contact with a majority. */
    uint64_t leader_contact_ms;

    /* Whether a leader transfer is in progress. Writes then wait for the next leader. */
    bool transferring;

    /* Whether the replica is the leader, the only member, or the first candidate of a new group. If
     * so, requests wait at this replica instead of being redirected. */
    bool may_lead;

    struct work_links work;
    struct replica_requests requests;
    struct replica_last_step last_step;
    struct replica_log log;
    struct replica_reported reported;
    struct replica_apply apply;
    struct replica_readers readers;
    struct replica_scan_snapshots scan_snapshots;
    struct replica_keyspaces keyspaces;
    struct replica_leases leases;
    struct replica_retention retention;
    struct replica_backup backup;
    struct replica_move_state move;
    struct replica_copy_progress copy_progress;
    struct replica_group_change group_change;
    struct replica_evacuation evacuation;
    struct replica_compaction compaction;
    struct replica_id_writer_state id_writer;
    struct replica_reservation reservation;
    struct replica_snapshot_space snapshot_space;
    struct replica_source source;
    struct replica_installer installer;
    struct replica_verification verification;
    struct replica_comparison comparison;

    /* The computation of data_hash.c, or NULL. */
    struct data_hash *data_hash;

    struct replica_rebuild rebuild;
    struct replica_set_aside set_aside;
};

/* Proposals are rejected while a replica has this many bytes of unapplied entries. */
#define REPLICA_ENTRY_BYTES_MAX ((size_t)(16 * NK_MIB))

#define SHARD_QUARANTINED_TEXT  "SHARD_QUARANTINED: the shard's data is corrupt"
#define SHARD_RESTORING_TEXT    "RESTORING: a backup is being restored into this cluster"
#define SHARD_AWAITING_RESTORE_TEXT                                                                \
    "AWAITING_RESTORE: a recovery has closed the shard because it may have lost data; an "         \
    "operator must run norikvctl restore --shards or norikvctl accept"

/* ---- Creation, tables and membership (replica.c) ---- */

/* Creates a replica without an LSM tree, state machine or Raft node, and adds it to the host. The
 * host owns the replica until replica_free. */
struct replica *replica_new(struct host *host, uint32_t shard);

/* Opens the Raft node with the state that was recovered from the log. The state machine, if there
 * is one, must have been attached. */
void replica_open_raft(struct replica *replica, raft_id replica_id,
                       const struct raft_restore *state);

/* Drops the replica's requests, closes its LSM tree, state machine and Raft node, removes it from
 * the host and frees it. No job may be using the replica. */
void replica_free(struct replica *replica);

/* Writes the path of a shard's LSM tree, relative to the data directory. */
void replica_directory(uint32_t shard, char *out, size_t size);

/* Attaches an LSM tree to a replica that does not have one. The replica takes ownership of `db`. */
void replica_attach_tables(struct replica *replica, struct lsm_db *db);

/* Replaces the replica's state machine, if it has one, and takes ownership of `kv`. The shard's
 * change history restarts at the position of the tables, which must have been attached. */
void replica_attach_state_machine(struct replica *replica, struct kv *kv);

/* Records that a keyspace of the replica may have been compacted recently. */
void replica_expect_collection(struct replica *replica);

/* Closes the LSM tree and the state machine. No job may be using them. */
void replica_close_tables(struct replica *replica);

/* Returns the size of the replica's tables and memtables, or 0 if it has no LSM tree. The cost is
 * proportional to the number of tables. */
uint64_t replica_size_bytes(const struct replica *replica);

/* Returns whether a job or a checkpoint is using the tables, so that they cannot be closed. */
bool replica_tables_in_use(const struct replica *replica);

/* Records that a worker is reading the replica's tables. The replica is not deleted until the
 * matching call of replica_unpin_tables. */
void replica_pin_tables(struct replica *replica);
void replica_unpin_tables(struct replica *replica);

/* Begins a checkpoint of a running replica. If the memtables are empty, the checkpoint contains all
 * applied entries. Otherwise, it contains only the flushed entries. The caller must release the
 * checkpoint with lsm_checkpoint_end. */
struct lsm_checkpoint *replica_begin_checkpoint(struct replica *replica);

/* Returns false only if this replica is known never to have applied a command. Such a replica has
 * no directory, no per-shard metrics and no row in /health. Returns true if the replica's tables
 * cannot be opened. */
bool replica_is_written(const struct replica *replica);

/* Returns the term and index of the last applied entry. The replica must have tables. */
struct lsm_sequence replica_applied(const struct replica *replica);

/* Returns the divergence that the state machine will have recorded when it has applied the whole
 * log, including the uncommitted entries. The replica must have a state machine. The cost is
 * proportional to the number of unapplied entries. */
struct kv_divergence replica_logged_divergence(const struct replica *replica);

/* Returns NK_AWAITING_RESTORE or NK_RESTORING if the shard is closed to clients, and NK_OK
 * otherwise. For a closed shard, sets *out_message to the error message unless `out_message` is
 * NULL. */
enum nk_err replica_check_open(const struct replica *replica, const char **out_message);

/* Returns whether the replica participates in its Raft group, which means that it is running or
 * repairing. */
bool replica_is_participating(const struct replica *replica);

/* Returns whether the replica applies entries and flushes them, which means that it is running or
 * is waiting to be rebuilt. */
bool replica_applies_entries(const struct replica *replica);

/* Returns whether the replica is running and its group has other members. */
bool replica_has_peers(const struct replica *replica);

/* Returns whether the replica forms a quorum by itself. The replica must be running or
 * repairing. */
bool replica_is_sole_voter(const struct replica *replica);

/* Returns whether a member has permanently lost its data, so that the leader may evict it. That is
 * the case only if the cluster registry marks the member's store as replaced or removed, or the
 * store itself has reported that it no longer has the replica. A store is never considered lost
 * merely because the registry does not list it. */
bool replica_member_is_lost(const struct replica *replica, const struct raft_member *member);

/* Returns the number of replicas that the group should have if there are enough stores. */
uint32_t replica_replication_factor(const struct replica *replica);

/* ---- Proposals (propose.c) ---- */

/* Proposes a write, which `decoded` describes. The response is sent when the entry has been
 * applied. Returns NK_NOT_LEADER, or NK_BUSY if the shard has too many unapplied entries. A failed
 * call has no effect. */
enum nk_err replica_propose(const struct request *write, const struct kv_request *decoded,
                            const struct kv_stamp *stamp, raft_index *out_index);

/* Proposes a command for which no client is waiting. Fails like replica_propose. */
enum nk_err replica_propose_internal(struct replica *replica, enum kv_op op,
                                     struct nk_bytes request, raft_index *out_index);

/* Returns the header (struct kv_stamp) for a command that is proposed now. It consists of the
 * current log time and the default lifetime of an idempotency record. */
struct kv_stamp replica_stamp(const struct replica *replica);

/* Returns the current log time. The state machine's time lags behind the result, because it is the
 * timestamp of the last applied command. */
uint64_t replica_time_ms(const struct replica *replica);

/* Records the commit latency of the oldest proposal, if one was waiting. */
void replica_record_commit(struct replica *replica, uint64_t now_us);

/* ---- Raft events (step.c) ---- */

/* Passes one event to Raft and carries out the resulting actions. Returns the errors of raft_step.
 * Unless `out_proposed` is NULL, it receives the index of the first proposed entry. */
enum nk_err replica_step(struct replica *replica, const struct raft_event *event,
                         raft_index *out_proposed);

/* Performs one Raft step with temporary memory limits, which enforce the host-wide budget. */
void replica_step_with_budget(struct replica *replica, size_t unapplied_bytes,
                              size_t retained_bytes, const struct raft_event *event);

/* Adds the replica's current term and vote to the next group commit. It is safe to call this when
 * they have not changed. */
void replica_stage_hard_state(const struct replica *replica);

/* Reports to Raft that the log is durable up to `persist_id`. */
void replica_persisted(struct replica *replica, uint64_t persist_id);

/* Returns whether the replica may receive ticks. A tick can make a follower start an election, so
 * followers receive no ticks during shutdown, or while a log sync has been in progress for a second
 * or more. */
bool replica_may_tick(const struct replica *replica);

/* Advances the Raft timers. */
void replica_tick(struct replica *replica);

/* Proposes a change to the `after` roles in `wanted`. Returns NK_NOT_LEADER, NK_INVALID, or NK_BUSY
 * if the caller must retry later. Only one change can be in progress. */
enum nk_err replica_configure(struct replica *replica, const struct raft_configuration *wanted);

/* Transfers leadership to `successor`, or to the replica with the longest log if `successor` is 0.
 * Returns NK_NOT_LEADER, or NK_INVALID if the successor is not another voter. */
enum nk_err replica_transfer_leadership(struct replica *replica, raft_id successor);

/* Starts an election without waiting for the election timeout. */
void replica_campaign(struct replica *replica);

/* ---- Linearizable reads (read_index.c) ---- */

/* Queues a copy of the request until Raft has confirmed a read index and that index has been
 * applied. The copy then becomes resumable (work_queues.h). Returns NK_NOT_LEADER if this replica
 * does not lead, or NK_BUSY for a client's read if raft.max_pending_read_index reads are already
 * waiting for confirmation. Nothing is queued in either case. */
enum nk_err replica_await_read_index(const struct request *get);

/* Starts to confirm a read index without queuing a request. The caller polls raft_read_check.
 * Returns NK_NOT_LEADER if this replica does not lead. */
enum nk_err replica_begin_read_index(struct replica *replica, struct raft_read *out_read);

/* ---- CLOCK commands (clock_command.c) ---- */

/* Proposes a CLOCK command, unless one is already in progress. During a leader transfer, succeeds
 * without proposing a command, so the caller must repeat the call while it waits. Fails like
 * replica_await_clock. */
enum nk_err replica_propose_clock(struct replica *replica, const char **out_message);

/* Queues a copy of the request until a CLOCK command has advanced log time, or until the end of a
 * leader transfer that prevents the command. All reads share one such command, which may predate
 * this call, so a resumed read may have to wait again. On NK_NO_SPACE, NK_BUSY or NK_NOT_LEADER,
 * nothing is queued and *out_message is the error message for the client. */
enum nk_err replica_await_clock(const struct request *get, const char **out_message);

/* Proposes a CLOCK command if an idle shard needs a new timestamp, either because log time would be
 * wrong after a restart or failover (log_clock_needs_stamp), or because so much data has expired
 * that a compaction would free space. Must be called once per second with the current monotonic and
 * wall clock times. The check costs a few comparisons per table. */
void replica_maintain_log_time(struct replica *replica, uint64_t now_us, uint64_t wall_ms);

/* Records that the entry at `index` was applied, which may complete the CLOCK command. */
void replica_record_applied(struct replica *replica, raft_index index);

/* Adjusts the window of a leader that has applied the entries up to `index`. */
void replica_measure_window(struct replica *replica, raft_index index, uint64_t now_us);

/* Subjects later writes to the backpressure for `bytes` that a leader adds to its tree. */
void replica_charge_tree(struct replica *replica, size_t bytes);

/* ---- Waiting requests (requests.c) ---- */

/* Queues a copy of a write that needs disk space, and adds the replica to WORK_SPACE. The write is
 * to be rejected if it waits too long (pending_set_reject_time). */
void replica_await_space(const struct request *write);

/* Queues a copy of the request until the current or imminent election, or the current leader
 * transfer, has finished. */
void replica_await_leader(const struct request *request);

/* Queues and returns a copy of a request that waits for the deletion in a keyspace to end. */
struct pending *replica_await_deletion(const struct request *request, uint64_t keyspace_id);

/* Queues and returns a copy of a request for which a worker is reading the tables. */
struct pending *replica_await_tables(const struct request *request);

/* Queues a copy of the request until the entry at `index` has been applied. The copy then becomes
 * resumable (work_queues.h). */
void replica_await_applied(const struct request *get, raft_index index);

/* Queues a copy of a poll for the keyspace that has `keyspace_bit`, and adds the replica to
 * WORK_POLLS. The poll is to be resumed at the monotonic time `resume_us` at the latest. */
void replica_await_events(const struct request *poll, uint64_t keyspace_bit, uint64_t resume_us);

/* Resumes a read whose read index has been applied. */
void replica_resume_read(struct replica *replica, struct pending *get);

/* Resumes the requests that are waiting for a leader, so that they are served or rejected. */
void replica_resume_waiting(struct replica *replica);

/* Returns the node ID of the leader, or "" if it is unknown. */
const char *replica_leader_node(const struct replica *replica);

/* Rejects a request to a replica that is not running, with a redirect if other replicas can serve
 * it. */
void replica_reject_request(const struct replica *replica, struct caller caller);

/* Fails the requests that are waiting for entries up to `index`, which a snapshot has replaced. */
void replica_fail_requests_in_snapshot(struct replica *replica, raft_index index);

/* Drops the requests whose deadline has passed. */
void replica_expire_requests(struct replica *replica, uint64_t now_us);

/* ---- Reports to gossip (report.c) ---- */

/* If this replica is the leader, reports to gossip which members have lost their data and which
 * members are receiving a copy. Every member counts as receiving a copy until it is a voter. The
 * exception is the permanent learner of a group of two while its ID is `caught_up_learner`. */
void replica_report_repair(struct replica *replica, raft_id caught_up_learner);

/* Reports the position of the last write to gossip if this replica leads, and a member that is
 * unreachable or slow lacks that write. Nodes without a replica can then show that the member is
 * outdated if it becomes the only survivor. Must be called periodically. */
void replica_report_missed_write(struct replica *replica);

/* Fills in the description of the shard that is reported to gossip. */
void replica_describe(const struct replica *replica, struct nk_cluster_shard *out_info);

/* ---- Quarantine and removal (quarantine.c) ---- */

/* Quarantines a corrupt replica. Fails its pending requests, rejects new ones, and reports the
 * state to gossip, in the health status and in the metrics. `fault` locates the corruption and is
 * usually lsm_last_fault. */
void replica_quarantine(struct replica *replica, enum nk_err err, const char *activity,
                        const struct lsm_fault *fault);

/* Quarantines a running replica whose intact tables are about to be deleted. Unlike
 * replica_stop_for_repair, it counts the replica as quarantined, as a restart would. */
void replica_stop_for_release(struct replica *replica);

/* Returns whether the group has no other member from which the replica could be repaired. */
bool replica_is_sole_member(const struct replica *replica);

/* Returns whether a salvage has created the replica, and no recovery has made it a member. */
bool replica_is_salvaged(const struct replica *replica);

/* Quarantines a running replica like replica_quarantine, but does not report a corruption. */
void replica_stop_for_repair(struct replica *replica);

/* Requests a snapshot for a repairing replica, or withdraws the request in REBUILD_WAITING. The
 * snapshot must not be older than the replica's tables. */
void replica_request_repair(struct replica *replica);

/* Reopens the state machine after a snapshot that ends at `index` has replaced the tables. Fails
 * like kv_open, and quarantines the replica in that case. */
enum nk_err replica_reopen(struct replica *replica, raft_index index);

/* Fails the pending requests of a replica that is no longer a member, and stops its participation
 * in the group. The replica must not be the leader. */
void replica_mark_removed(struct replica *replica);
