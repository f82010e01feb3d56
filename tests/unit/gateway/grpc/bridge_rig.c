#include "tests/unit/gateway/grpc/bridge_rig.h"

#include <errno.h>
#include <gnutls/x509.h>
#include <netinet/in.h>
#include <sys/socket.h>
#include <unistd.h>

#include "services/gateway/grpc/transport/frames.h"

#define PREFACE        "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
#define HEADER_BYTES   ((size_t)9)
#define ID_BYTES       ((size_t)16)

/* The size of the frame that carries the connection ID. */
#define ID_FRAME_BYTES (HEADER_BYTES + 3 + strlen(FRAMES_ID_HEADER) + ID_BYTES)

static uint64_t read_clock(void *ctx)
{
    return ((const struct rig *)ctx)->now_us;
}

static void discard_event(void *ctx, enum nk_log_level level, const char *target,
                          const char *message, const struct nk_log_field *fields, size_t count)
{
    (void)ctx, (void)level, (void)target, (void)message, (void)fields, (void)count;
}

/* Serves a self-signed certificate for the path "cert", and its key for any other path. */
static enum nk_err read_pem(const char *path, size_t bytes_max, struct nk_buf *out,
                            struct nk_text *reason)
{
    static gnutls_datum_t texts[2];
    (void)bytes_max, (void)reason;
    if (texts[0].data == NULL) {
        gnutls_x509_privkey_t key;
        gnutls_x509_crt_t cert;
        bool ok = gnutls_x509_privkey_init(&key) == 0 && gnutls_x509_crt_init(&cert) == 0 &&
                  gnutls_x509_privkey_generate(key, GNUTLS_PK_ECDSA, 256, 0) == 0 &&
                  gnutls_x509_crt_set_key(cert, key) == 0 &&
                  gnutls_x509_crt_set_version(cert, 3) == 0 &&
                  gnutls_x509_crt_set_serial(cert, "\1", 1) == 0 &&
                  gnutls_x509_crt_set_dn(cert, "CN=test", NULL) == 0 &&
                  gnutls_x509_crt_set_activation_time(cert, 1) == 0 &&
                  gnutls_x509_crt_set_expiration_time(cert, INT32_MAX) == 0 &&
                  gnutls_x509_crt_sign2(cert, cert, key, GNUTLS_DIG_SHA256, 0) == 0 &&
                  gnutls_x509_crt_export2(cert, GNUTLS_X509_FMT_PEM, &texts[0]) == 0 &&
                  gnutls_x509_privkey_export2(key, GNUTLS_X509_FMT_PEM, &texts[1]) == 0;
        NK_ASSERT(ok);
        gnutls_x509_crt_deinit(cert);
        gnutls_x509_privkey_deinit(key);
    }
    const gnutls_datum_t *text = &texts[strcmp(path, "cert") != 0];
    nk_buf_append(out, nk_bytes_of(text->data, text->size));
    return NK_OK;
}

static void record_attached_socket(void *ctx, int fd)
{
    struct rig *rig = ctx;
    NK_ASSERT(rig->attached_fd < 0);
    rig->attached_fd = fd;
}

static void open_tls(struct rig *rig, struct nk_clock clock)
{
    char memory[256];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    rig->config.tls.cert_file = "cert";
    rig->config.tls.key_file = "key";
    rig->config.tls.client_ca_file = "";
    const struct nk_tls_options options = {&rig->config, read_pem, clock, rig->log, rig->registry};
    bool ok = nk_tls_open(&options, &rig->tls, &reason) == NK_OK &&
              gnutls_certificate_allocate_credentials(&rig->client_credentials) == 0;
    NK_ASSERT(ok);
}

void rig_open(struct rig *rig, bool has_tls)
{
    static const struct nk_clock_ops clock_ops = {read_clock, read_clock};
    static const struct nk_log_ops log_ops = {discard_event};
    const struct nk_clock clock = {&clock_ops, rig};
    *rig = (struct rig){.now_us = NK_US_PER_SEC, .log.ops = &log_ops, .attached_fd = -1};
    nk_registry_open(&rig->registry);
    nk_audit_open(&rig->log, rig->registry, &rig->audit);
    if (has_tls) {
        open_tls(rig, clock);
    }
    enum nk_err err = poller_init(&rig->poller);
    NK_ASSERT(err == NK_OK);
    connection_table_init(&rig->table, 16, 8 * NK_MIB, rig->audit);
    rig->bridge = bridge_new(&(struct bridge_options){
        &rig->poller, &rig->table, &rig->metrics, clock, rig->tls, record_attached_socket, rig});
}

