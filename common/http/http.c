/* Runs the libmicrohttpd daemon on a single thread and drives each request through its stages.
 *
 * libmicrohttpd calls handle_request() when the headers are complete, for each chunk of the body,
 * at the end of the request, and after a suspended connection is resumed. This file works around
 * the following behaviors of the library, which README.md describes in more detail:
 *
 *   - It percent-decodes the path, which loses %2F and %00 in keys. The raw target is therefore
 *     taken from the URI log callback.
 *   - It abandons a request whose query has too many parameters without calling end_exchange().
 *     No exchange is therefore allocated before handle_request() is called.
 *   - It aborts if it is stopped while a connection is suspended.
 *   - It does not accept a response while it is reading the body.
 *   - It closes the connection if a response is queued in the first call, and a client that is
 *     still sending may then miss the response. Responses are therefore deferred to the last call
 *     unless the body is too large to discard. */

#include "http.h"

#include <errno.h>
#include <linux/tcp.h>
#include <microhttpd.h>
#include <netinet/in.h>
#include <poll.h>
#include <stdarg.h>
#include <stdio.h>
#include <sys/socket.h>
#include <unistd.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/limits.h"

#include "access.h"
#include "exchange.h"
#include "head.h"
#include "link.h"
#include "routes.h"
#include "stream.h"

/* The per-connection buffer for request and response headers. */
#define CONNECTION_MEMORY_BYTES ((size_t)(16 * NK_KIB))

/* The largest body that is read and discarded in order to deliver an error response. */
#define DISCARD_BYTES_MAX       ((uint64_t)NK_REQUEST_BYTES_MAX)
#define CLOSE_GRACE_MS          1000

/* The buffer size for a host name, brackets and a port. */
#define ADDRESS_BYTES           272

static_assert(CONNECTION_MEMORY_BYTES >= 2 * HEAD_BYTES_MAX,
              "slightly oversized headers must reach head_check");

struct http_server {
    struct MHD_Daemon *daemon;

    int listen_fd;
    bool is_stopped;
    char address[ADDRESS_BYTES];

    /* The options with defaults applied. `options.handler` points to the `handler` field below. */
    struct http_server_options options;
    struct nk_http_handler handler;

    struct exchanges exchanges;

    /* Only the HTTP thread accesses the remaining fields. */
    size_t body_total_bytes;
    size_t link_count;
    struct nk_shares body_shares;
    struct nk_shares link_shares;

    /* The connections whose request has been passed to the handler and has not ended. They cannot
     * be evicted while the handler has the request or streams its response. */
    size_t busy_count;
    struct nk_shares busy_shares;

    /* The connections that are waiting for their clients, oldest first. */
    struct nk_list waiting;

    /* The per-host resource usage. Each record is a struct host. */
    struct nk_host_table hosts;
};

static enum nk_err start_daemon(struct http_server *http);
static void on_connection_event(void *http, struct MHD_Connection *connection, void **link,
                                enum MHD_ConnectionNotificationCode change);
static void *save_raw_target(void *http, const char *target, struct MHD_Connection *connection);
static void end_exchange(void *http, struct MHD_Connection *connection, void **exchange,
                         enum MHD_RequestTerminationCode code);
static enum MHD_Result handle_request(void *http, struct MHD_Connection *connection,
                                      const char *url, const char *method, const char *version,
                                      const char *upload, size_t *upload_size, void **exchange);
static struct exchange *begin_exchange(struct http_server *http, struct MHD_Connection *connection,
                                       const char *method, const char *version);
static void close_slow_links(struct http_server *http);
static struct link *link_of(struct MHD_Connection *connection);
static void route_request(struct http_server *http, struct exchange *exchange);
static bool should_defer_response(const struct exchange *exchange);
static bool consume_body(struct http_server *http, struct exchange *exchange,
                         struct nk_bytes chunk);
