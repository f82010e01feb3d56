#pragma once

/* Gives all pages of a keyspace's export the same state of the tree, which the replica retains like
 * that of a scan (replica/scan_snapshots.h). Must be used on the event loop thread. */

#include "services/shardhost/replica/replica.h"

/* Returns the cursor of a read that requests a page of an export, and otherwise NULL. */
static inline Norikv__V1__ExportCursor *
keyspace_export_cursor_of(const Norikv__Internal__V1__KeyspaceRead *request)
{
    return request->query_case == NORIKV__INTERNAL__V1__KEYSPACE_READ__QUERY_EXPORT_CURSOR
               ? request->export_cursor
               : nullptr;
}

/* Returns the snapshot for a page, which the caller must release. For the first page, retains the
 * applied state and stores a reference to it in `cursor`. Returns NULL after rejecting the read if
 * the state is no longer retained. */
struct lsm_snapshot *keyspace_export_acquire(const struct request *read, struct nk_bytes keyspace,
                                             Norikv__V1__ExportCursor *cursor);
