#include "services/gateway/http/request.h"

#include "common/base/assert.h"

#include "services/gateway/http/percent.h"
#include "services/gateway/http/query.h"

#define QUERY_ARENA_CHUNK_BYTES ((size_t)256)

static enum nk_err read_key(struct nk_bytes text, size_t key_bytes_max,
                            struct http_request *request, struct nk_text *reason);
static enum nk_err read_query(struct nk_bytes query, struct http_request *request,
                              struct nk_text *reason);
static enum nk_err read_conditions(const struct http_parts *parts, struct http_request *request,
                                   struct nk_text *reason);

enum nk_err http_request_read(const struct http_parts *parts, size_t key_bytes_max,
                              struct http_request *out_request, struct nk_text *reason)
{
    NK_ASSERT(gateway_operation_of(parts->op)->http_method != NULL);
    const struct gateway_request_fields *fields = &gateway_operation_of(parts->op)->fields;
    NK_ASSERT(key_bytes_max <= NK_KEY_BYTES_MAX);
    memset(out_request, 0, sizeof *out_request);
    out_request->op = parts->op;
    enum nk_err err = read_key(parts->key, key_bytes_max, out_request, reason);
    if (err == NK_OK) {
        err = read_query(parts->query, out_request, reason);
    }
    if (err == NK_OK && fields->if_match != 0) {
        err = read_conditions(parts, out_request, reason);
    }
    if (err == NK_OK && parts->op == GATEWAY_OP_INCREMENT) {
        err = http_request_reject_conditions(parts, reason);
    }
    if (err == NK_OK && fields->idempotency_key != 0) {
        err = http_request_read_idempotency_key(&parts->idempotency_key,
                                                out_request->idempotency_key, reason);
    }
    return err;
}

static enum nk_err read_key(struct nk_bytes text, size_t key_bytes_max,
                            struct http_request *request, struct nk_text *reason)
{
    if (!http_percent_decode(text, request->key, key_bytes_max, &request->key_size)) {
        nk_text_add(
            reason,
            "invalid percent-encoding in key: % must be followed by two hexadecimal digits");
        return NK_INVALID;
    }
    if (request->key_size > key_bytes_max) {
        nk_text_printf(reason, "key has %zu bytes; the limit is %zu", request->key_size,
                       key_bytes_max);
        return NK_TOO_LARGE;
    }
    return NK_OK;
}

/* Parses the query string, whose parameters correspond to the fields of the operation. */
static enum nk_err read_query(struct nk_bytes query, struct http_request *request,
                              struct nk_text *reason)
{
    const struct gateway_request_fields *fields = &gateway_operation_of(request->op)->fields;
    char *consistency = NULL;
    struct http_query_field parameters[4];
    size_t count = 0;
    if (fields->delta != 0) {
        parameters[count++] = (struct http_query_field){
            .name = "increment", .type = HTTP_QUERY_SIGNED, .value = &request->delta};
    }
    if (fields->ttl_ms != 0) {
        parameters[count++] = (struct http_query_field){
            .name = "ttl_ms", .type = HTTP_QUERY_MILLISECONDS, .value = &request->ttl_ms};
    }
    if (fields->keep_ttl != 0) {
        parameters[count++] = (struct http_query_field){
            .name = "keep_ttl", .type = HTTP_QUERY_BOOL, .value = &request->keep_ttl};
    }
    if (fields->retry_until_ms != 0) {
        parameters[count++] = (struct http_query_field){.name = "retry_until_ms",
                                                        .type = HTTP_QUERY_MILLISECONDS,
                                                        .value = &request->retry_until_ms};
    }
    if (fields->consistency != 0) {
        parameters[count++] = (struct http_query_field){
            .name = "consistency", .type = HTTP_QUERY_WORD, .value = &consistency};
    }
    struct nk_arena arena;
    nk_arena_init(&arena, QUERY_ARENA_CHUNK_BYTES, 0);
    bool valid = http_query_read(query, parameters, count, &arena, reason);
    if (valid && consistency != NULL) {
        memcpy(request->consistency, consistency, strlen(consistency));
    }
    nk_arena_deinit(&arena);
    if (valid && fields->delta != 0 && !parameters[0].is_present) {
        nk_text_add(reason,
                    "POST requires the query parameter increment=N; use PUT to write a value");
        valid = false;
    }
    if (valid && request->op == GATEWAY_OP_TOUCH && !parameters[0].is_present) {
        nk_text_add(reason, "PATCH requires the query parameter ttl_ms=N, where 0 removes the TTL; "
                            "use PUT to write a value");
        valid = false;
    }
    return valid ? NK_OK : NK_INVALID;
}

static enum nk_err read_conditions(const struct http_parts *parts, struct http_request *request,
                                   struct nk_text *reason)
{
    const struct http_header *match = &parts->if_match;
    const struct http_header *none_match = &parts->if_none_match;
    if (none_match->count > 0) {
        if (parts->op != GATEWAY_OP_PUT || match->count > 0 || none_match->count > 1 ||
            !nk_bytes_equal(none_match->value, nk_bytes_of_string("*"))) {
            nk_text_add(
                reason,
                "If-None-Match on a write must be *, and is valid only for a PUT without If-Match");
            return NK_INVALID;
        }

        /* The version remains {0, 0}, which requires that the key not exist. */
        request->is_conditional = true;
        return NK_OK;
    }
    if (match->count == 0) {
        return NK_OK;
    }
    struct http_version *version = &request->if_match;
    /* Reject version 0.0. No key has that version, and the store would interpret it as "the key
     * must not exist", which is not what If-Match means. */
    if (match->count > 1 || !http_etag_read(match->value, version) ||
        (version->term == 0 && version->index == 0)) {
        http_quote_input(reason, "If-Match must be a single entity tag from an ETag header; got ",
                         match->value, "");
        return NK_INVALID;
    }
    request->is_conditional = true;
    return NK_OK;
}

enum nk_err http_request_read_idempotency_key(const struct http_header *header,
                                              char out_key[NK_IDEMPOTENCY_KEY_BYTES_MAX + 1],
                                              struct nk_text *reason)
{
    out_key[0] = '\0';
    if (header->count == 0) {
        return NK_OK;
    }
    size_t size = header->value.size;
    if (header->count > 1 || size == 0 || size > NK_IDEMPOTENCY_KEY_BYTES_MAX ||
        memchr(header->value.data, 0, size) != NULL) {
        nk_text_printf(reason,
                       "idempotency_key has %zu bytes; expected a single Idempotency-Key header of "
                       "1 to %zu bytes without NUL",
                       size, (size_t)NK_IDEMPOTENCY_KEY_BYTES_MAX);
        return NK_INVALID;
    }
    memcpy(out_key, header->value.data, size);
    out_key[size] = '\0';
    return NK_OK;
}

enum nk_err http_request_reject_conditions(const struct http_parts *parts, struct nk_text *reason)
{
    if (parts->if_match.count == 0 && parts->if_none_match.count == 0) {
        return NK_OK;
    }
    nk_text_add(reason, "POST does not support If-Match or If-None-Match; put the condition into "
                        "an operation of POST /txn");
    return NK_INVALID;
}
