/* Tests the merged metrics of a node. The gateway runs in a fake environment, the shardhost is a
 * socket with a canned response, and the gossip and admin processes are absent. */

#include <criterion/criterion.h>
#include <netinet/in.h>
#include <poll.h>
#include <pthread.h>
#include <stdio.h>
#include <sys/socket.h>
#include <unistd.h>

#include "common/base/limits.h"
#include "proto/norikv/internal/v1/gossip.pb-c.h"
#include "services/gateway/node_metrics/node_metrics.h"
#include "tests/unit/fake_env/fake_env.h"

TestSuite(node_metrics, .timeout = 30);

/* This timeout only guards against a hang. */
#define TIMEOUT_MS 20000

/* ---- Fake shardhost ---- */

struct shardhost {
    int listener;
    char address[32];

    /* If NULL, the server accepts connections but never responds. */
    const char *reply;
    pthread_t thread;
};

static void *serve(void *ctx)
{
    struct shardhost *shardhost = ctx;
    int fd = accept(shardhost->listener, NULL, NULL);
    while (fd >= 0) {
        char request[2048];
        if (recv(fd, request, sizeof request, 0) > 0 && shardhost->reply != NULL) {
            (void)send(fd, shardhost->reply, strlen(shardhost->reply), MSG_NOSIGNAL);
        } else {
            /* Block until the client disconnects. */
            (void)recv(fd, request, sizeof request, 0);
        }
        (void)close(fd);
        fd = accept(shardhost->listener, NULL, NULL);
    }
    return NULL;
}

static void shardhost_open(struct shardhost *shardhost, const char *reply)
{
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
    socklen_t size = sizeof address;
    shardhost->reply = reply;
    shardhost->listener = socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0);
    cr_assert_eq(bind(shardhost->listener, (struct sockaddr *)&address, size), 0);
    cr_assert_eq(listen(shardhost->listener, 16), 0);
    cr_assert_eq(getsockname(shardhost->listener, (struct sockaddr *)&address, &size), 0);
    (void)snprintf(shardhost->address, sizeof shardhost->address, "elsewhere.example:%u",
                   ntohs(address.sin_port));
    cr_assert_eq(pthread_create(&shardhost->thread, NULL, serve, shardhost), 0);
}

static void shardhost_close(struct shardhost *shardhost)
{
    (void)shutdown(shardhost->listener, SHUT_RDWR);
    (void)pthread_join(shardhost->thread, NULL);
    (void)close(shardhost->listener);
}

/* ---- Gateway ---- */

struct node {
    struct fake_env fake;
    void *gateway;
    struct node_metrics *scraper;
    struct nk_http_handler handler;
};

static void deliver_cluster_state(struct node *node, const char *http_address)
{
    char address[NK_PATH_BYTES_MAX];
    struct nk_text text;
    nk_text_init(&text, address, sizeof address);
    nk_service_bus_address("gossip", &text);
    Norikv__Internal__V1__Member member = NORIKV__INTERNAL__V1__MEMBER__INIT;
    member.node_id = (char *)"n1";
    member.role = (char *)"shardhost";
    member.incarnation = 1;
    member.bus_address = (char *)"fake://shardhost";
    member.http_address = (char *)(uintptr_t)http_address;
    member.state = NORIKV__INTERNAL__V1__MEMBER_STATE__MEMBER_STATE_ALIVE;
    member.total_shards = node->fake.config.cluster.total_shards;
    Norikv__Internal__V1__Member *members[] = {&member};
    Norikv__Internal__V1__StateUpdate update = NORIKV__INTERNAL__V1__STATE_UPDATE__INIT;
    update.publisher = 500;
    update.sequence = 1;
    update.epoch = 77;
    update.snapshot = true;
    update.members = members;
    update.n_members = 1;
    fake_env_deliver(&gateway_role_ops, node->gateway, fake_env_link(&node->fake, address),
                     NK_FRAME_STATE_UPDATE, &update.base);
    (void)gateway_role_ops.tick(node->gateway);
}

static bool no_route(void *, struct nk_http_exchange *, size_t *)
{
    return false;
}

static void node_open(struct node *node, const char *http_address)
{
    memset(node, 0, sizeof *node);
    fake_env_open(&node->fake);
    char memory[256];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    enum nk_err err = gateway_role_ops.init(&node->fake.context, &node->gateway, &reason);
    cr_assert_eq(err, NK_OK, "%s", memory);
    (void)gateway_role_ops.tick(node->gateway);
    deliver_cluster_state(node, http_address);
    node_metrics_open(node->fake.context.metrics, NULL, &node->scraper);
    const struct nk_http_handler fallback = {.begin = no_route};
    node->handler = node_metrics_handler(node->scraper, node->gateway, fallback);
}

static void node_close(struct node *node)
{
    node_metrics_close(&node->scraper);
    gateway_role_ops.deinit(&node->gateway);
    fake_env_close(&node->fake);
}

/* ---- Scraper ---- */

struct scrape {
    struct nk_http_exchange exchange;
    struct nk_buf body;

