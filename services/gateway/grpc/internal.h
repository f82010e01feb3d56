#pragma once

/* Declarations shared within the gRPC frontend. A call belongs to the worker of its connection, and
 * all functions run on that worker's thread unless noted otherwise. */

#include <grpc/grpc.h>
#include <grpc/slice.h>
#include <pthread.h>

#include "common/base/list.h"
#include "services/gateway/grpc/call_limits.h"
#include "services/gateway/grpc/grpc.h"
#include "services/gateway/grpc/transport/listener.h"
#include "services/gateway/grpc/transport/bridge.h"
#include "services/gateway/request/admission.h"

/* Identifies a gRPC operation. Each operation produces exactly one completion event with its
 * tag. */
struct frontend_tag {
    void (*event)(struct frontend_tag *tag, bool ok);
};

struct frontend_endpoint;

/* Describes a served method. */
struct frontend_method {
    const char *name;

    /* Whether the client sends a single message, which gRPC delivers with the call. */
    bool has_payload;

    /* The number of calls to request from gRPC in advance. */
    unsigned prefetch_count;
    enum call_kind kind;

    /* The operation of a Kv or Admin method. */
    enum gateway_op op;

    /* The kind of the watches of a streaming Kv method. */
    enum gateway_watch_kind watch_kind;

    /* Requests one more call from gRPC. */
    void (*request_call)(struct frontend_endpoint *endpoint);
};

#define FRONTEND_METHODS_MAX ((size_t)GATEWAY_OP_END + 8)

/* A method of one worker's server. */
struct frontend_endpoint {
    struct frontend_method method;
    struct frontend_worker *worker;

    /* The handle returned by grpc_server_register_method. */
    void *handle;
};

/* The state of unary.c that all workers share. */
struct frontend_admission {
    /* Protects `control`, its tickets and `has_requests`. */
    pthread_mutex_t lock;
    struct gateway_admission control;

    /* Whether the next worker that ends an iteration has to wake the event loop. */
    bool has_requests;
    struct nk_gauge waiting_calls;
    struct nk_counter rejected_calls;
};

/* The state of unary.c for one worker. */
struct frontend_unary {
    /* The calls whose response is ready to be sent. Any thread may add a call. */
    struct nk_mpsc responses;

    /* The calls that have been taken from `responses`, but not sent yet. */
    struct nk_mpsc_node *unsent;

    /* The number of calls whose response has not been sent completely. */
    size_t open_count;

    struct nk_list free_calls;
    size_t free_count;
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
    struct bridge *bridge;
    grpc_server *server;
    grpc_completion_queue *queue;
    struct frontend_endpoint endpoints[FRONTEND_METHODS_MAX];
    size_t endpoint_count;
    pthread_t thread;

    /* Any thread may wake the poller and use the fields in this group. */
    struct poller poller;

    /* The number of references to `queue`. See worker.c. */
    _Atomic size_t ref_count;

    /* The number of watch calls whose watches have ended, but whose status has not been sent. */
    _Atomic size_t draining_watch_call_count;

    /* When the worker last ran its periodic tasks. */
    _Atomic uint64_t heartbeat_us;

    /* The remaining fields belong to the worker's thread. */
    enum frontend_worker_state state;
    uint64_t state_deadline_us;
    struct frontend_tag stopped_tag;
    bool is_queue_shut_down;

    /* Whether the last iteration left completion events in the queue. */
    bool has_backlog;

    /* Whether gRPC may have written output in response to the input of the last iteration. */
    bool expects_output;

    /* The time after which the queue is polled even if no socket is ready. */
    uint64_t recheck_us;

    /* The bridge's output count up to which gRPC has been polled. */
    uint64_t polled_output_count;

    /* The number of calls that gRPC has delivered. */
    uint64_t arrived_count;
    struct frontend_unary unary;
    struct nk_list health_watches;

    /* The open MultiWatch calls whose credentials were valid at `permissions_generation`, and those
     * whose credentials were not. */
    struct nk_list multi_watch_calls;
    struct nk_list revoked_calls;
    uint64_t permissions_generation;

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

    /* The limits and metrics that the workers share. */
    struct connection_table connections;
    struct call_limits calls;
    struct frontend_admission admission;
    struct read_scheduler_metrics read_metrics;
    struct nk_gauge connection_limit;

    /* The first worker owns the listener. */
    struct listener listener;

    /* The view that was sent last. Only cluster_watch.c accesses it, on the event loop thread. */
    grpc_slice view;
};

/* ---- Workers ---- */

/* Writes made before frontend_tsan_release are visible to the worker after frontend_tsan_acquire.
 * gRPC's locks provide this ordering. The macros only annotate it for ThreadSanitizer, because the
 * library is not instrumented. */
#if defined(__has_feature)
#if __has_feature(thread_sanitizer)
#define FRONTEND_TSAN 1
#endif
#endif
#if defined(FRONTEND_TSAN) || defined(__SANITIZE_THREAD__)
void __tsan_acquire(void *address);
void __tsan_release(void *address);
#define frontend_tsan_release(tag) __tsan_release(tag)
#define frontend_tsan_acquire(tag) __tsan_acquire(tag)
#else
#define frontend_tsan_release(tag) ((void)(tag))
#define frontend_tsan_acquire(tag) ((void)(tag))
#endif

/* Acquires and releases a reference to the completion queue. Each call holds one from the time it
 * is requested until it is released. May be called on any thread. */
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

