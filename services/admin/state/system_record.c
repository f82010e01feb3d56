#include "services/admin/state/system_record.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/service/users.h"
#include "proto/norikv/v1/kv.pb-c.h"

#define PATIENCE_US (10 * NK_US_PER_SEC)
#define RETRY_US    (200 * NK_US_PER_MS)

static const char key[] = NK_JOURNAL_KEY;

void journal_init(struct journal *journal, struct nk_calls *calls, const struct nk_clock *clock,
                  uint32_t system_shard, uint64_t writer)
{
    *journal = (struct journal){
        .calls = calls, .clock = clock, .system_shard = system_shard, .writer = writer};
}

static void replace(struct journal *journal, Norikv__Internal__V1__AdminState *record)
{
    message_free(journal->record);
    journal->record = record;
    journal->epoch++;
    journal->changed = false;
}

void journal_forget(struct journal *journal)
{
    if (journal->calling) {
        nk_call_cancel(&journal->call);
    }
    journal->calling = false;
    journal->refused = false;
    journal->through = journal->asked;
    replace(journal, NULL);
    nk_buf_deinit(&journal->request);
    nk_buf_deinit(&journal->written);
}

uint64_t journal_check(struct journal *journal)
{
    return ++journal->asked;
}

uint64_t journal_changed(struct journal *journal)
{
    journal->changed = true;
    return ++journal->asked;
}

Norikv__Internal__V1__JobRecord **journal_find(const struct journal *journal, uint64_t id)
{
    for (size_t i = 0; i < journal->record->n_jobs; i++) {
        if (journal->record->jobs[i]->operation->id == id) {
            return &journal->record->jobs[i];
        }
    }
    return NULL;
}

static void settle(struct journal *journal, const Norikv__V1__Version *version)
{
    journal->term = version != NULL ? version->term : 0;
    journal->index = version != NULL ? version->index : 0;
    journal->through = journal->sent;
    journal->refused = false;
    nk_buf_clear(&journal->written);
}

/* False: it cannot be decoded. */
static bool take_value(struct journal *journal, const Norikv__V1__GetResponse *found)
{
    struct nk_bytes value = nk_bytes_of(found->value.data, found->value.len);
    uint64_t term = found->version != NULL ? found->version->term : 0;
    uint64_t index = found->version != NULL ? found->version->index : 0;
    bool is_ours = journal->refused ? nk_bytes_equal(value, nk_buf_bytes(&journal->written))
                                    : journal->record != NULL && term == journal->term &&
                                          index == journal->index;
    if (!is_ours) {
        Norikv__Internal__V1__AdminState *record =
            norikv__internal__v1__admin_state__unpack(NULL, value.size, value.data);
        bool whole = record != NULL;
        for (size_t i = 0; whole && i < record->n_jobs; i++) {
            whole = record->jobs[i]->operation != NULL;
        }
        if (!whole) {
            message_free(record);
            return false;
        }
        replace(journal, record);
    }
    settle(journal, found->version);
    return true;
}

static void answered(struct nk_call *call, enum nk_err err, const char *text,
                     struct nk_bytes response)
{
    (void)text;
    struct journal *journal = NK_CONTAINER_OF(call, struct journal, call);
    bool taken = false;
    journal->calling = false;
    if (err == NK_OK && call->op == NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_GET) {
        Norikv__V1__GetResponse *found =
            norikv__v1__get_response__unpack(NULL, response.size, response.data);
        taken = found != NULL && take_value(journal, found);
        message_free(found);
    } else if (err == NK_OK) {
        Norikv__V1__PutResponse *put =
            norikv__v1__put_response__unpack(NULL, response.size, response.data);
        taken = put != NULL;
        if (taken) {
            settle(journal, put->version);
        }
        message_free(put);
    } else if (err == NK_CONFLICT || err == NK_EXISTS) {
        journal->refused = true;
        taken = true;
    }
    journal->retry_us = taken ? 0 : nk_mono_us(journal->clock) + RETRY_US;
}

static void begin_call(struct journal *journal, Norikv__Internal__V1__ShardOp op,
                       const ProtobufCMessage *request)
{
    nk_buf_clear(&journal->request);
    nk_pack(request, &journal->request);
    journal->call = (struct nk_call){
        .callee = NK_CALLEE_LEADER,
        .shard = journal->system_shard,
        .op = op,
        .request = nk_buf_bytes(&journal->request),
        .patience_us = PATIENCE_US,
        .done = answered,
    };
    journal->calling = true;
    nk_call_begin(journal->calls, &journal->call);
}

/* A write without an answer is repeated as it was, until its outcome is known. */
uint64_t journal_tick(struct journal *journal)
{
    if (journal->calling || journal->through == journal->asked) {
        return UINT64_MAX;
    }
    if (nk_mono_us(journal->clock) < journal->retry_us) {
        return journal->retry_us;
    }
    if (journal->written.size == 0) {
        journal->sent = journal->asked;
        if (journal->changed) {
            journal->changed = false;
            journal->record->writer = journal->writer;
            journal->record->serial++;
            nk_pack(&journal->record->base, &journal->written);
        }
    }
    ProtobufCBinaryData name = {sizeof key - 1, (uint8_t *)key};
    if (journal->written.size == 0 || journal->refused) {
        Norikv__V1__GetRequest get = NORIKV__V1__GET_REQUEST__INIT;
        get.key = name;
        begin_call(journal, NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_GET, &get.base);
        return UINT64_MAX;
    }
    Norikv__V1__Version version = NORIKV__V1__VERSION__INIT;
    version.term = journal->term;
    version.index = journal->index;
    Norikv__V1__PutRequest put = NORIKV__V1__PUT_REQUEST__INIT;
    put.key = name;
    put.value = (ProtobufCBinaryData){journal->written.size, journal->written.data};
    put.if_match = &version;
    begin_call(journal, NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_PUT, &put.base);
    return UINT64_MAX;
}
