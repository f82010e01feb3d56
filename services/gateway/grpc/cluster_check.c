/* Lets a client name the cluster that it intends to reach. An address does not identify a cluster,
 * because it can be reused, as a forwarded port often is. */

#include "services/gateway/grpc/internal.h"

/* Returns the gateway's short cluster ID as metadata, or NULL if it has not joined a cluster. */
static grpc_metadata *find_cluster_metadata(struct frontend_worker *worker)
{
    if (worker->cluster_id[0] == '\0') {
        uint64_t short_id = gateway_short_cluster_id(worker->frontend->gateway);
        if (short_id == 0) {
            return NULL;
        }
        worker->cluster_metadata.key = grpc_slice_from_static_string(NK_CLUSTER_METADATA_KEY);
        worker->cluster_metadata.value =
            grpc_slice_from_static_string(nk_short_id_format(short_id, worker->cluster_id));
    }
    return &worker->cluster_metadata;
}

enum nk_err frontend_call_check_cluster(const struct frontend_call *call,
                                        char out_reason[GATEWAY_TEXT_BYTES_MAX])
{
    if (!call->names_cluster) {
        return NK_OK;
    }
    struct nk_text reason;
    nk_text_init(&reason, out_reason, GATEWAY_TEXT_BYTES_MAX);
    const grpc_metadata *own = find_cluster_metadata(call->worker);
    if (own == NULL) {
        nk_text_add(&reason, "NOT_LEADER: this gateway has not joined a cluster");
        return NK_UNAVAILABLE;
    }
    for (size_t i = 0; i < call->metadata.count; i++) {
        const grpc_metadata *entry = &call->metadata.metadata[i];
        if (grpc_slice_eq(entry->key, own->key) && !grpc_slice_eq(entry->value, own->value)) {
            nk_text_printf(&reason,
                           "the request is for another cluster; this address belongs to cluster %s",
                           call->worker->cluster_id);
            return NK_INVALID;
        }
    }
    return NK_OK;
}

grpc_metadata *frontend_call_cluster_metadata(const struct frontend_call *call)
{
    bool is_admin = nk_bytes_starts_with(nk_bytes_of_string(call->method->name),
                                         nk_bytes_of_string("/norikv.v1.Admin/"));
    return call->names_cluster || is_admin ? find_cluster_metadata(call->worker) : NULL;
}
