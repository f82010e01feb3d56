/* Sends requests that a proxy might parse differently from the server. Some are rejected by
 * libmicrohttpd and others by head.c, depending on the version of the library. */

#include <criterion/criterion.h>
#include <microhttpd.h>
#include <stdio.h>
#include <unistd.h>

#include "common/base/buf.h"
#include "common/base/units.h"
#include "common/http/head.h"
#include "tests/unit/skip.h"

#include "fixture.h"

#define HOST               "Host: x\r\n"
#define GET                "GET /echo HTTP/1.1\r\n" HOST
#define PUT                "PUT /echo HTTP/1.1\r\n" HOST
#define CHUNKED            "Transfer-Encoding: chunked\r\n"
#define CHUNKS             "\r\n1\r\na\r\n0\r\n\r\n"

/* The status of a connection that is closed without a response. */
#define NO_RESPONSE        0u

#define CASE(text, status) {{(const uint8_t *)(text), sizeof(text) - 1}, status}

struct rejection_case {
    struct nk_bytes request;
    unsigned status;
};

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

TestSuite(http_framing, .timeout = 60, .init = open_fixture, .fini = close_fixture);

static bool library_is_before_1_0(void)
{
    return MHD_get_version()[0] == '0';
}

/* Sends `request` between two valid requests on one connection, and returns its status. Checks that
 * the server closes the connection, and that only the first request reaches the handler. */
static unsigned send_invalid_request(struct nk_bytes request)
{
    int fd = fixture_connect(&fixture);
    fixture_send(fd, GET "\r\n");
    fixture_receive(fd, &reply);
    cr_assert_eq(reply.status, 200);
    size_t request_count = fixture.request_count;

    struct nk_buf pipeline = {0};
    nk_buf_append(&pipeline, request);
    nk_buf_append_string(&pipeline, GET "\r\n");
    fixture_send_bytes(fd, nk_buf_bytes(&pipeline));
    nk_buf_deinit(&pipeline);
    fixture_receive(fd, &reply);
    const char *connection = reply_header(&reply, "Connection");
    cr_assert(reply.status == NO_RESPONSE ||
                  (connection != NULL && strcmp(connection, "close") == 0),
              "%.*s", (int)request.size, request.data);

    /* Version 0.9.75 sends the headers of some of its own error responses twice. */
    bool may_have_excess = library_is_before_1_0() && strncmp(reply.body, "HTTP/1.1 4", 10) == 0;
    while (!fixture_is_closed(fd)) {
        cr_assert(may_have_excess, "%.*s", (int)request.size, request.data);
    }
    cr_expect_eq(fixture.request_count, request_count, "%.*s", (int)request.size, request.data);
    (void)close(fd);
    return reply.status;
}

static void expect_rejections(const struct rejection_case *cases, size_t count)
{
    for (size_t i = 0; i < count; i++) {
        unsigned status = send_invalid_request(cases[i].request);
        cr_expect_eq(status, cases[i].status, "case %zu: %u", i, status);
    }
}

Test(http_framing, rejects_malformed_request_lines)
{
    const struct rejection_case cases[] = {
        CASE("GET /e cho HTTP/1.1\r\n" HOST "\r\n", library_is_before_1_0() ? NO_RESPONSE : 400),
        CASE("GET /e\tcho HTTP/1.1\r\n" HOST "\r\n", 400),
        CASE("G(T /echo HTTP/1.1\r\n" HOST "\r\n", 400),
        CASE("GET /echo\r\n" HOST "\r\n", 400),
        CASE("GET \r\n" HOST "\r\n", 400),
        CASE("GET /echo HTTP/2.0\r\n" HOST "\r\n", 505),
    };
    expect_rejections(cases, NK_COUNT_OF(cases));
}

