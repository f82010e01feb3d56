#pragma once

/* The state and the functions that the files of this directory share.
 *
 * The operator is written as sequential code. Simulated time passes only inside scenario_wait,
 * which also runs everything that happens concurrently with the operator. */

#include "tests/sim/cluster/operator/machines.h"
#include "tests/sim/cluster/operator/run.h"

/* The minimum and maximum cluster size. The minimum applies only after the cluster has first
 * reached it. */
#define SCENARIO_MEMBERS_MIN 3
#define SCENARIO_MEMBERS_MAX 6

/* The interval at which the scenario polls requests and samples the ground truth. */
#define SCENARIO_STEP_US     (10 * NK_US_PER_MS)

struct scenario {
    struct sim_world *world;

    /* The random number generator for all decisions of the operator and of faults.c. */
    struct nk_prng *prng;
    struct sim_coverage *coverage;
    struct machine machines[SIM_NODES_MAX];
    struct oracle *oracle;
    struct faults *faults;

    /* The state of --swarm, or NULL. */
    struct swarm *swarm;

    /* The machines that machines_draw_running returns only if no other member is running. */
    machine_set avoided;

    /* The pending `norikvctl remove`, or NULL. */
    struct call *removal;

    /* Set in the seeds in which the operator also assigns zones, decommissions nodes and changes
     * the replication factor. */
    bool changes_placement;

    /* The pending request of placement.c, or NULL. */
    struct call *placement_call;

    /* Bit N is set if the operator has ever asked for a replication factor of N. */
    uint32_t requested_factors;
    bool had_two_admins;

    /* Counters for generating node IDs and addresses, so that neither is reused by accident. */
    unsigned next_node_number;
    uint8_t next_host;

    /* Set for each address that the second cluster has ever used, indexed by host number. */
    bool foreign_hosts[UINT8_MAX + 1];
};

/* ---- run.c ---- */

/* Creates the world of the seed, in which all machines are spares. scenario_deinit releases the
 * world and stores the result of the run. */
void scenario_init(struct scenario *scenario, uint64_t seed, const struct sim_options *options,
                   struct sim_coverage *coverage);
void scenario_deinit(struct scenario *scenario, struct sim_result *out_result);

/* Starts all members that are powered off. */
void scenario_start_members(struct scenario *scenario);

void scenario_count(struct scenario *scenario, enum scenario_action action);

/* Lets at least `duration_us` of simulated time pass. Returns false if a check has failed. */
bool scenario_wait(struct scenario *scenario, uint64_t duration_us);

/* Waits for a random time between the two bounds. Returns false if a check has failed. */
bool scenario_wait_random(struct scenario *scenario, uint64_t min_ms, uint64_t max_ms);

/* Waits until every shard is fully replicated and every member reports a healthy cluster, or
 * only that nodes are missing if the cluster has shrunk below its replication factor. Fails
 * `check` if that takes longer than --recovery-ms. No fault may be in effect. `after` names the
 * preceding event for the failure message. Returns false if any check has failed. */
bool scenario_await_health(struct scenario *scenario, enum sim_check check, const char *after);

/* Returns whether the condition of scenario_await_health holds. If not, appends the reason. */
bool scenario_is_healthy(struct scenario *scenario, struct nk_text *reason);

/* ---- operator.c ---- */

/* Performs one random maintenance action, or nothing if ok-to-stop denies it. */
void operator_perform_action(struct scenario *scenario);

/* Runs ok-to-stop once for a set of members and checks the response against the ground truth.
 * Returns true if the members may be stopped. */
bool operator_check_stop(struct scenario *scenario, machine_set targets);

/* Repeats operator_check_stop until it succeeds or `timeout_ms` has passed. */
bool operator_check_stop_until(struct scenario *scenario, machine_set targets, uint64_t timeout_ms);

/* Stops members for which ok-to-stop has just succeeded, gracefully or by cutting their power.
 * Returns when their processes have exited. */
void operator_stop(struct scenario *scenario, machine_set targets);

/* Runs `norikvctl remove` for nodes that no longer exist, and wipes nodes that have exited because
 * their store was removed. Must be called at every step. */
void operator_step(struct scenario *scenario);

/* Restarts the members that the cluster has rejected with empty disks. */
void operator_wipe_rejected(struct scenario *scenario);

/* ---- placement.c ---- */

/* Draws the zone and the placement settings of a machine that is about to start. */
void placement_configure(struct machine *machine);

/* Sometimes requests a decommission or a replication factor, without waiting for the result. */
void placement_request_change(struct scenario *scenario);

/* Requests a random replication factor through `via`, without waiting for the result. */
void placement_request_factor(struct scenario *scenario, struct machine *via);

/* Cancels the decommissions that cannot finish, and some others. Must be called at every step. */
void placement_step(struct scenario *scenario);

/* ---- incidents.c ---- */

/* Starts a second cluster of one or two nodes, which has no clients. */
void incidents_start_foreign_cluster(struct scenario *scenario);

/* Causes one random incident and runs it to completion, if the state of the cluster permits it. */
void incidents_run_random(struct scenario *scenario);
