#pragma once

/* Computes the result of /readyz. A host is ready when it is safe to stop another host. All
 * functions must be called on the event loop thread. */

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

struct host;

/* Returns the reason why the host is not ready, or "" if it is ready.
 *
 * A host becomes ready when its replicas have applied everything that was committed at startup, and
 * no under-replicated group still needs to add a replica here. After that, only local problems make
 * it unready: a corrupt replica, a lost replica that its group still lists, or a lack of disk space
 * for entries. A host that cannot replicate, because its disk is stalled or because it has no
 * working link to any running host, is not ready either. */
const char *readiness_failed_check(struct host *host);

/* Reports that a replica is being destroyed while the disk is full, so its group may need to add a
 * replica here again. The host is not ready until a check shows that no group does. */
void readiness_record_fell_behind(struct host *host);

void readiness_open(struct host *host);
void readiness_close(struct host *host);

/* Returns whether the host has been ready at any time since it started. */
bool readiness_was_ready(const struct host *host);

/* Records that this store has joined a cluster. `late` is true if the cluster may have existed
 * without it. Readiness is then delayed until gossip has reported the replicas that the node has
 * lost. */
void readiness_record_join(struct host *host, bool late);
