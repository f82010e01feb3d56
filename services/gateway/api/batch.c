/* A response is limited to 4 MiB, but the size of the values is not known in advance. Each get is
 * therefore first sent with at most an equal part of that size as its limit. If the value is
 * larger, the shardhost returns only its size, and the get is repeated if the response still has
 * that much space. Only unusually large values therefore need a second round trip. */

#include "services/gateway/api/batch.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/codec.h"
#include "common/base/table_hash.h"
#include "services/gateway/request/op_list.h"
#include "services/gateway/request/status.h"
#include "services/gateway/routing/inflight.h"
#include "proto/wire.h"

/* The field numbers of BatchResponse and OpResult. */
#define RESULTS_FIELD           1
#define FAILED_COUNT_FIELD      2
#define CODE_FIELD              1
#define MESSAGE_FIELD           2

/* An upper bound on the tags, lengths and status code around the payload of one result. */
#define RESULT_FRAMING_BYTES    ((size_t)12)

/* The part of the response that each operation reserves from the start, so that its error always
 * fits. The response to a write is smaller than that. */
#define RESULT_RESERVED_BYTES   (RESULT_FRAMING_BYTES + GATEWAY_TEXT_BYTES_MAX)

/* The operations expire before the deadline of the call by this fraction of the remaining time, up
 * to a maximum, because a large response takes time to reach the client. */
#define DEADLINE_MARGIN_DIVISOR 8
#define DEADLINE_MARGIN_US_MAX  ((uint64_t)(250 * NK_US_PER_MS))

/* The number of slots in the table of keys. It is a power of two. */
#define KEY_SLOTS               ((size_t)2048)

static_assert(KEY_SLOTS >= 2 * NK_BATCH_OPS_MAX, "the table of keys must stay half empty");
static_assert((NK_BATCH_OPS_MAX + 2) * RESULT_RESERVED_BYTES + NK_VALUE_BYTES_MAX <
                  NK_RESPONSE_BYTES_MAX,
              "at least one get must fit into the response");

/* The state of an incomplete operation. Each one is allocated separately, so that a batch that
 * waits for one shard does not hold the memory of its other operations. */
struct batch_op {
    struct gateway_internal_request internal;
    struct batch *batch;
    struct batch_slot *slot;
    struct nk_bytes idempotency_key;

    /* The part of the response that is reserved until the operation completes. */
    size_t reserved_bytes;
};

/* The charge of an incomplete operation, which includes its in-flight entry and a small result. */
#define OP_BYTES (sizeof(struct batch_op) + sizeof(struct gateway_entry) + RESULT_RESERVED_BYTES)

struct batch_slot {
    /* The operation, or NULL if it has completed. */
    struct batch_op *op;

    /* The location of the encoded result in batch.results. */
    size_t result_offset;
    size_t result_bytes;
};

struct batch {
    struct gateway_batches *batches;
    struct gateway_request *request;

    /* The encoded elements of BatchResponse.results, in the order of completion. */
    struct nk_buf results;

    /* The part of the response that is neither used nor reserved. */
    size_t available_bytes;

    size_t get_count;
    size_t failed_count;

    /* The number of incomplete operations, plus one while the operations are being submitted. */
    size_t pending_count;
    size_t count;
    struct batch_slot slots[] __attribute__((counted_by(count)));
};

struct gateway_batches {
    struct gateway_batches_options options;
};

void gateway_batches_open(const struct gateway_batches_options *options,
                          struct gateway_batches **out_batches)
{
    struct gateway_batches *batches = nk_alloc(sizeof *batches);
    *batches = (struct gateway_batches){.options = *options};
    *out_batches = batches;
}

void gateway_batches_close(struct gateway_batches **batches)
{
    nk_free(*batches);
    *batches = NULL;
}

static void free_op(struct batch_op *op)
{
    nk_charge_remove(op->batch->request->charge, OP_BYTES);
    op->slot->op = NULL;
    nk_buf_deinit(&op->internal.request.rewritten);
    nk_free(op);
}

static void free_batch(struct batch *batch)
{
    for (size_t i = 0; i < batch->count; i++) {
        if (batch->slots[i].op != NULL) {
            free_op(batch->slots[i].op);
        }
    }
    batch->request->entry = NULL;
    nk_buf_deinit(&batch->results);
    nk_free(batch);
}

/* ---- Results ---- */

