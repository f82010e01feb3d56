#pragma once

/* The HTTP server of every process. It serves /health/quick, /health, /healthz, /livez,
 * /readyz, /metrics and /settings from memory, without involving the event loop. A role can add
 * routes on the same port by providing a handler (see common/env/http.h).
 *
 * The server rejects some requests before the handler sees them: malformed headers and unsupported
 * transfer codings (400), targets over 4 KiB (414), headers over 8 KiB (431), bodies over the
 * handler's limit (413), and bodies that do not fit in the budget (429). */

#include "common/accounts/accounts.h"
#include "common/base/err.h"
#include "common/base/text.h"
#include "common/base/units.h"
#include "common/env/clock.h"
#include "common/env/http.h"
#include "common/observe/observe.h"
#include "common/service/audit.h"
#include "common/service/health.h"
#include "common/tls/tls.h"

struct http_server;
struct nk_bridge_switch;

struct http_server_options {
    /* Non-blocking listening sockets, which the server closes even if http_server_open fails. */
    const int *listen_fds;
    size_t listen_fd_count;

    /* The bound address as host:port. */
    const char *address;
    struct nk_health *health;

    /* The registry to serve at /metrics, or NULL to disable that route. */
    struct nk_registry *metrics;

    /* The YAML document to serve at /settings. If it is empty, the route is disabled. It must
     * remain valid until the server is closed. */
    struct nk_bytes settings;

    /* The handler for additional routes, or NULL. The struct is copied. */
    const struct nk_http_handler *handler;
    struct nk_clock clock;

    /* The budget for connections and exchanges. It must remain valid until the server is closed. */
    struct nk_budget *budget;

    /* The time after which an idle connection is closed, or 0 for no limit. */
    unsigned idle_timeout_s;

    /* These fields are optional, and must remain valid until the server is closed. See access.h. */
    struct nk_tls *tls;
    const char *metrics_token;
    struct nk_audit *audit;

    /* If this is not NULL, the server accepts only requests whose Host is an IP address, localhost
     * or a host in these settings. It must remain valid until the server is closed. */
    const struct nk_config *allowed_hosts;

    /* The gRPC port, from which the server receives the connections that use HTTP/1, and to whose
     * server it transfers those that use HTTP/2. The struct is zeroed if there is no such port. */
    struct {
        /* It must remain valid until the server is closed. */
        struct nk_bridge_switch *servers;

        /* Returns whether a path is served on the gRPC port too. */
        bool (*has_route)(const char *path);
        const struct nk_config *allowed_hosts;
    } rpc_port;
};

/* Starts the server. On failure, returns NK_IO and appends a message to `reason`. */
enum nk_err http_server_open(const struct http_server_options *options,
                             struct http_server **out_http, struct nk_text *reason);

/* Returns the bound address as host:port. The string is valid until the server is closed. */
const char *http_server_address(const struct http_server *http);

/* Closes each connection after its next response from now on, but still accepts connections. */
void http_server_drain(struct http_server *http);

/* Stops accepting connections, and closes each existing connection after its next response.
 * Requests in progress are still served. Does not block. */
void http_server_stop(struct http_server *http);

/* Stops the server, waits briefly for responses to be sent, and frees it. The handler must have
 * responded to every request and released every stream. Sets *http to NULL, and does nothing if
 * it is already NULL. */
void http_server_close(struct http_server **http);
