#pragma once

/* Ready means that another host may be stopped: /readyz says 200 then.  Loop thread. */

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

struct host;

/* What keeps the host from being ready; "": nothing.
 *
 * It becomes ready once its replicas have applied what was committed when the process started, and
 * no group with too few replicas has still to grow on to it.
 * After that neither gossip nor peers change it, only what this host lacks: replicas that are
 * damaged, those that groups still count on although their data is lost, and room for entries.
 * A host that cannot replicate, because its disk is stalled or because it has no working link to
 * any running host, is not ready either. */
const char *readiness_obstacle(struct host *host);

/* A replica here is deleted while the disk is full, so its group may have to grow again.  The host
 * is not ready until a look has shown that no group does. */
void readiness_fall_behind(struct host *host);

void readiness_open(struct host *host);
void readiness_close(struct host *host);

/* Returns whether the host has been ready at any time since it started. */
bool readiness_was_ready(const struct host *host);

/* Records that this store has joined a cluster. `late` is true if the cluster may have existed
 * without it. Readiness is then delayed until gossip has reported the replicas that the node has
 * lost. */
void readiness_record_join(struct host *host, bool late);
