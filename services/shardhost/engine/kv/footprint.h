#pragma once

/* Estimates the disk space that each tenant of a shard occupies. Unlike the size that counts toward
 * a quota, this *footprint* reflects compression, and includes heads, attachments, leases and the
 * dead records that no compaction has removed yet. It differs between replicas. Other libraries
 * include this header through kv.h. */

#include "common/base/buf.h"
#include "common/base/err.h"
#include "common/base/limits.h"

struct kv_reader;

struct kv_footprint {
    /* The name of the keyspace. It is empty for the native keys. */
    uint8_t name[NK_KEYSPACE_NAME_BYTES_MAX];
    size_t name_size;
    uint64_t bytes;

    /* The keyspace's history before this revision has been removed. */
    int64_t collected_revision;
};

/* Appends a struct kv_footprint to `out` for each keyspace that has data or has been created, and
 * for the native keys if there are any. `*out_unowned_bytes` is the space of all other records,
 * such as copies, and discarded keyspaces both before and after their purge. Blocks on disk I/O,
 * and may be called on any thread. */
enum nk_err kv_reader_list_footprints(const struct kv_reader *reader, struct nk_buf *out,
                                      uint64_t *out_unowned_bytes);
