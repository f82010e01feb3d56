#include "services/shardhost/replica/write_response.h"

#include <inttypes.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/text.h"
#include "proto/frame.h"
#include "proto/norikv/internal/v1/backup.pb-c.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "services/shardhost/replica/scheduler.h"

/* The gRPC status codes of the failed operations of a transaction. */
#define GRPC_INVALID_ARGUMENT    3
#define GRPC_ALREADY_EXISTS      6
#define GRPC_FAILED_PRECONDITION 9

#define MESSAGE_SIZE             ((size_t)128)

/* The response to one operation on a key. */
union op_response {
    ProtobufCMessage base;
    Norikv__V1__PutResponse put;
    Norikv__V1__DeleteResponse delete;
    Norikv__V1__IncrementResponse increment;
    Norikv__V1__CheckResponse check;
    Norikv__V1__TouchResponse touch;
};

/* An OpResult and the storage for the fields that it points to. */
struct txn_result {
    Norikv__V1__OpResult result;
    union op_response response;
    Norikv__V1__Version version;
    char message[MESSAGE_SIZE];
};

static void send_reply(const struct request *write, enum nk_err err, const char *message,
                       const ProtobufCMessage *response)
{
    replies_add(write->replica->host->replies, write->caller, err, message, response);
}

static Norikv__V1__Version version_message(struct lsm_sequence sequence)
{
    Norikv__V1__Version version = NORIKV__V1__VERSION__INIT;
    version.term = sequence.term;
    version.index = sequence.index;
    return version;
}

static void describe_failure(const struct kv_op_result *op, char out_message[static MESSAGE_SIZE])
{
    struct nk_text text;
    nk_text_init(&text, out_message, MESSAGE_SIZE);
    switch (op->status) {
    case KV_STATUS_OK:
        break;
    case KV_STATUS_MISMATCH:
        nk_text_printf(
            &text, "version mismatch: expected %" PRIu64 ".%" PRIu64 ", found %" PRIu64 ".%" PRIu64,
            op->expected.term, op->expected.index, op->found.term, op->found.index);
        break;
    case KV_STATUS_EXISTS:
        nk_text_printf(&text, "key exists: version %" PRIu64 ".%" PRIu64, op->found.term,
                       op->found.index);
        break;
    case KV_STATUS_MISSING:
        nk_text_add(&text, "the key does not exist");
        if (op->type == KV_KEY_PUT) {
            nk_text_add(&text, "; a put with keep_ttl creates a key only if it specifies a TTL");
        }
        break;
    case KV_STATUS_NOT_INTEGER:
        nk_text_add(&text,
                    "the value is not a signed 64-bit decimal integer without spaces or newlines");
        break;
    case KV_STATUS_OVERFLOW:
        nk_text_add(&text, "the increment would overflow a signed 64-bit integer");
        break;
    case KV_STATUS_TOO_LARGE:
        nk_text_printf(&text, "the values of the keys that a transaction touches exceed %zu bytes",
                       KV_TOUCHED_BYTES_MAX);
        break;
    }
}

/* Builds the response to an operation that took effect, and makes it the result of *out. `written`
 * is the version of the command. */
