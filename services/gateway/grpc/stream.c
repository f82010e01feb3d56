/* Methods, events and gRPC's completions only change the state of a stream. update_stream then
 * starts the operations that this state calls for, and is the only function that frees a stream.
 * It waits for the tenant's turn. If each completion started the next operation instead, the
 * streams of one tenant could occupy the worker indefinitely. */

#include "services/gateway/grpc/stream.h"

#include <grpc/byte_buffer.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "services/gateway/grpc/batch.h"

#define CANCELED_TEXT          "the client canceled the call"

/* The memory that gRPC may hold for the small messages of a stream without writing them, and the
 * part of it that each message needs apart from its contents. */
#define BUFFERED_BYTES_MAX     ((size_t)(16 * NK_KIB))
#define MESSAGE_OVERHEAD_BYTES ((size_t)256)

static void update_stream(struct gateway_step *turn);

void frontend_stream_mark_changed(struct frontend_stream *stream)
{
    gateway_scheduler_add(&stream->call.worker->scheduler, &stream->turn,
                          stream->call.caller.tenant, update_stream);
}

/* The worker may free the event and its stream as soon as the event has been pushed. */
static void post_event(struct frontend_event *event)
{
    struct frontend_worker *worker = event->stream->call.worker;
    if (nk_mpsc_push(&worker->streams.events, &event->node)) {
        nk_poller_wake(&worker->poller);
    }
}

/* ---- Messages ---- */

struct frontend_message *frontend_message_new(grpc_byte_buffer *buffer,
                                              enum frontend_message_rule rule, size_t output_bytes)
{
    struct frontend_message *message = nk_alloc(sizeof *message);
    *message =
        (struct frontend_message){.buffer = buffer, .output_bytes = output_bytes, .rule = rule};
    return message;
}

void frontend_message_resize(struct frontend_message *message, size_t output_bytes)
{
    struct frontend_stream *stream = message->event.stream;
    if (output_bytes != message->output_bytes) {
        atomic_fetch_add(&stream->output_bytes, output_bytes - message->output_bytes);
        stream->has_output_changed = true;
        message->output_bytes = output_bytes;
    }
}

static void free_message(struct frontend_stream *stream, struct frontend_message *message)
{
    if (stream->ops->release != NULL) {
        stream->ops->release(stream, message);
    }
    frontend_message_resize(message, 0);
    grpc_byte_buffer_destroy(message->buffer);
    nk_free(message);
}

void frontend_message_queue_init(struct frontend_message_queue *queue)
{
    nk_list_init(&queue->messages);
    nk_list_init(&queue->link);
}

/* Removes the first message of a queue, or returns NULL. */
static struct frontend_message *take_message(struct frontend_message_queue *queue)
{
    /* The analyzer does not see that a message is unlinked before it is freed. */
    /* NOLINTBEGIN(clang-analyzer-unix.Malloc) */
    struct frontend_message *message =
        NK_LIST_FIRST(struct frontend_message, &queue->messages, link);
    /* NOLINTEND(clang-analyzer-unix.Malloc) */
    if (message != NULL) {
        nk_list_remove(&message->link);
    }
    if (nk_list_empty(&queue->messages)) {
        nk_list_remove(&queue->link);
    }
    return message;
}

static void discard_messages(struct frontend_stream *stream, struct frontend_message_queue *queue)
{
    for (struct frontend_message *message; (message = take_message(queue)) != NULL;) {
        free_message(stream, message);
    }
}

static void append_message(struct frontend_stream *stream, struct frontend_message *message)
{
    struct frontend_message_queue *queue = message->queue;
    if (queue == NULL) {
        queue = &stream->main_queue;
        nk_list_remove(&queue->link);
        nk_list_prepend(&stream->ready, &queue->link);
    } else if (!nk_list_linked(&queue->link)) {
        nk_list_append(&stream->ready, &queue->link);
    }
    nk_list_append(&queue->messages, &message->link);
}

static void deliver_message(struct frontend_event *event)
{
    struct frontend_stream *stream = event->stream;
    struct frontend_message *message = NK_CONTAINER_OF(event, struct frontend_message, event);
    struct frontend_message_queue *queue =
        message->queue != NULL ? message->queue : &stream->main_queue;
    stream->has_output_changed |= message->output_bytes > 0;
    if (message->rule == FRONTEND_MESSAGE_REPLACE) {
        discard_messages(stream, queue);
    }
    if (stream->state >= FRONTEND_STREAM_FAILED ||
        (message->rule == FRONTEND_MESSAGE_IF_EMPTY && !nk_list_empty(&queue->messages))) {
        free_message(stream, message);
    } else {
        append_message(stream, message);
    }
    frontend_stream_mark_changed(stream);
}

