#pragma once

/* Divides Maintenance.Snapshot into pages. Each page is a GATEWAY_OP_ETCD_SNAPSHOT request, which
 * reads one page of an export and converts it into the next part of the file. Admin.ExportKeyspace
 * returns the same pages without converting them. */

#include "common/etcd_file/etcd_file.h"
#include "services/gateway/auth/authorizer.h"
#include "services/gateway/etcd/keyspace_client.h"

/* The frontend zeroes the stream before the first page, and may read only `is_complete`. */
struct etcd_snapshot_stream {
    bool is_complete;

    /* The first page sets these fields. */
    struct etcd_snapshot_writer *writer;
    struct gateway_tenant tenant;

    /* The packed ExportCursor of the next page. */
    struct nk_buf cursor;
};

/* An upper bound on the memory of a stream between two pages. */
constexpr size_t ETCD_SNAPSHOT_STREAM_BYTES = BOLT_WRITER_MEMORY_BYTES + 16 * NK_KIB;

static inline bool etcd_snapshot_stream_has_started(const struct etcd_snapshot_stream *stream)
{
    return stream->writer != nullptr;
}

/* May be called on any thread, unless a page is in progress. */
void etcd_snapshot_stream_deinit(struct etcd_snapshot_stream *stream);

/* Prepares `call` and `read` for the next page. Fails if `tenant` no longer has the keyspace of the
 * first page. */
struct etcd_error etcd_snapshot_stream_select_page(struct etcd_snapshot_stream *stream,
                                                   const struct gateway_tenant *tenant,
                                                   struct keyspace_call *call, keyspace_read *read);

/* Stores the packed SnapshotResponse for a page in `out`, which remains empty if the page completes
 * no part of the file. Returns NK_CORRUPT if the page does not match the earlier ones. */
struct etcd_error etcd_snapshot_stream_advance(struct etcd_snapshot_stream *stream,
                                               const keyspace_response *response,
                                               etcd_header *header, struct nk_buf *out);

/* Prepares `call` and `read` for the page of an export at `cursor`, or for its first page if that
 * is NULL. The cursor is borrowed until the call has completed. */
void etcd_export_select_page(Norikv__V1__ExportCursor *cursor, struct keyspace_call *call,
                             keyspace_read *read);

/* Returns the error for a response that has no page. */
struct etcd_error etcd_export_check_response(const keyspace_response *response);
