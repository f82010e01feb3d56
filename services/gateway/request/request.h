#pragma once

/* The types that the frontends and the gateway's modules exchange. */

#include "common/accounts/accounts.h"
#include "common/base/buf.h"
#include "common/base/certificate.h"
#include "common/base/err.h"
#include "common/base/heap.h"
#include "common/base/limits.h"
#include "common/base/list.h"
#include "common/base/mpsc.h"
#include "common/secret/secret.h"
#include "common/view/cluster.h"
#include "common/service/service.h"
#include "services/gateway/request/operations.h"
#include "services/gateway/request/scheduler.h"
#include "services/gateway/request/watch_response.h"

#define GATEWAY_TEXT_BYTES_MAX       ((size_t)256)

/* A response of up to this size needs no reservation. */
#define GATEWAY_SMALL_RESPONSE_BYTES ((size_t)(4 * NK_KIB))

/* The charge of a request is this fixed cost, which includes a small response, plus a multiple of
 * its size. The copies are the message, its rewritten form and the frame to the shardhost. */
#define GATEWAY_REQUEST_BYTES        ((size_t)(4 * NK_KIB) + GATEWAY_SMALL_RESPONSE_BYTES)
#define GATEWAY_REQUEST_COPIES       3

/* The charge of a watch of any kind is this fixed cost plus the size of its request. */
#define GATEWAY_WATCH_BYTES          ((size_t)(4 * NK_KIB))

/* The status message of work that the budget has rejected, and of work that it has reclaimed. */
#define GATEWAY_REJECTED_TEXT        "the gateway has no capacity left for this user; retry later"
#define GATEWAY_RECLAIMED_TEXT                                                                     \
    "the gateway needed the memory, or the client had stalled; retry later"

/* The status message of a write that the gateway has canceled, and of work during a shutdown. */
#define GATEWAY_CANCELED_WRITE_TEXT                                                                \
    "COMMIT_TIMEOUT: the gateway canceled the call; the request may have been applied"
#define GATEWAY_NOT_EXECUTED_TEXT "the gateway is shutting down; the request was not executed"
#define GATEWAY_STOPPING_TEXT     "the gateway is shutting down; use another gateway"

/* The status message of a gateway that cannot authenticate the cluster's users. */
#define GATEWAY_NO_SECRET_TEXT                                                                     \
    "NOT_LEADER: the cluster has users, but this node has no cluster.secret_file; restart all "    \
    "nodes with a secret"

enum gateway_credential_kind {
    GATEWAY_CREDENTIAL_UNVERIFIED = 0,
    GATEWAY_CREDENTIAL_ROOT,

    /* A proof of the cluster secret, which was valid when it was verified. */
    GATEWAY_CREDENTIAL_SECRET,

    /* Any other token, or a certificate name. It is valid while the user list contains its hash. */
    GATEWAY_CREDENTIAL_HASHED,
};

/* The result of the cryptographic part of authentication, which a request needs only once. */
struct gateway_credential {
    enum gateway_credential_kind kind;
    uint8_t hash[NK_TOKEN_HASH_BYTES];
};

/* A client's address and unverified credentials. A zeroed struct is an anonymous client. */
struct gateway_caller {
    struct nk_endpoint address;

    /* The result of nk_token_of_header, or empty if the client sent no token. */
    char token[NK_TOKEN_SIZE];

    /* The name in a valid client certificate, or empty. */
    char certificate_name[NK_USER_NAME_BYTES_MAX + 1];

    /* The Unix time at which the client certificate expires, or 0 if there is no certificate. */
    uint64_t certificate_expires_ms;
    struct nk_certificate_origin certificate_origin;

    /* Set for a gRPC connection, which serves only one keyspace by default. */
    bool is_grpc;

    /* Set for an HTTP request to a route that accepts the metrics token. */
    bool is_scrape;

    /* The account of the client's connection, or NULL if the work is not charged. The charge of the
     * request or watch keeps it valid. */
    struct nk_account *account;

    /* gateway_identify sets these fields. `user` grants no permission. */
    nk_user_id user;

    /* The unit of fairness in the budget and in every queue. All users of a keyspace have the same
     * value, and for any other caller it equals `user`. */
    nk_user_id tenant;
    struct gateway_credential credential;
};

/* Makes every later check verify a proof of the cluster secret again. A stream needs this, because
 * the proof expires. */
static inline void gateway_caller_forget_proof(struct gateway_caller *caller)
{
    if (caller->credential.kind == GATEWAY_CREDENTIAL_SECRET) {
        caller->credential.kind = GATEWAY_CREDENTIAL_UNVERIFIED;
    }
}

/* The memory for the response to a request, which all of its reads share (routing/dispatcher.c). */
struct gateway_output {
    enum { OUTPUT_SPECULATIVE, OUTPUT_WAITING, OUTPUT_RESERVED } state;

