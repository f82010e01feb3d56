#pragma once

/* The table of the operations that a shardhost serves. To add an operation, add its entry in
 * operations.c. */

#include "services/shardhost/replica/replica.h"

/* At most one handler is set. The handler must respond exactly once, now or later. */
struct operation {
    /* Serves an operation that is addressed to this host rather than to the leader of a shard. */
    void (*serve_host)(struct host *host, struct caller caller,
                       const Norikv__Internal__V1__ShardRequest *request);

    /* Serves an operation on a running replica. Only a leader receives writes. */
    void (*serve_replica)(const struct request *request);

    /* Whether serve_host is called even while the host is stopping or fenced. */
    bool always_served;

    /* Whether the operation counts as client load when it addresses a data shard. */
    bool from_client;

    /* If set, returns the shard for `serve_replica`, in place of the shard of the request. */
    uint32_t (*find_shard)(struct host *host, const Norikv__Internal__V1__ShardRequest *request);
};

/* Returns the entry for `op`, which may be any number. The entry of an unknown operation has no
 * handler. */
const struct operation *operation_of(Norikv__Internal__V1__ShardOp op);

/* Passes a request to the `serve_replica` handler of its operation. */
void operation_serve(const struct request *request);
