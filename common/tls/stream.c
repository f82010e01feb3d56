/* The server side of a TLS connection whose socket the caller reads and writes. GnuTLS's transport
 * functions use the buffers of the current call. */

#include "files.h"

#include <errno.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/units.h"

/* The maximum size of a record's plaintext (RFC 8446, section 5.1). */
#define RECORD_BYTES ((size_t)(16 * NK_KIB))

struct nk_tls_stream {
    gnutls_session_t session;
    const struct nk_tls_files *files;
    struct nk_clock clock;
    bool is_established;
    struct nk_tls_client client;

    /* The ciphertext that GnuTLS has not read yet, and the buffer for its output. */
    struct nk_bytes input;
    struct nk_buf *output;
};

static ssize_t pull_input(void *ctx, void *data, size_t capacity)
{
    struct nk_tls_stream *stream = ctx;
    size_t size = nk_min_size(capacity, stream->input.size);
    if (size == 0) {
        gnutls_transport_set_errno(stream->session, EAGAIN);
        return -1;
    }
    memcpy(data, stream->input.data, size);
    stream->input = nk_bytes_of(stream->input.data + size, stream->input.size - size);
    return (ssize_t)size;
}

static int has_input(void *ctx, unsigned timeout_ms)
{
    (void)timeout_ms;
    return ((const struct nk_tls_stream *)ctx)->input.size > 0;
}

static ssize_t push_output(void *ctx, const void *data, size_t size)
{
    nk_buf_append(((struct nk_tls_stream *)ctx)->output, nk_bytes_of(data, size));
    return (ssize_t)size;
}

struct nk_tls_stream *nk_tls_stream_new(struct nk_tls *tls)
{
    static unsigned char http2[] = "h2";
    struct nk_tls_stream *stream = nk_alloc_zero(1, sizeof *stream);
    stream->files = nk_tls_acquire(tls);
    stream->clock = tls_clock(tls);
    const struct files *files = (const struct files *)stream->files;
    gnutls_datum_t protocol = {http2, sizeof http2 - 1};
    bool is_configured =
        gnutls_init(&stream->session, GNUTLS_SERVER | GNUTLS_NONBLOCK) == 0 &&
        gnutls_priority_set(stream->session, files->priorities) == 0 &&
        gnutls_alpn_set_protocols(stream->session, &protocol, 1, GNUTLS_ALPN_MANDATORY) == 0 &&
        gnutls_session_ticket_enable_server(stream->session, &files->ticket_key) == 0;
    NK_ASSERT(is_configured);
    tls_present_certificate(files, stream->session);
    gnutls_handshake_set_timeout(stream->session, GNUTLS_INDEFINITE_TIMEOUT);
    gnutls_transport_set_ptr(stream->session, stream);
    gnutls_transport_set_pull_function(stream->session, pull_input);
    gnutls_transport_set_pull_timeout_function(stream->session, has_input);
    gnutls_transport_set_push_function(stream->session, push_output);
    return stream;
}

void nk_tls_stream_free(struct nk_tls_stream **stream)
{
    if (*stream != NULL) {
        gnutls_deinit((*stream)->session);
        nk_tls_release(&(*stream)->files);
        nk_free(*stream);
        *stream = NULL;
    }
}

const struct nk_tls_client *nk_tls_stream_client(const struct nk_tls_stream *stream)
{
    return &stream->client;
}

/* Returns whether GnuTLS needs more input. It also returns GNUTLS_E_AGAIN after a message that
 * carries no data, such as a key update. */
static bool is_starved(const struct nk_tls_stream *stream, ssize_t result)
{
    return result == GNUTLS_E_AGAIN && stream->input.size == 0;
}

static const char *describe_handshake_error(int error)
{
    switch (error) {
    case GNUTLS_E_UNEXPECTED_PACKET_LENGTH:
    case GNUTLS_E_UNEXPECTED_PACKET:
        return "the client did not start a TLS handshake";
    case GNUTLS_E_RECEIVED_DISALLOWED_NAME:
        return "the client's server name is an IPv6 address or an invalid host name";
    default:
        return gnutls_strerror(error);
    }
}

/* Continues the handshake. Returns the reason why it has failed, or NULL. */
static const char *continue_handshake(struct nk_tls_stream *stream)
{
    int result;
    do {
        result = gnutls_handshake(stream->session);
    } while (result == GNUTLS_E_AGAIN && !is_starved(stream, result));
    if (result == GNUTLS_E_AGAIN) {
        return NULL;
    }
    if (result == GNUTLS_E_FATAL_ALERT_RECEIVED) {
        const char *alert = gnutls_alert_get_name(gnutls_alert_get(stream->session));
        return alert != NULL ? alert : gnutls_strerror(result);
    }
    if (result != 0) {
        (void)gnutls_alert_send_appropriate(stream->session, result);
        return describe_handshake_error(result);
    }

    /* The certificate is verified after the handshake, so that a resumed session is checked too. */
    if (stream->files->client_ca != NULL) {
        struct nk_tls_client client;
        nk_tls_verify(stream->session, &client);
        if (client.rejection != NULL) {
            (void)gnutls_alert_send(stream->session, GNUTLS_AL_FATAL, GNUTLS_A_BAD_CERTIFICATE);
            return client.rejection;
        }
        stream->client = client;
    }
    stream->is_established = true;
    return NULL;
}

/* Decrypts all complete records. Returns false at the end of the stream or after an error, which
 * includes an attempt to renegotiate (RFC 9113, section 9.2.1). */
static bool decrypt_records(struct nk_tls_stream *stream, struct nk_buf *plaintext)
{
    for (;;) {
        nk_buf_reserve(plaintext, RECORD_BYTES);
        ssize_t result =
            gnutls_record_recv(stream->session, plaintext->data + plaintext->size, RECORD_BYTES);
        if (result > 0) {
            plaintext->size += (size_t)result;
        } else if (result != GNUTLS_E_AGAIN || is_starved(stream, result)) {
            return result == GNUTLS_E_AGAIN;
        }
    }
}

enum nk_err nk_tls_stream_receive(struct nk_tls_stream *stream, struct nk_bytes ciphertext,
                                  struct nk_buf *plaintext, struct nk_buf *reply,
                                  const char **out_rejection)
{
    stream->input = ciphertext;
    stream->output = reply;
    const char *rejection = stream->is_established ? NULL : continue_handshake(stream);
    if (stream->client.expires_ms != 0 && nk_wall_ms(&stream->clock) >= stream->client.expires_ms) {
        /* No alert is sent, because gRPC clients would fail their calls with UNKNOWN instead of
         * the retryable UNAVAILABLE. */
        rejection = "the client certificate has expired";
    }
    if (rejection != NULL) {
        *out_rejection = rejection;
        return NK_DENIED;
    }
    return !stream->is_established || decrypt_records(stream, plaintext) ? NK_OK : NK_UNAVAILABLE;
}

enum nk_err nk_tls_stream_send(struct nk_tls_stream *stream, struct nk_bytes plaintext,
                               struct nk_buf *ciphertext)
{
    NK_ASSERT(stream->is_established);
    stream->output = ciphertext;
    for (size_t at = 0; at < plaintext.size;) {
        ssize_t size =
            gnutls_record_send(stream->session, plaintext.data + at, plaintext.size - at);
        if (size <= 0) {
            return NK_UNAVAILABLE;
        }
        at += (size_t)size;
    }
    return NK_OK;
}
