#pragma once

/* A synchronous gRPC client for the public API (proto/norikv/v1), which follows
 * proto/clients/SPECIFICATION.md. Until the timeout expires, it retries after
 * transient failures such as a node restart, a missing leader or overload. A request that modifies
 * data must therefore be idempotent, have an idempotency key, or be marked `at_most_once`. */

#include <protobuf-c/protobuf-c.h>

#include "common/base/arena.h"
#include "common/base/text.h"
#include "common/service/cluster_id.h"

#include "services/ctl/client/credentials.h"

/* The pauses between retries grow from the first value to the second. */
#define CLIENT_BACKOFF_FIRST_MS ((uint64_t)20)
#define CLIENT_BACKOFF_MAX_MS   ((uint64_t)1000)

/* The interval at which the gateway is asked to send heartbeats. */
#define CLIENT_HEARTBEAT_MS     500

/* The size of a buffer for the error message of a call. */
#define CLIENT_ERROR_BYTES_MAX  2048

struct client_node {
    /* The HOST:PORT of a gateway. */
    const char *address;

    /* The gateway's HTTP port, or 0 until a response has reported it. */
    uint16_t http_port;

    /* The short ID of the gateway's cluster, or empty until a response has reported it. */
    char cluster_id[NK_SHORT_ID_SIZE];
};

/* The nodes that a client may contact. The list is never empty. */
struct client_nodes {
    struct client_node *items;
    size_t count;

    /* The index of the node that the next call tries first. After a successful call, this is the
     * node that responded. */
    size_t current;

    /* The number of connections that have been silent since the last response. */
    size_t silent_count;

    /* Set if the list contains only some of the addresses that the user specified. */
    bool is_subset;
};

struct client {
    struct client_nodes *nodes;

    /* The timeout for one call, including its retries. */
    uint64_t timeout_ms;

    /* How long to retry while all nodes refuse connections. */
    uint64_t connect_ms;
    struct credential_files files;

    /* Responses are allocated from this arena. */
    struct nk_arena *arena;
};

enum client_result {
    CLIENT_OK,
    /* A precondition failed, such as a version mismatch or a missing backup. */
    CLIENT_CONDITION,
    /* The request was rejected. Nothing was written, and a retry would fail in the same way. */
    CLIENT_REJECTED,
    /* No node could serve the request in time. Nothing was written. */
    CLIENT_UNAVAILABLE,
    /* No response was received, so a write may or may not have been applied. */
    CLIENT_UNKNOWN,
};

/* Returns whether a call that had this result may succeed if it is repeated. */
static inline bool client_result_is_transient(enum client_result result)
{
    return result == CLIENT_UNAVAILABLE || result == CLIENT_UNKNOWN;
}

struct client_method {
    /* The full method name, such as "/norikv.v1.Kv/Put". */
    const char *path;
    const ProtobufCMessageDescriptor *response;

    /* Set if the method modifies data, so that a lost response leaves the outcome unknown. */
    bool writes;

    /* Set if repeating the request could apply it twice or return a different result. Such a call
     * is retried on another node only if the request is known not to have been executed. */
    bool at_most_once;

    /* Set with `at_most_once` if the caller retries after an unknown outcome, so that the call
     * should not wait for a silent node. */
    bool is_resent_by_caller;

    /* Set for a streaming method. The call is canceled after the first message. */
    bool streams;
};

/* Calls the method. On CLIENT_OK, sets *out_response to the response. Otherwise, `reason` holds a
 * one-line error message. */
enum client_result client_call(const struct client *client, const struct client_method *method,
                               const ProtobufCMessage *request, ProtobufCMessage **out_response,
                               struct nk_text *reason);

/* While `keep` is set, the connection remains open between calls. The calls must follow each other
 * without a pause, because an idle connection can break unnoticed. */
void client_keep_connection(bool keep);

/* Returns the part of `remaining_ms` that one attempt may use. If there are several nodes, an
 * attempt may use half of the remaining time, so that there is time to try another node if the
 * first is unresponsive. */
uint64_t client_attempt_timeout_ms(const struct client *client, uint64_t remaining_ms);

/* Returns the randomized pause before a retry. The first retry is number 0. */
uint64_t client_backoff_ms(uint64_t retry);

static inline struct client_node *client_current_node(const struct client *client)
{
    return &client->nodes->items[client->nodes->current];
}

