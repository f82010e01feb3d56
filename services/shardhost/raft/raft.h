#pragma once

/* Raft as a function: (state, event, now) -> (state', ready).
 *
 * One node of this library is one replica of one group.  It keeps term, vote, log and membership.
 * Heartbeats, support for a leader and leases belong to pairs of stores, not to groups: the replica
 * asks liveness/.  So an idle group sends nothing and has no timer.
 *
 * No I/O, clock, thread, global or hidden randomness: the host passes `now_ms` and a seed, so the
 * same events give the same readies on every machine.
 *
 * Source: Ongaro, "Consensus: Bridging Theory and Practice", 2014 ("thesis" below).  Rules with a
 * letter (G2, C1 ...) are those of liveness/README.md. */

#include "common/base/buf.h"
#include "common/base/err.h"
#include "common/base/text.h"

struct liveness;

typedef uint64_t raft_index; /* 1-based; 0 means "none" */
typedef uint64_t raft_term;  /* 0 means "before any term" */
typedef uint64_t raft_id;    /* a replica; unique for all time, never reused; 0 means "none" */

/* ---- Membership ---- */

#define RAFT_VOTERS_MAX  ((size_t)7)  /* in one configuration */
#define RAFT_MEMBERS_MAX ((size_t)16) /* of a joint one, with learners */

enum raft_membership {
    RAFT_NO_MEMBER,
    RAFT_LEARNER, /* gets the log, does not vote */
    RAFT_VOTER,
};

/* A joint configuration (thesis 4.3) has members whose `before` and `after` differ; then decisions
 * need a majority of the voters before and one of the voters after. */
struct raft_member {
    raft_id id;
    uint64_t store; /* the data directory that holds the replica */
    enum raft_membership before;
    enum raft_membership after;
};

struct raft_configuration {
    struct raft_member members[RAFT_MEMBERS_MAX];
    size_t count;
};

/* ---- Entries and messages ---- */

enum raft_entry_kind {
    RAFT_ENTRY_NOOP = 1,          /* a leader's first entry of its term (thesis 6.4); empty */
    RAFT_ENTRY_COMMAND = 2,       /* for the state machine */
    RAFT_ENTRY_CONFIGURATION = 3, /* raft_configuration_encode; in force once it is in the log */
};

struct raft_entry {
    raft_index index;
    raft_term term;
    enum raft_entry_kind kind;
    struct nk_bytes payload;
};

#define RAFT_ENTRY_BYTES (sizeof(struct raft_entry)) /* what an entry costs besides its payload */

/* A state of the state machine that a leader's host keeps as files, until it names another one. */
struct raft_checkpoint {
    uint64_t id;                             /* chosen by that host; 0: none */
    raft_index index;                        /* the last entry that it contains */
    raft_term term;                          /* of that entry */
    struct raft_configuration configuration; /* as of that entry */

    /* Raft passes these fields from the leader's host to the follower's without interpreting them:
     * the size of the files (0 if unknown), and whether no entry up to `index` is a command. */
    uint64_t size_bytes;
    bool never_written;
};

enum raft_message_type {
    RAFT_MESSAGE_PRE_VOTE = 1, /* thesis 9.6; does not raise terms */
    RAFT_MESSAGE_PRE_VOTE_REPLY = 2,
    RAFT_MESSAGE_VOTE = 3,
    RAFT_MESSAGE_VOTE_REPLY = 4,
    RAFT_MESSAGE_APPEND = 5,
    RAFT_MESSAGE_APPEND_REPLY = 6,
    RAFT_MESSAGE_RESIGN = 7, /* the sender does not lead in `term`, or not any more (G7, G8) */
};

/* Fields that a type does not use are 0. */
struct raft_message {
    enum raft_message_type type;
    raft_id from;
    raft_id to;
    uint64_t from_store; /* received: as the link says, not the message */
    uint64_t to_store;
    raft_term term;

