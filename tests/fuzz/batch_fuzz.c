/* Submits the input as a BatchRequest to a gateway that has no shardhosts, and then shuts it down.
 *
 * The batch must complete exactly once. If it is accepted, protobuf-c must decode the response, the
 * response must have one failed result for each operation, and no written key may occur twice among
 * the operations that were valid. */

#include "common/base/assert.h"
#include "common/base/utf8.h"
#include "proto/frame.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "services/gateway/api/batch.h"
#include "services/gateway/request/op_list.h"
#include "services/gateway/request/status.h"
#include "tests/unit/fake_env/fake_env.h"

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);

static const struct gateway_limits limits = {.key_bytes_max = 16, .value_bytes_max = 64};

struct outcome {
    size_t completions;
    size_t operations;
};

static void count_operation(void *ctx, enum gateway_op op, enum nk_err err)
{
    NK_ASSERT(op != GATEWAY_OP_CHECK && err != NK_OK);
    ((struct outcome *)ctx)->operations++;
}

static void check_results(struct nk_bytes request, const Norikv__V1__BatchResponse *response)
{
    char memory[GATEWAY_TEXT_BYTES_MAX];
    struct nk_text text;
    nk_text_init(&text, memory, sizeof memory);
    struct gateway_op_list list;
    NK_ASSERT(gateway_op_list_open(request, NK_BATCH_OPS_MAX, &list, &text) == NK_OK);
    NK_ASSERT(response->n_results == list.count && response->failed_count == list.count);
    struct nk_bytes keys[NK_BATCH_OPS_MAX];
    bool writes[NK_BATCH_OPS_MAX];
    struct gateway_nested_op op;
    for (size_t i = 0; gateway_op_list_next(&list, &op); i++) {
        struct gateway_validated_request checked = {0};
        enum nk_err err = gateway_validate_key_value(op.op, op.message, &limits, &checked, &text);
        const Norikv__V1__OpResult *result = response->results[i];
        NK_ASSERT(result->code == gateway_status_of(err != NK_OK ? err : NK_NOT_LEADER)->grpc);
        NK_ASSERT(nk_utf8_valid(nk_bytes_of_string(result->message)));
        keys[i] = checked.key;
        writes[i] = op.op != GATEWAY_OP_GET;
        for (size_t earlier = 0; err == NK_OK && earlier < i; earlier++) {
            NK_ASSERT(!(writes[i] || writes[earlier]) || !nk_bytes_equal(keys[i], keys[earlier]));
        }
    }
}

static void check_completion(void *ctx, struct gateway_request *request)
{
    struct outcome *outcome = ctx;
    outcome->completions++;
    if (request->err != NK_OK) {
        NK_ASSERT(request->err == NK_INVALID || request->err == NK_TOO_LARGE);
        NK_ASSERT(request->text[0] != '\0' && outcome->operations == 0);
        return;
    }
    struct nk_arena arena;
    nk_arena_init(&arena, 16 * NK_KIB, NK_RESPONSE_BYTES_MAX);
    const Norikv__V1__BatchResponse *response =
        (const void *)nk_unpack(&norikv__v1__batch_response__descriptor, request->response, &arena);
    NK_ASSERT(response != NULL && response->n_results == outcome->operations);
    check_results(request->message, response);
    nk_arena_deinit(&arena);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    struct fake_env fake;
    fake_env_open(&fake);
    struct gateway_dispatcher_options dispatcher_options = {
        .env = &fake.env,
        .metrics = fake.context.metrics,
        .node_id = "n1",
        .total_shards = 4,
        .request_timeout_us = NK_US_PER_SEC,
        .budget = fake.context.budget,
    };
    struct outcome outcome = {0};
    struct gateway_batches_options options = {
        .limits = limits,
        .operation_completed = count_operation,
        .completed = check_completion,
        .ctx = &outcome,
    };
    gateway_dispatcher_open(&dispatcher_options, &options.dispatcher);
    struct gateway_batches *batches;
    gateway_batches_open(&options, &batches);
    struct gateway_request request = {
        .op = GATEWAY_OP_BATCH, .message = nk_bytes_of(data, size), .deadline_us = UINT64_MAX};
    gateway_batches_accept(batches, &request, fake.now_us);
    gateway_dispatcher_close(&options.dispatcher);
    NK_ASSERT(outcome.completions == 1);
    gateway_batches_close(&batches);
    fake_env_close(&fake);
    return 0;
}
