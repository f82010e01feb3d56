#pragma once

/* The parts of the transport that only the event loop uses. */

#include "common/base/units.h"

#include "env_zmq.h"

typedef void (*env_zmq_sink)(void *ctx, nk_peer from, struct nk_bytes frame);

/* Identifies additional descriptors that wake the event loop. */
enum env_zmq_wake {
    ENV_ZMQ_WAKE_JOBS = 1,
    ENV_ZMQ_WAKE_STOP = 2,
    ENV_ZMQ_WAKE_UDP = 4,
    ENV_ZMQ_WAKE_FRONTEND = 8,
};

enum nk_err env_zmq_watch(struct env_zmq *zmq, int fd, enum env_zmq_wake wake);
void env_zmq_unwatch(struct env_zmq *zmq, int fd);

/* The time budget for receiving from one socket in one iteration, which keeps a busy socket from
 * starving the rest of the loop. */
#define ENV_ZMQ_RECEIVE_BUDGET_US (5 * NK_US_PER_MS)

/* Delivers a bounded number of frames from each socket to `sink`, and returns the total. */
size_t env_zmq_pump(struct env_zmq *zmq, const struct nk_clock *clock, env_zmq_sink sink,
                    void *ctx);

/* Returns whether more frames may be pending. If so, wait with a timeout of 0 and pump again. */
bool env_zmq_pending(const struct env_zmq *zmq);

/* Waits until a socket or watched descriptor is ready or the timeout expires. A timeout of -1 waits
 * forever. Returns the ready descriptors as a mask of enum env_zmq_wake. */
unsigned env_zmq_wait(struct env_zmq *zmq, int timeout_ms);

/* Records the duration of an event loop iteration. */
void env_zmq_record_iteration(struct env_zmq *zmq, uint64_t duration_us);
