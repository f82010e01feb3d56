#pragma once

/* The scenario of `norikv-sim --operator`: an operator follows the manual and trusts the product,
 * while the network is partitioned and configuration files disagree. ../../README.md describes the
 * actions and the checks.
 *
 *   run.c         the phases of a run, and the work that continues while the operator waits
 *   operator.c    routine maintenance: stop, restart, wipe, replace, remove and add nodes
 *   placement.c   decommissions, replication factors and zones
 *   incidents.c   clones, rolled-back disks, unmounted disks and a second cluster
 *   faults.c      partitions and crashes
 *   machines.c    machines, their addresses, configuration files and disks
 *   calls.c       the requests that norikvctl sends
 *   oracle.c      the actual state of the Raft groups, against which responses are checked
 *
 * Everything runs on the simulator's only thread. */

#include "tests/sim/cluster/tier3.h"

/* The events that are counted in order to verify that a batch of seeds covers the whole
 * scenario. */
enum scenario_action {
    ACTION_STOP_ALLOWED,
    ACTION_STOP_DENIED,
    ACTION_STOP_DURING_FAULT,
    ACTION_STOP_SECOND_NODE,
    ACTION_RESTART,
    ACTION_WIPE,
    ACTION_REPLACE,
    ACTION_SHRINK,
    ACTION_REMOVE,
    ACTION_ADD,
    ACTION_ADD_DURING_FAULT,
    ACTION_DECOMMISSION,
    ACTION_DECOMMISSIONED,
    ACTION_CANCEL_DECOMMISSION,
    ACTION_SET_FACTOR,
    ACTION_CHANGE_ZONE,
    ACTION_TWO_ADMINS,
    ACTION_MISCONFIGURE,
    ACTION_CANCEL,
    ACTION_UNMOUNT,
    ACTION_UNMOUNT_BY_ACCIDENT,
    ACTION_REMOUNT_REPLACED,
    ACTION_REMOUNT_REMOVED,
    ACTION_CLONE,
    ACTION_ROLLBACK,
    ACTION_ADDRESS_REUSE,
    ACTION_PARTITION,
    ACTION_PARTIAL_PARTITION,
    ACTION_ONE_WAY_PARTITION,
    ACTION_LARGE_FRAMES_DROPPED,
    ACTION_CRASH,
    ACTION_EVICTION,
    ACTION_HEALTHY_REPORT,
    ACTION_COUNT,
};

_Static_assert(ACTION_COUNT <= SIM_COVERAGE_MAX, "too many coverage counters");

/* Returns a static description of the action. */
const char *scenario_action_name(size_t action);

/* Runs one seed and adds its actions to `coverage`. */
void scenario_run_seed(uint64_t seed, const struct sim_options *options,
                       struct sim_coverage *coverage, struct sim_result *out_result);

/* ---- Hooks for ../hooks.c, which calls them only if world->scenario is set ---- */

/* Checks the state of a running process. Must be called after each of its ticks. */
void scenario_observe(struct sim_process *process);

/* Must be called before a process sends a frame. */
void scenario_observe_frame(struct sim_process *from, nk_peer peer, struct nk_bytes frame);

/* Returns whether the scenario has caused the digest mismatch that the process has logged. */
bool scenario_accept_mismatch(struct sim_process *process, uint64_t shard);

/* Returns whether errors logged by the process are expected in the current state of the
 * scenario. */
bool scenario_expects_errors(const struct sim_process *process);

/* Returns whether the exit of the process is expected in the current state of the scenario. If so,
 * the scenario stops the node's other processes, and the caller must not restart the process. */
bool scenario_accept_exit(struct sim_process *process);
