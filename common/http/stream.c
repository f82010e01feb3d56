#include "stream.h"

#include <poll.h>
#include <pthread.h>
#include <stdatomic.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <sys/socket.h>
#include <unistd.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/units.h"

/* The size of libmicrohttpd's send buffer for HTTP/1.0, which has no chunked encoding. */
#define BLOCK_BYTES ((size_t)(4 * NK_KIB))

enum stream_state {
    /* wake() has not been called since the last read started. */
    STREAM_READING,
    STREAM_WOKEN,
    /* The thread that replaces this state resumes the connection, which libmicrohttpd does not free
     * while it is suspended. */
    STREAM_SUSPENDED,
};

struct streams {
    size_t count;
    size_t count_max;
    struct nk_shares shares;

    /* The sockets of the streams, and an eventfd that stops the monitor. Both are -1 until the HTTP
     * thread has started the monitor. */
    int epoll_fd;
    int stop_fd;
    pthread_t monitor;

    /* Held while the monitor takes a stream from `epoll_fd`, and while a stream is removed from it,
     * so that the monitor never sees a stream that has been freed. Also protects the start of the
     * monitor, `is_stopped`, `count` and `shares`. */
    pthread_mutex_t lock;
    bool is_stopped;
};

struct stream {
    /* The part that the handler sees. It must be the first member so that pointers can be cast. */
    struct nk_http_stream base;
    struct nk_http_stream_source source;
    struct MHD_Connection *connection;
    int fd;
    struct streams *all;
    nk_share_user user;
    _Atomic int ref_count;
    _Atomic int state;

    /* Only the HTTP thread accesses the remaining fields. `offset` is the number of bytes of
     * `chunk` that libmicrohttpd has taken. */
    struct nk_buf chunk;
    size_t offset;
    bool is_complete;
    bool is_monitored;
};

static void unref_stream(struct stream *stream)
{
    if (atomic_fetch_sub(&stream->ref_count, 1) == 1) {
        nk_free(stream);
    }
}

static void wake_stream(struct nk_http_stream *base)
{
    struct stream *stream = (struct stream *)base;
    if (atomic_exchange(&stream->state, STREAM_WOKEN) == STREAM_SUSPENDED) {
        MHD_resume_connection(stream->connection);
    }
}

static void release_stream(struct nk_http_stream *base)
{
    wake_stream(base);
    unref_stream((struct stream *)base);
}

/* libmicrohttpd destroys the response before it closes the socket, so the descriptor is valid. */
static void abort_stream(struct nk_http_stream *base)
{
    (void)shutdown(((struct stream *)base)->fd, SHUT_RDWR);
}

/* ---- The monitor ---- */

/* Returns a new reference to a stream whose client has disconnected, or NULL. */
static struct stream *take_disconnected_stream(struct streams *streams)
{
    struct epoll_event event;
    (void)pthread_mutex_lock(&streams->lock);
    struct stream *stream =
        epoll_wait(streams->epoll_fd, &event, 1, 0) == 1 ? event.data.ptr : NULL;
    if (stream != NULL) {
        atomic_fetch_add(&stream->ref_count, 1);
    }
    (void)pthread_mutex_unlock(&streams->lock);
    return stream;
}

static void *run_monitor(void *ctx)
{
    struct streams *streams = ctx;
    struct pollfd fds[] = {{.fd = streams->stop_fd, .events = POLLIN},
                           {.fd = streams->epoll_fd, .events = POLLIN}};
    while (poll(fds, NK_COUNT_OF(fds), -1) < 0 || fds[0].revents == 0) {
        struct stream *stream = take_disconnected_stream(streams);
        if (stream != NULL) {
            release_stream(&stream->base);
        }
    }
    return NULL;
}

static void close_monitor_fds(struct streams *streams)
{
    if (streams->epoll_fd >= 0) {
        (void)close(streams->epoll_fd);
    }
    if (streams->stop_fd >= 0) {
        (void)close(streams->stop_fd);
    }
    streams->epoll_fd = -1;
    streams->stop_fd = -1;
}

static bool start_monitor(struct streams *streams)
{
    streams->epoll_fd = epoll_create1(EPOLL_CLOEXEC);
    streams->stop_fd = eventfd(0, EFD_CLOEXEC);
    if (streams->epoll_fd < 0 || streams->stop_fd < 0 ||
        pthread_create(&streams->monitor, NULL, run_monitor, streams) != 0) {
        close_monitor_fds(streams);
        return false;
    }
    return true;
}

/* Makes the monitor wake the stream when its client disconnects. If the process lacks the resources
 * for that, the disconnect is detected when the handler next wakes the stream. */
static void monitor_stream(struct stream *stream)
{
    struct streams *streams = stream->all;
    if (stream->is_monitored) {
        return;
    }
    (void)pthread_mutex_lock(&streams->lock);
    if (!streams->is_stopped && (streams->epoll_fd >= 0 || start_monitor(streams))) {
        struct epoll_event event = {.events = EPOLLRDHUP | EPOLLONESHOT, .data.ptr = stream};
        stream->is_monitored = epoll_ctl(streams->epoll_fd, EPOLL_CTL_ADD, stream->fd, &event) == 0;
    }
    (void)pthread_mutex_unlock(&streams->lock);
}

