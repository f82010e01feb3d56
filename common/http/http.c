/* Runs the listener, the bridge and the libmicrohttpd daemon on a single thread, and drives each
 * request through its stages. libmicrohttpd sees only the plaintext of the bridge's socket pairs.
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

#include <limits.h>
#include <microhttpd.h>
#include <pthread.h>
#include <stdio.h>
#include <sys/epoll.h>
#include <sys/socket.h>
#include <sys/un.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/limits.h"
#include "common/bridge/listener.h"

#include "access.h"
#include "exchange.h"
#include "head.h"
#include "link.h"
#include "routes.h"

/* The per-connection buffer for request and response headers. */
#define CONNECTION_MEMORY_BYTES ((size_t)(16 * NK_KIB))

/* The memory of a connection and its current exchange, apart from the target. */
#define CONNECTION_BYTES        (CONNECTION_MEMORY_BYTES + (size_t)(6 * NK_KIB))

/* The most that a socket pair holds while libmicrohttpd is not reading it. */
#define PIPELINED_BYTES         ((size_t)(256 * NK_KIB))

/* The largest body that is read and discarded in order to deliver an error response. */
#define DISCARD_BYTES_MAX       ((uint64_t)NK_REQUEST_BYTES_MAX)
#define CLOSE_GRACE_US          NK_US_PER_SEC

/* The buffer size for a host name, brackets and a port. */
#define ADDRESS_BYTES           272

static_assert(CONNECTION_MEMORY_BYTES >= 2 * HEAD_BYTES_MAX,
              "slightly oversized headers must reach head_check");

struct http_server {
    pthread_t thread;
    char address[ADDRESS_BYTES];
    int listen_fds[NK_LISTENER_SOCKETS_MAX];

    /* `options.handler` points to the `handler` field below. */
    struct http_server_options options;
    struct nk_http_handler handler;

    struct exchanges exchanges;
    _Atomic bool is_stopped;
    _Atomic bool is_closing;

    /* Only the HTTP thread accesses the remaining fields. `daemon_socket` is the epoll descriptor
     * of the daemon. */
    struct nk_listener listener;
    struct nk_bridge *bridge;
    struct MHD_Daemon *daemon;
    struct nk_poller_socket daemon_socket;
    uint64_t check_us;

    /* The exchanges whose response has not been written completely. */
    struct nk_list open_exchanges;

    /* The links that libmicrohttpd has not started yet, newest first, and the links whose input has
     * ended. */
    struct nk_list starting;
    struct nk_list ended;
};

static enum nk_err start_daemon(struct http_server *http);
static void *run_http_thread(void *http);
static void attach_client(void *http, struct nk_connection *client, int fd);
static void receive_input(struct nk_connection *client, struct nk_bytes *input, struct nk_buf *out);
static void detach_client(struct nk_connection *client);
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
static struct link *link_of(struct MHD_Connection *connection);
static void route_request(struct http_server *http, struct exchange *exchange);
static bool should_defer_response(const struct exchange *exchange);
static bool consume_body(struct exchange *exchange, struct nk_bytes chunk);
static bool admit_body(struct exchange *exchange, uint64_t more);
static enum MHD_Result dispatch_request(struct http_server *http, struct exchange *exchange);
static enum MHD_Result await_response(struct http_server *http, struct exchange *exchange);
static enum MHD_Result continue_exchange(struct http_server *http, struct exchange *exchange);
static enum MHD_Result queue_response(struct exchange *exchange);
static size_t skip_unescape(void *http, struct MHD_Connection *connection, char *text);

static struct nk_bridge *select_bridge(void *http)
{
    return ((struct http_server *)http)->bridge;
}

static void free_server(struct http_server *http)
{
    nk_listener_close(&http->listener);
    nk_bridge_free(http->bridge);
    nk_poller_deinit(&http->exchanges.poller);
    turns_deinit(&http->exchanges.turns);
    nk_free(http);
}

