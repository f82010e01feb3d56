/* Injects one fault into a healthy cluster and checks its effect. With many concurrent faults, a
 * leader transfer could not be attributed to a bad disk. */

#include "tests/sim/shardhost/tier2.h"

/* The time within which a degraded node must transfer the leadership of all shards that it
 * leads. */
#define LEADER_TRANSFER_US  (6 * NK_US_PER_SEC)

/* The time for which leadership must remain stable after the transfers. */
#define STABLE_US           (5 * NK_US_PER_SEC)

/* The time after which a node is no longer considered degraded because of earlier faults. */
#define CONDITION_EXPIRY_US (31 * NK_US_PER_SEC)

/* The time for leaders to be rebalanced before the fault. */
#define REBALANCE_US        (4 * NK_US_PER_SEC)

/* The time within which all nodes learn which disks are full. */
#define PROPAGATION_US      (2 * NK_US_PER_SEC)
#define PAUSE_US            (3 * NK_US_PER_SEC)
#define REFILL_US           (200 * NK_US_PER_MS)

/* The free space of a full disk, as a percentage of the reserve. */
#define FREE_PERCENT        70

/* Returns a shardhost that leads a data shard, because an idle node would not detect a disk
 * fault. */
static struct sim_process *find_leader(struct tier2 *tier2)
{
    for (size_t i = 1; i <= tier2->count; i++) {
        if (tier2_leads_any_shard(tier2_process(tier2, i), TIER2_SHARDS)) {
            return tier2_process(tier2, i);
        }
    }
    return NULL;
}

/* Advances the time while holding the free space of the full disks constant, regardless of
 * compactions and log growth. */
static void run_for(struct tier2 *tier2, uint64_t duration_us)
{
    uint64_t end_us = tier2->world->now_us + duration_us;
    while (!tier2->world->failed && tier2->world->now_us < end_us) {
        for (size_t i = 1; i <= tier2->count; i++) {
            if (tier2->nodes[i].stays_full) {
                tier2_fill_disk(&tier2->world->nodes[i], FREE_PERCENT);
            }
        }
        sim_world_run_until(tier2->world, nk_min_u64(tier2->world->now_us + REFILL_US, end_us),
                            NULL);
    }
}

static void reset_counts(struct tier2 *tier2)
{
    *clients_counts(tier2) = (struct clients_counts){.since_us = tier2->world->now_us};
}

/* Waits for a node whose disk is being filled to transfer its leaders. The node counts obsolete log
 * segments as free space, so its disk may become full only after some seconds. */
static void wait_for_transfers_from_full_disk(struct tier2 *tier2,
                                              const struct sim_process *degraded)
{
    uint64_t available_us = 0;
    for (uint64_t us = 0; us < LEADER_TRANSFER_US; us += REFILL_US) {
        run_for(tier2, REFILL_US);
        available_us += nk_health_status(degraded->context.health) == NK_DEGRADED ? 0 : REFILL_US;
    }
    if (!tier2->world->failed && tier2_leads_any_shard(degraded, TIER2_SHARDS + 1)) {
        run_for(tier2, available_us);
    }
}

/* Checks that the degraded node has transferred the leadership of its shards and that the cluster
 * then remains stable. */
static void expect_leaders_moved(struct tier2 *tier2, const struct sim_process *degraded,
                                 const char *symptom)
{
    size_t changes = tier2_count_leader_changes(tier2);
    if (!tier2->world->failed && tier2_leads_any_shard(degraded, TIER2_SHARDS + 1)) {
        sim_fail(tier2->world, SIM_CHECK_DEGRADED, "%s is still a leader although it %s",
                 degraded->name, symptom);
    }
    reset_counts(tier2);
    run_for(tier2, STABLE_US);
    if (!tier2->world->failed && tier2_count_leader_changes(tier2) != changes) {
        sim_fail(tier2->world, SIM_CHECK_DEGRADED,
                 "leaders kept changing although only one shardhost %s", symptom);
    }
    if (!tier2->world->failed &&
        (clients_counts(tier2)->puts == 0 || clients_counts(tier2)->no_space > 0)) {
        sim_fail(tier2->world, SIM_CHECK_DEGRADED, "puts failed although only one shardhost %s",
                 symptom);
    }
}

/* Returns whether all hosts except the last are degraded. A compaction may briefly free enough
 * space. */
static bool quorum_is_full(const struct tier2 *tier2)
{
    bool full = true;
    for (size_t i = 1; i < tier2->count; i++) {
        full = full && nk_health_status(tier2_process(tier2, i)->context.health) == NK_DEGRADED;
    }
    return full;
}

/* Fills the disks of a quorum of each group, so that puts must be rejected. */
static void fill_quorum(struct tier2 *tier2)
{
    for (size_t i = 1; i < tier2->count; i++) {
        tier2->nodes[i].stays_full = true;
    }
    size_t rejected = 0;
    uint64_t full_since_us = tier2->world->now_us;
    uint64_t end_us = tier2->world->now_us + LEADER_TRANSFER_US + STABLE_US;
    while (!tier2->world->failed && tier2->world->now_us < end_us) {
        reset_counts(tier2);
        run_for(tier2, REFILL_US);
        full_since_us = quorum_is_full(tier2) ? full_since_us : tier2->world->now_us;
        rejected += clients_counts(tier2)->no_space;
        if (clients_counts(tier2)->puts > 0 &&
            tier2->world->now_us >= full_since_us + PROPAGATION_US) {
            sim_fail(tier2->world, SIM_CHECK_DEGRADED,
                     "puts were accepted although a quorum of disks was full");
        }
    }
    if (!tier2->world->failed && rejected == 0) {
        sim_fail(tier2->world, SIM_CHECK_DEGRADED,
                 "no write was rejected although the disks were full");
    }
}

/* Fills all disks completely and cuts the power. The history check then detects lost writes. */
static void fill_all_disks(struct tier2 *tier2)
{
    for (size_t i = 1; i <= tier2->count; i++) {
        tier2_fill_disk(&tier2->world->nodes[i], 0);
    }
    sim_world_advance(tier2->world, STABLE_US);
    for (size_t i = 1; i <= tier2->count && !tier2->world->failed; i++) {
        sim_node_power_loss(&tier2->world->nodes[i], 100 * NK_US_PER_MS);
    }
}

void tier2_run_disk_fault(struct tier2 *tier2)
{
    sim_world_advance(tier2->world, CONDITION_EXPIRY_US);
    clients_resume(tier2);
    sim_world_advance(tier2->world, REBALANCE_US);
    struct sim_process *degraded = find_leader(tier2);
    if (tier2->world->failed || degraded == NULL) {
        return;
    }
    switch (nk_prng_below(&tier2->world->prng_faults, 5)) {
    case 0:
        tier2->nodes[degraded->node->number].stays_full = true;
        wait_for_transfers_from_full_disk(tier2, degraded);
        expect_leaders_moved(tier2, degraded, "has a full disk");
        break;
    case 1:
        degraded->node->log_sync_us =
            nk_prng_between(&tier2->world->prng_faults, 400, 900) * NK_US_PER_MS;
        run_for(tier2, LEADER_TRANSFER_US);
        expect_leaders_moved(tier2, degraded, "has a slow disk");
        break;
    case 2:
        fill_quorum(tier2);
        break;
    case 3:
        sim_process_pause(degraded, PAUSE_US);
        run_for(tier2, LEADER_TRANSFER_US);
        expect_leaders_moved(tier2, degraded, "was paused");
        break;
    default:
        fill_all_disks(tier2);
        break;
    }
    degraded->node->log_sync_us = 0;
    tier2_free_disk_space(tier2);
}
