#include <criterion/criterion.h>
#include <netinet/in.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/socket.h>
#include <unistd.h>

#include "common/base/units.h"
#include "common/http/link.h"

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

Test(http_server, enforces_total_body_budget)
{
    fixture_open(&fixture, &(struct fixture_limits){.body_total_bytes_max = 1500});
    int slow = fixture_connect(&fixture);
    fixture_send(slow, "PUT /held HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\nab");
    struct nk_http_exchange *held = fixture_take_held(&fixture);
    int fd = fixture_connect(&fixture);
    put_echo(fd, "/echo", 1000, "");
    fixture_receive(fd, &reply);
    cr_expect_eq(reply.status, 200, "1002 of 1500 bytes");

    int second = fixture_connect(&fixture);
    fixture_send(second, "PUT /held HTTP/1.1\r\nHost: x\r\nContent-Length: 500\r\n\r\n");
    char body[500];
    memset(body, 'b', sizeof body);
    fixture_send_bytes(second, nk_bytes_of(body, sizeof body));
    struct nk_http_exchange *second_held = fixture_take_held(&fixture);
    put_echo(fd, "/echo", 999, "");
    fixture_receive(fd, &reply);
    cr_expect_eq(reply.status, 429);
    cr_expect_not_null(strstr(reply.body, "OVERLOADED"));
    put_echo(fd, "/echo", 998, "");
    fixture_receive(fd, &reply);
    cr_expect_eq(reply.status, 200);

    struct nk_http_response response = {.status = 200};
    held->ops->respond(held, &response);
    second_held->ops->respond(second_held, &response);
    fixture_receive(second, &reply);
    fixture_receive(slow, &reply);

    /* After another request on this connection, the previous body has certainly been freed. */
    fixture_send(second, "GET /echo HTTP/1.1\r\nHost: x\r\n\r\n");
    fixture_receive(second, &reply);
    put_echo(fd, "/echo", 1000, "");
    fixture_receive(fd, &reply);
    cr_expect_eq(reply.status, 200);
    (void)close(slow);
    (void)close(second);
    (void)close(fd);
    fixture_close(&fixture);
}

/* ---- Connections ---- */

