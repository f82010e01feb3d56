#pragma once

/* The ground truth of the operator scenario, and the checks that need it.
 *
 * The module reads the Raft state of every replica directly and combines it with what the simulator
 * knows about processes, disks and links. It does not use the product's replication reports or its
 * health function, because those are under test. A violation fails the run through sim_fail. */

#include "common/registry/cluster_registry.h"
#include "tests/sim/cluster/operator/scenario.h"

/* The maximum time for which a gateway may continue to report a healthy cluster after a fault. A
 * link probe is valid for six seconds, and the gateway detects the expiry when it receives the next
 * report. */
#define ORACLE_HEALTH_DELAY_US (8 * NK_US_PER_SEC)

/* The caller releases the result with oracle_close. */
struct oracle *oracle_open(struct scenario *scenario);
void oracle_close(struct oracle **oracle);

/* Records and checks the state of a machine whose shardhost is running. */
void oracle_observe(struct oracle *oracle, struct machine *machine);

/* Records the configurations of the leaders on a lost machine whose shardhost is running again.
 * Until the machine is banned, such a leader can remove a store that is being decommissioned. */
void oracle_observe_lost(struct oracle *oracle, const struct machine *machine);

/* Checks the invariants that span machines. Must be called at every step, both before and after
 * faults begin or end. */
void oracle_sample(struct oracle *oracle);

/* Records that a store's disk was wiped, unmounted or retired. Only such a store may ever be marked
 * as replaced or removed. */
void oracle_record_detached(struct oracle *oracle, uint64_t store);

/* Records that a recovery has restarted the shard in `term`, which may discard committed
 * entries. */
void oracle_record_restart(struct oracle *oracle, uint32_t shard, uint64_t term);

/* Returns the newest registry observed on any member. The registry is empty before the bootstrap.
 * The result is valid until simulated time advances. */
const struct nk_cluster_registry *oracle_registry(const struct oracle *oracle);

/* Returns whether a cluster ID has been observed on any member. */
bool oracle_has_cluster(const struct oracle *oracle);

/* Records the start time of an ok-to-stop request. Must be called when the operator sends the
 * request. */
void oracle_begin_stop_request(struct oracle *oracle);

/* Checks a positive response to ok-to-stop. Without `targets`, the current configuration of every
 * shard must have a quorum of voters that are running and connected to each other. A fault that
 * began after the request is ignored, because the response cannot be guaranteed to reflect it. */
void oracle_check_stop_allowed(struct oracle *oracle, machine_set targets);

/* Checks a gateway's report that the cluster is healthy. Every shard must recently have had a
 * leader and its expected number of running replicas with working links to that leader. */
void oracle_check_healthy_report(struct oracle *oracle, const struct machine *reporter);

/* Returns whether the registry's active stores match the stores of the member machines, and every
 * shard has exactly the expected replicas, all running, caught up and spread over the zones.
 * Otherwise, appends the reason. */
bool oracle_fully_replicated(struct oracle *oracle, struct nk_text *reason);
