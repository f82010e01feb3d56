#include "services/ctl/client/batcher.h"

#include <poll.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/limits.h"
#include "common/base/map.h"
#include "common/base/units.h"
#include "common/data_json/data_json.h"
#include "common/env_posix/env_posix.h"
#include "proto/frame.h"
#include "services/ctl/client/clock.h"
#include "services/ctl/client/interrupt.h"
#include "services/ctl/client/retry_window.h"

/* The packed size of a batch that has more than one operation. */
#define BATCH_BYTES_MAX         ((size_t)(512 * NK_KIB))

/* The values of a batch of gets are held in memory until the batch is complete. */
#define BATCH_GETS_MAX          ((size_t)100)
#define RESPONSES_BYTES_MAX     (2 * BATCH_GETS_MAX * NK_VALUE_BYTES_MAX)

#define ARENA_CHUNK_BYTES       ((size_t)(256 * NK_KIB))

/* Two 64-bit numbers in hexadecimal, and a NUL. */
#define IDEMPOTENCY_KEY_BYTES   33

/* The packed size of `retry_until_ms`. */
#define RETRY_UNTIL_BYTES       7

/* The status of a get whose value did not fit into the response. */
#define GRPC_RESOURCE_EXHAUSTED 8

#define GRPC_UNAVAILABLE        14

struct queued_op {
    uint64_t tag;
    Norikv__V1__Op *op;
    uint64_t batch_number;

    /* The later put of the same key and batch that is sent instead of this put, or NULL. */
    const struct queued_op *replacement;

    /* The result of the latest attempt. The operation is sent again unless it is complete. */
    enum client_result result;
    const Norikv__V1__OpResult *response;
    const char *message;
    bool is_complete;

    /* Set once the outcome of any attempt was unknown. */
    bool may_be_applied;

    /* The local time at which the retry window of a write ends, or 0 if it has no window. */
    uint64_t window_end_us;
};

struct batch {
    struct queued_op ops[NK_BATCH_OPS_MAX];
    size_t count;
    size_t packed_bytes;

    /* The memory of the operations' messages. */
    struct nk_arena arena;
};

struct ctl_batcher {
    struct client client;
    struct client_pipeline *pipeline;
    ctl_op_done_fn *done;
    void *ctx;

    /* A ring. The batches from number `finished` up to `filling` have been sent, and batch
     * `filling` receives new operations. */
    struct batch batches[CLIENT_PIPELINE_DEPTH];
    uint64_t finished;
    uint64_t filling;

    /* Maps each key that has an unfinished write to the struct queued_op of its latest write. */
    struct nk_map written_keys;

    /* An idempotency key consists of `session` and a sequence number. */
    uint64_t session;
    uint64_t sequence;
    bool omits_idempotency_keys;
    bool stops_on_interrupt;

    /* Set after a write has failed. */
    bool is_stopped;

    /* Set after the retries of a batch have timed out. The remaining batches are not retried, so
     * that the command does not wait for the timeout several times. */
    bool has_timed_out;

    /* The responses to the oldest batch. */
    struct nk_arena responses;
    struct nk_buf scratch;
};

/* The client must not resend a batch by itself, because the batcher has to know which writes may
 * have been applied. */
static const struct client_method batch_method = {
    .path = "/norikv.v1.Kv/Batch",
    .response = &norikv__v1__batch_response__descriptor,
    .at_most_once = true,
    .is_resent_by_caller = true,
};

static struct batch *batch_at(struct ctl_batcher *batcher, uint64_t number)
{
    return &batcher->batches[number % CLIENT_PIPELINE_DEPTH];
}

static bool is_write(const Norikv__V1__Op *op)
{
    return op->op_case != NORIKV__V1__OP__OP_GET;
}

