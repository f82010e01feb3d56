/* Sends batches of operations on the keys of the basic workload (../workload/). Each operation
 * joins the history of its key like a single call, so the `history` check verifies the order of the
 * results, that a success is durable, and that a definite failure had no effect. */

#include "tests/sim/cluster/data_api/actor.h"

#define BATCH_OPS_MAX 6

struct batcher {
    struct actor actor;
    size_t count;
    struct request requests[BATCH_OPS_MAX];
    struct record records[BATCH_OPS_MAX];

    /* The last version of each key that this client has seen. */
    struct history_version last_versions[KEYS_MAX];
};

/* Converts a request of the basic workload to an operation of a batch. */
static Norikv__V1__Op *build_op(struct data_api *api, const struct request *request)
{
    struct nk_buf packed = {0};
    request_pack(request, &api->world->workload->keys[request->key], &packed);
    struct nk_bytes bytes = nk_buf_bytes(&packed);
    Norikv__V1__Op *op = nk_arena_alloc(&api->arena, sizeof *op);
    norikv__v1__op__init(op);
    if (request->kind == HISTORY_GET) {
        op->op_case = NORIKV__V1__OP__OP_GET;
        op->get = (void *)nk_unpack(&norikv__v1__get_request__descriptor, bytes, &api->arena);
    } else if (request->kind == HISTORY_DELETE) {
        op->op_case = NORIKV__V1__OP__OP_DELETE;
        op->delete_ =
            (void *)nk_unpack(&norikv__v1__delete_request__descriptor, bytes, &api->arena);
    } else {
        op->op_case = NORIKV__V1__OP__OP_PUT;
        op->put = (void *)nk_unpack(&norikv__v1__put_request__descriptor, bytes, &api->arena);
    }
    nk_buf_deinit(&packed);
    return op;
}

static void step_batcher(struct actor *actor)
{
    struct batcher *batcher = (struct batcher *)actor;
    struct data_api *api = actor->api;
    struct sim_workload *workload = api->world->workload;
    if (api->phase != PHASE_LOAD) {
        return;
    }
    Norikv__V1__Op *ops[BATCH_OPS_MAX];
    size_t first_key = nk_prng_below(api->prng, workload->key_count);
    batcher->count = nk_prng_between(api->prng, 1, nk_min_size(workload->key_count, BATCH_OPS_MAX));
    for (size_t i = 0; i < batcher->count; i++) {
        struct request *request = &batcher->requests[i];
        size_t key = (first_key + i) % workload->key_count;
        choose_key_operation(workload, key, batcher->last_versions[key], request);
        if (request->kind != HISTORY_GET && data_api_chance(api, 30)) {
            (void)snprintf(request->idempotency_key, sizeof request->idempotency_key, "%s",
                           message_idempotency_key(api));
        }
        batcher->records[i] = record_begin(workload, request);

        /* A restart could set the slow clock back while the batch is in progress. */
        batcher->records[i].op.invoked_ms = 0;
        ops[i] = build_op(api, request);
    }
    Norikv__V1__BatchRequest batch = NORIKV__V1__BATCH_REQUEST__INIT;
    batch.ops = ops;
    batch.n_ops = batcher->count;
    actor_send(actor, GATEWAY_OP_BATCH, &batch.base, RETRY_NEVER);
}

static void record_unknown_outcome(struct batcher *batcher, size_t number)
{
    const struct request *request = &batcher->requests[number];
    if (request->kind != HISTORY_GET) {
        record_add_unknown(batcher->actor.api->world->workload, request->key,
                           &batcher->records[number], 1);
    }
}

