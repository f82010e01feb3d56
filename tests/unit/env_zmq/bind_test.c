/* Tests that a deleted or replaced ipc socket file is rebound without closing existing links. */

#include <criterion/criterion.h>

#include <stdio.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <unistd.h>

#include "common/env_zmq/env_zmq.h"
#include "common/env_zmq/net_zmq.h"

TestSuite(env_zmq_bind, .timeout = 20);

#define POLL_MS 10

struct fixture {
    char root[32];
    char bus_path[64];
    char publish_path[64];

    /* The ipc:// addresses of the two paths. */
    char bus[72];
    char publish[72];
    struct env_zmq *server;
};

/* A process with a link to the server. */
struct client {
    struct env_zmq *zmq;
    struct nk_net net;
    nk_peer link;
};

static void fixture_open(struct fixture *fixture)
{
    *fixture = (struct fixture){.root = "/tmp/norikv-bind-XXXXXX"};
    cr_assert_not_null(mkdtemp(fixture->root));
    (void)snprintf(fixture->bus_path, sizeof fixture->bus_path, "%s/bus", fixture->root);
    (void)snprintf(fixture->publish_path, sizeof fixture->publish_path, "%s/out", fixture->root);
    (void)snprintf(fixture->bus, sizeof fixture->bus, "ipc://%s", fixture->bus_path);
    (void)snprintf(fixture->publish, sizeof fixture->publish, "ipc://%s", fixture->publish_path);
    char memory[256];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    struct env_zmq_options options = {.bus_bind = fixture->bus, .publish_bind = fixture->publish};
    cr_assert_eq(env_zmq_open(&options, &fixture->server, &reason), NK_OK, "%s", memory);
}

static void fixture_close(struct fixture *fixture)
{
    env_zmq_close(&fixture->server);
    cr_expect_eq(unlink(fixture->bus_path), 0);
    cr_expect_eq(unlink(fixture->publish_path), 0);
    cr_expect_eq(rmdir(fixture->root), 0);
}

static struct client client_open(const char *address, enum nk_link_kind kind)
{
    struct client client = {0};
    char memory[256];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    struct env_zmq_options options = {0};
    cr_assert_eq(env_zmq_open(&options, &client.zmq, &reason), NK_OK, "%s", memory);
    client.net = env_zmq_net(client.zmq);
    cr_assert_eq(client.net.ops->open(client.net.ctx, address, kind, &client.link), NK_OK);
    return client;
}

static bool keep_bound(struct fixture *fixture)
{
    char memory[256];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    bool again = false;
    cr_assert_eq(env_zmq_rebind_deleted(fixture->server, &again, &reason), NK_OK, "%s", memory);
    return again;
}

static uint64_t no_time(void *)
{
    return 0;
}

static const struct nk_clock_ops clock_ops = {no_time, no_time};
static const struct nk_clock frozen_clock = {&clock_ops, NULL};

static void remember_sender(void *ctx, nk_peer from, struct nk_bytes)
{
    *(nk_peer *)ctx = from;
}

/* Runs one event loop iteration. Returns the sender of the last frame, or 0 if no frame arrived. */
static nk_peer run_iteration(struct env_zmq *zmq)
{
    nk_peer from = 0;
    (void)env_zmq_wait(zmq, env_zmq_pending(zmq) ? 0 : POLL_MS);
    (void)env_zmq_pump(zmq, &frozen_clock, remember_sender, &from);
    return from;
}

/* Sends one frame as soon as the link connects, and returns the peer number that the server assigns
 * to the sender. The suite's timeout bounds the wait. */
static nk_peer request(struct fixture *fixture, struct client *client)
{
    struct nk_bytes frame = nk_bytes_of_string("request");
    while (client->net.ops->send(client->net.ctx, client->link, frame) != NK_OK) {
        (void)run_iteration(client->zmq);
    }
    nk_peer from = 0;
    while (from == 0) {
        from = run_iteration(fixture->server);
    }
    return from;
}

/* Publishes until the subscriber receives a frame, because a new subscriber misses the first
 * few. */
static void publish_to(struct fixture *fixture, struct client *subscriber)
{
    struct nk_net net = env_zmq_net(fixture->server);
    do {
        net.ops->publish(net.ctx, nk_bytes_of_string("state"));
    } while (run_iteration(subscriber->zmq) == 0);
}

Test(env_zmq_bind, does_not_rebind_an_intact_path)
{
    struct fixture fixture;
    fixture_open(&fixture);
    struct stat before;
    struct stat after;
    cr_assert_eq(stat(fixture.bus_path, &before), 0);
    cr_expect_not(keep_bound(&fixture));
    cr_assert_eq(stat(fixture.bus_path, &after), 0);
    cr_expect_eq(before.st_ino, after.st_ino);
    fixture_close(&fixture);
}

