#include "tests/unit/gateway/grpc/bridge_rig.h"

#include <errno.h>
#include <netinet/in.h>
#include <openssl/err.h>
#include <signal.h>
#include <sys/socket.h>
#include <unistd.h>

#define PREFACE        "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
#define HEADER_BYTES   ((size_t)9)
#define ID_BYTES       ((size_t)40)
#define RECORD_BYTES   ((size_t)16384)
#define GOAWAY_BYTES   (HEADER_BYTES + 8)

/* The size of the frame that carries the IDs of the connection and the stream. */
#define ID_FRAME_BYTES (HEADER_BYTES + 3 + strlen(FRAMES_ID_HEADER) + ID_BYTES)

static uint64_t read_clock(void *ctx)
{
    struct rig *rig = ctx;
    return rig->now_us += rig->us_per_clock_read;
}

static void record_attached_socket(void *ctx, int fd)
{
    struct rig *rig = ctx;
    NK_ASSERT(rig->attached_fd < 0);
    rig->attached_fd = fd;
}

/* The rig verifies that all frames are forwarded, so its connections skip the check of their first
 * request. frames_test.c tests that check. */
static void attach_grpc_connection(void *ctx, struct nk_connection *base, int fd)
{
    http2_protocol.attach(ctx, base, fd);
    ((struct http2_connection *)base->state)->frames.has_request = true;
}

void rig_open_with_limit(struct rig *rig, bool has_tls, size_t connections_max)
{
    static const struct nk_clock_ops clock_ops = {read_clock, read_clock};
    const struct nk_clock clock = {&clock_ops, rig};
    *rig = (struct rig){.now_us = NK_US_PER_SEC, .has_tls = has_tls, .attached_fd = -1};

    /* The TLS clients write to their sockets without MSG_NOSIGNAL. */
    (void)signal(SIGPIPE, SIG_IGN);
    if (has_tls) {
        test_authority_open(&rig->authority, clock, false);
    }
    enum nk_err err = nk_poller_init(&rig->poller);
    NK_ASSERT(err == NK_OK);
    rig->budget = nk_budget_new(2 * NK_MIB * connections_max, connections_max, NULL);
    http2_connections_init(&rig->connections, clock, record_attached_socket, rig);
    static struct nk_bridge_protocol protocol;
    protocol = http2_protocol;
    protocol.attach = attach_grpc_connection;
    rig->bridge = nk_bridge_new(&(struct nk_bridge_options){.protocol = &protocol,
                                                            .ctx = &rig->connections,
                                                            .poller = &rig->poller,
                                                            .budget = rig->budget,
                                                            .clock = clock,
                                                            .tls = rig->authority.tls});
}

void rig_close(struct rig *rig)
{
    nk_bridge_free(rig->bridge);
    http2_connections_deinit(&rig->connections);
    nk_budget_free(&rig->budget);
    nk_poller_deinit(&rig->poller);
    if (rig->has_tls) {
        test_authority_close(&rig->authority);
    }
}

void rig_run(struct rig *rig)
{
    /* The bound detects a socket that stays ready without progress, which would be a busy loop. */
    size_t idle_count = 0;
    for (size_t count = 0; idle_count < 2; count++) {
        NK_ASSERT(count < 10000);
        size_t work_count = nk_poller_dispatch(&rig->poller);
        work_count += nk_poller_take_wakeup(&rig->poller);
        work_count += nk_bridge_read_next(rig->bridge);
        nk_bridge_tick(rig->bridge);
        idle_count = work_count == 0 ? idle_count + 1 : 0;
    }
}

void rig_advance(struct rig *rig, uint64_t duration_us)
{
    for (uint64_t us = 0; us < duration_us; us += NK_BRIDGE_CHECK_US) {
        rig->now_us += NK_BRIDGE_CHECK_US;
        nk_bridge_check_stalls(rig->bridge, rig->now_us);
    }
    rig_run(rig);
}

bool rig_continue_handshake(struct rig *rig, struct rig_socket *client)
{
    if (client->session == NULL) {
        client->session = SSL_new(rig->authority.clients);
        (void)SSL_set_fd(client->session, client->fd);
    }
    ERR_clear_error();
    int result = SSL_connect(client->session);
    NK_ASSERT(result == 1 || SSL_get_error(client->session, result) == SSL_ERROR_WANT_READ);
    return result == 1;
}

void rig_connect(struct rig *rig, struct rig_connection *connection, uint8_t host,
                 bool sends_preface)
{
    int pair[2];
    int failed = socketpair(AF_UNIX, SOCK_STREAM | SOCK_NONBLOCK, 0, pair);
    NK_ASSERT(failed == 0);
    const struct sockaddr_in address = {.sin_family = AF_INET,
                                        .sin_addr.s_addr = htonl(0x0A000000u + host)};
    *connection = (struct rig_connection){
        .address = nk_endpoint_of(&address), .client.fd = pair[0], .server.fd = -1};
    nk_bridge_add(rig->bridge, pair[1], &connection->address);
    if (sends_preface) {
        while (rig->has_tls && !rig_continue_handshake(rig, &connection->client)) {
            rig_run(rig);
        }
        (void)rig_send(&connection->client, nk_bytes_of_string(PREFACE));
    }
    rig_run(rig);
    connection->server.fd = rig->attached_fd;
    rig->attached_fd = -1;
}

