#include "services/shardhost/control/evacuation.h"

#include "services/shardhost/membership/fencing.h"
#include "services/shardhost/replica/copy_space.h"
#include "services/shardhost/replica/disk_pressure.h"
#include "services/shardhost/repair/rebuild.h"
#include "services/shardhost/membership/membership.h"
#include "services/shardhost/control/group_plan.h"
#include "services/shardhost/replica/replica.h"
#include "services/shardhost/lifecycle/readiness.h"
#include "services/shardhost/maintenance/tenant_margin.h"
#include "common/base/alloc.h"
#include "common/base/backoff.h"

#define TRANSFER_INTERVAL_US (100 * NK_US_PER_MS)

/* The delay before leadership is transferred. It gives other hosts time to detect whether they are
 * affected by the same condition. */
#define TRANSFER_DELAY_US    NK_US_PER_SEC

/* The minimum interval between leadership transfers of one shard, because a transfer blocks writes
 * to the shard. The interval doubles while the transfers fail. */
#define RETRY_US_MIN         (5 * NK_US_PER_SEC)
#define RETRY_US_MAX         (20 * NK_US_PER_SEC)

/* The maximum lag of a successor whose leader has a saturated network. It limits the time for which
 * the transfer blocks writes. */
#define SATURATED_LAG_MS_MAX (30 * NK_MS_PER_SEC)

struct evacuation {
    struct condition slow_loop;

    /* Active if puts have had to wait for this host's disk although a quorum had space, and the
     * time of the first such put since the disk last had space, or 0. */
    struct condition slow_reclaiming;
    uint64_t blocks_puts_since_us;
    struct leader_drain drain;

    /* This host's penalty, and the value of peers_penalty_changes, at the last tick. */
    uint32_t penalty;
    uint64_t penalty_changes;

    /* The time at which another host first had a lower penalty, or 0. */
    uint64_t worse_since_us;

    /* The earliest time of the next round of leader transfers. */
    uint64_t transfer_due_us;

    /* Set if the last round of this evacuation found a transfer in progress. */
    bool transferring;

    /* The time at which the sync latency is next compared with that of the peers. */
    uint64_t comparison_due_us;
};

/* Measures event loop lag as the delay in sending heartbeats. */
static void measure_loop_lag(struct host *host, uint64_t now_us)
{
    uint64_t due_us = peers_next_tick_us(host->peers);
    uint64_t slow_us = host->config->raft.lease_ms * NK_US_PER_MS / CONDITION_LEASE_SHARE;

    /* Skip the first sample, which includes the startup time. */
    if (host->evacuation->slow_loop.updated_us == 0) {
        host->evacuation->slow_loop.updated_us = now_us;
    } else if (due_us != UINT64_MAX) {
        condition_observe_delay(&host->evacuation->slow_loop, now_us,
                                now_us - nk_min_u64(due_us, now_us), slow_us);
    }
}

static bool blocks_puts(struct host *host)
{
    WORK_QUEUE_FOR_EACH (replica, host, WORK_SPACE) {
        if (disk_pressure_quorum_has_space(replica)) {
            return true;
        }
    }
    return false;
}

/* Detects puts that another leader could accept. A short wait costs less than a transfer, and is
 * therefore ignored. The condition lasts until the disk has space, although the puts move away. */
static void observe_reclaiming(struct host *host, uint64_t now_us)
{
    struct evacuation *evacuation = host->evacuation;
    if (!disk_is_reclaiming(&host->disk)) {
        evacuation->blocks_puts_since_us = 0;
    } else if (evacuation->blocks_puts_since_us == 0 && blocks_puts(host)) {
        evacuation->blocks_puts_since_us = now_us;
    }
    condition_observe(&evacuation->slow_reclaiming, now_us,
                      evacuation->blocks_puts_since_us != 0 &&
                          now_us - evacuation->blocks_puts_since_us >= TRANSFER_DELAY_US);
}

