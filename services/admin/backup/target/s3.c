/* Requests use path-style URLs. Objects are small, so multipart uploads are not needed. */

#include "s3.h"

#include <poll.h>
#include <stdatomic.h>
#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/backoff.h"
#include "common/base/limits.h"

#include "credentials.h"
#include "signature.h"
#include "xml.h"

/* A listing fails after this many consecutive pages without a new name. */
#define IDLE_PAGES_MAX      100
#define NAME_CHARACTERS     "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789._-/"

/* The buffer size for a key, which has at most 1,024 bytes in S3. */
#define KEY_SIZE            ((size_t)1025)

/* The caller restarts a failed listing from the first page, so a long listing might never complete
 * on a server with occasional errors. Pages after the first are therefore attempted up to this many
 * times before the listing fails. */
#define PAGE_ATTEMPTS_MAX   5
#define PAGE_BACKOFF_MIN_MS 100
#define PAGE_BACKOFF_MAX_MS 800

/* S3 Intelligent-Tiering archives an object after no less than 90 days without access. A listing
 * does not show whether it has done so. */
#define TIERING_AGE_MIN_MS  (UINT64_C(90) * 24 * 3600 * NK_MS_PER_SEC)

struct s3 {
    const struct nk_config *config;
    const struct admin_target_system *system;
    struct http_client client;
    struct credentials_source *credentials;

    /* The parts of the bucket's URL. `host` includes the port. */
    const char *scheme;
    char host[NK_ADDRESS_BYTES_MAX + 1];
    char bucket_path[NK_ADDRESS_BYTES_MAX + KEY_SIZE];

    /* Either empty or terminated by a slash. */
    char prefix[KEY_SIZE];
};

/* ---- One request ---- */

static bool equals(const char *text, const char *expected)
{
    return strcmp(text, expected) == 0;
}

/* AWS hides a locked object behind a delete marker. Other servers reject the deletion with one of
 * these codes, and so does AWS if a policy forbids deletions. */
static bool is_protected_object(const struct http_request *request, const char *code)
{
    return strcmp(request->method, "DELETE") == 0 &&
           (equals(code, "AccessDenied") || equals(code, "InvalidRequest") ||
            equals(code, "MethodNotAllowed") || strstr(code, "Lock") != NULL ||
            strstr(code, "Retention") != NULL);
}

static enum nk_err classify_response(struct s3 *s3, const struct http_request *request,
                                     const char *name, struct nk_text *reason)
{
    if (request->status / 100 == 2) {
        return request->too_large ? NK_TOO_LARGE : NK_OK;
    }
    char code[XML_ERROR_CODE_SIZE];
    xml_error_code(request->response, code);
    if (equals(code, "NoSuchKey")) {
        return NK_NOT_FOUND;
    }

    /* An empty object has no first byte. See send_request. */
    if (request->status == 416 && request->response_max == 0) {
        nk_buf_clear(request->response);
        return NK_OK;
    }
    nk_text_printf(reason, "the target %s returned %ld%s%s", s3->config->backup.target,
                   request->status, code[0] != '\0' ? " " : "", code);
    const char *setting = credentials_source_setting(s3->credentials);
    if (request->status == 507 || equals(code, "QuotaExceeded")) {
        return NK_NO_SPACE;
    }
    if (equals(code, "InvalidObjectState")) {
        nk_text_printf(reason, "; %s is in an archive storage class, and must be retrieved first",
                       name);
        return NK_AWAITING_RESTORE;
    }
    if (equals(code, "ExpiredToken") || equals(code, "TokenRefreshRequired")) {
        credentials_source_expire(s3->credentials);
        nk_text_printf(reason, "; renew the credentials in %s", setting);
        return NK_IO;
    }
    if (http_is_transient(request->status, code)) {
        return NK_IO;
    }
    if (is_protected_object(request, code)) {
        nk_text_printf(reason, " for the deletion of %s", name);
        return NK_CONFLICT;
    }
    if (request->status == 401 || request->status == 403) {
        nk_text_printf(reason, "; check %s, the bucket's permissions and the node's clock",
                       setting);
    } else {
        nk_text_add(reason, "; check the bucket, backup.s3.endpoint and backup.s3.region");
    }
    return NK_DENIED;
}

