#pragma once

/* The cluster version: the oldest release that may run in the cluster, in the format of
 * common/service/version.h.
 *
 * Code must check cluster_version_current before it writes anything to the disk or to a peer that
 * an earlier release cannot read. The version is recorded in the cluster registry and never
 * decreases, so an older program cannot join the cluster. All functions must be called on the event
 * loop thread. */

#include "common/view/cluster.h"
#include "common/registry/cluster_registry.h"

struct host;

/* Returns the cluster version as far as this host knows it, or 0 if it is unknown. */
uint32_t cluster_version_current(const struct host *host);

/* Returns whether the cluster version needs a migration or is unknown. The host must then write
 * nothing that an earlier release cannot read, so it rejects writes, and neither flushes nor
 * compacts. */
bool cluster_version_is_read_only(const struct host *host);

/* Returns NK_FORMAT_TOO_NEW and writes a message to `reason` if this program is older than the
 * given cluster version. */
enum nk_err cluster_version_check(uint32_t version, struct nk_text *reason);

/* Returns a running process of any role that is older than `version` according to gossip, or NULL
 * if there is none. The pointer is valid until the next update from gossip. */
const struct nk_cluster_member *cluster_version_find_older(const struct host *host,
                                                           uint32_t version);

/* Raises the version in `registry` unless it is held: to this program's version if every store in
 * service has announced that version, and otherwise to nk_version_oldest if a majority has. The
 * version never exceeds that of a running process, and does not reach 0.13.0 while the user list
 * `has_unbound_users`, because they could no longer log in. Returns whether the registry has
 * changed. */
bool cluster_version_raise(const struct host *host, struct nk_cluster_registry *registry,
                           bool has_unbound_users);

/* Announces the cluster version through gossip. `registry` is the host's copy, or NULL. Must be
 * called whenever the registry has changed. */
void cluster_version_announce(struct host *host, const struct nk_cluster_registry *registry);
