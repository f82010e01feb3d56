#pragma once

/* The body of a streamed response (struct nk_http_stream in common/env/http.h).
 *
 * The connection is suspended whenever the handler has supplied no data, so an idle stream costs no
 * CPU time. The handler holds one reference until it releases the stream, and libmicrohttpd holds
 * another until it destroys the response.
 *
 * libmicrohttpd does not poll a suspended connection. A *monitor* thread therefore waits for the
 * clients of all streams to disconnect, and wakes their streams. It starts with the first
 * stream. */

#include <microhttpd.h>

#include "common/env/http.h"

#include "link.h"

/* The streams of one server. */
struct streams;

struct streams *streams_open(size_t count_max);

/* Stops the monitor permanently. Call it before MHD_stop_daemon, because the monitor resumes
 * connections of the daemon. */
void streams_stop_monitor(struct streams *streams);

/* Frees the set and sets *streams to NULL. The monitor must not be running, and libmicrohttpd must
 * have destroyed all responses. */
void streams_close(struct streams **streams);

/* Returns a response that reads its body from `source`, and sets *out_stream to the handler's
 * reference. Returns NULL if `user` may open no more streams. May be called on any thread. */
struct MHD_Response *stream_create_response(struct streams *streams, const struct link *link,
                                            nk_share_user user,
                                            const struct nk_http_stream_source *source,
                                            struct nk_http_stream **out_stream);
