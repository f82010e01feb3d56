/* Tests the link gauges as peers connect and disconnect, and the time budget for receiving
 * frames. */

#include <criterion/criterion.h>

#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/resource.h>
#include <unistd.h>

#include "common/env_zmq/env_zmq.h"
#include "common/env_zmq/net_zmq.h"

TestSuite(env_zmq_links, .timeout = 20);

#define POLL_MS 10

struct fixture {
    char root[32];

    /* The address that the peer listens on. */
    char address[64];
    struct nk_registry *metrics;
    struct env_zmq *zmq;
    struct nk_net net;

    /* NULL while the peer is offline. */
    struct env_zmq *remote;
};

static void open_zmq(const char *bus_bind, struct env_zmq **out_zmq)
{
    char memory[256];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    struct env_zmq_options options = {.bus_bind = bus_bind};
    cr_assert_eq(env_zmq_open(&options, out_zmq, &reason), NK_OK, "%s", memory);
}

static void fixture_open(struct fixture *fixture)
{
    *fixture = (struct fixture){.root = "/tmp/norikv-links-XXXXXX"};
    cr_assert_not_null(mkdtemp(fixture->root));
    (void)snprintf(fixture->address, sizeof fixture->address, "ipc://%s/partner", fixture->root);
    nk_registry_open(&fixture->metrics);
    open_zmq(NULL, &fixture->zmq);
    env_zmq_register(fixture->zmq, fixture->metrics);
    fixture->net = env_zmq_net(fixture->zmq);
}

static void fixture_close(struct fixture *fixture)
{
    env_zmq_close(&fixture->remote);
    env_zmq_close(&fixture->zmq);
    nk_registry_close(&fixture->metrics);
    (void)unlink(fixture->address + strlen("ipc://"));
    cr_expect_eq(rmdir(fixture->root), 0);
}

static nk_peer open_link(struct fixture *fixture, enum nk_link_kind kind)
{
    nk_peer peer = 0;
    cr_assert_eq(fixture->net.ops->open(fixture->net.ctx, fixture->address, kind, &peer), NK_OK);
    return peer;
}

static long value(struct fixture *fixture, const char *name)
{
    struct nk_buf text = {0};
    nk_registry_render(fixture->metrics, NK_METRICS_TEXT, &text);
    nk_buf_append_u8(&text, '\0');
    char start[64];
    int size = snprintf(start, sizeof start, "\n%s ", name);
    const char *line = strstr((const char *)text.data, start);
    cr_assert_not_null(line, "%s", name);
    long number = strtol(line + size, NULL, 10);
    nk_buf_deinit(&text);
    return number;
}

static long connected(struct fixture *fixture)
{
    return value(fixture, "norikv_bus_links_connected");
}

/* A clock that advances only when the test changes it. */
static uint64_t time_us(void *ctx)
{
    return *(const uint64_t *)ctx;
}

static const struct nk_clock_ops clock_ops = {time_us, time_us};
static uint64_t now_us;
static const struct nk_clock test_clock = {&clock_ops, &now_us};

static void drop(void *, nk_peer, struct nk_bytes)
{
}

static void run_iteration(struct fixture *fixture)
{
    (void)env_zmq_pump(fixture->zmq, &test_clock, drop, NULL);
    (void)env_zmq_wait(fixture->zmq, POLL_MS);
}

/* Runs the loop until `wanted` links are connected. The suite's timeout bounds the wait. */
static void wait_for_connected(struct fixture *fixture, long wanted)
{
    while (connected(fixture) != wanted) {
        run_iteration(fixture);
    }
}

Test(env_zmq_links, gauge_tracks_connects_and_disconnects)
{
    struct fixture fixture;
    fixture_open(&fixture);
    nk_peer peer = open_link(&fixture, NK_LINK_REQUEST);
    cr_expect_eq(connected(&fixture), 0);
    for (int i = 0; i < 5; i++) {
        open_zmq(fixture.address, &fixture.remote);
        wait_for_connected(&fixture, 1);
        env_zmq_close(&fixture.remote);
        wait_for_connected(&fixture, 0);
    }
    cr_expect_eq(value(&fixture, "norikv_bus_links"), 1);
    fixture.net.ops->close(fixture.net.ctx, peer);
    cr_expect_eq(value(&fixture, "norikv_bus_links"), 0);
    cr_expect_eq(connected(&fixture), 0);
    fixture_close(&fixture);
}

/* A failed send also reads events from the socket monitor, which must not skew the gauge. */
Test(env_zmq_links, sends_do_not_skew_the_gauge)
{
    struct fixture fixture;
    fixture_open(&fixture);
    nk_peer peer = open_link(&fixture, NK_LINK_REQUEST);
    struct nk_bytes frame = nk_bytes_of_string("frame");
    for (int i = 0; i < 10; i++) {
        long wanted = i % 2 == 0;
        if (wanted == 1) {
            open_zmq(fixture.address, &fixture.remote);
        } else {
            env_zmq_close(&fixture.remote);
        }
        while (connected(&fixture) != wanted) {
            (void)fixture.net.ops->send(fixture.net.ctx, peer, frame);
            run_iteration(&fixture);
        }
    }
    cr_expect_eq(fixture.net.ops->send(fixture.net.ctx, peer, frame), NK_UNAVAILABLE);
    fixture_close(&fixture);
}

