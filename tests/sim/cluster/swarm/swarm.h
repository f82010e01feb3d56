#pragma once

/* The state and the functions that the files of this directory share.
 *
 * As in ../operator, the operator is sequential code, and simulated time passes only inside
 * scenario_wait. The functions whose names end in "_step" run inside scenario_wait, so they must
 * not wait. */

#include "common/base/arena.h"
#include "common/service/shard_condition.h"
#include "proto/norikv/v1/admin.pb-c.h"
#include "services/shardhost/engine/checkpoint_reader/checkpoint_reader.h"
#include "services/shardhost/engine/raft/raft.h"
#include "tests/sim/cluster/operator/calls.h"
#include "tests/sim/cluster/operator/oracle.h"
#include "tests/sim/cluster/swarm/run.h"

#define SWARM_SHARDS_MAX        30

/* The number of keys after which the client of a shard only reads. */
#define SWARM_WRITES_MAX        1000

/* The number of keys per shard that are overwritten and deleted. */
#define SWARM_MUTABLE_KEYS      12

/* The time that the other processes may need to learn of a detected mismatch. */
#define MISMATCH_DELAY_MS       2000

/* A replica applies a touch of a value of this size only when its write buffer has space. */
#define SWARM_LARGE_VALUE_BYTES (160 * NK_KIB)

/* A set of data shards. Bit i stands for shard i. */
typedef uint32_t shard_set;

enum swarm_feature {
    FEATURE_BACKUPS,
    FEATURE_SCHEDULES,
    FEATURE_DELETIONS,
    FEATURE_RESTORES,
    FEATURE_MAINTENANCE,
    FEATURE_CANCELLATIONS,
    FEATURE_DISASTERS,
    FEATURE_OUTAGES,
    FEATURE_DECOMMISSIONS,
    FEATURE_MOVES,
    FEATURE_ZONES,
    FEATURE_FACTORS,
    FEATURE_DIVERGENCE,
    FEATURE_SMALL_DISKS,
    FEATURE_CRASHES,
    FEATURE_PARTITIONS,
    FEATURE_LATE_FRAMES,
    FEATURE_WATCHES,
    FEATURE_HELD_VERSION,
    FEATURE_KEYSPACE,
    FEATURE_SLOW_APPLY,
    FEATURE_RESETS,
    FEATURE_PAUSES,
    FEATURE_COUNT,
};

/* The events that a batch of seeds must cover, in addition to the interruptions. */
enum swarm_event {
    EVENT_STALE_SURVIVOR,
    EVENT_OBSOLETE_SURVIVOR,
    EVENT_SECOND_DISASTER,
    EVENT_EARLY_REPLACEMENT,
    EVENT_WITNESSED_OUTAGE,
    EVENT_WRITE_KNOWN_MISSING,
    EVENT_RECOVERY_REPEATED,
    EVENT_RECOVERY_CRASH,
    EVENT_RETURN_BEFORE_BAN,
    EVENT_RETURN_AFTER_BAN,
    EVENT_RESET,
    EVENT_SECOND_RESET,
    EVENT_SET_ASIDE_REQUIRED,
    EVENT_SET_ASIDE_GIVEN_UP,
    EVENT_SHARD_KEPT,
    EVENT_SHARD_PROMOTED,
    EVENT_SHARD_RECREATED,
    EVENT_WRITE_VERIFIED,
    EVENT_WRITE_LOST,
    EVENT_WRITE_ONLY_IN_BACKUP,
    EVENT_READ_EXACT,
    EVENT_READ_AMBIGUOUS,
    EVENT_KEY_EXPIRED,
    EVENT_RETRY_RECOGNIZED,
    EVENT_RETRY_AFTER_LOSS,
    EVENT_RETRY_REJECTED,
    EVENT_SNAPSHOT_KEPT,
    EVENT_SNAPSHOT_LOST,
    EVENT_WATCH_EVENT_VERIFIED,
    EVENT_WATCH_RESTARTED,
    EVENT_KEYSPACE_READ_VERIFIED,
    EVENT_KEYSPACE_EVENT_VERIFIED,
    EVENT_KEYSPACE_PROGRESS_VERIFIED,
    EVENT_KEYSPACE_WATCH_COMPACTED,
    EVENT_KEYSPACE_FLOOR_RAISED,
    EVENT_LEASE_EXPIRED,
    EVENT_LEASE_SURVIVED,
    EVENT_LEASE_HANDED_OVER,
    EVENT_LOCK_RELEASED,
    EVENT_FAILOVER_VERIFIED,
    EVENT_PAUSED_LEADER_REPLACED,
    EVENT_STALE_READ_VERIFIED,
    EVENT_VERSION_HELD,
    EVENT_VERSION_RELEASED,
    EVENT_BACKUP_PUBLISHED,
    EVENT_BACKUP_INCOMPLETE,
    EVENT_BACKUP_EXPIRED,
    EVENT_BACKUP_DELETED,
    EVENT_RANGE_RESTORED,
    EVENT_SHARD_REFILLED,
    EVENT_SHARD_REPLACED,
    EVENT_OUTAGE_REPAIRED,
    EVENT_DECOMMISSIONED,
    EVENT_DIVERGENCE_DETECTED,
    EVENT_DIVERGENCE_REPAIRED,
    EVENT_DIVERGENCE_OF_TWO,
    EVENT_ADVICE_START_NODE,
    EVENT_ADVICE_REMOVE_NODE,
    EVENT_ADVICE_ADD_NODE,
    EVENT_ADVICE_LOWER_FACTOR,
    EVENT_ADVICE_ENLARGE_DISKS,
    EVENT_ADVICE_RESTORE,
    EVENT_ADVICE_ACCEPT,
    EVENT_ADVICE_CHOOSE_REPLICA,
    EVENT_ADVICE_RESUME_DELETION,
    EVENT_ADVICE_RECOVER,
    EVENT_ADVICE_SALVAGE,
    EVENT_ADVICE_REPEATED,
    EVENT_COUNT,
};

