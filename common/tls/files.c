#include "files.h"

#include <gnutls/x509.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/spin.h"
#include "common/base/units.h"

#define FILE_BYTES_MAX  ((size_t)NK_MIB)
#define SECONDS_PER_DAY (24 * 60 * 60)
#define FAILURES_QUIET  3 /* a certificate and its key are not replaced in one step */

static const char *const settings[FILE_COUNT] = {"tls.cert_file", "tls.key_file",
                                                 "tls.client_ca_file"};

struct nk_tls {
    struct nk_tls_options options;
    atomic_flag lock; /* protects the pointer */
    struct files *files;
    unsigned failures; /* in a row */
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
            nk_text_add(reason, " (");
            nk_text_add(reason, settings[i]);
            nk_text_add(reason, ")");
            return NK_INVALID;
        }
        nk_buf_append_u8(&files->texts[i], 0);
    }
    files->plain.chain = (const char *)files->texts[FILE_CHAIN].data;
    files->plain.key = (const char *)files->texts[FILE_KEY].data;
    files->plain.client_ca = (const char *)files->texts[FILE_CLIENT_CA].data;
    return NK_OK;
}

/* Returns an error of GnuTLS, or 0. */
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
    for (unsigned i = 0; i < count; i++) {
        int64_t expires_s = gnutls_x509_crt_get_expiration_time(certificates[i]);
        files->expires_s[file] =
            expires_s < files->expires_s[file] ? expires_s : files->expires_s[file];
        gnutls_x509_crt_deinit(certificates[i]);
    }
    gnutls_free(certificates);
    return 0;
}

static enum nk_err parse(struct files *files, struct nk_text *reason)
{
    int error = gnutls_certificate_allocate_credentials(&files->credentials);
    NK_ASSERT(error == 0);
    size_t file = FILE_CHAIN;
    error = find_expiry(files, file);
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
        nk_text_add(reason, settings[file]);
        nk_text_add(reason, file == FILE_KEY ? " must have the certificate's key as PEM, without a "
                                               "password: "
                                             : " must have certificates as PEM: ");
        nk_text_add(reason, gnutls_strerror(error));
    }
    return error < 0 ? NK_INVALID : NK_OK;
}

static bool same_texts(const struct files *a, const struct files *b)
{
    bool same = true;
    for (size_t i = 0; i < FILE_COUNT; i++) {
        same = same && nk_bytes_equal(nk_buf_bytes(&a->texts[i]), nk_buf_bytes(&b->texts[i]));
    }
    return same;
}

static void release(struct files *files)
{
    if (files != NULL && atomic_fetch_sub(&files->references, 1) == 1) {
        if (files->credentials != NULL) {
            gnutls_certificate_free_credentials(files->credentials);
        }
        for (size_t i = 0; i < FILE_COUNT; i++) {
            nk_buf_deinit(&files->texts[i]);
        }
        nk_free(files);
    }
}

static enum nk_err load(struct nk_tls *tls, struct nk_text *reason)
{
    struct files *former = tls->files;
    struct files *files = nk_alloc_zero(1, sizeof *files);
    atomic_init(&files->references, 1);
    enum nk_err err = read_texts(tls, files, reason);
    if (err != NK_OK || (former != NULL && same_texts(files, former)) ||
        (err = parse(files, reason)) != NK_OK) {
        release(files);
        return err;
    }
    files->plain.number = former != NULL ? former->plain.number + 1 : 1;
    nk_spin_lock(&tls->lock);
    tls->files = files;
    nk_spin_unlock(&tls->lock);
    release(former);
    return NK_OK;
}

static void show_days(struct nk_tls *tls)
{
    int64_t now_s = (int64_t)(nk_wall_ms(&tls->options.clock) / NK_MS_PER_SEC);
    for (size_t i = 0; i < FILE_COUNT; i++) {
        int64_t left_s = tls->files->expires_s[i] - now_s;
        nk_gauge_set(&tls->days_left[i], left_s / SECONDS_PER_DAY - (left_s < 0));
    }
}

static void add_days(struct nk_tls *tls, size_t file)
{
    struct nk_metric metric = {
        .name = "tls_certificate_days_left",
        .help = "Whole days until the first certificate of the file expires.",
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
    enum nk_err err = load(tls, reason);
    if (err != NK_OK) {
        nk_free(tls);
        return err;
    }
    show_days(tls);
    add_days(tls, FILE_CHAIN);
    if (tls->files->plain.client_ca != NULL) {
        add_days(tls, FILE_CLIENT_CA);
    }
    nk_registry_gauge(options->metrics, "tls_files_unusable",
                      "1 while the TLS files cannot be used, and former ones are.", &tls->unusable);
    *out_tls = tls;
    return NK_OK;
}

void nk_tls_close(struct nk_tls **tls)
{
    if (*tls != NULL) {
        release((*tls)->files);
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
    tls->failures = load(tls, &reason) == NK_OK ? 0 : tls->failures + 1;
    if (tls->failures == FAILURES_QUIET) {
        nk_log_error(&tls->options.log, "tls", "the TLS files cannot be used; the former ones stay",
                     NK_LOG_TEXT("reason", line));
    } else if (tls->files->plain.number != number) {
        nk_log_info(&tls->options.log, "tls", "new connections get the new TLS files",
                    NK_LOG_TEXT("cert_file", tls->options.config->tls.cert_file));
    }
    nk_gauge_set(&tls->unusable, tls->failures >= FAILURES_QUIET);
    show_days(tls);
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
    release((struct files *)(uintptr_t)*files);
    *files = NULL;
}