/* Sends a request for the object `name`, or for the bucket if `name` is empty. `query` must be in
 * canonical form. */
static enum nk_err send_request(struct s3 *s3, struct http_request *request, const char *name,
                                const char *query, struct nk_text *reason)
{
    struct credentials credentials = {0};
    enum nk_err err = credentials_source_get(s3->credentials, &credentials, reason);
    if (err != NK_OK) {
        return err;
    }
    struct nk_buf path = {0};
    nk_buf_append_string(&path, s3->bucket_path);
    if (name[0] != '\0') {
        nk_buf_printf(&path, "/%s%s", s3->prefix, name);
    }
    nk_buf_append_u8(&path, 0);
    struct nk_buf url = {0};
    nk_buf_printf(&url, "%s%s%s%s%s", s3->scheme, s3->host, (const char *)path.data,
                  query[0] != '\0' ? "?" : "", query);
    nk_buf_append_u8(&url, 0);
    request->url = (const char *)url.data;
    struct signature_input input = {.credentials = &credentials,
                                    .region = s3->config->backup.s3.region,
                                    .wall_ms = nk_wall_ms(&s3->system->clock),
                                    .host = s3->host,
                                    .path = (const char *)path.data,
                                    .query = query};
    signature_add_headers(&input, request);

    /* A lookup needs only the first byte. */
    if (request->response_max == 0) {
        http_add_header(request, "Range", "bytes=0-0");
    }
    char memory[256];
    struct nk_text cause;
    nk_text_init(&cause, memory, sizeof memory);
    err = http_send(&s3->client, request, &cause);
    if (err == NK_OK) {
        err = classify_response(s3, request, name, reason);
    } else {
        nk_text_printf(reason, "the target %s cannot be reached: %s", s3->config->backup.target,
                       memory);
    }
    request->url = NULL;
    nk_buf_deinit(&url);
    nk_buf_deinit(&path);
    credentials_deinit(&credentials);
    return err;
}

/* ---- Listings ---- */

struct listing {
    /* The listing covers the keys that start with `prefix`, which is removed from the names. */
    char prefix[2 * KEY_SIZE];
    nk_target_visit *visit;
    void *visitor;

    /* The state of the current page. `next_token` is NULL if the page has no continuation token. */
    uint64_t date_ms;
    bool is_listing;
    bool truncated;
    char *next_token;

    /* The members of the current entry. `key` is empty if the entry has no usable key. */
    char key[KEY_SIZE];
    char storage_class[32];
    uint64_t size;
    uint64_t modified_ms;

    /* The greatest key so far, and the number of pages since it last changed. S3 lists keys in
     * ascending order. */
    char greatest[KEY_SIZE];
    size_t idle_pages;
};

/* Keys are requested in URL encoding, because XML cannot express all characters of a key. */
static void store_key(struct listing *listing, const char *text)
{
    int size;
    char *key = curl_easy_unescape(NULL, text, 0, &size);
    NK_ASSERT(key != NULL);
    bool fits = (size_t)size < KEY_SIZE && strlen(key) == (size_t)size;
    (void)snprintf(listing->key, sizeof listing->key, "%s", fits ? key : "");
    curl_free(key);
}

static bool may_be_archived(const struct listing *listing)
{
    return equals(listing->storage_class, "GLACIER") ||
           equals(listing->storage_class, "DEEP_ARCHIVE") ||
           (equals(listing->storage_class, "INTELLIGENT_TIERING") &&
            listing->date_ms >= listing->modified_ms + TIERING_AGE_MIN_MS);
}

