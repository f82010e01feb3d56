/* Client threads put, get, delete, cancel, watch and read the cluster view while one event loop
 * thread runs a gateway, a shardhost and gossip.
 *
 * Every request and watch must complete exactly once, including during and after shutdown. Each
 * thread has its own keys and must read its own writes. A canceled write may or may not take
 * effect, but never after a later write. The epochs of a watch must increase, and JSON pages must
 * not be torn. */

#include <poll.h>
#include <sched.h>
#include <semaphore.h>
#include <stdio.h>
#include <string.h>

#include "common/base/assert.h"
#include "common/base/prng.h"
#include "common/base/units.h"
#include "common/env_posix/env_posix.h"
#include "proto/frame.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "services/gateway/gateway.h"
#include "services/gossip/gossip.h"
#include "services/shardhost/shardhost.h"
#include "tests/sim/env/in_process_cluster.h"
#include "tests/stress/temp_dir.h"
#include "tests/stress/thread.h"

#define CALLERS       4
#define CALLS_EACH    1500u
#define KEYS_EACH     8
#define WATCHERS      2
#define TOTAL_SHARDS  4
#define MESSAGE_BYTES 256

/* A request and its buffers. */
struct call {
    struct gateway_request request;
    uint8_t message[MESSAGE_BYTES];
    sem_t completed;
    enum nk_err err;

    /* The value that a get returned, or 0 if the key was not found. */
    uint64_t value;
    _Atomic int done_count;
};

/* The possible values of a key, where 0 means that the key does not exist. */
struct model {
    uint64_t value;

    /* The value of a write with an unknown outcome. */
    uint64_t other;

    /* Set if the key may hold either `value` or `other`. */
    bool ambiguous;

    /* Set if several writes have an unknown outcome, which happens only during shutdown. */
    bool unknown;
};

struct caller {
    size_t number;
    struct nk_prng prng;
    struct model models[KEYS_EACH];
    uint64_t value_next;
    size_t succeeded;
    size_t cancelled;
    size_t rejected;
};

struct watcher {
    struct gateway_watch watch;
    sem_t completed;

    /* Accessed only by the event loop thread. */
    uint64_t epoch;
    uint64_t changes;
    _Atomic int closed_count;
};

struct stress {
    struct gateway *gateway;

    /* Once this is set, requests may be rejected. */
    _Atomic bool stopping;
    _Atomic size_t callers_left;
    _Atomic size_t pages;
};

static struct stress stress;

/* ---- Calls ---- */

static size_t pack(const ProtobufCMessage *message, uint8_t *out)
{
    size_t size = protobuf_c_message_get_packed_size(message);
    NK_ASSERT(size <= MESSAGE_BYTES);
    return protobuf_c_message_pack(message, out);
}

static size_t pack_request(enum gateway_op op, struct nk_bytes key, uint64_t value, uint8_t *out)
{
    ProtobufCBinaryData key_data = {key.size, (uint8_t *)(uintptr_t)key.data};
    if (op == GATEWAY_OP_PUT) {
        Norikv__V1__PutRequest put = NORIKV__V1__PUT_REQUEST__INIT;
        put.key = key_data;
        put.value = (ProtobufCBinaryData){sizeof value, (uint8_t *)&value};
        return pack(&put.base, out);
    }
    if (op == GATEWAY_OP_DELETE) {
        Norikv__V1__DeleteRequest delete_request = NORIKV__V1__DELETE_REQUEST__INIT;
        delete_request.key = key_data;
        return pack(&delete_request.base, out);
    }
    Norikv__V1__GetRequest get = NORIKV__V1__GET_REQUEST__INIT;
    static char linearizable[] = "linearizable";
    get.key = key_data;
    get.consistency = value % 2 == 0 ? linearizable : get.consistency;
    return pack(&get.base, out);
}

