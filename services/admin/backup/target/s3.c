/* Requests use path-style URLs and are signed by libcurl with AWS Signature Version 4. libcurl 7.88
 * signs the path and the query exactly as given, so parameters must be escaped and sorted by name.
 * It also does not add the x-amz-content-sha256 header.
 *
 * Objects are small, so multipart uploads are not needed. */

#include "s3.h"

#include <poll.h>
#include <stdatomic.h>
#include <stdio.h>

#include <curl/curl.h>
#include <expat.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/units.h"
#include "services/admin/backup/archive/archive.h"
#include "common/secret/secret.h"
#include "common/base/backoff.h"

/* The number of idle handles that are cached, together with their connections. */
#define HANDLES_MAX           8
#define CONNECT_TIMEOUT_S     10L
#define STALL_TIMEOUT_S       30L

/* A listing fails after this many consecutive pages without a new name. */
#define IDLE_PAGES_MAX        100
#define PAGE_BYTES_MAX        ((size_t)(4 * NK_MIB))
#define NAME_CHARACTERS       "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789._-/"

/* The caller restarts a failed listing from the first page, so a long listing might never complete
 * on a server with occasional errors. Pages after the first are therefore attempted up to this many
 * times before the listing fails. */
#define PAGE_ATTEMPTS_MAX     5
#define PAGE_BACKOFF_MIN_MS   100
#define PAGE_BACKOFF_MAX_MS   800

/* A session token can have several kilobytes. */
#define CREDENTIALS_BYTES_MAX ((size_t)(16 * NK_KIB))

/* The lines of the credentials file. */
struct credentials {
    const char *access_key;
    const char *secret;

    /* Empty unless the credentials are temporary. */
    const char *session_token;
};

struct s3 {
    const struct nk_config *config;
    const struct admin_target_system *system;
    char bucket_url[1024];

    /* Either empty or terminated by a slash. */
    char prefix[1024];
    char signing[128];

    /* The idle handles. Empty slots are NULL. */
    _Atomic(CURL *) handles[HANDLES_MAX];
    _Atomic bool interrupted;
};

struct request {
    struct s3 *s3;
    const char *method;
    char url[4096];
    struct nk_bytes body;
    struct nk_buf *response;
    size_t response_max;
    struct nk_target_progress *progress;
    long status;
};

/* ---- XML parsing ---- */

struct xml {
    void (*visit)(void *visitor, const char *parent, const char *name, const char *text);
    void *visitor;
    char names[4][32];
    size_t depth;
    struct nk_buf text;
};

static void xml_start(void *ctx, const XML_Char *name, const XML_Char **)
{
    struct xml *xml = ctx;
    if (++xml->depth < NK_COUNT_OF(xml->names)) {
        (void)snprintf(xml->names[xml->depth], sizeof xml->names[0], "%s", name);
    }
    nk_buf_clear(&xml->text);
}

static void xml_text(void *ctx, const XML_Char *text, int size)
{
    nk_buf_append(&((struct xml *)ctx)->text, nk_bytes_of(text, (size_t)size));
}

static void xml_end(void *ctx, const XML_Char *name)
{
    struct xml *xml = ctx;
    if (--xml->depth < NK_COUNT_OF(xml->names)) {
        nk_buf_append_u8(&xml->text, 0);
        xml->visit(xml->visitor, xml->names[xml->depth], name, (const char *)xml->text.data);
    }
    nk_buf_clear(&xml->text);
}

static bool xml_parse(const struct nk_buf *document,
                      void (*visit)(void *visitor, const char *parent, const char *name,
                                    const char *text),
                      void *visitor)
{
    struct xml xml = {.visit = visit, .visitor = visitor};
    XML_Parser parser = XML_ParserCreate(NULL);
    NK_ASSERT(parser != NULL);
    XML_SetUserData(parser, &xml);
    XML_SetElementHandler(parser, xml_start, xml_end);
    XML_SetCharacterDataHandler(parser, xml_text);
    bool parsed =
        XML_Parse(parser, (const char *)document->data, (int)document->size, 1) == XML_STATUS_OK;
    XML_ParserFree(parser);
    nk_buf_deinit(&xml.text);
    return parsed;
}

/* ---- One request ---- */

static size_t append_response_data(char *data, size_t size, size_t count, void *ctx)
{
    struct request *request = ctx;
    if (request->response->size + size * count >
        nk_max_size(request->response_max, PAGE_BYTES_MAX)) {
        return 0;
    }
    nk_buf_append(request->response, nk_bytes_of(data, size * count));
    return size * count;
}

