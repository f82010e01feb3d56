#include <criterion/criterion.h>
#include <poll.h>
#include <sys/socket.h>
#include <unistd.h>

#include "common/base/alloc.h"

#include "fixture.h"

/* This timeout only detects hangs. */
#define HANG_TIMEOUT_MS 20000

/* A streamed response and its client. */
struct subject {
    int fd;
    struct nk_http_stream *stream;

    /* The chunk that the next read returns, or NULL. */
    _Atomic(const char *) chunk;
    _Atomic bool is_complete;
    _Atomic unsigned chunk_count;
    _Atomic unsigned closed_count;
};

static struct fixture fixture;

static bool read_chunk(void *ctx, struct nk_buf *out)
{
    struct subject *subject = ctx;
    bool is_complete = subject->is_complete;
    const char *chunk = atomic_exchange(&subject->chunk, NULL);
    if (chunk != NULL) {
        nk_buf_append_string(out, chunk);
        subject->chunk_count++;
    }
    return !is_complete;
}

static void write_chunk(struct subject *subject, const char *chunk)
{
    subject->chunk = chunk;
    subject->stream->wake(subject->stream);
}

static void count_closed(void *subject)
{
    ((struct subject *)subject)->closed_count++;
}

static void await_count(_Atomic unsigned *count, unsigned expected)
{
    for (int waited_ms = 0; *count < expected; waited_ms++) {
        cr_assert_lt(waited_ms, HANG_TIMEOUT_MS, "the callback was not called");
        (void)poll(NULL, 0, 1);
    }
    cr_assert_eq(*count, expected);
}

/* Sends a request, responds to it with a stream, and returns the status that the client saw. */
static unsigned start_stream(struct subject *subject, const char *first_chunk)
{
    *subject = (struct subject){.fd = fixture_connect(&fixture), .chunk = first_chunk};
    fixture_send(subject->fd, "GET /held HTTP/1.1\r\nHost: a\r\n\r\n");
    struct nk_http_exchange *exchange = fixture_take_held(&fixture);
    const struct nk_http_response response = {.status = 200};
    const struct nk_http_stream_source source = {
        .read = read_chunk, .closed = count_closed, .ctx = subject};
    subject->stream = exchange->ops->respond_stream(exchange, &response, &source);
    struct reply reply;
    fixture_receive_head(subject->fd, &reply);
    return reply.status;
}

static void expect_bytes(int fd, const char *expected)
{
    char received[64] = "";
    cr_assert_eq(recv(fd, received, strlen(expected), MSG_WAITALL), (ssize_t)strlen(expected));
    cr_assert_str_eq(received, expected);
}

static void end_stream(struct subject *subject, const char *last_chunk)
{
    subject->chunk = last_chunk;
    subject->is_complete = true;
    subject->stream->release(subject->stream);
}

static void close_fixture(void)
{
    fixture_close(&fixture);
}

TestSuite(stream, .fini = close_fixture, .timeout = 60);

Test(stream, chunks_arrive_in_order_and_the_connection_is_reusable)
{
    fixture_open(&fixture, &(struct fixture_limits){0});
    struct subject subject;
    cr_assert_eq(start_stream(&subject, "one"), 200);
    expect_bytes(subject.fd, "3\r\none\r\n");
    await_count(&subject.chunk_count, 1);
    write_chunk(&subject, "two");
    expect_bytes(subject.fd, "3\r\ntwo\r\n");
    end_stream(&subject, "last");
    expect_bytes(subject.fd, "4\r\nlast\r\n0\r\n\r\n");
    await_count(&subject.closed_count, 1);

    struct reply reply;
    fixture_send(subject.fd, "GET /echo HTTP/1.1\r\nHost: a\r\n\r\n");
    fixture_receive(subject.fd, &reply);
    cr_assert_eq(reply.status, 200);
    (void)close(subject.fd);
}

Test(stream, an_idle_stream_is_closed_when_its_client_disconnects)
{
    fixture_open(&fixture, &(struct fixture_limits){0});
    struct subject subject;
    cr_assert_eq(start_stream(&subject, "one"), 200);
    expect_bytes(subject.fd, "3\r\none\r\n");
    await_count(&subject.chunk_count, 1);
    (void)close(subject.fd);
    await_count(&subject.closed_count, 1);
    end_stream(&subject, "discarded");
}

Test(stream, an_idle_stream_outlives_the_stall_timeout)
{
    fixture_open(&fixture, &(struct fixture_limits){0});
    struct subject subject;
    cr_assert_eq(start_stream(&subject, "one"), 200);
    expect_bytes(subject.fd, "3\r\none\r\n");
    fixture_exceed_stall_timeout(&fixture);
    end_stream(&subject, "last");
    expect_bytes(subject.fd, "4\r\nlast\r\n");
    await_count(&subject.closed_count, 1);
    (void)close(subject.fd);
}

Test(stream, a_released_stream_that_is_not_being_read_times_out)
{
    fixture_open(&fixture, &(struct fixture_limits){0});
    size_t size = 32 * NK_MIB;
    char *chunk = memset(nk_alloc_zero(size + 1, 1), 'x', size);
    struct subject subject;
    cr_assert_eq(start_stream(&subject, chunk), 200);
    await_count(&subject.chunk_count, 1);
    nk_free(chunk);
    end_stream(&subject, "last");
    while (subject.closed_count == 0) {
        fixture_exceed_stall_timeout(&fixture);
    }
    (void)close(subject.fd);
}

Test(stream, a_client_that_does_not_read_cannot_block_shutdown)
{
    fixture_open(&fixture, &(struct fixture_limits){0});
    size_t size = 64 * NK_MIB;
    char *chunk = memset(nk_alloc_zero(size + 1, 1), 'x', size);
    struct subject subject;
    cr_assert_eq(start_stream(&subject, chunk), 200);
    await_count(&subject.chunk_count, 1);
    nk_free(chunk);
    end_stream(&subject, "last");
    http_server_close(&fixture.http);
    cr_assert_eq(subject.chunk_count, 1);
    cr_assert_eq(subject.closed_count, 1);
    (void)close(subject.fd);
}
