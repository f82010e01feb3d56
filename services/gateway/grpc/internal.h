#pragma once

/* Declarations shared within the gRPC frontend. A call belongs to the worker of its connection, and
 * all functions run on that worker's thread unless noted otherwise. */

#include <grpc/grpc.h>
#include <grpc/slice.h>
#include <pthread.h>

#include "common/bridge/listener.h"
#include "common/service/cluster_id.h"
#include "services/gateway/grpc/grpc.h"
#include "services/gateway/grpc/transport/connections.h"

/* Identifies a gRPC operation. Each operation produces exactly one completion event with its
 * tag. */
struct frontend_tag {
    void (*event)(struct frontend_tag *tag, bool ok);
};

struct frontend_call;
struct frontend_stream_ops;

/* Serves one kind of call. */
struct frontend_handler {
    /* The size of the handler's state, whose first member is a struct frontend_call. */
    size_t call_bytes;

    /* What the call is charged in addition to its stream. */
    size_t charge_bytes;

    /* Whether the client sends a single message, which is received before `start`. */
    bool has_payload;

    /* Whether the method needs no credentials. Such a call leaves its connection on probation. */
    bool is_public;

    /* Takes ownership of an admitted call, whose remaining state is zeroed. */
    void (*start)(struct frontend_call *call);

    /* The callbacks of a streaming method (stream.h). */
    const struct frontend_stream_ops *stream_ops;
};

struct frontend_method {
    const char *name;
    const struct frontend_handler *handler;

    /* The number of calls to request from gRPC in advance. */
    unsigned prefetch_count;

    /* The operation of a unary method of Kv, Admin or the etcd API, or of each page of a
     * RangeStream or a Snapshot. */
    enum gateway_op op;

    /* The operation of each message of an etcd stream. */
    enum gateway_op stream_op;

    /* The kind of the watch of a streaming method that has only one. */
    enum gateway_watch_kind watch_kind;

    /* gRPC provides the :authority header only for methods that are not registered, so the endpoint
     * of this method receives the calls of all such methods. */
    bool needs_authority;

    /* Set for a method of the etcd API, which has its own errors and metadata. */
    bool is_etcd;
};

#define FRONTEND_METHODS_MAX         ((size_t)GATEWAY_OP_END + 15)

/* The number of requests in progress at which a stream stops receiving. */
#define FRONTEND_STREAM_REQUESTS_MAX 1024

/* A method of one worker's server. */
struct frontend_endpoint {
    struct frontend_method method;
    struct frontend_worker *worker;

    /* The handle returned by grpc_server_register_method, or NULL. */
    void *handle;
};

/* The state of unary.c for one worker. */
struct frontend_unary {
    /* The calls whose response is ready to be sent. Any thread may add a call. */
    struct nk_mpsc responses;

    /* The number of calls whose response has not been sent completely. */
    size_t open_count;
};

/* The state of stream.c for one worker. */
struct frontend_streams {
    /* The posted messages and the completed tasks. Any thread may add an event. */
    struct nk_mpsc events;

    /* The number of streams that have a status, but have not closed yet. */
    size_t ending_count;
};

/* The state of pipeline.c for one worker. */
struct frontend_pipelines {
    /* The pipelined calls that the budget has reclaimed. Any thread may add a call. */
    struct nk_reclaim_queue reclaimed;
    struct nk_list streams;
};

/* A worker passes through these states in order. worker.c describes the transitions. */
enum frontend_worker_state {
    FRONTEND_WORKER_SERVING,
    FRONTEND_WORKER_AWAITING_PARTIAL_CALLS,
    FRONTEND_WORKER_DRAINING,
    FRONTEND_WORKER_SENDING_LAST_RESPONSES,
    FRONTEND_WORKER_FLUSHING,
    FRONTEND_WORKER_DISCONNECTED,
};