static int report_progress(void *ctx, curl_off_t download_size, curl_off_t downloaded,
                           curl_off_t upload_size, curl_off_t uploaded)
{
    (void)download_size, (void)upload_size;
    struct request *request = ctx;
    nk_target_progress_set(request->progress, (size_t)(downloaded + uploaded));
    return atomic_load(&request->s3->interrupted);
}

static CURL *acquire_handle(struct s3 *s3)
{
    CURL *curl = NULL;
    for (size_t i = 0; i < HANDLES_MAX && curl == NULL; i++) {
        curl = atomic_exchange(&s3->handles[i], NULL);
    }
    curl = curl != NULL ? curl : curl_easy_init();
    NK_ASSERT(curl != NULL);
    return curl;
}

static void release_handle(struct s3 *s3, CURL *curl)
{
    curl_easy_reset(curl);
    for (size_t i = 0; i < HANDLES_MAX && curl != NULL; i++) {
        curl = atomic_exchange(&s3->handles[i], curl);
    }
    curl_easy_cleanup(curl);
}

static struct curl_slist *headers_of(struct nk_bytes body, const char *session_token)
{
    uint8_t sha256[ARCHIVE_HASH_BYTES];
    archive_hash(body, sha256);
    char memory[128];
    char hex[2 * ARCHIVE_HASH_BYTES + 1];
    nk_hex_encode(nk_bytes_of(sha256, sizeof sha256), hex);
    (void)snprintf(memory, sizeof memory, "x-amz-content-sha256: %s", hex);
    struct curl_slist *headers = curl_slist_append(curl_slist_append(NULL, memory),
                                                   "Content-Type: application/octet-stream");
    if (session_token[0] != '\0') {
        struct nk_buf header = {0};
        nk_buf_append_string(&header, "x-amz-security-token: ");
        nk_buf_append_string(&header, session_token);
        nk_buf_append_u8(&header, 0);
        headers = curl_slist_append(headers, (const char *)header.data);
        nk_buf_deinit(&header);
    }
    return headers;
}

static CURLcode perform_request(struct request *request, const struct credentials *credentials)
{
    struct s3 *s3 = request->s3;
    CURL *curl = acquire_handle(s3);
    struct curl_slist *headers = headers_of(request->body, credentials->session_token);
    nk_buf_clear(request->response);
    (void)curl_easy_setopt(curl, CURLOPT_URL, request->url);
    (void)curl_easy_setopt(curl, CURLOPT_CUSTOMREQUEST, request->method);
    (void)curl_easy_setopt(curl, CURLOPT_HTTPHEADER, headers);
    (void)curl_easy_setopt(curl, CURLOPT_AWS_SIGV4, s3->signing);
    (void)curl_easy_setopt(curl, CURLOPT_USERNAME, credentials->access_key);
    (void)curl_easy_setopt(curl, CURLOPT_PASSWORD, credentials->secret);
    (void)curl_easy_setopt(curl, CURLOPT_WRITEFUNCTION, append_response_data);
    (void)curl_easy_setopt(curl, CURLOPT_WRITEDATA, request);
    (void)curl_easy_setopt(curl, CURLOPT_XFERINFOFUNCTION, report_progress);
    (void)curl_easy_setopt(curl, CURLOPT_XFERINFODATA, request);
    (void)curl_easy_setopt(curl, CURLOPT_NOPROGRESS, 0L);
    (void)curl_easy_setopt(curl, CURLOPT_NOSIGNAL, 1L);
    (void)curl_easy_setopt(curl, CURLOPT_CONNECTTIMEOUT, CONNECT_TIMEOUT_S);
    (void)curl_easy_setopt(curl, CURLOPT_LOW_SPEED_LIMIT, 1L);
    (void)curl_easy_setopt(curl, CURLOPT_LOW_SPEED_TIME, STALL_TIMEOUT_S);
    if (strcmp(request->method, "PUT") == 0) {
        (void)curl_easy_setopt(curl, CURLOPT_POSTFIELDSIZE_LARGE, (curl_off_t)request->body.size);
        (void)curl_easy_setopt(curl, CURLOPT_POSTFIELDS,
                               request->body.size > 0 ? (const char *)request->body.data : "");
    }
    CURLcode code = curl_easy_perform(curl);
    (void)curl_easy_getinfo(curl, CURLINFO_RESPONSE_CODE, &request->status);
    release_handle(s3, curl);
    curl_slist_free_all(headers);
    return code;
}

/* Terminates the line at *cursor and returns it. Advances *cursor to the next line. */
static const char *take_line(char **cursor)
{
    char *line = *cursor;
    char *end = line + strcspn(line, "\r\n");
    *cursor = end + strspn(end, "\r\n");
    *end = '\0';
    return line;
}