static bool body_fits(struct http_server *http, struct exchange *exchange, uint64_t more);
static enum MHD_Result dispatch_request(struct http_server *http, struct exchange *exchange);
static enum MHD_Result continue_exchange(struct http_server *http, struct exchange *exchange);
static enum MHD_Result queue_response(struct http_server *http, struct exchange *exchange);
static size_t skip_unescape(void *http, struct MHD_Connection *connection, char *text);
static void log_library_message(void *http, const char *format, va_list arguments)
    __attribute__((format(printf, 2, 0)));

static void free_server(struct http_server *http)
{
    nk_host_table_deinit(&http->hosts);
    nk_shares_deinit(&http->body_shares);
    nk_shares_deinit(&http->link_shares);
    nk_shares_deinit(&http->busy_shares);
    nk_free(http);
}

enum nk_err http_server_open(const struct http_server_options *options,
                             struct http_server **out_http, struct nk_text *reason)
{
    struct http_server *http = nk_alloc_zero(1, sizeof *http);
    http->listen_fd = options->listen_fd;
    int size = snprintf(http->address, sizeof http->address, "%s", options->address);
    NK_ASSERT((size_t)size < sizeof http->address);
    http->options = *options;
    if (options->handler != NULL) {
        http->handler = *options->handler;
        http->options.handler = &http->handler;
    }
    if (options->connection_max == 0) {
        http->options.connection_max = HTTP_SERVER_CONNECTIONS;
    }
    if (options->idle_timeout_s == 0) {
        http->options.idle_timeout_s = HTTP_SERVER_IDLE_TIMEOUT_S;
    }
    if (options->body_total_bytes_max == 0) {
        http->options.body_total_bytes_max = HTTP_SERVER_BODY_TOTAL_BYTES;
    }

    /* Streams are never evicted, so they must leave connections for probes and other requests. */
    http->exchanges.streams = streams_open(http->options.connection_max / 2);
    nk_host_table_init(&http->hosts, sizeof(struct host));
    nk_shares_init(&http->body_shares, NK_SHARE_BYTES);
    nk_shares_init(&http->link_shares, NK_SHARE_ITEMS);
    nk_shares_init(&http->busy_shares, NK_SHARE_ITEMS);
    nk_list_init(&http->waiting);
    enum nk_err err = start_daemon(http);
    if (err != NK_OK) {
        nk_text_printf(reason, "%s: failed to start the HTTP server", http->address);
        streams_close(&http->exchanges.streams);
        free_server(http);
        return err;
    }
    *out_http = http;
    return NK_OK;
}

const char *http_server_address(const struct http_server *http)
{
    return http->address;
}

void http_server_add(struct http_server *http, int fd)
{
    struct sockaddr_storage peer = {0};
    socklen_t size = sizeof peer;
    if (getpeername(fd, (struct sockaddr *)&peer, &size) != 0) {
        /* The client has already disconnected. */
        (void)close(fd);
        return;
    }
    /* libmicrohttpd closes the descriptor on failure. */
    (void)MHD_add_connection(http->daemon, fd, (const struct sockaddr *)&peer, size);
}

void http_server_drain(struct http_server *http)
{
    atomic_store_explicit(&http->exchanges.draining, true, memory_order_relaxed);
}

void http_server_stop(struct http_server *http)
{
    if (http->is_stopped) {
        return;
    }
    http_server_drain(http);
    MHD_socket listener = MHD_quiesce_daemon(http->daemon);
    NK_ASSERT(listener == http->listen_fd);

    /* libmicrohttpd may use the descriptor until the daemon has stopped, so it must remain open.
     * Shutting it down makes the kernel reject new connections. */
    (void)shutdown(listener, SHUT_RDWR);
    http->is_stopped = true;
}