/* A gRPC server with its completion queue and its connections. */
struct frontend_worker {
    /* These fields are constant while the worker runs. */
    struct gateway_grpc *frontend;
    struct nk_bridge *bridge;
    grpc_server *server;
    grpc_completion_queue *queue;
    struct frontend_endpoint endpoints[FRONTEND_METHODS_MAX];
    size_t endpoint_count;

    /* The largest `call_bytes` of the methods that have `needs_authority`. */
    size_t unregistered_call_bytes;
    pthread_t thread;

    /* Any thread may wake the poller and use the fields in this group. */
    struct nk_poller poller;

    /* The calls that the budget has reclaimed. */
    struct nk_reclaim_queue reclaimed;

    /* When the worker last ran its periodic tasks. */
    _Atomic uint64_t heartbeat_us;

    /* The remaining fields belong to the worker's thread. */
    enum frontend_worker_state state;
    uint64_t state_deadline_us;
    struct frontend_tag stopped_tag;

    /* The number of references to `queue`. See worker.c. */
    size_t ref_count;
    bool is_queue_shut_down;

    /* The unary responses and the streams that are waiting for their tenant's turn, and the number
     * of turns that remain in the current iteration. */
    struct gateway_scheduler scheduler;
    size_t turn_count;

    /* Whether the last iteration left completion events in the queue. */
    bool has_backlog;

    /* The progress of `connections` when gRPC last had no unread input. */
    struct http2_progress read_input;

    /* Whether gRPC may have written output in response to the input of the last iteration. */
    bool expects_output;

    /* The time after which the queue is polled even if no socket is ready. */
    uint64_t recheck_us;

    /* The bridge's output count up to which gRPC has been polled. */
    uint64_t polled_output_count;

    struct http2_connections connections;

    /* The number of calls that gRPC has delivered, together with their single message if they have
     * one. */
    uint64_t arrived_count;

    /* Whether the event loop has to be woken at the end of the iteration. */
    bool has_requests;
    struct frontend_unary unary;
    struct frontend_streams streams;
    struct frontend_pipelines pipelines;
    struct nk_list health_watches;

    /* The admitted calls that have not finished, and the generation at which their credentials were
     * last checked. */
    struct nk_list calls;
    uint64_t permissions_generation;

    /* The short cluster ID, which is empty until it is needed, and metadata that refers to it. */
    char cluster_id[NK_SHORT_ID_SIZE];
    grpc_metadata cluster_metadata;

    /* The serving status that was last sent to the health watches. */
    bool reported_serving;
};

struct gateway_grpc {
    /* These fields are constant once gateway_grpc_serve has returned. `gateway` is NULL before. */
    struct gateway_grpc_options options;
    struct gateway *gateway;
    struct frontend_worker *workers;

    /* The "norikv-http-port" metadata, which advertises this node's HTTP port. */
    grpc_metadata http_port;

    /* Set by gateway_grpc_stop and gateway_grpc_close, respectively. */
    _Atomic bool stopping;
    _Atomic bool closing;

    /* The first worker owns the listener. */
    struct nk_listener listener;

    /* The view that was sent last. Only cluster_watch.c accesses it, on the event loop thread. */
    grpc_slice view;
};

/* ---- Workers ---- */

/* Acquires and releases a reference to the completion queue. Each call holds one from the time it
 * is requested until it is freed. */
void frontend_queue_ref(struct frontend_worker *worker);
void frontend_queue_unref(struct frontend_worker *worker);

/* Initializes a worker whose poller is ready. It takes ownership of the server. These
 * two functions run on the event loop thread, before and after the worker. */
void frontend_worker_init(struct frontend_worker *worker, struct gateway_grpc *frontend,
                          grpc_server *server);
void frontend_worker_deinit(struct frontend_worker *worker);

/* Runs one iteration without blocking. */
void frontend_worker_iterate(struct frontend_worker *worker);

/* Returns whether another iteration is needed even though the poller may not be readable. */
bool frontend_worker_has_work(struct frontend_worker *worker);

