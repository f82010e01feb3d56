#pragma once

/* Finds a gossip process for a process that has none on its own data_dir. The search queries the
 * seeds and the addresses that the bus remembers. Must be used on the event loop thread. */

#include "common/service/service.h"

/* Questions that get no answer are repeated, and names looked up again, after so long. */
#define NK_GOSSIP_SEARCH_AGAIN_US (500 * NK_US_PER_MS)

struct nk_gossip_search {
    const struct nk_bus *bus;
    const struct nk_udp *udp;           /* without ops: it finds nothing */
    const struct nk_config_list *seeds; /* of the configuration */
    bool looking_up;                    /* their names */
    uint32_t number;                    /* of the questions */
    uint64_t again_us;
    /* The UDP address of the gossip process that responded last. */
    struct nk_endpoint responder;

    /* When the first question with the current number was sent, or 0 if none was. */
    uint64_t asked_us;

    /* The time from that question to the last response. It is at least one round trip. */
    uint64_t response_us;

    /* Set if the last name lookup found seeds, and none of them is on a loopback address. */
    bool seeds_are_remote;
};

void nk_gossip_search_begin(struct nk_gossip_search *search,
                            const struct nk_service_context *context);

/* True, once: one has answered.  `*out_bus` is where it takes links, `*out_self` the IP address of
 * this process as others see it.  Else call again at *out_next_us. */
bool nk_gossip_search_run(struct nk_gossip_search *search, uint64_t now_us,
                          struct nk_endpoint *out_bus, struct nk_endpoint *out_self,
                          uint64_t *out_next_us);
