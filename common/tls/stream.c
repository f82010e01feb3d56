/* The server side of a TLS connection whose socket the caller reads and writes. OpenSSL reads and
 * writes the buffers of the current call through a BIO that holds no data itself. */

#include "files.h"

#include <openssl/err.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/units.h"

/* The maximum size of a record's plaintext (RFC 8446, section 5.1). */
#define RECORD_BYTES        ((size_t)(16 * NK_KIB))

/* The maximum size of a client's certificates. Any message of this size fits in the buffer that
 * OpenSSL has allocated for the handshake. */
#define CHAIN_BYTES_MAX     ((long)(16 * NK_KIB))

/* The measured memory of OpenSSL 3.0 for a session, for a partial record and for an unfinished
 * handshake. OpenSSL allocates the declared size of a ClientHello when its header arrives. */
#define SESSION_BYTES       ((size_t)(18 * NK_KIB))
#define PARTIAL_BYTES       ((size_t)(18 * NK_KIB))
#define HANDSHAKE_BYTES     ((size_t)(72 * NK_KIB))
#define PARTIAL_HELLO_BYTES ((size_t)(176 * NK_KIB))

/* The memory that OpenSSL keeps for each byte of a client's handshake messages, and in addition for
 * each byte of ASN.1 that no CA of the operator has signed. Each element of two bytes is a heap
 * object. */
#define MESSAGE_FACTOR      12
#define ASN1_FACTOR         64

/* The part of a handshake that a session ticket preserves. Only this process can decrypt it. */
struct ticket {
    bool was_requested;
    struct tls_verdict verdict;
};

struct nk_tls_stream {
    SSL *session;
    struct tls_files *files;
    struct nk_trust *trust;
    struct nk_clock clock;
    enum nk_tls_protocol protocol;
    bool has_received;
    bool is_established;

    /* `client` is derived from `verdict`. */
    struct tls_verdict verdict;
    struct nk_tls_client client;

    /* The memory that depends on the client's handshake messages. */
    size_t parsed_bytes;

    /* The ciphertext that OpenSSL has not read yet, and the buffer for its output. */
    struct nk_bytes input;
    struct nk_buf *output;
};

static const char certificate_required[] = "a client certificate is required";

/* ---- The transport ---- */

static int read_input(BIO *bio, char *data, size_t capacity, size_t *out_size)
{
    struct nk_tls_stream *stream = BIO_get_data(bio);
    size_t size = nk_min_size(capacity, stream->input.size);
    BIO_clear_retry_flags(bio);
    *out_size = size;
    if (size == 0) {
        BIO_set_retry_read(bio);
        return 0;
    }
    memcpy(data, stream->input.data, size);
    stream->input = nk_bytes_of(stream->input.data + size, stream->input.size - size);
    stream->parsed_bytes += stream->is_established ? 0 : size * MESSAGE_FACTOR;
    return 1;
}

static int write_output(BIO *bio, const char *data, size_t size, size_t *out_size)
{
    nk_buf_append(((struct nk_tls_stream *)BIO_get_data(bio))->output, nk_bytes_of(data, size));
    *out_size = size;
    return 1;
}

static long control_transport(BIO *bio, int command, long number, void *pointer)
{
    (void)bio, (void)number, (void)pointer;
    return command == BIO_CTRL_FLUSH;
}

/* ---- Client certificates ---- */

static bool has_certificate(const struct tls_verdict *verdict)
{
    return verdict->expires_ms != 0 || verdict->error != X509_V_OK;
}

/* An invalid certificate excludes its client only if tls.client_ca_file is set. Otherwise, the
 * client may still have a token. */
static void set_verdict(struct nk_tls_stream *stream, struct tls_verdict verdict)
{
    stream->verdict = verdict;
    stream->client =
        (struct nk_tls_client){.expires_ms = verdict.expires_ms, .origin = verdict.origin};
    memcpy(stream->client.name, verdict.name, sizeof verdict.name);
    if (stream->files->has_client_ca && verdict.expires_ms == 0) {
        stream->client.rejection =
            has_certificate(&verdict) ? verdict.origin.defect : certificate_required;
    }
}

/* Verifies the certificates of a full handshake. The client has proven that it has the key only
 * when the handshake has finished. */
