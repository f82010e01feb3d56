#pragma once

/* The gateway role: checks requests, sends them to shardhosts in batches, retries, and answers by
 * the deadline.  It knows neither gRPC nor HTTP: a front (front_grpc/, front_http/, the simulator)
 * turns each call into a gateway_request. */

#include "common/base/buf.h"
#include "common/base/err.h"
#include "common/base/mpsc.h"
#include "common/base/limits.h"
#include "common/secret/secret.h"
#include "common/service/cluster.h"
#include "common/service/service.h"

extern const struct nk_role_ops gateway_role_ops;

struct gateway;

enum gateway_op {
    GATEWAY_OP_PUT = 1,           /* message: norikv.v1.PutRequest -> PutResponse */
    GATEWAY_OP_GET = 2,           /* GetRequest -> GetResponse */
    GATEWAY_OP_DELETE = 3,        /* DeleteRequest -> DeleteResponse */
    GATEWAY_OP_PROBE = 4,         /* the gateway's own check that shard 0 answers; not for fronts */
    GATEWAY_OP_TRANSFER = 6,      /* ShardInfo -> ShardInfo, once the replicas are as asked */
    GATEWAY_OP_TRANSFER_NODE = 7, /* TransferNodeRequest -> TransferNodeResponse */
    GATEWAY_OP_REMOVE_NODE = 8,   /* RemoveNodeRequest -> RemoveNodeResponse */
    GATEWAY_OP_OK_TO_STOP = 9,    /* OkToStopRequest -> OkToStopResponse */
    GATEWAY_OP_ADMIN = 18,        /* any other method of norikv.v1.Admin */
};

#define GATEWAY_TEXT_BYTES_MAX ((size_t)256)

/* A client's address and credentials, before they are matched to a user.  Zeros: it has none. */
struct gateway_caller {
    struct nk_endpoint address;
    char token[NK_TOKEN_SIZE];                         /* nk_token_of_header; "": none was shown */
    char certificate_name[NK_USER_NAME_BYTES_MAX + 1]; /* of a valid one; "": none */
};

enum gateway_need {
    GATEWAY_NEED_LOOK, /* at the cluster: its view, the status page */
    GATEWAY_NEED_READ,
    GATEWAY_NEED_WRITE,
    GATEWAY_NEED_ADMIN,
    GATEWAY_NEED_USERS, /* admin, and not anonymous */
};

/* One request.  The front owns it and keeps it in place from gateway_submit until `done`.  `done`
 * is called exactly once, on the loop thread (but see gateway_submit), and may free the request
 * (but see gateway_cancel). */
struct gateway_request {
    /* Set by the front, which reads none of it afterwards but `op`. */
    enum gateway_op op;
    const char *method; /* of norikv.v1.Admin: "CreateBackup" */
    struct gateway_caller caller;
    struct nk_bytes message; /* packed public request; the bytes are the front's */
    uint64_t deadline_us;    /* nk_mono_us clock; UINT64_MAX: the configured default */
    void (*done)(struct gateway_request *request);

    /* The answer, valid in `done`.  err tells the status by the table in services/gateway/status.h;
     * `text` is the message for people, valid UTF-8; `response` (err == NK_OK) is the packed public
     * response, borrowed for the call of done. */
    enum nk_err err;
    char text[GATEWAY_TEXT_BYTES_MAX];
    struct nk_bytes response;
    char leader_hint[256]; /* host:port, with NK_NOT_LEADER where known; else "" */

    /* The gateway's own; zeroed by the front. */
    struct nk_mpsc_node submit_node;
    struct nk_mpsc_node cancel_node;
    _Atomic int progress;    /* enum gateway_progress */
    uint64_t submitted_us;   /* nk_mono_us clock */
    void *entry;             /* its place in the in-flight table */
    struct nk_buf rewritten; /* `message` with the user's own idempotency key */
    uint64_t user;           /* of a call of Admin: as in AdminCall */
};

/* How a request or a watch ends: the first change from LIVE decides. */
enum gateway_progress {
    GATEWAY_PROGRESS_LIVE = 0,
    GATEWAY_PROGRESS_CANCELLED = 1, /* the caller: its cancel node is on the way to the loop */
    GATEWAY_PROGRESS_ENDED = 2,     /* the loop */
};

/* The settings of this process: constant, borrowed until deinit.  Any thread. */
const struct nk_config *gateway_config(const struct gateway *gateway);

