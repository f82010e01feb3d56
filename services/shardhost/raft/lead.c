/* A leader's term: how it begins, what it commits, how it changes the members, how it ends.
 *
 * Commit: an entry of the leader's own term is committed once a quorum has it on disk; earlier ones
 * are committed with it (thesis 3.6.2).  The leader counts itself like any other voter, by what is
 * durable, and sends entries while its own disk writes them (10.2.1).
 *
 * The first commit of a term also needs the support of a quorum (G4). From then on the leader is
 * `established`. It keeps leading without a lease, but it resigns when it loses that support,
 * because its followers rely on its commit index (G5).
 *
 * Whoever stops leading says so (G7), and the followers elect at once. */

#include "node.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/injected_bug.h"
#include "common/base/units.h"

static void append_configuration(struct raft_node *node,
                                 const struct raft_configuration *configuration);
static bool is_supported(const struct raft_node *node);
static uint64_t timeout_ms(const struct raft_node *node);
static void commit(struct raft_node *node);
static void go_on_with_members(struct raft_node *node);
static raft_id best_successor(const struct raft_node *node);
static void begin_transfer(struct raft_node *node, raft_id successor);
static void hand_over(struct raft_node *node);

void raft_lead(struct raft_node *node)
{
    node->role = RAFT_ROLE_LEADER;
    node->asks_pre_votes = false;
    node->campaign_ms = UINT64_MAX;
    node->following = (struct raft_following){0};
    raft_checkpoint_set(node, NULL);
    struct raft_leading *leading = &node->leading;
    leading->first = raft_log_last(&node->log) + 1;
    leading->give_up_ms = node->now_ms + (timeout_ms(node) << node->failures);
    leading->successor = 0;
    leading->count = 0;
    if (leading->first == 1) {
        /* So a replica that was created by a message finds the members in its log. */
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
    raft_checkpoint_set(node, NULL);
    raft_leader_lost(node); /* G7: first it stops */
    for (size_t i = 0; i < node->leading.count && !NK_BUG_INJECTED(resigns_silently); i++) {
        const struct raft_progress *follower = &node->leading.followers[i];
        if (!follower->gone) {
            struct raft_replica to = {follower->id, follower->store};
            raft_send(node, RAFT_MESSAGE_RESIGN, to)->successor = successor;
        }
    }
    raft_followers_forget(node);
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
    /* A batch above the limit is accepted when no entry waits; otherwise it never would be. */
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
    struct nk_buf payload = {0};
    raft_configuration_encode(configuration, &payload);
    struct nk_bytes bytes = nk_buf_bytes(&payload);
    raft_index index = raft_log_last(&node->log) + 1;
    raft_log_append_payloads(&node->log, node->term, RAFT_ENTRY_CONFIGURATION, &bytes, 1);
    nk_buf_deinit(&payload);
    raft_configuration_update(node, index);
    raft_followers_update(node);
}

/* ---- Commit ---- */

void raft_leader_review(struct raft_node *node)
{
    if (raft_established(node) && !is_supported(node) && !NK_BUG_INJECTED(leads_without_support)) {
        raft_resign(node, 0); /* G5 */
        return;
    }
    commit(node);
    if (node->role != RAFT_ROLE_LEADER) {
        return;
    }
    if (node->leading.successor != 0) {
        hand_over(node);
    } else if (node->damaged && best_successor(node) != 0) {
        begin_transfer(node, best_successor(node)); /* P7 */
    }
}

static bool is_supported(const struct raft_node *node)
{
    return raft_has_support(node, &node->configuration);
}

/* Returns how long a leader waits for its followers, after an election or during a transfer. */
static uint64_t timeout_ms(const struct raft_node *node)
{
    return node->options.election_timeout_max_ms + raft_allowance_ms(node);
}

static void commit(struct raft_node *node)
{
    uint64_t durable[RAFT_MEMBERS_MAX];
    for (size_t i = 0; i < node->configuration.count; i++) {
        durable[i] = raft_match(node, node->configuration.members[i].id);
    }
    raft_index index = raft_quorum_value(&node->configuration, durable);
    bool of_term = index >= node->leading.first || NK_BUG_INJECTED(commits_old_terms);
    if (index <= node->log.commit || !of_term) {
        return;
    }
    if (!raft_established(node)) {
        if (!is_supported(node) && !NK_BUG_INJECTED(commits_without_support)) {
            return; /* G4 */
        }
        raft_campaign_succeeded(node);
    }
    node->log.commit = index;
    go_on_with_members(node);
}

/* ---- Members ---- */

enum nk_err raft_configure(struct raft_node *node, const struct raft_configuration *wanted)
{
    if (node->role != RAFT_ROLE_LEADER) {
        return NK_NOT_LEADER;
    }
    struct raft_configuration next;
    if (!raft_configuration_change(&node->configuration, wanted, &next)) {
        return NK_INVALID;
    }
    /* C1: one change at a time, and only voters that follow already. */
    if (!raft_established(node) || node->configuration_index > node->log.commit ||
        raft_configuration_joint(&node->configuration) || node->leading.successor != 0 ||
        !raft_has_support(node, &next)) {
        return NK_BUSY;
    }
    append_configuration(node, &next);
    return NK_OK;
}

/* After each commit: a change of the members goes on, and who has no part in it any more stops. */
static void go_on_with_members(struct raft_node *node)
{
    if (node->configuration_index > node->log.commit) {
        return;
    }
    if (raft_configuration_joint(&node->configuration)) {
        struct raft_configuration next; /* C1: every leader ends it */
        raft_configuration_end(&node->configuration, &next);
        append_configuration(node, &next);
    } else if (!raft_is_voter(&node->configuration, node->options.id) &&
               !NK_BUG_INJECTED(removed_leader_stays)) {
        raft_resign(node, 0); /* C2: before the commit index is told */
    }
}

/* ---- Transfer ---- */

enum nk_err raft_transfer(struct raft_node *node, raft_id successor)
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
    begin_transfer(node, successor);
    return NK_OK;
}

