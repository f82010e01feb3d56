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
    struct rpc_tag tag;
    struct gateway_grpc *frontend;
    grpc_call *call;
    grpc_call_details details;
    grpc_metadata_array metadata;
};

static void unregistered_call_arrived(struct rpc_tag *tag, bool ok);
static void reject_unknown_method(struct gateway_grpc *frontend, grpc_call *call,
                                  struct nk_bytes method);

void rpc_unregistered_request(struct gateway_grpc *frontend)
{
    struct unregistered_call *call = nk_alloc_zero(1, sizeof *call);
    call->tag.event = unregistered_call_arrived;
    call->frontend = frontend;
    grpc_call_details_init(&call->details);
    grpc_metadata_array_init(&call->metadata);
    rpc_queue_ref(frontend);
    rpc_tsan_release(&call->tag);
    grpc_call_error error =
        grpc_server_request_call(frontend->server, &call->call, &call->details, &call->metadata,
                                 frontend->queue, frontend->queue, &call->tag);
    NK_ASSERT(error == GRPC_CALL_OK);
}

static void unregistered_call_arrived(struct rpc_tag *tag, bool ok)
{
    struct unregistered_call *call = NK_CONTAINER_OF(tag, struct unregistered_call, tag);
    if (ok) {
        atomic_fetch_add(&call->frontend->arrived_count, 1);
        rpc_unregistered_request(call->frontend);
        struct nk_bytes method = nk_bytes_of(GRPC_SLICE_START_PTR(call->details.method),
                                             GRPC_SLICE_LENGTH(call->details.method));
        struct gateway_caller caller = {.address = rpc_peer_address(call->call)};
        if (nk_bytes_equal(method, nk_bytes_of_string("/norikv.v1.Meta/WatchCluster"))) {
            rpc_read_credentials(call->frontend, call->call, &call->metadata, &caller);
            rpc_cluster_watch_start(call->frontend, call->call,
                                    nk_bytes_of(GRPC_SLICE_START_PTR(call->details.host),
                                                GRPC_SLICE_LENGTH(call->details.host)),
                                    &caller,
                                    rpc_deadline_us(call->frontend, call->details.deadline));
        } else {
            reject_unknown_method(call->frontend, call->call, method);
        }
    } else {
        rpc_queue_unref(call->frontend);
    }
    grpc_call_details_destroy(&call->details);
    grpc_metadata_array_destroy(&call->metadata);
    nk_free(call);
}

static void reject_unknown_method(struct gateway_grpc *frontend, grpc_call *call,
                                  struct nk_bytes method)
{
    char memory[TEXT_BYTES_MAX];
    struct nk_text text;
    nk_text_init(&text, memory, sizeof memory);
    bool admin = nk_bytes_starts_with(method, nk_bytes_of_string("/norikv.v1.Admin/"));
    nk_text_add(&text, admin ? "this version does not support " : "unknown method ");
    nk_text_add_bytes(&text, method);
    nk_utf8_sanitize(memory);
    rpc_reply(frontend, call, NULL, NK_UNSUPPORTED, memory);
}
