/* Fuzzes the parser of PipelineRequest and the encoder of its results against protobuf-c.
 *
 * If both parsers accept the input, they must find the same calls. Each result that the gateway
 * encodes for those calls must decode to the same ID and operation. */

#include "common/base/assert.h"
#include "common/base/limits.h"
#include "proto/frame.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "services/gateway/request/pipeline_calls.h"

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);

static void check_call(const struct pipeline_call *call, const Norikv__V1__PipelineCall *expected,
                       struct nk_arena *arena)
{
    NK_ASSERT(call->id == expected->id && call->timeout_ms == expected->timeout_ms);
    struct nk_buf packed = {0};
    pipeline_write_error(&packed, call->id, 8, "text");
    if (call->op != GATEWAY_OP_NONE) {
        pipeline_write_response(&packed, call, (struct nk_bytes){0});
    }
    const Norikv__V1__PipelineResponse *response = (const void *)nk_unpack(
        &norikv__v1__pipeline_response__descriptor, nk_buf_bytes(&packed), arena);
    NK_ASSERT(response != NULL && response->n_results == 1u + (call->op != GATEWAY_OP_NONE));
    const Norikv__V1__PipelineResult *error = response->results[0];
    NK_ASSERT(error->id == call->id && error->error->code == 8);
    NK_ASSERT(strcmp(error->error->message, "text") == 0);
    if (call->op != GATEWAY_OP_NONE) {
        const Norikv__V1__PipelineResult *result = response->results[1];
        NK_ASSERT(result->id == call->id);
        NK_ASSERT((int)result->response_case == (int)expected->request_case);
    }
    nk_buf_deinit(&packed);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    struct nk_bytes message = nk_bytes_of(data, size);
    size_t count = 0;
    if (pipeline_check_request(message, &count) != NULL) {
        return 0;
    }
    NK_ASSERT(count <= NK_BATCH_OPS_MAX);
    struct nk_arena arena;
    nk_arena_init(&arena, 4 * NK_KIB, 0);

    /* The gateway validates the requests later, so protobuf-c may reject the message. */
    const Norikv__V1__PipelineRequest *request =
        (const void *)nk_unpack(&norikv__v1__pipeline_request__descriptor, message, &arena);
    NK_ASSERT(request == NULL || request->n_calls == count);
    struct pipeline_call call;
    size_t position = 0;
    for (size_t i = 0; i < count; i++) {
        NK_ASSERT(pipeline_next_call(message, &position, &call));
        if (request != NULL) {
            check_call(&call, request->calls[i], &arena);
        }
    }
    NK_ASSERT(!pipeline_next_call(message, &position, &call));
    nk_arena_deinit(&arena);
    return 0;
}
