#include "tests/sim/raft/single_fault.h"

#define STEP_MS       ((uint64_t)10)
#define CRASHES_MIN   ((uint64_t)4)
#define CRASHES_MAX   ((uint64_t)20)

/* The limit on the mean failover time. Support for a failed leader's store can take up to 600 ms to
 * expire. */
#define FAILOVER_MS   ((uint64_t)1200)
#define PARTITION_MS  ((uint64_t)3000)
#define SLOW_DISKS_MS ((uint64_t)60000)
#define RECOVERY_MS   ((uint64_t)2000)

/* Runs until the commit index advances, which happens when a new leader commits its first entry.
 * Returns the elapsed time. */
static uint64_t wait_for_commit(struct cluster *cluster, uint64_t limit_ms)
{
    raft_index before = cluster_commit_max(cluster, 0);
    uint64_t waited_ms = 0;
    while (waited_ms < limit_ms && cluster_commit_max(cluster, 0) == before) {
        cluster_advance(cluster, STEP_MS);
        waited_ms += STEP_MS;
    }
    return waited_ms;
}

static uint64_t leader_store(const struct cluster *cluster)
{
    return cluster_store(cluster, cluster_leader(cluster, 0));
}

/* Checks the mean failover time rather than a single failover, because split votes can delay an
 * election. In about one run in 25,000, several split votes occur in a row. A high mean therefore
 * fails the check only if it persists over many crashes. */
static const char *check_failover_time(struct cluster *cluster)
{
    uint64_t waited_ms = 0;
    uint64_t crashes = 0;
    cluster_set_sync_times(cluster, 2, 2);
    while (crashes < CRASHES_MIN || (crashes < CRASHES_MAX && waited_ms > crashes * FAILOVER_MS)) {
        uint64_t store = leader_store(cluster);
        cluster_crash(cluster, store);
        waited_ms += wait_for_commit(cluster, PARTITION_MS);
        cluster_restart(cluster, store);
        cluster_advance(cluster, RECOVERY_MS);
        crashes++;
    }
    return waited_ms > crashes * FAILOVER_MS ? "the mean failover time is too high" : NULL;
}

static const char *check_failover_on_slow_disks(struct cluster *cluster, struct nk_prng *prng)
{
    cluster_set_sync_times(cluster, 1, (uint32_t)nk_prng_between(prng, 300, 3000));
    cluster_crash(cluster, leader_store(cluster));
    return wait_for_commit(cluster, SLOW_DISKS_MS) < SLOW_DISKS_MS
               ? NULL
               : "no leader was elected while syncs took longer than the election timeout";
}

static const char *check_partitioned_leader(struct cluster *cluster, bool sends, bool receives)
{
    struct network *network = cluster_network(cluster);
    uint64_t store = leader_store(cluster);
    for (uint64_t other = 1; other <= cluster_store_count(cluster); other++) {
        if (other != store && !sends) {
            network_cut(network, store, other);
        }
        if (other != store && !receives) {
            network_cut(network, other, store);
        }
    }
    return wait_for_commit(cluster, PARTITION_MS) < PARTITION_MS
               ? NULL
               : "a partitioned leader was not replaced";
}

/* Returns whether every member recognizes the leader. */
static bool all_follow(const struct cluster *cluster, raft_id leader)
{
    const struct raft_configuration *configuration = cluster_configuration(cluster, leader);
    bool all = true;
    for (size_t i = 0; i < configuration->count; i++) {
        struct raft_status status;
        cluster_status(cluster, configuration->members[i].id, &status);
        all = all && status.leader == leader;
    }
    return all;
}

static const char *check_returning_follower(struct cluster *cluster, struct nk_prng *prng)
{
    enum { RESTART, CUT, STALL } fault = (int)nk_prng_below(prng, 3);
    struct raft_status before;
    struct raft_status after;
    raft_id leader = cluster_leader(cluster, 0);
    cluster_status(cluster, leader, &before);
    uint64_t store = cluster_store(cluster, leader) % cluster_store_count(cluster) + 1;
    uint64_t duration_ms = nk_prng_between(prng, 1, PARTITION_MS);
    if (fault == RESTART) {
        cluster_crash(cluster, store);
    } else if (fault == CUT) {
        network_isolate(cluster_network(cluster), store);
    } else {
        network_stall(cluster_network(cluster), cluster_store(cluster, leader), store, duration_ms);
    }
    cluster_advance(cluster, duration_ms);
    if (fault == RESTART) {
        cluster_restart(cluster, store);
    }
    network_heal(cluster_network(cluster));
    cluster_advance(cluster, RECOVERY_MS);
    cluster_status(cluster, leader, &after);
    bool still_leader = after.role == RAFT_ROLE_LEADER && after.term == before.term;
    if (!still_leader) {
        return "a returning follower deposed a healthy leader";
    }
    return all_follow(cluster, leader) ? NULL : "a returning follower did not rejoin its leader";
}

/* Returns whether the group can tolerate the failure of any one store. */
static bool tolerates_one_failure(const struct cluster *cluster)
{
    const struct raft_configuration *configuration =
        cluster_configuration(cluster, cluster_leader(cluster, 0));
    size_t voters = 0;
    for (size_t i = 0; i < configuration->count; i++) {
        voters += configuration->members[i].after == RAFT_VOTER;
    }
    return voters >= 3;
}

const char *single_fault_run(struct cluster *cluster, struct nk_prng *prng)
{
    if (!tolerates_one_failure(cluster)) {
        return NULL;
    }
    const char *failure = check_returning_follower(cluster, prng);
    if (failure != NULL) {
        return failure;
    }
    switch (nk_prng_below(prng, 6)) {
    case 0:
        return check_partitioned_leader(cluster, true, false);
    case 1:
        return check_partitioned_leader(cluster, false, true);
    case 2:
        return check_partitioned_leader(cluster, false, false);
    case 3:
        return check_failover_on_slow_disks(cluster, prng);
    default:
        return check_failover_time(cluster);
    }
}
