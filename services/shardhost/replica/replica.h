#pragma once

/* One shard: a raft group, and the key-value state machine that its entries are applied to.  Loop
 * thread. */

#include "services/shardhost/host/host.h"
#include "services/shardhost/kv/kv.h"
#include "services/shardhost/replica/log_clock.h"
#include "services/shardhost/membership/peer_addresses.h"

enum replica_state {
    REPLICA_RUNNING,
    REPLICA_QUARANTINED, /* its tables or its log are damaged: it answers nothing until they are
                        * repaired */
    REPLICA_REPAIRING,   /* the same, but its group has other replicas: it votes and takes entries,
                        * and raft asks for a checkpoint */
    REPLICA_REMOVED, /* the group does not count on it any more: it is being deleted (destroy.c) */
};

/* A move that was asked for (replica_repair.h).  A new leader cannot know of one: `to` is 0. */
struct replica_move {
    uint64_t from; /* stores */
    uint64_t to;
    uint64_t until_us; /* it is forgotten then */
};
#define REPLICA_MOVE_US (10 * NK_US_PER_SEC)

struct replica {
    struct host *host;
    uint32_t shard_id;
    enum replica_state state;
    struct lsm_db *db; /* NULL, like the next two: quarantined at the start */
    struct kv *kv;
    struct raft_node *raft;
    struct shard_metrics *metrics; /* NULL until the replica is written or quarantined */
    struct nk_list link;           /* host->shards */
    struct nk_list deferring;      /* host->deferring */
    struct nk_heap_node timer;     /* next raft tick; order in us */

    raft_id replica_id;
    struct nk_list unkept;      /* host->unkept */
    uint64_t unkept_persist_id; /* what raft is told then */

    struct nk_list applying;    /* host->applying */
    struct nk_list sending;     /* host->sending or host->telling */
    struct nk_list unconfirmed; /* host->unconfirmed */
    struct nk_list snapshots;   /* host->snapshots */
    struct nk_list lacking;     /* host->lacking */
    const struct raft_due *due; /* the appends that have to leave; raft's, until its next step */
    size_t due_count;

    /* Snapshots: what raft said last, until its next step, and what is done about it. */
    bool checkpoint_wanted;
    const struct raft_checkpoint *checkpoint_named;
    struct checkpoint *checkpoint; /* of a leader (snapshot_source.c) */
    struct pull *pull;             /* of a follower (snapshot_receiver.c) */
    struct held *held;             /* for a backup (backup_ops.c) */
    uint64_t compacted_for;        /* the last operation that asked for a compaction */
    bool installing;               /* nothing is applied meanwhile */

    bool leads;
    size_t members_told;   /* how many the group had when gossip was last told */
    uint32_t lost_told;    /* which of them had lost their data */
    uint32_t copying_told; /* which of them were getting it */
    bool written_reported; /* replica_is_written at the time of the last report to gossip */

    /* The number of members whose node ID was known at the last report to gossip. */
    size_t named_members_reported;

    struct replica_move move;
    uint32_t ids_given;    /* to new replicas, in this term */
    bool transferring;     /* it leads, but hands over: writes wait for the next leader */
    bool may_lead;         /* it leads, is the only member, or the first candidate of a new group:
                            * requests wait for it */
    uint64_t leader_store; /* 0: no leader is known */
    raft_term term;
    raft_term leader_term; /* the last one with a known leader */
    raft_term term_staged; /* term and vote as last staged in the log */
    raft_id vote_staged;
    size_t entry_bytes;      /* its part of host->entry_bytes */
    uint64_t hand_over_us;   /* before that it does not look for a better leader again */
    size_t retained_bytes;   /* its part of host->retained_bytes ... */
    bool entries_awaited;    /* ... and whether a replica waits for them (peer_messages.c) */
    struct log_clock clock;  /* log time */
    raft_index clock_index;  /* the CLOCK under way; 0: none */
    uint64_t proposed_at_us; /* the oldest proposal that is not committed; 0: none */
    bool apply_paused;       /* the next entry needs something that is not there yet (apply.c) */
    bool apply_fetching;     /* a worker reads it */
    uint32_t apply_fetches;  /* so often has one done so for the next entry */