static void finish_entry(struct listing *listing)
{
    char *key = listing->key;
    if (strcmp(key, listing->greatest) > 0) {
        memcpy(listing->greatest, key, KEY_SIZE);
        listing->idle_pages = 0;
    }
    size_t offset = strlen(listing->prefix);
    if (key[0] != '\0' && strncmp(key, listing->prefix, offset) == 0 &&
        strspn(key, NAME_CHARACTERS) == strlen(key)) {
        key[offset + strcspn(key + offset, "/")] = '\0';
        struct nk_target_entry entry = {key + offset, listing->size, may_be_archived(listing)};
        listing->visit(listing->visitor, &entry);
    }
    key[0] = '\0';
    listing->storage_class[0] = '\0';
    listing->size = 0;
    listing->modified_ms = 0;
}

static void collect_listing_element(void *visitor, const char *parent, const char *name,
                                    const char *text)
{
    struct listing *listing = visitor;
    bool in_object = equals(parent, "Contents");
    if ((in_object && equals(name, "Key")) ||
        (equals(parent, "CommonPrefixes") && equals(name, "Prefix"))) {
        store_key(listing, text);
    } else if (in_object && equals(name, "Size")) {
        (void)nk_text_parse_u64(nk_bytes_of_string(text), &listing->size);
    } else if (in_object && equals(name, "LastModified")) {
        listing->modified_ms = xml_parse_time_ms(text);
    } else if (in_object && equals(name, "StorageClass")) {
        (void)snprintf(listing->storage_class, sizeof listing->storage_class, "%s", text);
    } else if (equals(name, "Contents") || equals(name, "CommonPrefixes")) {
        finish_entry(listing);
    } else if (equals(name, "NextContinuationToken") && text[0] != '\0') {
        nk_free(listing->next_token);
        listing->next_token = nk_strdup(text);
    }
    listing->truncated |= equals(name, "IsTruncated") && equals(text, "true");
    listing->is_listing |= equals(name, "ListBucketResult");
}

static enum nk_err list_page(struct s3 *s3, struct listing *listing, struct nk_text *reason)
{
    struct nk_buf query = {0};
    int attempts = listing->next_token != NULL ? PAGE_ATTEMPTS_MAX : 1;
    if (listing->next_token != NULL) {
        nk_buf_append_string(&query, "continuation-token=");
        http_append_escaped(&query, listing->next_token);
        nk_buf_append_u8(&query, '&');
    }
    nk_buf_append_string(&query, "delimiter=%2F&encoding-type=url&list-type=2&prefix=");
    http_append_escaped(&query, listing->prefix);
    nk_buf_append_u8(&query, 0);
    nk_free(listing->next_token);
    listing->next_token = NULL;
    listing->is_listing = false;
    listing->truncated = false;
    struct nk_buf response = {0};
    struct http_request request = {
        .method = "GET", .response = &response, .response_max = HTTP_DOCUMENT_BYTES_MAX};
    enum nk_err err = send_request(s3, &request, "", (const char *)query.data, reason);
    for (int i = 1; i < attempts && err == NK_IO && !atomic_load(&s3->client.interrupted); i++) {
        (void)poll(NULL, 0,
                   (int)nk_backoff(PAGE_BACKOFF_MIN_MS, PAGE_BACKOFF_MAX_MS, (uint64_t)i - 1));
        nk_text_init(reason, reason->data, reason->capacity);
        err = send_request(s3, &request, "", (const char *)query.data, reason);
    }
    listing->date_ms = request.date_ms;

    /* Reject any malformed response, because a sweep would delete live objects if a partial listing
     * were mistaken for a complete one. */
    if (err == NK_NOT_FOUND) {
        nk_text_printf(reason, "the target %s returned NoSuchKey for a listing",
                       s3->config->backup.target);
        err = NK_IO;
    } else if (err == NK_TOO_LARGE ||
               (err == NK_OK &&
                (!xml_parse(&response, collect_listing_element, listing) || !listing->is_listing ||
                 (listing->truncated && listing->next_token == NULL) ||
                 ++listing->idle_pages > IDLE_PAGES_MAX))) {
        nk_text_add(reason, "the target returned an invalid ListObjectsV2 response");
        err = NK_DENIED;
    }
    nk_buf_deinit(&response);
    nk_buf_deinit(&query);
    return err;
}

