/* The leader's role: proposals, commitment, membership changes, leadership transfer and stepping
 * down.
 *
 * An entry of the leader's own term is committed once a quorum has persisted it, which also commits
 * all earlier entries (dissertation section 3.6.2). The leader replicates entries in parallel with
 * its own disk write, and counts toward the quorum like any other voter (section 10.2.1).
 *
 * The first commit of a term also requires the support of a quorum. After that commit, the leader
 * is "established". An established leader may continue without a lease, but it resigns when it
 * loses the support of a quorum, because follower reads rely on its commit index.
 *
 * A leader that steps down notifies its followers so that they can start an election
 * immediately. */

#include "node.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/backoff.h"
#include "common/base/injected_bug.h"
#include "common/base/units.h"

static void append_configuration(struct raft_node *node,
                                 const struct raft_configuration *configuration);
static bool is_supported(const struct raft_node *node);
static uint64_t leader_timeout_ms(const struct raft_node *node);
static void maybe_commit(struct raft_node *node);
static void advance_membership_change(struct raft_node *node);
static raft_id best_successor(const struct raft_node *node);
static void start_transfer(struct raft_node *node, raft_id successor);
static void maybe_complete_transfer(struct raft_node *node);

void raft_become_leader(struct raft_node *node)
{
    node->role = RAFT_ROLE_LEADER;
    node->collecting_pre_votes = false;
    node->campaign_ms = UINT64_MAX;
    node->following = (struct raft_follower_state){0};
    node->previous_term = raft_log_last_term(&node->log);
    raft_set_snapshot(node, NULL);
    struct raft_leader_state *leading = &node->leading;
    leading->first = raft_log_last(&node->log) + 1;
    leading->establish_deadline_ms =
        node->now_ms + nk_backoff(leader_timeout_ms(node), UINT64_MAX, node->failures);
    leading->successor = 0;
    leading->count = 0;
    if (leading->first == 1) {
        /* The first entry of a new group is its configuration, so that a replica that is created
         * later finds the members in its log. */
        append_configuration(node, &node->applied_configuration);
        return;
    }
    const struct nk_bytes empty = {NULL, 0};
    raft_log_append_payloads(&node->log, node->term, RAFT_ENTRY_NOOP, &empty, 1);
    raft_followers_update(node);
}

void raft_resign(struct raft_node *node, raft_id successor)
{
    NK_ASSERT(node->role == RAFT_ROLE_LEADER);
    raft_set_snapshot(node, NULL);

    /* Step down before notifying the followers, because the notification allows them to elect a new
     * leader. */
    raft_leader_lost(node);
    for (size_t i = 0; i < node->leading.count; i++) {
        const struct raft_progress *follower = &node->leading.followers[i];
        if (follower->last_reply != RAFT_REPLY_NOT_FOUND) {
            struct raft_replica to = {follower->id, follower->store};
            raft_send(node, RAFT_MESSAGE_RESIGN, to)->successor = successor;
        }
    }
    raft_followers_clear(node);
}

bool raft_established(const struct raft_node *node)
{
    return node->role == RAFT_ROLE_LEADER && node->log.commit >= node->leading.first;
}

/* ---- Entries ---- */

enum nk_err raft_propose(struct raft_node *node, const struct nk_bytes *payloads, size_t count,
                         raft_index *out_first)
{
    NK_ASSERT(count > 0);
    if (node->role != RAFT_ROLE_LEADER) {
        return NK_NOT_LEADER;
    }
    size_t bytes = count * RAFT_ENTRY_BYTES;
    for (size_t i = 0; i < count; i++) {
        bytes += payloads[i].size;
    }
    /* Accept a batch that is larger than the entire memory budget if there are no unapplied
     * entries. Otherwise, such a batch could never be proposed. */
    size_t unapplied = node->log.unapplied_bytes;
    bool full = unapplied > 0 && unapplied + bytes > node->options.unapplied_bytes_max;
    if (full || node->leading.successor != 0) {
        return NK_BUSY;
    }
    *out_first = raft_log_last(&node->log) + 1;
    raft_log_append_payloads(&node->log, node->term, RAFT_ENTRY_COMMAND, payloads, count);
    return NK_OK;
}

static void append_configuration(struct raft_node *node,
                                 const struct raft_configuration *configuration)
{
    raft_configuration_append(node, configuration);
    raft_followers_update(node);
}

/* ---- Commit ---- */

void raft_leader_advance(struct raft_node *node)
{
    if (raft_established(node) && !is_supported(node)) {
        /* An established leader resigns as soon as it loses the support of a quorum. */
        raft_resign(node, 0);
        return;
    }
    maybe_commit(node);
    if (node->role != RAFT_ROLE_LEADER) {
        return;
    }
    if (node->leading.successor != 0) {
        maybe_complete_transfer(node);
    } else if (node->corrupt && best_successor(node) != 0) {
        /* A leader with a corrupt state machine transfers leadership so that it can receive a
         * snapshot. */
        start_transfer(node, best_successor(node));
    }
}

static bool is_supported(const struct raft_node *node)
{
    return raft_has_support(node, &node->configuration);
}

/* Returns how long a leader waits for its followers, after an election or during a transfer. */
static uint64_t leader_timeout_ms(const struct raft_node *node)
{
    return node->options.election_timeout_max_ms + raft_allowance_ms(node);
}

/* Advances the commit index to the highest entry of the current term that a quorum has
 * persisted. */