    /* 0 until the response arrives. */
    _Atomic unsigned status;
};

static struct nk_bytes no_header(struct nk_http_exchange *, const char *, size_t *out_count)
{
    *out_count = 0;
    return nk_bytes_of(NULL, 0);
}

static void record_response(struct nk_http_exchange *exchange,
                            const struct nk_http_response *response)
{
    struct scrape *scrape = (struct scrape *)exchange;
    nk_buf_append(&scrape->body, response->body);
    nk_buf_append_u8(&scrape->body, '\0');
    atomic_store(&scrape->status, response->status);
}

static void respond_error(struct nk_http_exchange *exchange, unsigned status, const char *code,
                          const char *, const struct nk_http_field *, size_t)
{
    const struct nk_http_response response = {.status = status, .body = nk_bytes_of_string(code)};
    record_response(exchange, &response);
}

static const struct nk_http_exchange_ops exchange_ops = {
    .header = no_header, .respond = record_response, .respond_error = respond_error};

static void start_scrape(struct node *node, struct scrape *scrape)
{
    memset(scrape, 0, sizeof *scrape);
    scrape->exchange.ops = &exchange_ops;
    scrape->exchange.method = "GET";
    scrape->exchange.path = "/metrics";
    size_t body_max = 0;
    cr_assert(node->handler.begin(node->handler.ctx, &scrape->exchange, &body_max));
    node->handler.request(node->handler.ctx, &scrape->exchange);
}

static unsigned wait_for_response(struct scrape *scrape)
{
    for (int waited_ms = 0; atomic_load(&scrape->status) == 0; waited_ms++) {
        cr_assert_lt(waited_ms, TIMEOUT_MS, "timed out waiting for the response");
        (void)poll(NULL, 0, 1);
    }
    return atomic_load(&scrape->status);
}

#define GAUGE "# HELP raft_term T.\n# TYPE raft_term gauge\nraft_term{shard_id=\"0\"} 3\n"
#define OK    "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: "

Test(node_metrics, omits_invalid_metrics_and_marks_the_role_down)
{
    static const struct {
        const char *reply;
        bool up;
    } cases[] = {
        {OK "69\r\n\r\n" GAUGE, true},
        /* The body is shorter than its declared length. */
        {OK "70\r\n\r\n" GAUGE, false},
        /* The body lacks its final newline. */
        {OK "68\r\n\r\n" GAUGE, false},
        {OK "7\r\n\r\n<html>\n", false},
        {"HTTP/1.1 503 Starting\r\nContent-Length: 0\r\n\r\n", false},
        {"SSH-2.0\r\n", false},
        {"", false},
        {NULL, false},
    };
    cr_assert_eq(strlen(GAUGE), 69);
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct shardhost shardhost;
        struct node node;
        struct scrape scrape;
        shardhost_open(&shardhost, cases[i].reply);
        node_open(&node, shardhost.address);
        start_scrape(&node, &scrape);
        cr_expect_eq(wait_for_response(&scrape), 200, "case %zu", i);
        const char *page = (const char *)scrape.body.data;
        cr_expect_eq(strstr(page, GAUGE) != NULL, cases[i].up, "case %zu", i);
        cr_expect_not_null(strstr(page, cases[i].up ? "norikv_role_up{role=\"shardhost\"} 1\n"
                                                    : "norikv_role_up{role=\"shardhost\"} 0\n"),
                           "case %zu", i);
        cr_expect_not_null(strstr(page, "norikv_role_up{role=\"gateway\"} 1\n"), "case %zu", i);
        cr_expect_not_null(strstr(page, "norikv_role_up{role=\"gossip\"} 0\n"), "case %zu", i);
        nk_buf_deinit(&scrape.body);
        node_close(&node);
        shardhost_close(&shardhost);
    }
}

/* The shardhost never responds, so all scrapes are still pending when the last one starts. */
Test(node_metrics, limits_scrapes_and_completes_them_on_stop)
{
    struct shardhost shardhost;
    struct node node;
    struct scrape scrape[NODE_METRICS_SCRAPES_MAX + 2];
    shardhost_open(&shardhost, NULL);
    node_open(&node, shardhost.address);
    for (size_t i = 0; i <= NODE_METRICS_SCRAPES_MAX; i++) {
        start_scrape(&node, &scrape[i]);
    }
    cr_expect_eq(wait_for_response(&scrape[NODE_METRICS_SCRAPES_MAX]), 429);
    node_metrics_stop(node.scraper);
    for (size_t i = 0; i < NODE_METRICS_SCRAPES_MAX; i++) {
        cr_expect_eq(atomic_load(&scrape[i].status), 200, "page %zu", i);
    }
    start_scrape(&node, &scrape[NODE_METRICS_SCRAPES_MAX + 1]);
    cr_expect_eq(atomic_load(&scrape[NODE_METRICS_SCRAPES_MAX + 1].status), 503);
    for (size_t i = 0; i < NK_COUNT_OF(scrape); i++) {
        nk_buf_deinit(&scrape[i].body);
    }
    node_close(&node);
    shardhost_close(&shardhost);
}
