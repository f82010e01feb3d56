#pragma once

/* Parses query strings. */

#include "common/base/arena.h"
#include "common/base/text.h"

struct http_parameter {
    /* Both fields point into the query and are still percent-encoded. */
    struct nk_bytes name;
    struct nk_bytes value;
};

/* Reads the next parameter and advances *query past it. Returns false at the end. Empty parameters
 * are skipped, and a parameter without '=' has an empty value. */
bool http_query_next(struct nk_bytes *query, struct http_parameter *out_parameter);

/* The syntax of a parameter. Each comment names the type of the variable that receives it. */
enum http_query_type {
    /* A ProtobufCBinaryData, given as percent-encoded bytes. */
    HTTP_QUERY_BYTES,
    /* A ProtobufCBinaryData, given as URL-safe base64. */
    HTTP_QUERY_TOKEN,
    /* A char pointer to a string that is shorter than HTTP_QUERY_WORD_BYTES. */
    HTTP_QUERY_WORD,
    /* A protobuf_c_boolean, given as "true", "false", "1" or "0". */
    HTTP_QUERY_BOOL,
    /* A uint32_t. */
    HTTP_QUERY_COUNT,
    /* A uint64_t. */
    HTTP_QUERY_MILLISECONDS,
    /* An int64_t. */
    HTTP_QUERY_SIGNED,
};

#define HTTP_QUERY_WORD_BYTES ((size_t)32)

struct http_query_field {
    const char *name;
    enum http_query_type type;
    void *value;

    /* Set by http_query_read if the query contains the parameter. */
    bool is_present;
};

/* Stores the parameters of `query` in the variables of `fields`. A '+' in a value is decoded as a
 * space, because that is how HTML forms and most HTTP libraries encode it. Bytes and strings are
 * allocated from `arena`, which must not have a limit.
 *
 * Returns false and appends the cause to `reason` if a parameter is unknown, repeated or
 * malformed. */
bool http_query_read(struct nk_bytes query, struct http_query_field *fields, size_t field_count,
                     struct nk_arena *arena, struct nk_text *reason);

/* Appends `before`, a short and escaped excerpt of `input`, and `after` to `reason`. */
void http_quote_input(struct nk_text *reason, const char *before, struct nk_bytes input,
                      const char *after);