/* ---- Incoming calls ---- */

struct frontend_incoming {
    struct frontend_tag tag;
    struct frontend_endpoint *endpoint;
    grpc_call *call;
    gpr_timespec deadline;
    grpc_metadata_array metadata;

    /* The request message. It is NULL if the message was incomplete or the method has no
     * payload. */
    grpc_byte_buffer *payload;

    /* The ID of the call's connection and its client, set by frontend_incoming_admit. */
    uint64_t connection;
    struct call_owner owner;
};

/* Acquires a queue reference and requests a call from gRPC. `event` runs when the call arrives, or
 * with `ok` set to false if the server shuts down first. */
void frontend_incoming_request(struct frontend_incoming *incoming,
                               struct frontend_endpoint *endpoint,
                               void (*event)(struct frontend_tag *tag, bool ok));

/* Admits a call and requests the next one. The arrival handler must call this first. Returns false
 * if no call arrived or the call was rejected, in which case the call and its queue reference are
 * released. Sets *out_caller unless it is NULL. */
bool frontend_incoming_admit(struct frontend_incoming *incoming, bool ok,
                             struct gateway_caller *out_caller);

/* Admits a call that was not requested with frontend_incoming_request. Returns false if the call
 * was rejected and released. Otherwise the caller must eventually call call_limits_release. */
bool frontend_admit(struct frontend_worker *worker, grpc_call *call, enum call_kind kind,
                    const struct call_owner *owner, bool is_complete);

/* Removes a call admitted by frontend_incoming_admit from the counts of open calls. */
void frontend_incoming_finish(struct frontend_incoming *incoming);

/* Frees the metadata and payload of a call, but not the call itself. */
void frontend_incoming_release(struct frontend_incoming *incoming);

/* Finds the connection of a call that has just arrived, and identifies its client. Returns
 * false if the connection no longer exists or the call has too many metadata entries, in which case
 * the call has been rejected and released. */
bool frontend_identify_caller(struct frontend_worker *worker, grpc_call *call,
                              const grpc_metadata_array *metadata, uint64_t *out_connection,
                              struct gateway_caller *out_caller);

/* Returns the message as contiguous bytes, copying it only if it spans several slices. The bytes
 * are valid while both `payload` and *out_slice are alive. Returns false if the payload cannot be
 * read. */
bool frontend_read_message(grpc_byte_buffer *payload, grpc_slice *out_slice,
                           struct nk_bytes *out_message);

/* Copies `bytes` into a new gRPC buffer. May be called on any thread. */
grpc_byte_buffer *frontend_copy_to_buffer(struct nk_bytes bytes);

/* Converts the client's deadline to nk_mono_us time, minus a margin for delivering the response.
 * Returns UINT64_MAX if there is no deadline. */
uint64_t frontend_deadline_us(const struct gateway_grpc *frontend, gpr_timespec deadline);

/* Finishes a call by sending `message`, if not NULL, and the status for `err` with a copy of
 * `text`. Takes ownership of `message`, and releases the call and its queue reference. */
void frontend_reply(struct frontend_worker *worker, grpc_call *call, grpc_byte_buffer *message,
                    enum nk_err err, const char *text);

/* ---- Method handlers ---- */

/* These four functions run on the event loop thread, before and after the workers. */
void frontend_admission_init(struct frontend_admission *admission,
                             const struct gateway_grpc_options *options);
void frontend_admission_deinit(struct frontend_admission *admission);
void frontend_unary_init(struct frontend_unary *unary);
void frontend_unary_deinit(struct frontend_unary *unary);
void frontend_unary_request_call(struct frontend_endpoint *endpoint);

/* Passes up to `count_max` queued responses to gRPC. Returns true if more responses remain. */
bool frontend_unary_send_responses(struct frontend_worker *worker, size_t count_max);

/* Starts the waiting requests that now fit, and passes the new requests to the event loop. Call it
 * at the end of each iteration. Returns the time of the next required call, or UINT64_MAX. */
uint64_t frontend_unary_submit(struct frontend_worker *worker, uint64_t now_us);

/* Starts a WatchCluster stream. Takes ownership of `call`. */
void frontend_cluster_watch_start(struct frontend_worker *worker, grpc_call *call,
                                  struct nk_bytes authority, const struct gateway_caller *caller,
                                  uint64_t deadline_us);
void frontend_watch_request(struct frontend_endpoint *endpoint);
void frontend_multi_watch_request(struct frontend_endpoint *endpoint);

/* Ends the MultiWatch calls whose credentials are no longer valid, even if they have no watches.
 * Call it periodically. A call that has not delivered its status by the next time is canceled. */
void frontend_multi_watch_reauthorize(struct frontend_worker *worker);
void frontend_health_check_request(struct frontend_endpoint *endpoint);
void frontend_health_watch_request(struct frontend_endpoint *endpoint);

/* Notifies the health watches if the serving status has changed. */
void frontend_health_poll(struct frontend_worker *worker);
void frontend_reflection_request(struct frontend_endpoint *endpoint);

/* Requests a call to any method that is not registered with gRPC. */
void frontend_unregistered_request(struct frontend_worker *worker);

/* Redirects gRPC's internal logging to options->log until frontend_log_deinit. `options` is
 * borrowed. May be called on any thread. */
void frontend_log_init(const struct gateway_grpc_options *options);
void frontend_log_deinit(void);
