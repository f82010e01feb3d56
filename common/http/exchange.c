#include "exchange.h"

#include <strings.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/units.h"
#include "common/service/json.h"

#include "json_body.h"
#include "link.h"
#include "stream.h"

static void set_response(struct exchange *exchange, unsigned status, const char *content_type,
                         struct MHD_Response *response);
static void return_to_server(struct exchange *exchange);
static void add_field(struct MHD_Response *response, const char *name, const char *value);
static const char *path_of(const char *target);

struct header_search {
    const char *name;

    /* The value of the first matching header, or NULL. */
    const char *first;
    size_t count;

    /* If not NULL, receives all values, separated by commas. */
    struct nk_buf *joined;
};

static enum MHD_Result match_header(void *ctx, enum MHD_ValueKind, const char *name,
                                    const char *value)
{
    struct header_search *search = ctx;
    if (strcasecmp(name, search->name) == 0) {
        search->first = search->count == 0 ? value : search->first;
        if (search->joined != NULL) {
            nk_buf_append_string(search->joined, search->count > 0 ? "," : "");
            nk_buf_append_string(search->joined, value != NULL ? value : "");
        }
        search->count++;
    }
    return MHD_YES;
}

static struct nk_bytes get_header(struct nk_http_exchange *base, const char *name,
                                  size_t *out_count)
{
    struct exchange *exchange = (struct exchange *)base;
    struct header_search search = {.name = name};
    (void)MHD_get_connection_values(exchange->connection, MHD_HEADER_KIND, match_header, &search);
    *out_count = search.count;
    if (search.count == 0) {
        return nk_bytes_of(NULL, 0);
    }
    return head_trim_value(nk_bytes_of_string(search.first != NULL ? search.first : ""));
}

static void join_headers(struct nk_http_exchange *base, const char *name, struct nk_buf *out)
{
    struct exchange *exchange = (struct exchange *)base;
    struct header_search search = {.name = name, .joined = out};
    (void)MHD_get_connection_values(exchange->connection, MHD_HEADER_KIND, match_header, &search);
}

/* Sends `response` with the status and the headers of `reply`. */
static void send_reply(struct exchange *exchange, const struct nk_http_response *reply,
                       struct MHD_Response *response)
{
    NK_ASSERT(reply->status >= 200);
    NK_ASSERT(reply->status <= 599);
    for (size_t i = 0; i < reply->field_count; i++) {
        add_field(response, reply->fields[i].name, reply->fields[i].value);
    }
    set_response(exchange, reply->status, reply->content_type, response);
}

static void respond(struct nk_http_exchange *base, const struct nk_http_response *reply)
{
    struct MHD_Response *response = NULL;
    size_t bytes = reply->body.size;
    if (reply->content_type != NULL && strcmp(reply->content_type, "application/json") == 0) {
        response = create_json_response(reply->body, &bytes);
    }
    if (response == NULL) {
        /* The cast is safe because MHD_RESPMEM_MUST_COPY only reads the buffer. */
        response = MHD_create_response_from_buffer(
            reply->body.size, (void *)(uintptr_t)reply->body.data, MHD_RESPMEM_MUST_COPY);
    }
    NK_ASSERT(response != NULL);
    nk_charge_set_output(base->charge, bytes);
    send_reply((struct exchange *)base, reply, response);
}

static struct nk_http_stream *respond_stream(struct nk_http_exchange *base,
                                             const struct nk_http_response *reply,
                                             const struct nk_http_stream_source *source)
{
    struct exchange *exchange = (struct exchange *)base;
    NK_ASSERT(exchange->stage == EXCHANGE_SERVED);
    struct nk_http_stream *stream = NULL;
    struct MHD_Response *response =
        stream_create_response(exchange->link, exchange->all, source, &stream);
    exchange->is_endless = !source->is_finite;
    send_reply(exchange, reply, response);
    return stream;
}