    bool reject;          /* replies to votes */
    bool leader_resigned; /* vote: the leader of the term before has asked for it (C3) */
    raft_id successor;    /* resign: campaigns at once; 0: none (C3) */

    raft_index index;     /* vote: last entry; append: the entry before; append reply: see below */
    raft_term index_term; /* of the entry `index` */
    raft_index commit;    /* append */

    /* Append reply.  The logs agree up to `index`.  If the follower lacks the entry before those of
     * the append, `refused` is that entry, and `index` the last one that may agree. */
    raft_index refused; /* 0: not refused */
    raft_index durable; /* <= index; what the follower has on disk */
    uint64_t epoch;     /* of its support for the leader's store (G2); 0: it does not follow */
    bool no_room;       /* takes no entries until it sends send_append (G10) */
    bool gone;          /* the replica does not exist (G10) */
    bool send_append;   /* to be answered with an append, even an empty one (L5, G10, G13) */
    raft_index needs;   /* its tables are damaged: it needs a checkpoint that ends here or later
                         * (S1); 0: they are not */

    /* The configuration that the group began with, as long as the sender knows of no committed
     * entry: the receiving host may have to create its replica with it.  NULL: none. */
    const struct raft_configuration *first_configuration;

    /* Append: the members of the group, committed and without a change under way, if the receiver
     * may have to learn that its replica is none of them: see raft_removes.  NULL: not said. */
    const struct raft_configuration *members;
    const struct raft_checkpoint *checkpoint; /* append: the follower needs it (S1); NULL: none */
    const struct raft_entry *entries;         /* append; index + 1 onward */
    size_t entry_count;
};

/* ---- Open ---- */

struct raft_options {
    raft_id id;
    uint64_t store;            /* of this replica */
    struct liveness *liveness; /* of this host, outlives the node; NULL: it has no peers */
    uint32_t shard;            /* decides whose turn it is to campaign */
    uint64_t seed;             /* jitter of campaigns; same seed, same run */
    uint32_t heartbeat_ms;     /* the settings of liveness/ */
    uint32_t election_timeout_min_ms;
    uint32_t election_timeout_max_ms;
    uint32_t entries_per_append_max;
    size_t unapplied_bytes_max; /* see raft_set_budget */
    size_t retained_bytes_max;
    uint64_t retained_entries_max; /* applied entries kept for other replicas; 0: any number */
    bool older_entries;            /* the host may have entries that are no longer in memory */
};

/* The state of a replica before it was closed. */
struct raft_restore {
    raft_term term;
    raft_id voted_for;
    raft_index applied;     /* state machine's position: entries up to here are in it for good */
    raft_term applied_term; /* their last term */
    bool damaged;           /* the state machine is lost; `applied` is where the log begins */
    struct raft_configuration configuration; /* as of `applied`; of a new group: the first one;
                                              * empty: it will learn the members from its leader */
    const struct raft_entry *entries;        /* applied + 1 onward, contiguous; copied */
    size_t entry_count;

    /* The replica was closed in this same process: what raft_get_status said then (G13).  It keeps
     * the leader if support for its store has not ended meanwhile. */
    raft_id leader;
    uint64_t leader_store;
    uint64_t leader_epoch;
};

struct raft_node;

/* Options and restore are copied.  Asserts what the host computed itself (contiguous entries,
 * options in range).  The host gives it a tick at once.  Caller closes; a leader resigns before
 * (RAFT_EVENT_RESIGN). */
void raft_open(const struct raft_options *options, const struct raft_restore *restore,
               uint64_t now_ms, struct raft_node **out_node);
void raft_close(struct raft_node **node);

/* Bounds the memory for entries.  `unapplied_bytes`: a leader refuses proposals beyond it, a
 * follower takes no more entries while it has some to apply.  `retained_bytes`: applied entries
 * kept for other replicas, which otherwise need a checkpoint.  A group with one member keeps none.
 * In force from the next step on. */
void raft_set_budget(struct raft_node *node, size_t unapplied_bytes, size_t retained_bytes);

