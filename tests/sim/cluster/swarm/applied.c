/* Two checks of what the replicas of a healthy cluster have applied. They run last, because each
 * needs a cluster without other faults. */

#include "common/base/alloc.h"
#include "proto/binary.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "tests/sim/cluster/swarm/swarm.h"

#define KEY_SIZE         32

/* Applying is slow for at most this long, so that the cluster eventually becomes healthy. */
#define SLOW_APPLY_MS    20000

/* The time for an election, a few lost frames and the last flush of a slow node. */
#define FAILOVER_MS_MAX  3000

/* A commit index is recorded within a second. The rest allows for a slow sync. */
#define COMMIT_RECORD_MS 2000

/* The key of these checks, which precedes the keys that the other clients read. */
struct probe {
    struct swarm *swarm;
    uint32_t shard;
    char key[KEY_SIZE];
};

static struct probe draw_probe(struct swarm *swarm)
{
    struct probe probe = {.swarm = swarm, .shard = swarm_draw_shard(swarm)};
    struct nk_bytes tag = writers_tag(swarm, probe.shard);
    (void)snprintf(probe.key, sizeof probe.key, "%.*sapplied", (int)tag.size, tag.data);
    return probe;
}

static uint64_t now_ms(const struct probe *probe)
{
    return probe->swarm->scenario.world->now_us / NK_US_PER_MS;
}

/* Writes a value of `size` bytes. Returns the index of the write, or 0 if it has failed. */
static raft_index put_probe(const struct probe *probe, size_t size)
{
    Norikv__V1__PutRequest request = NORIKV__V1__PUT_REQUEST__INIT;
    request.key = nk_binary_of(nk_bytes_of_string(probe->key));
    request.value = (ProtobufCBinaryData){size, nk_alloc_zero(size, 1)};
    const Norikv__V1__PutResponse *response = swarm_call(
        probe->swarm, GATEWAY_OP_PUT, &request.base, &norikv__v1__put_response__descriptor);
    nk_free(request.value.data);
    return response != NULL ? response->version->index : 0;
}

/* Repeats a get until it succeeds. Returns NULL if that takes longer than `timeout_ms`. */
static const Norikv__V1__GetResponse *get_probe(const struct probe *probe, const char *consistency,
                                                uint64_t timeout_ms)
{
    Norikv__V1__GetRequest request = NORIKV__V1__GET_REQUEST__INIT;
    request.key = nk_binary_of(nk_bytes_of_string(probe->key));
    request.consistency = (char *)(uintptr_t)consistency;
    uint64_t deadline_ms = now_ms(probe) + timeout_ms;
    const Norikv__V1__GetResponse *response = NULL;
    while (response == NULL && scenario_wait(&probe->swarm->scenario, SCENARIO_STEP_US) &&
           now_ms(probe) < deadline_ms) {
        response = swarm_call(probe->swarm, GATEWAY_OP_GET, &request.base,
                              &norikv__v1__get_response__descriptor);
    }
    return now_ms(probe) < deadline_ms ? response : NULL;
}

/* ---- Failover ---- */

static void delay_flushes(struct swarm *swarm, machine_set machines, uint64_t delay_ms)
{
    for (struct machine *machine; (machine = machines_pop(&swarm->scenario, &machines)) != NULL;) {
        machine->node->background_delay_us = delay_ms * NK_US_PER_MS;
    }
}

/* Writes small entries that each rewrite a large value, and therefore wait for a flush. */
static void touch_large_value(const struct probe *probe)
{
    struct swarm *swarm = probe->swarm;
    Norikv__V1__TouchRequest request = NORIKV__V1__TOUCH_REQUEST__INIT;
    request.key = nk_binary_of(nk_bytes_of_string(probe->key));
    request.ttl_ms = 3600 * NK_MS_PER_SEC;
    bool succeeded = put_probe(probe, SWARM_LARGE_VALUE_BYTES) != 0;
    for (uint64_t count = nk_prng_between(swarm->scenario.prng, 20, 80); succeeded && count > 0;
         count--) {
        succeeded = swarm_call(swarm, GATEWAY_OP_TOUCH, &request.base,
                               &norikv__v1__touch_response__descriptor) != NULL;
    }
}

