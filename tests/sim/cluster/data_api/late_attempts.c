/* Checks that an increment counts once if one of its attempts arrives late: after bulk traffic and
 * a restore, or from a gateway that was frozen. */

#include "common/base/assert.h"
#include "tests/sim/cluster/data_api/messages.h"

#define WINDOW_MS       ((uint64_t)2000)

/* The record of the increment expires after the window and the margin for clock offsets. */
#define RETENTION_US    (12 * NK_US_PER_SEC)
#define CALL_TIMEOUT_US NK_US_PER_SEC
#define RETRY_DELAY_US  (100 * NK_US_PER_MS)
#define ATTEMPTS_MAX    50

struct blocking_call {
    struct gateway_request request;
    bool is_done;
    uint8_t message[64];
    uint8_t response[64];
    size_t response_size;
};

static void on_call_done(struct gateway_request *request)
{
    struct blocking_call *call = NK_CONTAINER_OF(request, struct blocking_call, request);
    call->is_done = true;
    if (request->err == NK_OK) {
        NK_ASSERT(request->response.size > 0 && request->response.size <= sizeof call->response);
        memcpy(call->response, request->response.data, request->response.size);
        call->response_size = request->response.size;
    }
}

/* Sends one attempt and waits for its result. Sets *out_response on success. */
static enum nk_err call_gateway(struct data_api *api, struct sim_process *gateway,
                                enum gateway_op op, const ProtobufCMessage *request,
                                const void **out_response)
{
    struct sim_world *world = api->world;
    struct blocking_call *call = data_api_alloc(api, sizeof *call);
    NK_ASSERT(protobuf_c_message_get_packed_size(request) <= sizeof call->message);
    call->request.op = op;
    call->request.message =
        nk_bytes_of(call->message, protobuf_c_message_pack(request, call->message));
    call->request.deadline_us = world->now_us + CALL_TIMEOUT_US;
    call->request.done = on_call_done;
    gateway_submit(gateway->role, &call->request);
    while (!call->is_done && !world->failed) {
        sim_world_advance(world, NK_US_PER_MS);
    }
    if (world->failed || call->request.err != NK_OK) {
        return world->failed ? NK_CANCELLED : call->request.err;
    }
    *out_response =
        message_unpack(api,
                       op == GATEWAY_OP_GET_TIME ? &norikv__v1__get_time_response__descriptor
                                                 : &norikv__v1__increment_response__descriptor,
                       nk_bytes_of(call->response, call->response_size));
    return *out_response != NULL ? NK_OK : NK_CANCELLED;
}

/* Repeats a request at random gateways. Returns NULL if it does not succeed. */
static const void *call_with_retries(struct data_api *api, enum gateway_op op,
                                     const ProtobufCMessage *request)
{
    const void *response = NULL;
    for (size_t i = 0; i < ATTEMPTS_MAX && !api->world->failed; i++) {
        enum nk_err err =
            call_gateway(api, workload_gateway(api->world->workload), op, request, &response);
        if (err == NK_OK || err == NK_RETRY_WINDOW) {
            return response;
        }
        sim_world_advance(api->world, RETRY_DELAY_US);
    }
    sim_fail(api->world, SIM_CHECK_AVAILABILITY, "%s failed although no fault was injected",
             gateway_operation_of(op)->name);
    return NULL;
}

/* Adds 1 to a new counter. The retry window lasts `window_ms`, or as long as the cluster permits.
 * Returns the request, which lives as long as the run, or NULL if it did not succeed. */
static const Norikv__V1__IncrementRequest *increment_new_counter(struct data_api *api, char *key,
                                                                 uint64_t window_ms)
{
    Norikv__V1__GetTimeRequest get_time = NORIKV__V1__GET_TIME_REQUEST__INIT;
    const Norikv__V1__GetTimeResponse *now =
        call_with_retries(api, GATEWAY_OP_GET_TIME, &get_time.base);
    if (now == NULL) {
        return NULL;
    }
    Norikv__V1__IncrementRequest *increment = data_api_alloc(api, sizeof *increment);
    norikv__v1__increment_request__init(increment);
    increment->key = field_of_bytes(nk_bytes_of_string(key));
    increment->delta = 1;
    increment->idempotency_key = key;
    increment->retry_until_ms = now->time_ms + nk_min_u64(window_ms, now->idempotency_ttl_ms);
    return call_with_retries(api, GATEWAY_OP_INCREMENT, &increment->base) != NULL ? increment
                                                                                  : NULL;
}

static void check_counted_once(struct data_api *api, const Norikv__V1__IncrementRequest *increment,
                               const char *after)
{
    Norikv__V1__IncrementRequest read = NORIKV__V1__INCREMENT_REQUEST__INIT;
    read.key = increment->key;
    const Norikv__V1__IncrementResponse *counter =
        call_with_retries(api, GATEWAY_OP_INCREMENT, &read.base);
    if (counter != NULL && counter->value != 1) {
        sim_fail(api->world, SIM_CHECK_IDEMPOTENCY,
                 "one increment counted %" PRId64 " times after %s", counter->value, after);
    }
}

void late_attempts_check_retry_after(struct data_api *api, void (*phase)(struct data_api *api))
{
    static char key[] = "counter/late";
    const Norikv__V1__IncrementRequest *increment = increment_new_counter(api, key, UINT64_MAX);
    if (increment == NULL) {
        return;
    }
    phase(api);
    if (call_with_retries(api, GATEWAY_OP_INCREMENT, &increment->base) != NULL) {
        data_api_count(api, EVENT_LATE_RETRY_REPLAYED);
    }
    check_counted_once(api, increment, "bulk traffic and a restore");
}

/* The first attempt waits in the socket of a frozen gateway, while a retry succeeds through any
 * gateway. When the gateway resumes, it reads the first attempt and starts a new deadline. The
 * increment must count once, whether or not its idempotency record has expired. */
void late_attempts_check_frozen_gateway(struct data_api *api)
{
    static char key[] = "counter/frozen";
    struct sim_world *world = api->world;
    const Norikv__V1__IncrementRequest *increment = increment_new_counter(api, key, WINDOW_MS);
    if (increment == NULL) {
        return;
    }
    if (world->node_count >= 3) {
        sim_transfer_leader(sim_draw_node(world, &world->prng_faults));
    }
    struct sim_process *frozen = workload_gateway(world->workload);
    uint64_t pause_us = data_api_chance(api, 50) ? RETENTION_US + NK_US_PER_SEC
                                                 : nk_prng_below(api->prng, RETENTION_US);
    sim_process_pause(frozen, pause_us);
    sim_world_advance(world, pause_us + 1);
    const void *ignored;
    if (!world->failed && call_gateway(api, frozen, GATEWAY_OP_INCREMENT, &increment->base,
                                       &ignored) == NK_RETRY_WINDOW) {
        data_api_count(api, EVENT_LATE_ATTEMPT_REJECTED);
    }
    check_counted_once(api, increment, "a gateway was frozen");
}