void rig_close_socket(struct rig_socket *socket)
{
    if (socket->fd >= 0) {
        (void)close(socket->fd);
        socket->fd = -1;
    }
}

static void free_socket(struct rig_socket *socket)
{
    rig_close_socket(socket);
    SSL_free(socket->session);
    nk_buf_deinit(&socket->sent);
    nk_buf_deinit(&socket->received);
}

void rig_disconnect(struct rig_connection *connection)
{
    free_socket(&connection->client);
    free_socket(&connection->server);
}

size_t rig_send(struct rig_socket *socket, struct nk_bytes bytes)
{
    if (socket->fd < 0 || bytes.size == 0) {
        return 0;
    }
    ssize_t size = socket->session != NULL ? SSL_write(socket->session, bytes.data,
                                                       (int)nk_min_size(bytes.size, RECORD_BYTES))
                                           : send(socket->fd, bytes.data, bytes.size, MSG_NOSIGNAL);
    if (size <= 0 && socket->session != NULL) {
        rig_close_socket(socket);
    }
    bytes.size = size > 0 ? (size_t)size : 0;
    nk_buf_append(&socket->sent, bytes);
    return bytes.size;
}

size_t rig_receive(struct rig_socket *socket)
{
    size_t size_before = socket->received.size;
    uint8_t data[RECORD_BYTES];
    while (socket->fd >= 0 && !socket->has_eof) {
        ERR_clear_error();
        ssize_t size = socket->session != NULL ? SSL_read(socket->session, data, sizeof data)
                                               : recv(socket->fd, data, sizeof data, 0);
        if (size > 0) {
            nk_buf_append(&socket->received, nk_bytes_of(data, (size_t)size));
        } else if (socket->session != NULL
                       ? SSL_get_error(socket->session, (int)size) == SSL_ERROR_WANT_READ
                       : size < 0 && errno == EAGAIN) {
            break;
        } else {
            socket->has_eof = true;
        }
    }
    return socket->received.size - size_before;
}

static void verify_id_frame(const struct rig *rig, const struct rig_connection *connection,
                            const uint8_t *frame)
{
    uint64_t id = 0;
    uint32_t stream = 0;
    NK_ASSERT(frame[2] == ID_FRAME_BYTES - HEADER_BYTES && frame[3] == 9 && frame[4] == 4);
    bool is_valid =
        frames_parse_id(nk_bytes_of(frame + ID_FRAME_BYTES - ID_BYTES, ID_BYTES), &id, &stream);
    NK_ASSERT(is_valid && memcmp(frame + 5, &(uint32_t){htonl(stream)}, sizeof stream) == 0);
    const struct http2_connection *found = http2_connections_find(&rig->connections, id);
    NK_ASSERT(found != NULL ? nk_endpoint_equal(&found->base->peer, &connection->address)
                            : connection->server.fd < 0);
}

/* Compares the frames that the server has received with those that the client has sent. Returns
 * whether all complete frames have arrived. */
static bool verify_input(const struct rig *rig, const struct rig_connection *connection)
{
    const struct nk_buf *sent = &connection->client.sent;
    const struct nk_buf *received = &connection->server.received;
    size_t received_at = strlen(PREFACE);
    for (size_t at = strlen(PREFACE); at + HEADER_BYTES <= sent->size;) {
        const uint8_t *frame = sent->data + at;
        size_t size = HEADER_BYTES + ((size_t)frame[0] << 16 | (size_t)frame[1] << 8 | frame[2]);
        bool ends_block = (frame[3] == 1 || frame[3] == 9) && (frame[4] & 4) != 0;
        size_t forwarded_size = size + (ends_block ? ID_FRAME_BYTES : 0);
        if (received_at + forwarded_size > received->size) {
            return at + size > sent->size;
        }
        NK_ASSERT(at + size <= sent->size);
        const uint8_t *copy = received->data + received_at;
        NK_ASSERT(memcmp(copy, frame, 4) == 0 && copy[4] == frame[4] - (ends_block ? 4 : 0));
        NK_ASSERT(copy[5] == (frame[5] & 0x7F) && memcmp(copy + 6, frame + 6, size - 6) == 0);
        if (ends_block) {
            NK_ASSERT(memcmp(copy + size + 5, copy + 5, 4) == 0);
            verify_id_frame(rig, connection, copy + size);
        }
        at += size;
        received_at += forwarded_size;
    }
    return true;
}

bool rig_verify(const struct rig *rig, const struct rig_connection *connection)
{
    struct nk_bytes sent = nk_buf_bytes(&connection->server.sent);
    struct nk_bytes received = nk_buf_bytes(&connection->client.received);
    if (!nk_bytes_starts_with(sent, received)) {
        NK_ASSERT(received.size >= GOAWAY_BYTES);
        received.size -= GOAWAY_BYTES;
        NK_ASSERT(memcmp(received.data + received.size, "\0\0\10\7", 4) == 0);
        NK_ASSERT(nk_bytes_starts_with(sent, received));
    }
    return verify_input(rig, connection) && sent.size == received.size;
}
