#pragma once

/* A bounded queue of requests or watches that are waiting for the first load of the user list. All
 * functions must be called on the event loop thread. */

#include "services/gateway/request/request.h"

struct wait_queue;

/* Creates a queue of at most `count_max` waiters, whose sizes add up to at most `bytes_max`. */
void wait_queue_open(size_t count_max, size_t bytes_max, struct wait_queue **out_queue);

/* Frees the queue, which must be empty, and sets *queue to NULL. */
void wait_queue_close(struct wait_queue **queue);

/* Appends a waiter that holds `bytes` of memory. The waiter is borrowed until it is removed.
 * Returns NK_BUSY if the queue has no space for `user`. */
NK_MUST_CHECK enum nk_err wait_queue_add(struct wait_queue *queue, struct gateway_waiter *waiter,
                                         nk_share_user user, size_t bytes, uint64_t deadline_us);

/* Removes a waiter. Does nothing if the waiter is not queued. */
void wait_queue_remove(struct wait_queue *queue, struct gateway_waiter *waiter);

/* Removes and returns the oldest waiter whose deadline is at or before `time_us`, or returns NULL.
 * UINT64_MAX matches every waiter. */
struct gateway_waiter *wait_queue_pop(struct wait_queue *queue, uint64_t time_us);

size_t wait_queue_count(const struct wait_queue *queue);

/* Returns the earliest deadline, or UINT64_MAX if the queue is empty. */
uint64_t wait_queue_next_deadline_us(const struct wait_queue *queue);
