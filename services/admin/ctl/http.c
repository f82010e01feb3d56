#include "services/admin/ctl/http.h"

#include <curl/curl.h>
#include <stdio.h>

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

static bool perform_get(const struct credentials *credentials, const char *url, uint64_t timeout_ms,
                        struct nk_buf *out)
{
    char header[sizeof "Authorization: " + sizeof credentials->authorization];
    (void)snprintf(header, sizeof header, "Authorization: %s", credentials->authorization);

    /* libcurl omits a header whose value is empty. */
    struct curl_slist *headers = curl_slist_append(NULL, header);
    CURL *transfer = curl_easy_init();
    (void)curl_easy_setopt(transfer, CURLOPT_URL, url);

    /* Ignore proxies from the environment. */
    (void)curl_easy_setopt(transfer, CURLOPT_PROXY, "");
    (void)curl_easy_setopt(transfer, CURLOPT_TIMEOUT_MS, (long)timeout_ms);
    (void)curl_easy_setopt(transfer, CURLOPT_HTTPHEADER, headers);
    (void)curl_easy_setopt(transfer, CURLOPT_WRITEFUNCTION, append_body);
    (void)curl_easy_setopt(transfer, CURLOPT_WRITEDATA, out);
    set_pem(transfer, CURLOPT_CAINFO_BLOB, &credentials->ca);
    set_pem(transfer, CURLOPT_SSLCERT_BLOB, &credentials->cert);
    set_pem(transfer, CURLOPT_SSLKEY_BLOB, &credentials->key);
    bool done = curl_easy_perform(transfer) == CURLE_OK;
    curl_easy_cleanup(transfer);
    curl_slist_free_all(headers);
    return done;
}

bool http_get(const struct client *client, const struct nk_config_address *address,
              const char *path, struct nk_buf *out)
{
    char memory[1];

    /* Errors need not be reported, because the preceding gRPC call has read the same files. */
    struct nk_text ignored;
    nk_text_init(&ignored, memory, sizeof memory);
    struct credentials credentials;
    bool read = credentials_read(&client->files, &credentials, &ignored);
    char url[512];
    (void)snprintf(url, sizeof url, address->ipv6 ? "%s://[%s]:%u%s" : "%s://%s:%u%s",
                   credentials.tls ? "https" : "http", address->host, address->port, path);
    bool done = read && perform_get(&credentials, url, client->timeout_ms, out);
    credentials_deinit(&credentials);
    return done;
}
