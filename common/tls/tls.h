#pragma once

/* Loads the gateway's TLS files, reloads them when they change, and manages the TLS sessions of the
 * HTTP and gRPC ports. This is the only library that calls libssl. */

#include "common/base/buf.h"
#include "common/config/config.h"
#include "common/env/clock.h"
#include "common/env/log.h"
#include "common/observe/observe.h"
#include "common/tls/trust.h"

/* ---- Certificate files ---- */

struct nk_tls;

struct nk_tls_options {
    /* Must remain valid until nk_tls_close. */
    const struct nk_config *config;
    enum nk_err (*read_file)(const char *path, size_t bytes_max, struct nk_buf *out,
                             struct nk_text *reason);
    struct nk_clock clock;
    struct nk_log log;

    /* The registry must not be rendered after nk_tls_close. */
    struct nk_registry *metrics;
};

/* Loads the configured files. Returns NK_INVALID if a file is unreadable or invalid. */
enum nk_err nk_tls_open(const struct nk_tls_options *options, struct nk_tls **out_tls,
                        struct nk_text *reason);

/* All streams must have been freed. */
void nk_tls_close(struct nk_tls **tls);

/* Returns the authorities for client certificates, which are valid until nk_tls_close. */
struct nk_trust *nk_tls_trust(const struct nk_tls *tls);

/* Reloads the files if they have changed. If they are invalid, for example because the certificate
 * has been replaced but the key has not, the previous files remain in use. Call it about once per
 * second from a single thread. */
void nk_tls_refresh(struct nk_tls *tls);

/* The Unix times, in seconds, at which tls.cert_file and tls.client_ca_file expire. A time is 0
 * unless a certificate in the file has expired or is about to expire. */
struct nk_tls_expirations {
    uint64_t certificate_s;
    uint64_t client_ca_s;
};

/* Returns the expirations that nk_tls_open or the last nk_tls_refresh has found and logged. Must be
 * called on the thread that calls nk_tls_refresh. */
struct nk_tls_expirations nk_tls_expirations(const struct nk_tls *tls);

/* ---- Probes ---- */

/* Performs a TLS handshake on a non-blocking socket, sends `request` and returns the number of
 * response bytes received. It is meant only for probing the local node, and does not verify the
 * server's certificate. */
size_t nk_tls_probe(int fd, int timeout_ms, struct nk_bytes request, char *out_response,
                    size_t capacity);

/* ---- Streams ----
 *
 * A stream is the server side of a TLS 1.2 or 1.3 connection. It performs no I/O, and only one
 * thread may use it at a time. It keeps the server certificate that was current when it was
 * created, but follows the changes of the authorities for its client. */

#define NK_TLS_NAME_SIZE        (NK_COMMON_NAME_BYTES_MAX + 1)
#define NK_TLS_INVALIDATED_TEXT "the client certificate has expired, or its authority has changed"

struct nk_tls_client {
    /* If tls.client_ca_file is set and the client has no valid certificate, a static string that
     * explains why. Otherwise NULL. */
    const char *rejection;

    /* The earliest expiration time in the chain, in milliseconds since the Unix epoch, or 0 if
     * there is no valid certificate. */
    uint64_t expires_ms;

    /* The common name, or "" if it is missing, too long or not the only one. */
    char name[NK_TLS_NAME_SIZE];
    struct nk_certificate_origin origin;
};

struct nk_tls_stream;

/* The application protocol that a port prefers. If client CAs are configured, the handshake
 * requires a valid certificate if the port prefers NK_TLS_HTTP2 or ALPN selects it. Otherwise it
 * only requests a certificate, which the caller must check. */
enum nk_tls_protocol { NK_TLS_HTTP2, NK_TLS_HTTP1 };

struct nk_tls_stream *nk_tls_stream_new(struct nk_tls *tls, enum nk_tls_protocol protocol);

/* Returns whether the handshake has succeeded. */
bool nk_tls_stream_is_established(const struct nk_tls_stream *stream);

/* Returns whether the client has ended its data with close_notify. The stream can still send. */
bool nk_tls_stream_has_ended(const struct nk_tls_stream *stream);

/* Returns an upper bound on the memory that the stream holds, in bytes. */
size_t nk_tls_stream_bytes(const struct nk_tls_stream *stream);

/* Frees the stream and sets *stream to NULL. Does nothing if *stream is NULL. */
void nk_tls_stream_free(struct nk_tls_stream **stream);

/* Consumes data from the client. Appends the decrypted data to `plaintext`, and the data that must
 * be sent to the client, such as handshake messages and alerts, to `reply`.
 *
 * Returns NK_DENIED and sets *out_rejection to a static string if the handshake has failed, or if
 * the client certificate has expired or lost its authority since the handshake. Returns
 * NK_UNAVAILABLE if the client has sent an invalid record or a fatal alert. After an error, the
 * caller must discard `plaintext` and free the stream. */
enum nk_err nk_tls_stream_receive(struct nk_tls_stream *stream, struct nk_bytes ciphertext,
                                  struct nk_buf *plaintext, struct nk_buf *reply,
                                  const char **out_rejection);

/* Encrypts data and appends it to `ciphertext`. The stream must have received plaintext before.
 * Returns NK_UNAVAILABLE if the session has failed. Returns NK_DENIED if the client certificate has
 * expired or lost its authority since the handshake, because a client can present a renewed
 * certificate only on a new connection, and would treat the errors of its streams as final. */
enum nk_err nk_tls_stream_send(struct nk_tls_stream *stream, struct nk_bytes plaintext,
                               struct nk_buf *ciphertext);

/* Appends close_notify if the stream is established. The stream must not have failed. */
void nk_tls_stream_end(struct nk_tls_stream *stream, struct nk_buf *ciphertext);

/* Returns the result of verifying the client's certificate, once the stream is established. It can
 * change with each nk_tls_stream_receive. */
const struct nk_tls_client *nk_tls_stream_client(const struct nk_tls_stream *stream);