/* Reads the credentials file into `file`, and splits it in place. */
static enum nk_err read_credentials(const struct s3 *s3, struct nk_buf *file,
                                    struct credentials *out_credentials, struct nk_text *reason)
{
    const char *path = s3->config->backup.s3.credentials_file;
    if (s3->system->read_file(path, CREDENTIALS_BYTES_MAX, file, reason) != NK_OK) {
        return NK_DENIED;
    }
    nk_buf_append_u8(file, 0);
    char *cursor = (char *)file->data;
    struct credentials credentials;
    credentials.access_key = take_line(&cursor);
    credentials.secret = take_line(&cursor);
    credentials.session_token = take_line(&cursor);
    if (credentials.access_key[0] == '\0' || credentials.secret[0] == '\0') {
        nk_text_printf(reason,
                       "%s must have two lines: the access key and the secret key; temporary "
                       "credentials have the session token on a third line",
                       path);
        return NK_DENIED;
    }
    *out_credentials = credentials;
    return NK_OK;
}

static void collect_error_code(void *visitor, const char *parent, const char *name,
                               const char *text)
{
    if (strcmp(parent, "Error") == 0 && strcmp(name, "Code") == 0) {
        nk_text_add_escaped(visitor, nk_bytes_of_string(text));
    }
}

/* Returns whether a transfer failed because of the configuration. All other failures, including
 * DNS errors, refused or reset connections and timeouts, may be transient. */
static bool is_permanent_transfer_error(CURLcode code)
{
    return code == CURLE_UNSUPPORTED_PROTOCOL || code == CURLE_URL_MALFORMAT ||
           code == CURLE_PEER_FAILED_VERIFICATION || code == CURLE_SSL_CACERT_BADFILE;
}

/* S3 reports an upload that stalled or was corrupted in transit with status 400, and a concurrent
 * operation with status 409. */
static bool is_transient_response(long status, const char *error_code)
{
    static const char *const transient_codes[] = {
        "BadDigest",      "IncompleteBody", "OperationAborted",
        "RequestTimeout", "SlowDown",       "XAmzContentSHA256Mismatch",
    };
    for (size_t i = 0; i < NK_COUNT_OF(transient_codes); i++) {
        if (strcmp(error_code, transient_codes[i]) == 0) {
            return true;
        }
    }
    return status == 408 || status == 429 || (status >= 500 && status != 501);
}

static enum nk_err classify_response(const struct request *request, CURLcode code,
                                     struct nk_text *reason)
{
    bool succeeded = request->status / 100 == 2;
    if (succeeded && (code == CURLE_OK || code == CURLE_WRITE_ERROR)) {
        return code == CURLE_OK && request->response->size <= request->response_max ? NK_OK
                                                                                    : NK_TOO_LARGE;
    }
    char memory[64];
    struct nk_text error;
    nk_text_init(&error, memory, sizeof memory);
    (void)xml_parse(request->response, collect_error_code, &error);
    if (code == CURLE_OK && strcmp(memory, "NoSuchKey") == 0) {
        return NK_NOT_FOUND;
    }
    nk_text_printf(reason, "the target %s", request->s3->config->backup.target);

    /* A server may reject an upload and close the connection before it has read the body. */
    bool denied = request->status == 401 || request->status == 403;
    if (code != CURLE_OK && !denied) {
        nk_text_printf(reason, " cannot be reached: %s", curl_easy_strerror(code));
        return is_permanent_transfer_error(code) ? NK_DENIED : NK_IO;
    }
    nk_text_printf(reason, " returned %ld%s%s", request->status, error.size > 0 ? " " : "", memory);
    if (request->status == 507) {
        return NK_NO_SPACE;
    }
    if (strcmp(memory, "ExpiredToken") == 0 || strcmp(memory, "TokenRefreshRequired") == 0) {
        /* The next attempt reads the file again, which may have been renewed by then. */
        nk_text_add(reason, "; renew the credentials in backup.s3.credentials_file");
        return NK_IO;
    }
    if (is_transient_response(request->status, memory)) {
        return NK_IO;
    }
    nk_text_add(
        reason,
        denied ? "; check backup.s3.credentials_file, the bucket's permissions and the node's clock"
               : "; check the bucket, backup.s3.endpoint and backup.s3.region");
    return NK_DENIED;
}

