#pragma once

/* One attempt to call a method on one node. The files in this directory, which implement client.h,
 * share these functions. */

#include <grpc/byte_buffer.h>
#include <grpc/grpc.h>
#include <grpc/slice.h>

#include "services/ctl/client/client.h"

/* The tag of a batch of gRPC operations. */
struct attempt_batch {
    struct attempt *attempt;
    bool is_pending;
};

/* The limits and the result of one attempt. */
struct attempt {
    /* The timeout of the whole attempt, or 0, and the silence limits during and after the
     * connection's handshake. The caller sets these fields. */
    uint64_t timeout_ms;
    uint64_t handshake_ms;
    uint64_t silence_ms;

    /* Set by the caller for a stream that has heartbeats of its own. The silence limit then applies
     * to the stream instead of the connection. */
    bool has_heartbeats;

    /* The silence limit whose expiration canceled the attempt, or 0. */
    uint64_t silent_ms;

    /* Set if the handshake did not finish, in which case the request was not sent. */
    bool unsent;

    /* Set if the connection failed because only one side uses TLS. */
    bool has_tls_mismatch;

    /* The HTTP port that the gateway reported, or 0. */
    uint16_t http_port;

    /* The short cluster ID that the gateway reported, or an empty string. */
    char cluster_id[NK_SHORT_ID_SIZE];
    grpc_status_code status;
    grpc_slice details;

    /* The response, or NULL. */
    grpc_byte_buffer *message;

    /* The state of the call between attempt_start and attempt_finish. */
    struct connection *connection;
    grpc_call *call;
    grpc_byte_buffer *request;

    /* The cluster and the authorization, each of which is sent only if it is not empty. */
    grpc_metadata metadata[2];
    grpc_metadata_array initial_metadata;
    grpc_metadata_array trailing_metadata;
    struct attempt_batch message_batch;
    struct attempt_batch status_batch;

    /* The time that was spent waiting for this call since its last message. */
    uint64_t silent_us;
};

enum failure {
    /* A precondition such as if_match failed. */
    FAILURE_CONDITION,
    /* Nothing was written, and a retry would fail in the same way. */
    FAILURE_PERMANENT,
    /* The server failed unexpectedly. A write may have been applied, and it is not retried. */
    FAILURE_INTERNAL,
    /* Nothing was written, and a retry may succeed. */
    FAILURE_TRANSIENT,
    /* The connection failed. Nothing was written, and a retry may succeed. */
    FAILURE_CONNECT,
    /* No response was received. A write may have been applied, and a retry may succeed. */
    FAILURE_OUTCOME_UNKNOWN,
};

/* Initializes gRPC. Each call must be matched by a call to grpc_shutdown_blocking. */
void attempt_init_grpc(void);

/* Returns false and appends to `reason` if an address is malformed. */
bool attempt_validate_addresses(const struct client_nodes *nodes, struct nk_text *reason);

/* Returns false and appends to `reason` if an address is malformed, or if the client names a
 * cluster to which the nodes are not known to belong. May call a node. */
bool client_check_nodes(const struct client *client, struct nk_text *reason);

gpr_timespec attempt_deadline_after(uint64_t timeout_ms);
grpc_channel *attempt_open_channel(const char *address, const struct credentials *credentials);

/* Returns the packed message, which the caller releases with grpc_slice_unref. */
grpc_slice attempt_pack(const ProtobufCMessage *message);

#define ATTEMPT_REQUEST_OPS 5

/* Prepares the operations that send a request and receive the response into `attempt`. The
 * last operation receives the response. Takes ownership of `authorization`, which is the value of
 * the header or empty. `cluster` is NULL, or remains valid during the call. */
void attempt_prepare_request(struct attempt *attempt, grpc_slice authorization, const char *cluster,
                             grpc_slice request, grpc_op out_ops[ATTEMPT_REQUEST_OPS]);

/* Returns the operation that receives the status into `attempt`. */
grpc_op attempt_status_op(struct attempt *attempt);

/* Frees a completed call, except for the results that attempt_release frees. */
void attempt_destroy_call(struct attempt *attempt);

void attempt_release(struct attempt *attempt);

/* Sets `http_port` and `cluster_id` from the initial metadata. */
void attempt_read_metadata(struct attempt *attempt);

enum failure attempt_classify(const struct attempt *attempt);

/* Returns whether the client's own deadline ended the attempt. */
bool attempt_has_timed_out(const struct attempt *attempt);

/* Returns whether the connection failed because either side rejected the TLS handshake. */
bool attempt_is_tls_failure(const struct attempt *attempt);

/* Returns whether the server accepted the connection but closed it during the handshake. */
bool attempt_was_disconnected(const struct attempt *attempt);

/* Returns the result of a call whose only attempt failed in this way. */
enum client_result attempt_result_of(enum failure failure);

/* Sets `reason` to the server's error message or to the cause of the connection failure. */
void attempt_describe(const struct client *client, const struct client_node *node,
                      const struct attempt *attempt, struct nk_text *reason);

/* Decodes the response into the client's arena. Returns CLIENT_UNKNOWN if it is malformed. */
enum client_result attempt_decode(const struct client *client, const struct client_node *node,
                                  const struct client_method *method, const struct attempt *attempt,
                                  ProtobufCMessage **out_response, struct nk_text *reason);
