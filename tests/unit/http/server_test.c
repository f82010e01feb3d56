#include <criterion/criterion.h>
#include <netinet/in.h>
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/socket.h>
#include <unistd.h>

#include "common/base/units.h"
#include "tests/unit/tls/authority.h"

#include "fixture.h"

TestSuite(http_server, .timeout = 60);

#define TEXT(text) {(const uint8_t *)(text), sizeof(text) - 1}

static struct fixture fixture;
static struct reply reply;

static void open_fixture(void)
{
    fixture_open(&fixture, &(struct fixture_limits){0});
}

static void close_fixture(void)
{
    fixture_close(&fixture);
}

static void send_request(const char *request)
{
    fixture_request(&fixture, request, &reply);
}

/* ---- Request parsing ---- */

Test(http_server, passes_request_through_unchanged, .init = open_fixture, .fini = close_fixture)
{
    send_request("PATCH /echo?a=%41&&b=+?c# HTTP/1.1\r\nHost: x\r\nContent-Length: 3\r\n\r\na\nb");
    cr_expect_eq(reply.status, 200);
    cr_expect_str_eq(reply.body, "PATCH\n/echo\na=%41&&b=+?c#\na\nb");
    send_request("GET /echo? HTTP/1.0\r\n\r\n");
    cr_expect_str_eq(reply.body, "GET\n/echo\n\n");
    send_request("PUT /echo HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n"
                 "3\r\nabc\r\n2\r\nde\r\n0\r\nTrailer: t\r\n\r\n");
    cr_expect_str_eq(reply.body, "PUT\n/echo\n\nabcde");
}

Test(http_server, accepts_absolute_form_target, .init = open_fixture, .fini = close_fixture)
{
    send_request("GET http://x:80/echo?q HTTP/1.1\r\nHost: x\r\n\r\n");
    cr_expect_str_eq(reply.body, "GET\n/echo\nq\n");
    send_request("GET HTTPS://x HTTP/1.1\r\nHost: x\r\n\r\n");
    cr_expect_eq(reply.status, 404, "the path / has no route");
}

Test(http_server, trims_and_counts_headers, .init = open_fixture, .fini = close_fixture)
{
    static const struct {
        const char *lines;
        const char *echoed;
    } cases[] = {
        {"", "0"},
        {"X-Echo:\r\n", "1:"},
        {"X-ECHO: \t a b \t \r\n", "1:a b"},
        {"x-echo: a\r\nOther: b\r\nX-Echo: c\r\n", "2:a"},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        char request[256];
        (void)snprintf(request, sizeof request, "GET /echo HTTP/1.1\r\nHost: x\r\n%s\r\n",
                       cases[i].lines);
        send_request(request);
        cr_expect_str_eq(reply_header(&reply, "X-Echo"), cases[i].echoed, "case %zu", i);
        cr_expect_null(reply_header(&reply, "X-Forged"));
        cr_expect_null(reply_header(&reply, "X-Broken"));
    }
}

Test(http_server, rejects_long_targets_and_headers_with_json, .init = open_fixture,
     .fini = close_fixture)
{
    static char request[12000];
    memset(request, 'a', sizeof request);
    memcpy(request, "GET /", 5);
    static const char end[] = " HTTP/1.1\r\nHost: x\r\n\r\n";
    memcpy(request + 5000, end, sizeof end);
    send_request(request);
    cr_expect_eq(reply.status, 414);
    cr_expect_str_eq(reply_header(&reply, "Content-Type"), "application/json");

    memset(request, 'a', sizeof request);
    static const char line[] = "GET / HTTP/1.1\r\nHost: x\r\nX: ";
    memcpy(request, line, sizeof line - 1);
    memcpy(request + 9000, "\r\n\r\n", 5);
    send_request(request);
    cr_expect_eq(reply.status, 431);
    cr_expect_str_eq(reply_header(&reply, "Content-Type"), "application/json");
}