static enum nk_err send_request(struct request *request, struct nk_text *reason)
{
    struct nk_buf file = {0};
    struct credentials credentials;
    enum nk_err err = read_credentials(request->s3, &file, &credentials, reason);
    if (err == NK_OK) {
        err = classify_response(request, perform_request(request, &credentials), reason);
    }
    nk_buf_deinit(&file);
    return err;
}

static enum nk_err request_object(struct s3 *s3, const char *method, const char *name,
                                  struct nk_bytes body, size_t response_max,
                                  struct nk_buf *response, struct nk_target_progress *progress,
                                  struct nk_text *reason)
{
    struct request request = {.s3 = s3,
                              .method = method,
                              .body = body,
                              .response = response,
                              .response_max = response_max,
                              .progress = progress};
    (void)snprintf(request.url, sizeof request.url, "%s/%s%s", s3->bucket_url, s3->prefix, name);
    return send_request(&request, reason);
}

/* ---- The target ---- */

static enum nk_err s3_put(void *ctx, const char *name, struct nk_bytes data,
                          struct nk_target_progress *progress, struct nk_text *reason)
{
    struct nk_buf response = {0};
    enum nk_err err =
        request_object(ctx, "PUT", name, data, PAGE_BYTES_MAX, &response, progress, reason);
    nk_buf_deinit(&response);
    return err;
}

static enum nk_err s3_get(void *ctx, const char *name, size_t size_max, struct nk_buf *out_data,
                          struct nk_target_progress *progress, struct nk_text *reason)
{
    return request_object(ctx, "GET", name, (struct nk_bytes){0}, size_max, out_data, progress,
                          reason);
}

static enum nk_err s3_remove(void *ctx, const char *name, struct nk_text *reason)
{
    struct nk_buf response = {0};
    enum nk_err err = request_object(ctx, "DELETE", name, (struct nk_bytes){0}, PAGE_BYTES_MAX,
                                     &response, NULL, reason);
    nk_buf_deinit(&response);
    return err == NK_NOT_FOUND ? NK_OK : err;
}

struct page {
    const char *prefix;
    void (*visit)(void *visitor, const char *name);
    void *visitor;
    bool is_listing;
    bool truncated;

    /* The continuation token for the next page. */
    char token[1024];

    /* The greatest name so far. S3 lists names in ascending order. */
    char greatest[256];

    /* The number of pages since `greatest` last changed. */
    size_t idle_pages;
};

static void collect_listing_entry(void *visitor, const char *parent, const char *name,
                                  const char *text)
{
    struct page *page = visitor;
    bool is_entry = (strcmp(parent, "Contents") == 0 && strcmp(name, "Key") == 0) ||
                    (strcmp(parent, "CommonPrefixes") == 0 && strcmp(name, "Prefix") == 0);
    size_t size = strlen(page->prefix);
    if (is_entry && strncmp(text, page->prefix, size) == 0 &&
        strspn(text, NAME_CHARACTERS) == strlen(text)) {
        char part[256];
        (void)snprintf(part, sizeof part, "%.*s", (int)strcspn(text + size, "/"), text + size);
        page->visit(page->visitor, part);
        if (strcmp(part, page->greatest) > 0) {
            memcpy(page->greatest, part, sizeof part);
            page->idle_pages = 0;
        }
    } else if (strcmp(name, "NextContinuationToken") == 0) {
        (void)snprintf(page->token, sizeof page->token, "%s", text);
    }
    page->truncated |= strcmp(name, "IsTruncated") == 0 && strcmp(text, "true") == 0;
    page->is_listing |= strcmp(name, "ListBucketResult") == 0;
}

static enum nk_err list_page(struct s3 *s3, struct page *page, struct nk_text *reason)
{
    struct nk_buf response = {0};
    struct request request = {
        .s3 = s3, .method = "GET", .response = &response, .response_max = PAGE_BYTES_MAX};
    char *token = curl_easy_escape(NULL, page->token, 0);
    char *prefix = curl_easy_escape(NULL, page->prefix, 0);
    (void)snprintf(request.url, sizeof request.url, "%s?%s%s%sdelimiter=%%2F&list-type=2&prefix=%s",
                   s3->bucket_url, token[0] != '\0' ? "continuation-token=" : "", token,
                   token[0] != '\0' ? "&" : "", prefix);
    curl_free(token);
    curl_free(prefix);
    int attempts = page->token[0] != '\0' ? PAGE_ATTEMPTS_MAX : 1;
    page->token[0] = '\0';
    page->is_listing = false;
    page->truncated = false;
    enum nk_err err = send_request(&request, reason);
    for (int i = 1; i < attempts && err == NK_IO && !atomic_load(&s3->interrupted); i++) {
        (void)poll(NULL, 0,
                   (int)nk_backoff(PAGE_BACKOFF_MIN_MS, PAGE_BACKOFF_MAX_MS, (uint64_t)i - 1));
        nk_text_init(reason, reason->data, reason->capacity);
        err = send_request(&request, reason);
    }
    /* Reject any malformed response, because a sweep would delete live objects if a partial listing
     * were mistaken for a complete one. */
    if (err == NK_NOT_FOUND || err == NK_TOO_LARGE ||
        (err == NK_OK &&
         (!xml_parse(&response, collect_listing_entry, page) || !page->is_listing ||
          (page->truncated && page->token[0] == '\0') || ++page->idle_pages > IDLE_PAGES_MAX))) {
        nk_text_add(reason, "the target returned an invalid ListObjectsV2 response");
        err = NK_DENIED;
    }
    nk_buf_deinit(&response);
    return err;
}