Test(http_framing, rejects_malformed_headers)
{
    const struct rejection_case cases[] = {
        CASE("GET /echo HTTP/1.1\r\n\r\n", 400),
        CASE("GET /echo HTTP/1.1\r\n " HOST "\r\n", 400),
        CASE("GET /echo HTTP/1.1\r\nHost: x@y\r\n\r\n", 400),
        CASE(GET HOST "\r\n", 400),
        CASE(GET "X : y\r\n\r\n", 400),
        CASE(GET "X(: y\r\n\r\n", 400),
        CASE(GET "X\0Y: z\r\n\r\n", 400),
        CASE(GET "X: a\rb\r\n\r\n", 400),
        CASE(GET " folded: y\r\n\r\n", 400),
        CASE(GET "no colon\r\n\r\n", 400),
    };
    expect_rejections(cases, NK_COUNT_OF(cases));
}

Test(http_framing, rejects_invalid_content_lengths)
{
    const struct rejection_case cases[] = {
        CASE(PUT "Content-Length:\r\n\r\na", 400),
        CASE(PUT "Content-Length: x\r\n\r\na", 400),
        CASE(PUT "Content-Length: +1\r\n\r\na", 400),
        CASE(PUT "Content-Length: -1\r\n\r\na", 400),
        CASE(PUT "Content-Length: 1x\r\n\r\na", 400),
        CASE(PUT "Content-Length: 1, 1\r\n\r\na", 400),
        CASE(PUT "Content-Length: 0\r\nContent-Length: 1\r\n\r\na", 400),
        CASE(PUT "Content-Length: 1\r\nContent-Length: 1\r\n\r\na", 400),
        CASE(PUT "Content-Length: 18446744073709551615\r\n\r\n", 413),
        CASE(PUT "Content-Length: 99999999999999999999999\r\n\r\n", 413),
    };
    expect_rejections(cases, NK_COUNT_OF(cases));
}

Test(http_framing, rejects_invalid_transfer_encodings)
{
    const struct rejection_case cases[] = {
        CASE(PUT CHUNKED "Content-Length: 3\r\n" CHUNKS, 400),
        CASE(PUT "Content-Length: 3\r\n" CHUNKED CHUNKS, 400),
        CASE(PUT CHUNKED CHUNKED CHUNKS, 400),
        CASE("PUT /echo HTTP/1.0\r\nConnection: keep-alive\r\n" CHUNKED CHUNKS, 400),
        CASE(PUT "Transfer-Encoding : chunked\r\n" CHUNKS, 400),
        CASE(PUT "Transfer-Encoding:\r\n" CHUNKS, 400),
        CASE(PUT "Transfer-Encoding: identity\r\n" CHUNKS, 400),
        CASE(PUT "Transfer-Encoding: xchunked\r\n" CHUNKS, 400),
        CASE(PUT "Transfer-Encoding: gzip, chunked\r\n" CHUNKS, 400),
        CASE(PUT "Transfer-Encoding: chunked, gzip\r\n" CHUNKS, 400),
    };
    expect_rejections(cases, NK_COUNT_OF(cases));
}

Test(http_framing, rejects_malformed_chunks_and_trailers)
{
    const struct rejection_case cases[] = {
        CASE(PUT CHUNKED "\r\nzz\r\n", 400),
        CASE(PUT CHUNKED "\r\n-1\r\n", 400),
        CASE(PUT CHUNKED "\r\nfffffffffffffffff\r\n", 413),
        CASE(PUT CHUNKED "\r\n1\r\nab\r\n0\r\n\r\n", 400),
        CASE(PUT CHUNKED "\r\n0\r\nContent-Length: 5\r\n\r\n", 400),
        CASE(PUT CHUNKED "\r\n0\r\nX(: y\r\n\r\n", 400),
        CASE(PUT CHUNKED "\r\n0\r\nGET /a:b HTTP/1.1\r\n\r\n", 400),
    };
    expect_rejections(cases, NK_COUNT_OF(cases));
}