/* Lists the names that start with `start` and `separator`. */
static enum nk_err list_keys(struct s3 *s3, const char *start, const char *separator,
                             nk_target_visit *visit, void *visitor, struct nk_text *reason)
{
    struct listing listing = {.visit = visit, .visitor = visitor};
    (void)snprintf(listing.prefix, sizeof listing.prefix, "%s%s%s", s3->prefix, start, separator);
    enum nk_err err;
    do {
        err = list_page(s3, &listing, reason);
    } while (err == NK_OK && listing.truncated);
    nk_free(listing.next_token);
    return err;
}

static void match_whole_name(void *listed, const struct nk_target_entry *entry)
{
    *(bool *)listed |= entry->name[0] == '\0';
}

/* Returns NK_NOT_FOUND only if a listing agrees that the object does not exist, because some
 * servers return NoSuchKey for every object during an outage. */
static enum nk_err confirm_absence(struct s3 *s3, const char *name, struct nk_text *reason)
{
    bool listed = false;
    enum nk_err err = list_keys(s3, name, "", match_whole_name, &listed, reason);
    if (err == NK_OK && listed) {
        nk_text_printf(reason, "the target %s lists %s, but returned NoSuchKey for it",
                       s3->config->backup.target, name);
        return NK_IO;
    }
    return err == NK_OK ? NK_NOT_FOUND : err;
}

/* ---- The target ---- */

static enum nk_err s3_put(void *ctx, const char *name, struct nk_bytes data,
                          struct nk_target_progress *progress, struct nk_text *reason)
{
    struct s3 *s3 = ctx;
    struct nk_buf response = {0};
    struct http_request request = {.method = "PUT",
                                   .body = data,
                                   .response = &response,
                                   .response_max = HTTP_DOCUMENT_BYTES_MAX,
                                   .progress = progress};
    enum nk_err err = send_request(s3, &request, name, "", reason);
    nk_buf_deinit(&response);
    if (err == NK_NOT_FOUND) {
        nk_text_printf(reason, "the target %s returned NoSuchKey for an upload",
                       s3->config->backup.target);
        return NK_IO;
    }
    return err;
}

static enum nk_err s3_get(void *ctx, const char *name, size_t size_max, struct nk_buf *out_data,
                          struct nk_target_progress *progress, struct nk_text *reason)
{
    struct http_request request = {
        .method = "GET", .response = out_data, .response_max = size_max, .progress = progress};
    enum nk_err err = send_request(ctx, &request, name, "", reason);
    return err == NK_NOT_FOUND ? confirm_absence(ctx, name, reason) : err;
}

static enum nk_err s3_remove(void *ctx, const char *name, struct nk_text *reason)
{
    struct nk_buf response = {0};
    struct http_request request = {
        .method = "DELETE", .response = &response, .response_max = HTTP_DOCUMENT_BYTES_MAX};
    enum nk_err err = send_request(ctx, &request, name, "", reason);
    nk_buf_deinit(&response);
    err = err == NK_NOT_FOUND ? confirm_absence(ctx, name, reason) : err;
    return err == NK_NOT_FOUND ? NK_OK : err;
}

static enum nk_err s3_list(void *ctx, const char *directory, nk_target_visit *visit, void *visitor,
                           struct nk_text *reason)
{
    return list_keys(ctx, directory, directory[0] != '\0' ? "/" : "", visit, visitor, reason);
}

static void s3_interrupt(void *ctx)
{
    atomic_store(&((struct s3 *)ctx)->client.interrupted, true);
}

struct nk_target s3_target(struct s3 *s3)
{
    static const struct nk_target_ops ops = {.put = s3_put,
                                             .get = s3_get,
                                             .remove = s3_remove,
                                             .list = s3_list,
                                             .interrupt = s3_interrupt};
    return (struct nk_target){.ops = &ops, .ctx = s3, .name = s3->config->backup.target};
}