static int verify_chain(X509_STORE_CTX *store, void *)
{
    SSL *session = X509_STORE_CTX_get_ex_data(store, SSL_get_ex_data_X509_STORE_CTX_idx());
    struct nk_tls_stream *stream = SSL_get_app_data(session);
    set_verdict(stream,
                tls_verify(stream->trust, stream->clock, SSL_get_security_level(session),
                           X509_STORE_CTX_get0_cert(store), X509_STORE_CTX_get0_untrusted(store)));
    stream->parsed_bytes += stream->verdict.foreign_bytes * ASN1_FACTOR;
    X509_STORE_CTX_set_error(store, stream->verdict.error);
    return stream->verdict.error == X509_V_OK ||
           (SSL_get_verify_mode(session) & SSL_VERIFY_FAIL_IF_NO_PEER_CERT) == 0;
}

/* Returns the source of the issuer if the verdict holds without another verification, and otherwise
 * NK_ISSUER_NONE. No new authority can come between a certificate and its direct signer,
 * but the authority above a stored intermediate can leave tls.client_ca_file. */
static enum nk_issuer_source confirm_issuer(const struct nk_tls_stream *stream,
                                            const struct tls_verdict *verdict)
{
    bool has_root_in_file =
        verdict->origin.source == NK_ISSUER_STORED && verdict->origin.is_below_file;
    return verdict->expires_ms != 0 && verdict->is_direct && !has_root_in_file
               ? tls_trust_source(stream->trust, verdict->origin.fingerprint)
               : NK_ISSUER_NONE;
}

/* Updates the verdict of an established stream if the authorities have changed, so that a client
 * that connected before its user was added need not reconnect. Returns a reason to close the
 * connection if its open calls may rely on a verdict that no longer holds, and otherwise NULL. */
static const char *review_verdict(struct nk_tls_stream *stream)
{
    uint64_t generation = tls_trust_generation(stream->trust);
    if (!has_certificate(&stream->verdict) || stream->verdict.generation == generation) {
        return NULL;
    }
    const struct tls_verdict old = stream->verdict;
    struct tls_verdict next = old;
    next.generation = generation;
    next.origin.source = confirm_issuer(stream, &old);
    if (next.origin.source == NK_ISSUER_NONE) {
        next = tls_verify(stream->trust, stream->clock, SSL_get_security_level(stream->session),
                          SSL_get0_peer_certificate(stream->session),
                          SSL_get_peer_cert_chain(stream->session));
    }
    bool is_revoked =
        next.expires_ms == 0
            ? stream->files->has_client_ca
            : memcmp(old.origin.fingerprint, next.origin.fingerprint, NK_FINGERPRINT_BYTES) != 0 ||
                  (old.origin.source == NK_ISSUER_IN_FILE &&
                   next.origin.source != NK_ISSUER_IN_FILE) ||
                  (old.origin.is_below_file && !next.origin.is_below_file);
    if (old.expires_ms != 0 && is_revoked) {
        return "the authority of the client certificate has changed or has been removed";
    }
    set_verdict(stream, next);
    return NULL;
}

/* ---- Session tickets ---- */

static int fill_ticket(SSL *session, void *)
{
    const struct nk_tls_stream *stream = SSL_get_app_data(session);
    const struct ticket ticket = {(SSL_get_verify_mode(session) & SSL_VERIFY_PEER) != 0,
                                  stream->verdict};
    return SSL_session_reused(session) == 1 ||
           SSL_SESSION_set1_ticket_appdata(SSL_get_session(session), &ticket, sizeof ticket) == 1;
}

static struct ticket read_ticket(SSL_SESSION *session)
{
    struct ticket ticket = {0};
    void *data;
    size_t size;
    if (SSL_SESSION_get0_ticket_appdata(session, &data, &size) == 1 && size == sizeof ticket) {
        memcpy(&ticket, data, size);
    }
    return ticket;
}

/* Returns whether a full handshake would have the result in the ticket. A ticket lacks the
 * intermediate certificates, so a chain that needs them could not be reviewed later. */
static bool is_ticket_current(const struct nk_tls_stream *stream, struct ticket ticket)
{
    if (has_certificate(&ticket.verdict)) {
        return nk_wall_ms(&stream->clock) < ticket.verdict.expires_ms &&
               ticket.verdict.origin.source != NK_ISSUER_NONE &&
               confirm_issuer(stream, &ticket.verdict) == ticket.verdict.origin.source;
    }
    return !stream->files->has_client_ca &&
           (ticket.was_requested || (SSL_get_verify_mode(stream->session) & SSL_VERIFY_PEER) == 0);
}

