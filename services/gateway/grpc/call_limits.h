#pragma once

/* Limits the open calls of all workers together, because gRPC queues calls without bound. Each
 * limit is divided among users (share.h), and also applies in part to every client host other than
 * localhost. Acquiring and releasing are thread-safe. */

#include <pthread.h>

#include "common/base/host_table.h"
#include "common/base/share.h"

/* A client needs one Heartbeat stream, but a proxy may combine clients on a connection. */
#define CALL_LIMITS_CONNECTION_HEARTBEATS_MAX ((size_t)16)

enum call_kind {
    /* Every call except a Heartbeat stream counts toward this limit. */
    CALL_KIND_ORDINARY,

    /* A health watch or a reflection stream, which requires no credentials. */
    CALL_KIND_PUBLIC_STREAM,

    /* A Watch, MultiWatch or WaitForLock call. */
    CALL_KIND_WATCH,

    /* A Heartbeat stream. Other calls cannot displace it, because a client needs it most while the
     * gateway is overloaded. */
    CALL_KIND_HEARTBEAT,
    CALL_KIND_COUNT,
};

/* The client to which a call is charged. */
struct call_owner {
    struct nk_endpoint peer;
    nk_share_user user;
};

/* The fields of these two structs are private. */
struct call_pool {
    size_t count;
    size_t count_max;
    size_t host_count_max;
    struct nk_host_table hosts;
    struct nk_shares shares;
};

struct call_limits {
    pthread_mutex_t lock;
    struct call_pool pools[CALL_KIND_COUNT];

    /* The number of Heartbeat streams of each connection, by its address and port. */
    struct nk_map heartbeat_counts;
};

/* Derives all limits from the maximum numbers of calls and of Heartbeat streams. */
void call_limits_init(struct call_limits *limits, size_t count_max, size_t heartbeats_max);
void call_limits_deinit(struct call_limits *limits);

/* Counts a call and returns NULL, or returns the static status message with which to reject it. */
const char *call_limits_acquire(struct call_limits *limits, enum call_kind kind,
                                const struct call_owner *owner);
void call_limits_release(struct call_limits *limits, enum call_kind kind,
                         const struct call_owner *owner);
