#pragma once

/* Entries for followers that were away, read from the log.
 *
 * A replica that was away for longer than its leader keeps entries in memory gets them from the
 * leader's log, as long as that has them (log_gc.h); else it gets a checkpoint.  Each store has
 * one feed: the log is read once and in order for all groups that have a replica there and a leader
 * here.  Appends leave over the link to the peer, whose bounds hold for them, too.  Loop
 * thread. */

#include "services/shardhost/replica/replica.h"

void log_sender_run(struct host *host); /* once a tick, before what is said to peers leaves */
uint64_t log_sender_next_us(const struct host *host); /* when the next tick is due for them */
void log_sender_open(struct host *host);
void log_sender_close(struct host *host); /* no job is running */