enum nk_err http_server_open(const struct http_server_options *options,
                             struct http_server **out_http, struct nk_text *reason)
{
    static const struct nk_bridge_protocol protocol = {
        .name = "HTTP connection",
        .tls_protocol = NK_TLS_HTTP1,
        .connection_bytes = CONNECTION_BYTES,
        .attach = attach_client,
        .receive = receive_input,
        .closed = detach_client,
    };
    struct http_server *http = nk_alloc_zero(1, sizeof *http);
    int size = snprintf(http->address, sizeof http->address, "%s", options->address);
    NK_ASSERT((size_t)size < sizeof http->address);
    NK_ASSERT(options->listen_fd_count <= NK_COUNT_OF(http->listen_fds));
    memcpy(http->listen_fds, options->listen_fds, options->listen_fd_count * sizeof(int));
    http->options = *options;
    if (options->handler != NULL) {
        http->handler = *options->handler;
        http->options.handler = &http->handler;
    }
    nk_list_init(&http->open_exchanges);
    nk_list_init(&http->starting);
    nk_list_init(&http->ended);
    turns_init(&http->exchanges.turns, options->clock);
    struct nk_poller *poller = &http->exchanges.poller;
    bool is_ready = nk_poller_init(poller) == NK_OK;
    nk_reclaim_queue_init(&http->exchanges.reclaimed, options->budget, nk_poller_waker(poller));
    http->bridge = nk_bridge_new(&(struct nk_bridge_options){.protocol = &protocol,
                                                             .ctx = http,
                                                             .poller = poller,
                                                             .budget = options->budget,
                                                             .clock = options->clock,
                                                             .audit = options->audit,
                                                             .tls = options->tls,
                                                             .servers = options->rpc_port.servers});
    is_ready &= nk_listener_open(&http->listener, poller, options->budget, http->listen_fds,
                                 options->listen_fd_count, select_bridge, http) == NK_OK;
    if (!is_ready || start_daemon(http) != NK_OK ||
        pthread_create(&http->thread, NULL, run_http_thread, http) != 0) {
        nk_text_printf(reason, "%s: failed to start the HTTP server", http->address);
        if (http->daemon != NULL) {
            MHD_stop_daemon(http->daemon);
        }
        free_server(http);
        return NK_IO;
    }
    nk_bridge_switch_set(options->rpc_port.servers, NK_TLS_HTTP1, select_bridge, http);
    *out_http = http;
    return NK_OK;
}

const char *http_server_address(const struct http_server *http)
{
    return http->address;
}

void http_server_drain(struct http_server *http)
{
    atomic_store_explicit(&http->exchanges.draining, true, memory_order_relaxed);
}

void http_server_stop(struct http_server *http)
{
    if (atomic_load(&http->is_stopped)) {
        return;
    }
    http_server_drain(http);
    nk_bridge_switch_set(http->options.rpc_port.servers, NK_TLS_HTTP1, NULL, NULL);

    /* The kernel rejects new connections from now on, and the HTTP thread closes the sockets. */
    for (size_t i = 0; i < http->options.listen_fd_count; i++) {
        (void)shutdown(http->listen_fds[i], SHUT_RDWR);
    }
    atomic_store(&http->is_stopped, true);
    nk_poller_wake(&http->exchanges.poller);
}

void http_server_close(struct http_server **http_p)
{
    if (http_p == NULL || *http_p == NULL) {
        return;
    }
    struct http_server *http = *http_p;
    http_server_stop(http);
    atomic_store(&http->is_closing, true);
    nk_poller_wake(&http->exchanges.poller);
    int error = pthread_join(http->thread, NULL);
    NK_ASSERT(error == 0);

    /* Check this only after the daemon has stopped, because until then the handler may still be
     * rejecting a late request. */
    NK_ASSERT(http->exchanges.pending_count == 0);
    NK_ASSERT(nk_list_empty(&http->open_exchanges));
    free_server(http);
    *http_p = NULL;
}

/* The daemon runs in every iteration, so its events only have to end the wait. */
static void ignore_events(struct nk_poller_socket *socket, uint32_t events)
{
    (void)socket, (void)events;
}