Test(env_zmq_bind, rebinds_a_deleted_path_and_keeps_links)
{
    struct fixture fixture;
    fixture_open(&fixture);
    struct client old = client_open(fixture.bus, NK_LINK_REQUEST);
    struct client old_subscriber = client_open(fixture.publish, NK_LINK_SUBSCRIBE);
    nk_peer number = request(&fixture, &old);
    publish_to(&fixture, &old_subscriber);
    for (int i = 0; i < 3; i++) {
        cr_assert_eq(unlink(fixture.bus_path), 0);
        cr_assert_eq(unlink(fixture.publish_path), 0);
        cr_expect(keep_bound(&fixture));
        cr_expect_not(keep_bound(&fixture));
        struct client new = client_open(fixture.bus, NK_LINK_REQUEST);
        struct client new_subscriber = client_open(fixture.publish, NK_LINK_SUBSCRIBE);
        cr_expect_neq(request(&fixture, &new), number);
        publish_to(&fixture, &new_subscriber);
        cr_expect_eq(request(&fixture, &old), number, "the existing connection was closed");
        publish_to(&fixture, &old_subscriber);
        env_zmq_close(&new.zmq);
        env_zmq_close(&new_subscriber.zmq);
    }
    env_zmq_close(&old.zmq);
    env_zmq_close(&old_subscriber.zmq);
    fixture_close(&fixture);
}

Test(env_zmq_bind, rebinds_a_replaced_path)
{
    struct fixture fixture;
    fixture_open(&fixture);
    cr_assert_eq(rename(fixture.publish_path, fixture.bus_path), 0);
    cr_expect(keep_bound(&fixture));
    struct client client = client_open(fixture.bus, NK_LINK_REQUEST);
    struct client subscriber = client_open(fixture.publish, NK_LINK_SUBSCRIBE);
    cr_expect_neq(request(&fixture, &client), 0);
    publish_to(&fixture, &subscriber);
    env_zmq_close(&client.zmq);
    env_zmq_close(&subscriber.zmq);
    fixture_close(&fixture);
}

Test(env_zmq_bind, rebind_fails_until_the_directory_exists)
{
    struct fixture fixture;
    fixture_open(&fixture);
    cr_assert_eq(unlink(fixture.bus_path), 0);
    cr_assert_eq(unlink(fixture.publish_path), 0);
    cr_assert_eq(rmdir(fixture.root), 0);
    char memory[256];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    bool again = true;
    cr_expect_neq(env_zmq_rebind_deleted(fixture.server, &again, &reason), NK_OK);
    cr_expect_not(again);
    cr_expect_neq(strstr(memory, fixture.bus), NULL, "%s", memory);
    cr_assert_eq(mkdir(fixture.root, 0700), 0);
    cr_expect(keep_bound(&fixture));
    fixture_close(&fixture);
}

Test(env_zmq_bind, accepts_tcp_connections_on_the_same_bus)
{
    struct fixture fixture;
    fixture_open(&fixture);
    struct nk_net net = env_zmq_net(fixture.server);
    cr_expect_eq(net.ops->bus_port(net.ctx), 0);
    env_zmq_close(&fixture.server);
    char memory[256];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    struct env_zmq_options options = {.bus_bind = fixture.bus,
                                      .publish_bind = fixture.publish,
                                      .node_hosts = {"127.0.0.1"},
                                      .node_host_count = 1};
    cr_assert_eq(env_zmq_open(&options, &fixture.server, &reason), NK_OK, "%s", memory);
    net = env_zmq_net(fixture.server);
    cr_expect_str_eq(net.ops->bus_address(net.ctx), fixture.bus);
    char address[48];
    (void)snprintf(address, sizeof address, "tcp://127.0.0.1:%u", net.ops->bus_port(net.ctx));
    struct client near = client_open(fixture.bus, NK_LINK_REQUEST);
    struct client far = client_open(address, NK_LINK_REQUEST);
    cr_expect_neq(request(&fixture, &near), request(&fixture, &far));

    options.node_port = net.ops->bus_port(net.ctx);
    options.bus_bind = "ipc:///tmp/norikv-bind-test-second";
    options.publish_bind = NULL;
    struct env_zmq *second = NULL;
    cr_expect_eq(env_zmq_open(&options, &second, &reason), NK_CONFLICT);
    (void)unlink("/tmp/norikv-bind-test-second");
    env_zmq_close(&near.zmq);
    env_zmq_close(&far.zmq);
    fixture_close(&fixture);
}