    /* The number of reads in progress, and the memory that is reserved or awaited for them. */
    size_t read_count;
    size_t reserved_bytes;
    uint64_t waiting_since_us;

    /* The size of the results that a batch or scan has collected. */
    size_t held_bytes;

    /* The withheld reads. The list is initialized only while `read_count` is not 0. */
    struct nk_list waiting;
};

/* A client request. The frontend owns it and must not move it between gateway_submit and `done`.
 * `done` is called exactly once, normally on the event loop thread, and may free the request. See
 * gateway_submit and gateway_cancel for the exceptions. */
struct gateway_request {
    /* The frontend sets the fields in this group. After submitting, it may read only `op`. */
    enum gateway_op op;
    struct gateway_caller caller;

    /* Set for a request of etcd's JSON interface. */
    bool is_http;

    /* Set for a request of /metrics/keyspaces that has the token of auth.metrics_token_file. */
    bool has_metrics_token;

    /* For a unary call of the etcd API, whether the client has connected to the HTTP port, and its
     * Host or :authority header, which is unvalidated and may be empty. */
    bool is_on_http_port;
    struct nk_bytes authority;

    /* The packed request, which the frontend owns. */
    struct nk_bytes message;

    /* A time on the monotonic clock, or UINT64_MAX for the configured default. */
    uint64_t deadline_us;
    void (*done)(struct gateway_request *request);

    /* For GATEWAY_OP_ETCD_WATCH and GATEWAY_OP_ETCD_OBSERVE, the stream of the message. It must
     * have been opened, and must remain valid until `done`, even if it closes earlier. A stream may
     * have one request at a time. */
    struct gateway_watch *stream;

    /* Set instead of a message if the client has half-closed that stream, which then closes with
     * NK_OK as soon as it has no watches. */
    bool is_half_close;

    /* For GATEWAY_OP_ETCD_RANGE_STREAM and GATEWAY_OP_ETCD_SNAPSHOT respectively, the progress of
     * the stream, which the request advances. */
    struct etcd_range_cursor *range_cursor;
    struct etcd_snapshot_stream *snapshot_stream;

    /* The open charge of the request, or NULL if the request is not charged. The frontend charges
     * GATEWAY_REQUEST_BYTES and the copies of the message. The gateway adds its own state, and sets
     * the output to the size of the response before `done`. The frontend closes the charge when it
     * has sent the response, and cancels the request if the charge is reclaimed. */
    struct nk_charge *charge;

    /* The result, which is valid during `done`. status.h maps `err` to a status, and `text` is a
     * human-readable UTF-8 message. On success, `response` is the packed response. */
    enum nk_err err;
    char text[GATEWAY_TEXT_BYTES_MAX];
    struct nk_bytes response;

    /* The buffer that holds exactly the `response` of an etcd request, and otherwise NULL. `done`
     * may take its memory and leave it empty, because a copy could stall the event loop. */
    struct nk_buf *response_buffer;

    /* The complete message if an admin error does not fit in `text`, for example because it
     * contains a long path. Otherwise NULL. */
    const char *long_text;

    /* Set if a batch has succeeded although some of its operations timed out or found no leader. */
    bool partly_unavailable;

    /* The time for which the reads of the request have waited for memory, which says nothing about
     * the latency of other requests. */
    uint64_t memory_wait_us;

    /* The leader's host:port if `err` is NK_NOT_LEADER and the leader is known. Otherwise empty. */
    char leader_hint[256];

    /* The remaining fields are private to the gateway. The frontend must zero them. */
    struct nk_mpsc_node submit_node;
    struct nk_mpsc_node cancel_node;
    struct gateway *gateway;
    struct gateway_step admission;

    /* The node in the heap of those that wait for the user list. */
    struct nk_heap_node waiter;

    /* A value of enum gateway_progress. */
    _Atomic int progress;
    uint64_t submitted_us;

    /* The state of the module that is serving the request. */
    void *entry;

    struct gateway_output output;

    /* The connection while the request counts as running (deadlines.h), or NULL, and the number of
     * its user's running requests of the operation when this request was admitted. */
    struct gateway_sender *sender;
    size_t admitted_count;

    /* A copy of `message` whose idempotency key is scoped to the user. */
    struct nk_buf rewritten;

    /* The value of AdminCall.user for an Admin request. */
    uint64_t user;
};

/* Resolves the race between completion and cancellation. The first transition from LIVE wins. */
enum gateway_progress {
    GATEWAY_PROGRESS_LIVE = 0,
    /* The client canceled, and the cancellation is queued for the event loop. */
    GATEWAY_PROGRESS_CANCELED = 1,
    /* The event loop completed the request or watch. */
    GATEWAY_PROGRESS_COMPLETED = 2,
};

enum gateway_watch_kind {
    /* Meta.WatchCluster. `changed` receives a packed norikv.v1.ClusterView after every change, and
     * immediately if the current epoch is greater than `epoch`. Epochs strictly increase. */
    GATEWAY_WATCH_CLUSTER = 0,

