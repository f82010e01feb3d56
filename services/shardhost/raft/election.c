/* Elections: who campaigns when, and votes.
 *
 *     follower --its turn--> pre-candidate --a quorum would vote--> candidate
 *     candidate --a quorum of votes, own vote durable--> leader (raft_lead)
 *     any --an append of this or a later term--> follower
 *
 * Support for a node lapses once, and then all groups that followed it elect.  So that votes do not
 * split, the voters take turns: with R = election_timeout_max_ms - election_timeout_min_ms plus two
 * round trips to the most distant voter, the k-th of n campaigns after k * R / n and a short random
 * time. The shard number determines which voter is first.
 * After a vote or a campaign a replica waits R to 2R, and twice as long after each one that
 * brought no commit: syncs may take longer than R.  Voters count with the candidate, so that no
 * other one begins while it waits for the last vote.
 *
 * Two that ask for pre-votes at the same time would split the votes, too: the one with the higher
 * id waits for its next turn.
 *
 * Requests for votes leave before the candidate's own vote is durable, so a lost leader costs one
 * sync and not two.  The candidate leads only after that sync, and campaigns for no other term
 * before (G12).  If it crashes first, it may campaign again in the same term; replies to the first
 * campaign were for its former incarnation and are dropped. */

#include "node.h"

#include "common/base/assert.h"
#include "common/base/injected_bug.h"
#include "common/base/units.h"

#define RAFT_FAILURES_MAX ((uint32_t)4) /* waits grow at most 16-fold */

static uint64_t random_ms(struct raft_node *node, uint64_t min, uint64_t max);
static void wait_for_turn(struct raft_node *node, raft_id lost);
static void wait_after_campaign(struct raft_node *node);
static void count_campaign(struct raft_node *node);
static void ask_for_votes(struct raft_node *node, enum raft_message_type type, bool resigned);
static void stand(struct raft_node *node, bool leader_resigned);
static void count_pre_votes(struct raft_node *node);
static void count_votes(struct raft_node *node);
static bool is_quorum(const struct raft_node *node, uint32_t votes);
static void add_vote(const struct raft_node *node, uint32_t *votes, raft_id from);
static bool leads_alone(const struct raft_node *node);
static bool may_vote(const struct raft_node *node);
static bool up_to_date(const struct raft_node *node, const struct raft_message *message);

void raft_enter_term(struct raft_node *node, raft_term term)
{
    NK_ASSERT(term >= node->term);
    if (node->role == RAFT_ROLE_LEADER) {
        raft_resign(node, 0);
    } else if (node->following.leader.id != 0) {
        raft_leader_lost(node);
    }
    if (term > node->term) {
        node->term = term;
        node->voted_for = 0;
        node->hard_state_changed = true;
    }
    node->role = RAFT_ROLE_FOLLOWER;
    node->asks_pre_votes = false;
}

void raft_leader_lost(struct raft_node *node)
{
    raft_id lost = node->role == RAFT_ROLE_LEADER ? node->options.id : node->following.leader.id;
    node->role = RAFT_ROLE_FOLLOWER;
    node->following = (struct raft_following){0};
    wait_for_turn(node, lost);
}

/* Returns R, the length of a round of campaigns. */
static uint64_t round_ms(const struct raft_node *node)
{
    const struct raft_options *options = &node->options;
    return options->election_timeout_max_ms - options->election_timeout_min_ms +
           raft_allowance_ms(node);
}

/* The place of this replica among the voters without the lost leader, counted from number shard
 * mod n.  A leader that resigned comes last, and so does a replica that cannot do the work. */
static void wait_for_turn(struct raft_node *node, raft_id lost)
{
    const struct raft_configuration *configuration = &node->configuration;
    uint64_t count = 0;
    uint64_t place = UINT64_MAX;
    for (size_t i = 0; i < configuration->count; i++) {
        const struct raft_member *member = &configuration->members[i];
        if (raft_member_votes(member) && member->id != lost) {
            place = member->id == node->options.id ? count : place;
            count++;
        }
    }
    const struct raft_options *options = &node->options;
    uint64_t wait_ms = round_ms(node);
    if (place != UINT64_MAX && !node->damaged && !NK_BUG_INJECTED(campaigns_coincide)) {
        wait_ms = (place + count - options->shard % count) % count * wait_ms / count;
    }
    uint64_t from_ms = leads_alone(node) ? 0 : raft_votes_from_ms(node); /* P5 */
    node->campaign_ms = nk_max_u64(node->now_ms, from_ms) + wait_ms +
                        random_ms(node, options->heartbeat_ms / 8, options->heartbeat_ms / 4);
}