static struct nk_bytes key_of(const Norikv__V1__Op *op)
{
    switch (op->op_case) {
    case NORIKV__V1__OP__OP_PUT:
        return nk_bytes_of_binary(op->put->key);
    case NORIKV__V1__OP__OP_DELETE:
        return nk_bytes_of_binary(op->delete_->key);
    default:
        NK_ASSERT(op->op_case == NORIKV__V1__OP__OP_GET);
        return nk_bytes_of_binary(op->get->key);
    }
}

struct ctl_batcher *ctl_batcher_open(const struct client *client, ctl_op_done_fn *done, void *ctx)
{
    struct ctl_batcher *batcher = nk_alloc_zero(1, sizeof *batcher);
    nk_arena_init(&batcher->responses, ARENA_CHUNK_BYTES, RESPONSES_BYTES_MAX);
    batcher->client = *client;
    batcher->client.arena = &batcher->responses;
    batcher->pipeline = client_pipeline_open(&batcher->client, &batch_method);
    batcher->done = done;
    batcher->ctx = ctx;
    batcher->session = env_posix_random_seed();
    nk_map_init(&batcher->written_keys);
    for (size_t i = 0; i < CLIENT_PIPELINE_DEPTH; i++) {
        nk_arena_init(&batcher->batches[i].arena, ARENA_CHUNK_BYTES, 0);
    }
    return batcher;
}

void ctl_batcher_omit_idempotency_keys(struct ctl_batcher *batcher)
{
    batcher->omits_idempotency_keys = true;
}

void ctl_batcher_stop_on_interrupt(struct ctl_batcher *batcher)
{
    batcher->stops_on_interrupt = true;
}

/* ---- Attempts ---- */

/* A request with the operations of a batch that are not complete. */
struct batch_attempt {
    Norikv__V1__BatchRequest request;
    Norikv__V1__Op *ops[NK_BATCH_OPS_MAX];
    struct queued_op *queued[NK_BATCH_OPS_MAX];
};

static void prepare_attempt(struct batch *batch, struct batch_attempt *attempt)
{
    size_t count = 0;
    for (size_t i = 0; i < batch->count; i++) {
        struct queued_op *queued = &batch->ops[i];
        if (!queued->is_complete && queued->replacement == NULL) {
            attempt->queued[count] = queued;
            attempt->ops[count++] = queued->op;
        }
    }
    attempt->request = (Norikv__V1__BatchRequest)NORIKV__V1__BATCH_REQUEST__INIT;
    attempt->request.ops = attempt->ops;
    attempt->request.n_ops = count;
}

/* Starts a new retry window for each write that cannot have been applied yet. Returns false and
 * sets `reason` if the cluster's time is unavailable. */
static bool open_retry_windows(const struct ctl_batcher *batcher, const struct client *client,
                               const struct batch_attempt *attempt, struct nk_text *reason)
{
    if (batcher->omits_idempotency_keys || !is_write(attempt->ops[0])) {
        return true;
    }

    /* The retries of a batch start only when those of the earlier batches have ended. */
    struct ctl_retry_window window = {.duration_ms = 2 * batcher->client.timeout_ms};
    if (!ctl_retry_window_open(client, &window, reason)) {
        return false;
    }
    for (size_t i = 0; i < attempt->request.n_ops; i++) {
        Norikv__V1__Op *op = attempt->ops[i];
        uint64_t *until_ms = op->op_case == NORIKV__V1__OP__OP_PUT ? &op->put->retry_until_ms
                                                                   : &op->delete_->retry_until_ms;
        if (!attempt->queued[i]->may_be_applied) {
            *until_ms = window.until_ms;
            attempt->queued[i]->window_end_us = window.end_us;
        }
    }
    return true;
}

/* Returns whether a write that may have been applied can no longer be retried at `time_us`. */
static bool has_window_ended(const struct batch_attempt *attempt, uint64_t time_us)
{
    for (size_t i = 0; i < attempt->request.n_ops; i++) {
        const struct queued_op *queued = attempt->queued[i];
        if (queued->may_be_applied && queued->window_end_us != 0 &&
            queued->window_end_us <= time_us) {
            return true;
        }
    }
    return false;
}

