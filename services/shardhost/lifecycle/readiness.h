#pragma once

/* Computes the result of /readyz. A host is ready when it is safe to stop another host. All
 * functions must be called on the event loop thread. */

#include <stddef.h>
#include <stdint.h>

struct host;

/* Returns the reason why the host is not ready, or "" if it is ready.
 *
 * A host becomes ready when its replicas have applied everything that was committed at startup, and
 * no under-replicated group still needs to add a replica on this host. After that, only local
 * problems make the host unready: a corrupt replica, a missing replica that is still a member of
 * its group, or a lack of disk space for log entries. A host is also not ready if it cannot
 * replicate, either because its disk is stalled or because it has no working link to any running
 * host. */
const char *readiness_failed_check(struct host *host);

/* Records that a replica is being destroyed while the disk is full. The replica's group may need to
 * add a replica on this host again, so the host is not ready until a later check finds no such
 * group. */
void readiness_record_fell_behind(struct host *host);

void readiness_open(struct host *host);
void readiness_close(struct host *host);

/* Returns whether the host has been ready at any time since it started. */
bool readiness_was_ready(const struct host *host);

/* Records that this store has joined a cluster. `late` must be true if the cluster may have been
 * running before the store joined. In that case, the store may be replacing an earlier store on the
 * same node, so readiness is delayed until gossip has had time to report the replicas that are
 * missing from this store. */
void readiness_record_join(struct host *host, bool late);