/* The phases of the long-running operations. The phases of one operation are consecutive. */
enum operation_phase {
    PHASE_NONE,
    PHASE_BACKUP_WAITING,
    PHASE_BACKUP_COPYING,
    PHASE_BACKUP_PUBLISHING,
    PHASE_BACKUP_COLLECTING,
    PHASE_BACKUP_CLEANUP,
    PHASE_VERIFY_WAITING,
    PHASE_VERIFY_READING,
    PHASE_DELETE_WAITING,
    PHASE_DELETE_LOCATING,
    PHASE_DELETE_DELETING,
    PHASE_RESTORE_WAITING,
    PHASE_RESTORE_CHECKING,
    PHASE_RESTORE_CLOSING,
    PHASE_RESTORE_IMPORTING,
    PHASE_RESTORE_OPENING,
    PHASE_RESTORE_CLEANUP,
    PHASE_FLUSH_WAITING,
    PHASE_FLUSH_RUNNING,
    PHASE_COMPACT_WAITING,
    PHASE_COMPACT_RUNNING,
    PHASE_MOVE_COPYING,
    PHASE_MOVE_SWITCHING,
    PHASE_DECOMMISSION_DRAINING,
    PHASE_DECOMMISSION_DRAINED,
    PHASE_REBUILD_DETECTED,
    PHASE_REBUILD_WAITING,
    PHASE_REBUILD_COPYING,
    PHASE_RECOVERY_PLANNING,
    PHASE_RECOVERY_BANNED,
    PHASE_RECOVERY_RESTARTED,
    PHASE_COUNT,
};

enum interruption {
    INTERRUPTION_CANCEL,
    INTERRUPTION_CRASH,
    INTERRUPTION_DELETE_INPUT,
    INTERRUPTION_FREEZE,
    INTERRUPTION_COUNT,
};

/* An interruption that waits for an operation to reach a phase. */
struct trap {
    /* PHASE_NONE if no interruption is planned. */
    enum operation_phase phase;
    enum interruption interruption;

    /* The probability in percent that a tick in the phase triggers the trap. */
    uint32_t chance;

    /* The shard that the operation reads, and the machine that receives a replica, is
     * decommissioned or has diverged. */
    uint32_t shard;
    struct machine *subject;

    /* The process that has reached the phase and is paused, or NULL. */
    struct sim_process *process;

    /* The ID of the operation that an admin process is running, or 0. */
    uint64_t operation;
};

/* The position of a log entry, which is also the version of a write. */
struct position {
    raft_term term;
    raft_index index;
};

/* The last observed state of a replica. All fields are zero if the machine has no replica. */
struct observed_replica {
    raft_id id;
    struct position last;

    /* The highest index that the replica has ever applied and that its log still reaches. */
    raft_index applied_max;
    raft_index applied;
    uint64_t digest_first;
    uint64_t digest;
    bool lease_valid;
    enum nk_shard_condition condition;
    struct raft_configuration configuration;
};

/* The last time that a recovery restarted a shard. */
struct shard_restart {
    /* The term in which the shard was restarted, or 0 if it was never restarted. */
    raft_term term;