static void record_result(struct queued_op *queued, enum client_result result, const char *message)
{
    queued->result = result;
    queued->message = message;
    queued->is_complete = !client_result_is_transient(result);
    queued->may_be_applied |= result == CLIENT_UNKNOWN && is_write(queued->op);
}

/* Applies the error of a call to all of its operations. */
static void record_failed_call(struct ctl_batcher *batcher, const struct batch_attempt *attempt,
                               enum client_result result, const char *error)
{
    char *message = strcpy(nk_arena_alloc(&batcher->responses, strlen(error) + 1), error);
    for (size_t i = 0; i < attempt->request.n_ops; i++) {
        /* A failed precondition of the whole call does not refer to any operation's condition. */
        record_result(attempt->queued[i], result == CLIENT_CONDITION ? CLIENT_REJECTED : result,
                      message);
    }
}

/* Returns true if the response was full, in which case the remaining gets must be sent again. */
static bool record_response(struct ctl_batcher *batcher, const struct batch_attempt *attempt,
                            const Norikv__V1__BatchResponse *response)
{
    if (response->n_results != attempt->request.n_ops) {
        record_failed_call(batcher, attempt, CLIENT_UNKNOWN,
                           "the node returned the wrong number of results");
        return false;
    }
    bool is_full = false;
    bool has_success = false;
    for (size_t i = 0; i < response->n_results; i++) {
        const Norikv__V1__OpResult *op_result = response->results[i];
        struct queued_op *queued = attempt->queued[i];
        enum client_result result = client_result_of_status(op_result->code, op_result->message);
        if (result == CLIENT_REJECTED && op_result->code == GRPC_RESOURCE_EXHAUSTED &&
            !is_write(queued->op)) {
            result = CLIENT_UNAVAILABLE;
            is_full = true;
        }
        if (result == CLIENT_REJECTED && ctl_retry_window_handle_error(op_result->message) &&
            !queued->may_be_applied) {
            result = CLIENT_UNAVAILABLE;
        }
        has_success |= result == CLIENT_OK;
        record_result(queued, result, op_result->message);
        queued->response = op_result;
    }

    /* The address is evidently correct, so refused connections now indicate a restart. */
    batcher->client.connect_ms = batcher->client.timeout_ms;
    return is_full && has_success;
}

/* Returns whether the last response reported that the gateway cannot reach a shard. */
static bool has_unavailable_op(const struct batch_attempt *attempt)
{
    for (size_t i = 0; i < attempt->request.n_ops; i++) {
        const Norikv__V1__OpResult *response = attempt->queued[i]->response;
        if (response != NULL && response->code == GRPC_UNAVAILABLE) {
            return true;
        }
    }
    return false;
}

/* Receives the response to the oldest batch, and retries its operations until they are complete or
 * the timeout expires. */
static void complete_batch(struct ctl_batcher *batcher, struct batch *batch)
{
    char error[CLIENT_ERROR_BYTES_MAX];
    struct nk_text reason;
    nk_text_init(&reason, error, sizeof error);
    uint64_t started_us = ctl_now_us();
    struct batch_attempt attempt;
    prepare_attempt(batch, &attempt);
    ProtobufCMessage *response = NULL;
    enum client_result result = client_pipeline_receive(batcher->pipeline, &response, &reason);
    for (uint64_t retries = 0;; retries++) {
        uint64_t pause_ms = client_backoff_ms(retries);
        if (result != CLIENT_OK) {
            record_failed_call(batcher, &attempt, result, error);
        } else if (record_response(batcher, &attempt, (Norikv__V1__BatchResponse *)response)) {
            started_us = ctl_now_us();
            pause_ms = 0;
        }
        prepare_attempt(batch, &attempt);
        if (attempt.request.n_ops == 0) {
            return;
        }
        struct client client = batcher->client;
        uint64_t elapsed_ms = (ctl_now_us() - started_us) / NK_US_PER_MS + pause_ms;
        uint64_t limit_ms =
            result == CLIENT_UNAVAILABLE && retries > 0 ? client.connect_ms : client.timeout_ms;
        batcher->has_timed_out |=
            elapsed_ms >= limit_ms || (batcher->stops_on_interrupt && ctl_is_interrupted()) ||
            has_window_ended(&attempt, ctl_now_us() + pause_ms * NK_US_PER_MS);
        if (batcher->has_timed_out) {
            return;
        }
        (void)poll(NULL, 0, (int)pause_ms);

        /* After a failure of the whole call, the client has already failed over if necessary. */
        if (result == CLIENT_OK && has_unavailable_op(&attempt)) {
            client_select_next_node(&client);
        }
        client.timeout_ms = client_attempt_timeout_ms(&client, client.timeout_ms - elapsed_ms);
        result =
            open_retry_windows(batcher, &client, &attempt, &reason)
                ? client_call(&client, &batch_method, &attempt.request.base, &response, &reason)
                : CLIENT_UNAVAILABLE;
    }
}

