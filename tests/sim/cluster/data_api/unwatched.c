/* The clients of PHASE_UNWATCHED. The *flooder* overwrites the history several times with keys that
 * no subscriber watches, and occasionally writes an item. Meanwhile, the *restorer* creates a
 * backup and restores a range that contains one item and several unwatched keys.
 *
 * The writes are small and paced, so that the gateways keep up with the shards, and the events of
 * all items together are smaller than the history. subscriber.c can therefore decide whether a
 * watch may fail with NK_OUT_OF_RANGE. */

#include "common/base/codec.h"
#include "proto/norikv/v1/admin.pb-c.h"
#include "tests/sim/cluster/data_api/actor.h"
#include "tests/sim/cluster/data_api/items.h"

/* Each unwatched write occupies at most this fraction of the history. RECORD_BYTES_MAX is the space
 * that a change needs there in addition to an unwatched value, or including an item's value. */
#define WRITES_PER_HISTORY 32
#define RECORD_BYTES_MAX   ((size_t)80)

#define WRITE_INTERVAL_US  (20 * NK_US_PER_MS)
#define WRITES_MIN         (4 * WRITES_PER_HISTORY)
#define ITEM_WRITES_MAX    30

/* The restore replaces the first prefix with the second. The keys of items start with "item/". */
#define SOURCE_PREFIX      "source"
#define RESTORED_PREFIX    "item"
#define RESTORED_KEYS      3

struct flooder {
    struct actor actor;
    size_t write_count;
    size_t item_write_count;
    uint64_t next_write_us;

    /* The item that is being written, or NULL. */
    struct item *item;
    const struct restorer *restorer;
};

enum restorer_step {
    RESTORER_DELETE_ITEM,
    RESTORER_WRITE_SOURCE,
    RESTORER_CREATE_BACKUP,
    RESTORER_RESTORE,
    RESTORER_READ_ITEM,
    RESTORER_DONE,
};

struct restorer {
    struct actor actor;
    enum restorer_step step;

    /* The number that the restored value of the item encodes. */
    uint64_t value;
    size_t source_key_count;

    /* The operation of the current step, or 0 if it has not been started. */
    uint64_t operation_id;
    char backup_id[ARCHIVE_NAME_SIZE];
};

/* The restorer writes the first item, and the flooder writes the others. */
static struct item *restored_item(const struct data_api *api)
{
    return &api->items->list[0];
}

static size_t unwatched_record_bytes(const struct data_api *api)
{
    return api->world->config.watch.history_bytes / WRITES_PER_HISTORY;
}

static void send_put(struct actor *actor, struct nk_bytes key, uint64_t number, size_t size)
{
    uint8_t *value = memset(nk_arena_alloc(&actor->api->arena, size), 0, size);
    nk_put_u64(value, number);
    Norikv__V1__Op *op = message_put(actor->api, key, nk_bytes_of(value, size));
    op->put->idempotency_key = message_idempotency_key(actor->api);
    actor_send_op(actor, op, RETRY_WRITE);
}

static void send_unwatched_put(struct actor *actor, const char *key)
{
    size_t record_bytes = unwatched_record_bytes(actor->api);
    actor->api->history_bytes_written += record_bytes;
    send_put(actor, nk_bytes_of_string(key), 0, record_bytes - RECORD_BYTES_MAX);
}

/* ---- The flooder ---- */

static void step_flooder(struct actor *actor)
{
    struct flooder *flooder = (struct flooder *)actor;
    struct data_api *api = actor->api;
    uint64_t now_us = api->world->now_us;
    if (api->phase != PHASE_UNWATCHED ||
        (flooder->write_count >= WRITES_MIN && flooder->restorer->step == RESTORER_DONE)) {
        return;
    }
    if (now_us < flooder->next_write_us) {
        actor_wake(actor, flooder->next_write_us - now_us);
        return;
    }
    flooder->next_write_us = now_us + WRITE_INTERVAL_US;
    if (flooder->item_write_count < ITEM_WRITES_MAX && data_api_chance(api, 15)) {
        flooder->item_write_count++;
        flooder->item = &api->items->list[nk_prng_between(api->prng, 1, api->items->count - 1)];
        uint64_t value = ++api->world->workload->last_value;
        item_begin_write(api, flooder->item, value, 0);
        api->history_bytes_written += RECORD_BYTES_MAX;
        send_put(actor, flooder->item->key, value, sizeof value);
    } else {
        send_unwatched_put(actor, message_text(api, "unwatched/%zu", flooder->write_count++));
    }
}

