#pragma once

/* Determines which stores are lost, and checks them against the nodes that the operator has named.
 * The module performs no I/O. */

#include "common/view/cluster.h"
#include "proto/norikv/v1/admin.pb-c.h"
#include "services/admin/recovery/reports.h"

/* Bans every store in `registry` that has not sent a report, and adds and bans any such store that
 * only `gossip` or a surviving configuration lists. `registry` must be a copy of the newest
 * registry in the reports.
 *
 * Returns NK_CONFLICT and fills in `reason` if one of those stores is reachable or does not belong
 * to a node in request->lost_nodes, or if one of those nodes has lost no store. The caller must
 * then discard `registry`. */
enum nk_err lost_stores_ban(const Norikv__V1__RecoverRequest *request,
                            const struct recovery_reports *reports, const struct nk_cluster *gossip,
                            struct nk_cluster_registry *registry, struct nk_text *reason);

/* Returns whether an earlier record in `registry` has the node ID of the record at `position`. The
 * operator may then have meant the earlier store by that ID. */
bool lost_stores_is_replacement(const struct nk_cluster_registry *registry, size_t position);