/* ---- The ring of batches ---- */

/* Reports the outcomes of a batch and empties it. */
static void report_batch(struct ctl_batcher *batcher, struct batch *batch)
{
    for (size_t i = 0; i < batch->count; i++) {
        struct queued_op *queued = &batch->ops[i];
        const struct queued_op *sent = queued;
        while (sent->replacement != NULL) {
            sent = sent->replacement;
        }

        /* A replayed idempotency key returns the original result, so only a success or a failed
         * condition settles an earlier attempt whose outcome was unknown. */
        bool is_settled = sent->result == CLIENT_OK || sent->result == CLIENT_CONDITION;
        const struct ctl_op_outcome outcome = {
            .tag = queued->tag,
            .key = key_of(queued->op),
            .result = !is_settled && sent->may_be_applied ? CLIENT_UNKNOWN : sent->result,
            .response = sent->response,
            .message = sent->message,
            .was_repeated = sent->may_be_applied,
        };
        if (is_write(queued->op)) {
            (void)nk_map_remove(&batcher->written_keys, outcome.key);
            batcher->is_stopped |= !is_settled;
        }
        batcher->done(batcher->ctx, &outcome);
    }
    batch->count = 0;
    batch->packed_bytes = 0;
    nk_arena_reset(&batch->arena);
    nk_arena_reset(&batcher->responses);
}

static void finish_oldest_batch(struct ctl_batcher *batcher)
{
    struct batch *batch = batch_at(batcher, batcher->finished++);
    complete_batch(batcher, batch);
    report_batch(batcher, batch);
}

void ctl_batcher_wait(struct ctl_batcher *batcher)
{
    while (batcher->finished < batcher->filling) {
        finish_oldest_batch(batcher);
    }
}

/* Sends the batch that is being filled, and makes sure that the next batch in the ring is free. */
static void send_batch(struct ctl_batcher *batcher)
{
    char error[CLIENT_ERROR_BYTES_MAX];
    struct nk_text reason;
    nk_text_init(&reason, error, sizeof error);
    struct batch *batch = batch_at(batcher, batcher->filling);
    struct batch_attempt attempt;
    prepare_attempt(batch, &attempt);
    if (!open_retry_windows(batcher, &batcher->client, &attempt, &reason)) {
        /* The batch fails without being sent, after the earlier batches have been reported. */
        batcher->has_timed_out = true;
        ctl_batcher_wait(batcher);
        record_failed_call(batcher, &attempt, CLIENT_UNAVAILABLE, error);
        report_batch(batcher, batch);
        batcher->finished = ++batcher->filling;
        return;
    }
    batcher->filling++;
    client_pipeline_send(batcher->pipeline, &attempt.request.base);
    if (batcher->filling - batcher->finished == CLIENT_PIPELINE_DEPTH) {
        finish_oldest_batch(batcher);
    }
}

/* Orders a write after the unfinished write of the same key, if there is one. Returns the earlier
 * write if `op` can replace it. */
