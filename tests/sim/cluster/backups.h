#pragma once

/* The scenario of `norikv-sim --backups`, which runs in tier 2 or 3. One client writes keys and
 * creates and deletes backups while faults are injected. The cluster is then destroyed, and a
 * backup is restored into a new cluster. ../README.md describes the checks. */

#include "common/env/target.h"
#include "common/secret/secret.h"
#include "services/admin/backup/archive/archive.h"
#include "services/gateway/gateway.h"
#include "tests/sim/env/world.h"

/* The parameters of each of the scenario's two clusters. */
struct backups_settings {
    uint32_t total_shards;
    bool await_restore;
};

/* Overrides the configuration that a tier has drawn with the scenario's settings. */
void backups_configure(const struct backups_settings *settings, struct nk_config *config);

/* A backup directory on a simulated disk that all nodes share. Its backups are encrypted if the
 * seed is a multiple of 3. The struct must not be moved. */
struct backups_target {
    struct sim_fs *fs;
    struct archive_directory directory;
    struct nk_secret keys;
    struct nk_target handle;
};

void backups_target_init(struct backups_target *target, uint64_t seed);
void backups_target_deinit(struct backups_target *target);

/* The operations that differ between the tiers. Faults are injected from `open` until
 * `stop_faults`. */
struct backups_tier {
    struct sim_world *(*open)(uint64_t seed, const struct sim_options *options);
    void (*advance)(struct sim_world *world, uint64_t duration_us);
    void (*stop_faults)(struct sim_world *world);

    /* Returns the gateway for the next request. The process may be down. */
    struct sim_process *(*choose_gateway)(struct sim_world *world);
};

extern const struct backups_tier backups_tier_2;
extern const struct backups_tier backups_tier_3;

void backups_run_seed(const struct backups_tier *tier, uint64_t seed, bool trace,
                      struct sim_result *out_result);
