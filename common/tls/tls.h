#pragma once

/* The certificate of a gateway, read again when its files change, and the TLS sessions of its HTTP
 * port.  The only home of GnuTLS, which libmicrohttpd uses; gRPC gets the texts of the files. */

#include "common/base/buf.h"
#include "common/config/config.h"
#include "common/env/clock.h"
#include "common/env/log.h"
#include "common/observe/observe.h"

/* ---- The files ---- */

struct nk_tls;

struct nk_tls_options {
    const struct nk_config *config; /* borrowed until close */
    enum nk_err (*read_file)(const char *path, size_t bytes_max, struct nk_buf *out,
                             struct nk_text *reason);
    struct nk_clock clock;
    struct nk_log log;
    struct nk_registry *metrics; /* not rendered after close */
};

/* What the files had at one moment; the key is that of the certificate.  Constant. */
struct nk_tls_files {
    uint64_t number; /* 1, 2, 3 ... */
    const char *chain;
    const char *key;
    const char *client_ca; /* NULL: clients need no certificate */
};

/* NK_INVALID: a file cannot be read or used. */
NK_MUST_CHECK enum nk_err nk_tls_open(const struct nk_tls_options *options, struct nk_tls **out_tls,
                                      struct nk_text *reason);
void nk_tls_close(struct nk_tls **tls);

/* Reads the files.  While they cannot be used, for instance between the copying of a certificate
 * and of its key, the former ones stay.  One thread, about once a second. */
void nk_tls_refresh(struct nk_tls *tls);

/* The latest ones, until nk_tls_release.  Any thread. */
const struct nk_tls_files *nk_tls_acquire(struct nk_tls *tls);
void nk_tls_release(const struct nk_tls_files **files);

/* ---- Sessions: `session` is a gnutls_session_t, used by one thread ---- */

#define NK_TLS_PRIORITIES "NORMAL:-VERS-TLS1.0:-VERS-TLS1.1"
#define NK_TLS_NAME_SIZE  ((size_t)65)

/* Before the handshake: the session shows the certificate of `files`, which it borrows, and asks
 * for the client's if these have authorities.  It sets *established when the handshake has
 * succeeded. */
void nk_tls_serve(const struct nk_tls_files *files, void *session, bool *established);

struct nk_tls_client {
    const char *refusal;         /* a constant sentence; NULL: the certificate is valid */
    uint64_t expires_ms;         /* wall clock */
    char name[NK_TLS_NAME_SIZE]; /* its first common name; "" if it has none that fits */
};

/* Checks the client's certificate, after the handshake. */
void nk_tls_verify(void *session, struct nk_tls_client *out_client);

/* Sends what fits at once. */
void nk_tls_send(void *session, struct nk_bytes bytes);

/* For probes of the own node: sends `request` over a connection that does not block, and returns
 * how many bytes of the answer have come.  The server's certificate is not checked. */
size_t nk_tls_ask(int fd, int timeout_ms, struct nk_bytes request, char *out_answer,
                  size_t capacity);
