/* Leader leases and reads (dissertation section 6.4), built on the store-level support that the
 * liveness library tracks.
 *
 * Each append reply carries the epoch in which the follower's store supports the leader's store,
 * and the leader records that epoch. As long as the heartbeat replies from the store carry the same
 * epoch, the follower has not helped to elect another leader. The leader holds a lease while this
 * is true of a quorum.
 *
 * A linearizable read is confirmed when a quorum has replied, in the recorded epochs, to a
 * heartbeat that was sent after the read arrived. A new leader does not know which entries are
 * committed until it commits an entry of its own term, so the read index is at least the index of
 * that entry. */

#include "node.h"

#include "common/base/assert.h"
#include "common/base/injected_bug.h"
#include "common/base/units.h"
#include "services/shardhost/engine/liveness/liveness.h"

static struct liveness_support support_of_follower(const struct raft_node *node, raft_id id);
static bool is_leader_commit_current(const struct raft_node *node);

uint64_t raft_give_support(const struct raft_node *node, uint64_t store)
{
    return liveness_give_support(node->options.liveness, store, node->now_ms);
}

uint64_t raft_stream(const struct raft_node *node, uint64_t store)
{
    return liveness_stream(node->options.liveness, store);
}

uint64_t raft_votes_from_ms(const struct raft_node *node)
{
    return node->options.liveness != NULL ? liveness_votes_from_ms(node->options.liveness) : 0;
}

uint64_t raft_allowance_ms(const struct raft_node *node)
{
    uint64_t allowance_ms = 0;
    for (size_t i = 0; node->options.liveness != NULL && i < node->configuration.count; i++) {
        const struct raft_member *member = &node->configuration.members[i];
        if (raft_member_votes(member)) {
            allowance_ms = nk_max_u64(allowance_ms,
                                      liveness_allowance_ms(node->options.liveness, member->store));
        }
    }
    return allowance_ms;
}

/* ---- Leaders ---- */

/* Returns the support that the follower's store gives to this store. Returns a zeroed struct if the
 * support epoch differs from the epoch in the follower's append replies, because the follower may
 * have voted for another leader since then. */
static struct liveness_support support_of_follower(const struct raft_node *node, raft_id id)
{
    const struct raft_progress *follower = raft_follower(node, id);
    if (follower != NULL && follower->epoch != 0) {
        struct liveness_support support =
            liveness_received_support(node->options.liveness, follower->store);
        if (support.epoch == follower->epoch) {
            return support;
        }
    }
    return (struct liveness_support){0};
}

bool raft_supported_by(const struct raft_node *node, raft_id id)
{
    return support_of_follower(node, id).active;
}

bool raft_has_support(const struct raft_node *node, const struct raft_configuration *configuration)
{
    bool supports[RAFT_MEMBERS_MAX];
    for (size_t i = 0; i < configuration->count; i++) {
        raft_id id = configuration->members[i].id;
        supports[i] = id == node->options.id || raft_supported_by(node, id);
    }
    return raft_has_quorum(configuration, supports);
}

uint64_t raft_lease_until_ms(const struct raft_node *node)
{
    const struct raft_configuration *configuration = &node->configuration;
    uint64_t until_ms[RAFT_MEMBERS_MAX];
    for (size_t i = 0; i < configuration->count; i++) {
        raft_id id = configuration->members[i].id;
        until_ms[i] = id == node->options.id ? UINT64_MAX : support_of_follower(node, id).until_ms;
    }
    return raft_quorum_value(configuration, until_ms);
}

enum nk_err raft_read_begin(const struct raft_node *node, struct raft_read *out_read)
{
    if (node->role != RAFT_ROLE_LEADER) {
        return NK_NOT_LEADER;
    }
    *out_read = (struct raft_read){
        .term = node->term,
        .heartbeat =
            node->options.liveness != NULL ? liveness_last_heartbeat(node->options.liveness) : 0,
        .index = nk_max_u64(node->log.commit, node->leading.first),
    };
    return NK_OK;
}

