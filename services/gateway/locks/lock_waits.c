#include "services/gateway/locks/lock_waits.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/backoff.h"
#include "common/base/heap.h"
#include "common/base/map.h"
#include "common/rpc/rpc_client.h"
#include "common/service/copy_string.h"
#include "proto/binary.h"
#include "proto/frame.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "services/gateway/request/status.h"
#include "services/gateway/request/validation.h"
#include "services/gateway/locks/lock_queue.h"
#include "services/gateway/watch/messages.h"

/* A distant gateway learns of a release and writes the key up to one round trip later than the
 * gateway beside the shard's leader. Half of the yield must exceed that lag. The base allows for
 * the scheduling delays of the clients. */
#define YIELD_BASE_US     ((uint64_t)(20 * NK_US_PER_MS))
#define YIELD_ROUND_TRIPS 4
#define YIELD_US_MAX      LOCK_TURN_US

/* The bounds of the backoff after a key watch has failed. */
#define REOPEN_US_MIN     ((uint64_t)(10 * NK_US_PER_MS))
#define REOPEN_US_MAX     ((uint64_t)NK_US_PER_SEC)

/* The waiters fail once the key has been unknown for this long, because this gateway may be cut off
 * from a cluster that other gateways can reach. */
#define UNKNOWN_US_MAX    ((uint64_t)(5 * NK_US_PER_SEC))
#define UNKNOWN_TEXT      "the gateway cannot read the lock because its shard is unavailable"

#define ARENA_CHUNK_BYTES ((size_t)(4 * NK_KIB))

/* The packed WaitForLockResponse messages. The message for UNKNOWN is empty. */
static const uint8_t queued_response[] = {0x08, NORIKV__V1__WAIT_FOR_LOCK_RESPONSE__STATE__QUEUED};
static const uint8_t turn_response[] = {0x08, NORIKV__V1__WAIT_FOR_LOCK_RESPONSE__STATE__TURN};

/* A key that has waiters. It outlives its last waiter until its key watch has closed. */
struct lock {
    struct lock_waits *waits;
    struct lock_queue queue;
    struct nk_heap_node timer;

    /* The key watch and its packed request. While `is_watching` is not set, the watch is opened
     * again at `reopen_us`. */
    struct gateway_watch watch;
    struct nk_buf request;
    bool is_watching;
    uint32_t failure_count;
    uint64_t reopen_us;

    /* The time at which the state of the key last became unknown. */
    uint64_t unknown_us;

    /* The state of the key and the Raft term according to the watch's latest event. */
    enum lock_key_state observed;
    uint64_t term;

    size_t key_size;
    uint8_t key[];
};

struct lock_wait {
    struct lock_waiter waiter;
    struct gateway_watch *watch;
    struct lock *lock;
    struct nk_list link;
};

struct lock_waits {
    struct lock_waits_options options;

    /* The locks that have waiters, by key and by the time of their next step. */
    struct nk_map locks;
    struct nk_heap timers;

    /* The waits of all locks. */
    struct nk_list all;
    struct nk_gauge waiter_count;
    struct nk_counter turns;
    struct nk_counter timeouts;
};

static struct nk_bytes key_of(const struct lock *lock)
{
    return nk_bytes_of(lock->key, lock->key_size);
}

static struct gateway_watch *watch_of(struct lock_waiter *waiter)
{
    return NK_CONTAINER_OF(waiter, struct lock_wait, waiter)->watch;
}

static uint64_t current_us(const struct lock_waits *waits)
{
    return nk_mono_us(&waits->options.clock);
}

static void free_lock(struct lock *lock)
{
    nk_buf_deinit(&lock->request);
    nk_free(lock);
}

static void set_status_text(struct gateway_watch *watch, enum nk_err err, const char *message)
{
    struct nk_text text;
    nk_text_init(&text, watch->text, sizeof watch->text);
    gateway_status_text(gateway_status_of(err), message, &text);
}

static void fail_wait(struct lock_waits *waits, struct gateway_watch *watch, enum nk_err err)
{
    lock_waits_remove(waits, watch);
    waits->options.failed(waits->options.ctx, watch, err);
}

/* Requires write permission too, because a waiter that cannot create the key delays the others. On
 * failure, writes the status message to `watch->text`. */
