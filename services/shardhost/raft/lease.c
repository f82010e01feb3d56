/* What liveness says about the stores of other replicas, and what a group may conclude from it.
 *
 * Lease (G3): a follower's append reply names the epoch in which its store supports this one.  The
 * leader records it.  As long as that store's heartbeat replies carry the same epoch, the follower
 * follows; and no quorum without followers can elect another leader.
 *
 * Reads (R2): a quorum that answers, in the recorded epochs, a heartbeat that left after the read
 * had arrived still followed this leader then.  A leader learns from its first commit which entries
 * of earlier terms are committed, so the index of a read is at least that of this commit. */

#include "node.h"

#include "common/base/assert.h"
#include "common/base/injected_bug.h"
#include "common/base/units.h"
#include "services/shardhost/liveness/liveness.h"

static struct liveness_support support_of_follower(const struct raft_node *node, raft_id id);
static bool told_in_term(const struct raft_node *node);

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

/* Support by the follower's store, if it is in the recorded epoch; else zeroes. */
static struct liveness_support support_of_follower(const struct raft_node *node, raft_id id)
{
    const struct raft_progress *follower = raft_follower(node, id);
    if (follower != NULL && follower->epoch != 0) {
        struct liveness_support support =
            liveness_received_support(node->options.liveness, follower->store);
        if (support.epoch == follower->epoch || NK_BUG_INJECTED(lease_in_any_epoch)) {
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
    raft_index first = NK_BUG_INJECTED(read_before_first_commit) ? 0 : node->leading.first;
    *out_read = (struct raft_read){
        .term = node->term,
        .heartbeat =
            node->options.liveness != NULL ? liveness_last_heartbeat(node->options.liveness) : 0,
        .index = nk_max_u64(node->log.commit, first),
    };
    return NK_OK;
}

enum nk_err raft_read_check(const struct raft_node *node, const struct raft_read *read)
{
    if (node->role != RAFT_ROLE_LEADER || node->term != read->term) {
        return NK_NOT_LEADER;
    }
    const struct raft_configuration *configuration = &node->configuration;
    uint64_t answered[RAFT_MEMBERS_MAX];
    for (size_t i = 0; i < configuration->count; i++) {
        raft_id id = configuration->members[i].id;
        answered[i] = id == node->options.id ? UINT64_MAX : support_of_follower(node, id).heartbeat;
    }
    uint64_t quorum = raft_quorum_value(configuration, answered);
    bool confirmed = quorum > read->heartbeat || NK_BUG_INJECTED(read_unconfirmed);
    return confirmed ? NK_OK : NK_WOULD_BLOCK;
}

/* ---- Followers ---- */

/* R3: what the leader told counts only in the stream in which it was told, and if it is an entry of
 * the leader's own term: before that, the leader may not know what is committed. */
static bool told_in_term(const struct raft_node *node)
{
    const struct raft_following *following = &node->following;
    const struct raft_log *log = &node->log;
    return following->leader.id != 0 && following->told > 0 && !node->damaged &&
           following->stream == raft_stream(node, following->leader.store) &&
           following->told >= log->base && following->told <= raft_log_last(log) &&
           raft_log_term(log, following->told) == node->term;
}

static struct liveness_support support_of_leader(const struct raft_node *node)
{
    return liveness_received_support(node->options.liveness, node->following.leader.store);
}

/* Returns a time at which nothing beyond following.told was committed, or 0 if none is known.
 *
 * A heartbeat reply vouches only for the leaders that were established when it was produced. A
 * leader without a lease can become established after it has already been replaced, so an earlier
 * reply must not be combined with its commit index. */
static uint64_t told_fresh_ms(const struct raft_node *node)
{
    const struct raft_following *following = &node->following;
    if (!following->established || !told_in_term(node)) {
        return 0;
    }
    struct liveness_support support = support_of_leader(node);
    return support.ordered_heartbeat > following->established_heartbeat ? support.fresh_ms : 0;
}

void raft_freshness_told(struct raft_node *node)
{
    struct raft_following *following = &node->following;
    if (!following->established && told_in_term(node)) {
        following->established = true;
        following->established_heartbeat = support_of_leader(node).ordered_heartbeat;
    }
}

void raft_freshness_sample(struct raft_node *node)
{
    struct raft_freshness *fresh = &node->fresh;
    uint64_t sample_ms = fresh->index == 0 ? told_fresh_ms(node) : 0;
    if (sample_ms != 0) {
        fresh->index = node->following.told;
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
    bool caught_up = node->log.applied >= node->following.told;
    return nk_max_u64(node->fresh.reached_ms, caught_up ? told_fresh_ms(node) : 0);
}