static void finish_flooder_write(struct actor *actor, enum outcome outcome, const void *response)
{
    struct flooder *flooder = (struct flooder *)actor;
    const Norikv__V1__PutResponse *put = response;
    if (flooder->item != NULL && outcome == OUTCOME_OK) {
        item_finish_write(actor->api, flooder->item, version_of_message(put->version), true);
    }
    flooder->item = NULL;
}

/* ---- The restorer ---- */

static void delete_item(struct restorer *restorer)
{
    struct data_api *api = restorer->actor.api;
    item_begin_write(api, restored_item(api), 0, 0);
    api->history_bytes_written += RECORD_BYTES_MAX;
    Norikv__V1__Op *op = message_delete(api, restored_item(api)->key);
    op->delete_->idempotency_key = message_idempotency_key(api);
    actor_send_op(&restorer->actor, op, RETRY_WRITE);
}

static void write_source_key(struct restorer *restorer)
{
    struct data_api *api = restorer->actor.api;
    if (restorer->source_key_count > 0) {
        send_unwatched_put(&restorer->actor,
                           message_text(api, SOURCE_PREFIX "-%zu", restorer->source_key_count));
        return;
    }
    const char *suffix = restored_item(api)->storage + strlen(RESTORED_PREFIX);
    restorer->value = ++api->world->workload->last_value;
    api->history_bytes_written += RECORD_BYTES_MAX;
    send_put(&restorer->actor, nk_bytes_of_string(message_text(api, SOURCE_PREFIX "%s", suffix)),
             restorer->value, sizeof restorer->value);
}

/* Starts the operation of the current step, or requests its state. */
static void send_operation_request(struct restorer *restorer)
{
    struct actor *actor = &restorer->actor;
    if (restorer->operation_id != 0) {
        Norikv__V1__OperationRequest request = NORIKV__V1__OPERATION_REQUEST__INIT;
        request.id = restorer->operation_id;
        actor_send(actor, GATEWAY_OP_GET_OPERATION, &request.base, RETRY_NEVER);
    } else if (restorer->step == RESTORER_CREATE_BACKUP) {
        Norikv__V1__CreateBackupRequest request = NORIKV__V1__CREATE_BACKUP_REQUEST__INIT;
        request.idempotency_key = message_text(actor->api, "backup");
        actor_send(actor, GATEWAY_OP_CREATE_BACKUP, &request.base, RETRY_NEVER);
    } else {
        Norikv__V1__RestoreRange range = NORIKV__V1__RESTORE_RANGE__INIT;
        range.prefix = field_of_bytes(nk_bytes_of_string(SOURCE_PREFIX));
        range.new_prefix = field_of_bytes(nk_bytes_of_string(RESTORED_PREFIX));
        Norikv__V1__RestoreRequest request = NORIKV__V1__RESTORE_REQUEST__INIT;
        request.idempotency_key = message_text(actor->api, "restore");
        request.backup_id = restorer->backup_id;
        request.range = &range;
        actor_send(actor, GATEWAY_OP_RESTORE, &request.base, RETRY_NEVER);
    }
}

static void read_item(struct restorer *restorer)
{
    struct data_api *api = restorer->actor.api;
    Norikv__V1__Op *op = message_get(api, restored_item(api)->key);
    Norikv__V1__TxnRequest txn = NORIKV__V1__TXN_REQUEST__INIT;
    txn.ops = &op;
    txn.n_ops = 1;
    actor_send(&restorer->actor, GATEWAY_OP_TXN, &txn.base, RETRY_READ);
}

