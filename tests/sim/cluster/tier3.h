#pragma once

/* Tier 3 runs entire nodes, each with all four roles. This header declares the functions that its
 * files share. ../README.md describes the faults and the checks. */

#include "tests/sim/cluster/backups.h"
#include "tests/sim/env/world.h"

/* ---- run.c ---- */

/* Returns a world with the profile and the nodes of the seed. No process is running yet. The caller
 * releases the world with sim_world_close. */
struct sim_world *tier3_open(uint64_t seed, const struct sim_options *options);

/* Starts the nodes, the workload and the faults. In most seeds with several nodes, the bootstrap
 * finishes before the workload and the faults start. */
void tier3_start_cluster(struct sim_world *world);

/* Lets all clients finish and read every key, and then waits for the cluster to become idle.
 * `after` names the preceding event for the failure message. */
void tier3_verify_recovery(struct sim_world *world, const char *after);

/* Runs the default scenario: the workload, random faults, the recovery and the checks. */
void tier3_run_seed(uint64_t seed, const struct sim_options *options,
                    struct sim_result *out_result);

/* ---- hooks.c ---- */

extern const struct sim_hooks tier3_hooks;

/* ---- wall_clock.c ---- */

/* Makes the wall clock jump, but never to a time before 1970. Returns the size of the jump that was
 * applied. */
int64_t sim_jump_wall_clock(struct sim_node *node, int64_t delta_ms);

/* Returns a large error for a wall clock, which is usually a little more than a day. */
int64_t sim_draw_clock_error_ms(struct nk_prng *prng);

/* Log time advances at most as fast as the fast clock and at least as fast as the slow clock. A
 * shardhost restart may set the slow clock back. sim_slow_clock_max_ms returns the highest reading
 * that the slow clock has had. */
uint64_t sim_fast_clock_ms(const struct sim_world *world);
uint64_t sim_slow_clock_ms(const struct sim_world *world);
uint64_t sim_slow_clock_max_ms(const struct sim_world *world);

/* Updates the bounds on log time when a shardhost starts. */
void sim_clock_restarted(struct sim_world *world);

/* Records that a fault may prevent the shardhost from writing to its log until `until_us`. */
void sim_clock_record_fault(struct sim_world *world, uint64_t until_us);

/* ---- profile.c ---- */

/* Draws the node count, the configuration and the fault probabilities of the seed. */
void sim_profile_draw(struct sim_world *world);

/* ---- workload.c ---- */

/* Creates the clients and the subscribers, and schedules their first steps. */
void sim_workload_open(struct sim_world *world);
void sim_workload_close(struct sim_world *world);

/* Records that a shardhost has received the encoded client request `message`. */
void sim_workload_delivered(struct sim_world *world, struct nk_bytes message);

/* Ends the attempts that are pending at a gateway. Must be called before the gateway role is
 * closed. */
void sim_workload_gateway_exiting(struct sim_process *gateway);

/* Adjusts the clients' bounds on log time for a shardhost restart. Must be called after
 * sim_clock_restarted. */
void sim_workload_shardhost_starts(struct sim_world *world);

/* Starts the verification phase, in which the clients finish their tasks, replay some earlier
 * writes and read every key. Returns when all earlier requests without a deadline have ended,
 * because a request whose frame was lost may time out after the permitted recovery time. Fails the
 * run if such a request outlasts the gateway's default timeout. */
void sim_workload_begin_verification(struct sim_world *world);

/* Resumes the normal workload after sim_workload_begin_verification. */
void sim_workload_resume(struct sim_world *world);

/* Returns whether every client has completed the verification phase. */
bool sim_workload_is_verified(const struct sim_world *world);

/* Starts a verification phase that only reads and in which reads may fail. */
void sim_workload_read_after_corruption(struct sim_world *world);

/* Runs the `version` and `history` checks on all recorded operations. */
void sim_workload_check(struct sim_world *world);

/* ---- nemesis.c ---- */

/* Selects the fault kinds of the seed and starts injecting them. */
void sim_nemesis_open(struct sim_world *world);
void sim_nemesis_close(struct sim_world *world);

/* Sometimes injects a fault that coincides with the start of the node's shardhost. */
void sim_nemesis_shardhost_starts(struct sim_node *node);

/* Stops injecting faults and repairs the existing ones. */
void sim_nemesis_stop(struct sim_world *world);

/* Returns a random outage duration. */
uint64_t sim_nemesis_down_us(struct sim_world *world);

bool sim_nemesis_stopped(const struct sim_world *world);

/* The kinds of faults are numbered from 0. These functions return the number of kinds, the name of
 * a kind, and the number of times that it has been injected. */
size_t sim_nemesis_kind_count(void);
const char *sim_nemesis_kind_name(size_t kind);
uint64_t sim_nemesis_injected(const struct sim_world *world, size_t kind);

/* Schedules a crash after `operations` more disk operations. If `power` is set, the node loses
 * power. Otherwise, only the shardhost is killed. */
void sim_nemesis_schedule_crash(struct sim_node *node, uint64_t operations, bool power);

/* ---- partial_partition.c ---- */

/* Makes the network reliable and runs the `routing` check. The cluster must be healthy and have at
 * least three nodes. */
void sim_partial_partition_run(struct sim_world *world);

/* ---- leader_transfers.c ---- */

/* Requests a random leader transfer through the node's gateway. Does nothing if the gateway is not
 * running. */
void sim_transfer_leader(struct sim_node *via);

/* Like sim_transfer_leader, but requests that a replica be moved to a node that has no replica of
 * the shard. Does nothing if there is no such node. */
void sim_move_replica(struct sim_node *via);

/* ---- check/ ---- */

void sim_wire_open(struct sim_world *world);
void sim_wire_close(struct sim_world *world);

/* Discards the pending requests of a shardhost that is exiting. */
void sim_wire_reset_shardhost(struct sim_process *shardhost);

/* Each of these functions checks one frame that a process receives or sends (see check/wire.c). */
void sim_wire_delivered(struct sim_process *to, nk_peer peer, struct nk_bytes frame);
void sim_wire_sent(struct sim_process *from, nk_peer peer, struct nk_bytes frame);

/* Returns whether the idle cluster is in a clean state. If not, appends the cause to `reason`. */
bool sim_is_quiescent(struct sim_world *world, struct nk_text *reason);

/* Returns the value of a metric without labels, or -1 if it is missing. Fails the run if a running
 * process lacks the metric, so that renaming a metric cannot disable a check. */
double sim_metric(struct sim_process *process, const char *name);