static void respond_error(struct nk_http_exchange *base, unsigned status, const char *code,
                          const char *message, const struct nk_http_field *fields,
                          size_t field_count)
{
    struct nk_buf body = {0};
    struct nk_json json;
    nk_json_init(&json, &body);
    nk_json_open(&json, '{');
    nk_json_name(&json, "error");
    nk_json_text(&json, message);
    nk_json_name(&json, "code");
    nk_json_text(&json, code);
    nk_json_close(&json, '}');
    const struct nk_http_response reply = {
        .status = status,
        .content_type = "application/json",
        .fields = fields,
        .field_count = field_count,
        .body = nk_buf_bytes(&body),
    };
    respond(base, &reply);
    nk_buf_deinit(&body);
}

static void retry_request(struct nk_http_exchange *base)
{
    struct exchange *exchange = (struct exchange *)base;
    NK_ASSERT(exchange->must_wait);
    NK_ASSERT(exchange->stage == EXCHANGE_SERVED);
    return_to_server(exchange);
}

static void defer_response(struct nk_http_exchange *base,
                           void (*build)(struct nk_http_exchange *exchange))
{
    struct exchange *exchange = (struct exchange *)base;
    NK_ASSERT(exchange->stage == EXCHANGE_SERVED);
    exchange->build = build;
    return_to_server(exchange);
}

void exchange_build_response(struct exchange *exchange)
{
    void (*build)(struct nk_http_exchange *) = exchange->build;
    exchange->build = NULL;
    exchange->stage = EXCHANGE_BUILDING;
    build(&exchange->base);
    NK_ASSERT(exchange->response != NULL);
}

struct exchange *exchange_new(struct exchanges *all, struct MHD_Connection *connection,
                              char *target)
{
    static const struct nk_http_exchange_ops ops = {get_header,    respond,       respond_error,
                                                    join_headers,  retry_request, respond_stream,
                                                    defer_response};
    struct exchange *exchange = nk_alloc_zero(1, sizeof *exchange);
    exchange->all = all;
    exchange->connection = connection;
    exchange->target = target;
    exchange->base.ops = &ops;
    exchange->base.method = "";
    exchange->base.query = "";
    char *mark = strchr(target, '?');
    if (mark != NULL) {
        *mark = '\0';
        exchange->base.query = mark + 1;
    }
    exchange->base.path = path_of(target);
    return exchange;
}

/* Strips the scheme and host from a target in absolute form, which every server must accept (RFC
 * 9112, section 3.2.2). */
static const char *path_of(const char *target)
{
    static const char *const schemes[] = {"http://", "https://"};
    for (size_t i = 0; i < NK_COUNT_OF(schemes); i++) {
        size_t size = strlen(schemes[i]);
        if (strncasecmp(target, schemes[i], size) == 0) {
            const char *path = strchr(target + size, '/');
            return path != NULL ? path : "/";
        }
    }
    return target;
}

void exchange_free(struct exchange **exchange)
{
    if (exchange == NULL || *exchange == NULL) {
        return;
    }
    if ((*exchange)->response != NULL) {
        MHD_destroy_response((*exchange)->response);
    }
    nk_charge_close(&(*exchange)->charge);
    nk_free((*exchange)->base.state);
    nk_buf_deinit(&(*exchange)->body);
    nk_free((*exchange)->target);
    nk_free(*exchange);
    *exchange = NULL;
}

void exchange_respond_owned(struct exchange *exchange, unsigned status, const char *content_type,
                            struct nk_buf *body)
{
    struct MHD_Response *response =
        MHD_create_response_from_buffer_with_free_callback(body->size, body->data, nk_free);
    NK_ASSERT(response != NULL);
    nk_charge_set_output(exchange->base.charge, body->capacity);
    nk_buf_init(body);
    set_response(exchange, status, content_type, response);
}

void exchange_respond_error(struct exchange *exchange, unsigned status, const char *code,
                            const char *message)
{
    respond_error(&exchange->base, status, code, message, NULL, 0);
}

