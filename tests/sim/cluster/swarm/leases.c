/* Follows one lease of a healthy cluster through a single kind of disturbance, and checks the time
 * at which it ends against both guarantees. The clients of the keyspace can check only the lower
 * bound, because random faults may postpone an expiration for any length of time. */

#include "tests/sim/cluster/swarm/keyspace.h"

/* The TTL exceeds the allowed delay, so that one needless restart of the TTL fails the check. */
#define TTL_S        6
#define DELAY_US_MAX (3 * NK_US_PER_SEC)

/* The TTL, less and plus an allowance for the drift of the clocks. */
#define TTL_US_MIN   (TTL_S * NK_US_PER_SEC / 10 * 9)
#define TTL_US_MAX   (TTL_S * NK_US_PER_SEC / 10 * 11)

/* After a longer pause, a shardhost reports the I/O call that was in progress as a stall. */
#define PAUSE_MS_MAX 4000

enum disturbance {
    DISTURBANCE_TRANSFERS,
    DISTURBANCE_POWER_LOSS,
    DISTURBANCE_PAUSE,
    DISTURBANCE_STALLED_DISKS,
    DISTURBANCE_COUNT,
};

struct followed_lease {
    struct swarm *swarm;
    int64_t id;

    /* The lease must exist for one TTL after `earliest_start_us`, and must end soon after one TTL
     * has passed since `latest_start_us`. */
    uint64_t earliest_start_us;
    uint64_t latest_start_us;
};

static uint64_t now_us(const struct followed_lease *lease)
{
    return lease->swarm->scenario.world->now_us;
}

static void check_early_end(const struct followed_lease *lease)
{
    if (now_us(lease) < lease->earliest_start_us + TTL_US_MIN) {
        sim_fail(lease->swarm->scenario.world, SIM_CHECK_LEASE,
                 "a lease of %d s ended %" PRIu64 " ms after a renewal or an outage", TTL_S,
                 (now_us(lease) - lease->earliest_start_us) / NK_US_PER_MS);
    }
}

/* Returns whether the renewal was acknowledged. */
static bool renew_lease(struct followed_lease *lease)
{
    Etcdserverpb__LeaseKeepAliveRequest request = ETCDSERVERPB__LEASE_KEEP_ALIVE_REQUEST__INIT;
    request.id = lease->id;
    uint64_t sent_us = now_us(lease);
    const Etcdserverpb__LeaseKeepAliveResponse *response =
        swarm_call(lease->swarm, GATEWAY_OP_ETCD_LEASE_KEEP_ALIVE, &request.base,
                   &etcdserverpb__lease_keep_alive_response__descriptor);
    lease->latest_start_us = now_us(lease);
    if (response != NULL && response->ttl > 0) {
        lease->earliest_start_us = sent_us;
    } else if (response != NULL) {
        check_early_end(lease);
    }
    return response != NULL && response->ttl > 0;
}

/* Makes all replicas of the shard unavailable. */
static void cause_outage(struct followed_lease *lease, enum disturbance disturbance)
{
    struct scenario *scenario = &lease->swarm->scenario;
    uint64_t outage_ms_max = disturbance == DISTURBANCE_PAUSE ? PAUSE_MS_MAX : 2000 * TTL_S;
    uint64_t outage_us = nk_prng_between(scenario->prng, 1500, outage_ms_max) * NK_US_PER_MS;
    machine_set running = machines_members_in(scenario, MACHINE_ON);
    for (struct machine *machine; (machine = machines_pop(scenario, &running)) != NULL;) {
        if (disturbance == DISTURBANCE_POWER_LOSS) {
            machine_power_off(machine);
        } else if (machine_shardhost(machine) != NULL) {
            sim_process_pause(&machine->node->processes[SIM_SHARDHOST], outage_us);
        }
    }
    lease->earliest_start_us = now_us(lease) + outage_us;
    (void)scenario_wait(scenario, outage_us);
    scenario_start_members(scenario);
    lease->latest_start_us = now_us(lease);
}

/* Makes the syncs of the next second take `stall_us`. */
static void delay_syncs(struct scenario *scenario, machine_set machines, uint64_t stall_us)
{
    machine_set remaining = machines;
    for (struct machine *machine; (machine = machines_pop(scenario, &remaining)) != NULL;) {
        machine->node->log_sync_us = stall_us;
        machine->node->last_slow_disk_end_us = scenario->world->now_us + NK_US_PER_SEC + stall_us;
    }
    (void)scenario_wait(scenario, NK_US_PER_SEC);
    for (struct machine *machine; (machine = machines_pop(scenario, &machines)) != NULL;) {
        machine->node->log_sync_us = 0;
    }
}

/* Keeps renewing the lease while the next sync of some replicas takes longer than the TTL. A client
 * that keeps trying must not lose its lease, whether or not its renewals succeed. */