static enum nk_err s3_list(void *ctx, const char *directory,
                           void (*visit)(void *visitor, const char *name), void *visitor,
                           struct nk_text *reason)
{
    struct s3 *s3 = ctx;
    char prefix[sizeof s3->prefix + 256];
    (void)snprintf(prefix, sizeof prefix, "%s%s%s", s3->prefix, directory,
                   directory[0] != '\0' ? "/" : "");
    struct page page = {.prefix = prefix, .visit = visit, .visitor = visitor};
    enum nk_err err;
    do {
        err = list_page(s3, &page, reason);
    } while (err == NK_OK && page.truncated);
    return err;
}

static void s3_interrupt(void *ctx)
{
    atomic_store(&((struct s3 *)ctx)->interrupted, true);
}

struct nk_target s3_target(struct s3 *s3)
{
    static const struct nk_target_ops ops = {s3_put, s3_get, s3_remove, s3_list, s3_interrupt};
    return (struct nk_target){.ops = &ops, .ctx = s3, .name = s3->config->backup.target};
}

/* ---- Open and close ---- */

enum nk_err s3_open(const struct nk_config *config, const struct admin_target_system *system,
                    struct s3 **out_s3, struct nk_text *reason)
{
    const char *bucket = config->backup.target + strlen("s3://");
    const char *endpoint = config->backup.s3.endpoint;
    int bucket_size = (int)strcspn(bucket, "/");
    if (bucket_size == 0 || strspn(bucket, NAME_CHARACTERS) != strlen(bucket) ||
        strstr(bucket, "//") != NULL || strstr(bucket, "/.") != NULL) {
        nk_text_add(
            reason,
            "backup.target: the bucket and prefix may contain only letters, digits, dots, "
            "underscores and hyphens, and no path component may be empty or start with a dot");
        return NK_INVALID;
    }
    if (endpoint[0] != '\0' && strncmp(endpoint, "http://", 7) != 0 &&
        strncmp(endpoint, "https://", 8) != 0) {
        nk_text_add(reason, "backup.s3.endpoint: must start with https:// or http://");
        return NK_INVALID;
    }
    CURLcode result = curl_global_init(CURL_GLOBAL_DEFAULT);
    NK_ASSERT(result == CURLE_OK);
    struct s3 *s3 = nk_alloc_zero(1, sizeof *s3);
    s3->config = config;
    s3->system = system;
    if (endpoint[0] != '\0') {
        int size = (int)strlen(endpoint) - (endpoint[strlen(endpoint) - 1] == '/');
        (void)snprintf(s3->bucket_url, sizeof s3->bucket_url, "%.*s/%.*s", size, endpoint,
                       bucket_size, bucket);
    } else {
        (void)snprintf(s3->bucket_url, sizeof s3->bucket_url, "https://s3.%s.amazonaws.com/%.*s",
                       config->backup.s3.region, bucket_size, bucket);
    }
    const char *prefix = bucket + bucket_size + (bucket[bucket_size] == '/');
    bool lacks_slash = prefix[0] != '\0' && prefix[strlen(prefix) - 1] != '/';
    (void)snprintf(s3->prefix, sizeof s3->prefix, "%s%s", prefix, lacks_slash ? "/" : "");
    (void)snprintf(s3->signing, sizeof s3->signing, "aws:amz:%s:s3", config->backup.s3.region);
    *out_s3 = s3;
    return NK_OK;
}

void s3_close(struct s3 **s3)
{
    if (*s3 == NULL) {
        return;
    }
    for (size_t i = 0; i < HANDLES_MAX; i++) {
        curl_easy_cleanup((*s3)->handles[i]);
    }
    curl_global_cleanup();
    nk_free(*s3);
    *s3 = NULL;
}
