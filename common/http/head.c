#include "head.h"

#include <strings.h>

#include "common/base/assert.h"
#include "common/base/text.h"
#include "common/base/units.h"

static const struct head_rejection target_too_long = {414, "INVALID_ARGUMENT",
                                                      "request target exceeds 4096 bytes"};
static const struct head_rejection too_many_parameters = {414, "INVALID_ARGUMENT",
                                                          "query has more than 64 parameters"};
static const struct head_rejection length_too_large = {413, "INVALID_ARGUMENT",
                                                       "Content-Length is too large"};
static const struct head_rejection head_too_long = {431, "INVALID_ARGUMENT",
                                                    "request headers exceed 8192 bytes"};
static const struct head_rejection bad_method = {400, "INVALID_ARGUMENT", "malformed method"};
static const struct head_rejection bad_target = {
    400, "INVALID_ARGUMENT", "request target contains a space or a control character"};
static const struct head_rejection bad_field = {400, "INVALID_ARGUMENT", "malformed header line"};
static const struct head_rejection bad_trailer = {400, "INVALID_ARGUMENT",
                                                  "malformed or forbidden trailer field"};
static const struct head_rejection bad_length = {400, "INVALID_ARGUMENT",
                                                 "Content-Length is not a number"};
static const struct head_rejection bad_host = {400, "INVALID_ARGUMENT", "malformed Host header"};
static const struct head_rejection wrong_host_count = {400, "INVALID_ARGUMENT",
                                                       "exactly one Host header is required"};
static const struct head_rejection conflicting_lengths = {
    400, "INVALID_ARGUMENT", "multiple Content-Length or Transfer-Encoding headers"};
static const struct head_rejection http_1_0_chunked = {
    400, "INVALID_ARGUMENT", "HTTP/1.0 does not support Transfer-Encoding"};
static const struct head_rejection unknown_coding = {400, "INVALID_ARGUMENT",
                                                     "only chunked Transfer-Encoding is supported"};

static_assert(HEAD_PARAMETERS_MAX == 64, "update the error message");
static_assert(HEAD_BYTES_MAX == 8192, "update the error message");
static_assert(HEAD_TARGET_BYTES_MAX == 4096, "update the error message");

/* Returns whether `text` consists of ASCII letters, digits and characters from `punctuation`. */
static bool is_alphanumeric_or(struct nk_bytes text, const char *punctuation)
{
    for (size_t i = 0; i < text.size; i++) {
        uint8_t byte = text.data[i];
        bool is_alphanumeric = (byte >= '0' && byte <= '9') || (byte >= 'A' && byte <= 'Z') ||
                               (byte >= 'a' && byte <= 'z');
        if (!is_alphanumeric && (byte == 0 || strchr(punctuation, byte) == NULL)) {
            return false;
        }
    }
    return true;
}

/* Returns whether `text` is a token as defined in RFC 9110, section 5.6.2. */
static bool is_token(struct nk_bytes text)
{
    return text.size > 0 && is_alphanumeric_or(text, "!#$%&'*+-.^_`|~");
}

/* Returns whether `value` has only the characters of a host and a port (RFC 3986, section 3.2). */
static bool is_valid_host(struct nk_bytes value)
{
    return is_alphanumeric_or(head_trim_value(value), "-._~%!$&'()*+,;=:[]");
}

static bool is_valid_target(struct nk_bytes target)
{
    for (size_t i = 0; i < target.size; i++) {
        if (target.data[i] <= 0x20 || target.data[i] == 0x7f) {
            return false;
        }
    }
    return target.size > 0;
}

static bool is_valid_value(struct nk_bytes value)
{
    for (size_t i = 0; i < value.size; i++) {
        if ((value.data[i] < 0x20 && value.data[i] != '\t') || value.data[i] == 0x7f) {
            return false;
        }
    }
    return true;
}