static enum nk_err authorize_wait(const struct lock_waits *waits, struct gateway_watch *watch,
                                  struct nk_bytes key)
{
    char message[GATEWAY_TEXT_BYTES_MAX];
    struct nk_text text;
    nk_text_init(&text, message, sizeof message);
    enum nk_err err = gateway_authorizer_check(waits->options.authorizer, &watch->caller,
                                               GATEWAY_PERMISSION_READ_WRITE, key, &text);
    if (err != NK_OK) {
        set_status_text(watch, err, message);
    }
    return err;
}

/* ---- Turns ---- */

/* Sends a turn if one is due, and sets the lock's timer. */
static void advance_lock(struct lock *lock)
{
    struct lock_waits *waits = lock->waits;
    struct lock_step step = lock_queue_advance(&lock->queue, current_us(waits));
    nk_counter_add(&waits->timeouts, step.has_timed_out);
    if (step.turn != NULL) {
        nk_counter_add(&waits->turns, 1);
        struct gateway_watch *watch = watch_of(step.turn);
        watch->changed(watch, nk_bytes_of(turn_response, sizeof turn_response));
    }
    nk_heap_remove(&waits->timers, &lock->timer);
    lock->timer.order = lock->is_watching ? lock_queue_next_us(&lock->queue) : lock->reopen_us;
    if (lock->timer.order != UINT64_MAX) {
        nk_heap_push(&waits->timers, &lock->timer);
    }
}

/* Sends the current state to a waiter, unless it has just received a turn. */
static void send_state(struct lock *lock, struct lock_waiter *waiter)
{
    if (waiter != lock->queue.turn) {
        struct gateway_watch *watch = watch_of(waiter);
        watch->changed(watch, lock_waits_heartbeat(watch));
    }
}

static void send_state_to_all(struct lock *lock)
{
    NK_LIST_FOR_EACH (struct lock_waiter, waiter, &lock->queue.waiters, link) {
        send_state(lock, waiter);
    }
}

static void set_key_state(struct lock *lock, enum lock_key_state key)
{
    uint64_t round_trip_us =
        nk_rpc_longest_round_trip_us(gateway_dispatcher_rpc(lock->waits->options.dispatcher));
    uint64_t yield_us = nk_min_u64(YIELD_BASE_US + YIELD_ROUND_TRIPS * round_trip_us, YIELD_US_MAX);
    lock_queue_set_key(&lock->queue, key, yield_us, current_us(lock->waits));
}

/* ---- The key watch ---- */

static void apply_event(struct lock *lock, const Norikv__V1__Event *event)
{
    /* The turns that timed out during an election say nothing about their waiters. */
    uint64_t term = event->kv != NULL && event->kv->version != NULL ? event->kv->version->term : 0;
    if (term > lock->term && lock->term != 0) {
        lock_queue_forget_misses(&lock->queue);
    }
    lock->term = nk_max_u64(lock->term, term);
    lock->observed = event->type == NORIKV__V1__EVENT__TYPE__PUT ? LOCK_KEY_HELD : LOCK_KEY_FREE;
    if (lock->queue.key != LOCK_KEY_UNKNOWN) {
        set_key_state(lock, lock->observed);
    }
}

static void handle_watch_response(struct gateway_watch *watch, const struct watch_response *body)
{
    struct lock *lock = NK_CONTAINER_OF(watch, struct lock, watch);
    struct nk_buf packed = {0};
    watch_response_copy(body, &packed);
    struct nk_arena arena;
    nk_arena_init(&arena, ARENA_CHUNK_BYTES, 0);
    const Norikv__V1__WatchResponse *response = (const Norikv__V1__WatchResponse *)nk_unpack(
        &norikv__v1__watch_response__descriptor, nk_buf_bytes(&packed), &arena);
    if (response == NULL) {
        nk_log_error(lock->waits->options.log, "gateway.watch", "received a malformed watch event",
                     NK_LOG_TEXT("action", "ignored a change of a lock"));
    }
    for (size_t i = 0; response != NULL && i < response->n_events; i++) {
        apply_event(lock, response->events[i]);
    }
    bool becomes_known =
        response != NULL && response->synced && lock->queue.key == LOCK_KEY_UNKNOWN;
    nk_arena_deinit(&arena);
    nk_buf_deinit(&packed);
    lock->waits->options.consumed(lock->waits->options.ctx, watch, body->size);
    if (becomes_known) {
        lock->failure_count = 0;
        set_key_state(lock, lock->observed);
    }
    advance_lock(lock);
    if (becomes_known) {
        send_state_to_all(lock);
    }
}