void http_server_close(struct http_server **http_p)
{
    if (http_p == NULL || *http_p == NULL) {
        return;
    }
    struct http_server *http = *http_p;
    http_server_stop(http);
    for (int waited_ms = 0; waited_ms < CLOSE_GRACE_MS && http->exchanges.count > 0; waited_ms++) {
        (void)poll(NULL, 0, 1);
    }
    streams_stop_monitor(http->exchanges.streams);
    MHD_stop_daemon(http->daemon);
    streams_close(&http->exchanges.streams);
    (void)close(http->listen_fd);

    /* Check this only after the daemon has stopped, because until then the handler may still be
     * rejecting a late request. */
    NK_ASSERT(http->exchanges.pending_count == 0);
    NK_ASSERT(http->exchanges.count == 0);
    NK_ASSERT(http->link_count == 0);
    free_server(http);
    *http_p = NULL;
}

static enum nk_err start_daemon(struct http_server *http)
{
    unsigned flags =
        MHD_USE_EPOLL_INTERNAL_THREAD | MHD_ALLOW_SUSPEND_RESUME | MHD_USE_ITC | MHD_USE_ERROR_LOG;
    /* libmicrohttpd requires a certificate at startup. Each connection later replaces it with the
     * current certificate. */
    const struct nk_tls_files *files =
        http->options.tls != NULL ? nk_tls_acquire(http->options.tls) : NULL;
    struct MHD_OptionItem tls[4] = {{MHD_OPTION_END, 0, NULL}};
    if (files != NULL) {
        /* With epoll, version 0.9.75 busy-loops while a handshake waits for the client. */
        flags = (flags & ~(unsigned)MHD_USE_EPOLL) | MHD_USE_POLL | MHD_USE_TLS;
        tls[0] = (struct MHD_OptionItem){MHD_OPTION_HTTPS_MEM_CERT, 0, (char *)files->chain};
        tls[1] = (struct MHD_OptionItem){MHD_OPTION_HTTPS_MEM_KEY, 0, (char *)files->key};
        tls[2] = (struct MHD_OptionItem){MHD_OPTION_HTTPS_PRIORITIES, 0, (char *)NK_TLS_PRIORITIES};
    }
    /* The logger must be the first option so that it receives errors about the other options. */
    http->daemon = MHD_start_daemon(
        flags, 0, NULL, NULL, handle_request, http, MHD_OPTION_EXTERNAL_LOGGER, log_library_message,
        http, MHD_OPTION_LISTEN_SOCKET, http->listen_fd, MHD_OPTION_CONNECTION_LIMIT,
        http->options.connection_max, MHD_OPTION_CONNECTION_TIMEOUT, http->options.idle_timeout_s,
        MHD_OPTION_CONNECTION_MEMORY_LIMIT, CONNECTION_MEMORY_BYTES, MHD_OPTION_NOTIFY_CONNECTION,
        on_connection_event, http, MHD_OPTION_URI_LOG_CALLBACK, save_raw_target, http,
        MHD_OPTION_NOTIFY_COMPLETED, end_exchange, http, MHD_OPTION_UNESCAPE_CALLBACK,
        skip_unescape, http, MHD_OPTION_STRICT_FOR_CLIENT, 1, MHD_OPTION_ARRAY, tls,
        MHD_OPTION_END);
    nk_tls_release(&files);
    return http->daemon != NULL ? NK_OK : NK_IO;
}

/* ---- Connections (HTTP thread) ---- */

static struct link *open_link(struct http_server *http, struct MHD_Connection *connection)
{
    int fd = MHD_get_connection_info(connection, MHD_CONNECTION_INFO_CONNECTION_FD)->connect_fd;
    close_slow_links(http);
    if (++http->link_count >= http->options.connection_max) {
        link_evict_one(&http->waiting, &http->link_shares, http->options.connection_max);
    }
    struct link *link = link_new(connection, &http->waiting, fd, nk_mono_us(&http->options.clock));
    link->peer = nk_endpoint_of(
        MHD_get_connection_info(connection, MHD_CONNECTION_INFO_CLIENT_ADDRESS)->client_addr);
    link->host = nk_host_table_acquire(&http->hosts, &link->peer);
    nk_shares_add(&http->link_shares, link->user, 1);
    if (http->options.tls != NULL) {
        link->session =
            MHD_get_connection_info(connection, MHD_CONNECTION_INFO_GNUTLS_SESSION)->tls_session;
        link->files = nk_tls_acquire(http->options.tls);
        nk_tls_serve(link->files, link->session, &link->established);
    }
    return link;
}