/* Compares this host's sync latency with that of the reachable peers, once per heartbeat. */
static void compare_sync_latency(struct host *host, uint64_t now_us)
{
    struct sync_latency *latency = &host->disk.sync_latency;

    /* The result of a probe is evaluated at once, because probe_slow_log would repeat the probe. */
    if (now_us < host->evacuation->comparison_due_us &&
        !condition_awaits_recovery(&latency->slower_than_peers, now_us)) {
        return;
    }
    host->evacuation->comparison_due_us = now_us + host->config->raft.heartbeat_ms * NK_US_PER_MS;
    uint64_t *peers_us = nk_alloc_zero(peers_count(host->peers) + 1, sizeof *peers_us);
    size_t count = 0;
    for (size_t i = 0; i < peers_count(host->peers); i++) {
        struct peers_state state;
        if (peers_state_of(host->peers, peers_store_at(host->peers, i), &state) &&
            state.sync_us != 0) {
            peers_us[count++] = state.sync_us;
        }
    }
    bool was_slower = condition_is_active(&latency->slower_than_peers);
    sync_latency_compare(latency, now_us, peers_us, count);
    nk_free(peers_us);
    if (condition_is_active(&latency->slower_than_peers) != was_slower) {
        nk_log_warn(&host->env->log, "shardhost",
                    was_slower ? "disk is no longer slower than those of the other nodes"
                               : "disk is slower than those of the other nodes",
                    NK_LOG_NUMBER("sync_us", latency->median_us),
                    NK_LOG_NUMBER("peer_sync_us", latency->peers_us));
    }
}

/* Counts the slow links, except for the links to peers that are down. Only the hosts that knew a
 * peer before it failed consider its link slow, so counting that link would move all leaders to a
 * host that has joined or restarted since. A broken link to a peer that is alive does count. */
static uint32_t count_slow_links(const struct host *host)
{
    const struct nk_cluster *cluster = nk_gossip_client_cluster(host->gossip_client);
    uint32_t count = peers_slow_count(host->peers);
    for (size_t i = 0; count > 0 && i < peers_count(host->peers); i++) {
        uint64_t store = peers_store_at(host->peers, i);
        if (peers_is_slow(host->peers, store) && !peers_is_reachable(host->peers, store)) {
            const struct nk_cluster_member *member =
                nk_cluster_member(cluster, nk_cluster_node_of(cluster, store), "shardhost");
            count -= member == NULL || member->state != NK_MEMBER_ALIVE;
        }
    }
    return count;
}

static bool lacks_disk_space(const struct host *host)
{
    return condition_is_active(&host->disk.fullness) ||
           condition_is_active(&host->evacuation->slow_reclaiming);
}

/* Returns the part of the penalty that is caused by degraded conditions. */
static uint32_t condition_penalty(const struct host *host)
{
    bool full = lacks_disk_space(host);
    bool stalled = condition_is_active(&host->disk.unwritable_log);
    bool slow_loop = condition_is_active(&host->evacuation->slow_loop);
    bool slow = disk_is_slow(&host->disk) || slow_loop;
    bool saturated = peers_saturation(host->peers) != PEERS_NOT_SATURATED;

    /* A host that is short of CPU time cannot measure its links. If it counted them, hosts that are
     * equally short of CPU time would have different penalties. */
    uint32_t slow_links = slow_loop ? 0 : count_slow_links(host);
    return slow_links * PENALTY_SLOW_PEER + saturated * PENALTY_SATURATED + slow * PENALTY_SLOW +
           full * PENALTY_DISK_FULL + stalled * PENALTY_STALLED;
}

/* Gets a peer's state, or returns false if the peer is unreachable. A slow link adds to the penalty
 * of both hosts, even if the peer has not detected the slowness. Otherwise, this host could
 * transfer leadership to the peer that it considers slow. */
static bool effective_peer_state(const struct host *host, uint64_t store,
                                 struct peers_state *out_state)
{
    bool reachable = peers_state_of(host->peers, store, out_state);
    if (reachable && out_state->penalty == 0 && peers_is_slow(host->peers, store)) {
        out_state->penalty = PENALTY_SLOW_PEER;
    }
    return reachable;
}

/* Returns whether a voter that is not caught up may become the leader, because this host's network
 * is what holds it back. The voter catches up during the transfer, which stops new writes. The
 * missing entries keep aging meanwhile, so the limit on the lag applies only to the first transfer
 * of a term. Giving up later would leave this leader with a backlog that only grows. */
static bool lags_behind_saturated_link(const struct replica *replica, raft_id id)
{
    const struct host *host = replica->host;
    uint64_t lag_ms;
    return peers_saturation(host->peers) != PEERS_NOT_SATURATED &&
           raft_lag(replica->raft, id, host_now_us(host) / NK_US_PER_MS, &lag_ms) &&
           (lag_ms <= SATURATED_LAG_MS_MAX || replica->evacuation.term == replica->term);
}

/* Returns the voter with the lowest penalty below this host's, or NULL. A voter that is not caught
 * up is considered only if no voter is. Ties are broken in favor of a voter that can take over
 * quickly, and then by shard ID to spread the load. */
