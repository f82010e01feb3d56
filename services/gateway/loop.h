#pragma once

/* Admits the requests and watches that the frontends have queued, passes them to their handlers,
 * and releases them. All functions must be called on the event loop thread. */

#include "services/gateway/gateway.h"

/* Passes the queued requests to the scheduler, accepts the queued watches, and applies the queued
 * cancellations. */
void loop_drain_queues(struct gateway *gateway);

/* Dequeues and processes the waiting requests and watches whose permissions can now be checked, or
 * all of them once shutdown has begun. A waiter whose deadline has passed is also processed, and
 * its authorization fails with NK_UNAVAILABLE. */
void loop_resume_waiters(struct gateway *gateway);

/* Ends the watches that the budget has reclaimed. */
void loop_end_reclaimed_watches(struct gateway *gateway);

/* These functions end the watches that have lost their permission, and all watches. */
void loop_reauthorize_watches(struct gateway *gateway);
void loop_terminate_all_watches(struct gateway *gateway);

/* Sends the heartbeats that are due, and returns the time of the next one. */
uint64_t loop_send_heartbeats(struct gateway *gateway, uint64_t now);

/* The callbacks of the handlers, whose `ctx` is the gateway. A completed request is released unless
 * it was canceled first. A handler that has delayed a cancellation releases the request itself. */
void loop_complete_request(void *ctx, struct gateway_request *request);
void loop_release_request(void *ctx, struct gateway_request *request);
void loop_terminate_watch(void *ctx, struct gateway_watch *watch, enum nk_err err);
