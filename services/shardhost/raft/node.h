#pragma once

/* The parts of a node and what its files call in each other.
 *
 *   node.c       open, close, status
 *   step.c       raft_step: one event in, one ready out
 *   election.c   who campaigns when; votes; leaders found and lost
 *   lead.c       a leader's term: begin, propose, commit, change members, hand over, end
 *   replicate.c  a leader's appends and the replies to them
 *   follow.c     a follower's side of that
 *   lease.c      what liveness says: support, leases, reads
 *   log, membership, persists, progress: the data they work on
 *
 * A step only changes state and queues messages; step.c turns that into the ready.  The comments
 * name the rules of liveness/README.md where they are applied. */

#include "common/base/prng.h"

#include "log.h"
#include "membership.h"
#include "persists.h"
#include "progress.h"
#include "raft.h"

/* Terms and indexes from the network beyond this are garbage; below it nothing overflows. */
#define RAFT_NUMBER_LIMIT ((uint64_t)1 << 62)

/* A replica and where it is; id 0: none. */
struct raft_replica {
    raft_id id;
    uint64_t store;
};

/* What a follower knows from its leader; void without one. */
struct raft_following {
    struct raft_replica leader;
    uint64_t epoch;    /* of the support for its store when the last append came (G2) */
    raft_index agreed; /* the log is the leader's up to here */
    raft_index told;   /* the leader's commit index, as told ... */
    uint64_t stream;   /* ... in this stream; in another one it does not count (L5) */
    bool full;         /* entries were refused for want of room (G10) */
    bool must_ask;     /* reopened: the next step asks for an append (G13) */

    /* Set once the leader has sent a commit index of its own term. Only the replies to heartbeats
     * after `established_heartbeat` prove that this replica is up to date (R3). */
    bool established;
    uint64_t established_heartbeat;
};

/* For R3 while applies always lag a little: once `index` is applied, the state is not older than
 * `sample_ms`. */
struct raft_freshness {
    raft_index index; /* 0: no sample */
    uint64_t sample_ms;
    uint64_t reached_ms;
};

/* A leader's state; void in other roles. */
struct raft_leading {
    raft_index first;            /* the first entry of its term */
    uint64_t give_up_ms;         /* without a commit in the term: check the support then (G6) */
    raft_id successor;           /* gets the leadership once it has the whole log; 0: none (C3) */
    uint64_t transfer_ms;        /* until then */
    raft_index checkpoint_begun; /* the next checkpoint will end here or later; 0: none is made */
    struct raft_progress *followers;
    struct raft_due *due; /* room for one a follower */
    size_t count;
    size_t capacity;
};

struct raft_node {
    struct raft_options options; /* constant after raft_open, but for the budget */
    struct nk_prng prng;
    uint64_t now_ms; /* of the newest step */

    raft_term term;
    raft_id voted_for;       /* in `term`; 0: no vote given */
    bool hard_state_changed; /* in this step: term or voted_for */
    uint64_t hard_state_id;  /* the persist id that carries term and voted_for */
    struct raft_log log;
    struct raft_persists persists;
    bool damaged;      /* the state machine is lost: nothing is applied */
    raft_index tables; /* if damaged: it can only be replaced by one that ends here or later */

    struct raft_configuration applied_configuration; /* as of log.applied */
    struct raft_configuration configuration;         /* in force: the last one in the log */
    raft_index configuration_index;                  /* of its entry; 0: not in this log */

    enum raft_role role;
    struct raft_following following; /* leader.id 0: a follower without a leader */
    raft_term no_room_term; /* its leader sends no entries until this replica asks (G10); 0: none */
    struct raft_leading leading;
    struct raft_freshness fresh;
    struct raft_checkpoint *checkpoint; /* leader: named to followers; follower: to pull; or NULL */

    /* Campaigns.  Votes: one bit a member, by position in `configuration`. */
    uint64_t campaign_ms;          /* no leader: campaign then; else UINT64_MAX */
    bool campaigned;               /* or voted, since the last commit of a new term */
    uint32_t failures;             /* campaigns and votes before that one; bounded */
    bool asks_pre_votes;           /* and counts them */
    uint32_t pre_votes;            /* of others */
    uint32_t votes;                /* of others, in `term` */
    struct raft_replica candidate; /* gets this vote once it is durable; 0: it has it */

    struct raft_message *messages; /* of the running step; entries are filled in when it ends */
    size_t message_count;
    size_t message_capacity;
};

/* ---- step.c ---- */

/* Queues a message from this replica in its term; the caller fills in the rest. */
struct raft_message *raft_send(struct raft_node *node, enum raft_message_type type,
                               struct raft_replica to);

/* Whether term and voted_for are durable. */
static inline bool raft_hard_state_durable(const struct raft_node *node)
{
    return !node->hard_state_changed && node->hard_state_id <= node->persists.done;
}

/* ---- election.c ---- */

/* Enters `term` >= node->term as a follower without a leader.  A leader resigns. */
void raft_enter_term(struct raft_node *node, raft_term term);