static enum nk_err start_daemon(struct http_server *http)
{
    unsigned flags = MHD_USE_EPOLL | MHD_USE_NO_LISTEN_SOCKET | MHD_ALLOW_SUSPEND_RESUME;

    /* The library's log is disabled, because it would report for every response that a socket pair
     * has no TCP options. */
    http->daemon = MHD_start_daemon(
        flags, 0, NULL, NULL, handle_request, http, MHD_OPTION_CONNECTION_LIMIT, (unsigned)INT_MAX,
        MHD_OPTION_CONNECTION_TIMEOUT, http->options.idle_timeout_s,
        MHD_OPTION_CONNECTION_MEMORY_LIMIT, CONNECTION_MEMORY_BYTES, MHD_OPTION_NOTIFY_CONNECTION,
        on_connection_event, http, MHD_OPTION_URI_LOG_CALLBACK, save_raw_target, http,
        MHD_OPTION_NOTIFY_COMPLETED, end_exchange, http, MHD_OPTION_UNESCAPE_CALLBACK,
        skip_unescape, http, MHD_OPTION_STRICT_FOR_CLIENT, 1, MHD_OPTION_END);
    if (http->daemon == NULL) {
        return NK_IO;
    }
    http->daemon_socket = (struct nk_poller_socket){
        .fd = MHD_get_daemon_info(http->daemon, MHD_DAEMON_INFO_EPOLL_FD)->epoll_fd,
        .ready = ignore_events};
    return nk_poller_add(&http->exchanges.poller, &http->daemon_socket, EPOLLIN);
}

/* ---- The HTTP thread ---- */

static void run_daemon(struct http_server *http, bool has_transferred)
{
    struct nk_charge *charge;
    while ((charge = nk_reclaim_queue_take(&http->exchanges.reclaimed)) != NULL) {
        exchange_cancel(NK_CONTAINER_OF(charge, struct exchange, charge));
    }
    (void)MHD_run(http->daemon);
    if (turns_run_slice(&http->exchanges.turns, has_transferred)) {
        nk_poller_wake(&http->exchanges.poller);
    }
    NK_LIST_FOR_EACH (struct link, link, &http->ended, node) {
        link_repeat_eof(link);
    }

    /* The periodic checks wake the thread often enough for the idle timeout. */
    MHD_UNSIGNED_LONG_LONG timeout_ms;
    if (MHD_get_timeout(http->daemon, &timeout_ms) == MHD_YES && timeout_ms == 0) {
        nk_poller_wake(&http->exchanges.poller);
    }
}

/* Cancels the exchange of a link that has ended because the budget has reclaimed its connection.
 * Only the charge of the connection is queued in that case. An exchange may also have asked to be
 * canceled when its link ends for any reason. */
static void cancel_if_abandoned(const struct link *link)
{
    struct exchange *exchange = link->exchange;
    if (exchange != NULL &&
        (!nk_charge_grow(exchange->base.charge, 0) ||
         (exchange->base.cancels_on_disconnect && !exchange_has_response(exchange)))) {
        exchange_cancel(exchange);
    }
}

/* Disconnects a client whose credentials have been revoked while it is sending a body or is slow to
 * accept a response. The handler ends its streams itself, with an error. */
static void disconnect_if_revoked(struct http_server *http, struct exchange *exchange)
{
    struct nk_connection *client = exchange->link->client;
    if (client == NULL || http->handler.is_revoked == NULL) {
        return;
    }
    bool waits_for_client = exchange_has_response(exchange)
                                ? client->is_blocked && !exchange->is_endless
                                : exchange->stage == EXCHANGE_BODY;
    if (waits_for_client && http->handler.is_revoked(http->handler.ctx, &exchange->base)) {
        nk_connection_reject(client, (struct nk_bytes){0}, "the credentials are no longer valid");
    }
}

static void run_periodic_checks(struct http_server *http)
{
    uint64_t now_us = nk_mono_us(&http->options.clock);
    if (now_us >= http->check_us) {
        http->check_us = now_us + NK_BRIDGE_CHECK_US;
        (void)nk_listener_check(&http->listener);
        nk_bridge_check_stalls(http->bridge, now_us);
        NK_LIST_FOR_EACH (struct link, link, &http->ended, node) {
            cancel_if_abandoned(link);
        }
        NK_LIST_FOR_EACH (struct exchange, exchange, &http->open_exchanges, node) {
            disconnect_if_revoked(http, exchange);
        }
    }
    nk_poller_set_deadline(&http->exchanges.poller, http->check_us, now_us);
}

