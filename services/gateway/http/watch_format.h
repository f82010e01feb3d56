#pragma once

/* Converts between GET /watch and the messages of Kv.Watch. Responses are encoded as server-sent
 * events (https://html.spec.whatwg.org/multipage/server-sent-events.html). This module performs no
 * I/O. */

#include "services/gateway/http/request.h"
#include "services/gateway/request/watch_response.h"

/* Appends the packed WatchRequest for a query and a Last-Event-ID header, and sets *out_keys_only.
 * Returns false and appends the cause to `reason` if either is malformed. The gateway validates the
 * keys and the contents of the token. */
bool http_watch_read_request(struct nk_bytes query, const struct http_header *last_event_id,
                             struct nk_buf *out_message, bool *out_keys_only,
                             struct nk_text *reason);

/* Encodes a WatchResponse as one server-sent event, whose ID is the resume token if the response
 * has one. The fields are private. */
struct http_watch_writer {
    const struct watch_response *response;
    bool keys_only;
    bool has_started;
    bool has_events;

    /* The position of the next field. */
    size_t part;
    size_t offset;

    /* The rest of a large value, and whether it is written as text instead of base64. */
    struct nk_bytes value;
    bool value_is_text;
};

/* Starts encoding a response, which the gateway must have produced and which is borrowed. */
void http_watch_writer_init(struct http_watch_writer *writer, const struct watch_response *response,
                            bool keys_only);

enum http_watch_progress {
    HTTP_WATCH_PARTIAL,
    HTTP_WATCH_COMPLETE,

    /* A shardhost has sent a malformed KeyValue. The caller must end the stream, so that the client
     * discards the incomplete event and resumes from its previous token. */
    HTTP_WATCH_MALFORMED,
};

/* Appends the next chunk, which has less than 64 KiB in addition to the token. Returns the state of
 * the server-sent event. */
enum http_watch_progress http_watch_write_chunk(struct http_watch_writer *writer,
                                                struct nk_buf *out);

/* Appends an event of type "error", whose data has the form of an HTTP error body. */
void http_watch_write_error(enum nk_err err, const char *text, struct nk_buf *out);
