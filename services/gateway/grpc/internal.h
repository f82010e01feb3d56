#pragma once

/* Declarations shared within the gRPC frontend. A single thread polls the single completion queue.
 * All functions run on that thread unless noted otherwise. */

#include <grpc/grpc.h>
#include <grpc/slice.h>
#include <pthread.h>

#include "common/base/host_table.h"
#include "common/base/limits.h"
#include "common/base/list.h"
#include "common/base/map.h"
#include "services/gateway/grpc/grpc.h"
#include "services/gateway/request/admission.h"

/* Identifies a gRPC operation. Each operation produces exactly one completion event with its
 * tag. */
struct rpc_tag {
    void (*event)(struct rpc_tag *tag, bool ok);
};

struct rpc_endpoint;

/* Describes a served method. */
struct rpc_method {
    const char *name;

    /* Whether the client sends a single message, which gRPC delivers with the call. */
    bool has_payload;

    /* The number of calls to request from gRPC in advance. */
    unsigned prefetch_count;

    /* Whether the method is a long-lived stream that requires no credentials. */
    bool public_stream;

    /* The operation of a Kv or Admin method. */
    enum gateway_op op;

    /* Requests one more call from gRPC. */
    void (*request_call)(struct rpc_endpoint *endpoint);
};

#define RPC_METHODS_MAX ((size_t)GATEWAY_OP_END + 6)

struct rpc_endpoint {
    const struct rpc_method *method;
    struct gateway_grpc *frontend;

    /* The handle returned by grpc_server_register_method. */
    void *handle;
};

/* The state of unary.c. */
struct rpc_unary {
    /* The calls whose response is ready to be sent. The thread that adds the first call posts
     * `responses_tag`, whose handler sets `has_responses`. */
    struct nk_mpsc responses;
    struct rpc_tag responses_tag;

    /* The number of calls whose response has not been passed to gRPC. */
    _Atomic size_t unanswered_count;

    /* The remaining fields belong to the completion queue thread. */
    bool has_responses;

    /* Whether the event loop has to be woken for the requests of the current iteration. */
    bool has_requests;
    struct gateway_admission admission;
    struct nk_gauge waiting_calls;
    struct nk_counter rejected_calls;
    struct nk_list free_calls;
    size_t free_count;
};

struct gateway_grpc {
    /* These fields are constant once gateway_grpc_serve has returned. */
    struct gateway_grpc_options options;
    struct gateway *gateway;
    grpc_server *server;
    grpc_completion_queue *queue;
    struct rpc_method operation_methods[GATEWAY_OP_END];
    struct rpc_endpoint endpoints[RPC_METHODS_MAX];
    size_t endpoint_count;
    char address[300];

    /* The "norikv-http-port" metadata, which advertises this node's HTTP port. */
    grpc_metadata http_port;
    pthread_t thread;

    /* Whether `thread` has been started. */
    bool serving;

    bool has_client_certificates;

    /* The generation of the TLS files that gRPC last loaded. */
    _Atomic uint64_t tls_generation;
    _Atomic bool stopping;

    /* The number of calls that gRPC has delivered. */
    _Atomic uint64_t arrived_count;
    struct rpc_tag stopped_tag;

    /* The number of references to `queue`. See server.c. */
    _Atomic size_t ref_count;

    /* The number of watch calls whose watches have ended, but whose status has not been sent. */
    _Atomic size_t draining_watch_call_count;
    struct rpc_unary unary;

    /* The following fields belong to the completion queue thread. */
    size_t open_count;

    /* The calls of each client host that rpc_incoming_admit has admitted, and its watch calls. */
    struct nk_host_table calls_by_host;
    struct nk_host_table watch_calls_by_host;

    /* The number of open streams that require no credentials. They are included in `open_count`. */
    size_t public_count;

    /* The number of Watch and MultiWatch calls. They are included in `open_count`. */
    size_t watch_call_count;

    /* Maps each client IP address to its number of open unauthenticated streams. The count is
     * stored in the pointer value. */
    struct nk_host_table public_by_host;
    struct nk_list health_watches;

    /* The serving status that was last sent to the health watches. */
    bool reported_serving;

    /* The time of the next heartbeat to the gateway. */
    uint64_t heartbeat_due_us;

    /* The view that was sent last. Only cluster_watch.c accesses it, on the event loop thread. */
    grpc_slice view;
};

/* ---- Synchronization with the completion queue thread ---- */

/* Writes made before rpc_tsan_release are visible to the completion queue thread after
 * rpc_tsan_acquire. gRPC's locks provide this ordering. The macros only annotate it for
 * ThreadSanitizer, because the library is not instrumented. */
#if defined(__has_feature)
#if __has_feature(thread_sanitizer)
#define RPC_TSAN 1
#endif
#endif
#if defined(RPC_TSAN) || defined(__SANITIZE_THREAD__)
void __tsan_acquire(void *address);
void __tsan_release(void *address);
#define rpc_tsan_release(tag) __tsan_release(tag)
#define rpc_tsan_acquire(tag) __tsan_acquire(tag)
#else
#define rpc_tsan_release(tag) ((void)(tag))
#define rpc_tsan_acquire(tag) ((void)(tag))
#endif

/* Acquires and releases a reference to the completion queue. Each call holds one from the time it
 * is requested until it is released. May be called on any thread. The frontend may be freed after
 * the last rpc_queue_unref. */
void rpc_queue_ref(struct gateway_grpc *frontend);
void rpc_queue_unref(struct gateway_grpc *frontend);

/* ---- Incoming calls ---- */