static void describe_success(const struct kv_op_result *op, struct lsm_sequence written,
                             struct txn_result *out)
{
    union op_response *out_response = &out->response;
    Norikv__V1__OpResult *out_result = &out->result;
    Norikv__V1__Version *version = &out->version;
    *version = version_message(op->type == KV_KEY_TOUCH ? op->found : written);
    switch (op->type) {
    case KV_KEY_PUT:
        norikv__v1__put_response__init(&out_response->put);
        out_response->put.version = version;
        out_result->result_case = NORIKV__V1__OP_RESULT__RESULT_PUT;
        out_result->put = &out_response->put;
        break;
    case KV_KEY_DELETE:
        norikv__v1__delete_response__init(&out_response->delete);
        out_response->delete.version = version;
        out_response->delete.tombstoned = op->tombstoned;
        out_result->result_case = NORIKV__V1__OP_RESULT__RESULT_DELETE;
        out_result->delete_ = &out_response->delete;
        break;
    case KV_KEY_INCREMENT:
        norikv__v1__increment_response__init(&out_response->increment);
        out_response->increment.version = version;
        out_response->increment.value = op->counter;
        out_response->increment.ttl_ms = op->ttl_ms;
        out_result->result_case = NORIKV__V1__OP_RESULT__RESULT_INCREMENT;
        out_result->increment = &out_response->increment;
        break;
    case KV_KEY_CHECK:
        norikv__v1__check_response__init(&out_response->check);
        out_result->result_case = NORIKV__V1__OP_RESULT__RESULT_CHECK;
        out_result->check = &out_response->check;
        break;
    case KV_KEY_TOUCH:
        norikv__v1__touch_response__init(&out_response->touch);
        out_response->touch.version = version->index != 0 ? version : NULL;
        out_result->result_case = NORIKV__V1__OP_RESULT__RESULT_TOUCH;
        out_result->touch = &out_response->touch;
        break;
    }
}

/* Returns the result of a command on a single key as the result of its only operation. */
static struct kv_op_result only_op_of(const struct request *write, const struct kv_result *result)
{
    if (result->op_count > 0) {
        return result->ops[0];
    }
    bool is_put = write->op == NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_PUT;
    bool is_touch = write->op == NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_TOUCH;
    bool expects_version = result->expected.term != 0 || result->expected.index != 0;
    return (struct kv_op_result){
        .type = is_put     ? KV_KEY_PUT
                : is_touch ? KV_KEY_TOUCH
                           : KV_KEY_DELETE,
        .status = result->err == NK_OK       ? KV_STATUS_OK
                  : result->err == NK_EXISTS ? KV_STATUS_EXISTS
                  : expects_version          ? KV_STATUS_MISMATCH
                                             : KV_STATUS_MISSING,
        .expected = result->expected,
        .found = is_touch && result->err == NK_OK ? result->version : result->found,
        .tombstoned = result->tombstoned,
    };
}

static void respond_to_single_op(const struct request *write, const struct kv_result *result)
{
    struct kv_op_result op = only_op_of(write, result);
    struct txn_result only;
    if (result->err == NK_OK) {
        describe_success(&op, result->version, &only);
        send_reply(write, NK_OK, NULL, &only.response.base);
    } else {
        describe_failure(&op, only.message);
        send_reply(write, result->err, only.message, NULL);
    }
}

/* A transaction that did not succeed is not an error, because its response has the details. */
void write_response_send_txn(const struct request *write, const struct kv_result *result)
{
    struct txn_result *storage = nk_alloc_zero(result->op_count, sizeof *storage);
    Norikv__V1__OpResult *results[NK_TXN_OPS_MAX];
    Norikv__V1__Version version = version_message(result->version);
    Norikv__V1__TxnResponse response = NORIKV__V1__TXN_RESPONSE__INIT;
    response.succeeded = result->err == NK_OK;
    response.version = response.succeeded && version.index != 0 ? &version : NULL;
    response.results = results;
    response.n_results = result->op_count;
    for (size_t i = 0; i < result->op_count; i++) {
        const struct kv_op_result *op = &result->ops[i];
        results[i] = &storage[i].result;
        norikv__v1__op_result__init(results[i]);
        if (response.succeeded) {
            describe_success(op, result->version, &storage[i]);
            continue;
        }
        storage[i].version = version_message(op->found);
        results[i]->current_version = &storage[i].version;
        if (op->status != KV_STATUS_OK) {
            describe_failure(op, storage[i].message);
            results[i]->message = storage[i].message;
            results[i]->code = op->status == KV_STATUS_EXISTS      ? GRPC_ALREADY_EXISTS
                               : op->status == KV_STATUS_TOO_LARGE ? GRPC_INVALID_ARGUMENT
                                                                   : GRPC_FAILED_PRECONDITION;
        }
    }
    send_reply(write, NK_OK, NULL, &response.base);
    nk_free(storage);
}