    /* Kv.Watch. `responded` receives norikv.v1.WatchResponse messages of at most
     * NK_RESPONSE_BYTES_MAX. The frontend must send all of them in order, and report each one to
     * gateway_watch_consumed. */
    GATEWAY_WATCH_KEYS,

    /* Kv.WaitForLock. `changed` receives norikv.v1.WaitForLockResponse messages, each of which
     * replaces an earlier one that has not been sent. */
    GATEWAY_WATCH_LOCK,

    /* Kv.Heartbeat, which receives only heartbeats. */
    GATEWAY_WATCH_HEARTBEAT,

    /* etcdserverpb.Watch. `changed` receives WatchResponse messages. The frontend must send all of
     * them in order, and report each one to gateway_watch_consumed. It submits each WatchRequest as
     * GATEWAY_OP_ETCD_WATCH. The stream has no `message` and no heartbeats. Election.Observe is
     * such a stream with one request, which is GATEWAY_OP_ETCD_OBSERVE. */
    GATEWAY_WATCH_ETCD,
    GATEWAY_WATCH_KIND_COUNT,
};

/* A stream of one of the kinds above. The frontend owns it and must not move it between
 * gateway_watch_open and `closed`. */
struct gateway_watch {
    enum gateway_watch_kind kind;

    /* The packed request, which need not have been validated. It is borrowed until `closed`. A
     * cluster watch has no request. */
    struct nk_bytes message;

    /* For a key watch, the size of the unconsumed responses at which delivery pauses, or 0 for the
     * default of 1 MiB. */
    uint32_t window_bytes;

    /* For an etcd stream, whether it fails when the shard has had no leader for a while. */
    bool requires_leader;

    /* For an etcd stream, the size of the packed events above which a response contains only one
     * revision, or 0 for no limit. */
    size_t batch_bytes_max;

    /* For a cluster watch, the last epoch that the subscriber has seen, or 0. The gateway updates
     * it. */
    uint64_t epoch;

    /* For a cluster watch, the host[:port] that the client dialed, or NULL if unknown. It is
     * borrowed. */
    const char *address;

    /* The latest time until which the watch may wait for the user list, or 0 to use only the
     * configured request timeout. */
    uint64_t deadline_us;
    struct gateway_caller caller;

    /* These callbacks deliver a response, which is valid during the call. They run on the event
     * loop thread and must not block. They may call gateway_watch_consumed and
     * gateway_watch_close. */
    void (*changed)(struct gateway_watch *watch, struct nk_bytes response);
    void (*responded)(struct gateway_watch *watch, const struct watch_response *response);

    /* For an etcd stream, the buffer of the response during `changed`, which may take its memory
     * and leave it empty. */
    struct nk_buf *response_buffer;

    /* Delivers a packed heartbeat if the request asks for heartbeats, under the same rules. The
     * frontend must discard it if the watch has unsent responses, and need not report it to
     * gateway_watch_consumed. It may be NULL. */
    void (*heartbeat)(struct gateway_watch *watch, struct nk_bytes response);

    /* The final callback. It may free the watch, subject to the rules of gateway_watch_close and
     * gateway_watch_consumed. The frontend should still send its remaining responses if
     * gateway_watch_is_resumable(err), because the last one has the final resume token, and must
     * otherwise discard them. */
    void (*closed)(struct gateway_watch *watch, enum nk_err err);

    /* The reason why the gateway closed the watch, which is valid during `closed`. It is a complete
     * status message unless the error is NK_CANCELLED. */
    char text[GATEWAY_TEXT_BYTES_MAX];

    /* The subscriber must zero the charge, and may add its unsent responses to it. The gateway
     * opens it, and closes it before `closed`. */
    struct nk_charge charge;

    /* The remaining fields are private to the gateway. The subscriber must zero them. */
    bool is_accepted;
    bool is_reclaimed;
    struct nk_mpsc_node node;
    struct nk_mpsc_node close_node;

    /* The node in the heap of those that wait for the user list. */
    struct nk_heap_node waiter;
    _Atomic int progress;
    void *entry;
    struct nk_heap_node heartbeat_timer;
    uint64_t heartbeat_us;

    /* The link in the list of the watches that the gateway itself authorizes. */
    struct nk_list link;

    /* The total size of the responses of a key watch or etcd stream that have not been
     * consumed. */
    _Atomic int64_t backlog_bytes;

    /* When the backlog of an etcd stream falls below this size, the stream is added to a list for
     * the event loop. */
    _Atomic int64_t awaited_backlog_bytes;
    struct nk_list woken_link;
};

/* Returns whether a client should continue with its last token after a key watch has ended with
 * this error. */
static inline bool gateway_watch_is_resumable(enum nk_err err)
{
    return err == NK_INTERRUPTED || err == NK_BUSY;
}