    /* Requests that wait. */
    struct nk_list deferred;            /* writes that are not proposed yet (write.c) */
    struct nk_list awaiting_leader;     /* in order of arrival */
    struct nk_list awaiting_apply;      /* writes and gets, by the index of the entry */
    struct nk_list awaiting_read_point; /* gets */
    struct nk_list awaiting_tables;     /* a read worker reads tables for them */

    size_t reads;   /* of tables under way (table_read.c, scrub.c) */
    size_t works;   /* flushes and compactions under way */
    bool tree_full; /* the last one found no room on the disk */
    bool paused;    /* it lacked space, files or memory: none begins until the next retry */
};

/* Of entries that are not applied; more cannot be proposed. */
#define REPLICA_ENTRY_BYTES_MAX ((size_t)(16 * NK_MIB))

#define SHARD_QUARANTINED_TEXT  "SHARD_QUARANTINED: the shard's data on its node is damaged"
#define SHARD_RESTORING_TEXT    "RESTORING: a restore of a backup into this cluster has not ended"

/* Where the tree of a shard is, below the root of the fs. */
void replica_directory(uint32_t shard, char *out, size_t size);

/* Proposes a write, which is answered when it has been applied.  On failure nothing has happened:
 * NK_NOT_LEADER; NK_BUSY: too many entries of the shard are not applied. */
NK_MUST_CHECK enum nk_err replica_propose(const struct request *write, enum kv_op op,
                                          const struct kv_stamp *stamp);

/* Proposes a command of this host, for whose outcome no client waits.  Errors as above. */
NK_MUST_CHECK enum nk_err replica_propose_own(struct replica *replica, enum kv_op op,
                                              struct nk_bytes request, raft_index *out_index);

/* The stamp of a command that is proposed now: log time, and the limits of idempotency keys. */
struct kv_stamp replica_stamp(const struct replica *replica);

/* Log time now.  The state machine is behind: its time is the last stamp that it has applied. */
uint64_t replica_time_ms(const struct replica *replica);

/* Proposes a CLOCK command if the log needs a new stamp although nothing is written:
 *   - Log time would otherwise be wrong after a restart or a failover (log_clock_needs_stamp).
 *   - So much has expired that a compaction would free space.
 * Called once a second for each shard, with the monotonic and the wall clock; costs a few
 * comparisons for each table. */
void replica_keep_time(struct replica *replica, uint64_t now_us, uint64_t wall_ms);

/* Feeds one event to raft and carries out what it asks for; the errors of raft_step.
 * *out_proposed (may be NULL): the index of the first payload that was proposed. */
enum nk_err replica_step(struct replica *replica, const struct raft_event *event,
                         raft_index *out_proposed);

/* The log is durable up to raft's `persist_id`. */
void replica_persisted(struct replica *replica, uint64_t persist_id);

void replica_tick(struct replica *replica); /* replica->timer is due */

/* Changes the members of the group to those of `wanted` (their `after`), one change at a time:
 * RAFT_EVENT_CONFIGURE.  NK_NOT_LEADER; NK_BUSY: try again later; NK_INVALID. */
NK_MUST_CHECK enum nk_err replica_configure(struct replica *replica,
                                            const struct raft_configuration *wanted);

/* Hands the leadership to the replica `successor`; 0: to the one that has most of the log.
 * NK_NOT_LEADER; NK_INVALID: it is no other voter. */
NK_MUST_CHECK enum nk_err replica_transfer(struct replica *replica, raft_id successor);

void replica_campaign(struct replica *replica);

/* Of a shard that is led here: tells gossip if a node has lost the data of its replica, and which
 * get it now; `copying` has bit i for member i. */
void replica_tell_repair(struct replica *replica, uint32_t copying);

/* The requests that wait for a leader are looked at again: there is one, or there will be none. */
void replica_serve_waiting(struct replica *replica);