static void run_iteration(struct http_server *http)
{
    struct nk_poller *poller = &http->exchanges.poller;
    run_periodic_checks(http);
    if (!nk_poller_take_wakeup(poller)) {
        nk_poller_wait(poller);
        (void)nk_poller_take_wakeup(poller);
    }
    if (atomic_load(&http->is_stopped)) {
        nk_listener_close(&http->listener);
    }
    size_t socket_count = nk_poller_dispatch(poller);
    while (nk_bridge_read_next(http->bridge)) {
    }
    nk_bridge_tick(http->bridge);
    if (http->daemon != NULL) {
        run_daemon(http, socket_count > 0);
    }
}

static void *run_http_thread(void *ctx)
{
    struct http_server *http = ctx;
    const struct nk_clock *clock = &http->options.clock;
    nk_poller_claim(&http->exchanges.poller);
    while (!atomic_load(&http->is_closing)) {
        run_iteration(http);
    }

    /* Let the daemon write the last responses, and then let the bridge send them. */
    uint64_t deadline_us = nk_mono_us(clock) + CLOSE_GRACE_US;
    while (!nk_list_empty(&http->open_exchanges) && nk_mono_us(clock) < deadline_us) {
        run_iteration(http);
    }
    while (turns_run_slice(&http->exchanges.turns, false)) {
    }
    nk_poller_remove(&http->exchanges.poller, &http->daemon_socket);
    MHD_stop_daemon(http->daemon);
    http->daemon = NULL;
    nk_bridge_stop(http->bridge);
    nk_poller_wake(&http->exchanges.poller);
    while (nk_bridge_connection_count(http->bridge) > 0 && nk_mono_us(clock) < deadline_us) {
        run_iteration(http);
    }
    return NULL;
}

/* ---- Connections (HTTP thread) ---- */

static void handle_end_of_input(struct nk_poller_socket *socket, uint32_t)
{
    struct link *link = NK_CONTAINER_OF(socket, struct link, socket);
    link->has_ended = true;
    nk_list_append(&link->http->ended, &link->node);
    if (link->stream != NULL) {
        link->stream->wake(link->stream);
    }
    cancel_if_abandoned(link);
}

static void attach_client(void *ctx, struct nk_connection *client, int fd)
{
    struct http_server *http = ctx;
    struct link *link = nk_alloc(sizeof *link);
    *link = (struct link){.http = http,
                          .client = client,
                          .socket = {.fd = fd, .ready = handle_end_of_input},
                          .peer = client->peer,
                          .certificate = client->certificate};
    nk_list_init(&link->node);
    nk_list_init(&link->turn.link);
    nk_list_prepend(&http->starting, &link->node);
    client->state = link;
    client->need = NK_CONNECTION_NEEDS_INPUT;

    /* libmicrohttpd closes the descriptor on failure, and may start the connection only later. */
    const struct sockaddr_un address = {.sun_family = AF_UNIX};
    (void)MHD_add_connection(http->daemon, fd, (const struct sockaddr *)&address, sizeof address);
}

/* Charges a connection that pipelines its requests for the input that waits in its socket pair. */
static void receive_input(struct nk_connection *client, struct nk_bytes *input, struct nk_buf *out)
{
    if (client->need == NK_CONNECTION_NEEDS_NOTHING) {
        client->bytes = PIPELINED_BYTES;
    }
    nk_buf_append(out, *input);
    *input = (struct nk_bytes){0};
}

static void detach_client(struct nk_connection *client)
{
    struct link *link = client->state;
    link->client = NULL;
    link_free_if_closed(link);
}

