#pragma once

/* Converts between key versions and entity tags (RFC 9110, section 8.8.3) of the form "term.index",
 * including the quotes. Each version has exactly one encoding. */

#include "common/base/bytes.h"

struct http_version {
    uint64_t term;
    uint64_t index;
};

/* The size of the longest tag, including the terminating NUL. */
#define HTTP_ETAG_BYTES ((size_t)44)

void http_etag_write(const struct http_version *version, char out_text[HTTP_ETAG_BYTES]);

/* Parses exactly one strong entity tag. Returns false if the text is not a valid version. */
bool http_etag_read(struct nk_bytes text, struct http_version *out_version);

/* Returns whether an If-None-Match value (RFC 9110, section 13.1.2) matches an existing key's
 * version. The value is "*" or a comma-separated list of entity tags, and the comparison is weak.
 * Parsing stops at the first malformed element. */
bool http_etag_list_matches(struct nk_bytes list, const struct http_version *version);
