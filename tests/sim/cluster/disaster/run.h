#pragma once

/* The scenario of `norikv-sim --disaster`: several nodes are lost permanently, and the operator
 * calls Admin.Recover. It uses the machines, the faults and the oracle of ../operator.
 * ../../README.md describes the phases and the checks.
 *
 *   run.c        the phases of a run
 *   restarts.c   the actual state of the survivors, against which each restart is checked
 *   writers.c    the clients, and the checks of their versions and data
 *
 * Everything runs on the simulator's only thread. */

#include "tests/sim/cluster/tier3.h"

struct disaster;
struct machine;

/* The events that a batch of seeds must cover. */
enum disaster_event {
    DISASTER_STALE_SURVIVOR,
    DISASTER_SECOND_LOSS,
    DISASTER_EARLY_REPLACEMENT,
    DISASTER_CRASH,
    DISASTER_RETURN_BEFORE_BAN,
    DISASTER_RETURN_AFTER_BAN,
    DISASTER_SHARD_KEPT,
    DISASTER_SHARD_PROMOTED,
    DISASTER_SHARD_RECREATED,
    DISASTER_WRITE_KEPT,
    DISASTER_WRITE_LOST,
    DISASTER_EVENT_COUNT,
};

/* Returns a static description of the event. */
const char *disaster_event_name(size_t event);

/* Runs one seed and adds its events to `coverage`. */
void disaster_run_seed(uint64_t seed, const struct sim_options *options,
                       struct sim_coverage *coverage, struct sim_result *out_result);

/* Runs the clients and the faults. Must be called at every step of the operator scenario. */
void disaster_step(struct disaster *disaster);

/* Records and checks the replicas of a member. Must be called after each tick of its shardhost,
 * before oracle_observe. */
void disaster_observe(struct disaster *disaster, const struct machine *machine);