/* Returns whether the client has sent any data. A load balancer's TCP health check sends only a
 * FIN, which counts as one byte. */
static bool client_sent_data(int fd)
{
    struct tcp_info info = {0};
    socklen_t size = sizeof info;
    return getsockopt(fd, IPPROTO_TCP, TCP_INFO, &info, &size) == 0 && info.tcpi_bytes_received > 1;
}

static void close_link(struct http_server *http, struct link *link)
{
    if (link->session != NULL && !link->established && client_sent_data(link->fd)) {
        nk_audit(http->options.audit, &(struct nk_audit_event){.check = NK_AUDIT_TLS,
                                                               .address = link->peer,
                                                               .action = "HTTP connection",
                                                               .reason = "TLS handshake failed"});
    }
    NK_ASSERT(http->link_count > 0);
    http->link_count--;
    nk_shares_remove(&http->link_shares, link->user, 1);
    nk_host_table_release(&http->hosts, &link->peer);
    link_free(&link);
}

static void on_connection_event(void *ctx, struct MHD_Connection *connection, void **link_p,
                                enum MHD_ConnectionNotificationCode change)
{
    if (change == MHD_CONNECTION_NOTIFY_STARTED) {
        *link_p = open_link(ctx, connection);
    } else {
        close_link(ctx, *link_p);
        *link_p = NULL;
    }
}

static void close_slow_links(struct http_server *http)
{
    uint64_t now_us = nk_mono_us(&http->options.clock);
    uint64_t timeout_us = http->options.idle_timeout_s * NK_US_PER_SEC;
    link_evict_older(&http->waiting, now_us > timeout_us ? now_us - timeout_us : 0);
}

static struct link *link_of(struct MHD_Connection *connection)
{
    const union MHD_ConnectionInfo *info =
        MHD_get_connection_info(connection, MHD_CONNECTION_INFO_SOCKET_CONTEXT);
    NK_ASSERT(info->socket_context != NULL);
    return info->socket_context;
}

/* Saves the raw target before libmicrohttpd parses it. */
static void *save_raw_target(void *ctx, const char *target, struct MHD_Connection *connection)
{
    struct http_server *http = ctx;
    struct link *link = link_of(connection);
    link_set_target(link, target);
    link_mark_waiting(link, &http->waiting, nk_mono_us(&http->options.clock));

    /* If the parameters do not fit in its buffer, version 0.9.75 waits for more input instead of
     * responding. The request is invalid in any case, so signal the end of the input. */
    if (MHD_get_version()[0] == '0' && head_has_too_many_parameters(nk_bytes_of_string(target))) {
        (void)shutdown(link->fd, SHUT_RD);
    }
    return NULL;
}

/* ---- Requests (HTTP thread) ---- */

static enum MHD_Result add_head_field(void *head, enum MHD_ValueKind kind, const char *name,
                                      size_t name_size, const char *value, size_t value_size)
{
    (void)kind;
    head_add_field(head, nk_bytes_of(name, name_size), nk_bytes_of(value, value_size));
    return MHD_YES;
}

static struct head read_head(struct MHD_Connection *connection, const char *target,
                             const char *method, const char *version)
{
    const union MHD_ConnectionInfo *info =
        MHD_get_connection_info(connection, MHD_CONNECTION_INFO_REQUEST_HEADER_SIZE);
    struct head head = {
        .method = method,
        .target = nk_bytes_of_string(target),
        .version = version,
        .size_bytes = info->header_size,
    };
    (void)MHD_get_connection_values_n(connection, MHD_HEADER_KIND, add_head_field, &head);
    return head;
}

