#include "tests/sim/cluster/data_api/actor.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "proto/norikv/v1/admin.pb-c.h"

#define RETRY_DELAY_US_MAX  (80 * NK_US_PER_MS)

/* The timeout of requests after the faults have stopped. Clients do not back off, so their retries
 * could keep a slow shard overloaded indefinitely if they continued to use short timeouts. */
#define RECOVERY_TIMEOUT_US (5 * NK_US_PER_SEC)

struct actor_attempt {
    struct gateway_request request;
    struct actor *actor;
    bool canceled;
};

static const ProtobufCMessageDescriptor *const response_types[GATEWAY_OP_END] = {
    [GATEWAY_OP_PUT] = &norikv__v1__put_response__descriptor,
    [GATEWAY_OP_DELETE] = &norikv__v1__delete_response__descriptor,
    [GATEWAY_OP_INCREMENT] = &norikv__v1__increment_response__descriptor,
    [GATEWAY_OP_TOUCH] = &norikv__v1__touch_response__descriptor,
    [GATEWAY_OP_BATCH] = &norikv__v1__batch_response__descriptor,
    [GATEWAY_OP_TXN] = &norikv__v1__txn_response__descriptor,
    [GATEWAY_OP_SCAN] = &norikv__v1__scan_response__descriptor,
    [GATEWAY_OP_CREATE_BACKUP] = &norikv__v1__operation__descriptor,
    [GATEWAY_OP_RESTORE] = &norikv__v1__operation__descriptor,
    [GATEWAY_OP_GET_OPERATION] = &norikv__v1__operation__descriptor,
};

/* Schedules the next step or attempt after a random delay. */
static void schedule_step(struct actor *actor, uint64_t delay_us_max)
{
    struct sim_world *world = actor->api->world;
    sim_schedule(world, world->now_us + nk_prng_between(actor->api->prng, 1, delay_us_max),
                 &actor->step);
}

void actor_wake(struct actor *actor, uint64_t delay_us)
{
    if (actor->op == GATEWAY_OP_NONE) {
        sim_schedule(actor->api->world, actor->api->world->now_us + delay_us, &actor->step);
    }
}

bool actor_is_idle(const struct actor *actor)
{
    return actor->op == GATEWAY_OP_NONE && !nk_heap_contains(&actor->step.due);
}

/* ---- Responses ---- */

static enum outcome classify_result(const struct actor_attempt *attempt)
{
    const struct gateway_request *request = &attempt->request;
    const struct actor *actor = attempt->actor;
    bool has_condition = actor->op == GATEWAY_OP_PUT || actor->op == GATEWAY_OP_DELETE ||
                         actor->op == GATEWAY_OP_TOUCH;
    if (actor->gateway->terminating) {
        /* The gateway has been killed, so its response never reaches the client. */
        return OUTCOME_UNKNOWN;
    }
    if (request->err == NK_OK) {
        return OUTCOME_OK;
    }
    if (has_condition && (request->err == NK_CONFLICT || request->err == NK_EXISTS)) {
        return OUTCOME_REJECTED;
    }
    if (actor->op == GATEWAY_OP_SCAN && request->err == NK_OUT_OF_RANGE &&
        nk_bytes_starts_with(nk_bytes_of_string(request->text),
                             nk_bytes_of_string("SNAPSHOT_LOST"))) {
        return OUTCOME_REJECTED;
    }
    if (request_had_no_effect(request->err)) {
        return OUTCOME_NO_EFFECT;
    }
    bool is_unknown =
        (request->err == NK_TIMEOUT && actor->retry != RETRY_READ) ||
        (request->err == NK_CANCELLED && (attempt->canceled || frontend_was_reclaimed(request)));
    if (!is_unknown) {
        sim_fail(actor->api->world, SIM_CHECK_RESPONSE, "a %s received the error %s \"%s\"",
                 actor->ops->name, nk_err_name(request->err), request->text);
    }
    return OUTCOME_UNKNOWN;
}

/* Handles a definite response to a write with an idempotency key. Returns true if the actor acts as
 * if the response had been lost, and repeats the write. */
static bool should_replay(struct actor *actor, const struct gateway_request *request)
{
    struct nk_buf response = {0};
    nk_buf_append_u8(&response, (uint8_t)request->err);
    nk_buf_append(&response,
                  request->err == NK_OK ? request->response : nk_bytes_of_string(request->text));
    if (actor->first_response.size > 0) {
        data_api_count(actor->api, EVENT_RESPONSE_REPLAYED);
        if (!nk_bytes_equal(nk_buf_bytes(&response), nk_buf_bytes(&actor->first_response))) {
            sim_fail(actor->api->world, SIM_CHECK_IDEMPOTENCY,
                     "the retry of a %s received a different response", actor->ops->name);
        }
    }
    nk_buf_deinit(&actor->first_response);
    if (data_api_chance(actor->api, 10)) {
        actor->first_response = response;
        return true;
    }
    nk_buf_deinit(&response);
    return false;
}

static void finish_request(struct actor *actor, enum outcome outcome, struct nk_bytes packed)
{
    struct data_api *api = actor->api;
    const void *response = NULL;
    if (outcome == OUTCOME_OK) {
        response = message_unpack(api, response_types[actor->op], packed);
        if (response == NULL) {
            return;
        }
    }
    actor->op = GATEWAY_OP_NONE;
    schedule_step(actor, api->phase == PHASE_LOAD ? actor->think_us_max : NK_US_PER_MS);
    actor->ops->finish(actor, outcome, response);
}