    /* The highest applied index and the highest last index of any survivor at that time. */
    raft_index applied;
    raft_index last;
};

enum divergence_state {
    DIVERGENCE_NONE,

    /* A replica is corrupt, but no shardhost has detected a mismatch. */
    DIVERGENCE_LATENT,

    /* A shardhost has detected the mismatch. */
    DIVERGENCE_DETECTED,

    /* The correct value has prevailed, and was read from a healthy cluster. */
    DIVERGENCE_REPAIRED,

    /* The corrupt value may prevail, because no correct replica could be compared with it, or
     * because of a recovery or a decision of the operator. */
    DIVERGENCE_EXEMPT,
};

struct divergence {
    enum divergence_state state;

    /* The first machine that was corrupted. */
    struct machine *victim;

    /* The members of the group when it last had a correct replica. */
    machine_set hosts;
    uint64_t detected_ms;

    /* Whether the victim was corrupted right after a comparison that permits a removal, and the
     * members have not changed since. */
    bool follows_comparison;

    /* Set once a leader has known of the mismatch. */
    bool leader_knows;

    /* The last time at which a correct replica was current, and whether that was too long ago. */
    uint64_t witnessed_us;
    bool lacks_witness;

    /* The machines whose values the operator's last comparison has shown. */
    machine_set seen_correct;
    machine_set seen_corrupt;

    /* Set once the cluster has responded that only the leader's replica can be kept. */
    bool needs_leader;

    /* Whether the victim itself has logged the mismatch. */
    bool victim_reported;

    /* The number of consecutive rounds in which the operator has seen the shard as diverged. */
    size_t reported_rounds;
};

struct swarm_shard {
    struct observed_replica replicas[SIM_NODES_MAX];
    struct shard_restart restart;
    struct divergence divergence;

    /* For each machine, the last applied entry that its earlier stores have left on the disk. */
    raft_index set_aside[SIM_NODES_MAX];

    /* The remedy and the backup that Recover has recommended, until the operator has tried them. */
    bool has_remedy;
    Norikv__V1__ClosedShard__Remedy remedy;
    char remedy_backup[ARCHIVE_NAME_SIZE];

    /* The times since which the shard has had fewer replicas than it once had, has not been
     * serving, and has had replicas with different digests. Each is 0 if that is not the case. */
    uint64_t shrunk_us;
    uint64_t closed_us;
    uint64_t mismatch_us;
};

/* The contents of one shard in a backup. */
struct archived_shard {
    bool present;
    struct position position;
    bool has_corrupt_counter;
    bool writes[SWARM_WRITES_MAX];

    /* The value of each mutable key, or SIZE_MAX if it is missing. */
    size_t values[SWARM_MUTABLE_KEYS];

    /* The version in the idempotency record of each mutation, or zero if it may be missing. */
    struct position records[SWARM_WRITES_MAX];
};

struct archived_backup {
    char id[ARCHIVE_NAME_SIZE];
    struct archive archive;
    uint64_t published_us;
    bool exists;

    /* Set once the operator has requested the deletion of the backup. */
    bool discarded;
    struct archived_shard shards[SWARM_SHARDS_MAX];
};

enum restore_mode {
    RESTORE_RANGE,
    RESTORE_EMPTY_SHARDS,
    RESTORE_KEEP_EXISTING,
    RESTORE_REPLACE,
    RESTORE_MODE_COUNT,
};

/* An operation that the operator has requested from the admin process. */
struct operator_job {
    /* GATEWAY_OP_NONE once the operation is known to have finished. */
    enum gateway_op op;

    /* The backup to verify, delete or restore. */
    struct archived_backup *backup;
    shard_set shards;
    enum restore_mode mode;

    /* Set for a restore from an arbitrary backup, which may lack the writes in newer backups. */
    bool overrides_backups;

    /* The remaining fields are private to jobs.c. */
    unsigned number;
    uint64_t recovery;
    struct call *call;
    uint64_t next_poll_us;
};

enum disaster_phase {
    DISASTER_NONE,

    /* The operator calls Recover while survivors crash and lost nodes return. */
    DISASTER_FAULTY_RECOVERY,

    /* The faults have stopped, so the recovery must finish. */
    DISASTER_FINAL_RECOVERY,
};

/* A member without a replica of a shard that has been running and connected while the shard
 * acknowledged writes without one of its replicas. */
struct witness {
    /* NULL if the disaster has no witness. */
    struct machine *machine;

