#pragma once

/* The requests that norikvctl sends to a gateway. A request runs while simulated time passes, and
 * the caller polls its result. */

#include "proto/frame.h"
#include "services/gateway/gateway.h"
#include "tests/sim/cluster/operator/scenario.h"

enum call_result {
    CALL_PENDING,

    /* The nodes may be stopped, or the change was committed. */
    CALL_SUCCEEDED,

    /* The nodes must not be stopped. */
    CALL_DENIED,

    /* The request was rejected, canceled or timed out, or the gateway is not running. */
    CALL_FAILED,
};

/* Each of these functions submits a request to the gateway of the machine `via`. The call fails
 * if `via` is NULL. The caller releases the result with call_close. */
struct call *call_submit(struct machine *via, enum gateway_op op, const ProtobufCMessage *message);
struct call *call_on_stream(struct machine *via, struct gateway_watch *stream,
                            const ProtobufCMessage *message);
struct call *call_ok_to_stop(struct machine *via, machine_set targets);
struct call *call_remove_node(struct machine *via, const char *node_id);
struct call *call_decommission(struct machine *via, const char *node_id, bool cancel);
struct call *call_set_replication_factor(struct machine *via, uint32_t factor);

enum call_result call_result(const struct call *call);

/* Returns the encoded response, or the error message if the call has failed. The result is valid
 * until call_close. */
struct nk_bytes call_response(const struct call *call);

/* Returns the error of a call that has completed. */
enum nk_err call_error(const struct call *call);

/* Decodes the response into `arena`. Returns NULL unless the call has succeeded. */
void *call_unpack(const struct call *call, const ProtobufCMessageDescriptor *type,
                  struct nk_arena *arena);

/* Cancels the request if it is pending, and sets *call to NULL. Does nothing if it is NULL. */
void call_close(struct call **call);

/* Returns whether the machine's gateway is running and reports that the cluster is healthy. */
bool call_reports_healthy(struct machine *via);