static void on_attempt_done(struct gateway_request *request)
{
    struct actor_attempt *attempt = NK_CONTAINER_OF(request, struct actor_attempt, request);
    struct actor *actor = attempt->actor;
    struct sim_world *world = actor->api->world;
    actor->attempt = NULL;
    workload_end_request(world->workload, request);
    sim_cancel(world, &actor->cancel);
    if (!world->closing) {
        sim_trace(world, actor->ops->name, nk_err_name(request->err), actor->op);
        enum outcome outcome = classify_result(attempt);
        bool definite = outcome == OUTCOME_OK || outcome == OUTCOME_REJECTED;
        bool repeat = definite ? actor->retry == RETRY_WRITE && should_replay(actor, request)
                               : actor->retry != RETRY_NEVER;
        if (repeat) {
            schedule_step(actor, RETRY_DELAY_US_MAX);
        } else {
            finish_request(actor, outcome, request->response);
        }
    }
    nk_free(attempt);
}

/* ---- Requests ---- */

static uint64_t choose_deadline(struct data_api *api)
{
    if (api->phase != PHASE_LOAD) {
        return api->world->now_us + RECOVERY_TIMEOUT_US;
    }
    if (data_api_chance(api, 5)) {
        return UINT64_MAX;
    }
    uint64_t timeout_ms_max = data_api_chance(api, 10) ? 20 : 1500;
    return api->world->now_us + nk_prng_below(api->prng, timeout_ms_max * NK_US_PER_MS);
}

static void send_attempt(struct actor *actor)
{
    struct data_api *api = actor->api;
    struct sim_world *world = api->world;
    actor->gateway = workload_gateway(world->workload);
    if (actor->gateway->role == NULL) {
        schedule_step(actor, RETRY_DELAY_US_MAX);
        return;
    }
    struct actor_attempt *attempt = nk_alloc_zero(1, sizeof *attempt);
    attempt->actor = actor;
    attempt->request.op = actor->op;
    attempt->request.message = nk_buf_bytes(&actor->message);
    attempt->request.deadline_us = choose_deadline(api);
    attempt->request.done = on_attempt_done;
    actor->attempt = attempt;
    if (data_api_chance(api, 3)) {
        sim_schedule(world, world->now_us + nk_prng_below(api->prng, 5 * NK_US_PER_MS),
                     &actor->cancel);
    }
    sim_trace(world, actor->ops->name, actor->gateway->name, actor->op);
    workload_submit(world->workload, actor->gateway, &attempt->request);
}

void actor_send(struct actor *actor, enum gateway_op op, const ProtobufCMessage *request,
                enum retry_policy retry)
{
    NK_ASSERT(actor->op == GATEWAY_OP_NONE);
    actor->op = op;
    actor->retry = retry;
    nk_buf_clear(&actor->message);
    nk_pack(request, &actor->message);
    send_attempt(actor);
}

void actor_send_op(struct actor *actor, const Norikv__V1__Op *op, enum retry_policy retry)
{
    if (op->op_case == NORIKV__V1__OP__OP_PUT) {
        actor_send(actor, GATEWAY_OP_PUT, &op->put->base, retry);
    } else if (op->op_case == NORIKV__V1__OP__OP_DELETE) {
        actor_send(actor, GATEWAY_OP_DELETE, &op->delete_->base, retry);
    } else if (op->op_case == NORIKV__V1__OP__OP_TOUCH) {
        actor_send(actor, GATEWAY_OP_TOUCH, &op->touch->base, retry);
    } else {
        NK_ASSERT(op->op_case == NORIKV__V1__OP__OP_INCREMENT);
        actor_send(actor, GATEWAY_OP_INCREMENT, &op->increment->base, retry);
    }
}

static void cancel_attempt(struct sim_event *event)
{
    struct actor *actor = NK_CONTAINER_OF(event, struct actor, cancel);
    actor->attempt->canceled = true;
    gateway_cancel(actor->gateway->role, &actor->attempt->request);
}

static void step_actor(struct sim_event *event)
{
    struct actor *actor = NK_CONTAINER_OF(event, struct actor, step);
    if (actor->op != GATEWAY_OP_NONE) {
        send_attempt(actor);
    } else {
        nk_arena_reset(&actor->api->arena);
        actor->ops->step(actor);
    }
}

/* ---- Opening and closing ---- */

void *actor_open(struct data_api *api, const struct actor_ops *ops, size_t size,
                 uint64_t think_us_max)
{
    struct actor *actor = nk_alloc_zero(1, size);
    actor->ops = ops;
    actor->api = api;
    actor->think_us_max = think_us_max;
    actor->step = (struct sim_event){.name = ops->name, .fire = step_actor};
    actor->cancel = (struct sim_event){.name = "cancel", .fire = cancel_attempt};
    nk_list_init(&actor->link);
    nk_list_append(&api->actors, &actor->link);
    schedule_step(actor, think_us_max);
    return actor;
}

void actor_close(struct actor *actor)
{
    NK_ASSERT(actor->attempt == NULL);
    if (actor->ops->close != NULL) {
        actor->ops->close(actor);
    }
    sim_cancel(actor->api->world, &actor->step);
    nk_list_remove(&actor->link);
    nk_buf_deinit(&actor->message);
    nk_buf_deinit(&actor->first_response);
    nk_free(actor);
}