    /* The machine's store, which must keep its knowledge across a restart. */
    uint64_t store;
    uint32_t shard;

    /* The last entry of the outdated replica, and a later write that was acknowledged several
     * seconds before the loss. */
    struct position outdated;
    struct position acknowledged;
};

/* The current or last disaster. */
struct disaster {
    enum disaster_phase phase;
    unsigned count;
    uint64_t loss_us;

    /* The registry's recovery term before the disaster. */
    raft_term previous_term;

    /* The shards that any recovery has re-created. */
    shard_set recreated;

    /* The member that is certain to survive. */
    struct machine *survivor;

    /* The machines that have replaced their stores since the cluster was last healthy. */
    machine_set reset;

    /* The shards for which a plan has announced the loss of writes that were set aside. */
    shard_set given_up;

    /* The lost machines that the operator names by node ID and by store ID. */
    machine_set named_nodes;
    machine_set named_stores;

    /* The ID of a retired machine that Recover has reported as down, or "". Gossip can still list a
     * node that was lost before it joined. */
    char retired_name[NK_NODE_ID_BYTES_MAX + 1];

    /* The ID of the plan that the operator has reviewed, and whether the operator is carrying that
     * plan out. */
    char plan_id[17];
    bool reviewed;

    /* Set if a plan has announced that the deletion of backups will be suspended. */
    bool suspends_deletion;
    struct witness witness;

    /* Set once a plan has reported a shard whose only survivors are waiting to be rebuilt. */
    bool discard_corrupt;

    /* Set while the lost nodes run behind a partition, which heals soon after the ban. */
    bool partitioned;

    /* The probabilities per step that a survivor crashes and that a lost node starts. */
    uint32_t crash_chance;
    uint32_t return_chance;
};

/* With this interval, a corrupt replica is often copied before it has been compared. */
#define RARE_COMPARISON_MS ((uint64_t)4000)

struct swarm {
    struct scenario scenario;
    struct sim_coverage *coverage;

    /* Bit i is set if the seed enables feature i. */
    uint32_t features;

    /* Whether raft.verify_interval_ms is RARE_COMPARISON_MS. */
    bool has_rare_comparisons;

    /* The number of data shards. `shards` has one more element for the system shard. */
    uint32_t total_shards;
    struct swarm_shard *shards;
    struct shard_writer *writers;
    struct shard_model *models;
    struct mutator *mutators;
    struct lister *lister;
    struct watcher *watchers;
    struct keyspace *keyspace;

    /* The kind of write for which stranding.c is waiting, and the end of its partition. */
    enum { STRANDS_NOTHING, STRANDS_ANY_WRITE, STRANDS_LOCK } strands;
    uint64_t stranded_until_us;

    /* Set from the hold of the previous cluster version until the operator asks to release it. */
    bool holds_version;

    /* The machines that have been members since the cluster was last healthy, so that every member
     * knows their stores. */
    machine_set established;

    /* The machines whose stores belonged to the cluster when they were last observed. */
    machine_set joined;

    /* The machines whose decommission was requested since the cluster was last healthy. */
    machine_set leaving;

    /* The number of replicas that a data shard must have for the cluster to be called healthy. */
    size_t redundancy;

    /* Set if the run begins with disaster_strike_after_outage, which needs a node without a replica
     * of a shard. */
    bool begins_with_outage;

    /* Set by actions_shrink_disks. */
    bool has_small_disks;

    /* Set if the operator enlarges a disk only when no other remedy remains. */
    bool has_fixed_disks;

    /* Set while the operator is returning the cluster to health. */
    bool faults_stopped;

    /* The capacity of the send queues until the faults stop, or 0 before the first action. */
    size_t faulty_queue_frames_max;

    /* The number of consecutive rounds since then in which the operator has seen an outage. */
    size_t outage_rounds;

    struct backups_target target;
    uint64_t target_operations;

    /* Every backup that has been published, oldest first. */
    struct archived_backup **backups;
    size_t backup_count;
    size_t backup_capacity;

    struct operator_job job;
    struct disaster disaster;
    struct trap trap;

    /* The pending TransferShard call, or NULL. */
    struct call *move;

    /* Holds the responses that swarm_call returns. It is reset between actions. */
    struct nk_arena responses;

    /* The error message of the last swarm_call, or an empty string. */
    char last_error[256];
};

static inline bool swarm_has(const struct swarm *swarm, enum swarm_feature feature)
{
    return (swarm->features >> feature & 1) != 0;
}

static inline machine_set swarm_members(const struct swarm *swarm)
{
    return machines_of_kind(&swarm->scenario, SIM_NODE_MEMBER);
}

