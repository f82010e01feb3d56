#include "stream.h"

#include <poll.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/units.h"

/* The size of libmicrohttpd's send buffer for HTTP/1.0, which has no chunked encoding. */
#define BLOCK_BYTES ((size_t)(4 * NK_KIB))

struct stream {
    /* The part that the handler sees. It must be the first member so that pointers can be cast. */
    struct nk_http_stream base;
    struct nk_http_stream_observer observer;
    struct MHD_Connection *connection;
    int fd;
    _Atomic size_t *open_count;
    _Atomic int ref_count;

    /* `chunk` belongs to the HTTP thread while `has_chunk` is set, and to the handler otherwise. */
    struct nk_buf chunk;
    _Atomic bool has_chunk;

    /* `last_chunk` belongs to the HTTP thread once `is_ended` is set. */
    struct nk_buf last_chunk;
    _Atomic bool is_ended;

    /* The number of bytes of the current chunk that libmicrohttpd has taken. */
    size_t offset;

    /* Set after the connection has been suspended. The thread that clears the flag resumes the
     * connection, which libmicrohttpd does not free while it is suspended. */
    _Atomic bool is_suspended;
};

static void unref_stream(struct stream *stream)
{
    if (atomic_fetch_sub(&stream->ref_count, 1) == 1) {
        nk_buf_deinit(&stream->chunk);
        nk_buf_deinit(&stream->last_chunk);
        nk_free(stream);
    }
}

static void resume_if_suspended(struct stream *stream)
{
    if (atomic_exchange(&stream->is_suspended, false)) {
        MHD_resume_connection(stream->connection);
    }
}

/* ---- Handler side ---- */

static void write_chunk(struct nk_http_stream *base, struct nk_bytes chunk)
{
    struct stream *stream = (struct stream *)base;
    NK_ASSERT(chunk.size > 0);
    NK_ASSERT(!atomic_load(&stream->has_chunk));
    nk_buf_append(&stream->chunk, chunk);
    atomic_store(&stream->has_chunk, true);
    resume_if_suspended(stream);
}

static void end_stream(struct nk_http_stream *base, struct nk_bytes last_chunk)
{
    struct stream *stream = (struct stream *)base;
    nk_buf_append(&stream->last_chunk, last_chunk);
    atomic_store(&stream->is_ended, true);
    resume_if_suspended(stream);
    unref_stream(stream);
}

/* ---- libmicrohttpd callbacks (HTTP thread) ---- */

/* Copies the next part of `chunk`, and frees the chunk when all of it has been copied. */
static ssize_t copy_from_chunk(struct stream *stream, struct nk_buf *chunk, char *out,
                               size_t capacity)
{
    size_t size = nk_min_size(chunk->size - stream->offset, capacity);
    memcpy(out, chunk->data + stream->offset, size);
    stream->offset += size;
    if (stream->offset == chunk->size) {
        stream->offset = 0;
        nk_buf_deinit(chunk);
    }
    return (ssize_t)size;
}

static bool client_has_disconnected(const struct stream *stream)
{
    struct pollfd socket = {.fd = stream->fd, .events = POLLRDHUP};
    return poll(&socket, 1, 0) > 0;
}

static ssize_t read_body(void *ctx, uint64_t position, char *out, size_t capacity)
{
    (void)position;
    struct stream *stream = ctx;

    /* Load `is_ended` first, so that a chunk written just before the end is not skipped. */
    bool is_ended = atomic_load(&stream->is_ended);
    if (atomic_load(&stream->has_chunk)) {
        ssize_t size = copy_from_chunk(stream, &stream->chunk, out, capacity);
        if (stream->chunk.size == 0) {
            atomic_store(&stream->has_chunk, false);
            stream->observer.drained(stream->observer.ctx);
        }
        return size;
    }
    if (is_ended) {
        return stream->last_chunk.size > 0
                   ? copy_from_chunk(stream, &stream->last_chunk, out, capacity)
                   : MHD_CONTENT_READER_END_OF_STREAM;
    }

    /* libmicrohttpd does not poll a suspended connection, so check for a disconnect now. */
    if (client_has_disconnected(stream)) {
        return MHD_CONTENT_READER_END_WITH_ERROR;
    }
    MHD_suspend_connection(stream->connection);
    atomic_store(&stream->is_suspended, true);
    if (atomic_load(&stream->has_chunk) || atomic_load(&stream->is_ended)) {
        resume_if_suspended(stream);
    }
    return 0;
}

static void release_body(void *ctx)
{
    struct stream *stream = ctx;
    atomic_fetch_sub(stream->open_count, 1);
    stream->observer.closed(stream->observer.ctx);
    unref_stream(stream);
}

struct MHD_Response *stream_create_response(struct MHD_Connection *connection, int fd,
                                            struct nk_bytes first_chunk,
                                            const struct nk_http_stream_observer *observer,
                                            _Atomic size_t *open_count,
                                            struct nk_http_stream **out_stream)
{
    struct stream *stream = nk_alloc_zero(1, sizeof *stream);
    stream->base = (struct nk_http_stream){.write = write_chunk, .end = end_stream};
    stream->observer = *observer;
    stream->connection = connection;
    stream->fd = fd;
    stream->open_count = open_count;
    atomic_init(&stream->ref_count, 2);
    write_chunk(&stream->base, first_chunk);
    struct MHD_Response *response = MHD_create_response_from_callback(
        MHD_SIZE_UNKNOWN, BLOCK_BYTES, read_body, stream, release_body);
    NK_ASSERT(response != NULL);
    *out_stream = &stream->base;
    return response;
}
