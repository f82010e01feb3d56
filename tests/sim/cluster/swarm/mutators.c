/* Each data shard has a second client, which overwrites, deletes and reads a few keys, and repeats
 * old mutations with their idempotency keys. model.c checks the responses. */

#include <stdlib.h>

#include "common/base/alloc.h"
#include "proto/binary.h"
#include "tests/sim/cluster/swarm/model.h"

/* The longest TTL and retry window among those that end during a run. */
#define SHORT_MS_MAX 3000

enum mutator_request {
    MUTATOR_IDLE,
    MUTATOR_MUTATION,
    MUTATOR_LATE_RETRY,
    MUTATOR_GET,
    MUTATOR_SCAN,
};

enum verification {
    VERIFICATION_DONE,
    VERIFICATION_AWAITS_SCAN,
    VERIFICATION_AWAITS_EXPIRATION,
    VERIFICATION_AWAITS_WATCHER,
};

struct mutator {
    /* The current request, and its pending attempt or NULL. */
    enum mutator_request request;
    struct call *call;

    /* The number of the mutation, or the key of the get. */
    size_t subject;
    enum verification verification;
};

void mutators_open(struct swarm *swarm)
{
    swarm->mutators = nk_alloc_zero(swarm->total_shards, sizeof *swarm->mutators);
}

void mutators_close(struct swarm *swarm)
{
    for (uint32_t shard = 0; shard < swarm->total_shards; shard++) {
        call_close(&swarm->mutators[shard].call);
    }
    nk_free(swarm->mutators);
}

/* ---- Requests ---- */

static uint64_t now_ms(const struct swarm *swarm)
{
    return sim_wall_ms(&swarm->scenario.world->nodes[0]);
}

/* Favors the first keys, so that some keys change often and others remain unchanged for long. */
static size_t draw_key(struct swarm *swarm)
{
    struct nk_prng *prng = swarm->scenario.prng;
    return nk_prng_below(prng, nk_prng_between(prng, 1, SWARM_MUTABLE_KEYS));
}

static uint64_t draw_duration_ms(struct swarm *swarm)
{
    return swarm_chance(swarm, 60) ? nk_prng_between(swarm->scenario.prng, 50, SHORT_MS_MAX)
                                   : MODEL_DISTANT_MS;
}

/* A delete always has an idempotency key. Otherwise, no read could show that an unacknowledged
 * delete has been executed, and it would explain the loss of its key forever. */
static struct mutation draw_mutation(struct swarm *swarm)
{
    struct mutation mutation = {.key = draw_key(swarm)};
    mutation.deletes = swarm_chance(swarm, 30);
    mutation.idempotent = mutation.deletes || swarm_chance(swarm, 80);
    if (!mutation.deletes && swarm_chance(swarm, 40)) {
        mutation.ttl_ms = draw_duration_ms(swarm);
    }
    if (mutation.idempotent && swarm_chance(swarm, 80)) {
        mutation.retry_until_ms = now_ms(swarm) + draw_duration_ms(swarm);
    }
    return mutation;
}

static struct call *submit_attempt(struct shard_model *model, size_t number, struct machine *via)
{
    const struct mutation *mutation = &model->mutations[number];
    char key[MODEL_KEY_SIZE];
    char value[MODEL_KEY_SIZE];
    char idempotency_key[MODEL_KEY_SIZE] = "";
    if (mutation->idempotent) {
        (void)snprintf(idempotency_key, sizeof idempotency_key, "mutation %u", (unsigned)number);
    }
    sim_trace(model->swarm->scenario.world, mutation->deletes ? "delete" : "put",
              (const char *)model_format_key(model, mutation->key, key).data, number);
    model_attempt_sent(model, number);
    if (mutation->deletes) {
        Norikv__V1__DeleteRequest request = NORIKV__V1__DELETE_REQUEST__INIT;
        request.key = nk_binary_of(nk_bytes_of_string(key));
        request.idempotency_key = idempotency_key;
        request.retry_until_ms = mutation->retry_until_ms;
        return call_submit(via, GATEWAY_OP_DELETE, &request.base);
    }
    Norikv__V1__PutRequest request = NORIKV__V1__PUT_REQUEST__INIT;
    request.key = nk_binary_of(nk_bytes_of_string(key));
    request.value = nk_binary_of(model_format_value(number, value));
    request.ttl_ms = mutation->ttl_ms;
    request.idempotency_key = idempotency_key;
    request.retry_until_ms = mutation->retry_until_ms;
    return call_submit(via, GATEWAY_OP_PUT, &request.base);
}

