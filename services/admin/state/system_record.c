#include "services/admin/state/system_record.h"

#include "common/base/alloc.h"
#include "common/base/backoff.h"
#include "proto/binary.h"
#include "proto/frame.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "services/admin/state/messages.h"
#include "services/admin/state/user_index.h"

#define CALL_TIMEOUT_US (10 * NK_US_PER_SEC)
#define RETRY_US_MIN    (200 * NK_US_PER_MS)
#define RETRY_US_MAX    (2 * NK_US_PER_SEC)

/* Determines the next call. A call that fails without a result is repeated. */
enum phase {
    /* The next call starts a write if the value is dirty, and otherwise reads the key. */
    PHASE_IDLE,

    /* `pending_write` is sent unchanged until its outcome is known. Later changes must wait. */
    PHASE_WRITING,

    /* `pending_write` has failed with a version mismatch. An earlier attempt of the same write may
     * have caused the mismatch, so the key must be read to determine the outcome. */
    PHASE_VERIFYING,

    /* The key has a value that will replace the cached one, once its pages have been fetched. */
    PHASE_FETCHING,

    /* The pages did not match the key, which must be read again. */
    PHASE_RELOADING,
};

struct system_record {
    const struct admin *admin;
    const struct system_record_type *type;
    ProtobufCMessage *value;
    uint64_t epoch;
    bool dirty;
    enum phase phase;

    /* NULL unless the type is paged. */
    struct user_pager *pager;

    /* NULL until it is needed. */
    struct user_index *user_index;

    /* The version of the key that was last read or written, or 0.0 if the key is missing. */
    uint64_t term;
    uint64_t index;

    /* completed_ticket <= sent_ticket <= last_ticket while a call is in progress. */
    uint64_t last_ticket;
    uint64_t sent_ticket;
    uint64_t completed_ticket;

    struct nk_call call;
    bool call_in_progress;
    struct nk_buf request;
    uint32_t failure_count;
    uint64_t retry_us;

    /* The value that the current step of a write stores under the key. */
    struct nk_buf pending_write;
};

struct system_record *system_record_new(const struct admin *admin,
                                        const struct system_record_type *type)
{
    struct system_record *record = nk_alloc_zero(1, sizeof *record);
    record->admin = admin;
    record->type = type;
    record->pager = type->is_paged ? user_pager_new(admin->env->random_seed) : NULL;
    return record;
}

void system_record_free(struct system_record **record)
{
    if (*record != NULL) {
        system_record_unload(*record);
        user_pager_free(&(*record)->pager);
        nk_free(*record);
        *record = NULL;
    }
}

/* Discards everything that has been derived from the entries of a paged value. */
static void discard_index(struct system_record *record)
{
    user_index_free(&record->user_index);
    if (record->pager != NULL) {
        user_pager_invalidate_all(record->pager);
    }
}

static void replace_value(struct system_record *record, ProtobufCMessage *value)
{
    discard_index(record);
    message_free(record->value);
    record->value = value;
    record->epoch++;
    record->dirty = false;
}

void system_record_unload(struct system_record *record)
{
    if (record->call_in_progress) {
        nk_call_cancel(&record->call);
    }
    record->call_in_progress = false;
    record->phase = PHASE_IDLE;
    record->completed_ticket = record->last_ticket;
    replace_value(record, NULL);
    nk_buf_deinit(&record->request);
    nk_buf_deinit(&record->pending_write);
    if (record->pager != NULL) {
        user_pager_clear(record->pager);
    }
}

void *system_record_value(const struct system_record *record)
{
    return record->value;
}

uint64_t system_record_epoch(const struct system_record *record)
{
    return record->epoch;
}

uint64_t system_record_refresh(struct system_record *record)
{
    return ++record->last_ticket;
}

uint64_t system_record_save(struct system_record *record)
{
    discard_index(record);
    return system_record_save_indexed(record);
}

struct user_index *system_record_index(struct system_record *record)
{
    if (record->user_index == NULL) {
        record->user_index = user_index_new((void *)record->value, record->pager);
    }
    return record->user_index;
}