void frontend_stream_send(struct frontend_stream *stream, struct frontend_message *message)
{
    message->event.stream = stream;
    atomic_fetch_add(&stream->output_bytes, message->output_bytes);
    deliver_message(&message->event);
}

void frontend_stream_post(struct frontend_stream *stream, struct frontend_message *message)
{
    message->event = (struct frontend_event){.stream = stream, .deliver = deliver_message};

    /* The message is charged at once, because the event loop consults the budget before it produces
     * the next one. If the worker sets the charge at the same time, either total may prevail until
     * the worker has handled this message. */
    if (message->output_bytes > 0) {
        size_t previous_bytes = atomic_fetch_add(&stream->output_bytes, message->output_bytes);
        nk_charge_set_output(&stream->call.frames.charge, previous_bytes + message->output_bytes);
    }
    post_event(&message->event);
}

void frontend_stream_remove_queue(struct frontend_stream *stream,
                                  struct frontend_message_queue *queue, bool keeps_messages)
{
    if (!keeps_messages) {
        discard_messages(stream, queue);
    }
    for (struct frontend_message *message; (message = take_message(queue)) != NULL;) {
        message->queue = NULL;
        append_message(stream, message);
    }
    if (stream->current != NULL && stream->current->queue == queue) {
        stream->current->queue = NULL;
    }
}

/* ---- Tasks ---- */

static void finish_task(struct frontend_event *event)
{
    struct frontend_task *task = NK_CONTAINER_OF(event, struct frontend_task, event);
    frontend_stream_mark_changed(event->stream);
    nk_list_remove(&task->link);
    task->finish(task);
}

static void add_task(struct frontend_stream *stream, struct frontend_task *task,
                     void (*finish)(struct frontend_task *task))
{
    NK_ASSERT(stream->state < FRONTEND_STREAM_FAILED);
    task->event = (struct frontend_event){.stream = stream, .deliver = finish_task};
    task->finish = finish;
    nk_list_append(&stream->tasks, &task->link);
}

void frontend_stream_submit(struct frontend_stream *stream, struct frontend_task *task,
                            struct gateway_request *request,
                            void (*finish)(struct frontend_task *task))
{
    task->request = request;
    add_task(stream, task, finish);
    stream->call.worker->has_requests |= gateway_enqueue(frontend_stream_gateway(stream), request);
}

static void complete_watch(struct gateway_watch *base, enum nk_err err)
{
    struct frontend_watch *watch = NK_CONTAINER_OF(base, struct frontend_watch, base);
    watch->err = err;
    frontend_task_complete(&watch->task);
}

void frontend_stream_open_watch(struct frontend_stream *stream, struct frontend_watch *watch,
                                void (*finish)(struct frontend_task *task))
{
    watch->base.caller = stream->call.caller;
    watch->base.closed = complete_watch;
    watch->task.watch = &watch->base;
    add_task(stream, &watch->task, finish);
    gateway_watch_open(frontend_stream_gateway(stream), &watch->base);
}

void frontend_watch_fail_stream(struct frontend_task *task)
{
    const struct frontend_watch *watch = NK_CONTAINER_OF(task, struct frontend_watch, task);
    frontend_stream_fail(task->event.stream, watch->err, watch->base.text);
}

void frontend_task_complete(struct frontend_task *task)
{
    post_event(&task->event);
}

void frontend_task_cancel(struct frontend_task *task)
{
    struct gateway *gateway = frontend_stream_gateway(task->event.stream);
    if (!task->is_canceled && task->request != NULL) {
        gateway_cancel(gateway, task->request);
    } else if (!task->is_canceled) {
        gateway_watch_close(gateway, task->watch);
    }
    task->is_canceled = true;
}

/* ---- The status ---- */

static void set_status(struct frontend_stream *stream, enum frontend_stream_state state,
                       enum nk_err err, const char *text)
{
    stream->call.worker->streams.ending_count += stream->state == FRONTEND_STREAM_OPEN;
    stream->state = state;
    frontend_call_translate(&stream->call, &err, &text);
    stream->status_err = err;
    grpc_slice_unref(stream->status_text);
    stream->status_text = grpc_slice_from_copied_string(text);
    frontend_stream_mark_changed(stream);
}

void frontend_stream_drain(struct frontend_stream *stream, enum nk_err err, const char *text)
{
    if (stream->state < FRONTEND_STREAM_FAILED && stream->status_err == NK_OK) {
        set_status(stream, FRONTEND_STREAM_DRAINING, err, text);
    }
}

