#pragma once

/* Shuts the host down gracefully: transfers its leaders and waits a limited time for the disk.
 * All functions must be called on the event loop thread. */

#include "services/shardhost/host/host.h"

void shutdown_open(struct host *host);
void shutdown_close(struct host *host);

void shutdown_start(struct host *host);

/* Tracks the progress of a shutdown. Returns UINT64_MAX, because shutdown_next_us has the
 * deadline. */
uint64_t shutdown_tick(struct host *host);

/* Returns whether the process may exit. */
bool shutdown_is_complete(const struct host *host);

/* Returns the monotonic time in microseconds at which the next tick is due, or UINT64_MAX. */
uint64_t shutdown_next_us(const struct host *host);

/* Returns the error that prevented the log from being written in time, or NK_OK. */
enum nk_err shutdown_fault(const struct host *host);

/* Adds the explanation of that error to `reason`. */
void shutdown_explain_fault(const struct host *host, struct nk_text *reason);
