/* Shuts down the HTTP server under load. Clients use persistent connections and sometimes
 * disconnect in the middle of a body. Meanwhile, one thread updates the health state and another
 * sends delayed responses. http_server_stress.c tests the request handoff alone at a higher rate.
 *
 * Every response must be complete and match its request. Every accepted request must get exactly
 * one response, even if the client has disconnected. The server must not close a connection
 * unexpectedly before shutdown begins. */

#include <arpa/inet.h>
#include <netinet/in.h>
#include <semaphore.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/mpsc.h"
#include "common/base/prng.h"
#include "common/env_posix/env_posix.h"
#include "common/http/http.h"
#include "tests/stress/thread.h"

#define CLIENTS       4
#define REQUESTS_EACH 400u
#define BODY_MAX      20000u
#define RESPONSE_MAX  (1u << 20)

/* An exchange that is queued for the responder thread. */
struct deferred {
    struct nk_mpsc_node node;

    /* The exchange to respond to, or NULL to make the responder thread exit. */
    struct nk_http_exchange *exchange;
};

struct stress {
    struct nk_budget *budget;
    struct http_server *http;
    struct nk_health *health;
    struct nk_registry *metrics;
    struct nk_counter counter;
    struct sockaddr_in address;
    struct nk_mpsc deferred_queue;
    sem_t deferred_ready;
    pthread_mutex_t deferred_lock;

    /* Once this is set, the handler responds inline. It is protected by deferred_lock. */
    bool deferred_closed;

    /* Once this is set, the server may close a connection at any time. */
    _Atomic bool stopping;
    _Atomic bool ended;
    _Atomic size_t accepted;
    _Atomic size_t responded;
    _Atomic size_t clients_left;
    _Atomic size_t responses_received;
    _Atomic size_t abandoned;
};

static struct stress stress;

/* ---- The handler ---- */

static void send_echo(struct nk_http_exchange *exchange)
{
    const struct nk_http_field fields[] = {{"X-Path", exchange->path}};
    const struct nk_http_response echo = {.status = 200,
                                          .content_type = "application/octet-stream",
                                          .fields = fields,
                                          .field_count = 1,
                                          .body = exchange->body};
    atomic_fetch_add(&stress.responded, 1);
    exchange->ops->respond(exchange, &echo);
}

static bool handler_begin(void *, struct nk_http_exchange *exchange, size_t *out_body_max)
{
    if (strncmp(exchange->path, "/echo/", 6) != 0) {
        return false;
    }
    *out_body_max = BODY_MAX;
    return true;
}

/* Queues an exchange for the responder thread, or closes the queue if `exchange` is NULL. Returns
 * false if the queue is already closed. */
static bool defer_response(struct nk_http_exchange *exchange)
{
    NK_ASSERT(pthread_mutex_lock(&stress.deferred_lock) == 0);
    bool open = !stress.deferred_closed;
    if (open) {
        struct deferred *deferred = nk_alloc_zero(1, sizeof *deferred);
        deferred->exchange = exchange;
        stress.deferred_closed = exchange == NULL;
        (void)nk_mpsc_push(&stress.deferred_queue, &deferred->node);
        NK_ASSERT(sem_post(&stress.deferred_ready) == 0);
    }
    NK_ASSERT(pthread_mutex_unlock(&stress.deferred_lock) == 0);
    return open;
}

static void handler_request(void *, struct nk_http_exchange *exchange)
{
    atomic_fetch_add(&stress.accepted, 1);
    if (exchange->body.size % 3 == 0 || !defer_response(exchange)) {
        send_echo(exchange);
    }
}

static void *run_responder(void *)
{
    for (bool end = false; !end;) {
        while (sem_wait(&stress.deferred_ready) != 0) {
        }
        struct nk_mpsc_node *node = nk_mpsc_take_all(&stress.deferred_queue);
        while (node != NULL) {
            struct deferred *deferred = NK_CONTAINER_OF(node, struct deferred, node);
            node = node->next;
            if (deferred->exchange == NULL) {
                end = true;
            } else {
                send_echo(deferred->exchange);
            }
            nk_free(deferred);
        }
    }
    return NULL;
}

