#include "tests/sim/cluster/operator/calls.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "proto/frame.h"
#include "proto/norikv/v1/admin.pb-c.h"
#include "tests/sim/check/status.h"

#define TIMEOUT_US (5 * NK_US_PER_SEC)

struct call {
    struct gateway_request request;
    struct sim_process *gateway;
    struct nk_buf message;
    enum call_result result;
    enum nk_err err;
    struct nk_buf response;

    /* Set if the caller has closed a pending call, which is then freed when it completes. */
    bool closed;
};

static void free_call(struct call *call)
{
    nk_buf_deinit(&call->message);
    nk_buf_deinit(&call->response);
    nk_free(call);
}

static enum call_result read_stop_response(struct nk_bytes bytes)
{
    Norikv__V1__OkToStopResponse *response =
        norikv__v1__ok_to_stop_response__unpack(NULL, bytes.size, bytes.data);
    NK_ASSERT(response != NULL);
    enum call_result result = response->ok ? CALL_SUCCEEDED : CALL_DENIED;
    norikv__v1__ok_to_stop_response__free_unpacked(response, NULL);
    return result;
}

static void complete_call(struct gateway_request *request)
{
    struct call *call = NK_CONTAINER_OF(request, struct call, request);
    if (call->closed) {
        free_call(call);
        return;
    }
    nk_buf_append(&call->response,
                  request->err == NK_OK ? request->response : nk_bytes_of_string(request->text));
    call->err = request->err;
    if (request->err == NK_OK && request->op == GATEWAY_OP_GET_PROBLEMS) {
        sim_status_check_response(call->gateway, request->response);
    }
    if (request->err != NK_OK) {
        call->result = CALL_FAILED;
    } else if (request->op == GATEWAY_OP_OK_TO_STOP) {
        call->result = read_stop_response(request->response);
    } else {
        call->result = CALL_SUCCEEDED;
    }
    sim_trace(call->gateway->world, "call-completed", request->text, call->result);
}

static struct call *start_call(struct machine *via, enum gateway_op op,
                               struct gateway_watch *stream, const ProtobufCMessage *message)
{
    struct call *call = nk_alloc_zero(1, sizeof *call);
    if (via == NULL || via->node->processes[SIM_GATEWAY].role == NULL) {
        call->result = CALL_FAILED;
        call->err = NK_UNAVAILABLE;
        return call;
    }
    call->gateway = &via->node->processes[SIM_GATEWAY];
    nk_pack(message, &call->message);
    call->request.op = op;
    call->request.stream = stream;
    call->request.message = nk_buf_bytes(&call->message);
    call->request.deadline_us = call->gateway->world->now_us + TIMEOUT_US;
    call->request.done = complete_call;
    gateway_submit(call->gateway->role, &call->request);
    return call;
}

struct call *call_submit(struct machine *via, enum gateway_op op, const ProtobufCMessage *message)
{
    return start_call(via, op, NULL, message);
}

struct call *call_on_stream(struct machine *via, struct gateway_watch *stream,
                            const ProtobufCMessage *message)
{
    return start_call(via, GATEWAY_OP_ETCD_WATCH, stream, message);
}

struct call *call_ok_to_stop(struct machine *via, machine_set targets)
{
    char *node_ids[SIM_NODES_MAX];
    Norikv__V1__OkToStopRequest request = NORIKV__V1__OK_TO_STOP_REQUEST__INIT;
    request.node_ids = node_ids;
    for (struct machine *target; (target = machines_pop(via->scenario, &targets)) != NULL;) {
        node_ids[request.n_node_ids++] = target->node->node_id;
    }
    return call_submit(via, GATEWAY_OP_OK_TO_STOP, &request.base);
}

struct call *call_remove_node(struct machine *via, const char *node_id)
{
    Norikv__V1__RemoveNodeRequest request = NORIKV__V1__REMOVE_NODE_REQUEST__INIT;
    request.node_id = (char *)(uintptr_t)node_id;
    return call_submit(via, GATEWAY_OP_REMOVE_NODE, &request.base);
}

struct call *call_decommission(struct machine *via, const char *node_id, bool cancel)
{
    Norikv__V1__DecommissionNodeRequest request = NORIKV__V1__DECOMMISSION_NODE_REQUEST__INIT;
    request.node_id = (char *)(uintptr_t)node_id;
    request.cancel = cancel;
    return call_submit(via, GATEWAY_OP_DECOMMISSION_NODE, &request.base);
}

struct call *call_set_replication_factor(struct machine *via, uint32_t factor)
{
    Norikv__V1__SetReplicationFactorRequest request =
        NORIKV__V1__SET_REPLICATION_FACTOR_REQUEST__INIT;
    request.replication_factor = factor;
    return call_submit(via, GATEWAY_OP_SET_REPLICATION_FACTOR, &request.base);
}

enum call_result call_result(const struct call *call)
{
    return call->result;
}

struct nk_bytes call_response(const struct call *call)
{
    return nk_buf_bytes(&call->response);
}

enum nk_err call_error(const struct call *call)
{
    return call->err;
}

void *call_unpack(const struct call *call, const ProtobufCMessageDescriptor *type,
                  struct nk_arena *arena)
{
    if (call->result != CALL_SUCCEEDED) {
        return NULL;
    }
    ProtobufCMessage *response = nk_unpack(type, call_response(call), arena);
    NK_ASSERT(response != NULL);
    return response;
}

void call_close(struct call **call)
{
    if (*call != NULL && (*call)->result == CALL_PENDING) {
        (*call)->closed = true;
        gateway_cancel((*call)->gateway->role, &(*call)->request);
    } else if (*call != NULL) {
        free_call(*call);
    }
    *call = NULL;
}

bool call_reports_healthy(struct machine *via)
{
    struct sim_process *gateway = &via->node->processes[SIM_GATEWAY];
    return gateway->role != NULL && nk_health_status(gateway->context.health) == NK_HEALTHY;
}
