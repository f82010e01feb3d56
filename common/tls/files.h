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
    gnutls_certificate_credentials_t credentials;
};