static uint64_t value_in(struct nk_bytes response)
{
    struct nk_arena arena;
    nk_arena_init(&arena, 512, 0);
    const Norikv__V1__GetResponse *get = (const Norikv__V1__GetResponse *)nk_unpack(
        &norikv__v1__get_response__descriptor, response, &arena);
    NK_ASSERT(get != NULL);
    uint64_t value = 0;
    if (get->version != NULL) {
        NK_ASSERT(get->value.len == sizeof value);
        memcpy(&value, get->value.data, sizeof value);
    }
    nk_arena_deinit(&arena);
    return value;
}

static void call_done(struct gateway_request *request)
{
    struct call *call = NK_CONTAINER_OF(request, struct call, request);
    NK_ASSERT(atomic_fetch_add(&call->done_count, 1) == 0);
    call->err = request->err;
    call->value =
        request->err == NK_OK && request->op == GATEWAY_OP_GET ? value_in(request->response) : 0;
    int failed = sem_post(&call->completed);
    NK_ASSERT(failed == 0);
}

static void wait_for(sem_t *completed)
{
    int failed = 0;
    do {
        failed = sem_wait(completed);
    } while (failed != 0);
}

static void start_call(struct call *call, enum gateway_op op, struct nk_bytes key, uint64_t value)
{
    memset(call, 0, sizeof *call);
    int failed = sem_init(&call->completed, 0, 0);
    NK_ASSERT(failed == 0);
    call->request.op = op;
    call->request.message = nk_bytes_of(call->message, pack_request(op, key, value, call->message));
    call->request.deadline_us = UINT64_MAX;
    call->request.done = call_done;
    gateway_submit(stress.gateway, &call->request);
}

static void finish_call(struct call *call)
{
    wait_for(&call->completed);
    NK_ASSERT(atomic_load(&call->done_count) == 1);
    int failed = sem_destroy(&call->completed);
    NK_ASSERT(failed == 0);
}

/* ---- Callers ---- */

static void check_read(struct model *model, uint64_t value)
{
    NK_ASSERT(model->unknown || value == model->value ||
              (model->ambiguous && value == model->other));
}

/* Updates the model after a write. An acknowledged write resolves any earlier uncertainty, because
 * a gateway sends the writes to a key in order. */
static void record_write(struct model *model, enum nk_err err, uint64_t value)
{
    if (err == NK_OK) {
        *model = (struct model){.value = value};
    } else if (err != NK_UNAVAILABLE) {
        model->unknown |= model->ambiguous;
        model->ambiguous = true;
        model->other = value;
    }
}

static void run_random_call(struct caller *caller)
{
    size_t key = (size_t)nk_prng_below(&caller->prng, KEYS_EACH);
    struct model *model = &caller->models[key];
    uint8_t name[2] = {(uint8_t)('A' + caller->number), (uint8_t)('a' + key)};
    enum gateway_op op =
        (enum gateway_op)nk_prng_between(&caller->prng, GATEWAY_OP_PUT, GATEWAY_OP_DELETE);
    uint64_t value = op == GATEWAY_OP_DELETE ? 0 : ++caller->value_next;
    bool cancelled = !model->ambiguous && nk_prng_chance(&caller->prng, 150000);
    struct call call;
    start_call(&call, op, nk_bytes_of(name, sizeof name), value);
    if (cancelled) {
        for (uint64_t i = nk_prng_below(&caller->prng, 4); i > 0; i--) {
            (void)sched_yield();
        }
        gateway_cancel(stress.gateway, &call.request);
    }
    finish_call(&call);
    if (call.err == NK_CANCELLED) {
        NK_ASSERT(cancelled);
    } else if (call.err != NK_OK) {
        NK_ASSERT(call.err == NK_UNAVAILABLE || call.err == NK_TIMEOUT);
        NK_ASSERT(atomic_load(&stress.stopping));
    }
    caller->succeeded += call.err == NK_OK;
    caller->cancelled += call.err == NK_CANCELLED;
    caller->rejected += call.err == NK_UNAVAILABLE;
    if (op != GATEWAY_OP_GET) {
        record_write(model, call.err, value);
    } else if (call.err == NK_OK) {
        check_read(model, call.value);
    }
}

