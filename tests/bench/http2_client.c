#include "tests/bench/http2_client.h"

#include <arpa/inet.h>
#include <errno.h>
#include <netinet/tcp.h>
#include <stdio.h>
#include <unistd.h>

#include "common/base/units.h"

enum frame_type {
    FRAME_DATA = 0,
    FRAME_HEADERS = 1,
    FRAME_RST_STREAM = 3,
    FRAME_SETTINGS = 4,
    FRAME_PING = 6,
    FRAME_WINDOW_UPDATE = 8,
};

enum { FLAG_END_STREAM = 1, FLAG_ACK = 1, FLAG_END_HEADERS = 4 };
enum { SETTING_MAX_CONCURRENT_STREAMS = 3 };
enum { ERROR_CANCEL = 8 };
enum { FRAME_HEADER_BYTES = 9, SETTING_BYTES = 6, GRPC_PREFIX_BYTES = 5 };
enum { INITIAL_WINDOW_BYTES = 65535 };

/* The first byte of each HPACK representation (RFC 7541, section 6), and the table indexes. */
enum { HPACK_INDEXED = 0x80, HPACK_LITERAL_WITH_INDEXING = 0x40, HPACK_LITERAL = 0 };
enum { INDEX_METHOD_POST = 3, INDEX_SCHEME_HTTP = 6, INDEX_FIRST_DYNAMIC = 62 };

/* No call is queued while this much output is pending, because a call's timeout is computed when
 * the call is queued. */
#define OUTPUT_BYTES_MAX (64 * NK_KIB)
#define READ_BYTES_MAX   NK_MIB

static uint32_t get_big_endian(const uint8_t *in, size_t size)
{
    uint32_t value = 0;
    for (size_t i = 0; i < size; i++) {
        value = value << 8 | in[i];
    }
    return value;
}

static void put_big_endian(uint8_t *out, size_t size, uint64_t value)
{
    for (size_t i = size; i > 0; i--, value >>= 8) {
        out[i - 1] = (uint8_t)value;
    }
}

static void append_u32(struct nk_buf *out, uint32_t value)
{
    put_big_endian(nk_buf_extend(out, 4), 4, value);
}

/* Appends a frame header. Returns its offset, which the caller passes to end_frame after appending
 * the payload. */
static size_t begin_frame(struct nk_buf *out, enum frame_type type, uint8_t flags,
                          uint32_t stream_id)
{
    uint8_t *header = nk_buf_extend(out, FRAME_HEADER_BYTES);
    header[3] = (uint8_t)type;
    header[4] = flags;
    put_big_endian(header + 5, 4, stream_id);
    return out->size - FRAME_HEADER_BYTES;
}

static void end_frame(struct nk_buf *out, size_t offset)
{
    put_big_endian(out->data + offset, 3, out->size - offset - FRAME_HEADER_BYTES);
}

static void discard_prefix(struct nk_buf *buf, size_t size)
{
    buf->size -= size;
    memmove(buf->data, buf->data + size, buf->size);
}

bool http2_client_connect(struct http2_client *client, const char *address)
{
    char host[INET_ADDRSTRLEN];
    uint16_t port;
    struct sockaddr_in peer = {.sin_family = AF_INET};
    if (sscanf(address, "%15[^:]:%" SCNu16, host, &port) != 2 ||
        inet_pton(AF_INET, host, &peer.sin_addr) != 1) {
        errno = EINVAL;
        return false;
    }
    peer.sin_port = htons(port);
    int enabled = 1;
    client->fd = socket(AF_INET, SOCK_STREAM, 0);
    if (client->fd < 0 ||
        setsockopt(client->fd, IPPROTO_TCP, TCP_NODELAY, &enabled, sizeof enabled) != 0 ||
        connect(client->fd, (struct sockaddr *)&peer, sizeof peer) != 0) {
        return false;
    }
    client->send_window_bytes = INITIAL_WINDOW_BYTES;

    struct nk_buf *out = &client->output;
    nk_buf_append_string(out, "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n");
    end_frame(out, begin_frame(out, FRAME_SETTINGS, 0, 0));
    /* The largest possible receive window is enough for tens of millions of responses, so it is
     * never replenished. */
    size_t frame = begin_frame(out, FRAME_WINDOW_UPDATE, 0, 0);
    append_u32(out, INT32_MAX - INITIAL_WINDOW_BYTES);
    end_frame(out, frame);
    return true;
}

void http2_client_deinit(struct http2_client *client)
{
    if (client->fd >= 0) {
        (void)close(client->fd);
    }
    nk_buf_deinit(&client->input);
    nk_buf_deinit(&client->output);
}

bool http2_client_can_call(const struct http2_client *client, size_t request_bytes)
{
    return client->fd >= 0 && client->open_streams < client->streams_max &&
           client->send_window_bytes >= GRPC_PREFIX_BYTES + request_bytes &&
           client->output.size < OUTPUT_BYTES_MAX;
}

static void append_literal_header(struct nk_buf *out, uint8_t representation, const char *name,
                                  const char *value)
{
    nk_buf_append_u8(out, representation);
    nk_buf_append_u8(out, (uint8_t)strlen(name));
    nk_buf_append_string(out, name);
    nk_buf_append_u8(out, (uint8_t)strlen(value));
    nk_buf_append_string(out, value);
}

/* Appends the request headers. As in a gRPC client, only the first call spells out the constant
 * headers, so that the server's cost of parsing them is realistic. */
