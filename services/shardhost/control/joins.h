#pragma once

/* Sends and collects join requests. A store sends a join request if the registry does not list it
 * as the current store of its node, and repeats the request until the join is recorded. The request
 * is sent to every peer, because the store may not know which peer leads the system shard. Each
 * host retains the latest request from each store, and the leader processes the requests
 * (registry_leader.h). A store announces a change of its zone in the same way.
 *
 * All functions must be called on the event loop thread. */

#include "common/registry/cluster_registry.h"
#include "proto/norikv/internal/v1/membership.pb-c.h"

struct host;

struct join_request {
    uint64_t store;
    char node_id[NK_NODE_ID_BYTES_MAX + 1];
    char zone[NK_ZONE_BYTES_MAX + 1];

    /* The monotonic time at which the request arrived. */
    uint64_t received_us;
};

void joins_open(struct host *host);
void joins_close(struct host *host);

/* Sends this store's request if one is due, and discards expired requests. Returns the monotonic
 * time in microseconds at which it must be called again. */
uint64_t joins_tick(struct host *host);

/* Records the request of the peer `store`. Returns false if the request is malformed. */
bool joins_receive(struct host *host, uint64_t store,
                   const Norikv__Internal__V1__JoinRequest *message);

/* Returns the recent requests, including this store's own. The array is valid until the next call
 * of joins_tick or joins_receive. */
const struct join_request *joins_pending(const struct host *host, size_t *out_count);

/* Records a peer's report of a store that failed before it had joined. Returns false if the report
 * is malformed. */
bool joins_receive_unjoined_store(struct host *host,
                                  const Norikv__Internal__V1__StoreRecord *message);

/* Returns the ID of a store on the given node that obtained the cluster ID but was never added to
 * the registry. Returns 0 if neither gossip nor a recent peer report lists such a store. Gossip
 * reports the node as failed until the store is marked as removed. The host must have a
 * registry. */
uint64_t joins_find_unjoined_store(const struct host *host, const char *node_id);