uint64_t system_record_save_indexed(struct system_record *record)
{
    record->dirty = true;
    return ++record->last_ticket;
}

uint64_t system_record_last_ticket(const struct system_record *record)
{
    return record->last_ticket;
}

bool system_record_is_complete(const struct system_record *record, uint64_t ticket)
{
    return record->completed_ticket >= ticket;
}

static void complete_sent_ticket(struct system_record *record)
{
    record->completed_ticket = record->sent_ticket;
    record->phase = PHASE_IDLE;
}

static void set_version(struct system_record *record, const Norikv__V1__Version *version)
{
    record->term = version != NULL ? version->term : 0;
    record->index = version != NULL ? version->index : 0;
}

/* Encodes the value of the key for the current step of a write. */
static void prepare_write_step(struct system_record *record)
{
    nk_buf_clear(&record->pending_write);
    if (record->pager != NULL) {
        user_pager_append_head(record->pager, &record->pending_write);
    } else {
        nk_pack(record->value, &record->pending_write);
    }
    record->phase = PHASE_WRITING;
}

static void finish_write_step(struct system_record *record, const Norikv__V1__Version *version)
{
    set_version(record, version);
    if (record->pager == NULL || user_pager_finish_step(record->pager)) {
        complete_sent_ticket(record);
    } else {
        prepare_write_step(record);
    }
}

/* Replaces the cached value with a decoded value, which may be NULL, and takes ownership of it.
 * Returns false if the value is invalid. */
static bool finish_load(struct system_record *record, ProtobufCMessage *value)
{
    if (value == NULL || (record->type->is_valid != NULL && !record->type->is_valid(value))) {
        message_free(value);
        return false;
    }
    replace_value(record, value);
    complete_sent_ticket(record);
    return true;
}

/* Loads the value from the pages, unless some are missing. Returns false if it is invalid. */
static bool continue_paged_load(struct system_record *record)
{
    if (!nk_user_pages_is_complete(user_pager_stored(record->pager))) {
        record->phase = PHASE_FETCHING;
        return true;
    }
    return finish_load(record, (ProtobufCMessage *)user_pager_assemble(record->pager));
}

/* Loads the stored value, unless the cached value is based on the same version or has just been
 * written. Returns false if the stored value is invalid. */
static bool apply_get_response(struct system_record *record, const Norikv__V1__GetResponse *found)
{
    struct nk_bytes stored = nk_bytes_of_binary(found->value);
    if (record->phase == PHASE_VERIFYING &&
        nk_bytes_equal(stored, nk_buf_bytes(&record->pending_write))) {
        finish_write_step(record, found->version);
        return true;
    }
    uint64_t term = record->term;
    uint64_t index = record->index;
    set_version(record, found->version);
    if (record->phase == PHASE_IDLE && record->value != NULL && term == record->term &&
        index == record->index) {
        complete_sent_ticket(record);
        return true;
    }

    /* The cached value must not be written with the new version, even if the load fails. */
    record->phase = PHASE_RELOADING;
    if (record->pager == NULL) {
        return finish_load(record, protobuf_c_message_unpack(record->type->descriptor, NULL,
                                                             stored.size, stored.data));
    }
    return nk_user_pages_set_head(user_pager_stored(record->pager), stored) == NK_OK &&
           continue_paged_load(record);
}

/* Handles the response to a successful call. Returns false if the response is unusable. */
static bool apply_response(struct system_record *record, struct nk_bytes response)
{
    bool progressed;
    if (record->call.op == SHARD_OP(TXN_READ)) {
        record->phase = PHASE_RELOADING;
        progressed = nk_user_pages_receive(user_pager_stored(record->pager), response) == NK_OK &&
                     continue_paged_load(record);
    } else if (record->call.op == SHARD_OP(GET)) {
        Norikv__V1__GetResponse *found =
            norikv__v1__get_response__unpack(NULL, response.size, response.data);
        progressed = found != NULL && apply_get_response(record, found);
        message_free(found);
    } else if (record->call.op == SHARD_OP(PUT)) {
        Norikv__V1__PutResponse *put =
            norikv__v1__put_response__unpack(NULL, response.size, response.data);
        progressed = put != NULL;
        if (progressed) {
            finish_write_step(record, put->version);
        }
        message_free(put);
    } else {
        Norikv__V1__TxnResponse *txn =
            norikv__v1__txn_response__unpack(NULL, response.size, response.data);
        progressed = txn != NULL;
        if (progressed && txn->succeeded) {
            finish_write_step(record, txn->version);
        } else if (progressed) {
            record->phase = PHASE_VERIFYING;
        }
        message_free(txn);
    }
    return progressed;
}

