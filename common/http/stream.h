#pragma once

/* The body of a streamed response (struct nk_http_stream in common/env/http.h).
 *
 * The connection is suspended whenever the handler has supplied no data, so an idle stream costs no
 * CPU time. The handler holds one reference until it releases the stream, and libmicrohttpd holds
 * another until it destroys the response.
 *
 * libmicrohttpd does not poll a suspended connection, so the server wakes the stream when the input
 * of its link ends. */

#include <microhttpd.h>

#include "common/env/http.h"

#include "exchange.h"
#include "link.h"

/* Returns a response that reads its body from `source`, and sets *out_stream to the handler's
 * reference. May be called on any thread. */
struct MHD_Response *stream_create_response(struct link *link, struct exchanges *all,
                                            const struct nk_http_stream_source *source,
                                            struct nk_http_stream **out_stream);