static SSL_TICKET_RETURN check_ticket(SSL *session, SSL_SESSION *ticket, const unsigned char *key,
                                      size_t key_size, SSL_TICKET_STATUS status, void *ctx)
{
    (void)key, (void)key_size, (void)ctx;
    bool is_usable = (status == SSL_TICKET_SUCCESS || status == SSL_TICKET_SUCCESS_RENEW) &&
                     is_ticket_current(SSL_get_app_data(session), read_ticket(ticket));
    return !is_usable                     ? SSL_TICKET_RETURN_IGNORE_RENEW
           : status == SSL_TICKET_SUCCESS ? SSL_TICKET_RETURN_USE
                                          : SSL_TICKET_RETURN_USE_RENEW;
}

/* ---- The handshake ---- */

/* Accounts for the extensions of a ClientHello that OpenSSL decodes as ASN.1. */
static int measure_hello(SSL *session, int *out_alert, void *ctx)
{
    (void)out_alert, (void)ctx;
    static const unsigned types[] = {TLSEXT_TYPE_certificate_authorities,
                                     TLSEXT_TYPE_status_request};
    struct nk_tls_stream *stream = SSL_get_app_data(session);
    for (size_t i = 0; i < NK_COUNT_OF(types); i++) {
        const unsigned char *data;
        size_t size;
        if (SSL_client_hello_get0_ext(session, types[i], &data, &size) == 1) {
            stream->parsed_bytes += size * ASN1_FACTOR;
        }
    }
    return SSL_CLIENT_HELLO_SUCCESS;
}

/* A gRPC connection lasts long, so it is asked for a certificate even before there are issuers. A
 * browser is not, because it might prompt its user. */
static void request_certificate(struct nk_tls_stream *stream, enum nk_tls_protocol protocol)
{
    bool has_file = stream->files->has_client_ca;
    bool has_issuers = tls_trust_may_have_issuers(stream->trust);
    if (has_file || has_issuers || protocol == NK_TLS_HTTP2) {
        int required = has_file && protocol == NK_TLS_HTTP2 ? SSL_VERIFY_FAIL_IF_NO_PEER_CERT : 0;
        SSL_set_verify(stream->session, SSL_VERIFY_PEER | required, NULL);
    }

    /* The stored issuers are too many to name, and would reveal the tenants. Some clients withhold
     * a certificate whose authority is missing from the list, but not if the list is empty. */
    if (has_issuers) {
        SSL_set_client_CA_list(stream->session, sk_X509_NAME_new_null());
    }
}

/* Selects the port's own protocol if the client offers it, and otherwise the other protocol. */
static int select_protocol(SSL *session, const unsigned char **out_name, unsigned char *out_size,
                           const unsigned char *offered, unsigned offered_size, void *)
{
    struct nk_tls_stream *stream = SSL_get_app_data(session);
    bool is_http2 = stream->protocol == NK_TLS_HTTP2;
    struct nk_bytes wanted =
        nk_bytes_of_string(is_http2 ? "\2h2\10http/1.1\10http/1.0" : "\10http/1.1\10http/1.0\2h2");
    unsigned char *name;
    if (SSL_select_next_proto(&name, out_size, wanted.data, (unsigned)wanted.size, offered,
                              offered_size) != OPENSSL_NPN_NEGOTIATED) {
        return is_http2 ? SSL_TLSEXT_ERR_ALERT_FATAL : SSL_TLSEXT_ERR_NOACK;
    }
    if (nk_bytes_equal(nk_bytes_of(name, *out_size), nk_bytes_of_string("h2"))) {
        request_certificate(stream, NK_TLS_HTTP2);
    }
    *out_name = name;
    return SSL_TLSEXT_ERR_OK;
}

