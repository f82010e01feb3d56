#include "services/ctl/client/http.h"

#include <curl/curl.h>
#include <stdio.h>

#include "common/base/units.h"

static size_t append_body(char *data, size_t size, size_t count, void *out)
{
    nk_buf_append(out, nk_bytes_of(data, size * count));
    return size * count;
}

static void set_pem(CURL *transfer, CURLoption option, const struct nk_buf *text)
{
    if (text->size > 0) {
        struct curl_blob blob = {text->data, text->size - 1, CURL_BLOB_COPY};
        (void)curl_easy_setopt(transfer, option, &blob);
    }
}

static unsigned perform_get(const struct credentials *credentials, const char *url,
                            uint64_t timeout_ms, struct nk_buf *out, struct nk_text *reason)
{
    char header[sizeof "Authorization: " + sizeof credentials->authorization];
    (void)snprintf(header, sizeof header, "Authorization: %s", credentials->authorization);

    /* libcurl omits a header whose value is empty. */
    struct curl_slist *headers = curl_slist_append(NULL, header);
    CURL *transfer = curl_easy_init();
    (void)curl_easy_setopt(transfer, CURLOPT_URL, url);

    /* Ignore proxies from the environment. */
    (void)curl_easy_setopt(transfer, CURLOPT_PROXY, "");

    /* For libcurl, a timeout of 0 would mean no limit. */
    (void)curl_easy_setopt(transfer, CURLOPT_TIMEOUT_MS, (long)nk_max_u64(timeout_ms, 1));
    char error[CURL_ERROR_SIZE] = "";
    (void)curl_easy_setopt(transfer, CURLOPT_ERRORBUFFER, error);
    (void)curl_easy_setopt(transfer, CURLOPT_HTTPHEADER, headers);
    (void)curl_easy_setopt(transfer, CURLOPT_WRITEFUNCTION, append_body);
    (void)curl_easy_setopt(transfer, CURLOPT_WRITEDATA, out);
    set_pem(transfer, CURLOPT_CAINFO_BLOB, &credentials->ca);

    /* By default, libcurl also trusts the CAs in the system's certificate directory. */
    if (credentials->ca.size > 0) {
        (void)curl_easy_setopt(transfer, CURLOPT_CAPATH, (char *)NULL);
    }
    set_pem(transfer, CURLOPT_SSLCERT_BLOB, &credentials->cert);
    set_pem(transfer, CURLOPT_SSLKEY_BLOB, &credentials->key);
    CURLcode code = curl_easy_perform(transfer);
    long status = 0;
    if (code == CURLE_OK) {
        (void)curl_easy_getinfo(transfer, CURLINFO_RESPONSE_CODE, &status);
    } else {
        nk_text_add(reason, error[0] != '\0' ? error : curl_easy_strerror(code));
    }
    curl_easy_cleanup(transfer);
    curl_slist_free_all(headers);
    return (unsigned)status;
}

unsigned http_get(const struct nk_config_address *address, const char *path,
                  const struct credential_files *files, uint64_t timeout_ms, struct nk_buf *out,
                  struct nk_text *reason)
{
    struct credentials credentials;
    unsigned status = 0;
    if (credentials_read(files, &credentials, reason)) {
        char url[512];
        (void)snprintf(url, sizeof url, address->ipv6 ? "%s://[%s]:%u%s" : "%s://%s:%u%s",
                       credentials.tls ? "https" : "http", address->host, address->port, path);
        status = perform_get(&credentials, url, timeout_ms, out, reason);
    }
    credentials_deinit(&credentials);
    return status;
}
