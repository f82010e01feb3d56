
#include <criterion/criterion.h>

#include <dirent.h>
#include <poll.h>
#include <stdio.h>

#include "common/base/units.h"
#include "common/env_posix/env_posix.h"

#include "temp_dir.h"

TestSuite(env_posix_udp, .timeout = 60);

static struct env_posix_udp *open_udp(const char *address)
{
    struct reason reason;
    struct env_posix_udp *udp = NULL;
    cr_assert_eq(env_posix_udp_open(address, &udp, reason_init(&reason)), NK_OK, "%s",
                 reason.memory);
    return udp;
}

static struct nk_endpoint loopback(const struct nk_udp *udp)
{
    struct nk_endpoint endpoint = {.ip = {[10] = 0xff, 0xff, 127, 0, 0, 1}};
    endpoint.port = udp->ops->port(udp->ctx);
    return endpoint;
}

static void expect_datagram(struct env_posix_udp *at, const char *text,
                            const struct nk_endpoint *from)
{
    struct nk_udp udp = env_posix_udp(at);
    struct pollfd readable = {.fd = env_posix_udp_fd(at), .events = POLLIN};
    cr_assert_eq(poll(&readable, 1, 30000), 1);
    struct nk_endpoint source;
    uint8_t data[4];
    size_t size;
    cr_assert(udp.ops->receive(udp.ctx, &source, data, sizeof data, &size));
    cr_expect(nk_bytes_equal(nk_bytes_of(data, size), nk_bytes_of_string(text)));
    cr_expect(nk_endpoint_equal(&source, from));
    cr_expect_not(udp.ops->receive(udp.ctx, &source, data, sizeof data, &size));
}

Test(env_posix_udp, exchanges_and_truncates_datagrams)
{
    static const char *const addresses[] = {"127.0.0.1:0", "0.0.0.0:0", "localhost:0"};
    for (size_t i = 0; i < 3; i++) {
        struct env_posix_udp *a = open_udp("127.0.0.1:0");
        struct env_posix_udp *b = open_udp(addresses[i]);
        struct nk_udp at_a = env_posix_udp(a);
        struct nk_udp at_b = env_posix_udp(b);
        struct nk_endpoint address_a = loopback(&at_a);
        struct nk_endpoint address_b = loopback(&at_b);
        cr_expect_neq(address_a.port, 0);
        at_a.ops->send(at_a.ctx, &address_b, nk_bytes_of_string("ping"));
        expect_datagram(b, "ping", &address_a);
        at_b.ops->send(at_b.ctx, &address_a, nk_bytes_of_string("response"));
        expect_datagram(a, "resp", &address_b);
        env_posix_udp_close(&a);
        env_posix_udp_close(&b);
        cr_expect_null(b);
    }
}

Test(env_posix_udp, rejects_port_in_use)
{
    struct env_posix_udp *udp = open_udp("127.0.0.1:0");
    struct nk_udp interface = env_posix_udp(udp);
    char address[32];
    (void)snprintf(address, sizeof address, "127.0.0.1:%u", interface.ops->port(interface.ctx));
    struct reason reason;
    struct env_posix_udp *second = NULL;
    cr_expect_eq(env_posix_udp_open(address, &second, reason_init(&reason)), NK_CONFLICT);
    cr_expect_null(second);
    env_posix_udp_close(&udp);
}

/* Sending to a closed port triggers an ICMP port unreachable error. */
Test(env_posix_udp, icmp_error_does_not_hide_datagram)
{
    struct env_posix_udp *a = open_udp("127.0.0.1:0");
    struct env_posix_udp *b = open_udp("127.0.0.1:0");
    struct env_posix_udp *gone = open_udp("127.0.0.1:0");
    struct nk_udp at_a = env_posix_udp(a);
    struct nk_udp at_b = env_posix_udp(b);
    struct nk_udp at_gone = env_posix_udp(gone);
    struct nk_endpoint closed_port = loopback(&at_gone);
    struct nk_endpoint address_a = loopback(&at_a);
    struct nk_endpoint address_b = loopback(&at_b);
    env_posix_udp_close(&gone);
    at_a.ops->send(at_a.ctx, &closed_port, nk_bytes_of_string("x"));
    at_b.ops->send(at_b.ctx, &address_a, nk_bytes_of_string("y"));
    expect_datagram(a, "y", &address_b);
    env_posix_udp_close(&a);
    env_posix_udp_close(&b);
}