/* Runs the worker on the calling thread until the frontend is closed and all calls have ended. */
void frontend_worker_run(struct frontend_worker *worker);

/* ---- Calls ---- */

enum frontend_call_state {
    FRONTEND_CALL_LIVE,

    /* The credentials are no longer valid. The call is canceled unless it ends by itself soon. */
    FRONTEND_CALL_REVOKED,
    FRONTEND_CALL_CANCELED,
};

/* The state that all kinds of calls have. A handler may use the fields up to `drain`. */
struct frontend_call {
    struct frontend_worker *worker;
    const struct frontend_method *method;
    grpc_call *grpc;
    grpc_call_details details;

    /* `caller.account` is valid until frontend_call_finish. */
    struct gateway_caller caller;
    struct frames_call frames;

    /* A copy of the latest message, which `message` refers to. */
    grpc_slice message_copy;
    struct nk_bytes message;

    /* Set while a send is in progress or the request has not arrived. */
    bool is_waiting;

    /* The size of the responses that have not been sent. */
    size_t unsent_bytes;

    /* Whether the client has connected to the HTTP port instead of the gRPC port. */
    bool is_on_http_port;

    /* Set if a call of the etcd API has the metadata "hasleader". */
    bool requires_leader;

    /* Set if the call has the metadata NK_CLUSTER_METADATA_KEY. */
    bool names_cluster;

    /* Set once the call may have changed data, after which it must not fail as an overload. */
    bool may_have_effect;

    /* If this is not NULL, it ends the call with a status after its pending responses. */
    void (*drain)(struct frontend_call *call, enum nk_err err, const char *text);

    /* Set together with `drain`. Ends the call so that its client opens it again. */
    void (*interrupt)(struct frontend_call *call, const char *text);

    /* The remaining fields are private to call.c. */
    struct frontend_endpoint *endpoint;
    struct frontend_tag tag;
    grpc_metadata_array metadata;
    grpc_byte_buffer *payload;
    int canceled;
    uint64_t connection_id;
    struct nk_list link;
    enum frontend_call_state state;

    /* The call's part of http2_connection.canceled_bytes. */
    size_t canceled_bytes;

    /* The call's progress at the last check, and the time at which the call last made
     * progress. */
    uint64_t checked_progress;
    uint64_t since_us;
};

/* Requests one more call from gRPC. When the call arrives, it is identified, admitted and passed to
 * its handler, and the next call is requested. Each call holds a reference to the queue. */
void frontend_request_call(struct frontend_endpoint *endpoint);

/* Replaces call->message with a copy of `payload`, which it destroys. A copy is necessary because a
 * small message would keep a whole read buffer of gRPC. */
void frontend_call_read(struct frontend_call *call, grpc_byte_buffer *payload);

/* Frees call->message. */
void frontend_call_drop_message(struct frontend_call *call);

/* Replaces an error and its text with those that the call's API specifies. */
void frontend_call_translate(const struct frontend_call *call, enum nk_err *err, const char **text);

/* Sends `message`, if not NULL, and the status for `err` with a copy of `text`, and then finishes
 * and frees the call. Takes ownership of `message`. The call must not have started another batch
 * that sends or that waits for its end. */
void frontend_call_reply(struct frontend_call *call, grpc_byte_buffer *message, enum nk_err err,
                         const char *text);

/* Returns true unless the credentials of a streaming call are invalid. In that case, replies with
 * the error and frees the call, so that its client does not have to send a request to find out. */
bool frontend_call_authorize(struct frontend_call *call);

/* Counts the call as rejected, which closes a connection that does not back off. */
void frontend_call_count_rejection(const struct frontend_call *call);

/* Closes the charge of a call that has ended. It may be called again. */
void frontend_call_finish(struct frontend_call *call);

/* Frees a finished call together with the state of its handler. */
void frontend_call_free(struct frontend_call *call);

