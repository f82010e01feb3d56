#pragma once

/* Access to the routes other than health probes:
 *
 *   a route for monitors   any caller, if no token is set for metrics; else one with that token,
 *                          or a user that the handler admits
 *   any other route        the handler decides
 *
 * Where the handler is asked and tls.client_ca_file is set, the client needs a valid certificate
 * first.  The handshake only asks for one, since probes and monitors have none.  HTTP thread. */

#include "exchange.h"
#include "ops_http.h"

/* False: refused and answered. */
bool access_admits(const struct ops_http_options *options, struct exchange *exchange);