size_t raft_read_quorum(const struct raft_node *node, uint64_t now_ms,
                        uint64_t out_stores[RAFT_MEMBERS_MAX])
{
    const struct raft_configuration *configuration = &node->configuration;
    const struct raft_member *members = configuration->members;
    bool is_selected[RAFT_MEMBERS_MAX];
    uint64_t delay_ms[RAFT_MEMBERS_MAX];
    for (size_t i = 0; i < configuration->count; i++) {
        is_selected[i] = members[i].id == node->options.id || !raft_member_votes(&members[i]);
        delay_ms[i] =
            !is_selected[i] && raft_supported_by(node, members[i].id)
                ? liveness_reply_delay_ms(node->options.liveness, members[i].store, now_ms)
                : UINT64_MAX;
    }
    size_t count = 0;
    while (!raft_has_quorum(configuration, is_selected)) {
        /* The store ID breaks ties, so that all groups choose the same stores and share their
         * heartbeats. */
        size_t best = SIZE_MAX;
        for (size_t i = 0; i < configuration->count; i++) {
            if (!is_selected[i] &&
                (best == SIZE_MAX || delay_ms[i] < delay_ms[best] ||
                 (delay_ms[i] == delay_ms[best] && members[i].store < members[best].store))) {
                best = i;
            }
        }
        is_selected[best] = true;
        out_stores[count++] = members[best].store;
    }
    return count;
}

enum nk_err raft_read_check(const struct raft_node *node, const struct raft_read *read)
{
    if (node->role != RAFT_ROLE_LEADER || node->term != read->term) {
        return NK_NOT_LEADER;
    }
    const struct raft_configuration *configuration = &node->configuration;
    uint64_t acknowledged[RAFT_MEMBERS_MAX];
    for (size_t i = 0; i < configuration->count; i++) {
        raft_id id = configuration->members[i].id;
        acknowledged[i] =
            id == node->options.id ? UINT64_MAX : support_of_follower(node, id).heartbeat;
    }
    uint64_t quorum = raft_quorum_value(configuration, acknowledged);
    bool confirmed = quorum > read->heartbeat || NK_BUG_INJECTED(read_index_not_confirmed);
    return confirmed ? NK_OK : NK_WOULD_BLOCK;
}

bool raft_read_is_acknowledged(const struct raft_node *node, const struct raft_read *read,
                               raft_id id)
{
    return id == node->options.id || support_of_follower(node, id).heartbeat > read->heartbeat;
}

/* ---- Followers ---- */

/* Returns whether the leader's commit index can be used for follower reads. It must have been
 * received in the current stream, and it must refer to an entry of the current term, because a new
 * leader may not know yet which entries are committed. */
static bool is_leader_commit_current(const struct raft_node *node)
{
    const struct raft_follower_state *following = &node->following;
    const struct raft_log *log = &node->log;
    return following->leader.id != 0 && following->leader_commit > 0 && !node->corrupt &&
           following->stream == raft_stream(node, following->leader.store) &&
           following->leader_commit >= log->base &&
           following->leader_commit <= raft_log_last(log) &&
           raft_log_term(log, following->leader_commit) == node->term;
}

static struct liveness_support support_of_leader(const struct raft_node *node)
{
    return liveness_received_support(node->options.liveness, node->following.leader.store);
}

/* Returns a time at which following.leader_commit was still the latest commit index of the group,
 * or 0 if no such time is known.
 *
 * The time is derived from a heartbeat reply, which is only valid for leaders that were already
 * established when the reply was sent. A leader without a lease can become established after
 * another leader has replaced it. Replies that arrived before the leader was known to be
 * established are therefore ignored. */
static uint64_t leader_commit_fresh_ms(const struct raft_node *node)
{
    const struct raft_follower_state *following = &node->following;
    if (!following->established || !is_leader_commit_current(node)) {
        return 0;
    }
    struct liveness_support support = support_of_leader(node);
    return support.ordered_heartbeat > following->established_heartbeat ? support.fresh_ms : 0;
}

void raft_freshness_appended(struct raft_node *node)
{
    struct raft_follower_state *following = &node->following;
    if (!following->established && is_leader_commit_current(node)) {
        following->established = true;
        following->established_heartbeat = support_of_leader(node).ordered_heartbeat;
    }
}

void raft_freshness_sample(struct raft_node *node)
{
    struct raft_freshness *fresh = &node->fresh;
    uint64_t sample_ms = fresh->index == 0 ? leader_commit_fresh_ms(node) : 0;
    if (sample_ms != 0) {
        fresh->index = node->following.leader_commit;
        fresh->sample_ms = sample_ms;
        raft_freshness_applied(node);
    }
}

void raft_freshness_applied(struct raft_node *node)
{
    struct raft_freshness *fresh = &node->fresh;
    if (fresh->index != 0 && node->log.applied >= fresh->index) {
        fresh->reached_ms = nk_max_u64(fresh->reached_ms, fresh->sample_ms);
        fresh->index = 0;
    }
}

uint64_t raft_fresh_ms(const struct raft_node *node)
{
    bool caught_up = node->log.applied >= node->following.leader_commit;
    return nk_max_u64(node->fresh.reached_ms, caught_up ? leader_commit_fresh_ms(node) : 0);
}
