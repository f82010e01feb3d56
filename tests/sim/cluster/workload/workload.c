/* Creates the clients and subscribers, and records and checks the history of each key. */

#include "tests/sim/cluster/workload/workload.h"

#include <stdlib.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"

/* The upper bound of a gateway's default timeout. It includes an extension of 16 round trips, and
 * the first estimate of the round-trip time can be one second if the peer was down. */
#define DEFAULT_TIMEOUT_US_MAX (20 * NK_US_PER_SEC)

/* ---- Setup ---- */

/* Generates the name of a key. Most names are short, but a few are binary and can have the maximum
 * length. */
static void generate_key(struct key *key, size_t number, struct nk_prng *prng)
{
    int size = snprintf((char *)key->name, sizeof key->name, "key-%zu", number);
    NK_ASSERT(size > 0);
    key->name_size = (size_t)size;
    if (nk_prng_chance(prng, 50000)) {
        size_t longer = (size_t)nk_prng_between(prng, key->name_size + 1, NK_KEY_BYTES_MAX);
        while (key->name_size < longer) {
            key->name[key->name_size++] = (uint8_t)nk_prng_next(prng);
        }
    }
}

static void draw_parameters(struct sim_workload *workload, struct nk_prng *prng)
{
    workload->client_count = (size_t)nk_prng_between(prng, 1, CLIENTS_MAX);
    workload->key_count =
        (size_t)nk_prng_between(prng, 1, nk_prng_chance(prng, 300000) ? KEYS_MAX : 6);
    workload->hot_count = (size_t)nk_prng_between(prng, 1, workload->key_count);
    workload->watcher_count = (size_t)nk_prng_between(prng, 1, 3);
    workload->operations_remaining = nk_prng_between(prng, 100, 1500);
    workload->think_us_max = nk_prng_between(prng, 1, 40) * NK_US_PER_MS;
    for (size_t i = 0; i < NK_COUNT_OF(workload->weights); i++) {
        workload->weights[i] = (uint32_t)nk_prng_below(prng, 5);
    }

    /* Puts must be enabled in every seed. */
    workload->weights[1] += 2;
    workload->weights[0] *= nk_prng_chance(prng, 400000) ? 10 : 1;
    workload->ttl_chance = nk_prng_chance(prng, 500000) ? 600000 : 0;
    workload->ttl_ms_max = nk_prng_between(prng, 5, nk_prng_chance(prng, 500000) ? 200 : 3000);
    workload->idempotency_key_chance =
        nk_prng_chance(prng, 200000) ? 0 : (uint32_t)nk_prng_below(prng, 1000000);
    workload->stale_chance = nk_prng_chance(prng, 300000) ? 300000 : 0;
    workload->encoding_chance = nk_prng_chance(prng, 300000) ? 200000 : 0;
    workload->unusual_task_chance = nk_prng_chance(prng, 500000) ? 100000 : 0;
    workload->cancel_chance = nk_prng_chance(prng, 500000) ? 50000 : 0;
    if (workload->world->profile.focus_clocks) {
        workload->weights[0] = 60;
        workload->think_us_max = 100 * NK_US_PER_MS;
        workload->ttl_chance = 900000;
        workload->ttl_ms_max = 3000;
    }
    if (workload->world->options.wrong_clock) {
        /* Keys must live longer than an outage, and must be read again before they are
         * overwritten. */
        workload->key_count = KEYS_MAX;
        workload->hot_count = KEYS_MAX;
        workload->ttl_ms_max = 10000;
        workload->idempotency_key_chance = 500000;
        workload->operations_remaining = 3000;
    }
    if (workload->world->options.data_api) {
        workload->key_count = nk_max_size(workload->hot_count / 4, 6);
        workload->hot_count = nk_min_size(workload->hot_count, workload->key_count);
    }
    if (workload->world->profile.focus_deep_trees) {
        workload->operations_remaining = 3000;
        workload->think_us_max = 5 * NK_US_PER_MS;
    }
    static const size_t value_bytes[] = {8, 64, 1024, 2048, 2048, 12288};
    workload->value_bytes_max = value_bytes[nk_prng_below(prng, NK_COUNT_OF(value_bytes))];
    if (workload->world->profile.focus_torn_writes) {
        workload->client_count = CLIENTS_MAX;
        workload->operations_remaining = 4000;
        workload->weights[0] = 1;
        workload->value_bytes_max = 4096;
        workload->think_us_max = 2 * NK_US_PER_MS;
    }
}

