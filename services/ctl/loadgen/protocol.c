/* Implements the protocol of kv.proto. The generated code is not used, because it would copy every
 * value in a response, whereas the load generator only needs to count them. */

#include "protocol.h"

#include "proto/wire.h"

/* The field numbers of kv.proto. */
enum { REQUEST_KEY = 1, REQUEST_VALUE = 2, REQUEST_TTL_MS = 3 };
enum { PUT_IDEMPOTENCY_KEY = 4, PUT_RETRY_UNTIL_MS = 6 };
enum { OP_GET = 1, OP_PUT = 2 };
enum { BATCH_OPS = 1 };
enum { RANGE_PREFIX = 1, RANGE_START = 2 };
enum { SCAN_RANGE = 1, SCAN_LIMIT = 2, SCAN_PAGE_TOKEN = 3 };
enum { RESPONSE_ITEMS = 1, RESPONSE_PAGE_TOKEN = 2 };
enum { RESULT_CODE = 1, RESULT_MESSAGE = 2 };

void loadgen_codec_deinit(struct loadgen_codec *codec)
{
    nk_buf_deinit(&codec->request);
    nk_buf_deinit(&codec->nested);
}

void loadgen_append_field(struct nk_buf *out, uint32_t number, struct nk_bytes bytes)
{
    wire_add_header(out, number, WIRE_BYTES, bytes.size);
    nk_buf_append(out, bytes);
}

static void encode_retry_fields(const struct loadgen_codec *codec, struct nk_buf *out)
{
    char key[LOADGEN_IDEMPOTENCY_KEY_SIZE];
    codec->new_idempotency_key(key);
    loadgen_append_field(out, PUT_IDEMPOTENCY_KEY, nk_bytes_of_string(key));
    wire_add_header(out, PUT_RETRY_UNTIL_MS, WIRE_VARINT, codec->retry_until_ms);
}

static void encode_key(struct loadgen_codec *codec, bool is_put, uint64_t key, struct nk_buf *out)
{
    loadgen_append_field(out, REQUEST_KEY, loadgen_dataset_key(codec->dataset, key));
    if (is_put) {
        loadgen_append_field(out, REQUEST_VALUE, loadgen_dataset_value(codec->dataset));
    }
    if (is_put && codec->ttl_ms > 0) {
        wire_add_header(out, REQUEST_TTL_MS, WIRE_VARINT, codec->ttl_ms);
    }
    if (is_put && codec->retry_until_ms > 0) {
        encode_retry_fields(codec, out);
    }
}

void loadgen_encode_keys(struct loadgen_codec *codec, const struct loadgen_call *call,
                         uint32_t batch_field)
{
    bool is_put = call->operation == LOADGEN_PUT;
    if (call->key_count == 1) {
        encode_key(codec, is_put, call->keys[0], &codec->request);
        return;
    }
    for (size_t i = 0; i < call->key_count; i++) {
        nk_buf_clear(&codec->nested);
        encode_key(codec, is_put, call->keys[i], &codec->nested);
        uint8_t header[WIRE_HEADER_BYTES_MAX];
        size_t header_bytes =
            wire_put_header(header, is_put ? OP_PUT : OP_GET, WIRE_BYTES, codec->nested.size);
        wire_add_header(&codec->request, batch_field, WIRE_BYTES,
                        header_bytes + codec->nested.size);
        nk_buf_append(&codec->request, nk_bytes_of(header, header_bytes));
        nk_buf_append(&codec->request, nk_buf_bytes(&codec->nested));
    }
}

const char *loadgen_encode_scan(struct loadgen_codec *codec, uint32_t limit,
                                struct nk_bytes page_token)
{
    loadgen_append_field(&codec->request, SCAN_RANGE, nk_buf_bytes(&codec->nested));
    wire_add_header(&codec->request, SCAN_LIMIT, WIRE_VARINT, limit);
    loadgen_append_field(&codec->request, SCAN_PAGE_TOKEN, page_token);
    return "/norikv.v1.Kv/Scan";
}

static const char *encode_norikv_call(struct loadgen_codec *codec, const struct loadgen_call *call)
{
    if (call->operation == LOADGEN_SCAN) {
        struct nk_buf *range = &codec->nested;
        nk_buf_clear(range);
        loadgen_append_field(range, RANGE_PREFIX, nk_bytes_of_string(codec->dataset->prefix));
        loadgen_append_field(range, RANGE_START,
                             loadgen_dataset_key(codec->dataset, call->keys[0]));
        return loadgen_encode_scan(codec, call->scan_limit, call->page_token);
    }
    loadgen_encode_keys(codec, call, BATCH_OPS);
    if (call->key_count > 1) {
        return "/norikv.v1.Kv/Batch";
    }
    return call->operation == LOADGEN_PUT ? "/norikv.v1.Kv/Put" : "/norikv.v1.Kv/Get";
}

/* Adds one OpResult of a batch to `response`, which keeps the first error. */
static void decode_op_result(struct nk_bytes result, struct loadgen_response *response)
{
    uint32_t status = 0;
    struct nk_bytes message = {0};
    struct wire_field field;
    for (size_t position = 0; wire_next(result, &position, &field) == NK_OK;) {
        if (field.number == RESULT_CODE) {
            status = (uint32_t)field.value;
        } else if (field.number == RESULT_MESSAGE) {
            message = field.bytes;
        }
    }
    if (status == 0) {
        response->key_count++;
    } else if (response->status == 0) {
        response->status = status;
        response->message = message;
    }
}

static struct loadgen_response decode_norikv_response(const struct loadgen_call *call,
                                                      struct nk_bytes message)
{
    bool is_scan = call->operation == LOADGEN_SCAN;
    if (!is_scan && call->key_count == 1) {
        return (struct loadgen_response){.key_count = 1};
    }
    struct loadgen_response response = {0};
    struct wire_field field;
    for (size_t position = 0; wire_next(message, &position, &field) == NK_OK;) {
        if (field.number == RESPONSE_ITEMS && is_scan) {
            response.key_count++;
        } else if (field.number == RESPONSE_ITEMS) {
            decode_op_result(field.bytes, &response);
        } else if (field.number == RESPONSE_PAGE_TOKEN && is_scan) {
            response.page_token = field.bytes;
        }
    }
    return response;
}

const struct loadgen_protocol loadgen_norikv_protocol = {encode_norikv_call,
                                                         decode_norikv_response};
