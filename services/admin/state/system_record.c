#include "services/admin/state/system_record.h"

#include "common/base/alloc.h"
#include "common/base/backoff.h"
#include "proto/frame.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "services/admin/state/messages.h"

#define CALL_TIMEOUT_US (10 * NK_US_PER_SEC)
#define RETRY_US_MIN    (200 * NK_US_PER_MS)
#define RETRY_US_MAX    (2 * NK_US_PER_SEC)

struct system_record {
    const struct admin *admin;
    const struct system_record_type *type;
    ProtobufCMessage *value;
    uint64_t epoch;
    bool dirty;

    /* The version of the key on which `value` is based, or 0.0 if the key is missing. */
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

    /* The encoded value of a write whose outcome is unknown. Empty if there is no such write. */
    struct nk_buf pending_write;

    /* Set if `pending_write` failed with a version mismatch. An earlier attempt of the same write
     * may have caused the mismatch, so the key must be read to determine the outcome. */
    bool write_rejected;
};

struct system_record *system_record_new(const struct admin *admin,
                                        const struct system_record_type *type)
{
    struct system_record *record = nk_alloc_zero(1, sizeof *record);
    record->admin = admin;
    record->type = type;
    return record;
}

void system_record_free(struct system_record **record)
{
    if (*record != NULL) {
        system_record_unload(*record);
        nk_free(*record);
        *record = NULL;
    }
}

static void replace_value(struct system_record *record, ProtobufCMessage *value)
{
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
    record->write_rejected = false;
    record->completed_ticket = record->last_ticket;
    replace_value(record, NULL);
    nk_buf_deinit(&record->request);
    nk_buf_deinit(&record->pending_write);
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

static void complete_sent_ticket(struct system_record *record, const Norikv__V1__Version *version)
{
    record->term = version != NULL ? version->term : 0;
    record->index = version != NULL ? version->index : 0;
    record->completed_ticket = record->sent_ticket;
    record->write_rejected = false;
    nk_buf_clear(&record->pending_write);
}

/* Replaces the cached value with the stored value, unless the cached value is based on the same
 * version. Returns false if the stored value is invalid. */
static bool apply_get_response(struct system_record *record, const Norikv__V1__GetResponse *found)
{
    struct nk_bytes stored = nk_bytes_of(found->value.data, found->value.len);
    uint64_t term = found->version != NULL ? found->version->term : 0;
    uint64_t index = found->version != NULL ? found->version->index : 0;
    bool is_current = record->write_rejected
                          ? nk_bytes_equal(stored, nk_buf_bytes(&record->pending_write))
                          : record->value != NULL && term == record->term && index == record->index;
    if (!is_current) {
        const struct system_record_type *type = record->type;
        ProtobufCMessage *value =
            protobuf_c_message_unpack(type->descriptor, NULL, stored.size, stored.data);
        if (value == NULL || (type->is_valid != NULL && !type->is_valid(value))) {
            message_free(value);
            return false;
        }
        replace_value(record, value);
    }
    complete_sent_ticket(record, found->version);
    return true;
}

static void handle_record_response(struct nk_call *call, enum nk_err err, const char *,
                                   struct nk_bytes response)
{
    struct system_record *record = NK_CONTAINER_OF(call, struct system_record, call);
    bool progressed = false;
    record->call_in_progress = false;
    if (err == NK_OK && call->op == SHARD_OP(GET)) {
        Norikv__V1__GetResponse *found =
            norikv__v1__get_response__unpack(NULL, response.size, response.data);
        progressed = found != NULL && apply_get_response(record, found);
        message_free(found);
    } else if (err == NK_OK) {
        Norikv__V1__PutResponse *put =
            norikv__v1__put_response__unpack(NULL, response.size, response.data);
        progressed = put != NULL;
        if (progressed) {
            complete_sent_ticket(record, put->version);
        }
        message_free(put);
    } else if (err == NK_CONFLICT || err == NK_EXISTS) {
        record->write_rejected = true;
        progressed = true;
    }
    uint64_t delay_us = nk_backoff(RETRY_US_MIN, RETRY_US_MAX, record->failure_count);
    record->retry_us = progressed ? 0 : admin_now_us(record->admin) + delay_us;
    record->failure_count = progressed ? 0 : record->failure_count + 1;
}

static void call_system_shard(struct system_record *record, Norikv__Internal__V1__ShardOp op,
                              const ProtobufCMessage *request)
{
    nk_buf_clear(&record->request);
    nk_pack(request, &record->request);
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

uint64_t system_record_tick(struct system_record *record)
{
    if (record->call_in_progress || record->completed_ticket == record->last_ticket) {
        return UINT64_MAX;
    }
    if (admin_now_us(record->admin) < record->retry_us) {
        return record->retry_us;
    }

    /* A pending write is resent unchanged until its outcome is known. Later changes must wait. */
    if (record->pending_write.size == 0) {
        record->sent_ticket = record->last_ticket;
        if (record->dirty) {
            record->dirty = false;
            record->type->stamp(record->value, record->admin->env->random_seed);
            nk_pack(record->value, &record->pending_write);
        }
    }
    ProtobufCBinaryData key = {strlen(record->type->key), (uint8_t *)record->type->key};
    if (record->pending_write.size == 0 || record->write_rejected) {
        Norikv__V1__GetRequest get = NORIKV__V1__GET_REQUEST__INIT;
        get.key = key;
        call_system_shard(record, SHARD_OP(GET), &get.base);
        return UINT64_MAX;
    }
    Norikv__V1__Version version = NORIKV__V1__VERSION__INIT;
    version.term = record->term;
    version.index = record->index;
    Norikv__V1__PutRequest put = NORIKV__V1__PUT_REQUEST__INIT;
    put.key = key;
    put.value = (ProtobufCBinaryData){record->pending_write.size, record->pending_write.data};
    put.if_match = &version;
    call_system_shard(record, SHARD_OP(PUT), &put.base);
    return UINT64_MAX;
}
