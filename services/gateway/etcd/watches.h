#pragma once

/* Serves the Watch streams. README.md describes the design. All functions must be
 * called on the event loop thread unless noted otherwise. */

#include "services/gateway/etcd/keyspace_client.h"
#include "services/gateway/etcd/usage_meter.h"

struct etcd_watches_options {
    /* These pointers are borrowed. `metrics` must not be rendered after the module is closed. */
    struct keyspace_client *client;
    struct usage_meter *meter;
    struct gateway_authorizer *authorizer;
    struct nk_budget *budget;
    struct nk_registry *metrics;
    uint64_t progress_interval_us;
    uint64_t random_seed;

    /* The size of the largest revision that a watch can receive. */
    size_t revision_bytes_max;

    /* Ends a stream whose `text` has been set. It must call etcd_watches_remove. */
    void (*failed)(void *ctx, struct gateway_watch *stream, enum nk_err err);
    void *ctx;
};

struct etcd_watches;

void etcd_watches_open(const struct etcd_watches_options *options,
                       struct etcd_watches **out_watches);

/* Frees the module, which must have no streams and no steps in the scheduler. */
void etcd_watches_close(struct etcd_watches **watches);

/* Authorizes and adds a stream of the kind GATEWAY_WATCH_ETCD. Sets its `text` on failure. */
enum nk_err etcd_watches_add(struct etcd_watches *watches, struct gateway_watch *stream);

/* Adds a stream of the gateway itself, which is charged to `charge` unless that is NULL. If the
 * stream fails, it is removed and its `closed` callback is called. Its callbacks may call only
 * etcd_watches_send. `changed` consumes a response by clearing `backlog_bytes`. */
enum nk_err etcd_watches_add_internal(struct etcd_watches *watches, struct gateway_watch *stream,
                                      struct nk_charge *charge);

/* Sends any message on a stream. Does nothing if the stream has ended. */
void etcd_watches_send(struct gateway_watch *stream, const ProtobufCMessage *response);

/* Removes a stream and its watches. Does nothing if the stream has not been added. */
void etcd_watches_remove(struct gateway_watch *stream);

/* Executes a request of a stream. `status` is a response that the leader has produced after the
 * request arrived. Does nothing if the stream has ended. */
void etcd_watches_execute(struct gateway_watch *stream, const etcd_watch_request *request,
                          const keyspace_response *status);

/* Ends a stream with NK_OK as soon as it has no watches. Does nothing if the stream
 * has ended. */
void etcd_watches_half_close(struct gateway_watch *stream);

/* Implements gateway_watch_consumed. Returns true if the caller must wake the event loop.
 * Thread-safe. */
[[nodiscard]] bool etcd_watches_consumed(struct etcd_watches *watches, struct gateway_watch *stream,
                                         size_t size);

/* Schedules the streams whose clients have made room, and checks the leaders. Call it at least once
 * a second. */
void etcd_watches_tick(struct etcd_watches *watches, uint64_t now_us);

/* Ends the streams whose callers have lost a permission, or have another keyspace. */
void etcd_watches_reauthorize(struct etcd_watches *watches);

/* Ends all streams with an error. */
void etcd_watches_fail_all(struct etcd_watches *watches, enum nk_err err, const char *text);