/* ---- Event loop ---- */

static void *run_loop(void *)
{
    for (uint64_t round = 0; !atomic_load(&stress.ended); round++) {
        nk_health_heartbeat(stress.health);
        nk_health_set(stress.health, round % 2 == 0 ? NK_HEALTHY : NK_DEGRADED, "");
        nk_health_set_ready(stress.health, true, "");
        nk_counter_add(&stress.counter, 1);
        struct nk_health_node node = {.id = "node0", .addr = "127.0.0.1:1", .role = "leader"};
        nk_health_set_nodes(stress.health, &node, round % 2);
        (void)usleep(100);
    }
    return NULL;
}

/* ---- Clients ---- */

struct client {
    struct nk_prng prng;

    /* The socket, or -1 if the client is not connected. */
    int fd;
    char response[RESPONSE_MAX];
    size_t response_size;
};

static void disconnect(struct client *client)
{
    if (client->fd >= 0) {
        (void)close(client->fd);
        client->fd = -1;
    }
}

static bool connected(struct client *client)
{
    if (client->fd >= 0) {
        return true;
    }
    int fd = socket(AF_INET, SOCK_STREAM, 0);
    NK_ASSERT(fd >= 0);
    if (connect(fd, (const struct sockaddr *)&stress.address, sizeof stress.address) != 0) {
        NK_ASSERT(atomic_load(&stress.stopping));
        (void)close(fd);
        return false;
    }
    client->fd = fd;
    return true;
}

static bool send_all(struct client *client, const void *data, size_t size)
{
    const char *from = data;
    while (size > 0) {
        ssize_t sent = send(client->fd, from, size, MSG_NOSIGNAL);
        if (sent <= 0) {
            return false;
        }
        from += sent;
        size -= (size_t)sent;
    }
    return true;
}

/* Reads until the buffer holds at least `wanted` bytes. Returns false if the connection is
 * closed. */
static bool receive(struct client *client, size_t wanted)
{
    while (client->response_size < wanted) {
        NK_ASSERT(wanted < RESPONSE_MAX);
        ssize_t got = recv(client->fd, client->response + client->response_size,
                           RESPONSE_MAX - 1 - client->response_size, 0);
        if (got <= 0) {
            return false;
        }
        client->response_size += (size_t)got;
        client->response[client->response_size] = '\0';
    }
    return true;
}

/* Reads a response and returns its status, or 0 if the connection was closed. `*out_body` points
 * into the client's buffer. */
static unsigned receive_response(struct client *client, bool head_only, struct nk_bytes *out_body)
{
    client->response_size = 0;
    client->response[0] = '\0';
    char *end = NULL;
    while ((end = strstr(client->response, "\r\n\r\n")) == NULL) {
        if (!receive(client, client->response_size + 1)) {
            return 0;
        }
    }
    size_t head_size = (size_t)(end - client->response) + 4;
    unsigned status = 0;
    int read = sscanf(client->response, "HTTP/1.1 %u ", &status);
    NK_ASSERT(read == 1);
    const char *length = strcasestr(client->response, "\r\nContent-Length:");
    NK_ASSERT(length != NULL);
    NK_ASSERT(length < end);
    size_t body_size =
        head_only ? 0 : (size_t)strtoul(length + strlen("\r\nContent-Length:"), NULL, 10);
    if (!receive(client, head_size + body_size)) {
        return 0;
    }
    NK_ASSERT(client->response_size == head_size + body_size);
    *out_body = nk_bytes_of(client->response + head_size, body_size);
    return status;
}

/* Disconnects if the response has a "Connection: close" header. */
static void close_if_requested(struct client *client, const struct nk_bytes *body)
{
    char *head_end = (char *)(uintptr_t)body->data;
    char saved = *head_end;
    *head_end = '\0';
    if (strcasestr(client->response, "\r\nConnection: close") != NULL) {
        disconnect(client);
    }
    *head_end = saved;
}

