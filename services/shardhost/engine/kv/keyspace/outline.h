#pragma once

/* The fields of a request to a keyspace by which the leader schedules and admits it. They are read
 * once, without decoding the request, which may be a large transaction. */

#include "common/base/bytes.h"
#include "common/base/limits.h"

#include "messages.h"

/* An outline refers to no other memory. That of a native request is zero. */
struct keyspace_outline {
    /* The name is empty if it is invalid, or if an operator lists the keyspaces. */
    uint8_t name[NK_KEYSPACE_NAME_BYTES_MAX];
    uint8_t name_size;
    uint64_t instance;

    /* These fields are 0 for a read. */
    Norikv__Internal__V1__KeyspaceWrite__CommandCase command;
    uint64_t quota_bytes;
    int64_t renewed_lease;
};

/* Reads a packed KeyspaceWrite or KeyspaceRead. A malformed request is rejected later, when it is
 * decoded. */
void keyspace_outline_parse(struct nk_bytes request, bool is_write,
                            struct keyspace_outline *out_outline);

static inline struct nk_bytes keyspace_outline_name(const struct keyspace_outline *outline)
{
    return nk_bytes_of(outline->name, outline->name_size);
}
