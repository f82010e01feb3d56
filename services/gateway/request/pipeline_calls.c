#include "services/gateway/request/pipeline_calls.h"

#include "common/base/assert.h"
#include "common/base/limits.h"
#include "common/base/units.h"
#include "proto/wire.h"

/* The field numbers of PipelineRequest and PipelineResponse, of PipelineCall and PipelineResult,
 * and of PipelineError. */
#define FIELD_ITEMS      1
#define FIELD_ID         1
#define FIELD_TIMEOUT_MS 2
#define FIELD_CANCEL     9
#define FIELD_ERROR      2
#define FIELD_CODE       1
#define FIELD_MESSAGE    2

/* The operations by field number. A request and its response have the same number. */
static const enum gateway_op operations[] = {
    [3] = GATEWAY_OP_GET,       [4] = GATEWAY_OP_PUT,   [5] = GATEWAY_OP_DELETE,
    [6] = GATEWAY_OP_INCREMENT, [7] = GATEWAY_OP_TOUCH, [8] = GATEWAY_OP_TXN,
};

static enum nk_err read_call(struct nk_bytes message, struct pipeline_call *out_call)
{
    struct pipeline_call call = {0};
    struct wire_field field;
    size_t position = 0;
    enum nk_err err;
    while ((err = wire_next(message, &position, &field)) == NK_OK) {
        enum gateway_op op =
            field.number < NK_COUNT_OF(operations) ? operations[field.number] : GATEWAY_OP_NONE;
        if (op != GATEWAY_OP_NONE) {
            if (field.type != WIRE_BYTES || call.op != GATEWAY_OP_NONE) {
                return NK_INVALID;
            }
            call.op = op;
            call.request = field.bytes;
        } else if ((field.number <= FIELD_TIMEOUT_MS || field.number == FIELD_CANCEL) &&
                   field.type != WIRE_VARINT) {
            return NK_INVALID;
        } else if (field.number == FIELD_ID) {
            call.id = field.value;
        } else if (field.number == FIELD_TIMEOUT_MS) {
            call.timeout_ms = (uint32_t)field.value;
        } else if (field.number == FIELD_CANCEL) {
            call.cancel = field.value != 0;
        }
    }
    if (err != NK_NOT_FOUND) {
        return err;
    }
    if (call.cancel && call.op != GATEWAY_OP_NONE) {
        return NK_INVALID;
    }
    *out_call = call;
    return NK_OK;
}

/* Returns NK_NOT_FOUND after the last call, or NK_INVALID if the message is malformed. */
static enum nk_err read_next_call(struct nk_bytes message, size_t *position,
                                  struct pipeline_call *out_call)
{
    struct wire_field field;
    enum nk_err err;
    do {
        err = wire_next(message, position, &field);
    } while (err == NK_OK && field.number != FIELD_ITEMS);
    if (err != NK_OK) {
        return err;
    }
    return field.type == WIRE_BYTES ? read_call(field.bytes, out_call) : NK_INVALID;
}

const char *pipeline_check_request(struct nk_bytes message, size_t *out_count)
{
    static_assert(NK_BATCH_OPS_MAX == 1000, "the error message states the limit");
    struct pipeline_call call;
    size_t position = 0;
    size_t count = 0;
    enum nk_err err;
    while ((err = read_next_call(message, &position, &call)) == NK_OK) {
        if (++count > NK_BATCH_OPS_MAX) {
            return "a PipelineRequest must not have more than 1000 calls";
        }
    }
    if (err != NK_NOT_FOUND) {
        return "the request is not a valid norikv.v1.PipelineRequest";
    }
    *out_count = count;
    return NULL;
}

bool pipeline_next_call(struct nk_bytes message, size_t *position, struct pipeline_call *out_call)
{
    return read_next_call(message, position, out_call) == NK_OK;
}

/* Appends a result whose field `number` consists of `start` and `rest`. */
static void write_result(struct nk_buf *out, uint64_t id, uint32_t number, struct nk_bytes start,
                         struct nk_bytes rest)
{
    uint8_t header[2 * WIRE_HEADER_BYTES_MAX];
    size_t header_size = wire_put_header(header, FIELD_ID, WIRE_VARINT, id);
    header_size +=
        wire_put_header(header + header_size, number, WIRE_BYTES, start.size + rest.size);
    size_t size = header_size + start.size + rest.size;
    nk_buf_reserve(out, WIRE_HEADER_BYTES_MAX + size);
    wire_add_header(out, FIELD_ITEMS, WIRE_BYTES, size);
    nk_buf_append(out, nk_bytes_of(header, header_size));
    nk_buf_append(out, start);
    nk_buf_append(out, rest);
}

void pipeline_write_response(struct nk_buf *out, const struct pipeline_call *call,
                             struct nk_bytes response)
{
    NK_ASSERT(call->op != GATEWAY_OP_NONE);
    uint32_t number = 0;
    while (operations[number] != call->op) {
        number++;
    }
    write_result(out, call->id, number, (struct nk_bytes){0}, response);
}

void pipeline_write_error(struct nk_buf *out, uint64_t id, int code, const char *text)
{
    struct nk_bytes message = nk_bytes_of_string(text);
    uint8_t start[2 * WIRE_HEADER_BYTES_MAX];
    size_t size = wire_put_header(start, FIELD_CODE, WIRE_VARINT, (uint64_t)code);
    size += wire_put_header(start + size, FIELD_MESSAGE, WIRE_BYTES, message.size);
    write_result(out, id, FIELD_ERROR, nk_bytes_of(start, size), message);
}