static void handle_disconnect(struct client *client, bool expected)
{
    NK_ASSERT(expected || atomic_load(&stress.stopping));
    disconnect(client);
}

static void get_builtin_route(struct client *client)
{
    static const char *const paths[] = {"/health", "/health/quick", "/healthz",
                                        "/readyz", "/metrics",      "/nothing"};
    size_t which = (size_t)nk_prng_below(&client->prng, 6);
    bool head_only = nk_prng_chance(&client->prng, 200000);
    char head[200];
    int size = snprintf(head, sizeof head, "%s %s HTTP/1.1\r\nHost: h\r\n\r\n",
                        head_only ? "HEAD" : "GET", paths[which]);
    struct nk_bytes body = {NULL, 0};
    if (!send_all(client, head, (size_t)size)) {
        handle_disconnect(client, false);
        return;
    }
    unsigned status = receive_response(client, head_only, &body);
    if (status == 0) {
        handle_disconnect(client, false);
        return;
    }
    NK_ASSERT(status == (which == 5 ? 404u : 200u));
    if (which == 0 && !head_only) {
        NK_ASSERT(body.data[0] == '{');
        NK_ASSERT(memcmp(body.data + body.size - 2, "}\n", 2) == 0);
    } else if (which == 4 && !head_only) {
        NK_ASSERT(strstr((const char *)body.data, "stress_total ") != NULL);
    }
    atomic_fetch_add(&stress.responses_received, 1);
    close_if_requested(client, &body);
}

static void put_echo(struct client *client)
{
    static const char *const names[] = {"a", "b%2Fc", "%00", "d"};
    const char *name = names[nk_prng_below(&client->prng, 4)];
    static uint8_t pattern[BODY_MAX];
    size_t body_size = (size_t)nk_prng_below(&client->prng, BODY_MAX);
    char head[300];
    int size = snprintf(head, sizeof head,
                        "PUT /echo/%s HTTP/1.1\r\nHost: h\r\nContent-Length: %zu\r\n\r\n", name,
                        body_size);
    bool abandons = nk_prng_chance(&client->prng, 100000);
    size_t sent_size = abandons ? (size_t)nk_prng_below(&client->prng, body_size + 1) : body_size;
    struct nk_bytes body = {NULL, 0};
    if (!send_all(client, head, (size_t)size) || !send_all(client, pattern, sent_size)) {
        handle_disconnect(client, false);
        return;
    }

    /* Disconnect during the body or while the response is being prepared. */
    if (abandons) {
        atomic_fetch_add(&stress.abandoned, 1);
        disconnect(client);
        return;
    }
    unsigned status = receive_response(client, false, &body);
    if (status == 0) {
        handle_disconnect(client, false);
        return;
    }
    NK_ASSERT(status == 200);
    NK_ASSERT(nk_bytes_equal(body, nk_bytes_of(pattern, body_size)));
    char path[64];
    (void)snprintf(path, sizeof path, "X-Path: /echo/%s\r\n", name);
    NK_ASSERT(strstr(client->response, path) != NULL);
    atomic_fetch_add(&stress.responses_received, 1);
    close_if_requested(client, &body);
}

static void one_request(struct client *client)
{
    if (!connected(client)) {
        return;
    }
    if (nk_prng_chance(&client->prng, 500000)) {
        get_builtin_route(client);
    } else {
        put_echo(client);
    }
    if (client->fd >= 0 && nk_prng_chance(&client->prng, 50000)) {
        disconnect(client);
    }
}

