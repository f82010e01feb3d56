#pragma once

/* Sends watch polls to a test host, as a gateway would. */

#include "proto/norikv/internal/v1/watch.pb-c.h"

#include "test_host.h"

#define WATCH_STATE(name) NORIKV__INTERNAL__V1__WATCH_SHARD_STATE__WATCH_SHARD_STATE_##name

/* Polls for the keys of node->shard that start with `prefix`, and returns the request ID. */
uint64_t test_watch_send(struct test_host *node, const char *prefix, uint64_t cursor,
                         uint32_t wait_ms);

/* Sends a poll for all keys of node->shard that requires the confirmation of a quorum. */
uint64_t test_watch_send_barrier(struct test_host *node, uint64_t cursor, uint32_t quorum_wait_ms);

/* The response to a poll of one shard. */
struct test_watch_result {
    Norikv__Internal__V1__WatchShardState state;

    /* The new cursor, or 0 if it has not advanced. */
    uint64_t cursor;
    bool full;

    /* The events, as in "PUT a, DELETE a, EXPIRE b". */
    char events[512];
};

/* Decodes the response to a poll, which must have arrived and be successful. */
struct test_watch_result test_watch_result(struct test_host *node, uint64_t id);

/* Sends a poll that does not wait, runs one tick, and returns the result. */
struct test_watch_result test_watch_poll(struct test_host *node, const char *prefix,
                                         uint64_t cursor);

/* Like test_watch_poll, but announces that another poll will follow. */
struct test_watch_result test_watch_poll_live(struct test_host *node, const char *prefix,
                                              uint64_t cursor);