struct rpc_incoming {
    struct rpc_tag tag;
    struct rpc_endpoint *endpoint;
    grpc_call *call;
    gpr_timespec deadline;
    grpc_metadata_array metadata;

    /* The request message. It is NULL if the message was incomplete or the method has no
     * payload. */
    grpc_byte_buffer *payload;

    /* The client's address, set by rpc_incoming_admit. */
    struct nk_endpoint peer;
};

/* Acquires a queue reference and requests a call from gRPC. `event` runs when the call arrives, or
 * with `ok` set to false if the server shuts down first. */
void rpc_incoming_request(struct rpc_incoming *incoming, struct rpc_endpoint *endpoint,
                          void (*event)(struct rpc_tag *tag, bool ok));

/* Admits a call and requests the next one. The arrival handler must call this first. Returns false
 * if no call arrived or the call was rejected, in which case the call and its queue reference are
 * released. */
bool rpc_incoming_admit(struct rpc_incoming *incoming, bool ok);

/* Admits a call that was not requested with rpc_incoming_request. Returns false if the call was
 * rejected and released. */
bool rpc_admit(struct gateway_grpc *frontend, grpc_call *call, bool is_complete);

/* Returns whether the host of `peer` has used up its share of `count_max` calls. The last quarter
 * is reserved for other hosts, except that localhost has no limit. */
bool rpc_host_is_full(const struct nk_host_table *hosts, const struct nk_endpoint *peer,
                      size_t count_max);

/* Removes a call admitted by rpc_incoming_admit from the counts of open calls. */
void rpc_incoming_finish(struct rpc_incoming *incoming);

/* Frees the metadata and payload of a call, but not the call itself. */
void rpc_incoming_release(struct rpc_incoming *incoming);

/* Returns the message as contiguous bytes, copying it only if it spans several slices. The bytes
 * are valid while both `payload` and *out_slice are alive. Returns false if the payload cannot be
 * read. */
bool rpc_read_message(grpc_byte_buffer *payload, grpc_slice *out_slice,
                      struct nk_bytes *out_message);

/* Copies `bytes` into a new gRPC buffer. May be called on any thread. */
grpc_byte_buffer *rpc_copy_to_buffer(struct nk_bytes bytes);

/* Converts the client's deadline to nk_mono_us time, minus a margin for delivering the response.
 * Returns UINT64_MAX if there is no deadline. */
uint64_t rpc_deadline_us(const struct gateway_grpc *frontend, gpr_timespec deadline);

/* Finishes a call by sending `message`, if not NULL, and the status for `err` with a copy of
 * `text`. Takes ownership of `message`, and releases the call and its queue reference. */
void rpc_reply(struct gateway_grpc *frontend, grpc_call *call, grpc_byte_buffer *message,
               enum nk_err err, const char *text);

/* ---- Listener and method handlers ---- */

/* Binds the server to `address` and sets frontend->address. See gateway_grpc_open for the
 * errors. */
enum nk_err rpc_bind(struct gateway_grpc *frontend, const char *address, struct nk_text *reason);

/* Starts managing the connections on `port`. Call it after binding, and call listener_deinit after
 * the server is destroyed. Only one port can be managed at a time. */
void listener_init(int port, size_t connections_max);
void listener_deinit(void);

/* Closes idle connections if few descriptors remain for new ones. Called twice a second. */
void listener_close_idle(void);

/* Returns false if no connection has been accepted since the previous call, and either the accept
 * queue is stalled or no descriptor is free. Called twice a second. */
bool listener_is_healthy(void);

/* Disables Abseil's deadlock detection, which costs about 3% of the CPU time of a put. Does nothing
 * if the installed library does not export the function. Must be called before grpc_init. */
void rpc_disable_deadlock_detection(void);

/* Returns the client's address. */
struct nk_endpoint rpc_peer_address(grpc_call *call);

/* Reads the credentials of a call. All fields of *out_caller except the address must be zero. */
void rpc_read_credentials(const struct gateway_grpc *frontend, grpc_call *call,
                          const grpc_metadata_array *metadata, struct gateway_caller *out_caller);

/* These two functions run on the main thread, before and after the completion queue thread. */
void rpc_unary_init(struct rpc_unary *unary, const struct gateway_grpc_options *options);
void rpc_unary_deinit(struct rpc_unary *unary);
void rpc_unary_request_call(struct rpc_endpoint *endpoint);

/* Passes the new requests to the event loop and sends the queued responses. Must be called before
 * the thread blocks. */
void rpc_unary_flush(struct gateway_grpc *frontend);

/* Starts a WatchCluster stream. Takes ownership of `call`. */
void rpc_cluster_watch_start(struct gateway_grpc *frontend, grpc_call *call,
                             struct nk_bytes authority, const struct gateway_caller *caller,
                             uint64_t deadline_us);
void rpc_watch_request(struct rpc_endpoint *endpoint);
void rpc_multi_watch_request(struct rpc_endpoint *endpoint);
void rpc_health_check_request(struct rpc_endpoint *endpoint);
void rpc_health_watch_request(struct rpc_endpoint *endpoint);

/* Notifies the health watches if the serving status has changed. */
void rpc_health_poll(struct gateway_grpc *frontend);
void rpc_reflection_request(struct rpc_endpoint *endpoint);

/* Requests a call to any method that is not registered with gRPC. */
void rpc_unregistered_request(struct gateway_grpc *frontend);

/* Redirects gRPC's internal logging to options->log until rpc_log_deinit. `options` is borrowed,
 * and NULL discards the messages. May be called on any thread. */
void rpc_log_init(const struct gateway_grpc_options *options);
void rpc_log_deinit(void);
