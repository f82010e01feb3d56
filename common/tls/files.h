#pragma once

#include <gnutls/gnutls.h>

#include "common/tls/tls.h"

enum { FILE_CHAIN, FILE_KEY, FILE_CLIENT_CA, FILE_COUNT };

struct files {
    /* Must be the first member so that pointers can be cast. */
    struct nk_tls_files plain;
    _Atomic size_t references;

    /* The NUL-terminated contents of each file. A buffer is empty if its file is not configured. */
    struct nk_buf texts[FILE_COUNT];

    /* The earliest expiration time of the certificates in each file. */
    int64_t expires_s[FILE_COUNT];

    /* The time from which a certificate in each file is about to expire. */
    int64_t warning_s[FILE_COUNT];
    gnutls_certificate_credentials_t credentials;
    gnutls_priority_t priorities;

    /* Encrypts session tickets. A reload replaces it, so no session outlives its files. */
    gnutls_datum_t ticket_key;
};

struct nk_clock tls_clock(const struct nk_tls *tls);

/* Makes a server session present the certificate, and request one if there are client CAs. */
void tls_present_certificate(const struct files *files, gnutls_session_t session);
