/* Serves Kv.Pipeline, which carries many calls on one stream. Each call becomes an ordinary
 * gateway_request with its own charge, so it is authorized, limited and counted like a unary call.
 *
 * A stream belongs to its worker. The event loop only encodes the result of a call and queues the
 * call. The worker then moves the result and its memory from the call to the stream.
 *
 * gRPC extends a stream's flow control window only while the server is receiving, so a stream that
 * stops receiving makes its client wait. can_receive states when that happens. */

#include "services/gateway/grpc/internal.h"

#include <grpc/byte_buffer.h>
#include <stdlib.h>

#include "common/base/alloc.h"
#include "common/base/limits.h"
#include "common/service/version.h"
#include "services/gateway/grpc/batch.h"
#include "services/gateway/request/pipeline_calls.h"
#include "services/gateway/request/status.h"

/* Small results share a message until it has this size. */
#define MESSAGE_BYTES (2 * NK_BRIDGE_READ_BYTES)

/* A packed PipelineResponse. */
struct output {
    struct nk_list link;
    struct nk_buf message;
};

enum output_kind { OUTPUT_SMALL, OUTPUT_LARGE, OUTPUT_KIND_COUNT };

enum pipeline_state {
    PIPELINE_OPEN,

    /* The status will be sent after the last result. */
    PIPELINE_DRAINING,

    /* The status is being sent, or the stream has failed. Further results are discarded. */
    PIPELINE_FINISHED,
};

struct pipeline {
    struct frontend_call base;
    enum pipeline_state state;
    enum nk_err status_err;
    grpc_slice status_text;

    /* The links in frontend_pipelines.streams and frontend_pipelines.changed. */
    struct nk_list link;
    struct nk_list changed_link;

    /* The stream is freed when it has no calls and none of these operations is in progress. */
    struct frontend_tag received_tag;
    struct frontend_tag sent_tag;
    struct frontend_tag closed_tag;
    bool is_receiving;
    bool is_sending;
    bool is_closed;
    int canceled;
    grpc_byte_buffer *received;
    grpc_byte_buffer *sent;

    /* The calls in progress. `recent_count` counts those that have arrived in the current period,
     * which ends with each call of frontend_pipelines_check. */
    struct nk_list calls;
    uint64_t period;
    size_t recent_count;

    /* The unsent messages. The two queues are served alternately, so that a backlog of large values
     * does not delay the other results. */
    struct nk_list outputs[OUTPUT_KIND_COUNT];
    enum output_kind last_kind;

    /* The memory of the unsent messages, and of the message that is being sent. */
    size_t queued_bytes;
    size_t sending_bytes;
    bool has_sent_metadata;

    /* Whether a call has been rejected since the last message was sent. */
    bool has_rejection;
};

struct pipelined_call {
    struct pipeline *pipeline;
    struct nk_list link;

    /* The link in frontend_pipelines.completed. */
    struct nk_mpsc_node completed_node;
    struct nk_charge charge;
    struct gateway_request request;
    uint64_t period;
    bool is_canceled;

    /* Set if the client has canceled the call. Its result is then replaced with an error. */
    bool is_canceled_by_client;

    /* The ID and the operation of the call. Its `request` field refers to `message`. */
    struct pipeline_call header;

    /* A packed PipelineResponse with the result. */
    struct nk_buf result;
    uint8_t message[];
};

static_assert(sizeof(struct pipelined_call) < GATEWAY_REQUEST_BYTES - GATEWAY_SMALL_RESPONSE_BYTES,
              "the fixed cost must cover a call");

static struct gateway *gateway_of(const struct pipeline *pipeline)
{
    return pipeline->base.worker->frontend->gateway;
}

/* Schedules update_pipeline for the start of the worker's next iteration. */
static void mark_changed(struct pipeline *pipeline)
{
    if (!nk_list_linked(&pipeline->changed_link)) {
        nk_list_append(&pipeline->base.worker->pipelines.changed, &pipeline->changed_link);
    }
}

/* ---- Results ---- */

static void free_output(struct output *output)
{
    nk_list_remove(&output->link);
    nk_buf_deinit(&output->message);
    nk_free(output);
}

/* Queues a packed PipelineResponse, and leaves `result` empty. Concatenated protobuf messages are
 * merged, so small results only have to be appended to each other. */