void rig_close(struct rig *rig)
{
    bridge_free(rig->bridge);
    connection_table_deinit(&rig->table);
    poller_deinit(&rig->poller);
    if (rig->tls != NULL) {
        gnutls_certificate_free_credentials(rig->client_credentials);
        nk_tls_close(&rig->tls);
    }
    nk_audit_close(&rig->audit);
    nk_registry_close(&rig->registry);
}

void rig_run(struct rig *rig)
{
    /* The bound detects a socket that stays ready without progress, which would be a busy loop. */
    size_t idle_count = 0;
    for (size_t count = 0; idle_count < 2; count++) {
        NK_ASSERT(count < 10000);
        idle_count = poller_dispatch(&rig->poller) == 0 ? idle_count + 1 : 0;
        (void)bridge_tick(rig->bridge, rig->now_us);
    }
}

void rig_advance(struct rig *rig, uint64_t duration_us)
{
    rig->now_us += duration_us;
    bridge_close_expired(rig->bridge, rig->now_us);
    rig_run(rig);
}

static void perform_handshake(struct rig *rig, struct rig_socket *client)
{
    bool ok =
        gnutls_init(&client->session, GNUTLS_CLIENT | GNUTLS_NONBLOCK | GNUTLS_NO_SIGNAL) == 0 &&
        gnutls_set_default_priority(client->session) == 0 &&
        gnutls_credentials_set(client->session, GNUTLS_CRD_CERTIFICATE, rig->client_credentials) ==
            0;
    NK_ASSERT(ok);
    gnutls_transport_set_int(client->session, client->fd);
    int result;
    while ((result = gnutls_handshake(client->session)) == GNUTLS_E_AGAIN) {
        rig_run(rig);
    }
    NK_ASSERT(result == 0);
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
    enum nk_err err = bridge_add(rig->bridge, pair[1], &connection->address);
    NK_ASSERT(err == NK_OK);
    if (sends_preface) {
        if (rig->tls != NULL) {
            perform_handshake(rig, &connection->client);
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
    if (socket->session != NULL) {
        gnutls_deinit(socket->session);
    }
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
    ssize_t size = socket->session != NULL
                       ? gnutls_record_send(socket->session, bytes.data, bytes.size)
                       : send(socket->fd, bytes.data, bytes.size, MSG_NOSIGNAL);
    if (size < 0 && socket->session != NULL) {
        rig_close_socket(socket);
    }
    bytes.size = size > 0 ? (size_t)size : 0;
    nk_buf_append(&socket->sent, bytes);
    return bytes.size;
}

size_t rig_receive(struct rig_socket *socket)
{
    size_t size_before = socket->received.size;
    uint8_t data[16384];

    /* GnuTLS also returns GNUTLS_E_AGAIN after each session ticket. */
    for (int blocked_count = 0; socket->fd >= 0 && !socket->has_eof && blocked_count < 4;) {
        ssize_t size = socket->session != NULL
                           ? gnutls_record_recv(socket->session, data, sizeof data)
                           : recv(socket->fd, data, sizeof data, 0);
        if (size > 0) {
            nk_buf_append(&socket->received, nk_bytes_of(data, (size_t)size));
        } else if (socket->session != NULL ? size == GNUTLS_E_AGAIN : size < 0 && errno == EAGAIN) {
            blocked_count++;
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
    NK_ASSERT(frame[2] == ID_FRAME_BYTES - HEADER_BYTES && frame[3] == 9 && frame[4] == 4);
    bool is_valid = frames_parse_id(nk_bytes_of(frame + ID_FRAME_BYTES - ID_BYTES, ID_BYTES), &id);
    NK_ASSERT(is_valid);
    const struct bridge_client *client = bridge_find(rig->bridge, id);
    NK_ASSERT(client != NULL ? nk_endpoint_equal(&client->address, &connection->address)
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
    NK_ASSERT(nk_bytes_starts_with(sent, received));
    return verify_input(rig, connection) && sent.size == received.size;
}