static inline bool position_precedes(struct position a, struct position b)
{
    return a.term != b.term ? a.term < b.term : a.index < b.index;
}

/* ---- run.c ---- */

void swarm_count(struct swarm *swarm, enum swarm_event event);

/* Returns true with the given probability in percent. */
bool swarm_chance(struct swarm *swarm, uint32_t percent);
uint32_t swarm_draw_shard(struct swarm *swarm);

/* Sends a request through a random gateway and waits for the response, which is valid until the
 * current action ends. Returns NULL if the call fails or takes too long. */
void *swarm_call(struct swarm *swarm, enum gateway_op op, const ProtobufCMessage *request,
                 const ProtobufCMessageDescriptor *response_type);

/* Returns the time within which the replicas of a shard must have been compared. */
static inline uint64_t swarm_detection_us(const struct swarm *swarm)
{
    return ORACLE_HEALTH_DELAY_US +
           (swarm->has_rare_comparisons ? 3 * RARE_COMPARISON_MS * NK_US_PER_MS : 0);
}

/* Waits until `condition` holds. Returns false after `timeout_ms`, or if a check has failed. */
bool swarm_await(struct swarm *swarm, uint64_t timeout_ms, bool (*condition)(struct swarm *swarm));

/* ---- actions.c ---- */

/* Starts a new node. Returns false if the cluster has reached its maximum size. */
bool actions_add_node(struct swarm *swarm);

/* Requests a replica move or a leader transfer, without waiting for it. `from` may be NULL. */
void actions_request_move(struct swarm *swarm, uint32_t shard, struct machine *from,
                          struct machine *to, bool transfers_leader);

bool actions_move_has_ended(struct swarm *swarm);

/* Requests or cancels a decommission. Returns whether the request has succeeded. */
bool actions_request_decommission(struct swarm *swarm, struct machine *machine, bool cancel);

/* Makes `leader` the leader of a shard and moves up to `count_max` other replicas to new machines,
 * as in a hardware refresh. */
void actions_vacate(struct swarm *swarm, uint32_t shard, struct machine *leader, size_t count_max);

/* Starts a few placement changes and elections, without waiting for them to finish. */
void actions_churn(struct swarm *swarm);

void actions_move_replica(struct swarm *swarm);
void actions_decommission(struct swarm *swarm);
void actions_change_factor(struct swarm *swarm);
void actions_crash(struct swarm *swarm);
void actions_pause_machine(struct swarm *swarm);

/* Powers a member off until its replicas have been replaced. The member may remain off. */
void actions_cause_outage(struct swarm *swarm);

/* Leaves most members only slightly more free space than the clients need. */
void actions_shrink_disks(struct swarm *swarm);

/* Overwrites the ballast on small disks, and checks that they do not stay full of dead records. */
void actions_overwrite_ballast(struct swarm *swarm);

/* Adds about as much space to the disks as the clients need, which may not be enough for a
 * repair. Skips the disks on which dead records occupy a large part of that amount, not
 * counting those of the shards in `restored`. */
void actions_enlarge_disks(struct swarm *swarm, machine_set machines, shard_set restored);

/* ---- jobs.c ---- */

/* Requests an operation after the previous one has finished, and sometimes interrupts it. Returns
 * whether the new operation has finished within a few seconds. If not, jobs_step keeps polling
 * it. */
bool jobs_run(struct swarm *swarm, struct operator_job job);

/* Polls the operation, and applies its result to the expected contents of the shards. */
void jobs_step(struct swarm *swarm);
bool jobs_are_finished(struct swarm *swarm);

void jobs_set_schedule(struct swarm *swarm);
void jobs_create_backup(struct swarm *swarm);
void jobs_verify_backup(struct swarm *swarm);
void jobs_delete_backup(struct swarm *swarm);
void jobs_restore_backup(struct swarm *swarm);
void jobs_maintain_shard(struct swarm *swarm);

/* ---- disaster.c ---- */

/* Loses a random set of members permanently, and recovers the shards that have no quorum. */
void disaster_strike(struct swarm *swarm);

/* Like disaster_strike, but first lets one replica of a shard miss writes, and then loses the other
 * replicas. No earlier disaster may have occurred. */
void disaster_strike_after_outage(struct swarm *swarm);

/* Corrupts the stores of several members, which then reset themselves, and recovers the shards that
 * have no quorum. Another member has often missed writes, and others may be lost afterward. */
void disaster_corrupt_stores(struct swarm *swarm);

