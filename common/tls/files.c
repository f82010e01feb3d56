#include "files.h"

#include <openssl/err.h>
#include <openssl/pem.h>
#include <time.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/units.h"
#include "common/base/user_text.h"
#include "common/service/mutex.h"

#define FILE_BYTES_MAX    ((size_t)NK_MIB)
#define SECONDS_PER_DAY   (24 * 60 * 60)

/* A certificate is about to expire during its last two weeks, as in the alert
 * NorikvCertificateExpires. For a short-lived certificate, the period is limited to the last
 * quarter of the lifetime, because issuers such as cert-manager renew it after two thirds. */
#define WARNING_S_MAX     (14 * SECONDS_PER_DAY)
#define WARNING_DIVISOR   4

/* The number of consecutive failed reloads before an error is logged. Brief failures are expected
 * because the certificate and the key are not replaced atomically. */
#define FAILURE_THRESHOLD 3

static const char *const settings[FILE_COUNT] = {"tls.cert_file", "tls.key_file",
                                                 "tls.client_ca_file"};

struct nk_tls {
    struct nk_tls_options options;
    struct nk_trust *trust;

    /* Protects the `files` pointer. */
    struct nk_mutex lock;
    struct tls_files *files;

    /* The number of consecutive failed reloads. */
    unsigned failures;

    /* The expiration time of each file that has expired or is about to expire, or 0. */
    int64_t reported_s[FILE_COUNT];
    struct nk_gauge days_left[FILE_COUNT];
    struct nk_gauge unusable;
};

static enum nk_err read_texts(const struct nk_tls *tls, struct tls_files *files,
                              struct nk_text *reason)
{
    const struct nk_config *config = tls->options.config;
    const char *paths[FILE_COUNT] = {config->tls.cert_file, config->tls.key_file,
                                     config->tls.client_ca_file};
    for (size_t i = 0; i < FILE_COUNT && paths[i][0] != '\0'; i++) {
        if (tls->options.read_file(paths[i], FILE_BYTES_MAX, &files->texts[i], reason) != NK_OK) {
            nk_text_printf(reason, " (%s)", settings[i]);
            return NK_INVALID;
        }
        nk_user_text_normalize(&files->texts[i]);
    }
    files->has_client_ca = config->tls.client_ca_file[0] != '\0';
    return NK_OK;
}

static BIO *open_text(const struct nk_buf *text)
{
    BIO *bio = BIO_new_mem_buf(text->size > 0 ? (const char *)text->data : "", (int)text->size);
    NK_ASSERT(bio != NULL);
    return bio;
}

static void record_expiry(struct tls_files *files, size_t file, const X509 *certificate)
{
    int64_t expires_s = tls_unix_time_s(X509_get0_notAfter(certificate));
    int64_t period_s =
        (expires_s - tls_unix_time_s(X509_get0_notBefore(certificate))) / WARNING_DIVISOR;
    int64_t warning_s = expires_s - (period_s < WARNING_S_MAX ? period_s : WARNING_S_MAX);
    if (expires_s < files->expires_s[file]) {
        files->expires_s[file] = expires_s;
    }
    if (warning_s < files->warning_s[file]) {
        files->warning_s[file] = warning_s;
    }
}

static bool add_certificate(struct tls_files *files, size_t file, X509 *certificate, bool is_first)
{
    SSL_CTX *context = files->context;
    if (file == FILE_CLIENT_CA) {
        return X509_add_cert(files->authorities, certificate, X509_ADD_FLAG_UP_REF) == 1 &&
               SSL_CTX_add_client_CA(context, certificate) == 1;
    }
    return is_first ? SSL_CTX_use_certificate(context, certificate) == 1
                    : SSL_CTX_add1_chain_cert(context, certificate) == 1;
}

/* The empty password prevents OpenSSL from prompting for one. */
static char no_password[] = "";

/* Adds the certificates of a file to the context. Returns false if one is invalid or there are
 * none. */