static const struct raft_member *find_better_leader(const struct replica *replica)
{
    const struct host *host = replica->host;
    const struct raft_configuration *members = raft_current_configuration(replica->raft);
    struct placement_plan current;
    uint64_t lowest_rank = (uint64_t)host->evacuation->penalty << 1;
    const struct raft_member *successor = NULL;
    if (!group_plan_current(replica, &current) || !disk_pressure_may_elect(replica)) {
        return NULL;
    }
    bool all_lag = true;
    for (size_t i = 0; i < current.count; i++) {
        const struct placement_replica *other = &current.replicas[i];
        all_lag &= other->store == host->identity.store || !other->voter || !other->caught_up;
    }
    for (size_t i = 0; i < current.count; i++) {
        size_t at = (i + replica->shard_id) % current.count;
        raft_id id = members->members[at].id;
        bool is_eligible =
            current.replicas[at].caught_up || (all_lag && lags_behind_saturated_link(replica, id));
        struct peers_state state;
        if (!current.replicas[at].voter || !is_eligible ||
            !effective_peer_state(host, current.replicas[at].store, &state)) {
            continue;
        }
        uint64_t rank =
            (uint64_t)state.penalty << 1 | !group_plan_can_take_over_quickly(replica, id);
        if (rank < lowest_rank) {
            lowest_rank = rank;
            successor = &members->members[at];
        }
    }
    return successor;
}

/* Returns whether the hosts of all other members report that their logs are responsive. */
static bool other_logs_are_responsive(const struct replica *replica)
{
    const struct host *host = replica->host;
    const struct raft_configuration *members = raft_current_configuration(replica->raft);
    for (size_t i = 0; i < members->count; i++) {
        uint64_t store = members->members[i].store;
        struct peers_state state;
        if (store != host->identity.store &&
            !(peers_state_of(host->peers, store, &state) && state.log_responsive)) {
            return false;
        }
    }
    return true;
}

/* Starts the transfers to hosts with lower penalties. If `early` is set, the other hosts may not
 * have detected a stall of their own yet, so groups that could be affected are skipped. */
static void evacuate_leaders(struct host *host, uint64_t now_us, bool early)
{
    bool congested = peers_are_congested(host->peers);
    size_t count = 0;
    host->evacuation->transferring = false;
    NK_LIST_FOR_EACH (struct replica, replica, &host->replicas, link) {
        bool in_progress = replica->transferring;
        host->evacuation->transferring |= in_progress;
        if (!replica->is_leader || (early && !other_logs_are_responsive(replica))) {
            continue;
        }
        const struct raft_member *successor = find_better_leader(replica);
        if (successor == NULL) {
            continue;
        }

        /* A transfer would time out while its entries wait behind a backlog or for retransmissions.
         * A backoff would not help in either case, because the backlog would grow again, and
         * clients would keep waiting for the same slow link. Repeating the request extends the
         * transfer until the entries have arrived, and restarts a transfer that has timed out
         * nevertheless, for example during a pause. If the term has changed, the transfer has
         * reached the successor, which failed for another reason than the slow link. */
        struct replica_evacuation *state = &replica->evacuation;
        bool waits_for_network = congested || (state->term == replica->term &&
                                               peers_is_slow(host->peers, successor->store));
        if (!waits_for_network && (in_progress || now_us < state->retry_us)) {
            continue;
        }
        uint32_t failure_count =
            state->term == replica->term ? state->failure_count + !in_progress : 0;
        if (replica_transfer_leadership(replica, successor->id) == NK_OK) {
            *state = (struct replica_evacuation){
                .retry_us = now_us + nk_backoff(RETRY_US_MIN, RETRY_US_MAX, failure_count),
                .term = replica->term,
                .failure_count = failure_count,
            };
            count += !in_progress;
        }
    }
    if (count > 0) {
        nk_counter_add(&host->metrics.leader_evacuations, count);
        nk_log_warn(
            &host->env->log, "shardhost", "transferring leadership to other nodes",
            NK_LOG_NUMBER("shards", count), NK_LOG_NUMBER("disk_full", lacks_disk_space(host)),
            NK_LOG_NUMBER("log_stalled", condition_is_active(&host->disk.unwritable_log)),
            NK_LOG_NUMBER("log_slow", disk_is_slow(&host->disk)),
            NK_LOG_NUMBER("event_loop_slow", condition_is_active(&host->evacuation->slow_loop)),
            NK_LOG_NUMBER("peers_slow", count_slow_links(host)),
            NK_LOG_NUMBER("network_saturated", peers_saturation(host->peers) == PEERS_SATURATED),
            NK_LOG_NUMBER("drained", host->evacuation->drain.since_us != 0));
    }
}

