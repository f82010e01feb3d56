#pragma once

/* The sending side of a streaming call of Kv. It owns the call's watches, queues
 * their responses, and sends one response at a time, serving the watches in round-robin order.
 *
 * A response counts toward its watch's backlog until gRPC has written it, so the gateway stops
 * delivering to a client that does not read. All functions must be called on the worker's
 * thread. */

#include "services/gateway/grpc/internal.h"

struct watch_call;

/* Takes ownership of an admitted call, but not of its metadata and payload. The caller holds a
 * reference until watch_call_release. A multiplexed call sends MultiWatchResponse messages. Any
 * other call has one watch, whose error becomes the status of the call. */
struct watch_call *watch_call_start(const struct frontend_incoming *incoming,
                                    const struct gateway_caller *caller, bool is_multiplexed);

/* Opens a watch with a copy of the packed request. Fails the call if `id` is in use. */
void watch_call_add(struct watch_call *call, uint64_t id, struct nk_bytes request);

/* Cancels a watch of a multiplexed call. An unknown ID is ignored, because the watch may have ended
 * while the request was in transit. */
void watch_call_cancel(struct watch_call *call, uint64_t id);

/* Reports that `bytes` of received data have been freed, so that they no longer count toward the
 * memory limit of the client's host. */
void watch_call_credit(struct watch_call *call, size_t bytes);

/* Cancels all watches and finishes the call with a copy of `text`, unless it has already
 * finished. */
void watch_call_fail(struct watch_call *call, enum nk_err err, const char *text);

/* Drops the caller's reference. The call continues until its last watch has ended. */
void watch_call_release(struct watch_call *call);