/* Returns the response in `result`, or NULL if it is not the response to a request of this kind. */
static const ProtobufCMessage *response_of(const Norikv__V1__OpResult *result,
                                           enum history_kind kind)
{
    if (kind == HISTORY_GET) {
        return result->result_case == NORIKV__V1__OP_RESULT__RESULT_GET ? &result->get->base : NULL;
    }
    if (kind == HISTORY_DELETE) {
        return result->result_case == NORIKV__V1__OP_RESULT__RESULT_DELETE ? &result->delete_->base
                                                                           : NULL;
    }
    return result->result_case == NORIKV__V1__OP_RESULT__RESULT_PUT ? &result->put->base : NULL;
}

/* Adds a definite result to the history. Returns false if the API does not allow the result. */
static bool record_definite_result(struct batcher *batcher, size_t number, enum nk_err err,
                                   const Norikv__V1__OpResult *result)
{
    const struct request *request = &batcher->requests[number];
    struct record *record = &batcher->records[number];
    const ProtobufCMessage *response = response_of(result, request->kind);
    struct nk_buf packed = {0};
    if (response != NULL) {
        nk_pack(response, &packed);
    }
    struct gateway_request call = {.err = err, .response = nk_buf_bytes(&packed)};
    (void)snprintf(call.text, sizeof call.text, "%s", result->message);
    bool valid = (response != NULL) == (err == NK_OK) &&
                 request_decode_response(request, &call, &record->op);
    nk_buf_deinit(&packed);
    if (valid) {
        record_add(batcher->actor.api->world->workload, request->key, record);
        batcher->last_versions[request->key] = err == NK_OK ? record->op.version : record->op.found;
    }
    return valid;
}

static bool record_result(struct batcher *batcher, size_t number,
                          const Norikv__V1__OpResult *result)
{
    struct data_api *api = batcher->actor.api;
    enum nk_err err = message_result_error(result);
    if (err == NK_OK || err == NK_CONFLICT || err == NK_EXISTS) {
        data_api_count(api, EVENT_BATCH_OP_DEFINITE);
        return record_definite_result(batcher, number, err, result);
    }
    if (err == NK_TIMEOUT) {
        data_api_count(api, EVENT_BATCH_OP_UNKNOWN);
        record_unknown_outcome(batcher, number);
        return batcher->requests[number].kind != HISTORY_GET;
    }
    data_api_count(api, EVENT_BATCH_OP_NO_EFFECT);
    return request_had_no_effect(err);
}

static void finish_batch(struct actor *actor, enum outcome outcome, const void *message)
{
    struct batcher *batcher = (struct batcher *)actor;
    struct sim_world *world = actor->api->world;
    const Norikv__V1__BatchResponse *response = message;
    for (size_t i = 0; outcome == OUTCOME_UNKNOWN && i < batcher->count; i++) {
        record_unknown_outcome(batcher, i);
    }
    if (outcome != OUTCOME_OK) {
        return;
    }
    uint32_t failed_count = 0;
    for (size_t i = 0; i < nk_min_size(response->n_results, batcher->count); i++) {
        const Norikv__V1__OpResult *result = response->results[i];
        failed_count += result->code != 0;
        if (!record_result(batcher, i, result)) {
            sim_fail(world, SIM_CHECK_BATCH, "result %zu does not fit its operation: %d \"%s\"", i,
                     result->code, result->message);
        }
    }
    if (response->n_results != batcher->count || response->failed_count != failed_count) {
        sim_fail(world, SIM_CHECK_BATCH,
                 "%zu operations have %zu results with %u failures, and failed_count is %u",
                 batcher->count, response->n_results, failed_count, response->failed_count);
    }
}

static const struct actor_ops batcher_ops = {
    .name = "batcher",
    .step = step_batcher,
    .finish = finish_batch,
};

void batchers_open(struct data_api *api)
{
    uint64_t count = nk_prng_between(api->prng, 1, 2);
    uint64_t think_us_max = data_api_draw_think_us(api, 2 * count);
    for (uint64_t i = 0; i < count; i++) {
        (void)actor_open(api, &batcher_ops, sizeof(struct batcher), think_us_max);
    }
}
