#pragma once

/* Serves the key watches of a gateway (Kv.Watch). README.md describes the design. All functions
 * must be called on the event loop thread unless noted otherwise. */

#include "common/observe/observe.h"
#include "services/gateway/routing/dispatcher.h"

#define KEY_WATCHES_STOPPING_TEXT                                                                  \
    "the gateway is shutting down; resume the watch at another gateway with its last token"

struct key_watches_options {
    /* These pointers are borrowed until key_watches_close. `metrics` must not be rendered after
     * that. The cluster ID is not read before a shardhost has responded. */
    struct gateway_dispatcher *dispatcher;
    struct gateway_authorizer *authorizer;
    struct nk_budget *budget;
    struct nk_registry *metrics;
    const struct nk_log *log;
    const uint8_t *cluster_id;
    uint32_t total_shards;
    size_t key_bytes_max;

    /* The total size of the events that one watch may queue. */
    size_t queue_bytes_max;
    uint64_t random_seed;

    /* Wakes the event loop when the budget has reclaimed a scan. */
    struct nk_waker waker;

    /* These callbacks behave like gateway_submit and gateway_cancel, and are used for scans. */
    void (*submit)(void *ctx, struct gateway_request *request);
    void (*cancel)(void *ctx, struct gateway_request *request);

    /* Called when a watch has failed and has been removed. The reason is in `watch->text`. */
    void (*failed)(void *ctx, struct gateway_watch *watch, enum nk_err err);
    void *ctx;
};

struct key_watches;

void key_watches_open(const struct key_watches_options *options, struct key_watches **out_watches);

/* Frees the set and sets *watches to NULL. No watch may be open. */
void key_watches_close(struct key_watches **watches);

/* Validates, authorizes and adds a watch. Returns one of the errors that gateway_watch_open lists,
 * and then writes the status message to `watch->text`. */
enum nk_err key_watches_add(struct key_watches *watches, struct gateway_watch *watch,
                            uint64_t now_us);

/* Removes a watch without calling `failed`. Does nothing if the watch is not in the set. */
void key_watches_remove(struct key_watches *watches, struct gateway_watch *watch);

/* Fails a watch, which first receives its final token if the error is resumable. The next call of
 * key_watches_tick calls `failed`. Does nothing if the watch is not in the set. */
void key_watches_fail(struct key_watches *watches, struct gateway_watch *watch, enum nk_err err,
                      const char *message);

/* Implements gateway_watch_consumed. Returns true if the caller must wake the event loop.
 * Thread-safe. */
bool key_watches_consumed(struct key_watches *watches, struct gateway_watch *watch, size_t size);

/* Fails the watches whose callers are no longer allowed to read their ranges. */
void key_watches_reauthorize(struct key_watches *watches);

/* Sends the final tokens and fails all watches with NK_INTERRUPTED, because the gateway is shutting
 * down. */
void key_watches_stop(struct key_watches *watches);

/* Processes the responses of shardhosts, delivers events and tokens, and submits new requests. Call
 * it before gateway_dispatcher_tick, so that the requests are sent in the same tick. */
void key_watches_tick(struct key_watches *watches, uint64_t now_us);

/* Returns the time of the next tick. Call it after gateway_dispatcher_tick, which may complete
 * requests. */
uint64_t key_watches_next_us(const struct key_watches *watches);