void tls_stream_configure(struct tls_files *files)
{
    static const unsigned char session_context[] = "norikv";
    SSL_CTX *context = files->context = SSL_CTX_new(TLS_server_method());
    BIO_METHOD *transport = files->transport = BIO_meth_new(BIO_TYPE_SOURCE_SINK, "norikv");

    /* All cipher suites have forward secrecy and AEAD. Finite field groups are excluded because a
     * client could make the server spend far more CPU time on them. ML-KEM needs OpenSSL 3.5. */
    bool is_configured =
        context != NULL && transport != NULL && BIO_meth_set_read_ex(transport, read_input) == 1 &&
        BIO_meth_set_write_ex(transport, write_output) == 1 &&
        BIO_meth_set_ctrl(transport, control_transport) == 1 &&
        SSL_CTX_set_min_proto_version(context, TLS1_2_VERSION) == 1 &&
        SSL_CTX_set_cipher_list(context, "ECDHE+AESGCM:ECDHE+CHACHA20") == 1 &&
        (SSL_CTX_set1_groups_list(context, "X25519MLKEM768:X25519:P-256:P-384:P-521") == 1 ||
         SSL_CTX_set1_groups_list(context, "X25519:P-256:P-384:P-521") == 1) &&
        SSL_CTX_set_session_id_context(context, session_context, sizeof session_context) == 1 &&
        SSL_CTX_set_num_tickets(context, 1) == 1 &&
        SSL_CTX_set_session_ticket_cb(context, fill_ticket, check_ticket, NULL) == 1;
    NK_ASSERT(is_configured);
    ERR_clear_error();
    (void)SSL_CTX_set_options(context, SSL_OP_NO_RENEGOTIATION);
    (void)SSL_CTX_set_mode(context, SSL_MODE_RELEASE_BUFFERS | SSL_MODE_NO_AUTO_CHAIN);
    (void)SSL_CTX_set_session_cache_mode(context, SSL_SESS_CACHE_OFF);
    (void)SSL_CTX_set_max_cert_list(context, CHAIN_BYTES_MAX);
    SSL_CTX_set_cert_verify_callback(context, verify_chain, NULL);
    SSL_CTX_set_client_hello_cb(context, measure_hello, NULL);
    SSL_CTX_set_alpn_select_cb(context, select_protocol, NULL);
}

/* Responds to a client that has sent plaintext, for which OpenSSL would send nothing. Our gRPC
 * clients recognize TLS by an alert. An HTTP client receives an error that it can display. */
static void respond_to_plaintext(const struct nk_tls_stream *stream)
{
    static const uint8_t alert[] = {
        SSL3_RT_ALERT, 3, 3, 0, 2, SSL3_AL_FATAL, SSL3_AD_UNEXPECTED_MESSAGE};
    static const char head[] = "HTTP/1.1 400 Bad Request\r\n"
                               "Connection: close\r\n"
                               "Content-Type: application/json\r\n"
                               "Content-Length: 81\r\n\r\n";
    static const char body[] =
        "{\"error\":\"this port requires TLS; use an https:// URL\",\"code\":\"INVALID_ARGUMENT\"}";
    static_assert(sizeof body - 1 == 81, "Content-Length must match the body");
    if (stream->protocol == NK_TLS_HTTP2) {
        nk_buf_append(stream->output, nk_bytes_of(alert, sizeof alert));
    } else {
        nk_buf_append_string(stream->output, head);
        nk_buf_append_string(stream->output, body);
    }
}

/* Continues the handshake. Returns the reason why it has failed, or NULL. */
static const char *continue_handshake(struct nk_tls_stream *stream)
{
    if (!stream->has_received && stream->input.size > 0 &&
        stream->input.data[0] != SSL3_RT_HANDSHAKE) {
        respond_to_plaintext(stream);
        return "the client did not start a TLS handshake";
    }
    stream->has_received |= stream->input.size > 0;
    int result = SSL_accept(stream->session);
    if (result != 1) {
        if (SSL_get_error(stream->session, result) == SSL_ERROR_WANT_READ) {
            return NULL;
        }
        if (ERR_GET_REASON(ERR_peek_error()) == SSL_R_PEER_DID_NOT_RETURN_A_CERTIFICATE) {
            stream->client.rejection = certificate_required;
        }
        const char *error = tls_take_error();
        return stream->client.rejection != NULL ? stream->client.rejection : error;
    }
    if (SSL_session_reused(stream->session) == 1) {
        stream->verdict = read_ticket(SSL_get_session(stream->session)).verdict;
        stream->parsed_bytes += stream->verdict.foreign_bytes * ASN1_FACTOR;
    }
    set_verdict(stream, stream->verdict);
    stream->is_established = true;
    return NULL;
}

/* ---- Streams ---- */

