#pragma once

/* Shuts the host down gracefully by transferring the leadership of its shards and waiting a limited
 * time for disk I/O to complete. All functions must be called on the event loop thread. */

#include "services/shardhost/host/host.h"

void shutdown_open(struct host *host);
void shutdown_close(struct host *host);

void shutdown_start(struct host *host);

/* Tracks the progress of a shutdown. Returns the current time if another tick must follow
 * immediately, and UINT64_MAX otherwise. Use shutdown_next_us to get the next deadline. */
uint64_t shutdown_tick(struct host *host);

/* Returns whether the process may exit. */
bool shutdown_is_complete(const struct host *host);

/* Returns the monotonic time in microseconds at which the next tick is due, or UINT64_MAX. */
uint64_t shutdown_next_us(const struct host *host);

/* Returns the error that prevented the log from being written in time, or NK_OK. */
enum nk_err shutdown_fault(const struct host *host);

/* Appends a description of the error returned by shutdown_fault to `reason`. */
void shutdown_explain_fault(const struct host *host, struct nk_text *reason);