/* Returns the member of OpResult.result that holds the response to an operation. */
static uint32_t response_field_of(enum gateway_op op)
{
    static const uint8_t fields[GATEWAY_OP_END] = {
        [GATEWAY_OP_GET] = 3,       [GATEWAY_OP_PUT] = 4,   [GATEWAY_OP_DELETE] = 5,
        [GATEWAY_OP_INCREMENT] = 6, [GATEWAY_OP_TOUCH] = 9,
    };
    return fields[op];
}

/* Encodes the result of an operation, and replaces the operation's reservation with the actual
 * size. `payload` is the packed response if `err` is NK_OK, and the error message otherwise. */
static void store_result(struct batch_op *op, enum nk_err err, struct nk_bytes payload)
{
    struct batch *batch = op->batch;
    enum gateway_op kind = op->internal.request.op;
    uint8_t inner[2 * WIRE_HEADER_BYTES_MAX];
    size_t inner_size = 0;
    if (err != NK_OK) {
        inner_size =
            wire_put_header(inner, CODE_FIELD, WIRE_VARINT, (uint64_t)gateway_status_of(err)->grpc);
        batch->failed_count++;
        batch->request->partly_unavailable |= gateway_is_unavailable(err);
    }
    inner_size +=
        wire_put_header(inner + inner_size, err != NK_OK ? MESSAGE_FIELD : response_field_of(kind),
                        WIRE_BYTES, payload.size);

    struct batch_slot *slot = op->slot;
    slot->result_offset = batch->results.size;
    wire_add_header(&batch->results, RESULTS_FIELD, WIRE_BYTES, inner_size + payload.size);
    nk_buf_append(&batch->results, nk_bytes_of(inner, inner_size));
    nk_buf_append(&batch->results, payload);
    slot->result_bytes = batch->results.size - slot->result_offset;

    NK_ASSERT(slot->result_bytes <= batch->available_bytes + op->reserved_bytes);
    batch->available_bytes = batch->available_bytes + op->reserved_bytes - slot->result_bytes;
    gateway_dispatcher_hold_result(batch->request, slot->result_bytes);
    batch->batches->options.operation_completed(batch->batches->options.ctx, kind, err);
}

static void respond(struct batch *batch)
{
    struct nk_buf response = {0};
    nk_buf_reserve(&response, batch->results.size + WIRE_HEADER_BYTES_MAX);
    for (size_t i = 0; i < batch->count; i++) {
        const struct batch_slot *slot = &batch->slots[i];
        nk_buf_append(&response,
                      nk_bytes_of(batch->results.data + slot->result_offset, slot->result_bytes));
    }
    if (batch->failed_count > 0) {
        wire_add_header(&response, FAILED_COUNT_FIELD, WIRE_VARINT, batch->failed_count);
    }
    const struct gateway_batches_options *options = &batch->batches->options;
    struct gateway_request *request = batch->request;
    free_batch(batch);
    request->err = NK_OK;
    request->response = nk_buf_bytes(&response);
    options->completed(options->ctx, request);
    nk_buf_deinit(&response);
}

static void decrement_pending(struct batch *batch)
{
    if (--batch->pending_count == 0) {
        respond(batch);
    }
}

static bool response_fits(const struct batch_op *op, size_t bytes)
{
    return RESULT_FRAMING_BYTES + bytes <= op->batch->available_bytes + op->reserved_bytes;
}

/* Reserves space for the response to a get that exceeded its part of the response. */
static bool reserve_response(struct gateway_internal_request *internal, uint32_t bytes)
{
    struct batch_op *op = NK_CONTAINER_OF(internal, struct batch_op, internal);
    if (!response_fits(op, bytes)) {
        return false;
    }
    op->batch->available_bytes += op->reserved_bytes;
    op->reserved_bytes = nk_max_size(op->reserved_bytes, RESULT_FRAMING_BYTES + bytes);
    op->batch->available_bytes -= op->reserved_bytes;
    return true;
}

