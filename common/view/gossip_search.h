#pragma once

/* Finds a gossip process when no gossip process runs in the same data_dir. The search queries the
 * seeds and the addresses that the bus remembers. Must be used on the event loop thread. */

#include "common/service/service.h"

/* The interval at which queries and name lookups are retried. */
#define NK_GOSSIP_SEARCH_RETRY_US (500 * NK_US_PER_MS)

struct nk_gossip_search {
    const struct nk_bus *bus;

    /* The search is disabled if `udp->ops` is NULL. */
    const struct nk_udp *udp;
    const struct nk_config_list *seeds;

    /* Identifies the current search in queries and responses. */
    uint32_t number;
    uint64_t retry_us;
    /* The UDP address of the gossip process that responded last. */
    struct nk_endpoint responder;

    /* When the first query of the current search was sent, or 0 if none has been sent. */
    uint64_t first_query_us;

    /* The time from the first query to the last response. It is at least one round trip. */
    uint64_t response_us;

    /* Whether the lookups since the last response have found any address of a seed, and a loopback
     * address. */
    bool found_seed;
    bool found_loopback_seed;
};

void nk_gossip_search_begin(struct nk_gossip_search *search,
                            const struct nk_service_context *context);

/* Advances the search. When a gossip process responds, returns true and sets *out_bus to its bus
 * address and *out_self to this process's IP address as seen by that process. Otherwise, call it
 * again at *out_next_us. */
bool nk_gossip_search_run(struct nk_gossip_search *search, uint64_t now_us,
                          struct nk_endpoint *out_bus, struct nk_endpoint *out_self,
                          uint64_t *out_next_us);
