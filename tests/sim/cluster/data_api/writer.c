/* Writes the items (items.h) with Put, Delete, Touch, Txn and Batch. Some writes have a condition
 * that cannot hold. They are not added to the model, so any trace of them in a scan or a watch
 * fails a check. */

#include "common/base/codec.h"
#include "tests/sim/cluster/data_api/actor.h"
#include "tests/sim/cluster/data_api/items.h"

#define WRITES_MAX     24

/* A version that no key ever has. */
#define UNUSED_VERSION ((struct history_version){1, UINT64_C(1) << 40})

enum write_method {
    METHOD_SINGLE,
    METHOD_TXN,
    METHOD_BATCH,
};

struct write {
    struct item *item;

    /* A touch uses only `ttl_ms` and `idempotency_key`. */
    bool is_touch;

    /* The number that the value encodes, or 0 for a delete. */
    uint64_t value;
    size_t value_bytes;
    uint64_t ttl_ms;
    bool keep_ttl;
    char idempotency_key[IDEMPOTENCY_KEY_SIZE];
};

struct writer {
    struct actor actor;
    uint32_t ttl_percent;
    size_t value_bytes_max;

    /* The number of items that the writer has yet to write with large batches, before it starts
     * its random writes. */
    size_t import_count;

    /* The writes that have not been acknowledged. */
    struct write writes[WRITES_MAX];
    size_t count;
    enum write_method method;

    /* Set if the last write has a condition that cannot hold. */
    bool must_fail;
};

/* ---- Requests ---- */

static bool have_same_routing_key(const struct item *a, const struct item *b)
{
    return nk_bytes_equal(nk_routing_key(a->key), nk_routing_key(b->key));
}

static void add_write(struct writer *writer, struct item *item)
{
    struct data_api *api = writer->actor.api;
    struct write *write = &writer->writes[writer->count++];
    *write = (struct write){.item = item};
    (void)snprintf(write->idempotency_key, sizeof write->idempotency_key, "%s",
                   message_idempotency_key(api));
    const struct change *previous = item_last_change(item);
    if (data_api_chance(api, previous->ttl_ms != 0 ? 35 : 3)) {
        write->is_touch = true;
        write->ttl_ms = change_has_short_ttl(previous)
                            ? nk_prng_between(api->prng, 1, SHORT_TTL_MS_MAX)
                            : previous->ttl_ms;
        if (!writer->must_fail) {
            item_begin_touch(api, item, write->ttl_ms);
        }
        return;
    }
    if (data_api_chance(api, 75)) {
        write->value = ++api->world->workload->last_value;
        write->value_bytes = 8 * nk_prng_between(api->prng, 1, writer->value_bytes_max / 8);
        if (data_api_chance(api, writer->ttl_percent)) {
            write->ttl_ms = data_api_chance(api, 80)
                                ? nk_prng_between(api->prng, 1, SHORT_TTL_MS_MAX)
                                : LONG_TTL_MS;
        }
    }

    /* The model must know whether the key exists, so keep_ttl never follows a short TTL. It creates
     * a key only with a TTL. */
    write->keep_ttl = write->value % 4 == 1 && !change_has_short_ttl(previous) &&
                      (previous->value != 0 || write->ttl_ms != 0);
    uint64_t ttl_ms = write->keep_ttl && previous->value != 0 ? previous->ttl_ms : write->ttl_ms;
    if (!writer->must_fail) {
        item_begin_write(api, item, write->value, ttl_ms);
    }
}

static void choose_import(struct writer *writer)
{
    writer->method = METHOD_BATCH;
    writer->must_fail = false;
    while (writer->import_count > 0 && writer->count < WRITES_MAX) {
        struct item *item = &writer->actor.api->items->list[--writer->import_count];
        if (!item_is_being_written(item)) {
            add_write(writer, item);
        }
    }
}

/* Chooses the next writes. Half of the requests start at one of three hot items, so that the other
 * items are stable during most scans. */