/* Decides whether a wait survives the failure of the key watch with `err`. If it does not, returns
 * its error and writes the status message to `wait->text`. */
static enum nk_err check_wait(const struct lock *lock, struct gateway_watch *wait, enum nk_err err)
{
    if (err == NK_BUSY && wait->caller.user == lock->watch.caller.user) {
        nk_copy_string(wait->text, sizeof wait->text, lock->watch.text);
        return err;
    }
    if (current_us(lock->waits) - lock->unknown_us >= UNKNOWN_US_MAX) {
        set_status_text(wait, NK_INTERRUPTED, UNKNOWN_TEXT);
        return NK_INTERRUPTED;
    }

    /* A proof of the cluster secret expires without a call of lock_waits_reauthorize. If its waiter
     * remained the oldest, the watch could never be opened again. */
    return err == NK_UNAUTHENTICATED ? authorize_wait(lock->waits, wait, key_of(lock)) : NK_OK;
}

/* Keeps the remaining waiters in their order, and opens the watch again after a backoff. */
static void handle_watch_closed(struct gateway_watch *watch, enum nk_err err)
{
    struct lock *lock = NK_CONTAINER_OF(watch, struct lock, watch);
    bool was_known = lock->queue.key != LOCK_KEY_UNKNOWN;
    if (was_known) {
        lock->unknown_us = current_us(lock->waits);
        set_key_state(lock, LOCK_KEY_UNKNOWN);
    }
    NK_LIST_FOR_EACH_SAFE (struct lock_waiter, waiter, &lock->queue.waiters, link) {
        enum nk_err wait_err = check_wait(lock, watch_of(waiter), err);
        if (wait_err != NK_OK) {
            fail_wait(lock->waits, watch_of(waiter), wait_err);
        }
    }
    lock->is_watching = false;
    if (nk_list_empty(&lock->queue.waiters)) {
        free_lock(lock);
        return;
    }
    lock->reopen_us =
        current_us(lock->waits) + nk_backoff(REOPEN_US_MIN, REOPEN_US_MAX, lock->failure_count++);
    advance_lock(lock);
    if (was_known) {
        send_state_to_all(lock);
    }
}

/* Opens the key watch with the credentials of the oldest waiter. If they are revoked later, the
 * watch fails and is opened again like after any other error. */
static void open_watch(struct lock *lock)
{
    struct lock_waiter *oldest = NK_LIST_FIRST(struct lock_waiter, &lock->queue.waiters, link);
    lock->watch = (struct gateway_watch){
        .kind = GATEWAY_WATCH_KEYS,
        .message = nk_buf_bytes(&lock->request),
        .caller = watch_of(oldest)->caller,
        .responded = handle_watch_response,
        .closed = handle_watch_closed,
    };

    /* The watch can outlive the waiter's account. The charges of the waiters cover its memory. */
    lock->watch.caller.account = NULL;
    lock->is_watching = true;
    lock->observed = LOCK_KEY_FREE;
    lock->term = 0;
    lock->waits->options.open(lock->waits->options.ctx, &lock->watch);
}

static struct lock *new_lock(struct lock_waits *waits, struct nk_bytes key)
{
    struct lock *lock = nk_alloc_zero(1, sizeof *lock + key.size);
    lock->waits = waits;
    lock->unknown_us = current_us(waits);
    lock->key_size = key.size;
    memcpy(lock->key, key.data, key.size);
    lock_queue_init(&lock->queue);
    Norikv__V1__WatchRequest request;
    norikv__v1__watch_request__init(&request);
    request.target_case = NORIKV__V1__WATCH_REQUEST__TARGET_KEY;
    request.key = nk_binary_of(key);
    request.send_initial_state = true;
    request.keys_only = true;
    nk_pack(&request.base, &lock->request);
    (void)nk_map_put(&waits->locks, key, lock);
    return lock;
}

/* ---- The set of waits ---- */

void lock_waits_open(const struct lock_waits_options *options, struct lock_waits **out_waits)
{
    struct lock_waits *waits = nk_alloc_zero(1, sizeof *waits);
    waits->options = *options;
    nk_map_init(&waits->locks);
    nk_heap_init(&waits->timers);
    nk_list_init(&waits->all);
    nk_registry_gauge(options->metrics, "gateway_lock_waiters",
                      "Number of calls that are waiting for a lock.", &waits->waiter_count);
    nk_registry_counter(options->metrics, "gateway_lock_turns_total",
                        "Total number of turns that waiters were given to acquire a lock.",
                        &waits->turns);
    nk_registry_counter(options->metrics, "gateway_lock_turn_timeouts_total",
                        "Total number of turns after which the lock was still free a second later.",
                        &waits->timeouts);
    *out_waits = waits;
}

