#pragma once

/* The one implementation of streaming calls. A stream receives, sends, charges its output, ends
 * when its credentials are revoked, and frees itself. A method supplies frontend_stream_ops, and
 * uses two kinds of objects:
 *
 *   - A *message* is a response. It waits in a queue until the stream sends it, one at a time.
 *   - A *task* is a request or watch that the gateway runs for the stream. The stream cancels its
 *     tasks when it fails, and is not freed before they have finished.
 *
 * Threading: a stream, its queues and its tasks belong to the stream's worker, and have no locks.
 * Every function and callback in this file runs on that worker, with two exceptions. The callbacks
 * of the gateway, which run on the event loop thread, call frontend_stream_post and
 * frontend_task_complete, and may otherwise read only fields that never change. The worker handles
 * these *events* in order in its next iteration, even if it has posted them itself.
 *
 * No function in this file starts a gRPC operation or frees the stream. The worker does both
 * later, so a method can call any function from any of its callbacks. */

#include "services/gateway/grpc/internal.h"

struct frontend_stream;

/* The part of a message or task that carries it to the worker. The fields are private. */
struct frontend_event {
    struct nk_mpsc_node node;
    struct frontend_stream *stream;
    void (*deliver)(struct frontend_event *event);
};

/* Holds unsent messages in order. Every stream has a main queue, which it serves first. A method
 * may add other queues, which are served in round-robin order. */
struct frontend_message_queue {
    struct nk_list messages;

    /* The link in frontend_stream.ready while `messages` is not empty. */
    struct nk_list link;
};

enum frontend_message_rule {
    FRONTEND_MESSAGE_APPEND,

    /* The message replaces the others in its queue, so a slow client receives only the latest. */
    FRONTEND_MESSAGE_REPLACE,

    /* The message is discarded unless its queue is empty. */
    FRONTEND_MESSAGE_IF_EMPTY,
};

/* The first member of a zeroed allocation, which the stream frees. */
struct frontend_message {
    /* The contents, or NULL if frontend_stream_ops.pack creates them when they are sent. */
    grpc_byte_buffer *buffer;

    /* The memory for which the stream is charged until the message is freed. */
    size_t output_bytes;

    /* The queue, or NULL for the main queue. */
    struct frontend_message_queue *queue;
    enum frontend_message_rule rule;
    struct nk_list link;
    struct frontend_event event;
};

/* A method embeds a zeroed task in the state of a request. The fields are private. */
struct frontend_task {
    struct frontend_event event;
    struct nk_list link;

    /* One of these pointers is NULL. */
    struct gateway_request *request;
    struct gateway_watch *watch;
    void (*finish)(struct frontend_task *task);
    bool is_canceled;
};

/* A watch with its task. When the task finishes, `err` and `base.text` are the reason. */
struct frontend_watch {
    struct frontend_task task;
    struct gateway_watch base;
    enum nk_err err;
};

/* The callbacks of a method. Each may be NULL. */
struct frontend_stream_ops {
    /* Initializes the method's state. If the client sends a single request, it is `request`. */
    void (*open)(struct frontend_stream *stream, struct nk_bytes request);

    /* Handles a request of a bidirectional stream. The stream may have begun to drain since it
     * asked for the request. When the client half-closes the stream, it drains with NK_OK. */
    void (*receive)(struct frontend_stream *stream, struct nk_bytes request);

    /* Called when the client has half-closed an open stream, before the stream drains. */
    void (*half_close)(struct frontend_stream *stream);

    /* Returns whether to ask for another request. gRPC extends the flow control window only while
     * the stream is receiving, so returning false makes the client wait. */
    bool (*can_receive)(const struct frontend_stream *stream);

    /* Called when an open stream has no task and has sent all of its messages. It must start a
     * task, queue a message or end the stream. */
    void (*produce)(struct frontend_stream *stream);

    /* Returns the contents of a message that has no buffer and is about to be sent. */
    grpc_byte_buffer *(*pack)(struct frontend_stream *stream, struct frontend_message *message);

    /* Called before a message is freed, whether it has been sent or discarded. */
    void (*release)(struct frontend_stream *stream, struct frontend_message *message);

    /* Called before the stream is freed. It has no tasks or messages left. */
    void (*close)(struct frontend_stream *stream);

    /* Set if the tasks use the charge and the account of the call, which then remain open until the
     * stream is freed. Only `produce` may start such a task, because the stream itself sets the
     * output of the charge while it has messages. */
    bool lends_charge;
};

/* A stream passes through these states in order, but may skip some. */
enum frontend_stream_state {
    FRONTEND_STREAM_OPEN,

    /* The status will be sent when all tasks have finished and all messages have been sent. */
    FRONTEND_STREAM_DRAINING,

    /* The status is the next thing to send. From here on, messages are discarded. */
    FRONTEND_STREAM_FAILED,