void exchange_reject(struct exchange *exchange, const struct head_rejection *rejection)
{
    const struct nk_http_field close = {MHD_HTTP_HEADER_CONNECTION, "close"};
    exchange->is_rejected = true;
    respond_error(&exchange->base, rejection->status, rejection->code, rejection->message, &close,
                  1);
}

bool exchange_charge(struct exchange *exchange, size_t bytes)
{
    struct nk_http_exchange *base = &exchange->base;
    bool fits = base->charge != NULL ? nk_charge_grow(base->charge, bytes)
                                     : nk_charge_open(&exchange->charge, base->account, bytes,
                                                      &exchange->all->reclaimed);
    if (fits) {
        base->charge = &exchange->charge;
    } else if (base->reject != NULL) {
        base->reject(base, NK_BUSY);
    } else {
        exchange_respond_error(exchange, MHD_HTTP_TOO_MANY_REQUESTS, "RESOURCE_EXHAUSTED",
                               "OVERLOADED: too much request data in flight; retry later");
    }
    return fits;
}

void exchange_cancel(struct exchange *exchange)
{
    void (*cancel)(struct nk_http_exchange *) = exchange->base.cancel;
    exchange->base.cancel = NULL;
    link_disconnect(exchange->link);
    if (cancel != NULL) {
        cancel(&exchange->base);
    }

    /* The memory is no longer charged, but a suspended connection cannot be freed. */
    turns_expedite(&exchange->all->turns, &exchange->link->turn);
}

bool exchange_has_response(const struct exchange *exchange)
{
    return atomic_load_explicit(&exchange->response_state, memory_order_acquire) == RESPONSE_READY;
}

static void set_response(struct exchange *exchange, unsigned status, const char *content_type,
                         struct MHD_Response *response)
{
    if (content_type != NULL) {
        add_field(response, MHD_HTTP_HEADER_CONTENT_TYPE, content_type);
    }

    /* Without this header, another site could load a stored value as a script. */
    add_field(response, "X-Content-Type-Options", "nosniff");

    /* A caching proxy would otherwise return an old health report as the current one. */
    if (MHD_get_response_header(response, MHD_HTTP_HEADER_CACHE_CONTROL) == NULL) {
        add_field(response, MHD_HTTP_HEADER_CACHE_CONTROL, "no-store");
    }

    /* This header makes a browser prompt for the token. */
    if (status == MHD_HTTP_UNAUTHORIZED) {
        add_field(response, MHD_HTTP_HEADER_WWW_AUTHENTICATE, "Basic realm=\"NoriKV\"");
    }
    if (status == MHD_HTTP_TOO_MANY_REQUESTS) {
        add_field(response, MHD_HTTP_HEADER_RETRY_AFTER, "1");
    }
    if (atomic_load_explicit(&exchange->all->draining, memory_order_relaxed)) {
        add_field(response, MHD_HTTP_HEADER_CONNECTION, "close");
    }

    /* A handler must respond only once. */
    NK_ASSERT(exchange->response == NULL);
    exchange->response = response;
    exchange->status = status;
    return_to_server(exchange);
}

/* Passes the exchange back to the HTTP thread, which may free it immediately. */
static void return_to_server(struct exchange *exchange)
{
    struct MHD_Connection *connection = exchange->connection;
    struct exchanges *all = exchange->all;
    bool is_pending = exchange->stage == EXCHANGE_SERVED;
    int before =
        atomic_exchange_explicit(&exchange->response_state, RESPONSE_READY, memory_order_acq_rel);
    if (before == RESPONSE_SUSPENDED) {
        MHD_resume_connection(connection);
        nk_poller_wake(&all->poller);
    }
    if (is_pending) {
        size_t pending = atomic_fetch_sub_explicit(&all->pending_count, 1, memory_order_acq_rel);
        NK_ASSERT(pending > 0);
    }
}

/* Adds a response header. libmicrohttpd rejects invalid values, such as those with line breaks, and
 * the header is then omitted. */
static void add_field(struct MHD_Response *response, const char *name, const char *value)
{
    (void)MHD_add_response_header(response, name, value);
}
