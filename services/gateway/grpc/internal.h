#pragma once

/* What the files of this directory share.  One completion queue, one thread that waits on it ("the
 * event thread"); everything here happens on it unless a comment says otherwise. */

#include <grpc/grpc.h>
#include <grpc/slice.h>
#include <pthread.h>

#include "common/base/limits.h"
#include "common/base/list.h"
#include "common/base/map.h"
#include "services/gateway/grpc/grpc.h"

/* gRPC ends each operation with exactly one event, which has the tag of the operation. */
struct rpc_tag {
    void (*event)(struct rpc_tag *tag, bool ok);
};

struct rpc_endpoint;

/* A method that is served. */
struct rpc_method {
    const char *name;
    bool has_payload;                           /* one message of the client, read with the call */
    unsigned ask_count;                         /* how many calls are requested in advance */
    bool public_stream;                         /* it stays open, and needs no credentials */
    enum gateway_op op;                         /* Kv and Admin methods */
    void (*ask)(struct rpc_endpoint *endpoint); /* requests one more call from gRPC */
};

#define RPC_METHODS_MAX ((size_t)GATEWAY_OP_END + 4)

struct rpc_endpoint {
    const struct rpc_method *method;
    struct gateway_grpc *front;
    void *handle; /* gRPC's name for the method */
};

struct gateway_grpc {
    /* Constant after open, `gateway` after serve. */
    struct gateway_grpc_options options;
    struct gateway *gateway;
    grpc_server *server;
    grpc_completion_queue *queue;
    struct rpc_method operation_methods[GATEWAY_OP_END];
    struct rpc_endpoint endpoints[RPC_METHODS_MAX];
    size_t endpoint_count;
    char address[300];
    grpc_metadata http_port; /* "norikv-http-port": where this node's HTTP routes are */
    pthread_t thread;
    bool serving; /* the thread runs */

    bool has_client_certificates;

    _Atomic uint64_t tls_number; /* of the files that gRPC has */
    _Atomic bool stopping;
    _Atomic uint64_t arrived_count; /* calls that gRPC has delivered */
    struct rpc_tag stopped_tag;
    _Atomic size_t holder_count; /* references to `queue` (server.c) */

    /* The event thread's own. */
    size_t open_count;            /* calls and streams that are being served */
    size_t public_count;          /* of them, streams that need no credentials */
    struct nk_map public_by_host; /* IP address -> how many of these, as the pointer */
    struct nk_list free_calls;    /* of call.c */
    size_t free_count;
    struct nk_list health_watches; /* of health.c */
    bool health_told;              /* what was sent to them last: does this process serve? */
    uint64_t beat_due_us;          /* when the gateway is told next that the port answers */

    /* The view that was sent last. Only watch.c accesses it, on the event loop thread. */
    grpc_slice view;
};

/* ---- Between a tag's owner and the event thread ---- */

/* What the owner writes before rpc_tsan_release, the event thread sees after rpc_tsan_acquire.
 * gRPC's locks ensure it; these calls only tell ThreadSanitizer, which does not see into the
 * library. */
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

/* Starts a batch of operations, which gRPC accepts (asserted).  Any thread.  The event of `tag` may
 * have freed the call when this returns. */
void rpc_start_batch(grpc_call *call, const grpc_op *ops, size_t op_count, struct rpc_tag *tag);

/* Each call has a reference to `queue`, from the request for it to its release (server.c).  Any
 * thread; the front may be gone after the last rpc_queue_unref. */
void rpc_queue_ref(struct gateway_grpc *front);
void rpc_queue_unref(struct gateway_grpc *front);

/* ---- A call that arrives, whatever its kind ---- */

struct rpc_incoming {
    struct rpc_tag tag; /* its event is set by rpc_incoming_request */
    struct rpc_endpoint *endpoint;
    grpc_call *call;
    gpr_timespec deadline;
    grpc_metadata_array metadata;
    grpc_byte_buffer *payload; /* NULL for a method that has one: it was incomplete */
    struct nk_endpoint peer;   /* set by rpc_incoming_admit */
};