static void choose_writes(struct writer *writer)
{
    struct data_api *api = writer->actor.api;
    struct items *items = api->items;
    writer->method = (enum write_method)nk_prng_between(api->prng, METHOD_SINGLE, METHOD_BATCH);
    writer->must_fail = writer->method != METHOD_BATCH && data_api_chance(api, 10);
    size_t wanted = writer->method == METHOD_SINGLE
                        ? 1
                        : nk_prng_between(api->prng, 2, data_api_chance(api, 15) ? WRITES_MAX : 4);
    size_t first = data_api_chance(api, 50) ? nk_prng_below(api->prng, 3) * items->count / 4
                                            : nk_prng_below(api->prng, items->count);
    for (size_t i = 0; i < items->count && writer->count < wanted; i++) {
        struct item *item = &items->list[(first + i) % items->count];
        bool fits = writer->method != METHOD_TXN || writer->count == 0 ||
                    have_same_routing_key(writer->writes[0].item, item);
        if (fits && !item_is_being_written(item)) {
            add_write(writer, item);
        }
    }
}

static Norikv__V1__Op *build_op(struct writer *writer, size_t number)
{
    struct data_api *api = writer->actor.api;
    struct write *write = &writer->writes[number];
    Norikv__V1__Version *if_match = writer->must_fail && number + 1 == writer->count
                                        ? message_version(api, UNUSED_VERSION)
                                        : NULL;
    char *idempotency_key = writer->method == METHOD_TXN ? NULL : write->idempotency_key;
    if (write->is_touch) {
        Norikv__V1__Op *op = message_touch(api, write->item->key, write->ttl_ms);
        op->touch->if_match = if_match;
        op->touch->idempotency_key = idempotency_key;
        return op;
    }
    if (write->value == 0) {
        Norikv__V1__Op *op = message_delete(api, write->item->key);
        op->delete_->if_match = if_match;
        op->delete_->idempotency_key = idempotency_key;
        return op;
    }
    uint8_t *value = nk_arena_alloc(&api->arena, write->value_bytes);
    for (size_t offset = 0; offset < write->value_bytes; offset += 8) {
        nk_put_u64(value + offset, write->value);
    }
    Norikv__V1__Op *op = message_put(api, write->item->key, nk_bytes_of(value, write->value_bytes));
    op->put->ttl_ms = write->ttl_ms;
    op->put->keep_ttl = write->keep_ttl;
    op->put->if_match = if_match;
    op->put->idempotency_key = idempotency_key;
    return op;
}

static void step_writer(struct actor *actor)
{
    struct writer *writer = (struct writer *)actor;
    if (writer->count == 0 && actor->api->phase == PHASE_LOAD) {
        if (writer->import_count > 0) {
            choose_import(writer);
        } else {
            choose_writes(writer);
        }
        if (writer->count == 0) {
            actor_wake(actor, actor->think_us_max);
        }
    }
    if (writer->count == 0) {
        return;
    }
    Norikv__V1__Op *ops[WRITES_MAX];
    for (size_t i = 0; i < writer->count; i++) {
        ops[i] = build_op(writer, i);
    }
    if (writer->method == METHOD_SINGLE) {
        actor_send_op(actor, ops[0], RETRY_WRITE);
    } else if (writer->method == METHOD_TXN) {
        Norikv__V1__TxnRequest txn = NORIKV__V1__TXN_REQUEST__INIT;
        txn.ops = ops;
        txn.n_ops = writer->count;
        txn.idempotency_key = writer->writes[0].idempotency_key;
        actor_send(actor, GATEWAY_OP_TXN, &txn.base, RETRY_WRITE);
    } else {
        /* The next step repeats the operations that are not acknowledged. */
        Norikv__V1__BatchRequest batch = NORIKV__V1__BATCH_REQUEST__INIT;
        batch.ops = ops;
        batch.n_ops = writer->count;
        actor_send(actor, GATEWAY_OP_BATCH, &batch.base, RETRY_NEVER);
    }
}

/* ---- Responses ---- */

