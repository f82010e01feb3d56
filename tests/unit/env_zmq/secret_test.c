/* Tests which clients can connect to a bus that has a secret. */

#include <criterion/criterion.h>

#include <arpa/inet.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/socket.h>
#include <unistd.h>
#include <zmq.h>

#include "common/base/limits.h"
#include "common/env_zmq/net_zmq.h"
#include "common/secret/secret.h"

TestSuite(env_zmq_secret, .timeout = 60);

/* Advances by one second on every read, so that links never wait to reconnect. */
static uint64_t fast_time(void *)
{
    static uint64_t now_us;
    return now_us += NK_US_PER_SEC;
}

static const struct nk_clock_ops clock_ops = {.mono_us = fast_time};
static const struct nk_clock fast_clock = {&clock_ops, NULL};

static void ignore_line(void *ctx, enum nk_log_level level, const char *target, const char *message,
                        const struct nk_log_field *fields, size_t field_count)
{
    (void)ctx, (void)level, (void)target, (void)message, (void)fields, (void)field_count;
}

static void count_frame(void *count, nk_peer from, struct nk_bytes frame)
{
    (void)from, (void)frame;
    ++*(size_t *)count;
}

/* Each character of `lines` is a line of the secret. */
static struct env_zmq *open_zmq(const char *lines, struct env_zmq_options options)
{
    struct nk_secret secret = {.count = strlen(lines)};
    for (size_t i = 0; i < secret.count; i++) {
        secret.lines[i][0] = (uint8_t)lines[i];
    }
    options.secret = secret.count > 0 ? &secret : NULL;
    char memory[256];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    struct env_zmq *zmq;
    cr_assert_eq(env_zmq_open(&options, &zmq, &reason), NK_OK, "%s", memory);
    return zmq;
}

static bool has_rejected(struct nk_registry *metrics, long times)
{
    struct nk_buf page = {0};
    nk_registry_render(metrics, NK_METRICS_TEXT, &page);
    nk_buf_append_u8(&page, 0);
    const char *count = strstr((const char *)page.data, "\"bus\"} ") + strlen("\"bus\"} ");
    bool has = atol(count) >= times;
    nk_buf_deinit(&page);
    return has;
}

/* Opens a socket that has the server's public key but an unauthorized key pair of its own. */
static void *open_forger(void *context, char server_line, const char *address)
{
    const struct nk_secret secret = {2, {{(uint8_t)server_line}, {'?'}}};
    const struct nk_key_pair server = nk_secret_key_pair(&secret, 0);
    const struct nk_key_pair own = nk_secret_key_pair(&secret, 1);
    void *socket = zmq_socket(context, ZMQ_DEALER);
    cr_assert_eq(zmq_setsockopt(socket, ZMQ_CURVE_SERVERKEY, server.public_key, NK_SECRET_BYTES) |
                     zmq_setsockopt(socket, ZMQ_CURVE_PUBLICKEY, own.public_key, NK_SECRET_BYTES) |
                     zmq_setsockopt(socket, ZMQ_CURVE_SECRETKEY, own.secret_key, NK_SECRET_BYTES) |
                     zmq_setsockopt(socket, ZMQ_LINGER, &(int){0}, sizeof(int)) |
                     zmq_connect(socket, address),
                 0);
    return socket;
}

/* Connects a client with the given secret while a second client with a forged key also tries to
 * connect. Returns true if a frame arrives, or false after 20 rejections, which is enough for the
 * client to have tried all its keys. */
static bool can_connect(const char *client_lines, const char *server_lines)
{
    static const struct nk_log_ops log_ops = {ignore_line};
    struct nk_registry *metrics;
    struct nk_audit *audit;
    nk_registry_open(&metrics);
    nk_audit_open(&(struct nk_log){.ops = &log_ops}, metrics, &audit);
    char address[64];
    (void)snprintf(address, sizeof address, "ipc://@norikv-secret-%d-%s-%s", getpid(), client_lines,
                   server_lines);
    struct env_zmq *server =
        open_zmq(server_lines, (struct env_zmq_options){.bus_bind = address,
                                                        .node_hosts = {"127.0.0.1"},
                                                        .node_host_count = 1,
                                                        .audit = audit});
    struct env_zmq *client = open_zmq(client_lines, (struct env_zmq_options){0});
    struct nk_net net = env_zmq_net(server);
    (void)snprintf(address, sizeof address, "tcp://127.0.0.1:%u", net.ops->bus_port(net.ctx));
    net = env_zmq_net(client);
    nk_peer peer;
    cr_assert_eq(net.ops->open(net.ctx, address, NK_LINK_REQUEST, &peer), NK_OK);
    void *context = zmq_ctx_new();
    void *forger = open_forger(context, server_lines[0], address);
    size_t count = 0;
    while (count == 0 && !has_rejected(metrics, 20)) {
        (void)zmq_send(forger, "x", 1, ZMQ_DONTWAIT);
        (void)net.ops->send(net.ctx, peer, nk_bytes_of_string("x"));
        (void)env_zmq_wait(client, 1);
        (void)env_zmq_wait(server, 1);
        (void)env_zmq_pump(server, &fast_clock, count_frame, &count);
        (void)env_zmq_pump(client, &fast_clock, count_frame, &count);
    }
    cr_assert_eq(zmq_close(forger), 0);
    cr_assert_eq(zmq_ctx_term(context), 0);
    env_zmq_close(&client);
    env_zmq_close(&server);
    nk_audit_close(&audit);
    nk_registry_close(&metrics);
    return count > 0;
}