/* Transfers leadership once this host's penalty has exceeded another host's for long enough.
 * Returns the time at which that delay ends, or UINT64_MAX if it has ended.
 *
 * The delay grows with the round-trip time, because a distant host detects a peer's recovery later
 * than other hosts do. It needs up to six round trips to connect to the peer and receive a reply.
 *
 * A stalled log blocks all writes, so it has a shorter delay. This is sufficient to recognize a
 * shared stall, because the other hosts stop reporting a responsive log after
 * DISK_RESPONSIVE_US. */
static uint64_t evacuate_when_due(struct host *host, uint64_t now_us)
{
    struct evacuation *balance = host->evacuation;
    uint64_t from_us = balance->worse_since_us +
                       6 * peers_measure_network(host->peers).round_trip_ms * NK_US_PER_MS;
    uint64_t due_us =
        from_us + (disk_log_is_slow(&host->disk, now_us) ? DISK_RESPONSIVE_US : TRANSFER_DELAY_US);
    if (now_us < due_us) {
        return due_us;
    }
    if (now_us >= balance->transfer_due_us && !host->stopping) {
        balance->transfer_due_us = now_us + TRANSFER_INTERVAL_US;
        evacuate_leaders(host, now_us, now_us < from_us + TRANSFER_DELAY_US);
    }
    return UINT64_MAX;
}

/* Writes one record to a log that was slow and is now idle, to measure whether the log has
 * recovered. Only a fast sync clears the slow-log condition, so in an idle cluster the node would
 * otherwise never become eligible for leadership again. */
static void probe_slow_log(struct host *host, uint64_t now_us)
{
    bool awaits_recovery =
        condition_awaits_recovery(&host->disk.slow_log, now_us) ||
        condition_awaits_recovery(&host->disk.sync_latency.slower_than_peers, now_us);
    if (!awaits_recovery || host->stopping || fencing_is_fenced(host) ||
        !group_commit_idle(host->group_commit)) {
        return;
    }
    for (uint32_t id = 0; id < host->shard_count; id++) {
        const struct replica *replica = host->by_shard[id];
        if (replica != NULL && replica_is_participating(replica) && replica->log.term_staged != 0) {
            replica_stage_hard_state(replica);
            return;
        }
    }
}

uint64_t evacuation_tick(struct host *host)
{
    uint64_t now_us = host_now_us(host);
    compare_sync_latency(host, now_us);
    probe_slow_log(host, now_us);
    measure_loop_lag(host, now_us);
    observe_reclaiming(host, now_us);
    uint32_t degradation = condition_penalty(host);
    uint32_t penalty = degradation + (host->evacuation->drain.since_us != 0 ? PENALTY_DRAINED : 0);
    uint64_t changes = peers_penalty_changes(host->peers);
    if (penalty != host->evacuation->penalty || changes != host->evacuation->penalty_changes) {
        host->evacuation->penalty = penalty;
        host->evacuation->penalty_changes = changes;

        /* Penalties determine which hosts may lead, so the leaders may need rebalancing. */
        host->hooks->repair_needed(host);
    }
    nk_gauge_set(&host->metrics.penalty, degradation);
    uint32_t reported = penalty + !readiness_was_ready(host) * PENALTY_NOT_READY +
                        host->stopping * PENALTY_STOPPING;
    struct peers_state state = {
        .disk_state = disk_reported_state(&host->disk, now_us),
        .penalty = reported,
        .sync_us = (uint32_t)nk_min_u64(host->disk.sync_latency.median_us, UINT32_MAX),
        .replica_capacity_bytes = disk_pressure_replica_capacity_bytes(host),
        .registry = membership_version(host),
        .leader_count = (uint32_t)host->totals.leader_count,
        .log_responsive = disk_log_is_responsive(&host->disk, now_us),
        .rebuild_requested = rebuild_is_requested(host),
        .rebuild_store = rebuild_granted_store(host),
        .disk_reclaiming = disk_is_reclaiming(&host->disk),
        .margin = tenant_margin_of(host),
    };
    copy_space_describe(host, &state);
    peers_set_local_state(host->peers, state);

    /* The penalty for recent saturation prevents transfers to this host, but does not cause
     * transfers away from it. Otherwise, after a burst that saturated every host, the last host to
     * recover would give up the leadership of all its shards. An evacuation that has begun
     * continues while a transfer is in progress or a link is congested, because an interruption
     * would let the backlog grow again. Congestion alone is not sufficient, because each
     * acknowledgment opens the send window for a moment. */
    bool continues = host->evacuation->worse_since_us != 0 &&
                     (host->evacuation->transferring || peers_are_congested(host->peers));
    bool recovering = peers_saturation(host->peers) == PEERS_RECENTLY_SATURATED && !continues;
    penalty -= recovering * PENALTY_SATURATED;
    if (penalty == 0 || peers_lowest_penalty(host->peers) >= penalty) {
        host->evacuation->worse_since_us = 0;
        host->evacuation->transferring = false;
        return UINT64_MAX;
    }
    if (host->evacuation->worse_since_us == 0) {
        host->evacuation->worse_since_us = now_us;
    }
    return evacuate_when_due(host, now_us);
}