static void queue_result(struct pipeline *pipeline, struct nk_buf *result)
{
    enum output_kind kind = result->size < MESSAGE_BYTES ? OUTPUT_SMALL : OUTPUT_LARGE;
    struct nk_list *queue = &pipeline->outputs[kind];
    struct output *last =
        nk_list_empty(queue) ? NULL : NK_CONTAINER_OF(queue->prev, struct output, link);
    NK_ASSERT(queue->prev != NULL);
    if (last != NULL && last->message.size < MESSAGE_BYTES) {
        pipeline->queued_bytes -= last->message.capacity;
        nk_buf_append(&last->message, nk_buf_bytes(result));
        nk_buf_deinit(result);
    } else {
        last = nk_alloc(sizeof *last);
        last->message = *result;
        nk_buf_init(result);
        nk_list_init(&last->link);
        nk_list_append(queue, &last->link);
    }
    pipeline->queued_bytes += last->message.capacity;
}

static void charge_output(struct pipeline *pipeline)
{
    pipeline->base.unsent_bytes = pipeline->queued_bytes + pipeline->sending_bytes;
    nk_charge_set_output(&pipeline->base.stream.charge, pipeline->base.unsent_bytes);
}

static void queue_error(struct pipeline *pipeline, uint64_t id, enum nk_err err, const char *text)
{
    struct nk_buf result = {0};
    pipeline_write_error(&result, id, gateway_status_of(err)->grpc, text);
    queue_result(pipeline, &result);
}

/* Encodes the result and queues the call. Runs on the event loop thread, or on the worker during
 * shutdown. The result of a canceled call is sent only if the call has been reclaimed. */
static void call_done(struct gateway_request *request)
{
    struct pipelined_call *call = NK_CONTAINER_OF(request, struct pipelined_call, request);
    struct frontend_worker *worker = call->pipeline->base.worker;
    if (request->err == NK_CANCELLED && request->op == GATEWAY_OP_GET) {
        gateway_request_set_error(request, NK_BUSY, GATEWAY_RECLAIMED_TEXT);
    } else if (request->err == NK_CANCELLED) {
        gateway_request_set_error(request, NK_TIMEOUT, GATEWAY_CANCELED_WRITE_TEXT);
    }
    if (request->err == NK_OK) {
        pipeline_write_response(&call->result, &call->header, request->response);
    }

    /* gRPC clients fail the whole stream if a message exceeds their default limit. */
    if (call->result.size > NK_RESPONSE_BYTES_MAX) {
        nk_buf_deinit(&call->result);
        gateway_request_set_error(request, NK_RESPONSE_FULL,
                                  "the result exceeds 4 MiB; read fewer keys in one transaction");
    }
    if (request->err != NK_OK) {
        pipeline_write_error(&call->result, call->header.id, gateway_status_of(request->err)->grpc,
                             request->text);
    }
    if (nk_mpsc_push(&worker->pipelines.completed, &call->completed_node)) {
        nk_poller_wake(&worker->poller);
    }
}

static void finish_call(struct pipelined_call *call)
{
    struct pipeline *pipeline = call->pipeline;
    nk_charge_close(&call->charge);
    if (pipeline->state != PIPELINE_FINISHED && call->is_canceled_by_client) {
        queue_error(pipeline, call->header.id, NK_CANCELLED, "the client canceled the call");
    } else if (pipeline->state != PIPELINE_FINISHED) {
        queue_result(pipeline, &call->result);
        pipeline->has_rejection |= call->request.err == NK_BUSY;
    }
    pipeline->recent_count -= call->period == pipeline->period;
    nk_list_remove(&call->link);
    nk_buf_deinit(&call->result);
    nk_free(call);
    mark_changed(pipeline);
}

static void cancel_call(struct pipelined_call *call)
{
    if (!call->is_canceled) {
        call->is_canceled = true;
        gateway_cancel(gateway_of(call->pipeline), &call->request);
    }
}

/* ---- Calls ---- */

static void start_call(struct pipeline *pipeline, const struct pipeline_call *header,
                       uint64_t now_us)
{
    struct frontend_worker *worker = pipeline->base.worker;
    if (header->op == GATEWAY_OP_NONE) {
        queue_error(pipeline, header->id, NK_UNSUPPORTED,
                    "the call has no request that this version supports");
        return;
    }
    size_t size = header->request.size;
    struct pipelined_call *call = nk_alloc_zero(1, sizeof *call + size);
    if (!nk_charge_open(&call->charge, pipeline->base.caller.account,
                        GATEWAY_REQUEST_BYTES + GATEWAY_REQUEST_COPIES * size,
                        &worker->pipelines.reclaimed)) {
        nk_free(call);
        gateway_count_rejection(gateway_of(pipeline), header->op, NK_BUSY);
        queue_error(pipeline, header->id, NK_BUSY, "OVERLOADED: " GATEWAY_REJECTED_TEXT);
        pipeline->has_rejection = true;
        return;
    }
    if (size > 0) {
        memcpy(call->message, header->request.data, size);
    }
    call->pipeline = pipeline;
    call->period = pipeline->period;
    call->header = *header;
    call->header.request = nk_bytes_of(call->message, size);
    nk_list_init(&call->link);
    nk_list_append(&pipeline->calls, &call->link);
    pipeline->recent_count++;
    pipeline->base.may_have_effect |= header->op != GATEWAY_OP_GET;

    struct gateway_request *request = &call->request;
    request->op = header->op;
    request->caller = pipeline->base.caller;
    request->message = call->header.request;
    request->deadline_us = header->timeout_ms == 0
                               ? UINT64_MAX
                               : frontend_deadline_after(now_us, header->timeout_ms * NK_US_PER_MS);
    request->done = call_done;
    request->charge = &call->charge;
    worker->has_requests |= gateway_enqueue(gateway_of(pipeline), request);
}

