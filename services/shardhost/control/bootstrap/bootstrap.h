#pragma once

/* Bootstraps a new cluster, or joins an existing one, when the store does not belong to a cluster
 * yet. The decision logic is in discovery/. This module supplies the cluster state, persists each
 * decision and publishes it through gossip. The store serves no shards until it belongs to a
 * cluster. All functions must be called on the event loop thread. */

#include "common/service/service.h"
#include "services/shardhost/store/identity.h"

struct host;

/* Evaluates the cluster state if it has changed. Returns the monotonic time in microseconds at
 * which it must be called again. */
uint64_t bootstrap_tick(struct host *host);

/* Creates the system shard on the store that bootstrapped the cluster, unless the shard is already
 * in the log. */
enum nk_err bootstrap_open_system_shard(struct host *host, struct nk_text *reason);

/* Makes `identity` the first store of a new cluster and persists it. `stores` lists the initial
 * members of the system shard, starting with this store. */
enum nk_err bootstrap_new_cluster(const struct nk_service_context *context,
                                  struct identity *identity, const uint64_t *stores,
                                  size_t store_count, struct nk_prng *prng, struct nk_text *reason);

void bootstrap_open(struct host *host);
void bootstrap_close(struct host *host);

/* Returns the error that caused the bootstrap to fail, or NK_OK. After an error, the process must
 * exit, and *out_reason describes the error. */
enum nk_err bootstrap_fault(const struct host *host, const char **out_reason);
