#pragma once

/* This host's copy of the cluster registry (common/registry/cluster_registry.h).
 *
 * The leader of the system shard writes the registry (registry_leader.h). Committed versions then
 * spread from host to host: heartbeats carry each host's version, and a host sends its copy to any
 * peer that has an older one. Each host saves its copy in data_dir/registry, so that a restart does
 * not need the system shard.
 *
 * A host has no registry until the cluster has bootstrapped and a peer has sent the registry.
 * All functions must be called on the event loop thread. */

#include "common/registry/cluster_registry.h"

struct host;

/* Loads the saved copy. A copy that is corrupt or belongs to another cluster is ignored, because
 * the peers and the system shard supply a new one. Reads the disk, so call it during startup. */
void membership_open(struct host *host);

/* No job may be running. Does nothing if the module was not opened. */
void membership_close(struct host *host);

/* Saves the local copy of the registry and sends it to peers that have an older version. Returns
 * the monotonic time in microseconds at which the function must be called again. */
uint64_t membership_tick(struct host *host);

/* Replaces this host's copy of the registry with a committed version, unless the current copy is at
 * least as new. Takes ownership of the registry's arrays in either case. */
void membership_adopt(struct host *host, struct nk_cluster_registry *registry);

/* Decodes and adopts a registry that a peer has sent. Returns false if it is malformed. */
bool membership_receive(struct host *host, struct nk_bytes encoded);

/* Returns this host's copy of the registry, or NULL if there is no copy. The pointer is valid until
 * the next membership_adopt or membership_receive. */
const struct nk_cluster_registry *membership_registry(const struct host *host);

/* Returns the version of this host's copy of the registry, or zero if there is no copy. */
struct nk_registry_version membership_version(const struct host *host);

/* Returns whether this host's copy of the registry is durable. */
bool membership_is_saved(const struct host *host);

/* Returns the state of a store according to this host's copy of the registry, or
 * NK_STORE_UNKNOWN. */
enum nk_store_state membership_store_state(const struct host *host, uint64_t store);

/* Returns whether gossip or this host's peer link reports that a store is running. The store's node
 * ID need not be known. */
bool membership_store_appears_alive(const struct host *host, uint64_t store);

/* Returns the effective cluster settings. They are taken from the registry, or from the local
 * configuration if there is no registry. */
struct nk_cluster_settings membership_settings(const struct host *host);

/* Returns the name of the readiness check that fails because this store is not a member of the
 * cluster, and adds the reason and the remedy to `explanation`. Returns "" for a member. */
const char *membership_readiness(const struct host *host, struct nk_text *explanation);