/* Returns NULL unless `err` means that the shard is closed. */
static const char *closed_shard_text(enum nk_err err)
{
    return err == NK_RESTORING          ? SHARD_RESTORING_TEXT
           : err == NK_AWAITING_RESTORE ? SHARD_AWAITING_RESTORE_TEXT
                                        : NULL;
}

static void respond_to_restore(const struct request *write, const struct kv_result *result)
{
    Norikv__Internal__V1__RestoreOutcome outcome = NORIKV__INTERNAL__V1__RESTORE_OUTCOME__INIT;
    outcome.written = result->written;
    const char *message = result->err == NK_CONFLICT
                              ? "an operator has accepted the shard, or it is reserved for a "
                                "different restore operation"
                              : closed_shard_text(result->err);
    send_reply(write, result->err, message, &outcome.base);
}

void write_response_send_query(const struct request *request, struct kv_query *query)
{
    Norikv__Internal__V1__KeyspaceResponse *response = kv_query_response(query);
    response->raft_term = request->replica->term;
    send_reply(request, NK_OK, NULL, &response->base);
}

void write_response_end_deletion(struct replica *replica, const struct kv_result *result)
{
    NK_LIST_FOR_EACH_SAFE (struct pending, pending, &replica->requests.awaiting_deletion, link) {
        if (pending->keyspace_id != result->keyspace_id) {
            continue;
        }
        if (!request_is_write(&pending->request)) {
            replica_resume_read(replica, pending);
            continue;
        }
        struct nk_arena arena;
        nk_arena_init(&arena, NK_KIB, 0);
        Norikv__Internal__V1__KeyspaceResponse *response =
            (void *)nk_unpack(&norikv__internal__v1__keyspace_response__descriptor,
                              nk_buf_bytes(&pending->response), &arena);
        if (kv_complete_deletion_response(result->keyspace, response)) {
            response->raft_term = replica->term;
            send_reply(&pending->request, NK_OK, NULL, &response->base);
        } else {
            send_reply(&pending->request, NK_TIMEOUT,
                       "COMMIT_TIMEOUT: the shard was restored or recovered during the deletion",
                       NULL);
        }
        nk_arena_deinit(&arena);
        pending_free(&replica->host->pending, &pending);
    }
}

void write_response_send(const struct request *write, const struct kv_result *result)
{
    if (write->op == NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_RESTORE) {
        respond_to_restore(write, result);
    } else if (result->keyspace_progress == KV_KEYSPACE_POSTPONED) {
        struct request again = *write;
        again.bytes = result->keyspace_request;
        again.awaited_resources &= ~(1u << SCHEDULER_LOG);
        scheduler_enqueue(&again, SCHEDULER_LOG);
    } else if (result->keyspace != NULL) {
        struct kv_query *query = kv_query_of_write(write->replica->kv, result->keyspace);
        if (result->keyspace_progress == KV_KEYSPACE_DELETION_STARTED) {
            struct pending *waiting = replica_await_deletion(write, result->keyspace_id);
            pending_keep_response(&write->replica->host->pending, waiting,
                                  &kv_query_response(query)->base);
        } else {
            write_response_send_query(write, query);
        }
        kv_query_close(&query);
    } else if (result->err == NK_INVALID) {
        send_reply(write, NK_INVALID, "idempotency_key was already used with a different request",
                   NULL);
    } else if (closed_shard_text(result->err) != NULL) {
        send_reply(write, result->err, closed_shard_text(result->err), NULL);
    } else {
        NK_ASSERT(result->err == NK_OK || result->err == NK_CONFLICT || result->err == NK_EXISTS);
        bool is_txn = write->op == NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_TXN;
        (is_txn ? write_response_send_txn : respond_to_single_op)(write, result);
    }
}
