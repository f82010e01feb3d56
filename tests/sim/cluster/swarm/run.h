#pragma once

/* The scenario of `norikv-sim --swarm`, in which each seed combines a random subset of the operator
 * actions, background jobs and faults (Groce et al., "Swarm Testing", 2012). It uses the machines,
 * the faults and the oracle of ../operator. ../../README.md describes the features and the checks.
 *
 *   run.c            the features and the phases of a run
 *   actions.c        moves, decommissions, outages and small disks
 *   jobs.c           the operations that the admin process runs, such as backups and restores
 *   disaster.c       the permanent loss of nodes, and the recovery
 *   divergence.c     the corruption of replicas that no checksum can detect
 *   interruptions.c  the interruption of a long-running operation in a chosen phase
 *   stranding.c      the partitions that make a write arrive after its retry
 *   advice.c         the operator who returns the cluster to health
 *   writers.c        the clients, and the writes that each shard must contain
 *   mutators.c       the clients that overwrite and delete keys, and repeat old requests
 *   model.c          the states that those keys may have
 *   watchers.c       the watches of those keys
 *   upgrade.c        the hold of the previous cluster version
 *   catalog.c        the actual contents of the backups
 *   replicas.c       the actual state of the replicas
 *
 * Everything runs on the simulator's only thread. */

#include "tests/sim/cluster/tier3.h"

struct swarm;

/* A batch of this many seeds must cover every event, including every interruption. */
#define SWARM_COVERAGE_SEEDS_MIN 1000

/* Returns the number of events that a batch of seeds must cover. */
size_t swarm_event_count(void);

/* Returns a description of the event, which is valid until the next call. */
const char *swarm_event_name(size_t event);

/* Runs one seed and adds its events to `coverage`. */
void swarm_run_seed(uint64_t seed, const struct sim_options *options, struct sim_coverage *coverage,
                    struct sim_result *out_result);

/* Runs the clients, the faults and the checks. Must be called at every step of the operator
 * scenario. */
void swarm_step(struct swarm *swarm);

/* Records and checks the state of a member's process. Must be called after each of its ticks,
 * before oracle_observe. */
void swarm_observe(struct swarm *swarm, struct sim_process *process);

/* Must be called before a process sends a frame. It may cut the frame's link. */
void swarm_observe_frame(struct swarm *swarm, struct sim_process *from, nk_peer peer,
                         struct nk_bytes frame);

/* Records that a shardhost has logged a digest mismatch. Returns whether an injected divergence
 * explains it. */
bool swarm_explains_mismatch(struct swarm *swarm, const struct sim_node *reporter, uint64_t shard);
