#pragma once

/* The types that the frontends and the gateway's modules exchange. */

#include "common/base/buf.h"
#include "common/base/err.h"
#include "common/base/limits.h"
#include "common/base/mpsc.h"
#include "common/secret/secret.h"
#include "common/service/cluster.h"
#include "common/service/service.h"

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

enum gateway_permission {
    GATEWAY_PERMISSION_VIEW, /* at the cluster: its view, the status page */
    GATEWAY_PERMISSION_READ,
    GATEWAY_PERMISSION_WRITE,
    GATEWAY_PERMISSION_ADMIN,
    GATEWAY_PERMISSION_MANAGE_USERS, /* admin, and not anonymous */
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

    /* The answer, valid in `done`.  err tells the status by the table in
     * services/gateway/request/status.h; `text` is the message for people, valid UTF-8; `response`
     * (err == NK_OK) is the packed public response, borrowed for the call of done. */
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
