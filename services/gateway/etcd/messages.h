#pragma once

/* Short names for the generated messages that several files of this directory use. */

#include "common/base/key_range.h"
#include "proto/binary.h"
#include "proto/frame.h"
#include "proto/norikv/internal/v1/keyspace.pb-c.h"

/* The versions that the gateway reports. Clients such as kube-apiserver and Patroni select features
 * by them. */
#define ETCD_API_VERSION     "3.7.5"
#define ETCD_CLUSTER_VERSION "3.7.0"

typedef Etcdserverpb__ResponseHeader etcd_header;
typedef Etcdserverpb__RangeRequest etcd_range_request;
typedef Etcdserverpb__RequestOp etcd_request_op;
typedef Etcdserverpb__TxnRequest etcd_txn_request;
typedef Etcdserverpb__WatchRequest etcd_watch_request;
typedef Etcdserverpb__WatchResponse etcd_watch_response;
typedef Mvccpb__KeyValue etcd_key_value;
typedef Mvccpb__Event etcd_event;

typedef Norikv__Internal__V1__KeyspaceOp keyspace_op;
typedef Norikv__Internal__V1__KeyspacePage keyspace_page;
typedef Norikv__Internal__V1__KeyspacePosition keyspace_position;
typedef Norikv__Internal__V1__KeyspaceRead keyspace_read;
typedef Norikv__Internal__V1__KeyspaceResponse keyspace_response;
typedef Norikv__Internal__V1__KeyspaceResult keyspace_result;
typedef Norikv__Internal__V1__KeyspaceTxn keyspace_txn;
typedef Norikv__Internal__V1__KeyspaceWrite keyspace_write;

/* These macros abbreviate the generated initializers and enumerators. */
#define ETCD_PB(name)     ETCDSERVERPB__##name
#define KEYSPACE_PB(name) NORIKV__INTERNAL__V1__KEYSPACE_##name

/* Returns `text` for a string field. protobuf-c does not modify a message when it packs it. */
static inline char *etcd_string(const char *text)
{
    return (char *)(uintptr_t)text;
}

/* Returns the keys that `key` and `range_end` select (proto/etcd/v3/rpc.proto). The bounds are
 * stored in `storage`, which must have etcd_range_bytes. */
static inline struct nk_key_range etcd_range_copy(struct nk_bytes key, struct nk_bytes range_end,
                                                  uint8_t *storage)
{
    uint8_t *end = (uint8_t *)memcpy(storage, key.data, key.size) + key.size;
    struct nk_key_range range = {.start = nk_bytes_of(storage, key.size)};
    if (range_end.size == 0) {
        *end = 0;
        range.end = nk_bytes_of(storage, key.size + 1);
    } else if (range_end.size > 1 || range_end.data[0] != 0) {
        range.end = nk_bytes_of(memcpy(end, range_end.data, range_end.size), range_end.size);
    }
    return range;
}

static inline size_t etcd_range_bytes(struct nk_bytes key, struct nk_bytes range_end)
{
    return key.size + range_end.size + 1;
}
