#pragma once

/* A certificate authority for tests. Its own certificate is also that of the server, and all
 * certificates share one key. */

#include <openssl/ssl.h>

#include "common/tls/tls.h"

struct test_authority {
    EVP_PKEY *key;
    X509 *certificate;
    struct nk_config config;
    struct nk_registry *metrics;

    /* The server's files, and a context for clients that do not verify the server. */
    struct nk_tls *tls;
    SSL_CTX *clients;
};

/* Only one authority may be open at a time. */
void test_authority_open(struct test_authority *authority, struct nk_clock clock,
                         bool has_client_ca);
void test_authority_close(struct test_authority *authority);

/* Returns a certificate that is valid from the Unix epoch until `expires_s`. The caller frees it.
 * `extension` may be NULL. */
X509 *test_authority_issue(const struct test_authority *authority, const char *name,
                           time_t expires_s, X509_EXTENSION *extension);
