#pragma once

/* Ready means that another host may be stopped: /readyz says 200 then.  Loop thread. */

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

struct host;

struct readiness {
    bool was_ready;
    bool keeps_up;    /* and has had room for entries since */
    uint64_t full_ms; /* when it last had none; 0: never */
    uint64_t look_due_us;
    uint64_t generation;  /* of the cluster's state, at the last look */
    const char *obstacle; /* as it was found then */

    /* Since when the host has had no link to any running host, or 0, and when to check again. */
    uint64_t isolated_us;
    uint64_t links_due_us;
};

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