/* ---- Steps ---- */

enum raft_event_type {
    RAFT_EVENT_TICK,      /* time has passed; nothing else */
    RAFT_EVENT_MESSAGE,   /* from another replica; never trusted */
    RAFT_EVENT_PROPOSE,   /* commands from clients; leader only */
    RAFT_EVENT_PERSISTED, /* the host made everything up to ready.persist_id durable */
    RAFT_EVENT_APPLIED,   /* the state machine has taken entries up to `index` */
    RAFT_EVENT_SEND,      /* the append for the replica on a store may leave now: see raft_due */
    RAFT_EVENT_OLDER,     /* leader: entries for a follower that the host has read from its log */

    /* What liveness says about a store that holds another replica of the group. */
    RAFT_EVENT_STREAM_BEGAN,        /* L5 */
    RAFT_EVENT_SUPPORT_GIVEN_ENDED, /* P3 */
    RAFT_EVENT_SUPPORT_RECEIVED,    /* it answered a heartbeat, or its support ended (G4, G5).  A
                                     * leader whose status says `established` needs only the
                                     * latter */

    /* Wishes of the host. */
    RAFT_EVENT_CAMPAIGN,   /* campaign now if that is allowed */
    RAFT_EVENT_CONFIGURE,  /* change the members; leader only */
    RAFT_EVENT_TRANSFER,   /* hand over the leadership, once the successor has the whole log */
    RAFT_EVENT_RESIGN,     /* stop leading at once */
    RAFT_EVENT_SKIP_TERMS, /* a leader of a term below u.term resigns, and campaigns for that one */

    /* Checkpoints (S1 to S3). */
    RAFT_EVENT_CHECKPOINT_BEGUN, /* leader: the host makes one, as ready.checkpoint_wanted asked,
                                  * that will contain all that is applied now */
    RAFT_EVENT_CHECKPOINT,       /* leader: it is there; NULL: the one that was there is gone */
    RAFT_EVENT_INSTALLED,        /* follower: the state machine is now that of the checkpoint */
    RAFT_EVENT_DAMAGED,          /* the state machine is lost: it needs a checkpoint; said again if
                            * `tables` has grown */
};

/* What raft_next_lack asks for: entries of this log, from the first one that the follower lacks on.
 * They stay in place until the next step. */
struct raft_older {
    uint64_t store;
    raft_term previous_term; /* of the entry before them */
    const struct raft_entry *entries;
    size_t count; /* 0: the host does not have them any more, so the follower gets a checkpoint */
};

struct raft_event {
    enum raft_event_type type;
    union {
        const struct raft_message *message;
        struct {
            const struct nk_bytes *payloads; /* copied */
            size_t count;
        } propose;
        uint64_t persist_id;
        raft_index applied;
        raft_index tables; /* damaged: the checkpoint has to end here or later; 0: anywhere */
        struct {
            uint64_t store;
            size_t bytes_max; /* entries take no more, but for a single one; 0: no entries */
        } send;
        struct raft_older older;
        uint64_t store;                                 /* the events of liveness */
        const struct raft_configuration *configuration; /* the members wanted, in `after` */
        raft_term term;
        raft_id successor;                        /* 0: the voter that has most of the log */
        const struct raft_checkpoint *checkpoint; /* copied */
    } u;
};

/* An append waits for the replica on `store`; RAFT_EVENT_SEND makes it.  So what a turn of the host
 * proposes leaves as one append, and the host bounds what is in flight to a store. */
struct raft_due {
    uint64_t store;
    bool now; /* true: before the turn ends.  false: before the next heartbeat reply leaves for the
               * store, or the next heartbeat that says `hears_you` (G11) */
};

