#include <criterion/criterion.h>
#include <stdlib.h>
#include <sys/socket.h>
#include <unistd.h>

#include "common/base/alloc.h"

#include "fixture.h"

/* This is more than the socket buffers can hold, so the response stays in the server's memory. */
#define LARGE_BYTES ((size_t)(32 * NK_MIB))

static struct fixture fixture;
static struct reply reply;
static pthread_t test_thread;
static _Atomic unsigned build_count;

static void open_fixture(void)
{
    test_thread = pthread_self();
    fixture_open(&fixture, &(struct fixture_limits){0});
}

static void close_fixture(void)
{
    fixture_close(&fixture);
}

TestSuite(defer, .init = open_fixture, .fini = close_fixture, .timeout = 60);

/* Responds with as many bytes as `user` specifies, or with 500 on the wrong thread. */
static void build_response(struct nk_http_exchange *exchange)
{
    size_t size = exchange->user;
    void *body = nk_alloc_zero(size, 1);
    const struct nk_http_response response = {
        .status = pthread_equal(pthread_self(), test_thread) ? 500 : 200,
        .body = nk_bytes_of(body, size)};
    build_count++;
    exchange->ops->respond(exchange, &response);
    nk_free(body);
}

static struct nk_http_exchange *hold_request(const char *method, size_t response_bytes, int *out_fd)
{
    *out_fd = fixture_connect(&fixture);
    fixture_send(*out_fd, method);
    fixture_send(*out_fd, " /held HTTP/1.1\r\nHost: a\r\n\r\n");
    struct nk_http_exchange *exchange = fixture_take_held(&fixture);
    exchange->user = response_bytes;
    return exchange;
}

/* Returns the status of a deferred response, or 0 if the connection was closed. The body is not
 * read. */
static unsigned deferred_status(const char *method, size_t response_bytes, int *out_fd)
{
    struct nk_http_exchange *exchange = hold_request(method, response_bytes, out_fd);
    exchange->ops->defer(exchange, build_response);
    fixture_receive_head(*out_fd, &reply);
    return reply.status;
}

static unsigned status_on_new_connection(const char *method, size_t response_bytes)
{
    int fd;
    unsigned status = deferred_status(method, response_bytes, &fd);
    (void)close(fd);
    return status;
}

Test(defer, the_callback_runs_once_even_if_the_client_has_disconnected)
{
    int fd;
    struct nk_http_exchange *exchange = hold_request("GET", 10, &fd);
    const struct linger reset = {.l_onoff = 1};
    cr_assert_eq(setsockopt(fd, SOL_SOCKET, SO_LINGER, &reset, sizeof reset), 0);
    (void)close(fd);
    exchange->ops->defer(exchange, build_response);
    http_server_close(&fixture.http);
    cr_assert_eq(build_count, 1);
}

Test(defer, an_unread_response_is_charged_and_does_not_affect_other_clients)
{
    int slow;
    cr_assert_eq(deferred_status("GET", LARGE_BYTES, &slow), 200);
    cr_expect_geq(nk_gauge_get(&nk_budget_metrics(fixture.budget)->used[NK_RESOURCE_BYTES]),
                  (int64_t)LARGE_BYTES);
    cr_expect_eq(status_on_new_connection("GET", NK_MIB), 200);
    cr_expect_eq(status_on_new_connection("POST", NK_MIB), 200);
    (void)close(slow);
}

Test(defer, the_control_characters_of_a_json_body_are_escaped_as_it_is_sent)
{
    static const char element[] = "\"\0\x1f\\u0001\\n\\\"\xc3\xa9\",\t\r\n";
    static const char escaped[] = "\"\\u0000\\u001f\\u0001\\n\\\"\xc3\xa9\",\t\r\n";
    for (size_t count = 1; count <= 100000; count *= 100000) {
        struct nk_buf body = {0};
        struct nk_buf expected = {0};
        for (size_t i = 0; i < count; i++) {
            nk_buf_append(&body, nk_bytes_of(element, sizeof element - 1));
            nk_buf_append_string(&expected, escaped);
        }
        int fd;
        struct nk_http_exchange *exchange = hold_request("GET", 0, &fd);
        const struct nk_http_response response = {
            .status = 200, .content_type = "application/json", .body = nk_buf_bytes(&body)};
        exchange->ops->respond(exchange, &response);
        fixture_receive_head(fd, &reply);
        cr_assert_eq(strtoull(reply_header(&reply, "Content-Length"), NULL, 10), expected.size);
        uint8_t *received = nk_alloc(expected.size);
        cr_assert_eq(recv(fd, received, expected.size, MSG_WAITALL), (ssize_t)expected.size);
        cr_expect_arr_eq(received, expected.data, expected.size);
        nk_free(received);
        nk_buf_deinit(&body);
        nk_buf_deinit(&expected);
        (void)close(fd);
    }
}