static struct call *submit_request(const struct mutator *mutator, struct shard_model *model)
{
    struct machine *via = machines_draw_running(&model->swarm->scenario);
    if (mutator->request == MUTATOR_GET) {
        char key[MODEL_KEY_SIZE];
        Norikv__V1__GetRequest request = NORIKV__V1__GET_REQUEST__INIT;
        request.key = nk_binary_of(model_format_key(model, mutator->subject, key));
        return call_submit(via, GATEWAY_OP_GET, &request.base);
    }
    if (mutator->request == MUTATOR_SCAN) {
        Norikv__V1__KeyRange range = NORIKV__V1__KEY_RANGE__INIT;
        range.prefix = nk_binary_of(nk_bytes_of_string(model->prefix));
        Norikv__V1__ScanRequest request = NORIKV__V1__SCAN_REQUEST__INIT;
        request.range = &range;
        return call_submit(via, GATEWAY_OP_SCAN, &request.base);
    }
    return submit_attempt(model, mutator->subject, via);
}

/* Sometimes chooses a new request. A read usually follows a recovery or a restore, so that the
 * model becomes exact before the keys are overwritten. */
static void choose_request(struct mutator *mutator, struct shard_model *model)
{
    struct swarm *swarm = model->swarm;
    struct nk_prng *prng = swarm->scenario.prng;
    if (mutator->verification != VERIFICATION_DONE || swarm_chance(swarm, 2) ||
        (model->disturbed && swarm_chance(swarm, 70))) {
        mutator->request = MUTATOR_SCAN;
    } else if (swarm_chance(swarm, 2)) {
        mutator->request = MUTATOR_GET;
        mutator->subject = draw_key(swarm);
    } else if (model->count > 0 && swarm_chance(swarm, 3)) {
        mutator->subject =
            model->count - 1 - nk_prng_below(prng, nk_prng_between(prng, 1, model->count));
        mutator->request =
            model->mutations[mutator->subject].idempotent ? MUTATOR_LATE_RETRY : MUTATOR_IDLE;
    } else if (model->count < SWARM_WRITES_MAX && swarm_chance(swarm, 6)) {
        mutator->request = MUTATOR_MUTATION;
        mutator->subject = model_add(model, draw_mutation(swarm));
    }
    model->disturbed = false;
}

/* ---- Responses ---- */

/* Returns whether the mutation must be sent again. */
static bool handle_attempt(const struct mutator *mutator, struct shard_model *model,
                           struct nk_arena *arena)
{
    const struct mutation *mutation = &model->mutations[mutator->subject];
    bool is_late = mutator->request == MUTATOR_LATE_RETRY;
    if (call_result(mutator->call) != CALL_SUCCEEDED) {
        enum nk_err err =
            call_result(mutator->call) == CALL_PENDING ? NK_CANCELLED : call_error(mutator->call);
        model_attempt_failed(model, mutator->subject, err);
        return mutation->idempotent && err != NK_NO_SPACE &&
               (mutation->retry_until_ms == 0 || now_ms(model->swarm) < mutation->retry_until_ms);
    }
    if (mutation->deletes) {
        const Norikv__V1__DeleteResponse *response =
            call_unpack(mutator->call, &norikv__v1__delete_response__descriptor, arena);
        model_attempt_succeeded(model, mutator->subject, is_late,
                                position_of_version(response->version), response->tombstoned);
    } else {
        const Norikv__V1__PutResponse *response =
            call_unpack(mutator->call, &norikv__v1__put_response__descriptor, arena);
        model_attempt_succeeded(model, mutator->subject, is_late,
                                position_of_version(response->version), true);
    }
    return false;
}

static void handle_get(struct shard_model *model, size_t key,
                       const Norikv__V1__GetResponse *response)
{
    char text[MODEL_KEY_SIZE];
    Norikv__V1__KeyValue item = NORIKV__V1__KEY_VALUE__INIT;
    item.key = nk_binary_of(model_format_key(model, key, text));
    item.value = response->value;
    item.version = response->version;
    for (size_t i = 0; i < response->n_meta; i++) {
        if (strcmp(response->meta[i]->key, "ttl_ms") == 0) {
            item.ttl_ms = strtoull(response->meta[i]->value, NULL, 10);
        }
    }
    struct key_reading reading;
    if (model_decode(model, &item, response->version == NULL, &reading)) {
        model_read(model, reading);
    }
}

