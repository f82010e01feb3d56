#include "files.h"

#include <gnutls/x509.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/spin.h"
#include "common/base/units.h"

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

    /* Protects the `files` pointer. */
    atomic_flag lock;
    struct files *files;

    /* The number of consecutive failed reloads. */
    unsigned failures;

    /* The expiration time of each file that has expired or is about to expire, or 0. */
    int64_t reported_s[FILE_COUNT];
    struct nk_gauge days_left[FILE_COUNT];
    struct nk_gauge unusable;
};

static gnutls_datum_t datum_of(const struct nk_buf *text)
{
    return (gnutls_datum_t){text->data, (unsigned)text->size - 1};
}

static enum nk_err read_texts(const struct nk_tls *tls, struct files *files, struct nk_text *reason)
{
    const struct nk_config *config = tls->options.config;
    const char *paths[FILE_COUNT] = {config->tls.cert_file, config->tls.key_file,
                                     config->tls.client_ca_file};
    for (size_t i = 0; i < FILE_COUNT && paths[i][0] != '\0'; i++) {
        if (tls->options.read_file(paths[i], FILE_BYTES_MAX, &files->texts[i], reason) != NK_OK) {
            nk_text_printf(reason, " (%s)", settings[i]);
            return NK_INVALID;
        }
        nk_buf_append_u8(&files->texts[i], 0);
    }
    files->plain.chain = (const char *)files->texts[FILE_CHAIN].data;
    files->plain.key = (const char *)files->texts[FILE_KEY].data;
    files->plain.client_ca = (const char *)files->texts[FILE_CLIENT_CA].data;
    return NK_OK;
}

/* Records the earliest expiration time in a certificate file. Returns 0 or a GnuTLS error code. */
static int find_expiry(struct files *files, size_t file)
{
    gnutls_datum_t text = datum_of(&files->texts[file]);
    gnutls_x509_crt_t *certificates;
    unsigned count;
    int error = gnutls_x509_crt_list_import2(&certificates, &count, &text, GNUTLS_X509_FMT_PEM, 0);
    if (error < 0) {
        return error;
    }
    files->expires_s[file] = INT64_MAX;
    files->warning_s[file] = INT64_MAX;
    for (unsigned i = 0; i < count; i++) {
        int64_t expires_s = gnutls_x509_crt_get_expiration_time(certificates[i]);
        files->expires_s[file] =
            expires_s < files->expires_s[file] ? expires_s : files->expires_s[file];
        int64_t period_s =
            (expires_s - gnutls_x509_crt_get_activation_time(certificates[i])) / WARNING_DIVISOR;
        int64_t warning_s = expires_s - (period_s < WARNING_S_MAX ? period_s : WARNING_S_MAX);
        files->warning_s[file] =
            warning_s < files->warning_s[file] ? warning_s : files->warning_s[file];
        gnutls_x509_crt_deinit(certificates[i]);
    }
    gnutls_free(certificates);
    return 0;
}

static enum nk_err parse_files(struct files *files, struct nk_text *reason)
{
    bool is_initialized = gnutls_certificate_allocate_credentials(&files->credentials) == 0 &&
                          gnutls_priority_init(&files->priorities, NK_TLS_PRIORITIES, NULL) == 0 &&
                          gnutls_session_ticket_key_generate(&files->ticket_key) == 0;
    NK_ASSERT(is_initialized);
    size_t file = FILE_CHAIN;
    int error = find_expiry(files, file);
    if (error >= 0) {
        file = FILE_KEY;
        gnutls_datum_t chain = datum_of(&files->texts[FILE_CHAIN]);
        gnutls_datum_t key = datum_of(&files->texts[FILE_KEY]);
        error = gnutls_certificate_set_x509_key_mem(files->credentials, &chain, &key,
                                                    GNUTLS_X509_FMT_PEM);
    }
    if (error >= 0 && files->plain.client_ca != NULL) {
        file = FILE_CLIENT_CA;
        gnutls_datum_t authorities = datum_of(&files->texts[file]);
        error = find_expiry(files, file);
        error = error < 0 ? error
                          : gnutls_certificate_set_x509_trust_mem(files->credentials, &authorities,
                                                                  GNUTLS_X509_FMT_PEM);
    }
    if (error < 0) {
        nk_text_printf(reason, "%s%s%s", settings[file],
                       file == FILE_KEY
                           ? " must contain the certificate's key in PEM format, without a "
                             "password: "
                           : " must contain certificates in PEM format: ",
                       gnutls_strerror(error));
    }
    return error < 0 ? NK_INVALID : NK_OK;
}

