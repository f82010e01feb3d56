#include "stream.h"

#include <stdatomic.h>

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

struct stream {
    /* The part that the handler sees. It must be the first member so that pointers can be cast. */
    struct nk_http_stream base;
    struct nk_http_stream_source source;
    struct MHD_Connection *connection;
    struct exchanges *all;
    _Atomic int ref_count;
    _Atomic int state;

    /* Only the HTTP thread accesses the remaining fields. `offset` is the number of bytes of
     * `chunk` that libmicrohttpd has taken. */
    struct link *link;
    struct nk_buf chunk;
    size_t offset;
    bool is_complete;

    /* Set from the turn that has read `chunk` until read_body has seen the result. */
    bool has_read;
};

static void unref_stream(struct stream *stream)
{
    if (atomic_fetch_sub(&stream->ref_count, 1) == 1) {
        nk_free(stream);
    }
}

static void resume_stream(const struct stream *stream)
{
    MHD_resume_connection(stream->connection);
    nk_poller_wake(&stream->all->poller);
}

static void wake_stream(struct nk_http_stream *base)
{
    struct stream *stream = (struct stream *)base;
    if (atomic_exchange(&stream->state, STREAM_WOKEN) == STREAM_SUSPENDED) {
        resume_stream(stream);
    }
}

static void release_stream(struct nk_http_stream *base)
{
    wake_stream(base);
    unref_stream((struct stream *)base);
}

/* ---- libmicrohttpd callbacks (HTTP thread) ---- */

static void suspend_until_woken(struct stream *stream)
{
    MHD_suspend_connection(stream->connection);
    int expected = STREAM_READING;
    if (!atomic_compare_exchange_strong(&stream->state, &expected, STREAM_SUSPENDED)) {
        resume_stream(stream);
    }
}

static void read_chunk(struct turn *turn)
{
    struct link *link = NK_CONTAINER_OF(turn, struct link, turn);
    struct stream *stream = (struct stream *)link->stream;
    if (link->client != NULL) {
        (void)atomic_exchange(&stream->state, STREAM_READING);
        stream->is_complete = !stream->source.read(stream->source.ctx, &stream->chunk);
        link->client->output_bytes = stream->chunk.capacity;
    }
    stream->has_read = true;
    if (nk_list_linked(&turn->link)) {
        resume_stream(stream);
    }
}

static ssize_t read_body(void *ctx, uint64_t, char *out, size_t capacity)
{
    struct stream *stream = ctx;
    struct link *link = stream->link;
    if ((link->has_ended && !stream->source.is_finite) || link->client == NULL) {
        return MHD_CONTENT_READER_END_WITH_ERROR;
    }
    link->stream = &stream->base;
    if (stream->chunk.size == 0 && !stream->is_complete && !stream->has_read &&
        !turns_take(&stream->all->turns, &link->turn, read_chunk)) {
        MHD_suspend_connection(stream->connection);
        return 0;
    }
    stream->has_read = false;
    if (stream->chunk.size > 0) {
        size_t size = nk_min_size(stream->chunk.size - stream->offset, capacity);
        memcpy(out, stream->chunk.data + stream->offset, size);
        stream->offset += size;
        if (stream->offset == stream->chunk.size) {
            stream->offset = 0;
            nk_buf_deinit(&stream->chunk);
            link->client->output_bytes = 0;
        }
        return (ssize_t)size;
    }
    if (stream->is_complete) {
        return MHD_CONTENT_READER_END_OF_STREAM;
    }
    suspend_until_woken(stream);
    return 0;
}

static void close_body(void *ctx)
{
    struct stream *stream = ctx;
    nk_buf_deinit(&stream->chunk);
    stream->source.closed(stream->source.ctx);
    unref_stream(stream);
}

struct MHD_Response *stream_create_response(struct link *link, struct exchanges *all,
                                            const struct nk_http_stream_source *source,
                                            struct nk_http_stream **out_stream)
{
    struct stream *stream = nk_alloc_zero(1, sizeof *stream);
    stream->base = (struct nk_http_stream){.wake = wake_stream, .release = release_stream};
    stream->source = *source;
    stream->connection = link->connection;
    stream->all = all;
    stream->link = link;
    atomic_init(&stream->ref_count, 2);
    struct MHD_Response *response = MHD_create_response_from_callback(
        MHD_SIZE_UNKNOWN, BLOCK_BYTES, read_body, stream, close_body);
    NK_ASSERT(response != NULL);
    *out_stream = &stream->base;
    return response;
}
