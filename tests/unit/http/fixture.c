#include "fixture.h"

#include <criterion/criterion.h>
#include <errno.h>
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <strings.h>
#include <sys/socket.h>
#include <netinet/in.h>
#include <unistd.h>

#include "common/base/alloc.h"
#include "common/base/buf.h"
#include "common/base/units.h"

/* This timeout only detects hangs. */
#define HANG_TIMEOUT_MS 20000

/* ---- The handler ---- */

static void echo(struct nk_http_exchange *exchange)
{
    struct nk_buf body = {0};
    const char *const lines[] = {exchange->method, exchange->path, exchange->query};
    for (size_t i = 0; i < NK_COUNT_OF(lines); i++) {
        nk_buf_append_string(&body, lines[i]);
        nk_buf_append_u8(&body, '\n');
    }
    nk_buf_append(&body, exchange->body);
    char echoed[300] = "";
    size_t echoed_count;
    struct nk_bytes value = exchange->ops->header(exchange, "x-echo", &echoed_count);
    (void)snprintf(echoed, sizeof echoed, "%zu%s%.*s", echoed_count, value.data != NULL ? ":" : "",
                   (int)value.size, value.data != NULL ? (const char *)value.data : "");
    const struct nk_http_field fields[] = {{"X-Echo", echoed}, {"X-Broken", "a\r\nX-Forged: b"}};
    const struct nk_http_response response = {
        .status = 200,
        .content_type = "text/plain",
        .fields = fields,
        .field_count = NK_COUNT_OF(fields),
        .body = nk_buf_bytes(&body),
    };
    exchange->ops->respond(exchange, &response);
    nk_buf_deinit(&body);
}

static bool identify_client(void *, struct nk_http_exchange *exchange)
{
    size_t count;
    size_t size = exchange->ops->header(exchange, "Authorization", &count).size;
    bool fits = nk_account_assign(exchange->account, NK_USER_ID_ANONYMOUS + size);
    if (!fits) {
        exchange->ops->respond_error(exchange, 429, "RESOURCE_EXHAUSTED", "OVERLOADED", NULL, 0);
    }
    return fits;
}

static bool authorize_client(void *ctx, struct nk_http_exchange *exchange)
{
    (void)ctx, (void)exchange;
    return true;
}

static void count_cancellation(struct nk_http_exchange *exchange)
{
    (*(struct fixture **)exchange->state)->cancel_count++;
}

static bool handle_headers(void *, struct nk_http_exchange *exchange, size_t *out_body_max)
{
    *out_body_max = FIXTURE_BODY_MAX;
    exchange->body_copies = FIXTURE_BODY_COPIES;
    if (strcmp(exchange->path, "/rejected") == 0) {
        exchange->ops->respond_error(exchange, 418, "TEAPOT", "no \"coffee\"", NULL, 0);
        return true;
    }
    return strcmp(exchange->path, "/echo") == 0 || strcmp(exchange->path, "/later") == 0 ||
           strcmp(exchange->path, "/held") == 0;
}

static void *respond_later(void *exchange)
{
    struct nk_http_exchange *plain = exchange;
    const struct nk_http_response response = {.status = 200, .body = plain->body};
    plain->ops->respond(plain, &response);
    return NULL;
}

static void handle_request(void *ctx, struct nk_http_exchange *exchange)
{
    struct fixture *fixture = ctx;
    atomic_fetch_add(&fixture->request_count, 1);
    if (strcmp(exchange->path, "/echo") == 0) {
        if (fixture->before_echo != NULL) {
            fixture->before_echo(exchange);
        }
        echo(exchange);
        return;
    }
    (void)pthread_mutex_lock(&fixture->lock);
    if (strcmp(exchange->path, "/held") == 0) {
        exchange->state = memcpy(nk_alloc(sizeof fixture), &fixture, sizeof fixture);
        exchange->cancel = count_cancellation;
        fixture->held = exchange;
        if (strcmp(exchange->query, "reclaimed") == 0) {
            nk_charge_reclaim(exchange->charge, "test");
        }
    } else {
        cr_assert_lt(fixture->responder_count, FIXTURE_THREADS_MAX);
        int failed = pthread_create(&fixture->responders[fixture->responder_count++], NULL,
                                    respond_later, exchange);
        cr_assert_eq(failed, 0);
    }
    (void)pthread_mutex_unlock(&fixture->lock);
}