static bool is_reported_healthy(struct swarm *swarm)
{
    struct machine *machine = machines_draw_running(&swarm->scenario);
    return machine != NULL && call_reports_healthy(machine);
}

void applied_check_failover(struct swarm *swarm)
{
    struct scenario *scenario = &swarm->scenario;
    struct probe probe = draw_probe(swarm);
    struct machine *leader = replicas_leader(swarm, probe.shard);
    if (leader == NULL) {
        return;
    }
    machine_set followers = replicas_hosts(swarm, probe.shard) & ~machine_bit(leader);
    if (machine_set_size(followers) < 2) {
        return;
    }
    machine_set slow =
        swarm_chance(swarm, 70) ? followers : machine_bit(machines_draw(scenario, followers));
    delay_flushes(swarm, slow, nk_prng_between(scenario->prng, 50, 300));
    touch_large_value(&probe);
    (void)put_probe(&probe, 1);

    /* A report may be outdated for ORACLE_HEALTH_DELAY_US. */
    (void)scenario_wait(scenario, ORACLE_HEALTH_DELAY_US);
    if (!swarm_await(swarm, SLOW_APPLY_MS, is_reported_healthy)) {
        delay_flushes(swarm, slow, 0);
    }
    if (swarm_await(swarm, SLOW_APPLY_MS, is_reported_healthy) &&
        (leader = replicas_leader(swarm, probe.shard)) != NULL) {
        machine_power_off(leader);
        swarm_count(swarm, EVENT_FAILOVER_VERIFIED);
        if (get_probe(&probe, "lease", FAILOVER_MS_MAX) == NULL) {
            sim_fail(scenario->world, SIM_CHECK_FAILOVER,
                     "the cluster was healthy, but shard %u did not fail over within %d ms",
                     probe.shard, FAILOVER_MS_MAX);
        }
        machine_start(leader);
    }
    delay_flushes(swarm, slow, 0);
    advice_reach_health(swarm);
}

/* ---- Stale reads ---- */

void applied_check_restart(struct swarm *swarm)
{
    struct scenario *scenario = &swarm->scenario;
    struct probe probe = draw_probe(swarm);
    raft_index index = put_probe(&probe, 1);
    (void)scenario_wait_random(scenario, 1, 500);
    struct machine *survivor = machines_draw(scenario, replicas_hosts(swarm, probe.shard));
    const struct observed_replica *replica =
        &swarm->shards[probe.shard].replicas[survivor->node->number];
    raft_id id = replica->id;
    if (index == 0 || replica->applied < index ||
        !scenario_wait(scenario, COMMIT_RECORD_MS * NK_US_PER_MS) || replica->id != id ||
        (replicas_hosts(swarm, probe.shard) & machine_bit(survivor)) == 0) {
        return;
    }
    machine_set running = machines_members_in(scenario, MACHINE_ON);
    for (struct machine *machine; (machine = machines_pop(scenario, &running)) != NULL;) {
        machine_power_off(machine);
    }
    machine_start(survivor);
    swarm_count(swarm, EVENT_STALE_READ_VERIFIED);
    const Norikv__V1__GetResponse *response =
        get_probe(&probe, "stale_ok", scenario->world->options.recovery_ms);
    if (response == NULL) {
        sim_fail(scenario->world, SIM_CHECK_AVAILABILITY,
                 "%s serves no stale read of shard %u after a restart without a quorum",
                 survivor->node->node_id, probe.shard);
    } else if (response->version == NULL || response->version->index < index) {
        sim_fail(scenario->world, SIM_CHECK_HISTORY,
                 "after a restart, a stale read lacks a write that %s had applied %d ms earlier",
                 survivor->node->node_id, COMMIT_RECORD_MS);
    }
}
