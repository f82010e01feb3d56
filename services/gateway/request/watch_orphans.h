#pragma once

/* Limits the memory of *orphans*, which are the unsent responses of key watches that have ended.
 * They no longer count toward the budget for responses, but a frontend still sends them, because
 * they end with the final resume token.
 *
 * A buffer counts once, however many orphans share it. If the limit is exceeded, the calls and
 * streams that have made no progress for the longest time are aborted. All functions are
 * thread-safe. */

#include <pthread.h>

#include "common/base/list.h"
#include "services/gateway/request/watch_response.h"

/* The fields of these three structs are private. */
struct watch_orphans {
    /* Protects the other fields, the owners, the orphans and watch_buffer.orphan_count. */
    pthread_mutex_t lock;
    size_t bytes;
    size_t bytes_max;

    /* The owners that have orphans, ordered by the time of their last progress. */
    struct nk_list owners;
};

/* A gRPC call or an HTTP stream. */
struct watch_orphan_owner {
    struct watch_orphans *all;
    void (*abort)(struct watch_orphan_owner *owner);
    struct nk_list link;
    struct nk_list orphans;

    /* The total size of the orphans, including their shared buffers. */
    size_t bytes;
    bool is_aborted;
};

/* The frontend embeds this struct in its record of a response, and zeroes it. */
struct watch_orphan {
    struct watch_orphan_owner *owner;
    struct nk_list link;
    const struct watch_response *body;
};

void watch_orphans_init(struct watch_orphans *orphans, size_t bytes_max);

/* No orphan may remain. */
void watch_orphans_deinit(struct watch_orphans *orphans);

/* Removes the limit, so that a stopping gateway can send all final tokens. */
void watch_orphans_remove_limit(struct watch_orphans *orphans);

/* Initializes an owner, which needs no cleanup once its orphans have been removed.
 *
 * `abort` must make the frontend discard the owner's responses soon. It is called at most once, on
 * any thread, and only while the owner has an orphan. It must neither call this module nor take a
 * lock under which this module is called. */
void watch_orphan_owner_init(struct watch_orphan_owner *owner, struct watch_orphans *all,
                             void (*abort)(struct watch_orphan_owner *owner));

/* Charges a response, whose `body` is borrowed until watch_orphan_remove. May abort any owner. */
void watch_orphan_add(struct watch_orphan *orphan, struct watch_orphan_owner *owner,
                      const struct watch_response *body);

/* Releases the charge of a response that has been sent or discarded. Does nothing if the response
 * was never added. Must not run concurrently with watch_orphan_add for the same response. */
void watch_orphan_remove(struct watch_orphan *orphan);