/* What the host has to do after a step:
 *   - messages may leave at once, also while the disk works.  Votes and acknowledgements are not
 *     among them before the host has reported what they promise.  Messages to one store leave in
 *     the order in which they were produced;
 *   - if persist_id != 0, make durable: term and voted_for, then entries.  Entries start at the
 *     first index that is new or overwritten: what the disk has from there on is void.  Then report
 *     RAFT_EVENT_PERSISTED with this persist_id; ids grow, and one report covers all smaller ones.
 * All pointers are borrowed until the next raft_step. */
struct raft_ready {
    const struct raft_message *messages;
    size_t message_count;

    uint64_t persist_id; /* 0: nothing to persist */
    raft_term term;
    raft_id voted_for;
    const struct raft_entry *entries;
    size_t entry_count;

    const struct raft_due *due; /* as of now, not only of this step */
    size_t due_count;
    bool older_wanted;      /* leader: raft_next_lack says what followers need */
    bool checkpoint_wanted; /* leader: a follower needs a new one: RAFT_EVENT_CHECKPOINT */
    const struct raft_checkpoint *checkpoint; /* leader: followers pull it, so the host keeps it.
                                               * Follower: pull it from the leader's store, then
                                               * RAFT_EVENT_INSTALLED.  NULL: neither */
    raft_index proposed_first; /* PROPOSE: index of the first payload, all in `term` */
    uint64_t next_tick_ms;     /* absolute, same clock as now_ms; UINT64_MAX: no need */
};

/* Advance the replica by one event.
 *
 * A host whose log has waited 1 s for a sync gives no ticks to replicas that do not lead (P7).
 *
 * `now_ms`  never less than in the previous call (asserted); the clock that liveness gets, too.
 * Returns   NK_OK; otherwise nothing has changed:
 *           NK_NOT_LEADER (propose, configure, transfer);
 *           NK_BUSY (propose: the budget is used up, or a transfer is under way; configure: the
 *           last change is not committed, or the new voters do not follow yet);
 *           NK_INVALID (configure: no voter, or too many; transfer: the successor is no voter).
 *           *out_ready is written in every case.
 *           Messages from the network never cause an assertion. */
NK_MUST_CHECK
enum nk_err raft_step(struct raft_node *node, const struct raft_event *event, uint64_t now_ms,
                      struct raft_ready *out_ready);

/* ---- Apply ---- */

/* The next entries for the state machine, in order, at most `count_max`: committed, and durable
 * here.  The host applies some or all and reports the last with RAFT_EVENT_APPLIED.  Only those of
 * RAFT_ENTRY_COMMAND have a meaning for it.  *out_entries is borrowed until the next step, payloads
 * until they are reported.  Returns their number. */
size_t raft_committed(const struct raft_node *node, size_t count_max,
                      const struct raft_entry **out_entries);

/* Whether a pulled checkpoint that ends at `index` may be installed: a late one must not take back
 * what has been applied (S2). */
bool raft_may_install(const struct raft_node *node, raft_index index);

/* The configuration as of the applied index, for checkpoints and the next raft_restore. */
const struct raft_configuration *raft_applied_configuration(const struct raft_node *node);

/* ---- Reads ---- */

/* A linearizable read (R2): the replica led after the read had arrived. */
struct raft_read {
    raft_term term;
    uint64_t heartbeat; /* later ones must be answered */
    raft_index index;   /* serve once this is applied */
};

/* Begins a read; the host then lets liveness ask the stores of the voters (liveness_ask).
 * NK_NOT_LEADER. */
NK_MUST_CHECK enum nk_err raft_read_begin(const struct raft_node *node, struct raft_read *out_read);

/* NK_OK: confirmed; NK_WOULD_BLOCK: not yet, look again after the next heartbeat reply;
 * NK_NOT_LEADER: leadership was lost, ask the new leader.  A read that began earlier is confirmed
 * no later. */
NK_MUST_CHECK enum nk_err raft_read_check(const struct raft_node *node,
                                          const struct raft_read *read);