Test(http_server, rejects_headers_larger_than_library_buffer, .init = open_fixture,
     .fini = close_fixture)
{
    static char request[40000];
    memset(request, 'a', sizeof request);
    memcpy(request, "GET /", 5);
    cr_expect_eq(fixture_status(&fixture, nk_bytes_of(request, sizeof request)), 414);
    static const char line[] = "GET / HTTP/1.1\r\nHost: x\r\nX: ";
    memcpy(request, line, sizeof line - 1);
    cr_expect_eq(fixture_status(&fixture, nk_bytes_of(request, sizeof request)), 431);
}

/* ---- Responses ---- */

Test(http_server, responds_from_another_thread, .init = open_fixture, .fini = close_fixture)
{
    int fd = fixture_connect(&fixture);
    for (size_t i = 0; i < FIXTURE_THREADS_MAX; i++) {
        fixture_send(fd, "PUT /later HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\nhi");
        fixture_receive(fd, &reply);
        cr_assert_eq(reply.status, 200);
        cr_assert_str_eq(reply.body, "hi");
    }
    (void)close(fd);
}

Test(http_server, pending_request_does_not_block_others, .init = open_fixture,
     .fini = close_fixture)
{
    int fd = fixture_connect(&fixture);
    fixture_send(fd, "GET /held HTTP/1.1\r\nHost: x\r\n\r\n");
    struct nk_http_exchange *held = fixture_take_held(&fixture);
    send_request("GET /echo HTTP/1.1\r\nHost: x\r\n\r\n");
    cr_expect_eq(reply.status, 200);
    held->ops->respond_error(held, 507, "RESOURCE_EXHAUSTED", "DISK_FULL", NULL, 0);
    fixture_receive(fd, &reply);
    cr_expect_eq(reply.status, 507);
    (void)close(fd);
}

Test(http_server, survives_client_disconnects, .init = open_fixture, .fini = close_fixture)
{
    int fd = fixture_connect(&fixture);
    fixture_send(fd, "GET /held HTTP/1.1\r\nHost: x\r\n\r\n");
    struct nk_http_exchange *held = fixture_take_held(&fixture);
    (void)close(fd);

    /* This round trip gives the server time to notice the disconnect. */
    send_request("GET /echo HTTP/1.1\r\nHost: x\r\n\r\n");
    cr_expect_str_eq(held->path, "/held");
    held->ops->respond_error(held, 500, "INTERNAL", "", NULL, 0);
    static const char *const partial_requests[] = {
        "", "GE", "GET /echo HTTP/1.1\r\nHo",
        ("PUT /echo HTTP/1.1\r\nHost: x\r\n"
         "Content-Length: 9\r\n\r\nhalf"),
        "PUT /echo HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\nff\r\nhalf"};
    for (size_t i = 0; i < NK_COUNT_OF(partial_requests); i++) {
        fd = fixture_connect(&fixture);
        fixture_send(fd, partial_requests[i]);
        (void)close(fd);
    }
    send_request("GET /echo HTTP/1.1\r\nHost: x\r\n\r\n");
    cr_expect_eq(reply.status, 200);
}

Test(http_server, no_content_response_has_no_length, .init = open_fixture, .fini = close_fixture)
{
    int fd = fixture_connect(&fixture);
    fixture_send(fd, "DELETE /held HTTP/1.1\r\nHost: x\r\n\r\n");
    struct nk_http_exchange *held = fixture_take_held(&fixture);
    const struct nk_http_response response = {.status = 204};
    held->ops->respond(held, &response);
    fixture_send(fd, "GET /echo HTTP/1.1\r\nHost: x\r\n\r\n");
    fixture_receive(fd, &reply);
    cr_expect_eq(reply.status, 204);
    cr_expect_null(reply_header(&reply, "Content-Length"));
    cr_expect_null(reply_header(&reply, "Content-Type"));
    fixture_receive(fd, &reply);
    cr_expect_str_eq(reply.body, "GET\n/echo\n\n");
    (void)close(fd);
}