static size_t await_lookup(const struct nk_udp *udp, const char *address,
                           struct nk_endpoint *out_found, size_t capacity)
{
    size_t found;
    while (!udp->ops->collect_lookup(udp->ctx, address, out_found, capacity, &found)) {
        (void)poll(NULL, 0, 1);
    }
    cr_expect_not(udp->ops->collect_lookup(udp->ctx, address, out_found, capacity, &found));
    return found;
}

Test(env_posix_udp, resolves_names_and_literals_concurrently)
{
    static const char *const addresses[] = {"10.1.2.3:7", "no-such-host.invalid:8",
                                            "[2001:db8::1]:9", "10.1.2.4:7"};
    static const struct nk_endpoint expected[] = {
        {{[10] = 0xff, 0xff, 10, 1, 2, 3}, 7},
        {{0x20, 0x01, 0x0d, 0xb8, [15] = 1}, 9},
    };
    struct env_posix_udp *udp = open_udp("127.0.0.1:0");
    struct nk_udp interface = env_posix_udp(udp);

    /* The second call for each address has no effect. */
    for (size_t i = 0; i < 2 * NK_COUNT_OF(addresses); i++) {
        interface.ops->start_lookup(interface.ctx, addresses[i / 2]);
    }
    struct nk_endpoint found[8];
    cr_assert_eq(await_lookup(&interface, addresses[2], found, 8), 1);
    cr_expect(nk_endpoint_equal(&found[0], &expected[1]));
    cr_assert_eq(await_lookup(&interface, addresses[0], found, 8), 1);
    cr_expect(nk_endpoint_equal(&found[0], &expected[0]));
    cr_expect_eq(await_lookup(&interface, addresses[1], found, 8), 0);
    cr_expect_eq(await_lookup(&interface, addresses[3], found, 0), 0);
    env_posix_udp_close(&udp);
}

static size_t thread_count(void)
{
    size_t count = 0;
    DIR *tasks = opendir("/proc/self/task");
    cr_assert_not_null(tasks);
    while (readdir(tasks) != NULL) {
        count++;
    }
    (void)closedir(tasks);
    return count;
}

Test(env_posix_udp, close_does_not_wait_for_lookup)
{
    size_t threads = thread_count();
    for (size_t i = 0; i < 20; i++) {
        struct env_posix_udp *udp = open_udp("127.0.0.1:0");
        struct nk_udp interface = env_posix_udp(udp);
        interface.ops->start_lookup(interface.ctx, "no-such-host.invalid:8");
        env_posix_udp_close(&udp);
    }

    /* Wait for the lookup threads, because LeakSanitizer would report their memory as leaked. */
    while (thread_count() > threads) {
        (void)poll(NULL, 0, 1);
    }
}

Test(env_posix_udp, lists_addresses_of_host)
{
    static const struct {
        const char *address;
        const char *host;
        bool loopback;
    } cases[] = {
        {"127.0.0.1:1", "127.0.0.1", true}, {"0.0.0.0:1", "*", false}, {"[::]:1", "*", false}};
    for (size_t i = 0; i < 3; i++) {
        struct reason reason;
        struct env_posix_hosts hosts;
        cr_assert_eq(env_posix_hosts(cases[i].address, &hosts, reason_init(&reason)), NK_OK);
        cr_expect_eq(hosts.count, 1);
        cr_expect_str_eq(hosts.names[0], cases[i].host);
        cr_expect_eq(env_posix_hosts_are_loopback(&hosts), cases[i].loopback);
    }
}
