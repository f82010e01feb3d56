#include "services/gateway/etcd/snapshot_stream.h"

/* A page is smaller than that of a range, because the event loop hashes it in one step. */
constexpr uint32_t PAGE_BYTES = 256 * NK_KIB;

void etcd_export_select_page(Norikv__V1__ExportCursor *cursor, struct keyspace_call *call,
                             keyspace_read *read)
{
    if (cursor == nullptr) {
        cursor = nk_arena_alloc(call->arena, sizeof *cursor);
        norikv__v1__export_cursor__init(cursor);
    } else {
        call->internal.preferred_node = cursor->node_id;
    }
    read->query_case = KEYSPACE_PB(READ__QUERY_EXPORT_CURSOR);
    read->export_cursor = cursor;
}

/* A shardhost of version 0.12.0 ignores the query, and returns the status of the keyspace. */
struct etcd_error etcd_export_check_response(const keyspace_response *response)
{
    return response->export_page != nullptr
               ? ETCD_OK
               : ETCD_ERROR(NK_UNSUPPORTED, "snapshots require version 0.13.0 on the leader of the "
                                            "keyspace's shard; finish the upgrade");
}

void etcd_snapshot_stream_deinit(struct etcd_snapshot_stream *stream)
{
    etcd_snapshot_writer_free(&stream->writer);
    nk_buf_deinit(&stream->cursor);
}

struct etcd_error etcd_snapshot_stream_select_page(struct etcd_snapshot_stream *stream,
                                                   const struct gateway_tenant *tenant,
                                                   struct keyspace_call *call, keyspace_read *read)
{
    Norikv__V1__ExportCursor *cursor = nullptr;
    if (!etcd_snapshot_stream_has_started(stream)) {
        stream->writer = etcd_snapshot_writer_new();
        stream->tenant = *tenant;
    } else if (strcmp(stream->tenant.keyspace, tenant->keyspace) != 0 ||
               stream->tenant.keyspace_id != tenant->keyspace_id) {
        return ETCD_KEYSPACE_CHANGED;
    } else {
        cursor = (void *)nk_unpack(&norikv__v1__export_cursor__descriptor,
                                   nk_buf_bytes(&stream->cursor), call->arena);
    }
    etcd_export_select_page(cursor, call, read);
    read->page_bytes = PAGE_BYTES;
    return ETCD_OK;
}

struct etcd_error etcd_snapshot_stream_advance(struct etcd_snapshot_stream *stream,
                                               const keyspace_response *response,
                                               etcd_header *header, struct nk_buf *out)
{
    struct etcd_error error = etcd_export_check_response(response);
    if (error.err != NK_OK) {
        return error;
    }
    const Norikv__V1__ExportKeyspaceResponse *page = response->export_page;
    struct nk_buf blob = {};
    error.err = etcd_snapshot_writer_add(stream->writer, page, &blob);
    if (error.err == NK_OK && blob.size > 0) {
        Etcdserverpb__SnapshotResponse message = ETCD_PB(SNAPSHOT_RESPONSE__INIT);
        message.header = header;
        message.remaining_bytes = etcd_snapshot_writer_remaining_bytes(stream->writer);
        message.blob = nk_binary_of(nk_buf_bytes(&blob));
        nk_pack(&message.base, out);
    }
    nk_buf_deinit(&blob);
    nk_buf_clear(&stream->cursor);
    stream->is_complete = page->cursor == nullptr;
    if (!stream->is_complete) {
        nk_pack(&page->cursor->base, &stream->cursor);
    }
    return error;
}