/* Returns whether a shard that has just been restarted lacks the write at `position`, and a
 * surviving process has had the time to learn of that. */
bool disaster_is_known_missing(const struct swarm *swarm, uint32_t shard, struct position position);

/* Like disaster_strike, but loses only `victim`. Returns false, and does nothing, if no other
 * member could take the role of the survivor. */
bool disaster_lose_node(struct swarm *swarm, struct machine *victim);

/* Calls Recover until every shard is available. No fault may be in effect. */
void disaster_finish_recovery(struct swarm *swarm);

/* Injects the faults of a recovery, and powers off the nodes that have exited. */
void disaster_step(struct swarm *swarm);

/* ---- resets.c ---- */

/* Powers a member off, and usually makes its log or its metadata unusable. */
void resets_corrupt(struct swarm *swarm, struct machine *machine);

/* Starts all members, and salvages the corrupted members that do not reset themselves. */
void resets_restart(struct swarm *swarm);

/* Follows the advice of a plan about data that was set aside. Returns false if the operator must
 * review a new plan. */
bool resets_review_plan(struct swarm *swarm, const Norikv__V1__RecoverResponse *plan);

/* Salvages a member if an error of Recover recommends it. */
void resets_follow_error(struct swarm *swarm, struct nk_bytes error);

/* Returns the index up to which a shard that is being restarted must keep the writes that were set
 * aside, or 0. Those writes do not count for a later restart. */
raft_index resets_take_intact_index(struct swarm *swarm, uint32_t shard);

/* Must be called when the cluster is healthy. */
void resets_forget(struct swarm *swarm);

/* ---- divergence.c ---- */

/* The initial value of each shard's counter. */
#define DIVERGENCE_COUNTER "10000000000000"

/* Corrupts the counter in one replica and increments it, so that the digests differ. */
void divergence_inject(struct swarm *swarm);

/* Returns whether a value of the counter derives from the corruption. */
bool divergence_is_corrupt(struct nk_bytes counter);

/* Allows the corrupt value of the shard's counter to prevail, if the shard has one. */
void divergence_exempt(struct swarm *swarm, uint32_t shard);
void divergence_step(struct swarm *swarm);
void divergence_shard_restarted(struct swarm *swarm, uint32_t shard, const struct machine *source);

/* Returns whether the machine's tables of the shard contain a corrupt value. */
bool divergence_affects(const struct machine *machine, uint32_t shard);

/* Runs the calls of "norikvctl compare --keys", and records which replicas had a corrupt value. */
void divergence_compare_keys(struct swarm *swarm, uint32_t shard);

/* Checks that a healthy cluster detects the corruption that it has not detected yet, without a
 * client's request. Returns false if there was no such corruption. */
bool divergence_await_detection(struct swarm *swarm);

/* Checks the value of the counter that a healthy cluster has returned. */
void divergence_check_counter(struct swarm *swarm, uint32_t shard, struct nk_bytes counter);

/* ---- interruptions.c ---- */

/* Return the number of combinations of a phase and an interruption, and a description that is valid
 * until the next call. */
size_t interruptions_count(void);
const char *interruptions_name(size_t combination);

/* Usually plans an interruption in one of the phases from `first` to `last`, if the features of the
 * seed permit it. Must be called before the operation starts. */
void interruptions_plan(struct swarm *swarm, enum operation_phase first, enum operation_phase last);

/* Returns whether the planned interruption needs the operation to wait in the queue. */
bool interruptions_need_queue(const struct swarm *swarm);

/* Pauses the process if its last tick has reached the planned phase. */
void interruptions_observe(struct swarm *swarm, struct sim_process *process);

/* Waits for the planned phase and interrupts the operation. Gives up after `timeout_ms`. */
void interruptions_run(struct swarm *swarm, uint64_t timeout_ms);

/* Counts an interruption that the caller has performed. */
void interruptions_record(struct swarm *swarm, struct trap trap);

/* ---- advice.c ---- */

/* Saves the remedies that the final response of a recovery recommends for the closed shards. */
void advice_note_remedies(struct swarm *swarm, const Norikv__V1__RecoverResponse *response);

/* Remedies only the problems that prevent a snapshot, on which the quorum of a shard may depend.
 * These are a lack of space, and a divergence that several consecutive calls have found. The delay
 * gives the cluster time to repair the shard. Returns the shards that have such a problem. */
shard_set advice_unblock_snapshots(struct swarm *swarm);

/* Waits until the cluster recommends a recovery or every shard is available, or fails the run. No
 * fault may be in effect. */
void advice_await_recovery(struct swarm *swarm);