struct nk_http_exchange *fixture_take_held(struct fixture *fixture)
{
    struct nk_http_exchange *held = NULL;
    for (int waited_ms = 0; held == NULL; waited_ms++) {
        cr_assert_lt(waited_ms, HANG_TIMEOUT_MS, "no request to /held");
        (void)pthread_mutex_lock(&fixture->lock);
        held = fixture->held;
        fixture->held = NULL;
        (void)pthread_mutex_unlock(&fixture->lock);
        (void)poll(NULL, 0, held == NULL ? 1 : 0);
    }
    return held;
}

void fixture_await_connections(const struct fixture *fixture, int64_t count)
{
    struct nk_gauge *used = &nk_budget_metrics(fixture->budget)->used[NK_RESOURCE_CONNECTIONS];
    for (int waited_ms = 0; nk_gauge_get(used) != count; waited_ms++) {
        cr_assert_lt(waited_ms, HANG_TIMEOUT_MS, "wrong number of connections");
        (void)poll(NULL, 0, 1);
    }
}

/* ---- The daemon ---- */

static uint64_t mono_us(void *ctx)
{
    struct fixture *fixture = ctx;
    const struct nk_clock real = env_posix_clock();
    return nk_mono_us(&real) + atomic_load(&fixture->added_us);
}

static uint64_t wall_ms(void *)
{
    const struct nk_clock real = env_posix_clock();
    return nk_wall_ms(&real);
}

static const struct nk_clock_ops clock_ops = {mono_us, wall_ms};

void fixture_advance(struct fixture *fixture, uint64_t span_ms)
{
    atomic_fetch_add(&fixture->added_us, span_ms * NK_US_PER_MS);
}

void fixture_exceed_stall_timeout(struct fixture *fixture)
{
    struct pollfd silent = {.fd = fixture_connect(fixture), .events = POLLIN};
    while (poll(&silent, 1, 1) == 0) {
        fixture_advance(fixture, NK_STALL_TIMEOUT_US / NK_US_PER_MS);
    }
    (void)close(silent.fd);
}

void fixture_open(struct fixture *fixture, const struct fixture_limits *limits)
{
    memset(fixture, 0, sizeof *fixture);
    (void)pthread_mutex_init(&fixture->lock, NULL);
    fixture->clock = (struct nk_clock){&clock_ops, fixture};
    nk_registry_open(&fixture->metrics);
    nk_registry_add_build_info(fixture->metrics, "1.2.3", "test");
    nk_health_open(&fixture->clock, "test", "node7", 16, &fixture->health);
    const struct nk_http_handler handler = {.begin = handle_headers,
                                            .request = handle_request,
                                            .ctx = fixture,
                                            .identify = identify_client,
                                            .authorize = authorize_client};
    fixture->budget =
        nk_budget_new(limits->bytes_max > 0 ? limits->bytes_max : 256 * NK_MIB,
                      limits->connections_max > 0 ? limits->connections_max : 256, NULL);
    char memory[256];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    struct env_posix_listener listener;
    cr_assert_eq(env_posix_listen("127.0.0.1:0", &listener, &reason), NK_OK, "%s", memory);
    const struct http_server_options options = {
        .listen_fds = listener.fds,
        .listen_fd_count = listener.count,
        .address = listener.address,
        .health = fixture->health,
        .metrics = limits->no_metrics ? NULL : fixture->metrics,
        .handler = &handler,
        .clock = fixture->clock,
        .budget = fixture->budget,
        .idle_timeout_s = limits->idle_timeout_s,
        .tls = limits->tls,
    };
    enum nk_err err = http_server_open(&options, &fixture->http, &reason);
    cr_assert_eq(err, NK_OK, "%s", memory);
}

void fixture_close(struct fixture *fixture)
{
    for (size_t i = 0; i < fixture->responder_count; i++) {
        (void)pthread_join(fixture->responders[i], NULL);
    }
    http_server_close(&fixture->http);
    nk_budget_free(&fixture->budget);
    nk_health_close(&fixture->health);
    nk_registry_close(&fixture->metrics);
    (void)pthread_mutex_destroy(&fixture->lock);
}