/* Sends the status after the results of the calls in progress, unless a status is already due. */
static void drain_pipeline(struct pipeline *pipeline, enum nk_err err, const char *text)
{
    if (pipeline->state == PIPELINE_OPEN) {
        pipeline->state = PIPELINE_DRAINING;
        pipeline->status_err = err;
        pipeline->status_text = grpc_slice_from_copied_string(text);
    }
}

static int compare_ids(const void *a, const void *b)
{
    uint64_t left = *(const uint64_t *)a;
    uint64_t right = *(const uint64_t *)b;
    return (left > right) - (left < right);
}

/* Cancels the calls that have one of the IDs, and sorts `ids`. A write that is waiting for a leader
 * could otherwise overwrite a later write of the same client. Cancellations are rare, so they
 * search the list instead of making every call maintain an index. */
static void cancel_calls_by_id(struct pipeline *pipeline, uint64_t *ids, size_t count)
{
    qsort(ids, count, sizeof *ids, compare_ids);
    NK_LIST_FOR_EACH (struct pipelined_call, call, &pipeline->calls, link) {
        if (bsearch(&call->header.id, ids, count, sizeof *ids, compare_ids) != NULL) {
            call->is_canceled_by_client = true;
            cancel_call(call);
        }
    }
}

/* Starts all calls of a PipelineRequest, or none if the message is invalid. */
static void start_calls(struct pipeline *pipeline, struct nk_bytes message)
{
    size_t count = 0;
    const char *violation = pipeline_check_request(message, &count);
    if (violation != NULL) {
        drain_pipeline(pipeline, NK_INVALID, violation);
        return;
    }
    uint64_t now_us = nk_mono_us(&pipeline->base.worker->frontend->options.clock);
    uint64_t canceled_ids[NK_BATCH_OPS_MAX];
    size_t canceled_count = 0;
    size_t position = 0;
    for (struct pipeline_call header; pipeline_next_call(message, &position, &header);) {
        if (header.cancel) {
            canceled_ids[canceled_count++] = header.id;
        } else {
            start_call(pipeline, &header, now_us);
        }
    }
    if (canceled_count > 0) {
        cancel_calls_by_id(pipeline, canceled_ids, canceled_count);
    }
    gateway_count_pipelined(gateway_of(pipeline), count - canceled_count);
}

/* ---- The stream ---- */

/* Returns false while the client does not read its results, and while the stream has as many recent
 * calls as a connection may have unary calls. Older calls do not count, because the calls to an
 * unavailable shard would otherwise block all others. The budget bounds their number. */
static bool can_receive(const struct pipeline *pipeline)
{
    const struct nk_list *small = &pipeline->outputs[OUTPUT_SMALL];
    return pipeline->state == PIPELINE_OPEN && !pipeline->is_receiving &&
           pipeline->recent_count < FRONTEND_CONNECTION_CALLS_MAX && small->next == small->prev;
}

/* Dequeues the next message and passes its memory to gRPC. Returns NULL if there is none. */
static grpc_byte_buffer *take_output(struct pipeline *pipeline)
{
    enum output_kind kind = pipeline->last_kind == OUTPUT_SMALL ? OUTPUT_LARGE : OUTPUT_SMALL;
    kind = nk_list_empty(&pipeline->outputs[kind]) ? pipeline->last_kind : kind;
    struct output *output = NK_LIST_FIRST(struct output, &pipeline->outputs[kind], link);
    if (output == NULL) {
        return NULL;
    }
    pipeline->last_kind = kind;
    pipeline->sending_bytes = output->message.capacity;
    pipeline->queued_bytes -= output->message.capacity;
    grpc_slice slice = grpc_slice_new(output->message.data, output->message.size, nk_free);
    nk_buf_init(&output->message);
    free_output(output);
    grpc_byte_buffer *buffer = grpc_raw_byte_buffer_create(&slice, 1);
    grpc_slice_unref(slice);
    return buffer;
}