/* Takes a reference (rpc_queue_ref) and requests a call.  tag.event follows, with `ok` false if the
 * server stops first. */
void rpc_incoming_request(struct rpc_incoming *arrival, struct rpc_endpoint *endpoint,
                          void (*event)(struct rpc_tag *tag, bool ok));

/* tag.event calls it first, with its `ok`: counts the call and requests the next one.  False: there
 * is no call, or it has been refused; `call` and the reference are released. */
bool rpc_incoming_admit(struct rpc_incoming *arrival, bool ok);

/* For a call that was not requested with rpc_incoming_request: counts it.  False: it has been
 * refused and released. */
bool rpc_admit(struct gateway_grpc *front, grpc_call *call, bool is_whole);

/* The end of a call that rpc_incoming_admit has counted. */
void rpc_incoming_finish(struct rpc_incoming *arrival);

/* Frees what came with the call, not the call itself. */
void rpc_incoming_release(struct rpc_incoming *arrival);

/* The message as contiguous bytes: in gRPC's memory if it is there in one piece, else a copy.
 * Valid until the payload is released and *out_slice is unreferenced.  False: gRPC cannot read
 * it. */
bool rpc_read_message(grpc_byte_buffer *payload, grpc_slice *out_slice,
                      struct nk_bytes *out_message);

grpc_byte_buffer *
rpc_copy_to_buffer(struct nk_bytes bytes); /* a copy, as gRPC wants it; any thread */

/* The caller's deadline (nk_mono_us), less some time for the answer to travel; UINT64_MAX: none. */
uint64_t rpc_deadline_us(const struct gateway_grpc *front, gpr_timespec deadline);

/* Ends a call: sends `message` (taken; may be NULL), then the status of `err` (status.h) with
 * `text` (copied).  Releases the call and its reference. */
void rpc_reply(struct gateway_grpc *front, grpc_call *call, grpc_byte_buffer *message,
               enum nk_err err, const char *text);

/* ---- One file each ---- */

/* Has the server listen at options.address and writes front->address.  Errors: gateway_grpc_open;
 * bind.c. */
enum nk_err rpc_bind(struct gateway_grpc *front, const char *address, struct nk_text *reason);

/* The connections of the gRPC port, from the binding of `port` to the closing of the server; one
 * front at a time.  accept.c */
void listener_init(int port);
void listener_deinit(void);

/* Both are called twice a second, by the event thread.  make_room ends silent connections while few
 * descriptors are left for new ones.  works is false when there is none left, or when connections
 * have been waiting since its last call and none was accepted in between. */
void listener_close_idle(void);
bool listener_is_healthy(void);

/* The client's address.  caller.c */
struct nk_endpoint rpc_peer_address(grpc_call *call);

/* The credentials of a call; `out_caller` is zeros, but for its address.  caller.c */
void rpc_read_credentials(const struct gateway_grpc *front, grpc_call *call,
                          const grpc_metadata_array *metadata, struct gateway_caller *out_caller);

void rpc_unary_request(struct rpc_endpoint *endpoint); /* call.c */
void rpc_unary_free_pool(struct gateway_grpc *front);  /* frees recycled calls */
void rpc_cluster_watch_start(
    struct gateway_grpc *front, grpc_call *call, struct nk_bytes authority,
    const struct gateway_caller *caller);                     /* takes the call over; watch.c */
void rpc_health_check_request(struct rpc_endpoint *endpoint); /* health.c */
void rpc_health_watch_request(struct rpc_endpoint *endpoint);
void rpc_health_poll(struct gateway_grpc *front); /* tells the watches if something changed */
void rpc_reflection_request(struct rpc_endpoint *endpoint); /* reflection.c */
void rpc_unregistered_request(struct gateway_grpc *front);  /* unknown.c: all other methods */

/* gRPC's own log lines go to our log (borrowed; NULL: nowhere) from begin to end.  Any
 * thread; log.c. */
void rpc_log_init(const struct gateway_grpc_options *options);
void rpc_log_deinit(void);