static void stall_disks(struct followed_lease *lease)
{
    struct swarm *swarm = lease->swarm;
    machine_set stalled = replicas_hosts(swarm, swarm->keyspace->shard);
    stalled &= swarm_chance(swarm, 50) ? stalled : nk_prng_next(swarm->scenario.prng);
    uint64_t stall_us = TTL_US_MAX + NK_US_PER_SEC;
    delay_syncs(&swarm->scenario, stalled, stall_us);
    for (uint64_t end_us = now_us(lease) + stall_us;
         now_us(lease) < end_us && scenario_wait_random(&swarm->scenario, 100, 1000);) {
        lease->earliest_start_us = now_us(lease);
        (void)renew_lease(lease);
    }
}

/* Waits for the end of the lease, and meanwhile moves the leader if `transfers` is set. */
static void await_end(struct followed_lease *lease, bool transfers)
{
    struct swarm *swarm = lease->swarm;
    struct keyspace *keyspace = swarm->keyspace;
    Etcdserverpb__LeaseTimeToLiveRequest request = ETCDSERVERPB__LEASE_TIME_TO_LIVE_REQUEST__INIT;
    request.id = lease->id;
    uint64_t deadline_us =
        now_us(lease) + swarm->scenario.world->options.recovery_ms * NK_US_PER_MS + TTL_US_MAX;
    for (uint64_t transfer_us = 0; scenario_wait(&swarm->scenario, 10 * SCENARIO_STEP_US);) {
        if (transfers && now_us(lease) >= transfer_us && actions_move_has_ended(swarm)) {
            struct machine *target =
                machines_draw(&swarm->scenario, replicas_hosts(swarm, keyspace->shard));
            actions_request_move(swarm, keyspace->shard, NULL, target, true);
            transfer_us = now_us(lease) + NK_US_PER_SEC;
        }
        uint64_t sent_us = now_us(lease);
        const Etcdserverpb__LeaseTimeToLiveResponse *response =
            swarm_call(swarm, GATEWAY_OP_ETCD_LEASE_TIME_TO_LIVE, &request.base,
                       &etcdserverpb__lease_time_to_live_response__descriptor);
        if (response != NULL && response->ttl < 0) {
            check_early_end(lease);
            swarm_count(swarm, transfers ? EVENT_LEASE_HANDED_OVER : EVENT_LEASE_SURVIVED);
            return;
        }

        /* Only a planned transfer must preserve the remaining time. */
        uint64_t restart_us = transfers ? keyspace->interrupted_us : keyspace->leaderless_until_us;
        uint64_t start_us = nk_max_u64(lease->latest_start_us, restart_us);
        if ((response != NULL && sent_us > start_us + TTL_US_MAX + DELAY_US_MAX) ||
            sent_us > deadline_us) {
            sim_fail(swarm->scenario.world, SIM_CHECK_LEASE,
                     "an abandoned lease of %d s still exists after %" PRIu64 " ms", TTL_S,
                     (sent_us - lease->latest_start_us) / NK_US_PER_MS);
        }
    }
}

void leases_check(struct swarm *swarm)
{
    if (!swarm_has(swarm, FEATURE_KEYSPACE) || swarm->keyspace->is_replaced) {
        return;
    }
    Etcdserverpb__LeaseGrantRequest request = ETCDSERVERPB__LEASE_GRANT_REQUEST__INIT;
    request.ttl = TTL_S;
    struct followed_lease lease = {.swarm = swarm};
    lease.earliest_start_us = now_us(&lease);
    const Etcdserverpb__LeaseGrantResponse *grant =
        swarm_call(swarm, GATEWAY_OP_ETCD_LEASE_GRANT, &request.base,
                   &etcdserverpb__lease_grant_response__descriptor);
    if (grant == NULL) {
        return;
    }
    lease.id = grant->id;
    if (!scenario_wait_random(&swarm->scenario, 1, 3000) || !renew_lease(&lease)) {
        return;
    }
    enum disturbance disturbance = nk_prng_below(swarm->scenario.prng, DISTURBANCE_COUNT);
    sim_trace(swarm->scenario.world, "lease disturbance", "", disturbance);

    /* Frame loss is disabled during stalls and transfers, because a leader cannot honor a renewal
     * or a handover that it never receives. */
    struct sim_profile *profile = &swarm->scenario.world->profile;
    uint32_t frame_loss_chance = profile->frame_loss_chance;
    if (disturbance == DISTURBANCE_STALLED_DISKS) {
        profile->frame_loss_chance = 0;
        stall_disks(&lease);
    } else if (disturbance != DISTURBANCE_TRANSFERS) {
        cause_outage(&lease, disturbance);
    }
    bool transfers = disturbance == DISTURBANCE_TRANSFERS;
    profile->frame_loss_chance = transfers ? 0 : frame_loss_chance;
    await_end(&lease, transfers);
    profile->frame_loss_chance = frame_loss_chance;
    advice_reach_health(swarm);
}
