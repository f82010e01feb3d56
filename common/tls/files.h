#pragma once

#include <gnutls/gnutls.h>

#include "common/tls/tls.h"

enum { FILE_CHAIN, FILE_KEY, FILE_CLIENT_CA, FILE_COUNT };

struct files {
    struct nk_tls_files plain; /* first, so that a pointer to it can be cast to this struct */
    _Atomic size_t references;
    struct nk_buf texts[FILE_COUNT]; /* each with a NUL; empty: not set */
    int64_t expires_s[FILE_COUNT];   /* the first of its certificates */
    gnutls_certificate_credentials_t credentials;
};