/* Starts sending the next message or the status, if either is due. */
static void send_next(struct pipeline *pipeline)
{
    struct frontend_batch batch = {0};
    if (!pipeline->has_sent_metadata) {
        pipeline->has_sent_metadata = true;
        frontend_batch_send_metadata(&batch, NULL);
        pipeline->sent = frontend_copy_to_buffer((struct nk_bytes){0});
    } else {
        pipeline->sent = take_output(pipeline);
    }
    if (pipeline->sent != NULL) {
        frontend_batch_send_message(&batch, pipeline->sent);
    } else if (pipeline->state == PIPELINE_DRAINING && nk_list_empty(&pipeline->calls)) {
        pipeline->state = PIPELINE_FINISHED;
        frontend_batch_send_status(&batch, pipeline->status_err, &pipeline->status_text, NULL);
    } else {
        return;
    }

    /* Rejecting all calls of a message costs less than rejecting a few unary calls. */
    if (pipeline->has_rejection) {
        pipeline->has_rejection = false;
        frontend_call_count_rejection(&pipeline->base);
    }
    pipeline->is_sending = true;
    atomic_store_explicit(&pipeline->base.is_waiting, true, memory_order_relaxed);
    frontend_batch_start(&batch, pipeline->base.grpc, &pipeline->sent_tag);
    nk_poller_wake(&pipeline->base.worker->poller);
}

/* Starts the gRPC operations that are due, or frees the stream if nothing refers to it. */
static void update_pipeline(struct pipeline *pipeline)
{
    nk_list_remove(&pipeline->changed_link);
    if (pipeline->state != PIPELINE_FINISHED && !pipeline->is_sending) {
        send_next(pipeline);
    }
    charge_output(pipeline);
    if (can_receive(pipeline)) {
        pipeline->is_receiving = true;
        frontend_receive_message(pipeline->base.grpc, &pipeline->received, &pipeline->received_tag);
    }
    if (pipeline->is_closed && !pipeline->is_receiving && !pipeline->is_sending &&
        nk_list_empty(&pipeline->calls)) {
        nk_list_remove(&pipeline->link);
        grpc_slice_unref(pipeline->status_text);
        frontend_call_free(&pipeline->base);
    }
}

/* Cancels the calls of a stream that can send nothing more, and discards their results. */
static void abandon_pipeline(struct pipeline *pipeline)
{
    pipeline->state = PIPELINE_FINISHED;
    NK_LIST_FOR_EACH (struct pipelined_call, call, &pipeline->calls, link) {
        cancel_call(call);
    }
    for (size_t kind = 0; kind < OUTPUT_KIND_COUNT; kind++) {
        NK_LIST_FOR_EACH_SAFE (struct output, output, &pipeline->outputs[kind], link) {
            free_output(output);
        }
    }
    pipeline->queued_bytes = 0;
}

static void message_received(struct frontend_tag *tag, bool ok)
{
    /* The payload is NULL if the client has half-closed the stream or the stream has failed. */
    (void)ok;
    struct pipeline *pipeline = NK_CONTAINER_OF(tag, struct pipeline, received_tag);
    pipeline->is_receiving = false;
    if (pipeline->received == NULL) {
        drain_pipeline(pipeline, NK_OK, "");
    } else {
        frontend_call_read(&pipeline->base, pipeline->received);
        pipeline->received = NULL;
        if (pipeline->state != PIPELINE_FINISHED) {
            start_calls(pipeline, pipeline->base.message);
        }
        frontend_call_drop_message(&pipeline->base);
    }
    update_pipeline(pipeline);
}

static void message_sent(struct frontend_tag *tag, bool ok)
{
    struct pipeline *pipeline = NK_CONTAINER_OF(tag, struct pipeline, sent_tag);
    pipeline->is_sending = false;
    pipeline->sending_bytes = 0;
    atomic_store_explicit(&pipeline->base.is_waiting, false, memory_order_relaxed);
    grpc_byte_buffer_destroy(pipeline->sent);
    pipeline->sent = NULL;
    if (!ok) {
        abandon_pipeline(pipeline);
    }
    update_pipeline(pipeline);
}

static void pipeline_closed(struct frontend_tag *tag, bool ok)
{
    /* This operation always succeeds. */
    (void)ok;
    struct pipeline *pipeline = NK_CONTAINER_OF(tag, struct pipeline, closed_tag);
    pipeline->is_closed = true;
    abandon_pipeline(pipeline);
    frontend_call_finish(&pipeline->base);
    update_pipeline(pipeline);
}