/* Returns the member that has a node ID, or NULL. */
struct machine *advice_find_member(struct swarm *swarm, const char *node_id);

/* Performs the remedies for the problems that the cluster reports now. */
void advice_follow_once(struct swarm *swarm);

/* Follows the advice until the cluster is healthy, or fails the run. No fault may be in effect. */
void advice_reach_health(struct swarm *swarm);

/* ---- writers.c ---- */

/* Creates one client per data shard. shard_writers_close must be called before the world is
 * closed. */
void shard_writers_open(struct swarm *swarm);
void shard_writers_close(struct swarm *swarm);

/* Handles the completed requests and sends new requests. */
void writers_step(struct swarm *swarm);

/* Makes the client of a shard write about `bytes` of values that are never read. */
void writers_add_ballast(struct swarm *swarm, uint32_t shard, uint64_t bytes);

/* Makes the clients overwrite those values about twice, which creates only dead records. */
void writers_overwrite_ballast(struct swarm *swarm);
bool writers_have_overwritten(struct swarm *swarm);

/* Cancels the overwrites that have not been sent yet. */
void writers_stop_overwriting(struct swarm *swarm);

/* Returns whether the clients have written their counters and their ballast. */
bool writers_are_idle(struct swarm *swarm);

/* Returns the key of a shard's counter, which is also the prefix of the client's other keys. */
struct nk_bytes writers_prefix(const struct swarm *swarm, uint32_t shard);

/* Returns the hash tag with which all keys of a shard start. */
struct nk_bytes writers_tag(const struct swarm *swarm, uint32_t shard);

/* Returns whether the operator's current job restores keys of the shard. */
bool writers_is_being_restored(const struct swarm *swarm, uint32_t shard);

/* Returns whether the shard's last recovery may have discarded the entry at `position`. */
bool writers_may_be_rolled_back(const struct swarm *swarm, uint32_t shard,
                                struct position position);

/* Returns the number of the write that created `key`, or SIZE_MAX for the counter. The key must
 * start with the shard's prefix. */
size_t writers_number_of(const struct swarm *swarm, uint32_t shard, struct nk_bytes key);

/* Returns the version of the last write that the client of a shard has seen acknowledged. */
struct position writers_last_acknowledged(const struct swarm *swarm, uint32_t shard);

/* Reads every shard of a healthy cluster, and checks its contents. */
void writers_verify(struct swarm *swarm);

/* Each of these functions updates the writes that a shard must contain. */
void writers_shard_restarted(struct swarm *swarm, uint32_t shard);
void writers_shard_closed(struct swarm *swarm, uint32_t shard);
void writers_restore_requested(struct swarm *swarm, uint32_t shard);
void writers_restore_succeeded(struct swarm *swarm, uint32_t shard);

/* Allows the loss of the writes that only backups contain, because the operator has chosen other
 * contents for the shard. */
void writers_abandon_backups(struct swarm *swarm, uint32_t shard);

/* Returns the number of acknowledged writes that the shard has lost and that no backup contains any
 * longer, and allows their loss. */
size_t writers_drop_unrecoverable(struct swarm *swarm, uint32_t shard);

/* ---- model.c, mutators.c and watchers.c ---- */

/* These functions must be called in this order, after shard_writers_open. */
void models_open(struct swarm *swarm);
void mutators_open(struct swarm *swarm);
void watchers_open(struct swarm *swarm);

/* mutators_close must be called before the world is closed, and the other two afterward. */
void mutators_close(struct swarm *swarm);
void watchers_close(struct swarm *swarm);
void models_close(struct swarm *swarm);

/* Records the end of the restores that have failed. */
void models_step(struct swarm *swarm);

/* Handle the completed requests and send new requests. */
void mutators_step(struct swarm *swarm);
void watchers_step(struct swarm *swarm);

/* Reads the mutable keys of a healthy cluster until the short TTLs have ended and the watchers have
 * exact copies, or fails the run. */
void mutators_verify(struct swarm *swarm);

/* Each of these functions updates the possible states of a shard's mutable keys. */
void models_shard_restarted(struct swarm *swarm, uint32_t shard);
void models_restore_requested(struct swarm *swarm, uint32_t shard);
void models_restore_succeeded(struct swarm *swarm, uint32_t shard);

/* Adds a record of a backup to `archived` and returns true if it is a mutable key. */
bool models_read_record(struct swarm *swarm, uint32_t shard, const struct checkpoint_record *record,
                        struct archived_shard *archived);