static struct queued_op *order_write(struct ctl_batcher *batcher, const Norikv__V1__Op *op)
{
    struct queued_op *earlier = nk_map_get(&batcher->written_keys, key_of(op));
    if (earlier == NULL) {
        return NULL;
    }
    uint64_t batch_number = earlier->batch_number;
    if (batch_number == batcher->filling) {
        if (op->op_case == NORIKV__V1__OP__OP_PUT && op->put->if_match == NULL) {
            return earlier;
        }
        send_batch(batcher);
    }
    while (batcher->finished <= batch_number) {
        finish_oldest_batch(batcher);
    }
    return NULL;
}

static char *new_idempotency_key(struct ctl_batcher *batcher, struct nk_arena *arena)
{
    struct nk_text key;
    nk_text_init(&key, nk_arena_alloc(arena, IDEMPOTENCY_KEY_BYTES), IDEMPOTENCY_KEY_BYTES);
    nk_text_add_hex(&key, batcher->session, 16);
    nk_text_add_hex(&key, batcher->sequence++, 16);
    return key.data;
}

bool ctl_batcher_add(struct ctl_batcher *batcher, const Norikv__V1__Op *op, uint64_t tag)
{
    nk_buf_clear(&batcher->scratch);
    nk_pack(&op->base, &batcher->scratch);
    size_t packed_bytes = batcher->scratch.size + IDEMPOTENCY_KEY_BYTES + RETRY_UNTIL_BYTES;
    struct batch *batch = batch_at(batcher, batcher->filling);
    bool is_full = batch->count == (is_write(op) ? NK_BATCH_OPS_MAX : BATCH_GETS_MAX) ||
                   (batch->count > 0 && batch->packed_bytes + packed_bytes > BATCH_BYTES_MAX);
    if (is_full && !batcher->is_stopped) {
        send_batch(batcher);
    }
    struct queued_op *replaced =
        is_write(op) && !batcher->is_stopped ? order_write(batcher, op) : NULL;
    if (batcher->is_stopped) {
        return false;
    }

    batch = batch_at(batcher, batcher->filling);
    Norikv__V1__Op *copy = (Norikv__V1__Op *)nk_unpack(
        &norikv__v1__op__descriptor, nk_buf_bytes(&batcher->scratch), &batch->arena);
    NK_ASSERT(copy != NULL);
    struct queued_op *queued = &batch->ops[batch->count++];
    *queued = (struct queued_op){
        .tag = tag,
        .op = copy,
        .batch_number = batcher->filling,
        .result = CLIENT_UNAVAILABLE,
        .message = "not sent because an earlier write failed",
    };
    batch->packed_bytes += packed_bytes;
    if (is_write(copy)) {
        char **key = copy->op_case == NORIKV__V1__OP__OP_PUT ? &copy->put->idempotency_key
                                                             : &copy->delete_->idempotency_key;
        if (!batcher->omits_idempotency_keys) {
            *key = new_idempotency_key(batcher, &batch->arena);
        }
        (void)nk_map_put(&batcher->written_keys, key_of(copy), queued);
    }
    if (replaced != NULL) {
        replaced->replacement = queued;
    }
    return true;
}

void ctl_batcher_close(struct ctl_batcher **batcher_pointer)
{
    struct ctl_batcher *batcher = *batcher_pointer;
    if (batch_at(batcher, batcher->filling)->count > 0 && !batcher->is_stopped) {
        send_batch(batcher);
    }
    ctl_batcher_wait(batcher);

    /* This batch is empty unless the batcher stopped before it could be sent. */
    report_batch(batcher, batch_at(batcher, batcher->filling));

    client_pipeline_close(&batcher->pipeline);
    for (size_t i = 0; i < CLIENT_PIPELINE_DEPTH; i++) {
        nk_arena_deinit(&batcher->batches[i].arena);
    }
    nk_map_deinit(&batcher->written_keys);
    nk_arena_deinit(&batcher->responses);
    nk_buf_deinit(&batcher->scratch);
    nk_free(batcher);
    *batcher_pointer = NULL;
}