Test(http_server, escapes_error_messages, .init = open_fixture, .fini = close_fixture)
{
    send_request("GET /rejected HTTP/1.1\r\nHost: x\r\n\r\n");
    cr_expect_eq(reply.status, 418);
    cr_expect_str_eq(reply_header(&reply, "Content-Type"), "application/json");
    cr_expect_str_eq(reply.body, "{\"error\":\"no \\\"coffee\\\"\",\"code\":\"TEAPOT\"}");
}

/* ---- Bodies ---- */

static void put_echo(int fd, const char *path, size_t size, const char *more)
{
    static char body[16384];
    char head[256];
    memset(body, 'b', sizeof body);
    (void)snprintf(head, sizeof head, "PUT %s HTTP/1.1\r\nHost: x\r\nContent-Length: %zu\r\n%s\r\n",
                   path, size, more);
    fixture_send(fd, head);
    for (size_t sent = 0; sent < size; sent += nk_min_size(size - sent, sizeof body)) {
        fixture_send_bytes(fd, nk_bytes_of(body, nk_min_size(size - sent, sizeof body)));
    }
}

Test(http_server, oversized_body_does_not_close_connection, .init = open_fixture,
     .fini = close_fixture)
{
    int fd = fixture_connect(&fixture);
    put_echo(fd, "/echo", FIXTURE_BODY_MAX, "");
    fixture_receive(fd, &reply);
    cr_expect_eq(reply.status, 200);
    cr_expect_eq(reply.body_size, strlen("PUT\n/echo\n\n") + FIXTURE_BODY_MAX);
    static const size_t sizes[] = {FIXTURE_BODY_MAX + 1, 1 << 20, 2 << 20};
    for (size_t i = 0; i < NK_COUNT_OF(sizes); i++) {
        put_echo(fd, "/echo", sizes[i], "");
        fixture_receive(fd, &reply);
        cr_expect_eq(reply.status, 413, "case %zu", i);
        cr_expect_not_null(strstr(reply.body, " 1000 bytes"), "%s", reply.body);
        put_echo(fd, "/rejected", sizes[i], "");
        fixture_receive(fd, &reply);
        cr_expect_eq(reply.status, 418, "case %zu", i);
    }
    put_echo(fd, "/echo", 1, "");
    fixture_receive(fd, &reply);
    cr_expect_eq(reply.status, 200);
    cr_expect_eq(fixture.request_count, 2);
    (void)close(fd);
}

Test(http_server, rejects_huge_body_without_reading_it, .init = open_fixture, .fini = close_fixture)
{
    static const char *const lengths[] = {"2097153", "9223372036854775807", "99999999999999999999"};
    for (size_t i = 0; i < NK_COUNT_OF(lengths); i++) {
        char request[128];
        (void)snprintf(request, sizeof request,
                       "PUT /echo HTTP/1.1\r\nHost: x\r\nContent-Length: %s\r\n\r\n", lengths[i]);
        int fd = fixture_connect(&fixture);
        fixture_send(fd, request);
        fixture_receive(fd, &reply);
        cr_expect_eq(reply.status, 413, "case %zu", i);
        (void)close(fd);
    }
}

Test(http_server, a_client_may_send_a_huge_body_before_it_reads_the_rejection, .init = open_fixture,
     .fini = close_fixture)
{
    static const uint8_t body[16 << 20];
    int fd = fixture_connect(&fixture);
    fixture_send(fd, "PUT /echo HTTP/1.1\r\nHost: x\r\nContent-Length: 16777216\r\n\r\n");
    cr_expect_eq(send(fd, body, sizeof body, MSG_NOSIGNAL), (ssize_t)sizeof body);
    fixture_receive(fd, &reply);
    cr_expect_eq(reply.status, 413);
    cr_expect(fixture_is_closed(fd));

    /* The client cannot keep the connection. The first check only finds that it has made
     * progress. */
    fixture_exceed_stall_timeout(&fixture);
    fixture_exceed_stall_timeout(&fixture);
    fixture_await_connections(&fixture, 0);
    (void)close(fd);
}

