#pragma once

/* Splits a query string into name=value parameters. */

#include "common/base/bytes.h"

struct http_parameter {
    /* Both fields point into the query and are still percent-encoded. */
    struct nk_bytes name;
    struct nk_bytes value;
};

/* Reads the next parameter and advances *query past it. Returns false at the end. Empty parameters
 * are skipped, and a parameter without '=' has an empty value. */
bool http_query_next(struct nk_bytes *query, struct http_parameter *out_parameter);