/* Records a TouchResponse, PutResponse or DeleteResponse, depending on the type of the write. */
static void acknowledge_write(struct data_api *api, const struct write *write, const void *response)
{
    if (write->is_touch) {
        const Norikv__V1__TouchResponse *touch = response;
        item_finish_touch(api, write->item, version_of_message(touch->version));
    } else if (write->value != 0) {
        const Norikv__V1__PutResponse *put = response;
        item_finish_write(api, write->item, version_of_message(put->version), true);
    } else {
        const Norikv__V1__DeleteResponse *deletion = response;
        item_finish_write(api, write->item, version_of_message(deletion->version),
                          deletion->tombstoned);
    }
}

/* Acknowledges the writes that succeeded and keeps the others. Returns false if the results do not
 * fit the writes. */
static bool process_results(struct writer *writer, Norikv__V1__OpResult *const *results,
                            size_t count)
{
    if (count != writer->count) {
        return false;
    }
    writer->count = 0;
    for (size_t i = 0; i < count; i++) {
        const struct write *write = &writer->writes[i];
        const Norikv__V1__OpResult *result = results[i];
        enum nk_err err = message_result_error(result);
        if (write->is_touch && result->result_case == NORIKV__V1__OP_RESULT__RESULT_TOUCH) {
            acknowledge_write(writer->actor.api, write, result->touch);
        } else if (write->value != 0 && result->result_case == NORIKV__V1__OP_RESULT__RESULT_PUT) {
            acknowledge_write(writer->actor.api, write, result->put);
        } else if (!write->is_touch && write->value == 0 &&
                   result->result_case == NORIKV__V1__OP_RESULT__RESULT_DELETE) {
            acknowledge_write(writer->actor.api, write, result->delete_);
        } else if (err == NK_TIMEOUT || request_had_no_effect(err)) {
            writer->writes[writer->count++] = *write;
        } else {
            return false;
        }
    }
    return true;
}

static void finish_txn(struct writer *writer, const Norikv__V1__TxnResponse *response)
{
    bool valid = response->succeeded != writer->must_fail;
    if (valid && response->succeeded) {
        valid =
            process_results(writer, response->results, response->n_results) && writer->count == 0;
    }
    if (!valid) {
        sim_fail(writer->actor.api->world, SIM_CHECK_TXN,
                 "the response to a Txn contradicts its operations");
    }
    writer->count = 0;
}

static void finish_writes(struct actor *actor, enum outcome outcome, const void *response)
{
    struct writer *writer = (struct writer *)actor;
    struct sim_world *world = actor->api->world;
    if (writer->method == METHOD_TXN) {
        finish_txn(writer, response);
    } else if (writer->method == METHOD_BATCH) {
        const Norikv__V1__BatchResponse *batch = response;
        if (outcome == OUTCOME_OK && !process_results(writer, batch->results, batch->n_results)) {
            sim_fail(world, SIM_CHECK_BATCH, "the results of a Batch do not fit its operations");
        }
    } else {
        if ((outcome == OUTCOME_REJECTED) != writer->must_fail) {
            sim_fail(world, SIM_CHECK_RESPONSE,
                     "the response to a write contradicts its condition");
        } else if (outcome == OUTCOME_OK) {
            acknowledge_write(actor->api, &writer->writes[0], response);
        }
        writer->count = 0;
    }
}

static const struct actor_ops writer_ops = {
    .name = "writer",
    .step = step_writer,
    .finish = finish_writes,
};

void writers_open(struct data_api *api)
{
    uint64_t count = nk_prng_between(api->prng, 1, 4);
    uint64_t think_us_max = data_api_draw_think_us(api, count);
    uint32_t ttl_percent = (uint32_t)nk_prng_below(api->prng, 3) * 35;
    size_t value_bytes_max = data_api_chance(api, 30) ? 1024 : 64;
    for (uint64_t i = 0; i < count; i++) {
        struct writer *writer = actor_open(api, &writer_ops, sizeof *writer, think_us_max);
        writer->ttl_percent = ttl_percent;
        writer->value_bytes_max = value_bytes_max;
        writer->import_count = i == 0 && data_api_chance(api, 70) ? api->items->count : 0;
    }
}