Test(http_server, rejects_oversized_body_before_100_continue, .init = open_fixture,
     .fini = close_fixture)
{
    int fd = fixture_connect(&fixture);
    fixture_send(fd, "PUT /echo HTTP/1.1\r\nHost: x\r\nExpect: 100-continue\r\n"
                     "Content-Length: 1001\r\n\r\n");
    fixture_receive(fd, &reply);
    cr_expect_eq(reply.status, 413);
    (void)close(fd);
    fd = fixture_connect(&fixture);
    fixture_send(fd, "PUT /echo HTTP/1.1\r\nHost: x\r\nExpect: 100-continue\r\n"
                     "Content-Length: 2\r\n\r\n");
    char interim[64];
    cr_expect_eq(read(fd, interim, sizeof interim), 25);
    cr_expect_eq(memcmp(interim, "HTTP/1.1 100 Continue\r\n\r\n", 25), 0);
    fixture_send(fd, "ok");
    fixture_receive(fd, &reply);
    cr_expect_eq(reply.status, 200);
    (void)close(fd);
}

static void send_chunks(int fd, size_t count)
{
    static char chunk[0x1000 + 8];
    memset(chunk, 'c', sizeof chunk);
    memcpy(chunk, "1000\r\n", 6);
    memcpy(chunk + 6 + 0x1000, "\r\n", 2);
    for (size_t i = 0; i < count; i++) {
        fixture_send_bytes(fd, nk_bytes_of(chunk, sizeof chunk));
    }
}

Test(http_server, discards_limited_amount_of_chunked_body, .init = open_fixture,
     .fini = close_fixture)
{
    static const char head[] =
        "PUT /echo HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n";
    int fd = fixture_connect(&fixture);
    fixture_send(fd, head);
    send_chunks(fd, 100);
    fixture_send(fd, "0\r\n\r\n");
    fixture_receive(fd, &reply);
    cr_expect_eq(reply.status, 413);
    fixture_send(fd, head);
    fixture_send(fd, "1\r\na\r\n0\r\n\r\n");
    fixture_receive(fd, &reply);
    cr_expect_eq(reply.status, 200);
    fixture_send(fd, head);

    /* Send 4 MiB without terminating the body. */
    send_chunks(fd, 1000);
    cr_expect(fixture_is_closed(fd));
    (void)close(fd);
}

static int hold_large_request(struct nk_http_exchange **out_held)
{
    int fd = fixture_connect(&fixture);
    put_echo(fd, "/held", FIXTURE_BODY_MAX, "");
    *out_held = fixture_take_held(&fixture);
    return fd;
}

Test(http_server, rejects_a_body_that_does_not_fit_in_the_budget)
{
    fixture_open(&fixture, &(struct fixture_limits){.bytes_max = 1800000});
    struct nk_http_exchange *held;
    int first = hold_large_request(&held);
    int fd = fixture_connect(&fixture);
    put_echo(fd, "/echo", 1000, "");
    fixture_receive(fd, &reply);
    cr_expect_eq(reply.status, 429);
    cr_expect_not_null(strstr(reply.body, "OVERLOADED"));
    cr_expect_str_eq(reply_header(&reply, "Retry-After"), "1");
    put_echo(fd, "/echo", 100, "");
    fixture_receive(fd, &reply);
    cr_expect_eq(reply.status, 200);

    held->ops->respond(held, &(struct nk_http_response){.status = 200});
    fixture_receive(first, &reply);
    put_echo(fd, "/echo", 1000, "");
    fixture_receive(fd, &reply);
    cr_expect_eq(reply.status, 200);
    (void)close(first);
    (void)close(fd);
    fixture_close(&fixture);
}

