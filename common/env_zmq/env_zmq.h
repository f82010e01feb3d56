#pragma once

/* The ZeroMQ transport between processes, and the event loop that drives a role. No other module
 * depends on ZeroMQ.
 *
 * Functions that take `reason` append a one-line explanation to it on failure. */

#include "common/env/clock.h"
#include "common/env/log.h"
#include "common/env/loop.h"
#include "common/env/net.h"
#include "common/observe/observe.h"
#include "common/service/health.h"
#include "common/service/service.h"

/* ---- Transport ---- */

struct env_zmq;

#define ENV_ZMQ_NODE_HOSTS_MAX 8

struct env_zmq_options {
    /* The bind addresses, as "tcp://host:port" or "ipc://path". The host is a local address or '*',
     * and port 0 selects a free port. NULL disables the socket. */
    const char *bus_bind;
    const char *publish_bind;

    /* The directory in which relative ipc:// paths are resolved, both for binding and for links.
     * Its length does not count toward the limit on Unix socket paths. The descriptor is borrowed
     * until env_zmq_close. 0 selects the working directory. */
    int ipc_directory_fd;

    /* If not NULL, replaces the host in advertised addresses. */
    const char *advertise_host;

    /* The local IP addresses, or "*", on which the bus also accepts TCP connections from other
     * nodes. All of them use `node_port`. */
    const char *node_hosts[ENV_ZMQ_NODE_HOSTS_MAX];
    size_t node_host_count;

    /* Port 0 selects a free port. */
    uint16_t node_port;

    /* If not NULL, all TCP connections are encrypted, and peers must have the same secret. */
    const struct nk_secret *secret;

    /* Borrowed until env_zmq_close. */
    struct nk_audit *audit;
};

/* Creates the transport and binds its sockets. Returns NK_INVALID for an unusable address,
 * NK_CONFLICT if an address is in use, or NK_IO. */
enum nk_err env_zmq_open(const struct env_zmq_options *options, struct env_zmq **out_zmq,
                         struct nk_text *reason);

/* Closes the transport and sets *zmq to NULL. Bound sockets get up to LINGER_MS to flush queued
 * frames. */
void env_zmq_close(struct env_zmq **zmq);

/* Rebinds every ipc address whose socket file was deleted or replaced, and sets *out_rebound if any
 * was rebound. The directory must exist. Existing links are unaffected. Returns the same errors as
 * env_zmq_open. Must be called on the event loop thread. */
enum nk_err env_zmq_rebind_deleted(struct env_zmq *zmq, bool *out_rebound, struct nk_text *reason);

/* Returns the network interface. Once nk_run has started, only the event loop thread may use it. */
struct nk_net env_zmq_net(struct env_zmq *zmq);

/* Registers the metrics that README.md lists. */
void env_zmq_register(struct env_zmq *zmq, struct nk_registry *metrics);

/* ---- Event loop ---- */

/* A server for the role's clients that runs on the event loop thread. */
struct nk_loop_frontend {
    /* Does a bounded amount of work without blocking, and returns whether work remains. It is
     * called before and after each tick. `is_readable` is whether `fd` has become readable. */
    bool (*poll)(void *ctx, bool is_readable);
    void *ctx;
    int fd;
};

struct nk_run_options {
    const struct nk_role_ops *ops;

    /* An initialized role. The caller must deinitialize it after nk_run returns. */
    void *role;
    struct env_zmq *zmq;
    struct nk_loop_source jobs;

    /* A zeroed struct means that there is no frontend. */
    struct nk_loop_frontend frontend;
    struct nk_clock clock;
    struct nk_log log;
    struct nk_health *health;

    /* Becomes readable when a stop signal arrives. Only nk_run may read it. */
    int stop_fd;

    /* The role is ticked when this descriptor is readable. It is -1 if the role does not use
     * UDP. */
    int udp_fd;

    /* How long a ready process continues to serve after a stop signal, while reporting that it is
     * not ready. */
    uint32_t stop_delay_ms;

    /* The timeout for graceful shutdown, which starts after the delay. */
    uint32_t stop_timeout_ms;

    /* How long to wait for running jobs before returning. */
    uint32_t finish_timeout_ms;

    /* Called once when the shutdown delay begins, if there is a delay. May be NULL. */
    void (*leaving)(void *ctx);

    /* Called once at the start of shutdown, before the role's stop(), so that frontends can stop
     * accepting requests. May be NULL. */
    void (*stopping)(void *ctx);

    /* Called with the monotonic time before the loop waits for events. May be NULL. */
    void (*each_iteration)(void *ctx, uint64_t now_us);

    /* Called about once a second until the role has stopped. May be NULL. */
    void (*each_second)(void *ctx);
    void *ctx;
};

/* Runs the role until it stops. Returns NK_TIMEOUT if shutdown exceeds `stop_timeout_ms`, or the
 * role's error if it reports a fault.
 *
 * On return, no new jobs are accepted. *out_stuck is set if a job did not finish within
 * `finish_timeout_ms`, typically because of a hung disk. The caller must then call _exit without
 * freeing anything that jobs use. */
enum nk_err nk_run(const struct nk_run_options *options, bool *out_stuck, struct nk_text *reason);