static bool load_certificates(struct tls_files *files, size_t file)
{
    files->expires_s[file] = INT64_MAX;
    files->warning_s[file] = INT64_MAX;
    BIO *text = open_text(&files->texts[file]);
    size_t count = 0;
    bool is_valid = true;
    X509 *certificate;
    while (is_valid && (certificate = PEM_read_bio_X509(text, NULL, NULL, no_password)) != NULL) {
        record_expiry(files, file, certificate);
        is_valid = add_certificate(files, file, certificate, count++ == 0);
        X509_free(certificate);
    }
    BIO_free(text);
    if (!is_valid || count == 0 || ERR_GET_REASON(ERR_peek_last_error()) != PEM_R_NO_START_LINE) {
        return false;
    }
    ERR_clear_error();
    return true;
}

static bool load_key(struct tls_files *files)
{
    BIO *text = open_text(&files->texts[FILE_KEY]);
    EVP_PKEY *key = PEM_read_bio_PrivateKey(text, NULL, NULL, no_password);
    bool is_valid = key != NULL &&
                    X509_check_private_key(SSL_CTX_get0_certificate(files->context), key) == 1 &&
                    SSL_CTX_use_PrivateKey(files->context, key) == 1;
    EVP_PKEY_free(key);
    BIO_free(text);
    return is_valid;
}

static enum nk_err parse_files(struct tls_files *files, struct nk_text *reason)
{
    tls_stream_configure(files);
    files->authorities = sk_X509_new_null();
    size_t count = files->has_client_ca ? FILE_COUNT : FILE_CLIENT_CA;
    for (size_t file = 0; file < count; file++) {
        if (file == FILE_KEY ? !load_key(files) : !load_certificates(files, file)) {
            nk_text_printf(reason, "%s must contain %s: %s", settings[file],
                           file == FILE_KEY
                               ? "the certificate's key in PEM format, without a password"
                               : "certificates in PEM format",
                           tls_take_error());
            nk_user_text_explain(nk_buf_bytes(&files->texts[file]), reason);
            return NK_INVALID;
        }
    }
    return NK_OK;
}

static bool contents_equal(const struct tls_files *a, const struct tls_files *b)
{
    bool same = true;
    for (size_t i = 0; i < FILE_COUNT; i++) {
        same = same && nk_bytes_equal(nk_buf_bytes(&a->texts[i]), nk_buf_bytes(&b->texts[i]));
    }
    return same;
}

static enum nk_err reload_files(struct nk_tls *tls, struct nk_text *reason)
{
    struct tls_files *previous = tls->files;
    struct tls_files *files = nk_alloc_zero(1, sizeof *files);
    atomic_init(&files->references, 1);
    enum nk_err err = read_texts(tls, files, reason);
    if (err != NK_OK || (previous != NULL && contents_equal(files, previous)) ||
        (err = parse_files(files, reason)) != NK_OK) {
        tls_files_release(files);
        return err;
    }
    files->number = previous != NULL ? previous->number + 1 : 1;
    if (files->has_client_ca) {
        tls_trust_set_file(tls->trust, files->authorities);
    }
    nk_mutex_lock(&tls->lock);
    tls->files = files;
    nk_mutex_unlock(&tls->lock);
    tls_files_release(previous);
    return NK_OK;
}

/* Updates the gauge of a file. If the file has expired or is about to expire, logs that once for
 * each new certificate and whenever the number of remaining days changes. */
static void check_file_expiry(struct nk_tls *tls, size_t file, const char *path)
{
    int64_t now_s = (int64_t)(nk_wall_ms(&tls->options.clock) / NK_MS_PER_SEC);
    int64_t expires_s = tls->files->expires_s[file];
    int64_t left_s = expires_s - now_s;
    int64_t days_left = left_s / SECONDS_PER_DAY - (left_s < 0);
    bool changed =
        tls->reported_s[file] != expires_s || nk_gauge_get(&tls->days_left[file]) != days_left;
    nk_gauge_set(&tls->days_left[file], days_left);
    tls->reported_s[file] = now_s >= tls->files->warning_s[file] ? expires_s : 0;
    if (tls->reported_s[file] == 0 || !changed) {
        return;
    }
    if (left_s < 0) {
        nk_log_error(&tls->options.log, "tls", "a certificate has expired",
                     NK_LOG_TEXT("setting", settings[file]), NK_LOG_TEXT("file", path));
    } else {
        nk_log_warn(&tls->options.log, "tls", "a certificate is about to expire",
                    NK_LOG_TEXT("setting", settings[file]), NK_LOG_TEXT("file", path),
                    NK_LOG_NUMBER("days_left", (uint64_t)days_left));
    }
}