void frontend_stream_fail(struct frontend_stream *stream, enum nk_err err, const char *text)
{
    if (stream->state >= FRONTEND_STREAM_FAILED) {
        return;
    }
    set_status(stream, FRONTEND_STREAM_FAILED, err, text);
    NK_LIST_FOR_EACH_SAFE (struct frontend_message_queue, queue, &stream->ready, link) {
        discard_messages(stream, queue);
    }
    NK_LIST_FOR_EACH (struct frontend_task, task, &stream->tasks, link) {
        frontend_task_cancel(task);
    }
}

static void drain_call(struct frontend_call *call, enum nk_err err, const char *text)
{
    frontend_stream_drain(NK_CONTAINER_OF(call, struct frontend_stream, call), err, text);
}

/* A pipeline first completes its calls, whereas the task of a watch never completes. */
static void interrupt_call(struct frontend_call *call, const char *text)
{
    (call->frames.carries_requests ? frontend_stream_drain : frontend_stream_fail)(
        NK_CONTAINER_OF(call, struct frontend_stream, call), NK_INTERRUPTED, text);
}

/* ---- gRPC operations ---- */

static bool is_status_due(const struct frontend_stream *stream)
{
    return stream->state == FRONTEND_STREAM_FAILED ||
           (stream->state == FRONTEND_STREAM_DRAINING && nk_list_empty(&stream->tasks));
}

/* Returns whether a message, the status or the initial metadata can be sent. */
static bool is_send_due(const struct frontend_stream *stream)
{
    return stream->state < FRONTEND_STREAM_FINISHED && !stream->is_sending &&
           (!nk_list_empty(&stream->ready) || is_status_due(stream) ||
            (stream->sends_metadata_first && !stream->has_sent_metadata));
}

/* Returns whether gRPC may keep the current message until the next one, so that they share a write.
 * Only the main queue is certain to be sent. The initial metadata would never complete. */
static bool may_buffer(struct frontend_stream *stream)
{
    size_t bytes = stream->buffered_bytes + MESSAGE_OVERHEAD_BYTES +
                   grpc_byte_buffer_length(stream->current->buffer);
    stream->is_buffering = bytes < BUFFERED_BYTES_MAX && stream->has_sent_metadata &&
                           !nk_list_empty(&stream->main_queue.messages);
    stream->buffered_bytes = stream->is_buffering ? bytes : stream->buffered_bytes;
    return stream->is_buffering;
}

/* Starts a send that is due. */
static void send_next(struct frontend_stream *stream)
{
    nk_bridge_record_turn(stream->call.worker->bridge, stream->call.caller.tenant);
    struct frontend_batch batch = {0};
    if (!stream->has_sent_metadata) {
        frontend_batch_send_metadata(&batch, stream->metadata);
    }
    if (!nk_list_empty(&stream->ready)) {
        struct frontend_message *message =
            take_message(NK_LIST_FIRST(struct frontend_message_queue, &stream->ready, link));
        if (message->buffer == NULL) {
            message->buffer = stream->ops->pack(stream, message);
        }
        stream->current = message;
        frontend_batch_send_message(&batch, message->buffer,
                                    may_buffer(stream) ? GRPC_WRITE_BUFFER_HINT : 0);
    } else if (is_status_due(stream)) {
        stream->state = FRONTEND_STREAM_FINISHED;
        frontend_batch_send_status(&batch, stream->status_err, &stream->status_text, NULL);
    }
    stream->has_sent_metadata = true;
    stream->is_sending = true;
    stream->call.is_waiting = true;
    frontend_batch_start(&batch, stream->call.grpc, &stream->sent_tag);
    nk_poller_wake(&stream->call.worker->poller);
}

static void free_stream(struct frontend_stream *stream)
{
    NK_ASSERT(nk_list_empty(&stream->ready) && atomic_load(&stream->output_bytes) == 0);
    if (stream->ops->close != NULL) {
        stream->ops->close(stream);
    }
    if (stream->ops->lends_charge) {
        frontend_call_finish(&stream->call);
    }
    grpc_slice_unref(stream->status_text);
    frontend_call_free(&stream->call);
}

/* There is no message if the client has half-closed the stream or the call has failed. */
static void process_received(struct frontend_stream *stream)
{
    stream->is_receiving = stream->has_received = false;
    if (stream->received == NULL) {
        if (stream->state == FRONTEND_STREAM_OPEN && stream->ops->half_close != NULL) {
            stream->ops->half_close(stream);
        }
        frontend_stream_drain(stream, NK_OK, "");
    } else {
        frontend_call_read(&stream->call, stream->received);
        stream->received = NULL;
        if (stream->state < FRONTEND_STREAM_FAILED) {
            stream->ops->receive(stream, stream->call.message);
        }
        frontend_call_drop_message(&stream->call);
    }
}

