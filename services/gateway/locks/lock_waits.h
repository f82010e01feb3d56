#pragma once

/* Serves Kv.WaitForLock. Each key that has waiters has one lock_queue and one key watch. All
 * functions must be called on the event loop thread. */

#include "common/observe/observe.h"
#include "services/gateway/routing/dispatcher.h"

struct lock_waits_options {
    /* These pointers are borrowed until lock_waits_close. */
    struct gateway_dispatcher *dispatcher;
    struct gateway_authorizer *authorizer;
    struct nk_registry *metrics;
    const struct nk_log *log;
    struct nk_clock clock;
    size_t key_bytes_max;

    /* These callbacks behave like gateway_watch_open, gateway_watch_consumed and
     * gateway_watch_close. */
    void (*open)(void *ctx, struct gateway_watch *watch);
    void (*consumed)(void *ctx, struct gateway_watch *watch, size_t size);
    void (*close)(void *ctx, struct gateway_watch *watch);

    /* Called when a wait has failed and has been removed. The reason is in `watch->text`. */
    void (*failed)(void *ctx, struct gateway_watch *watch, enum nk_err err);
    void *ctx;
};

struct lock_waits;

void lock_waits_open(const struct lock_waits_options *options, struct lock_waits **out_waits);

/* Frees the set and sets *waits to NULL. All waits and their key watches must have closed. */
void lock_waits_close(struct lock_waits **waits);

/* Validates and authorizes a watch of the kind GATEWAY_WATCH_LOCK, and appends it to the queue of
 * its key. On failure, writes the status message to `watch->text`. */
enum nk_err lock_waits_add(struct lock_waits *waits, struct gateway_watch *watch);

/* Removes a wait without calling `failed`. Does nothing if the wait is not in the set. */
void lock_waits_remove(struct lock_waits *waits, struct gateway_watch *watch);

/* Returns the packed WaitForLockResponse for a heartbeat. The wait need not be in the set. */
struct nk_bytes lock_waits_heartbeat(const struct gateway_watch *watch);

/* Fails the waits whose callers may no longer read and write their keys. */
void lock_waits_reauthorize(struct lock_waits *waits);

/* Fails all waits with NK_INTERRUPTED and the given message. */
void lock_waits_stop(struct lock_waits *waits, const char *message);

/* Starts the turns and key watches that are due. Returns the time of the next tick. Call it after
 * key_watches_tick. */
uint64_t lock_waits_tick(struct lock_waits *waits);