static void complete_op(struct gateway_request *request)
{
    struct batch_op *op = NK_CONTAINER_OF(request, struct batch_op, internal.request);
    size_t bytes = request->err == NK_OK ? request->response.size : 0;
    if (request->op != GATEWAY_OP_GET) {
        /* The status of a write must be reported unchanged, because the write has taken effect. */
        request->response.size = response_fits(op, bytes) ? bytes : 0;
    } else if (request->err == NK_RESPONSE_FULL || !response_fits(op, bytes)) {
        gateway_request_set_error(
            request, NK_RESPONSE_FULL,
            "the value does not fit into the response, which is limited to 4 MiB; read the "
            "key in another request");
    }
    store_result(op, request->err,
                 request->err == NK_OK ? request->response : nk_bytes_of_string(request->text));
    struct batch *batch = op->batch;
    free_op(op);
    decrement_pending(batch);
}

/* ---- Validation ---- */

/* Creates an operation. If the operation is invalid, its request holds the error. */
static void create_op(struct batch *batch, struct batch_slot *slot, struct gateway_nested_op nested)
{
    struct batch_op *op = nk_alloc(sizeof *op);
    slot->op = op;
    *op = (struct batch_op){
        .internal = {.request = {.op = nested.op, .message = nested.message, .done = complete_op},
                     .parent = batch->request,
                     .destination = GATEWAY_TO_KEY},
        .batch = batch,
        .slot = slot,
        .reserved_bytes = RESULT_RESERVED_BYTES,
    };
    char reason[GATEWAY_TEXT_BYTES_MAX];
    struct nk_text text;
    nk_text_init(&text, reason, sizeof reason);
    struct gateway_validated_request checked = {0};
    enum nk_err err = gateway_validate_key_value(nested.op, nested.message,
                                                 &batch->batches->options.limits, &checked, &text);
    if (err != NK_OK) {
        gateway_request_set_error(&op->internal.request, err, reason);
        return;
    }
    op->internal.key = checked.key;
    op->internal.any_replica = checked.any_replica;
    op->internal.has_idempotency_key = checked.idempotency_key.size > 0;
    op->idempotency_key = checked.idempotency_key;
}

/* Rejects a batch that writes a key that another of its operations uses, because the operations
 * run concurrently and the outcome would be arbitrary. */
static enum nk_err check_duplicate_keys(const struct batch *batch, struct nk_text *text)
{
    /* An open-addressing table that holds the index of the first operation on each key, plus 1. */
    uint16_t slots[KEY_SLOTS] = {0};
    for (size_t i = 0; i < batch->count; i++) {
        NK_ASSERT(batch->slots[i].op != NULL);
        const struct gateway_internal_request *op = &batch->slots[i].op->internal;
        if (op->request.err != NK_OK) {
            continue;
        }
        size_t slot = nk_table_hash(op->key) % KEY_SLOTS;
        while (slots[slot] != 0 &&
               !nk_bytes_equal(batch->slots[slots[slot] - 1].op->internal.key, op->key)) {
            slot = (slot + 1) % KEY_SLOTS;
        }
        if (slots[slot] == 0) {
            slots[slot] = (uint16_t)(i + 1);
            continue;
        }
        size_t first = slots[slot] - 1U;
        if (op->request.op != GATEWAY_OP_GET ||
            batch->slots[first].op->internal.request.op != GATEWAY_OP_GET) {
            nk_text_printf(
                text,
                "ops[%zu] and ops[%zu] use the same key, and at least one of them writes "
                "it; the operations of a batch are unordered, so send them separately",
                first, i);
            return NK_INVALID;
        }
    }
    return NK_OK;
}

static enum nk_err read_ops(struct batch *batch, struct gateway_op_list *list, struct nk_text *text)
{
    struct gateway_nested_op nested;
    for (size_t i = 0; gateway_op_list_next(list, &nested); i++) {
        if (nested.op == GATEWAY_OP_CHECK) {
            nk_text_printf(text, "ops[%zu] is a check, which is allowed only in a transaction", i);
            return NK_INVALID;
        }
        create_op(batch, &batch->slots[i], nested);
        batch->get_count += nested.op == GATEWAY_OP_GET;
    }
    return batch->get_count == batch->count ? NK_OK : check_duplicate_keys(batch, text);
}

