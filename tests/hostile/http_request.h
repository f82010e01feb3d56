#pragma once

#include "common/base/buf.h"
#include "tests/hostile/methods.h"

/* Appends an HTTP/1.1 request for a method that has a route. `messages` contains the packed
 * requests, each with the five bytes that precede a gRPC message. */
void http_request_append(const struct method *method, const char *token, struct nk_bytes messages,
                         struct nk_buf *out);
