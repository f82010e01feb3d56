/* Contenders follow the protocol of `norikvctl lock`. A contender creates the key with a TTL, waits
 * with a watch if the key exists, renews the key with a conditional touch or put, and deletes it at
 * the end. It considers itself the holder until one TTL after it first sent its last successful
 * write. Some contenders abandon the lock without releasing it, as a killed process would.
 *
 * Two contenders must never hold the lock at the same time, and the fencing token, which is the
 * version at acquisition, must increase from one holder to the next. Time is measured with the fast
 * clock, which exceeds the true time only by what clock faults may have added to log time. */

#include "tests/sim/check/register.h"
#include "tests/sim/cluster/data_api/actor.h"
#include "tests/sim/cluster/data_api/messages.h"
#include "tests/sim/cluster/stream.h"

#define LOCK_KEY     "lock/{main}"
#define RECONNECT_US (50 * NK_US_PER_MS)

/* The rounding error between the fast clock and log time. */
#define ROUNDING_MS  1

struct lock {
    uint64_t ttl_ms;

    /* The latest contender that has held the lock, the end of its lease, and its fencing token. */
    const struct contender *holder;
    uint64_t held_until_ms;
    uint64_t fencing_token;
};

enum contender_state {
    CONTENDER_IDLE,
    CONTENDER_ACQUIRING,

    /* The contender watches the key until it is missing. */
    CONTENDER_WAITING,
    CONTENDER_HOLDING,
    CONTENDER_RELEASING,
};

struct contender {
    struct actor actor;
    struct lock *lock;
    enum contender_state state;
    struct stream stream;

    /* The state of the key according to the watch. */
    bool synced;
    bool key_exists;

    /* The version of the contender's last successful write. */
    struct history_version version;

    /* The reading of the fast clock when the current write was first sent. */
    uint64_t sent_ms;
    bool is_touching;
};

static bool holds_lock(const struct contender *contender)
{
    const struct lock *lock = contender->lock;
    return lock->holder == contender &&
           sim_fast_clock_ms(contender->actor.api->world) < lock->held_until_ms;
}

/* Ends the contender's claim to the lock, without changing the key. */
static void stop_holding(struct contender *contender)
{
    if (contender->lock->holder == contender) {
        contender->lock->holder = NULL;
    }
}

/* ---- Waiting ---- */

static void on_response(struct stream *stream, const Norikv__V1__WatchResponse *response)
{
    struct contender *contender = NK_CONTAINER_OF(stream, struct contender, stream);
    for (size_t i = 0; i < response->n_events; i++) {
        contender->key_exists = response->events[i]->type == NORIKV__V1__EVENT__TYPE__PUT;
    }
    contender->synced |= response->synced;
    stream_consume(stream);
    if (contender->synced && !contender->key_exists) {
        contender->state = CONTENDER_ACQUIRING;
        stream_close(stream);
    }
}

static void on_closed(struct stream *stream, enum nk_err err)
{
    struct contender *contender = NK_CONTAINER_OF(stream, struct contender, stream);
    actor_wake(&contender->actor, err == NK_CANCELLED ? 0 : RECONNECT_US);
}

static void watch_lock(struct contender *contender)
{
    Norikv__V1__WatchRequest request;
    norikv__v1__watch_request__init(&request);
    request.target_case = NORIKV__V1__WATCH_REQUEST__TARGET_KEY;
    request.key = field_of_bytes(nk_bytes_of_string(LOCK_KEY));
    request.send_initial_state = true;
    contender->synced = false;
    contender->key_exists = false;
    if (!stream_open(&contender->stream, workload_gateway(contender->stream.world->workload),
                     &request)) {
        actor_wake(&contender->actor, RECONNECT_US);
    }
}

/* ---- Acquiring, renewing and releasing ---- */

static void write_lock(struct contender *contender, struct history_version expected)
{
    struct data_api *api = contender->actor.api;
    Norikv__V1__Op *op = message_put(api, nk_bytes_of_string(LOCK_KEY), nk_bytes_of_string("held"));
    op->put->ttl_ms = contender->lock->ttl_ms;
    op->put->if_match = message_version(api, expected);
    op->put->idempotency_key = message_idempotency_key(api);
    contender->sent_ms = sim_fast_clock_ms(api->world);
    actor_send_op(&contender->actor, op, RETRY_WRITE);
}

/* A touch has no idempotency key, so an attempt with an unknown outcome may take effect later. */
static void touch_lock(struct contender *contender)
{
    struct data_api *api = contender->actor.api;
    Norikv__V1__Op *op = message_touch(api, nk_bytes_of_string(LOCK_KEY), contender->lock->ttl_ms);
    op->touch->if_match = message_version(api, contender->version);
    contender->sent_ms = sim_fast_clock_ms(api->world);
    contender->is_touching = true;
    actor_send_op(&contender->actor, op, RETRY_NEVER);
}

static void release_lock(struct contender *contender)
{
    struct data_api *api = contender->actor.api;
    stop_holding(contender);
    contender->state = CONTENDER_RELEASING;
    Norikv__V1__Op *op = message_delete(api, nk_bytes_of_string(LOCK_KEY));
    op->delete_->if_match = message_version(api, contender->version);
    op->delete_->idempotency_key = message_idempotency_key(api);
    actor_send_op(&contender->actor, op, RETRY_WRITE);
}

