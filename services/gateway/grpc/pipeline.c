/* Serves Kv.Pipeline, which carries many calls on one stream. Each call becomes an ordinary
 * gateway_request with its own charge, so it is authorized, limited and counted like a unary call.
 *
 * The event loop only encodes the result of a call. The worker then moves the result and its memory
 * from the call to the stream. */

#include "services/gateway/grpc/stream.h"

#include <grpc/byte_buffer.h>
#include <stdlib.h>

#include "common/base/alloc.h"
#include "common/base/limits.h"
#include "services/gateway/request/pipeline_calls.h"
#include "services/gateway/request/status.h"

/* Small results share a message until it has this size. */
#define MESSAGE_BYTES (2 * NK_BRIDGE_READ_BYTES)

/* A packed PipelineResponse. */
struct output {
    struct frontend_message message;
    struct nk_buf packed;
};

struct pipeline {
    struct frontend_stream stream;

    /* The link in frontend_pipelines.streams. */
    struct nk_list link;

    /* `recent_count` counts the calls in progress that have arrived in the current period, which
     * ends with each call of frontend_pipelines_check. */
    uint64_t period;
    size_t recent_count;

    /* Large results have their own queue, so that a backlog of them does not delay the others. */
    struct frontend_message_queue small_results;
    struct frontend_message_queue large_results;

    /* Whether a call has been rejected since the last message was sent. */
    bool has_rejection;
};

struct pipelined_call {
    struct frontend_task task;
    struct nk_charge charge;
    struct gateway_request request;
    uint64_t period;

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

/* ---- Results ---- */

/* Queues a packed PipelineResponse, and leaves `result` empty. Concatenated protobuf messages are
 * merged, so small results only have to be appended to each other. */
static void queue_result(struct pipeline *pipeline, struct nk_buf *result)
{
    struct frontend_message_queue *queue =
        result->size < MESSAGE_BYTES ? &pipeline->small_results : &pipeline->large_results;
    struct output *last =
        nk_list_item(&queue->messages, queue->messages.prev, offsetof(struct output, message.link));
    if (last != NULL && last->packed.size < MESSAGE_BYTES) {
        nk_buf_append(&last->packed, nk_buf_bytes(result));
        nk_buf_deinit(result);
        frontend_message_resize(&last->message, last->packed.capacity);
        return;
    }
    struct output *output = nk_alloc(sizeof *output);
    *output = (struct output){{.output_bytes = result->capacity, .queue = queue}, *result};
    nk_buf_init(result);
    frontend_stream_send(&pipeline->stream, &output->message);
}

static void queue_error(struct pipeline *pipeline, uint64_t id, enum nk_err err, const char *text)
{
    struct nk_buf result = {0};
    pipeline_write_error(&result, id, gateway_status_of(err)->grpc, text);
    queue_result(pipeline, &result);
}

/* Passes the memory of a message to gRPC. */
static grpc_byte_buffer *pack_output(struct frontend_stream *stream,
                                     struct frontend_message *message)
{
    /* Rejecting all calls of a message costs less than rejecting a few unary calls. */
    struct pipeline *pipeline = NK_CONTAINER_OF(stream, struct pipeline, stream);
    if (pipeline->has_rejection) {
        pipeline->has_rejection = false;
        frontend_call_count_rejection(&stream->call);
    }
    struct nk_buf *packed = &NK_CONTAINER_OF(message, struct output, message)->packed;
    grpc_slice slice = grpc_slice_new(packed->data, packed->size, nk_free);
    nk_buf_init(packed);
    grpc_byte_buffer *buffer = grpc_raw_byte_buffer_create(&slice, 1);
    grpc_slice_unref(slice);
    return buffer;
}

static void release_output(struct frontend_stream *, struct frontend_message *message)
{
    nk_buf_deinit(&NK_CONTAINER_OF(message, struct output, message)->packed);
}

/* ---- Calls ---- */

/* Encodes the result. Runs on the event loop thread, or on the worker during shutdown. The result
 * of a canceled call is sent only if the call has been reclaimed. */
static void call_done(struct gateway_request *request)
{
    struct pipelined_call *call = NK_CONTAINER_OF(request, struct pipelined_call, request);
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
    frontend_task_complete(&call->task);
}

static void finish_call(struct frontend_task *task)
{
    struct pipelined_call *call = NK_CONTAINER_OF(task, struct pipelined_call, task);
    struct pipeline *pipeline =
        NK_CONTAINER_OF(frontend_task_stream(task), struct pipeline, stream);
    nk_charge_close(&call->charge);
    if (call->is_canceled_by_client) {
        queue_error(pipeline, call->header.id, NK_CANCELLED, "the client canceled the call");
    } else {
        queue_result(pipeline, &call->result);
        pipeline->has_rejection |= call->request.err == NK_BUSY;
    }
    pipeline->recent_count -= call->period == pipeline->period;
    nk_buf_deinit(&call->result);
    nk_free(call);
}

static void start_call(struct pipeline *pipeline, const struct pipeline_call *header,
                       uint64_t now_us)
{
    struct frontend_stream *stream = &pipeline->stream;
    if (header->op == GATEWAY_OP_NONE) {
        queue_error(pipeline, header->id, NK_UNSUPPORTED,
                    "the call has no request that this version supports");
        return;
    }
    size_t size = header->request.size;
    struct pipelined_call *call = nk_alloc_zero(1, sizeof *call + size);
    if (!nk_charge_open(&call->charge, stream->call.caller.account,
                        GATEWAY_REQUEST_BYTES + GATEWAY_REQUEST_COPIES * size,
                        &stream->call.worker->pipelines.reclaimed)) {
        nk_free(call);
        gateway_count_rejection(frontend_stream_gateway(stream), &stream->call.caller, header->op,
                                NK_BUSY);
        queue_error(pipeline, header->id, NK_BUSY, "OVERLOADED: " GATEWAY_REJECTED_TEXT);
        pipeline->has_rejection = true;
        return;
    }
    if (size > 0) {
        memcpy(call->message, header->request.data, size);
    }
    call->period = pipeline->period;
    call->header = *header;
    call->header.request = nk_bytes_of(call->message, size);
    pipeline->recent_count++;
    stream->call.may_have_effect |= header->op != GATEWAY_OP_GET;

    struct gateway_request *request = &call->request;
    request->op = header->op;
    request->caller = stream->call.caller;
    request->message = call->header.request;
    request->deadline_us = header->timeout_ms == 0
                               ? UINT64_MAX
                               : frontend_deadline_after(now_us, header->timeout_ms * NK_US_PER_MS);
    request->done = call_done;
    request->charge = &call->charge;
    frontend_stream_submit(stream, &call->task, request, finish_call);
}

/* Cancels the calls that have one of the IDs, and sorts `ids`. A write that is waiting for a leader
 * could otherwise overwrite a later write of the same client. Cancellations are rare, so they
 * search the list instead of making every call maintain an index. */
static void cancel_calls_by_id(struct frontend_stream *stream, uint64_t *ids, size_t count)
{
    qsort(ids, count, sizeof *ids, nk_compare_u64);
    NK_LIST_FOR_EACH (struct pipelined_call, call, &stream->tasks, task.link) {
        if (bsearch(&call->header.id, ids, count, sizeof *ids, nk_compare_u64) != NULL) {
            call->is_canceled_by_client = true;
            frontend_task_cancel(&call->task);
        }
    }
}

/* Starts all calls of a PipelineRequest, or none if the message is invalid. */
static void start_calls(struct frontend_stream *stream, struct nk_bytes message)
{
    struct pipeline *pipeline = NK_CONTAINER_OF(stream, struct pipeline, stream);
    size_t count = 0;
    const char *violation = pipeline_check_request(message, &count);
    if (violation != NULL) {
        frontend_stream_drain(stream, NK_INVALID, violation);
        return;
    }
    uint64_t now_us = nk_mono_us(&stream->call.worker->frontend->options.clock);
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
        cancel_calls_by_id(stream, canceled_ids, canceled_count);
    }
    gateway_count_pipelined(frontend_stream_gateway(stream), count - canceled_count);
}