/* Starts the operations that are due, or frees the stream if nothing refers to it any longer. */
static void update_stream(struct gateway_step *turn)
{
    struct frontend_stream *stream = NK_CONTAINER_OF(turn, struct frontend_stream, turn);
    const struct frontend_stream_ops *ops = stream->ops;
    if (stream->has_received) {
        process_received(stream);
    }
    gateway_step_cancel(turn);
    if (is_send_due(stream)) {
        send_next(stream);
    }
    if (stream->has_output_changed) {
        stream->has_output_changed = false;
        stream->call.unsent_bytes = atomic_load(&stream->output_bytes) + stream->buffered_bytes;
        nk_charge_set_output(&stream->call.frames.charge, stream->call.unsent_bytes);
    }
    if (stream->state == FRONTEND_STREAM_OPEN && ops->produce != NULL && !stream->is_sending &&
        nk_list_empty(&stream->tasks)) {
        ops->produce(stream);
    }
    if (stream->state == FRONTEND_STREAM_OPEN && ops->receive != NULL && !stream->is_receiving &&
        (ops->can_receive == NULL || ops->can_receive(stream))) {
        stream->is_receiving = true;
        frontend_receive_message(stream->call.grpc, &stream->received, &stream->received_tag);
    }
    if (stream->state == FRONTEND_STREAM_CLOSED && !stream->is_receiving && !stream->is_sending &&
        nk_list_empty(&stream->tasks)) {
        free_stream(stream);
    }
}

static void handle_received(struct frontend_tag *tag, bool)
{
    struct frontend_stream *stream = NK_CONTAINER_OF(tag, struct frontend_stream, received_tag);
    stream->has_received = true;
    frontend_stream_mark_changed(stream);
}

static void handle_sent(struct frontend_tag *tag, bool ok)
{
    struct frontend_stream *stream = NK_CONTAINER_OF(tag, struct frontend_stream, sent_tag);
    stream->is_sending = false;
    stream->call.is_waiting = false;
    stream->buffered_bytes = stream->is_buffering ? stream->buffered_bytes : 0;
    if (stream->current != NULL) {
        /* The queue moves behind all queues that have become ready during the send. */
        struct frontend_message_queue *queue = stream->current->queue;
        if (queue != NULL && nk_list_linked(&queue->link)) {
            nk_list_remove(&queue->link);
            nk_list_append(&stream->ready, &queue->link);
        }
        free_message(stream, stream->current);
        stream->current = NULL;
    }
    if (!ok) {
        frontend_stream_fail(stream, NK_CANCELLED, CANCELED_TEXT);
    }
    frontend_stream_mark_changed(stream);
}

static void handle_closed(struct frontend_tag *tag, bool)
{
    /* This operation always succeeds. */
    struct frontend_stream *stream = NK_CONTAINER_OF(tag, struct frontend_stream, closed_tag);
    frontend_stream_fail(stream, NK_CANCELLED, CANCELED_TEXT);
    stream->state = FRONTEND_STREAM_CLOSED;
    stream->call.worker->streams.ending_count--;
    if (!stream->ops->lends_charge) {
        frontend_call_finish(&stream->call);
    }
    frontend_stream_mark_changed(stream);
}

void frontend_stream_start(struct frontend_call *call)
{
    /* The gateway authorizes a single request, but a bidirectional stream may never send one. */
    const struct frontend_handler *handler = call->method->handler;
    if (!handler->has_payload && !handler->is_public && !frontend_call_authorize(call)) {
        return;
    }
    struct frontend_stream *stream = NK_CONTAINER_OF(call, struct frontend_stream, call);
    stream->ops = handler->stream_ops;
    stream->status_text = grpc_empty_slice();
    stream->received_tag.event = handle_received;
    stream->sent_tag.event = handle_sent;
    stream->closed_tag.event = handle_closed;
    frontend_message_queue_init(&stream->main_queue);
    nk_list_init(&stream->ready);
    nk_list_init(&stream->tasks);
    call->drain = drain_call;
    call->interrupt = interrupt_call;
    gateway_caller_forget_proof(&call->caller);
    frontend_receive_close(call->grpc, &stream->canceled, &stream->closed_tag);
    if (stream->ops->open != NULL) {
        stream->ops->open(stream, call->message);
    }
    frontend_call_drop_message(call);
    frontend_stream_mark_changed(stream);
}

/* ---- The worker's interface ---- */

void frontend_streams_handle_events(struct frontend_worker *worker)
{
    struct nk_mpsc_node *node = nk_mpsc_take_all(&worker->streams.events);
    while (node != NULL) {
        struct frontend_event *event = NK_CONTAINER_OF(node, struct frontend_event, node);
        node = node->next;
        event->deliver(event);
    }
}
