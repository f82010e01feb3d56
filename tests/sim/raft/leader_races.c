#include "tests/sim/raft/leader_races.h"

#include "common/base/units.h"

/* The range of support periods that stores with different settings can use. */
#define SUPPORT_MS_MIN ((uint64_t)300)
#define SUPPORT_MS_MAX ((uint64_t)700)
#define ELECTION_MS    ((uint64_t)2000)
#define CAMPAIGNS      60

/* The maximum time between two campaigns. */
#define CAMPAIGN_MS    ((uint64_t)20)

struct race {
    struct cluster *cluster;
    struct network *network;
    struct nk_prng *prng;
    size_t group;
    uint64_t store_count;
};

static void cut_both_ways(const struct race *race, uint64_t store, uint64_t other)
{
    network_cut(race->network, store, other);
    network_cut(race->network, other, store);
}

/* Returns the open replica on a store, or 0. */
static raft_id open_replica(const struct race *race, uint64_t store)
{
    raft_id id = cluster_replica(race->cluster, race->group, store);
    return id != 0 && cluster_is_open(race->cluster, id) ? id : 0;
}

/* Makes a follower lose contact with the leader by stalling a link, restarting the store, reopening
 * the replica or partitioning the network. */
static void disturb_follower(const struct race *race, uint64_t store, uint64_t leader_store)
{
    raft_id id = open_replica(race, store);
    uint64_t drawn = nk_prng_below(race->prng, 4);
    if (id == 0 || drawn == 0) {
        network_stall(race->network, leader_store, store,
                      nk_prng_between(race->prng, SUPPORT_MS_MIN, SUPPORT_MS_MAX));
        return;
    }
    if (drawn == 1) {
        cluster_crash(race->cluster, store);
        cluster_restart(race->cluster, store);
    } else if (drawn == 2) {
        cluster_close_replica(race->cluster, id);
        cluster_open_replica(race->cluster, id);
    }
    cut_both_ways(race, leader_store, store);
}

/* Partitions one voter from the leader and makes it campaign repeatedly, while the other voters are
 * disturbed one at a time. The old leader receives reads throughout. */
static uint64_t challenge_leader(const struct race *race, raft_id leader, uint64_t reads)
{
    uint64_t old_store = cluster_store(race->cluster, leader);
    uint64_t voters[RAFT_MEMBERS_MAX];
    size_t count = 0;
    const struct raft_configuration *members = cluster_configuration(race->cluster, leader);
    for (size_t i = 0; i < members->count; i++) {
        if (members->members[i].after == RAFT_VOTER && members->members[i].store != old_store) {
            voters[count++] = members->members[i].store;
        }
    }
    if (count < 2) {
        return reads;
    }
    size_t next = nk_prng_below(race->prng, count);
    uint64_t new_store = voters[next];
    cut_both_ways(race, old_store, new_store);
    cluster_advance(race->cluster, nk_prng_between(race->prng, SUPPORT_MS_MIN, SUPPORT_MS_MAX));
    for (int i = 0; i < CAMPAIGNS; i++) {
        if (nk_prng_below(race->prng, 8) == 0) {
            next = (next + 1) % count;
            disturb_follower(race, voters[next], old_store);
        }
        raft_id challenger = open_replica(race, new_store);
        if (challenger != 0) {
            cluster_campaign(race->cluster, challenger);
        }
        cluster_advance(race->cluster, nk_prng_between(race->prng, 1, CAMPAIGN_MS));
        if (open_replica(race, old_store) == leader) {
            (void)cluster_read(race->cluster, leader, ++reads);
        }
    }
    return reads;
}

/* Kills the leader, and then kills its successor as soon as it is elected. The stores that may have
 * voted for the successor are isolated, and the remaining majority holds another election. */
static void kill_successor(const struct race *race, raft_id leader)
{
    uint64_t old_store = cluster_store(race->cluster, leader);
    uint64_t slow_store = nk_prng_between(race->prng, 1, race->store_count);
    cluster_crash(race->cluster, old_store);
    cluster_block_disk(race->cluster, slow_store, true);
    raft_id next = 0;
    for (uint64_t waited_ms = 0; next == 0 && waited_ms < ELECTION_MS; waited_ms++) {
        cluster_advance(race->cluster, 1);
        next = cluster_leader(race->cluster, race->group);
    }
    cluster_block_disk(race->cluster, slow_store, false);
    if (next != 0) {
        uint64_t store = cluster_store(race->cluster, next);
        cluster_crash(race->cluster, store);
        uint64_t voter = store;
        for (uint64_t remaining = race->store_count / 2; remaining > 0; remaining--) {
            do {
                voter = voter % race->store_count + 1;
            } while (voter == store || voter == old_store);
            network_isolate(race->network, voter);
        }
        cluster_restart(race->cluster, store);
    }
    cluster_restart(race->cluster, old_store);
    cluster_advance(race->cluster, ELECTION_MS);
}

uint64_t leader_race_run(struct cluster *cluster, struct nk_prng *prng, size_t group,
                         raft_id leader, uint64_t reads)
{
    struct race race = {
        .cluster = cluster,
        .network = cluster_network(cluster),
        .prng = prng,
        .group = group,
        .store_count = cluster_store_count(cluster),
    };
    if (nk_prng_below(prng, 3) > 0) {
        return challenge_leader(&race, leader, reads);
    }
    kill_successor(&race, leader);
    return reads;
}