Test(env_zmq_secret, client_needs_the_first_line_of_the_server_secret)
{
    cr_expect(can_connect("a", "a"));
    cr_expect(can_connect("a", "ab"));
    cr_expect(can_connect("ab", "ba"));
    cr_expect(can_connect("abcd", "d"));
    cr_expect_not(can_connect("a", "b"));
    cr_expect_not(can_connect("ac", "b"));
}

/* The loop exits only once the link has reconnected. */
Test(env_zmq_secret, reconnects_once_the_server_has_the_secret)
{
    struct env_zmq_options options = {.node_hosts = {"127.0.0.1"}, .node_host_count = 1};
    char address[64];
    (void)snprintf(address, sizeof address, "ipc://@norikv-secret-%d", getpid());
    options.bus_bind = address;
    struct env_zmq *server = open_zmq("", options);
    struct env_zmq *client = open_zmq("a", (struct env_zmq_options){0});
    struct nk_net net = env_zmq_net(server);
    options.node_port = net.ops->bus_port(net.ctx);
    char target[64];
    (void)snprintf(target, sizeof target, "tcp://127.0.0.1:%u", options.node_port);
    net = env_zmq_net(client);
    nk_peer peer;
    cr_assert_eq(net.ops->open(net.ctx, target, NK_LINK_REQUEST, &peer), NK_OK);
    for (size_t iteration = 0, count = 0; count == 0; iteration++) {
        if (iteration == 200) {
            env_zmq_close(&server);
            server = open_zmq("a", options);
        }
        (void)net.ops->send(net.ctx, peer, nk_bytes_of_string("x"));
        (void)env_zmq_wait(client, 1);
        (void)env_zmq_wait(server, 1);
        (void)env_zmq_pump(server, &fast_clock, count_frame, &count);
        (void)env_zmq_pump(client, &fast_clock, count_frame, &count);
        cr_assert(count == 0 || iteration >= 200);
    }
    env_zmq_close(&client);
    env_zmq_close(&server);
}

struct received {
    nk_peer from;
    struct nk_buf bytes;
};

static void record_frame(void *ctx, nk_peer from, struct nk_bytes frame)
{
    struct received *received = ctx;
    received->from = from;
    nk_buf_append(&received->bytes, frame);
}

/* A port with a secret accepts parts of at most 256 KiB. */
Test(env_zmq_secret, frames_of_every_size_arrive_intact_in_both_directions)
{
    char address[64];
    (void)snprintf(address, sizeof address, "ipc://@norikv-secret-sizes-%d", getpid());
    struct env_zmq *server =
        open_zmq("a", (struct env_zmq_options){
                          .bus_bind = address, .node_hosts = {"127.0.0.1"}, .node_host_count = 1});
    struct env_zmq *client = open_zmq("a", (struct env_zmq_options){0});
    struct nk_net nets[] = {env_zmq_net(client), env_zmq_net(server)};
    struct env_zmq *receivers[] = {server, client};
    (void)snprintf(address, sizeof address, "tcp://127.0.0.1:%u",
                   nets[1].ops->bus_port(nets[1].ctx));
    nk_peer peers[2];
    cr_assert_eq(nets[0].ops->open(nets[0].ctx, address, NK_LINK_REQUEST, &peers[0]), NK_OK);
    struct nk_buf data = {0};
    for (size_t i = 0; i < NK_FRAME_BYTES_MAX; i++) {
        nk_buf_append_u8(&data, (uint8_t)(i % 251));
    }
    const size_t sizes[] = {1, 256 * NK_KIB, 256 * NK_KIB + 1, NK_FRAME_BYTES_MAX, 2};
    for (size_t i = 0; i < 2 * NK_COUNT_OF(sizes); i++) {
        size_t side = i % 2;
        struct nk_bytes frame = nk_bytes_of(data.data, sizes[i / 2]);
        struct received received = {0};
        for (bool sent = false; received.bytes.size == 0;) {
            sent = sent || nets[side].ops->send(nets[side].ctx, peers[side], frame) == NK_OK;
            (void)env_zmq_wait(client, 1);
            (void)env_zmq_wait(server, 1);
            (void)env_zmq_pump(receivers[side], &fast_clock, record_frame, &received);
        }
        cr_expect(nk_bytes_equal(nk_buf_bytes(&received.bytes), frame), "%zu bytes", frame.size);
        peers[1 - side] = received.from;
        nk_buf_deinit(&received.bytes);
    }
    nk_buf_deinit(&data);
    env_zmq_close(&client);
    env_zmq_close(&server);
}

