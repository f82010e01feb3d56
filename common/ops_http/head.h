#pragma once

/* Validates the request line and headers to prevent request smuggling.
 *
 * libmicrohttpd accepts requests that a proxy in front of it might parse differently: whitespace
 * before a colon, folded lines, NUL bytes, conflicting body lengths and a missing Host header. This
 * module rejects them, following RFC 9112, sections 2.2, 3.2, 5 and 6. It performs no I/O. */

#include "common/base/bytes.h"

#define HEAD_BYTES_MAX        ((size_t)8192)
#define HEAD_TARGET_BYTES_MAX ((size_t)4096)

struct head {
    /* Whether the method, target and version are adjacent in libmicrohttpd's buffer. */
    bool line_is_contiguous;

    /* The raw request target. */
    struct nk_bytes target;
    const char *version;

    /* The bytes from the end of the version to the end of the headers. libmicrohttpd has replaced
     * the first colon of each line, and the CR and LF that terminate it, with NULs. */
    struct nk_bytes fields;
};

struct head_rejection {
    unsigned status;
    const char *code;
    const char *message;
};

/* Returns the reason for rejecting the request, or NULL if it is valid. */
const struct head_rejection *head_check(const struct head *head);