/* Validates a request and creates its batch. On failure, appends the reason to `text`. */
static enum nk_err create_batch(struct gateway_batches *batches, struct gateway_request *request,
                                struct nk_text *text, struct batch **out_batch)
{
    struct gateway_op_list list;
    enum nk_err err = gateway_op_list_open(request->message, NK_BATCH_OPS_MAX, &list, text);
    if (err != NK_OK) {
        return err;
    }
    size_t batch_bytes = sizeof(struct batch) + list.count * sizeof(struct batch_slot);
    if (!nk_charge_grow(request->charge, batch_bytes + list.count * OP_BYTES)) {
        nk_text_add(text, GATEWAY_REJECTED_TEXT);
        return NK_BUSY;
    }
    struct batch *batch = nk_alloc_zero(1, batch_bytes);
    *batch = (struct batch){
        .batches = batches,
        .request = request,
        /* One additional reservation covers BatchResponse.failed_count. */
        .available_bytes = NK_RESPONSE_BYTES_MAX - (list.count + 1) * RESULT_RESERVED_BYTES,
        .pending_count = list.count + 1,
        .count = list.count,
    };
    err = read_ops(batch, &list, text);
    if (err != NK_OK) {
        free_batch(batch);
        return err;
    }
    request->entry = batch;
    *out_batch = batch;
    return NK_OK;
}

/* ---- Execution ---- */

static uint64_t op_deadline_us(uint64_t call_deadline_us, uint64_t now_us)
{
    if (call_deadline_us == UINT64_MAX || call_deadline_us <= now_us) {
        return call_deadline_us;
    }
    return call_deadline_us - nk_min_u64((call_deadline_us - now_us) / DEADLINE_MARGIN_DIVISOR,
                                         DEADLINE_MARGIN_US_MAX);
}

static void authorize_op(struct batch_op *op, const struct gateway_identity *identity)
{
    char reason[GATEWAY_TEXT_BYTES_MAX];
    struct nk_text text;
    nk_text_init(&text, reason, sizeof reason);
    enum nk_err err = gateway_authorizer_check_key_value_as(
        op->batch->batches->options.authorizer, identity, &op->internal.request, op->internal.key,
        op->idempotency_key, &text);
    if (err != NK_OK) {
        gateway_request_set_error(&op->internal.request, err, reason);
    }
}

static void submit_ops(struct batch *batch, const struct gateway_identity *identity,
                       uint64_t now_us)
{
    const struct gateway_batches_options *options = &batch->batches->options;
    uint64_t deadline_us = op_deadline_us(batch->request->deadline_us, now_us);
    size_t share_bytes = batch->available_bytes / nk_max_size(batch->get_count, 1);
    for (size_t i = 0; i < batch->count; i++) {
        struct gateway_internal_request *internal = &batch->slots[i].op->internal;
        if (internal->request.err == NK_OK && options->authorizer != NULL) {
            authorize_op(batch->slots[i].op, identity);
        }
        if (internal->request.err != NK_OK) {
            complete_op(&internal->request);
            continue;
        }
        internal->request.deadline_us = deadline_us;
        if (internal->request.op == GATEWAY_OP_GET) {
            internal->response_bytes_max = (uint32_t)share_bytes;
            internal->part_count = (uint32_t)batch->get_count;
            internal->allow_response = reserve_response;
        }
        gateway_dispatcher_submit(options->dispatcher, internal, now_us);
    }
    decrement_pending(batch);
}

void gateway_batches_accept(struct gateway_batches *batches, struct gateway_request *request,
                            uint64_t now_us)
{
    char reason[GATEWAY_TEXT_BYTES_MAX];
    struct nk_text text;
    nk_text_init(&text, reason, sizeof reason);
    struct gateway_identity identity = {0};
    struct batch *batch = NULL;
    enum nk_err err = NK_OK;
    if (batches->options.authorizer != NULL) {
        err = gateway_authorizer_identify(batches->options.authorizer, &request->caller, &identity,
                                          &text);
    }
    if (err == NK_OK) {
        err = create_batch(batches, request, &text, &batch);
    }
    if (err == NK_OK) {
        submit_ops(batch, &identity, now_us);
    } else {
        gateway_request_set_error(request, err, reason);
        batches->options.completed(batches->options.ctx, request);
    }
    gateway_identity_release(&identity);
}

void gateway_batches_cancel(struct gateway_batches *batches, struct gateway_request *request)
{
    struct batch *batch = request->entry;
    if (batch == NULL) {
        return;
    }
    for (size_t i = 0; i < batch->count; i++) {
        struct batch_op *op = batch->slots[i].op;
        if (op != NULL) {
            gateway_dispatcher_cancel(batches->options.dispatcher, &op->internal.request);
        }
    }
    free_batch(batch);
}