static void stop_monitoring_stream(struct stream *stream)
{
    if (stream->is_monitored) {
        (void)pthread_mutex_lock(&stream->all->lock);
        (void)epoll_ctl(stream->all->epoll_fd, EPOLL_CTL_DEL, stream->fd, NULL);
        (void)pthread_mutex_unlock(&stream->all->lock);
    }
}

struct streams *streams_open(size_t count_max)
{
    struct streams *streams = nk_alloc(sizeof *streams);
    *streams = (struct streams){
        .count_max = count_max, .epoll_fd = -1, .stop_fd = -1, .lock = PTHREAD_MUTEX_INITIALIZER};
    nk_shares_init(&streams->shares, NK_SHARE_ITEMS);
    return streams;
}

void streams_stop_monitor(struct streams *streams)
{
    (void)pthread_mutex_lock(&streams->lock);
    streams->is_stopped = true;
    (void)pthread_mutex_unlock(&streams->lock);
    if (streams->epoll_fd >= 0) {
        int error = eventfd_write(streams->stop_fd, 1);
        NK_ASSERT(error == 0);
        error = pthread_join(streams->monitor, NULL);
        NK_ASSERT(error == 0);
    }
}

void streams_close(struct streams **streams)
{
    close_monitor_fds(*streams);
    (void)pthread_mutex_destroy(&(*streams)->lock);
    nk_shares_deinit(&(*streams)->shares);
    nk_free(*streams);
    *streams = NULL;
}

/* ---- libmicrohttpd callbacks (HTTP thread) ---- */

static bool client_has_disconnected(const struct stream *stream)
{
    struct pollfd socket = {.fd = stream->fd, .events = POLLRDHUP};
    return poll(&socket, 1, 0) > 0;
}

static void suspend_until_woken(struct stream *stream)
{
    monitor_stream(stream);
    MHD_suspend_connection(stream->connection);
    int expected = STREAM_READING;
    if (!atomic_compare_exchange_strong(&stream->state, &expected, STREAM_SUSPENDED)) {
        MHD_resume_connection(stream->connection);
    }
}

static ssize_t read_body(void *ctx, uint64_t position, char *out, size_t capacity)
{
    (void)position;
    struct stream *stream = ctx;
    if (stream->chunk.size == 0 && !stream->is_complete) {
        (void)atomic_exchange(&stream->state, STREAM_READING);
        stream->is_complete = !stream->source.read(stream->source.ctx, &stream->chunk);
    }
    if (stream->chunk.size > 0) {
        size_t size = nk_min_size(stream->chunk.size - stream->offset, capacity);
        memcpy(out, stream->chunk.data + stream->offset, size);
        stream->offset += size;
        if (stream->offset == stream->chunk.size) {
            stream->offset = 0;
            nk_buf_deinit(&stream->chunk);
        }
        return (ssize_t)size;
    }
    if (stream->is_complete) {
        return MHD_CONTENT_READER_END_OF_STREAM;
    }
    if (client_has_disconnected(stream)) {
        return MHD_CONTENT_READER_END_WITH_ERROR;
    }
    suspend_until_woken(stream);
    return 0;
}

static void close_body(void *ctx)
{
    struct stream *stream = ctx;
    stop_monitoring_stream(stream);
    nk_buf_deinit(&stream->chunk);
    (void)pthread_mutex_lock(&stream->all->lock);
    stream->all->count--;
    nk_shares_remove(&stream->all->shares, stream->user, 1);
    (void)pthread_mutex_unlock(&stream->all->lock);
    stream->source.closed(stream->source.ctx);
    unref_stream(stream);
}

struct MHD_Response *stream_create_response(struct streams *streams, const struct link *link,
                                            nk_share_user user,
                                            const struct nk_http_stream_source *source,
                                            struct nk_http_stream **out_stream)
{
    (void)pthread_mutex_lock(&streams->lock);
    bool fits = nk_shares_allow(&streams->shares, user, 1, streams->count, streams->count_max);
    streams->count += fits;
    nk_shares_add(&streams->shares, user, fits);
    (void)pthread_mutex_unlock(&streams->lock);
    if (!fits) {
        return NULL;
    }
    struct stream *stream = nk_alloc_zero(1, sizeof *stream);
    stream->base = (struct nk_http_stream){
        .wake = wake_stream, .release = release_stream, .abort = abort_stream};
    stream->source = *source;
    stream->connection = link->connection;
    stream->fd = link->fd;
    stream->all = streams;
    stream->user = user;
    atomic_init(&stream->ref_count, 2);
    struct MHD_Response *response = MHD_create_response_from_callback(
        MHD_SIZE_UNKNOWN, BLOCK_BYTES, read_body, stream, close_body);
    NK_ASSERT(response != NULL);
    *out_stream = &stream->base;
    return response;
}
