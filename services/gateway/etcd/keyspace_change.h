#pragma once

/* Changes the record of a keyspace, which is in the system shard, together with the keyspace's own
 * shard. A change has three steps:
 *
 * 1. It reads the instance that the shard has for the name.
 * 2. The admin process changes the record. Concurrent changes of one name are ordered here.
 * 3. It writes to the shard, on the condition that the instance is still that of step 1.
 *
 * If a change ends after step 2, the record and the shard disagree. Clients then get errors, and
 * repeating the change completes it. All functions must be called on the event loop thread. */

#include "services/gateway/etcd/calls.h"

enum keyspace_change_kind {
    KEYSPACE_CHANGE_CREATE,
    KEYSPACE_CHANGE_SET,
    KEYSPACE_CHANGE_DELETE,

    /* Publishes the copy of an import. */
    KEYSPACE_CHANGE_PUBLISH,
};

struct keyspace_change {
    /* The owner sets the fields in this group, and zeroes the others. The pointers are borrowed. */
    struct etcd_calls *calls;
    struct gateway_request *request;
    struct nk_arena *arena;
    enum keyspace_change_kind kind;

    /* The name must be valid. After a successful change, the settings are those of the record. */
    Norikv__V1__KeyspaceSettings settings;

    /* The copy to publish. */
    uint64_t copy_id;
    Norikv__Internal__V1__KeyspaceCopyOptions copy;

    /* Called exactly once, unless the change is canceled. It may free the change. */
    void (*done)(struct keyspace_change *change, struct etcd_error error);

    /* The revision of the keyspace after a successful write. */
    int64_t revision;

    /* The remaining fields are private. */
    struct keyspace_call shard;
    const Norikv__Internal__V1__KeyspaceStatus *status;
    struct gateway_request record_request;
    bool has_removed_record;
};

/* Starts a change. `done` may be called before this function returns. */
void keyspace_change_start(struct keyspace_change *change);

/* Drops a change without its callback. Does nothing if it is not running. */
void keyspace_change_cancel(struct keyspace_change *change);

/* The `completed` callback of etcd_calls.admin. */
void keyspace_change_handle_record(void *ctx, struct gateway_request *record_request);