static void *run_caller(void *argument)
{
    struct caller *caller = argument;
    for (size_t i = 0; i < CALLS_EACH; i++) {
        run_random_call(caller);
    }
    atomic_fetch_sub(&stress.callers_left, 1);

    /* Keep sending requests during and after shutdown. */
    while (caller->rejected < 3) {
        run_random_call(caller);
    }
    return NULL;
}

/* ---- Watchers ---- */

static void watch_changed(struct gateway_watch *gateway_watch, struct nk_bytes view)
{
    struct watcher *watcher = NK_CONTAINER_OF(gateway_watch, struct watcher, watch);
    NK_ASSERT(gateway_watch->epoch > watcher->epoch);
    NK_ASSERT(view.size > 0);
    NK_ASSERT(atomic_load(&watcher->closed_count) == 0);
    watcher->epoch = gateway_watch->epoch;
    watcher->changes++;
}

static void watch_closed(struct gateway_watch *gateway_watch, enum nk_err err)
{
    struct watcher *watcher = NK_CONTAINER_OF(gateway_watch, struct watcher, watch);
    NK_ASSERT(err == NK_CANCELLED || err == NK_UNAVAILABLE);
    NK_ASSERT(atomic_fetch_add(&watcher->closed_count, 1) == 0);
    int failed = sem_post(&watcher->completed);
    NK_ASSERT(failed == 0);
}

static void read_pages(struct nk_buf *page)
{
    nk_buf_clear(page);
    gateway_view_json(stress.gateway, &(struct nk_http_client){0}, page);
    NK_ASSERT(page->size > 2);
    NK_ASSERT(page->data[0] == '{');
    nk_buf_clear(page);
    gateway_targets_json(stress.gateway, &(struct nk_http_client){0}, page);
    NK_ASSERT(page->size >= 2);
    NK_ASSERT(page->data[0] == '[');
    atomic_fetch_add_explicit(&stress.pages, 2, memory_order_relaxed);
}

static void *run_watcher(void *argument)
{
    struct nk_prng prng;
    struct nk_buf page = {0};
    nk_prng_init(&prng, (uint64_t)(uintptr_t)argument);
    while (!atomic_load(&stress.stopping)) {
        struct watcher watcher;
        memset(&watcher, 0, sizeof watcher);
        int failed = sem_init(&watcher.completed, 0, 0);
        NK_ASSERT(failed == 0);
        watcher.watch.changed = watch_changed;
        watcher.watch.closed = watch_closed;
        gateway_watch_open(stress.gateway, &watcher.watch);
        for (uint64_t i = nk_prng_below(&prng, 20); i > 0; i--) {
            read_pages(&page);
        }
        gateway_watch_close(stress.gateway, &watcher.watch);
        wait_for(&watcher.completed);
        failed = sem_destroy(&watcher.completed);
        NK_ASSERT(failed == 0);
    }
    nk_buf_deinit(&page);
    return NULL;
}

/* ---- Event loop ---- */

struct loop {
    struct nk_clock clock;
    struct nk_loop_source source;
    struct sim_cluster *cluster;
};

/* Runs one event loop iteration, and then sleeps until a wakeup or the next deadline. */
static void run_iteration(const struct loop *loop)
{
    const struct nk_loop_source *source = &loop->source;
    uint64_t seen = source->ops->wakeups(source->ctx);
    (void)source->ops->run_done(source->ctx);
    uint64_t next_us = sim_cluster_run_until_idle(loop->cluster);
    enum nk_err fault = sim_cluster_fault(loop->cluster);
    NK_ASSERT(fault == NK_OK);
    uint64_t now_us = nk_mono_us(&loop->clock);
    if (next_us > now_us && source->ops->sleep(source->ctx, seen)) {
        uint64_t wait_ms = nk_min_u64((next_us - now_us) / NK_US_PER_MS + 1, 1000);
        struct pollfd wait = {.fd = source->fd, .events = POLLIN};
        int ready = poll(&wait, 1, (int)wait_ms);
        source->ops->awake(source->ctx, ready > 0);
    }
}

