/* Leader election (dissertation sections 3.4 and 9.6).
 *
 *   follower      --election timer fires--------------------> pre-candidate
 *   pre-candidate --quorum of pre-votes---------------------> candidate
 *   candidate     --quorum of votes, own vote persisted-----> leader
 *   any role      --append from the current or a later term-> follower
 *
 * When support for a store expires, all groups that had a leader on that store start an election at
 * the same time. To avoid split votes, the voters of each group stagger their campaigns over an
 * election round of length R, which is election_timeout_max_ms - election_timeout_min_ms plus two
 * round trips to the most distant voter. The k-th of n voters campaigns after k * R / n plus a
 * small jitter, and the shard number determines which voter is first.
 *
 * After voting or campaigning, a replica waits between R and 2R. The wait doubles after every
 * election that does not lead to a commit, because an fsync may take longer than R. Voters back off
 * along with the candidate so that they do not start a competing election while it is waiting for
 * the last vote.
 *
 * A candidate sends its vote requests while its own vote is being persisted, so an election takes
 * one fsync instead of two. It cannot become leader or campaign in another term until that fsync
 * completes. If it crashes first, it may campaign in the same term again. This is safe because
 * responses to the first campaign are addressed to the previous incarnation and are dropped. */

#include "node.h"

#include "common/base/assert.h"
#include "common/base/backoff.h"
#include "common/base/injected_bug.h"
#include "common/base/units.h"

/* Limits the election backoff to a factor of 16. */
#define RAFT_FAILURES_MAX ((uint32_t)4)

static void schedule_campaign(struct raft_node *node, raft_id lost);
static void schedule_campaign_retry(struct raft_node *node);
static void record_campaign(struct raft_node *node);
static void request_votes(struct raft_node *node, enum raft_message_type type, bool resigned);
static void become_candidate(struct raft_node *node, bool leader_resigned);
static void count_pre_votes(struct raft_node *node);
static void count_votes(struct raft_node *node);
static bool is_quorum(const struct raft_node *node, uint32_t votes);
static void add_vote(const struct raft_node *node, uint32_t *votes, raft_id from);
static bool is_always_sole_voter(const struct raft_node *node);
static bool may_vote(const struct raft_node *node);
static bool is_log_up_to_date(const struct raft_node *node, const struct raft_message *message);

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
    node->collecting_pre_votes = false;
}

void raft_leader_lost(struct raft_node *node)
{
    raft_id lost = node->role == RAFT_ROLE_LEADER ? node->options.id : node->following.leader.id;
    node->role = RAFT_ROLE_FOLLOWER;
    node->following = (struct raft_follower_state){0};
    schedule_campaign(node, lost);
}

/* Returns R, the length of an election round. */
static uint64_t election_round_ms(const struct raft_node *node)
{
    const struct raft_options *options = &node->options;
    return options->election_timeout_max_ms - options->election_timeout_min_ms +
           raft_allowance_ms(node);
}

/* Schedules the next campaign. Voters campaign one after another, starting with the voter at
 * position (shard mod n) and skipping the previous leader, `lost`. A leader that has resigned, a
 * non-voter and a corrupt replica wait for a full election round. A voter that has lost its leader
 * and has a backlog waits for an additional round, because it could not serve requests at once. */
static void schedule_campaign(struct raft_node *node, raft_id lost)
{
    const struct raft_configuration *configuration = &node->configuration;
    uint64_t count = 0;
    uint64_t position = UINT64_MAX;
    for (size_t i = 0; i < configuration->count; i++) {
        const struct raft_member *member = &configuration->members[i];
        if (raft_member_votes(member) && member->id != lost) {
            position = member->id == node->options.id ? count : position;
            count++;
        }
    }
    const struct raft_options *options = &node->options;
    uint64_t wait_ms = election_round_ms(node);
    if (position != UINT64_MAX && !node->corrupt) {
        wait_ms = (position + count - options->shard % count) % count * wait_ms / count;
        wait_ms += lost != 0 && raft_has_backlog(node) ? election_round_ms(node) : 0;
    }

    /* After a restart, a replica must not campaign until all leases that may depend on this store
     * have expired. A sole voter does not have to wait. */
    uint64_t from_ms = is_always_sole_voter(node) ? 0 : raft_votes_from_ms(node);
    node->campaign_ms =
        nk_max_u64(node->now_ms, from_ms) + wait_ms +
        nk_prng_between(&node->prng, options->heartbeat_ms / 8, options->heartbeat_ms / 4);
}

