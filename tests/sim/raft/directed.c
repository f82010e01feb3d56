#include "tests/sim/raft/directed.h"

#include <inttypes.h>
#include <stdio.h>

#include "common/base/prng.h"
#include "common/base/units.h"
#include "tests/sim/raft/cluster.h"

#define STORES         ((uint64_t)5)

/* This duration is long enough for several elections. */
#define CONVERGENCE_MS ((uint64_t)3000)

/* Makes the store campaign as often as possible, so that it usually wins the next election. */
static void campaign_repeatedly(struct cluster *cluster, uint64_t challenger, uint64_t duration_ms)
{
    raft_id id = cluster_replica(cluster, 0, challenger);
    for (uint64_t waited_ms = 0; waited_ms < duration_ms; waited_ms += 10) {
        struct raft_status status;
        cluster_status(cluster, id, &status);
        if (status.role == RAFT_ROLE_FOLLOWER || status.role == RAFT_ROLE_PRE_CANDIDATE) {
            cluster_campaign(cluster, id);
        }
        cluster_advance(cluster, 10);
    }
}

/* Partitions the leader and one follower from the majority. The leader still receives heartbeats
 * from every store except its successor, so its lease expires before it learns of the new term. The
 * leader's heartbeat replies must report the expired lease, because the follower would otherwise
 * violate the freshness invariant. */
static const char *isolate_leader_with_follower(struct cluster *cluster, struct nk_prng *prng,
                                                uint64_t leader)
{
    struct network *network = cluster_network(cluster);
    uint64_t follower = leader % STORES + 1;
    uint64_t challenger = (follower + nk_prng_below(prng, STORES - 2)) % STORES + 1;
    for (uint64_t store = 1; store <= STORES; store++) {
        if (store != leader && store != follower) {
            network_cut(network, leader, store);
            network_cut(network, store, follower);
        }
    }
    network_cut(network, challenger, leader);
    raft_index commit = cluster_commit_max(cluster, 0);
    campaign_repeatedly(cluster, challenger, CONVERGENCE_MS);
    return cluster_commit_max(cluster, 0) > commit ? NULL : "the majority did not elect a leader";
}

/* Isolates a leader as soon as it is elected. The leader cannot commit any entry, so it must step
 * down. */
static const char *isolate_new_leader(struct cluster *cluster, struct nk_prng *, uint64_t leader)
{
    cluster_crash(cluster, leader);
    raft_id successor = 0;
    for (uint64_t waited_ms = 0; successor == 0 && waited_ms < CONVERGENCE_MS; waited_ms++) {
        cluster_advance(cluster, 1);
        successor = cluster_leader(cluster, 0);
    }
    if (successor == 0) {
        return "a crashed leader was not replaced";
    }
    network_isolate(cluster_network(cluster), cluster_store(cluster, successor));
    cluster_advance(cluster, CONVERGENCE_MS);
    struct raft_status status;
    cluster_status(cluster, successor, &status);
    return status.role == RAFT_ROLE_LEADER ? "an isolated new leader did not resign" : NULL;
}

/* Drops all frames to the leader. The peers still receive the leader's heartbeats, but must
 * withdraw their support for its store, which advances their support epoch. */
static const char *block_inbound_frames(struct cluster *cluster, struct nk_prng *prng,
                                        uint64_t leader)
{
    struct network *network = cluster_network(cluster);
    uint64_t peer = (leader + nk_prng_below(prng, STORES - 1)) % STORES + 1;
    struct liveness *liveness = network_liveness(network, peer);
    uint64_t epoch = liveness_give_support(liveness, leader, network_clock_ms(network, peer));
    for (uint64_t store = 1; store <= STORES; store++) {
        network_cut(network, store, leader);
    }
    cluster_advance(cluster, CONVERGENCE_MS);
    return liveness_give_support(liveness, leader, network_clock_ms(network, peer)) > epoch
               ? NULL
               : "support for a node that receives nothing did not move to a new epoch";
}

/* Delays the leader's frames until the peers' support for its store has expired, so that a
 * successor may be elected without the leader's knowledge. When the delayed heartbeats arrive, the
 * peers grant support in a new epoch. This support must not renew the old leader's lease, which the
 * lease invariant verifies. */
static const char *delay_leader(struct cluster *cluster, struct nk_prng *prng, uint64_t leader)
{
    struct network *network = cluster_network(cluster);
    uint64_t challenger = leader % STORES + 1;
    uint64_t stall_ms = nk_prng_between(prng, 400, 700);
    network_cut(network, leader, challenger);
    network_cut(network, challenger, leader);
    cluster_advance(cluster, CONVERGENCE_MS);
    for (uint64_t store = 1; store <= STORES; store++) {
        network_stall(network, leader, store, stall_ms);
    }
    campaign_repeatedly(cluster, challenger, stall_ms);
    cluster_advance(cluster, CONVERGENCE_MS);
    return NULL;
}

static void print_trace_line(void *, uint64_t now_ms, const char *line)
{
    (void)printf("%6" PRIu64 " %s\n", now_ms, line);
}

void directed_run_seed(uint64_t seed, bool trace, struct sim_result *out_result)
{
    /* A scenario receives the leader's store and returns a description of the failure, or NULL. */
    static const char *(*const scenarios[])(struct cluster *, struct nk_prng *, uint64_t) = {
        isolate_leader_with_follower, isolate_new_leader, block_inbound_frames, delay_leader};
    struct nk_prng prng;
    nk_prng_init(&prng, seed);
    struct cluster_options options = cluster_default_options(STORES, seed);
    options.network.delay_ms_min = 1;
    options.network.delay_ms_max = (uint32_t)nk_prng_between(&prng, 1, 10);
    options.network.in_order = true;
    options.network.trace = trace ? print_trace_line : NULL;
    struct cluster *cluster = cluster_open(&options);
    cluster_advance(cluster, CONVERGENCE_MS + nk_prng_below(&prng, 100));

    raft_id leader = cluster_leader(cluster, 0);
    const char *failure = "no leader was elected";
    if (leader != 0) {
        failure = scenarios[seed % NK_COUNT_OF(scenarios)](cluster, &prng,
                                                           cluster_store(cluster, leader));
    }
    *out_result = (struct sim_result){.trace_hash = cluster_trace_hash(cluster), .events = 1};
    const char *violation = cluster_violation(cluster);
    if (violation != NULL || failure != NULL) {
        out_result->check = violation != NULL ? "consensus" : "directed";
        (void)snprintf(out_result->failure, sizeof out_result->failure, "%s",
                       violation != NULL ? violation : failure);
    }
    cluster_close(&cluster);
}
