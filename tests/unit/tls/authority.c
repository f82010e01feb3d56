#include "tests/unit/tls/authority.h"

#include <openssl/pem.h>
#include <openssl/x509v3.h>

#include "common/base/assert.h"

static const struct test_authority *current;

/* Serves the key for the path "key", and the certificate for any other path. */
static enum nk_err read_pem(const char *path, size_t bytes_max, struct nk_buf *out,
                            struct nk_text *reason)
{
    (void)bytes_max, (void)reason;
    BIO *text = BIO_new(BIO_s_mem());
    int is_written = strcmp(path, "key") == 0
                         ? PEM_write_bio_PrivateKey(text, current->key, NULL, NULL, 0, NULL, NULL)
                         : PEM_write_bio_X509(text, current->certificate);
    NK_ASSERT(is_written == 1);
    int size = BIO_pending(text);
    (void)BIO_read(text, nk_buf_extend(out, (size_t)size), size);
    BIO_free(text);
    return NK_OK;
}

X509 *test_authority_issue(const struct test_authority *authority, const char *name,
                           time_t expires_s, X509_EXTENSION *extension)
{
    X509 *certificate = X509_new();
    X509 *issuer = authority->certificate != NULL ? authority->certificate : certificate;
    bool ok = X509_set_version(certificate, X509_VERSION_3) == 1 &&
              X509_NAME_add_entry_by_txt(X509_get_subject_name(certificate), "CN", MBSTRING_ASC,
                                         (const unsigned char *)name, -1, -1, 0) == 1 &&
              X509_set_issuer_name(certificate, X509_get_subject_name(issuer)) == 1 &&
              ASN1_TIME_set(X509_getm_notBefore(certificate), 0) != NULL &&
              ASN1_TIME_set(X509_getm_notAfter(certificate), expires_s) != NULL &&
              X509_set_pubkey(certificate, authority->key) == 1 &&
              (extension == NULL || X509_add_ext(certificate, extension, -1) == 1) &&
              X509_sign(certificate, authority->key, EVP_sha256()) > 0;
    NK_ASSERT(ok);
    return certificate;
}

void test_authority_open(struct test_authority *authority, struct nk_clock clock,
                         bool has_client_ca)
{
    *authority = (struct test_authority){.key = EVP_PKEY_Q_keygen(NULL, NULL, "EC", "P-256"),
                                         .clients = SSL_CTX_new(TLS_client_method())};
    current = authority;
    X509_EXTENSION *is_ca = X509V3_EXT_nconf(NULL, NULL, "basicConstraints", "CA:true");
    authority->certificate = test_authority_issue(authority, "authority", INT32_MAX, is_ca);
    X509_EXTENSION_free(is_ca);
    authority->config.tls.cert_file = "certificate";
    authority->config.tls.key_file = "key";
    authority->config.tls.client_ca_file = has_client_ca ? "certificate" : "";
    nk_registry_open(&authority->metrics);
    char memory[256];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    const struct nk_tls_options options = {.config = &authority->config,
                                           .read_file = read_pem,
                                           .clock = clock,
                                           .metrics = authority->metrics};
    enum nk_err err = nk_tls_open(&options, &authority->tls, &reason);
    NK_ASSERT(err == NK_OK);
}

void test_authority_close(struct test_authority *authority)
{
    nk_tls_close(&authority->tls);
    nk_registry_close(&authority->metrics);
    SSL_CTX_free(authority->clients);
    X509_free(authority->certificate);
    EVP_PKEY_free(authority->key);
}