/* Checks that each mutable key had its archived value at some time since the wall clock time
 * `began_ms`, and notes the idempotency records that the backup must contain. */
void models_check_backup(struct swarm *swarm, uint32_t shard, struct archived_shard *archived,
                         uint64_t began_ms);

/* ---- keyspace_clients.c ---- */

/* keyspace_clients_stop must be called before the world is closed, and keyspace_clients_close
 * afterward. */
void keyspace_clients_open(struct swarm *swarm);
void keyspace_clients_stop(struct swarm *swarm);
void keyspace_clients_close(struct swarm *swarm);

/* Handles the completed requests and sends new requests. */
void keyspace_clients_step(struct swarm *swarm);

/* Waits until the clients of a healthy cluster are served and its watches have caught up, and
 * checks the invariants of every replica. Sometimes also waits for a lease to expire. */
void keyspace_clients_verify(struct swarm *swarm);

/* ---- stranding.c ---- */

/* Cuts the link of a gateway as it sends a write, and waits until the link has healed. */
void stranding_strand_write(struct swarm *swarm);

/* ---- leases.c ---- */

/* Disturbs a healthy cluster, and checks when a lease ends. Ends with a healthy cluster. */
void leases_check(struct swarm *swarm);

/* ---- applied.c ---- */

/* Makes followers apply slowly, and stops their leader as soon as the cluster is reported as
 * healthy. The shard must fail over in the usual time. Ends with a healthy cluster. */
void applied_check_failover(struct swarm *swarm);

/* Cuts the power of all nodes and starts one, which must serve a recent state to stale reads. The
 * other nodes stay off. */
void applied_check_restart(struct swarm *swarm);

/* ---- upgrade.c ---- */

/* Chooses the version with which the processes start. Must be followed by upgrade_install. */
void upgrade_prepare(struct swarm *swarm);

/* If the cluster was bootstrapped with the previous version, holds that version and restarts the
 * members with the current one. */
void upgrade_install(struct swarm *swarm);

/* Fails the run if a held version has advanced. */
void upgrade_step(struct swarm *swarm);

/* Asks the cluster to release the hold. */
void upgrade_release(struct swarm *swarm);

/* ---- lister.c ---- */

/* lister_close must be called before the world is closed. */
void lister_open(struct swarm *swarm);
void lister_close(struct swarm *swarm);
void lister_step(struct swarm *swarm);

/* ---- catalog.c ---- */

/* Reads the backups that have appeared at the target, and checks those that have disappeared. */
void catalog_step(struct swarm *swarm);

/* Return an existing backup, or NULL. */
struct archived_backup *catalog_find(const struct swarm *swarm, const char *id);
struct archived_backup *catalog_draw(struct swarm *swarm);

/* Returns whether a backup that the operator has not discarded contains a write, at or after the
 * given position, and was published no later than `published_us`. */
bool catalog_has_write(const struct swarm *swarm, uint32_t shard, size_t number,
                       struct position position, uint64_t published_us);

/* Records that the operator no longer wants a backup. */
void catalog_discard(struct swarm *swarm, struct archived_backup *backup);

/* Discards a backup and deletes its manifest from the target, bypassing the cluster. With
 * `with_objects`, also deletes the objects that no other backup references. */
void catalog_destroy(struct swarm *swarm, struct archived_backup *backup, bool with_objects);

/* ---- replicas.c ---- */

/* Records and checks the replicas of a member whose shardhost is running. */
void replicas_observe(struct swarm *swarm, const struct machine *machine);

/* Fails the run if a gateway reports a healthy cluster long after a shard has been impaired. */
void replicas_step(struct swarm *swarm);

/* Returns the running member that holds the shard's lease, or NULL. */
struct machine *replicas_leader(struct swarm *swarm, uint32_t shard);

/* Returns the members that the shard's newest configuration lists. */
machine_set replicas_hosts(const struct swarm *swarm, uint32_t shard);

/* Returns the position of the newest entry of the shard on any member. */
struct position replicas_last_position(const struct swarm *swarm, uint32_t shard);

/* Returns whether any shard lists the machine. */
bool replicas_exist_on(const struct swarm *swarm, const struct machine *machine);

/* Returns the shards that lack a leader with a lease, or a quorum on the members. */
shard_set replicas_unavailable_shards(const struct swarm *swarm);

/* Returns whether every data shard is serving and has no replicas with different digests. */
bool replicas_are_intact(const struct swarm *swarm);

/* Checks that the final response of a recovery lists the shards without survivors. */
void replicas_check_recovery(struct swarm *swarm, const Norikv__V1__RecoverResponse *response);
