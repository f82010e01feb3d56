/* Changes the desired placement, so that replicas are moving while the operator performs
 * maintenance. oracle.c checks the results. */

#include "services/admin/admin.h"
#include "tests/sim/cluster/operator/calls.h"
#include "tests/sim/cluster/operator/oracle.h"

void placement_configure(struct machine *machine)
{
    static const char *const zones[] = {"", "a", "a", "b", "b", "c"};
    struct scenario *scenario = machine->scenario;
    struct nk_config *config = &machine->node->config;
    if (scenario->changes_placement && nk_prng_chance(scenario->prng, 600000)) {
        config->node.zone = zones[nk_prng_below(scenario->prng, NK_COUNT_OF(zones))];
        config->placement.dead_after_ms = nk_prng_between(scenario->prng, 1000, 3000);
        scenario_count(scenario, ACTION_CHANGE_ZONE);
    }
}

void placement_request_factor(struct scenario *scenario, struct machine *via)
{
    static const uint32_t factors[] = {1, 2, 3, 3, 3, 4, 5};
    uint32_t factor = factors[nk_prng_below(scenario->prng, NK_COUNT_OF(factors))];
    scenario->requested_factors |= (uint32_t)1 << factor;
    call_close(&scenario->placement_call);
    scenario->placement_call = call_set_replication_factor(via, factor);
}

void placement_request_change(struct scenario *scenario)
{
    if (!scenario->changes_placement || !nk_prng_chance(scenario->prng, 300000)) {
        return;
    }
    struct machine *via = machines_draw_running(scenario);
    if (via == NULL) {
        return;
    }
    call_close(&scenario->placement_call);
    if (nk_prng_chance(scenario->prng, 600000)) {
        struct machine *target =
            machines_draw(scenario, machines_of_kind(scenario, SIM_NODE_MEMBER));
        scenario->placement_call = call_decommission(via, target->node->node_id, false);
    } else {
        placement_request_factor(scenario, via);
    }
}

static void count_active_admins(struct scenario *scenario)
{
    size_t active = 0;
    machine_set members = machines_of_kind(scenario, SIM_NODE_MEMBER);
    for (struct machine *machine; (machine = machines_pop(scenario, &members)) != NULL;) {
        const void *admin = machine->node->processes[SIM_ADMIN].role;
        active += admin != NULL && admin_is_active(admin);
    }
    if (active > 1 && !scenario->had_two_admins) {
        scenario_count(scenario, ACTION_TWO_ADMINS);
    }
    scenario->had_two_admins = active > 1;
}

void placement_step(struct scenario *scenario)
{
    count_active_admins(scenario);
    if (scenario->placement_call != NULL && call_result(scenario->placement_call) == CALL_PENDING) {
        return;
    }
    call_close(&scenario->placement_call);
    const struct nk_cluster_registry *registry = oracle_registry(scenario->oracle);
    bool blocked = nk_cluster_registry_count(registry, NK_STORE_ACTIVE) <
                   registry->settings.replication_factor;
    for (size_t i = 0; i < registry->store_count; i++) {
        if (registry->stores[i].state == NK_STORE_DECOMMISSIONING &&
            nk_prng_chance(scenario->prng, blocked ? 50000 : 1000)) {
            struct machine *via = machines_draw_running(scenario);
            scenario->placement_call =
                via != NULL ? call_decommission(via, registry->stores[i].node_id, true) : NULL;
            return;
        }
    }
}
