#pragma once

/* Stops a cluster whose members have all taken the places of members of another cluster.
 *
 * A node that starts with an empty data directory, for example because its volume is not mounted,
 * bootstraps a new cluster if it has no seeds or if they are empty as well, unless its peers
 * contact it in time. It would then report every key as missing. The former peers keep probing the
 * node's address for its node ID, and the local gossip process publishes these probes. The members
 * of a cluster exit once all of them have been probed.
 *
 * Probes for only some members do not suffice, because the second cluster also probes a node whose
 * volume has been mounted again, and must not stop the original cluster.
 *
 * The exit is recorded in the metadata store under the key "former_peers", so that the node does
 * not serve again if it is restarted while those peers are down. The setting
 * cluster.ignore_former_peers disables the check and deletes the record. */

#include "common/base/err.h"
#include "common/base/text.h"

struct host;

/* Returns NK_CONFLICT if the store has been stopped before, or the error of the metadata store, and
 * appends an explanation to `reason`. Accesses the disk, so call it during startup. */
enum nk_err former_peers_check(const struct host *host, struct nk_text *reason);

/* Returns NK_CONFLICT and appends an explanation to `reason` if the process must exit. In that
 * case, the function first writes the record synchronously. */
enum nk_err former_peers_fault(const struct host *host, struct nk_text *reason);

/* Returns whether this host's cluster has other nodes, but the host would not wait for them if it
 * started with an empty disk, because it has no seeds or cluster.bootstrap_expect is 1. */
bool former_peers_needs_seeds(const struct host *host);