void sim_workload_open(struct sim_world *world)
{
    struct nk_prng *prng = &world->prng_clients;
    struct sim_workload *workload = nk_alloc_zero(1, sizeof *workload);
    uint32_t total_shards = world->config.cluster.total_shards;
    world->workload = workload;
    workload->world = world;
    draw_parameters(workload, prng);
    nk_map_init(&workload->views);
    nk_map_init(&workload->versions);
    for (size_t i = 0; i < workload->key_count; i++) {
        struct key *key = &workload->keys[i];
        generate_key(key, i, prng);
        struct nk_bytes name = nk_bytes_of(key->name, key->name_size);
        key->shard = nk_shard_of_key(nk_routing_key(name), total_shards);
    }
    if (world->node_count > 1) {
        /* The verification phase needs one subscriber per gateway. */
        workload->watcher_count = world->node_count;
    }
    if (world->options.with_operator) {
        /* In the operator scenario, the clients must stay active for the whole run. There are no
         * subscribers, because the set of gateways changes. */
        workload->client_count = nk_min_size(workload->client_count, 4);
        workload->operations_remaining = UINT64_MAX;
        workload->think_us_max = nk_prng_between(prng, 50, 600) * NK_US_PER_MS;
        workload->watcher_count = 0;
    }
    if (world->options.data_api) {
        /* The clients mainly provide contention for the batches, which use the same keys. */
        workload->client_count = nk_min_size(workload->client_count, 2);
        workload->think_us_max = 200 * NK_US_PER_MS;
    }
    bulk_open(world);
    frontend_open(world);
    for (size_t i = 0; i < workload->client_count; i++) {
        client_open(world, i);
    }
    for (size_t i = 0; i < workload->watcher_count; i++) {
        watcher_open(world, i);
    }
}

void sim_workload_close(struct sim_world *world)
{
    struct sim_workload *workload = world->workload;
    if (workload == NULL) {
        return;
    }
    for (size_t i = 0; i < workload->client_count; i++) {
        client_close(&workload->clients[i]);
    }
    for (size_t i = 0; i < workload->watcher_count; i++) {
        watcher_close(&workload->watchers[i]);
    }
    for (size_t i = 0; i < workload->key_count; i++) {
        nk_free(workload->keys[i].records);
    }
    bulk_close(world);
    frontend_close(world);
    nk_map_deinit(&workload->views);
    nk_map_deinit(&workload->versions);
    nk_buf_deinit(&workload->timestamps_us);
    nk_free(workload);
    world->workload = NULL;
}

/* ---- Recording ---- */

uint64_t workload_next_timestamp(struct sim_workload *workload)
{
    nk_buf_append(&workload->timestamps_us,
                  nk_bytes_of(&workload->world->now_us, sizeof workload->world->now_us));
    return workload->timestamps_us.size / sizeof(uint64_t);
}

struct key *workload_key(const struct client *client)
{
    struct sim_workload *workload = client->world->workload;
    return client->task == TASK_BULK ? &workload->bulk_keys[client->request.key].key
                                     : &workload->keys[client->request.key];
}

struct sim_process *workload_gateway(struct sim_workload *workload)
{
    struct sim_world *world = workload->world;
    struct sim_node *node;
    do {
        node = sim_draw_node(world, &world->prng_clients);
    } while (node->kind != SIM_NODE_MEMBER);
    return &node->processes[SIM_GATEWAY];
}

void workload_submit(struct sim_workload *workload, struct sim_process *gateway,
                     struct gateway_request *request)
{
    workload->requests_without_deadline += request->deadline_us == UINT64_MAX;
    frontend_submit(gateway, request);
}

void workload_end_request(struct sim_workload *workload, const struct gateway_request *request)
{
    workload->requests_without_deadline -= request->deadline_us == UINT64_MAX;
}

void sim_workload_shardhost_starts(struct sim_world *world)
{
    struct sim_workload *workload = world->workload;
    if (workload == NULL) {
        return;
    }
    for (size_t i = 0; i < workload->client_count; i++) {
        /* The restart may have set the slow clock back, and a pending request may be executed
         * afterward. */
        struct history_op *op = &workload->clients[i].record.op;
        op->invoked_ms = nk_min_u64(op->invoked_ms, sim_slow_clock_ms(world));
    }
}

void sim_workload_delivered(struct sim_world *world, struct nk_bytes message)
{
    struct sim_workload *workload = world->workload;
    for (size_t i = 0; workload != NULL && i < workload->client_count; i++) {
        client_delivered(&workload->clients[i], message);
    }
}

void sim_workload_gateway_exiting(struct sim_process *gateway)
{
    struct sim_workload *workload = gateway->world->workload;
    frontend_gateway_exiting(gateway);
    for (size_t i = 0; workload != NULL && i < workload->client_count; i++) {
        if (workload->clients[i].gateway == gateway) {
            client_gateway_exiting(&workload->clients[i]);
        }
    }
}

/* ---- Verification phase ---- */

static void begin_verification(struct sim_workload *workload)
{
    workload->verifying = true;
    for (size_t i = 0; i < workload->client_count; i++) {
        client_begin_verification(&workload->clients[i]);
    }
}

static bool have_default_timeouts_ended(struct sim_world *world, struct nk_text *reason)
{
    size_t count = world->workload->requests_without_deadline;
    if (count > 0) {
        nk_text_printf(reason, "%zu requests without a deadline did not time out", count);
    }
    return count == 0;
}