/* Replicas that campaign at the same time split the votes. */
static uint64_t random_ms(struct raft_node *node, uint64_t min, uint64_t max)
{
    return NK_BUG_INJECTED(campaigns_coincide) ? max : nk_prng_between(&node->prng, min, max);
}

static void wait_after_campaign(struct raft_node *node)
{
    uint64_t wait_ms = round_ms(node) << node->failures;
    node->campaign_ms = node->now_ms + random_ms(node, wait_ms, 2 * wait_ms);
}

/* Of this replica or of one that it votes for. */
static void count_campaign(struct raft_node *node)
{
    if (node->campaigned && node->failures < RAFT_FAILURES_MAX &&
        !NK_BUG_INJECTED(waits_do_not_grow)) {
        node->failures++;
    }
    node->campaigned = true;
}

void raft_campaign_succeeded(struct raft_node *node)
{
    node->campaigned = false;
    node->failures = 0;
}

void raft_election_stream_began(struct raft_node *node, uint64_t store)
{
    bool of_voter = false;
    for (size_t i = 0; i < node->configuration.count; i++) {
        const struct raft_member *member = &node->configuration.members[i];
        of_voter |= member->store == store && raft_member_votes(member);
    }
    if (!of_voter || node->failures == 0) {
        return;
    }
    raft_campaign_succeeded(node); /* the failures were the network's */
    if (node->campaign_ms != UINT64_MAX) {
        wait_after_campaign(node);
    }
}

/* ---- Candidates ---- */

void raft_campaign(struct raft_node *node)
{
    if (node->role == RAFT_ROLE_LEADER || node->following.leader.id != 0) {
        return; /* G1 */
    }
    bool alone = leads_alone(node);
    if (node->now_ms < raft_votes_from_ms(node) && !alone) {
        wait_for_turn(node, 0); /* P5 */
        return;
    }
    count_campaign(node);
    wait_after_campaign(node);
    /* G12: until its own vote is durable, it campaigns for no other term. */
    if (!raft_hard_state_durable(node)) {
        return;
    }
    if (alone || NK_BUG_INJECTED(no_pre_vote) || NK_BUG_INJECTED(late_vote_request_counts)) {
        stand(node, false);
        return;
    }
    ask_for_votes(node, RAFT_MESSAGE_PRE_VOTE, false);
    if (!raft_is_voter(&node->configuration, node->options.id) &&
        node->configuration_index <= node->log.commit) {
        return; /* C2, G9: it may not lead, and only looks for its leader */
    }
    if (node->role != RAFT_ROLE_CANDIDATE) {
        node->role = RAFT_ROLE_PRE_CANDIDATE;
    } /* G12: else it stays one, and late votes still count */
    node->asks_pre_votes = true;
    node->pre_votes = 0;
    count_pre_votes(node);
}

/* As if a message of the term before had come.  The followers hear of the resignation first, so
 * they are free to vote. */
void raft_skip_terms(struct raft_node *node, raft_term term)
{
    if (node->role != RAFT_ROLE_LEADER || term <= node->term || term >= RAFT_NUMBER_LIMIT) {
        return;
    }
    raft_enter_term(node, term - 1);
    if (raft_is_voter(&node->configuration, node->options.id)) {
        stand(node, false);
    }
}

/* P5: whether it is the only voter in every configuration from the last one that it knows to be
 * committed to the end of its log. */
