#include "http.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/user_text.h"

#include "xml.h"

#define CONNECT_TIMEOUT_S 10L
#define STALL_TIMEOUT_S   30L

struct exchange {
    struct http_client *client;
    struct http_request *request;

    /* The contents of the client's `ca_file`. */
    struct nk_buf authorities;
};

void http_client_init(struct http_client *client, const char *ca_file,
                      const struct admin_target_system *system)
{
    CURLcode result = curl_global_init(CURL_GLOBAL_DEFAULT);
    NK_ASSERT(result == CURLE_OK);
    *client = (struct http_client){.ca_file = ca_file, .system = system};
}

void http_client_deinit(struct http_client *client)
{
    for (size_t i = 0; i < HTTP_HANDLES_MAX; i++) {
        curl_easy_cleanup(client->handles[i]);
    }
    curl_global_cleanup();
}

void http_add_header(struct http_request *request, const char *name, const char *value)
{
    struct nk_buf line = {0};
    nk_buf_printf(&line, "%s: %s", name, value);
    nk_buf_append_u8(&line, 0);
    request->headers = curl_slist_append(request->headers, (const char *)line.data);
    NK_ASSERT(request->headers != NULL);
    nk_buf_deinit(&line);
}

void http_append_escaped(struct nk_buf *out, const char *text)
{
    char *escaped = curl_easy_escape(NULL, text, 0);
    NK_ASSERT(escaped != NULL);
    nk_buf_append_string(out, escaped);
    curl_free(escaped);
}

static size_t append_response_data(char *data, size_t size, size_t count, void *ctx)
{
    struct http_request *request = ctx;
    if (request->response->size + size * count >
        nk_max_size(request->response_max, HTTP_DOCUMENT_BYTES_MAX)) {
        return 0;
    }
    nk_buf_append(request->response, nk_bytes_of(data, size * count));
    return size * count;
}

static int report_progress(void *ctx, curl_off_t, curl_off_t downloaded, curl_off_t,
                           curl_off_t uploaded)
{
    const struct exchange *exchange = ctx;
    nk_target_progress_set(exchange->request->progress, (size_t)(downloaded + uploaded));
    return atomic_load(&exchange->client->interrupted);
}

static CURL *acquire_handle(struct http_client *client)
{
    CURL *curl = NULL;
    for (size_t i = 0; i < HTTP_HANDLES_MAX && curl == NULL; i++) {
        curl = atomic_exchange(&client->handles[i], NULL);
    }
    curl = curl != NULL ? curl : curl_easy_init();
    NK_ASSERT(curl != NULL);
    return curl;
}

static void release_handle(struct http_client *client, CURL *curl)
{
    curl_easy_reset(curl);
    for (size_t i = 0; i < HTTP_HANDLES_MAX && curl != NULL; i++) {
        curl = atomic_exchange(&client->handles[i], curl);
    }
    curl_easy_cleanup(curl);
}

/* Returns the date that follows `label` in a response header and ends at a quotation mark or at the
 * end of the header, or 0 if there is no such date. */
static uint64_t header_date_ms(CURL *curl, const char *name, const char *label)
{
    struct curl_header *header;
    const char *start = curl_easy_header(curl, name, 0, CURLH_HEADER, -1, &header) == CURLHE_OK
                            ? strstr(header->value, label)
                            : NULL;
    if (start == NULL) {
        return 0;
    }
    char *date = nk_strdup(start + strlen(label));
    date[strcspn(date, "\"")] = '\0';
    time_t seconds = curl_getdate(date, NULL);
    nk_free(date);
    return seconds > 0 ? (uint64_t)seconds * NK_MS_PER_SEC : 0;
}

/* Returns the time that remains of an object's retention period. The server's clock is preferred,
 * because it determines when the lock ends. */
static uint64_t remaining_lock_ms(CURL *curl, const struct exchange *exchange)
{
    struct curl_header *header;
    if (curl_easy_header(curl, "x-amz-object-lock-retain-until-date", 0, CURLH_HEADER, -1,
                         &header) != CURLHE_OK) {
        return 0;
    }
    uint64_t until_ms = xml_parse_time_ms(header->value);
    uint64_t now_ms = exchange->request->date_ms != 0
                          ? exchange->request->date_ms
                          : nk_wall_ms(&exchange->client->system->clock);
    return until_ms > now_ms ? until_ms - now_ms : 0;
}

