#pragma once

/* The body of a streamed response (struct nk_http_stream in common/env/http.h).
 *
 * The connection is suspended whenever the handler has supplied no data, so an idle stream costs no
 * CPU time. The handler holds one reference until it releases the stream, and libmicrohttpd holds
 * another until it destroys the response. */

#include <microhttpd.h>
#include <stdatomic.h>

#include "common/env/http.h"

#include "link.h"

/* Returns a response that reads its body from `source`, and sets *out_stream to the handler's
 * reference. *open_count is decremented when the response is
 * destroyed. May be called on any thread. */
struct MHD_Response *stream_create_response(struct link *link,
                                            const struct nk_http_stream_source *source,
                                            _Atomic size_t *open_count,
                                            struct nk_http_stream **out_stream);
