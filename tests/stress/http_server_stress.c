/* Stresses the handoff of HTTP requests to other threads. A response may be sent before the handler
 * returns or long afterward, and clients may disconnect in the meantime.
 *
 * Every dispatched request must get exactly one response, and every connected client must receive
 * its own bodies in order. */

#include <netinet/in.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/socket.h>
#include <unistd.h>

#include "common/base/assert.h"
#include "common/base/units.h"
#include "common/env_posix/env_posix.h"
#include "common/http/http.h"

#define CLIENTS       6u
#define REQUESTS_EACH 3000u
#define RESPONDERS    3u
#define QUEUE_MAX     64u

struct stress {
    struct nk_clock clock;
    struct nk_health *health;
    struct nk_budget *budget;
    struct http_server *http;
    uint16_t port;

    /* Protects the queue and `ended`. */
    pthread_mutex_t lock;
    pthread_cond_t changed;
    struct nk_http_exchange *queue[QUEUE_MAX];
    size_t queue_count;
    bool ended;

    _Atomic uint64_t dispatched;
    _Atomic uint64_t responded;
    _Atomic uint64_t received;
};

static void send_echo(struct stress *stress, struct nk_http_exchange *exchange)
{
    const struct nk_http_response response = {.status = 200, .body = exchange->body};
    atomic_fetch_add(&stress->responded, 1);
    exchange->ops->respond(exchange, &response);
}

static bool handle_headers(void *, struct nk_http_exchange *exchange, size_t *out_body_max)
{
    *out_body_max = 64;
    return strcmp(exchange->path, "/echo") == 0;
}

/* Queues most requests for the responder threads and responds to the rest inline. */
static void handle_body(void *ctx, struct nk_http_exchange *exchange)
{
    struct stress *stress = ctx;
    atomic_fetch_add(&stress->dispatched, 1);
    (void)pthread_mutex_lock(&stress->lock);
    bool queued =
        !stress->ended && stress->queue_count < QUEUE_MAX && exchange->body.data[0] % 8 != 0;
    if (queued) {
        stress->queue[stress->queue_count++] = exchange;
        (void)pthread_cond_signal(&stress->changed);
    }
    (void)pthread_mutex_unlock(&stress->lock);
    if (!queued) {
        send_echo(stress, exchange);
    }
}

static void *run_responder(void *argument)
{
    struct stress *stress = argument;
    (void)pthread_mutex_lock(&stress->lock);
    while (!stress->ended || stress->queue_count > 0) {
        if (stress->queue_count == 0) {
            (void)pthread_cond_wait(&stress->changed, &stress->lock);
            continue;
        }
        struct nk_http_exchange *exchange = stress->queue[--stress->queue_count];
        (void)pthread_mutex_unlock(&stress->lock);
        send_echo(stress, exchange);
        (void)pthread_mutex_lock(&stress->lock);
    }
    (void)pthread_mutex_unlock(&stress->lock);
    return NULL;
}

static int connect_to(const struct stress *stress)
{
    const struct sockaddr_in address = {
        .sin_family = AF_INET,
        .sin_port = htons(stress->port),
        .sin_addr.s_addr = htonl(INADDR_LOOPBACK),
    };
    int fd = socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0);
    NK_ASSERT(fd >= 0);
    int failed = connect(fd, (const struct sockaddr *)&address, sizeof address);
    NK_ASSERT(failed == 0);
    return fd;
}

/* Reads one response and checks its body. */
static void expect(int fd, const char *body)
{
    char text[1024];
    size_t size = 0;
    size_t body_size = strlen(body);
    const char *end = NULL;
    while (end == NULL || size < (size_t)(end + 4 - text) + body_size) {
        NK_ASSERT(size + 1 < sizeof text);
        ssize_t got = recv(fd, text + size, sizeof text - 1 - size, 0);
        NK_ASSERT(got > 0);
        size += (size_t)got;
        text[size] = '\0';
        end = strstr(text, "\r\n\r\n");
    }
    NK_ASSERT(strncmp(text, "HTTP/1.1 200 ", 13) == 0);
    NK_ASSERT(strcmp(end + 4, body) == 0);
}