/* ---- The stream ---- */

/* Returns false while the client does not read its results, and while the stream has too many
 * recent calls. Older calls do not count, because the calls to an unavailable shard would otherwise
 * block all others. The budget bounds their number. */
static bool can_start_calls(const struct frontend_stream *stream)
{
    const struct pipeline *pipeline = (const struct pipeline *)stream;
    const struct nk_list *small = &pipeline->small_results.messages;
    return pipeline->recent_count < FRONTEND_STREAM_REQUESTS_MAX && small->next == small->prev;
}

/* A stream that the client has half-closed keeps the status OK. */
static void stop_pipeline(struct pipeline *pipeline)
{
    if (pipeline->stream.state == FRONTEND_STREAM_OPEN) {
        frontend_stream_drain(&pipeline->stream, NK_INTERRUPTED, GATEWAY_STOPPING_TEXT);
    }
}

static void open_pipeline(struct frontend_stream *stream, struct nk_bytes)
{
    struct pipeline *pipeline = NK_CONTAINER_OF(stream, struct pipeline, stream);
    frontend_message_queue_init(&pipeline->small_results);
    frontend_message_queue_init(&pipeline->large_results);
    nk_list_append(&stream->call.worker->pipelines.streams, &pipeline->link);
    stream->call.frames.carries_requests = true;

    /* An empty response confirms the stream. */
    struct output *confirmation = nk_alloc_zero(1, sizeof *confirmation);
    confirmation->message.buffer = frontend_copy_to_buffer((struct nk_bytes){0});
    frontend_stream_send(stream, &confirmation->message);
    if (stream->call.worker->state != FRONTEND_WORKER_SERVING) {
        stop_pipeline(pipeline);
    }
}

static void close_pipeline(struct frontend_stream *stream)
{
    nk_list_remove(&NK_CONTAINER_OF(stream, struct pipeline, stream)->link);
}

static const struct frontend_stream_ops pipeline_ops = {
    .open = open_pipeline,
    .receive = start_calls,
    .can_receive = can_start_calls,
    .pack = pack_output,
    .release = release_output,
    .close = close_pipeline,
};

const struct frontend_handler frontend_pipeline_handler = {
    .call_bytes = sizeof(struct pipeline),
    .start = frontend_stream_start,
    .stream_ops = &pipeline_ops,
};

/* ---- The worker's interface ---- */

void frontend_pipelines_cancel_reclaimed(struct frontend_worker *worker)
{
    struct nk_charge *charge;
    while ((charge = nk_reclaim_queue_take(&worker->pipelines.reclaimed)) != NULL) {
        frontend_task_cancel(&NK_CONTAINER_OF(charge, struct pipelined_call, charge)->task);
    }
}

void frontend_pipelines_check(struct frontend_worker *worker)
{
    NK_LIST_FOR_EACH (struct pipeline, pipeline, &worker->pipelines.streams, link) {
        if (pipeline->recent_count >= FRONTEND_STREAM_REQUESTS_MAX) {
            frontend_stream_mark_changed(&pipeline->stream);
        }
        pipeline->period++;
        pipeline->recent_count = 0;
    }
}

void frontend_pipelines_stop(struct frontend_worker *worker)
{
    NK_LIST_FOR_EACH (struct pipeline, pipeline, &worker->pipelines.streams, link) {
        stop_pipeline(pipeline);
    }
}