/* The replica has lost its leader, or found none: it waits for its turn to campaign. */
void raft_leader_lost(struct raft_node *node);

/* An entry of the current term was committed: campaigns are worth their time again. */
void raft_campaign_succeeded(struct raft_node *node);

void raft_campaign(struct raft_node *node);
void raft_skip_terms(struct raft_node *node, raft_term term);
void raft_election_persisted(struct raft_node *node);
void raft_election_stream_began(struct raft_node *node, uint64_t store);
void raft_receive_pre_vote(struct raft_node *node, const struct raft_message *message);
void raft_receive_pre_vote_reply(struct raft_node *node, const struct raft_message *message);
void raft_receive_vote(struct raft_node *node, const struct raft_message *message);
void raft_receive_vote_reply(struct raft_node *node, const struct raft_message *message);
void raft_receive_resign(struct raft_node *node, const struct raft_message *message);

/* ---- lead.c ---- */

void raft_lead(struct raft_node *node); /* the vote is won and durable */

/* Stops leading and says so to all followers (G7); `successor` 0: none. */
void raft_resign(struct raft_node *node, raft_id successor);

/* Whether a leader has committed an entry of its term. */
bool raft_established(const struct raft_node *node);

/* A follower has more on disk, or support may have begun or ended: commits what a quorum has. */
void raft_leader_review(struct raft_node *node);
void raft_leader_tick(struct raft_node *node);
uint64_t raft_leader_next_tick(const struct raft_node *node);
NK_MUST_CHECK enum nk_err raft_propose(struct raft_node *node, const struct nk_bytes *payloads,
                                       size_t count, raft_index *out_first);
NK_MUST_CHECK enum nk_err raft_configure(struct raft_node *node,
                                         const struct raft_configuration *wanted);
NK_MUST_CHECK enum nk_err raft_transfer(struct raft_node *node, raft_id successor);

/* ---- replicate.c ---- */

/* The progress of a replica; NULL: it is no follower. */
struct raft_progress *raft_follower(const struct raft_node *node, raft_id id);

/* Members, and others that ask for their leader (G9), are followers.  NULL: there are too many. */
struct raft_progress *raft_follower_add(struct raft_node *node, struct raft_replica replica);
void raft_followers_update(struct raft_node *node); /* the members have changed */
void raft_followers_forget(struct raft_node *node);
void raft_release(struct raft_node *node); /* applied entries that no follower needs */
void raft_leader_send(struct raft_node *node, uint64_t store, size_t bytes_max);
void raft_leader_stream_began(struct raft_node *node, uint64_t store);
size_t raft_leader_find_due(const struct raft_node *node); /* writes leading.due */
bool raft_leader_wants_older(const struct raft_node *node);
void raft_leader_send_older(struct raft_node *node, const struct raft_older *older);
bool raft_leader_wants_checkpoint(const struct raft_node *node);
void raft_leader_checkpoint(struct raft_node *node, const struct raft_checkpoint *checkpoint);
void raft_receive_append_reply(struct raft_node *node, const struct raft_message *message);

/* ---- follow.c ---- */

void raft_receive_append(struct raft_node *node, const struct raft_message *message);
void raft_follower_stream_began(struct raft_node *node, uint64_t store);

/* Tells the leader what the log has, and asks it for an append (L5, G10, G13). */
void raft_ask_append(struct raft_node *node);
void raft_follower_persisted(struct raft_node *node);
void raft_follower_applied(struct raft_node *node);
void raft_install(struct raft_node *node, const struct raft_checkpoint *checkpoint);

/* ---- lease.c ---- */

/* The epoch of this store's support for another one, which starts if need be (G2). */
uint64_t raft_give_support(const struct raft_node *node, uint64_t store);
uint64_t raft_stream(const struct raft_node *node, uint64_t store);

/* P5: the store does not know what it supported before its restart. */
uint64_t raft_votes_from_ms(const struct raft_node *node);

/* Whether the follower's store supports this leader now. */
bool raft_supported_by(const struct raft_node *node, raft_id id);

/* Returns whether a quorum of `configuration` supports this leader, with or without a lease. */
bool raft_has_support(const struct raft_node *node, const struct raft_configuration *configuration);

/* Returns the time until which no other leader can be elected (G3). */
uint64_t raft_lease_until_ms(const struct raft_node *node);

/* Returns the time that is added to the group's timeouts for its most distant voter (P10). */
uint64_t raft_allowance_ms(const struct raft_node *node);

/* Must be called before and after a follower processes an append, respectively. */
void raft_freshness_sample(struct raft_node *node);
void raft_freshness_told(struct raft_node *node);
void raft_freshness_applied(struct raft_node *node);

/* ---- node.c ---- */

/* The log has changed from `first` on: finds the configuration in force. */
void raft_configuration_update(struct raft_node *node, raft_index first);
void raft_checkpoint_set(struct raft_node *node, const struct raft_checkpoint *checkpoint);
bool raft_node_check(const struct raft_node *node);
