#include "loadgen.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/hash.h"
#include "common/base/units.h"

#include "zipfian.h"

/* YCSB hashes this many ranks onto the keys, so that the popularity of the hottest keys does not
 * depend on the size of the data set. */
#define ZIPFIAN_RANKS  UINT64_C(10000000000)

/* gRPC rounds its timers up to milliseconds, so the driver can wake up this late on an idle
 * machine. The delay would dominate the latency of a fast request. */
#define TIMER_SLACK_US (2 * NK_US_PER_MS)

#define STATUS_UNKNOWN 2

struct caller {
    struct loadgen_call call;

    /* The current request, and the time from which its latency is measured. */
    enum loadgen_operation operation;
    uint64_t started_us;

    /* The number of keys in the earlier pages of a scan. */
    uint64_t scanned_keys;

    /* The time at which the previous request completed, or UINT64_MAX during a request. */
    uint64_t idle_since_us;

    /* The memory to which `call` refers. */
    uint64_t *keys;
    struct nk_buf page_token;

    /* The next caller in a struct caller_queue. */
    struct caller *next;
};

struct caller_queue {
    struct caller *first;
    struct caller *last;
    size_t count;
};

struct loadgen {
    struct loadgen_config config;
    struct loadgen_dataset *dataset;
    enum loadgen_phase phase;
    bool is_stopped;

    /* The start of the warmup, and the start and the end of the measurement. */
    uint64_t start_us;
    uint64_t measure_us;
    uint64_t end_us;

    /* The number of requests that have started or have timed out before they could start. */
    uint64_t request_count;

    struct caller *callers;
    struct caller_queue idle;

    /* The callers whose request needs another call. */
    struct caller_queue continuing;

    /* Requests choose among this many keys. Only LOADGEN_LATEST adds the inserted keys. */
    uint64_t readable_keys;
    struct zipfian zipfian;

    /* The keys of the batch that is being built, as a hash set with 2 * batch slots. */
    uint64_t *batch_keys;

    struct loadgen_results results;
};

static void push_caller(struct caller_queue *queue, struct caller *caller)
{
    if (queue->count++ == 0) {
        queue->first = caller;
    } else {
        queue->last->next = caller;
    }
    queue->last = caller;
}

static struct caller *pop_caller(struct caller_queue *queue)
{
    struct caller *caller = queue->first;
    queue->first = caller->next;
    queue->count--;
    return caller;
}

struct loadgen *loadgen_new(const struct loadgen_config *config, struct loadgen_dataset *dataset,
                            uint64_t now_us)
{
    NK_ASSERT(config->callers > 0 && config->batch > 0);
    NK_ASSERT(config->batch <= dataset->key_count ||
              config->workload.percent[LOADGEN_INSERT] == 100);
    struct loadgen *generator = nk_alloc_zero(1, sizeof *generator);
    generator->config = *config;
    generator->dataset = dataset;
    generator->start_us = now_us;
    generator->measure_us = now_us + config->warmup_ms * NK_US_PER_MS;
    generator->end_us = generator->measure_us + config->duration_ms * NK_US_PER_MS;
    generator->readable_keys = dataset->key_count;
    zipfian_init(&generator->zipfian, config->workload.distribution == LOADGEN_LATEST
                                          ? dataset->key_count
                                          : ZIPFIAN_RANKS);
    generator->batch_keys = nk_alloc_zero(2 * (size_t)config->batch, sizeof(uint64_t));
    generator->callers = nk_alloc_zero(config->callers, sizeof *generator->callers);
    for (size_t i = 0; i < config->callers; i++) {
        generator->callers[i].keys = nk_alloc_zero(config->batch, sizeof(uint64_t));
        push_caller(&generator->idle, &generator->callers[i]);
    }
    return generator;
}

void loadgen_free(struct loadgen **generator_pointer)
{
    struct loadgen *generator = *generator_pointer;
    for (size_t i = 0; i < generator->config.callers; i++) {
        nk_free(generator->callers[i].keys);
        nk_buf_deinit(&generator->callers[i].page_token);
    }
    loadgen_results_deinit(&generator->results);
    nk_free(generator->callers);
    nk_free(generator->batch_keys);
    nk_free(generator);
    *generator_pointer = NULL;
}

/* ---- Choosing requests ---- */

static enum loadgen_operation choose_operation(struct loadgen *generator)
{
    const uint32_t *percent = generator->config.workload.percent;
    uint64_t choice = nk_prng_below(&generator->dataset->prng, 100);
    enum loadgen_operation operation = 0;
    while (choice >= percent[operation]) {
        choice -= percent[operation++];
    }
    return operation;
}

