#pragma once

#include <openssl/ssl.h>

#include "common/tls/tls.h"

#include "verify.h"

enum { FILE_CHAIN, FILE_KEY, FILE_CLIENT_CA, FILE_COUNT };

/* An immutable snapshot of the TLS files. The key has been checked against the certificate. */
struct tls_files {
    _Atomic size_t references;

    /* The generation, which starts at 1 and increases with each reload. */
    uint64_t number;

    /* The contents of each file. A buffer is empty if its file is not configured. */
    struct nk_buf texts[FILE_COUNT];
    bool has_client_ca;

    /* The certificates of tls.client_ca_file. */
    STACK_OF(X509) * authorities;

    /* The earliest expiration time of the certificates in each file. */
    int64_t expires_s[FILE_COUNT];

    /* The time from which a certificate in each file is about to expire. */
    int64_t warning_s[FILE_COUNT];

    /* Each context has its own key for session tickets, so no session outlives its files. */
    SSL_CTX *context;
    BIO_METHOD *transport;
};

/* Drops a reference. Thread-safe. */
void tls_files_release(struct tls_files *files);

/* Implements nk_tls_stream_new, and takes over a reference to `files`. */
struct nk_tls_stream *tls_stream_new(struct tls_files *files, struct nk_trust *trust,
                                     struct nk_clock clock, enum nk_tls_protocol protocol);

/* Creates the `context` and the `transport` of streams, without any certificates. */
void tls_stream_configure(struct tls_files *files);

/* Returns a static description of this thread's oldest OpenSSL error, and clears all errors. */
const char *tls_take_error(void);
