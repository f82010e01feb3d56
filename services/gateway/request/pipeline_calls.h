#pragma once

/* Reads the calls of a norikv.v1.PipelineRequest, and writes their results, without decoding the
 * requests and responses that they contain. The functions may be called on any thread. */

#include "common/base/buf.h"
#include "services/gateway/request/operations.h"

/* A norikv.v1.PipelineCall. */
struct pipeline_call {
    uint64_t id;
    uint32_t timeout_ms;

    /* Set if the item cancels an earlier call. It then has no request. */
    bool cancel;

    /* GATEWAY_OP_NONE if the call has no known request. */
    enum gateway_op op;

    /* The packed request, which points into the message and has not been validated. */
    struct nk_bytes request;
};

/* Returns NULL and the number of calls if the message is valid. Otherwise, returns a static
 * description of the error. A call with several requests, or with a request and `cancel`, is
 * invalid. */
const char *pipeline_check_request(struct nk_bytes message, size_t *out_count);

/* Reads the call at `*position`, which starts at 0, from a message that pipeline_check_request has
 * accepted. Returns false after the last call. */
bool pipeline_next_call(struct nk_bytes message, size_t *position, struct pipeline_call *out_call);

/* These functions append a packed norikv.v1.PipelineResponse with one result. `response` is the
 * packed response of the call's operation, `code` is a gRPC status code, and `text` is UTF-8. */
void pipeline_write_response(struct nk_buf *out, const struct pipeline_call *call,
                             struct nk_bytes response);
void pipeline_write_error(struct nk_buf *out, uint64_t id, int code, const char *text);
