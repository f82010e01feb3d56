#pragma once

/* One attempt to call a method on one node. The files in this directory, which implement client.h,
 * share these functions. */

#include <grpc/byte_buffer.h>
#include <grpc/grpc.h>
#include <grpc/slice.h>

#include "services/ctl/client.h"

/* With several addresses, this is how long a node may take to complete the connection handshake.
 * The limit doubles with each pass over the addresses, to allow for slow networks. */
#define HANDSHAKE_FIRST_MS ((uint64_t)1000)

/* The limits and the result of one attempt. */
struct attempt {
    /* The timeout for the whole attempt, and the handshake timeout (0 if there is no separate
     * limit). The caller sets both fields. */
    uint64_t timeout_ms;
    uint64_t handshake_ms;

    /* Set if the handshake timed out, in which case the request was not sent. */
    bool unsent;
    grpc_status_code status;
    grpc_slice details;

    /* The response, or NULL. */
    grpc_byte_buffer *message;

    /* The state of the call between attempt_start and attempt_finish. */
    grpc_completion_queue *queue;
    grpc_call *call;
    grpc_byte_buffer *request;
    grpc_metadata authorization;
    grpc_metadata_array initial_metadata;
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

gpr_timespec attempt_deadline_after(uint64_t timeout_ms);
grpc_channel *attempt_open_channel(const char *address, const struct credentials *credentials);

/* Returns the packed message, which the caller releases with grpc_slice_unref. */
grpc_slice attempt_pack(const ProtobufCMessage *message);

#define ATTEMPT_REQUEST_OPS 5

/* Prepares the operations that send a request and receive the response into `attempt`. The
 * last operation receives the response. Takes ownership of `authorization`, which is the value of
 * the header or empty. */
void attempt_prepare_request(struct attempt *attempt, grpc_slice authorization, grpc_slice request,
                             grpc_op out_ops[ATTEMPT_REQUEST_OPS]);

/* Returns the operation that receives the status into `attempt`. */
grpc_op attempt_status_op(struct attempt *attempt, grpc_metadata_array *trailing);

/* Frees a completed call, except for the results that attempt_release frees. */
void attempt_destroy_call(struct attempt *attempt, grpc_metadata_array *trailing);

/* Sends the request without waiting for the response. If `handshake_ms` is set, first waits for the
 * channel to connect. `attempt` and `credentials` must not move until attempt_finish returns. */
void attempt_start(struct attempt *attempt, grpc_channel *channel,
                   const struct credentials *credentials, const struct client_method *method,
                   grpc_slice request);

/* Waits for the result and stores it in `attempt`, which the caller must then release. */
void attempt_finish(struct attempt *attempt, const struct client_method *method,
                    struct client_node *node);
void attempt_release(struct attempt *attempt);

enum failure attempt_classify(const struct attempt *attempt);

/* Returns the result of a call whose only attempt failed in this way. */
enum client_result attempt_result_of(enum failure failure);

/* Sets `reason` to the server's error message or to the cause of the connection failure. */
void attempt_describe(const struct client *client, const struct attempt *attempt,
                      enum failure failure, struct nk_text *reason);

/* Decodes the response into the client's arena. Returns CLIENT_UNKNOWN if it is malformed. */
enum client_result attempt_decode(const struct client *client, const struct client_method *method,
                                  const struct attempt *attempt, ProtobufCMessage **out_response,
                                  struct nk_text *reason);