/* Heartbeat of the gRPC front, at least once a second, while its port answers.  After the first
 * one, some seconds without any make the gateway not ready ("grpc-port").  Any thread. */
void gateway_beat(struct gateway *gateway);

/* host:port of this process's HTTP routes, as others are told; "" if it has none.  Constant,
 * borrowed until deinit.  Any thread. */
const char *gateway_http_address(const struct gateway *gateway);

/* Whether the caller may do that; `key` is for READ and WRITE.  Requests and watches are judged
 * when they are handed over; a front asks for what it answers itself, or to refuse early.
 * NK_UNAUTHENTICATED, NK_DENIED: the audit is told.  NK_UNAVAILABLE: the users are not known.
 * `text` then has the message.  Any thread. */
NK_MUST_CHECK enum nk_err gateway_judge(struct gateway *gateway,
                                        const struct gateway_caller *caller, enum gateway_need need,
                                        struct nk_bytes key, struct nk_text *text);

/* Hands a request over.  Any thread.  Once a stop has begun, done is called at once with
 * NK_UNAVAILABLE, on the caller's thread. */
void gateway_submit(struct gateway *gateway, struct gateway_request *request);

/* The caller has gone: the request is dropped wherever it is, and done comes with NK_CANCELLED
 * unless the answer was faster.  Any thread, at most once, after submit.  It may run while the loop
 * calls done; the request must stay in place until both have returned. */
void gateway_cancel(struct gateway *gateway, struct gateway_request *request);

/* For a front that cannot decode a response: logs `detail` with an id, and adds the message for the
 * caller, with that id, to `text`.  Loop thread, in `done` with NK_OK. */
void gateway_report_fault(struct gateway *gateway, enum nk_err err, const char *detail,
                          struct nk_text *text);

/* One subscriber of the ClusterView.  `changed` is called on the loop thread, at once after
 * gateway_watch_open if the view's epoch is above `epoch`, then at every change; the packed
 * norikv.v1.ClusterView is borrowed for the call.  Epochs of one watch strictly grow. */
struct gateway_watch {
    uint64_t epoch;      /* in: what the subscriber knows, 0 nothing; then kept by the gateway */
    const char *address; /* in: host[:port] that the client connected to; NULL: unknown; borrowed */
    struct gateway_caller caller; /* in */
    void (*changed)(struct gateway_watch *watch, struct nk_bytes view);

    /* The last call: it may free the watch (but see gateway_watch_close). */
    void (*closed)(struct gateway_watch *watch, enum nk_err err);
    char text[GATEWAY_TEXT_BYTES_MAX]; /* in `closed`: why the caller was refused; else "" */

    /* The gateway's own; zeroed by the subscriber. */
    struct nk_mpsc_node node;
    struct nk_mpsc_node close_node;
    _Atomic int progress;
    void *place;
};

/* Any thread.  `closed` comes with NK_BUSY if there are too many watches, and with NK_UNAVAILABLE
 * when the role stops; once a stop has begun, at once and on the caller's thread.  It comes with
 * the errors of gateway_judge as soon as the caller may not look. */
void gateway_watch_open(struct gateway *gateway, struct gateway_watch *watch);

/* `closed` follows, with NK_CANCELLED.  Any thread, at most once, after open; rules as for
 * gateway_cancel. */
void gateway_watch_close(struct gateway *gateway, struct gateway_watch *watch);

/* A copy of the current view as JSON text (nk_cluster_view_json: the body of /meta/cluster) or of
 * the Prometheus targets (/meta/targets), appended to `out`.  Any thread. */
void gateway_view_json(struct gateway *gateway, const struct nk_http_client *client,
                       struct nk_buf *out);
void gateway_targets_json(struct gateway *gateway, const struct nk_http_client *client,
                          struct nk_buf *out);

/* Where another process of this node serves HTTP, as far as the cluster's state says; `out_address`
 * has room for every address.  False: not known.  Any thread. */
bool gateway_process_address(struct gateway *gateway, const char *role, char *out_address);

/* Loop thread, after its last tick: stops without waiting for shardhosts.  When it returns, `done`
 * or `closed` has been called for everything that the fronts handed over, and new requests are
 * refused at once.  So the fronts can be closed, and then the role. */
void gateway_end(struct gateway *gateway);
