#include "tests/sim/check/status.h"

#include "common/base/assert.h"
#include "common/registry/problem_list.h"
#include "services/ctl/json/json.h"
#include "services/gateway/gateway.h"

/* Rendering and parsing /health after every tick would dominate the cost of a run. This interval
 * is shorter than the interval between two polls of the shardhosts. */
#define INTERVAL_US (500 * NK_US_PER_MS)

typedef Norikv__V1__GetProblemsResponse problems_response;

/* Text that /health contains if a node or a shard has a fault, and the reason of the problem that
 * must then be listed. This table is independent of the gateway's, so it detects a fault that has
 * no problem, and a problem that is wrongly rated as a warning. */
static const struct {
    const char *text;
    const char *reason;
} symptoms[] = {
    {"\"reporting\":false", "node-down"},
    {"\"store-fenced\"", "store-fenced"},
    {"\"disk-stalled\"", "disk-stalled"},
    {"\"disk-full\"", "disk-full"},
    {"\"shard-quarantined\"", "shard-quarantined"},
    {"\"rebuild-needs-space\"", "rebuild-needs-space"},
    {"\"replicas-diverged\"", "replicas-diverged"},
    {"\"condition\":\"diverged\"", "replicas-diverged"},
    {"\"condition\":\"restoring\"", "restoring"},
    {"\"condition\":\"awaiting_restore\"", "awaiting-restore"},
};

/* Returns the first problem that has the reason and is not a warning, or NULL. */
static const Norikv__V1__Problem *find_fault(const problems_response *response, const char *reason)
{
    for (size_t i = 0; i < response->n_problems; i++) {
        const Norikv__V1__Problem *problem = response->problems[i];
        if (problem->severity > NK_SEVERITY(WARNING) && strcmp(problem->reason, reason) == 0) {
            return problem;
        }
    }
    return NULL;
}

static size_t count_shards(const problems_response *response, const char *reason)
{
    const Norikv__V1__Problem *problem = find_fault(response, reason);
    return problem != NULL ? problem->n_shards : 0;
}

/* Returns the reason of a fault that the two outputs describe differently, or NULL. */
static const char *find_difference(const char *page, const struct ctl_health *health,
                                   const problems_response *response)
{
    for (size_t i = 0; i < NK_COUNT_OF(symptoms); i++) {
        if (strstr(page, symptoms[i].text) != NULL &&
            find_fault(response, symptoms[i].reason) == NULL) {
            return symptoms[i].reason;
        }
    }
    const struct nk_health_replication *counts = &health->replication;
    if (counts->unavailable != count_shards(response, "shards-unavailable")) {
        return "shards-unavailable";
    }
    bool has_too_few_nodes = find_fault(response, "too-few-nodes") != NULL;
    if (has_too_few_nodes != (counts->missing_nodes > 0)) {
        return "too-few-nodes";
    }

    /* The shards that lack only nodes are not listed as under-replicated. */
    size_t listed = count_shards(response, "under-replicated");
    if (has_too_few_nodes ? listed > counts->under_replicated
                          : listed != counts->under_replicated) {
        return "under-replicated";
    }
    bool has_registry = find_fault(response, "no-registry") == NULL &&
                        find_fault(response, "not-bootstrapped") == NULL;
    return has_registry && counts->unknown != count_shards(response, "replication-unknown")
               ? "replication-unknown"
               : NULL;
}

void sim_status_check_response(struct sim_process *gateway, struct nk_bytes packed)
{
    /* After a pause, /health describes the event loop until the next tick. */
    const char *reason;
    if (!nk_health_live(gateway->context.health, &reason)) {
        return;
    }
    struct nk_buf page = {0};
    nk_health_json(gateway->context.health, &page);
    struct ctl_health health;
    ctl_health_parse(nk_buf_bytes(&page), &health);
    nk_buf_append_u8(&page, 0);
    problems_response *response =
        norikv__v1__get_problems_response__unpack(NULL, packed.size, packed.data);
    NK_ASSERT(response != NULL);
    const char *verdict = nk_health_status_name(
        nk_problems_status(response->problems, response->n_problems, &reason));
    const char *difference = find_difference((const char *)page.data, &health, response);
    if (strcmp(health.status, verdict) != 0 || strcmp(health.reason, reason) != 0) {
        sim_fail(gateway->world, SIM_CHECK_STATUS, "%s: /health is %s (%s), but status is %s (%s)",
                 gateway->name, health.status, health.reason, verdict, reason);
    } else if (difference != NULL) {
        sim_fail(gateway->world, SIM_CHECK_STATUS, "%s: /health and status disagree about %s: %s",
                 gateway->name, difference, (const char *)page.data);
    }
    norikv__v1__get_problems_response__free_unpacked(response, NULL);
    ctl_health_deinit(&health);
    nk_buf_deinit(&page);
}

void sim_status_observe(struct sim_process *gateway)
{
    const char *reason = nk_health_reason(gateway->context.health);
    if (gateway->world->now_us < gateway->status_due_us &&
        strcmp(reason, gateway->checked_reason) == 0) {
        return;
    }
    struct nk_problem_list list;
    nk_problem_list_init(&list);
    if (gateway_inspect_problems(gateway->role, &list)) {
        struct nk_buf response = {0};
        nk_problem_list_pack(&list, &response);
        sim_status_check_response(gateway, nk_buf_bytes(&response));
        nk_buf_deinit(&response);
        gateway->checked_reason = reason;
        gateway->status_due_us = gateway->world->now_us + INTERVAL_US;
    }
    nk_problem_list_deinit(&list);
}