static void drain_revoked_pipeline(struct frontend_call *base, enum nk_err err, const char *text)
{
    struct pipeline *pipeline = NK_CONTAINER_OF(base, struct pipeline, base);
    drain_pipeline(pipeline, err, text);
    mark_changed(pipeline);
    nk_poller_wake(&base->worker->poller);
}

/* Rejects a stream while the cluster version is older than 0.11, because its acceptance tells the
 * client that all methods of that version are available. */
static bool check_cluster_version(struct frontend_call *base)
{
    uint32_t version = gateway_cluster_version(base->worker->frontend->gateway);
    if (version == 0) {
        frontend_call_reply(base, NULL, NK_INTERRUPTED, "the gateway has not joined a cluster yet");
    } else if (version < NK_VERSION_0_11) {
        frontend_call_reply(base, NULL, NK_UNSUPPORTED,
                            "Pipeline requires cluster version 0.11; finish the upgrade");
    }
    return version >= NK_VERSION_0_11;
}

static void start_pipeline(struct frontend_call *base)
{
    if (!frontend_call_authorize(base) || !check_cluster_version(base)) {
        return;
    }
    struct pipeline *pipeline = NK_CONTAINER_OF(base, struct pipeline, base);
    pipeline->status_text = grpc_empty_slice();
    pipeline->received_tag.event = message_received;
    pipeline->sent_tag.event = message_sent;
    pipeline->closed_tag.event = pipeline_closed;
    nk_list_init(&pipeline->link);
    nk_list_init(&pipeline->changed_link);
    nk_list_init(&pipeline->calls);
    for (size_t kind = 0; kind < OUTPUT_KIND_COUNT; kind++) {
        nk_list_init(&pipeline->outputs[kind]);
    }
    nk_list_append(&base->worker->pipelines.streams, &pipeline->link);
    base->stream.carries_requests = true;
    base->revoked = drain_revoked_pipeline;
    gateway_caller_forget_proof(&base->caller);
    if (base->worker->state != FRONTEND_WORKER_SERVING) {
        drain_pipeline(pipeline, NK_INTERRUPTED, GATEWAY_STOPPING_TEXT);
    }
    frontend_receive_close(base->grpc, &pipeline->canceled, &pipeline->closed_tag);
    update_pipeline(pipeline);
}

const struct frontend_handler frontend_pipeline_handler = {
    .call_bytes = sizeof(struct pipeline),
    .start = start_pipeline,
};

/* ---- The worker's interface ---- */

void frontend_pipelines_init(struct frontend_worker *worker)
{
    struct frontend_pipelines *all = &worker->pipelines;
    nk_mpsc_init(&all->completed);
    nk_reclaim_queue_init(&all->reclaimed, worker->frontend->options.budget,
                          nk_poller_waker(&worker->poller));
    nk_list_init(&all->streams);
    nk_list_init(&all->changed);
}

void frontend_pipelines_send_results(struct frontend_worker *worker)
{
    struct frontend_pipelines *all = &worker->pipelines;
    for (struct nk_charge *charge; (charge = nk_reclaim_queue_take(&all->reclaimed)) != NULL;) {
        cancel_call(NK_CONTAINER_OF(charge, struct pipelined_call, charge));
    }
    struct nk_mpsc_node *node = nk_mpsc_take_all(&all->completed);
    while (node != NULL) {
        struct pipelined_call *call = NK_CONTAINER_OF(node, struct pipelined_call, completed_node);
        node = node->next;
        finish_call(call);
    }
    while (!nk_list_empty(&all->changed)) {
        update_pipeline(NK_LIST_FIRST(struct pipeline, &all->changed, changed_link));
    }
}

void frontend_pipelines_check(struct frontend_worker *worker)
{
    NK_LIST_FOR_EACH (struct pipeline, pipeline, &worker->pipelines.streams, link) {
        if (pipeline->recent_count >= FRONTEND_CONNECTION_CALLS_MAX) {
            mark_changed(pipeline);
            nk_poller_wake(&worker->poller);
        }
        pipeline->period++;
        pipeline->recent_count = 0;
    }
}

void frontend_pipelines_stop(struct frontend_worker *worker)
{
    NK_LIST_FOR_EACH (struct pipeline, pipeline, &worker->pipelines.streams, link) {
        drain_pipeline(pipeline, NK_INTERRUPTED, GATEWAY_STOPPING_TEXT);
        mark_changed(pipeline);
    }
}
