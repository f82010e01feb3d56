#include "head.h"

#include <strings.h>

#include "common/base/assert.h"

struct field {
    struct nk_bytes name;
    struct nk_bytes value;
};

/* Counts the headers that affect message framing and routing. */
struct frame {
    size_t hosts;
    size_t lengths;
    size_t codings;
    bool chunked;
};

enum line {
    LINE_FIELD,
    /* The empty line that terminates the headers. */
    LINE_END,
    LINE_BAD,
};

static const struct head_rejection target_too_long = {414, "INVALID_ARGUMENT",
                                                      "request target exceeds 4096 bytes"};
static const struct head_rejection head_too_long = {431, "INVALID_ARGUMENT",
                                                    "request headers exceed 8192 bytes"};
static const struct head_rejection bad_line = {400, "INVALID_ARGUMENT", "malformed request line"};
static const struct head_rejection bad_target = {
    400, "INVALID_ARGUMENT", "request target contains a space or a control character"};
static const struct head_rejection bad_field = {400, "INVALID_ARGUMENT", "malformed header line"};
static const struct head_rejection bad_host = {400, "INVALID_ARGUMENT",
                                               "exactly one Host header is required"};
static const struct head_rejection conflicting_lengths = {
    400, "INVALID_ARGUMENT", "multiple Content-Length or Transfer-Encoding headers"};
static const struct head_rejection http_1_0_chunked = {
    400, "INVALID_ARGUMENT", "HTTP/1.0 does not support Transfer-Encoding"};
static const struct head_rejection unknown_coding = {501, "UNIMPLEMENTED",
                                                     "only chunked Transfer-Encoding is supported"};

static bool is_valid_target(struct nk_bytes target);
static enum line next_line(struct nk_bytes fields, size_t *position, struct field *out_field);
static bool is_name_byte(uint8_t byte);
static bool is_value_byte(uint8_t byte);
static void count_field(const struct field *field, struct frame *frame);
static bool equals_ignore_case(struct nk_bytes bytes, const char *text);
static const struct head_rejection *check_framing(const struct frame *frame, const char *version);

static_assert(HEAD_BYTES_MAX == 8192, "update the error message");
static_assert(HEAD_TARGET_BYTES_MAX == 4096, "update the error message");

const struct head_rejection *head_check(const struct head *head)
{
    if (head->target.size > HEAD_TARGET_BYTES_MAX) {
        return &target_too_long;
    }
    if (head->target.size + head->fields.size > HEAD_BYTES_MAX) {
        return &head_too_long;
    }
    if (!head->line_is_contiguous) {
        return &bad_line;
    }
    if (!is_valid_target(head->target)) {
        return &bad_target;
    }
    struct frame frame = {0};
    struct field field;
    size_t position = 0;
    enum line line = LINE_BAD;
    if (head->fields.size >= 2 && head->fields.data[0] == 0 && head->fields.data[1] == 0) {
        /* Skip the CRLF of the request line. */
        position = 2;
        while ((line = next_line(head->fields, &position, &field)) == LINE_FIELD) {
            count_field(&field, &frame);
        }
    }
    return line == LINE_END ? check_framing(&frame, head->version) : &bad_field;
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

/* Parses a header of the form name NUL value NUL NUL, or the final NUL NUL. */
static enum line next_line(struct nk_bytes fields, size_t *position, struct field *out_field)
{
    const uint8_t *bytes = fields.data;
    size_t at = *position;
    size_t start = at;
    while (at < fields.size && is_name_byte(bytes[at])) {
        at++;
    }
    out_field->name = nk_bytes_of(bytes + start, at - start);
    if (at == start) {
        bool end = fields.size - at == 2 && bytes[at] == 0 && bytes[at + 1] == 0;
        return end ? LINE_END : LINE_BAD;
    }
    if (at == fields.size || bytes[at] != 0) {
        return LINE_BAD;
    }
    start = ++at;
    while (at < fields.size && is_value_byte(bytes[at])) {
        at++;
    }
    out_field->value = nk_bytes_of(bytes + start, at - start);
    if (fields.size - at < 2 || bytes[at] != 0 || bytes[at + 1] != 0) {
        return LINE_BAD;
    }
    *position = at + 2;
    return LINE_FIELD;
}

/* Returns whether `byte` is a tchar as defined in RFC 9110, section 5.6.2. */
static bool is_name_byte(uint8_t byte)
{
    return (byte >= '0' && byte <= '9') || (byte >= 'A' && byte <= 'Z') ||
           (byte >= 'a' && byte <= 'z') || (byte != 0 && strchr("!#$%&'*+-.^_`|~", byte) != NULL);
}

static bool is_value_byte(uint8_t byte)
{
    return byte == '\t' || (byte >= 0x20 && byte != 0x7f);
}

static void count_field(const struct field *field, struct frame *frame)
{
    if (equals_ignore_case(field->name, "Host")) {
        frame->hosts++;
    } else if (equals_ignore_case(field->name, "Content-Length")) {
        frame->lengths++;
    } else if (equals_ignore_case(field->name, "Transfer-Encoding")) {
        struct nk_bytes value = field->value;
        while (value.size > 0 && (value.data[0] == ' ' || value.data[0] == '\t')) {
            value = nk_bytes_of(value.data + 1, value.size - 1);
        }
        frame->codings++;
        frame->chunked = equals_ignore_case(value, "chunked");
    }
}

static bool equals_ignore_case(struct nk_bytes bytes, const char *text)
{
    return bytes.size == strlen(text) &&
           strncasecmp((const char *)bytes.data, text, bytes.size) == 0;
}

static const struct head_rejection *check_framing(const struct frame *frame, const char *version)
{
    bool is_http_1_0 = strcmp(version, "HTTP/1.0") == 0;
    if (frame->hosts > 1 || (frame->hosts == 0 && !is_http_1_0)) {
        return &bad_host;
    }
    if (frame->lengths + frame->codings > 1) {
        return &conflicting_lengths;
    }
    if (frame->codings > 0 && is_http_1_0) {
        return &http_1_0_chunked;
    }
    if (frame->codings > 0 && !frame->chunked) {
        return &unknown_coding;
    }
    return NULL;
}