static void append_headers(struct http2_client *client, uint64_t timeout_ms)
{
    const char *const constant[][2] = {
        {":path", client->path},
        {":authority", "localhost"},
        {"content-type", "application/grpc"},
        {"te", "trailers"},
        {"authorization", client->authorization},
    };
    size_t count = NK_COUNT_OF(constant) - (client->authorization == NULL);
    struct nk_buf *out = &client->output;
    nk_buf_append_u8(out, HPACK_INDEXED | INDEX_METHOD_POST);
    nk_buf_append_u8(out, HPACK_INDEXED | INDEX_SCHEME_HTTP);
    for (size_t i = 0; i < count; i++) {
        if (client->headers_indexed) {
            /* The newest entry of the dynamic table has the lowest index. */
            size_t index = INDEX_FIRST_DYNAMIC + count - 1 - i;
            nk_buf_append_u8(out, (uint8_t)(HPACK_INDEXED | index));
        } else {
            append_literal_header(out, HPACK_LITERAL_WITH_INDEXING, constant[i][0], constant[i][1]);
        }
    }
    client->headers_indexed = true;

    char timeout[24];
    (void)snprintf(timeout, sizeof timeout, "%" PRIu64 "m", timeout_ms);
    append_literal_header(out, HPACK_LITERAL, "grpc-timeout", timeout);
}

void http2_client_call(struct http2_client *client, uint32_t stream_id, struct nk_bytes request,
                       uint64_t timeout_ms)
{
    struct nk_buf *out = &client->output;
    size_t frame = begin_frame(out, FRAME_HEADERS, FLAG_END_HEADERS, stream_id);
    append_headers(client, timeout_ms);
    end_frame(out, frame);

    /* A gRPC message is preceded by a compression flag and its length. */
    frame = begin_frame(out, FRAME_DATA, FLAG_END_STREAM, stream_id);
    nk_buf_append_u8(out, 0);
    append_u32(out, (uint32_t)request.size);
    nk_buf_append(out, request);
    end_frame(out, frame);

    client->open_streams++;
    client->send_window_bytes -= GRPC_PREFIX_BYTES + request.size;
}

void http2_client_cancel(struct http2_client *client, uint32_t stream_id)
{
    size_t frame = begin_frame(&client->output, FRAME_RST_STREAM, 0, stream_id);
    append_u32(&client->output, ERROR_CANCEL);
    end_frame(&client->output, frame);
}

void http2_client_release_stream(struct http2_client *client)
{
    client->open_streams--;
}

void http2_client_send(struct http2_client *client)
{
    if (client->fd < 0 || client->output.size == 0) {
        return;
    }
    /* Errors are ignored, because http2_client_receive detects a broken connection. */
    ssize_t sent =
        send(client->fd, client->output.data, client->output.size, MSG_DONTWAIT | MSG_NOSIGNAL);
    if (sent > 0) {
        discard_prefix(&client->output, (size_t)sent);
    }
}

static void apply_settings(struct http2_client *client, struct nk_bytes payload)
{
    if (client->streams_max == 0) {
        client->streams_max = UINT32_MAX;
    }
    for (size_t i = 0; i + SETTING_BYTES <= payload.size; i += SETTING_BYTES) {
        if (get_big_endian(payload.data + i, 2) == SETTING_MAX_CONCURRENT_STREAMS) {
            client->streams_max = get_big_endian(payload.data + i + 2, 4);
        }
    }
}

static void handle_frame(struct http2_client *client, const uint8_t *header,
                         struct nk_bytes payload)
{
    uint8_t type = header[3];
    uint8_t flags = header[4];
    uint32_t stream_id = get_big_endian(header + 5, 4);
    struct nk_buf *out = &client->output;
    if (type == FRAME_DATA) {
        client->on_event(client, stream_id, HTTP2_MESSAGE);
    } else if (type == FRAME_HEADERS && (flags & FLAG_END_STREAM) != 0) {
        client->on_event(client, stream_id, HTTP2_TRAILERS);
    } else if (type == FRAME_RST_STREAM) {
        client->on_event(client, stream_id, HTTP2_RESET);
    } else if (type == FRAME_WINDOW_UPDATE && stream_id == 0 && payload.size == 4) {
        client->send_window_bytes += get_big_endian(payload.data, 4);
    } else if (type == FRAME_SETTINGS && (flags & FLAG_ACK) == 0) {
        apply_settings(client, payload);
        end_frame(out, begin_frame(out, FRAME_SETTINGS, FLAG_ACK, 0));
    } else if (type == FRAME_PING && (flags & FLAG_ACK) == 0) {
        size_t frame = begin_frame(out, FRAME_PING, FLAG_ACK, 0);
        nk_buf_append(out, payload);
        end_frame(out, frame);
    }
}

void http2_client_receive(struct http2_client *client)
{
    struct nk_buf *in = &client->input;
    nk_buf_reserve(in, READ_BYTES_MAX);
    ssize_t received = recv(client->fd, in->data + in->size, READ_BYTES_MAX, MSG_DONTWAIT);
    if (received <= 0) {
        if (received == 0 || errno != EAGAIN) {
            (void)close(client->fd);
            client->fd = -1;
        }
        return;
    }
    in->size += (size_t)received;

    size_t offset = 0;
    while (in->size - offset >= FRAME_HEADER_BYTES) {
        const uint8_t *header = in->data + offset;
        size_t payload_bytes = get_big_endian(header, 3);
        if (in->size - offset < FRAME_HEADER_BYTES + payload_bytes) {
            break;
        }
        handle_frame(client, header, nk_bytes_of(header + FRAME_HEADER_BYTES, payload_bytes));
        offset += FRAME_HEADER_BYTES + payload_bytes;
    }
    discard_prefix(in, offset);
}