/* The random part of the delay makes split votes unlikely. */
static void schedule_campaign_retry(struct raft_node *node)
{
    uint64_t wait_ms = nk_backoff(election_round_ms(node), UINT64_MAX, node->failures);
    node->campaign_ms = node->now_ms + nk_prng_between(&node->prng, wait_ms, 2 * wait_ms);
}

/* Records a campaign by this replica or by a candidate that it voted for, and increases the backoff
 * if the previous campaign did not lead to a commit. */
static void record_campaign(struct raft_node *node)
{
    if (node->campaigned && node->failures < RAFT_FAILURES_MAX) {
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
    bool hosts_voter = false;
    for (size_t i = 0; i < node->configuration.count; i++) {
        const struct raft_member *member = &node->configuration.members[i];
        hosts_voter |= member->store == store && raft_member_votes(member);
    }
    if (!hosts_voter || node->failures == 0) {
        return;
    }

    /* The earlier campaigns probably failed because the voter on `store` was unreachable, so reset
     * the backoff. */
    raft_campaign_succeeded(node);
    if (node->campaign_ms != UINT64_MAX) {
        schedule_campaign_retry(node);
    }
}

/* ---- Candidates ---- */

bool raft_may_campaign(const struct raft_node *node)
{
    return raft_is_voter(&node->configuration, node->options.id) ||
           node->configuration_index > node->log.commit;
}

void raft_campaign(struct raft_node *node)
{
    if (node->role == RAFT_ROLE_LEADER || node->following.leader.id != 0) {
        /* A replica that has a leader never campaigns. */
        return;
    }
    bool sole_voter = is_always_sole_voter(node);
    if (node->now_ms < raft_votes_from_ms(node) && !sole_voter) {
        /* The store has just restarted, and a leader may still hold a lease that depends on the
         * store's earlier support. */
        schedule_campaign(node, 0);
        return;
    }
    record_campaign(node);
    schedule_campaign_retry(node);
    /* A replica must not campaign in a new term until its previous vote is persisted. */
    if (!raft_hard_state_durable(node)) {
        return;
    }
    if (sole_voter) {
        become_candidate(node, false);
        return;
    }
    request_votes(node, RAFT_MESSAGE_PRE_VOTE, false);
    if (!raft_may_campaign(node)) {
        /* A learner, or a replica whose removal is committed, cannot become leader. It sends
         * pre-votes only so that the leader responds with an append. */
        return;
    }

    /* A candidate remains a candidate while it repeats the pre-vote, so that late votes for its
     * current term still count. */
    if (node->role != RAFT_ROLE_CANDIDATE) {
        node->role = RAFT_ROLE_PRE_CANDIDATE;
    }
    node->collecting_pre_votes = true;
    node->pre_votes = 0;
    count_pre_votes(node);
}

/* The leader steps down as if it had received a message from `term` - 1, and then campaigns in
 * `term`. The followers receive its resignation before its vote request, so they do not reject the
 * request on account of having a leader. */
void raft_skip_terms(struct raft_node *node, raft_term term)
{
    if (node->role != RAFT_ROLE_LEADER || term <= node->term || term >= RAFT_NUMBER_LIMIT) {
        return;
    }
    raft_enter_term(node, term - 1);
    if (raft_is_voter(&node->configuration, node->options.id)) {
        become_candidate(node, false);
    }
}

/* The new configuration is an ordinary entry, as if a leader of `term` - 1 had appended it. It
 * therefore survives a restart and reaches later members like any other membership change. */
enum nk_err raft_force_sole_voter(struct raft_node *node, const struct raft_event *event)
{
    raft_term term = event->u.force.term;
    struct nk_bytes command = event->u.force.command;
    if (term <= node->term + 1 || term >= RAFT_NUMBER_LIMIT) {
        return NK_INVALID;
    }
    struct raft_configuration sole_voter = {
        .members = {{node->options.id, node->options.store, RAFT_VOTER, RAFT_VOTER}},
        .count = 1,
    };
    for (size_t i = 0; i < node->configuration.count; i++) {
        const struct raft_member *member = &node->configuration.members[i];
        bool remains = false;
        for (size_t k = 0; k < event->u.force.learner_count; k++) {
            remains |= event->u.force.learners[k] == member->id;
        }
        if (remains && member->store != node->options.store &&
            sole_voter.count < RAFT_MEMBERS_MAX) {
            sole_voter.members[sole_voter.count++] =
                (struct raft_member){member->id, member->store, RAFT_LEARNER, RAFT_LEARNER};
        }
    }
    raft_enter_term(node, term - 1);
    raft_set_snapshot(node, NULL);
    if (command.size > 0) {
        raft_log_append_payloads(&node->log, node->term, RAFT_ENTRY_COMMAND, &command, 1);
    }
    raft_configuration_append(node, &sole_voter);
    become_candidate(node, false);
    return NK_OK;
}

/* Returns whether this replica is the only voter in every configuration from the last applied one
 * to the end of its log. */
static bool is_always_sole_voter(const struct raft_node *node)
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

static void request_votes(struct raft_node *node, enum raft_message_type type, bool resigned)
{
    for (size_t i = 0; i < node->configuration.count; i++) {
        const struct raft_member *member = &node->configuration.members[i];
        if (member->id == node->options.id || !raft_member_votes(member)) {
            continue;
        }
        struct raft_message *request =
            raft_send(node, type, (struct raft_replica){member->id, member->store});
        request->term = type == RAFT_MESSAGE_PRE_VOTE ? node->term + 1 : node->term;
        request->index = raft_log_last(&node->log);
        request->index_term = raft_log_last_term(&node->log);
        request->leader_resigned = resigned;
    }
}

static void become_candidate(struct raft_node *node, bool leader_resigned)
{
    if (node->term + 1 >= RAFT_NUMBER_LIMIT) {
        /* The term can reach the limit only if a malicious peer has sent a forged term. */
        return;
    }
    node->term++;
    node->voted_for = node->options.id;
    node->hard_state_changed = true;
    node->candidate = (struct raft_replica){node->options.id, node->options.store};
    node->role = RAFT_ROLE_CANDIDATE;
    node->collecting_pre_votes = false;
    node->votes = 0;
    schedule_campaign_retry(node);
    request_votes(node, RAFT_MESSAGE_VOTE, leader_resigned);
}

static void count_pre_votes(struct raft_node *node)
{
    if (node->collecting_pre_votes && is_quorum(node, node->pre_votes)) {
        become_candidate(node, false);
    }
}

static void count_votes(struct raft_node *node)
{
    /* A candidate must not become leader until its own vote is persisted, because it could
     * otherwise vote again in the same term after a crash. */
    if (node->role == RAFT_ROLE_CANDIDATE && raft_hard_state_durable(node) &&
        is_quorum(node, node->votes)) {
        raft_become_leader(node);
    }
}

/* Returns whether the members in the bitmap `votes` and this replica form a quorum. */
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
    if (!node->collecting_pre_votes) {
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

/* Returns whether this replica may vote. A replica must not vote while it has a leader or shortly
 * after a restart, because a leader may hold a lease that relies on this replica not voting. */
static bool may_vote(const struct raft_node *node)
{
    bool supports_leader = node->role == RAFT_ROLE_LEADER || node->following.leader.id != 0;
    return !supports_leader && node->now_ms >= raft_votes_from_ms(node);
}

void raft_receive_pre_vote(struct raft_node *node, const struct raft_message *message)
{
    struct raft_replica from = {message->from, message->from_store};
    if (node->role == RAFT_ROLE_LEADER) {
        struct raft_progress *follower = raft_follower_add(node, from);
        if (follower != NULL) {
            /* The sender has no leader, so the leader announces itself with an append. */
            follower->append_requested = true;
        }
        return;
    }

    /* A candidate that is still persisting its own vote rejects pre-votes from other replicas. */
    bool waits_for_own_vote = node->role == RAFT_ROLE_CANDIDATE && !raft_hard_state_durable(node);
    bool grant = may_vote(node) && !waits_for_own_vote && message->term > node->term &&
                 is_log_up_to_date(node, message);

    /* If two replicas request pre-votes at the same time, the one with the higher ID backs off to
     * avoid a split vote. */
    if (grant && node->collecting_pre_votes && message->from < node->options.id) {
        node->collecting_pre_votes = false;
        schedule_campaign_retry(node);
    }
    /* A granted pre-vote carries the requested term, which this replica does not adopt. A rejection
     * carries this replica's own term so that a stale sender can update its term. */
    struct raft_message *reply = raft_send(node, RAFT_MESSAGE_PRE_VOTE_REPLY, from);
    reply->term = grant ? message->term : node->term;
    reply->reject = !grant;
}

void raft_receive_vote(struct raft_node *node, const struct raft_message *message)
{
    if (message->leader_resigned && message->term == node->term + 1 &&
        node->following.leader.id != 0) {
        /* During a leadership transfer, the successor's vote request proves that the leader of the
         * previous term has stepped down. */
        raft_leader_lost(node);
    }
    if (!may_vote(node)) {
        /* Ignore the request, including its term, so that it cannot disrupt the current leader. */
        return;
    }
    if (message->term > node->term) {
        raft_enter_term(node, message->term);
    }
    bool free_to_vote = node->voted_for == 0 || node->voted_for == message->from;
    struct raft_replica from = {message->from, message->from_store};
    if (message->term < node->term || !free_to_vote || !is_log_up_to_date(node, message)) {
        raft_send(node, RAFT_MESSAGE_VOTE_REPLY, from)->reject = true;
        return;
    }
    if (node->voted_for == 0) {
        node->voted_for = message->from;
        node->hard_state_changed = true;
        node->role = RAFT_ROLE_FOLLOWER;
        node->collecting_pre_votes = false;
        record_campaign(node);
        schedule_campaign_retry(node);
    }

    /* The response is sent once the vote has been persisted. */
    node->candidate = from;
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
        /* The pending vote belongs to an earlier term. */
        return;
    }
    if (node->campaign_ms != UINT64_MAX) {
        /* Restart the timer, because the fsync may have taken longer than a round. */
        schedule_campaign_retry(node);
    }
    if (candidate.id == node->options.id) {
        count_votes(node);
    } else {
        (void)raft_send(node, RAFT_MESSAGE_VOTE_REPLY, candidate);
    }
}

/* Returns whether the candidate's log is at least as up to date as the local log: its last entry
 * has a higher term, or the same term and an equal or higher index (dissertation section 3.6.1). */
static bool is_log_up_to_date(const struct raft_node *node, const struct raft_message *message)
{
    raft_term last_term = raft_log_last_term(&node->log);
    if (message->index_term != last_term) {
        return message->index_term > last_term;
    }
    return message->index >= raft_log_last(&node->log) || NK_BUG_INJECTED(votes_for_outdated_log);
}

void raft_receive_resign(struct raft_node *node, const struct raft_message *message)
{
    if (node->following.leader.id != message->from || message->term != node->term) {
        return;
    }
    raft_leader_lost(node);
    /* The target of a leadership transfer campaigns immediately, without a pre-vote. If the target
     * has lost its snapshot, it may not know yet that it is a voter, and then it does not
     * campaign. */
    if (message->successor == node->options.id && may_vote(node) &&
        raft_is_voter(&node->configuration, node->options.id)) {
        become_candidate(node, true);
    } else if (message->successor != 0) {
        /* Delay this replica's campaign so that the vote request of a distant transfer target has
         * time to arrive. Otherwise, this replica would win the election, and the transfer would be
         * retried indefinitely. */
        node->campaign_ms += raft_allowance_ms(node);
    }
}