/* A follower's state is not older than this time (R3); 0: not known. */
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
    raft_id leader; /* 0: not known */
    uint64_t leader_store;
    uint64_t leader_epoch; /* follower: of this store's support for the leader's (G2) */
    raft_index last;
    raft_index persisted; /* commit may run ahead of it, never the other way on one voter */
    raft_index commit;
    raft_index applied;
    bool established; /* leader that has committed an entry of its term */
    bool lease_valid; /* established, and a quorum supports it now: it may answer reads without
                       * asking, once `commit` is applied (R1) */
    /* The leader holds its lease, or held it within the last two round trips. On a slow network,
     * this is the best evidence of leadership that is available without waiting. Reads must not
     * rely on it. */
    bool confirmed;
    bool transferring;      /* leader that takes no proposals, since it hands over (C3) */
    size_t unapplied_bytes; /* entries above `applied`: payloads and RAFT_ENTRY_BYTES for each */
    size_t retained_bytes;  /* entries up to `applied` */
};

void raft_get_status(const struct raft_node *node, uint64_t now_ms, struct raft_status *out_status);

/* Leader: whether a follower whose store is alive now lacks entries that are applied here, or needs
 * a checkpoint.  The host makes none for followers that are away. */
bool raft_entries_awaited(const struct raft_node *node);
bool raft_checkpoint_awaited(const struct raft_node *node);

/* A follower that lacks entries which are no longer in memory. */
struct raft_lack {
    uint64_t store;
    raft_index next;  /* the first entry that it was not sent */
    raft_index match; /* it has the log up to here on disk */
    bool open;        /* it takes entries now */
};

/* Leader: the next such follower from number *position on, which moves; false: there is none.  The
 * host passes it the entries with RAFT_EVENT_OLDER. */
bool raft_next_lack(const struct raft_node *node, size_t *position, struct raft_lack *out_lack);

/* Leader: up to where the replica, or this one, has the log on disk; 0: not known. */
raft_index raft_match(const struct raft_node *node, raft_id id);

/* Leader: whether the replica, or this one, gets its entries from memory.  One that needs older
 * ones, or a checkpoint, may take minutes to acknowledge a new entry. */
bool raft_keeps_up(const struct raft_node *node, raft_id id);

/* Returns whether this leader is replicating to the given member normally: the member has responded
 * on the current connection, receives its entries from memory and needs no snapshot. Returns true
 * for the leader itself. */
bool raft_is_replicating(const struct raft_node *node, raft_id id);

/* Leader: the replica is behind, or its tables are damaged (S1). */
bool raft_needs_checkpoint(const struct raft_node *node, raft_id id);

/* Leader: the host of the replica has answered that it does not exist (G10). */
bool raft_is_gone(const struct raft_node *node, raft_id id);

/* The configuration in force: the last one in the log. */
const struct raft_configuration *raft_current_configuration(const struct raft_node *node);

/* Whether the members for which `counts` is true, by position, include a quorum. */
bool raft_has_quorum(const struct raft_configuration *configuration, const bool *counts);

/* ---- For the host ---- */

/* The answer to a message for a replica that is not open here; `exists`: it will be (G8, G10).
 * False: none. */
bool raft_answer_absent(const struct raft_message *message, bool exists,
                        struct raft_message *out_reply);

/* Whether the message says that the replica `id`, whose term is `term`, is not a member any more.
 * Then its host deletes it: ids are given once, so it will never be one again.  The message may be
 * for a later replica on the same store, which waits until this one has gone.  False if `id` is 0:
 * the replica does not know itself. */
bool raft_removes(const struct raft_message *message, raft_id id, raft_term term);

/* A configuration as payload of its entry.  Format: membership.c. */
void raft_configuration_encode(const struct raft_configuration *configuration, struct nk_buf *out);
NK_MUST_CHECK bool raft_configuration_decode(struct nk_bytes payload,
                                             struct raft_configuration *out_configuration);

/* One line for traces, scripts and `norikvctl inspect`. */
void raft_describe(const struct raft_node *node, struct nk_text *out);
void raft_describe_message(const struct raft_message *message, struct nk_text *out);
