#pragma once

/* Converts between GET /watch and the messages of Kv.Watch. Responses are encoded as server-sent
 * events (https://html.spec.whatwg.org/multipage/server-sent-events.html). This module performs no
 * I/O. */

#include "services/gateway/http/request.h"

/* Appends the packed WatchRequest for a query and a Last-Event-ID header, and sets *out_keys_only.
 * Returns false and appends the cause to `reason` if either is malformed. The gateway validates the
 * keys and the contents of the token. */
bool http_watch_read_request(struct nk_bytes query, const struct http_header *last_event_id,
                             struct nk_buf *out_message, bool *out_keys_only,
                             struct nk_text *reason);

/* Appends one event for a packed WatchResponse, which the gateway must have produced. The event's
 * ID is the resume token, if the response has one. */
void http_watch_write_response(struct nk_bytes packed, bool keys_only, struct nk_buf *out);

/* Appends an event of type "error", whose data has the form of an HTTP error body. */
void http_watch_write_error(enum nk_err err, const char *text, struct nk_buf *out);
