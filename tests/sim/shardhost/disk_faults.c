/* Injects one fault into a healthy cluster and checks its effect. With many concurrent faults, a
 * leader transfer could not be attributed to a bad disk. */

#include "tests/sim/shardhost/hosts.h"

/* The time within which a degraded node must transfer all its leaders. */
#define LEAVE_US       (6 * NK_US_PER_SEC)

/* The time for which the leaders must then remain stable. */
#define STEADY_US      (5 * NK_US_PER_SEC)

/* The time after which earlier faults no longer mark a node as degraded. */
#define FORGET_US      (31 * NK_US_PER_SEC)

/* The time for leaders to be rebalanced before the fault. */
#define SPREAD_US      (4 * NK_US_PER_SEC)

/* The time within which all nodes learn which disks are full. */
#define PROPAGATION_US (2 * NK_US_PER_SEC)
#define PAUSE_US       (3 * NK_US_PER_SEC)
#define REFILL_US      (200 * NK_US_PER_MS)

/* The free space of a full disk, as a percentage of the reserve. */
#define FREE_PERCENT   70

/* Returns a leader of a data shard, because an idle node would not notice a disk fault. */
static struct sim_process *find_leader(struct hosts *hosts)
{
    for (size_t i = 1; i <= hosts->count; i++) {
        if (hosts_leads(hosts_process(hosts, i), HOSTS_SHARDS)) {
            return hosts_process(hosts, i);
        }
    }
    return NULL;
}

/* Runs while keeping the full disks equally full, regardless of compactions and log growth. */
static void run_for(struct hosts *hosts, uint64_t span_us)
{
    uint64_t end_us = hosts->world->now_us + span_us;
    while (!hosts->world->failed && hosts->world->now_us < end_us) {
        for (size_t i = 1; i <= hosts->count; i++) {
            if (hosts->nodes[i].stays_full) {
                hosts_fill_disk(&hosts->world->nodes[i], FREE_PERCENT);
            }
        }
        sim_world_run_until(hosts->world, nk_min_u64(hosts->world->now_us + REFILL_US, end_us),
                            NULL);
    }
}

static void count_from_now(struct hosts *hosts)
{
    *clients_counts(hosts) = (struct clients_counts){.since_us = hosts->world->now_us};
}

/* Checks that the degraded node transfers its leaders and that the cluster then remains stable. */
static void expect_leaders_moved(struct hosts *hosts, const struct sim_process *degraded,
                                 const char *how)
{
    run_for(hosts, LEAVE_US);
    size_t changes = hosts_leader_changes(hosts);
    if (!hosts->world->failed && hosts_leads(degraded, HOSTS_SHARDS + 1)) {
        sim_fail(hosts->world, SIM_CHECK_DEGRADED, "%s is still a leader although it %s",
                 degraded->name, how);
    }
    count_from_now(hosts);
    run_for(hosts, STEADY_US);
    if (!hosts->world->failed && hosts_leader_changes(hosts) != changes) {
        sim_fail(hosts->world, SIM_CHECK_DEGRADED,
                 "leaders kept changing although only one host %s", how);
    }
    if (!hosts->world->failed &&
        (clients_counts(hosts)->puts == 0 || clients_counts(hosts)->no_space > 0)) {
        sim_fail(hosts->world, SIM_CHECK_DEGRADED, "puts failed although only one host %s", how);
    }
}

/* Returns whether all hosts except the last are degraded. A compaction may briefly free enough
 * space. */
static bool are_full(const struct hosts *hosts)
{
    bool full = true;
    for (size_t i = 1; i < hosts->count; i++) {
        full = full && nk_health_status(hosts_process(hosts, i)->context.health) == NK_DEGRADED;
    }
    return full;
}

/* Fills the disks of a quorum of each group, so that puts must be rejected. */
static void fill_quorum(struct hosts *hosts)
{
    for (size_t i = 1; i < hosts->count; i++) {
        hosts->nodes[i].stays_full = true;
    }
    size_t rejected = 0;
    uint64_t full_since_us = hosts->world->now_us;
    uint64_t end_us = hosts->world->now_us + LEAVE_US + STEADY_US;
    while (!hosts->world->failed && hosts->world->now_us < end_us) {
        count_from_now(hosts);
        run_for(hosts, REFILL_US);
        full_since_us = are_full(hosts) ? full_since_us : hosts->world->now_us;
        rejected += clients_counts(hosts)->no_space;
        if (clients_counts(hosts)->puts > 0 &&
            hosts->world->now_us >= full_since_us + PROPAGATION_US) {
            sim_fail(hosts->world, SIM_CHECK_DEGRADED,
                     "puts were accepted although a quorum of disks was full");
        }
    }
    if (!hosts->world->failed && rejected == 0) {
        sim_fail(hosts->world, SIM_CHECK_DEGRADED,
                 "no write was rejected although the disks were full");
    }
}

/* Fills all disks completely and cuts the power. The history check then detects lost writes. */
static void fill_all_disks(struct hosts *hosts)
{
    for (size_t i = 1; i <= hosts->count; i++) {
        hosts_fill_disk(&hosts->world->nodes[i], 0);
    }
    sim_world_advance(hosts->world, STEADY_US);
    for (size_t i = 1; i <= hosts->count && !hosts->world->failed; i++) {
        sim_node_power_loss(&hosts->world->nodes[i], 100 * NK_US_PER_MS);
    }
}

void hosts_run_disk_fault(struct hosts *hosts)
{
    sim_world_advance(hosts->world, FORGET_US);
    clients_resume(hosts);
    sim_world_advance(hosts->world, SPREAD_US);
    struct sim_process *degraded = find_leader(hosts);
    if (hosts->world->failed || degraded == NULL) {
        return;
    }
    switch (nk_prng_below(&hosts->world->prng_faults, 5)) {
    case 0:
        hosts->nodes[degraded->node->number].stays_full = true;
        expect_leaders_moved(hosts, degraded, "has a full disk");
        break;
    case 1:
        degraded->node->log_sync_us =
            nk_prng_between(&hosts->world->prng_faults, 400, 900) * NK_US_PER_MS;
        expect_leaders_moved(hosts, degraded, "has a slow disk");
        break;
    case 2:
        fill_quorum(hosts);
        break;
    case 3:
        sim_process_pause(degraded, PAUSE_US);
        expect_leaders_moved(hosts, degraded, "was paused");
        break;
    default:
        fill_all_disks(hosts);
        break;
    }
    degraded->node->log_sync_us = 0;
    hosts_free_disk_space(hosts);
}