/* ---- Open and close ---- */

static bool check_url(const char *setting, const char *url, struct nk_text *reason)
{
    if (url[0] == '\0' || strncmp(url, "http://", 7) == 0 || strncmp(url, "https://", 8) == 0) {
        return true;
    }
    nk_text_printf(reason, "%s: must start with https:// or http://", setting);
    return false;
}

static bool check_credentials_url(const char *setting, const char *url, struct nk_text *reason)
{
    if (url[0] == '\0' || credentials_url_is_safe(url)) {
        return check_url(setting, url, reason);
    }
    nk_text_printf(reason,
                   "%s: must be an https:// URL, unless it has a loopback address or the address "
                   "of the agent of ECS or EKS",
                   setting);
    return false;
}

static void set_bucket_url(struct s3 *s3, const char *bucket, int bucket_size)
{
    const char *endpoint = s3->config->backup.s3.endpoint;
    const char *region = s3->config->backup.s3.region;
    const char *path = "";
    s3->scheme = strncmp(endpoint, "http://", 7) == 0 ? "http://" : "https://";
    if (endpoint[0] == '\0') {
        (void)snprintf(s3->host, sizeof s3->host, "s3.%s.amazonaws.com%s", region,
                       strncmp(region, "cn-", 3) == 0 ? ".cn" : "");
    } else {
        const char *host = endpoint + strlen(s3->scheme);
        path = host + strcspn(host, "/");

        /* The signature takes the place of any user information in the URL. */
        const char *at = memrchr(host, '@', (size_t)(path - host));
        host = at != NULL ? at + 1 : host;
        (void)snprintf(s3->host, sizeof s3->host, "%.*s", (int)(path - host), host);
    }
    int path_size = (int)strlen(path) - (path[0] != '\0' && path[strlen(path) - 1] == '/');
    (void)snprintf(s3->bucket_path, sizeof s3->bucket_path, "%.*s/%.*s", path_size, path,
                   bucket_size, bucket);
}

enum nk_err s3_open(const struct nk_config *config, const struct admin_target_system *system,
                    struct s3 **out_s3, struct nk_text *reason)
{
    const char *bucket = config->backup.target + strlen("s3://");
    int bucket_size = (int)strcspn(bucket, "/");
    if (bucket_size == 0 || strspn(bucket, NAME_CHARACTERS) != strlen(bucket) ||
        strstr(bucket, "//") != NULL || strstr(bucket, "/.") != NULL) {
        nk_text_add(
            reason,
            "backup.target: the bucket and prefix may contain only letters, digits, dots, "
            "underscores and hyphens, and no path component may be empty or start with a dot");
        return NK_INVALID;
    }
    if (!check_url("backup.s3.endpoint", config->backup.s3.endpoint, reason) ||
        !check_credentials_url("backup.s3.sts_endpoint", config->backup.s3.sts_endpoint, reason) ||
        !check_credentials_url("backup.s3.container_credentials_url",
                               config->backup.s3.container_credentials_url, reason)) {
        return NK_INVALID;
    }
    struct s3 *s3 = nk_alloc_zero(1, sizeof *s3);
    s3->config = config;
    s3->system = system;
    http_client_init(&s3->client, config->backup.s3.ca_file, system);
    s3->credentials = credentials_source_new(config, system, &s3->client);
    set_bucket_url(s3, bucket, bucket_size);
    const char *prefix = bucket + bucket_size + (bucket[bucket_size] == '/');
    bool lacks_slash = prefix[0] != '\0' && prefix[strlen(prefix) - 1] != '/';
    (void)snprintf(s3->prefix, sizeof s3->prefix, "%s%s", prefix, lacks_slash ? "/" : "");
    *out_s3 = s3;
    return NK_OK;
}

void s3_close(struct s3 **s3)
{
    if (*s3 == NULL) {
        return;
    }
    credentials_source_free(&(*s3)->credentials);
    http_client_deinit(&(*s3)->client);
    nk_free(*s3);
    *s3 = NULL;
}
