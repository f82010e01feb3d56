#pragma once

/* Runs real roles on one thread and passes their frames in memory, without delay or loss. It is
 * meant for tests that do not exercise the network, such as fuzz targets that inject frames and
 * stress tests that call a role from other threads.
 *
 * The caller provides the clock and, optionally, the worker. All functions must be called on the
 * event loop thread. */

#include "tests/sim/env/env.h"

#define SIM_CLUSTER_ROLES_MAX 4

/* The address prefix of the peers that the test impersonates. Frames to these peers are passed only
 * to the `sent` callback, as are frames to the gossip process if the cluster does not run one. */
#define SIM_CLUSTER_TEST      "memory://testpeer/"

struct sim_cluster;

struct sim_cluster_options {
    /* The configuration is borrowed and must outlive the cluster. */
    const struct nk_config *config;
    struct nk_clock clock;

    /* If worker.ops is NULL, jobs run synchronously when the cluster runs. */
    struct nk_worker worker;

    /* All roles share this file system. */
    struct nk_fs fs;

    /* Called for every frame that a role sends, and with `to` set to 0 for every frame that it
     * publishes. May be NULL. */
    void (*sent)(void *ctx, const char *role, nk_peer to, struct nk_bytes frame);

    /* Fills the empty stores of a role before the role starts. May be NULL. */
    void (*prepare)(void *ctx, const struct nk_service_context *context);
    void *ctx;
};

void sim_cluster_new(const struct sim_cluster_options *options, struct sim_cluster **out_cluster);

/* Closes the roles in reverse order and frees the cluster. No job may be running on the caller's
 * worker. */
void sim_cluster_free(struct sim_cluster **cluster);

/* Starts a role, which must succeed, and returns it. */
void *sim_cluster_add(struct sim_cluster *cluster, const struct nk_role_ops *ops,
                      uint64_t incarnation);

/* Queues a frame for a role from the test peer at `address`. The frame arrives on the role's link
 * to that address if there is one, and otherwise on an inbound connection. */
void sim_cluster_inject(struct sim_cluster *cluster, const char *role, const char *address,
                        struct nk_bytes frame);

/* Delivers frames and ticks every role until the cluster is idle. Returns the earliest deadline of
 * any role. */
uint64_t sim_cluster_run_until_idle(struct sim_cluster *cluster);

/* Starts a graceful shutdown of every role. */
void sim_cluster_stop(struct sim_cluster *cluster);

/* Returns the first fatal error that a role reports, or NK_OK. */
enum nk_err sim_cluster_fault(struct sim_cluster *cluster);
