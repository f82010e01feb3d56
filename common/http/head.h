#pragma once

/* Validates the request line and headers to prevent request smuggling.
 *
 * libmicrohttpd accepts some requests that a proxy in front of it might parse differently, such as
 * those with conflicting body lengths. This module checks the parsed request against RFC 9112,
 * sections 3, 5 and 6. It performs no I/O. */

#include "common/base/bytes.h"

#define HEAD_BYTES_MAX        ((size_t)8192)
#define HEAD_TARGET_BYTES_MAX ((size_t)4096)
#define HEAD_PARAMETERS_MAX   ((size_t)64)

/* The caller sets the first four members, zeroes the rest, and passes each header to
 * head_add_field. */
struct head {
    const char *method;

    /* The request target, before percent-decoding. */
    struct nk_bytes target;
    const char *version;

    /* The size of the request line and the headers, as received. */
    size_t size_bytes;

    size_t host_count;
    size_t length_count;
    size_t coding_count;

    /* The Content-Length, or 0 if there is none. */
    uint64_t content_length;
    bool is_chunked;

    /* The reason for rejecting the first invalid header, or NULL. */
    const struct head_rejection *field_rejection;
};

struct head_rejection {
    unsigned status;
    const char *code;
    const char *message;
};

/* Returns whether the query has more than HEAD_PARAMETERS_MAX parameters, counting empty ones. */
bool head_has_too_many_parameters(struct nk_bytes target);

/* Removes trailing whitespace from a header value, which libmicrohttpd 0.9.75 does not do. */
struct nk_bytes head_trim_value(struct nk_bytes value);

/* Validates and records a header. `value` excludes the whitespace after the colon. */
void head_add_field(struct head *head, struct nk_bytes name, struct nk_bytes value);

/* Returns the reason for rejecting the request, or NULL if it is valid. */
const struct head_rejection *head_check(const struct head *head);

/* Checks the trailer fields of a chunked body, which the caller has added to a zeroed struct. They
 * must not affect framing or routing. Returns the reason for rejecting them, or NULL. */
const struct head_rejection *head_check_trailers(const struct head *trailers);
