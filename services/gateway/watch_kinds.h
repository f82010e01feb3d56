#pragma once

/* Connects each kind of watch to the module that serves it. */

#include "services/gateway/gateway.h"

/* Describes how the gateway serves one kind of watch. The functions before `add` may be NULL. */
struct watch_kind {
    /* The status of a watch that a shutdown rejects. */
    enum nk_err stopping_err;
    const char *stopping_text;

    /* Whether a new watch counts toward the rate limit. */
    bool is_rate_limited;

    /* Whether a new watch is added even while the user list is loading. */
    bool ignores_user_list;

    /* The kind of permission that a watch needs, which determines whether it waits for that
     * list. */
    enum gateway_permission permission;

    /* Checks the permission of a watch, and sets its `text` on failure. The gateway calls it for a
     * new watch and whenever the permissions change, and also ends such a watch at shutdown. If it
     * is NULL, the module of the kind does all of that. */
    enum nk_err (*authorize)(struct gateway *gateway, struct gateway_watch *watch);

    /* Ends an added watch that the budget has reclaimed. By default, the watch ends at once. */
    void (*reclaim)(struct gateway *gateway, struct gateway_watch *watch);

    /* Returns the packed heartbeat, which is empty by default. */
    struct nk_bytes (*heartbeat)(const struct gateway_watch *watch);

    /* Implements gateway_watch_consumed on any thread. Returns true to wake the event loop. */
    bool (*consumed)(struct gateway *gateway, struct gateway_watch *watch, size_t size);

    /* `add` sets the watch's `entry`, or its `text` on failure. `remove` is called only for a watch
     * that has an entry, and clears it. */
    enum nk_err (*add)(struct gateway *gateway, struct gateway_watch *watch);
    void (*remove)(struct gateway *gateway, struct gateway_watch *watch);
};

const struct watch_kind *watch_kind_of(const struct gateway_watch *watch);

/* These functions set the message of a watch that ends because of a shutdown or an overload, and
 * return its error. Thread-safe. */
enum nk_err watch_set_stopping(struct gateway_watch *watch);
enum nk_err watch_set_overloaded(struct gateway_watch *watch, const char *message);