/* The voter that has most of the log among those that support this leader now; 0: none.  A leader
 * with damaged tables takes none that needs a checkpoint: two damaged ones would take turns. */
static raft_id best_successor(const struct raft_node *node)
{
    raft_id best = 0;
    raft_index most = 0;
    for (size_t i = 0; i < node->configuration.count; i++) {
        const struct raft_member *member = &node->configuration.members[i];
        bool possible = member->after == RAFT_VOTER && member->id != node->options.id &&
                        raft_supported_by(node, member->id) &&
                        (!node->damaged || raft_follower(node, member->id)->needs == 0);
        if (possible && raft_match(node, member->id) > most) {
            most = raft_match(node, member->id);
            best = member->id;
        }
    }
    return best;
}

static void begin_transfer(struct raft_node *node, raft_id successor)
{
    node->leading.successor = successor;
    node->leading.transfer_ms = node->now_ms + timeout_ms(node);
    hand_over(node);
}

/* C3: once the successor has the whole log, which does not grow meanwhile. */
static void hand_over(struct raft_node *node)
{
    if (raft_match(node, node->leading.successor) == raft_log_last(&node->log)) {
        raft_resign(node, node->leading.successor);
    }
}

/* ---- Time ---- */

void raft_leader_tick(struct raft_node *node)
{
    struct raft_leading *leading = &node->leading;
    if (leading->successor != 0 && node->now_ms >= leading->transfer_ms) {
        leading->successor = 0; /* it is too slow: this replica leads on */
        raft_leader_review(node);
    }
    if (node->role != RAFT_ROLE_LEADER || raft_established(node) ||
        node->now_ms < leading->give_up_ms) {
        return;
    }
    if (!is_supported(node) && !NK_BUG_INJECTED(never_gives_up)) {
        raft_resign(node, 0); /* G6 */
        return;
    }
    leading->give_up_ms = node->now_ms + timeout_ms(node);
}

uint64_t raft_leader_next_tick(const struct raft_node *node)
{
    uint64_t tick_ms = raft_established(node) ? UINT64_MAX : node->leading.give_up_ms;
    return node->leading.successor != 0 ? nk_min_u64(tick_ms, node->leading.transfer_ms) : tick_ms;
}
