#pragma once

/* The scenario of `norikv-sim --backups`, which runs in tier 2 or 3. One client writes keys and
 * creates and deletes backups while faults are injected. The cluster is then destroyed, and a
 * backup is restored into a new cluster. ../README.md describes the checks. */

#include "common/env/target.h"
#include "services/gateway/gateway.h"
#include "tests/sim/result.h"

/* The parameters of each of the scenario's two clusters. */
struct backups_setting {
    struct nk_target target;
    uint32_t total_shards;
    bool await_restore;

    /* An offset for all wall clocks, which do not jump in this scenario. */
    uint64_t wall_ahead_ms;
};

/* Overrides the configuration that a tier has drawn with the scenario's settings. */
void backups_configure(const struct backups_setting *setting, struct nk_config *config);

/* A tier's cluster. Faults are injected from `open` until `stop_faults`. */
struct backups_tier {
    void *(*open)(uint64_t seed, bool trace, const struct backups_setting *setting);
    void (*close)(void *cluster, struct sim_result *out_result);
    uint64_t (*now_us)(void *cluster);

    /* Advances the simulated time. Returns false if one of the tier's checks has failed. */
    bool (*run)(void *cluster, uint64_t span_us);
    void (*stop_faults)(void *cluster);

    /* Submits the request to a gateway. Returns false if the chosen gateway is not running. */
    bool (*submit)(void *cluster, struct gateway_request *request, uint64_t timeout_us);
};

extern const struct backups_tier backups_tier_2;
extern const struct backups_tier backups_tier_3;

void backups_run_seed(const struct backups_tier *tier, uint64_t seed, bool trace,
                      struct sim_result *out_result);
