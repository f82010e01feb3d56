/* Runs the current code at the cluster version of the previous release. The processes claim to be
 * that release while the cluster is bootstrapped. The operator then holds the cluster version and
 * restarts them with their true version. */

#include "common/service/version.h"
#include "tests/sim/cluster/swarm/swarm.h"

static bool claims_previous_version;

/* These two functions replace common/service/version_text.c in the simulator. */
const char *nk_version_text(void)
{
    return claims_previous_version ? nk_version_oldest_text() : NK_BUILD_VERSION;
}

const char *nk_version_oldest_text(void)
{
    return NK_OLDEST_VERSION;
}

void upgrade_prepare(struct swarm *swarm)
{
    claims_previous_version = swarm_has(swarm, FEATURE_HELD_VERSION);
}

static bool hold_version(struct swarm *swarm)
{
    Norikv__V1__HoldClusterVersionRequest request = NORIKV__V1__HOLD_CLUSTER_VERSION_REQUEST__INIT;
    return swarm_call(swarm, GATEWAY_OP_HOLD_CLUSTER_VERSION, &request.base,
                      &norikv__v1__cluster_version__descriptor) != NULL;
}

void upgrade_install(struct swarm *swarm)
{
    struct scenario *scenario = &swarm->scenario;
    if (!claims_previous_version) {
        return;
    }
    if (!swarm_await(swarm, scenario->world->options.recovery_ms, hold_version)) {
        sim_fail(scenario->world, SIM_CHECK_AVAILABILITY,
                 "a new cluster does not hold its version");
    }
    claims_previous_version = false;
    swarm->holds_version = true;
    machine_set members = swarm_members(swarm);
    for (struct machine *machine; (machine = machines_pop(scenario, &members)) != NULL;) {
        machine_power_off(machine);
        machine_start(machine);
        (void)scenario_wait_random(scenario, 1, 300);
    }
    (void)scenario_await_health(scenario, SIM_CHECK_REPAIR, "the upgrade");
    swarm_count(swarm, EVENT_VERSION_HELD);
}

void upgrade_step(struct swarm *swarm)
{
    uint32_t version = oracle_registry(swarm->scenario.oracle)->cluster_version;
    if (swarm->holds_version && version != nk_version_oldest()) {
        sim_fail(swarm->scenario.world, SIM_CHECK_CLUSTER,
                 "the cluster version has advanced although it is held");
    }
}

void upgrade_release(struct swarm *swarm)
{
    Norikv__V1__ReleaseClusterVersionRequest request =
        NORIKV__V1__RELEASE_CLUSTER_VERSION_REQUEST__INIT;
    swarm->holds_version = false;
    if (swarm_call(swarm, GATEWAY_OP_RELEASE_CLUSTER_VERSION, &request.base,
                   &norikv__v1__cluster_version__descriptor) != NULL) {
        swarm_count(swarm, EVENT_VERSION_RELEASED);
    }
}
