#pragma once

/* Converts the responses of Admin.ExportKeyspace into a snapshot that etcd restores. A writer may
 * be used by one thread at a time, and performs no I/O. This header also provides the constants of
 * format.h. */

#include "common/base/err.h"
#include "proto/norikv/v1/admin.pb-c.h"

#include "bolt_writer.h"

struct etcd_snapshot_writer;

struct etcd_snapshot_writer *etcd_snapshot_writer_new();

/* Frees the writer and sets *writer to NULL. Does nothing if *writer is NULL. */
void etcd_snapshot_writer_free(struct etcd_snapshot_writer **writer);

/* Adds the next response, and appends the bytes that it completes to `out`. The snapshot is
 * complete after the response that has no cursor.
 *
 * Returns NK_CORRUPT if the response contradicts itself or the earlier ones, for example because a
 * key is missing. The snapshot then never receives its hash, and the writer must be freed. */
enum nk_err etcd_snapshot_writer_add(struct etcd_snapshot_writer *writer,
                                     const Norikv__V1__ExportKeyspaceResponse *page,
                                     struct nk_buf *out);

/* Returns the number of bytes that have yet to be appended. It is known once any have been. */
uint64_t etcd_snapshot_writer_remaining_bytes(const struct etcd_snapshot_writer *writer);