static struct link *start_link(struct http_server *http, struct MHD_Connection *connection)
{
    int fd = MHD_get_connection_info(connection, MHD_CONNECTION_INFO_CONNECTION_FD)->connect_fd;
    struct link *link = NK_LIST_FIRST(struct link, &http->starting, node);
    while (link->socket.fd != fd) {
        link = NK_LIST_NEXT(struct link, link, &http->starting, node);
    }
    nk_list_remove(&link->node);
    link->connection = connection;
    if (nk_poller_add(&http->exchanges.poller, &link->socket, EPOLLRDHUP | EPOLLONESHOT) != NK_OK) {
        link_disconnect(link);
    }
    return link;
}

static void on_connection_event(void *ctx, struct MHD_Connection *connection, void **link_p,
                                enum MHD_ConnectionNotificationCode change)
{
    struct link *link = *link_p;
    if (change == MHD_CONNECTION_NOTIFY_STARTED) {
        *link_p = start_link(ctx, connection);
    } else {
        nk_poller_remove(&link->http->exchanges.poller, &link->socket);
        link->connection = NULL;
        nk_list_remove(&link->node);
        link_free_if_closed(link);
        *link_p = NULL;
    }
}

static struct link *link_of(struct MHD_Connection *connection)
{
    const union MHD_ConnectionInfo *info =
        MHD_get_connection_info(connection, MHD_CONNECTION_INFO_SOCKET_CONTEXT);
    NK_ASSERT(info->socket_context != NULL);
    return info->socket_context;
}

/* Saves the raw target before libmicrohttpd parses it. */
static void *save_raw_target(void *, const char *target, struct MHD_Connection *connection)
{
    struct link *link = link_of(connection);
    nk_free(link->target);
    link->target = nk_strdup(target);
    link_set_need(link, NK_CONNECTION_NEEDS_INPUT);
    if (link->client != NULL) {
        link->client->bytes = nk_max_size(link->client->bytes, strlen(target));
    }

    /* If the parameters do not fit in its buffer, version 0.9.75 waits for more input instead of
     * responding. The request is invalid in any case, so signal the end of the input. */
    if (MHD_get_version()[0] == '0' && head_has_too_many_parameters(nk_bytes_of_string(target))) {
        (void)shutdown(link->socket.fd, SHUT_RD);
    }
    return NULL;
}

/* ---- Requests (HTTP thread) ---- */

static enum MHD_Result add_head_field(void *head, enum MHD_ValueKind, const char *name,
                                      size_t name_size, const char *value, size_t value_size)
{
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
    struct link *link = link_of(connection);
    const struct head head = read_head(connection, link->target, method, version);
    const struct head_rejection *rejection = head_check(&head);
    struct exchange *exchange = exchange_new(&http->exchanges, connection, link->target);
    link->target = NULL;
    link->exchange = exchange;
    exchange->link = link;
    exchange->content_length = head.is_chunked ? UINT64_MAX : head.content_length;
    exchange->base.method = method;
    exchange->base.peer = link->peer;
    exchange->base.is_on_rpc_port = link->client->is_transferred;
    exchange->base.account = link->client->account;
    nk_list_init(&exchange->node);
    nk_list_append(&http->open_exchanges, &exchange->node);
    if (rejection != NULL) {
        exchange_reject(exchange, rejection);
    } else {
        route_request(http, exchange);
    }
    return exchange;
}

/* Frees an exchange. libmicrohttpd calls this for every request, even if the client has
 * disconnected. It is never called while the handler is processing the request, because the
 * connection is suspended during that time. */