Test(http_server, a_reclaimed_exchange_is_canceled_and_disconnected)
{
    /* The other user first needs the memory of the exchange, and then its connection. */
    static const struct fixture_limits limits[] = {{.bytes_max = 2200000}, {.connections_max = 2}};
    for (size_t i = 0; i < NK_COUNT_OF(limits); i++) {
        fixture_open(&fixture, &limits[i]);
        struct nk_http_exchange *held[2];
        int fds[] = {hold_large_request(&held[0]), hold_large_request(&held[1]),
                     fixture_connect(&fixture)};
        put_echo(fds[2], "/echo", 300, "Authorization: other\r\n");
        fixture_receive(fds[2], &reply);
        cr_expect_eq(reply.status, 200);
        cr_expect(fixture_is_closed(fds[1]));
        while (fixture.cancel_count == 0) {
            (void)poll(NULL, 0, 1);
        }
        for (size_t j = 0; j < NK_COUNT_OF(held); j++) {
            held[j]->ops->respond(held[j], &(struct nk_http_response){.status = 200});
        }
        fixture_receive(fds[0], &reply);
        cr_expect_eq(reply.status, 200);
        fixture_close(&fixture);
        cr_expect_eq(fixture.cancel_count, 1);
        for (size_t j = 0; j < NK_COUNT_OF(fds); j++) {
            (void)close(fds[j]);
        }
    }
}

Test(http_server, keeps_exchange_if_connection_closes_right_after_dispatch)
{
    fixture_open(&fixture, &(struct fixture_limits){0});

    /* libmicrohttpd processes its oldest connection twice in each iteration. */
    int oldest = fixture_connect(&fixture);
    fixture_send(oldest, "GET /echo HTTP/1.1\r\nHost: x\r\n\r\n");
    fixture_receive(oldest, &reply);

    int fd = fixture_connect(&fixture);
    fixture_send(fd, "GET /held?reclaimed HTTP/1.1\r\nHost: x\r\n\r\n");
    struct nk_http_exchange *held = fixture_take_held(&fixture);
    cr_expect(fixture_is_closed(fd));

    /* The server would reuse the memory of a freed exchange for this request. */
    send_request("GET /echo HTTP/1.1\r\nHost: x\r\n\r\n");
    cr_expect_eq(reply.status, 200);
    cr_assert_str_eq(held->path, "/held");
    held->ops->respond(held, &(struct nk_http_response){.status = 200});
    fixture_close(&fixture);
    cr_expect_eq(fixture.cancel_count, 1);
    (void)close(fd);
    (void)close(oldest);
}

/* ---- Connections ---- */

Test(http_server, evicts_idle_clients_at_connection_limit)
{
    fixture_open(&fixture, &(struct fixture_limits){.connections_max = 4});
    int silent[20];
    for (size_t i = 0; i < NK_COUNT_OF(silent); i++) {
        silent[i] = fixture_connect(&fixture);
        fixture_send(silent[i], i % 2 == 0 ? "" : "GET /echo HTTP/1.1\r\nHo");
    }
    send_request("GET /echo HTTP/1.1\r\nHost: x\r\n\r\n");
    cr_expect_eq(reply.status, 200);
    cr_expect(fixture_is_closed(silent[0]));
    for (size_t i = 0; i < NK_COUNT_OF(silent); i++) {
        (void)close(silent[i]);
    }
    fixture_close(&fixture);
}

Test(http_server, serves_probes_when_users_hold_all_connections)
{
    fixture_open(&fixture, &(struct fixture_limits){.connections_max = 1});
    struct nk_http_exchange *held;
    int fd = hold_large_request(&held);
    send_request("GET /echo HTTP/1.1\r\nHost: x\r\n\r\n");
    cr_expect_eq(reply.status, 429);
    send_request("GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n");
    cr_expect_eq(reply.status, 200);
    held->ops->respond(held, &(struct nk_http_response){.status = 200});
    (void)close(fd);
    fixture_close(&fixture);
}

