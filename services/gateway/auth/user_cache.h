#pragma once

/* Keeps this gateway's user table up to date, by polling the system shard twice a second. A poll
 * reads the head of the user list, and then the pages that have changed.
 *
 * A gateway without a cluster secret cannot authenticate users. It checks at startup that the
 * cluster has none, and afterward polls the list only for the records of keyspaces.
 *
 * Functions must be called on the event loop thread unless they are marked as thread-safe. */

#include "common/rpc/calls.h"
#include "services/gateway/auth/user_table.h"

struct gateway_user_cache;

/* The result of the check for users. */
enum gateway_user_check {
    GATEWAY_USER_CHECK_PENDING,

    /* The system shard has no leader, and one of its replicas has no users. That suffices for
     * native keys, because they do not depend on the user. The etcd API waits for the leader. */
    GATEWAY_USER_CHECK_PROVISIONAL,

    /* The cluster has no users, or the gateway has a secret. */
    GATEWAY_USER_CHECK_PASSED,
    GATEWAY_USER_CHECK_FAILED,
};

/* Creates a cache, which borrows `context` and `calls`. */
struct gateway_user_cache *gateway_user_cache_new(const struct nk_service_context *context,
                                                  struct nk_calls *calls);

/* Frees the cache and sets *cache to NULL. The caller must close `calls` first. */
void gateway_user_cache_free(struct gateway_user_cache **cache);

/* Starts a poll if one is due, and returns the time of the next tick. */
uint64_t gateway_user_cache_tick(struct gateway_user_cache *cache, uint64_t now_us);

/* Returns the table, which has the lifetime of the cache. Thread-safe. */
struct gateway_user_table *gateway_user_cache_table(const struct gateway_user_cache *cache);

/* Returns the time at which the table becomes stale, or 0 if it has never been loaded.
 * Thread-safe. */
uint64_t gateway_user_cache_fresh_until_us(const struct gateway_user_cache *cache);

/* Thread-safe. */
enum gateway_user_check gateway_user_cache_check(const struct gateway_user_cache *cache);

/* Returns whether the table was loaded and not stale at the last tick, and the check for users had
 * not failed. */
bool gateway_user_cache_is_current(const struct gateway_user_cache *cache);

/* Returns a number that increases whenever the state of the cache changes, unless users and records
 * have only been added. */
uint64_t gateway_user_cache_generation(const struct gateway_user_cache *cache);
