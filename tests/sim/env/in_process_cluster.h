#pragma once

/* An in-process cluster: real roles on one thread, with frames handed over in memory, without
 * delay, loss or faults.  For tests that are not about the network: fuzz targets put in frames of
 * their own, stress tests let other threads work on a role.
 *
 * Clock and worker are the caller's.  Loop thread only. */

#include "tests/sim/env/env.h"

#define SIM_CLUSTER_ROLES_MAX 4

/* Addresses that begin with this are peers that the test plays: frames to them are only seen by
 * `sent`.  So is the gossip process, if there is none in the cluster. */
#define SIM_CLUSTER_TEST      "memory://testpeer/"

struct sim_cluster;

struct sim_cluster_options {
    const struct nk_config *config; /* borrowed */
    struct nk_clock clock;
    struct nk_worker worker; /* ops NULL: jobs run within sim_cluster_turn */
    struct nk_fs fs;         /* of all roles */

    /* Sees every frame that a role sends or publishes (`to` 0).  May be NULL. */
    void (*sent)(void *ctx, const char *role, nk_peer to, struct nk_bytes frame);

    /* Fills the empty stores of a role before the role starts. May be NULL. */
    void (*prepare)(void *ctx, const struct nk_service_context *context);
    void *ctx;
};

void sim_cluster_new(const struct sim_cluster_options *options, struct sim_cluster **out_cluster);

/* Ends the roles that are still there, the last one first.  No job may be under way on a worker of
 * the caller's. */
void sim_cluster_free(struct sim_cluster **cluster);

/* Starts a role, which must succeed, and returns it. */
void *sim_cluster_add(struct sim_cluster *cluster, const struct nk_role_ops *ops,
                      uint64_t incarnation);

/* Gives a role a frame from the test's peer `address`: by the role's link to it, if there is one,
 * else in a conversation that the peer began. */
void sim_cluster_inject(struct sim_cluster *cluster, const char *role, const char *address,
                        struct nk_bytes frame);

/* Delivers frames and ticks every role until nothing is under way.  Returns when a role wants to be
 * called again. */
uint64_t sim_cluster_turn(struct sim_cluster *cluster);

/* Begins the ordered stop of every role. */
void sim_cluster_stop(struct sim_cluster *cluster);

/* The first fault that a role reports; NK_OK: there is none. */
enum nk_err sim_cluster_fault(struct sim_cluster *cluster);
