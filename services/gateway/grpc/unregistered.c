/* Handles calls to methods that are not registered with gRPC.
 *
 * WatchCluster is served here, because it needs the :authority header, which gRPC provides only for
 * unregistered methods. All other calls are rejected, because they would otherwise hang until their
 * deadline. */

#include "services/gateway/grpc/internal.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/units.h"
#include "common/base/utf8.h"

#define TEXT_BYTES_MAX 160

struct unregistered_call {
    struct frontend_tag tag;
    struct frontend_worker *worker;
    grpc_call *call;
    grpc_call_details details;
    grpc_metadata_array metadata;
};

static void unregistered_call_arrived(struct frontend_tag *tag, bool ok);
static void reject_unknown_method(struct frontend_worker *worker, grpc_call *call,
                                  struct nk_bytes method);

void frontend_unregistered_request(struct frontend_worker *worker)
{
    struct unregistered_call *call = nk_alloc_zero(1, sizeof *call);
    call->tag.event = unregistered_call_arrived;
    call->worker = worker;
    grpc_call_details_init(&call->details);
    grpc_metadata_array_init(&call->metadata);
    frontend_queue_ref(worker);
    frontend_tsan_release(&call->tag);
    grpc_call_error error =
        grpc_server_request_call(worker->server, &call->call, &call->details, &call->metadata,
                                 worker->queue, worker->queue, &call->tag);
    NK_ASSERT(error == GRPC_CALL_OK);
}

static void start_call(struct unregistered_call *call)
{
    struct nk_bytes method = nk_bytes_of(GRPC_SLICE_START_PTR(call->details.method),
                                         GRPC_SLICE_LENGTH(call->details.method));
    uint64_t connection;
    struct gateway_caller caller;
    if (!nk_bytes_equal(method, nk_bytes_of_string("/norikv.v1.Meta/WatchCluster"))) {
        reject_unknown_method(call->worker, call->call, method);
    } else if (frontend_identify_caller(call->worker, call->call, &call->metadata, &connection,
                                        &caller)) {
        frontend_cluster_watch_start(
            call->worker, call->call,
            nk_bytes_of(GRPC_SLICE_START_PTR(call->details.host),
                        GRPC_SLICE_LENGTH(call->details.host)),
            &caller, frontend_deadline_us(call->worker->frontend, call->details.deadline));
    }
}

static void unregistered_call_arrived(struct frontend_tag *tag, bool ok)
{
    struct unregistered_call *call = NK_CONTAINER_OF(tag, struct unregistered_call, tag);
    if (ok) {
        call->worker->arrived_count++;
        frontend_unregistered_request(call->worker);
        start_call(call);
    } else {
        frontend_queue_unref(call->worker);
    }
    grpc_call_details_destroy(&call->details);
    grpc_metadata_array_destroy(&call->metadata);
    nk_free(call);
}

static void reject_unknown_method(struct frontend_worker *worker, grpc_call *call,
                                  struct nk_bytes method)
{
    char memory[TEXT_BYTES_MAX];
    struct nk_text text;
    nk_text_init(&text, memory, sizeof memory);
    bool admin = nk_bytes_starts_with(method, nk_bytes_of_string("/norikv.v1.Admin/"));
    nk_text_add(&text, admin ? "this version does not support " : "unknown method ");
    nk_text_add_bytes(&text, method);
    nk_utf8_sanitize(memory);
    frontend_reply(worker, call, NULL, NK_UNSUPPORTED, memory);
}
