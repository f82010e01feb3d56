#pragma once

/* Backups and restores under faults, in tier 2 or 3 (norikv-sim --backups).  One client writes, and
 * takes and deletes backups.  Then the cluster is destroyed, and a backup is restored into another
 * one.  What is checked: README.md. */

#include "common/env/target.h"
#include "services/gateway/gateway.h"
#include "tests/sim/result.h"

/* What the story needs of each cluster. */
struct backups_setting {
    struct nk_target target;
    uint32_t total_shards;
    bool await_restore;
    uint64_t wall_ahead_ms; /* added to the wall clocks, which do not jump */
};

/* Sets what the story needs in the settings that a tier has drawn. */
void backups_configure(const struct backups_setting *setting, struct nk_config *config);

/* A cluster of a tier.  Faults happen in it from its opening until `calm`. */
struct backups_tier {
    void *(*open)(uint64_t seed, bool trace, const struct backups_setting *setting);
    void (*close)(void *cluster, struct sim_result *out_result);
    uint64_t (*now_us)(void *cluster);
    bool (*run)(void *cluster, uint64_t span_us); /* false: a check of the tier has failed */
    void (*calm)(void *cluster);

    /* Hands the request to a gateway, with that much time.  False: none runs. */
    bool (*submit)(void *cluster, struct gateway_request *request, uint64_t timeout_us);
};

extern const struct backups_tier backups_tier_2; /* shardhosts/run.c */
extern const struct backups_tier backups_tier_3; /* world.c */

void backups_run_seed(const struct backups_tier *tier, uint64_t seed, bool trace,
                      struct sim_result *out_result);