static bool leads_alone(const struct raft_node *node)
{
    const struct raft_log *log = &node->log;
    if (!raft_is_sole_voter(&node->applied_configuration, node->options.id) ||
        !raft_is_sole_voter(&node->configuration, node->options.id)) {
        return false;
    }
    for (raft_index index = log->applied + 1; index < node->configuration_index; index++) {
        const struct raft_entry *entry = raft_log_at(log, index);
        struct raft_configuration configuration;
        if (entry->kind == RAFT_ENTRY_CONFIGURATION &&
            (!raft_configuration_decode(entry->payload, &configuration) ||
             !raft_is_sole_voter(&configuration, node->options.id))) {
            return false;
        }
    }
    return true;
}

static void ask_for_votes(struct raft_node *node, enum raft_message_type type, bool resigned)
{
    for (size_t i = 0; i < node->configuration.count; i++) {
        const struct raft_member *member = &node->configuration.members[i];
        if (member->id == node->options.id || !raft_member_votes(member)) {
            continue;
        }
        struct raft_message *ask =
            raft_send(node, type, (struct raft_replica){member->id, member->store});
        ask->term = type == RAFT_MESSAGE_PRE_VOTE ? node->term + 1 : node->term;
        ask->index = raft_log_last(&node->log);
        ask->index_term = raft_log_last_term(&node->log);
        ask->leader_resigned = resigned;
    }
}

static void stand(struct raft_node *node, bool leader_resigned)
{
    if (node->term + 1 >= RAFT_NUMBER_LIMIT) {
        return; /* a hostile replica used up the terms */
    }
    node->term++;
    node->voted_for = node->options.id;
    node->hard_state_changed = true;
    node->candidate = (struct raft_replica){node->options.id, node->options.store};
    node->role = RAFT_ROLE_CANDIDATE;
    node->asks_pre_votes = false;
    node->votes = 0;
    wait_after_campaign(node);
    ask_for_votes(node, RAFT_MESSAGE_VOTE, leader_resigned);
}

static void count_pre_votes(struct raft_node *node)
{
    if (node->asks_pre_votes && is_quorum(node, node->pre_votes)) {
        stand(node, false);
    }
}

static void count_votes(struct raft_node *node)
{
    bool own_vote_counts = /* G12 */
        raft_hard_state_durable(node) || NK_BUG_INJECTED(leads_before_own_vote);
    if (node->role == RAFT_ROLE_CANDIDATE && own_vote_counts && is_quorum(node, node->votes)) {
        raft_lead(node);
    }
}

/* Whether these members and this one are a quorum. */
static bool is_quorum(const struct raft_node *node, uint32_t votes)
{
    uint64_t values[RAFT_MEMBERS_MAX];
    for (size_t i = 0; i < node->configuration.count; i++) {
        bool self = node->configuration.members[i].id == node->options.id;
        values[i] = self || (votes >> i & 1) != 0;
    }
    return raft_quorum_value(&node->configuration, values) == 1;
}

static void add_vote(const struct raft_node *node, uint32_t *votes, raft_id from)
{
    size_t position = raft_member_position(&node->configuration, from);
    if (position < node->configuration.count) {
        *votes |= (uint32_t)1 << position;
    }
}

void raft_receive_pre_vote_reply(struct raft_node *node, const struct raft_message *message)
{
    if (!node->asks_pre_votes) {
        return;
    }
    if (message->reject) {
        if (message->term > node->term) {
            raft_enter_term(node, message->term);
        }
    } else if (message->term == node->term + 1) {
        add_vote(node, &node->pre_votes, message->from);
        count_pre_votes(node);
    }
}

void raft_receive_vote_reply(struct raft_node *node, const struct raft_message *message)
{
    if (node->role != RAFT_ROLE_CANDIDATE) {
        return;
    }
    if (message->term > node->term) {
        raft_enter_term(node, message->term);
    } else if (message->term == node->term && !message->reject) {
        add_vote(node, &node->votes, message->from);
        count_votes(node);
    }
}

/* ---- Voters ---- */

/* G1: a replica that has a leader does not vote.  P5. */
static bool may_vote(const struct raft_node *node)
{
    bool supports_leader = node->role == RAFT_ROLE_LEADER || node->following.leader.id != 0;
    return (!supports_leader || NK_BUG_INJECTED(vote_against_leader)) &&
           node->now_ms >= raft_votes_from_ms(node);
}

