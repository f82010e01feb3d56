#pragma once

/* Access control for HTTP routes. Health probes never require credentials.
 *
 * Monitoring routes are public unless a metrics token is configured. In that case, the client must
 * present either the token or credentials that the role's request handler accepts. The request
 * handler controls access to all other routes.
 *
 * If tls.client_ca_file is set, the client must present a valid certificate before the request is
 * passed to the handler. The TLS handshake requests a certificate but does not require one, because
 * probes and scrapers usually have no certificate.
 *
 * If `allowed_hosts` is set, a request for any other host is rejected on every route. This prevents
 * DNS rebinding, in which a web page points its own host name at the server's address. */

#include "exchange.h"
#include "http.h"

/* Returns whether the request may proceed, and sends an error response if it may not. Returns
 * false without a response if the request must wait until the handler has loaded its users. A
 * request that proceeds or waits has an open charge. Must be called on the HTTP thread. */
bool access_check(const struct http_server_options *options, struct exchange *exchange);
