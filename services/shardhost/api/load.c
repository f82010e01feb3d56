#include "services/shardhost/api/load.h"

#include <stdlib.h>

#include "common/base/alloc.h"
#include "common/base/limits.h"
#include "proto/binary.h"
#include "proto/frame.h"
#include "proto/wire.h"

#define OP(name)        NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_##name

/* Field numbers in kv.proto. The key is the same field in the request of every operation. */
#define KEY_FIELD       1
#define TXN_OPS_FIELD   1
#define OP_GET_FIELD    1
#define OP_CHECK_FIELD  5

/* A key must occur this often in the samples to be reported. Any key can be drawn a few times by
 * chance, and its estimate would then be far too high. */
#define OCCURRENCES_MIN 4

typedef Norikv__Internal__V1__ShardCounts shard_message;
typedef Norikv__Internal__V1__KeyCounts key_message;

struct shard_counts {
    uint32_t reads;
    uint32_t writes;
    uint32_t scans;
};

struct sampled_key {
    struct nk_buf key;
    bool is_write;
};

struct window {
    /* Indexed by the ID of the data shard. */
    struct shard_counts *shards;

    /* The number of native reads and writes. `sample` is a uniform sample of them, or holds all of
     * them if they fit. */
    uint64_t operation_count;
    struct sampled_key sample[LOAD_SAMPLE_KEYS];
};

struct load {
    /* Sampling has its own generator, so that it does not affect the host's random decisions. */
    struct nk_prng prng;
    uint64_t opened_us;

    /* Window number N starts N * LOAD_WINDOW_US after `opened_us`, and is stored at index N % 2.
     * `number` is the latest window that has been used. */
    uint64_t number;
    struct window windows[2];
};

/* A sampled key, and the number of operations that it represents. */
struct weighted_key {
    const struct sampled_key *sampled;
    double weight;
};

void load_open(struct host *host)
{
    struct load *load = nk_alloc_zero(1, sizeof *load);
    nk_prng_init(&load->prng, host->env->random_seed);
    load->opened_us = host_now_us(host);
    for (size_t i = 0; i < NK_COUNT_OF(load->windows); i++) {
        load->windows[i].shards = nk_alloc_zero(host->total_shards, sizeof(struct shard_counts));
    }
    host->load = load;
}

void load_close(struct host *host)
{
    for (size_t i = 0; i < NK_COUNT_OF(host->load->windows); i++) {
        struct window *window = &host->load->windows[i];
        nk_free(window->shards);
        for (size_t k = 0; k < LOAD_SAMPLE_KEYS; k++) {
            nk_buf_deinit(&window->sample[k].key);
        }
    }
    nk_free(host->load);
    host->load = NULL;
}

/* ---- Counting ---- */

/* Discards the windows that have become too old, and returns the current window. */
static struct window *advance_windows(struct host *host, uint64_t now_us)
{
    struct load *load = host->load;
    uint64_t number = (now_us - load->opened_us) / LOAD_WINDOW_US;
    for (uint64_t i = load->number + 1; i <= nk_min_u64(number, load->number + 2); i++) {
        struct window *window = &load->windows[i % 2];
        memset(window->shards, 0, host->total_shards * sizeof *window->shards);
        window->operation_count = 0;
    }
    load->number = nk_max_u64(load->number, number);
    return &load->windows[load->number % 2];
}

struct nk_bytes load_find_key(struct nk_bytes message)
{
    struct nk_bytes key = {0};
    size_t position = 0;
    struct wire_field field;
    while (wire_next(message, &position, &field) == NK_OK) {
        if (field.number == KEY_FIELD && field.type == WIRE_BYTES) {
            key = field.bytes;
        }
    }
    return key.size <= NK_KEY_BYTES_MAX ? key : (struct nk_bytes){0};
}

/* Counts one operation, and samples it with Algorithm R from Vitter, "Random Sampling with a
 * Reservoir", 1985. `message` is parsed only if the operation enters the sample. */