static void end_exchange(void *, struct MHD_Connection *, void **exchange_p,
                         enum MHD_RequestTerminationCode)
{
    struct exchange *exchange = *exchange_p;
    if (exchange == NULL) {
        return;
    }
    NK_ASSERT(exchange->stage != EXCHANGE_SERVED || exchange_has_response(exchange));
    if (exchange->build != NULL) {
        /* The connection has closed, but the handler still has to release its state. */
        exchange_build_response(exchange);
    }
    link_set_need(exchange->link, NK_CONNECTION_IDLE);
    exchange->link->exchange = NULL;
    exchange->link->stream = NULL;
    nk_list_remove(&exchange->node);
    exchange_free(&exchange);
    *exchange_p = NULL;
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

static enum MHD_Result handle_request(void *ctx, struct MHD_Connection *connection, const char *,
                                      const char *method, const char *version, const char *upload,
                                      size_t *upload_size, void **exchange_p)
{
    struct http_server *http = ctx;
    struct exchange *exchange = *exchange_p;
    if (exchange == NULL && link_of(connection)->client == NULL) {
        /* The account no longer exists, and no client would receive the response. */
        return MHD_NO;
    }
    if (exchange == NULL) {
        exchange = begin_exchange(http, connection, method, version);
        *exchange_p = exchange;
        if (!exchange_has_response(exchange) || should_defer_response(exchange)) {
            exchange->stage = EXCHANGE_BODY;
            return MHD_YES;
        }
        return queue_response(exchange);
    }
    if (*upload_size > 0) {
        bool proceed = consume_body(exchange, nk_bytes_of(upload, *upload_size));
        *upload_size = 0;
        return proceed ? MHD_YES : MHD_NO;
    }
    if (exchange->stage == EXCHANGE_BODY && !check_trailers(exchange)) {
        return MHD_NO;
    }
    if (exchange_has_response(exchange)) {
        return continue_exchange(http, exchange);
    }
    if (exchange->stage == EXCHANGE_BODY) {
        /* If the connection were suspended in this call, libmicrohttpd would read from it when it
         * is resumed, and would discard the response if the client had ended its input. */
        exchange->stage = EXCHANGE_RECEIVED;
        link_set_need(exchange->link, NK_CONNECTION_NEEDS_NOTHING);
        return MHD_YES;
    }
    return dispatch_request(http, exchange);
}

static void route_request(struct http_server *http, struct exchange *exchange)
{
    struct nk_http_exchange *base = &exchange->base;
    if (base->is_on_rpc_port && !http->options.rpc_port.has_route(base->path)) {
        exchange_respond_error(exchange, MHD_HTTP_NOT_FOUND, "UNIMPLEMENTED",
                               "this is the gRPC port, which serves only the etcd API over "
                               "HTTP/1; use the HTTP port");
        return;
    }
    bool is_allowed = access_check(&http->options, exchange);
    exchange->link->turn.tenant =
        base->charge != NULL ? nk_account_user(base->account) : NK_USER_ID_UNKNOWN;
    if (!is_allowed) {
        exchange->must_wait = !exchange_has_response(exchange);
        return;
    }
    if (routes_match(exchange, &http->options)) {
        exchange->is_server_route = routes_classify(exchange) != ROUTE_PROBE;
        if (!exchange->is_server_route) {
            routes_serve(exchange, &http->options);
        }
        return;
    }
    if (http->options.handler == NULL ||
        !http->handler.begin(http->handler.ctx, base, &exchange->body_max)) {
        exchange_respond_error(exchange, MHD_HTTP_NOT_FOUND, "UNIMPLEMENTED", "no such route");
    } else if (!exchange_has_response(exchange) && exchange->content_length != UINT64_MAX) {
        (void)admit_body(exchange, exchange->content_length);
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

/* Buffers a chunk of the body, or discards it if the response does not depend on it. Returns false
 * if too much data has been discarded. */
static bool consume_body(struct exchange *exchange, struct nk_bytes chunk)
{
    /* route_request has admitted a body of known length, unless the request must wait. */
    bool is_admitted = exchange->content_length != UINT64_MAX && !exchange->must_wait;
    if (!exchange_has_response(exchange) && !exchange->is_server_route &&
        (is_admitted || admit_body(exchange, chunk.size))) {
        nk_buf_append(&exchange->body, chunk);
        return true;
    }
    exchange->discarded_bytes += chunk.size;
    return exchange->discarded_bytes <= DISCARD_BYTES_MAX;
}

/* Charges `more` bytes of body. Sends an error response and returns false if they exceed the limit
 * of the handler or do not fit. */
static bool admit_body(struct exchange *exchange, uint64_t more)
{
    bool is_too_large = more > exchange->body_max - exchange->body.size;
    if (is_too_large && exchange->link->client != NULL) {
        exchange->link->client->lingers = true;
    }
    if (is_too_large && exchange->base.reject != NULL) {
        exchange->base.reject(&exchange->base, NK_TOO_LARGE);
        return false;
    }
    if (is_too_large) {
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
    return more == 0 || exchange_charge(exchange, (size_t)more * (1 + exchange->base.body_copies));
}

static void serve_request(struct turn *turn)
{
    struct link *link = NK_CONTAINER_OF(turn, struct link, turn);
    struct exchange *exchange = link->exchange;
    const struct nk_http_handler *handler = &link->http->handler;
    if (nk_list_linked(&turn->link) && !exchange_charge(exchange, 0)) {
        return;
    }
    if (exchange->must_wait) {
        handler->wait(handler->ctx, &exchange->base);
    } else if (exchange->is_server_route) {
        routes_serve(exchange, &link->http->options);
    } else {
        handler->request(handler->ctx, &exchange->base);
    }
}

/* Passes a complete request to the handler in its turn. The connection must be suspended in the
 * same call, because libmicrohttpd frees the exchange if a connection fails while it is not
 * suspended. */
static enum MHD_Result dispatch_request(struct http_server *http, struct exchange *exchange)
{
    exchange->stage = EXCHANGE_SERVED;
    exchange->base.body = nk_buf_bytes(&exchange->body);
    atomic_fetch_add_explicit(&http->exchanges.pending_count, 1, memory_order_relaxed);
    (void)turns_take(&http->exchanges.turns, &exchange->link->turn, serve_request);
    return exchange_has_response(exchange) ? continue_exchange(http, exchange)
                                           : await_response(http, exchange);
}

static void build_response(struct turn *turn)
{
    struct exchange *exchange = NK_CONTAINER_OF(turn, struct link, turn)->exchange;
    exchange_build_response(exchange);
    if (nk_list_linked(&turn->link)) {
        MHD_resume_connection(exchange->connection);
        nk_poller_wake(&exchange->all->poller);
    }
}

/* Suspends the connection until the handler has responded. */
static enum MHD_Result await_response(struct http_server *http, struct exchange *exchange)
{
    MHD_suspend_connection(exchange->connection);
    int expected = RESPONSE_NONE;
    if (!atomic_compare_exchange_strong_explicit(&exchange->response_state, &expected,
                                                 RESPONSE_SUSPENDED, memory_order_acq_rel,
                                                 memory_order_acquire)) {
        MHD_resume_connection(exchange->connection);
        nk_poller_wake(&http->exchanges.poller);
    }
    return MHD_YES;
}

/* Sends the handler's response, or routes the request again if the handler called retry(). */
static enum MHD_Result continue_exchange(struct http_server *http, struct exchange *exchange)
{
    if (exchange->build != NULL &&
        !turns_take(&http->exchanges.turns, &exchange->link->turn, build_response)) {
        MHD_suspend_connection(exchange->connection);
        return MHD_YES;
    }
    if (exchange->response == NULL) {
        exchange->stage = EXCHANGE_BODY;
        exchange->must_wait = false;
        exchange->base.cancel = NULL;
        nk_free(exchange->base.state);
        exchange->base.state = NULL;
        atomic_store(&exchange->response_state, RESPONSE_NONE);
        route_request(http, exchange);
    }
    return exchange_has_response(exchange) ? queue_response(exchange)
                                           : dispatch_request(http, exchange);
}

static enum MHD_Result queue_response(struct exchange *exchange)
{
    link_set_need(exchange->link, NK_CONNECTION_NEEDS_NOTHING);
    if (exchange->is_endless && exchange->body.size == 0) {
        /* The handler charges the stream itself, so that it can end the stream with an error. */
        nk_charge_close(&exchange->charge);
        exchange->base.charge = NULL;
    }
    return MHD_queue_response(exchange->connection, exchange->status, exchange->response);
}

/* ---- libmicrohttpd callbacks ---- */

static size_t skip_unescape(void *, struct MHD_Connection *, char *text)
{
    return strlen(text);
}
