#pragma once

/* Limits the open calls of all workers together, because gRPC queues calls without bound. Each
 * limit is divided among users (share.h), and also applies in part to every client host other than
 * localhost. Acquiring and releasing are thread-safe. */

#include <pthread.h>

#include "common/base/host_table.h"
#include "common/base/share.h"

enum call_kind {
    /* Every call counts toward this limit, including the calls of the other kinds. */
    CALL_KIND_ORDINARY,

    /* A health watch or a reflection stream, which requires no credentials. */
    CALL_KIND_PUBLIC_STREAM,

    /* A Watch or MultiWatch call. */
    CALL_KIND_WATCH,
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
};

/* Derives all limits from the maximum number of calls. */
void call_limits_init(struct call_limits *limits, size_t count_max);
void call_limits_deinit(struct call_limits *limits);

/* Counts a call and returns NULL, or returns the static status message with which to reject it. */
const char *call_limits_acquire(struct call_limits *limits, enum call_kind kind,
                                const struct call_owner *owner);
void call_limits_release(struct call_limits *limits, enum call_kind kind,
                         const struct call_owner *owner);
