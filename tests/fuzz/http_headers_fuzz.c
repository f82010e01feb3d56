/* Fuzzes HTTP request headers. The first three lines of the input are used as If-Match,
 * If-None-Match and Idempotency-Key, and the whole input is also checked as a header block.
 *
 * An accepted ETag must round-trip. The gateway and protobuf-c must decode an accepted request
 * identically. An accepted header block must specify at most one body length. */

#include <strings.h>

#include "common/base/assert.h"
#include "common/base/units.h"
#include "common/http/head.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "services/gateway/request/validation.h"
#include "services/gateway/http/message.h"

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);

/* Removes and returns the next line. */
static struct nk_bytes take_line(struct nk_bytes *rest)
{
    const uint8_t *end = rest->size > 0 ? memchr(rest->data, '\n', rest->size) : NULL;
    size_t size = end != NULL ? (size_t)(end - rest->data) : rest->size;
    struct nk_bytes line = nk_bytes_of(rest->data, size);
    *rest = end != NULL ? nk_bytes_of(end + 1, rest->size - size - 1) : nk_bytes_of(NULL, 0);
    return line;
}

/* Reads a header from the next line. The two low bits of its first byte give the number of
 * occurrences. */
static struct http_header take_header(struct nk_bytes *rest)
{
    struct nk_bytes line = take_line(rest);
    if (line.size == 0) {
        return (struct http_header){0};
    }
    size_t count = line.data[0] & 3;
    struct nk_bytes value = nk_bytes_of(line.data + 1, line.size - 1);
    return (struct http_header){count > 0 ? value : nk_bytes_of(NULL, 0), count};
}

static void check_condition(const struct http_parts *parts, const struct http_request *request)
{
    if (!request->is_conditional || parts->if_match.count == 0) {
        return;
    }
    char etag[HTTP_ETAG_BYTES];
    http_etag_write(&request->if_match, etag);
    NK_ASSERT(nk_bytes_equal(parts->if_match.value, nk_bytes_of_string(etag)));
    NK_ASSERT(request->if_match.term > 0 || request->if_match.index > 0);
}

static void check_message(const struct http_request *request, struct nk_bytes value)
{
    static const struct gateway_limits limits = {NK_KEY_BYTES_MAX, NK_VALUE_BYTES_MAX};
    struct nk_buf packed = {0};
    http_message_write(request, value, &packed);
    char memory[256];
    struct nk_text text;
    nk_text_init(&text, memory, sizeof memory);
    struct gateway_validated_request checked = {0};
    enum nk_err err =
        gateway_validate_key_value(request->op, nk_buf_bytes(&packed), &limits, &checked, &text);
    if (err == NK_OK) {
        NK_ASSERT(nk_bytes_equal(checked.key, nk_bytes_of(request->key, request->key_size)));
        NK_ASSERT((checked.idempotency_key.size > 0) == (request->idempotency_key[0] != '\0'));
    } else {
        /* The only possible error is an idempotency key that is not valid UTF-8. */
        NK_ASSERT(err == NK_INVALID);
        NK_ASSERT(nk_bytes_starts_with(nk_bytes_of_string(memory),
                                       nk_bytes_of_string("idempotency_key")));
    }
    if (request->op == GATEWAY_OP_PUT) {
        Norikv__V1__PutRequest *put =
            norikv__v1__put_request__unpack(NULL, packed.size, packed.data);
        NK_ASSERT(put != NULL);
        NK_ASSERT(strcmp(put->idempotency_key, request->idempotency_key) == 0);
        NK_ASSERT((put->if_match != NULL) == request->is_conditional);
        norikv__v1__put_request__free_unpacked(put, NULL);
    }
    nk_buf_deinit(&packed);
}

static void check_request(enum gateway_op op, struct nk_bytes data)
{
    struct http_parts parts = {
        .op = op, .key = nk_bytes_of_string("k%41"), .query = nk_bytes_of(NULL, 0)};
    struct nk_bytes rest = data;
    parts.if_match = take_header(&rest);
    parts.if_none_match = take_header(&rest);
    parts.idempotency_key = take_header(&rest);
    char memory[256];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    struct http_request request;
    enum nk_err err = http_request_read(&parts, NK_KEY_BYTES_MAX, &request, &reason);
    NK_ASSERT(err == NK_OK || err == NK_INVALID);
    NK_ASSERT((err == NK_OK) == (reason.size == 0));
    if (err == NK_OK) {
        check_condition(&parts, &request);
        check_message(&request, rest);
    }
    struct http_result outcome;
    (void)http_message_read(op, data, &outcome);
}

static bool has_name(struct nk_bytes line, const char *name_and_colon)
{
    size_t size = strlen(name_and_colon);
    return line.size >= size && strncasecmp((const char *)line.data, name_and_colon, size) == 0;
}

/* Passes each line that contains a colon to the HTTP server as a header. */
static void check_head(const char *version, struct nk_bytes lines)
{
    struct head head = {.method = "PUT", .target = nk_bytes_of_string("/"), .version = version};
    size_t length_count = 0;
    size_t coding_count = 0;
    bool has_cr_or_nul = false;
    while (lines.size > 0) {
        struct nk_bytes line = take_line(&lines);
        const uint8_t *colon = memchr(line.data, ':', line.size);
        if (colon == NULL) {
            continue;
        }
        if (line.data[line.size - 1] == '\r') {
            line.size--;
        }
        size_t name_size = (size_t)(colon - line.data);
        size_t start = name_size + 1;
        while (start < line.size && line.data[start] == ' ') {
            start++;
        }
        head_add_field(&head, nk_bytes_of(line.data, name_size),
                       nk_bytes_of(line.data + start, line.size - start));
        length_count += has_name(line, "Content-Length:");
        coding_count += has_name(line, "Transfer-Encoding:");
        has_cr_or_nul |=
            memchr(line.data, '\r', line.size) != NULL || memchr(line.data, 0, line.size) != NULL;
    }
    if (head_check(&head) == NULL) {
        NK_ASSERT(!has_cr_or_nul);
        NK_ASSERT(length_count + coding_count <= 1);
        NK_ASSERT(head.is_chunked == (coding_count == 1));
        NK_ASSERT(head.content_length == 0 || length_count == 1);
    }
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    struct nk_bytes bytes = nk_bytes_of(data, size);
    check_request(GATEWAY_OP_PUT, bytes);
    check_request(GATEWAY_OP_GET, bytes);
    check_request(GATEWAY_OP_DELETE, bytes);
    check_head("HTTP/1.1", bytes);
    check_head("HTTP/1.0", bytes);
    return 0;
}