    /* The status has been passed to gRPC. */
    FRONTEND_STREAM_FINISHED,

    /* gRPC has closed the call, which no longer has a charge or an account unless it lends them. */
    FRONTEND_STREAM_CLOSED,
};

/* The first member of a method's state. A method may read the fields up to `tasks`. */
struct frontend_stream {
    struct frontend_call call;

    /* `open` may set an entry of the initial metadata, which must outlive the stream. It sets
     * `sends_metadata_first` if the metadata must not wait for the first message, because some
     * clients send nothing until they have received it. */
    grpc_metadata *metadata;
    bool sends_metadata_first;

    enum frontend_stream_state state;
    enum nk_err status_err;

    /* The message that gRPC is sending, or NULL. It is not in its queue. */
    struct frontend_message *current;
    struct nk_list tasks;

    const struct frontend_stream_ops *ops;
    grpc_slice status_text;
    struct frontend_message_queue main_queue;

    /* The queues that have messages, in the order in which they will be served. */
    struct nk_list ready;

    /* The total `output_bytes` of the messages, including those that are still events. */
    _Atomic size_t output_bytes;

    /* The memory of the messages that gRPC has accepted but may not have written, and whether the
     * current message is one of them. */
    size_t buffered_bytes;
    bool is_buffering;

    /* Set until the charge has been updated, which locks the budget. */
    bool has_output_changed;

    /* Queued while the stream may have to start a gRPC operation or to handle `received`. */
    struct gateway_step turn;
    struct frontend_tag received_tag;
    struct frontend_tag sent_tag;
    struct frontend_tag closed_tag;
    grpc_byte_buffer *received;
    int canceled;

    /* `is_receiving` remains set until the stream has handled the result. */
    bool is_receiving;
    bool has_received;
    bool is_sending;
    bool has_sent_metadata;
};

/* The `start` function of every frontend_handler that has `stream_ops`. */
void frontend_stream_start(struct frontend_call *call);

static inline struct gateway *frontend_stream_gateway(const struct frontend_stream *stream)
{
    return stream->call.worker->frontend->gateway;
}

/* Makes the worker call `can_receive` again. Events and completed sends have the same effect. */
void frontend_stream_mark_changed(struct frontend_stream *stream);

/* Stops receiving, and ends the stream with a copy of `text` after its tasks and messages. Does
 * nothing if the stream already has an error or has sent its status. */
void frontend_stream_drain(struct frontend_stream *stream, enum nk_err err, const char *text);

/* Discards the queued messages, cancels the tasks, and ends the stream with a copy of `text`. Does
 * nothing unless the stream is open or draining. */
void frontend_stream_fail(struct frontend_stream *stream, enum nk_err err, const char *text);

/* ---- Messages ---- */

/* Returns a message for the main queue that owns `buffer`. May be called on any thread. */
struct frontend_message *frontend_message_new(grpc_byte_buffer *buffer,
                                              enum frontend_message_rule rule, size_t output_bytes);

/* Queues a message, and takes ownership of it. */
void frontend_stream_send(struct frontend_stream *stream, struct frontend_message *message);

/* Like frontend_stream_send, but for the callbacks of a task that has not completed. */
void frontend_stream_post(struct frontend_stream *stream, struct frontend_message *message);

/* Changes the `output_bytes` of a queued message. */
void frontend_message_resize(struct frontend_message *message, size_t output_bytes);

void frontend_message_queue_init(struct frontend_message_queue *queue);

/* Moves the messages of a queue to the main queue if `keeps_messages` is set, and otherwise
 * discards them. The queue may then be freed. */
void frontend_stream_remove_queue(struct frontend_stream *stream,
                                  struct frontend_message_queue *queue, bool keeps_messages);

/* ---- Tasks ----
 *
 * A stream that has failed must not start a task. `finish` is called once, after the messages that
 * the task has posted, and may free the task. */

/* Submits a request, whose `done` callback must call frontend_task_complete. */
void frontend_stream_submit(struct frontend_stream *stream, struct frontend_task *task,
                            struct gateway_request *request,
                            void (*finish)(struct frontend_task *task));

/* Sets the `caller` and the `closed` callback of a watch, and opens it. */
void frontend_stream_open_watch(struct frontend_stream *stream, struct frontend_watch *watch,
                                void (*finish)(struct frontend_task *task));

/* A `finish` callback for a frontend_watch whose end fails the stream. */
void frontend_watch_fail_stream(struct frontend_task *task);

/* Passes a task back to the worker. The caller must not access the task or its stream afterward. */
void frontend_task_complete(struct frontend_task *task);

/* Cancels a task that has not finished. It may be called again. */
void frontend_task_cancel(struct frontend_task *task);

/* May be called on any thread. */
static inline struct frontend_stream *frontend_task_stream(const struct frontend_task *task)
{
    return task->event.stream;
}