/* Cancels the calls that the budget has reclaimed. Call it in each iteration. */
void frontend_cancel_reclaimed_calls(struct frontend_worker *worker);

/* Reports stalled calls to the budget, and cancels the revoked calls that have not ended by
 * themselves. Call it every NK_BRIDGE_CHECK_US. */
void frontend_check_calls(struct frontend_worker *worker, uint64_t now_us);

/* Ends the open streams of the etcd API with etcd's error for a shutdown. */
void frontend_stop_etcd_streams(struct frontend_worker *worker);

/* Revokes the connections and calls whose credentials are no longer valid. */
void frontend_reauthorize_calls(struct frontend_worker *worker);

static inline struct nk_bytes frontend_bytes_of(const grpc_slice *slice)
{
    return nk_bytes_of(GRPC_SLICE_START_PTR(*slice), GRPC_SLICE_LENGTH(*slice));
}

/* Copies `bytes` into a new gRPC buffer. May be called on any thread. */
grpc_byte_buffer *frontend_copy_to_buffer(struct nk_bytes bytes);

/* Returns a new buffer that owns the memory of `bytes`, which is left empty. */
grpc_byte_buffer *frontend_move_to_buffer(struct nk_buf *bytes);

/* Returns the gateway's deadline for a client's timeout, which leaves a margin for delivering the
 * response. */
uint64_t frontend_deadline_after(uint64_t now_us, uint64_t timeout_us);

/* Returns that deadline for a call as nk_mono_us time, or UINT64_MAX if there is no deadline. */
uint64_t frontend_deadline_us(const struct frontend_call *call);

/* ---- Method handlers ---- */

extern const struct frontend_handler frontend_unary_handler;
extern const struct frontend_handler frontend_pipeline_handler;
extern const struct frontend_handler frontend_watch_handler;
extern const struct frontend_handler frontend_multi_watch_handler;
extern const struct frontend_handler frontend_cluster_watch_handler;
extern const struct frontend_handler frontend_etcd_stream_handler;
extern const struct frontend_handler frontend_range_stream_handler;
extern const struct frontend_handler frontend_snapshot_handler;
extern const struct frontend_handler frontend_health_check_handler;
extern const struct frontend_handler frontend_health_watch_handler;
extern const struct frontend_handler frontend_reflection_handler;

/* Passes the completed unary calls to the scheduler. */
void frontend_unary_schedule_responses(struct frontend_worker *worker);

/* Queues the posted messages of all streams, and finishes their completed tasks. */
void frontend_streams_handle_events(struct frontend_worker *worker);

/* Cancels the pipelined calls that the budget has reclaimed. Call it in each iteration. */
void frontend_pipelines_cancel_reclaimed(struct frontend_worker *worker);

/* Stops counting the calls in progress toward the backpressure of their streams. Call it every
 * NK_BRIDGE_CHECK_US. */
void frontend_pipelines_check(struct frontend_worker *worker);

/* Makes every pipeline end after the results of its calls. */
void frontend_pipelines_stop(struct frontend_worker *worker);

/* Notifies the health watches if the serving status has changed. */
void frontend_health_poll(struct frontend_worker *worker);

/* Redirects gRPC's internal logging to options->log until frontend_log_deinit. `options` is
 * borrowed. May be called on any thread. */
void frontend_log_init(const struct gateway_grpc_options *options);
void frontend_log_deinit(void);

/* ---- cluster_check.c ---- */

/* Returns an error and writes its text if the call names a cluster other than the gateway's. */
enum nk_err frontend_call_check_cluster(const struct frontend_call *call,
                                        char out_reason[GATEWAY_TEXT_BYTES_MAX]);

/* Returns the initial metadata of a unary response, or NULL. It contains the short cluster ID if
 * the call is administrative or names a cluster. */
grpc_metadata *frontend_call_cluster_metadata(const struct frontend_call *call);