static void count_operation(const struct request *request, struct nk_bytes message, bool is_write)
{
    struct host *host = request->replica->host;
    struct window *window = advance_windows(host, request->received_us);
    struct shard_counts *counts = &window->shards[request->replica->shard_id];
    counts->reads += !is_write;
    counts->writes += is_write;
    if (request_is_for_keyspace(request)) {
        return;
    }
    uint64_t slot = window->operation_count++;
    if (slot >= LOAD_SAMPLE_KEYS) {
        slot = nk_prng_below(&host->load->prng, window->operation_count);
    }
    if (slot < LOAD_SAMPLE_KEYS) {
        struct sampled_key *sampled = &window->sample[slot];
        nk_buf_clear(&sampled->key);
        nk_buf_append(&sampled->key, load_find_key(message));
        sampled->is_write = is_write;
    }
}

static void count_txn(const struct request *txn)
{
    size_t position = 0;
    struct wire_field op;
    while (wire_next(txn->bytes, &position, &op) == NK_OK) {
        size_t start = 0;
        struct wire_field member;
        if (op.number == TXN_OPS_FIELD && op.type == WIRE_BYTES &&
            wire_next(op.bytes, &start, &member) == NK_OK && member.type == WIRE_BYTES) {
            count_operation(txn, member.bytes,
                            member.number != OP_GET_FIELD && member.number != OP_CHECK_FIELD);
        }
    }
}

void load_count_request(const struct request *request)
{
    if (request->op == OP(TXN) || request->op == OP(TXN_READ)) {
        count_txn(request);
    } else if (request->op != OP(SCAN)) {
        count_operation(request, request->bytes,
                        request->op != OP(GET) && request->op != OP(KEYSPACE_READ));
    }
}

void load_count_scan(const struct request *request, const uint32_t *shards, size_t count)
{
    struct window *window = advance_windows(request->replica->host, request->received_us);
    for (size_t i = 0; i < count; i++) {
        window->shards[shards[i]].scans++;
    }
}

/* ---- Reporting ---- */

/* Fills report->shards, which is allocated in `arena`. */
static void report_shards(const struct host *host, Norikv__Internal__V1__LoadReport *report,
                          struct nk_arena *arena)
{
    report->shards = nk_arena_alloc(arena, host->total_shards * sizeof(void *));
    for (uint32_t id = 0; id < host->total_shards; id++) {
        shard_message counts = NORIKV__INTERNAL__V1__SHARD_COUNTS__INIT;
        counts.shard = id;
        for (size_t i = 0; i < NK_COUNT_OF(host->load->windows); i++) {
            const struct shard_counts *window = &host->load->windows[i].shards[id];
            counts.reads += window->reads;
            counts.writes += window->writes;
            counts.scans += window->scans;
        }
        const struct replica *replica = host->by_shard[id];
        if (replica != NULL && replica->is_leader) {
            counts.leader_term = replica->term;
            counts.bytes = nk_health_row(host->context->health, id)->data_bytes;
        }
        if (counts.leader_term != 0 || counts.reads + counts.writes + counts.scans > 0) {
            shard_message *copy = nk_arena_alloc(arena, sizeof *copy);
            *copy = counts;
            report->shards[report->n_shards++] = copy;
        }
    }
}

static struct nk_bytes key_of(const struct weighted_key *weighted)
{
    return nk_buf_bytes(&weighted->sampled->key);
}

static int compare_by_key(const void *a, const void *b)
{
    return nk_bytes_compare(key_of(a), key_of(b));
}

static int compare_by_descending_count(const void *a, const void *b)
{
    const key_message *left = *(key_message *const *)a;
    const key_message *right = *(key_message *const *)b;
    if (left->reads + left->writes != right->reads + right->writes) {
        return left->reads + left->writes > right->reads + right->writes ? -1 : 1;
    }
    return nk_bytes_compare(nk_bytes_of_binary(left->key), nk_bytes_of_binary(right->key));
}