static void set_options(CURL *curl, struct exchange *exchange)
{
    struct http_request *request = exchange->request;
    (void)curl_easy_setopt(curl, CURLOPT_URL, request->url);
    (void)curl_easy_setopt(curl, CURLOPT_CUSTOMREQUEST, request->method);
    (void)curl_easy_setopt(curl, CURLOPT_HTTPHEADER, request->headers);
    (void)curl_easy_setopt(curl, CURLOPT_WRITEFUNCTION, append_response_data);
    (void)curl_easy_setopt(curl, CURLOPT_WRITEDATA, request);
    (void)curl_easy_setopt(curl, CURLOPT_XFERINFOFUNCTION, report_progress);
    (void)curl_easy_setopt(curl, CURLOPT_XFERINFODATA, exchange);
    (void)curl_easy_setopt(curl, CURLOPT_NOPROGRESS, 0L);
    (void)curl_easy_setopt(curl, CURLOPT_NOSIGNAL, 1L);
    (void)curl_easy_setopt(curl, CURLOPT_CONNECTTIMEOUT, CONNECT_TIMEOUT_S);
    (void)curl_easy_setopt(curl, CURLOPT_LOW_SPEED_LIMIT, 1L);
    (void)curl_easy_setopt(curl, CURLOPT_LOW_SPEED_TIME, STALL_TIMEOUT_S);
    if (exchange->authorities.size > 0) {
        struct curl_blob blob = {exchange->authorities.data, exchange->authorities.size,
                                 CURL_BLOB_COPY};
        CURLcode result = curl_easy_setopt(curl, CURLOPT_CAINFO_BLOB, &blob);
        NK_ASSERT(result == CURLE_OK);
        (void)curl_easy_setopt(curl, CURLOPT_CAPATH, (const char *)NULL);
    }
    if (request->bypasses_proxy) {
        (void)curl_easy_setopt(curl, CURLOPT_PROXY, "");
    }
    if (strcmp(request->method, "PUT") == 0 || strcmp(request->method, "POST") == 0) {
        (void)curl_easy_setopt(curl, CURLOPT_POSTFIELDSIZE_LARGE, (curl_off_t)request->body.size);
        (void)curl_easy_setopt(curl, CURLOPT_POSTFIELDS,
                               request->body.size > 0 ? (const char *)request->body.data : "");
    }
}

/* Reads the file for each request, so that it can be replaced. libcurl could read it too, but would
 * not accept the forms in which editors save it. */
static bool read_authorities(const struct http_client *client, struct nk_buf *out,
                             struct nk_text *reason)
{
    static constexpr char marker[] = "-----BEGIN ";
    if (client->system->read_file(client->ca_file, HTTP_DOCUMENT_BYTES_MAX, out, reason) != NK_OK) {
        return false;
    }
    nk_user_text_normalize(out);
    if (out->size > 0 && memmem(out->data, out->size, marker, sizeof marker - 1) != NULL) {
        return true;
    }
    nk_text_printf(reason, "%s contains no certificate in PEM format", client->ca_file);
    nk_user_text_explain(nk_buf_bytes(out), reason);
    return false;
}

enum nk_err http_send(struct http_client *client, struct http_request *request,
                      struct nk_text *reason)
{
    struct exchange exchange = {.client = client, .request = request};
    nk_buf_clear(request->response);
    if (client->ca_file[0] != '\0' && !read_authorities(client, &exchange.authorities, reason)) {
        nk_text_add(reason, "; check backup.s3.ca_file");
        nk_buf_deinit(&exchange.authorities);
        curl_slist_free_all(request->headers);
        request->headers = NULL;
        return NK_DENIED;
    }
    CURL *curl = acquire_handle(client);
    set_options(curl, &exchange);
    CURLcode code = curl_easy_perform(curl);
    nk_buf_deinit(&exchange.authorities);
    (void)curl_easy_getinfo(curl, CURLINFO_RESPONSE_CODE, &request->status);
    request->date_ms = header_date_ms(curl, "Date", "");
    if (request->progress != NULL) {
        request->progress->expires_ms = header_date_ms(curl, "x-amz-expiration", "expiry-date=\"");
        request->progress->locked_for_ms = remaining_lock_ms(curl, &exchange);
    }
    release_handle(client, curl);
    curl_slist_free_all(request->headers);
    request->headers = NULL;
    request->too_large =
        code == CURLE_WRITE_ERROR || request->response->size > request->response_max;

    /* A server may reject an upload and close the connection before it has read the body. */
    if (code == CURLE_OK || code == CURLE_WRITE_ERROR || request->status == 401 ||
        request->status == 403) {
        return NK_OK;
    }
    nk_text_add(reason, curl_easy_strerror(code));
    if (code == CURLE_PEER_FAILED_VERIFICATION || code == CURLE_SSL_CACERT_BADFILE) {
        nk_text_add(reason, "; check backup.s3.ca_file");
        return NK_DENIED;
    }

    /* DNS errors, refused or reset connections and timeouts may all be transient. */
    return code == CURLE_UNSUPPORTED_PROTOCOL || code == CURLE_URL_MALFORMAT ? NK_DENIED : NK_IO;
}

/* S3 reports an upload that stalled or was corrupted in transit with status 400, and a concurrent
 * operation with status 409. The Security Token Service reports throttling, an expired token and an
 * unreachable identity provider with status 400. AWS has several codes for throttling. */
bool http_is_transient(long status, const char *error_code)
{
    static const char *const transient_codes[] = {
        "BadDigest",      "ExpiredTokenException",     "IDPCommunicationError",
        "IncompleteBody", "OperationAborted",          "RequestTimeout",
        "SlowDown",       "XAmzContentSHA256Mismatch",
    };
    for (size_t i = 0; i < NK_COUNT_OF(transient_codes); i++) {
        if (strcmp(error_code, transient_codes[i]) == 0) {
            return true;
        }
    }
    return strstr(error_code, "Throttl") != NULL || status == 408 || status == 429 ||
           (status >= 500 && status != 501);
}