void raft_receive_pre_vote(struct raft_node *node, const struct raft_message *message)
{
    struct raft_replica from = {message->from, message->from_store};
    if (node->role == RAFT_ROLE_LEADER) {
        struct raft_progress *follower = raft_follower_add(node, from);
        if (follower != NULL && !NK_BUG_INJECTED(pre_vote_unanswered)) {
            follower->asked = true; /* G9 */
        }
        return;
    }
    bool waits_for_own_vote = /* G12 */
        node->role == RAFT_ROLE_CANDIDATE && !raft_hard_state_durable(node);
    bool grant = may_vote(node) && !waits_for_own_vote && message->term > node->term &&
                 up_to_date(node, message);
    if (grant && node->asks_pre_votes && message->from < node->options.id &&
        !NK_BUG_INJECTED(campaigns_coincide)) {
        node->asks_pre_votes = false;
        wait_after_campaign(node);
    }
    /* A grant carries the term that was asked for, which this node does not enter.  A refusal
     * carries this node's own term, so that a replica that is behind learns it. */
    struct raft_message *reply = raft_send(node, RAFT_MESSAGE_PRE_VOTE_REPLY, from);
    reply->term = grant ? message->term : node->term;
    reply->reject = !grant;
}

void raft_receive_vote(struct raft_node *node, const struct raft_message *message)
{
    if (message->leader_resigned && message->term == node->term + 1 &&
        node->following.leader.id != 0) {
        raft_leader_lost(node); /* C3 */
    }
    if (!may_vote(node) && !NK_BUG_INJECTED(late_vote_request_counts)) {
        return; /* G1: not even the term counts */
    }
    if (message->term > node->term) {
        raft_enter_term(node, message->term);
    }
    bool free_to_vote = node->voted_for == 0 || node->voted_for == message->from;
    struct raft_replica from = {message->from, message->from_store};
    if (message->term < node->term || !free_to_vote || !up_to_date(node, message)) {
        raft_send(node, RAFT_MESSAGE_VOTE_REPLY, from)->reject = true;
        return;
    }
    if (node->voted_for == 0) {
        node->voted_for = message->from;
        node->hard_state_changed = true;
        node->role = RAFT_ROLE_FOLLOWER;
        node->asks_pre_votes = false;
        count_campaign(node);
        wait_after_campaign(node);
    }
    node->candidate = from; /* the vote leaves when it is durable */
    raft_election_persisted(node);
}

void raft_election_persisted(struct raft_node *node)
{
    struct raft_replica candidate = node->candidate;
    if (candidate.id == 0 || !raft_hard_state_durable(node)) {
        return;
    }
    node->candidate = (struct raft_replica){0};
    if (candidate.id != node->voted_for) {
        return; /* that was in an earlier term */
    }
    if (node->campaign_ms != UINT64_MAX) {
        wait_after_campaign(node); /* the sync may have taken longer than a round */
    }
    if (candidate.id == node->options.id) {
        count_votes(node);
    } else {
        (void)raft_send(node, RAFT_MESSAGE_VOTE_REPLY, candidate);
    }
}

/* Thesis 3.6.1: the sender's log ends in a later term, or in the same and is at least as long. */
static bool up_to_date(const struct raft_node *node, const struct raft_message *message)
{
    raft_term last_term = raft_log_last_term(&node->log);
    if (message->index_term != last_term) {
        return message->index_term > last_term;
    }
    return message->index >= raft_log_last(&node->log) || NK_BUG_INJECTED(vote_for_short_log);
}

void raft_receive_resign(struct raft_node *node, const struct raft_message *message)
{
    if (node->following.leader.id != message->from || message->term != node->term) {
        return;
    }
    raft_leader_lost(node);
    /* A replica that has lost its checkpoint may not know yet that it votes. */
    if (message->successor == node->options.id && may_vote(node) &&
        raft_is_voter(&node->configuration, node->options.id)) {
        stand(node, true); /* C3 */
    } else if (message->successor != 0 && !NK_BUG_INJECTED(distant_successor_overtaken)) {
        /* The vote request of a distant successor needs time to arrive. If this replica campaigned
         * earlier, it would win, and the transfer would be attempted again and again. */
        node->campaign_ms += raft_allowance_ms(node);
    }
}