static bool equals_ignore_case(struct nk_bytes bytes, const char *text)
{
    return bytes.size == strlen(text) &&
           strncasecmp((const char *)bytes.data, text, bytes.size) == 0;
}

/* Returns whether `name` appears to result from folding a header that determines the framing or the
 * effect of a request. libmicrohttpd 0.9.75 appends a continuation line to the name instead of the
 * value, so the header would otherwise be ignored. */
static bool is_folded_name(struct nk_bytes name)
{
    static const char *const critical_names[] = {
        "Content-Length", "Transfer-Encoding", "If-Match", "If-None-Match", "Idempotency-Key",
    };
    for (size_t i = 0; i < NK_COUNT_OF(critical_names); i++) {
        size_t size = strlen(critical_names[i]);
        if (name.size > size &&
            equals_ignore_case(nk_bytes_of(name.data, size), critical_names[i])) {
            return true;
        }
    }
    return false;
}

bool head_has_too_many_parameters(struct nk_bytes target)
{
    size_t count = 0;
    for (size_t i = 0; i < target.size; i++) {
        if (target.data[i] == (count == 0 ? '?' : '&')) {
            count++;
        }
    }
    return count > HEAD_PARAMETERS_MAX;
}

struct nk_bytes head_trim_value(struct nk_bytes value)
{
    while (value.size > 0 &&
           (value.data[value.size - 1] == ' ' || value.data[value.size - 1] == '\t')) {
        value.size--;
    }
    return value;
}

void head_add_field(struct head *head, struct nk_bytes name, struct nk_bytes value)
{
    if (head->field_rejection != NULL) {
        return;
    }
    if (!is_token(name) || is_folded_name(name) || !is_valid_value(value)) {
        head->field_rejection = &bad_field;
    } else if (equals_ignore_case(name, "Host")) {
        head->host_count++;
        if (!is_valid_host(value)) {
            head->field_rejection = &bad_host;
        }
    } else if (equals_ignore_case(name, "Content-Length")) {
        head->length_count++;
        if (!nk_text_parse_u64(value, &head->content_length)) {
            head->field_rejection = &bad_length;
        } else if (head->content_length == UINT64_MAX) {
            /* libmicrohttpd and the exchange use this value for a body of unknown length. */
            head->field_rejection = &length_too_large;
        }
    } else if (equals_ignore_case(name, "Transfer-Encoding")) {
        /* Do not trim the value, because libmicrohttpd decodes chunks only after an exact match. */
        head->coding_count++;
        head->is_chunked = equals_ignore_case(value, "chunked");
    }
}

const struct head_rejection *head_check(const struct head *head)
{
    if (head->target.size > HEAD_TARGET_BYTES_MAX) {
        return &target_too_long;
    }
    if (head_has_too_many_parameters(head->target)) {
        return &too_many_parameters;
    }
    if (head->size_bytes > HEAD_BYTES_MAX) {
        return &head_too_long;
    }
    if (!is_token(nk_bytes_of_string(head->method))) {
        return &bad_method;
    }
    if (!is_valid_target(head->target)) {
        return &bad_target;
    }
    if (head->field_rejection != NULL) {
        return head->field_rejection;
    }
    bool is_http_1_0 = strcmp(head->version, "HTTP/1.0") == 0;
    if (head->host_count > 1 || (head->host_count == 0 && !is_http_1_0)) {
        return &wrong_host_count;
    }
    if (head->length_count + head->coding_count > 1) {
        return &conflicting_lengths;
    }
    if (head->coding_count > 0 && is_http_1_0) {
        return &http_1_0_chunked;
    }
    if (head->coding_count > 0 && !head->is_chunked) {
        return &unknown_coding;
    }
    return NULL;
}

const struct head_rejection *head_check_trailers(const struct head *trailers)
{
    size_t forbidden_count = trailers->host_count + trailers->length_count + trailers->coding_count;
    return trailers->field_rejection != NULL || forbidden_count > 0 ? &bad_trailer : NULL;
}