static void *run_client(void *argument)
{
    struct client *client = nk_alloc_zero(1, sizeof *client);
    client->fd = -1;
    nk_prng_init(&client->prng, (uint64_t)(uintptr_t)argument);
    for (size_t i = 0; i < REQUESTS_EACH; i++) {
        one_request(client);
    }
    atomic_fetch_sub(&stress.clients_left, 1);

    /* Keep requests in flight until shutdown begins. */
    while (!atomic_load(&stress.stopping)) {
        one_request(client);
    }
    for (int i = 0; i < 20; i++) {
        one_request(client);
    }
    disconnect(client);
    nk_free(client);
    return NULL;
}

/* ---- Setup ---- */

static void open_http(const struct nk_clock *clock)
{
    static const struct nk_http_handler handler = {.begin = handler_begin,
                                                   .request = handler_request};
    nk_health_open(clock, "shardhost", "node0", 4, &stress.health);
    nk_health_heartbeat(stress.health);
    nk_health_set(stress.health, NK_HEALTHY, "");
    nk_health_set_ready(stress.health, true, "");
    nk_registry_open(&stress.metrics);
    const struct nk_metric metric = {.name = "stress_total", .help = "Rounds."};
    nk_registry_add_counter(stress.metrics, &metric, &stress.counter);
    char memory[256];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    struct env_posix_listener listener;
    enum nk_err err = env_posix_listen("127.0.0.1:0", &listener, &reason);
    NK_ASSERT(err == NK_OK);
    stress.budget = nk_budget_new(256 * NK_MIB, 1024, NULL);
    const struct http_server_options options = {
        .listen_fds = listener.fds,
        .listen_fd_count = listener.count,
        .budget = stress.budget,
        .address = listener.address,
        .health = stress.health,
        .metrics = stress.metrics,
        .handler = &handler,
        .clock = *clock,
    };
    err = http_server_open(&options, &stress.http, &reason);
    NK_ASSERT(err == NK_OK);
    const char *port = strrchr(http_server_address(stress.http), ':');
    NK_ASSERT(port != NULL);
    stress.address.sin_family = AF_INET;
    stress.address.sin_port = htons((uint16_t)strtoul(port + 1, NULL, 10));
    stress.address.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
}

int main(void)
{
    const struct nk_clock clock = env_posix_clock();
    nk_mpsc_init(&stress.deferred_queue);
    int failed = sem_init(&stress.deferred_ready, 0, 0);
    NK_ASSERT(failed == 0);
    stress.deferred_lock = (pthread_mutex_t)PTHREAD_MUTEX_INITIALIZER;
    open_http(&clock);
    pthread_t loop;
    pthread_t responder;
    pthread_t clients[CLIENTS];
    atomic_store(&stress.clients_left, CLIENTS);
    stress_start(&loop, run_loop, NULL);
    stress_start(&responder, run_responder, NULL);
    for (size_t i = 0; i < CLIENTS; i++) {
        stress_start(&clients[i], run_client, (void *)(uintptr_t)(i + 1));
    }
    while (atomic_load(&stress.clients_left) > 0) {
        (void)usleep(1000);
    }
    atomic_store(&stress.stopping, true);
    http_server_stop(stress.http);
    for (size_t i = 0; i < CLIENTS; i++) {
        stress_join(clients[i]);
    }
    bool open = defer_response(NULL);
    NK_ASSERT(open);
    stress_join(responder);
    http_server_close(&stress.http);
    nk_budget_free(&stress.budget);
    atomic_store(&stress.ended, true);
    stress_join(loop);
    NK_ASSERT(atomic_load(&stress.accepted) == atomic_load(&stress.responded));
    (void)printf("%zu responses received, %zu requests abandoned, %zu exchanges\n",
                 atomic_load(&stress.responses_received), atomic_load(&stress.abandoned),
                 atomic_load(&stress.accepted));
    NK_ASSERT(atomic_load(&stress.responses_received) >= CLIENTS * REQUESTS_EACH / 2);
    nk_registry_close(&stress.metrics);
    nk_health_close(&stress.health);
    failed = sem_destroy(&stress.deferred_ready);
    NK_ASSERT(failed == 0);
    return 0;
}
