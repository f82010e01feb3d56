#pragma once

/* The interface between a role and its driver. In production, common/env_zmq/run_zmq.c drives one
 * role per process. The simulator drives all roles of all nodes in a single process.
 *
 * All callbacks run on the role's event loop thread. */

#include "common/base/text.h"
#include "common/base/units.h"
#include "common/config/config.h"
#include "common/env/env.h"
#include "common/observe/observe.h"
#include "common/service/audit.h"
#include "common/service/health.h"

/* The end of every message with which a shardhost rejects its corrupt or incomplete store. */
#define NK_SALVAGE_ADVICE                                                                          \
    "to keep the intact shards, stop the node and run \"norikv-server --salvage\" with the "       \
    "node's usual settings"

struct nk_bus;
struct nk_secret;

/* The dependencies of a role. They are borrowed from init until deinit. */
struct nk_service_context {
    const struct nk_env *env;
    const struct nk_config *config;

    /* The role registers its metrics here during init. */
    struct nk_registry *metrics;

    /* The role is responsible for keeping this health state up to date. */
    struct nk_health *health;

    /* A nonzero ID that changes each time the process starts. */
    uint64_t incarnation;

    /* The advertised gRPC address as host:port, or an empty string if the role does not serve
     * gRPC. */
    const char *rpc_address;

    /* The advertised HTTP address as host:port. */
    const char *http_address;

    /* NULL in the simulator. */
    struct nk_audit *audit;

    /* The budget for the clients of this process (common/accounts). A gateway requires it. */
    struct nk_budget *budget;

    /* Whether the client ports are reachable from other machines. */
    bool exposed;

    /* Set if rpc_addr resolves only to loopback addresses, so that the process cannot communicate
     * with other machines. */
    bool loopback_only;

    /* The contents of the configured secret and token files. Each is NULL if not configured. */
    const struct nk_secret *secret;

    /* Only gateways have an admin token. */
    const char *admin_token;
    const char *metrics_token;

    /* Set only in the context that nk_bus_context returns. */
    struct nk_bus *bus;
};

struct nk_role_ops {
    /* The name used in logs, labels and file names: "gateway", "shardhost", "gossip" or "admin". */
    const char *name;

    /* Creates the role, and may block. On failure, *out_role is NULL and `reason` holds a one-line
     * explanation. NK_INVALID and NK_CONFLICT mean that the configuration does not match the data,
     * and NK_FORMAT_TOO_NEW means that a later release wrote the data. The process exits with
     * status 78 for these errors and with status 1 for all others. */
    enum nk_err (*init)(const struct nk_service_context *context, void **out_role,
                        struct nk_text *reason);

    /* Handles a frame from a peer. `frame` is valid only during the call. Malformed frames are
     * counted and dropped. */
    void (*receive)(void *role, nk_peer from, struct nk_bytes frame);

    /* Runs timers and flushes batched output. It is called after each batch of frames and completed
     * jobs, and when the previously returned deadline passes. Returns the next deadline on the
     * nk_mono_us clock, or UINT64_MAX if there is none. */
    uint64_t (*tick)(void *role);

    /* Announces an upcoming shutdown to other processes while the role continues to handle
     * requests. Returns the time in microseconds that the other processes need to react. May be
     * NULL. */
    uint64_t (*leave)(void *role);

    /* Starts a graceful shutdown. The role rejects new work and completes work in progress. */
    void (*stop)(void *role);

    /* Returns true once the shutdown is complete. The driver then calls deinit. */
    bool (*stopped)(void *role);

    /* Frees the role and sets *role to NULL. It may be called at any time after init, provided that
     * all jobs have finished. */
    void (*deinit)(void **role);

    /* Returns an error if the process must exit, for example after a failed log sync or log
     * corruption, and appends an explanation to `reason`. It is called after every tick. */
    enum nk_err (*fault)(void *role, struct nk_text *reason);
};

/* Appends the bus address of a role in this data directory, which is
 * "ipc://run/<role>.bus". The transport resolves the path relative to data_dir. */
void nk_service_bus_address(const char *role, struct nk_text *out_address);

/* Logs that remote seeds are unreachable because rpc_addr is a loopback address. */
void nk_service_log_loopback_only(const struct nk_service_context *context, const char *role);

/* The round-trip time that is assumed until one has been measured. It is the longest round-trip
 * time that the default settings support. */
#define NK_ROUND_TRIP_ASSUMED_US (500 * NK_US_PER_MS)

/* Returns an upper bound on the time to deliver the first datagram between this process and another
 * one, assuming NK_ROUND_TRIP_ASSUMED_US. */
uint64_t nk_service_first_contact_us(const struct nk_service_context *context);
