#include "tests/sim/raft/leader_races.h"

#include "common/base/units.h"

#define SUPPORT_MS_MIN ((uint64_t)300) /* network.h: settings may differ */
#define SUPPORT_MS_MAX ((uint64_t)700)
#define ELECTION_MS    ((uint64_t)2000)
#define CAMPAIGNS      60
#define CAMPAIGN_MS    ((uint64_t)20) /* between them, at most */

struct rivals {
    struct cluster *cluster;
    struct network *network;
    struct nk_prng *prng;
    size_t group;
    uint64_t store_count;
};

static void cut_both_ways(const struct rivals *rivals, uint64_t store, uint64_t other)
{
    network_cut(rivals->network, store, other);
    network_cut(rivals->network, other, store);
}

/* The open replica on a store; 0: none. */
static raft_id open_replica(const struct rivals *rivals, uint64_t store)
{
    raft_id id = cluster_replica(rivals->cluster, rivals->group, store);
    return id != 0 && cluster_is_open(rivals->cluster, id) ? id : 0;
}

/* A follower loses its leader, or what it knows of it. */
static void disturb(const struct rivals *rivals, uint64_t store, uint64_t leader_store)
{
    raft_id id = open_replica(rivals, store);
    uint64_t drawn = nk_prng_below(rivals->prng, 4);
    if (id == 0 || drawn == 0) {
        network_stall(rivals->network, leader_store, store,
                      nk_prng_between(rivals->prng, SUPPORT_MS_MIN, SUPPORT_MS_MAX));
        return;
    }
    if (drawn == 1) {
        cluster_crash(rivals->cluster, store);
        cluster_restart(rivals->cluster, store);
    } else if (drawn == 2) {
        cluster_close_replica(rivals->cluster, id);
        cluster_open_replica(rivals->cluster, id);
    }
    cut_both_ways(rivals, leader_store, store);
}

/* One voter hears the leader no more and campaigns again and again, while the others are disturbed
 * one after the other.  The old leader is asked for reads all the time. */
static uint64_t take_voters(const struct rivals *rivals, raft_id leader, uint64_t reads)
{
    uint64_t old_store = cluster_store(rivals->cluster, leader);
    uint64_t voters[RAFT_MEMBERS_MAX];
    size_t count = 0;
    const struct raft_configuration *members = cluster_configuration(rivals->cluster, leader);
    for (size_t i = 0; i < members->count; i++) {
        if (members->members[i].after == RAFT_VOTER && members->members[i].store != old_store) {
            voters[count++] = members->members[i].store;
        }
    }
    if (count < 2) {
        return reads;
    }
    size_t next = nk_prng_below(rivals->prng, count);
    uint64_t new_store = voters[next];
    cut_both_ways(rivals, old_store, new_store);
    cluster_advance(rivals->cluster, nk_prng_between(rivals->prng, SUPPORT_MS_MIN, SUPPORT_MS_MAX));
    for (int i = 0; i < CAMPAIGNS; i++) {
        if (nk_prng_below(rivals->prng, 8) == 0) {
            next = (next + 1) % count;
            disturb(rivals, voters[next], old_store);
        }
        raft_id rival = open_replica(rivals, new_store);
        if (rival != 0) {
            cluster_campaign(rivals->cluster, rival);
        }
        cluster_advance(rivals->cluster, nk_prng_between(rivals->prng, 1, CAMPAIGN_MS));
        if (open_replica(rivals, old_store) == leader) {
            (void)cluster_read(rivals->cluster, leader, ++reads);
        }
    }
    return reads;
}

/* The leader dies, its successor as soon as it leads, and those who may have voted for that one are
 * cut off.  A majority is left and elects again. */
static void kill_successor(const struct rivals *rivals, raft_id leader)
{
    uint64_t old_store = cluster_store(rivals->cluster, leader);
    uint64_t slow_store = nk_prng_between(rivals->prng, 1, rivals->store_count);
    cluster_crash(rivals->cluster, old_store);
    cluster_disk_hold(rivals->cluster, slow_store, true);
    raft_id next = 0;
    for (uint64_t waited_ms = 0; next == 0 && waited_ms < ELECTION_MS; waited_ms++) {
        cluster_advance(rivals->cluster, 1);
        next = cluster_leader(rivals->cluster, rivals->group);
    }
    cluster_disk_hold(rivals->cluster, slow_store, false);
    if (next != 0) {
        uint64_t store = cluster_store(rivals->cluster, next);
        cluster_crash(rivals->cluster, store);
        uint64_t voter = store;
        for (uint64_t left = rivals->store_count / 2; left > 0; left--) {
            do {
                voter = voter % rivals->store_count + 1;
            } while (voter == store || voter == old_store);
            network_isolate(rivals->network, voter);
        }
        cluster_restart(rivals->cluster, store);
    }
    cluster_restart(rivals->cluster, old_store);
    cluster_advance(rivals->cluster, ELECTION_MS);
}

uint64_t rivals_try(struct cluster *cluster, struct nk_prng *prng, size_t group, raft_id leader,
                    uint64_t reads)
{
    struct rivals rivals = {
        .cluster = cluster,
        .network = cluster_network(cluster),
        .prng = prng,
        .group = group,
        .store_count = cluster_store_count(cluster),
    };
    if (nk_prng_below(prng, 3) > 0) {
        return take_voters(&rivals, leader, reads);
    }
    kill_successor(&rivals, leader);
    return reads;
}