static void maybe_commit(struct raft_node *node)
{
    uint64_t durable[RAFT_MEMBERS_MAX];
    for (size_t i = 0; i < node->configuration.count; i++) {
        durable[i] = raft_match(node, node->configuration.members[i].id);
    }
    raft_index index = raft_quorum_value(&node->configuration, durable);
    bool in_current_term = index >= node->leading.first || NK_BUG_INJECTED(commits_old_terms);
    if (index <= node->log.commit || !in_current_term) {
        return;
    }
    if (!raft_established(node)) {
        if (!is_supported(node)) {
            /* The first commit of a term requires the support of a quorum. This commit makes the
             * leader established, and an established leader without that support would have to
             * resign immediately. */
            return;
        }
        raft_campaign_succeeded(node);
    }
    node->log.commit = index;
    advance_membership_change(node);
}

/* ---- Membership changes ---- */

enum nk_err raft_configure(struct raft_node *node, const struct raft_configuration *wanted)
{
    if (node->role != RAFT_ROLE_LEADER) {
        return NK_NOT_LEADER;
    }
    struct raft_configuration next;
    if (!raft_configuration_change(&node->configuration, wanted, &next)) {
        return NK_INVALID;
    }
    /* Only one change may be in progress at a time, and a quorum of the new configuration must
     * already support this leader. */
    if (!raft_established(node) || node->configuration_index > node->log.commit ||
        raft_configuration_joint(&node->configuration) || node->leading.successor != 0 ||
        !raft_has_support(node, &next)) {
        return NK_BUSY;
    }
    append_configuration(node, &next);
    return NK_OK;
}

/* Takes the next step of a membership change once its configuration entry is committed. */
static void advance_membership_change(struct raft_node *node)
{
    if (node->configuration_index > node->log.commit) {
        return;
    }
    if (raft_configuration_joint(&node->configuration)) {
        /* Leave the joint configuration, even if a previous leader proposed it. */
        struct raft_configuration next;
        raft_configuration_leave_joint(&node->configuration, &next);
        append_configuration(node, &next);
    } else if (!raft_is_voter(&node->configuration, node->options.id)) {
        /* A leader that is no longer a voter resigns before it announces the new commit index. */
        raft_resign(node, 0);
    }
}

/* ---- Leadership transfer (dissertation section 3.10) ---- */

enum nk_err raft_transfer_leadership(struct raft_node *node, raft_id successor)
{
    if (node->role != RAFT_ROLE_LEADER) {
        return NK_NOT_LEADER;
    }
    successor = successor != 0 ? successor : best_successor(node);
    size_t position = raft_member_position(&node->configuration, successor);
    if (successor == node->options.id || position == node->configuration.count ||
        node->configuration.members[position].after != RAFT_VOTER) {
        return NK_INVALID;
    }
    start_transfer(node, successor);
    return NK_OK;
}

/* Returns the voter that has applied the most among those that support this leader, or 0 if there
 * is no such voter. A corrupt leader skips voters that need a snapshot, because two corrupt
 * replicas would otherwise pass leadership back and forth. */
static raft_id best_successor(const struct raft_node *node)
{
    raft_id best = 0;
    raft_index best_applied = 0;
    for (size_t i = 0; i < node->configuration.count; i++) {
        const struct raft_member *member = &node->configuration.members[i];
        bool eligible =
            member->after == RAFT_VOTER && member->id != node->options.id &&
            raft_supported_by(node, member->id) && raft_match(node, member->id) > 0 &&
            (!node->corrupt || raft_follower(node, member->id)->snapshot_min_index == 0);
        if (eligible && (best == 0 || raft_applied(node, member->id) > best_applied)) {
            best_applied = raft_applied(node, member->id);
            best = member->id;
        }
    }
    return best;
}

static void start_transfer(struct raft_node *node, raft_id successor)
{
    node->leading.successor = successor;
    node->leading.transfer_deadline_ms = node->now_ms + leader_timeout_ms(node);
    maybe_complete_transfer(node);
}

/* Resigns in favor of the successor once it has persisted the whole log. The log does not grow in
 * the meantime, because proposals are rejected during a transfer. */
static void maybe_complete_transfer(struct raft_node *node)
{
    if (raft_match(node, node->leading.successor) == raft_log_last(&node->log)) {
        raft_resign(node, node->leading.successor);
    }
}

/* ---- Timers ---- */

void raft_leader_tick(struct raft_node *node)
{
    struct raft_leader_state *leading = &node->leading;
    if (leading->successor != 0 && node->now_ms >= leading->transfer_deadline_ms) {
        /* Abort the transfer, because the successor did not catch up in time. */
        leading->successor = 0;
        raft_leader_advance(node);
    }
    if (node->role != RAFT_ROLE_LEADER || raft_established(node) ||
        node->now_ms < leading->establish_deadline_ms) {
        return;
    }
    if (!is_supported(node)) {
        /* Resign, because the leader has neither committed an entry of its term nor gained the
         * support of a quorum within the timeout. */
        raft_resign(node, 0);
        return;
    }
    leading->establish_deadline_ms = node->now_ms + leader_timeout_ms(node);
}

uint64_t raft_leader_next_tick(const struct raft_node *node)
{
    uint64_t tick_ms = raft_established(node) ? UINT64_MAX : node->leading.establish_deadline_ms;
    return node->leading.successor != 0 ? nk_min_u64(tick_ms, node->leading.transfer_deadline_ms)
                                        : tick_ms;
}
