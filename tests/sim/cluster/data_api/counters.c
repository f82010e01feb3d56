/* Clients add 1 to two counters. All increments of the first counter have an idempotency key and
 * are retried, so each one must count exactly once. The increments of the second counter are sent
 * once, so each one must count at most once. Adding 0 reads a counter. */

#include "tests/sim/cluster/data_api/tally.h"

/* The TTL with which a counter is created. It outlasts the run. */
#define COUNTER_TTL_MS (UINT64_C(10) * 3600 * 1000)

enum counter_kind {
    COUNTER_KEYED,
    COUNTER_UNKEYED,
    COUNTER_COUNT,
};

static const char *const counter_keys[COUNTER_COUNT] = {"counter/keyed", "counter/{unkeyed}"};

struct counter_client {
    struct actor actor;

    /* The bounds of all counters, which the clients share. */
    struct tally *tallies;

    /* The counter and the delta of the current request, and the lowest result that it may have. */
    enum counter_kind kind;
    int64_t delta;
    int64_t floor;
};

static void step_counter_client(struct actor *actor)
{
    struct counter_client *client = (struct counter_client *)actor;
    struct data_api *api = actor->api;
    if (api->phase != PHASE_LOAD && (api->phase != PHASE_VERIFY || actor->verified)) {
        return;
    }
    struct tally *tally = &client->tallies[client->kind];
    client->delta = api->phase == PHASE_LOAD;
    client->floor = tally->certain + client->delta;
    if (client->delta != 0) {
        tally_begin(tally);
    }
    Norikv__V1__Op *op =
        message_increment(api, nk_bytes_of_string(counter_keys[client->kind]), client->delta);

    /* Once the counter exists, a request must not change its expiration time. */
    op->increment->ttl_ms = tally->certain == 0 ? COUNTER_TTL_MS : 2 * COUNTER_TTL_MS;
    bool keyed = client->kind == COUNTER_KEYED || client->delta == 0;
    if (keyed) {
        op->increment->idempotency_key = message_idempotency_key(api);
    }
    actor_send_op(actor, op, keyed ? RETRY_WRITE : RETRY_NEVER);
}

static void finish_increment(struct actor *actor, enum outcome outcome, const void *message)
{
    struct counter_client *client = (struct counter_client *)actor;
    const Norikv__V1__IncrementResponse *response = message;
    struct data_api *api = actor->api;
    struct tally *tally = &client->tallies[client->kind];
    const char *key = counter_keys[client->kind];
    if (client->delta != 0) {
        tally_finish(tally, outcome);
    } else {
        actor->verified = true;
    }
    if (outcome == OUTCOME_UNKNOWN) {
        data_api_count(api, EVENT_INCREMENT_UNKNOWN);
    }
    if (outcome != OUTCOME_OK) {
        return;
    }
    data_api_count(api,
                   client->kind == COUNTER_KEYED ? EVENT_INCREMENT_KEYED : EVENT_INCREMENT_UNKEYED);
    tally_check(api->world, tally, key, client->floor, response->value);
    if (response->ttl_ms == 0 || response->ttl_ms > COUNTER_TTL_MS) {
        sim_fail(api->world, SIM_CHECK_COUNTER,
                 "an increment changed the expiration time of %s: the TTL is %" PRIu64 " ms", key,
                 response->ttl_ms);
    }
}

static const struct actor_ops counter_ops = {
    .name = "counter",
    .step = step_counter_client,
    .finish = finish_increment,
};

void counters_open(struct data_api *api)
{
    struct tally *tallies = data_api_alloc(api, COUNTER_COUNT * sizeof *tallies);
    uint64_t count = nk_prng_between(api->prng, COUNTER_COUNT, 2 * COUNTER_COUNT);
    uint64_t think_us_max = data_api_draw_think_us(api, count);
    for (uint64_t i = 0; i < count; i++) {
        struct counter_client *client = actor_open(api, &counter_ops, sizeof *client, think_us_max);
        client->tallies = tallies;
        client->kind = (enum counter_kind)(i % COUNTER_COUNT);
    }
}