static void step_holder(struct contender *contender)
{
    struct data_api *api = contender->actor.api;
    if (!holds_lock(contender)) {
        data_api_count(api, EVENT_LOCK_LOST);
        release_lock(contender);
    } else if (api->phase != PHASE_LOAD || data_api_chance(api, 30)) {
        release_lock(contender);
    } else if (data_api_chance(api, 25)) {
        /* The claim remains in force, because the process may have been paused and not killed. */
        data_api_count(api, EVENT_LOCK_ABANDONED);
        contender->state = CONTENDER_IDLE;
        actor_wake(&contender->actor, contender->lock->ttl_ms * NK_US_PER_MS);
    } else if (data_api_chance(api, 75)) {
        touch_lock(contender);
    } else {
        write_lock(contender, contender->version);
    }
}

static void step_contender(struct actor *actor)
{
    struct contender *contender = (struct contender *)actor;
    if (contender->stream.state != STREAM_CLOSED) {
        return;
    }
    if (contender->state == CONTENDER_IDLE && actor->api->phase == PHASE_LOAD) {
        contender->state = CONTENDER_ACQUIRING;
    }
    if (contender->state == CONTENDER_ACQUIRING) {
        write_lock(contender, (struct history_version){0, 0});
    } else if (contender->state == CONTENDER_WAITING) {
        watch_lock(contender);
    } else if (contender->state == CONTENDER_HOLDING) {
        step_holder(contender);
    }
}

/* Makes the contender the holder after it has created the key. */
static void claim_lock(struct contender *contender)
{
    struct data_api *api = contender->actor.api;
    struct lock *lock = contender->lock;
    if (lock->holder != NULL && holds_lock(lock->holder)) {
        sim_fail(api->world, SIM_CHECK_LOCK,
                 "the lock was acquired %" PRIu64 " ms before the previous lease ended",
                 lock->held_until_ms - sim_fast_clock_ms(api->world));
    }
    if (contender->version.index <= lock->fencing_token) {
        sim_fail(api->world, SIM_CHECK_LOCK, "the fencing token %" PRIu64 " follows %" PRIu64,
                 contender->version.index, lock->fencing_token);
    }
    data_api_count(api, EVENT_LOCK_ACQUIRED);
    lock->holder = contender;
    lock->fencing_token = contender->version.index;
}

static void finish_lock_write(struct contender *contender, const Norikv__V1__Version *version)
{
    struct data_api *api = contender->actor.api;
    struct lock *lock = contender->lock;
    uint64_t until_ms = contender->sent_ms + lock->ttl_ms - ROUNDING_MS;
    contender->version = version_of_message(version);

    /* A response that arrives after the lease has ended does not confer the lock. */
    if (contender->state == CONTENDER_ACQUIRING && sim_fast_clock_ms(api->world) < until_ms) {
        claim_lock(contender);
        lock->held_until_ms = until_ms;
    } else if (contender->state == CONTENDER_HOLDING && holds_lock(contender)) {
        data_api_count(api, EVENT_LOCK_RENEWED);
        lock->held_until_ms = until_ms;
    }
    contender->state = CONTENDER_HOLDING;
}

static void finish_request(struct actor *actor, enum outcome outcome, const void *response)
{
    struct contender *contender = (struct contender *)actor;
    bool was_touching = contender->is_touching;
    contender->is_touching = false;
    if (contender->state == CONTENDER_RELEASING) {
        contender->state = CONTENDER_IDLE;
    } else if (outcome == OUTCOME_OK && was_touching) {
        const Norikv__V1__TouchResponse *touch = response;
        if (!history_same_version(version_of_message(touch->version), contender->version)) {
            sim_fail(actor->api->world, SIM_CHECK_LOCK, "a touch changed the version of the lock");
        }
        finish_lock_write(contender, touch->version);
    } else if (outcome == OUTCOME_OK) {
        finish_lock_write(contender, ((const Norikv__V1__PutResponse *)response)->version);
    } else if (contender->state == CONTENDER_ACQUIRING) {
        contender->state = CONTENDER_WAITING;
    } else if (outcome == OUTCOME_REJECTED && holds_lock(contender)) {
        sim_fail(actor->api->world, SIM_CHECK_LOCK, "the key changed before the lease ended");
    }
}

/* A contender that is waiting when the load ends must still acquire the lock. */
static bool is_contender_done(struct actor *actor, struct nk_text *reason)
{
    const struct contender *contender = (struct contender *)actor;
    if (contender->state == CONTENDER_WAITING) {
        nk_text_add(reason, ": it is waiting for the lock");
    }
    return contender->state == CONTENDER_IDLE;
}

static void close_contender(struct actor *actor)
{
    stream_deinit(&((struct contender *)actor)->stream);
}

static const struct actor_ops contender_ops = {
    .name = "contender",
    .step = step_contender,
    .finish = finish_request,
    .is_done = is_contender_done,
    .close = close_contender,
};

void locks_open(struct data_api *api)
{
    struct lock *lock = data_api_alloc(api, sizeof *lock);
    lock->ttl_ms = nk_prng_between(api->prng, 200, 1000);
    uint64_t count = data_api_chance(api, 5) ? 20 : nk_prng_between(api->prng, 2, 4);
    for (uint64_t i = 0; i < count; i++) {
        struct contender *contender =
            actor_open(api, &contender_ops, sizeof *contender, lock->ttl_ms / 2 * NK_US_PER_MS);
        contender->lock = lock;
        contender->stream =
            (struct stream){.world = api->world, .received = on_response, .closed = on_closed};
    }
}
