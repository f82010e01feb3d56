#pragma once

/* Makes gRPC calls on an HTTP/2 session of nghttp2, without doing any I/O. */

#include "tests/hostile/call.h"

struct nghttp2_session;

/* `window_bytes` is the flow control window of each stream. The connection's window has the same
 * size, but at least the initial size of HTTP/2. */
struct nghttp2_session *session_new(uint32_t window_bytes);
void session_free(struct nghttp2_session *session);

/* Returns false if too many frames are unsent, or if the server accepts no further calls. */
bool session_start_call(struct nghttp2_session *session, struct call *call, const char *path,
                        const char *token, uint64_t timeout_ms);
void session_resume_call(struct nghttp2_session *session, const struct call *call);
void session_cancel_call(struct nghttp2_session *session, const struct call *call);

/* Returns false if the session has ended. */
bool session_receive(struct nghttp2_session *session, struct nk_bytes input);

/* Appends frames until `out` has at least `size` bytes, or none are left. */
void session_send(struct nghttp2_session *session, size_t size, struct nk_buf *out);
