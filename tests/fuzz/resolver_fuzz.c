/* Passes the input as a datagram to a resolver that advertises a host name and is waiting to
 * resolve the same name. A response must never be larger than the request, and no other name may be
 * looked up. */

#include "common/base/assert.h"
#include "services/gossip/resolver.h"

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);

static void udp_send(void *ctx, const struct nk_endpoint *, struct nk_bytes datagram)
{
    size_t *sent_bytes = ctx;
    *sent_bytes += datagram.size;
}

static void udp_start_lookup(void *, const char *address)
{
    NK_ASSERT(strcmp(address, "db:0") == 0);
}

static uint16_t udp_port(void *)
{
    return 7447;
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    static const struct nk_udp_ops ops = {
        .send = udp_send, .start_lookup = udp_start_lookup, .port = udp_port};
    static const struct nk_endpoint source = {{[10] = 0xff, 0xff, 10, 0, 0, 1}, 7447};
    static const struct nk_config config = {.advertise_host = "db"};
    size_t sent_bytes = 0;
    const struct nk_env env = {.udp = {&ops, &sent_bytes}};
    const struct nk_service_context context = {.env = &env, .config = &config};
    struct gossip_resolver *resolver;
    gossip_resolver_open(&context, &resolver);
    struct nk_endpoint tag = gossip_resolver_advertised(resolver);
    struct nk_endpoint address;
    enum gossip_resolution result = gossip_resolver_sender(resolver, &tag, &source, 1, &address);
    NK_ASSERT(result == GOSSIP_RESOLVING);
    sent_bytes = 0;
    (void)gossip_resolver_receive(resolver, &source, nk_bytes_of(data, size));
    NK_ASSERT(sent_bytes <= size);
    (void)gossip_resolver_tick(resolver, 1);
    gossip_resolver_close(&resolver);
    return 0;
}