static struct exchange *begin_exchange(struct http_server *http, struct MHD_Connection *connection,
                                       const char *method, const char *version)
{
    close_slow_links(http);
    struct link *link = link_of(connection);
    const struct head head = read_head(connection, link->target, method, version);
    const struct head_rejection *rejection = head_check(&head);
    struct exchange *exchange = exchange_new(&http->exchanges, connection, link->target);
    link->target = NULL;
    exchange->link = link;
    exchange->content_length = head.is_chunked ? UINT64_MAX : head.content_length;
    exchange->base.method = method;
    exchange->base.peer = link->peer;
    atomic_fetch_add_explicit(&http->exchanges.count, 1, memory_order_relaxed);
    if (rejection != NULL) {
        exchange_reject(exchange, rejection);
    } else {
        route_request(http, exchange);
    }
    nk_share_user user = exchange->base.share_user;
    if (user != NK_SHARE_NONE && user != link->user) {
        nk_shares_remove(&http->link_shares, link->user, 1);
        nk_shares_add(&http->link_shares, user, 1);
        link->user = user;
    }
    return exchange;
}

/* Frees an exchange. libmicrohttpd calls this for every request, even if the client has
 * disconnected. It is never called while the handler is processing the request, because the
 * connection is suspended during that time. */
static void end_exchange(void *ctx, struct MHD_Connection *connection, void **exchange_p,
                         enum MHD_RequestTerminationCode code)
{
    (void)connection;
    (void)code;
    struct http_server *http = ctx;
    struct exchange *exchange = *exchange_p;
    if (exchange == NULL) {
        return;
    }
    if (exchange->build != NULL) {
        /* The connection has closed, but the handler still has to release its state. */
        exchange_build_response(exchange);
    }
    NK_ASSERT(http->body_total_bytes >= exchange->body.size);
    http->body_total_bytes -= exchange->body.size;
    exchange->link->host->body_bytes -= exchange->body.size;
    nk_shares_remove(&http->body_shares, exchange->base.share_user, exchange->body.size);
    http->busy_count -= exchange->is_busy;
    nk_shares_remove(&http->busy_shares, exchange->busy_user, exchange->is_busy);
    link_mark_waiting(exchange->link, &http->waiting, nk_mono_us(&http->options.clock));
    exchange_free(&exchange);
    *exchange_p = NULL;
    size_t before = atomic_fetch_sub_explicit(&http->exchanges.count, 1, memory_order_release);
    NK_ASSERT(before > 0);
}

/* Rejects a request with invalid trailer fields. Returns false if the connection must be closed
 * instead, because the request already has a response that would keep it open. */
static bool check_trailers(struct exchange *exchange)
{
    struct head trailers = {0};
    (void)MHD_get_connection_values_n(exchange->connection, MHD_FOOTER_KIND, add_head_field,
                                      &trailers);
    const struct head_rejection *rejection = head_check_trailers(&trailers);
    if (rejection == NULL) {
        return true;
    }
    if (exchange_has_response(exchange)) {
        return false;
    }
    exchange_reject(exchange, rejection);
    return true;
}

static enum MHD_Result handle_request(void *ctx, struct MHD_Connection *connection, const char *url,
                                      const char *method, const char *version, const char *upload,
                                      size_t *upload_size, void **exchange_p)
{
    (void)url;
    struct http_server *http = ctx;
    struct exchange *exchange = *exchange_p;
    if (exchange == NULL) {
        exchange = begin_exchange(http, connection, method, version);
        *exchange_p = exchange;
        if (!exchange_has_response(exchange) || should_defer_response(exchange)) {
            exchange->stage = EXCHANGE_BODY;
            return MHD_YES;
        }
        return queue_response(http, exchange);
    }
    if (*upload_size > 0) {
        bool proceed = consume_body(http, exchange, nk_bytes_of(upload, *upload_size));
        *upload_size = 0;
        return proceed ? MHD_YES : MHD_NO;
    }
    if (exchange->stage == EXCHANGE_BODY && !check_trailers(exchange)) {
        return MHD_NO;
    }
    if (exchange_has_response(exchange)) {
        return continue_exchange(http, exchange);
    }
    return exchange->stage == EXCHANGE_BODY ? dispatch_request(http, exchange) : MHD_YES;
}