static uint64_t hash_number(uint64_t number)
{
    return nk_xxh64(nk_bytes_of(&number, sizeof number), 0);
}

static uint64_t choose_key(struct loadgen *generator, enum loadgen_distribution distribution)
{
    struct nk_prng *prng = &generator->dataset->prng;
    if (distribution == LOADGEN_UNIFORM) {
        return nk_prng_below(prng, generator->readable_keys);
    }
    uint64_t rank = zipfian_next(&generator->zipfian, prng);
    return distribution == LOADGEN_LATEST ? generator->readable_keys - 1 - rank
                                          : hash_number(rank) % generator->readable_keys;
}

/* Adds a key to a hash set whose empty slots are UINT64_MAX. Returns false if it was present. */
static bool add_distinct_key(uint64_t *slots, size_t slot_count, uint64_t key)
{
    size_t slot = hash_number(key) % slot_count;
    for (; slots[slot] != UINT64_MAX; slot = (slot + 1) % slot_count) {
        if (slots[slot] == key) {
            return false;
        }
    }
    slots[slot] = key;
    return true;
}

/* Chooses distinct keys, because a batch must not write a key twice. A duplicate is replaced with a
 * uniformly chosen key, because a skewed distribution would produce many more duplicates. */
static void choose_existing_keys(struct loadgen *generator, size_t count, uint64_t *out_keys)
{
    memset(generator->batch_keys, 0xff, 2 * count * sizeof(uint64_t));
    for (size_t i = 0; i < count; i++) {
        out_keys[i] = choose_key(generator, generator->config.workload.distribution);
        while (!add_distinct_key(generator->batch_keys, 2 * count, out_keys[i])) {
            out_keys[i] = choose_key(generator, LOADGEN_UNIFORM);
        }
    }
}

/* Adds up to one batch of keys to the data set, and returns their number. */
static size_t choose_new_keys(struct loadgen *generator, uint64_t *out_keys)
{
    size_t count = 0;
    while (count < generator->config.batch && !generator->is_stopped) {
        out_keys[count++] = generator->dataset->key_count++;
        generator->is_stopped = generator->dataset->key_count == generator->config.key_count_max;
    }
    return count;
}

/* Makes the keys before the oldest insert in flight readable, so that no get overtakes an
 * insert. */
static void update_readable_keys(struct loadgen *generator)
{
    generator->readable_keys = generator->dataset->key_count;
    for (size_t i = 0; i < generator->config.callers; i++) {
        const struct caller *caller = &generator->callers[i];
        if (caller->operation == LOADGEN_INSERT && caller->idle_since_us == UINT64_MAX) {
            generator->readable_keys = nk_min_u64(generator->readable_keys, caller->keys[0]);
        }
    }
}

static void choose_request(struct loadgen *generator, struct caller *caller)
{
    caller->operation = choose_operation(generator);
    caller->scanned_keys = 0;
    struct loadgen_call *call = &caller->call;
    *call = (struct loadgen_call){
        .caller = (uint32_t)(caller - generator->callers),
        .operation = caller->operation,
        .keys = caller->keys,
        .key_count = generator->config.batch,
    };
    if (caller->operation == LOADGEN_INSERT) {
        call->operation = LOADGEN_PUT;
        call->key_count = choose_new_keys(generator, caller->keys);
        return;
    }
    if (caller->operation == LOADGEN_SCAN) {
        call->key_count = 1;
        call->scan_limit =
            (uint32_t)nk_prng_between(&generator->dataset->prng, 1, LOADGEN_SCAN_KEYS_MAX);
    } else if (caller->operation == LOADGEN_READ_MODIFY_WRITE) {
        call->operation = LOADGEN_GET;
    }
    choose_existing_keys(generator, call->key_count, caller->keys);
}

/* Prepares the next call of a request after a successful call. Returns false if there is none. */
static bool continue_request(struct caller *caller, const struct loadgen_response *response)
{
    struct loadgen_call *call = &caller->call;
    if (caller->operation == LOADGEN_READ_MODIFY_WRITE && call->operation == LOADGEN_GET) {
        call->operation = LOADGEN_PUT;
        return true;
    }
    if (response->page_token.size == 0 || response->key_count >= call->scan_limit) {
        return false;
    }
    caller->scanned_keys += response->key_count;
    call->scan_limit -= (uint32_t)response->key_count;
    nk_buf_clear(&caller->page_token);
    nk_buf_append(&caller->page_token, response->page_token);
    call->page_token = nk_buf_bytes(&caller->page_token);
    return true;
}

/* ---- Pacing ---- */