void sim_workload_begin_verification(struct sim_world *world)
{
    begin_verification(world->workload);
    sim_world_require(world, world->now_us + DEFAULT_TIMEOUT_US_MAX, have_default_timeouts_ended,
                      SIM_CHECK_AVAILABILITY, "the faults stopped");
}

void sim_workload_resume(struct sim_world *world)
{
    /* The clients are idle, and starting a verification phase schedules their next steps. */
    begin_verification(world->workload);
    world->workload->verifying = false;
}

void sim_workload_read_after_corruption(struct sim_world *world)
{
    world->workload->corrupted = true;
    begin_verification(world->workload);
}

bool sim_workload_is_verified(const struct sim_world *world)
{
    const struct sim_workload *workload = world->workload;
    for (size_t i = 0; i < workload->client_count; i++) {
        if (!client_is_verified(&workload->clients[i])) {
            return false;
        }
    }
    return true;
}

/* ---- History check ---- */

/* Returns the first logical timestamp at or after the time `us`. */
static uint64_t timestamp_at(const struct sim_workload *workload, uint64_t us)
{
    const uint64_t *times = (const uint64_t *)(const void *)workload->timestamps_us.data;
    size_t first = 0;
    size_t limit = workload->timestamps_us.size / sizeof(uint64_t);
    while (first < limit) {
        size_t middle = first + (limit - first) / 2;
        if (times[middle] < us) {
            first = middle + 1;
        } else {
            limit = middle;
        }
    }
    return first + 1;
}

/* Converts a record for the checker. The invocation of a stale read is moved back by the allowed
 * staleness. */
static struct history_op to_history_op(const struct sim_workload *workload,
                                       const struct record *record)
{
    struct history_op op = record->op;
    uint64_t bound_us = workload->world->config.limits.max_staleness_ms * NK_US_PER_MS;
    if (record->staleness == READ_ANY) {
        op.invoked = 0;
        op.invoked_ms = 0;
    } else if (record->staleness == READ_BOUNDED) {
        uint64_t from_us = record->invoked_us > bound_us ? record->invoked_us - bound_us : 0;
        op.invoked = nk_min_u64(op.invoked, timestamp_at(workload, from_us));
        op.invoked_ms = 0;
    }
    return op;
}

static void check_history(struct sim_workload *workload, size_t number)
{
    const struct key *key = &workload->keys[number];
    struct history_op *ops = nk_alloc_zero(key->count + 1, sizeof *ops);
    for (size_t i = 0; i < key->count; i++) {
        ops[i] = to_history_op(workload, &key->records[i]);
    }
    history_sort(ops, key->count);
    struct history_report report;
    enum history_verdict verdict = history_check(ops, key->count, &report);
    if (verdict == HISTORY_VIOLATION) {
        history_print(ops, key->count, report.failed_op);
        sim_fail(workload->world, SIM_CHECK_HISTORY, "key %zu: operation %zu is not linearizable",
                 number, report.failed_op);
    } else if (verdict == HISTORY_UNDECIDED) {
        sim_fail(workload->world, SIM_CHECK_HISTORY,
                 "key %zu: the search limit was reached for %zu operations", number, key->count);
    }
    nk_free(ops);
}

struct assigned_version {
    uint64_t shard;
    uint64_t term;
    uint64_t index;
};

static int compare_versions(const void *left, const void *right)
{
    const struct assigned_version *a = left;
    const struct assigned_version *b = right;
    if (a->shard != b->shard) {
        return a->shard < b->shard ? -1 : 1;
    }
    return (a->index > b->index) - (a->index < b->index);
}

/* Checks that each log index of a shard was assigned once and that terms never decrease. */
static void check_versions(struct sim_workload *workload)
{
    size_t count = workload->versions.count;
    struct assigned_version *versions = nk_alloc_zero(count + 1, sizeof *versions);
    size_t position = 0;
    struct nk_map_entry *entry;
    for (size_t i = 0; (entry = nk_map_next(&workload->versions, &position)) != NULL; i++) {
        memcpy(&versions[i], entry->key, sizeof versions[i]);
    }
    qsort(versions, count, sizeof *versions, compare_versions);
    for (size_t i = 1; i < count; i++) {
        const struct assigned_version *a = &versions[i - 1];
        const struct assigned_version *b = &versions[i];
        if (a->shard == b->shard && (a->index == b->index || a->term > b->term)) {
            sim_fail(workload->world, SIM_CHECK_VERSION,
                     "shard %llu assigned the conflicting versions %llu.%llu and %llu.%llu",
                     (unsigned long long)a->shard, (unsigned long long)a->term,
                     (unsigned long long)a->index, (unsigned long long)b->term,
                     (unsigned long long)b->index);
        }
    }
    nk_free(versions);
}

void sim_workload_check(struct sim_world *world)
{
    struct sim_workload *workload = world->workload;
    check_versions(workload);
    for (size_t i = 0; i < workload->key_count; i++) {
        check_history(workload, i);
    }
}
