#pragma once

/* Sends HTTP requests to S3 and to the credentials endpoints. Requests block, and may be sent
 * concurrently from any thread. Redirects are not followed, so only configured hosts are
 * contacted. */

#include <curl/curl.h>

#include "common/base/units.h"
#include "common/env/target.h"
#include "services/admin/backup/target/target.h"

/* The number of idle handles that are cached, together with their connections. */
#define HTTP_HANDLES_MAX        8

/* The size limit of a response that is not an object. */
#define HTTP_DOCUMENT_BYTES_MAX ((size_t)(4 * NK_MIB))

struct http_client {
    /* The trusted certificate authorities, or "" for those of the system. */
    const char *ca_file;
    const struct admin_target_system *system;

    /* The idle handles. Empty slots are NULL. */
    _Atomic(CURL *) handles[HTTP_HANDLES_MAX];

    /* Setting this flag aborts all current and future requests. */
    _Atomic bool interrupted;
};

struct http_request {
    const char *method;
    const char *url;

    /* http_send frees the headers. */
    struct curl_slist *headers;
    struct nk_bytes body;
    bool bypasses_proxy;
    struct nk_buf *response;

    /* The size limit of a successful response. */
    size_t response_max;

    /* May be NULL. */
    struct nk_target_progress *progress;

    /* The remaining fields are results. `date_ms` is the server's time, or 0. */
    long status;
    bool too_large;
    uint64_t date_ms;
};

/* Borrows its arguments. Must be called before other threads use libcurl. */
void http_client_init(struct http_client *client, const char *ca_file,
                      const struct admin_target_system *system);
void http_client_deinit(struct http_client *client);

/* Adds a header. The value must not contain line breaks. */
void http_add_header(struct http_request *request, const char *name, const char *value);

/* Appends `text`, with all but the unreserved characters of RFC 3986 percent-encoded. */
void http_append_escaped(struct nk_buf *out, const char *text);

/* Sends the request. Returns NK_OK if the server has responded with any status. Otherwise, appends
 * the cause to `reason`, and returns NK_DENIED if the configuration is wrong, or NK_IO. */
enum nk_err http_send(struct http_client *client, struct http_request *request,
                      struct nk_text *reason);

/* Returns whether a response reports a failure that may be transient. `error_code` is the code in
 * the response's XML document, or "". */
bool http_is_transient(long status, const char *error_code);