/* Returns the time at which the next request is due, or UINT64_MAX if there are no more. */
static uint64_t next_due_us(const struct loadgen *generator, uint64_t now_us)
{
    uint32_t rate = generator->config.rate;
    uint64_t due_us =
        rate == 0 ? now_us : generator->start_us + generator->request_count * NK_US_PER_SEC / rate;
    return due_us < generator->end_us && !generator->is_stopped ? due_us : UINT64_MAX;
}

/* Ends the warmup and the windows that have passed. The last window stays open after the duration,
 * so that it includes the requests that were still in flight. */
static void advance_time(struct loadgen *generator, uint64_t now_us)
{
    if (now_us < generator->measure_us) {
        return;
    }
    generator->phase = LOADGEN_MEASURING;
    struct loadgen_results *results = &generator->results;
    results->elapsed_us = now_us - generator->measure_us;
    uint64_t interval_us = generator->config.interval_ms * NK_US_PER_MS;
    uint64_t passed_us = nk_min_u64(now_us, generator->end_us) - generator->measure_us;
    while (interval_us > 0 && results->window_start_us + interval_us < passed_us) {
        loadgen_results_end_window(results, results->window_start_us + interval_us);
    }
}

/* Fails the requests that have waited too long for a caller, which bounds the backlog. */
static void expire_waiting_requests(struct loadgen *generator, uint64_t now_us)
{
    uint64_t cutoff_us = now_us - nk_min_u64(now_us, generator->config.timeout_ms * NK_US_PER_MS);
    for (; next_due_us(generator, now_us) < cutoff_us; generator->request_count++) {
        const struct loadgen_response outcome = {
            .status = LOADGEN_STATUS_NOT_SENT,
            .message = nk_bytes_of_string("timed out while waiting for an idle caller"),
        };
        if (generator->phase == LOADGEN_MEASURING) {
            loadgen_results_add(&generator->results, choose_operation(generator), &outcome, 0);
        }
    }
}

const struct loadgen_call *loadgen_next_call(struct loadgen *generator, uint64_t now_us)
{
    NK_ASSERT(generator->phase != LOADGEN_FINISHED);
    advance_time(generator, now_us);
    expire_waiting_requests(generator, now_us);
    if (generator->continuing.count > 0) {
        return &pop_caller(&generator->continuing)->call;
    }
    uint64_t due_us = next_due_us(generator, now_us);
    if (due_us <= now_us && generator->idle.count > 0) {
        /* The timer's slack is excluded only if the request did not have to wait for a caller. */
        struct caller *caller = pop_caller(&generator->idle);
        bool waited = caller->idle_since_us > due_us;
        caller->started_us = waited ? due_us : nk_min_u64(now_us, due_us + TIMER_SLACK_US);
        caller->idle_since_us = UINT64_MAX;
        generator->request_count++;
        choose_request(generator, caller);
        return &caller->call;
    }
    if (generator->idle.count == generator->config.callers &&
        (generator->is_stopped || now_us >= generator->end_us)) {
        generator->phase = LOADGEN_FINISHED;
        loadgen_results_end_window(&generator->results, generator->results.elapsed_us);
    }
    return NULL;
}

uint64_t loadgen_wakeup_us(const struct loadgen *generator)
{
    if (generator->config.rate == 0 || generator->idle.count == 0) {
        return UINT64_MAX;
    }
    uint64_t due_us = next_due_us(generator, 0);
    bool all_idle = generator->idle.count == generator->config.callers;
    return all_idle ? nk_min_u64(due_us, generator->end_us) : due_us;
}

void loadgen_complete_call(struct loadgen *generator, const struct loadgen_call *call,
                           const struct loadgen_response *response, uint64_t now_us)
{
    advance_time(generator, now_us);
    struct caller *caller = &generator->callers[call->caller];
    if (response->status == 0 && continue_request(caller, response)) {
        push_caller(&generator->continuing, caller);
        return;
    }
    if (generator->phase == LOADGEN_MEASURING) {
        struct loadgen_response outcome = *response;
        outcome.key_count += caller->scanned_keys;
        outcome.status = outcome.status < LOADGEN_STATUS_NOT_SENT ? outcome.status : STATUS_UNKNOWN;
        loadgen_results_add(&generator->results, caller->operation, &outcome,
                            now_us - caller->started_us);
    }
    caller->idle_since_us = now_us;
    push_caller(&generator->idle, caller);
    if (caller->operation == LOADGEN_INSERT &&
        generator->config.workload.distribution == LOADGEN_LATEST) {
        update_readable_keys(generator);
    }
}

void loadgen_stop(struct loadgen *generator)
{
    generator->is_stopped = true;
}

enum loadgen_phase loadgen_phase(const struct loadgen *generator)
{
    return generator->phase;
}

const struct loadgen_results *loadgen_results(const struct loadgen *generator)
{
    return &generator->results;
}