static void route_request(struct http_server *http, struct exchange *exchange)
{
    struct nk_http_exchange *base = &exchange->base;
    if (!access_check(&http->options, exchange)) {
        exchange->must_wait = !exchange_has_response(exchange);
        return;
    }
    if (routes_serve(exchange, &http->options)) {
        return;
    }
    if (http->options.handler == NULL ||
        !http->handler.begin(http->handler.ctx, base, &exchange->body_max)) {
        exchange_respond_error(exchange, MHD_HTTP_NOT_FOUND, "UNIMPLEMENTED", "no such route");
    } else if (!exchange_has_response(exchange) && exchange->content_length != UINT64_MAX) {
        (void)body_fits(http, exchange, exchange->content_length);
    }
}

/* Returns whether an early response should be deferred until the whole request has been read. It is
 * sent immediately if the framing is invalid, the body is too large to discard, or the client is
 * waiting for 100 Continue. */
static bool should_defer_response(const struct exchange *exchange)
{
    if (exchange->is_rejected || exchange->content_length > DISCARD_BYTES_MAX) {
        return false;
    }
    return exchange->content_length == 0 ||
           MHD_lookup_connection_value(exchange->connection, MHD_HEADER_KIND,
                                       MHD_HTTP_HEADER_EXPECT) == NULL;
}

/* Buffers a chunk of the body, or discards it if a response already exists. Returns false if too
 * much data has been discarded. */
static bool consume_body(struct http_server *http, struct exchange *exchange, struct nk_bytes chunk)
{
    if (!exchange_has_response(exchange) && body_fits(http, exchange, chunk.size)) {
        nk_buf_append(&exchange->body, chunk);
        http->body_total_bytes += chunk.size;
        exchange->link->host->body_bytes += chunk.size;
        nk_shares_add(&http->body_shares, exchange->base.share_user, chunk.size);
        return true;
    }
    exchange->discarded_bytes += chunk.size;
    return exchange->discarded_bytes <= DISCARD_BYTES_MAX;
}

/* Returns whether `more` bytes of body are within the limits, and sends an error response if
 * not. */
static bool body_fits(struct http_server *http, struct exchange *exchange, uint64_t more)
{
    if (more > exchange->body_max - exchange->body.size) {
        char message[64];
        struct nk_text text;
        nk_text_init(&text, message, sizeof message);
        if (exchange->body_max == 0) {
            nk_text_add(&text, "this request must not have a body");
        } else {
            nk_text_printf(&text, "request body exceeds the limit of %" PRIu64 " bytes",
                           exchange->body_max);
        }
        exchange_respond_error(exchange, MHD_HTTP_CONTENT_TOO_LARGE, "INVALID_ARGUMENT", message);
        return false;
    }
    const struct link *link = exchange->link;
    size_t budget = http->options.body_total_bytes_max;
    nk_share_user user = exchange->base.share_user;
    size_t held = nk_shares_held(&http->body_shares, user);

    /* The whole body is one item, so that the first body of a user may enter the reserve. */
    size_t size = exchange->body.size;
    const struct nk_share_request request = {.user = user,
                                             .amount = size + (size_t)more,
                                             .held = held - nk_min_size(held, size),
                                             .used = http->body_total_bytes - size,
                                             .capacity = budget};
    if (!nk_share_fits(NK_SHARE_BYTES, request) ||
        (link->host->body_bytes + more > budget / 2 && !nk_endpoint_is_localhost(&link->peer) &&
         !nk_shares_is_light(&http->body_shares, user, (size_t)more, budget))) {
        exchange_respond_error(exchange, MHD_HTTP_TOO_MANY_REQUESTS, "RESOURCE_EXHAUSTED",
                               "OVERLOADED: too much request data in flight");
        return false;
    }
    return true;
}