static bool contents_equal(const struct files *a, const struct files *b)
{
    bool same = true;
    for (size_t i = 0; i < FILE_COUNT; i++) {
        same = same && nk_bytes_equal(nk_buf_bytes(&a->texts[i]), nk_buf_bytes(&b->texts[i]));
    }
    return same;
}

static void release_files(struct files *files)
{
    if (files != NULL && atomic_fetch_sub(&files->references, 1) == 1) {
        if (files->credentials != NULL) {
            gnutls_certificate_free_credentials(files->credentials);
            gnutls_priority_deinit(files->priorities);
            gnutls_memset(files->ticket_key.data, 0, files->ticket_key.size);
            gnutls_free(files->ticket_key.data);
        }
        for (size_t i = 0; i < FILE_COUNT; i++) {
            nk_buf_deinit(&files->texts[i]);
        }
        nk_free(files);
    }
}

static enum nk_err reload_files(struct nk_tls *tls, struct nk_text *reason)
{
    struct files *previous = tls->files;
    struct files *files = nk_alloc_zero(1, sizeof *files);
    atomic_init(&files->references, 1);
    enum nk_err err = read_texts(tls, files, reason);
    if (err != NK_OK || (previous != NULL && contents_equal(files, previous)) ||
        (err = parse_files(files, reason)) != NK_OK) {
        release_files(files);
        return err;
    }
    files->plain.number = previous != NULL ? previous->plain.number + 1 : 1;
    nk_spin_lock(&tls->lock);
    tls->files = files;
    nk_spin_unlock(&tls->lock);
    release_files(previous);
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
    if (tls->files->plain.client_ca != NULL) {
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
    atomic_flag_clear(&tls->lock);
    enum nk_err err = reload_files(tls, reason);
    if (err != NK_OK) {
        nk_free(tls);
        return err;
    }
    check_expiry(tls);
    register_expiry_gauge(tls, FILE_CHAIN);
    if (tls->files->plain.client_ca != NULL) {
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
        release_files((*tls)->files);
        nk_free(*tls);
        *tls = NULL;
    }
}

void nk_tls_refresh(struct nk_tls *tls)
{
    char line[1024];
    struct nk_text reason;
    nk_text_init(&reason, line, sizeof line);
    uint64_t number = tls->files->plain.number;
    tls->failures = reload_files(tls, &reason) == NK_OK ? 0 : tls->failures + 1;
    if (tls->failures == FAILURE_THRESHOLD) {
        nk_log_error(&tls->options.log, "tls",
                     "failed to reload TLS files; keeping the current certificate",
                     NK_LOG_TEXT("reason", line));
    } else if (tls->files->plain.number != number) {
        nk_log_info(&tls->options.log, "tls", "reloaded the TLS files",
                    NK_LOG_TEXT("cert_file", tls->options.config->tls.cert_file));
    }
    nk_gauge_set(&tls->unusable, tls->failures >= FAILURE_THRESHOLD);
    check_expiry(tls);
}

struct nk_clock tls_clock(const struct nk_tls *tls)
{
    return tls->options.clock;
}

const struct nk_tls_files *nk_tls_acquire(struct nk_tls *tls)
{
    nk_spin_lock(&tls->lock);
    struct files *files = tls->files;
    atomic_fetch_add(&files->references, 1);
    nk_spin_unlock(&tls->lock);
    return &files->plain;
}

void nk_tls_release(const struct nk_tls_files **files)
{
    release_files((struct files *)(uintptr_t)*files);
    *files = NULL;
}