void lock_waits_close(struct lock_waits **waits)
{
    NK_ASSERT(nk_list_empty(&(*waits)->all));
    nk_map_deinit(&(*waits)->locks);
    nk_heap_deinit(&(*waits)->timers);
    nk_free(*waits);
    *waits = NULL;
}

enum nk_err lock_waits_add(struct lock_waits *waits, struct gateway_watch *watch)
{
    char message[GATEWAY_TEXT_BYTES_MAX];
    struct nk_text text;
    nk_text_init(&text, message, sizeof message);
    struct nk_bytes key;
    enum nk_err err =
        lock_request_decode(watch->message, waits->options.key_bytes_max, &key, &text);
    if (err != NK_OK) {
        set_status_text(watch, err, message);
        return err;
    }
    err = authorize_wait(waits, watch, key);
    if (err != NK_OK) {
        return err;
    }
    struct lock *lock = nk_map_get(&waits->locks, key);
    struct lock_wait *wait = nk_alloc(sizeof *wait);
    *wait = (struct lock_wait){.watch = watch, .lock = lock != NULL ? lock : new_lock(waits, key)};
    watch->entry = wait;
    nk_list_append(&waits->all, &wait->link);
    nk_gauge_add(&waits->waiter_count, 1);
    lock_queue_add(&wait->lock->queue, &wait->waiter);
    advance_lock(wait->lock);
    if (wait->lock->queue.key != LOCK_KEY_UNKNOWN) {
        send_state(wait->lock, &wait->waiter);
    }
    return NK_OK;
}

void lock_waits_remove(struct lock_waits *waits, struct gateway_watch *watch)
{
    struct lock_wait *wait = watch->entry;
    if (wait == NULL) {
        return;
    }
    struct lock *lock = wait->lock;
    watch->entry = NULL;
    lock_queue_remove(&lock->queue, &wait->waiter);
    nk_list_remove(&wait->link);
    nk_free(wait);
    nk_gauge_add(&waits->waiter_count, -1);
    if (!nk_list_empty(&lock->queue.waiters)) {
        advance_lock(lock);
        return;
    }
    (void)nk_map_remove(&waits->locks, key_of(lock));
    nk_heap_remove(&waits->timers, &lock->timer);
    if (lock->is_watching) {
        waits->options.close(waits->options.ctx, &lock->watch);
    } else {
        free_lock(lock);
    }
}

struct nk_bytes lock_waits_heartbeat(const struct gateway_watch *watch)
{
    const struct lock_wait *wait = watch->entry;
    bool is_known = wait != NULL && wait->lock->queue.key != LOCK_KEY_UNKNOWN;
    return nk_bytes_of(queued_response, is_known ? sizeof queued_response : 0);
}

void lock_waits_reauthorize(struct lock_waits *waits)
{
    NK_LIST_FOR_EACH_SAFE (struct lock_wait, wait, &waits->all, link) {
        enum nk_err err = authorize_wait(waits, wait->watch, key_of(wait->lock));
        if (err != NK_OK) {
            fail_wait(waits, wait->watch, err);
        }
    }
}

void lock_waits_stop(struct lock_waits *waits, const char *message)
{
    NK_LIST_FOR_EACH_SAFE (struct lock_wait, wait, &waits->all, link) {
        /* This prevents the turn from passing to each of the remaining waiters. */
        set_key_state(wait->lock, LOCK_KEY_UNKNOWN);
        set_status_text(wait->watch, NK_INTERRUPTED, message);
        fail_wait(waits, wait->watch, NK_INTERRUPTED);
    }
}

uint64_t lock_waits_tick(struct lock_waits *waits)
{
    struct nk_heap_node *timer;
    while ((timer = nk_heap_peek(&waits->timers)) != NULL && timer->order <= current_us(waits)) {
        struct lock *lock = NK_CONTAINER_OF(timer, struct lock, timer);
        if (lock->is_watching) {
            advance_lock(lock);
        } else {
            nk_heap_remove(&waits->timers, timer);
            open_watch(lock);
        }
    }
    return timer != NULL ? timer->order : UINT64_MAX;
}
