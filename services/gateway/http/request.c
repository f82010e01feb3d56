#include "services/gateway/http/request.h"

#include "common/base/assert.h"

#include "services/gateway/http/percent.h"
#include "services/gateway/http/query.h"

/* The maximum number of bytes of invalid input quoted in an error message. */
#define QUOTED_BYTES_MAX ((size_t)32)

static enum nk_err read_key(struct nk_bytes text, size_t key_bytes_max,
                            struct http_request *request, struct nk_text *reason);
static enum nk_err read_query(struct nk_bytes query, struct http_request *request,
                              struct nk_text *reason);
static enum nk_err read_parameter(const struct http_parameter *parameter, const char *name,
                                  struct http_request *request, struct nk_text *reason);
static enum nk_err read_conditions(const struct http_parts *parts, struct http_request *request,
                                   struct nk_text *reason);
static enum nk_err read_idempotency_key(const struct http_header *header,
                                        struct http_request *request, struct nk_text *reason);
static enum nk_err reject_input(struct nk_text *reason, const char *before, struct nk_bytes input,
                                const char *after);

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
    if (err == NK_OK && fields->idempotency_key != 0) {
        err = read_idempotency_key(&parts->idempotency_key, out_request, reason);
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

/* Parses the query string. Each method accepts at most one parameter. */
static enum nk_err read_query(struct nk_bytes query, struct http_request *request,
                              struct nk_text *reason)
{
    const struct gateway_request_fields *fields = &gateway_operation_of(request->op)->fields;
    const char *name = fields->ttl_ms != 0        ? "ttl_ms"
                       : fields->consistency != 0 ? "consistency"
                                                  : NULL;
    bool found = false;
    struct http_parameter parameter;
    while (http_query_next(&query, &parameter)) {
        if (name == NULL || !nk_bytes_equal(parameter.name, nk_bytes_of_string(name))) {
            return reject_input(reason, "query parameter \"", parameter.name,
                                "\" is unknown for this method");
        }
        if (found) {
            return reject_input(reason, "query parameter \"", parameter.name, "\" is repeated");
        }
        found = true;
        enum nk_err err = read_parameter(&parameter, name, request, reason);
        if (err != NK_OK) {
            return err;
        }
    }
    return NK_OK;
}

static enum nk_err read_parameter(const struct http_parameter *parameter, const char *name,
                                  struct http_request *request, struct nk_text *reason)
{
    uint8_t value[HTTP_CONSISTENCY_BYTES];
    size_t size;
    bool valid = http_percent_decode(parameter->value, value, sizeof value, &size) &&
                 size < sizeof value && memchr(value, 0, size) == NULL;
    if (valid && request->op == GATEWAY_OP_GET) {
        memcpy(request->consistency, value, size);
        return NK_OK;
    }
    if (valid && nk_text_parse_u64(nk_bytes_of(value, size), &request->ttl_ms)) {
        return NK_OK;
    }
    nk_text_add(reason, name);
    return reject_input(reason, " \"", parameter->value,
                        request->op == GATEWAY_OP_GET ? "\" is unknown"
                                                      : "\" is not a number of milliseconds");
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
        return reject_input(reason,
                            "If-Match must be a single entity tag from an ETag header; got ",
                            match->value, "");
    }
    request->is_conditional = true;
    return NK_OK;
}

/* Parses the Idempotency-Key header. An empty key is rejected, because it would silently disable
 * the deduplication that the client requested. */
static enum nk_err read_idempotency_key(const struct http_header *header,
                                        struct http_request *request, struct nk_text *reason)
{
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
    memcpy(request->idempotency_key, header->value.data, size);
    return NK_OK;
}

static enum nk_err reject_input(struct nk_text *reason, const char *before, struct nk_bytes input,
                                const char *after)
{
    nk_text_add(reason, before);
    nk_text_add_escaped(reason, nk_bytes_of(input.data, nk_min_size(input.size, QUOTED_BYTES_MAX)));
    nk_text_add(reason, after);
    return NK_INVALID;
}