static void *run_client(void *argument)
{
    struct stress *stress = argument;
    int fd = -1;
    for (unsigned i = 0; i < REQUESTS_EACH; i++) {
        if (fd < 0) {
            fd = connect_to(stress);
        }
        char body[32];
        char text[256];
        int body_size = snprintf(body, sizeof body, "%c%u", 'a' + (int)(i % 26), i);
        int size = snprintf(text, sizeof text,
                            "PUT /echo HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n%s",
                            body_size, body);
        ssize_t sent = send(fd, text, (size_t)size, MSG_NOSIGNAL);
        NK_ASSERT(sent == size);

        /* Disconnect without reading the response. */
        if (i % 97 == 0) {
            (void)close(fd);
            fd = -1;
            continue;
        }
        expect(fd, body);
        atomic_fetch_add(&stress->received, 1);
    }
    (void)close(fd);
    return NULL;
}

static void open_all(struct stress *stress)
{
    (void)pthread_mutex_init(&stress->lock, NULL);
    (void)pthread_cond_init(&stress->changed, NULL);
    stress->clock = env_posix_clock();
    nk_health_open(&stress->clock, "stress", "n", 1, &stress->health);
    const struct nk_http_handler handler = {
        .begin = handle_headers, .request = handle_body, .ctx = stress};
    char memory[256];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    struct env_posix_listener listener;
    enum nk_err err = env_posix_listen("127.0.0.1:0", &listener, &reason);
    NK_ASSERT(err == NK_OK);
    stress->budget = nk_budget_new(256 * NK_MIB, 1024, NULL);
    const struct http_server_options options = {
        .listen_fds = listener.fds,
        .listen_fd_count = listener.count,
        .budget = stress->budget,
        .address = listener.address,
        .health = stress->health,
        .handler = &handler,
        .clock = stress->clock,
    };
    err = http_server_open(&options, &stress->http, &reason);
    if (err != NK_OK) {
        (void)fprintf(stderr, "%s\n", memory);
        exit(1);
    }
    const char *port = strrchr(http_server_address(stress->http), ':') + 1;
    stress->port = (uint16_t)strtoul(port, NULL, 10);
}

int main(void)
{
    static struct stress stress;
    open_all(&stress);
    pthread_t responders[RESPONDERS];
    pthread_t clients[CLIENTS];
    for (size_t i = 0; i < RESPONDERS; i++) {
        int failed = pthread_create(&responders[i], NULL, run_responder, &stress);
        NK_ASSERT(failed == 0);
    }
    for (size_t i = 0; i < CLIENTS; i++) {
        int failed = pthread_create(&clients[i], NULL, run_client, &stress);
        NK_ASSERT(failed == 0);
    }
    for (size_t i = 0; i < CLIENTS; i++) {
        (void)pthread_join(clients[i], NULL);
    }
    http_server_stop(stress.http);
    (void)pthread_mutex_lock(&stress.lock);
    stress.ended = true;
    (void)pthread_cond_broadcast(&stress.changed);
    (void)pthread_mutex_unlock(&stress.lock);
    for (size_t i = 0; i < RESPONDERS; i++) {
        (void)pthread_join(responders[i], NULL);
    }
    http_server_close(&stress.http);
    nk_budget_free(&stress.budget);
    nk_health_close(&stress.health);
    NK_ASSERT(stress.responded == stress.dispatched);
    NK_ASSERT(stress.received == CLIENTS * (REQUESTS_EACH - (REQUESTS_EACH + 96) / 97));
    (void)printf("%llu responses sent, %llu responses received\n",
                 (unsigned long long)stress.responded, (unsigned long long)stress.received);
    return 0;
}