/* ---- Clients ---- */

int fixture_connect(const struct fixture *fixture)
{
    const char *port = strrchr(http_server_address(fixture->http), ':') + 1;
    struct sockaddr_in address = {
        .sin_family = AF_INET,
        .sin_port = htons((uint16_t)strtoul(port, NULL, 10)),
        .sin_addr.s_addr = htonl(INADDR_LOOPBACK),
    };
    int fd = socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0);
    cr_assert_geq(fd, 0);
    cr_assert_eq(connect(fd, (const struct sockaddr *)&address, sizeof address), 0);
    return fd;
}

void fixture_send(int fd, const char *text)
{
    fixture_send_bytes(fd, nk_bytes_of_string(text));
}

/* Discards the remaining bytes if the server closes the connection. */
void fixture_send_bytes(int fd, struct nk_bytes bytes)
{
    while (bytes.size > 0) {
        ssize_t sent = send(fd, bytes.data, bytes.size, MSG_NOSIGNAL);
        if (sent <= 0) {
            return;
        }
        bytes = nk_bytes_of(bytes.data + sent, bytes.size - (size_t)sent);
    }
}

/* Receives up to `size` bytes. Returns 0 if the connection has been closed. */
static size_t receive(int fd, char *out, size_t size)
{
    struct pollfd one = {.fd = fd, .events = POLLIN};
    cr_assert_eq(poll(&one, 1, HANG_TIMEOUT_MS), 1, "timed out waiting for data");
    ssize_t got = recv(fd, out, size, 0);
    return got > 0 ? (size_t)got : 0;
}

bool fixture_is_closed(int fd)
{
    char byte;
    return receive(fd, &byte, 1) == 0;
}

void fixture_receive_head(int fd, struct reply *reply)
{
    size_t size = 0;
    memset(reply, 0, sizeof *reply);
    while (size < 4 || memcmp(reply->head + size - 4, "\r\n\r\n", 4) != 0) {
        cr_assert_lt(size + 1, sizeof reply->head);
        if (receive(fd, reply->head + size, 1) == 0) {
            cr_assert_eq(size, 0, "truncated headers: %s", reply->head);
            return;
        }
        size++;
    }
    cr_assert_eq(sscanf(reply->head, "HTTP/1.1 %u", &reply->status), 1, "%s", reply->head);
    if (reply->status == 100) {
        fixture_receive_head(fd, reply);
    }
}

void fixture_receive(int fd, struct reply *reply)
{
    fixture_receive_head(fd, reply);
    const char *length = reply_header(reply, "Content-Length");
    size_t size = length != NULL ? strtoul(length, NULL, 10) : 0;
    cr_assert_lt(size, sizeof reply->body);
    while (reply->body_size < size) {
        size_t got = receive(fd, reply->body + reply->body_size, size - reply->body_size);
        cr_assert_gt(got, 0, "truncated body");
        reply->body_size += got;
    }
    reply->body[size] = '\0';
}

const char *reply_header(struct reply *reply, const char *name)
{
    static char value[1024];
    size_t size = strlen(name);
    for (const char *line = reply->head; line != NULL; line = strstr(line, "\r\n")) {
        line += line == reply->head ? 0 : 2;
        if (strncasecmp(line, name, size) == 0 && line[size] == ':') {
            (void)snprintf(value, sizeof value, "%.*s", (int)strcspn(line + size + 2, "\r"),
                           line + size + 2);
            return value;
        }
    }
    return NULL;
}

void fixture_request(const struct fixture *fixture, const char *request_text, struct reply *reply)
{
    int fd = fixture_connect(fixture);
    fixture_send(fd, request_text);
    if (strncmp(request_text, "HEAD ", 5) == 0) {
        fixture_receive_head(fd, reply);
    } else {
        fixture_receive(fd, reply);
    }
    (void)close(fd);
}

unsigned fixture_status(const struct fixture *fixture, struct nk_bytes request_bytes)
{
    struct reply reply;
    int fd = fixture_connect(fixture);
    fixture_send_bytes(fd, request_bytes);
    fixture_receive(fd, &reply);
    (void)close(fd);
    return reply.status;
}