static void check_expiry(struct nk_tls *tls)
{
    check_file_expiry(tls, FILE_CHAIN, tls->options.config->tls.cert_file);
    if (tls->files->has_client_ca) {
        check_file_expiry(tls, FILE_CLIENT_CA, tls->options.config->tls.client_ca_file);
    }
}

struct nk_tls_expirations nk_tls_expirations(const struct nk_tls *tls)
{
    return (struct nk_tls_expirations){(uint64_t)tls->reported_s[FILE_CHAIN],
                                       (uint64_t)tls->reported_s[FILE_CLIENT_CA]};
}

static void register_expiry_gauge(struct nk_tls *tls, size_t file)
{
    struct nk_metric metric = {
        .name = "tls_certificate_days_left",
        .help = "Number of full days until a certificate in the file expires. If the file contains "
                "several certificates, the earliest expiration date is used.",
        .labels = {{"file", settings[file] + strlen("tls.")}},
    };
    (void)nk_registry_add_gauge(tls->options.metrics, &metric, &tls->days_left[file]);
}

enum nk_err nk_tls_open(const struct nk_tls_options *options, struct nk_tls **out_tls,
                        struct nk_text *reason)
{
    struct nk_tls *tls = nk_alloc_zero(1, sizeof *tls);
    tls->options = *options;
    tls->trust = tls_trust_new();
    nk_mutex_init(&tls->lock);
    enum nk_err err = reload_files(tls, reason);
    if (err != NK_OK) {
        tls_trust_free(tls->trust);
        nk_mutex_deinit(&tls->lock);
        nk_free(tls);
        return err;
    }
    check_expiry(tls);
    register_expiry_gauge(tls, FILE_CHAIN);
    if (tls->files->has_client_ca) {
        register_expiry_gauge(tls, FILE_CLIENT_CA);
    }
    nk_registry_gauge(options->metrics, "tls_files_unusable",
                      "Whether the TLS files failed to reload (1 if so, 0 otherwise). After a "
                      "failure, the previously loaded certificates remain in use.",
                      &tls->unusable);
    *out_tls = tls;
    return NK_OK;
}

void nk_tls_close(struct nk_tls **tls)
{
    if (*tls != NULL) {
        tls_files_release((*tls)->files);
        tls_trust_free((*tls)->trust);
        nk_mutex_deinit(&(*tls)->lock);
        nk_free(*tls);
        *tls = NULL;
    }
}

struct nk_trust *nk_tls_trust(const struct nk_tls *tls)
{
    return tls->trust;
}

void nk_tls_refresh(struct nk_tls *tls)
{
    char line[1024];
    struct nk_text reason;
    nk_text_init(&reason, line, sizeof line);
    uint64_t number = tls->files->number;
    tls->failures = reload_files(tls, &reason) == NK_OK ? 0 : tls->failures + 1;
    if (tls->failures == FAILURE_THRESHOLD) {
        nk_log_error(&tls->options.log, "tls",
                     "failed to reload TLS files; keeping the current certificate",
                     NK_LOG_TEXT("reason", line));
    } else if (tls->files->number != number) {
        nk_log_info(&tls->options.log, "tls", "reloaded the TLS files",
                    NK_LOG_TEXT("cert_file", tls->options.config->tls.cert_file));
    }
    nk_gauge_set(&tls->unusable, tls->failures >= FAILURE_THRESHOLD);
    check_expiry(tls);
}

struct nk_tls_stream *nk_tls_stream_new(struct nk_tls *tls, enum nk_tls_protocol protocol)
{
    nk_mutex_lock(&tls->lock);
    struct tls_files *files = tls->files;
    atomic_fetch_add(&files->references, 1);
    nk_mutex_unlock(&tls->lock);
    return tls_stream_new(files, tls->trust, tls->options.clock, protocol);
}
