/* Tests the resolution of advertised hosts between a sender and a receiver. */

#include "services/gossip/resolver.h"

#include <criterion/criterion.h>

#include "tests/unit/fake_env/fake_env.h"

TestSuite(gossip_resolver, .timeout = 10);

#define PORT 7447

struct process {
    struct fake_env fake;
    struct gossip_resolver *resolver;

    /* The last datagram that the process has sent. */
    struct nk_buf sent;

    /* The NULL-terminated list of addresses that every lookup returns. If this is NULL, lookups
     * never complete. */
    const char *const *dns;
};

static struct process sender;
static struct process receiver;
static uint64_t now_us;

static struct nk_endpoint endpoint_of(const char *ip, uint16_t port)
{
    struct nk_endpoint endpoint;
    cr_assert(nk_config_host_ip(ip, &endpoint));
    endpoint.port = port;
    return endpoint;
}

static void udp_send(void *ctx, const struct nk_endpoint *, struct nk_bytes datagram)
{
    struct process *process = ctx;
    nk_buf_clear(&process->sent);
    nk_buf_append(&process->sent, datagram);
}

static void udp_start_lookup(void *, const char *address)
{
    cr_expect_str_eq(address, "db.example:0");
}

static bool udp_collect_lookup(void *ctx, const char *address, struct nk_endpoint *out_endpoints,
                               size_t capacity, size_t *out_count)
{
    const struct process *process = ctx;
    cr_expect_str_eq(address, "db.example:0");
    size_t count = 0;
    for (; process->dns != NULL && process->dns[count] != NULL && count < capacity; count++) {
        out_endpoints[count] = endpoint_of(process->dns[count], 0);
    }
    *out_count = count;
    return process->dns != NULL;
}

static uint16_t udp_port(void *)
{
    return PORT;
}

static void open_process(struct process *process)
{
    static const struct nk_udp_ops ops = {.send = udp_send,
                                          .start_lookup = udp_start_lookup,
                                          .collect_lookup = udp_collect_lookup,
                                          .port = udp_port};
    fake_env_open(&process->fake);
    process->fake.env.udp = (struct nk_udp){&ops, process};
    gossip_resolver_open(&process->fake.context, &process->resolver);
}

static void open_pair(void)
{
    open_process(&sender);
    open_process(&receiver);
    sender.fake.config.advertise_host = "db.example";
    now_us = NK_US_PER_SEC;
}

static void close_process(struct process *process)
{
    gossip_resolver_close(&process->resolver);
    nk_buf_deinit(&process->sent);
    fake_env_close(&process->fake);
}

static void close_pair(void)
{
    close_process(&sender);
    close_process(&receiver);
}

static void deliver(struct process *from, struct process *to)
{
    struct nk_endpoint address = endpoint_of("10.0.0.9", PORT);
    if (from->sent.size > 0) {
        cr_expect(gossip_resolver_receive(to->resolver, &address, nk_buf_bytes(&from->sent)));
        nk_buf_clear(&from->sent);
    }
}

/* Resolves the sender's address for a packet that arrives from `source`, and then completes the
 * resulting name request and lookup. `address` is checked only if it is not NULL. */
static void expect_packet(const char *source, enum gossip_resolution result, const char *address)
{
    struct nk_endpoint advertised = gossip_resolver_advertised(sender.resolver);
    struct nk_endpoint from = endpoint_of(source, 40000);
    struct nk_endpoint resolved = {.port = 0};
    cr_expect_eq(gossip_resolver_sender(receiver.resolver, &advertised, &from, now_us, &resolved),
                 result);
    if (address != NULL) {
        struct nk_endpoint expected = endpoint_of(address, PORT);
        cr_expect(nk_endpoint_equal(&resolved, &expected), "expected %s", address);
    }
    deliver(&receiver, &sender);
    deliver(&sender, &receiver);
    (void)gossip_resolver_tick(receiver.resolver, now_us);
    (void)gossip_resolver_tick(receiver.resolver, now_us);
}

Test(gossip_resolver, uses_an_advertised_ip_unless_it_is_a_remote_loopback, .init = open_pair,
     .fini = close_pair)
{
    sender.fake.config.advertise_host = "fd00::1";
    expect_packet("172.17.0.1", GOSSIP_RESOLVED, "fd00::1");
    sender.fake.config.advertise_host = "127.0.0.2";
    expect_packet("127.0.0.1", GOSSIP_RESOLVED, "127.0.0.2");
    expect_packet("172.17.0.1", GOSSIP_UNRESOLVED, NULL);
    sender.fake.config.advertise_host = "";
    expect_packet("172.17.0.1", GOSSIP_UNRESOLVED, NULL);
}

Test(gossip_resolver, resolves_a_name_and_tracks_address_changes, .init = open_pair,
     .fini = close_pair)
{
    receiver.dns = (const char *const[]){"fd00::1", "127.0.1.1", "10.0.0.2", "10.0.0.1", NULL};
    expect_packet("172.17.0.1", GOSSIP_RESOLVING, NULL);
    struct nk_endpoint waiting;
    cr_expect(gossip_resolver_next_waiting(receiver.resolver, &waiting));
    cr_expect_not(gossip_resolver_next_waiting(receiver.resolver, &waiting));
    expect_packet("172.17.0.1", GOSSIP_RESOLVED, "10.0.0.1");
    expect_packet("10.0.0.2", GOSSIP_RESOLVED, "10.0.0.2");
    expect_packet("fd00::9", GOSSIP_RESOLVED, "fd00::1");

    /* If a lookup fails, the previously resolved address remains in use. */
    receiver.dns = (const char *const[]){NULL};
    now_us += NK_US_PER_SEC;
    expect_packet("172.17.0.1", GOSSIP_RESOLVED, "10.0.0.1");
    receiver.dns = (const char *const[]){"10.0.0.3", NULL};
    now_us += NK_US_PER_SEC;
    expect_packet("172.17.0.1", GOSSIP_RESOLVED, "10.0.0.1");
    expect_packet("172.17.0.1", GOSSIP_RESOLVED, "10.0.0.3");
}

Test(gossip_resolver, falls_back_to_the_source_address_if_dns_hangs, .init = open_pair,
     .fini = close_pair)
{
    expect_packet("172.17.0.1", GOSSIP_RESOLVING, NULL);
    now_us += 3 * NK_US_PER_SEC;
    expect_packet("172.17.0.1", GOSSIP_UNRESOLVED, NULL);
    receiver.dns = (const char *const[]){"10.0.0.1", NULL};
    (void)gossip_resolver_tick(receiver.resolver, now_us);
    expect_packet("172.17.0.1", GOSSIP_RESOLVED, "10.0.0.1");
}

Test(gossip_resolver, recognizes_its_own_advertised_address, .init = open_pair, .fini = close_pair)
{
    sender.fake.config.advertise_host = "10.0.0.1";
    struct nk_endpoint seed = endpoint_of("10.0.0.1", PORT);
    cr_expect(gossip_resolver_is_own(sender.resolver, &seed, now_us));
    seed.port++;
    cr_expect_not(gossip_resolver_is_own(sender.resolver, &seed, now_us));
}