Test(env_zmq_links, only_request_links_are_counted_as_connected)
{
    struct fixture fixture;
    fixture_open(&fixture);
    open_zmq(fixture.address, &fixture.remote);
    nk_peer first = open_link(&fixture, NK_LINK_REQUEST);
    (void)open_link(&fixture, NK_LINK_SUBSCRIBE);
    (void)open_link(&fixture, NK_LINK_REQUEST);
    wait_for_connected(&fixture, 2);
    cr_expect_eq(value(&fixture, "norikv_bus_links"), 3);
    fixture.net.ops->close(fixture.net.ctx, first);
    cr_expect_eq(connected(&fixture), 1);
    fixture_close(&fixture);
}

/* Closes links before they connect, while their events are unread, and after they connect. */
Test(env_zmq_links, closing_a_link_always_resets_the_gauge)
{
    struct fixture fixture;
    fixture_open(&fixture);
    open_zmq(fixture.address, &fixture.remote);
    for (int i = 0; i < 100; i++) {
        nk_peer peer = open_link(&fixture, NK_LINK_REQUEST);
        for (int iterations = i % 4; iterations > 0; iterations--) {
            run_iteration(&fixture);
        }
        fixture.net.ops->close(fixture.net.ctx, peer);
        cr_expect_eq(connected(&fixture), 0, "round %d", i);
        run_iteration(&fixture);
        cr_expect_eq(connected(&fixture), 0, "round %d", i);
    }
    cr_expect_eq(value(&fixture, "norikv_bus_links"), 0);
    (void)open_link(&fixture, NK_LINK_REQUEST);

    /* Check that ZeroMQ's I/O thread is not blocked on an unread monitor event. */
    wait_for_connected(&fixture, 1);
    fixture_close(&fixture);
}

/* Opening a link used to fail intermittently when it reused the monitor address of a closed
 * link. */
Test(env_zmq_links, reopening_a_link_always_succeeds)
{
    /* ZeroMQ closes sockets on another thread, which can fall behind by more than 1,024
     * descriptors. Raise the limit, as the programs do. */
    struct rlimit limit;
    cr_assert_eq(getrlimit(RLIMIT_NOFILE, &limit), 0);
    cr_assert_eq(setrlimit(RLIMIT_NOFILE, &(struct rlimit){limit.rlim_max, limit.rlim_max}), 0);
    struct fixture fixture;
    fixture_open(&fixture);
    for (int i = 0; i < 500; i++) {
        nk_peer peer = open_link(&fixture, NK_LINK_REQUEST);
        fixture.net.ops->close(fixture.net.ctx, peer);
        (void)env_zmq_pump(fixture.zmq, &test_clock, drop, NULL);
    }
    fixture_close(&fixture);
}

static void advance_one_millisecond(void *ctx, nk_peer from, struct nk_bytes frame)
{
    drop(ctx, from, frame);
    now_us += NK_US_PER_MS;
}

Test(env_zmq_links, pump_respects_its_time_budget)
{
    enum { FRAMES = 100 };
    struct fixture fixture;
    fixture_open(&fixture);
    open_zmq(fixture.address, &fixture.remote);
    struct nk_net remote = env_zmq_net(fixture.remote);
    nk_peer peer = open_link(&fixture, NK_LINK_REQUEST);
    wait_for_connected(&fixture, 1);
    for (int i = 0; i < FRAMES; i++) {
        while (fixture.net.ops->send(fixture.net.ctx, peer, nk_bytes_of_string("frame")) != NK_OK) {
            run_iteration(&fixture);
        }
    }
    size_t longest = 0;
    for (size_t count = 0, taken; count < FRAMES; count += taken) {
        (void)env_zmq_wait(fixture.remote, env_zmq_pending(fixture.remote) ? 0 : POLL_MS);
        taken = env_zmq_pump(fixture.remote, &test_clock, advance_one_millisecond, NULL);
        longest = taken > longest ? taken : longest;
        cr_expect(taken < 5 || remote.ops->has_pending_frames(remote.ctx));
    }
    cr_expect_leq(longest, 5);
    (void)env_zmq_pump(fixture.remote, &test_clock, advance_one_millisecond, NULL);
    cr_expect_not(remote.ops->has_pending_frames(remote.ctx));
    fixture_close(&fixture);
}

/* zsock_new would abort in this situation. */
Test(env_zmq_links, returns_busy_when_descriptors_are_exhausted)
{
    struct fixture fixture;
    fixture_open(&fixture);
    (void)open_link(&fixture, NK_LINK_REQUEST);
    struct rlimit limit;
    cr_assert_eq(getrlimit(RLIMIT_NOFILE, &limit), 0);

    /* poll() fails if the limit is below the number of polled descriptors, so it cannot be 0. */
    cr_assert_eq(setrlimit(RLIMIT_NOFILE, &(struct rlimit){3, limit.rlim_max}), 0);
    nk_peer peer;
    enum nk_err err =
        fixture.net.ops->open(fixture.net.ctx, fixture.address, NK_LINK_REQUEST, &peer);
    cr_assert_eq(setrlimit(RLIMIT_NOFILE, &limit), 0);
    cr_expect_eq(err, NK_BUSY);
    (void)open_link(&fixture, NK_LINK_REQUEST);
    fixture_close(&fixture);
}

Test(env_zmq_links, ignores_czmq_environment_and_installs_no_signal_handler)
{
    cr_assert_eq(setenv("ZSYS_MAX_SOCKETS", "1", 1), 0);
    cr_assert_neq(signal(SIGTERM, SIG_DFL), SIG_ERR);
    struct fixture fixture;
    fixture_open(&fixture);
    open_zmq(fixture.address, &fixture.remote);
    (void)open_link(&fixture, NK_LINK_REQUEST);
    cr_expect_eq(signal(SIGTERM, SIG_DFL), SIG_DFL);
    fixture_close(&fixture);
}