Test(http_framing, rejects_folded_headers_that_change_the_request)
{
    const struct rejection_case cases[] = {
        CASE(PUT "Content-Length:\r\n 31\r\n\r\n" GET "\r\n", 400),
        CASE(PUT "Content-Length: 0\r\nTransfer-Encoding:\r\n chunked\r\n" CHUNKS, 400),
        CASE(PUT "If-None-Match:\r\n *\r\n\r\n", 400),
        CASE(PUT "Idempotency-Key:\r\n\tkey\r\n\r\n", 400),
    };
    expect_rejections(cases, NK_COUNT_OF(cases));
}

Test(http_framing, rejects_ambiguities_hidden_by_older_libraries)
{
    if (library_is_before_1_0()) {
        skip_test("requires libmicrohttpd 1.0");
    }
    const struct rejection_case cases[] = {
        CASE("GET /echo\0x HTTP/1.1\r\n" HOST "\r\n", NO_RESPONSE),
        CASE("GET /echo\0?&&&&& HTTP/1.1\r\n" HOST "\r\n", NO_RESPONSE),
        CASE("GET /echo\0HTTP/1.1\0?&& HTTP/1.1\r\n" HOST "\r\n", NO_RESPONSE),
        CASE("GET\0X /echo HTTP/1.1\r\n" HOST "\r\n", NO_RESPONSE),
        CASE("GET  /echo HTTP/1.1\r\n" HOST "\r\n", 400),
        CASE("GET /echo HTTP/1.1\nHost: x\n\n", 400),
        CASE(GET "X: a\nY: b\r\n\r\n", 400),
        CASE(GET "X: y\r\n folded\r\n\r\n", 400),
        CASE(GET "X: a\0b\r\n\r\n", 400),
        CASE(GET ": y\r\n\r\n", 400),
        CASE(PUT "Content: 1\r\n -Length\r\n\r\na", 400),
        CASE(PUT CHUNKED "\r\n1\na\n0\n\n", 400),
        CASE(PUT CHUNKED "\r\n1;a\nb\r\n0\r\n\r\n", 400),
    };
    expect_rejections(cases, NK_COUNT_OF(cases));
}

/* Version 1.0.1 counts the LF after a chunk extension as data, and then rejects the chunk. Whatever
 * the last byte of the chunk is, a valid request must never deliver a shifted body. */
Test(http_framing, chunk_extension_does_not_corrupt_body)
{
    for (const char *last = "c\r\n"; *last != '\0'; last++) {
        char text[128];
        (void)snprintf(text, sizeof text, PUT CHUNKED "\r\n3;x=y\r\nab%c\r\n0\r\n\r\n", *last);
        fixture_request(&fixture, text, &reply);
        if (library_is_before_1_0() || reply.status != 400) {
            (void)snprintf(text, sizeof text, "PUT\n/echo\n\nab%c", *last);
            cr_expect_str_eq(reply.body, text);
        }
    }
}

/* Returns a request with `count` empty query parameters. It is valid until the next call. */
static struct nk_bytes request_with_parameters(size_t count)
{
    static char request[HEAD_BYTES_MAX];
    char separators[HEAD_TARGET_BYTES_MAX] = "";
    memset(separators, '&', count - 1);
    (void)snprintf(request, sizeof request, "GET /echo?%s HTTP/1.1\r\n" HOST "\r\n", separators);
    return nk_bytes_of_string(request);
}

Test(http_framing, limits_query_parameters)
{
    cr_expect_eq(fixture_status(&fixture, request_with_parameters(HEAD_PARAMETERS_MAX)), 200);
    cr_expect_eq(send_invalid_request(request_with_parameters(HEAD_PARAMETERS_MAX + 1)), 414);

    /* These parameters do not fit in the library's buffer. The client must not be left waiting. */
    cr_expect_eq(send_invalid_request(request_with_parameters(4000)),
                 library_is_before_1_0() ? NO_RESPONSE : 431);
}