static void handle_scan(struct mutator *mutator, struct shard_model *model,
                        const Norikv__V1__ScanResponse *page)
{
    struct key_reading readings[SWARM_MUTABLE_KEYS];
    for (size_t key = 0; key < SWARM_MUTABLE_KEYS; key++) {
        readings[key] = (struct key_reading){.key = key, .value = MODEL_MISSING};
    }
    bool awaits_expiration = false;
    size_t covered = 0;
    for (size_t i = 0; i < page->n_items; i++) {
        struct key_reading reading;
        if (model_decode(model, page->items[i], false, &reading)) {
            readings[reading.key] = reading;
            covered = reading.key + 1;
            awaits_expiration |= reading.ttl_ms != 0 && reading.ttl_ms <= SHORT_MS_MAX;
        }
    }
    covered = page->next_page_token.len == 0 ? SWARM_MUTABLE_KEYS : covered;
    for (size_t key = 0; key < covered; key++) {
        model_read(model, readings[key]);
    }
    if (mutator->verification != VERIFICATION_DONE && covered == SWARM_MUTABLE_KEYS) {
        mutator->verification = awaits_expiration ? VERIFICATION_AWAITS_EXPIRATION
                                : watchers_have_copy(model->swarm, model->shard, readings)
                                    ? VERIFICATION_DONE
                                    : VERIFICATION_AWAITS_WATCHER;
    }
}

/* Handles the response, or the cancellation of a pending call. */
static void finish_call(struct mutator *mutator, struct shard_model *model)
{
    struct nk_arena arena;
    nk_arena_init(&arena, 4 * NK_KIB, 0);
    bool repeats = false;
    bool has_reading = call_result(mutator->call) == CALL_SUCCEEDED && !model->disturbed;
    if (mutator->request == MUTATOR_MUTATION || mutator->request == MUTATOR_LATE_RETRY) {
        repeats = handle_attempt(mutator, model, &arena);
    } else if (has_reading && mutator->request == MUTATOR_GET) {
        handle_get(model, mutator->subject,
                   call_unpack(mutator->call, &norikv__v1__get_response__descriptor, &arena));
    } else if (has_reading) {
        handle_scan(mutator, model,
                    call_unpack(mutator->call, &norikv__v1__scan_response__descriptor, &arena));
    }
    nk_arena_deinit(&arena);
    call_close(&mutator->call);
    mutator->request = repeats ? mutator->request : MUTATOR_IDLE;
}

/* ---- Steps ---- */

void mutators_step(struct swarm *swarm)
{
    for (uint32_t shard = 0; shard < swarm->total_shards; shard++) {
        struct mutator *mutator = &swarm->mutators[shard];
        struct shard_model *model = &swarm->models[shard];
        if (mutator->call != NULL) {
            /* Slow requests are canceled, so that an isolated gateway does not stall the client. */
            if (call_result(mutator->call) != CALL_PENDING || swarm_chance(swarm, 3)) {
                finish_call(mutator, model);
            }
            continue;
        }
        if (mutator->request == MUTATOR_IDLE) {
            choose_request(mutator, model);
        } else if (!swarm_chance(swarm, 20)) {
            continue;
        }
        if (mutator->request != MUTATOR_IDLE) {
            mutator->call = submit_request(mutator, model);
        }
    }
}

static bool have_verified(struct swarm *swarm)
{
    bool verified = true;
    for (uint32_t shard = 0; shard < swarm->total_shards; shard++) {
        verified &= swarm->mutators[shard].verification == VERIFICATION_DONE;
    }
    return verified;
}

void mutators_verify(struct swarm *swarm)
{
    static const struct {
        enum sim_check check;
        const char *message;
    } failures[] = {
        [VERIFICATION_AWAITS_SCAN] = {SIM_CHECK_AVAILABILITY, "does not serve its client"},
        [VERIFICATION_AWAITS_EXPIRATION] = {SIM_CHECK_EXPIRE, "has a key that does not expire"},
        [VERIFICATION_AWAITS_WATCHER] = {SIM_CHECK_WATCH, "differs from its watcher's copy"},
    };
    struct sim_world *world = swarm->scenario.world;
    for (uint32_t shard = 0; shard < swarm->total_shards; shard++) {
        swarm->mutators[shard].verification = VERIFICATION_AWAITS_SCAN;
    }
    (void)swarm_await(swarm, world->options.recovery_ms, have_verified);
    for (uint32_t shard = 0; !world->failed && shard < swarm->total_shards; shard++) {
        enum verification state = swarm->mutators[shard].verification;
        if (state != VERIFICATION_DONE) {
            sim_fail(world, failures[state].check, "shard %u of a healthy cluster %s", shard,
                     failures[state].message);
        }
    }
}