Test(http_server, does_not_evict_pending_requests)
{
    fixture_open(&fixture, &(struct fixture_limits){.connections_max = 4});
    int first = fixture_connect(&fixture);
    fixture_send(first, "GET /held HTTP/1.1\r\nHost: x\r\n\r\n");
    struct nk_http_exchange *held = fixture_take_held(&fixture);
    int silent[20];
    for (size_t i = 0; i < NK_COUNT_OF(silent); i++) {
        silent[i] = fixture_connect(&fixture);
    }
    send_request("GET /echo HTTP/1.1\r\nHost: x\r\n\r\n");
    cr_expect_eq(reply.status, 200);
    struct nk_http_response response = {.status = 200};
    held->ops->respond(held, &response);
    fixture_receive(first, &reply);
    cr_expect_eq(reply.status, 200);
    (void)close(first);
    for (size_t i = 0; i < NK_COUNT_OF(silent); i++) {
        (void)close(silent[i]);
    }
    fixture_close(&fixture);
}

Test(http_server, only_partial_requests_time_out_as_stalled, .init = open_fixture,
     .fini = close_fixture)
{
    int partial = fixture_connect(&fixture);
    fixture_send(partial, "PUT /held HTTP/1.1\r\nHost: x\r\nContent-Length: 900\r\n\r\nslow");
    int idle = fixture_connect(&fixture);
    put_echo(idle, "/echo", 1, "");
    fixture_receive(idle, &reply);
    struct nk_http_exchange *held;
    int pending = hold_large_request(&held);

    /* The first check after the input only records the progress. */
    fixture_exceed_stall_timeout(&fixture);
    fixture_exceed_stall_timeout(&fixture);
    cr_expect(fixture_is_closed(partial));
    held->ops->respond(held, &(struct nk_http_response){.status = 200});
    fixture_receive(pending, &reply);
    cr_expect_eq(reply.status, 200);
    put_echo(idle, "/echo", 1, "");
    fixture_receive(idle, &reply);
    cr_expect_eq(reply.status, 200);
    (void)close(partial);
    (void)close(idle);
    (void)close(pending);
}

/* The end of the input waits behind more data than libmicrohttpd reads at once. */
Test(http_server, frees_a_connection_that_ends_during_a_body, .init = open_fixture,
     .fini = close_fixture)
{
    static const char body[100000];
    int fd = fixture_connect(&fixture);
    fixture_await_connections(&fixture, 1);
    fixture_send(fd, "PUT /echo HTTP/1.1\r\nHost: x\r\nContent-Length: 200000\r\n\r\n");
    fixture_send_bytes(fd, nk_bytes_of(body, sizeof body));
    (void)close(fd);
    fixture_await_connections(&fixture, 0);
}

Test(http_server, responds_after_close_notify_and_sends_its_own)
{
    struct test_authority authority;
    test_authority_open(&authority, env_posix_clock(), false);
    fixture_open(&fixture, &(struct fixture_limits){.tls = authority.tls});

    /* libmicrohttpd would serve its oldest connection before it reads the end of the input. */
    int older = fixture_connect(&fixture);
    SSL *session = SSL_new(authority.clients);
    cr_assert(SSL_set_fd(session, older) == 1 && SSL_connect(session) == 1);
    static const char first[] = "GET /echo HTTP/1.1\r\nHost: x\r\n\r\n";
    cr_assert_gt(SSL_write(session, first, sizeof first - 1), 0);
    SSL_free(session);

    int fd = fixture_connect(&fixture);
    session = SSL_new(authority.clients);
    cr_assert(SSL_set_fd(session, fd) == 1 && SSL_connect(session) == 1);

    /* The request and the alert arrive together. */
    static const char request[] = "GET /held HTTP/1.1\r\nHost: x\r\n\r\n";
    SSL_set0_wbio(session, BIO_new(BIO_s_mem()));
    cr_assert(SSL_write(session, request, sizeof request - 1) > 0 && SSL_shutdown(session) == 0);
    char data[1024];
    int size = BIO_read(SSL_get_wbio(session), data, sizeof data);
    fixture_send_bytes(fd, nk_bytes_of(data, (size_t)size));
    struct nk_http_exchange *held = fixture_take_held(&fixture);
    fixture_exceed_stall_timeout(&fixture);
    held->ops->respond(held, &(struct nk_http_response){.status = 200});
    cr_assert_gt(SSL_read(session, data, sizeof data), 13);
    cr_expect_arr_eq(data, "HTTP/1.1 200 ", 13);
    cr_expect_eq(SSL_get_error(session, SSL_read(session, data, 1)), SSL_ERROR_ZERO_RETURN);
    SSL_free(session);
    (void)close(older);
    (void)close(fd);
    fixture_close(&fixture);
    test_authority_close(&authority);
}