/* Counts a connection as busy. Sends an error response and returns false if its user has too many
 * busy connections, because the server could then evict none for a new client. */
static bool acquire_busy_slot(struct http_server *http, struct exchange *exchange)
{
    nk_share_user user = exchange->base.share_user;
    if (exchange->is_busy) {
        return true;
    }
    if (!nk_shares_allow(&http->busy_shares, user, 1, http->busy_count,
                         http->options.connection_max)) {
        exchange_respond_error(exchange, MHD_HTTP_TOO_MANY_REQUESTS, "RESOURCE_EXHAUSTED",
                               "OVERLOADED: too many HTTP requests are in progress");
        return false;
    }
    exchange->is_busy = true;
    exchange->busy_user = user;
    http->busy_count++;
    nk_shares_add(&http->busy_shares, user, 1);
    return true;
}

/* Passes a complete request to the handler, and suspends the connection unless the handler responds
 * immediately. */
static enum MHD_Result dispatch_request(struct http_server *http, struct exchange *exchange)
{
    if (!acquire_busy_slot(http, exchange)) {
        return queue_response(http, exchange);
    }
    exchange->stage = EXCHANGE_SERVED;
    exchange->base.body = nk_buf_bytes(&exchange->body);
    link_mark_busy(exchange->link);
    atomic_fetch_add_explicit(&http->exchanges.pending_count, 1, memory_order_relaxed);
    if (exchange->must_wait) {
        http->handler.wait(http->handler.ctx, &exchange->base);
    } else {
        http->handler.request(http->handler.ctx, &exchange->base);
    }
    if (exchange_has_response(exchange)) {
        return continue_exchange(http, exchange);
    }
    MHD_suspend_connection(exchange->connection);
    int expected = RESPONSE_NONE;
    if (!atomic_compare_exchange_strong_explicit(&exchange->response_state, &expected,
                                                 RESPONSE_SUSPENDED, memory_order_acq_rel,
                                                 memory_order_acquire)) {
        MHD_resume_connection(exchange->connection);
    }
    return MHD_YES;
}

/* Sends the handler's response, or routes the request again if the handler called retry(). */
static enum MHD_Result continue_exchange(struct http_server *http, struct exchange *exchange)
{
    if (exchange->build != NULL) {
        exchange_build_response(exchange);
        return queue_response(http, exchange);
    }
    if (exchange->response == NULL) {
        exchange->stage = EXCHANGE_BODY;
        exchange->must_wait = false;
        atomic_store(&exchange->response_state, RESPONSE_NONE);
        route_request(http, exchange);
    }
    return exchange_has_response(exchange) ? queue_response(http, exchange)
                                           : dispatch_request(http, exchange);
}

static enum MHD_Result queue_response(struct http_server *http, struct exchange *exchange)
{
    /* A stream has no limit on its total time. libmicrohttpd's idle timeout closes the connection
     * if the client stops reading. */
    if (!exchange->is_streamed) {
        link_mark_waiting(exchange->link, &http->waiting, nk_mono_us(&http->options.clock));
    }
    return MHD_queue_response(exchange->connection, exchange->status, exchange->response);
}

/* ---- libmicrohttpd callbacks ---- */

static size_t skip_unescape(void *ctx, struct MHD_Connection *connection, char *text)
{
    (void)ctx;
    (void)connection;
    return strlen(text);
}

/* Logs a libmicrohttpd message. The level is debug because clients can trigger these messages at
 * will. */
static void log_library_message(void *ctx, const char *format, va_list arguments)
{
    struct http_server *http = ctx;
    char text[256];
    int size = vsnprintf(text, sizeof text, format, arguments);
    if (size > 0) {
        text[strcspn(text, "\n")] = '\0';
        nk_log_debug(&http->options.log, "http", "libmicrohttpd message",
                     NK_LOG_TEXT("text", text));
    }
}