static void configure(struct nk_config *config)
{
    nk_config_defaults(config);
    config->node_id = "node0";
    config->data_dir = "stress";
    config->cluster.total_shards = TOTAL_SHARDS;
    config->lsm.memtable_bytes = 64 * NK_KIB;
    config->lsm.write_buffer_total_bytes = 256 * NK_KIB;
    config->lsm.block_cache_bytes = 64 * NK_KIB;
    config->raft.segment_bytes = 256 * NK_KIB;

    /* Requests must not time out on a slow machine. */
    config->limits.request_timeout_ms = 600000;
    config->disk.reserve_bytes = 0;
}

static void run(const struct loop *loop)
{
    pthread_t caller_threads[CALLERS];
    pthread_t watcher_threads[WATCHERS];
    static struct caller callers[CALLERS];
    atomic_store(&stress.callers_left, CALLERS);
    for (size_t i = 0; i < CALLERS; i++) {
        callers[i].number = i;
        nk_prng_init(&callers[i].prng, i);
        stress_start(&caller_threads[i], run_caller, &callers[i]);
    }
    for (size_t i = 0; i < WATCHERS; i++) {
        stress_start(&watcher_threads[i], run_watcher, (void *)(uintptr_t)(i + 1));
    }
    while (atomic_load(&stress.callers_left) > 0) {
        run_iteration(loop);
    }
    atomic_store(&stress.stopping, true);
    sim_cluster_stop(loop->cluster);
    for (int i = 0; i < 20; i++) {
        run_iteration(loop);
    }
    gateway_abort(stress.gateway);
    struct caller sum = {0};
    for (size_t i = 0; i < CALLERS; i++) {
        stress_join(caller_threads[i]);
        sum.succeeded += callers[i].succeeded;
        sum.cancelled += callers[i].cancelled;
        sum.rejected += callers[i].rejected;
    }
    for (size_t i = 0; i < WATCHERS; i++) {
        stress_join(watcher_threads[i]);
    }
    (void)printf("%zu succeeded, %zu canceled, %zu rejected at shutdown, %zu pages\n",
                 sum.succeeded, sum.cancelled, sum.rejected, atomic_load(&stress.pages));
    NK_ASSERT(sum.succeeded >= CALLERS * CALLS_EACH / 2);
}

int main(void)
{
    struct stress_temp_dir dir = stress_temp_dir_create();
    char memory[256];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    struct env_posix_fs *fs = NULL;
    struct env_posix_worker *posix = NULL;
    const struct env_posix_worker_options threads = {.read_threads = 2, .background_threads = 1};
    enum nk_err err = env_posix_fs_open(dir.root, &fs, &reason);
    NK_ASSERT(err == NK_OK);
    err = env_posix_worker_open(&threads, &posix, &reason);
    NK_ASSERT(err == NK_OK);
    struct nk_config config;
    configure(&config);
    struct loop loop = {.clock = env_posix_clock(), .source = env_posix_loop_source(posix)};
    const struct sim_cluster_options options = {
        .config = &config,
        .clock = loop.clock,
        .worker = env_posix_worker(posix),
        .fs = env_posix_fs(fs),
    };
    sim_cluster_new(&options, &loop.cluster);
    (void)sim_cluster_add(loop.cluster, &gossip_role_ops, 1);
    (void)sim_cluster_add(loop.cluster, &shardhost_role_ops, 2);
    stress.gateway = sim_cluster_add(loop.cluster, &gateway_role_ops, 3);
    run(&loop);
    (void)loop.source.ops->finish(loop.source.ctx, -1);
    sim_cluster_free(&loop.cluster);
    env_posix_worker_close(&posix);
    env_posix_fs_close(&fs);
    stress_temp_dir_remove(&dir);
    return 0;
}