Test(http_server, closes_idle_connections)
{
    fixture_open(&fixture, &(struct fixture_limits){.idle_timeout_s = 1});
    static const char *const partial_requests[] = {
        "GET /echo HTTP/1.1\r\nHo",
        "PUT /echo HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\n\r\nhalf", "\x16\x03\x01\x02"};
    int fds[NK_COUNT_OF(partial_requests)];
    for (size_t i = 0; i < NK_COUNT_OF(partial_requests); i++) {
        fds[i] = fixture_connect(&fixture);
        fixture_send(fds[i], partial_requests[i]);
    }
    for (size_t i = 0; i < NK_COUNT_OF(partial_requests); i++) {
        cr_expect(fixture_is_closed(fds[i]), "case %zu", i);
        (void)close(fds[i]);
    }
    cr_expect_eq(fixture.request_count, 0);
    fixture_close(&fixture);
}

Test(http_server, stop_completes_pending_requests, .init = open_fixture, .fini = close_fixture)
{
    int fd = fixture_connect(&fixture);
    fixture_send(fd, "GET /held HTTP/1.1\r\nHost: x\r\n\r\n");
    struct nk_http_exchange *held = fixture_take_held(&fixture);
    http_server_stop(fixture.http);
    http_server_stop(fixture.http);
    struct nk_http_response response = {.status = 200};
    held->ops->respond(held, &response);
    fixture_receive(fd, &reply);
    cr_expect_eq(reply.status, 200);
    cr_expect_str_eq(reply_header(&reply, "Connection"), "close");
    cr_expect(fixture_is_closed(fd));
    (void)close(fd);
}

Test(http_server, stop_refuses_new_connections, .init = open_fixture, .fini = close_fixture)
{
    int fd = fixture_connect(&fixture);
    struct sockaddr_in server;
    socklen_t size = sizeof server;
    cr_assert_eq(getpeername(fd, (struct sockaddr *)&server, &size), 0);
    http_server_stop(fixture.http);
    int late = socket(AF_INET, SOCK_STREAM, 0);
    cr_assert_geq(late, 0);
    cr_expect_eq(connect(late, (const struct sockaddr *)&server, size), -1);
    (void)close(late);
    (void)close(fd);
}

Test(http_server, closes_during_partial_requests, .init = open_fixture)
{
    /* libmicrohttpd 0.9.75 abandons this request (see README.md). */
    static char dropped[4000] = "GET /echo\0?";
    memset(dropped + 11, '&', sizeof dropped - 11);
    static const char end[] = " HTTP/1.1\r\nHost: x\r\n\r\n";
    memcpy(dropped + sizeof dropped - (sizeof end - 1), end, sizeof end - 1);
    const struct nk_bytes partial_requests[] = {
        TEXT(""),
        TEXT("GET /echo HTTP/1.1\r\nHo"),
        TEXT("PUT /echo HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\n\r\nhalf"),
        {(const uint8_t *)dropped, sizeof dropped},
    };
    int fds[NK_COUNT_OF(partial_requests)];
    for (size_t i = 0; i < NK_COUNT_OF(partial_requests); i++) {
        fds[i] = fixture_connect(&fixture);
        fixture_send_bytes(fds[i], partial_requests[i]);
    }
    send_request("GET /echo HTTP/1.1\r\nHost: x\r\n\r\n");
    cr_expect_eq(reply.status, 200);
    fixture_close(&fixture);
    for (size_t i = 0; i < NK_COUNT_OF(partial_requests); i++) {
        (void)close(fds[i]);
    }
}
