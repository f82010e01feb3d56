#pragma once

/* JSON represents most control characters with six bytes, so a response can be six times as large
 * as the values for which the handler has reserved memory. The handler therefore leaves these
 * characters unescaped, and this module escapes them as the client reads the body. */

#include <microhttpd.h>

#include "common/base/buf.h"

/* Returns a response with a copy of `body`, or NULL if the body has no unescaped characters. Stores
 * the memory of a response in *out_bytes. */
struct MHD_Response *create_json_response(struct nk_bytes body, size_t *out_bytes);
