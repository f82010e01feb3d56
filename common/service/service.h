#pragma once

/* A role is a struct with a handful of functions; main.c drives it with ZeroMQ and real disks
 * (common/env_zmq/run_zmq.c), the simulator drives all roles of all nodes in one process.
 *
 * Everything here is called on the role's loop thread. */

#include "common/base/text.h"
#include "common/base/units.h"
#include "common/config/config.h"
#include "common/env/env.h"
#include "common/observe/observe.h"
#include "common/service/audit.h"
#include "common/service/health.h"

struct nk_bus;
struct nk_secret;

/* What a role is given; borrowed from init to deinit. */
struct nk_service_context {
    const struct nk_env *env;
    const struct nk_config *config;
    struct nk_registry *metrics; /* the role registers its own at init */
    struct nk_health *health;    /* the role keeps it up to date */
    uint64_t incarnation;     /* incarnation of this process: another one at each start, never 0 */
    const char *rpc_address;  /* host:port to tell others; "" where the process serves no gRPC */
    const char *http_address; /* host:port to tell others */
    struct nk_audit *audit;   /* NULL in the simulator */
    bool exposed;             /* other machines can reach its ports for clients */

    /* Set if rpc_addr resolves only to loopback addresses, so that the process cannot communicate
     * with other machines. */
    bool loopback_only;

    /* What the files of the settings have; NULL: not set. */
    const struct nk_secret *secret;
    const char *admin_token; /* gateways only */
    const char *metrics_token;

    /* Set only in the context that nk_bus_context returns. */
    struct nk_bus *bus;
};

struct nk_role_ops {
    const char *name; /* "gateway", "shardhost", "gossip", "admin": in logs, labels, file names */

    /* Builds the role.  On failure *out_role is NULL and `reason` has one line for the operator.
     * NK_INVALID and NK_CONFLICT: configuration and data do not fit, NK_FORMAT_TOO_NEW: a later
     * version wrote the data (the process ends with code 78); anything else ends it with 1.  May
     * block: it is the start. */
    enum nk_err (*init)(const struct nk_service_context *context, void **out_role,
                        struct nk_text *reason);

    /* One frame from a partner; borrowed for the call.  Garbage is dropped and counted. */
    void (*receive)(void *role, nk_peer from, struct nk_bytes frame);

    /* Called after every burst of frames and finished jobs, and when the returned time has come.
     * Sends what the burst gathered.  Returns when it wants to be called again at the latest:
     * nk_mono_us clock, UINT64_MAX for "not by time". */
    uint64_t (*tick)(void *role);

    /* A stop comes, and everything goes on until then: tells those who should know.  Returns how
     * long they need (µs).  NULL: no other process has to know. */
    uint64_t (*leave)(void *role);

    /* Begin an ordered stop: take nothing new, finish what is under way. */
    void (*stop)(void *role);
    bool (*stopped)(void *role); /* true once that is done; the driver then calls deinit */

    /* Releases everything, at any time after init; jobs have been waited for.  *role becomes NULL.
     */
    void (*deinit)(void **role);

    /* A fault after which the process must end (a failed log sync, a corrupt log): not NK_OK, with
     * one line in `reason`.  Asked after every tick. */
    enum nk_err (*fault)(void *role, struct nk_text *reason);
};

/* Adds the bus address of the process of `role` on this data_dir:
 * "ipc://<data_dir>/run/<role>.bus". */
void nk_service_bus_address(const struct nk_config *config, const char *role,
                            struct nk_text *out_address);

/* Logs that remote seeds are unreachable because rpc_addr is a loopback address. */
void nk_service_log_loopback_only(const struct nk_service_context *context, const char *role);

/* The round-trip time that is assumed for a process before any has been measured. It is the longest
 * one that the default settings support. */
#define NK_ROUND_TRIP_ASSUMED_US (500 * NK_US_PER_MS)

/* Returns how long the first datagram between this process and another one can take to be delivered
 * at that round-trip time. */
uint64_t nk_service_first_contact_us(const struct nk_service_context *context);