struct nk_tls_stream *tls_stream_new(struct tls_files *files, struct nk_trust *trust,
                                     struct nk_clock clock, enum nk_tls_protocol protocol)
{
    struct nk_tls_stream *stream = nk_alloc_zero(1, sizeof *stream);
    stream->files = files;
    stream->trust = trust;
    stream->clock = clock;
    stream->protocol = protocol;
    stream->session = SSL_new(stream->files->context);
    BIO *bio = BIO_new(stream->files->transport);
    NK_ASSERT(stream->session != NULL && bio != NULL);
    BIO_set_data(bio, stream);
    BIO_set_init(bio, 1);
    SSL_set_bio(stream->session, bio, bio);
    int is_stored = SSL_set_app_data(stream->session, stream);
    NK_ASSERT(is_stored == 1);
    request_certificate(stream, protocol);
    return stream;
}

void nk_tls_stream_free(struct nk_tls_stream **stream)
{
    if (*stream != NULL) {
        SSL_free((*stream)->session);
        tls_files_release((*stream)->files);
        nk_free(*stream);
        *stream = NULL;
    }
}

bool nk_tls_stream_is_established(const struct nk_tls_stream *stream)
{
    return stream->is_established;
}

bool nk_tls_stream_has_ended(const struct nk_tls_stream *stream)
{
    return (SSL_get_shutdown(stream->session) & SSL_RECEIVED_SHUTDOWN) != 0;
}

const struct nk_tls_client *nk_tls_stream_client(const struct nk_tls_stream *stream)
{
    return &stream->client;
}

size_t nk_tls_stream_bytes(const struct nk_tls_stream *stream)
{
    const SSL *session = stream->session;
    const struct nk_buf *texts = stream->files->texts;
    size_t bytes = SESSION_BYTES + stream->parsed_bytes;
    if (stream->has_received && SSL_in_init(session)) {
        /* The buffers also hold the server's certificates and the names of the client CAs. */
        return bytes + HANDSHAKE_BYTES + 2 * (texts[FILE_CHAIN].size + texts[FILE_CLIENT_CA].size) +
               (SSL_get_state(session) == TLS_ST_SR_CLNT_HELLO ? PARTIAL_HELLO_BYTES : 0);
    }
    bool is_between_records =
        !SSL_has_pending(session) && strcmp(SSL_rstate_string(session), "RH") == 0;
    return bytes + (is_between_records ? 0 : PARTIAL_BYTES);
}

static bool has_certificate_expired(const struct nk_tls_stream *stream)
{
    return stream->client.expires_ms != 0 &&
           nk_wall_ms(&stream->clock) >= stream->client.expires_ms;
}

/* Decrypts all complete records. Returns false after an error. */
static bool decrypt_records(struct nk_tls_stream *stream, struct nk_buf *plaintext)
{
    int result;
    do {
        nk_buf_reserve(plaintext, RECORD_BYTES);
        result = SSL_read(stream->session, plaintext->data + plaintext->size, RECORD_BYTES);
        plaintext->size += result > 0 ? (size_t)result : 0;
    } while (result > 0);
    int error = SSL_get_error(stream->session, result);
    return error == SSL_ERROR_WANT_READ || error == SSL_ERROR_ZERO_RETURN;
}

enum nk_err nk_tls_stream_receive(struct nk_tls_stream *stream, struct nk_bytes ciphertext,
                                  struct nk_buf *plaintext, struct nk_buf *reply,
                                  const char **out_rejection)
{
    stream->input = ciphertext;
    stream->output = reply;
    ERR_clear_error();
    const char *rejection =
        stream->is_established ? review_verdict(stream) : continue_handshake(stream);
    if (has_certificate_expired(stream)) {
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
    if (has_certificate_expired(stream) ||
        (stream->client.expires_ms != 0 && review_verdict(stream) != NULL)) {
        return NK_DENIED;
    }
    stream->input = (struct nk_bytes){0};
    stream->output = ciphertext;
    size_t size;
    bool is_sent = plaintext.size == 0 ||
                   SSL_write_ex(stream->session, plaintext.data, plaintext.size, &size) == 1;
    return is_sent ? NK_OK : NK_UNAVAILABLE;
}

void nk_tls_stream_end(struct nk_tls_stream *stream, struct nk_buf *ciphertext)
{
    if (stream->is_established) {
        stream->output = ciphertext;
        (void)SSL_shutdown(stream->session);
    }
}
