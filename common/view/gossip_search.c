#include "common/view/gossip_search.h"

#include "common/base/limits.h"
#include "common/bus/bus.h"
#include "proto/locate.h"

/* The maximum number of addresses that are queried for one seed. */
#define ADDRESSES_MAX ((size_t)64)

void nk_gossip_search_begin(struct nk_gossip_search *search,
                            const struct nk_service_context *context)
{
    search->bus = context->bus;
    search->udp = &context->env->udp;
    search->seeds = &context->config->cluster.seed_nodes;
    search->retry_us = 0;
    search->first_query_us = 0;
    search->number++;
}

static void send_queries(struct nk_gossip_search *search, const struct nk_endpoint *addresses,
                         size_t count, bool members_only, uint64_t now_us)
{
    if (count > 0 && search->first_query_us == 0) {
        search->first_query_us = now_us;
    }
    struct nk_locate_filter filter = {.members_only = members_only};
    memcpy(filter.cluster_id, nk_bus_cluster_id(search->bus), sizeof filter.cluster_id);
    uint8_t query[NK_LOCATE_BYTES];
    nk_locate_encode_request(search->number, &filter, query);
    for (size_t i = 0; i < count; i++) {
        search->udp->ops->send(search->udp->ctx, &addresses[i], nk_bytes_of(query, sizeof query));
    }
}

static bool receive_response(struct nk_gossip_search *search, struct nk_endpoint *out_bus,
                             struct nk_endpoint *out_self)
{
    /* The extra byte allows oversized datagrams to be detected and rejected. */
    uint8_t datagram[NK_LOCATE_BYTES + 1];
    struct nk_endpoint from;
    size_t size;
    while (search->udp->ops->receive(search->udp->ctx, &from, datagram, sizeof datagram, &size)) {
        if (nk_locate_read(nk_bytes_of(datagram, size), &from, search->number, out_bus, out_self)) {
            search->responder = from;
            return true;
        }
    }
    return false;
}

/* Queries each seed whose lookup has completed. */
static void query_resolved_seeds(struct nk_gossip_search *search, uint64_t now_us)
{
    const struct nk_udp *udp = search->udp;
    for (size_t i = 0; i < search->seeds->count; i++) {
        struct nk_endpoint addresses[ADDRESSES_MAX];
        size_t count;
        if (!udp->ops->collect_lookup(udp->ctx, search->seeds->items[i], addresses, ADDRESSES_MAX,
                                      &count)) {
            continue;
        }
        for (size_t j = 0; j < count; j++) {
            search->found_seed = true;
            search->found_loopback_seed |= nk_endpoint_is_loopback(&addresses[j]);
        }
        send_queries(search, addresses, count, false, now_us);
    }
}

bool nk_gossip_search_run(struct nk_gossip_search *search, uint64_t now_us,
                          struct nk_endpoint *out_bus, struct nk_endpoint *out_self,
                          uint64_t *out_next_us)
{
    const struct nk_udp *udp = search->udp;
    *out_next_us = UINT64_MAX;
    if (udp->ops == NULL || search->seeds->count == 0) {
        return false;
    }
    if (receive_response(search, out_bus, out_self)) {
        search->response_us = search->first_query_us != 0 ? now_us - search->first_query_us : 0;
        search->found_seed = false;
        search->found_loopback_seed = false;
        return true;
    }
    query_resolved_seeds(search, now_us);
    if (now_us >= search->retry_us) {
        /* A remembered address may have been reassigned to another machine, so these queries
         * request a response only from members of this cluster. They are sent without waiting for
         * the name lookup, which can take many seconds. */
        const struct nk_endpoint *remembered;
        size_t count = nk_bus_remembered_gossip(search->bus, &remembered);
        send_queries(search, remembered, count, true, now_us);
        for (size_t i = 0; i < search->seeds->count; i++) {
            udp->ops->start_lookup(udp->ctx, search->seeds->items[i]);
        }
        search->retry_us = now_us + NK_GOSSIP_SEARCH_RETRY_US;
    }
    *out_next_us = now_us + NK_LOOKUP_POLL_US;
    return false;
}