/* Why the shard serves no clients: a restore is under way or awaited.  NULL: it does serve. */
const char *replica_closed_for_restore(const struct replica *replica);

/* Returns false only if this replica is known never to have applied a command. Such a replica has
 * no directory, no per-shard metrics and no row in /health. A replica whose tables cannot be opened
 * counts as written, and so does a replica that was flushed before the cluster reached 0.6.0. */
bool replica_is_written(const struct replica *replica);

/* Begins a checkpoint of a running replica. It contains all applied entries if no record is waiting
 * for a flush, and otherwise the flushed entries. The caller ends it with lsm_checkpoint_end. */
struct lsm_checkpoint *replica_begin_checkpoint(struct replica *replica);

/* Whether it runs, and its group has more replicas. */
bool replica_has_others(const struct replica *replica);

/* Returns whether the replica forms a quorum by itself. It must take part in its group. */
bool replica_is_sole_voter(const struct replica *replica);

/* Whether it takes part in its group: REPLICA_RUNNING or REPLICA_REPAIRING. */
bool replica_takes_part(const struct replica *replica);

/* Returns whether a leader may evict the member. That requires positive evidence: the cluster
 * registry marks its store as replaced or removed, or the store itself has reported that it no
 * longer has the replica. A store that the registry does not list is never lost. */
bool replica_member_is_lost(const struct replica *replica, const struct raft_member *member);

/* Returns the number of replicas that the group should have if there are enough stores. */
uint32_t replica_replication_factor(const struct replica *replica);

/* The node that leads the shard, as far as this one knows; "": none. */
const char *replica_leader_node(const struct replica *replica);

/* What gossip is told of the shard when this replica begins or ceases to lead it. */
void replica_describe(const struct replica *replica, struct nk_cluster_shard *out_info);

/* A copy of the get waits until raft has confirmed a read point and everything up to it has been
 * applied; then it is in host->ready.  On failure it does not wait: NK_NOT_LEADER. */
NK_MUST_CHECK enum nk_err replica_await_read_point(const struct request *get);

/* A copy of the get waits until the entry `index` has been applied; then it is in host->ready. */
void replica_await_applied(const struct request *get, raft_index index);

/* What the get waited for has been applied: it goes on, and reads what is there. */
void replica_set_at_read_point(struct replica *replica, struct pending *get);

/* A copy of the get waits until a CLOCK command has moved log time; then it is in host->ready.  One
 * CLOCK at a time is under way and all gets share it.  It may be older than this call: a get that
 * finds log time still behind waits again.  On failure it does not wait, and *out_message is what
 * to answer: NK_NO_SPACE, NK_BUSY, NK_NOT_LEADER. */
NK_MUST_CHECK enum nk_err replica_await_clock(const struct request *get, const char **out_message);

/* Damage was found: answers what waits, refuses everything from now on, and says so to gossip, in
 * health and metrics.  `fault` is where it was found, as a rule lsm_last_fault. */
void replica_quarantine(struct replica *replica, enum nk_err err, const char *while_doing,
                        const struct lsm_fault *fault);

/* The replica is no member any more: answers what waits, and takes part in nothing.  It does not
 * lead. */
void replica_end(struct replica *replica);

/* Tells raft which checkpoints a REPLICA_REPAIRING can take: tables never go back. */
void replica_ask_repair(struct replica *replica);

/* Answers a request to a shard that is not REPLICA_RUNNING: other replicas may serve it. */
void replica_refuse_damaged(const struct replica *replica, struct caller caller);

/* Opens the state machine anew, after the tables were replaced by a checkpoint that ends at
 * `index`.  Fails like kv_open; then the shard is quarantined. */
NK_MUST_CHECK enum nk_err replica_reopen(struct replica *replica, raft_index index);

/* Fails the requests that wait for entries up to `index`, which a checkpoint has replaced. */
void replica_fail_skipped(struct replica *replica, raft_index index);

/* Drops requests whose deadline has passed. */
void replica_expire(struct replica *replica, uint64_t now_us);
