#pragma once

/* Tier 2 runs three or five shardhosts, each on its own node. Clients send requests directly to the
 * shardhosts, as gateways do. The clients and a single gossip process run on node 0, which never
 * fails.
 *
 *   setup.c         the nodes, their configuration and the hooks
 *   faults.c        random faults, replica moves and leader transfers
 *   disk_faults.c   a single degraded node in an otherwise healthy cluster
 *   clients.c       requests, responses and histories
 *   invariants.c    checks across replicas
 *   run.c           the phases of a run */

#include "tests/sim/cluster/backups.h"
#include "tests/sim/env/world.h"

struct Norikv__Internal__V1__ShardRequest;

#define TIER2_SHARDHOSTS_MAX ((size_t)5)

/* The number of data shards. */
#define TIER2_SHARDS         ((uint32_t)3)

/* The range of clock rates in permille. */
#define TIER2_CLOCK_RATE_MIN ((uint64_t)960)
#define TIER2_CLOCK_RATE_MAX ((uint64_t)1040)

/* The state that this tier adds to a node. */
struct tier2_node {
    struct sim_process *process;

    /* Kills the process shortly after it has logged a message. */
    struct sim_event delayed_kill;

    /* Set while disk_faults.c keeps the disk full. */
    bool stays_full;
};

struct tier2 {
    struct sim_world *world;

    /* The shardhosts run on nodes 1 to `count`. In the backup scenario, the next node runs a
     * gateway, and two more nodes run admin processes. */
    size_t count;
    struct tier2_node nodes[SIM_NODES_MAX];
    bool bootstrapped;

    /* The probability of a kill shortly after a log message, in parts per million. A log message
     * often marks an intermediate step of a longer operation. */
    uint32_t kill_chance;

    /* The time of the backup scenario's next fault, or UINT64_MAX if the faults have stopped. */
    uint64_t next_fault_us;

    /* The number of disk calls that the process had made when the current event loop callback
     * began. */
    uint64_t disk_calls;

    /* Set if the process has joined a cluster in the current callback, in which case it writes its
     * identity synchronously. */
    bool joining;
    struct leader_history *leaders;

    /* The clients, or NULL in the backup scenario. */
    struct clients *clients;
};

/* Returns the process of a node other than node 0. */
static inline struct sim_process *tier2_process(const struct tier2 *tier2, size_t number)
{
    return tier2->nodes[number].process;
}

/* ---- setup.c ---- */

/* Creates a world and bootstraps a cluster in it. sim_world_close frees the result. */
struct tier2 *tier2_open(uint64_t seed, const struct sim_options *options);

/* ---- faults.c ---- */

/* Returns a random shardhost, with a preference for leaders. */
struct sim_process *tier2_draw_victim(struct tier2 *tier2);

/* Returns a random outage duration. */
uint64_t tier2_draw_down_us(struct tier2 *tier2);

/* Injects a random fault into the node of `victim`, or heals partitions and frees disk space.
 * Simulated time may pass. */
void tier2_inject_fault(struct tier2 *tier2, struct sim_process *victim);
void tier2_stop_faults(struct tier2 *tier2);

/* Limits the free space to `percent` of the reserve, which is an eighth of the disk. */
void tier2_fill_disk(struct sim_node *node, uint64_t percent);
void tier2_free_disk_space(struct tier2 *tier2);

/* Requests a random replica move or leader transfer, which may involve a node that is down. The
 * request is repeated for a random time, but not after `end_us`. */
void tier2_move_replica(struct tier2 *tier2, uint64_t end_us);

/* ---- invariants.c ---- */

/* Checks that each term of a shard has one leader. Must be called after every shardhost tick. */
void tier2_check_leaders(struct sim_process *process);

/* Returns whether every shard has a leader and all its replicas have applied the entire log with
 * the same result. If not, stores the cause in `reason`. */
bool tier2_is_converged(struct sim_world *world, struct nk_text *reason);

/* Like tier2_is_converged, but also requires ready hosts and fully replicated groups. */
bool tier2_is_fully_replicated(struct sim_world *world, struct nk_text *reason);
void tier2_free_leader_history(struct tier2 *tier2);

/* Returns the number of terms in which a leader was elected, summed over all shards. */
size_t tier2_count_leader_changes(const struct tier2 *tier2);

/* Returns whether the process leads any of the first `count` shards. The system shard has the
 * highest number. */
bool tier2_leads_any_shard(const struct sim_process *process, uint32_t count);

/* ---- disk_faults.c ---- */

/* Degrades a healthy cluster by filling disks, slowing a disk or pausing a leader. Checks that
 * leadership moves away from a degraded node and that clients receive the expected responses. */
void tier2_run_disk_fault(struct tier2 *tier2);

/* ---- clients.c ---- */

/* Starts the process that runs the clients. */
void clients_open(struct tier2 *tier2);
void clients_close(struct tier2 *tier2);

/* Sends a request to the running shardhost of node `number`. */
void clients_send(struct tier2 *tier2, size_t number,
                  struct Norikv__Internal__V1__ShardRequest *request);

/* Makes the clients finish their operations and then read every key. */
void clients_begin_verification(struct tier2 *tier2);

/* Resumes the normal workload after clients_begin_verification. */
void clients_resume(struct tier2 *tier2);

/* Counts the successful puts that were sent after `since_us`, and the writes that were rejected
 * because the disks were full. */
struct clients_counts {
    uint64_t since_us;
    size_t puts;
    size_t no_space;
};
struct clients_counts *clients_counts(struct tier2 *tier2);

bool clients_are_verified(const struct sim_world *world);

/* Checks that every key's history is linearizable. */
void clients_check(struct tier2 *tier2);

/* ---- run.c ---- */

void tier2_run_seed(uint64_t seed, const struct sim_options *options,
                    struct sim_result *out_result);