/* Writes the keys of both samples to `out_keys` in ascending order, and returns their count. */
static size_t sort_samples(const struct load *load, struct weighted_key *out_keys)
{
    size_t count = 0;
    for (size_t i = 0; i < NK_COUNT_OF(load->windows); i++) {
        const struct window *window = &load->windows[i];
        size_t size = (size_t)nk_min_u64(window->operation_count, LOAD_SAMPLE_KEYS);
        for (size_t k = 0; k < size; k++) {
            out_keys[count++] = (struct weighted_key){
                &window->sample[k], (double)window->operation_count / (double)size};
        }
    }
    qsort(out_keys, count, sizeof *out_keys, compare_by_key);
    return count;
}

/* Estimates the operations on a key from its occurrences in the samples. The result is allocated in
 * `arena` and borrows the key. */
static key_message *estimate_key(const struct weighted_key *occurrences, size_t count,
                                 struct nk_arena *arena)
{
    double reads = 0;
    double writes = 0;
    for (size_t i = 0; i < count; i++) {
        *(occurrences[i].sampled->is_write ? &writes : &reads) += occurrences[i].weight;
    }
    key_message *counts = nk_arena_alloc(arena, sizeof *counts);
    norikv__internal__v1__key_counts__init(counts);
    counts->key = nk_binary_of(key_of(&occurrences[0]));
    counts->reads = (uint64_t)reads;
    counts->writes = (uint64_t)writes;
    return counts;
}

/* Returns the most frequent keys, allocated in `arena`. */
static key_message **rank_keys(const struct load *load, size_t keys_max, struct nk_arena *arena,
                               size_t *out_count)
{
    size_t capacity = NK_COUNT_OF(load->windows) * LOAD_SAMPLE_KEYS;
    struct weighted_key *keys = nk_arena_alloc(arena, capacity * sizeof *keys);
    size_t count = sort_samples(load, keys);
    key_message **ranking = nk_arena_alloc(arena, capacity * sizeof(void *));
    size_t ranked_count = 0;
    size_t end = 0;
    for (size_t first = 0; first < count; first = end) {
        while (end < count && nk_bytes_equal(key_of(&keys[end]), key_of(&keys[first]))) {
            end++;
        }
        if (end - first >= OCCURRENCES_MIN && key_of(&keys[first]).size > 0) {
            ranking[ranked_count++] = estimate_key(&keys[first], end - first, arena);
        }
    }
    qsort(ranking, ranked_count, sizeof(void *), compare_by_descending_count);
    *out_count = nk_min_size(ranked_count, keys_max);
    return ranking;
}

void load_serve_report(struct host *host, struct caller caller,
                       const Norikv__Internal__V1__ShardRequest *request)
{
    nk_arena_reset(&host->decode);
    const Norikv__Internal__V1__LoadRequest *query =
        (const Norikv__Internal__V1__LoadRequest *)nk_unpack(
            &norikv__internal__v1__load_request__descriptor, nk_bytes_of_binary(request->request),
            &host->decode);
    if (query == NULL) {
        replies_add(host->replies, caller, NK_INVALID, "malformed LoadRequest", NULL);
        return;
    }
    struct load *load = host->load;
    uint64_t now_us = host_now_us(host);
    (void)advance_windows(host, now_us);
    uint64_t since_us = load->opened_us + (nk_max_u64(load->number, 1) - 1) * LOAD_WINDOW_US;

    struct nk_arena arena;
    nk_arena_init(&arena, 64 * NK_KIB, SIZE_MAX);
    Norikv__Internal__V1__LoadReport report = NORIKV__INTERNAL__V1__LOAD_REPORT__INIT;
    report.window_ms = (uint32_t)((now_us - since_us) / NK_US_PER_MS);
    report_shards(host, &report, &arena);
    if (query->keys_max > 0) {
        report.keys = rank_keys(load, query->keys_max, &arena, &report.n_keys);
    }
    replies_add(host->replies, caller, NK_OK, NULL, &report.base);
    nk_arena_deinit(&arena);
}