Test(http_server, evicts_idle_clients_at_connection_limit)
{
    fixture_open(&fixture, &(struct fixture_limits){.connection_max = 4});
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

Test(http_server, evicts_unauthenticated_connections_beyond_the_reserve_first)
{
    /* The reserve of this pool is four connections. */
    enum { USER_COUNT = 11, LINK_COUNT = 16 };
    struct host host = {0};
    struct nk_list queue;
    struct nk_shares shares;
    struct link *links[LINK_COUNT];
    nk_list_init(&queue);
    nk_shares_init(&shares, NK_SHARE_ITEMS);
    for (size_t i = 0; i < LINK_COUNT; i++) {
        links[i] = link_new(NULL, &queue, -1, i);
        links[i]->host = &host;
        if (i < USER_COUNT) {
            links[i]->user = nk_share_user_of(nk_bytes_of_string("user"), false);
        }
        nk_shares_add(&shares, links[i]->user, 1);
    }
    link_evict_one(&queue, &shares, LINK_COUNT);
    cr_expect_not(nk_list_linked(&links[USER_COUNT]->queue_node));
    nk_shares_remove(&shares, NK_SHARE_UNKNOWN, 1);
    link_evict_one(&queue, &shares, LINK_COUNT);
    cr_expect_not(nk_list_linked(&links[0]->queue_node));
    for (size_t i = 0; i < LINK_COUNT; i++) {
        link_free(&links[i]);
    }
    nk_shares_deinit(&shares);
}

Test(http_server, does_not_evict_pending_requests)
{
    fixture_open(&fixture, &(struct fixture_limits){.connection_max = 4});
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

/* A client that sends its request very slowly must not be able to tie up a connection or the memory
 * budget for request bodies. */
Test(http_server, evicts_slow_requests)
{
    fixture_open(&fixture, &(struct fixture_limits){.body_total_bytes_max = 1000});
    int slow = fixture_connect(&fixture);
    fixture_send(slow, "PUT /held HTTP/1.1\r\nHost: x\r\nContent-Length: 900\r\n\r\n");
    int fd = fixture_connect(&fixture);

    /* Repeat until the server has buffered part of the slow body. */
    do {
        fixture_send(slow, "slow");
        put_echo(fd, "/echo", 1000, "");
        fixture_receive(fd, &reply);
    } while (reply.status != 429);

    fixture_advance(&fixture, HTTP_SERVER_IDLE_TIMEOUT_S * 1000 / 2);
    put_echo(fd, "/echo", 1000, "");
    fixture_receive(fd, &reply);
    cr_expect_eq(reply.status, 429, "the slow request has not timed out yet");

    fixture_advance(&fixture, HTTP_SERVER_IDLE_TIMEOUT_S * 1000 / 2);
    send_request("GET /echo HTTP/1.1\r\nHost: x\r\n\r\n");
    cr_expect(fixture_is_closed(slow));
    put_echo(fd, "/echo", 1000, "");
    fixture_receive(fd, &reply);
    cr_expect_eq(reply.status, 200, "the newer connection must not be evicted");
    (void)close(fd);
    (void)close(slow);
    cr_expect_null(fixture.held);
    fixture_close(&fixture);
}

Test(http_server, does_not_time_out_slow_handlers, .init = open_fixture, .fini = close_fixture)
{
    int fd = fixture_connect(&fixture);
    fixture_send(fd, "GET /held HTTP/1.1\r\nHost: x\r\n\r\n");
    struct nk_http_exchange *held = fixture_take_held(&fixture);
    fixture_advance(&fixture, 10 * HTTP_SERVER_IDLE_TIMEOUT_S * 1000);
    send_request("GET /echo HTTP/1.1\r\nHost: x\r\n\r\n");
    struct nk_http_response response = {.status = 200};
    held->ops->respond(held, &response);
    fixture_receive(fd, &reply);
    cr_expect_eq(reply.status, 200);
    (void)close(fd);
}

/* A load balancer with a 60-second idle timeout may reuse a connection after that long. */
Test(http_server, keeps_idle_connection_beyond_60_seconds, .init = open_fixture,
     .fini = close_fixture)
{
    int fd = fixture_connect(&fixture);
    for (int i = 0; i < 3; i++) {
        fixture_send(fd, "GET /echo HTTP/1.1\r\nHost: x\r\n\r\n");
        fixture_receive(fd, &reply);
        cr_expect_eq(reply.status, 200);
        fixture_advance(&fixture, 61000);

        /* A new request triggers the eviction of slow connections. */
        send_request("GET /echo HTTP/1.1\r\nHost: x\r\n\r\n");
    }
    (void)close(fd);
}

Test(http_server, closes_idle_connections)
{
    fixture_open(&fixture, &(struct fixture_limits){.idle_timeout_s = 1});
    static const char *const partial_requests[] = {
        "", "GET /echo HTTP/1.1\r\nHo",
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

/* ---- Connections that were accepted elsewhere ---- */

Test(http_server, serves_externally_accepted_connection, .init = open_fixture,
     .fini = close_fixture)
{
    static const char request[] = "GET /healthz HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n";
    char memory[256];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    struct env_posix_listener listener;
    cr_assert_eq(env_posix_listen("127.0.0.1:0", &listener, &reason), NK_OK, "%s", memory);
    struct sockaddr_in bound;
    socklen_t size = sizeof bound;
    cr_assert_eq(getsockname(listener.fds[0], (struct sockaddr *)(void *)&bound, &size), 0);
    int client = socket(AF_INET, SOCK_STREAM, 0);
    cr_assert_eq(connect(client, (const struct sockaddr *)(const void *)&bound, size), 0);
    int served = accept4(listener.fds[0], NULL, NULL, SOCK_NONBLOCK);
    cr_assert_geq(served, 0);
    http_server_add(fixture.http, served);
    cr_assert_eq(write(client, request, sizeof request - 1), (ssize_t)sizeof request - 1);
    char response[1024] = "";
    cr_assert_gt(read(client, response, sizeof response - 1), 0);
    cr_expect_eq(strncmp(response, "HTTP/1.1 200 ", 13), 0, "%s", response);
    (void)close(client);
    env_posix_unbind(&listener);
}