static inline void client_select_next_node(const struct client *client)
{
    client->nodes->current = (client->nodes->current + 1) % client->nodes->count;
}

/* Classifies the status of one operation of a batch. */
enum client_result client_result_of_status(int code, const char *message);

/* ---- Pipelines ---- */

/* Sends several calls of one method over a persistent connection, so that the server works on later
 * calls while the command processes earlier responses. Each call is attempted once, at the client's
 * current node. The caller retries with client_call. */
struct client_pipeline;

/* A deeper pipeline puts more writes into each Raft message. Eight full batches occupy about half
 * of a gateway's in-flight limit, which leaves the rest for other clients. */
#define CLIENT_PIPELINE_DEPTH ((size_t)8)

/* `method` is borrowed until the pipeline is closed. */
struct client_pipeline *client_pipeline_open(const struct client *client,
                                             const struct client_method *method);

/* Starts a call. Fewer than CLIENT_PIPELINE_DEPTH calls must be outstanding. */
void client_pipeline_send(struct client_pipeline *pipeline, const ProtobufCMessage *request);

/* Waits for the oldest outstanding call. The results are those of client_call. If the node has
 * failed, the next node becomes the current node. */
enum client_result client_pipeline_receive(struct client_pipeline *pipeline,
                                           ProtobufCMessage **out_response, struct nk_text *reason);

/* Cancels the outstanding calls, frees the pipeline and sets *pipeline to NULL. Does nothing if
 * *pipeline is NULL. */
void client_pipeline_close(struct client_pipeline **pipeline);

/* ---- Pools ---- */

/* Sends any number of concurrent calls over persistent connections to all nodes, and returns the
 * results in the order of their arrival. Each call is attempted once, with the client's timeout. */
struct client_pool;

struct client_completion {
    /* The value that was passed to client_pool_send. */
    const void *tag;

    /* The gRPC status code. */
    uint32_t status;

    /* The encoded response if `status` is 0, and the error message otherwise. It is valid until the
     * next call of client_pool_receive. */
    struct nk_bytes payload;
};

/* Opens a pool whose connections are assigned to the nodes round-robin. Returns NULL and appends to
 * `reason` if an address is invalid or the credentials cannot be read. */
struct client_pool *client_pool_open(const struct client *client, size_t connection_count,
                                     struct nk_text *reason);

/* Starts a call on the next connection. `path` must be a string constant. */
void client_pool_send(struct client_pool *pool, const char *path, struct nk_bytes request,
                      const void *tag);

/* Waits for any call to complete. Returns false if the timeout expires first. */
bool client_pool_receive(struct client_pool *pool, uint64_t timeout_us,
                         struct client_completion *out_completion);

/* Frees the pool and sets *pool to NULL. No calls may be outstanding. */
void client_pool_close(struct client_pool **pool);

/* ---- Server streams ---- */

/* A server-streaming call that is started again after transient failures, with backoff and
 * failover. The request must ask for heartbeats every CLIENT_HEARTBEAT_MS. */
struct client_stream;

enum client_stream_result {
    CLIENT_STREAM_MESSAGE,
    /* The caller's deadline has passed. */
    CLIENT_STREAM_DEADLINE,
    /* The call has ended, and the next client_stream_receive starts a new call. */
    CLIENT_STREAM_INTERRUPTED,
    /* The same, because the server no longer has the data at the position of the stream. */
    CLIENT_STREAM_OUT_OF_RANGE,
    /* A new call would fail in the same way. Until the first message, this includes connections
     * that have been refused for the client's `connect_ms`. */
    CLIENT_STREAM_FAILED,
};

/* Creates a stream without connecting. `method` and `request` are borrowed until the stream is
 * closed. Each call sends the contents that `request` has at that time. */
struct client_stream *client_stream_open(const struct client *client,
                                         const struct client_method *method,
                                         const ProtobufCMessage *request);

/* Waits until `deadline_us` (ctl_now_us) for the next message, and allocates it from the client's
 * arena. Replaces `reason` if the call has ended. */
enum client_stream_result client_stream_receive(struct client_stream *stream, uint64_t deadline_us,
                                                ProtobufCMessage **out_response,
                                                struct nk_text *reason);

/* Records that the stream has made progress, which a heartbeat alone does not show. */
void client_stream_reset_backoff(struct client_stream *stream);

/* Cancels the call, frees the stream and sets *stream to NULL. */
void client_stream_close(struct client_stream **stream);