static void handle_record_response(struct nk_call *call, enum nk_err err, const char *,
                                   struct nk_bytes response)
{
    struct system_record *record = NK_CONTAINER_OF(call, struct system_record, call);
    bool progressed = false;
    record->call_in_progress = false;
    if (err == NK_OK) {
        progressed = apply_response(record, response);
    } else if ((err == NK_CONFLICT || err == NK_EXISTS) && record->phase == PHASE_WRITING) {
        record->phase = PHASE_VERIFYING;
        progressed = true;
    }
    uint64_t delay_us = nk_backoff(RETRY_US_MIN, RETRY_US_MAX, record->failure_count);
    record->retry_us = progressed ? 0 : admin_now_us(record->admin) + delay_us;
    record->failure_count = progressed ? 0 : record->failure_count + 1;
}

/* Sends record->request. */
static void call_system_shard(struct system_record *record, Norikv__Internal__V1__ShardOp op)
{
    record->call = (struct nk_call){
        .callee = NK_CALLEE_LEADER,
        .shard = record->admin->identity.total_shards,
        .op = op,
        .request = nk_buf_bytes(&record->request),
        .timeout_us = CALL_TIMEOUT_US,
        .done = handle_record_response,
    };
    record->call_in_progress = true;
    nk_call_begin(record->admin->calls, &record->call);
}

static void start_write(struct system_record *record)
{
    record->dirty = false;
    record->type->stamp(record->value, record->admin->env->random_seed);
    if (record->pager != NULL) {
        struct user_restrictions restrictions =
            user_index_restrictions(system_record_index(record));
        user_pager_start_write(record->pager, (const void *)record->value, &restrictions);
    }
    prepare_write_step(record);
}

static void send_write_step(struct system_record *record)
{
    Norikv__V1__Version version = NORIKV__V1__VERSION__INIT;
    version.term = record->term;
    version.index = record->index;
    Norikv__V1__PutRequest put = NORIKV__V1__PUT_REQUEST__INIT;
    put.key = nk_binary_of(nk_bytes_of_string(record->type->key));
    put.value = nk_binary_of(nk_buf_bytes(&record->pending_write));
    put.if_match = &version;
    if (record->pager != NULL && user_pager_append_txn(record->pager, &put, &record->request)) {
        call_system_shard(record, SHARD_OP(TXN));
    } else {
        nk_pack(&put.base, &record->request);
        call_system_shard(record, SHARD_OP(PUT));
    }
}

uint64_t system_record_tick(struct system_record *record)
{
    if (record->call_in_progress || record->completed_ticket == record->last_ticket) {
        return UINT64_MAX;
    }
    if (admin_now_us(record->admin) < record->retry_us) {
        return record->retry_us;
    }

    if (record->phase == PHASE_IDLE) {
        record->sent_ticket = record->last_ticket;
        if (record->dirty) {
            start_write(record);
        }
    }
    nk_buf_clear(&record->request);
    if (record->phase == PHASE_WRITING) {
        send_write_step(record);
    } else if (record->phase == PHASE_FETCHING) {
        (void)nk_user_pages_request(user_pager_stored(record->pager), "", &record->request);
        call_system_shard(record, SHARD_OP(TXN_READ));
    } else {
        Norikv__V1__GetRequest get = NORIKV__V1__GET_REQUEST__INIT;
        get.key = nk_binary_of(nk_bytes_of_string(record->type->key));
        nk_pack(&get.base, &record->request);
        call_system_shard(record, SHARD_OP(GET));
    }
    return UINT64_MAX;
}