/* A server that has a secret and listens on a TCP port. */
struct listener {
    struct nk_registry *metrics;
    struct nk_audit *audit;
    struct env_zmq *zmq;
    uint16_t port;
};

static void open_listener(struct listener *listener)
{
    static const struct nk_log_ops log_ops = {ignore_line};
    nk_registry_open(&listener->metrics);
    nk_audit_open(&(struct nk_log){.ops = &log_ops}, listener->metrics, &listener->audit);
    char address[64];
    (void)snprintf(address, sizeof address, "ipc://@norikv-listener-%d", getpid());
    listener->zmq = open_zmq("a", (struct env_zmq_options){.bus_bind = address,
                                                           .node_hosts = {"127.0.0.1"},
                                                           .node_host_count = 1,
                                                           .audit = listener->audit});
    struct nk_net net = env_zmq_net(listener->zmq);
    listener->port = net.ops->bus_port(net.ctx);
}

static void close_listener(struct listener *listener)
{
    env_zmq_close(&listener->zmq);
    nk_audit_close(&listener->audit);
    nk_registry_close(&listener->metrics);
}

static void poll_zmq(struct env_zmq *zmq)
{
    size_t count = 0;
    (void)env_zmq_wait(zmq, 1);
    (void)env_zmq_pump(zmq, &fast_clock, count_frame, &count);
}

/* Returns a socket that has received the start of the listener's greeting, and has sent nothing. */
static int connect_unauthenticated(const struct listener *listener)
{
    const struct sockaddr_in address = {.sin_family = AF_INET,
                                        .sin_port = htons(listener->port),
                                        .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
    char greeting[64];
    int fd = socket(AF_INET, SOCK_STREAM, 0);
    cr_assert_eq(connect(fd, (const struct sockaddr *)&address, sizeof address), 0);
    cr_assert_gt(recv(fd, greeting, sizeof greeting, 0), 0);
    return fd;
}

Test(env_zmq_secret, closes_the_oldest_unauthenticated_connection_above_the_limit)
{
    enum { LINKS = 3, LIMIT = 32 + 2 * LINKS };
    struct listener listener;
    open_listener(&listener);
    struct nk_net net = env_zmq_net(listener.zmq);
    for (size_t i = 0; i < LINKS; i++) {
        nk_peer peer;
        cr_assert_eq(net.ops->open(net.ctx, "ipc://@norikv-absent", NK_LINK_REQUEST, &peer), NK_OK);
    }
    int fds[LIMIT + 1];
    char greeting[64];
    for (size_t i = 0; i <= LIMIT; i++) {
        fds[i] = connect_unauthenticated(&listener);
    }
    while (!has_rejected(listener.metrics, 1)) {
        poll_zmq(listener.zmq);
    }
    cr_expect_not(has_rejected(listener.metrics, 2));
    for (size_t i = 0; i <= LIMIT; i++) {
        bool closed = recv(fds[i], greeting, sizeof greeting, i == 0 ? 0 : MSG_DONTWAIT) == 0;
        cr_expect_eq(closed, i == 0, "connection %zu", i);
        (void)close(fds[i]);
    }
    close_listener(&listener);
}

static long connected_links(struct nk_registry *metrics)
{
    static const char series[] = "\nnorikv_bus_links_connected ";
    struct nk_buf page = {0};
    nk_registry_render(metrics, NK_METRICS_TEXT, &page);
    nk_buf_append_u8(&page, 0);
    long count = atol(strstr((const char *)page.data, series) + strlen(series));
    nk_buf_deinit(&page);
    return count;
}

Test(env_zmq_secret, authenticated_connections_do_not_count_toward_the_limit)
{
    struct listener listener;
    open_listener(&listener);
    struct env_zmq *client = open_zmq("a", (struct env_zmq_options){0});
    struct nk_registry *metrics;
    nk_registry_open(&metrics);
    env_zmq_register(client, metrics);
    struct nk_net net = env_zmq_net(client);
    char address[64];
    (void)snprintf(address, sizeof address, "tcp://127.0.0.1:%u", listener.port);

    /* The links send no frames. */
    for (long count = 1; count <= 40; count++) {
        nk_peer peer;
        cr_assert_eq(net.ops->open(net.ctx, address, NK_LINK_REQUEST, &peer), NK_OK);
        while (connected_links(metrics) < count) {
            poll_zmq(client);
            poll_zmq(listener.zmq);
            cr_assert_not(has_rejected(listener.metrics, 1), "with %ld links", count);
        }
    }

    /* A later connection that ends is not mistaken for one of the links. */
    (void)close(connect_unauthenticated(&listener));
    while (!has_rejected(listener.metrics, 1)) {
        poll_zmq(listener.zmq);
    }
    env_zmq_close(&client);
    nk_registry_close(&metrics);
    close_listener(&listener);
}