bool evacuation_is_eligible(const struct host *host, uint64_t store)
{
    struct peers_state state;
    return store == host->identity.store || (peers_state_of(host->peers, store, &state) &&
                                             state.penalty <= host->evacuation->penalty);
}

/* ---- Diagnostics ---- */

const char *evacuation_blocked_reason(const struct replica *replica)
{
    const struct host *host = replica->host;
    struct placement_plan current;
    if (!group_plan_current(replica, &current)) {
        return "a membership change is in progress";
    }
    bool has_voter = false;
    bool reachable = false;
    bool caught_up = false;
    for (size_t i = 0; i < current.count; i++) {
        const struct placement_replica *entry = &current.replicas[i];
        struct peers_state state;
        bool other = entry->voter && entry->store != host->identity.store;
        bool responds = other && peers_state_of(host->peers, entry->store, &state);
        has_voter = has_voter || other;
        reachable = reachable || responds;
        caught_up = caught_up || (responds && entry->caught_up);
    }
    return !has_voter   ? "no other node has a voting replica"
           : !reachable ? "no other voting replica is reachable"
           : !caught_up
               ? "the other replicas have not caught up"
               : "the other nodes with a replica have full disks, are degraded or are drained";
}

void evacuation_explain(const struct host *host, struct nk_text *out)
{
    /* Broken links are reported separately, so they are not listed as slow. */
    uint32_t slow_links = peers_slow_count(host->peers);
    slow_links -= (uint32_t)nk_min_size(slow_links, peers_unreachable_count(host->peers));
    const struct {
        bool active;
        const char *text;
    } reasons[] = {
        {fencing_is_fenced(host),
         "store fenced; once ok-to-stop allows it, restart with an empty data directory"},
        {host->evacuation->drain.since_us != 0, "leaders drained by an operator"},
        {lacks_disk_space(host),
         condition_is_active(&host->disk.fullness) ? "disk full" : "reclaiming disk space"},
        {condition_is_active(&host->disk.unwritable_log),
         host->disk.log_full ? "no space for the log" : "disk stalled"},
        {disk_is_slow(&host->disk), "disk slow"},
        {condition_is_active(&host->evacuation->slow_loop), "CPU overloaded"},
        {peers_saturation(host->peers) != PEERS_NOT_SATURATED, "network saturated"},
        {slow_links > 0, "slow links: "},
    };
    for (size_t i = 0; i < NK_COUNT_OF(reasons); i++) {
        if (reasons[i].active) {
            nk_text_printf(out, "%s%s", out->size > 0 ? "; " : "", reasons[i].text);
        }
    }
    if (slow_links > 0) {
        nk_text_add_u64(out, slow_links);
    }
}

struct leader_drain evacuation_drain(const struct host *host)
{
    return host->evacuation->drain;
}

void evacuation_set_draining(struct host *host, bool draining)
{
    struct leader_drain *drain = &host->evacuation->drain;
    if (!draining) {
        *drain = (struct leader_drain){0};
    } else if (drain->since_us == 0) {
        *drain = (struct leader_drain){host_now_us(host), host->totals.leader_count};
    }
}

bool evacuation_loop_is_slow(const struct host *host)
{
    return condition_is_active(&host->evacuation->slow_loop);
}

void evacuation_open(struct host *host)
{
    host->evacuation = nk_alloc_zero(1, sizeof *host->evacuation);
}

void evacuation_close(struct host *host)
{
    nk_free(host->evacuation);
    host->evacuation = NULL;
}