static void step_restorer(struct actor *actor)
{
    struct restorer *restorer = (struct restorer *)actor;
    if (actor->api->phase != PHASE_UNWATCHED || restorer->step == RESTORER_DONE) {
        return;
    }
    if (restorer->step == RESTORER_DELETE_ITEM) {
        delete_item(restorer);
    } else if (restorer->step == RESTORER_WRITE_SOURCE) {
        write_source_key(restorer);
    } else if (restorer->step == RESTORER_READ_ITEM) {
        read_item(restorer);
    } else {
        send_operation_request(restorer);
    }
}

static void record_operation(struct restorer *restorer, const Norikv__V1__Operation *operation)
{
    struct data_api *api = restorer->actor.api;
    restorer->operation_id = operation->id;
    if (operation->state < NORIKV__V1__OPERATION__STATE__DONE) {
        actor_wake(&restorer->actor, 5 * WRITE_INTERVAL_US);
        return;
    }
    if (operation->state != NORIKV__V1__OPERATION__STATE__DONE) {
        sim_fail(api->world, SIM_CHECK_RESPONSE, "a backup or a restore failed without a fault: %s",
                 operation->message);
    }
    restorer->operation_id = 0;
    if (restorer->step++ == RESTORER_CREATE_BACKUP) {
        (void)snprintf(restorer->backup_id, sizeof restorer->backup_id, "%s", operation->backup_id);
        item_begin_write(api, restored_item(api), restorer->value, 0);
    }
}

static void record_restored_item(struct restorer *restorer, const Norikv__V1__TxnResponse *txn)
{
    struct data_api *api = restorer->actor.api;
    const Norikv__V1__Version *version = txn->results[0]->get->version;
    if (version == NULL) {
        sim_fail(api->world, SIM_CHECK_RESPONSE, "a restored key is missing");
        return;
    }
    item_finish_write(api, restored_item(api), version_of_message(version), true);
    data_api_count(api, EVENT_WATCH_BESIDE_RESTORE);
    restorer->step++;
}

static void finish_restorer_request(struct actor *actor, enum outcome outcome, const void *response)
{
    struct restorer *restorer = (struct restorer *)actor;
    if (outcome != OUTCOME_OK) {
        actor_wake(actor, WRITE_INTERVAL_US);
    } else if (restorer->step == RESTORER_DELETE_ITEM) {
        const Norikv__V1__DeleteResponse *deletion = response;
        item_finish_write(actor->api, restored_item(actor->api),
                          version_of_message(deletion->version), deletion->tombstoned);
        restorer->step++;
    } else if (restorer->step == RESTORER_WRITE_SOURCE) {
        restorer->step += ++restorer->source_key_count == RESTORED_KEYS;
    } else if (restorer->step == RESTORER_READ_ITEM) {
        record_restored_item(restorer, response);
    } else {
        record_operation(restorer, response);
    }
}

static const struct actor_ops flooder_ops = {
    .name = "flooder",
    .step = step_flooder,
    .finish = finish_flooder_write,
};

static const struct actor_ops restorer_ops = {
    .name = "restorer",
    .step = step_restorer,
    .finish = finish_restorer_request,
};

void unwatched_open(struct data_api *api)
{
    struct flooder *flooder = actor_open(api, &flooder_ops, sizeof *flooder, WRITE_INTERVAL_US);
    flooder->restorer = actor_open(api, &restorer_ops, sizeof(struct restorer), WRITE_INTERVAL_US);
}

uint64_t unwatched_bytes_since(const struct data_api *api, uint64_t earlier_bytes_written)
{
    /* The restore and the two writes that were in progress may have been applied since then. */
    return api->history_bytes_written - earlier_bytes_written +
           (RESTORED_KEYS + 2) * unwatched_record_bytes(api);
}
